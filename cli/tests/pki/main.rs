//! Tests of the public API, with one module per subject.

#![expect(clippy::disallowed_methods, reason = "certificates use the local clock")]

mod cluster;
mod files;
mod rotation;
mod state_dir;
