//! Tests of `node/paxos/src/majority.rs`.

use atoll_paxos::{Majority, MajorityVerdict};
use atoll_ring::{NodeId, PartitionOwners};

#[test]
fn a_majority_is_needed_in_both_sets() {
    let nodes = |ids: &[u32]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
    let check = |old: &[u32], new: &[u32], agreed: &[u32], refused: &[u32]| {
        let (old, new) = (nodes(old), nodes(new));
        let owners = match new.is_empty() {
            true => PartitionOwners::single(&old),
            false => PartitionOwners::joint(&old, &new),
        };
        let mut majority = Majority::new(owners);
        for owner in nodes(agreed) {
            majority.agree(owner);
        }
        for owner in nodes(refused) {
            majority.refuse(owner);
        }
        majority.verdict()
    };
    use MajorityVerdict::{Failed, Pending, Reached};
    assert_eq!(check(&[1, 2, 3], &[], &[1], &[]), Pending);
    assert_eq!(
        check(&[1, 2, 3], &[], &[1, 1, 9], &[]),
        Pending,
        "duplicates and non-owners do not count"
    );
    assert_eq!(check(&[1, 2, 3], &[], &[1, 3], &[2]), Reached);
    assert_eq!(check(&[1, 2, 3], &[], &[1], &[2, 3]), Failed);
    assert_eq!(check(&[1, 2, 3, 4], &[], &[1, 2], &[]), Pending, "half is not more than half");
    assert_eq!(check(&[1, 2, 3, 4], &[], &[1, 2], &[3, 4]), Failed);
    assert_eq!(check(&[1, 2, 3], &[3, 4, 5], &[1, 2], &[]), Pending);
    assert_eq!(check(&[1, 2, 3], &[3, 4, 5], &[1, 3, 4], &[]), Reached, "n3 counts in both");
    assert_eq!(check(&[1, 2, 3], &[3, 4, 5], &[1, 2], &[4, 5]), Failed);
    assert_eq!(check(&[1, 2, 3], &[1, 2, 3, 4, 5], &[1, 2], &[]), Pending, "three of five");
    assert_eq!(check(&[1], &[], &[1], &[]), Reached);
}
