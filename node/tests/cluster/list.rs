//! Listing the keys of a bucket returns each live key exactly once.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use atoll_antientropy::Kind;
use atoll_node::{
    Node,
    storage::{Keyspace, RowWrite, Store as _, memory::MemoryStore},
    testing::faulty_store::MoveStep,
};
use atoll_paxos::TransactionPhase;
use atoll_ring::{ClusterId, Epoch, NodeId, Token};
use atoll_transport::{Caller, Handler, HandlerReply};
use atoll_wire::{
    Channel, Envelope, ErrorCode, Failure, KeyAddress, ListReply, ListRequest, PageToken, Reply,
    Request, Role, ScanRequest, ScannedRow, WriteEffect,
};
use bytes::Bytes;
use futures_util::future::join_all;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{
    bucket::{TestBucket, WriteParams, add, once, put, remove},
    cluster::{ClusterSpec, DEFAULT, RequestOptions, TestCluster, r, w},
    feed::consumer::FeedCluster,
    rebalance::RebalanceFixture,
};
use atoll_antientropy::Operation;

pub(crate) async fn page(
    bucket: &TestBucket,
    via: NodeId,
    prefix: &str,
    page: &Bytes,
    options: &RequestOptions,
    limit: u16,
) -> Result<ListReply, Failure> {
    let prefix = Bytes::copy_from_slice(prefix.as_bytes());
    let list = ListRequest {
        prefix,
        page: page.clone(),
        limit,
        quorum: options.quorum(),
        rows: false,
        max_staleness_ms: None,
    };
    match bucket.client().call(via, Request::List(list), 2000).await? {
        Reply::Listed(listed) => Ok(listed),
        other => panic!("unexpected reply to a listing: {other:?}"),
    }
}

/// Returns the keys on all pages and the number of pages. Asserts that no key appears twice.
pub(crate) async fn list_all(
    bucket: &TestBucket,
    vias: &[NodeId],
    prefix: &str,
    options: &RequestOptions,
    limit: u16,
) -> (BTreeSet<String>, usize) {
    let (mut keys, mut pages, mut token) = (BTreeSet::new(), 0, Bytes::new());
    loop {
        let via = vias[pages % vias.len()];
        let next = page(bucket, via, prefix, &token, options, limit).await.expect("enough are up");
        let page_keys = next.decode_keys().expect("keys");
        assert!(page_keys.len() <= usize::from(limit));
        for key in page_keys {
            let key = String::from_utf8(key.to_vec()).expect("text");
            assert!(keys.insert(key.clone()), "{key} is listed twice");
        }
        pages += 1;
        if next.page.is_empty() {
            assert_eq!(next.partitions.0, next.partitions.1, "the listing covered the entire ring");
            return (keys, pages);
        }
        token = next.page;
    }
}

fn key_set(prefix: &str, count: usize) -> BTreeSet<String> {
    (0..count).map(|number| format!("{prefix}:{number}")).collect()
}

async fn write_all(bucket: &TestBucket, via: NodeId, keys: &BTreeSet<String>) {
    for key in keys {
        bucket.apply(via, key, &put("v")).await;
    }
}

/// Neither the keys of other buckets nor those without the prefix are scanned.
#[tokio::test(start_paused = true)]
async fn listing_scans_only_matching_keys() {
    let cluster = TestCluster::start(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let other = TestBucket::create(&cluster, Kind::Lww).await;
    write_all(&bucket, NodeId(1), &key_set("cart", 10)).await;
    write_all(&bucket, NodeId(1), &key_set("user", 30)).await;
    write_all(&other, NodeId(1), &key_set("cart", 30)).await;
    cluster.settle().await;
    let listed = page(&bucket, NodeId(1), "cart", &Bytes::new(), &r(1), 1000).await;
    let listed = listed.expect("the owners are up");
    assert_eq!((listed.decode_keys().expect("keys").len(), listed.scanned), (10, 10));
}

/// Lists a bucket in one page. Returns its keys and the number of messages in the whole cluster.
async fn count_messages(
    cluster: &TestCluster,
    bucket: &TestBucket,
    start: &PageToken,
) -> (usize, u64) {
    let token = start.encode(PageToken::scope(cluster.view.cluster(), bucket.id), b"");
    let before = cluster.network.traffic().sent;
    let listed = page(bucket, NodeId(1), "", &token, &DEFAULT, 1000).await.expect("enough are up");
    assert!(listed.page.is_empty(), "one page has all keys");
    (listed.decode_keys().expect("keys").len(), cluster.network.traffic().sent - before)
}

/// Regression test: a listing sent a request for each partition, even for an empty bucket.
#[tokio::test(start_paused = true)]
async fn listing_of_a_small_bucket_scans_each_member_once() {
    for nodes in [3, 5] {
        let spec = ClusterSpec { partitions: 256, ..ClusterSpec::new(nodes, 3) };
        let mut cluster = TestCluster::start_as(spec).await;
        let empty = TestBucket::create(&cluster, Kind::Strong).await;
        let small = TestBucket::create(&cluster, Kind::Register).await;
        write_all(&small, NodeId(1), &key_set("cart", 100)).await;
        for stopped in [None, Some(NodeId(2))] {
            stopped.into_iter().for_each(|node| cluster.crash(node));
            tokio::time::sleep(Duration::from_secs(10)).await;
            for start in [PageToken::first(), PageToken::at(0, 0)] {
                for (bucket, expected) in [(&empty, 0), (&small, 100)] {
                    let (keys, messages) = count_messages(&cluster, bucket, &start).await;
                    assert_eq!(keys, expected);
                    // The limit leaves room for heartbeats.
                    assert!(messages < 60, "{messages} messages on {nodes} nodes, {stopped:?}");
                }
            }
        }
    }
}

/// A coordinator of Atoll 0.2.0 asks for no following partitions, and would list their rows too
/// early. An owner reports them only if they are whole.
#[tokio::test(start_paused = true)]
async fn owner_returns_following_partitions_only_if_requested_and_complete() {
    let cluster = TestCluster::start(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    write_all(&bucket, NodeId(1), &key_set("cart", 200)).await;
    cluster.settle().await;
    let scan = async |following, limit| {
        let (after, prefix) = Default::default();
        let scan = ScanRequest { partition: 0, after, limit, prefix, by_token: false, following };
        let envelope = Envelope {
            epoch: cluster.view.epoch(),
            remaining_ms: 1000,
            operation: 0,
            bucket: bucket.id,
            trace: false,
            role: Role::Node,
            may_release: false,
            traceparent: None,
            definition: None,
            sent_ms: 0,
            api_token: None,
        };
        let port = cluster.network.port(NodeId(2));
        let reply = port.call(NodeId(1), Channel::Bulk, envelope, Request::Scan(scan)).await;
        let Ok((_, Reply::Scanned(reply))) = reply else { panic!("{reply:?}") };
        assert!(reply.last.is_empty(), "the first partition is complete");
        (reply.following.len(), ScannedRow::decode_all(&reply.rows).expect("rows"))
    };
    let (following, all) = scan(u16::MAX, 1000).await;
    assert_eq!((following, all.len()), (63, 200));
    let partition = |row: &ScannedRow| usize::from(row.row[1]);
    let first = Vec::from_iter(all.iter().filter(|row| partition(row) == 0).cloned());
    assert_eq!(scan(0, 1000).await, (0, first));
    assert_eq!(scan(u16::MAX, 100).await.0, partition(&all[99]) - 1);
}

/// A node that scans one partition at a time, like Atoll 0.2.0.
struct PreviousRelease(Arc<Node>);

impl Handler for PreviousRelease {
    fn node(&self) -> NodeId {
        Handler::node(&*self.0)
    }

    fn cluster(&self) -> ClusterId {
        Handler::cluster(&*self.0)
    }

    fn epoch(&self) -> Epoch {
        Handler::epoch(&*self.0)
    }

    fn handle(
        self: Arc<Self>,
        caller: Caller,
        envelope: Envelope,
        mut request: Request,
    ) -> HandlerReply {
        if let Request::Scan(scan) = &mut request {
            scan.following = 0;
        }
        self.0.clone().handle(caller, envelope, request)
    }
}

/// The keys are only on the two nodes of the previous release, so an empty reply of the third must
/// not stand for a partition.
#[tokio::test(start_paused = true)]
async fn listing_scans_members_of_the_previous_release_for_each_partition() {
    let limits = atoll_node::HintLimits {
        bytes_per_owner_max: 0,
        downtime_max: Duration::from_secs(100_000),
    };
    let cluster = TestCluster::start_with(3, limits).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let keys = key_set("cart", 20);
    cluster.isolate(NodeId(3));
    cluster.settle().await;
    for key in &keys {
        let written = bucket.change(NodeId(1), key, &put("v"), &WriteParams::none(), &w(2)).await;
        written.expect("two replicas are available");
    }
    cluster.rejoin(NodeId(3));
    cluster.settle().await;
    for node in [NodeId(1), NodeId(2)] {
        cluster.network.plug(Arc::new(PreviousRelease(cluster.node(node).clone())));
    }
    assert_eq!(list_all(&bucket, &[NodeId(3)], "", &r(2), 1000).await.0, keys);
}

/// One partition has so many keys that its owners scan the digests. The others sort their records.
#[tokio::test(start_paused = true)]
async fn listing_by_token_returns_each_key_once_in_token_order() {
    let cluster = TestCluster::start(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let other = TestBucket::create(&cluster, Kind::Lww).await;
    let mut keys = key_set("cart", 30);
    keys.extend(bucket.keys_in_same_partition(&bucket.row("k"), 520));
    join_all(keys.iter().map(async |key| bucket.apply(NodeId(1), key, &put("v")).await)).await;
    write_all(&other, NodeId(1), &key_set("other", 30)).await;
    let deleted = bucket.keys_in_same_partition(&bucket.row("k"), 1).remove(0);
    bucket.apply(NodeId(1), &deleted, &Operation::Clear).await;
    keys.remove(&deleted);

    let scope = PageToken::scope(cluster.view.cluster(), bucket.id);
    let (mut listed, mut token) = (Vec::new(), PageToken::at(0, 0).encode(scope, b""));
    while !token.is_empty() {
        let next = page(&bucket, NodeId(2), "", &token, &r(2), 100).await.expect("all are up");
        listed.extend(next.decode_keys().expect("keys"));
        token = next.page;
    }
    let mut expected: Vec<Bytes> = keys.into_iter().map(Bytes::from).collect();
    expected.sort_by_key(|key| Token::for_key(&bucket.id.0, key));
    assert_eq!(listed, expected);
}

/// This holds whichever node serves each page. A prefix filters the keys, and keys of other buckets
/// never appear.
#[tokio::test(start_paused = true)]
async fn listing_returns_each_key_once() {
    let cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let other = TestBucket::create(&cluster, Kind::Lww).await;
    let (carts, users) = (key_set("cart", 150), key_set("user", 60));
    let all: BTreeSet<String> = carts.union(&users).cloned().collect();
    write_all(&bucket, NodeId(1), &all).await;
    write_all(&other, NodeId(2), &key_set("cart", 300)).await;
    cluster.settle().await;
    for limit in [1, 7, 100, 1000] {
        for options in [r(1), r(2), r(3)] {
            let (keys, pages) = list_all(&bucket, &cluster.up(), "", &options, limit).await;
            assert_eq!(keys, all, "limit {limit}");
            assert!(pages >= all.len() / usize::from(limit), "limit {limit}: {pages} pages");
        }
    }
    assert_eq!(list_all(&bucket, &cluster.up(), "cart:", &r(2), 40).await.0, carts);
    assert_eq!(list_all(&bucket, &cluster.up(), "cart:14", &r(2), 40).await.0.len(), 11);
    assert!(list_all(&bucket, &cluster.up(), "missing", &r(2), 40).await.0.is_empty());
}

/// Keys that were deleted, emptied, reset or have expired are omitted. A counter that has returned
/// to 0 is listed.
#[tokio::test(start_paused = true)]
async fn listing_omits_keys_without_a_value() {
    let cluster = TestCluster::start(5).await;
    let via = NodeId(1);
    let registers = TestBucket::create(&cluster, Kind::Register).await;
    for key in ["stays", "deleted", "expires"] {
        registers.apply(via, key, &put("v")).await;
    }
    registers.apply(via, "deleted", &Operation::Clear).await;
    let context =
        registers.get(via, "expires", None, &r(3)).await.expect("the owners are up").context;
    let params = WriteParams { ttl_ms: Some(60_000), ..WriteParams::context(&context) };
    registers
        .change(via, "expires", &put("short"), &params, &w(3))
        .await
        .expect("the owners are up");
    let both = BTreeSet::from(["stays".to_owned(), "expires".to_owned()]);
    assert_eq!(list_all(&registers, &cluster.up(), "", &r(2), 10).await.0, both);
    tokio::time::sleep(std::time::Duration::from_secs(61)).await;
    let one = BTreeSet::from(["stays".to_owned()]);
    assert_eq!(list_all(&registers, &cluster.up(), "", &r(2), 10).await.0, one);

    let sets = TestBucket::create(&cluster, Kind::Set).await;
    sets.apply(via, "stays", &add(&["a", "b"])).await;
    sets.apply(via, "stays", &remove(&["a"])).await;
    sets.apply(via, "emptied", &add(&["a"])).await;
    sets.apply(via, "emptied", &remove(&["a"])).await;
    assert_eq!(list_all(&sets, &cluster.up(), "", &r(2), 10).await.0, one);

    let counters = TestBucket::create(&cluster, Kind::Counter).await;
    counters.apply(via, "stays", &once(5)).await;
    counters.apply(via, "stays", &once(-5)).await;
    counters.apply(via, "reset", &once(5)).await;
    counters.apply(via, "reset", &Operation::Clear).await;
    assert_eq!(list_all(&counters, &cluster.up(), "", &r(2), 10).await.0, one);
}

/// Regression test: until the failure detector noticed a silent owner, a listing waited for it and
/// failed at its deadline.
#[tokio::test(start_paused = true)]
async fn listing_queries_another_owner_when_one_is_silent() {
    for silent in [NodeId(2), NodeId(3)] {
        let cluster = TestCluster::start(3).await;
        let bucket = TestBucket::create(&cluster, Kind::Register).await;
        let keys = key_set("cart", 20);
        write_all(&bucket, NodeId(1), &keys).await;
        cluster.settle().await;
        cluster.network.pause(silent);
        assert_eq!(list_all(&bucket, &[NodeId(1)], "", &r(2), 100).await.0, keys);
    }
}

/// A listing returns each key once.
///
/// The listing merges the states of the queried owners, like a read with the same r.
#[tokio::test(start_paused = true)]
async fn listing_merges_divergent_owners() {
    let limits = atoll_node::HintLimits {
        bytes_per_owner_max: 0,
        downtime_max: std::time::Duration::from_secs(100_000),
    };
    let cluster = TestCluster::start_with(3, limits).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let (before, behind) = (key_set("before", 40), NodeId(3));
    for key in &before {
        bucket
            .change(NodeId(1), key, &put("v"), &WriteParams::none(), &w(3))
            .await
            .expect("the owners are up");
    }
    cluster.isolate(behind);
    cluster.settle().await;
    let mut expected = before.clone();
    for key in before.iter().step_by(3) {
        bucket.apply(NodeId(1), key, &Operation::Clear).await;
        expected.remove(key);
    }
    for key in key_set("after", 40) {
        bucket
            .change(NodeId(1), &key, &put("v"), &WriteParams::none(), &w(2))
            .await
            .expect("two replicas are available");
        expected.insert(key);
    }
    cluster.rejoin(behind);
    cluster.settle().await;
    for via in cluster.up() {
        for options in [r(2), r(3)] {
            assert_eq!(list_all(&bucket, &[via], "", &options, 25).await.0, expected, "via {via}");
        }
    }
}

/// With one node down, r=2 succeeds. With r=3 a page fails, and the same page succeeds when the
/// node returns.
#[tokio::test(start_paused = true)]
async fn listing_continues_with_one_owner_down() {
    let mut cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let all = key_set("k", 120);
    write_all(&bucket, NodeId(1), &all).await;
    let first = page(&bucket, NodeId(1), "", &Bytes::new(), &r(3), 10).await.expect("all are up");
    cluster.crash(NodeId(4));
    cluster.settle().await;
    let up = cluster.up();
    assert_eq!(list_all(&bucket, &up, "", &r(2), 17).await.0, all);
    let mut token = first.page.clone();
    let failure = loop {
        match page(&bucket, NodeId(1), "", &token, &r(3), 100).await {
            Ok(next) => token = next.page,
            Err(failure) => break failure,
        }
    };
    assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet);
    assert_eq!(failure.effect, WriteEffect::NotApplied);
    assert!(failure.detail.contains("owners of partition"), "{}", failure.detail);
    cluster.boot(NodeId(4)).await;
    cluster.settle().await;
    page(&bucket, NodeId(1), "", &token, &r(3), 100).await.expect("the listing resumes");
}

#[tokio::test(start_paused = true)]
async fn listing_includes_keys_with_a_corrupt_record() {
    let cluster = TestCluster::start(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let all = key_set("k", 30);
    for key in &all {
        bucket
            .change(NodeId(1), key, &put("v"), &WriteParams::none(), &w(3))
            .await
            .expect("the owners are up");
    }
    for key in all.iter().step_by(4) {
        let row = bucket.row(key);
        assert!(cluster.store(NodeId(2)).damage(atoll_node::storage::Keyspace::Data, &row));
    }
    for via in cluster.up() {
        assert_eq!(list_all(&bucket, &[via], "", &r(2), 9).await.0, all, "through {via}");
    }
}

/// A listing returns each key once.
///
/// No key is missing or duplicated during a move, or after the former owner has removed its data.
#[tokio::test(start_paused = true)]
async fn listing_is_complete_during_a_partition_move() {
    let mut ring = RebalanceFixture::start().await;
    let bucket = TestBucket::create(&ring.cluster, Kind::Register).await;
    let mut all = key_set("k", 80);
    all.extend(bucket.keys_in_same_partition(&ring.cluster.row("k"), 60));
    write_all(&bucket, NodeId(1), &all).await;
    let nodes = ring.cluster.up();
    let first =
        page(&bucket, NodeId(1), "", &Bytes::new(), &r(2), 20).await.expect("the owners are up");
    ring.hold(3, &[MoveStep::Page]);
    ring.plan_move(&[3, 1, 2]).await;
    ring.begin().await;
    assert_eq!(list_all(&bucket, &nodes, "", &r(2), 20).await.0, all, "the move has started");
    for via in &nodes {
        assert_eq!(list_all(&bucket, &[*via], "", &DEFAULT, 30).await.0, all, "through {via}");
    }
    ring.hold(3, &[]);
    ring.wait_until_done(3).await;
    assert_eq!(list_all(&bucket, &nodes, "", &r(2), 20).await.0, all, "all is copied");
    ring.finish().await;
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    for via in &nodes {
        assert_eq!(list_all(&bucket, &[*via], "", &r(3), 30).await.0, all, "through {via}");
    }
    // A listing that started before the move can continue after it.
    let mut keys = first.decode_keys().expect("keys");
    let mut token = first.page;
    while !token.is_empty() {
        let next =
            page(&bucket, NodeId(2), "", &token, &r(2), 20).await.expect("the owners are up");
        keys.extend(next.decode_keys().expect("keys"));
        token = next.page;
    }
    let unique_keys: BTreeSet<String> =
        keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect();
    assert_eq!((unique_keys.len(), unique_keys), (keys.len(), all));
}

/// A page token is bound to its cluster, bucket and prefix.
#[tokio::test(start_paused = true)]
async fn page_token_of_another_listing_is_rejected() {
    let cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let other = TestBucket::create(&cluster, Kind::Lww).await;
    write_all(&bucket, NodeId(1), &key_set("k", 20)).await;
    write_all(&other, NodeId(1), &key_set("k", 20)).await;
    let token = page(&bucket, NodeId(1), "k", &Bytes::new(), &r(2), 5)
        .await
        .expect("the owners are up")
        .page;
    let other_cluster = atoll_ring::ClusterId([0; 16]);
    let scope = atoll_wire::PageToken::scope(other_cluster, bucket.id);
    let foreign = atoll_wire::PageToken::first().encode(scope, b"k");
    assert!(!token.is_empty());
    let cases = [
        (&other, "k", token.clone(), "another bucket"),
        (&bucket, "k:", token.clone(), "another prefix"),
        (&bucket, "k", foreign, "or cluster"),
        (&bucket, "k", Bytes::from_static(b"page 2"), "malformed page token"),
    ];
    for (target, prefix, token, expected_detail) in cases {
        let refused = page(target, NodeId(2), prefix, &token, &r(2), 5).await;
        let failure = refused.expect_err("the token is for another listing");
        assert_eq!((failure.code, failure.effect), (ErrorCode::BadPage, WriteEffect::NotApplied));
        assert!(failure.detail.contains(expected_detail), "{}", failure.detail);
    }
}

/// Regression test: a listing showed the state from before a transaction until its intents were
/// resolved. The commit does not name `new`, which keeps its intent as if it were notified late.
#[tokio::test(start_paused = true)]
async fn key_in_an_intent_is_listed_once_its_transaction_has_committed() {
    check_listing_of_an_intent(|_| {}).await;
}

#[tokio::test(start_paused = true)]
async fn key_in_an_intent_that_the_previous_release_has_stored_is_listed() {
    check_listing_of_an_intent(|store| hide_intent(store, "new")).await;
}

/// `rewrite` changes the store of each owner after the intent was written.
async fn check_listing_of_an_intent(rewrite: fn(&MemoryStore)) {
    let test = FeedCluster::with(3, 3, Kind::Strong, false).await;
    let keys = async |via| {
        let list = ListRequest {
            prefix: Bytes::new(),
            page: Bytes::new(),
            limit: 100,
            quorum: DEFAULT.quorum(),
            rows: false,
            max_staleness_ms: None,
        };
        let reply = test.client().call(via, Request::List(list), 2000).await;
        let Ok(Reply::Listed(listed)) = reply else { panic!("{reply:?}") };
        assert!(listed.page.is_empty(), "one page has all keys");
        let mut keys = listed.decode_keys().expect("keys");
        keys.sort();
        keys
    };
    let operation = test.client().next_operation();
    let anchor = KeyAddress { bucket: test.bucket, key: "anchor".into() }.encode();
    test.transaction_step(operation, "new", TransactionPhase::Prepare { anchor }).await;
    tokio::time::sleep(Duration::from_millis(5)).await;
    test.cluster.up().into_iter().for_each(|owner| rewrite(test.cluster.store(owner)));
    assert_eq!(keys(NodeId(1)).await, Vec::<Bytes>::new(), "the transaction is undecided");
    let commit = TransactionPhase::Commit { others: Vec::new() };
    test.transaction_step(operation, "anchor", commit).await;
    for via in test.cluster.up() {
        assert_eq!(keys(via).await, ["anchor", "new"]);
    }
}

/// Gives the record of a key the head that Atoll 0.2.0 wrote for an intent without a value.
fn hide_intent(store: &MemoryStore, key: &str) {
    const VISIBILITY_BITS: u8 = 0b1100;
    let mut records = store.synced(Keyspace::Data).into_iter();
    let (row, record) = records.find(|(row, _)| row.ends_with(key.as_bytes())).expect("stored");
    assert_eq!(record[0] & VISIBILITY_BITS, VISIBILITY_BITS, "the record still has its intent");
    // The head loses its time, and the checksum that follows it is computed again.
    let head = [&[record[0] & !VISIBILITY_BITS], &record[1..17]].concat();
    let body = &record[33..];
    let checksum = xxh3_64_with_seed(body, xxh3_64_with_seed(&head, xxh3_64(&row)));
    let value = Some([&head, &checksum.to_be_bytes()[..], body].concat().into());
    store.apply(&[RowWrite { space: Keyspace::Data, row, value }]).expect("the disk works");
}
