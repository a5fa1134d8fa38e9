//! Tests of `testnet/sim/src/cluster.rs`.

use atoll_node::HintLimits;
use atoll_ring::NodeId;
use atoll_sim::cluster::SimCluster;
use atoll_transport::rng::SeededRng;

/// Regression test: the leader's disk failed while it adopted a newly committed view. It restarted
/// before another election and remained leader with its old view, so no node learned of the change
/// and it never finished. A real Raft log cannot have such a leader.
#[test]
fn stopped_leader_loses_leadership() {
    let mut cluster = SimCluster::new(3, HintLimits::default(), &mut SeededRng::from_seed(1));
    let (leader, other) = (NodeId(1), NodeId(2));
    cluster.set_leader(leader);
    cluster.terminate(other);
    assert_eq!(cluster.log.leader(), Some(leader));
    cluster.crash(leader, 0);
    assert_eq!(cluster.log.leader(), None);
}
