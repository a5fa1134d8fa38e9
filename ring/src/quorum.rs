//! Quorum parameters of a request.
//!
//! The caller supplies a [`QuorumRequest`], usually empty. [`Quorum::new`] derives the defaults
//! from the bucket's N and rejects unsatisfiable settings before anything is sent, so a [`Quorum`]
//! is always valid.
//!
//! ```text
//!  n       participating owners       1..=N   default N
//!  r       responses a read needs     1..=n   default a majority of n
//!  w       acks a write needs         1..=n   default a majority of n
//!  pr      responses from owners      0..=r   default 0; r if strict
//!  pw      acks from owners           0..=w   default 0; w if strict
//!  dw      acks that are fsynced      0..=w   default w
//!  sloppy  fallbacks are allowed              default true
//! ```
//!
//! A sloppy quorum lets fallbacks substitute for unreachable owners. This improves availability but
//! weakens the guarantee: only `pr` or `pw` of the responses are certain to come from owners. A
//! bucket applies [`Quorum::counting_owners`] to the levels that it or the request has named.
//!
//! With several datacenters, [`Quorum::resolve`] gives each level a scope, and a request must meet
//! the resulting [`QuorumClause`]s.

use std::{num::NonZeroU8, str::FromStr};

use derive_more::Display;
use serde::{Deserialize, Serialize};

use self::QuorumScope::{Each, Global, Local};
use crate::{
    Datacenter, DatacenterId, DatacenterSet, NodeId, OwnerList, PartitionOwners, Replication,
    Transition, View,
};

mod clauses;

pub use clauses::{
    QuorumClause, QuorumClauses, QuorumRequirements, QuorumScope, QuorumSize, Threshold,
};

/// The quorum settings requested by a caller. [`Quorum::new`] fills in the defaults.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(default)]
pub struct QuorumRequest {
    /// The number of participating owners, counted from the first. Defaults to the bucket's N.
    pub n: Option<u8>,
    /// The number of responses that a read needs. Defaults to a majority of n.
    pub r: Option<ConsistencyLevel>,
    /// The number of acks that a write needs. Defaults to a majority of n.
    pub w: Option<ConsistencyLevel>,
    /// The number of read responses that must come from owners. Defaults to 0.
    pub pr: Option<ConsistencyLevel>,
    /// The number of write acks that must come from owners. Defaults to 0.
    pub pw: Option<ConsistencyLevel>,
    /// The number of write acks that must be fsynced. Defaults to w. A lower value is faster, but a
    /// cluster-wide power failure may lose the write.
    pub dw: Option<ConsistencyLevel>,
    /// Whether fallbacks may substitute for unreachable owners. By default they may, unless the
    /// level [is named](ConsistencyLevel::is_named). If false, all responses come from owners, so
    /// pr = r and pw = w.
    pub sloppy: Option<bool>,
    /// The datacenter to which local levels refer. It is part of the request, so that failover to
    /// a coordinator in another datacenter cannot change the quorum.
    pub datacenter: Option<Datacenter>,
}

/// The levels of a request that count only owners, although it is not strict as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnerLevels {
    /// True if r counts only owners.
    pub r: bool,
    /// True if w counts only owners.
    pub w: bool,
}

/// Validated quorum settings: 1 ≤ r ≤ n, 1 ≤ w ≤ n, pr ≤ r, pw ≤ w and dw ≤ w. In a strict quorum,
/// pr = r and pw = w.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "UncheckedQuorum")]
pub struct Quorum {
    n: u8,
    replicas: u8,
    /// The number of participating owners in the datacenter to which local levels refer, or 0.
    local_replicas: u8,
    r: Threshold,
    w: Threshold,
    pr: Threshold,
    pw: Threshold,
    dw: Threshold,
    sloppy: bool,
}

impl Quorum {
    /// Applies the defaults and validates the settings for a bucket with `bucket_n` replicas in one
    /// datacenter, where a local level equals the corresponding global one. A caller that has a
    /// view uses [`Quorum::resolve`].
    pub fn new(request: &QuorumRequest, bucket_n: u8) -> Result<Quorum, QuorumError> {
        let n = NonZeroU8::new(request.n.unwrap_or(bucket_n)).ok_or(QuorumError::ZeroN)?;
        if n.get() > bucket_n {
            return Err(QuorumError::NAboveBucket { n: n.get(), bucket_n });
        }
        let count = |level: ConsistencyLevel| Threshold::count(level.resolve(n));
        let w = count(request.w.unwrap_or(ConsistencyLevel::Quorum));
        Quorum {
            n: n.get(),
            replicas: n.get(),
            local_replicas: 0,
            r: count(request.r.unwrap_or(ConsistencyLevel::Quorum)),
            w,
            pr: request.pr.map_or(Threshold::ZERO, count),
            pw: request.pw.map_or(Threshold::ZERO, count),
            dw: request.dw.map_or(w, count),
            sloppy: request.sloppy.unwrap_or(true),
        }
        .validated()
    }

    /// Checks the totals against each other, and raises pr and pw in a strict quorum.
    fn validated(self) -> Result<Quorum, QuorumError> {
        let n = self.replicas;
        let r = self.r();
        let w = self.w();
        let pr = self.pr();
        let pw = self.pw();
        let dw = self.dw();
        let violations = [
            (self.n == 0, QuorumError::ZeroN),
            (r == 0, QuorumError::ZeroR),
            (w == 0, QuorumError::ZeroW),
            (r > n, QuorumError::RAboveN { r, n }),
            (w > n, QuorumError::WAboveN { w, n }),
            (pr > r, QuorumError::PrAboveR { pr, r }),
            (pw > w, QuorumError::PwAboveW { pw, w }),
            (dw > w, QuorumError::DwAboveW { dw, w }),
        ];
        if let Some((_, error)) = violations.into_iter().find(|(is_violated, _)| *is_violated) {
            return Err(error);
        }
        if !self.sloppy {
            return self.counting_owners(OwnerLevels { r: true, w: true });
        }
        Ok(self)
    }

    /// Raises pr to r and pw to w for the selected levels. With both, the quorum is strict.
    ///
    /// # Errors
    /// Raising pr or pw would drop a requirement that r or w does not imply.
    pub fn counting_owners(mut self, levels: OwnerLevels) -> Result<Quorum, QuorumError> {
        let raise = |part: Threshold, whole: Threshold| {
            let is_implied = part.scope == whole.scope
                || matches!((part.scope, part.size), (Global, QuorumSize::Count(_)))
                || whole.scope == Each
                || whole.size == QuorumSize::All;
            if is_implied { Ok(whole) } else { Err(QuorumError::MixedScopes) }
        };
        if levels.r {
            self.pr = raise(self.pr, self.r)?;
        }
        if levels.w {
            self.pw = raise(self.pw, self.w)?;
        }
        self.sloppy &= !(levels.r && levels.w);
        Ok(self)
    }

    /// Validates the settings that do not depend on the bucket, so that a client can fail without a
    /// round trip.
    ///
    /// [`Quorum::new`] rejects everything that this function rejects, and possibly more.
    pub fn check(request: &QuorumRequest) -> Result<(), QuorumError> {
        if let Some(n) = request.n {
            // Every other rule compares with this n alone.
            return Quorum::new(request, n).map(drop);
        }
        let QuorumRequest { r, w, pr, pw, dw, .. } = *request;
        if r == Some(ConsistencyLevel::Count(0)) {
            return Err(QuorumError::ZeroR);
        }
        if w == Some(ConsistencyLevel::Count(0)) {
            return Err(QuorumError::ZeroW);
        }
        // `quorum` and `all` depend on n, so only explicit counts can be compared.
        let exceeding_counts = |part, total| match (part, total) {
            (Some(ConsistencyLevel::Count(part)), Some(ConsistencyLevel::Count(total)))
                if part > total =>
            {
                Some((part, total))
            }
            (_, _) => None,
        };
        if let Some((pr, r)) = exceeding_counts(pr, r) {
            return Err(QuorumError::PrAboveR { pr, r });
        }
        if let Some((pw, w)) = exceeding_counts(pw, w) {
            return Err(QuorumError::PwAboveW { pw, w });
        }
        if let Some((dw, w)) = exceeding_counts(dw, w) {
            return Err(QuorumError::DwAboveW { dw, w });
        }
        Ok(())
    }

    /// Returns the number of participating owners per datacenter.
    #[must_use]
    pub fn n(&self) -> u8 {
        self.n
    }

    /// Returns the number of participating owners in all datacenters together.
    #[must_use]
    pub fn replicas(&self) -> u8 {
        self.replicas
    }

    /// Returns the requirements of a read.
    #[must_use]
    pub fn read_requirements(&self) -> QuorumRequirements {
        QuorumRequirements { acks: self.r, owners: self.pr, durable: Threshold::ZERO }
    }

    /// Returns the requirements of a write.
    #[must_use]
    pub fn write_requirements(&self) -> QuorumRequirements {
        QuorumRequirements { acks: self.w, owners: self.pw, durable: self.dw }
    }

    /// Returns the number of responses that a read needs.
    #[must_use]
    pub fn r(&self) -> u8 {
        self.r.total
    }

    /// Returns the number of acks that a write needs.
    #[must_use]
    pub fn w(&self) -> u8 {
        self.w.total
    }

    /// Returns the number of read responses that must come from owners.
    #[must_use]
    pub fn pr(&self) -> u8 {
        self.pr.total
    }

    /// Returns the number of write acks that must come from owners.
    #[must_use]
    pub fn pw(&self) -> u8 {
        self.pw.total
    }

    /// Returns the number of write acks that must be fsynced.
    #[must_use]
    pub fn dw(&self) -> u8 {
        self.dw.total
    }

    /// Returns true if fallbacks may substitute for owners.
    #[must_use]
    pub fn sloppy(&self) -> bool {
        self.sloppy
    }
}

/// A consistency level: a replica count, either explicit or derived from n.
///
/// Parsed from `one`, `two`, `three`, `quorum`, `all`, `local-one`, `local-quorum`, `each-quorum`
/// or a decimal number.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display,
)]
#[display(rename_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum ConsistencyLevel {
    /// An explicit count. Zero is representable so that [`Quorum::new`] can report a specific
    /// error.
    Count(u8),
    /// A majority of the owners in all datacenters together.
    Quorum,
    /// All n owners.
    All,
    /// One owner in the request's datacenter.
    LocalOne,
    /// A majority of the owners in the request's datacenter.
    LocalQuorum,
    /// A majority of the owners in each datacenter.
    EachQuorum,
}

impl ConsistencyLevel {
    /// Returns true if the level is not a number. Such a level counts only owners, unless the
    /// request is explicitly sloppy.
    #[must_use]
    pub fn is_named(self) -> bool {
        !matches!(self, ConsistencyLevel::Count(_))
    }

    /// Returns true if the level refers to the request's datacenter.
    #[must_use]
    pub fn is_local(self) -> bool {
        matches!(self, ConsistencyLevel::LocalOne | ConsistencyLevel::LocalQuorum)
    }

    /// Returns the replica count for n owners in one datacenter. An explicit count is not capped at
    /// n.
    fn resolve(self, n: NonZeroU8) -> u8 {
        match self {
            ConsistencyLevel::Count(count) => count,
            ConsistencyLevel::LocalOne => 1,
            ConsistencyLevel::Quorum
            | ConsistencyLevel::LocalQuorum
            | ConsistencyLevel::EachQuorum => n.get() / 2 + 1,
            ConsistencyLevel::All => n.get(),
        }
    }
}

impl FromStr for ConsistencyLevel {
    type Err = LevelError;

    fn from_str(text: &str) -> Result<Self, LevelError> {
        match text.to_ascii_lowercase().replace('_', "-").as_str() {
            "one" => Ok(ConsistencyLevel::Count(1)),
            "two" => Ok(ConsistencyLevel::Count(2)),
            "three" => Ok(ConsistencyLevel::Count(3)),
            "quorum" => Ok(ConsistencyLevel::Quorum),
            "all" => Ok(ConsistencyLevel::All),
            "local-one" => Ok(ConsistencyLevel::LocalOne),
            "local-quorum" => Ok(ConsistencyLevel::LocalQuorum),
            "each-quorum" => Ok(ConsistencyLevel::EachQuorum),
            number if number.bytes().all(|byte| byte.is_ascii_digit()) => number
                .parse()
                .map(ConsistencyLevel::Count)
                .map_err(|_| LevelError { text: text.to_owned() }),
            _ => Err(LevelError { text: text.to_owned() }),
        }
    }
}

/// An error from parsing a consistency level.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid consistency level {text:?}: use a number from 1 to n, or one, two, three, quorum, \
     all, local-one, local-quorum or each-quorum"
)]
pub struct LevelError {
    /// The rejected input.
    pub text: String,
}

/// The reason why quorum settings are unsatisfiable. The request was not sent to any replica.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QuorumError {
    /// The request names a datacenter that the cluster does not have.
    #[error("unknown datacenter {name}; the cluster's datacenters are: {choices}")]
    UnknownDatacenter {
        /// The requested datacenter.
        name: Datacenter,
        /// The valid names, separated by commas.
        choices: String,
    },
    /// The request has a local level but names no datacenter.
    #[error("{level} requires the request to name its datacenter; use one of: {choices}")]
    NoDatacenter {
        /// The local level.
        level: ConsistencyLevel,
        /// The datacenters in which the level is available, separated by commas.
        choices: String,
    },
    /// The bucket has no replica in the request's datacenter.
    #[error(
        "{level} cannot be used in datacenter {name}, where the bucket has no replica; use \
         quorum, or one of these datacenters: {choices}"
    )]
    NoLocalReplica {
        /// The local level.
        level: ConsistencyLevel,
        /// The requested datacenter.
        name: Datacenter,
        /// The datacenters in which the level is available, separated by commas.
        choices: String,
    },
    /// The request's datacenter is being added to or removed from the cluster or the bucket.
    #[error(
        "{level} cannot be used in datacenter {name} while it is being added or removed; use \
         quorum, or one of these datacenters: {choices}"
    )]
    DatacenterNotServing {
        /// The local level.
        level: ConsistencyLevel,
        /// The requested datacenter.
        name: Datacenter,
        /// The datacenters in which the level is available, separated by commas.
        choices: String,
    },
    /// The request sets n for a bucket that several datacenters store.
    #[error(
        "n={n} cannot be used with a bucket that is stored in several datacenters \
         ({datacenters}); use local-one or local-quorum to restrict the request"
    )]
    NWithDatacenters {
        /// The requested n.
        n: u8,
        /// The bucket's datacenters, separated by commas.
        datacenters: String,
    },
    /// pr or pw refers to other owners than an r or w that counts only owners.
    #[error(
        "pr and pw must refer to the same datacenters as an r or w that is strict or named; omit \
         them, because every response already comes from an owner, or make the request sloppy"
    )]
    MixedScopes,
    /// n is 0.
    #[error("n=0: at least one owner must participate")]
    ZeroN,
    /// r is 0.
    #[error("r=0: a read needs at least one response")]
    ZeroR,
    /// w is 0.
    #[error("w=0: a write needs at least one ack (use dw=0 to avoid waiting for fsync)")]
    ZeroW,
    /// n exceeds the bucket's replication factor.
    #[error("n={n} is more than the bucket's N={bucket_n}: only N owners store its keys")]
    NAboveBucket {
        /// The requested n.
        n: u8,
        /// The bucket's replication factor.
        bucket_n: u8,
    },
    /// r exceeds n.
    #[error(
        "r={r} is more than n={n}: a read cannot require more responses than there are \
         participating owners"
    )]
    RAboveN {
        /// The requested r.
        r: u8,
        /// The number of participating owners.
        n: u8,
    },
    /// w exceeds n.
    #[error(
        "w={w} is more than n={n}: a write cannot require more acks than there are participating \
         owners"
    )]
    WAboveN {
        /// The requested w.
        w: u8,
        /// The number of participating owners.
        n: u8,
    },
    /// pr exceeds r.
    #[error(
        "pr={pr} is more than r={r}: pr counts the owners among the r responses; lower pr or raise \
         r"
    )]
    PrAboveR {
        /// The requested pr.
        pr: u8,
        /// The requested r.
        r: u8,
    },
    /// pw exceeds w.
    #[error(
        "pw={pw} is more than w={w}: pw counts the owners among the w acks; lower pw or raise w"
    )]
    PwAboveW {
        /// The requested pw.
        pw: u8,
        /// The requested w.
        w: u8,
    },
    /// dw exceeds w.
    #[error(
        "dw={dw} is more than w={w}: dw counts the fsynced acks among the w acks; lower dw or \
         raise w"
    )]
    DwAboveW {
        /// The requested dw.
        dw: u8,
        /// The requested w.
        w: u8,
    },
}

impl QuorumError {
    /// Returns true if the request's datacenter is the cause, rather than its levels.
    #[must_use]
    pub fn is_about_datacenter(&self) -> bool {
        matches!(
            self,
            QuorumError::UnknownDatacenter { .. }
                | QuorumError::NoDatacenter { .. }
                | QuorumError::NoLocalReplica { .. }
                | QuorumError::DatacenterNotServing { .. }
        )
    }
}

/// Deserialized quorum settings that have not been validated yet.
#[derive(Deserialize)]
#[serde(rename = "Quorum")]
struct UncheckedQuorum {
    n: u8,
    replicas: u8,
    #[serde(default)]
    local_replicas: u8,
    r: Threshold,
    w: Threshold,
    pr: Threshold,
    pw: Threshold,
    dw: Threshold,
    sloppy: bool,
}

impl TryFrom<UncheckedQuorum> for Quorum {
    type Error = QuorumError;

    fn try_from(unchecked: UncheckedQuorum) -> Result<Self, QuorumError> {
        let UncheckedQuorum { n, replicas, local_replicas, r, w, pr, pw, dw, sloppy } = unchecked;
        Quorum { n, replicas, local_replicas, r, w, pr, pw, dw, sloppy }.validated()
    }
}

// Decides which quorums intersect, and derives the reads that precede a write.
//
// Two requests must share an owner if and only if their totals exceed the number of owners, or
// their minimums within one datacenter exceed the number of owners there. Otherwise each can take
// its minimum in every datacenter and the remainder from the unused owners.

impl Threshold {
    /// Returns the level that names this threshold. A count within a datacenter other than 1 has no
    /// name and is returned as a count.
    #[must_use]
    pub fn level(self) -> ConsistencyLevel {
        match (self.scope, self.size) {
            (Global, QuorumSize::Majority) => ConsistencyLevel::Quorum,
            (Global, QuorumSize::All) => ConsistencyLevel::All,
            (Local(_), QuorumSize::Count(1)) => ConsistencyLevel::LocalOne,
            (Local(_), QuorumSize::Majority) => ConsistencyLevel::LocalQuorum,
            (Each, QuorumSize::Majority) => ConsistencyLevel::EachQuorum,
            _ => ConsistencyLevel::Count(self.total),
        }
    }

    /// Returns the number of these owners that must respond, in all datacenters together.
    #[must_use]
    pub fn needed_of(self, owners: &OwnerList) -> u8 {
        match self.scope {
            Global => self.size.of(owners.count()),
            Local(id) => self.needed_in(owners, id),
            Each => {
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
        if self.scope == Each || self.scope == Local(id) {
            self.size.of(owners.in_datacenter(id).count())
        } else {
            0
        }
    }
}

impl QuorumRequirements {
    /// Returns the datacenter to which the request is confined, or `None` if a response from any
    /// datacenter may be needed.
    #[must_use]
    pub fn local_datacenter(&self) -> Option<DatacenterId> {
        let Local(id) = self.acks.scope else { return None };
        let is_confined = |part: Threshold| part.total == 0 || part.scope == self.acks.scope;
        (is_confined(self.owners) && is_confined(self.durable)).then_some(id)
    }

    /// Returns true if the replicas in one datacenter can meet every clause on their own.
    #[must_use]
    pub fn can_be_met_in(&self, owners: PartitionOwners, id: DatacenterId) -> bool {
        let is_inside = |owner: &&NodeId| owners.datacenter_of(**owner) == Some(id);
        self.clauses(owners).iter().all(|clause| {
            clause.owners.iter().filter(is_inside).count() >= usize::from(clause.acks)
        })
    }
}

impl Quorum {
    /// Returns the read that precedes a removal without a context. It is large enough to overlap
    /// every write at this quorum's w, and at least as large as r. It is strict if the request
    /// requires any response from an owner.
    ///
    /// Unless `is_r_explicit`, r is ignored if it would make a local removal wait for another
    /// datacenter, or a global one depend on the request's datacenter.
    #[must_use]
    pub fn read_before_removal(&self, is_r_explicit: bool) -> Quorum {
        let Quorum { r, w, .. } = *self;
        let owners = self.owners_in(w.scope);
        let sized = |size: QuorumSize| Threshold { size, total: size.of(owners), ..w };
        let overlap = match w.size {
            QuorumSize::Majority => w,
            QuorumSize::All => sized(QuorumSize::Count(1)),
            QuorumSize::Count(count) => sized(QuorumSize::AllBut(count.saturating_sub(1))),
            QuorumSize::AllBut(spare) => sized(QuorumSize::Count(spare.saturating_add(1))),
        };
        let least = match w.size {
            _ if r.scope == w.scope || is_r_explicit => r,
            _ if (r.scope, w.scope) == (Each, Global) => r,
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
        if self.sloppy && self.pr() == 0 && self.pw() == 0 && r == pr {
            return Quorum { r, ..*self };
        }
        Quorum { r, pr, sloppy: false, ..*self }
    }

    /// Returns the read that precedes a change of an expiry time without a context. It is that of a
    /// removal, but always strict.
    #[must_use]
    pub fn read_before_expiry_change(&self, is_r_explicit: bool) -> Quorum {
        Quorum { sloppy: false, ..*self }.read_before_removal(is_r_explicit)
    }

    /// Returns the write of a change of an expiry time: a strict one that reaches w, and at least a
    /// majority of the owners to which w refers.
    #[must_use]
    pub fn write_of_expiry_change(&self) -> Quorum {
        let majority = QuorumSize::Majority.of(self.owners_in(self.w.scope));
        let w = if self.w() < majority {
            Threshold { size: QuorumSize::Majority, total: majority, ..self.w }
        } else {
            self.w
        };
        let dw = if self.dw == self.w { w } else { self.dw };
        // A pw of another scope applies in addition, because all acks come from owners.
        let pw = if self.pw() == 0 || self.pw.scope == w.scope { w } else { self.pw };
        Quorum { w, pw, dw, sloppy: false, ..*self }
    }

    /// Returns the number of participating owners to which a scope refers.
    fn owners_in(&self, scope: QuorumScope) -> u8 {
        match scope {
            Local(_) => self.local_replicas,
            Global | Each => self.replicas,
        }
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
            scope @ Local(_) => Threshold { scope, ..one },
            Global | Each => one,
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
            (Local(one), Local(other)) if one == other => {
                (read.total, write.total, self.local_replicas)
            }
            (Local(_), Each) => {
                (read.total, write.size.of(self.local_replicas), self.local_replicas)
            }
            (Each, Local(_)) => {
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
            scope @ Local(_) if pw.scope == scope && dw.scope == scope => {
                Threshold { scope, ..Threshold::count(both) }
            }
            _ => Threshold::count(both),
        }
    }

    /// Returns true if this threshold counts only owners in one datacenter, and the bucket also has
    /// owners elsewhere.
    pub(crate) fn is_confined(&self, threshold: Threshold) -> bool {
        matches!(threshold.scope, Local(_)) && self.local_replicas < self.replicas
    }
}

// Resolves consistency levels for a cluster with several datacenters.

impl Quorum {
    /// Applies the defaults and validates the settings for a bucket in this view.
    ///
    /// r and w default to `local-quorum` if the bucket is stored in several datacenters and the
    /// request's datacenter is one of them, and to `quorum` otherwise. While that datacenter is
    /// being added or removed, r defaults to `each-quorum`, so that its clients still see the
    /// writes that they made at `local-quorum`. A number given for pr, pw or dw counts among the
    /// owners to which r or w refers.
    ///
    /// # Errors
    /// The datacenter is unknown, a local level has no replicas, or the counts are unsatisfiable.
    pub fn resolve(
        request: &QuorumRequest,
        view: &View,
        replication: Replication,
    ) -> Result<Quorum, QuorumError> {
        Quorum::resolve_during(request, view, Transition::settled(replication), replication)
    }

    /// Like [`Quorum::resolve`], for a bucket that may be in an unfinished alteration. `stored` is
    /// its replication in the request's partition, or the wider one while that moves.
    ///
    /// Whatever the partition, numbers must fit the narrower replication, and a datacenter that the
    /// bucket enters or leaves is treated like one that is being added or removed.
    ///
    /// # Errors
    /// See [`Quorum::resolve`].
    pub fn resolve_during(
        request: &QuorumRequest,
        view: &View,
        transition: Transition,
        stored: Replication,
    ) -> Result<Quorum, QuorumError> {
        if !transition.is_settled() {
            Quorum::by_name(request, view, transition, transition.narrower())?;
        } else if view.datacenters().len() == 1 {
            named_datacenter(request, view)?;
            return Quorum::new(request, stored.n);
        }
        Quorum::by_name(request, view, transition, stored)
    }

    /// Like [`Quorum::resolve_during`], but never reduces a named level to a count, and compares
    /// numbers only with `stored`.
    ///
    /// # Errors
    /// See [`Quorum::resolve`].
    pub fn by_name(
        request: &QuorumRequest,
        view: &View,
        transition: Transition,
        stored: Replication,
    ) -> Result<Quorum, QuorumError> {
        let local = named_datacenter(request, view)?;
        Resolver { view, transition, replication: stored, local }.resolve(request)
    }
}

/// Returns the ID of the datacenter that a request names, if any.
fn named_datacenter(
    request: &QuorumRequest,
    view: &View,
) -> Result<Option<DatacenterId>, QuorumError> {
    let known = |name| {
        view.datacenter_id(name).ok_or_else(|| QuorumError::UnknownDatacenter {
            name,
            choices: view.datacenter_names(view.populated_datacenters()),
        })
    };
    request.datacenter.map(known).transpose()
}

struct Resolver<'a> {
    view: &'a View,
    /// Determines the datacenters in which levels are available.
    transition: Transition,
    /// Determines the totals.
    replication: Replication,
    /// The datacenter that the request names.
    local: Option<DatacenterId>,
}

impl Resolver<'_> {
    /// Returns the datacenters that store the bucket or soon will.
    fn datacenters(&self) -> DatacenterSet {
        self.view.populated_datacenters().intersection(self.transition.wider().datacenters)
    }

    /// Resolves a request. Named levels are not reduced to counts, even for a bucket in one
    /// datacenter, because the number of owners changes while replicas are added or removed.
    fn resolve(mut self, request: &QuorumRequest) -> Result<Quorum, QuorumError> {
        use ConsistencyLevel::{EachQuorum, LocalQuorum};
        let is_spread = self.datacenters().len() > 1;
        if !is_spread {
            self.local = self.local.or(self.datacenters().iter().next());
        }
        if let Some(n) = request.n {
            if is_spread {
                let datacenters = self.view.datacenter_names(self.datacenters());
                return Err(QuorumError::NWithDatacenters { n, datacenters });
            }
            for level in [request.r, request.w, request.pr, request.pw, request.dw] {
                level.map(|level| self.threshold(level)).transpose()?;
            }
            return Quorum::new(request, self.view.replica_count(self.replication).max(1));
        }
        let (default_r, default_w) = match self.local.filter(|_| is_spread) {
            Some(id) if self.choices().contains(id) => (LocalQuorum, LocalQuorum),
            Some(id) if self.datacenters().contains(id) => (EachQuorum, ConsistencyLevel::Quorum),
            Some(_) | None => (ConsistencyLevel::Quorum, ConsistencyLevel::Quorum),
        };
        let default = |parts: [Option<ConsistencyLevel>; 2], usual| {
            parts
                .into_iter()
                .flatten()
                .find(|level| matches!(level, ConsistencyLevel::Quorum | EachQuorum))
                .unwrap_or(usual)
        };
        let r = self.threshold(request.r.unwrap_or(default([request.pr, None], default_r)))?;
        let w =
            self.threshold(request.w.unwrap_or(default([request.pw, request.dw], default_w)))?;
        let part = |level: Option<ConsistencyLevel>, whole: Threshold, unset: Threshold| match (
            level,
            whole.scope,
        ) {
            (None, _) => Ok(unset),
            (Some(ConsistencyLevel::Count(count @ 1..)), scope @ Local(_)) => {
                Ok(Threshold { scope, ..Threshold::count(count) })
            }
            (Some(level), _) => self.threshold(level),
        };
        Quorum {
            n: self.replication.n,
            replicas: self.view.replica_count(self.replication),
            local_replicas: self.local.map_or(0, |id| self.owners_in(id)),
            r,
            w,
            pr: part(request.pr, r, Threshold::ZERO)?,
            pw: part(request.pw, w, Threshold::ZERO)?,
            dw: part(request.dw, w, w)?,
            sloppy: request.sloppy.unwrap_or(true),
        }
        .validated()
    }

    fn threshold(&self, level: ConsistencyLevel) -> Result<Threshold, QuorumError> {
        let (scope, size) = match level {
            ConsistencyLevel::Count(count) => return Ok(Threshold::count(count)),
            ConsistencyLevel::Quorum => (Global, QuorumSize::Majority),
            ConsistencyLevel::All => (Global, QuorumSize::All),
            ConsistencyLevel::LocalOne => {
                (Local(self.local_datacenter(level)?), QuorumSize::Count(1))
            }
            ConsistencyLevel::LocalQuorum => {
                (Local(self.local_datacenter(level)?), QuorumSize::Majority)
            }
            ConsistencyLevel::EachQuorum => (Each, QuorumSize::Majority),
        };
        let total = match scope {
            Global => size.of(self.view.replica_count(self.replication)),
            Local(id) => size.of(self.owners_in(id)),
            Each => {
                let counts = self.datacenters().iter().map(|id| self.owners_in(id));
                counts.filter(|owners| *owners > 0).map(|owners| size.of(owners)).sum()
            }
        };
        Ok(Threshold { scope, size, total })
    }

    /// Returns the number of the bucket's owners in a datacenter once all moves have completed.
    fn owners_in(&self, id: DatacenterId) -> u8 {
        let datacenters = self.replication.datacenters.intersection(DatacenterSet::only(id));
        self.view.replica_count(Replication { datacenters, ..self.replication })
    }

    /// Returns the datacenters in which local levels are available for the bucket.
    fn choices(&self) -> DatacenterSet {
        self.view.serving_datacenters().intersection(self.transition.narrower().datacenters)
    }

    /// Returns the datacenter to which a local level refers.
    fn local_datacenter(&self, level: ConsistencyLevel) -> Result<DatacenterId, QuorumError> {
        if let Some(id) = self.local.filter(|id| self.choices().contains(*id)) {
            return Ok(id);
        }
        let choices = self.view.datacenter_names(self.choices());
        let Some((id, name)) = self.local.and_then(|id| Some((id, self.view.datacenter_name(id)?)))
        else {
            return Err(QuorumError::NoDatacenter { level, choices });
        };
        Err(if self.datacenters().contains(id) {
            QuorumError::DatacenterNotServing { level, name, choices }
        } else {
            QuorumError::NoLocalReplica { level, name, choices }
        })
    }
}
