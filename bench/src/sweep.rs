//! Runs one workload under many quorum settings, each up to its knee.
//!
//! For each setting, an open loop raises the rate step by step. The **knee** is the step with the
//! highest *power*: throughput divided by mean latency (L. Kleinrock, Power and Deterministic Rules
//! of Thumb for Probabilistic Problems in Computer Communications, ICC 1979). Below it, a higher
//! rate adds little latency. Above it, latency grows faster than throughput because of queueing.
//!
//! ```text
//!   each setting ─► valid? ─► closed loop finds the peak ─► 25 % … 120 % of it ─► knee ─► row
//!                     └ no: skipped, with the reason          with probes
//!   all rows ─► Pareto front (front.rs)
//! ```
//!
//! Settings are not grouped by r + w, because those with the same sum differ in every metric.

pub(crate) mod front;
mod settings;
pub(crate) mod table;

use std::{collections::BTreeMap, time::Duration};

use atoll_client::{Client, ConsistencyLevel, Profile, View};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::{
    settings::SweepQuorum,
    table::{SWEEP_SCHEMA, SweepReport, SweepRow, SweepStaleness, SweepStep, SweepWork},
};
use crate::{
    Arrivals, BenchError, BenchReport, ClusterSummary, Latency, LoadPace, MachineInfo,
    OUTSTANDING_MAX, OUTSTANDING_MAX_DEFAULT, OpenLoop, Operations, ProbeDelayStats, Probes,
    Probing, RATE_MAX, Requests, RunSettings, load::bucket::BenchBucket, report::round, run,
};

/// The settings of a sweep.
#[derive(Clone, Debug)]
pub struct SweepSettings {
    /// The workload for all settings. Each rate is measured for its `length`. Its n, r, w, pace and
    /// probes are overridden.
    pub workload: RunSettings,
    /// The values of n. Empty means the replication factor.
    pub n: Vec<u8>,
    /// The levels of reads. Empty means 1 to n, or the datacenter levels if there are several.
    pub r: Vec<ConsistencyLevel>,
    /// The levels of writes, likewise.
    pub w: Vec<ConsistencyLevel>,
    /// The staleness bounds, each of which adds a setting per level of writes. With several
    /// datacenters and no levels, empty means 100 ms, 200 ms and 1 s.
    pub max_staleness: Vec<Duration>,
    /// The rates to try in operations per second, ascending. Empty means fractions of the
    /// closed-loop throughput of each setting.
    pub rates: Vec<u32>,
    /// Whether to continue past the knee and record an [`OverloadStep`] for each rate. The rates
    /// then default to 0.5, 1, 2, 4 and 0.5 times the closed-loop throughput, and r and w to a
    /// majority.
    pub overload: bool,
}

/// The reason why a setting was not measured completely.
enum SweepAbort {
    /// The load failed with this setting or rate. Other settings may still work.
    Failed(String),
    /// The sweep was interrupted.
    Stopped,
}

/// Measures all settings, reporting progress through `on_progress`. If `stop` completes, the sweep
/// ends early and the report contains the finished settings.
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
    tokio::pin!(stop);
    let client = tokio::select! { biased;
        () = &mut stop => return Err(BenchError::Interrupted),
        client = Client::connect(profile) => client?,
    };
    let view = client.view();
    let found = BenchBucket::find(&sweep.workload, &client).await;
    let mut sweep = sweep.clone();
    if view.has_several_datacenters() && sweep.workload.from.is_empty() {
        // Only on a testnet can one process be in every datacenter.
        let is_everywhere = profile.simulated_wan.is_some() && sweep.workload.read_from.is_empty();
        let serving = view.serving_datacenters().iter().filter_map(|id| view.datacenter_name(id));
        sweep.workload.from =
            if is_everywhere { serving.collect() } else { vec![client.datacenter()] };
    }
    client.close().await;
    let (bucket, _) = found?;
    let (settings, mut skipped) = sweep.settings(&view, &bucket);
    for setting in &skipped {
        on_progress(format!("skipped {}: {}", setting.name(), setting.reason));
    }
    let started_at = Instant::now();
    let (mut rows, mut interrupted) = (Vec::new(), false);
    for (index, setting) in settings.iter().enumerate() {
        let name = setting.skipped(String::new()).name();
        let remaining = sweep.time_left(started_at.elapsed(), index, settings.len());
        on_progress(format!(
            "{} of {}: {name}, about {} s left",
            index + 1,
            settings.len(),
            remaining.as_secs()
        ));
        let mut steps = SweepSteps::default();
        let ended = sweep.measure_setting(setting, profile, stop.as_mut(), &mut steps).await;
        let row = steps.row(setting, &view, &bucket);
        if let Err(SweepAbort::Failed(reason)) = &ended {
            let reason = match &row {
                None => reason.clone(),
                Some(_) => format!("only partly measured: {reason}"),
            };
            on_progress(format!("failed {name}: {reason}"));
            skipped.push(setting.skipped(reason));
        }
        rows.extend(row.filter(|_| !matches!(ended, Err(SweepAbort::Stopped))));
        if let Err(SweepAbort::Stopped) = ended {
            interrupted = true;
            break;
        }
    }
    front::mark(&mut rows);
    Ok(SweepReport {
        schema: SWEEP_SCHEMA.into(),
        version: env!("CARGO_PKG_VERSION").into(),
        interrupted,
        cluster: ClusterSummary::from_view(&view),
        machine: MachineInfo::detect(),
        work: SweepWork {
            keys: sweep.workload.keys,
            value_bytes: sweep.workload.value_bytes,
            read_ratio: sweep.workload.read_ratio,
            distribution: sweep.workload.distribution,
            step_s: sweep.workload.length.as_secs_f64(),
            from: sweep.workload.from.clone(),
            read_from: sweep.workload.read_from.clone(),
        },
        rows,
        skipped,
    })
}

impl SweepSettings {
    /// Estimates the remaining time from the settings so far, or from the planned steps if none is
    /// finished.
    fn time_left(&self, elapsed: Duration, done: usize, all: usize) -> Duration {
        let steps = if self.rates.is_empty() { self.shares().len() + 1 } else { self.rates.len() };
        let planned = (self.workload.length + self.workload.warmup)
            * u32::try_from(steps).unwrap_or(u32::MAX);
        let per_setting = match u32::try_from(done) {
            Ok(done @ 1..) => elapsed / done,
            Ok(0) | Err(_) => planned,
        };
        per_setting * u32::try_from(all - done).unwrap_or(u32::MAX)
    }

    fn shares(&self) -> &'static [f64] {
        if self.overload { &OVERLOAD_SHARES } else { &SHARES }
    }

    /// Raises the rate until the knee has been passed or there is no higher one to try.
    async fn measure_setting(
        &self,
        setting: &SweepQuorum,
        profile: &Profile,
        mut stop: std::pin::Pin<&mut impl Future<Output = ()>>,
        steps: &mut SweepSteps,
    ) -> Result<(), SweepAbort> {
        let work = RunSettings { probing: None, ..setting.run.clone() };
        let rates = match &self.rates[..] {
            [] => {
                let closed = RunSettings { pace: LoadPace::Closed(None), ..work.clone() };
                let reached = run_step(&closed, profile, stop.as_mut()).await?.ops_per_s;
                let rate = |share: &f64| ((reached * share) as u32).clamp(1, RATE_MAX);
                self.shares().iter().map(rate).collect()
            }
            chosen => chosen.to_vec(),
        };
        let highest = rates.iter().copied().max();
        for rate in rates {
            let mut open = work.clone();
            let mut outstanding_max = OUTSTANDING_MAX_DEFAULT;
            if self.overload {
                // Allow every request to time out without any arrival being skipped.
                let capacity = f64::from(rate) * (work.timeout.as_secs_f64() * 2.0 + 1.0);
                outstanding_max = (capacity as u32).min(OUTSTANDING_MAX);
                // The worst case: many small clients, none of which sees enough errors to throttle.
                open.bypass_throttle = Some(rate) == highest;
            } else if work.requests == Requests::GetPut {
                let after = PROBED_MS.iter().copied().map(Duration::from_millis);
                let after = after.filter(|after| *after < work.length).collect();
                open.probing = Some(Probing { after, rate: Some(PROBES_PER_S), alone: false });
            }
            open.pace =
                LoadPace::Open(OpenLoop { rate, arrivals: Arrivals::Poisson, outstanding_max });
            let report = run_step(&open, profile, stop.as_mut()).await?;
            steps.add(rate, &report);
            if self.overload {
                steps.overload.push(OverloadStep::from_report(&report));
            } else if is_passed(&steps.done) {
                break;
            }
        }
        Ok(())
    }
}

/// Runs one step to completion. An interrupted run is discarded.
async fn run_step(
    settings: &RunSettings,
    profile: &Profile,
    stop: impl Future<Output = ()>,
) -> Result<BenchReport, SweepAbort> {
    match run(settings, profile, stop).await {
        Ok(report) if report.interrupted => Err(SweepAbort::Stopped),
        Ok(report) if report.ops_per_s == 0.0 => {
            Err(SweepAbort::Failed("no operation succeeded".into()))
        }
        Ok(report) => match report.failed_part() {
            Some(reason) => Err(SweepAbort::Failed(reason)),
            None => Ok(report),
        },
        Err(BenchError::Interrupted) => Err(SweepAbort::Stopped),
        Err(error) => Err(SweepAbort::Failed(error.to_string())),
    }
}

/// The results of the rates tried for one setting.
#[derive(Default)]
struct SweepSteps {
    done: Vec<SweepStep>,
    probes: Vec<Probes>,
    staleness: Vec<SweepStaleness>,
    overload: Vec<OverloadStep>,
}

impl SweepSteps {
    fn add(&mut self, rate: u32, report: &BenchReport) {
        let p99 = |operations: &Operations| operations.latency_ms.map(|latency| latency.p99);
        let sum = |operations: &Operations| {
            operations.latency_ms.map_or(0.0, |latency| latency.mean * operations.count as f64)
        };
        let (reads, writes) = (&report.reads, &report.writes);
        self.done.push(SweepStep {
            rate,
            ops_per_s: report.ops_per_s,
            mean_ms: round((sum(reads) + sum(writes)) / (reads.count + writes.count) as f64, 3),
            read_p99_ms: p99(reads),
            write_p99_ms: p99(writes),
            on_time: report.schedule.as_ref().is_some_and(|schedule| !schedule.slipped),
        });
        self.staleness.push(SweepStaleness::from_report(report));
        self.probes.push(report.probes.clone().unwrap_or_default());
    }

    /// Returns the report row of a setting, or `None` if no rate was measured.
    fn row(self, setting: &SweepQuorum, view: &View, bucket: &BenchBucket) -> Option<SweepRow> {
        let knee = find(&self.done)?;
        let probes = merge_probes(&self.probes[..=knee]);
        let max_ms = self.staleness[..=knee].iter().map(|step| step.max_ms).fold(0.0, f64::max);
        let (n, r, w) = setting.counts();
        Some(SweepRow {
            n,
            r,
            w,
            levels: setting.levels(),
            staleness: (self.staleness[knee].checked > 0)
                .then_some(SweepStaleness { max_ms, ..self.staleness[knee] }),
            consistency: setting.consistency().into(),
            knee: self.done[knee],
            knee_passed: knee + 1 < self.done.len(),
            fresh_at_0: probes.after.first().copied().filter(|probed| probed.t_us == 0),
            fresh_99_9: probes.fresh_from(0.999),
            may_fail: setting.may_fail(view, bucket),
            on_front: false,
            steps: self.done,
            overload: self.overload,
        })
    }
}

/// Merges the probes of several runs by scheduled delay.
fn merge_probes(runs: &[Probes]) -> Probes {
    let mut by_time = BTreeMap::<u64, (u64, u64, u64)>::new();
    for probed in runs.iter().flat_map(|probes| &probes.after).filter(|probed| probed.reads > 0) {
        let (sent, reads, fresh) = by_time.entry(probed.t_us).or_default();
        *sent += probed.sent_us * probed.reads;
        *reads += probed.reads;
        *fresh += probed.fresh;
    }
    let probed =
        |(t_us, (sent, reads, fresh))| ProbeDelayStats::new(t_us, sent / reads, reads, fresh);
    Probes {
        writes: runs.iter().map(|probes| probes.writes).sum(),
        after: by_time.into_iter().map(probed).collect(),
        failed: runs.iter().map(|probes| probes.failed).sum(),
        skipped: runs.iter().map(|probes| probes.skipped).sum(),
        log: Vec::new(), // logs are specific to one run
    }
}

/// The fractions of the closed-loop throughput to try. A closed loop reaches about the peak, so the
/// last one exceeds it.
const SHARES: [f64; 7] = [0.25, 0.4, 0.55, 0.7, 0.85, 1.0, 1.2];

/// The multiples of the closed-loop throughput for an overload sweep. The last one shows recovery.
const OVERLOAD_SHARES: [f64; 5] = [0.5, 1.0, 2.0, 4.0, 0.5];

/// The probe delays, used in rotation. A third are zero, because immediate freshness is a reported
/// metric.
const PROBED_MS: [u64; 12] = [0, 1, 2, 0, 5, 10, 0, 20, 50, 0, 100, 200];

/// The probe rate. It is the same for all settings, so that they have the same overhead.
const PROBES_PER_S: u32 = 50;

// Finds the knee of a throughput-latency curve, as defined in [`sweep`](crate::sweep()). Performs
// no I/O.

/// Returns the index of the step with the highest throughput per latency, or `None` if there are no
/// steps.
pub(crate) fn find(steps: &[SweepStep]) -> Option<usize> {
    (0..steps.len()).max_by(|one, other| power(&steps[*one]).total_cmp(&power(&steps[*other])))
}

/// Returns true if the last two steps were both worse than an earlier one. A single bad step may be
/// noise.
pub(crate) fn is_passed(steps: &[SweepStep]) -> bool {
    find(steps).is_some_and(|knee| knee + 2 < steps.len())
}

fn power(step: &SweepStep) -> f64 {
    if step.mean_ms > 0.0 { step.ops_per_s / step.mean_ms } else { 0.0 }
}

// The statistics that a sweep records for each rate with `--overload`.
//
// An overloaded cluster should keep its peak throughput and reject the excess at once, instead of
// accepting requests that it completes too late.

/// One rate of an overload sweep. All rates are per second of wall-clock time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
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
        for (error, count) in &report.writes.errors {
            *failed.entry(error.clone()).or_default() += count;
        }
        let nodes = report.nodes.unreachable.is_empty().then_some(&report.nodes.each);
        OverloadStep {
            arriving_per_s: report.configuration.rate.unwrap_or_default(),
            sent_per_s: per_s(schedule.map_or(0, |it| it.arrivals - it.skipped)),
            goodput_per_s: per_s(report.reads.count + report.writes.count),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::fixtures::{default_bucket, view};

    fn sweep_over(n: &[u8], r: &[u8], w: &[u8]) -> SweepSettings {
        let levels = |counts: &[u8]| counts.iter().copied().map(ConsistencyLevel::Count).collect();
        let (n, r, w) = (n.into(), levels(r), levels(w));
        SweepSettings {
            workload: RunSettings::default(),
            n,
            r,
            w,
            max_staleness: Vec::new(),
            rates: Vec::new(),
            overload: false,
        }
    }

    /// The replication factor is 3.
    #[test]
    fn invalid_combinations_are_skipped_with_a_reason() {
        let check =
            |sweep: SweepSettings, possible: &[(u8, u8, u8)], impossible: &[(u8, u8, u8)]| {
                let (settings, skipped) = sweep.settings(&view(&["dc1"; 3]), &default_bucket());
                let quorums = settings.iter().map(SweepQuorum::counts);
                assert_eq!(quorums.collect::<Vec<_>>(), possible);
                assert!(skipped.iter().all(|it| !it.reason.is_empty()), "{skipped:?}");
                let skipped = skipped.iter().map(|it| (it.n, it.r, it.w));
                assert_eq!(skipped.collect::<Vec<_>>(), impossible);
            };
        check(sweep_over(&[], &[1], &[]), &[(3, 1, 1), (3, 1, 2), (3, 1, 3)], &[]);
        check(sweep_over(&[2, 3], &[3], &[1]), &[(3, 3, 1)], &[(2, 3, 1)]);
        check(sweep_over(&[4], &[1], &[1]), &[], &[(4, 1, 1)]);
        check(sweep_over(&[3], &[0, 1], &[1, 4]), &[(3, 1, 1)], &[(3, 0, 1), (3, 0, 4), (3, 1, 4)]);
        let all = sweep_over(&[], &[], &[]).settings(&view(&["dc1"; 3]), &default_bucket());
        assert_eq!(all.0.len(), 9);
    }

    #[test]
    fn several_datacenters_default_to_levels_and_bounds() {
        let mut sweep = sweep_over(&[], &[], &[]);
        sweep.workload.from = ["eu", "us"].map(|name| name.parse().unwrap()).into();
        sweep.workload.quorum.sloppy = Some(false);
        let view = view(&["eu", "eu", "eu", "us", "us", "us"]);
        let (settings, skipped) = sweep.settings(&view, &default_bucket());
        assert_eq!(skipped, []);
        let describe = |it: &SweepQuorum| {
            format!("{}: {}", it.skipped(String::new()).name(), it.consistency())
        };
        let expected = [
            "r=local-one w=local-one: eventual",
            "r=local-quorum w=local-quorum: eventual",
            "r=each-quorum w=local-quorum: strict",
            "r=local-quorum w=each-quorum: strict",
            "r=quorum w=quorum: strict",
            "max-staleness=100ms w=local-quorum: bounded",
            "max-staleness=200ms w=local-quorum: bounded",
            "max-staleness=1000ms w=local-quorum: bounded",
        ];
        assert_eq!(settings.iter().map(describe).collect::<Vec<_>>(), expected);
    }

    /// Probes with the same delay are merged, both across runs and within a run.
    #[test]
    fn probes_of_several_runs_are_added_up() {
        let run = |after: &[(u64, u64, u64)]| Probes {
            writes: after.iter().map(|(_, reads, _)| reads).sum(),
            after: after
                .iter()
                .map(|(t, reads, fresh)| ProbeDelayStats::new(*t, *t, *reads, *fresh))
                .collect(),
            failed: 1,
            skipped: 0,
            log: Vec::new(),
        };
        let all = merge_probes(&[
            run(&[(0, 10, 5), (1000, 10, 9), (0, 10, 6)]),
            run(&[(0, 20, 10), (5000, 0, 0)]),
        ]);
        assert_eq!((all.writes, all.failed), (50, 2));
        assert_eq!(
            all.after,
            [ProbeDelayStats::new(0, 0, 40, 21), ProbeDelayStats::new(1000, 1000, 10, 9)]
        );
    }

    #[test]
    fn time_left_uses_the_plan_first_and_then_the_elapsed_time() {
        let sweep = SweepSettings { rates: vec![100, 200], ..sweep_over(&[], &[], &[]) };
        let second = Duration::from_secs(1);
        assert_eq!(sweep.time_left(Duration::ZERO, 0, 9), 9 * 2 * 11 * second);
        assert_eq!(sweep.time_left(30 * second, 3, 9), 60 * second);
    }
}

#[cfg(test)]
mod knee_tests {
    use super::*;

    /// Steps of (operations per second, mean latency in ms).
    fn check(steps: &[(f64, f64)], knee: Option<usize>, passed: bool) {
        let step = |(ops_per_s, mean_ms): &(f64, f64)| SweepStep {
            rate: 0,
            ops_per_s: *ops_per_s,
            mean_ms: *mean_ms,
            read_p99_ms: None,
            write_p99_ms: None,
            on_time: true,
        };
        let all: Vec<SweepStep> = steps.iter().map(step).collect();
        assert_eq!((find(&all), is_passed(&all)), (knee, passed), "{steps:?}");
    }

    #[test]
    fn knee_is_the_last_step_before_queueing() {
        check(&[], None, false);
        check(&[(100.0, 1.0)], Some(0), false);
        check(&[(100.0, 1.0), (200.0, 1.1), (400.0, 1.3)], Some(2), false);
        check(&[(100.0, 1.0), (200.0, 1.1), (400.0, 1.3), (600.0, 9.0)], Some(2), false);
        let queue = [(100.0, 1.0), (200.0, 1.1), (400.0, 1.3), (600.0, 9.0), (610.0, 200.0)];
        check(&queue, Some(2), true);
    }

    /// A single-server queue has a mean latency of 1 / (capacity - rate). Kleinrock showed that its
    /// knee is at half of the capacity.
    #[test]
    fn one_server_has_its_knee_at_half_of_its_capacity() {
        let steps: Vec<(f64, f64)> = (1..10)
            .map(|tenth| (f64::from(tenth) * 100.0, 1000.0 / (1000.0 - f64::from(tenth) * 100.0)))
            .collect();
        check(&steps, Some(4), true);
    }
}
