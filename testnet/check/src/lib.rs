//! Records of client requests and responses (histories), and a checker that verifies them.
//!
//! A history ([`history`]) is recorded by the simulator or by the load generator, and is the
//! checker's only input. Causality does not rely on clocks: each write names the response that its
//! context came from.
//!
//! ```
//! use atoll_check::{Checker, read_history};
//!
//! let lines = concat!(
//!     r#"{"begin":{"op":1,"at_us":0,"session":1,"key":"a","operation":"put","#,
//!     r#""levels":{"n":3,"need":2,"owners":2,"durable":2}}}
//! {"end":{"op":1,"at_us":9,"reply":{"stored":{"dot":[1,1,1],"context":true}}}}
//! {"converged":{"at_us":20}}
//! {"replica":{"node":1,"key":"a","owner":true,"readable":true,"values":[],"#,
//!     r#""context":[[1,1,0,1]]}}"#,
//! );
//!
//! let mut checker = Checker::new();
//! for event in read_history(lines.as_bytes()) {
//!     checker.observe(&event?)?;
//! }
//! let verdict = checker.verdict();
//! assert_eq!(
//!     verdict.violations[0].to_string(),
//!     "no acknowledged write is lost: key a, operation 1: no replica has the value, and no \
//!      write that superseded it took effect"
//! );
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! [`history`] defines the format and `file` reads and writes it. `written` encodes register
//! values, and [`convert`] converts the values of other kinds. `history_index` and `kinds` index
//! the events, and `provenance` tracks which writes had observed which values. `checks` has one
//! module per property, `verdict` holds the results, and `window` extracts the operations around a
//! violation.
//!
//! **Checking takes linear time** in the size of the history, apart from logarithmic lookups: each
//! check examines every returned value a bounded number of times (see `checks::reads`).
//! [`CheckStats::steps`] counts the work.

#![deny(missing_docs)]

mod checker;
mod checks;
pub mod convert;
mod file;
pub mod history;
mod history_index;
mod kinds;
mod levels;
mod provenance;
mod spans;
mod strong;
mod verdict;
mod window;
mod written;

pub use checker::Checker;
pub use file::{HistoryLineError, read_history, write_event};
pub use history::{
    FailureEffect, HistoryDot, HistoryEvent, Levels, NamedQuorum, Op, RegisterOperation,
    RegisterReplica, RegisterReply, ValueId,
};
pub use history_index::InvalidHistory;
pub use verdict::{CheckResult, CheckStats, Property, PropertyViolation};
pub use window::ViolationContext;
pub use written::ValueCodec;
