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

use std::{
    cell::RefCell, collections::BTreeMap, io, mem, path::PathBuf, pin::Pin, rc::Rc, sync::Arc,
    time::Duration,
};

use atoll_client::{
    Client, ConnectError, NodeId, Profile, RequestError, TrafficCounts, TrafficReport,
};
use atoll_output::traffic::{self, SampledStaleness};
use atoll_ring::{QuorumError, Replication};
use atoll_workload::record::{self, HistoryWriter};
use futures_util::future::{LocalBoxFuture, try_join_all};
use rand::{SeedableRng as _, rngs::SmallRng};
use tokio::{
    task::{JoinSet, LocalSet, spawn_local},
    time::{Instant, interval, sleep, sleep_until, timeout},
};

use self::{
    bucket::{BenchBucket, OwnBuckets},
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
    BenchReport, ClusterSummary, FaultBand, MachineInfo, Prediction,
    hops::HopPoller,
    model::live::{HopSamples, MeasuredLatencies, ModelPlacement},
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
    let (view, mut own) = (sites.first_client().view(), OwnBuckets::default());
    let result = run_in_bucket(run, &sites, &mut own, faults, stop.as_mut()).await;
    let remaining_buckets = own.remove(sites.first_client()).await;
    sites.close().await;
    let (run, mut measurements) = result.map_err(|error| error.leaving(&remaining_buckets))?;
    let location = |site: usize| view.datacenter_id(sites.all[site].datacenter);
    let (read, write) = (measurements.read, measurements.write);
    let samples = mem::take(&mut measurements.hop_samples);
    let model = sites.only_pair().and_then(|(writer, reader)| {
        let replication = Replication { n: write.n(), ..measurements.bucket.replication };
        let (writer, reader) = (location(writer), location(reader));
        let placement =
            ModelPlacement { replication, writer, reader, read_coordinator: run.read_coordinator };
        MeasuredLatencies::new(&view, placement, &samples)
    });
    let (cluster, machine) = (ClusterSummary::from_view(&view), MachineInfo::detect());
    let mut report = BenchReport::new(&run, cluster, machine, measurements);
    report.remaining_buckets = remaining_buckets;
    if let Some((model, probes)) = model.zip(report.probes.as_ref()) {
        let predicted = model.predict(&[(read, write, run.max_staleness)]).remove(0);
        let nodes = view.members().len() - samples.down.len();
        let source = format!("measured by {}", crate::format::counted(nodes as u64, "node"));
        report.prediction = Some(Prediction::new(&predicted, source, probes));
    }
    Ok(report)
}

/// Resolves the bucket and runs the load. Also returns the effective settings for that bucket.
async fn run_in_bucket(
    run: &RunSettings,
    sites: &Sites,
    own: &mut OwnBuckets,
    faults: BenchFaultPlan<'_, impl AsyncFnMut(usize, FaultEdge) -> Result<(), String>>,
    stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<(RunSettings, RunMeasurements), BenchError> {
    let client = sites.first_client();
    let (bucket, mut run) = BenchBucket::prepare(run, client, own).await?;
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
    let measured = run_with_history(&run, target, own, faults, stop).await?;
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
    #[error("cannot create a temporary bucket for the measurement: {0}")]
    Bucket(RequestError),
    /// The nodes have measured too little for a prediction.
    #[error("too few latency samples for a prediction: {0}")]
    NoSamples(String),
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
    /// The run has failed, and its temporary buckets could not be dropped either.
    #[error("{cause}")]
    BucketsRemain {
        /// The failure of the run.
        cause: Box<BenchError>,
        /// The names of the buckets.
        remaining: Vec<String>,
    },
}

impl BenchError {
    /// Adds the temporary buckets that remain after the failure, if there are any.
    pub(crate) fn leaving(self, remaining: &[String]) -> BenchError {
        match remaining {
            [] => self,
            _ => BenchError::BucketsRemain { cause: Box::new(self), remaining: remaining.into() },
        }
    }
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

/// Runs the load and records its history if requested. A failure to write the history ends the run.
async fn run_with_history(
    run: &RunSettings,
    target: RunTarget,
    own: &mut OwnBuckets,
    faults: BenchFaultPlan<'_, impl AsyncFnMut(usize, FaultEdge) -> Result<(), String>>,
    stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<RunMeasurements, BenchError> {
    let Some(file) = &run.history else {
        let phases = run_phases(run, target, None, faults, stop);
        return LocalSet::new().run_until(phases).await;
    };
    let failed = |error| BenchError::History { file: file.clone(), error };
    let (history_writer, write_error) = HistoryWriter::create(file).map_err(failed)?;
    own.keep(run.bucket.as_deref().unwrap_or_default()); // `atoll testnet check` reads it.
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
    let is_predicted = prober.is_some() && faults.plan.is_empty();
    let hop_samples = Rc::<RefCell<HopSamples>>::default();
    let mut background = JoinSet::new();
    if is_predicted {
        background.spawn_local(collect_hops(load.clone(), hop_samples.clone()));
    }
    let traffic_before = spawn_local(fetch_traffic(load.clone(), Duration::ZERO));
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
    drop(background);
    let sampled = async {
        let after = fetch_traffic(load.clone(), SAMPLING_DELAY);
        let (before, after) = tokio::join!(traffic_before, after);
        let (before, mut sum) = (before.unwrap_or_default(), TrafficCounts::default());
        for (node, mut report) in after {
            report.total.subtract(&before.get(&node).cloned().unwrap_or_default().total);
            sum.add(&report.total);
        }
        Some(SampledStaleness::new(&sum)).filter(|sampled| sampled.sampled > 0)
    };
    let (nodes_after, (), sampled) = tokio::join!(
        fetch_statuses(time_limit),
        drain_workers(workers, interrupted),
        timeout(time_limit, sampled)
    );
    let nodes_before = initial_statuses
        .join_next()
        .await
        .expect("the task was spawned")
        .expect("the status task does not panic");
    drop(progress);

    let mut all_hops = HopSamples::default();
    if let Some(poller) = hop_poller(&load).filter(|_| is_predicted && !interrupted) {
        // The samples from the load take precedence over those of the idle cluster.
        poller.poll(&mut all_hops, true).await;
        let HopSamples { reads, writes, clients, .. } = hop_samples.take();
        all_hops.reads.extend(reads);
        all_hops.writes.extend(writes);
        all_hops.clients = clients;
    }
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
        hop_samples: all_hops,
        sampled: sampled.ok().flatten(),
        transfers,
    })
}

/// Returns the poller for the latencies of a load, unless it has several writing or reading sites.
fn hop_poller(load: &LoadState) -> Option<HopPoller<'_>> {
    let (writer, reader) = load.sites.only_pair()?;
    Some(HopPoller {
        clients: [writer, reader].map(|site| load.sites.client(site, 0)),
        bucket: load.run.bucket.as_deref().unwrap_or_default(),
        is_unsynced: load.quorums[writer].write.dw() == 0,
    })
}

/// Polls the latencies between the nodes until the task is dropped, ever less often. The nodes send
/// no probes for it, because those would disturb the measurement.
async fn collect_hops(load: Rc<LoadState>, samples: Rc<RefCell<HopSamples>>) {
    let Some(poller) = hop_poller(&load) else { return };
    for poll in 0..HOP_POLLS_MAX {
        sleep(FIRST_HOP_POLL * (1 << poll)).await;
        let mut extended = samples.borrow().clone();
        poller.poll(&mut extended, false).await;
        samples.replace(extended);
    }
}

/// Returns the nodes' statistics of the load's bucket after a delay.
async fn fetch_traffic(load: Rc<LoadState>, delay: Duration) -> BTreeMap<NodeId, TrafficReport> {
    sleep(delay).await;
    traffic::reports(load.sites.first_client(), load.run.bucket.as_deref().unwrap_or_default())
        .await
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

/// The time until the first poll of the latencies, which doubles with each poll, and their number.
const FIRST_HOP_POLL: Duration = Duration::from_millis(500);
const HOP_POLLS_MAX: u32 = 10;

/// The time that the nodes need to check the last reads that they have sampled.
const SAMPLING_DELAY: Duration = Duration::from_millis(400);

const INTERRUPT_GRACE: Duration = Duration::from_millis(500);
