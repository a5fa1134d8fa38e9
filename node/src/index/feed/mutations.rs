//! The deliberate bugs that leave changes out of the feed. Only the simulator contains them.

use std::collections::BTreeMap;

use atoll_antientropy::{Actor, CrdtState, ReadValue};
use atoll_ring::Partition;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::{
    catalog::bucket_of_row,
    index::Indexes,
    mutation::{self, Mutation},
    storage::rows,
};

/// The highest counter of each actor that the feed has seen in each partition.
pub(super) type HighestDots = Mutex<BTreeMap<(Option<Partition>, Actor), u64>>;

/// The distance by which a cursor that is a time of writing stays behind the present.
const WINDOW_MS: u64 = 1000;

/// Returns true if the enabled mutation hides a new state from consumers. A cursor that is a time
/// or a dot has already passed such a state when it arrives.
pub(crate) fn hides(indexes: &Indexes, row: &Bytes, is_own: bool, state: &CrdtState) -> bool {
    if !indexes.buckets.has_feed(bucket_of_row(row)) {
        return false;
    }
    if mutation::is_on(Mutation::FeedConfidenceWindow) {
        let ReadValue::Register(siblings) = state.read(0) else { return false };
        let newest = siblings.iter().map(|sibling| sibling.written_ms).max();
        return newest
            .is_some_and(|written_ms| written_ms + WINDOW_MS < indexes.cluster.time.estimate_ms());
    }
    if mutation::is_on(Mutation::FeedHighestDot) && !state.context().is_empty() {
        let (mut all, mut is_passed) = (indexes.feed.highest_dots.lock(), true);
        for interval in state.context().iter() {
            let highest = all.entry((rows::partition_of_data(row), interval.actor)).or_default();
            is_passed &= interval.hi <= *highest;
            *highest = interval.hi.max(*highest);
        }
        return is_passed;
    }
    mutation::is_on(Mutation::FeedOnlyCoordinatorLogs) && !is_own && state.paxos_record().is_none()
}
