//! Metrics of the nodes, in the text format of Prometheus.
//!
//! [`METRICS`] is the table of all of them. The nodes know nothing of Prometheus: what they say of themselves ([`NodeStatus`]) is turned into
//! samples here. No label is a key, a bucket or an id: there could be millions of those.
//!
//! A scrape brings all nodes, told apart by the label `node`; with `?node=n3` it is that one alone, and fails if it is silent. Who scrapes each
//! node by itself finds them in `/targets`.

use std::{fmt::Display, time::Duration};

use atoll_client::{NodeId, NodeStatus};
use atoll_output::{object, status::ClusterStatus};
use atoll_ring::Partition;
use atoll_wire::Times;
use axum::{
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
};

use crate::http::{keys::document, problem::Problem, request::Request};

/// A metric: its name, what it says, and what a node's status makes of it.
struct Metric {
    name: &'static str,
    kind: Kind,
    help: &'static str,
    read: fn(&Known, &mut Samples),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Counter,
    Gauge,
    Histogram,
}

/// What is known of a node.
struct Known<'a> {
    status: &'a NodeStatus,
    all: &'a ClusterStatus,
}

const METRICS: &[Metric] = &[
    gauge("atoll_build_info", "The version of the node; always 1.", |it, out| {
        out.add(&[("version", &it.status.version)], 1);
    }),
    counter("atoll_requests_total", "Requests that the node has coordinated.", |it, out| {
        out.add(&[("op", "write")], it.status.writes);
        out.add(&[("op", "read")], it.status.reads);
    }),
    counter(
        "atoll_requests_unmet_total",
        "Requests that too few owners answered, or not in time.",
        |it, out| out.one(it.status.unmet),
    ),
    Metric {
        name: "atoll_request_duration_seconds",
        kind: Kind::Histogram,
        help: "From the arrival of a request at its coordinator to the answer, if it was answered as asked.",
        read: |it, out| {
            out.times("write", &it.status.write_times);
            out.times("read", &it.status.read_times);
        },
    },
    counter(
        "atoll_reads_behind_total",
        "Reads in which an owner answered with less than was found.",
        |it, out| out.one(it.status.reads_behind),
    ),
    counter(
        "atoll_hedges_total",
        "Questions put to one owner more because another was slower than usual.",
        |it, out| out.one(it.status.hedges),
    ),
    counter("atoll_repaired_keys_total", "Keys that were different and are mended.", |it, out| {
        out.add(&[("by", "read")], it.status.repaired);
        out.add(&[("by", "comparison")], it.status.exchanged);
    }),
    gauge(
        "atoll_compared_age_seconds",
        "Since every partition was known to be equal with another owner; absent while it never was.",
        |it, out| {
            if it.status.compared_ms_ago != u64::MAX {
                out.one(seconds(it.status.compared_ms_ago));
            }
        },
    ),
    gauge("atoll_peer_up", "Whether the node hears another one.", |it, out| {
        for peer in &it.status.peers {
            out.add(&[("peer", &NodeId(peer.node).to_string())], u8::from(peer.up));
        }
    }),
    gauge(
        "atoll_peer_round_trip_seconds",
        "The smoothed round trip to another node.",
        |it, out| {
            for peer in it.status.peers.iter().filter(|peer| peer.round_trip_micros > 0) {
                let seconds = f64::from(peer.round_trip_micros) / 1e6;
                out.add(&[("peer", &NodeId(peer.node).to_string())], seconds);
            }
        },
    ),
    gauge("atoll_hints", "Writes kept for an owner that was out of reach.", |it, out| {
        for peer in &it.status.peers {
            out.add(&[("peer", &NodeId(peer.node).to_string())], peer.hints);
        }
    }),
    gauge("atoll_hint_bytes", "Bytes of all hints.", |it, out| out.one(it.status.hint_bytes)),
    counter(
        "atoll_hints_refused_total",
        "Hints that could not be kept because of a bound.",
        |it, out| out.one(it.status.hints_refused),
    ),
    gauge("atoll_keys", "Keys on the node, deleted ones included; an estimate.", |it, out| {
        out.one(it.status.keys);
    }),
    gauge("atoll_tombstones", "Keys that are deleted and remembered as such.", |it, out| {
        out.one(it.status.tombstones);
    }),
    counter("atoll_tombstones_collected_total", "Tombstones that were removed.", |it, out| {
        out.one(it.status.collected);
    }),
    gauge(
        "atoll_collection_lag_seconds",
        "How long the oldest tombstones have waited.",
        |it, out| {
            out.one(it.status.collection_lag_ms / 1000);
        },
    ),
    gauge("atoll_disk_bytes", "Bytes that the node has on its disk.", |it, out| {
        out.one(it.status.disk_bytes);
    }),
    gauge("atoll_disk_free_bytes", "Bytes that are free on that disk.", |it, out| {
        out.one(it.status.free_bytes);
    }),
    counter("atoll_corrupt_records_total", "Damaged records that the node has met.", |it, out| {
        out.one(it.status.corrupt_records);
    }),
    gauge(
        "atoll_partitions_in_doubt",
        "Partitions of which the node's answers do not count until it is compared with the others.",
        |it, out| out.one(it.status.partitions_in_doubt),
    ),
    gauge(
        "atoll_keys_in_doubt",
        "Keys of which the node's answers do not count because its record was damaged.",
        |it, out| out.one(it.status.keys_in_doubt),
    ),
    gauge(
        "atoll_quarantined_ranges",
        "Key ranges that are quarantined on the node because stored data was damaged.",
        |it, out| out.one(it.status.quarantined_ranges),
    ),
    gauge("atoll_serving", "Whether the node serves requests.", |it, out| {
        out.one(u8::from(it.status.rising.is_empty()));
    }),
    gauge("atoll_writable", "Whether the node takes writes.", |it, out| {
        out.one(u8::from(it.status.read_only.is_empty()));
    }),
    gauge("atoll_ring_epoch", "The epoch of the node's view of the ring.", |it, out| {
        out.one(it.status.epoch);
    }),
    gauge("atoll_moves", "Partitions that are moving, as the door knows it.", |it, out| {
        out.one(it.all.view.moves().len());
    }),
    gauge(
        "atoll_partitions_without_majority",
        "Partitions of which no majority of the owners serves, as the door knows it.",
        |it, out| out.one(without_majority(it.all)),
    ),
    gauge(
        "atoll_clock_offset_seconds",
        "By how much the node's clock is ahead of the middle of all.",
        |it, out| {
            let ahead = seconds(it.status.clock_ahead_ms.unsigned_abs());
            out.one(if it.status.clock_ahead_ms < 0 { -ahead } else { ahead });
        },
    ),
    gauge(
        "atoll_certificate_expiry_timestamp_seconds",
        "When the node's certificate ends, in seconds since 1970.",
        |it, out| {
            if it.status.certificate_expires_ms > 0 {
                out.one(seconds(it.status.certificate_expires_ms));
            }
        },
    ),
    gauge("process_resident_memory_bytes", "Resident memory of the node's process.", |it, out| {
        out.one(it.status.resident_bytes);
    }),
    counter("process_cpu_seconds_total", "Processor time of the node's process.", |it, out| {
        out.one(Duration::from_micros(it.status.cpu_micros).as_secs_f64());
    }),
];

const fn gauge(name: &'static str, help: &'static str, read: fn(&Known, &mut Samples)) -> Metric {
    Metric { name, kind: Kind::Gauge, help, read }
}

const fn counter(name: &'static str, help: &'static str, read: fn(&Known, &mut Samples)) -> Metric {
    Metric { name, kind: Kind::Counter, help, read }
}

fn without_majority(all: &ClusterStatus) -> usize {
    let serves = |owner: &&NodeId| {
        let asked = all.nodes.iter().find(|asked| asked.member.id == **owner);
        asked.and_then(|asked| asked.status.as_ref()).is_some_and(|status| status.rising.is_empty())
    };
    let is_short = |partition: &Partition| {
        let sets = all.view.owners(*partition).sets();
        sets.iter().any(|set| 2 * set.iter().filter(serves).count() <= set.len())
    };
    all.view.partitions().all().filter(is_short).count()
}

fn seconds(ms: u64) -> f64 {
    Duration::from_millis(ms).as_secs_f64()
}

/// The lines of one metric.
struct Samples {
    name: &'static str,
    node: String,
    lines: String,
}

impl Samples {
    fn one(&mut self, value: impl Display) {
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

    /// A histogram whose edges are each twice the last, from 2 µs. There is no sum: nodes count, and do not add up.
    fn times(&mut self, op: &str, times: &Times) {
        for octave in 1..=EDGES {
            let edge = Duration::from_micros(1 << octave);
            let within =
                times.buckets().filter(|(_, to, _)| *to <= edge).map(|(_, _, count)| count);
            let le = edge.as_secs_f64().to_string();
            self.line("_bucket", &[("op", op), ("le", &le)], within.sum::<u64>());
        }
        self.line("_bucket", &[("op", op), ("le", "+Inf")], times.total());
        self.line("_count", &[("op", op)], times.total());
    }
}

/// The last edge is 67 s; no request takes longer.
const EDGES: u32 = 26;

/// GET of `/metrics`.
pub(crate) async fn scrape(request: &Request) -> Result<Response, Problem> {
    let wanted = request.node()?;
    let all = request.door.asking.status().await;
    if let Some(node) = wanted
        && !all.nodes.iter().any(|asked| asked.member.id == node && asked.status.is_some())
    {
        let detail = format!("{node} does not answer");
        return Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, "silent", detail));
    }
    let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    Ok((kind, text(&all, wanted)).into_response())
}

/// All metrics of all nodes that answer, or of one.
fn text(all: &ClusterStatus, wanted: Option<NodeId>) -> String {
    let nodes = all.nodes.iter().filter(|asked| wanted.is_none_or(|node| asked.member.id == node));
    let up = nodes.clone().map(|asked| {
        format!("atoll_up{{node=\"{}\"}} {}\n", asked.member.id, u8::from(asked.status.is_some()))
    });
    let mut text = "# HELP atoll_up Whether the node answers.\n# TYPE atoll_up gauge\n".to_owned();
    text.extend(up);
    for Metric { name, kind, help, read } in METRICS {
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        };
        text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        for status in nodes.clone().filter_map(|asked| asked.status.as_ref()) {
            let node = NodeId(status.node).to_string();
            let mut samples = Samples { name, node, lines: String::new() };
            read(&Known { status, all }, &mut samples);
            text += &samples.lines;
        }
    }
    text
}

/// GET of `/targets`: this door once for each node.
pub(crate) fn targets(request: &Request) -> Response {
    let host = request.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let members = request.door.client.view();
    let targets = members.members().iter().map(|member| {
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

    use atoll_wire::times::{TIMES_BUCKETS, bucket};

    use super::*;

    fn samples() -> Samples {
        Samples { name: "atoll_x", node: "n1".into(), lines: String::new() }
    }

    /// The conventions of Prometheus, which `promtool check metrics` holds against a scrape.
    #[test]
    fn names_are_as_prometheus_wants_them() {
        let mut seen = BTreeSet::new();
        for Metric { name, kind, help, .. } in METRICS {
            assert!(seen.insert(name), "{name} is there twice");
            assert_eq!(name.ends_with("_total"), *kind == Kind::Counter, "{name}");
            assert!(help.ends_with('.') && !help.contains('\n'), "{name}: {help}");
            assert!(!["_ms", "_micros", "_count", "_sum"].iter().any(|end| name.ends_with(end)));
        }
    }

    /// Each bucket has all that were no longer than its edge; the last has all.
    #[test]
    fn a_histogram_adds_up() {
        let mut counts = [0; TIMES_BUCKETS];
        for micros in [1, 3, 1000, 90_000_000] {
            counts[bucket(Duration::from_micros(micros))] += 1;
        }
        let mut samples = samples();
        samples.times("read", &Times::of(counts));
        let at = |le: &str| {
            let begin = format!("atoll_x_bucket{{node=\"n1\",op=\"read\",le=\"{le}\"}} ");
            let line = samples.lines.lines().find_map(|line| line.strip_prefix(&begin));
            line.unwrap_or_else(|| panic!("no {le} in {}", samples.lines)).parse::<u64>().unwrap()
        };
        assert_eq!([at("0.000002"), at("0.000004"), at("0.000512"), at("0.001024")], [1, 2, 2, 3]);
        assert_eq!([at("67.108864"), at("+Inf")], [3, 4]);
        assert!(samples.lines.ends_with("atoll_x_count{node=\"n1\",op=\"read\"} 4\n"));
    }

    /// A version is whatever a node says.
    #[test]
    fn labels_are_escaped() {
        let mut samples = samples();
        samples.add(&[("version", "a\"b\\c\nd")], 1);
        assert_eq!(samples.lines, "atoll_x{node=\"n1\",version=\"a\\\"b\\\\c\\nd\"} 1\n");
    }

    /// The alerts and the dashboard in `docs/monitoring` are edited by hand.
    #[test]
    fn monitoring_files_name_only_existing_metrics() {
        for file in ["alerts.yml", "alerts_test.yml", "grafana.json"] {
            let path = format!("{}/../../docs/monitoring/{file}", env!("CARGO_MANIFEST_DIR"));
            let text = std::fs::read_to_string(path).expect("the file exists");
            let names: Vec<&str> = text
                .split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
                .filter(|word| word.starts_with("atoll_") || word.starts_with("process_"))
                .map(|word| word.strip_suffix("_bucket").unwrap_or(word))
                .collect();
            assert!(!names.is_empty(), "{file} names no metric");
            for name in names {
                let exists = name == "atoll_up" || METRICS.iter().any(|metric| metric.name == name);
                assert!(exists, "{file} names the unknown metric `{name}`");
            }
        }
    }
}
