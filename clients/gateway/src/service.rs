//! The start and the shutdown of the gateways, shared by `atoll serve` and `atolld`.
//!
//! [`GatewayService::bind`] checks the settings and binds the ports. [`GatewayService::run`] then
//! answers with retryable errors until the cluster is reachable, serves, and finally drains:
//!
//! | [`ShutdownStage`] | HTTP | Redis |
//! |---|---|---|
//! | `Draining` | `/readyz` fails; each response closes its connection | unchanged |
//! | `Closing` | the port closes; streams end | the port closes |
//! | one second later | idle connections close | no further commands are read |
//! | `drain_timeout` later | all connections close | all connections close |

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener as BoundSocket},
    path::PathBuf,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use atoll_client::{Client, RequestError};
use atoll_transport::{Https, IdentityError};
use futures_util::{FutureExt as _, future::BoxFuture};
use itertools::Itertools;
use socket2::{Domain, Socket, Type};
use tokio::{
    net::TcpListener,
    sync::{oneshot, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    embedded,
    http::{self, AdvertisedUrl, HttpGateway, discovery},
    listener::BACKLOG,
    metrics::GATEWAY_METRICS,
    redis::{self, RedisGateway},
    tokens::TokenStore,
};

/// The time for which connections stay in the listen queue at startup. If the cluster is up, the
/// gateway is normally ready before any client is rejected.
const QUEUE_TIME: Duration = Duration::from_secs(1);

/// The interval and the timeout of the request that tests whether the cluster is reachable.
const REACHABILITY_INTERVAL: Duration = Duration::from_secs(5);

/// The settings of the gateways of a process.
#[derive(Clone, Debug)]
pub struct GatewaySettings {
    /// The address of the HTTP gateway and the console, if they are enabled.
    pub http: Option<SocketAddr>,
    /// The address of the Redis gateway, if it is enabled.
    pub redis: Option<SocketAddr>,
    /// The buckets that are served as Redis databases 0, 1 and so on. It must not be empty.
    pub databases: Vec<String>,
    /// The files with the TLS certificate chain and with its key.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// The host names that are accepted in addition to those in the certificate.
    pub hosts: Vec<String>,
    /// The URL that the HTTP gateway announces to the cluster.
    pub advertise: AdvertisedUrl,
    /// Whether an address other than loopback may be served without TLS.
    pub allows_plaintext: bool,
    /// The maximum time for which the shutdown waits for requests in progress.
    pub drain_timeout: Duration,
}

/// The reason why the gateways cannot start.
#[derive(Debug, thiserror::Error)]
pub enum GatewayStartError {
    /// The certificate or its key is unusable.
    #[error(transparent)]
    Certificate(#[from] IdentityError),
    /// An address requires TLS.
    #[error(
        "cannot listen on {address} without TLS: other hosts could intercept tokens and values"
    )]
    Plaintext {
        /// The address.
        address: SocketAddr,
    },
    /// An address cannot be bound.
    #[error("cannot listen on {address} for {protocol}: {source}")]
    Listen {
        /// `http` or `redis`, which is also the name of the setting.
        protocol: &'static str,
        /// The address.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
}

/// The progress of a shutdown. It only advances.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ShutdownStage {
    /// No shutdown was requested.
    Running,
    /// The process still serves, but reports that it is not ready.
    Draining,
    /// The process finishes its requests and accepts no new connections.
    Closing,
}

impl ShutdownStage {
    /// Returns a future that completes when the shutdown has reached this stage.
    pub fn reached(self, stages: &watch::Receiver<ShutdownStage>) -> BoxFuture<'static, ()> {
        let mut stages = stages.clone();
        Box::pin(async move { drop(stages.wait_for(|stage| *stage >= self).await) })
    }
}

/// The program that runs the gateways. It connects to the cluster and reports the progress.
pub trait GatewayOwner {
    /// An error that ends the start.
    type Error: From<GatewayStartError>;

    /// Connects to the cluster, however long that takes.
    fn connect(&mut self) -> impl Future<Output = Result<Client, Self::Error>>;

    /// Reports that the Redis databases cannot be opened, and waits before the next attempt. The
    /// HTTP gateway is already serving.
    fn retry_databases(
        &mut self,
        cause: RequestError,
    ) -> impl Future<Output = Result<(), Self::Error>>;

    /// Reports that all gateways are serving.
    fn started(&mut self);
}

/// Gateways whose ports are bound.
pub struct GatewayService {
    settings: GatewaySettings,
    tls: Option<Https>,
    http: Option<GatewayPort>,
    redis: Option<GatewayPort>,
}

struct GatewayPort {
    protocol: &'static str,
    address: SocketAddr,
    socket: BoundSocket,
}

impl GatewayService {
    /// Loads the certificate and binds the ports. It needs no runtime.
    ///
    /// # Errors
    /// See [`GatewayStartError`].
    pub fn bind(settings: GatewaySettings) -> Result<GatewayService, GatewayStartError> {
        let tls = settings
            .tls
            .as_ref()
            .map(|(certificate, key)| Https::load(certificate, key))
            .transpose()?;
        let bind = |protocol, address: SocketAddr| {
            if tls.is_none() && !settings.allows_plaintext && !address.ip().is_loopback() {
                return Err(GatewayStartError::Plaintext { address });
            }
            let failed = |source| GatewayStartError::Listen { protocol, address, source };
            let socket = bind_tcp(address).map_err(failed)?;
            Ok(GatewayPort { protocol, address: socket.local_addr().map_err(failed)?, socket })
        };
        let http = settings.http.map(|address| bind("http", address)).transpose()?;
        let redis = settings.redis.map(|address| bind("redis", address)).transpose()?;
        if let Some(tls) = &tls {
            GATEWAY_METRICS.server_certificate.get_or_init(|| tls.clone());
        }
        Ok(GatewayService { settings, tls, http, redis })
    }

    /// Returns the URL of the HTTP gateway, if it is enabled.
    pub fn http_url(&self) -> Option<String> {
        self.http.as_ref().map(|port| self.url(port))
    }

    /// Returns the URL of the Redis gateway, if it is enabled.
    pub fn redis_url(&self) -> Option<String> {
        self.redis.as_ref().map(|port| self.url(port))
    }

    /// Returns the URLs of all enabled gateways, joined by "and".
    pub fn urls(&self) -> String {
        self.http_url().into_iter().chain(self.redis_url()).join(" and ")
    }

    fn url(&self, GatewayPort { protocol, address, .. }: &GatewayPort) -> String {
        format!("{protocol}{}://{address}", if self.tls.is_some() { "s" } else { "" })
    }

    /// Serves until `shutdown` reaches [`ShutdownStage::Closing`] and the connections have drained.
    ///
    /// # Errors
    /// Returns the errors of `owner`, or fails if a port cannot be registered with the runtime.
    pub async fn run<Owner: GatewayOwner>(
        self,
        owner: &mut Owner,
        shutdown: watch::Receiver<ShutdownStage>,
    ) -> Result<(), Owner::Error> {
        let GatewayService { settings, tls, http, redis } = self;
        let closing = || ShutdownStage::Closing.reached(&shutdown);
        let waiting =
            |port, reject: RejectClients| WaitingListener::start(port, tls.clone(), reject);
        let http = http.map(|port| waiting(port, http::serve_starting)).transpose()?;
        let redis = redis.map(|port| waiting(port, redis::serve_loading)).transpose()?;
        let client = tokio::select! { biased;
            () = closing() => return Ok(()),
            client = owner.connect() => Arc::new(client?),
        };
        if !embedded::is_embedded() {
            GATEWAY_METRICS.client_certificate.get_or_init(|| client.certificate());
        }
        let tokens = TokenStore::start(client.clone());
        let mut gateways = JoinSet::new();
        let mut background = JoinSet::new();
        background.spawn(follow_reachability(client.clone()));
        if let Some(listener) = http {
            let url = settings.advertise.resolve(listener.address, tls.as_ref(), &client);
            let mut hosts = settings.hosts;
            hosts.extend(url.iter().filter_map(|url| url.split('/').nth(2)).map(str::to_owned));
            let gateway = HttpGateway::new(client.clone(), tokens.clone(), hosts, tls.clone());
            background.spawn(discovery::announce(gateway.clone(), url));
            let draining = ShutdownStage::Draining.reached(&shutdown);
            let drained = gateway.clone();
            background.spawn(draining.map(move |()| drained.begin_drain()));
            gateways.spawn(http::serve(gateway, listener.into_listener(), closing()));
        }
        let start_redis = async {
            if let Some(listener) = redis {
                let gateway = loop {
                    let databases = settings.databases.clone();
                    match RedisGateway::new(client.clone(), tokens.clone(), databases).await {
                        Ok(gateway) => break gateway,
                        Err(cause) => owner.retry_databases(cause).await?,
                    }
                };
                gateways.spawn(redis::serve(gateway, listener.into_listener(), tls, closing()));
            }
            owner.started();
            Ok::<(), Owner::Error>(())
        };
        tokio::select! { biased;
            () = closing() => {}
            started = start_redis => started?,
        }
        let drained = async {
            closing().await;
            sleep(settings.drain_timeout).await;
            tracing::warn!("the drain timeout has passed; closing the remaining connections");
        };
        tokio::select! { biased;
            _ = gateways.join_all() => {}
            () = drained => {}
        }
        client.close().await;
        Ok(())
    }
}

/// Binds a nonblocking TCP listener. The wildcard `[::]` also accepts IPv4 connections, regardless
/// of the system's default, and only those if the system has no IPv6.
///
/// # Errors
/// Fails if the address is in use or does not belong to this host.
pub fn bind_tcp(address: SocketAddr) -> io::Result<BoundSocket> {
    let socket = match Socket::new(Domain::for_address(address), Type::STREAM, None) {
        Err(_) if address.is_ipv6() && address.ip().is_unspecified() => {
            return bind_tcp((Ipv4Addr::UNSPECIFIED, address.port()).into());
        }
        socket => socket?,
    };
    socket.set_reuse_address(true)?; // the previous process has left connections in TIME_WAIT
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn follow_reachability(client: Arc<Client>) -> BoxFuture<'static, ()> {
    GATEWAY_METRICS.is_cluster_reachable.store(true, Relaxed);
    Box::pin(async move {
        loop {
            sleep(REACHABILITY_INTERVAL).await;
            let is_reachable = client.poll_buckets(REACHABILITY_INTERVAL).await.is_ok();
            GATEWAY_METRICS.is_cluster_reachable.store(is_reachable, Relaxed);
        }
    })
}

/// A function that rejects the clients of a listener until the given future completes.
type RejectClients =
    fn(TcpListener, Option<Https>, BoxFuture<'static, ()>) -> BoxFuture<'static, ()>;

/// A listener that rejects requests with a retryable error until the gateway takes it over.
struct WaitingListener {
    listener: TcpListener,
    address: SocketAddr,
    /// Dropping this stops the rejections.
    _stop: oneshot::Sender<()>,
}

impl WaitingListener {
    /// Runs `reject` on a duplicate of the port's socket.
    fn start(
        GatewayPort { protocol, address, socket }: GatewayPort,
        tls: Option<Https>,
        reject: RejectClients,
    ) -> Result<WaitingListener, GatewayStartError> {
        let failed = |source| GatewayStartError::Listen { protocol, address, source };
        let duplicate = socket.try_clone().and_then(TcpListener::from_std).map_err(failed)?;
        let listener = TcpListener::from_std(socket).map_err(failed)?;
        let (_stop, mut stopped) = oneshot::channel();
        tokio::spawn(async move {
            if timeout(QUEUE_TIME, &mut stopped).await.is_err() {
                reject(duplicate, tls, stopped.map(drop).boxed()).await;
            }
        });
        Ok(WaitingListener { listener, address, _stop })
    }

    /// Stops the rejections and returns the listener.
    fn into_listener(self) -> TcpListener {
        self.listener
    }
}
