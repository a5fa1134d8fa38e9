//! Tests of the placement planner.
//!
//! Every zone layout of 3 to 10 nodes is planned and compared with the optimum, which `ideal`
//! computes independently. `scale` checks the same properties for 100 and 1000 nodes.

pub mod ideal;
mod scale;

use std::collections::BTreeMap;

use atoll_ring::{Member, NodeId, Partitions, Placement, PlacementError, PlacementWarning};
use proptest::prelude::*;

use ideal::{
    OwnerTable, ReferencePlacement, check_change, check_valid, count, count_moved, member, plan,
    replica_counts,
};

/// Returns nodes of equal weight, with `sizes[z]` of them in zone z.
fn cluster(sizes: &[usize]) -> Vec<Member> {
    let zones = sizes.iter().enumerate().flat_map(|(zone, size)| vec![zone; *size]);
    zones.zip(1..).map(|(zone, id)| member(id, zone, 1)).collect()
}

/// Returns all ways to split `nodes` into zones, largest first: 4, 3+1, 2+2, 2+1+1, 1+1+1+1.
fn zone_layouts(nodes: usize) -> Vec<Vec<usize>> {
    fn split(remaining: usize, largest: usize) -> Vec<Vec<usize>> {
        if remaining == 0 {
            return vec![vec![]];
        }
        let mut all = Vec::new();
        for first in (1..=largest.min(remaining)).rev() {
            for rest in split(remaining - first, first) {
                all.push([vec![first], rest].concat());
            }
        }
        all
    }
    split(nodes, nodes)
}

fn primary_counts(table: &OwnerTable, members: &[Member]) -> Vec<usize> {
    count(members, |id| table.iter().filter(|owners| owners[0] == id).count())
}

fn min_max(numbers: &[usize]) -> (usize, usize) {
    (*numbers.iter().min().unwrap(), *numbers.iter().max().unwrap())
}

/// Like `check_valid`, but also requires optimal balance. Assumes equal weights.
fn check_balanced(
    members: &[Member],
    partitions: usize,
    replicas: usize,
    table: &OwnerTable,
) -> ReferencePlacement {
    let ideal = check_valid(members, partitions, replicas, table);
    let total = partitions * replicas;
    let best = (ideal.highest_minimum(partitions, total), ideal.lowest_maximum(partitions, total));
    assert_eq!(min_max(&replica_counts(table, members)), best);
    ideal
}

/// For every zone layout, owners are distinct and spread over zones, load is optimally balanced,
/// and every node is primary equally often.
#[test]
fn fresh_placements_are_as_even_as_zones_allow() {
    for nodes in 3..=10 {
        for sizes in zone_layouts(nodes) {
            for replicas in 1..=nodes.min(5) {
                let members = cluster(&sizes);
                let table = plan(&members, 64, replicas as u8, None).table;
                check_balanced(&members, 64, replicas, &table);
                let (least, most) = min_max(&primary_counts(&table, &members));
                assert!(most - least <= 1, "{sizes:?} x {replicas}: first {least} to {most} times");
            }
        }
    }
}

/// Checks common zone layouts with the default partition count.
#[test]
fn fresh_placements_are_balanced_with_1024_partitions() {
    for (sizes, expected) in [
        (vec![3], (1024, 1024)),
        (vec![4], (768, 768)),
        (vec![10], (307, 308)),
        (vec![2, 2, 1], (512, 1024)), // the small zone's only node holds everything
        (vec![2, 2, 2], (512, 512)),
        (vec![4, 3], (438, 439)),
        (vec![3, 3, 2, 2], (307, 308)),
        (vec![4, 4, 1, 1], (256, 512)), // the zones of four are full at 1024
    ] {
        let members = cluster(&sizes);
        let table = plan(&members, 1024, 3, None).table;
        check_balanced(&members, 1024, 3, &table);
        assert_eq!(min_max(&replica_counts(&table, &members)), expected, "{sizes:?}");
        let (least, most) = min_max(&primary_counts(&table, &members));
        assert!(most - least <= 1, "{sizes:?}: first {least} to {most} times");
    }
}

/// After a node joins any zone or a new one, or leaves any zone, balance is restored with the
/// fewest moves.
#[test]
fn joins_and_leaves_use_the_fewest_moves() {
    for nodes in 3..=8 {
        for sizes in zone_layouts(nodes) {
            for replicas in [1, 2, 3, 5].into_iter().filter(|replicas| *replicas <= nodes) {
                let members = cluster(&sizes);
                let before = plan(&members, 32, replicas as u8, None).table;
                let mut changes = Vec::new();
                for zone in 0..=sizes.len() {
                    changes.push([members.clone(), vec![member(77, zone, 1)]].concat());
                }
                if nodes > replicas {
                    for zone in 0..sizes.len() {
                        let mut fewer = members.clone();
                        fewer.remove(sizes[..zone].iter().sum());
                        changes.push(fewer);
                    }
                }
                for members in changes {
                    let after = plan(&members, 32, replicas as u8, Some(&before)).table;
                    let ideal = check_balanced(&members, 32, replicas, &after);
                    check_change(&ideal, &before, &after);
                }
            }
        }
    }
}

/// Without zones, a join moves only the new node's replicas and a leave only the old node's.
#[test]
fn without_zones_nothing_moves_between_old_nodes() {
    for nodes in 3..=10 {
        let (few, many) = (cluster(&[nodes]), cluster(&[nodes + 1]));
        let before = plan(&few, 1024, 3, None).table;
        let after = plan(&many, 1024, 3, Some(&before)).table;
        assert_eq!(count_moved(&before, &after), replica_counts(&after, &many)[nodes]);
        let back = plan(&few, 1024, 3, Some(&after)).table;
        assert_eq!(count_moved(&after, &back), replica_counts(&after, &many)[nodes]);
        check_balanced(&few, 1024, 3, &back);
    }
}

/// Replanning with the same members moves nothing, for any zone layout.
#[test]
fn no_change_moves_nothing() {
    for sizes in zone_layouts(7) {
        let members = cluster(&sizes);
        let table = plan(&members, 64, 3, None).table;
        assert_eq!(plan(&members, 64, 3, Some(&table)).table, table, "{sizes:?}");
    }
}

/// Although slots are inherited, no node is primary more than 1.6 times as often as average after
/// joins and leaves, provided that the zones remain similar in size.
#[test]
fn first_owners_stay_roughly_even() {
    for sizes in [vec![3], vec![4], vec![6], vec![10], vec![2, 2, 2], vec![3, 3, 2, 2], vec![4, 3]]
    {
        let mut members = cluster(&sizes);
        let mut table = plan(&members, 1024, 3, None).table;
        for zone in 0..sizes.len() {
            members.push(member(100 + zone as u32, zone, 1));
            table = check_primaries(&members, &table);
            let oldest = members.iter().position(|member| member.zone == format!("z{zone}"));
            members.remove(oldest.unwrap());
            table = check_primaries(&members, &table);
        }
    }
}

fn check_primaries(members: &[Member], before: &OwnerTable) -> OwnerTable {
    let table = plan(members, 1024, 3, Some(before)).table;
    let (_, most) = min_max(&primary_counts(&table, members));
    let average = 1024 / members.len();
    assert!(most * 10 <= average * 16, "{most} of {average}");
    table
}

/// When a second zone joins, one of the two replicas of every partition moves there, but the new
/// node does not become primary for half of the partitions.
#[test]
fn second_zone_gets_a_fair_share_of_primaries() {
    for nodes in 3..=10 {
        let members = cluster(&[nodes]);
        let before = plan(&members, 1024, 2, None).table;
        let members = cluster(&[nodes, 1]);
        let after = plan(&members, 1024, 2, Some(&before)).table;
        let (least, most) = min_max(&primary_counts(&after, &members));
        let average = 1024 / (nodes + 1);
        assert!(
            least * 10 >= average * 7 && most * 10 <= average * 14,
            "{nodes}: {least} to {most}"
        );
    }
}

/// Changing the replica count causes almost no other moves.
#[test]
fn replica_count_change_moves_few_other_replicas() {
    let members = cluster(&[2, 2, 2]);
    let three = plan(&members, 64, 3, None).table;
    let four = plan(&members, 64, 4, Some(&three)).table;
    check_change(&check_balanced(&members, 64, 4, &four), &three, &four);
    let two = plan(&members, 64, 2, Some(&three)).table;
    check_balanced(&members, 64, 2, &two);
    assert!(count_moved(&three, &two) <= 2);
}

/// The plan is deterministic and independent of the order of members.
#[test]
fn the_order_of_members_does_not_matter() {
    let members = cluster(&[3, 2, 2]);
    let fresh = plan(&members, 256, 3, None);
    let fewer = plan(&members[1..], 256, 3, Some(&fresh.table));
    for rotation in 0..members.len() {
        let mut rotated = members.clone();
        rotated.rotate_left(rotation);
        rotated[1..].reverse();
        assert_eq!(plan(&rotated, 256, 3, None), fresh);
        rotated.retain(|member| member.id != members[0].id);
        assert_eq!(plan(&rotated, 256, 3, Some(&fresh.table)), fewer);
    }
}

/// A planner that produces different tables would move data needlessly, so these hashes must change
/// only on purpose. Each table is hashed as its concatenated owner IDs (u32, little endian).
#[test]
fn tables_match_golden_hashes() {
    let check = |sizes: &[usize], partitions: u32, replicas: u8, fresh: &str, grown: &str| {
        let hash = |table: &OwnerTable| {
            let bytes = table.iter().flatten().flat_map(|owner| owner.0.to_le_bytes());
            blake3::hash(&bytes.collect::<Vec<u8>>()).to_hex()[..32].to_owned()
        };
        let members = cluster(sizes);
        let before = plan(&members, partitions, replicas, None).table;
        let members = [members, vec![member(42, 0, 1)]].concat();
        let after = plan(&members, partitions, replicas, Some(&before)).table;
        assert_eq!((hash(&before).as_str(), hash(&after).as_str()), (fresh, grown), "{sizes:?}");
    };
    check(&[3], 1024, 3, "51459e951d00182cb4a1e76a88f802e1", "9af149edd1a292a0b8c78299dfa5a3ba");
    check(&[5], 1024, 3, "466ac225457d77210af7d73e605e4fb9", "7ddb6442abc00d654cd2a22727f541fe");
    check(
        &[2, 2, 1],
        1024,
        3,
        "e7e803068507c3316d10c2431d3c8f7b",
        "3d18865f983d3db2f78a561209df4f2b",
    );
    check(&[4, 3], 256, 3, "7097285aecffa96d666e120354d21aa0", "a99c9e83ba96660c5fb56d093405e1ee");
    check(
        &[3, 3, 2, 2],
        1024,
        3,
        "072757cd10a37eb14001abb748a5c8c7",
        "406a3020ccd2728834ca17fe687c82e0",
    );
    check(
        &[1, 1, 1, 1, 1],
        64,
        5,
        "52c2fc380b2053363fa9ec3c1e3a0a23",
        "e97ed0ca9ab16ac5d9ac2bdf06775471",
    );
}

#[test]
fn warnings_state_the_numbers_and_the_remedy() {
    let check = |members: &[Member], partitions, replicas, expected: &[&str]| {
        let Placement { table, warnings, .. } = plan(members, partitions, replicas, None);
        let messages: Vec<String> = warnings.iter().map(PlacementWarning::to_string).collect();
        assert_eq!(messages, expected);
        // Replanning yields the same warnings.
        assert_eq!(plan(members, partitions, replicas, Some(&table)).warnings, warnings);
    };
    check(&cluster(&[3]), 1024, 3, &[]);
    check(&cluster(&[2, 2, 2]), 1024, 3, &[]);
    check(&cluster(&[3, 3, 2, 2]), 1024, 3, &[]);

    // Five nodes in three zones: the fifth is alone in its zone and holds a replica of everything.
    let lone = "zone \"z2\" is small: n5 holds 1024 partition replicas, 66% above its share of \
                614, because the owners of a partition are spread over zones; add nodes to zone \
                \"z2\" to balance the load";
    check(&cluster(&[2, 2, 1]), 1024, 3, &[lone]);
    // One of three zones has an extra node. The imbalance is reported if the other zones have 13
    // nodes, but not if they have 33.
    let few = "zone \"z2\" is small: n33 holds 79 partition replicas, 3% above its share of 76, \
               because the owners of a partition are spread over zones; add nodes to zone \"z2\" \
               to balance the load";
    check(&cluster(&[14, 13, 13]), 1024, 3, &[few]);
    check(&cluster(&[34, 33, 33]), 4096, 3, &[]);

    let two = "2 zones for 3 replicas: some zones hold 2 of the 3 owners of a partition, which can \
               fail together; add nodes in 1 more zones";
    check(&cluster(&[4, 3]), 1024, 3, &[two]);
    let lone = lone.replace("z2", "z1");
    check(&cluster(&[4, 1]), 1024, 3, &[&lone, two]);

    // 1024 partitions serve 48 nodes with three replicas, not 49.
    check(&cluster(&[48]), 1024, 3, &[]);
    let few = "1024 partitions with 3 replicas give 62 partition replicas to each of 49 nodes, \
               fewer than the recommended 64, so the load is uneven; 49 nodes need 2048 \
               partitions, and the partition count is fixed when a cluster is created";
    check(&cluster(&[49]), 1024, 3, &[few]);
    let few = "32 partitions with 3 replicas give 32 partition replicas to each of 3 nodes, fewer \
               than the recommended 64, so the load is uneven; 3 nodes need 1024 partitions, and \
               the partition count is fixed when a cluster is created";
    check(&cluster(&[3]), 32, 3, &[few]);

    // n1 could hold one replica of each partition and no more, as with weight 3 of 6.
    let one_and_three = |weight| {
        let members = [member(1, 0, weight), member(2, 0, 1), member(3, 0, 1), member(4, 0, 1)];
        members.to_vec()
    };
    let heavy = "weight 7 of n1 corresponds to 1433 partition replicas, but a node can hold each \
                 of the 1024 partitions only once, so other nodes hold the rest; its maximum \
                 effective weight is 3";
    check(&one_and_three(7), 1024, 2, &[heavy]);
    check(&one_and_three(3), 1024, 2, &[]);
}

/// The recommended partition count is the smallest that causes no warning.
#[test]
fn recommended_partition_count_is_the_smallest_sufficient_one() {
    let recommended = |nodes, replicas| {
        let partitions = Partitions::recommended(nodes, replicas);
        partitions.map(Partitions::count)
    };
    for (nodes, replicas, expected) in [
        (3, 3, Some(1024)),
        (48, 3, Some(1024)),
        (49, 3, Some(2048)),
        (100, 3, Some(4096)),
        (100, 5, Some(2048)),
        (1000, 3, Some(32_768)),
        (1000, 5, Some(16_384)),
        (1024, 1, Some(65_536)),
        (1025, 1, None),
        (3072, 3, Some(65_536)),
        (3073, 3, None),
        (u32::MAX, 16, None),
        (3, 0, None),
    ] {
        assert_eq!(recommended(nodes, replicas), expected, "{nodes} nodes x {replicas}");
    }
    for (nodes, replicas) in [(48, 3), (49, 3), (100, 5), (120, 2)] {
        let partitions = recommended(nodes as u32, replicas).unwrap();
        assert_eq!(plan(&cluster(&[nodes]), partitions, replicas, None).warnings, []);
        let fewer = Partitions::new(partitions / 2).unwrap();
        assert!(fewer.nodes_max(replicas) < nodes as u32);
    }
}

#[test]
fn invalid_input_is_rejected_with_a_specific_error() {
    let check = |members: &[Member], replicas, previous: Option<&[Vec<NodeId>]>, message: &str| {
        let error: PlacementError =
            Placement::plan(members, Partitions::DEFAULT, replicas, previous).unwrap_err();
        assert_eq!(error.to_string(), message);
    };
    let three = cluster(&[3]);
    check(&three, 0, None, "invalid replica count 0: must be from 1 to 16");
    check(&cluster(&[20]), 17, None, "invalid replica count 17: must be from 1 to 16");
    check(&three, 4, None, "4 replicas require at least as many members, but the cluster has 3");
    check(&[], 1, None, "1 replicas require at least as many members, but the cluster has 0");
    let twice = [three.clone(), vec![member(2, 1, 1)]].concat();
    check(&twice, 3, None, "member n2 is listed twice");
    let idle = [three.clone(), vec![member(9, 1, 0)]].concat();
    check(&idle, 3, None, "n9 has weight 0: use a weight of at least 1, or remove the node");
    let short = vec![vec![]; 512];
    check(&three, 3, Some(&short), "the previous table has 512 entries for 1024 partitions");
}

/// Generates a map from node ID to zone and weight.
fn weighted() -> impl Strategy<Value = BTreeMap<u32, (usize, u32)>> {
    prop::collection::btree_map(1..30_u32, (0..4_usize, 1..8_u32), 3..=10)
}

fn weighted_members(nodes: &BTreeMap<u32, (usize, u32)>) -> Vec<Member> {
    nodes.iter().map(|(id, (zone, weight))| member(*id, *zone, *weight)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// Holds for arbitrary weights and zones, and after an arbitrary change of both.
    #[test]
    fn weights_are_respected(first in weighted(), second in weighted(), replicas in 1..=3_u8) {
        let members = weighted_members(&first);
        let before = plan(&members, 32, replicas, None).table;
        check_valid(&members, 32, replicas.into(), &before).check_shares(&before);
        let members = weighted_members(&second);
        let after = plan(&members, 32, replicas, Some(&before)).table;
        let ideal = check_valid(&members, 32, replicas.into(), &after);
        ideal.check_shares(&after);
        prop_assert!(!ideal.has_cheaper_solution(&before, &after));
    }

    #[test]
    fn arbitrary_previous_table_yields_a_valid_placement(
        nodes in weighted(),
        replicas in 1..=3_u8,
        table in prop::collection::vec(prop::collection::vec((0..30_u32).prop_map(NodeId), 0..6), 16),
    ) {
        let members = weighted_members(&nodes);
        let after = plan(&members, 16, replicas, Some(&table)).table;
        check_valid(&members, 16, replicas.into(), &after).check_shares(&after);
    }
}
