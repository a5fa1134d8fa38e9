//! `atoll serve`: the HTTP door, the Redis door, and the tokens of those who may come in.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use atoll_gateway::tokens::{self, Grant, TokenFile, Tokens, TokensError};
use atoll_transport::Https;
use atoll_wire::{BucketPattern, Right};
use clap::{
    Args as ClapArgs, Subcommand, builder::PossibleValuesParser, builder::TypedValueParser,
};
use futures_util::{FutureExt as _, future::join_all};
use tokio::net::TcpListener;

use crate::{
    exit::{Exit, Failed, Result},
    failure::unanswered,
    interrupt::Interrupt,
    output::{self, Format, cells, object},
    request::{connect_as, profile},
};

const HTTP_DEFAULT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7480);

/// Serve the cluster over HTTP, or to Redis clients.
///
/// Keys, buckets and the state of the cluster as resources with JSON and raw bytes, metrics for Prometheus, and a description for generators of
/// clients at /openapi.json. With --redis: strings, counters, sets, hashes and sorted sets for every Redis client (docs/redis.md).
/// Whoever asks needs a token. Ctrl-C and SIGTERM end it when the requests under way are answered.
#[derive(ClapArgs)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples:
  atoll serve token create me > token          a token for all buckets
  atoll serve                                  http://127.0.0.1:7480
  curl -H \"Authorization: Bearer $(cat token)\" -T photo.jpg http://127.0.0.1:7480/v1/buckets/default/keys/photo
  curl -H \"Authorization: Bearer $(cat token)\" http://127.0.0.1:7480/v1/buckets/default/keys/photo > photo.jpg
  atoll serve --http 0.0.0.0:7480 --cert shop.crt --key shop.key      https://shop.example:7480, for other machines too
  atoll serve --redis 127.0.0.1:6379           the Redis protocol; with --http both
  REDISCLI_AUTH=$(cat token) redis-cli incr visits

On an address that other machines reach it speaks TLS only. Or let a reverse proxy do that, and name it with --host."
)]
pub struct Args {
    #[command(subcommand)]
    command: Option<ServeCommand>,

    /// Where to listen for HTTP; port 0 takes a free one [default: 127.0.0.1:7480, unless --redis is given]
    #[arg(long, value_name = "IP:PORT")]
    http: Option<SocketAddr>,

    /// Where to listen for Redis clients, such as 127.0.0.1:6379 [default: nowhere]
    #[arg(long, value_name = "IP:PORT")]
    redis: Option<SocketAddr>,

    /// The buckets that are Redis databases 0, 1 and so on, with commas between; `redis` is created if it is missing
    #[arg(long, value_name = "BUCKETS", value_delimiter = ',', requires = "redis", default_value = atoll_gateway::redis::DEFAULT_DATABASE)]
    databases: Vec<String>,

    /// Speak TLS 1.3 with this certificate (PEM, the chain behind it); files that change are read again
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,

    /// The key of the certificate (PEM), which its owner alone may read
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,

    /// A further name under which it is asked, such as that of a proxy before it; may be given several times. Those in the certificate are known
    #[arg(long, value_name = "NAME")]
    host: Vec<String>,

    /// The file of the tokens [default: http-tokens.toml beside the profile]
    #[arg(long, value_name = "FILE")]
    tokens: Option<PathBuf>,
}

#[derive(Subcommand)]
enum ServeCommand {
    /// Who may come in
    #[command(subcommand)]
    Token(TokenCommand),
}

#[derive(Subcommand)]
enum TokenCommand {
    /// Make a token and print it: it is kept nowhere else
    #[command(after_help = "\
Examples:
  atoll serve token create me
  atoll serve token create shop --buckets 'carts,orders-*' --for 90d
  atoll serve token create prometheus --may read --buckets ''       metrics and status, and no data")]
    Create {
        /// Whose it is, for you
        name: String,

        /// What may be done with the buckets: read, write, or manage, which allows FLUSHDB and ATOLL.PURGE; each includes those before it
        #[arg(long, value_name = "RIGHT", default_value = "write", value_parser = rights())]
        may: Right,

        /// With which: names with commas between; * at the end stands for all that begin so
        #[arg(long, value_name = "PATTERNS", default_value = "*")]
        buckets: String,

        /// How long it is good [default: until it is revoked]
        #[arg(long = "for", value_name = "DURATION", value_parser = humantime::parse_duration)]
        lasts: Option<Duration>,

        /// The quorum that Redis connections with it begin with, such as 'r 1 w 2 strict' [default: the bucket's]
        #[arg(long = "use", value_name = "CHOICES")]
        choices: Option<String>,

        #[command(flatten)]
        at: At,
    },
    /// All tokens, without what they are
    List(At),
    /// Revoke a token, also for open connections and waiting requests
    Revoke {
        /// Whose
        name: String,

        #[command(flatten)]
        at: At,
    },
}

/// Where the tokens lie.
#[derive(ClapArgs)]
struct At {
    /// The file of the tokens [default: http-tokens.toml beside the profile]
    #[arg(long, value_name = "FILE")]
    tokens: Option<PathBuf>,
}

/// What a token can allow, by the words.
fn rights() -> impl TypedValueParser<Value = Right> {
    let rights = Right::ALL;
    PossibleValuesParser::new(rights.map(Right::word)).map(move |word| {
        let right = rights.into_iter().find(|right| right.word() == word);
        right.expect("the parser lets no other word through")
    })
}

/// Runs the command.
pub async fn run(args: Args, cluster: Option<&str>, format: Format) -> Result<()> {
    match args.command {
        Some(ServeCommand::Token(command)) => token(command, cluster, format),
        None => serve(args, cluster, format).await,
    }
}

async fn serve(args: Args, cluster: Option<&str>, format: Format) -> Result<()> {
    let tls = args.cert.zip(args.key).map(|(cert, key)| Https::load(&cert, &key));
    let tls = tls.transpose().map_err(Failed::refused)?;
    let http = args.http.or(args.redis.is_none().then_some(HTTP_DEFAULT));
    let (http, url) = listen("http", http, tls.is_some()).await?.unzip();
    let (redis, redis_url) = listen("redis", args.redis, tls.is_some()).await?.unzip();
    atolld::init_logging();
    let stop = Interrupt::expect()?.comes().shared();
    let profile = profile(cluster)?;
    let tokens = token_file(args.tokens, cluster)?;
    let has_tokens = !tokens.load().map_err(unusable)?.is_empty();
    let client = Arc::new(connect_as(&profile).await?);

    let mut doors = Vec::new();
    if let Some(listener) = http {
        let door =
            atoll_gateway::http::Door::new(client.clone(), tokens.clone(), args.host, tls.clone());
        doors.push(atoll_gateway::http::serve(
            door.map_err(unusable)?,
            listener,
            stop.clone().boxed(),
        ));
    }
    if let Some(listener) = redis {
        let tokens = Tokens::of(tokens.clone()).map_err(unusable)?;
        let door = atoll_gateway::redis::Door::new(client.clone(), tokens, args.databases).await;
        doors.push(atoll_gateway::redis::serve(
            door.map_err(unanswered)?,
            listener,
            tls,
            stop.boxed(),
        ));
    }
    let urls: Vec<String> = url.iter().chain(&redis_url).cloned().collect();
    let document =
        object! { schema: "atoll.serve/v1", ?url: url, ?redis: redis_url, tokens: tokens.path() };
    output::answer(
        format,
        &document,
        urls.join("\t"),
        format_args!("serving {}", urls.join(" and ")),
    );
    if !has_tokens {
        output::warn("nobody has a token yet: atoll serve token create NAME");
    }
    join_all(doors).await;
    client.close().await;
    Ok(())
}

/// The listener and the URL of a door, if it has an address. `scheme` is also the name of its option and of its manual.
async fn listen(
    scheme: &str,
    address: Option<SocketAddr>,
    has_tls: bool,
) -> Result<Option<(TcpListener, String)>> {
    let Some(address) = address else { return Ok(None) };
    if !has_tls && !address.ip().is_loopback() {
        let what = format!(
            "{address} can be reached from other machines: without TLS, tokens and values could be read on the way"
        );
        let hint = format!(
            "--cert FILE --key FILE; or --{scheme} 127.0.0.1:{}, and a reverse proxy with TLS before it: docs/{scheme}.md",
            address.port()
        );
        return Err(Failed::refused(what).hint(hint));
    }
    let listener = TcpListener::bind(address).await.map_err(|error| {
        let failed = Failed::refused(format!("cannot listen on {address}: {error}"));
        let is_taken = error.kind() == io::ErrorKind::AddrInUse;
        failed.hint_if(is_taken.then(|| format!("--{scheme} 127.0.0.1:0 takes a free port")))
    })?;
    let address =
        listener.local_addr().map_err(|error| Failed::new(Exit::Other, error.to_string()))?;
    Ok(Some((listener, format!("{scheme}{}://{address}", if has_tls { "s" } else { "" }))))
}

fn token(command: TokenCommand, cluster: Option<&str>, format: Format) -> Result<()> {
    match command {
        TokenCommand::Create { name, may, buckets, lasts, choices, at } => {
            let choices = choices.unwrap_or_default();
            atoll_gateway::redis::parse_choices(&choices)
                .map_err(|why| Failed::refused(format!("--use: {why}")))?;
            let file = token_file(at.tokens, cluster)?;
            let names = buckets.split(',').map(str::trim).filter(|name| !name.is_empty());
            let buckets: Vec<BucketPattern> =
                names.map(str::parse).collect::<Result<_, _>>().map_err(Failed::refused)?;
            let until = lasts.map(|lasts| {
                let until = SystemTime::now().checked_add(lasts);
                until.ok_or_else(|| Failed::refused("--for is too long; leave it out for no end"))
            });
            let token =
                file.create(&name, may, buckets, until.transpose()?, &choices).map_err(unusable)?;
            let document = object! { schema: "atoll.serve-token/v1", name, token: &token };
            output::answer(format, &document, &token, &token);
        }
        TokenCommand::List(at) => {
            let grants = token_file(at.tokens, cluster)?.load().map_err(unusable)?;
            let buckets = |grant: &Grant| {
                grant.buckets.iter().map(|pattern| pattern.as_str().to_owned()).collect::<Vec<_>>()
            };
            let until = |grant: &Grant| {
                grant.until.map(|until| humantime::format_rfc3339_seconds(until).to_string())
            };
            let documents = grants.iter().map(|grant| {
                object! {
                    name: &grant.name,
                    may: grant.may.word(),
                    buckets: buckets(grant),
                    ?until: until(grant),
                    ?choices: (!grant.choices.is_empty()).then_some(&grant.choices),
                    is_over: grant.is_over(),
                }
            });
            let document =
                object! { schema: "atoll.serve-tokens/v1", tokens: documents.collect::<Vec<_>>() };
            let rows = grants.iter().map(|grant| {
                let ends = until(grant).unwrap_or_else(|| "-".into());
                cells![grant.name, grant.may, buckets(grant).join(","), ends, grant.choices]
            });
            output::table(format, &document, &["NAME", "MAY", "BUCKETS", "UNTIL", "USE"], rows, "");
        }
        TokenCommand::Revoke { name, at } => {
            token_file(at.tokens, cluster)?.revoke(&name).map_err(unusable)?;
            let document = object! { schema: "atoll.serve-token-revoked/v1", name: &name };
            output::answer(format, &document, &name, format_args!("revoked `{name}`"));
        }
    }
    Ok(())
}

/// The file that is named, or the one beside the profile of the cluster.
pub fn token_file(named: Option<PathBuf>, cluster: Option<&str>) -> Result<TokenFile> {
    Ok(TokenFile::at(match named {
        Some(path) => path,
        None => atoll_pki::home::resolve(cluster)?.with_file_name(tokens::FILE),
    }))
}

pub fn unusable(error: TokensError) -> Failed {
    Failed::refused(error)
}
