//! Properties of record keys, row tokens and intervals.

use std::collections::BTreeSet;

use atoll_ring::Partitions;
use atoll_wire::{
    BucketId,
    bucket::Layout,
    range::{Interval, Intervals, OwnerRow, RangeRow},
    row_batch, row_key,
};
use bytes::Bytes;
use proptest::{collection::vec, prelude::*, sample::select};

/// Short strings of the bytes that the encoding treats specially.
fn name() -> impl Strategy<Value = Bytes> {
    vec(select(&[0_u8, 1, 2, b'a', 0xff][..]), 0..4).prop_map(Bytes::from)
}

proptest! {
    #[test]
    fn record_keys_round_trip_and_sort_like_their_parts(a in (name(), name()), b in (name(), name())) {
        let (first, second) = (row_key::encode(&a.0, &a.1), row_key::encode(&b.0, &b.1));
        prop_assert_eq!(first.cmp(&second), a.cmp(&b));
        prop_assert_eq!(first.starts_with(&row_key::escape(&b.0)), a.0.starts_with(&b.0));
        prop_assert_eq!(first < row_key::batch_of(&second), a.0 <= b.0);
        prop_assert!(!row_key::is_batch(&first));
        prop_assert_eq!(row_key::decode(&first), Some(a));
    }

    #[test]
    fn boundary_splits_a_prefix_after_its_row(prefix in name(), last in name(), row in name(), reverse: bool) {
        let all = Intervals { list: vec![Interval::prefix(&prefix)], reverse };
        let (boundary, is_selected) = (all.boundary_after(&last), row.starts_with(&prefix));
        let is_passed = if reverse { row >= last } else { row <= last };
        prop_assert_eq!(all.before(Some(&boundary)).contains(&row), is_selected && is_passed);
        prop_assert_eq!(all.after(&boundary).contains(&row), is_selected && !is_passed);
    }

    #[test]
    fn random_tails_do_not_panic(tail in vec(select(&[0_u8, 0, 0, 1, 3, 0xff][..]), 0..64)) {
        let tail = Bytes::from(tail);
        drop((Intervals::decode(&tail), row_batch::decode(&tail), row_key::decode(&tail)));
        drop((OwnerRow::decode_all(&tail), RangeRow::decode_all(&tail)));
    }
}

#[test]
fn rows_stay_in_the_partition_of_their_key_and_spread_over_its_merkle_tree() {
    let bucket = BucketId::new("chat", "lww", 3, 0).with_layout(&Layout::sorted());
    for (bits, key) in
        [0, 1, 6, 10, 16].into_iter().flat_map(|bits| (0..20).map(move |key| (bits, key)))
    {
        let partitions = Partitions::new(1 << bits).unwrap();
        let partition = partitions.for_token(bucket.token(&row_key::encode(&[key], b"")));
        let mut cells = BTreeSet::new();
        for sort_key in 0..=u8::MAX {
            let token = bucket.tree_token(partition, &row_key::encode(&[key], &[sort_key]));
            assert_eq!(partitions.for_token(token), partition);
            cells.insert(token.0 << bits >> 60);
        }
        assert!(cells.len() == 16 || partition.0 == 0, "{bits} bits: {cells:?}");
    }
}
