//! Checks that each rule of secondary indexes is tested: a mutation that violates it fails a
//! test that otherwise passes, with a wrong result of a query.

use atoll_node::mutation::Mutation;
use atoll_node_tests::mutations::failure_with;

use crate::find::rules;

/// The tests in `rules` detect nine mutations.
#[test]
fn each_query_mutation_is_detected() {
    use Mutation::*;
    use rules::*;
    let stale_owner = stale_owner_does_not_bring_back_a_row_that_has_stopped_matching;
    let corrupt_index = member_with_a_corrupt_index_does_not_count_until_it_has_built_it_again;
    let table: [(Mutation, fn()); 10] = [
        (TrustIndex, stale_owner),
        (PlaceNotRechecked, stale_owner),
        (NoFrontier, reply_that_ends_early_hides_no_row),
        (AnyTwoInMove, moving_partition_needs_a_quorum_of_its_old_owners),
        (IntentNotIndexed, value_in_an_intent_is_found_once_its_transaction_has_committed),
        (TwoFields, map_is_found_although_no_responding_owner_has_all_its_fields),
        (UnbuiltCounts, member_whose_full_disk_pauses_the_build_does_not_count),
        (BuiltSurvivesDrop, index_that_is_dropped_and_added_is_built_again),
        (IndexSkipsDamage, owner_of_a_quarantined_record_does_not_count),
        (IndexSkipsDamage, corrupt_index),
    ];
    let is_undetected = |(bug, scenario): &(Mutation, fn())| {
        let symptom = match bug {
            TrustIndex => "outdated row",
            PlaceNotRechecked => "misplaced row",
            _ => "missed row",
        };
        failure_with(*bug, *scenario).is_none_or(|message| !message.contains(symptom))
    };
    let missed: Vec<_> = table.into_iter().filter(is_undetected).map(|(bug, _)| bug).collect();
    assert_eq!(missed, []);
}
