//! Checks that each rule for corrupt data is tested: a mutation that violates it fails a test that
//! otherwise passes.

use atoll_node::mutation::Mutation;
use atoll_node_tests::mutations::assert_detected;

use crate::damaged_ranges as scenarios;

#[test]
fn each_mutation_is_detected() {
    let lost_range = scenarios::range_lost_on_every_replica_is_corrupt_until_the_loss_is_accepted;
    let table: [(Mutation, fn()); 5] = [
        (Mutation::DamagedRangeIsAbsent, lost_range),
        (Mutation::ListingSkipsDamage, lost_range),
        (
            Mutation::ListingSkipsDamage,
            scenarios::listing_includes_keys_whose_records_are_damaged_on_different_replicas,
        ),
        (
            Mutation::DamagedMetadataIsAbsent,
            scenarios::key_stays_quarantined_if_its_quarantine_row_is_lost,
        ),
        (
            Mutation::DamagedMetadataIsAbsent,
            scenarios::loss_of_both_metadata_copies_is_treated_as_data_loss,
        ),
    ];
    assert_detected(table);
}
