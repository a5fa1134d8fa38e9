//! Requests during a partition move. A node that has the new view rejects requests planned with an
//! older one, the coordinator then replans, and while there are two owner sets a quorum is needed
//! in both.
//!
//! The tests install views on individual nodes, so that some are ahead of others. One non-owner
//! takes over the replica slot of the last owner. The nodes are named by their roles:
//!
//! ```text
//!   epoch 1   old    first second leaving
//!   epoch 2   the move is planned
//!   epoch 3   joint  first second leaving  and  first second joining
//!   epoch 4   new    first second joining
//! ```

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent};
use atoll_ring::{Epoch, MembershipCommand, MembershipEntry, NodeId, Token, TopologyChange, View};
use atoll_wire::{
    AckLevel, Channel, Envelope, ErrorCode, Failure, FetchRequest, GetRequest, ReadRepairMode,
    ReplicaOutcome, ReplicateRequest, Reply, Request, Role, WriteEffect,
};
use bytes::Bytes;

use crate::cluster::{
    DEFAULT, RequestOptions, SYNC_TIME, TestCluster, blind, empty_state, r, replica_outcomes,
    sloppy_w, texts, values, w,
};

/// A four-node cluster with one key whose partition moves, and the views of that move.
pub(crate) struct FencingFixture {
    pub(crate) cluster: TestCluster,
    pub(crate) first: NodeId,
    pub(crate) second: NodeId,
    pub(crate) leaving: NodeId,
    pub(crate) joining: NodeId,
    pub(crate) joint: View,
    pub(crate) new: View,
}

const OLD: Epoch = Epoch(1);
const JOINT: Epoch = Epoch(3);
const NEW: Epoch = Epoch(4);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl FencingFixture {
    pub(crate) async fn start() -> FencingFixture {
        FencingFixture::from_cluster(TestCluster::start(4).await)
    }

    fn from_cluster(cluster: TestCluster) -> FencingFixture {
        let owners = cluster.owners("k");
        let joining = cluster.non_owner("k");
        let old = cluster.view.clone();
        let partition = old.partition(Token::for_key(&cluster.bucket().0, b"k"));
        let next = |view: &View, command| {
            let entry = MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: 0, command };
            view.apply(&entry).expect("the ring change is valid")
        };
        let moves = BTreeMap::from([(partition, vec![owners[0], owners[1], joining])]);
        let base = old.epoch();
        let planned = next(
            &old,
            MembershipCommand::Change { base, change: TopologyChange::Rebalance, moves },
        );
        let joint = next(&planned, MembershipCommand::Begin { partitions: vec![partition] });
        let new = next(
            &joint,
            MembershipCommand::Finish { partitions: vec![(partition, joint.epoch())] },
        );
        assert_eq!((old.epoch(), joint.epoch(), new.epoch()), (OLD, JOINT, NEW));
        let (first, second, leaving) = (owners[0], owners[1], owners[2]);
        FencingFixture { cluster, first, second, leaving, joining, joint, new }
    }

    /// Installs a view on the given nodes.
    pub(crate) async fn install_view(&self, nodes: &[NodeId], view: &View) {
        for node in nodes {
            self.cluster
                .node(*node)
                .adopt(view.clone(), &[], Vec::new())
                .await
                .expect("the in-memory store does not fail");
        }
    }

    pub(crate) fn all_nodes(&self) -> [NodeId; 4] {
        [self.first, self.second, self.leaving, self.joining]
    }

    pub(crate) fn values_at(&self, node: NodeId) -> Vec<String> {
        texts(&self.cluster.state(node, "k").unwrap_or_else(empty_state))
    }

    /// Returns the number of dots in the key's context on a node.
    pub(crate) fn events_at(&self, node: NodeId) -> u64 {
        let state = self.cluster.state(node, "k").unwrap_or_else(empty_state);
        state.context().iter().map(|interval| interval.hi - interval.lo).sum()
    }

    /// Cuts the link between two nodes in one direction.
    fn cut(&self, from: NodeId, to: NodeId) {
        self.cluster.network.cut(from, to);
    }

    /// Sends a request from one node to another, as if it had been planned with the given epoch.
    async fn send_with_epoch(
        &self,
        from: NodeId,
        to: NodeId,
        planned: Epoch,
        request: Request,
    ) -> Result<Reply, Failure> {
        let (bucket, role) = (self.cluster.bucket(), Role::Node);
        let envelope = Envelope {
            epoch: planned,
            remaining_ms: 1000,
            operation: 1,
            bucket,
            trace: false,
            role,
            may_release: false,
            traceparent: None,
            definition: None,
            sent_ms: 0,
            api_token: None,
        };
        let call = self.cluster.network.port(from).call(to, Channel::Request, envelope, request);
        match call.await.expect("the node is up") {
            (_, Reply::Failed(failure)) => Err(*failure),
            (_, reply) => Ok(reply),
        }
    }
}

/// Returns a state of the key written by an unrelated node.
fn state(value: &str) -> CrdtState {
    let actor = Actor { node: 77, incarnation: 0 };
    CrdtState::put(
        &CausalContext::new(),
        DotEvent { actor, after: 0, counter: 1 },
        value.to_owned().into(),
    )
}

fn replicate(hint_for: Option<NodeId>) -> Request {
    let (key, ack) = (Bytes::from_static(b"k"), AckLevel::Durable);
    let hint_for = hint_for.map(|owner| owner.0);
    Request::Replicate(ReplicateRequest {
        key,
        ack,
        hint_for,
        event: None,
        watermark: Default::default(),
        state: state("theirs").encode().into(),
    })
}

fn fetch(durable: bool, hints: bool) -> Request {
    Request::Fetch(FetchRequest {
        key: Bytes::from_static(b"k"),
        durable,
        hints,
        bytes_max: 0,
        known_digest: None,
        ballot: None,
    })
}

fn code(answer: Result<Reply, Failure>) -> Option<ErrorCode> {
    answer.err().map(|failure| failure.code)
}

/// This includes requests that carry no epoch.
#[tokio::test(start_paused = true)]
async fn replica_rejects_requests_planned_before_the_move() {
    let FencingFixture { first, second, leaving, joining, .. } = FencingFixture::start().await;
    let requests = [
        (leaving, replicate(None)),
        (joining, replicate(None)),
        (second, fetch(false, false)),
        (second, fetch(true, false)),
        (leaving, replicate(Some(second))),
        (second, fetch(false, true)),
    ];
    for (to, request) in requests {
        let fixture = FencingFixture::start().await;
        fixture.install_view(&fixture.all_nodes(), &fixture.joint).await;
        for planned in [Epoch(0), OLD, Epoch(2)] {
            let answer = fixture.send_with_epoch(first, to, planned, request.clone()).await;
            let failure = answer.expect_err("it is stale");
            assert_eq!(failure.code, ErrorCode::StaleView, "{request:?} of {planned}");
            assert_eq!(failure.effect, WriteEffect::NotApplied, "{request:?} of {planned}");
        }
        assert_eq!(fixture.cluster.on_disk(to, "k"), None, "{request:?}");
        assert_eq!(code(fixture.send_with_epoch(first, to, JOINT, request).await), None);
    }
}

/// A future or former owner neither stores a row of the partition nor replies "not found". It may
/// still act as a fallback.
#[tokio::test(start_paused = true)]
async fn non_owner_rejects_reads_and_writes_but_accepts_hints() {
    let fixture = FencingFixture::start().await;
    let FencingFixture { first, leaving, joining, .. } = fixture;
    let check = async |node: NodeId, planned| {
        for request in [replicate(None), fetch(false, false), fetch(true, false)] {
            let answer = fixture.send_with_epoch(first, node, planned, request).await;
            assert_eq!(code(answer), Some(ErrorCode::StaleView), "{node} at {planned}");
        }
        assert_eq!(fixture.cluster.on_disk(node, "k"), None, "{node} at {planned}");
        let hint_reply =
            fixture.send_with_epoch(first, node, planned, replicate(Some(first))).await;
        assert_eq!(code(hint_reply), None, "{node} at {planned}");
    };
    check(joining, OLD).await;
    fixture.install_view(&fixture.all_nodes(), &fixture.new).await;
    check(leaving, NEW).await;
    let other = fixture.send_with_epoch(first, leaving, NEW, replicate(Some(leaving))).await;
    assert_eq!(code(other), Some(ErrorCode::Malformed), "a hint for a non-owner is invalid");
}

/// A node that receives a request with a newer epoch, for a key that it does not own in its own
/// view, fetches the view before replying.
#[tokio::test(start_paused = true)]
async fn a_replica_with_an_old_view_catches_up_first() {
    let fixture = FencingFixture::start().await;
    let FencingFixture { first, leaving, joining, .. } = fixture;
    fixture.cut(joining, leaving); // Otherwise the joining owner would contact it to copy its data.
    fixture.cut(first, leaving); // Otherwise a ping would announce the new epoch.
    fixture.install_view(&[first], &fixture.joint).await;
    assert_eq!(fixture.cluster.node(joining).view().epoch(), OLD);
    assert_eq!(code(fixture.send_with_epoch(first, joining, JOINT, replicate(None)).await), None);
    assert_eq!(fixture.values_at(joining), ["theirs"]);
    assert_eq!(
        fixture.cluster.node(leaving).view().epoch(),
        OLD,
        "it has not received the new view"
    );
    fixture.cluster.network.heal(first, leaving);
    let hint = fixture.send_with_epoch(first, leaving, JOINT, replicate(Some(joining))).await;
    assert_eq!(code(hint), None, "its view has no such owner");

    // If it cannot fetch the view, it rejects the request before the deadline.
    let fixture = FencingFixture::start().await;
    fixture.cut(fixture.joining, fixture.first);
    let start = tokio::time::Instant::now();
    let answer =
        fixture.send_with_epoch(fixture.second, fixture.joining, JOINT, replicate(None)).await;
    assert_eq!(code(answer), Some(ErrorCode::StaleView));
    assert!(start.elapsed() < ms(600), "{:?}", start.elapsed());
    assert_eq!(fixture.cluster.on_disk(fixture.joining, "k"), None);
}

/// A replica installs a view while its disk is still writing a request planned with the old one. It
/// reports a stale view instead of success.
#[tokio::test(start_paused = true)]
async fn view_change_during_the_fsync_fails_the_request() {
    for request in [replicate(None), fetch(true, false)] {
        let mut fixture = FencingFixture::start().await;
        let second = fixture.second;
        fixture.cluster.crash(second);
        fixture.cluster.boot_slow(second, ms(100)).await;
        fixture.cluster.settle().await;
        let (node, joint) = (fixture.cluster.node(second).clone(), fixture.joint.clone());
        let adopted = tokio::spawn(async move { node.adopt(joint, &[], Vec::new()).await });
        // The disk is writing the view, so the next request is queued behind it.
        tokio::time::sleep(ms(10)).await;
        if let Request::Fetch(_) = request {
            let behind = fixture.send_with_epoch(fixture.first, second, OLD, replicate(None));
            tokio::time::timeout(ms(1), behind).await.expect_err("it is in the queue");
        }
        let failure =
            fixture.send_with_epoch(fixture.first, second, OLD, request).await.expect_err("stale");
        adopted.await.expect("the task completes").expect("the in-memory store does not fail");
        assert_eq!(failure.code, ErrorCode::StaleView);
        assert_eq!(failure.effect, WriteEffect::Unknown, "the write may have been stored");
        assert_eq!(fixture.values_at(second), ["theirs"]);
    }
}

/// A replica is paused before it replies. When it resumes after the deadline, it reports a timeout
/// instead of success.
#[tokio::test(start_paused = true)]
async fn replica_paused_past_the_deadline_does_not_acknowledge() {
    for request in [replicate(None), fetch(true, false)] {
        let mut fixture = FencingFixture::start().await;
        let second = fixture.second;
        fixture.cluster.crash(second);
        fixture.cluster.boot_slow(second, ms(100)).await;
        fixture.cluster.settle().await;
        if let Request::Fetch(_) = request {
            let before = fixture.send_with_epoch(fixture.first, second, OLD, replicate(None));
            tokio::time::timeout(ms(1), before).await.expect_err("it is in the queue");
        }
        let network = fixture.cluster.network.clone();
        tokio::spawn(async move {
            tokio::time::sleep(ms(50)).await;
            network.pause(second);
            tokio::time::sleep(ms(2000)).await;
            network.resume(second);
        });
        let failure =
            fixture.send_with_epoch(fixture.first, second, OLD, request).await.expect_err("late");
        assert_eq!(failure.code, ErrorCode::DeadlinePassed);
        assert_eq!(failure.effect, WriteEffect::Unknown);
    }
}

/// A request that was planned with a stale view is planned again.
///
/// The coordinator has the old view, and needs the acknowledgement of a leaving owner that already
/// has the new one. It receives "stale view", fetches the view and reaches a quorum in both owner
/// sets. The write keeps its original dot.
#[tokio::test(start_paused = true)]
async fn stale_coordinator_replans_a_write_rejected_by_the_leaving_owner() {
    let mut fixture = FencingFixture::start().await;
    let FencingFixture { first, second, leaving, joining, .. } = fixture;
    fixture.cluster.crash(second);
    fixture.cluster.settle().await;
    fixture.install_view(&[leaving], &fixture.joint).await;
    assert_eq!(fixture.cluster.node(first).view().epoch(), OLD);
    let stored = fixture
        .cluster
        .put(first, "k", "v", &blind(), &w(2))
        .await
        .expect("it fetches the new view");
    assert_eq!(stored.receipt.epoch, JOINT);
    let acked = |node| (node, None, ReplicaOutcome::Durable);
    let outcomes = replica_outcomes(&stored.receipt);
    for node in [first, leaving, joining] {
        assert!(outcomes.contains(&acked(node)), "{outcomes:?}");
        assert_eq!((fixture.values_at(node), fixture.events_at(node)), (vec!["v".into()], 1));
    }
    assert_eq!(outcomes.len(), 4, "every owner once");
    let found = fixture.cluster.get(first, "k", &r(2)).await.expect("both sets");
    assert_eq!((values(&found), found.receipt.epoch), (vec!["v".into()], JOINT));
}

/// The leaving owner's reply to a read planned with the old view does not count.
#[tokio::test(start_paused = true)]
async fn stale_coordinator_replans_a_read() {
    let mut fixture = FencingFixture::start().await;
    let FencingFixture { first, second, leaving, .. } = fixture;
    fixture.cluster.put(first, "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    fixture.cluster.crash(second);
    fixture.cluster.settle().await;
    fixture.install_view(&[leaving], &fixture.joint).await;
    let found = fixture.cluster.get(first, "k", &r(2)).await.expect("it fetches the new view");
    assert_eq!((values(&found), found.receipt.epoch), (vec!["v".into()], JOINT));
    assert_eq!(replica_outcomes(&found.receipt).len(), 4);
}

/// The leaving owner admits a put while it still owns the key, and the move finishes while it waits
/// for a counter reservation. Its local write is fenced like any other, so it creates no dot and no
/// row, and a current owner coordinates.
#[tokio::test(start_paused = true)]
async fn local_write_of_a_former_owner_is_fenced() {
    let mut fixture = FencingFixture::start().await;
    let FencingFixture { first, second, leaving, joining, .. } = fixture;
    fixture.cluster.crash(leaving);
    fixture.cluster.boot_slow(leaving, ms(100)).await;
    fixture.cluster.settle().await;
    fixture.install_view(&[first, second, joining], &fixture.new).await;
    let (node, new) = (fixture.cluster.node(leaving).clone(), fixture.new.clone());
    let adopted = tokio::spawn(async move { node.adopt(new, &[], Vec::new()).await });
    // The disk is writing the view; the counter reservation is queued behind it.
    tokio::time::sleep(ms(10)).await;
    assert_eq!(fixture.cluster.node(leaving).view().epoch(), OLD, "it admits the put as an owner");
    let stored = fixture
        .cluster
        .put(leaving, "k", "v", &blind(), &w(2))
        .await
        .expect("another owner coordinates");
    adopted.await.expect("the task completes").expect("the in-memory store does not fail");
    assert_eq!(stored.receipt.epoch, NEW);
    assert_ne!(stored.receipt.coordinator, leaving.0);
    assert_eq!(fixture.cluster.on_disk(leaving, "k"), None);
    assert_eq!(
        replica_outcomes(&stored.receipt).iter().map(|replica| replica.0).max(),
        Some(NodeId(4))
    );
}

/// The view changes while a write is in flight. The write is acknowledged only when the owners in
/// the current view have it.
#[tokio::test(start_paused = true)]
async fn write_in_flight_needs_a_quorum_of_the_current_owners() {
    for (via_leaving, before, during, epoch) in [
        (false, None, JOINT, JOINT),
        (false, Some(JOINT), NEW, NEW),
        (false, None, NEW, NEW),
        (true, None, JOINT, JOINT),
        (true, Some(JOINT), NEW, NEW),
        (true, None, NEW, NEW),
    ] {
        let fixture = FencingFixture::start().await;
        let FencingFixture { first, second, leaving, joining, .. } = fixture;
        let via = if via_leaving { leaving } else { first };
        let view = |epoch| if epoch == JOINT { &fixture.joint } else { &fixture.new };
        if let Some(before) = before {
            fixture.install_view(&fixture.all_nodes(), view(before)).await;
        }
        for other in fixture.all_nodes() {
            fixture.cluster.network.set_delay(via, other, ms(20));
        }
        let client = fixture.cluster.client();
        let put = tokio::spawn(async move { client.put(via, "k", "v", &blind(), &w(3)).await });
        tokio::time::sleep(ms(10)).await;
        fixture.install_view(&fixture.all_nodes(), view(during)).await;
        let stored = put.await.expect("the task completes").expect("all are up");
        assert_eq!(stored.receipt.epoch, epoch);
        for node in [first, second, joining] {
            assert_eq!((fixture.values_at(node), fixture.events_at(node)), (vec!["v".into()], 1));
            assert!(replica_outcomes(&stored.receipt).contains(&(
                node,
                None,
                ReplicaOutcome::Durable
            )));
        }
        let mut contacted: Vec<NodeId> =
            replica_outcomes(&stored.receipt).iter().map(|replica| replica.0).collect();
        contacted.sort();
        let mut owners = vec![first, second, joining];
        owners.extend((epoch == JOINT).then_some(leaving));
        owners.sort();
        assert_eq!(contacted, owners, "each owner once, and no other node");
    }
}

/// All contacted owners have acknowledged, but the view changes before the coordinator replies, so
/// the old plan no longer counts. Only the coordinator has the new view, so only its own check can
/// detect this.
#[tokio::test(start_paused = true)]
async fn acknowledgements_are_counted_against_the_view_at_reply_time() {
    let fixture = FencingFixture::start().await;
    let FencingFixture { first, second, leaving, joining, .. } = fixture;
    for other in [second, leaving] {
        // They have stored the write, and their replies are in flight.
        fixture.cluster.network.set_delay(other, first, ms(20));
    }
    let client = fixture.cluster.client();
    let put = tokio::spawn(async move { client.put(first, "k", "v", &blind(), &w(2)).await });
    tokio::time::sleep(ms(10)).await;
    fixture.install_view(&[first], &fixture.joint).await;
    fixture.cut(first, joining);
    fixture.cut(first, second);
    let failure =
        put.await.expect("the task completes").expect_err("one of the new owners is not enough");
    assert_eq!((failure.code, failure.received), (ErrorCode::DeadlinePassed, 1));
    assert_eq!(failure.receipt.expect("a receipt").epoch, JOINT);
    assert!(failure.effect != WriteEffect::NotApplied);
    assert!(failure.detail.contains("its new owners"), "{}", failure.detail);
}

/// A request that was planned with a stale view is planned again.
///
/// A coordinator creates its dot, is paused, and resumes two epochs later as a non-owner. Its
/// earlier messages are rejected. It sends the same write to the current owners, and its own copy
/// does not count.
#[tokio::test(start_paused = true)]
async fn coordinator_paused_for_two_epochs_replans_its_write() {
    let fixture = FencingFixture::start().await;
    let FencingFixture { first, second, leaving, joining, .. } = fixture;
    for other in [first, second] {
        fixture.cluster.network.set_delay(leaving, other, ms(20));
    }
    let client = fixture.cluster.client();
    let options = RequestOptions { timeout_ms: 4000, ..w(3) };
    let put = tokio::spawn(async move { client.put(leaving, "k", "v", &blind(), &options).await });
    tokio::time::sleep(ms(10)).await;
    fixture.cluster.network.pause(leaving);
    fixture.install_view(&[first, second, joining], &fixture.joint).await;
    fixture.install_view(&[first, second, joining], &fixture.new).await;
    tokio::time::sleep(ms(500)).await;
    assert_eq!(fixture.values_at(first), [""; 0], "the write arrived after the view change");
    fixture.cluster.network.resume(leaving);
    let stored = put.await.expect("the task completes").expect("it replans");
    assert_eq!(stored.receipt.epoch, NEW);
    for node in [first, second, joining] {
        assert_eq!((fixture.values_at(node), fixture.events_at(node)), (vec!["v".into()], 1));
    }
    assert!(replica_outcomes(&stored.receipt).iter().all(|replica| replica.0 != leaving));
}

/// A fallback coordinates while the owners are down, and becomes an owner before its local write is
/// durable. It then stores the key as an owner, even though no peer has confirmed its view since it
/// started.
#[tokio::test(start_paused = true)]
async fn fallback_that_becomes_an_owner_stores_the_key() {
    let mut fixture = FencingFixture::start().await;
    let FencingFixture { first, second, leaving, joining, .. } = fixture;
    fixture.cluster.crash_all(&[first, second, leaving, joining]);
    fixture.cluster.boot_slow(joining, ms(100)).await;
    fixture.cluster.settle().await;
    let options = sloppy_w(1);
    let first_put =
        fixture.cluster.put(joining, "k", "1", &blind(), &options).await.expect("a hint");
    assert_eq!(fixture.values_at(joining), [""; 0]);
    fixture.cluster.settle().await;
    let (node, new) = (fixture.cluster.node(joining).clone(), fixture.new.clone());
    let adopted = tokio::spawn(async move { node.adopt(new, &[], Vec::new()).await });
    // The disk is writing the view; the second put is queued behind it.
    tokio::time::sleep(ms(10)).await;
    let context = first_put.context;
    let stored =
        fixture.cluster.put(joining, "k", "2", &context, &options).await.expect("one owner");
    adopted.await.expect("the task completes").expect("the in-memory store does not fail");
    assert_eq!(stored.receipt.epoch, NEW);
    assert!(replica_outcomes(&stored.receipt).contains(&(
        joining,
        Some(joining),
        ReplicaOutcome::Durable
    )));
    assert_eq!(fixture.values_at(joining), ["2"]);
}

/// Requests need both quorums during a move.
///
/// The "not found" of an empty joining owner counts only in the new owner set.
#[tokio::test(start_paused = true)]
async fn read_during_a_move_needs_a_quorum_in_both_owner_sets() {
    let mut fixture = FencingFixture::start().await;
    let FencingFixture { first, second, leaving, joining, .. } = fixture;
    fixture.cluster.put(first, "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    fixture.install_view(&fixture.all_nodes(), &fixture.joint).await;
    for via in fixture.all_nodes() {
        for n in [1, 2, 3] {
            let found = fixture.cluster.get(via, "k", &r(n)).await.expect("all are up");
            assert_eq!((values(&found), found.receipt.epoch), (vec!["v".into()], JOINT));
        }
    }
    let found = fixture.cluster.get(first, "k", &r(2)).await.expect("the owners are up");
    let was_queried = |replica: &&(NodeId, Option<NodeId>, ReplicaOutcome)| {
        replica.2 != ReplicaOutcome::NotContacted
    };
    let queried: Vec<NodeId> = replica_outcomes(&found.receipt)
        .iter()
        .filter(was_queried)
        .map(|replica| replica.0)
        .collect();
    assert_eq!(queried, [first, second], "a node in both sets counts in both");

    fixture.cluster.crash(first);
    fixture.cluster.settle().await;
    let found = fixture.cluster.get(joining, "k", &r(2)).await.expect("two owners per set are up");
    assert_eq!(values(&found), ["v"]);
    fixture.cluster.crash(second);
    fixture.cluster.settle().await;
    let failure =
        fixture.cluster.get(joining, "k", &r(2)).await.expect_err("only one owner per set is up");
    assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet);
    fixture.cluster.crash(leaving);
    fixture.cluster.settle().await;
    let failure = fixture.cluster.get(joining, "k", &r(1)).await.expect_err("no old owner");
    assert_eq!((failure.code, failure.received), (ErrorCode::ReadQuorumNotMet, 0));
}

/// The read queries an old owner for the old set and a new owner for the new set.
#[tokio::test(start_paused = true)]
async fn read_queries_other_owners_in_both_sets_if_one_is_unresponsive() {
    let fixture = FencingFixture::start().await;
    let FencingFixture { first, second, .. } = fixture;
    fixture.cluster.put(first, "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    fixture.install_view(&fixture.all_nodes(), &fixture.joint).await;
    fixture
        .cluster
        .get(first, "k", &RequestOptions { repair: ReadRepairMode::Blocking, ..r(3) })
        .await
        .expect("the owners are up");
    fixture.cut(first, second);
    let start = tokio::time::Instant::now();
    let found = fixture.cluster.get(first, "k", &r(2)).await.expect("two owners per set are up");
    assert_eq!(values(&found), ["v"]);
    assert!(start.elapsed() < ms(300), "expected a single timeout, not two: {:?}", start.elapsed());
}

/// Requests need both quorums during a move.
///
/// An acknowledgement from a joining owner cannot replace one from an old owner, or vice versa.
#[tokio::test(start_paused = true)]
async fn write_during_a_move_needs_a_quorum_in_both_owner_sets() {
    let check = async |unreachable: fn(&FencingFixture) -> Vec<NodeId>, enough: bool| {
        let fixture = FencingFixture::start().await;
        fixture.install_view(&fixture.all_nodes(), &fixture.joint).await;
        for node in unreachable(&fixture) {
            fixture.cut(fixture.first, node);
        }
        let stored = fixture.cluster.put(fixture.first, "k", "v", &blind(), &w(2)).await;
        match stored {
            Ok(stored) => assert!(enough, "{:?}", replica_outcomes(&stored.receipt)),
            Err(failure) => {
                assert!(!enough, "{failure}");
                assert_eq!((failure.code, failure.received), (ErrorCode::DeadlinePassed, 1));
                assert_eq!(failure.effect, WriteEffect::Applied(2));
            }
        }
    };
    check(|fixture| vec![fixture.second, fixture.leaving], false).await;
    check(|fixture| vec![fixture.second, fixture.joining], false).await;
    check(|fixture| vec![fixture.leaving, fixture.joining], true).await;
    check(|fixture| vec![fixture.second], true).await;
}

#[tokio::test(start_paused = true)]
async fn fallback_substitutes_for_an_owner_in_both_owner_sets() {
    let mut fixture = FencingFixture::from_cluster(TestCluster::start(5).await);
    let FencingFixture { first, second, leaving, joining, .. } = fixture;
    fixture.install_view(&[first, second, leaving, joining, NodeId(5)], &fixture.joint).await;
    let fallback = (1..=5).map(NodeId).find(|node| !fixture.all_nodes().contains(node));
    fixture.cluster.crash_all(&[second]);
    fixture.cluster.settle().await;
    let stored = fixture
        .cluster
        .put(first, "k", "v", &blind(), &sloppy_w(3))
        .await
        .expect("three replicas in each set");
    let expected = (fallback.expect("one of five"), Some(second), ReplicaOutcome::Durable);
    assert!(
        replica_outcomes(&stored.receipt).contains(&expected),
        "{:?}",
        replica_outcomes(&stored.receipt)
    );
    assert_eq!(stored.receipt.hinted, [second.0]);
}

/// With `repair=blocking`, a read returns only when any later read with the same r will see its
/// result, in both the old and the new set.
#[tokio::test(start_paused = true)]
async fn blocking_read_repairs_both_owner_sets() {
    for n in [1, 2, 3] {
        let fixture = FencingFixture::start().await;
        let FencingFixture { first, second, leaving, joining, .. } = fixture;
        for other in [second, leaving] {
            fixture.cut(first, other);
        }
        fixture
            .cluster
            .put(first, "k", "v", &blind(), &w(1))
            .await
            .expect("one replica is available");
        fixture.cluster.network.heal_all();
        fixture.install_view(&fixture.all_nodes(), &fixture.joint).await;
        let options = RequestOptions { repair: ReadRepairMode::Blocking, ..r(n) };
        let found = fixture.cluster.get(first, "k", &options).await.expect("all are up");
        assert_eq!(values(&found), ["v"]);
        let holders = |set: [NodeId; 3]| {
            set.into_iter().filter(|node| fixture.values_at(*node) == ["v"]).count()
        };
        let required = usize::from(n.max(4 - n));
        assert!(holders([first, second, leaving]) >= required, "r = {n}, old");
        assert!(holders([first, second, joining]) >= required, "r = {n}, new");
    }
}

/// The coordinator still has the joint view after the move has finished. One of the queried owners
/// has the new view, so the read finds a value that only the new owners have.
#[tokio::test(start_paused = true)]
async fn read_with_the_joint_view_is_replanned_after_the_move() {
    let fixture = FencingFixture::start().await;
    let FencingFixture { first, second, leaving, joining, .. } = fixture;
    fixture.install_view(&fixture.all_nodes(), &fixture.joint).await;
    fixture.install_view(&[second, joining], &fixture.new).await;
    for node in [second, joining] {
        fixture.cut(node, first);
        fixture.cut(node, leaving);
    }
    fixture.cluster.put(joining, "k", "v", &blind(), &w(2)).await.expect("two of the new");
    fixture.cluster.network.heal_all();
    assert_eq!(fixture.cluster.node(first).view().epoch(), JOINT);
    let found = fixture.cluster.get(first, "k", &r(2)).await.expect("it fetches the new view");
    assert_eq!((values(&found), found.receipt.epoch), (vec!["v".into()], NEW));
}

/// This holds even if the leaving owner is closer.
#[tokio::test(start_paused = true)]
async fn write_is_forwarded_to_an_owner_that_is_not_leaving() {
    let fixture = FencingFixture::from_cluster(TestCluster::start(5).await);
    let via = fixture.cluster.fallbacks("k").into_iter().find(|node| *node != fixture.joining);
    let via = via.expect("five nodes");
    for stays in [fixture.first, fixture.second] {
        fixture.cluster.network.set_delay(stays, via, ms(3));
    }
    fixture.cluster.settle().await;
    for epoch in [OLD, JOINT] {
        if epoch == JOINT {
            fixture.install_view(&fixture.all_nodes(), &fixture.joint).await;
            fixture.install_view(&[via], &fixture.joint).await;
        }
        let stored =
            fixture.cluster.put(via, "k", "v", &blind(), &w(2)).await.expect("the owners are up");
        let leaves = stored.receipt.coordinator == fixture.leaving.0;
        assert_eq!(leaves, epoch == OLD, "the nearest owner coordinates unless it is leaving");
    }
}

/// A request that was planned with a stale view is planned again.
///
/// Nodes do the planning, so the client's epoch does not matter.
#[tokio::test(start_paused = true)]
async fn clients_with_an_old_view_are_served() {
    let fixture = FencingFixture::start().await;
    for view in [&fixture.joint, &fixture.new] {
        fixture.install_view(&fixture.all_nodes(), view).await;
        for via in fixture.all_nodes() {
            let stored = fixture.cluster.put(via, "k", "v", &blind(), &DEFAULT).await;
            assert_eq!(stored.expect("the node plans the request").receipt.epoch, view.epoch());
            for epoch in [Epoch(0), OLD, Epoch(99)] {
                let (bucket, role) = (fixture.cluster.bucket(), Role::Client);
                let envelope = Envelope {
                    epoch,
                    remaining_ms: 1000,
                    operation: 1,
                    bucket,
                    trace: false,
                    role,
                    may_release: false,
                    traceparent: None,
                    definition: None,
                    sent_ms: 0,
                    api_token: None,
                };
                let (key, quorum) = (Bytes::from_static(b"k"), Default::default());
                let get = Request::Get(GetRequest {
                    key,
                    session: None,
                    quorum,
                    repair: ReadRepairMode::Async,
                    newer_than: None,
                    max_staleness_ms: None,
                    downgrade_after_ms: None,
                });
                let port = fixture.cluster.network.port(NodeId(98));
                let (_, reply) = port
                    .call(via, Channel::Request, envelope, get)
                    .await
                    .expect("the owners are up");
                let Reply::Found(found) = reply else { panic!("{reply:?}") };
                assert_eq!(found.receipt.epoch, view.epoch());
            }
        }
    }
}

/// A plan stays valid for as long as its own partition is unchanged.
#[tokio::test(start_paused = true)]
async fn move_of_another_partition_does_not_reject_requests() {
    let fixture = FencingFixture::start().await;
    let cluster = &fixture.cluster;
    let elsewhere = (0..).map(|number| format!("other{number}"));
    let row = |key: &str| cluster.row(key)[..2].to_vec();
    let mut elsewhere = elsewhere.filter(|key| row(key) != row("k"));
    let key = elsewhere
        .find(|key| cluster.owners(key).contains(&fixture.leaving))
        .expect("such a key exists");
    fixture.install_view(&[fixture.leaving], &fixture.new).await;
    let fetch = FetchRequest {
        key: key.clone().into(),
        durable: false,
        hints: false,
        bytes_max: 0,
        known_digest: None,
        ballot: None,
    };
    let answer =
        fixture.send_with_epoch(fixture.first, fixture.leaving, OLD, Request::Fetch(fetch)).await;
    assert_eq!(code(answer), None);
    tokio::time::sleep(SYNC_TIME).await;
    let stored =
        cluster.put(fixture.leaving, &key, "v", &blind(), &w(3)).await.expect("the owners are up");
    assert_eq!(stored.receipt.epoch, NEW);
}

/// The other tests depend on the views matching the diagram in the module comment.
#[tokio::test(start_paused = true)]
async fn fixture_views_have_the_documented_owners() {
    let fixture = FencingFixture::start().await;
    let partition = fixture.new.partition(Token::for_key(&fixture.cluster.bucket().0, b"k"));
    let FencingFixture { first, second, leaving, joining, .. } = fixture;
    let view: &Arc<View> = &fixture.cluster.view;
    assert_eq!(view.owners(partition).all(), [first, second, leaving]);
    assert_eq!(fixture.joint.owners(partition).all(), [first, second, leaving, joining]);
    assert_eq!(fixture.new.owners(partition).all(), [first, second, joining]);
}
