//! The recent activity of a node, which `atoll top` shows, and the W3C trace context.

use std::{collections::BTreeMap, fmt, str::FromStr};

use atoll_ring::ConsistencyLevel;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{BucketId, ErrorCode, ReplicaReport, SparseHistogram, Tenant};

/// Requests an [`ActivityReport`]. It also starts a survey of the node's records if one is due.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivityQuery {
    /// A new threshold of the slow-request log in milliseconds. Only operators may set it.
    pub slow_threshold_ms: Option<u32>,
    /// Tail: the IDs of the buckets to report, 16 bytes each. The node omits those that the caller
    /// may not read.
    #[serde(skip)]
    pub buckets: Bytes,
}

/// The reply to an [`ActivityQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivityReply {
    /// Tail: an [`ActivityReport`] and then its `shapes` and `tenants`, in the postcard encoding.
    #[serde(skip)]
    pub report: Bytes,
}

/// The recent requests that clients have sent to one node, and the records that it stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivityReport {
    /// The time that `requests` and `hot_keys` cover, in milliseconds.
    pub span_ms: u64,
    /// The requests to each bucket that has had any.
    pub requests: Vec<(BucketId, RequestCounts)>,
    /// The most frequently used keys.
    pub hot_keys: Vec<HotKey>,
    /// The latest entries of the slow-request log, oldest first.
    pub slow_requests: Vec<SlowRequest>,
    /// The threshold of that log in milliseconds.
    pub slow_threshold_ms: u32,
    /// The stored records.
    pub survey: SurveyReport,
    /// The recent use of the disk and the network.
    pub resources: ResourceCounts,
    /// The time that `resources` covers, in milliseconds.
    pub resources_span_ms: u64,
    /// The resident memory of the process in bytes.
    pub resident_bytes: u64,
    /// Its memory limit in bytes.
    pub memory_limit_bytes: Option<u64>,
    /// The sampled requests since the node started. Atoll 0.2.0 reports none.
    #[serde(skip)]
    pub shapes: Vec<(BucketId, RequestShape, ShapeCounts)>,
    /// The usage of each tenant during `resources_span_ms`, if the report covers every bucket.
    #[serde(skip)]
    pub tenants: BTreeMap<Tenant, TenantUsage>,
}

/// Sums over the requests of one tenant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantUsage {
    /// Their number.
    pub requests: u64,
    /// The cost of those that have completed.
    pub cost: u64,
    /// The number that admission control has refused.
    pub refused: u64,
}

impl TenantUsage {
    /// Combines each sum with that of another usage.
    pub fn combine(&mut self, other: TenantUsage, operation: fn(u64, u64) -> u64) {
        self.requests = operation(self.requests, other.requests);
        self.cost = operation(self.cost, other.cost);
        self.refused = operation(self.refused, other.refused);
    }
}

/// A class of requests. It reveals no key and no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestShape {
    /// The kind of request.
    pub action: SampledAction,
    /// The requested `r`, `w` and `dw`.
    pub levels: [Option<ConsistencyLevel>; 3],
    /// The requested `sloppy`.
    pub sloppy: Option<bool>,
    /// True if the request has its own TTL.
    pub has_ttl: bool,
}

/// A kind of request, and the meaning of its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SampledAction {
    /// A read of one key; the bytes of its value.
    Get,
    /// A write other than an increment; its bytes.
    Put,
    /// An increment.
    Increment,
    /// A read of several keys; their number.
    GetMany,
    /// A read of rows; its limit.
    Range,
    /// A query of a secondary index; the records that it has read.
    Find,
    /// A transaction; its keys.
    Transaction,
}

/// Estimated sums over the requests of one [`RequestShape`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShapeCounts {
    /// Their number.
    pub requests: u128,
    /// The sum of their sizes.
    pub sizes: u128,
    /// The sum of the squares of their sizes.
    pub squares: u128,
    /// The sum of their TTLs in milliseconds.
    pub ttls_ms: u128,
}

impl ShapeCounts {
    /// Combines each sum with that of other counts.
    pub fn combine(&mut self, other: ShapeCounts, operation: fn(u128, u128) -> u128) {
        self.requests = operation(self.requests, other.requests);
        self.sizes = operation(self.sizes, other.sizes);
        self.squares = operation(self.squares, other.squares);
        self.ttls_ms = operation(self.ttls_ms, other.ttls_ms);
    }
}

/// The requests to one bucket. A batch is one request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCounts {
    /// All requests.
    pub total: u64,
    /// Those that the cluster has failed to serve, including those rejected because of overload.
    pub errors: u64,
    /// The latencies of all requests except those that wait for a change.
    pub latencies: SparseHistogram,
}

/// A frequently used key. In a sorted bucket, it stands for all of its rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotKey {
    /// The bucket.
    pub bucket: BucketId,
    /// The key.
    pub key: Bytes,
    /// The estimated number of reads.
    pub reads: u64,
    /// The estimated number of writes.
    pub writes: u64,
}

/// An entry of the slow-request log. It never contains a value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowRequest {
    /// The time since the reply, in milliseconds.
    pub age_ms: u64,
    /// The operation, as in the label `op` of the metrics.
    pub operation: String,
    /// The bucket of the first key.
    pub bucket: BucketId,
    /// The first key, without a sort key, if the request has one.
    pub key: Option<Bytes>,
    /// The time from the arrival of the request to its reply, in microseconds.
    pub total_micros: u32,
    /// The part of it before the node started the request.
    pub queue_micros: u32,
    /// The time until the coordinator had read or synced its own replica, if it has done so.
    pub disk_micros: Option<u32>,
    /// The replicas that the coordinator has contacted.
    pub replicas: Vec<ReplicaReport>,
    /// The error, if the request has failed.
    pub error: Option<ErrorCode>,
    /// The trace context that the client has sent.
    pub traceparent: Option<TraceParent>,
}

/// The result of a survey, which is a scan of a node's records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyReport {
    /// The part of the records that the result covers, in thousandths.
    pub covered_permille: u16,
    /// The time since the start of that survey, in milliseconds.
    pub age_ms: u64,
    /// True if a survey is in progress.
    pub is_running: bool,
    /// The sums over the covered records of each bucket.
    pub buckets: Vec<(BucketId, StoredSize)>,
    /// The keys that rank highest by any [`StoredSize::RANKINGS`].
    pub keys: Vec<(BucketId, Bytes, StoredSize)>,
}

/// The stored records of a key or a bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredSize {
    /// The size of the keys and their states before compression, in bytes.
    pub bytes: u64,
    /// The number of keys, or rows in a sorted bucket, that are not deleted.
    pub rows: u64,
    /// The number of deleted ones that are still stored.
    pub tombstones: u64,
    /// The greatest number of concurrent values in one row.
    pub siblings: u64,
}

impl StoredSize {
    /// The measures by which keys are ranked: size, siblings and tombstones. A key with a measure
    /// of 0 is not ranked, so a single value or a single deleted key is not.
    pub const RANKINGS: [fn(&StoredSize) -> u64; 3] = [
        |size| size.bytes,
        |size| size.siblings.saturating_sub(1),
        |size| size.tombstones.saturating_sub(1),
    ];

    /// Adds the records of another key or row.
    pub fn add(&mut self, other: &StoredSize) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.rows = self.rows.saturating_add(other.rows);
        self.tombstones = self.tombstones.saturating_add(other.tombstones);
        self.siblings = self.siblings.max(other.siblings);
    }
}

/// Counters of a node's use of its disk and its links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceCounts {
    /// The number of fsyncs.
    pub syncs: u64,
    /// Their total duration in microseconds.
    pub sync_micros: u64,
    /// The time for which the storage engine has delayed writes, in microseconds.
    pub stall_micros: u64,
    /// For each peer: its ID, the packets sent to it, and those of them that were lost.
    pub packets: Vec<(u32, u64, u64)>,
}

impl ResourceCounts {
    /// Returns the increase since an earlier reading of the same node.
    #[must_use]
    pub fn since(&self, earlier: &ResourceCounts) -> ResourceCounts {
        let increase = |&(peer, sent, lost): &(u32, u64, u64)| {
            let before = earlier.packets.iter().find(|(other, ..)| *other == peer);
            let (_, sent_before, lost_before) = before.copied().unwrap_or_default();
            (peer, sent.saturating_sub(sent_before), lost.saturating_sub(lost_before))
        };
        ResourceCounts {
            syncs: self.syncs.saturating_sub(earlier.syncs),
            sync_micros: self.sync_micros.saturating_sub(earlier.sync_micros),
            stall_micros: self.stall_micros.saturating_sub(earlier.stall_micros),
            packets: self.packets.iter().map(increase).collect(),
        }
    }
}

/// The `traceparent` header of W3C Trace Context, which identifies the caller's span.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceParent {
    trace_id: [u8; 16],
    parent_id: [u8; 8],
    flags: u8,
}

impl FromStr for TraceParent {
    type Err = &'static str;

    /// Parses `00-TRACE-PARENT-FLAGS`. Later versions may have further fields, which are dropped.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut fields = text.split('-');
        let mut hex = |digits: usize| {
            let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
            let field = fields.next().filter(|it| it.len() == digits && it.bytes().all(is_digit));
            u128::from_str_radix(field?, 16).ok()
        };
        match ([hex(2), hex(32), hex(16), hex(2)], fields.next()) {
            (
                [Some(version @ ..0xff), Some(trace @ 1..), Some(parent @ 1..), Some(flags)],
                rest,
            ) if version > 0 || rest.is_none() => {
                let (trace_id, parent_id) = (trace.to_be_bytes(), (parent as u64).to_be_bytes());
                Ok(TraceParent { trace_id, parent_id, flags: flags as u8 })
            }
            _ => Err("not a W3C traceparent"),
        }
    }
}

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (trace, parent) =
            (u128::from_be_bytes(self.trace_id), u64::from_be_bytes(self.parent_id));
        write!(f, "00-{trace:032x}-{parent:016x}-{:02x}", self.flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traceparent_round_trips_and_invalid_ones_are_refused() {
        let valid = "00-0af7651916cd43dd8448eb211c80319c-00f067aa0ba902b7-01";
        assert_eq!(valid.parse::<TraceParent>().unwrap().to_string(), valid);
        let later_version = format!("01{}-extra", &valid[2..]);
        assert_eq!(later_version.parse::<TraceParent>().unwrap().to_string(), valid);
        for (from, to) in [
            ("00-", "ff-"),
            ("0af7", "0AF7"),
            ("0af7", "+af7"),
            ("0af7651916cd43dd8448eb211c80319c", "00000000000000000000000000000000"),
            ("00f067aa0ba902b7", "0000000000000000"),
            ("-01", ""),
            ("-01", "-01-extra"),
            ("-01", "-1"),
        ] {
            assert!(valid.replacen(from, to, 1).parse::<TraceParent>().is_err(), "{to}");
        }
    }
}
