//! Tests of `cli/src/admin/pki/cluster.rs`.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use atoll_cli::admin::pki::{
    ClusterDir, ClusterSpec, ValidityDays,
    cluster::{CLIENT, OPERATOR},
    credentials::{self, CA, CA_KEY, CLUSTER_SECRET, NODE_CERTIFICATE, USER_KEY, VIEW},
};
use atoll_client::Profile;
use atoll_ring::{Member, MemberState, NodeId, Partitions};
use atoll_transport::Identity;
use atoll_wire::Role;

fn member(id: u32, address: &str) -> Member {
    Member {
        id: NodeId(id),
        incarnation: 0,
        address: address.parse().unwrap(),
        client_address: None,
        datacenter: atoll_ring::Datacenter::default(),
        zone: "z1".into(),
        weight: 1,
        state: MemberState::Active,
    }
}

fn spec(members: Vec<Member>) -> ClusterSpec {
    let validity = ValidityDays::days(365).unwrap();
    ClusterSpec { members, replicas: 2.into(), partitions: Partitions::DEFAULT, validity }
}

fn two_members() -> Vec<Member> {
    vec![member(1, "10.0.0.1:7400"), member(2, "10.0.0.2:7400")]
}

pub fn create_cluster() -> (tempfile::TempDir, ClusterDir) {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, _) = ClusterDir::create(&dir.path().join("prod"), spec(two_members())).unwrap();
    (dir, cluster)
}

fn identity(dir: &Path, name: &str) -> Identity {
    let path_with = |extension: &str| dir.join(format!("{name}.{extension}"));
    let identity = Identity::load(&dir.join(CA), &path_with("pem"), &path_with("key")).unwrap();
    identity.check(SystemTime::now()).unwrap();
    identity
}

fn read(path: PathBuf) -> Vec<u8> {
    fs::read(path).unwrap()
}

/// Each node and user directory is self-contained, secrets are private, and the cluster directory
/// can be reopened.
#[test]
fn new_cluster_directory_has_all_credentials() {
    let (dir, cluster) = create_cluster();
    let prod = dir.path().join("prod");
    for member in cluster.members() {
        let subdir = cluster.node_dir(member.id);
        assert!(identity(&subdir, "node").is_for_node(member.id));
        assert_eq!(read(subdir.join(VIEW)), read(prod.join(VIEW)));
        assert_eq!(read(subdir.join(CLUSTER_SECRET)), read(prod.join(CLUSTER_SECRET)));
        assert_eq!(read(subdir.join(CA)), read(prod.join(CA)));
    }
    let settings = String::from_utf8(read(prod.join("n2/node.toml"))).unwrap();
    let expected = "\
# Written by `atoll cluster`. Paths are relative to this file.
format = 1
node = \"n2\"
listen = \"10.0.0.2:7400\"
data = \"data\"
view = \"view.json\"
secret = \"cluster.secret\"
ca = \"ca.pem\"
certificate = \"node.pem\"
key = \"node.key\"
";
    assert_eq!(settings, expected);
    for (user, is_operator) in [(OPERATOR, true), (CLIENT, false)] {
        let subdir = cluster.user_dir(user);
        let roles = identity(&subdir, "user").roles();
        assert!(roles.contains(Role::Client) && !roles.contains(Role::Node));
        assert_eq!(roles.contains(Role::Operator), is_operator);
        let profile = Profile::load(&subdir.join(credentials::PROFILE)).unwrap();
        assert_eq!(profile.cluster, cluster.id());
        assert_eq!(profile.seeds.len(), 2);
    }
    for secret in ["ca.key", "cluster.secret", "n1/node.key", "n1/cluster.secret"] {
        let mode = fs::metadata(prod.join(secret)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{secret}");
    }
    let reopened = ClusterDir::open(&prod).unwrap();
    assert_eq!(reopened.view(), cluster.view());
    assert_eq!(reopened.names().unwrap(), ["n1", "n2", CLIENT, OPERATOR]);
}

/// Each error message names the mistake.
#[test]
fn invalid_specs_are_rejected_before_writing() {
    let dir = tempfile::tempdir().unwrap();
    let prod = dir.path().join("prod");
    let refused = |members: Vec<Member>, fragments: &[&str]| {
        let error = ClusterDir::create(&prod, spec(members)).unwrap_err().to_string();
        for fragment in fragments {
            assert!(error.contains(fragment), "{error:?} does not mention {fragment}");
        }
        assert!(!prod.exists());
    };
    let (n1, n2) = ("10.0.0.1:7400", "10.0.0.2:7400");
    refused(vec![member(1, n1)], &["2 replicas", "the cluster has 1"]);
    refused(vec![member(1, n1), member(1, n2)], &["n1 is listed twice"]);
    refused(vec![member(1, n1), member(2, n1)], &["n1 and n2", n1]);
    refused(vec![member(1, n1), member(2, "10.0.0.2:0")], &["n2", "10.0.0.2:0"]);
    refused(vec![member(1, n1), member(2, "0.0.0.0:7400")], &["n2", "0.0.0.0"]);
    for days in [0, ValidityDays::DAYS_MAX + 1, u32::MAX] {
        assert!(ValidityDays::days(days).unwrap_err().to_string().contains("invalid validity"));
    }
}

#[test]
fn existing_files_are_never_overwritten() {
    let (dir, cluster) = create_cluster();
    let prod = dir.path().join("prod");
    let before = read(prod.join(CA_KEY));
    let error = ClusterDir::create(&prod, spec(two_members())).unwrap_err();
    assert!(error.to_string().contains("is not empty"));
    assert_eq!(read(prod.join(CA_KEY)), before);

    let file = dir.path().join("file");
    fs::write(&file, "mine").unwrap();
    assert!(
        ClusterDir::create(&file, spec(two_members()))
            .unwrap_err()
            .to_string()
            .contains("is not empty")
    );
    assert_eq!(read(file), b"mine");

    let (client, roles) = (cluster.user_dir(CLIENT), [Role::Client]);
    let before = read(client.join(USER_KEY));
    let validity = ValidityDays::days(90).unwrap();
    let error = cluster.issue_user(CLIENT, &roles, validity, None).unwrap_err();
    assert!(error.to_string().contains("already exists"));
    assert_eq!(read(client.join(USER_KEY)), before);

    fs::create_dir(dir.path().join("empty")).unwrap();
    ClusterDir::create(&dir.path().join("empty"), spec(two_members())).unwrap();
}

/// User certificates and the secret stay valid. Each node gets credentials for its new address, and
/// all get the same view.
#[test]
fn copy_with_new_addresses_keeps_authority_and_secret() {
    let (dir, cluster) = create_cluster();
    let (old, new) = (dir.path().join("prod"), dir.path().join("prod-new"));
    let validity = ValidityDays::days(365).unwrap();
    let moved = |port: u16| {
        cluster.view().unwrap().with_addresses(|node| {
            Some(([10, 1, 0, 1], port * u16::try_from(node.0).unwrap()).into())
        })
    };
    let copy = cluster.copy_with_view(&new, moved(7400), validity).unwrap();
    for file in [CA, CA_KEY, CLUSTER_SECRET] {
        assert_eq!(read(old.join(file)), read(new.join(file)), "{file}");
    }
    for member in copy.members() {
        let subdir = copy.node_dir(member.id);
        assert!(identity(&subdir, "node").is_for_node(member.id));
        assert_eq!(read(subdir.join(VIEW)), read(new.join(VIEW)));
        let settings = fs::read_to_string(subdir.join("node.toml")).unwrap();
        assert!(settings.contains(&format!("listen = \"{}\"", member.address)), "{settings}");
    }
    let error = cluster.copy_with_view(&new, moved(7400), validity).unwrap_err();
    assert!(error.to_string().contains("is not empty"));
    let error = cluster.copy_with_view(&dir.path().join("x"), moved(0), validity).unwrap_err();
    assert!(error.to_string().contains("cannot be reached"));
}

/// Regression test: added and restored nodes lost `unverified_start = "wait"`.
#[test]
fn later_nodes_inherit_the_settings_of_the_initial_ones() {
    let (dir, cluster) = create_cluster();
    cluster.add_node_setting("unverified_start", "wait").unwrap();
    let (view, validity) = (cluster.view().unwrap(), ValidityDays::days(365).unwrap());
    let copy = cluster.copy_with_view(&dir.path().join("new"), view.clone(), validity).unwrap();
    let mut node_dirs = vec![copy.node_dir(view.members()[0].id)];
    for (cluster, join_ring) in [(&cluster, true), (&copy, false)] {
        let mut added = view.members()[0].clone();
        (added.id, added.address) =
            (cluster.next_node(view).unwrap(), ([10, 9, 0, 1], 7400).into());
        node_dirs.push(cluster.issue_node(&added, view, join_ring, validity).unwrap());
    }
    for node_dir in node_dirs {
        let text = fs::read_to_string(node_dir.join("node.toml")).unwrap();
        let settings: toml::Table = text.parse().unwrap();
        assert_eq!(settings.get("unverified_start"), Some(&"wait".into()), "{text}");
    }
}

/// A new user can be renewed by name unless its directory is outside the cluster directory.
#[test]
fn users_can_be_added_after_creation() {
    let (dir, cluster) = create_cluster();
    let (roles, validity) = ([Role::Client], ValidityDays::days(90).unwrap());
    let alice = cluster.issue_user("alice", &roles, validity, None).unwrap();
    assert!(identity(&alice, "user").roles().contains(Role::Client));
    let elsewhere = dir.path().join("bob");
    cluster.issue_user("bob", &roles, validity, Some(&elsewhere)).unwrap();
    identity(&elsewhere, "user");
    assert_eq!(cluster.names().unwrap(), ["n1", "n2", "alice", CLIENT, OPERATOR]);
    // Seeds from existing profiles are available for new ones.
    let moved: atoll_ring::Address = "10.0.0.9:7400".parse().unwrap();
    credentials::write_profile(&alice, cluster.id(), vec![moved.clone()]).unwrap();
    fs::write(cluster.user_dir(CLIENT).join(credentials::PROFILE), "damaged").unwrap();
    assert!(cluster.seeds().unwrap().contains(&moved) && cluster.seeds().unwrap().len() == 3);
    for name in ["", "n3", "node", "7", "a b", "../up", ".hidden", "-o", &"x".repeat(65)] {
        let error = cluster.issue_user(name, &roles, validity, None).unwrap_err();
        assert!(error.to_string().contains("invalid user name"), "{name:?}: {error}");
    }
}

/// Renewal keeps the node and the key unless a new key is requested. Unnamed certificates are
/// unchanged, and one unknown name fails the entire operation.
#[test]
fn renewal_changes_only_named_certificates() {
    let (dir, cluster) = create_cluster();
    let prod = dir.path().join("prod");
    let pair = |node: &str| ["node.pem", "node.key"].map(|file| read(prod.join(node).join(file)));
    let (n1, n2) = (pair("n1"), pair("n2"));
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let validity = ValidityDays::days(500).unwrap();
    let error = cluster.renew(&names(&["n1", "n9"]), validity, false).unwrap_err().to_string();
    assert!(
        error.contains("has no node or user named n9; it has n1, n2, client, operator"),
        "{error}"
    );
    assert_eq!(pair("n1"), n1);

    // Renewal also works after the key has been moved to its host.
    fs::remove_file(prod.join("n1/node.key")).unwrap();
    let renewed = cluster.renew(&names(&["n1", CLIENT]), validity, false).unwrap();
    assert_eq!(
        renewed.iter().map(|certificate| &*certificate.name).collect::<Vec<_>>(),
        ["n1", CLIENT]
    );
    fs::write(prod.join("n1/node.key"), &n1[1]).unwrap();
    fs::set_permissions(prod.join("n1/node.key"), fs::Permissions::from_mode(0o600)).unwrap();
    let node = identity(&prod.join("n1"), "node");
    assert!(
        node.is_for_node(NodeId(1)) && node.expires() == truncate_to_seconds(renewed[0].expires)
    );
    assert_ne!(pair("n1")[0], n1[0]);
    assert_eq!(pair("n2"), n2);

    cluster.renew(&names(&["n2"]), validity, true).unwrap();
    assert_ne!(pair("n2")[1], n2[1]);
    assert!(identity(&prod.join("n2"), "node").is_for_node(NodeId(2)));
}

/// Truncates a time to seconds, the resolution of certificates.
fn truncate_to_seconds(time: SystemTime) -> SystemTime {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap();
    SystemTime::UNIX_EPOCH + Duration::from_secs(since.as_secs())
}

#[test]
fn unusable_directories_return_specific_errors() {
    let (dir, cluster) = create_cluster();
    let prod = dir.path().join("prod");
    let validity = ValidityDays::days(90).unwrap();
    let all = cluster.names().unwrap();
    let renew = || cluster.renew(&all, validity, false).unwrap_err().to_string();

    let key = prod.join(CA_KEY);
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    assert!(renew().contains("chmod 600"), "{}", renew());
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();

    let away = dir.path().join("away");
    fs::rename(&key, &away).unwrap();
    assert!(
        cluster.renew(&all, validity, false).unwrap_err().to_string().contains("ca.key is missing")
    );

    let (_other_dir, other) = create_cluster();
    fs::copy(other.authority_key(), &key).unwrap();
    assert!(renew().contains("is not the key of"), "{}", renew());
    fs::rename(&away, &key).unwrap();

    fs::copy(other.node_dir(NodeId(1)).join(NODE_CERTIFICATE), prod.join("n1/node.pem")).unwrap();
    assert!(renew().contains("was not signed by this cluster's authority"), "{}", renew());

    let error = ClusterDir::open(dir.path()).unwrap_err();
    assert!(error.to_string().contains("view.json is missing"));
    fs::write(prod.join(VIEW), "{}").unwrap();
    assert!(ClusterDir::open(&prod).unwrap_err().to_string().contains("is corrupt"));
}
