//! Runs a benchmark, from the first connection to the report.
//!
//! ```text
//!   validate, connect -> preload all keys -> warm up -> measure -> drain -> report
//! ```
//!
//! An operation is counted if it *started* (in an open loop: was scheduled) within the measurement
//! window, however long it takes. Rates are those operations per second of the window, so a stall
//! at either end is not missed.

mod alarm;
pub(crate) mod arrivals;
pub(crate) mod bucket;
mod compound;
mod contexts;
mod convergence;
pub(crate) mod distribution;
mod error;
pub(crate) mod faults;
pub(crate) mod file;
#[cfg(test)]
pub(crate) mod fixtures;
pub(crate) mod keys;
pub(crate) mod measure;
mod mix;
pub(crate) mod observer;
mod open;
mod operation;
pub(crate) mod probe;
mod progress;
pub(crate) mod settings;
mod setup;
mod shared;
pub(crate) mod site_stats;
pub(crate) mod sites;
pub(crate) mod stall_detector;
mod time_line;
pub(crate) mod transfers;
pub(crate) mod turns;
pub(crate) mod typed;
pub(crate) mod versions;
mod window;
mod worker;
pub(crate) mod workload;

use std::{
    cell::RefCell,
    mem,
    rc::Rc,
    time::{Duration, SystemTime},
};

use atoll_advice::{HopSamples, MeasuredLatencies, ModelPlacement, ModelSetting};
use atoll_client::Profile;
use atoll_ring::Replication;
use atoll_workload::record::{self, HistoryWriter};
pub use error::BenchError;
use futures_util::future::{LocalBoxFuture, OptionFuture, try_join_all};
use rand::{SeedableRng as _, rngs::SmallRng};
use tokio::{
    task::{JoinSet, LocalSet},
    time::{Instant, interval, sleep_until, timeout},
};

use self::{
    alarm::PreciseTimer,
    convergence::ConvergenceMonitor,
    faults::{BenchFaultPlan, FaultEdge, FaultInjector, ScheduledFault},
    mix::{Mix, MixWorker},
    observer::ClusterObserver,
    operation::OperationGenerator,
    probe::Prober,
    progress::LoadProgress,
    settings::{LoadPace, RunSettings},
    setup::Setup,
    shared::{LoadState, RunTarget},
    stall_detector::{Outcomes, StallDetector},
    turns::Seat,
    typed::Requests,
    window::MeasurementWindow,
    worker::LoadWorker,
};
use crate::{
    BenchReport, ClusterSummary, Configuration, FaultBand, Operations, Prediction, Preload,
    format::counted,
    report::{NamedOperations, RunMeasurements, machine::CpuMeter, nodes, round},
    target::Route,
};

/// Runs a benchmark through Atoll's own protocol. If `stop` completes, the run ends early and the
/// report covers the time until then.
///
/// All workers share the calling thread, so a `current_thread` runtime is best. Progress is shown
/// on stderr if it is a terminal.
///
/// # Errors
/// See [`BenchError`]. Failed operations are not errors; they are counted in the report.
pub async fn run(
    run: &RunSettings,
    profile: &Profile,
    stop: impl Future<Output = ()>,
) -> Result<BenchReport, BenchError> {
    let route = Route::Native(Box::new(profile.clone()));
    run_with_faults(run, &route, stop, &[], async |_, _| Ok(())).await
}

/// Runs a benchmark while injecting faults. `injector` is called with the index of a fault to start
/// or end it. If it fails, the run ends early. The caller must heal any fault that is still active
/// at the end, even after an error.
///
/// # Errors
/// See [`BenchError`].
pub async fn run_with_faults(
    run: &RunSettings,
    route: &Route,
    stop: impl Future<Output = ()>,
    faults: &[ScheduledFault],
    mut injector: impl AsyncFnMut(usize, FaultEdge) -> Result<(), String>,
) -> Result<BenchReport, BenchError> {
    let faults = BenchFaultPlan { plan: faults, injector: &mut injector as &mut dyn FaultInjector };
    connect_and_run(run, route, Box::pin(stop), faults, None).await
}

/// Neither generic nor `async`, so that the load generator is compiled in this crate, which is
/// optimized, and not in the caller's.
fn connect_and_run<'a>(
    run: &'a RunSettings,
    route: &'a Route,
    mut stop: LocalBoxFuture<'a, ()>,
    faults: BenchFaultPlan<'a>,
    seat: Option<Seat<'a>>,
) -> LocalBoxFuture<'a, Result<BenchReport, BenchError>> {
    Box::pin(async move {
        run.check()?;
        faults.check(run.length)?;
        let part = run.part.map_or(0, |part| u64::from(part.index) << 32);
        let mut rng = SmallRng::seed_from_u64(run.seed ^ part);
        let mut setup = unless_stopped(&mut stop, Setup::connect(run, route, &mut rng)).await??;
        let result = open_and_run(run, &mut setup, Control { stop, faults, seat, rng }).await;
        let remains = setup.close().await;
        match result {
            Ok(report) => Ok(BenchReport {
                remaining_buckets: remains.buckets,
                keys_remain: remains.has_keys,
                ..report
            }),
            Err(error) if remains.buckets.is_empty() => Err(error),
            Err(error) => Err(BenchError::BucketsRemain {
                cause: Box::new(error),
                remaining: remains.buckets,
            }),
        }
    })
}

/// The influences on a run besides its settings.
struct Control<'a> {
    stop: LocalBoxFuture<'a, ()>,
    faults: BenchFaultPlan<'a>,
    seat: Option<Seat<'a>>,
    rng: SmallRng,
}

pub(crate) async fn unless_stopped<T>(
    stop: &mut LocalBoxFuture<'_, ()>,
    work: impl Future<Output = T>,
) -> Result<T, BenchError> {
    tokio::select! { biased;
        () = stop => Err(BenchError::Interrupted),
        result = work => Ok(result),
    }
}

/// Runs the load and records its history if requested. A failure to write the history ends the run.
async fn open_and_run(
    run: &RunSettings,
    setup: &mut Setup,
    control: Control<'_>,
) -> Result<BenchReport, BenchError> {
    let mix = Rc::new(setup.open(run).await?);
    let local = LocalSet::new();
    let Some(file) = &run.history else {
        return local.run_until(run_phases(setup, mix, control)).await;
    };
    let failed = |error| BenchError::History { file: file.clone(), error };
    let (writer, write_error) = HistoryWriter::create(file).map_err(failed)?;
    // `atoll testnet check` reads the bucket.
    setup.own.keep(mix.main.run.bucket.as_deref().unwrap_or_default());
    let writer = setup.common.history_writer.get_or_init(|| writer);
    let report = tokio::select! { biased;
        error = record::wait_for_error(write_error) => return Err(failed(error)),
        report = local.run_until(run_phases(setup, mix, control)) => report,
    };
    writer.finish().map_err(failed)?;
    report
}

/// Runs the preload, warm-up, measurement and final checks. Must run in a [`LocalSet`].
async fn run_phases(
    setup: &Setup,
    mix: Rc<Mix>,
    Control { mut stop, faults, seat, mut rng }: Control<'_>,
) -> Result<BenchReport, BenchError> {
    let load = &mix.main;
    let common = &setup.common;
    let started_at = Instant::now();
    let run = &load.run;
    let rounds = seat.as_ref().map(Seat::rounds);
    let mut preloaded = 0;
    for (keys, _) in setup.key_sets.iter().filter(|(keys, _)| keys.is_preloaded()) {
        unless_stopped(&mut stop, preload(keys, &mut rng)).await??;
        preloaded += keys.run.keys;
    }
    let preload = (preloaded > 0).then(|| Preload {
        keys: preloaded,
        seconds: round(started_at.elapsed().as_secs_f64(), 3),
    });

    let (window, all_end) = unless_stopped(&mut stop, schedule(&mix, seat, &mut rng)).await??;
    let window = Rc::new(window);
    let mut workers = start_workers(&mix, &window, &mut rng)?;
    let prober = (run.probing.as_ref())
        .map(|probing| Prober::new(load, probing, &mut rng).map(Rc::new))
        .transpose()
        .map_err(BenchError::NoThread)?;
    if let Some(prober) = &prober {
        workers.spawn_local(prober.clone().run(window.clone()));
    }
    let mut progress = LoadProgress::new(run, rounds.is_none());
    unless_stopped(&mut stop, sleep_until(window.begin)).await?;

    let is_predicted = prober.is_some() && faults.plan.is_empty() && rounds.is_none();
    let observer = (load.cluster.is_some())
        .then(|| ClusterObserver::start(load.clone(), is_predicted.then(|| window.load_start())));
    let mut cpu = CpuMeter::default();
    let mut redraw = interval(progress::REDRAW);
    let mut detector = StallDetector::default();
    let bands = RefCell::default();
    let convergence = ConvergenceMonitor::new(load.clone(), window.clone());
    let BenchFaultPlan { plan, injector } = faults;
    let injector = &mut async |index: usize, edge| {
        injector.inject(index, edge).await?;
        match edge {
            // Replica differences are never visible to strong reads.
            _ if !load.has_contexts() || load.cluster().bucket.is_strong => {}
            FaultEdge::Begin => convergence.on_fault_start(index, plan[index].duration.is_some()),
            FaultEdge::End => convergence.on_fault_end(index),
        }
        Ok(())
    };
    let injection = BenchFaultPlan { plan, injector }.execute(
        window.begin,
        &bands,
        common.history_writer.get(),
    );
    tokio::pin!(injection);
    let mut interrupted = false;
    // The reason why the run could not continue, if any.
    let ended_early = loop {
        tokio::select! { biased;
            () = &mut stop => {
                interrupted = true;
                break None;
            }
            () = sleep_until(window.end.get()) => break None,
            () = window.closed.notified() => break None,
            failed = &mut injection => break Some(failed),
            _ = redraw.tick() => {}
        }
        let now = window.measured(Instant::now());
        let stats = common.stats.borrow();
        cpu.sample(now);
        progress.show(now, &stats);
        let outcomes = Outcomes::from_stats(&stats, prober.as_deref());
        detector.observe(now, outcomes);
        let has_active_fault = bands.borrow().iter().any(|band: &FaultBand| band.to_s.is_none());
        if !has_active_fault
            && detector.stalled_since(now, stall_detector::ABORT_AFTER, outcomes).is_some()
        {
            break Some("the cluster stopped responding".into());
        }
    };
    let elapsed = window.measured(Instant::now());
    cpu.sample(elapsed);
    window.end.set(Instant::now().min(window.end.get()));
    let time_limit = if interrupted { INTERRUPT_GRACE } else { nodes::STATUS_TIMEOUT };
    let observed = OptionFuture::from(observer.map(|it| it.finish(time_limit, interrupted)));
    // Operations in flight may end, but after an interrupt only briefly.
    let drain_limit = if interrupted { INTERRUPT_GRACE } else { Duration::MAX };
    let (observed, _) = tokio::join!(observed, timeout(drain_limit, workers.join_all()));
    drop(progress);

    let mut faults = bands.take();
    for (band, agreement) in faults.iter_mut().zip(convergence.results().await) {
        band.agreement = agreement;
    }
    let mut transfers = None;
    if !interrupted {
        // Cleaning up would disturb the runs whose last turn is still to come.
        unless_stopped(&mut stop, sleep_until(all_end)).await?;
        if run.history.is_some() && load.cluster().bucket.is_strong {
            let all = try_join_all(
                (0..run.sessions()).map(|session| LoadWorker::new(load.clone()).read_back(session)),
            );
            unless_stopped(&mut stop, all).await?.map_err(BenchError::Verify)?;
        }
        if let Requests::Transfers { .. } = run.requests {
            transfers = Some(unless_stopped(&mut stop, transfers::verify(load)).await??);
        }
    }
    let stats = common.stats.take();
    let outcomes = Outcomes::from_stats(&stats, prober.as_deref());
    detector.observe(elapsed, outcomes);
    let histories = || mix.loads.iter().map(|load| load.state.writes.history.borrow());
    let mut observed = observed.unwrap_or_default();
    let hops = mem::take(&mut observed.hops);
    let cluster = load.cluster.as_ref();
    let quorums = cluster.map(|it| (it.quorums[it.sites.reader(0)].read, it.quorums[0].write));
    let view = cluster.map(|it| it.sites.first_client().view());
    let store = common.driver.describe();
    let measurements = RunMeasurements {
        configuration: Configuration::new(run, quorums, &store),
        datacenters: cluster.map_or_default(|it| it.sites.datacenters()),
        elapsed,
        rounds,
        cpu: cpu.cores(),
        observed,
        window: histories().map(|history| history.window()).min().unwrap_or_default(),
        overflowed: histories().map(|history| history.overflowed()).sum(),
        stats,
        probes: prober.map(|prober| prober.results()),
    };
    let stalled_since =
        detector.stalled_since(elapsed, stall_detector::REPORT_AFTER.min(elapsed / 4), outcomes);
    let mut report = BenchReport {
        cluster: view.as_deref().map_or_default(ClusterSummary::from_view),
        server: cluster.is_none().then_some(store.server),
        keys_inserted: load.keys.borrow().allocated() - run.keys,
        interrupted,
        ended_early,
        stalled_since_s: stalled_since.map(|since| round(since.as_secs_f64(), 3)),
        faults,
        preload,
        transfers,
        ..BenchReport::new(run, measurements)
    };
    report.prediction = cluster.and_then(|it| predict(it, run, &hops, &report));
    for (name, stats) in mix.loads.iter().filter_map(|load| load.results.as_ref()) {
        let results = Operations::new(&stats.borrow(), elapsed.as_secs_f64(), false);
        report.operations.push(NamedOperations { name: name.clone(), results });
    }
    Ok(report)
}

/// Waits until the load may start. Returns its window, and the time from which it may clean up.
async fn schedule(
    mix: &Rc<Mix>,
    seat: Option<Seat<'_>>,
    rng: &mut SmallRng,
) -> Result<(MeasurementWindow, Instant), BenchError> {
    let run = &mix.main.run;
    let now = Instant::now();
    if let Some(seat) = seat {
        let unmeasured = RunSettings { length: Duration::ZERO, ..run.clone() };
        let warm_up = Rc::new(MeasurementWindow::new(now + run.warmup, &unmeasured));
        start_workers(mix, &warm_up, rng)?.join_all().await;
        return Ok(seat.await_start(run).await);
    }
    let wait = run.start_at.map_or(Ok(run.warmup), |at| at.duration_since(SystemTime::now()));
    let wait = wait.ok().and_then(|wait| wait.checked_sub(run.warmup)).ok_or(BenchError::Late)?;
    sleep_until(now + wait).await;
    Ok((MeasurementWindow::new(now + wait + run.warmup, run), now))
}

/// Predicts the probes of a run from the latencies that the nodes measured during it.
fn predict(
    RunTarget { bucket, sites, quorums, .. }: &RunTarget,
    run: &RunSettings,
    samples: &HopSamples,
    report: &BenchReport,
) -> Option<Prediction> {
    let view = sites.first_client().view();
    let (writer, reader) = sites.only_pair()?;
    let read = quorums[reader].read;
    let write = quorums[writer].write;
    let [writer, reader] =
        [writer, reader].map(|site| view.datacenter_id(sites.all[site].datacenter));
    let replication = Replication { n: write.n(), ..bucket.replication };
    let placement =
        ModelPlacement { replication, writer, reader, read_coordinator: run.read_coordinator };
    let model = MeasuredLatencies::new(&view, placement, samples)?;
    let bound_ms = run.max_staleness.map(atoll_wire::millis_u32);
    let predicted = model.predict(&[ModelSetting { read, write, bound_ms }]).remove(0);
    let nodes = counted((view.members().len() - samples.down.len()) as u64, "node");
    let source = format!("measured by {nodes} during the run and up to 3 s after it");
    Some(Prediction::new(&predicted, source, report.probes.as_ref()?))
}

/// Writes every key once. The first failure stops all workers.
async fn preload(load: &Rc<LoadState>, rng: &mut SmallRng) -> Result<(), BenchError> {
    let progress = progress::preload_bar(load.run.keys);
    let mut writing = JoinSet::new();
    for generator in new_generators(&load.run, rng) {
        let progress = progress.clone();
        let worker = LoadWorker::new(load.clone());
        writing.spawn_local(worker.preload(generator, move || progress.inc(1)));
    }
    while let Some(ended) = writing.join_next().await {
        ended
            .expect("workers do not panic")
            .map_err(|(key, error)| BenchError::Preload { key, error })?;
    }
    Ok(())
}

/// Starts the load. It stops when the window closes or the returned tasks are dropped.
fn start_workers(
    mix: &Rc<Mix>,
    window: &Rc<MeasurementWindow>,
    rng: &mut SmallRng,
) -> Result<JoinSet<()>, BenchError> {
    let load = &mix.main;
    let mut workers = JoinSet::new();
    if load.run.is_without_load() {
        return Ok(workers);
    }
    let generators = new_generators(&load.run, rng);
    match load.run.pace {
        LoadPace::Closed(_) => {
            for generator in generators {
                workers.spawn_local(MixWorker::new(mix.clone()).work(generator, window.clone()));
            }
        }
        LoadPace::Open(settings) => {
            let timer = PreciseTimer::start().map_err(BenchError::NoThread)?;
            let rng = SmallRng::from_rng(rng);
            let sending = open::run(mix.clone(), settings, generators, window.clone(), timer, rng);
            workers.spawn_local(sending);
        }
    }
    Ok(workers)
}

fn new_generators(run: &RunSettings, rng: &mut SmallRng) -> Vec<OperationGenerator> {
    (0..run.sessions()).map(|session| OperationGenerator::new(session, rng)).collect()
}

const INTERRUPT_GRACE: Duration = Duration::from_millis(500);
