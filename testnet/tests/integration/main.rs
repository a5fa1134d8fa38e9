//! The integration tests of this crate, in one executable.

mod faults;
mod start;
