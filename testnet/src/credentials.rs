//! What a cluster needs in writing before its nodes can start.
//!
//! The secret of the context tokens, the first view and the authority are made once and kept for the cluster's life: a copy of a
//! node's folder or of a profile stays good. Certificates, configurations and the profile are written anew at each `up`, so
//! nothing expires in a testnet that is used for long.
//! Nodes that were added later begin with the view that knew them first, which lies in their own folder.

use std::time::Duration;

use atoll_pki::{
    FileError,
    credentials::{self, CA, CA_KEY, CLUSTER_SECRET, NodeCredentials, VIEW},
    files,
};
use atoll_ring::{View, ViewError};
use atoll_transport::{Authority, AuthorityError, Issued, issued::REGISTER};
use atoll_wire::Role;

use crate::{node::Node, testnet::Testnet};

/// Why the credentials could not be written.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// A file.
    #[error(transparent)]
    File(#[from] FileError),
    /// A certificate.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// A node's or the user's.
    #[error(transparent)]
    Paper(#[from] atoll_pki::CredentialsError),
    /// There is no such view.
    #[error(transparent)]
    View(#[from] ViewError),
}

/// Whose certificate lies in the folder of a testnet.
const USER: &str = "user";

/// Makes what is kept for the cluster's life, as far as it is not there.
pub(crate) fn found(testnet: &Testnet) -> Result<(), CredentialsError> {
    let folder = testnet.folder();
    if files::read(&folder.join(CLUSTER_SECRET))?.is_none() {
        credentials::write_secret(folder, &credentials::new_secret())?;
    }
    if files::read(&folder.join(VIEW))?.is_none() {
        let (first, _) = testnet.spec().view()?;
        credentials::write_view(folder, &first)?;
    }
    Ok(())
}

/// Writes what is written at each `up`. No node may run: where there is no authority that can sign there is a new one, and nobody
/// would believe its certificates.
pub(crate) fn issue(testnet: &Testnet) -> Result<(), CredentialsError> {
    let (folder, cluster) = (testnet.folder(), testnet.spec().cluster);
    let authority = match Authority::open(&folder.join(CA), &folder.join(CA_KEY)) {
        Ok(authority) => authority,
        Err(_) => {
            let authority = Authority::create(&cluster.to_string())?;
            authority.write_key(&folder.join(CA_KEY))?;
            authority.write_certificate(&folder.join(CA))?;
            authority
        }
    };
    // those of nodes and of the testnet's own user are made anew; what was made for others is theirs
    let register = folder.join(REGISTER);
    let is_theirs = |issued: &Issued| !issued.roles.contains(Role::Node) && issued.name != USER;
    Issued::retain(&register, is_theirs).map_err(FileError::of("write", &register))?;
    let nodes = testnet.nodes();
    for node in &nodes {
        issue_node(testnet, node, &authority)?;
    }
    let roles = [Role::Client, Role::Operator];
    let seeds = nodes.iter().map(|node| node.address).collect();
    Ok(credentials::write_user(folder, &authority, USER, &roles, VALID, cluster, seeds)?)
}

/// Whether a new node can be signed for.
pub(crate) fn can_sign(testnet: &Testnet) -> bool {
    testnet.folder().join(CA_KEY).is_file()
}

/// Writes what a node needs that has come since `up`, with the view that knows it.
pub(crate) fn issue_added(
    testnet: &Testnet,
    node: &Node,
    view: &View,
) -> Result<(), CredentialsError> {
    let folder = testnet.folder();
    let authority = Authority::open(&folder.join(CA), &folder.join(CA_KEY))?;
    files::make_folder(node.folder())?;
    credentials::write_view(node.folder(), view)?;
    issue_node(testnet, node, &authority)
}

fn issue_node(
    testnet: &Testnet,
    node: &Node,
    authority: &Authority,
) -> Result<(), CredentialsError> {
    files::make_folder(node.folder())?;
    let credentials = NodeCredentials {
        node: node.id,
        listen: node.address,
        common: "../",
        view: if testnet.grown().was_added(node.id) { "" } else { "../" },
        written_by: "`atoll testnet up`, which overwrites it",
    };
    Ok(credentials.write(node.folder(), authority, VALID)?)
}

/// Tells clients where to look: the profile names the nodes there are now.
pub(crate) fn seeds(testnet: &Testnet) -> Result<(), FileError> {
    let seeds = testnet.nodes().iter().map(|node| node.address).collect();
    credentials::write_profile(testnet.folder(), testnet.spec().cluster, seeds)
}

/// For a testnet that is never stopped a year is long; a stopped one gets new certificates anyway.
pub(crate) const VALID: Duration = Duration::from_secs(365 * 86_400);

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _};

    use atoll_client::Profile;
    use atoll_ring::ClusterId;
    use data_encoding::HEXLOWER;

    use super::*;
    use crate::spec::Wish;

    fn two_nodes() -> (tempfile::TempDir, Testnet) {
        let folder = tempfile::tempdir().unwrap();
        let wish = Wish { nodes: Some(2), replicas: Some(2), ..Wish::default() };
        let asked = wish.settle(ClusterId([7; 16])).unwrap().0;
        let testnet = Testnet::new(folder.path().to_owned(), asked);
        found(&testnet).unwrap();
        issue(&testnet).unwrap();
        (folder, testnet)
    }

    fn mode(testnet: &Testnet, file: &str) -> u32 {
        fs::metadata(testnet.folder().join(file)).unwrap().permissions().mode() & 0o777
    }

    /// A node's configuration, to the letter.
    #[test]
    fn configuration_of_a_node() {
        let (_folder, testnet) = two_nodes();
        let text = fs::read_to_string(testnet.folder().join("n2/node.toml")).unwrap();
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

    /// Secrets are for their owner only, and the client's own code accepts what we wrote.
    #[test]
    fn who_may_read_what() {
        let (_folder, testnet) = two_nodes();
        for file in ["cluster.secret", "ca.key", "user.key", "n1/node.key", "n2/node.key"] {
            assert_eq!(mode(&testnet, file), 0o600, "{file}");
        }
        assert_eq!(mode(&testnet, "n1"), 0o700);
        let profile = Profile::load(&testnet.profile()).unwrap();
        assert_eq!(profile.seeds, testnet.nodes().iter().map(|n| n.address).collect::<Vec<_>>());
        let user = atoll_transport::Identity::load(&profile.ca, &profile.certificate, &profile.key)
            .unwrap();
        assert!(user.roles().contains(Role::Client) && user.roles().contains(Role::Operator));
        assert!(!user.roles().contains(Role::Node));
    }

    /// Another `up` gives new certificates. The secret and the view stay, or contexts and data would be worthless; and so does the
    /// authority, or an older copy of a node's folder could not be used.
    #[test]
    fn what_is_kept_for_life() {
        let (_folder, testnet) = two_nodes();
        let read = |file: &str| fs::read_to_string(testnet.folder().join(file)).unwrap();
        let kept = || [read("cluster.secret"), read("view.json"), read("ca.pem"), read("ca.key")];
        let ([secret, view, ..], before, node) = (kept(), kept(), read("n1/node.pem"));
        assert_eq!(HEXLOWER.decode(secret.trim().as_bytes()).unwrap().len(), 32);
        let first: View = serde_json::from_str(&view).unwrap();
        assert_eq!(first.members(), testnet.spec().members());
        found(&testnet).unwrap();
        issue(&testnet).unwrap();
        assert_eq!(before, kept());
        assert_ne!(node, read("n1/node.pem"));
    }
}
