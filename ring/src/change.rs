//! The membership state machine, which derives the next view from a log entry.
//!
//! A [`MembershipEntry`] is a [`MembershipCommand`] with its position in the membership log. The
//! result depends only on the initial view and the entries, so all nodes compute the same views.
//!
//! ```text
//!   a member   Joining ─▶ Active ─▶ Leaving ─▶ removed (final)
//!                            └────▶ Dead ─────▶ removed (final)
//!   a partition   old owners ─▶ wanted ─▶ joint ─▶ new owners
//!                      ◀──────── cancel ───┘
//! ```
//!
//! A topology change lists all its moves at once ([`MembershipCommand::Change`]). They are
//! scheduled (`wanted`) until they begin. See [`PartitionMove`] for the stages of a partition.

use std::collections::BTreeMap;

use derive_more::Display;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::{
    Address, Datacenter, Epoch, Member,
    MemberState::{self, Active, Dead, Joining, Leaving},
    NodeId, Partition, PartitionMove, Preference, Rejected, RemovedMember, View, copies,
    document::REMOVED_MAX,
    placement::MEMBERS_MAX,
    targets,
    view::add_datacenter,
};

mod datacenters;
mod topology;

pub use topology::{ReplicaCounts, TopologyChange};

/// An entry of the membership log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipEntry {
    /// The epoch of the resulting view: one more than that of the view it is applied to.
    pub epoch: Epoch,
    /// The proposal time in milliseconds since the Unix epoch, by the proposer's clock. Used only
    /// for display.
    pub at_ms: u64,
    /// The command to apply.
    pub command: MembershipCommand,
}

/// A command of the membership state machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
pub enum MembershipCommand {
    /// Adds a node as a member that owns no partitions yet.
    #[display(
        "{node} registered at {address}, {}zone {zone}, weight {weight}",
        if *datacenter == Datacenter::default() {
            String::new()
        } else {
            format!("datacenter {datacenter}, ")
        }
    )]
    Register {
        /// The ID of the node, which must never have been used.
        node: NodeId,
        /// The address at which peers reach the node.
        address: Address,
        /// The datacenter of the node. A new datacenter has no replicas.
        datacenter: Datacenter,
        /// The zone of the node.
        zone: String,
        /// The node's share of the data relative to the other nodes.
        weight: u32,
    },
    /// Applies a topology change and schedules the partition moves that it requires.
    #[display("{change}: {} to move", partition_count(moves.len()))]
    Change {
        /// The epoch for which the change was planned. It is rejected in any other epoch.
        base: Epoch,
        /// The requested topology change.
        change: TopologyChange,
        /// The target owners of each partition that moves.
        #[serde(with = "targets")]
        moves: BTreeMap<Partition, Vec<NodeId>>,
    },
    /// Starts scheduled moves. The partitions now require quorums of both old and new owners.
    #[display("{} started moving", partition_count(partitions.len()))]
    Begin {
        /// The partitions, each of which must have a scheduled move.
        partitions: Vec<Partition>,
    },
    /// Completes moves whose new owners have all data, and releases the old owners.
    #[display("{} finished moving", partition_count(partitions.len()))]
    Finish {
        /// Each partition with the epoch in which its move began, so that a copy made for an
        /// earlier move cannot complete the current one.
        partitions: Vec<(Partition, Epoch)>,
    },
    /// Cancels all moves. Joint partitions stay with their old owners, scheduled moves are dropped,
    /// and leaving members become active again.
    #[display("all moves cancelled")]
    Cancel,
    /// Permanently removes a member that owns no partitions.
    #[display("{node} removed")]
    Retire {
        /// The member to remove.
        node: NodeId,
    },
    /// Starts a new incarnation of a node that has lost data.
    #[display("{node} lost its voting state and started incarnation {incarnation}")]
    Incarnation {
        /// The affected node.
        node: NodeId,
        /// The new incarnation number, which must be the previous one plus 1.
        incarnation: u32,
    },
    /// Replaces the voters of the membership log.
    #[display("voters set to {}", voters.iter().join(", "))]
    Voters {
        /// The new voters in ascending order.
        voters: Vec<NodeId>,
    },
    /// Records that the Raft quorum was permanently lost and the log continues from one node's
    /// copy. That node is the only voter until others are chosen. The voter IDs of all other
    /// members become invalid.
    #[display("manually recovered from {by}")]
    Recovered {
        /// The node whose copy of the log was used.
        by: NodeId,
    },
    /// Changes the address of a member without moving data.
    #[display("address of {node} changed to {address}")]
    Readdress {
        /// The member.
        node: NodeId,
        /// The new address.
        address: Address,
    },
    /// Records the addresses that a running member reports for itself. Another member may still be
    /// listed at the same address: after two nodes have swapped addresses, one announces first.
    #[display(
        "{node} announced address {address}{}",
        client_address.as_ref().map_or_default(|it| format!(", for clients {it}"))
    )]
    Announce {
        /// The member.
        node: NodeId,
        /// The address at which peers reach it.
        address: Address,
        /// The address at which clients reach it, if that is a different one.
        client_address: Option<Address>,
    },
}

fn partition_count(count: usize) -> String {
    if count == 1 { "1 partition".into() } else { format!("{count} partitions") }
}

/// The maximum number of Raft voters.
pub const VOTERS_MAX: usize = 5;

/// The maximum length of a zone name in a command. Every view stores the name once per member.
pub const ZONE_BYTES_MAX: usize = 64;

impl View {
    /// Applies a log entry and returns the resulting view.
    ///
    /// # Errors
    /// The command is not valid for this view.
    pub fn apply(&self, entry: &MembershipEntry) -> Result<View, Rejected> {
        let mut next = self.clone();
        next.advance(entry)?;
        next.check().expect("a command must leave the view valid");
        Ok(next)
    }

    /// Applies a log entry to this view. On error the view may be partially modified.
    pub(crate) fn advance(&mut self, entry: &MembershipEntry) -> Result<(), Rejected> {
        let MembershipEntry { epoch, command, .. } = entry;
        let base = self.epoch;
        if epoch.0.checked_sub(1) != Some(base.0) {
            let planned_for = Epoch(epoch.0.saturating_sub(1));
            return Err(Rejected::OtherEpoch { planned_for, current: base });
        }
        self.epoch = *epoch;
        match command {
            MembershipCommand::Register { node, address, datacenter, zone, weight } => {
                self.register(*node, address, *datacenter, zone, *weight)?;
            }
            MembershipCommand::Change { base: planned_for, change, moves } => {
                if *planned_for != base {
                    return Err(Rejected::OtherEpoch { planned_for: *planned_for, current: base });
                }
                self.apply_to_members(change)?;
                if change.is_alteration() {
                    self.schedule_alteration(moves)?
                } else {
                    self.schedule_moves(moves)?
                }
            }
            MembershipCommand::Begin { partitions } => self.begin(partitions)?,
            MembershipCommand::Finish { partitions } => self.finish(partitions)?,
            MembershipCommand::Cancel => self.cancel()?,
            MembershipCommand::Retire { node } => self.retire(*node)?,
            MembershipCommand::Incarnation { node, incarnation } => {
                self.start_incarnation(*node, *incarnation)?
            }
            MembershipCommand::Voters { voters } => self.set_voters(voters)?,
            MembershipCommand::Recovered { by } => self.recover_from(*by)?,
            MembershipCommand::Readdress { node, address } => {
                self.check_address(address, *node)?;
                self.set_addresses(*node, address, None)?;
            }
            MembershipCommand::Announce { node, address, client_address } => {
                self.set_addresses(*node, address, client_address.as_ref())?;
            }
        }
        self.update_presence();
        Ok(())
    }

    /// Returns the members that may own partitions.
    pub fn eligible(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.state == Active)
    }

    pub(crate) fn is_eligible(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| member.state == Active)
    }

    /// Returns the owners of a partition after its active move, if any, has completed.
    #[must_use]
    pub fn target_owners(&self, partition: Partition) -> &[NodeId] {
        match self.moves.get(&partition) {
            Some(PartitionMove { target }) => target,
            None => &self.owners[partition.index()],
        }
    }

    /// Returns the owners that a partition will have after its active and scheduled moves.
    pub(crate) fn final_owners(&self, partition: Partition) -> &[NodeId] {
        self.wanted.get(&partition).map_or_else(|| self.target_owners(partition), Vec::as_slice)
    }

    /// Rebuilds the preference order from the active members.
    pub(crate) fn update_preference(&mut self) {
        self.preference = Preference::new(self.partitions, self.eligible().map(|it| it.id));
    }

    fn member_mut(&mut self, node: NodeId) -> Result<&mut Member, Rejected> {
        if let Some(epoch) = self.removal_epoch(node) {
            return Err(Rejected::WasRemoved { node, epoch });
        }
        let index = self.members.binary_search_by_key(&node, |member| member.id);
        Ok(&mut self.members[index.map_err(|_| Rejected::NoMember { node })?])
    }

    /// Returns a member that was not declared dead.
    fn living_member_mut(&mut self, node: NodeId) -> Result<&mut Member, Rejected> {
        let member = self.member_mut(node)?;
        if member.state == Dead {
            let advice = "it can only rejoin as a new node (`atolld run --join`)".into();
            return Err(Rejected::WrongState { node, state: member.state, advice });
        }
        Ok(member)
    }

    /// Returns true if the ID belongs or belonged to a member. IDs are never reused.
    #[must_use]
    pub fn is_id_used(&self, node: NodeId) -> bool {
        self.member(node).is_some() || self.removal_epoch(node).is_some()
    }

    /// Returns the ID after the highest one that was ever used, unless that is reserved.
    #[must_use]
    pub fn next_id(&self) -> Option<NodeId> {
        let highest = self.member_ids().chain(self.removed.iter().map(|node| node.id)).max()?;
        (highest < NodeId::MAX).then(|| NodeId(highest.0 + 1))
    }

    fn register(
        &mut self,
        id: NodeId,
        address: &Address,
        datacenter: Datacenter,
        zone: &str,
        weight: u32,
    ) -> Result<(), Rejected> {
        if id.is_reserved() {
            return Err(Rejected::IdReserved { node: id });
        }
        if self.is_id_used(id) {
            return Err(Rejected::IdTaken { node: id });
        }
        if weight == 0 {
            return Err(Rejected::WeightZero { node: id });
        }
        let ids = self.removed.len() + self.members.len();
        if self.members.len() >= MEMBERS_MAX || ids >= REMOVED_MAX {
            return Err(Rejected::TooManyMembers);
        }
        check_zone(zone)?;
        self.check_address(address, id)?;
        add_datacenter(&mut self.datacenters, datacenter, 0).ok_or(Rejected::TooManyDatacenters)?;
        let member = Member {
            id,
            incarnation: 0,
            address: address.clone(),
            client_address: None,
            datacenter,
            zone: zone.to_owned(),
            weight,
            state: Joining,
        };
        let index = self.members.partition_point(|member| member.id < id);
        self.members.insert(index, member);
        Ok(())
    }

    /// Changes the addresses of a member. Dead members are rejected because no node contacts them.
    fn set_addresses(
        &mut self,
        node: NodeId,
        address: &Address,
        client_address: Option<&Address>,
    ) -> Result<(), Rejected> {
        let member = self.living_member_mut(node)?;
        member.address = address.clone();
        member.client_address = client_address.cloned();
        Ok(())
    }

    /// Checks that no other member uses an address.
    fn check_address(&self, address: &Address, node: NodeId) -> Result<(), Rejected> {
        match self.members.iter().find(|member| member.address == *address && member.id != node) {
            Some(other) => Err(Rejected::AddressTaken { address: address.clone(), node: other.id }),
            None => Ok(()),
        }
    }

    /// Returns the members, replica counts and buckets that result from a change, as a view in
    /// which its moves are not scheduled. It serves only to plan and describe the change.
    ///
    /// # Errors
    /// The change is not valid for this view.
    pub fn with_change(&self, change: &TopologyChange) -> Result<View, Rejected> {
        let mut next = self.clone();
        next.epoch = Epoch(self.epoch.0.saturating_add(1));
        next.apply_to_members(change)?;
        Ok(next)
    }

    /// Applies a topology change to the members without scheduling any moves.
    fn apply_to_members(&mut self, change: &TopologyChange) -> Result<(), Rejected> {
        let moving = self.moves.len() + self.wanted.len();
        let removes_dead_node = matches!(
            change,
            TopologyChange::RemoveDead { .. }
                | TopologyChange::Replace { dead: true, .. }
                | TopologyChange::RemoveDeadDatacenter { .. }
        );
        if moving > 0 && !removes_dead_node {
            return Err(Rejected::Busy { moves: moving });
        }
        if self.is_alteration_running() {
            self.cancel()?; // It would wait for the dead node forever.
        }
        match change {
            TopologyChange::Join { node } => self.join(*node)?,
            TopologyChange::Leave { node } => self.start_removal(*node, Leaving)?,
            TopologyChange::RemoveDead { node } => self.start_removal(*node, Dead)?,
            TopologyChange::Replace { old, new, dead } => {
                let state = self.member_mut(*old)?.state;
                if old == new {
                    let advice =
                        "a node cannot replace itself: specify a different replacement node".into();
                    return Err(Rejected::WrongState { node: *old, state, advice });
                }
                self.join(*new)?;
                self.check_same_datacenter(*old, *new)?;
                self.start_removal(*old, if *dead { Dead } else { Leaving })?;
            }
            TopologyChange::Reweight { node, weight: 0 } => {
                return Err(Rejected::WeightZero { node: *node });
            }
            TopologyChange::Reweight { node, weight } => {
                self.staying_member_mut(*node)?.weight = *weight
            }
            TopologyChange::Rezone { node, zone } => {
                check_zone(zone)?;
                zone.clone_into(&mut self.staying_member_mut(*node)?.zone);
            }
            TopologyChange::Replicas { replicas } => self.set_replicas(replicas)?,
            TopologyChange::RemoveDeadDatacenter { datacenter } => {
                self.remove_dead_datacenter(*datacenter)?;
            }
            TopologyChange::Rebalance => {}
            TopologyChange::Replication(alteration) => self.start_alteration(alteration)?,
            TopologyChange::ResumeAlteration { reverse } => self.resume_alteration(*reverse)?,
        }
        self.update_preference();
        Ok(())
    }

    fn join(&mut self, node: NodeId) -> Result<(), Rejected> {
        let member = self.member_mut(node)?;
        if member.state != Joining {
            let advice = "only a newly registered node can join".into();
            return Err(Rejected::WrongState { node, state: member.state, advice });
        }
        member.state = Active;
        Ok(())
    }

    /// Returns a member for modification, unless it is leaving or dead.
    fn staying_member_mut(&mut self, node: NodeId) -> Result<&mut Member, Rejected> {
        let member = self.member_mut(node)?;
        match member.state {
            Joining | Active => Ok(member),
            state @ (Leaving | Dead) => {
                let advice = "it is being removed, so this change would have no effect".into();
                Err(Rejected::WrongState { node, state, advice })
            }
        }
    }

    /// Marks a member as leaving or dead. A dead member stays dead, but its removal may be
    /// requested again after the moves away from it were cancelled.
    fn start_removal(&mut self, node: NodeId, new_state: MemberState) -> Result<(), Rejected> {
        let is_idle = !self.has_moves();
        let member = self.member_mut(node)?;
        let state = member.state;
        let is_dead = new_state == Dead;
        let advice = match (state, is_dead) {
            (Joining | Active, _) | (Leaving, true) => None,
            (Dead, true) if is_idle => None,
            (Leaving, false) | (Dead, true) => {
                Some("wait until its partitions have moved (`atoll ring moves`)".to_owned())
            }
            (Dead, false) => Some(format!("remove it with `atoll cluster leave --dead {node}`")),
        };
        if let Some(advice) = advice {
            return Err(Rejected::WrongState { node, state, advice });
        }
        member.state = new_state;
        let datacenter = member.datacenter;
        self.check_remaining_members(datacenter)?;
        if is_dead {
            self.end_moves_to(node);
        }
        Ok(())
    }

    /// Cancels the active moves that copy data to a dead node, because they could never complete.
    /// Moves in which the node gives up or keeps its replica slot continue.
    fn end_moves_to(&mut self, dead: NodeId) {
        let copies_to_dead = |partition: &Partition| {
            let old = self.owner_list(&self.owners[partition.index()]);
            let new = self.owner_list(self.target_owners(*partition));
            copies(&old, &new).into_iter().any(|(_, to)| to == dead)
        };
        let ended: Vec<Partition> = self.moves.keys().copied().filter(copies_to_dead).collect();
        for partition in ended {
            self.moves.remove(&partition);
            self.last_changed[partition.index()] = self.epoch;
        }
    }

    /// Validates `moves` and replaces the scheduled moves with them.
    fn schedule_moves(&mut self, moves: &BTreeMap<Partition, Vec<NodeId>>) -> Result<(), Rejected> {
        for (partition, target) in moves {
            let bad = |reason: String| Rejected::BadMove { partition: *partition, reason };
            if !self.partitions.contains(*partition) {
                return Err(bad("no such partition".into()));
            }
            if target.len() != usize::from(self.replicas()) {
                return Err(bad(format!(
                    "the move has {} target owners, expected {}",
                    target.len(),
                    self.replicas()
                )));
            }
            for (index, owner) in target.iter().enumerate() {
                if !self.is_eligible(*owner) {
                    return Err(bad(format!("target owner {owner} is not an active member")));
                }
                if target[..index].contains(owner) {
                    return Err(bad(format!("target owner {owner} is listed twice")));
                }
            }
            if self.target_owners(*partition) == target {
                return Err(bad("already assigned or moving to the target owners".into()));
            }
        }
        self.wanted.clone_from(moves);
        self.check_completeness()
    }

    /// Schedules the moves of an alteration, which must be those of all unfinished partitions.
    fn schedule_alteration(&mut self, moves: &targets::Targets) -> Result<(), Rejected> {
        self.wanted = self.alteration_moves();
        if self.wanted != *moves {
            let reason = "the plan does not list the present owners of each partition".into();
            return Err(Rejected::BadAlteration { reason });
        }
        Ok(())
    }

    /// Checks that after all moves every partition has `replicas` owners, all of them active.
    /// Otherwise an incomplete plan file could leave a node in the leaving state indefinitely.
    fn check_completeness(&self) -> Result<(), Rejected> {
        for partition in self.partitions.all() {
            let bad = |reason: String| Rejected::BadMove { partition, reason };
            let final_owners = self.final_owners(partition);
            if final_owners.len() != usize::from(self.replicas()) {
                let owners = final_owners.len();
                let replicas = self.replicas();
                return Err(bad(format!(
                    "the plan leaves it with {owners} owners, expected {replicas}"
                )));
            }
            if let Some(owner) = final_owners.iter().find(|owner| !self.is_eligible(**owner)) {
                return Err(bad(format!(
                    "the plan leaves it on {owner}, which is not an active member"
                )));
            }
            if !self.matches_replica_counts(final_owners) {
                let counts = self.replica_counts();
                return Err(bad(format!("the plan does not give it the owners {counts}")));
            }
        }
        Ok(())
    }

    fn begin(&mut self, partitions: &[Partition]) -> Result<(), Rejected> {
        for partition in partitions {
            let bad = |reason: &str| Rejected::BadMove {
                partition: *partition,
                reason: reason.to_owned(),
            };
            if self.moves.contains_key(partition) {
                return Err(bad("a move is already in progress"));
            }
            let target =
                self.wanted.remove(partition).ok_or_else(|| bad("no move is scheduled"))?;
            self.moves.insert(*partition, PartitionMove { target });
            self.last_changed[partition.index()] = self.epoch;
        }
        Ok(())
    }

    fn finish(&mut self, partitions: &[(Partition, Epoch)]) -> Result<(), Rejected> {
        for (partition, start_epoch) in partitions {
            let bad = |reason: &str| Rejected::BadMove {
                partition: *partition,
                reason: reason.to_owned(),
            };
            let index = partition.index();
            if !self.moves.contains_key(partition) || self.last_changed[index] != *start_epoch {
                return Err(bad("the move is no longer in progress"));
            }
            if self.is_altering(*partition) {
                self.finish_altering(*partition);
            }
            let PartitionMove { target } = self.moves.remove(partition).expect("checked above");
            self.owners[index] = target;
            self.last_changed[index] = self.epoch;
        }
        Ok(())
    }

    fn cancel(&mut self) -> Result<(), Rejected> {
        if !self.has_moves() {
            return Err(Rejected::NothingMoves);
        }
        self.wanted.clear();
        self.forget_unstarted_alteration();
        for partition in std::mem::take(&mut self.moves).into_keys() {
            self.last_changed[partition.index()] = self.epoch;
        }
        for member in &mut self.members {
            if member.state == Leaving {
                member.state = Active;
            }
        }
        self.update_preference();
        Ok(())
    }

    fn retire(&mut self, node: NodeId) -> Result<(), Rejected> {
        let state = self.member_mut(node)?.state;
        if state == Active {
            let advice = format!("decommission it first (`atoll cluster leave {node}`)");
            return Err(Rejected::WrongState { node, state, advice });
        }
        let will_own = |partition: &Partition| {
            self.wanted.get(partition).is_some_and(|row| row.contains(&node))
        };
        let owns =
            |partition: &Partition| self.owners(*partition).contains(node) || will_own(partition);
        let partitions = self.partitions.all().filter(owns).count();
        if partitions > 0 {
            return Err(Rejected::StillOwns { node, partitions });
        }
        if self.voters.contains(&node) {
            return Err(Rejected::BadVoters { reason: format!("{node} is still a voter") });
        }
        let index = self.members.partition_point(|member| member.id < node);
        let Member { id, incarnation, .. } = self.members.remove(index);
        self.removed.push(RemovedMember { id, incarnation, epoch: self.epoch });
        Ok(())
    }

    /// Makes one member the only voter and invalidates the other members' voter IDs. Their Raft
    /// logs belong to the former group and may conflict with the new one in committed entries.
    fn recover_from(&mut self, by: NodeId) -> Result<(), Rejected> {
        self.set_voters(&[by])?;
        for member in self.members.iter_mut().filter(|member| member.id != by) {
            member.incarnation = member.incarnation.saturating_add(1);
        }
        Ok(())
    }

    /// Starts a new incarnation of a member. A dead member can only rejoin as a new node.
    ///
    /// The member has lost its Paxos promises, so its partitions are marked as changed, which makes
    /// requests planned in earlier epochs stale.
    fn start_incarnation(&mut self, node: NodeId, requested: u32) -> Result<(), Rejected> {
        let member = self.living_member_mut(node)?;
        let current = member.incarnation;
        if current.checked_add(1) != Some(requested) {
            return Err(Rejected::WrongIncarnation { node, current, requested });
        }
        member.incarnation = requested;
        for partition in self.partitions.all() {
            if self.owners(partition).contains(node) {
                self.last_changed[partition.index()] = self.epoch;
            }
        }
        Ok(())
    }

    fn set_voters(&mut self, voters: &[NodeId]) -> Result<(), Rejected> {
        let bad = |reason: String| Err(Rejected::BadVoters { reason });
        if voters.is_empty() || voters.len() > VOTERS_MAX {
            return bad(format!("got {} voters, expected 1 to {VOTERS_MAX}", voters.len()));
        }
        if !voters.is_sorted_by(|a, b| a < b) {
            return bad("the IDs are not in ascending order".into());
        }
        if let Some(voter) =
            voters.iter().find(|it| self.member(**it).is_none() || self.is_dead(**it))
        {
            return bad(format!("{voter} cannot vote"));
        }
        self.voters = voters.to_vec();
        Ok(())
    }
}

fn check_zone(zone: &str) -> Result<(), Rejected> {
    let bytes = zone.len();
    (1..=ZONE_BYTES_MAX).contains(&bytes).ok_or(Rejected::BadZone { bytes })
}
