//! Tests of `node/src/storage/rows.rs`.

use atoll_antientropy::Actor;
use atoll_node::storage::rows::{
    CLEAN, INCARNATION, LOST, SCRUB, SEQUENCE, UNCLEAN_STARTS, VIEW, belongs_in_backup, bucket,
    bucket_and_key, data, history_entry, partition_of_reservation, peer, reservation,
    reservations_prefix, unverified,
};
use atoll_ring::{Epoch, NodeId, Partition, Token};
use atoll_wire::BucketId;
use bytes::Bytes;

/// A partition's rows are contiguous and in token order, regardless of their keys.
#[test]
fn rows_sort_by_partition_then_token() {
    let bucket = BucketId([7; 16]);
    let a = data(Partition(1), Token(u64::MAX), bucket, b"zzz");
    let b = data(Partition(2), Token(0), bucket, b"a");
    let c = data(Partition(2), Token(256), bucket, b"");
    assert!(a < b && b < c);
    assert_eq!(bucket_and_key(&b), Some((bucket, Bytes::from_static(b"a"))));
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
