//! Checks that each rule for corrupt data is tested: a mutation that violates it fails a test that
//! otherwise passes.

use std::panic::catch_unwind;

use atoll_node::mutation::{self, Mutation};

#[path = "../../../../node/tests/cluster/damaged_ranges.rs"]
mod scenarios;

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
    let is_undetected = |(bug, scenario): &(Mutation, fn())| {
        mutation::set(Some(*bug));
        catch_unwind(scenario).is_ok()
    };
    let missed: Vec<_> = table.into_iter().filter(is_undetected).map(|(bug, _)| bug).collect();
    assert_eq!(missed, []);
}
