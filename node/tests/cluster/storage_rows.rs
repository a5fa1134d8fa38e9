//! Tests of `node/src/storage/rows.rs`.

use atoll_antientropy::Actor;
use atoll_node::storage::rows::{
    CLEAN, INCARNATION, LOST, SCRUB, SEQUENCE, UNCLEAN_STARTS, VIEW, belongs_in_backup, bucket,
    bucket_and_key, data, data_of_digest, digest, history_entry, partition_of_reservation, peer,
    reservation, reservations_prefix, unverified,
};
use atoll_ring::{Epoch, NodeId, Partition, Token};
use atoll_wire::BucketId;
use bytes::Bytes;

#[test]
fn records_sort_by_partition_then_bucket_then_key() {
    let (low, high) = (BucketId([7; 16]), BucketId([8; 16]));
    let sorted = [
        data(Partition(1), high, b"zzz"),
        data(Partition(2), low, b"a"),
        data(Partition(2), low, b"ab"),
        data(Partition(2), high, b"a"),
    ];
    assert!(sorted.is_sorted());
    assert_eq!(bucket_and_key(&sorted[1]), Some((low, Bytes::from_static(b"a"))));
}

#[test]
fn digests_sort_by_token_and_identify_their_record() {
    let bucket = BucketId([7; 16]);
    let mut digests: Vec<Bytes> =
        (0..=u8::MAX).map(|key| digest(&data(Partition(2), bucket, &[key]))).collect();
    digests.sort();
    let key_of = |row: &Bytes| bucket_and_key(&data_of_digest(row)).expect("a data row").1;
    assert!(digests.iter().map(|row| Token::for_key(&bucket.0, &key_of(row))).is_sorted());
    assert!(digests.iter().all(|row| digest(&data_of_digest(row)) == *row));
}

/// Rows of one incarnation would let a restored node reuse its dots or vote twice.
#[test]
fn backup_excludes_incarnation_specific_rows() {
    let actor = Actor { node: 3, incarnation: 9 };
    let included = [bucket(BucketId([1; 16])), history_entry(Epoch(2)), unverified(Partition(1))];
    assert!(included.iter().all(|row| belongs_in_backup(row)));
    assert!(belongs_in_backup(VIEW));
    let excluded = [SEQUENCE, INCARNATION, LOST, SCRUB, UNCLEAN_STARTS, CLEAN, b"raft/vote"];
    assert!(excluded.iter().all(|row| !belongs_in_backup(row)));
    assert!(
        !belongs_in_backup(&reservation(actor, Partition(1)))
            && !belongs_in_backup(&peer(NodeId(1)))
    );
}

#[test]
fn reservation_row_key_contains_its_partition() {
    let actor = Actor { node: 3, incarnation: 9 };
    let row = reservation(actor, Partition(515));
    assert!(row.starts_with(&reservations_prefix(actor)));
    assert_eq!(partition_of_reservation(&row), Some(Partition(515)));
}
