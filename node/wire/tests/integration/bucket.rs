//! Tests of `node/wire/src/bucket.rs`.

use atoll_wire::BucketId;

/// Every field affects the ID, and field boundaries are unambiguous.
#[test]
fn each_part_of_the_definition_changes_the_id() {
    let base = BucketId::new("a", "register", 3, 0);
    assert_ne!(base, BucketId::new("b", "register", 3, 0));
    assert_ne!(base, BucketId::new("a", "counter", 3, 0));
    assert_ne!(base, BucketId::new("a", "register", 2, 0));
    assert_ne!(base, BucketId::new("a", "register", 3, 1));
    assert_ne!(BucketId::new("ab", "c", 3, 0), BucketId::new("a", "bc", 3, 0));
}
