//! Per-request options.

use std::time::Duration;

use atoll_paxos::ChangeCondition;
use atoll_ring::{NodeId, QuorumRequest};
use atoll_wire::{
    ErrorCode, GetRequest, ReadRepairMode, WriteRequest,
    bucket::{Definition, Properties},
    limits::NO_STALENESS_BOUND,
    millis_u32,
};
use bytes::Bytes;

use crate::{Attempt, Kind, Operation, RequestError};

/// Options for one request. Unset options use the bucket's settings. If the bucket does not set
/// them either, a request needs a majority of the replicas, waits for fsync, and times out after
/// one second.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The bucket's name, or `name@id` if several buckets have that name. `None` selects the bucket
    /// `default`.
    pub bucket: Option<String>,
    /// The number and type of replicas that must respond. Default: a sloppy majority of the
    /// bucket's replicas in the client's datacenter, with every acknowledgement fsynced. A request
    /// that names a datacenter is also coordinated there.
    pub quorum: QuorumRequest,
    /// The read repair mode. Default: stale owners are repaired after the reply.
    pub repair: Option<ReadRepairMode>,
    /// The staleness bound of a read. One replica answers alone if it can prove that its copy is at
    /// most this much older than the result of a strict read. Default: the bucket's bound, unless
    /// `quorum` sets the level of reads.
    pub max_staleness: Option<Duration>,
    /// True if a read without `max_staleness` must not use the bucket's bound. Default: false.
    pub ignore_bucket_bound: bool,
    /// The time after which a read that has not met its level returns the best result that it has,
    /// with [`Receipt::downgraded`](crate::Receipt::downgraded) set. It must be below the timeout.
    /// Strong buckets, sessions and blocking repair refuse it, and methods that return no receipt
    /// ignore it. Default: a read meets its level or fails.
    pub downgrade_after: Option<Duration>,
    /// The timeout for the entire request, including forwarding. Default: 1 s. Maximum: 60 s.
    pub timeout: Option<Duration>,
    /// The time to live of a written value. For a counter, set, flag, max or map it applies to the
    /// whole key and replaces its expiry time. Default: the bucket's TTL.
    pub ttl: Ttl,
    /// The bucket's TTL, if the caller has derived expiry times from it. The request fails with
    /// `stale definition` if the bucket has another one. Default: no such check.
    pub assumed_bucket_ttl: Option<Ttl>,
    /// If true, a counter, set, flag, max or map that already has an expiry time keeps it, as a
    /// fixed-window rate limiter needs. Default: false.
    pub keep_ttl: bool,
    /// The node that coordinates the request. It may be in any datacenter. Default: a near owner of
    /// the key.
    pub via: Option<NodeId>,
    /// The operation ID, which makes retries idempotent. If a retry uses the same ID, a value that
    /// was stored twice is returned once and an increment counts once. An increment with an ID
    /// occupies an entry in its counter until the counter is deleted or expires and 10 minutes have
    /// passed since the increment. In a strong bucket, a write or transaction
    /// that is repeated within 10 minutes returns its first outcome, and a different one with the
    /// same ID is rejected. Default: a random ID, which is not stored.
    pub operation: Option<u128>,
    /// Makes `operation` the ID of a single attempt to write a strong key. That takes one request
    /// instead of four, but the key recognizes only its latest operations. Default: none.
    pub attempt: Option<Attempt>,
    /// The condition under which a change is applied. Strong buckets only. Default: unconditional.
    pub only_if: ChangeCondition,
    /// The fencing token of the lock under which a change is made
    /// ([`Lock::token`](crate::Lock::token)). A key that has seen a greater token rejects the
    /// change. Strong buckets only. Default: 0, which means no token.
    pub token: u64,
    /// If true, a change also returns the resulting value
    /// ([`WriteReply::after`](crate::WriteReply::after)). The request then goes to the key's first
    /// reachable owner in the request's datacenter, so that concurrent writers there see each
    /// other's changes. Default: false.
    pub returning: bool,
    /// If true, the nodes record each step of the request and return the trace in the receipt.
    /// Default: false.
    pub trace: bool,
    /// The W3C trace context of the caller, which a node writes to its slow-request log if the
    /// request is slow. Default: none.
    pub traceparent: Option<atoll_wire::activity::TraceParent>,
    /// The API token on whose behalf a gateway makes the request. The nodes count the request
    /// toward that token's share and rate limit, and the client does not throttle it. Default: the
    /// request counts toward the user.
    pub api_token: Option<atoll_wire::TokenHash>,
    /// If true, the request is sent even while the nodes reject this client's requests as
    /// overloaded. Default: false, so it may fail with
    /// [`RequestError::Throttled`](RequestError::Throttled).
    pub bypass_throttle: bool,
}

/// The timeout of a request if neither its options nor its bucket set one.
pub const TIMEOUT: Duration = Duration::from_secs(1);

/// The time to live of a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ttl {
    /// Use the bucket's TTL. If the bucket has none, a new value does not expire, and a counter,
    /// set, flag, max or map keeps its expiry time.
    #[default]
    BucketDefault,
    /// The value does not expire.
    Forever,
    /// The value expires this long after the coordinator receives it, measured by the coordinator's
    /// clock.
    For(Duration),
    /// The value expires at this time, in milliseconds since the Unix epoch.
    Until(u64),
}

impl Ttl {
    /// Returns the TTL of the writes to a bucket that choose none.
    pub fn of_bucket(bucket: &Definition) -> Ttl {
        bucket.properties.ttl_ms.map_or(Ttl::Forever, |ms| Ttl::For(Duration::from_millis(ms)))
    }

    /// Returns the time to live in its wire representation.
    pub(crate) fn to_wire(self) -> Option<u64> {
        match self {
            Ttl::BucketDefault | Ttl::Until(_) => None,
            Ttl::Forever => Some(WriteRequest::NO_EXPIRY),
            Ttl::For(time) => {
                Some(u64::try_from(time.as_millis()).unwrap_or(WriteRequest::NO_EXPIRY))
            }
        }
    }
}

impl Options {
    /// Returns the default options for requests to the bucket `name`.
    pub fn in_bucket(name: impl Into<String>) -> Options {
        Options { bucket: Some(name.into()), ..Options::default() }
    }

    /// Returns the options of a request that is not about a bucket, such as a query of a status.
    pub(crate) fn for_query(via: Option<NodeId>, timeout: Duration) -> Options {
        Options { via, timeout: Some(timeout), ..Options::default() }
    }

    /// Checks [`Options::assumed_bucket_ttl`].
    pub(crate) fn check_bucket_ttl(&self, bucket: &Definition) -> Result<(), RequestError> {
        let Some(assumed) = self.assumed_bucket_ttl else { return Ok(()) };
        if assumed == Ttl::of_bucket(bucket) {
            return Ok(());
        }
        let detail = format!("the TTL of bucket `{}` has changed; repeat the request", bucket.name);
        Err(RequestError::refused(ErrorCode::StaleDefinition, detail))
    }

    /// Returns the staleness bound in whole milliseconds, rounded down.
    pub(crate) fn max_staleness_ms(&self) -> Option<u32> {
        let ms = |bound: Duration| bound.as_millis().min((NO_STALENESS_BOUND - 1).into()) as u32;
        self.max_staleness.map(ms).or(self.ignore_bucket_bound.then_some(NO_STALENESS_BOUND))
    }

    /// Returns these options for a read on which a write is based. It has no staleness bound, not
    /// even the bucket's, and is never downgraded.
    #[must_use]
    pub fn before_write(&self) -> Options {
        let (max_staleness, downgrade_after) = (None, None);
        Options { max_staleness, downgrade_after, ignore_bucket_bound: true, ..self.clone() }
    }

    /// Returns the time until a downgrade in whole milliseconds, rounded down.
    pub(crate) fn downgrade_after_ms(&self) -> Option<u32> {
        self.downgrade_after.map(millis_u32)
    }

    /// Checks that a bucket and the timeout allow the downgrade, if there is one.
    pub(crate) fn check_downgrade(&self, bucket: &Definition) -> Result<(), RequestError> {
        let Some(after_ms) = self.downgrade_after_ms() else { return Ok(()) };
        let timeout_ms = self.timeout_ms(bucket);
        let detail = if bucket.kind == Kind::Strong {
            format!(
                "bucket `{}` is strong, and its reads are always linearizable; omit downgrade-after",
                bucket.name
            )
        } else if after_ms >= timeout_ms {
            format!(
                "downgrade-after is {after_ms}ms, but must be below the timeout of {timeout_ms}ms"
            )
        } else {
            return Ok(());
        };
        Err(RequestError::refused(ErrorCode::BadQuorum, detail))
    }

    /// Returns a read of `key` with the quorum and the staleness bounds of these options.
    pub(crate) fn get_request(&self, key: Bytes) -> GetRequest {
        GetRequest {
            key,
            quorum: self.quorum,
            max_staleness_ms: self.max_staleness_ms(),
            downgrade_after_ms: self.downgrade_after_ms(),
            ..GetRequest::default()
        }
    }

    /// Returns a write of `key` with the quorum and the expiry of these options.
    pub(crate) fn write_request(&self, key: Bytes, operation: &Operation) -> WriteRequest {
        WriteRequest {
            ttl_ms: self.ttl.to_wire(),
            expires_ms: if let Ttl::Until(end_ms) = self.ttl { Some(end_ms) } else { None },
            keep_ttl: self.keep_ttl,
            ..WriteRequest::new(key, self.quorum, operation)
        }
    }

    /// Returns the effective timeout in milliseconds.
    pub(crate) fn timeout_ms(&self, bucket: &Definition) -> u32 {
        let ms = self
            .timeout
            .map(millis_u32)
            .or(bucket.properties.timeout_ms)
            .unwrap_or(millis_u32(TIMEOUT));
        ms.clamp(1, atoll_wire::limits::TIMEOUT_MS_MAX)
    }

    /// Returns the effective read repair mode.
    pub(crate) fn repair(&self, properties: &Properties) -> ReadRepairMode {
        self.repair.or(properties.repair).unwrap_or_default()
    }
}
