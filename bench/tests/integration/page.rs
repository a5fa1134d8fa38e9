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
        for tag in ["figure", "table", "svg", "section", "div", "p", "g"] {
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
    assert!(!page(&report).contains("conflict"));
    let conflicts = Conflicts { conditions_not_met: 0, writes_retried: 7, reads_prolonged: 1234 };
    report.conflicts = Some(conflicts);
    (report.configuration.strong, report.configuration.bucket) = (true, Some("orders".into()));
    let page = page(&report);
    for expected in ["writes retried after a conflict: 7", "conflict: 1,234", "orders", "strong: "]
    {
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

/// Each probe is (t in µs, reads, fresh). One row combines the delays after the last stale read.
#[test]
fn probe_summary_claims_only_what_was_measured() {
    let check = |probes: &[(u64, u64, u64)], delays: &[&str], three_nines: &str| {
        let mut report = SyntheticRun { seconds: 2, ..SyntheticRun::default() }.report();
        let after =
            probes.iter().map(|&(t, reads, fresh)| ProbeDelayStats::new(t, t, reads, fresh));
        report.probes.as_mut().unwrap().after = after.collect();
        let ReportSummary { tables, details, .. } = ReportSummary::from_run(&report);
        assert_eq!(tables[1].rows.iter().map(|row| row[0].as_str()).collect::<Vec<_>>(), delays);
        assert!(
            details.contains(&("99.9 % of the probes fresh", three_nines.into())),
            "{details:?}"
        );
    };
    check(&[(0, 100, 100), (1000, 200, 200)], &["0 or more"], "after 0, based on only 300 reads");
    let many = [(0, 100, 60), (1000, 2000, 2000), (5000, 2000, 2000)];
    check(&many, &["0", "1.0 ms or more"], "after 1.0 ms");
    check(&[(0, 100, 60), (1000, 100, 90)], &["0", "1.0 ms"], "at none of the delays");
}

#[test]
fn main_table_has_the_latency_and_the_staleness_of_reads() {
    let golden = BenchReport::read(include_str!("../../golden/report.json").as_bytes()).unwrap();
    let table = &ReportSummary::from_run(&golden).tables[0];
    assert_eq!(table.rows[0].join("|"), "reads|50.0|100|3|50.0|90.0|99.0|100|100|4.44");
    assert_eq!(table.rows[1].join("|"), "  stale by||4||4.00|4.00|4.00|4.00|4.00|");
}

#[test]
fn summary_lists_all_warnings() {
    let mut report = SyntheticRun { fault: true, ..SyntheticRun::default() }.report();
    report.interrupted = true;
    (report.ended_early, report.stalled_since_s) =
        (Some("the cluster stopped responding".into()), Some(12.0));
    report.configuration.length_s = 60.0;
    report.load_generator.warning = Some("generator saturated".into());
    (report.staleness.exact, report.staleness.behind_at_least) = (false, true);
    report.probes.as_mut().unwrap().skipped = 3;
    let warnings = ReportSummary::from_run(&report).warnings.join("\n");
    for expected in [
        "interrupted after 20 of 60 s",
        "the cluster stopped responding",
        "no operation succeeded after 12.0 s",
        "operations failed",
        "generator saturated",
        "there may be more stale reads",
        "more writes than are tracked",
        "1 reads could not be checked",
        "3 probes were skipped",
        "n2 did not report",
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
        // The name is a label in both drawings, and a cell of the table.
        let name = format!(">n={} r={} w={}<", row.n, row.r, row.w);
        assert_eq!(page.matches(&name).count(), 3, "{name}");
    }
    assert!(page.contains("r &gt; n &lt;3&gt;") && !page.contains("NaN"));
}

#[test]
fn empty_sweep_has_no_chart() {
    let page = sweep_page(&SweepReport { rows: Vec::new(), ..sweep() });
    assert!(page.contains("skipped n=3 r=4 w=1") && !page.contains("<svg"));
}

#[test]
fn levels_and_bounds_are_shown_with_their_guarantee_and_staleness() {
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
    assert_eq!(page.matches("% immediately fresh").count(), 2 * settings.len());
    let table = &ReportSummary::from_sweep(&report).tables[0];
    let cell =
        |heading| &table.rows[5][table.headings.iter().position(|it| *it == heading).unwrap()];
    assert_eq!(
        ["setting", "guarantee", "stale by: max ms"].map(cell),
        ["max-staleness=200ms w=local-quorum", "bounded", "31.5"]
    );
}
