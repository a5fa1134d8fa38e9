//! Tests of `node/pki/src/cluster.rs`.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use atoll_client::Profile;
use atoll_pki::{
    Cluster, ClusterError, Plan, Valid,
    cluster::{CLIENT, OPERATOR},
    credentials::{self, CA, CA_KEY, CLUSTER_SECRET, NODE_CERTIFICATE, USER_KEY, VIEW},
};
use atoll_ring::{Member, MemberState, NodeId, Partitions};
use atoll_transport::Identity;
use atoll_wire::Role;

fn member(id: u32, address: &str) -> Member {
    Member {
        id: NodeId(id),
        incarnation: 0,
        address: address.parse().unwrap(),
        zone: "z1".into(),
        weight: 1,
        state: MemberState::Active,
    }
}

fn plan(members: Vec<Member>) -> Plan {
    let valid = Valid::days(365).unwrap();
    Plan { members, replicas: 2, partitions: Partitions::DEFAULT, valid }
}

fn two() -> Vec<Member> {
    vec![member(1, "10.0.0.1:7400"), member(2, "10.0.0.2:7400")]
}

fn made() -> (tempfile::TempDir, Cluster) {
    let folder = tempfile::tempdir().unwrap();
    let (cluster, _) = Cluster::create(&folder.path().join("prod"), plan(two())).unwrap();
    (folder, cluster)
}

fn identity(folder: &Path, name: &str) -> Identity {
    let at = |end: &str| folder.join(format!("{name}.{end}"));
    let identity = Identity::load(&folder.join(CA), &at("pem"), &at("key")).unwrap();
    identity.check(SystemTime::now()).unwrap();
    identity
}

fn read(path: PathBuf) -> Vec<u8> {
    fs::read(path).unwrap()
}

/// Each node's folder holds all that the node reads, each user's all that the client reads; secrets are for their
/// owner only; and the folder opens again as the cluster it is.
#[test]
fn a_new_cluster() {
    let (folder, cluster) = made();
    let prod = folder.path().join("prod");
    for member in cluster.view().members() {
        let at = cluster.node_folder(member.id);
        assert!(identity(&at, "node").names(member.id));
        assert_eq!(read(at.join(VIEW)), read(prod.join(VIEW)));
        assert_eq!(read(at.join(CLUSTER_SECRET)), read(prod.join(CLUSTER_SECRET)));
        assert_eq!(read(at.join(CA)), read(prod.join(CA)));
    }
    let settings = String::from_utf8(read(prod.join("n2/node.toml"))).unwrap();
    let expected = "\
# Written by `atoll cluster init`. Paths are relative to this file.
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
    for (user, operates) in [(OPERATOR, true), (CLIENT, false)] {
        let at = cluster.user_folder(user);
        let roles = identity(&at, "user").roles();
        assert!(roles.contains(Role::Client) && !roles.contains(Role::Node));
        assert_eq!(roles.contains(Role::Operator), operates);
        let profile = Profile::load(&at.join(credentials::PROFILE)).unwrap();
        assert_eq!(profile.cluster, cluster.view().cluster());
        assert_eq!(profile.seeds.len(), 2);
    }
    for secret in ["ca.key", "cluster.secret", "n1/node.key", "n1/cluster.secret"] {
        let mode = fs::metadata(prod.join(secret)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{secret}");
    }
    let again = Cluster::open(&prod).unwrap();
    assert_eq!(again.view(), cluster.view());
    assert_eq!(again.names().unwrap(), ["n1", "n2", CLIENT, OPERATOR]);
}

/// What cannot be is refused before anything is written, with the words a person would look for.
#[test]
fn impossible_plans() {
    let folder = tempfile::tempdir().unwrap();
    let prod = folder.path().join("prod");
    let refused = |members: Vec<Member>, words: &[&str]| {
        let error = Cluster::create(&prod, plan(members)).unwrap_err().to_string();
        for word in words {
            assert!(error.contains(word), "{error:?} does not speak of {word}");
        }
        assert!(!prod.exists());
    };
    let (n1, n2) = ("10.0.0.1:7400", "10.0.0.2:7400");
    refused(vec![member(1, n1)], &["2 replicas", "there are 1"]);
    refused(vec![member(1, n1), member(1, n2)], &["n1 is named twice"]);
    refused(vec![member(1, n1), member(2, n1)], &["n1 and n2", n1]);
    refused(vec![member(1, n1), member(2, "10.0.0.2:0")], &["n2", "10.0.0.2:0"]);
    refused(vec![member(1, n1), member(2, "0.0.0.0:7400")], &["n2", "0.0.0.0"]);
    for days in [0, Valid::DAYS_MAX + 1, u32::MAX] {
        assert!(matches!(Valid::days(days), Err(ClusterError::Days { .. })));
    }
}

/// A folder that holds anything is left alone; a made cluster is never made over.
#[test]
fn nothing_is_overwritten() {
    let (folder, cluster) = made();
    let prod = folder.path().join("prod");
    let before = read(prod.join(CA_KEY));
    let error = Cluster::create(&prod, plan(two())).unwrap_err();
    assert!(matches!(error, ClusterError::NotEmpty { .. }));
    assert_eq!(read(prod.join(CA_KEY)), before);

    let file = folder.path().join("file");
    fs::write(&file, "mine").unwrap();
    assert!(matches!(Cluster::create(&file, plan(two())), Err(ClusterError::NotEmpty { .. })));
    assert_eq!(read(file), b"mine");

    let (client, roles) = (cluster.user_folder(CLIENT), [Role::Client]);
    let before = read(client.join(USER_KEY));
    let valid = Valid::days(90).unwrap();
    let error = cluster.issue_user(CLIENT, &roles, valid, None).unwrap_err();
    assert!(matches!(error, ClusterError::UserExists { .. }));
    assert_eq!(read(client.join(USER_KEY)), before);

    fs::create_dir(folder.path().join("empty")).unwrap();
    Cluster::create(&folder.path().join("empty"), plan(two())).unwrap();
}

/// On other machines the same cluster: its users' certificates and its secret stay good, each node has credentials with its new
/// address, and all of them the same view.
#[test]
fn the_same_cluster_elsewhere() {
    let (folder, cluster) = made();
    let (old, new) = (folder.path().join("prod"), folder.path().join("prod-new"));
    let valid = Valid::days(365).unwrap();
    let moved = |port: u16| {
        cluster
            .view()
            .at(|node| Some(([10, 1, 0, 1], port * u16::try_from(node.0).unwrap()).into()))
    };
    let again = cluster.once_more(&new, moved(7400), valid).unwrap();
    for file in [CA, CA_KEY, CLUSTER_SECRET] {
        assert_eq!(read(old.join(file)), read(new.join(file)), "{file}");
    }
    for member in again.view().members() {
        let at = again.node_folder(member.id);
        assert!(identity(&at, "node").names(member.id));
        assert_eq!(read(at.join(VIEW)), read(new.join(VIEW)));
        let settings = fs::read_to_string(at.join("node.toml")).unwrap();
        assert!(settings.contains(&format!("listen = \"{}\"", member.address)), "{settings}");
    }
    let error = cluster.once_more(&new, moved(7400), valid).unwrap_err();
    assert!(matches!(error, ClusterError::NotEmpty { .. }));
    let error = cluster.once_more(&folder.path().join("x"), moved(0), valid).unwrap_err();
    assert!(matches!(error, ClusterError::NoAddress { .. }));
}

/// A new user can be renewed by name like everybody else, unless it lies elsewhere.
#[test]
fn users_come_later() {
    let (folder, cluster) = made();
    let (roles, valid) = ([Role::Client], Valid::days(90).unwrap());
    let alice = cluster.issue_user("alice", &roles, valid, None).unwrap();
    assert!(identity(&alice, "user").roles().contains(Role::Client));
    let elsewhere = folder.path().join("bob");
    cluster.issue_user("bob", &roles, valid, Some(&elsewhere)).unwrap();
    identity(&elsewhere, "user");
    assert_eq!(cluster.names().unwrap(), ["n1", "n2", "alice", CLIENT, OPERATOR]);
    // what one client has learned helps whoever gets his profile next
    let moved = "10.0.0.9:7400".parse().unwrap();
    credentials::write_profile(&alice, cluster.view().cluster(), vec![moved]).unwrap();
    fs::write(cluster.user_folder(CLIENT).join(credentials::PROFILE), "damaged").unwrap();
    assert!(cluster.seeds().unwrap().contains(&moved) && cluster.seeds().unwrap().len() == 3);
    for name in ["", "n3", "7", "a b", "../up", ".hidden", "-o", &"x".repeat(65)] {
        let error = cluster.issue_user(name, &roles, valid, None).unwrap_err();
        assert!(matches!(error, ClusterError::UserName { .. }), "{name:?}: {error}");
    }
}

/// A renewed certificate is for the same node with the same key; a new key comes only when asked for. Who is not named
/// keeps what he has, and one unknown name keeps everything as it is.
#[test]
fn renewal() {
    let (folder, cluster) = made();
    let prod = folder.path().join("prod");
    let pair = |node: &str| ["node.pem", "node.key"].map(|file| read(prod.join(node).join(file)));
    let (n1, n2) = (pair("n1"), pair("n2"));
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let valid = Valid::days(500).unwrap();
    let error = cluster.renew(&names(&["n1", "n9"]), valid, false).unwrap_err().to_string();
    assert!(error.contains("has no n9: it has n1, n2, client, operator"), "{error}");
    assert_eq!(pair("n1"), n1);

    // also if the key has gone to its host and is not here any more
    fs::remove_file(prod.join("n1/node.key")).unwrap();
    let renewed = cluster.renew(&names(&["n1", CLIENT]), valid, false).unwrap();
    assert_eq!(renewed.iter().map(|one| &*one.name).collect::<Vec<_>>(), ["n1", CLIENT]);
    fs::write(prod.join("n1/node.key"), &n1[1]).unwrap();
    fs::set_permissions(prod.join("n1/node.key"), fs::Permissions::from_mode(0o600)).unwrap();
    let node = identity(&prod.join("n1"), "node");
    assert!(node.names(NodeId(1)) && node.expires() == second(renewed[0].expires));
    assert_ne!(pair("n1")[0], n1[0]);
    assert_eq!(pair("n2"), n2);

    cluster.renew(&names(&["n2"]), valid, true).unwrap();
    assert_ne!(pair("n2")[1], n2[1]);
    assert!(identity(&prod.join("n2"), "node").names(NodeId(2)));
}

/// A certificate counts in whole seconds.
fn second(time: SystemTime) -> SystemTime {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap();
    SystemTime::UNIX_EPOCH + Duration::from_secs(since.as_secs())
}

/// Each way in which a folder cannot sign is said as what it is.
#[test]
fn unusable_folders() {
    let (folder, cluster) = made();
    let prod = folder.path().join("prod");
    let valid = Valid::days(90).unwrap();
    let all = cluster.names().unwrap();
    let renew = || cluster.renew(&all, valid, false).unwrap_err().to_string();

    let key = prod.join(CA_KEY);
    fs::set_permissions(&key, fs::Permissions::from_mode(0o640)).unwrap();
    assert!(renew().contains("chmod 600"), "{}", renew());
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();

    let away = folder.path().join("away");
    fs::rename(&key, &away).unwrap();
    assert!(matches!(cluster.renew(&all, valid, false), Err(ClusterError::NoKey { .. })));

    let (_other_folder, other) = made();
    fs::copy(other.authority_key(), &key).unwrap();
    assert!(renew().contains("is not the key of"), "{}", renew());
    fs::rename(&away, &key).unwrap();

    fs::copy(other.node_folder(NodeId(1)).join(NODE_CERTIFICATE), prod.join("n1/node.pem"))
        .unwrap();
    assert!(renew().contains("was not signed by this cluster's authority"), "{}", renew());

    let nothing = Cluster::open(folder.path()).unwrap_err();
    assert!(matches!(nothing, ClusterError::NoCluster { missing: VIEW, .. }));
    fs::write(prod.join(VIEW), "{}").unwrap();
    assert!(matches!(Cluster::open(&prod), Err(ClusterError::Damaged { .. })));
}
