//! Decides which quorums intersect, and derives the reads that precede a write.
//!
//! Two requests must share an owner if and only if their totals exceed the number of owners, or
//! their minimums within one datacenter exceed the number of owners there. Otherwise each can take
//! its minimum in every datacenter and the remainder from the unused owners.

use super::{ConsistencyLevel, Quorum, QuorumRequirements, QuorumScope, QuorumSize, Threshold};
use crate::{DatacenterId, NodeId, OwnerList, PartitionOwners};

impl Threshold {
    /// Returns the level that names this threshold. A count within a datacenter other than 1 has no
    /// name and is returned as a count.
    #[must_use]
    pub fn level(self) -> ConsistencyLevel {
        match (self.scope, self.size) {
            (QuorumScope::Global, QuorumSize::Majority) => ConsistencyLevel::Quorum,
            (QuorumScope::Global, QuorumSize::All) => ConsistencyLevel::All,
            (QuorumScope::Local(_), QuorumSize::Count(1)) => ConsistencyLevel::LocalOne,
            (QuorumScope::Local(_), QuorumSize::Majority) => ConsistencyLevel::LocalQuorum,
            (QuorumScope::Each, QuorumSize::Majority) => ConsistencyLevel::EachQuorum,
            (_, _) => ConsistencyLevel::Count(self.total),
        }
    }

    /// Returns the number of these owners that must respond, in all datacenters together.
    #[must_use]
    pub fn needed_of(self, owners: &OwnerList) -> u8 {
        match self.scope {
            QuorumScope::Global => self.size.of(owners.count()),
            QuorumScope::Local(id) => self.needed_in(owners, id),
            QuorumScope::Each => {
                let counts = owners.datacenters().iter().map(|id| self.needed_in(owners, id));
                counts.fold(0, u8::saturating_add)
            }
        }
    }

    /// Returns true if any owners that meet this threshold include one of any that meet `other`.
    #[must_use]
    pub fn overlaps(self, other: Threshold, owners: &OwnerList) -> bool {
        let overlaps_in = |id| {
            self.needed_in(owners, id).saturating_add(other.needed_in(owners, id))
                > owners.in_datacenter(id).count()
        };
        self.needed_of(owners).saturating_add(other.needed_of(owners)) > owners.count()
            || owners.datacenters().iter().any(overlaps_in)
    }

    /// Returns the number of responses that the threshold explicitly requires in one datacenter.
    fn needed_in(self, owners: &OwnerList, id: DatacenterId) -> u8 {
        match self.scope == QuorumScope::Each || self.scope == QuorumScope::Local(id) {
            true => self.size.of(owners.in_datacenter(id).count()),
            false => 0,
        }
    }
}

impl QuorumRequirements {
    /// Returns the datacenter to which the request is confined, or `None` if a response from any
    /// datacenter may be needed.
    #[must_use]
    pub fn local_datacenter(&self) -> Option<DatacenterId> {
        let QuorumScope::Local(id) = self.acks.scope else { return None };
        let is_confined = |part: Threshold| part.total == 0 || part.scope == self.acks.scope;
        (is_confined(self.owners) && is_confined(self.durable)).then_some(id)
    }

    /// Returns true if the replicas in one datacenter can meet every clause on their own.
    #[must_use]
    pub fn can_be_met_in(&self, owners: PartitionOwners, id: DatacenterId) -> bool {
        let is_inside = |owner: &&NodeId| owners.datacenter_of(**owner) == Some(id);
        let clauses = self.clauses(owners);
        clauses.iter().all(|clause| {
            clause.owners.iter().filter(is_inside).count() >= usize::from(clause.acks)
        })
    }
}

impl Quorum {
    /// Returns the strict read that precedes a removal without a context. It overlaps every write
    /// at this quorum's w, and is at least as large as r.
    ///
    /// Unless `is_r_explicit`, r is ignored if it would make a local removal wait for another
    /// datacenter, or a global one depend on the request's datacenter.
    #[must_use]
    pub fn read_before_removal(&self, is_r_explicit: bool) -> Quorum {
        let (r, w) = (self.r, self.w);
        let owners = match w.scope {
            QuorumScope::Local(_) => self.local_replicas,
            QuorumScope::Global | QuorumScope::Each => self.replicas,
        };
        let sized = |size: QuorumSize| Threshold { size, total: size.of(owners), ..w };
        let overlap = match w.size {
            QuorumSize::Majority => w,
            QuorumSize::All => sized(QuorumSize::Count(1)),
            QuorumSize::Count(count) => sized(QuorumSize::AllBut(count.saturating_sub(1))),
            QuorumSize::AllBut(spare) => sized(QuorumSize::Count(spare.saturating_add(1))),
        };
        let least = match w.size {
            _ if r.scope == w.scope || is_r_explicit => r,
            _ if (r.scope, w.scope) == (QuorumScope::Each, QuorumScope::Global) => r,
            QuorumSize::All => r,
            QuorumSize::Majority => w,
            QuorumSize::Count(_) | QuorumSize::AllBut(_) => sized(QuorumSize::Majority),
        };
        let (r, pr) = match least.scope == overlap.scope {
            true if least.total > overlap.total => (least, least),
            true => (overlap, overlap),
            // Both apply, because all responses to a strict read come from owners.
            false => (least, overlap),
        };
        Quorum { r, pr, sloppy: false, ..*self }
    }

    /// Returns the largest read up to r that is available whenever a write at w is.
    #[must_use]
    pub fn read_within_write(&self) -> Quorum {
        let is_within = self.r.scope == self.w.scope || self.w.size == QuorumSize::All;
        self.with_r(if is_within && self.r.total <= self.w.total { self.r } else { self.w })
    }

    /// Returns a read of one replica, which is local if w is.
    #[must_use]
    pub fn read_of_one(&self) -> Quorum {
        let one = Threshold::count(1);
        self.with_r(match self.w.scope {
            scope @ QuorumScope::Local(_) => Threshold { scope, ..one },
            QuorumScope::Global | QuorumScope::Each => one,
        })
    }

    /// Returns a strict read of all participating owners.
    #[must_use]
    pub fn read_of_all(&self) -> Quorum {
        let r = Threshold { size: QuorumSize::All, ..Threshold::count(self.replicas) };
        Quorum { r, pr: r, sloppy: false, ..*self }
    }

    /// Replaces r, and keeps as much of pr as is within it.
    fn with_r(&self, r: Threshold) -> Quorum {
        let is_within = self.pr.scope == r.scope && self.pr.total <= r.total;
        let pr = if self.sloppy && (self.pr.total == 0 || is_within) { self.pr } else { r };
        Quorum { r, pr, ..*self }
    }

    /// Returns the numbers (r, w, n) with r + w > n that prove that `read`, a threshold of this
    /// quorum, overlaps `write`, a threshold of `writer`. Returns `None` if they may be disjoint.
    pub(crate) fn overlap(
        &self,
        read: Threshold,
        writer: &Quorum,
        write: Threshold,
    ) -> Option<(u8, u8, u8)> {
        let (r, w, n) = self.overlap_terms(read, writer, write);
        (r.saturating_add(w) > n).then_some((r, w, n))
    }

    /// Returns the numbers (r, w, n) that decide whether the thresholds overlap. They count within
    /// one datacenter if one threshold is local and the other also has a minimum there.
    pub(crate) fn overlap_terms(
        &self,
        read: Threshold,
        writer: &Quorum,
        write: Threshold,
    ) -> (u8, u8, u8) {
        match (read.scope, write.scope) {
            (QuorumScope::Local(one), QuorumScope::Local(other)) if one == other => {
                (read.total, write.total, self.local_replicas)
            }
            (QuorumScope::Local(_), QuorumScope::Each) => {
                (read.total, write.size.of(self.local_replicas), self.local_replicas)
            }
            (QuorumScope::Each, QuorumScope::Local(_)) => {
                (read.size.of(writer.local_replicas), write.total, writer.local_replicas)
            }
            (_, _) => (read.total, write.total, self.replicas.max(writer.replicas)),
        }
    }

    /// Returns the acks of a write that are certain to be both from owners and fsynced. In the
    /// worst case, all unsynced acks are from owners.
    pub(crate) fn fsynced_owners(&self) -> Threshold {
        let Quorum { w, pw, dw, .. } = *self;
        if dw == w {
            return pw;
        }
        if pw == w {
            return dw;
        }
        let both = pw.total.saturating_add(dw.total).saturating_sub(w.total);
        match w.scope {
            scope @ QuorumScope::Local(_) if pw.scope == scope && dw.scope == scope => {
                Threshold { scope, ..Threshold::count(both) }
            }
            QuorumScope::Global | QuorumScope::Local(_) | QuorumScope::Each => {
                Threshold::count(both)
            }
        }
    }

    /// Returns true if this threshold counts only owners in one datacenter, and the bucket also has
    /// owners elsewhere.
    pub(crate) fn is_confined(&self, threshold: Threshold) -> bool {
        matches!(threshold.scope, QuorumScope::Local(_)) && self.local_replicas < self.replicas
    }
}
