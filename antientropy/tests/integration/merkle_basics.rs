//! Tests of `antientropy/src/merkle.rs`.

use atoll_antientropy::{
    ClusterSecret, Digest,
    merkle::{CellId, FingerprintKey, MerkleTree, labelled},
};

/// Each level splits its parent's tokens into 16 ordered, contiguous ranges.
#[test]
fn cells_split_a_partition_into_equal_ranges() {
    for (bits, start) in [(0, 0), (1, 1 << 63), (10, 0x3ff << 54), (16, 0xabcd << 48)] {
        for level in 0..=3 {
            let mut next = Some(start);
            for path in 0..1 << (4 * level) {
                let cell_id = CellId { level, path };
                let tokens = cell_id.tokens(bits, start);
                assert_eq!(Some(*tokens.start()), next, "{cell_id:?}");
                assert_eq!(CellId::for_token(*tokens.start(), bits, level), cell_id);
                assert_eq!(CellId::for_token(*tokens.end(), bits, level), cell_id);
                next = tokens.end().checked_add(1);
            }
            let end = CellId::ROOT.tokens(bits, start).end().checked_add(1);
            assert_eq!(next, end, "level {level}");
        }
    }
}

#[test]
fn from_leaves_stores_each_value_at_its_index() {
    for count in [1usize, 2, 16, 17, 64, 1000] {
        let tree = MerkleTree::from_leaves((1..=count as u64).collect::<Vec<_>>().into_iter());
        assert_eq!(tree.root(), (1..=count as u64).sum());
        for index in 0..count {
            let cell_id = CellId { level: tree.depth(), path: index as u32 };
            assert_eq!(tree.cell(cell_id), Some(index as u64 + 1), "{count} {index}");
        }
    }
}

#[test]
fn labelled_roots_differ_by_partition_and_root() {
    let mut seen = std::collections::BTreeSet::new();
    for partition in [0, 1, 2, 1023, u16::MAX] {
        for root in [0, 1, 2, u64::MAX, 1 << 63] {
            assert!(seen.insert(labelled(partition, root)), "{partition} {root}");
        }
    }
}

#[test]
fn fingerprints_depend_on_secret_name_and_digest() {
    let [ours, theirs] = [1, 2].map(|byte| FingerprintKey::derive(&ClusterSecret([byte; 32])));
    let [old, new] = [1, 2].map(|byte| Digest([byte; 16]));
    let all = [
        ours.fingerprint(b"a", &old),
        ours.fingerprint(b"a", &new),
        ours.fingerprint(b"b", &old),
        theirs.fingerprint(b"a", &old),
    ];
    for (index, fingerprint) in all.iter().enumerate() {
        assert!(!all[..index].contains(fingerprint), "{index}");
    }
    assert_eq!(ours.fingerprint(b"a", &old), all[0]);
}
