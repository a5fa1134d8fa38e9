//! Corruption of the storage engine's files.
//!
//! A fault is injected only if other nodes hold everything that it makes unreadable. Until the
//! node has repaired the damage, no other fault may destroy data.

use std::time::Duration;

use atoll_node::storage::Keyspace;
use atoll_ring::NodeId;
use tokio::time::Instant;

use super::Nemesis;
use crate::{durable_copies, world::SimWorld};

/// The interval between checks of a disk that has unrepaired damage.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A disk with unrepaired damage.
pub(super) struct CorruptDisk {
    node: NodeId,
    next_check: Instant,
    is_scrubbed: bool,
}

impl Nemesis {
    /// Corrupts a file of a node and describes the fault, unless the cluster could not survive it.
    pub(super) fn corrupt_file(&mut self, world: &mut SimWorld, node: NodeId) -> Option<String> {
        let is_quiet = world.recovering.is_empty() && self.rollback.is_none();
        if !is_quiet || !world.cluster.is_member(node) || !world.may_lose_data(node) {
            return None;
        }
        let machine = world.cluster.machine_mut(node);
        let disk = machine.engine.as_mut().filter(|disk| disk.is_current())?;
        disk.quiesce();
        let fault = disk.draw_fault()?;
        let inspection = disk.inspect(Some(&fault));
        let remaining = machine.store.copy();
        for space in [Keyspace::Data, Keyspace::Hints] {
            for row in inspection.unreadable(&machine.store, space) {
                remaining.damage(space, &row);
            }
        }
        if inspection.has_unknown_loss
            || !inspection.unreadable(&machine.store, Keyspace::Meta).is_empty()
        {
            remaining.wipe();
        }
        if !inspection.is_clean()
            && !durable_copies::is_fault_safe(&world.cluster, &[(node, remaining)])
        {
            world.stats.skipped_faults += 1;
            return None;
        }
        let machine = world.cluster.machine_mut(node);
        machine.engine.as_ref()?.corrupt(&fault);
        machine.is_corrupt = true;
        let latency = if inspection.is_clean() { 0 } else { self.rng.below(8000) };
        let next_check = Instant::now() + Duration::from_millis(latency);
        self.corrupt_disk = Some(CorruptDisk { node, next_check, is_scrubbed: false });
        *world.stats.corrupt_files.entry(fault.file_type().to_owned()).or_default() += 1;
        if world.cluster.is_up(node) && self.rng.happens(300) {
            self.power_loss(world, node);
            self.schedule_restart(node, 2000);
        }
        Some(format!("{:?} in {} of {node}", fault.corruption, fault.file))
    }

    /// Scrubs a corrupt disk in case no read finds the damage, and detects when it is repaired.
    pub(super) fn check_corrupt_disk(&mut self, world: &mut SimWorld) {
        for violation in world.cluster.engine_violations() {
            world.report_violation(violation);
        }
        let Some(corrupt) = &mut self.corrupt_disk else { return };
        if corrupt.next_check > Instant::now() {
            return;
        }
        corrupt.next_check = Instant::now() + CHECK_INTERVAL;
        let (cluster, node) = (&mut world.cluster, corrupt.node);
        // A node that has left the ring never repairs its files, and nothing depends on them.
        let has_left =
            cluster.is_removed(node) || !(cluster.is_member(node) || cluster.is_up(node));
        if let Some(disk) = cluster.machine(node).engine.as_ref().filter(|_| !has_left) {
            let Some(status) = cluster.status(node) else { return };
            if !disk.inspect(None).is_clean() {
                if !std::mem::replace(&mut corrupt.is_scrubbed, true) {
                    world.recorder.log(format_args!("{node} scrubs its files"));
                }
                return disk.scrub();
            }
            if crate::cluster::is_repairing(&status) {
                return;
            }
        }
        cluster.machine_mut(node).is_corrupt = false;
        self.corrupt_disk = None;
    }
}
