//! Checks that each rule of replication between datacenters is tested: a mutation that violates it
//! fails a test that otherwise passes.

use atoll_node::mutation::Mutation;
use atoll_node_tests::mutations::assert_detected;

use crate::wan_rules as scenarios;

#[test]
fn each_relay_mutation_is_detected() {
    use scenarios::*;
    let table: [(Mutation, fn()); 3] = [
        (Mutation::RelayVotesForOthers, relay_returns_only_the_votes_that_it_has_received),
        (Mutation::ForeignFallback, fallback_takes_only_a_slot_of_its_own_datacenter),
        (
            Mutation::DropDatacenterHintEarly,
            datacenter_hint_is_kept_until_a_majority_has_fsynced_it,
        ),
    ];
    assert_detected(table);
}
