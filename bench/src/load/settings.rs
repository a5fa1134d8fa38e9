//! The settings of a run, their defaults and their validation.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    rc::Rc,
    time::{Duration, SystemTime},
};

use atoll_advice::ReadCoordinator;
use atoll_check::ValueCodec;
use atoll_client::{Kind, QuorumRequest, bucket::Layout};
use atoll_ring::{Datacenter, Quorum, QuorumError};
use atoll_wire::limits::{TIMEOUT_MS_MAX, VALUE_BYTES_MAX};
use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::{
    Arrivals, PROBE_AFTER_MAX, PROBE_RATE_MAX, Probing,
    Requests::{self, GetPut, MultiGet, Scans, Transfers},
    WorkloadFile,
    load::transfers::GROUP,
    parse::Sizes,
};

/// The settings of one benchmark run. The default is 50 % reads and 50 % writes on 10,000 keys of 1
/// KiB for ten seconds.
#[derive(Clone, Debug)]
pub struct RunSettings {
    /// The duration of the measurement. Default 10 s.
    pub length: Duration,
    /// Ends the run early once this many operations have started. Default none.
    pub ops: Option<u64>,
    /// The duration of the warm-up, in which connections open and caches fill. Default 1 s.
    pub warmup: Duration,
    /// Closed or open loop. Default a closed loop of [`CONCURRENCY_DEFAULT`] workers.
    pub pace: LoadPace,
    /// The kind of requests. Default gets and puts.
    pub requests: Requests,
    /// The bucket of all keys: its name, or `name@id`. Its kind must suit the requests. By default
    /// the run creates a bucket, and drops it afterwards unless it records a history.
    pub bucket: Option<String>,
    /// The number of keys. Default 10,000.
    pub keys: u32,
    /// The value size in bytes. Values are incompressible. Default 1024.
    pub value_bytes: usize,
    /// If set, value sizes are uniformly distributed from `value_bytes` to this. Default none.
    pub value_bytes_max: Option<usize>,
    /// The fraction of operations that are reads, 0 to 1. Default 0.5. Operations that are not
    /// reads, inserts or read-modify-writes are updates of existing keys.
    pub read_ratio: f64,
    /// The fraction of operations that insert a new key. Default 0.
    pub insert_ratio: f64,
    /// The fraction of operations that are read-modify-writes. Default 0.
    pub rmw_ratio: f64,
    /// The key distribution. Default uniform.
    pub distribution: Distribution,
    /// The quorum settings of all requests. Unset values use the cluster's defaults.
    pub quorum: QuorumRequest,
    /// The staleness bound of all measured reads. Default none.
    pub max_staleness: Option<Duration>,
    /// The datacenters over which the sessions are spread. Default the client's own.
    pub from: Vec<Datacenter>,
    /// The datacenters from which the sessions read. By default each reads where it writes.
    pub read_from: Vec<Datacenter>,
    /// The request timeout. Default 1 s.
    pub timeout: Duration,
    /// Whether all keys are written once before the load begins. Default yes. Without it, reads of
    /// keys that were never written count as missing, and a writer reads a key before it first
    /// writes it.
    pub preload: bool,
    /// Whether any worker may write any key. Default no: each key has one writer, which passes the
    /// context of its last put. If set, each write reads first, and concurrent writes create
    /// siblings. Always true in a strong bucket, which has no contexts or siblings.
    pub shared_keys: bool,
    /// The random seed. The same seed gives each worker the same keys and operations. Default 1.
    pub seed: u64,
    /// QUIC connections to each node. Default 1, as an application would have.
    pub connections: u32,
    /// The coordinator of reads. Default an owner of the key.
    pub read_coordinator: ReadCoordinator,
    /// A new file for the history of the run, for `atoll-check`. Default none. If set, the run uses
    /// its own keys, and each value starts with the ID of the operation that wrote it.
    pub history: Option<PathBuf>,
    /// Freshness probes, in addition to the load or instead of it. Default none.
    pub probing: Option<Probing>,
    /// Whether to disable client-side throttling under overload. Default no.
    pub bypass_throttle: bool,
    /// The kind and the contents of a bucket that the run creates.
    pub shape: BucketShape,
    /// A mix of operations that replaces the requests, keys and ratios above. Default none.
    pub file: Option<Rc<WorkloadFile>>,
    /// The time to live of what is written after the preload. Default that of the bucket.
    pub ttl: Option<Duration>,
    /// True if a key may lose its value, so that a read without one is not stale. Default no.
    pub may_expire: bool,
    /// The number of keys or rows per request, if it has several. The default depends on its kind.
    pub count: Option<u32>,
    /// The index that [`Requests::Find`] queries.
    pub index: Option<String>,
    /// The beginning of the name of every key. Default `bench`.
    pub key_prefix: String,
    /// The share of the keys that this process takes. Default all.
    pub part: Option<Part>,
    /// The time at which the measurement begins. Default when the warm-up has ended.
    pub start_at: Option<SystemTime>,
}

/// The kind and the contents of a bucket.
#[derive(Clone, Debug, Default)]
pub struct BucketShape {
    /// The kind. By default it follows from the requests, or is `register`.
    pub kind: Option<Kind>,
    /// True if each record is a row.
    pub sorted: bool,
    /// The fields of the JSON documents, with their numbers of distinct values. Without any, the
    /// values are not documents.
    pub fields: BTreeMap<String, u32>,
    /// The fields that have a secondary index of the same name.
    pub indexes: Vec<String>,
}

/// One of several processes that run a load together.
///
/// The display numbers the parts from 1, so that part 0 is the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{}/{count}", if *index == 0 { count } else { index })]
pub struct Part {
    /// The number of this process, from 0.
    pub index: u32,
    /// The number of processes.
    pub count: u32,
}

/// The pacing of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadPace {
    /// A closed loop with this many workers, each of which sends its next operation when the
    /// previous one completes. `None` means [`CONCURRENCY_DEFAULT`] and is reported as the default.
    /// More workers raise throughput until saturation, and then only latency. When the cluster
    /// stalls, so does the load.
    Closed(Option<u32>),
    /// An open loop: operations are sent on schedule, regardless of earlier responses.
    Open(OpenLoop),
}

impl LoadPace {
    /// Returns an open loop with Poisson arrivals.
    pub fn poisson(rate: u32, outstanding_max: u32) -> LoadPace {
        LoadPace::Open(OpenLoop { rate, arrivals: Arrivals::Poisson, outstanding_max })
    }

    /// Returns the settings of an open loop.
    pub(crate) fn open(self) -> Option<OpenLoop> {
        if let LoadPace::Open(open) = self { Some(open) } else { None }
    }
}

/// The settings of an open loop. Its operations are assigned round-robin to [`OPEN_SESSIONS`]
/// sessions, and those of one session may overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenLoop {
    /// Operations per second, 1 to [`RATE_MAX`].
    pub rate: u32,
    /// The distribution of arrivals.
    pub arrivals: Arrivals,
    /// The maximum number of outstanding operations. Further arrivals are skipped and counted.
    /// Default [`OUTSTANDING_MAX_DEFAULT`]. A lower value limits memory use; a value of rate times
    /// timeout is never reached.
    pub outstanding_max: u32,
}

/// The distribution of key popularity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Distribution {
    /// All keys are equally likely.
    #[default]
    Uniform,
    /// The k-th most popular key has a probability proportional to 1 / k^0.99. Popular keys are
    /// spread over all partitions, because keys are hashed onto the ring.
    Zipf,
    /// YCSB's scrambled Zipfian: Zipf's law over ten billion ranks, where ranks beyond the key
    /// count map uniformly to all keys. The most popular key gets 3.8 %, regardless of the key
    /// count.
    Scrambled,
    /// Zipf's law, with the newest key the most popular.
    Latest,
    /// A percentage of the operations goes to a percentage of the keys, uniformly within each part.
    /// Both are 1 to 100.
    Hotspot {
        /// The percentage of operations that use the hot keys.
        ops_percent: u8,
        /// The percentage of keys that are hot, starting from the first.
        keys_percent: u8,
    },
}

impl Default for RunSettings {
    fn default() -> Self {
        RunSettings {
            length: Duration::from_secs(10),
            ops: None,
            warmup: Duration::from_secs(1),
            pace: LoadPace::Closed(None),
            requests: GetPut,
            bucket: None,
            keys: 10_000,
            value_bytes: 1024,
            value_bytes_max: None,
            read_ratio: 0.5,
            insert_ratio: 0.0,
            rmw_ratio: 0.0,
            distribution: Distribution::default(),
            quorum: QuorumRequest::default(),
            max_staleness: None,
            from: Vec::new(),
            read_from: Vec::new(),
            timeout: Duration::from_secs(1),
            preload: true,
            shared_keys: false,
            seed: 1,
            connections: 1,
            read_coordinator: ReadCoordinator::default(),
            history: None,
            probing: None,
            bypass_throttle: false,
            shape: BucketShape::default(),
            file: None,
            ttl: None,
            may_expire: false,
            count: None,
            index: None,
            key_prefix: "bench".into(),
            part: None,
            start_at: None,
        }
    }
}

impl RunSettings {
    /// Returns the number of sessions: the workers of a closed loop, or [`OPEN_SESSIONS`]. Each
    /// writes its own keys unless keys are shared, so by default there are no more than keys.
    pub fn sessions(&self) -> u32 {
        let has_writers = !self.shared_keys && self.read_ratio < 1.0;
        let most = if has_writers { self.keys.max(1) } else { u32::MAX };
        match self.pace {
            LoadPace::Closed(concurrency) => concurrency.unwrap_or(CONCURRENCY_DEFAULT.min(most)),
            LoadPace::Open(_) => OPEN_SESSIONS.min(most),
        }
    }

    /// Returns the number of processes that share the keys.
    pub fn parts(&self) -> u32 {
        self.part.map_or(1, |part| part.count)
    }

    /// Sets the size of the values, if one is given.
    pub fn set_sizes(&mut self, sizes: Option<Sizes>) {
        if let Some(Sizes { min, max }) = sizes {
            self.value_bytes = min;
            self.value_bytes_max = max;
        }
    }

    /// Returns the kind that the bucket must have, unless any that holds values will do.
    pub(crate) fn required_kind(&self) -> Option<Kind> {
        self.shape.kind.or(self.requests.kind())
    }

    /// Returns the kind of the bucket.
    pub fn kind(&self) -> Kind {
        self.required_kind().unwrap_or(Kind::Register)
    }

    /// Returns true if each record is a row. The elements of a set are not records.
    pub fn has_sort_keys(&self) -> bool {
        (self.shape.sorted || self.requests == Scans) && self.kind() != Kind::Set
    }

    /// Returns true if a get returns what a put has written.
    pub fn holds_values(&self) -> bool {
        matches!(self.kind(), Kind::Register | Kind::Lww | Kind::Strong | Kind::Map)
    }

    /// Returns true if the values have causal contexts or revisions in Atoll's own protocol.
    pub(crate) fn has_contexts(&self) -> bool {
        matches!(self.kind(), Kind::Register | Kind::Lww | Kind::Strong) && !self.has_sort_keys()
    }

    /// Returns the layout of a bucket for this load.
    pub(crate) fn layout(&self) -> Layout {
        let field = if self.kind() == Kind::Map { crate::target::native::MAP_FIELD } else { "" };
        let indexes = self.shape.indexes.iter().map(|it| (it.clone(), format!("{field}/{it}")));
        let sorted = self.has_sort_keys() || self.kind() == Kind::Set;
        Layout { sorted, indexes: indexes.collect(), ..Layout::default() }
    }

    /// Adapts the settings to a bucket that exists.
    ///
    /// # Errors
    /// It cannot hold the values of this load.
    pub(crate) fn adopt_bucket(&mut self, kind: Kind, sorted: bool) -> Result<(), SettingsError> {
        let needed = self.requests.kind().filter(|_| self.requests != Scans);
        let needed = self.shape.kind.or(needed);
        self.shape.kind = Some(kind);
        self.shape.sorted = sorted;
        if !needed.map_or(self.holds_values(), |needed| needed == kind) {
            let needed = needed.map_or("register, lww, map or strong".into(), |it| it.to_string());
            return Err(SettingsError::Invalid(format!(
                "the bucket's kind is {kind}, but this workload needs {needed}"
            )));
        }
        match (self.requests, sorted) {
            (Scans, false) => Err(SettingsError::Workload("needs a sorted bucket")),
            (MultiGet | Transfers { .. }, true) if kind != Kind::Set => {
                Err(SettingsError::Workload("does not support a sorted bucket"))
            }
            _ => Ok(()),
        }
    }

    /// Returns true if the run sends only probes.
    pub fn is_without_load(&self) -> bool {
        self.probing.as_ref().is_some_and(|probing| probing.alone)
    }

    /// Validates the settings before anything is sent.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn check(&self) -> Result<(), SettingsError> {
        Quorum::check(&self.quorum)?;
        let invalid = |message| Err(SettingsError::Invalid(message));
        let check_range = |setting: &str, value: u32, max: u32| {
            (1..=max).contains(&value).ok_or_else(|| {
                SettingsError::Invalid(format!("{setting}={value}: must be 1 to {max}"))
            })
        };
        match self.pace {
            LoadPace::Closed(_) => {
                check_range("concurrency", self.sessions(), CONCURRENCY_MAX)?;
            }
            LoadPace::Open(OpenLoop { rate, arrivals: _, outstanding_max }) => {
                check_range("rate", rate, RATE_MAX)?;
                check_range("outstanding-max", outstanding_max, OUTSTANDING_MAX)?;
            }
        }
        if let Some(Probing { after, rate, .. }) = &self.probing {
            check_range("probe-rate", rate.unwrap_or(1), PROBE_RATE_MAX)?;
            let soonest = after.iter().min();
            if soonest.is_none_or(|soonest| *soonest >= self.length)
                || after.iter().any(|after| *after > PROBE_AFTER_MAX)
            {
                return invalid(format!(
                    "invalid probe delays: at least one must be shorter than the run, and none may \
                     exceed {PROBE_AFTER_MAX:?}"
                ));
            }
        }
        check_range("connections", self.connections, CONNECTIONS_MAX)?;
        check_range("count", self.count.unwrap_or(1), self.requests.count_max())?;
        check_range("keys", self.keys, KEYS_MAX)?;
        if let Distribution::Hotspot { ops_percent, keys_percent } = self.distribution {
            check_range("hotspot operations in percent", ops_percent.into(), 100)?;
            check_range("hotspot keys in percent", keys_percent.into(), 100)?;
        }
        let smallest = self.value_bytes;
        let largest = self.value_bytes_max.unwrap_or(smallest);
        if smallest > largest {
            return invalid(format!(
                "values of {smallest} to {largest} bytes: the minimum must not exceed the maximum"
            ));
        }
        if largest > VALUE_BYTES_MAX {
            return invalid(format!(
                "values of {largest} bytes: at most {VALUE_BYTES_MAX} are allowed"
            ));
        }
        if self.history.is_some() && smallest < ValueCodec::BYTES {
            return invalid(format!(
                "values of {smallest} bytes: a recorded run needs at least {} to store the \
                 operation ID",
                ValueCodec::BYTES
            ));
        }
        let shares = 0.0..=1.0;
        if !shares.contains(&self.read_ratio) {
            return invalid(format!(
                "read-ratio={}: must be 0 (only writes) to 1 (only reads)",
                self.read_ratio
            ));
        }
        let sum = self.read_ratio + self.insert_ratio + self.rmw_ratio;
        if !shares.contains(&self.insert_ratio)
            || !shares.contains(&self.rmw_ratio)
            || sum > 1.0 + ROUNDING
        {
            return invalid(
                "reads, inserts and read-modify-writes: each ratio must be 0 to 1, and their sum \
                 at most 1"
                    .into(),
            );
        }
        if self.length.is_zero() || self.ops == Some(0) {
            return invalid(
                "the duration and the operation count must be greater than zero".into(),
            );
        }
        if self.timeout.is_zero() || self.timeout.as_millis() > u128::from(TIMEOUT_MS_MAX) {
            return invalid(format!(
                "timeout must be greater than zero and at most {TIMEOUT_MS_MAX} ms"
            ));
        }
        self.check_requests()?;
        match self.bucket {
            Some(_) => Ok(()), // checked later, when the bucket's kind is known
            None => self.check_writers(),
        }
    }

    /// Rejects settings that the kind of requests does not support.
    pub(crate) fn check_requests(&self) -> Result<(), SettingsError> {
        let checks_versions = self.history.is_some() || self.probing.is_some();
        Err(SettingsError::Workload(match self.requests {
            _ if self.history.is_some() && (self.file.is_some() || !self.has_contexts()) => {
                "does not support --history"
            }
            GetPut if self.has_contexts() || self.max_staleness.is_none() => {
                return Ok(());
            }
            _ if self.max_staleness.is_some() => "does not support --max-staleness",
            _ if checks_versions => "does not support --history or probes",
            Scans if self.rmw_ratio > 0.0 => "does not support read-modify-writes",
            Transfers { .. } if !self.read_from.is_empty() => "does not support --read-from",
            Transfers { accounts } if !(2..=GROUP).contains(&accounts.into()) => {
                "needs 2 to 10 accounts per transfer"
            }
            Transfers { .. } if !self.keys.is_multiple_of(GROUP) => {
                "needs a multiple of ten keys (--keys)"
            }
            Transfers { .. } if !self.preload => "does not support --no-preload",
            _ => return Ok(()),
        }))
    }

    /// Rejects a run that has fewer keys than writers, unless keys are shared.
    pub(crate) fn check_writers(&self) -> Result<(), SettingsError> {
        let keys = self.keys;
        let writers = self.sessions();
        if !self.shared_keys && self.read_ratio < 1.0 && keys < writers {
            return Err(SettingsError::Invalid(format!(
                "{keys} keys cannot be divided among {writers} writers: use more keys, a lower \
                 concurrency, or shared keys"
            )));
        }
        Ok(())
    }
}

/// An invalid run configuration. Nothing was sent.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// The quorum settings contradict each other.
    #[error(transparent)]
    Quorum(#[from] QuorumError),
    /// A setting is out of range or does not fit the others. The text names it and the reason.
    #[error("{0}")]
    Invalid(String),
    /// A setting is not supported in a strong bucket.
    #[error("the bucket is strong: {reason}")]
    Strong {
        /// The unsupported setting and the reason.
        reason: &'static str,
    },
    /// The cluster to predict is impossible.
    #[error("cannot predict for this cluster: {0}")]
    WhatIf(String),
    /// The workload does not support another setting.
    #[error("this workload {0}")]
    Workload(&'static str),
}

/// The tolerance for ratios entered as percentages, which may not add up to exactly 1.
const ROUNDING: f64 = 1e-9;

/// The default number of operations in flight: enough for group commit and frame coalescing to take
/// effect, but not enough for queueing to dominate latency.
pub const CONCURRENCY_DEFAULT: u32 = 64;

/// The maximum number of operations in flight. More would only measure queueing.
pub const CONCURRENCY_MAX: u32 = 10_000;

/// The maximum number of arrivals per second. More would only measure the load generator.
pub const RATE_MAX: u32 = 1_000_000;

/// The default limit on outstanding operations in an open loop. It absorbs a one-second stall at
/// 10,000/s.
pub const OUTSTANDING_MAX_DEFAULT: u32 = 10_000;

/// The highest allowed limit on outstanding operations. Each uses a few KiB plus its value.
pub const OUTSTANDING_MAX: u32 = 1_000_000;

/// The number of sessions in an open loop. It equals the default concurrency, so that results are
/// comparable.
pub const OPEN_SESSIONS: u32 = CONCURRENCY_DEFAULT;

/// The maximum number of connections per node. Each has its own socket, buffers and keep-alives.
pub const CONNECTIONS_MAX: u32 = 256;

/// The maximum number of keys, including inserted ones. Beyond it, inserts become updates. Each
/// written key costs the load generator about 200 bytes for its last context and recent dots.
pub const KEYS_MAX: u32 = 10_000_000;

#[cfg(test)]
mod tests {
    use atoll_client::ConsistencyLevel;

    use super::*;

    /// Each case changes the default settings and checks the start of the error message.
    #[test]
    fn invalid_settings_are_rejected() {
        let check = |change: fn(&mut RunSettings), expected: &str| {
            let mut run = RunSettings::default();
            change(&mut run);
            let message = run.check().map_or_else(|error| error.to_string(), |()| "fine".into());
            assert!(message.starts_with(expected), "{message:?} instead of {expected:?}");
        };
        check(|_| (), "fine");
        check(|run| run.quorum.r = Some(ConsistencyLevel::Count(0)), "r=0: ");
        check(|run| run.quorum.n = Some(0), "n=0: ");
        check(|run| run.pace = LoadPace::Closed(Some(0)), "concurrency=0: must be 1 to 10000");
        check(|run| run.pace = open(0, 1), "rate=0: must be 1 to 1000000");
        check(|run| run.pace = open(1_000_001, 1), "rate=1000001: ");
        check(|run| run.pace = open(1, 0), "outstanding-max=0: ");
        check(|run| run.pace = open(1, 1), "fine");
        check(|run| (run.keys, run.pace) = (63, open(1, 1)), "fine");
        check(|run| run.connections = 257, "connections=257: must be 1 to 256");
        check(|run| run.keys = 0, "keys=0: ");
        check(|run| probe(run, Some(0), &[0]), "probe-rate=0: must be 1 to 100000");
        check(|run| probe(run, None, &[]), "invalid probe delays");
        check(|run| probe(run, None, &[10_000]), "invalid probe delays");
        check(|run| probe(run, None, &[0, 60_001]), "invalid probe delays");
        check(|run| probe(run, Some(1), &[0, 60_000]), "fine");
        check(|run| run.value_bytes = 0, "fine");
        check(|run| run.value_bytes = VALUE_BYTES_MAX + 1, "values of 1048577 bytes");
        check(|run| run.value_bytes = 7, "fine");
        check(|run| record(run, 7), "values of 7 bytes: a recorded run needs at least 8");
        check(|run| record(run, 8), "fine");
        check(|run| run.read_ratio = 1.1, "read-ratio=1.1: ");
        check(|run| run.read_ratio = f64::NAN, "read-ratio=NaN: ");
        check(|run| (run.insert_ratio, run.rmw_ratio) = (0.2, 0.3), "fine");
        check(|run| (run.insert_ratio, run.rmw_ratio) = (0.2, 0.4), "reads, inserts and");
        check(|run| run.insert_ratio = f64::NAN, "reads, inserts and");
        check(|run| run.value_bytes_max = Some(1024), "fine");
        check(|run| run.value_bytes_max = Some(1023), "values of 1024 to 1023 bytes");
        check(|run| run.value_bytes_max = Some(VALUE_BYTES_MAX + 1), "values of 1048577 bytes");
        check(|run| run.distribution = hotspot(80, 20), "fine");
        check(|run| run.distribution = hotspot(0, 20), "hotspot operations in percent=0: ");
        check(|run| run.distribution = hotspot(80, 101), "hotspot keys in percent=101: ");
        check(|run| run.length = Duration::ZERO, "the duration and the operation count");
        check(|run| run.ops = Some(0), "the duration and the operation count");
        check(|run| run.timeout = Duration::ZERO, "timeout must be");
        check(|run| run.timeout = Duration::from_secs(61), "timeout must be");
        check(|run| run.keys = 63, "fine");
        check(
            |run| (run.keys, run.pace) = (63, LoadPace::Closed(Some(64))),
            "63 keys cannot be divided among 64 writers",
        );
        check(|run| (run.keys, run.shared_keys) = (63, true), "fine");
        check(|run| (run.keys, run.read_ratio) = (63, 1.0), "fine");
        check(|run| (run.keys, run.pace) = (63, LoadPace::Closed(Some(63))), "fine");
    }

    fn probe(run: &mut RunSettings, rate: Option<u32>, after_ms: &[u64]) {
        let after = after_ms.iter().copied().map(Duration::from_millis).collect();
        run.probing = Some(Probing { after, rate, ..Probing::default() });
    }

    fn record(run: &mut RunSettings, bytes: usize) {
        (run.value_bytes, run.history) = (bytes, Some("history.jsonl".into()));
    }

    fn hotspot(ops_percent: u8, keys_percent: u8) -> Distribution {
        Distribution::Hotspot { ops_percent, keys_percent }
    }

    fn open(rate: u32, outstanding_max: u32) -> LoadPace {
        LoadPace::Open(OpenLoop { rate, arrivals: Arrivals::Poisson, outstanding_max })
    }
}
