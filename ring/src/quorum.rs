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

use std::fmt;
use std::num::NonZeroU8;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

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
}

/// Validated quorum settings: 1 ≤ r ≤ n, 1 ≤ w ≤ n, pr ≤ r, pw ≤ w and dw ≤ w. In a strict quorum,
/// pr = r and pw = w.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "UncheckedQuorum")]
pub struct Quorum {
    n: NonZeroU8,
    r: NonZeroU8,
    w: NonZeroU8,
    pr: u8,
    pw: u8,
    dw: u8,
    sloppy: bool,
}

impl Quorum {
    /// Applies the defaults and validates the settings for a bucket with `bucket_n` replicas.
    pub fn new(request: &QuorumRequest, bucket_n: u8) -> Result<Quorum, QuorumError> {
        let n = NonZeroU8::new(request.n.unwrap_or(bucket_n)).ok_or(QuorumError::ZeroN)?;
        if n.get() > bucket_n {
            return Err(QuorumError::NAboveBucket { n: n.get(), bucket_n });
        }
        let r = NonZeroU8::new(request.r.unwrap_or(ConsistencyLevel::Quorum).resolve(n))
            .ok_or(QuorumError::ZeroR)?;
        let w = NonZeroU8::new(request.w.unwrap_or(ConsistencyLevel::Quorum).resolve(n))
            .ok_or(QuorumError::ZeroW)?;
        let sloppy = request.sloppy.unwrap_or(true);
        let at_least = |level: Option<ConsistencyLevel>| level.map_or(0, |level| level.resolve(n));
        let (mut pr, mut pw) = (at_least(request.pr), at_least(request.pw));
        let dw = request.dw.map_or(w.get(), |level| level.resolve(n));
        if r > n {
            return Err(QuorumError::RAboveN { r: r.get(), n: n.get() });
        }
        if w > n {
            return Err(QuorumError::WAboveN { w: w.get(), n: n.get() });
        }
        if pr > r.get() {
            return Err(QuorumError::PrAboveR { pr, r: r.get() });
        }
        if pw > w.get() {
            return Err(QuorumError::PwAboveW { pw, w: w.get() });
        }
        if dw > w.get() {
            return Err(QuorumError::DwAboveW { dw, w: w.get() });
        }
        if !sloppy {
            (pr, pw) = (r.get(), w.get());
        }
        Ok(Quorum { n, r, w, pr, pw, dw, sloppy })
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
        let QuorumRequest { n: _, r, w, pr, pw, dw, sloppy: _ } = *request;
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

    /// Returns the number of participating owners.
    #[must_use]
    pub fn n(&self) -> u8 {
        self.n.get()
    }

    /// Returns the number of responses that a read needs.
    #[must_use]
    pub fn r(&self) -> u8 {
        self.r.get()
    }

    /// Returns the number of acks that a write needs.
    #[must_use]
    pub fn w(&self) -> u8 {
        self.w.get()
    }

    /// Returns the number of read responses that must come from owners.
    #[must_use]
    pub fn pr(&self) -> u8 {
        self.pr
    }

    /// Returns the number of write acks that must come from owners.
    #[must_use]
    pub fn pw(&self) -> u8 {
        self.pw
    }

    /// Returns the number of write acks that must be fsynced.
    #[must_use]
    pub fn dw(&self) -> u8 {
        self.dw
    }

    /// Returns true if fallbacks may substitute for owners.
    #[must_use]
    pub fn sloppy(&self) -> bool {
        self.sloppy
    }
}

/// A consistency level: a replica count, either explicit or derived from n.
///
/// Parsed from `one`, `two`, `three`, `quorum`, `all` or a decimal number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConsistencyLevel {
    /// An explicit count. Zero is representable so that [`Quorum::new`] can report a specific
    /// error.
    Count(u8),
    /// The majority: n / 2 + 1.
    Quorum,
    /// All n owners.
    All,
}

impl ConsistencyLevel {
    /// Returns the replica count for n owners. An explicit count is not capped at n.
    fn resolve(self, n: NonZeroU8) -> u8 {
        match self {
            ConsistencyLevel::Count(count) => count,
            ConsistencyLevel::Quorum => n.get() / 2 + 1,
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
        }
    }
}

impl FromStr for ConsistencyLevel {
    type Err = LevelError;

    fn from_str(text: &str) -> Result<Self, LevelError> {
        match text.to_ascii_lowercase().as_str() {
            "one" => Ok(ConsistencyLevel::Count(1)),
            "two" => Ok(ConsistencyLevel::Count(2)),
            "three" => Ok(ConsistencyLevel::Count(3)),
            "quorum" => Ok(ConsistencyLevel::Quorum),
            "all" => Ok(ConsistencyLevel::All),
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
    "invalid consistency level {text:?}: use a number from 1 to n, or one, two, three, quorum or \
     all"
)]
pub struct LevelError {
    /// The rejected input.
    pub text: String,
}

/// The reason why quorum settings are unsatisfiable. The request was not sent to any replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum QuorumError {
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

/// Deserialized quorum settings that have not been validated yet.
#[derive(Deserialize)]
#[serde(rename = "Quorum")]
struct UncheckedQuorum {
    n: u8,
    r: u8,
    w: u8,
    pr: u8,
    pw: u8,
    dw: u8,
    sloppy: bool,
}

impl TryFrom<UncheckedQuorum> for Quorum {
    type Error = QuorumError;

    fn try_from(unchecked: UncheckedQuorum) -> Result<Self, QuorumError> {
        let UncheckedQuorum { n, r, w, pr, pw, dw, sloppy } = unchecked;
        let count = |count| Some(ConsistencyLevel::Count(count));
        let request = QuorumRequest {
            n: Some(n),
            r: count(r),
            w: count(w),
            pr: count(pr),
            pw: count(pw),
            dw: count(dw),
            sloppy: Some(sloppy),
        };
        Quorum::new(&request, n)
    }
}
