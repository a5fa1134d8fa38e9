//! Tests the generator of strong operations.

use atoll_antientropy::Operation;
use atoll_check::{
    generator::strong::{decode_number, to_operation},
    history::strong::{StrongOperation, StrongPrecondition},
};

#[test]
fn put_value_decodes_to_its_operation_id() {
    for op in (1..50).chain([i64::MAX]) {
        let Some(Operation::Put { value, .. }) =
            to_operation(op, StrongOperation::Put(StrongPrecondition::Always))
        else {
            panic!("expected a put")
        };
        assert_eq!(decode_number(&value), op);
    }
}
