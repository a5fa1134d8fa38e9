//! Tests of `node/src/storage/rows.rs`.

use atoll_antientropy::Actor;
use atoll_node::storage::rows::{
    CLEAN, INCARNATION, LOST, SCRUB, SEQUENCE, UNCLEAN_STARTS, VIEW, bucket, bucket_and_key, data,
    doubt, is_of_any_life, lease, leases_of, partition_of_lease, passed, peer,
};
use atoll_ring::{Epoch, NodeId, Partition, Token};
use atoll_wire::BucketId;
use bytes::Bytes;

/// A partition's rows lie together and in token order, whatever the keys are.
#[test]
fn rows_sort_by_partition_then_token() {
    let bucket = BucketId([7; 16]);
    let a = data(Partition(1), Token(u64::MAX), bucket, b"zzz");
    let b = data(Partition(2), Token(0), bucket, b"a");
    let c = data(Partition(2), Token(256), bucket, b"");
    assert!(a < b && b < c);
    assert_eq!(bucket_and_key(&b), Some((bucket, Bytes::from_static(b"a"))));
}

/// Rows that speak of one life would let a restored node give out its dots, or its vote, a second time.
#[test]
fn what_belongs_into_a_backup() {
    let actor = Actor { node: 3, incarnation: 9 };
    let kept = [bucket(BucketId([1; 16])), passed(Epoch(2)), doubt(Partition(1))];
    assert!(kept.iter().all(|row| is_of_any_life(row)));
    assert!(is_of_any_life(VIEW));
    let left = [SEQUENCE, INCARNATION, LOST, SCRUB, UNCLEAN_STARTS, CLEAN, b"raft/vote"];
    assert!(left.iter().all(|row| !is_of_any_life(row)));
    assert!(!is_of_any_life(&lease(actor, Partition(1))) && !is_of_any_life(&peer(NodeId(1))));
}

#[test]
fn a_lease_row_names_its_partition() {
    let actor = Actor { node: 3, incarnation: 9 };
    let row = lease(actor, Partition(515));
    assert!(row.starts_with(&leases_of(actor)));
    assert_eq!(partition_of_lease(&row), Some(Partition(515)));
}
