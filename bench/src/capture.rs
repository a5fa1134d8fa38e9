//! Writes a workload file from the requests that the nodes sample.
//!
//! The nodes count requests by bucket and [shape](RequestShape) from their start, so the difference
//! of two reports describes the time between them. The file has no key, no value and no field name.

use std::{collections::BTreeMap, time::Duration};

use atoll_client::{
    BucketId, Client, Kind, QuorumRequest, RequestError, bucket::Definition, public_kind,
};
use atoll_wire::activity::{
    ActivityReport, RequestShape,
    SampledAction::{Find, Get, GetMany, Increment, Put, Range, Transaction},
    ShapeCounts,
};
use futures_util::future::try_join_all;
use itertools::Itertools;
use serde_json::json;
use tokio::time::Instant;
use toml::{Table, Value};

use crate::{Requests, load::file::OPERATIONS_MAX};

const TIMEOUT: Duration = Duration::from_secs(5);

/// The least and the greatest number of keys, which a replay must preload.
const KEYS: [f64; 2] = [1.0, 100_000.0];

/// The number of keys if the nodes have not counted them yet.
const KEYS_DEFAULT: f64 = 10_000.0;

type Shapes = BTreeMap<(BucketId, RequestShape), ShapeCounts>;

/// Observes the selected buckets until `end` completes. Returns the text of a workload file, or
/// `None` if they had no requests.
///
/// # Errors
/// A node has not reported, so that its requests would be missing.
pub async fn capture(
    client: &Client,
    is_selected: impl Fn(&str) -> bool,
    end: impl Future<Output = ()>,
) -> Result<Option<String>, RequestError> {
    let registry = client.buckets(None, TIMEOUT).await?;
    let view = client.view();
    let entries = registry.user_entries().map(|(id, entry)| (id, &entry.definition));
    let buckets: BTreeMap<_, _> = entries.filter(|(_, it)| is_selected(it.name.as_str())).collect();
    let ids = Vec::from_iter(buckets.keys().copied());
    let fetch = || {
        try_join_all(view.member_ids().map(|node| client.node_activity(node, &ids, None, TIMEOUT)))
    };
    let before = fetch().await?;
    let start = Instant::now();
    end.await;
    let after = fetch().await?;
    let mut shapes = Shapes::new();
    for (reports, operation) in
        [(&after, u128::saturating_add as fn(_, _) -> _), (&before, u128::saturating_sub)]
    {
        for (bucket, shape, counts) in reports.iter().flat_map(|report| &report.shapes) {
            shapes.entry((*bucket, *shape)).or_default().combine(*counts, operation);
        }
    }
    let mut shapes = Vec::from_iter(shapes.into_iter().filter(|(_, counts)| counts.requests > 0));
    shapes.sort_by_key(|(_, counts)| std::cmp::Reverse(counts.requests));
    shapes.truncate(OPERATIONS_MAX);

    let total: f64 = shapes.iter().map(|(_, counts)| counts.requests as f64).sum();
    let mut tables = Table::new();
    let mut operations = Vec::new();
    for ((id, shape), counts) in &shapes {
        let definition = buckets[id];
        let name = definition.name.as_str();
        let copies = view.replica_count(definition.replication(&view));
        let keys = stored_rows(&after, *id)
            .map_or(KEYS_DEFAULT, |rows| rows / f64::from(copies))
            .clamp(KEYS[0], KEYS[1])
            .round();
        let bucket = tables
            .entry(name)
            .or_insert_with(|| describe_bucket(definition, keys).into())
            .as_table_mut()
            .expect("it was inserted as a table");
        let mut operation = describe_operation(definition, copies, *shape, *counts, bucket);
        let share = (counts.requests as f64 / total * 1e5).ceil() / 1e3;
        let distribution = if is_skewed(&after, *id) { "zipf" } else { "uniform" };
        operation
            .extend(table(json!({"bucket": name, "share": share, "distribution": distribution})));
        operations.push(operation);
    }
    let rate = (total / start.elapsed().as_secs_f64()).ceil() as u32;
    Ok((total > 0.0).then(|| {
        table(json!({"rate": rate, "buckets": tables, "operations": operations})).to_string()
    }))
}

fn table(object: serde_json::Value) -> Table {
    Table::try_from(object).expect("an object without null")
}

/// Returns the number of a bucket's rows on all nodes, if they have surveyed any.
fn stored_rows(reports: &[ActivityReport], bucket: BucketId) -> Option<f64> {
    let rows = reports.iter().filter_map(|ActivityReport { survey, .. }| {
        let (_, size) = survey.buckets.iter().find(|(id, _)| *id == bucket)?;
        Some(size.rows as f64 * 1000.0 / f64::from(survey.covered_permille.max(1)))
    });
    Some(rows.sum()).filter(|rows| *rows > 0.0)
}

/// Returns true if a key has several percent of a bucket's requests, and far more than other hot
/// keys.
fn is_skewed(reports: &[ActivityReport], bucket: BucketId) -> bool {
    let counts = reports.iter().flat_map(|report| &report.requests);
    let total: u64 = counts.filter(|(id, _)| *id == bucket).map(|(_, it)| it.total).sum();
    let mut by_key = BTreeMap::<_, u64>::new();
    for hot in reports.iter().flat_map(|report| &report.hot_keys).filter(|it| it.bucket == bucket) {
        *by_key.entry(&hot.key).or_default() += hot.reads + hot.writes;
    }
    let counts = by_key.into_values().sorted().collect_vec();
    counts.last().is_some_and(|most| most * 30 > total && *most > 3 * counts[counts.len() / 2])
}

fn describe_bucket(definition: &Definition, keys: f64) -> Table {
    let kind = public_kind(definition);
    let keys = keys as u32;
    let sorted = definition.layout.sorted && kind != Kind::Set;
    let indexes = Vec::from_iter((0..definition.layout.indexes.len()).map(|it| format!("f{it}")));
    let fields = Table::from_iter(indexes.iter().map(|name| (name.clone(), keys.into())));
    let mut entries = table(json!({"kind": kind.to_string(), "sorted": sorted, "keys": keys}));
    if !indexes.is_empty() {
        entries.extend(table(json!({"fields": fields, "indexes": indexes})));
    }
    entries
}

/// Describes an operation, and adds what it shows about the values to the table of its bucket.
fn describe_operation(
    definition: &Definition,
    copies: u8,
    RequestShape { action, levels: [r, w, dw], sloppy, has_ttl }: RequestShape,
    counts: ShapeCounts,
    bucket: &mut Table,
) -> Table {
    let mean = |sum: u128| sum as f64 / counts.requests as f64;
    let size = mean(counts.sizes);
    let kind = public_kind(definition);
    let is_sorted = definition.layout.sorted;
    // A uniform range with the same mean and variance.
    let spread = (3.0 * (mean(counts.squares) - size * size)).max(0.0).sqrt().min(size);
    let largest = (size + spread).min(atoll_wire::limits::VALUE_BYTES_MAX as f64);
    let bytes = Value::from(format!("{:.0}..{largest:.0}", (size - spread).min(largest)));
    let count = |requests: Requests| (size.round() as u32).clamp(1, requests.count_max());
    let request = match (action, kind) {
        (Put, Kind::Set) => json!({"type": "add"}),
        (Increment, Kind::Strong) | (Increment | Put, Kind::Counter) => {
            json!({"type": "increment"})
        }
        (Transaction, _) if !is_sorted => {
            json!({"type": "transaction", "count": count(Requests::Transact)})
        }
        (Put | Increment | Transaction, _) => {
            bucket.insert("value_bytes".into(), bytes.clone());
            json!({"type": "put", "value_bytes": bytes})
        }
        (GetMany, _) if !is_sorted => {
            json!({"type": "mget", "count": count(Requests::MultiGet)})
        }
        (Range, _) if kind != Kind::Set => {
            json!({"type": "range", "count": count(Requests::Scans)})
        }
        (Find, _) if bucket.contains_key("fields") => {
            let keys = bucket["keys"].as_integer().unwrap_or_default();
            bucket["fields"]["f0"] = (keys / i64::from(count(Requests::Find))).max(1).into();
            json!({"type": "find", "index": "f0", "count": count(Requests::Find)})
        }
        _ => {
            if action == Get {
                bucket.entry("value_bytes").or_insert(bytes);
            }
            json!({"type": "get"})
        }
    };
    let mut entries = table(request);
    let is_write = matches!(action, Put | Increment | Transaction);
    let ttl_ms = has_ttl.then(|| mean(counts.ttls_ms) as u64).or(definition.properties.ttl_ms);
    entries.extend(ttl_ms.filter(|_| is_write).map(|ms| ("ttl".into(), format!("{ms}ms").into())));
    if kind != Kind::Strong {
        let requested = QuorumRequest { r, w, dw, sloppy, ..QuorumRequest::default() };
        let QuorumRequest { r, w, dw, sloppy, .. } = definition.properties.fill(&requested, copies);
        let levels = if is_write { vec![("w", w), ("dw", dw)] } else { vec![("r", r)] };
        entries.extend(
            levels.into_iter().filter_map(|(name, it)| Some((name.into(), it?.to_string().into()))),
        );
        entries.extend(sloppy.map(|sloppy| ("strict".into(), (!sloppy).into())));
    }
    entries
}
