//! Tests of the binary view encoding and of view updates.

use atoll_ring::{
    ClusterId, Epoch, Member, MemberState, MembershipCommand, MembershipEntry, NodeId, Partitions,
    RebalancePlan, Rejected, RingDecodeError, TopologyChange, View, ViewUpdate, ViewUpdateError,
};

fn member(id: u32) -> Member {
    Member {
        id: NodeId(id),
        incarnation: id % 3,
        address: format!("10.1.{}.{}:7400", id >> 8, id & 255).parse().unwrap(),
        client_address: None,
        datacenter: atoll_ring::Datacenter::default(),
        zone: format!("zone-{}", id % 5),
        weight: 1 + id % 2,
        state: MemberState::Active,
    }
}

fn cluster(nodes: u32, partitions: u32) -> View {
    let members = (1..=nodes).map(member).collect();
    let partitions = Partitions::new(partitions).unwrap();
    View::create(ClusterId([7; 16]), partitions, 3, members).unwrap().0
}

/// A view with the entries and earlier views that led to it.
struct MembershipHistory {
    view: View,
    entries: Vec<MembershipEntry>,
    views: Vec<View>,
}

impl MembershipHistory {
    fn new(view: View) -> MembershipHistory {
        MembershipHistory { views: vec![view.clone()], view, entries: Vec::new() }
    }

    fn push(&mut self, command: MembershipCommand) {
        let entry =
            MembershipEntry { epoch: Epoch(self.view.epoch().0 + 1), at_ms: 5_000, command };
        self.view = self.view.apply(&entry).unwrap();
        self.views.push(self.view.clone());
        self.entries.push(entry);
    }

    fn register(&mut self, id: u32) {
        let node = NodeId(id);
        let Member { address, zone, weight, .. } = member(id);
        self.push(MembershipCommand::Register {
            node,
            address,
            datacenter: Default::default(),
            zone,
            weight,
        });
    }

    fn apply_change(&mut self, change: &TopologyChange) {
        self.push(RebalancePlan::new(&self.view, change).unwrap().command());
    }

    fn begin(&mut self, max_count: usize) {
        let partitions = self.view.scheduled_moves().keys().take(max_count).copied().collect();
        self.push(MembershipCommand::Begin { partitions });
    }

    fn finish(&mut self, max_count: usize) {
        let moves = self.view.moves().keys().take(max_count);
        let partitions = moves.map(|at| (*at, self.view.last_changed(*at))).collect();
        self.push(MembershipCommand::Finish { partitions });
    }

    fn since(&self, base: u64) -> ViewUpdate {
        let at = |epoch: Epoch| self.entries.iter().find(|entry| entry.epoch == epoch).cloned();
        ViewUpdate::since(&self.view, at, Epoch(base))
    }
}

/// Returns a history that exercises every part of a view: members in all states, an IPv6 address,
/// removed members, and both active and scheduled moves.
fn rich_history() -> MembershipHistory {
    let mut history = MembershipHistory::new(cluster(6, 32));
    for id in [9, 300, 301] {
        history.register(id);
    }
    let node = NodeId(400);
    let address = "[fd00::1%7]:7400".parse().unwrap();
    let zone = "überall".to_owned();
    history.push(MembershipCommand::Register {
        node,
        address,
        datacenter: Default::default(),
        zone,
        weight: u32::MAX,
    });
    history.push(MembershipCommand::Retire { node: NodeId(301) });
    history.apply_change(&TopologyChange::Join { node: NodeId(9) });
    history.begin(9);
    history.finish(2);
    history.push(MembershipCommand::Incarnation { node: NodeId(9), incarnation: 1 });
    history.apply_change(&TopologyChange::RemoveDead { node: NodeId(3) });
    history.push(MembershipCommand::Voters { voters: [1, 4, 9].map(NodeId).to_vec() });
    history
}

#[test]
fn every_view_round_trips_in_all_formats() {
    let mut history = rich_history();
    let waiting = history
        .view
        .moves()
        .keys()
        .filter(|at| history.view.scheduled_moves().contains_key(at))
        .count();
    assert!(waiting > 0 && history.view.removed().len() == 1);
    history.push(MembershipCommand::Cancel);
    history.apply_change(&TopologyChange::Replicas { replicas: 5.into() });
    history.begin(7);
    history.finish(3);
    for view in &history.views {
        assert_eq!(View::decode(&view.encode()).as_ref(), Ok(view));
        let bytes = postcard::to_vec(view).unwrap();
        assert_eq!(&postcard::from_bytes::<View>(&bytes).unwrap(), view);
        let text = serde_json::to_string(view).unwrap();
        assert_eq!(&serde_json::from_str::<View>(&text).unwrap(), view);
    }
}

/// The encoding must not change, or stored views become unreadable. A new encoding needs a new
/// format number.
#[test]
fn view_encoding_matches_golden_bytes() {
    let mut history = MembershipHistory::new(cluster(3, 2));
    history.register(4);
    history.apply_change(&TopologyChange::Join { node: NodeId(4) });
    let bytes = history.view.encode();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, GOLDEN);
    assert_eq!(View::decode(&bytes), Ok(history.view));
}

const GOLDEN: &str = concat!(
    "05",
    "07070707070707070707070707070707",
    "0302",           // epoch and partitions
    "01000364633103", // one datacenter: dc1 with three replicas
    "0304",           // the N of the default bucket, and four members
    "01010d31302e312e302e313a373430300003646331067a6f6e652d310201",
    "02020d31302e312e302e323a373430300003646331067a6f6e652d320101",
    "03000d31302e312e302e333a373430300003646331067a6f6e652d330201",
    "04000d31302e312e302e343a373430300003646331067a6f6e652d340101",
    "000301020302030301020301030202020200010003030104",
    "000000", // no altered buckets, no altered default bucket and no finished partitions
);

/// Truncated, extended or bit-flipped input never panics.
#[test]
fn corrupt_bytes_are_rejected_or_decode_canonically() {
    let bytes = rich_history().view.encode();
    for length in 0..bytes.len() {
        assert_eq!(View::decode(&bytes[..length]), Err(RingDecodeError::Damaged), "{length}");
    }
    assert_eq!(View::decode(&[&bytes[..], &[0]].concat()), Err(RingDecodeError::Damaged));
    let later = RingDecodeError::Format { format: 6 };
    assert_eq!(View::decode(&[&[6], &bytes[1..]].concat()), Err(later));
    let earlier = RingDecodeError::Format { format: 1 };
    assert_eq!(View::decode(&[&[1], &bytes[1..]].concat()), Err(earlier));
    for index in 0..bytes.len() {
        for bit in 0..8 {
            let mut damaged = bytes.clone();
            damaged[index] ^= 1 << bit;
            if let Ok(view) = View::decode(&damaged) {
                assert_eq!(view.encode(), damaged);
            }
        }
    }
}

/// A huge list length is rejected without allocating.
#[test]
fn oversized_list_length_is_rejected() {
    let small = cluster(3, 2).encode();
    let at = 1 + 16 + 4; // the number of members
    assert_eq!(small[at], 3);
    for claim in [&[0xff, 0x3f][..], &[0xff, 0xff, 0xff, 0xff, 0x0f], &[0xff; 9]] {
        let bytes = [&small[..at], claim, &small[at + 1..]].concat();
        assert_eq!(View::decode(&bytes), Err(RingDecodeError::Damaged));
    }
}

/// Updates are idempotent and may arrive late. If the entries are unavailable, the full view is
/// sent.
#[test]
fn outdated_view_catches_up_from_any_epoch() {
    let history = rich_history();
    let last = history.view.epoch().0;
    for view in &history.views {
        let update = history.since(view.epoch().0);
        assert!(matches!(update, ViewUpdate::Entries(_)), "{update:?}");
        let updated = view.apply_update(&update).unwrap();
        assert_eq!(updated, history.view);
        assert_eq!(
            updated.apply_update(&update).as_ref(),
            Ok(&updated),
            "a duplicate update changes nothing"
        );
        let bytes = postcard::to_vec(&update).unwrap();
        let read: ViewUpdate = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(view.apply_update(&read).as_ref(), Ok(&history.view));
    }
    // Entries that were already applied are skipped.
    for view in &history.views {
        assert_eq!(view.apply_update(&history.since(1)).as_ref(), Ok(&history.view));
    }
    assert_eq!(history.since(last), ViewUpdate::Entries(Vec::new()));
    assert_eq!(history.since(last + 9), ViewUpdate::Entries(Vec::new()), "the requester is ahead");
    let full_view = ViewUpdate::View(Box::new(history.view.clone()));
    assert_eq!(
        ViewUpdate::since(&history.view, |_| None, Epoch(last - 1)),
        full_view,
        "the entries are unavailable"
    );
    assert_eq!(history.since(0), full_view, "the requester has no view");
    assert_eq!(history.views[0].apply_update(&full_view).as_ref(), Ok(&history.view));
    assert_eq!(
        history.view.apply_update(&ViewUpdate::View(Box::new(history.views[0].clone()))),
        Ok(history.view)
    );
}

/// An IPv6 scope ID is machine-specific and postcard drops it. If a view kept it, the proposer
/// would have a different view than the nodes that read the entry from the log.
#[test]
fn registration_drops_the_ipv6_scope_id() {
    let history = rich_history();
    assert_eq!(history.view.member(NodeId(400)).unwrap().address.to_string(), "[fd00::1]:7400");
    let entry = |scope: &str| MembershipEntry {
        epoch: Epoch(history.view.epoch().0 + 1),
        at_ms: 5_000,
        command: MembershipCommand::Register {
            node: NodeId(500),
            address: format!("[fd00::2{scope}]:7400").parse().unwrap(),
            datacenter: Default::default(),
            zone: "a".into(),
            weight: 1,
        },
    };
    assert_eq!(history.view.apply(&entry("%3")), history.view.apply(&entry("")));
}

#[test]
fn inapplicable_updates_return_specific_errors() {
    let history = rich_history();
    let gap = ViewUpdate::Entries(history.entries[3..].to_vec());
    let error = ViewUpdateError::Gap { have: Epoch(1), next: Epoch(5) };
    assert_eq!(history.views[0].apply_update(&gap), Err(error));
    let diverging = ViewUpdate::Entries(vec![MembershipEntry {
        epoch: Epoch(2),
        at_ms: 0,
        command: MembershipCommand::Retire { node: NodeId(70) },
    }]);
    let rejected = Rejected::NoMember { node: NodeId(70) };
    let error = ViewUpdateError::Diverged { epoch: Epoch(2), rejected };
    assert_eq!(history.views[0].apply_update(&diverging), Err(error));
    let members = (1..=3).map(member).collect();
    let partitions = Partitions::new(8).unwrap();
    let other = View::create(ClusterId([8; 16]), partitions, 3, members).unwrap().0;
    let foreign = ViewUpdate::View(Box::new(other));
    assert_eq!(history.view.apply_update(&foreign), Err(ViewUpdateError::OtherCluster));
}

/// With 1,000 nodes and 32,768 partitions, a view is under 400 KB and an update of one epoch is
/// under 1 KB, even with the large epochs of an old cluster.
#[test]
fn thousand_node_view_and_updates_stay_within_size_limits() {
    let old = cluster(1000, 32_768);
    let mut document = serde_json::to_value(&old).unwrap();
    let epoch = 3_000_000_000_u64;
    document["epoch"] = epoch.into();
    // Give each partition a different change epoch, some far in the past.
    for (index, changed) in document["last_changed"].as_array_mut().unwrap().iter_mut().enumerate()
    {
        *changed = (epoch - (index as u64 * 77) % 2_000_000).into();
    }
    let view: View = serde_json::from_value(document).unwrap();
    let mut history = MembershipHistory::new(view);
    let at_rest = history.view.encode().len();
    history.register(1001);
    history.apply_change(&TopologyChange::Join { node: NodeId(1001) });
    let change = postcard::to_vec(&history.since(history.view.epoch().0 - 1)).unwrap().len();
    let mut steps = Vec::new();
    while !history.view.scheduled_moves().is_empty() {
        for step in [MembershipHistory::begin, MembershipHistory::finish] {
            step(&mut history, 64);
            let update = history.since(history.view.epoch().0 - 1);
            assert!(matches!(update, ViewUpdate::Entries(_)));
            steps.push(postcard::to_vec(&update).unwrap().len());
        }
    }
    let after_join = history.view.encode().len();
    println!("view {at_rest} B, after a join {after_join} B; change {change} B, steps {steps:?} B");
    assert!(at_rest < 400_000 && after_join < 400_000 && change < 1_000);
    assert!(steps.iter().all(|bytes| *bytes < 1_000));
    assert_eq!(View::decode(&history.view.encode()), Ok(history.view));
}
