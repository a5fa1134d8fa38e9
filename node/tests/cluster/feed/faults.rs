//! The change feed under faults: a consumer receives every change, or its cursor is refused.
//!
//! The simulator's integration tests rerun the public tests, each with a deliberate bug that the
//! test must detect.

use std::time::Duration;

use atoll_antientropy::Kind;
use atoll_node::{
    RECOVERY_DELAY,
    storage::{Keyspace, rows},
};
use atoll_paxos::TransactionPhase;
use atoll_ring::{NodeId, TopologyChange};
use atoll_wire::{ErrorCode, feed::FeedRequest};
use tokio::time::sleep;

use super::consumer::{Consumer, FeedCluster, RETENTION, all_rows, one_key};
use crate::cluster::r;

const NONE: [&str; 0] = [];
const RECOVERY_TIME: Duration = Duration::from_secs(RECOVERY_DELAY.as_secs() + 20);

#[tokio::test(start_paused = true)]
pub async fn write_to_any_majority_is_delivered_while_a_node_is_down() {
    let mut feed = FeedCluster::start().await;
    let mut consumer = feed.follow().await;
    for number in 0..20 {
        feed.put_on(2, &number.to_string(), "v").await;
    }
    feed.cluster.crash(NodeId(3));
    assert_eq!(consumer.catch_up(&feed).await.len(), 20);
}

#[tokio::test(start_paused = true)]
async fn page_without_a_majority_fails_and_its_cursor_stays_valid() {
    let mut feed = FeedCluster::start().await;
    feed.put("old", "v").await;
    let (mut consumer, all) = (feed.follow().await, feed.cluster.up());
    feed.put("new", "v").await;
    let mut current = feed.follow().await;
    feed.cluster.crash_all(&all[1..]);
    assert_eq!(consumer.refusal(&feed).await, ErrorCode::ReadQuorumNotMet);
    assert_eq!(current.refusal(&feed).await, ErrorCode::ReadQuorumNotMet);
    feed.cluster.boot_all(&all[1..]).await;
    feed.cluster.settle().await;
    assert_eq!(consumer.catch_up(&feed).await, ["new=v", "old=v"]);
    assert_eq!(consumer.delivered, 2, "a restart repeats nothing");
}

#[tokio::test(start_paused = true)]
async fn clock_that_goes_back_across_a_restart_hides_no_change() {
    let mut feed = FeedCluster::with(1, 1, Kind::Register, false).await;
    let mut consumer = feed.follow().await;
    feed.cluster.crash(NodeId(1));
    feed.cluster.clock(NodeId(1)).jump(-600_000);
    feed.cluster.boot(NodeId(1)).await;
    feed.put("k", "v").await;
    assert_eq!(consumer.catch_up(&feed).await, ["k=v"]);
}

/// Every row and change is delivered.
///
/// The late write has an earlier time and a lower dot than one that the consumer has received.
#[tokio::test(start_paused = true)]
pub async fn write_that_spreads_late_is_delivered() {
    let mut feed = FeedCluster::with(3, 3, Kind::Register, false).await;
    let mut keys = (0..).map(|number| format!("m{number}"));
    let next = keys.find(|key| feed.partition(key) == feed.partition("late")).expect("endless");
    let first = feed.owners("late")[0];
    feed.put_on(1, "late", "v").await;
    feed.put_on(3, &next, "v").await;
    feed.cluster.crash(first);
    let mut consumer = feed.follow().await;
    assert_eq!(consumer.rows().len(), 1);
    feed.cluster.boot(first).await;
    feed.cluster.settle().await;
    feed.client().get(first, "late", &r(3)).await.expect("all owners are up");
    feed.cluster.settle().await;
    feed.cluster.crash(first);
    assert_eq!(consumer.catch_up(&feed).await[0], "late=v");
}

/// A row never goes backwards.
#[tokio::test(start_paused = true)]
pub async fn write_on_one_owner_is_stored_on_a_majority_before_it_is_delivered() {
    let mut feed = FeedCluster::start().await;
    // The other nodes then read from each other, and not from n1.
    for other in [2, 3].map(NodeId) {
        feed.cluster.network.set_delay(other, NodeId(1), Duration::from_millis(20));
    }
    feed.cluster.settle().await;
    for number in 0..20 {
        feed.put_on(1, &number.to_string(), "v").await;
    }
    let delivered = feed.follow().await.rows();
    assert_eq!(delivered.len(), 20);
    feed.cluster.crash(NodeId(1));
    assert_eq!(feed.follow().await.rows(), delivered);
}

/// The commit does not name `b`, which therefore keeps its intent as if its notification were late.
#[tokio::test(start_paused = true)]
pub async fn transaction_that_commits_on_another_key_is_delivered() {
    let feed = FeedCluster::with(3, 3, Kind::Strong, false).await;
    let mut consumer = feed.follow().await;
    let operation = feed.client().next_operation();
    let step = async |key, phase| feed.transaction_step(operation, key, phase).await;
    let anchor = atoll_wire::KeyAddress { bucket: feed.bucket, key: "a".into() }.encode();
    step("b", TransactionPhase::Prepare { anchor }).await;
    // An owner that stored the intent late would list the key again.
    sleep(Duration::from_millis(50)).await;
    let commit = async {
        sleep(Duration::from_millis(50)).await;
        step("a", TransactionPhase::Commit { others: Vec::new() }).await;
    };
    tokio::join!(consumer.catch_up(&feed), commit);
    assert_eq!(consumer.catch_up(&feed).await, ["a=v", "b=v"]);
}

/// A cursor that may have missed a delete is refused.
#[tokio::test(start_paused = true)]
pub async fn collected_delete_is_delivered_until_the_retention_ends() {
    for kind in [Kind::Lww, Kind::Strong] {
        let feed = FeedCluster::with(3, 3, kind, false).await;
        feed.put("k", "v").await;
        let mut consumer = feed.follow().await;
        feed.delete_and_collect("k").await;
        assert_eq!(consumer.clone().catch_up(&feed).await, NONE, "{kind}");
        sleep(RETENTION * 3 / 2).await;
        assert_eq!(consumer.refusal(&feed).await, ErrorCode::PositionLost, "{kind}");
    }
}

/// The consumer stays 90% of the retention behind, also across restarts. Most deletes are outside
/// its filter.
#[tokio::test(start_paused = true)]
pub async fn consumer_that_never_catches_up_keeps_its_position() {
    for (prefix, part) in [("", None), ("in", None), ("", Some((1, 2)))] {
        let mut feed = FeedCluster::start().await;
        let request = FeedRequest { prefix: prefix.into(), part, limit: 1, ..all_rows() };
        let mut consumer = feed.follow_with(request.clone()).await;
        let half = feed.cluster.view.partitions().count() / 2;
        let is_selected = |key: &String| u32::from(feed.partition(key).0) < half;
        let keys = (0..).map(|number| format!("in{number}")).filter(is_selected);
        let keys: Vec<String> = keys.take(40).collect();
        for (round, key) in keys.iter().enumerate() {
            feed.put(key, "v").await;
            if round % 4 == 0 {
                let other = if prefix.is_empty() { key.clone() } else { format!("out{round}") };
                feed.put(&other, "v").await;
                feed.delete(&other).await;
            }
            if round == 20 {
                let all = feed.cluster.up();
                feed.cluster.crash_all(&all);
                feed.cluster.boot_all(&all).await;
            }
            sleep(RETENTION / 10).await;
            if round >= 8 {
                assert_eq!(consumer.page(&feed).await, Ok(false), "{prefix} {part:?} {round}");
            }
        }
        assert_eq!(consumer.catch_up(&feed).await, feed.follow_with(request).await.rows());
    }
}

/// A consumer within the retention keeps its position.
///
/// The scan lasts four retentions, and rows that it has delivered are deleted meanwhile.
#[tokio::test(start_paused = true)]
async fn long_first_scan_keeps_its_position_and_misses_no_delete() {
    let feed = FeedCluster::start().await;
    for number in 100..300 {
        feed.put(&number.to_string(), "v").await;
    }
    let mut consumer = Consumer::new(FeedRequest { limit: 4, ..all_rows() });
    for round in 0..40 {
        assert_eq!(consumer.page(&feed).await, Ok(false), "{round}");
        feed.delete(&(100 + round).to_string()).await;
        sleep(RETENTION / 10).await;
    }
    let mut abandoned = consumer.clone();
    let expected: Vec<String> = (140..300).map(|number| format!("{number}=v")).collect();
    assert_eq!(consumer.catch_up(&feed).await, expected);
    // The page in which the scan reaches the new changes may repeat some of them.
    assert!(consumer.delivered <= 200 + 40 + 4, "{} changes", consumer.delivered);
    sleep(RETENTION * 3 / 2).await;
    assert_eq!(abandoned.refusal(&feed).await, ErrorCode::PositionLost);
}

/// The consumer reads constantly, but the writer is faster.
#[tokio::test(start_paused = true)]
async fn consumer_that_falls_behind_the_retention_is_refused() {
    let feed = FeedCluster::start().await;
    feed.put("k", "v").await;
    let mut consumer = feed.follow_with(FeedRequest { limit: 1, ..all_rows() }).await;
    for number in 0..30 {
        feed.put(&number.to_string(), "v").await;
    }
    feed.delete("k").await;
    for _ in 0..20 {
        sleep(RETENTION / 10).await;
        if let Err(failure) = consumer.page(&feed).await {
            return assert_eq!(failure.code, ErrorCode::PositionLost);
        }
    }
    panic!("the marker has expired, but the cursor is accepted");
}

/// Stamps from a time when all clocks were ahead say nothing about the age of the cursor.
#[tokio::test(start_paused = true)]
pub async fn cursor_in_the_middle_of_a_backlog_expires() {
    let feed = FeedCluster::with(3, 3, Kind::Register, false).await;
    let mut consumer = feed.follow_with(FeedRequest { limit: 1, ..all_rows() }).await;
    let jump = async |by_ms| {
        feed.cluster.up().into_iter().for_each(|node| feed.cluster.clock(node).jump(by_ms));
        sleep(Duration::from_secs(4)).await;
    };
    jump(3_600_000).await;
    feed.put("a", "v").await;
    feed.put("b", "v").await;
    jump(-3_600_000).await;
    assert_eq!((consumer.page(&feed).await, consumer.rows()), (Ok(false), vec!["a=v".into()]));
    feed.delete_and_collect("a").await;
    sleep(RETENTION * 3 / 2).await;
    assert_eq!(consumer.refusal(&feed).await, ErrorCode::PositionLost);
}

/// A cursor that may have missed a delete is refused.
#[tokio::test(start_paused = true)]
pub async fn rows_markers_and_the_horizon_move_with_their_partition() {
    let mut feed = FeedCluster::with(3, 1, Kind::Register, false).await;
    let mut consumer = feed.follow_with(one_key("k")).await;
    feed.put("k", "v").await;
    feed.move_away("k").await;
    assert_eq!(consumer.catch_up(&feed).await, ["k=v"]);
    feed.delete_and_collect("k").await;
    feed.move_away("k").await;
    assert_eq!(consumer.clone().catch_up(&feed).await, NONE);
    sleep(RETENTION * 3 / 2).await;
    feed.move_away("k").await;
    assert_eq!(consumer.refusal(&feed).await, ErrorCode::PositionLost);
    assert_eq!(feed.rows(Keyspace::Feed), 0);
}

/// Two tombstones are corrupted between the GC round and their removal.
#[tokio::test(start_paused = true)]
pub async fn corrupt_record_that_is_repaired_to_nothing_is_delivered_as_deleted() {
    let mut feed = FeedCluster::with(3, 3, Kind::Register, false).await;
    feed.put("k", "v").await;
    let mut consumer = feed.follow().await;
    feed.delete("k").await;
    for store in [1, 2].map(|node| feed.cluster.store(NodeId(node))) {
        while store.scan(Keyspace::Meta, rows::WATERMARK, None, 1) == Ok(Vec::new()) {
            sleep(Duration::from_millis(5)).await;
        }
        assert!(store.damage(Keyspace::Data, &feed.row("k")));
    }
    sleep(RECOVERY_TIME).await;
    feed.cluster.crash(NodeId(3));
    assert_eq!(consumer.catch_up(&feed).await, NONE);
}

#[tokio::test(start_paused = true)]
pub async fn cursor_survives_the_loss_of_one_disk() {
    let mut feed = FeedCluster::start().await;
    let (mut consumer, first) = (feed.follow().await, feed.owners("k")[0]);
    // The position then refers to a later generation than the first one of an empty disk.
    feed.cluster.crash(first);
    feed.cluster.boot(first).await;
    feed.cluster.settle().await;
    consumer.catch_up(&feed).await;
    feed.cluster.wipe(first);
    feed.cluster.boot(first).await;
    feed.cluster.enable_anti_entropy();
    sleep(RECOVERY_TIME).await;
    feed.put_on(1, "k", "v").await;
    assert_eq!(consumer.catch_up(&feed).await, ["k=v"]);
}

#[tokio::test(start_paused = true)]
async fn new_owners_refuse_a_cursor_only_if_a_majority_was_wiped() {
    for (count, expected) in [(1, Ok(true)), (2, Err(ErrorCode::PositionLost))] {
        let mut feed = FeedCluster::with(6, 3, Kind::Lww, false).await;
        feed.put("k", "v").await;
        let (mut consumer, owners) = (feed.follow_with(one_key("k")).await, feed.owners("k"));
        owners[..count].iter().for_each(|node| feed.cluster.wipe(*node));
        feed.cluster.boot_all(&owners[..count]).await;
        feed.cluster.enable_anti_entropy();
        sleep(2 * RECOVERY_TIME).await;
        for node in owners.into_iter().rev() {
            feed.cluster.propose_change(TopologyChange::Leave { node }).await;
            feed.cluster.wait_for_moves().await;
            feed.cluster.crash(node);
        }
        assert_eq!(consumer.page(&feed).await.map_err(|failure| failure.code), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn corrupt_index_is_repaired_from_the_records() {
    let mut feed = FeedCluster::start().await;
    feed.put("a", "old").await;
    let (mut consumer, older) = (feed.follow().await, feed.cluster.store(NodeId(1)).copy());
    feed.put("a", "new").await;
    feed.put("b", "new").await;
    feed.cluster.store(NodeId(1)).lose_rows(Keyspace::Feed, b"", None, Some(&older));
    assert_eq!(consumer.clone().catch_up(&feed).await, ["a=new", "b=new"]);
    feed.cluster.settle().await;
    assert_eq!(feed.rows(Keyspace::Feed), 2 * 3 * 2);
    // Two owners may have lost markers.
    feed.cluster.store(NodeId(2)).lose_rows(Keyspace::Feed, b"", None, None);
    feed.cluster.crash(NodeId(3));
    feed.cluster.settle().await;
    assert_eq!(consumer.refusal(&feed).await, ErrorCode::PositionLost);
    assert_eq!(feed.follow().await.rows(), ["a=new", "b=new"]);
}

/// A cursor that may have missed a delete is refused.
#[tokio::test(start_paused = true)]
async fn cursor_is_refused_after_all_disks_return_to_an_older_state() {
    let mut feed = FeedCluster::start().await;
    feed.put("kept", "v").await;
    let all = feed.cluster.up();
    let copies: Vec<_> = all.iter().map(|node| feed.cluster.backup(*node)).collect();
    feed.put("lost", "v").await;
    let mut consumer = feed.follow().await;
    feed.cluster.crash_all(&all);
    all.iter().zip(&copies).for_each(|(node, copy)| feed.cluster.lose_tail(*node, copy));
    feed.cluster.boot_all(&all).await;
    feed.cluster.enable_anti_entropy();
    sleep(RECOVERY_TIME).await;
    assert_eq!(consumer.refusal(&feed).await, ErrorCode::PositionLost);
    feed.cluster.accept_all_losses().await;
    sleep(RECOVERY_TIME).await;
    assert_eq!(feed.follow().await.rows(), ["kept=v"]);
}

#[tokio::test(start_paused = true)]
async fn cursor_is_refused_after_an_accepted_loss() {
    let feed = FeedCluster::start().await;
    feed.put("k", "v").await;
    let mut consumer = feed.follow().await;
    for node in feed.cluster.up() {
        feed.cluster.accept_loss(node, "k").await;
    }
    assert_eq!(consumer.refusal(&feed).await, ErrorCode::PositionLost);
    assert_eq!(feed.follow().await.rows(), ["k=v"]);
}

#[tokio::test(start_paused = true)]
async fn cursor_is_refused_only_if_a_majority_of_the_owners_is_declared_dead() {
    let mut feed = FeedCluster::with(6, 3, Kind::Lww, false).await;
    feed.put("k", "v").await;
    let mut consumer = feed.follow().await;
    for (count, expected) in [(1, Ok(true)), (2, Err(ErrorCode::PositionLost))] {
        let dead = &feed.owners("k")[..count];
        feed.cluster.crash_all(dead);
        for node in dead {
            feed.cluster.propose_change(TopologyChange::RemoveDead { node: *node }).await;
        }
        feed.cluster.wait_for_moves().await;
        assert_eq!(consumer.page(&feed).await.map_err(|failure| failure.code), expected);
    }
}
