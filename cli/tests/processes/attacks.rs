//! An attack on a running cluster, by everybody who should not be able to: a node that was removed, one that holds an invitation
//! it never used, a user without grants, and a member that sends nonsense.
//!
//! They get nothing, end no process and leave no trace in data. Each asks for everything there is, then for a lot of garbage.

use std::{net::SocketAddr, path::Path, time::Duration};

use atoll_antientropy::{Actor, Event, Operation, State};
use atoll_ring::{Command, Epoch, NodeId, QuorumRequest};
use atoll_transport::{Authority, Expect, Identity, Link, Quic, rng::SeededRng};
use atoll_wire::{
    Access, AccessChange, Ack, Backup, BackupStep, Batch, BucketChange, BucketId, Change, Compare,
    CompareRoots, Copy, Covered, Dump, Entries, Envelope, ErrorCode, Explain, FaultsRequest, Fetch,
    Get, Grant, Granted, Lane, List, Many, MovesQuery, Propose, Raft, Recall, Repair, RepairQuery,
    RepairRun, Replicate, Reply, Request, Right, Role, Scan, ViewQuery, Write,
    bucket::{Creation, Kind, Properties, Registry},
};
use bytes::Bytes;

use crate::testnet::Testnet;

const NODES: u16 = 4;
const PORT: u16 = 15_100;
const SECRET: &str = "k";

/// Requests of garbage that each attacker sends to each node.
const GARBAGE: usize = 750;

/// Somebody with a certificate.
struct Attacker {
    what: &'static str,
    quic: Quic,
    role: Role,
    /// The node it says it is.
    claims: Option<NodeId>,
}

impl Attacker {
    fn of(what: &'static str, papers: &Path, role: Role, claims: Option<NodeId>) -> Attacker {
        let file = |end: &str| papers.with_extension(end);
        let ca = papers.with_file_name("ca.pem");
        let identity = Identity::load(&ca, &file("pem"), &file("key")).expect("it was signed");
        let quic = Quic::bind(([127, 0, 0, 1], 0).into(), &identity).expect("a port");
        Attacker { what, quic, role, claims }
    }

    async fn link(&self, node: u16) -> Link {
        let address = SocketAddr::from(([127, 0, 0, 1], PORT + node - 1));
        let link = self.quic.dial(address, Expect::AnyNode, self.role, self.claims).await;
        link.unwrap_or_else(|error| panic!("{}: {error}", self.what))
    }

    /// What comes back; none: the connection was closed, or nothing came in time.
    async fn ask(&self, link: &Link, request: &Request) -> Option<Reply> {
        let bucket = BucketId::default_bucket(3);
        let (epoch, role) = (Epoch(1), self.role);
        let envelope = Envelope { epoch, left_ms: 500, operation: 1, bucket, trace: false, role };
        let call = link.call(Lane::Request, &envelope, request);
        let answer = tokio::time::timeout(Duration::from_secs(5), call).await;
        answer.ok()?.ok().map(|(_, reply)| reply)
    }
}

/// Everything that reads, changes or stops something, as harmful as it can be made.
fn harm(node: u16) -> Vec<Request> {
    let (key, quorum) = (Bytes::from_static(SECRET.as_bytes()), QuorumRequest::default());
    let none = Bytes::new;
    let forged = Event::alone(Actor { node: u32::from(node), incarnation: 0 }, 1 << 59);
    let tombstone = State::delete(&atoll_antientropy::Context::new(), forged);
    let all = Granted::Right(Right::Manage, "*".parse().expect("all buckets"));
    let grant = Grant { to: "eve".parse().expect("a name"), what: all };
    let mut registry = Registry::new(3);
    let mut access = Access::default();
    access.change(&AccessChange::Grant(grant.clone()), 1, 0).expect("it is new");
    registry.set_access(access);
    let change =
        |change, registry| Request::BucketChange(BucketChange { change, asked_ms: 0, registry });
    let (kind, properties) = (Kind::Register, Properties::default());
    let creation = Creation { name: "eve".into(), kind, n: None, properties };
    let command = postcard::to_stdvec(&Command::Retire { node: NodeId(1) }).expect("plain data");
    vec![
        Request::Write(Write::new(key.clone(), quorum, &Operation::Clear)),
        Request::Get(Get {
            key: key.clone(),
            session: None,
            quorum,
            repair: Repair::None,
            newer_than: None,
        }),
        Request::List(List { prefix: none(), page: none(), limit: 9, quorum }),
        Request::Explain(Explain { key: key.clone(), quorum }),
        Request::Replicate(Replicate {
            key: key.clone(),
            ack: Ack::Durable,
            hint_for: None,
            event: None,
            floor: Default::default(),
            state: tombstone.encode().into(),
        }),
        Request::Fetch(Fetch {
            key,
            durable: false,
            hints: false,
            bytes_max: 0,
            held: None,
            ballot: None,
        }),
        Request::Scan(Scan { partition: 1, after: none(), limit: 9, through: none() }),
        Request::Copy(Copy { partition: 1, session: 1, tokens: (0, u64::MAX), after: none() }),
        Request::Dump(Dump { partition: 1, hints: false, after: none() }),
        Request::Backup(Backup { backup: 1, step: BackupStep::Prepare }),
        Request::Faults(FaultsRequest { list: None }),
        Request::RepairStatus(RepairQuery {}),
        Request::RepairRun(RepairRun { partition: Some(1), accept_loss: true }),
        Request::Moves(MovesQuery {}),
        Request::Propose(Propose { command: command.into() }),
        Request::Raft(Raft { message: garbage(&mut SeededRng::of_seed(1), 64) }),
        change(Change::Create(creation), none()),
        change(Change::Drop(BucketId::default_bucket(3)), none()),
        change(Change::Access(AccessChange::Grant(grant)), none()),
        change(Change::Join, registry.encode().into()),
    ]
}

fn garbage(chance: &mut SeededRng, most: u64) -> Bytes {
    let length = chance.below(most);
    (0..length).map(|_| chance.draw().to_le_bytes()[0]).collect()
}

/// A request in which whatever can be anything is anything.
fn nonsense(chance: &mut SeededRng) -> Request {
    let number = chance.draw();
    let small = number.to_le_bytes()[0];
    let partition = u16::from_le_bytes([small, chance.draw().to_le_bytes()[0]]);
    let (n, level, tail) = (small, small, garbage(chance, 300));
    let key = garbage(chance, 40);
    let quorum = QuorumRequest::default();
    match chance.below(17) {
        0 => {
            let write = Write::new(key, quorum, &Operation::Clear);
            Request::Write(Write { context: garbage(chance, 90), operation: tail, ..write })
        }
        1 => Request::Get(Get {
            key,
            session: Some(tail),
            quorum,
            repair: Repair::Blocking,
            newer_than: None,
        }),
        2 => Request::Many(Many { requests: tail }),
        3 => Request::List(List { prefix: key, page: tail, limit: u16::MAX, quorum }),
        4 => Request::Replicate(Replicate {
            key,
            ack: Ack::Durable,
            hint_for: Some(small.into()),
            event: None,
            floor: Default::default(),
            state: tail,
        }),
        5 => Request::Fetch(Fetch {
            key,
            durable: true,
            hints: true,
            bytes_max: 1,
            held: Some([7; 16]),
            ballot: None,
        }),
        6 => Request::Scan(Scan {
            partition,
            through: tail.slice(tail.len() / 2..),
            after: tail,
            limit: u16::MAX,
        }),
        7 => Request::Copy(Copy {
            partition,
            session: number,
            tokens: (number, number ^ 7),
            after: tail,
        }),
        8 => Request::Covered(Covered { partition, rows: tail }),
        9 => Request::CompareRoots(CompareRoots { roots: tail }),
        10 => Request::Compare(Compare { partition, n, level, hashes: tail }),
        11 => Request::Entries(Entries { partition, n, level, fingerprints: tail }),
        12 => Request::Raft(Raft { message: tail }),
        15 => Request::Batch(Batch { requests: tail }),
        13 => Request::Propose(Propose { command: tail }),
        14 => {
            let start = atoll_wire::Start { number, id: number };
            let node = small.into();
            Request::Recall(Recall { node, start })
        }
        _ => Request::BucketChange(BucketChange {
            change: Change::Join,
            asked_ms: 0,
            registry: tail,
        }),
    }
}

/// What an outsider must not change.
fn seen(testnet: &Testnet) -> Vec<String> {
    let look: [&[&str]; 4] = [
        &["get", SECRET, "-o", "json"],
        &["keys", "-o", "plain"],
        &["bucket", "list", "-o", "json"],
        &["cluster", "grants", "-o", "json"],
    ];
    let values = |text: String| match text.find("\"receipt\"") {
        Some(receipt) => text[..receipt].to_owned(), // how long it took is another matter
        None => text,
    };
    look.into_iter().map(|command| values(testnet.ok(command))).collect()
}

#[tokio::test]
async fn whoever_does_not_belong_gets_nothing_and_ends_nobody() {
    let testnet = Testnet::up_with_partitions(NODES.into(), PORT, 64);
    testnet.ok(&["put", SECRET, "v", "-w", "3"]);
    testnet.ok(&["cluster", "ungrant", "@everybody", "write", "*"]);
    let folder = testnet.folder();
    let papers = tempfile::tempdir().expect("a directory");
    let papers = papers.path();
    std::fs::copy(folder.join("ca.pem"), papers.join("ca.pem")).expect("there");
    for end in ["pem", "key"] {
        for (node, name) in [("n4", "removed"), ("n1", "member")] {
            let from = folder.join(node).join("node").with_extension(end);
            std::fs::copy(from, papers.join(name).with_extension(end)).expect("there");
        }
    }
    testnet.ok(&["cluster", "leave", "n4", "--yes", "--wait"]);

    let authority = Authority::open(&folder.join("ca.pem"), &folder.join("ca.key")).expect("ours");
    let day = Duration::from_secs(86_400);
    let files = |name: &str| {
        let at = papers.join(name);
        (at.with_extension("pem"), at.with_extension("key"))
    };
    let (certificate, key) = files("invited");
    authority.issue_node(NodeId(77), day, &certificate, &key).expect("writable");
    let (certificate, key) = files("eve");
    let client = [Role::Client];
    authority.issue_user_named("eve", &client, day, &certificate, &key).expect("writable");

    let node = |name: &'static str, claims: Option<u32>| {
        Attacker::of(name, &papers.join(name), Role::Node, claims.map(NodeId))
    };
    let outsiders = [
        node("removed", Some(4)),
        node("removed", None),
        node("invited", Some(77)),
        node("invited", None),
        Attacker::of("eve", &papers.join("eve"), Role::Client, None),
    ];
    let before = seen(&testnet);
    for attacker in &outsiders {
        for node in 1..NODES {
            let link = attacker.link(node).await;
            for request in harm(node) {
                let kind = request.kind();
                match attacker.ask(&link, &request).await {
                    Some(Reply::Failed(refusal)) => assert!(
                        matches!(refusal.code, ErrorCode::NotPermitted | ErrorCode::Removed),
                        "{}: {kind:?} was answered with {refusal}",
                        attacker.what
                    ),
                    other => panic!("{}: {kind:?} was answered with {other:?}", attacker.what),
                }
            }
        }
    }
    assert_eq!(seen(&testnet), before);

    // a member may speak, so it may speak nonsense: of the same kinds as the others
    let member = node("member", Some(1));
    let mut chance = SeededRng::of_seed(22);
    for attacker in outsiders.iter().chain([&member]) {
        for node in 1..NODES {
            let mut link = attacker.link(node).await;
            for _ in 0..GARBAGE {
                if attacker.ask(&link, &nonsense(&mut chance)).await.is_none() {
                    link = attacker.link(node).await;
                }
            }
            let view = attacker.ask(&link, &Request::View(ViewQuery { have: 0 })).await;
            assert!(view.is_some(), "n{node} is silent after {}", attacker.what);
        }
    }
    assert_eq!(seen(&testnet), before);
    for node in 1..NODES {
        let log = testnet.log(node.into());
        assert!(!log.contains("panicked"), "n{node}: {log}");
        assert_eq!(log.matches("ready").count(), 1, "n{node} was started again");
    }
    let audit = std::fs::read_to_string(folder.join("n1/data/audit.jsonl")).expect("it is kept");
    assert!(audit.lines().any(|line| line.contains("\"eve\"") && line.contains("may not")));
}
