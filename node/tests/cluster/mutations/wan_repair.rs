//! Checks that the rules for pinned buckets and for garbage collection across datacenters are
//! tested: a mutation that violates one fails a test that otherwise passes.

use atoll_node::mutation::Mutation;
use atoll_node_tests::mutations::assert_detected;

use crate::wan_repair as scenarios;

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
    assert_detected(table);
}
