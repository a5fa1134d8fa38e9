//! Who owns what: `atoll.ring/v1`; and what is to be said of a ring that cannot be changed now, or was left half-changed.

use atoll_client::{MovesReport, View};
use atoll_ring::Member;
use serde::Serialize;

use crate::object;

/// A member, and how much of the ring it owns.
pub struct Share<'a> {
    /// The member.
    pub member: &'a Member,
    /// Partitions of which it is an owner.
    pub partitions: usize,
    /// Those of which it is the first.
    pub first_of: usize,
    /// The part of all replicas that it holds, up to 1.
    pub part: f64,
}

/// What each member owns.
pub fn shares(view: &View) -> Vec<Share<'_>> {
    let total = f64::from(view.partitions().count()) * f64::from(view.replicas());
    let of = |member| Share { member, partitions: 0, first_of: 0, part: 0.0 };
    let mut shares: Vec<Share> = view.members().iter().map(of).collect();
    for partition in view.partitions().all() {
        let owners = view.owners(partition).all();
        for share in shares.iter_mut().filter(|share| owners.contains(&share.member.id)) {
            share.partitions += 1;
            share.first_of += usize::from(owners.first() == Some(&share.member.id));
        }
    }
    for share in &mut shares {
        share.part = f64::from(u32::try_from(share.partitions).unwrap_or(u32::MAX)) / total;
    }
    shares
}

/// What is not as it should be with the placement.
pub fn warnings(view: &View) -> Vec<String> {
    view.warnings().iter().map(ToString::to_string).chain(left_over(view)).collect()
}

/// The document.
pub fn document(view: &View) -> impl Serialize + use<> {
    let shares = shares(view);
    let members = shares.iter().map(|share| {
        object! {
            node: share.member.id.to_string(),
            address: share.member.address.to_string(),
            zone: share.member.zone.clone(),
            weight: share.member.weight,
            incarnation: share.member.incarnation,
            partitions_owned: share.partitions,
            partitions_first: share.first_of,
            share: share.part,
        }
    });
    object! {
        schema: "atoll.ring/v1",
        cluster: view.cluster().to_string(),
        epoch: view.epoch().0,
        partitions: view.partitions().count(),
        replicas: view.replicas(),
        warnings: warnings(view),
        members: members.collect::<Vec<_>>(),
    }
}

/// What a cancelled change has left half-done, and how to end it.
pub fn left_over(view: &View) -> Option<String> {
    let (left, replicas) = (view.left_over(), view.replicas());
    let (partitions, have) = if left == 1 { ("partition", "has") } else { ("partitions", "have") };
    (left > 0).then(|| {
        format!(
            "a change was cancelled: {left} {partitions} {have} not {replicas} owners that stay; finish \
             with atoll cluster rebalance, or wish for what there was before"
        )
    })
}

/// The reason with its epoch, whether or not the node has said it already.
pub fn in_words(view: &View, why: &str) -> String {
    match why.contains("frozen") {
        true => why.to_owned(),
        false => format!("ring frozen at epoch {}: {why}", view.epoch()),
    }
}

/// Why the ring cannot be changed, if no node that answers can. In the words of the one that sees most voters.
pub fn frozen<'a>(reports: &[&'a MovesReport]) -> Option<&'a str> {
    if reports.iter().any(|report| report.frozen.is_empty()) {
        return None;
    }
    let best = reports.iter().max_by_key(|report| report.voters_reachable)?;
    Some(&best.frozen)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(voters_reachable: u8, frozen: &str) -> MovesReport {
        MovesReport { voters_reachable, frozen: frozen.into(), ..MovesReport::default() }
    }

    /// One node that can change the ring is enough; else who sees most says why.
    #[test]
    fn frozen_is_when_nobody_can() {
        let (alone, two, fine) = (report(1, "1 of 5"), report(2, "2 of 5"), report(3, ""));
        assert_eq!(frozen(&[&alone, &fine]), None);
        assert_eq!(frozen(&[&alone, &two]), Some("2 of 5"));
        assert_eq!(frozen(&[]), None);
    }
}
