//! Checks that each tombstone GC rule is tested: a mutation that violates it fails a test that
//! otherwise passes.

use atoll_node::mutation::Mutation;
use atoll_node_tests::mutations::assert_detected;

use crate::gc as scenarios;

#[test]
fn each_gc_mutation_is_detected() {
    let table: [(Mutation, fn()); 17] = [
        (Mutation::GracePeriod, scenarios::deleted_key_stays_deleted_after_a_disk_restore),
        (
            Mutation::CollectPartlyCovered,
            scenarios::tombstone_partly_below_the_watermark_is_not_collected,
        ),
        (Mutation::IgnoreHints, scenarios::value_stored_only_in_a_hint_survives_gc),
        (
            Mutation::CoverAbsentDots,
            scenarios::absent::write_held_only_by_its_absent_coordinator_survives,
        ),
        (
            Mutation::TrustAbsentMember,
            scenarios::absent::hint_on_an_absent_member_survives_the_loss_of_the_other_copy,
        ),
        (
            Mutation::CollectStampsWhileAbsent,
            scenarios::absent::older_lww_write_on_an_absent_member_stays_deleted,
        ),
        (Mutation::SkipComparison, scenarios::gc_round_propagates_a_delete_to_all_owners),
        (
            Mutation::WatermarkForAbsentOnly,
            scenarios::stale_state_does_not_resurrect_a_collected_key,
        ),
        (Mutation::ForgetWatermark, scenarios::stale_state_does_not_resurrect_a_collected_key),
        (
            Mutation::WatermarkBeforeComparison,
            scenarios::deleted_key_stays_deleted_after_a_disk_restore,
        ),
        (Mutation::CopyWithoutWatermark, scenarios::gc_watermark_moves_with_its_partition),
        (Mutation::KeepWatermark, scenarios::gc_watermark_moves_with_its_partition),
        (Mutation::DamagedIsCollected, scenarios::corrupt_record_is_not_treated_as_collected),
        (Mutation::ExpireAll, scenarios::expiry_does_not_delete_a_live_sibling),
        (Mutation::ExpireLocally, scenarios::expired_value_is_deleted_and_its_key_collected),
        (Mutation::CollectWithoutFence, scenarios::change_below_the_gc_watermark_is_rejected),
        (Mutation::WatermarkAgainstOwners, scenarios::silently_lost_record_is_repaired),
    ];
    assert_detected(table);
}
