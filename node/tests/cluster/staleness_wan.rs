//! Reads with a staleness bound while the link between two datacenters is cut. The simulator's
//! tests run the public scenarios again with a mutation, and expect them to fail.

use std::time::Duration;

use atoll_antientropy::Kind;
use atoll_ring::{
    ConsistencyLevel::{EachQuorum, LocalQuorum},
    NodeId, QuorumRequest,
};
use atoll_wire::{
    ErrorCode, Failure, GetRequest, ListRequest, ReadRepairMode, Reply, Request,
    bucket::Layout,
    changes::CHANGES_MAX,
    range::{Interval, Intervals, RangeContent, RangeRequest},
    row_key,
};
use bytes::Bytes;
use tokio::time::sleep;

use crate::{
    bucket::{TestBucket, WriteParams, put},
    cluster::{DEFAULT, RequestOptions, TestCluster, at, blind, incompressible_text, values},
};

const RTT: Duration = Duration::from_millis(60);
const BOUND_MS: u32 = 300_000;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn row(key: &str, sort_key: &str) -> String {
    String::from_utf8(row_key::encode(key.as_bytes(), sort_key.as_bytes()).into()).expect("ASCII")
}

async fn create_sorted(cluster: &TestCluster) -> TestBucket {
    let layout = Layout::sorted();
    TestBucket::create_with_layout(cluster, Kind::Register, layout, Default::default()).await
}

async fn write(bucket: &TestBucket, via: NodeId, row: &str, options: &RequestOptions) {
    let (put, params) = (put("v"), WriteParams::ttl_ms(3_600_000));
    bucket.change(via, row, &put, &params, options).await.expect("enough owners are up");
}

fn range(content: RangeContent, bound_ms: u32) -> Request {
    Request::Range(RangeRequest {
        key: row("room", "").into(),
        limit: 100,
        content,
        repair: ReadRepairMode::None,
        max_staleness_ms: Some(bound_ms),
        intervals: Intervals { list: vec![Interval::default()], reverse: false }.encode(),
        ..RangeRequest::default()
    })
}

/// Sends a get, a range read, a count and a listing, and returns the size of each result.
async fn read_all(bucket: &TestBucket, via: NodeId) -> Vec<Result<usize, ErrorCode>> {
    let (quorum, max_staleness_ms) = (QuorumRequest::default(), Some(BOUND_MS));
    let (key, repair) = (row("room", "a").into(), ReadRepairMode::None);
    let get = GetRequest {
        key,
        session: None,
        quorum,
        repair,
        newer_than: None,
        max_staleness_ms,
        downgrade_after_ms: None,
    };
    let (prefix, page) = (Bytes::new(), Bytes::new());
    let list = ListRequest { prefix, page, limit: 100, quorum, rows: true, max_staleness_ms };
    let ranges = [RangeContent::Values, RangeContent::Count].map(|it| range(it, BOUND_MS));
    let mut sizes = Vec::new();
    for request in [Request::Get(get)].into_iter().chain(ranges).chain([Request::List(list)]) {
        let reply = bucket.client().call(via, request, 5000).await;
        sizes.push(reply.map_err(|failure| failure.code).map(|reply| match reply {
            Reply::Found(found) => values(&found).len(),
            Reply::Range(page) => {
                assert!(page.receipt.staleness.is_some_and(|it| it.from_one_replica));
                page.count as usize
            }
            Reply::Listed(listed) => {
                assert!(listed.receipt.staleness.is_some_and(|it| it.age_micros >= 1_000_000));
                listed.decode_keys().expect("valid keys").len()
            }
            other => panic!("unexpected reply: {other:?}"),
        }));
    }
    sizes
}

/// Two of the five nodes in eu are not owners. Another one restarts and thereby loses its votes.
#[tokio::test(start_paused = true)]
pub async fn every_read_works_on_every_node_until_the_bound_has_passed() {
    let mut cluster = TestCluster::start_datacenters("eu=5,us=1", "eu=3,us=1", RTT).await;
    let (bucket, eu) = (create_sorted(&cluster).await, cluster.nodes_in("eu"));
    for name in [row("room", "a"), row("room", "b"), row("hall", "a")] {
        write(&bucket, eu[0], &name, &at(EachQuorum, "eu")).await;
    }
    sleep(seconds(200)).await;
    cluster.cut_off("us");
    sleep(seconds(1)).await;
    for via in cluster.up() {
        assert_eq!(read_all(&bucket, via).await, [1, 2, 2, 3].map(Ok), "{via}");
    }
    let owner = *bucket.owners(&row("room", "")).iter().find(|it| eu.contains(it)).expect("three");
    cluster.crash(owner);
    cluster.boot(owner).await;
    sleep(seconds(20)).await;
    write(&bucket, owner, &row("room", "c"), &at(LocalQuorum, "eu")).await;
    sleep(seconds(260)).await;
    for via in &eu {
        assert_eq!(read_all(&bucket, *via).await, [1, 3, 3, 4].map(Ok), "{via}");
    }
    sleep(seconds(20)).await;
    for via in cluster.up() {
        assert_eq!(read_all(&bucket, via).await, [Err(ErrorCode::StalenessBoundNotMet); 4]);
    }
}

/// The change log of the only node in us must stay on while that node can poll nobody.
#[tokio::test(start_paused = true)]
async fn bound_counts_from_the_second_of_two_cuts() {
    let cluster = TestCluster::start_datacenters("eu=3,us=1", "eu=3,us=1", RTT).await;
    let bucket = create_sorted(&cluster).await;
    write(&bucket, NodeId(1), &row("room", "a"), &at(EachQuorum, "eu")).await;
    sleep(seconds(10)).await;
    cluster.cut_off("us");
    sleep(seconds(290)).await;
    cluster.heal();
    sleep(seconds(8)).await;
    cluster.cut_off("us");
    sleep(seconds(60)).await;
    for via in cluster.up() {
        assert_eq!(read_all(&bucket, via).await, [1; 4].map(Ok), "{via}");
    }
}

/// The poll that reports the new row returns within the bound, but the fetch does not.
#[tokio::test(start_paused = true)]
pub async fn range_with_a_pending_change_keeps_its_older_vote() {
    let cluster = TestCluster::start(3).await;
    let (bucket, [reader, peer, writer]) = (create_sorted(&cluster).await, [1, 2, 3].map(NodeId));
    let count = async || -> Result<u64, Failure> {
        match bucket.client().call(reader, range(RangeContent::Count, 200), 1000).await? {
            Reply::Range(page) => Ok(page.count),
            other => panic!("unexpected reply: {other:?}"),
        }
    };
    assert_eq!(count().await, Ok(0));
    sleep(seconds(5)).await;
    for (from, to) in [(reader, writer), (writer, reader)] {
        cluster.network.cut(from, to);
    }
    for (from, to) in [(reader, peer), (peer, reader)] {
        cluster.network.set_delay(from, to, Duration::from_millis(80));
    }
    sleep(Duration::from_millis(500)).await;
    write(&bucket, writer, &row("room", "a"), &DEFAULT).await;
    let count_after = async |delay_ms: u64| {
        sleep(Duration::from_millis(delay_ms)).await;
        assert_eq!(count().await, Ok(1), "after {delay_ms} ms");
    };
    futures_util::future::join_all((0..50).map(|number| count_after(201 + 10 * number))).await;
}

/// The backlog exceeds one reply to a poll. Every node in eu has served a recent bounded read.
#[tokio::test(start_paused = true)]
async fn large_backlog_crosses_the_link_once() {
    const VALUE_BYTES: usize = 500;
    let cluster = TestCluster::start_datacenters("eu=3,us=1", "eu=3,us=1", RTT).await;
    let (bucket, eu, us) =
        (create_sorted(&cluster).await, cluster.nodes_in("eu"), cluster.nodes_in("us")[0]);
    write(&bucket, eu[0], &row("room", "a"), &at(EachQuorum, "eu")).await;
    sleep(seconds(10)).await;
    cluster.cut_off("us");
    sleep(seconds(5)).await;
    let (value, options) = (incompressible_text(VALUE_BYTES), at(LocalQuorum, "us"));
    for number in 0..=CHANGES_MAX {
        cluster.put(us, &number.to_string(), &value, &blind(), &options).await.expect("us is up");
    }
    for via in &eu {
        assert_eq!(read_all(&bucket, *via).await, [1; 4].map(Ok), "{via}");
    }
    let sent_to_eu = || eu.iter().map(|to| cluster.network.bytes_sent(us, *to)).sum::<u64>();
    let before = sent_to_eu();
    cluster.heal();
    sleep(seconds(60)).await;
    let per_key = (sent_to_eu() - before) as usize / CHANGES_MAX;
    assert!((VALUE_BYTES..VALUE_BYTES * 3 / 2).contains(&per_key), "{per_key} bytes per key");

    // The gap has closed, so the bound counts from the second cut.
    cluster.cut_off("us");
    sleep(seconds(280)).await;
    for via in &eu {
        assert_eq!(read_all(&bucket, *via).await, [1; 4].map(Ok), "{via}");
    }
}

/// The small bound leads to six polls per round trip, and the backlog's keys fill five replies.
#[tokio::test(start_paused = true)]
async fn frequent_polls_list_only_one_page_of_a_large_backlog() {
    const KEYS: usize = 2400;
    const KEY_BYTES: usize = 1000;
    let cluster = TestCluster::start_datacenters("eu=3,us=1", "eu=3,us=1", RTT).await;
    let (bucket, eu, us) =
        (create_sorted(&cluster).await, cluster.nodes_in("eu"), cluster.nodes_in("us")[0]);
    sleep(seconds(10)).await;
    cluster.cut_off("us");
    sleep(seconds(5)).await;
    let (prefix, options) = (incompressible_text(KEY_BYTES), at(LocalQuorum, "us"));
    for number in 0..KEYS {
        let key = format!("{prefix}{number}");
        cluster.put(us, &key, "v", &blind(), &options).await.expect("us is up");
    }
    for via in &eu {
        // The read sets the poll interval, whether or not it succeeds.
        let _ = bucket.client().call(*via, range(RangeContent::Count, 40), 1000).await;
    }
    let sent_to_eu = || eu.iter().map(|to| cluster.network.bytes_sent(us, *to)).sum::<u64>();
    let before = sent_to_eu();
    cluster.heal();
    sleep(seconds(10)).await;
    // Each key crosses in a hint, and a fifth of the keys in one reply to each of three nodes.
    let per_key = (sent_to_eu() - before) as usize / KEYS;
    assert!((KEY_BYTES * 3 / 2..KEY_BYTES * 5 / 2).contains(&per_key), "{per_key} bytes per key");
}

/// The restarted nodes already count toward quorums, so their recovery can wait for the hints.
#[tokio::test(start_paused = true)]
async fn backlog_crosses_the_link_once_after_restarts_during_the_cut() {
    const KEYS: usize = 3000;
    const VALUE_BYTES: usize = 500;
    let mut cluster = TestCluster::start_datacenters("eu=3,us=1", "eu=3,us=1", RTT).await;
    cluster.enable_anti_entropy();
    let (eu, us) = (cluster.nodes_in("eu"), cluster.nodes_in("us")[0]);
    sleep(seconds(10)).await;
    cluster.cut_off("us");
    sleep(seconds(5)).await;
    let (value, options) = (incompressible_text(VALUE_BYTES), at(LocalQuorum, "us"));
    for number in 0..KEYS {
        cluster.put(us, &number.to_string(), &value, &blind(), &options).await.expect("us is up");
    }
    for node in &eu {
        cluster.crash(*node);
        cluster.boot(*node).await;
        sleep(seconds(20)).await;
    }
    let sent_to_eu = || eu.iter().map(|to| cluster.network.bytes_sent(us, *to)).sum::<u64>();
    let before = sent_to_eu();
    cluster.heal();
    sleep(seconds(60)).await;
    let per_key = (sent_to_eu() - before) as usize / KEYS;
    assert!((VALUE_BYTES..VALUE_BYTES * 3 / 2).contains(&per_key), "{per_key} bytes per key");
    cluster.assert_converged("0", &[&value]).await;
}

/// Returns the bytes that one node has sent to a peer in another datacenter.
fn sent(cluster: &TestCluster) -> u64 {
    cluster.network.bytes_sent(cluster.nodes_in("eu")[0], cluster.nodes_in("us")[0])
}

#[tokio::test(start_paused = true)]
async fn idle_datacenters_exchange_little_traffic() {
    let cluster = TestCluster::start_datacenters("eu=3,us=3", "3", RTT).await;
    sleep(seconds(10)).await;
    let before = sent(&cluster);
    sleep(seconds(100)).await;
    let per_second = (sent(&cluster) - before) / 100;
    assert!(per_second < 600, "{per_second} bytes per second");
}
