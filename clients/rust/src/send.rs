//! To whom a request is sent, and to whom next.
//!
//! Two owners that are connected are drawn at random, and the one with less to do for us is asked ([`crate::in_flight`]); if it
//! certainly has not seen the request, the next one gets it. What may have been seen is repeated elsewhere only if that is safe, a
//! read or a write that was not applied, and within a budget ([`crate::retries`]). If the cluster refuses most of what we ask
//! for, we ask for less ([`crate::throttle`]).

use std::time::Duration;

use atoll_antientropy::Kind;
use atoll_ring::{Epoch, NodeId, Token};
use atoll_transport::{CallError, tls::DIAL_LIMIT};
use atoll_wire::{Effect, Envelope, ErrorCode, FrameError, Lane, Reply, Request, Role};
use bytes::Bytes;
use tokio::time::Instant;

use crate::{Client, Options, RequestError, buckets::Bucket};

/// An answer, and how it came.
pub(crate) struct Answered {
    pub node: NodeId,
    /// Of that node's view.
    pub epoch: Epoch,
    pub reply: Reply,
    /// From the question to the answer.
    pub took: Duration,
}

impl Client {
    /// Asks about the cluster.
    pub(crate) async fn send(
        &self,
        key: &Bytes,
        request: &Request,
        options: &Options,
    ) -> Result<(NodeId, Reply), RequestError> {
        let about = Bucket::default_bucket(self.view().bucket_n());
        self.send_about(&about, key, request, options).await
    }

    pub(crate) async fn send_about(
        &self,
        bucket: &Bucket,
        key: &Bytes,
        request: &Request,
        options: &Options,
    ) -> Result<(NodeId, Reply), RequestError> {
        let answered = self.send_and_see(bucket, key, request, options).await?;
        Ok((answered.node, answered.reply))
    }

    /// The same, and more about the answer.
    ///
    /// A client that has just begun knows the first node that answered, and the others a moment later. If that one cannot do
    /// it and others may, they are waited for.
    pub(crate) async fn send_and_see(
        &self,
        bucket: &Bucket,
        key: &Bytes,
        request: &Request,
        options: &Options,
    ) -> Result<Answered, RequestError> {
        let (lane, _) = manner(request);
        if lane == Lane::Request && !options.insist && !self.throttle.may_send(&mut rand::rng()) {
            return Err(RequestError::HeldBack);
        }
        let began = Instant::now();
        let mut asked = Vec::new();
        let answer = self.send_to_those_up(bucket, key, request, options, &mut asked).await;
        let others_may = matches!(&answer, Err(RequestError::Failed(failure))
            if failure.effect == Effect::NotApplied && only_there(failure.code) && !is_ended(request));
        if !others_may || options.via.is_some() {
            return answer;
        }
        let mut late: Vec<NodeId> = self.view().members().iter().map(|member| member.id).collect();
        late.retain(|node| !asked.contains(node));
        let came = tokio::time::timeout(CONNECT_PATIENCE, self.peers.first_up(&late)).await;
        if came.is_ok_and(|came| !came.is_empty()) && self.retries.take() {
            let all = u64::from(options.timeout_ms(&bucket.definition().properties));
            let left = Duration::from_millis(all).saturating_sub(began.elapsed());
            if left.is_zero() {
                return answer; // nobody could do it in no time, and the refusal says more
            }
            let options = Options { timeout: Some(left), ..options.clone() };
            match self.send_to_those_up(bucket, key, request, &options, &mut asked).await {
                Err(RequestError::Unreachable { .. }) => {} // the refusal says more
                again => return again,
            }
        }
        answer
    }

    /// Asks one after the other of those that are connected, but nobody of `asked`, to which it adds them.
    async fn send_to_those_up(
        &self,
        bucket: &Bucket,
        key: &Bytes,
        request: &Request,
        options: &Options,
        asked: &mut Vec<NodeId>,
    ) -> Result<Answered, RequestError> {
        let timeout_ms = options.timeout_ms(&bucket.definition().properties);
        let mut deadline = Instant::now() + Duration::from_millis(u64::from(timeout_ms));
        let (lane, repeatable) = manner(request);
        let role = match (self.speaks_for, Role::Client.may_ask(request)) {
            (Some(_), _) => Role::Node,
            (None, true) => Role::Client,
            (None, false) => Role::Operator, // if our certificate does not say so, the answer will
        };
        let operation = options.operation.unwrap_or_else(rand::random);
        let view = self.view();
        if let Some(node) = options.via
            && view.member(node).is_none()
        {
            let members = view.members().iter().map(|member| member.id.to_string());
            let members = members.collect::<Vec<_>>().join(", ");
            return Err(RequestError::NoSuchNode { node: node.to_string(), members });
        }
        self.retries.begin();
        let mut tried = Vec::new();
        let mut refused = None;
        let mut candidates =
            self.candidates(bucket, key, request, options, &mut deadline, &mut tried).await;
        candidates.retain(|node| !asked.contains(node));
        for (index, node) in candidates.iter().copied().enumerate() {
            let left = deadline.saturating_duration_since(Instant::now());
            let envelope = Envelope {
                epoch: view.epoch(),
                left_ms: u32::try_from(left.as_millis()).unwrap_or(timeout_ms).max(1),
                operation,
                bucket: bucket.id,
                trace: options.trace,
                role,
            };
            let link = match self.peers.link(node) {
                Ok(link) => link,
                Err(error) => {
                    tried.push((node.to_string(), error.to_string()));
                    continue;
                }
            };
            asked.push(node);
            let sent = (lane != Lane::Bulk).then(|| self.in_flight.send(node));
            let since = Instant::now();
            let call = link.call(lane, &envelope, request);
            tokio::pin!(call);
            let last = index + 1 == candidates.len();
            // a silent coordinator of a read may not use up the time of the next one
            let may_repeat = repeatable && !last && self.retries.any();
            let patience = if may_repeat { left / 2 } else { left + GRACE };
            let mut answer = tokio::time::timeout(patience, &mut call).await;
            if answer.is_err() && may_repeat {
                self.suspect(node);
                if self.retries.take() {
                    tried.push((node.to_string(), "no answer".into()));
                    continue;
                }
                // others were silent too, and what was saved up is spent: it may still answer
                answer = tokio::time::timeout(left - patience + GRACE, &mut call).await;
            }
            if let (Ok(Ok(_)), Some(sent)) = (&answer, sent) {
                sent.answered();
            }
            match answer {
                Err(_) => {
                    self.suspect(node);
                    return Err(RequestError::TimedOut { node: node.to_string(), ms: timeout_ms });
                }
                Ok(Ok((epoch, reply))) => {
                    let took = since.elapsed();
                    self.catch_up(&link, epoch).await;
                    let taken_on = !is_overloaded(&reply);
                    if lane == Lane::Request {
                        self.throttle.answered(taken_on);
                    }
                    let failure = match reply {
                        Reply::Failed(failure) => failure,
                        reply => return Ok(Answered { node, epoch, reply, took }),
                    };
                    if refuses_all(failure.code) {
                        self.suspect(node); // it refuses at once, so it would always have the least to do
                    }
                    let wait = Duration::from_millis(u64::from(failure.retry_after_ms));
                    if !taken_on {
                        self.in_flight.refused(node, wait);
                    }
                    let is_undone = failure.effect == Effect::NotApplied && !is_ended(request);
                    let safe = repeatable || is_undone;
                    if last || !safe || !only_there(failure.code) || !self.retries.take() {
                        return Err(RequestError::Failed(failure));
                    }
                    tokio::time::sleep_until(deadline.min(Instant::now() + wait)).await;
                    refused = Some(RequestError::Failed(failure));
                }
                // no other node would take it either
                Ok(Err(CallError::Unsendable(FrameError::TooLong { length, cap }))) => {
                    let why =
                        format!("a request has at most {cap} bytes, this one {length}; split it");
                    return Err(RequestError::Limit(why));
                }
                Ok(Err(error)) if error.not_sent() || (repeatable && self.retries.take()) => {
                    tried.push((node.to_string(), error.to_string()));
                }
                Ok(Err(error)) => {
                    let reason = match error {
                        CallError::Lost(reason) => reason,
                        other => other.to_string(),
                    };
                    return Err(RequestError::Lost { node: node.to_string(), reason });
                }
            }
        }
        Err(refused.unwrap_or(RequestError::Unreachable { tried }))
    }

    /// Whether any node is connected. A client that has just begun has dialled all of them and heard of none.
    fn has_begun(&self) -> bool {
        let members: Vec<NodeId> = self.view().members().iter().map(|member| member.id).collect();
        !self.peers.up(&members).is_empty()
    }

    /// Who may coordinate: the one that was named; else the key's owners as they are drawn, or in their order, then everybody else.
    async fn candidates(
        &self,
        bucket: &Bucket,
        key: &Bytes,
        request: &Request,
        options: &Options,
        deadline: &mut Instant,
        tried: &mut Vec<(String, String)>,
    ) -> Vec<NodeId> {
        let view = self.view();
        let (mut first, mut rest) = match options.via {
            Some(node) => (vec![node], Vec::new()),
            None => {
                let owners = view.owners(view.partition(Token::of(&bucket.id.0, key)));
                let owners = owners.first(bucket.definition().n).all();
                let others = view.members().iter().map(|member| member.id);
                let others = others.filter(|node| !owners.contains(node)).collect();
                (owners, others)
            }
        };
        let all: Vec<NodeId> = first.iter().chain(&rest).copied().collect();
        if self.peers.up(&first).is_empty() {
            let now = Instant::now();
            let left = *deadline - now;
            let has_begun = self.has_begun();
            // who is known to be away is not waited for; of the others all may have a crowd before their doors
            let patience = match has_begun || options.via.is_some() {
                true => CONNECT_PATIENCE,
                false => DIAL_LIMIT + GRACE, // by then each has let us in, has failed, or is busy
            };
            let wait = now + left.max(patience);
            // others can hand it on; they must not be left without time for that
            let first_alone = if rest.is_empty() { wait } else { now + left / 4 };
            let _ = tokio::time::timeout_at(first_alone, self.peers.first_up(&first)).await;
            if self.peers.up(&first).is_empty() {
                let _ = tokio::time::timeout_at(wait, self.peers.first_up(&all)).await;
            }
            if !has_begun {
                *deadline = Instant::now() + left; // the way to the first node is no part of the request
            }
        }
        first = self.peers.up(&first);
        rest = self.peers.up(&rest);
        for node in all.iter().filter(|node| !first.contains(node) && !rest.contains(node)) {
            if let Err(error) = self.peers.link(*node) {
                tried.push((node.to_string(), error.to_string()));
            }
        }
        // a strong key is changed by the first of its owners that can: any other one would only hand it on
        let changes =
            matches!(request, Request::Write(_) | Request::StrongWrite(_) | Request::Transact(_));
        let has_home = bucket.definition().kind == Kind::Strong && changes;
        // increments that one node coordinates return different sums
        let returns = matches!(request, Request::Write(write) if write.returning);
        if !has_home && !returns {
            self.in_flight.draw(&mut first, &mut rand::rng());
        }
        self.in_flight.draw(&mut rest, &mut rand::rng());
        first.append(&mut rest);
        first.sort_by_key(|node| self.is_suspect(*node)); // stable; a suspect comes last even if it is an owner
        first
    }
}

/// On which lane a request travels, and whether it may be repeated though it may have been carried out.
fn manner(request: &Request) -> (Lane, bool) {
    match request {
        // a node that waits for something newer is silent for long: that is no reason to ask another, and holds up nobody else
        Request::Get(get) if get.newer_than.is_some() => (Lane::Bulk, false),
        Request::Get(_) | Request::List(_) | Request::Explain(_) => (Lane::Request, true),
        Request::Write(_) | Request::StrongWrite(_) | Request::Many(_) | Request::Transact(_) => {
            (Lane::Request, false)
        }
        Request::Hello(_)
        | Request::Ping(_)
        | Request::View(_)
        | Request::Status(_)
        | Request::RepairStatus(_)
        | Request::RepairRun(_)
        | Request::Dump(_)
        | Request::Faults(_)
        | Request::Backup(_)
        | Request::Replicate(_)
        | Request::Fetch(_)
        | Request::Recall(_)
        | Request::CompareRoots(_)
        | Request::Compare(_)
        | Request::Entries(_)
        | Request::Moves(_)
        | Request::Legs(_)
        | Request::BucketChange(_)
        | Request::Buckets(_)
        | Request::Copy(_)
        | Request::Covered(_)
        | Request::Collect(_)
        | Request::Remains(_)
        | Request::Batch(_)
        | Request::Scan(_) => (Lane::Control, true),
        Request::Propose(_) | Request::Raft(_) => (Lane::Control, false),
    }
}

/// Whether nothing can come of it any more once it was refused: a transaction that was given up stays so, and its client begins another one.
fn is_ended(request: &Request) -> bool {
    matches!(request, Request::Transact(_))
}

fn is_overloaded(reply: &Reply) -> bool {
    matches!(reply, Reply::Failed(failure) if failure.code == ErrorCode::Overloaded)
}

/// Whether the next request would most likely meet the same: the node does not serve, or the others are out of its reach.
fn refuses_all(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::Rising
            | ErrorCode::Stopping
            | ErrorCode::ReadQuorumNotMet
            | ErrorCode::WriteQuorumNotMet
    )
}

/// Whether a failure is one of the node that was asked, so that another may do better. A quorum that one node does not reach may
/// be there for the next, if the links between the nodes are cut.
pub(crate) fn only_there(code: ErrorCode) -> bool {
    match code {
        ErrorCode::NoOwnerReachable
        | ErrorCode::Overloaded
        | ErrorCode::StaleView
        | ErrorCode::Rising
        | ErrorCode::Removed
        | ErrorCode::Corrupt
        | ErrorCode::ReadOnly
        | ErrorCode::ClockOff
        | ErrorCode::SessionNotSatisfied
        | ErrorCode::ReadQuorumNotMet
        | ErrorCode::WriteQuorumNotMet
        | ErrorCode::Stopping => true,
        ErrorCode::BadQuorum
        | ErrorCode::KeyLength
        | ErrorCode::ValueTooLarge
        | ErrorCode::ContextMalformed
        | ErrorCode::ContextOtherKey
        | ErrorCode::ContextOtherCluster
        | ErrorCode::ContextNeeded
        | ErrorCode::UnknownBucket
        | ErrorCode::NotPermitted
        | ErrorCode::Malformed
        | ErrorCode::OtherCluster
        | ErrorCode::TooManySiblings
        | ErrorCode::WrongKind
        | ErrorCode::BadOperation
        | ErrorCode::TooManyElements
        | ErrorCode::TooManySessions
        | ErrorCode::CounterOverflow
        | ErrorCode::KeepsItsValue
        | ErrorCode::NothingThere
        | ErrorCode::BadPage
        | ErrorCode::FaultsNotAllowed
        | ErrorCode::BadFaults
        | ErrorCode::BadGrant
        | ErrorCode::BadBucket
        | ErrorCode::BucketExists
        | ErrorCode::BucketDropped
        | ErrorCode::TooManyBuckets
        | ErrorCode::ConditionNotMet
        | ErrorCode::NotANumber
        | ErrorCode::TokenTooOld
        | ErrorCode::PositionLost
        | ErrorCode::PositionTrimmed
        | ErrorCode::TransactionAborted
        | ErrorCode::OutcomeForgotten
        | ErrorCode::DeadlinePassed
        | ErrorCode::HintsFull
        | ErrorCode::RingRejected
        | ErrorCode::RingFrozen
        | ErrorCode::Internal => false,
    }
}

/// How much longer than the request's own time we wait for its coordinator to say how far it came.
const GRACE: Duration = Duration::from_millis(250);

/// How long a connection may take even if the request wants to be faster.
const CONNECT_PATIENCE: Duration = Duration::from_secs(1);
