//! The rules of the membership state machine that concern datacenters.

use crate::{
    Datacenter, DatacenterEntry, DatacenterId, DatacenterSet, MemberState, NodeId, REPLICAS_MAX,
    Rejected, ReplicaCounts, Replicas, TopologyChange, View,
};

impl View {
    /// Returns the counts of the datacenters that have replicas once all moves have completed.
    #[must_use]
    pub fn replica_counts(&self) -> Replicas {
        Replicas(self.storing_datacenters().map(|entry| (entry.name, entry.replicas)).collect())
    }

    /// Returns the datacenters that have replicas once all moves have completed.
    #[must_use]
    pub fn target_datacenters(&self) -> DatacenterSet {
        self.storing_datacenters().map(|entry| entry.id).collect()
    }

    /// Returns the datacenters that would have replicas after a change that removes one, or `None`
    /// if the change removes none or is invalid.
    #[must_use]
    pub fn datacenters_after_removal(&self, change: &TopologyChange) -> Option<DatacenterSet> {
        use TopologyChange::{RemoveDeadDatacenter, Replicas};
        if !matches!(change, Replicas { .. } | RemoveDeadDatacenter { .. }) {
            return None;
        }
        let after = self.with_change(change).ok()?.target_datacenters();
        self.populated_datacenters().iter().any(|id| !after.contains(id)).then_some(after)
    }

    /// Returns the datacenters that have members, with or without replicas.
    #[must_use]
    pub fn member_datacenters(&self) -> DatacenterSet {
        self.members.iter().filter_map(|member| self.datacenter_id(member.datacenter)).collect()
    }

    /// Returns the datacenter of a new node that does not name one.
    ///
    /// # Errors
    /// The members are in several datacenters.
    pub fn default_datacenter(&self) -> Result<Datacenter, Rejected> {
        let all = self.member_datacenters();
        let only = self.members.first().filter(|_| all.len() == 1);
        only.map(|member| member.datacenter)
            .ok_or_else(|| Rejected::DatacenterRequired { choices: self.datacenter_names(all) })
    }

    /// Returns true if the owners are grouped by datacenter ID, with the replica count of each.
    pub(crate) fn matches_replica_counts(&self, owners: &[NodeId]) -> bool {
        if let [only] = self.datacenters[..] {
            return owners.len() == usize::from(only.replicas);
        }
        let slots = |entry: &DatacenterEntry| {
            std::iter::repeat_n(Some(entry.id), usize::from(entry.replicas))
        };
        let expected = self.datacenters.iter().flat_map(slots);
        owners.iter().map(|owner| self.datacenter_of(*owner)).eq(expected)
    }

    /// Returns the ID of a datacenter that has members.
    fn existing_datacenter(&self, name: Datacenter) -> Result<DatacenterId, Rejected> {
        let existing = self.member_datacenters();
        self.datacenter_id(name).filter(|id| existing.contains(*id)).ok_or_else(|| {
            Rejected::UnknownDatacenter { name, choices: self.datacenter_names(existing) }
        })
    }

    fn active_count(&self, datacenter: Datacenter) -> usize {
        self.eligible().filter(|member| member.datacenter == datacenter).count()
    }

    pub(super) fn check_same_datacenter(&self, old: NodeId, new: NodeId) -> Result<(), Rejected> {
        match (self.member(old), self.member(new)) {
            (Some(from), Some(to)) if from.datacenter != to.datacenter => {
                Err(Rejected::OtherDatacenter { old, new, datacenter: from.datacenter })
            }
            _ => Ok(()),
        }
    }

    /// Checks that a datacenter still has a node for each of its replicas.
    pub(super) fn check_remaining_members(&self, name: Datacenter) -> Result<(), Rejected> {
        let replicas = self.datacenter_id(name).map_or(0, |id| self.replicas_in(id));
        match self.active_count(name) {
            left if left >= usize::from(replicas) => Ok(()),
            left if self.member_datacenters().len() == 1 => {
                Err(Rejected::TooFewLeft { left, replicas })
            }
            left => Err(Rejected::TooFewLeftInDatacenter { name, left, replicas }),
        }
    }

    pub(super) fn set_replicas(&mut self, requested: &ReplicaCounts) -> Result<(), Rejected> {
        // The loss of a datacenter can leave fewer replicas than the N of the default bucket.
        let min = self.replication(self.default_bucket()).wider().n.min(self.max_replicas());
        let counts = match requested {
            ReplicaCounts::PerDatacenter(named) => named.0.clone(),
            ReplicaCounts::Each(count) => {
                self.replica_counts().0.into_keys().map(|name| (name, *count)).collect()
            }
        };
        let has_one_datacenter = self.member_datacenters().len() == 1;
        for (name, replicas) in counts {
            let id = self.existing_datacenter(name)?;
            let active = self.active_count(name);
            let max = u8::try_from(active).unwrap_or(u8::MAX).min(REPLICAS_MAX);
            if has_one_datacenter && !(min..=max).contains(&replicas) {
                return Err(Rejected::Replicas { replicas, min, max });
            }
            if usize::from(replicas) > active {
                return Err(Rejected::DatacenterTooSmall { name, replicas, active });
            }
            self.datacenters[usize::from(id.0)].replicas = replicas;
        }
        if self.replicas() > REPLICAS_MAX {
            return Err(Rejected::TooManyReplicas { counts: self.replica_counts() });
        }
        if self.max_replicas() < min {
            return Err(Rejected::TooFewReplicas { min });
        }
        self.check_adds_or_removes()
    }

    /// Checks that no partition would gain one datacenter and lose another in the same move. The
    /// partitions are examined, not the counts, because a cancelled change leaves them behind.
    fn check_adds_or_removes(&self) -> Result<(), Rejected> {
        let target = self.target_datacenters();
        for partition in self.partitions.all() {
            let owners = self.owners(partition);
            let mut live =
                self.live_owners(owners).into_iter().filter_map(|owner| self.datacenter_of(owner));
            let removed = live.find(|id| !target.contains(*id));
            let added = target.iter().find(|id| !owners.datacenters().contains(*id));
            let name = |id: Option<DatacenterId>| self.datacenter_name(id?);
            if let (Some(added), Some(removed)) = (name(added), name(removed)) {
                return Err(Rejected::AddsAndRemoves { added, removed });
            }
        }
        Ok(())
    }

    /// Declares all members of a datacenter dead and sets its replica count to 0.
    pub(super) fn remove_dead_datacenter(&mut self, name: Datacenter) -> Result<(), Rejected> {
        let id = self.existing_datacenter(name)?;
        self.datacenters[usize::from(id.0)].replicas = 0;
        if self.replicas() == 0 {
            return Err(Rejected::LastDatacenter { name });
        }
        let mut dead = Vec::new();
        for member in self.members.iter_mut().filter(|member| member.datacenter == name) {
            member.state = MemberState::Dead;
            dead.push(member.id);
        }
        dead.into_iter().for_each(|node| self.end_moves_to(node));
        self.settle_stranded_buckets();
        Ok(())
    }
}
