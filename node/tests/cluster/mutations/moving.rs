//! Tests the rules that preserve writes during a partition move. Each mutation hides an
//! acknowledged write from a read that must return it.
//!
//! A partition moves from a leaving owner to a joining one. In the fencing scenarios, the leaving
//! owner acknowledges a write after the joining owner has copied everything, so the new owners
//! never receive it. After the move, a read whose quorum overlaps the write's queries the new
//! owners. A correct node either rejects the write or returns it. The last scenario covers the
//! context that a coordinator claims after the partition has moved back to it.
//!
//! `atoll-sim --mutations` detects the fencing mutations through other symptoms, mostly orphaned
//! rows.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use atoll_node::{
    mutation::{self, Mutation},
    testing::faulty_store::MoveStep,
};
use atoll_ring::{
    Epoch, MembershipCommand, MembershipEntry, NodeId, Partition, TopologyChange, View,
};
use atoll_wire::{MovesQuery, Reply, Request};
use cluster::{RequestOptions, TestCluster, blind, r, sloppy_w, values, w};

use crate::cluster;

const KEY: &str = "k";

/// The fsync latency of a slow disk.
const SLOW: Duration = Duration::from_millis(300);

/// A cluster in which the partition of [`KEY`] moves from `leaving` to `joining`, and the views of
/// that move.
struct PartitionMoveFixture {
    cluster: TestCluster,
    first: NodeId,
    second: NodeId,
    leaving: NodeId,
    joining: NodeId,
    partition: Partition,
    joint: View,
    new: View,
}

/// Returns the joint view and the final view of a move of `partition` to `target`.
fn move_views(from: &View, partition: Partition, target: [NodeId; 3]) -> (View, View) {
    let next = |view: &View, command| {
        let entry = MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: 0, command };
        view.apply(&entry).expect("valid command")
    };
    let moves = BTreeMap::from([(partition, target.to_vec())]);
    let change =
        MembershipCommand::Change { base: from.epoch(), change: TopologyChange::Rebalance, moves };
    let joint = next(&next(from, change), MembershipCommand::Begin { partitions: vec![partition] });
    let finish = MembershipCommand::Finish { partitions: vec![(partition, joint.epoch())] };
    (joint.clone(), next(&joint, finish))
}

impl PartitionMoveFixture {
    async fn start() -> PartitionMoveFixture {
        PartitionMoveFixture::from_cluster(TestCluster::start(4).await)
    }

    fn from_cluster(cluster: TestCluster) -> PartitionMoveFixture {
        let (owners, joining) = (cluster.owners(KEY), cluster.non_owner(KEY));
        let (first, second, leaving) = (owners[0], owners[1], owners[2]);
        let row = cluster.row(KEY);
        let partition = Partition(u16::from_be_bytes([row[0], row[1]]));
        let (joint, new) = move_views(&cluster.view, partition, [first, second, joining]);
        PartitionMoveFixture { cluster, first, second, leaving, joining, partition, joint, new }
    }

    async fn install_view(&self, nodes: &[NodeId], view: &View) {
        for node in nodes {
            self.cluster
                .node(*node)
                .adopt(view.clone(), &[], Vec::new())
                .await
                .expect("the view is stored");
        }
    }

    /// Returns true if the joining owner reports that it has copied everything.
    async fn is_copied(&self) -> bool {
        let reply =
            self.cluster.client().call(self.joining, Request::Moves(MovesQuery {}), 1000).await;
        let Ok(Reply::Moves(report)) = reply else { panic!("{reply:?}") };
        let moves = report.decode_moves().expect("a report");
        moves.iter().any(|progress| {
            progress.partition == self.partition.0 && progress.is_joining && progress.done
        })
    }

    /// Finishes the move on all nodes except `cut_off`, and returns true if a read through the
    /// joining owner finds the write.
    async fn read_finds_write(&self, cut_off: &[NodeId], options: &RequestOptions) -> bool {
        cut_off.iter().for_each(|node| self.cluster.isolate(*node));
        let recipients = [self.first, self.second, self.joining];
        let recipients = recipients.into_iter().filter(|node| !cut_off.contains(node));
        self.install_view(&recipients.collect::<Vec<_>>(), &self.new).await;
        let found = self.cluster.get(self.joining, KEY, options).await.expect("enough new owners");
        values(&found) == ["v"]
    }
}

/// The outcome of a scenario.
#[derive(Debug, PartialEq, Eq)]
enum WriteVisibility {
    /// The write was not acknowledged.
    Refused,
    Visible,
    /// The write was acknowledged, but a read with an overlapping quorum missed it.
    Lost,
}

/// A coordinator with a stale view writes to two old owners. One of them is leaving, has the joint
/// view and has already been copied from. If `loses_view`, that owner loses power before the view
/// is synced.
async fn write_through_stale_coordinator(loses_view: bool) -> WriteVisibility {
    let mut fixture = PartitionMoveFixture::start().await;
    let PartitionMoveFixture { first, second, leaving, joining, .. } = fixture;
    if loses_view {
        fixture.cluster.crash(leaving);
        fixture.cluster.boot_slow(leaving, SLOW).await;
        fixture.cluster.settle().await;
    }
    fixture
        .cluster
        .network
        .block_requests(atoll_wire::MessageKind::View, BTreeSet::from([first, second, leaving]));
    fixture.install_view(&[joining], &fixture.joint).await;
    let (node, joint) = (fixture.cluster.node(leaving).clone(), fixture.joint.clone());
    let adopted = tokio::spawn(async move { node.adopt(joint, &[], Vec::new()).await });
    if loses_view {
        tokio::time::sleep(SLOW / 2).await;
        let copied = fixture.is_copied().await;
        fixture.cluster.crash(leaving);
        adopted.abort();
        fixture.cluster.boot(leaving).await;
        if !copied {
            // the move cannot finish until the leaving owner has synced the view
            return WriteVisibility::Refused;
        }
    } else {
        adopted.await.expect("the task completes").expect("the view is stored");
        fixture.cluster.settle().await;
        assert!(fixture.is_copied().await);
    }
    for (a, b) in [(first, second), (first, joining)] {
        fixture.cluster.network.cut(a, b);
        fixture.cluster.network.cut(b, a);
    }
    match fixture.cluster.put(first, KEY, "v", &blind(), &w(2)).await {
        Err(_) => WriteVisibility::Refused,
        Ok(_) if fixture.read_finds_write(&[first, leaving], &r(2)).await => {
            WriteVisibility::Visible
        }
        Ok(_) => WriteVisibility::Lost,
    }
}

/// The leaving owner coordinates. It admits the write under its old view and waits for a counter
/// reservation on its slow disk. Meanwhile it adopts the joint view, is copied from and is
/// isolated. Then it performs its local write.
async fn write_through_leaving_owner() -> WriteVisibility {
    let mut fixture = PartitionMoveFixture::start().await;
    let PartitionMoveFixture { first, second, leaving, joining, .. } = fixture;
    fixture.cluster.crash(leaving);
    fixture.cluster.boot_slow(leaving, SLOW).await;
    fixture.cluster.settle().await;
    fixture.install_view(&[first, second, joining], &fixture.joint).await;
    fixture
        .cluster
        .network
        .block_requests(atoll_wire::MessageKind::View, BTreeSet::from([leaving]));
    let (node, joint) = (fixture.cluster.node(leaving).clone(), fixture.joint.clone());
    let adopted = tokio::spawn(async move { node.adopt(joint, &[], Vec::new()).await });
    // the disk syncs the view first, then the reservation
    tokio::time::sleep(Duration::from_millis(10)).await;
    let client = fixture.cluster.client();
    let options = RequestOptions { timeout_ms: 4000, ..w(1) };
    let put = tokio::spawn(async move { client.put(leaving, KEY, "v", &blind(), &options).await });
    adopted.await.expect("the task completes").expect("the view is stored");
    tokio::time::sleep(SLOW / 2).await;
    assert!(fixture.is_copied().await, "the copy finishes before the reservation is synced");
    fixture.cluster.isolate(leaving); // no other node receives the write, not even as a hint
    match put.await.expect("the task completes") {
        Err(_) => WriteVisibility::Refused,
        Ok(_) if fixture.read_finds_write(&[leaving], &r(3)).await => WriteVisibility::Visible,
        Ok(_) => WriteVisibility::Lost,
    }
}

/// The leaving owner is copied from, loses its disk and restarts in isolation. With the initial
/// view it considers itself an owner, and it receives a write.
async fn write_through_wiped_leaving_owner() -> WriteVisibility {
    let mut fixture = PartitionMoveFixture::start().await;
    let PartitionMoveFixture { first, second, leaving, joining, .. } = fixture;
    fixture.install_view(&[first, second, leaving, joining], &fixture.joint).await;
    fixture.cluster.settle().await;
    assert!(fixture.is_copied().await);
    fixture.cluster.wipe(leaving);
    fixture.cluster.isolate(leaving);
    fixture.cluster.boot(leaving).await;
    match fixture.cluster.put(leaving, KEY, "v", &blind(), &w(1)).await {
        Err(_) => WriteVisibility::Refused,
        Ok(_) if fixture.read_finds_write(&[leaving], &r(3)).await => WriteVisibility::Visible,
        Ok(_) => WriteVisibility::Lost,
    }
}

/// A node that became an owner after the initial view loses its disk, restarts with the initial
/// view and receives the current one. It is isolated before any anti-entropy exchange.
async fn read_through_wiped_new_owner() -> WriteVisibility {
    let mut fixture = PartitionMoveFixture::start().await;
    let PartitionMoveFixture { first, second, leaving, joining, .. } = fixture;
    let all = [first, second, leaving, joining];
    fixture.install_view(&all, &fixture.joint).await;
    fixture.cluster.settle().await;
    assert!(fixture.is_copied().await);
    fixture.install_view(&all, &fixture.new).await;
    fixture.cluster.put(first, KEY, "v", &blind(), &w(3)).await.expect("all are up");
    fixture.cluster.wipe(joining);
    fixture.cluster.isolate(joining);
    fixture.cluster.boot(joining).await;
    fixture.install_view(&[joining], &fixture.new).await;
    match fixture.cluster.get(joining, KEY, &r(1)).await {
        Err(_) => WriteVisibility::Refused,
        Ok(found) if values(&found) == ["v"] => WriteVisibility::Visible,
        Ok(_) => WriteVisibility::Lost,
    }
}

/// One old owner and the joining owner acknowledge a write. The other two old owners have not
/// learned of the move, and answer a read.
async fn write_to_one_old_owner_and_the_joining_one() -> WriteVisibility {
    let fixture = PartitionMoveFixture::start().await;
    let PartitionMoveFixture { first, second, leaving, joining, .. } = fixture;
    for (near, far) in [(first, second), (first, leaving), (joining, second), (joining, leaving)] {
        fixture.cluster.network.cut(near, far);
        fixture.cluster.network.cut(far, near);
    }
    fixture.install_view(&[first, joining], &fixture.joint).await;
    if fixture.cluster.put(first, KEY, "v", &blind(), &w(2)).await.is_err() {
        return WriteVisibility::Refused;
    }
    let found = fixture.cluster.get(second, KEY, &r(2)).await.expect("two old owners are up");
    if values(&found) == ["v"] { WriteVisibility::Visible } else { WriteVisibility::Lost }
}

/// The mutation counts the joining owner in place of the leaving one.
#[tokio::test(start_paused = true)]
async fn read_misses_write_if_a_joining_owner_counts_among_the_old_owners() {
    assert_eq!(write_to_one_old_owner_and_the_joining_one().await, WriteVisibility::Refused);
    mutation::set(Some(Mutation::CountJoining));
    assert_eq!(write_to_one_old_owner_and_the_joining_one().await, WriteVisibility::Lost);
    mutation::set(None);
}

/// The mutation accepts requests planned under a stale view.
#[tokio::test(start_paused = true)]
async fn write_is_lost_without_epoch_fencing() {
    assert_eq!(write_through_stale_coordinator(false).await, WriteVisibility::Refused);
    mutation::set(Some(Mutation::SkipFence));
    assert_eq!(write_through_stale_coordinator(false).await, WriteVisibility::Lost);
    mutation::set(None);
}

/// The mutation announces a view, and serves copies, before the view is synced.
#[tokio::test(start_paused = true)]
async fn write_is_lost_if_a_view_is_announced_before_it_is_synced() {
    assert_eq!(write_through_stale_coordinator(true).await, WriteVisibility::Refused);
    mutation::set(Some(Mutation::PublishViewEarly));
    assert_eq!(write_through_stale_coordinator(true).await, WriteVisibility::Lost);
    mutation::set(None);
}

/// The mutation fences stale requests from other nodes but not the node's own local write.
#[tokio::test(start_paused = true)]
async fn write_is_lost_if_the_local_write_is_not_fenced() {
    assert_eq!(write_through_leaving_owner().await, WriteVisibility::Refused);
    mutation::set(Some(Mutation::FenceOthersOnly));
    assert_eq!(write_through_leaving_owner().await, WriteVisibility::Lost);
    mutation::set(None);
}

/// A recovering node does not count with an outdated view or copy.
///
/// The mutation trusts the initial view after a disk loss, although the node is no longer an owner.
#[tokio::test(start_paused = true)]
async fn write_is_lost_if_a_wiped_node_trusts_its_initial_view() {
    assert_eq!(write_through_wiped_leaving_owner().await, WriteVisibility::Refused);
    mutation::set(Some(Mutation::TrustView));
    assert_eq!(write_through_wiped_leaving_owner().await, WriteVisibility::Lost);
    mutation::set(None);
}

/// A recovering node does not count with an outdated view or copy.
///
/// The mutation makes a wiped node serve a partition as if it had copied it.
#[tokio::test(start_paused = true)]
async fn read_misses_write_if_a_wiped_owner_serves_without_copying() {
    assert_eq!(read_through_wiped_new_owner().await, WriteVisibility::Refused);
    mutation::set(Some(Mutation::TrustView));
    assert_eq!(read_through_wiped_new_owner().await, WriteVisibility::Lost);
    mutation::set(None);
}

/// An owner writes, the partition moves away, and the node writes again as a fallback while all
/// owners are down. The partition then moves back while the old record is still stored, and the
/// node writes a third time. All writes are blind, so all values must be siblings.
async fn siblings_after_partition_moves_back() -> Vec<String> {
    let mut fixture = PartitionMoveFixture::from_cluster(TestCluster::start(5).await);
    let PartitionMoveFixture { first, second, leaving, joining, partition, .. } = fixture;
    let all: Vec<NodeId> = fixture.cluster.up();
    let others: Vec<NodeId> = all.iter().copied().filter(|node| *node != leaving).collect();
    fixture.cluster.put(leaving, KEY, "1", &blind(), &w(3)).await.expect("all are up");
    fixture.cluster.faults(leaving).hold([MoveStep::Clean]);
    fixture.install_view(&all, &fixture.joint).await;
    fixture.cluster.settle().await;
    fixture.install_view(&all, &fixture.new).await;
    fixture.cluster.settle().await;
    fixture.cluster.crash_all(&others);
    fixture.cluster.settle().await;
    fixture.cluster.put(leaving, KEY, "2", &blind(), &sloppy_w(1)).await.expect("a hint");
    fixture.cluster.boot_all(&others).await;
    fixture.cluster.settle().await;
    let (joint, new) = move_views(&fixture.new, partition, [first, second, leaving]);
    fixture.install_view(&all, &joint).await;
    fixture.cluster.settle().await;
    fixture.install_view(&all, &new).await;
    fixture.cluster.put(leaving, KEY, "3", &blind(), &w(3)).await.expect("all are up");
    values(&fixture.cluster.get(joining, KEY, &r(3)).await.expect("all are up"))
}

/// The mutation trusts a dot note from another role, so the third write wrongly supersedes the
/// second.
#[tokio::test(start_paused = true)]
async fn write_is_lost_if_a_dot_note_from_another_role_is_trusted() {
    assert_eq!(siblings_after_partition_moves_back().await, ["1", "2", "3"]);
    mutation::set(Some(Mutation::TrustOtherRole));
    assert_eq!(siblings_after_partition_moves_back().await, ["1", "3"]);
    mutation::set(None);
}
