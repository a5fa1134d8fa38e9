//! Tests of `testnet/check/src/written.rs`.

use atoll_check::Written;

/// A value says who wrote it, whatever noise follows.
#[test]
fn values_name_their_writer() {
    for (op, bytes) in [(1, 8), (u64::MAX, 8), (77, 1024)] {
        let value = Written::by(op, &vec![0xa5; bytes]);
        assert_eq!((Written::value(&value), value.len()), (op, bytes));
    }
    assert_eq!(Written::value(b"hello"), 0);
}
