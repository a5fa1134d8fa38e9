//! Sorted buckets: range reads, batches, listings, the value index and the repair of rows.

use std::time::Duration;

use atoll_antientropy::Kind;
use atoll_node::storage::{Keyspace, Store as _, commit::ColdReads};
use atoll_wire::{
    BucketChange, ErrorCode, ListRequest, RegistryChange, Reply, Request, WriteEffect,
    WriteRequest,
    range::{Interval, Intervals, RangeContent, RangeRequest},
    row_key,
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::{
    bucket::{WriteParams, put, user_rows},
    cluster::{DEFAULT, incompressible_text, r, sloppy_w, w},
};

mod fixture;
pub mod rules;

use fixture::{Rows, all, all_strong};

fn select(list: &[(&'static str, &'static str)], reverse: bool) -> RangeRequest {
    let interval = |&(from, to): &(&'static str, &'static str)| Interval {
        from: from.into(),
        to: Some(to.into()),
    };
    let intervals = Intervals { list: list.iter().map(interval).collect(), reverse }.encode();
    RangeRequest { intervals, ..all() }
}

fn numbered(numbers: std::ops::Range<u32>, value: &str) -> String {
    Vec::from_iter(numbers.map(|number| format!("{number:05}={value}"))).join(" ")
}

/// Rows come once and in order.
#[tokio::test(start_paused = true)]
async fn pages_of_every_size_return_the_selected_rows_in_both_directions() {
    for kind in [Kind::Register, Kind::Strong] {
        let (_cluster, rows, [a, _, _, outsider]) = Rows::start(kind).await;
        rows.write_each(a, "=0 a=1 b=2 ba=3 c=4 d=5 e=6 f=7 d").await;
        for (limit, via) in (1..6).flat_map(|limit| [(limit, a), (limit, outsider)]) {
            let read = async |list, reverse| {
                let request =
                    RangeRequest { limit, quorum: all_strong().quorum, ..select(list, reverse) };
                rows.read(via, request).await.unwrap()
            };
            assert_eq!(read(&[("", "ba"), ("c", "f")], false).await, "=0 a=1 b=2 c=4 e=6");
            assert_eq!(read(&[("", "ba"), ("c", "f")], true).await, "e=6 c=4 b=2 a=1 =0");
            assert_eq!(read(&[("b", "b"), ("x", "y")], true).await, "");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn equal_owners_send_no_values_and_a_page_ends_at_one_mebibyte() {
    let (cluster, rows, [a, b, c]) = Rows::start(Kind::Register).await;
    rows.batch(
        a,
        &numbered(0..30, &incompressible_text(100_000).replace(char::is_whitespace, "x")),
        &w(3),
    )
    .await
    .unwrap();
    let received = || cluster.network.bytes_sent(b, a) + cluster.network.bytes_sent(c, a);
    let before = received();
    let page = rows.page(a, all()).await.unwrap();
    assert_eq!((page.count, page.next.is_empty()), (11, false));
    assert!(received() - before < 1000, "{} bytes", received() - before);
}

#[tokio::test(start_paused = true)]
async fn count_resolves_differing_rows_and_repairs_the_stale_owner() {
    for missed in [3, 200] {
        let (cluster, rows, [a, _, c]) = Rows::start(Kind::Register).await;
        rows.batch(a, "x=1 y=1", &w(3)).await.unwrap();
        cluster.network.cut(a, c);
        cluster.network.cut(c, a);
        rows.batch(a, &(numbered(0..missed, "1") + " x"), &w(2)).await.unwrap();
        let count = RangeRequest { content: RangeContent::Count, limit: 1, ..all() };
        assert_eq!(rows.page(c, count).await.unwrap().count, u64::from(missed) + 1);
        // A few rows are read with gets, which wait for the third owner until they time out.
        sleep(Duration::from_secs(60)).await;
        cluster.settle().await;
        assert_eq!(rows.local(c).await, numbered(0..missed, "1") + " y=1");
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_range_is_refused_with_its_code() {
    let (_cluster, rows, [a, _, _]) = Rows::start(Kind::Register).await;
    rows.batch(a, "a=1 b=2", &w(3)).await.unwrap();
    let page = rows.page(a, RangeRequest { limit: 1, ..all() }).await.unwrap().next;
    for (request, code) in [
        (select(&[("b", "a")], true), ErrorCode::BadRange),
        (select(&[("a", "c"), ("b", "d")], false), ErrorCode::BadRange),
        (select(&[], false), ErrorCode::BadRange),
        (RangeRequest { limit: 0, ..all() }, ErrorCode::BadRange),
        (RangeRequest { limit: 1001, ..all() }, ErrorCode::BadRange),
        (RangeRequest { page: page.slice(..page.len() - 1), ..all() }, ErrorCode::BadPage),
        (RangeRequest { page, ..select(&[("a", "z")], false) }, ErrorCode::BadPage),
        (RangeRequest { by_value: true, ..all() }, ErrorCode::WrongKind),
        (RangeRequest { snapshot: true, ..all() }, ErrorCode::WrongKind),
    ] {
        assert_eq!(rows.page(a, request.clone()).await.unwrap_err().code, code, "{request:?}");
    }
    let plain = rows.bucket.change(a, "room", &put("1"), &WriteParams::none(), &DEFAULT).await;
    assert_eq!(plain.unwrap_err().code, ErrorCode::WrongKind);
}

#[tokio::test(start_paused = true)]
async fn snapshot_may_fill_its_page_but_not_exceed_it() {
    let (_cluster, rows, [a, _, _]) = Rows::start(Kind::Strong).await;
    rows.write_each(a, "a=1 b=2 c=3 c").await;
    let snapshot = |limit| rows.read(a, RangeRequest { snapshot: true, limit, ..all_strong() });
    assert_eq!(snapshot(2).await.unwrap(), "a=1 b=2");
    assert_eq!(snapshot(1).await.unwrap_err().code, ErrorCode::BadRange);
    assert_eq!(rows.batch(a, "a=1", &DEFAULT).await.unwrap_err().code, ErrorCode::WrongKind);
}

#[tokio::test(start_paused = true)]
async fn batch_with_one_invalid_row_changes_nothing() {
    let (_cluster, rows, [a, _, _]) = Rows::start(Kind::Lww).await;
    let long = "x".repeat(1025);
    for (changes, code) in [
        (String::new(), ErrorCode::BadOperation),
        ("a=1 b=1 a=2".into(), ErrorCode::BadOperation),
        (numbered(0..1001, "1"), ErrorCode::BadOperation),
        (format!("a=1 {long}=1"), ErrorCode::KeyLength),
        (format!("a=1 b={}", "x".repeat((1 << 20) + 1)), ErrorCode::ValueTooLarge),
    ] {
        let failure = rows.batch(a, &changes, &w(3)).await.unwrap_err();
        assert_eq!((failure.code, failure.effect), (code, WriteEffect::NotApplied));
    }
    assert_eq!(rows.local(a).await, "");
}

#[tokio::test(start_paused = true)]
async fn batch_is_one_message_per_owner_and_counts_its_new_and_removed_rows() {
    let (cluster, rows, [a, b, _]) = Rows::start(Kind::Lww).await;
    let before = cluster.network.traffic().sent;
    rows.batch(a, &numbered(0..1000, "1"), &w(3)).await.unwrap();
    assert!(cluster.network.traffic().sent - before < 20, "three requests, replies and pings");
    let returned = rows.batch(b, "00000 00001=2 x=1 y=1 absent", &w(3)).await.unwrap().returned;
    assert_eq!((returned.added, returned.removed), (2, 1));
    assert_eq!(rows.batch(b, "absent", &w(3)).await.unwrap().returned.removed, 0);
}

#[tokio::test(start_paused = true)]
async fn batch_that_only_fallbacks_stored_reaches_the_owners() {
    let (mut cluster, rows, [a, b, c, fallback, _]) = Rows::start(Kind::Register).await;
    cluster.crash_all(&[a, b, c]);
    sleep(Duration::from_secs(10)).await;
    rows.batch(fallback, "a=1 b=2", &sloppy_w(2)).await.unwrap();
    cluster.boot_all(&[a, b, c]).await;
    sleep(Duration::from_secs(30)).await;
    for owner in [a, b, c] {
        assert_eq!(rows.local(owner).await, "a=1 b=2");
    }
}

#[tokio::test(start_paused = true)]
async fn listing_shows_each_key_once_and_skips_its_remaining_rows() {
    let (_cluster, rows, [a, _, _]) = Rows::start(Kind::Register).await;
    rows.batch(a, &numbered(0..1000, "1"), &w(3)).await.unwrap();
    for key in ["room\0", "rooms", "other"] {
        let write =
            WriteRequest::put(row_key::encode(key.as_bytes(), b"s"), w(3).quorum(), "1".into());
        rows.bucket.client().call(a, Request::Write(write), 1000).await.unwrap();
    }
    let (mut keys, mut page, mut scanned) = (Vec::new(), Bytes::new(), 0);
    loop {
        let list = ListRequest {
            prefix: "room".into(),
            page,
            limit: 2,
            quorum: r(1).quorum(),
            rows: false,
            max_staleness_ms: None,
        };
        let reply = rows.bucket.client().call(a, Request::List(list), 1000).await;
        let Ok(Reply::Listed(listed)) = reply else { panic!("{reply:?}") };
        keys.extend(listed.decode_keys().unwrap());
        (page, scanned) = (listed.page, scanned + listed.scanned);
        if page.is_empty() {
            break;
        }
    }
    keys.sort();
    assert_eq!(keys, ["room", "room\0", "rooms"]);
    assert!(scanned < 100, "{scanned}");
}

#[tokio::test(start_paused = true)]
async fn value_index_follows_updates_is_rebuilt_after_corruption_and_is_purged() {
    let (mut cluster, rows, [a, _, _]) = Rows::start(Kind::Lww).await;
    cluster.gc_period = Some(atoll_node::GC_PERIOD);
    cluster.crash(a);
    cluster.boot(a).await;
    cluster.settle().await;
    rows.batch(a, "ann=5 bob=3 cy=3 dee=1", &w(3)).await.unwrap();
    rows.write_each(a, "ann=2 dee").await;
    cluster.settle().await;
    let entries = || cluster.store(a).rows(Keyspace::ValueIndex);
    assert_eq!(entries(), 3);
    let by_value = RangeRequest {
        by_value: true,
        limit: 1,
        quorum: r(1).quorum(),
        ..select(&[("2", "4")], true)
    };
    assert_eq!(rows.read(a, by_value.clone()).await.unwrap(), "cy=3 bob=3 ann=2");

    cluster.store(a).lose_rows(Keyspace::ValueIndex, b"", None, None);
    assert_eq!(rows.read(a, by_value).await.unwrap(), "cy=3 bob=3 ann=2", "from another owner");
    sleep(Duration::from_secs(60)).await;
    assert_eq!(entries(), 3);

    let change = RegistryChange::Drop(rows.bucket.id);
    let drop = BucketChange { change, requested_ms: 0, registry: Bytes::new() };
    cluster.client().call(a, Request::BucketChange(drop), 1000).await.unwrap();
    cluster.settle().await;
    assert_eq!(entries(), 0);
}

#[tokio::test(start_paused = true)]
async fn rows_with_the_longest_names_are_restored_to_a_wiped_owner() {
    let (mut cluster, rows, [a, _, c]) = Rows::start(Kind::Register).await;
    for number in 0..300 {
        let key = row_key::encode(&[0; 1024], format!("{number:01024}").as_bytes());
        let write = WriteRequest::put(key, w(3).quorum(), "1".into());
        rows.bucket.client().call(a, Request::Write(write), 1000).await.unwrap();
    }
    cluster.wipe(c);
    cluster.boot(c).await;
    cluster.enable_anti_entropy();
    // A node verifies partitions only after all requests from before its start have timed out.
    sleep(Duration::from_secs(120)).await;
    assert_eq!(user_rows(&cluster, c, Keyspace::Data), 300);
    assert_eq!(cluster.status(c).await.unverified_partitions, 0);
}

#[tokio::test(start_paused = true)]
async fn page_is_downgraded_only_if_its_level_is_not_met_in_time() {
    let (mut cluster, rows, [a, b, c]) = Rows::start(Kind::Register).await;
    rows.batch(a, "a=1 b=2", &w(3)).await.expect("all are up");
    let request = RangeRequest { quorum: r(3).quorum(), downgrade_after_ms: Some(20), ..all() };
    let check = async |is_downgraded| {
        let started_at = tokio::time::Instant::now();
        let page = rows.page(a, request.clone()).await.expect("one owner responds");
        assert_eq!((page.count, page.receipt.downgraded), (2, is_downgraded));
        assert!(started_at.elapsed() < Duration::from_millis(30), "{:?}", started_at.elapsed());
    };
    check(false).await;
    cluster.network.set_delay(c, a, Duration::from_millis(100));
    check(true).await;
    cluster.crash_all(&[b, c]);
    cluster.settle().await;
    check(true).await;
}

/// Regression test: a comparison ended after 32,768 differing keys. Tombstones that only the peer
/// had collected still differed after their repair, so the watermark was never adopted. The same
/// stalled a join after a large range delete.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn owner_with_more_collected_tombstones_than_one_exchange_finds_catches_up() {
    let (mut cluster, rows, [first, _, behind]) = Rows::start::<3>(Kind::Lww).await;
    for batch in 0..60 {
        let deletes: String = (0..1000).map(|row| format!("{batch}-{row} ")).collect();
        rows.batch(first, &deletes, &w(3)).await.expect("all owners are up");
    }
    let (old_disk, all) = (cluster.backup(behind), cluster.up());
    assert_eq!(user_rows(&cluster, behind, Keyspace::Data), 60_000);
    cluster.gc_period = Some(atoll_node::GC_PERIOD);
    cluster.crash_all(&all);
    cluster.boot_all(&all).await;
    sleep(Duration::from_secs(60)).await;
    assert!(all.iter().all(|node| user_rows(&cluster, *node, Keyspace::Data) == 0));

    cluster.crash(behind);
    cluster.lose_tail(behind, &old_disk);
    cluster.enable_anti_entropy();
    cluster.boot(behind).await;
    sleep(Duration::from_secs(120)).await;
    assert_eq!(user_rows(&cluster, behind, Keyspace::Data), 0);
}

/// Regression test: every comparison spent its budget on the same 32,768 cells of the dropped
/// bucket, so none was complete until most of the rows had been purged.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn node_that_missed_a_drop_is_ready_before_it_has_purged_the_bucket() {
    let (mut cluster, rows, [first, _, late]) = Rows::start::<3>(Kind::Lww).await;
    for batch in 0..140 {
        let changes = numbered(batch * 1000..(batch + 1) * 1000, "v");
        rows.batch(first, &changes, &w(3)).await.expect("all owners are up");
    }
    cluster.settle().await;
    cluster.crash(late);
    let change = RegistryChange::Drop(rows.bucket.id);
    let drop = BucketChange { change, requested_ms: 0, registry: Bytes::new() };
    cluster.client().call(first, Request::BucketChange(drop), 5000).await.unwrap();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(user_rows(&cluster, first, Keyspace::Data), 0);

    cluster.enable_anti_entropy();
    cluster.boot_in_background(late).await;
    let (job, cached_for) = (Duration::from_millis(20), Duration::from_secs(60));
    let slow = ColdReads { seed: 1, misses_per_mille: 0, delay: (job, job), cached_for };
    cluster.node(late).disk().simulate_cold_reads(slow);
    cluster.node(late).synchronized().await;
    let remaining = user_rows(&cluster, late, Keyspace::Data);
    assert!((70_000..140_000).contains(&remaining), "{remaining} rows remain");
}

/// A replica skips the batches whose rows it must load, so none of them blocks a thread.
#[tokio::test(start_paused = true)]
async fn concurrent_batches_share_messages_unless_their_rows_are_not_cached() {
    const BATCHES: usize = 30;
    let (cluster, rows, [via, other, _]) = Rows::start(Kind::Lww).await;
    let write_all = async |value: u8| {
        let write = async |n| rows.batch(via, &format!("a{n}={value} b{n}={value}"), &w(3)).await;
        assert!(join_all((0..BATCHES).map(write)).await.iter().all(Result::is_ok));
        assert_eq!(rows.local(other).await.matches(&format!("={value}")).count(), 2 * BATCHES);
    };
    let before = cluster.network.traffic().sent;
    write_all(1).await;
    let messages = (cluster.network.traffic().sent - before) as usize;
    assert!(messages < 4 * BATCHES, "{messages} messages; individual batches take six each");

    let (delay, cached_for) = ((Duration::ZERO, Duration::from_millis(5)), Duration::from_secs(60));
    let cold = ColdReads { seed: 1, misses_per_mille: 500, delay, cached_for };
    cluster.node(other).disk().simulate_cold_reads(cold);
    write_all(2).await;
    assert_eq!(cluster.status(other).await.blocking_reads, 0);
}

/// Each job of the I/O pool takes a minute here, which no request survives.
#[tokio::test(start_paused = true)]
async fn short_pages_of_cached_rows_do_not_use_the_pool() {
    let (cluster, rows, [via, _, _]) = Rows::start(Kind::Lww).await;
    let changes = Vec::from_iter((0..600).map(|number| format!("{number:03}=v"))).join(" ");
    rows.batch(via, &changes, &w(3)).await.expect("all are up");
    let minute = Duration::from_secs(60);
    let slow =
        ColdReads { seed: 1, misses_per_mille: 0, delay: (minute, minute), cached_for: minute };
    cluster.up().into_iter().for_each(|id| cluster.node(id).disk().simulate_cold_reads(slow));
    assert_eq!(rows.page(via, all()).await.expect("no pool").count, 100);
    let named = select(&[("007", "007\0"), ("0085", "0085\0"), ("598", "7")], true);
    assert_eq!(rows.read(via, named).await.expect("no pool"), "599=v 598=v 007=v");
}
