//! Detects events by comparing consecutive observations of the node's state.

use std::{collections::BTreeMap, sync::Arc};

use atoll_ring::{MemberState, NodeId, View};
use atoll_transport::renewal::EXPIRY_WARNING_PERIOD;
use atoll_wire::{BucketId, history::HistoryEventKind as Kind};

use crate::node::Node;

const DAY_MS: u64 = 86_400_000;

/// The kind of an event, the node that it concerns (0 for none) and its detail.
type Change = (Kind, u32, String);

/// The parts of a node's state whose changes are events.
pub(super) struct Observation {
    view: Arc<View>,
    /// The peers that have been up or down, and which of the two they were last.
    peers: BTreeMap<NodeId, bool>,
    /// The last known leader.
    leader: Option<NodeId>,
    bucket_digest: u64,
    buckets: BucketNames,
    certificate_expires_ms: u64,
    certificate_warning: String,
    is_read_only: bool,
}

impl Observation {
    /// Observes the node, and returns the changes since the `earlier` observation. Without one,
    /// only the node's current problems are reported.
    pub(super) fn take(node: &Node, earlier: Option<Observation>) -> (Observation, Vec<Change>) {
        let mut state = earlier.unwrap_or_else(|| Observation {
            view: node.view(),
            peers: BTreeMap::new(),
            leader: None,
            bucket_digest: node.replica.buckets.digest(),
            buckets: BucketNames::of(node),
            certificate_expires_ms: node.certificate.expires_ms(),
            certificate_warning: String::new(),
            is_read_only: false,
        });
        let view = node.view();
        let mut changes = view_changes(&state.view, &view);
        state.view = view;
        state.follow_peers(node, &mut changes);
        state.follow_buckets(node, &mut changes);
        state.follow_own_health(node, &mut changes);
        (state, changes)
    }

    fn follow_peers(&mut self, node: &Node, changes: &mut Vec<Change>) {
        self.peers.retain(|peer, _| self.view.member(*peer).is_some());
        let detector = &node.cluster.failure_detector;
        for peer in node.cluster.others() {
            let is_up = detector.is_up(peer);
            if (is_up || detector.is_unreachable(peer))
                && self.peers.insert(peer, is_up) == Some(!is_up)
            {
                changes.push((if is_up { Kind::Up } else { Kind::Down }, peer.0, String::new()));
            }
        }
        if let Some(leader) = node.membership.log.status().leader
            && self.leader.replace(leader).is_some_and(|earlier| earlier != leader)
        {
            changes.push((Kind::LeaderChanged, leader.0, String::new()));
        }
    }

    fn follow_buckets(&mut self, node: &Node, changes: &mut Vec<Change>) {
        let digest = node.replica.buckets.digest();
        if std::mem::replace(&mut self.bucket_digest, digest) == digest {
            return;
        }
        let BucketNames { live, dropped } = BucketNames::of(node);
        let mut add = |kind, name: &String| changes.push((kind, 0, name.clone()));
        for (id, name) in &self.buckets.live {
            if !live.contains_key(id) {
                add(Kind::BucketDropped, name);
            }
        }
        // A bucket can be created and dropped between two observations.
        for (id, name) in &dropped {
            if !self.buckets.live.contains_key(id) && !self.buckets.dropped.contains_key(id) {
                add(Kind::BucketCreated, name);
                add(Kind::BucketDropped, name);
            }
        }
        for (id, name) in &live {
            if !self.buckets.live.contains_key(id) {
                add(Kind::BucketCreated, name);
            }
        }
        self.buckets = BucketNames { live, dropped };
    }

    fn follow_own_health(&mut self, node: &Node, changes: &mut Vec<Change>) {
        let mut add = |kind, detail: &str| changes.push((kind, node.id().0, detail.to_owned()));
        let expires_ms = node.certificate.expires_ms();
        if std::mem::replace(&mut self.certificate_expires_ms, expires_ms) != expires_ms {
            add(Kind::CertificateRenewed, "");
        }
        let warning = certificate_warning(
            &node.certificate.problem(),
            expires_ms,
            node.cluster.time.local_ms(),
        );
        if warning != self.certificate_warning && !warning.is_empty() {
            add(Kind::CertificateWarning, &warning);
        }
        self.certificate_warning = warning;
        let is_read_only = !node.replica.disk_space.read_only().is_empty();
        if std::mem::replace(&mut self.is_read_only, is_read_only) != is_read_only {
            add(if is_read_only { Kind::ReadOnly } else { Kind::Writable }, "");
        }
    }
}

/// The names of the buckets in a node's registry.
#[derive(Default)]
struct BucketNames {
    live: BTreeMap<BucketId, String>,
    dropped: BTreeMap<BucketId, String>,
}

impl BucketNames {
    fn of(node: &Node) -> BucketNames {
        let mut all = BucketNames::default();
        let registry = node.replica.buckets.registry();
        for (id, entry) in registry.user_entries().filter(|(_, entry)| !entry.is_staged) {
            let names = if entry.dropped { &mut all.dropped } else { &mut all.live };
            names.insert(id, entry.definition.name.to_string());
        }
        all
    }
}

/// Describes the problem of a certificate, or returns an empty string. The text about an
/// approaching expiry changes daily, which repeats the event.
fn certificate_warning(problem: &str, expires_ms: u64, now_ms: u64) -> String {
    let remaining_ms = expires_ms.saturating_sub(now_ms);
    if !problem.is_empty() {
        return format!("was not renewed: {problem}");
    }
    if expires_ms == 0 || u128::from(remaining_ms) >= EXPIRY_WARNING_PERIOD.as_millis() {
        return String::new();
    }
    match remaining_ms.div_ceil(DAY_MS) {
        0 => "has expired".into(),
        1 => "expires within a day".into(),
        days => format!("expires within {days} days"),
    }
}

fn view_changes(earlier: &View, later: &View) -> Vec<Change> {
    let mut changes = Vec::new();
    if earlier.epoch() == later.epoch() {
        return changes;
    }
    let is_leaving = |state| matches!(state, MemberState::Leaving | MemberState::Dead);
    for member in later.members() {
        let Some(before) = earlier.member(member.id) else {
            changes.push((Kind::Joined, member.id.0, String::new()));
            continue;
        };
        if before.address != member.address {
            changes.push((Kind::AddressChanged, member.id.0, member.address.to_string()));
        }
        if !is_leaving(before.state) && is_leaving(member.state) {
            changes.push((Kind::Leaving, member.id.0, String::new()));
        }
    }
    // A short rebalancing can begin and end between two observations.
    let has_moved = || {
        let owners = |view, partition| View::target_owners(view, partition);
        later.partitions().all().any(|at| owners(earlier, at) != owners(later, at))
    };
    let was_moving = earlier.has_moves();
    let is_moving = later.has_moves();
    let is_short = !was_moving && !is_moving && has_moved();
    if is_short || !was_moving && is_moving {
        changes.push((Kind::MovesStarted, 0, String::new()));
    }
    if is_short || was_moving && !is_moving {
        changes.push((Kind::MovesFinished, 0, String::new()));
    }
    let removed = earlier.members().iter().filter(|member| later.member(member.id).is_none());
    changes.extend(removed.map(|member| (Kind::Left, member.id.0, String::new())));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_warning_begins_30_days_before_the_expiry() {
        let at = |remaining_ms| certificate_warning("", DAY_MS + remaining_ms, DAY_MS);
        assert_eq!(at(30 * DAY_MS), "");
        assert_eq!(at(30 * DAY_MS - 1), "expires within 30 days");
        assert_eq!(at(DAY_MS), "expires within a day");
        assert_eq!(at(0), "has expired");
        assert_eq!(certificate_warning("", 0, DAY_MS), "", "0 means that the expiry is unknown");
        assert_eq!(certificate_warning("no key", u64::MAX, 0), "was not renewed: no key");
    }
}
