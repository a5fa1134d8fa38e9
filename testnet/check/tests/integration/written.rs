//! Tests the encoding of operation IDs in values.

use atoll_check::ValueCodec;

#[test]
fn operation_id_round_trips_with_any_filler() {
    for (op, bytes) in [(1, 8), (u64::MAX, 8), (77, 1024)] {
        let value = ValueCodec::encode(op, &vec![0xa5; bytes]);
        assert_eq!((ValueCodec::decode(&value), value.len()), (op, bytes));
    }
    assert_eq!(ValueCodec::decode(b"hello"), 0);
}
