//! Tests of the public API, with one module per subject.

mod cluster;
mod files;
mod join;
mod rotation;
mod state_dir;
