//! Integration tests of causal contexts, CRDTs and Merkle trees.

mod bytes;
mod causal_part;
mod context;
mod cost;
mod dot_note;
mod expiry;
mod fold;
mod hybrid_clock;
mod kind;
mod kinds;
mod laws;
mod limits;
mod merkle;
mod merkle_basics;
mod oracle;
mod orders;
mod reservation;
mod seal;
mod strong;
mod watermarks;
