//! The parts of an explanation that concern datacenters and staleness bounds.

use std::cmp::Reverse;

use atoll_client::{DatacenterLoss, ExplainReply, NodeId, PlacedLevel};
use atoll_ring::{Datacenter, QuorumScope};
use itertools::Itertools;
use serde::Serialize;

use super::ms;
use crate::{format::strings, object};

/// Returns the read and the write level, or `None` in a cluster with one datacenter.
pub(super) fn levels(details: &ExplainReply) -> Option<[PlacedLevel; 2]> {
    let requirements = [details.quorum.read_requirements(), details.quorum.write_requirements()];
    let levels = requirements.map(|needed| PlacedLevel::new(needed.acks, &details.datacenters));
    (!details.datacenters.is_empty()).then_some(levels)
}

/// Returns the datacenter whose owners [`ExplainReply::consistency`] counts, or `None` if it counts
/// all owners.
pub(super) fn place_of_overlap(details: &ExplainReply) -> Option<Datacenter> {
    let read = details.quorum.read_requirements();
    let write = details.quorum.write_requirements();
    let scopes = if details.consistency().is_strict() {
        (read.owners.scope, write.owners.scope)
    } else {
        (read.acks.scope, write.acks.scope)
    };
    match scopes {
        // The local levels of one request refer to the same datacenter.
        (QuorumScope::Local(id), QuorumScope::Local(_) | QuorumScope::Each)
        | (QuorumScope::Each, QuorumScope::Local(id)) => details.datacenters.name(id),
        _ => None,
    }
}

/// Builds the JSON for the datacenters that store the key.
pub(super) fn document(details: &ExplainReply) -> Option<impl Serialize + use<>> {
    let entries = details.datacenter_losses().into_iter().map(|loss| {
        object! {
            name: loss.datacenter,
            owners: strings(loss.owners.iter()),
            if_lost: object! {
                reads_succeed: loss.reads_succeed,
                writes_succeed: loss.writes_succeed,
                keeps_acknowledged_writes: loss.keeps_acknowledged_writes,
            },
        }
    });
    (!details.datacenters.is_empty()).then(|| entries.collect_vec())
}

/// Returns the number of copies of a write that cross the WAN. The proposer of a strong key is in
/// the datacenter with the most owners, and sends its record to each owner separately.
pub(super) fn wan_copies(details: &ExplainReply, is_strong: bool) -> usize {
    let datacenters = details.datacenter_losses();
    let largest = datacenters.iter().min_by_key(|loss| Reverse(loss.owners.len()));
    let Some(largest) = largest.filter(|_| is_strong) else {
        return details.wan_copies_per_write();
    };
    let here = details.datacenters.of(details.node).map(|group| group.name);
    let owners: usize = datacenters.iter().map(|loss| loss.owners.len()).sum();
    owners - largest.owners.len() + usize::from(here != Some(largest.datacenter))
}

/// Returns the summary lines about WAN traffic and the loss of each datacenter.
pub(super) fn summary_lines(details: &ExplainReply, is_strong: bool) -> Vec<[String; 2]> {
    let Some(here) = details.datacenters.of(details.node) else { return Vec::new() };
    let copies = match wan_copies(details, is_strong) {
        0 => format!("a write from {} stays in that datacenter", here.name),
        1 => format!("a write from {} sends 1 copy to another datacenter", here.name),
        copies => format!("a write from {} sends {copies} copies to other datacenters", here.name),
    };
    let describe = |loss: DatacenterLoss| {
        let requests = match (loss.reads_succeed, loss.writes_succeed) {
            (true, true) => "reads and writes succeed",
            (true, false) => "reads succeed and writes fail",
            (false, true) => "reads fail and writes succeed",
            (false, false) => "reads and writes fail",
        };
        let data = match loss.keeps_acknowledged_writes {
            true => "no acknowledged write is lost",
            false if details.datacenter_losses().len() == 1 => "it holds the only copies",
            false => "recent acknowledged writes are lost unless it returns",
        };
        [format!("without {}", loss.datacenter), format!("{requests} at these levels; {data}")]
    };
    let losses = details.datacenter_losses().into_iter().map(describe);
    std::iter::once(["WAN".into(), copies]).chain(losses).collect()
}

/// Returns the summary line about staleness bounds. In a cluster with one datacenter, there is one
/// only if the request has a bound.
pub(super) fn staleness_line(details: &ExplainReply) -> Option<[String; 2]> {
    if details.max_staleness_ms.is_none() && details.datacenter_losses().len() < 2 {
        return None;
    }
    let node = NodeId(details.node);
    let text = match (details.max_staleness_ms, details.smallest_bound_micros().map(ms)) {
        (_, None) => {
            "too few owners are up to renew the proof of a bound; bounded reads fail once \
                      it has run out"
                .into()
        }
        (None, Some(least)) => format!(
            "with --max-staleness {}ms or more, one replica answers, and the result includes the \
             older writes of every datacenter",
            least.ceil().max(1.0)
        ),
        (Some(bound), Some(least)) if f64::from(bound) >= least => format!(
            "with a bound of {bound} ms, {node} usually answers from one replica; bounds below \
             {least:.1} ms need the quorum"
        ),
        (Some(bound), Some(least)) => format!(
            "a bound of {bound} ms is too small for {node} to prove in advance, so reads usually \
             wait for the quorum; use at least {least:.1} ms"
        ),
    };
    let scope = "A bound does not cover writes that fallbacks acknowledge, so write with --strict";
    Some(["staleness".into(), format!("{text}. {scope}")])
}

/// Builds the JSON that corresponds to [`staleness_line`].
pub(super) fn staleness_document(details: &ExplainReply) -> Option<impl Serialize + use<>> {
    staleness_line(details)?;
    Some(object! {
        ?bound_ms: details.max_staleness_ms,
        // null: too few owners are up
        smallest_bound_ms: details.smallest_bound_micros().map(ms),
    })
}
