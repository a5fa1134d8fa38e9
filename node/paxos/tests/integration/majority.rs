//! Tests of `node/paxos/src/majority.rs`.

use atoll_paxos::{Majority, Verdict};
use atoll_ring::{NodeId, Owners};

/// More than half, in each set.
#[test]
fn a_majority_is_needed_in_both_sets() {
    let nodes = |ids: &[u32]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
    let check = |old: &[u32], new: &[u32], agreed: &[u32], refused: &[u32]| {
        let (old, new) = (nodes(old), nodes(new));
        let owners = match new.is_empty() {
            true => Owners::One(&old),
            false => Owners::Joint { old: &old, new: &new },
        };
        let mut majority = Majority::among(owners);
        for owner in nodes(agreed) {
            majority.agree(owner);
        }
        for owner in nodes(refused) {
            majority.refuse(owner);
        }
        majority.verdict()
    };
    use Verdict::{Lost, Pending, Won};
    assert_eq!(check(&[1, 2, 3], &[], &[1], &[]), Pending);
    assert_eq!(
        check(&[1, 2, 3], &[], &[1, 1, 9], &[]),
        Pending,
        "each counts once, strangers never"
    );
    assert_eq!(check(&[1, 2, 3], &[], &[1, 3], &[2]), Won);
    assert_eq!(check(&[1, 2, 3], &[], &[1], &[2, 3]), Lost);
    assert_eq!(check(&[1, 2, 3, 4], &[], &[1, 2], &[]), Pending, "half is not more than half");
    assert_eq!(check(&[1, 2, 3, 4], &[], &[1, 2], &[3, 4]), Lost);
    assert_eq!(check(&[1, 2, 3], &[3, 4, 5], &[1, 2], &[]), Pending);
    assert_eq!(check(&[1, 2, 3], &[3, 4, 5], &[1, 3, 4], &[]), Won, "n3 counts in both");
    assert_eq!(check(&[1, 2, 3], &[3, 4, 5], &[1, 2], &[4, 5]), Lost);
    assert_eq!(check(&[1, 2, 3], &[1, 2, 3, 4, 5], &[1, 2], &[]), Pending, "three of five");
    assert_eq!(check(&[1], &[], &[1], &[]), Won);
}
