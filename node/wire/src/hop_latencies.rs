//! Per-hop latencies measured by a coordinator, as full histograms.
//!
//! Percentiles suffice for display, but predicting the latency of a different r or w requires
//! sampling from the full distribution.

use serde::{Deserialize, Serialize};

use crate::{SparseHistogram, explain::bounded_nodes};

/// Queries a node for the response latencies of its peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HopLatencyQuery {}

/// The latencies that a node has recently measured as a coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HopLatencyReport {
    /// The node itself, if it is a replica, and the peers with the most samples; at most
    /// [`HOP_REPORT_NODES_MAX`].
    #[serde(deserialize_with = "bounded_nodes::<_, _, HOP_REPORT_NODES_MAX>")]
    pub nodes: Vec<NodeHopLatencies>,
}

/// The maximum number of nodes in a report. It fits in a header even if every histogram bucket is
/// in use.
pub const HOP_REPORT_NODES_MAX: usize = 32;

/// The response latencies of one node, over roughly the last thousand requests of each type. For
/// the reporting node itself, they are the latencies of local reads and commits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeHopLatencies {
    /// The responding node.
    pub node: u32,
    /// The latencies of fetches.
    pub fetch: SparseHistogram,
    /// The latencies of writes that are acknowledged once visible to reads.
    pub written: SparseHistogram,
    /// The latencies of writes that are acknowledged after fsync.
    pub durable: SparseHistogram,
}
