//! Adding, removing and redefining the feed and the value index of a bucket that has rows.
//!
//! A full disk holds a node's builds at their start. The simulator's integration tests rerun the
//! public tests, each with a deliberate bug that the test must detect.

use std::time::Duration;

use atoll_antientropy::Kind;
use atoll_node::{
    RECOVERY_DELAY,
    storage::{DiskCapacity, Keyspace, Store as _},
};
use atoll_ring::NodeId;
use atoll_wire::{
    BucketId, BucketsQuery, Channel, Envelope, ErrorCode, RegistryChange, Reply, Request, Role,
    bucket::{
        BucketProperty, BucketSpec, BuildState, IndexBuild, IndexKind, Layout, PropertyUpdate,
        REPORTED_BUILDS_MAX,
    },
    feed::{FeedRequest, MarkerScan},
    range::{Interval, Intervals, RangeRequest, RangeRow, RangeScan},
    row_key,
};
use bytes::Bytes;
use tokio::time::sleep;

use super::consumer::{Consumer, FeedCluster, all_rows, change_bucket, one_key};
use crate::{
    bucket::{put, update, user_rows},
    cluster::r,
};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

/// The rows of [`ranking`], as a consumer has them and in the order of their values.
const ROWS: [&str; 3] = ["k/ann=3", "k/bob=1", "k/cy=2"];
const RANKING: &str = "bob cy ann";

fn spec(name: &str, kind: Kind, layout: Layout) -> RegistryChange {
    let (n, datacenters, properties) = Default::default();
    RegistryChange::Create(BucketSpec {
        name: name.into(),
        kind,
        n,
        datacenters,
        layout,
        properties,
    })
}

/// Returns the record key of a row of the key `k`.
fn row(sort_key: &str) -> String {
    String::from_utf8(row_key::encode(b"k", sort_key.as_bytes()).into()).expect("ASCII")
}

fn whole_range() -> Bytes {
    Intervals { list: vec![Interval::default()], reverse: false }.encode()
}

fn by_value(owners: u8) -> RangeRequest {
    let (key, quorum, intervals) = (row("").into(), r(owners).quorum(), whole_range());
    RangeRequest { key, limit: 100, by_value: true, quorum, intervals, ..Default::default() }
}

/// Starts three nodes with a sorted `lww` bucket that has three rows and no indexes.
async fn ranking() -> FeedCluster {
    let mut feed = FeedCluster::start().await;
    feed.use_new_bucket(Kind::Lww, true).await;
    feed.put_ranking().await;
    feed
}

impl FeedCluster {
    /// Continues with a bucket without indexes, and returns the previous one, which has a feed.
    pub async fn use_new_bucket(&mut self, kind: Kind, sorted: bool) -> BucketId {
        let create = spec("plain", kind, Layout { sorted, ..Layout::default() });
        std::mem::replace(&mut self.bucket, change_bucket(&self.cluster, create).await)
    }

    async fn put_ranking(&self) {
        for (name, value) in [("ann", "3"), ("bob", "1"), ("cy", "2")] {
            self.put(&row(name), value).await;
        }
    }

    /// Adds the feed, and an index if one is named.
    async fn add(&self, index: Option<&str>) {
        let update =
            PropertyUpdate { feed: true, index: index.map(Into::into), ..Default::default() };
        change_bucket(&self.cluster, RegistryChange::Alter(self.bucket, update)).await;
    }

    async fn remove_both(&self) {
        let unset = vec![BucketProperty::Feed, BucketProperty::Index];
        let update = PropertyUpdate { unset, ..Default::default() };
        change_bucket(&self.cluster, RegistryChange::Alter(self.bucket, update)).await;
    }

    pub async fn builds(&self, node: NodeId) -> Vec<IndexBuild> {
        let query = Request::Buckets(BucketsQuery::default());
        match self.cluster.client().call(node, query, 1000).await {
            Ok(Reply::Buckets(reply)) => reply.builds,
            other => panic!("unexpected reply to a query of the buckets: {other:?}"),
        }
    }

    /// Waits until no running node reports a build.
    pub async fn finish_builds(&self) {
        for node in self.cluster.up() {
            let mut polls = 0..6000;
            while let [build, ..] = self.builds(node).await[..] {
                assert!(polls.next().is_some(), "{node} never finishes {build:?}");
                sleep(Duration::from_millis(10)).await;
            }
        }
    }

    /// Makes the disks of these nodes full, and those of the others empty.
    pub async fn fill_disks(&self, nodes: &[NodeId]) {
        for node in self.cluster.up() {
            let free_bytes = if nodes.contains(&node) { 1 << 30 } else { 50 << 30 };
            let capacity = DiskCapacity { free_bytes, total_bytes: 100 << 30 };
            self.cluster.store(node).set_capacity(Some(capacity));
        }
        self.cluster.settle().await;
    }

    /// Returns the sort keys of one page, and the token of the next.
    async fn range(
        &self,
        via: NodeId,
        request: RangeRequest,
    ) -> Result<(String, Bytes), ErrorCode> {
        let reply = self.client().call(via, Request::Range(request), 2000).await;
        let Reply::Range(page) = reply.map_err(|failure| failure.code)? else { panic!("no page") };
        let rows = RangeRow::decode_all(&page.rows).expect("valid rows");
        let names = Vec::from_iter(rows.iter().map(|row| row.sort_key.escape_ascii().to_string()));
        Ok((names.join(" "), page.next))
    }

    async fn ranked(&self, via: NodeId, owners: u8) -> Result<String, ErrorCode> {
        Ok(self.range(via, by_value(owners)).await?.0)
    }

    /// Sends a request from n1 to n2.
    async fn ask_as_node(&self, request: Request) -> Reply {
        let envelope = Envelope {
            epoch: self.cluster.view.epoch(),
            remaining_ms: 1000,
            operation: 0,
            bucket: self.bucket,
            trace: false,
            role: Role::Node,
            may_release: false,
            traceparent: None,
            definition: None,
            sent_ms: 0,
            api_token: None,
        };
        let port = self.cluster.network.port(N1);
        port.call(N2, Channel::Request, envelope, request).await.expect("n2 is up").1
    }
}

#[tokio::test(start_paused = true)]
async fn added_feed_delivers_the_existing_rows_as_soon_as_it_is_built() {
    for kind in [Some(Kind::Lww), Some(Kind::Strong), None] {
        let mut feed = FeedCluster::with(5, 3, Kind::Lww, false).await;
        match kind {
            Some(kind) => drop(feed.use_new_bucket(kind, false).await),
            None => feed.bucket = feed.cluster.bucket(),
        }
        feed.put("a", "old").await;
        feed.put("b", "old").await;
        assert_eq!(Consumer::new(all_rows()).refusal(&feed).await, ErrorCode::WrongKind);
        feed.add(None).await;
        feed.put("c", "new").await;
        feed.finish_builds().await;
        // This leaves no time for the coordinator to wait until the feed accepts a new cursor.
        let page = feed.client().call(N1, Request::Feed(all_rows()), 200).await;
        page.expect("the feed is ready");
        let mut consumer = feed.follow().await;
        assert_eq!(consumer.rows(), ["a=old", "b=old", "c=new"], "{kind:?}");
        feed.delete_and_collect("a").await;
        assert_eq!(consumer.catch_up(&feed).await, ["b=old", "c=new"], "{kind:?}");
    }
}

/// An incomplete feed or value index never counts.
#[tokio::test(start_paused = true)]
pub async fn owner_that_is_building_does_not_count() {
    let feed = ranking().await;
    assert_eq!(feed.ranked(N1, 1).await, Err(ErrorCode::WrongKind));
    feed.fill_disks(&[N2, N3]).await;
    feed.add(Some("value")).await;
    feed.cluster.settle().await;
    assert_eq!(feed.ranked(N2, 1).await.unwrap(), RANKING, "n1 answers instead");
    assert_eq!(feed.ranked(N2, 2).await, Err(ErrorCode::IndexBuilding));
    let mut consumer = Consumer::new(all_rows());
    assert_eq!(consumer.page(&feed).await, Ok(false), "only n1 has listed its rows");
    assert_eq!(consumer.refusal(&feed).await, ErrorCode::IndexBuilding);
    let states = Vec::from_iter(feed.builds(N2).await.iter().map(|it| (it.index, it.state)));
    assert_eq!(
        states,
        [IndexKind::Feed, IndexKind::Values].map(|index| (index, BuildState::DiskFull))
    );
    assert_eq!(feed.cluster.store(N2).rows(Keyspace::ValueIndex), 0);

    feed.fill_disks(&[]).await;
    feed.finish_builds().await;
    assert_eq!(feed.ranked(N2, 3).await.unwrap(), RANKING);
    assert_eq!(consumer.catch_up(&feed).await, ROWS);
}

#[tokio::test(start_paused = true)]
async fn build_and_purge_do_not_interrupt_the_feed_of_another_bucket() {
    let mut feed = FeedCluster::start().await;
    feed.put("a", "v").await;
    let mut consumer = feed.follow().await;
    feed.put("b", "v").await;
    let followed = feed.use_new_bucket(Kind::Lww, true).await;
    feed.put_ranking().await;
    feed.fill_disks(&[N2, N3]).await;
    feed.add(Some("value")).await;
    let altered = std::mem::replace(&mut feed.bucket, followed);
    assert_eq!(consumer.catch_up(&feed).await, ["a=v", "b=v"]);
    assert_eq!(feed.builds(N2).await.len(), 2);
    feed.bucket = altered;
    feed.remove_both().await;
    feed.finish_builds().await;
    feed.bucket = followed;
    assert_eq!(consumer.page(&feed).await, Ok(true));
    assert_eq!(consumer.delivered, 2, "nothing is repeated");
}

/// An incomplete feed or value index never counts.
#[tokio::test(start_paused = true)]
pub async fn index_that_returns_is_built_again() {
    let feed = ranking().await;
    feed.add(Some("value")).await;
    feed.finish_builds().await;
    feed.remove_both().await;
    feed.put(&row("bob"), "4").await;
    feed.put(&row("dee"), "0").await;
    feed.add(Some("value")).await;
    feed.finish_builds().await;
    assert_eq!(feed.ranked(N1, 3).await.unwrap(), "dee cy ann bob");
    assert_eq!(feed.follow().await.rows(), ["k/ann=3", "k/bob=4", "k/cy=2", "k/dee=0"]);
    assert_eq!([Keyspace::ValueIndex, Keyspace::Feed].map(|it| feed.rows(it)), [12, 24]);
}

#[tokio::test(start_paused = true)]
async fn redefined_index_replaces_the_entries_and_refuses_old_scans_and_tokens() {
    let mut feed = FeedCluster::start().await;
    feed.use_new_bucket(Kind::Map, true).await;
    for (name, age, city) in [("ann", "30", "Oslo"), ("bob", "40", "Bern")] {
        let fields = update(&[("age", Kind::Lww, put(age)), ("city", Kind::Lww, put(city))]);
        feed.write(&row(name), &fields, None).await;
    }
    feed.add(Some("age")).await;
    feed.finish_builds().await;
    let first = RangeRequest { limit: 1, ..by_value(2) };
    let (names, page) = feed.range(N1, first.clone()).await.unwrap();
    assert_eq!(names, "ann");
    let second = RangeRequest { page, ..first };
    assert_eq!(feed.range(N1, second.clone()).await.unwrap().0, "bob");

    feed.add(Some("city")).await;
    feed.finish_builds().await;
    assert_eq!(feed.rows(Keyspace::ValueIndex), 3 * 2);
    assert_eq!(feed.ranked(N1, 3).await.unwrap(), "bob ann");
    assert_eq!(feed.range(N1, second).await, Err(ErrorCode::BadPage));
    for (field, expected) in [("city", None), ("age", Some(ErrorCode::IndexBuilding))] {
        let layout = Layout { index: Some(field.into()), ..Layout::sorted() };
        let (key, index) = (row("").into(), layout.index_hash(IndexKind::Values));
        let scan = RangeScan { key, limit: 9, by_value: true, index, ..Default::default() };
        let scan = Request::RangeScan(RangeScan { intervals: whole_range(), ..scan });
        let code = match feed.ask_as_node(scan).await {
            Reply::Failed(failure) => Some(failure.code),
            _ => None,
        };
        assert_eq!(code, expected, "{field}");
    }
}

#[tokio::test(start_paused = true)]
async fn removed_indexes_are_purged_also_on_full_disks_and_after_a_crash() {
    let mut feed = ranking().await;
    feed.add(Some("value")).await;
    feed.finish_builds().await;
    feed.delete_and_collect(&row("ann")).await;
    let entries =
        |feed: &FeedCluster| [Keyspace::ValueIndex, Keyspace::Feed].map(|it| feed.rows(it));
    assert_eq!(entries(&feed), [3 * 2, 3 * (3 * 2 + 1)]);
    feed.fill_disks(&[N1, N2, N3]).await;
    feed.remove_both().await;
    feed.cluster.crash(N1);
    feed.cluster.boot(N1).await;
    feed.finish_builds().await;
    feed.cluster.settle().await;
    assert_eq!(entries(&feed), [0, 0]);
    assert_eq!(feed.ranked(N1, 1).await, Err(ErrorCode::WrongKind));
    feed.fill_disks(&[]).await;
    feed.put(&row("dee"), "0").await;
    assert_eq!(entries(&feed), [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn drop_ends_a_build_and_purges_its_entries() {
    let feed = ranking().await;
    feed.fill_disks(&[N3]).await;
    feed.add(Some("value")).await;
    feed.cluster.settle().await;
    change_bucket(&feed.cluster, RegistryChange::Drop(feed.bucket)).await;
    feed.finish_builds().await;
    feed.cluster.settle().await;
    assert_eq!([Keyspace::ValueIndex, Keyspace::Feed].map(|it| feed.rows(it)), [0, 0]);
}

/// A feed that returns refuses its old cursors.
#[tokio::test(start_paused = true)]
pub async fn cursor_of_a_feed_that_was_removed_and_added_again_is_refused() {
    let feed = FeedCluster::start().await;
    feed.put("deleted", "v").await;
    feed.put("kept", "v").await;
    let mut consumer = feed.follow().await;
    let mut waiting = consumer.clone();
    waiting.request = FeedRequest { wait_ms: 20_000, ..waiting.request };
    let remove = async {
        sleep(Duration::from_secs(1)).await;
        feed.remove_both().await;
    };
    assert_eq!(tokio::join!(waiting.refusal(&feed), remove).0, ErrorCode::WrongKind);
    feed.delete_and_collect("deleted").await;
    feed.add(None).await;
    feed.finish_builds().await;
    assert_eq!(consumer.refusal(&feed).await, ErrorCode::PositionLost);
    assert_eq!(feed.follow().await.rows(), ["kept=v"]);
}

/// A node that copies the markers of such a peer must not conclude that there were no deletes.
#[tokio::test(start_paused = true)]
async fn node_without_the_feed_reports_a_horizon() {
    let mut feed = FeedCluster::start().await;
    for has_feed in [true, false] {
        let reply = feed.ask_as_node(Request::Markers(MarkerScan::default())).await;
        let Reply::Markers(markers) = reply else { panic!("unexpected reply: {reply:?}") };
        assert_eq!(markers.horizon_ms == 0, has_feed);
        feed.use_new_bucket(Kind::Lww, false).await;
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_was_down_builds_when_it_returns_and_cursors_stay_valid() {
    let mut feed = ranking().await;
    feed.cluster.crash(N3);
    feed.cluster.settle().await;
    feed.add(Some("value")).await;
    feed.finish_builds().await;
    assert_eq!(feed.ranked(N1, 2).await.unwrap(), RANKING);
    let mut consumer = feed.follow().await;
    feed.cluster.boot(N3).await;
    feed.cluster.settle().await;
    feed.finish_builds().await;
    assert_eq!(consumer.catch_up(&feed).await, ROWS);
    feed.cluster.crash(N1);
    feed.cluster.settle().await;
    feed.delete(&row("ann")).await;
    assert_eq!(feed.ranked(N3, 2).await.unwrap(), "bob cy");
    assert_eq!(consumer.catch_up(&feed).await, ROWS[1..]);
}

/// An incomplete feed or value index never counts.
#[tokio::test(start_paused = true)]
async fn build_resumes_after_a_crash_where_it_had_stopped() {
    const COUNT: u64 = 5000;
    let mut feed = FeedCluster::with(1, 1, Kind::Lww, false).await;
    feed.use_new_bucket(Kind::Lww, true).await;
    for number in 0..COUNT {
        feed.put(&row(&format!("{number:04}")), &format!("{:0100}", COUNT - number)).await;
    }
    feed.cluster.crash(N1);
    feed.cluster.boot_slow(N1, Duration::from_millis(100)).await;
    feed.add(Some("value")).await;
    while feed.builds(N1).await.iter().all(|build| build.rows < COUNT / 2) {
        sleep(Duration::from_millis(10)).await;
    }
    feed.cluster.crash(N1);
    let full = DiskCapacity { free_bytes: 1 << 30, total_bytes: 100 << 30 };
    feed.cluster.store(N1).set_capacity(Some(full));
    feed.cluster.boot(N1).await;
    let builds = feed.builds(N1).await;
    assert!(builds.iter().any(|build| (1..COUNT).contains(&build.rows)), "{builds:?}");
    assert_eq!(feed.ranked(N1, 1).await, Err(ErrorCode::IndexBuilding));

    feed.fill_disks(&[]).await;
    feed.finish_builds().await;
    feed.cluster.settle().await;
    assert_eq!([Keyspace::ValueIndex, Keyspace::Feed].map(|it| feed.rows(it)), [COUNT, 2 * COUNT]);
    assert!(feed.ranked(N1, 1).await.unwrap().starts_with("4999 4998 "));
}

/// An incomplete feed or value index never counts.
///
/// The node learns the definition only after it has dealt with the loss of its metadata.
#[tokio::test(start_paused = true)]
pub async fn build_is_not_forgotten_with_the_definition() {
    let mut feed = ranking().await;
    feed.fill_disks(&[N3]).await;
    feed.add(Some("value")).await;
    feed.cluster.crash(N3);
    let store = feed.cluster.store(N3);
    store.set_capacity(None);
    for space in [Keyspace::Meta, Keyspace::Mirror] {
        store.lose_rows(space, b"bucket/", Some(b"bucket0"), None);
        store.lose_rows(space, b"index/", Some(b"index0"), None);
    }
    feed.cluster.isolate(N3);
    feed.cluster.boot(N3).await;
    sleep(Duration::from_secs(20)).await;
    let rows = |space| user_rows(&feed.cluster, N3, space);
    assert_eq!([Keyspace::Data, Keyspace::ValueIndex, Keyspace::Feed].map(rows), [3, 0, 0]);
    feed.cluster.rejoin(N3);
    sleep(Duration::from_secs(10)).await;
    feed.finish_builds().await;
    assert_eq!([Keyspace::ValueIndex, Keyspace::Feed].map(rows), [3, 6]);
}

#[tokio::test(start_paused = true)]
async fn partition_that_moves_from_a_building_owner_is_indexed_on_the_new_one() {
    let mut feed = FeedCluster::with(3, 1, Kind::Lww, false).await;
    feed.use_new_bucket(Kind::Lww, true).await;
    feed.put_ranking().await;
    while feed.owners(&row("")) != [N2] {
        feed.move_away(&row("")).await;
    }
    feed.fill_disks(&[N2]).await;
    feed.add(Some("value")).await;
    assert_eq!(feed.ranked(N1, 1).await, Err(ErrorCode::IndexBuilding));
    feed.move_away(&row("")).await;
    assert_eq!(feed.ranked(N1, 1).await.unwrap(), RANKING);
    assert_eq!(feed.follow_with(one_key("k")).await.rows(), ROWS);
    feed.fill_disks(&[]).await;
    feed.finish_builds().await;
    assert_eq!([Keyspace::ValueIndex, Keyspace::Feed].map(|it| feed.rows(it)), [3, 6]);
}

#[tokio::test(start_paused = true)]
async fn disks_that_return_to_the_time_of_a_build_finish_it_again() {
    let mut feed = ranking().await;
    feed.fill_disks(&[N2, N3]).await;
    feed.add(Some("value")).await;
    let all = feed.cluster.up();
    let copies = Vec::from_iter(all.iter().map(|node| feed.cluster.backup(*node)));
    feed.fill_disks(&[]).await;
    feed.finish_builds().await;
    feed.cluster.crash_all(&all);
    all.iter().zip(&copies).for_each(|(node, copy)| feed.cluster.lose_tail(*node, copy));
    assert_eq!(feed.cluster.store(N2).rows(Keyspace::ValueIndex), 0);
    feed.cluster.boot_all(&all).await;
    feed.cluster.enable_anti_entropy();
    feed.cluster.accept_all_losses().await;
    sleep(RECOVERY_DELAY + Duration::from_secs(20)).await;
    assert_eq!(feed.rows(Keyspace::ValueIndex), 3 * 3);
    assert_eq!(feed.ranked(N2, 3).await.unwrap(), RANKING);
    assert_eq!(feed.follow().await.rows(), ROWS);
}

#[tokio::test(start_paused = true)]
async fn long_values_are_accepted_and_ordered_by_their_first_1024_bytes() {
    let feed = ranking().await;
    let long = |end: &str| "2".repeat(1024) + end;
    feed.put(&row("old"), &long("a")).await;
    feed.add(Some("value")).await;
    feed.put(&row("new"), &long(&"z".repeat(100_000))).await;
    feed.finish_builds().await;
    assert_eq!(feed.ranked(N1, 3).await.unwrap(), "bob cy new old ann");
    feed.delete(&row("old")).await;
    assert_eq!(feed.rows(Keyspace::ValueIndex), 3 * 4);
}

#[tokio::test(start_paused = true)]
async fn report_of_more_builds_than_fit_in_a_reply_is_cut() {
    let mut feed = FeedCluster::with(3, 3, Kind::Lww, false).await;
    feed.put("k", "v").await;
    feed.fill_disks(&[N2]).await;
    feed.cluster.crash(N2);
    feed.cluster.settle().await;
    let mut buckets = Vec::new();
    for number in 0..=REPORTED_BUILDS_MAX / 2 {
        let create = spec(&number.to_string(), Kind::Lww, Layout::sorted());
        buckets.push(change_bucket(&feed.cluster, create).await);
    }
    feed.cluster.boot(N2).await;
    feed.cluster.crash(N2);
    for bucket in buckets {
        feed.bucket = bucket;
        feed.add(Some("value")).await;
    }
    feed.cluster.boot(N2).await;
    assert_eq!(feed.builds(N2).await.len(), REPORTED_BUILDS_MAX);
}
