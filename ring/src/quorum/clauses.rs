//! The requirements of a request, and the clauses into which they expand for given owners.
//!
//! A request succeeds when **every** clause is met. A moving partition has each clause for its old
//! and for its new owners.
//!
//! ```text
//!   eu: n1 n2 n3, us: n4 n5 n6      clauses
//!   local-quorum in eu              2 of {n1 n2 n3}
//!   quorum                          4 of {n1 n2 n3 n4 n5 n6}
//!   each-quorum                     2 of {n1 n2 n3}  and  2 of {n4 n5 n6}
//! ```

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smallvec::SmallVec;

use crate::{DatacenterId, DatacenterSet, OwnerList, OwnerSet, PartitionOwners};

/// The owners among which responses are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QuorumScope {
    /// All owners together.
    Global,
    /// The owners in one datacenter.
    Local(DatacenterId),
    /// The owners in each datacenter, separately.
    Each,
}

/// The number of responses that are needed within a [`QuorumScope`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QuorumSize {
    /// A fixed number.
    Count(u8),
    /// More than half of the owners.
    Majority,
    /// Every owner.
    All,
    /// Every owner except this many, but at least one.
    AllBut(u8),
}

impl QuorumSize {
    /// Returns the number of responses that are needed from `owners` owners. Only a fixed count can
    /// be 0, so an empty set of owners never forms a quorum.
    #[must_use]
    pub fn of(self, owners: u8) -> u8 {
        match self {
            QuorumSize::Count(count) => count,
            QuorumSize::Majority => owners / 2 + 1,
            QuorumSize::All => owners.max(1),
            QuorumSize::AllBut(spare) => owners.saturating_sub(spare).max(1),
        }
    }
}

/// A resolved consistency level. In JSON, a fixed count among all owners is a plain number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Threshold {
    /// The owners among which responses are counted.
    pub scope: QuorumScope,
    /// The number of responses that are needed among them.
    pub size: QuorumSize,
    /// The number of responses in all datacenters together, for a partition that is not moving.
    pub total: u8,
}

impl Threshold {
    /// The threshold that needs no response.
    pub const ZERO: Threshold = Threshold::count(0);

    /// Returns the threshold of `count` responses from any owners.
    #[must_use]
    pub const fn count(count: u8) -> Threshold {
        Threshold { scope: QuorumScope::Global, size: QuorumSize::Count(count), total: count }
    }
}

impl Serialize for Threshold {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() && *self == Threshold::count(self.total) {
            serializer.serialize_u8(self.total)
        } else {
            Threshold::serialize(self, serializer)
        }
    }
}

impl<'de> Deserialize<'de> for Threshold {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Readable {
            Count(u8),
            Full(#[serde(deserialize_with = "Threshold::deserialize")] Threshold),
        }

        if !deserializer.is_human_readable() {
            return Threshold::deserialize(deserializer);
        }
        Ok(match Readable::deserialize(deserializer)? {
            Readable::Count(count) => Threshold::count(count),
            Readable::Full(threshold) => threshold,
        })
    }
}

/// The responses that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumRequirements {
    /// The acks: r or w.
    pub acks: Threshold,
    /// The acks that must come from owners: pr or pw.
    pub owners: Threshold,
    /// The acks that must be fsynced: dw, or none for reads.
    pub durable: Threshold,
}

/// The responses that a request needs from one set of owners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumClause {
    /// The owners whose replica slots count.
    pub owners: OwnerSet,
    /// The datacenter to which the clause is restricted, if any.
    pub datacenter: Option<DatacenterId>,
    /// The number of slots that must ack.
    pub acks: u8,
    /// The number of acks that must come from the owners themselves.
    pub owner_acks: u8,
    /// The number of acks that must be fsynced.
    pub durable: u8,
}

impl QuorumClause {
    /// Returns how many owners must have a value so that every later read from `read` of them sees
    /// it. The result is at least `read`, and 0 if `read` is 0.
    pub(crate) fn write_back_acks(&self, read: u8) -> u8 {
        let n = u8::try_from(self.owners.len()).unwrap_or(u8::MAX);
        if read == 0 { 0 } else { read.max(n.saturating_sub(read) + 1) }
    }
}

/// The clauses of a request. Most requests have one.
pub type QuorumClauses = SmallVec<QuorumClause, 1>;

impl QuorumRequirements {
    /// Returns requirements with fixed counts among all owners.
    #[must_use]
    pub const fn counts(acks: u8, owners: u8, durable: u8) -> QuorumRequirements {
        QuorumRequirements {
            acks: Threshold::count(acks),
            owners: Threshold::count(owners),
            durable: Threshold::count(durable),
        }
    }

    /// Returns the requirements of a majority of the owners, of which there are `replicas` when
    /// the partition is not moving. Fallbacks do not count.
    #[must_use]
    pub fn majority(replicas: u8) -> QuorumRequirements {
        let scope = QuorumScope::Global;
        let size = QuorumSize::Majority;
        let majority = Threshold { scope, size, total: size.of(replicas) };
        QuorumRequirements { acks: majority, owners: majority, durable: majority }
    }

    /// Returns the clauses that must all be met for a key with these owners.
    #[must_use]
    pub fn clauses(&self, owners: PartitionOwners) -> QuorumClauses {
        let mut clauses = QuorumClauses::new();
        for list in owners.lists() {
            let previous = clauses.len();
            let mut add = |owners: &OwnerList, scope: QuorumScope, datacenter| {
                clauses.extend(self.clause(owners, scope, datacenter));
            };
            add(list, QuorumScope::Global, None);
            let mut datacenters = DatacenterSet::EMPTY;
            for threshold in [self.acks, self.owners, self.durable] {
                datacenters = datacenters.union(match threshold.scope {
                    QuorumScope::Global => continue,
                    QuorumScope::Local(id) => DatacenterSet::only(id),
                    QuorumScope::Each => list.datacenters(),
                });
            }
            for id in datacenters.iter() {
                add(&list.in_datacenter(id), QuorumScope::Local(id), Some(id));
            }
            if clauses.len() == previous && self.acks.total > 0 {
                // The bucket has no owners in this set, which must not count as a quorum.
                let owners = OwnerSet::new();
                let acks = self.acks.total;
                clauses.push(QuorumClause {
                    owners,
                    datacenter: None,
                    acks,
                    owner_acks: 0,
                    durable: 0,
                });
            }
        }
        clauses
    }

    /// Returns the clause for all owners or for those of one datacenter, if it needs any response.
    fn clause(
        &self,
        owners: &OwnerList,
        scope: QuorumScope,
        datacenter: Option<DatacenterId>,
    ) -> Option<QuorumClause> {
        let needed = |threshold: Threshold| {
            let applies = threshold.scope == scope
                || (threshold.scope == QuorumScope::Each && datacenter.is_some());
            if applies { threshold.size.of(owners.count()) } else { 0 }
        };
        let acks = needed(self.acks);
        let owner_acks = needed(self.owners);
        let durable = needed(self.durable);
        let acks = acks.max(owner_acks).max(durable);
        let owners = (acks > 0).then(|| OwnerSet::from(&owners[..]))?;
        Some(QuorumClause { owners, datacenter, acks, owner_acks, durable })
    }
}
