//! What moves from owner to owner: `atoll.ring-moves/v1`.

use std::collections::BTreeMap;

use atoll_client::{MoveReport, MovesReport, NodeId, View};
use atoll_ring::{Owners, Partition};
use serde::Serialize;

use crate::ring::frozen;

/// The document.
#[derive(Clone, Debug, Serialize)]
pub struct Moves {
    schema: &'static str,
    cluster: String,
    /// The epoch of the view.
    pub epoch: u64,
    /// Partitions that are under way.
    pub moving: Vec<Moving>,
    /// Partitions that wait for their turn.
    pub waiting: Vec<u16>,
    /// Rows that nodes hold of partitions they no longer own.
    pub strays: u64,
    /// Why the ring cannot be changed now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub frozen: Option<String>,
    /// Members that did not answer.
    pub silent: Vec<String>,
}

/// A partition that is under way.
#[derive(Clone, Debug, Serialize)]
pub struct Moving {
    /// Which.
    pub partition: u16,
    /// Who owns it no longer when it is done.
    pub from: Vec<String>,
    /// Who owns it then.
    pub to: Vec<String>,
    /// Keys copied so far.
    pub keys: u64,
    /// About how many there are.
    pub keys_estimated: u64,
    /// Bytes copied so far.
    pub bytes: u64,
    /// Whether all is copied.
    pub copied: bool,
    /// Who holds it up.
    pub waits_for: Vec<String>,
}

impl Moves {
    /// What moves in this view, as its members have told.
    pub fn of(view: &View, reports: &BTreeMap<NodeId, MovesReport>) -> Moves {
        let mut told: BTreeMap<u16, Vec<MoveReport>> = BTreeMap::new();
        for report in reports.values() {
            for one in report.read().unwrap_or_default() {
                told.entry(one.partition).or_default().push(one);
            }
        }
        let moving = view.moves().keys().map(|partition| {
            let told = told.get(&partition.0).map_or(&[][..], Vec::as_slice);
            let session = view.last_changed(*partition).0;
            Moving::of(view, *partition, told.iter().filter(|one| one.session == session))
        });
        let all: Vec<&MovesReport> = reports.values().collect();
        let waiting = view.wanted().keys().filter(|it| !view.moves().contains_key(it));
        let members = view.members().iter().map(|member| member.id);
        Moves {
            schema: "atoll.ring-moves/v1",
            cluster: view.cluster().to_string(),
            epoch: view.epoch().0,
            moving: moving.collect(),
            waiting: waiting.map(|partition| partition.0).collect(),
            strays: all.iter().map(|report| report.strays).sum(),
            frozen: frozen(&all).map(str::to_owned),
            silent: members
                .filter(|id| !reports.contains_key(id))
                .map(|id| id.to_string())
                .collect(),
        }
    }
}

impl Moving {
    fn of<'a>(
        view: &View,
        partition: Partition,
        told: impl Iterator<Item = &'a MoveReport>,
    ) -> Moving {
        let (old, new) = match view.owners(partition) {
            Owners::One(owners) => (owners, owners),
            Owners::Joint { old, new } => (old, new),
        };
        let without = |these: &[NodeId], those: &[NodeId]| -> Vec<String> {
            these.iter().filter(|node| !those.contains(node)).map(NodeId::to_string).collect()
        };
        let (mut keys, mut keys_estimated, mut bytes, mut waits_for) = (0, 0, 0, Vec::new());
        let (mut copies, mut copied) = (0, true);
        for one in told {
            waits_for.extend(one.waits_for.map(|node| NodeId(node).to_string()));
            if one.joins {
                copies += 1;
                copied &= one.done;
                keys += one.keys.0;
                keys_estimated += one.keys.1;
                bytes += one.bytes;
            }
        }
        waits_for.sort();
        waits_for.dedup();
        Moving {
            partition: partition.0,
            from: without(old, new),
            to: without(new, old),
            keys,
            keys_estimated,
            bytes,
            copied: copied && copies > 0,
            waits_for,
        }
    }
}
