//! The history of statistics and events that each node records for the web console.

use std::time::Duration;

use atoll_ring::NodeId;
use atoll_wire::{
    AccessChange, Reply, Request, bucket,
    history::{HistoryEventKind as Kind, HistoryQuery, HistoryReport},
};
use tokio::time::sleep;

use crate::{
    bucket::TestBucket,
    cluster::{TestCluster, blind, r, w},
    permissions::{ann, change_access, cluster_without_grants, grant, send_as},
};

const STEP: Duration = Duration::from_secs(5);

async fn history(cluster: &TestCluster, via: NodeId) -> HistoryReport {
    match cluster.client().call(via, Request::History(HistoryQuery::default()), 1000).await {
        Ok(Reply::History(report)) => report,
        other => panic!("expected a history: {other:?}"),
    }
}

fn events(report: &HistoryReport) -> Vec<(Kind, u32, &str)> {
    report.events.iter().map(|event| (event.kind, event.node, event.detail.as_str())).collect()
}

#[tokio::test(start_paused = true)]
async fn history_continues_after_a_crash_with_a_gap_and_counts_each_request_once() {
    let mut cluster = TestCluster::start(3).await;
    let (n1, n2) = (NodeId(1), NodeId(2));
    [n1, n2].iter().for_each(|id| cluster.node(*id).record_history(None));
    for key in ["a", "b", "c"] {
        cluster.put(n1, key, "v", &blind(), &w(3)).await.expect("the owners are up");
    }
    sleep(STEP).await;
    let saved = cluster.node(n1).save_history(false);
    cluster.crash(n1);
    sleep(3 * STEP).await;
    cluster.boot(n1).await;
    cluster.node(n1).record_history(Some(saved));
    cluster.put(n1, "d", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.get(n1, "d", &r(2)).await.expect("the owners are up");
    sleep(2 * STEP).await;

    let own = history(&cluster, n1).await;
    let counts = own.samples.iter().map(|it| (it.writes, it.write_times.total(), it.reads));
    let counts: Vec<_> = counts.filter(|counts| *counts != (0, 0, 0)).collect();
    assert_eq!(counts, [(3, 3, 0), (1, 1, 1)]);
    assert!(own.samples[1].start_ms >= own.samples[0].start_ms + 15_000, "{own:?}");
    assert_eq!(
        events(&own),
        [(Kind::Started, 1, ""), (Kind::Restarted, 1, "after an unclean stop")]
    );
    let observed = history(&cluster, n2).await;
    assert_eq!(events(&observed), [(Kind::Started, 2, ""), (Kind::Down, 1, ""), (Kind::Up, 1, "")]);
}

#[tokio::test(start_paused = true)]
async fn saved_history_is_ignored_if_it_is_corrupt_or_from_another_node() {
    let cluster = TestCluster::start(3).await;
    (0..2).for_each(|_| cluster.node(NodeId(1)).announce_drain());
    let saved = cluster.node(NodeId(1)).save_history(true);
    for (id, saved, expected) in [
        (2, saved.clone(), vec![(Kind::Started, 2, "")]),
        (1, saved.slice(1..), vec![(Kind::Started, 1, "")]),
        (1, saved, vec![(Kind::Draining, 1, ""), (Kind::Stopped, 1, ""), (Kind::Restarted, 1, "")]),
    ] {
        cluster.node(NodeId(id)).record_history(Some(saved));
        assert_eq!(events(&history(&cluster, NodeId(id)).await), expected);
    }
}

/// A new cluster is closed, and hides the names of buckets.
#[tokio::test(start_paused = true)]
async fn events_of_a_bucket_reach_only_users_with_a_right_on_it() {
    let (cluster, via) = (cluster_without_grants().await, NodeId(1));
    cluster.node(via).record_history(None);
    sleep(STEP).await;
    TestBucket::create(&cluster, bucket::Kind::Lww).await;
    sleep(STEP).await;
    let shows_bucket =
        async || match send_as(&cluster, via, &ann(), Request::History(HistoryQuery::default()))
            .await
        {
            Ok(Reply::History(report)) => {
                report.events.iter().any(|it| it.kind == Kind::BucketCreated)
            }
            other => panic!("expected a history: {other:?}"),
        };
    assert!(!shows_bucket().await);
    change_access(&cluster, via, AccessChange::Grant(grant("ann read *"))).await;
    assert!(shows_bucket().await);
}
