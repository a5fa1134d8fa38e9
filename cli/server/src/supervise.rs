//! Runs a node together with its monitoring port and its embedded gateways.
//!
//! On SIGTERM the process becomes unready, serves for `drain_delay`, drains the gateways while the
//! node still answers them, and then stops the node.

use std::{cell::Cell, io, num::NonZeroUsize, rc::Rc, sync::Arc};

use atoll_gateway::service::{GatewayService, GatewayStartError, ShutdownStage};
use atoll_node::{NodeMonitor, NodeState, StoreFaults};
use atoll_node_process::{NodeConfig, NodeRunError, config::ServerSettings};
use atoll_wire::Exit;
use futures_util::FutureExt as _;

use crate::{Process, ProcessError, embedded};

/// The reason why `atolld` cannot start or had to stop.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServerError {
    #[error("{0}")]
    Settings(String),
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error(transparent)]
    Gateway(GatewayStartError),
    #[error("the gateways have stopped after an internal error; please report this bug")]
    GatewayPanic,
    #[error(transparent)]
    Node(#[from] NodeRunError),
}

impl From<GatewayStartError> for ServerError {
    fn from(error: GatewayStartError) -> ServerError {
        match error {
            GatewayStartError::Plaintext { .. } => ServerError::Settings(format!(
                "{error}. Set `gateway_certificate` and `gateway_key` or, if the network is \
                 private or a proxy terminates TLS, `gateway_plaintext`"
            )),
            other => ServerError::Gateway(other),
        }
    }
}

impl ServerError {
    pub(crate) fn exit_code(&self) -> Exit {
        match self {
            ServerError::Node(error) => crate::exit_code(error),
            ServerError::Process(ProcessError::Listen { source, .. })
            | ServerError::Gateway(GatewayStartError::Listen { source, .. })
                if is_temporary(source) =>
            {
                Exit::Other
            }
            ServerError::Process(ProcessError::Threads(_)) | ServerError::GatewayPanic => {
                Exit::Other
            }
            ServerError::Settings(_) | ServerError::Process(_) | ServerError::Gateway(_) => {
                Exit::Refused
            }
        }
    }
}

/// Returns true if a bind failed because the host does not have the address, as may happen during
/// boot. A service manager should then restart the process.
pub fn is_temporary(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrNotAvailable
}

/// Runs the server until it is stopped or fails. Invalid gateway and monitoring settings are
/// reported before the node touches its data directory.
pub(crate) fn run(
    config: NodeConfig,
    first_start: bool,
    faults: Option<Arc<StoreFaults>>,
) -> Result<(), ServerError> {
    let settings = embedded::gateway_settings(&config.server).map_err(ServerError::Settings)?;
    let has_gateways = settings.http.is_some() || settings.redis.is_some();
    let service = has_gateways.then(|| GatewayService::bind(settings)).transpose()?;
    let process = Process::start(config.server.monitoring(), config.server.drain_delay)?;
    let monitor = Arc::new(NodeMonitor::default());
    observe_node(&process, &monitor, has_gateways);
    export_metrics(&process, monitor.clone(), config.server.clone());
    let cores = || std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN);
    let threads = config.threads.unwrap_or_else(cores);
    let gateways = service
        .map(|service| embedded::start(service, threads, &process, &monitor))
        .transpose()
        .map_err(ProcessError::Threads)?;

    let failure = Rc::new(Cell::new(None));
    let stop = {
        let failure = failure.clone();
        let closing = ShutdownStage::Closing.reached(&process.shutdown());
        let process = process.clone();
        async move {
            let Some(ended) = gateways else { return closing.await };
            failure.set(match ended.await {
                Ok(result) => result.err().map(ServerError::from),
                Err(_) => Some(ServerError::GatewayPanic),
            });
            process.shut_down(std::time::Duration::ZERO).await;
        }
    };
    let result = atoll_node_process::run(config, first_start, faults, monitor, stop.boxed_local());
    process.stop_logging_progress();
    result?;
    failure.take().map_or(Ok(()), Err)
}

/// Adds the node's metrics to the monitoring port.
fn export_metrics(process: &Process, monitor: Arc<NodeMonitor>, settings: ServerSettings) {
    process.add_metrics(move |token| {
        let series = settings.bucket_series(token);
        let monitor = monitor.clone();
        Box::pin(async move { monitor.metrics(series).await })
    });
}

/// Connects the node's state to the probes. With gateways, it is they that make the process ready.
fn observe_node(process: &Arc<Process>, monitor: &Arc<NodeMonitor>, has_gateways: bool) {
    let pinged = monitor.clone();
    process.watch("node", move || {
        let monitor = pinged.clone();
        async move { monitor.ping().await }
    });
    let draining = ShutdownStage::Draining.reached(&process.shutdown());
    let drained = monitor.clone();
    process.spawn(draining.then(|()| async move { drained.announce_drain().await }));
    let observer = process.clone();
    let mut states = monitor.subscribe();
    process.spawn(async move {
        loop {
            match &*states.borrow_and_update() {
                NodeState::Starting(activity) => observer.set_starting(activity),
                NodeState::Ready(_) if has_gateways => return,
                NodeState::Ready(_) => return observer.set_ready(),
            }
            if states.changed().await.is_err() {
                return;
            }
        }
    });
}
