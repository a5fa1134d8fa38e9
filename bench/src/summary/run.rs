//! The summary of a run.

use std::collections::BTreeMap;

use super::{Block, Summary, Table, fresh, non_empty, time_line::time_line};
use crate::{
    Arrivals, Configuration, Distribution, FreshAfter, Latency, Machine, NodeUse, Nodes,
    Operations, Probed, Report, Sessions, Staleness, Transfers, Violations, Workload,
    format::{fresh_percent, grouped, grouped_rate, milliseconds, percent, time},
    load::typed::MULTI_GET_KEYS,
    report::round,
};

impl Summary {
    /// Summarizes a run.
    pub fn of_run(report: &Report) -> Summary {
        let mut course = vec![Block::TextChart(time_line(report))];
        course.extend(report.faults.iter().map(|fault| Block::Text(format!("fault: {fault}"))));
        Summary {
            headline: headline(report),
            key_figures: key_figures(report),
            settings: settings(report),
            warnings: warnings(report),
            sections: non_empty([
                ("Operations", throughput(report)),
                ("Time line", course),
                ("Consistency", consistency(report)),
                ("Probes and prediction", fresh::blocks(report)),
                ("Conflicts", conflicts(report).into_iter().map(Block::Text).collect()),
                ("Resource use", resources(report)),
            ]),
        }
    }
}

fn headline(report: &Report) -> String {
    let found = &report.staleness;
    let (judged, stale) = match &report.probes {
        // a run may consist of probes alone
        Some(probes) if found.judged == 0 => {
            let sum = |of: fn(&Probed) -> u64| probes.after.iter().map(of).sum::<u64>();
            (sum(|it| it.reads), sum(|it| it.reads - it.fresh))
        }
        _ => (found.judged, found.stale),
    };
    if report.reads.count + report.writes.count + judged == 0 {
        return "Nothing succeeded".into();
    }
    match (judged, stale) {
        (0, _) => format!("{} operations per second", grouped_rate(report.ops_per_s)),
        (judged, 0) => format!("None of {} reads was stale", grouped(judged)),
        (judged, stale) if stale * 2 > judged => {
            format!("{} % of the reads were stale", percent(stale as f64 / judged as f64))
        }
        (judged, stale) => {
            let one_in = (judged as f64 / stale as f64).round() as u64;
            format!("1 read in {} was stale", grouped(one_in))
        }
    }
}

fn key_figures(report: &Report) -> Vec<(&'static str, String)> {
    let p99 = |operations: &Operations| {
        operations.latency_ms.map(|it| format!("{} ms", milliseconds(it.p99)))
    };
    let figures = [
        ("operations per second", (report.ops_per_s > 0.0).then(|| grouped_rate(report.ops_per_s))),
        ("reads, 99 % within", p99(&report.reads)),
        ("writes, 99 % within", p99(&report.writes)),
        ("stale reads", report.staleness.share.map(|share| format!("{} %", percent(share)))),
    ];
    figures.into_iter().filter_map(|(label, value)| Some((label, value?))).collect()
}

fn warnings(report: &Report) -> Vec<String> {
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
            "{} operations failed ({} %) and are in no latency",
            grouped(failed),
            percent(failed as f64 / all as f64)
        ));
    }
    warnings
        .extend(report.aftermath.iter().filter(|it| it.settled_s.is_none()).map(fresh::aftermath));
    warnings
}

fn settings(report: &Report) -> Vec<String> {
    let run = &report.configuration;
    vec![
        format!("{} nodes   {}   {}", report.cluster.nodes, quorum(run), work(run)),
        form(report),
        format!(
            "{} connection{} per node, measured for {:.1} s after {} s of warm-up, seed {}",
            run.connections,
            if run.connections == 1 { "" } else { "s" },
            report.seconds,
            run.warmup_s,
            run.seed,
        ),
        machine(&report.machine),
    ]
}

/// What is read and written. Probes have keys of their own.
fn work(run: &Configuration) -> String {
    if run.load == "probes" {
        return format!("values of {} bytes", sizes(run));
    }
    let keys = match run.keys {
        1 => "1 key".to_owned(),
        keys => format!("{} keys", grouped(keys.into())),
    };
    let inside = run.bucket.as_ref().map_or(String::new(), |name| format!(" in `{name}`"));
    let popularity = match run.keys {
        1 => String::new(),
        _ => format!(", {}", popularity(run.distribution)),
    };
    let bytes = match run.workload {
        Some(Workload::Counter | Workload::Set | Workload::Transfers) => String::new(),
        _ => format!(" of {} bytes", sizes(run)),
    };
    format!("{}   {keys}{bytes}{inside}{popularity}", mix(run))
}

/// What kind of load it was, and what its latencies leave out.
fn form(report: &Report) -> String {
    let run = &report.configuration;
    if let (true, Some(probes)) = (run.load == "probes", &report.probes) {
        let per_s = probes.writes as f64 / report.seconds;
        return format!(
            "no load but {} probes per second: a write, and a read at a chosen time after its ack",
            grouped_rate(per_s)
        );
    }
    match (run.rate.zip(run.arrivals), run.concurrency) {
        (Some((rate, arrivals)), _) => format!(
            "open loop, {} operations per second {}: latency counts from the moment one should be sent",
            grouped(rate.into()),
            match arrivals {
                Arrivals::Poisson => "in Poisson arrivals",
                Arrivals::Uniform => "at equal distances",
            },
        ),
        (None, concurrency) => format!(
            "closed loop, {} at a time{}: latency excludes waiting to be sent; use --rate N to include it",
            grouped(concurrency.unwrap_or_default().into()),
            if run.concurrency_is_default { " (nobody chose; -c changes it)" } else { "" },
        ),
    }
}

/// What is done how often, and the name that YCSB has for all of it.
fn mix(run: &Configuration) -> String {
    let update_ratio = 1.0 - run.read_ratio - run.insert_ratio - run.rmw_ratio;
    let parts = [
        (run.read_ratio, "reads"),
        (update_ratio, "updates"),
        (run.insert_ratio, "inserts"),
        (run.rmw_ratio, "read-modify-writes"),
    ];
    let parts = parts.into_iter().filter(|(share, _)| *share > 0.000_01);
    let parts = parts.map(|(share, what)| format!("{} % {what}", round(share * 100.0, 2)));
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

/// Bytes of a value: one number, or the smallest and the largest.
fn sizes(run: &Configuration) -> String {
    let smallest = grouped(run.value_bytes as u64);
    match run.value_bytes_max {
        Some(largest) => format!("{smallest} to {}", grouped(largest as u64)),
        None => smallest,
    }
}

/// Which keys are wanted more often.
fn popularity(distribution: Distribution) -> String {
    match distribution {
        Distribution::Uniform => "all equally popular".into(),
        Distribution::Zipf => "popular by Zipf's law".into(),
        Distribution::Scrambled => "popular as in YCSB".into(),
        Distribution::Latest => "the newest most popular".into(),
        Distribution::Hotspot { ops_percent, keys_percent } => {
            format!("{keys_percent} % of which get {ops_percent} % of the operations")
        }
    }
}

/// The levels as they are written on the command line: "n=3 r=1 w=1 dw=1 strict". A strong bucket has none.
fn quorum(run: &Configuration) -> String {
    if run.strong {
        return format!("strong: {} of {} owners agree", run.w, run.n);
    }
    let owners = match run.sloppy && run.pr + run.pw > 0 {
        true => format!(" pr={} pw={}", run.pr, run.pw),
        false => String::new(), // a strict quorum consists of owners
    };
    let sloppy = if run.sloppy { "sloppy" } else { "strict" };
    format!("n={} r={} w={}{owners} dw={} {sloppy}", run.n, run.r, run.w, run.dw)
}

/// Cores, processor, memory and system, as far as they are known.
fn machine(machine: &Machine) -> String {
    let known = [
        machine.cores.map(|cores| format!("{cores} cores")),
        machine.processor.clone(),
        machine.memory_bytes.map(|bytes| format!("{:.0} GiB", bytes as f64 / f64::from(1 << 30))),
        Some(format!("{} {}", machine.os, machine.arch)),
    ];
    known.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn throughput(report: &Report) -> Vec<Block> {
    let run = &report.configuration;
    if run.load == "probes" {
        return Vec::new();
    }
    let arrived = run.rate.map(|rate| format!(", of {} that arrived", grouped(rate.into())));
    let rate = grouped_rate(report.ops_per_s);
    let mut lines = vec![format!("{rate} operations per second{}", arrived.unwrap_or_default())];
    if let Some(schedule) = &report.schedule {
        lines.push(format!(
            "schedule: sent {} ms late at p99, at most {} outstanding, {} of {} arrivals skipped",
            schedule.slip_ms.map_or("-".to_owned(), |slip| milliseconds(slip.p99)),
            grouped(schedule.outstanding_max as u64),
            grouped(schedule.skipped),
            grouped(schedule.arrivals),
        ));
    }
    if report.context_reads > 0 {
        lines.push(format!(
            "besides: {} reads by writers that needed a context, counted nowhere above",
            grouped(report.context_reads)
        ));
    }
    let failures = [
        ("failed reads", &report.reads.errors),
        ("failed writes", &report.writes.errors),
        ("failed writes left behind", &report.failed_writes_left),
    ];
    for (label, counts) in failures.into_iter().filter(|(_, counts)| !counts.is_empty()) {
        lines.push(format!("{label}: {}", list(counts)));
    }
    let table = Block::Table(Table::new(OPERATIONS, operations(report)));
    [table].into_iter().chain(lines.into_iter().map(Block::Text)).collect()
}

/// What stands above the columns of [`operations`].
const OPERATIONS: [&str; 9] =
    ["", "ops/s", "count", "failed", "p50 ms", "p90", "p99", "p99.9", "max"];

/// A row for each kind of operation that was asked for. In an open loop a second one says how long they took once sent.
fn operations(report: &Report) -> Vec<[String; 9]> {
    let run = &report.configuration;
    let kinds = [
        ("reads", Some(&report.reads).filter(|_| run.read_ratio > 0.0)),
        ("writes", Some(&report.writes).filter(|_| run.read_ratio < 1.0)),
        ("read-modify-writes", report.read_modify_writes.as_ref()),
    ];
    let row = |[name, per_s, count, failed]: [String; 4], latency: Option<Latency>| {
        let [p50, p90, p99, p99_9, max] = match latency {
            None => [(); 5].map(|()| "-".to_owned()),
            Some(it) => [it.p50, it.p90, it.p99, it.p99_9, it.max].map(milliseconds),
        };
        [name, per_s, count, failed, p50, p90, p99, p99_9, max]
    };
    let rows = |(name, it): (&str, &Operations)| {
        let counts = [name.into(), grouped_rate(it.per_s), grouped(it.count), grouped(it.failed)];
        let once_sent = ["  once sent", "", "", ""].map(str::to_owned);
        let service = it.service_ms.map(|service| row(once_sent, Some(service)));
        [Some(row(counts, it.latency_ms)), service].into_iter().flatten()
    };
    kinds.into_iter().filter_map(|(name, it)| Some((name, it?))).flat_map(rows).collect()
}

fn list(counts: &BTreeMap<String, u64>) -> String {
    let said: Vec<String> =
        counts.iter().map(|(name, count)| format!("{name} {}", grouped(*count))).collect();
    said.join(", ")
}

fn consistency(report: &Report) -> Vec<Block> {
    let mut lines: Vec<String> = report.transfers.iter().flat_map(transfers).collect();
    let is_measured =
        !matches!(report.configuration.workload, Some(Workload::Mget | Workload::Transfers));
    if report.reads.count > 0 && is_measured {
        lines.push(stale_reads(&report.staleness));
        lines.extend(sessions(&report.sessions));
    }
    if report.reads_missing > 0 {
        lines.push(format!("missing: {} reads found no value", grouped(report.reads_missing)));
    }
    if report.siblings.reads > 0 {
        lines.push(format!(
            "siblings: {} reads found several values, {:.2} on average over all that found any ({})",
            grouped(report.siblings.reads),
            report.siblings.values_mean.unwrap_or_default(),
            siblings(&report.siblings.reads_by_values),
        ));
    }
    lines.extend(report.aftermath.iter().filter(|it| it.settled_s.is_some()).map(fresh::aftermath));
    let headings = ["sent after the last ack", "reads", "stale", "fresh %"];
    let table = Block::Table(Table::new(headings, ages(&report.staleness)));
    lines.into_iter().map(Block::Text).chain([table]).collect()
}

fn transfers(found: &Transfers) -> [String; 3] {
    let Transfers { acknowledged, unknown, counted, snapshots, wrong, sum, expected } = found;
    [
        format!(
            "transfers: {acknowledged} acknowledged, {unknown} with unknown outcome, {counted} applied"
        ),
        format!("snapshots with a wrong total: {} of {snapshots}", wrong.len()),
        format!("final total: {sum}, expected {expected}"),
    ]
}

/// "2: 14, 3: 1", the rarest last.
fn siblings(reads_by_values: &BTreeMap<u64, u64>) -> String {
    let several = reads_by_values.iter().filter(|(values, _)| **values > 1);
    let said: Vec<String> =
        several.map(|(values, reads)| format!("{values}: {}", grouped(*reads))).collect();
    said.join(", ")
}

/// What single clients would have met. Nothing if no read was at stake, as when nothing is read twice; of writes only if
/// one went wrong.
fn sessions(found: &Sessions) -> impl Iterator<Item = String> {
    let of = |what, violations: Violations| match violations.at_stake {
        0 => "not at stake".to_owned(),
        at_stake => format!(
            "violated by {} of {} {what} ({} %)",
            grouped(violations.violated),
            grouped(at_stake),
            percent(violations.violated as f64 / at_stake as f64),
        ),
    };
    let Sessions { count, keys_remembered: _, read_your_writes, monotonic_reads, .. } = *found;
    let reads = (read_your_writes.at_stake + monotonic_reads.at_stake > 0).then(|| {
        format!(
            "{} sessions: read your writes {}, monotonic reads {}",
            grouped(count.into()),
            of("reads", read_your_writes),
            of("reads", monotonic_reads),
        )
    });
    let Sessions { monotonic_writes, writes_follow_reads, .. } = *found;
    let writes = (monotonic_writes.violated + writes_follow_reads.violated > 0).then(|| {
        format!(
            "{} sessions: monotonic writes {}, writes follow reads {}: what is not replaced stays as a sibling",
            grouped(count.into()),
            of("writes", monotonic_writes),
            of("writes", writes_follow_reads),
        )
    });
    reads.into_iter().chain(writes)
}

/// P(fresh | time since the newest ack) in four rows per decade; behind the last stale read everything is one row.
/// Nothing if no read was stale.
fn ages(found: &Staleness) -> Vec<[String; 4]> {
    let mut buckets = FreshAfter::in_pairs(&found.by_time_since_ack);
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
    buckets.into_iter().map(|bucket| age(&bucket)).collect()
}

fn age(bucket: &FreshAfter) -> [String; 4] {
    let FreshAfter { t_from_us, t_to_us, reads, fresh } = *bucket;
    let span = match t_to_us {
        Some(to) => format!("{} to {}", time(t_from_us), time(to)),
        None => format!("{} and more", time(t_from_us)),
    };
    [span, grouped(reads), grouped(reads - fresh), fresh_percent(reads, fresh)]
}

fn stale_reads(found: &Staleness) -> String {
    let Some(share) = found.share else {
        return "staleness: no read could be judged".to_owned();
    };
    let mut said = format!(
        "staleness: {} of {} reads missed an acknowledged write ({} %)",
        grouped(found.stale),
        grouped(found.judged),
        percent(share),
    );
    if let (0, Some(first)) = (found.stale, found.by_time_since_ack.first()) {
        said += &format!(
            ", the soonest of them sent within {} of the ack",
            first.t_to_us.map_or("ever".to_owned(), time)
        );
    }
    if let Some(mean) = found.behind_mean {
        said += &format!(", {mean:.2} behind on average, {} at most", found.behind_max);
    }
    if let Some((age, window)) = found.out_of_date_ms.zip(found.window_ms) {
        said += &format!(
            "; what they showed had been out of date for {} ms at p50, {} at most, and half of the {} missed writes were \
             last missed {} ms after their ack",
            milliseconds(age.p50),
            milliseconds(age.max),
            grouped(found.writes_missed),
            milliseconds(window.p50),
        );
    }
    if found.behind_at_least {
        said += &format!(" (or more: {} per key are remembered)", found.remembered);
    }
    if !found.exact {
        said += "; there may be more, too many writes were concurrent to remember all";
    }
    if found.unjudged > 0 {
        said += &format!("; {} could not be judged", grouped(found.unjudged));
    }
    said
}

/// Describes the contention in a strong bucket. Returns `None` for other buckets.
fn conflicts(report: &Report) -> Option<String> {
    let found = report.conflicts?;
    let rewrites = report.read_modify_writes.as_ref();
    let rewrites = rewrites.map_or(0, |it| it.count + it.failed + found.conditions_not_met);
    let kinds = [
        (
            "read-modify-writes found that the key had changed since their read, and wrote nothing",
            found.conditions_not_met,
            rewrites,
        ),
        (
            "writes took longer, because another coordinator was in the way",
            found.writes_begun_again,
            report.writes.count,
        ),
        (
            "reads took another round trip, because a change was under way",
            found.reads_prolonged,
            report.reads.count,
        ),
    ];
    let parts: Vec<String> = (kinds.into_iter().filter(|(_, count, _)| *count > 0))
        .map(|(what, count, of)| format!("{} of {} {what}", grouped(count), grouped(of)))
        .collect();
    Some(format!("conflicts: {}", if parts.is_empty() { "none".into() } else { parts.join("; ") }))
}

fn resources(report: &Report) -> Vec<Block> {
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
    let headings =
        ["", "CPU µs per op", "cores", "reads", "writes", "hedges", "read repairs", "hints more"];
    let table = Block::Details(Table::new(headings, rows.collect()));
    lines.into_iter().map(Block::Text).chain([table]).collect()
}

/// What the load cost the nodes.
fn nodes(used: &Nodes) -> Vec<String> {
    let mut said = Vec::new();
    if let Some(all) = used.cpu_us_per_op {
        let each: Vec<String> = (used.each.iter())
            .filter_map(|node| Some(format!("{} {:.0}", node.node, node.cpu_us_per_op?)))
            .collect();
        said.push(format!("nodes: {all:.0} µs CPU per operation ({})", each.join(", ")));
    }
    let sum = |count: fn(&NodeUse) -> u64| used.each.iter().map(count).sum::<u64>();
    let hints: i64 = used.each.iter().map(|node| node.hints).sum();
    let done: Vec<String> = [
        (sum(|node| node.hedges), "hedges"),
        (sum(|node| node.repaired), "read repairs"),
        (hints.unsigned_abs(), if hints < 0 { "hints fewer" } else { "hints more" }),
        (sum(|node| node.hints_refused), "hints refused"),
    ]
    .into_iter()
    .filter(|(count, _)| *count > 0)
    .map(|(count, what)| format!("{} {what}", grouped(count)))
    .collect();
    if !done.is_empty() {
        said.push(format!("nodes: {}", done.join(", ")));
    }
    said
}
