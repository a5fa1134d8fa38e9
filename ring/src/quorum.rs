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
//! weakens the guarantee: only `pr` or `pw` of the responses are certain to come from owners.
//!
//! With several datacenters, [`Quorum::resolve`] gives each level a scope, and a request must meet
//! the resulting [`QuorumClause`]s.

use std::fmt;
use std::num::NonZeroU8;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Datacenter;

mod clauses;
mod overlap;
mod resolve;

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
    /// Whether fallbacks may substitute for unreachable owners. Defaults to true. If false, all
    /// responses come from owners, so pr = r and pw = w.
    pub sloppy: Option<bool>,
    /// The datacenter to which local levels refer. It is part of the request, so that failover to
    /// a coordinator in another datacenter cannot change the quorum.
    pub datacenter: Option<Datacenter>,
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
    fn validated(mut self) -> Result<Quorum, QuorumError> {
        let (n, r, w) = (self.replicas, self.r(), self.w());
        let (pr, pw, dw) = (self.pr(), self.pw(), self.dw());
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
            // Raising pr or pw must not drop a requirement that r or w does not imply.
            let is_implied = |part: Threshold, whole: Threshold| {
                part.scope == whole.scope
                    || matches!(
                        (part.scope, part.size),
                        (QuorumScope::Global, QuorumSize::Count(_))
                    )
                    || whole.scope == QuorumScope::Each
                    || whole.size == QuorumSize::All
            };
            if !is_implied(self.pr, self.r) || !is_implied(self.pw, self.w) {
                return Err(QuorumError::MixedScopes);
            }
            (self.pr, self.pw) = (self.r, self.w);
        }
        Ok(self)
    }

    /// Validates the settings that do not depend on the bucket, so that a client can fail without a
    /// round trip.
    ///
    /// [`Quorum::new`] rejects everything that this function rejects, and possibly more.
    pub fn check(request: &QuorumRequest) -> Result<(), QuorumError> {
        if let Some(n) = request.n {
            // Every other rule compares with this n alone.
            return Quorum::new(request, n).map(|_| ());
        }
        let QuorumRequest { n: _, r, w, pr, pw, dw, sloppy: _, datacenter: _ } = *request;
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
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

impl fmt::Display for ConsistencyLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConsistencyLevel::Count(count) => write!(f, "{count}"),
            ConsistencyLevel::Quorum => f.write_str("quorum"),
            ConsistencyLevel::All => f.write_str("all"),
            ConsistencyLevel::LocalOne => f.write_str("local-one"),
            ConsistencyLevel::LocalQuorum => f.write_str("local-quorum"),
            ConsistencyLevel::EachQuorum => f.write_str("each-quorum"),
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
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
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
    /// The request's datacenter is being added or removed.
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
    /// In a strict request, pr or pw refers to other owners than r or w.
    #[error(
        "pr and pw of a strict request must refer to the same datacenters as r and w; omit them, \
         because every response already comes from an owner"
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
