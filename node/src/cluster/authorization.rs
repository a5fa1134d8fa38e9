//! Authorization of nodes: a certificate says who somebody is, the view whether that counts for anything.
//!
//! A certificate outlives what it was made for: the node was removed, or never came. So whoever speaks as a node is looked up in
//! our view before anything else is done.
//!
//! | the sender | gets |
//! |---|---|
//! | is a member | whatever the message is for; voters and owners alone get more, see there |
//! | was removed | the view, which tells it so |
//! | is invited, and in time | the view, and its registration |
//! | is nobody we know | nothing. If it speaks of a newer view than ours it waits until we have that from a member |
//!
//! **Who is believed about the view.** Members, because a stranger could make one up. A node that was away while all members were
//! replaced knows strangers only: after [`STRANDED_AFTER`] without a member within reach it asks them.

use std::time::Duration;

use atoll_ring::{Epoch, Invitation, NodeId, View};
use atoll_transport::Caller;
use atoll_wire::{Envelope, ErrorCode, Failure, Request, Role};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::cluster::Cluster;

/// How long strangers alone must have been heard before they are asked for a view. A node that starts hears members first.
const STRANDED_AFTER: Duration = Duration::from_secs(5);

/// What a view says of somebody with a node's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Member,
    Removed(Epoch),
    Invited,
    Stranger,
}

impl Standing {
    fn of(view: &View, node: NodeId, wall_ms: impl Fn() -> u64) -> Self {
        if view.member(node).is_some() {
            return Standing::Member;
        }
        if let Some(since) = view.removed_since(node) {
            return Standing::Removed(since);
        }
        let is_open = |open: &Invitation| open.node == node && open.expires_ms >= wall_ms();
        if view.invitations().iter().any(is_open) { Standing::Invited } else { Standing::Stranger }
    }
}

/// Whether a request is served.
#[derive(Debug)]
pub(crate) enum Verdict {
    Served,
    /// Not before our view is the one that the sender speaks of.
    AfterCatchUp,
    Refused(Failure),
}

/// Whether our view lets the sender ask for this. Clients are not nodes: what they may do is in their certificate alone.
pub(crate) fn judge(
    cluster: &Cluster,
    caller: &Caller,
    envelope: &Envelope,
    request: &Request,
) -> Verdict {
    if envelope.role != Role::Node {
        return Verdict::Served;
    }
    let refused = |code, detail| Verdict::Refused(Failure::refused(code, detail));
    let Some(peer) = caller.node else {
        return refused(ErrorCode::NotPermitted, "a node says who it is".into());
    };
    let view = cluster.view();
    match (Standing::of(&view, peer, || cluster.clock.wall_ms()), request) {
        (Standing::Member, _)
        | (_, Request::Hello(_))
        | (Standing::Removed(_) | Standing::Invited, Request::View(_))
        | (Standing::Invited, Request::Propose(_)) => Verdict::Served,
        (Standing::Removed(since), _) => {
            let detail = format!("{peer} was removed from the ring in epoch {since}");
            refused(ErrorCode::Removed, detail)
        }
        (Standing::Invited | Standing::Stranger, _) if envelope.epoch > view.epoch() => {
            Verdict::AfterCatchUp
        }
        (Standing::Invited | Standing::Stranger, _) => {
            let detail = format!(
                "{peer} is no member of the ring and no invitation for it is open; an operator makes one: atoll cluster token"
            );
            refused(ErrorCode::NotPermitted, detail)
        }
    }
}

/// Whether nobody but strangers is there.
#[derive(Default)]
pub(crate) struct Stranded {
    /// Since when, as far as they have been heard.
    since: Mutex<Option<Instant>>,
}

impl Stranded {
    /// A stranger has spoken, and this is how many members are within reach.
    fn hears_stranger(&self, now: Instant, members_up: usize) -> bool {
        let mut since = self.since.lock();
        if members_up > 0 {
            *since = None;
            return false;
        }
        now - *since.get_or_insert(now) >= STRANDED_AFTER
    }
}

/// Whether this peer may tell us of a newer view.
pub(crate) fn is_believed(cluster: &Cluster, peer: NodeId) -> bool {
    let view = cluster.view();
    if view.member(peer).is_some() {
        return true;
    }
    let others = cluster.others();
    let up = others.iter().filter(|other| cluster.failure_detector.is_up(**other)).count();
    let is_stranded = cluster.stranded.hears_stranger(cluster.clock.now(), up);
    is_stranded && !others.is_empty() && view.removed_since(peer).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Strangers are listened to when nobody else was there for a while, and a member that shows up ends that.
    #[tokio::test(start_paused = true)]
    async fn strangers_are_asked_when_nobody_else_is_left() {
        let (stranded, began) = (Stranded::default(), Instant::now());
        let after = |seconds| began + Duration::from_secs(seconds);
        assert!(!stranded.hears_stranger(after(0), 0));
        assert!(!stranded.hears_stranger(after(4), 0));
        assert!(!stranded.hears_stranger(after(6), 1), "a member knows better");
        assert!(!stranded.hears_stranger(after(7), 0), "the time begins anew");
        assert!(stranded.hears_stranger(after(12), 0));
    }
}
