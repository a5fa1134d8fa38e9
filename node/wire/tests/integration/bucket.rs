//! Tests of `node/wire/src/bucket.rs`.

use atoll_wire::BucketId;

/// Every part of the definition counts, and parts cannot run into each other.
#[test]
fn each_part_of_the_definition_changes_the_id() {
    let base = BucketId::of("a", "register", 3, 0);
    assert_ne!(base, BucketId::of("b", "register", 3, 0));
    assert_ne!(base, BucketId::of("a", "counter", 3, 0));
    assert_ne!(base, BucketId::of("a", "register", 2, 0));
    assert_ne!(base, BucketId::of("a", "register", 3, 1));
    assert_ne!(BucketId::of("ab", "c", 3, 0), BucketId::of("a", "bc", 3, 0));
}
