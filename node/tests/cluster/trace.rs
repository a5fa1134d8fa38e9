//! Request tracing: the steps on each node, in order.

use std::time::Duration;

use atoll_antientropy::Operation;
use atoll_node::TRACES_MAX;
use atoll_ring::{NodeId, QuorumRequest};
use atoll_transport::{Caller, CertificateHolder, Handler as _, HandlerReply};
use atoll_wire::{
    Envelope, Failure, GetRequest, KeyRequest, ManyItem, ManyRequest, ReadRepairMode, Receipt,
    ReplicaOutcome, Reply, Request, Role, Roles, Trace, TraceEvent, WriteRequest,
};
use futures_util::FutureExt as _;

use crate::cluster::{DEFAULT, RequestOptions, SLOPPY, SYNC_TIME, TestCluster, blind, r, w};

/// Returns the events that one node recorded.
fn steps(trace: &Trace, node: NodeId) -> Vec<(TraceEvent, Option<u32>)> {
    let node_steps = trace.steps.iter().filter(|step| step.node == node.0);
    node_steps.map(|step| (step.event, step.peer)).collect()
}

fn events(trace: &Trace, node: NodeId) -> Vec<TraceEvent> {
    steps(trace, node).into_iter().map(|(event, _)| event).collect()
}

fn trace_of(receipt: &Receipt) -> &Trace {
    receipt.trace.as_ref().expect("a trace was requested")
}

fn micros(trace: &Trace, node: NodeId, event: TraceEvent) -> Duration {
    let step = trace.steps.iter().find(|step| (step.node, step.event) == (node.0, event));
    Duration::from_micros(step.expect("the event was recorded").micros.into())
}

/// A write to all three owners. Each node's steps are timed by its own clock.
#[tokio::test(start_paused = true)]
async fn a_write_shows_its_steps_on_every_node() {
    let cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    let client = cluster.client().traced();
    let link_delay = Duration::from_millis(7);
    cluster.network.set_delay(owners[0], owners[2], link_delay);
    client
        .put(owners[0], "k", "v", &blind(), &w(3))
        .await
        .expect("this obtains the counter reservation");
    let stored = client.put(owners[0], "k", "w", &blind(), &w(3)).await.expect("all are up");
    let trace = trace_of(&stored.receipt);
    let (coordinator_steps, peers) =
        (steps(trace, owners[0]), [Some(owners[1].0), Some(owners[2].0)]);
    assert_eq!(
        coordinator_steps,
        [
            (TraceEvent::Arrived, None),
            (TraceEvent::Planned, None),
            (TraceEvent::CounterReserved, None),
            (TraceEvent::LocalWriteStarted, None),
            (TraceEvent::Queued, None),
            (TraceEvent::Sent, peers[0]),
            (TraceEvent::Sent, peers[1]),
            (TraceEvent::Fsynced, None),
            (TraceEvent::Answered, peers[0]),
            (TraceEvent::Answered, peers[1]),
            (TraceEvent::Decided, None),
            (TraceEvent::Replied, None),
        ]
    );
    for replica in &owners[1..] {
        let replica_steps =
            [TraceEvent::Arrived, TraceEvent::Joined, TraceEvent::Fsynced, TraceEvent::Replied];
        assert_eq!(events(trace, *replica), replica_steps);
        let fsynced = micros(trace, *replica, TraceEvent::Fsynced);
        assert_eq!(
            fsynced, SYNC_TIME,
            "measured from arrival at {replica}, excluding the link delay"
        );
    }
    assert_eq!(micros(trace, owners[0], TraceEvent::Decided), link_delay + SYNC_TIME);
    assert_eq!((trace.omitted, trace.untraced.len()), (0, 0));
}

/// A blocking read also shows its repair step.
#[tokio::test(start_paused = true)]
async fn read_trace_shows_the_queried_replicas() {
    let cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("all are up");
    let client = cluster.client().traced();
    let found = client.get(owners[0], "k", &r(2)).await.expect("all are up");
    let trace = trace_of(&found.receipt);
    let queried =
        found.receipt.replicas.iter().find(|replica| {
            replica.node != owners[0].0 && replica.outcome == ReplicaOutcome::Current
        });
    let other = NodeId(queried.expect("a second").node);
    let coordinator_steps = [
        TraceEvent::Arrived,
        TraceEvent::LocalRead,
        TraceEvent::Sent,
        TraceEvent::Answered,
        TraceEvent::Decided,
        TraceEvent::Replied,
    ];
    assert_eq!(events(trace, owners[0]), coordinator_steps);
    assert_eq!(
        events(trace, other),
        [TraceEvent::Arrived, TraceEvent::LocalRead, TraceEvent::Replied]
    );
    let blocking = RequestOptions { repair: ReadRepairMode::Blocking, ..r(2) };
    let found = client.get(owners[0], "k", &blocking).await.expect("all are up");
    let coordinator_steps = events(trace_of(&found.receipt), owners[0]);
    assert!(coordinator_steps.contains(&TraceEvent::ReplicationConfirmed), "{coordinator_steps:?}");
}

/// The non-owner's steps show the forwarding, and the coordinator's steps are included.
#[tokio::test(start_paused = true)]
async fn forwarded_request_is_traced_on_both_nodes() {
    let cluster = TestCluster::start(5).await;
    let via = cluster.non_owner("k");
    let client = cluster.client().traced();
    let stored = client.put(via, "k", "v", &blind(), &DEFAULT).await.expect("all are up");
    let trace = trace_of(&stored.receipt);
    let coordinator = stored.receipt.coordinator;
    assert_ne!(coordinator, via.0);
    let own = [
        (TraceEvent::Arrived, None),
        (TraceEvent::Planned, None),
        (TraceEvent::Forwarded, Some(coordinator)),
        (TraceEvent::ForwardReturned, Some(coordinator)),
        (TraceEvent::Replied, None),
    ];
    assert_eq!(steps(trace, via), own);
    assert!(events(trace, NodeId(coordinator)).contains(&TraceEvent::Queued));
}

#[tokio::test(start_paused = true)]
async fn trace_shows_read_before_delete_fallbacks_and_timeouts() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("all are up");
    let client = cluster.client().traced();
    let deleted = client.delete(owners[0], "k", &blind(), &DEFAULT).await.expect("all are up");
    let own = events(trace_of(&deleted.receipt), owners[0]);
    assert!(own.contains(&TraceEvent::ReadBeforeWrite), "{own:?}");

    cluster.crash(owners[2]);
    cluster.settle().await;
    let full = RequestOptions { w: Some(3), ..SLOPPY };
    let stored = client.put(owners[0], "k", "w", &blind(), &full).await.expect("a fallback");
    let fallback = cluster.fallbacks("k")[0];
    let trace = trace_of(&stored.receipt);
    assert!(steps(trace, owners[0]).contains(&(TraceEvent::SentToFallback, Some(fallback.0))));
    assert!(events(trace, fallback).contains(&TraceEvent::Fsynced));

    cluster.network.pause(owners[1]);
    let failure = client.put(owners[0], "k", "x", &blind(), &w(2)).await.expect_err("one owner");
    let trace = failure.receipt.as_ref().map(|receipt| trace_of(receipt)).expect("a receipt");
    assert!(
        steps(trace, owners[0]).contains(&(TraceEvent::StoppedWaiting, Some(owners[1].0))),
        "{trace:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn request_is_not_traced_by_default() {
    let cluster = TestCluster::start(5).await;
    let via = cluster.owners("k")[0];
    let stored = cluster.put(via, "k", "v", &blind(), &DEFAULT).await.expect("all are up");
    let found = cluster.get(via, "k", &DEFAULT).await.expect("all are up");
    assert_eq!((stored.receipt.trace, found.receipt.trace), (None, None));
}

/// Each key of a multi-key request has its own trace. Above the limit, a node reports that it did
/// not trace the request. The capacity is freed once the replies are sent.
#[tokio::test(start_paused = true)]
async fn node_limits_concurrent_traces_and_reports_untraced_requests() {
    let cluster = TestCluster::start(3).await;
    let via = NodeId(1);
    let quorum = QuorumRequest::default();
    let make_request = |number: usize| {
        let key = format!("key-{number}").into();
        let put = Operation::Put { value: "v".into(), expires_ms: None };
        KeyRequest::Write(WriteRequest::new(key, quorum, &put))
    };
    let items = (0..TRACES_MAX + 10)
        .map(|number| ManyItem { operation: number as u128 + 1, request: make_request(number) })
        .collect::<Vec<_>>();
    let client = cluster.client().traced();
    let reply = client
        .call(via, Request::Many(ManyRequest::new(&items)), 1000)
        .await
        .expect("the owners are up");
    let Reply::Many(replies) = reply else { panic!("{reply:?}") };
    let untraced = replies
        .decode_replies()
        .expect("answers")
        .into_iter()
        .filter(|reply| match reply {
            Reply::Written(stored) => {
                let trace = trace_of(&stored.receipt);
                assert_eq!(trace.steps.is_empty(), trace.untraced.contains(&via.0));
                trace.steps.is_empty()
            }
            other => panic!("{other:?}"),
        })
        .count();
    assert_eq!(untraced, 10);

    let get = GetRequest {
        key: "key-1".into(),
        session: None,
        quorum,
        repair: ReadRepairMode::Async,
        newer_than: None,
        max_staleness_ms: None,
        downgrade_after_ms: None,
    };
    let reply = client.call(via, Request::Get(get), 1000).await.expect("the owners are up");
    let Reply::Found(found) = reply else { panic!("{reply:?}") };
    assert!(!trace_of(&found.receipt).steps.is_empty(), "the capacity was freed");
}

/// More requests fail than can be traced at once.
#[tokio::test(start_paused = true)]
async fn failed_requests_release_their_trace_capacity() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    let client = cluster.client().traced();
    cluster.network.pause(owners[1]);
    cluster.network.pause(owners[2]);
    for _ in 0..2 * TRACES_MAX {
        let failure: Failure =
            client.put(owners[0], "k", "v", &blind(), &w(2)).await.expect_err("one owner");
        assert!(!failure.detail.is_empty());
    }
    cluster.network.resume(owners[1]);
    cluster.network.resume(owners[2]);
    cluster.settle().await;
    let stored = client.put(owners[0], "k", "v", &blind(), &w(2)).await.expect("up again");
    assert!(trace_of(&stored.receipt).untraced.is_empty());
}

/// A request is cancelled when its connection closes.
#[tokio::test(start_paused = true)]
async fn cancelled_requests_release_their_trace_capacity() {
    let cluster = TestCluster::start(3).await;
    let via = cluster.owners("k")[0];
    for number in 1..=2 * TRACES_MAX {
        let put = Operation::Put { value: "v".into(), expires_ms: None };
        let write = WriteRequest::new("k".into(), QuorumRequest::default(), &put);
        let envelope = Envelope {
            epoch: cluster.view.epoch(),
            remaining_ms: 1000,
            operation: number as u128,
            bucket: cluster.bucket(),
            trace: true,
            role: Role::Client,
            may_release: false,
            traceparent: None,
            definition: None,
            sent_ms: 0,
            api_token: None,
        };
        let caller = Caller {
            holder: CertificateHolder::named("client", Roles::new(&[Role::Client])),
            node: None,
            address: None,
            protocol: atoll_wire::PROTOCOL,
        };
        let node = cluster.node(via).clone();
        match node.handle(caller, envelope, Request::Write(write)) {
            HandlerReply::Deferred(work) => {
                assert!(work.now_or_never().is_none(), "it waits for the disk")
            }
            HandlerReply::Ready(reply) => panic!("{reply:?}"),
        }
    }
    cluster.settle().await;
    let found = cluster.client().traced().get(via, "k", &DEFAULT).await.expect("the owners are up");
    assert!(trace_of(&found.receipt).untraced.is_empty());
}
