//! The summary of a run.

use std::collections::BTreeMap;

use super::{
    ReportSummary, SummaryBlock, SummaryTable, datacenters, fresh, non_empty, time_line::time_line,
};
use crate::{
    Arrivals, BenchReport, Configuration, Distribution, FreshAfter, Latency, MachineInfo, NodeUse,
    NodesUsage, Operations, ProbeDelayStats, Sessions, Staleness, Transfers, Violations, Workload,
    format::{fresh_percent, grouped, grouped_rate, milliseconds, percent, time},
    load::typed::MULTI_GET_KEYS,
    report::round,
};

impl ReportSummary {
    /// Summarizes a run.
    pub fn from_run(report: &BenchReport) -> ReportSummary {
        let mut timeline = vec![SummaryBlock::TextChart(time_line(report))];
        timeline.extend(
            report.faults.iter().map(|fault| SummaryBlock::Text(format!("fault: {fault}"))),
        );
        ReportSummary {
            headline: headline(report),
            key_metrics: key_metrics(report),
            settings: settings(report),
            warnings: warnings(report),
            sections: non_empty([
                ("Operations", throughput(report)),
                ("Timeline", timeline),
                ("Consistency", consistency(report)),
                ("Datacenters", datacenters::blocks(report)),
                ("Probes and prediction", fresh::blocks(report)),
                ("Conflicts", conflicts(report).into_iter().map(SummaryBlock::Text).collect()),
                ("Resource usage", resources(report)),
            ]),
        }
    }
}

fn headline(report: &BenchReport) -> String {
    let staleness = &report.staleness;
    let (checked, stale) = match &report.probes {
        // A run may consist only of probes.
        Some(probes) if staleness.checked == 0 => {
            let sum =
                |select: fn(&ProbeDelayStats) -> u64| probes.after.iter().map(select).sum::<u64>();
            (sum(|probed| probed.reads), sum(|probed| probed.reads - probed.fresh))
        }
        _ => (staleness.checked, staleness.stale),
    };
    if report.reads.count + report.writes.count + checked == 0 {
        return "No operation succeeded".into();
    }
    match (checked, stale) {
        (0, _) => format!("{} operations per second", grouped_rate(report.ops_per_s)),
        (checked, 0) => format!("None of {} reads was stale", grouped(checked)),
        (checked, stale) if stale * 2 > checked => {
            format!("{} % of the reads were stale", percent(stale as f64 / checked as f64))
        }
        (checked, stale) => {
            let one_in = (checked as f64 / stale as f64).round() as u64;
            format!("1 read in {} was stale", grouped(one_in))
        }
    }
}

fn key_metrics(report: &BenchReport) -> Vec<(&'static str, String)> {
    let p99 = |operations: &Operations| {
        operations.latency_ms.map(|latency| format!("{} ms", milliseconds(latency.p99)))
    };
    let metrics = [
        ("operations per second", (report.ops_per_s > 0.0).then(|| grouped_rate(report.ops_per_s))),
        ("read p99", p99(&report.reads)),
        ("write p99", p99(&report.writes)),
        ("stale reads", report.staleness.share.map(|share| format!("{} %", percent(share)))),
    ];
    metrics.into_iter().filter_map(|(label, value)| Some((label, value?))).collect()
}

fn warnings(report: &BenchReport) -> Vec<String> {
    let mut warnings = Vec::new();
    if report.interrupted {
        warnings.push(format!(
            "interrupted after {:.0} of {:.0} s",
            report.seconds, report.configuration.length_s
        ));
    }
    warnings.extend(report.warnings());
    let failed = report.reads.failed + report.writes.failed;
    if failed > 0 {
        let all = failed + report.reads.count + report.writes.count;
        warnings.push(format!(
            "{} operations failed ({} %) and are excluded from the latencies",
            grouped(failed),
            percent(failed as f64 / all as f64)
        ));
    }
    warnings.extend(
        report
            .durability_check
            .iter()
            .filter(|result| result.settled_s.is_none())
            .map(fresh::durability_check),
    );
    warnings
}

fn settings(report: &BenchReport) -> Vec<String> {
    let run = &report.configuration;
    let mut lines = vec![
        format!("{} nodes   {}   {}", report.cluster.nodes, quorum(run), workload(run)),
        load_type(report),
        format!(
            "{} connection{} per node, measured for {:.1} s after {} s of warm-up, seed {}",
            run.connections,
            if run.connections == 1 { "" } else { "s" },
            report.seconds,
            run.warmup_s,
            run.seed,
        ),
        machine(&report.machine),
    ];
    if let Some(locations) = datacenters::locations(&run.from, &run.read_from) {
        lines.insert(1, locations);
    }
    lines
}

/// Describes the operations, keys and values. Probes use their own keys.
fn workload(run: &Configuration) -> String {
    if run.load == "probes" {
        return format!("values of {} bytes", sizes(run));
    }
    let keys = match run.keys {
        1 => "1 key".to_owned(),
        keys => format!("{} keys", grouped(keys.into())),
    };
    let in_bucket = run.bucket.as_ref().map_or(String::new(), |name| format!(" in `{name}`"));
    let popularity = match run.keys {
        1 => String::new(),
        _ => format!(", {}", popularity(run.distribution)),
    };
    let bytes = match run.workload {
        Some(Workload::Counter | Workload::Set | Workload::Transfers) => String::new(),
        _ => format!(" of {} bytes", sizes(run)),
    };
    format!("{}   {keys}{bytes}{in_bucket}{popularity}", mix(run))
}

/// Describes the load type and what its latencies include.
fn load_type(report: &BenchReport) -> String {
    let run = &report.configuration;
    if let (true, Some(probes)) = (run.load == "probes", &report.probes) {
        let per_s = probes.writes as f64 / report.seconds;
        return format!(
            "probes only, {} per second: each is a write, then a read at a fixed delay after its \
             ack",
            grouped_rate(per_s)
        );
    }
    match (run.rate.zip(run.arrivals), run.concurrency) {
        (Some((rate, arrivals)), _) => format!(
            "open loop, {} operations per second {}: latency is measured from the scheduled send \
             time",
            grouped(rate.into()),
            match arrivals {
                Arrivals::Poisson => "with Poisson arrivals",
                Arrivals::Uniform => "at even intervals",
            },
        ),
        (None, concurrency) => format!(
            "closed loop, concurrency {}{}: latency excludes waiting to be sent; use --rate N to \
             include it",
            grouped(concurrency.unwrap_or_default().into()),
            if run.concurrency_is_default { " (default; set with -c)" } else { "" },
        ),
    }
}

/// Describes the operation mix, with its YCSB name if it has one.
fn mix(run: &Configuration) -> String {
    let update_ratio = 1.0 - run.read_ratio - run.insert_ratio - run.rmw_ratio;
    let parts = [
        (run.read_ratio, if run.workload == Some(Workload::E) { "scans" } else { "reads" }),
        (update_ratio, "updates"),
        (run.insert_ratio, "inserts"),
        (run.rmw_ratio, "read-modify-writes"),
    ];
    let parts = parts.into_iter().filter(|(share, _)| *share > 0.000_01);
    let parts = parts.map(|(share, label)| format!("{} % {label}", round(share * 100.0, 2)));
    let parts = parts.collect::<Vec<_>>().join(", ");
    match run.workload {
        Some(Workload::Counter) => "counter increments".into(),
        Some(Workload::Set) => "set additions".into(),
        Some(Workload::Mget) => format!("reads of {MULTI_GET_KEYS} keys per request"),
        Some(Workload::Transfers) => "transfers (writes) and snapshots (reads)".into(),
        Some(workload) => format!("ycsb-{}: {parts}", format!("{workload:?}").to_lowercase()),
        None => parts,
    }
}

/// Formats the value size or the range of sizes.
fn sizes(run: &Configuration) -> String {
    let smallest = grouped(run.value_bytes as u64);
    match run.value_bytes_max {
        Some(largest) => format!("{smallest} to {}", grouped(largest as u64)),
        None => smallest,
    }
}

/// Describes the key distribution.
fn popularity(distribution: Distribution) -> String {
    match distribution {
        Distribution::Uniform => "uniform distribution".into(),
        Distribution::Zipf => "Zipf distribution".into(),
        Distribution::Scrambled => "scrambled Zipf distribution (YCSB)".into(),
        Distribution::Latest => "latest distribution".into(),
        Distribution::Hotspot { ops_percent, keys_percent } => {
            format!("hotspot: {keys_percent} % of the keys get {ops_percent} % of the operations")
        }
    }
}

/// Formats the quorum settings: "n=3 r=1 w=1 dw=1 strict". A strong bucket always uses a majority.
fn quorum(run: &Configuration) -> String {
    if run.strong {
        return format!("strong: majority of {} out of {} owners", run.w, run.n);
    }
    let owners = match run.sloppy && run.pw + run.max_staleness_ms.map_or(run.pr, |_| 0) > 0 {
        true => format!(" pr={} pw={}", run.pr, run.pw),
        false => String::new(), // a strict quorum consists of owners
    };
    let sloppy = if run.sloppy { "sloppy" } else { "strict" };
    let bound = run.max_staleness_ms.map_or(String::new(), |ms| format!(" max-staleness={ms}ms"));
    let r = run.read_level.clone().unwrap_or_else(|| run.r.to_string());
    let w = run.write_level.clone().unwrap_or_else(|| run.w.to_string());
    format!("n={} r={r} w={w}{owners} dw={} {sloppy}{bound}", run.n, run.dw)
}

/// Describes the cores, CPU, memory and operating system, where known.
fn machine(machine: &MachineInfo) -> String {
    let parts = [
        machine.cores.map(|cores| format!("{cores} cores")),
        machine.processor.clone(),
        machine.memory_bytes.map(|bytes| format!("{:.0} GiB", bytes as f64 / f64::from(1 << 30))),
        Some(format!("{} {}", machine.os, machine.arch)),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn throughput(report: &BenchReport) -> Vec<SummaryBlock> {
    let run = &report.configuration;
    if run.load == "probes" {
        return Vec::new();
    }
    let target = run.rate.map(|rate| format!(" (target {})", grouped(rate.into())));
    let rate = grouped_rate(report.ops_per_s);
    let mut lines = vec![format!("{rate} operations per second{}", target.unwrap_or_default())];
    if let Some(schedule) = &report.schedule {
        lines.push(format!(
            "schedule: send delay p99 {} ms, at most {} outstanding, {} of {} arrivals skipped",
            schedule.slip_ms.map_or("-".to_owned(), |slip| milliseconds(slip.p99)),
            grouped(schedule.outstanding_max as u64),
            grouped(schedule.skipped),
            grouped(schedule.arrivals),
        ));
    }
    if report.context_reads > 0 {
        lines.push(format!(
            "context reads: {} (made by writers, not counted above)",
            grouped(report.context_reads)
        ));
    }
    let failures = [
        ("failed reads", &report.reads.errors),
        ("failed writes", &report.writes.errors),
        ("effects of failed writes", &report.failed_write_effects),
    ];
    for (label, counts) in failures.into_iter().filter(|(_, counts)| !counts.is_empty()) {
        lines.push(format!("{label}: {}", list(counts)));
    }
    let table = SummaryBlock::Table(SummaryTable::new(OPERATION_HEADINGS, operations(report)));
    [table].into_iter().chain(lines.into_iter().map(SummaryBlock::Text)).collect()
}

/// The column headings for [`operations`].
const OPERATION_HEADINGS: [&str; 9] =
    ["", "ops/s", "count", "failed", "p50 ms", "p90", "p99", "p99.9", "max"];

/// Returns one row per operation type in the workload. An open loop adds a row with the service
/// time.
fn operations(report: &BenchReport) -> Vec<[String; 9]> {
    let run = &report.configuration;
    let kinds = [
        ("reads", Some(&report.reads).filter(|_| run.read_ratio > 0.0)),
        ("writes", Some(&report.writes).filter(|_| run.read_ratio < 1.0)),
        ("read-modify-writes", report.read_modify_writes.as_ref()),
    ];
    let row = |[name, per_s, count, failed]: [String; 4], latency: Option<Latency>| {
        let [p50, p90, p99, p99_9, max] = match latency {
            None => [(); 5].map(|()| "-".to_owned()),
            Some(stats) => {
                [stats.p50, stats.p90, stats.p99, stats.p99_9, stats.max].map(milliseconds)
            }
        };
        [name, per_s, count, failed, p50, p90, p99, p99_9, max]
    };
    let rows = |(name, operations): (&str, &Operations)| {
        let counts = [
            name.into(),
            grouped_rate(operations.per_s),
            grouped(operations.count),
            grouped(operations.failed),
        ];
        let service_label = ["  service time", "", "", ""].map(str::to_owned);
        let service = operations.service_ms.map(|service| row(service_label, Some(service)));
        [Some(row(counts, operations.latency_ms)), service].into_iter().flatten()
    };
    kinds
        .into_iter()
        .filter_map(|(name, operations)| Some((name, operations?)))
        .flat_map(rows)
        .collect()
}

fn list(counts: &BTreeMap<String, u64>) -> String {
    let text: Vec<String> =
        counts.iter().map(|(name, count)| format!("{name} {}", grouped(*count))).collect();
    text.join(", ")
}

fn consistency(report: &BenchReport) -> Vec<SummaryBlock> {
    let mut lines: Vec<String> = report.transfers.iter().flat_map(transfers).collect();
    let is_measured = !matches!(
        report.configuration.workload,
        Some(Workload::E | Workload::Mget | Workload::Transfers)
    );
    if report.reads.count > 0 && is_measured {
        lines.push(stale_reads(&report.staleness));
        lines.extend(report.bounded.iter().flat_map(datacenters::bounded));
        lines.extend(sessions(&report.sessions));
    }
    if report.reads_missing > 0 {
        lines.push(format!("missing: {} reads found no value", grouped(report.reads_missing)));
    }
    if report.siblings.reads > 0 {
        lines.push(format!(
            "siblings: {} reads returned several values; mean {:.2} values per non-empty \
                 read ({})",
            grouped(report.siblings.reads),
            report.siblings.values_mean.unwrap_or_default(),
            siblings(&report.siblings.reads_by_values),
        ));
    }
    lines.extend(
        report
            .durability_check
            .iter()
            .filter(|result| result.settled_s.is_some())
            .map(fresh::durability_check),
    );
    let headings = ["time since last ack", "reads", "stale", "fresh %"];
    let table = SummaryBlock::Table(SummaryTable::new(headings, freshness_rows(&report.staleness)));
    lines.into_iter().map(SummaryBlock::Text).chain([table]).collect()
}

fn transfers(result: &Transfers) -> [String; 3] {
    let Transfers { acknowledged, unknown, counted, snapshots, wrong, sum, expected } = result;
    [
        format!(
            "transfers: {acknowledged} acknowledged, {unknown} with unknown outcome, {counted} \
             applied"
        ),
        format!("snapshots with a wrong total: {} of {snapshots}", wrong.len()),
        format!("final total: {sum}, expected {expected}"),
    ]
}

/// Formats the number of reads by sibling count: "2: 14, 3: 1".
fn siblings(reads_by_values: &BTreeMap<u64, u64>) -> String {
    let several = reads_by_values.iter().filter(|(values, _)| **values > 1);
    let text: Vec<String> =
        several.map(|(values, reads)| format!("{values}: {}", grouped(*reads))).collect();
    text.join(", ")
}

/// Describes the session guarantees. Omits the read guarantees if none was checked, and the write
/// guarantees unless one was violated.
fn sessions(stats: &Sessions) -> impl Iterator<Item = String> {
    let describe = |operations, guarantee, violations: Violations| match violations.checked {
        0 => format!("{guarantee} was not exercised"),
        checked => format!(
            "{} of {} {operations} ({} %) violated {guarantee}",
            grouped(violations.violated),
            grouped(checked),
            percent(violations.violated as f64 / checked as f64),
        ),
    };
    let Sessions { count, keys_remembered: _, read_your_writes, monotonic_reads, .. } = *stats;
    let reads = (read_your_writes.checked + monotonic_reads.checked > 0).then(|| {
        format!(
            "{} sessions: {}, {}",
            grouped(count.into()),
            describe("reads", "read-your-writes", read_your_writes),
            describe("reads", "monotonic reads", monotonic_reads),
        )
    });
    let Sessions { monotonic_writes, writes_follow_reads, .. } = *stats;
    let writes = (monotonic_writes.violated + writes_follow_reads.violated > 0).then(|| {
        format!(
            "{} sessions: {}, {}; values that were not superseded remain as siblings",
            grouped(count.into()),
            describe("writes", "monotonic writes", monotonic_writes),
            describe("writes", "writes-follow-reads", writes_follow_reads),
        )
    });
    reads.into_iter().chain(writes)
}

/// Returns P(fresh | time since the latest ack) in four rows per decade, with one row for
/// everything after the last stale read. Returns no rows if no read was stale.
fn freshness_rows(staleness: &Staleness) -> Vec<[String; 4]> {
    let mut buckets = FreshAfter::merge_pairs(&staleness.by_time_since_ack);
    let Some(last_stale) = buckets.iter().rposition(|bucket| bucket.fresh < bucket.reads) else {
        return Vec::new();
    };
    let fresh_again = buckets.split_off(last_stale + 1);
    buckets.extend(fresh_again.into_iter().reduce(|first, next| FreshAfter {
        t_to_us: None,
        reads: first.reads + next.reads,
        fresh: first.fresh + next.fresh,
        ..first
    }));
    buckets.into_iter().map(|bucket| freshness_row(&bucket)).collect()
}

fn freshness_row(bucket: &FreshAfter) -> [String; 4] {
    let FreshAfter { t_from_us, t_to_us, reads, fresh } = *bucket;
    let span = match t_to_us {
        Some(to) => format!("{} to {}", time(t_from_us), time(to)),
        None => format!("{} or more", time(t_from_us)),
    };
    [span, grouped(reads), grouped(reads - fresh), fresh_percent(reads, fresh)]
}

fn stale_reads(staleness: &Staleness) -> String {
    let Some(share) = staleness.share else {
        return "staleness: no read could be checked".to_owned();
    };
    let mut text = format!(
        "staleness: {} of {} reads missed an acknowledged write ({} %)",
        grouped(staleness.stale),
        grouped(staleness.checked),
        percent(share),
    );
    if let (0, Some(first)) = (staleness.stale, staleness.by_time_since_ack.first()) {
        text += &format!(
            "; the earliest read was sent within {} of the ack",
            first.t_to_us.map_or("an unbounded time".to_owned(), time)
        );
    }
    if let Some(mean) = staleness.behind_mean {
        text += &format!(
            "; missed writes per stale read: mean {mean:.2}, max {}",
            staleness.behind_max
        );
    }
    if let Some((age, window)) = staleness.out_of_date_ms.zip(staleness.window_ms) {
        text += &format!(
            "; age of stale data: p50 {} ms, max {} ms; inconsistency window of {} missed writes: \
             p50 {} ms",
            milliseconds(age.p50),
            milliseconds(age.max),
            grouped(staleness.writes_missed),
            milliseconds(window.p50),
        );
    }
    if staleness.behind_at_least {
        text += &format!(
            " (missed counts are lower bounds: only {} writes per key are tracked)",
            staleness.remembered
        );
    }
    if !staleness.exact {
        text += "; there may be more stale reads, because too many writes were concurrent to track";
    }
    if staleness.unchecked > 0 {
        text += &format!("; {} reads could not be checked", grouped(staleness.unchecked));
    }
    text
}

/// Describes the contention in a strong bucket. Returns `None` for other buckets.
fn conflicts(report: &BenchReport) -> Option<String> {
    let counts = report.conflicts?;
    let read_modify_writes = report.read_modify_writes.as_ref();
    let read_modify_writes =
        read_modify_writes.map_or(0, |it| it.count + it.failed + counts.conditions_not_met);
    let kinds = [
        (
            "read-modify-writes had no effect because the key changed after their read",
            counts.conditions_not_met,
            read_modify_writes,
        ),
        (
            "writes were retried because of a competing coordinator",
            counts.writes_retried,
            report.writes.count,
        ),
        (
            "reads needed an extra round trip because a write was in progress",
            counts.reads_prolonged,
            report.reads.count,
        ),
    ];
    let parts: Vec<String> = (kinds.into_iter().filter(|(_, count, _)| *count > 0))
        .map(|(label, count, total)| format!("{} of {} {label}", grouped(count), grouped(total)))
        .collect();
    Some(format!("conflicts: {}", if parts.is_empty() { "none".into() } else { parts.join("; ") }))
}

fn resources(report: &BenchReport) -> Vec<SummaryBlock> {
    let mut lines = nodes(&report.nodes);
    let generator = &report.load_generator;
    lines.push(match (generator.cpu_cores, generator.cpu_us_per_op) {
        (Some(cores), Some(micros)) => {
            format!("load generator: {cores:.2} cores, {micros:.0} µs CPU per operation")
        }
        (Some(cores), None) => format!("load generator: {cores:.2} cores"),
        (None, _) => "load generator: n/a cores".to_owned(),
    });
    let number = |value: Option<f64>| value.map_or("n/a".to_owned(), |value| value.to_string());
    let rows = report.nodes.each.iter().map(|node| {
        [
            node.node.clone(),
            number(node.cpu_us_per_op),
            number(node.cpu_cores),
            grouped(node.reads),
            grouped(node.writes),
            grouped(node.hedges),
            grouped(node.repaired),
            node.hints.to_string(),
        ]
    });
    let headings = [
        "",
        "CPU µs per op",
        "cores",
        "reads",
        "writes",
        "hedged reads",
        "read repairs",
        "hints added",
    ];
    let table = SummaryBlock::Details(SummaryTable::new(headings, rows.collect()));
    lines.into_iter().map(SummaryBlock::Text).chain([table]).collect()
}

/// Describes the resource usage of the nodes.
fn nodes(usage: &NodesUsage) -> Vec<String> {
    let mut text = Vec::new();
    if let Some(all) = usage.cpu_us_per_op {
        let each: Vec<String> = (usage.each.iter())
            .filter_map(|node| Some(format!("{} {:.0}", node.node, node.cpu_us_per_op?)))
            .collect();
        text.push(format!("nodes: {all:.0} µs CPU per operation ({})", each.join(", ")));
    }
    let sum = |count: fn(&NodeUse) -> u64| usage.each.iter().map(count).sum::<u64>();
    let hints: i64 = usage.each.iter().map(|node| node.hints).sum();
    let done: Vec<String> = [
        (sum(|node| node.hedges), "speculative (hedged) reads"),
        (sum(|node| node.repaired), "read repairs"),
        (hints.unsigned_abs(), if hints < 0 { "fewer hints stored" } else { "more hints stored" }),
        (sum(|node| node.hints_refused), "hints refused"),
    ]
    .into_iter()
    .filter(|(count, _)| *count > 0)
    .map(|(count, label)| format!("{} {label}", grouped(count)))
    .collect();
    if !done.is_empty() {
        text.push(format!("nodes: {}", done.join(", ")));
    }
    text
}
