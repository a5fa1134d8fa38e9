//! A change of a strong key, from the node that was asked to the answer.
//!
//! The first owner that can be reached is the home, for every node that sees the same; the others hand on what they are asked. That is
//! no rule that anything rests on: two homes of a key disturb each other and do no harm.
//!
//! A request has an id, and counts once however often it is sent and to whom. So whoever has no answer asks the next owner. *Not applied* is
//! said only of what was given to nobody else before: of a request that was [tried](atoll_wire::Write::tried) nobody can know.
//!
//! The steps of a transaction go the same way ([`transact`]).

use std::{sync::Arc, time::Duration};

use atoll_antientropy::{Increment, Operation, Refused};
use atoll_paxos::{
    Change, Condition, LockNumber, Outcome as Came, Phase, Request as Wish, Unanswerable,
};
use atoll_ring::NodeId;
use atoll_wire::{
    Agreement, Deed, Effect, ErrorCode, Failure, Lane, Receipt, Reply, Request, Stored,
    StrongWrite, ViewQuery, Write,
};
use bytes::Bytes;

use super::{
    Strong, check_levels,
    home::{self, Decided},
    transact,
};
use crate::{
    cluster::Cluster,
    mutation::{self, Mutation},
    replica::{
        LocalReplica, fence,
        place::{Place, check_value},
        strong::{is_strong, steps::Steps},
    },
    request::{Due, HOP_LIMIT, SILENCE_SHARE, failed},
};

/// How often a request is handed on. The second time is for a home that has just found out that it cannot be one.
const HOPS_MAX: u8 = 2;

/// How often the owners are gone through.
const TURNS_MAX: usize = 4;

/// Answers whoever wants to change a strong key.
pub(crate) async fn answer_to(strong: &Arc<Strong>, request: StrongWrite, due: Due) -> Reply {
    let began = strong.clock.now();
    let outcome = match is_strong(&strong.replica, due.bucket) {
        true => write(strong, request, due).await,
        false => {
            let detail = "only keys of strong buckets remember the token of a lock";
            Err(Failure::refused(ErrorCode::WrongKind, detail))
        }
    };
    match outcome {
        Ok(reply) => {
            strong.request_stats.wrote(strong.clock.now() - began);
            reply
        }
        Err(failure) => {
            strong.request_stats.missed(&failure);
            failed(failure)
        }
    }
}

/// Changes a strong key, or takes a step of a transaction there.
pub(super) async fn write(
    strong: &Arc<Strong>,
    mut request: StrongWrite,
    due: Due,
) -> Result<Reply, Failure> {
    let place = Place::of(&strong.replica, due.bucket, request.write.key.clone())?;
    let wish = wish(&strong.replica, &place, &request, due)?;
    let hops = request.write.hops.saturating_add(1);
    request.write.hops = hops;
    let mut last = None;
    for _ in 0..TURNS_MAX {
        let place = place.anew(&strong.cluster);
        strong.traces.note(due, Deed::Planned);
        for owner in order(&strong.replica, &place, hops) {
            let tried = &mut request.write.tried;
            let failure = match owner == strong.cluster.id {
                true => match here(strong, &place, &wish, tried, due).await {
                    Ok(decided) => return answer(strong, &wish, decided, *tried),
                    Err(failure) => failure,
                },
                false => {
                    match Box::pin(hand_over(&strong.replica, owner, &place, &request, due)).await {
                        Ok(reply) => return Ok(reply),
                        Err(failure) => failure,
                    }
                }
            };
            let tried = &mut request.write.tried;
            if !goes_on(&failure) {
                return Err(as_tried(failure, *tried));
            }
            *tried |= failure.effect != Effect::NotApplied;
            last = Some(failure);
        }
        let is_changed = place.is_stale(&strong.cluster);
        if strong.clock.now() >= due.deadline || !(is_changed || request.write.tried) {
            break;
        }
    }
    let failure = last.unwrap_or_else(|| {
        let me = strong.cluster.id;
        if strong.replica.quarantine.covers(&place.row) {
            let detail = format!("the key is damaged on {me}, and no other owner can change it");
            return Failure::refused(ErrorCode::Corrupt, detail);
        }
        let detail = format!("no owner of the key can be reached from {me}");
        Failure::refused(ErrorCode::NoOwnerReachable, detail)
    });
    Err(as_tried(failure, request.write.tried))
}

/// Does it as the key's home, when no transaction holds the key any more.
async fn here(
    strong: &Arc<Strong>,
    place: &Place,
    wish: &Wish,
    tried: &mut bool,
    due: Due,
) -> Result<Decided, Failure> {
    loop {
        let decided = home::decide(strong, place, Some(wish.clone()), due).await?;
        *tried |= decided.was_sent;
        match decided.came {
            Some(Err(Unanswerable::Held(holder))) => {
                Box::pin(transact::wait_for(strong, place, holder, wish, due)).await?;
            }
            Some(Err(Unanswerable::Crowded)) => {
                Box::pin(transact::tell_others(strong, place, due)).await?
            }
            Some(Ok(came))
                if came.is_done()
                    && let Phase::Commit { others } = &wish.phase
                    && !others.is_empty() =>
            {
                transact::committed(strong, place, wish, came.revision(), others);
                return Ok(decided);
            }
            _ => return Ok(decided),
        }
    }
}

/// What somebody wants, as the owners are told it.
fn wish(
    replica: &LocalReplica,
    place: &Place,
    request: &StrongWrite,
    due: Due,
) -> Result<Wish, Failure> {
    let StrongWrite { token, phase, since, write } = request;
    let token = if mutation::is_on(Mutation::IgnoreToken) { 0 } else { *token };
    let condition = write.condition;
    check_levels(&write.quorum)?;
    if write.ttl_ms.is_some_and(|ttl| ttl != Write::FOR_EVER) {
        let detail = "values of a strong bucket do not expire: a clock would decide; delete them, on condition of their revision";
        return Err(Failure::refused(ErrorCode::BadOperation, detail));
    }
    let change = change(place, &write.operation)?;
    if matches!(phase, Phase::Place { .. } | Phase::Commit { .. }) {
        replica.takes_change(false)?;
    }
    if *phase != Phase::Alone {
        let phase = phase.clone();
        return Ok(Wish { id: due.operation, since: *since, condition, token, change, phase });
    }
    replica.takes_change(matches!(change, Change::Delete))?;
    let since = match mutation::is_on(Mutation::RaiseSince) && !write.tried {
        true => replica.steps.heard(),
        false => Steps::of_token(&replica.cluster, write.context.clone())?,
    };
    let id = Wish::id(due.operation, condition, token, &change);
    Ok(Wish { token, ..Wish::new(id, since, condition, change) })
}

/// What an operation does to a strong key.
pub(super) fn change(place: &Place, operation: &Bytes) -> Result<Change, Failure> {
    if operation.is_empty() {
        return Ok(Change::Keep);
    }
    let operation = Operation::decode(operation).map_err(|error| {
        Failure::refused(ErrorCode::BadOperation, format!("the operation cannot be read: {error}"))
    })?;
    Ok(match operation {
        Operation::Put { value, .. } => {
            check_value(&value, place)?;
            Change::Put(value)
        }
        Operation::Clear => Change::Delete,
        Operation::Increment(Increment::Once(by)) => Change::Add(by),
        _ => {
            let detail =
                "a strong key is put, deleted, or counted; the bucket holds no other kind of value";
            return Err(Failure::refused(ErrorCode::WrongKind, detail));
        }
    })
}

/// Whom to ask, one after the other: the owners in their order, as far as they are up, and those that owe answers last. Whoever was handed a request does it itself if it can.
fn order(replica: &LocalReplica, place: &Place, hops: u8) -> Vec<NodeId> {
    let me = replica.cluster.id;
    let mut owners = place.owners(place.bucket_n()).all();
    owners.retain(|owner| *owner == me || !replica.cluster.failure_detector.is_down(*owner));
    let is_fit = owners.contains(&me) && home::fitness(replica, place).is_ok();
    owners.sort_by_key(|owner| replica.cluster.failure_detector.rank(*owner).0); // stable: the silent last
    if !is_fit {
        owners.retain(|owner| *owner != me);
    } else if hops > 1 {
        owners.sort_by_key(|owner| *owner != me); // stable
    }
    if hops > HOPS_MAX {
        owners.retain(|owner| *owner == me);
    }
    owners
}

/// Whether the next owner is asked after this.
fn goes_on(failure: &Failure) -> bool {
    matches!(
        failure.code,
        ErrorCode::StaleView
            | ErrorCode::ReadOnly
            | ErrorCode::Stopping
            | ErrorCode::Rising
            | ErrorCode::Overloaded
            | ErrorCode::Corrupt
            | ErrorCode::NoOwnerReachable
    )
}

/// A refusal of something that may have been done before says nothing, unless the key itself has decided.
fn as_tried(failure: Failure, tried: bool) -> Failure {
    match failure.effect {
        _ if failure.code.is_outcome() => failure,
        Effect::NotApplied if tried => Failure { effect: Effect::Unknown, ..failure },
        _ => failure,
    }
}

/// Asks another node to be the home.
async fn hand_over(
    replica: &LocalReplica,
    to: NodeId,
    place: &Place,
    request: &StrongWrite,
    due: Due,
) -> Result<Reply, Failure> {
    let envelope = place.envelope(&replica.cluster, due);
    replica.traces.note_with(due, Deed::HandedOver, to);
    let request = request.clone().into_request();
    let call = replica.cluster.transport.call(to, Lane::Request, envelope, request);
    let now = replica.clock.now();
    let limit = due.deadline.min(now + HOP_LIMIT);
    let patience = due.deadline.saturating_duration_since(now) / SILENCE_SHARE;
    let lost = |effect, why: String| {
        let detail = format!("handed to {to}: {why}");
        Failure { effect, ..Failure::refused(ErrorCode::NoOwnerReachable, detail) }
    };
    tokio::pin!(call);
    let answer = match tokio::time::timeout_at(limit.min(now + patience), &mut call).await {
        Ok(answer) => Ok(answer),
        // one that is busy is waited for, one that is gone is not: whoever comes next finds what it has done
        Err(_) if is_there(&replica.cluster, to, patience).await => {
            tokio::time::timeout_at(limit, call).await
        }
        Err(late) => {
            replica.cluster.failure_detector.silent(to);
            Err(late)
        }
    };
    let Ok(answer) = answer else {
        return Err(lost(Effect::Unknown, "no answer in time".into()));
    };
    replica.cluster.failure_detector.learn(to, &answer);
    replica.traces.note_with(due, Deed::HandedBack, to);
    match answer {
        Ok((epoch, Reply::Failed(failure))) => {
            if failure.code == ErrorCode::StaleView {
                fence::catch_up(&replica.cluster, to, epoch, due.deadline).await;
            }
            Err(*failure)
        }
        Ok((_, reply)) => Ok(reply),
        Err(error) if error.not_sent() => Err(lost(Effect::NotApplied, error.to_string())),
        Err(error) => Err(lost(Effect::Unknown, error.to_string())),
    }
}

/// Whether a node answers anything at all.
async fn is_there(cluster: &Cluster, who: NodeId, within: Duration) -> bool {
    let until = cluster.clock.now() + within;
    let question = Request::View(ViewQuery { have: cluster.view().epoch().0 });
    let call = cluster.transport.call(who, Lane::Control, cluster.envelope(until, 0), question);
    matches!(tokio::time::timeout_at(until, call).await, Ok(Ok(_)))
}

/// Why a transaction that was whole has come to nothing.
pub(super) const ABORTED: &str = "another request needed a key that the transaction held, or it came too late; nothing was changed, and it can be begun again";

/// What the client is told.
fn answer(strong: &Strong, wish: &Wish, decided: Decided, tried: bool) -> Result<Reply, Failure> {
    let Decided { came, was_sent, mut receipt } = decided;
    let agreed = receipt.agreed.take().expect("a decision says what was agreed on");
    let with =
        |receipt: Receipt, agreed: Agreement| Receipt { agreed: Some(Box::new(agreed)), ..receipt };
    let refuse = |code, detail: String, revision, receipt| Failure {
        receipt: Some(Box::new(with(receipt, Agreement { revision, ..*agreed }))),
        ..Failure::refused(code, detail)
    };
    match came {
        None | Some(Err(Unanswerable::Forgotten)) => {
            let detail = "so much has happened to the key since the request was first sent that its owners cannot say whether it was \
                          done; read the key, and ask anew with the context of that answer";
            let effect = if tried || was_sent { Effect::Unknown } else { Effect::NotApplied };
            let failure =
                refuse(ErrorCode::OutcomeForgotten, detail.into(), agreed.revision, receipt);
            Err(Failure { effect, ..failure })
        }
        Some(Err(Unanswerable::NumberUsed)) => {
            Err(Failure::refused(ErrorCode::BadOperation, Refused::NumberUsed.to_string()))
        }
        Some(Err(Unanswerable::Cancelled)) => {
            Err(refuse(ErrorCode::TransactionAborted, ABORTED.into(), agreed.revision, receipt))
        }
        Some(Err(held @ (Unanswerable::Held(_) | Unanswerable::Crowded))) => {
            unreachable!("it was waited for: {held:?}")
        }
        Some(Ok(Came::Outdated { token })) if LockNumber::differs(wish.token, token) => {
            let detail = format!(
                "token {} is from another lock than {token}, which the key has seen; nothing was changed. A key stays with its first lock: take that one (its tokens end in the same three digits), or use another key",
                wish.token
            );
            Err(refuse(ErrorCode::TokenTooOld, detail, agreed.revision, receipt))
        }
        Some(Ok(Came::Outdated { token })) => {
            let detail = format!(
                "token {} was shown, and the key has seen {token}: the lock is somebody else's by now; nothing was changed",
                wish.token
            );
            Err(refuse(ErrorCode::TokenTooOld, detail, agreed.revision, receipt))
        }
        Some(Ok(came @ (Came::Done { .. } | Came::Kept { .. }))) => {
            let (revision, before, sum) = match came {
                Came::Done { revision, before, sum } => (revision, Some(before), sum),
                Came::Kept { revision } => (revision, None, None),
                _ => unreachable!("it was done"),
            };
            if wish.phase == Phase::Alone {
                strong.request_stats.count_write();
            }
            let agreed = Agreement { revision, before, sum, ..*agreed };
            let context = strong.replica.steps.seal(&strong.cluster);
            Ok(Reply::Written(Stored {
                session: context.clone(),
                context,
                dot: (agreed.ballot.node.0, 0, revision),
                receipt: with(receipt, agreed),
                returned: Default::default(),
            }))
        }
        Some(Ok(Came::NotMet { revision })) => {
            let there = match revision {
                0 => "there never was a value".into(),
                revision => format!("it is at revision {revision}"),
            };
            let wanted = match wish.condition {
                Condition::Revision(0) => "the key was to have had no value ever".into(),
                Condition::Revision(wanted) => format!("revision {wanted} was expected"),
                Condition::Absent => "the key was to have no value".into(),
                Condition::Value(_) => "another value was expected".into(),
                Condition::AtLeast(least) => format!("a number not below {least} was expected"),
                Condition::AtLeastFloor => {
                    "a number not below the revision floor was expected".into()
                }
                Condition::UnusedSince(_) => "an unused log offset was expected".into(),
                Condition::None => String::new(),
            };
            let detail = format!("{wanted}, and {there}; nothing was changed");
            Err(refuse(ErrorCode::ConditionNotMet, detail, revision, receipt))
        }
        Some(Ok(Came::NoNumber { revision })) => {
            let detail = format!(
                "the value, at revision {revision}, is no whole number, or the sum would not fit into 64 bits; nothing was changed"
            );
            Err(refuse(ErrorCode::NotANumber, detail, revision, receipt))
        }
    }
}
