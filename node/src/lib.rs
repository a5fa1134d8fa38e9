//! The node: everything that waits.
//!
//! Follow one PUT: [`node`] takes the request from the transport and routes it, `coordinate/write` tells its story
//! (turn, delta, other owners, tally, receipt), `replica` is the other owners' part, [`storage`] makes it last, `replica/hints`
//! keeps it for whoever was silent. A GET is told in `coordinate/get`; `repair` compares owners when nobody asks. What decides (quorums, joins, placement) is pure
//! and lives in `ring` and `antientropy`; here it is only asked.
//!
//! Nothing holds a lock across an await, and a **key's turn** is a stretch of code without an await: read the own record,
//! join, take a dot, queue the write. No two such stretches of one partition run at the same time (`threads`), so no two puts
//! of a key can read the same record.
//!
//! # Layers
//!
//! A module imports only from the rows below its own. `node/tests/cluster/layering.rs` checks this.
//!
//! ```text
//!   run                    the process: configuration, sockets, startup and shutdown
//!   node                   builds the subsystems and passes requests and views to them
//!   rebalance              moves partitions between nodes
//!   collection             removes tombstones and expired values
//!   repair                 anti-entropy, hinted handoff, scrubbing
//!   backup, coordinate     snapshots and restore; quorum reads and writes
//!   membership, strong     the Raft log and startup checks; the Paxos proposer
//!   replica                the local data, its indexes, and the Paxos acceptor
//!   cluster, testing       the view, peer state and transport; fault injection
//!   request, storage, tasks
//!   audit, clock, config, mutation, short_paths, threads
//! ```
//!
//! Each subsystem is one struct that holds its own state and handles to the lower subsystems that
//! it uses. A function takes the lowest of these that is sufficient. Only `node` and `run` see a
//! [`Node`].

pub mod audit;
pub mod backup;
pub mod clock;
mod cluster;
mod collection;
pub mod config;
mod coordinate;
pub mod membership;
pub mod mutation;
pub mod node;
mod rebalance;
mod repair;
mod replica;
mod request;
pub mod run;
pub mod short_paths;
pub mod storage;
mod strong;
mod tasks;
pub mod testing;
mod threads;

pub use clock::{Clock, SimulatedClock, SkewedClock, SystemClock};
pub use config::{
    CLOCK_BOUND, COLLECTION_PERIOD, ConfigError, HintLimits, NodeConfig, RECOVERY_DELAY,
    SCRUB_PERIOD, UnverifiedStart,
};
pub use coordinate::MENDS_MAX;
pub use membership::startup::LOST_WORDS;
pub use membership::{FixedMembers, LogStanding, MembershipLog, NotProposed};
pub use node::{Node, Parts};
pub use replica::lifecycle::Past;
pub use request::load_shedding::IN_WORK_ALWAYS;
pub use request::trace::TRACES_MAX;
pub use run::recovery::{Recovery, RecoveryError};
pub use run::{RunError, run};
pub use testing::faults::StandingFaults;
pub use testing::faulty_store::Faults;
