//! Tests of `antientropy/src/merkle.rs`.

use atoll_antientropy::{
    Digest, Secret,
    merkle::{FingerprintKey, Place, Tree, labelled},
};

/// The tokens of a partition fall into 16 equal parts per level, in order and without gaps, whatever the partition.
#[test]
fn places_cut_a_partition_into_equal_parts() {
    for (bits, start) in [(0, 0), (1, 1 << 63), (10, 0x3ff << 54), (16, 0xabcd << 48)] {
        for level in 0..=3 {
            let mut next = Some(start);
            for path in 0..1 << (4 * level) {
                let place = Place { level, path };
                let tokens = place.tokens(bits, start);
                assert_eq!(Some(*tokens.start()), next, "{place:?}");
                assert_eq!(Place::of(*tokens.start(), bits, level), place);
                assert_eq!(Place::of(*tokens.end(), bits, level), place);
                next = tokens.end().checked_add(1);
            }
            let end = Place::ROOT.tokens(bits, start).end().checked_add(1);
            assert_eq!(next, end, "level {level}");
        }
    }
}

/// The index of a number among many is its place in the tree over them.
#[test]
fn a_tree_over_numbers_has_them_as_leaves() {
    for count in [1usize, 2, 16, 17, 64, 1000] {
        let tree = Tree::over((1..=count as u64).collect::<Vec<_>>().into_iter());
        assert_eq!(tree.root(), (1..=count as u64).sum());
        for index in 0..count {
            let place = Place { level: tree.depth(), path: index as u32 };
            assert_eq!(tree.cell(place), Some(index as u64 + 1), "{count} {index}");
        }
    }
}

/// The same root in another partition counts differently, and no two roots of one partition count alike.
#[test]
fn a_label_tells_partitions_apart() {
    let mut seen = std::collections::BTreeSet::new();
    for partition in [0, 1, 2, 1023, u16::MAX] {
        for root in [0, 1, 2, u64::MAX, 1 << 63] {
            assert!(seen.insert(labelled(partition, root)), "{partition} {root}");
        }
    }
}

/// The secret decides, and so do the name and the digest.
#[test]
fn fingerprints_depend_on_secret_name_and_digest() {
    let [ours, theirs] = [1, 2].map(|byte| FingerprintKey::derive(&Secret([byte; 32])));
    let [old, new] = [1, 2].map(|byte| Digest([byte; 16]));
    let all =
        [ours.of(b"a", &old), ours.of(b"a", &new), ours.of(b"b", &old), theirs.of(b"a", &old)];
    for (index, fingerprint) in all.iter().enumerate() {
        assert!(!all[..index].contains(fingerprint), "{index}");
    }
    assert_eq!(ours.of(b"a", &old), all[0]);
}
