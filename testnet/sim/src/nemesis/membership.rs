//! Faults in the membership log and in the nodes involved in a partition move.
//!
//! The simulated log ([`atoll_node::membership::seeded`]) is always consistent. This module decides
//! which node leads it and whether it has a quorum, based on which nodes are running and connected.
//! It also shuts down removed nodes, once they have learned of their removal and all their data
//! exists elsewhere.

use std::{collections::BTreeSet, time::Duration};

use atoll_node::storage::memory::MemoryStore;
use atoll_ring::{NodeId, Partition};
use atoll_transport::memory::LinkConditions;
use tokio::time::Instant;

use super::{
    DirectedLink, Nemesis,
    NemesisEffect::{
        Cut, Degraded, LostResponses, NoMajority, Paused, PendingCrash, SlowDisk, StaleView,
    },
    links_between,
};
use crate::{operator, world::SimWorld};

/// The maximum duration of a leader election.
const ELECTION_MS_MAX: u64 = 2500;

impl Nemesis {
    /// Gives the log a quorum if a majority of voters is reachable, and elects a leader if needed.
    pub(super) fn maintain_log(&mut self, world: &mut SimWorld) {
        for entry in world.cluster.log.entries_since(self.last_traced) {
            self.last_traced = entry.epoch;
            let command = operator::describe_command(&entry.command)
                .replace("NodeId", "n")
                .replace("Partition", "")
                .replace("Epoch", "at");
            world.recorder.log(format_args!("LOG {}: {command}", entry.epoch));
        }
        let reachable = self.reachable_voters(world);
        let voters = world.cluster.head().voters().len();
        let lost = self.is_active(&NoMajority);
        let has_majority = !lost && 2 * reachable.len() > voters;
        world.cluster.log.set_majority(has_majority);
        let has_leader =
            world.cluster.log.leader().is_some_and(|leader| reachable.contains(&leader));
        if has_leader || !has_majority {
            self.election_ends_at = None;
            return;
        }
        let now = Instant::now();
        let ends_at = *self.election_ends_at.get_or_insert_with(|| {
            now + Duration::from_millis(self.rng.between(300, ELECTION_MS_MAX))
        });
        if ends_at <= now {
            self.election_ends_at = None;
            let leader = self.rng.choose(&reachable);
            elect(world, leader);
        }
    }

    /// Returns the running voters that have two-way links to a majority of the voters.
    fn reachable_voters(&self, world: &SimWorld) -> Vec<NodeId> {
        let head = world.cluster.head();
        let is_running = |node: &NodeId| {
            !world.cluster.is_removed(*node)
                && world.cluster.is_up(*node)
                && !self.is_active(&Paused(*node))
        };
        let up: Vec<NodeId> = head.voters().iter().copied().filter(is_running).collect();
        let cut: BTreeSet<DirectedLink> = self.cut_links().collect();
        let are_connected =
            |a: &NodeId, b: &NodeId| !cut.contains(&(*a, *b)) && !cut.contains(&(*b, *a));
        let reachable_count =
            |node: &NodeId| up.iter().filter(|other| are_connected(node, other)).count();
        up.iter().copied().filter(|node| 2 * reachable_count(node) > head.voters().len()).collect()
    }

    /// Injects one fault that interferes with topology changes.
    pub(super) fn inject_ring_fault(&mut self, world: &mut SimWorld) -> Option<String> {
        match self.rng.below(12) {
            0 => {
                let reachable = self.reachable_voters(world);
                let leader = self.rng.pick(&reachable)?;
                elect(world, *leader);
                Some(format!("{leader} becomes the leader"))
            }
            1 => {
                self.activate_randomly(NoMajority);
                self.maintain_log(world);
                Some("the membership log loses its quorum".into())
            }
            2 => {
                let per_mille = self.rng.choose(&[100, 500, 1000]);
                world.cluster.log.set_reply_loss(per_mille);
                self.activate_randomly(LostResponses);
                Some(format!("{per_mille} of 1000 responses to proposals are lost"))
            }
            _ => {
                let (old, new) = self.pick_move_pair(world)?;
                self.disrupt_move(world, old, new)
            }
        }
    }

    /// Returns the source and the target of a move in progress, or else possibly two random nodes.
    fn pick_move_pair(&mut self, world: &SimWorld) -> Option<(NodeId, NodeId)> {
        let cluster = &world.cluster;
        let head = cluster.head();
        let with_keys: Vec<Partition> =
            world.all_keys().map(|key| cluster.partition(key)).collect();
        let moving = |all: bool| -> Vec<_> {
            let partitions = head.moves().keys().filter(|at| all || with_keys.contains(at));
            let slots = partitions.filter_map(|at| {
                let (old, new) = head.moving_owners(*at)?;
                let slots = old.iter().zip(&new);
                // In an alteration, the last owners are those that the bucket gains or loses.
                let altered = old.last().zip(new.last()).filter(|_| head.is_altering(*at));
                let (old, new) = altered.into_iter().chain(slots).find(|(old, new)| old != new)?;
                Some((*old, *new))
            });
            slots
                .filter(|(old, new)| !cluster.is_removed(*old) && !cluster.is_removed(*new))
                .collect()
        };
        let nodes = cluster.nodes();
        let first = self.rng.choose(&nodes);
        let second = self.rng.choose(&nodes);
        let choices = match (moving(false), moving(true)) {
            (with_keys, _) if !with_keys.is_empty() => with_keys,
            (_, any) if !any.is_empty() => any,
            _ if first != second && self.rng.happens(300) => vec![(first, second)],
            _ => return None,
        };
        let (old, new) = self.rng.choose(&choices);
        let is_available = |node| !cluster.is_starting(node);
        (is_available(old) && is_available(new)).then_some((old, new))
    }

    fn disrupt_move(&mut self, world: &mut SimWorld, old: NodeId, new: NodeId) -> Option<String> {
        let victim = self.rng.choose(&[old, old, new]);
        let millis = self.rng.choose(&[30, 200, 1000, 3000, 8000]);
        world.disrupted_node = Some(victim);
        match self.rng.below(12) {
            // The pause may span one or two epochs.
            0 | 1 => {
                world.cluster.network.pause(victim);
                self.activate(millis, Paused(victim));
                Some(format!("{victim}, involved in a move, is paused for {millis} ms"))
            }
            2 => {
                if !world.cluster.is_up(victim) {
                    return None;
                }
                self.power_loss(world, victim);
                self.schedule_restart(victim, 5000);
                Some(format!("{victim}, involved in a move, loses power"))
            }
            3 => {
                // Messages are delayed for longer than the move that they belong to.
                let delay = Duration::from_millis(self.rng.choose(&[50, 300, 1000, 1900]));
                let conditions =
                    LinkConditions { delay: (delay / 4, delay), ..LinkConditions::default() };
                let links = vec![(old, new), (new, old)];
                self.activate_randomly(Degraded(links, conditions));
                Some(format!("messages from {old} to {new} take up to {delay:?}"))
            }
            4 => {
                let links = self.rng.choose(&[vec![(old, new)], links_between(&[old], &[new])]);
                self.activate_randomly(Cut(links));
                Some(format!("the link from {old} to {new} is cut"))
            }
            // The node receives no new views but still receives client requests.
            5 => {
                let others = world.cluster.other_nodes(victim);
                self.activate(millis, Cut(links_between(&[victim], &others)));
                Some(format!("{victim}, involved in a move, is isolated"))
            }
            // The node stays connected but receives no new views.
            6 | 7 => {
                self.activate(millis, StaleView(victim));
                Some(format!("{victim}, involved in a move, receives no new views for {millis} ms"))
            }
            8 => {
                let sync_ms = self.rng.choose(&[20, 60, 150]);
                world.cluster.machine(victim).sync_latency.set(Duration::from_millis(sync_ms));
                self.activate(millis, SlowDisk(victim));
                Some(format!("fsync on {victim}, involved in a move, takes {sync_ms} ms"))
            }
            // The node loses power before its newest view is synced, and is slow to receive it
            // again.
            9 | 10 => {
                world.cluster.machine(old).sync_latency.set(Duration::from_millis(600));
                self.activate(500, SlowDisk(old));
                let delay_ms = self.rng.between(20, 450);
                self.activate(delay_ms, PendingCrash(old));
                Some(format!(
                    "{old}, involved in a move, syncs slowly and loses power in {delay_ms} ms"
                ))
            }
            // Partitions the departing owner with some other nodes, which may form a quorum of old
            // owners.
            _ => {
                let (near, far): (Vec<_>, Vec<_>) = world
                    .cluster
                    .nodes()
                    .into_iter()
                    .partition(|node| *node == old || self.rng.happens(350));
                let leader = world.cluster.log.leader();
                self.activate(millis, Cut(links_between(&near, &far)));
                Some(format!(
                    "{near:?} are partitioned off at epoch {}, leader {leader:?}",
                    world.cluster.head().epoch()
                ))
            }
        }
    }

    /// Permanently shuts down each removed node that knows of its removal and holds no last copy.
    pub(super) fn shut_down_removed_nodes(&mut self, world: &mut SimWorld) {
        let head = world.cluster.head();
        for node in world.cluster.nodes() {
            if head.member(node).is_some() || world.cluster.is_starting(node) {
                continue;
            }
            let knows_removal = match world.cluster.node(node) {
                Some(running) => running.view().member(node).is_none(),
                None => crate::cluster::stored_view(world.cluster.store(node))
                    .is_some_and(|view| view.member(node).is_none()),
            };
            if !knows_removal || self.rng.happens(700) {
                continue;
            }
            if !world.permits_fault(node, MemoryStore::new()) {
                continue;
            }
            world.recorder.log(format_args!("{node} was removed and is shut down permanently"));
            world.cluster.remove_machine(node);
            world.exempt_lost_writes();
        }
    }

    /// Ends all faults of the membership log.
    pub(super) fn heal_log(&mut self, world: &mut SimWorld) {
        self.active.retain(|active| active.effect != NoMajority);
        world.cluster.log.set_reply_loss(0);
        self.maintain_log(world);
    }
}

fn elect(world: &mut SimWorld, leader: NodeId) {
    world.recorder.log(format_args!("{leader} leads the membership log"));
    world.cluster.set_leader(leader);
}
