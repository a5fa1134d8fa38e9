//! API tokens as replicated state: who may change them, and which nodes report on them.

use std::sync::Arc;

use atoll_ring::NodeId;
use atoll_transport::CertificateHolder;
use atoll_wire::{
    BucketChangeReply, BucketPattern, BucketsQuery, ErrorCode, Failure, RegistryChange, Reply,
    Request, Right, Role, Roles, TokenChange, TokenHash, TokenSpec, bucket::Registry,
};

use crate::{
    cluster::TestCluster,
    permissions::{ann, change_request, operator, send_as},
};

const N1: NodeId = NodeId(1);
const N3: NodeId = NodeId(3);

fn bob() -> Arc<CertificateHolder> {
    CertificateHolder::named("bob", Roles::new(&[Role::Client]))
}

fn create() -> TokenChange {
    let (name, buckets, options) = ("shop".into(), vec![BucketPattern::all()], String::new());
    let spec =
        TokenSpec { name, allow: Right::Write, buckets, until_ms: None, options, is_link: false };
    TokenChange::Create(TokenHash::of("secret"), spec)
}

fn revoke() -> TokenChange {
    TokenChange::Revoke(TokenHash::of("secret"))
}

async fn change(
    cluster: &TestCluster,
    via: NodeId,
    holder: &Arc<CertificateHolder>,
    change: TokenChange,
) -> Result<BucketChangeReply, Failure> {
    match send_as(cluster, via, holder, change_request(RegistryChange::Token(change))).await? {
        Reply::BucketChanged(reply) => Ok(reply),
        other => panic!("{other:?}"),
    }
}

/// Looks the token up as a gateway with another user's certificate does.
async fn is_valid(cluster: &TestCluster, via: NodeId) -> Result<bool, ErrorCode> {
    let query =
        BucketsQuery { known_digest: 0, tokens: Some(vec![TokenHash::of("secret")]), name: None };
    let reply = send_as(cluster, via, &bob(), Request::Buckets(query)).await;
    let Reply::Buckets(reply) = reply.map_err(|failure| failure.code)? else {
        panic!("no registry")
    };
    let registry = Registry::decode(&reply.registry, 3).expect("a valid registry");
    Ok(registry.access().tokens().values().any(|token| registry.access().is_token_valid(token, 0)))
}

#[tokio::test(start_paused = true)]
async fn revocation_names_the_node_that_missed_it_and_reaches_it_later() {
    let cluster = TestCluster::start(3).await;
    let created = change(&cluster, N1, &ann(), create()).await.expect("any user may create one");
    assert_eq!((created.acknowledged, is_valid(&cluster, N3).await), (vec![1, 2, 3], Ok(true)));
    let refused = change(&cluster, N1, &bob(), revoke()).await.expect_err("it belongs to ann");
    assert_eq!(refused.code, ErrorCode::BadGrant);

    cluster.isolate(N3);
    let revoked = change(&cluster, N1, &operator(), revoke()).await.expect("no quorum is needed");
    assert_eq!((revoked.acknowledged, revoked.missing), (vec![1, 2], vec![3]));
    change(&cluster, N3, &ann(), create()).await.expect("a repetition succeeds");
    cluster.rejoin(N3);
    cluster.settle().await;
    for node in [N1, N3] {
        assert_eq!(is_valid(&cluster, node).await, Ok(false));
    }
}

#[tokio::test(start_paused = true)]
async fn wiped_node_reports_no_tokens_until_it_has_contacted_a_peer() {
    let mut cluster = TestCluster::start(3).await;
    change(&cluster, N1, &ann(), create()).await.expect("any user may create one");
    cluster.crash(N3);
    cluster.wipe(N3);
    cluster.isolate(N3);
    cluster.boot(N3).await;
    assert_eq!(is_valid(&cluster, N3).await, Err(ErrorCode::Starting));
    cluster.rejoin(N3);
    cluster.settle().await;
    assert_eq!(is_valid(&cluster, N3).await, Ok(true));
}
