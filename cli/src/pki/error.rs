//! Errors from operations on a cluster directory, with hints for resolving them.

use std::path::PathBuf;

use atoll_ring::{Address, NodeId, ViewError};
use atoll_transport::AuthorityError;

use crate::pki::{FileError, ValidityDays, WriteCredentialsError};

/// An error from an operation on a cluster directory. Nothing was changed, except with
/// [`ClusterError::File`] and [`ClusterError::Authority`], where the certificates before the failed
/// one have been signed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The target directory is not empty.
    #[error("{} is not empty; nothing was written", dir.display())]
    NotEmpty {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory is not a cluster directory.
    #[error("{} is not a cluster directory: {missing} is missing", dir.display())]
    NoCluster {
        /// The directory.
        dir: PathBuf,
        /// The first missing file.
        missing: &'static str,
    },
    /// A file in the directory is corrupt.
    #[error("{} is corrupt: {reason}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The authority's key is missing.
    #[error("cannot sign certificates: the authority's key {} is missing", path.display())]
    NoKey {
        /// The expected path.
        path: PathBuf,
    },
    /// A step of a CA rotation was requested before the one that it depends on.
    #[error("cannot run the step `{step}` now: run `--rotate-ca {first}` first")]
    RotationOrder {
        /// The requested step.
        step: &'static str,
        /// The step that must come first.
        first: &'static str,
    },
    /// During a rotation, the authority's key is that of the CA which is being replaced.
    #[error("{} is the key of the previous CA; replace it with the new one", path.display())]
    PreviousKey {
        /// The key.
        path: PathBuf,
    },
    /// Two nodes have the same name.
    #[error("{node} is listed twice; node names must be unique")]
    DuplicateNode {
        /// The name.
        node: NodeId,
    },
    /// Two nodes have the same address.
    #[error("{first} and {second} have the same address {address}")]
    DuplicateAddress {
        /// The first node.
        first: NodeId,
        /// The second node.
        second: NodeId,
        /// Their address.
        address: Address,
    },
    /// The address is not reachable from other hosts.
    #[error("{node} cannot be reached at {address}; specify the address that the other hosts use")]
    UnreachableAddress {
        /// The node.
        node: NodeId,
        /// The given address.
        address: Address,
    },
    /// There are fewer nodes than replicas.
    #[error("{replicas} replicas need at least as many nodes, but the cluster has {nodes}")]
    Replicas {
        /// The requested or default replication factor.
        replicas: u8,
        /// The number of nodes.
        nodes: usize,
    },
    /// The view is invalid.
    #[error(transparent)]
    View(#[from] ViewError),
    /// The certificate validity is out of range.
    #[error("invalid validity of {days} days: must be 1 to {} days", ValidityDays::DAYS_MAX)]
    Days {
        /// The requested number of days.
        days: u32,
    },
    /// The user name is invalid.
    #[error(
        "invalid user name {name:?}: use 1 to 64 letters, digits, - and _, and avoid names that \
         look like a node or a serial number"
    )]
    UserName {
        /// The requested name.
        name: String,
    },
    /// A user with this name exists.
    #[error("{} already exists", dir.display())]
    UserExists {
        /// The user's directory.
        dir: PathBuf,
        /// The user's name.
        name: String,
    },
    /// No node or user has this name.
    #[error("{} has no node or user named {name}; it has {}", dir.display(), existing.join(", "))]
    Unknown {
        /// The cluster directory.
        dir: PathBuf,
        /// The requested name.
        name: String,
        /// The existing names.
        existing: Vec<String>,
    },
    /// The ID belongs or belonged to a node, or a certificate was issued for it.
    #[error("the node ID {node} has already been used, and IDs cannot be reused")]
    NodeIdUsed {
        /// The requested ID.
        node: NodeId,
    },
    /// A file operation failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// A certificate operation failed.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
}

impl From<WriteCredentialsError> for ClusterError {
    fn from(error: WriteCredentialsError) -> Self {
        match error {
            WriteCredentialsError::File(error) => ClusterError::File(error),
            WriteCredentialsError::Authority(error) => ClusterError::Authority(error),
        }
    }
}

impl ClusterError {
    /// Returns a suggestion for resolving the error, if there is one.
    #[must_use]
    pub fn hint(&self) -> Option<String> {
        match self {
            ClusterError::NotEmpty { .. } => {
                Some("specify a directory that does not exist yet".into())
            }
            ClusterError::NoCluster { .. } => {
                Some("specify the directory that `atoll cluster init` created".into())
            }
            ClusterError::NoKey { path } => {
                Some(format!("copy the key back to {}, with mode 600", path.display()))
            }
            ClusterError::Replicas { replicas, nodes } => {
                Some(format!("use --replicas {nodes}, or specify --node {replicas} times"))
            }
            ClusterError::UserExists { name, .. } => Some(format!(
                "choose another --name or --out, or renew the certificate: atoll cluster renew DIR \
                 {name}"
            )),
            ClusterError::NodeIdUsed { .. } => Some("omit the name to use the next free ID".into()),
            ClusterError::Corrupt { .. }
            | ClusterError::RotationOrder { .. }
            | ClusterError::PreviousKey { .. }
            | ClusterError::DuplicateNode { .. }
            | ClusterError::DuplicateAddress { .. }
            | ClusterError::UnreachableAddress { .. }
            | ClusterError::View(_)
            | ClusterError::Days { .. }
            | ClusterError::UserName { .. }
            | ClusterError::Unknown { .. }
            | ClusterError::File(_)
            | ClusterError::Authority(_) => None,
        }
    }
}
