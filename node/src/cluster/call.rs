//! The one way in which a node calls a peer: [`Cluster::call`].
//!
//! A call builds the envelope, batches the request, applies the timeout and unwraps the reply.
//! Before its caller sees the reply, it reports the peer's liveness to the failure detector, the
//! peer's epoch to view propagation, and the peer's token to the restart fence. A [`Policy`] names
//! each deliberate difference between callers.
//!
//! Only this module and the [access barrier](super::access_barrier) use the transport.

use std::{net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use atoll_ring::{Address, Epoch, NodeId};
use atoll_transport::{BoxFuture, ByteCounts, CallError, Link};
use atoll_wire::{
    BucketId, Channel, Envelope, ErrorCode, Failure, Message, Reply, Request, Role,
    bucket::RegistryEntry, limits::TIMEOUT_MS_MAX,
};
use futures_util::FutureExt as _;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Cluster, batch::BatchedCall, catch_up};
use crate::request::HOP_TIMEOUT;

/// The way in which a request is sent, and what this node concludes from the result.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Policy {
    channel: Channel,
    /// If true, a replicate or fetch request may share a message with others; see [`super::batch`].
    pub(super) is_batched: bool,
    /// If true, the failure detector learns of a response or a broken connection. A timeout is
    /// never reported, because the peer may only be busy.
    reports_liveness: bool,
    timeout: Timeout,
    view: ViewRule,
}

/// The time at which a call stops waiting for the reply.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timeout {
    /// Never; the caller has one timer for all of its calls.
    Caller,
    /// At the deadline.
    Deadline,
    /// At the deadline, or after [`HOP_TIMEOUT`] if that is earlier.
    Hop,
}

/// The use of the epoch in the reply.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ViewRule {
    /// The epoch is ignored, and so is the fence token.
    Ignore,
    /// A newer view is fetched in the background.
    Fetch,
    /// Also, a call that fails with [`CallFailure::Outdated`] waits briefly for that view.
    AwaitIfOutdated,
    /// Also, a call succeeds only when the local view is at least as new as the peer's.
    Require,
}

impl Policy {
    /// Work that a client waits for. After a rejection of its plan, the caller can plan again.
    pub(crate) const REQUEST: Policy = Policy {
        channel: Channel::Request,
        is_batched: true,
        reports_liveness: true,
        timeout: Timeout::Deadline,
        view: ViewRule::AwaitIfOutdated,
    };

    /// Like `REQUEST`, for a reply that must not be read under an older view than the peer's.
    pub(crate) const REQUEST_IN_VIEW: Policy =
        Policy { view: ViewRule::Require, ..Policy::REQUEST };

    /// A request for a vote. The coordinator replaces silent replicas and applies the deadline.
    pub(crate) const QUORUM: Policy = Policy { timeout: Timeout::Caller, ..Policy::REQUEST };

    /// A client's request that another node coordinates.
    pub(crate) const FORWARD: Policy = Policy { timeout: Timeout::Hop, ..Policy::REQUEST };

    /// A frequent poll or notification, which a peer can answer from memory. The response must not
    /// clear the mark of a peer that is unresponsive because its disk has stalled.
    pub(crate) const POLL: Policy = Policy { reports_liveness: false, ..Policy::REQUEST };

    /// A relay's request for a vote. Only the coordinator can plan again, so nothing waits for a
    /// view.
    pub(crate) const RELAY: Policy = Policy { view: ViewRule::Fetch, ..Policy::QUORUM };

    /// Like `RELAY`, for a hint, which no client waits for.
    pub(crate) const RELAY_HINT: Policy = Policy { channel: Channel::Bulk, ..Policy::RELAY };

    /// Pages, scans and background work, which must not delay requests.
    pub(crate) const BULK: Policy = Policy {
        channel: Channel::Bulk,
        is_batched: false,
        reports_liveness: true,
        timeout: Timeout::Deadline,
        view: ViewRule::Fetch,
    };

    /// Like `BULK`, for hinted handoff and anti-entropy, which send many small rows at once.
    pub(crate) const BULK_BATCHED: Policy = Policy { is_batched: true, ..Policy::BULK };

    /// Like `BULK`, for a reply that must not be interpreted under an older view than the peer's.
    pub(crate) const BULK_IN_VIEW: Policy = Policy { view: ViewRule::Require, ..Policy::BULK };

    /// Membership, startup and heartbeats. A node answers most of these messages while it is still
    /// starting, so a response does not show that it is up. Heartbeats report their own results.
    pub(crate) const CONTROL: Policy =
        Policy { channel: Channel::Control, reports_liveness: false, ..Policy::BULK };

    /// The exchange of bucket registries, which reaches all peers between their heartbeats.
    pub(crate) const GOSSIP: Policy = Policy { reports_liveness: true, ..Policy::CONTROL };

    /// A call from which only its caller learns anything: the responder may be a duplicate process,
    /// or the call is itself the fetch of a view, which its reply must not trigger again.
    pub(crate) const PROBE: Policy = Policy { view: ViewRule::Ignore, ..Policy::CONTROL };

    /// Returns the terms of a call that the node makes on its own behalf, under its current view.
    pub(crate) fn until(self, deadline: Instant) -> Terms {
        Terms {
            policy: self,
            deadline,
            operation: 0,
            bucket: None,
            planned: None,
            definition: None,
            trace: false,
        }
    }

    /// Like [`Policy::until`], with a deadline that is counted from now.
    pub(crate) fn within(self, timeout: Duration) -> Terms {
        self.until(Instant::now() + timeout)
    }
}

/// The policy of one call and the contents of its envelope. A [`Policy`] creates the terms for
/// background work, and a key's route those for a client's request.
#[derive(Clone, Copy)]
pub(crate) struct Terms {
    pub(crate) policy: Policy,
    pub(crate) deadline: Instant,
    /// The ID of the client's operation; 0 for background work.
    pub(crate) operation: u128,
    /// `None` selects the default bucket.
    pub(crate) bucket: Option<BucketId>,
    /// The epoch under which the request was planned; `None` selects the current one.
    pub(crate) planned: Option<Epoch>,
    /// See [`Envelope::definition`].
    pub(crate) definition: Option<u64>,
    pub(crate) trace: bool,
}

impl Terms {
    /// Sets the bucket of the request.
    pub(crate) fn bucket(self, bucket: BucketId) -> Terms {
        Terms { bucket: Some(bucket), ..self }
    }

    /// Names the definition under which a write was planned.
    pub(crate) fn under(self, entry: &RegistryEntry) -> Terms {
        Terms { definition: Some(entry.version.number), ..self }
    }

    /// Sets the epoch under which the request was planned.
    pub(crate) fn planned(self, epoch: Epoch) -> Terms {
        Terms { planned: Some(epoch), ..self }
    }
}

/// The reason why a call has no successful reply.
#[derive(Debug, thiserror::Error)]
pub enum CallFailure {
    /// The peer replied with a failure.
    #[error("{0}")]
    Refused(Box<Failure>),
    /// The request was planned under an older view than the peer's, which has this epoch.
    #[error("{1}")]
    Outdated(Epoch, Box<Failure>),
    /// The request was not sent, or the connection broke.
    #[error("{0}")]
    Unreachable(CallError),
    /// The request may have been executed, or may still be.
    #[error("the request timed out")]
    TimedOut,
}

impl CallFailure {
    /// Returns the peer's error code, or `None` if the peer has not replied.
    pub(crate) fn code(&self) -> Option<ErrorCode> {
        match self {
            CallFailure::Refused(failure) | CallFailure::Outdated(_, failure) => Some(failure.code),
            CallFailure::Unreachable(_) | CallFailure::TimedOut => None,
        }
    }

    /// Classifies the failure of a node at `epoch`. A rejection from a node whose view is not newer
    /// than the plan is an ordinary refusal, because planning again would not help.
    pub(crate) fn new(failure: Box<Failure>, epoch: Epoch, planned: Epoch) -> CallFailure {
        match failure.code == ErrorCode::StaleView && epoch > planned {
            true => CallFailure::Outdated(epoch, failure),
            false => CallFailure::Refused(failure),
        }
    }
}

/// Returns true if the peer has replied, even if with a failure.
pub(crate) fn has_replied<T>(result: &Result<T, CallFailure>) -> bool {
    !matches!(result, Err(CallFailure::Unreachable(_) | CallFailure::TimedOut))
}

/// Returns the body of the reply to an `M`, which may also come from a local handler.
pub(crate) fn unwrap_reply<M: Message>(reply: Reply) -> Result<M::Reply, CallFailure> {
    match reply {
        Reply::Failed(failure) => Err(CallFailure::Refused(failure)),
        reply => M::unwrap_reply(reply).ok_or_else(unexpected_reply),
    }
}

fn unexpected_reply() -> CallFailure {
    let detail = "the reply belongs to another kind of request";
    CallFailure::Refused(Box::new(Failure::refused(ErrorCode::Malformed, detail)))
}

/// A reply with its sender's epoch, as the transport returns it.
pub(super) type Response = Result<(Epoch, Reply), CallError>;

/// A request that is on its way.
enum SentRequest {
    Batched(BatchedCall),
    Alone(BoxFuture<Response>),
}

impl Cluster {
    /// Sends a request to a peer and waits for its reply. The request may be sent even if the
    /// future is never polled.
    pub(crate) fn call<M: Message>(
        self: &Arc<Self>,
        peer: NodeId,
        request: M,
        terms: Terms,
    ) -> impl Future<Output = Result<M::Reply, CallFailure>> + Send + use<M> {
        self.call_with_epoch(peer, request.wrap(), terms).map(|result| unwrap_reply::<M>(result?.1))
    }

    /// Like [`Cluster::call`], for a request that has already joined a batch.
    pub(crate) fn resume_call<M: Message>(
        self: &Arc<Self>,
        call: BatchedCall,
        terms: Terms,
    ) -> impl Future<Output = Result<M::Reply, CallFailure>> + Send + use<M> {
        let sent = self.await_reply(call.peer(), SentRequest::Batched(call), terms);
        sent.map(|result| unwrap_reply::<M>(result?.1))
    }

    /// Like [`Cluster::call`], and also returns the peer's epoch. It is not generic, so that it is
    /// compiled once.
    pub(crate) fn call_with_epoch(
        self: &Arc<Self>,
        peer: NodeId,
        request: Request,
        mut terms: Terms,
    ) -> impl Future<Output = Result<(Epoch, Reply), CallFailure>> + Send + use<> {
        terms.planned.get_or_insert_with(|| self.with_view(atoll_ring::View::epoch));
        let batched = match request {
            Request::Replicate(request) => self.join_batch(peer, request.into(), terms),
            Request::Fetch(request) => self.join_batch(peer, request.into(), terms),
            request => Err(request),
        };
        let sent = batched.map(SentRequest::Batched).unwrap_or_else(|request| {
            if matches!(request, Request::Replicate(_) | Request::Relay(_))
                && terms.policy.is_batched
            {
                self.count_copy(peer);
            }
            SentRequest::Alone(self.send(peer, request, terms))
        });
        self.await_reply(peer, sent, terms)
    }

    /// Waits for the reply to a request, under the rules of its policy.
    fn await_reply(
        self: &Arc<Self>,
        peer: NodeId,
        sent: SentRequest,
        terms: Terms,
    ) -> impl Future<Output = Result<(Epoch, Reply), CallFailure>> + Send + use<> {
        let (cluster, Terms { policy, deadline, .. }) = (self.clone(), terms);
        let give_up_at = match policy.timeout {
            Timeout::Caller => None,
            Timeout::Deadline => Some(deadline),
            Timeout::Hop => Some(deadline.min(self.clock.now() + HOP_TIMEOUT)),
        };
        async move {
            let (epoch, result) = {
                let response = pin!(async {
                    match sent {
                        SentRequest::Batched(call) => call.response(&cluster, terms).await,
                        SentRequest::Alone(call) => {
                            let response = call.await;
                            cluster.observe_response(peer, &response, policy);
                            response
                        }
                    }
                });
                let response = match give_up_at {
                    Some(at) => {
                        timeout_at(at, response).await.map_err(|_| CallFailure::TimedOut)?
                    }
                    None => response.await,
                };
                match response.map_err(CallFailure::Unreachable)? {
                    (epoch, Reply::Failed(failure)) => {
                        let planned = terms.planned.expect("a call has an epoch");
                        (epoch, Err(CallFailure::new(failure, epoch, planned)))
                    }
                    (epoch, reply) => (epoch, Ok((epoch, reply))),
                }
            };
            let must_wait = match policy.view {
                ViewRule::Ignore | ViewRule::Fetch => false,
                ViewRule::AwaitIfOutdated => matches!(result, Err(CallFailure::Outdated(..))),
                ViewRule::Require => true,
            };
            match must_wait {
                true => Box::pin(cluster.await_view(epoch, deadline, result)).await,
                false => result,
            }
        }
    }

    /// Records what a response reveals about a peer.
    pub(super) fn observe_response(&self, peer: NodeId, response: &Response, policy: Policy) {
        if policy.reports_liveness {
            self.failure_detector.record_result(peer, response);
        }
        let Ok((epoch, reply)) = response else { return };
        if policy.view == ViewRule::Ignore {
            return;
        }
        self.on_peer_epoch(peer, *epoch);
        if let Some(token) = reply.fence() {
            self.restart_fence.observe(peer, token);
        }
    }

    /// Waits briefly for the peer's view. A successful reply is discarded if it does not arrive.
    async fn await_view(
        &self,
        epoch: Epoch,
        deadline: Instant,
        result: Result<(Epoch, Reply), CallFailure>,
    ) -> Result<(Epoch, Reply), CallFailure> {
        if catch_up::wait_briefly(self, epoch, deadline).await || result.is_err() {
            return result;
        }
        let detail = format!("{} has not received the view of epoch {epoch} yet", self.id);
        Err(CallFailure::Outdated(epoch, Box::new(Failure::refused(ErrorCode::StaleView, detail))))
    }

    /// Returns the envelope of a request, which a local handler needs too.
    pub(crate) fn envelope(&self, terms: Terms) -> Envelope {
        let default_bucket = || self.with_view(|view| BucketId::default_bucket(view.bucket_n()));
        let epoch = terms.planned.unwrap_or_else(|| self.with_view(atoll_ring::View::epoch));
        let remaining = terms.deadline.saturating_duration_since(self.clock.now());
        let envelope = node_envelope(epoch, terms.bucket.unwrap_or_else(default_bucket), remaining);
        let Terms { operation, trace, definition, .. } = terms;
        Envelope { operation, trace, definition, ..envelope }
    }

    /// Sends one message, after the access state if the message carries data.
    pub(super) fn send(&self, peer: NodeId, request: Request, terms: Terms) -> BoxFuture<Response> {
        let (channel, envelope) = (terms.policy.channel, self.envelope(terms));
        if !request.kind().rules().carries_data || !self.access_barrier.blocks(peer) {
            return self.transport.call(peer, channel, envelope, request);
        }
        let (barrier, transport) = (self.access_barrier.clone(), self.transport.clone());
        Box::pin(async move {
            barrier.push(peer, &envelope).await?;
            transport.call(peer, channel, envelope, request).await
        })
    }
}

/// The state of the connections; see [`atoll_transport::Transport`].
impl Cluster {
    /// Reconnects to a peer that may have returned, and pings it ahead of its turn.
    pub(crate) fn recheck(&self, peer: NodeId) {
        self.transport.on_peer_activity(peer);
        self.failure_detector.request_probe(peer);
    }

    pub(crate) fn set_addresses(&self, members: &[(NodeId, Address)]) {
        self.transport.set_members(members);
    }

    pub(crate) fn add_provisional_peer(&self, peer: NodeId, address: SocketAddr) {
        self.transport.add_provisional_peer(peer, address);
    }

    pub(crate) fn link_changed(&self, peer: NodeId) -> BoxFuture<()> {
        self.transport.link_changed(peer)
    }

    pub(crate) fn last_progress(&self, peer: NodeId, operation: u128) -> Option<Instant> {
        self.transport.last_progress(peer, operation)
    }

    pub(super) fn link_round_trip(&self, peer: NodeId) -> Duration {
        self.transport.round_trip_time(peer).unwrap_or_default()
    }

    pub(crate) fn bytes_exchanged(&self, peer: NodeId) -> ByteCounts {
        self.transport.bytes_exchanged(peer)
    }
}

/// Sends a request from a process that has no `Cluster` yet, over a connection of its own.
pub async fn call_before_start<M: Message>(
    link: &Link,
    request: M,
    limit: Duration,
) -> Result<M::Reply, CallFailure> {
    let (envelope, request) = (node_envelope(Epoch(0), BucketId([0; 16]), limit), request.wrap());
    let response = timeout(limit, link.call(Channel::Control, &envelope, &request)).await;
    let response = response.map_err(|_| CallFailure::TimedOut)?;
    unwrap_reply::<M>(response.map_err(CallFailure::Unreachable)?.1)
}

/// Returns the envelope of a request that belongs to no client's operation.
pub(super) fn node_envelope(epoch: Epoch, bucket: BucketId, remaining: Duration) -> Envelope {
    let remaining_ms = u32::try_from(remaining.as_millis()).unwrap_or(TIMEOUT_MS_MAX);
    let (operation, role) = (0, Role::Node);
    Envelope {
        epoch,
        remaining_ms,
        operation,
        bucket,
        trace: false,
        role,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    }
}
