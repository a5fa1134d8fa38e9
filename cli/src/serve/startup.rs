//! The start of `atoll serve`: signals, and waiting for a cluster that is not up yet.

use std::{io, os::fd::AsFd as _, time::Duration};

use atoll_client::{Client, ConnectCause, ConnectError};
use atoll_transport::Https;
use futures_util::{FutureExt as _, future::BoxFuture};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    sync::oneshot,
    time::{Instant, sleep},
};

use crate::{
    exit::{CliError, CliResult, Exit},
    output,
    request::{cannot_connect, profile},
};

/// The time for which connections stay in the listen queue at startup. If the cluster is up, the
/// gateway is normally ready before any client is rejected.
const QUEUE_TIME: Duration = Duration::from_secs(1);

/// The delay between attempts, and the interval at which an unchanged cause is logged again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Returns a future that completes on SIGINT or SIGTERM. SIGHUP is ignored: service managers send
/// it to request a reload, and the gateway reloads its files without being asked.
pub fn stop_signal() -> CliResult<impl Future<Output = ()> + use<>> {
    let listen = |kind| signal(kind).map_err(|error| os_error("listen for signals", &error));
    // the handler stays installed when the listener is dropped
    drop(listen(SignalKind::hangup())?);
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! { biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// A function that rejects the clients of a listener until the given future completes.
pub type RejectClients =
    fn(TcpListener, Option<Https>, BoxFuture<'static, ()>) -> BoxFuture<'static, ()>;

/// A listener that rejects requests with a retryable error until the gateway takes it over.
pub struct WaitingListener {
    listener: TcpListener,
    /// Dropping this stops the rejections.
    _stop: oneshot::Sender<()>,
}

impl WaitingListener {
    /// Runs `reject` on a duplicate of the listener.
    pub fn start(
        listener: TcpListener,
        tls: Option<Https>,
        reject: RejectClients,
    ) -> CliResult<WaitingListener> {
        let duplicate = listener.as_fd().try_clone_to_owned();
        let duplicate = duplicate.and_then(|socket| TcpListener::from_std(socket.into()));
        let duplicate = duplicate.map_err(|error| os_error("duplicate the listener", &error))?;
        let (_stop, mut stopped) = oneshot::channel();
        tokio::spawn(async move {
            if tokio::time::timeout(QUEUE_TIME, &mut stopped).await.is_err() {
                reject(duplicate, tls, stopped.map(drop).boxed()).await;
            }
        });
        Ok(WaitingListener { listener, _stop })
    }

    /// Stops the rejections and returns the listener.
    pub fn into_listener(self) -> TcpListener {
        self.listener
    }
}

/// Logs why the gateway is waiting, and paces its attempts.
pub struct StartupProgress {
    urls: String,
    last_report: Option<(String, Instant)>,
}

impl StartupProgress {
    /// `urls` describes the addresses on which the gateway listens.
    pub fn new(urls: String) -> StartupProgress {
        StartupProgress { urls, last_report: None }
    }

    /// Logs the cause of a failed attempt unless it was logged recently, then sleeps.
    pub async fn wait(&mut self, cause: CliError) {
        let is_known = |(message, at): &(String, Instant)| {
            *message == cause.message && at.elapsed() < REPORT_INTERVAL
        };
        if !self.last_report.as_ref().is_some_and(is_known) {
            let hint = cause.hint.map(|hint| format!("\n  {hint}")).unwrap_or_default();
            let (urls, message) = (&self.urls, cause.message);
            output::warn(format_args!("listening on {urls}, but not ready yet: {message}{hint}"));
            self.last_report = Some((message, Instant::now()));
        }
        sleep(RETRY_DELAY).await;
    }

    /// Connects to the cluster, however long that takes. Every attempt rereads the profile and its
    /// certificate.
    ///
    /// # Errors
    /// Fails if the first attempt finds unusable files or a revoked certificate.
    pub async fn connect(&mut self, cluster: Option<&str>) -> CliResult<Client> {
        loop {
            let (error, is_temporary) = match profile(cluster) {
                Err(error) => (error, false),
                Ok(profile) => match Client::connect(&profile).await {
                    Ok(client) => return Ok(client),
                    Err(error) => (
                        cannot_connect(&error, Some(&profile)),
                        matches!(error, ConnectError::Unreachable { cause, .. }
                            if cause != ConnectCause::Revoked),
                    ),
                },
            };
            if !is_temporary && self.last_report.is_none() {
                return Err(error);
            }
            self.wait(error).await;
        }
    }
}

fn os_error(operation: &str, error: &io::Error) -> CliError {
    CliError::new(Exit::Other, format!("cannot {operation}: {error}"))
}
