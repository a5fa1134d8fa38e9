//! Tests of `node/pki/src/join.rs`.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt as _,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use atoll_pki::{
    Cluster, ClusterError, JoinFile, JoinFileError, Plan, Valid,
    credentials::{CLUSTER_SECRET, NODE_KEY},
    files::{self, PUBLIC, SECRET},
};
use atoll_ring::{Command, Entry, Epoch, Member, MemberState, NodeId, Partitions};
use atoll_transport::Identity;

fn made() -> (tempfile::TempDir, Cluster) {
    let folder = tempfile::tempdir().unwrap();
    let members = (1..=3).map(|id| Member {
        id: NodeId(id),
        incarnation: 0,
        address: SocketAddr::from(([10, 0, 0, 1], 7400 + u16::try_from(id).unwrap())),
        zone: "z1".into(),
        weight: 1,
        state: MemberState::Active,
    });
    let plan = Plan {
        members: members.collect(),
        replicas: 3,
        partitions: Partitions::new(64).unwrap(),
        valid: Valid::days(30).unwrap(),
    };
    let (cluster, _) = Cluster::create(&folder.path().join("prod"), plan).unwrap();
    (folder, cluster)
}

/// From the authority's folder to the node's: for its owner only, an identity that is the node's, and no key of the
/// node stays behind.
#[test]
fn from_the_authority_to_the_host() {
    let (folder, cluster) = made();
    let (out, host) = (folder.path().join("n4.join"), folder.path().join("host"));
    let (node, valid) = (NodeId(4), Valid::days(30).unwrap());
    assert_eq!(cluster.next_node(cluster.view()).unwrap(), node);
    cluster.can_invite(&out).unwrap();
    cluster.invite(node, [7; 16], 1000, cluster.view(), valid, &out).unwrap();
    assert_eq!(fs::metadata(&out).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(!cluster.node_folder(node).join(NODE_KEY).exists());
    assert!(cluster.names().unwrap().contains(&"n4".to_owned()), "it can be renewed");
    assert!(matches!(cluster.can_invite(&out), Err(ClusterError::FileExists { .. })));

    let read = JoinFile::load(&out).unwrap();
    assert_eq!((read.node, read.invitation, read.seeds.len()), (node, [7; 16], 3));
    let authority = fs::read_to_string(cluster.authority_key()).unwrap();
    assert!(!fs::read_to_string(&out).unwrap().contains(authority.lines().nth(1).unwrap()));
    let new = read.unpack(&host).unwrap();
    let profile = read.profile(&host);
    let identity = Identity::load(&profile.ca, &profile.certificate, &profile.key).unwrap();
    identity.check(SystemTime::now()).unwrap();
    assert!(identity.names(node));
    assert_eq!(
        fs::read(host.join(CLUSTER_SECRET)).unwrap(),
        fs::read(cluster.node_folder(NodeId(1)).join(CLUSTER_SECRET)).unwrap()
    );
    let config = new.finish(cluster.view(), "10.0.0.4:7400".parse().unwrap()).unwrap();
    assert!(fs::read_to_string(config).unwrap().contains("listen = \"10.0.0.4:7400\""));
    assert!(matches!(read.unpack(&host), Err(ClusterError::NotEmpty { .. })));
    new.remove();
    assert!(!host.exists());
}

/// An id is never given twice: not of a member, an invited node, one that is gone, or one that only has a certificate.
#[test]
fn an_id_is_never_given_twice() {
    let (folder, cluster) = made();
    let entry = |epoch: u64, command| Entry { epoch: Epoch(epoch), at_ms: 0, command };
    let invite = |node: u32| Command::Invite {
        invitation: [u8::try_from(node).unwrap(); 16],
        node: NodeId(node),
        expires_ms: 10,
    };
    let invited = cluster.view().apply(&entry(2, invite(9))).unwrap();
    assert_eq!(cluster.next_node(&invited).unwrap(), NodeId(10));
    let valid = Valid::days(1).unwrap();
    let out = folder.path().join("out");
    cluster.invite(NodeId(11), [1; 16], 0, cluster.view(), valid, &out).unwrap();
    assert_eq!(cluster.next_node(&invited).unwrap(), NodeId(12));
    for node in [1, 9, 11].map(NodeId) {
        let refused = cluster.check_unseen(node, &invited);
        assert!(matches!(refused, Err(ClusterError::NodeSeen { .. })), "{node}");
    }
    cluster.check_unseen(NodeId(5), &invited).unwrap();
}

/// What is no join file, is of another format, is open to others, or over, is refused and said to be.
#[test]
fn files_that_are_refused() {
    let (folder, cluster) = made();
    let out = folder.path().join("out");
    let valid = Valid::days(1).unwrap();
    cluster.invite(NodeId(4), [1; 16], 5000, cluster.view(), valid, &out).unwrap();
    let good = fs::read_to_string(&out).unwrap();
    let refused = |text: &str| {
        files::write(&out, text, SECRET).unwrap();
        JoinFile::load(&out).err().expect("refused").to_string()
    };
    assert!(refused("format = 2\n").contains("format 2"));
    assert!(refused("nonsense").contains("no join file"));
    assert!(refused(&good.replace("invitation = \"01", "invitation = \"x1")).contains("32 hex"));
    assert!(refused(&good.replace("n4", "four")).contains("four"));
    files::write(&out, &good, PUBLIC).unwrap();
    assert!(matches!(JoinFile::load(&out), Err(JoinFileError::Exposed(_))));
    files::write(&out, &good, SECRET).unwrap();
    let file = JoinFile::load(&out).unwrap();
    let at = |ms| UNIX_EPOCH + Duration::from_millis(ms);
    file.check_time(at(5000)).unwrap();
    let late = file.check_time(at(8000));
    assert!(matches!(late, Err(JoinFileError::Expired { ago_s: 3 })), "{late:?}");
}
