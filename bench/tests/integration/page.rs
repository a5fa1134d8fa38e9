//! Summaries and HTML pages of runs and sweeps.

use atoll_bench::{
    BenchReport, ClusterSummary, Conflicts, Distribution, FreshFrom, MachineInfo, MayFail,
    ProbeDelayStats, ReportSummary, SWEEP_SCHEMA, SweepLevels, SweepReport, SweepRow, SweepSkipped,
    SweepStaleness, SweepStep, SweepWork, page, sweep_page,
};

use crate::example::SyntheticRun;

/// A page must be small enough to send by mail.
const PAGE_BYTES_MAX: usize = 300 << 10;

/// Covers a ten-minute run with a fault, a run without stale reads, one without a timeline, and the
/// golden report. Set `ATOLL_PAGES=DIR` to save the pages for inspection.
#[test]
fn every_page_is_small_and_well_formed() {
    let ten_minutes =
        SyntheticRun { seconds: 600, per_s: 300, fault: true, ..SyntheticRun::default() }.report();
    let strict = SyntheticRun { replicas_lag_ms: 0.0, ..SyntheticRun::default() }.report();
    let mut old = SyntheticRun::default().report();
    old.time_line.clear();
    (old.probes, old.prediction) = (None, None);
    let golden = include_str!("../../golden/report.json");
    let golden = BenchReport::read(golden.as_bytes()).expect("a golden document");
    for (name, report) in
        [("minutes", ten_minutes), ("strict", strict), ("old", old), ("golden", golden)]
    {
        let page = page(&report);
        if let Some(dir) = std::env::var_os("ATOLL_PAGES") {
            let path = std::path::Path::new(&dir).join(name).with_extension("html");
            std::fs::write(path, &page).expect("a writable directory");
        }
        assert!(page.len() < PAGE_BYTES_MAX, "{name}: {} bytes", page.len());
        assert_eq!(page, atoll_bench::page(&report), "the same report is the same page");
        for wrong in ["NaN", "inf ", "<script", "http", "url("] {
            assert!(!page.contains(wrong), "{name}: {wrong}");
        }
        for tag in ["figure", "table", "svg", "details", "section", "div", "p", "g"] {
            let [open, close] = [format!("<{tag}"), format!("</{tag}>")];
            let opened =
                page.split(&open).skip(1).filter(|it| !it.starts_with(char::is_alphabetic));
            assert_eq!(opened.count(), page.matches(&close).count(), "{name}: {tag}");
        }
    }
}

#[test]
fn conflicts_are_shown_only_for_strong_buckets() {
    let mut report = SyntheticRun::default().report();
    assert!(!page(&report).contains("Conflicts"));
    let conflicts = Conflicts { conditions_not_met: 0, writes_retried: 7, reads_prolonged: 1234 };
    report.conflicts = Some(conflicts);
    (report.configuration.strong, report.configuration.bucket) = (true, Some("orders".into()));
    let page = page(&report);
    for expected in ["Conflicts", "1,234 of ", "orders", "strong: "] {
        assert!(page.contains(expected), "{expected}");
    }
    let again = BenchReport::read(serde_json::to_string(&report).expect("plain data").as_bytes());
    assert_eq!(again.expect("the report round-trips").conflicts, Some(conflicts));
}

/// A report may come from an untrusted source.
#[test]
fn report_text_cannot_inject_html() {
    let mut report = SyntheticRun { fault: true, ..SyntheticRun::default() }.report();
    let evil = "<img src=x onerror=alert(1)>\"'&";
    report.version = evil.into();
    report.command = Some(evil.into());
    report.faults[0].description = evil.into();
    report.machine.os = evil.into();
    report.reads.errors.insert(evil.into(), 1);
    report.nodes.unreachable.insert(evil.into(), evil.into());
    report.nodes.each[0].node = evil.into();
    report.prediction.as_mut().unwrap().source = evil.into();
    assert!(!page(&report).contains("<img"));
}

#[test]
fn headline_summarizes_staleness() {
    let check = |checked: u64, stale: u64, expected: &str| {
        let mut report = SyntheticRun::default().report();
        (report.staleness.checked, report.staleness.stale) = (checked, stale);
        assert_eq!(ReportSummary::from_run(&report).headline, expected);
    };
    check(120_000, 0, "None of 120,000 reads was stale");
    check(120_000, 13, "1 read in 9,231 was stale");
    check(100, 50, "1 read in 2 was stale");
    check(100, 81, "81.00 % of the reads were stale");
    let mut report = SyntheticRun::default().report();
    (report.reads.count, report.writes.count, report.staleness.checked) = (0, 0, 0);
    report.probes.as_mut().unwrap().after = vec![ProbeDelayStats::new(0, 9, 100, 90)];
    assert_eq!(ReportSummary::from_run(&report).headline, "1 read in 10 was stale");
    report.probes = None;
    assert_eq!(ReportSummary::from_run(&report).headline, "No operation succeeded");
}

#[test]
fn summary_lists_all_warnings() {
    let mut report = SyntheticRun { fault: true, ..SyntheticRun::default() }.report();
    report.interrupted = true;
    (report.ended_early, report.stalled_since_s) =
        (Some("the cluster stopped responding".into()), Some(12.0));
    report.configuration.length_s = 60.0;
    report.load_generator.warning = Some("generator saturated".into());
    let warnings = ReportSummary::from_run(&report).warnings.join("\n");
    for expected in [
        "interrupted after 20 of 60 s",
        "the cluster stopped responding",
        "no operation succeeded after 12.0 s",
        "operations failed",
        "generator saturated",
    ] {
        assert!(warnings.contains(expected), "{warnings}");
    }
}

/// Returns a sweep of all nine settings for three replicas. Larger quorums are slower and fresher.
fn sweep() -> SweepReport {
    let row = |r: u8, w: u8| {
        let stale = if r + w > 3 { 0 } else { [0, 0, 900, 120][usize::from(r + w)] / u64::from(r) };
        let knee = SweepStep {
            rate: 20_000,
            ops_per_s: 20_000.0 - 1500.0 * f64::from(r + w),
            mean_ms: 1.0,
            read_p99_ms: Some(1.5 * f64::from(r) + 0.01 * f64::from(w)),
            write_p99_ms: Some(2.5 * f64::from(w)),
            on_time: true,
        };
        SweepRow {
            n: 3,
            r,
            w,
            levels: None,
            staleness: None,
            consistency: if r + w > 3 { "strict" } else { "eventual" }.into(),
            knee,
            knee_passed: w != 3,
            fresh_at_0: Some(ProbeDelayStats::new(0, 40, 3000, 3000 - stale)),
            fresh_99_9: (r + w > 3).then_some(FreshFrom { t_us: 0, reads: 3000, certain: true }),
            may_fail: MayFail { read: Some(3 - r), write: Some(3 - w), without_loss: w - 1 },
            on_front: r + w <= 4,
            steps: vec![knee],
            overload: Vec::new(),
        }
    };
    SweepReport {
        schema: SWEEP_SCHEMA.into(),
        version: "1.2.3".into(),
        interrupted: false,
        cluster: ClusterSummary { id: "0f".repeat(16), epoch: 1, nodes: 5, replicas: 3 },
        machine: MachineInfo::detect(),
        work: SweepWork {
            keys: 10_000,
            value_bytes: 1024,
            read_ratio: 0.5,
            distribution: Distribution::Uniform,
            step_s: 3.0,
            from: Vec::new(),
            read_from: Vec::new(),
        },
        rows: (1..=3).flat_map(|r| (1..=3).map(move |w| row(r, w))).collect(),
        skipped: vec![SweepSkipped {
            n: 3,
            r: 4,
            w: 1,
            levels: None,
            reason: "r > n <3>".into(),
            failed: false,
        }],
    }
}

/// A skipped setting is listed with its reason. Set `ATOLL_PAGES=DIR` to save the page for
/// inspection.
#[test]
fn each_setting_has_a_marker_and_a_row() {
    let report = sweep();
    let page = sweep_page(&report);
    if let Some(dir) = std::env::var_os("ATOLL_PAGES") {
        let path = std::path::Path::new(&dir).join("sweep.html");
        std::fs::write(path, &page).expect("a writable directory");
    }
    assert!(page.len() < PAGE_BYTES_MAX, "{} bytes", page.len());
    for row in &report.rows {
        // The name appears in the tooltips of both drawings and in the table. The labels omit n,
        // because it is the same for all rows.
        let name = format!("n={} r={} w={}", row.n, row.r, row.w);
        assert!(page.matches(&name).count() >= 3, "{name}");
        assert!(
            page.contains(&format!("<td>3</td><td>{}</td><td>{}</td>", row.r, row.w)),
            "{name}"
        );
        assert_eq!(page.matches(&format!(">r={} w={}<", row.r, row.w)).count(), 2);
    }
    assert!(page.contains("r &gt; n &lt;3&gt;") && !page.contains("NaN"));
}

#[test]
fn empty_sweep_has_no_chart() {
    let page = sweep_page(&SweepReport { rows: Vec::new(), ..sweep() });
    assert!(page.contains("No setting was measured") && !page.contains("<svg"));
}

#[test]
fn levels_and_bounds_are_plotted_against_their_staleness() {
    let mut report = sweep();
    let settings = [
        ("local-one", "local-one", None, "eventual", 31.0, [0.2, 1.1]),
        ("local-quorum", "local-quorum", None, "eventual", 30.0, [0.5, 2.0]),
        ("each-quorum", "local-quorum", None, "strict", 0.0, [61.0, 2.0]),
        ("local-quorum", "each-quorum", None, "strict", 0.0, [0.5, 63.0]),
        ("quorum", "quorum", None, "strict", 0.0, [61.0, 63.0]),
        ("each-quorum", "local-quorum", Some(200), "bounded", 31.5, [0.2, 2.0]),
    ];
    report.rows.truncate(settings.len());
    for (row, setting) in report.rows.iter_mut().zip(settings) {
        let (read, write, max_staleness_ms, consistency, max_ms, [read_ms, write_ms]) = setting;
        row.levels = Some(SweepLevels { read: read.into(), write: write.into(), max_staleness_ms });
        row.consistency = consistency.into();
        row.knee.read_p99_ms = Some(read_ms + 1.0);
        row.knee.write_p99_ms = Some(write_ms + 3.0);
        row.staleness = Some(SweepStaleness {
            checked: 1000,
            stale: max_ms as u64,
            max_ms,
            one_replica_share: max_staleness_ms.map(|_| 0.99),
            read_p50_ms: Some(read_ms),
            write_p50_ms: Some(write_ms),
        });
    }
    let page = sweep_page(&report);
    if let Some(dir) = std::env::var_os("ATOLL_PAGES") {
        std::fs::write(std::path::Path::new(&dir).join("levels.html"), &page).unwrap();
    }
    for expected in [
        "Read latency against measured staleness",
        "Write latency against measured staleness",
        "max-staleness=200ms w=local-quorum: p50 0.20 ms, p99 1.20 ms, stale by up to 31.5 ms",
        "r=local-quorum w=each-quorum: p50 63.0 ms, p99 66.0 ms, stale by up to 0.00 ms",
    ] {
        assert!(page.contains(expected), "{expected}");
    }
    // Two charts, each in two layouts.
    assert_eq!(page.matches("stale by up to").count(), 4 * settings.len());
}
