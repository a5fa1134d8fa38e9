//! Each rule of tombstone collection matters: with a deliberate bug against it, a test of the node fails that passes without.

use std::panic::catch_unwind;

use atoll_node::mutation::{self, Mutation};

#[path = "../../../../node/tests/cluster/collection.rs"]
mod stories;

#[test]
fn each_deliberate_bug_is_noticed() {
    let table: [(Mutation, fn()); 14] = [
        (Mutation::GracePeriod, stories::a_restored_disk_brings_nothing_back),
        (Mutation::CollectPartlyCovered, stories::a_tombstone_partly_under_the_floor_stays),
        (Mutation::IgnoreHints, stories::a_value_that_only_a_hint_holds_is_not_lost),
        (Mutation::SkipComparison, stories::a_round_brings_a_delete_to_all_owners),
        (Mutation::FloorForAbsentOnly, stories::a_late_state_brings_nothing_back),
        (Mutation::ForgetFloor, stories::a_late_state_brings_nothing_back),
        (Mutation::FloorFirst, stories::a_restored_disk_brings_nothing_back),
        (Mutation::CopyWithoutFloor, stories::the_floor_moves_with_its_partition),
        (Mutation::KeepFloor, stories::the_floor_moves_with_its_partition),
        (Mutation::DamagedIsCollected, stories::a_damaged_record_is_not_a_collected_one),
        (Mutation::ExpireAll, stories::expiry_spares_a_sibling_that_lives_on),
        (Mutation::ExpireAlone, stories::an_expired_value_goes_and_then_its_key),
        (Mutation::CollectWithoutFence, stories::a_change_that_a_round_has_passed_over_is_refused),
        (Mutation::FloorAgainstOwners, stories::a_record_that_vanishes_unnoticed_is_repaired),
    ];
    let goes_unnoticed = |(bug, story): &(Mutation, fn())| {
        mutation::set(Some(*bug));
        catch_unwind(story).is_ok()
    };
    let missed: Vec<_> = table.into_iter().filter(goes_unnoticed).map(|(bug, _)| bug).collect();
    assert_eq!(missed, []);
}
