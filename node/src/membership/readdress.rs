//! Checks with the other members whether a node may start at a new address.
//!
//! Peers connect to a node at its address in the view. A node that listens elsewhere either was
//! moved by an operator (`atoll cluster alter --address`) or is a copy of a node that still runs at
//! the old address. Its own view dates from its last stop and cannot distinguish the two. It
//! therefore queries the other members, using its node certificate, before it listens or writes
//! anything.
//!
//! If too few voters are reachable to commit a new address, because they moved too or there are no
//! others, the address could never be registered. In that case the addresses in the configured view
//! file are used, unless a node responds at the old address.

use std::time::Duration;

use atoll_ring::{Epoch, NodeId, View, ViewUpdate};
use atoll_transport::{ExpectedPeer, Identity, Quic};
use atoll_wire::{BucketId, Channel, Envelope, Reply, Request, Role, ViewQuery};
use tokio::task::JoinSet;

use crate::config::NodeConfig;

/// Timeout for the other members. Running nodes respond much faster, and stopped ones should not
/// delay a rejection for long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The outcome of the address check.
pub(crate) enum AddressCheck {
    /// The newest view of any member lists the node at its new address.
    Moved(Box<View>),
    /// The new address is not registered although a majority of voters is reachable, or the node
    /// still runs at its old address.
    NotRegistered,
    /// Too few voters are reachable, and no node responds at the old address.
    NoQuorum,
}

/// Fetches the views of all members, including any process still running at this node's old
/// address.
pub(crate) async fn check_address(
    view: &View,
    config: &NodeConfig,
    identity: &Identity,
) -> AddressCheck {
    let me = config.node;
    let Ok(quic) = Quic::bind_outbound(identity) else { return AddressCheck::NotRegistered };
    let mut queries = JoinSet::new();
    for member in view.members() {
        let (quic, id, address) = (quic.clone(), member.id, member.address.clone());
        queries.spawn(async move {
            let dial = quic.dial(address, ExpectedPeer::Node(id), Role::Node, Some(me));
            let request_future = async { view_at(&dial.await.ok()?).await };
            let view = tokio::time::timeout(RESPONSE_TIMEOUT, request_future).await.ok().flatten();
            view.map(|view| (id, view))
        });
    }
    let mut responses: Vec<(NodeId, View)> =
        queries.join_all().await.into_iter().flatten().collect();
    quic.close(Duration::from_millis(5)).await;
    responses.retain(|(_, peer_view)| peer_view.cluster() == view.cluster());
    let is_copy = responses.iter().any(|(id, _)| *id == me);
    let responding_voters = responses.iter().filter(|(id, _)| view.voters().contains(id)).count();
    let newest = responses.into_iter().map(|(_, view)| view).max_by_key(View::epoch);
    match newest {
        Some(view) if view.member(me).is_some_and(|member| member.address == config.advertise) => {
            AddressCheck::Moved(Box::new(view))
        }
        _ if is_copy || 2 * responding_voters > view.voters().len() => AddressCheck::NotRegistered,
        _ => AddressCheck::NoQuorum,
    }
}

async fn view_at(link: &atoll_transport::Link) -> Option<View> {
    let envelope = Envelope {
        epoch: Epoch(0),
        remaining_ms: 1000,
        operation: 0,
        bucket: BucketId([0; 16]),
        trace: false,
        role: Role::Node,
    };
    let request = Request::View(ViewQuery { known_epoch: 0 });
    match link.call(Channel::Control, &envelope, &request).await {
        Ok((_, Reply::View(reply))) => match postcard::from_bytes(&reply.view) {
            Ok(ViewUpdate::View(view)) => Some(*view),
            Ok(ViewUpdate::Entries(_)) | Err(_) => None,
        },
        Ok(_) | Err(_) => None,
    }
}
