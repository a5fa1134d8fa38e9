//! What users may do: grants hold on every node, a refusal says which one is missing and nothing else, and nobody shuts out
//! everybody.

use std::{sync::Arc, time::Duration};

use atoll_antientropy::{Actor, Event, Hybrid, SESSIONS_FREE, Stamp, State};
use atoll_ring::NodeId;
use atoll_transport::{Answer, Caller, Handler as _, Holder};
use atoll_wire::{
    AccessChange, Ask, BucketChange, BucketId, BucketsQuery, Change, Envelope, ErrorCode, Explain,
    Failure, Get, Grant, Granted, List, Many, One, Replicate, Reply, Request, Revocation,
    RevocationId, Role, Roles, Write,
    bucket::{Creation, Kind, Properties, Registry},
};
use bytes::Bytes;

use crate::{
    bucket::{Bucket, counted},
    cluster::{Cluster, DEFAULT, blind, w},
};

const N1: NodeId = NodeId(1);
const N3: NodeId = NodeId(3);

pub fn ann() -> Arc<Holder> {
    Holder::named("ann", Roles::of(&[Role::Client]))
}

pub fn operator() -> Arc<Holder> {
    Holder::named("boss", Roles::of(&[Role::Client, Role::Operator]))
}

/// What a node answers to somebody with this certificate.
pub async fn ask(
    cluster: &Cluster,
    via: NodeId,
    who: &Arc<Holder>,
    request: Request,
) -> Result<Reply, Failure> {
    ask_in(cluster, cluster.bucket(), via, who, request).await
}

pub async fn ask_in(
    cluster: &Cluster,
    bucket: BucketId,
    via: NodeId,
    who: &Arc<Holder>,
    request: Request,
) -> Result<Reply, Failure> {
    let node = cluster.node(via).clone();
    let epoch = node.view().epoch();
    let role = Role::ALL.into_iter().rfind(|role| who.roles.contains(*role)).expect("one at least");
    let envelope = Envelope { epoch, left_ms: 1000, operation: 1, bucket, trace: false, role };
    let member = who.name.parse().ok().filter(|_| role == Role::Node);
    let caller = Caller { holder: who.clone(), node: member, address: None };
    let reply = match node.handle(caller, envelope, request) {
        Answer::Now(reply) => reply,
        Answer::Later(reply) => reply.await,
    };
    match reply {
        Reply::Failed(failure) => Err(*failure),
        reply => Ok(reply),
    }
}

pub fn changing(change: Change) -> Request {
    Request::BucketChange(BucketChange { change, asked_ms: 0, registry: Bytes::new() })
}

pub fn grant(text: &str) -> Grant {
    let words: Vec<&str> = text.split(' ').collect();
    let right = atoll_wire::Right::ALL.into_iter().find(|right| right.word() == words[1]);
    let what = Granted::Right(right.expect("a right"), words[2].parse().expect("a pattern"));
    Grant { to: words[0].parse().expect("a principal"), what }
}

pub fn revocation(whose: &str) -> Revocation {
    let certificates = whose.parse().expect("a name or a serial number");
    Revocation { certificates, id: RevocationId(7), only_if_known: false }
}

pub async fn change_access(cluster: &Cluster, via: NodeId, change: AccessChange) {
    let request = changing(Change::Access(change));
    ask(cluster, via, &operator(), request).await.expect("an operator may");
}

/// Three nodes, a key, and users who may do nothing that was not granted.
pub async fn closed() -> Cluster {
    let cluster = Cluster::start(3).await;
    cluster.put(N1, "k", "v", &blind(), &w(3)).await.expect("up");
    change_access(&cluster, N1, AccessChange::Ungrant(grant("@everybody write *"))).await;
    cluster
}

pub fn get(key: &str) -> Request {
    Request::Get(get_of(key))
}

pub fn get_of(key: &str) -> Get {
    let key = Bytes::copy_from_slice(key.as_bytes());
    Get { key, session: None, quorum: DEFAULT.quorum(), repair: DEFAULT.repair, newer_than: None }
}

pub fn write_of(key: &str) -> atoll_wire::Write {
    let put = atoll_antientropy::Operation::Put { value: "new".into(), expires_ms: None };
    atoll_wire::Write::new(Bytes::copy_from_slice(key.as_bytes()), DEFAULT.quorum(), &put)
}

/// A user could read and delete what everybody had written. Now each way to a key asks for its grant, wherever it was given; the
/// refusal names it, and is the same for a key that is not there.
#[tokio::test(start_paused = true)]
async fn a_user_may_do_what_was_granted() {
    let cluster = closed().await;
    let refused = ask(&cluster, N3, &ann(), get("k")).await.expect_err("nothing was granted");
    assert_eq!(refused.code, ErrorCode::NotPermitted);
    assert!(refused.detail.contains("atoll cluster grant ann read default"), "{}", refused.detail);
    let missing = ask(&cluster, N3, &ann(), get("nobody")).await.expect_err("nothing was granted");
    assert_eq!(missing, refused);

    change_access(&cluster, N1, AccessChange::Grant(grant("ann read default"))).await;
    let (quorum, key) = (DEFAULT.quorum(), Bytes::from_static(b"k"));
    let list = List { prefix: Bytes::new(), page: Bytes::new(), limit: 9, quorum };
    for request in [get("k"), Request::List(list), Request::Explain(Explain { key, quorum })] {
        ask(&cluster, N3, &ann(), request).await.expect("ann may read");
    }
    let write = ask(&cluster, N3, &ann(), Request::Write(write_of("k"))).await;
    assert!(write.expect_err("only read").detail.contains("ann may not write"));
    let both = [Ask::Get(get_of("k")), Ask::Write(write_of("k"))];
    let both = both.map(|ask| One { operation: 7, ask });
    let Ok(Reply::Many(replies)) = ask(&cluster, N3, &ann(), Request::Many(Many::of(&both))).await
    else {
        panic!("each has its own answer")
    };
    let replies = replies.read().expect("as they were written");
    assert!(matches!(&replies[..], [Reply::Found(_), Reply::Failed(refusal)]
        if refusal.code == ErrorCode::NotPermitted));

    change_access(&cluster, N3, AccessChange::Ungrant(grant("ann read default"))).await;
    ask(&cluster, N1, &ann(), get("k")).await.expect_err("it was taken away");
    let found = cluster.get(N1, "k", &DEFAULT).await.expect("up");
    assert_eq!(crate::cluster::values(&found), ["v"]);
}

/// One user closed a counter to all others with 10,000 sessions in 70 s. Now the last ones are shared out, also among those whose
/// requests other nodes hand on; and only nodes are believed when they say whose those are.
#[tokio::test(start_paused = true)]
async fn nobody_uses_up_all_sessions_of_a_counter() {
    let cluster = Cluster::start(3).await;
    let bucket = Bucket::create(&cluster, Kind::Counter).await;
    let many =
        (0..SESSIONS_FREE as u128).fold(State::unknown(Kind::Counter), |mut all, session| {
            let event = Event::alone(Actor::new(77, 0), session as u64 + 1);
            let stamp = Stamp { event, at: Hybrid::default(), wall_ms: 0, operation: 0 };
            all.join(all.change(&counted(session, 1, 1), None, &stamp).expect("there is room"));
            all
        });
    let (key, state) = (Bytes::from_static(b"visits"), Bytes::from(many.encode()));
    let node = Holder::named("n2", Roles::of(&[Role::Node]));
    let seeded = Replicate::durably(key.clone(), state);
    let seeded = ask_in(&cluster, bucket.id, N1, &node, Request::Replicate(seeded)).await;
    assert!(matches!(seeded, Ok(Reply::Replicated(_))));

    let count = async |who: &Arc<Holder>, user: &Arc<Holder>, session: u128| {
        let write = Write::new(key.clone(), w(1).quorum(), &counted(session, 1, 1));
        let write = Request::Write(Write { user: user.id, ..write });
        ask_in(&cluster, bucket.id, N1, who, write).await.map_err(|refusal| refusal.code)
    };
    let (ann, bob) = (ann(), Holder::named("bob", Roles::of(&[Role::Client])));
    let mut begun = 0;
    while count(&ann, &ann, 1 << 64 | begun).await.is_ok() {
        begun += 1;
        assert!(begun < SESSIONS_FREE as u128 / 3, "there are three owners");
    }
    let too_many = Err(ErrorCode::TooManySessions);
    assert_eq!(count(&ann, &bob, 1 << 65).await, too_many, "a user is who the certificate says");
    assert_eq!(count(&node, &ann, 1 << 65).await, too_many);
    assert!(count(&ann, &ann, 1 << 64).await.is_ok(), "what has begun goes on");
    assert!(count(&node, &bob, 1 << 66).await.is_ok() && count(&bob, &bob, 1 << 67).await.is_ok());
}

/// No quorum is needed to shut somebody out. Who was away hears of it within seconds, and nobody forgets it.
#[tokio::test(start_paused = true)]
async fn a_node_that_was_away_hears_of_it() {
    let mut cluster = Cluster::start(3).await;
    cluster.isolate(N3);
    tokio::time::sleep(Duration::from_secs(10)).await;
    change_access(&cluster, N3, AccessChange::Ungrant(grant("@everybody write *"))).await;
    ask(&cluster, N3, &ann(), get("k")).await.expect_err("it knows");
    ask(&cluster, N1, &ann(), get("k")).await.expect("it does not know yet");
    cluster.rejoin(N3);
    tokio::time::sleep(Duration::from_secs(5)).await;
    ask(&cluster, N1, &ann(), get("k")).await.expect_err("it has heard");
    cluster.crash_all(&[N1, NodeId(2), N3]);
    cluster.boot_all(&[N1, NodeId(2), N3]).await;
    cluster.settle().await;
    ask(&cluster, N1, &ann(), get("k")).await.expect_err("it is on the disk");
}

/// One user made 1,022 buckets in six seconds, after which nobody could ever make another one. Now it takes a grant, and
/// each has a share.
#[tokio::test(start_paused = true)]
async fn nobody_but_an_operator_uses_up_all_buckets() {
    let cluster = Cluster::start(3).await;
    let create = |name: String| {
        let (kind, properties) = (Kind::Register, Properties::default());
        changing(Change::Create(Creation { name, kind, n: None, properties }))
    };
    let refused = ask(&cluster, N1, &ann(), create("shop-1".into())).await.expect_err("no grant");
    assert!(refused.detail.contains("grant ann manage shop-1"), "{}", refused.detail);
    change_access(&cluster, N1, AccessChange::Grant(grant("ann manage shop-*"))).await;
    let mut made = 0;
    let full = loop {
        match ask(&cluster, N1, &ann(), create(format!("shop-{made}"))).await {
            Ok(_) => made += 1,
            Err(refusal) => break refusal,
        }
    };
    assert_eq!((made, full.code), (128, ErrorCode::TooManyBuckets));
    ask(&cluster, N1, &ann(), create("shop-7".into())).await.expect("it is there as wanted");
    ask(&cluster, N1, &ann(), create("carts".into())).await.expect_err("another name");
    ask(&cluster, N1, &operator(), create("carts".into())).await.expect("there is room for others");
}

/// What would leave nobody to manage the cluster, or means something else, is refused with the way out; and who may do what
/// is not everybody's business.
#[tokio::test(start_paused = true)]
async fn nobody_is_shut_out_by_mistake() {
    let cluster = Cluster::start(3).await;
    let revoke = |whose: &str| changing(Change::Access(AccessChange::Revoke(revocation(whose))));
    for (whose, word) in
        [("boss", "another operator"), ("n1", "atoll cluster leave"), ("@a", "role")]
    {
        let refused = ask(&cluster, N1, &operator(), revoke(whose)).await.expect_err(whose);
        assert_eq!(refused.code, ErrorCode::BadGrant);
        assert!(refused.detail.contains(word), "{}", refused.detail);
    }
    cluster.clock(N1).jump(3_600_000);
    ask(&cluster, N1, &operator(), revoke("eve")).await.expect("no clock is involved");

    for (who, sees) in [(ann(), 0), (operator(), 1)] {
        let query = Request::Buckets(BucketsQuery { have: 0 });
        let Ok(Reply::Buckets(known)) = ask(&cluster, N3, &who, query).await else {
            panic!("everybody sees buckets")
        };
        let registry = Registry::decode(&known.registry, 3).expect("a registry");
        assert_eq!(registry.access().revoked().count(), sees, "{}", who.name);
    }
}
