//! Tests of the public API, with one module per subject.

mod bucket;
mod bucket_properties;
mod explain;
mod failure;
mod find;
mod frames;
mod golden;
mod receipt;
mod role;
mod rows;
mod trace;
