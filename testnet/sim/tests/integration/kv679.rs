//! Tests of `testnet/sim/src/kv679.rs`.

use atoll_node::mutation::Mutation;
use atoll_sim::kv679::run_all;

/// No sequence loses a value, resurrects one, or issues a dot twice.
#[test]
fn model_loses_no_writes() {
    let report = run_all(3000, None);
    assert!(report.violations.is_empty(), "{:?}", report.violations.first());
    assert!(report.steps > 20 * 3000);
}

/// The model detects mutations of the rules that apply only when roles change.
#[test]
fn role_change_mutations_are_detected() {
    for mutation in [Mutation::TrustOtherRole, Mutation::ForgetReservation] {
        assert!(!run_all(3000, Some(mutation)).violations.is_empty(), "{mutation:?}");
    }
}
