//! Orders the sources of a copy by their distance, so that data crosses as few slow links as
//! possible. The order never affects which sources a copy needs.

use std::time::Duration;

use atoll_ring::NodeId;

use super::job::CopyJob;
use crate::cluster::Cluster;

/// The round-trip time from which a peer counts as distant.
const DISTANT: Duration = Duration::from_millis(20);

/// Returns true if some member is in another datacenter or otherwise distant. Round trips then
/// dominate the time for a small partition, so more partitions must be in progress.
pub(super) fn has_distant_members(cluster: &Cluster) -> bool {
    let is_distant = |peer| cluster.failure_detector.round_trip(peer) >= DISTANT;
    cluster.view().has_several_datacenters() || cluster.others().into_iter().any(is_distant)
}

/// Returns true if `first` is clearly nearer to this node than `second`.
pub(super) fn is_nearer(cluster: &Cluster, first: NodeId, second: NodeId) -> bool {
    let round_trip = |peer| cluster.failure_detector.round_trip(peer);
    match (cluster.is_remote(first), cluster.is_remote(second)) {
        (false, true) => true,
        (true, false) => false,
        (true, true) | (false, false) => round_trip(first) + DISTANT <= round_trip(second) / 2,
    }
}

/// Returns a job's sources in the order in which to copy from them: this node's datacenter, then
/// the others by distance. Within a datacenter the job's order remains, in which earlier sources
/// store more buckets.
pub(super) fn ordered_sources(cluster: &Cluster, job: &CopyJob) -> Vec<NodeId> {
    let view = cluster.view();
    let distance = |source: &NodeId| {
        let datacenter = view.datacenter_of(*source);
        let peers = job.sources.iter().filter(|peer| view.datacenter_of(**peer) == datacenter);
        let nearest = peers.map(|peer| cluster.failure_detector.round_trip(*peer)).min();
        (cluster.is_remote(*source), nearest, datacenter)
    };
    let mut sources = job.sources.clone();
    sources.sort_by_cached_key(distance);
    sources
}
