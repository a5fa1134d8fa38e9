//! The summary of a run.

use std::collections::BTreeMap;

use atoll_output::freshness;

use super::{ReportSummary, SummaryTable, fresh, or_dash, settings};
use crate::{
    BenchReport, Latency, NamedOperations, NodeUse, Operations, Transfers,
    format::{grouped, grouped_rate, milliseconds, percent, strings, whole_percent},
};

impl ReportSummary {
    /// Summarizes a run.
    pub fn from_run(report: &BenchReport) -> ReportSummary {
        let tables = [operations(report), fresh::table(report)];
        let (points, _) = fresh::points(report);
        let mut workload = format!("{} operations per second", grouped_rate(report.ops_per_s));
        let failed = report.failed();
        workload.extend((failed > 0).then(|| format!("; {} failed", grouped(failed))));
        if let Some((share, age)) = report.staleness.share.zip(report.staleness.out_of_date_ms) {
            let share = percent(share);
            let age = milliseconds(age.p99);
            workload += &format!("; {share} % of their reads were stale, by {age} ms at p99");
        }
        let conclusion = [
            (report.ops_per_s > 0.0).then_some(workload + "."),
            (report.probes.is_some() && !points.is_empty())
                .then(|| format!("Probes: {}.", freshness::headline(&points))),
        ];
        ReportSummary {
            conclusion: vec![strings(conclusion.iter().flatten()).join(" ")],
            settings: settings::describe(report),
            warnings: report.warnings(),
            tables: tables.into_iter().flatten().collect(),
            details: details(report),
        }
    }
}

/// Returns the main table, with one row for each type of operation in the workload. Indented rows
/// have other times of the same operations.
fn operations(report: &BenchReport) -> Option<SummaryTable> {
    let run = &report.configuration;
    let staleness = &report.staleness;
    if run.load == "probes" {
        return None;
    }
    let mut rows = Vec::new();
    if run.read_ratio > 0.0 {
        rows.extend(operation_rows("reads", &report.reads, staleness.share));
        rows.extend(times_row("  stale by", Some(staleness.stale), staleness.out_of_date_ms));
        rows.extend(times_row(
            "  proven age",
            None,
            report.bounded.and_then(|it| it.proven_age_ms),
        ));
    }
    if run.read_ratio < 1.0 {
        rows.extend(operation_rows("writes", &report.writes, None));
        rows.extend(times_row("  missed for", Some(staleness.writes_missed), staleness.window_ms));
    }
    if let Some(operations) = &report.read_modify_writes {
        rows.extend(operation_rows("read-modify-writes", operations, None));
    }
    for NamedOperations { name, results } in &report.operations {
        rows.extend(operation_rows(name, results, None));
    }
    for pair in report.datacenters.iter().flat_map(|results| &results.pairs) {
        let name = format!("written in {}, read in {}", pair.from, pair.read_from);
        let counts = [String::new(), grouped(pair.reads), String::new()];
        rows.push(row(&name, counts, pair.latency_ms, Some(pair.stale_share)));
        rows.extend(times_row("  stale by", Some(pair.stale), pair.out_of_date_ms));
    }
    let headings =
        ["", "ops/s", "count", "failed", "p50 ms", "p90", "p99", "p99.9", "max", "stale %"];
    SummaryTable::new(headings, rows)
}

/// Returns the row of one type of operation. An open loop adds a row with the service time.
fn operation_rows(name: &str, operations: &Operations, stale: Option<f64>) -> Vec<[String; 10]> {
    let Operations { per_s, count, failed, latency_ms, service_ms, .. } = *operations;
    let counts = [grouped_rate(per_s), grouped(count), grouped(failed)];
    let mut rows = vec![row(name, counts, latency_ms, stale)];
    rows.extend(times_row("  service time", None, service_ms));
    rows
}

/// Returns a row with only a distribution of times and its size, if there is one.
fn times_row(name: &str, count: Option<u64>, times: Option<Latency>) -> Option<[String; 10]> {
    let counts = [String::new(), count.map_or_default(grouped), String::new()];
    times.is_some().then(|| row(name, counts, times, None))
}

fn row(
    name: &str,
    counts: [String; 3],
    times: Option<Latency>,
    stale: Option<f64>,
) -> [String; 10] {
    let times = times.map(|times| [times.p50, times.p90, times.p99, times.p99_9, times.max]);
    let [p50, p90, p99, p99_9, max] =
        std::array::from_fn(|index| or_dash(times, |times| milliseconds(times[index])));
    let [per_s, count, failed] = counts;
    let stale = stale.map_or_default(percent);
    [name.to_owned(), per_s, count, failed, p50, p90, p99, p99_9, max, stale]
}

/// Returns the results that are single values, without those that do not apply or are zero.
fn details(report: &BenchReport) -> Vec<(&'static str, String)> {
    let count = |count: u64| (count > 0).then(|| grouped(count));
    let share = |part: u64, all: u64| (all > 0).then(|| whole_percent(part as f64 / all as f64));
    let list = |counts: &BTreeMap<String, u64>| {
        let items = counts.iter().map(|(name, count)| format!("{name} {}", grouped(*count)));
        items.reduce(|all, next| format!("{all}, {next}"))
    };
    let nodes = |select: fn(&NodeUse) -> u64| count(report.nodes.each.iter().map(select).sum());
    let hints: i64 = report.nodes.each.iter().map(|node| node.hints).sum();
    let micros = |cpu: Option<f64>| cpu.map(|micros| format!("{micros:.0} µs"));
    let staleness = &report.staleness;
    let stale = (staleness.checked > 0).then(|| {
        let stale = grouped(staleness.stale);
        let checked = grouped(staleness.checked);
        format!("{stale} of {checked} reads of the workload missed an acknowledged write")
    });
    let behind =
        staleness.behind_mean.map(|mean| format!("mean {mean:.2}, max {}", staleness.behind_max));
    // The nodes can overestimate, as during a restart, so an exact count of none takes precedence.
    let is_fresh = staleness.checked > 0 && staleness.stale == 0;
    let conflicts = report.conflicts.unwrap_or_default();
    let mut rows = vec![
        ("failed reads", list(&report.reads.errors)),
        ("failed writes", list(&report.writes.errors)),
        ("effects of failed writes", list(&report.failed_write_effects)),
        ("staleness", stale),
        ("latencies behind the prediction", report.prediction.as_ref().map(|it| it.source.clone())),
        ("writes missed per stale read", behind),
        (
            "estimate of the nodes",
            report.sampled.filter(|it| it.stale > 0 && !is_fresh).map(|it| it.to_string()),
        ),
        ("reads without a value", count(report.reads_missing)),
        ("reads with siblings", count(report.siblings.reads)),
        ("context reads by writers", count(report.context_reads)),
        ("read-modify-writes rejected by a conflict", count(conflicts.conditions_not_met)),
        ("writes retried after a conflict", count(conflicts.writes_retried)),
        ("reads delayed by a conflict", count(conflicts.reads_prolonged)),
    ];
    if let Some(bounded) = report.bounded {
        let too_stale = format!("{} of {}", grouped(bounded.too_stale), grouped(bounded.checked));
        rows.push(("reads served by one replica", share(bounded.from_one_replica, bounded.reads)));
        rows.push(("reads staler than the bound", Some(too_stale)));
    }
    if let Some(results) = &report.datacenters {
        let wan = results
            .wan
            .copies_per_write
            .zip(results.wan.bytes_per_write)
            .map(|(copies, bytes)| format!("{copies:.2} copies, {bytes:.0} bytes"));
        rows.push(("reads coordinated locally", share(results.local_reads, results.reads)));
        rows.push(("writes coordinated locally", share(results.local_writes, results.writes)));
        rows.push(("WAN traffic per write", wan));
    }
    if let Some(transfers) = &report.transfers {
        let Transfers { acknowledged, unknown, counted, snapshots, wrong, sum, expected } =
            transfers;
        let counts = format!("{acknowledged} acknowledged, {unknown} unknown, {counted} applied");
        let wrong = format!("{} of {snapshots}", wrong.len());
        rows.push(("transfers", Some(counts)));
        rows.push(("snapshots with a wrong total", Some(wrong)));
        rows.push(("final total", Some(format!("{sum}, expected {expected}"))));
    }
    rows.extend([
        ("hedged reads", nodes(|node| node.hedges)),
        ("read repairs", nodes(|node| node.repaired)),
        ("change in stored hints", (hints != 0).then(|| format!("{hints:+}"))),
        ("hints refused", nodes(|node| node.hints_refused)),
        ("node CPU per operation", micros(report.nodes.cpu_us_per_op)),
        ("load generator CPU per operation", micros(report.load_generator.cpu_us_per_op)),
    ]);
    rows.extend(report.faults.iter().map(|fault| ("fault", Some(fault.to_string()))));
    rows.into_iter().filter_map(|(label, value)| Some((label, value?))).collect()
}
