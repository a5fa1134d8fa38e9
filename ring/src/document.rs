//! The serialized form of a view, and its validation.
//!
//! Every deserialized [`View`] is validated here. So is the result of every command, so that a bug
//! in the state machine stops the node instead of spreading an invalid view.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    ClusterId, DATACENTERS_MAX, Datacenter, DatacenterEntry, Epoch, Member, NodeId, Partition,
    PartitionMove, Partitions, Preference, RemovedMember, View,
    alteration::AlterationTable,
    bounded,
    change::VOTERS_MAX,
    placement::{MEMBERS_MAX, PlacementError, REPLICAS_MAX},
    token::PARTITIONS_MAX,
    view::Presence,
};

/// The reason why a view is invalid. From [`View::create`], it indicates invalid operator input.
/// From deserialization, it indicates corrupt or incorrect data that must not be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ViewError {
    /// The members cannot hold the requested number of replicas.
    #[error(transparent)]
    Placement(#[from] PlacementError),
    /// A datacenter has fewer members than replicas.
    #[error(
        "{replicas} replicas in datacenter {name} require at least as many members there, but it \
         has {members}"
    )]
    DatacenterTooSmall {
        /// The datacenter.
        name: Datacenter,
        /// Its replica count.
        replicas: u8,
        /// The number of its active members.
        members: usize,
    },
    /// A datacenter is missing from the table, listed twice or has the wrong ID.
    #[error("the datacenter table has no valid entry for {name}")]
    DatacenterTable {
        /// The datacenter.
        name: Datacenter,
    },
    /// A replica count of a new cluster names a datacenter without members.
    #[error("no node is in datacenter {name}; the nodes are in: {choices}")]
    UnknownDatacenter {
        /// The named datacenter.
        name: Datacenter,
        /// The datacenters of the members, separated by commas.
        choices: String,
    },
    /// The replica counts of a new cluster omit a datacenter that has members.
    #[error("datacenter {name} has no replica count: add one, or {name}=0 if it stores no data")]
    NoReplicaCount {
        /// The omitted datacenter.
        name: Datacenter,
    },
    /// There are too many datacenter names.
    #[error("a cluster has at most {DATACENTERS_MAX} datacenters")]
    TooManyDatacenters,
    /// A node ID is above [`NodeId::MAX`].
    #[error("node ID {id} is reserved: choose an unused ID up to {max}", max = NodeId::MAX)]
    IdReserved {
        /// The ID.
        id: NodeId,
    },
    /// The epoch is 0.
    #[error("invalid epoch 0: epochs start at 1")]
    EpochZero,
    /// The default bucket's N is 0 or exceeds the number of owners per partition.
    #[error(
        "the default bucket's N is {bucket_n}, but must be between 1 and the replica count \
         {replicas}"
    )]
    Copies {
        /// The number of owners per partition.
        replicas: u8,
        /// The replication factor of the default bucket.
        bucket_n: u8,
    },
    /// The members are not sorted by ID.
    #[error("members are not sorted by ID at {id}")]
    MembersOutOfOrder {
        /// The first member that is out of order.
        id: NodeId,
    },
    /// A table does not have exactly one entry per partition.
    #[error("{table} has {entries} entries for {partitions} partitions")]
    TableLength {
        /// The name of the table.
        table: &'static str,
        /// The actual number of entries.
        entries: usize,
        /// The expected number of entries.
        partitions: u32,
    },
    /// A move refers to a partition that does not exist.
    #[error("a move refers to nonexistent partition {partition}")]
    NoSuchPartition {
        /// The partition.
        partition: Partition,
    },
    /// A partition with too many or too few owners.
    #[error("partition {partition} has {owners} owners instead of {replicas}")]
    OwnerCount {
        /// The partition.
        partition: Partition,
        /// The actual number of owners.
        owners: usize,
        /// The expected number of owners.
        replicas: u8,
    },
    /// An owner is not a member.
    #[error("{owner} owns partition {partition} but is not a member")]
    OwnerUnknown {
        /// The partition.
        partition: Partition,
        /// The unknown owner.
        owner: NodeId,
    },
    /// A node is listed twice among the owners of one partition.
    #[error("{owner} is listed twice as an owner of partition {partition}")]
    OwnerTwice {
        /// The partition.
        partition: Partition,
        /// The duplicate owner.
        owner: NodeId,
    },
    /// The target owners of a move equal the current owners, although no bucket is being altered.
    #[error("partition {partition} moves to its current owners")]
    MoveToItself {
        /// The partition.
        partition: Partition,
    },
    /// An ID occurs more than once among the members and removed members.
    #[error("node ID {id} is assigned twice")]
    IdTwice {
        /// The duplicate ID.
        id: NodeId,
    },
    /// A voter is not a member, or the voters are not sorted.
    #[error("voter {voter} is not a member or is out of order")]
    Voter {
        /// The first invalid voter.
        voter: NodeId,
    },
    /// A partition's last change is later than the epoch of the view.
    #[error("partition {partition} last changed in epoch {changed}, after epoch {epoch}")]
    ChangedLater {
        /// The partition.
        partition: Partition,
        /// The recorded epoch of its last change.
        changed: Epoch,
        /// The view's own epoch.
        epoch: Epoch,
    },
    /// The altered buckets or their finished partitions are out of order or out of range.
    #[error("the table of altered buckets is invalid")]
    AlterationTable,
}

/// A view in its serialized form. After deserialization, it has not been validated yet.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct ViewDocument(#[serde(with = "ViewFields")] pub(crate) View);

/// The fields of a [`View`] in their serialized order, with the limits of their lengths.
#[derive(Serialize, Deserialize)]
#[serde(remote = "View", rename = "View", expecting = "struct ViewDocument")]
struct ViewFields {
    cluster: ClusterId,
    epoch: Epoch,
    partitions: Partitions,
    #[serde(deserialize_with = "bounded::list::<_, _, DATACENTERS_MAX>")]
    datacenters: Vec<DatacenterEntry>,
    bucket_n: u8,
    #[serde(deserialize_with = "bounded::list::<_, _, MEMBERS_MAX>")]
    members: Vec<Member>,
    #[serde(deserialize_with = "bounded::list::<_, _, REMOVED_MAX>")]
    removed: Vec<RemovedMember>,
    #[serde(deserialize_with = "bounded::list::<_, _, VOTERS_MAX>")]
    voters: Vec<NodeId>,
    #[serde(deserialize_with = "bounded::table::<_, ENTRIES_MAX>")]
    owners: Vec<Vec<NodeId>>,
    #[serde(deserialize_with = "bounded::list::<_, _, ENTRIES_MAX>")]
    last_changed: Vec<Epoch>,
    #[serde(deserialize_with = "bounded::moves")]
    moves: BTreeMap<Partition, PartitionMove>,
    #[serde(deserialize_with = "bounded::wanted")]
    wanted: BTreeMap<Partition, Vec<NodeId>>,
    #[serde(default)]
    alterations: AlterationTable,
    #[serde(skip)]
    preference: Preference,
    #[serde(skip)]
    presence: Presence,
}

/// The maximum number of removed members that a view records.
pub(crate) const REMOVED_MAX: usize = 1 << 16;

/// The maximum length of a table with one entry per partition.
const ENTRIES_MAX: usize = PARTITIONS_MAX as usize;

impl TryFrom<ViewDocument> for View {
    type Error = ViewError;

    fn try_from(document: ViewDocument) -> Result<Self, ViewError> {
        let ViewDocument(mut view) = document;
        view.alterations.update();
        view.update_preference();
        view.check()?;
        view.update_presence();
        Ok(view)
    }
}

impl View {
    /// Checks all invariants of the view.
    pub(crate) fn check(&self) -> Result<(), ViewError> {
        if self.epoch == Epoch(0) {
            return Err(ViewError::EpochZero);
        }
        self.check_datacenters()?;
        self.check_alterations()?;
        let n_max = if self.has_initial_n() { self.max_replicas() } else { REPLICAS_MAX };
        if !(1..=n_max).contains(&self.bucket_n) {
            return Err(ViewError::Copies {
                replicas: self.max_replicas(),
                bucket_n: self.bucket_n,
            });
        }
        if let Some(pair) = self.members.windows(2).find(|pair| pair[0].id >= pair[1].id) {
            return Err(ViewError::MembersOutOfOrder { id: pair[1].id });
        }
        if let Some(member) = self.members.iter().find(|member| member.weight == 0) {
            return Err(PlacementError::WeightZero { id: member.id }.into());
        }
        self.check_ids()?;
        self.check_length("owners", self.owners.len())?;
        self.check_length("last_changed", self.last_changed.len())?;
        for partition in self.partitions.all() {
            self.check_owners(partition, &self.owners[partition.index()])?;
            let changed = self.last_changed[partition.index()];
            if changed > self.epoch {
                return Err(ViewError::ChangedLater { partition, changed, epoch: self.epoch });
            }
        }
        for (&partition, PartitionMove { target }) in &self.moves {
            self.check_owners(partition, target)?;
            if self.is_altering(partition) && self.alteration_progress().is_none() {
                return Err(ViewError::MoveToItself { partition });
            }
        }
        for (&partition, target) in &self.wanted {
            self.check_owners(partition, target)?;
            if target == self.target_owners(partition) && self.alteration_progress().is_none() {
                return Err(ViewError::MoveToItself { partition });
            }
        }
        Ok(())
    }

    /// Returns true if every partition must have as many owners as the default bucket's initial N.
    /// It may have fewer after the loss of a datacenter, or after an alteration of that bucket.
    fn has_initial_n(&self) -> bool {
        self.datacenters.len() == 1 && self.default_bucket().id.is_none()
    }

    /// Checks that node IDs are unique and not reserved, and that the voters are members in
    /// ascending order.
    fn check_ids(&self) -> Result<(), ViewError> {
        let removed = self.removed.iter().map(|removed_node| removed_node.id);
        let mut ids: Vec<NodeId> = self.member_ids().chain(removed).collect();
        ids.sort_unstable();
        if let Some(&id) = ids.last().filter(|id| id.is_reserved()) {
            return Err(ViewError::IdReserved { id });
        }
        if let Some(pair) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(ViewError::IdTwice { id: pair[0] });
        }
        for (index, &voter) in self.voters.iter().enumerate() {
            let is_in_order = index == 0 || self.voters[index - 1] < voter;
            if self.member(voter).is_none() || !is_in_order {
                return Err(ViewError::Voter { voter });
            }
        }
        Ok(())
    }

    fn check_length(&self, table: &'static str, entries: usize) -> Result<(), ViewError> {
        let partitions = self.partitions.count();
        (entries == partitions as usize).ok_or(ViewError::TableLength {
            table,
            entries,
            partitions,
        })
    }

    fn check_owners(&self, partition: Partition, owners: &[NodeId]) -> Result<(), ViewError> {
        if !self.partitions.contains(partition) {
            return Err(ViewError::NoSuchPartition { partition });
        }
        let len_min = if self.has_initial_n() { self.bucket_n } else { 1 };
        let valid_lengths = usize::from(len_min)..=usize::from(REPLICAS_MAX);
        if !valid_lengths.contains(&owners.len()) {
            let replicas = self.replicas();
            return Err(ViewError::OwnerCount { partition, owners: owners.len(), replicas });
        }
        for (index, &owner) in owners.iter().enumerate() {
            if self.member(owner).is_none() {
                return Err(ViewError::OwnerUnknown { partition, owner });
            }
            if owners[..index].contains(&owner) {
                return Err(ViewError::OwnerTwice { partition, owner });
            }
        }
        Ok(())
    }
}
