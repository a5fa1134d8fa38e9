//! Reading saved reports, and the figures that are derived from them.

use atoll_bench::{Aftermath, Moment, OverloadStep, Report, Schedule, Span, Transfers};

use crate::example::Example;

const GOLDEN: &str = include_str!("../../golden/report.json");

/// What was written is read, and written again it is the same.
#[test]
fn a_report_is_read_as_it_was_written() {
    let report = Report::read(GOLDEN.as_bytes()).expect("a golden document");
    assert!(serde_json::to_string_pretty(&report).unwrap() + "\n" == GOLDEN);
}

/// `bench run -o json` prints a great seed as a string, which no reader rounds.
#[test]
fn a_great_seed_is_read_from_a_string() {
    let printed = GOLDEN.replace("\"seed\": 1", "\"seed\": \"18446744073709551615\"");
    let report = Report::read(printed.as_bytes()).expect("a report");
    assert_eq!(report.configuration.seed, u64::MAX);
}

/// Whatever else somebody passes is named, with what was expected.
#[test]
fn what_is_no_report_is_named() {
    let check = |text: &str, expected: &str| {
        let error = Report::read(text.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(expected), "{text:.40}: {error}");
    };
    check(
        &GOLDEN.replace("bench/v1", "bench/v2"),
        "it is atoll.bench/v2, and this program reads atoll.bench/v1",
    );
    check(r#"{"schema": "atoll.get/v1"}"#, "it is atoll.get/v1, and");
    check(r#"{"schema": "atoll.bench-sweep/v1"}"#, "it says it is: missing field");
    check(r#"{"schema": "atoll.bench/v1"}"#, "is not what it says it is: missing field");
    check(r#"{"name": 7}"#, "does not say what it is");
    check("[1, 2]", "does not say what it is");
    check(&GOLDEN[..GOLDEN.len() / 2], "no JSON document: EOF");
    check("", "no JSON document");
    check("reads\t17\n", "no JSON document");
}

/// A run of 20 s that went well but for what is done to its report.
fn said(spoil: impl FnOnce(&mut Report)) -> Option<String> {
    let mut report = Example::default().report();
    (report.silent_since_s, report.aftermath) = (None, None);
    spoil(&mut report);
    report.failed_part()
}

fn kill(moment: &mut Moment) {
    *moment = Moment { failed: 7, ..Moment::default() };
}

/// Failures among successes are a measurement; an end, or a kind of operation, without any success is none.
#[test]
fn what_fails_as_a_whole_is_named() {
    assert_eq!(said(|_| {}), None);
    assert_eq!(said(|report| report.writes.failed = 1000), None);
    assert_eq!(said(|report| kill(&mut report.time_line[19].writes)), None, "not for long");
    assert_eq!(
        said(|report| report.time_line[3..6].iter_mut().for_each(|it| kill(&mut it.reads))),
        None
    );

    let dead = said(|report| report.silent_since_s = Some(12.5));
    assert_eq!(dead.as_deref(), Some("nothing succeeded in the last 7.5 of 20.0 s"));
    let end = said(|report| report.time_line[17..].iter_mut().for_each(|it| kill(&mut it.writes)));
    assert_eq!(end.as_deref(), Some("no write succeeded in the last 3.0 of 20.0 s"));
    let never = said(|report| (report.reads.count, report.reads.failed) = (0, 5));
    assert_eq!(never.as_deref(), Some("no read succeeded, of 5"));
    let no_reads = said(|report| {
        report.reads.count = 0;
        report.time_line.iter_mut().for_each(|it| it.reads = Moment::default());
    });
    assert_eq!(no_reads, None, "none were asked for");
    let lost = said(|report| {
        report.aftermath =
            Some(Aftermath { keys: 9, lost: 2, came_back: 0, unread: 0, settled_s: None });
    });
    assert!(lost.is_some_and(|lost| lost.contains("2 acknowledged writes")));
}

/// Whatever the length of the spans, nothing is lost and nothing counted twice; the last one is as long as is left.
#[test]
fn spans_add_up() {
    let report = Example { seconds: 25, ..Example::default() }.report();
    let count = |spans: &[Span]| -> [u64; 4] {
        let sum = |of: fn(&Span) -> u64| spans.iter().map(of).sum();
        [
            sum(|span| span.reads.latencies_us.total()),
            sum(|span| span.failed()),
            sum(|span| span.judged),
            sum(|span| span.stale),
        ]
    };
    let single = report.spans(1);
    assert_eq!(single.len(), 25);
    for length in [2, 7, 10, 25, 100] {
        let spans = report.spans(length);
        assert_eq!(spans.len(), 25usize.div_ceil(length));
        assert_eq!(count(&spans), count(&single));
        assert_eq!(spans.iter().map(|span| span.seconds).sum::<f64>(), 25.0);
    }
    assert_eq!(report.spans_at_most(10).len(), 9);
}

#[test]
fn without_a_time_line_there_are_no_spans() {
    let mut report = Example::default().report();
    report.time_line.clear();
    assert_eq!(report.spans_at_most(10), []);
}

#[test]
fn overload_rates_include_the_time_that_the_generator_was_late() {
    let mut report = Example { seconds: 2, ..Example::default() }.report();
    let slip = report.reads.latency_ms.map(|slip| atoll_bench::Latency { max: 2000.0, ..slip });
    report.schedule = Some(Schedule {
        arrivals: 4400,
        skipped: 400,
        outstanding_max: 1,
        slip_ms: slip,
        slipped: true,
        judgements: Vec::new(),
    });
    (report.reads.count, report.writes.count) = (1000, 1000);
    report.reads.errors = [("overloaded".into(), 800), ("timed out".into(), 40)].into();
    report.writes.errors = [("overloaded".into(), 400), ("held back".into(), 760)].into();
    let step = OverloadStep::of(&report);
    let rates = [step.sent_per_s, step.goodput_per_s, step.refused_per_s, step.held_back_per_s];
    assert_eq!(rates, [1000.0, 500.0, 300.0, 190.0]);
    assert_eq!(step.failed_per_s, [("timed out".into(), 10.0)].into());
    assert_eq!(step.node_cores, None, "one node did not respond");
}

#[test]
fn transfers_check_detects_wrong_totals_and_counts() {
    let violation = |counted, sum, wrong: &[(i64, i64)]| {
        let (acknowledged, unknown, wrong) = (10, 2, wrong.to_vec());
        Transfers { acknowledged, unknown, counted, snapshots: 5, wrong, sum, expected: 1000 }
            .violation()
    };
    assert_eq!([violation(10, 1000, &[]), violation(12, 1000, &[])], [None, None]);
    for counted in [-1, 9, 13] {
        assert_eq!(violation(counted, 1000, &[]), Some("a transfer was lost or applied twice"));
    }
    assert_eq!(violation(10, 999, &[]), Some("money was lost or created"));
    assert_eq!(violation(10, 1000, &[(999, 1000)]), Some("money was lost or created"));
}
