//! A cluster of real nodes on virtual time, for the tests of the node, the client and the gateways.
//!
//! The network and the disks are in memory. A crash discards everything that was not synced, so the
//! tests verify real durability.

#![expect(missing_docs, reason = "the names of most test helpers suffice")]

pub mod bucket;
pub mod cluster;
pub mod lossy;
pub mod mutations;
