//! The recent activity of a cluster: `atoll.top/v1`, and its tables for the CLI and the console.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use atoll_client::{Client, NodeId, RequestError};
use atoll_wire::{
    BucketId, SparseHistogram,
    activity::{ActivityReport, SlowRequest, StoredSize},
};
use bytes::Bytes;
use futures_util::future::join_all;
use itertools::Itertools;
use serde::Serialize;

use crate::{
    format::{format_bytes, grouped, grouped_rate, time},
    name::ByteName,
};

/// The time that a node has to report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of keys in each ranking, and of slow requests.
const ROWS_MAX: usize = 10;

/// The limits of the tables, which the JSON document does not have: the number of buckets, the
/// characters of a key, and the lowest packet loss, below which a healthy link stays.
const BUCKET_ROWS_MAX: usize = 20;
const KEY_CHARS_MAX: usize = 60;
const LOSS_SHOWN_MIN: f64 = 0.005;

/// The recent activity of a cluster, in the buckets that the caller may read.
#[derive(Debug, Serialize)]
pub struct ClusterActivity {
    schema: &'static str,
    /// The time that the rates and latencies cover, in seconds.
    pub span_s: f64,
    /// The lowest share of a node's records that the sizes and rankings cover, from 0 to 1. Below
    /// 1, the sizes of buckets are estimates.
    pub surveyed: f64,
    /// The age of the oldest of those surveys, in seconds.
    pub survey_age_s: u64,
    /// True if a node is surveying its records.
    pub surveying: bool,
    buckets: Vec<BucketRow>,
    tenants: Vec<TenantRow>,
    hot_keys: Vec<HotKeyRow>,
    largest_keys: Vec<StoredKeyRow>,
    most_siblings: Vec<StoredKeyRow>,
    most_tombstones: Vec<StoredKeyRow>,
    nodes: Vec<NodeRow>,
    slow_requests: Vec<SlowRequestRow>,
    /// The members that have not reported, with the reasons.
    pub unreachable: BTreeMap<String, String>,
}

#[derive(Debug, Default, Serialize)]
struct BucketRow {
    bucket: String,
    requests: u64,
    requests_per_s: f64,
    errors: u64,
    p50_us: Option<u64>,
    p99_us: Option<u64>,
    /// The sums over the replicas on all nodes.
    #[serde(flatten)]
    stored: StoredSize,
}

#[derive(Debug, Default, Serialize)]
struct TenantRow {
    tenant: String,
    requests_per_s: f64,
    cost_per_s: f64,
    refused: u64,
}

#[derive(Debug, Serialize)]
struct HotKeyRow {
    bucket: String,
    key: ByteName,
    reads_per_s: f64,
    writes_per_s: f64,
}

#[derive(Debug, Serialize)]
struct StoredKeyRow {
    bucket: String,
    key: ByteName,
    /// The replica that ranks highest.
    #[serde(flatten)]
    stored: StoredSize,
}

#[derive(Debug, Serialize)]
struct NodeRow {
    node: String,
    requests_per_s: f64,
    p99_us: Option<u64>,
    mean_fsync_us: Option<u64>,
    /// The share of the time in which the storage engine has delayed writes.
    stalled: f64,
    /// The share of the packets to each peer that were lost, if any were.
    packet_loss: BTreeMap<String, f64>,
    resident_bytes: u64,
    memory_limit_bytes: Option<u64>,
    slow_threshold_ms: u32,
}

#[derive(Debug, Serialize)]
struct SlowRequestRow {
    age_ms: u64,
    node: String,
    op: String,
    bucket: String,
    key: Option<ByteName>,
    total_us: u32,
    queue_us: u32,
    disk_us: Option<u32>,
    replicas: Vec<ReplicaTime>,
    error: Option<String>,
    traceparent: Option<String>,
}

#[derive(Debug, Serialize)]
struct ReplicaTime {
    node: String,
    outcome: &'static str,
    us: Option<u32>,
}

/// One table of the activity.
#[derive(Debug, Serialize)]
pub struct ActivityTable {
    /// The caption.
    pub title: &'static str,
    /// The headings of the columns.
    pub headings: &'static [&'static str],
    /// The rows, of which there is at least one.
    pub rows: Vec<Vec<String>>,
}

/// The notation of the cells of an [`ActivityTable`].
pub struct CellStyle {
    count: fn(u64) -> String,
    rate: fn(f64) -> String,
    share: fn(f64) -> String,
    size: fn(u64) -> String,
    time: fn(u64) -> String,
    key: fn(&ByteName) -> String,
    buckets_max: usize,
}

impl CellStyle {
    /// Rounded quantities with their units, and shortened keys.
    pub const READABLE: CellStyle = CellStyle {
        count: grouped,
        rate: grouped_rate,
        share: |share| format!("{:.1} %", share * 100.0),
        size: format_bytes,
        time,
        key: shortened,
        buckets_max: BUCKET_ROWS_MAX,
    };

    /// Like [`CellStyle::READABLE`], but with complete keys.
    pub const READABLE_WITH_KEYS: CellStyle =
        CellStyle { key: ByteName::to_string, ..CellStyle::READABLE };

    /// Bytes, microseconds and fractions without units, complete keys, and all buckets.
    pub const EXACT: CellStyle = CellStyle {
        count: |count| count.to_string(),
        rate: |rate| format!("{rate:.2}"),
        share: |share| format!("{share:.4}"),
        size: |bytes| bytes.to_string(),
        time: |micros| micros.to_string(),
        key: ByteName::to_string,
        buckets_max: usize::MAX,
    };
}

/// The names of the reported buckets.
type BucketNames = BTreeMap<BucketId, String>;

impl ClusterActivity {
    /// Collects the reports of all members about the buckets whose names `is_selected` accepts. An
    /// operator may first set the threshold of the slow-request logs, in milliseconds.
    ///
    /// # Errors
    /// The buckets cannot be listed, or no node has reported.
    pub async fn fetch(
        client: &Client,
        is_selected: impl Fn(&str) -> bool,
        slow_threshold_ms: Option<u32>,
    ) -> Result<ClusterActivity, RequestError> {
        let registry = client.buckets(None, REPORT_TIMEOUT).await?;
        let live = registry.user_entries().filter(|(_, entry)| !entry.dropped && !entry.is_staged);
        let mut names: BucketNames = live.map(|(id, it)| (id, it.name().to_owned())).collect();
        names.retain(|_, name| is_selected(name));
        let view = client.view();
        let buckets = Vec::from_iter(names.keys().copied());
        let members = view.living_members();
        let query = async |node| {
            (node, client.node_activity(node, &buckets, slow_threshold_ms, REPORT_TIMEOUT).await)
        };
        let mut reports = BTreeMap::new();
        let mut errors = Vec::new();
        for (node, report) in join_all(members.map(|member| query(member.id))).await {
            match report {
                Ok(report) => drop(reports.insert(node, report)),
                Err(error) => errors.push((node, error)),
            }
        }
        let unreachable = errors.iter().map(|(node, error)| (node.to_string(), error.reason()));
        let activity = ClusterActivity::new(&reports, &names, unreachable.collect());
        errors.pop().filter(|_| reports.is_empty()).map_or(Ok(activity), |(_, error)| Err(error))
    }

    fn new(
        reports: &BTreeMap<NodeId, ActivityReport>,
        names: &BucketNames,
        unreachable: BTreeMap<String, String>,
    ) -> ClusterActivity {
        let surveys = || reports.values().map(|report| &report.survey);
        let covered = surveys().map(|survey| survey.covered_permille).min().unwrap_or(0);
        let [largest_keys, most_siblings, most_tombstones] =
            StoredSize::RANKINGS.map(|measure| ranked_keys(reports, names, measure));
        let slow_requests = (reports.iter())
            .flat_map(|(node, report)| report.slow_requests.iter().map(move |entry| (node, entry)))
            .filter_map(|(node, entry)| Some(slow_row(*node, names.get(&entry.bucket)?, entry)))
            .sorted_by_key(|row| row.age_ms);
        ClusterActivity {
            schema: "atoll.top/v1",
            span_s: reports.values().map(seconds).fold(0.0, f64::max),
            surveyed: f64::from(covered) / 1000.0,
            survey_age_s: surveys().map(|survey| survey.age_ms / 1000).max().unwrap_or(0),
            surveying: surveys().any(|survey| survey.is_running),
            buckets: bucket_rows(reports, names),
            tenants: tenant_rows(reports),
            hot_keys: hot_keys(reports, names),
            largest_keys,
            most_siblings,
            most_tombstones,
            nodes: reports.iter().map(|(node, report)| node_row(*node, report)).collect(),
            slow_requests: slow_requests.take(ROWS_MAX).collect(),
            unreachable,
        }
    }

    /// Returns the sentences that state what the tables cover.
    pub fn summary(&self) -> String {
        let mut text = format!("Requests of the last {:.0} s. ", self.span_s);
        if self.buckets.len() > BUCKET_ROWS_MAX {
            text += &format!("{BUCKET_ROWS_MAX} of {} buckets are shown. ", self.buckets.len());
        }
        text += &match (self.surveyed >= 1.0, self.survey_age_s) {
            _ if self.buckets.is_empty() => "No readable bucket has requests or data.".into(),
            (true, age) => {
                format!("Sizes as of {age} s ago; those of buckets include all replicas.")
            }
            (false, _) => format!(
                "Sizes are estimated from {:.0} % of the records, and the survey continues.",
                (self.surveyed * 100.0).floor()
            ),
        };
        let absent =
            self.unreachable.iter().map(|(node, why)| format!(" {node} is missing: {why}."));
        text.extend(absent);
        text
    }

    /// Returns the tables that have rows, beginning with that of the buckets.
    pub fn tables(&self, style: &CellStyle) -> Vec<ActivityTable> {
        let CellStyle { count, rate, share, size, time, key, buckets_max } = *style;
        let duration = |micros: Option<u64>| micros.map_or("-".into(), time);
        let stored = |it: &StoredSize| [size(it.bytes), count(it.rows), count(it.tombstones)];
        let buckets = self.buckets.iter().take(buckets_max).map(|row| {
            let requests = [row.bucket.clone(), rate(row.requests_per_s), count(row.errors)];
            [&requests[..], &[row.p50_us, row.p99_us].map(duration), &stored(&row.stored)].concat()
        });
        let tenants = self.tenants.iter().take(buckets_max).map(|row| {
            let [requests, cost] = [row.requests_per_s, row.cost_per_s].map(rate);
            vec![row.tenant.clone(), requests, cost, count(row.refused)]
        });
        let hot_keys = self.hot_keys.iter().map(|row| {
            let [reads, writes] = [row.reads_per_s, row.writes_per_s].map(rate);
            vec![row.bucket.clone(), key(&row.key), reads, writes]
        });
        let keys = |title, keys: &[StoredKeyRow]| {
            let rows = keys.iter().map(|row| {
                let name = [row.bucket.clone(), key(&row.key)];
                [&name[..], &stored(&row.stored), &[count(row.stored.siblings)]].concat()
            });
            table(title, &["BUCKET", "KEY", "SIZE", "ROWS", "TOMBSTONES", "SIBLINGS"], rows)
        };
        let nodes = self.nodes.iter().map(|row| {
            let losses = row
                .packet_loss
                .iter()
                .filter(|(_, lost)| **lost >= LOSS_SHOWN_MIN)
                .map(|(peer, lost)| format!("{} to {peer}", share(*lost)));
            vec![
                row.node.clone(),
                rate(row.requests_per_s),
                duration(row.p99_us),
                duration(row.mean_fsync_us),
                share(row.stalled),
                size(row.resident_bytes),
                row.memory_limit_bytes.map_or("-".into(), size),
                time(u64::from(row.slow_threshold_ms) * 1000),
                list(losses),
            ]
        });
        let slow_requests = self.slow_requests.iter().map(|row| {
            let replicas = row.replicas.iter().map(|ReplicaTime { node, outcome, us }| match us {
                Some(us) => format!("{node} {outcome} {}", time((*us).into())),
                None => format!("{node} {outcome}"),
            });
            let key = row.key.as_ref().map_or("-".into(), key);
            let request = [
                time(row.age_ms * 1000),
                row.node.clone(),
                row.op.clone(),
                row.bucket.clone(),
                key,
            ];
            let times = [Some(row.total_us), Some(row.queue_us), row.disk_us];
            let outcome = [list(replicas), list(row.error.clone())];
            [&request[..], &times.map(|us| duration(us.map(u64::from))), &outcome].concat()
        });
        let tables = [
            table(
                "Buckets",
                &["BUCKET", "REQUESTS/S", "ERRORS", "P50", "P99", "SIZE", "ROWS", "TOMBSTONES"],
                buckets,
            ),
            table(
                "Nodes",
                &[
                    "NODE",
                    "REQUESTS/S",
                    "P99",
                    "FSYNC",
                    "STALLED",
                    "MEMORY",
                    "LIMIT",
                    "SLOW FROM",
                    "PACKET LOSS",
                ],
                nodes,
            ),
            table("Tenants", &["TENANT", "REQUESTS/S", "COST/S", "REFUSED"], tenants),
            table("Hottest keys", &["BUCKET", "KEY", "READS/S", "WRITES/S"], hot_keys),
            keys("Largest keys", &self.largest_keys),
            keys("Keys with the most siblings", &self.most_siblings),
            keys("Keys with the most tombstones", &self.most_tombstones),
            table(
                "Slow and failed requests",
                &[
                    "AGE", "NODE", "OP", "BUCKET", "KEY", "TOTAL", "QUEUE", "DISK", "REPLICAS",
                    "ERROR",
                ],
                slow_requests,
            ),
        ];
        tables.into_iter().filter(|table| !table.rows.is_empty()).collect()
    }
}

fn table(
    title: &'static str,
    headings: &'static [&'static str],
    rows: impl Iterator<Item = Vec<String>>,
) -> ActivityTable {
    ActivityTable { title, headings, rows: rows.collect() }
}

fn shortened(key: &ByteName) -> String {
    let text = key.to_string();
    match text.char_indices().nth(KEY_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

fn list(items: impl IntoIterator<Item = String>) -> String {
    items.into_iter().reduce(|all, next| all + ", " + &next).unwrap_or_else(|| "-".into())
}

/// Returns the time that a node's requests cover, in seconds.
fn seconds(report: &ActivityReport) -> f64 {
    report.span_ms.max(1) as f64 / 1000.0
}

fn quantile_us(latencies: &SparseHistogram, one_in: u64) -> Option<u64> {
    latencies.tail_quantile(one_in).map(|latency| latency.as_micros() as u64)
}

/// Returns the buckets that have requests or records, the busiest first.
fn bucket_rows(reports: &BTreeMap<NodeId, ActivityReport>, names: &BucketNames) -> Vec<BucketRow> {
    let mut sums: BTreeMap<BucketId, (BucketRow, SparseHistogram)> = BTreeMap::new();
    for report in reports.values() {
        for (bucket, counts) in &report.requests {
            let (row, latencies) = sums.entry(*bucket).or_default();
            row.requests += counts.total;
            row.requests_per_s += counts.total as f64 / seconds(report);
            row.errors += counts.errors;
            *latencies = latencies.merged(&counts.latencies);
        }
        let covered = u64::from(report.survey.covered_permille);
        let estimate = |sum: u64| sum.saturating_mul(1000).checked_div(covered).unwrap_or(sum);
        for (bucket, size) in &report.survey.buckets {
            let [bytes, rows, tombstones] = [size.bytes, size.rows, size.tombstones].map(estimate);
            let (row, _) = sums.entry(*bucket).or_default();
            row.stored.add(&StoredSize { bytes, rows, tombstones, ..*size });
        }
    }
    let complete = |(bucket, (row, latencies))| {
        let (p50_us, p99_us) = (quantile_us(&latencies, 2), quantile_us(&latencies, 100));
        Some(BucketRow { bucket: names.get(&bucket)?.clone(), p50_us, p99_us, ..row })
    };
    let mut rows = sums.into_iter().filter_map(complete).collect_vec();
    rows.sort_by_key(|row| Reverse((row.requests, row.stored.bytes)));
    rows
}

/// Returns the tenants that have sent requests, the most costly first.
fn tenant_rows(reports: &BTreeMap<NodeId, ActivityReport>) -> Vec<TenantRow> {
    let mut rows: BTreeMap<_, TenantRow> = BTreeMap::new();
    for report in reports.values() {
        let seconds = report.resources_span_ms.max(1) as f64 / 1000.0;
        for (tenant, usage) in &report.tenants {
            let row = rows.entry(tenant).or_default();
            row.tenant = tenant.to_string();
            row.requests_per_s += usage.requests as f64 / seconds;
            row.cost_per_s += usage.cost as f64 / seconds;
            row.refused += usage.refused;
        }
    }
    rows.into_values().sorted_by(|a, b| b.cost_per_s.total_cmp(&a.cost_per_s)).collect()
}

fn hot_keys(reports: &BTreeMap<NodeId, ActivityReport>, names: &BucketNames) -> Vec<HotKeyRow> {
    let mut rates: BTreeMap<(BucketId, &Bytes), (f64, f64)> = BTreeMap::new();
    for report in reports.values() {
        for hot in &report.hot_keys {
            let (reads, writes) = rates.entry((hot.bucket, &hot.key)).or_default();
            *reads += hot.reads as f64 / seconds(report);
            *writes += hot.writes as f64 / seconds(report);
        }
    }
    let row = |((bucket, key), (reads_per_s, writes_per_s)): ((BucketId, &Bytes), _)| {
        let bucket = names.get(&bucket)?.clone();
        let key = key.into();
        Some(HotKeyRow { bucket, key, reads_per_s, writes_per_s })
    };
    let mut rows = rates.into_iter().filter_map(row).collect_vec();
    rows.sort_by(|a, b| {
        (b.reads_per_s + b.writes_per_s).total_cmp(&(a.reads_per_s + a.writes_per_s))
    });
    rows.truncate(ROWS_MAX);
    rows
}

fn ranked_keys(
    reports: &BTreeMap<NodeId, ActivityReport>,
    names: &BucketNames,
    measure: fn(&StoredSize) -> u64,
) -> Vec<StoredKeyRow> {
    let replicas = reports.values().flat_map(|report| &report.survey.keys);
    let ranked = replicas
        .filter(|(.., size)| measure(size) > 0)
        .sorted_by_key(|(.., size)| Reverse(measure(size)))
        .unique_by(|(bucket, key, _)| (*bucket, key.clone()));
    let row = |(bucket, key, stored): &(BucketId, Bytes, StoredSize)| {
        Some(StoredKeyRow { bucket: names.get(bucket)?.clone(), key: key.into(), stored: *stored })
    };
    ranked.filter_map(row).take(ROWS_MAX).collect()
}

fn node_row(node: NodeId, report: &ActivityReport) -> NodeRow {
    let resources = &report.resources;
    let counts = report.requests.iter().map(|(_, counts)| counts);
    let latencies =
        counts.clone().fold(SparseHistogram::default(), |sum, it| sum.merged(&it.latencies));
    let lossy = resources.packets.iter().filter(|(_, sent, lost)| *sent > 0 && *lost > 0);
    let loss = |(peer, sent, lost): &(u32, u64, u64)| {
        (NodeId(*peer).to_string(), (*lost as f64 / *sent as f64).min(1.0))
    };
    NodeRow {
        node: node.to_string(),
        requests_per_s: counts.map(|counts| counts.total).sum::<u64>() as f64 / seconds(report),
        p99_us: quantile_us(&latencies, 100),
        mean_fsync_us: resources.sync_micros.checked_div(resources.syncs),
        stalled: resources.stall_micros as f64 / 1000.0 / report.resources_span_ms.max(1) as f64,
        packet_loss: lossy.map(loss).collect(),
        resident_bytes: report.resident_bytes,
        memory_limit_bytes: report.memory_limit_bytes,
        slow_threshold_ms: report.slow_threshold_ms,
    }
}

fn slow_row(node: NodeId, bucket: &str, entry: &SlowRequest) -> SlowRequestRow {
    let replicas = entry.replicas.iter().map(|replica| ReplicaTime {
        node: NodeId(replica.node).to_string(),
        outcome: replica.outcome.as_str(),
        us: Some(replica.micros).filter(|micros| *micros > 0),
    });
    SlowRequestRow {
        age_ms: entry.age_ms,
        node: node.to_string(),
        op: entry.operation.clone(),
        bucket: bucket.into(),
        key: entry.key.as_ref().map(ByteName::from),
        total_us: entry.total_micros,
        queue_us: entry.queue_micros,
        disk_us: entry.disk_micros,
        replicas: replicas.collect(),
        error: entry.error.map(|code| code.to_string()),
        traceparent: entry.traceparent.map(|context| context.to_string()),
    }
}
