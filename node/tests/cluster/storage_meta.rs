//! Tests of `node/src/storage/meta.rs`.

use atoll_node::storage::meta::{open, open_number, write_number};
use bytes::Bytes;

/// Covers every flipped bit, every truncation, and a value stored under the wrong row key.
#[test]
fn every_corruption_of_a_metadata_row_is_detected() {
    let row = Bytes::from_static(b"reservation/1");
    let sealed = write_number(row.clone(), 65_536).value.expect("a value");
    assert_eq!(open_number(&row, &sealed), Ok(65_536));
    for bit in 0..sealed.len() * 8 {
        let mut bytes = sealed.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert!(open(&row, &bytes.into()).is_err(), "bit {bit}");
    }
    for length in 0..sealed.len() {
        assert!(open(&row, &sealed.slice(..length)).is_err(), "{length} bytes");
    }
    assert!(open(b"reservation/2", &sealed).is_err());
}
