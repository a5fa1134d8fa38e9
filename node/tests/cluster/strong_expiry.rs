//! Expiry of strong keys is a delete that the owners agree on, whatever their clocks show.

use std::time::Duration;

use atoll_antientropy::Kind;
use atoll_paxos::ChangeCondition;
use atoll_wire::{
    ErrorCode, Reply, Request, TransactRequest, TransactionPart, WriteRequest, bucket::Properties,
};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::{
    bucket::{self, TestBucket},
    cluster::TestCluster,
    strong::{N, StrongBucket, add, put},
};

const KEY: &str = "service";
const TTL_MS: u64 = 10_000;
const HOUR_MS: i64 = 3_600_000;

async fn sleep_ms(ms: u64) {
    sleep(Duration::from_millis(ms)).await;
}

async fn value(bucket: &StrongBucket, key: &str) -> Option<String> {
    bucket.get(N[0], key).await.expect("the owners are up").1
}

#[tokio::test(start_paused = true)]
async fn expired_value_stays_deleted_when_all_clocks_go_back() {
    let cluster = TestCluster::start(4).await;
    let bucket = StrongBucket::create(&cluster).await;
    let (written, _) = bucket.apply(N[0], KEY, put("a").ttl_ms(TTL_MS)).await;
    sleep_ms(TTL_MS - 500).await;
    bucket.assert_value(N[1], KEY, "a").await;
    sleep_ms(1000).await;
    let outsider = N.into_iter().find(|node| !bucket.0.owners(KEY).contains(node));
    let expired = bucket.get(outsider.expect("four nodes"), KEY).await.expect("the owners are up");
    assert!(expired.0 > written && expired.1.is_none(), "{expired:?}");
    N.iter().for_each(|node| cluster.clock(*node).jump(-HOUR_MS));
    sleep_ms(5000).await;
    for via in N {
        assert_eq!(bucket.get(via, KEY).await.expect("the owners are up"), expired);
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_clock_on_the_proposer_does_not_change_the_ttl() {
    for jump_ms in [HOUR_MS, -HOUR_MS] {
        let cluster = TestCluster::start(3).await;
        let bucket = StrongBucket::create(&cluster).await;
        let proposer = bucket.0.owners(KEY)[0];
        bucket.apply(proposer, KEY, put("a").ttl_ms(TTL_MS)).await;
        sleep_ms(TTL_MS / 2).await;
        cluster.clock(proposer).jump(jump_ms);
        bucket.assert_value(proposer, KEY, "a").await;
        sleep_ms(TTL_MS).await;
        assert_eq!(bucket.get(proposer, KEY).await.expect("the owners are up").1, None);
    }
}

#[tokio::test(start_paused = true)]
async fn conditions_see_an_expired_key_as_deleted() {
    let cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    let (first, _) = bucket.apply(N[0], KEY, put("a").ttl_ms(TTL_MS)).await;
    bucket.apply(N[0], "other", put("a").ttl_ms(TTL_MS)).await;
    sleep_ms(TTL_MS + 1).await;
    let renew = put("a").ttl_ms(TTL_MS).only_if(ChangeCondition::Revision(first));
    let refused = bucket.change(N[1], KEY, renew).await.expect_err("the value has expired");
    assert_eq!(refused.code, ErrorCode::ConditionNotMet);
    bucket.apply(N[1], "other", put("b").only_if(ChangeCondition::Absent)).await;
}

#[tokio::test(start_paused = true)]
async fn owner_that_missed_a_renewal_does_not_expire_the_value() {
    let cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    let owners = bucket.0.owners(KEY);
    bucket.apply(owners[0], KEY, put("a").ttl_ms(TTL_MS)).await;
    cluster.isolate(owners[0]);
    cluster.settle().await;
    bucket.apply(owners[1], KEY, put("b").ttl_ms(100 * TTL_MS)).await;
    sleep_ms(2 * TTL_MS).await;
    cluster.rejoin(owners[0]);
    cluster.settle().await;
    let create = put("c").only_if(ChangeCondition::Absent);
    bucket.change(owners[0], KEY, create).await.expect_err("the key has a value");
    bucket.assert_value(owners[0], KEY, "b").await;
}

#[tokio::test(start_paused = true)]
async fn watcher_receives_the_expiry_when_it_is_due() {
    let cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    let (written, _) = bucket.apply(N[0], KEY, put("a").ttl_ms(3000)).await;
    let started_at = Instant::now();
    let (_, before, value) = bucket.wait_for_newer(N[1], KEY, written).await.expect("all are up");
    assert_eq!((before, value), (written, None));
    assert_eq!(started_at.elapsed().as_secs_f64().round(), 3.0, "virtual time");
}

#[tokio::test(start_paused = true)]
async fn bucket_ttl_applies_to_puts_new_numbers_and_transactions() {
    let cluster = TestCluster::start(3).await;
    let properties = Properties { ttl_ms: Some(TTL_MS), ..Properties::default() };
    let bucket = StrongBucket(TestBucket::create_with(&cluster, Kind::Strong, properties).await);
    bucket.apply(N[0], "put", put("a")).await;
    bucket.apply(N[0], "forever", put("a").ttl_ms(WriteRequest::NO_EXPIRY)).await;
    bucket.apply(N[0], "number", add(1)).await;
    let parts = [("anchor", None), ("intent", None), ("longer", Some(10 * TTL_MS))];
    let parts = parts.map(|(key, ttl_ms)| TransactionPart {
        key: key.into(),
        condition: ChangeCondition::None,
        bucket: None,
        token: 0,
        ttl_ms,
        operation: bucket::put("a").encode().into(),
    });
    let transact = Request::Transact(TransactRequest::new(Bytes::new(), false, &parts));
    assert!(matches!(bucket.0.client().call(N[0], transact, 2000).await, Ok(Reply::Many(_))));
    sleep_ms(TTL_MS - 1000).await;
    assert_eq!(bucket.apply(N[0], "number", add(1)).await.1, Some(2));
    sleep_ms(2000).await;
    for key in ["put", "number", "anchor", "intent"] {
        assert_eq!(value(&bucket, key).await, None, "{key}");
    }
    for key in ["forever", "longer"] {
        bucket.assert_value(N[0], key, "a").await;
    }
}
