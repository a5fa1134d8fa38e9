//! Cluster members, node and cluster IDs, and epochs.

use std::fmt;
use std::str::FromStr;

use derive_more::Display;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{Address, DATACENTERS_MAX, Datacenter};

/// A node as recorded in the view.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node ID. It is never reused, even after the node has left.
    pub id: NodeId,
    /// The incarnation number. Together with the ID it forms the actor of the node's dots.
    pub incarnation: u32,
    /// The address at which peers reach the node.
    pub address: Address,
    /// The address at which clients reach the node, if it differs from `address`.
    pub client_address: Option<Address>,
    /// The datacenter, which never changes.
    pub datacenter: Datacenter,
    /// The failure domain within the datacenter, such as a rack or an availability zone. The owners
    /// of a partition are spread over zones. To disable this, give all nodes the same zone.
    pub zone: String,
    /// The node's share of the data relative to the other nodes. At least 1.
    pub weight: u32,
    /// The membership state.
    pub state: MemberState,
}

impl Member {
    /// Returns the address at which clients reach the node.
    #[must_use]
    pub fn address_for_clients(&self) -> &Address {
        self.client_address.as_ref().unwrap_or(&self.address)
    }
}

/// The lifecycle state of a member.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display,
)]
#[display(rename_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// Registered, but not yet allowed to own partitions.
    Joining,
    /// Owns partitions and serves requests for them.
    Active,
    /// Is handing off its partitions and will be removed afterwards.
    Leaving,
    /// Has failed permanently and will be removed once its partitions are reassigned.
    Dead,
}

/// The ID of a node within its cluster: `n1`, `n2` and so on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u32);

impl NodeId {
    /// The highest ID that a node can have. The [`DATACENTERS_MAX`] IDs above it are reserved: the
    /// hints for an entire datacenter are stored under them.
    pub const MAX: NodeId = NodeId(u32::MAX - DATACENTERS_MAX as u32);

    /// Returns true if no node can have this ID.
    #[must_use]
    pub fn is_reserved(self) -> bool {
        self > NodeId::MAX
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("n{}", self.0))
    }
}

impl FromStr for NodeId {
    type Err = IdError;

    /// Parses `n7` or `7`.
    fn from_str(text: &str) -> Result<Self, IdError> {
        let digits = text.trim_prefix('n');
        // `u32::from_str` would accept a sign.
        let is_valid = digits.bytes().all(|byte| byte.is_ascii_digit());
        match digits.parse() {
            Ok(number) if is_valid => Ok(NodeId(number)),
            Ok(_) | Err(_) => Err(IdError::Node { text: text.to_owned() }),
        }
    }
}

/// The ID of a cluster. Connections to nodes of another cluster are rejected.
///
/// It consists of 5 bytes derived from the cluster secret, 6 bytes of founding time and 5 random
/// bytes. An ID whose last 11 bytes are zero is a *wildcard*, with which a profile can be written
/// before the cluster is founded.
///
/// Displayed and serialized as 32 lowercase hex digits in human-readable formats, and as 16 raw
/// bytes otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
#[display("{:032x}", u128::from_be_bytes(self.0))]
pub struct ClusterId(pub [u8; 16]);

impl ClusterId {
    const WILDCARD_BYTES: usize = 5;

    /// Returns the wildcard that stands for every cluster with this cluster secret.
    #[must_use]
    pub fn for_secret(secret: &[u8; 32]) -> ClusterId {
        let hash = blake3::derive_key("atoll 2026 cluster ID", secret);
        ClusterId(*hash.first_chunk().expect("a hash has 32 bytes")).wildcard()
    }

    /// Returns the ID of a new cluster that this wildcard matches. `founded_ms` is the time in
    /// milliseconds since the Unix epoch, so that the ID of an older cluster is smaller.
    #[must_use]
    pub fn instance(self, founded_ms: u128, random: [u8; 5]) -> ClusterId {
        let mut id = self.0;
        id[Self::WILDCARD_BYTES..11].copy_from_slice(&founded_ms.to_be_bytes()[10..]);
        id[11..].copy_from_slice(&random);
        ClusterId(id)
    }

    /// Returns the wildcard that matches this ID.
    #[must_use]
    pub fn wildcard(mut self) -> ClusterId {
        self.0[Self::WILDCARD_BYTES..].fill(0);
        self
    }

    /// Returns true if this is the given ID or its wildcard.
    #[must_use]
    pub fn matches(self, cluster: ClusterId) -> bool {
        self == cluster || self == cluster.wildcard()
    }
}

impl FromStr for ClusterId {
    type Err = IdError;

    /// Parses 32 hex digits in either case.
    fn from_str(text: &str) -> Result<Self, IdError> {
        let is_valid = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        match u128::from_str_radix(text, 16) {
            Ok(number) if is_valid => Ok(ClusterId(number.to_be_bytes())),
            Ok(_) | Err(_) => Err(IdError::Cluster { text: text.to_owned() }),
        }
    }
}

impl Serialize for ClusterId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for ClusterId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
        } else {
            <[u8; 16]>::deserialize(deserializer).map(ClusterId)
        }
    }
}

/// The version number of a view. It starts at 1 and increases by 1 with every change.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display,
)]
pub struct Epoch(pub u64);

/// An error from parsing a node ID or cluster ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// The input is not a node ID.
    #[error("invalid node ID {text:?}: expected n1, n2 and so on")]
    Node {
        /// The rejected input.
        text: String,
    },
    /// The input is not a cluster ID.
    #[error("invalid cluster ID {text:?}: expected 32 hex digits")]
    Cluster {
        /// The rejected input.
        text: String,
    },
}
