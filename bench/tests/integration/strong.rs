//! Load on a strong bucket, of nodes that pretend: who is in whose way?

use std::{future::pending, time::Duration};

use atoll_bench::{Conflicts, Pace, Report, Run, RunError, run};
use atoll_client::{Level, QuorumRequest};

use crate::standin::{Fault, SEATS, StandIn};

/// Eight clients that want the same key.
fn one_key() -> Run {
    Run {
        length: Duration::from_secs(3600),
        ops: Some(3000),
        warmup: Duration::ZERO,
        pace: Pace::Closed(Some(8)),
        keys: 1,
        value_bytes: 100,
        timeout: Duration::from_secs(30),
        bucket: Some(SEATS.into()),
        ..Run::default()
    }
}

async fn report(nodes: &StandIn, settings: &Run) -> Report {
    run(settings, &nodes.profile, pending()).await.unwrap()
}

/// Whoever writes without a condition is never refused, and reads see every write that was acknowledged before.
#[tokio::test]
async fn plain_writes_do_not_conflict() {
    let nodes = StandIn::start(Fault::None);
    let report = report(&nodes, &one_key()).await;
    assert!(report.reads.count > 0 && report.writes.count > 0);
    assert_eq!((report.reads.failed, report.writes.failed, report.context_reads), (0, 0, 0));
    assert_eq!((report.staleness.judged, report.staleness.stale), (report.reads.count, 0));
    let conflicts = report.conflicts.expect("the bucket is strong");
    assert_eq!((conflicts.conditions_not_met, conflicts.reads_prolonged), (0, 0));
    assert!(conflicts.writes_begun_again.abs_diff(report.writes.count / 10) <= 1, "{conflicts:?}");
}

/// Each read-modify-write ends in one of two ways: it follows from what it has read, or it changes nothing and is a conflict.
#[tokio::test]
async fn read_modify_writes_conflict() {
    let nodes = StandIn::start(Fault::None);
    let settings = Run { read_ratio: 0.0, rmw_ratio: 1.0, ..one_key() };
    let report = report(&nodes, &settings).await;
    let Conflicts { conditions_not_met, .. } = report.conflicts.expect("the bucket is strong");
    assert!(conditions_not_met > 0);
    assert_eq!((report.reads.failed, report.writes.failed), (0, 0), "a conflict is no failure");
    let wholes = report.read_modify_writes.as_ref().expect("there are only these");
    assert_eq!((wholes.count, wholes.failed), (report.writes.count, 0));
    assert_eq!(wholes.count + conditions_not_met, report.reads.count);
    let revisions: u64 = nodes.seats.lock().unwrap().values().map(|(revision, _)| revision).sum();
    assert_eq!(revisions, 1 + wholes.count, "with the one before the run");
    assert!(report.failed_part().is_none());
}

/// What has no meaning there, and a bucket that is not there, end the run before anything is written.
#[tokio::test]
async fn refused_before_the_load() {
    let nodes = StandIn::start(Fault::None);
    let error = async |settings: Run| {
        let refused = run(&settings, &nodes.profile, pending()).await.expect_err("it cannot be");
        assert!(nodes.seats.lock().unwrap().is_empty());
        refused
    };
    let quorum = QuorumRequest { r: Some(Level::Count(1)), ..QuorumRequest::default() };
    let refused = error(Run { quorum, ..one_key() }).await;
    assert!(matches!(refused, RunError::Settings(_)), "{refused}");
    assert!(refused.to_string().contains("more than half of the owners agree"), "{refused}");
    let refused = error(Run { bucket: Some("seat".into()), ..one_key() }).await;
    assert!(matches!(refused, RunError::NoBucket(_)), "{refused}");
}
