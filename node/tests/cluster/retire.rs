//! A leaving member is retired only after it reports that it stores no data, and only if that
//! report is based on a current view.

use std::{collections::BTreeSet, time::Duration};

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent};
use atoll_node::testing::faulty_store::MoveStep;
use atoll_ring::{MembershipCommand, NodeId, Partition, RebalancePlan, TopologyChange};
use atoll_wire::{Channel, Envelope, MovesQuery, ReplicateRequest, Reply, Request, Role};
use bytes::Bytes;

use crate::cluster::{TestCluster, blind, w};

const KEY: &str = "k";

/// Proposes a command and ignores the result. Callers check the log instead, because the leader
/// makes changes of its own.
async fn propose(cluster: &TestCluster, leader: NodeId, command: MembershipCommand) {
    let _ = cluster.log.handle_for(leader).propose(command).await;
}

/// Returns the number of orphaned rows that a node reports.
async fn orphaned_rows(cluster: &TestCluster, node: NodeId) -> u64 {
    match cluster.client().call(node, Request::Moves(MovesQuery {}), 1000).await {
        Ok(Reply::Moves(report)) => report.orphans,
        other => panic!("unexpected reply to a query for moves: {other:?}"),
    }
}

/// Regression test for lost writes. A leaving member never received the view in which its moves had
/// finished. It still considered itself an owner and reported neither orphaned rows nor hints, so
/// the leader retired it with the only copy of a write. Its report now counts only if its view is
/// at least as new as the leader's. It is polled until it has that view and has handed off its
/// data.
#[tokio::test(start_paused = true)]
async fn a_node_with_an_old_view_is_not_retired() {
    let mut cluster = TestCluster::start(5).await;
    let leaver = cluster.owners(KEY)[0];
    let others: Vec<NodeId> = cluster.up().into_iter().filter(|node| *node != leaver).collect();
    let leader = others[0];
    cluster.put(leaver, KEY, "v", &blind(), &w(3)).await.expect("all are up");
    others.iter().for_each(|node| cluster.faults(*node).hold([MoveStep::Done]));
    cluster.log.set_leader(Some(leader));
    cluster.settle().await;

    // All its partitions are joint and copied, but the moves are not finished.
    let plan = RebalancePlan::new(&cluster.log.head(), &TopologyChange::Leave { node: leaver })
        .expect("the ring change is valid");
    propose(&cluster, leader, plan.command()).await;
    assert!(
        !cluster.log.head().scheduled_moves().is_empty() || !cluster.log.head().moves().is_empty()
    );
    while !cluster.log.head().scheduled_moves().is_empty() {
        let partitions: Vec<Partition> =
            cluster.log.head().scheduled_moves().keys().copied().collect();
        propose(&cluster, leader, MembershipCommand::Begin { partitions }).await;
    }
    cluster.settle().await;
    let joint = cluster.node(leaver).view();
    assert_eq!(joint.epoch(), cluster.log.head().epoch(), "its view is current so far");

    // From here on it receives no views, and stores a write that no other node has.
    cluster.network.block_requests(atoll_wire::MessageKind::View, BTreeSet::from([leaver]));
    let event = DotEvent::single(Actor { node: 77, incarnation: 0 }, 1);
    let unique_state = CrdtState::put(&CausalContext::new(), event, Bytes::from_static(b"alone"));
    let (bucket, role) = (cluster.bucket(), Role::Node);
    let envelope = Envelope {
        epoch: joint.epoch(),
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
    let (key, state) = (Bytes::from_static(KEY.as_bytes()), unique_state.encode().into());
    let replicate = ReplicateRequest::durable(key, state);
    let port = cluster.network.port(leader);
    let call = port.call(leaver, Channel::Request, envelope, Request::Replicate(replicate));
    assert!(matches!(call.await, Ok((_, Reply::Replicated(done))) if done.durable));
    others.iter().for_each(|node| cluster.faults(*node).hold([]));
    tokio::time::sleep(Duration::from_secs(30)).await;
    let head = cluster.log.head();
    assert!(head.moves().is_empty() && head.scheduled_moves().is_empty(), "its moves are over");
    assert_eq!(
        cluster.node(leaver).view().epoch(),
        joint.epoch(),
        "but it has not received that view"
    );
    assert_eq!(
        orphaned_rows(&cluster, leaver).await,
        0,
        "so it considers itself the owner of its rows"
    );
    assert!(head.member(leaver).is_some(), "it was retired based on an old view");
    // With several threads, a new view may be installed between building a report and sending it
    // with an epoch.
    let envelope = Envelope {
        epoch: head.epoch(),
        remaining_ms: 1000,
        operation: 0,
        bucket,
        trace: false,
        role,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    };
    let reply = port.call(leaver, Channel::Control, envelope, Request::Moves(MovesQuery {})).await;
    assert!(matches!(reply, Ok((_, Reply::Failed(_)))), "it reports to a leader that is ahead");

    cluster.network.block_requests(atoll_wire::MessageKind::View, BTreeSet::new());
    tokio::time::sleep(Duration::from_secs(30)).await;
    let head = cluster.log.head();
    assert_eq!(head.member(leaver), None, "it stores nothing and is retired");
    let partition = head.partition(atoll_ring::Token::for_key(&bucket.0, KEY.as_bytes()));
    let owners = head.owners(partition).all();
    cluster.crash_all(&owners);
    let has_state = |owner: &NodeId| {
        cluster.state(*owner, KEY).is_some_and(|stored| stored.covers(&unique_state))
    };
    assert!(owners.iter().any(has_state), "the write that only it had is on an owner");
}
