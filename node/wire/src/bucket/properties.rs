//! Bucket properties: request defaults and value size limits.
//!
//! Unlike the kind and N, properties can change at any time. A node that has not yet received a
//! change keeps using the old values. This is safe because properties only supply defaults for
//! requests and never affect the correctness of stored data.

use std::collections::BTreeMap;

use atoll_antientropy::Kind;
use atoll_ring::{ConsistencyLevel, OwnerLevels, Quorum, QuorumError, QuorumRequest, REPLICAS_MAX};
use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::{DefinitionError, Goals};
use crate::{
    ReadRepairMode,
    limits::{
        ELEMENTS_MAX, NO_STALENESS_BOUND, STALENESS_MS_MAX, TIMEOUT_MS_MAX, TTL_MS_MAX,
        VALUE_BYTES_MAX,
    },
};

/// The mutable settings of a bucket. `None` selects the built-in default.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Properties {
    /// The number of responses that a read needs. Default: a majority of n, or `local-quorum`.
    pub r: Option<ConsistencyLevel>,
    /// The number of acknowledgements that a write needs. Default: as for `r`.
    pub w: Option<ConsistencyLevel>,
    /// The number of read responses that must come from owners. Default: 0.
    pub pr: Option<ConsistencyLevel>,
    /// The number of write acknowledgements that must come from owners. Default: 0.
    pub pw: Option<ConsistencyLevel>,
    /// The number of write acknowledgements that must be fsynced. Default: all.
    pub dw: Option<ConsistencyLevel>,
    /// Whether fallbacks may substitute for owners (sloppy quorum). Default: only for a level that
    /// is a number or unset. It has no effect on a level that a request names.
    pub sloppy: Option<bool>,
    /// The read repair mode. Default: `async`.
    pub repair: Option<ReadRepairMode>,
    /// The request timeout in milliseconds, 1 to 60,000. Default: 1,000.
    pub timeout_ms: Option<u32>,
    /// The time to live in milliseconds, from 1 ms to 100 years. It applies only to values
    /// written after it is set. Default: no expiry.
    pub ttl_ms: Option<u64>,
    /// The maximum value size, from 1 byte to 1 MiB (the frame limit). Existing values may be
    /// larger. Default: 1 MiB.
    pub value_bytes_max: Option<u32>,
    /// The maximum number of set elements or map fields, 1 to 1,000. Default: 1,000.
    pub elements_max: Option<u16>,
    /// The compression of records above 256 bytes on disk. It applies only to values written after
    /// it is set. Default: LZ4.
    pub compression: Option<Compression>,
    /// The time in milliseconds within which a consumer of the change feed must catch up, from one
    /// second to 365 days. The names of deleted rows are kept that long. Default: 24 hours.
    pub feed_retention_ms: Option<u64>,
    /// The staleness bound in milliseconds, from 1 ms to 24 hours, of the reads that choose neither
    /// a bound nor a level. Default: no bound.
    pub max_staleness_ms: Option<u32>,
    /// The goals with which the nodes compare the bucket's traffic. A nested struct cannot gain
    /// fields on the wire, so the registry entry and the bucket change append them.
    #[serde(skip)]
    pub goals: Option<Goals>,
}

/// The algorithm that compresses the records of a bucket on disk.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display,
)]
pub enum Compression {
    /// The LZ4 block format. A record that shrinks by less than an eighth is stored uncompressed.
    #[display("lz4")]
    Lz4,
    /// No compression, which saves CPU time for values that are already compressed or encrypted.
    #[display("none")]
    None,
}

impl std::str::FromStr for Compression {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "lz4" => Ok(Compression::Lz4),
            "none" => Ok(Compression::None),
            _ => Err("expected lz4 or none"),
        }
    }
}

impl Properties {
    /// Validates the properties for a bucket of the given kind. The number of owners changes with
    /// the cluster, so [`Definition::check_levels`](super::Definition::check_levels) compares the
    /// levels with it.
    ///
    /// # Errors
    /// Returns the rule that the properties violate.
    pub fn check(&self, kind: Kind) -> Result<(), DefinitionError> {
        Quorum::check(&self.quorum())?;
        let r = self.r;
        let w = self.w;
        Quorum::new(&QuorumRequest { r, w, ..QuorumRequest::default() }, REPLICAS_MAX)?;
        if kind == Kind::Strong
            && (self.quorum() != QuorumRequest::default()
                || self.repair.is_some()
                || self.max_staleness_ms.is_some()
                || self.goals.is_some())
        {
            return Err(DefinitionError::LevelsOnStrongBucket);
        }
        if self.max_staleness_ms.is_some_and(|ms| !(1..=STALENESS_MS_MAX).contains(&ms)) {
            return Err(DefinitionError::Staleness);
        }
        if self.goals.is_some_and(|goals| !goals.is_valid()) {
            return Err(DefinitionError::Goals);
        }
        if let Some(ms) = self.timeout_ms
            && (ms == 0 || ms > TIMEOUT_MS_MAX)
        {
            return Err(DefinitionError::Timeout { ms });
        }
        if self.ttl_ms == Some(0) {
            return Err(DefinitionError::TtlZero);
        }
        if self.ttl_ms > Some(TTL_MS_MAX) {
            return Err(DefinitionError::TtlTooLong);
        }
        if self.feed_retention_ms.is_some_and(|ms| !crate::feed::RETENTIONS_MS.contains(&ms)) {
            return Err(DefinitionError::Retention);
        }
        if let Some(bytes) = self.value_bytes_max
            && (bytes == 0 || bytes as usize > VALUE_BYTES_MAX)
        {
            return Err(DefinitionError::ValueBytes { bytes });
        }
        match (self.elements_max, kind) {
            (None, _) => Ok(()),
            (Some(elements), _) if elements == 0 || elements > ELEMENTS_MAX => {
                Err(DefinitionError::Elements { elements })
            }
            (Some(_), Kind::Set | Kind::Map) => Ok(()),
            (Some(_), _) => Err(DefinitionError::ElementsUnsupported { kind }),
        }
    }

    /// Returns the quorum settings of these properties.
    pub(super) fn quorum(&self) -> QuorumRequest {
        let Properties { r, w, pr, pw, dw, sloppy, .. } = *self;
        QuorumRequest { n: None, r, w, pr, pw, dw, sloppy, datacenter: None }
    }

    /// Returns `request` with its unset fields filled in from these properties, for a bucket with
    /// `bucket_n` replicas in one datacenter. A caller that has a view uses
    /// [`Definition::quorum`](super::Definition::quorum).
    ///
    /// Explicit request settings take precedence. A bucket default that exceeds the request's bound
    /// (`pr` above r, `pw` or `dw` above w, r or w above a smaller n) is lowered to that bound.
    ///
    /// The result states which levels count only owners, so it has the same meaning with and
    /// without these properties.
    #[must_use]
    pub fn fill(&self, request: &QuorumRequest, bucket_n: u8) -> QuorumRequest {
        let (mut filled, resolved) = self.resolve(request, |filled| Quorum::new(filled, bucket_n));
        let Ok(quorum) = resolved else { return filled };
        let owner_levels = self.owner_levels(request);
        if owner_levels.r {
            filled.pr = filled.r;
        }
        if owner_levels.w {
            filled.pw = filled.w.or(Some(ConsistencyLevel::Count(quorum.w())));
        }
        let is_named = |level: Option<ConsistencyLevel>| level.is_some_and(|it| it.is_named());
        let has_sloppy_name = (is_named(filled.r) && !owner_levels.r)
            || ((is_named(filled.w) || is_named(filled.dw)) && !owner_levels.w);
        if has_sloppy_name || !quorum.sloppy() {
            filled.sloppy = Some(quorum.sloppy());
        }
        filled
    }

    /// Returns the levels of a request that count only owners because they are named. The request's
    /// `sloppy` exempts every level, and the bucket's only those that the bucket supplies. A named
    /// `dw` also makes `w` count only owners.
    pub fn owner_levels(&self, request: &QuorumRequest) -> OwnerLevels {
        let counts_owners = |requested: Option<ConsistencyLevel>, default| {
            let sloppy = request.sloppy.or(self.sloppy.filter(|_| requested.is_none()));
            sloppy != Some(true) && requested.or(default).is_some_and(ConsistencyLevel::is_named)
        };
        OwnerLevels {
            r: counts_owners(request.r, self.r),
            w: counts_owners(request.w, self.w) || counts_owners(request.dw, self.dw),
        }
    }

    /// Fills in the unset fields of the request, and returns it with the result of `resolve` for
    /// it, in which the [named levels](Properties::owner_levels) count only owners.
    pub(super) fn resolve(
        &self,
        request: &QuorumRequest,
        resolve: impl Fn(&QuorumRequest) -> Result<Quorum, QuorumError>,
    ) -> (QuorumRequest, Result<Quorum, QuorumError>) {
        let owner_levels = self.owner_levels(request);
        let resolve = |filled: &QuorumRequest| resolve(filled)?.counting_owners(owner_levels);
        let mut filled = QuorumRequest {
            r: request.r.or(self.r),
            w: request.w.or(self.w),
            pr: request.pr.or(self.pr),
            pw: request.pw.or(self.pw),
            dw: request.dw.or(self.dw),
            sloppy: request.sloppy.or(self.sloppy),
            ..*request
        };
        // Each iteration fixes one of the five levels, and the last one finds the result.
        for _ in 0..5 {
            match resolve(&filled) {
                Err(QuorumError::RAboveN { .. }) if request.r.is_none() => {
                    filled.r = Some(ConsistencyLevel::All);
                }
                Err(QuorumError::WAboveN { .. }) if request.w.is_none() => {
                    filled.w = Some(ConsistencyLevel::All);
                }
                Err(QuorumError::PrAboveR { r, .. }) if request.pr.is_none() => {
                    filled.pr = Some(ConsistencyLevel::Count(r));
                }
                Err(QuorumError::PwAboveW { w, .. }) if request.pw.is_none() => {
                    filled.pw = Some(ConsistencyLevel::Count(w));
                }
                Err(QuorumError::DwAboveW { w, .. }) if request.dw.is_none() => {
                    filled.dw = Some(ConsistencyLevel::Count(w));
                }
                Err(QuorumError::MixedScopes) => (filled.pr, filled.pw) = (request.pr, request.pw),
                result => return (filled, result),
            }
        }
        (filled, resolve(&filled))
    }

    /// Returns the staleness bound of a read in milliseconds: the requested one, or the bucket's
    /// unless the request sets `r`, `pr` or `sloppy`, or is for [`NO_STALENESS_BOUND`].
    pub fn staleness_bound(&self, requested: Option<u32>, quorum: &QuorumRequest) -> Option<u32> {
        let has_level = quorum.r.is_some() || quorum.pr.is_some() || quorum.sloppy.is_some();
        let bound = requested.or(self.max_staleness_ms.filter(|_| !has_level));
        bound.filter(|ms| *ms != NO_STALENESS_BOUND)
    }

    /// Returns the maximum value size in bytes.
    pub fn value_bytes_max(&self) -> usize {
        self.value_bytes_max.map_or(VALUE_BYTES_MAX, |bytes| bytes as usize)
    }

    /// Returns the maximum number of set elements or map fields.
    pub fn elements_max(&self) -> usize {
        usize::from(self.elements_max.unwrap_or(ELEMENTS_MAX))
    }

    /// Returns these properties with the update applied, without validating the result.
    #[must_use]
    pub fn with_update(&self, update: &PropertyUpdate) -> Properties {
        let set = &update.set;
        let mut after = Properties {
            r: set.r.or(self.r),
            w: set.w.or(self.w),
            pr: set.pr.or(self.pr),
            pw: set.pw.or(self.pw),
            dw: set.dw.or(self.dw),
            sloppy: set.sloppy.or(self.sloppy),
            repair: set.repair.or(self.repair),
            timeout_ms: set.timeout_ms.or(self.timeout_ms),
            ttl_ms: set.ttl_ms.or(self.ttl_ms),
            value_bytes_max: set.value_bytes_max.or(self.value_bytes_max),
            elements_max: set.elements_max.or(self.elements_max),
            compression: set.compression.or(self.compression),
            feed_retention_ms: set.feed_retention_ms.or(self.feed_retention_ms),
            max_staleness_ms: set.max_staleness_ms.or(self.max_staleness_ms),
            goals: set.goals.or(self.goals),
        };
        for property in &update.unset {
            match property {
                BucketProperty::R => after.r = None,
                BucketProperty::W => after.w = None,
                BucketProperty::Pr => after.pr = None,
                BucketProperty::Pw => after.pw = None,
                BucketProperty::Dw => after.dw = None,
                BucketProperty::Sloppy => after.sloppy = None,
                BucketProperty::Repair => after.repair = None,
                BucketProperty::Timeout => after.timeout_ms = None,
                BucketProperty::Ttl => after.ttl_ms = None,
                BucketProperty::ValueBytesMax => after.value_bytes_max = None,
                BucketProperty::ElementsMax => after.elements_max = None,
                BucketProperty::Compression => after.compression = None,
                BucketProperty::FeedRetention | BucketProperty::Feed => {
                    after.feed_retention_ms = None
                }
                BucketProperty::Index => {}
                BucketProperty::MaxStaleness => after.max_staleness_ms = None,
                BucketProperty::Goals => after.goals = None,
            }
        }
        after
    }
}

/// An update to a bucket's properties. Properties that it does not mention are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PropertyUpdate {
    /// The properties to reset to their defaults. Takes precedence over `set`.
    pub unset: Vec<BucketProperty>,
    /// If true, the bucket gets a change feed. Unsetting [`BucketProperty::Feed`] removes it.
    pub feed: bool,
    /// The new [value index](super::Layout::index), which replaces the present one. Unsetting
    /// [`BucketProperty::Index`] removes it.
    pub index: Option<String>,
    /// The [secondary indexes](super::Layout::indexes) to add or replace, as definitions by name.
    /// `None` drops an index.
    #[serde(skip)]
    pub indexes: BTreeMap<String, Option<String>>,
    /// The new values.
    pub set: Properties,
}

/// The name of a property.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display,
)]
#[display("{}", self.as_str())]
pub enum BucketProperty {
    /// See [`Properties::r`].
    R,
    /// See [`Properties::w`].
    W,
    /// See [`Properties::pr`].
    Pr,
    /// See [`Properties::pw`].
    Pw,
    /// See [`Properties::dw`].
    Dw,
    /// See [`Properties::sloppy`].
    Sloppy,
    /// See [`Properties::repair`].
    Repair,
    /// See [`Properties::timeout_ms`].
    Timeout,
    /// See [`Properties::ttl_ms`].
    Ttl,
    /// See [`Properties::value_bytes_max`].
    ValueBytesMax,
    /// See [`Properties::elements_max`].
    ElementsMax,
    /// See [`Properties::compression`].
    Compression,
    /// See [`Properties::feed_retention_ms`].
    FeedRetention,
    /// See [`Properties::max_staleness_ms`].
    MaxStaleness,
    /// See [`Layout::feed`](super::Layout::feed). Unsetting it also unsets the retention.
    Feed,
    /// See [`Layout::index`](super::Layout::index).
    Index,
    /// See [`Properties::goals`].
    Goals,
}

impl BucketProperty {
    /// All properties.
    pub const ALL: [BucketProperty; 17] = [
        BucketProperty::R,
        BucketProperty::W,
        BucketProperty::Pr,
        BucketProperty::Pw,
        BucketProperty::Dw,
        BucketProperty::Sloppy,
        BucketProperty::Repair,
        BucketProperty::Timeout,
        BucketProperty::Ttl,
        BucketProperty::ValueBytesMax,
        BucketProperty::ElementsMax,
        BucketProperty::Compression,
        BucketProperty::FeedRetention,
        BucketProperty::MaxStaleness,
        BucketProperty::Feed,
        BucketProperty::Index,
        BucketProperty::Goals,
    ];

    /// Returns the name used in settings.
    pub fn as_str(self) -> &'static str {
        match self {
            BucketProperty::R => "r",
            BucketProperty::W => "w",
            BucketProperty::Pr => "pr",
            BucketProperty::Pw => "pw",
            BucketProperty::Dw => "dw",
            BucketProperty::Sloppy => "sloppy",
            BucketProperty::Repair => "repair",
            BucketProperty::Timeout => "timeout",
            BucketProperty::Ttl => "ttl",
            BucketProperty::ValueBytesMax => "value-bytes-max",
            BucketProperty::ElementsMax => "elements-max",
            BucketProperty::Compression => "compression",
            BucketProperty::FeedRetention => "feed-retention",
            BucketProperty::MaxStaleness => "max-staleness",
            BucketProperty::Feed => "feed",
            BucketProperty::Index => "index",
            BucketProperty::Goals => "goals",
        }
    }
}
