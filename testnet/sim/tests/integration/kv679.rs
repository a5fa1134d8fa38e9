//! Tests of `testnet/sim/src/kv679.rs`.

use atoll_node::mutation::Mutation;
use atoll_sim::kv679::run_all;

/// No sequence loses a value, brings one back, or gives an event twice.
#[test]
fn nothing_is_lost() {
    let found = run_all(3000, None);
    assert!(found.broken.is_empty(), "{:?}", found.broken.first());
    assert!(found.steps > 20 * found.sequences);
}

/// Each rule that only a change of roles puts to the test is needed.
#[test]
fn bugs_of_moving_partitions_are_caught() {
    for mutation in [Mutation::TrustOtherRole, Mutation::ForgetLease] {
        assert!(!run_all(3000, Some(mutation)).broken.is_empty(), "{mutation:?}");
    }
}
