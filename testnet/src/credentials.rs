//! Writes the secrets, certificates and configuration that the nodes need in order to start.
//!
//! The context token secret, the initial view and the CA are created once, so copies of a node's
//! directory or of a profile remain valid. Certificates, configurations and the profile are
//! rewritten at each `up`, so they do not expire in a long-lived testnet. A node that was added
//! later has no initial view and registers through the others.

use std::time::Duration;

use atoll_cli::{
    admin::pki::{
        FileError,
        credentials::{self, CA, CA_KEY, CLUSTER_SECRET, NodeCredentials, VIEW},
        files,
    },
    exit::{CliError, CliResult},
};
use atoll_client::STALE_REPLICA_FILE;
use atoll_transport::{Authority, IssuedCertificate, holder::EMBEDDED_GATEWAY, issued::REGISTER};
use atoll_wire::Role;

use crate::{failed, node::TestnetNode, testnet::Testnet, wan};

/// The name in the testnet's client certificate.
pub(crate) const USER: &str = "user";

/// Creates the cluster secret and the initial view if they do not exist.
pub(crate) fn create_cluster_files(testnet: &Testnet) -> CliResult {
    let dir = testnet.dir();
    if files::read(&dir.join(CLUSTER_SECRET))?.is_none() {
        credentials::write_secret(dir, &credentials::new_secret())?;
    }
    if files::read(&dir.join(VIEW))?.is_none() {
        let (initial_view, _) = testnet.spec.view().map_err(failed)?;
        credentials::write_initial_view(dir, &initial_view, &[EMBEDDED_GATEWAY])?;
    }
    Ok(())
}

/// Writes the certificates, configurations and profile. No node may be running: if the CA cannot be
/// opened it is replaced, and running nodes would not trust the new certificates.
pub(crate) fn issue(testnet: &Testnet) -> CliResult {
    let dir = testnet.dir();
    let cluster = testnet.spec.cluster;
    let authority = match open_authority(testnet) {
        Ok(authority) => authority,
        Err(_) => {
            let authority = Authority::create(&cluster.to_string()).map_err(failed)?;
            authority.write_key(&dir.join(CA_KEY)).map_err(failed)?;
            authority.write_certificate(&dir.join(CA)).map_err(failed)?;
            authority
        }
    };
    // Reissue the certificates of the nodes and the testnet's user. Keep the records of all others.
    let register = dir.join(REGISTER);
    let is_external =
        |issued: &IssuedCertificate| !issued.roles.contains(Role::Node) && issued.name != USER;
    IssuedCertificate::retain(&register, is_external)
        .map_err(FileError::context("write", &register))?;
    let nodes = testnet.nodes();
    for node in &nodes {
        issue_node(testnet, node, &authority)?;
    }
    let roles = [Role::Client, Role::Operator];
    let seeds = nodes.iter().map(|node| node.address.into()).collect();
    credentials::write_user(dir, &authority, USER, &roles, VALIDITY, cluster, seeds)
        .map_err(failed)?;
    // A client opens this file only when it connects, so it must exist before any fault does.
    let stale_replica = dir.join(STALE_REPLICA_FILE);
    if testnet.spec.allow_faults && !stale_replica.exists() {
        files::write(&stale_replica, "", files::PUBLIC)?;
    }
    Ok(write_seeds(testnet)?)
}

/// Opens the testnet's CA for signing.
pub(crate) fn open_authority(testnet: &Testnet) -> CliResult<Authority> {
    let dir = testnet.dir();
    let key = dir.join(CA_KEY);
    if !key.is_file() {
        let message = format!("the testnet's CA key is missing: {}", key.display());
        return Err(CliError::refused(message).hint("atoll testnet down && atoll testnet up"));
    }
    Authority::open(&dir.join(CA), &key).map_err(failed)
}

/// Returns the settings with which a node finds its cluster.
fn membership_settings(testnet: &Testnet, node: &TestnetNode) -> String {
    let changes = &testnet.changes;
    if !changes.was_added(node.id) {
        return credentials::view_setting("../");
    }
    if node.dir().join(VIEW).exists() {
        return credentials::view_setting(""); // The testnet was restored from a backup.
    }
    let (own, others): (Vec<_>, Vec<_>) =
        changes.all_members(&testnet.spec).into_iter().partition(|member| member.id == node.id);
    let others = others.into_iter().filter(|member| !changes.gone.contains(&member.id));
    // `atoll testnet add` commits the plan, so that it can show it.
    credentials::join_settings(&own[0], others.map(|member| member.address)) + "\njoin_ring = false"
}

pub(crate) fn issue_node(
    testnet: &Testnet,
    node: &TestnetNode,
    authority: &Authority,
) -> CliResult {
    files::create_private_dir(node.dir())?;
    let credentials = NodeCredentials {
        node: node.id,
        address: &node.address.into(),
        shared_dir: "../",
        membership: &membership_settings(testnet, node),
        written_by: "`atoll testnet up`, which overwrites it",
    };
    credentials.write(node.dir(), authority, VALIDITY).map_err(failed)
}

/// Rewrites the profile with the current nodes as seeds. In a testnet with datacenters, also writes
/// the simulated WAN, and places the profile's clients in the first datacenter.
pub(crate) fn write_seeds(testnet: &Testnet) -> Result<(), FileError> {
    let seeds = testnet.nodes().iter().map(|node| node.address.into()).collect();
    let mut profile = credentials::user_profile(testnet.spec.cluster, seeds);
    if testnet.spec.datacenters.is_some() || testnet.has_datacenters() {
        testnet.write_wan_file()?;
        profile.datacenter = testnet.datacenters().first().copied();
        profile.simulated_wan = testnet.spec.allow_faults.then(|| wan::FILE.into());
    }
    credentials::save_profile(testnet.dir(), &profile)
}

/// The validity of the testnet's certificates. One year is enough for a testnet that is never
/// stopped; a stopped one gets new certificates at the next `up`.
pub(crate) const VALIDITY: Duration = Duration::from_secs(365 * 86_400);

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _};

    use atoll_client::Profile;
    use atoll_ring::{ClusterId, View};
    use data_encoding::HEXLOWER;

    use super::*;
    use crate::spec::SpecOverrides;

    fn two_nodes() -> (tempfile::TempDir, Testnet) {
        let dir = tempfile::tempdir().unwrap();
        let overrides =
            SpecOverrides { nodes: Some(2), replicas: Some(2), ..SpecOverrides::default() };
        let spec = overrides.resolve(ClusterId([7; 16])).unwrap().0;
        let testnet = Testnet::new(dir.path().to_owned(), spec);
        create_cluster_files(&testnet).unwrap();
        issue(&testnet).unwrap();
        (dir, testnet)
    }

    fn mode(testnet: &Testnet, file: &str) -> u32 {
        fs::metadata(testnet.dir().join(file)).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn node_configuration_has_expected_text() {
        let (_dir, testnet) = two_nodes();
        let text = fs::read_to_string(testnet.dir().join("n2/node.toml")).unwrap();
        let expected = "\
# Written by `atoll testnet up`, which overwrites it. Paths are relative to this file.
format = 1
node = \"n2\"
listen = \"127.0.0.1:7402\"
data = \"data\"
view = \"../view.json\"
secret = \"../cluster.secret\"
ca = \"../ca.pem\"
certificate = \"node.pem\"
key = \"node.key\"
";
        assert_eq!(text, expected);
    }

    #[test]
    fn secrets_are_private_and_client_accepts_profile() {
        let (_dir, testnet) = two_nodes();
        for file in ["cluster.secret", "ca.key", "user.key", "n1/node.key", "n2/node.key"] {
            assert_eq!(mode(&testnet, file), 0o600, "{file}");
        }
        assert_eq!(mode(&testnet, "n1"), 0o700);
        let profile = Profile::load(&testnet.profile()).unwrap();
        assert_eq!(
            profile.seeds,
            testnet.nodes().iter().map(|n| n.address.into()).collect::<Vec<_>>()
        );
        let user = atoll_transport::Identity::load(&profile.ca, &profile.certificate, &profile.key)
            .unwrap();
        assert!(user.roles().contains(Role::Client) && user.roles().contains(Role::Operator));
        assert!(!user.roles().contains(Role::Node));
    }

    /// Replacing the secret or the view would invalidate contexts and data. Replacing the CA would
    /// invalidate older copies of a node's directory.
    #[test]
    fn reissue_keeps_secret_view_and_ca() {
        let (_dir, testnet) = two_nodes();
        let read = |file: &str| fs::read_to_string(testnet.dir().join(file)).unwrap();
        let permanent_files =
            || [read("cluster.secret"), read("view.json"), read("ca.pem"), read("ca.key")];
        let ([secret, view, ..], before, node) =
            (permanent_files(), permanent_files(), read("n1/node.pem"));
        assert_eq!(HEXLOWER.decode(secret.trim().as_bytes()).unwrap().len(), 32);
        let first: View = serde_json::from_str(&view).unwrap();
        assert_eq!(first.members(), testnet.spec.members());
        create_cluster_files(&testnet).unwrap();
        issue(&testnet).unwrap();
        assert_eq!(before, permanent_files());
        assert_ne!(node, read("n1/node.pem"));
    }
}
