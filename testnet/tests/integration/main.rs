//! The integration tests of this crate, in one executable.

mod faults;
mod scenario_built_in;
mod scenario_expect;
mod scenario_parse;
mod scenario_variables;
mod start;
