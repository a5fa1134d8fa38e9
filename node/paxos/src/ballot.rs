//! Ballots and stamps: what is newer than what.

use atoll_ring::{Epoch, NodeId};
use serde::{Deserialize, Serialize};

/// The right to change a key, until a higher one is promised. Compared field by field.
///
/// No ballot is given out twice: a node counts its rounds while it runs, and draws a number at each start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// The last epoch in which the key's owners changed. Nobody goes on under a ballot of an older one.
    pub era: Epoch,
    /// Higher than any that the node had heard of.
    pub round: u32,
    /// Whose it is.
    pub node: NodeId,
    /// Drawn by that node when it started.
    pub start: u64,
}

impl Ballot {
    /// Below all that are given out: nothing was promised.
    pub const NONE: Ballot = Ballot { era: Epoch(0), round: 0, node: NodeId(0), start: 0 };

    /// One above another, in this era.
    #[must_use]
    pub fn above(other: Ballot, era: Epoch, node: NodeId, start: u64) -> Ballot {
        let round = if other.era == era { other.round.saturating_add(1) } else { 1 };
        Ballot { era, round, node, start }
    }

    /// Above all of this round, and of the era's earlier ones. An owner that has forgotten what it has promised, but knows that it was no later
    /// round, promises this.
    #[must_use]
    pub fn after_round(era: Epoch, round: u32) -> Ballot {
        Ballot { era, round, node: NodeId(u32::MAX), start: u64::MAX }
    }
}

impl Default for Ballot {
    fn default() -> Self {
        Ballot::NONE
    }
}

/// The age of a record. Of two the greater is newer, and equal ones are the same record.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Stamp {
    /// Under which it was made.
    pub ballot: Ballot,
    /// The number of its last operation: rises over all ballots.
    pub step: u64,
}

impl Stamp {
    /// In bytes, of which the greater are newer, too.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 32] {
        let Ballot { era, round, node, start } = self.ballot;
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&era.0.to_be_bytes());
        bytes[8..12].copy_from_slice(&round.to_be_bytes());
        bytes[12..16].copy_from_slice(&node.0.to_be_bytes());
        bytes[16..24].copy_from_slice(&start.to_be_bytes());
        bytes[24..].copy_from_slice(&self.step.to_be_bytes());
        bytes
    }

    /// From those bytes.
    #[must_use]
    pub fn from_bytes(bytes: &[u8; 32]) -> Stamp {
        let long = |at: usize| u64::from_be_bytes(std::array::from_fn(|index| bytes[at + index]));
        let short = |at: usize| u32::from_be_bytes(std::array::from_fn(|index| bytes[at + index]));
        let (era, round, node) = (Epoch(long(0)), short(8), NodeId(short(12)));
        Stamp { ballot: Ballot { era, round, node, start: long(16) }, step: long(24) }
    }
}
