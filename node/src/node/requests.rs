//! Request routing: dispatches each request to a subsystem, or rejects it before any work is done.
//!
//! [`Node::serve`] is the path of every request. The table in `node/wire/src/messages.rs` says
//! which of its steps apply to a message.

use std::{cmp::Ordering, net::SocketAddr, sync::Arc};

use atoll_ring::{Address, ClusterId, ConsistencyLevel, Epoch, NodeId, Partition};
use atoll_transport::{Caller, CertificateHolder, Drain, Handler, HandlerReply};
use atoll_wire::{
    AccessControl, BucketId, Envelope, ErrorCode, Failure, GetRequest, Ping, Pong, RaftReply,
    RaftRequest, ReadRepairMode, ReplicateRequest, Reply, Request, Right, Role, RootsDigest,
    TraceEvent, TransactRequest, ViewReply, WritePurpose, WriteRequest,
    messages::{Admission, Effect, MessageScope},
    millis_u32, to_postcard,
};
use futures_util::FutureExt as _;
use tokio::sync::{oneshot, watch};

use super::{
    Node, heartbeat,
    measurement::{self, Measurement},
};
use crate::{
    backup,
    catalog::{self, gossip::Reach, permissions},
    cluster::{
        authorization::{self, AuthorizationDecision},
        catch_up,
    },
    coordinate::{
        explain::explain, feed::changes, find::find, get::get, hop_latencies, list::list,
        many::many, proof, range::range, traffic, write::write,
    },
    fast_paths,
    gc::{member, residual},
    index::feed,
    index::secondary_index,
    membership::{self, bootstrap::Inquiry, duplicate, startup},
    rebalance::{self, covers, send_page},
    repair::{dump, ranges, responder},
    replica::{self, relay::relay, strong::min_revision},
    request::{
        RequestContext,
        admission::{AdmissionPermit, Admitted, QueuedRequest},
        failed,
        trace::{TraceGuard, TraceHandle},
    },
    staleness::responder::handle_poll,
    strong::{self, transact::transact, watch::wait_for_newer},
    testing::faults,
};

/// A request on its way to its handler.
pub(super) struct Incoming {
    pub(super) caller: Caller,
    pub(super) envelope: Envelope,
    pub(super) request: Request,
    ctx: RequestContext,
    /// The last step for which the request has waited. No step waits twice.
    waited: Waited,
    permit: Option<AdmissionPermit>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Waited {
    No,
    ForSender,
    ForAdmission,
    ForCatchUp,
}

/// Returns true if a client's envelope names a decision bucket.
fn names_decision_bucket(envelope: &Envelope) -> bool {
    envelope.role != Role::Node && envelope.bucket.holds_decisions()
}

/// Returns the version of the bucket's definition under which a request is to be coordinated.
fn used_definition(envelope: &Envelope, request: &Request) -> Option<u64> {
    envelope.definition.filter(|_| matches!(request.admission(), Admission::Client(_)))
}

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

    fn is_overloaded(&self) -> bool {
        !self.admission.keeps_up()
    }

    fn accepts_direct_read(&self, envelope: &Envelope, get: &GetRequest) -> bool {
        let buckets = &self.replica.buckets;
        let properties = || Some(buckets.entry(envelope.bucket)?.definition.properties);
        let r = || get.quorum.r.or_else(|| properties()?.r);
        self.uses_locks
            && get.session.is_none()
            && (matches!(r(), Some(ConsistencyLevel::Count(1) | ConsistencyLevel::LocalOne))
                || properties().is_some_and(|it| {
                    it.staleness_bound(get.max_staleness_ms, &get.quorum).is_some()
                })
                || self.view().replication(buckets.on_ring(envelope.bucket)).wider().n == 1)
            && !self.replica.buckets.is_strong(envelope.bucket)
            && self.reads_inline()
    }

    fn handle(
        self: Arc<Self>,
        caller: Caller,
        envelope: Envelope,
        request: Request,
    ) -> HandlerReply {
        let measured = Measurement::begin(&self, &caller, &envelope, &request);
        let (accepted, reply) = match self.accept_unless_draining(envelope.role, &request) {
            Ok(accepted) => {
                let scope = self.cluster.scope_of_request(envelope.bucket, &request);
                let (ctx, waited) = (RequestContext::new(&envelope, self.clock.now()), Waited::No);
                let incoming = Incoming { caller, envelope, request, ctx, waited, permit: None };
                let reply = scope.run(|| {
                    self.observe_caller(&incoming);
                    self.serve_while_permitted(scope, incoming)
                });
                (accepted, reply)
            }
            Err(refusal) => (None, refusal.into()),
        };
        match measured {
            Some(measured) => measured.finish(reply, accepted),
            None if accepted.is_some() => reply.inspect(move |_| drop(accepted)),
            None => reply,
        }
    }
}

impl Node {
    /// Takes a request through all checks to its handler. This neither waits nor allocates: a step
    /// that must wait returns a future, which calls this function again afterwards.
    pub(super) fn serve(self: Arc<Self>, mut incoming: Incoming) -> Result<HandlerReply, Failure> {
        let Incoming { caller, envelope, request, ctx, waited, permit } = &mut incoming;
        let (admission, now) = (request.admission(), self.clock.now());

        // 1. Authenticate. The transport has checked the certificate and the role.
        match authorization::authorize(&self.cluster, caller, envelope, request) {
            AuthorizationDecision::Allowed => {}
            AuthorizationDecision::AfterCatchUp if *waited == Waited::No => {
                return Ok(HandlerReply::defer(self.wait_for_sender(incoming)));
            }
            AuthorizationDecision::AfterCatchUp => return Err(deadline_failure()),
            AuthorizationDecision::Refused(failure) => {
                let kind = format!("{:?}", request.kind()).to_lowercase();
                self.permissions.audit_denial(caller, &kind, &failure);
                return Err(failure);
            }
        }

        if envelope.role == Role::Node && caller.protocol < self.replica.buckets.min_protocol() {
            // An older node takes a peer that refuses with this code for unavailable.
            return Err(Failure::refused(ErrorCode::Starting, atoll_wire::feature::TOO_OLD));
        }

        // 2. Admit.
        let needs_start = !matches!(admission, Admission::Startup | Admission::Control);
        if needs_start && self.replica.lifecycle.actor().is_none() {
            return Err(self.starting_failure());
        }
        let is_load = needs_start && admission != Admission::Operator && envelope.operation != 0;
        if is_load && *waited < Waited::ForAdmission {
            self.replica.pacer.record_request(now);
        }
        if let (Admission::Client(operation), None) = (admission, &permit) {
            match self.admit(caller, envelope, request, operation)? {
                Admitted::Now(granted) => *permit = Some(granted),
                Admitted::Queued(queued) => {
                    return Ok(HandlerReply::defer(self.wait_for_permit(queued, incoming)));
                }
            }
        }

        // 3. Catch up with the bucket and the view. A traced request begins its trace there.
        let mut has_newer_definition = false;
        if matches!(admission, Admission::Client(_) | Admission::Replica) {
            let own = self.replica.buckets.compare(ctx.bucket, used_definition(envelope, request));
            has_newer_definition = own == Some(Ordering::Greater);
            if *waited < Waited::ForCatchUp {
                if envelope.remaining_ms == 0 {
                    return Err(deadline_failure());
                }
                if envelope.trace
                    || must_look_up(envelope, own)
                    || self.is_behind(envelope, request)
                {
                    return Ok(HandlerReply::defer(self.catch_up(incoming)));
                }
            }
        }

        // 4. Check the right. A transaction across buckets needs it for each of its entries.
        if names_decision_bucket(envelope) {
            if !matches!(request, Request::Transact(_)) {
                let detail = "a decision bucket serves only transactions across buckets";
                return Err(Failure::refused(ErrorCode::UnknownBucket, detail));
            }
        } else if let Some(right) = request.kind().rules().right {
            permissions::check_right(&self.permissions, caller, right, ctx.bucket)?;
        }

        // A client refreshes its definition and repeats the request, so that it cannot act on
        // properties that were replaced.
        if has_newer_definition && envelope.role != Role::Node {
            permissions::check_right(&self.permissions, caller, Right::Read, ctx.bucket)?;
            let detail = "the bucket was altered after the client fetched its definition";
            return Err(Failure::refused(ErrorCode::StaleDefinition, detail));
        }

        // 5. Dispatch.
        self.dispatch(incoming)
    }

    /// Passes a request to the subsystem that handles it.
    fn dispatch(self: Arc<Self>, incoming: Incoming) -> Result<HandlerReply, Failure> {
        let Incoming { caller, envelope, request, ctx, permit, .. } = incoming;
        let me = self.cluster.id;
        Ok(match request {
            // Requests that this node coordinates under its own view, regardless of the client's.
            Request::Write(args) => self.write(
                permit,
                &caller,
                WriteRequest { purpose: WritePurpose::Change, ..args },
                ctx,
            ),
            Request::Resend(args) => self.write(
                permit,
                &caller,
                WriteRequest { purpose: WritePurpose::Resend, ..args },
                ctx,
            ),
            Request::Restore(args) => self.write(
                permit,
                &caller,
                WriteRequest { purpose: WritePurpose::Restore, ..args },
                ctx,
            ),
            Request::StrongWrite(args) => holding(permit, async move {
                strong::write::handle_write(&self.strong, args, ctx).await
            }),
            // A request that waits for a change holds no permit.
            Request::Get(args) if let Some(revision) = args.newer_than => {
                HandlerReply::defer(wait_for_newer(self.strong.clone(), args, revision, ctx))
            }
            Request::Get(args)
                if envelope.role == Role::Node
                    && args.repair == ReadRepairMode::Blocking
                    && self.replica.buckets.is_strong(ctx.bucket) =>
            {
                let read = strong::read::get_after_round(self.strong.clone(), args, ctx);
                holding(permit, read.map(|result| result.map_or_else(failed, Reply::Found)))
            }
            Request::Get(args) => {
                let reply = holding(permit, get(self.coordinator.clone(), args, ctx));
                if self.reads_inline() { reply.poll_once() } else { reply }
            }
            Request::Feed(args) => {
                let permit = permit.filter(|_| args.wait_ms == 0);
                holding(permit, changes(self.coordinator.clone(), args, ctx))
            }
            Request::Range(args) => holding(permit, range(self.coordinator.clone(), args, ctx)),
            Request::Find(args) => holding(permit, find(self.coordinator.clone(), args, ctx)),
            Request::Many(args) => holding(permit, async move {
                many(&self.coordinator, caller, args, ctx, envelope.trace).await
            }),
            Request::Transact(args) if ctx.bucket.holds_decisions() => {
                holding(permit, self.transact_across_buckets(caller, args, ctx))
            }
            Request::Transact(args) => holding(permit, transact(self.strong.clone(), args, ctx)),
            Request::List(args) => {
                holding(permit, async move { list(&self.coordinator, &args, ctx).await })
            }

            // Requests from a coordinator that has already admitted the client's request.
            Request::Replicate(args) => HandlerReply::defer(async move {
                replica::replicate(&self.replica, &envelope, &args, ctx).await
            }),
            Request::Relay(args) => {
                HandlerReply::defer(relay(self.replica.clone(), envelope, args, ctx))
            }
            Request::Fetch(args) => replica::handle_fetch(&self.replica, envelope, args, ctx),
            Request::RangeScan(args) => answer(Reply::RangeScanned, async move {
                replica::range_scan::handle_scan(&self.replica, &envelope, &args).await
            }),
            Request::IndexScan(args) => answer(Reply::IndexScanned, async move {
                catch_up::wait_briefly(&self.cluster, envelope.epoch, ctx.deadline).await;
                secondary_index::scan(&self.replica.indexes, ctx.bucket, &args).await
            }),
            Request::Batch(args) => {
                replica::batch::handle_batch(&self.replica, envelope, &args, ctx)
            }
            Request::Frames(_) => Reply::Frames(Default::default()).into(),
            Request::Scan(args) => answer(Reply::Scanned, async move {
                replica::listing::scan(&self.replica, &envelope, &args).await
            }),
            Request::Proof(args) => {
                Reply::Proof(proof::handle_request(&self.replica, ctx.bucket, &args)?).into()
            }
            Request::Changes(args) => {
                let peer = identified(&caller, "poll for changes")?;
                Reply::Changes(handle_poll(&self.votes, peer, &envelope, &args)).into()
            }

            // The change feed.
            Request::FeedScan(args) => answer(Reply::FeedScanned, async move {
                let sender = caller.node.unwrap_or(me);
                feed::scan::scan(&self.replica.indexes, sender, ctx.bucket, &args).await
            }),
            Request::FeedNotify(filter) => {
                self.replica.indexes.feed.notifications.wake(ctx.bucket, filter);
                Reply::FeedNotified(Default::default()).into()
            }
            Request::Markers(args) => answer(Reply::Markers, async move {
                feed::markers::scan(&self.replica.indexes, ctx.bucket, &args).await
            }),

            // Diagnostics.
            Request::Explain(args) => {
                explain(&self.coordinator, &args, ctx, |peer| self.repair.is_recovering(peer))
                    .into()
            }
            Request::Status(_) => {
                // A node whose process is about to exit must not appear ready.
                self.replica.disk.check_writable()?;
                let status = permissions::visible_status(&self.permissions, &caller, self.status());
                Reply::Status(Box::new(status)).into()
            }
            Request::HopLatencies(query) => HandlerReply::defer(async move {
                Reply::HopLatencies(hop_latencies::measure(&self.coordinator, &query).await)
            }),
            Request::Probe(probe) => answer(Reply::Probed, async move {
                hop_latencies::handle_probe(&self.replica, &probe).await
            }),
            Request::Traffic(_) => {
                let (now, entry) = (self.clock.now(), self.replica.buckets.active(ctx.bucket)?);
                let mut report = self.coordinator.traffic.report(ctx.bucket, now);
                report.goals = self.coordinator.goals.recent(ctx.bucket, &entry, now);
                Reply::Traffic(Box::new(report)).into()
            }
            Request::CheckReads(args) => answer(Reply::CheckedReads, async move {
                traffic::check::handle_request(&self.coordinator, &args).await
            }),
            Request::History(query) => Reply::History(self.history_report(&caller, &query)).into(),
            Request::Activity(query) => {
                Reply::Activity(self.report_activity(&caller, &query)?).into()
            }
            Request::Gateways(query) => {
                let may_announce = permissions::may_announce_gateway(&self.permissions, &caller);
                let announced = query.announce.filter(|_| may_announce);
                Reply::Gateways(self.gateways.exchange(announced, self.clock.now())).into()
            }

            // Cluster control.
            Request::Hello(_) => {
                let detail = "a hello message is valid only at the start of a channel";
                return Err(Failure::refused(ErrorCode::Malformed, detail));
            }
            Request::Ping(ping) => self.pong(&caller, &envelope, ping).into(),
            Request::Inquire(args) => self.handle_inquiry(caller, Inquiry::decode(&args)?),
            Request::Duplicate(_) => {
                let peer = self.starting_member(&caller, caller.node)?;
                let ping = heartbeat::ping(&self, peer);
                HandlerReply::defer(duplicate::handle_query(self.cluster.clone(), peer, ping))
            }
            Request::Recall(args) => {
                let peer = self.starting_member(&caller, Some(NodeId(args.node)))?;
                self.repair.note_restart(peer);
                // No ping may have noticed that the peer was down.
                self.cluster.access_barrier.forget(peer);
                self.cluster.failure_detector.request_probe(peer);
                let replica = self.replica.clone();
                startup::handle_announcement(replica, args, move || heartbeat::ping(&self, peer))
            }
            Request::View(query) => self.send_view(Epoch(query.known_epoch), ctx),
            Request::Propose(args) => {
                HandlerReply::defer(membership::propose(self.membership.clone(), caller, args))
            }
            Request::Raft(raft) => self.handle_raft_message(&caller, raft),
            // A client that is connecting has no view yet, and would rely on this node alone.
            Request::Buckets(_)
                if ctx.may_release
                    && envelope.epoch == Epoch(0)
                    && self.cluster.failure_detector.misses_all_peers() =>
            {
                return Err(self.cluster.isolation_failure());
            }
            // A starting node may not have the revocations that it has missed yet.
            Request::Buckets(query)
                if query.tokens.is_some() && self.replica.lifecycle.actor().is_none() =>
            {
                return Err(Failure::refused(ErrorCode::Starting, "the node is starting"));
            }
            Request::Buckets(query) => {
                let listed = catalog::handlers::list(
                    &self.replica.buckets,
                    &self.permissions,
                    &query,
                    &caller,
                );
                Reply::Buckets(listed?).into()
            }
            Request::BucketChange(args) if strong::catalog::orders(&args.change) => {
                answer(Reply::BucketChanged, async move {
                    let Node { strong, permissions, .. } = &*self;
                    strong::catalog::change(strong, permissions, &caller, &args.change, ctx).await
                })
            }
            Request::BucketChange(args) => HandlerReply::defer(async move {
                let Node { replica, permissions, .. } = &*self;
                let support = strong::catalog::check_members_support(replica, &args.change, ctx);
                if let Err(refusal) = support.await {
                    return failed(refusal);
                }
                let buckets = replica.buckets.clone();
                catalog::handlers::change(buckets, permissions.clone(), caller, args, ctx).await
            }),

            // Partition moves. The reply's epoch is read after this step, so a report from the
            // previous view could otherwise be attributed to the new one.
            Request::Moves(_) if envelope.role == Role::Node && envelope.epoch > self.epoch() => {
                let detail = "this node has not received that view yet";
                return Err(Failure::refused(ErrorCode::StaleView, detail));
            }
            Request::Moves(_) => Reply::Moves(rebalance::report(&self.rebalance)).into(),
            Request::Copy(args) => {
                let peer = identified(&caller, "copy a partition")?;
                answer(Reply::Copied, async move { send_page(&self.rebalance, peer, &args).await })
            }
            Request::Covered(args) => {
                identified(&caller, "hand off rows")?;
                answer(Reply::Covering, async move { covers(&self.replica, &args).await })
            }

            // Repair and collection.
            Request::CompareRoots(_) | Request::Compare(_) | Request::Entries(_) => {
                let peer = identified(&caller, "compare Merkle trees")?;
                HandlerReply::defer(async move {
                    let reply = responder::handle_request(&self.repair, peer, &envelope, &request);
                    reply.await.unwrap_or_else(failed)
                })
            }
            Request::RepairScan(args) => answer(Reply::RepairScanned, async move {
                ranges::handle_scan(&self.replica, caller.node, &args).await
            }),
            Request::Collect(args) => HandlerReply::defer(member::handle_step(
                self.collector.clone(),
                envelope.epoch,
                args,
            )),

            // Operator requests.
            Request::Residual(args) => {
                HandlerReply::defer(residual::handle_query(self.replica.clone(), ctx.bucket, args))
            }
            Request::Faults(args) => {
                faults::handle_request(me, self.active_faults.get().map(Arc::as_ref), &args).into()
            }
            Request::Backup(args) => {
                HandlerReply::defer(backup::handle_step(self.backups.clone(), args))
            }
            Request::Dump(args) => {
                HandlerReply::defer(async move { dump::dump(&self.replica, &args).await })
            }
            Request::RepairStatus(_) => Reply::RepairStatus(self.repair.report()).into(),
            Request::RepairRun(run) if run.accept_loss => self.accept_loss(run.partition, ctx),
            Request::RepairRun(run) => {
                Reply::RepairRun(self.repair.run(run.partition.map(Partition))).into()
            }
        })
    }

    /// Waits for the newer view that may contain an unknown sender.
    async fn wait_for_sender(self: Arc<Self>, mut incoming: Incoming) -> Reply {
        let envelope = &mut incoming.envelope;
        let deadline = incoming.ctx.deadline;
        catch_up::wait_for_epoch(&self.cluster, envelope.epoch, deadline).await;
        let remaining = deadline.saturating_duration_since(self.clock.now());
        envelope.remaining_ms = millis_u32(remaining);
        self.resume(incoming, Waited::ForSender).wait().await
    }

    /// Waits in the tenant's queue.
    async fn wait_for_permit(self: Arc<Self>, queued: QueuedRequest, incoming: Incoming) -> Reply {
        match queued.wait().await {
            Ok(permit) => {
                let incoming = Incoming { permit: Some(permit), ..incoming };
                self.resume(incoming, Waited::ForAdmission).wait().await
            }
            Err(refusal) => {
                measurement::note_dequeued();
                failed(refusal)
            }
        }
    }

    /// Fetches a missing definition and a newer view, as far as the request needs them.
    async fn catch_up(self: Arc<Self>, mut incoming: Incoming) -> Reply {
        let Incoming { envelope, request, ctx, .. } = &mut incoming;
        // Each key of a multi-key request has its own trace.
        let is_traced = envelope.trace && !matches!(request, Request::Many(_));
        let tracing = is_traced.then(|| TraceGuard::begin(&self.replica.traces, self.clock.now()));
        ctx.traced = tracing.as_ref().map_or(TraceHandle::Off, TraceGuard::traced);
        let version = used_definition(envelope, request);
        let lacks_definition =
            must_look_up(envelope, self.replica.buckets.compare(ctx.bucket, version));
        let is_behind = self.is_behind(envelope, request);
        let is_write = request.kind().rules().effect != Effect::Reads;
        if lacks_definition
            && let Err(release) = self.look_up(ctx.bucket, version, is_write, *ctx).await
        {
            return failed(release);
        }
        if is_behind {
            catch_up::wait_briefly(&self.cluster, envelope.epoch, ctx.deadline).await;
        }
        if lacks_definition || is_behind {
            self.replica.traces.record(*ctx, TraceEvent::CaughtUp);
        }
        let reply = self.resume(incoming, Waited::ForCatchUp).wait().await;
        match tracing {
            Some(tracing) => tracing.end(reply),
            None => reply,
        }
    }

    fn resume(self: Arc<Self>, incoming: Incoming, waited: Waited) -> HandlerReply {
        measurement::note_dequeued();
        self.serve(Incoming { waited, ..incoming }).unwrap_or_else(Into::into)
    }

    /// Queries the peers for a definition that this node lacks. The client has it from some node,
    /// from which this one may be cut off, so the request is released if too few peers respond.
    ///
    /// A request that cannot be released is served under the older definition. So is one in a
    /// minority of several members, because an alteration that they all lack is not complete.
    async fn look_up(
        &self,
        bucket: BucketId,
        version: Option<u64>,
        is_write: bool,
        ctx: RequestContext,
    ) -> Result<(), Failure> {
        let lacking =
            catalog::gossip::look_up_version(&self.replica.buckets, bucket, version, ctx.deadline);
        let is_cut_off = match lacking.await {
            None => false,
            Some(reach) if self.replica.buckets.is_unknown(bucket) => reach < Reach::Majority,
            Some(reach) => is_write && reach == Reach::OnlyItself,
        };
        if ctx.may_release && is_cut_off {
            let me = self.cluster.id;
            let detail =
                format!("{me} reaches no node that knows bucket {bucket}; use another node");
            return Err(Failure::refused(ErrorCode::Isolated, detail));
        }
        Ok(())
    }

    /// Looks up the buckets of a transaction's entries and checks the caller's rights to them, as
    /// [`Node::serve`] does for the bucket in an envelope, and then runs the transaction.
    async fn transact_across_buckets(
        self: Arc<Self>,
        caller: Caller,
        request: TransactRequest,
        ctx: RequestContext,
    ) -> Reply {
        let parts = request.decode_parts().unwrap_or_default();
        for bucket in parts.iter().filter_map(|part| part.bucket).filter(|id| !id.holds_decisions())
        {
            if let Err(release) = self.look_up(bucket, None, true, ctx).await {
                return failed(release);
            }
        }
        match permissions::check_entries(&self.permissions, &caller, &parts) {
            Ok(()) => transact(self.strong.clone(), request, ctx).await,
            Err(refusal) => failed(refusal),
        }
    }

    /// Returns true if this node needs the view under which a request for a key was planned.
    fn is_behind(&self, envelope: &Envelope, request: &Request) -> bool {
        let owner = match request {
            Request::Replicate(ReplicateRequest { hint_for: Some(owner), .. }) => NodeId(*owner),
            _ => self.cluster.id,
        };
        matches!(request.scope(), MessageScope::Key(key) if self.replica.buckets.is_behind(envelope, owner, key))
    }

    /// Records what an incoming request reveals about a peer: its liveness, address and epoch.
    fn observe_caller(&self, Incoming { caller, envelope, request, .. }: &Incoming) {
        let Some(peer) = caller.node.filter(|_| request.admission() != Admission::Startup) else {
            return;
        };
        if !self.cluster.failure_detector.is_up(peer) {
            self.cluster.recheck(peer);
        }
        if envelope.epoch > self.epoch()
            && let Some(address) = caller.address
            && authorization::is_trusted_view_source(&self.cluster, peer)
        {
            // Otherwise the newer view could not be fetched from this peer.
            self.cluster.add_provisional_peer(peer, address);
        }
        self.cluster.on_peer_epoch(peer, envelope.epoch);
    }

    fn write(
        &self,
        permit: Option<AdmissionPermit>,
        caller: &Caller,
        args: WriteRequest,
        ctx: RequestContext,
    ) -> HandlerReply {
        holding(permit, write(self.coordinator.clone(), permissions::with_user(caller, args), ctx))
    }

    /// Returns the update from a known epoch to this node's view.
    fn send_view(&self, known_epoch: Epoch, ctx: RequestContext) -> HandlerReply {
        let cluster = self.cluster.clone();
        let update = move || catch_up::update(&cluster, known_epoch);
        let reply = self.replica.disk.start_step(ctx.deadline, update).map(|update| match update {
            Ok(update) => {
                let view = to_postcard(&update);
                Reply::View(ViewReply { view: view.into() })
            }
            Err(timeout) => failed(timeout.into()),
        });
        HandlerReply::defer(reply).poll_once()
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
            feed::accept_loss(&self.replica.indexes);
            self.replica.trust.accept_loss(partition.map(Partition));
            let _ = send.send(Reply::RepairRun(self.repair.run(partition.map(Partition))));
        });
        HandlerReply::defer(reply.map(|reply| reply.unwrap_or_else(|_| failed(deadline_failure()))))
    }

    /// Returns true if a read starts inline instead of in its own task. A task is queued, which
    /// lets the node measure and shed excess load.
    fn reads_inline(&self) -> bool {
        fast_paths::are_on() && self.admission.keeps_up()
    }

    /// Builds the reply to a ping, which summarizes this node's state.
    fn pong(self: &Arc<Self>, caller: &Caller, envelope: &Envelope, ping: Ping) -> Reply {
        let sender = NodeId(ping.node);
        if caller.node == Some(sender) {
            self.cluster.starts.record(sender, ping.start);
            catalog::gossip::on_peer_digest(&self.replica.buckets, sender, ping.buckets);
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
            protocol: atoll_wire::PROTOCOL,
            is_upgrading_indexes: catalog::index_upgrade::is_unfinished(&self.replica.buckets),
        })
    }

    /// Passes a Raft message to the membership log.
    fn handle_raft_message(&self, caller: &Caller, raft: RaftRequest) -> HandlerReply {
        let Some(peer) = caller.node else {
            let detail = "Raft messages are accepted only from voters that identify themselves";
            return Failure::refused(ErrorCode::NotPermitted, detail).into();
        };
        let response = self.membership.log.handle_message(peer, raft.message);
        HandlerReply::defer(async move {
            match response.await {
                Ok(message) => Reply::Raft(RaftReply { message }),
                Err(reason) => failed(Failure::refused(ErrorCode::Stopping, reason)),
            }
        })
    }

    /// Returns the error for a node that is not serving yet.
    fn starting_failure(&self) -> Failure {
        let detail =
            format!("{} is starting: {}", self.cluster.id, self.replica.lifecycle.startup_status());
        Failure { retry_after_ms: 1000, ..Failure::refused(ErrorCode::Starting, detail) }
    }

    /// Checks that the caller is the node whose start it reports, and is another member.
    fn starting_member(&self, caller: &Caller, node: Option<NodeId>) -> Result<NodeId, Failure> {
        let is_other_member =
            |node: &NodeId| *node != self.cluster.id && self.view().member(*node).is_some();
        node.filter(|_| node == caller.node).filter(is_other_member).ok_or_else(|| {
            Failure::refused(ErrorCode::NotPermitted, "a member may announce only its own start")
        })
    }
}

/// Returns true if the node must fetch or define the envelope's bucket, given the
/// [comparison](catalog::BucketCatalog::compare) of its own definition.
fn must_look_up(envelope: &Envelope, own: Option<Ordering>) -> bool {
    own.is_none_or(Ordering::is_lt) && !names_decision_bucket(envelope)
}

/// Holds the admission permit until the reply is ready.
fn holding(
    permit: Option<AdmissionPermit>,
    response: impl Future<Output = Reply> + Send + 'static,
) -> HandlerReply {
    // Not `async move`: that would store the reply future twice, and it is most of a request's
    // memory.
    HandlerReply::defer(response.map(move |reply| {
        if let Some(permit) = permit {
            permit.complete(&reply);
        }
        reply
    }))
}

/// Defers the reply to a handler whose result becomes the body of this variant.
fn answer<T: 'static>(
    variant: fn(T) -> Reply,
    handler: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> HandlerReply {
    HandlerReply::defer(handler.map(move |result| result.map_or_else(failed, variant)))
}

fn deadline_failure() -> Failure {
    let detail = "the request's deadline passed before it could be started";
    Failure::refused(ErrorCode::DeadlinePassed, detail)
}

/// Returns the ID of the calling node, without which it cannot perform the action.
fn identified(caller: &Caller, action: &str) -> Result<NodeId, Failure> {
    let detail = || format!("only a node that identifies itself can {action}");
    caller.node.ok_or_else(|| Failure::refused(ErrorCode::NotPermitted, detail()))
}
