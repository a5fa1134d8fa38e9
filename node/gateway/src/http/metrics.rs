//! Node metrics in the Prometheus text format.
//!
//! [`METRICS`] lists all metrics. The nodes do not implement the Prometheus protocol; the gateway
//! converts their [`NodeStatus`] into samples. Keys, buckets and IDs are never used as labels,
//! which keeps the cardinality bounded.
//!
//! A scrape returns all nodes, distinguished by the `node` label. With `?node=n3` it returns only
//! that node, and fails if the node is unreachable. `/targets` provides service discovery for
//! per-node scraping.

mod own;

use std::{fmt::Display, time::Duration};

use atoll_client::{NodeId, NodeStatus};
use atoll_output::{object, status::ClusterStatus};
use atoll_wire::SparseHistogram;
use axum::{
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
};

use crate::http::{keys::document, problem::HttpProblem, request::GatewayRequest};

/// A metric: its name, type and help text, and the function that extracts its samples.
struct Metric {
    name: &'static str,
    kind: MetricType,
    help: &'static str,
    read: fn(&MetricSource, &mut Samples),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MetricType {
    Counter,
    Gauge,
    Histogram,
}

impl MetricType {
    fn as_str(self) -> &'static str {
        match self {
            MetricType::Counter => "counter",
            MetricType::Gauge => "gauge",
            MetricType::Histogram => "histogram",
        }
    }
}

/// The data from which a node's metrics are computed.
struct MetricSource<'a> {
    status: &'a NodeStatus,
    cluster: &'a ClusterStatus,
}

/// The help text of `atoll_up`, the only metric that an unreachable node has.
const UP_HELP: &str = "Whether the node is reachable.";

const METRICS: &[Metric] = &[
    gauge("atoll_build_info", "Version of the node; the value is always 1.", |source, out| {
        out.add(&[("version", &source.status.version)], 1);
    }),
    counter("atoll_requests_total", "Requests coordinated by the node.", |source, out| {
        out.add(&[("op", "write")], source.status.writes);
        out.add(&[("op", "read")], source.status.reads);
    }),
    counter(
        "atoll_requests_unmet_total",
        "Requests that missed their quorum or timed out.",
        |source, out| out.add_unlabeled(source.status.unmet),
    ),
    Metric {
        name: "atoll_request_duration_seconds",
        kind: MetricType::Histogram,
        help: "Coordinator latency of successful requests.",
        read: |source, out| {
            out.histogram("write", &source.status.write_times);
            out.histogram("read", &source.status.read_times);
        },
    },
    counter(
        "atoll_reads_behind_total",
        "Reads in which an owner returned stale data.",
        |source, out| out.add_unlabeled(source.status.reads_behind),
    ),
    counter(
        "atoll_hedges_total",
        "Hedged (speculative) requests sent because an owner was slow.",
        |source, out| out.add_unlabeled(source.status.hedges),
    ),
    counter(
        "atoll_repaired_keys_total",
        "Keys repaired by read repair or anti-entropy.",
        |source, out| {
            out.add(&[("by", "read")], source.status.repaired);
            out.add(&[("by", "comparison")], source.status.exchanged);
        },
    ),
    gauge(
        "atoll_compared_age_seconds",
        "Time since every partition was last in sync with all other owners; absent if that has \
         not happened yet.",
        |source, out| {
            if source.status.compared_ms_ago != u64::MAX {
                out.add_unlabeled(seconds(source.status.compared_ms_ago));
            }
        },
    ),
    gauge("atoll_peer_up", "Whether the node can reach the peer.", |source, out| {
        for peer in &source.status.peers {
            out.add(&[("peer", &NodeId(peer.node).to_string())], u8::from(peer.up));
        }
    }),
    gauge(
        "atoll_peer_round_trip_seconds",
        "Smoothed round-trip time to the peer.",
        |source, out| {
            for peer in source.status.peers.iter().filter(|peer| peer.round_trip_micros > 0) {
                let seconds = f64::from(peer.round_trip_micros) / 1e6;
                out.add(&[("peer", &NodeId(peer.node).to_string())], seconds);
            }
        },
    ),
    gauge("atoll_hints", "Hints stored for the peer.", |source, out| {
        for peer in &source.status.peers {
            out.add(&[("peer", &NodeId(peer.node).to_string())], peer.hints);
        }
    }),
    gauge("atoll_hint_bytes", "Total size of stored hints.", |source, out| {
        out.add_unlabeled(source.status.hint_bytes)
    }),
    counter(
        "atoll_hints_refused_total",
        "Hints rejected because a limit was reached.",
        |source, out| out.add_unlabeled(source.status.hints_refused),
    ),
    counter(
        "atoll_disk_reads_total",
        "Rows that were not cached and were read from disk.",
        |source, out| out.add_unlabeled(source.status.disk_reads),
    ),
    counter(
        "atoll_blocking_reads_total",
        "Disk reads that blocked a thread that serves requests.",
        |source, out| out.add_unlabeled(source.status.blocking_reads),
    ),
    gauge(
        "atoll_keys",
        "Estimated number of keys on the node, including tombstones.",
        |source, out| {
            out.add_unlabeled(source.status.keys);
        },
    ),
    gauge("atoll_tombstones", "Tombstones stored on the node.", |source, out| {
        out.add_unlabeled(source.status.tombstones);
    }),
    counter(
        "atoll_tombstones_collected_total",
        "Tombstones removed by garbage collection.",
        |source, out| {
            out.add_unlabeled(source.status.collected);
        },
    ),
    gauge(
        "atoll_gc_lag_seconds",
        "Age of the oldest tombstones awaiting garbage collection.",
        |source, out| {
            out.add_unlabeled(source.status.gc_lag_ms / 1000);
        },
    ),
    gauge("atoll_disk_bytes", "Disk space used by the node.", |source, out| {
        out.add_unlabeled(source.status.disk_bytes);
    }),
    gauge("atoll_disk_free_bytes", "Free space on the node's disk.", |source, out| {
        out.add_unlabeled(source.status.free_bytes);
    }),
    counter(
        "atoll_corrupt_records_total",
        "Corrupt records detected by the node.",
        |source, out| {
            out.add_unlabeled(source.status.corrupt_records);
        },
    ),
    gauge(
        "atoll_unverified_partitions",
        "Partitions for which the node does not count toward quorums until they are repaired.",
        |source, out| out.add_unlabeled(source.status.unverified_partitions),
    ),
    gauge(
        "atoll_unverified_keys",
        "Keys for which the node does not count toward quorums because their records were \
             corrupt.",
        |source, out| out.add_unlabeled(source.status.unverified_keys),
    ),
    gauge(
        "atoll_quarantined_ranges",
        "Key ranges quarantined on the node because of data corruption.",
        |source, out| out.add_unlabeled(source.status.quarantined_ranges),
    ),
    gauge("atoll_serving", "Whether the node serves requests.", |source, out| {
        out.add_unlabeled(u8::from(source.status.starting_reason.is_empty()));
    }),
    gauge("atoll_writable", "Whether the node accepts writes.", |source, out| {
        out.add_unlabeled(u8::from(source.status.read_only.is_empty()));
    }),
    gauge("atoll_ring_epoch", "The epoch of the node's view of the ring.", |source, out| {
        out.add_unlabeled(source.status.epoch);
    }),
    gauge(
        "atoll_moves",
        "Partitions being moved, according to the gateway's view.",
        |source, out| {
            out.add_unlabeled(source.cluster.view.moves().len());
        },
    ),
    gauge(
        "atoll_partitions_without_majority",
        "Partitions without a serving, connected majority of the default bucket's replicas.",
        |source, out| {
            let counts = source.cluster.availability.default_bucket();
            out.add_unlabeled(counts.partitions_without_majority());
        },
    ),
    gauge(
        "atoll_partitions_without_write_majority",
        "Partitions that have a majority of the default bucket's replicas only if read-only nodes \
         are counted.",
        |source, out| {
            let counts = source.cluster.availability.default_bucket();
            out.add_unlabeled(counts.partitions_without_write_quorum);
        },
    ),
    gauge(
        "atoll_clock_offset_seconds",
        "Offset of the node's clock from the cluster median; positive means ahead.",
        |source, out| {
            let ahead = seconds(source.status.clock_ahead_ms.unsigned_abs());
            out.add_unlabeled(if source.status.clock_ahead_ms < 0 { -ahead } else { ahead });
        },
    ),
    gauge(
        "atoll_certificate_expiry_timestamp_seconds",
        "Expiry time of the node's certificate as a Unix timestamp.",
        |source, out| {
            if source.status.certificate_expires_ms > 0 {
                out.add_unlabeled(seconds(source.status.certificate_expires_ms));
            }
        },
    ),
    gauge(
        "process_resident_memory_bytes",
        "Resident memory of the node's process.",
        |source, out| {
            out.add_unlabeled(source.status.resident_bytes);
        },
    ),
    counter("process_cpu_seconds_total", "CPU time used by the node's process.", |source, out| {
        out.add_unlabeled(Duration::from_micros(source.status.cpu_micros).as_secs_f64());
    }),
];

/// Returns the name, the Prometheus type and the help text of every metric.
pub fn metric_descriptions() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    let metrics = METRICS.iter().map(|metric| (metric.name, metric.kind.as_str(), metric.help));
    [("atoll_up", "gauge", UP_HELP)].into_iter().chain(metrics).chain(own::descriptions())
}

const fn gauge(
    name: &'static str,
    help: &'static str,
    read: fn(&MetricSource, &mut Samples),
) -> Metric {
    Metric { name, kind: MetricType::Gauge, help, read }
}

const fn counter(
    name: &'static str,
    help: &'static str,
    read: fn(&MetricSource, &mut Samples),
) -> Metric {
    Metric { name, kind: MetricType::Counter, help, read }
}

fn seconds(ms: u64) -> f64 {
    Duration::from_millis(ms).as_secs_f64()
}

/// The sample lines of one metric for one node.
struct Samples {
    name: &'static str,
    node: String,
    lines: String,
}

impl Samples {
    fn add_unlabeled(&mut self, value: impl Display) {
        self.add(&[], value);
    }

    fn add(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.line("", labels, value);
    }

    fn line(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl Display) {
        self.lines += &format!("{}{suffix}{{node=\"{}\"", self.name, self.node);
        for (label, text) in labels {
            let text = text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            self.lines += &format!(",{label}=\"{text}\"");
        }
        self.lines += &format!("}} {value}\n");
    }

    /// Adds a histogram whose bucket bounds double, starting at 2 µs. It has no `_sum`, because
    /// nodes record only counts.
    fn histogram(&mut self, op: &str, histogram: &SparseHistogram) {
        for octave in 1..=EXPORTED_BUCKETS {
            let upper_bound = Duration::from_micros(1 << octave);
            let within = histogram
                .buckets()
                .filter(|(_, to, _)| *to <= upper_bound)
                .map(|(_, _, count)| count);
            let le = upper_bound.as_secs_f64().to_string();
            self.line("_bucket", &[("op", op), ("le", &le)], within.sum::<u64>());
        }
        self.line("_bucket", &[("op", op), ("le", "+Inf")], histogram.total());
        self.line("_count", &[("op", op)], histogram.total());
    }
}

/// The last bound is 67 s, which exceeds the longest request timeout.
const EXPORTED_BUCKETS: u32 = 26;

/// Handles `GET /metrics`.
pub(crate) async fn scrape(request: &GatewayRequest) -> Result<Response, HttpProblem> {
    let requested_node = request.node()?;
    let cluster = request.gateway.status_cache.status().await;
    if let Some(node) = requested_node
        && !cluster.nodes.iter().any(|report| report.member.id == node && report.status.is_some())
    {
        let detail = format!("{node} is not responding");
        return Err(HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, "node unreachable", detail));
    }
    let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    let own = if requested_node.is_none() { own::text() } else { String::new() };
    Ok((kind, text(&cluster, requested_node) + &own).into_response())
}

/// Renders the metrics of all responding nodes, or only those of `requested_node`.
fn text(cluster: &ClusterStatus, requested_node: Option<NodeId>) -> String {
    let nodes = cluster
        .nodes
        .iter()
        .filter(|report| requested_node.is_none_or(|node| report.member.id == node));
    let up = nodes.clone().map(|report| {
        format!("atoll_up{{node=\"{}\"}} {}\n", report.member.id, u8::from(report.status.is_some()))
    });
    let mut text = format!("# HELP atoll_up {UP_HELP}\n# TYPE atoll_up gauge\n");
    text.extend(up);
    for Metric { name, kind, help, read } in METRICS {
        let kind = kind.as_str();
        text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        for status in nodes.clone().filter_map(|report| report.status.as_ref()) {
            let node = NodeId(status.node).to_string();
            let mut samples = Samples { name, node, lines: String::new() };
            read(&MetricSource { status, cluster }, &mut samples);
            text += &samples.lines;
        }
    }
    text
}

/// Handles `GET /targets`: returns one scrape target per node, each pointing to this gateway.
pub(crate) fn targets(request: &GatewayRequest) -> Response {
    let host = request.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let view = request.gateway.client.view();
    let targets = view.members().iter().map(|member| {
        object! {
            targets: [host.unwrap_or_default()],
            labels: object! { __param_node: member.id.to_string(), zone: &member.zone },
        }
    });
    document(&targets.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use atoll_wire::histogram::{HISTOGRAM_BUCKETS, bucket};

    use super::*;

    fn samples() -> Samples {
        Samples { name: "atoll_x", node: "n1".into(), lines: String::new() }
    }

    /// These are the conventions that `promtool check metrics` enforces.
    #[test]
    fn metric_names_follow_prometheus_conventions() {
        let mut seen = BTreeSet::new();
        for Metric { name, kind, help, .. } in METRICS {
            assert!(seen.insert(name), "duplicate metric {name}");
            assert_eq!(name.ends_with("_total"), *kind == MetricType::Counter, "{name}");
            assert!(help.ends_with('.') && !help.contains('\n'), "{name}: {help}");
            assert!(!["_ms", "_micros", "_count", "_sum"].iter().any(|end| name.ends_with(end)));
        }
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        let mut counts = [0; HISTOGRAM_BUCKETS];
        for micros in [1, 3, 1000, 90_000_000] {
            counts[bucket(Duration::from_micros(micros))] += 1;
        }
        let mut samples = samples();
        samples.histogram("read", &SparseHistogram::from_counts(counts));
        let at = |le: &str| {
            let prefix = format!("atoll_x_bucket{{node=\"n1\",op=\"read\",le=\"{le}\"}} ");
            let line = samples.lines.lines().find_map(|line| line.strip_prefix(&prefix));
            line.unwrap_or_else(|| panic!("no {le} in {}", samples.lines)).parse::<u64>().unwrap()
        };
        assert_eq!([at("0.000002"), at("0.000004"), at("0.000512"), at("0.001024")], [1, 2, 2, 3]);
        assert_eq!([at("67.108864"), at("+Inf")], [3, 4]);
        assert!(samples.lines.ends_with("atoll_x_count{node=\"n1\",op=\"read\"} 4\n"));
    }

    /// The version label is an arbitrary string reported by the node.
    #[test]
    fn labels_are_escaped() {
        let mut samples = samples();
        samples.add(&[("version", "a\"b\\c\nd")], 1);
        assert_eq!(samples.lines, "atoll_x{node=\"n1\",version=\"a\\\"b\\\\c\\nd\"} 1\n");
    }
}
