//! Tests of view serialization and validation.

use atoll_ring::{
    ClusterId, Epoch, Member, MemberState, NodeId, Partition, PartitionOwners, Partitions, Token,
    View,
};
use serde_json::{Value, json};

fn members() -> Vec<Member> {
    let member = |id: u32| Member {
        id: NodeId(id),
        incarnation: 1,
        address: ([10, 0, 0, id as u8], 4000).into(),
        client_address: None,
        datacenter: atoll_ring::Datacenter::default(),
        zone: format!("z{}", id % 3),
        weight: 1,
        state: MemberState::Active,
    };
    [4, 1, 3, 2].map(member).to_vec()
}

fn view() -> View {
    let partitions = Partitions::new(8).unwrap();
    View::create(ClusterId([7; 16]), partitions, 3, members()).unwrap().0
}

/// Returns the view as JSON, with one partition moving.
fn moving() -> Value {
    let mut document = serde_json::to_value(view()).unwrap();
    document["epoch"] = json!(5);
    document["last_changed"][2] = json!(5);
    let owners = document["owners"][2].as_array().unwrap().clone();
    let joining = (1..=4).map(|id| json!(id)).find(|id| !owners.contains(id)).unwrap();
    document["moves"] = json!({ "2": { "target": [owners[0], joining, owners[2]] } });
    document
}

#[test]
fn new_view_has_epoch_1_sorted_members_and_full_owner_lists() {
    let view = view();
    assert_eq!((view.cluster(), view.epoch(), view.replicas()), (ClusterId([7; 16]), Epoch(1), 3));
    assert_eq!(view.members().iter().map(|member| member.id.0).collect::<Vec<_>>(), [1, 2, 3, 4]);
    assert_eq!(view.member(NodeId(3)).unwrap().address.to_string(), "10.0.0.3:4000");
    assert_eq!(view.member(NodeId(5)), None);
    assert!(view.moves().is_empty());
    let partition = view.partition(Token(u64::MAX));
    assert_eq!(partition, Partition(7));
    assert_eq!(view.last_changed(partition), Epoch(1));
    let PartitionOwners::One(owners) = view.owners(partition) else { panic!("nothing moves") };
    assert_eq!(owners.len(), 3);
    let mut all_nodes: Vec<NodeId> = view.preference(partition).collect();
    all_nodes.sort();
    assert_eq!(all_nodes, [1, 2, 3, 4].map(NodeId));
}

#[test]
fn deserialized_view_reports_the_original_warnings() {
    let partitions = Partitions::new(8).unwrap();
    let (view, warnings) = View::create(ClusterId([7; 16]), partitions, 3, members()).unwrap();
    assert_eq!(warnings.len(), 2, "a small zone and few partitions: {warnings:?}");
    let text = serde_json::to_string(&view).unwrap();
    assert_eq!(serde_json::from_str::<View>(&text).unwrap().warnings(), warnings);
}

#[test]
fn view_round_trips_through_json_and_postcard() {
    let moving: View = serde_json::from_value(moving()).unwrap();
    for view in [view(), moving] {
        let text = serde_json::to_string(&view).unwrap();
        assert_eq!(serde_json::from_str::<View>(&text).unwrap(), view);
        let bytes = postcard::to_vec(&view).unwrap();
        assert_eq!(postcard::from_bytes::<View>(&bytes).unwrap(), view);
    }
}

/// The stored owner table is used even if the planner would compute a different one.
#[test]
fn deserialization_does_not_replan_the_owner_table() {
    let mut document = moving();
    document["owners"][4] = json!([2, 3, 4]);
    let original: View = serde_json::from_value(document.clone()).unwrap();
    assert_eq!(original.owners(Partition(4)), PartitionOwners::single(&[2, 3, 4].map(NodeId)));
    document["owners"][4] = json!([4, 2, 3]);
    let reordered: View = serde_json::from_value(document).unwrap();
    assert_eq!(reordered.owners(Partition(4)), PartitionOwners::single(&[4, 2, 3].map(NodeId)));
}

/// A bucket with a smaller N uses the leading owners of each set.
#[test]
fn a_moving_partition_has_two_owner_sets() {
    let view: View = serde_json::from_value(moving()).unwrap();
    let owners = view.owners(Partition(2));
    let PartitionOwners::Joint { old, new } = owners else { panic!("partition 2 moves") };
    assert_eq!((old[0], old[2]), (new[0], new[2]));
    assert_eq!(owners.all(), [old[0], old[1], old[2], new[1]]);
    assert!(owners.contains(old[1]) && owners.contains(new[1]) && !owners.contains(NodeId(9)));
    assert_eq!(owners.first(2), PartitionOwners::joint(&old[..2], &new[..2]));
    assert_eq!(owners.first(1).all(), [old[0]]);
    assert_eq!(owners.first(9), owners);
    assert_eq!(view.last_changed(Partition(2)), Epoch(5));
}

#[test]
fn invalid_views_are_rejected_with_specific_errors() {
    let check = |tamper: &dyn Fn(&mut Value), message: &str| {
        let mut document = moving();
        tamper(&mut document);
        let error = serde_json::from_value::<View>(document).unwrap_err().to_string();
        assert!(error.contains(message), "{error:?} instead of {message:?}");
    };
    check(&|view| view["epoch"] = json!(0), "epochs start at 1");
    check(&|view| view["partitions"] = json!(7), "power of two");
    check(&|view| view["partitions"] = json!(16), "owners has 8 entries for 16 partitions");
    check(&|view| view["last_changed"] = json!([1]), "last_changed has 1 entries for 8 partitions");
    check(&|view| view["datacenters"][0]["replicas"] = json!(0), "invalid replica count 0");
    check(
        &|view| view["datacenters"][0]["replicas"] = json!(2),
        "N is 3, but must be between 1 and the replica count 2",
    );
    check(
        &|view| view["bucket_n"] = json!(0),
        "N is 0, but must be between 1 and the replica count 3",
    );
    check(
        &|view| view["datacenters"][0]["replicas"] = json!(5),
        "5 replicas require at least as many members",
    );
    check(&|view| view["members"][1]["id"] = json!(1), "member n1 is listed twice");
    check(&|view| view["members"][1]["id"] = json!(9), "members are not sorted by ID at n3");
    check(&|view| view["members"][1]["weight"] = json!(0), "n2 has weight 0");
    check(&|view| view["members"][3]["id"] = json!(9), "n4 owns partition");
    check(&|view| view["owners"][3] = json!([1, 2]), "partition 3 has 2 owners instead of 3");
    check(&|view| view["owners"][3] = json!([1, 2, 8]), "n8 owns partition 3 but is not a member");
    check(
        &|view| view["owners"][3] = json!([1, 2, 1]),
        "n1 is listed twice as an owner of partition 3",
    );
    check(
        &|view| view["last_changed"][3] = json!(6),
        "partition 3 last changed in epoch 6, after epoch 5",
    );
    check(
        &|view| view["moves"]["8"] = view["moves"]["2"].clone(),
        "a move refers to nonexistent partition 8",
    );
    check(
        &|view| view["moves"]["2"]["target"] = json!([1, 1, 2]),
        "n1 is listed twice as an owner of partition 2",
    );
    check(
        &|view| view["moves"]["2"]["target"] = view["owners"][2].clone(),
        "moves to its current owners",
    );
    check(&|view| view["cluster"] = json!("coral"), "invalid cluster ID");
}

/// Truncated or bit-flipped input is rejected or decodes to another valid view.
#[test]
fn corrupt_bytes_never_panic() {
    let bytes = postcard::to_vec(&serde_json::from_value::<View>(moving()).unwrap()).unwrap();
    for length in 0..bytes.len() {
        assert!(postcard::from_bytes::<View>(&bytes[..length]).is_err());
    }
    for index in 0..bytes.len() {
        for bit in 0..8 {
            let mut damaged = bytes.clone();
            damaged[index] ^= 1 << bit;
            if let Ok(view) = postcard::from_bytes::<View>(&damaged) {
                for partition in view.partitions().all() {
                    assert!(!view.owners(partition).all().is_empty());
                }
            }
        }
    }
}

/// `min_n` equals the smallest n for which the node is among the first n owners of either set.
#[test]
fn min_n_matches_position_among_owners() {
    let nodes: Vec<NodeId> = (1..=5).map(NodeId).collect();
    let sets: Vec<&[NodeId]> = (0..4)
        .flat_map(|from| (from + 1..=5).map(move |to| (from, to)))
        .map(|(from, to)| &nodes[from..to])
        .collect();
    let check = |owners: PartitionOwners| {
        for node in (1..=6).map(NodeId) {
            let holds = |n: &u8| owners.first(*n).contains(node);
            assert_eq!(owners.min_n(node), (1..=owners.max_len()).find(holds), "{owners:?} {node}");
            assert!((owners.min_n(node).unwrap_or(9)..9).all(|n| holds(&n)), "{owners:?} {node}");
        }
        assert_eq!(owners.first(owners.max_len()), owners);
        assert_ne!(owners.first(owners.max_len() - 1), owners);
    };
    for old in &sets {
        check(PartitionOwners::single(old));
        for new in &sets {
            check(PartitionOwners::joint(old, new));
        }
    }
}

/// Tokens must not change, or every stored key would map to the wrong partition.
#[test]
fn tokens_match_golden_values() {
    let check = |bucket: &str, key: &str, token: u64| {
        let (bucket, key) = (bucket.as_bytes(), key.as_bytes());
        let lengths = [bucket, key].map(|name| (name.len() as u32).to_le_bytes());
        let hash = blake3::hash(&[&lengths[0][..], bucket, &lengths[1], key].concat());
        let actual = Token::for_key(bucket, key);
        assert_eq!(actual.0.to_be_bytes(), hash.as_bytes()[..8]);
        assert_eq!(actual, Token(token), "{:#018x}", actual.0);
    };
    check("", "", 0x71e0_a991_7356_4931);
    check("default", "k", 0x92de_3d98_023e_d76d);
    check("ab", "c", 0xd2e6_3ade_f783_19fb);
    check("a", "bc", 0xb379_faa8_6a52_cdb0);
    check("users", "ümläut \u{1f3dd}", 0x4c90_9ebd_93f3_1be1);
}
