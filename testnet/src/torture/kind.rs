//! The kinds of fault that a torture plan can contain.

use std::str::FromStr;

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
}

impl FaultKind {
    /// All of them.
    pub const ALL: [FaultKind; 11] = [
        FaultKind::Kill,
        FaultKind::Pause,
        FaultKind::Stop,
        FaultKind::Wipe,
        FaultKind::Partition,
        FaultKind::Isolate,
        FaultKind::Slow,
        FaultKind::Flaky,
        FaultKind::DiskFull,
        FaultKind::DiskSlow,
        FaultKind::Clock,
    ];

    /// The word for it.
    #[must_use]
    pub fn word(self) -> &'static str {
        self.row().0
    }

    /// Whether it takes data away.
    #[must_use]
    pub fn takes_data(self) -> bool {
        self == FaultKind::Wipe
    }

    /// Whether it is done to the processes of nodes, and not by telling them of faults.
    #[must_use]
    pub fn is_of_processes(self) -> bool {
        matches!(self, FaultKind::Kill | FaultKind::Pause | FaultKind::Stop | FaultKind::Wipe)
    }

    /// The word for it; how often it is drawn beside the others; for how many milliseconds it lasts, from and to.
    pub(super) fn row(self) -> (&'static str, u64, (u64, u64)) {
        match self {
            FaultKind::Kill => ("kill", 5, (200, 12_000)),
            FaultKind::Pause => ("pause", 3, (300, 10_000)),
            FaultKind::Stop => ("stop", 2, (0, 3000)),
            FaultKind::Wipe => ("wipe", 2, (200, 8000)),
            FaultKind::Partition => ("partition", 3, (500, 15_000)),
            FaultKind::Isolate => ("isolate", 3, (500, 15_000)),
            FaultKind::Slow => ("slow", 2, (1000, 12_000)),
            FaultKind::Flaky => ("flaky", 2, (1000, 12_000)),
            FaultKind::DiskFull => ("disk-full", 1, (1000, 10_000)),
            FaultKind::DiskSlow => ("disk-slow", 1, (1000, 12_000)),
            FaultKind::Clock => ("clock", 1, (1000, 10_000)),
        }
    }
}

impl FromStr for FaultKind {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        let known = FaultKind::ALL.into_iter().find(|kind| kind.word() == word);
        known.ok_or_else(|| {
            let all: Vec<&str> = FaultKind::ALL.iter().map(|kind| kind.word()).collect();
            format!("no such fault; there are {}", all.join(", "))
        })
    }
}
