//! Selects the owners that a listing or a range read scans, and counts their responses.
//!
//! The rules are those of a get, except that no fallback replaces an owner.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use atoll_ring::{NodeId, Quorum};
use atoll_wire::{ErrorCode, Failure, RecoveryStatus};
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use tokio::time::Instant;

use super::proof::Proof;
use crate::{
    catalog::route::KeyRoute,
    mutation::{self, Mutation},
    replica::LocalReplica,
    trust::WAIT_ADVICE,
};

/// Time after which another owner is scanned in addition to one that has not responded. The failure
/// detector takes several seconds to notice a crash.
const SCAN_HEDGE_DELAY: Duration = Duration::from_millis(200);

/// An owner's response to a scan.
pub(super) trait ScanResponse {
    /// Returns whether the owner may have lost some of the scanned rows.
    fn recovery_status(&self) -> RecoveryStatus;
}

impl ScanResponse for RecoveryStatus {
    fn recovery_status(&self) -> RecoveryStatus {
        *self
    }
}

/// Scans enough owners to meet every clause of r. The result also includes the responses of
/// unverified owners, which do not count. `scan_owner` returns `None` if an owner fails.
///
/// The owner that has a `proof` suffices, unless it has lost data or the partition has changed.
/// With `downgrade_at`, one response that counts suffices from that time, or when no more can
/// arrive. The second result is true if the responses do not meet r for that reason.
pub(super) async fn scan_quorum<R: ScanResponse, F: Future<Output = Option<R>>>(
    replica: &LocalReplica,
    route: &KeyRoute,
    quorum: &Quorum,
    proof: Option<Proof>,
    downgrade_at: Option<Instant>,
    scan_owner: impl Fn(NodeId) -> F,
) -> Result<(BTreeMap<NodeId, R>, bool), Failure> {
    if let Some(Proof { owner, epoch, .. }) = proof
        && epoch >= route.view.last_changed(route.partition)
        && let Some(response) = scan_owner(owner).await
        && response.recovery_status() == RecoveryStatus::Verified
    {
        return Ok((BTreeMap::from([(owner, response)]), false));
    }
    let owners = route.owners_to_read(quorum.n());
    let mut order = owners.all();
    let clauses = quorum.read_requirements().clauses(owners);
    order.sort_by_key(|owner| {
        let (state, round_trip) = replica.cluster.failure_detector.rank(*owner);
        (*owner != replica.cluster.id, state, round_trip)
    });
    let mut responses: BTreeMap<NodeId, R> = BTreeMap::new();
    let mut tried: BTreeSet<NodeId> = BTreeSet::new();
    let mut pending = FuturesUnordered::new();
    loop {
        let mut to_query = BTreeSet::new();
        let mut has_quorum = true;
        let is_usable = |response| is_counted(route, quorum, response);
        let may_downgrade = downgrade_at.is_some() && responses.values().any(is_usable);
        let until_downgrade = downgrade_at.map(|at| at.saturating_duration_since(Instant::now()));
        for clause in &clauses {
            let set = &clause.owners;
            let is_pooled = mutation::is_on(Mutation::ScanPoolsOwnerSets);
            if is_pooled && responses.len() >= clause.acks.into() {
                continue;
            }
            let has_counted_response =
                |owner: &&NodeId| responses.get(owner).is_some_and(is_usable);
            let missing = usize::from(clause.acks)
                .saturating_sub(set.iter().filter(has_counted_response).count());
            let next = order.iter().filter(|owner| set.contains(owner) && !tried.contains(*owner));
            to_query.extend(next.take(missing).copied());
            has_quorum &= missing == 0;
            if missing > 0
                && pending.is_empty()
                && order.iter().all(|owner| !set.contains(owner) || tried.contains(owner))
            {
                if all_owners_responded(route, &responses) {
                    return Ok((responses, false));
                } else if may_downgrade {
                    return Ok((responses, true));
                }
                // The remaining owners can still complete the responses of unverified ones.
                let untried = || order.iter().filter(|owner| !tried.contains(*owner));
                if set.iter().all(|owner| responses.contains_key(owner)) && untried().count() > 0 {
                    to_query.extend(untried().copied());
                    continue;
                }
                let is_corrupt = |owner: &NodeId| {
                    responses.get(owner).is_some_and(|response| {
                        response.recovery_status() == RecoveryStatus::Corrupt
                    })
                };
                if set.iter().all(is_corrupt) {
                    let detail = format!(
                        "cannot scan partition {0}: a key range is lost or corrupt on every \
                         replica. If this persists, accept the loss with `atoll repair run {0} \
                         --accept-loss`",
                        route.partition
                    );
                    return Err(Failure::refused(ErrorCode::Corrupt, detail));
                }
                let view = &route.view;
                let datacenter = clause.datacenter.filter(|_| view.has_several_datacenters());
                let datacenter = datacenter.and_then(|id| view.datacenter_name(id));
                let place = datacenter.map(|name| format!(" in datacenter {name}"));
                let is_waiting = |response: &R| {
                    use RecoveryStatus::{Unconfirmed, UnconfirmedRemotely};
                    matches!(response.recovery_status(), Unconfirmed | UnconfirmedRemotely)
                };
                let advice = responses.values().any(is_waiting).then(|| format!("; {WAIT_ADVICE}"));
                let detail = format!(
                    "only {} of {} required owners of partition {} responded{}; try again or lower \
                     -r (`atoll status` shows which nodes are down){}",
                    set.iter().filter(has_counted_response).count(),
                    clause.acks,
                    route.partition,
                    place.unwrap_or_default(),
                    advice.unwrap_or_default()
                );
                return Err(Failure::refused(ErrorCode::ReadQuorumNotMet, detail));
            }
        }
        let is_due = until_downgrade == Some(Duration::ZERO);
        if has_quorum || (may_downgrade && is_due) {
            return Ok((responses, !has_quorum));
        }
        tried.extend(&to_query);
        for owner in to_query.iter().copied() {
            pending.push(scan_owner(owner).map(move |response| Some((owner, response?))));
        }
        let receive = async {
            for _ in 0..to_query.len().max(1) {
                responses.extend(pending.next().await.flatten());
                if is_due {
                    break;
                }
            }
        };
        // After the delay, the pending scans continue and the next iteration adds owners.
        let round_trip = |owner: &NodeId| replica.cluster.failure_detector.round_trip(*owner);
        let delay =
            tried.iter().map(|owner| 2 * round_trip(owner)).fold(SCAN_HEDGE_DELAY, Duration::max);
        let delay = until_downgrade.filter(|_| !is_due).map_or(delay, |time| time.min(delay));
        let _ = tokio::time::timeout(delay, receive).await;
    }
}

/// Returns true if an owner's response counts toward the quorum, by the same rules as in a read.
pub(super) fn is_counted(route: &KeyRoute, quorum: &Quorum, response: &impl ScanResponse) -> bool {
    match route.status_for(quorum, response.recovery_status()) {
        RecoveryStatus::Verified => true,
        status => status == RecoveryStatus::Unconfirmed && quorum.pr() == 0,
    }
}

/// Returns true if every owner responded and none reported corruption, so that no more data can
/// exist. See [`super::get`].
pub(super) fn all_owners_responded(
    route: &KeyRoute,
    responses: &BTreeMap<NodeId, impl ScanResponse>,
) -> bool {
    let has_responded = |owner: NodeId| {
        responses
            .get(&owner)
            .is_some_and(|response| response.recovery_status() != RecoveryStatus::Corrupt)
    };
    route.owners(route.bucket_n()).all().into_iter().all(has_responded)
}
