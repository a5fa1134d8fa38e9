//! Checks that each rule of secondary indexes is tested: a mutation that violates it fails a node
//! test that otherwise passes, with a wrong result of a query.

use std::panic::catch_unwind;

use atoll_node::mutation::{self, Mutation};

#[path = "../../../../node/tests/cluster/find/fixture.rs"]
mod fixture;
#[path = "../../../../node/tests/cluster/find/rules.rs"]
mod rules;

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
        mutation::set(Some(*bug));
        let message = catch_unwind(scenario).err().and_then(|it| it.downcast::<String>().ok());
        message.is_none_or(|message| !message.contains(symptom))
    };
    let missed: Vec<_> = table.into_iter().filter(is_undetected).map(|(bug, _)| bug).collect();
    mutation::set(None);
    assert_eq!(missed, []);
}
