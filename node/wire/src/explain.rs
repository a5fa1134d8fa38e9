//! Explains how a request would be executed, without executing it.
//!
//! The node replies immediately from its view, failure detector and latency measurements, and does
//! not contact the replicas. Either side can derive the consequences (whether the quorum is strict,
//! how many nodes may fail, the expected latency) with [`atoll_ring::Tolerance`] and
//! [`atoll_ring::Consistency`].

use std::{fmt, marker::PhantomData};

use atoll_ring::{
    Consistency, NodeId, PartitionOwners, Quorum, QuorumRequest, Tolerance, quorum_time,
};
use bytes::Bytes;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error as _, SeqAccess, Visitor},
};

/// Requests the execution plan for a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainRequest {
    /// The key.
    pub key: Bytes,
    /// The settings, as for a get or a write.
    pub quorum: QuorumRequest,
}

/// The placement of a key, as seen by one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainReply {
    /// The responding node. Liveness and latencies are from its perspective.
    pub node: u32,
    /// The key's token on the ring.
    pub token: u64,
    /// The key's partition.
    pub partition: u16,
    /// The epoch in which the partition last changed.
    pub changed_in: u64,
    /// The quorum settings, with the bucket's defaults filled in.
    pub quorum: Quorum,
    /// The bucket's replication factor.
    pub bucket_n: u8,
    /// The participating owners, in preference order.
    pub owners: Vec<u32>,
    /// While the partition is moving, the owners that will participate after the move.
    pub joining: Option<Vec<u32>>,
    /// The nodes that can substitute for owners, in preference order.
    pub fallbacks: Vec<u32>,
    /// Details of each node listed above, without duplicates; at most [`REPLICAS_MAX`].
    #[serde(deserialize_with = "bounded_nodes::<_, _, REPLICAS_MAX>")]
    pub replicas: Vec<ReplicaInfo>,
}

/// The maximum number of nodes involved with one key: two owner sets of 16, plus the fallbacks that
/// a request may contact. Longer lists are rejected because a 7-byte entry grows 16-fold when
/// decoded.
pub const REPLICAS_MAX: usize = 64;

/// An owner or fallback of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaInfo {
    /// The node ID.
    pub node: u32,
    /// The node's zone.
    pub zone: String,
    /// The node's health.
    pub health: ReplicaHealth,
    /// The smoothed ping round-trip time in microseconds; 0 if unmeasured or for the responding
    /// node.
    pub round_trip_micros: u32,
    /// The latency of fetching a record.
    pub fetch: Option<LatencySummary>,
    /// The latency of a write that is acknowledged once it is visible to reads.
    pub written: Option<LatencySummary>,
    /// The latency of a write that is acknowledged after fsync. For the responding node, its commit
    /// latency.
    pub durable: Option<LatencySummary>,
}

/// The health of a node, as seen by another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaHealth {
    /// The node has responded recently.
    Up,
    /// No message has been received from the node yet.
    Unknown,
    /// A response is overdue. The node is contacted last.
    Silent,
    /// The node has lost data and has not yet been compared with all other owners. It accepts
    /// writes, but its read responses do not count.
    Recovering,
    /// The node is unreachable for the given reason.
    Down(String),
}

impl ReplicaHealth {
    /// Returns the label used in text and JSON output.
    pub fn as_str(&self) -> &'static str {
        match self {
            ReplicaHealth::Up => "up",
            ReplicaHealth::Unknown => "unknown",
            ReplicaHealth::Silent => "no response",
            ReplicaHealth::Recovering => "recovering",
            ReplicaHealth::Down(_) => "down",
        }
    }
}

/// Recent latency percentiles. They are histogram upper bounds and overestimate by at most 25%.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencySummary {
    /// The median latency in microseconds.
    pub p50_micros: u32,
    /// The 99th percentile in microseconds.
    pub p99_micros: u32,
    /// The number of samples.
    pub samples: u32,
}

/// The estimated latency of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LatencyEstimate {
    /// The latency if every replica responds at its median.
    pub p50_micros: u32,
    /// The latency if every replica responds at its 99th percentile.
    pub p99_micros: u32,
    /// The total number of samples over all owners.
    pub samples: u32,
}

impl ExplainReply {
    /// Returns whether a read with these settings sees every write acknowledged with the same
    /// settings.
    pub fn consistency(&self) -> Consistency {
        Consistency::for_quorums(&self.quorum, &self.quorum)
    }

    /// Returns how many nodes may fail in addition to those that are down, assuming that no node
    /// is read-only.
    pub fn tolerance(&self) -> Tolerance {
        self.tolerance_with_read_only(|_| false)
    }

    /// Returns how many more nodes may fail, given the nodes that are read-only. The reply does not
    /// identify them, because a node does not know the disk usage of its peers.
    pub fn tolerance_with_read_only(&self, is_read_only: impl Fn(u32) -> bool) -> Tolerance {
        let is_unwritable = |node: NodeId| !self.is_reachable(node.0) || is_read_only(node.0);
        let fallbacks = self.fallbacks.iter().filter(|node| !is_unwritable(NodeId(**node))).count();
        let (quorum, is_unreadable) = (&self.quorum, |node: NodeId| !self.counts_for_reads(node.0));
        self.with_owners(|owners| Tolerance {
            read: Tolerance::for_owners(owners, quorum, fallbacks, is_unreadable).read,
            ..Tolerance::for_owners(owners, quorum, fallbacks, is_unwritable)
        })
    }

    /// Estimates the latency of a read coordinated by this node. Returns `None` if too few owners
    /// have measurements.
    pub fn expected_read(&self) -> Option<LatencyEstimate> {
        let r = self.quorum.r();
        let fetch =
            |replica: &ReplicaInfo| replica.fetch.filter(|_| self.counts_for_reads(replica.node));
        self.estimate(fetch, |time| self.quorum_latency(r, time))
    }

    /// Estimates the latency of a write coordinated by this node. Returns `None` if too few owners
    /// have measurements.
    pub fn expected_write(&self) -> Option<LatencyEstimate> {
        let (w, dw) = (self.quorum.w(), self.quorum.dw());
        if dw == w {
            return self.estimate(|replica| replica.durable, |time| self.quorum_latency(w, time));
        }
        let fast = self.estimate(|replica| replica.written, |time| self.quorum_latency(w, time))?;
        if dw == 0 {
            return Some(fast);
        }
        // The durable acknowledgement is requested after the fast one has arrived.
        let first =
            self.estimate(|replica| replica.written, |time| self.quorum_latency(dw, time))?;
        let durable =
            self.estimate(|replica| replica.durable, |time| self.quorum_latency(dw, time))?;
        Some(LatencyEstimate {
            p50_micros: fast.p50_micros.max(first.p50_micros.saturating_add(durable.p50_micros)),
            p99_micros: fast.p99_micros.max(first.p99_micros.saturating_add(durable.p99_micros)),
            samples: fast.samples.min(durable.samples),
        })
    }

    /// Returns the details of the given node.
    pub fn replica(&self, node: u32) -> Option<&ReplicaInfo> {
        self.replicas.iter().find(|replica| replica.node == node)
    }

    /// Returns true unless the node is known to be down.
    fn is_reachable(&self, node: u32) -> bool {
        self.replica(node).is_some_and(|replica| match replica.health {
            ReplicaHealth::Up
            | ReplicaHealth::Unknown
            | ReplicaHealth::Silent
            | ReplicaHealth::Recovering => true,
            ReplicaHealth::Down(_) => false,
        })
    }

    /// Returns true if the node's read response would count towards a quorum.
    fn counts_for_reads(&self, node: u32) -> bool {
        let is_recovering = |replica: &ReplicaInfo| replica.health == ReplicaHealth::Recovering;
        self.is_reachable(node) && !self.replica(node).is_some_and(is_recovering)
    }

    fn with_owners<T>(&self, visit: impl FnOnce(PartitionOwners) -> T) -> T {
        let ids = |nodes: &[u32]| nodes.iter().copied().map(NodeId).collect::<Vec<NodeId>>();
        let old = ids(&self.owners);
        match self.joining.as_deref().map(ids) {
            None => visit(PartitionOwners::single(&old)),
            Some(new) => visit(PartitionOwners::joint(&old, &new)),
        }
    }

    fn quorum_latency(&self, needed: u8, time: &dyn Fn(NodeId) -> Option<u32>) -> Option<u32> {
        self.with_owners(|owners| quorum_time(owners, needed, time))
    }

    /// Estimates a request's latency from the hop latencies of the reachable owners.
    fn estimate(
        &self,
        hop: impl Fn(&ReplicaInfo) -> Option<LatencySummary>,
        combine: impl Fn(&dyn Fn(NodeId) -> Option<u32>) -> Option<u32>,
    ) -> Option<LatencyEstimate> {
        let measured = |node: NodeId| {
            self.replica(node.0).filter(|_| self.is_reachable(node.0)).and_then(&hop)
        };
        let all = self.with_owners(|owners| owners.all());
        Some(LatencyEstimate {
            p50_micros: combine(&|node| measured(node).map(|latency| latency.p50_micros))?,
            p99_micros: combine(&|node| measured(node).map(|latency| latency.p99_micros))?,
            samples: all
                .into_iter()
                .filter_map(measured)
                .fold(0, |sum, measured| sum.saturating_add(measured.samples)),
        })
    }
}

/// Deserializes a list of at most `MAX` elements.
pub(crate) fn bounded_nodes<'de, D: Deserializer<'de>, T: Deserialize<'de>, const MAX: usize>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    struct BoundedNodesVisitor<T, const MAX: usize>(PhantomData<T>);
    impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for BoundedNodesVisitor<T, MAX> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a list of at most {MAX} nodes")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut entries: A) -> Result<Vec<T>, A::Error> {
            let mut all = Vec::new();
            while let Some(entry) = entries.next_element()? {
                if all.len() == MAX {
                    return Err(A::Error::invalid_length(all.len() + 1, &self));
                }
                all.push(entry);
            }
            Ok(all)
        }
    }
    deserializer.deserialize_seq(BoundedNodesVisitor::<T, MAX>(PhantomData))
}
