//! What a node's certificate is worth when the view does not know its owner: removed nodes, invited ones, and strangers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use atoll_antientropy::{Actor, COUNTER_MAX, Event, State};
use atoll_node::Clock as _;
use atoll_ring::{ClusterId, Command, Epoch, NodeId};
use atoll_transport::{Answer, Caller, Handler, Holder};
use atoll_wire::{
    Ack, BucketsQuery, Envelope, ErrorCode, Failure, Fetch, Lane, Raft, Replicate, Reply, Request,
    Role, Roles, ViewQuery,
};
use bytes::Bytes;

use crate::cluster::{Cluster, DEFAULT, blind, values, w};

const KEY: &str = "k";
const REMOVED: NodeId = NodeId(71);
const INVITED: NodeId = NodeId(72);
const STRANGER: NodeId = NodeId(73);

/// Invites one node whose time is over, and another one.
async fn invite(cluster: &Cluster, via: NodeId) {
    let wall_ms = cluster.clock(via).wall_ms();
    for (node, expires_ms) in [(REMOVED, 1), (INVITED, wall_ms + 60_000)] {
        let invitation = [u8::try_from(node.0).expect("small"); 16];
        let command = Command::Invite { invitation, node, expires_ms };
        cluster.log.port(via).propose(command).await.expect("a new id");
    }
    cluster.settle().await;
    assert!(cluster.node(via).view().removed_since(REMOVED).is_some());
}

fn envelope(cluster: &Cluster, epoch: Epoch) -> Envelope {
    let bucket = cluster.bucket();
    Envelope { epoch, left_ms: 1000, operation: 1, bucket, trace: false, role: Role::Node }
}

pub async fn ask(
    cluster: &Cluster,
    at: NodeId,
    from: Option<NodeId>,
    request: Request,
) -> Result<Reply, Failure> {
    let node = cluster.node(at).clone();
    let envelope = envelope(cluster, node.view().epoch());
    let caller = Caller {
        holder: Holder::named("node", Roles::of(&[Role::Node])),
        node: from,
        address: None,
    };
    let reply = match node.handle(caller, envelope, request) {
        Answer::Now(reply) => reply,
        Answer::Later(reply) => reply.await,
    };
    match reply {
        Reply::Failed(failure) => Err(*failure),
        reply => Ok(reply),
    }
}

/// A removed node read, wrote and deleted everybody's data if its hello left out its name, and so did whoever had a join file that
/// was never used. Now a certificate is worth what the view says of its owner.
#[tokio::test(start_paused = true)]
async fn a_certificate_alone_opens_nothing() {
    let cluster = Cluster::start(3).await;
    let owner = cluster.owners(KEY)[0];
    cluster.put(owner, KEY, "v", &blind(), &w(3)).await.expect("all are up");
    cluster.log.lead(Some(owner));
    invite(&cluster, owner).await;

    let key = Bytes::from_static(KEY.as_bytes());
    let forged = Event::alone(Actor { node: owner.0, incarnation: 0 }, u64::MAX);
    let tombstone = State::delete(cluster.state(owner, KEY).expect("stored").context(), forged);
    let requests = || {
        let state = tombstone.encode().into();
        [
            Request::Replicate(Replicate {
                key: key.clone(),
                ack: Ack::Durable,
                hint_for: None,
                event: None,
                floor: Default::default(),
                state,
            }),
            Request::Fetch(Fetch {
                key: key.clone(),
                hints: false,
                durable: false,
                bytes_max: 0,
                held: None,
                ballot: None,
            }),
            Request::Raft(Raft { message: Bytes::from_static(&[1, 0, 0]) }),
            Request::Buckets(BucketsQuery { have: 0 }),
        ]
    };
    for from in [None, Some(REMOVED), Some(INVITED), Some(STRANGER)] {
        for request in requests() {
            let refusal = ask(&cluster, owner, from, request).await.expect_err("refused");
            let expected =
                if from == Some(REMOVED) { ErrorCode::Removed } else { ErrorCode::NotPermitted };
            assert_eq!(refusal.code, expected, "{from:?}: {refusal:?}");
        }
        let sees_view = ask(&cluster, owner, from, Request::View(ViewQuery { have: 0 })).await;
        assert_eq!(sees_view.is_ok(), [Some(REMOVED), Some(INVITED)].contains(&from), "{from:?}");
    }
    let found = cluster.get(owner, KEY, &DEFAULT).await.expect("all are up");
    assert_eq!(values(&found), ["v"]);

    tokio::time::sleep(Duration::from_secs(61)).await;
    let late = ask(&cluster, owner, Some(INVITED), Request::View(ViewQuery { have: 0 })).await;
    assert_eq!(late.expect_err("its time is over").code, ErrorCode::NotPermitted);
}

/// A forged tombstone with the greatest counter stopped one coordinator after the other, each at its next put, also after a restart.
/// Now it is not read. A great one that could be true costs its victim an incarnation, and nobody else anything.
#[tokio::test(start_paused = true)]
async fn a_forged_dot_stops_nobody() {
    let mut cluster = Cluster::start(3).await;
    let (victim, forger) = (cluster.owners(KEY)[0], cluster.owners(KEY)[1]);
    cluster.put(victim, KEY, "v", &blind(), &w(3)).await.expect("all are up");
    let key = Bytes::from_static(KEY.as_bytes());
    for (counter, is_read) in [(u64::MAX, false), (COUNTER_MAX + 1, false), (COUNTER_MAX, true)] {
        let incarnation = cluster.status(victim).await.incarnation;
        let event = Event::alone(Actor { node: victim.0, incarnation }, counter);
        let context = cluster.state(victim, KEY).expect("stored").context().clone();
        let state = State::delete(&context, event).encode().into();
        let forged = Replicate::durably(key.clone(), state);
        let answer = ask(&cluster, victim, Some(forger), Request::Replicate(forged)).await;
        assert_eq!(answer.is_ok(), is_read, "{counter}: {answer:?}");
        for round in 0..2 {
            for via in cluster.up() {
                cluster.put(via, KEY, "new", &blind(), &w(3)).await.expect("it goes on");
            }
            if round == 0 {
                cluster.crash(victim);
                cluster.boot(victim).await;
                cluster.settle().await;
            }
        }
    }
}

/// Somebody whom no view names, who speaks of a new one and counts who asks for it.
struct Pretender(AtomicUsize);

impl Handler for Pretender {
    fn node(&self) -> NodeId {
        STRANGER
    }

    fn cluster(&self) -> ClusterId {
        ClusterId([0; 16])
    }

    fn epoch(&self) -> Epoch {
        Epoch(1000)
    }

    fn handle(self: Arc<Self>, _: Caller, _: Envelope, request: Request) -> Answer {
        if matches!(request, Request::View(_)) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
        Answer::Now(Reply::Failed(Box::new(Failure::refused(ErrorCode::Malformed, "no view"))))
    }
}

/// A stranger could give a node any view. It is asked for one only if no member was within reach for a while: then the node was
/// away while all of them were replaced.
#[tokio::test(start_paused = true)]
async fn only_a_stranded_node_asks_strangers_for_a_view() {
    let cluster = Cluster::start(3).await;
    let node = cluster.up()[0];
    let pretender = Arc::new(Pretender(AtomicUsize::new(0)));
    cluster.network.plug(pretender.clone());
    let port = cluster.network.port(STRANGER);
    let speak = async || {
        for _ in 0..20 {
            let envelope = envelope(&cluster, Epoch(1000));
            let asked = Request::Buckets(BucketsQuery { have: 0 });
            let answer = port.call(node, Lane::Control, envelope, asked).await;
            assert!(matches!(answer, Ok((_, Reply::Failed(_)))), "{answer:?}");
        }
    };
    speak().await;
    assert_eq!(pretender.0.load(Ordering::Relaxed), 0, "members are there");
    cluster
        .up()
        .into_iter()
        .filter(|other| *other != node)
        .for_each(|other| cluster.isolate(other));
    speak().await;
    assert!(pretender.0.load(Ordering::Relaxed) > 0, "nobody else is left to ask");
}
