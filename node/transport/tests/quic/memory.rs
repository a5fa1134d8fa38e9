//! Tests of the in-memory network on a paused clock, which advances only when all tasks are idle.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use atoll_ring::{ClusterId, Epoch, NodeId, QuorumRequest};
use atoll_transport::{
    CallError, Caller, Handler, HandlerReply,
    memory::{LinkConditions, Network},
};
use atoll_wire::{
    BucketId, Channel, Envelope, FetchRequest, FrameError, Ping, Pong, Reply, Request, Role,
    RootsDigest, WriteRequest, limits::WRITE_TAIL_BYTES_MAX,
};
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const SECOND: Duration = Duration::from_secs(1);

/// A stub that answers pings immediately and other requests after one second.
struct CountingNode {
    id: NodeId,
    epoch: u64,
    started: AtomicUsize,
    done: AtomicUsize,
}

impl CountingNode {
    fn new(id: NodeId, epoch: u64) -> Arc<CountingNode> {
        Arc::new(CountingNode {
            id,
            epoch,
            started: AtomicUsize::new(0),
            done: AtomicUsize::new(0),
        })
    }

    fn started(&self) -> usize {
        self.started.load(Ordering::SeqCst)
    }

    fn done(&self) -> usize {
        self.done.load(Ordering::SeqCst)
    }
}

impl Handler for CountingNode {
    fn node(&self) -> NodeId {
        self.id
    }

    fn cluster(&self) -> ClusterId {
        ClusterId([7; 16])
    }

    fn epoch(&self) -> Epoch {
        Epoch(self.epoch)
    }

    fn handle(self: Arc<Self>, caller: Caller, _: Envelope, request: Request) -> HandlerReply {
        assert_eq!(caller.node, Some(ONE));
        self.started.fetch_add(1, Ordering::SeqCst);
        let reply = Reply::Pong(Pong {
            is_upgrading_indexes: false,
            node: self.id.0,
            start_id: 0,
            fence: 0,
            min_round: 0,
            roots: RootsDigest::default(),
            wall_ms: 1_700_000_000_001,
            buckets: 0,
            news: atoll_wire::LivenessNews::default(),
            time_ms: None,
            protocol: atoll_wire::PROTOCOL,
        });
        if let Request::Ping(_) = request {
            self.done.fetch_add(1, Ordering::SeqCst);
            return HandlerReply::Ready(reply);
        }
        HandlerReply::Deferred(Box::pin(async move {
            sleep(SECOND).await;
            self.done.fetch_add(1, Ordering::SeqCst);
            let state = bytes::Bytes::from_static(b"state");
            Reply::Fetched(atoll_wire::FetchReply {
                copied: false,
                fence: 0,
                exists: true,
                recovery_status: atoll_wire::RecoveryStatus::Verified,
                trace: None,
                omitted_bytes: 0,
                digest_matches: false,
                promised: None,
                watermark: Default::default(),
                state,
            })
        }))
    }
}

fn ping() -> Request {
    Request::Ping(Ping {
        node: 1,
        start: atoll_wire::NodeStart::default(),
        roots: RootsDigest::default(),
        buckets: 0,
        needs_gc: false,
        news: atoll_wire::LivenessNews::default(),
    })
}

fn slow_work() -> Request {
    Request::Fetch(FetchRequest {
        key: "key".into(),
        durable: false,
        hints: false,
        bytes_max: 0,
        known_digest: None,
        ballot: None,
    })
}

/// Sends a request from node 1 to node 2.
async fn send(network: &Arc<Network>, request: Request) -> Result<(Epoch, Reply), CallError> {
    let envelope = Envelope {
        epoch: Epoch(1),
        remaining_ms: 1000,
        operation: 1,
        bucket: BucketId([0; 16]),
        trace: false,
        role: Role::Node,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    };
    network.port(ONE).call(TWO, Channel::Request, envelope, request).await
}

/// Sends a request and returns `None` if there is no result within a minute of virtual time.
async fn try_send(
    network: &Arc<Network>,
    request: Request,
) -> Option<Result<(Epoch, Reply), CallError>> {
    timeout(60 * SECOND, send(network, request)).await.ok()
}

#[tokio::test(start_paused = true)]
async fn reply_carries_responder_epoch_without_added_delay() {
    let (network, server) = (Network::new(), CountingNode::new(TWO, 5));
    network.plug(server.clone());
    let start = Instant::now();
    let (epoch, reply) = send(&network, ping()).await.unwrap();
    assert_eq!(
        (epoch, reply),
        (
            Epoch(5),
            Reply::Pong(Pong {
                is_upgrading_indexes: false,
                node: 2,
                start_id: 0,
                fence: 0,
                min_round: 0,
                roots: RootsDigest::default(),
                wall_ms: 1_700_000_000_001,
                buckets: 0,
                news: atoll_wire::LivenessNews::default(),
                time_ms: None,
                protocol: atoll_wire::PROTOCOL
            })
        )
    );
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert!(matches!(send(&network, slow_work()).await, Ok((_, Reply::Fetched(_)))));
    assert_eq!(start.elapsed(), SECOND);
}

#[tokio::test(start_paused = true)]
async fn frame_size_limits_apply_in_memory() {
    let (network, server) = (Network::new(), CountingNode::new(TWO, 5));
    network.plug(server.clone());
    let write = WriteRequest::put("key".into(), QuorumRequest::default(), Bytes::new());
    let operation = vec![0; WRITE_TAIL_BYTES_MAX + 1].into();
    let put = Request::Write(WriteRequest { operation, ..write });
    let refused = send(&network, put).await;
    assert!(matches!(refused, Err(CallError::Unsendable(FrameError::TooLong { .. }))));
    assert_eq!(server.started(), 0);
}

/// Cuts are directional. A forward cut drops the request. A reverse cut drops the reply after the
/// request has executed. Healing does not redeliver dropped messages.
#[tokio::test(start_paused = true)]
async fn cut_link_drops_messages_silently() {
    for (from, to, arrives) in [(ONE, TWO, 0), (TWO, ONE, 1)] {
        let (network, server) = (Network::new(), CountingNode::new(TWO, 5));
        network.plug(server.clone());
        network.cut(from, to);
        assert_eq!(try_send(&network, ping()).await, None);
        assert_eq!(server.done(), arrives);

        let lost = tokio::spawn({
            let network = network.clone();
            async move { try_send(&network, ping()).await }
        });
        sleep(SECOND).await;
        network.heal(from, to);
        assert_eq!(lost.await.unwrap(), None);
        assert!(matches!(try_send(&network, ping()).await, Some(Ok(_))));
        assert_eq!(server.done(), 2 * arrives + 1);
    }
}

/// A cut also drops messages in transit.
#[tokio::test(start_paused = true)]
async fn delays_of_both_directions_add_up() {
    let (network, server) = (Network::new(), CountingNode::new(TWO, 5));
    network.plug(server.clone());
    network.set_delay(ONE, TWO, Duration::from_millis(30));
    network.set_delay(TWO, ONE, Duration::from_millis(12));
    let start = Instant::now();
    send(&network, ping()).await.unwrap();
    assert_eq!(start.elapsed(), Duration::from_millis(42));

    let call = tokio::spawn({
        let network = network.clone();
        async move { try_send(&network, ping()).await }
    });
    sleep(Duration::from_millis(20)).await;
    network.cut(ONE, TWO);
    assert_eq!(call.await.unwrap(), None);
    assert_eq!(server.started(), 1);
}

/// A call to an absent node fails as not sent. A call to a node that is unplugged meanwhile fails
/// as lost and may have executed. A node that is plugged in again is reachable.
#[tokio::test(start_paused = true)]
async fn an_unplugged_node_is_down() {
    let (network, server) = (Network::new(), CountingNode::new(TWO, 5));
    let down = send(&network, ping()).await.unwrap_err();
    assert!(down.not_sent(), "{down}");
    network.plug(server.clone());

    // Whether the request was in transit or in progress, the caller cannot know if it executed.
    for (delay, started) in [(SECOND, 0), (Duration::ZERO, 1)] {
        network.set_delay(ONE, TWO, delay);
        let before = server.started();
        let call = tokio::spawn({
            let network = network.clone();
            async move { send(&network, slow_work()).await }
        });
        sleep(SECOND / 2).await;
        network.unplug(TWO);
        let lost = call.await.unwrap().unwrap_err();
        assert!(matches!(lost, CallError::Lost(_)) && !lost.not_sent(), "{lost}");
        assert_eq!(server.started() - before, started);
        network.plug(server.clone());
    }
    assert!(send(&network, ping()).await.is_ok());

    // A restarted node does not answer requests sent to its previous process.
    let call = tokio::spawn({
        let network = network.clone();
        async move { send(&network, slow_work()).await }
    });
    sleep(SECOND / 2).await;
    network.plug(CountingNode::new(TWO, 6));
    assert!(matches!(call.await.unwrap(), Err(CallError::Lost(_))));
    assert_eq!(send(&network, ping()).await.unwrap().0, Epoch(6));
}

/// A write that its coordinator has abandoned is still applied. Regression test: the handler once
/// ran inside the caller's future, so a timeout also cancelled the work, which made the simulation
/// more forgiving than a real cluster.
#[tokio::test(start_paused = true)]
async fn cancelled_call_is_still_executed() {
    let (network, server) = (Network::new(), CountingNode::new(TWO, 5));
    network.plug(server.clone());
    network.set_delay(ONE, TWO, SECOND);
    let timed_out = timeout(SECOND / 2, send(&network, slow_work())).await;
    assert!(timed_out.is_err());
    assert_eq!(server.started(), 0);
    sleep(SECOND).await;
    assert_eq!((server.started(), server.done()), (1, 0));
    sleep(SECOND).await;
    assert_eq!((server.started(), server.done()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn messages_are_dropped_at_configured_rate() {
    let (network, server) = (Network::with_seed(1), CountingNode::new(TWO, 5));
    network.plug(server.clone());
    network.set_conditions(ONE, TWO, LinkConditions { lost: 300, ..LinkConditions::default() });
    let mut replies = 0;
    for _ in 0..1000 {
        replies += usize::from(try_send(&network, ping()).await.is_some());
    }
    assert!((620..=780).contains(&replies), "{replies}");
    assert_eq!(server.done(), replies);
    assert_eq!(network.traffic().lost, 1000 - replies as u64);
}

#[tokio::test(start_paused = true)]
async fn random_delays_reorder_messages() {
    let (network, server) = (Network::with_seed(2), CountingNode::new(TWO, 5));
    network.plug(server.clone());
    let longest = Duration::from_millis(50);
    network.set_conditions(
        ONE,
        TWO,
        LinkConditions { delay: (Duration::ZERO, longest), ..LinkConditions::default() },
    );
    let order = Arc::new(std::sync::Mutex::new(Vec::new()));
    let calls: Vec<_> = (0..20)
        .map(|number| {
            let (network, order) = (network.clone(), order.clone());
            tokio::spawn(async move {
                send(&network, ping()).await.unwrap();
                order.lock().unwrap().push(number);
            })
        })
        .collect();
    for call in calls {
        call.await.unwrap();
    }
    let order = order.lock().unwrap().clone();
    let mut sorted = order.clone();
    sorted.sort_unstable();
    assert_ne!(order, sorted);
    assert_eq!(sorted, (0..20).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn duplicated_request_executes_twice_and_replies_once() {
    let (network, server) = (Network::with_seed(3), CountingNode::new(TWO, 5));
    network.plug(server.clone());
    network.set_conditions(
        ONE,
        TWO,
        LinkConditions { duplicated: 1000, ..LinkConditions::default() },
    );
    send(&network, ping()).await.unwrap();
    tokio::task::yield_now().await;
    assert_eq!((server.done(), network.traffic().duplicated), (2, 1));
}

/// A paused node does not receive, send or process anything until it resumes.
#[tokio::test(start_paused = true)]
async fn paused_node_continues_after_resume() {
    let (network, server) = (Network::new(), CountingNode::new(TWO, 5));
    network.plug(server.clone());
    let call = |request| {
        let network = network.clone();
        tokio::spawn(async move { send(&network, request).await })
    };
    let in_progress = call(slow_work());
    sleep(SECOND / 2).await;
    network.pause(TWO);
    let in_transit = call(ping());
    sleep(10 * SECOND).await;
    assert_eq!((server.started(), server.done()), (1, 0));
    network.resume(TWO);
    in_progress.await.unwrap().unwrap();
    in_transit.await.unwrap().unwrap();
    assert_eq!((server.started(), server.done()), (2, 2));

    network.pause(ONE);
    let from_paused_node = call(ping());
    sleep(SECOND).await;
    assert_eq!(server.started(), 2);
    network.resume(ONE);
    from_paused_node.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn unplugged_node_aborts_requests_in_progress() {
    let (network, server) = (Network::new(), CountingNode::new(TWO, 5));
    network.plug(server.clone());
    let call = tokio::spawn({
        let network = network.clone();
        async move { send(&network, slow_work()).await }
    });
    sleep(SECOND / 2).await;
    network.unplug(TWO);
    assert!(matches!(call.await.unwrap(), Err(CallError::Lost(_))));
    sleep(10 * SECOND).await;
    assert_eq!((server.started(), server.done()), (1, 0));
}

#[test]
fn round_trip_time_is_the_delay_of_both_directions() {
    let network = Network::new();
    assert_eq!(network.port(ONE).round_trip_time(TWO), None);
    network.plug(CountingNode::new(TWO, 1));
    network.set_delay(ONE, TWO, SECOND);
    network.set_delay(TWO, ONE, 2 * SECOND);
    assert_eq!(network.port(ONE).round_trip_time(TWO), Some(3 * SECOND));
}
