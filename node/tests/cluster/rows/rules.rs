//! One scenario for each rule of a range read. The simulator's tests run them again with the
//! mutation that breaks the rule.

use std::{collections::BTreeMap, time::Duration};

use atoll_antientropy::Kind;
use atoll_node::{GC_PERIOD, storage::Keyspace};
use atoll_ring::{Epoch, MembershipCommand, MembershipEntry, NodeId, TopologyChange};
use atoll_wire::{ErrorCode, ReadRepairMode, range::RangeRequest};
use tokio::time::sleep;

use super::fixture::{Rows, all, all_strong, row};
use crate::cluster::{TestCluster, w};

/// Makes `stale` miss all that `via` coordinates from now on, including its hints.
async fn cut(cluster: &TestCluster, via: NodeId, stale: NodeId) {
    cluster.network.cut(via, stale);
    cluster.network.cut(stale, via);
    cluster.settle().await;
}

async fn enable_gc(cluster: &mut TestCluster) {
    let nodes = cluster.up();
    cluster.gc_period = Some(GC_PERIOD);
    cluster.crash_all(&nodes);
    cluster.boot_all(&nodes).await;
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
pub async fn rows_behind_many_tombstones_are_found() {
    let (_cluster, rows, [a, _, _]) = Rows::start(Kind::Register).await;
    rows.batch(a, "a=1 b=1 c=1 d=1 e=1", &w(3)).await.unwrap();
    rows.batch(a, "a b c d", &w(3)).await.unwrap();
    assert_eq!(rows.read(a, RangeRequest { limit: 2, ..all() }).await.unwrap(), "e=1");
}

#[tokio::test(start_paused = true)]
pub async fn rows_beyond_the_shortest_response_are_read_again() {
    let (cluster, rows, [a, _, c]) = Rows::start(Kind::Register).await;
    rows.batch(a, "x=old", &w(3)).await.unwrap();
    cut(&cluster, a, c).await;
    rows.batch(a, "a=1 b=1 c=1", &w(2)).await.unwrap();
    rows.batch(a, "a b c x y=new", &w(2)).await.unwrap();
    assert_eq!(rows.read(c, RangeRequest { limit: 2, ..all() }).await.unwrap(), "y=new");
}

#[tokio::test(start_paused = true)]
pub async fn fallbacks_do_not_replace_owners_that_are_down() {
    let (mut cluster, rows, [a, b, c, _, _]) = Rows::start(Kind::Register).await;
    cluster.crash_all(&[a, b]);
    cluster.settle().await;
    let sloppy = RangeRequest { quorum: crate::cluster::sloppy_r(2).quorum(), ..all() };
    assert_eq!(rows.read(c, sloppy).await.unwrap_err().code, ErrorCode::ReadQuorumNotMet);
}

#[tokio::test(start_paused = true)]
pub async fn owner_that_has_lost_its_disk_does_not_count() {
    let (mut cluster, rows, [a, b, c, _, _]) = Rows::start(Kind::Register).await;
    cut(&cluster, a, c).await;
    rows.batch(a, "a=1", &w(2)).await.unwrap();
    cluster.crash(a);
    cluster.wipe(b);
    cluster.boot(b).await;
    cluster.settle().await;
    assert_eq!(rows.read(c, all()).await.unwrap_err().code, ErrorCode::ReadQuorumNotMet);
}

#[tokio::test(start_paused = true)]
pub async fn damaged_row_is_not_reported_as_absent() {
    let (cluster, rows, [a, _, _]) = Rows::start(Kind::Register).await;
    rows.batch(a, "a=1 b=2 c=3", &w(3)).await.unwrap();
    assert!(cluster.store(a).damage(Keyspace::Data, &rows.bucket.row(&row("b"))));
    assert_eq!(rows.local(a).await, "a=1 b=2 c=3");
}

#[tokio::test(start_paused = true)]
pub async fn moving_key_needs_a_quorum_of_both_owner_sets() {
    let (mut cluster, rows, [a, b, c, joining]) = Rows::start(Kind::Register).await;
    cut(&cluster, a, c).await;
    rows.batch(a, "a=1", &w(2)).await.unwrap();
    cluster.crash_all(&[a, b]);
    let partition = cluster.view.partition(rows.bucket.id.token(row("").as_bytes()));
    let (base, moves) = (cluster.view.epoch(), BTreeMap::from([(partition, vec![joining, b, c])]));
    let mut view = (*cluster.view).clone();
    for command in [
        MembershipCommand::Change { base, change: TopologyChange::Rebalance, moves },
        MembershipCommand::Begin { partitions: vec![partition] },
    ] {
        let entry = MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: 0, command };
        view = view.apply(&entry).unwrap();
    }
    for node in [c, joining] {
        cluster.node(node).adopt(view.clone(), &[], Vec::new()).await.unwrap();
    }
    cluster.settle().await;
    assert_eq!(rows.read(c, all()).await.unwrap_err().code, ErrorCode::ReadQuorumNotMet);
}

#[tokio::test(start_paused = true)]
pub async fn collected_row_does_not_return_from_a_restored_disk() {
    let (mut cluster, rows, [a, _, c]) = Rows::start(Kind::Register).await;
    enable_gc(&mut cluster).await;
    rows.batch(a, "a=deleted b=kept", &w(3)).await.unwrap();
    let backup = cluster.backup(c);
    rows.batch(a, "a", &w(3)).await.unwrap();
    sleep(Duration::from_secs(30)).await;
    assert_eq!(rows.bucket.state(&cluster, a, &row("a")), None, "the tombstone is collected");
    cluster.crash(c);
    cluster.restore(c, &backup);
    cluster.gc_period = None;
    cluster.boot(c).await;
    assert!(rows.bucket.state(&cluster, c, &row("a")).is_some(), "the old value is back");
    assert_eq!(rows.read(c, all()).await.unwrap(), "b=kept");
}

/// An owner that lacked a row when it scanned must not send a later watermark that covers the row.
#[tokio::test(start_paused = true)]
pub async fn watermark_that_rises_during_a_scan_hides_no_row() {
    let (mut cluster, rows, [a, _, c, outsider]) = Rows::start(Kind::Register).await;
    enable_gc(&mut cluster).await;
    cut(&cluster, a, c).await;
    rows.batch(a, "a=kept b=deleted", &w(2)).await.unwrap();
    rows.batch(a, "b", &w(2)).await.unwrap();
    let request = RangeRequest { quorum: crate::cluster::r(3).quorum(), ..all() };
    let heal = async {
        sleep(Duration::from_millis(100)).await;
        cluster.heal();
    };
    let (read, ()) = tokio::join!(rows.read(outsider, request), heal);
    assert_eq!(read.unwrap(), "a=kept");
}

#[tokio::test(start_paused = true)]
pub async fn row_is_shown_only_at_the_position_of_its_current_value() {
    let (cluster, rows, [a, _, c]) = Rows::start(Kind::Lww).await;
    rows.batch(a, "ann=1 bob=2", &w(3)).await.unwrap();
    cut(&cluster, a, c).await;
    rows.batch(a, "ann=3", &w(2)).await.unwrap();
    let request = RangeRequest { by_value: true, repair: ReadRepairMode::None, ..all() };
    assert_eq!(rows.read(c, request).await.unwrap(), "bob=2 ann=3");
}

#[tokio::test(start_paused = true)]
pub async fn strong_row_is_written_back_before_it_is_returned() {
    let (cluster, rows, [a, b, c]) = Rows::start(Kind::Strong).await;
    cut(&cluster, a, c).await;
    rows.write_each(a, "a=1").await;
    assert_eq!(rows.read(c, all_strong()).await.unwrap(), "a=1");
    let state = |node| rows.bucket.state(&cluster, node, &row("a"));
    assert_eq!(state(c), state(b), "the reader cannot know that the value was chosen");
}

#[tokio::test(start_paused = true)]
pub async fn strong_tombstone_is_written_back_before_its_row_is_skipped() {
    let (cluster, rows, [a, b, c]) = Rows::start(Kind::Strong).await;
    cut(&cluster, a, c).await;
    rows.write_each(a, "a=1 a").await;
    assert_eq!(rows.read(c, all_strong()).await.unwrap(), "");
    let state = |node| rows.bucket.state(&cluster, node, &row("a"));
    assert_eq!(state(c), state(b), "the reader cannot know that the delete was chosen");
}

/// One of the rows `a` and `z` exists at every instant. Tombstones between them split each pass
/// into two rounds, and the writer moves the value away from the round that comes next.
#[tokio::test(start_paused = true)]
pub async fn snapshot_notices_a_row_that_came_and_went_between_its_passes() {
    const DELAY: Duration = Duration::from_millis(60);
    let (cluster, rows, [a, b, c, outsider]) = Rows::start(Kind::Strong).await;
    rows.write_each(a, "m=1 m n=1 n o=1 o z=1").await;
    for owner in [a, b, c] {
        cluster.network.set_delay(outsider, owner, Duration::ZERO);
        cluster.network.set_delay(owner, outsider, 2 * DELAY);
    }
    cluster.settle().await;
    let started = tokio::time::Instant::now();
    let writer = async {
        for (round, changes) in (0..).zip(["a=1 z", "z=1 a", "a=1 z"]) {
            tokio::time::sleep_until(started + 2 * DELAY * round + DELAY / 2).await;
            rows.write_each(a, changes).await;
        }
    };
    let snapshot = rows.read(outsider, RangeRequest { snapshot: true, limit: 2, ..all_strong() });
    assert_eq!(tokio::join!(snapshot, writer).0.unwrap(), "a=1");
}
