//! Tests of the public API, with one module per subject.

mod cluster;
mod files;
mod home;
mod join;
