//! Tests of each rule of the membership state machine and its error message. `changes.rs` covers
//! random command sequences.

use std::collections::BTreeMap;

use atoll_ring::{
    ClusterId, Epoch, MEMBERS_MAX, Member, MemberState, MembershipCommand, MembershipEntry, NodeId,
    Partition, Partitions, RebalancePlan, Rejected, TopologyChange, View,
};

const NOW_MS: u64 = 1_000_000;

fn cluster(nodes: u32) -> View {
    let member = |id: u32| Member {
        id: NodeId(id),
        incarnation: 4,
        address: ([10, 0, (id >> 8) as u8, id as u8], 7400).into(),
        client_address: None,
        datacenter: atoll_ring::Datacenter::default(),
        zone: "a".to_owned(),
        weight: 1,
        state: MemberState::Active,
    };
    let partitions = Partitions::new(8).unwrap();
    let members = (1..=nodes).map(member).collect();
    View::create(ClusterId([7; 16]), partitions, 3, members).unwrap().0
}

fn apply(view: &View, command: MembershipCommand) -> Result<View, Rejected> {
    view.apply(&MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: NOW_MS, command })
}

fn register(node: u32, last_octet: u8) -> MembershipCommand {
    MembershipCommand::Register {
        node: NodeId(node),
        address: ([10, 0, 9, last_octet], 7400).into(),
        datacenter: Default::default(),
        zone: "a".to_owned(),
        weight: 1,
    }
}

/// Returns a three-node cluster with a fourth node that has registered.
fn registered() -> View {
    apply(&cluster(3), register(4, 4)).unwrap()
}

fn plan_and_apply(view: &View, change: TopologyChange) -> Result<View, Rejected> {
    apply(view, RebalancePlan::new(view, &change)?.command())
}

/// Starts and finishes all scheduled moves.
fn finish_all_moves(mut view: View) -> View {
    while !view.scheduled_moves().is_empty() {
        let partitions = view.scheduled_moves().keys().copied().collect();
        view = apply(&view, MembershipCommand::Begin { partitions }).unwrap();
        view = apply(&view, finish(&view)).unwrap();
    }
    view
}

fn finish(view: &View) -> MembershipCommand {
    let moves = view.moves().keys();
    MembershipCommand::Finish {
        partitions: moves.map(|at| (*at, view.last_changed(*at))).collect(),
    }
}

#[track_caller]
fn assert_rejected(result: Result<View, Rejected>, message: &str) {
    let error = result.expect_err("the command is rejected").to_string();
    assert!(error.contains(message), "{error:?} instead of {message:?}");
}

/// Covers reused IDs, duplicate addresses, weight 0 and invalid zones.
#[test]
fn invalid_registrations_are_rejected() {
    let view = registered();
    assert_rejected(apply(&view, register(4, 5)), "node ID n4 has already been assigned");
    assert_rejected(apply(&view, register(5, 4)), "address 10.0.9.4:7400 is already used by n4");
    let changed = |change: &dyn Fn(&mut String, &mut u32)| {
        let mut command = register(5, 5);
        let MembershipCommand::Register { zone, weight, .. } = &mut command else { unreachable!() };
        change(zone, weight);
        apply(&view, command)
    };
    assert_rejected(changed(&|_, weight| *weight = 0), "n5 cannot have weight 0: use at least 1");
    assert_rejected(changed(&|zone, _| zone.clear()), "a zone name must have 1 to 64 bytes");
    assert_rejected(changed(&|zone, _| *zone = "z".repeat(65)), "this one has 65");
    let now = apply(&view, register(5, 5)).unwrap();
    let new = now.member(NodeId(5)).unwrap();
    assert_eq!(
        (new.state, new.incarnation, now.target_owners(Partition(0)).len()),
        (MemberState::Joining, 0, 3)
    );
}

/// Hints for an entire datacenter are stored under the 32 highest IDs.
#[test]
fn reserved_node_ids_are_rejected() {
    let (view, highest) = (cluster(3), u32::MAX - 32);
    let create = |id| {
        let mut members = view.members().to_vec();
        members[2].id = NodeId(id);
        View::create(view.cluster(), view.partitions(), 3, members)
    };
    for id in [highest + 1, u32::MAX] {
        let message = format!("node ID n{id} is reserved");
        assert_rejected(apply(&view, register(id, 9)), &message);
        let error = create(id).expect_err("the ID is reserved").to_string();
        assert!(error.contains(&message), "{error}");
    }
    create(highest).expect("the ID is not reserved");
    let full = apply(&view, register(highest, 4)).expect("the ID is not reserved");
    assert_eq!((view.next_id(), full.next_id()), (Some(NodeId(4)), None));
}

#[test]
fn member_limit_is_enforced() {
    let large = cluster(MEMBERS_MAX as u32);
    assert_rejected(apply(&large, register(5000, 4)), "a cluster is limited to 4096 members");
}

/// A removed node can never vote or acknowledge again under its old ID.
#[test]
fn removed_node_id_is_permanently_rejected() {
    let view = finish_all_moves(
        plan_and_apply(&registered(), TopologyChange::Join { node: NodeId(4) }).unwrap(),
    );
    let voters = [1, 2, 4].map(NodeId).to_vec();
    let view = apply(&view, MembershipCommand::Voters { voters }).unwrap();
    assert_rejected(
        apply(&view, MembershipCommand::Retire { node: NodeId(3) }),
        "n3 is active; decommission it first",
    );
    let view = plan_and_apply(&view, TopologyChange::RemoveDead { node: NodeId(3) }).unwrap();
    assert_rejected(apply(&view, MembershipCommand::Retire { node: NodeId(3) }), "n3 still owns");
    let view =
        apply(&finish_all_moves(view), MembershipCommand::Retire { node: NodeId(3) }).unwrap();
    let message = "n3 was removed in epoch";
    assert_rejected(plan_and_apply(&view, TopologyChange::Join { node: NodeId(3) }), message);
    assert_rejected(
        plan_and_apply(&view, TopologyChange::Reweight { node: NodeId(3), weight: 2 }),
        message,
    );
    assert_rejected(
        apply(&view, MembershipCommand::Incarnation { node: NodeId(3), incarnation: 5 }),
        message,
    );
    assert_rejected(apply(&view, MembershipCommand::Retire { node: NodeId(3) }), message);
    assert_rejected(apply(&view, register(3, 9)), "node ID n3 has already been assigned");
    assert_rejected(
        apply(&view, MembershipCommand::Voters { voters: vec![NodeId(3)] }),
        "n3 cannot vote",
    );
    assert_rejected(apply(&view, MembershipCommand::Recovered { by: NodeId(3) }), "n3 cannot vote");
}

#[test]
fn leave_remove_and_replace_require_a_valid_member_state() {
    let three = registered();
    assert_rejected(
        plan_and_apply(&three, TopologyChange::Leave { node: NodeId(1) }),
        "2 nodes would be left for 3 replicas",
    );
    assert_rejected(
        plan_and_apply(&three, TopologyChange::RemoveDead { node: NodeId(1) }),
        "2 nodes would be left",
    );
    // A node that has not joined may leave without a replacement.
    let gone = plan_and_apply(&three, TopologyChange::Leave { node: NodeId(4) }).unwrap();
    assert!(apply(&gone, MembershipCommand::Retire { node: NodeId(4) }).is_ok());
    let alone = TopologyChange::Replace { old: NodeId(1), new: NodeId(2), dead: false };
    assert_rejected(
        plan_and_apply(&three, alone),
        "n2 is active; only a newly registered node can join",
    );
    let itself = TopologyChange::Replace { old: NodeId(4), new: NodeId(4), dead: true };
    assert_rejected(plan_and_apply(&three, itself), "n4 is joining; a node cannot replace itself");
    let unknown_node = TopologyChange::Replace { old: NodeId(9), new: NodeId(4), dead: true };
    assert_rejected(plan_and_apply(&three, unknown_node), "n9 is not a member");
    let replaced = plan_and_apply(
        &three,
        TopologyChange::Replace { old: NodeId(1), new: NodeId(4), dead: true },
    );
    assert_eq!(replaced.unwrap().member(NodeId(1)).unwrap().state, MemberState::Dead);

    let four =
        finish_all_moves(plan_and_apply(&three, TopologyChange::Join { node: NodeId(4) }).unwrap());
    let leaving = plan_and_apply(&four, TopologyChange::Leave { node: NodeId(2) }).unwrap();
    assert_rejected(
        plan_and_apply(&leaving, TopologyChange::Leave { node: NodeId(2) }),
        "partition moves are in progress",
    );
    assert_rejected(
        plan_and_apply(&leaving, TopologyChange::RemoveDead { node: NodeId(3) }),
        "2 nodes would be left",
    );
    let dead = plan_and_apply(&leaving, TopologyChange::RemoveDead { node: NodeId(2) }).unwrap();
    assert_eq!(dead.member(NodeId(2)).unwrap().state, MemberState::Dead, "it died while leaving");
    assert_rejected(
        plan_and_apply(&dead, TopologyChange::RemoveDead { node: NodeId(2) }),
        "wait until its partitions",
    );
    assert_rejected(
        apply(&dead, MembershipCommand::Incarnation { node: NodeId(2), incarnation: 5 }),
        "only rejoin as a new node",
    );
    // A dead node stays dead after a cancel. It cannot leave, but can be removed again.
    let cancelled = apply(&dead, MembershipCommand::Cancel).unwrap();
    assert_eq!(cancelled.member(NodeId(2)).unwrap().state, MemberState::Dead);
    assert_rejected(
        plan_and_apply(&cancelled, TopologyChange::Leave { node: NodeId(2) }),
        "remove it with `atoll cluster leave --dead n2`",
    );
    assert_rejected(
        plan_and_apply(&cancelled, TopologyChange::Reweight { node: NodeId(2), weight: 3 }),
        "would have no effect",
    );
    assert_rejected(
        plan_and_apply(&cancelled, TopologyChange::Rezone { node: NodeId(2), zone: "b".into() }),
        "would have no effect",
    );
    let again = finish_all_moves(
        plan_and_apply(&cancelled, TopologyChange::RemoveDead { node: NodeId(2) }).unwrap(),
    );
    assert!(again.partitions().all().all(|at| !again.owners(at).contains(NodeId(2))));
}

#[test]
fn cancel_reverts_unfinished_moves_and_reactivates_leaving_node() {
    let view = finish_all_moves(
        plan_and_apply(&registered(), TopologyChange::Join { node: NodeId(4) }).unwrap(),
    );
    assert_rejected(apply(&view, MembershipCommand::Cancel), "nothing to cancel");
    let leaving = plan_and_apply(&view, TopologyChange::Leave { node: NodeId(1) }).unwrap();
    let started = MembershipCommand::Begin {
        partitions: leaving.scheduled_moves().keys().take(2).copied().collect(),
    };
    let started = apply(&leaving, started).unwrap();
    let cancelled = apply(&started, MembershipCommand::Cancel).unwrap();
    assert_eq!(cancelled.member(NodeId(1)).unwrap().state, MemberState::Active);
    for partition in view.partitions().all() {
        assert_eq!(cancelled.owners(partition), view.owners(partition));
        let was_joint = started.moves().contains_key(&partition);
        let last = if was_joint { cancelled.epoch() } else { view.last_changed(partition) };
        assert_eq!(cancelled.last_changed(partition), last);
    }
    assert_rejected(apply(&cancelled, finish(&started)), "the move is no longer in progress");
}

#[test]
fn begin_and_finish_reject_partitions_in_the_wrong_stage() {
    let view = plan_and_apply(&registered(), TopologyChange::Join { node: NodeId(4) }).unwrap();
    let first = *view.scheduled_moves().first_key_value().unwrap().0;
    let begin =
        |partitions: &[Partition]| MembershipCommand::Begin { partitions: partitions.to_vec() };
    assert_rejected(apply(&view, begin(&[first, first])), "already in progress");
    assert_rejected(apply(&view, begin(&[Partition(9)])), "no move is scheduled");
    let joint = apply(&view, begin(&[first])).unwrap();
    assert_rejected(apply(&joint, begin(&[first])), "already in progress");
    let start_epoch = joint.last_changed(first);
    let done = |at: Partition, start_epoch: u64| MembershipCommand::Finish {
        partitions: vec![(at, Epoch(start_epoch))],
    };
    assert_rejected(
        apply(&joint, done(first, start_epoch.0 - 1)),
        "the move is no longer in progress",
    );
    assert_rejected(
        apply(&joint, done(Partition(9), start_epoch.0)),
        "the move is no longer in progress",
    );
    let twice = vec![(first, start_epoch), (first, start_epoch)];
    assert_rejected(
        apply(&joint, MembershipCommand::Finish { partitions: twice }),
        "the move is no longer in progress",
    );
    assert!(apply(&joint, done(first, start_epoch.0)).is_ok());
}

#[test]
fn incomplete_or_invalid_edited_plans_are_rejected() {
    let view = finish_all_moves(
        plan_and_apply(&registered(), TopologyChange::Join { node: NodeId(4) }).unwrap(),
    );
    let leave = TopologyChange::Leave { node: NodeId(2) };
    let plan = RebalancePlan::new(&view, &leave).unwrap();
    let (&first, target) = plan.moves.first_key_value().unwrap();
    type MoveMap = BTreeMap<Partition, Vec<NodeId>>;
    let apply_edited = |edit: &dyn Fn(&mut MoveMap)| {
        let mut edited = plan.clone();
        edit(&mut edited.moves);
        apply(&view, edited.command())
    };
    let put = |target: &[NodeId]| apply_edited(&|moves| drop(moves.insert(first, target.to_vec())));
    assert_rejected(
        apply_edited(&|moves| drop(moves.remove(&first))),
        "on n2, which is not an active member",
    );
    assert_rejected(
        put(&[target[0], target[1], NodeId(2)]),
        "target owner n2 is not an active member",
    );
    assert_rejected(
        put(&[target[0], target[1], NodeId(9)]),
        "target owner n9 is not an active member",
    );
    assert_rejected(put(&[target[0], target[1], target[1]]), "twice");
    assert_rejected(put(&target[..2]), "2 target owners, expected 3");
    assert_rejected(put(view.target_owners(first)), "target owner n2 is not an active member");
    let foreign = apply_edited(&|moves| drop(moves.insert(Partition(8), target.clone())));
    assert_rejected(foreign, "partition 8: no such partition");
    let moves = BTreeMap::from([(first, view.target_owners(first).to_vec())]);
    let nowhere =
        MembershipCommand::Change { base: view.epoch(), change: TopologyChange::Rebalance, moves };
    assert_rejected(apply(&view, nowhere), "already assigned or moving");
    let more = MembershipCommand::Change {
        base: view.epoch(),
        change: TopologyChange::Replicas { replicas: 4.into() },
        moves: BTreeMap::new(),
    };
    assert_rejected(apply(&view, more), "the plan leaves it with 3 owners, expected 4");
}

#[test]
fn entry_for_another_epoch_is_rejected() {
    let view = cluster(3);
    for (epoch, planned_for) in [(0, 0), (1, 0), (3, 2), (u64::MAX, u64::MAX - 1)] {
        let entry =
            MembershipEntry { epoch: Epoch(epoch), at_ms: 0, command: MembershipCommand::Cancel };
        let error = Rejected::OtherEpoch { planned_for: Epoch(planned_for), current: Epoch(1) };
        assert_eq!(view.apply(&entry), Err(error));
    }
    let mut document = serde_json::to_value(&view).unwrap();
    document["epoch"] = u64::MAX.into();
    let last: View = serde_json::from_value(document).unwrap();
    let entry = MembershipEntry { epoch: Epoch(0), at_ms: 0, command: register(9, 9) };
    assert!(last.apply(&entry).is_err(), "epochs do not wrap around");
}

#[test]
fn incarnation_must_increase_by_one_without_overflow() {
    let view = cluster(3);
    let new_incarnation =
        |incarnation: u32| MembershipCommand::Incarnation { node: NodeId(1), incarnation };
    for wrong in [0, 3, 4, 6, u32::MAX] {
        assert_rejected(apply(&view, new_incarnation(wrong)), "n1 is at incarnation 4");
    }
    let next = apply(&view, new_incarnation(5)).unwrap();
    assert_eq!(next.member(NodeId(1)).unwrap().incarnation, 5);
    assert_eq!(next.last_changed(Partition(0)), Epoch(2), "its earlier promises are void");
    let mut document = serde_json::to_value(&view).unwrap();
    document["members"][0]["incarnation"] = u32::MAX.into();
    let last: View = serde_json::from_value(document).unwrap();
    assert_rejected(apply(&last, new_incarnation(0)), "n1 is at incarnation 4294967295");
}

/// An address can change even during moves. Duplicate addresses and dead members are rejected.
#[test]
fn readdress_changes_only_the_address() {
    let view = cluster(4);
    let readdress = |node: u32, last_octet: u8| MembershipCommand::Readdress {
        node: NodeId(node),
        address: ([10, 0, 0, last_octet], 7400).into(),
    };
    let moved = apply(&view, readdress(2, 77)).unwrap();
    assert_eq!(moved.member(NodeId(2)).unwrap().address, ([10, 0, 0, 77], 7400).into());
    assert_eq!(moved.last_changed(Partition(0)), Epoch(1), "requests remain valid");
    apply(&moved, readdress(1, 2)).unwrap(); // it is free now
    apply(&view, readdress(2, 2)).unwrap(); // its own
    assert_rejected(apply(&view, readdress(2, 1)), "address 10.0.0.1:7400 is already used by n1");
    assert_rejected(apply(&view, readdress(9, 9)), "n9 is not a member");
    let leaving = plan_and_apply(&view, TopologyChange::Leave { node: NodeId(4) }).unwrap();
    apply(&leaving, readdress(4, 9)).unwrap();
    let dead = plan_and_apply(&view, TopologyChange::RemoveDead { node: NodeId(4) }).unwrap();
    assert_rejected(apply(&dead, readdress(4, 9)), "only rejoin as a new node");
}

/// Two members that have swapped addresses announce them one after the other.
#[test]
fn member_may_announce_the_former_address_of_another() {
    let view = cluster(4);
    let address_of = |node: u32| view.member(NodeId(node)).unwrap().address.clone();
    let announce = |node: u32, other: u32| MembershipCommand::Announce {
        node: NodeId(node),
        address: address_of(other),
        client_address: Some(format!("db{node}.example.com:1").parse().unwrap()),
    };
    let swapped = apply(&apply(&view, announce(1, 2)).unwrap(), announce(2, 1)).unwrap();
    let first = swapped.member(NodeId(1)).unwrap();
    assert_eq!(first.address, address_of(2));
    assert_eq!(first.address_for_clients().to_string(), "db1.example.com:1");
    assert_eq!(View::decode(&swapped.encode()).as_ref(), Ok(&swapped));
    let dead = plan_and_apply(&view, TopologyChange::RemoveDead { node: NodeId(4) }).unwrap();
    assert_rejected(apply(&dead, announce(4, 1)), "only rejoin as a new node");
}

#[test]
fn voters_must_be_one_to_five_sorted_live_members() {
    let view = cluster(7);
    let vote = |ids: &[u32]| {
        apply(
            &view,
            MembershipCommand::Voters { voters: ids.iter().map(|id| NodeId(*id)).collect() },
        )
    };
    assert_rejected(vote(&[]), "got 0 voters, expected 1 to 5");
    assert_rejected(vote(&[1, 2, 3, 4, 5, 6]), "got 6 voters");
    assert_rejected(vote(&[2, 1]), "not in ascending order");
    assert_rejected(vote(&[1, 1]), "not in ascending order");
    assert_rejected(vote(&[1, 9]), "n9 cannot vote");
    assert_eq!(vote(&[2, 4, 6]).unwrap().voters(), [2, 4, 6].map(NodeId));
    let dead = plan_and_apply(&view, TopologyChange::RemoveDead { node: NodeId(6) }).unwrap();
    assert_rejected(
        apply(&dead, MembershipCommand::Voters { voters: vec![NodeId(6)] }),
        "n6 cannot vote",
    );
    let recovered = apply(&view, MembershipCommand::Recovered { by: NodeId(5) }).unwrap();
    assert_eq!(recovered.voters(), [NodeId(5)], "the other nodes are no longer voters");
}

/// Regression test. A partition shrinks from four owners to three, and the last owner dies while
/// moving to the first slot. It can never complete its copy, so the move must be cancelled even
/// though the dead node is an old owner.
#[test]
fn move_is_cancelled_if_owner_changing_slots_dies() {
    let four = finish_all_moves(
        plan_and_apply(&cluster(6), TopologyChange::Replicas { replicas: 4.into() }).unwrap(),
    );
    let partition = Partition(0);
    let owners = four.target_owners(partition).to_vec();
    let target = vec![owners[3], owners[1], owners[2]];
    let mut moves =
        RebalancePlan::new(&four, &TopologyChange::Replicas { replicas: 3.into() }).unwrap().moves;
    moves.insert(partition, target);
    let base = four.epoch();
    let change = MembershipCommand::Change {
        base,
        change: TopologyChange::Replicas { replicas: 3.into() },
        moves,
    };
    let scheduled = apply(&four, change).unwrap();
    let joint =
        apply(&scheduled, MembershipCommand::Begin { partitions: vec![partition] }).unwrap();
    let after_death =
        plan_and_apply(&joint, TopologyChange::RemoveDead { node: owners[3] }).unwrap();
    assert!(!after_death.moves().contains_key(&partition));
    assert_eq!(after_death.target_owners(partition), owners);
    assert_eq!(after_death.last_changed(partition), after_death.epoch());
    // If the leaving owner dies instead, the move continues.
    let after_death =
        plan_and_apply(&joint, TopologyChange::RemoveDead { node: owners[0] }).unwrap();
    assert!(after_death.moves().contains_key(&partition));
    assert_eq!(after_death.last_changed(partition), joint.last_changed(partition));
}
