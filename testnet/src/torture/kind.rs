//! The kinds of fault that a torture plan can contain.

use std::str::FromStr;

use self::FaultKind::{
    Clock, CutDatacenter, DiskFull, DiskSlow, Flaky, Isolate, Kill, Partition, Pause, Slow, Stop,
    Wipe,
};

/// A kind of fault, with the parameters that control how it is drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// Kills nodes.
    Kill,
    /// Pauses nodes.
    Pause,
    /// Stops nodes cleanly.
    Stop,
    /// Deletes the data of one node.
    Wipe,
    /// Cuts a group of nodes off from the others.
    Partition,
    /// Cuts one node off from the others.
    Isolate,
    /// Delays the datagrams that nodes send.
    Slow,
    /// Drops, duplicates and reorders the datagrams that nodes send.
    Flaky,
    /// Fills the disk of one node.
    DiskFull,
    /// Delays fsyncs.
    DiskSlow,
    /// Sets the clock of one node ahead or back.
    Clock,
    /// Cuts the nodes and clients of one datacenter off from the others.
    CutDatacenter,
}

impl FaultKind {
    /// All fault kinds.
    pub const ALL: [FaultKind; 12] = [
        Kill,
        Pause,
        Stop,
        Wipe,
        Partition,
        Isolate,
        Slow,
        Flaky,
        DiskFull,
        DiskSlow,
        Clock,
        CutDatacenter,
    ];

    /// Returns the name used on the command line.
    pub fn as_str(self) -> &'static str {
        self.parameters().0
    }

    /// Returns true if this fault deletes data.
    pub fn destroys_data(self) -> bool {
        self == Wipe
    }

    /// Returns true if this fault acts on processes and needs no fault list.
    pub fn is_process_fault(self) -> bool {
        matches!(self, Kill | Pause | Stop | Wipe)
    }

    /// Returns the name, the relative weight, and the minimum and maximum duration in milliseconds.
    pub(super) fn parameters(self) -> (&'static str, u64, (u64, u64)) {
        match self {
            Kill => ("kill", 5, (200, 12_000)),
            Pause => ("pause", 3, (300, 10_000)),
            Stop => ("stop", 2, (0, 3000)),
            Wipe => ("wipe", 2, (200, 8000)),
            Partition => ("partition", 3, (500, 15_000)),
            Isolate => ("isolate", 3, (500, 15_000)),
            Slow => ("slow", 2, (1000, 12_000)),
            Flaky => ("flaky", 2, (1000, 12_000)),
            DiskFull => ("disk-full", 1, (1000, 10_000)),
            DiskSlow => ("disk-slow", 1, (1000, 12_000)),
            Clock => ("clock", 1, (1000, 10_000)),
            CutDatacenter => ("cut-datacenter", 5, (500, 20_000)),
        }
    }
}

impl FromStr for FaultKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let matching = FaultKind::ALL.into_iter().find(|kind| kind.as_str() == text);
        matching.ok_or_else(|| {
            let all = FaultKind::ALL.map(FaultKind::as_str).join(", ");
            format!("unknown fault kind; expected one of: {all}")
        })
    }
}
