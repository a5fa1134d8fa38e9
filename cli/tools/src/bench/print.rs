//! The report of `atoll bench run` as text: a table for people, `name<TAB>value` lines for programs.

use std::collections::BTreeMap;

use atoll_bench::{
    Arrivals, Configuration, FreshAfter, KindsReport, Latency, Line, NodeUse, Nodes, Report,
    Sessions, Staleness, Violations,
    format::{
        OPERATIONS, conflicts, fresh_percent, grouped, grouped_rate, machine, milliseconds, mix,
        operations, percent, popularity, quorum, sizes, time,
    },
};

use crate::output::{self, Format};

mod fresh;
pub mod sweep;
mod time_line;

/// The report in the form that was asked for.
pub fn report(report: &Report, format: Format) {
    match format {
        Format::Json => output::json(report),
        Format::Table => table(report),
        Format::Plain => plain(report),
    }
}

/// The report for people: what was run, the table, then one sentence per finding.
fn table(report: &Report) {
    let (run, cluster) = (&report.configuration, &report.cluster);
    println!("\x1b[1m{} nodes\x1b[0m   {}   {}", cluster.nodes, quorum(run), work(run));
    println!("{}", form(report));
    println!(
        "{} connection{} per node, measured for {:.1} s{}",
        run.connections,
        if run.connections == 1 { "" } else { "s" },
        report.seconds,
        if report.interrupted { ", then interrupted" } else { "" },
    );
    println!("{}\n", machine(&report.machine));
    if let (true, Some(probes)) = (run.load == "probes", &report.probes) {
        findings(report).iter().for_each(|finding| println!("{finding}"));
        return fresh::probes(probes, report.prediction.as_ref());
    }
    let rows: Vec<Vec<String>> = operations(report).into_iter().map(Vec::from).collect();
    output::rows(Format::Table, &OPERATIONS, &rows);
    match run.rate {
        None => println!("\n{} operations per second", grouped_rate(report.ops_per_s)),
        Some(rate) => println!(
            "\n{} operations per second, of {} that arrived",
            grouped_rate(report.ops_per_s),
            grouped(rate.into())
        ),
    }
    let time_line = time_line::time_line(report);
    if !time_line.is_empty() {
        println!("\n{}\n", time_line.join("\n"));
    }
    for finding in findings(report) {
        println!("{finding}");
    }
    if let Some(found) = &report.aftermath {
        println!("{}", fresh::aftermath(found));
    }
    let ages = ages(&report.staleness);
    if !ages.is_empty() {
        let headings = ["sent after the last ack", "reads", "stale", "fresh %"];
        println!();
        output::rows(Format::Table, &headings, &ages);
    }
    if let Some(probes) = &report.probes {
        fresh::probes(probes, report.prediction.as_ref());
    } else if let Some(expected) = &report.prediction {
        println!("{}", fresh::prediction(expected));
    }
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
    format!("{}   {keys} of {} bytes{inside}{popularity}", mix(run), sizes(run))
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

fn findings(report: &Report) -> Vec<String> {
    let mut said: Vec<String> = report.warnings().iter().map(|it| note(it)).collect();
    for fault in &report.faults {
        let until = fault.to_s.map_or("the end".to_owned(), |to| format!("{to:.1} s"));
        let agreed = fault.agreement.map_or(String::new(), |agreement| format!("; {agreement}"));
        said.push(format!("fault: {}, from {:.1} s to {until}{agreed}", fault.what, fault.from_s));
    }
    if let Some(schedule) = &report.schedule {
        said.push(format!(
            "schedule: sent {} ms late at p99, at most {} outstanding, {} of {} arrivals skipped",
            schedule.slip_ms.map_or("-".to_owned(), |slip| milliseconds(slip.p99)),
            grouped(schedule.outstanding_max as u64),
            grouped(schedule.skipped),
            grouped(schedule.arrivals),
        ));
    }
    if report.reads.count > 0 {
        said.push(staleness(&report.staleness));
        said.extend(sessions(&report.sessions));
    }
    if report.reads_missing > 0 {
        said.push(format!("missing: {} reads found no value", grouped(report.reads_missing)));
    }
    if report.siblings.reads > 0 {
        said.push(format!(
            "siblings: {} reads found several values, {:.2} on average over all that found any ({})",
            grouped(report.siblings.reads),
            report.siblings.values_mean.unwrap_or_default(),
            siblings(&report.siblings.reads_by_values),
        ));
    }
    said.extend(conflicts_line(report));
    if report.context_reads > 0 {
        said.push(format!(
            "besides: {} reads by writers that needed a context, counted nowhere above",
            grouped(report.context_reads)
        ));
    }
    for (what, operations) in [("reads", &report.reads), ("writes", &report.writes)] {
        if operations.failed > 0 {
            said.push(format!("failed {what}: {}", list(&operations.errors)));
        }
    }
    if report.writes.failed > 0 {
        said.push(format!("failed writes left behind: {}", list(&report.failed_writes_left)));
    }
    said.extend(nodes(&report.nodes));
    let generator = &report.load_generator;
    said.push(match (generator.cpu_cores, generator.cpu_us_per_op) {
        (Some(cores), Some(micros)) => {
            format!("load generator: {cores:.2} cores, {micros:.0} µs CPU per operation")
        }
        (Some(cores), None) => format!("load generator: {cores:.2} cores"),
        (None, _) => "load generator: n/a cores".to_owned(),
    });
    said
}

/// Whatever happened, or that nothing did. Nothing of buckets that are not strong.
fn conflicts_line(report: &Report) -> Option<String> {
    report.conflicts?;
    let happened = conflicts(report).into_iter().filter(|[_, count, _]| count != "0");
    let said: Vec<String> =
        happened.map(|[what, count, of]| format!("{count} of {of} {what}")).collect();
    Some(format!("conflicts: {}", if said.is_empty() { "none".into() } else { said.join("; ") }))
}

/// "2: 14, 3: 1", the rarest last.
fn siblings(reads_by_values: &BTreeMap<u64, u64>) -> String {
    let several = reads_by_values.iter().filter(|(values, _)| **values > 1);
    let said: Vec<String> =
        several.map(|(values, reads)| format!("{values}: {}", grouped(*reads))).collect();
    said.join(", ")
}

fn note(it: &str) -> String {
    format!("\x1b[1;33mnote\x1b[0m: {it}")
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

/// P(fresh | time since the newest ack) in four rows per decade; behind the last stale read everything is one row.
/// Nothing if no read was stale.
fn ages(found: &Staleness) -> Vec<Vec<String>> {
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

fn age(bucket: &FreshAfter) -> Vec<String> {
    let FreshAfter { t_from_us, t_to_us, reads, fresh } = *bucket;
    let span = match t_to_us {
        Some(to) => format!("{} to {}", time(t_from_us), time(to)),
        None => format!("{} and more", time(t_from_us)),
    };
    vec![span, grouped(reads), grouped(reads - fresh), fresh_percent(reads, fresh)]
}

fn staleness(found: &Staleness) -> String {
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

/// What values that merge cost.
pub fn kinds(report: &KindsReport, format: Format) {
    for (lines, unit) in [(&report.changes, "CHANGES/S"), (&report.reads, "KEYS/S")] {
        let row = |line: &Line| {
            let ms = |micros: u64| format!("{:.2}", micros as f64 / 1000.0);
            vec![
                line.what.to_owned(),
                format!("{:.0}", line.per_second),
                format!("{:.0} to {:.0}", line.range.0, line.range.1),
                format!("{:.0} %", 100.0 * line.share),
                ms(line.p50_micros),
                ms(line.p99_micros),
                line.failed.to_string(),
            ]
        };
        let rows: Vec<Vec<String>> = lines.iter().map(row).collect();
        output::rows(format, &["", unit, "SLICES", "SHARE", "P50 MS", "P99", "FAILED"], &rows);
    }
}

/// The report as `name<TAB>value` lines; what was not measured is `n/a`.
fn plain(report: &Report) {
    let number = |value: Option<f64>| value.map_or("n/a".to_owned(), |value| value.to_string());
    let mut rows = Vec::new();
    let mut row = |name: &str, value: &dyn ToString| {
        rows.push(vec![name.to_owned(), value.to_string()]);
    };
    row("load", &report.configuration.load);
    row("seconds", &report.seconds);
    row("ops_per_s", &report.ops_per_s);
    for (name, operations) in [("reads", &report.reads), ("writes", &report.writes)] {
        let latency = |of: fn(Latency) -> f64| number(operations.latency_ms.map(of));
        row(&format!("{name}.count"), &operations.count);
        row(&format!("{name}.per_s"), &operations.per_s);
        row(&format!("{name}.failed"), &operations.failed);
        row(&format!("{name}.p50_ms"), &latency(|it| it.p50));
        row(&format!("{name}.p90_ms"), &latency(|it| it.p90));
        row(&format!("{name}.p99_ms"), &latency(|it| it.p99));
        row(&format!("{name}.p99_9_ms"), &latency(|it| it.p99_9));
        row(&format!("{name}.max_ms"), &latency(|it| it.max));
        if let Some(service) = operations.service_ms {
            row(&format!("{name}.service_p50_ms"), &service.p50);
            row(&format!("{name}.service_p99_ms"), &service.p99);
            row(&format!("{name}.service_p99_9_ms"), &service.p99_9);
        }
    }
    if let Some(schedule) = &report.schedule {
        row("schedule.rate", &number(report.configuration.rate.map(f64::from)));
        row("schedule.arrivals", &schedule.arrivals);
        row("schedule.skipped", &schedule.skipped);
        row("schedule.outstanding_max", &schedule.outstanding_max);
        row("schedule.slip_p99_ms", &number(schedule.slip_ms.map(|slip| slip.p99)));
    }
    let sessions = &report.sessions;
    for (name, found) in [
        ("read_your_writes", sessions.read_your_writes),
        ("monotonic_reads", sessions.monotonic_reads),
        ("monotonic_writes", sessions.monotonic_writes),
        ("writes_follow_reads", sessions.writes_follow_reads),
    ] {
        row(&format!("{name}.at_stake"), &found.at_stake);
        row(&format!("{name}.violated"), &found.violated);
    }
    for probed in report.probes.iter().flat_map(|probes| &probes.after) {
        row(&format!("probes.{}_us.reads", probed.t_us), &probed.reads);
        row(&format!("probes.{}_us.fresh", probed.t_us), &probed.fresh);
    }
    if let Some(expected) = &report.prediction {
        for at in &expected.after {
            row(&format!("expected.{}_us.fresh", at.t_us), &at.fresh);
        }
        row("expected.read_p99_ms", &expected.read_p99_ms);
        row("expected.write_p99_ms", &expected.write_p99_ms);
        if let Some(points) = expected.rms_error_points {
            row("expected.rms_error_points", &points);
        }
    }
    if let Some(found) = &report.conflicts {
        row("conflicts.conditions_not_met", &found.conditions_not_met);
        row("conflicts.writes_begun_again", &found.writes_begun_again);
        row("conflicts.reads_prolonged", &found.reads_prolonged);
    }
    let stale = &report.staleness;
    row("reads.missing", &report.reads_missing);
    row("reads.siblings", &report.siblings.reads);
    row("stale.judged", &stale.judged);
    row("stale.reads", &stale.stale);
    row("stale.share", &number(stale.share));
    row("stale.behind_mean", &number(stale.behind_mean));
    row("stale.behind_max", &stale.behind_max);
    row("stale.out_of_date_p50_ms", &number(stale.out_of_date_ms.map(|age| age.p50)));
    row("stale.window_p99_ms", &number(stale.window_ms.map(|window| window.p99)));
    row("nodes.cpu_us_per_op", &number(report.nodes.cpu_us_per_op));
    row("nodes.silent", &report.nodes.silent.len());
    row("load_generator.cpu_cores", &number(report.load_generator.cpu_cores));
    row("load_generator.cpu_us_per_op", &number(report.load_generator.cpu_us_per_op));
    output::rows(Format::Plain, &[], &rows);
}

fn list(counts: &BTreeMap<String, u64>) -> String {
    let said: Vec<String> =
        counts.iter().map(|(name, count)| format!("{name} {}", grouped(*count))).collect();
    said.join(", ")
}
