//! Tests of `testnet/sim/src/cluster.rs`.

use atoll_node::HintLimits;
use atoll_ring::NodeId;
use atoll_sim::cluster::Cluster;
use atoll_transport::rng::SeededRng;

/// Seed 669: the leader's disk broke while it took over what had just been agreed on. It was back before anybody else
/// could be elected, led on with its old view, and nobody ever learned of the change: the ring never came to rest. Real
/// logs know no such leader.
#[test]
fn whoever_ends_leads_no_longer() {
    let mut cluster = Cluster::new(3, HintLimits::default(), &mut SeededRng::of_seed(1));
    let (leader, other) = (NodeId(1), NodeId(2));
    cluster.lead(leader);
    cluster.end(other);
    assert_eq!(cluster.log.leader(), Some(leader));
    cluster.crash(leader, 0);
    assert_eq!(cluster.log.leader(), None);
}
