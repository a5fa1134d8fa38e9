//! Summaries and HTML pages of runs and sweeps.

use atoll_bench::{
    Cluster, Conflicts, Distribution, FreshFrom, Machine, MayFail, Probed, Report, SWEEP_SCHEMA,
    Summary, SweepReport, SweepRow, SweepSkipped, SweepStep, SweepWork, page, sweep_page,
};

use crate::example::Example;

/// A page must be small enough to send by mail.
const PAGE_BYTES_MAX: usize = 300 << 10;

/// Ten minutes with a fault, an hour, a few seconds, and a report with next to nothing in it. With `ATOLL_PAGES=FOLDER`
/// they are left there to be looked at.
#[test]
fn every_page_is_small_and_whole() {
    let ten_minutes =
        Example { seconds: 600, per_s: 300, fault: true, ..Example::default() }.report();
    let strict = Example { replicas_lag_ms: 0.0, ..Example::default() }.report();
    let mut old = Example::default().report();
    old.time_line.clear();
    (old.probes, old.prediction) = (None, None);
    let golden = include_str!("../../golden/report.json");
    let golden = Report::read(golden.as_bytes()).expect("a golden document");
    for (name, report) in
        [("minutes", ten_minutes), ("strict", strict), ("old", old), ("golden", golden)]
    {
        let page = page(&report);
        if let Some(folder) = std::env::var_os("ATOLL_PAGES") {
            let path = std::path::Path::new(&folder).join(name).with_extension("html");
            std::fs::write(path, &page).expect("a folder that can be written to");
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

/// Conflicts stand there if the bucket is strong, and only then.
#[test]
fn conflicts_belong_to_strong_buckets() {
    let mut report = Example::default().report();
    assert!(!page(&report).contains("Conflicts"));
    let conflicts =
        Conflicts { conditions_not_met: 0, writes_begun_again: 7, reads_prolonged: 1234 };
    report.conflicts = Some(conflicts);
    (report.configuration.strong, report.configuration.bucket) = (true, Some("seats".into()));
    let page = page(&report);
    for expected in ["Conflicts", "1,234 of ", "seats", "strong: "] {
        assert!(page.contains(expected), "{expected}");
    }
    let again = Report::read(serde_json::to_string(&report).expect("plain data").as_bytes());
    assert_eq!(again.expect("as it was written").conflicts, Some(conflicts));
}

/// A report may come from anywhere: no text in it becomes a part of the page.
#[test]
fn a_report_cannot_smuggle_anything_in() {
    let mut report = Example { fault: true, ..Example::default() }.report();
    let evil = "<img src=x onerror=alert(1)>\"'&";
    report.version = evil.into();
    report.command = Some(evil.into());
    report.faults[0].what = evil.into();
    report.machine.os = evil.into();
    report.reads.errors.insert(evil.into(), 1);
    report.nodes.silent.insert(evil.into(), evil.into());
    report.nodes.each[0].node = evil.into();
    report.prediction.as_mut().unwrap().source = evil.into();
    assert!(!page(&report).contains("<img"));
}

#[test]
fn the_headline_says_the_most_important_thing() {
    let check = |judged: u64, stale: u64, expected: &str| {
        let mut report = Example::default().report();
        (report.staleness.judged, report.staleness.stale) = (judged, stale);
        assert_eq!(Summary::of_run(&report).headline, expected);
    };
    check(120_000, 0, "None of 120,000 reads was stale");
    check(120_000, 13, "1 read in 9,231 was stale");
    check(100, 50, "1 read in 2 was stale");
    check(100, 81, "81.00 % of the reads were stale");
    let mut report = Example::default().report();
    (report.reads.count, report.writes.count, report.staleness.judged) = (0, 0, 0);
    report.probes.as_mut().unwrap().after = vec![Probed::new(0, 9, 100, 90)];
    assert_eq!(Summary::of_run(&report).headline, "1 read in 10 was stale");
    report.probes = None;
    assert_eq!(Summary::of_run(&report).headline, "Nothing succeeded");
}

/// Whatever the load generator says against itself is said before the figures.
#[test]
fn what_speaks_against_a_run_is_said() {
    let mut report = Example { fault: true, ..Example::default() }.report();
    report.interrupted = true;
    (report.ended_early, report.silent_since_s) = (Some("nobody answered".into()), Some(12.0));
    report.configuration.length_s = 60.0;
    report.load_generator.judgement = Some("no time to spare".into());
    let marks = Summary::of_run(&report).warnings.join("\n");
    for expected in [
        "interrupted after 20 of 60 s",
        "nobody answered",
        "from 12.0 s on nothing succeeded",
        "operations failed",
        "no time to spare",
    ] {
        assert!(marks.contains(expected), "{marks}");
    }
}

/// Three owners, all nine settings: the more answers, the slower and the fresher.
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
            consistency: if r + w > 3 { "strict" } else { "eventual" }.into(),
            knee,
            knee_passed: w != 3,
            fresh_at_0: Some(Probed::new(0, 40, 3000, 3000 - stale)),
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
        cluster: Cluster { id: "0f".repeat(16), epoch: 1, nodes: 5, replicas: 3 },
        machine: Machine::this(),
        work: SweepWork {
            keys: 10_000,
            value_bytes: 1024,
            read_ratio: 0.5,
            distribution: Distribution::Uniform,
            step_s: 3.0,
        },
        rows: (1..=3).flat_map(|r| (1..=3).map(move |w| row(r, w))).collect(),
        skipped: vec![SweepSkipped { n: 3, r: 4, w: 1, why: "r > n <3>".into(), failed: false }],
    }
}

/// Each setting has its mark and its row, and one that was not measured its reason. With `ATOLL_PAGES=FOLDER` the page is
/// left there to be looked at.
#[test]
fn each_setting_has_a_mark() {
    let report = sweep();
    let page = sweep_page(&report);
    if let Some(folder) = std::env::var_os("ATOLL_PAGES") {
        let path = std::path::Path::new(&folder).join("sweep.html");
        std::fs::write(path, &page).expect("a folder that can be written to");
    }
    assert!(page.len() < PAGE_BYTES_MAX, "{} bytes", page.len());
    for row in &report.rows {
        // in two drawings as a tip, and in the figure's table; all have the same n, which the
        // drawings' names leave out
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
fn an_empty_sweep_has_no_picture() {
    let page = sweep_page(&SweepReport { rows: Vec::new(), ..sweep() });
    assert!(page.contains("No setting was measured") && !page.contains("<svg"));
}
