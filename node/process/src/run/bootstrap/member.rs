//! The part of the bootstrap protocol that a running node performs if it has no `view` setting.
//!
//! A new member takes its share of the ring, unless `join_ring` is false. Every member also calls
//! the addresses of unreachable members. An empty host there then knows that it must not found a
//! cluster, and two clusters with the same credentials detect each other.

use std::{sync::Arc, time::Duration};

use atoll_node::{
    membership::bootstrap::{Contact, Inquiry, Response},
    node::Node,
};
use atoll_ring::{Address, MemberState, RebalancePlan, TopologyChange};
use atoll_transport::{ExpectedPeer, Quic};
use atoll_wire::Role;
use futures_util::future::join_all;

use super::{
    state,
    survey::{RESPONSE_TIMEOUT, inquire},
};
use crate::{config::NodeConfig, run::NodeRunError};

/// The pause between attempts to join the ring, and between calls to unreachable members.
const PAUSE: Duration = Duration::from_millis(500);

/// The maximum number of unreachable members that are called at once.
const CALLS_MAX: usize = 3;

/// Runs until an older cluster supersedes this one, and returns the reason to stop.
pub(crate) async fn run(node: Arc<Node>, quic: Quic, config: NodeConfig) -> NodeRunError {
    let mut reported = node.older_cluster();
    let reported = async move {
        reported
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|older| older.clone())
            .expect("the node holds the sender")
    };
    let joining = async {
        if config.bootstrap.join_ring {
            take_share(&node, &quic).await;
        }
        std::future::pending().await
    };
    let older = tokio::select! { biased;
        older = reported => older,
        older = joining => older,
        older = call_unreachable(&node, &quic) => older,
    };
    tracing::error!(older = %older.cluster, address = %older.address, "an older cluster with the \
        same credentials has returned; this node stops serving");
    match state::mark_superseded(&config.data, &older) {
        Ok(()) => NodeRunError::Superseded,
        Err(error) => error.into(),
    }
}

/// Sends an inquiry to any host at an address.
async fn call(quic: &Quic, address: &Address, inquiry: Inquiry) -> Option<Response> {
    let dial = quic.dial(address, ExpectedPeer::AnyNode, Role::Node, None);
    let link = tokio::time::timeout(RESPONSE_TIMEOUT, dial).await.ok()?.ok()?;
    inquire(&link, &inquiry, RESPONSE_TIMEOUT).await.ok()
}

/// Calls unreachable members in turn. Returns when one of them belongs to an older cluster.
async fn call_unreachable(node: &Node, quic: &Quic) -> Contact {
    let mut turn = 0;
    let mut reported = None;
    loop {
        tokio::time::sleep(PAUSE).await;
        let view = node.view();
        let Some(own) = view.member(node.id()).map(|me| &me.address) else { continue };
        let unreachable = view.members().iter().filter(|member| node.is_unreachable(member.id));
        let addresses: Vec<&Address> = unreachable.map(|member| &member.address).collect();
        let count = addresses.len().min(CALLS_MAX);
        turn = (turn + count) % addresses.len().max(1);
        let calls = addresses.iter().cycle().skip(turn).take(count).map(|&address| {
            let sender = Contact { cluster: view.cluster(), address: own.clone() };
            let inquiry = Inquiry::Expected { sender, address: address.clone() };
            async move { (address, call(quic, address, inquiry).await) }
        });
        for (address, response) in join_all(calls.collect::<Vec<_>>()).await {
            let Some(Response::Member { contact, .. }) = response else { continue };
            if contact.precedes(view.cluster()) && contact.address == *address {
                return contact;
            }
            let other = contact.cluster;
            if other != view.cluster() && reported.replace(other) != Some(other) {
                tracing::error!(%address, %other, "a node of another cluster answers at the \
                    address of a member; no data is exchanged with it");
            }
        }
    }
}

/// Adds this node to the ring if it is registered but owns nothing yet. Only one change can be in
/// progress, so several new members take turns.
async fn take_share(node: &Node, quic: &Quic) {
    let mut logged = String::new();
    while node.view().member(node.id()).is_some_and(|me| me.state == MemberState::Joining) {
        tokio::time::sleep(PAUSE).await;
        match try_join(node, quic).await {
            Ok(()) => return tracing::info!("joined the ring; partitions are moving to this node"),
            Err(reason) if reason != logged => {
                tracing::info!(reason, "waiting to join the ring");
                logged = reason;
            }
            Err(_) => {}
        }
    }
}

async fn try_join(node: &Node, quic: &Quic) -> Result<(), String> {
    let view = node.view();
    let own = view.member(node.id()).ok_or("this node was removed")?.address.clone();
    if view.has_moves() {
        return Err("another change of the ring is in progress".into());
    }
    // Moves to a node that the others cannot reach would block all later changes.
    let calls = view
        .voters()
        .iter()
        .filter_map(|voter| view.member(*voter))
        .map(|voter| call(quic, &voter.address, Inquiry::State(own.clone())));
    let is_confirmed = |response: &Option<Response>| {
        matches!(response, Some(Response::Member { is_address_up: true, .. }))
    };
    if !join_all(calls.collect::<Vec<_>>()).await.iter().any(is_confirmed) {
        return Err(format!("no voter reaches this node at {own}; check `advertise`"));
    }
    let change = TopologyChange::Join { node: node.id() };
    let plan = tokio::task::spawn_blocking(move || RebalancePlan::new(&view, &change))
        .await
        .map_err(|e| e.to_string())?
        .map_err(|e| e.to_string())?;
    node.propose_about_itself(plan.command()).await.map(drop)
}
