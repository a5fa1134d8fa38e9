//! The types of fault and their names.
//!
//! [`SimFaultKind`] names a fault; [`crate::nemesis`] injects and heals it.

use std::{fmt, str::FromStr};

use clap::ValueEnum;
use itertools::Itertools;

/// A kind of fault. Its name on the command line and in traces is in kebab case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum SimFaultKind {
    /// Messages on some links are delayed.
    Delay,
    /// Messages on some links have varying delays and are reordered.
    Reordering,
    /// Messages on some links are dropped.
    Loss,
    /// Requests between nodes arrive twice.
    Duplication,
    /// The network is partitioned into two halves.
    Halves,
    /// One node is partitioned from all others.
    Isolated,
    /// One link is cut in one direction only.
    OneWay,
    /// The network is partitioned into two halves, and one node can reach both.
    Bridge,
    /// Every node can reach a majority, but no two nodes reach the same one.
    Majorities,
    /// A network partition repeatedly forms and heals.
    Flapping,
    /// A node is paused for 1 to 120 s.
    Pause,
    /// A node is killed or loses power, and restarts.
    Crash,
    /// All nodes lose power at once.
    Blackout,
    /// A node shuts down cleanly and restarts.
    Stop,
    /// A disk is replaced by an empty one.
    Wipe,
    /// A disk loses its most recently synced batches.
    LostTail,
    /// A disk is replaced by an older copy of itself.
    OldCopy,
    /// A disk and its durable mark are restored from an older copy, so the rollback is not
    /// detectable locally. The node then starts, often partitioned from other nodes.
    Restored,
    /// All disks are restored in the same way, from copies taken at the same or at different times.
    Rollback,
    /// A duplicate of a node is started from a copy of its disk while the original is serving.
    Twin,
    /// A stored record is corrupted.
    Damage,
    /// A file of the storage engine gets a flipped bit or bad sectors, or is truncated or removed.
    Corruption,
    /// A slow and unreliable client takes backups, each of which pauses the commits of all nodes.
    Backup,
    /// A wall clock jumps by an hour, or drifts.
    Clock,
    /// A disk has a high fsync latency.
    SlowDisk,
    /// A disk is full.
    FullDisk,
    /// The next write or sync of a disk fails.
    BrokenDisk,
    /// The operator changes the ring. The membership log loses leaders, quorum and responses, and
    /// nodes involved in a partition move are targeted by faults.
    Ring,
    /// The links between datacenters are cut, in one or both directions.
    WanCut,
    /// All nodes of one datacenter lose power at once.
    DatacenterBlackout,
}

impl SimFaultKind {
    /// Faults based on disk copies. They use a separate random number stream; see `run`.
    pub const DISK_COPY_FAULTS: [SimFaultKind; 3] =
        [SimFaultKind::Restored, SimFaultKind::Rollback, SimFaultKind::Twin];

    /// Faults that occur only in runs with several datacenters.
    pub const DATACENTER_FAULTS: [SimFaultKind; 2] =
        [SimFaultKind::WanCut, SimFaultKind::DatacenterBlackout];

    /// Returns all fault kinds.
    pub fn all() -> &'static [SimFaultKind] {
        SimFaultKind::value_variants()
    }
}

impl fmt::Display for SimFaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().expect("no fault is hidden").get_name())
    }
}

impl FromStr for SimFaultKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let names = SimFaultKind::all().iter().join(", ");
        ValueEnum::from_str(text, false)
            .map_err(|_| format!("unknown fault {text:?}; expected one of: {names}"))
    }
}
