//! Coordinator selection and failover.
//!
//! The client picks two near owners at random and sends the request to the less loaded one
//! ([`crate::in_flight`]). If that node definitely did not receive the request, the next one is
//! tried. A request that may have been received is retried only if that is safe (a read, or a write
//! that was not applied) and within a budget ([`crate::retries`]). If a node rejects
//! requests, the client sends fewer ([`crate::throttle`]). A write to a register is also completed
//! on another node if its coordinator fails ([`crate::resend`]).
//!
//! A node that is draining or starting refuses a request without doing any work, so the next
//! attempt is not charged to the budget. If no other node is connected, the request waits for one.
//!
//! A node that its peers do not reach *releases* the request, and the client completes it on
//! another node. That is not charged to the budget either, nor is the refusal of a node that
//! misses a majority. A node may not release the same request twice, so the request waits for a
//! node if all appear isolated.

use std::{borrow::Cow, time::Duration};

use atoll_ring::{Datacenter, Epoch, NodeId, OwnerSet, Partition, RingBucket, View};
use atoll_transport::{CallError, DownReason, tls::DIAL_TIMEOUT};
use atoll_wire::{
    Channel, Envelope, ErrorCode, Failure, FrameError, GetRequest, ReadResponse, Receipt,
    ReplicaOutcome, ReplicaReport, Reply, Request, Role, ViewQuery, WriteEffect,
    messages::{Admission, ClientOperation, Effect},
};
use bytes::Bytes;
use futures_util::{
    StreamExt as _, TryFutureExt as _, future::BoxFuture, stream::FuturesUnordered,
};
use itertools::Itertools;
use tokio::time::{Instant, timeout_at};

use crate::{
    Client, Options, RequestError,
    buckets::ResolvedBucket,
    error::attempt_reason,
    in_flight::BurstKind,
    network::NodeLink,
    resend::{CallOutcome, ResendableWrite, is_register_write},
};

/// The number of members that are asked about a node that is not in the view.
const VIEW_SOURCES_MAX: usize = 3;

/// A reply and its metadata.
pub(crate) struct NodeResponse {
    pub node: NodeId,
    /// The epoch of the responding node's view.
    pub epoch: Epoch,
    pub reply: Reply,
    /// The round-trip time.
    pub latency: Duration,
}

/// The nodes to which a request has been sent.
#[derive(Default)]
struct Contacts {
    /// Those of the current pass over the candidates.
    tried: OwnerSet,
    /// Those that have released it in any pass.
    isolated: OwnerSet,
}

impl Client {
    /// Sends a request that does not concern a specific bucket.
    pub(crate) async fn send(
        &self,
        key: &Bytes,
        request: &Request,
        options: &Options,
    ) -> Result<(NodeId, Reply), RequestError> {
        let bucket = ResolvedBucket::default_bucket(self.view().bucket_n());
        self.send_in_bucket(&bucket, key, request, options).await
    }

    /// Sends a request without a key or a bucket to the node `via`, or else to any node.
    pub(crate) async fn send_query(
        &self,
        via: Option<NodeId>,
        request: &Request,
        timeout: Duration,
    ) -> Result<(NodeId, Reply), RequestError> {
        self.send(&Bytes::new(), request, &Options::for_query(via, timeout)).await
    }

    pub(crate) async fn send_in_bucket(
        &self,
        bucket: &ResolvedBucket,
        key: &Bytes,
        request: &Request,
        options: &Options,
    ) -> Result<(NodeId, Reply), RequestError> {
        let response = self.send_with_metadata(bucket, key, request, options).await?;
        Ok((response.node, response.reply))
    }

    /// Like `send_in_bucket`, but also returns the reply's metadata.
    ///
    /// Every request passes through here. The function is not `async`, because the compiler would
    /// then generate the code of the future again in each crate that uses the client.
    pub(crate) fn send_with_metadata<'a>(
        &'a self,
        bucket: &'a ResolvedBucket,
        key: &'a Bytes,
        request: &'a Request,
        options: &'a Options,
    ) -> BoxFuture<'a, Result<NodeResponse, RequestError>> {
        Box::pin(self.send_until_settled(bucket, key, request, options))
    }

    /// Sends a request again while nodes release it, are restarting or have a newer definition, or
    /// while its tenant must wait for a rate limit.
    async fn send_until_settled(
        &self,
        bucket: &ResolvedBucket,
        key: &Bytes,
        request: &Request,
        options: &Options,
    ) -> Result<NodeResponse, RequestError> {
        self.retries.deposit();
        let timeout_ms = options.timeout_ms(bucket.definition());
        let mut started_at = Instant::now();
        let deadline = started_at + Duration::from_millis(timeout_ms.into());
        let mut options = Cow::Borrowed(options);
        let mut pause = RESTART_PAUSE_MIN;
        // `applied` is the failure with which a node has released a write after applying it.
        let mut request = Cow::Borrowed(request);
        let mut applied = None;
        let mut contacts = Contacts::default();
        let mut bucket = Cow::Borrowed(bucket);
        let error = loop {
            options.check_bucket_ttl(bucket.definition())?;
            let sent =
                self.send_to_any(&bucket, key, &request, &options, started_at, &mut contacts);
            let error = match sent.await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let remaining = deadline.saturating_duration_since(Instant::now() + pause);
            // A released write already has the TTL of the older definition.
            if error.code() == Some(ErrorCode::StaleDefinition) && applied.is_none() {
                match timeout_at(deadline, Box::pin(self.newer_definition(&bucket))).await {
                    Ok(Some(newer)) => bucket = Cow::Owned(newer),
                    Ok(None) | Err(_) => break error,
                }
            } else if let Some(wait) = error.rate_limit_wait() {
                if wait + ATTEMPT_TIME_MIN > remaining {
                    break error;
                }
                // The pause spreads out the callers that were told the same time.
                tokio::time::sleep(wait + pause.mul_f64(self.random.value())).await;
                pause = RESTART_PAUSE_MAX.min(pause * 2);
            } else if options.via.is_some() || remaining < ATTEMPT_TIME_MIN {
                break error;
            } else if let Some(failure) = error.as_release() {
                Box::pin(self.await_other_node(remaining / 4)).await;
                if let Request::Write(write) | Request::Resend(write) = &*request
                    && let Some(resumed) = write.resumed_after(failure)
                {
                    (request, applied) = (Cow::Owned(Request::Write(resumed)), Some(error));
                } else if failure.effect != WriteEffect::NotApplied {
                    break error; // The caller resends a strong write as a retry.
                }
            } else if error.is_draining()
                || (error.is_restarting() && !is_rejection_final(&request))
            {
                self.routes.redial(self.view().member_ids());
                tokio::time::sleep(pause).await;
                pause = RESTART_PAUSE_MAX.min(pause * 2);
            } else {
                break error;
            }
            started_at = Instant::now();
            options.to_mut().timeout = Some(deadline.saturating_duration_since(started_at));
        };
        Err(applied.filter(|_| error.is_unapplied()).unwrap_or(error))
    }

    /// Waits until a node that is not isolated is connected. A new client may have only one link.
    async fn await_other_node(&self, limit: Duration) {
        let mut others: Vec<NodeId> = self.view().member_ids().collect();
        others.retain(|node| !self.routes.is_isolated(*node));
        drop(tokio::time::timeout(limit, self.routes.first_up(&others)).await);
    }

    /// A new client connects to one node first and to the others shortly afterwards. If the first
    /// node cannot serve the request and others might, this waits for those connections.
    async fn send_to_any(
        &self,
        bucket: &ResolvedBucket,
        key: &Bytes,
        request: &Request,
        options: &Options,
        started_at: Instant,
        contacts: &mut Contacts,
    ) -> Result<NodeResponse, RequestError> {
        contacts.tried.clear();
        let answer =
            self.send_to_connected(bucket, key, request, options, started_at, contacts).await;
        let others_may_succeed = matches!(&answer, Err(RequestError::Failed(failure))
            if may_resend(request, failure) && failure.code.is_node_specific());
        let is_resent =
            |error: &RequestError| error.is_restarting() || error.as_release().is_some();
        if !others_may_succeed || answer.as_ref().is_err_and(is_resent) || options.via.is_some() {
            return answer;
        }
        let view = self.view();
        let mut untried: Vec<NodeId> = view.member_ids().collect();
        let partition = view.partition(bucket.id.token(key));
        let (_, is_away) = self.preferred_owners(&view, bucket, partition, options);
        let may_leave = is_away || self.may_leave_datacenter(request);
        untried.retain(|node| {
            !contacts.tried.contains(node) && (may_leave || self.is_local(*node, options))
        });
        let connected =
            tokio::time::timeout(MIN_CONNECT_TIMEOUT, self.routes.first_up(&untried)).await;
        if connected.is_ok_and(|connected| !connected.is_empty()) && self.retries.try_withdraw() {
            let timeout_ms = u64::from(options.timeout_ms(bucket.definition()));
            let remaining = Duration::from_millis(timeout_ms).saturating_sub(started_at.elapsed());
            if remaining.is_zero() {
                // No time is left, and the rejection is more informative than a timeout.
                return answer;
            }
            let options = Options { timeout: Some(remaining), ..options.clone() };
            match self
                .send_to_connected(bucket, key, request, &options, Instant::now(), contacts)
                .await
            {
                // The first rejection is more informative.
                Err(RequestError::Unreachable { .. }) => {}
                Err(error) if error.code() == Some(ErrorCode::UnknownBucket) => {}
                retried => return retried,
            }
        }
        answer
    }

    /// Tries the connected nodes in order, skipping those of the current pass, and records them
    /// in `contacts`.
    async fn send_to_connected(
        &self,
        bucket: &ResolvedBucket,
        key: &Bytes,
        request: &Request,
        options: &Options,
        started_at: Instant,
        contacts: &mut Contacts,
    ) -> Result<NodeResponse, RequestError> {
        let timeout_ms = options.timeout_ms(bucket.definition());
        let mut deadline = started_at + Duration::from_millis(u64::from(timeout_ms));
        let (channel, repeatable) = channel_and_retry_policy(request);
        let role = match (self.node_identity, Role::Client.may_send_request(request)) {
            (Some(_), _) => Role::Node,
            (None, true) => Role::Client,
            // If the certificate lacks this role, the node rejects the request.
            (None, false) => Role::Operator,
        };
        let operation = options.operation.unwrap_or_else(|| self.random.value());
        if let Some(node) = options.via
            && self.view().member(node).is_none()
        {
            Box::pin(self.find_new_member(node, deadline)).await?;
        }
        let view = self.view();
        // Batches and watches choose their node themselves, and another one if it releases them.
        let is_movable = options.via.is_none()
            || matches!(
                request,
                Request::Many(_) | Request::Get(GetRequest { newer_than: Some(_), .. })
            );
        // The refusals of one token must not throttle the others of its gateway.
        let is_throttled = channel == Channel::Request && options.api_token.is_none();
        let mut tried = Vec::new();
        let mut refused = None;
        let mut candidates =
            self.candidates(bucket, key, request, options, &mut deadline, &mut tried).await;
        candidates.retain(|node| !contacts.tried.contains(node));
        candidates.sort_by_key(|node| contacts.isolated.contains(node));
        for (index, node) in candidates.iter().copied().enumerate() {
            let in_flight = || self.in_flight.requests(node);
            if is_throttled && !options.bypass_throttle && !self.throttle.may_send(node, in_flight)
            {
                refused.get_or_insert(RequestError::Throttled);
                continue;
            }
            let sent_at = Instant::now();
            let remaining = deadline.saturating_duration_since(sent_at);
            let is_last = index + 1 == candidates.len();
            let must_wait =
                (is_last || contacts.isolated.contains(&node)) && self.routes.is_isolated(node);
            let envelope = Envelope {
                epoch: view.epoch(),
                remaining_ms: u32::try_from(remaining.as_millis()).unwrap_or(timeout_ms).max(1),
                operation,
                bucket: bucket.id,
                trace: options.trace,
                role,
                may_release: is_movable && !must_wait,
                traceparent: options.traceparent,
                definition: Some(bucket.version()),
                sent_ms: 0,
                api_token: options.api_token,
            };
            let link = match self.link_for(node, options) {
                Ok(link) => link,
                Err(error) => {
                    tried.push((node.to_string(), attempt_reason(error)));
                    continue;
                }
            };
            contacts.tried.push(node);
            let sent = (channel != Channel::Bulk).then(|| self.in_flight.send(node));
            // A healthy coordinator fills a page of a listing for more than half of the timeout, so
            // only a probe can distinguish it from a failed one.
            let is_listing = matches!(
                request,
                Request::List(_) | Request::Feed(_) | Request::Range(_) | Request::Find(_)
            );
            // Requests for strong keys can be resent, so they need not wait for a failed node.
            let is_strong = bucket.is_strong() && channel == Channel::Request;
            let is_probed = !is_last && (is_strong || (is_listing && self.retries.has_retry()));
            // A suspect node gets more time, in case the links to all nodes are slow.
            let probe_after = match (remaining / 4).max(PROBE_TIMEOUT_MIN) {
                long if is_probed && long > PROBE_TIMEOUT_MAX && !self.routes.is_suspect(node) => {
                    PROBE_TIMEOUT_MAX
                }
                probe_after => probe_after,
            };
            let call = async {
                if !is_last && is_register_write(bucket, request) {
                    let write = ResendableWrite { bucket, request, options, deadline };
                    return self.call_or_resend(&link, &envelope, probe_after, write).await;
                }
                CallOutcome::Direct(tokio::select! {
                    biased;
                    answer = link.call(channel, &envelope, request) => answer,
                    () = self.until_silent(&link, &envelope, probe_after), if is_probed => {
                        self.routes.suspect(&link);
                        Err(CallError::Lost(DownReason::NoResponse))
                    }
                })
            };
            tokio::pin!(call);
            // An unresponsive coordinator of a read must not use up the time for the next one.
            let may_retry = repeatable && !is_listing && !is_last && self.retries.has_retry();
            let attempt_timeout = if may_retry { remaining / 2 } else { remaining + REPLY_GRACE };
            let mut answer = tokio::time::timeout_at(sent_at + attempt_timeout, &mut call).await;
            if answer.is_err() && may_retry {
                // A node that answers other requests is only waiting for a replica.
                if !self.in_flight.has_replied_within(node, attempt_timeout / 2) {
                    self.routes.suspect(&link);
                }
                if self.retries.try_withdraw() {
                    tried.push((node.to_string(), DownReason::NoResponse));
                    continue;
                }
                // Other nodes timed out too and the retry budget is exhausted, so keep waiting for
                // this one.
                answer = tokio::time::timeout(remaining - attempt_timeout + REPLY_GRACE, &mut call)
                    .await;
            }
            let answer = match answer {
                Ok(CallOutcome::Resent(response)) => return Ok(response),
                Ok(CallOutcome::Direct(answer)) => answer,
                Err(_) => {
                    self.routes.suspect(&link);
                    self.throttle.record_timeout(node, in_flight());
                    return Err(RequestError::TimedOut { node: node.to_string(), ms: timeout_ms });
                }
            };
            if let (Ok(_), Some(sent)) = (&answer, sent) {
                sent.record_reply();
            }
            match answer {
                Ok((epoch, reply)) => {
                    let latency = sent_at.elapsed();
                    if epoch > view.epoch() {
                        Box::pin(self.catch_up(&link, epoch)).await;
                    }
                    let accepted = !is_overloaded(&reply);
                    match (is_throttled, accepted) {
                        (true, true) => self.throttle.record_acceptance(node),
                        (true, false) => self.throttle.record_refusal(node, in_flight()),
                        (false, _) => {}
                    }
                    let failure = match reply {
                        Reply::Failed(failure) => failure,
                        reply => {
                            if is_probed {
                                // Otherwise, under load, a failed node is soon one suspect of many.
                                self.routes.clear_suspicion(node);
                            }
                            if let Reply::Found(ReadResponse { receipt, .. }) = &reply
                                && receipt.downgraded
                                && misses_its_neighbors(receipt, node, &view)
                            {
                                // Another coordinator may be able to meet the level.
                                self.routes.suspect_after(node, ErrorCode::ReadQuorumNotMet);
                            }
                            return Ok(NodeResponse { node, epoch, reply, latency });
                        }
                    };
                    // Otherwise the host would get every first attempt and use up the retry budget.
                    let is_failing_host = self.host_node() == Some(node)
                        && accepted
                        && failure.code.is_node_specific();
                    let is_failing = affects_all_requests(&failure, node, &view);
                    if is_failing_host || is_failing {
                        // It rejects requests immediately, so it would always appear least loaded.
                        self.routes.suspect_after(node, failure.code);
                    }
                    let wait = Duration::from_millis(u64::from(failure.retry_after_ms));
                    if !accepted {
                        self.in_flight.mark_overloaded(node, wait);
                    }
                    let is_unapplied = may_resend(request, &failure);
                    let safe = repeatable || is_unapplied;
                    let is_starting = failure.code == ErrorCode::Starting && is_unapplied;
                    if failure.code == ErrorCode::Isolated {
                        contacts.isolated.push(node);
                        return Err(RequestError::Failed(failure));
                    }
                    // The node may be cut off from those that know the bucket. Their refusals are
                    // more informative.
                    let may_lack_bucket = failure.code == ErrorCode::UnknownBucket
                        || (failure.code == ErrorCode::NotPermitted
                            && self.routes.is_isolated(node));
                    // Each node has its own part of a rate limit.
                    let may_pass_elsewhere =
                        may_lack_bucket || failure.code == ErrorCode::RateLimited;
                    if may_pass_elsewhere && failure.effect == WriteEffect::NotApplied {
                        refused.get_or_insert(RequestError::Failed(failure));
                        continue;
                    }
                    // A node with a full disk refuses its whole share of the writes, without work.
                    let is_free = is_failing || failure.code == ErrorCode::ReadOnly;
                    if is_last
                        || !safe
                        || !failure.code.is_node_specific()
                        || !(is_free || self.retries.try_withdraw())
                    {
                        return Err(RequestError::Failed(failure));
                    }
                    if !is_starting {
                        tokio::time::sleep_until(deadline.min(Instant::now() + wait)).await;
                    }
                    refused = Some(RequestError::Failed(failure));
                }
                // No other node would accept it either.
                Err(CallError::Unsendable(FrameError::TooLong { length, cap })) => {
                    let reason = format!(
                        "the request has {length} bytes, but at most {cap} are allowed; split it \
                         into smaller requests"
                    );
                    return Err(RequestError::Limit(reason));
                }
                Err(error) if error.not_sent() || (repeatable && self.retries.try_withdraw()) => {
                    tried.push((node.to_string(), attempt_reason(error)));
                }
                Err(error) => {
                    let reason = match error {
                        CallError::Lost(reason) => reason.to_string(),
                        other => other.to_string(),
                    };
                    return Err(RequestError::Lost { node: node.to_string(), reason });
                }
            }
        }
        Err(refused.unwrap_or(RequestError::Unreachable { tried }))
    }

    /// Probes a node while a request waits for it, and returns when a probe gets no reply within
    /// `probe_after`. A node that is only busy with the request still answers. One that has just
    /// answered another request is not probed, because that would add to an overload.
    pub(crate) async fn until_silent(
        &self,
        link: &NodeLink,
        envelope: &Envelope,
        probe_after: Duration,
    ) {
        loop {
            tokio::time::sleep(probe_after / 2).await;
            if self.in_flight.has_replied_within(link.node(), probe_after / 8) {
                continue;
            }
            let probe = Box::pin(async {
                let request = Request::View(ViewQuery { known_epoch: envelope.epoch.0 });
                let envelope = Envelope { trace: false, ..envelope.clone() };
                tokio::time::timeout(probe_after, link.call(Channel::Control, &envelope, &request))
                    .await
            });
            if probe.await.is_err() {
                return;
            }
        }
    }
}

/// Returns the channel for a request, and whether it may be retried even if it may have been
/// executed.
fn channel_and_retry_policy(request: &Request) -> (Channel, bool) {
    let may_retry = request.kind().rules().effect != Effect::Once;
    match request.admission() {
        // A watch may wait for a long time. That must not block other requests, nor trigger the
        // retry of a get.
        Admission::Client(ClientOperation::Watch) => {
            (Channel::Bulk, matches!(request, Request::Feed(_)))
        }
        Admission::Client(_) | Admission::Replica => (Channel::Request, may_retry),
        Admission::Startup | Admission::Control | Admission::Operator | Admission::Direct => {
            (Channel::Control, may_retry)
        }
    }
}

/// Returns true if a rejection of this request is final. An aborted transaction stays aborted, and
/// the client must start a new one.
fn is_rejection_final(request: &Request) -> bool {
    matches!(request, Request::Transact(_))
}

/// Returns true if a rejected request may be sent to another node as it is. A node with a full disk
/// rejects a transaction before its first step.
fn may_resend(request: &Request, failure: &Failure) -> bool {
    failure.effect == WriteEffect::NotApplied
        && (!is_rejection_final(request) || failure.code == ErrorCode::ReadOnly)
}

fn is_overloaded(reply: &Reply) -> bool {
    matches!(reply, Reply::Failed(failure) if failure.code == ErrorCode::Overloaded)
}

/// Returns true if the next request would probably fail in the same way, because the node is not
/// serving or cannot reach its peers.
pub(crate) fn affects_all_requests(failure: &Failure, node: NodeId, view: &View) -> bool {
    match failure.code {
        ErrorCode::Starting | ErrorCode::Stopping | ErrorCode::Isolated => true,
        ErrorCode::ReadQuorumNotMet | ErrorCode::WriteQuorumNotMet => {
            failure.receipt.as_ref().is_none_or(|receipt| misses_its_neighbors(receipt, node, view))
        }
        _ => false,
    }
}

/// Returns true unless a coordinator has reached a majority of the owners in its datacenter, which
/// suffice for the default levels.
fn misses_its_neighbors(receipt: &Receipt, node: NodeId, view: &View) -> bool {
    let is_neighbor = |replica: &&ReplicaReport| {
        replica.fallback_for.is_none()
            && view.datacenter_of(NodeId(replica.node)) == view.datacenter_of(node)
    };
    let is_missing = |replica: &&ReplicaReport| {
        matches!(replica.outcome, ReplicaOutcome::Down | ReplicaOutcome::Silent)
    };
    let neighbors = receipt.replicas.iter().filter(is_neighbor);
    2 * neighbors.clone().filter(is_missing).count() >= neighbors.count().max(1)
}

/// The time past a request's timeout for which the client waits for the coordinator to report the
/// outcome.
const REPLY_GRACE: Duration = Duration::from_millis(250);

/// The bounds of the time for which the client waits for the reply to a probe.
const PROBE_TIMEOUT_MIN: Duration = Duration::from_millis(200);
const PROBE_TIMEOUT_MAX: Duration = Duration::from_millis(400);

/// The bounds of the pause between attempts while every connected node is draining or starting.
const RESTART_PAUSE_MIN: Duration = Duration::from_millis(10);
const RESTART_PAUSE_MAX: Duration = Duration::from_millis(160);

/// No such attempt is made with less time left, because a timeout would make the outcome unknown.
pub(crate) const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(100);

/// The minimum time allowed for connecting, even if the request's timeout is shorter.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

// Orders the possible coordinators of a request, and waits for a connection to one of them.
//
// With several datacenters, a request is coordinated in its own unless one of these applies:
//
// - The key has no owner there.
// - No node there can serve it, and the profile sets `remote_failover`.
// - It reads or writes no key, so that every node gives the same result.
//
// The same applies to strong keys: a local owner forwards a write to the key's proposer.

impl Client {
    /// Asks one node for its epoch, which installs its view if that is newer.
    pub(crate) async fn query_epoch(&self, timeout: Duration) -> Result<(), RequestError> {
        let query = Request::View(ViewQuery { known_epoch: u64::MAX });
        self.send_query(None, &query, timeout).await.map(drop)
    }

    /// Asks a few members for their views, because `node` may have joined since the last reply.
    async fn find_new_member(&self, node: NodeId, deadline: Instant) -> Result<(), RequestError> {
        // If the process was suspended, the first query only finds that its connections are closed.
        let query = || self.query_epoch(deadline.saturating_duration_since(Instant::now()));
        query().or_else(|_| query()).await.map_err(|error| match error {
            RequestError::Unreachable { .. } => error,
            _ => RequestError::Unreachable {
                tried: vec![(node.to_string(), DownReason::other(error))],
            },
        })?;
        let view = self.view();
        if view.member(node).is_some() {
            return Ok(());
        }
        let links = view.members().iter().filter_map(|member| self.routes.link(member.id).ok());
        let links: Vec<NodeLink> = links.take(VIEW_SOURCES_MAX).collect();
        let newer = Epoch(view.epoch().0 + 1);
        let mut fetches: FuturesUnordered<_> =
            links.iter().map(|link| self.catch_up(link, newer)).collect();
        while let Ok(Some(())) = timeout_at(deadline, fetches.next()).await {
            if self.view().member(node).is_some() {
                return Ok(());
            }
        }
        let members = self.view().member_ids().join(", ");
        Err(RequestError::NoSuchNode { node: node.to_string(), members })
    }

    /// Returns the link for a request. Only a request that names its node uses a relayed link.
    fn link_for(&self, node: NodeId, options: &Options) -> Result<NodeLink, CallError> {
        match options.via {
            Some(_) => self.routes.any_link(node),
            None => self.routes.link(node),
        }
    }

    /// Returns the owners of a partition that should coordinate a request, and true if they are
    /// outside its datacenter.
    pub(crate) fn preferred_owners(
        &self,
        view: &View,
        bucket: &ResolvedBucket,
        partition: Partition,
        options: &Options,
    ) -> (Vec<NodeId>, bool) {
        preferred_owners(view, partition, bucket.on_ring(), self.request_datacenter(options))
    }

    /// Returns the possible coordinators in order: the node named in `options`, or else the key's
    /// preferred owners (ordered by distance and load, or by preference), the other nodes of the
    /// request's datacenter, and the remote nodes if the request may leave that datacenter.
    async fn candidates(
        &self,
        bucket: &ResolvedBucket,
        key: &Bytes,
        request: &Request,
        options: &Options,
        deadline: &mut Instant,
        tried: &mut Vec<(String, DownReason)>,
    ) -> Vec<NodeId> {
        let view = self.view();
        let members = || view.member_ids();
        let now = Instant::now();
        let remaining = deadline.saturating_duration_since(now);
        // The initial connection does not count against the request's timeout.
        let is_initial = |nodes: &[NodeId]| self.routes.network.up(nodes).is_empty();
        if let Some(node) = options.via {
            if self.routes.any_link(node).is_err() {
                let is_initial = is_initial(&members().collect_vec());
                let limit = now + remaining.max(MIN_CONNECT_TIMEOUT);
                let _ = timeout_at(limit, Box::pin(self.routes.reach(node))).await;
                if is_initial {
                    *deadline = Instant::now() + remaining;
                }
            }
            return vec![node];
        }
        let partition = view.partition(bucket.id.token(key));
        let (mut first, is_away) = self.preferred_owners(&view, bucket, partition, options);
        let mut rest: Vec<NodeId> = members().filter(|node| !first.contains(node)).collect();
        let stale = self.stale_replica.node().filter(|it| first.len() > 1 && first.contains(it));
        first.retain(|node| Some(*node) != stale);
        let datacenter = self.request_datacenter(options);
        let mut remote: Vec<NodeId> =
            rest.extract_if(.., |node| !is_in(&view, *node, datacenter)).collect();
        let is_confined = !remote.is_empty() && !is_away && !self.may_leave_datacenter(request);
        if is_confined {
            remote.clear();
        }
        let all: OwnerSet = first.iter().chain(&rest).chain(&remote).copied().collect();
        if !self.routes.network.connect(&first)
            && let connected = self.routes.up(&first)
            && connected.len() < first.len()
        {
            let is_initial = connected.is_empty() && is_initial(&all);
            let wait = async {
                // Other nodes can forward the request, so leave them time for that.
                let limit = now + remaining / 4;
                if !connected.is_empty() {
                    return self.routes.wait_for_nearer(&first, limit).await;
                }
                // Forwarding to a distant owner is faster than dialing it.
                if !is_away || self.routes.up(&rest).is_empty() {
                    self.routes.prefer(&first, limit).await;
                }
                // By then each node has accepted, failed or reported that it is busy.
                let limit = now + remaining.max(DIAL_TIMEOUT + REPLY_GRACE);
                let _ = timeout_at(limit, self.routes.first_up(&all)).await;
            };
            Box::pin(wait).await;
            if is_initial {
                *deadline = Instant::now() + remaining;
            }
            first = self.routes.up(&first);
        }
        for nodes in [&mut rest, &mut remote].into_iter().filter(|nodes| !nodes.is_empty()) {
            *nodes = self.routes.up(nodes);
        }
        let is_up = |node: &NodeId| [&first, &rest, &remote].iter().any(|up| up.contains(node));
        for node in all.iter().filter(|node| !is_up(node)) {
            if let Err(error) = self.routes.link(*node) {
                tried.push((node.to_string(), attempt_reason(error)));
            }
        }
        if first.is_empty() && rest.is_empty() && remote.is_empty() {
            tried.extend(self.routes.seed_failures());
            if is_confined {
                tried.push(("other datacenters".into(), "remote_failover is off".into()));
            }
        }
        // These requests cover all partitions, so the owners of their empty key have no advantage.
        if matches!(request, Request::List(_) | Request::Find(_)) && !is_away {
            first.append(&mut rest);
        }
        // A strong key is written by its first available owner; any other node would only forward
        // the request.
        let is_write = matches!(
            request,
            Request::Write(_)
                | Request::Restore(_)
                | Request::StrongWrite(_)
                | Request::Transact(_)
        );
        let has_proposer = bucket.is_strong() && is_write;
        // Increments that share a coordinator return distinct sums.
        let is_returning = matches!(request, Request::Write(write) if write.returning);
        let distance_to = |node| self.routes.distance_at(node, now).unwrap_or_default();
        let order =
            |nodes: &mut [NodeId]| self.in_flight.order(nodes, distance_to, &mut &self.random);
        let burst = match request {
            Request::Get(_) => Some(BurstKind::Reads),
            _ => is_register_write(bucket, request).then_some(BurstKind::Writes),
        };
        if !has_proposer && !is_returning {
            // An embedded gateway reaches its own node without the network.
            let host = self.host_node().filter(|host| self.in_flight.is_responsive(*host, now));
            match first.iter().position(|node| Some(*node) == host) {
                Some(index) => first.swap(0, index),
                None if let Some(kind) = burst => {
                    self.in_flight.order_in_burst(kind, &mut first, distance_to, &mut &self.random);
                }
                None => order(&mut first),
            }
        }
        order(&mut rest);
        order(&mut remote);
        let owners = first.len();
        first.extend(rest.into_iter().chain(remote));
        self.routes.move_suspects_last(&mut first, owners, now);
        if let Some(node) = stale
            && bucket.definition().kind != crate::Kind::Strong
            && matches!(request, Request::Get(_) | Request::Range(_))
        {
            let _ = timeout_at(now + remaining / 2, Box::pin(self.routes.first_up(&[node]))).await;
            first.insert(0, node);
        }
        first
    }

    fn may_leave_datacenter(&self, request: &Request) -> bool {
        self.locality.remote_failover || channel_and_retry_policy(request).0 == Channel::Control
    }
}

/// Returns true if a node is in a datacenter. `None` is the only datacenter of the cluster.
pub(crate) fn is_in(view: &View, node: NodeId, datacenter: Option<Datacenter>) -> bool {
    datacenter.is_none_or(|name| view.member(node).is_some_and(|member| member.datacenter == name))
}

/// Returns a partition's owners in a datacenter. If it has none, returns all its owners and true.
fn preferred_owners(
    view: &View,
    partition: Partition,
    bucket: RingBucket,
    datacenter: Option<Datacenter>,
) -> (Vec<NodeId>, bool) {
    let mut owners = view.bucket_owners(partition, bucket).all();
    let is_away = !owners.iter().any(|owner| is_in(view, *owner, datacenter));
    owners.retain(|owner| is_away || is_in(view, *owner, datacenter));
    (owners, is_away)
}

#[cfg(test)]
mod tests {
    use atoll_ring::{DatacenterSet, Replication};

    use super::*;
    use crate::datacenter::tests::view;

    #[test]
    fn remote_owners_are_preferred_only_if_the_bucket_has_no_local_one() {
        let view = view("ap=0,eu=3,us=1");
        let eu = DatacenterSet::only(view.datacenter_id("eu".parse().unwrap()).unwrap());
        for (n, datacenters, from, expected, is_away) in [
            (3, DatacenterSet::ALL, "eu", "eu eu eu", false),
            (3, DatacenterSet::ALL, "us", "us", false),
            (2, DatacenterSet::ALL, "eu", "eu eu", false),
            (3, eu, "us", "eu eu eu", true),
            (1, DatacenterSet::ALL, "ap", "eu us", true),
        ] {
            for partition in view.partitions().all() {
                let replication = Replication { n, datacenters }.into();
                let preferred = preferred_owners(&view, partition, replication, from.parse().ok());
                let name = |node: &NodeId| view.member(*node).unwrap().datacenter.to_string();
                let mut names: Vec<String> = preferred.0.iter().map(name).collect();
                names.sort();
                assert_eq!((names.join(" ").as_str(), preferred.1), (expected, is_away), "{from}");
            }
        }
    }
}
