//! Keeps the cluster connected when addresses change.
//!
//! At the start, the node makes sure that it is not a copy of a running node. It then advertises
//! its address in every hello, from which the peers learn it at once, and proposes it to the
//! membership log until the view has it. While a member is unreachable, it also dials the `join`
//! addresses, which is how nodes find each other after all of them have moved.

use std::{path::Path, sync::Arc, time::Duration};

use atoll_node::{
    Backoff,
    config::UnverifiedStart,
    membership::duplicate,
    node::Node,
    storage::{Keyspace, StoreError, commit::CommitQueue, rows},
};
use atoll_ring::{Address, Member, View};
use atoll_transport::{ExpectedPeer, Identity, Peers, Quic, Transport as _, resolve};
use atoll_wire::Role;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use rand::seq::SliceRandom as _;
use tokio::time::{Instant, sleep};

use super::NodeRunError;
use crate::{config::NodeConfig, listen};

/// The interval at which the view is compared with the advertised addresses.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which a default address is determined again, and at which a failure to announce
/// it is logged.
const REVIEW_INTERVAL: Duration = Duration::from_secs(30);

/// The shortest and the longest pause between two searches at the `join` addresses.
const SEARCH_PAUSE_MIN: Duration = Duration::from_millis(500);
const SEARCH_PAUSE_MAX: Duration = Duration::from_secs(15);

/// The maximum number of addresses that one search dials.
const SEARCH_DIALS_MAX: usize = 8;

/// Fails if another process runs under the ID of `member`, which is this node. `original` is the
/// directory from which the data directory was copied, if it is a copy.
pub(super) async fn refuse_duplicate(
    view: &View,
    member: &Member,
    config: &NodeConfig,
    identity: &Identity,
    original: Option<&Path>,
) -> Result<(), NodeRunError> {
    // Only one process can bind the address in the view, which makes the check unnecessary.
    let is_exclusive = member.address.socket_addr().is_some_and(|at| config.listen.contains(&at));
    if is_exclusive && original.is_none() {
        return Ok(());
    }
    let Some(witness) = duplicate::find(view, config.node, &config.join, identity).await else {
        return Ok(());
    };
    let node = config.node;
    let data = config.data.display();
    let evidence = if witness == node {
        "it has just responded".to_owned()
    } else {
        format!("{witness} has just reached it")
    };
    let origin = match original {
        Some(original) => format!("{data} is a copy of {}", original.display()),
        None => "This host probably has a copy of its credentials or its disk".to_owned(),
    };
    Err(NodeRunError::Duplicate(format!(
        "cannot start at {}: another process is running as {node}, registered at {}, and \
         {evidence}. {origin}. To move the node, stop the other process first. An additional node \
         needs its own ID and an empty directory",
        config.listen[0], member.address
    )))
}

/// Returns the mode of recovery for this start. A node that appears at a new address without a
/// clean stop, or in a copied directory, looks like a clone whose original is out of reach. It does
/// not count in strong and strict quorums until the other replicas have seen it.
pub(super) fn unverified_start(
    view: &View,
    config: &NodeConfig,
    advertised: &Address,
    disk: &CommitQueue,
    is_copy: bool,
) -> Result<UnverifiedStart, StoreError> {
    let has_row = |row| disk.get(Keyspace::Meta, &Bytes::from_static(row)).map(|row| row.is_some());
    let has_moved = view.member(config.node).is_some_and(|member| member.address != *advertised);
    if has_moved && has_row(rows::START)? && (is_copy || !has_row(rows::CLEAN)?) {
        tracing::warn!(
            address = %advertised,
            "starting at a new address after an unclean stop or from a copied directory: this \
             start uses unverified_start = wait"
        );
        return Ok(UnverifiedStart::Wait);
    }
    Ok(config.unverified_start)
}

/// Starts sending the address to peers, and redials a peer as soon as its new address is known.
pub(super) fn advertise(quic: &Quic, peers: &Arc<Peers>, address: Address) {
    quic.advertise(address);
    let peers = Arc::downgrade(peers);
    quic.on_peer_moved(move |node| {
        if let Some(peers) = peers.upgrade() {
            peers.on_peer_activity(node);
        }
    });
}

/// Announces the addresses and searches for moved members until the task is aborted.
pub(super) async fn maintain(node: Arc<Node>, quic: Quic, config: NodeConfig, address: Address) {
    tokio::join!(announce(&node, &quic, &config, address), search(&node, &quic, &config));
}

async fn announce(node: &Node, quic: &Quic, config: &NodeConfig, mut address: Address) {
    let mut next_review = Instant::now() + REVIEW_INTERVAL;
    loop {
        let outcome = node.announce_addresses(&address, config.advertise_clients.as_ref()).await;
        if Instant::now() >= next_review {
            next_review = Instant::now() + REVIEW_INTERVAL;
            if let Err(reason) = outcome {
                tracing::warn!(%address, reason, "cannot announce this node's addresses; retrying");
            }
            address = listen::advertised(config, Some(&node.view())).await;
            quic.advertise(address.clone());
        }
        sleep(ANNOUNCE_INTERVAL).await;
    }
}

/// Dials the `join` addresses while a member is unreachable. The hellos exchange the addresses.
async fn search(node: &Node, quic: &Quic, config: &NodeConfig) {
    let mut backoff = Backoff::default();
    while !config.join.is_empty() {
        sleep(backoff.next_delay(SEARCH_PAUSE_MIN, SEARCH_PAUSE_MAX)).await;
        if !node.has_unreachable_peer() {
            backoff.reset();
            continue;
        }
        // A name may stand for several nodes, and this node may be one of them.
        let mut sockets = Vec::new();
        let mut lookups = stream::iter(config.join.clone())
            .map(|seed| async move { resolve(&seed).await })
            .buffer_unordered(SEARCH_DIALS_MAX);
        while let Some(resolved) = lookups.next().await {
            sockets.extend(resolved.unwrap_or_default());
        }
        sockets.shuffle(&mut rand::rng());
        let dials = sockets.into_iter().take(SEARCH_DIALS_MAX).map(|socket| async move {
            let _ = quic.dial(socket, ExpectedPeer::AnyNode, Role::Node, Some(node.id())).await;
        });
        futures_util::future::join_all(dials).await;
    }
}
