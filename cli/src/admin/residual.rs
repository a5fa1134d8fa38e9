//! Residual records of deleted data: `atoll debug residuals KEY`, and the related lines in
//! `bucket list NAME` and `repair status`.

use atoll_client::{
    Client, ErrorCode, NodeId, NodeStatus, Options, RequestError, ResidualReport, RowKind,
};
use atoll_output::status::{BlockedPartitions, gc_warning};
use bytes::Bytes;
use clap::Args;
use futures_util::future::join_all;
use itertools::Itertools;
use serde::Serialize;

use crate::{
    CliError, CliResult, Exit, Report, admin::change::NODE_TIMEOUT, cells, name::RowName, object,
    terminal::failure::operator_error,
};

/// The arguments of `atoll debug residuals`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll debug residuals cart:7
  atoll del ann --bucket users && until atoll debug residuals ann --bucket users; do sleep 5; done

Queries every member for records, hints and corrupt copies of the key. Exits with 0 if there are
none, 8 if there are some, and 5 if a node is unreachable. Also lists the partitions in which
garbage collection is blocked. Backups and obsolete data in files that have not been compacted yet
are not checked. Requires an operator certificate, which testnet profiles include.")]
pub struct ResidualsArgs {
    #[command(flatten)]
    key: RowName,

    /// Bucket name [default: default]
    #[arg(long, value_name = "NAME")]
    bucket: Option<String>,
}

#[derive(Serialize)]
struct ResidualRow {
    node: String,
    record: String,
    bytes: u64,
}

/// Shows every row of a key on every member.
pub async fn show_key(client: &Client, args: ResidualsArgs) -> CliResult<Report> {
    let ResidualsArgs { key, bucket } = args;
    if key.key.as_bytes().is_empty() {
        return Err(CliError::refused("the key must not be empty"));
    }
    let options = Options { bucket: bucket.clone(), ..Options::default() };
    client.check_row(&key.row(), &options).await?;
    let name = bucket.as_deref().unwrap_or(atoll_wire::bucket::DEFAULT_BUCKET);
    if key.sort.is_none() && client.bucket_named(name).await?.0.is_sorted() {
        return Err(CliError::refused("each element of a set has its own records")
            .hint("name the element with --sort"));
    }
    let mut rows = Vec::new();
    let mut responding = Vec::new();
    let mut unreachable = Vec::new();
    let mut partition = None;
    for (node, response) in query_all_nodes(client, bucket, &Bytes::from(key.row())).await {
        let row =
            |(kind, bytes)| ResidualRow { node: node.to_string(), record: row_label(kind), bytes };
        match response {
            Ok(residuals) => {
                responding.push(node);
                partition = residuals.partition.map(|partition| partition.0);
                rows.extend(residuals.rows.into_iter().map(row));
            }
            Err(error) if error.code() == Some(ErrorCode::NotPermitted) => {
                return Err(operator_error("this command", &error));
            }
            Err(_) => unreachable.push(node.to_string()),
        }
    }
    let (conclusion, exit) = match (unreachable.is_empty(), rows.is_empty()) {
        (true, true) => (format!("no node stores any record of `{key}`"), None),
        (true, false) => (format!("records of `{key}` still exist"), Some(Exit::Conflict)),
        (false, _) => {
            let unreachable = unreachable.join(" and ");
            (
                format!("{unreachable} did not respond and may store records of `{key}`"),
                Some(Exit::Degraded),
            )
        }
    };
    let blocked = BlockedPartitions::merge(&statuses(client, &responding).await);
    let conclusion = blocked.iter().fold(conclusion, |text, blocked| {
        let has_key = !rows.is_empty()
            && partition.is_some_and(|number| blocked.partitions.contains(&number));
        let subject = if has_key { "garbage collection of this key" } else { "garbage collection" };
        format!("{text}\n{subject} is blocked in {blocked}")
    });
    let document = object! {
        schema: "atoll.residuals/v1",
        gone: exit.is_none(),
        rows: &rows,
        unreachable: &unreachable,
        ?partition: partition,
        gc_blocked: &blocked,
    };
    let lines = rows.iter().map(|row| cells![row.node, row.record, row.bytes]);
    let report = Report::table(&document, &["NODE", "RECORD", "BYTES"], lines, &conclusion);
    Ok(report.without_empty_table().failing(exit.map(CliError::silent)))
}

fn row_label(kind: RowKind) -> String {
    match kind {
        RowKind::Value => "value".into(),
        RowKind::Expired => "expired value".into(),
        RowKind::Tombstone => "tombstone".into(),
        RowKind::PermanentTombstone => "permanent tombstone".into(),
        RowKind::Hint(owner) => {
            format!("hint for {}", atoll_wire::relay::describe_hint_target(NodeId(owner)))
        }
        RowKind::Damaged => "corrupt copy".into(),
        RowKind::FeedMarker => "feed delete marker".into(),
    }
}

/// The deleted data of a bucket, summed over all replicas on the responding nodes.
#[derive(Default, Serialize)]
pub struct DeletedDataStats {
    nodes: usize,
    tombstones: u64,
    permanent_tombstones: u64,
    expired: u64,
    more_expired: bool,
}

impl DeletedDataStats {
    /// Queries all nodes. Returns `None` if none responds, e.g. because the caller is not an
    /// operator.
    pub async fn for_bucket(client: &Client, bucket: &str) -> Option<DeletedDataStats> {
        let responses = query_all_nodes(client, Some(bucket.to_owned()), &Bytes::new()).await;
        let mut sum = DeletedDataStats::default();
        for residuals in responses.into_iter().filter_map(|(_, response)| response.ok()) {
            sum.nodes += 1;
            sum.tombstones += residuals.tombstones;
            sum.permanent_tombstones += residuals.permanent_tombstones;
            sum.expired += residuals.expired;
            sum.more_expired |= residuals.more_expired;
        }
        (sum.nodes > 0).then_some(sum)
    }

    /// Formats the counts as one line.
    pub fn summary(&self) -> String {
        let DeletedDataStats { nodes, tombstones, permanent_tombstones, expired, more_expired } =
            self;
        let at_least = if *more_expired { "at least " } else { "" };
        let pending_gc = format!(
            "{tombstones} tombstones and {at_least}{expired} expired values await garbage \
             collection on {nodes} nodes"
        );
        match permanent_tombstones {
            0 => pending_gc,
            count => format!("{pending_gc}; {count} tombstones remain until the bucket is dropped"),
        }
    }
}

/// Returns a warning if garbage collection is blocked on any of these nodes.
pub async fn gc_delay_warning(client: &Client, nodes: &[NodeId]) -> Option<String> {
    gc_warning(&statuses(client, nodes).await.iter().collect_vec())
}

async fn statuses(client: &Client, nodes: &[NodeId]) -> Vec<NodeStatus> {
    let responses = join_all(nodes.iter().map(|node| client.status(*node, NODE_TIMEOUT))).await;
    responses.into_iter().flatten().collect()
}

async fn query_all_nodes(
    client: &Client,
    bucket: Option<String>,
    key: &Bytes,
) -> Vec<(NodeId, Result<ResidualReport, RequestError>)> {
    let options = &Options { bucket, timeout: Some(NODE_TIMEOUT), ..Options::default() };
    let query =
        |node| async move { (node, client.residual_records(node, key.clone(), options).await) };
    join_all(client.view().member_ids().map(query)).await
}
