//! Checks that each rule of replication between datacenters is tested: a mutation that violates it
//! fails a node test that otherwise passes.

use std::panic::catch_unwind;

use atoll_node::mutation::{self, Mutation};

#[path = "../../../../node/tests/cluster/wan_rules.rs"]
mod scenarios;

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
    let is_missed = |(mutation, scenario): &(Mutation, fn())| {
        mutation::set(Some(*mutation));
        let outcome = catch_unwind(scenario);
        mutation::set(None);
        outcome.is_ok()
    };
    let missed: Vec<Mutation> = table.into_iter().filter(is_missed).map(|row| row.0).collect();
    assert_eq!(missed, []);
}
