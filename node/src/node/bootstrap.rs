//! Connects the node to the bootstrap protocol, whose senders need not be members.

use atoll_ring::{Epoch, MembershipCommand, NodeId};
use atoll_transport::{Caller, HandlerReply};
use futures_util::FutureExt as _;
use tokio::sync::watch;

use super::Node;
use crate::membership::{
    bootstrap::{self, Contact, Inquiry},
    identity,
};

impl Node {
    pub(super) fn handle_inquiry(&self, caller: Caller, inquiry: Inquiry) -> HandlerReply {
        let (membership, older_cluster) = (self.membership.clone(), self.older_cluster.clone());
        let answer = bootstrap::answer(membership, older_cluster, caller, inquiry);
        HandlerReply::defer(answer.map(|response| response.to_reply()))
    }

    /// Subscribes to the report of an older cluster that expects a member at this node's address.
    pub(crate) fn older_cluster(&self) -> watch::Receiver<Option<Contact>> {
        self.older_cluster.subscribe()
    }

    /// Returns true if another member does not respond at all.
    pub(crate) fn is_unreachable(&self, member: NodeId) -> bool {
        member != self.cluster.id && self.cluster.failure_detector.is_unreachable(member)
    }

    /// Sends a command about this node to the leader. The error is a human-readable reason.
    pub(crate) async fn propose_about_itself(
        &self,
        command: MembershipCommand,
    ) -> Result<Epoch, String> {
        identity::propose(&self.membership, command).await
    }
}
