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
//! strict read. A removal without a context begins with a read of n - w + 1 owners, or of r
//! if that is more, so it tolerates one failure in the second row and none with w = 1.

use derive_more::Display;

use crate::{
    DatacenterId, NodeId, PartitionOwners, Quorum, QuorumClause, QuorumRequirements, QuorumScope,
    Threshold,
};

/// Whether a read sees every write acknowledged before it began, or a successor of that write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Display)]
pub enum Consistency {
    /// The read and write quorums always share an owner.
    #[display(
        "{r} + {w} > {n}: among {n} owners, any {r} that answer a read overlap with any {w} that \
         acknowledged a write{}",
        if *after_power_loss {
            ""
        } else {
            "; except after a cluster-wide power failure, which loses writes that are not yet \
             fsynced (--dw)"
        }
    )]
    Strict {
        /// The minimum number of owners that respond to a read.
        r: u8,
        /// The minimum number of owners that acknowledge a write.
        w: u8,
        /// The number of participating owners, or if the quorums overlap within one datacenter, the
        /// number there. `r` and `w` count among these.
        n: u8,
        /// True if the guarantee survives a cluster-wide power failure after the acknowledgement.
        after_power_loss: bool,
    },
    /// A read may temporarily miss a write.
    Eventual(EventualReason),
}

/// The reason why only eventual consistency is guaranteed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Display)]
pub enum EventualReason {
    /// The quorums need not overlap, even if only owners respond.
    #[display(
        "r + w = {r} + {w} is not above n = {n}: a read may query only owners that the write has \
         not reached yet"
    )]
    TooFew {
        /// The number of responses that a read waits for.
        r: u8,
        /// The number of acks that a write waits for.
        w: u8,
        /// The number of participating owners, or if the quorums are compared within one
        /// datacenter, the number there. `r` and `w` count among these.
        n: u8,
    },
    /// The quorums are large enough, but may include fallbacks.
    #[display(
        "fallbacks may substitute for owners, and pr + pw = {pr} + {pw} is not above n = {n}: if \
         owners are unreachable, a read may miss a write until its hint is delivered (--strict \
         counts owners only)"
    )]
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
    /// Returns the guarantee for these read and write settings. Both must have been resolved in the
    /// same view, each with its own datacenter. If their n differs, the larger one applies.
    #[must_use]
    pub fn for_quorums(read: &Quorum, write: &Quorum) -> Consistency {
        let reading = read.read_requirements();
        let writing = write.write_requirements();
        if let Some((r, w, n)) = read.overlap(reading.owners, write, writing.owners) {
            let fsynced = read.overlap(reading.owners, write, write.fsynced_owners());
            Consistency::Strict { r, w, n, after_power_loss: fsynced.is_some() }
        } else if let Some((_, _, n)) = read.overlap(reading.acks, write, writing.acks) {
            Consistency::Eventual(EventualReason::FallbacksCount {
                pr: read.pr(),
                pw: write.pw(),
                n,
            })
        } else {
            let (r, w, n) = read.overlap_terms(reading.acks, write, writing.acks);
            Consistency::Eventual(EventualReason::TooFew { r, w, n })
        }
    }

    /// Returns true if the read sees every acknowledged write.
    #[must_use]
    pub fn is_strict(&self) -> bool {
        matches!(self, Consistency::Strict { .. })
    }

    /// Returns the label for clients that use these settings in every datacenter: `strict`,
    /// `eventual`, or `local-strict` if the overlap is certain only within one datacenter.
    #[must_use]
    pub fn label(read: &Quorum, write: &Quorum) -> &'static str {
        let consistency = Consistency::for_quorums(read, write);
        let pr = read.read_requirements().owners;
        let pw = write.write_requirements().owners;
        let spans_all =
            |other: Threshold| other.scope == QuorumScope::Each || other.total == read.replicas();
        let is_local =
            (read.is_confined(pr) && !spans_all(pw)) || (write.is_confined(pw) && !spans_all(pr));
        if consistency.is_strict() && is_local { "local-strict" } else { consistency.as_str() }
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

/// The number of arbitrary node failures tolerated. `None` means that the quorum is already
/// unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Tolerance {
    /// The number of nodes that may be unreachable while reads of any key still succeed.
    pub read: Option<u8>,
    /// The number of nodes that may be unreachable while writes still succeed.
    pub write: Option<u8>,
    /// The same for deletes and removals without a context, which read first.
    pub removal: Option<u8>,
    /// The same for reads with blocking repair, which need more replicas if r is below a majority.
    pub blocking_read: Option<u8>,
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
    /// `fallbacks` returns the number of reachable fallbacks in a datacenter. A fallback
    /// substitutes only for an owner in its own datacenter.
    #[must_use]
    pub fn with_fallbacks(
        owners: PartitionOwners,
        quorum: &Quorum,
        fallbacks: impl Fn(DatacenterId) -> usize,
        is_down: impl Fn(NodeId) -> bool,
    ) -> Tolerance {
        let owners = owners.first(quorum.n());
        let reachable = |nodes: &[NodeId]| nodes.iter().filter(|node| !is_down(**node)).count();
        let capacity = |clause: &QuorumClause, id| {
            let (counted, others): (Vec<NodeId>, Vec<NodeId>) = owners
                .in_datacenter(id)
                .all()
                .into_iter()
                .partition(|owner| clause.owners.contains(owner));
            // Unreachable owners that are only in the other set may use up the fallbacks first.
            let fallbacks = if quorum.sloppy() { fallbacks(id) } else { 0 };
            let free_fallbacks = fallbacks.saturating_sub(others.len() - reachable(&others));
            SlotCapacity { slots: counted.len(), nodes: reachable(&counted) + free_fallbacks }
        };
        let spare_owners = |quorum: Quorum, needed: fn(&QuorumClause) -> u8| {
            let clauses = quorum.read_requirements().clauses(owners);
            let spare =
                |clause: &QuorumClause| spare_count(reachable(&clause.owners), needed(clause));
            clauses.iter().map(spare).fold(Some(u8::MAX), Option::min)
        };
        let responses = |clause: &QuorumClause| clause.acks.max(clause.owner_acks);
        let copies = |clause: &QuorumClause| clause.write_back_acks(clause.acks);
        let mut write = Some(u8::MAX);
        for clause in quorum.write_requirements().clauses(owners) {
            let capacities: Vec<_> =
                owners.datacenters().iter().map(|id| capacity(&clause, id)).collect();
            write = write.min(spare_nodes(&capacities, clause.acks));
            if clause.owner_acks > 0 {
                write = write.min(spare_count(reachable(&clause.owners), clause.owner_acks));
            }
        }
        // The read before a removal depends on whether the request names r itself.
        let prior_reads =
            [false, true].map(|it| spare_owners(quorum.read_before_removal(it), responses));
        Tolerance {
            read: spare_owners(*quorum, |clause| clause.acks),
            write,
            removal: prior_reads.into_iter().fold(write, Option::min),
            blocking_read: spare_owners(*quorum, copies),
            loss: LossTolerance::for_owners(owners, quorum),
        }
    }
}

/// The replica slots of a clause in one datacenter, and the reachable nodes that can fill them.
struct SlotCapacity {
    slots: usize,
    nodes: usize,
}

/// Returns the number of arbitrary nodes that may fail while `needed` slots can still be filled, or
/// `None` if they cannot be filled now.
fn spare_nodes(datacenters: &[SlotCapacity], needed: u8) -> Option<u8> {
    let filled = |capacity: &SlotCapacity| capacity.slots.min(capacity.nodes);
    let total: usize = datacenters.iter().map(filled).sum();
    let fatal = total.checked_sub(usize::from(needed))? + 1;
    // `failures[lost]` is the smallest number of failures that empties `lost` slots. The first slot
    // of a datacenter becomes empty only after its surplus nodes have failed.
    let mut failures = vec![usize::MAX; fatal + 1];
    failures[0] = 0;
    for capacity in datacenters {
        let surplus = capacity.nodes - filled(capacity);
        for lost in (1..=fatal).rev() {
            let lost_here = 1..=filled(capacity).min(lost);
            let options =
                lost_here.map(|here| failures[lost - here].saturating_add(surplus + here));
            failures[lost] = options.fold(failures[lost], usize::min);
        }
    }
    Some(u8::try_from(failures[fatal] - 1).unwrap_or(u8::MAX))
}

impl LossTolerance {
    fn for_owners(owners: PartitionOwners, quorum: &Quorum) -> LossTolerance {
        let QuorumRequirements { acks, durable, .. } = quorum.write_requirements();
        let tolerated_losses = |needed| min_holders(owners, needed).saturating_sub(1);
        LossTolerance {
            running: tolerated_losses(acks),
            after_power_loss: (durable.total > 0).then(|| tolerated_losses(durable)),
        }
    }
}

/// Returns the minimum number of distinct nodes that meet a threshold in each owner set.
fn min_holders(owners: PartitionOwners, needed: Threshold) -> u8 {
    let holders = |owners: PartitionOwners| match owners {
        PartitionOwners::One(list) => needed.needed_of(&list),
        PartitionOwners::Joint { old, new } => {
            let in_old = needed.needed_of(&old);
            let in_new = needed.needed_of(&new);
            let shared = old.iter().filter(|owner| new.contains(owner)).count();
            let shared = u8::try_from(shared).unwrap_or(u8::MAX).min(in_old).min(in_new);
            in_old.saturating_add(in_new - shared)
        }
    };
    match needed.scope {
        QuorumScope::Global => holders(owners),
        QuorumScope::Local(id) => holders(owners.in_datacenter(id)),
        QuorumScope::Each => {
            let each = owners.datacenters().iter().map(|id| holders(owners.in_datacenter(id)));
            each.fold(0, u8::saturating_add)
        }
    }
}

/// Returns `available - needed`, or `None` if too few nodes are available.
fn spare_count(available: usize, needed: u8) -> Option<u8> {
    let spare = available.checked_sub(usize::from(needed))?;
    Some(u8::try_from(spare).unwrap_or(u8::MAX))
}

/// Returns the time at which every clause has `needed(clause)` responses, given each owner's
/// response time. Returns `None` if too few response times are known or no response is needed.
#[must_use]
pub fn clause_time<T: Ord + Copy>(
    clauses: &[QuorumClause],
    needed: impl Fn(&QuorumClause) -> u8,
    time_of: impl Fn(NodeId) -> Option<T>,
) -> Option<T> {
    let mut slowest = None;
    for clause in clauses {
        let Some(index) = usize::from(needed(clause)).checked_sub(1) else { continue };
        let mut times: Vec<T> = clause.owners.iter().filter_map(|owner| time_of(*owner)).collect();
        times.sort_unstable();
        slowest = slowest.max(Some(*times.get(index)?));
    }
    slowest
}
