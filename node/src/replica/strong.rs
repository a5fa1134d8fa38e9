//! The replica's side of strong keys: the Paxos acceptor. The proposer is in
//! [`crate::strong`].
//!
//! ```text
//!   owner.rs          accepting, promising and reporting records
//!   horizon.rs          the horizon behind which tombstones are collected
//!   moves.rs          the sources from which owners copy while a partition moves
//!   min_revision.rs   raising the minimum revision, so that none is reused after data loss
//!   steps.rs          the highest step and round that this node has seen
//!   watches.rs        the keys on which clients wait for a change
//! ```

pub(crate) mod horizon;
pub(crate) mod min_revision;
pub(crate) mod moves;
pub(crate) mod owner;
pub(crate) mod steps;
pub(crate) mod watches;
