//! The first secondary index raises the protocol version that every member must support.

use atoll_antientropy::Kind;
use atoll_node::storage::{Keyspace, rows};
use atoll_ring::NodeId;
use atoll_transport::{Caller, CertificateHolder, Handler as _, HandlerReply};
use atoll_wire::{
    BucketsQuery, BucketsReply, Envelope, ErrorCode, Feature, Reply, Request, Role, Roles,
    bucket::Registry,
};

use super::fixture::{Fixture, INDEX, N1, N2, N3, RANKS, start};

const NEW: u16 = Feature::SECONDARY_INDEXES.protocol;
const OLD: u16 = NEW - 1;

/// Asks a node for its buckets, as an operator or as n1, with this protocol version.
async fn buckets(
    test: &Fixture,
    via: NodeId,
    role: Role,
    protocol: u16,
) -> Result<BucketsReply, ErrorCode> {
    let envelope = Envelope {
        epoch: test.cluster.view.epoch(),
        remaining_ms: 1000,
        operation: 1,
        bucket: test.bucket,
        trace: false,
        role,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    };
    let holder = CertificateHolder::named("caller", Roles::new(&[role]));
    let caller =
        Caller { holder, node: (role == Role::Node).then_some(N1), address: None, protocol };
    let request = Request::Buckets(BucketsQuery::default());
    let reply = match test.cluster.node(via).clone().handle(caller, envelope, request) {
        HandlerReply::Ready(reply) => reply,
        HandlerReply::Deferred(reply) => reply.await,
    };
    match reply {
        Reply::Buckets(reply) => Ok(reply),
        Reply::Failed(failure) => Err(failure.code),
        other => panic!("unexpected reply to a query of the buckets: {other:?}"),
    }
}

async fn min_protocol(test: &Fixture, node: NodeId) -> u16 {
    let reply = buckets(test, node, Role::Node, NEW).await.expect("the node serves");
    Registry::decode(&reply.registry, 3).expect("a valid registry").min_protocol()
}

#[tokio::test(start_paused = true)]
async fn first_index_is_added_while_a_member_is_down() {
    let mut test = start(3, 3, Kind::Lww).await;
    test.put_ranks().await;
    test.cluster.crash(N3);
    test.add_index("").await;
    assert_eq!(test.find_all(N1, 2).await.unwrap(), RANKS);
    test.cluster.boot(N3).await;
    test.cluster.settle().await;
    assert_eq!(test.find_all(N3, 3).await.unwrap(), RANKS);
}

#[tokio::test(start_paused = true)]
async fn minimum_protocol_spreads_and_outlasts_the_index_a_restart_and_a_lost_disk() {
    let mut test = start(3, 3, Kind::Lww).await;
    test.add_index("").await;
    test.alter_index(INDEX, None).await.unwrap();
    let all = test.cluster.up();
    test.cluster.crash_all(&all);
    // No other node can supply the minimum.
    test.cluster.boot(N2).await;
    assert_eq!(min_protocol(&test, N2).await, NEW);
    test.cluster.wipe(N3);
    test.cluster.boot_all(&[N1, N3]).await;
    test.cluster.settle().await;
    assert_eq!(min_protocol(&test, N3).await, NEW);
}

/// The first index excludes older nodes.
#[tokio::test(start_paused = true)]
async fn older_node_is_refused_once_an_index_exists() {
    let test = start(3, 3, Kind::Lww).await;
    buckets(&test, N2, Role::Node, OLD).await.expect("no feature excludes the node yet");
    test.add_index("").await;
    assert_eq!(buckets(&test, N2, Role::Node, OLD).await, Err(ErrorCode::Starting));
}

/// The restore of 0.1.0 keeps the definitions, but omits the metadata rows that it does not know.
#[tokio::test(start_paused = true)]
async fn minimum_protocol_is_recovered_from_the_definitions() {
    let mut test = start(3, 3, Kind::Lww).await;
    test.add_index("").await;
    let all = test.cluster.up();
    test.cluster.crash_all(&all);
    let mut backup = test.cluster.backup(N2);
    backup.retain(|write| write.row != rows::MIN_PROTOCOL);
    test.cluster.restore(N2, &backup);
    test.cluster.boot(N2).await;
    assert_eq!(min_protocol(&test, N2).await, NEW);
    assert!(test.cluster.store(N2).get(Keyspace::Meta, rows::MIN_PROTOCOL).unwrap().is_some());
}
