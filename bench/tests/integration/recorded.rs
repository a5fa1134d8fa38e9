//! Tests that the checkers detect the faults of fake nodes in a recorded history.

use std::{collections::BTreeSet, fs::File, future::pending, io::BufReader, time::Duration};

use atoll_bench::{
    Arrivals, BenchError, BenchReport, Distribution, LoadPace, OpenLoop, ReadCoordinator,
    RunSettings, run,
};
use atoll_check::{CheckResult, Checker, HistoryEvent, Property, RegisterOperation, read_history};
use atoll_client::QuorumRequest;

use crate::fake_cluster::{FakeCluster, FakeFault, STRONG_BUCKET};

fn tiny() -> RunSettings {
    let strict = QuorumRequest { sloppy: Some(false), ..QuorumRequest::default() };
    RunSettings {
        ops: Some(1500),
        length: Duration::from_secs(3600),
        warmup: Duration::from_millis(50),
        pace: LoadPace::Closed(Some(8)),
        keys: 40,
        value_bytes: 100,
        timeout: Duration::from_secs(30),
        quorum: strict,
        ..RunSettings::default()
    }
}

/// Records a run and checks its history, ignoring the fake nodes' receipts.
fn recorded(
    fault: FakeFault,
    settings: RunSettings,
) -> (BenchReport, Vec<HistoryEvent>, CheckResult) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("history.jsonl");
    let settings = RunSettings { history: Some(file.clone()), ..settings };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let report = runtime.block_on(async {
        let nodes = FakeCluster::start(fault);
        run(&settings, &nodes.profile, pending()).await.unwrap()
    });
    let mut checker = Checker::new();
    let lines = BufReader::new(File::open(&file).unwrap());
    let events: Vec<HistoryEvent> = read_history(lines).map(|event| event.unwrap()).collect();
    events.iter().for_each(|event| checker.observe(event).unwrap());
    let mut verdict = checker.verdict();
    verdict.violation_counts.remove(&Property::ReceiptsAccurate);
    (report, events, verdict)
}

/// For every workload, the history has no violations, contains every counted operation, and gives
/// the context of each write.
#[test]
fn correct_cluster_has_no_violations() {
    let check = |settings: RunSettings| {
        let (report, events, verdict) = recorded(FakeFault::None, settings);
        assert!(verdict.is_clean(), "{:#?}", verdict.violations);
        let stats = verdict.stats;
        assert!(stats.reads >= report.reads.count, "{stats:?}");
        assert!(stats.acknowledged >= report.writes.count, "{stats:?}");
        assert_eq!(stats.unanswered, 0);
        let blind = events.iter().filter(|event| {
            matches!(
                event,
                HistoryEvent::Begin { operation: RegisterOperation::Put, context_from: None, .. }
            )
        });
        let firsts = 2 * 40 + report.keys_inserted as usize;
        assert!(blind.count() <= firsts, "each key has one first put, or two that overlap");
        stats
    };
    let open_loops = |outstanding_max| {
        let rate = OpenLoop { rate: 2000, arrivals: Arrivals::Poisson, outstanding_max };
        let open = RunSettings { pace: LoadPace::Open(rate), keys: 64, ..tiny() };
        [open.clone(), RunSettings { rmw_ratio: 0.3, insert_ratio: 0.1, ..open }]
    };
    let closed_loops = [
        tiny(),
        RunSettings { preload: false, ..tiny() },
        RunSettings { insert_ratio: 0.2, distribution: Distribution::Latest, ..tiny() },
        RunSettings { rmw_ratio: 0.5, ..tiny() },
    ];
    for settings in closed_loops.into_iter().chain(open_loops(32)) {
        let stats = check(settings);
        assert!(stats.guaranteed_reads > stats.reads / 10, "{stats:?}");
    }
    // A read that overlaps a write of its key need not return the earlier value. With more
    // outstanding operations than keys, the share of such reads depends on the machine's speed.
    for settings in open_loops(1000) {
        check(settings);
    }
}

/// A stuck node returns replaced values, and a node without data returns nothing. Both violate only
/// the guarantees of strict quorums.
#[test]
fn stuck_or_empty_nodes_cause_violations() {
    let violated = |fault| {
        // The client would avoid a node that a busy machine has delayed.
        let settings =
            RunSettings { read_ratio: 0.8, read_coordinator: ReadCoordinator::Any, ..tiny() };
        let (_, _, verdict) = recorded(fault, settings);
        verdict.violation_counts.into_keys().collect::<BTreeSet<Property>>()
    };
    assert_eq!(violated(FakeFault::EmptyReads), [Property::ReadsSeeWrites].into());
    let stuck = [Property::ReadsSeeWrites, Property::NoResurrection];
    assert_eq!(violated(FakeFault::OneIsStuck), stuck.into());
}

/// Such writes may or may not be visible. There is no preload, because repeated failures on one key
/// would end the run.
#[test]
fn writes_with_unknown_outcome_cause_no_violations() {
    let settings = RunSettings { preload: false, ..tiny() };
    let (_, _, verdict) = recorded(FakeFault::LostWriteAcks, settings);
    assert!(verdict.is_clean(), "{:#?}", verdict.violations);
    assert!(verdict.stats.unknown + verdict.stats.unanswered > 0, "{:?}", verdict.stats);
}

/// The load has no reads, so only the reads after the run can show that its writes are gone.
#[test]
fn lost_writes_in_a_strong_bucket_cause_violations() {
    let violated = |fault| {
        let (bucket, quorum) = (Some(STRONG_BUCKET.into()), QuorumRequest::default());
        let (_, _, verdict) =
            recorded(fault, RunSettings { bucket, quorum, read_ratio: 0.0, ..tiny() });
        verdict.violation_counts.into_keys().collect::<Vec<Property>>()
    };
    assert_eq!(violated(FakeFault::None), []);
    assert_eq!(violated(FakeFault::EmptyReads), [Property::Linearizable]);
}

/// The run fails before anything is written to the cluster.
#[test]
fn existing_history_path_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let settings = RunSettings { history: Some(dir.path().to_owned()), ..tiny() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let refused = runtime.block_on(async {
        let nodes = FakeCluster::start(FakeFault::None);
        run(&settings, &nodes.profile, pending()).await.unwrap_err()
    });
    assert!(matches!(refused, BenchError::History { .. }), "{refused}");
}
