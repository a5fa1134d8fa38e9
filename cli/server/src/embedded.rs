//! The HTTP and Redis gateways inside `atolld`.
//!
//! They listen from the start, serve once the node is ready, and drain before the node does. Their
//! client presents the node's certificate and acts as the user `embedded-gateway`.

use std::{num::NonZeroUsize, sync::Arc, time::Duration};

use atoll_client::{Client, RequestError};
use atoll_gateway::{
    embedded,
    redis::DEFAULT_DATABASE,
    service::{GatewayOwner, GatewayService, GatewaySettings, GatewayStartError},
};
use atoll_node::{LocalNode, NodeMonitor, NodeState};
use atoll_node_process::config::ServerSettings;
use tokio::{sync::oneshot, time::sleep};

use crate::Process;

/// The delay between attempts to connect or to open the Redis databases.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the settings of the gateways.
///
/// # Errors
/// Returns a message if the settings contradict each other.
pub fn gateway_settings(settings: &ServerSettings) -> Result<GatewaySettings, String> {
    let tls = match (&settings.gateway_certificate, &settings.gateway_key) {
        (Some(certificate), Some(key)) => Some((certificate.clone(), key.clone())),
        (None, None) => None,
        (Some(_), None) | (None, Some(_)) => {
            return Err("the gateway's certificate and its key must be set together \
                        (`gateway_certificate` and `gateway_key`)"
                .into());
        }
    };
    let databases = match (&settings.redis_databases[..], settings.redis) {
        ([], _) => vec![DEFAULT_DATABASE.into()],
        (databases, Some(_)) => databases.to_vec(),
        (_, None) => return Err("Redis databases are set, but --redis is not".into()),
    };
    let advertise = settings.gateway_advertise.as_deref().map(str::parse).transpose()?;
    Ok(GatewaySettings {
        http: settings.http,
        redis: settings.redis,
        databases,
        tls,
        hosts: settings.gateway_hosts.clone(),
        advertise: advertise.unwrap_or_default(),
        allows_plaintext: settings.gateway_plaintext,
        drain_timeout: settings.drain_timeout,
    })
}

/// Runs the gateways on their own threads, and makes the process ready once they serve. The result
/// is sent when they have ended. If they fail or panic, they end before the process is stopped.
pub(crate) fn start(
    service: GatewayService,
    threads: NonZeroUsize,
    process: &Arc<Process>,
    monitor: &Arc<NodeMonitor>,
) -> std::io::Result<oneshot::Receiver<Result<(), GatewayStartError>>> {
    let (sender, ended) = oneshot::channel();
    let mut owner = EmbeddedOwner {
        process: process.clone(),
        monitor: monitor.clone(),
        urls: service.urls(),
        last_problem: String::new(),
    };
    let shutdown = process.shutdown();
    let runtime = embedded::spawn(threads, move || async move {
        let _ = sender.send(service.run(&mut owner, shutdown).await);
    })?;
    process.add_gateways(runtime);
    Ok(ended)
}

struct EmbeddedOwner {
    process: Arc<Process>,
    monitor: Arc<NodeMonitor>,
    urls: String,
    last_problem: String,
}

impl EmbeddedOwner {
    async fn ready_node(&self) -> LocalNode {
        let mut states = self.monitor.subscribe();
        loop {
            if let NodeState::Ready(node) = &*states.borrow_and_update() {
                return node.clone();
            }
            states.changed().await.expect("the monitor holds the sender");
        }
    }

    /// Logs a problem unless it is the previous one, and waits before the next attempt.
    async fn pause(&mut self, message: &str, problem: String) {
        if problem != self.last_problem {
            tracing::warn!(error = problem, "{message}; retrying");
            self.last_problem = problem;
        }
        sleep(RETRY_DELAY).await;
    }
}

impl GatewayOwner for EmbeddedOwner {
    type Error = GatewayStartError;

    async fn connect(&mut self) -> Result<Client, GatewayStartError> {
        let LocalNode { cluster, id, address, quic } = self.ready_node().await;
        self.process.set_starting("connecting the gateways to the node");
        loop {
            match Client::connect_embedded(&quic, cluster, id, address).await {
                Ok(client) => return Ok(client),
                Err(error) => {
                    self.pause("the gateways cannot connect to their node", error.to_string()).await
                }
            }
        }
    }

    async fn retry_databases(&mut self, cause: RequestError) -> Result<(), GatewayStartError> {
        // The node must get requests, because an operator may have to create the bucket.
        self.process.set_ready();
        self.pause("cannot open the Redis databases", cause.to_string()).await;
        Ok(())
    }

    fn started(&mut self) {
        tracing::info!(urls = self.urls, "the gateways are serving");
        self.process.set_ready();
    }
}
