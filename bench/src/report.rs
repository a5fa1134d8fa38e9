//! The report of a benchmark run.
//!
//! It is plain data, and field names include their unit. Programs read it as JSON with the schema
//! [`SCHEMA`]. Within one schema version, fields may be added but are never removed or redefined.

pub(crate) mod configuration;
pub(crate) mod datacenters;
pub(crate) mod fresh;
pub(crate) mod latencies;
pub(crate) mod machine;
pub(crate) mod merge;
pub(crate) mod nodes;
mod prediction;
pub(crate) mod saved;
pub(crate) mod time_line;
mod warnings;

use std::{collections::BTreeMap, mem, time::Duration};

use atoll_client::{NodeId, Receipt, View};
use atoll_output::traffic::SampledStaleness;
use atoll_ring::Datacenter;
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use time_line::IntervalOperations;

use self::{
    configuration::Configuration,
    datacenters::{BoundedReads, DatacenterResults},
    fresh::{Prediction, Probes},
    latencies::Latencies,
    machine::MachineInfo,
    nodes::NodesUsage,
    time_line::{FaultBand, TimelineRow},
};
use crate::{
    FreshAfter, OpenLoop, Part, Requests, Rounds, RunSettings, Transfers,
    load::{
        measure::{LoadStats, OperationStats},
        observer::Observed,
    },
};

/// The schema name and version of a report.
pub const SCHEMA: &str = "atoll.bench/v2";

/// The results of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BenchReport {
    /// [`SCHEMA`].
    pub schema: String,
    /// The version of the load generator.
    pub version: String,
    /// True if the user interrupted the run.
    pub interrupted: bool,
    /// The reason why the run ended early without being interrupted, if it did.
    pub ended_early: Option<String>,
    /// The time, in measured seconds, after which no operation succeeded because the cluster
    /// failed. All rates are averaged over the entire run, including that period. `None` if there
    /// was no such stall.
    pub stalled_since_s: Option<f64>,
    /// The start time in seconds since 1970, if it was recorded.
    pub started_unix_s: Option<u64>,
    /// The command that repeats the run, if it was started from the command line.
    pub command: Option<String>,
    /// The name or the URL of the target. Omitted if the run named none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The server, unless the run used Atoll's own protocol.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    /// The beginning of the name of every key.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key_prefix: String,
    /// The rounds, if the run took turns with others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rounds: Option<Rounds>,
    /// The part, if the run was one of several processes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub part: Option<Part>,
    /// The faults that the run has not injected itself, such as a node that was cut off.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<String>,
    /// The settings, with defaults filled in.
    pub configuration: Configuration,
    /// The cluster under test.
    pub cluster: ClusterSummary,
    /// The machine of the load generator.
    pub machine: MachineInfo,
    /// The preload of all keys, if there was one.
    pub preload: Option<Preload>,
    /// The duration of the measurement.
    pub seconds: f64,
    /// Successful reads and writes per second.
    pub ops_per_s: f64,
    /// The schedule adherence of an open loop. `None` for a closed loop.
    pub schedule: Option<ScheduleStats>,
    /// All reads, except those that a writer makes to obtain a context.
    pub reads: Operations,
    /// All writes. The time to read a context first is not in the latency of a closed loop, and
    /// never in `service_ms`.
    pub writes: Operations,
    /// Read-modify-writes, timed from the start of the read to the end of the write. `None` if the
    /// workload has none. Their reads and writes are also counted above, so each is two operations
    /// there and one arrival in an open loop.
    pub read_modify_writes: Option<Operations>,
    /// The operations of a workload file. They are also counted as reads or writes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub operations: Vec<NamedOperations>,
    /// Keys inserted during the run, including the warm-up.
    pub keys_inserted: u32,
    /// Reads that found no value.
    pub reads_missing: u64,
    /// Reads by the node that coordinated them.
    pub reads_by_coordinator: BTreeMap<String, u64>,
    /// Reads that writers made to obtain a context.
    pub context_reads: u64,
    /// Failed writes by their effect: "not applied", "applied on some" or "unknown".
    pub failed_write_effects: BTreeMap<String, u64>,
    /// Reads checked against the writes acknowledged before they started.
    pub staleness: Staleness,
    /// The staleness of the same reads as the nodes have estimated it from their samples. Omitted
    /// if they reported none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sampled: Option<SampledStaleness>,
    /// The results by datacenter. Omitted if the cluster has only one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub datacenters: Option<DatacenterResults>,
    /// The results of reads with a staleness bound. Omitted without a bound.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bounded: Option<BoundedReads>,
    /// Values that were written concurrently.
    pub siblings: Siblings,
    /// Contention statistics. Omitted if the bucket is not strong.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conflicts: Option<Conflicts>,
    /// The checks of the transfers workload; omitted for other workloads and interrupted runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfers: Option<Transfers>,
    /// Reads at fixed delays after a write. `None` if probing was disabled.
    pub probes: Option<Probes>,
    /// The model's prediction for the probes. `None` without probes, with injected faults, or if
    /// the run was too short.
    pub prediction: Option<Prediction>,
    /// The results per second.
    pub time_line: Vec<TimelineRow>,
    /// The faults injected during the run.
    pub faults: Vec<FaultBand>,
    /// The resource usage of the nodes.
    pub nodes: NodesUsage,
    /// The resource usage of the load generator.
    pub load_generator: LoadGenerator,
    /// The temporary buckets that could not be dropped. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remaining_buckets: Vec<String>,
    /// True if keys with [`BenchReport::key_prefix`] could not be deleted. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keys_remain: bool,
}

/// The results of one operation of a workload file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NamedOperations {
    /// Its type, bucket and levels.
    pub name: String,
    /// Its results.
    #[serde(flatten)]
    pub results: Operations,
}

/// The cluster as the load generator saw it. It is empty unless the run used Atoll's own protocol.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClusterSummary {
    /// Its id.
    pub id: String,
    /// Epoch of its view.
    pub epoch: u64,
    /// The number of members.
    pub nodes: usize,
    /// The replication factor of the default bucket.
    pub replicas: u8,
}

/// The preload, which writes all keys before the run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Preload {
    /// The number of keys.
    pub keys: u32,
    /// The duration, with one read and one write per key.
    pub seconds: f64,
}

/// The results for one type of operation.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Operations {
    /// The number of successful operations.
    pub count: u64,
    /// Successful operations per second.
    pub per_s: f64,
    /// The number of failed operations.
    pub failed: u64,
    /// Failed operations by error type.
    pub errors: BTreeMap<String, u64>,
    /// The message of the first failure. Omitted if there was none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_error: Option<String>,
    /// The latency of successful operations, or `None` if there were none. It is measured from the
    /// send time in a closed loop, and from the scheduled time in an open loop.
    pub latency_ms: Option<Latency>,
    /// The service time in an open loop, measured from the actual send time. `None` in a closed
    /// loop, where it equals `latency_ms`.
    pub service_ms: Option<Latency>,
    /// The full histogram behind `latency_ms`, for merging with other runs.
    pub latencies_us: Latencies,
    /// Successful operations that took longer than two minutes. They are recorded as two minutes.
    pub beyond_scale: u64,
}

/// Latency percentiles in milliseconds, from an HDR histogram with three significant digits.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Latency {
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The 99.9th percentile.
    pub p99_9: f64,
    /// The maximum.
    pub max: f64,
    /// The mean.
    pub mean: f64,
}

/// Statistics on reads that missed a write acknowledged before they started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Staleness {
    /// Reads that could be checked: the key had an acknowledged write and the response had a
    /// context.
    pub checked: u64,
    /// Checked reads whose context did not cover every acknowledged write.
    pub stale: u64,
    /// `stale / checked`, or `None` if no read was checked.
    pub share: Option<f64>,
    /// The mean number of acknowledged writes that a stale read missed.
    pub behind_mean: Option<f64>,
    /// The maximum number of acknowledged writes that a stale read missed.
    pub behind_max: u32,
    /// Stale reads by how many acknowledged writes they missed.
    pub behind: BTreeMap<u32, u64>,
    /// The number of superseded writes tracked per key.
    pub remembered: usize,
    /// True if a read missed all tracked writes. The `behind` values are then lower bounds.
    pub behind_at_least: bool,
    /// True if every current write was tracked, so that `stale` is exact.
    pub exact: bool,
    /// Checked reads by the time from their key's latest acknowledgment to their send time, with
    /// [`BUCKETS_PER_DECADE`](crate::BUCKETS_PER_DECADE) buckets per decade. Empty buckets are
    /// omitted.
    pub by_time_since_ack: Vec<FreshAfter>,
    /// The staleness of stale reads: the time from the acknowledgment of the oldest missed write to
    /// the read's send time. `None` if no read was stale.
    pub out_of_date_ms: Option<Latency>,
    /// Acknowledged writes that some read missed.
    pub writes_missed: u64,
    /// Their inconsistency windows: from the acknowledgement to the sending of the last read that
    /// missed the write. `None` if none was missed.
    pub window_ms: Option<Latency>,
    /// Reads of keys with no acknowledged write in this run.
    pub unwritten: u64,
    /// Reads that returned no context because the key's history is too long.
    pub unchecked: u64,
}

/// Values that were written concurrently and not yet replaced.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Siblings {
    /// Reads that returned more than one value.
    pub reads: u64,
    /// The mean number of values per non-empty read.
    pub values_mean: Option<f64>,
    /// The maximum number of values in one read.
    pub values_max: u64,
    /// Non-empty reads by the number of values returned.
    pub reads_by_values: BTreeMap<u64, u64>,
}

/// The resource usage of the load generator.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LoadGenerator {
    /// The mean number of cores in use, if the system reports it.
    pub cpu_cores: Option<f64>,
    /// CPU time per successful operation in microseconds, if the system reports it.
    pub cpu_us_per_op: Option<f64>,
    /// True if the load generator was CPU-bound, so that the cluster may be faster than measured.
    pub saturated: Option<bool>,
    /// A warning message if it was saturated.
    pub warning: Option<String>,
}

/// The raw results that [`BenchReport::new`] evaluates.
pub(crate) struct RunMeasurements {
    pub configuration: Configuration,
    /// The datacenter of each site.
    pub datacenters: Vec<Datacenter>,
    pub elapsed: Duration,
    pub rounds: Option<Rounds>,
    pub cpu: Option<f64>,
    pub observed: Observed,
    pub window: usize,
    pub overflowed: u64,
    pub stats: LoadStats,
    pub probes: Option<Probes>,
}

/// The utilization of its single core above which the load generator is the bottleneck.
const SATURATED_ABOVE: f64 = 0.9;

impl BenchReport {
    /// Evaluates the measurements. The fields that need no evaluation are left to the caller.
    pub(crate) fn new(run: &RunSettings, mut measurements: RunMeasurements) -> BenchReport {
        let seconds = measurements.elapsed.as_secs_f64();
        let time_line = mem::take(&mut measurements.stats.time_line);
        let stats = &measurements.stats;
        let is_open_loop = run.pace.open().is_some();
        let reads = Operations::new(&stats.reads, seconds, is_open_loop);
        let writes = Operations::new(&stats.writes, seconds, is_open_loop);
        let ops_per_s = rate(reads.count + writes.count, seconds);
        let probes = measurements.probes.as_ref().filter(|_| ops_per_s > 0.0);
        let probed = probes.map_or(0, |probes| probes.writes);
        let requests_per_s = ops_per_s + rate(2 * probed, seconds);
        let Observed { nodes: mut statuses, mut sampled, .. } = measurements.observed;
        let conditions = nodes::conditions(&statuses);
        if measurements.rounds.is_some() {
            (statuses, sampled) = Default::default(); // They include the other runs.
        }
        BenchReport {
            schema: SCHEMA.into(),
            version: env!("CARGO_PKG_VERSION").into(),
            key_prefix: run.key_prefix.clone(),
            rounds: measurements.rounds,
            part: run.part,
            conditions,
            machine: MachineInfo::detect(),
            seconds: round(seconds, 3),
            ops_per_s,
            schedule: run.pace.open().map(|settings| ScheduleStats::new(settings, stats)),
            reads,
            writes,
            read_modify_writes: (run.rmw_ratio > 0.0)
                .then(|| Operations::new(&stats.read_modify_writes, seconds, is_open_loop)),
            reads_missing: stats.missing,
            reads_by_coordinator: (stats.coordinators.iter())
                .map(|(node, reads)| (NodeId(*node).to_string(), *reads))
                .collect(),
            context_reads: stats.context_reads,
            failed_write_effects: to_owned_keys(&stats.effects),
            staleness: Staleness::new(stats, measurements.window, measurements.overflowed),
            datacenters: (!run.from.is_empty()).then(|| {
                DatacenterResults::new(&stats.sites, &measurements.datacenters, &statuses)
            }),
            bounded: run.max_staleness.map(|bound| BoundedReads::new(bound, &stats.bounded)),
            siblings: Siblings::new(&stats.siblings),
            conflicts: (measurements.configuration.strong && run.requests == Requests::GetPut)
                .then_some(stats.conflicts),
            configuration: measurements.configuration,
            probes: measurements.probes,
            time_line: time_line.into_rows(measurements.elapsed),
            nodes: NodesUsage::between(&statuses[0], &statuses[1], requests_per_s),
            load_generator: LoadGenerator::new(measurements.cpu, requests_per_s),
            sampled,
            ..BenchReport::default()
        }
    }
}

impl ClusterSummary {
    pub(crate) fn from_view(view: &View) -> ClusterSummary {
        ClusterSummary {
            id: view.cluster().to_string(),
            epoch: view.epoch().0,
            nodes: view.members().len(),
            replicas: view.replication(view.default_bucket()).to.n,
        }
    }
}

impl Operations {
    pub(crate) fn new(stats: &OperationStats, seconds: f64, is_open_loop: bool) -> Operations {
        let count = stats.latency.len();
        Operations {
            count,
            per_s: rate(count, seconds),
            failed: stats.failures(),
            errors: to_owned_keys(&stats.errors),
            first_error: stats.first_error.clone(),
            latency_ms: Latency::from_histogram(&stats.latency),
            service_ms: Latency::from_histogram(&stats.service).filter(|_| is_open_loop),
            latencies_us: Latencies::from_histogram(&stats.latency),
            beyond_scale: stats.over_limit,
        }
    }
}

impl Latency {
    /// Summarizes a histogram of microseconds. Returns `None` if it is empty.
    pub fn from_histogram(micros: &Histogram<u64>) -> Option<Latency> {
        let at = |quantile| micros.value_at_quantile(quantile) as f64 / 1000.0;
        (!micros.is_empty()).then(|| Latency {
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p99_9: at(0.999),
            max: micros.max() as f64 / 1000.0,
            mean: round(micros.mean() / 1000.0, 3),
        })
    }
}

impl Siblings {
    fn new(reads_by_values: &BTreeMap<u64, u64>) -> Siblings {
        let with_values: u64 = reads_by_values.values().sum();
        let values = reads_by_values.iter().map(|(values, reads)| values * reads).sum();
        Siblings {
            reads: with_values - reads_by_values.get(&1).unwrap_or(&0),
            values_mean: mean(values, with_values),
            values_max: reads_by_values.keys().last().copied().unwrap_or(0),
            reads_by_values: reads_by_values.clone(),
        }
    }
}

impl Staleness {
    fn new(stats: &LoadStats, remembered: usize, overflowed: u64) -> Staleness {
        let missed = stats.behind.iter().map(|(behind, reads)| u64::from(*behind) * reads).sum();
        let behind_max = stats.behind.keys().last().copied().unwrap_or(0);
        let windows = stats.missed.windows();
        Staleness {
            checked: stats.checked(),
            stale: stats.stale(),
            share: rounded_share(stats.stale(), stats.checked()),
            behind_mean: mean(missed, stats.stale()),
            behind_max,
            behind: stats.behind.clone(),
            remembered,
            behind_at_least: behind_max as usize >= remembered,
            exact: overflowed == 0,
            by_time_since_ack: stats.visibility.buckets(),
            out_of_date_ms: Latency::from_histogram(&stats.missed.out_of_date),
            writes_missed: windows.len(),
            window_ms: Latency::from_histogram(&windows),
            unwritten: stats.unwritten,
            unchecked: stats.unchecked,
        }
    }
}

impl LoadGenerator {
    fn new(cpu_cores: Option<f64>, ops_per_s: f64) -> LoadGenerator {
        let warning = cpu_cores.filter(|cores| *cores > SATURATED_ABOVE).map(|cores| {
            format!(
                "the load generator used {:.0} % of its single core; the cluster may be faster \
                 than measured",
                cores * 100.0
            )
        });
        LoadGenerator {
            cpu_cores: cpu_cores.map(|cores| round(cores, 2)),
            cpu_us_per_op: (cpu_cores.filter(|_| ops_per_s > 0.0))
                .map(|cores| round(cores * 1e6 / ops_per_s, 1)),
            saturated: cpu_cores.is_some().then_some(warning.is_some()),
            warning,
        }
    }
}

fn rate(count: u64, seconds: f64) -> f64 {
    if seconds > 0.0 { round(count as f64 / seconds, 1) } else { 0.0 }
}

fn mean(sum: u64, count: u64) -> Option<f64> {
    share(sum, count).map(|mean| round(mean, 3))
}

fn to_owned_keys(counts: &BTreeMap<&'static str, u64>) -> BTreeMap<String, u64> {
    counts.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect()
}

/// Rounds to `digits` decimal places, to avoid false precision.
pub(crate) fn round(value: f64, digits: i32) -> f64 {
    let scale = 10f64.powi(digits);
    (value * scale).round() / scale
}

// Contention statistics for a strong bucket.
//
// The owners agree on one write at a time. A read-modify-write may therefore find that the value
// has changed, and a proposer may be preempted by another. Neither is a failure: the first is a
// valid response, and the second only adds latency.

/// Counts of contended requests in a strong bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflicts {
    /// Read-modify-writes that had no effect because another client changed the key after their
    /// read. They count as neither successes nor failures.
    pub conditions_not_met: u64,
    /// Writes that the proposer retried because the owners had promised a higher ballot or the ring
    /// had changed.
    pub writes_retried: u64,
    /// Reads that took more than one round trip, because a write was in progress or an owner was
    /// out of date.
    pub reads_prolonged: u64,
}

impl Conflicts {
    /// Records an acknowledged write.
    pub(crate) fn record_write(&mut self, receipt: &Receipt) {
        self.writes_retried += u64::from(round_trips(receipt) > UNCONTENDED_WRITE_ROUND_TRIPS);
    }

    /// Records a successful read.
    pub(crate) fn record_read(&mut self, receipt: &Receipt) {
        self.reads_prolonged += u64::from(round_trips(receipt) > 1);
    }
}

/// Returns the number of Paxos round trips, or 0 if the key is not strong.
fn round_trips(receipt: &Receipt) -> u8 {
    receipt.consensus.as_ref().map_or(0, |commit| commit.round_trips)
}

/// The most round trips of an uncontended write: one to prepare, for a new proposer, and one to
/// accept.
const UNCONTENDED_WRITE_ROUND_TRIPS: u8 = 2;

// Schedule adherence of an open loop. It shows whether the load generator distorted the latencies.

/// Statistics on how closely an open loop followed its schedule.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScheduleStats {
    /// Operations that should have been sent in the measured time.
    pub arrivals: u64,
    /// Operations that were not sent because too many were outstanding. They are in no other
    /// statistic.
    pub skipped: u64,
    /// The peak number of outstanding operations.
    pub outstanding_max: usize,
    /// The delay between the scheduled and the actual send time.
    pub slip_ms: Option<Latency>,
    /// True if the p99 of that delay exceeds [`SLIP_P99_MS_MAX`]. The load generator then caused
    /// part of the latency.
    pub slipped: bool,
    /// Warnings that affect how the results should be interpreted.
    pub warnings: Vec<String>,
}

/// The p99 send delay above which the load generator counts as behind schedule.
pub const SLIP_P99_MS_MAX: f64 = 1.0;

impl ScheduleStats {
    pub(crate) fn new(settings: OpenLoop, stats: &LoadStats) -> ScheduleStats {
        let LoadStats { arrivals, skipped, outstanding_max, .. } = *stats;
        let slip_ms = Latency::from_histogram(&stats.slip);
        let slipped = slip_ms.is_some_and(|slip| slip.p99 > SLIP_P99_MS_MAX);
        let mut warnings = Vec::new();
        if skipped > 0 {
            warnings.push(format!(
                "{skipped} of {arrivals} arrivals were skipped because {} operations were \
                 outstanding; the cluster did not keep up, and the latencies cover only the \
                 operations that were sent",
                settings.outstanding_max,
            ));
        }
        if let Some(slip) = slip_ms.filter(|_| slipped) {
            warnings.push(format!(
                "the load generator sent operations late, by {} ms at p99; that part of the \
                 latency is not caused by the cluster",
                slip.p99,
            ));
        }
        ScheduleStats { arrivals, skipped, outstanding_max, slip_ms, slipped, warnings }
    }
}

// Downsamples the timeline by merging adjacent rows.
//
// Histograms are merged instead of percentiles, so the p99 of a minute is the p99 of all its
// operations. A chart uses up to 300 spans.

impl BenchReport {
    /// Returns the timeline in spans, each of which is the sum of `rows` adjacent rows.
    pub fn spans(&self, rows: usize) -> Vec<TimelineRow> {
        let spans = self.time_line.chunks(rows).map(TimelineRow::from_rows);
        // A row at the very end has no duration.
        spans.filter(|span| span.duration_s > 0.0).collect()
    }

    /// Returns the timeline in at most `spans_max` spans.
    pub fn spans_at_most(&self, spans_max: usize) -> Vec<TimelineRow> {
        self.spans(self.time_line.len().div_ceil(spans_max).max(1))
    }
}

impl TimelineRow {
    fn from_rows(rows: &[TimelineRow]) -> TimelineRow {
        let mut span = rows[0].clone();
        for row in &rows[1..] {
            span.duration_s += row.duration_s;
            span.add(row);
        }
        span
    }

    /// Adds the operations of another row.
    fn add(&mut self, other: &TimelineRow) {
        self.reads.add(&other.reads);
        self.writes.add(&other.writes);
        self.checked += other.checked;
        self.stale += other.stale;
        self.skipped += other.skipped;
    }

    /// Returns the successful operations per second.
    pub fn ops_per_s(&self) -> f64 {
        (self.reads.latencies_us.total() + self.writes.latencies_us.total()) as f64
            / self.duration_s
    }

    /// Returns the number of failed operations.
    pub fn failed(&self) -> u64 {
        self.reads.failed + self.writes.failed
    }

    /// Returns the fraction of operations that failed, or `None` if there were no operations.
    pub fn failed_share(&self) -> Option<f64> {
        let succeeded = self.reads.latencies_us.total() + self.writes.latencies_us.total();
        share(self.failed(), succeeded + self.failed())
    }

    /// Returns the fraction of checked reads that were stale, or `None` if none were checked.
    pub fn stale_share(&self) -> Option<f64> {
        share(self.stale, self.checked)
    }
}

fn share(part: u64, total: u64) -> Option<f64> {
    (total > 0).then(|| part as f64 / total as f64)
}

/// Returns a [`share`] with the six digits that a report stores.
fn rounded_share(part: u64, total: u64) -> Option<f64> {
    share(part, total).map(|share| round(share, 6))
}

impl IntervalOperations {
    fn add(&mut self, other: &IntervalOperations) {
        self.failed += other.failed;
        self.latencies_us = self.latencies_us.merged(&other.latencies_us);
    }

    /// Returns the latency at a quantile in milliseconds, or `None` if no operation succeeded.
    pub fn quantile_ms(&self, share: f64) -> Option<f64> {
        self.latencies_us.quantile(share).map(|micros| micros as f64 / 1000.0)
    }
}

#[cfg(test)]
mod tests;
