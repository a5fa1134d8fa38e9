//! `atoll serve`: runs the HTTP and Redis gateways and manages their API tokens.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use atoll_client::RequestError;
use atoll_gateway::{
    http::{self, HttpGateway},
    redis::{self, RedisGateway},
    tokens::{self, TokenFile, TokenGrant, TokenStore, TokensError},
};
use atoll_transport::Https;
use atoll_wire::{BucketPattern, Right};
use clap::{
    Args as ClapArgs, Subcommand, builder::PossibleValuesParser, builder::TypedValueParser,
};
use futures_util::FutureExt as _;
use tokio::{net::TcpListener, task::JoinSet};

use self::startup::{RejectClients, StartupProgress, WaitingListener, stop_signal};
use crate::{
    exit::{CliError, CliResult, Exit},
    failure::read_error,
    output::{self, OutputFormat, cells, object},
};

mod startup;

const HTTP_DEFAULT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7480);

/// Run the HTTP and Redis gateways.
///
/// The HTTP gateway serves keys, buckets and cluster status as JSON or raw bytes, Prometheus
/// metrics at /metrics and an OpenAPI description at /openapi.json. The Redis gateway (--redis)
/// supports strings, counters, sets, hashes and sorted sets; see docs/develop/redis.md. Clients
/// authenticate with an API token. The gateways wait for a cluster that is not up yet, and reload
/// certificates and tokens when their files change. On Ctrl-C or SIGTERM, requests in progress are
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

    /// TLS private key (PEM); must be readable only by its owner
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,

    /// Host name to accept in addition to those in the certificate, e.g. that of a reverse proxy;
    /// may be repeated
    #[arg(long, value_name = "NAME")]
    host: Vec<String>,

    /// Token file [default: http-tokens.toml next to the profile]
    #[arg(long, value_name = "FILE")]
    tokens: Option<PathBuf>,
}

#[derive(Subcommand)]
enum ServeCommand {
    /// Manage API tokens
    #[command(subcommand)]
    Token(TokenCommand),
}

#[derive(Subcommand)]
enum TokenCommand {
    /// Create a token and print it; it cannot be shown again
    #[command(after_help = "\
Examples:
  atoll serve token create me
  atoll serve token create shop --buckets 'carts,orders-*' --for 90d
  atoll serve token create prometheus --allow read --buckets ''     metrics and status only")]
    Create {
        /// Token name
        name: String,

        /// Permission on the buckets; write includes read, and manage also allows creating,
        /// altering and dropping buckets
        #[arg(long, value_name = "PERMISSION", default_value = "write", value_parser = right_parser())]
        allow: Right,

        /// Comma-separated bucket names; a trailing * matches any suffix
        #[arg(long, value_name = "PATTERNS", default_value = "*")]
        buckets: String,

        /// Lifetime of the token, e.g. 90d [default: until revoked]
        #[arg(long = "for", value_name = "DURATION", value_parser = humantime::parse_duration)]
        lifetime: Option<Duration>,

        /// Default quorum options for Redis connections, e.g. 'r 1 w 2 strict' [default: the
        /// bucket's settings]
        #[arg(long = "use", value_name = "OPTIONS")]
        default_options: Option<String>,

        #[command(flatten)]
        location: TokenFileArgs,
    },
    /// List tokens and their permissions
    List(TokenFileArgs),
    /// Revoke a token, including for open connections and pending requests
    Revoke {
        /// Name of the token to revoke
        name: String,

        #[command(flatten)]
        location: TokenFileArgs,
    },
}

/// The location of the token file.
#[derive(ClapArgs)]
struct TokenFileArgs {
    /// Token file [default: http-tokens.toml next to the profile]
    #[arg(long, value_name = "FILE")]
    tokens: Option<PathBuf>,
}

/// Returns the parser for token permissions.
fn right_parser() -> impl TypedValueParser<Value = Right> {
    let rights = Right::ALL;
    PossibleValuesParser::new(rights.map(Right::as_str)).map(move |label| {
        let right = rights.into_iter().find(|right| right.as_str() == label);
        right.expect("the parser accepts only permission names")
    })
}

/// Runs the command.
pub async fn run(args: ServeArgs, cluster: Option<&str>, format: OutputFormat) -> CliResult<()> {
    match args.command {
        Some(ServeCommand::Token(command)) => token(command, cluster, format),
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
    let file = token_file(args.tokens, cluster)?;
    let has_tokens = !file.load().map_err(token_file_error)?.is_empty();
    let tokens = TokenStore::open(file.clone()).map_err(token_file_error)?;

    let waiting =
        |listener, reject: RejectClients| WaitingListener::start(listener, tls.clone(), reject);
    let http = http.map(|listener| waiting(listener, http::serve_starting)).transpose()?;
    let redis = redis.map(|listener| waiting(listener, redis::serve_loading)).transpose()?;
    let mut progress = StartupProgress::new(urls.join(" and "));
    let client = tokio::select! { biased;
        () = stop.clone() => return Ok(()),
        client = progress.connect(cluster) => Arc::new(client?),
    };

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
        let document =
            object! { schema: "atoll.serve/v1", ?url: url, ?redis: redis_url, tokens: file.path() };
        let summary = format!("serving {}", urls.join(" and "));
        output::print_result(format, &document, urls.join("\t"), summary);
        if !has_tokens {
            output::warn("no tokens exist yet; create one with `atoll serve token create NAME`");
        }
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

fn token(command: TokenCommand, cluster: Option<&str>, format: OutputFormat) -> CliResult<()> {
    match command {
        TokenCommand::Create { name, allow, buckets, lifetime, default_options, location } => {
            let default_options = default_options.unwrap_or_default();
            redis::parse_options(&default_options)
                .map_err(|reason| CliError::refused(format!("--use: {reason}")))?;
            let file = token_file(location.tokens, cluster)?;
            let names = buckets.split(',').map(str::trim).filter(|name| !name.is_empty());
            let buckets: Vec<BucketPattern> =
                names.map(str::parse).collect::<Result<_, _>>().map_err(CliError::refused)?;
            let until = lifetime.map(|lifetime| {
                let until = SystemTime::now().checked_add(lifetime);
                until.ok_or_else(|| {
                    CliError::refused("--for is too long; omit it for a token that does not expire")
                })
            });
            let token = file
                .create(&name, allow, buckets, until.transpose()?, &default_options)
                .map_err(token_file_error)?;
            let document = object! { schema: "atoll.serve-token/v1", name, token: &token };
            output::print_result(format, &document, &token, &token);
        }
        TokenCommand::List(location) => {
            let grants = token_file(location.tokens, cluster)?.load().map_err(token_file_error)?;
            let buckets = |grant: &TokenGrant| {
                grant.buckets.iter().map(|pattern| pattern.as_str().to_owned()).collect::<Vec<_>>()
            };
            let until = |grant: &TokenGrant| {
                grant.until.map(|until| humantime::format_rfc3339_seconds(until).to_string())
            };
            let documents = grants.iter().map(|grant| {
                object! {
                    name: &grant.name,
                    allow: grant.allow.as_str(),
                    buckets: buckets(grant),
                    ?until: until(grant),
                    ?options: (!grant.options.is_empty()).then_some(&grant.options),
                    expired: grant.is_expired(),
                }
            });
            let document =
                object! { schema: "atoll.serve-tokens/v1", tokens: documents.collect::<Vec<_>>() };
            let rows = grants.iter().map(|grant| {
                let expires = until(grant).unwrap_or_else(|| "-".into());
                cells![grant.name, grant.allow, buckets(grant).join(","), expires, grant.options]
            });
            output::table(
                format,
                &document,
                &["NAME", "ALLOW", "BUCKETS", "EXPIRES", "OPTIONS"],
                rows,
                "",
            );
        }
        TokenCommand::Revoke { name, location } => {
            token_file(location.tokens, cluster)?.revoke(&name).map_err(token_file_error)?;
            let document = object! { schema: "atoll.serve-token-revoked/v1", name: &name };
            output::print_result(format, &document, &name, format_args!("revoked `{name}`"));
        }
    }
    Ok(())
}

/// Returns the given token file, or the one next to the cluster profile.
pub fn token_file(explicit_path: Option<PathBuf>, cluster: Option<&str>) -> CliResult<TokenFile> {
    Ok(TokenFile::at(match explicit_path {
        Some(path) => path,
        None => atoll_pki::state_dir::resolve(cluster)?.with_file_name(tokens::TOKEN_FILE_NAME),
    }))
}

pub fn token_file_error(error: TokensError) -> CliError {
    CliError::refused(error)
}
