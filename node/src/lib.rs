//! The node: everything that waits.
//!
//! Follow one PUT: [`node`] takes the request from the transport and routes it, `coordinate/write` tells its story
//! (turn, delta, other owners, tally, receipt), `replica` is the other owners' part, [`storage`] makes it last, `hints`
//! keeps it for whoever was silent. A GET is told in `coordinate/get`; `repair` compares owners when nobody asks. What decides (quorums, joins, placement) is pure
//! and lives in `ring` and `antientropy`; here it is only asked.
//!
//! Nothing holds a lock across an await, and a **key's turn** is a stretch of code without an await: read the own record,
//! join, take a dot, queue the write. No two such stretches of one partition run at the same time (`threads`), so no two puts
//! of a key can read the same record.

pub mod audit;
pub mod backup;
pub mod clock;
mod collection;
pub mod config;
mod coordinate;
pub mod membership;
pub mod node;
mod rebalance;
mod repair;
mod replica;
pub mod run;
pub mod storage;
mod strong;
pub mod testing;
mod threads;

pub use clock::{Clock, SimulatedClock, SkewedClock, SystemClock};
pub use collection::COLLECTION_PERIOD;
pub use config::{ConfigError, NodeConfig};
pub use coordinate::load_shedding::IN_WORK_ALWAYS;
pub use coordinate::trace::TRACES_MAX;
pub use membership::recovery::{Recovery, RecoveryError};
pub use membership::startup::LOST_WORDS;
pub use membership::{FixedMembers, LogStanding, MembershipLog, NotProposed};
pub use node::{Local, Node, Parts, Past};
pub use repair::scrub::SCRUB_PERIOD;
pub use replica::hints::HintLimits;
pub use replica::hybrid_clock::CLOCK_BOUND;
pub use run::{RunError, run};
pub use testing::faults::StandingFaults;
pub use testing::faulty_store::Faults;
