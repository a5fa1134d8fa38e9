//! Tests conflict counting on a strong bucket of fake nodes.

use std::{future::pending, time::Duration};

use atoll_bench::{BenchError, BenchReport, Conflicts, LoadPace, RunSettings, run};
use atoll_client::{ConsistencyLevel, QuorumRequest};

use crate::fake_cluster::{FakeCluster, FakeFault, STRONG_BUCKET};

/// Returns settings in which eight clients contend for one key.
fn one_key() -> RunSettings {
    RunSettings {
        length: Duration::from_secs(3600),
        ops: Some(3000),
        warmup: Duration::ZERO,
        pace: LoadPace::Closed(Some(8)),
        keys: 1,
        value_bytes: 100,
        timeout: Duration::from_secs(30),
        bucket: Some(STRONG_BUCKET.into()),
        ..RunSettings::default()
    }
}

async fn report(nodes: &FakeCluster, settings: &RunSettings) -> BenchReport {
    run(settings, &nodes.profile, pending()).await.unwrap()
}

/// Unconditional writes are never rejected, and reads see all acknowledged writes.
#[tokio::test]
async fn plain_writes_do_not_conflict() {
    let nodes = FakeCluster::start(FakeFault::None);
    let report = report(&nodes, &one_key()).await;
    assert!(report.reads.count > 0 && report.writes.count > 0);
    assert_eq!((report.reads.failed, report.writes.failed, report.context_reads), (0, 0, 0));
    assert_eq!((report.staleness.checked, report.staleness.stale), (report.reads.count, 0));
    let conflicts = report.conflicts.expect("the bucket is strong");
    assert_eq!((conflicts.conditions_not_met, conflicts.reads_prolonged), (0, 0));
    assert!(conflicts.writes_retried.abs_diff(report.writes.count / 10) <= 1, "{conflicts:?}");
}

/// Each read-modify-write either succeeds or counts as a conflict and changes nothing.
#[tokio::test]
async fn read_modify_writes_conflict() {
    let nodes = FakeCluster::start(FakeFault::None);
    let settings = RunSettings { read_ratio: 0.0, rmw_ratio: 1.0, ..one_key() };
    let report = report(&nodes, &settings).await;
    let Conflicts { conditions_not_met, .. } = report.conflicts.expect("the bucket is strong");
    assert!(conditions_not_met > 0);
    assert_eq!((report.reads.failed, report.writes.failed), (0, 0), "a conflict is not a failure");
    let rmw_stats =
        report.read_modify_writes.as_ref().expect("the workload has only read-modify-writes");
    assert_eq!((rmw_stats.count, rmw_stats.failed), (report.writes.count, 0));
    assert_eq!(rmw_stats.count + conditions_not_met, report.reads.count);
    let revisions: u64 =
        nodes.strong_keys.lock().unwrap().values().map(|(revision, _)| revision).sum();
    assert_eq!(revisions, 1 + rmw_stats.count, "including the preload");
    assert!(report.failed_part().is_none());
}

#[tokio::test]
async fn quorum_options_or_unknown_bucket_fail_before_any_write() {
    let nodes = FakeCluster::start(FakeFault::None);
    let error = async |settings: RunSettings| {
        let refused =
            run(&settings, &nodes.profile, pending()).await.expect_err("the settings are invalid");
        assert!(nodes.strong_keys.lock().unwrap().is_empty());
        refused
    };
    let quorum = QuorumRequest { r: Some(ConsistencyLevel::Count(1)), ..QuorumRequest::default() };
    let refused = error(RunSettings { quorum, ..one_key() }).await;
    assert!(matches!(refused, BenchError::Settings(_)), "{refused}");
    assert!(refused.to_string().contains("all reads and writes use a majority"), "{refused}");
    let refused = error(RunSettings { bucket: Some("missing".into()), ..one_key() }).await;
    assert!(matches!(refused, BenchError::NoBucket(_)), "{refused}");
}
