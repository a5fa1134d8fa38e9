//! Startup: the node announces its start to the other members and chooses its incarnation.
//!
//! The announcement is the first step of recovery. The node waits up to
//! half a second for unreachable peers and announces itself to them when they appear.
//!
//! The replies also keep dots unique. A node may continue its incarnation only from the data
//! directory of its latest start, and each peer remembers that start:
//!
//! ```text
//!   replies                                            incarnation   data loss
//!   most other members know of no later start          as before     not known
//!   too few replies                                    new           not known
//!   a later start is known, or the node finds a loss   new           known (`trust`)
//! ```
//!
//! If another process serves under the node's name, the node exits before it acknowledges anything.

use std::{sync::Arc, time::Duration};

use atoll_antientropy::Actor;
use atoll_ring::{NodeId, Partition, View};
use atoll_transport::{CallError, HandlerReply};
use atoll_wire::{
    AckLevel, BucketsQuery, Message, NodeStart, Ping, RecallReply, RecallRequest, Reply,
};
use futures_util::future::join_all;

use super::identity;
use crate::{
    catalog::gossip,
    cluster::{
        Cluster,
        call::{CallFailure, Policy},
        failure_detector::PeerFault,
    },
    index::feed::{self, DataLoss},
    mutation::{self, Mutation},
    replica::{
        LocalReplica,
        lifecycle::{BootInfo, DiskHistory},
        reservations::{CounterReservations, first_counter},
    },
    request::failed,
    storage::{
        RowWrite, StoreError,
        commit::{CommitQueue, CommitTicket},
        mark, meta, rows,
        volatile_mark::VolatileMark,
    },
    threads::{self, Scope},
    trust::StartProof,
};

/// The log message for a detected data loss.
pub const DATA_LOSS_MESSAGE: &str =
    "data loss detected: starting a new incarnation; data is unverified until synchronized";

/// Timeout for a peer's response, which may include a disk write.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time to wait for a connection to a peer. Running peers connect sooner, and stopped peers must
/// not delay startup; they are contacted when they appear.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The time that is added to both limits for a peer in another datacenter. A connection takes two
/// round trips, of up to about 400 ms each.
const WAN_ALLOWANCE: Duration = Duration::from_secs(1);

/// Timeout for the ping that detects a second process using a node's ID, in addition to the peer's
/// round-trip time.
const DUPLICATE_PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// Delay before retrying an unreachable peer.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Records this start on disk. It counts the start as unclean if there was no clean shutdown, and
/// clears the clean-shutdown marker. It stores the view, so that the view file is needed only once.
/// It also stores any detected data loss until a new incarnation begins, because this run's commits
/// would otherwise hide the loss from the next start.
pub(crate) async fn record_start(
    disk: &CommitQueue,
    view: &View,
    id: u64,
    wall_ms: u64,
    disk_history: DiskHistory,
) -> Result<(BootInfo, DiskHistory), StoreError> {
    let clean_stop = disk.read_meta(rows::CLEAN, meta::open)?;
    let clean_before = clean_stop.is_some();
    let witnesses = clean_stop.and_then(|ids| postcard::from_bytes(&ids).ok()).unwrap_or_default();
    let before = disk.read_meta(rows::UNCLEAN_STARTS, meta::open_number)?.unwrap_or(0);
    let incarnation = match disk.read_meta(rows::INCARNATION, meta::open)? {
        Some(bytes) => u32::from_be_bytes(bytes.as_ref().try_into().map_err(|_| {
            StoreError(format!("the stored incarnation has {} bytes, expected 4", bytes.len()))
        })?),
        None => 0,
    };
    let stored = disk.read_meta(rows::START, meta::open_numbers)?;
    let is_first = stored.is_none();
    let [number, previous_id, counter] = stored.unwrap_or_default();
    let previous = NodeStart { number, id: previous_id };
    let first_counter = first_counter(wall_ms, id, (!is_first && !clean_before).then_some(counter));
    // Detect corruption of this row now rather than when the node has to vote.
    disk.read_meta(rows::VOTER, meta::open)?;
    let known_loss = disk.read_meta(rows::LOST, meta::open)?;
    let is_restored = is_first && known_loss.is_some();
    let disk_history = match &known_loss {
        Some(reason) => DiskHistory::Lost(String::from_utf8_lossy(reason).into_owned()),
        None => disk_history,
    };
    let marked = disk.volatile_mark().map_or_default(VolatileMark::take);
    let disk_history = match mark::describe_lost_commits(disk.commit(), marked.commit) {
        // A cluster's only node could never recover, and its operator has chosen this copy.
        Some(reason)
            if disk_history == DiskHistory::Intact
                && view.members().len() > 1
                && !mutation::is_on(Mutation::TrustSameBoot) =>
        {
            DiskHistory::Lost(reason)
        }
        Some(_) | None => disk_history,
    };
    let proof = match disk_history {
        DiskHistory::None if is_first => StartProof::FirstStart,
        DiskHistory::Intact => StartProof::after(previous_id, witnesses, marked),
        DiskHistory::None | DiskHistory::Lost(_) => StartProof::None,
    };
    let clean_before = clean_before || mutation::is_on(Mutation::TrustOldNotes);
    let unclean_starts = if clean_before { before } else { before + 1 };
    let mut writes = vec![
        meta::removal(rows::CLEAN),
        meta::write_number(rows::UNCLEAN_STARTS, unclean_starts),
        meta::write_value(rows::VIEW, view),
        meta::write_numbers(rows::START, &[number.saturating_add(1), id, first_counter]),
    ];
    match &disk_history {
        DiskHistory::Lost(reason) => {
            if known_loss.is_none() {
                // Its votes may be lost too.
                writes.push(identity::discard());
            }
            writes.push(meta::write(rows::LOST, reason.as_bytes()));
        }
        _ if is_first => writes.push(identity::write(incarnation)),
        _ => {}
    }
    disk.write_durably(writes).await?;
    let voter = identity::stored_voter_id(disk)?;
    Ok((
        BootInfo {
            proof,
            voter,
            incarnation,
            unclean_starts,
            id,
            previous,
            first_counter,
            is_restored,
        },
        disk_history,
    ))
}

/// Returns the error message for a data loss on the only node of a cluster.
pub fn describe_unrecoverable_loss(reason: &str) -> String {
    format!(
        "{reason}, and the cluster has no other node to recover the data from. Put back any \
         missing files or restore a backup. To accept the loss, empty the data directory and start \
         the node once with --first-start"
    )
}

/// Announces the start to the peers, and returns the actor under which it may serve.
pub(crate) async fn announce_start(
    replica: &LocalReplica,
    disk_history: DiskHistory,
) -> Result<Actor, StoreError> {
    let lifecycle = &replica.lifecycle;
    let others = replica.cluster.others();
    lifecycle.set_startup_status("announcing its start to the other nodes");
    let announce = call_all(&replica.cluster, &others, announcement(replica));
    let (responses, ()) = tokio::join!(announce, learn_buckets(replica, &others));
    let is_new = disk_history == DiskHistory::None;
    let mut lost = match disk_history {
        DiskHistory::Lost(reason) => Some(reason),
        DiskHistory::None | DiskHistory::Intact => None,
    };
    for (peer, reply) in &responses {
        lost = lost.or(apply_reply(replica, *peer, reply)?);
    }
    if let Some(reason) = &lost
        && others.is_empty()
        && !lifecycle.boot_info.is_restored
    {
        return Err(StoreError(describe_unrecoverable_loss(reason)));
    }
    // Any two such sets of peers intersect, so one of them knows of a start that used the
    // incarnation.
    let (acknowledged, all) = replica.cluster.start_acknowledgements();
    let is_latest = all == 0 || 2 * acknowledged > all || mutation::is_on(Mutation::TrustCopy);
    // A directory that has never served has assigned no dots under its first incarnation.
    let is_proven = is_latest || (is_new && replica.cluster.is_start_known_to_majority());
    let incarnation = match &lost {
        None if is_proven => lifecycle.incarnation(),
        Some(_) if mutation::is_on(Mutation::ReuseActor) => lifecycle.incarnation(),
        None | Some(_) => lifecycle.next_incarnation(),
    };
    let actor = Actor { node: replica.cluster.id.0, incarnation };
    if incarnation != lifecycle.incarnation() {
        let mut writes = CounterReservations::delete_other_incarnations(actor, &replica.disk)?;
        writes.push(meta::write(rows::INCARNATION, &incarnation.to_be_bytes()));
        if let Some(reason) = &lost {
            writes.extend(mark_all_unverified(replica, reason));
            if !lifecycle.knew_of_loss() {
                writes.push(identity::discard());
            }
        }
        replica.disk.write_durably(writes).await?;
        match &lost {
            Some(reason) => {
                tracing::warn!(incarnation, reason, "{DATA_LOSS_MESSAGE}")
            }
            None => {
                tracing::info!(
                    incarnation,
                    "starting a new incarnation: too few nodes are reachable to confirm the \
                     previous one"
                )
            }
        }
    }
    Ok(actor)
}

fn announcement(replica: &LocalReplica) -> RecallRequest {
    RecallRequest { node: replica.cluster.id.0, start: replica.lifecycle.start() }
}

/// Applies a peer's reply to the announcement. Returns a description of the loss if the peer knows
/// of a start that the data directory has not seen.
///
/// # Errors
/// Another process serves under this node's name.
fn apply_reply(
    replica: &LocalReplica,
    peer: NodeId,
    reply: &RecallReply,
) -> Result<Option<String>, StoreError> {
    let cluster = &replica.cluster;
    let boot_info = &replica.lifecycle.boot_info;
    let known_start = reply.start;
    if reply.is_duplicate {
        return Err(StoreError(format!(
            "another process is running as {}: {peer} just reached it. One of the two uses a copy \
             of the other's data directory. Stop the duplicate and restart the other. An \
             additional node needs its own ID and an empty data directory",
            cluster.id
        )));
    }
    if !mutation::is_on(Mutation::SkipPromiseTransfer) {
        replica.paxos.raise_min_round(&replica.disk, reply.round);
    }
    if cluster.failure_detector.is_down(peer) {
        // Reachable; the next ping determines its state.
        cluster.failure_detector.record_failure(peer, PeerFault::Starting);
    }
    cluster.starts.acknowledge(peer);
    let is_lost = known_start.number >= boot_info.previous.number.max(1)
        && ![boot_info.id, boot_info.previous.id].contains(&known_start.id)
        && ![Mutation::IgnoreLaterStart, Mutation::TrustCopy].into_iter().any(mutation::is_on);
    if known_start.id != boot_info.id {
        replica.lifecycle.number_start_above(known_start.number);
    }
    Ok(is_lost
        .then(|| format!("{peer} knows of a later start than this data directory has recorded")))
}

/// Marks all owned partitions as unverified after a data loss. The returned writes must be
/// committed before anything else is acknowledged.
fn mark_all_unverified(replica: &LocalReplica, reason: &str) -> Vec<RowWrite> {
    let mut writes =
        replica.trust.record_data_loss(reason, replica.lifecycle.boot_info.is_restored);
    let has_watermarks = !replica.watermarks.between(Partition(0), Partition(u16::MAX)).is_empty();
    let loss = if has_watermarks { DataLoss::Partial } else { DataLoss::Wipe };
    feed::record_data_loss(&replica.indexes, loss);
    writes.push(replica.paxos.record_data_loss());
    writes.push(meta::removal(rows::LOST));
    writes
}

/// Fetches the bucket definitions from the peers, so that an empty node does not serve without
/// them. Unreachable peers are synchronized later, and an unknown bucket is looked up on demand.
async fn learn_buckets(replica: &LocalReplica, others: &[NodeId]) {
    let query = BucketsQuery { known_digest: replica.buckets.digest(), tokens: None, name: None };
    for (peer, reply) in call_all(&replica.cluster, others, query).await {
        gossip::merge_registry(&replica.buckets, peer, &reply).await;
    }
}

/// Returns the peers that currently respond to a request.
pub(crate) async fn responsive_peers(replica: &LocalReplica, peers: &[NodeId]) -> Vec<NodeId> {
    let query = BucketsQuery { known_digest: replica.buckets.digest(), tokens: None, name: None };
    call_all(&replica.cluster, peers, query).await.into_iter().map(|(peer, _)| peer).collect()
}

/// Handles a peer's start announcement. A peer that is considered up is pinged first, because a
/// copy of its data directory may have been started while it is still running.
///
/// `ping` builds a heartbeat for the peer, which shows whether another process uses its ID.
pub(crate) fn handle_announcement(
    replica: Arc<LocalReplica>,
    announcement_request: RecallRequest,
    ping: impl FnOnce() -> Ping + Send + 'static,
) -> HandlerReply {
    let peer = NodeId(announcement_request.node);
    let start_id = announcement_request.start.id;
    if !replica.cluster.failure_detector.is_up(peer) {
        return HandlerReply::defer(acknowledge_start(&replica, announcement_request));
    }
    HandlerReply::defer(async move {
        let ping = ping();
        let limit = DUPLICATE_PROBE_TIMEOUT + replica.cluster.failure_detector.round_trip(peer);
        // A node that is not serving yet does not respond to pings.
        let pong = replica.cluster.call(peer, ping, Policy::PROBE.within(limit)).await;
        let is_duplicate = pong.is_ok_and(|pong| pong.start_id != start_id)
            && !mutation::is_on(Mutation::TwoProcesses);
        if is_duplicate {
            let start = NodeStart::default();
            return Reply::Recalled(RecallReply { is_duplicate, start, round: 0 });
        }
        acknowledge_start(&replica, announcement_request).await
    })
}

/// Records a peer's start, and returns the reply once it is durable. The proofs of later starts
/// rely on this node to remember it.
fn acknowledge_start(
    replica: &LocalReplica,
    announcement: RecallRequest,
) -> impl Future<Output = Reply> + use<> {
    replica.cluster.restart_fence.advance(); // Must precede reading the promises.
    threads::wait_for_steps();
    let start = replica.cluster.starts.record(NodeId(announcement.node), announcement.start);
    let reply = RecallReply { is_duplicate: false, start, round: replica.paxos.highest_round() };
    let commit = replica.disk.write(Vec::new(), AckLevel::Durable);
    async move {
        if !mutation::is_on(Mutation::AcknowledgeStartUnsynced)
            && let Err(error) = commit.done().await
        {
            return failed(error.into());
        }
        Reply::Recalled(reply)
    }
}

/// Sends a request to the peers concurrently and returns the replies that arrive in time.
/// Unreachable peers cause only a short delay.
async fn call_all<M: Message + Clone>(
    cluster: &Arc<Cluster>,
    peers: &[NodeId],
    request: M,
) -> Vec<(NodeId, M::Reply)> {
    let calls = peers.iter().map(|peer| call_with_retry(cluster, *peer, request.clone()));
    let replies = peers.iter().zip(join_all(calls).await);
    replies.filter_map(|(peer, reply)| Some((*peer, reply?))).collect()
}

async fn call_with_retry<M: Message + Clone>(
    cluster: &Arc<Cluster>,
    peer: NodeId,
    request: M,
) -> Option<M::Reply> {
    let started_at = cluster.clock.now();
    let view = cluster.view();
    let is_remote = view.datacenter_of(peer) != view.datacenter_of(cluster.id);
    let allowance = if is_remote { WAN_ALLOWANCE } else { Duration::ZERO };
    let terms = Policy::CONTROL.until(started_at + RESPONSE_TIMEOUT + allowance);
    loop {
        match cluster.call(peer, request.clone(), terms).await {
            Err(CallFailure::Unreachable(error))
                if !matches!(error, CallError::Unsendable(_))
                    && cluster.clock.now() - started_at < CONNECT_TIMEOUT + allowance => {}
            result => return result.ok(),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Announces the start to a peer that was unreachable when this node began to serve.
pub(crate) async fn announce_to(replica: &LocalReplica, peer: NodeId) {
    if replica.lifecycle.actor().is_none() || replica.cluster.starts.is_acknowledged_by(peer) {
        return;
    }
    let reply = call_with_retry(&replica.cluster, peer, announcement(replica)).await;
    let Some(reply) = reply else { return };
    // No request may see the acknowledgement without the promises or the loss that it reports.
    let outcome = Scope::Node.run(|| match apply_reply(replica, peer, &reply)? {
        Some(reason) if !replica.trust.has_lost_data() => {
            start_new_incarnation(replica, &reason).map(drop)
        }
        Some(_) | None => Ok(()),
    });
    if let Err(error) = outcome {
        replica.disk.fail_permanently(error);
    }
}

/// Switches a running node to a new incarnation immediately and marks all its partitions as
/// unverified. Writes queued later become durable no earlier than this change.
///
/// # Errors
/// The storage failed.
pub(crate) fn start_new_incarnation(
    replica: &LocalReplica,
    reason: &str,
) -> Result<CommitTicket, StoreError> {
    let actor =
        Actor { node: replica.cluster.id.0, incarnation: replica.lifecycle.next_incarnation() };
    replica.lifecycle.set_actor(actor)?;
    let mut writes = mark_all_unverified(replica, reason);
    writes.push(identity::discard());
    writes.push(meta::write(rows::INCARNATION, &actor.incarnation.to_be_bytes()));
    tracing::warn!(incarnation = actor.incarnation, reason, "{DATA_LOSS_MESSAGE}");
    Ok(replica.disk.write(writes, AckLevel::Durable))
}
