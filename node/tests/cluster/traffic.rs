//! The staleness that nodes measure for the reads that they coordinate.

use std::time::Duration;

use atoll_node::storage::commit::ColdReads;
use atoll_ring::NodeId;
use atoll_wire::{
    ReadRepairMode, Reply, Request,
    traffic::{TrafficCounts, TrafficQuery},
};
use tokio::time::sleep;

use crate::{
    cluster::{DEFAULT, RequestOptions, TestCluster, blind, r, values, w},
    staleness::ms,
};

const WRITER: NodeId = NodeId(1);
const READER: NodeId = NodeId(2);

/// A read of the local replica that repairs nothing.
fn local() -> RequestOptions {
    RequestOptions { repair: ReadRepairMode::None, ..r(1) }
}

/// Starts three nodes that sample 100 reads per second. A write reaches the others after 100 ms.
async fn start() -> TestCluster {
    let mut cluster = TestCluster::start(3).await;
    let nodes = cluster.up();
    cluster.staleness_samples = 100;
    for node in &nodes {
        cluster.stop(*node).await;
    }
    cluster.crash_all(&nodes);
    cluster.boot_all(&nodes).await;
    for (one, other) in [(WRITER, READER), (WRITER, NodeId(3))] {
        cluster.network.set_delay(one, other, ms(100));
        cluster.network.set_delay(other, one, ms(100));
    }
    sleep(Duration::from_secs(5)).await;
    cluster
}

/// Returns the counts of a node once it has checked its samples.
async fn counts(cluster: &TestCluster, node: NodeId) -> TrafficCounts {
    sleep(Duration::from_secs(3)).await;
    match cluster.client().call(node, Request::Traffic(TrafficQuery {}), 1000).await {
        Ok(Reply::Traffic(report)) => report.total,
        other => panic!("unexpected reply: {other:?}"),
    }
}

/// A sampled read counts as stale only if it missed an acknowledged write.
#[tokio::test(start_paused = true)]
async fn missed_write_is_counted_with_its_age_despite_a_wrong_clock() {
    let cluster = start().await;
    cluster.clock(WRITER).jump(3_600_000);
    for (key, delay_ms) in [("early", 40), ("late", 150), ("later", 300), ("latest", 400)] {
        cluster.put(WRITER, key, "v", &blind(), &w(1)).await.expect("the writer is up");
        sleep(ms(delay_ms)).await;
        let found = cluster.get(READER, key, &local()).await.expect("the reader is up");
        assert_eq!(values(&found).is_empty(), key == "early");
    }
    let reads = counts(&cluster, READER).await;
    assert_eq!((reads.reads, reads.sampled, reads.stale, reads.incomplete), (4, 4, 1, 0));
    assert_eq!(reads.stale_share(), Some(0.25));
    let stale_by = reads.stale_by.tail_quantile(2).expect("one read was stale");
    assert!((ms(35)..ms(55)).contains(&stale_by), "{stale_by:?}");
    assert_eq!(counts(&cluster, WRITER).await.writes, 4);
}

/// A load would also put the record into the cache, where it hides later damage from reads.
#[tokio::test(start_paused = true)]
async fn check_does_not_load_a_recently_written_record() {
    let cluster = start().await;
    let disk = cluster.node(NodeId(3)).disk();
    let (delay, cached_for) = ((ms(1), ms(1)), ms(5));
    disk.simulate_cold_reads(ColdReads { seed: 1, misses_per_mille: 1000, delay, cached_for });
    cluster.put(WRITER, "k", "v", &blind(), &w(3)).await.expect("all owners are up");
    sleep(ms(500)).await;
    let before = disk.read_counts().pooled;
    cluster.get(READER, "k", &local()).await.expect("the reader is up");
    let reads = counts(&cluster, READER).await;
    assert_eq!((reads.sampled, reads.stale, reads.incomplete), (1, 0, 0));
    assert_eq!(disk.read_counts().pooled, before);
}

/// A sampled read counts as stale only if it missed an acknowledged write.
///
/// The read misses a write that the writer has stored, but has not acknowledged yet.
#[tokio::test(start_paused = true)]
async fn read_that_is_concurrent_with_a_write_is_not_stale() {
    let (cluster, no_context) = (start().await, blind());
    let read = async {
        sleep(ms(50)).await;
        cluster.get(READER, "k", &local()).await.expect("the reader is up")
    };
    let (written, found) = tokio::join!(cluster.put(WRITER, "k", "v", &no_context, &DEFAULT), read);
    assert!(written.is_ok() && values(&found).is_empty());
    cluster.get(READER, "k", &DEFAULT).await.expect("all are up");
    let reads = counts(&cluster, READER).await;
    assert_eq!((reads.sampled, reads.stale), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn read_in_a_partition_is_counted_as_stale_after_the_partition_heals() {
    let cluster = start().await;
    cluster.split(&[WRITER]);
    cluster.put(WRITER, "k", "v", &blind(), &w(1)).await.expect("the writer is up");
    sleep(Duration::from_secs(1)).await;
    cluster.get(READER, "k", &local()).await.expect("the reader is up");
    let during = counts(&cluster, READER).await;
    assert_eq!((during.sampled, during.stale, during.incomplete), (1, 0, 1));
    cluster.heal();
    sleep(Duration::from_secs(10)).await;
    let after = counts(&cluster, READER).await;
    assert_eq!((after.sampled, after.stale), (1, 1));
}

/// A tenth of 3,000 reads is stale, and at most 25 are sampled in each interval of 250 ms.
#[tokio::test(start_paused = true)]
async fn share_of_many_reads_is_estimated_from_a_bounded_sample() {
    let cluster = start().await;
    for round in 0..30 {
        let key = format!("key {round}");
        cluster.put(WRITER, &key, "v", &blind(), &w(1)).await.expect("the writer is up");
        sleep(ms(10)).await;
        let options = local();
        let read = |number| cluster.get(READER, if number < 10 { &key } else { "other" }, &options);
        futures_util::future::try_join_all((0..100).map(read)).await.expect("the reader is up");
        sleep(ms(300)).await;
    }
    let reads = counts(&cluster, READER).await;
    assert_eq!((reads.reads, reads.sampled, reads.estimated_reads), (3000, 750, 3000));
    assert!(reads.stale_share().is_some_and(|share| (0.07..0.13).contains(&share)), "{reads:?}");
}

/// Only one direction is slow, so the reader's estimate of the writer's clock is 50 ms off.
#[tokio::test(start_paused = true)]
async fn overlapping_quorums_are_not_stale_on_an_asymmetric_link() {
    let cluster = start().await;
    for (one, other) in [(WRITER, READER), (WRITER, NodeId(3)), (NodeId(3), WRITER)] {
        cluster.network.set_delay(one, other, Duration::ZERO);
    }
    cluster.get(READER, "k", &DEFAULT).await.expect("all are up");
    sleep(ms(10)).await;
    cluster.put(WRITER, "k", "v", &blind(), &DEFAULT).await.expect("all are up");
    let reads = counts(&cluster, READER).await;
    assert_eq!((reads.sampled, reads.stale), (1, 0));
}
