//! Checks that each rule of bucket alterations is tested: a mutation that violates it fails a
//! test that otherwise passes.

use atoll_node::mutation::Mutation;
use atoll_node_tests::mutations::assert_detected;

use crate::alter as scenarios;

#[test]
fn each_alteration_mutation_is_detected() {
    let table: [(Mutation, fn()); 13] = [
        (Mutation::SwitchAtOnce, scenarios::new_owners_receive_a_write_that_the_first_owner_missed),
        (Mutation::OneSource, scenarios::new_owners_receive_a_write_that_the_first_owner_missed),
        (Mutation::NoCopyOnShrink, scenarios::remaining_owner_receives_a_write_that_it_missed),
        (Mutation::SkipFence, scenarios::write_planned_before_the_alteration_is_fenced),
        (
            Mutation::CountsNotLevels,
            scenarios::level_is_evaluated_for_the_old_and_for_the_new_owners,
        ),
        (Mutation::SharedShard, scenarios::watermark_of_other_buckets_does_not_erase_a_live_value),
        (Mutation::SharedShard, scenarios::collected_key_stays_deleted_after_an_alteration),
        (Mutation::EmptyWatermark, scenarios::collected_key_stays_deleted_after_an_alteration),
        (Mutation::ForgetOldDatacenters, scenarios::hint_in_a_former_datacenter_survives_gc),
        (Mutation::KeepTreesAfterAlter, scenarios::merkle_trees_match_the_rows_after_an_alteration),
        (
            Mutation::RecoverOldBucketsOnly,
            scenarios::recovery_from_data_loss_restarts_when_a_bucket_is_added_to_a_partition,
        ),
        (Mutation::SoleOwnerSkipsScrub, scenarios::remaining_owner_repairs_its_corrupt_record),
        (Mutation::KeepUnpinnedRows, scenarios::former_datacenter_keeps_no_row),
    ];
    assert_detected(table);
}
