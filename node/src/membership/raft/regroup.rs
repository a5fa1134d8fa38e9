//! The way out when most voters have lost their votes, and all of them are there: they were restored from backups, say.
//!
//! Whoever has lost a vote needs another number (`identity`), and the log that gives it needs a majority. If too few still
//! have votes, nobody can give them any. But when **every** voter is within reach there is no vote anywhere else, and the group
//! can begin anew without a person's decision:
//!
//! 1. The voter with the newest view, of equals the one with the lowest id, asks all others how they stand.
//! 2. If fewer than a majority have votes, it asks these to give them up. Who has done so never votes under that number again.
//! 3. When all have, no former group can agree on anything any more. The log goes on from that voter alone, as after `atoll
//!    cluster recover`. The others get numbers through it, and are made voters again.
//!
//! ```text
//!   version u8 = 2 | postcard(question)          the answer: postcard
//! ```

use std::{sync::Arc, time::Duration};

use atoll_ring::{Epoch, NodeId};
use atoll_wire::{Ack, Lane, Raft as Message, Reply, Request};
use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{Shared, identity, recover, rejoin::Position, storage};
use crate::{
    cluster::Cluster,
    membership::Membership,
    storage::{Space, Write, rows},
};

/// The first byte of these messages.
pub(super) const VERSION: u8 = 2;

/// How long nobody may lead before a voter looks for the reason. Longer than an election that goes wrong once.
pub(super) const QUIET: Duration = Duration::from_secs(10);

/// How long a voter may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// What a voter asks another one outside of any group.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Question {
    /// Do you have a vote, and which view?
    Standing,
    /// Give up your vote: all voters are there, and too few have one. I know this epoch.
    GiveUp(Epoch),
    /// Which vote and last log ID have you stored? See [`super::rejoin`].
    Position,
}

/// How a voter stands.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Standing {
    has_vote: bool,
    epoch: Epoch,
}

/// Begins the group anew if that is the only way. Called by every voter that has seen nobody lead for [`QUIET`].
pub(super) async fn look(shared: &Shared, membership: &Arc<Membership>) -> Result<(), String> {
    let (me, view) = (membership.cluster.id, membership.cluster.view());
    let others: Vec<NodeId> = view.voters().iter().copied().filter(|voter| *voter != me).collect();
    let all_there = others.iter().all(|voter| membership.cluster.failure_detector.is_up(*voter));
    if others.len() == view.voters().len() || others.is_empty() || !all_there {
        return Ok(());
    }
    let asked =
        others.iter().map(|voter| ask::<Standing>(&membership.cluster, *voter, Question::Standing));
    let answers: Vec<Standing> = join_all(asked).await.into_iter().collect::<Result<_, _>>()?;
    let votes = answers.iter().filter(|standing| standing.has_vote).count()
        + usize::from(has_vote(shared, &membership.cluster)?);
    let is_best = others
        .iter()
        .zip(&answers)
        .all(|(voter, standing)| is_better((view.epoch(), me), (standing.epoch, *voter)));
    if votes > view.voters().len() / 2 || !is_best {
        return Ok(());
    }
    tracing::warn!(
        votes,
        of = view.voters().len(),
        "too few voters have a vote; the log begins anew"
    );
    let asked = others
        .iter()
        .map(|voter| ask::<()>(&membership.cluster, *voter, Question::GiveUp(view.epoch())));
    join_all(asked).await.into_iter().collect::<Result<Vec<()>, _>>()?;
    give_up(shared, membership).await?;
    let alone = recover::alone(&shared.disk, &view, me, membership.clock.wall_ms());
    let alone = alone.map_err(|error| error.to_string())?;
    let adopted = membership.adopt(alone.view, &alone.passed, alone.writes).await;
    adopted.map_err(|error| error.to_string())
}

/// Answers another voter.
pub(super) async fn hear(shared: &Shared, from: NodeId, message: &[u8]) -> Result<Bytes, String> {
    let membership = shared.membership().ok_or("the node has ended")?;
    let question = postcard::from_bytes(message).map_err(|error| format!("no message: {error}"))?;
    // a member may be about to become a voter, and has to verify its log first
    let view = membership.cluster.view();
    if !matches!(question, Question::Position) && !shared.is_voter(&view, from) {
        return Err(format!("{from} does not vote on the membership log"));
    }
    let answer = match question {
        Question::Position => {
            shared.disk.settled().done().await.map_err(|error| error.to_string())?;
            let position = shared.member(&membership.cluster).and_then(|member| match member {
                Some(member) => storage::position(&shared.disk, member),
                None => Ok(Position::default()),
            });
            let position = position.map_err(|error| error.to_string())?;
            postcard::to_stdvec(&Position { epoch: view.epoch().0, ..position })
        }
        Question::Standing => {
            let standing = Standing {
                has_vote: has_vote(shared, &membership.cluster)?,
                epoch: membership.cluster.view().epoch(),
            };
            postcard::to_stdvec(&standing)
        }
        Question::GiveUp(epoch) => {
            if !view.voters().contains(&from)
                || !is_better((epoch, from), (view.epoch(), membership.cluster.id))
            {
                return Err(format!("{} knows more of the ring", membership.cluster.id));
            }
            if shared.standing(&membership).leads {
                return Err("somebody leads".into());
            }
            give_up(shared, &membership).await?;
            postcard::to_stdvec(&())
        }
    };
    Ok(answer.expect("plain data").into())
}

/// Whose log goes on: the newest view, then the lowest id.
fn is_better((epoch, node): (Epoch, NodeId), (than, other): (Epoch, NodeId)) -> bool {
    epoch > than || (epoch == than && node < other)
}

fn has_vote(shared: &Shared, cluster: &Cluster) -> Result<bool, String> {
    let member = identity::of(&shared.disk, &cluster.view(), cluster.id);
    member.map(|member| member.is_some()).map_err(|error| error.to_string())
}

/// This node never votes again under the number that it has.
async fn give_up(shared: &Shared, membership: &Membership) -> Result<(), String> {
    shared.end().await;
    let gone = Write { space: Space::Meta, row: Bytes::from_static(rows::VOTER), value: None };
    let given_up = membership.disk.write(vec![gone], Ack::Durable).done().await;
    given_up.map_err(|error| error.to_string())
}

pub(super) async fn ask<T: DeserializeOwned>(
    cluster: &Cluster,
    voter: NodeId,
    question: Question,
) -> Result<T, String> {
    let body = postcard::to_stdvec(&question).expect("plain data");
    let message = [&[VERSION][..], &body].concat().into();
    let envelope = cluster.envelope(cluster.clock.now() + ANSWER_LIMIT, 0);
    let request = Request::Raft(Message { message });
    let call = cluster.transport.call(voter, Lane::Control, envelope, request);
    match tokio::time::timeout(ANSWER_LIMIT, call).await {
        Ok(Ok((_, Reply::Raft(answer)))) => {
            postcard::from_bytes(&answer.message).map_err(|error| format!("no answer: {error}"))
        }
        Ok(Ok((_, Reply::Failed(failure)))) => Err(format!("{voter}: {}", failure.detail)),
        Ok(Ok(_)) => Err(format!("{voter} answers something else")),
        Ok(Err(error)) => Err(format!("{voter}: {error}")),
        Err(_) => Err(format!("{voter} does not answer in time")),
    }
}
