//! User permissions. Grants apply on every node, a rejection reveals only the missing grant, and no
//! single user can lock out the others.

use std::{sync::Arc, time::Duration};

use atoll_antientropy::{Actor, CrdtState, DotEvent, HybridTimestamp, SESSIONS_FREE, WriteStamp};
use atoll_ring::NodeId;
use atoll_transport::{Caller, CertificateHolder, Handler as _, HandlerReply};
use atoll_wire::{
    AccessChange, BucketChange, BucketId, BucketsQuery, Envelope, ErrorCode, ExplainRequest,
    Failure, GetRequest, Grant, KeyRequest, ListRequest, ManyItem, ManyRequest, Privilege,
    RegistryChange, ReplicateRequest, Reply, Request, Revocation, RevocationId, Role, Roles,
    WriteRequest,
    bucket::{BucketSpec, Kind, Properties, Registry},
};
use bytes::Bytes;

use crate::{
    bucket::{TestBucket, session_increment},
    cluster::{DEFAULT, TestCluster, blind, w},
};

const N1: NodeId = NodeId(1);
const N3: NodeId = NodeId(3);

pub fn ann() -> Arc<CertificateHolder> {
    CertificateHolder::named("ann", Roles::new(&[Role::Client]))
}

pub fn operator() -> Arc<CertificateHolder> {
    CertificateHolder::named("boss", Roles::new(&[Role::Client, Role::Operator]))
}

/// Sends a request to a node as the holder of a certificate.
pub async fn send_as(
    cluster: &TestCluster,
    via: NodeId,
    holder: &Arc<CertificateHolder>,
    request: Request,
) -> Result<Reply, Failure> {
    send_as_in(cluster, cluster.bucket(), via, holder, request).await
}

pub async fn send_as_in(
    cluster: &TestCluster,
    bucket: BucketId,
    via: NodeId,
    holder: &Arc<CertificateHolder>,
    request: Request,
) -> Result<Reply, Failure> {
    let node = cluster.node(via).clone();
    let epoch = node.view().epoch();
    let role = Role::ALL
        .into_iter()
        .rfind(|role| holder.roles.contains(*role))
        .expect("the certificate has at least one role");
    let envelope = Envelope {
        epoch,
        remaining_ms: 1000,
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
    let member = holder.name.parse().ok().filter(|_| role == Role::Node);
    let caller = Caller {
        holder: holder.clone(),
        node: member,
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

pub fn change_request(change: RegistryChange) -> Request {
    Request::BucketChange(BucketChange { change, requested_ms: 0, registry: Bytes::new() })
}

fn create(name: String) -> Request {
    let (kind, properties) = (Kind::Register, Properties::default());
    change_request(RegistryChange::Create(BucketSpec {
        name,
        kind,
        n: None,
        datacenters: Vec::new(),
        layout: Default::default(),
        properties,
    }))
}

pub fn grant(text: &str) -> Grant {
    let fields: Vec<&str> = text.split(' ').collect();
    let right = atoll_wire::Right::ALL.into_iter().find(|right| right.as_str() == fields[1]);
    let granted = Privilege::Right(right.expect("a right"), fields[2].parse().expect("a pattern"));
    Grant { grantee: fields[0].parse().expect("a principal"), privilege: granted }
}

pub fn revocation(subject: &str) -> Revocation {
    let certificates = subject.parse().expect("a name or a serial number");
    Revocation { certificates, id: RevocationId(7), only_if_known: false }
}

pub async fn change_access(cluster: &TestCluster, via: NodeId, change: AccessChange) {
    let request = change_request(RegistryChange::Access(change));
    send_as(cluster, via, &operator(), request).await.expect("an operator may change access");
}

/// Starts three nodes with one key, and removes the default grant so that users need explicit ones.
pub async fn cluster_without_grants() -> TestCluster {
    let cluster = TestCluster::start(3).await;
    cluster.put(N1, "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    change_access(&cluster, N1, AccessChange::Ungrant(grant("@everybody write *"))).await;
    cluster
}

pub fn get(key: &str) -> Request {
    Request::Get(get_request(key))
}

pub fn get_request(key: &str) -> GetRequest {
    let key = Bytes::copy_from_slice(key.as_bytes());
    GetRequest {
        key,
        session: None,
        quorum: DEFAULT.quorum(),
        repair: DEFAULT.repair,
        newer_than: None,
        max_staleness_ms: None,
        downgrade_after_ms: None,
    }
}

pub fn write_request(key: &str) -> atoll_wire::WriteRequest {
    let put = atoll_antientropy::Operation::Put { value: "new".into(), expires_ms: None };
    atoll_wire::WriteRequest::new(Bytes::copy_from_slice(key.as_bytes()), DEFAULT.quorum(), &put)
}

/// Users are limited to their grants and quotas.
///
/// Regression test: any user could read and delete all data. Every way of accessing a key now
/// requires a grant, which may have been added through any node. The rejection names the missing
/// grant and is identical for a key that does not exist.
#[tokio::test(start_paused = true)]
async fn user_can_do_only_what_was_granted() {
    let cluster = cluster_without_grants().await;
    let refused = send_as(&cluster, N3, &ann(), get("k")).await.expect_err("nothing was granted");
    assert_eq!(refused.code, ErrorCode::NotPermitted);
    assert!(refused.detail.contains("atoll cluster grant ann read default"), "{}", refused.detail);
    let missing =
        send_as(&cluster, N3, &ann(), get("missing")).await.expect_err("nothing was granted");
    assert_eq!(missing, refused);

    change_access(&cluster, N1, AccessChange::Grant(grant("ann read default"))).await;
    let (quorum, key) = (DEFAULT.quorum(), Bytes::from_static(b"k"));
    let list = ListRequest {
        prefix: Bytes::new(),
        page: Bytes::new(),
        limit: 9,
        quorum,
        rows: false,
        max_staleness_ms: None,
    };
    for request in [
        get("k"),
        Request::List(list),
        Request::Explain(ExplainRequest { key, quorum, max_staleness_ms: None }),
    ] {
        send_as(&cluster, N3, &ann(), request).await.expect("ann may read");
    }
    let write = send_as(&cluster, N3, &ann(), Request::Write(write_request("k"))).await;
    assert!(write.expect_err("ann may only read").detail.contains("ann may not write"));
    let both = [KeyRequest::Get(get_request("k")), KeyRequest::Write(write_request("k"))];
    let both = both.map(|item| ManyItem { operation: 7, request: item });
    let Ok(Reply::Many(replies)) =
        send_as(&cluster, N3, &ann(), Request::Many(ManyRequest::new(&both))).await
    else {
        panic!("expected one reply per key")
    };
    let replies = replies.decode_replies().expect("well-formed replies");
    assert!(matches!(&replies[..], [Reply::Found(_), Reply::Failed(refusal)]
        if refusal.code == ErrorCode::NotPermitted));

    change_access(&cluster, N3, AccessChange::Ungrant(grant("ann read default"))).await;
    send_as(&cluster, N1, &ann(), get("k")).await.expect_err("the grant was removed");
    let found = cluster.get(N1, "k", &DEFAULT).await.expect("the owners are up");
    assert_eq!(crate::cluster::values(&found), ["v"]);
}

/// Users are limited to their grants and quotas.
///
/// Regression test: one user blocked a counter for all others by creating 10,000 sessions in 70 s.
/// The last free sessions are now divided among users, including those whose requests are
/// forwarded. Only nodes are trusted to state which user a request belongs to.
#[tokio::test(start_paused = true)]
async fn one_user_cannot_exhaust_the_sessions_of_a_counter() {
    let cluster = TestCluster::start(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Counter).await;
    let many =
        (0..SESSIONS_FREE as u128).fold(CrdtState::unknown(Kind::Counter), |mut all, session| {
            let event = DotEvent::single(Actor::new(77, 0), session as u64 + 1);
            let stamp =
                WriteStamp { event, at: HybridTimestamp::default(), wall_ms: 0, operation: 0 };
            all.join(
                all.change(&session_increment(session, 1, 1), None, &stamp)
                    .expect("within the limit"),
            );
            all
        });
    let (key, state) = (Bytes::from_static(b"visits"), Bytes::from(many.encode()));
    let node = CertificateHolder::named("n2", Roles::new(&[Role::Node]));
    let seeded = ReplicateRequest::durable(key.clone(), state);
    let seeded = send_as_in(&cluster, bucket.id, N1, &node, Request::Replicate(seeded)).await;
    assert!(matches!(seeded, Ok(Reply::Replicated(_))));

    let count =
        async |holder: &Arc<CertificateHolder>, user: &Arc<CertificateHolder>, session: u128| {
            let write =
                WriteRequest::new(key.clone(), w(1).quorum(), &session_increment(session, 1, 1));
            let write = Request::Write(WriteRequest { user: user.id, ..write });
            send_as_in(&cluster, bucket.id, N1, holder, write).await.map_err(|refusal| refusal.code)
        };
    let (ann, bob) = (ann(), CertificateHolder::named("bob", Roles::new(&[Role::Client])));
    let mut sessions = 0;
    while count(&ann, &ann, 1 << 64 | sessions).await.is_ok() {
        sessions += 1;
        assert!(sessions < SESSIONS_FREE as u128 / 3, "there are three owners");
    }
    let too_many = Err(ErrorCode::TooManySessions);
    assert_eq!(count(&ann, &bob, 1 << 65).await, too_many, "the certificate determines the user");
    assert_eq!(count(&node, &ann, 1 << 65).await, too_many);
    assert!(count(&ann, &ann, 1 << 64).await.is_ok(), "existing sessions continue");
    assert!(count(&node, &bob, 1 << 66).await.is_ok() && count(&bob, &bob, 1 << 67).await.is_ok());
}

/// Removing access needs no quorum. A disconnected node learns of it within seconds of
/// reconnecting, and the change survives restarts.
#[tokio::test(start_paused = true)]
async fn removed_grant_propagates_to_a_disconnected_node_and_persists() {
    let mut cluster = TestCluster::start(3).await;
    cluster.isolate(N3);
    tokio::time::sleep(Duration::from_secs(10)).await;
    change_access(&cluster, N3, AccessChange::Ungrant(grant("@everybody write *"))).await;
    send_as(&cluster, N3, &ann(), get("k")).await.expect_err("n3 has the change");
    send_as(&cluster, N1, &ann(), get("k")).await.expect("n1 does not have the change yet");
    cluster.rejoin(N3);
    tokio::time::sleep(Duration::from_secs(5)).await;
    send_as(&cluster, N1, &ann(), get("k")).await.expect_err("n1 has received the change");
    cluster.crash_all(&[N1, NodeId(2), N3]);
    cluster.boot_all(&[N1, NodeId(2), N3]).await;
    cluster.settle().await;
    send_as(&cluster, N1, &ann(), get("k")).await.expect_err("it is on the disk");
}

/// Users are limited to their grants and quotas.
///
/// Regression test: one user created 1,022 buckets in six seconds, after which no more could be
/// created. Creation now requires a grant, and each user has a quota.
#[tokio::test(start_paused = true)]
async fn one_user_cannot_exhaust_the_bucket_limit() {
    let cluster = TestCluster::start(3).await;
    let refused =
        send_as(&cluster, N1, &ann(), create("shop-1".into())).await.expect_err("no grant");
    assert!(refused.detail.contains("grant ann manage shop-1"), "{}", refused.detail);
    change_access(&cluster, N1, AccessChange::Grant(grant("ann manage shop-*"))).await;
    let mut created = 0;
    let full = loop {
        match send_as(&cluster, N1, &ann(), create(format!("shop-{created}"))).await {
            Ok(_) => created += 1,
            Err(refusal) => break refusal,
        }
    };
    assert_eq!((created, full.code), (128, ErrorCode::TooManyBuckets));
    send_as(&cluster, N1, &ann(), create("shop-7".into())).await.expect("creation is idempotent");
    send_as(&cluster, N1, &ann(), create("carts".into())).await.expect_err("another name");
    send_as(&cluster, N1, &operator(), create("carts".into()))
        .await
        .expect("other users can still create buckets");
}

/// A revocation that would lock out all operators, or that names a node or a role, is rejected with
/// advice. Only operators can see the list of revocations.
#[tokio::test(start_paused = true)]
async fn dangerous_revocations_are_rejected_with_advice() {
    let cluster = TestCluster::start(3).await;
    let revoke = |subject: &str| {
        change_request(RegistryChange::Access(AccessChange::Revoke(revocation(subject))))
    };
    for (subject, advice) in
        [("boss", "another operator"), ("n1", "atoll cluster leave"), ("@a", "role")]
    {
        let refused = send_as(&cluster, N1, &operator(), revoke(subject)).await.expect_err(subject);
        assert_eq!(refused.code, ErrorCode::BadGrant);
        assert!(refused.detail.contains(advice), "{}", refused.detail);
    }
    cluster.clock(N1).jump(3_600_000);
    send_as(&cluster, N1, &operator(), revoke("eve")).await.expect("no clock is involved");

    for (holder, visible) in [(ann(), 0), (operator(), 1)] {
        let query = Request::Buckets(BucketsQuery::default());
        let Ok(Reply::Buckets(reply)) = send_as(&cluster, N3, &holder, query).await else {
            panic!("all users can list buckets")
        };
        let registry = Registry::decode(&reply.registry, 3).expect("a registry");
        assert_eq!(registry.access().revoked().count(), visible, "{}", holder.name);
    }
}

#[tokio::test(start_paused = true)]
async fn embedded_gateway_may_create_only_the_default_redis_buckets() {
    let cluster = TestCluster::start(3).await;
    let user = CertificateHolder::named("embedded-gateway", Roles::new(&[Role::Client]));
    let gateway = Arc::new(CertificateHolder { host: Some(N1), ..(*user).clone() });
    for (name, is_permitted) in [("redis", true), ("redis-large", true), ("redis-other", false)] {
        let reply = send_as(&cluster, N1, &gateway, create(name.into())).await;
        assert_eq!(reply.is_ok(), is_permitted, "{name}: {reply:?}");
    }
}

/// Regression test: every user received the names and definitions of all buckets.
#[tokio::test(start_paused = true)]
async fn user_without_a_right_cannot_tell_whether_a_bucket_exists() {
    let cluster = cluster_without_grants().await;
    change_access(&cluster, N1, AccessChange::Grant(grant("ann read menu"))).await;
    let salaries = BucketId::new("salaries", "register", 3, 0);
    let by_name = BucketsQuery { name: Some("salaries".into()), ..BucketsQuery::default() };
    let refusals = async || {
        let mut refusals = Vec::new();
        for request in [
            get("k"),
            Request::Buckets(by_name.clone()),
            change_request(RegistryChange::Drop(salaries)),
            create("salaries".into()),
        ] {
            let reply = send_as_in(&cluster, salaries, N3, &ann(), request).await;
            refusals.push(reply.expect_err("ann has no right"));
        }
        refusals
    };
    let before = refusals().await;
    assert!(before.iter().all(|refusal| refusal.code == ErrorCode::NotPermitted), "{before:?}");
    for name in ["salaries", "menu"] {
        send_as(&cluster, N1, &operator(), create(name.into())).await.expect("a new bucket");
    }
    assert_eq!(refusals().await, before);

    let set = Properties { ttl_ms: Some(1000), ..Properties::default() };
    let update = atoll_wire::bucket::PropertyUpdate { set, ..Default::default() };
    let alteration = change_request(RegistryChange::Alter(cluster.bucket(), update));
    send_as(&cluster, N1, &operator(), alteration).await.expect("a valid alteration");
    for (holder, sees_all) in [(ann(), false), (operator(), true)] {
        let query = Request::Buckets(BucketsQuery::default());
        let Ok(Reply::Buckets(reply)) = send_as(&cluster, N3, &holder, query).await else {
            panic!("all users can list buckets")
        };
        let registry = Registry::decode(&reply.registry, 3).expect("a registry");
        let (_, default) = registry.resolve("default").expect("every registry has it");
        assert!(registry.resolve("menu").is_ok());
        assert_eq!(registry.entry(salaries).is_some(), sees_all);
        assert_eq!(default.definition.properties.ttl_ms.is_some(), sees_all);
        assert_eq!(reply.hides_default, !sees_all);
    }
}
