//! Counter reservations, which guarantee that a dot counter is never issued twice.
//!
//! If two writes shared a counter, one would be lost, so issuing a counter must survive any crash.
//! An fsync per write would be too expensive. Instead, a node reserves a block, persists its end
//! *first*, and then issues counters from the block. After a crash it resumes above the end and
//! skips the unused counters.
//!
//! ```text
//!   1 ......... issued ........ next ......... end | ......... next block
//!                                                  ^ on stable storage; after a crash: resume here
//! ```
//!
//! There is one reservation per actor and partition. Its end is stored permanently, even after the
//! partition has moved away or if the node served it only as a fallback, because the node may serve
//! it again and its old events may reappear.

/// The counters that one actor may still issue in one partition. Counters start at 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CounterReservation {
    /// The last counter that was issued or skipped.
    issued: u64,
    /// The last counter that may be issued, as recorded on stable storage.
    end: u64,
}

impl CounterReservation {
    /// Resumes after a restart from the persisted `end`, or 0 if there is none. Counters up to
    /// `end` are never issued again.
    pub fn resume(end: u64) -> CounterReservation {
        CounterReservation { issued: end, end }
    }

    /// Returns the next counter, or `None` if the reservation must be extended first.
    pub fn take(&mut self) -> Option<u64> {
        if self.issued == self.end {
            return None;
        }
        self.issued += 1;
        Some(self.issued)
    }

    /// Returns a counter that is at least every issued one, and less than every future one.
    pub fn issued(&self) -> u64 {
        self.issued
    }

    /// Returns the number of counters left in the reservation.
    pub fn remaining(&self) -> u64 {
        self.end - self.issued
    }

    /// Returns the end to persist in order to reserve `block` more counters.
    pub fn next_end(&self, block: u64) -> u64 {
        self.end.saturating_add(block)
    }

    /// Allows counters up to `end`, which must already be fsynced. Panics if `end` decreases.
    pub fn extend_to(&mut self, end: u64) {
        assert!(end >= self.end, "the end of a reservation must not decrease");
        self.end = end;
    }
}
