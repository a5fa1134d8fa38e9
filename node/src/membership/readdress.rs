//! A node that is started at another address than before: the other members say whether it may.
//!
//! The others look for a node at the address that the view has for it. A node that listens elsewhere is one of two things: it
//! was moved, and an operator has said so (`atoll cluster alter --address`), or it is a copy of a node that still runs at its old
//! place. Its own view, which is as old as its last stop, cannot tell them apart. So it asks, with the certificate of the
//! node, before it has listened anywhere or written anything.
//!
//! If too few voters are there to be told of a new address, because they were moved as well, or because there are no others,
//! nobody could ever say it. Then the new addresses count that stand in the view file of the settings, unless somebody answers at
//! the old one.

use std::time::Duration;

use atoll_ring::{Epoch, NodeId, Update, View};
use atoll_transport::{Expect, Identity, Quic};
use atoll_wire::{BucketId, Envelope, Lane, Reply, Request, Role, ViewQuery};
use tokio::task::JoinSet;

use crate::config::NodeConfig;

/// How long the others may take. Who runs answers in much less, and who does not shall not hold up a refusal for long.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// What came of asking.
pub(crate) enum Asked {
    /// The newest view that any member has. In it the node is where it listens now.
    Moved(Box<View>),
    /// Enough voters are there to be told, and were not.
    NotTold,
    /// Too few are there, and nobody answers at the old address.
    Alone,
}

/// Asks the others where the node is, and its old address whether it is still there.
pub(crate) async fn ask(view: &View, config: &NodeConfig, identity: &Identity) -> Asked {
    let me = config.node;
    let Some(old) = view.member(me).map(|member| member.address) else { return Asked::NotTold };
    let Ok(quic) = Quic::for_dialling(old, identity) else { return Asked::NotTold };
    let mut asked = JoinSet::new();
    for member in view.members() {
        let (quic, id, address) = (quic.clone(), member.id, member.address);
        asked.spawn(async move {
            let dial = quic.dial(address, Expect::Node(id), Role::Node, Some(me));
            let asking = async { view_at(&dial.await.ok()?).await };
            let view = tokio::time::timeout(ANSWER_LIMIT, asking).await.ok().flatten();
            view.map(|view| (id, view))
        });
    }
    let mut answers: Vec<(NodeId, View)> = asked.join_all().await.into_iter().flatten().collect();
    quic.close(Duration::from_millis(5)).await;
    answers.retain(|(_, theirs)| theirs.cluster() == view.cluster());
    let is_copy = answers.iter().any(|(id, _)| *id == me);
    let heard = answers.iter().filter(|(id, _)| view.voters().contains(id)).count();
    let newest = answers.into_iter().map(|(_, view)| view).max_by_key(View::epoch);
    match newest {
        Some(view) if view.member(me).is_some_and(|member| member.address == config.listen) => {
            Asked::Moved(Box::new(view))
        }
        _ if is_copy || 2 * heard > view.voters().len() => Asked::NotTold,
        _ => Asked::Alone,
    }
}

async fn view_at(link: &atoll_transport::Link) -> Option<View> {
    let envelope = Envelope {
        epoch: Epoch(0),
        left_ms: 1000,
        operation: 0,
        bucket: BucketId([0; 16]),
        trace: false,
        role: Role::Node,
    };
    let asked = Request::View(ViewQuery { have: 0 });
    match link.call(Lane::Control, &envelope, &asked).await {
        Ok((_, Reply::View(reply))) => match postcard::from_bytes(&reply.view) {
            Ok(Update::View(view)) => Some(*view),
            Ok(Update::Entries(_)) | Err(_) => None,
        },
        Ok(_) | Err(_) => None,
    }
}
