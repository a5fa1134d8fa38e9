//! Ballots and stamps, which order proposals and records.

use atoll_ring::{Epoch, NodeId};
use serde::{Deserialize, Serialize};

/// A Paxos ballot, which lets its proposer change a key until a higher one is promised. Ballots are
/// compared field by field.
///
/// Ballots are unique, because a node increments its round while running and picks a random number
/// at each start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// The last epoch in which the key's owners changed. Ballots of earlier epochs are never
    /// reused.
    pub partition_epoch: Epoch,
    /// A round higher than any that the node had seen.
    pub round: u32,
    /// The proposing node.
    pub node: NodeId,
    /// The random number that the node chose at startup.
    pub start: u64,
}

impl Ballot {
    /// The lowest ballot, meaning that nothing was promised.
    pub const NONE: Ballot =
        Ballot { partition_epoch: Epoch(0), round: 0, node: NodeId(0), start: 0 };

    /// Returns a ballot in this partition epoch with the round after that of `other`.
    #[must_use]
    pub fn above(other: Ballot, partition_epoch: Epoch, node: NodeId, start: u64) -> Ballot {
        let round = if other.partition_epoch == partition_epoch {
            other.round.saturating_add(1)
        } else {
            1
        };
        Ballot { partition_epoch, round, node, start }
    }

    /// Returns the highest ballot of this round. An owner that has lost its promise but knows an
    /// upper bound on its round promises this ballot.
    #[must_use]
    pub fn after_round(partition_epoch: Epoch, round: u32) -> Ballot {
        Ballot { partition_epoch, round, node: NodeId(u32::MAX), start: u64::MAX }
    }
}

impl Default for Ballot {
    fn default() -> Self {
        Ballot::NONE
    }
}

/// The version of a record. A greater stamp is newer, and equal stamps imply equal records.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Stamp {
    /// The ballot under which the record was proposed.
    pub ballot: Ballot,
    /// The sequence number of the record's last operation, which increases across ballots.
    pub step: u64,
}

impl Stamp {
    /// Returns an order-preserving encoding.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 32] {
        let Ballot { partition_epoch, round, node, start } = self.ballot;
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&partition_epoch.0.to_be_bytes());
        bytes[8..12].copy_from_slice(&round.to_be_bytes());
        bytes[12..16].copy_from_slice(&node.0.to_be_bytes());
        bytes[16..24].copy_from_slice(&start.to_be_bytes());
        bytes[24..].copy_from_slice(&self.step.to_be_bytes());
        bytes
    }

    /// Decodes the output of `to_bytes`.
    #[must_use]
    pub fn from_bytes(bytes: &[u8; 32]) -> Stamp {
        let u64_at = |at: usize| u64::from_be_bytes(std::array::from_fn(|index| bytes[at + index]));
        let u32_at = |at: usize| u32::from_be_bytes(std::array::from_fn(|index| bytes[at + index]));
        let (partition_epoch, round, node) = (Epoch(u64_at(0)), u32_at(8), NodeId(u32_at(12)));
        Stamp {
            ballot: Ballot { partition_epoch, round, node, start: u64_at(16) },
            step: u64_at(24),
        }
    }
}
