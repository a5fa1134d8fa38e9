//! The lifecycle of a server process, shared by `atolld` and `atoll serve`: readiness, liveness,
//! signals, the monitoring port and notifications to systemd.
//!
//! ```text
//!   starting ──▶ ready ──SIGTERM──▶ draining ──drain_delay──▶ closing ──▶ exit
//!       └─────────────────SIGTERM───────────────────────────────▲
//! ```
//!
//! All of this runs on a thread of its own, so that probes and signals are answered while the
//! program's threads are blocked or overloaded.

#![expect(clippy::disallowed_methods, reason = "the time is only shown")]

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use atoll_gateway::service::{ShutdownStage, bind_tcp};
use atoll_node_process::config::MonitoringAddress;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::{
    runtime::{Builder, Handle},
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
    time::{sleep, timeout},
};

use crate::{monitoring, notify::Notifier};

mod metrics;

pub(crate) use metrics::descriptions as metric_descriptions;

/// The interval at which each runtime is asked to run a task.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The number of intervals without an answer after which a runtime is stuck. Even an overloaded
/// runtime answers within seconds. Intervals are counted, because the time also advances while the
/// whole process is suspended.
const MISSED_PINGS_MAX: u32 = 30;

/// The time after which a scrape omits a source of metrics that has not answered. It is half the
/// default scrape timeout of Prometheus.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval at which a process that is not ready repeats the reason in its log.
const NOT_READY_REPEAT_SECONDS: u64 = 10;

/// The reason why a process cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// The monitoring port cannot be bound.
    #[error("cannot listen on {address} for monitoring: {source}; correct --monitoring-listen")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// A thread or a signal handler cannot be created.
    #[error("cannot start the threads of the process: {0}")]
    Threads(#[from] io::Error),
}

/// Returns metrics in the Prometheus text format.
type MetricSource = Box<dyn Fn(Option<&str>) -> BoxFuture<'static, String> + Send>;

/// The state of the process, as probes and systemd see it.
pub struct Process {
    /// The activity during the start, or `None` once the process has been ready.
    starting: Mutex<Option<String>>,
    /// Whether the progress of the start is logged. The lock is held while a line is written.
    logs_progress: Mutex<bool>,
    shutdown: watch::Sender<ShutdownStage>,
    stuck_runtimes: AtomicUsize,
    sources: Mutex<Vec<MetricSource>>,
    notifier: Notifier,
    started: SystemTime,
    runtime: Handle,
}

impl Process {
    /// Installs the signal handlers and opens the monitoring port. After SIGTERM or SIGINT, a ready
    /// process drains for `drain_delay` before it closes. A second signal exits at once. SIGHUP is
    /// ignored: service managers send it to request a reload, and files are reloaded without it.
    ///
    /// # Errors
    /// See [`ProcessError`].
    pub fn start(
        monitoring: Option<MonitoringAddress>,
        drain_delay: Duration,
    ) -> Result<Arc<Process>, ProcessError> {
        let bind = |MonitoringAddress { address, .. }| {
            bind_tcp(address).map_err(|source| ProcessError::Listen { address, source })
        };
        let socket = monitoring.filter(|port| !port.is_default).map(bind).transpose()?;
        // The caller may be inside another runtime, where this one must not be dropped.
        let runtime = Box::leak(Box::new(Builder::new_current_thread().enable_all().build()?));
        let process = Arc::new(Process::new(runtime.handle().clone(), Notifier::from_env()));
        {
            let _entered = runtime.enter();
            drop(signal(SignalKind::hangup())?); // The handler stays installed.
            let signals = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
            tokio::spawn(process.clone().follow_signals(signals, drain_delay));
            tokio::spawn(process.clone().feed_watchdog());
            tokio::spawn(process.clone().log_until_ready());
            if let Some(MonitoringAddress { address, .. }) = monitoring {
                tokio::spawn(monitoring::serve(process.clone(), address, socket));
            }
        }
        let thread = std::thread::Builder::new().name("atoll-monitor".into());
        thread.spawn(|| crate::block_on(runtime, Box::pin(std::future::pending())))?;
        Ok(process)
    }

    pub(crate) fn new(runtime: Handle, notifier: Notifier) -> Process {
        Process {
            starting: Mutex::new(Some("initializing".into())),
            logs_progress: Mutex::new(true),
            shutdown: watch::Sender::new(ShutdownStage::Running),
            stuck_runtimes: AtomicUsize::new(0),
            sources: Mutex::default(),
            notifier,
            started: SystemTime::now(),
            runtime,
        }
    }

    /// Reports what the starting process is doing. The text is shown to unauthenticated callers. It
    /// is ignored once the process has been ready.
    pub fn set_starting(&self, activity: &str) {
        if let Some(current) = &mut *self.starting.lock()
            && current != activity
            && !self.is_draining()
        {
            *current = activity.into();
            self.notifier.send(&format!("STATUS=starting: {}", activity.replace('\n', " ")));
        }
    }

    /// Reports that the process serves requests. It stays ready until it drains.
    pub fn set_ready(&self) {
        let mut starting = self.starting.lock();
        if !self.is_draining() && starting.take().is_some() {
            self.notifier.send("READY=1\nSTATUS=ready");
        }
    }

    /// Subscribes to the progress of the shutdown.
    pub fn shutdown(&self) -> watch::Receiver<ShutdownStage> {
        self.shutdown.subscribe()
    }

    /// Adds metrics to the monitoring port. `read` receives the caller's API token, if any, and
    /// returns them in the Prometheus text format.
    pub fn add_metrics(
        &self,
        read: impl Fn(Option<&str>) -> BoxFuture<'static, String> + Send + 'static,
    ) {
        self.sources.lock().push(Box::new(read));
    }

    /// Adds the metrics of the gateways, and makes the liveness depend on their runtime.
    pub fn add_gateways(self: &Arc<Self>, runtime: Handle) {
        self.add_metrics(|_| Box::pin(async { atoll_gateway::metrics::text() }));
        self.watch("gateway", move || {
            let task = runtime.spawn(async {});
            async { drop(task.await) } // An error means that the runtime has shut down.
        });
    }

    /// Makes the liveness of the process depend on the completion of each future from `ping`. A
    /// process that is starting or draining is always live, because it may block for a long time.
    pub(crate) fn watch<Ping: Future<Output = ()> + Send>(
        self: &Arc<Self>,
        name: &'static str,
        ping: impl Fn() -> Ping + Send + 'static,
    ) {
        let process = self.clone();
        self.spawn(async move {
            loop {
                let mut answer = std::pin::pin!(ping());
                let mut missed = 0;
                while missed < MISSED_PINGS_MAX
                    && timeout(PING_INTERVAL, &mut answer).await.is_err()
                {
                    missed += u32::from(process.readiness().is_ok());
                }
                if missed == MISSED_PINGS_MAX {
                    tracing::error!(name, "a runtime is stuck; /livez fails until it continues");
                    process.stuck_runtimes.fetch_add(1, Relaxed);
                    answer.await;
                    process.stuck_runtimes.fetch_sub(1, Relaxed);
                    tracing::info!(name, "the runtime continues");
                }
                sleep(PING_INTERVAL).await;
            }
        });
    }

    /// Runs a task, which must not block, on the thread of the process.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(task);
    }

    /// Returns the reason why the process should be restarted, if there is one.
    pub(crate) fn liveness(&self) -> Result<(), String> {
        match self.stuck_runtimes.load(Relaxed) {
            0 => Ok(()),
            _ => Err(format!("stuck: no task has run for {MISSED_PINGS_MAX} seconds")),
        }
    }

    /// Returns the reason why the process should get no requests, if there is one.
    pub(crate) fn readiness(&self) -> Result<(), String> {
        if self.is_draining() {
            return Err("draining".into());
        }
        match &*self.starting.lock() {
            Some(activity) => Err(format!("starting: {activity}")),
            None => self.liveness(),
        }
    }

    /// Returns all metrics in the Prometheus text format.
    pub(crate) async fn metrics(&self, token: Option<&str>) -> String {
        let reads: Vec<_> = self.sources.lock().iter().map(|read| read(token)).collect();
        let texts = join_all(reads.into_iter().map(|read| timeout(SOURCE_TIMEOUT, read))).await;
        texts.into_iter().flatten().fold(metrics::text(self), |all, text| all + &text)
    }

    fn is_draining(&self) -> bool {
        *self.shutdown.borrow() >= ShutdownStage::Draining
    }

    /// Begins the shutdown, unless it has begun. If the process has been ready, it closes after
    /// `drain_delay`, and otherwise at once.
    pub(crate) async fn shut_down(&self, drain_delay: Duration) {
        let was_ready = {
            let starting = self.starting.lock(); // It orders the notifications.
            if self.is_draining() {
                return;
            }
            self.shutdown.send_replace(ShutdownStage::Draining);
            self.notifier.send("STOPPING=1\nSTATUS=draining");
            starting.is_none()
        };
        if was_ready && !drain_delay.is_zero() {
            let delay = humantime::format_duration(drain_delay);
            tracing::info!(%delay, "not ready any more; serving until the drain delay has passed");
            sleep(drain_delay).await;
        }
        self.shutdown.send_replace(ShutdownStage::Closing);
    }

    async fn follow_signals(self: Arc<Self>, mut signals: [Signal; 2], drain_delay: Duration) {
        next_signal(&mut signals).await;
        tokio::spawn(async move { self.shut_down(drain_delay).await });
        next_signal(&mut signals).await;
        tracing::warn!("received a second signal; exiting without finishing the drain");
        std::process::exit(0);
    }

    /// Logs what the starting process is waiting for, when that changes and periodically.
    async fn log_until_ready(self: Arc<Self>) {
        let mut logged = String::new();
        for seconds in 1u64.. {
            sleep(Duration::from_secs(1)).await;
            let Some(activity) = self.starting.lock().clone().filter(|_| !self.is_draining())
            else {
                return;
            };
            let logs_progress = self.logs_progress.lock();
            if !*logs_progress {
                return;
            }
            if activity != logged || seconds.is_multiple_of(NOT_READY_REPEAT_SECONDS) {
                tracing::info!(seconds, "not ready: {activity}");
                logged = activity;
            }
        }
    }

    /// Stops logging the progress of the start, so that the cause of a failure is the last line.
    pub(crate) fn stop_logging_progress(&self) {
        *self.logs_progress.lock() = false;
    }

    async fn feed_watchdog(self: Arc<Self>) {
        let Some(limit) = self.notifier.watchdog_timeout else { return };
        loop {
            if self.liveness().is_ok() {
                self.notifier.send("WATCHDOG=1");
            }
            sleep(limit / 3).await;
        }
    }
}

async fn next_signal([terminate, interrupt]: &mut [Signal; 2]) {
    tokio::select! { biased;
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process() -> Arc<Process> {
        Arc::new(Process::new(Handle::current(), Notifier::default()))
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_ready_process_whose_runtime_stays_silent_is_not_live() {
        let (process, (is_running, running)) = (process(), watch::channel(false));
        process.watch("test", move || {
            let mut running = running.clone();
            async move { drop(running.wait_for(|is_running| *is_running).await) }
        });
        let limit = PING_INTERVAL * MISSED_PINGS_MAX;
        sleep(limit * 10).await;
        assert_eq!(process.liveness(), Ok(()), "a start may block for any time");
        process.set_ready();
        sleep(limit / 2).await;
        assert_eq!(process.liveness(), Ok(()), "a slow runtime is not stuck");
        sleep(limit).await;
        assert!(process.liveness().is_err() && process.readiness().is_err());
        is_running.send_replace(true);
        sleep(PING_INTERVAL).await;
        assert_eq!((process.liveness(), process.readiness()), (Ok(()), Ok(())));
    }

    #[tokio::test(start_paused = true)]
    async fn drain_delay_applies_only_to_a_process_that_was_ready() {
        let delay = Duration::from_secs(10);
        for (is_ready, expected) in [(true, delay), (false, Duration::ZERO)] {
            let (process, started) = (process(), tokio::time::Instant::now());
            if is_ready {
                process.set_ready();
            }
            process.shut_down(delay).await;
            assert_eq!(started.elapsed(), expected);
            process.set_ready();
            assert_eq!(process.readiness(), Err("draining".into()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn scrape_omits_a_source_that_does_not_answer() {
        let process = process();
        process.add_metrics(|_| Box::pin(std::future::pending()));
        process.add_metrics(|_| Box::pin(async { "answered 1\n".into() }));
        let text = process.metrics(None).await;
        assert!(text.contains("\natoll_ready 0\n") && text.ends_with("\nanswered 1\n"), "{text}");
    }
}
