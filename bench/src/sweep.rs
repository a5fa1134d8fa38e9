//! Measures one workload under many quorum settings at the same rate, and recommends one.
//!
//! ```text
//!   each valid setting ─► a closed loop finds its peak throughput
//!   a third of the lowest peak ─► each setting in an open loop, with probes ─► advice
//! ```
//!
//! Latencies are comparable only at the same offered rate. At a third of its peak, even the slowest
//! setting hardly queues. The settings take turns, so that a slow moment of the machine does not
//! decide between them.

pub(crate) mod table;

use std::{collections::BTreeMap, time::Duration};

use atoll_advice::{Assessment, Subject};
use atoll_client::{
    Client, ConsistencyLevel, Profile, QuorumRequest,
    bucket::{DEFAULT_BUCKET, Properties},
};
use atoll_ring::ConsistencyLevel::{Count, EachQuorum, LocalOne, LocalQuorum};
use futures_util::future::LocalBoxFuture;
use itertools::{Itertools, iproduct};
use serde::{Deserialize, Serialize};

use self::table::{SWEEP_SCHEMA, SweepReport, SweepRow, SweepSkipped, SweepWork};
use crate::{
    Advice, BenchError, BenchReport, ClusterSummary, Goals, Latency, LoadPace, MachineInfo,
    Measurement, OUTSTANDING_MAX, OUTSTANDING_MAX_DEFAULT, RATE_MAX, Requests, RunSettings,
    Setting,
    advice::measurement::probing,
    format::{counted, grouped, significant},
    load::{bucket::OwnBuckets, unless_stopped},
    report::{merge::add_counts, round},
    run_in_turns,
    target::Route,
};

/// The multiples of the peak throughput for an overload sweep. The last one shows recovery.
const OVERLOAD_SHARES: [f64; 5] = [0.5, 1.0, 2.0, 4.0, 0.5];

/// The longest time for which the peak throughput of a setting is measured.
const PEAK_LENGTH: Duration = Duration::from_secs(3);

/// The levels of reads and writes that are compared by default if there are several datacenters.
const DATACENTER_LEVELS: [(ConsistencyLevel, ConsistencyLevel); 6] = [
    (LocalOne, LocalOne),
    (LocalOne, LocalQuorum),
    (LocalQuorum, LocalQuorum),
    (EachQuorum, LocalQuorum),
    (LocalQuorum, EachQuorum),
    (ConsistencyLevel::Quorum, ConsistencyLevel::Quorum),
];

/// The staleness bound that is compared with them, unless the goals allow a longer one.
const DATACENTER_BOUND_MS: u32 = 200;

/// The settings of a sweep.
pub struct SweepSettings {
    /// The workload for all settings. Each rate is measured for its `length`. Its n, r, w, pace and
    /// probes are overridden.
    pub workload: RunSettings,
    /// The goals for the recommendation.
    pub goals: Goals,
    /// The values of n. Empty means the replication factor.
    pub n: Vec<u8>,
    /// The levels of reads. Empty means 1 to n, or the datacenter levels if there are several.
    pub r: Vec<ConsistencyLevel>,
    /// The levels of writes, likewise.
    pub w: Vec<ConsistencyLevel>,
    /// The staleness bounds, each of which adds a setting per level of writes. With several
    /// datacenters and no levels, empty means one bound of at least 200 ms.
    pub max_staleness: Vec<Duration>,
    /// The rates for all settings in operations per second. The recommendation is for the last one.
    /// Empty means a third of the peak throughput of the slowest setting.
    pub rates: Vec<u32>,
    /// Whether to record an [`OverloadStep`] for each rate instead of comparing the settings. The
    /// rates then default to 0.5, 1, 2, 4 and 0.5 times the peak, and r and w to a majority.
    pub overload: bool,
}

/// Measures all settings, reporting progress through `on_progress`. If `stop` completes, the sweep
/// ends early and the report contains the finished measurements.
///
/// # Errors
/// Fails only before the first measurement; see [`BenchError`]. Invalid combinations are not errors
/// and are listed in the report.
pub async fn sweep(
    sweep: &SweepSettings,
    profile: &Profile,
    stop: impl Future<Output = ()>,
    mut on_progress: impl FnMut(String),
) -> Result<SweepReport, BenchError> {
    sweep.workload.check()?;
    let mut stop: LocalBoxFuture<'_, ()> = Box::pin(stop);
    let client = unless_stopped(&mut stop, Client::connect(profile)).await??;
    let view = client.view();
    let mut own = OwnBuckets::default();
    let mut workload = sweep.workload.clone();
    if workload.from.is_empty() {
        // Only on a testnet can one process be in every datacenter.
        let is_everywhere = profile.simulated_wan.is_some() && workload.read_from.is_empty();
        let serving = view.serving_datacenters().iter().filter_map(|id| view.datacenter_name(id));
        workload.from = if is_everywhere { serving.collect() } else { vec![client.datacenter()] };
    }
    let (name, bucket) = own.find_or_create(&client, &workload, DEFAULT_BUCKET).await?;
    workload.bucket = Some(name);
    let writers = workload.from.clone();
    let readers = or_default(&workload.read_from, writers.clone());
    let subject = Subject { view: &view, bucket: &bucket, writers, readers, goals: sweep.goals };
    let mut pending = Vec::new();
    let mut skipped = Vec::new();
    for setting in sweep.settings(&subject) {
        match Candidate::new(&subject, &workload, setting) {
            Ok(candidate) => {
                let row = SweepRow {
                    setting,
                    peak_ops_per_s: None,
                    steps: Vec::new(),
                    overload: Vec::new(),
                };
                pending.push((candidate, row));
            }
            Err(error) => {
                skipped.push(SweepSkipped { setting, reason: error.to_string(), failed: false })
            }
        }
    }
    let mut runner = SweepRunner { sweep, profile, stop, on_progress: &mut on_progress, skipped };
    let interrupted = runner.measure(&mut pending).await.is_none();
    let remaining_buckets = own.remove(&client).await;
    client.close().await;
    if !view.has_several_datacenters() {
        (workload.from, workload.read_from) = Default::default();
    }
    let rows = pending.into_iter().map(|(_, row)| row);
    let mut report = SweepReport {
        schema: SWEEP_SCHEMA.into(),
        version: env!("CARGO_PKG_VERSION").into(),
        interrupted,
        cluster: ClusterSummary::from_view(&view),
        machine: MachineInfo::detect(),
        conditions: Vec::new(),
        work: SweepWork {
            is_file: workload.file.is_some(),
            keys: workload.keys,
            value_bytes: workload.value_bytes,
            read_ratio: workload.read_ratio,
            distribution: workload.distribution,
            step_s: workload.length.as_secs_f64(),
            from: workload.from,
            read_from: workload.read_from,
        },
        rows: rows.filter(|row| !row.steps.is_empty() || !row.overload.is_empty()).collect(),
        skipped: runner.skipped,
        advice: None,
        remaining_buckets,
    };
    let compared = report.compared();
    report.advice = (!compared.is_empty())
        .then(|| Advice::new(&compared, sweep.goals, workload.read_ratio, None));
    Ok(report)
}

/// A setting that is valid for the bucket and the workload.
struct Candidate {
    /// The workload with this setting.
    run: RunSettings,
    /// The properties that follow from the quorums alone.
    derived: Assessment,
}

impl Candidate {
    fn new(
        subject: &Subject<'_>,
        workload: &RunSettings,
        setting: Setting,
    ) -> Result<Candidate, BenchError> {
        let run = workload.with_setting(setting);
        run.check()?;
        let run = run.for_bucket(subject.bucket, subject.view, subject.writers[0])?;
        Ok(Candidate {
            run,
            derived: subject.candidate(setting).map_err(BenchError::Quorum)?.derived,
        })
    }
}

impl SweepSettings {
    /// Returns the combinations of the requested or the default levels, which may be invalid.
    fn settings(&self, subject: &Subject<'_>) -> Vec<Setting> {
        let spans = subject.spans_datacenters();
        let mut all = Vec::new();
        for n in or_default(
            &self.n,
            vec![subject.view.replica_count(subject.bucket.replication(subject.view))],
        ) {
            let usual = if spans { LocalQuorum } else { Count(n / 2 + 1) };
            let (reads, writes) = match (self.overload, spans) {
                (true, _) => (vec![usual], vec![usual]),
                (false, true) => (vec![LocalOne, LocalQuorum, EachQuorum], vec![usual]),
                (false, false) => ((1..=n).map(Count).collect(), (1..=n).map(Count).collect()),
            };
            let reads = or_default(&self.r, reads);
            let writes = or_default(&self.w, writes);
            let mut pairs = iproduct!(reads, writes).collect_vec();
            let mut bounds =
                self.max_staleness.iter().map(|it| it.as_millis() as u32).collect_vec();
            if spans && !self.overload && self.r.is_empty() && self.w.is_empty() {
                pairs = DATACENTER_LEVELS.into();
                if bounds.is_empty() && self.workload.requests == Requests::GetPut {
                    bounds.push(DATACENTER_BOUND_MS.max(self.goals.within_ms as u32));
                }
            }
            let setting = |(r, w)| {
                // Only a level that the user has named counts owners.
                let request = QuorumRequest {
                    r: (!self.r.is_empty()).then_some(r),
                    w: (!self.w.is_empty()).then_some(w),
                    ..self.workload.quorum
                };
                let setting = subject.setting(r, w);
                let strict = request.sloppy.map_or(setting.strict, |sloppy| !sloppy);
                Setting { strict, ..setting }
                    .counting_owners(Properties::default().owner_levels(&request))
            };
            let mut settings = pairs.into_iter().map(setting).collect_vec();
            for w in or_default(&self.w, vec![usual]) {
                settings.extend(bounds.iter().map(|bound| subject.bounded(w, *bound)));
            }
            let n = (!self.n.is_empty()).then_some(n);
            all.extend(settings.into_iter().map(|setting| Setting { n, ..setting }));
        }
        all
    }
}

fn or_default<T: Clone>(chosen: &[T], default: Vec<T>) -> Vec<T> {
    if chosen.is_empty() { default } else { chosen.into() }
}

/// Runs the measurements of a sweep.
struct SweepRunner<'a> {
    sweep: &'a SweepSettings,
    profile: &'a Profile,
    stop: LocalBoxFuture<'a, ()>,
    on_progress: &'a mut dyn FnMut(String),
    skipped: Vec<SweepSkipped>,
}

impl SweepRunner<'_> {
    /// Fills in the rows. Returns `None` if the sweep was interrupted.
    async fn measure(&mut self, rows: &mut [(Candidate, SweepRow)]) -> Option<()> {
        let SweepSettings { goals, rates, overload, .. } = self.sweep;
        if rates.is_empty() {
            let closed = rows.iter().map(|(candidate, row)| {
                let length = candidate.run.length.min(PEAK_LENGTH);
                (
                    row.setting,
                    RunSettings { pace: LoadPace::Closed(None), length, ..candidate.run.clone() },
                )
            });
            let reports = self.run(closed.collect(), "at full speed").await?;
            for ((_, row), report) in rows.iter_mut().zip(reports) {
                row.peak_ops_per_s = report.map(|report| report.ops_per_s);
            }
        }
        let rounded = |rate: f64| (significant(rate) as u32).clamp(1, RATE_MAX);
        if *overload {
            for (candidate, row) in rows {
                let from_peak =
                    |peak: f64| OVERLOAD_SHARES.map(|share| rounded(peak * share)).into();
                self.overload(candidate, row, row.peak_ops_per_s.map_or(rates.clone(), from_peak))
                    .await?;
            }
            return Some(());
        }
        let lowest_peak = rows.iter().filter_map(|(_, row)| row.peak_ops_per_s).reduce(f64::min);
        for rate in lowest_peak.map_or(rates.clone(), |peak| vec![rounded(peak / 3.0)]) {
            let has_failed =
                |row: &SweepRow| self.skipped.iter().any(|it| it.setting == row.setting);
            let mut pending = Vec::from_iter(rows.iter_mut().filter(|(_, row)| !has_failed(row)));
            let open = pending.iter().map(|(candidate, row)| {
                let mut open = at_rate(&candidate.run, rate, OUTSTANDING_MAX_DEFAULT);
                if open.requests == Requests::GetPut {
                    let bucket = open.bucket.clone().filter(|_| open.has_contexts());
                    open.probing =
                        Some(probing(goals, open.length / self.rounds(open.length), bucket));
                }
                (row.setting, open)
            });
            let reports =
                self.run(open.collect(), &format!("at {} ops/s", grouped(rate.into()))).await?;
            for ((candidate, row), report) in pending.iter_mut().zip(reports) {
                row.steps.extend(
                    report.map(|report| Measurement::new(&candidate.derived, &report, goals)),
                );
            }
        }
        Some(())
    }

    /// Measures one setting at each rate, until one fails.
    async fn overload(
        &mut self,
        candidate: &Candidate,
        row: &mut SweepRow,
        rates: Vec<u32>,
    ) -> Option<()> {
        for &rate in &rates {
            // Allow every request to time out without any arrival being skipped.
            let capacity = f64::from(rate) * (candidate.run.timeout.as_secs_f64() * 2.0 + 1.0);
            let mut open = at_rate(&candidate.run, rate, (capacity as u32).min(OUTSTANDING_MAX));
            // The worst case: many small clients, none of which throttles.
            open.bypass_throttle = rates.iter().all(|other| *other <= rate);
            let stage = format!("at {} ops/s", grouped(rate.into()));
            let Some(report) = self.run(vec![(row.setting, open)], &stage).await?.remove(0) else {
                break;
            };
            row.overload.push(OverloadStep::from_report(&report));
        }
        Some(())
    }

    /// Returns the number of rounds in a time. A turn must outlast the delay of the probes.
    fn rounds(&self, length: Duration) -> u32 {
        let turn_s = (self.sweep.goals.within_ms / 500.0).ceil().max(1.0);
        ((length.as_secs_f64() / turn_s) as u32).max(1)
    }

    /// Runs the loads in turns. Returns `None` if they were interrupted, and otherwise the report
    /// of each that has not failed.
    async fn run(
        &mut self,
        loads: Vec<(Setting, RunSettings)>,
        stage: &str,
    ) -> Option<Vec<Option<BenchReport>>> {
        let route = Route::Native(Box::new(self.profile.clone()));
        let (settings, loads): (Vec<_>, Vec<_>) =
            loads.into_iter().map(|(setting, load)| (setting, (load, route.clone()))).unzip();
        let rounds = loads.first().map_or(1, |(load, _)| self.rounds(load.length));
        (self.on_progress)(format!("{} {stage}", counted(loads.len() as u64, "setting")));
        let results = run_in_turns(&loads, rounds, Box::pin(&mut self.stop)).await;
        let check = |(setting, result)| {
            let reason = match result {
                Ok(BenchReport { interrupted: true, .. }) | Err(BenchError::Interrupted) => {
                    return None;
                }
                Ok(report) if report.ops_per_s == 0.0 => "no operation succeeded".into(),
                Ok(report) => match report.failed_part() {
                    Some(reason) => reason,
                    None => return Some(Some(report)),
                },
                Err(error) => error.to_string(),
            };
            (self.on_progress)(format!("failed {setting}: {reason}"));
            self.skipped.push(SweepSkipped { setting, reason, failed: true });
            Some(None)
        };
        settings.into_iter().zip(results).map(check).collect()
    }
}

fn at_rate(run: &RunSettings, rate: u32, outstanding_max: u32) -> RunSettings {
    let pace = LoadPace::poisson(rate, outstanding_max);
    RunSettings { pace, ..run.clone() }
}

/// One rate of an overload sweep. All rates are per second of wall-clock time.
///
/// An overloaded cluster should keep its peak throughput and reject the excess at once, instead of
/// accepting requests that it completes too late.
#[derive(Debug, Serialize, Deserialize)]
pub struct OverloadStep {
    /// The planned rate.
    pub arriving_per_s: u32,
    /// Operations passed to the client. Below the planned rate if the load generator fell behind.
    pub sent_per_s: f64,
    /// Operations that succeeded within their timeout.
    pub goodput_per_s: f64,
    /// Operations that a node rejected as `overloaded`.
    pub refused_per_s: f64,
    /// Operations that the client's throttling did not send.
    pub throttled_per_s: f64,
    /// All other failures, by error.
    pub failed_per_s: BTreeMap<String, f64>,
    /// The service time of successful reads.
    pub reads_ms: Option<Latency>,
    /// The service time of successful writes.
    pub writes_ms: Option<Latency>,
    /// The cores that all nodes used; `None` if a node did not respond.
    pub node_cores: Option<f64>,
    /// The resident memory of all nodes; `None` if a node did not respond.
    pub resident_bytes: Option<u64>,
}

impl OverloadStep {
    /// Extracts the statistics from the report of an open-loop run.
    pub fn from_report(report: &BenchReport) -> OverloadStep {
        let schedule = report.schedule.as_ref();
        // A load generator that fell behind sent its last operation this long after the end.
        let late_ms = schedule.and_then(|it| it.slip_ms).map_or(0.0, |slip| slip.max);
        let per_s = |count: u64| round(count as f64 / (report.seconds + late_ms / 1000.0), 1);
        let mut failed = report.reads.errors.clone();
        add_counts(&mut failed, &report.writes.errors);
        let nodes = report.nodes.unreachable.is_empty().then_some(&report.nodes.each);
        OverloadStep {
            arriving_per_s: report.configuration.rate.unwrap_or_default(),
            sent_per_s: per_s(schedule.map_or(0, |it| it.arrivals - it.skipped)),
            goodput_per_s: per_s(report.succeeded()),
            refused_per_s: per_s(failed.remove("overloaded").unwrap_or_default()),
            throttled_per_s: per_s(failed.remove("throttled").unwrap_or_default()),
            failed_per_s: failed.into_iter().map(|(error, count)| (error, per_s(count))).collect(),
            reads_ms: report.reads.service_ms,
            writes_ms: report.writes.service_ms,
            node_cores: nodes.and_then(|nodes| nodes.iter().map(|node| node.cpu_cores).sum()),
            resident_bytes: nodes.map(|nodes| nodes.iter().map(|node| node.resident_bytes).sum()),
        }
    }
}
