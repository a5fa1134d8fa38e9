//! Writes the individual credential files of a cluster, a node and a user.

use std::{path::Path, time::Duration};

use atoll_client::Profile;
use atoll_node_process::run::founding::INITIAL_WRITERS_FIELD;
use atoll_ring::{Address, ClusterId, Member, NodeId, View};
use atoll_transport::Authority;
use atoll_wire::Role;
use data_encoding::HEXLOWER;

use super::ClusterError;
use crate::{
    admin::pki::files::{self, FileError, PUBLIC, SECRET},
    terminal::output,
};

/// The certificate of the authority.
pub const CA: &str = "ca.pem";
/// The authority's key.
pub const CA_KEY: &str = "ca.key";
/// The initial view.
pub const VIEW: &str = "view.json";
/// The cluster's secret.
pub const CLUSTER_SECRET: &str = "cluster.secret";
/// A node's settings.
pub const NODE: &str = "node.toml";
/// A node's certificate.
pub const NODE_CERTIFICATE: &str = "node.pem";
/// A node's key.
pub const NODE_KEY: &str = "node.key";
/// The subdirectory of a cluster directory with the credentials that all hosts share.
pub const SHARED_NODE_DIR: &str = "node";
/// The certificate of the node issuer.
pub const ISSUER_CERTIFICATE: &str = "issuer.pem";
/// The key of the node issuer.
pub const ISSUER_KEY: &str = "issuer.key";
/// A user's profile.
pub const PROFILE: &str = "profile.toml";
/// A user's certificate.
pub const USER_CERTIFICATE: &str = "user.pem";
/// A user's key.
pub const USER_KEY: &str = "user.key";

/// Generates a cluster secret in its file format: 64 hex digits and a newline.
pub fn new_secret() -> String {
    format!("{}\n", HEXLOWER.encode(&rand::random::<[u8; 32]>()))
}

/// Writes a secret.
///
/// # Errors
/// The file cannot be written.
pub fn write_secret(dir: &Path, secret: &str) -> Result<(), FileError> {
    files::write(&dir.join(CLUSTER_SECRET), secret, SECRET)
}

/// Writes the view of a new cluster, in which `writers` may write every bucket and other users have
/// no rights.
///
/// # Errors
/// The file cannot be written.
pub fn write_initial_view(dir: &Path, view: &View, writers: &[&str]) -> Result<(), FileError> {
    let mut document = serde_json::to_value(view).expect("a view is always serializable");
    document[INITIAL_WRITERS_FIELD] = writers.into();
    files::write(&dir.join(VIEW), &document.to_string(), PUBLIC)
}

/// Writes the view of an existing cluster.
///
/// # Errors
/// The file cannot be written.
pub fn write_view(dir: &Path, view: &View) -> Result<(), FileError> {
    let text = serde_json::to_string(view).expect("a view is always serializable");
    files::write(&dir.join(VIEW), &text, PUBLIC)
}

/// Returns the setting of a node that starts from the view in `dir`, which is empty or ends with
/// `/`.
pub fn view_setting(dir: &str) -> String {
    format!("view = \"{dir}{VIEW}\"")
}

/// Returns the settings with which a new node registers through the members at `addresses`.
pub fn join_settings(node: &Member, addresses: impl Iterator<Item = Address>) -> String {
    let Member { datacenter, zone, weight, .. } = node;
    let join = output::strings(addresses);
    let zone = toml::Value::from(zone.as_str());
    format!("join = {join:?}\ndatacenter = \"{datacenter}\"\nzone = {zone}\nweight = {weight}")
}

/// The contents of a node's configuration file.
#[derive(Clone, Copy, Debug)]
pub struct NodeCredentials<'a> {
    /// The node ID.
    pub node: NodeId,
    /// Its address in the view. With a name, the node listens on all interfaces.
    pub address: &'a Address,
    /// The directory of the authority certificate and the secret, relative to the node's directory.
    /// It is empty or ends with `/`.
    pub shared_dir: &'a str,
    /// The settings with which the node finds its cluster: [`view_setting`] or [`join_settings`].
    pub membership: &'a str,
    /// The command that wrote the file, for its header comment.
    pub written_by: &'a str,
}

impl NodeCredentials<'_> {
    /// Writes the node's configuration, certificate and key into an existing directory.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn write(
        &self,
        dir: &Path,
        authority: &Authority,
        validity: Duration,
    ) -> Result<(), ClusterError> {
        let certificate = dir.join(NODE_CERTIFICATE);
        let key = dir.join(NODE_KEY);
        authority.issue_node(self.node, validity, &certificate, &key)?;
        Ok(files::write(&dir.join(NODE), &self.settings(), PUBLIC)?)
    }

    fn settings(&self) -> String {
        let NodeCredentials { node, address, shared_dir, membership, written_by } = self;
        let addresses = match address.name() {
            None => format!("listen = \"{address}\""),
            Some(_) => format!("listen = \"[::]:{}\"\nadvertise = \"{address}\"", address.port()),
        };
        format!(
            "\
# Written by {written_by}. Paths are relative to this file.
format = 1
node = \"{node}\"
{addresses}
data = \"data\"
{membership}
secret = \"{shared_dir}{CLUSTER_SECRET}\"
ca = \"{shared_dir}{CA}\"
certificate = \"{NODE_CERTIFICATE}\"
key = \"{NODE_KEY}\"
"
        )
    }
}

/// Writes a user's certificate, key and profile into an existing directory that already contains
/// `ca.pem`.
///
/// # Errors
/// See [`ClusterError`].
pub fn write_user(
    dir: &Path,
    authority: &Authority,
    name: &str,
    roles: &[Role],
    validity: Duration,
    cluster: ClusterId,
    seeds: Vec<Address>,
) -> Result<(), ClusterError> {
    let certificate = dir.join(USER_CERTIFICATE);
    let key = dir.join(USER_KEY);
    authority.issue_user_named(name, roles, validity, &certificate, &key)?;
    Ok(write_profile(dir, cluster, seeds)?)
}

/// Writes the profile of a user whose certificate and key are in the same directory.
///
/// # Errors
/// The file cannot be written.
pub fn write_profile(dir: &Path, cluster: ClusterId, seeds: Vec<Address>) -> Result<(), FileError> {
    save_profile(dir, &user_profile(cluster, seeds))
}

/// Returns the profile of a user whose certificate and key are in the profile's directory.
#[must_use]
pub fn user_profile(cluster: ClusterId, seeds: Vec<Address>) -> Profile {
    Profile {
        cluster,
        seeds,
        ca: CA.into(),
        certificate: USER_CERTIFICATE.into(),
        key: USER_KEY.into(),
        datacenter: None,
        remote_failover: false,
        simulated_wan: None,
        file: None,
    }
}

/// Writes a profile to a directory.
///
/// # Errors
/// The file cannot be written.
pub fn save_profile(dir: &Path, profile: &Profile) -> Result<(), FileError> {
    let text = toml::to_string(profile).expect("a profile is always serializable");
    files::write(&dir.join(PROFILE), &text, PUBLIC)
}
