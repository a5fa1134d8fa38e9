//! `atoll serve`: runs the HTTP and Redis gateways and manages their API tokens.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

use atoll_client::RequestError;
use atoll_gateway::{
    http::{self, HttpGateway},
    redis::{self, RedisGateway},
    tokens::TokenStore,
};
use atoll_transport::Https;
use clap::{Args as ClapArgs, Subcommand};
use futures_util::FutureExt as _;
use tokio::{net::TcpListener, task::JoinSet};

use self::startup::{RejectClients, StartupProgress, WaitingListener, stop_signal};
use crate::{
    exit::{CliError, CliResult, Exit},
    failure::read_error,
    output::{self, OutputFormat, object},
};

mod startup;
mod token;

const HTTP_DEFAULT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7480);

/// Run the HTTP and Redis gateways.
///
/// The HTTP gateway serves keys, buckets and cluster status as JSON or raw bytes, Prometheus
/// metrics at /metrics and an OpenAPI description at /openapi.json. The Redis gateway (--redis)
/// supports strings, counters, sets, hashes and sorted sets; see docs/develop/redis.md. Clients
/// authenticate with an API token. The gateways wait for a cluster that is not up yet, and reload
/// certificates when their files change. On Ctrl-C or SIGTERM, requests in progress are
/// allowed to finish.
#[derive(ClapArgs)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples:
  atoll serve token create me > token          create a token for all buckets
  atoll serve                                  listen on http://127.0.0.1:7480
  curl -H \"Authorization: Bearer $(cat token)\" -T photo.jpg \\
      http://127.0.0.1:7480/v1/buckets/default/keys/photo
  curl -H \"Authorization: Bearer $(cat token)\" \\
      http://127.0.0.1:7480/v1/buckets/default/keys/photo > photo.jpg
  atoll serve --http 0.0.0.0:7480 --cert shop.crt --key shop.key      serve HTTPS to other hosts
  atoll serve --redis 127.0.0.1:6379           serve Redis only; add --http for both
  REDISCLI_AUTH=$(cat token) redis-cli incr visits

Non-loopback addresses require TLS. Alternatively, terminate TLS in a reverse proxy and pass its
host name with --host."
)]
pub struct ServeArgs {
    #[command(subcommand)]
    command: Option<ServeCommand>,

    /// HTTP listen address; port 0 picks a free port [default: 127.0.0.1:7480, unless --redis is
    /// given]
    #[arg(long, value_name = "IP:PORT")]
    http: Option<SocketAddr>,

    /// Redis listen address, e.g. 127.0.0.1:6379 [default: disabled]
    #[arg(long, value_name = "IP:PORT")]
    redis: Option<SocketAddr>,

    /// Comma-separated buckets to serve as Redis databases 0, 1, ...; the bucket `redis` is created
    /// if it does not exist
    #[arg(long, value_name = "BUCKETS", value_delimiter = ',', requires = "redis", default_value = redis::DEFAULT_DATABASE)]
    databases: Vec<String>,

    /// TLS 1.3 certificate chain (PEM); reloaded when the file changes
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,

    /// TLS private key (PEM); must not be world-readable
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,

    /// Host name to accept in addition to those in the certificate, e.g. that of a reverse proxy;
    /// may be repeated
    #[arg(long, value_name = "NAME")]
    host: Vec<String>,
}

#[derive(Subcommand)]
enum ServeCommand {
    /// Manage API tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
}

/// Runs the command.
pub async fn run(args: ServeArgs, cluster: Option<&str>, format: OutputFormat) -> CliResult<()> {
    match args.command {
        Some(ServeCommand::Token(command)) => token::run(command, cluster, format).await,
        None => serve(args, cluster, format).await,
    }
}

async fn serve(args: ServeArgs, cluster: Option<&str>, format: OutputFormat) -> CliResult<()> {
    let stop = stop_signal()?.shared();
    let tls = args.cert.zip(args.key).map(|(cert, key)| Https::load(&cert, &key));
    let tls = tls.transpose().map_err(CliError::refused)?;
    let http = args.http.or(args.redis.is_none().then_some(HTTP_DEFAULT));
    let (http, url) = listen("http", http, tls.is_some()).await?.unzip();
    let (redis, redis_url) = listen("redis", args.redis, tls.is_some()).await?.unzip();
    let urls: Vec<String> = url.iter().chain(&redis_url).cloned().collect();
    atolld::logging::init_from_environment().map_err(CliError::refused)?;

    let waiting =
        |listener, reject: RejectClients| WaitingListener::start(listener, tls.clone(), reject);
    let http = http.map(|listener| waiting(listener, http::serve_starting)).transpose()?;
    let redis = redis.map(|listener| waiting(listener, redis::serve_loading)).transpose()?;
    let mut progress = StartupProgress::new(urls.join(" and "));
    let client = tokio::select! { biased;
        () = stop.clone() => return Ok(()),
        client = progress.connect(cluster) => Arc::new(client?),
    };

    let tokens = TokenStore::start(client.clone());
    let mut gateways = JoinSet::new();
    if let Some(listener) = http {
        let gateway = HttpGateway::new(client.clone(), tokens.clone(), args.host, tls.clone());
        gateways.spawn(http::serve(gateway, listener.into_listener(), stop.clone().boxed()));
    }
    let start_redis = async {
        let Some(listener) = redis else { return Ok(()) };
        let gateway = loop {
            match RedisGateway::new(client.clone(), tokens.clone(), args.databases.clone()).await {
                Ok(gateway) => break gateway,
                Err(wrong_kind @ RequestError::Limit(_)) => return Err(read_error(wrong_kind)),
                Err(error) => progress.wait(read_error(error)).await,
            }
        };
        gateways.spawn(redis::serve(gateway, listener.into_listener(), tls, stop.clone().boxed()));
        Ok(())
    };
    let has_started = tokio::select! { biased;
        () = stop.clone() => false,
        started = start_redis => started.map(|()| true)?,
    };
    if has_started {
        let document = object! { schema: "atoll.serve/v1", ?url: url, ?redis: redis_url };
        let summary = format!("serving {}", urls.join(" and "));
        output::print_result(format, &document, urls.join("\t"), summary);
    }
    gateways.join_all().await;
    client.close().await;
    Ok(())
}

/// Binds a gateway's address, if it has one, and returns the listener and URL. `scheme` is also the
/// name of the gateway's flag and manual.
async fn listen(
    scheme: &str,
    address: Option<SocketAddr>,
    has_tls: bool,
) -> CliResult<Option<(TcpListener, String)>> {
    let Some(address) = address else { return Ok(None) };
    if !has_tls && !address.ip().is_loopback() {
        let message = format!(
            "cannot listen on {address} without TLS: other hosts could intercept tokens and \
                 values"
        );
        let hint = format!(
            "pass --cert FILE --key FILE, or use --{scheme} 127.0.0.1:{} behind a reverse proxy \
             with TLS; see docs/operate/deploy.md#gateways",
            address.port()
        );
        return Err(CliError::refused(message).hint(hint));
    }
    let listener = TcpListener::bind(address).await.map_err(|error| {
        let failed = CliError::refused(format!("cannot listen on {address}: {error}"));
        let is_in_use = error.kind() == io::ErrorKind::AddrInUse;
        failed.hint_if(is_in_use.then(|| format!("use --{scheme} 127.0.0.1:0 to pick a free port")))
    })?;
    let address =
        listener.local_addr().map_err(|error| CliError::new(Exit::Other, error.to_string()))?;
    Ok(Some((listener, format!("{scheme}{}://{address}", if has_tls { "s" } else { "" }))))
}
