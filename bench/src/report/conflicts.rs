//! Contention statistics for a strong bucket.
//!
//! The owners agree on one write at a time. A read-modify-write may therefore find that the value
//! has changed, and a proposer may be preempted by another. Neither is a failure: the first is a
//! valid response, and the second only adds latency.

use atoll_client::Receipt;
use serde::{Deserialize, Serialize};

/// Counts of contended requests in a strong bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflicts {
    /// Read-modify-writes that had no effect because another client changed the key after their
    /// read. They count as neither successes nor failures.
    pub conditions_not_met: u64,
    /// Writes that the proposer retried because the owners had promised a higher ballot or the ring
    /// had changed.
    pub writes_retried: u64,
    /// Reads that took more than one round trip, because a write was in progress or an owner was
    /// out of date.
    pub reads_prolonged: u64,
}

impl Conflicts {
    /// Records an acknowledged write.
    pub(crate) fn record_write(&mut self, receipt: &Receipt) {
        self.writes_retried += u64::from(round_trips(receipt) > UNCONTENDED_WRITE_ROUND_TRIPS);
    }

    /// Records a successful read.
    pub(crate) fn record_read(&mut self, receipt: &Receipt) {
        self.reads_prolonged += u64::from(round_trips(receipt) > 1);
    }
}

/// Returns the number of Paxos round trips, or 0 if the key is not strong.
fn round_trips(receipt: &Receipt) -> u8 {
    receipt.consensus.as_ref().map_or(0, |commit| commit.round_trips)
}

/// The most round trips of an uncontended write: one to prepare, for a new proposer, and one to
/// accept.
const UNCONTENDED_WRITE_ROUND_TRIPS: u8 = 2;
