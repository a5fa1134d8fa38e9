//! Transactions across buckets on virtual time.
//!
//! A scenario that is passed to [`check`] returns true if its clients received correct results. It
//! must do so for the unmodified node, and must not with the mutation.

use std::{cell::Cell, time::Duration};

use atoll_client::{ChangeCondition, ErrorCode, Kind, Options, Row, WriteEffect};
use atoll_node::{
    mutation::Mutation,
    storage::{DiskCapacity, Keyspace},
};
use atoll_node_backup::{
    bucket::{BackupBucket, BackupBucketError, BackupEntry},
    set::BackupSet,
    verify::{FileSelection, RecordSelection, verify},
};
use atoll_node_tests::{lossy::drop_requests, mutations::check};
use atoll_paxos::TransactionPhase;
use atoll_ring::{DatacenterSet, NodeId};
use atoll_transport::{Caller, CertificateHolder, Handler as _, HandlerReply};
use atoll_wire::{
    AccessChange, BucketId, BucketsQuery, Envelope, GetRequest, Grant, KeyRequest, ManyItem,
    ManyRequest, MessageKind, Privilege, Reply, Request, Right, Role, Roles,
    bucket::{BucketSpec, Registry, decisions},
    limits::{BUCKETS_MAX, DECISION_BUCKETS_MAX},
};
use bytes::Bytes;
use tokio::time::{sleep, timeout};

use self::fixture::{Attempt, Shop, in_bucket, is_finish};
use crate::cluster::TestCluster;

mod fixture;
mod large;
mod operation_ids;
mod snapshots;

const N1: NodeId = NodeId(1);
const US_BUCKETS: [&str; 2] = ["orders@us", "stock@us"];

/// Transactions across buckets survive drops, a lost datacenter and restores.
#[test]
fn committed_transaction_survives_the_drop_of_its_first_bucket() {
    check(Mutation::AnchorInUserBucket, async || {
        let shop = Shop::start(3, &["orders", "stock"]).await;
        let attempt = shop.commit_unfinished(&["orders", "stock"]).await;
        shop.drop_bucket("orders").await;
        shop.has_increment(&attempt, 1).await
    });
}

/// Transactions across buckets survive drops, a lost datacenter and restores.
#[test]
fn committed_transaction_survives_the_loss_of_the_datacenter_of_a_pinned_bucket() {
    check(Mutation::DecideInNarrowestPin, async || {
        let mut shop = Shop::start_datacenters(&["orders@us", "stock"]).await;
        let attempt = shop.commit_unfinished(&["orders", "stock"]).await;
        shop.drop_bucket("orders").await;
        shop.cluster.lose_datacenter("us").await;
        shop.has_increment(&attempt, 1).await
    });
}

/// `eu` receives no record of the anchor, and no finishing step for `stock`.
#[test]
fn pinned_buckets_agree_after_the_loss_of_a_datacenter_with_most_owners_of_the_anchor() {
    fn is_lost(request: &Request) -> bool {
        match request {
            Request::Replicate(it) => it.key.windows(10).any(|name| name == b"decisions/"),
            Request::StrongWrite(it) => is_finish(request) && it.write.key.ends_with(b"stock"),
            _ => false,
        }
    }
    check(Mutation::CommitWithoutWitness, async || {
        let mut shop =
            Shop::start_with_majority_in_us(&["orders@us", "stock@eu", "users@eu"]).await;
        let (eu, us) = (shop.cluster.nodes_in("eu"), shop.cluster.nodes_in("us"));
        let attempt = shop.plan_at(us[0], &["orders", "stock", "users"]).await;
        drop_requests(&shop.cluster, &eu, is_lost);
        let outcome = shop.send(us[0], &attempt, false).await;
        assert!(outcome.as_ref().err().is_none_or(|it| it.effect == WriteEffect::Unknown));
        // A reader in `eu` would copy the anchor's record there.
        let in_us = Attempt { proposers: [us[0]; 2], ..attempt.clone() };
        let was_visible = shop.has_increment(&in_us, 1).await;
        shop.drop_bucket("orders").await;
        shop.cluster.crash_all(&us);
        shop.drop_requests(|_| false);
        shop.cluster.lose_datacenter("us").await;
        let stock = shop.has_increment(&attempt, 1).await;
        stock == shop.has_increment(&attempt, 2).await
            && (stock || !(outcome.is_ok() || was_visible))
    });
}

#[tokio::test(start_paused = true)]
async fn acknowledged_transaction_survives_the_loss_of_most_owners_of_its_anchor() {
    let mut shop = Shop::start_with_majority_in_us(&["orders@us", "stock@eu"]).await;
    let proposer = shop.cluster.nodes_in("us")[0];
    let attempt = shop.plan_at(proposer, &["orders", "stock"]).await;
    shop.drop_requests(is_finish);
    shop.send(proposer, &attempt, false).await.expect("all nodes are up");
    shop.drop_bucket("orders").await;
    shop.cluster.lose_datacenter("us").await;
    assert!(shop.has_increment(&attempt, 1).await);
}

#[tokio::test(start_paused = true)]
async fn unpinned_buckets_need_only_the_datacenter_with_most_of_their_owners() {
    let shop = Shop::start_with_majority_in_us(&["orders", "stock"]).await;
    let proposer = shop.cluster.nodes_in("us")[0];
    let attempt = shop.plan_at(proposer, &["orders", "stock"]).await;
    shop.cluster.cut_off("eu");
    shop.cluster.settle().await;
    shop.send(proposer, &attempt, false).await.expect("us is a majority of all keys");
}

/// No node has received the first attempt.
#[tokio::test(start_paused = true)]
async fn retry_learns_its_outcome_if_an_alteration_preceded_the_first_use_of_its_anchor() {
    let (mut shop, buckets) = (Shop::start_datacenters(&US_BUCKETS).await, ["orders", "stock"]);
    let attempt = shop.plan(&buckets).await;
    shop.cluster.apply_change(shop.pin(&buckets, &[]).await).await;
    let failure = shop.send(N1, &attempt, true).await.expect_err("the anchor is outgrown");
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::TransactionAborted, WriteEffect::NotApplied)
    );
}

/// Transactions across buckets survive alterations.
///
/// The finishing steps are lost until the anchor's proposer has given up.
#[test]
fn committed_transaction_survives_the_loss_of_a_datacenter_that_its_buckets_have_outgrown() {
    check(Mutation::AlterKeepsIntents, async || {
        let (mut shop, buckets) = (Shop::start_datacenters(&US_BUCKETS).await, ["orders", "stock"]);
        let attempt = shop.commit_unfinished(&buckets).await;
        sleep(Duration::from_secs(10)).await;
        shop.drop_requests(|_| false);
        shop.cluster.apply_change(shop.pin(&buckets, &[]).await).await;
        shop.cluster.lose_datacenter("us").await;
        shop.has_increment(&attempt, 0).await && shop.has_increment(&attempt, 1).await
    });
}

/// The retry of an attempt from before the alteration keeps its decision bucket.
#[test]
fn retry_does_not_commit_in_a_decision_bucket_that_its_buckets_have_outgrown() {
    check(Mutation::PrepareIgnoresPin, async || {
        let (mut shop, buckets) = (Shop::start_datacenters(&US_BUCKETS).await, ["orders", "stock"]);
        let attempt = shop.plan(&buckets).await;
        shop.reuse_anchor(&attempt, "orders", 1).await;
        shop.cluster.apply_change(shop.pin(&buckets, &[]).await).await;
        shop.drop_requests(is_finish);
        let outcome = shop.send(attempt.proposers[0], &attempt, true).await;
        assert!(outcome.as_ref().err().is_none_or(|it| it.code == ErrorCode::TransactionAborted));
        shop.cluster.settle().await;
        shop.cluster.lose_datacenter("us").await;
        shop.drop_requests(|_| false);
        let is_visible = shop.has_increment(&attempt, 1).await;
        // An intent whose decision bucket is gone must not block its key.
        let written = shop.client.put(&attempt.parts[1].key, "2", None, &in_bucket("stock")).await;
        written.expect("the key is not locked");
        is_visible == outcome.is_ok()
    });
}

/// Transactions across buckets survive alterations.
#[tokio::test(start_paused = true)]
async fn no_transfer_fails_while_the_buckets_move_to_another_datacenter() {
    let mut shop = Shop::start_datacenters(&US_BUCKETS).await;
    let steps = [("orders", &[][..]), ("stock", &[]), ("orders", &["eu"]), ("stock", &["eu"])];
    let (client, mut count) = (shop.connect(2).await, 0);
    for (bucket, datacenters) in steps {
        let (change, is_finished) = (shop.pin(&[bucket], datacenters).await, Cell::new(false));
        let alteration = async {
            shop.cluster.apply_change(change).await;
            is_finished.set(true);
        };
        let transfers = async {
            let options = Options { timeout: Some(Duration::from_secs(5)), ..in_bucket("orders") };
            while !is_finished.get() {
                let transfer = client.transaction().add(b"a", 1).add(b"b", 1).in_bucket("stock");
                transfer.commit(&options).await.expect("no fault is injected");
                count += 1;
            }
        };
        tokio::join!(alteration, transfers);
    }
    shop.cluster.remove_datacenter("us").await;
    let values = shop.snapshot(&[("orders", "a".into()), ("stock", "b".into())]).await;
    assert!(count > 4 && values == [count.to_string(), count.to_string()], "{count}: {values:?}");
}

/// The first coordinator crashes after it has locked the keys.
#[test]
fn retry_commits_at_the_anchor_that_the_intents_name() {
    check(Mutation::RetryWithNewAnchor, async || {
        let mut shop = Shop::start(3, &["orders", "stock"]).await;
        let attempt = shop.plan(&["orders", "stock"]).await;
        let [anchor, last_key] = attempt.proposers;
        let first = shop.cluster.up().into_iter().find(|node| ![anchor, last_key].contains(node));
        let first = first.expect("there are three nodes");
        shop.drop_requests(|request| {
            matches!(request, Request::StrongWrite(it) if matches!(it.phase, TransactionPhase::Commit { .. }))
        });
        let sent = timeout(Duration::from_millis(50), shop.send(first, &attempt, false)).await;
        sent.expect_err("the commit is lost");
        shop.cluster.crash(first);
        shop.drop_requests(is_finish);
        shop.send(anchor, &attempt, true).await.expect("two nodes are up");
        shop.has_increment(&attempt, 0).await && shop.has_increment(&attempt, 1).await
    });
}

#[test]
fn anchor_retains_a_commit_for_a_bucket_that_it_does_not_know() {
    check(Mutation::FinishSkipsUnknown, async || {
        let shop = Shop::start(3, &["orders"]).await;
        let ignorant = NodeId(3);
        shop.cluster.network.block_requests(MessageKind::Buckets, [ignorant].into());
        let is_push = |request: &Request| matches!(request, Request::BucketChange(_));
        atoll_node_tests::lossy::drop_requests(&shop.cluster, &[ignorant], is_push);
        shop.create("stock").await;
        shop.drop_requests(|it| matches!(it, Request::Buckets(_) | Request::BucketChange(_)));
        shop.cluster.settle().await;
        let attempt = shop.plan_at(ignorant, &["orders", "stock"]).await;
        shop.send(attempt.proposers[1], &attempt, false).await.expect("two owners know it");
        sleep(Duration::from_secs(5)).await;
        shop.reuse_anchor(&attempt, "orders", atoll_paxos::DedupLimits::IN_RECORD + 5).await;
        shop.has_increment(&attempt, 1).await
    });
}

#[test]
fn anchor_drops_a_commit_record_that_names_a_dropped_bucket() {
    check(Mutation::FinishWaitsForDropped, async || {
        let shop = Shop::start(3, &["orders", "stock"]).await;
        let attempt = shop.commit_unfinished(&["orders", "stock"]).await;
        shop.drop_bucket("stock").await;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(shop.commit_records(&attempt), 1);
        shop.drop_requests(|_| false);
        shop.reuse_anchor(&attempt, "orders", 1).await;
        sleep(Duration::from_secs(40)).await;
        shop.commit_records(&attempt) == 0
    });
}

/// A transaction stores no key outside its pin.
#[test]
fn keys_of_a_pinned_bucket_are_not_stored_in_other_datacenters() {
    check(Mutation::CommitNamesPinnedKeys, async || {
        let shop = Shop::start_datacenters(&["users@eu", "stock"]).await;
        let attempt = shop.commit_unfinished(&["users", "stock"]).await;
        shop.cluster.settle().await;
        let key = &attempt.parts[0].key;
        let stores_key = |datacenter| {
            let nodes = shop.cluster.nodes_in(datacenter).into_iter();
            let mut rows = nodes.flat_map(|node| shop.cluster.backup(node));
            rows.any(|write| {
                let bytes = [write.row, write.value.unwrap_or_default()].concat();
                bytes.windows(key.len()).any(|window| window == key)
            })
        };
        assert!(stores_key("eu") && shop.has_increment(&attempt, 0).await);
        !stores_key("us")
    });
}

#[test]
fn key_list_passes_the_commit_on_to_its_keys() {
    check(Mutation::FinishOnlyKeyList, async || {
        let shop = Shop::start_datacenters(&["users@eu", "stock"]).await;
        let attempt = shop.plan(&["users", "stock"]).await;
        shop.send(N1, &attempt, false).await.expect("all nodes are up");
        sleep(Duration::from_secs(1)).await;
        shop.reuse_anchor(&attempt, "stock", atoll_paxos::DedupLimits::IN_RECORD + 5).await;
        shop.has_increment(&attempt, 0).await
    });
}

#[tokio::test(start_paused = true)]
async fn key_list_is_hidden_and_collected() {
    let mut shop = Shop::start_datacenters(&["users@eu", "stock"]).await;
    shop.cluster.gc_period = Some(atoll_node::GC_PERIOD);
    let nodes = shop.cluster.up();
    shop.cluster.crash_all(&nodes);
    shop.cluster.boot_all(&nodes).await;
    shop.cluster.settle().await;
    let attempt = shop.plan(&["users", "stock"]).await;
    shop.send(N1, &attempt, false).await.expect("all nodes are up");
    let has_list = || {
        let mut rows = nodes.iter().flat_map(|node| shop.cluster.backup(*node));
        let is_list = |row: &[u8]| row.windows(13).any(|name| name == b"transactions/");
        rows.any(|write| write.space == Keyspace::Data && is_list(&write.row))
    };
    assert!(has_list());
    assert_eq!(shop.restored(&[], "users").await, [(attempt.parts[0].key.clone(), "1".into())]);
    sleep(Duration::from_secs(120)).await;
    assert!(!has_list());
}

fn grant(right: Right, bucket: &str) -> Grant {
    let privilege = Privilege::Right(right, bucket.parse().expect("a pattern"));
    Grant { grantee: "ann".parse().expect("a user"), privilege }
}

/// Starts a cluster in which `ann` may write `orders` and has this right to `stock`.
async fn shop_with_grants(stock: Right) -> Shop {
    let shop = Shop::start(3, &["orders", "stock"]).await;
    let everybody = "@everybody".parse().expect("a role");
    let default = Grant { grantee: everybody, ..grant(Right::Write, "*") };
    let granted = [grant(Right::Write, "orders"), grant(stock, "stock")].map(AccessChange::Grant);
    for change in granted.into_iter().chain([AccessChange::Ungrant(default)]) {
        shop.client.change_access(change, &Options::default()).await.expect("all nodes are up");
    }
    shop
}

/// Sends a request as the user `ann`.
async fn send_as_ann(shop: &Shop, via: NodeId, attempt: &Attempt, request: Request) -> Reply {
    let holder = CertificateHolder::named("ann", Roles::new(&[Role::Client]));
    let envelope = Envelope {
        epoch: shop.cluster.view.epoch(),
        remaining_ms: 3000,
        operation: attempt.operation,
        bucket: attempt.decisions,
        trace: false,
        role: Role::Client,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    };
    let caller = Caller { holder, node: None, address: None, protocol: atoll_wire::PROTOCOL };
    match shop.cluster.node(via).clone().handle(caller, envelope, request) {
        HandlerReply::Ready(reply) => reply,
        HandlerReply::Deferred(reply) => reply.await,
    }
}

/// A transaction needs a grant on each bucket.
#[test]
fn entry_that_only_checks_needs_the_right_to_write_its_bucket() {
    check(Mutation::CheckFirstBucketOnly, async || {
        let shop = shop_with_grants(Right::Read).await;
        let mut attempt = shop.plan(&["orders", "stock"]).await;
        attempt.parts[1].operation = Bytes::new();
        let Reply::Failed(refusal) = send_as_ann(&shop, N1, &attempt, attempt.request(false)).await
        else {
            return false;
        };
        let expected = (ErrorCode::NotPermitted, WriteEffect::NotApplied, Some(1));
        assert_eq!((refusal.code, refusal.effect, refusal.entry), expected);
        !shop.has_increment(&attempt, 0).await
    });
}

#[test]
fn waiting_transaction_fails_when_the_grant_of_its_second_bucket_is_removed() {
    check(Mutation::CheckFirstBucketOnly, async || {
        let shop = shop_with_grants(Right::Write).await;
        let attempt = shop.plan(&["orders", "stock"]).await;
        shop.drop_requests(|request| matches!(request, Request::StrongWrite(_)));
        let removal = async {
            sleep(Duration::from_millis(100)).await;
            let change = AccessChange::Ungrant(grant(Right::Write, "stock"));
            shop.client.change_access(change, &Options::default()).await.expect("all are up");
        };
        let sent = send_as_ann(&shop, attempt.proposers[0], &attempt, attempt.request(false));
        let (reply, ()) = tokio::join!(sent, removal);
        matches!(reply, Reply::Failed(failure) if failure.code == ErrorCode::NotPermitted)
    });
}

#[tokio::test(start_paused = true)]
async fn decision_bucket_is_hidden_and_serves_no_other_request() {
    let shop = Shop::start(3, &["orders", "stock"]).await;
    let attempt = shop.plan(&["orders", "stock"]).await;
    shop.send(N1, &attempt, false).await.expect("all nodes are up");
    let registry = shop.client.buckets(None, Duration::from_secs(1)).await.expect("up");
    assert_eq!((registry.user_entries().count(), registry.entries().count()), (3, 4));
    let list = Request::Buckets(BucketsQuery::default());
    let in_default = Attempt { decisions: shop.id("default").await, ..attempt.clone() };
    let Reply::Buckets(listed) = send_as_ann(&shop, N1, &in_default, list).await else {
        panic!("every user may list the buckets")
    };
    let listed = Registry::decode(&listed.registry, 3).expect("a valid registry");
    assert_eq!(listed.entries().count(), 3, "only operators receive decision buckets");

    let get = GetRequest { key: decisions::anchor_key(attempt.operation), ..GetRequest::default() };
    let many =
        ManyRequest::new(&[ManyItem { operation: 1, request: KeyRequest::Get(get.clone()) }]);
    for request in [Request::Get(get), Request::Many(many)] {
        let reply = send_as_ann(&shop, N1, &attempt, request).await;
        assert!(matches!(&reply, Reply::Failed(it) if it.code == ErrorCode::UnknownBucket));
    }
    let dropped = shop.client.drop_bucket(attempt.decisions, &Options::default()).await;
    assert_eq!(dropped.expect_err("it is permanent").code(), Some(ErrorCode::UnknownBucket));

    let mut named = shop.plan(&["orders", "stock"]).await;
    named.parts[1].bucket = Some(attempt.decisions);
    let anchored_in_orders = Attempt { decisions: shop.id("orders").await, ..attempt.clone() };
    for invalid in [named, anchored_in_orders] {
        let refusal = shop.send(N1, &invalid, false).await.expect_err("it is invalid");
        assert_eq!(refusal.code, ErrorCode::Malformed);
    }
    let other = Attempt { decisions: BucketId::for_decisions(DatacenterSet(1)), ..attempt };
    let code = async |is_retry| shop.send(N1, &other, is_retry).await.expect_err("refused").code;
    assert_eq!(code(false).await, ErrorCode::TransactionAborted);
    assert_eq!(code(true).await, ErrorCode::UnknownBucket, "a client cannot define it");
}

#[tokio::test(start_paused = true)]
async fn decision_buckets_have_their_own_limit() {
    let nodes = Vec::from_iter((0..9).map(|number| format!("dc{number}=1"))).join(",");
    let view = TestCluster::start_datacenters(&nodes, "1", Duration::ZERO).await.view.clone();
    let mut registry = Registry::new(1);
    for datacenters in (1..=512).rev().map(DatacenterSet) {
        registry.define_decision_bucket(BucketId::for_decisions(datacenters), &view);
    }
    assert_eq!(registry.entries().count(), 1 + DECISION_BUCKETS_MAX);
    let is_defined = |set| registry.entry(BucketId::for_decisions(DatacenterSet(set))).is_some();
    assert!(is_defined(511) && !is_defined(512), "the view has no tenth datacenter");
    assert_eq!(Registry::decode(&registry.encode(), 1).as_ref(), Ok(&registry));
    for number in 1..BUCKETS_MAX {
        let (datacenters, layout, properties) = Default::default();
        let (name, kind) = (number.to_string(), Kind::Strong);
        let spec = BucketSpec { name, kind, n: None, datacenters, layout, properties };
        registry.create_in(&spec, &view, 1).expect("decision buckets do not count");
    }
}

/// Transactions across buckets survive drops, a lost datacenter and restores.
#[test]
fn restored_bucket_has_its_part_of_an_unfinished_transaction() {
    check(Mutation::RestoreIgnoresForeignAnchor, async || {
        let shop = Shop::start(3, &["orders", "stock"]).await;
        let attempt = shop.commit_unfinished(&["orders", "stock"]).await;
        let expected = [(attempt.parts[1].key.clone(), "1".into())];
        shop.restored(&[NodeId(3)], "stock").await == expected
    });
}

#[tokio::test(start_paused = true)]
async fn verification_finds_a_key_that_lacks_a_transaction_of_a_decision_bucket() {
    let shop = Shop::start(3, &["orders", "stock"]).await;
    let attempt = shop.commit_unfinished(&["orders", "stock"]).await;
    shop.cluster.settle().await;
    let stock = shop.id("stock").await;
    let row = shop.row(stock, &attempt.parts[1].key);
    for node in shop.cluster.up() {
        let removal =
            atoll_node::storage::RowWrite { space: Keyspace::Data, row: row.clone(), value: None };
        atoll_node::storage::Store::apply(shop.cluster.store(node), &[removal]).expect("in memory");
    }
    let dir = shop.back_up(&[]).await;
    let set = BackupSet::open(dir.path()).expect("a valid manifest");
    let problems = verify(&set, FileSelection::All, RecordSelection::All, |_, _| ()).problems;
    let problems = Vec::from_iter(problems.iter().map(ToString::to_string));
    assert!(matches!(&problems[..], [it] if it.contains("`stock` is partial")), "{problems:?}");
}

#[tokio::test(start_paused = true)]
async fn pinned_buckets_need_no_other_datacenter() {
    let shop = Shop::start_datacenters(&["orders@eu", "stock@eu"]).await;
    shop.cluster.cut_off("us");
    shop.cluster.settle().await;
    let options = Options { via: Some(N1), ..in_bucket("orders") };
    let order = shop.client.transaction().put(b"1", "pen").add(b"pen", -1).in_bucket("stock");
    order.commit(&options).await.expect("eu has all owners");
}

#[tokio::test(start_paused = true)]
async fn unused_decision_bucket_keeps_neither_a_backup_nor_its_datacenter_waiting() {
    let mut shop = Shop::start_datacenters(&["orders@us", "stock@us", "users@eu"]).await;
    let attempt = shop.plan(&["orders", "stock"]).await;
    shop.send(N1, &attempt, false).await.expect("all nodes are up");
    shop.drop_bucket("orders").await;
    shop.drop_bucket("stock").await;
    assert_eq!(shop.restored(&shop.cluster.nodes_in("us"), "users").await, []);
    shop.cluster.remove_datacenter("us").await;
}

#[tokio::test(start_paused = true)]
async fn failure_identifies_its_entry_and_changes_nothing() {
    let shop = Shop::start(4, &["users", "orders[]", "stock"]).await;
    let (client, row) = (&shop.client, Row::new("ann", "1"));
    let stored = client.put(b"pen", "1", None, &in_bucket("stock")).await.expect("up");
    let revision = stored.receipt.consensus.expect("a strong key").revision;
    let order = |pens: i64| {
        let transaction =
            client.transaction().put(b"ann", "x").put(&row, "pen").in_bucket("orders");
        transaction.add(b"pen", -pens).only_if(ChangeCondition::AtLeast(pens)).in_bucket("stock")
    };
    // The second call with the operation ID receives the recorded failure.
    for operation in [None, Some(7), Some(7)] {
        let options = Options { operation, ..in_bucket("users") };
        let error = order(2).commit(&options).await.expect_err("there is one pen");
        assert_eq!((error.entry(), error.revision()), (Some(2), Some(revision)), "{error}");
        assert!(error.to_string().contains("key `pen` in bucket `stock`: "), "{error}");
    }
    let keys = [("stock", "pen".into()), ("orders", row.clone().into()), ("users", "ann".into())];
    assert_eq!(shop.snapshot(&keys).await, ["1", "", ""]);
    for _ in 0..2 {
        let options = Options { operation: Some(8), ..in_bucket("users") };
        let results = order(1).commit(&options).await.expect("there is one pen");
        let sums = Vec::from_iter(results.iter().map(|result| result.expect("recorded").sum));
        assert_eq!(sums, [None, None, Some(0)]);
    }
    assert_eq!(shop.snapshot(&keys).await, ["0", "pen", "x"]);

    // Within one bucket, the client sends the smallest key first.
    for failing in 0..3 {
        let mut transaction = client.transaction();
        for (index, key) in [b"c", b"b", b"a"].into_iter().enumerate() {
            transaction =
                transaction.check(key, ChangeCondition::AtLeast((index == failing).into()));
        }
        let error = transaction.commit(&in_bucket("stock")).await.expect_err("the key is absent");
        assert_eq!(error.entry(), Some(failing), "{error}");
    }
    let eventual = client.transaction().add(b"a", 1).put(b"a", "x").in_bucket("default");
    let error = eventual.commit(&in_bucket("stock")).await.expect_err("it is not strong");
    let expected = (Some(ErrorCode::WrongKind), WriteEffect::NotApplied, Some(1));
    assert_eq!((error.code(), error.effect(), error.entry()), expected);
    let keys = [("stock", "a".into()), ("default", "a".into())];
    let error = client.snapshot_across(&keys, &Options::default()).await.expect_err("likewise");
    assert_eq!((error.code(), error.effect(), error.entry()), expected);
}

#[tokio::test(start_paused = true)]
async fn client_with_an_old_definition_finds_the_bucket_that_now_has_the_name() {
    let shop = Shop::start(3, &["orders", "stock"]).await;
    let stale = shop.connect(2).await;
    let order = || stale.transaction().add(b"count", 1).add(b"pen", -1).in_bucket("stock");
    shop.drop_bucket("stock").await;
    shop.create("stock").await;
    order().commit(&in_bucket("orders")).await.expect("the name resolves again");
    shop.drop_bucket("stock").await;
    let error = order().commit(&in_bucket("orders")).await.expect_err("it was dropped");
    let expected = (Some(ErrorCode::BucketDropped), WriteEffect::NotApplied, Some(1));
    assert_eq!((error.code(), error.effect(), error.entry()), expected);
    assert_eq!(shop.snapshot(&[("orders", "count".into())]).await, ["1"]);
}

/// The transfers lock the same keys in opposite orders, and within one bucket as well.
#[tokio::test(start_paused = true)]
async fn contended_transfers_all_commit_while_a_node_is_down() {
    let mut shop = Shop::start(4, &["left", "right"]).await;
    shop.cluster.crash(NodeId(4));
    shop.cluster.settle().await;
    let accounts = [("left", "a"), ("left", "b"), ("right", "a")];
    let transfers = (0..6).map(async |number| {
        let (payer, payee) = (accounts[number % 3], accounts[(number + 1 + number / 3) % 3]);
        let options = Options { timeout: Some(Duration::from_secs(20)), ..in_bucket(payer.0) };
        for _ in 0..20 {
            let transfer = shop.client.transaction().add(payer.1.as_bytes(), -1);
            let transfer = transfer.add(payee.1.as_bytes(), 2).in_bucket(payee.0);
            transfer.commit(&options).await.expect("conflicts are retried");
        }
    });
    futures_util::future::join_all(transfers).await;
    let keys = accounts.map(|(bucket, key)| (bucket, key.into()));
    assert_eq!(shop.snapshot(&keys).await, ["40", "40", "40"]);
}

#[tokio::test(start_paused = true)]
async fn full_disks_refuse_new_values_but_allow_deletes_across_buckets() {
    let shop = Shop::start(3, &["orders", "stock"]).await;
    let (client, options) = (&shop.client, in_bucket("orders"));
    for bucket in ["orders", "stock"] {
        client.put(b"a", "1", None, &in_bucket(bucket)).await.expect("there is space");
    }
    for node in shop.cluster.up() {
        let full = DiskCapacity { free_bytes: 1 << 30, total_bytes: 100 << 30 };
        shop.cluster.store(node).set_capacity(Some(full));
    }
    sleep(Duration::from_secs(10)).await;
    let mixed = client.transaction().delete(b"a").put(b"b", "1").in_bucket("stock");
    let error = mixed.commit(&options).await.expect_err("the disks are full");
    assert_eq!(
        (error.code(), error.effect()),
        (Some(ErrorCode::ReadOnly), WriteEffect::NotApplied)
    );
    let deletes = client.transaction().delete(b"a").delete(b"a").in_bucket("stock");
    deletes.commit(&options).await.expect("a delete frees space");
    assert_eq!(shop.snapshot(&[("orders", "a".into()), ("stock", "a".into())]).await, ["", ""]);
}

impl Shop {
    /// Takes and verifies a backup. Returns the values with which a bucket would be restored.
    async fn restored(&self, without: &[NodeId], name: &str) -> Vec<(Bytes, Bytes)> {
        let dir = self.back_up(without).await;
        let set = BackupSet::open(dir.path()).expect("a valid manifest");
        let problems = verify(&set, FileSelection::All, RecordSelection::All, |_, _| ()).problems;
        assert!(problems.is_empty(), "{problems:?}");
        let (bucket, mut values) = (BackupBucket::open(&set, name).expect("it exists"), Vec::new());
        assert_eq!(bucket.definition().kind, Kind::Strong);
        for partition in set.view().partitions().all() {
            let read = bucket.read_partition(partition, |entry| {
                let BackupEntry::Key(key, state) = entry else { panic!("{entry:?}") };
                let record = state.paxos_record().filter(|record| record.expires_ms.is_none());
                values.extend(record.and_then(|record| Some((key, record.value.clone()?))));
                Ok::<(), BackupBucketError>(())
            });
            read.expect("the files are intact");
        }
        values
    }
}
