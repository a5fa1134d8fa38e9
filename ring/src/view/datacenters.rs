//! The datacenters of a view, and placement across them.

use crate::placement::{self, Placement, PlacementError, PlacementWarning};
use crate::{
    Datacenter, DatacenterEntry, DatacenterId, DatacenterSet, Member, NodeId, OwnerList,
    REPLICAS_MAX, Replication, View, ViewError,
};

/// The datacenters in which partitions have owners. Derived from the owner table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Presence {
    populated: DatacenterSet,
    serving: DatacenterSet,
}

impl Presence {
    pub(crate) const NONE: Presence =
        Presence { populated: DatacenterSet::EMPTY, serving: DatacenterSet::EMPTY };
}

impl View {
    /// Returns every datacenter that the cluster has ever had, in the order of their IDs.
    #[must_use]
    pub fn datacenters(&self) -> &[DatacenterEntry] {
        &self.datacenters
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
        entries.map(|entry| entry.name.as_str()).collect::<Vec<_>>().join(", ")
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
        self.datacenters.iter().map(|entry| entry.replicas).max().unwrap_or(0)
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
        let entries = self.datacenters.iter();
        let configured = entries.filter(|entry| entry.replicas > 0).map(|entry| entry.id).collect();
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
        for entry in self.datacenters.iter().filter(|entry| entry.replicas > 0) {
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
        let entries = self.datacenters.iter().filter(|entry| entry.replicas > 0);
        let warnings_of = |entry: &DatacenterEntry| {
            let (members, table) =
                (self.eligible_in(entry.name), self.table_in(entry.id, &self.owners));
            let warnings = placement::warnings(&members, self.partitions, entry.replicas, &table);
            self.attributed(entry, warnings.expect("a view has valid members and tables"))
        };
        entries.flat_map(warnings_of).chain(self.voter_warning()).collect()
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
        let is_unlisted = |member: &&Member| self.datacenter_id(member.datacenter).is_none();
        if let Some(member) = self.members.iter().find(is_unlisted) {
            return Err(ViewError::DatacenterTable { name: member.datacenter });
        }
        for entry in self.datacenters.iter().filter(|entry| entry.replicas > 0) {
            let members = self.eligible_in(entry.name);
            if self.datacenters.len() > 1 && members.len() < usize::from(entry.replicas) {
                let (name, replicas, members) = (entry.name, entry.replicas, members.len());
                return Err(ViewError::DatacenterTooSmall { name, replicas, members });
            }
            placement::check_members(&members, entry.replicas)?;
        }
        Ok(())
    }

    /// Returns the members of a datacenter that may own partitions.
    pub(crate) fn eligible_in(&self, name: Datacenter) -> Vec<Member> {
        self.eligible().filter(|member| member.datacenter == name).cloned().collect()
    }

    /// Returns an owner table without the owners of other datacenters.
    pub(crate) fn table_in(&self, id: DatacenterId, table: &[Vec<NodeId>]) -> Vec<Vec<NodeId>> {
        let is_local = |node: &NodeId| self.datacenter_of(*node).is_none_or(|other| other == id);
        table.iter().map(|owners| owners.iter().copied().filter(is_local).collect()).collect()
    }
}
