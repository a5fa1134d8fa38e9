//! Checks that each rule of bounded staleness is tested: a mutation that violates it fails a
//! test that otherwise passes.

use atoll_node::mutation::Mutation;
use atoll_node_tests::mutations::assert_detected;

use crate::{staleness as scenarios, staleness_wan as wan_scenarios};

#[test]
fn each_staleness_mutation_is_detected() {
    use scenarios::*;
    use wan_scenarios::*;
    let table: [(Mutation, fn()); 11] = [
        (Mutation::PollOnDemandOnly, every_read_works_on_every_node_until_the_bound_has_passed),
        (Mutation::RangeIgnoresPendingChanges, range_with_a_pending_change_keeps_its_older_vote),
        (Mutation::StampVoteAtReceipt, delayed_reply_proves_only_the_time_of_its_poll),
        (Mutation::LogOwnWritesOnly, missed_write_is_fetched_before_the_bound_passes),
        (Mutation::IgnorePendingChanges, key_with_a_pending_change_keeps_its_older_vote),
        (Mutation::IgnoreLogGap, peer_restart_requires_a_comparison),
        (
            Mutation::SkipGapConfirmation,
            comparison_with_a_peer_that_lost_its_disk_after_the_poll_does_not_count,
        ),
        (Mutation::CountUnverifiedVote, peer_that_lost_its_disk_gives_no_vote),
        (Mutation::SkipPollFence, former_owner_with_an_outdated_view_gets_no_votes),
        (
            Mutation::KeepVotesAcrossEpochs,
            change_of_owners_voids_the_votes_until_the_next_comparison,
        ),
        (Mutation::IgnoreClockDrift, clock_that_is_one_percent_slow_does_not_extend_the_bound),
    ];
    assert_detected(table);
}
