//! Request routing: dispatches each request to a subsystem, or rejects it before any work is done.

use std::{net::SocketAddr, sync::Arc};

use atoll_ring::{Address, ClusterId, ConsistencyLevel, Epoch, NodeId, Partition};
use atoll_transport::{Caller, CertificateHolder, Drain, Handler, HandlerReply};
use atoll_wire::{
    AccessControl, BucketChange, Envelope, ErrorCode, Failure, GetRequest, Ping, Pong, RaftReply,
    RaftRequest, RegistryChange as BucketChangeKind, Reply, Request, Right, Role, RootsDigest,
    TraceEvent, ViewReply,
};
use futures_util::FutureExt as _;
use tokio::sync::{oneshot, watch};

use super::{Node, heartbeat};
use crate::{
    audit, backup,
    cluster::{
        authorization::{self, AuthorizationDecision},
        catch_up,
    },
    coordinate::{
        explain::explain, feed::changes, get::get, list::list, many::many, proof, range::range,
        write::write,
    },
    fast_paths,
    gc::{member, residual},
    membership::{self, duplicate, startup},
    rebalance,
    repair::{self, dump},
    replica::{self, buckets, feed, fence, permissions, strong::min_revision},
    request::{
        RequestContext, failed,
        fair_share::{Admission, UserPermit},
        load_shedding::AdmissionPermit,
        time_left,
        trace::{TraceGuard, TraceHandle},
    },
    staleness::responder::handle_poll,
    strong::{self, transact::transact},
    testing::faults,
};

impl Handler for Node {
    fn node(&self) -> NodeId {
        self.cluster.id
    }

    fn cluster(&self) -> ClusterId {
        self.view().cluster()
    }

    fn epoch(&self) -> Epoch {
        self.cluster.with_view(atoll_ring::View::epoch)
    }

    fn access(&self) -> watch::Receiver<Arc<AccessControl>> {
        self.replica.buckets.access().subscribe()
    }

    fn drain(&self) -> Arc<Drain> {
        self.restart.connections.clone()
    }

    fn member_address(&self, node: NodeId) -> Option<Address> {
        Some(self.view().member(node)?.address.clone())
    }

    fn on_connected(&self, holder: &CertificateHolder) {
        self.permissions.note_connected(holder);
    }

    fn on_rejected(&self, holder: &CertificateHolder, from: SocketAddr, reason: &str) {
        tracing::debug!(holder = holder.name, %from, reason, "connection rejected");
        if let Some(log) = self.permissions.audit() {
            log.record_rejection(holder, Some(from), "connect", reason);
        }
    }

    fn accepts_direct_read(&self, envelope: &Envelope, get: &GetRequest) -> bool {
        let buckets = &self.replica.buckets;
        let r = || get.quorum.r.or_else(|| buckets.entry(envelope.bucket)?.definition.properties.r);
        self.uses_locks
            && get.session.is_none()
            && (get.max_staleness_ms.is_some()
                || matches!(r(), Some(ConsistencyLevel::Count(1) | ConsistencyLevel::LocalOne))
                || buckets.replication(envelope.bucket).n == 1)
            && !replica::strong::is_strong(&self.replica, envelope.bucket)
            && self.reads_inline()
    }

    fn handle(
        self: Arc<Self>,
        caller: Caller,
        envelope: Envelope,
        request: Request,
    ) -> HandlerReply {
        if let Some(inquiry) = membership::bootstrap::Inquiry::from_request(&request) {
            return self.handle_inquiry(caller, inquiry);
        }
        let scope = self.cluster.scope_of_request(envelope.bucket, &request);
        let measured = self.request_outcomes.begin(&envelope, &request);
        let counted = |reply| match measured {
            Some(measured) => measured.finish(reply),
            None => reply,
        };
        let accepted = match self.accept_unless_draining(envelope.role, &request) {
            Ok(accepted) => accepted,
            Err(refusal) => return counted(HandlerReply::Ready(failed(refusal))),
        };
        let reply = scope.run(|| {
            self.observe_caller(&caller, &envelope);
            let node = self.clone();
            self.with_access_checks(
                scope,
                caller,
                envelope,
                request,
                |caller, envelope, request| match node.permissions.audit() {
                    None => node.authorize(caller, envelope, request),
                    Some(_) => node.authorize_and_audit(caller, envelope, request),
                },
            )
        });
        counted(super::restart::hold_until_reply(accepted, reply))
    }
}

impl Node {
    fn authorize(
        self: Arc<Self>,
        caller: Caller,
        envelope: Envelope,
        request: Request,
    ) -> HandlerReply {
        match authorization::authorize(&self.cluster, &caller, &envelope, &request) {
            AuthorizationDecision::Allowed => self.serve(caller, envelope, request),
            AuthorizationDecision::Refused(failure) => {
                let kind = format!("{:?}", request.kind()).to_lowercase();
                self.permissions.audit_denial(&caller, &kind, &failure);
                HandlerReply::Ready(failed(failure))
            }
            AuthorizationDecision::AfterCatchUp => HandlerReply::Deferred(Box::pin(
                self.serve_after_catch_up(caller, envelope, request),
            )),
        }
    }

    /// Like `authorize`, and also records operator actions in the audit log. Denials are logged
    /// where they occur.
    fn authorize_and_audit(
        self: Arc<Self>,
        caller: Caller,
        envelope: Envelope,
        request: Request,
    ) -> HandlerReply {
        let Some(action) = audit::describe_action(&envelope, &request, |bucket| {
            self.replica.buckets.entry(bucket)
        }) else {
            return self.authorize(caller, envelope, request);
        };
        let (holder, from, node) = (caller.holder.clone(), caller.address, self.clone());
        let audit_reply = move |reply: &Reply| {
            if let Some(log) = node.permissions.audit() {
                log.record_request(&holder, from, &action, reply);
            }
        };
        match self.authorize(caller, envelope, request) {
            HandlerReply::Ready(reply) => {
                audit_reply(&reply);
                HandlerReply::Ready(reply)
            }
            HandlerReply::Deferred(reply) => HandlerReply::Deferred(Box::pin(async move {
                let reply = reply.await;
                audit_reply(&reply);
                reply
            })),
        }
    }

    /// Serves a caller that may be known only to a newer view, after fetching that view.
    async fn serve_after_catch_up(
        self: Arc<Self>,
        caller: Caller,
        mut envelope: Envelope,
        request: Request,
    ) -> Reply {
        let deadline = self.clock.now() + time_left(&envelope);
        catch_up::wait_for_epoch(&self.cluster, envelope.epoch, deadline).await;
        let remaining = deadline.saturating_duration_since(self.clock.now());
        envelope.remaining_ms = u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX);
        let response = match authorization::authorize(&self.cluster, &caller, &envelope, &request) {
            AuthorizationDecision::Allowed => self.serve(caller, envelope, request),
            AuthorizationDecision::Refused(failure) => {
                let kind = format!("{:?}", request.kind()).to_lowercase();
                self.permissions.audit_denial(&caller, &kind, &failure);
                return failed(failure);
            }
            AuthorizationDecision::AfterCatchUp => return failed(deadline_failure()),
        };
        match response {
            HandlerReply::Ready(reply) => reply,
            HandlerReply::Deferred(reply) => reply.await,
        }
    }

    /// Dispatches an authorized request to the subsystem that handles it.
    fn serve(
        self: Arc<Self>,
        caller: Caller,
        envelope: Envelope,
        request: Request,
    ) -> HandlerReply {
        let (me, now) = (self.cluster.id, self.clock.now());
        let ctx = RequestContext::new(&envelope, now);
        let allowed_while_starting = is_allowed_while_starting(&request);
        if !allowed_while_starting && self.replica.lifecycle.actor().is_none() {
            return HandlerReply::Ready(failed(self.starting_failure()));
        }
        // Internal requests have no operation ID, and monitoring requests do not count as client
        // load.
        if envelope.operation != 0
            && !allowed_while_starting
            && !matches!(request, Request::Backup(_) | Request::Residual(_))
        {
            self.replica.pacer.record_request(now);
        }
        match request {
            // Client requests, subject to admission control.
            Request::Write(_)
            | Request::Restore(_)
            | Request::StrongWrite(_)
            | Request::Get(_)
            | Request::Many(_)
            | Request::Transact(_)
            | Request::Feed(_)
            | Request::Range(_)
            | Request::List(_) => {
                if envelope.role == Role::Node {
                    return self.admit_and_serve(None, caller, envelope, request, ctx);
                }
                let keeps_up = self.load_shedder.keeps_up();
                let admission =
                    match self.fair_shares.local().request(caller.holder.id, keeps_up, now) {
                        Admission::Now(share) => {
                            return self.admit_and_serve(
                                Some(share),
                                caller,
                                envelope,
                                request,
                                ctx,
                            );
                        }
                        admission => admission,
                    };
                HandlerReply::Deferred(Box::pin(async move {
                    let Some(share) = admission.wait(ctx.deadline).await else {
                        return failed(deadline_failure());
                    };
                    match self.admit_and_serve(Some(share), caller, envelope, request, ctx) {
                        HandlerReply::Ready(reply) => reply,
                        HandlerReply::Deferred(reply) => reply.await,
                    }
                }))
            }
            // Replica requests from a coordinator that has already admitted the client request.
            Request::Replicate(args) => {
                let owner = args.hint_for.map_or(me, NodeId);
                let key = args.key.clone();
                self.serve_key_request(envelope, owner, &key, ctx, move |node, envelope, ctx| {
                    HandlerReply::Deferred(Box::pin(async move {
                        replica::replicate(&node.replica, &envelope, &args, ctx).await
                    }))
                })
            }
            Request::Relay(args) => {
                let key = args.write.key.clone();
                self.serve_key_request(envelope, me, &key, ctx, move |node, envelope, ctx| {
                    let reply = replica::relay::relay(node.replica.clone(), envelope, args, ctx);
                    HandlerReply::Deferred(Box::pin(reply))
                })
            }
            Request::Fetch(args) => {
                let key = args.key.clone();
                self.serve_key_request(envelope, me, &key, ctx, move |node, envelope, ctx| {
                    replica::handle_fetch(&node.replica, envelope, args, ctx)
                })
            }
            Request::RangeScan(args) => {
                let key = args.key.clone();
                self.serve_key_request(envelope, me, &key, ctx, move |node, envelope, _| {
                    HandlerReply::Deferred(Box::pin(async move {
                        replica::range_scan::handle_scan(&node.replica, &envelope, &args).await
                    }))
                })
            }
            Request::Batch(args) => replica::batch::handle_batch(&self.replica, &args),
            Request::Scan(args) => HandlerReply::Deferred(Box::pin(async move {
                match args.through.is_empty() {
                    true => replica::listing::scan(&self.replica, &envelope, &args).await,
                    false => repair::ranges::handle_scan(&self.replica, caller.node, &args).await,
                }
            })),
            // The change feed.
            Request::FeedScan(args) => HandlerReply::Deferred(Box::pin(async move {
                let scanned =
                    feed::scan::scan(&self.replica, caller.node.unwrap_or(me), ctx.bucket, &args);
                scanned.await.map_or_else(failed, Reply::FeedScanned)
            })),
            Request::FeedNotify(filter) => {
                self.replica.feed.notifications.wake(ctx.bucket, filter);
                HandlerReply::Ready(Reply::FeedNotified(Default::default()))
            }
            Request::Markers(args) => HandlerReply::Deferred(Box::pin(async move {
                feed::markers::scan(&self.replica, ctx.bucket, &args)
                    .await
                    .map_or_else(failed, Reply::Markers)
            })),

            // Diagnostics.
            Request::Explain(args) => {
                let key = args.key.clone();
                self.serve_key_request(envelope, me, &key, ctx, move |node, _, ctx| {
                    match node.check_right(&caller, Right::Read, ctx) {
                        Ok(()) => {
                            let is_recovering = |peer| node.repair.is_recovering(peer);
                            HandlerReply::Ready(explain(
                                &node.coordinator,
                                &args,
                                ctx,
                                is_recovering,
                            ))
                        }
                        Err(refusal) => HandlerReply::Ready(failed(refusal)),
                    }
                })
            }
            // A node whose process is about to exit must not appear ready.
            Request::Status(_) => HandlerReply::Ready(match self.replica.disk.check_writable() {
                Ok(()) => {
                    Reply::Status(Box::new(permissions::visible_status(&caller, self.status())))
                }
                Err(error) => failed(replica::storage_failure(&error)),
            }),
            Request::HopLatencies(_) => {
                HandlerReply::Ready(Reply::HopLatencies(self.coordinator.peer_latencies.report()))
            }
            Request::History(query) => {
                HandlerReply::Ready(Reply::History(self.history_report(&query)))
            }
            // Cluster control.
            Request::Hello(_) => refused(
                ErrorCode::Malformed,
                "a hello message is valid only at the start of a channel",
            ),
            Request::Ping(ping) => HandlerReply::Ready(self.pong(&caller, &envelope, ping)),
            Request::Recall(args) if self.is_from_member(&caller, args.node) => {
                let (replica, peer) = (self.replica.clone(), NodeId(args.node));
                if args.start == atoll_wire::NodeStart::default() {
                    let ping = move || heartbeat::ping(&self, peer);
                    return duplicate::handle_query(replica.cluster.clone(), peer, ping);
                }
                self.repair.note_restart(peer);
                // No ping may have noticed that the peer was down.
                self.access_barrier.forget(peer);
                self.cluster.failure_detector.request_probe(peer);
                startup::handle_announcement(replica, args, move || heartbeat::ping(&self, peer))
            }
            Request::Recall(_) => {
                refused(ErrorCode::NotPermitted, "a member may announce only its own start")
            }
            Request::View(query) => {
                let (cluster, known_epoch) = (self.cluster.clone(), Epoch(query.known_epoch));
                let update = self
                    .replica
                    .disk
                    .start_step(ctx.deadline, move || catch_up::update(&cluster, known_epoch));
                let reply = update.map(|update| match update {
                    Ok(update) => {
                        let view =
                            postcard::to_stdvec(&update).expect("serializing a view cannot fail");
                        Reply::View(ViewReply { view: view.into() })
                    }
                    Err(timeout) => failed(timeout.into()),
                });
                HandlerReply::Deferred(Box::pin(reply)).poll_once()
            }
            Request::Propose(proposal) => {
                let reply = membership::propose(self.membership.clone(), caller, proposal);
                HandlerReply::Deferred(Box::pin(reply))
            }
            Request::Raft(raft) => self.handle_raft_message(&caller, raft),
            Request::Buckets(query) => {
                HandlerReply::Ready(buckets::handlers::list(&self.replica, &query, &caller))
            }
            Request::BucketChange(args) => {
                let (replica, permissions) = (self.replica.clone(), self.permissions.clone());
                let change =
                    buckets::handlers::change(replica, permissions, caller, args, ctx.deadline);
                HandlerReply::Deferred(Box::pin(change))
            }
            // Partition moves. The reply's epoch is read after this step, so a report from the
            // previous view could otherwise be attributed to the new one.
            Request::Moves(_) if envelope.role == Role::Node && envelope.epoch > self.epoch() => {
                refused(ErrorCode::StaleView, "this node has not received that view yet")
            }
            Request::Moves(_) => {
                HandlerReply::Ready(Reply::Moves(rebalance::report(&self.rebalance)))
            }
            Request::Copy(copy) => rebalance::send_page(&self.rebalance, caller, &copy),
            Request::Covered(args) => rebalance::covers(&self.rebalance, caller, &args),
            // Anti-entropy.
            Request::CompareRoots(_) | Request::Compare(_) | Request::Entries(_) => {
                let repair = self.repair.clone();
                HandlerReply::Deferred(Box::pin(async move {
                    repair::responder::handle_request(&repair, caller, &envelope, &request).await
                }))
            }
            Request::Proof(args) => HandlerReply::Ready(
                proof::handle_request(&self.replica, ctx.bucket, &args)
                    .map_or_else(failed, Reply::Proof),
            ),
            Request::Changes(args) => {
                HandlerReply::Ready(handle_poll(&self.votes, &caller, &envelope, &args))
            }
            Request::Collect(args) => {
                let collector = self.collector.clone();
                HandlerReply::Deferred(Box::pin(member::handle_step(
                    collector,
                    envelope.epoch,
                    args,
                )))
            }
            // Operator requests.
            Request::Residual(args) => {
                let query = residual::handle_query(self.replica.clone(), envelope.bucket, args);
                HandlerReply::Deferred(Box::pin(query))
            }
            Request::Faults(args) => {
                let active = self.active_faults.get().map(Arc::as_ref);
                HandlerReply::Ready(faults::handle_request(me, active, &args))
            }
            Request::Backup(args) => {
                HandlerReply::Deferred(Box::pin(backup::handle_step(self.backups.clone(), args)))
            }
            Request::Dump(args) => {
                HandlerReply::Deferred(Box::pin(
                    async move { dump::dump(&self.replica, &args).await },
                ))
            }
            Request::RepairStatus(_) => {
                HandlerReply::Ready(Reply::RepairStatus(self.repair.report()))
            }
            Request::RepairRun(run) if run.accept_loss => self.accept_loss(run.partition, ctx),
            Request::RepairRun(run) => {
                HandlerReply::Ready(Reply::RepairRun(self.repair.run(run.partition.map(Partition))))
            }
        }
    }

    /// Accepts the loss of data in one partition, or in all, and treats the remaining data as
    /// complete. Runs in its own task, so it completes even if the caller disconnects.
    fn accept_loss(self: Arc<Self>, partition: Option<u16>, ctx: RequestContext) -> HandlerReply {
        let (send, reply) = oneshot::channel();
        self.tasks.clone().spawn(async move {
            min_revision::before_accepting_loss(&self.replica, ctx.deadline).await;
            tracing::warn!(
                ?partition,
                "data loss accepted: the remaining data is treated as complete"
            );
            feed::accept_loss(&self.replica);
            self.replica.trust.accept_loss(partition.map(Partition));
            let _ = send.send(Reply::RepairRun(self.repair.run(partition.map(Partition))));
        });
        HandlerReply::Deferred(Box::pin(
            reply.map(|reply| reply.unwrap_or_else(|_| failed(deadline_failure()))),
        ))
    }
}

/// Returns true for requests that a node handles while it is still starting. Others are rejected
/// until it serves.
fn is_allowed_while_starting(request: &Request) -> bool {
    matches!(
        request,
        Request::Hello(_)
            | Request::Ping(_)
            | Request::View(_)
            | Request::Status(_)
            | Request::HopLatencies(_)
            | Request::History(_)
            | Request::Recall(_)
            | Request::Raft(_)
            | Request::Faults(_)
            | Request::Propose(_)
            | Request::Moves(_)
            | Request::Buckets(_)
            | Request::BucketChange(BucketChange { change: BucketChangeKind::Join, .. })
    )
}

/// Holds the admission permit until the reply is ready.
fn hold_until_reply(
    permit: AdmissionPermit,
    response: impl Future<Output = Reply> + Send + 'static,
) -> HandlerReply {
    // Not `async move`: that would store the reply future twice, and it is most of a request's
    // memory.
    HandlerReply::Deferred(Box::pin(response.map(move |reply| {
        drop(permit);
        reply
    })))
}

impl Node {
    /// Records what an incoming request reveals about a peer: its liveness, address and epoch.
    fn observe_caller(self: &Arc<Self>, caller: &Caller, envelope: &Envelope) {
        let Some(peer) = caller.node else { return };
        if !self.cluster.failure_detector.is_up(peer) {
            self.cluster.transport.on_peer_activity(peer);
            self.cluster.failure_detector.request_probe(peer);
        }
        if envelope.epoch > self.epoch()
            && let Some(address) = caller.address
            && authorization::is_trusted_view_source(&self.cluster, peer)
        {
            // Otherwise the newer view could not be fetched from this peer.
            self.cluster.transport.add_provisional_peer(peer, address);
        }
        self.cluster.on_peer_epoch(peer, envelope.epoch);
    }

    /// Admits and serves a client request, unless the node is overloaded.
    fn admit_and_serve(
        self: Arc<Self>,
        share: Option<UserPermit>,
        caller: Caller,
        envelope: Envelope,
        request: Request,
        ctx: RequestContext,
    ) -> HandlerReply {
        match self.load_shedder.admit(share, self.replica.disk.waiting_reads(), &*self.clock) {
            Ok(permit) => self.serve_client(permit, caller, envelope, request, ctx),
            Err(refusal) => HandlerReply::Ready(failed(refusal)),
        }
    }

    /// Coordinates a client request using this node's view, regardless of the client's.
    fn serve_client(
        self: Arc<Self>,
        permit: AdmissionPermit,
        caller: Caller,
        envelope: Envelope,
        request: Request,
        ctx: RequestContext,
    ) -> HandlerReply {
        let me = self.cluster.id;
        if envelope.remaining_ms == 0 {
            return HandlerReply::Ready(failed(deadline_failure()));
        }
        let is_restore = matches!(request, Request::Restore(_));
        match request {
            Request::Write(mut args) | Request::Restore(mut args) => {
                args.is_restore = is_restore;
                let args = permissions::with_user(&caller, args);
                let key = args.key.clone();
                self.serve_key_request(envelope, me, &key, ctx, move |node, _, ctx| {
                    match node.check_right(&caller, Right::Write, ctx) {
                        Ok(()) => {
                            hold_until_reply(permit, write(node.coordinator.clone(), args, ctx))
                        }
                        Err(refusal) => HandlerReply::Ready(failed(refusal)),
                    }
                })
            }
            Request::StrongWrite(args) => {
                let key = args.write.key.clone();
                self.serve_key_request(envelope, me, &key, ctx, move |node, _, ctx| {
                    match node.check_right(&caller, Right::Write, ctx) {
                        Ok(()) => hold_until_reply(permit, async move {
                            strong::write::handle_write(&node.strong, args, ctx).await
                        }),
                        Err(refusal) => HandlerReply::Ready(failed(refusal)),
                    }
                })
            }
            Request::Get(args) => {
                let key = args.key.clone();
                self.serve_key_request(envelope, me, &key, ctx, move |node, _, ctx| {
                    match node.check_right(&caller, Right::Read, ctx) {
                        // A waiting watch does not hold an admission permit.
                        Ok(()) if let Some(revision) = args.newer_than => {
                            HandlerReply::Deferred(Box::pin(strong::watch::wait_for_newer(
                                node.strong.clone(),
                                args,
                                revision,
                                ctx,
                            )))
                        }
                        Ok(()) if node.reads_inline() => {
                            hold_until_reply(permit, get(node.coordinator.clone(), args, ctx))
                                .poll_once()
                        }
                        Ok(()) => {
                            hold_until_reply(permit, get(node.coordinator.clone(), args, ctx))
                        }
                        Err(refusal) => HandlerReply::Ready(failed(refusal)),
                    }
                })
            }
            Request::Range(args) => {
                let key = args.key.clone();
                self.serve_key_request(envelope, me, &key, ctx, move |node, _, ctx| {
                    match node.check_right(&caller, Right::Read, ctx) {
                        Ok(()) => {
                            hold_until_reply(permit, range(node.coordinator.clone(), args, ctx))
                        }
                        Err(refusal) => HandlerReply::Ready(failed(refusal)),
                    }
                })
            }
            Request::Many(args) => hold_until_reply(permit, async move {
                many(&self.coordinator, caller, args, ctx, envelope.trace).await
            }),
            Request::Transact(args) => {
                let first = args.decode_parts().and_then(|parts| parts.into_iter().next());
                let key = first.map(|part| part.key).unwrap_or_default();
                self.serve_key_request(envelope, me, &key, ctx, move |node, _, ctx| {
                    match node.check_right(&caller, Right::Write, ctx) {
                        Ok(()) => {
                            hold_until_reply(permit, transact(node.strong.clone(), args, ctx))
                        }
                        Err(refusal) => HandlerReply::Ready(failed(refusal)),
                    }
                })
            }
            Request::List(args) => match self.check_right(&caller, Right::Read, ctx) {
                Ok(()) => {
                    let reply = async move { list(&self.coordinator, &args, ctx).await };
                    hold_until_reply(permit, reply)
                }
                Err(refusal) => HandlerReply::Ready(failed(refusal)),
            },
            Request::Feed(args) => {
                self.serve_key_request(envelope, me, b"", ctx, move |node, _, ctx| {
                    let waits = args.wait_ms > 0;
                    let page = changes(node.coordinator.clone(), args, ctx);
                    match node.check_right(&caller, Right::Read, ctx) {
                        // Waiting requests have their own limit.
                        Ok(()) if waits => HandlerReply::Deferred(Box::pin(page)),
                        Ok(()) => hold_until_reply(permit, page),
                        Err(refusal) => HandlerReply::Ready(failed(refusal)),
                    }
                })
            }
            _ => unreachable!("only client requests are passed to serve_client"),
        }
    }

    /// Checks that the caller has a right to the bucket of the request.
    fn check_right(
        &self,
        caller: &Caller,
        right: Right,
        ctx: RequestContext,
    ) -> Result<(), Failure> {
        permissions::check_right(&self.permissions, caller, right, ctx.bucket)
    }

    /// Returns true if a read starts inline instead of in its own task. A task is queued, which
    /// lets the node measure and shed excess load.
    fn reads_inline(&self) -> bool {
        fast_paths::are_on() && self.load_shedder.keeps_up()
    }

    /// Serves a request for a key. If this node does not know the bucket or is behind the view that
    /// the request was planned under, it catches up first. `owner` is the owner whose replica the
    /// request addresses.
    fn serve_key_request(
        self: Arc<Self>,
        envelope: Envelope,
        owner: NodeId,
        key: &[u8],
        ctx: RequestContext,
        serve: impl FnOnce(Arc<Self>, Envelope, RequestContext) -> HandlerReply + Send + 'static,
    ) -> HandlerReply {
        if envelope.remaining_ms == 0 {
            return HandlerReply::Ready(failed(deadline_failure()));
        }
        if self.replica.can_serve_now(&envelope, owner, key) && !envelope.trace {
            return serve(self, envelope, ctx);
        }
        let is_unknown_bucket = self.replica.buckets.is_unknown(envelope.bucket);
        let is_behind = self.replica.is_behind(&envelope, owner, key);
        HandlerReply::Deferred(Box::pin(async move {
            let tracing = envelope.trace.then(|| TraceGuard::begin(&self.traces, self.clock.now()));
            let traced = tracing.as_ref().map_or(TraceHandle::Off, TraceGuard::traced);
            let ctx = RequestContext { traced, ..ctx };
            if is_unknown_bucket {
                buckets::gossip::look_up(&self.replica, envelope.bucket, ctx.deadline).await;
            }
            if is_behind {
                fence::wait_for(&self.cluster, envelope.epoch, ctx.deadline).await;
            }
            if is_unknown_bucket || is_behind {
                self.traces.record(ctx, TraceEvent::CaughtUp);
            }
            let reply = match serve(self, envelope, ctx) {
                HandlerReply::Ready(reply) => reply,
                HandlerReply::Deferred(reply) => reply.await,
            };
            match tracing {
                Some(tracing) => tracing.end(reply),
                None => reply,
            }
        }))
    }

    /// Builds the reply to a ping, which summarizes this node's state.
    fn pong(self: &Arc<Self>, caller: &Caller, envelope: &Envelope, ping: Ping) -> Reply {
        let sender = NodeId(ping.node);
        if caller.node == Some(sender) {
            self.cluster.starts.record(sender, ping.start);
            buckets::gossip::on_peer_digest(&self.replica, sender, ping.buckets);
            heartbeat::on_news(self, &ping.news);
            if ping.needs_gc {
                self.collector.request_round();
            }
        }
        if self.replica.lifecycle.actor().is_none() {
            return failed(self.starting_failure()); // Peers must not treat this node as up yet.
        }
        let mut roots = RootsDigest::default();
        if let Some(peer) = caller.node {
            self.repair.on_peer_roots(peer, ping.roots, envelope.epoch);
            roots = self.repair.roots(peer);
        }
        Reply::Pong(Pong {
            node: self.cluster.id.0,
            start_id: self.replica.lifecycle.start_id(),
            fence: self.cluster.restart_fence.token(),
            min_round: self.replica.paxos.min_round(),
            roots,
            wall_ms: self.cluster.time.local_ms(),
            buckets: self.replica.buckets.digest(),
            news: heartbeat::news(self),
            time_ms: self.cluster.time.now_ms().ok(),
        })
    }

    /// Passes a Raft message to the membership log.
    fn handle_raft_message(&self, caller: &Caller, raft: RaftRequest) -> HandlerReply {
        let Some(peer) = caller.node else {
            let detail = "Raft messages are accepted only from voters that identify themselves";
            return refused(ErrorCode::NotPermitted, detail);
        };
        let response = self.membership.log.handle_message(peer, raft.message);
        HandlerReply::Deferred(Box::pin(async move {
            match response.await {
                Ok(message) => Reply::Raft(RaftReply { message }),
                Err(reason) => failed(Failure::refused(ErrorCode::Stopping, reason)),
            }
        }))
    }

    /// Returns the error for a node that is not serving yet.
    fn starting_failure(&self) -> Failure {
        let detail =
            format!("{} is starting: {}", self.cluster.id, self.replica.lifecycle.startup_status());
        Failure { retry_after_ms: 1000, ..Failure::refused(ErrorCode::Starting, detail) }
    }

    /// Returns true if the caller is the given node and is another member of the cluster.
    fn is_from_member(&self, caller: &Caller, node: u32) -> bool {
        let node = NodeId(node);
        caller.node == Some(node) && node != self.cluster.id && self.view().member(node).is_some()
    }
}

fn refused(code: ErrorCode, detail: impl Into<String>) -> HandlerReply {
    HandlerReply::Ready(failed(Failure::refused(code, detail)))
}

fn deadline_failure() -> Failure {
    let detail = "the request's deadline passed before it could be started";
    Failure::refused(ErrorCode::DeadlinePassed, detail)
}
