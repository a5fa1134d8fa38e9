//! Runs a benchmark, from the first connection to the report.
//!
//! ```text
//!   validate, connect -> preload all keys -> warm up -> measure -> drain -> report
//! ```
//!
//! An operation is counted if it *started* (in an open loop: was scheduled) within the measurement
//! window, however long it takes. Rates are those operations per second of the window, so a stall
//! at either end is not missed.

pub(crate) mod alarm;
pub(crate) mod arrivals;
pub(crate) mod bucket;
pub(crate) mod compound;
pub(crate) mod contexts;
pub(crate) mod convergence;
pub(crate) mod distribution;
pub(crate) mod faults;
#[cfg(test)]
pub(crate) mod fixtures;
pub(crate) mod keys;
pub(crate) mod measure;
pub(crate) mod open;
pub(crate) mod operation;
pub(crate) mod probe;
pub(crate) mod progress;
mod scans;
pub(crate) mod settings;
pub(crate) mod shared;
pub(crate) mod site_stats;
pub(crate) mod sites;
pub(crate) mod stall_detector;
pub(crate) mod time_line;
pub(crate) mod transfers;
pub(crate) mod typed;
pub(crate) mod window;
pub(crate) mod worker;
pub(crate) mod workload;

use std::{cell::RefCell, io, mem, path::PathBuf, pin::Pin, rc::Rc, sync::Arc, time::Duration};

use atoll_client::{
    Client, ConnectError, Kind, Options, Profile, RequestError,
    bucket::{BucketSpec, Properties},
};
use atoll_ring::{QuorumError, Replication};
use atoll_workload::record::{self, HistoryWriter};
use futures_util::future::{LocalBoxFuture, try_join_all};
use rand::{SeedableRng as _, rngs::SmallRng};
use tokio::{
    sync::oneshot,
    task::{JoinSet, LocalSet, spawn_local},
    time::{Instant, interval, sleep_until, timeout},
};

use self::{
    bucket::BenchBucket,
    convergence::ConvergenceMonitor,
    faults::{BenchFaultPlan, FaultEdge, ScheduledFault},
    open::OpenLoopRunner,
    operation::OperationGenerator,
    probe::Prober,
    progress::LoadProgress,
    settings::{LoadPace, RunSettings, SettingsError},
    shared::{LoadState, RunTarget},
    sites::{SiteQuorums, Sites},
    stall_detector::{Outcomes, StallDetector},
    typed::Requests,
    window::MeasurementWindow,
    worker::LoadWorker,
};
use crate::{
    BenchReport, ClusterSummary, FaultBand, HopSamples, MachineInfo, ModelPlacement, Prediction,
    report::{RunMeasurements, machine, nodes},
};

/// Runs a benchmark. If `stop` completes, the run ends early and the report covers the time until
/// then.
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
    run_with_faults(run, profile, stop, &[], async |_, _| Ok(())).await
}

/// Runs a benchmark while injecting faults. `injector` is called with the index of a fault to start
/// or end it. If it fails, the run ends early. The caller must heal any fault that is still active
/// at the end, even after an error.
///
/// # Errors
/// See [`BenchError`].
pub async fn run_with_faults(
    run: &RunSettings,
    profile: &Profile,
    stop: impl Future<Output = ()>,
    faults: &[ScheduledFault],
    mut injector: impl AsyncFnMut(usize, FaultEdge) -> Result<(), String>,
) -> Result<BenchReport, BenchError> {
    run_boxed(run, profile, Box::pin(stop), faults, &mut injector).await
}

/// The callback of [`run_with_faults`] as a trait object.
trait FaultInjector {
    fn inject(&mut self, fault: usize, edge: FaultEdge) -> LocalBoxFuture<'_, Result<(), String>>;
}

impl<F: AsyncFnMut(usize, FaultEdge) -> Result<(), String>> FaultInjector for F {
    fn inject(&mut self, fault: usize, edge: FaultEdge) -> LocalBoxFuture<'_, Result<(), String>> {
        Box::pin(self(fault, edge))
    }
}

/// Neither generic nor `async`, so that the load generator is compiled in this crate, which is
/// optimized, and not in the caller's.
fn run_boxed<'a>(
    run: &'a RunSettings,
    profile: &'a Profile,
    stop: LocalBoxFuture<'a, ()>,
    faults: &'a [ScheduledFault],
    injector: &'a mut dyn FaultInjector,
) -> LocalBoxFuture<'a, Result<BenchReport, BenchError>> {
    let inject = async move |fault, edge| injector.inject(fault, edge).await;
    Box::pin(connect_and_run(run, profile, stop, faults, inject))
}

async fn connect_and_run(
    run: &RunSettings,
    profile: &Profile,
    stop: impl Future<Output = ()>,
    faults: &[ScheduledFault],
    injector: impl AsyncFnMut(usize, FaultEdge) -> Result<(), String>,
) -> Result<BenchReport, BenchError> {
    run.check()?;
    let faults = BenchFaultPlan { plan: faults, injector };
    faults.check(run.length)?;
    tokio::pin!(stop);
    let sites = tokio::select! { biased;
        () = &mut stop => return Err(BenchError::Interrupted),
        sites = Sites::connect(run, profile) => sites?,
    };
    let view = sites.first_client().view();
    let result = run_in_bucket(run, &sites, faults, stop.as_mut()).await;
    sites.close().await;
    let (run, mut measurements) = result?;
    let location = |site: usize| view.datacenter_id(sites.all[site].datacenter);
    let placement = sites.only_pair().map(|(writer, reader)| ModelPlacement {
        replication: Replication { n: measurements.write.n(), ..measurements.bucket.replication },
        writer: location(writer),
        reader: location(reader),
    });
    let quorums = (measurements.read, measurements.write);
    let samples = mem::take(&mut measurements.hop_samples);
    let mut report = BenchReport::new(
        &run,
        ClusterSummary::from_view(&view),
        MachineInfo::detect(),
        measurements,
    );
    if let Some(placement) = placement
        && !report.configuration.strong
        && run.requests == Requests::GetPut
    {
        report.prediction = Prediction::new(&samples, &view, placement, quorums, &report);
    }
    Ok(report)
}

/// Resolves the bucket and runs the load. Also returns the effective settings for that bucket.
async fn run_in_bucket(
    run: &RunSettings,
    sites: &Sites,
    faults: BenchFaultPlan<'_, impl AsyncFnMut(usize, FaultEdge) -> Result<(), String>>,
    stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<(RunSettings, RunMeasurements), BenchError> {
    let client = sites.first_client();
    let (bucket, mut run) = BenchBucket::find(run, client).await?;
    let view = client.view();
    let resolve = |datacenter| SiteQuorums::resolve(&run, &bucket, &view, datacenter);
    let quorums: Result<_, _> = sites.datacenters().into_iter().map(resolve).collect();
    let quorums = quorums.map_err(BenchError::Quorum)?;
    if !view.has_several_datacenters() {
        (run.from, run.read_from) = Default::default();
    } else if run.from.is_empty() {
        run.from.push(client.datacenter());
    }
    let target = RunTarget { bucket, sites: sites.clone(), quorums };
    let measured = run_with_history(&run, target, faults, stop).await?;
    Ok((run, measured))
}

/// An error that prevents a run from producing a report.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The settings are invalid. Nothing was sent.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// This cluster cannot meet the quorum settings. Nothing was written.
    #[error(transparent)]
    Quorum(QuorumError),
    /// The cluster cannot be reached.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// A key could not be written before the run. Some keys are written, nothing was measured.
    #[error("cannot preload {key}: {error}")]
    Preload {
        /// The key.
        key: String,
        /// The error of the last attempt.
        error: RequestError,
    },
    /// The keys could not be read after a run of transfers or a recorded run in a strong bucket.
    #[error("cannot read the keys after the run: {0}")]
    Verify(RequestError),
    /// The bucket of the run cannot be found. Nothing was written.
    #[error(transparent)]
    NoBucket(RequestError),
    /// A benchmark bucket cannot be created. Nothing was measured.
    #[error("cannot create the bucket {name}: {error}")]
    Bucket {
        /// The name of the bucket.
        name: &'static str,
        /// The cause.
        error: RequestError,
    },
    /// The history file cannot be created or completed.
    #[error("cannot write the history {}: {error}", file.display())]
    History {
        /// The path of the file.
        file: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The timer thread cannot be started. Nothing was measured.
    #[error("cannot start the timer thread: {0}")]
    NoThread(io::Error),
    /// Stopped before anything was measured.
    #[error("interrupted before anything was measured")]
    Interrupted,
}

/// Connects the clients that the workers share. Each has its own connection to each node.
pub(crate) async fn connect(
    connections: u32,
    profile: &Profile,
) -> Result<Vec<Arc<Client>>, ConnectError> {
    let mut clients = Vec::new();
    for _ in 0..connections {
        clients.push(Arc::new(Client::connect(profile).await?));
    }
    Ok(clients)
}

/// Creates a benchmark bucket if it does not exist. The bucket is not removed afterward.
pub(crate) async fn create_bucket(
    client: &Client,
    (name, kind, n): (&'static str, Kind, Option<u8>),
    layout: atoll_client::bucket::Layout,
) -> Result<(), BenchError> {
    let creation = BucketSpec {
        name: name.into(),
        kind,
        n,
        datacenters: Vec::new(),
        layout,
        properties: Properties::default(),
    };
    let created = client.create_bucket_as_stored(creation, &Options::default()).await;
    created.map(drop).map_err(|error| BenchError::Bucket { name, error })
}

/// Runs the load and records its history if requested. A failure to write the history ends the run.
async fn run_with_history(
    run: &RunSettings,
    target: RunTarget,
    faults: BenchFaultPlan<'_, impl AsyncFnMut(usize, FaultEdge) -> Result<(), String>>,
    stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<RunMeasurements, BenchError> {
    let Some(file) = &run.history else {
        let phases = run_phases(run, target, None, faults, stop);
        return LocalSet::new().run_until(phases).await;
    };
    let failed = |error| BenchError::History { file: file.clone(), error };
    let (history_writer, write_error) = HistoryWriter::create(file).map_err(failed)?;
    let history_writer = Rc::new(history_writer);
    let write_error = record::wait_for_error(write_error);
    let phases = run_phases(run, target, Some(history_writer.clone()), faults, stop);
    let local = LocalSet::new();
    let measured = tokio::select! { biased;
        error = write_error => return Err(failed(error)),
        measured = local.run_until(phases) => measured,
    };
    history_writer.finish().map_err(failed)?;
    measured
}

/// Runs the preload, warm-up, measurement and final checks. Must run in a [`LocalSet`].
async fn run_phases(
    run: &RunSettings,
    target: RunTarget,
    history_writer: Option<Rc<HistoryWriter>>,
    faults: BenchFaultPlan<'_, impl AsyncFnMut(usize, FaultEdge) -> Result<(), String>>,
    mut stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<RunMeasurements, BenchError> {
    let mut rng = SmallRng::seed_from_u64(run.seed);
    let load = Rc::new(LoadState::new(run.clone(), target, history_writer.clone(), &mut rng));
    let (bucket, client) = (load.bucket, load.sites.first_client());

    let started_at = Instant::now();
    let preloads = run.preload && !run.is_without_load();
    if preloads {
        tokio::select! { biased;
            () = &mut stop => return Err(BenchError::Interrupted),
            written = preload(&load, &mut rng) => written?,
        }
    }
    let preload = preloads.then(|| started_at.elapsed());

    let load_start = Instant::now();
    let begin = load_start + run.warmup;
    let window = Rc::new(MeasurementWindow::new(begin, run));
    let mut workers = start_workers(&load, load_start, &window, &mut rng)?;
    let prober = (run.probing.as_ref())
        .map(|probing| Prober::new(&load, probing, &mut rng).map(Rc::new))
        .transpose()
        .map_err(BenchError::NoThread)?;
    if let Some(prober) = &prober {
        workers.spawn_local(prober.clone().run(window.clone()));
    }
    let mut progress = LoadProgress::load(run);
    progress.warming_up();
    tokio::select! { biased;
        () = &mut stop => return Err(BenchError::Interrupted),
        () = sleep_until(begin) => {}
    }

    let fetch_statuses =
        |time_limit| nodes::fetch_statuses(client.clone(), load.members.clone(), time_limit);
    let mut initial_statuses = JoinSet::from_iter([fetch_statuses(nodes::STATUS_TIMEOUT)]);
    let cpu_before = machine::cpu_time();
    let (finished_tx, finished_rx) = oneshot::channel();
    let expected_length =
        if run.ops.is_some() { run.length.min(ASSUMED_LENGTH) } else { run.length };
    let hop_collector = spawn_local(HopSamples::collect_during(
        client.clone(),
        begin,
        expected_length,
        finished_rx,
    ));
    let mut redraw = interval(progress::REDRAW);
    let (mut detector, bands) = (StallDetector::default(), RefCell::default());
    let convergence = ConvergenceMonitor::new(load.clone(), window.clone());
    let BenchFaultPlan { plan, mut injector } = faults;
    let injector = async |index: usize, edge| {
        injector(index, edge).await?;
        match edge {
            _ if bucket.is_strong => {} // replica differences are never visible to strong reads
            FaultEdge::Begin => convergence.on_fault_start(index, plan[index].duration.is_some()),
            FaultEdge::End => convergence.on_fault_end(index),
        }
        Ok(())
    };
    let injection =
        BenchFaultPlan { plan, injector }.execute(begin, &bands, history_writer.as_deref());
    tokio::pin!(injection);
    let end_reason = loop {
        tokio::select! { biased;
            () = &mut stop => break EndReason::Interrupted,
            () = sleep_until(window.end.get()) => break EndReason::Completed,
            () = window.closed.notified() => break EndReason::Completed,
            failed = &mut injection => break EndReason::Early(failed),
            _ = redraw.tick() => {
                let (now, stats) = (begin.elapsed(), load.stats.borrow());
                progress.show(now, &stats);
                let outcomes = Outcomes::from_stats(&stats, prober.as_deref());
                detector.observe(now, outcomes);
                let has_active_fault = bands.borrow().iter().any(|band: &FaultBand| band.to_s.is_none());
                if !has_active_fault && detector.stalled_since(now, stall_detector::ABORT_AFTER, outcomes).is_some() {
                    break EndReason::Early("the cluster stopped responding".into());
                }
            }
        }
    };
    let elapsed = begin.elapsed().min(window.end.get() - begin);
    let interrupted = matches!(end_reason, EndReason::Interrupted);
    let cpu = machine::cpu_time().zip(cpu_before).map(|(after, before)| after - before);
    window.end.set(Instant::now().min(window.end.get()));
    let time_limit = if interrupted { INTERRUPT_GRACE } else { nodes::STATUS_TIMEOUT };
    drop(finished_tx);
    let (nodes_after, (), samples) = tokio::join!(
        fetch_statuses(time_limit),
        drain_workers(workers, interrupted),
        hop_collector
    );
    let nodes_before = initial_statuses
        .join_next()
        .await
        .expect("the task was spawned")
        .expect("the status task does not panic");
    drop(progress);

    let mut faults = bands.take();
    for (band, agreement) in faults.iter_mut().zip(convergence.results().await) {
        band.agreement = agreement;
    }
    if bucket.is_strong && history_writer.is_some() && !interrupted {
        let read_back = |session| LoadWorker::new(load.clone()).read_back(session);
        tokio::select! { biased;
            () = &mut stop => return Err(BenchError::Interrupted),
            read = try_join_all((0..run.sessions()).map(read_back)) => read.map_err(BenchError::Verify)?,
        };
    }
    let transfers = match run.requests {
        Requests::Transfers { .. } if !interrupted => tokio::select! { biased;
            () = &mut stop => return Err(BenchError::Interrupted),
            verified = transfers::verify(&load) => Some(verified?),
        },
        _ => None,
    };
    let stats = load.stats.replace(measure::LoadStats::new());
    let outcomes = Outcomes::from_stats(&stats, prober.as_deref());
    detector.observe(elapsed, outcomes);
    let history = load.history.borrow();
    let keys_inserted = load.keys.borrow().allocated() - run.keys;
    Ok(RunMeasurements {
        bucket,
        read: load.quorums[load.sites.reader(0)].read,
        write: load.quorums[0].write,
        datacenters: load.sites.datacenters(),
        keys_inserted,
        interrupted,
        ended_early: match end_reason {
            EndReason::Completed | EndReason::Interrupted => None,
            EndReason::Early(reason) => Some(reason),
        },
        stalled_since: detector.stalled_since(
            elapsed,
            stall_detector::REPORT_AFTER.min(elapsed / 4),
            outcomes,
        ),
        faults,
        preload,
        elapsed,
        cpu: cpu.map(|cpu| cpu.as_secs_f64() / elapsed.as_secs_f64()),
        nodes: [nodes_before, nodes_after],
        window: history.window(),
        overflowed: history.overflowed(),
        stats,
        probes: prober.map(|prober| prober.results()),
        hop_samples: samples.unwrap_or_default(),
        transfers,
    })
}

/// The reason why the measurement ended.
enum EndReason {
    Completed,
    Interrupted,
    /// The run could not continue, for the given reason.
    Early(String),
}

/// Writes every key once. The first failure stops all workers.
async fn preload(load: &Rc<LoadState>, rng: &mut SmallRng) -> Result<(), BenchError> {
    let progress = Rc::new(LoadProgress::preload(load.run.keys));
    let mut writing = JoinSet::new();
    for generator in new_generators(&load.run, rng) {
        let progress = progress.clone();
        let worker = LoadWorker::new(load.clone());
        writing.spawn_local(worker.preload(generator, move || progress.key_written()));
    }
    while let Some(ended) = writing.join_next().await {
        let written = ended.expect("workers do not panic");
        written.map_err(|(key, error)| BenchError::Preload { key, error })?;
    }
    Ok(())
}

/// Starts the load. It stops when the window closes or the returned tasks are dropped.
fn start_workers(
    load: &Rc<LoadState>,
    load_start: Instant,
    window: &Rc<MeasurementWindow>,
    rng: &mut SmallRng,
) -> Result<JoinSet<()>, BenchError> {
    let mut workers = JoinSet::new();
    if load.run.is_without_load() {
        return Ok(workers);
    }
    let generators = new_generators(&load.run, rng);
    match load.run.pace {
        LoadPace::Closed(_) => {
            for generator in generators {
                workers.spawn_local(LoadWorker::new(load.clone()).work(generator, window.clone()));
            }
        }
        LoadPace::Open(settings) => {
            let open = OpenLoopRunner::new(load, settings, generators, rng)
                .map_err(BenchError::NoThread)?;
            workers.spawn_local(open.run(load_start, window.clone()));
        }
    }
    Ok(workers)
}

fn new_generators(run: &RunSettings, rng: &mut SmallRng) -> Vec<OperationGenerator> {
    (0..run.sessions()).map(|session| OperationGenerator::new(session, rng)).collect()
}

/// Waits for the operations in flight, each of which has its own timeout. After an interrupt, slow
/// ones are dropped and not counted.
async fn drain_workers(workers: JoinSet<()>, interrupted: bool) {
    let time_limit = if interrupted { INTERRUPT_GRACE } else { Duration::MAX };
    let _ = timeout(time_limit, workers.join_all()).await;
}

/// The assumed duration of a run that is limited by operation count, used to schedule latency
/// polls.
const ASSUMED_LENGTH: Duration = Duration::from_secs(60);

const INTERRUPT_GRACE: Duration = Duration::from_millis(500);
