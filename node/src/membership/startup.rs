//! Startup: a node begins to serve under the incarnation that it had, or under a new one.
//!
//! A dot that is given twice erases a write, so a node may go on under its incarnation only if its data directory is what it
//! left behind. It cannot know that by itself: a directory that was restored from a backup looks whole. The other members
//! know the last commit that it told them of ([`crate::cluster::peer_commits`]). So it asks them, and waits half a second at most for those
//! that it cannot reach.
//!
//! ```text
//!   what the others say                                incarnation   its answers to reads
//!   no more than it has found, and that is proof       as before     count
//!   no more than it has found, but too few have said   new           count as those of a fallback, until enough have
//!   somebody knows more, or it sees itself that        new           in doubt (`doubt`) until it was compared with
//!   something is missing                                             all other owners
//! ```
//!
//! Proof is the word of a majority of the members, itself included, who have seen it serve since they started, or the word of
//! all members. Nobody has to permit anything: a new incarnation is 32 random bits, and counters jump at each start
//! ([`crate::replica::leases`]), so a node that finds nobody serves all the same.
//!
//! Who is out of reach at the start is asked when it is met ([`ask_late`]). If it knows more, the node takes a new
//! incarnation and is in doubt from then on, without a stop. If another process still serves under its name, the node ends
//! before it has acknowledged anything: one of them is a copy.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use atoll_antientropy::Actor;
use atoll_ring::{MemberState, NodeId, Partition, View};
use atoll_transport::{Answer, CallError};
use atoll_wire::{Ack, BucketsQuery, Commit, Lane, Recall, Recalled, Reply, Request};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};

use crate::{
    cluster::{Cluster, peer_commits::knows_more},
    mutation::{self, Mutation},
    replica::{
        LocalReplica,
        buckets::gossip,
        leases::Leases,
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
    past: Past,
) -> Result<(Began, Past), StoreError> {
    let names = [rows::CLEAN, rows::UNCLEAN_STARTS, rows::VIEW, rows::INCARNATION, rows::LOST];
    let [clean, starts, kept_view, own, lost] = names.map(Bytes::from_static);
    let (start, voter) = (Bytes::from_static(rows::START), Bytes::from_static(rows::VOTER));
    let read = |row: &Bytes| match disk.get(Space::Meta, row)? {
        Some(value) => meta::open(row, &value).map(Some),
        None => Ok(None),
    };
    let clean_before = read(&clean)?.is_some();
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
    let is_first = read(&start)?.is_none(); // of this directory, or of this version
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
        meta::write_number(start, id),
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
    let commit = disk.commit();
    Ok((Began { incarnation, unclean_starts, id, commit, is_restored }, past))
}

/// Asks the peers what they remember of this node, and returns the actor under which it may serve.
pub(crate) async fn rise(replica: &LocalReplica, past: Past) -> Result<Actor, StoreError> {
    let others = replica.cluster.others();
    replica.lifecycle.note_rising("asks the other nodes what they remember of it");
    let recall = ask_all(&replica.cluster, &others, recall_of(replica));
    let (answers, ()) = tokio::join!(recall, learn_buckets(replica, &others));
    let mut lost = match past {
        Past::Lost(why) => Some(why),
        Past::None | Past::Whole => None,
    };
    let (mut agree, mut vouch) = (0, 0);
    for (peer, reply) in &answers {
        let Reply::Recalled(recalled) = reply else { continue };
        if recalled.elsewhere {
            return Err(second_process(replica.cluster.id, *peer));
        }
        match remembers_more(replica, recalled) {
            Some(what) => lost = lost.or_else(|| Some(format!("{peer} remembers {what}"))),
            None if recalled.vouches => {
                agrees(replica, *peer);
                (agree, vouch) = (agree + 1, vouch + 1);
            }
            None => agree += 1, // what it knows it has from its disk; asked again when it serves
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
    let members = 1 + members(&replica.cluster).len();
    let all_agree = 1 + agree >= members;
    if all_agree && lost.is_none() {
        // nobody is left who could know more, so none of them need be asked again
        answers.iter().for_each(|(peer, _)| replica.cluster.peer_commits.has_said(*peer));
    }
    let is_proven = all_agree || 1 + vouch > members / 2 || mutation::is_on(Mutation::TrustCopy);
    if is_proven {
        replica.lifecycle.note_proof();
    }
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
            number_above_all(replica, &answers);
            writes.extend(doubt_all(replica, why));
            if !replica.lifecycle.knew_of_loss() {
                writes.push(no_vote(replica));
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
    if lost.is_some() {
        for (peer, _) in answers {
            replica.cluster.peer_commits.has_said(peer); // of a time that is lost, and that is settled
        }
    }
    Ok(actor)
}

/// What this node asks the others after a start.
fn recall_of(replica: &LocalReplica) -> Request {
    let (found, began) = (replica.disk.found(), &replica.lifecycle.began);
    Request::Recall(Recall {
        node: replica.cluster.id.0,
        start_id: began.id,
        found,
        commit: began.commit,
    })
}

/// What a peer remembers that this node did not find on its disk. The peer may know this very start already.
fn remembers_more(replica: &LocalReplica, recalled: &Recalled) -> Option<String> {
    if mutation::is_on(Mutation::IgnoreMemory) || mutation::is_on(Mutation::TrustCopy) {
        return None;
    }
    let (found, remembered) = (replica.disk.found(), recalled.commit);
    if remembered == replica.lifecycle.began.commit || !knows_more(remembered, found) {
        return None;
    }
    Some(match remembered.sequence == found.sequence {
        true => format!("another commit {} of it", found.sequence),
        false => format!(
            "its commit {}, and its store ends with number {}",
            remembered.sequence, found.sequence
        ),
    })
}

/// Commits of this node go on above all that anybody remembers, so that the newest is always the highest.
fn number_above_all(replica: &LocalReplica, answers: &[(NodeId, Reply)]) {
    for (_, reply) in answers {
        if let Reply::Recalled(recalled) = reply {
            replica.disk.number_above(recalled.commit.sequence);
        }
    }
}

/// Something is lost: all that the node owns is in doubt from now on. The writes belong into the commit before which nothing
/// more is acknowledged.
fn doubt_all(replica: &LocalReplica, why: &str) -> Vec<Write> {
    crate::replica::quarantine::sole_copies_lost(replica);
    let outdated = replica.lifecycle.note_loss();
    replica.lifecycle.note_proof(); // doubt says from here on what its answers count for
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
fn no_vote(replica: &LocalReplica) -> Write {
    replica.lifecycle.vote_as(None);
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

/// Answers a node that has started, or has just been met, and asks what is remembered of it. If it answered a moment ago, it
/// is asked itself: a copy of its directory may have been started while it serves.
///
/// `ping` builds a heartbeat for the peer, which shows whether another process uses its ID.
pub(crate) fn answer(
    replica: Arc<LocalReplica>,
    asked: Recall,
    ping: impl FnOnce() -> Request + Send + 'static,
) -> Answer {
    let (peer, start_id) = (NodeId(asked.node), asked.start_id);
    let recall = move |replica: &LocalReplica| {
        replica.cluster.peer_commits.recall(&asked, replica.lifecycle.is_whole())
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
            true => Recalled { vouches: false, elsewhere, commit: Commit::default() },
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

/// Asks a peer that was out of reach when this node began to serve, as soon as it is met. If it remembers more than was on
/// the disk then, something is lost, and events of the old incarnation may be known that this node has not made.
pub(crate) async fn ask_late(replica: &LocalReplica, peer: NodeId) {
    if replica.lifecycle.actor().is_none() || !replica.cluster.peer_commits.must_ask(peer) {
        return;
    }
    let Some((_, reply)) = ask(&replica.cluster, peer, recall_of(replica)).await else { return };
    let Reply::Recalled(recalled) = &reply else { return };
    if recalled.elsewhere {
        return replica.disk.give_up(second_process(replica.cluster.id, peer));
    }
    match remembers_more(replica, recalled) {
        None if recalled.vouches => agrees(replica, peer),
        None => {}
        Some(what) => {
            if !replica.lifecycle.has_lost() {
                let why = format!("{peer} remembers {what}");
                let begun = match begin_anew(replica, &why) {
                    Ok(on_disk) => on_disk.done().await,
                    Err(error) => Err(error),
                };
                if begun.is_err() {
                    return; // the storage has failed, the node stops
                }
            }
            number_above_all(replica, &[(peer, reply)]);
            replica.cluster.peer_commits.has_said(peer);
        }
    }
}

/// Notes who has said that it remembers no more than this node has, and whether that is proof by now.
fn agrees(replica: &LocalReplica, peer: NodeId) {
    replica.cluster.peer_commits.has_said(peer);
    let unasked = replica.cluster.peer_commits.unasked();
    let members = members(&replica.cluster);
    let silent = unasked.iter().filter(|other| members.contains(other)).count();
    if 2 * silent < 1 + members.len() {
        replica.lifecycle.note_proof();
    }
}

/// The other members whose disks may come back.
fn members(cluster: &Cluster) -> Vec<NodeId> {
    let view = cluster.view();
    let may_return = |other: &NodeId| {
        view.member(*other).is_some_and(|member| member.state != MemberState::Dead)
    };
    cluster.others().into_iter().filter(may_return).collect()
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
    writes.push(no_vote(replica));
    writes
        .push(meta::write(Bytes::from_static(rows::INCARNATION), &actor.incarnation.to_be_bytes()));
    tracing::warn!(incarnation = actor.incarnation, why, "{LOST_WORDS}");
    Ok(replica.disk.write(writes, Ack::Durable))
}
