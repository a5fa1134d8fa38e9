//! The guarantees and fault tolerance implied by quorum settings.
//!
//! [`Consistency`] states whether a read sees every previously acknowledged write. [`Tolerance`]
//! states how many nodes may fail without blocking reads, blocking writes or losing an acknowledged
//! write. All numbers are for the worst-case choice of failed nodes. While a partition moves, they
//! must hold in both owner sets.
//!
//! ```text
//!   N = 3, five nodes            reads         writes              an acknowledged write survives
//!   r = w = 2, strict            1 may fail    1 may fail          the loss of 1 node
//!   r = w = 2, sloppy            1 may fail    3 may fail          the loss of 1 node
//!   r = 1, w = 3, strict         2 may fail    none may fail       the loss of 2 nodes
//! ```
//!
//! A sloppy write uses fallbacks for unreachable owners. A sloppy read also queries fallbacks, but
//! they hold only the writes made while an owner was unreachable, so it guarantees no more than a
//! strict read.

use std::fmt;

use crate::{NodeId, PartitionOwners, Quorum};

/// Whether a read sees every write acknowledged before it began, or a successor of that write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Consistency {
    /// The read and write quorums always share an owner.
    Strict {
        /// The minimum number of owners that respond to a read.
        r: u8,
        /// The minimum number of owners that acknowledge a write.
        w: u8,
        /// The number of participating owners.
        n: u8,
        /// True if the guarantee survives a cluster-wide power failure after the acknowledgement.
        after_power_loss: bool,
    },
    /// A read may temporarily miss a write.
    Eventual(EventualReason),
}

/// The reason why only eventual consistency is guaranteed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EventualReason {
    /// The quorums need not overlap, even if only owners respond.
    TooFew {
        /// The number of responses that a read waits for.
        r: u8,
        /// The number of acks that a write waits for.
        w: u8,
        /// The number of participating owners.
        n: u8,
    },
    /// The quorums are large enough, but may include fallbacks.
    FallbacksCount {
        /// The minimum number of owners that respond to a read.
        pr: u8,
        /// The minimum number of owners that acknowledge a write.
        pw: u8,
        /// The number of participating owners.
        n: u8,
    },
}

impl Consistency {
    /// Returns the guarantee for these read and write settings. If their n differs, the larger one
    /// applies.
    #[must_use]
    pub fn for_quorums(read: &Quorum, write: &Quorum) -> Consistency {
        let n = read.n().max(write.n());
        let (r, w) = (read.r(), write.w());
        let (pr, pw) = (read.pr(), write.pw());
        // The guaranteed number of fsynced owner acks. In the worst case, all unsynced acks are
        // from owners.
        let fsynced = (pw + write.dw()).saturating_sub(w);
        if pr + pw > n {
            Consistency::Strict { r: pr, w: pw, n, after_power_loss: pr + fsynced > n }
        } else if r + w > n {
            Consistency::Eventual(EventualReason::FallbacksCount { pr, pw, n })
        } else {
            Consistency::Eventual(EventualReason::TooFew { r, w, n })
        }
    }

    /// Returns the name used in text and JSON output.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Consistency::Strict { .. } => "strict",
            Consistency::Eventual(_) => "eventual",
        }
    }
}

/// Explains the guarantee in one sentence without a final period.
impl fmt::Display for Consistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Consistency::Strict { r, w, n, after_power_loss } => {
                write!(
                    f,
                    "{r} + {w} > {n}: among {n} owners, any {r} that answer a read overlap with \
                     any {w} that acknowledged a write"
                )?;
                match after_power_loss {
                    true => Ok(()),
                    false => f.write_str(
                        "; except after a cluster-wide power failure, which loses writes that are \
                         not yet fsynced (--dw)",
                    ),
                }
            }
            Consistency::Eventual(EventualReason::TooFew { r, w, n }) => write!(
                f,
                "r + w = {r} + {w} is not above n = {n}: a read may query only owners that the \
                 write has not reached yet"
            ),
            Consistency::Eventual(EventualReason::FallbacksCount { pr, pw, n }) => write!(
                f,
                "fallbacks may substitute for owners, and pr + pw = {pr} + {pw} is not above n = \
                 {n}: if owners are unreachable, a read may miss a write until its hint is \
                 delivered (--strict counts owners only)"
            ),
        }
    }
}

/// The number of arbitrary node failures tolerated. `None` means that the quorum is already
/// unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Tolerance {
    /// The number of nodes that may be unreachable while reads of any key still succeed.
    pub read: Option<u8>,
    /// The number of nodes that may be unreachable while writes still succeed.
    pub write: Option<u8>,
    /// The failures that an acknowledged write survives.
    pub loss: LossTolerance,
}

/// The number of nodes that may be lost permanently, including their disks, without losing a write
/// that was just acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LossTolerance {
    /// The number if the other nodes keep running.
    pub running: u8,
    /// The number if all nodes also lose power at once. `None` if the power failure alone may lose
    /// the write, because no fsync was acknowledged.
    pub after_power_loss: Option<u8>,
}

impl Tolerance {
    /// Computes the tolerance for a key with these owners, some of which may already be down.
    /// `fallbacks` is the number of reachable fallbacks.
    #[must_use]
    pub fn for_owners(
        owners: PartitionOwners,
        quorum: &Quorum,
        fallbacks: usize,
        is_down: impl Fn(NodeId) -> bool,
    ) -> Tolerance {
        let owners = owners.first(quorum.n());
        let all = owners.all();
        let fallbacks = if quorum.sloppy() { fallbacks } else { 0 };
        let mut read = Some(u8::MAX);
        let mut write = Some(u8::MAX);
        for set in owners.lists() {
            let reachable = set.iter().filter(|owner| !is_down(**owner)).count();
            // Unreachable owners that are only in the other set may use up the fallbacks first.
            let elsewhere = all.iter().filter(|owner| is_down(**owner) && !set.contains(owner));
            let free_fallbacks = fallbacks.saturating_sub(elsewhere.count());
            let slots = (reachable + free_fallbacks).min(set.len());
            read = read.min(spare_count(reachable, quorum.r()));
            let acks = match slots >= usize::from(quorum.w()) {
                true => spare_count(reachable + free_fallbacks, quorum.w()),
                false => None,
            };
            write = write.min(acks);
            if quorum.pw() > 0 {
                write = write.min(spare_count(reachable, quorum.pw()));
            }
        }
        Tolerance { read, write, loss: LossTolerance::for_owners(owners, quorum) }
    }
}

impl LossTolerance {
    fn for_owners(owners: PartitionOwners, quorum: &Quorum) -> LossTolerance {
        let tolerated_losses = |needed: u8| min_holders(owners, needed).saturating_sub(1);
        LossTolerance {
            running: tolerated_losses(quorum.w()),
            after_power_loss: (quorum.dw() > 0).then(|| tolerated_losses(quorum.dw())),
        }
    }
}

/// Returns the minimum number of distinct nodes that fill `needed` slots in each owner set.
fn min_holders(owners: PartitionOwners, needed: u8) -> u8 {
    match owners {
        PartitionOwners::One(_) => needed,
        PartitionOwners::Joint { old, new } => {
            let shared = old.iter().filter(|owner| new.contains(owner)).count();
            let shared = u8::try_from(shared).unwrap_or(u8::MAX);
            needed + needed.saturating_sub(shared)
        }
    }
}

/// Returns `available - needed`, or `None` if too few nodes are available.
fn spare_count(available: usize, needed: u8) -> Option<u8> {
    let spare = available.checked_sub(usize::from(needed))?;
    Some(u8::try_from(spare).unwrap_or(u8::MAX))
}

/// Returns the time at which `needed` owners of each set have responded, given each owner's
/// response time. Returns `None` if too few response times are known.
#[must_use]
pub fn quorum_time<T: Ord + Copy>(
    owners: PartitionOwners,
    needed: u8,
    time_of: impl Fn(NodeId) -> Option<T>,
) -> Option<T> {
    let nth = |set: &[NodeId]| {
        let mut times: Vec<T> = set.iter().filter_map(|owner| time_of(*owner)).collect();
        times.sort_unstable();
        times.get(usize::from(needed).checked_sub(1)?).copied()
    };
    match owners {
        PartitionOwners::One(set) => nth(&set),
        PartitionOwners::Joint { old, new } => Some(nth(&old)?.max(nth(&new)?)),
    }
}
