//! Which part of the node a request goes to, and which requests are refused before anything is done.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use atoll_ring::{ClusterId, Epoch, NodeId, Partition, Token};
use atoll_transport::{Answer, Caller, Handler, Holder};
use atoll_wire::{
    Access, BucketChange, BucketId, Change as ChangeOfBuckets, Deed, Envelope, ErrorCode, Failure,
    Ping, Pong, Raft, RaftReply, Reply, Request, Right, Role, Roots, ViewReply,
    limits::TIMEOUT_MS_MAX,
};
use futures_util::FutureExt as _;
use tokio::{sync::watch, time::Instant};

use super::Node;
use crate::{
    audit, backup, collection,
    coordinate::{
        explain::explain,
        fair_share::{Share, Turn},
        get::get,
        list::{list, scan},
        load_shedding::Taken,
        many::many,
        trace::{Traced, Tracing},
        write::write,
    },
    membership::{
        self,
        authorization::{self, Verdict},
        catch_up, permissions, startup,
    },
    rebalance,
    repair::{self, dump},
    replica::{self, buckets, fence},
    strong,
    testing::{faults, short_paths},
    threads::{self, Scope},
};

/// Until when an answer is of use, and what it belongs to.
#[derive(Clone, Copy)]
pub(crate) struct Due {
    pub(crate) deadline: Instant,
    pub(crate) operation: u128,
    pub(crate) bucket: BucketId,
    /// Whether its steps are noted.
    pub(crate) traced: Traced,
}

impl Handler for Node {
    fn node(&self) -> NodeId {
        self.id
    }

    fn cluster(&self) -> ClusterId {
        self.view().cluster()
    }

    fn epoch(&self) -> Epoch {
        self.view().epoch()
    }

    fn access(&self) -> watch::Receiver<Arc<Access>> {
        self.buckets.access().subscribe()
    }

    fn turned_away(&self, who: &Holder, from: SocketAddr, why: &str) {
        tracing::debug!(who = who.name, %from, why, "turned away");
        if let Some(log) = self.audit() {
            log.refused(who, Some(from), "connect", why);
        }
    }

    fn handle(self: Arc<Self>, caller: Caller, envelope: Envelope, request: Request) -> Answer {
        let scope = self.scope_of_request(envelope.bucket, &request);
        let answer = scope.run(|| {
            self.meet(&caller, &envelope);
            match self.audit() {
                None => self.judge(caller, envelope, request),
                Some(_) => self.judge_and_note(caller, envelope, request),
            }
        });
        match answer {
            Answer::Now(_) => answer,
            Answer::Later(reply) => Answer::Later(Box::pin(scope.around(reply))),
        }
    }
}

impl Node {
    /// What the steps of a request need to themselves.
    pub(crate) fn scope_of_request(&self, bucket: BucketId, request: &Request) -> Scope {
        match request {
            Request::Get(asked) => self.scope_of(bucket, &asked.key),
            Request::Write(asked) => self.scope_of(bucket, &asked.key),
            Request::StrongWrite(asked) => self.scope_of(bucket, &asked.write.key),
            Request::Fetch(asked) => self.scope_of(bucket, &asked.key),
            Request::Replicate(asked) => self.scope_of(bucket, &asked.key),
            // each of their keys enters its own
            Request::Batch(_) | Request::Many(_) | Request::Transact(_) => Scope::Shared,
            // they change nothing, and anybody may ask at any rate
            Request::View(_) | Request::Status(_) | Request::Legs(_) => Scope::Shared,
            _ => Scope::Node,
        }
    }

    fn judge(self: Arc<Self>, caller: Caller, envelope: Envelope, request: Request) -> Answer {
        match authorization::judge(&self, &caller, &envelope, &request) {
            Verdict::Served => self.serve(caller, envelope, request),
            Verdict::Refused(failure) => {
                let kind = format!("{:?}", request.kind()).to_lowercase();
                self.note_refused(&caller, &kind, &failure);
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
        let Some(deed) = audit::deed(&self, &envelope, &request) else {
            return self.judge(caller, envelope, request);
        };
        let (who, from, node) = (caller.holder.clone(), caller.address, self.clone());
        let note = move |reply: &Reply| {
            if let Some(log) = node.audit() {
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
        catch_up::reached(&self, envelope.epoch, deadline).await;
        let left = deadline.saturating_duration_since(self.clock.now());
        envelope.left_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
        let answer = match authorization::judge(&self, &caller, &envelope, &request) {
            Verdict::Served => self.serve(caller, envelope, request),
            Verdict::Refused(failure) => {
                let kind = format!("{:?}", request.kind()).to_lowercase();
                self.note_refused(&caller, &kind, &failure);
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
        let (now, due) = (self.clock.now(), self.due(&envelope));
        let at_any_time = is_answered_at_any_time(&request);
        if !at_any_time && self.actor().is_none() {
            return Answer::Now(failed(self.not_yet()));
        }
        // what nodes ask for themselves has no number, and whoever watches the ring or asks how we are wants nothing served
        if envelope.operation != 0
            && !at_any_time
            && !matches!(request, Request::Backup(_) | Request::Remains(_))
        {
            self.repair.served(now);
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
                let turn = match self.fair_shares().ask(caller.holder.id, keeps_up, now) {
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
                let owner = asked.hint_for.map_or(self.id, NodeId);
                let key = asked.key.clone();
                self.about_key(envelope, owner, &key, due, move |node, envelope, due| {
                    Answer::Later(Box::pin(replica::replicate(node, envelope, asked, due)))
                })
            }
            Request::Fetch(asked) => {
                let key = asked.key.clone();
                self.clone().about_key(envelope, self.id, &key, due, move |node, envelope, due| {
                    replica::fetch(&node, caller.node, &envelope, &asked, due)
                })
            }
            Request::Batch(asked) => replica::batch::answer(self, caller.node, &asked),
            Request::Scan(asked) => Answer::Now(scan(&self, &envelope, &asked)),
            // questions
            Request::Explain(asked) => {
                let key = asked.key.clone();
                self.clone().about_key(envelope, self.id, &key, due, move |node, _, due| {
                    match permissions::may(&node, &caller, Right::Read, due.bucket) {
                        Ok(()) => Answer::Now(explain(&node, &asked, due)),
                        Err(refusal) => Answer::Now(failed(refusal)),
                    }
                })
            }
            // nobody shall take a node for ready whose process is about to end
            Request::Status(_) => Answer::Now(match self.disk.takes_writes() {
                Ok(()) => Reply::Status(Box::new(self.status())),
                Err(error) => failed(replica::stopping(&error)),
            }),
            Request::Legs(_) => Answer::Now(Reply::Legs(self.peer_latencies.report())),
            // what keeps the cluster together
            Request::Hello(_) => {
                refused(ErrorCode::Malformed, "a hello begins a lane, nothing else")
            }
            Request::Ping(ping) => Answer::Now(self.pong(&caller, &envelope, ping)),
            Request::Recall(asked) if self.is_about(&caller, asked.node) => {
                startup::answer(self, asked)
            }
            Request::Recall(_) => {
                refused(ErrorCode::NotPermitted, "members ask for themselves only")
            }
            Request::View(query) => {
                let update = catch_up::update(&self, Epoch(query.have));
                let view = postcard::to_stdvec(&update).expect("a view is plain data");
                Answer::Now(Reply::View(ViewReply { view: view.into() }))
            }
            Request::Propose(proposal) => {
                Answer::Later(Box::pin(membership::propose(self, caller, proposal)))
            }
            Request::Raft(raft) => self.hear_voter(&caller, raft),
            Request::Buckets(query) => Answer::Now(buckets::answer::all(&self, &query, &caller)),
            Request::BucketChange(asked) => {
                Answer::Later(Box::pin(buckets::answer::change(self, caller, asked, due.deadline)))
            }
            // partitions that move
            // the reply's epoch is read after this step, and would vouch for a report of the view before
            Request::Moves(_) if envelope.role == Role::Node && envelope.epoch > self.epoch() => {
                refused(ErrorCode::StaleView, "this node has not heard of that view yet")
            }
            Request::Moves(_) => Answer::Now(Reply::Moves(rebalance::report(&self))),
            Request::Copy(copy) => rebalance::send_page(&self, caller, &copy),
            Request::Covered(asked) => rebalance::covers(&self, caller, &asked),
            // anti-entropy
            Request::CompareRoots(_) | Request::Compare(_) | Request::Entries(_) => {
                Answer::Now(repair::answer::answer(&self, caller, &envelope, &request))
            }
            Request::Collect(asked) => {
                Answer::Later(Box::pin(collection::member::answer(self, envelope.epoch, asked)))
            }
            // what operators ask for
            Request::Remains(asked) => {
                Answer::Now(collection::remains::answer(&self, envelope.bucket, &asked))
            }
            Request::Faults(asked) => Answer::Now(faults::answer(&self, &asked)),
            Request::Backup(asked) => Answer::Later(Box::pin(backup::answer(self, asked))),
            Request::Dump(asked) => Answer::Now(dump::dump(&self, &asked)),
            Request::RepairStatus(_) => Answer::Now(Reply::RepairStatus(self.repair.report(&self))),
            Request::RepairRun(run) => {
                if run.accept_loss {
                    let all = self.view().partitions().all();
                    let named = |at: &Partition| run.partition.is_none_or(|only| at.0 == only);
                    tracing::warn!(partition = ?run.partition, "what is left is accepted as all there is");
                    all.filter(named).for_each(|partition| self.doubt.accept(partition));
                }
                Answer::Now(Reply::RepairRun(self.repair.run(run.partition.map(Partition))))
            }
        }
    }
}

fn time_left(envelope: &Envelope) -> Duration {
    Duration::from_millis(u64::from(envelope.left_ms.min(TIMEOUT_MS_MAX)))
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
        if !self.failure_detector.is_up(peer) {
            self.transport.heard_from(peer);
        }
        if envelope.epoch > self.epoch()
            && let Some(address) = caller.address
            && authorization::is_believed(self, peer)
        {
            self.transport.meet(peer, address); // or nobody could be asked for the view that we miss
        }
        self.heard_epoch(peer, envelope.epoch);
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
        match self.take_on(share, self.clock.now()) {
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
        if envelope.left_ms == 0 {
            return Answer::Now(failed(too_late()));
        }
        match request {
            Request::Write(asked) => {
                let asked = permissions::of_user(&caller, asked);
                let key = asked.key.clone();
                self.clone().about_key(envelope, self.id, &key, due, move |node, _, due| {
                    match permissions::may(&node, &caller, Right::Write, due.bucket) {
                        Ok(()) => until_answered(taken, write(node, asked, due)),
                        Err(refusal) => Answer::Now(failed(refusal)),
                    }
                })
            }
            Request::StrongWrite(asked) => {
                let key = asked.write.key.clone();
                self.clone().about_key(envelope, self.id, &key, due, move |node, _, due| {
                    match permissions::may(&node, &caller, Right::Write, due.bucket) {
                        Ok(()) => until_answered(taken, strong::write::answer_to(node, asked, due)),
                        Err(refusal) => Answer::Now(failed(refusal)),
                    }
                })
            }
            Request::Get(asked) => {
                let key = asked.key.clone();
                self.clone().about_key(envelope, self.id, &key, due, move |node, _, due| {
                    match permissions::may(&node, &caller, Right::Read, due.bucket) {
                        // who waits is no work
                        Ok(()) if let Some(than) = asked.newer_than => {
                            Answer::Later(Box::pin(strong::watch::newer(node, asked, than, due)))
                        }
                        Ok(()) if node.reads_in_place() => {
                            until_answered(taken, get(node, asked, due)).begun()
                        }
                        Ok(()) => until_answered(taken, get(node, asked, due)),
                        Err(refusal) => Answer::Now(failed(refusal)),
                    }
                })
            }
            Request::Many(asked) => {
                until_answered(taken, many(self, caller, asked, due, envelope.trace))
            }
            Request::Transact(asked) => {
                let first = asked.read().and_then(|parts| parts.into_iter().next());
                let key = first.map(|part| part.key).unwrap_or_default();
                self.clone().about_key(envelope, self.id, &key, due, move |node, _, due| {
                    match permissions::may(&node, &caller, Right::Write, due.bucket) {
                        Ok(()) => {
                            until_answered(taken, strong::transact::transact(node, asked, due))
                        }
                        Err(refusal) => Answer::Now(failed(refusal)),
                    }
                })
            }
            Request::List(asked) => {
                match permissions::may(&self, &caller, Right::Read, due.bucket) {
                    Ok(()) => until_answered(taken, list(self, asked, due)),
                    Err(refusal) => Answer::Now(failed(refusal)),
                }
            }
            _ => unreachable!("clients ask for these"),
        }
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
        if self.knows_enough(&envelope, owner, key) && !envelope.trace {
            return serve(self, envelope, due);
        }
        let is_unheard_of = self.buckets.is_unheard_of(envelope.bucket);
        let is_behind = self.is_behind(&envelope, owner, key);
        Answer::Later(Box::pin(async move {
            let tracing = envelope.trace.then(|| Tracing::begin(&self, self.clock.now()));
            let traced = tracing.as_ref().map_or(Traced::No, Tracing::traced);
            let due = Due { traced, ..due };
            if is_unheard_of {
                buckets::gossip::learn(&self, envelope.bucket, due.deadline).await;
            }
            if is_behind {
                fence::wait_for(&self, envelope.epoch, due.deadline).await;
            }
            if is_unheard_of || is_behind {
                self.note(due, Deed::CaughtUp);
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

    /// Whether this node knows the bucket, and as much of the ring as whoever has planned a request about a key.
    pub(crate) fn knows_enough(&self, envelope: &Envelope, owner: NodeId, key: &[u8]) -> bool {
        !self.buckets.is_unheard_of(envelope.bucket) && !self.is_behind(envelope, owner, key)
    }

    /// Until when an answer to this is of use.
    pub(crate) fn due(&self, envelope: &Envelope) -> Due {
        Due {
            deadline: self.clock.now() + time_left(envelope),
            operation: envelope.operation,
            bucket: envelope.bucket,
            traced: Traced::No,
        }
    }

    /// The answer to a ping: what this node holds and knows, in a few numbers.
    fn pong(self: &Arc<Self>, caller: &Caller, envelope: &Envelope, ping: Ping) -> Reply {
        let sender = NodeId(ping.node);
        if caller.node == Some(sender) {
            self.peer_commits.heard(sender, ping.commit);
            buckets::gossip::heard(self, sender, ping.buckets);
        }
        if self.actor().is_none() {
            return failed(self.not_yet()); // so that nobody counts on us
        }
        let mut roots = Roots::default();
        if let Some(peer) = caller.node {
            self.repair.heard(self, peer, ping.roots, envelope.epoch);
            roots = self.repair.roots(self, peer);
        }
        Reply::Pong(Pong {
            node: self.id.0,
            start_id: self.start_id(),
            commit: self.peer_commits.to_tell(sender),
            roots,
            wall_ms: self.clock.wall_ms(),
            buckets: self.buckets.digest(),
        })
    }

    /// A message between voters goes to the membership log.
    fn hear_voter(&self, caller: &Caller, raft: Raft) -> Answer {
        let Some(peer) = caller.node else {
            let detail = "only voters speak of the log, and they say who they are";
            return refused(ErrorCode::NotPermitted, detail);
        };
        let heard = self.log.hear(peer, raft.message);
        Answer::Later(Box::pin(async move {
            match heard.await {
                Ok(message) => Reply::Raft(RaftReply { message }),
                Err(why) => failed(Failure::refused(ErrorCode::Stopping, why)),
            }
        }))
    }

    /// The refusal of a node that does not serve yet.
    fn not_yet(&self) -> Failure {
        let detail = format!("{} is starting: {}", self.id, self.rising());
        Failure { retry_after_ms: 1000, ..Failure::refused(ErrorCode::Rising, detail) }
    }

    /// Whether a member speaks of itself.
    fn is_about(&self, caller: &Caller, node: u32) -> bool {
        let node = NodeId(node);
        caller.node == Some(node) && node != self.id && self.view().member(node).is_some()
    }

    /// Whether another node has planned with a view that may know more of this key: one that is newer than ours, when as far
    /// as we know we do not own the key, or whoever we shall stand in for does not. An owner need not know the newest view to
    /// give or take a state, but for one of a strong key.
    fn is_behind(&self, envelope: &Envelope, owner: NodeId, key: &[u8]) -> bool {
        let (view, bucket) = (self.view(), envelope.bucket);
        envelope.role == Role::Node && envelope.epoch > view.epoch() && {
            let partition = view.partition(Token::of(&bucket.0, key));
            strong::is_strong(self, bucket) || !fence::keeps_as(self, owner, partition, bucket)
        }
    }
}

fn refused(code: ErrorCode, detail: impl Into<String>) -> Answer {
    Answer::Now(failed(Failure::refused(code, detail)))
}

fn too_late() -> Failure {
    let detail = "the time of the request was over when it arrived";
    Failure::refused(ErrorCode::DeadlinePassed, detail)
}

/// A failure as a reply.
pub(crate) fn failed(failure: Failure) -> Reply {
    Reply::Failed(Box::new(failure))
}
