//! Authorization of node certificates that do not belong to a member: removed and unknown nodes.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use atoll_antientropy::{Actor, COUNTER_MAX, CrdtState, DotEvent};
use atoll_ring::{ClusterId, Epoch, MembershipCommand, NodeId};
use atoll_transport::{Caller, CertificateHolder, Handler, HandlerReply};
use atoll_wire::{
    AckLevel, BucketsQuery, Channel, Envelope, ErrorCode, Failure, FetchRequest, RaftRequest,
    ReplicateRequest, Reply, Request, Role, Roles, ViewQuery,
};
use bytes::Bytes;

use crate::cluster::{DEFAULT, TestCluster, blind, values, w};

const KEY: &str = "k";
const REMOVED: NodeId = NodeId(71);
const UNKNOWN_NODE: NodeId = NodeId(73);

/// Registers the node [`REMOVED`] and removes it again.
async fn add_and_remove(cluster: &TestCluster, via: NodeId) {
    let (node, address) = (REMOVED, ([127, 0, 1, 71], 1).into());
    let (datacenter, zone) = (Default::default(), "z1".into());
    let register = MembershipCommand::Register { node, address, datacenter, zone, weight: 1 };
    for command in [register, MembershipCommand::Retire { node }] {
        cluster.log.handle_for(via).propose(command).await.expect("the command is valid");
    }
    cluster.settle().await;
    assert!(cluster.node(via).view().removal_epoch(REMOVED).is_some());
}

fn envelope(cluster: &TestCluster, epoch: Epoch) -> Envelope {
    let bucket = cluster.bucket();
    Envelope {
        epoch,
        remaining_ms: 1000,
        operation: 1,
        bucket,
        trace: false,
        role: Role::Node,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    }
}

pub async fn send_as_node(
    cluster: &TestCluster,
    to: NodeId,
    from: Option<NodeId>,
    request: Request,
) -> Result<Reply, Failure> {
    let node = cluster.node(to).clone();
    let envelope = envelope(cluster, node.view().epoch());
    let caller = Caller {
        holder: CertificateHolder::named("node", Roles::new(&[Role::Node])),
        node: from,
        address: None,
        protocol: atoll_wire::PROTOCOL,
    };
    let reply = match node.handle(caller, envelope, request) {
        HandlerReply::Ready(reply) => reply,
        HandlerReply::Deferred(reply) => reply.await,
    };
    match reply {
        Reply::Failed(failure) => Err(*failure),
        reply => Ok(reply),
    }
}

/// Regression test: a removed node could read, write and delete all data by omitting its name from
/// its hello, and so could the holder of an unused join file. A certificate now grants only the
/// access that the view gives its node.
#[tokio::test(start_paused = true)]
async fn node_certificate_without_membership_grants_no_access() {
    let cluster = TestCluster::start(3).await;
    let owner = cluster.owners(KEY)[0];
    cluster.put(owner, KEY, "v", &blind(), &w(3)).await.expect("all are up");
    cluster.log.set_leader(Some(owner));
    add_and_remove(&cluster, owner).await;

    let key = Bytes::from_static(KEY.as_bytes());
    let forged = DotEvent::single(Actor { node: owner.0, incarnation: 0 }, u64::MAX);
    let tombstone = CrdtState::delete(cluster.state(owner, KEY).expect("stored").context(), forged);
    let requests = || {
        let state = tombstone.encode().into();
        [
            Request::Replicate(ReplicateRequest {
                key: key.clone(),
                ack: AckLevel::Durable,
                hint_for: None,
                event: None,
                watermark: Default::default(),
                state,
            }),
            Request::Fetch(FetchRequest {
                key: key.clone(),
                hints: false,
                durable: false,
                bytes_max: 0,
                known_digest: None,
                ballot: None,
            }),
            Request::Raft(RaftRequest { message: Bytes::from_static(&[1, 0, 0]) }),
            Request::Buckets(BucketsQuery::default()),
        ]
    };
    for from in [None, Some(REMOVED), Some(UNKNOWN_NODE)] {
        for request in requests() {
            let refusal = send_as_node(&cluster, owner, from, request).await.expect_err("refused");
            let expected =
                if from == Some(REMOVED) { ErrorCode::Removed } else { ErrorCode::NotPermitted };
            assert_eq!(refusal.code, expected, "{from:?}: {refusal:?}");
        }
        let sees_view =
            send_as_node(&cluster, owner, from, Request::View(ViewQuery { known_epoch: 0 })).await;
        assert_eq!(sees_view.is_ok(), from == Some(REMOVED), "{from:?}");
    }
    let found = cluster.get(owner, KEY, &DEFAULT).await.expect("all are up");
    assert_eq!(values(&found), ["v"]);
}

/// A forged dot does not block other nodes.
///
/// Regression test: a forged tombstone with the maximum counter stopped each coordinator at its
/// next put, even after a restart. Such a counter is now rejected. A large but plausible one forces
/// the victim to take a new incarnation and affects no other node.
#[tokio::test(start_paused = true)]
async fn forged_dot_does_not_stop_coordinators() {
    let mut cluster = TestCluster::start(3).await;
    let (victim, forger) = (cluster.owners(KEY)[0], cluster.owners(KEY)[1]);
    cluster.put(victim, KEY, "v", &blind(), &w(3)).await.expect("all are up");
    let key = Bytes::from_static(KEY.as_bytes());
    for (counter, is_accepted) in [(u64::MAX, false), (COUNTER_MAX + 1, false), (COUNTER_MAX, true)]
    {
        let incarnation = cluster.status(victim).await.incarnation;
        let event = DotEvent::single(Actor { node: victim.0, incarnation }, counter);
        let context = cluster.state(victim, KEY).expect("stored").context().clone();
        let state = CrdtState::delete(&context, event).encode().into();
        let forged = ReplicateRequest::durable(key.clone(), state);
        let answer = send_as_node(&cluster, victim, Some(forger), Request::Replicate(forged)).await;
        assert_eq!(answer.is_ok(), is_accepted, "{counter}: {answer:?}");
        for round in 0..2 {
            for via in cluster.up() {
                cluster.put(via, KEY, "new", &blind(), &w(3)).await.expect("writes continue");
            }
            if round == 0 {
                cluster.crash(victim);
                cluster.boot(victim).await;
                cluster.settle().await;
            }
        }
    }
}

/// A node outside the view that advertises a newer epoch and counts the requests for its view.
struct Impostor(AtomicUsize);

impl Handler for Impostor {
    fn node(&self) -> NodeId {
        UNKNOWN_NODE
    }

    fn cluster(&self) -> ClusterId {
        ClusterId([0; 16])
    }

    fn epoch(&self) -> Epoch {
        Epoch(1000)
    }

    fn handle(self: Arc<Self>, _: Caller, _: Envelope, request: Request) -> HandlerReply {
        if matches!(request, Request::View(_)) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
        HandlerReply::Ready(Reply::Failed(Box::new(Failure::refused(
            ErrorCode::Malformed,
            "no view",
        ))))
    }
}

/// A node certificate without membership gives no access.
///
/// An unknown peer could supply an arbitrary view. A node requests one only if no member has been
/// reachable for a while, because all members may have been replaced while it was down.
#[tokio::test(start_paused = true)]
async fn only_an_isolated_node_fetches_views_from_unknown_peers() {
    let cluster = TestCluster::start(3).await;
    let node = cluster.up()[0];
    let impostor = Arc::new(Impostor(AtomicUsize::new(0)));
    cluster.network.plug(impostor.clone());
    let port = cluster.network.port(UNKNOWN_NODE);
    let advertise_epoch = async || {
        for _ in 0..20 {
            let envelope = envelope(&cluster, Epoch(1000));
            let request = Request::Buckets(BucketsQuery::default());
            let answer = port.call(node, Channel::Control, envelope, request).await;
            assert!(matches!(answer, Ok((_, Reply::Failed(_)))), "{answer:?}");
        }
    };
    advertise_epoch().await;
    assert_eq!(impostor.0.load(Ordering::Relaxed), 0, "members are reachable");
    cluster
        .up()
        .into_iter()
        .filter(|other| *other != node)
        .for_each(|other| cluster.isolate(other));
    advertise_epoch().await;
    assert!(impostor.0.load(Ordering::Relaxed) > 0, "no member is reachable");
}

/// The gateway inside a node has that node's certificate, which stays valid after a removal.
#[tokio::test(start_paused = true)]
async fn embedded_gateway_is_served_only_while_its_node_is_a_member() {
    let cluster = TestCluster::start(3).await;
    let [member, other] = [0, 1].map(|index| cluster.owners(KEY)[index]);
    cluster.log.set_leader(Some(member));
    add_and_remove(&cluster, member).await;
    for (host, expected) in [
        (other, None),
        (REMOVED, Some(ErrorCode::Removed)),
        (UNKNOWN_NODE, Some(ErrorCode::NotPermitted)),
    ] {
        let user = CertificateHolder::named("embedded-gateway", Roles::new(&[Role::Client]));
        let holder = Arc::new(CertificateHolder { host: Some(host), ..(*user).clone() });
        let view = Request::View(ViewQuery { known_epoch: 0 });
        for request in [view, crate::permissions::get(KEY)] {
            let reply = crate::permissions::send_as(&cluster, member, &holder, request).await;
            assert_eq!(reply.err().map(|refusal| refusal.code), expected, "{host}");
        }
    }
}
