//! The cluster state at one epoch: members, partitions, owners and moves.
//!
//! A view is immutable. A membership change produces the view of the next epoch, which nodes with
//! an older view then fetch. The owner table is stored in the view instead of being recomputed,
//! because different versions of the planner must not disagree about owners. A deserialized
//! [`View`] is always validated.

use std::collections::BTreeMap;

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::{
    Address, ClusterId, DATACENTERS_MAX, Datacenter, DatacenterEntry, DatacenterId, DatacenterSet,
    Epoch, Member, MemberState, NodeId, OwnerList, Partition, PartitionOwners, Partitions,
    Preference, REPLICAS_MAX, Replicas, Replication, Token,
    alteration::AlterationTable,
    bounded,
    document::ViewError,
    placement::{self, MEMBERS_MAX, Placement, PlacementError, PlacementWarning},
    voters,
};

/// The membership and partition ownership of the cluster at one epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    pub(crate) cluster: ClusterId,
    pub(crate) epoch: Epoch,
    pub(crate) partitions: Partitions,
    /// Indexed by ID. Entries are never removed.
    pub(crate) datacenters: Vec<DatacenterEntry>,
    pub(crate) bucket_n: u8,
    /// Sorted by ID.
    pub(crate) members: Vec<Member>,
    pub(crate) removed: Vec<RemovedMember>,
    pub(crate) voters: Vec<NodeId>,
    /// The ordered owners of each partition.
    pub(crate) owners: Vec<Vec<NodeId>>,
    /// One entry per partition.
    pub(crate) last_changed: Vec<Epoch>,
    pub(crate) moves: BTreeMap<Partition, PartitionMove>,
    pub(crate) wanted: BTreeMap<Partition, Vec<NodeId>>,
    pub(crate) alterations: AlterationTable,
    /// Derived from the members and not serialized.
    pub(crate) preference: Preference,
    /// Derived from the owners and not serialized.
    pub(crate) presence: Presence,
}

impl View {
    /// Creates the view of a new cluster with `replicas` replicas in each datacenter of its
    /// members. See [`View::create_with`].
    pub fn create(
        cluster: ClusterId,
        partitions: Partitions,
        replicas: u8,
        members: Vec<Member>,
    ) -> Result<(View, Vec<PlacementWarning>), ViewError> {
        let mut counts =
            Replicas(members.iter().map(|member| (member.datacenter, replicas)).collect());
        if members.is_empty() {
            counts.0.insert(crate::Datacenter::default(), replicas);
        }
        View::create_with(cluster, partitions, &counts, members)
    }

    /// Creates the view of a new cluster at epoch 1, and returns it with any placement warnings.
    /// Members of a datacenter that `replicas` does not list own no partitions.
    ///
    /// # Errors
    /// A datacenter has fewer members than replicas, or a count or a member is invalid.
    pub fn create_with(
        cluster: ClusterId,
        partitions: Partitions,
        replicas: &Replicas,
        mut members: Vec<Member>,
    ) -> Result<(View, Vec<PlacementWarning>), ViewError> {
        if members.len() > MEMBERS_MAX {
            return Err(PlacementError::TooManyMembers { members: members.len() }.into());
        }
        members.sort_by_key(|member| member.id);
        let names = members.iter().map(|member| member.datacenter);
        let mut datacenters = Vec::new();
        for name in names.chain(replicas.0.keys().copied()) {
            let replicas = replicas.0.get(&name).copied().unwrap_or(0);
            add_datacenter(&mut datacenters, name, replicas)
                .ok_or(ViewError::TooManyDatacenters)?;
        }
        let epoch = Epoch(1);
        let mut view = View {
            cluster,
            epoch,
            partitions,
            datacenters,
            bucket_n: replicas.0.values().copied().max().unwrap_or(0),
            voters: Vec::new(),
            preference: Preference::new(partitions, members.iter().map(|member| member.id)),
            members,
            removed: Vec::new(),
            last_changed: vec![epoch; partitions.count() as usize],
            owners: Vec::new(),
            moves: BTreeMap::new(),
            wanted: BTreeMap::new(),
            alterations: AlterationTable::default(),
            presence: Presence::default(),
        };
        view.check_datacenters()?;
        let (owners, warnings) = view.plan_placement(None)?;
        view.owners = owners;
        view.voters = match view.datacenters.len() {
            1 => initial_voters(&view.members),
            _ => voters::voters(&view, |_| true),
        };
        view.update_presence();
        view.check()?;
        Ok((view, warnings))
    }

    /// Returns the cluster ID.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the epoch. A higher epoch means a newer view.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns a copy with new addresses for the members for which `address` returns one. Used to
    /// restore a cluster on other machines.
    #[must_use]
    pub fn with_addresses(&self, address: impl Fn(NodeId) -> Option<Address>) -> View {
        let mut moved = self.clone();
        for member in &mut moved.members {
            if let Some(new) = address(member.id).filter(|new| *new != member.address) {
                member.address = new;
                member.client_address = None;
            }
        }
        moved
    }

    /// Returns the partition count.
    #[must_use]
    pub fn partitions(&self) -> Partitions {
        self.partitions
    }

    /// Returns the N with which the default bucket was created, which is the largest initial
    /// replica count of a datacenter. It is part of the bucket's ID, so it never changes. For the
    /// current N, see [`View::default_bucket`].
    #[must_use]
    pub fn bucket_n(&self) -> u8 {
        self.bucket_n
    }

    /// Returns the removed members. Their IDs are never reused.
    #[must_use]
    pub fn removed(&self) -> &[RemovedMember] {
        &self.removed
    }

    /// Returns the epoch in which a node was removed, if it was.
    #[must_use]
    pub fn removal_epoch(&self, id: NodeId) -> Option<Epoch> {
        self.removed
            .iter()
            .find(|removed_node| removed_node.id == id)
            .map(|removed_node| removed_node.epoch)
    }

    /// Returns the voters of the membership log in ascending order.
    #[must_use]
    pub fn voters(&self) -> &[NodeId] {
        &self.voters
    }

    /// Returns true if a move is in progress or scheduled.
    pub fn has_moves(&self) -> bool {
        !self.moves.is_empty() || !self.wanted.is_empty()
    }

    /// Returns the target owners of the moves that are scheduled but not started.
    #[must_use]
    pub fn scheduled_moves(&self) -> &BTreeMap<Partition, Vec<NodeId>> {
        &self.wanted
    }

    /// Returns all members, sorted by ID.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the IDs of all members, in ascending order.
    pub fn member_ids(&self) -> impl Iterator<Item = NodeId> + Clone {
        self.members.iter().map(|member| member.id)
    }

    /// Returns the members that have not been declared dead, sorted by ID.
    pub fn living_members(&self) -> impl Iterator<Item = &Member> + Clone {
        self.members.iter().filter(|member| member.state != MemberState::Dead)
    }

    /// Returns the member with this ID.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        let index = self.members.binary_search_by_key(&id, |member| member.id).ok()?;
        Some(&self.members[index])
    }

    /// Returns true if `node` is a member that was declared dead.
    #[must_use]
    pub fn is_dead(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| member.state == MemberState::Dead)
    }

    /// Returns the partition of a token.
    #[must_use]
    pub fn partition(&self, token: Token) -> Partition {
        self.partitions.for_token(token)
    }

    /// Returns the current owners of a partition: one set, or two while it moves. This is a table
    /// lookup. An alteration does not change them; see [`View::bucket_owners`].
    ///
    /// # Panics
    /// If the partition does not exist; see [`Partitions::contains`].
    #[must_use]
    pub fn owners(&self, partition: Partition) -> PartitionOwners {
        let owners = self.owner_list(&self.owners[partition.index()]);
        match self.moves.get(&partition) {
            Some(PartitionMove { target }) if **target != *owners => {
                PartitionOwners::Joint { old: owners, new: self.owner_list(target) }
            }
            Some(_) | None => PartitionOwners::One(owners),
        }
    }

    /// Returns the owners in either set that have not been declared dead.
    #[must_use]
    pub fn live_owners(&self, owners: PartitionOwners) -> Vec<NodeId> {
        let mut live_owners = owners.all();
        live_owners.retain(|node| !self.is_dead(*node));
        live_owners
    }

    /// Returns all nodes in ring order from this partition, which is the order in which fallbacks
    /// are tried.
    ///
    /// The result includes the owners, so the caller must skip nodes that it has already contacted.
    /// The iterator is lazy and visits a few ring points per node.
    pub fn preference(&self, partition: Partition) -> impl Iterator<Item = NodeId> {
        self.preference.order(partition)
    }

    /// Returns the last epoch in which the partition's owners or move changed, or one of its owners
    /// lost data. Requests planned before that epoch are stale.
    ///
    /// # Panics
    /// If the partition does not exist; see [`Partitions::contains`].
    #[must_use]
    pub fn last_changed(&self, partition: Partition) -> Epoch {
        self.last_changed[partition.index()]
    }

    /// Returns the number of partitions that will not have `replicas` active owners after all
    /// pending moves, as happens after a cancelled change. They remain readable and writable, and a
    /// [`TopologyChange::Rebalance`](crate::TopologyChange) corrects their placement.
    #[must_use]
    pub fn misplaced_count(&self) -> usize {
        let is_misplaced = |partition: &Partition| {
            let final_owners = self.final_owners(*partition);
            !self.matches_replica_counts(final_owners)
                || !final_owners.iter().all(|owner| self.is_eligible(*owner))
        };
        self.partitions.all().filter(is_misplaced).count()
    }

    /// Returns the active moves.
    #[must_use]
    pub fn moves(&self) -> &BTreeMap<Partition, PartitionMove> {
        &self.moves
    }
}

/// A member that has been removed permanently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedMember {
    /// The node ID.
    pub id: NodeId,
    /// Its last incarnation.
    pub incarnation: u32,
    /// The epoch of its removal.
    pub epoch: Epoch,
}

/// An active move: the `joint` stage of `old → joint → new`, with two owner sets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionMove {
    /// The ordered owners after the move. In an alteration, they are the present ones.
    #[serde(deserialize_with = "bounded::owners")]
    pub target: Vec<NodeId>,
}

/// Selects the voters of a new cluster with one datacenter: up to five, spread over the zones.
fn initial_voters(members: &[Member]) -> Vec<NodeId> {
    let rank_in_zone = |member: &Member| {
        members.iter().filter(|other| other.zone == member.zone && other.id < member.id).count()
    };
    let in_turns = members.iter().sorted_by_cached_key(|it| (rank_in_zone(it), &it.zone));
    in_turns.take(voters::voter_count(members.len())).map(|member| member.id).sorted().collect()
}

/// Appends a datacenter to the table unless it is listed. Returns `None` if the table is full.
pub(crate) fn add_datacenter(
    table: &mut Vec<DatacenterEntry>,
    name: Datacenter,
    replicas: u8,
) -> Option<()> {
    if table.iter().all(|entry| entry.name != name) {
        let id = u8::try_from(table.len()).ok().filter(|id| usize::from(*id) < DATACENTERS_MAX)?;
        table.push(DatacenterEntry { id: DatacenterId(id), name, replicas });
    }
    Some(())
}

// The datacenters of a view, and placement across them.

/// The datacenters in which partitions have owners. Derived from the owner table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Presence {
    populated: DatacenterSet,
    serving: DatacenterSet,
}

impl View {
    /// Returns every datacenter that the cluster has ever had, in the order of their IDs.
    #[must_use]
    pub fn datacenters(&self) -> &[DatacenterEntry] {
        &self.datacenters
    }

    /// Returns the datacenters whose replica count is not zero.
    pub(crate) fn storing_datacenters(&self) -> impl Iterator<Item = &DatacenterEntry> {
        self.datacenters.iter().filter(|entry| entry.replicas > 0)
    }

    /// Returns the ID of the datacenter with this name.
    #[must_use]
    pub fn datacenter_id(&self, name: Datacenter) -> Option<DatacenterId> {
        self.datacenters.iter().find(|entry| entry.name == name).map(|entry| entry.id)
    }

    /// Returns the name of the datacenter with this ID.
    #[must_use]
    pub fn datacenter_name(&self, id: DatacenterId) -> Option<Datacenter> {
        self.datacenters.get(usize::from(id.0)).map(|entry| entry.name)
    }

    /// Returns the names of these datacenters, separated by commas, for messages.
    #[must_use]
    pub fn datacenter_names(&self, set: DatacenterSet) -> String {
        let entries = self.datacenters.iter().filter(|entry| set.contains(entry.id));
        entries.map(|entry| entry.name.as_str()).join(", ")
    }

    /// Returns the datacenter of a member, or `None` if the node is not a member.
    #[must_use]
    pub fn datacenter_of(&self, node: NodeId) -> Option<DatacenterId> {
        self.datacenter_id(self.member(node)?.datacenter)
    }

    /// Returns the number of owners per partition, in all datacenters together, once all moves have
    /// completed.
    #[must_use]
    pub fn replicas(&self) -> u8 {
        self.datacenters.iter().fold(0, |total, entry| total.saturating_add(entry.replicas))
    }

    /// Returns the number of owners per partition in one datacenter once all moves have completed.
    #[must_use]
    pub fn replicas_in(&self, id: DatacenterId) -> u8 {
        self.datacenters.get(usize::from(id.0)).map_or(0, |entry| entry.replicas)
    }

    /// Returns the largest replica count of any datacenter, which is the largest N of a new bucket.
    #[must_use]
    pub fn max_replicas(&self) -> u8 {
        self.max_replicas_in(DatacenterSet::ALL)
    }

    /// Returns the largest replica count of any of these datacenters.
    #[must_use]
    pub fn max_replicas_in(&self, datacenters: DatacenterSet) -> u8 {
        let entries = self.datacenters.iter().filter(|entry| datacenters.contains(entry.id));
        entries.map(|entry| entry.replicas).max().unwrap_or(0)
    }

    /// Returns the number of owners that store each key of a bucket once all moves have completed.
    #[must_use]
    pub fn replica_count(&self, replication: Replication) -> u8 {
        let entries = self.datacenters.iter();
        let storing = entries.filter(|entry| replication.datacenters.contains(entry.id));
        storing.map(|entry| entry.replicas.min(replication.n)).sum()
    }

    /// Returns the datacenters that own any partition or will own one after the scheduled moves.
    #[must_use]
    pub fn populated_datacenters(&self) -> DatacenterSet {
        self.presence.populated
    }

    /// Returns the datacenters in which local levels are available: those that have owners of every
    /// partition and are not being removed.
    #[must_use]
    pub fn serving_datacenters(&self) -> DatacenterSet {
        self.presence.serving
    }

    /// Returns true if more than one datacenter is populated.
    #[must_use]
    pub fn has_several_datacenters(&self) -> bool {
        self.presence.populated.len() > 1
    }

    /// Pairs each of up to [`REPLICAS_MAX`] members with its datacenter.
    ///
    /// # Panics
    /// If there are more nodes.
    #[must_use]
    pub fn owner_list(&self, nodes: &[NodeId]) -> OwnerList {
        if self.datacenters.len() == 1 {
            return OwnerList::new(nodes);
        }
        nodes.iter().map(|node| (*node, self.datacenter_of(*node).unwrap_or_default())).collect()
    }

    /// Recomputes the derived datacenter sets after the owners or the replica counts have changed.
    pub(crate) fn update_presence(&mut self) {
        let configured = self.target_datacenters();
        let mut presence = Presence { populated: configured, serving: configured };
        if self.datacenters.len() > 1 {
            let targets = self.moves.values().map(|active| &active.target);
            for owners in self.owners.iter().chain(targets) {
                let present = owners.iter().filter_map(|node| self.datacenter_of(*node)).collect();
                presence.populated = presence.populated.union(present);
                presence.serving = presence.serving.intersection(present);
            }
        }
        self.presence = presence;
    }

    /// Plans the owners in each datacenter separately, with the fewest moves from the `previous`
    /// table. The owners of a partition are grouped by datacenter ID.
    pub(crate) fn plan_placement(
        &self,
        previous: Option<&[Vec<NodeId>]>,
    ) -> Result<(Vec<Vec<NodeId>>, Vec<PlacementWarning>), PlacementError> {
        let mut table = vec![Vec::new(); self.partitions.count() as usize];
        let mut warnings = Vec::new();
        for entry in self.storing_datacenters() {
            let previous = previous.map(|previous| self.table_in(entry.id, previous));
            let members = self.eligible_in(entry.name);
            let placement =
                Placement::plan(&members, self.partitions, entry.replicas, previous.as_deref())?;
            for (owners, local_owners) in table.iter_mut().zip(placement.table) {
                owners.extend(local_owners);
            }
            warnings.extend(self.attributed(entry, placement.warnings));
        }
        warnings.extend(self.voter_warning());
        Ok((table, warnings))
    }

    /// Returns the planner's warnings for the current members. This costs about as much as a plan
    /// without moves: 0.1 s for 1000 nodes.
    #[must_use]
    pub fn warnings(&self) -> Vec<PlacementWarning> {
        let warnings_of = |entry: &DatacenterEntry| {
            let members = self.eligible_in(entry.name);
            let table = self.table_in(entry.id, &self.owners);
            let warnings = placement::warnings(&members, self.partitions, entry.replicas, &table);
            self.attributed(entry, warnings.expect("a view has valid members and tables"))
        };
        self.storing_datacenters().flat_map(warnings_of).chain(self.voter_warning()).collect()
    }

    /// Names the datacenter in its warnings, unless it is the only one with replicas.
    fn attributed(
        &self,
        entry: &DatacenterEntry,
        warnings: Vec<PlacementWarning>,
    ) -> Vec<PlacementWarning> {
        if self.target_datacenters().len() == 1 {
            return warnings;
        }
        let datacenter = entry.name;
        let named = |warning| PlacementWarning::InDatacenter { datacenter, warning };
        warnings.into_iter().map(Box::new).map(named).collect()
    }

    /// Checks the datacenter table, and that each datacenter has enough members for its replicas.
    pub(crate) fn check_datacenters(&self) -> Result<(), ViewError> {
        for (index, entry) in self.datacenters.iter().enumerate() {
            if usize::from(entry.id.0) != index || self.datacenter_id(entry.name) != Some(entry.id)
            {
                return Err(ViewError::DatacenterTable { name: entry.name });
            }
        }
        let replicas = self.replicas();
        if !(1..=REPLICAS_MAX).contains(&replicas) {
            return Err(PlacementError::ReplicasOutOfRange { replicas }.into());
        }
        if let Some(member) =
            self.members.iter().find(|member| self.datacenter_id(member.datacenter).is_none())
        {
            return Err(ViewError::DatacenterTable { name: member.datacenter });
        }
        for entry in self.storing_datacenters() {
            let members = self.eligible_in(entry.name);
            if self.datacenters.len() > 1 && members.len() < usize::from(entry.replicas) {
                let DatacenterEntry { name, replicas, .. } = *entry;
                return Err(ViewError::DatacenterTooSmall {
                    name,
                    replicas,
                    members: members.len(),
                });
            }
            placement::check_members(&members, entry.replicas)?;
        }
        Ok(())
    }

    /// Returns the members of a datacenter that may own partitions.
    fn eligible_in(&self, name: Datacenter) -> Vec<Member> {
        self.eligible().filter(|member| member.datacenter == name).cloned().collect()
    }

    /// Returns an owner table without the owners of other datacenters.
    pub(crate) fn table_in(&self, id: DatacenterId, table: &[Vec<NodeId>]) -> Vec<Vec<NodeId>> {
        let is_local = |node: &NodeId| self.datacenter_of(*node).is_none_or(|other| other == id);
        table.iter().map(|owners| owners.iter().copied().filter(is_local).collect()).collect()
    }
}
