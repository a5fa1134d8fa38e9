//! A node's recent statistics and events, which the web console shows.
//!
//! Every node samples its own counters and keeps [`HISTORY_SAMPLES`] samples at each of the
//! resolutions in [`HISTORY_STEPS_MS`]. A sample holds the differences of the counters within its
//! interval, so samples of different nodes and of different starts of a node can be added.

use serde::{Deserialize, Serialize};

use crate::SparseHistogram;

/// The length of a sample at each resolution, in milliseconds. Each is a multiple of the first.
pub const HISTORY_STEPS_MS: [u64; 3] = [5_000, 60_000, 480_000];

/// The number of samples at each resolution, which cover 15 minutes, 3 hours and 24 hours.
pub const HISTORY_SAMPLES: u64 = 180;

/// The number of events that a node keeps.
pub const HISTORY_EVENTS_MAX: usize = 128;

/// The maximum length of [`HistoryEvent::detail`] in bytes.
pub const HISTORY_DETAIL_BYTES_MAX: usize = 128;

/// Requests a node's samples and events. All times are in milliseconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryQuery {
    /// An index into [`HISTORY_STEPS_MS`]. Any other number selects no samples.
    pub resolution: u8,
    /// The earliest start of a sample to return.
    pub samples_from_ms: u64,
    /// The earliest time of an event to return.
    pub events_from_ms: u64,
}

/// A node's samples and events, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryReport {
    /// The node's wall clock time in milliseconds since 1970.
    pub wall_ms: u64,
    /// The samples. There are none for the times at which the node was not running.
    pub samples: Vec<HistorySample>,
    /// True if later samples did not fit into this reply.
    pub has_more: bool,
    /// The events.
    pub events: Vec<HistoryEvent>,
}

/// The activity of a node in one interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistorySample {
    /// The start of the interval in milliseconds since 1970, a multiple of the step.
    pub start_ms: u64,
    /// The time from the start to the last measurement. It equals the step once the interval ends.
    pub length_ms: u64,
    /// The number of reads that the node coordinated.
    pub reads: u64,
    /// The number of writes that the node coordinated.
    pub writes: u64,
    /// The number of requests that missed their quorum or deadline.
    pub errors: u64,
    /// The latencies of the successful reads.
    pub read_times: SparseHistogram,
    /// The latencies of the successful writes.
    pub write_times: SparseHistogram,
    /// The highest measured number of hints stored for other nodes.
    pub hints: u64,
    /// The disk space in use at the last measurement.
    pub disk_bytes: u64,
}

/// A change that a node has observed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HistoryEvent {
    /// The time of the observation in milliseconds since 1970.
    pub at_ms: u64,
    /// The type of the change.
    pub kind: HistoryEventKind,
    /// The node that the change concerns, or 0 if it concerns the whole cluster.
    pub node: u32,
    /// Text whose meaning depends on the kind; see there.
    pub detail: String,
}

/// The type of a [`HistoryEvent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HistoryEventKind {
    /// The process started and found no earlier history.
    Started,
    /// The process started again. The detail is nonempty if it did not stop cleanly.
    Restarted,
    /// The node began to drain before a stop.
    Draining,
    /// The process stopped.
    Stopped,
    /// The observer lost contact with the node.
    Down,
    /// The observer regained contact with the node.
    Up,
    /// The node became a member.
    Joined,
    /// The node began to hand off its partitions, or was declared dead.
    Leaving,
    /// The node was removed from the ring.
    Left,
    /// The node has a new address, which is the detail.
    AddressChanged,
    /// The node became the Raft leader.
    LeaderChanged,
    /// Partitions began to move.
    MovesStarted,
    /// No partitions are moving any more.
    MovesFinished,
    /// The bucket named in the detail was created.
    BucketCreated,
    /// The bucket named in the detail was dropped.
    BucketDropped,
    /// The node's certificate expires soon or cannot be renewed, as the detail describes.
    CertificateWarning,
    /// The node uses a certificate with a different expiry time.
    CertificateRenewed,
    /// The node became read-only.
    ReadOnly,
    /// The node accepts writes again.
    Writable,
}
