//! Tests of `cli/src/pki/join.rs`.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use atoll_cli::pki::{
    ClusterDir, ClusterError, ClusterSpec, JoinFile, JoinFileError, ValidityDays,
    credentials::{CLUSTER_SECRET, NODE_KEY},
    files::{self, PUBLIC, SECRET},
};
use atoll_ring::{
    Address, Epoch, Member, MemberState, MembershipCommand, MembershipEntry, NodeId, Partitions,
};
use atoll_transport::Identity;

fn create_cluster() -> (tempfile::TempDir, ClusterDir) {
    let dir = tempfile::tempdir().unwrap();
    let members = (1..=3).map(|id| Member {
        id: NodeId(id),
        incarnation: 0,
        address: Address::from(([10, 0, 0, 1], 7400 + u16::try_from(id).unwrap())),
        client_address: None,
        datacenter: atoll_ring::Datacenter::default(),
        zone: "z1".into(),
        weight: 1,
        state: MemberState::Active,
    });
    let spec = ClusterSpec {
        members: members.collect(),
        replicas: 3.into(),
        partitions: Partitions::new(64).unwrap(),
        validity: ValidityDays::days(30).unwrap(),
    };
    let (cluster, _) = ClusterDir::create(&dir.path().join("prod"), spec).unwrap();
    (dir, cluster)
}

/// The join file is private, contains the node's identity, and leaves no copy of the node's key
/// behind.
#[test]
fn join_file_transfers_credentials_to_new_host() {
    let (dir, cluster) = create_cluster();
    let (out, host) = (dir.path().join("n4.join"), dir.path().join("host"));
    let (node, validity) = (NodeId(4), ValidityDays::days(30).unwrap());
    assert_eq!(cluster.next_node(cluster.view().unwrap()).unwrap(), node);
    cluster.can_invite(&out, false).unwrap();
    cluster.invite(node, [7; 16], 1000, cluster.view().unwrap(), Some(validity), &out).unwrap();
    assert_eq!(fs::metadata(&out).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(!cluster.node_dir(node).join(NODE_KEY).exists());
    assert!(cluster.names().unwrap().contains(&"n4".to_owned()), "it can be renewed");
    assert!(matches!(cluster.can_invite(&out, false), Err(ClusterError::FileExists { .. })));

    let join_file = JoinFile::load(&out).unwrap();
    assert_eq!((join_file.node, join_file.invitation, join_file.seeds.len()), (node, [7; 16], 3));
    let authority = fs::read_to_string(cluster.authority_key()).unwrap();
    assert!(!fs::read_to_string(&out).unwrap().contains(authority.lines().nth(1).unwrap()));
    let new = join_file.unpack(&host, None).unwrap();
    let profile = join_file.profile(&host);
    let identity = Identity::load(&profile.ca, &profile.certificate, &profile.key).unwrap();
    identity.check(SystemTime::now()).unwrap();
    assert!(identity.is_for_node(node));
    assert_eq!(
        fs::read(host.join(CLUSTER_SECRET)).unwrap(),
        fs::read(cluster.node_dir(NodeId(1)).join(CLUSTER_SECRET)).unwrap()
    );
    let config = new.finish(cluster.view().unwrap(), &"10.0.0.4:7400".parse().unwrap()).unwrap();
    assert!(fs::read_to_string(config).unwrap().contains("listen = \"10.0.0.4:7400\""));
    assert!(matches!(join_file.unpack(&host, None), Err(ClusterError::NotEmpty { .. })));
    new.remove();
    assert!(!host.exists());
}

/// Covers members, invited nodes, removed nodes and nodes that only have a certificate.
#[test]
fn node_ids_are_never_reused() {
    let (dir, cluster) = create_cluster();
    let entry = |epoch: u64, command| MembershipEntry { epoch: Epoch(epoch), at_ms: 0, command };
    let invite = |node: u32| MembershipCommand::Invite {
        invitation: [u8::try_from(node).unwrap(); 16],
        node: NodeId(node),
        expires_ms: 10,
    };
    let invited = cluster.view().unwrap().apply(&entry(2, invite(9))).unwrap();
    assert_eq!(cluster.next_node(&invited).unwrap(), NodeId(10));
    let validity = ValidityDays::days(1).unwrap();
    let out = dir.path().join("out");
    cluster.invite(NodeId(11), [1; 16], 0, cluster.view().unwrap(), Some(validity), &out).unwrap();
    assert_eq!(cluster.next_node(&invited).unwrap(), NodeId(12));
    for node in [1, 9, 11].map(NodeId) {
        let refused = cluster.check_unused(node, &invited);
        assert!(matches!(refused, Err(ClusterError::NodeIdUsed { .. })), "{node}");
    }
    cluster.check_unused(NodeId(5), &invited).unwrap();
}

#[test]
fn malformed_exposed_or_expired_join_files_are_rejected() {
    let (dir, cluster) = create_cluster();
    let out = dir.path().join("out");
    let validity = ValidityDays::days(1).unwrap();
    cluster
        .invite(NodeId(4), [1; 16], 5000, cluster.view().unwrap(), Some(validity), &out)
        .unwrap();
    let good = fs::read_to_string(&out).unwrap();
    let refused = |text: &str| {
        files::write(&out, text, SECRET).unwrap();
        JoinFile::load(&out).err().expect("refused").to_string()
    };
    assert!(refused("format = 2\n").contains("format 2"));
    assert!(refused("garbage").contains("not a valid join file"));
    assert!(refused(&good.replace("invitation = \"01", "invitation = \"x1")).contains("32 hex"));
    assert!(refused(&good.replace("n4", "four")).contains("four"));
    files::write(&out, &good, PUBLIC).unwrap();
    assert!(matches!(JoinFile::load(&out), Err(JoinFileError::Exposed(_))));
    files::write(&out, &good, SECRET).unwrap();
    let file = JoinFile::load(&out).unwrap();
    let at = |ms| UNIX_EPOCH + Duration::from_millis(ms);
    file.check_expiry(at(5000)).unwrap();
    let late = file.check_expiry(at(8000));
    assert!(matches!(late, Err(JoinFileError::Expired { ago_s: 3 })), "{late:?}");
}
