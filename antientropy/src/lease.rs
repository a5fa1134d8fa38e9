//! Counters that are never given twice.
//!
//! A counter that names two changes erases one of them, so giving one out must survive any crash.
//! An fsync per write would be too dear; so a node leases a block, writes the block's end to stable
//! storage *first*, and then gives out what lies below it. After a crash it goes on above the end,
//! and the counters in between are never used.
//!
//! ```text
//!   1 ......... given ......... next ......... end | ......... next block
//!                                                  ^ on stable storage; after a crash: resume here
//! ```
//!
//! There is one lease per (actor, partition). Its end is kept for ever, also after the partition
//! has moved away and for partitions that were served only as a fallback: the node may come back,
//! and so may its old events.

/// The counters that one actor may still give out in one partition. Counters start at 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The last counter given, or skipped.
    given: u64,
    /// The last counter that may be given; on stable storage.
    end: u64,
}

impl Lease {
    /// Goes on after a start: `end` is what stable storage says (0 if it never said anything).
    /// Nothing up to it is ever given again.
    pub fn resume(end: u64) -> Lease {
        Lease { given: end, end }
    }

    /// The next counter, or `None` when the lease must be extended first.
    pub fn take(&mut self) -> Option<u64> {
        if self.given == self.end {
            return None;
        }
        self.given += 1;
        Some(self.given)
    }

    /// How many counters may be given before the lease must be extended.
    pub fn remaining(&self) -> u64 {
        self.end - self.given
    }

    /// The end to write to stable storage for `block` further counters.
    pub fn next_end(&self, block: u64) -> u64 {
        self.end.saturating_add(block)
    }

    /// Allows counters up to `end`. Call it only after the fsync that made `end` durable; panics if
    /// `end` goes back.
    pub fn extend_to(&mut self, end: u64) {
        assert!(end >= self.end, "the end of a lease never goes back");
        self.end = end;
    }
}
