//! Each rule for damaged data matters: a mutation against it fails a test that otherwise passes.

use std::panic::catch_unwind;

use atoll_node::mutation::{self, Mutation};

#[path = "../../../../node/tests/cluster/damaged_ranges.rs"]
mod stories;

#[test]
fn each_mutation_is_detected() {
    let lost_range = stories::range_lost_on_every_replica_is_corrupt_until_the_loss_is_accepted;
    let table: [(Mutation, fn()); 5] = [
        (Mutation::DamagedRangeIsAbsent, lost_range),
        (Mutation::ListingSkipsDamage, lost_range),
        (
            Mutation::ListingSkipsDamage,
            stories::listing_includes_keys_whose_records_are_damaged_on_different_replicas,
        ),
        (
            Mutation::DamagedMetadataIsAbsent,
            stories::key_stays_quarantined_if_its_quarantine_row_is_lost,
        ),
        (
            Mutation::DamagedMetadataIsAbsent,
            stories::loss_of_both_copies_of_the_metadata_is_a_loss_of_memory,
        ),
    ];
    let goes_unnoticed = |(bug, story): &(Mutation, fn())| {
        mutation::set(Some(*bug));
        catch_unwind(story).is_ok()
    };
    let missed: Vec<_> = table.into_iter().filter(goes_unnoticed).map(|(bug, _)| bug).collect();
    assert_eq!(missed, []);
}
