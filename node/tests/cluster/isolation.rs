//! One faulty node fails no request: an isolated node releases its requests, and the other nodes do
//! not wait for it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use atoll_antientropy::{Kind, Operation, ReadValue};
use atoll_node::Node;
use atoll_paxos::ChangeCondition;
use atoll_ring::{ClusterId, Epoch, NodeId, QuorumRequest};
use atoll_transport::{Caller, Handler, HandlerReply};
use atoll_wire::{
    Envelope, ErrorCode, Failure, GetRequest, ReadRepairMode, Reply, Request, TransactRequest,
    TransactionPart, WriteEffect, WriteRequest,
    bucket::{Layout, Properties},
    feed::FeedRequest,
    row_batch::{self, BatchRow},
    row_key,
};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::{
    bucket::{TestBucket, VisibleValue, WriteParams, add, once, put, visible_value},
    cluster::{SLOPPY, TestCluster},
    key_expiry::{GC_TIME, start_with_gc},
};

const KEY: &str = "seat";

/// The time within which an isolated node releases a request that has just arrived.
const RELEASE_TIME: Duration = Duration::from_millis(300);

/// The directions in which the links of a node are cut: outbound and inbound.
const CUTS: [(bool, bool); 3] = [(true, true), (true, false), (false, true)];

fn cut(cluster: &TestCluster, node: NodeId, (outbound, inbound): (bool, bool)) {
    for other in cluster.up().into_iter().filter(|other| *other != node) {
        if outbound {
            cluster.network.cut(node, other);
        }
        if inbound {
            cluster.network.cut(other, node);
        }
    }
}

async fn start(nodes: u32, kind: Kind) -> (TestCluster, TestBucket, [NodeId; 3]) {
    let cluster = TestCluster::start(nodes).await;
    let bucket = TestBucket::create(&cluster, kind).await;
    let owners = bucket.owners(KEY).try_into().expect("three owners");
    (cluster, bucket, owners)
}

fn write(operation: &Operation) -> WriteRequest {
    WriteRequest::new(KEY.into(), QuorumRequest::default(), operation)
}

fn get(newer_than: Option<u64>) -> Request {
    Request::Get(GetRequest {
        key: KEY.into(),
        session: None,
        quorum: QuorumRequest::default(),
        repair: ReadRepairMode::Async,
        newer_than,
        max_staleness_ms: None,
        downgrade_after_ms: None,
    })
}

/// Sends a request with a long timeout to an isolated node, and expects it to be released.
async fn released(bucket: &TestBucket, via: NodeId, operation: u128, request: Request) -> Failure {
    let (client, started) = (bucket.client().allowing_release(), Instant::now());
    let failure = client.call_as(operation, via, request, 10_000).await.expect_err("isolated");
    assert_eq!(failure.code, ErrorCode::Isolated, "{failure}");
    assert!(started.elapsed() <= RELEASE_TIME, "{:?}", started.elapsed());
    failure
}

async fn resume(
    bucket: &TestBucket,
    via: NodeId,
    write: &WriteRequest,
    failure: &Failure,
) -> Reply {
    let resumed = write.resumed_after(failure).expect("the write was released");
    bucket.client().call(via, Request::Write(resumed), 750).await.expect("a quorum is up")
}

/// An isolated node fails no request, and no write is applied twice.
///
/// With only the inbound links cut, the other owners already have the write.
#[tokio::test(start_paused = true)]
async fn released_write_is_applied_once_however_often_it_is_resumed() {
    for (kind, operation, expected) in [
        (Kind::Register, put("ann"), VisibleValue::values(&["ann"])),
        (Kind::Lww, put("ann"), VisibleValue::values(&["ann"])),
        (Kind::Counter, once(5), VisibleValue::Number(5)),
        (Kind::Set, add(&["ann"]), VisibleValue::elements(&["ann"])),
    ] {
        for directions in CUTS {
            let (cluster, bucket, [a, b, c]) = start(5, kind).await;
            cut(&cluster, a, directions);
            let write = WriteRequest { returning: true, ..write(&operation) };
            let failure = released(&bucket, a, 1 << 64, Request::Write(write.clone())).await;
            assert_eq!(failure.effect, WriteEffect::Applied(1));
            for via in cluster.up().into_iter().filter(|node| *node != a) {
                let Reply::Written(stored) = resume(&bucket, via, &write, &failure).await else {
                    panic!("not the reply to a write");
                };
                assert_eq!(stored.dot.0, a.0);
                let returned = ReadValue::decode(&stored.returned.reading).expect("a value");
                assert_eq!(VisibleValue::from_read_value(&returned), expected);
            }
            assert!([b, c].iter().all(|owner| bucket.state(&cluster, *owner, KEY).is_some()));
            cluster.heal();
            sleep(Duration::from_secs(20)).await;
            bucket.assert_converged(&cluster, KEY, &expected).await;
        }
    }
}

/// Regression test: the links of an isolated node time out after a few seconds, and a write that
/// was in flight at that moment failed instead of being released.
#[tokio::test(start_paused = true)]
async fn write_is_released_if_all_links_break_after_it_was_applied() {
    let (mut cluster, bucket, [a, b, c]) = start(3, Kind::Counter).await;
    cluster.crash_all(&[b, c]);
    let failure = released(&bucket, a, 1 << 64, Request::Write(write(&once(5)))).await;
    assert_eq!(failure.effect, WriteEffect::Applied(1));
    cluster.boot_all(&[b, c]).await;
    sleep(Duration::from_secs(5)).await;
    resume(&bucket, b, &write(&once(5)), &failure).await;
    sleep(Duration::from_secs(20)).await;
    bucket.assert_converged(&cluster, KEY, &VisibleValue::Number(5)).await;
}

/// A second event would reappear as a sibling when the isolated node returns.
#[tokio::test(start_paused = true)]
async fn context_of_a_resumed_write_replaces_the_copy_on_the_isolated_node() {
    let (cluster, bucket, [a, b, _]) = start(3, Kind::Register).await;
    cluster.isolate(a);
    let failure = released(&bucket, a, 1 << 64, Request::Write(write(&put("ann")))).await;
    let Reply::Written(stored) = resume(&bucket, b, &write(&put("ann")), &failure).await else {
        panic!("not the reply to a write");
    };
    let params = WriteParams::context(&stored.context);
    bucket.change(b, KEY, &put("ben"), &params, &SLOPPY).await.expect("two owners are up");
    cluster.heal();
    sleep(Duration::from_secs(20)).await;
    bucket.assert_converged(&cluster, KEY, &VisibleValue::values(&["ben"])).await;
}

#[tokio::test(start_paused = true)]
async fn altered_or_misdirected_released_write_is_rejected() {
    let (cluster, bucket, [a, b, _]) = start(3, Kind::Register).await;
    let other_bucket = TestBucket::create(&cluster, Kind::Lww).await;
    cluster.isolate(a);
    let failure = released(&bucket, a, 1 << 64, Request::Write(write(&put("ann")))).await;
    let resumed = write(&put("ann")).resumed_after(&failure).expect("the write was released");
    let mut invalid = vec![
        (&bucket, WriteRequest { key: "other".into(), ..resumed.clone() }),
        (&other_bucket, resumed.clone()),
    ];
    for position in 0..resumed.operation.len() {
        let mut altered = resumed.operation.to_vec();
        altered[position] ^= 1;
        for operation in [altered.into(), resumed.operation.slice(..position)] {
            invalid.push((&bucket, WriteRequest { operation, ..resumed.clone() }));
        }
    }
    for (bucket, write) in invalid {
        let reply = bucket.client().call(b, Request::Write(write), 1000).await;
        assert_eq!(reply.expect_err("invalid").code, ErrorCode::BadOperation);
    }
    assert_eq!(bucket.state(&cluster, b, KEY), None);
}

#[tokio::test(start_paused = true)]
async fn released_batch_is_completed_with_all_its_rows() {
    let cluster = TestCluster::start(3).await;
    let layout = Layout { sorted: true, ..Layout::default() };
    let bucket =
        TestBucket::create_with_layout(&cluster, Kind::Counter, layout, Properties::default())
            .await;
    let row = |sort_key: &'static str| BatchRow {
        sort_key: sort_key.into(),
        context: Bytes::new(),
        change: once(1).encode().into(),
    };
    let batch = WriteRequest {
        key: row_key::batch_of(&row_key::encode(KEY.as_bytes(), b"")),
        operation: row_batch::encode(&[row("x"), row("y")]),
        ..write(&once(1))
    };
    cluster.isolate(NodeId(1));
    let failure = released(&bucket, NodeId(1), 1 << 64, Request::Write(batch.clone())).await;
    resume(&bucket, NodeId(2), &batch, &failure).await;
    for sort_key in [b"x", b"y"] {
        let Request::Get(read) = get(None) else { unreachable!() };
        let read = GetRequest { key: row_key::encode(KEY.as_bytes(), sort_key), ..read };
        let reply = bucket.client().call(NodeId(3), Request::Get(read), 1000).await;
        let Ok(Reply::Found(found)) = reply else { panic!("{reply:?}") };
        assert_eq!(visible_value(&found), VisibleValue::Number(1));
    }
}

#[tokio::test(start_paused = true)]
async fn reads_and_writes_that_have_not_started_are_released_as_not_applied() {
    let cluster = TestCluster::start(3).await;
    let layout = Layout { feed: true, ..Layout::default() };
    let eventual =
        TestBucket::create_with_layout(&cluster, Kind::Register, layout, Properties::default())
            .await;
    let strong = TestBucket::create(&cluster, Kind::Strong).await;
    for (bucket, request) in [
        (&eventual, get(None)),
        (&eventual, Request::Write(write(&Operation::Clear))),
        (&eventual, Request::Feed(FeedRequest { limit: 10, ..FeedRequest::default() })),
        (&strong, get(None)),
        (&strong, get(Some(0))),
    ] {
        cluster.isolate(NodeId(1));
        let failure = released(bucket, NodeId(1), 1 << 64, request).await;
        assert_eq!((failure.effect, failure.released_write.len()), (WriteEffect::NotApplied, 0));
        cluster.heal();
        cluster.settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn released_strong_write_and_transaction_are_applied_once_by_the_next_owner() {
    let part = |key: &'static str| TransactionPart {
        key: key.into(),
        condition: ChangeCondition::None,
        bucket: None,
        token: 0,
        ttl_ms: None,
        operation: once(1).encode().into(),
    };
    let parts = [part(KEY), part("table")];
    let transact =
        |is_retry| Request::Transact(TransactRequest::new(Bytes::new(), is_retry, &parts));
    let increment = |is_retry| Request::Write(WriteRequest { is_retry, ..write(&once(1)) });
    for [first, retry] in [[false, true].map(increment), [false, true].map(transact)] {
        for directions in CUTS {
            let (cluster, bucket, [a, b, _]) = start(3, Kind::Strong).await;
            bucket.client().call(a, increment(false), 1000).await.expect("all owners are up");
            cut(&cluster, a, directions);
            let failure = released(&bucket, a, 1 << 64, first.clone()).await;
            assert_eq!(failure.effect, WriteEffect::Unknown);
            bucket.client().call_as(1 << 64, b, retry.clone(), 750).await.expect("a majority");
            cluster.heal();
            cluster.settle().await;
            let reply = bucket.client().call(a, get(None), 1000).await;
            let Ok(Reply::Found(found)) = reply else { panic!("{reply:?}") };
            assert_eq!(visible_value(&found), VisibleValue::values(&["2"]));
        }
    }
}

/// Regression test: the first attempt was released, and its retry failed with an unknown outcome,
/// although no owner could have applied it.
#[tokio::test(start_paused = true)]
async fn change_whose_context_predates_a_collection_is_rejected_before_it_is_released() {
    let cluster = start_with_gc().await;
    let bucket = TestBucket::create(&cluster, Kind::Strong).await;
    let [a, b, _] = bucket.owners(KEY)[..] else { panic!("a key has three owners") };
    let client = bucket.client().allowing_release();
    let apply = async |operation| client.call(a, Request::Write(write(&operation)), 1000).await;
    let Ok(Reply::Written(old)) = apply(put("ann")).await else { panic!("all owners are up") };
    apply(Operation::Clear).await.expect("all owners are up");
    sleep(GC_TIME).await;
    assert!(bucket.state(&cluster, a, KEY).is_none(), "the tombstone was collected");

    cluster.isolate(a);
    let changes = |context: Bytes| {
        let part = TransactionPart {
            key: KEY.into(),
            condition: ChangeCondition::None,
            bucket: None,
            token: 0,
            ttl_ms: None,
            operation: once(1).encode().into(),
        };
        let transact = Request::Transact(TransactRequest::new(context.clone(), false, &[part]));
        [Request::Write(WriteRequest { context, ..write(&once(1)) }), transact]
    };
    let codes = [ErrorCode::OutcomeForgotten, ErrorCode::TransactionAborted];
    for (request, code) in changes(old.context).into_iter().zip(codes) {
        let failure = client.call(a, request, 1000).await.expect_err("the context is too old");
        assert_eq!((failure.code, failure.effect), (code, WriteEffect::NotApplied));
    }
    let Ok(Reply::Found(found)) = client.call(b, get(None), 1000).await else { panic!("a quorum") };
    for request in changes(found.context) {
        client.call(b, request, 5000).await.expect("the context is current");
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_reaches_one_peer_or_has_slow_links_keeps_its_requests() {
    let (cluster, bucket, [a, b, c]) = start(3, Kind::Register).await;
    let client = bucket.client().allowing_release();
    cluster.network.cut(a, b);
    for delay_ms in [0, 400] {
        cluster.network.set_delay(a, c, Duration::from_millis(delay_ms));
        for request in [Request::Write(write(&put("ann"))), get(None)] {
            let started = Instant::now();
            client.call(a, request, 60_000).await.expect("two owners are connected");
            assert!(started.elapsed() < Duration::from_secs(2), "{:?}", started.elapsed());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_watch_is_released_when_its_node_becomes_isolated() {
    let (cluster, bucket, [a, ..]) = start(3, Kind::Strong).await;
    let client = bucket.client().allowing_release();
    let watch = tokio::spawn(async move { client.call(a, get(Some(0)), 10_000).await });
    sleep(Duration::from_secs(3)).await;
    cluster.isolate(a);
    let isolated_at = Instant::now();
    assert_eq!(watch.await.expect("no panic").expect_err("isolated").code, ErrorCode::Isolated);
    assert!(isolated_at.elapsed() < Duration::from_secs(1));
}

/// The owner learns of changes by accepting them, and otherwise polls only every ten seconds.
#[tokio::test(start_paused = true)]
async fn watch_on_an_owner_that_the_proposer_cannot_reach_sees_a_change() {
    let (cluster, bucket, [a, b, _]) = start(3, Kind::Strong).await;
    let client = bucket.client().clone();
    let watch = tokio::spawn(async move { client.call(b, get(Some(0)), 10_000).await });
    sleep(Duration::from_millis(1100)).await;
    cluster.network.cut(a, b);
    let started = Instant::now();
    bucket.client().call(a, Request::Write(write(&put("ann"))), 1000).await.expect("a majority");
    let Ok(Ok(Reply::Found(found))) = watch.await else { panic!("the watch failed") };
    assert_eq!(visible_value(&found), VisibleValue::values(&["ann"]));
    assert!(started.elapsed() < Duration::from_secs(2), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn round_is_repeated_if_one_owner_is_overloaded_and_another_has_just_failed() {
    let (cluster, bucket, [a, b, c]) = start(3, Kind::Strong).await;
    let put = |value| bucket.client().call(a, Request::Write(write(&put(value))), 1000);
    put("ann").await.expect("all owners are up");
    cluster.settle().await;
    let node = cluster.node(b).clone();
    cluster.network.plug(Arc::new(OverloadedOnce { node, has_refused: AtomicBool::new(false) }));
    cluster.isolate(c);
    put("ben").await.expect("two owners are up");
}

#[tokio::test(start_paused = true)]
async fn expiry_round_of_a_node_that_is_no_owner_avoids_an_owner_that_has_just_failed() {
    for failed in 0..3 {
        let (cluster, bucket, owners) = start(4, Kind::Strong).await;
        let outsider = cluster.up().into_iter().find(|node| !owners.contains(node));
        let write = WriteRequest { ttl_ms: Some(1000), ..write(&put("ann")) };
        bucket.client().call(owners[0], Request::Write(write), 1000).await.expect("all are up");
        cluster.settle().await;
        cluster.isolate(owners[failed]);
        let reply = bucket.client().call(outsider.expect("four nodes"), get(None), 1000).await;
        let Ok(Reply::Found(found)) = reply else { panic!("{reply:?}") };
        assert_eq!(visible_value(&found), VisibleValue::values(&[]));
    }
}

#[tokio::test(start_paused = true)]
async fn strong_write_passes_over_a_proposer_that_has_lost_its_majority() {
    let (cluster, bucket, [a, b, c]) = start(4, Kind::Strong).await;
    let outsider = cluster.up().into_iter().find(|node| ![a, b, c].contains(node));
    cluster.network.cut(a, b);
    cluster.network.cut(a, c);
    cluster.settle().await;
    let write = Request::Write(write(&put("ann")));
    bucket.client().call(outsider.expect("four nodes"), write, 1000).await.expect("a majority");
}

/// A node that refuses the first accept request as overloaded.
struct OverloadedOnce {
    node: Arc<Node>,
    has_refused: AtomicBool,
}

impl Handler for OverloadedOnce {
    fn node(&self) -> NodeId {
        Handler::node(&*self.node)
    }

    fn cluster(&self) -> ClusterId {
        Handler::cluster(&*self.node)
    }

    fn epoch(&self) -> Epoch {
        Handler::epoch(&*self.node)
    }

    fn handle(
        self: Arc<Self>,
        caller: Caller,
        envelope: Envelope,
        request: Request,
    ) -> HandlerReply {
        if matches!(request, Request::Replicate(_))
            && !self.has_refused.swap(true, Ordering::Relaxed)
        {
            let failure = Failure::refused(ErrorCode::Overloaded, "the commit queue is full");
            return HandlerReply::Ready(Reply::Failed(Box::new(failure)));
        }
        self.node.clone().handle(caller, envelope, request)
    }
}
