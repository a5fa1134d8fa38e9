//! The server: storage, replication, coordination, repair and membership.
//!
//! To follow a PUT: [`node`] receives the request from the transport and routes it.
//! `coordinate/write` performs the local write, sends the delta to the other owners, counts
//! acknowledgements and builds the receipt. `replica` handles the request on the other owners,
//! [`storage`] makes it durable, and `replica/hints` stores it for owners that did not respond.
//! GETs are in `coordinate/get`, and `repair` compares owners in the background. The logic for
//! quorums, joins and placement is in the pure crates `ring` and `antientropy`.
//!
//! No lock is held across an await. A **local write** is a critical section without an await: it
//! reads the local record, merges, allocates a dot and queues the write. Critical sections of the
//! same partition never run concurrently (`threads`), so two puts of a key cannot read the same
//! record.
//!
//! # Layers
//!
//! A module imports only from the rows below its own. `node/tests/cluster/layering.rs` checks this.
//!
//! ```text
//!   node                   builds the subsystems and passes requests and views to them
//!   rebalance, staleness   moves partitions between nodes; collects votes for bounded reads
//!   gc                     removes tombstones and expired values
//!   repair                 anti-entropy, hinted handoff, scrubbing
//!   backup, coordinate     snapshots; quorum reads and writes
//!   membership, strong     the Raft log and startup checks; the Paxos proposer
//!   replica                the local records and hints, and the Paxos acceptor
//!   index                  the change feed, and the indexes by value and by lifetime
//!   trees, trust           the Merkle trees; whether this replica counts toward a quorum
//!   catalog                buckets and grants, and the placement of keys
//!   cluster, flow, testing the view, peer state and transport; flow control; fault injection
//!   request, storage, tasks
//!   audit, clock, config, mutation, fast_paths, threads
//! ```
//!
//! Each subsystem is one struct that holds its own state and handles to the lower subsystems that
//! it uses. A function takes the lowest of these that is sufficient. Only `node` sees a [`Node`].

pub mod audit;
pub mod backup;
mod catalog;
pub mod clock;
mod cluster;
pub mod config;
mod coordinate;
pub mod fast_paths;
mod flow;
mod gc;
mod index;
pub mod membership;
pub mod mutation;
pub mod node;
mod rebalance;
mod repair;
mod replica;
mod request;
mod staleness;
pub mod storage;
mod strong;
mod tasks;
pub mod testing;
pub mod threads;
mod trees;
mod trust;

pub use clock::{Clock, SimulatedClock, SkewedClock, SystemClock};
pub use config::{
    CLOCK_BOUND, GC_PERIOD, HintLimits, RECOVERY_DELAY, SCRUB_PERIOD, UnverifiedStart,
};
pub use coordinate::READ_REPAIRS_MAX;
pub use index::feed::notifications::FEED_WAITERS_MAX;
pub use membership::{
    LogStatus, MembershipLog, MembershipProposeError, startup::DATA_LOSS_MESSAGE,
};
pub use node::{LocalNode, Node, NodeMonitor, NodeParts, NodeState, metric_descriptions};
pub use replica::lifecycle::DiskHistory;
pub use request::{admission::WINDOW_MIN, trace::TRACES_MAX};
pub use testing::{faults::ActiveFaults, faulty_store::StoreFaults};
pub use threads::is_in_direct_call;

// For `node/process` and `node/backup`.
pub use catalog::{read_min_protocol, read_min_revision};
pub use cluster::call::{CallFailure, call_before_start};
pub use flow::Backoff;
pub use replica::strong::steps::RESTORED;
pub use strong::decisions::is_key_list;
