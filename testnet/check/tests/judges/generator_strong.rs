//! Tests of `testnet/check/src/generator/strong.rs`.

use atoll_antientropy::Operation;
use atoll_check::{
    generator::strong::{change, number},
    history::strong::{If, Wish},
};

/// Whatever is put is read as the same number.
#[test]
fn numbers_come_back() {
    for op in (1..50).chain([i64::MAX]) {
        let Some(Operation::Put { value, .. }) = change(op, Wish::Put(If::Always)) else {
            panic!("a put is a put")
        };
        assert_eq!(number(&value), op);
    }
}
