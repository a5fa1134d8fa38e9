//! The integration tests of this crate, in one executable.

mod faults;
mod start;
mod story_expect;
mod story_parse;
mod story_shipped;
mod story_values;
