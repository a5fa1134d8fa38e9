//! A run from the first connection to the report.
//!
//! ```text
//!   check, connect -> write all keys once -> warm up -> measure -> let the last operations end -> report
//! ```
//!
//! An operation counts if it *began* within the measured time (in an open loop: should have begun), however long it takes; rates are such operations per
//! second of that time. So neither a stall at the end nor one at the beginning is lost.

pub(crate) mod agreement;
pub(crate) mod alarm;
pub(crate) mod arrivals;
pub(crate) mod bucket;
pub(crate) mod compound;
pub(crate) mod contexts;
pub(crate) mod distribution;
pub(crate) mod durability_check;
pub(crate) mod faults;
pub(crate) mod keys;
pub(crate) mod measure;
pub(crate) mod open;
pub(crate) mod operation;
pub(crate) mod probe;
pub(crate) mod progress;
pub(crate) mod record;
pub(crate) mod settings;
pub(crate) mod shared;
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
    bucket::{Creation, Properties},
};
use atoll_ring::QuorumError;
use futures_util::future::LocalBoxFuture;
use rand::{SeedableRng as _, rngs::SmallRng};
use tokio::{
    sync::oneshot,
    task::{JoinSet, LocalSet, spawn_local},
    time::{Instant, interval, sleep_until, timeout},
};

use self::{
    agreement::Heals,
    bucket::Bucket,
    faults::{Edge, Fault, Faults},
    open::Open,
    operation::SeededRng,
    probe::Prober,
    progress::Progress,
    record::Record,
    settings::{Pace, Run, SettingsError},
    shared::Load,
    stall_detector::{Outcomes, StallDetector},
    typed::Requests,
    window::Window,
    worker::Worker,
};
use crate::{
    Cluster, FaultBand, Heard, Machine, Prediction, Report,
    report::{Measured, machine, nodes},
};

/// Runs a benchmark. When `stop` is done the run ends early, and the report tells what was measured until then.
///
/// All workers share the calling thread, so a `current_thread` runtime suits best. A line on stderr shows the progress
/// if that is a terminal.
///
/// # Errors
/// See [`RunError`]. Operations that fail are no error but part of the report.
pub async fn run(
    run: &Run,
    profile: &Profile,
    stop: impl Future<Output = ()>,
) -> Result<Report, RunError> {
    run_with_faults(run, profile, stop, &[], async |_, _| Ok(())).await
}

/// The same while things are done to the cluster: `hands` is told the index of a fault and whether it begins or ends, and does
/// that. If it cannot, the run ends with what it has. Whatever lasts in the end is left to the caller, also after an error.
///
/// # Errors
/// See [`RunError`].
pub async fn run_with_faults(
    run: &Run,
    profile: &Profile,
    stop: impl Future<Output = ()>,
    faults: &[Fault],
    mut hands: impl AsyncFnMut(usize, Edge) -> Result<(), String>,
) -> Result<Report, RunError> {
    run_boxed(run, profile, Box::pin(stop), faults, &mut hands).await
}

/// The callback of [`run_with_faults`] as a trait object.
trait FaultInjector {
    fn inject(&mut self, fault: usize, edge: Edge) -> LocalBoxFuture<'_, Result<(), String>>;
}

impl<F: AsyncFnMut(usize, Edge) -> Result<(), String>> FaultInjector for F {
    fn inject(&mut self, fault: usize, edge: Edge) -> LocalBoxFuture<'_, Result<(), String>> {
        Box::pin(self(fault, edge))
    }
}

/// Neither generic nor `async`, so that the load generator is compiled in this crate, which is
/// optimized, and not in the caller's.
fn run_boxed<'a>(
    run: &'a Run,
    profile: &'a Profile,
    stop: LocalBoxFuture<'a, ()>,
    faults: &'a [Fault],
    injector: &'a mut dyn FaultInjector,
) -> LocalBoxFuture<'a, Result<Report, RunError>> {
    let inject = async move |fault, edge| injector.inject(fault, edge).await;
    Box::pin(connect_and_run(run, profile, stop, faults, inject))
}

async fn connect_and_run(
    run: &Run,
    profile: &Profile,
    stop: impl Future<Output = ()>,
    faults: &[Fault],
    hands: impl AsyncFnMut(usize, Edge) -> Result<(), String>,
) -> Result<Report, RunError> {
    run.check()?;
    let faults = Faults { plan: faults, hands };
    faults.check(run.length, run.aftermath)?;
    tokio::pin!(stop);
    let clients = tokio::select! { biased;
        () = &mut stop => return Err(RunError::Interrupted),
        clients = connect(run.connections, profile) => clients?,
    };
    let view = clients[0].view();
    let ended = in_its_bucket(run, &clients, faults, stop.as_mut()).await;
    for client in &clients {
        client.close().await;
    }
    let (run, mut ended) = ended?;
    let heard = mem::take(&mut ended.heard);
    let mut report = Report::new(&run, Cluster::of(&view), Machine::this(), ended);
    if !report.configuration.strong && run.requests == Requests::GetPut {
        report.prediction =
            Prediction::new(&heard, &view, &report.configuration, report.probes.as_ref());
    }
    Ok(report)
}

/// Everything between the first connection and the last. Gives the run as it was carried out in its bucket, too.
async fn in_its_bucket(
    run: &Run,
    clients: &[Arc<Client>],
    faults: Faults<'_, impl AsyncFnMut(usize, Edge) -> Result<(), String>>,
    stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<(Run, Measured), RunError> {
    let (bucket, run) = Bucket::find(run, &clients[0]).await?;
    let measured = record_and_drive(&run, bucket, clients, faults, stop).await?;
    Ok((run, measured))
}

/// Why there is no report.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The run contradicts itself. Nothing was sent.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// This cluster cannot meet the quorum settings. Nothing was written.
    #[error(transparent)]
    Quorum(QuorumError),
    /// The cluster cannot be reached.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// A key could not be written before the run. Some keys are written, nothing was measured.
    #[error("cannot write {key} before the run: {error}")]
    Preload {
        /// Which key.
        key: String,
        /// Why, the last time it was tried.
        error: RequestError,
    },
    /// The accounts could not be read after a run of transfers.
    #[error("cannot read the accounts after the run: {0}")]
    Verify(RequestError),
    /// The bucket of the run cannot be found. Nothing was written.
    #[error(transparent)]
    NoBucket(RequestError),
    /// A bucket of the benchmark's own cannot be created. Nothing was measured.
    #[error("cannot create the bucket {name}: {error}")]
    Bucket {
        /// Which bucket.
        name: &'static str,
        /// Why.
        error: RequestError,
    },
    /// The history cannot be written, or not to its end.
    #[error("cannot write the history {}: {error}", file.display())]
    History {
        /// Where.
        file: PathBuf,
        /// Why.
        error: io::Error,
    },
    /// The system has no thread left to keep the time of an open loop. Nothing was measured.
    #[error("no thread to keep the time: {0}")]
    NoThread(io::Error),
    /// Stopped before anything was measured.
    #[error("interrupted before anything was measured")]
    Interrupted,
}

/// The clients that the workers share: each has its own connection to each node.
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

/// Makes a bucket of the benchmark's own, unless it is there. It stays.
pub(crate) async fn create_bucket(
    client: &Client,
    (name, kind, n): (&'static str, Kind, Option<u8>),
) -> Result<(), RunError> {
    let creation = Creation { name: name.into(), kind, n, properties: Properties::default() };
    let created = client.create_bucket(creation, &Options::default()).await;
    created.map(drop).map_err(|error| RunError::Bucket { name, error })
}

/// Drives the load, and writes its history if that is wanted. A history that cannot be written ends the run.
async fn record_and_drive(
    run: &Run,
    bucket: Bucket,
    clients: &[Arc<Client>],
    faults: Faults<'_, impl AsyncFnMut(usize, Edge) -> Result<(), String>>,
    stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<Measured, RunError> {
    let Some(file) = &run.history else {
        let driven = drive(run, bucket, clients, None, faults, stop);
        return LocalSet::new().run_until(driven).await;
    };
    let failed = |error| RunError::History { file: file.clone(), error };
    let (record, broken) = Record::create(file).map_err(failed)?;
    let record = Rc::new(record);
    let broken = record::until_broken(broken);
    let driven = drive(run, bucket, clients, Some(record.clone()), faults, stop);
    let local = LocalSet::new();
    let measured = tokio::select! { biased;
        error = broken => return Err(failed(error)),
        measured = local.run_until(driven) => measured,
    };
    record.finish().map_err(failed)?;
    measured
}

/// Everything between the connections and the report. Needs a [`LocalSet`] around it.
async fn drive(
    run: &Run,
    bucket: Bucket,
    clients: &[Arc<Client>],
    record: Option<Rc<Record>>,
    faults: Faults<'_, impl AsyncFnMut(usize, Edge) -> Result<(), String>>,
    mut stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<Measured, RunError> {
    let mut dice = SmallRng::seed_from_u64(run.seed);
    let load = Rc::new(Load::new(run.clone(), bucket, clients, record.clone(), &mut dice));

    let began = Instant::now();
    let preloads = run.preload && !run.is_without_load();
    if preloads {
        tokio::select! { biased;
            () = &mut stop => return Err(RunError::Interrupted),
            written = preload(&load, &mut dice) => written?,
        }
    }
    let preload = preloads.then(|| began.elapsed());

    let zero = Instant::now();
    let begin = zero + run.warmup;
    let window = Rc::new(Window::new(begin, run));
    let mut working = start(&load, zero, &window, &mut dice)?;
    let prober = (run.probing.as_ref())
        .map(|probing| Prober::new(&load, probing, &mut dice).map(Rc::new))
        .transpose()
        .map_err(RunError::NoThread)?;
    if let Some(prober) = &prober {
        working.spawn_local(prober.clone().run(window.clone()));
    }
    let mut progress = Progress::load(run);
    progress.warming_up();
    tokio::select! { biased;
        () = &mut stop => return Err(RunError::Interrupted),
        () = sleep_until(begin) => {}
    }

    let ask = |patience| nodes::ask(clients[0].clone(), load.members.clone(), patience);
    let mut asking = JoinSet::from_iter([ask(nodes::PATIENCE)]);
    let cpu_before = machine::cpu_time();
    let (over, is_over) = oneshot::channel();
    let about = if run.ops.is_some() { run.length.min(COUNTED_LENGTH) } else { run.length };
    let listening = spawn_local(Heard::during(clients[0].clone(), begin, about, is_over));
    let mut redraw = interval(progress::REDRAW);
    let (mut pulse, bands) = (StallDetector::default(), RefCell::default());
    let heals = Heals::new(load.clone(), window.clone());
    let Faults { plan, mut hands } = faults;
    let hands = async |index: usize, edge| {
        hands(index, edge).await?;
        match edge {
            _ if bucket.is_strong => {} // its copies differ at most where no read looks
            Edge::Begin => heals.begun(index, plan[index].lasts.is_some()),
            Edge::End => heals.over(index),
        }
        Ok(())
    };
    let breaking = Faults { plan, hands }.carry_out(begin, &bands, record.as_deref());
    tokio::pin!(breaking);
    let ended = loop {
        tokio::select! { biased;
            () = &mut stop => break Ended::Interrupted,
            () = sleep_until(window.end.get()) => break Ended::InTime,
            () = window.closed.notified() => break Ended::InTime,
            failed = &mut breaking => break Ended::Early(failed),
            _ = redraw.tick() => {
                let (now, measure) = (begin.elapsed(), load.measure.borrow());
                progress.show(now, &measure);
                let counted = Outcomes::of(&measure, prober.as_deref());
                pulse.feel(now, counted);
                let is_broken = bands.borrow().iter().any(|band: &FaultBand| band.to_s.is_none());
                if !is_broken && pulse.gone_since(now, stall_detector::GIVEN_UP_AFTER, counted).is_some() {
                    break Ended::Early("nobody answers any more".into());
                }
            }
        }
    };
    let elapsed = begin.elapsed().min(window.end.get() - begin);
    let interrupted = matches!(ended, Ended::Interrupted);
    let cpu = machine::cpu_time().zip(cpu_before).map(|(after, before)| after - before);
    window.end.set(Instant::now().min(window.end.get()));
    let patience = if interrupted { INTERRUPTED_PATIENCE } else { nodes::PATIENCE };
    drop(over);
    let (nodes_after, (), heard) =
        tokio::join!(ask(patience), finish(working, interrupted), listening);
    let nodes_before =
        asking.join_next().await.expect("it was asked").expect("asking does not panic");
    drop(progress);

    let mut faults = bands.take();
    for (band, agreement) in faults.iter_mut().zip(heals.found().await) {
        band.agreement = agreement;
    }
    let aftermath = match run.aftermath && !interrupted {
        true => tokio::select! { biased;
            () = &mut stop => None,
            found = durability_check::look(&load) => Some(found),
        },
        false => None,
    };
    let transfers = match run.requests {
        Requests::Transfers { .. } if !interrupted => tokio::select! { biased;
            () = &mut stop => return Err(RunError::Interrupted),
            verified = transfers::verify(&load) => Some(verified?),
        },
        _ => None,
    };
    let measure = load.measure.replace(measure::Measure::new());
    let counted = Outcomes::of(&measure, prober.as_deref());
    pulse.feel(elapsed, counted);
    let history = load.history.borrow();
    let keys_inserted = load.keys.borrow().begun() - run.keys;
    Ok(Measured {
        bucket,
        keys_inserted,
        interrupted,
        ended_early: match ended {
            Ended::InTime | Ended::Interrupted => None,
            Ended::Early(why) => Some(why),
        },
        silent_since: pulse.gone_since(
            elapsed,
            stall_detector::TOLD_AFTER.min(elapsed / 4),
            counted,
        ),
        faults,
        preload,
        elapsed,
        cpu: cpu.map(|cpu| cpu.as_secs_f64() / elapsed.as_secs_f64()),
        nodes: [nodes_before, nodes_after],
        window: history.window(),
        overflowed: history.overflowed(),
        measure,
        probes: prober.map(|prober| prober.found()),
        heard: heard.unwrap_or_default(),
        aftermath,
        transfers,
    })
}

/// How the measured time came to its end.
enum Ended {
    InTime,
    Interrupted,
    /// There was nothing more to measure, and why.
    Early(String),
}

/// Writes every key once. The first failure ends it, and the other workers with it.
async fn preload(load: &Rc<Load>, dice: &mut SmallRng) -> Result<(), RunError> {
    let progress = Rc::new(Progress::preload(load.run.keys));
    let mut writing = JoinSet::new();
    for chance in chances(&load.run, dice) {
        let progress = progress.clone();
        let worker = Worker::new(load.clone());
        writing.spawn_local(worker.preload(chance, move || progress.key_written()));
    }
    while let Some(ended) = writing.join_next().await {
        let written = ended.expect("workers do not panic");
        written.map_err(|(key, error)| RunError::Preload { key, error })?;
    }
    Ok(())
}

/// Lets the load loose. It ends with the window, and with what is returned.
fn start(
    load: &Rc<Load>,
    zero: Instant,
    window: &Rc<Window>,
    dice: &mut SmallRng,
) -> Result<JoinSet<()>, RunError> {
    let mut working = JoinSet::new();
    if load.run.is_without_load() {
        return Ok(working);
    }
    let chances = chances(&load.run, dice);
    match load.run.pace {
        Pace::Closed(_) => {
            for chance in chances {
                working.spawn_local(Worker::new(load.clone()).work(chance, window.clone()));
            }
        }
        Pace::Open(settings) => {
            let open = Open::new(load, settings, chances, dice).map_err(RunError::NoThread)?;
            working.spawn_local(open.run(zero, window.clone()));
        }
    }
    Ok(working)
}

fn chances(run: &Run, dice: &mut SmallRng) -> Vec<SeededRng> {
    (0..run.sessions()).map(|session| SeededRng::new(session, dice)).collect()
}

/// Lets the operations under way end; each has its timeout. Somebody who interrupts does not want to wait for that, so
/// then those that are slow are dropped and not counted.
async fn finish(working: JoinSet<()>, interrupted: bool) {
    let patience = if interrupted { INTERRUPTED_PATIENCE } else { Duration::MAX };
    let _ = timeout(patience, working.join_all()).await;
}

/// How long a run is taken to be whose operations are counted: as a guess, to ask the nodes now and then.
const COUNTED_LENGTH: Duration = Duration::from_secs(60);

const INTERRUPTED_PATIENCE: Duration = Duration::from_millis(500);
