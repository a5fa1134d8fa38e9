//! The share of bounded reads that one replica answers under write load, with 60 ms between sites.

use std::{cell::RefCell, time::Duration};

use atoll_antientropy::{Kind, ReadValue};
use atoll_ring::{NodeId, QuorumRequest};
use atoll_wire::{Request, WriteRequest};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until};

use crate::{
    bucket::{self, TestBucket},
    cluster::TestCluster,
    staleness::{is_from_one_replica, ms, request, send},
};

const BOUND_MS: u32 = 200;

/// The time after the first read from which reads count toward the share.
const WARM_UP: Duration = Duration::from_millis(1500);

/// Returns a key of a skewed distribution: half of the requests use the same one.
fn key(number: u64) -> String {
    let random = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    format!("k{}", random.trailing_zeros().pow(2) * (1 + u32::from(random.is_multiple_of(3))))
}

/// Increments and reads counters through all running nodes, 100 times per second each. Asserts that
/// no read is too stale and that one replica answers at least 95% of those after the warm-up.
async fn assert_served_by_one_replica(cluster: &TestCluster, bucket: &TestBucket) {
    let (nodes, start) = (&cluster.up(), Instant::now());
    let acknowledged = &RefCell::new(Vec::new());
    let via = |number: u64| nodes[usize::try_from(number).expect("it is small") % nodes.len()];
    let write = |number: u64| async move {
        sleep_until(start + ms(10 * number)).await;
        let write =
            WriteRequest::new(key(number).into(), QuorumRequest::default(), &bucket::once(1));
        let written = bucket.client().call(via(number), Request::Write(write), 1000).await;
        written.expect("a majority is up");
        acknowledged.borrow_mut().push((key(number), Instant::now()));
    };
    let read = |number: u64| async move {
        sleep_until(start + ms(10 * number + 3)).await;
        let (key, began) = (key(number + 7), Instant::now());
        let found = send(bucket.client(), via(number), request(&key, BOUND_MS)).await;
        let found = found.expect("a majority is up");
        let age = Duration::from_micros(found.receipt.staleness.expect("a bound").age_micros);
        let is_covered = |(written, at): &&(String, Instant)| *written == key && *at + age < began;
        let expected = acknowledged.borrow().iter().filter(is_covered).count();
        let count = match ReadValue::decode(&found.reading) {
            Ok(ReadValue::Counter(count)) => count,
            other => panic!("not a counter: {other:?}"),
        };
        assert!(count >= expected.try_into().expect("it is small"), "{key}: {found:?}");
        (began >= start + WARM_UP).then(|| is_from_one_replica(&found))
    };
    let (_, reads) = tokio::join!(join_all((0..250).map(write)), join_all((0..250).map(read)));
    let reads: Vec<bool> = reads.into_iter().flatten().collect();
    let local = reads.iter().filter(|is_local| **is_local).count();
    assert!(100 * local >= 95 * reads.len(), "{local} of {} from one replica", reads.len());
}

/// Runs the load on a healthy cluster, with an owner down, and just after that owner's restart.
async fn assert_served_across_an_outage(mut cluster: TestCluster) {
    cluster.enable_anti_entropy();
    let bucket = TestBucket::create(&cluster, Kind::Counter).await;
    assert_served_by_one_replica(&cluster, &bucket).await;
    cluster.crash(NodeId(3));
    assert_served_by_one_replica(&cluster, &bucket).await;
    cluster.boot(NodeId(3)).await;
    cluster.settle().await;
    assert_served_by_one_replica(&cluster, &bucket).await;
}

#[tokio::test(start_paused = true)]
async fn one_replica_serves_95_percent_in_three_distant_zones() {
    let cluster = TestCluster::start(3).await;
    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)] {
        cluster.network.set_delay(NodeId(from), NodeId(to), ms(30));
    }
    assert_served_across_an_outage(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn one_replica_serves_95_percent_of_local_writes_from_two_datacenters() {
    let cluster = TestCluster::start_datacenters("eu=3,us=3", "3", ms(60)).await;
    assert_served_across_an_outage(cluster).await;
}
