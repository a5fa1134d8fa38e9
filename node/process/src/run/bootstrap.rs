//! Determines a starting node's ID and first view from its disk, its settings or its peers.
//!
//! A directory with data always restarts as the node that it belongs to. With an empty one, a host
//! uses the `view` setting if it has one. Otherwise it listens as a candidate until it can found or
//! enter a cluster (`candidate`). `member` contains the tasks that follow the start.

use std::path::{Path, PathBuf};

use atoll_antientropy::ClusterSecret;
use atoll_node::{
    node::Node,
    storage::{StoreError, directory::DataDirectory},
};
use atoll_ring::{Address, ClusterId, NodeId, View};
use atoll_transport::{
    Identity,
    small_file::{self, VIEW_BYTES_MAX},
    volume::parent_dir,
};
use atoll_wire::{AccessControl, Principal};
use serde::Deserialize as _;

use super::{NodeRunError, founding};
use crate::config::{ConfigError, NodeConfig};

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
    pub(super) grants: InitialGrants,
}

/// The source of the grants with which a node starts.
pub(super) enum InitialGrants {
    /// Its store has them, or knows that it has lost them.
    Stored,
    /// It is a founder of a cluster in which only these users have rights.
    Founding(Vec<Principal>),
    /// It is a new member, whose empty store would admit every user.
    FromPeers,
}

impl InitialGrants {
    /// Applies the grants to a node that does not serve yet.
    pub(super) async fn apply(self, node: &Node) -> Result<(), StoreError> {
        match self {
            InitialGrants::Stored => {}
            InitialGrants::Founding(writers) => {
                node.apply_founding_grants(&AccessControl::for_new_cluster(writers)).await?;
            }
            InitialGrants::FromPeers => node.await_grants(),
        }
        Ok(())
    }
}

impl Start {
    fn new(node: NodeId, view: View, is_first: bool, grants: InitialGrants) -> Start {
        Start { node, cluster: view.cluster(), view: Some(view), is_first, grants }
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
        let (view, grants) = read_view(path)?;
        return Ok(Start::new(node, view, first_start, grants));
    }
    let wildcard = ClusterId::for_secret(&secret.0);
    let _lock = DataDirectory::lock_for_bootstrap(&config.data)?;
    state::leave_if_superseded(&config.data)?;
    let owner = DataDirectory::owner(&config.data)?;
    let node = configured.or(owner.map(|(_, node)| node));
    // The ID of a cluster that its hosts can found is derived from its secret.
    if let Some((cluster, _)) = owner
        && (identity.is_candidate() || config.bootstrap.expect.is_some())
        && !wildcard.matches(cluster)
    {
        let reason = format!(
            "{} belongs to cluster {cluster}, but {} is the secret of another cluster; correct \
             `credentials` or `data`",
            config.data.display(),
            config.secret.display()
        );
        return Err(ConfigError::Setting(reason).into());
    }
    if let (Some((cluster, _)), Some(node)) = (owner, node)
        && DataDirectory::is_in_use(&config.data)
    {
        let grants = InitialGrants::Stored;
        return Ok(Start { node, cluster, view: None, is_first: false, grants });
    }
    if config.join.is_empty() && config.bootstrap.expect != Some(1) {
        if owner.is_some() {
            return Err(FoundingObstacle::LostStore.to_error(&config.data));
        }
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
    let obstacle = FoundingObstacle::find(config, &identity, wildcard, first_start);
    candidate::run(config, &identity, node, wildcard, obstacle, on_wait).await
}

/// The reason why a host must not found a cluster.
enum FoundingObstacle {
    /// The setting `bootstrap_expect` is absent.
    NotAFounder,
    /// The data directory has belonged to a cluster, and has lost its store.
    LostStore,
    /// The credentials may belong to an existing cluster, for this reason.
    UsedCredentials(String),
}

impl FoundingObstacle {
    fn find(
        config: &NodeConfig,
        identity: &Identity,
        wildcard: ClusterId,
        first_start: bool,
    ) -> Option<Self> {
        if DataDirectory::has_served(&config.data) {
            return Some(FoundingObstacle::LostStore);
        }
        if config.bootstrap.expect.is_none() {
            return Some(FoundingObstacle::NotAFounder);
        }
        let checked =
            founding::check(parent_dir(&config.key), identity.oldest_ca_since(), wildcard);
        let reason = checked.err().filter(|_| !first_start)?;
        Some(FoundingObstacle::UsedCredentials(reason))
    }

    fn describe(&self, data: &Path) -> String {
        let data = data.display();
        match self {
            FoundingObstacle::NotAFounder => {
                "This host founds no cluster, because `bootstrap_expect` is not set".into()
            }
            FoundingObstacle::LostStore => format!(
                "{data} has no data in `store`. Put back the missing files, restore a backup, or \
                 start another member that `join` lists. To accept the loss of the cluster, empty \
                 the data directory and start once with --first-start"
            ),
            FoundingObstacle::UsedCredentials(reason) => format!(
                "{data} is empty, and this host founds no cluster, because {reason}. Mount its \
                 data, restore a backup, or start a member that `join` lists. To found a new, \
                 empty cluster, start each founder once with --first-start"
            ),
        }
    }

    /// Returns the error for a host that has no other host to wait for.
    fn to_error(&self, data: &Path) -> NodeRunError {
        match self {
            FoundingObstacle::LostStore => NodeRunError::Isolated(self.describe(data)),
            FoundingObstacle::NotAFounder | FoundingObstacle::UsedCredentials(_) => {
                ConfigError::Setting(self.describe(data)).into()
            }
        }
    }
}

/// Records beside the credentials of a member that their cluster exists.
pub(super) fn record_founding(config: &NodeConfig, cluster: ClusterId) {
    if config.view.is_none()
        && let Err(error) = founding::record(parent_dir(&config.key), cluster)
    {
        tracing::debug!(%error, "cannot record the cluster beside the credentials");
    }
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
    let identity =
        Identity::load_for_node(&config.ca, &config.certificate, &config.key, Some(node))?;
    if identity.is_for_node(node) {
        Ok(identity)
    } else {
        Err(ConfigError::OtherNode { path: config.certificate.clone(), node })
    }
}

/// Loads the host's own certificate, or issues that of a candidate.
fn initial_identity(config: &NodeConfig) -> Result<Identity, ConfigError> {
    let NodeConfig { ca, certificate, key, .. } = config;
    if let Some(node) = config.configured_node() {
        return load_identity(config, node);
    }
    let identity = Identity::load_for_node(ca, certificate, key, None)?;
    if identity.node().is_none() && !identity.is_candidate() {
        return Err(ConfigError::Setting(format!(
            "{} is neither a node issuer nor the certificate of exactly one node, with a DNS name \
             such as n1.node.atoll",
            certificate.display()
        )));
    }
    Ok(identity)
}

fn read_view(path: &Path) -> Result<(View, InitialGrants), ConfigError> {
    let text = small_file::read_text(path, VIEW_BYTES_MAX)
        .map_err(|source| ConfigError::Read { path: path.into(), source })?;
    let invalid = |error: serde_json::Error| ConfigError::View {
        path: path.into(),
        reason: small_file::truncate_message(error),
    };
    let view = serde_json::from_str(&text).map_err(invalid)?;
    let document: serde_json::Value = serde_json::from_str(&text).map_err(invalid)?;
    let grants = match document.get(founding::INITIAL_WRITERS_FIELD) {
        Some(writers) => InitialGrants::Founding(Vec::deserialize(writers).map_err(invalid)?),
        None => InitialGrants::Stored,
    };
    Ok((view, grants))
}
