//! Which settings to choose: the same work under many of them, each up to its knee.
//!
//! A cluster has no one speed. Under each setting the rate rises step by step, as an open loop, and the **knee** is the step with
//! the most *power*: throughput divided by mean latency (L. Kleinrock, Power and Deterministic Rules of Thumb for
//! Probabilistic Problems in Computer Communications, ICC 1979). Below it a higher rate costs little latency; above it the
//! latency grows faster than the throughput, and what is measured is a queue.
//!
//! ```text
//!   each n, r, w ─► possible? ─► closed loop: about how much? ─► 25 % … 120 % of that ─► knee ─► row
//!                     └ no: skipped, and why                       with probes     (knee.rs)    (table.rs)
//!   all rows ─► which of them is nothing better than? (front.rs)
//! ```
//!
//! Nothing here adds r and w: settings with the same sum differ in everything a row tells.

pub(crate) mod front;
pub(crate) mod knee;
pub(crate) mod overload;
pub(crate) mod table;

use std::{collections::BTreeMap, time::Duration};

use atoll_client::{Client, Consistency, Level, Profile, QuorumRequest, Tolerance, View};
use atoll_ring::Quorum;
use tokio::time::Instant;

use self::table::{
    MayFail, SWEEP_SCHEMA, SweepReport, SweepRow, SweepSkipped, SweepStep, SweepWork,
};
use crate::{
    Arrivals, Cluster, Machine, OUTSTANDING_MAX, OUTSTANDING_MAX_DEFAULT, OpenLoop, Operations,
    OverloadStep, Pace, Probed, Probes, Probing, RATE_MAX, Report, Requests, Run, RunError,
    report::round, run,
};

/// What to sweep over.
#[derive(Clone, Debug)]
pub struct Sweep {
    /// The work that all settings get; each rate is measured for its `length`. Its n, r, w, pace and probes are replaced.
    pub work: Run,
    /// Owners taking part. Empty: all copies of a key.
    pub n: Vec<u8>,
    /// Answers a read needs. Empty: 1 to n.
    pub r: Vec<u8>,
    /// Acks a write needs. Empty: 1 to n.
    pub w: Vec<u8>,
    /// Operations per second to try, ascending. Empty: shares of what a closed loop reaches under the same setting.
    pub rates: Vec<u32>,
    /// Whether to continue past the knee and record an [`OverloadStep`] for each rate. The rates
    /// then default to 0.5, 1, 2, 4 and 0.5 times the closed-loop throughput, and r and w to a
    /// majority.
    pub overload: bool,
}

/// One combination that can be.
struct Setting {
    request: QuorumRequest,
    quorum: Quorum,
}

/// Why a setting is not measured any further.
enum Halt {
    /// Its load has failed, or fails at such a rate; others may not.
    Failed(String),
    /// Nobody wants to know any more.
    Stopped,
}

/// Measures all settings. When `stop` is done the sweep ends early, and the report tells what was measured until then. `say` is
/// told what is going on.
///
/// # Errors
/// See [`RunError`]; only before anything was measured. Settings that cannot be are no error but part of the report.
pub async fn sweep(
    sweep: &Sweep,
    profile: &Profile,
    stop: impl Future<Output = ()>,
    mut say: impl FnMut(String),
) -> Result<SweepReport, RunError> {
    sweep.work.check()?;
    tokio::pin!(stop);
    let client = tokio::select! { biased;
        () = &mut stop => return Err(RunError::Interrupted),
        client = Client::connect(profile) => client?,
    };
    let view = client.view();
    client.close().await;
    let (settings, mut skipped) = sweep.settings(view.bucket_n());
    for SweepSkipped { n, r, w, why, .. } in &skipped {
        say(format!("skipped n={n} r={r} w={w}: {why}"));
    }
    let began = Instant::now();
    let (mut rows, mut interrupted) = (Vec::new(), false);
    for (index, setting) in settings.iter().enumerate() {
        let (n, r, w) = (setting.quorum.n(), setting.quorum.r(), setting.quorum.w());
        let left = sweep.time_left(began.elapsed(), index, settings.len());
        say(format!(
            "{} of {}: n={n} r={r} w={w}, about {} s left",
            index + 1,
            settings.len(),
            left.as_secs()
        ));
        let mut steps = Steps::default();
        let ended = sweep.climb(setting, profile, stop.as_mut(), &mut steps).await;
        let row = steps.row(setting, &view);
        if let Err(Halt::Failed(why)) = &ended {
            let why = match &row {
                None => why.clone(),
                Some(_) => format!("measured in part only: {why}"),
            };
            say(format!("failed n={n} r={r} w={w}: {why}"));
            skipped.push(SweepSkipped { n, r, w, why, failed: true });
        }
        rows.extend(row.filter(|_| !matches!(ended, Err(Halt::Stopped))));
        if let Err(Halt::Stopped) = ended {
            interrupted = true;
            break;
        }
    }
    front::mark(&mut rows);
    Ok(SweepReport {
        schema: SWEEP_SCHEMA.into(),
        version: env!("CARGO_PKG_VERSION").into(),
        interrupted,
        cluster: Cluster::of(&view),
        machine: Machine::this(),
        work: SweepWork {
            keys: sweep.work.keys,
            value_bytes: sweep.work.value_bytes,
            read_ratio: sweep.work.read_ratio,
            distribution: sweep.work.distribution,
            step_s: sweep.work.length.as_secs_f64(),
        },
        rows,
        skipped,
    })
}

impl Sweep {
    /// All combinations for keys with so many copies: those that can be, and the others with the reason.
    fn settings(&self, copies: u8) -> (Vec<Setting>, Vec<SweepSkipped>) {
        let (mut settings, mut skipped) = (Vec::new(), Vec::new());
        let or = |chosen: &[u8], all: Vec<u8>| if chosen.is_empty() { all } else { chosen.into() };
        for n in or(&self.n, vec![copies]) {
            let levels = if self.overload { vec![n / 2 + 1] } else { (1..=n).collect() };
            for r in or(&self.r, levels.clone()) {
                for w in or(&self.w, levels.clone()) {
                    let (r_level, w_level) = (Some(Level::Count(r)), Some(Level::Count(w)));
                    let request =
                        QuorumRequest { n: Some(n), r: r_level, w: w_level, ..self.work.quorum };
                    match Quorum::new(&request, copies) {
                        Ok(quorum) => settings.push(Setting { request, quorum }),
                        Err(why) => {
                            skipped.push(SweepSkipped {
                                n,
                                r,
                                w,
                                why: why.to_string(),
                                failed: false,
                            });
                        }
                    }
                }
            }
        }
        (settings, skipped)
    }

    /// As long as the settings so far have taken; for the first one, as long as all its steps would.
    fn time_left(&self, elapsed: Duration, done: usize, all: usize) -> Duration {
        let steps = if self.rates.is_empty() { self.shares().len() + 1 } else { self.rates.len() };
        let planned =
            (self.work.length + self.work.warmup) * u32::try_from(steps).unwrap_or(u32::MAX);
        let each = match u32::try_from(done) {
            Ok(done @ 1..) => elapsed / done,
            Ok(0) | Err(_) => planned,
        };
        each * u32::try_from(all - done).unwrap_or(u32::MAX)
    }

    fn shares(&self) -> &'static [f64] {
        if self.overload { &OVERLOAD_SHARES } else { &SHARES }
    }

    /// Raises the rate until the knee has been passed or there is no higher one to try.
    async fn climb(
        &self,
        setting: &Setting,
        profile: &Profile,
        mut stop: std::pin::Pin<&mut impl Future<Output = ()>>,
        steps: &mut Steps,
    ) -> Result<(), Halt> {
        let work = Run { quorum: setting.request, probing: None, ..self.work.clone() };
        let rates = match &self.rates[..] {
            [] => {
                let closed = Run { pace: Pace::Closed(None), ..work.clone() };
                let reached = measured(&closed, profile, stop.as_mut()).await?.ops_per_s;
                let rate = |share: &f64| ((reached * share) as u32).clamp(1, RATE_MAX);
                self.shares().iter().map(rate).collect()
            }
            chosen => chosen.to_vec(),
        };
        let highest = rates.iter().copied().max();
        for rate in rates {
            let mut open = work.clone();
            let mut outstanding_max = OUTSTANDING_MAX_DEFAULT;
            let is_get_put = work.requests == Requests::GetPut;
            if self.overload {
                // Leave room for every request to time out, so that no arrival is skipped.
                let room = f64::from(rate) * (work.timeout.as_secs_f64() * 2.0 + 1.0);
                outstanding_max = (room as u32).min(OUTSTANDING_MAX);
                // The worst case: many small clients, none of which sees enough errors to throttle.
                open.insist = Some(rate) == highest;
                open.aftermath = is_get_put;
            } else if is_get_put {
                let after = PROBED_MS.iter().copied().map(Duration::from_millis);
                let after = after.filter(|after| *after < work.length).collect();
                open.probing = Some(Probing { after, rate: Some(PROBES_PER_S), alone: false });
            }
            open.pace = Pace::Open(OpenLoop { rate, arrivals: Arrivals::Poisson, outstanding_max });
            let report = measured(&open, profile, stop.as_mut()).await?;
            steps.add(rate, &report);
            if self.overload {
                steps.overload.push(OverloadStep::of(&report));
            } else if knee::is_passed(&steps.done) {
                break;
            }
        }
        Ok(())
    }
}

/// One run to its end. One that was stopped is worth nothing here.
async fn measured(
    settings: &Run,
    profile: &Profile,
    stop: impl Future<Output = ()>,
) -> Result<Report, Halt> {
    match run(settings, profile, stop).await {
        Ok(report) if report.interrupted => Err(Halt::Stopped),
        Ok(report) if report.ops_per_s == 0.0 => Err(Halt::Failed("no operation succeeded".into())),
        Ok(report) => match report.failed_part() {
            Some(why) => Err(Halt::Failed(why)),
            None => Ok(report),
        },
        Err(RunError::Interrupted) => Err(Halt::Stopped),
        Err(error) => Err(Halt::Failed(error.to_string())),
    }
}

/// The rates of one setting that were tried.
#[derive(Default)]
struct Steps {
    done: Vec<SweepStep>,
    probes: Vec<Probes>,
    overload: Vec<OverloadStep>,
}

impl Steps {
    fn add(&mut self, rate: u32, report: &Report) {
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
        self.probes.push(report.probes.clone().unwrap_or_default());
    }

    /// What there is to say of a setting; nothing if no rate was measured.
    fn row(self, setting: &Setting, view: &View) -> Option<SweepRow> {
        let knee = knee::of(&self.done)?;
        let probes = together(&self.probes[..=knee]);
        let quorum = &setting.quorum;
        Some(SweepRow {
            n: quorum.n(),
            r: quorum.r(),
            w: quorum.w(),
            consistency: Consistency::of(quorum, quorum).word().into(),
            knee: self.done[knee],
            knee_passed: knee + 1 < self.done.len(),
            fresh_at_0: probes.after.first().copied().filter(|probed| probed.t_us == 0),
            fresh_99_9: probes.fresh_from(0.999),
            may_fail: may_fail(quorum, view),
            on_front: false,
            steps: self.done,
            overload: self.overload,
        })
    }
}

/// The probes of several runs as if of one: those of the same planned time are added up.
fn together(runs: &[Probes]) -> Probes {
    let mut by_time = BTreeMap::<u64, (u64, u64, u64)>::new();
    for probed in runs.iter().flat_map(|probes| &probes.after).filter(|probed| probed.reads > 0) {
        let (sent, reads, fresh) = by_time.entry(probed.t_us).or_default();
        *sent += probed.sent_us * probed.reads;
        *reads += probed.reads;
        *fresh += probed.fresh;
    }
    let probed = |(t_us, (sent, reads, fresh))| Probed::new(t_us, sent / reads, reads, fresh);
    Probes {
        writes: runs.iter().map(|probes| probes.writes).sum(),
        after: by_time.into_iter().map(probed).collect(),
        failed: runs.iter().map(|probes| probes.failed).sum(),
        skipped: runs.iter().map(|probes| probes.skipped).sum(),
        log: Vec::new(), // it belongs to one run
    }
}

/// Of any key: the worst of all partitions, with every member up.
fn may_fail(quorum: &Quorum, view: &View) -> MayFail {
    let of = |partition| {
        let owners = view.owners(partition);
        let fallbacks = view.members().len().saturating_sub(owners.all().len());
        Tolerance::of(owners, quorum, fallbacks, |_| false)
    };
    let all: Vec<Tolerance> = view.partitions().all().map(of).collect();
    MayFail {
        read: all.iter().map(|tolerance| tolerance.read).min().flatten(),
        write: all.iter().map(|tolerance| tolerance.write).min().flatten(),
        without_loss: all.iter().map(|tolerance| tolerance.loss.running).min().unwrap_or(0),
    }
}

/// Of what a closed loop reaches. It waits for answers and so finds no more than about the peak; the last share is beyond.
const SHARES: [f64; 7] = [0.25, 0.4, 0.55, 0.7, 0.85, 1.0, 1.2];

/// The multiples of the closed-loop throughput for an overload sweep. The last one shows recovery.
const OVERLOAD_SHARES: [f64; 5] = [0.5, 1.0, 2.0, 4.0, 0.5];

/// When probes read after their write, in turn. A third of them at once, because that is a figure of its own.
const PROBED_MS: [u64; 12] = [0, 1, 2, 0, 5, 10, 0, 20, 50, 0, 100, 200];

/// The same for all settings, so that they bear the same.
const PROBES_PER_S: u32 = 50;

#[cfg(test)]
mod tests {
    use super::*;

    fn over(n: &[u8], r: &[u8], w: &[u8]) -> Sweep {
        let (n, r, w) = (n.into(), r.into(), w.into());
        Sweep { work: Run::default(), n, r, w, rates: Vec::new(), overload: false }
    }

    /// Which combinations are measured and which are skipped, for keys with three copies.
    #[test]
    fn what_cannot_be_is_skipped_with_its_reason() {
        let check = |sweep: Sweep, possible: &[(u8, u8, u8)], impossible: &[(u8, u8, u8)]| {
            let (settings, skipped) = sweep.settings(3);
            let quorums = settings.iter().map(|it| (it.quorum.n(), it.quorum.r(), it.quorum.w()));
            assert_eq!(quorums.collect::<Vec<_>>(), possible);
            assert!(skipped.iter().all(|it| !it.why.is_empty()), "{skipped:?}");
            let skipped = skipped.iter().map(|it| (it.n, it.r, it.w));
            assert_eq!(skipped.collect::<Vec<_>>(), impossible);
        };
        check(over(&[], &[1], &[]), &[(3, 1, 1), (3, 1, 2), (3, 1, 3)], &[]);
        check(over(&[2, 3], &[3], &[1]), &[(3, 3, 1)], &[(2, 3, 1)]);
        check(over(&[4], &[1], &[1]), &[], &[(4, 1, 1)]);
        check(over(&[3], &[0, 1], &[1, 4]), &[(3, 1, 1)], &[(3, 0, 1), (3, 0, 4), (3, 1, 4)]);
        assert_eq!(over(&[], &[], &[]).settings(3).0.len(), 9);
    }

    /// Probes of the same time are one figure, however many runs they are from, and however often a time was planned.
    #[test]
    fn probes_of_several_runs_are_added_up() {
        let run = |after: &[(u64, u64, u64)]| Probes {
            writes: after.iter().map(|(_, reads, _)| reads).sum(),
            after: after
                .iter()
                .map(|(t, reads, fresh)| Probed::new(*t, *t, *reads, *fresh))
                .collect(),
            failed: 1,
            skipped: 0,
            log: Vec::new(),
        };
        let all = together(&[
            run(&[(0, 10, 5), (1000, 10, 9), (0, 10, 6)]),
            run(&[(0, 20, 10), (5000, 0, 0)]),
        ]);
        assert_eq!((all.writes, all.failed), (50, 2));
        assert_eq!(all.after, [Probed::new(0, 0, 40, 21), Probed::new(1000, 1000, 10, 9)]);
    }

    /// Nobody has begun: as long as was planned. Then: as long as it has taken so far.
    #[test]
    fn the_time_left_is_learned() {
        let sweep = Sweep { rates: vec![100, 200], ..over(&[], &[], &[]) };
        let second = Duration::from_secs(1);
        assert_eq!(sweep.time_left(Duration::ZERO, 0, 9), 9 * 2 * 11 * second);
        assert_eq!(sweep.time_left(30 * second, 3, 9), 60 * second);
    }
}
