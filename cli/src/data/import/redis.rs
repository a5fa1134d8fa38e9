//! Copies a running Redis server, through a gateway within this process.

use std::{path::Path, sync::Arc};

use atoll_client::{BulkClient, Client, Kind, ReadRepairMode, Ttl};
use atoll_gateway::redis::{DEFAULT_DATABASE, RedisGateway, serve_socket};
use atoll_migrate::redis::{RedisCopy, ScanPosition, Source, Target};
use clap::ValueEnum;

use super::{
    ImportArgs,
    saved_position::PositionFile,
    tally::{Mode, Origin, Tally},
    untouched,
};
use crate::{CliError, CliResult, Context, Exit, Report, name::ByteName, object, terminal::output};

/// The number of connections to the gateway, each of which runs its commands in order.
const CONNECTIONS: usize = 4;
const SOCKET_BUFFER_BYTES: usize = 256 << 10;

/// What a copy does with a key that only the target has.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ExtraKeys {
    Delete,
    Keep,
}

pub async fn run(args: &ImportArgs, cx: &Context) -> CliResult<Report> {
    atoll_transport::https::install_default_provider();
    let client = args.flags.connect(cx).await?;
    let url = args.sources[0].to_string_lossy();
    let password = std::env::var("ATOLL_SOURCE_PASSWORD").ok();
    let source = Source::connect(&url, password.as_deref(), &|| client.time().now_ms()).await;
    let source = source.map_err(|cause| untouched(CliError::new(Exit::CannotConnect, cause)))?;
    if !source.other_databases.is_empty() {
        let others = output::list(&source.other_databases);
        output::warn(format!(
            "only {} is copied; the server also has keys in {others}",
            source.name
        ));
    }
    if source.run_ids.is_empty() {
        output::warn("without INFO, other databases and expiring hash fields go unnoticed");
    }
    let (bulk, target) = open_target(args, client).await?;
    let finds_extra_keys = finds_extra_keys(args, &source, &target, &bulk).await?;
    let identity = format!("{} {:?} {finds_extra_keys}", source.name, source.run_ids);
    let mut tally = Tally::start(args, &identity, Path::new("redis"), &bulk, cx)?;
    let copy = RedisCopy { source, target, writes: tally.mode == Mode::Import, finds_extra_keys };
    let error = copy_all(&copy, &mut tally).await.err();
    let details =
        object! { source: &copy.source.name, resumed: tally.start != ScanPosition::default() };
    Ok(tally.finish(&bulk, details, error).await)
}

async fn copy_all(copy: &RedisCopy, tally: &mut Tally<ScanPosition>) -> CliResult {
    loop {
        let page = copy.step(tally.position()).await.map_err(|cause| {
            let hint = "correct the cause, then repeat the command with --resume";
            CliError::other(cause).and("the run is incomplete").hint(hint)
        })?;
        for (key, outcome) in page.keys {
            let key = || Some(ByteName::from(&bytes::Bytes::from(key)).into());
            tally.record(outcome, || Origin { key: key(), ..Origin::default() })?;
        }
        let Some(next) = page.next else { return Ok(()) };
        tally.advance(next);
        let share = tally.counts.keys() as f64 / copy.source.keys.max(1) as f64;
        tally
            .show_progress((tally.start == ScanPosition::default()).then_some(share.min(1.0)))
            .await;
    }
}

async fn open_target(
    args: &ImportArgs,
    client: Arc<Client>,
) -> CliResult<(Arc<BulkClient>, Target)> {
    let name = args.bucket.as_deref().unwrap_or(DEFAULT_DATABASE);
    if args.mode() == Mode::Import {
        atoll_gateway::redis::open_database(&client, name).await?;
    }
    let bulk =
        args.flags.open(client.clone(), name, ReadRepairMode::Async, Ttl::BucketDefault).await?;
    let definition = bulk.bucket().1.clone();
    if !matches!(definition.kind, Kind::Strong | Kind::Map) {
        return Err(CliError::unchanged(format!(
            "a `{}` bucket cannot hold all types of Redis",
            definition.kind
        ))
        .hint("omit --bucket, or pass --bucket redis-large"));
    }
    let (gateway, token) = RedisGateway::private(client.clone(), bulk.options()).await?;
    let connect = |_| {
        let (ours, theirs) = tokio::io::duplex(SOCKET_BUFFER_BYTES);
        tokio::spawn(serve_socket(gateway.clone(), Box::new(theirs)));
        ours
    };
    let target =
        Target::connect((0..CONNECTIONS).map(connect).collect(), token, client, definition).await;
    Ok((bulk, target.map_err(CliError::unchanged)?))
}

/// Returns true if the target is to lose the keys that the source lacks. By default, that needs a
/// record that all its keys have come from this source.
async fn finds_extra_keys(
    args: &ImportArgs,
    source: &Source,
    target: &Target,
    bulk: &BulkClient,
) -> CliResult<bool> {
    let id = bulk.bucket().0;
    let cluster = bulk.client().view().cluster();
    let mut record = PositionFile::new(&format!("source of {cluster} {id}"));
    if args.extra_keys == Some(ExtraKeys::Keep) {
        if args.mode() == Mode::Import {
            record.remove();
        }
        return Ok(false);
    }
    if args.extra_keys.is_none() && args.mode() != Mode::Verify {
        let doubt = match record.load::<String>().filter(|name| *name == source.name) {
            None => Some(format!("has keys that may not be from {}", source.name)),
            Some(_) if source.keys == 0 => Some(format!("has keys, but {} is empty", source.name)),
            Some(_) => None,
        };
        if let Some(doubt) = doubt
            && !target.is_empty().await.map_err(CliError::other)?
        {
            return Err(CliError::unchanged(format!("`{}` {doubt}", bulk.bucket().1.name))
                .hint("pass --extra-keys keep, or --extra-keys delete to remove all that the source lacks"));
        }
    }
    if args.mode() == Mode::Import {
        record.save(&source.name).await;
    }
    Ok(true)
}
