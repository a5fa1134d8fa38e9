//! The statistics collected during the load. All workers share one instance, on one thread.

use std::{collections::BTreeMap, ops::Deref, time::Duration};

use atoll_client::{RequestError, WriteEffect};
use atoll_wire::micros_u64;
use hdrhistogram::Histogram;

use crate::{
    Conflicts, ReadVerdict,
    load::{
        site_stats::{BoundedStats, SiteStats},
        time_line::TimelineRecorder,
    },
    staleness::{
        missed::{Miss, MissedWrites},
        visibility::Visibility,
    },
};

/// The statistics of the operations that started within the measurement window.
#[derive(Default)]
pub(crate) struct LoadStats {
    pub reads: OperationStats,
    pub writes: OperationStats,
    /// Complete read-modify-writes. Their reads and writes are also counted individually.
    pub read_modify_writes: OperationStats,
    /// Reads and writes for each second of the run.
    pub time_line: TimelineRecorder,
    /// Open loop: arrivals within the measured time, sent or not.
    pub arrivals: u64,
    /// Arrivals that were not sent because too many operations were outstanding.
    pub skipped: u64,
    /// The peak number of outstanding operations.
    pub outstanding_max: usize,
    /// The delay between the scheduled and the actual send time, in microseconds.
    pub slip: LatencyHistogram,
    /// Reads made to obtain a context, successful or not. They are excluded from `reads`.
    pub context_reads: u64,
    /// Contention on strong keys.
    pub conflicts: Conflicts,
    /// Failed writes by their effect.
    pub effects: BTreeMap<&'static str, u64>,
    /// Reads without a value.
    pub missing: u64,
    /// The number of reads that returned a value, by sibling count.
    pub siblings: BTreeMap<u64, u64>,
    /// Reads of keys on which nothing had been acknowledged.
    pub unwritten: u64,
    /// Reads that returned values but no context, and so could not be checked.
    pub unchecked: u64,
    /// Reads that covered all acknowledged writes.
    pub fresh: u64,
    /// Stale reads by the number of acknowledged writes they missed.
    pub behind: BTreeMap<u32, u64>,
    /// Checked reads by the time since the latest acknowledgment.
    pub visibility: Visibility,
    /// The writes that stale reads missed.
    pub missed: MissedWrites,
    /// Reads by the node that coordinated them.
    pub coordinators: BTreeMap<u32, u64>,
    /// Empty unless the cluster has several datacenters.
    pub sites: SiteStats,
    /// Empty unless the reads have a staleness bound.
    pub bounded: BoundedStats,
}

/// The result of checking a read's context.
pub(crate) struct ReadCheck {
    pub key: u32,
    /// The result against the writes of all sessions.
    pub verdict: ReadVerdict,
    /// The age of the latest acknowledgment when the read started, if there was one.
    pub since_newest_ack: Option<Duration>,
    /// The acknowledged writes that the read missed.
    pub missed: Vec<Miss>,
    /// For a bounded read: the age of the oldest missed write that the bound covers, or zero.
    /// `None` if the bound covers no write of the key.
    pub bounded: Option<Duration>,
}

/// The latencies of successful operations and the error types of failed ones.
#[derive(Default)]
pub(crate) struct OperationStats {
    /// The latency in microseconds. In an open loop, it is measured from the scheduled time.
    pub latency: LatencyHistogram,
    /// The service time in microseconds, measured from the actual send time.
    pub service: LatencyHistogram,
    /// The number of latencies above [`LATENCY_MICROS_MAX`], which are recorded as that value.
    pub over_limit: u64,
    pub errors: BTreeMap<&'static str, u64>,
    /// The message of the first failure.
    pub first_error: Option<String>,
}

impl LoadStats {
    /// Records an open-loop arrival that found `outstanding` operations in flight.
    pub fn record_arrival(&mut self, outstanding: usize, sent: bool) {
        self.arrivals += 1;
        self.skipped += u64::from(!sent);
        self.outstanding_max = self.outstanding_max.max(outstanding + usize::from(sent));
    }

    /// Records a read with this number of siblings. `check` is `None` if it has no context.
    pub fn record_read(&mut self, values: u64, check: Option<ReadCheck>) {
        match values {
            0 => self.missing += 1,
            values => *self.siblings.entry(values).or_default() += 1,
        }
        let Some(check) = check else {
            self.unchecked += 1;
            return;
        };
        match check.verdict {
            ReadVerdict::Unwritten => self.unwritten += 1,
            ReadVerdict::Fresh => self.fresh += 1,
            ReadVerdict::Stale(behind) => *self.behind.entry(behind).or_default() += 1,
        }
        if let Some(age) = check.since_newest_ack {
            self.visibility.add(age, check.verdict == ReadVerdict::Fresh);
        }
        self.missed.add(check.key, check.missed);
    }

    /// Records a failed write and its effect.
    pub fn write_failed(&mut self, error: &RequestError, effect: &WriteEffect) {
        self.writes.failed(error);
        let effect = match effect {
            WriteEffect::NotApplied => "not applied",
            WriteEffect::Applied(_) => "applied on some",
            WriteEffect::Unknown => "unknown",
        };
        *self.effects.entry(effect).or_default() += 1;
    }

    /// Returns the number of stale reads.
    pub fn stale(&self) -> u64 {
        self.behind.values().sum()
    }

    /// Returns the number of reads that were checked for staleness.
    pub fn checked(&self) -> u64 {
        self.fresh + self.stale()
    }
}

impl OperationStats {
    /// Records a successful operation.
    pub fn succeeded(&mut self, latency: Duration, service: Duration) {
        self.latency.observe(latency);
        self.service.observe(service);
        self.over_limit += u64::from(latency > Duration::from_micros(LATENCY_MICROS_MAX));
    }

    /// Records a failed operation.
    pub fn failed(&mut self, error: &RequestError) {
        self.first_error.get_or_insert_with(|| error.to_string());
        *self.errors.entry(error.label()).or_default() += 1;
    }

    /// Returns the number of failed operations.
    pub fn failures(&self) -> u64 {
        self.errors.values().sum()
    }
}

/// A histogram of durations in microseconds, with three significant digits.
pub(crate) struct LatencyHistogram(pub Histogram<u64>);

impl LatencyHistogram {
    /// Records a duration. One above [`LATENCY_MICROS_MAX`] is recorded as the maximum.
    pub fn observe(&mut self, duration: Duration) {
        self.0.saturating_record(micros_u64(duration));
    }
}

impl Default for LatencyHistogram {
    fn default() -> Self {
        LatencyHistogram(
            Histogram::new_with_bounds(1, LATENCY_MICROS_MAX, 3).expect("constant bounds"),
        )
    }
}

impl Deref for LatencyHistogram {
    type Target = Histogram<u64>;

    fn deref(&self) -> &Histogram<u64> {
        &self.0
    }
}

/// The highest recordable latency. It exceeds the longest request timeout plus the client's grace
/// period, so only a load generator that is minutes behind schedule can exceed it.
pub(crate) const LATENCY_MICROS_MAX: u64 = 120_000_000;
