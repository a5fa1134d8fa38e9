//! Tests of Raft voter selection.

use atoll_ring::{
    ClusterId, Epoch, Member, MemberState, MembershipEntry, NodeId, Partitions, RebalancePlan,
    TopologyChange, View, voters,
};

fn view(zones: &[&str]) -> View {
    let member = |(index, zone): (usize, &&str)| Member {
        id: NodeId(u32::try_from(index).unwrap() + 1),
        incarnation: 0,
        address: format!("127.0.0.1:{}", 7000 + index).parse().unwrap(),
        client_address: None,
        datacenter: atoll_ring::Datacenter::default(),
        zone: (*zone).to_owned(),
        weight: 1,
        state: MemberState::Active,
    };
    let members = zones.iter().enumerate().map(member).collect();
    View::create(ClusterId([1; 16]), Partitions::new(64).unwrap(), 1, members).unwrap().0
}

fn ids(numbers: &[u32]) -> Vec<NodeId> {
    numbers.iter().copied().map(NodeId).collect()
}

/// A new cluster already has the desired voters.
#[test]
fn initial_voters_are_retained_while_healthy() {
    for count in 1..12 {
        let view = view(&vec!["a"; count]);
        assert_eq!(voters(&view, |_| true), view.voters(), "{count} members");
        assert_eq!(view.voters().len() % 2, 1);
    }
    let zones = ["a", "a", "a", "b", "b", "c"];
    let spread = view(&zones);
    assert_eq!(voters(&spread, |_| true), spread.voters());
    assert_eq!(spread.voters(), ids(&[1, 2, 4, 5, 6]), "two of a, two of b, one of c");
}

/// The replacement comes from the same zone if possible.
#[test]
fn only_unhealthy_voters_are_replaced() {
    let view = view(&["a", "a", "b", "b", "c", "c", "c"]);
    assert_eq!(view.voters(), ids(&[1, 2, 3, 4, 5]));
    assert_eq!(voters(&view, |node| node != NodeId(5)), ids(&[1, 2, 3, 4, 6]));
    assert_eq!(voters(&view, |node| node != NodeId(1)), ids(&[2, 3, 4, 5, 6]));
}

/// Dropping them instead would store the log on fewer disks.
#[test]
fn unhealthy_voters_are_retained_without_alternatives() {
    let view = view(&["a", "a", "a"]);
    assert_eq!(voters(&view, |node| node == NodeId(2)), ids(&[1, 2, 3]));
}

#[test]
fn leaving_member_is_not_selected_as_voter() {
    let view = view(&["a", "a", "a", "a"]);
    let change = TopologyChange::Leave { node: NodeId(2) };
    let command = RebalancePlan::new(&view, &change).unwrap().command();
    let next = view.apply(&MembershipEntry { epoch: Epoch(2), at_ms: 0, command }).unwrap();
    assert_eq!(voters(&next, |_| true), ids(&[1, 3, 4]));
}
