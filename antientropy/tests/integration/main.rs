//! Integration tests of causal contexts, CRDTs and Merkle trees.

mod bytes;
mod cost;
mod floors;
mod kinds;
mod laws;
mod limits;
mod merkle;
mod oracle;
mod orders;
mod seal;
mod strong;
