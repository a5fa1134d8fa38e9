//! What is left of deleted data: `atoll debug remains KEY`, and the lines about it in `bucket list NAME` and `repair status`.

use std::time::Duration;

use atoll_client::{Client, ErrorCode, NodeId, Options, Remains, RequestError, RowKind};
use atoll_output::status::collection_waits;
use bytes::Bytes;
use clap::Args;
use futures_util::future::join_all;
use serde::Serialize;

use crate::{
    exit::{Exit, Failed, Result},
    name::Name,
    output::{self, Format, cells, object},
    receipt::{self, Asked},
};

/// How long one node may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// Which key.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll debug remains cart:7
  atoll del ann --bucket users && until atoll debug remains ann --bucket users; do sleep 5; done

Asks every member for its record, its hints and its damaged copies of the key. Exits 0 if no node holds any, 8 if
one does, and 5 if a node does not answer. Backups, and old bytes in files that are not rewritten yet, are not
looked at. It needs an operator's certificate, which the profile of a testnet has.")]
pub struct RemainsArgs {
    /// The key
    key: Name,

    /// Its bucket [default: default]
    #[arg(long, value_name = "NAME")]
    bucket: Option<String>,
}

#[derive(Serialize)]
struct Row {
    node: String,
    holds: String,
    bytes: u64,
}

/// Shows every row of a key on every member.
pub async fn of_key(client: &Client, args: RemainsArgs, format: Format) -> Result<()> {
    let RemainsArgs { key, bucket } = args;
    if key.bytes().is_empty() {
        return Err(Failed::refused("a key has at least one byte"));
    }
    if let Some(name) = &bucket {
        client.bucket_named(name).await.map_err(|error| receipt::failure(Asked::Read, &error))?;
    }
    let (mut rows, mut silent) = (Vec::new(), Vec::new());
    for (node, answer) in ask_all(client, bucket, key.bytes()).await {
        let row = |(kind, bytes)| Row { node: node.to_string(), holds: words(kind), bytes };
        match answer {
            Ok(remains) => rows.extend(remains.rows.into_iter().map(row)),
            Err(RequestError::Failed(failure)) if failure.code == ErrorCode::NotPermitted => {
                return Err(Failed::refused("this needs an operator's certificate")
                    .hint("atoll cluster client-cert DIR --name NAME --role operator"));
            }
            Err(_) => silent.push(node.to_string()),
        }
    }
    let (verdict, exit) = match (silent.is_empty(), rows.is_empty()) {
        (true, true) => (format!("no node holds anything of `{key}`"), None),
        (true, false) => (format!("`{key}` is not gone"), Some(Exit::Conflict)),
        (false, _) => {
            let silent = silent.join(" and ");
            (format!("{silent} did not answer, and may hold `{key}`"), Some(Exit::Degraded))
        }
    };
    let document =
        object! { schema: "atoll.remains/v1", gone: exit.is_none(), rows: &rows, silent: &silent };
    if rows.is_empty() && format == Format::Table {
        println!("{verdict}");
    } else {
        let lines = rows.iter().map(|row| cells![row.node, row.holds, row.bytes]);
        output::table(format, &document, &["NODE", "HOLDS", "BYTES"], lines, &verdict);
    }
    exit.map_or(Ok(()), |exit| Err(Failed::silent(exit)))
}

fn words(kind: RowKind) -> String {
    match kind {
        RowKind::Value => "value".into(),
        RowKind::Expired => "expired value".into(),
        RowKind::Tombstone => "tombstone".into(),
        RowKind::PermanentTombstone => "permanent tombstone".into(),
        RowKind::Hint(owner) => format!("hint for {}", NodeId(owner)),
        RowKind::Damaged => "damaged copy".into(),
    }
}

/// The deleted data of a bucket, added up over the nodes that answered: each copy counts.
#[derive(Default, Serialize)]
pub struct Deleted {
    nodes: usize,
    tombstones: u64,
    permanent_tombstones: u64,
    expired: u64,
    more_expired: bool,
}

impl Deleted {
    /// None if no node tells, as none does to whoever is no operator.
    pub async fn of_bucket(client: &Client, bucket: &str) -> Option<Deleted> {
        let answers = ask_all(client, Some(bucket.to_owned()), Bytes::new()).await;
        let mut sum = Deleted::default();
        for remains in answers.into_iter().filter_map(|(_, answer)| answer.ok()) {
            sum.nodes += 1;
            sum.tombstones += remains.tombstones;
            sum.permanent_tombstones += remains.permanent_tombstones;
            sum.expired += remains.expired;
            sum.more_expired |= remains.more_expired;
        }
        (sum.nodes > 0).then_some(sum)
    }

    /// In one line.
    pub fn words(&self) -> String {
        let Deleted { nodes, tombstones, permanent_tombstones, expired, more_expired } = self;
        let at_least = if *more_expired { "at least " } else { "" };
        let waiting = format!(
            "{tombstones} tombstones and {at_least}{expired} expired values wait on {nodes} nodes"
        );
        match permanent_tombstones {
            0 => waiting,
            some => format!("{waiting}; {some} tombstones stay until the bucket is dropped"),
        }
    }
}

/// Since when, and for what, the oldest tombstones of the cluster wait; none if they are collected as usual.
pub async fn longest_wait(client: &Client, nodes: &[NodeId]) -> Option<String> {
    let statuses = join_all(nodes.iter().map(|node| client.status(*node, ANSWER_LIMIT))).await;
    let waiting = statuses.into_iter().flatten().filter(|it| !it.collection_obstacle.is_empty());
    collection_waits(&waiting.max_by_key(|it| it.collection_lag_ms)?)
}

async fn ask_all(
    client: &Client,
    bucket: Option<String>,
    key: Bytes,
) -> Vec<(NodeId, Result<Remains, RequestError>)> {
    let options = Options { bucket, timeout: Some(ANSWER_LIMIT), ..Options::default() };
    let nodes: Vec<NodeId> = client.view().members().iter().map(|member| member.id).collect();
    let asked = nodes.iter().map(|node| client.remains(*node, key.clone(), &options));
    nodes.iter().copied().zip(join_all(asked).await).collect()
}
