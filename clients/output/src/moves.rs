//! Partition moves in progress: `atoll.ring-moves/v1`.

use std::collections::BTreeMap;

use atoll_client::{MoveReport, MovesReport, NodeId, View};
use atoll_ring::Partition;
use itertools::Itertools;
use serde::Serialize;

use crate::{format::strings, ring::frozen};

/// The `atoll.ring-moves/v1` document.
#[derive(Clone, Debug, Serialize)]
pub struct MovesDocument {
    schema: &'static str,
    cluster: String,
    /// The epoch of the view.
    pub epoch: u64,
    /// Partitions that are being moved.
    pub moving: Vec<MoveDocument>,
    /// Partitions whose move has not started yet.
    pub waiting: Vec<u16>,
    /// The number of rows that nodes still store for partitions they no longer own.
    pub orphans: u64,
    /// The reason why topology changes are blocked, if they are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub frozen: Option<String>,
    /// Members that did not respond.
    pub unreachable: Vec<String>,
}

/// The progress of one partition move.
#[derive(Clone, Debug, Serialize)]
pub struct MoveDocument {
    /// The partition number.
    pub partition: u16,
    /// The nodes that give up the partition.
    pub from: Vec<String>,
    /// The nodes that receive the partition.
    pub to: Vec<String>,
    /// Keys copied so far.
    pub keys: u64,
    /// The estimated total number of keys.
    pub keys_estimated: u64,
    /// Bytes copied so far.
    pub bytes: u64,
    /// True if all data has been copied.
    pub copied: bool,
    /// The nodes that the move is waiting for.
    pub waits_for: Vec<String>,
}

impl MovesDocument {
    /// Combines the members' progress reports for the moves in `view`.
    pub fn from_reports(view: &View, reports: &BTreeMap<NodeId, MovesReport>) -> MovesDocument {
        let mut by_session: BTreeMap<(u16, u64), Vec<MoveReport>> = BTreeMap::new();
        for entry in reports.values().flat_map(|report| report.decode_moves().unwrap_or_default()) {
            by_session.entry((entry.partition, entry.session)).or_default().push(entry);
        }
        let moving = view.moves().keys().map(|&partition| {
            let current = by_session.remove(&(partition.0, view.last_changed(partition).0));
            MoveDocument::from_reports(view, partition, &current.unwrap_or_default())
        });
        let all = reports.values().collect_vec();
        let waiting =
            view.scheduled_moves().keys().filter(|partition| !view.moves().contains_key(partition));
        MovesDocument {
            schema: "atoll.ring-moves/v1",
            cluster: view.cluster().to_string(),
            epoch: view.epoch().0,
            moving: moving.collect(),
            waiting: waiting.map(|partition| partition.0).collect(),
            orphans: all.iter().map(|report| report.orphans).sum(),
            frozen: frozen(&all).map(str::to_owned),
            unreachable: strings(view.member_ids().filter(|id| !reports.contains_key(id))),
        }
    }
}

impl MoveDocument {
    fn from_reports(
        view: &View,
        partition: Partition,
        move_reports: &[MoveReport],
    ) -> MoveDocument {
        let (old, new) = view.moving_owners(partition).expect("the partition is moving");
        let difference = |nodes: &[NodeId], excluded: &[NodeId]| {
            strings(nodes.iter().filter(|node| !excluded.contains(node)))
        };
        let copies = Vec::from_iter(move_reports.iter().filter(|entry| entry.is_joining));
        let awaited = move_reports.iter().filter_map(|entry| entry.waits_for.map(NodeId));
        MoveDocument {
            partition: partition.0,
            from: difference(&old, &new),
            to: difference(&new, &old),
            keys: copies.iter().map(|copy| copy.keys.0).sum(),
            keys_estimated: copies.iter().map(|copy| copy.keys.1).sum(),
            bytes: copies.iter().map(|copy| copy.bytes).sum(),
            copied: !copies.is_empty() && copies.iter().all(|copy| copy.done),
            waits_for: strings(awaited).into_iter().sorted().dedup().collect(),
        }
    }
}
