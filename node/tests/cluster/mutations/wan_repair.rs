//! Checks that the rules for pinned buckets and for garbage collection across datacenters are
//! tested: a mutation that violates one fails a node test that otherwise passes.

use std::panic::catch_unwind;

use atoll_node::mutation::{self, Mutation};

#[path = "../../../../node/tests/cluster/wan_repair.rs"]
mod scenarios;

#[test]
fn each_mutation_of_pins_and_collection_is_detected() {
    let table: [(Mutation, fn()); 3] = [
        (Mutation::IgnorePin, scenarios::pinned_bucket_is_repaired_only_within_its_datacenter),
        (
            Mutation::CollectWithinDatacenter,
            scenarios::value_stored_only_in_an_unreachable_datacenter_survives_collection,
        ),
        (
            Mutation::StrandPinnedBucket,
            scenarios::move_does_not_remove_the_last_owners_of_a_pinned_bucket,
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
