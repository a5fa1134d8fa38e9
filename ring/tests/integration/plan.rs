//! Tests of rebalance plans and of the order in which moves start.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use atoll_ring::{
    Balance, ClusterId, Epoch, Member, MemberState, MembershipCommand, MembershipEntry, MoveLimits,
    NodeId, NodeShare, OwnerList, Partition, PartitionOwners, Partitions, PlacementWarning,
    RebalancePlan, Rejected, TopologyChange, View, changed_slots, copies, leaving, next_moves,
};

fn member(id: u32, zone: &str) -> Member {
    Member {
        id: NodeId(id),
        incarnation: 1,
        address: ([10, 0, (id >> 8) as u8, id as u8], 4000).into(),
        client_address: None,
        datacenter: atoll_ring::Datacenter::default(),
        zone: zone.to_owned(),
        weight: 1,
        state: MemberState::Active,
    }
}

fn cluster(partitions: u32, replicas: u8, zones: &[&str]) -> View {
    let members = zones.iter().zip(1..).map(|(zone, id)| member(id, zone)).collect();
    let partitions = Partitions::new(partitions).unwrap();
    View::create(ClusterId([7; 16]), partitions, replicas, members).unwrap().0
}

fn apply(view: &View, command: MembershipCommand) -> Result<View, Rejected> {
    view.apply(&MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: 1000, command })
}

/// Returns the view after registering a node.
fn registered(view: &View, id: u32, zone: &str, weight: u32) -> View {
    let node = NodeId(id);
    let address = member(id, zone).address;
    let zone = zone.to_owned();
    let register =
        MembershipCommand::Register { node, address, datacenter: Default::default(), zone, weight };
    apply(view, register).unwrap()
}

/// Starts and finishes all scheduled moves.
fn finish_all_moves(mut view: View) -> View {
    loop {
        let begin: Vec<Partition> = view.scheduled_moves().keys().copied().collect();
        let free: Vec<Partition> =
            begin.into_iter().filter(|p| !view.moves().contains_key(p)).collect();
        if !free.is_empty() {
            view = apply(&view, MembershipCommand::Begin { partitions: free }).unwrap();
        }
        let active: Vec<_> = view.moves().keys().map(|p| (*p, view.last_changed(*p))).collect();
        if active.is_empty() {
            return view;
        }
        view = apply(&view, MembershipCommand::Finish { partitions: active }).unwrap();
    }
}

fn owners(view: &View, partition: Partition) -> &[NodeId] {
    match view.owners(partition) {
        PartitionOwners::One(_) => view.target_owners(partition),
        PartitionOwners::Joint { .. } => panic!("{partition} moves"),
    }
}

fn table(view: &View) -> Vec<Vec<NodeId>> {
    view.partitions().all().map(|partition| owners(view, partition).to_vec()).collect()
}

fn share(plan: &RebalancePlan, node: u32) -> NodeShare {
    *plan.nodes.iter().find(|share| share.node == NodeId(node)).unwrap()
}

const ALL_UP: fn(NodeId) -> bool = |_| true;

/// A fourth node takes an equal share from three nodes. One slot moves per affected partition,
/// remaining owners keep their slots, and applying the plan yields the planned table.
#[test]
fn join_takes_an_equal_share_from_every_node() {
    let view = registered(&cluster(64, 3, &["a"; 3]), 4, "a", 1);
    let plan = RebalancePlan::new(&view, &TopologyChange::Join { node: NodeId(4) }).unwrap();
    assert_eq!((plan.base, plan.slots_moved, plan.moves.len()), (Epoch(2), 48, 48));
    assert_eq!(
        share(&plan, 4),
        NodeShare { node: NodeId(4), before: 0, after: 48, incoming: 48, outgoing: 0 }
    );
    for node in 1..=3 {
        assert_eq!(
            share(&plan, node),
            NodeShare { node: NodeId(node), before: 64, after: 48, incoming: 0, outgoing: 16 }
        );
    }
    let before = Balance { fullest: NodeId(1), holds: 64, percent: 100 };
    assert_eq!(plan.balance_before, Some(before));
    assert_eq!(plan.balance_after, Some(Balance { holds: 48, ..before }));
    for (partition, target) in &plan.moves {
        assert_eq!(
            changed_slots(&view.owner_list(owners(&view, *partition)), &view.owner_list(target))
                .len(),
            1
        );
    }
    assert_eq!(plan.bytes(&view, |partition| u64::from(partition.0 + 1)), {
        plan.moves.keys().map(|partition| u64::from(partition.0 + 1)).sum::<u64>()
    });
    assert!(matches!(plan.warnings[..], [PlacementWarning::FewPartitions { .. }]));
    let after = finish_all_moves(apply(&view, plan.command()).unwrap());
    for partition in after.partitions().all() {
        let target = plan.moves.get(&partition).map(Vec::as_slice);
        assert_eq!(owners(&after, partition), target.unwrap_or(owners(&view, partition)));
    }
    let rest = RebalancePlan::new(&after, &TopologyChange::Rebalance).unwrap();
    assert!(rest.moves.is_empty(), "no rebalance is needed after the plan");
}

#[test]
fn plan_file_round_trips_and_rejects_too_many_owners() {
    let view = registered(&cluster(8, 3, &["a", "a", "b"]), 4, "b", 2);
    let plan = RebalancePlan::new(&view, &TopologyChange::Join { node: NodeId(4) }).unwrap();
    assert_eq!(plan.warnings.len(), 3, "{:?}", plan.warnings);
    let text = serde_json::to_string_pretty(&plan).unwrap();
    assert_eq!(serde_json::from_str::<RebalancePlan>(&text).unwrap(), plan);
    let mut file = serde_json::to_value(&plan).unwrap();
    file["moves"]["0"] = serde_json::json!(vec![1; 17]);
    assert!(serde_json::from_value::<RebalancePlan>(file).is_err());
}

/// Any change of the ring after planning invalidates the plan.
#[test]
fn a_stale_plan_is_refused() {
    let view = registered(&cluster(8, 3, &["a"; 3]), 4, "a", 1);
    let plan = RebalancePlan::new(&view, &TopologyChange::Join { node: NodeId(4) }).unwrap();
    let later = registered(&view, 5, "a", 1);
    assert_eq!(
        apply(&later, plan.command()),
        Err(Rejected::OtherEpoch { planned_for: Epoch(2), current: Epoch(3) })
    );
}

/// A leaving node remains a member until it has handed off all partitions.
#[test]
fn leave_moves_only_the_leaving_nodes_replicas() {
    let view = cluster(64, 3, &["a"; 5]);
    let plan = RebalancePlan::new(&view, &TopologyChange::Leave { node: NodeId(2) }).unwrap();
    let leaver = share(&plan, 2);
    assert_eq!((leaver.after, leaver.incoming, leaver.outgoing), (0, 0, leaver.before));
    assert_eq!(plan.slots_moved, leaver.before as usize, "nothing else moves");
    let leaving = apply(&view, plan.command()).unwrap();
    assert_eq!(leaving.member(NodeId(2)).unwrap().state, MemberState::Leaving);
    let after = finish_all_moves(leaving);
    assert!(!table(&after).iter().flatten().any(|owner| *owner == NodeId(2)));
    let retired = apply(&after, MembershipCommand::Voters { voters: vec![NodeId(1)] }).unwrap();
    let retired = apply(&retired, MembershipCommand::Retire { node: NodeId(2) }).unwrap();
    assert_eq!(retired.member(NodeId(2)), None);
    assert_eq!(retired.removed()[0].id, NodeId(2));
}

/// A replacement with the same zone and weight takes exactly the old node's slots, even in an
/// unbalanced cluster.
#[test]
fn equivalent_replacement_takes_the_same_slots() {
    let zones = ["a", "a", "b", "b", "c"];
    let view = registered(&cluster(64, 3, &zones), 6, "a", 1);
    // A cancelled join leaves the table uneven.
    let join = RebalancePlan::new(&view, &TopologyChange::Join { node: NodeId(6) }).unwrap();
    let mut uneven = apply(&view, join.command()).unwrap();
    let some: Vec<Partition> = join.order[..5].to_vec();
    uneven = apply(&uneven, MembershipCommand::Begin { partitions: some.clone() }).unwrap();
    let done = some.iter().map(|p| (*p, uneven.last_changed(*p))).collect();
    uneven = apply(&uneven, MembershipCommand::Finish { partitions: done }).unwrap();
    uneven = registered(&apply(&uneven, MembershipCommand::Cancel).unwrap(), 7, "b", 1);
    assert!(!RebalancePlan::new(&uneven, &TopologyChange::Rebalance).unwrap().moves.is_empty());
    for dead in [false, true] {
        let topology_change = TopologyChange::Replace { old: NodeId(3), new: NodeId(7), dead };
        let plan = RebalancePlan::new(&uneven, &topology_change).unwrap();
        let after = finish_all_moves(apply(&uneven, plan.command()).unwrap());
        for (old, new) in table(&uneven).iter().zip(table(&after)) {
            let renamed = old.iter().map(|node| if node.0 == 3 { NodeId(7) } else { *node });
            assert_eq!(renamed.collect::<Vec<_>>(), new);
        }
    }
}

/// A replacement with a lower weight takes its share from the old node's slots.
#[test]
fn lighter_replacement_takes_a_subset_of_the_slots() {
    let mut members: Vec<Member> = (1..=4).map(|id| member(id, "a")).collect();
    members[3].weight = 2;
    let partitions = Partitions::new(64).unwrap();
    let view = View::create(ClusterId([7; 16]), partitions, 3, members).unwrap().0;
    let view = registered(&view, 5, "a", 1);
    let topology_change = TopologyChange::Replace { old: NodeId(4), new: NodeId(5), dead: false };
    let plan = RebalancePlan::new(&view, &topology_change).unwrap();
    let after = finish_all_moves(apply(&view, plan.command()).unwrap());
    assert_eq!(share(&plan, 5).after, 48);
    for (old, new) in table(&view).iter().zip(table(&after)) {
        if let Some(slot) = new.iter().position(|node| *node == NodeId(5)) {
            assert_eq!(old[slot], NodeId(4), "{old:?} became {new:?}");
        }
    }
}

/// Existing owners keep their slots when the replica count changes.
#[test]
fn replica_count_change_resizes_owner_lists() {
    let view = cluster(64, 3, &["a"; 5]);
    let plan = RebalancePlan::new(&view, &TopologyChange::Replicas { replicas: 4.into() }).unwrap();
    assert_eq!((plan.moves.len(), plan.slots_moved), (64, 64));
    assert_eq!(plan.bytes(&view, |_| 1), 0, "new slots are not counted");
    for (partition, target) in &plan.moves {
        assert_eq!(target[..3], *owners(&view, *partition), "new owners are appended");
        assert_eq!(
            leaving(&view.owner_list(owners(&view, *partition)), &view.owner_list(target)),
            []
        );
    }
    let more = finish_all_moves(apply(&view, plan.command()).unwrap());
    assert_eq!((more.replicas(), more.bucket_n()), (4, 3));
    let back = RebalancePlan::new(&more, &TopologyChange::Replicas { replicas: 3.into() }).unwrap();
    let fewer = finish_all_moves(apply(&more, back.command()).unwrap());
    assert!(table(&fewer).iter().all(|owners| owners.len() == 3));
    let even = Balance { fullest: NodeId(1), holds: 39, percent: 102 };
    assert_eq!(
        RebalancePlan::new(&fewer, &TopologyChange::Rebalance).unwrap().balance_before,
        Some(even)
    );
    for replicas in [0, 2, 6, 17] {
        let refused =
            RebalancePlan::new(&view, &TopologyChange::Replicas { replicas: replicas.into() });
        assert_eq!(refused, Err(Rejected::Replicas { replicas, min: 3, max: 5 }));
    }
}

/// Cancelling a replica count change or a dead node's removal leaves partitions with the wrong
/// owner count or a dead owner. They count as misplaced until a rebalance corrects them.
#[test]
fn cancelled_change_leaves_misplaced_partitions_until_rebalance() {
    let view = cluster(64, 3, &["a"; 5]);
    assert_eq!(view.misplaced_count(), 0);
    for (topology_change, misplaced) in [
        (TopologyChange::Replicas { replicas: 5.into() }, 64),
        (
            TopologyChange::RemoveDead { node: NodeId(2) },
            share(&RebalancePlan::new(&view, &TopologyChange::Rebalance).unwrap(), 2).before
                as usize,
        ),
    ] {
        let plan = RebalancePlan::new(&view, &topology_change).unwrap();
        let scheduled = apply(&view, plan.command()).unwrap();
        assert_eq!(scheduled.misplaced_count(), 0, "all moves are scheduled");
        let some = plan.order[..10].to_vec();
        let started =
            apply(&scheduled, MembershipCommand::Begin { partitions: some.clone() }).unwrap();
        let done = some[..4].iter().map(|at| (*at, started.last_changed(*at))).collect();
        let moved = apply(&started, MembershipCommand::Finish { partitions: done }).unwrap();
        let cancelled = apply(&moved, MembershipCommand::Cancel).unwrap();
        assert_eq!(cancelled.misplaced_count(), misplaced - 4);
        let rest = RebalancePlan::new(&cancelled, &TopologyChange::Rebalance).unwrap();
        assert_eq!(
            finish_all_moves(apply(&cancelled, rest.command()).unwrap()).misplaced_count(),
            0
        );
    }
}

/// If an old node dies during a join, active moves complete first and the dead node's slots move
/// afterwards. If the joining node dies, moves to it are cancelled.
#[test]
fn death_during_join_cancels_only_moves_to_the_dead_node() {
    let view = registered(&cluster(64, 3, &["a"; 4]), 5, "a", 1);
    let join = RebalancePlan::new(&view, &TopologyChange::Join { node: NodeId(5) }).unwrap();
    let mut joining = apply(&view, join.command()).unwrap();
    joining = apply(&joining, MembershipCommand::Begin { partitions: join.order[..20].to_vec() })
        .unwrap();
    for dead in [2, 5] {
        let dead = NodeId(dead);
        let plan =
            RebalancePlan::new(&joining, &TopologyChange::RemoveDead { node: dead }).unwrap();
        let after_death = apply(&joining, plan.command()).unwrap();
        for (partition, active) in joining.moves() {
            let continues = after_death.moves().contains_key(partition);
            assert_eq!(continues, dead != NodeId(5), "only moves to the dead node are cancelled");
            if continues && active.target.contains(&dead) {
                assert!(
                    after_death.scheduled_moves().contains_key(partition),
                    "a follow-up move is scheduled"
                );
                let (to_start, _) = next_moves(&after_death, MoveLimits { per_node: 64 }, ALL_UP);
                assert!(!to_start.contains(partition));
                let started =
                    apply(&after_death, MembershipCommand::Begin { partitions: vec![*partition] });
                assert!(matches!(started, Err(Rejected::BadMove { .. })));
            }
        }
        let after = finish_all_moves(after_death);
        assert!(!table(&after).iter().flatten().any(|owner| *owner == dead));
        assert!(RebalancePlan::new(&after, &TopologyChange::Rebalance).unwrap().moves.is_empty());
    }
}

#[test]
fn invalid_topology_changes_are_rejected() {
    let view = registered(&cluster(8, 3, &["a"; 3]), 4, "a", 1);
    let check = |topology_change: TopologyChange, error: Rejected| {
        assert_eq!(RebalancePlan::new(&view, &topology_change), Err(error))
    };
    let few = Rejected::TooFewLeft { left: 2, replicas: 3 };
    check(TopologyChange::Leave { node: NodeId(1) }, few.clone());
    check(TopologyChange::RemoveDead { node: NodeId(1) }, few);
    check(TopologyChange::Leave { node: NodeId(9) }, Rejected::NoMember { node: NodeId(9) });
    check(
        TopologyChange::Reweight { node: NodeId(1), weight: 0 },
        Rejected::WeightZero { node: NodeId(1) },
    );
    let joined = apply(
        &view,
        RebalancePlan::new(&view, &TopologyChange::Join { node: NodeId(4) }).unwrap().command(),
    );
    let busy = RebalancePlan::new(&joined.unwrap(), &TopologyChange::Rebalance);
    assert_eq!(busy, Err(Rejected::Busy { moves: 6 }));
}

/// No node exceeds its limit of concurrent moves, all moves start eventually, and the selection is
/// deterministic.
#[test]
fn next_moves_respects_the_per_node_limit() {
    for per_node in [1, 2, 8] {
        let limits = MoveLimits { per_node };
        let mut view = registered(&cluster(64, 3, &["a", "a", "b", "b", "c", "c"]), 7, "a", 1);
        let plan = RebalancePlan::new(&view, &TopologyChange::Join { node: NodeId(7) }).unwrap();
        view = apply(&view, plan.command()).unwrap();
        let mut rounds = 0;
        while !view.scheduled_moves().is_empty() {
            let (to_start, blocked) = next_moves(&view, limits, ALL_UP);
            assert_eq!(next_moves(&view, limits, ALL_UP), (to_start.clone(), blocked.clone()));
            assert_eq!(blocked, []);
            view = apply(&view, MembershipCommand::Begin { partitions: to_start }).unwrap();
            let mut busy: BTreeMap<NodeId, usize> = BTreeMap::new();
            for partition in view.moves().keys() {
                let PartitionOwners::Joint { old, new } = view.owners(*partition) else { panic!() };
                let joining = changed_slots(&old, &new).into_iter().map(|(_, new_owner)| new_owner);
                let nodes: BTreeSet<NodeId> =
                    leaving(&old, &new).into_iter().chain(joining).collect();
                for node in nodes {
                    *busy.entry(node).or_default() += 1;
                }
            }
            assert!(busy.values().all(|busy| *busy <= per_node), "{busy:?}");
            assert_eq!(
                next_moves(&view, limits, ALL_UP).0,
                [],
                "no further move fits within the limit"
            );
            // Finishing one move allows another to start.
            let (first, _) = view.moves().first_key_value().unwrap();
            let done = vec![(*first, view.last_changed(*first))];
            view = apply(&view, MembershipCommand::Finish { partitions: done }).unwrap();
            rounds += 1;
        }
        assert!(rounds <= plan.moves.len());
        assert_eq!(next_moves(&view, MoveLimits { per_node: 0 }, ALL_UP), (vec![], vec![]));
    }
}

/// A down node blocks only the moves in which it gains or loses a slot. Those wait until it is back
/// or declared dead, in which case all other old owners are required instead.
#[test]
fn down_node_blocks_only_moves_that_need_it() {
    let view = registered(&cluster(64, 3, &["a"; 5]), 6, "a", 1);
    let plan = RebalancePlan::new(&view, &TopologyChange::Join { node: NodeId(6) }).unwrap();
    let view = apply(&view, plan.command()).unwrap();
    let limits = MoveLimits { per_node: 64 };
    let all = next_moves(&view, limits, ALL_UP).0;
    for down in 1..=6 {
        let down = NodeId(down);
        let (to_start, blocked) = next_moves(&view, limits, |node| node != down);
        let blocked_partitions: BTreeSet<Partition> =
            blocked.iter().map(|(partition, _)| *partition).collect();
        for partition in &all {
            let (old, new) = (owners(&view, *partition), &view.scheduled_moves()[partition]);
            let waits = leaving(&view.owner_list(old), &view.owner_list(new)).contains(&down)
                || !old.contains(&down) && down.0 == 6;
            assert_eq!(
                (blocked_partitions.contains(partition), to_start.contains(partition)),
                (waits, !waits)
            );
        }
        assert!(blocked.iter().all(|(_, node)| *node == down));
    }
    // n2 is declared dead, so its partitions are urgent and need all other old owners. The
    // cancelled join adds non-urgent moves to the plan.
    let view = registered(&apply(&view, MembershipCommand::Cancel).unwrap(), 7, "a", 1);
    let join = RebalancePlan::new(&view, &TopologyChange::Join { node: NodeId(7) }).unwrap();
    let view = apply(&view, join.command()).unwrap();
    let removal =
        RebalancePlan::new(&view, &TopologyChange::RemoveDead { node: NodeId(2) }).unwrap();
    let view = apply(&view, removal.command()).unwrap();
    let is_urgent = |partition: &Partition| owners(&view, *partition).contains(&NodeId(2));
    let (to_start, blocked) = next_moves(&view, limits, |node| node != NodeId(2));
    assert_eq!(blocked, []);
    assert!(is_urgent(&to_start[0]) && !is_urgent(to_start.last().unwrap()));
    assert!(to_start.is_sorted_by_key(|partition| !is_urgent(partition)));
    // The dead node does not participate, so the per-node limit does not apply to it.
    let (few, _) = next_moves(&view, MoveLimits { per_node: 4 }, |node| node != NodeId(2));
    assert!(few.iter().filter(|partition| is_urgent(partition)).count() > 4, "{few:?}");
    let (to_start, blocked) = next_moves(&view, limits, |node| ![2, 3].contains(&node.0));
    let blocked_partitions: BTreeSet<Partition> =
        blocked.iter().map(|(partition, _)| *partition).collect();
    assert!(blocked.iter().all(|(_, node)| *node == NodeId(3)));
    for partition in view.scheduled_moves().keys() {
        let (old, new) = (owners(&view, *partition), &view.scheduled_moves()[partition]);
        let n3 = NodeId(3);
        let participates = leaving(&view.owner_list(old), &view.owner_list(new)).contains(&n3)
            || new.contains(&n3) && !old.contains(&n3);
        let waits = participates || is_urgent(partition) && old.contains(&n3);
        assert_eq!(
            (blocked_partitions.contains(partition), to_start.contains(partition)),
            (waits, !waits)
        );
    }
    let is_urgent_on_n3 =
        |at: &&Partition| view.scheduled_moves()[at].contains(&NodeId(3)) && is_urgent(at);
    assert!(
        blocked_partitions
            .iter()
            .any(|at| is_urgent_on_n3(&at) && owners(&view, *at).contains(&NodeId(3)))
    );
}

#[test]
fn changed_slots_and_leaving_owners_match_examples() {
    let nodes = |ids: &[u32]| OwnerList::new(&ids.iter().map(|id| NodeId(*id)).collect::<Vec<_>>());
    let check = |old: &[u32], new: &[u32], taken: &[(u32, u32)], left: &[u32]| {
        let taken: Vec<_> = taken
            .iter()
            .map(|(old_owner, new_owner)| {
                ((*old_owner > 0).then_some(NodeId(*old_owner)), NodeId(*new_owner))
            })
            .collect();
        assert_eq!(changed_slots(&nodes(old), &nodes(new)), taken);
        assert_eq!(leaving(&nodes(old), &nodes(new)), nodes(left).to_vec());
    };
    check(&[1, 2, 3], &[1, 4, 3], &[(2, 4)], &[2]);
    check(&[1, 2, 3], &[1, 2, 3, 4], &[(0, 4)], &[]); // the slot is new
    check(&[1, 2, 3], &[1, 2], &[], &[3]); // the slot is removed
    check(&[1, 2, 3], &[3, 2], &[(1, 3)], &[1, 3]);
    check(&[1, 2], &[2, 1], &[(1, 2), (2, 1)], &[1, 2]); // a bucket with N = 1 must move too
}

/// Each copy is a (source, destination) pair, where source 0 means all old owners.
#[test]
fn copies_cover_added_and_removed_slots() {
    let nodes = |ids: &[u32]| OwnerList::new(&ids.iter().map(|id| NodeId(*id)).collect::<Vec<_>>());
    let check = |old: &[u32], new: &[u32], expected: &[(u32, u32)]| {
        let expected: Vec<_> = expected
            .iter()
            .map(|(from, to)| ((*from > 0).then_some(NodeId(*from)), NodeId(*to)))
            .collect();
        assert_eq!(copies(&nodes(old), &nodes(new)), expected);
    };
    check(&[1, 2, 3], &[1, 4, 3], &[(2, 4)]);
    check(&[1, 2, 3], &[1, 2, 3, 4, 5], &[(0, 4), (0, 5)]);
    check(&[1, 2, 3, 4, 5], &[1, 2, 3], &[(0, 1), (0, 2), (0, 3)]);
    check(&[1, 2, 3, 4, 5], &[1, 5, 3], &[(0, 1), (0, 5), (0, 3)]);
    check(&[1, 2, 3], &[3], &[(0, 3)]);
}

/// Adding a replica needs every owner of the partition. Partitions without a down owner proceed.
#[test]
fn replica_increase_waits_for_down_owners() {
    let view = cluster(64, 3, &["a"; 6]);
    let plan = RebalancePlan::new(&view, &TopologyChange::Replicas { replicas: 4.into() }).unwrap();
    let view = apply(&view, plan.command()).unwrap();
    let (to_start, blocked) =
        next_moves(&view, MoveLimits { per_node: 64 }, |node| node != NodeId(2));
    assert!(!to_start.is_empty() && !blocked.is_empty());
    for partition in view.partitions().all() {
        let participates = view.scheduled_moves()[&partition].contains(&NodeId(2));
        assert_eq!(blocked.contains(&(partition, NodeId(2))), participates);
        assert_eq!(to_start.contains(&partition), !participates);
    }
}

/// Measures planning time for a large cluster without asserting a limit. Run it in release mode
/// with `--nocapture`.
#[test]
#[ignore = "a measurement: cargo test --release -p atoll-ring plan:: -- --ignored --nocapture"]
#[expect(clippy::disallowed_methods, reason = "measures elapsed time")]
fn measure_a_thousand_nodes() {
    let zones: Vec<String> = (0..1000).map(|node| format!("z{}", node % 5)).collect();
    let zones: Vec<&str> = zones.iter().map(String::as_str).collect();
    let view = registered(&cluster(32_768, 3, &zones), 1001, "z0", 1);
    for topology_change in [
        TopologyChange::Join { node: NodeId(1001) },
        TopologyChange::Leave { node: NodeId(7) },
        TopologyChange::RemoveDead { node: NodeId(7) },
        TopologyChange::Replace { old: NodeId(8), new: NodeId(1001), dead: true },
        TopologyChange::Replicas { replicas: 4.into() },
    ] {
        let start = Instant::now();
        let plan = RebalancePlan::new(&view, &topology_change).unwrap();
        let planned = start.elapsed();
        let scheduled = apply(&view, plan.command()).unwrap();
        let applied = start.elapsed() - planned;
        let (begin, _) = next_moves(&scheduled, MoveLimits { per_node: 4 }, ALL_UP);
        let chosen = start.elapsed() - planned - applied;
        println!(
            "{topology_change:?}: {} slots, planned in {planned:?}, applied in {applied:?}, {} of \
             them chosen in {chosen:?}",
            plan.slots_moved,
            begin.len(),
        );
        assert!(!begin.is_empty());
    }
}
