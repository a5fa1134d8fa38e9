//! Attacks on a running cluster by a removed node, a certified node that never joined, a user
//! without grants, and a member that sends malformed requests.
//!
//! Each attacker sends every kind of request, followed by many random ones. None may read or change
//! data or crash a node.

use std::{net::SocketAddr, path::Path, time::Duration};

use atoll_antientropy::{Actor, CrdtState, DotEvent, Operation};
use atoll_ring::{Epoch, MembershipCommand, NodeId, QuorumRequest};
use atoll_transport::{Authority, ExpectedPeer, Identity, Link, Quic, rng::SeededRng};
use atoll_wire::{
    AccessChange, AccessControl, AckLevel, BackupRequest, BackupStep, BucketChange, BucketId,
    Channel, CompareRequest, CompareRootsRequest, CopyRequest, CopyRows, CoverageRequest,
    DumpRequest, EntriesRequest, Envelope, ErrorCode, ExplainRequest, FaultsRequest, FetchRequest,
    GetRequest, Grant, InternodeBatch, ListRequest, ManyRequest, MovesQuery, Privilege,
    ProposeRequest, RaftRequest, ReadRepairMode, RecallRequest, RegistryChange, RepairQuery,
    RepairRun, ReplicateRequest, Reply, Request, Right, Role, ScanRequest, ViewQuery, WriteRequest,
    bucket::{BucketSpec, Kind, Properties, Registry},
    keys::RepairScan,
    membership::InquiryMessage,
};
use bytes::Bytes;
use futures_util::future::join_all;

use crate::testnet::ProcessTestnet;

const NODES: u16 = 4;
const PORT: u16 = 15_100;
const SECRET_KEY: &str = "k";

/// The number of random requests that each attacker sends to each node.
const RANDOM_REQUESTS: usize = 750;

/// A peer with a certificate signed by the cluster's CA.
struct Attacker {
    name: &'static str,
    quic: Quic,
    role: Role,
    /// The node ID that the attacker claims.
    claimed_id: Option<NodeId>,
}

impl Attacker {
    fn new(name: &'static str, pki: &Path, role: Role, claimed_id: Option<NodeId>) -> Attacker {
        let file = |extension: &str| pki.with_extension(extension);
        let ca = pki.with_file_name("ca.pem");
        let identity =
            Identity::load(&ca, &file("pem"), &file("key")).expect("the certificate was issued");
        let quic = Quic::bind(([127, 0, 0, 1], 0).into(), &identity).expect("a port");
        Attacker { name, quic, role, claimed_id }
    }

    async fn link(&self, node: u16) -> Link {
        let address = SocketAddr::from(([127, 0, 0, 1], PORT + node - 1));
        let link = self.quic.dial(address, ExpectedPeer::AnyNode, self.role, self.claimed_id).await;
        link.unwrap_or_else(|error| panic!("{}: {error}", self.name))
    }

    /// Sends a request. Returns `None` if the connection was closed or the request timed out.
    async fn send(&self, link: &Link, request: &Request) -> Option<Reply> {
        let bucket = BucketId::default_bucket(3);
        let (epoch, role) = (Epoch(1), self.role);
        let envelope = Envelope {
            epoch,
            remaining_ms: 500,
            operation: 1,
            bucket,
            trace: false,
            role,
            may_release: false,
            traceparent: None,
            definition: None,
            sent_ms: 0,
            api_token: None,
        };
        let call = link.call(Channel::Request, &envelope, request);
        let response = tokio::time::timeout(Duration::from_secs(5), call).await;
        response.ok()?.ok().map(|(_, reply)| reply)
    }
}

/// Returns a maximally harmful instance of every request that reads, changes or stops something.
fn malicious_requests(node: u16) -> Vec<Request> {
    let (key, quorum) = (Bytes::from_static(SECRET_KEY.as_bytes()), QuorumRequest::default());
    let empty = Bytes::new;
    let forged = DotEvent::single(Actor { node: u32::from(node), incarnation: 0 }, 1 << 59);
    let tombstone = CrdtState::delete(&atoll_antientropy::CausalContext::new(), forged);
    let all = Privilege::Right(Right::Manage, "*".parse().expect("all buckets"));
    let grant = Grant { grantee: "eve".parse().expect("a name"), privilege: all };
    let mut registry = Registry::new(3);
    let mut access = AccessControl::default();
    access.apply_change(&AccessChange::Grant(grant.clone()), 1, 0).expect("the grant is new");
    registry.set_access(access);
    let change = |change, registry| {
        Request::BucketChange(BucketChange { change, requested_ms: 0, registry })
    };
    let (kind, properties) = (Kind::Register, Properties::default());
    let creation = BucketSpec {
        name: "eve".into(),
        kind,
        n: None,
        datacenters: Vec::new(),
        layout: Default::default(),
        properties,
    };
    let command =
        postcard::to_vec(&MembershipCommand::Retire { node: NodeId(1) }).expect("plain data");
    vec![
        Request::Write(WriteRequest::new(key.clone(), quorum, &Operation::Clear)),
        Request::Get(GetRequest {
            key: key.clone(),
            session: None,
            quorum,
            repair: ReadRepairMode::None,
            newer_than: None,
            max_staleness_ms: None,
            downgrade_after_ms: None,
        }),
        Request::List(ListRequest {
            prefix: empty(),
            page: empty(),
            limit: 9,
            quorum,
            rows: false,
            max_staleness_ms: None,
        }),
        Request::Explain(ExplainRequest { key: key.clone(), quorum, max_staleness_ms: None }),
        Request::Replicate(ReplicateRequest {
            key: key.clone(),
            ack: AckLevel::Durable,
            hint_for: None,
            event: None,
            watermark: Default::default(),
            state: tombstone.encode().into(),
        }),
        Request::Fetch(FetchRequest {
            key,
            durable: false,
            hints: false,
            bytes_max: 0,
            known_digest: None,
            ballot: None,
        }),
        Request::Range(Default::default()),
        Request::RangeScan(Default::default()),
        Request::Find(Default::default()),
        Request::IndexScan(Default::default()),
        Request::Feed(Default::default()),
        Request::FeedScan(Default::default()),
        Request::FeedNotify(Default::default()),
        Request::Markers(Default::default()),
        Request::Proof(Default::default()),
        Request::RepairScan(RepairScan {
            partition: 1,
            after: empty(),
            through: "z".into(),
            limit: 9,
        }),
        Request::Scan(ScanRequest {
            partition: 1,
            after: empty(),
            limit: 9,
            prefix: Bytes::new(),
            by_token: false,
            following: 0,
        }),
        Request::Copy(CopyRequest {
            partition: 1,
            session: 1,
            rows: CopyRows::AllRecords,
            bytes_max: u32::MAX,
            after: empty(),
        }),
        Request::Dump(DumpRequest { partition: 1, hints: false, after: empty() }),
        Request::Backup(BackupRequest { backup: 1, step: BackupStep::Prepare }),
        Request::Faults(FaultsRequest { list: None }),
        Request::RepairStatus(RepairQuery {}),
        Request::RepairRun(RepairRun { partition: Some(1), accept_loss: true }),
        Request::Moves(MovesQuery {}),
        Request::Propose(ProposeRequest { command: command.into() }),
        Request::Raft(RaftRequest { message: garbage(&mut SeededRng::from_seed(1), 64) }),
        change(RegistryChange::Create(creation), empty()),
        change(RegistryChange::Drop(BucketId::default_bucket(3)), empty()),
        change(RegistryChange::Access(AccessChange::Grant(grant)), empty()),
        change(RegistryChange::Join, registry.encode().into()),
    ]
}

fn garbage(rng: &mut SeededRng, max_len: u64) -> Bytes {
    let length = rng.below(max_len);
    (0..length).map(|_| rng.next_u64().to_le_bytes()[0]).collect()
}

/// Returns a request in which every unconstrained field is random.
fn random_request(rng: &mut SeededRng) -> Request {
    let number = rng.next_u64();
    let small = number.to_le_bytes()[0];
    let partition = u16::from_le_bytes([small, rng.next_u64().to_le_bytes()[0]]);
    let (n, level, tail) = (small, small, garbage(rng, 300));
    let key = garbage(rng, 40);
    let quorum = QuorumRequest::default();
    match rng.below(17) {
        0 => {
            let write = WriteRequest::new(key, quorum, &Operation::Clear);
            Request::Write(WriteRequest { context: garbage(rng, 90), operation: tail, ..write })
        }
        1 => Request::Get(GetRequest {
            key,
            session: Some(tail),
            quorum,
            repair: ReadRepairMode::Blocking,
            newer_than: None,
            max_staleness_ms: None,
            downgrade_after_ms: None,
        }),
        2 => Request::Many(ManyRequest { requests: tail }),
        3 => Request::List(ListRequest {
            prefix: key,
            page: tail,
            limit: u16::MAX,
            quorum,
            rows: false,
            max_staleness_ms: None,
        }),
        4 => Request::Replicate(ReplicateRequest {
            key,
            ack: AckLevel::Durable,
            hint_for: Some(small.into()),
            event: None,
            watermark: Default::default(),
            state: tail,
        }),
        5 => Request::Fetch(FetchRequest {
            key,
            durable: true,
            hints: true,
            bytes_max: 1,
            known_digest: Some([7; 16]),
            ballot: None,
        }),
        6 if number.is_multiple_of(2) => Request::Scan(ScanRequest {
            partition,
            prefix: Bytes::new(),
            by_token: false,
            following: u16::MAX,
            after: tail,
            limit: u16::MAX,
        }),
        6 => Request::RepairScan(RepairScan {
            partition,
            through: tail.slice(tail.len() / 2..),
            after: tail,
            limit: u16::MAX,
        }),
        7 => Request::Copy(CopyRequest {
            partition,
            session: number,
            rows: CopyRows::Tokens(number, number ^ 7),
            bytes_max: partition.into(),
            after: tail,
        }),
        8 => Request::Covered(CoverageRequest { partition, rows: tail }),
        9 => Request::CompareRoots(CompareRootsRequest { roots: tail }),
        10 => Request::Compare(CompareRequest { partition, n, level, hashes: tail }),
        11 => Request::Entries(EntriesRequest { partition, n, level, fingerprints: tail }),
        12 if number.is_multiple_of(2) => Request::Inquire(InquiryMessage { message: tail }),
        12 => Request::Raft(RaftRequest { message: tail }),
        15 => Request::Batch(InternodeBatch { items: tail }),
        13 => Request::Propose(ProposeRequest { command: tail }),
        14 => {
            let start = atoll_wire::NodeStart { number, id: number };
            let node = small.into();
            Request::Recall(RecallRequest { node, start })
        }
        _ => Request::BucketChange(BucketChange {
            change: RegistryChange::Join,
            requested_ms: 0,
            registry: tail,
        }),
    }
}

/// Returns the state that an attacker must not change.
fn observable_state(testnet: &ProcessTestnet) -> Vec<String> {
    let commands: [&[&str]; 4] = [
        &["get", SECRET_KEY, "-o", "json"],
        &["keys", "--all", "-o", "plain"],
        &["bucket", "list", "-o", "json"],
        &["cluster", "grants", "-o", "json"],
    ];
    let values = |text: String| match text.find("\"receipt\"") {
        Some(receipt) => text[..receipt].to_owned(), // the receipt contains timings
        None => text,
    };
    commands.into_iter().map(|command| values(testnet.ok(command))).collect()
}

#[tokio::test]
async fn unauthorized_peers_cannot_read_change_or_crash_anything() {
    let testnet = ProcessTestnet::up_with_partitions(NODES.into(), PORT, 64);
    testnet.ok(&["put", SECRET_KEY, "v", "-w", "3"]);
    let dir = testnet.dir();
    let pki = tempfile::tempdir().expect("a directory");
    let pki = pki.path();
    std::fs::copy(dir.join("ca.pem"), pki.join("ca.pem")).expect("the file exists");
    for extension in ["pem", "key"] {
        for (node, name) in [("n4", "removed"), ("n1", "member-1"), ("n2", "member-2")] {
            let from = dir.join(node).join("node").with_extension(extension);
            std::fs::copy(from, pki.join(name).with_extension(extension)).expect("the file exists");
        }
    }
    testnet.ok(&["cluster", "leave", "n4", "--yes", "--wait"]);

    let authority = Authority::open(&dir.join("ca.pem"), &dir.join("ca.key")).expect("valid CA");
    let day = Duration::from_secs(86_400);
    let files = |name: &str| {
        let base_path = pki.join(name);
        (base_path.with_extension("pem"), base_path.with_extension("key"))
    };
    let (certificate, key) = files("stranger");
    authority.issue_node(NodeId(77), day, &certificate, &key).expect("writable");
    let (certificate, key) = files("eve");
    let client = [Role::Client];
    authority.issue_user_named("eve", &client, day, &certificate, &key).expect("writable");

    let node = |name: &'static str, claimed_id: Option<u32>| {
        Attacker::new(name, &pki.join(name), Role::Node, claimed_id.map(NodeId))
    };
    let outsiders = [
        node("removed", Some(4)),
        node("removed", None),
        node("stranger", Some(77)),
        node("stranger", None),
        Attacker::new("eve", &pki.join("eve"), Role::Client, None),
    ];
    let before = observable_state(&testnet);
    for attacker in &outsiders {
        for node in 1..NODES {
            let link = attacker.link(node).await;
            for request in malicious_requests(node) {
                let kind = request.kind();
                match attacker.send(&link, &request).await {
                    Some(Reply::Failed(refusal)) => assert!(
                        matches!(refusal.code, ErrorCode::NotPermitted | ErrorCode::Removed),
                        "{}: {kind:?} was answered with {refusal}",
                        attacker.name
                    ),
                    other => panic!("{}: {kind:?} was answered with {other:?}", attacker.name),
                }
            }
        }
    }
    assert_eq!(observable_state(&testnet), before);

    // A member is authorized, so its random requests reach the handlers. That does not hold for a
    // request that claims to come from its own recipient.
    let members = [node("member-1", Some(1)), node("member-2", Some(2))];
    let attack = async |seed: u64, attacker: &Attacker, node: u16| {
        let mut rng = SeededRng::from_seed(seed);
        let mut link = attacker.link(node).await;
        for _ in 0..RANDOM_REQUESTS {
            // A request that is still running after its deadline of 500 ms is abandoned.
            let request = random_request(&mut rng);
            let reply =
                tokio::time::timeout(Duration::from_millis(600), attacker.send(&link, &request));
            if !matches!(reply.await, Ok(Some(_))) {
                link = attacker.link(node).await;
            }
        }
        let view = attacker.send(&link, &Request::View(ViewQuery { known_epoch: 0 })).await;
        assert!(view.is_some(), "n{node} does not respond after the attack by {}", attacker.name);
    };
    let attacks = outsiders.iter().flat_map(|attacker| (1..NODES).map(move |to| (attacker, to)));
    let attacks = attacks.chain([(&members[1], 1), (&members[0], 2), (&members[0], 3)]);
    join_all(attacks.zip(22..).map(|((attacker, node), seed)| attack(seed, attacker, node))).await;
    assert_eq!(observable_state(&testnet), before);
    for node in 1..NODES {
        let log = testnet.log(node.into());
        assert!(!log.contains("panicked"), "n{node}: {log}");
        assert_eq!(log.matches("node process started").count(), 1, "n{node} was restarted");
    }
    let audit =
        std::fs::read_to_string(dir.join("n1/data/audit.jsonl")).expect("the audit log exists");
    assert!(audit.lines().any(|line| line.contains("\"eve\"") && line.contains("may not")));
}
