//! Checks that each rule of a range read is tested: a mutation that violates it fails a test
//! that otherwise passes.

use atoll_node::mutation::Mutation;
use atoll_node_tests::mutations::assert_detected;

use crate::rows::rules;

#[test]
fn each_range_mutation_is_detected() {
    use {Mutation::*, rules::*};
    let table: [(Mutation, fn()); 12] = [
        (RangeShortPageEnds, rows_behind_many_tombstones_are_found),
        (RangeWithoutFrontier, rows_beyond_the_shortest_response_are_read_again),
        (RangeCountsFallback, fallbacks_do_not_replace_owners_that_are_down),
        (RangeCountsUnverified, owner_that_has_lost_its_disk_does_not_count),
        (RangeSkipsDamage, damaged_row_is_not_reported_as_absent),
        (ScanPoolsOwnerSets, moving_key_needs_a_quorum_of_both_owner_sets),
        (RangeWithoutWatermarks, collected_row_does_not_return_from_a_restored_disk),
        (RangeWatermarkReadLater, watermark_that_rises_during_a_scan_hides_no_row),
        (RangeTrustsIndex, row_is_shown_only_at_the_position_of_its_current_value),
        (RangeWithoutWriteBack, strong_row_is_written_back_before_it_is_returned),
        (RangeSkipsDeletedRows, strong_tombstone_is_written_back_before_its_row_is_skipped),
        (SnapshotIgnoresDeleted, snapshot_notices_a_row_that_came_and_went_between_its_passes),
    ];
    assert_detected(table);
}
