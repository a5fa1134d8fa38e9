//! Startup: the node announces its start to the other members and chooses its incarnation.
//!
//! The announcement is the first step of [recovery](crate::replica::recovery). The node waits up to
//! half a second for unreachable peers and announces itself to them when they appear.
//!
//! The replies also keep dots unique. A node may continue its incarnation only from the data
//! directory of its latest start, and each peer remembers that start:
//!
//! ```text
//!   replies                                            incarnation   data loss
//!   most other members know of no later start          as before     not known
//!   too few replies                                    new           not known
//!   a later start is known, or the node finds a loss   new           known (`replica/doubt`)
//! ```
//!
//! If another process serves under the node's name, the node exits before it acknowledges anything.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use atoll_antientropy::Actor;
use atoll_ring::{NodeId, Partition, View};
use atoll_transport::{Answer, CallError};
use atoll_wire::{Ack, BucketsQuery, Lane, Recall, Recalled, Reply, Request, Start};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};

use crate::{
    cluster::{Cluster, failure_detector::STARTING},
    mutation::{self, Mutation},
    replica::{
        LocalReplica,
        buckets::gossip,
        leases::{Leases, first_counter},
        lifecycle::{Began, Past},
    },
    storage::{
        Space, StoreError, Write,
        commit::{Disk, Ticket},
        meta, rows,
    },
};

/// What the log says when a node has found out that something is missing.
pub const LOST_WORDS: &str = "has lost something: a new incarnation, in doubt until compared";

/// How long a peer may take to say what it remembers, or to write something down.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// How long a peer to which there is no connection is given to appear. Peers that run are connected sooner, and those that
/// do not must not hold up a start; they are asked when they are met.
const REACH_LIMIT: Duration = Duration::from_millis(500);

/// How long a process may take to show that it serves under the name of another one.
const ELSEWHERE_LIMIT: Duration = Duration::from_millis(300);

/// Pause before a peer that cannot be reached is tried again.
const AGAIN: Duration = Duration::from_millis(50);

/// Counts a start that follows no orderly stop, and makes this start count likewise until it is stopped. The view is
/// kept, so that the file it came from is needed only once. So is a loss, until there is a new incarnation: the commits
/// of this start would hide it from the next one.
pub(crate) async fn begin(
    disk: &Disk,
    view: &View,
    id: u64,
    wall_ms: u64,
    past: Past,
) -> Result<(Began, Past), StoreError> {
    let names = [rows::CLEAN, rows::UNCLEAN_STARTS, rows::VIEW, rows::INCARNATION, rows::LOST];
    let [clean, starts, kept_view, own, lost] = names.map(Bytes::from_static);
    let (start, voter) = (Bytes::from_static(rows::START), Bytes::from_static(rows::VOTER));
    let read = |row: &Bytes| match disk.get(Space::Meta, row)? {
        Some(value) => meta::open(row, &value).map(Some),
        None => Ok(None),
    };
    let clean_stop = read(&clean)?;
    let clean_before = clean_stop.is_some();
    let witnesses = clean_stop.and_then(|ids| postcard::from_bytes(&ids).ok()).unwrap_or_default();
    let before = match disk.get(Space::Meta, &starts)? {
        Some(value) => meta::open_number(&starts, &value)?,
        None => 0,
    };
    let incarnation = match read(&own)? {
        Some(bytes) => u32::from_be_bytes(bytes.as_ref().try_into().map_err(|_| {
            StoreError(format!("the row of the incarnation holds {} bytes, not 4", bytes.len()))
        })?),
        None => 0,
    };
    let stored = disk.get(Space::Meta, &start)?;
    let is_first = stored.is_none();
    let [number, previous_id, counter] =
        stored.map_or(Ok([0; 3]), |value| meta::open_numbers(&start, &value))?;
    let previous = Start { number, id: previous_id };
    let first_counter = first_counter(wall_ms, id, (!is_first && !clean_before).then_some(counter));
    read(&voter)?; // damage to it is found now, and not when the node shall vote
    let is_restored = is_first && read(&lost)?.is_some();
    let past = match read(&lost)? {
        Some(why) => Past::Lost(String::from_utf8_lossy(&why).into_owned()),
        None => past,
    };
    let clean_before = clean_before || mutation::is_on(Mutation::TrustOldNotes);
    let unclean_starts = if clean_before { before } else { before + 1 };
    let view = postcard::to_stdvec(view).expect("a view is plain data");
    let mut writes = vec![
        Write { space: Space::Meta, row: clean, value: None },
        meta::write_number(starts, unclean_starts),
        meta::write(kept_view, &view),
        meta::write_numbers(start, &[number.saturating_add(1), id, first_counter]),
    ];
    match &past {
        Past::Lost(why) => {
            if read(&lost)?.is_none() {
                writes.push(Write { space: Space::Meta, row: voter, value: None }); // its votes may be lost, too
            }
            writes.push(meta::write(lost, why.as_bytes()));
        }
        Past::None | Past::Whole if is_first => {
            writes.push(meta::write_number(voter, incarnation.into()));
        }
        Past::None | Past::Whole => {}
    }
    disk.write(writes, Ack::Durable).done().await?;
    let voter = super::identity::kept(disk)?;
    Ok((
        Began {
            witnesses,
            voter,
            incarnation,
            unclean_starts,
            id,
            previous,
            first_counter,
            is_restored,
        },
        past,
    ))
}

/// Announces the start to the peers, and returns the actor under which it may serve.
pub(crate) async fn rise(replica: &LocalReplica, past: Past) -> Result<Actor, StoreError> {
    let others = replica.cluster.others();
    replica.lifecycle.note_rising("announces its start to the other nodes");
    let recall = ask_all(&replica.cluster, &others, announcement(replica));
    let (answers, ()) = tokio::join!(recall, learn_buckets(replica, &others));
    let is_new = past == Past::None;
    let mut lost = match past {
        Past::Lost(why) => Some(why),
        Past::None | Past::Whole => None,
    };
    for (peer, reply) in &answers {
        if let Reply::Recalled(recalled) = reply {
            lost = lost.or(take_reply(replica, *peer, recalled)?);
        }
    }
    if let Some(why) = &lost
        && others.is_empty()
        && !replica.lifecycle.began.is_restored
    {
        return Err(StoreError(format!(
            "{why}, and this cluster has no other node that knows what is missing. Put the directory back as it was, or restore \
             a backup. If what it held may be lost, empty it and start the node once with --first-start"
        )));
    }
    // Any two such sets of peers intersect, so one of them knows of a start that used the incarnation.
    let (acknowledged, all) = replica.cluster.start_acknowledgements();
    let is_latest = all == 0 || 2 * acknowledged > all || mutation::is_on(Mutation::TrustCopy);
    // A directory that has never served has given out no dots under its first incarnation.
    let is_proven = is_latest || (is_new && replica.cluster.is_start_known_to_majority());
    let incarnation = match &lost {
        None if is_proven => replica.lifecycle.incarnation(),
        Some(_) if mutation::is_on(Mutation::ReuseActor) => replica.lifecycle.incarnation(),
        None | Some(_) => replica.lifecycle.next_incarnation(),
    };
    let actor = Actor { node: replica.cluster.id.0, incarnation };
    if incarnation != replica.lifecycle.incarnation() {
        let mut writes = Leases::end_of_others(actor, &replica.disk)?;
        writes.push(meta::write(Bytes::from_static(rows::INCARNATION), &incarnation.to_be_bytes()));
        if let Some(why) = &lost {
            writes.extend(doubt_all(replica, why));
            if !replica.lifecycle.knew_of_loss() {
                writes.push(no_vote());
            }
        }
        replica.disk.write(writes, Ack::Durable).done().await?;
        match &lost {
            Some(why) => {
                tracing::warn!(incarnation, why, "{LOST_WORDS}")
            }
            None => {
                tracing::info!(incarnation, "a new incarnation: too few nodes are there to ask")
            }
        }
    }
    Ok(actor)
}

fn announcement(replica: &LocalReplica) -> Request {
    Request::Recall(Recall { node: replica.cluster.id.0, start: replica.lifecycle.start() })
}

/// Applies a peer's reply to the announcement. Returns a description of the loss if the peer knows
/// of a start that the data directory has not seen.
///
/// # Errors
/// Another process serves under this node's name.
fn take_reply(
    replica: &LocalReplica,
    peer: NodeId,
    reply: &Recalled,
) -> Result<Option<String>, StoreError> {
    let (cluster, began, known) = (&replica.cluster, &replica.lifecycle.began, reply.start);
    if reply.elsewhere {
        return Err(second_process(cluster.id, peer));
    }
    if !mutation::is_on(Mutation::SkipPromiseTransfer) {
        replica.steps.raise_floor(&replica.disk, reply.round);
    }
    if cluster.failure_detector.is_down(peer) {
        cluster.failure_detector.failed(peer, STARTING); // reachable; the next ping says more
    }
    cluster.starts.acknowledge(peer);
    let is_lost = known.number >= began.previous.number.max(1)
        && ![began.id, began.previous.id].contains(&known.id)
        && ![Mutation::IgnoreMemory, Mutation::TrustCopy].into_iter().any(mutation::is_on);
    if known.id != began.id {
        replica.lifecycle.number_start_above(known.number);
    }
    Ok(is_lost.then(|| format!("{peer} remembers a start that this data directory has not seen")))
}

/// Something is lost: all that the node owns is in doubt from now on. The writes belong into the commit before which nothing
/// more is acknowledged.
fn doubt_all(replica: &LocalReplica, why: &str) -> Vec<Write> {
    crate::replica::quarantine::sole_copies_lost(replica);
    let outdated = replica.lifecycle.note_loss();
    let seen_to = Write { space: Space::Meta, row: Bytes::from_static(rows::LOST), value: None };
    let mut writes = vec![seen_to];
    writes.extend(outdated);
    writes.push(replica.steps.note_loss());
    writes.extend(replica.doubt.begin(
        why,
        owned(replica.cluster.id, &replica.cluster.view()),
        replica.clock.now(),
    ));
    writes
}

/// A node that has lost memory learns of a newer view, by which it owns more than it knew. It may have copied that once, and
/// counts as an owner for it; what it copied is lost. The writes belong into the commit of the view.
pub(crate) fn doubt_new(replica: &LocalReplica, next: &View) -> Vec<Write> {
    let view = replica.cluster.view();
    let mut new = owned(replica.cluster.id, next);
    new.retain(|(partition, _)| !view.owners(*partition).contains(replica.cluster.id));
    if new.is_empty() {
        return Vec::new();
    }
    let why = match replica.doubt.why() {
        none if none.is_empty() => "it lost memory before".into(),
        why => why,
    };
    replica.doubt.begin(&why, new, replica.clock.now())
}

/// The node may have voted on the membership log in a time that is lost. It needs another number to vote again.
fn no_vote() -> Write {
    Write { space: Space::Meta, row: Bytes::from_static(rows::VOTER), value: None }
}

/// Why a node ends whose name is in use.
fn second_process(node: NodeId, peer: NodeId) -> StoreError {
    StoreError(format!(
        "another process serves as {node}: {peer} asked it just now. One of the two has a copy of the other's data directory. Stop \
         the one that shall go, and start the other again. A further node needs a number of its own: atoll cluster token"
    ))
}

/// Takes over which buckets the others know, so that a node that was empty does not serve without. Who is out of reach is
/// heard later, and a bucket that nobody has spoken of by then is asked about when it is needed.
async fn learn_buckets(replica: &LocalReplica, others: &[NodeId]) {
    let have = replica.buckets.digest();
    for (peer, reply) in
        ask_all(&replica.cluster, others, Request::Buckets(BucketsQuery { have })).await
    {
        if let Reply::Buckets(known) = reply {
            gossip::take_over(replica, peer, &known).await;
        }
    }
}

/// Returns those of the peers that answer a request now.
pub(crate) async fn answering(replica: &LocalReplica, peers: &[NodeId]) -> Vec<NodeId> {
    let query = Request::Buckets(BucketsQuery { have: replica.buckets.digest() });
    ask_all(&replica.cluster, peers, query).await.into_iter().map(|(peer, _)| peer).collect()
}

/// Answers a peer's announcement of its start. A peer that was up a moment ago is pinged first,
/// because a copy of its directory may have been started while it serves.
///
/// `ping` builds a heartbeat for the peer, which shows whether another process uses its ID.
pub(crate) fn answer(
    replica: Arc<LocalReplica>,
    asked: Recall,
    ping: impl FnOnce() -> Request + Send + 'static,
) -> Answer {
    let (peer, start_id) = (NodeId(asked.node), asked.start.id);
    let recall = move |replica: &LocalReplica| {
        replica.cluster.restart_fence.advance(); // before the promises are read
        let start = replica.cluster.starts.record(peer, asked.start);
        if replica.lifecycle.recovery.waits() {
            // a witness must remember the start even if it is idle until a power failure
            drop(replica.disk.write(Vec::new(), Ack::Durable));
        }
        Recalled { elsewhere: false, start, round: replica.steps.highest_round() }
    };
    if !replica.cluster.failure_detector.is_up(peer) {
        return Answer::Now(Reply::Recalled(recall(&replica)));
    }
    Answer::Later(Box::pin(async move {
        let ping = ping();
        let envelope = replica.cluster.envelope(replica.clock.now() + ELSEWHERE_LIMIT, 0);
        let call = replica.cluster.transport.call(peer, Lane::Control, envelope, ping);
        // a node that has not begun to serve answers no ping
        let elsewhere = match tokio::time::timeout(ELSEWHERE_LIMIT, call).await {
            Ok(Ok((_, Reply::Pong(pong)))) => {
                pong.start_id != start_id && !mutation::is_on(Mutation::TwoProcesses)
            }
            Ok(Ok(_) | Err(_)) | Err(_) => false,
        };
        Reply::Recalled(match elsewhere {
            true => Recalled { elsewhere, start: Start::default(), round: 0 },
            false => recall(&replica),
        })
    }))
}

/// Every partition that a node owns, with its other owners.
fn owned(me: NodeId, view: &View) -> Vec<(Partition, BTreeSet<NodeId>)> {
    let mut owned = Vec::new();
    for partition in view.partitions().all() {
        let owners = view.living(view.owners(partition));
        let mut owners: BTreeSet<NodeId> = owners.into_iter().collect();
        if owners.remove(&me) {
            owned.push((partition, owners));
        }
    }
    owned
}

/// Puts a question to some peers at once, and gives the answers of those who answer in time. Who cannot be reached holds
/// up nobody for long.
async fn ask_all(cluster: &Cluster, peers: &[NodeId], request: Request) -> Vec<(NodeId, Reply)> {
    let mut asked: FuturesUnordered<_> =
        peers.iter().map(|peer| ask(cluster, *peer, request.clone())).collect();
    let mut answers = Vec::new();
    while let Some(answer) = asked.next().await {
        answers.extend(answer);
    }
    answers.sort_by_key(|(peer, _)| *peer);
    answers
}

async fn ask(cluster: &Cluster, peer: NodeId, request: Request) -> Option<(NodeId, Reply)> {
    let began = cluster.clock.now();
    let asking = async {
        loop {
            let envelope = cluster.envelope(cluster.clock.now() + ANSWER_LIMIT, 0);
            let call = cluster.transport.call(peer, Lane::Control, envelope, request.clone());
            match call.await {
                Ok((_, Reply::Failed(_))) => return None,
                Ok((epoch, reply)) => {
                    cluster.heard_epoch(peer, epoch);
                    return Some((peer, reply));
                }
                Err(CallError::Unsendable(_)) => return None,
                Err(CallError::Down(_) | CallError::Lost(_) | CallError::Overloaded) => {
                    if cluster.clock.now() - began >= REACH_LIMIT {
                        return None;
                    }
                    tokio::time::sleep(AGAIN).await;
                }
            }
        }
    };
    tokio::time::timeout(ANSWER_LIMIT, asking).await.ok().flatten()
}

/// Announces the start to a peer that was unreachable when this node began to serve.
pub(crate) async fn announce_to(replica: &LocalReplica, peer: NodeId) {
    if replica.lifecycle.actor().is_none() || replica.cluster.starts.is_acknowledged_by(peer) {
        return;
    }
    let reply = ask(&replica.cluster, peer, announcement(replica)).await;
    let Some((_, Reply::Recalled(reply))) = reply else { return };
    let outcome = take_reply(replica, peer, &reply).and_then(|lost| match lost {
        Some(why) if !replica.lifecycle.has_lost() => begin_anew(replica, &why).map(drop),
        Some(_) | None => Ok(()),
    });
    if let Err(error) = outcome {
        replica.disk.give_up(error);
    }
}

/// Takes a new incarnation while the node serves, at once, and puts all that it owns in doubt. Whatever is queued after this
/// is on stable storage no earlier than this is.
///
/// # Errors
/// The storage failed.
pub(crate) fn begin_anew(replica: &LocalReplica, why: &str) -> Result<Ticket, StoreError> {
    let actor =
        Actor { node: replica.cluster.id.0, incarnation: replica.lifecycle.next_incarnation() };
    replica.lifecycle.go_on_as(actor)?;
    let mut writes = doubt_all(replica, why);
    writes.push(no_vote());
    writes
        .push(meta::write(Bytes::from_static(rows::INCARNATION), &actor.incarnation.to_be_bytes()));
    tracing::warn!(incarnation = actor.incarnation, why, "{LOST_WORDS}");
    Ok(replica.disk.write(writes, Ack::Durable))
}
