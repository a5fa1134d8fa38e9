//! Membership changes in a cluster with several datacenters.

use atoll_ring::{
    ClusterId, Datacenter, Epoch, Member, MemberState, MembershipCommand, MembershipEntry,
    MoveLimits, NodeId, Partition, PartitionOwners, Partitions, PlacementWarning, RebalancePlan,
    Rejected, ReplicaCounts, TopologyChange, View, changed_slots, copies, next_moves, voters,
};
use proptest::prelude::*;

use crate::placement::ideal::member;

const NAMES: [&str; 3] = ["eu", "us", "ap"];

pub fn name(text: &str) -> Datacenter {
    text.parse().unwrap()
}

/// Creates a cluster with these numbers of nodes in eu, us and ap.
pub fn cluster(nodes: &[usize], replicas: &str) -> View {
    let names = nodes.iter().zip(NAMES).flat_map(|(count, it)| std::iter::repeat_n(it, *count));
    let members =
        (1..).zip(names).map(|(id, it)| Member { datacenter: name(it), ..member(id, 0, 1) });
    let members: Vec<Member> = members.collect();
    let replicas = replicas.parse::<ReplicaCounts>().unwrap().for_new_cluster(&members).unwrap();
    View::create_with(ClusterId([7; 16]), Partitions::new(8).unwrap(), &replicas, members)
        .unwrap()
        .0
}

pub fn apply(view: &View, command: MembershipCommand) -> Result<View, Rejected> {
    view.apply(&MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: 0, command })
}

pub fn commit(view: &View, change: &TopologyChange) -> Result<View, Rejected> {
    let plan = RebalancePlan::new(view, change)?;
    Ok(apply(view, plan.command()).expect("a fresh plan is accepted"))
}

pub fn replicas(counts: &str) -> TopologyChange {
    TopologyChange::Replicas { replicas: counts.parse().unwrap() }
}

fn register(view: &View, id: u32, datacenter: &str) -> Result<View, Rejected> {
    let (node, datacenter) = (NodeId(id), name(datacenter));
    let (address, zone) = (([10, 9, 0, id as u8], 1).into(), "z0".into());
    apply(view, MembershipCommand::Register { node, address, datacenter, zone, weight: 1 })
}

pub fn begin(view: &View, per_node: usize) -> View {
    let (partitions, _) = next_moves(view, MoveLimits { per_node }, |_| true);
    apply(view, MembershipCommand::Begin { partitions }).unwrap()
}

pub fn finish(view: &View) -> View {
    let partitions = view.moves().keys().map(|it| (*it, view.last_changed(*it))).collect();
    apply(view, MembershipCommand::Finish { partitions }).unwrap()
}

pub fn complete(view: &View) -> View {
    finish(&begin(&finish(view), usize::MAX))
}

#[test]
fn invalid_changes_are_rejected_with_the_reason() {
    let view = register(&cluster(&[3, 3, 3], "eu=3,us=2,ap=0"), 10, "us").unwrap();
    let replace = TopologyChange::Replace { old: NodeId(1), new: NodeId(10), dead: false };
    let lost = |it| TopologyChange::RemoveDeadDatacenter { datacenter: name(it) };
    for (change, expected) in [
        (replicas("uss=3"), "unknown datacenter uss; the cluster has nodes in: eu, us, ap"),
        (lost("uss"), "unknown datacenter uss"),
        (replicas("us=4"), "which has 3 active nodes"),
        (replicas("eu=0"), "must keep 3 replicas"),
        (replicas("0"), "must keep 3 replicas"),
        (replicas("ap=3 us=0"), "cannot add datacenter ap and remove us"),
        (replace, "n10 cannot replace n1"),
        (TopologyChange::Leave { node: NodeId(1) }, "for the 3 replicas in datacenter eu"),
    ] {
        let message = commit(&view, &change).unwrap_err().to_string();
        assert!(message.contains(expected), "{change}: {message}");
    }
    let one = commit(&view, &lost("eu")).unwrap();
    assert_eq!(commit(&one, &lost("us")), Err(Rejected::LastDatacenter { name: name("us") }));
    let error = commit(&cluster(&[9, 9], "8"), &replicas("9")).unwrap_err();
    assert!(matches!(error, Rejected::TooManyReplicas { .. }), "{error}");
}

#[test]
fn unnamed_datacenters_keep_their_count() {
    let view = cluster(&[4, 4, 1], "eu=3,us=2,ap=0");
    let after = |counts| commit(&view, &replicas(counts)).unwrap().replica_counts().to_string();
    assert_eq!([after("us=3"), after("4"), after("us=0")], ["eu=3,us=3", "eu=4,us=4", "eu=3"]);
}

#[test]
fn cancelled_addition_does_not_serve_and_cannot_replace_the_old_datacenter() {
    let view = commit(&cluster(&[3, 3], "eu=3,us=0"), &replicas("us=3")).unwrap();
    let view = apply(&finish(&begin(&view, 2)), MembershipCommand::Cancel).unwrap();
    assert_eq!((view.misplaced_count(), view.serving_datacenters().len()), (6, 1));
    assert!(matches!(commit(&view, &replicas("eu=0")), Err(Rejected::AddsAndRemoves { .. })));
    let after = |change| complete(&commit(&view, &change).unwrap()).serving_datacenters().len();
    assert_eq!((after(replicas("us=0")), after(TopologyChange::Rebalance)), (1, 2));
}

#[test]
fn edited_plan_cannot_move_a_slot_to_another_datacenter() {
    let view = cluster(&[2, 2], "1");
    let moves = [(Partition(0), vec![NodeId(1), NodeId(2)])].into();
    let (base, change) = (view.epoch(), TopologyChange::Rebalance);
    let error = apply(&view, MembershipCommand::Change { base, change, moves }).unwrap_err();
    assert!(error.to_string().contains("eu=1,us=1"), "{error}");
}

#[test]
fn voters_are_spread_over_datacenters_and_a_majority_in_one_is_reported() {
    let ids = |view: &View| view.voters().iter().map(|voter| voter.0).collect::<Vec<_>>();
    let (two, three) = (cluster(&[6, 6], "eu=2,us=3"), cluster(&[6, 6, 1], "eu=3,us=3,ap=0"));
    assert_eq!((ids(&two), ids(&three)), (vec![1, 2, 7, 8, 9], vec![1, 2, 7, 8, 13]));
    assert_eq!(voters(&two, |_| true), two.voters());
    let warning = PlacementWarning::VoterMajority { datacenter: name("us"), voters: 3, total: 5 };
    assert_eq!((two.voter_warning(), three.voter_warning()), (Some(warning), None));
}

/// Checks that slots stay in their datacenter, and that the copies put a write that any one live
/// old owner holds on all new owners if its slot is removed.
fn check_moves(view: &View) {
    for partition in view.moves().keys() {
        let PartitionOwners::Joint { old, new } = view.owners(*partition) else { unreachable!() };
        for (from, to) in changed_slots(&old, &new) {
            assert!(from.is_none_or(|from| view.datacenter_of(from) == view.datacenter_of(to)));
        }
        let shrinks = |id| new.in_datacenter(id).len() < old.in_datacenter(id).len();
        if old.datacenters().iter().any(shrinks) {
            let required = copies(&old, &new);
            assert!(new.iter().all(|owner| required.contains(&(None, *owner))), "{old:?} {new:?}");
        }
        let live = view.owner_list(&view.live_owners(PartitionOwners::One(old))).datacenters();
        let adds = new.datacenters().iter().any(|id| !old.datacenters().contains(id));
        assert!(!adds || live.iter().all(|id| new.datacenters().contains(id)), "{old:?} {new:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Applying a command also validates the view, and panics if it is invalid.
    #[test]
    fn random_changes_keep_replicas_within_their_datacenters(
        steps in prop::collection::vec((0..14_u8, 0..12_u32, 0..3_usize), 1..30),
    ) {
        let mut view = cluster(&[4, 3, 2], "eu=2,us=2,ap=0");
        for (kind, number, place) in steps {
            let (node, datacenter) = (NodeId(number + 1), NAMES[place]);
            let is_settled = view.moves().is_empty()
                && view.scheduled_moves().is_empty()
                && view.misplaced_count() == 0;
            let next = match kind {
                0 => register(&view, 10 + number % 3, datacenter),
                1 => commit(&view, &TopologyChange::Join { node: NodeId(10 + number % 3) }),
                2 => commit(&view, &TopologyChange::Leave { node }),
                3 => commit(&view, &TopologyChange::RemoveDead { node }),
                4 => commit(&view, &TopologyChange::Reweight { node, weight: 2 }),
                5..=7 => commit(&view, &replicas(&format!("{datacenter}={}", number % 4))),
                8 if number < 4 => {
                    let datacenter = name(datacenter);
                    commit(&view, &TopologyChange::RemoveDeadDatacenter { datacenter })
                }
                8 => apply(&view, MembershipCommand::Cancel),
                9 | 10 => Ok(begin(&view, 1 + place)),
                11 => Ok(finish(&view)),
                _ => Ok(complete(&view)),
            };
            let Ok(next) = next else { continue };
            if is_settled && (2..=4).contains(&kind) {
                let own = view.datacenter_of(node);
                for (partition, target) in next.scheduled_moves() {
                    let old = view.owner_list(view.target_owners(*partition));
                    let slots = changed_slots(&old, &view.owner_list(target));
                    prop_assert!(slots.iter().all(|(_, to)| view.datacenter_of(*to) == own));
                }
            }
            view = next;
            check_moves(&view);
        }
        let view = complete(&commit(&complete(&view), &TopologyChange::Rebalance).unwrap());
        prop_assert_eq!(view.misplaced_count(), 0);
        prop_assert_eq!(view.serving_datacenters(), view.target_datacenters());
        let is_active = |it: &NodeId| view.member(*it).unwrap().state == MemberState::Active;
        prop_assert!(view.partitions().all().all(|it| view.owners(it).all().iter().all(is_active)));
    }
}
