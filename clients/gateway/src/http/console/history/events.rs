//! Merges the events of all nodes, most of which every node has observed, into one list.

use std::collections::BTreeMap;

use atoll_client::NodeId;
use atoll_wire::history::{HistoryEvent, HistoryEventKind as Kind};
use serde::Serialize;

use super::NodeHistory;

/// The number of events that the console receives.
const EVENTS_MAX: usize = 200;

/// The time within which the failure detectors of all nodes notice the same change.
const DETECTION_MS: u64 = 30_000;

/// A change, at the time of its first observation.
#[derive(Debug, Serialize)]
pub(super) struct ClusterEvent {
    pub(super) at_ms: u64,
    pub(super) kind: Kind,
    node: Option<String>,
    detail: String,
    pub(super) observers: Vec<String>,
}

/// Returns the newest events first. Events of buckets that fail `may_read` are omitted.
pub(super) fn merge(
    nodes: &BTreeMap<NodeId, NodeHistory>,
    may_read: impl Fn(&str) -> bool,
) -> Vec<ClusterEvent> {
    let mut observations: Vec<(&HistoryEvent, NodeId)> =
        nodes.iter().flat_map(|(id, node)| node.events.iter().map(|event| (event, *id))).collect();
    observations.retain(|(event, _)| {
        !matches!(event.kind, Kind::BucketCreated | Kind::BucketDropped) || may_read(&event.detail)
    });
    observations.sort_by_key(|(event, _)| event.at_ms);
    let (mut merged, mut latest) = (Vec::<ClusterEvent>::new(), BTreeMap::new());
    for (HistoryEvent { at_ms, kind, node, detail }, observer) in observations {
        let observer = observer.to_string();
        // A node that was down learns of other changes when it returns, however late that is.
        let may_be_late = !matches!(kind, Kind::Down | Kind::Up | Kind::Draining);
        let same = latest.get(&(kind, node, detail)).map(|index: &usize| &mut merged[*index]);
        match same {
            Some(same)
                if !same.observers.contains(&observer)
                    && (may_be_late || at_ms - same.at_ms <= DETECTION_MS) =>
            {
                same.observers.push(observer);
            }
            _ => {
                latest.insert((kind, node, detail), merged.len());
                merged.push(ClusterEvent {
                    at_ms: *at_ms,
                    kind: *kind,
                    node: (*node != 0).then(|| NodeId(*node).to_string()),
                    detail: detail.clone(),
                    observers: vec![observer],
                });
            }
        }
    }
    merged.into_iter().rev().take(EVENTS_MAX).collect()
}
