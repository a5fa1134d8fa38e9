//! Prints reports: a summary for the terminal, `name<TAB>value` lines, or JSON.

use atoll_bench::{BenchReport, Latency, ReportSummary, SummaryBlock, SummaryTable, SweepReport};

use crate::output::{self, OutputFormat};

/// Prints the report of a run.
pub fn report(report: &BenchReport, format: OutputFormat) {
    match format {
        OutputFormat::Json => output::json(report),
        OutputFormat::Table => summary(&ReportSummary::from_run(report)),
        OutputFormat::Plain => plain(report),
    }
}

/// Prints the report of a sweep. The plain format has only the rows of its tables.
pub fn sweep(report: &SweepReport, format: OutputFormat) {
    match format {
        OutputFormat::Json => output::json(report),
        OutputFormat::Table => summary(&ReportSummary::from_sweep(report)),
        OutputFormat::Plain => {
            for block in
                ReportSummary::from_sweep(report).sections.iter().flat_map(|(_, blocks)| blocks)
            {
                if let SummaryBlock::Table(table) = block {
                    output::rows(format, &[], &table.rows);
                }
            }
        }
    }
}

fn summary(summary: &ReportSummary) {
    println!("{}", summary.settings.join("\n"));
    for warning in &summary.warnings {
        println!("\x1b[1;33mnote\x1b[0m: {warning}");
    }
    for (_, blocks) in &summary.sections {
        println!();
        for block in blocks {
            match block {
                SummaryBlock::Text(text) => println!("{text}"),
                SummaryBlock::TextChart(lines) => println!("{}", lines.join("\n")),
                SummaryBlock::Table(SummaryTable { headings, rows }) => {
                    let headings: Vec<&str> = headings.iter().map(String::as_str).collect();
                    output::rows(OutputFormat::Table, &headings, rows);
                }
                SummaryBlock::Details(_) => {}
            }
        }
    }
}

/// Prints the report as `name<TAB>value` lines, with `n/a` for values that were not measured.
fn plain(report: &BenchReport) {
    let number = |value: Option<f64>| value.map_or("n/a".to_owned(), |value| value.to_string());
    let mut rows = Vec::new();
    let mut row = |name: &str, value: &dyn ToString| {
        rows.push(vec![name.to_owned(), value.to_string()]);
    };
    row("load", &report.configuration.load);
    row("seconds", &report.seconds);
    row("ops_per_s", &report.ops_per_s);
    for (name, operations) in [("reads", &report.reads), ("writes", &report.writes)] {
        let latency = |select: fn(Latency) -> f64| number(operations.latency_ms.map(select));
        row(&format!("{name}.count"), &operations.count);
        row(&format!("{name}.per_s"), &operations.per_s);
        row(&format!("{name}.failed"), &operations.failed);
        row(&format!("{name}.p50_ms"), &latency(|percentiles| percentiles.p50));
        row(&format!("{name}.p90_ms"), &latency(|percentiles| percentiles.p90));
        row(&format!("{name}.p99_ms"), &latency(|percentiles| percentiles.p99));
        row(&format!("{name}.p99_9_ms"), &latency(|percentiles| percentiles.p99_9));
        row(&format!("{name}.max_ms"), &latency(|percentiles| percentiles.max));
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
    for (name, counts) in [
        ("read_your_writes", sessions.read_your_writes),
        ("monotonic_reads", sessions.monotonic_reads),
        ("monotonic_writes", sessions.monotonic_writes),
        ("writes_follow_reads", sessions.writes_follow_reads),
    ] {
        row(&format!("{name}.checked"), &counts.checked);
        row(&format!("{name}.violated"), &counts.violated);
    }
    for probed in report.probes.iter().flat_map(|probes| &probes.after) {
        row(&format!("probes.{}_us.reads", probed.t_us), &probed.reads);
        row(&format!("probes.{}_us.fresh", probed.t_us), &probed.fresh);
    }
    if let Some(prediction) = &report.prediction {
        for point in &prediction.after {
            row(&format!("expected.{}_us.fresh", point.t_us), &point.fresh);
        }
        row("expected.read_p99_ms", &prediction.read_p99_ms);
        row("expected.write_p99_ms", &prediction.write_p99_ms);
        if let Some(points) = prediction.rms_error_points {
            row("expected.rms_error_points", &points);
        }
    }
    if let Some(conflicts) = &report.conflicts {
        row("conflicts.conditions_not_met", &conflicts.conditions_not_met);
        row("conflicts.writes_retried", &conflicts.writes_retried);
        row("conflicts.reads_prolonged", &conflicts.reads_prolonged);
    }
    if let Some(transfers) = &report.transfers {
        row("transfers.acknowledged", &transfers.acknowledged);
        row("transfers.sum", &transfers.sum);
        row("transfers.expected", &transfers.expected);
    }
    if let Some(results) = &report.datacenters {
        row("datacenters.local_read_share", &number(results.local_read_share));
        row("datacenters.local_write_share", &number(results.local_write_share));
        row("wan.bytes_per_write", &number(results.wan.bytes_per_write));
        row("wan.copies_per_write", &number(results.wan.copies_per_write));
        for pair in &results.pairs {
            let name = format!("pairs.{}.{}", pair.from, pair.read_from);
            row(&format!("{name}.stale_share"), &pair.stale_share);
            let oldest = pair.out_of_date_ms.map(|age| age.max);
            row(&format!("{name}.out_of_date_max_ms"), &number(oldest));
        }
    }
    if let Some(bounded) = &report.bounded {
        row("bounded.one_replica_share", &number(bounded.one_replica_share));
        row("bounded.proven_age_p99_ms", &number(bounded.proven_age_ms.map(|age| age.p99)));
        row("bounded.checked", &bounded.checked);
        row("bounded.too_stale", &bounded.too_stale);
    }
    let stale = &report.staleness;
    row("reads.missing", &report.reads_missing);
    row("reads.siblings", &report.siblings.reads);
    row("stale.checked", &stale.checked);
    row("stale.reads", &stale.stale);
    row("stale.share", &number(stale.share));
    row("stale.behind_mean", &number(stale.behind_mean));
    row("stale.behind_max", &stale.behind_max);
    row("stale.out_of_date_p50_ms", &number(stale.out_of_date_ms.map(|age| age.p50)));
    row("stale.window_p99_ms", &number(stale.window_ms.map(|window| window.p99)));
    row("nodes.cpu_us_per_op", &number(report.nodes.cpu_us_per_op));
    row("nodes.unreachable", &report.nodes.unreachable.len());
    row("load_generator.cpu_cores", &number(report.load_generator.cpu_cores));
    row("load_generator.cpu_us_per_op", &number(report.load_generator.cpu_us_per_op));
    output::rows(OutputFormat::Plain, &[], &rows);
}
