//! Checks that each rule of the change feed and of index builds is tested: a mutation that violates
//! it fails a test that otherwise passes.

use atoll_node::mutation::Mutation;
use atoll_node_tests::mutations::assert_detected;

use crate::feed::{builds, faults as scenarios};

type Scenario = fn();

#[test]
fn each_feed_mutation_is_detected() {
    use Mutation::*;
    use scenarios::*;
    let table: [(&[Mutation], Scenario); 14] = [
        (&[FeedPastIntent], transaction_that_commits_on_another_key_is_delivered),
        (
            &[FeedOnlyCoordinatorLogs, FeedOneOwner],
            write_to_any_majority_is_delivered_while_a_node_is_down,
        ),
        (&[FeedConfidenceWindow, FeedHighestDot], write_that_spreads_late_is_delivered),
        (
            &[FeedOwnersState, FeedNoBlockingRepair, FeedWithoutReporter],
            write_on_one_owner_is_stored_on_a_majority_before_it_is_delivered,
        ),
        (&[FeedNoMarkers, FeedNoHorizon], collected_delete_is_delivered_until_the_retention_ends),
        (&[FeedAgeByCatchUp], consumer_that_never_catches_up_keeps_its_position),
        (&[FeedAgeByStamp], cursor_in_the_middle_of_a_backlog_expires),
        (
            &[FeedCopiesNotLogged, FeedMarkersNotCopied, FeedHorizonNotCopied],
            rows_markers_and_the_horizon_move_with_their_partition,
        ),
        (
            &[FeedNoMarkerAfterDamage],
            corrupt_record_that_is_repaired_to_nothing_is_delivered_as_deleted,
        ),
        (&[FeedSameLogAfterLoss], cursor_survives_the_loss_of_one_disk),
        (&[UnbuiltCounts], builds::owner_that_is_building_does_not_count),
        (&[BuiltSurvivesDrop], builds::index_that_returns_is_built_again),
        (&[RelearnedIndexCounts], builds::build_is_not_forgotten_with_the_definition),
        (
            &[FeedEnabledWithoutHorizon],
            builds::cursor_of_a_feed_that_was_removed_and_added_again_is_refused,
        ),
    ];
    let each = |(bugs, scenario): (&'static [Mutation], Scenario)| {
        bugs.iter().map(move |bug| (*bug, scenario))
    };
    assert_detected(table.into_iter().flat_map(each));
}
