//! Connects the clients of a run to the simulated cluster.
//!
//! The workload runs on `atoll-client`, the library that applications use. [`send_raw`] is for the
//! few requests that must bypass it.

use std::{sync::Arc, time::Duration};

use atoll_check::{HistoryDot, HistoryEvent, Op};
use atoll_client::{Client, TransportSettings};
use atoll_ring::{Epoch, NodeId, View};
use atoll_transport::{BoxFuture, CallError, Transport, rng::SeededRng};
use atoll_wire::{BucketId, Channel, Envelope, ManyReply, Reply, Request, Role, TransactRequest};
use atoll_workload::{Environment, WeakNodes, record::History};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::world::{SharedWorld, SimWorld};

/// The first client ID on the network. All node IDs are lower.
pub const FIRST_CLIENT_ID: u32 = 1000;

/// The time for which [`send_raw`] waits for a response after the request's timeout.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);

/// Returns the network address of the client with this number.
pub fn client_address(number: u32) -> NodeId {
    NodeId(FIRST_CLIENT_ID + number)
}

/// Connects the client with this number. Every second one may fail over to another datacenter.
///
/// # Panics
/// If no member responds, although no fault is active.
pub async fn connect(world: &SharedWorld, number: u32, mut rng: SeededRng) -> Client {
    for _ in 0..100 {
        let connecting = {
            let cluster = &world.cluster();
            let transport = cluster.network.port(client_address(number));
            let settings = TransportSettings {
                seed: rng.choose(&cluster.members()),
                remote_failover: number % 2 == 1,
                wall_ms: cluster.true_time_ms(),
                rng: rng.split(),
            };
            Client::connect_over(
                Arc::new(ClientPort { transport, rng: rng.split().into() }),
                settings,
            )
        };
        match connecting.await {
            Ok(client) => return client,
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
    panic!("client {number} cannot connect");
}

/// The transport of a client. It makes some valid requests common that the client rarely sends:
///
/// - A tenth of the requests have no epoch, and do not tell a coordinator that its view is stale.
/// - Half of the transactions have an arbitrary anchor and lock order. The client chooses those
///   that cause the fewest conflicts.
struct ClientPort {
    transport: Arc<dyn Transport>,
    rng: Mutex<SeededRng>,
}

impl Transport for ClientPort {
    fn call(
        &self,
        to: NodeId,
        channel: Channel,
        mut envelope: Envelope,
        request: Request,
    ) -> BoxFuture<Result<(Epoch, Reply), CallError>> {
        if self.rng.lock().happens(100) {
            envelope.epoch = Epoch(0);
        }
        // All requests of one attempt must be changed in the same way.
        let mut rng = SeededRng::from_seed(envelope.operation as u64);
        let transaction = match request {
            Request::Transact(transaction) if rng.happens(500) => transaction,
            other => return self.transport.call(to, channel, envelope, other),
        };
        let mut parts = transaction.decode_parts().expect("valid parts");
        let anchor = rng.index(parts.len());
        let mut order = Vec::from_iter((0..).take(parts.len()));
        parts.swap(0, anchor);
        order.swap(0, anchor);
        let request = Request::Transact(TransactRequest {
            in_order: rng.happens(300),
            ..TransactRequest::new(transaction.context, transaction.is_retry, &parts)
        });
        let call = self.transport.call(to, channel, envelope, request);
        Box::pin(async move {
            let (epoch, mut reply) = call.await?;
            if let Reply::Failed(failure) = &mut reply {
                failure.entry = failure.entry.map(|entry| order[usize::from(entry)]);
            }
            let Reply::Many(replies) = reply else { return Ok((epoch, reply)) };
            let mut replies = replies.decode_replies().expect("valid replies");
            replies.swap(0, anchor);
            Ok((epoch, Reply::Many(ManyReply::from_replies(&replies))))
        })
    }

    fn round_trip_time(&self, node: NodeId) -> Option<Duration> {
        self.transport.round_trip_time(node)
    }
}

/// Sends the request that `request` builds for the record key of `name`, exactly once and without
/// the client library. Returns `None` if there is no reply.
pub async fn send_raw(
    world: &SharedWorld,
    (from, via): (NodeId, NodeId),
    name: &str,
    limit: Duration,
    request: impl FnOnce(Bytes) -> Request,
) -> Option<Reply> {
    let call = {
        let world = &mut world.borrow_mut();
        let (bucket, key) = world.cluster.locate(name);
        let envelope =
            Envelope { operation: world.next_op().into(), ..envelope(Role::Client, bucket, limit) };
        world.cluster.network.port(from).call(via, Channel::Request, envelope, request(key))
    };
    Some(timeout(limit + RESPONSE_GRACE, call).await.ok()?.ok()?.1)
}

impl History for SharedWorld {
    fn write(&self, event: HistoryEvent) {
        self.borrow_mut().recorder.event(event);
    }

    fn next_op(&self) -> Op {
        self.borrow_mut().next_op()
    }

    fn now_us(&self) -> u64 {
        self.borrow().recorder.now_us()
    }
}

impl Environment for SharedWorld {
    fn history(&self) -> &dyn History {
        self
    }

    fn view(&self) -> Arc<View> {
        self.cluster().head()
    }

    fn is_finished(&self) -> bool {
        self.borrow().is_finished
    }

    fn report_violation(&self, message: String) {
        self.borrow_mut().report_violation(message);
    }

    fn count(&self, event: &'static str) {
        self.borrow_mut().stats.count(event);
    }

    fn count_error(&self, label: &'static str) {
        *self.borrow_mut().stats.errors.entry(label).or_default() += 1;
    }

    fn has_alterations(&self) -> bool {
        self.borrow().has_alterations
    }

    fn durable_min(&self) -> u8 {
        0
    }

    fn on_unsynced_write(&self, op: Op, key: &str, dot: HistoryDot) {
        self.borrow_mut().track_unsynced_write(op, key, dot);
    }

    /// Includes the nodes that are no longer members but still run.
    fn nodes(&self) -> Vec<NodeId> {
        self.cluster().nodes()
    }

    fn weak_nodes(&self) -> WeakNodes {
        let SimWorld { cluster, restarted_node, disrupted_node, .. } = &*self.borrow();
        let head = cluster.head().epoch();
        let mut lagging = cluster.running_nodes();
        lagging.retain(|node| cluster.node(*node).is_some_and(|it| it.view().epoch() < head));
        let disrupted = disrupted_node.filter(|node| !cluster.is_removed(*node));
        WeakNodes { restarted: *restarted_node, disrupted, lagging }
    }
}

/// Returns the envelope of an untraced request with epoch 0 and no operation ID.
pub fn envelope(role: Role, bucket: BucketId, limit: Duration) -> Envelope {
    Envelope { remaining_ms: atoll_wire::millis_u32(limit), ..Envelope::plain(role, bucket) }
}
