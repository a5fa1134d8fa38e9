//! Selection of the Raft voters of the membership log.
//!
//! There are one, three or five voters. More would slow down every change without tolerating more
//! failures that occur in practice. Voters are spread over the datacenters, and then over the zones
//! of each. A healthy voter is retained, because every change of voters carries risk.

use std::cmp::Reverse;

use crate::{Member, NodeId, PlacementWarning, VOTERS_MAX, View};

/// Returns the desired voters for this view in ascending order. Healthy voters are retained unless
/// the spread can be improved. An odd voter goes to the datacenter with the most replicas.
///
/// Only active members vote. An unhealthy member, which has been unreachable for a long time or has
/// lost its log, is selected only if there is no alternative.
#[must_use]
pub fn voters(view: &View, is_healthy: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    let count = voter_count(view.eligible().count());
    let mut chosen: Vec<&Member> = Vec::new();
    while chosen.len() < count {
        let next = view.eligible().filter(|member| !chosen.contains(member)).min_by_key(|member| {
            let near = || chosen.iter().filter(|voter| voter.datacenter == member.datacenter);
            let in_zone = near().filter(|voter| voter.zone == member.zone).count();
            let replicas = view.datacenter_id(member.datacenter).map(|id| view.replicas_in(id));
            let spread = (near().count(), Reverse(replicas), in_zone);
            (!is_healthy(member.id), spread, !view.voters().contains(&member.id), member.id)
        });
        let Some(next) = next else { break };
        chosen.push(next);
    }
    let mut chosen: Vec<NodeId> = chosen.iter().map(|voter| voter.id).collect();
    chosen.sort_unstable();
    chosen
}

impl View {
    /// Returns a warning if several datacenters have replicas and the loss of one would take a
    /// majority of the desired voters with it.
    #[must_use]
    pub fn voter_warning(&self) -> Option<PlacementWarning> {
        if self.target_datacenters().len() < 2 {
            return None;
        }
        let all = voters(self, |_| true);
        self.datacenters.iter().find_map(|entry| {
            let voters =
                all.iter().filter(|voter| self.datacenter_of(**voter) == Some(entry.id)).count();
            let total = all.len();
            let warning = PlacementWarning::VoterMajority { datacenter: entry.name, voters, total };
            (2 * voters > total).then_some(warning)
        })
    }
}

/// Returns the number of voters for a cluster of this size. It is odd, because an even number
/// tolerates no additional failures.
pub(crate) fn voter_count(members: usize) -> usize {
    match members {
        0..=2 => 1,
        3 | 4 => 3,
        _ => VOTERS_MAX,
    }
}
