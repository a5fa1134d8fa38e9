//! Determines a starting node's ID and first view from its disk, its settings or its peers.
//!
//! A directory with data always restarts as the node that it belongs to. With an empty one, a host
//! uses the `view` setting if it has one. Otherwise it listens as a candidate until it can found or
//! enter a cluster (`candidate`). `member` contains the tasks that follow the start.

use std::path::{Path, PathBuf};

use atoll_antientropy::ClusterSecret;
use atoll_ring::{Address, ClusterId, NodeId, View};
use atoll_transport::{
    Identity,
    small_file::{self, VIEW_BYTES_MAX},
};

use super::NodeRunError;
use crate::{
    config::{ConfigError, NodeConfig},
    storage::directory::DataDirectory,
};

mod candidate;
pub(super) mod member;
mod state;
mod survey;

/// The data directory belongs to the younger of two clusters with the same credentials.
#[derive(Debug, thiserror::Error)]
#[error(
    "this node belongs to a cluster that was founded while all remaining members of the older \
     cluster {older} were unreachable. One of them has returned at {address}. Both clusters hold \
     data, which is never merged, so this node has stopped. To rejoin the older cluster, empty the \
     data directory. To keep or export this cluster's data instead, stop the members of the older \
     cluster and delete {marker}"
)]
pub struct ClusterConflict {
    older: ClusterId,
    address: Address,
    marker: PathBuf,
}

/// The result of the bootstrap.
pub(super) struct Start {
    pub(super) node: NodeId,
    pub(super) cluster: ClusterId,
    /// The view to use if the store has none.
    pub(super) view: Option<View>,
    /// True if the node has certainly never served, so that an empty directory is not a data loss.
    pub(super) is_first: bool,
}

impl Start {
    fn new(node: NodeId, view: View, is_first: bool) -> Start {
        Start { node, cluster: view.cluster(), view: Some(view), is_first }
    }
}

/// Waits until the node's ID and cluster are known. `on_wait` receives the current reason for
/// waiting. The future may be dropped at any time.
pub(super) async fn resolve(
    config: &NodeConfig,
    secret: &ClusterSecret,
    first_start: bool,
    on_wait: &dyn Fn(&str),
) -> Result<Start, NodeRunError> {
    let identity = initial_identity(config)?;
    let configured = config.configured_node().or(identity.node());
    if let Some(path) = &config.view {
        let reason = "the setting `view` requires `node` or the certificate of one node";
        let node = configured.ok_or_else(|| ConfigError::Setting(reason.into()))?;
        return Ok(Start::new(node, read_view(path)?, first_start));
    }
    let _lock = DataDirectory::lock_for_bootstrap(&config.data)?;
    state::leave_if_superseded(&config.data)?;
    let owner = DataDirectory::owner(&config.data)?;
    let node = configured.or(owner.map(|(_, node)| node));
    if let (Some((cluster, _)), Some(node)) = (owner, node)
        && DataDirectory::is_in_use(&config.data)
    {
        return Ok(Start { node, cluster, view: None, is_first: false });
    }
    if config.join.is_empty() && config.bootstrap.expect != Some(1) {
        let reason = format!(
            "{} holds no data, and the settings name no cluster: set `join` to the addresses of \
             the hosts, or pass --bootstrap-expect 1 for a single node",
            config.data.display()
        );
        return Err(ConfigError::Setting(reason).into());
    }
    let node = node.or(state::Stored::load(&config.data)?.node);
    let identity = match node {
        Some(node) => load_identity(config, node)?,
        None => identity,
    };
    let wildcard = ClusterId::for_secret(&secret.0);
    candidate::run(config, &identity, node, wildcard, on_wait).await
}

/// Returns the ID in the settings, the data directory or the certificate, if any of them has one.
/// Commands that work on a stopped node use this.
///
/// # Errors
/// The directory or the certificate is unusable.
pub fn known_node(config: &NodeConfig) -> Result<Option<NodeId>, NodeRunError> {
    match config.configured_node() {
        Some(node) => Ok(Some(node)),
        None => match DataDirectory::owner(&config.data) {
            Ok(Some((_, node))) => Ok(Some(node)),
            Ok(None) | Err(_) => Ok(initial_identity(config)?.node()),
        },
    }
}

/// Loads or issues the identity of a node.
pub(super) fn load_identity(config: &NodeConfig, node: NodeId) -> Result<Identity, ConfigError> {
    let identity = Identity::load_for_node(&config.ca, &config.certificate, &config.key, node)?;
    match identity.is_for_node(node) {
        true => Ok(identity),
        false => Err(ConfigError::OtherNode { path: config.certificate.clone(), node }),
    }
}

/// Loads the host's own certificate, or issues that of a candidate.
fn initial_identity(config: &NodeConfig) -> Result<Identity, ConfigError> {
    let NodeConfig { ca, certificate, key, .. } = config;
    if let Some(node) = config.configured_node() {
        return load_identity(config, node);
    }
    let identity = Identity::load_for_host(ca, certificate, key)?;
    if identity.node().is_none() && !identity.is_candidate() {
        return Err(ConfigError::Setting(format!(
            "{} is neither a node issuer nor the certificate of exactly one node, with a DNS name \
             such as n1.node.atoll",
            certificate.display()
        )));
    }
    Ok(identity)
}

fn read_view(path: &Path) -> Result<View, ConfigError> {
    let text = small_file::read_text(path, VIEW_BYTES_MAX)
        .map_err(|source| ConfigError::Read { path: path.into(), source })?;
    serde_json::from_str(&text).map_err(|error| ConfigError::View {
        path: path.into(),
        reason: small_file::truncate_message(error),
    })
}
