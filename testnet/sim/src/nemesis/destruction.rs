//! Faults that destroy synced data: a wiped disk, a lost tail, an older copy or a corrupt record.
//!
//! They are injected only if the cluster can tolerate them: another disk holds everything that is
//! lost ([`crate::durable_copies`]), enough peers remember the node's incarnations, and each key
//! has another owner with verified data.

use atoll_node::{
    DiskHistory,
    storage::{Keyspace, memory::MemoryStore},
};
use atoll_ring::NodeId;
use bytes::Bytes;

use super::Nemesis;
use crate::{
    buckets,
    cluster::{RowContent, decode_row},
    durable_copies,
    faults::SimFaultKind,
    world::SimWorld,
};

impl Nemesis {
    /// Injects a destructive fault if the cluster can tolerate it. Returns a description for the
    /// trace.
    pub(super) fn destroy(
        &mut self,
        world: &mut SimWorld,
        kind: SimFaultKind,
        node: NodeId,
    ) -> Option<String> {
        if !world.has_other_verified_owner(node) || self.rollback.is_some() {
            return None; // data missing from one copy must exist in another
        }
        if kind != SimFaultKind::Damage && !world.may_lose_data(node) {
            return None;
        }
        let after_fault = world.cluster.machine(node).store.clone_state();
        let description = match kind {
            SimFaultKind::Wipe => {
                after_fault.wipe();
                format!("the disk of {node} is wiped")
            }
            SimFaultKind::LostTail => {
                let batches = self.rng.choose(&[1, 2, 5, 30]);
                let lost = after_fault.lose_tail(batches);
                format!("the disk of {node} loses {lost} batches")
            }
            SimFaultKind::OldCopy => {
                after_fault.restore(self.copies.get(&node)?);
                format!("the disk of {node} is replaced by an old copy")
            }
            _ => {
                let mut rows = after_fault.synced(Keyspace::Data);
                // Only the recorded keys are read at the end, which reveals hidden damage.
                rows.retain(|(row, _)| buckets::is_recorded(&world.cluster.key_name(row)));
                let (row, _) = rows.get(self.rng.below(rows.len().max(1) as u64) as usize)?;
                after_fault.damage(Keyspace::Data, row);
                format!("a record on {node} is corrupted (key {})", world.cluster.key_name(row))
            }
        };
        if !durable_copies::is_fault_safe(&world.cluster, &[(node, after_fault.copy())]) {
            world.stats.skipped_faults += 1;
            return None;
        }
        if kind == SimFaultKind::Damage {
            let rows = after_fault.synced(Keyspace::Data);
            let is_changed = |row: &Bytes, value| {
                let now = world.cluster.machine(node).store.synced(Keyspace::Data);
                now.iter().any(|(at, before)| at == row && before != value)
            };
            let (row, _) = rows.iter().find(|(row, value)| is_changed(row, value))?;
            world.cluster.machine(node).store.damage(Keyspace::Data, row);
            world.damaged.insert((node, row.clone()));
            world.exempt_lost_writes(); // unsynced writes to the row are corrupted too
            return Some(description);
        }
        // No unsynced batch may survive: it would count as synced and then be destroyed.
        world.cluster.crash(node, 0);
        let machine = world.cluster.machine_mut(node);
        machine.store.restore(&after_fault);
        machine.disk_history = DiskHistory::Lost(description.clone());
        world.exempt_lost_writes();
        world.recovering.insert(node, false);
        self.schedule_restart(node, 4000);
        Some(description)
    }

    /// Returns the keys that have a corrupt record which no node has detected.
    pub fn keys_with_hidden_damage(world: &SimWorld) -> Vec<String> {
        let is_hidden = |(node, row): &(NodeId, Bytes)| {
            has_undetected_damage(&world.cluster.machine(*node).store, row)
        };
        let hidden = world.damaged.iter().filter(|damaged| is_hidden(damaged));
        let rows: Vec<&Bytes> = hidden.map(|(_, row)| row).collect();
        world.all_keys().filter(|key| rows.contains(&&world.cluster.row(key))).cloned().collect()
    }
}

/// Returns true if a corrupt record is still in the data keyspace, that is, not yet quarantined.
pub(super) fn has_undetected_damage(store: &MemoryStore, row: &Bytes) -> bool {
    let value = store.get(Keyspace::Data, row).expect("in-memory store cannot fail");
    value.is_some_and(|value| {
        matches!(decode_row(Keyspace::Data, row, &value).1, RowContent::Damaged)
    })
}
