//! Which part of the node a request goes to, and which requests are refused before anything is done.

use std::{net::SocketAddr, sync::Arc};

use atoll_ring::{ClusterId, Epoch, NodeId, Partition};
use atoll_transport::{Answer, Caller, Handler, Holder};
use atoll_wire::{
    Access, BucketChange, Change as ChangeOfBuckets, Deed, Envelope, ErrorCode, Failure, Ping,
    Pong, Raft, RaftReply, Reply, Request, Right, Role, Roots, ViewReply,
};
use futures_util::FutureExt as _;
use tokio::sync::{oneshot, watch};

use super::{Node, heartbeat};
use crate::{
    audit, backup,
    cluster::{
        authorization::{self, Verdict},
        catch_up,
    },
    collection::{member, remains},
    coordinate::{
        explain::explain,
        get::get,
        list::{list, scan},
        many::many,
        write::write,
    },
    membership::{self, startup},
    rebalance,
    repair::{self, dump},
    replica::{self, buckets, fence, permissions, strong::revision_floor},
    request::{
        Due, failed,
        fair_share::{Share, Turn},
        load_shedding::Taken,
        time_left,
        trace::{Traced, Tracing},
    },
    short_paths,
    strong::{self, transact::transact},
    testing::faults,
    threads,
};

impl Handler for Node {
    fn node(&self) -> NodeId {
        self.cluster.id
    }

    fn cluster(&self) -> ClusterId {
        self.view().cluster()
    }

    fn epoch(&self) -> Epoch {
        self.view().epoch()
    }

    fn access(&self) -> watch::Receiver<Arc<Access>> {
        self.replica.buckets.access().subscribe()
    }

    fn connected(&self, who: &Holder) {
        self.permissions.note_connected(who);
    }

    fn turned_away(&self, who: &Holder, from: SocketAddr, why: &str) {
        tracing::debug!(who = who.name, %from, why, "turned away");
        if let Some(log) = self.permissions.audit() {
            log.refused(who, Some(from), "connect", why);
        }
    }

    fn handle(self: Arc<Self>, caller: Caller, envelope: Envelope, request: Request) -> Answer {
        let scope = self.cluster.scope_of_request(envelope.bucket, &request);
        scope.run(|| {
            self.meet(&caller, &envelope);
            let node = self.clone();
            self.with_access_checks(
                scope,
                caller,
                envelope,
                request,
                |caller, envelope, request| match node.permissions.audit() {
                    None => node.judge(caller, envelope, request),
                    Some(_) => node.judge_and_note(caller, envelope, request),
                },
            )
        })
    }
}

impl Node {
    fn judge(self: Arc<Self>, caller: Caller, envelope: Envelope, request: Request) -> Answer {
        match authorization::judge(&self.cluster, &caller, &envelope, &request) {
            Verdict::Served => self.serve(caller, envelope, request),
            Verdict::Refused(failure) => {
                let kind = format!("{:?}", request.kind()).to_lowercase();
                self.permissions.note_refused(&caller, &kind, &failure);
                Answer::Now(failed(failure))
            }
            Verdict::AfterCatchUp => {
                Answer::Later(Box::pin(self.serve_known(caller, envelope, request)))
            }
        }
    }

    /// The same, and what an operator does is written into the audit log. Refusals are, where they are made.
    fn judge_and_note(
        self: Arc<Self>,
        caller: Caller,
        envelope: Envelope,
        request: Request,
    ) -> Answer {
        let Some(deed) =
            audit::deed(&envelope, &request, |bucket| self.replica.buckets.known(bucket))
        else {
            return self.judge(caller, envelope, request);
        };
        let (who, from, node) = (caller.holder.clone(), caller.address, self.clone());
        let note = move |reply: &Reply| {
            if let Some(log) = node.permissions.audit() {
                log.done(&who, from, &deed, reply);
            }
        };
        match self.judge(caller, envelope, request) {
            Answer::Now(reply) => {
                note(&reply);
                Answer::Now(reply)
            }
            Answer::Later(reply) => Answer::Later(Box::pin(async move {
                let reply = reply.await;
                note(&reply);
                reply
            })),
        }
    }

    /// Serves somebody whom only a newer view may know, when this node has it.
    async fn serve_known(
        self: Arc<Self>,
        caller: Caller,
        mut envelope: Envelope,
        request: Request,
    ) -> Reply {
        let deadline = self.clock.now() + time_left(&envelope);
        catch_up::reached(&self.cluster, envelope.epoch, deadline).await;
        let left = deadline.saturating_duration_since(self.clock.now());
        envelope.left_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
        let answer = match authorization::judge(&self.cluster, &caller, &envelope, &request) {
            Verdict::Served => self.serve(caller, envelope, request),
            Verdict::Refused(failure) => {
                let kind = format!("{:?}", request.kind()).to_lowercase();
                self.permissions.note_refused(&caller, &kind, &failure);
                return failed(failure);
            }
            Verdict::AfterCatchUp => return failed(too_late()),
        };
        match answer {
            Answer::Now(reply) => reply,
            Answer::Later(reply) => reply.await,
        }
    }

    /// Gives a request that may be made to the part of the node that it is for.
    fn serve(self: Arc<Self>, caller: Caller, envelope: Envelope, request: Request) -> Answer {
        let (me, now) = (self.cluster.id, self.clock.now());
        let due = Due::of(&envelope, now);
        let at_any_time = is_answered_at_any_time(&request);
        if !at_any_time && self.replica.lifecycle.actor().is_none() {
            return Answer::Now(failed(self.not_yet()));
        }
        // what nodes ask for themselves has no number, and whoever watches the ring or asks how we are wants nothing served
        if envelope.operation != 0
            && !at_any_time
            && !matches!(request, Request::Backup(_) | Request::Remains(_))
        {
            self.activity.served(now);
        }
        match request {
            // what clients ask for: a node takes on no more of it than it can do
            Request::Write(_)
            | Request::StrongWrite(_)
            | Request::Get(_)
            | Request::Many(_)
            | Request::Transact(_)
            | Request::List(_) => {
                if envelope.role == Role::Node {
                    return self.take_on_and_serve(None, caller, envelope, request, due);
                }
                let keeps_up = self.load_shedder.keeps_up();
                let turn = match self.fair_shares.ask(caller.holder.id, keeps_up, now) {
                    Turn::Now(share) => {
                        return self.take_on_and_serve(Some(share), caller, envelope, request, due);
                    }
                    turn => turn,
                };
                Answer::Later(Box::pin(async move {
                    let Some(share) = turn.comes(due.deadline).await else {
                        return failed(too_late());
                    };
                    match self.take_on_and_serve(Some(share), caller, envelope, request, due) {
                        Answer::Now(reply) => reply,
                        Answer::Later(reply) => reply.await,
                    }
                }))
            }
            // what belongs to a request that another node has taken on
            Request::Replicate(asked) => {
                let owner = asked.hint_for.map_or(me, NodeId);
                let key = asked.key.clone();
                self.about_key(envelope, owner, &key, due, move |node, envelope, due| {
                    Answer::Later(Box::pin(async move {
                        replica::replicate(&node.replica, &envelope, &asked, due).await
                    }))
                })
            }
            Request::Fetch(asked) => {
                let key = asked.key.clone();
                self.about_key(envelope, me, &key, due, move |node, envelope, due| {
                    replica::fetch(&node.replica, &envelope, &asked, due)
                })
            }
            Request::Batch(asked) => replica::batch::answer(&self.replica, &asked),
            Request::Scan(asked) if !asked.through.is_empty() => {
                Answer::Now(crate::repair::ranges::answer(&self.replica, &asked))
            }
            Request::Scan(asked) => Answer::Now(scan(&self.replica, &envelope, &asked)),
            // questions
            Request::Explain(asked) => {
                let key = asked.key.clone();
                self.about_key(envelope, me, &key, due, move |node, _, due| {
                    match node.may(&caller, Right::Read, due) {
                        Ok(()) => {
                            let is_in_doubt = |peer| node.repair.is_in_doubt(peer);
                            Answer::Now(explain(&node.coordinator, &asked, due, is_in_doubt))
                        }
                        Err(refusal) => Answer::Now(failed(refusal)),
                    }
                })
            }
            // nobody shall take a node for ready whose process is about to end
            Request::Status(_) => Answer::Now(match self.replica.disk.takes_writes() {
                Ok(()) => Reply::Status(Box::new(self.status())),
                Err(error) => failed(replica::stopping(&error)),
            }),
            Request::Legs(_) => Answer::Now(Reply::Legs(self.coordinator.peer_latencies.report())),
            // what keeps the cluster together
            Request::Hello(_) => {
                refused(ErrorCode::Malformed, "a hello begins a lane, nothing else")
            }
            Request::Ping(ping) => Answer::Now(self.pong(&caller, &envelope, ping)),
            Request::Recall(asked) if self.is_about(&caller, asked.node) => {
                let (replica, peer) = (self.replica.clone(), NodeId(asked.node));
                self.repair.note_restart(peer);
                startup::answer(replica, asked, move || heartbeat::ping(&self, peer))
            }
            Request::Recall(_) => {
                refused(ErrorCode::NotPermitted, "members ask for themselves only")
            }
            Request::View(query) => {
                let update = catch_up::update(&self.cluster, Epoch(query.have));
                let view = postcard::to_stdvec(&update).expect("a view is plain data");
                Answer::Now(Reply::View(ViewReply { view: view.into() }))
            }
            Request::Propose(proposal) => {
                let reply = membership::propose(self.membership.clone(), caller, proposal);
                Answer::Later(Box::pin(reply))
            }
            Request::Raft(raft) => self.hear_voter(&caller, raft),
            Request::Buckets(query) => {
                Answer::Now(buckets::answer::all(&self.replica, &query, &caller))
            }
            Request::BucketChange(asked) => {
                let (replica, permissions) = (self.replica.clone(), self.permissions.clone());
                let change =
                    buckets::answer::change(replica, permissions, caller, asked, due.deadline);
                Answer::Later(Box::pin(change))
            }
            // partitions that move
            // the reply's epoch is read after this step, and would vouch for a report of the view before
            Request::Moves(_) if envelope.role == Role::Node && envelope.epoch > self.epoch() => {
                refused(ErrorCode::StaleView, "this node has not heard of that view yet")
            }
            Request::Moves(_) => Answer::Now(Reply::Moves(rebalance::report(&self.rebalance))),
            Request::Copy(copy) => rebalance::send_page(&self.rebalance, caller, &copy),
            Request::Covered(asked) => rebalance::covers(&self.rebalance, caller, &asked),
            // anti-entropy
            Request::CompareRoots(_) | Request::Compare(_) | Request::Entries(_) => {
                Answer::Now(repair::answer::answer(&self.repair, caller, &envelope, &request))
            }
            Request::Collect(asked) => {
                let collection = self.collection.clone();
                Answer::Later(Box::pin(member::answer(collection, envelope.epoch, asked)))
            }
            // what operators ask for
            Request::Remains(asked) => {
                Answer::Now(remains::answer(&self.replica, envelope.bucket, &asked))
            }
            Request::Faults(asked) => {
                let standing = self.standing_faults.get().map(Arc::as_ref);
                Answer::Now(faults::answer(me, standing, &asked))
            }
            Request::Backup(asked) => {
                Answer::Later(Box::pin(backup::answer(self.backups.clone(), asked)))
            }
            Request::Dump(asked) => Answer::Now(dump::dump(&self.replica, &asked)),
            Request::RepairStatus(_) => Answer::Now(Reply::RepairStatus(self.repair.report())),
            Request::RepairRun(run) if run.accept_loss => self.accept_loss(run.partition, due),
            Request::RepairRun(run) => {
                Answer::Now(Reply::RepairRun(self.repair.run(run.partition.map(Partition))))
            }
        }
    }

    /// Accepts that what is left of one partition, or of all, is all there is. The work runs in a
    /// task of its own, so it completes even if the caller disconnects.
    fn accept_loss(self: Arc<Self>, partition: Option<u16>, due: Due) -> Answer {
        let (send, reply) = oneshot::channel();
        self.tasks.clone().spawn(async move {
            revision_floor::before_accepting_loss(&self.replica, due.deadline).await;
            let all = self.view().partitions().all();
            let named = |at: &Partition| partition.is_none_or(|only| at.0 == only);
            tracing::warn!(?partition, "what is left is accepted as all there is");
            all.filter(named).for_each(|partition| {
                self.replica.doubt.accept(partition);
                self.replica.quarantine.accept(partition);
            });
            self.replica.lifecycle.recovery.accept_loss(partition.map(Partition));
            let _ = send.send(Reply::RepairRun(self.repair.run(partition.map(Partition))));
        });
        Answer::Later(Box::pin(reply.map(|reply| reply.unwrap_or_else(|_| failed(too_late())))))
    }
}

/// What a node answers before it knows what it may say. The rest waits until it serves.
fn is_answered_at_any_time(request: &Request) -> bool {
    matches!(
        request,
        Request::Hello(_)
            | Request::Ping(_)
            | Request::View(_)
            | Request::Status(_)
            | Request::Legs(_)
            | Request::Recall(_)
            | Request::Raft(_)
            | Request::Faults(_)
            | Request::Propose(_)
            | Request::Moves(_)
            | Request::Buckets(_)
            | Request::BucketChange(BucketChange { change: ChangeOfBuckets::Join, .. })
    )
}

/// Gives an answer, and with it the place of a request that was taken on.
fn until_answered(taken: Taken, answer: impl Future<Output = Reply> + Send + 'static) -> Answer {
    // not `async move`: that would hold the answer's future twice, which is most of what a request takes in memory
    Answer::Later(Box::pin(answer.map(move |reply| {
        drop(taken);
        reply
    })))
}

impl Node {
    /// Learns from whoever speaks: that it is there, where, and whether the ring has changed.
    fn meet(self: &Arc<Self>, caller: &Caller, envelope: &Envelope) {
        let Some(peer) = caller.node else { return };
        if !self.cluster.failure_detector.is_up(peer) {
            self.cluster.transport.heard_from(peer);
        }
        if envelope.epoch > self.epoch()
            && let Some(address) = caller.address
            && authorization::is_believed(&self.cluster, peer)
        {
            self.cluster.transport.meet(peer, address); // or nobody could be asked for the view that we miss
        }
        self.cluster.heard_epoch(peer, envelope.epoch);
    }

    /// Takes on a request of a client whose turn it is, if the node keeps up.
    fn take_on_and_serve(
        self: Arc<Self>,
        share: Option<Share>,
        caller: Caller,
        envelope: Envelope,
        request: Request,
        due: Due,
    ) -> Answer {
        match self.load_shedder.take_on(share, &*self.clock) {
            Ok(taken) => self.serve_client(taken, caller, envelope, request, due),
            Err(refusal) => Answer::Now(failed(refusal)),
        }
    }

    /// Coordinates a request of a client. Clients leave the planning to us, whatever view they have.
    fn serve_client(
        self: Arc<Self>,
        taken: Taken,
        caller: Caller,
        envelope: Envelope,
        request: Request,
        due: Due,
    ) -> Answer {
        let me = self.cluster.id;
        if envelope.left_ms == 0 {
            return Answer::Now(failed(too_late()));
        }
        match request {
            Request::Write(asked) => {
                let asked = permissions::of_user(&caller, asked);
                let key = asked.key.clone();
                self.about_key(envelope, me, &key, due, move |node, _, due| {
                    match node.may(&caller, Right::Write, due) {
                        Ok(()) => {
                            until_answered(taken, write(node.coordinator.clone(), asked, due))
                        }
                        Err(refusal) => Answer::Now(failed(refusal)),
                    }
                })
            }
            Request::StrongWrite(asked) => {
                let key = asked.write.key.clone();
                self.about_key(envelope, me, &key, due, move |node, _, due| {
                    match node.may(&caller, Right::Write, due) {
                        Ok(()) => until_answered(taken, async move {
                            strong::write::answer_to(&node.strong, asked, due).await
                        }),
                        Err(refusal) => Answer::Now(failed(refusal)),
                    }
                })
            }
            Request::Get(asked) => {
                let key = asked.key.clone();
                self.about_key(envelope, me, &key, due, move |node, _, due| {
                    match node.may(&caller, Right::Read, due) {
                        // who waits is no work
                        Ok(()) if let Some(than) = asked.newer_than => Answer::Later(Box::pin(
                            strong::watch::newer(node.strong.clone(), asked, than, due),
                        )),
                        Ok(()) if node.reads_in_place() => {
                            until_answered(taken, get(node.coordinator.clone(), asked, due)).begun()
                        }
                        Ok(()) => until_answered(taken, get(node.coordinator.clone(), asked, due)),
                        Err(refusal) => Answer::Now(failed(refusal)),
                    }
                })
            }
            Request::Many(asked) => until_answered(taken, async move {
                many(&self.coordinator, caller, asked, due, envelope.trace).await
            }),
            Request::Transact(asked) => {
                let first = asked.read().and_then(|parts| parts.into_iter().next());
                let key = first.map(|part| part.key).unwrap_or_default();
                self.about_key(envelope, me, &key, due, move |node, _, due| {
                    match node.may(&caller, Right::Write, due) {
                        Ok(()) => until_answered(taken, transact(node.strong.clone(), asked, due)),
                        Err(refusal) => Answer::Now(failed(refusal)),
                    }
                })
            }
            Request::List(asked) => match self.may(&caller, Right::Read, due) {
                Ok(()) => {
                    let reply = async move { list(&self.coordinator, &asked, due).await };
                    until_answered(taken, reply)
                }
                Err(refusal) => Answer::Now(failed(refusal)),
            },
            _ => unreachable!("clients ask for these"),
        }
    }

    /// Checks that the caller has a right to the bucket of the request.
    fn may(&self, caller: &Caller, right: Right, due: Due) -> Result<(), Failure> {
        permissions::may(&self.permissions, caller, right, due.bucket)
    }

    /// Whether a read begins without a task of its own. As a task it is in a queue of ours: there what is too much can be counted and
    /// refused, and another thread can take it.
    fn reads_in_place(&self) -> bool {
        short_paths::are_on() && !threads::are_several() && self.load_shedder.keeps_up()
    }

    /// Serves what is asked about a key: at once if this node knows the bucket, and as much of the ring as whoever has planned it;
    /// otherwise when it has caught up. `owner` is whose copy is spoken of.
    fn about_key(
        self: Arc<Self>,
        envelope: Envelope,
        owner: NodeId,
        key: &[u8],
        due: Due,
        serve: impl FnOnce(Arc<Self>, Envelope, Due) -> Answer + Send + 'static,
    ) -> Answer {
        if envelope.left_ms == 0 {
            return Answer::Now(failed(too_late()));
        }
        if self.replica.knows_enough(&envelope, owner, key) && !envelope.trace {
            return serve(self, envelope, due);
        }
        let is_unheard_of = self.replica.buckets.is_unheard_of(envelope.bucket);
        let is_behind = self.replica.is_behind(&envelope, owner, key);
        Answer::Later(Box::pin(async move {
            let tracing = envelope.trace.then(|| Tracing::begin(&self.traces, self.clock.now()));
            let traced = tracing.as_ref().map_or(Traced::No, Tracing::traced);
            let due = Due { traced, ..due };
            if is_unheard_of {
                buckets::gossip::learn(&self.replica, envelope.bucket, due.deadline).await;
            }
            if is_behind {
                fence::wait_for(&self.cluster, envelope.epoch, due.deadline).await;
            }
            if is_unheard_of || is_behind {
                self.traces.note(due, Deed::CaughtUp);
            }
            let reply = match serve(self, envelope, due) {
                Answer::Now(reply) => reply,
                Answer::Later(reply) => reply.await,
            };
            match tracing {
                Some(tracing) => tracing.end(reply),
                None => reply,
            }
        }))
    }

    /// The answer to a ping: what this node holds and knows, in a few numbers.
    fn pong(self: &Arc<Self>, caller: &Caller, envelope: &Envelope, ping: Ping) -> Reply {
        let sender = NodeId(ping.node);
        if caller.node == Some(sender) {
            self.cluster.starts.record(sender, ping.start);
            buckets::gossip::heard(&self.replica, sender, ping.buckets);
        }
        if self.replica.lifecycle.actor().is_none() {
            return failed(self.not_yet()); // so that nobody counts on us
        }
        let mut roots = Roots::default();
        if let Some(peer) = caller.node {
            self.repair.heard(peer, ping.roots, envelope.epoch);
            roots = self.repair.roots(peer);
        }
        Reply::Pong(Pong {
            node: self.cluster.id.0,
            start_id: self.replica.lifecycle.start_id(),
            fence: self.cluster.restart_fence.token(),
            round_floor: self.replica.steps.floor(),
            roots,
            wall_ms: self.clock.wall_ms(),
            buckets: self.replica.buckets.digest(),
        })
    }

    /// A message between voters goes to the membership log.
    fn hear_voter(&self, caller: &Caller, raft: Raft) -> Answer {
        let Some(peer) = caller.node else {
            let detail = "only voters speak of the log, and they say who they are";
            return refused(ErrorCode::NotPermitted, detail);
        };
        let heard = self.membership.log.hear(peer, raft.message);
        Answer::Later(Box::pin(async move {
            match heard.await {
                Ok(message) => Reply::Raft(RaftReply { message }),
                Err(why) => failed(Failure::refused(ErrorCode::Stopping, why)),
            }
        }))
    }

    /// The refusal of a node that does not serve yet.
    fn not_yet(&self) -> Failure {
        let detail =
            format!("{} is starting: {}", self.cluster.id, self.replica.lifecycle.rising());
        Failure { retry_after_ms: 1000, ..Failure::refused(ErrorCode::Rising, detail) }
    }

    /// Whether a member speaks of itself.
    fn is_about(&self, caller: &Caller, node: u32) -> bool {
        let node = NodeId(node);
        caller.node == Some(node) && node != self.cluster.id && self.view().member(node).is_some()
    }
}

fn refused(code: ErrorCode, detail: impl Into<String>) -> Answer {
    Answer::Now(failed(Failure::refused(code, detail)))
}

fn too_late() -> Failure {
    let detail = "the time of the request was over when it arrived";
    Failure::refused(ErrorCode::DeadlinePassed, detail)
}
