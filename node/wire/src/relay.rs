//! Replication to another datacenter, and the statistics of the traffic between datacenters.
//!
//! A write crosses to each other datacenter once. One owner there, the *relay*, applies it and
//! forwards it to the other owners.

use atoll_ring::{DATACENTERS_MAX, Datacenter, DatacenterId, Epoch, NodeId, REPLICAS_MAX};
use serde::{Deserialize, Serialize};

use crate::ReplicateRequest;

/// The maximum number of owners in one relayed write: the old and the new ones during a move.
const OWNERS_MAX: usize = 2 * REPLICAS_MAX as usize;

/// Merges a state into the receiver's replica and those of other owners in its datacenter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayRequest {
    /// The other owners. Each receives `write` with the epoch and deadline of this request.
    #[serde(deserialize_with = "atoll_ring::bounded_list::<_, _, OWNERS_MAX>")]
    pub forward_to: Vec<NodeId>,
    /// The number of acknowledgements, including the receiver's, after which it replies.
    pub wait_for: u8,
    /// The time after which the receiver replies with the votes that it has, in milliseconds.
    pub wait_ms: u32,
    /// The write. Its state is the tail.
    pub write: ReplicateRequest,
}

/// The votes that a relay has collected. It continues with the owners that have not voted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayReply {
    /// At most one vote per owner, which may include the relay.
    #[serde(deserialize_with = "atoll_ring::bounded_list::<_, _, OWNERS_MAX>")]
    pub votes: Vec<(NodeId, RelayedVote)>,
    /// True if the relay has room to store a hint for each other owner that misses the write.
    pub stores_hints: bool,
}

/// One owner's response to a relayed write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelayedVote {
    /// The owner has stored the write at the requested level.
    Stored {
        /// See [`crate::ReplicateReply::may_be_outdated`].
        may_be_outdated: bool,
        /// See [`crate::ReplicateReply::fence`].
        fence: u64,
    },
    /// The owner has this newer view, in which the partition has changed.
    Stale(Epoch),
    /// The relay cannot reach the owner.
    Unreachable,
    /// The owner rejected the write.
    Refused,
}

/// The traffic between one node and another datacenter since the node's start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatacenterTraffic {
    /// The other datacenter.
    pub datacenter: Datacenter,
    /// The bytes sent to its nodes.
    pub bytes_sent: u64,
    /// The bytes received from its nodes.
    pub bytes_received: u64,
    /// The values sent to its nodes by writes, read repair and hinted handoff.
    pub copies_sent: u64,
    /// The hints stored for the datacenter or one of its nodes.
    pub hints: u64,
    /// The time since hints for the entire datacenter began to accumulate or, without such hints,
    /// the time that it took to acknowledge the latest write. In milliseconds.
    pub lag_ms: u64,
}

/// Returns the target under which the hints for an entire datacenter are stored. These targets
/// are the reserved IDs above [`NodeId::MAX`].
pub fn hint_target(datacenter: DatacenterId) -> NodeId {
    NodeId(u32::MAX - u32::from(datacenter.0))
}

/// Returns the datacenter that a hint's target stands for, or `None` if the target is a node.
pub fn hinted_datacenter(target: NodeId) -> Option<DatacenterId> {
    let id = u8::try_from(u32::MAX - target.0).ok()?;
    (usize::from(id) < DATACENTERS_MAX).then_some(DatacenterId(id))
}

/// Formats a hint's target: `n3`, or `datacenter-1` for the datacenter with that ID.
pub fn describe_hint_target(target: NodeId) -> String {
    match hinted_datacenter(target) {
        Some(datacenter) => format!("datacenter-{}", datacenter.0),
        None => target.to_string(),
    }
}
