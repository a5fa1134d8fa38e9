//! Brings this node's addresses in the view up to date.

use atoll_ring::{Address, MemberState, MembershipCommand};

use super::Node;
use crate::membership::identity;

impl Node {
    /// Proposes these addresses if the view has others. The error is the reason why the view is
    /// still out of date.
    pub(crate) async fn announce_addresses(
        &self,
        address: &Address,
        for_clients: Option<&Address>,
    ) -> Result<(), String> {
        let (view, node) = (self.view(), self.id());
        let client_address = for_clients.filter(|for_clients| *for_clients != address).cloned();
        let Some(member) = view.member(node).filter(|member| member.state != MemberState::Dead)
        else {
            return Ok(());
        };
        if (&member.address, &member.client_address) == (address, &client_address) {
            return Ok(());
        }
        // A voter acknowledges a start only if it cannot reach another process with this ID, so a
        // copy of a running node never redirects the traffic of the original.
        let has_acknowledged =
            |voter: &&_| **voter == node || self.cluster.starts.is_acknowledged_by(**voter);
        if self.replica.lifecycle.actor().is_none()
            || 2 * view.voters().iter().filter(has_acknowledged).count() <= view.voters().len()
        {
            return Err("a majority of the voters has not been reached yet".into());
        }
        let command =
            MembershipCommand::Announce { node, address: address.clone(), client_address };
        let epoch = identity::propose(&self.membership, command).await?;
        tracing::info!(old = %member.address, %address, %epoch, "announced this node's addresses");
        Ok(())
    }

    /// Returns true if some member does not respond at any known address.
    pub(crate) fn has_unreachable_peer(&self) -> bool {
        self.cluster.others().iter().any(|peer| self.cluster.failure_detector.is_unreachable(*peer))
    }
}
