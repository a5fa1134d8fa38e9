//! Errors of the membership state machine.

use serde::{Deserialize, Serialize};

use crate::{
    Address, DATACENTERS_MAX, Datacenter, Epoch, MemberState, NodeId, Partition, Replicas,
    change::ZONE_BYTES_MAX,
    document::REMOVED_MAX,
    placement::{MEMBERS_MAX, REPLICAS_MAX},
};

/// The reason why a membership command was rejected. The view is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Rejected {
    /// The ring changed after the command was planned.
    #[error(
        "the change was planned for epoch {planned_for}, but the ring is now at epoch {current}"
    )]
    OtherEpoch {
        /// The epoch for which the command was planned.
        planned_for: Epoch,
        /// The current epoch.
        current: Epoch,
    },
    /// Moves of an earlier change are still in progress.
    #[error(
        "{moves} partition moves are in progress: wait for them (`atoll ring moves --watch`) or \
         cancel them (`atoll ring cancel`)"
    )]
    Busy {
        /// The number of active and scheduled moves.
        moves: usize,
    },
    /// The node is not a member.
    #[error("{node} is not a member of the cluster")]
    NoMember {
        /// The node.
        node: NodeId,
    },
    /// The ID is or was assigned to another node.
    #[error("node ID {node} has already been assigned and cannot be reused: choose a new one")]
    IdTaken {
        /// The ID.
        node: NodeId,
    },
    /// The member has been removed.
    #[error(
        "{node} was removed in epoch {epoch} and cannot rejoin under this ID: join as a new node \
         (`atolld run --join`)"
    )]
    WasRemoved {
        /// The removed node.
        node: NodeId,
        /// The epoch of its removal.
        epoch: Epoch,
    },
    /// The limit on current members or on IDs ever assigned has been reached.
    #[error(
        "cannot add a member: a cluster is limited to {MEMBERS_MAX} members at a time and \
         {REMOVED_MAX} node IDs in total"
    )]
    TooManyMembers,
    /// Another member already uses the address.
    #[error("address {address} is already used by {node}: choose another address")]
    AddressTaken {
        /// The address.
        address: Address,
        /// The member that uses it.
        node: NodeId,
    },
    /// The weight is 0.
    #[error(
        "{node} cannot have weight 0: use at least 1; to remove a member, use `atoll cluster leave`"
    )]
    WeightZero {
        /// The node.
        node: NodeId,
    },
    /// The change would leave fewer nodes than replicas.
    #[error(
        "{left} nodes would be left for {replicas} replicas: add a node first (`atolld run \
         --join`), or replace this one (`atoll cluster replace`)"
    )]
    TooFewLeft {
        /// The number of nodes that would remain.
        left: usize,
        /// The number of owners per partition.
        replicas: u8,
    },
    /// The zone name is empty or too long.
    #[error("a zone name must have 1 to {ZONE_BYTES_MAX} bytes, but this one has {bytes}")]
    BadZone {
        /// The length of the name.
        bytes: usize,
    },
    /// The member's state does not allow the command.
    #[error("{node} is {state}; {advice}")]
    WrongState {
        /// The member.
        node: NodeId,
        /// Its current state.
        state: MemberState,
        /// The explanation or next step for the operator.
        advice: String,
    },
    /// The incarnation number is not the current one plus 1.
    #[error("{node} is at incarnation {current}, so its next incarnation cannot be {requested}")]
    WrongIncarnation {
        /// The member.
        node: NodeId,
        /// Its current incarnation.
        current: u32,
        /// The requested incarnation.
        requested: u32,
    },
    /// Too many or too few replicas.
    #[error(
        "cannot use {replicas} replicas: the count must be at least {min} (the N of the default \
         bucket) and at most {max} (one per node, up to {REPLICAS_MAX})"
    )]
    Replicas {
        /// The requested replica count.
        replicas: u8,
        /// The minimum allowed count.
        min: u8,
        /// The maximum allowed count.
        max: u8,
    },
    /// A partition move is invalid.
    #[error("partition {partition}: {reason}")]
    BadMove {
        /// The partition.
        partition: Partition,
        /// The reason why the move is invalid.
        reason: String,
    },
    /// The member still owns partitions.
    #[error("{node} still owns {partitions} partitions: wait until they have moved")]
    StillOwns {
        /// The member.
        node: NodeId,
        /// The number of partitions that it owns.
        partitions: usize,
    },
    /// The set of voters is invalid.
    #[error("invalid voter set: {reason}")]
    BadVoters {
        /// The reason why the set is invalid.
        reason: String,
    },
    /// There are no moves to cancel.
    #[error("no partition moves are in progress, so there is nothing to cancel")]
    NothingMoves,
    /// No member is in this datacenter.
    #[error("unknown datacenter {name}; the cluster has nodes in: {choices}")]
    UnknownDatacenter {
        /// The requested datacenter.
        name: Datacenter,
        /// The valid names, separated by commas.
        choices: String,
    },
    /// A new node does not name its datacenter, and the cluster has several.
    #[error("a new node must name its datacenter (setting `datacenter`): {choices}, or a new one")]
    DatacenterRequired {
        /// The existing names, separated by commas.
        choices: String,
    },
    /// The datacenter table is full.
    #[error("a cluster can use at most {DATACENTERS_MAX} datacenter names: reuse an earlier name")]
    TooManyDatacenters,
    /// A replacement is not in the datacenter of the node that it replaces.
    #[error(
        "{new} cannot replace {old}, because it is not in datacenter {datacenter} and replicas \
         never move between datacenters: register a node with `--datacenter {datacenter}`"
    )]
    OtherDatacenter {
        /// The node to replace.
        old: NodeId,
        /// The replacement.
        new: NodeId,
        /// The datacenter of the node to replace.
        datacenter: Datacenter,
    },
    /// The change would leave one of several datacenters with fewer nodes than replicas.
    #[error(
        "{left} nodes would be left for the {replicas} replicas in datacenter {name}: add a node \
         there first, or lower its count (`atoll cluster replicas {name}={left}`); if the entire \
         datacenter is lost, use `atoll cluster leave --dead --datacenter {name}`"
    )]
    TooFewLeftInDatacenter {
        /// The datacenter.
        name: Datacenter,
        /// The number of nodes that would remain in it.
        left: usize,
        /// Its replica count.
        replicas: u8,
    },
    /// A datacenter has fewer active nodes than the requested replicas.
    #[error(
        "cannot use {replicas} replicas in datacenter {name}, which has {active} active nodes: \
         add nodes first (`atolld run --join`)"
    )]
    DatacenterTooSmall {
        /// The datacenter.
        name: Datacenter,
        /// The requested replica count.
        replicas: u8,
        /// The number of its active nodes.
        active: usize,
    },
    /// The replica counts add up to more than the maximum.
    #[error("cannot use the replica counts {counts}: their sum must be at most {REPLICAS_MAX}")]
    TooManyReplicas {
        /// The resulting counts.
        counts: Replicas,
    },
    /// No datacenter would have enough replicas for the default bucket.
    #[error(
        "at least one datacenter must keep {min} replicas for the default bucket: raise the count \
         of another datacenter first"
    )]
    TooFewReplicas {
        /// The required count.
        min: u8,
    },
    /// One move would add a datacenter and remove another.
    #[error(
        "cannot add datacenter {added} and remove {removed} in one change: add {added} first, and \
         remove {removed} when all partitions have moved"
    )]
    AddsAndRemoves {
        /// The datacenter that some partition would gain.
        added: Datacenter,
        /// The datacenter that it would lose.
        removed: Datacenter,
    },
    /// The only datacenter with replicas cannot be declared dead.
    #[error(
        "cannot remove {name}, because no other datacenter has replicas: if it is lost, restore \
         the cluster from a backup"
    )]
    LastDatacenter {
        /// The datacenter.
        name: Datacenter,
    },
    /// The ID is above [`NodeId::MAX`].
    #[error("node ID {node} is reserved: choose an unused ID up to {max}", max = NodeId::MAX)]
    IdReserved {
        /// The ID.
        node: NodeId,
    },
    /// The N or the datacenters of a bucket cannot be changed as requested.
    #[error("{reason}")]
    BadAlteration {
        /// The cause, and the valid choices or the next step.
        reason: String,
    },
}
