//! The start of `atoll serve`: its settings, and waiting for a cluster that is not up yet.

use std::{io, sync::Arc, time::Duration};

use atoll_client::{
    Client, ConnectCause, ConnectError, Datacenter, Options, Profile, RequestError,
};
use atoll_gateway::service::{GatewayOwner, GatewayService, GatewayStartError};
use atoll_ring::{Quorum, Replication};
use atoll_transport::memory_limit;
use atolld::{Process, ProcessError, ServerSettings, Sources};
use itertools::Itertools;
use tokio::time::{Instant, sleep};

use super::{HTTP_DEFAULT, ServeArgs};
use crate::{
    CliError, CliResult, Context, Exit, Report, object,
    request::{cannot_connect, warn_if_distant},
    terminal::{failure::read_error, output},
};

/// The delay between attempts, and the interval at which an unchanged cause is logged again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Runs the gateways until SIGTERM or SIGINT.
pub async fn serve(args: ServeArgs, cx: &Context) -> CliResult<Report> {
    atolld::logging::init_from_environment().map_err(CliError::refused)?;
    let ServeArgs { datacenter, remote_failover, .. } = args;
    let settings = settings(args)?;
    let gateways = atolld::gateway_settings(&settings).map_err(CliError::refused)?;
    let monitoring = settings.monitoring().filter(|port| !port.is_default);
    if let Some(limit) = memory_limit::detect() {
        memory_limit::set(limit);
    }
    let process =
        Process::start(monitoring, settings.drain_delay).map_err(|error| match &error {
            ProcessError::Listen { source, .. } => {
                CliError::new(bind_exit(source), error.to_string())
            }
            ProcessError::Threads(_) => CliError::other(error),
        })?;
    let service = GatewayService::bind(gateways)?;
    process.set_starting("waiting for the cluster");
    process.add_gateways(tokio::runtime::Handle::current());
    let mut owner = ServeOwner {
        process: process.clone(),
        cx,
        datacenter,
        remote_failover,
        http_url: service.http_url(),
        redis_url: service.redis_url(),
        urls: service.urls(),
        last_report: None,
    };
    service.run(&mut owner, process.shutdown()).await.map(|()| Report::default())
}

/// Returns the settings from the environment, overridden by the flags.
fn settings(args: ServeArgs) -> CliResult<ServerSettings> {
    let sources = Sources::default().environment(std::env::vars_os());
    let mut settings = ServerSettings::from_sources(sources).map_err(CliError::refused)?;
    settings.redis = args.redis.or(settings.redis);
    settings.http =
        args.http.or(settings.http).or(settings.redis.is_none().then_some(HTTP_DEFAULT));
    settings.redis_databases = args.databases.unwrap_or(settings.redis_databases);
    settings.gateway_certificate = args.cert.or(settings.gateway_certificate);
    settings.gateway_key = args.key.or(settings.gateway_key);
    settings.gateway_hosts = args.host.unwrap_or(settings.gateway_hosts);
    settings.gateway_advertise = args.advertise.or(settings.gateway_advertise);
    settings.gateway_plaintext |= args.plaintext;
    settings.monitoring_listen = args.monitoring_listen.or(settings.monitoring_listen);
    settings.drain_delay = args.drain_delay.unwrap_or(settings.drain_delay);
    settings.drain_timeout = args.drain_timeout.unwrap_or(settings.drain_timeout);
    Ok(settings)
}

/// Rejects a datacenter that the cluster does not have, in which every request would fail.
fn check_datacenter(client: &Client) -> CliResult {
    warn_if_distant(client);
    let request = client.quorum_request(&Options::default());
    let view = client.view();
    let quorum = Quorum::resolve(&request, &view, Replication::everywhere(view.max_replicas()));
    quorum.map(drop).map_err(CliError::refused)
}

fn bind_exit(error: &io::Error) -> Exit {
    if atolld::is_temporary(error) { Exit::Other } else { Exit::Refused }
}

impl From<GatewayStartError> for CliError {
    fn from(error: GatewayStartError) -> CliError {
        match &error {
            GatewayStartError::Certificate(_) => CliError::refused(error),
            GatewayStartError::Plaintext { .. } => CliError::refused(error).hint(
                "pass --cert FILE --key FILE or, if the network is private or a reverse proxy \
                 terminates TLS, --plaintext; see docs/operate/deploy.md#gateways",
            ),
            GatewayStartError::Listen { protocol, source, .. } => {
                let is_in_use = source.kind() == io::ErrorKind::AddrInUse;
                let hint = format!("use --{protocol} 127.0.0.1:0 to pick a free port");
                let failed = CliError::new(bind_exit(source), error.to_string());
                failed.hint_if(is_in_use.then_some(hint))
            }
        }
    }
}

/// Connects with a profile, and reports the progress of the start.
struct ServeOwner<'a> {
    process: Arc<Process>,
    cx: &'a Context,
    datacenter: Option<Datacenter>,
    remote_failover: bool,
    http_url: Option<String>,
    redis_url: Option<String>,
    urls: String,
    last_report: Option<(String, Instant)>,
}

impl ServeOwner<'_> {
    fn profile(&self) -> CliResult<Profile> {
        let mut profile = self.cx.profile()?;
        profile.datacenter = self.datacenter.or(profile.datacenter);
        profile.remote_failover |= self.remote_failover;
        Ok(profile)
    }

    /// Logs the cause of a failed attempt unless it was logged recently, then sleeps.
    async fn wait(&mut self, cause: CliError) {
        let is_known = |(message, at): &(String, Instant)| {
            *message == cause.message && at.elapsed() < REPORT_INTERVAL
        };
        if !self.last_report.as_ref().is_some_and(is_known) {
            let hint = cause.hint.map_or_default(|hint| format!("\n  {hint}"));
            let message = cause.message;
            output::warn(format!("listening on {}, but not ready yet: {message}{hint}", self.urls));
            self.last_report = Some((message, Instant::now()));
        }
        sleep(RETRY_DELAY).await;
    }
}

impl GatewayOwner for ServeOwner<'_> {
    type Error = CliError;

    /// Every attempt rereads the profile and its certificate. Fails if the first attempt finds
    /// unusable files, a revoked certificate or an unknown datacenter.
    async fn connect(&mut self) -> CliResult<Client> {
        loop {
            let (error, is_temporary) = match self.profile() {
                Err(error) => (error, false),
                Ok(profile) => match Client::connect(&profile).await {
                    Ok(client) => match check_datacenter(&client) {
                        Ok(()) => return Ok(client),
                        Err(error) => (error, false),
                    },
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

    async fn retry_databases(&mut self, cause: RequestError) -> CliResult {
        if matches!(cause, RequestError::Limit(_)) {
            return Err(read_error(cause)); // the bucket has the wrong kind
        }
        self.process.set_starting("waiting for the buckets of the Redis databases");
        self.wait(read_error(cause)).await;
        Ok(())
    }

    fn started(&mut self) {
        self.process.set_ready();
        let url = self.http_url.as_deref();
        let redis = self.redis_url.as_deref();
        let urls = url.into_iter().chain(redis).join("\t");
        let document = object! { schema: "atoll.serve/v1", ?url: url, ?redis: redis };
        let summary = format!("serving {}", self.urls);
        self.cx.print(&Report::new(&document, urls, summary));
    }
}
