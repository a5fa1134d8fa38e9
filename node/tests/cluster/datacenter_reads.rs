//! Reads across datacenters: which replicas they query, how long they take and what they report.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation};
use atoll_ring::{
    ConsistencyLevel::{self, Count, EachQuorum, LocalOne, LocalQuorum},
    NodeId, QuorumRequest,
};
use atoll_wire::{
    BucketChange, ErrorCode, Guarantee, ReadRepairMode, Receipt, RegistryChange, ReplicaOutcome,
    Request, WriteRequest,
    bucket::{Properties, PropertyUpdate},
};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use tokio::time::Instant;

use crate::{
    bucket::{TestBucket, VisibleValue, WriteParams, add, put, remove, visible_value},
    cluster::{
        DEFAULT, RequestOptions, TestCluster, at, blind, datacenter, incompressible_text, r,
        values, w,
    },
    list::{list_all, page},
    strong::{self, StrongBucket},
};

const RTT: Duration = Duration::from_millis(60);
const MAJORITY: ConsistencyLevel = ConsistencyLevel::Quorum;

/// Less than a one-way trip between datacenters.
const LOCAL: Duration = Duration::from_millis(25);

async fn start(nodes: &str) -> TestCluster {
    TestCluster::start_datacenters(nodes, "3", RTT).await
}

async fn timed<T>(request: impl Future<Output = T>) -> (T, Duration) {
    let start = Instant::now();
    (request.await, start.elapsed())
}

/// Returns the replicas in a datacenter that a request contacted.
fn contacted_in(receipt: &Receipt, name: &str) -> usize {
    let reports = receipt.replicas.iter();
    reports
        .filter(|report| report.outcome != ReplicaOutcome::NotContacted)
        .filter(|report| receipt.datacenter_of(report.node) == Some(datacenter(name)))
        .count()
}

/// Returns the bytes sent between eu and us.
fn wan_bytes(cluster: &TestCluster) -> u64 {
    let (eu, us, network) = (cluster.nodes_in("eu"), cluster.nodes_in("us"), &cluster.network);
    let pairs = eu.iter().flat_map(|one| us.iter().map(move |other| (*one, *other)));
    pairs.map(|(one, other)| network.bytes_sent(one, other) + network.bytes_sent(other, one)).sum()
}

/// The WAN has stalled, and no node has noticed yet. The bucket's default r is global.
#[tokio::test(start_paused = true)]
async fn local_requests_and_their_hidden_reads_do_not_wait_for_a_stalled_wan() {
    let mut cluster = start("eu=4,us=3").await;
    let properties = Properties { r: Some(EachQuorum), ..Properties::default() };
    let sets = TestBucket::create_with(&cluster, Kind::Set, properties).await;
    let (eu, local) = (cluster.nodes_in("eu"), at(LocalQuorum, "eu"));
    cluster.set_wan_rtt(Duration::from_secs(20));
    let ((), elapsed) = timed(async {
        for via in &eu {
            cluster.put(*via, "k", "v", &blind(), &local).await.expect("eu is up");
            for repair in [ReadRepairMode::Async, ReadRepairMode::Blocking] {
                for level in [LocalOne, LocalQuorum] {
                    let options = RequestOptions { repair, ..at(level, "eu") };
                    let found = cluster.get(*via, "k", &options).await.expect("eu is up");
                    assert_eq!(contacted_in(&found.receipt, "us"), 0);
                }
            }
            cluster.delete(*via, "k", &blind(), &local).await.expect("eu is up");
            for operation in [add(&["a", "b"]), remove(&["a"]), Operation::Clear] {
                let quorum = QuorumRequest { r: None, ..local.quorum() };
                let write = WriteRequest {
                    ttl_ms: Some(60_000),
                    returning: true,
                    ..WriteRequest::new("s".into(), quorum, &operation)
                };
                sets.client().call(*via, Request::Write(write), 1000).await.expect("eu is up");
            }
        }
        assert!(list_all(&sets, &eu, "", &local, 100).await.0.is_empty());
    })
    .await;
    assert!(elapsed < Duration::from_millis(200), "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn failed_read_names_the_datacenter_and_does_not_borrow_from_another() {
    let mut cluster = start("eu=3,us=4").await;
    let (eu, us) = (cluster.owners_in("eu", "k"), cluster.owners_in("us", "k"));
    cluster.put(eu[0], "k", "v", &blind(), &w(6)).await.expect("all owners are up");
    cluster.crash_all(&eu[1..]);
    cluster.settle().await;
    for (via, level) in [(eu[0], LocalQuorum), (us[0], LocalQuorum), (us[0], EachQuorum)] {
        let sloppy = RequestOptions { sloppy: true, ..at(level, "eu") };
        let failure = cluster.get(via, "k", &sloppy).await.expect_err("eu has one owner");
        assert_eq!((failure.code, failure.received), (ErrorCode::ReadQuorumNotMet, 1));
        assert!(failure.detail.contains("1 of 2 required responses in datacenter eu"), "{failure}");
        let receipt = failure.receipt.expect("the replicas are listed");
        assert!(receipt.replicas.iter().all(|report| report.fallback_for.is_none()), "{receipt:?}");
        assert_eq!(receipt.shortfall().and_then(|it| it.datacenter), Some(datacenter("eu")));
    }
    let found = cluster.get(eu[0], "k", &at(MAJORITY, "eu")).await.expect("four owners are up");
    assert_eq!(found.receipt.guarantee(), Guarantee::Strict { overlaps_with: 3 });
    let unknown = cluster.get(eu[0], "k", &at(LocalOne, "ap")).await.expect_err("no such name");
    assert_eq!(unknown.code, ErrorCode::BadDatacenter);
}

/// The write is on its way to us for a second, during which only eu has it.
#[tokio::test(start_paused = true)]
async fn each_quorum_and_sessions_see_a_write_that_a_local_read_misses() {
    let cluster = start("eu=3,us=3").await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let (eu, us) = (cluster.nodes_in("eu"), cluster.nodes_in("us"));
    for far in &us {
        cluster.network.set_delay(eu[0], *far, Duration::from_secs(1));
    }
    let params = WriteParams { session: Some(Bytes::new()), ..WriteParams::none() };
    let stored = bucket.change(eu[0], "k", &put("v"), &params, &at(LocalQuorum, "eu")).await;
    let session = stored.expect("eu is up").session;
    tokio::time::sleep(Duration::from_millis(5)).await;
    let local = RequestOptions { repair: ReadRepairMode::None, ..at(LocalQuorum, "us") };
    let missed = bucket.get(us[0], "k", None, &local).await.expect("us is up");
    assert_eq!(visible_value(&missed), VisibleValue::values(&[]));
    let expected = Guarantee::LocalStrict { datacenter: datacenter("us"), overlaps_with: 2 };
    assert_eq!(missed.receipt.guarantee(), expected);

    let each = RequestOptions { level: Some(EachQuorum), ..local.clone() };
    let found = bucket.get(us[0], "k", None, &each).await.expect("all owners are up");
    assert_eq!(visible_value(&found), VisibleValue::values(&["v"]));

    let (repairing, session) = (at(LocalQuorum, "us"), Some(session));
    let (found, elapsed) = timed(bucket.get(us[0], "k", session.clone(), &repairing)).await;
    let found = found.expect("eu has the write");
    assert_eq!(visible_value(&found), VisibleValue::values(&["v"]));
    assert!(contacted_in(&found.receipt, "us") == 3 && elapsed < 2 * RTT, "{elapsed:?}");
    // Read repair has copied the write to us, so the session no longer needs eu.
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.cut_off("us");
    let (found, elapsed) = timed(bucket.get(us[1], "k", session, &repairing)).await;
    assert!(found.is_ok() && elapsed < LOCAL, "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn large_value_crosses_the_wan_only_if_it_differs_and_then_once() {
    const BYTES: u64 = 200_000;
    let cluster = start("eu=4,us=3").await;
    let (eu, us) = (cluster.owners_in("eu", "k"), cluster.owners_in("us", "k"));
    let value = incompressible_text(BYTES as usize);
    let stored = cluster.put(us[0], "k", &value, &blind(), &w(6)).await.expect("all are up");
    let copies = async |via, options: RequestOptions, expected: &str| {
        let before = wan_bytes(&cluster);
        let options = RequestOptions { repair: ReadRepairMode::None, ..options };
        let (found, elapsed) = timed(cluster.get(via, "k", &options)).await;
        assert!(values(&found.expect("all are up")) == [expected]);
        ((wan_bytes(&cluster) - before) / BYTES, elapsed.as_millis() / RTT.as_millis())
    };
    for via in [eu[0], cluster.non_owner("k")] {
        assert_eq!(copies(via, r(6), &value).await, (0, 1), "via {via}");
    }
    assert_eq!(copies(eu[0], at(LocalQuorum, "us"), &value).await, (0, 1));
    assert_eq!(copies(cluster.non_owner("k"), at(LocalQuorum, "us"), &value).await, (1, 2));

    // The newer value is still on its way to eu when eu[0] queries two owners in us.
    let newer = format!("{value}!");
    for near in cluster.nodes_in("eu") {
        cluster.network.set_delay(us[0], near, Duration::from_secs(3));
    }
    cluster.put(us[0], "k", &newer, &stored.context, &w(3)).await.expect("us is up");
    tokio::time::sleep(Duration::from_millis(1)).await;
    let before = wan_bytes(&cluster);
    let each = RequestOptions { timeout_ms: 2000, ..at(EachQuorum, "eu") };
    let each = RequestOptions { repair: ReadRepairMode::None, ..each };
    cluster.network.set_delay(us[0], eu[0], RTT / 2);
    assert!(values(&cluster.get(eu[0], "k", &each).await.expect("all are up")) == [newer]);
    assert_eq!((wan_bytes(&cluster) - before) / BYTES, 1);
}

#[tokio::test(start_paused = true)]
async fn distant_owners_are_not_hedged_and_do_not_hedge_a_local_level() {
    let cluster = start("eu=3,us=3").await;
    let eu = cluster.owners_in("eu", "k");
    cluster.put(eu[0], "k", "v", &blind(), &w(6)).await.expect("all owners are up");
    let (local, each) = (at(LocalQuorum, "eu"), at(EachQuorum, "eu"));
    for number in 0..300 {
        let options = if number % 30 == 29 { &each } else { &local };
        cluster.get(eu[0], "k", options).await.expect("all owners are up");
    }
    assert_eq!(cluster.status(eu[0]).await.hedges, 0);
    for slow in &eu[1..] {
        cluster.network.set_delay(*slow, eu[0], Duration::from_millis(400));
    }
    let found = cluster.get(eu[0], "k", &local).await.expect("the owners are only slow");
    assert_eq!((contacted_in(&found.receipt, "eu"), contacted_in(&found.receipt, "us")), (3, 0));
    assert_eq!(cluster.status(eu[0]).await.hedges, 1);
}

/// The zones a, b and c of one datacenter are 30, 60 and 80 ms apart.
#[tokio::test(start_paused = true)]
async fn read_across_distant_zones_queries_only_the_nearest_owners() {
    let cluster = TestCluster::start(3).await;
    let [a, b, c] = [1, 2, 3].map(NodeId);
    for (one, other, round_trip) in [(a, b, 30), (a, c, 60), (b, c, 80)] {
        cluster.network.set_delay(one, other, Duration::from_millis(round_trip / 2));
        cluster.network.set_delay(other, one, Duration::from_millis(round_trip / 2));
    }
    cluster.put(a, "k", "v", &blind(), &w(3)).await.expect("all owners are up");
    tokio::time::sleep(Duration::from_secs(15)).await;
    for (via, nearest_ms) in [(a, 30), (b, 30), (c, 60)] {
        for _ in 0..80 {
            assert_eq!(timed(cluster.get(via, "k", &r(1))).await.1, Duration::ZERO);
            assert_eq!(timed(cluster.get(via, "k", &r(2))).await.1.as_millis(), nearest_ms);
        }
        assert_eq!(cluster.status(via).await.hedges, 0);
    }
}

/// Every key is only in us, so each must be resolved by a read.
#[tokio::test(start_paused = true)]
async fn listing_across_datacenters_does_not_take_a_round_trip_per_partition() {
    let cluster = start("eu=3,us=3").await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let (eu, us) = (cluster.nodes_in("eu"), cluster.nodes_in("us"));
    let keys = bucket.keys_in_same_partition(&bucket.row("k"), 40);
    let keys = keys.into_iter().chain((0..20).map(|number| format!("key {number}")));
    let keys: Vec<String> = keys.collect();
    cluster.cut_off("us");
    let (options, params, value) = (at(LocalQuorum, "us"), WriteParams::none(), put("v"));
    let writes = keys.iter().map(|key| bucket.change(us[0], key, &value, &params, &options));
    assert!(join_all(writes).await.iter().all(Result::is_ok));
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster.heal();
    cluster.isolate(us[0]);
    cluster.settle().await;
    assert!(list_all(&bucket, &eu, "", &at(LocalQuorum, "eu"), 1000).await.0.is_empty());
    let ((listed, _), elapsed) =
        timed(list_all(&bucket, &eu, "", &at(EachQuorum, "eu"), 1000)).await;
    assert_eq!(listed, keys.into_iter().collect());
    assert!(elapsed < 20 * RTT, "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn listing_of_a_small_bucket_scans_each_distant_member_once() {
    let cluster = start("eu=3,us=3").await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let (eu, options) = (cluster.nodes_in("eu"), at(EachQuorum, "eu"));
    page(&bucket, eu[0], "", &Bytes::new(), &options, 1000).await.expect("all are up");
    let (_, elapsed) = timed(list_all(&bucket, &eu, "", &options, 1000)).await;
    assert!(elapsed < 3 * RTT, "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn strong_key_serves_both_datacenters_at_any_distance() {
    for rtt in [RTT, 5 * RTT] {
        let cluster = TestCluster::start_datacenters("eu=3,us=3", "3", rtt).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        let bucket = StrongBucket::create(&cluster).await;
        let (eu, us) = (cluster.nodes_in("eu"), cluster.nodes_in("us"));
        // The first write takes three round trips: the forwarding, the promises and the votes.
        let write = WriteRequest::new("k".into(), Default::default(), &put("0"));
        bucket.0.client().call(us[0], Request::Write(write), 1000).await.expect("all are up");
        let increment = async |via| {
            for _ in 0..10 {
                bucket.apply(via, "k", strong::add(1)).await;
            }
        };
        let read = async {
            for _ in 0..10 {
                bucket.get(us[2], "k").await.expect("all owners are up");
            }
        };
        join(join(increment(eu[1]), increment(us[1])), read).await;
        tokio::time::sleep(rtt).await;
        let (found, elapsed) = timed(bucket.get(us[0], "k")).await;
        assert_eq!(found.expect("all owners are up").1.as_deref(), Some("20"));
        assert!(elapsed < rtt + LOCAL, "{elapsed:?}");
        let refused = bucket.0.get(us[0], "k", None, &at(LocalQuorum, "us")).await;
        let detail = refused.expect_err("there is no local consensus").detail;
        assert!(detail.starts_with("local-quorum cannot be used with a strong bucket"), "{detail}");
    }
}

/// us has a majority of the owners on its own.
#[tokio::test(start_paused = true)]
async fn strong_key_is_proposed_in_the_largest_datacenter() {
    let cluster = TestCluster::start_datacenters("eu=1,us=3", "eu=1,us=3", RTT).await;
    let bucket = StrongBucket::create(&cluster).await;
    let (_, elapsed) = timed(bucket.apply(cluster.nodes_in("us")[0], "k", strong::add(1))).await;
    assert!(elapsed < LOCAL, "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn bucket_defaults_may_count_all_owners_but_no_more() {
    let cluster = start("eu=3,us=3").await;
    let alter = async |count| {
        let set = Properties { w: Some(Count(count)), ..Properties::default() };
        let change = RegistryChange::Alter(
            cluster.bucket(),
            PropertyUpdate { set, ..PropertyUpdate::default() },
        );
        let change = BucketChange { change, requested_ms: 0, registry: Bytes::new() };
        cluster.client().call(NodeId(1), Request::BucketChange(change), 1000).await
    };
    alter(5).await.expect("the bucket has six owners");
    let refused = alter(7).await.expect_err("the bucket has six owners");
    assert!(refused.detail.contains("w=7 is more than n=6"), "{refused}");
    let stored = cluster.put(NodeId(1), "k", "v", &blind(), &DEFAULT).await.expect("all are up");
    assert_eq!(stored.receipt.needed, 5);
}

#[tokio::test(start_paused = true)]
async fn explanation_states_the_effect_of_losing_each_datacenter() {
    let cluster = start("eu=3,us=3,za=3").await;
    let via = cluster.nodes_in("eu")[0];
    let explain = async |level| {
        cluster.client().explain(via, "k", &at(level, "eu")).await.expect("the node is up")
    };
    for (level, in_eu, elsewhere) in [
        (LocalQuorum, (false, false), (true, true)),
        (MAJORITY, (true, true), (true, true)),
        (EachQuorum, (false, true), (false, true)),
    ] {
        let losses = explain(level).await.datacenter_losses();
        let effects =
            losses.iter().map(|loss| (loss.writes_succeed, loss.keeps_acknowledged_writes));
        assert_eq!(effects.collect::<Vec<_>>(), [in_eu, elsewhere, elsewhere], "{level}");
    }
    for _ in 0..20 {
        cluster.get(via, "k", &r(9)).await.expect("all owners are up");
    }
    let (local, each) = (explain(LocalQuorum).await, explain(EachQuorum).await);
    let read_ms = [&local, &each].map(|it| it.expected_read().expect("measured").p50_micros / 1000);
    assert!(read_ms[0] < 2 && (55..80).contains(&read_ms[1]), "{read_ms:?}");
    assert_eq!(local.wan_copies_per_write(), 2);
    assert!((75_000..100_000).contains(&local.smallest_bound_micros().expect("all are up")));
}
