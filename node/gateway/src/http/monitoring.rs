//! The files in `docs/monitoring`: alerts for Prometheus, a test of each for `promtool`, and a dashboard for Grafana.
//!
//! They are made from the tables here, and a test holds them against the [metrics](METRICS) that there are: so no name in them can go stale. After a
//! change `ATOLL_BLESS=1 cargo test -p atoll-gateway monitoring` writes them anew.

use std::{env, fs, path::PathBuf};

use serde_json::{Value, json};

use crate::http::metrics::METRICS;

/// Something that somebody has to see to.
struct Alert {
    name: &'static str,
    /// Whom it wakes: `page` somebody now, or leave a `ticket`.
    severity: &'static str,
    expression: &'static str,
    /// For how long it must be so.
    lasts: &'static str,
    /// In a sentence; `NODE` is the node.
    summary: &'static str,
    remedy: &'static str,
    /// A series, and its values minute by minute, with which it fires.
    example: &'static [(&'static str, &'static str)],
    /// When it fires with them.
    fires_at: &'static str,
}

const ALERTS: &[Alert] = &[
    Alert {
        name: "AtollNodeDown",
        severity: "page",
        expression: "atoll_up == 0",
        lasts: "1m",
        summary: "NODE does not answer",
        remedy: "Start it again. If its disk is gone: atoll cluster remove --dead",
        example: &[("atoll_up", "1 0x5")],
        fires_at: "3m",
    },
    Alert {
        name: "AtollNoMajority",
        severity: "page",
        expression: "max without (node) (atoll_partitions_without_majority) > 0",
        lasts: "1m",
        summary: "some partitions have too few owners for requests with a quorum",
        remedy: "Bring the nodes back that are down: atoll status names them",
        example: &[("atoll_partitions_without_majority", "0 12x5")],
        fires_at: "3m",
    },
    Alert {
        name: "AtollNotWritable",
        severity: "page",
        expression: "atoll_writable == 0",
        lasts: "1m",
        summary: "NODE takes no writes",
        remedy: "Its disk is nearly full: delete something, or give it room",
        example: &[("atoll_writable", "1 0x5")],
        fires_at: "3m",
    },
    Alert {
        name: "AtollRequestsUnmet",
        severity: "page",
        expression: "rate(atoll_requests_unmet_total[5m]) > 0.01 * sum without (op) (rate(atoll_requests_total[5m]))",
        lasts: "5m",
        summary: "more than one in a hundred requests at NODE was not answered as asked",
        remedy: "atoll status says who is away or slow",
        example: &[
            ("atoll_requests_unmet_total", "0+60x20"),
            ("atoll_requests_total{op=\"read\"}", "0+600x20"),
        ],
        fires_at: "15m",
    },
    Alert {
        name: "AtollHintsWait",
        severity: "ticket",
        expression: "sum without (peer) (atoll_hints) > 0",
        lasts: "10m",
        summary: "NODE has kept writes for other nodes for more than ten minutes",
        remedy: "Bring those nodes back: atoll status names them",
        example: &[("atoll_hints{peer=\"n1\"}", "0 7x20")],
        fires_at: "15m",
    },
    Alert {
        name: "AtollNotCompared",
        severity: "ticket",
        expression: "atoll_compared_age_seconds > 300",
        lasts: "5m",
        summary: "NODE has not known for five minutes whether it holds the same as the others",
        remedy: "atoll repair status shows which partitions",
        example: &[("atoll_compared_age_seconds", "1 301x20")],
        fires_at: "10m",
    },
    Alert {
        name: "AtollInDoubt",
        severity: "ticket",
        expression: "atoll_partitions_in_doubt + atoll_keys_in_doubt > 0",
        lasts: "15m",
        summary: "NODE has lost something and could not be compared with all others for a quarter of an hour",
        remedy: "Bring the other owners back, or decide that what is left is all: atoll repair run --accept-loss",
        example: &[("atoll_partitions_in_doubt", "0 5x30"), ("atoll_keys_in_doubt", "0x30")],
        fires_at: "20m",
    },
    Alert {
        name: "AtollDiskFullSoon",
        severity: "ticket",
        expression: "predict_linear(atoll_disk_free_bytes[6h], 86400) < 0",
        lasts: "30m",
        summary: "the disk of NODE is full within a day, if it goes on like this",
        remedy: "Give it room, or add nodes: atoll cluster token",
        example: &[("atoll_disk_free_bytes", "1000000-1000x300")],
        fires_at: "2h",
    },
    Alert {
        name: "AtollCertificateEnds",
        severity: "ticket",
        expression: "atoll_certificate_expiry_timestamp_seconds - time() < 14 * 86400",
        lasts: "1h",
        summary: "the certificate of NODE ends within two weeks",
        remedy: "atoll cluster renew",
        example: &[("atoll_certificate_expiry_timestamp_seconds", "86400x120")],
        fires_at: "90m",
    },
    Alert {
        name: "AtollClockOff",
        severity: "ticket",
        expression: "abs(atoll_clock_offset_seconds) > 0.25",
        lasts: "5m",
        summary: "the clock of NODE is a quarter of a second from the others",
        remedy: "Mend its time synchronization: at half a second it takes no more writes for lww buckets",
        example: &[("atoll_clock_offset_seconds", "0 -0.3x20")],
        fires_at: "10m",
    },
];

/// A graph: its title, the unit of Grafana, and each line's expression and name.
type Panel = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

const PANELS: &[Panel] = &[
    (
        "Requests per second",
        "reqps",
        &[("sum by (op) (rate(atoll_requests_total[$__rate_interval]))", "{{op}}")],
    ),
    (
        "Latency",
        "s",
        &[
            (
                "histogram_quantile(0.5, sum by (le, op) (rate(atoll_request_duration_seconds_bucket[$__rate_interval])))",
                "{{op}}, median",
            ),
            (
                "histogram_quantile(0.99, sum by (le, op) (rate(atoll_request_duration_seconds_bucket[$__rate_interval])))",
                "{{op}}, p99",
            ),
        ],
    ),
    (
        "Not answered as asked, per second",
        "reqps",
        &[("sum by (node) (rate(atoll_requests_unmet_total[$__rate_interval]))", "{{node}}")],
    ),
    (
        "Reads that found an owner behind, per second",
        "reqps",
        &[("sum by (node) (rate(atoll_reads_behind_total[$__rate_interval]))", "{{node}}")],
    ),
    (
        "Nodes",
        "none",
        &[
            ("sum(atoll_up)", "answer"),
            ("sum(atoll_serving)", "serve"),
            ("sum(atoll_writable)", "take writes"),
        ],
    ),
    ("Hints", "none", &[("sum by (peer) (atoll_hints)", "for {{peer}}")]),
    ("Since all copies were known to be equal", "s", &[("atoll_compared_age_seconds", "{{node}}")]),
    (
        "Repaired keys per second",
        "none",
        &[("sum by (by) (rate(atoll_repaired_keys_total[$__rate_interval]))", "by {{by}}")],
    ),
    ("Free on disk", "bytes", &[("atoll_disk_free_bytes", "{{node}}")]),
    ("Memory", "bytes", &[("process_resident_memory_bytes", "{{node}}")]),
    ("Processors", "none", &[("rate(process_cpu_seconds_total[$__rate_interval])", "{{node}}")]),
    ("Partitions that move", "none", &[("max(atoll_moves)", "partitions")]),
];

/// The rules, for `rule_files` of Prometheus.
fn rules() -> String {
    let mut out = "# Alerts for Atoll, as the metrics of its HTTP door tell them.\ngroups:\n  - name: atoll\n    rules:\n".to_owned();
    for Alert { name, severity, expression, lasts, summary, remedy, .. } in ALERTS {
        let summary = summary.replace("NODE", "{{ $labels.node }}");
        out += &format!(
            "      - alert: {name}\n        expr: {expression}\n        for: {lasts}\n        labels: {{severity: {severity}}}\n        \
             annotations:\n          summary: \"{summary}\"\n          remedy: \"{remedy}\"\n"
        );
    }
    out
}

/// The test of each, for `promtool test rules`: it is silent at first, and fires.
fn tests() -> String {
    let mut out = "rule_files: [alerts.yml]\nevaluation_interval: 1m\ntests:\n".to_owned();
    for Alert { name, severity, expression, summary, remedy, example, fires_at, .. } in ALERTS {
        out += "  - interval: 1m\n    input_series:\n";
        for (series, values) in *example {
            let series = match series.split_once('{') {
                Some((metric, labels)) => format!("{metric}{{node=\"n3\",{labels}"),
                None => format!("{series}{{node=\"n3\"}}"),
            };
            out += &format!("      - series: '{series}'\n        values: '{values}'\n");
        }
        let of_node = if expression.contains("without (node)") { "" } else { "node: n3, " };
        let summary = summary.replace("NODE", "n3");
        out += &format!(
            "    alert_rule_test:\n      - eval_time: 0m\n        alertname: {name}\n        exp_alerts: []\n      - eval_time: {fires_at}\n        \
             alertname: {name}\n        exp_alerts:\n          - exp_labels: {{{of_node}severity: {severity}}}\n            \
             exp_annotations:\n              summary: \"{summary}\"\n              remedy: \"{remedy}\"\n"
        );
    }
    out
}

fn dashboard() -> String {
    let source = json!({ "type": "prometheus", "uid": "${source}" });
    let panels = PANELS.iter().enumerate().map(|(index, (title, unit, lines))| {
        let targets = lines.iter().zip('A'..).map(|((expression, name), letter)| {
            json!({ "refId": letter, "expr": expression, "legendFormat": name, "datasource": source })
        });
        json!({
            "id": index + 1,
            "type": "timeseries",
            "title": title,
            "datasource": source,
            "gridPos": { "x": index % 2 * 12, "y": index / 2 * 8, "w": 12, "h": 8 },
            "fieldConfig": { "defaults": { "unit": unit, "min": 0 }, "overrides": [] },
            "options": { "tooltip": { "mode": "multi" }, "legend": { "displayMode": "list", "placement": "bottom" } },
            "targets": targets.collect::<Vec<Value>>(),
        })
    });
    let dashboard = json!({
        "title": "Atoll",
        "uid": "atoll",
        "schemaVersion": 39,
        "refresh": "10s",
        "time": { "from": "now-1h", "to": "now" },
        "templating": { "list": [{ "name": "source", "label": "Prometheus", "type": "datasource", "query": "prometheus" }] },
        "panels": panels.collect::<Vec<Value>>(),
    });
    serde_json::to_string_pretty(&dashboard).expect("plain data") + "\n"
}

/// The files are what the tables make of them.
#[test]
fn the_files_are_as_they_should_be() {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../docs/monitoring");
    for (name, text) in
        [("alerts.yml", rules()), ("alerts_test.yml", tests()), ("grafana.json", dashboard())]
    {
        let path = folder.join(name);
        if env::var_os("ATOLL_BLESS").is_some() {
            fs::create_dir_all(&folder).expect("a folder");
            fs::write(&path, &text).expect("it can be written");
        }
        let there = fs::read_to_string(&path).unwrap_or_default();
        assert!(there == text, "{name} is not what it should be: run this test with ATOLL_BLESS=1");
    }
}

/// Whatever is asked for is there.
#[test]
fn each_metric_exists() {
    let of_panels = PANELS.iter().flat_map(|(_, _, lines)| lines.iter().map(|(line, _)| *line));
    let expressions = ALERTS.iter().map(|alert| alert.expression).chain(of_panels);
    for expression in expressions {
        let words =
            expression.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        for word in words.filter(|word| word.starts_with("atoll_") || word.starts_with("process_"))
        {
            let metric = word.strip_suffix("_bucket").unwrap_or(word);
            let is_there = metric == "atoll_up" || METRICS.iter().any(|known| known.name == metric);
            assert!(is_there, "there is no metric `{metric}`: {expression}");
        }
    }
}
