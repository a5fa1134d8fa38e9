//! The report of a benchmark run.
//!
//! It is plain data, and field names include their unit. Programs read it as JSON with the schema
//! [`SCHEMA`]. Within one schema version, fields may be added but are never removed or redefined.

pub(crate) mod configuration;
pub(crate) mod conflicts;
pub(crate) mod datacenters;
mod failed;
pub(crate) mod fresh;
pub(crate) mod latencies;
pub(crate) mod machine;
pub(crate) mod nodes;
mod prediction;
pub(crate) mod read;
pub(crate) mod schedule;
pub(crate) mod spans;
pub(crate) mod time_line;

use std::{collections::BTreeMap, mem, time::Duration};

use atoll_client::{NodeId, View};
use atoll_ring::{Datacenter, Quorum};
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use self::{
    configuration::Configuration,
    conflicts::Conflicts,
    datacenters::{BoundedReads, DatacenterResults},
    fresh::{Prediction, Probes},
    latencies::Latencies,
    machine::MachineInfo,
    nodes::{NodesUsage, StatusSamples},
    schedule::ScheduleStats,
    time_line::{FaultBand, TimelineRow},
};
use crate::{
    FreshAfter, HopSamples, LoadPace, Requests, RunSettings, Transfers,
    load::{
        bucket::BenchBucket,
        measure::{LoadStats, OperationStats},
        time_line::TimelineRecorder,
    },
};

/// The schema name and version of a report.
pub const SCHEMA: &str = "atoll.bench/v2";

/// The results of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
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
    /// The results by datacenter. Omitted if the cluster has only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datacenters: Option<DatacenterResults>,
    /// The results of reads with a staleness bound. Omitted without a bound.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bounded: Option<BoundedReads>,
    /// Values that were written concurrently.
    pub siblings: Siblings,
    /// Contention statistics. Omitted if the bucket is not strong.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflicts: Option<Conflicts>,
    /// The checks of the transfers workload; omitted for other workloads and interrupted runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfers: Option<Transfers>,
    /// Reads at fixed delays after a write. `None` if probing was disabled.
    pub probes: Option<Probes>,
    /// The model's prediction. `None` if no latency data was available.
    pub prediction: Option<Prediction>,
    /// The results per second.
    pub time_line: Vec<TimelineRow>,
    /// The faults injected during the run.
    pub faults: Vec<FaultBand>,
    /// The resource usage of the nodes.
    pub nodes: NodesUsage,
    /// The resource usage of the load generator.
    pub load_generator: LoadGenerator,
}

/// The cluster as the load generator saw it at the start.
#[derive(Clone, Debug, Serialize, Deserialize)]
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
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Operations {
    /// The number of successful operations.
    pub count: u64,
    /// Successful operations per second.
    pub per_s: f64,
    /// The number of failed operations.
    pub failed: u64,
    /// Failed operations by error type.
    pub errors: BTreeMap<String, u64>,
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
#[derive(Clone, Debug, Serialize, Deserialize)]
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
#[derive(Clone, Debug, Serialize, Deserialize)]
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
#[derive(Clone, Debug, Serialize, Deserialize)]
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

/// The raw results that [`run`](crate::run) has collected at the end.
pub(crate) struct RunMeasurements {
    pub bucket: BenchBucket,
    /// The quorums of the first session's reads and writes.
    pub read: Quorum,
    pub write: Quorum,
    /// The datacenter of each site.
    pub datacenters: Vec<Datacenter>,
    pub interrupted: bool,
    pub ended_early: Option<String>,
    pub stalled_since: Option<Duration>,
    pub faults: Vec<FaultBand>,
    pub preload: Option<Duration>,
    pub elapsed: Duration,
    pub cpu: Option<f64>,
    /// The nodes' counters when the measured time began and when it ended.
    pub nodes: [StatusSamples; 2],
    pub window: usize,
    pub overflowed: u64,
    pub keys_inserted: u32,
    pub stats: LoadStats,
    pub probes: Option<Probes>,
    /// The hop latencies that the nodes measured during the run.
    pub hop_samples: HopSamples,
    pub transfers: Option<Transfers>,
}

/// The utilization of its single core above which the load generator is the bottleneck.
const SATURATED_ABOVE: f64 = 0.9;

impl BenchReport {
    pub(crate) fn new(
        run: &RunSettings,
        cluster: ClusterSummary,
        machine: MachineInfo,
        mut measurements: RunMeasurements,
    ) -> BenchReport {
        let seconds = measurements.elapsed.as_secs_f64();
        let time_line = mem::replace(&mut measurements.stats.time_line, TimelineRecorder::new());
        let stats = &measurements.stats;
        let is_open_loop = matches!(run.pace, LoadPace::Open(_));
        let reads = Operations::new(&stats.reads, seconds, is_open_loop);
        let writes = Operations::new(&stats.writes, seconds, is_open_loop);
        let ops_per_s = rate(reads.count + writes.count, seconds);
        let [nodes_before, nodes_after] = &measurements.nodes;
        let (bucket, sites) = (measurements.bucket, &measurements.datacenters);
        BenchReport {
            schema: SCHEMA.into(),
            version: env!("CARGO_PKG_VERSION").into(),
            interrupted: measurements.interrupted,
            ended_early: measurements.ended_early,
            stalled_since_s: measurements.stalled_since.map(|since| round(since.as_secs_f64(), 3)),
            started_unix_s: None,
            command: None,
            configuration: Configuration::new(run, bucket, &measurements.read, &measurements.write),
            cluster,
            machine,
            preload: measurements.preload.map(|elapsed| Preload {
                keys: run.keys,
                seconds: round(elapsed.as_secs_f64(), 3),
            }),
            seconds: round(seconds, 3),
            ops_per_s,
            schedule: match run.pace {
                LoadPace::Closed(_) => None,
                LoadPace::Open(settings) => Some(ScheduleStats::new(settings, stats)),
            },
            reads,
            writes,
            read_modify_writes: (run.rmw_ratio > 0.0)
                .then(|| Operations::new(&stats.read_modify_writes, seconds, is_open_loop)),
            keys_inserted: measurements.keys_inserted,
            reads_missing: stats.missing,
            reads_by_coordinator: (stats.coordinators.iter())
                .map(|(node, reads)| (NodeId(*node).to_string(), *reads))
                .collect(),
            context_reads: stats.context_reads,
            failed_write_effects: to_owned_keys(&stats.effects),
            staleness: Staleness::new(stats, measurements.window, measurements.overflowed),
            datacenters: (!run.from.is_empty())
                .then(|| DatacenterResults::new(&stats.sites, sites, &measurements.nodes)),
            bounded: run.max_staleness.map(|bound| BoundedReads::new(bound, &stats.bounded)),
            siblings: Siblings::new(&stats.siblings),
            conflicts: (measurements.bucket.is_strong && run.requests == Requests::GetPut)
                .then_some(stats.conflicts),
            transfers: measurements.transfers,
            probes: measurements.probes,
            prediction: None, // added by the caller, which has the view
            time_line: time_line.into_rows(measurements.elapsed),
            faults: measurements.faults,
            nodes: NodesUsage::between(nodes_before, nodes_after, ops_per_s),
            load_generator: LoadGenerator::new(measurements.cpu, ops_per_s),
        }
    }
}

impl ClusterSummary {
    pub(crate) fn from_view(view: &View) -> ClusterSummary {
        ClusterSummary {
            id: view.cluster().to_string(),
            epoch: view.epoch().0,
            nodes: view.members().len(),
            replicas: view.bucket_n(),
        }
    }
}

impl Operations {
    fn new(stats: &OperationStats, seconds: f64, is_open_loop: bool) -> Operations {
        let count = stats.latency.len();
        Operations {
            count,
            per_s: rate(count, seconds),
            failed: stats.failures(),
            errors: to_owned_keys(&stats.errors),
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
            share: (stats.checked() > 0)
                .then(|| round(stats.stale() as f64 / stats.checked() as f64, 6)),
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
        let saturated = cpu_cores.map(|cores| cores > SATURATED_ABOVE);
        let warning = (saturated == Some(true)).then(|| {
            format!(
                "the load generator used {:.0} % of its single core; the cluster may be faster \
                 than measured",
                cpu_cores.unwrap_or_default() * 100.0
            )
        });
        LoadGenerator {
            cpu_cores: cpu_cores.map(|cores| round(cores, 2)),
            cpu_us_per_op: (cpu_cores.filter(|_| ops_per_s > 0.0))
                .map(|cores| round(cores * 1e6 / ops_per_s, 1)),
            saturated,
            warning,
        }
    }
}

fn rate(count: u64, seconds: f64) -> f64 {
    if seconds > 0.0 { round(count as f64 / seconds, 1) } else { 0.0 }
}

fn mean(sum: u64, count: u64) -> Option<f64> {
    (count > 0).then(|| round(sum as f64 / count as f64, 3))
}

fn to_owned_keys(counts: &BTreeMap<&'static str, u64>) -> BTreeMap<String, u64> {
    counts.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect()
}

/// Rounds to `digits` decimal places, to avoid false precision.
pub(crate) fn round(value: f64, digits: i32) -> f64 {
    let scale = 10f64.powi(digits);
    (value * scale).round() / scale
}

#[cfg(test)]
mod tests;
