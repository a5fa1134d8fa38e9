//! The change feed in a healthy cluster: its contents, filters, waiting requests and errors.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation};
use atoll_node::{FEED_WAITERS_MAX, storage::Keyspace};
use atoll_ring::NodeId;
use atoll_wire::{
    ErrorCode, RegistryChange, Reply, Request, ResidualQuery, RowKind, WriteRequest,
    feed::FeedRequest,
};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::{
    bucket::{add, once, put, update},
    cluster::{DEFAULT, blind, incompressible_text, w},
};

pub mod builds;
pub(crate) mod consumer;
pub mod faults;

use consumer::{
    Consumer, FeedCluster, GC_TIME, RETENTION, all_rows, change_bucket, create_bucket, one_key,
};

#[tokio::test(start_paused = true)]
async fn empty_cursor_delivers_each_row_once_and_then_the_changes() {
    for kind in [Kind::Lww, Kind::Strong] {
        let feed = FeedCluster::with(5, 3, kind, false).await;
        for number in 10..50 {
            feed.put(&number.to_string(), "old").await;
        }
        let mut consumer = feed.follow().await;
        assert_eq!((consumer.rows().len(), consumer.delivered), (40, 40), "{kind}");
        feed.put("10", "skipped").await;
        feed.put("10", "new").await;
        feed.delete("11").await;
        assert_eq!(consumer.catch_up(&feed).await[..2], ["10=new", "12=old"], "{kind}");
        assert_eq!(consumer.delivered, 42, "{kind}");
        assert_eq!(feed.rows(Keyspace::Feed), 40 * 3 * 2, "an entry and a stamp per record");
    }
}

#[tokio::test(start_paused = true)]
async fn deleted_counter_differs_from_one_at_zero() {
    let feed = FeedCluster::with(3, 3, Kind::Counter, false).await;
    for (key, operation) in
        [("a", once(1)), ("a", once(-1)), ("b", once(1)), ("b", Operation::Clear)]
    {
        feed.write(key, &operation, None).await;
    }
    assert_eq!(feed.follow().await.rows(), ["a=Number(0)"]);
}

#[tokio::test(start_paused = true)]
async fn filters_select_keys_and_sort_keys() {
    for kind in [Kind::Lww, Kind::Strong] {
        let feed = FeedCluster::with(5, 3, kind, true).await;
        for row in ["a/x1", "a/y", "ab/x", "b/x"] {
            feed.put(&row.replace('/', "\0\u{1}"), "v").await;
        }
        let rows = async |request| feed.follow_with(request).await.rows();
        assert_eq!(rows(one_key("a")).await, ["a/x1=v", "a/y=v"]);
        assert_eq!(rows(FeedRequest { prefix: "x".into(), ..one_key("a") }).await, ["a/x1=v"]);
        let keys = FeedRequest { prefix: "a".into(), ..all_rows() };
        assert_eq!(rows(keys).await, ["a/x1=v", "a/y=v", "ab/x=v"]);
    }
}

#[tokio::test(start_paused = true)]
async fn parts_divide_the_keys_and_from_now_skips_existing_ones() {
    let feed = FeedCluster::start().await;
    for number in 0..30 {
        feed.put(&number.to_string(), "v").await;
    }
    assert_eq!(feed.follow_with(one_key("1")).await.rows(), ["1=v"]);
    let (mut all, mut joined) = (feed.follow().await.rows(), Vec::new());
    for number in 1..=3 {
        let part = feed.follow_with(FeedRequest { part: Some((number, 3)), ..all_rows() }).await;
        assert!(!part.rows().is_empty());
        joined.extend(part.rows());
    }
    all.sort();
    joined.sort();
    assert_eq!(joined, all);
    let mut late = feed.follow_with(FeedRequest { from_now: true, ..all_rows() }).await;
    feed.put("7", "new").await;
    assert_eq!(late.catch_up(&feed).await, ["7=new"]);
}

#[tokio::test(start_paused = true)]
async fn page_of_large_rows_ends_early_and_loses_none() {
    let (feed, value) = (FeedCluster::start().await, incompressible_text(600 << 10));
    for key in ["a", "b", "c"] {
        feed.put(key, &value).await;
    }
    let mut consumer = Consumer::new(all_rows());
    assert_eq!((consumer.page(&feed).await, consumer.delivered), (Ok(false), 2));
    assert_eq!(consumer.catch_up(&feed).await.len(), 3);
}

/// The coordinators take turns, so some of them are not owners of the key.
#[tokio::test(start_paused = true)]
async fn waiting_request_is_woken_by_a_matching_write_only() {
    let feed = FeedCluster::with(5, 3, Kind::Lww, false).await;
    let request = FeedRequest { prefix: "k".into(), wait_ms: 10_000, ..all_rows() };
    let mut consumer = feed.follow_with(request).await;
    for number in 1..=5 {
        let started = Instant::now();
        let writes = async {
            feed.put("other", "v").await;
            sleep(Duration::from_millis(500)).await;
            feed.put("k", &number.to_string()).await;
        };
        assert_eq!(tokio::join!(consumer.page(&feed), writes).0, Ok(true));
        assert_eq!((consumer.rows(), consumer.delivered), (vec![format!("k={number}")], number));
        assert!(started.elapsed() < Duration::from_secs(1), "it did not wait for a periodic scan");
    }
    assert_eq!((consumer.page(&feed).await, consumer.delivered), (Ok(true), 5));
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_are_limited_and_end_at_a_drain() {
    let feed = FeedCluster::with(1, 1, Kind::Lww, false).await;
    let consumer = feed.follow_with(FeedRequest { wait_ms: 30_000, ..all_rows() }).await;
    let wait = async |number| {
        sleep(Duration::from_millis(number as u64)).await;
        consumer.clone().refusal(&feed).await
    };
    let drain = async {
        sleep(Duration::from_millis(1500)).await;
        feed.cluster.node(NodeId(1)).drain_requests(Duration::from_millis(400)).await
    };
    let (mut codes, is_drained) = tokio::join!(join_all((0..=FEED_WAITERS_MAX).map(wait)), drain);
    assert_eq!(codes.pop(), Some(ErrorCode::Overloaded));
    assert!(is_drained && codes.iter().all(|code| *code == ErrorCode::Draining), "{codes:?}");
}

#[tokio::test(start_paused = true)]
async fn expired_value_is_delivered_as_deleted() {
    for kind in [Kind::Lww, Kind::Strong] {
        let feed = FeedCluster::with(3, 3, kind, false).await;
        feed.write("k", &put("v"), Some(2000)).await;
        let mut consumer = feed.follow().await;
        assert_eq!(consumer.rows(), ["k=v"]);
        sleep(GC_TIME).await;
        assert_eq!(consumer.catch_up(&feed).await, [""; 0], "{kind}");
    }
}

/// The content cannot be deleted yet, because the missing owner may hold an extension.
#[tokio::test(start_paused = true)]
async fn expiry_is_delivered_once_while_an_owner_is_down() {
    for (kind, operation) in [
        (Kind::Counter, once(1)),
        (Kind::Set, add(&["a"])),
        (Kind::Flag, Operation::Enable),
        (Kind::Max, Operation::Raise(1)),
        (Kind::Map, update(&[("name", Kind::Lww, put("v"))])),
    ] {
        let mut feed = FeedCluster::with(3, 3, kind, false).await;
        feed.write("k", &operation, Some(10_000)).await;
        feed.cluster.crash(feed.owners("k")[0]);
        feed.cluster.settle().await;
        let mut consumer = feed.follow().await;
        assert_eq!(consumer.rows().len(), 1, "{kind}");
        sleep(GC_TIME).await;
        assert_eq!(consumer.catch_up(&feed).await, [""; 0], "{kind}");
        assert_eq!(feed.follow().await.rows(), [""; 0], "{kind}: a new consumer");
        let delivered = consumer.delivered;
        sleep(GC_TIME).await;
        consumer.catch_up(&feed).await;
        assert_eq!(consumer.delivered, delivered, "{kind}: retries of the delete are no changes");
    }
}

#[tokio::test(start_paused = true)]
async fn extension_on_a_returning_owner_is_delivered_after_the_expiry() {
    let mut feed = FeedCluster::with(3, 3, Kind::Flag, false).await;
    feed.write("k", &Operation::Enable, Some(10_000)).await;
    let mut consumer = feed.follow().await;
    let holder = feed.cluster.up()[0];
    let context = feed.client().get(holder, "k", &w(2)).await.expect("all are up").context;
    feed.cluster.isolate(holder);
    let write = WriteRequest::new("k".into(), w(1).quorum(), &Operation::Touch);
    let extension = WriteRequest { context, ttl_ms: Some(WriteRequest::NO_EXPIRY), ..write };
    let failed = feed.client().call(holder, Request::Write(extension), 1000).await;
    assert_eq!(failed.expect_err("it is isolated").effect, atoll_wire::WriteEffect::Applied(1));
    feed.cluster.crash(holder);
    sleep(GC_TIME).await;
    assert_eq!(consumer.catch_up(&feed).await, [""; 0]);
    feed.cluster.rejoin(holder);
    feed.cluster.boot(holder).await;
    sleep(GC_TIME).await;
    assert_eq!(consumer.catch_up(&feed).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn marker_is_reported_until_the_retention_ends_and_spares_a_new_row() {
    let feed = FeedCluster::start().await;
    let residual = async || {
        let query = Request::Residual(ResidualQuery { key: "gone".into() });
        let reply = feed.client().call(NodeId(1), query, 1000).await;
        let Ok(Reply::Residual(report)) = reply else { panic!("unexpected reply: {reply:?}") };
        report.rows.into_iter().map(|(kind, _)| kind).collect::<Vec<_>>()
    };
    for key in ["back", "gone"] {
        feed.put(key, "old").await;
        feed.delete_and_collect(key).await;
    }
    feed.put("back", "new").await;
    assert_eq!(residual().await, [RowKind::FeedMarker]);
    let mut consumer = feed.follow().await;
    for _ in 0..2 {
        sleep(RETENTION).await;
        assert_eq!(consumer.catch_up(&feed).await, ["back=new"]);
    }
    assert_eq!((residual().await, feed.rows(Keyspace::Feed)), (Vec::new(), 3 * 2));
    assert_eq!(feed.follow().await.rows(), ["back=new"]);
}

#[tokio::test(start_paused = true)]
async fn dropped_bucket_and_bucket_without_a_feed_have_no_index_rows() {
    let feed = FeedCluster::start().await;
    feed.cluster.put(NodeId(1), "k", "v", &blind(), &DEFAULT).await.expect("all nodes are up");
    feed.put("kept", "v").await;
    feed.put("gone", "v").await;
    feed.delete_and_collect("gone").await;
    let mut consumer = feed.follow().await;
    change_bucket(&feed.cluster, RegistryChange::Drop(feed.bucket)).await;
    feed.cluster.settle().await;
    assert_eq!(consumer.refusal(&feed).await, ErrorCode::BucketDropped);
    assert_eq!(feed.rows(Keyspace::Feed), 0);
}

#[tokio::test(start_paused = true)]
async fn cursor_of_a_recreated_bucket_is_a_lost_position() {
    let mut feed = FeedCluster::start().await;
    let mut consumer = feed.follow().await;
    change_bucket(&feed.cluster, RegistryChange::Drop(feed.bucket)).await;
    for (name, code) in [("followed", ErrorCode::PositionLost), ("other", ErrorCode::BadPage)] {
        feed.bucket = create_bucket(&feed.cluster, name, Kind::Lww, false).await;
        assert_eq!(consumer.refusal(&feed).await, code);
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_are_refused() {
    use ErrorCode::{BadPage, BadRange, KeyLength, WrongKind};
    let mut feed = FeedCluster::start().await;
    let cursor = feed.follow().await.request.cursor;
    for (request, code) in [
        (FeedRequest { limit: 0, ..all_rows() }, BadRange),
        (FeedRequest { limit: 1001, ..all_rows() }, BadRange),
        (FeedRequest { part: Some((0, 0)), ..all_rows() }, BadRange),
        (FeedRequest { part: Some((3, 2)), ..all_rows() }, BadRange),
        (FeedRequest { part: Some((1, 65)), ..all_rows() }, BadRange),
        (FeedRequest { part: Some((1, 2)), ..one_key("k") }, BadRange),
        (FeedRequest { prefix: "p".into(), ..one_key("k") }, WrongKind),
        (FeedRequest { prefix: vec![0; 1025].into(), ..all_rows() }, KeyLength),
        (one_key(""), KeyLength),
        (FeedRequest { cursor: cursor.slice(..cursor.len() - 1), ..all_rows() }, BadPage),
        (FeedRequest { cursor: cursor.clone(), ..one_key("k") }, BadPage),
    ] {
        assert_eq!(Consumer::new(request.clone()).refusal(&feed).await, code, "{request:?}");
    }
    feed.bucket = feed.cluster.bucket();
    assert_eq!(Consumer::new(all_rows()).refusal(&feed).await, WrongKind);
}
