//! Tests of the public API, with one module per subject.

mod cluster;
mod files;
mod join;
mod state_dir;
