//! Selection of the Raft voters of the membership log.
//!
//! There are one, three or five voters. More would slow down every change without tolerating more
//! failures that occur in practice. Voters are spread over as many zones as possible. A healthy
//! voter is retained, because every change of voters carries risk.

use std::collections::BTreeMap;

use crate::{MemberState, NodeId, VOTERS_MAX, View};

/// Returns the desired voters for this view in ascending order. Healthy voters are retained unless
/// zone coverage can be improved.
///
/// Only active members vote. An unhealthy member, which has been unreachable for a long time or has
/// lost its log, is selected only if there is no alternative.
#[must_use]
pub fn voters(view: &View, is_healthy: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    let active = || view.members().iter().filter(|member| member.state == MemberState::Active);
    let count = voter_count(active().count());
    let mut chosen: Vec<NodeId> = Vec::new();
    let mut per_zone: BTreeMap<&str, usize> = BTreeMap::new();
    while chosen.len() < count {
        let next = active().filter(|member| !chosen.contains(&member.id)).min_by_key(|member| {
            let in_zone = per_zone.get(member.zone.as_str()).copied().unwrap_or(0);
            (!is_healthy(member.id), in_zone, !view.voters().contains(&member.id), member.id)
        });
        let Some(next) = next else { break };
        *per_zone.entry(&next.zone).or_default() += 1;
        chosen.push(next.id);
    }
    chosen.sort_unstable();
    chosen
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
