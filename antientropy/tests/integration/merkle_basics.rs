//! Tests of `antientropy/src/merkle.rs`.

use atoll_antientropy::{
    ClusterSecret, Digest,
    merkle::{CellId, FingerprintKey, MerkleTree, partition_hash},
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
fn partition_hashes_differ_by_partition_and_root() {
    let mut hashes = std::collections::BTreeSet::new();
    for partition in [0, 1, 2, 1023, u16::MAX] {
        for root in [0, 1, 2, u64::MAX, 1 << 63] {
            assert!(hashes.insert(partition_hash(partition, root)), "{partition} {root}");
        }
    }
}

#[test]
fn fingerprints_depend_on_secret_name_and_digest() {
    let [key, other_key] = [1, 2].map(|byte| FingerprintKey::derive(&ClusterSecret([byte; 32])));
    let [old, new] = [1, 2].map(|byte| Digest([byte; 16]));
    let all = [
        key.fingerprint(b"a", &old),
        key.fingerprint(b"a", &new),
        key.fingerprint(b"b", &old),
        other_key.fingerprint(b"a", &old),
    ];
    for (index, fingerprint) in all.iter().enumerate() {
        assert!(!all[..index].contains(fingerprint), "{index}");
    }
    assert_eq!(key.fingerprint(b"a", &old), all[0]);
}
