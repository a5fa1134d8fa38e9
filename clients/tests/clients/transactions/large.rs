//! Transactions with too many keys for their commit record, and listings of their keys.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use atoll_client::{
    ChangeCondition, Client, ErrorCode, Options, RequestError, Transaction, WriteEffect,
};
use atoll_node::Node;
use atoll_ring::{ClusterId, Epoch, NodeId};
use atoll_transport::{Caller, Handler, HandlerReply};
use atoll_wire::{Envelope, Reply, Request, limits::TRANSACTION_KEYS_MAX};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::fixture::{Shop, in_bucket, is_finish, text};

/// Enough keys for two key lists, and for several windows of steps.
const KEYS: usize = 300;

fn keys(count: usize) -> Vec<Bytes> {
    (0..count).map(|number| format!("key {number:05}").into()).collect()
}

fn increments<'a>(client: &'a Client, keys: &[Bytes]) -> Transaction<'a> {
    keys.iter().fold(client.transaction(), |all, key| all.add(key, 1))
}

/// Returns the distinct values of the keys.
async fn values(shop: &Shop, keys: &[Bytes]) -> Vec<String> {
    let reads = shop.client.snapshot(keys, &in_bucket("bank")).await.expect("a majority is up");
    BTreeSet::from_iter(reads.iter().map(|read| text(&read.value))).into_iter().collect()
}

async fn listed(shop: &Shop) -> usize {
    let mut count = 0;
    let mut token = None;
    loop {
        let page = shop.client.keys(b"", token.as_ref(), 1000, &in_bucket("bank")).await;
        let page = page.expect("a majority is up");
        count += page.keys.len();
        token = page.next;
        if token.is_none() {
            return count;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn transaction_may_have_ten_thousand_keys_and_no_more() {
    let shop = Shop::start(3, &["bank"]).await;
    let keys = keys(TRANSACTION_KEYS_MAX + 1);
    let refused = increments(&shop.client, &keys).commit(&in_bucket("bank")).await;
    assert!(matches!(refused, Err(RequestError::Limit(_))), "{refused:?}");
    let results = increments(&shop.client, &keys[1..]).commit(&in_bucket("bank")).await;
    assert!(results.expect("all nodes are up").iter().all(|it| it.unwrap().sum == Some(1)));
    assert_eq!(listed(&shop).await, TRANSACTION_KEYS_MAX);
}

#[tokio::test(start_paused = true)]
async fn failed_condition_names_its_key_and_releases_the_others() {
    let shop = Shop::start(4, &["bank"]).await;
    let (keys, options) = (keys(KEYS), in_bucket("bank"));
    let check = increments(&shop.client, &keys).check(b"key 00270+", ChangeCondition::AtLeast(1));
    let error = check.commit(&options).await.expect_err("the key has no value");
    assert_eq!((error.code(), error.entry()), (Some(ErrorCode::ConditionNotMet), Some(KEYS)));
    assert_eq!(listed(&shop).await, 0);
    let started_at = Instant::now();
    increments(&shop.client, &keys).commit(&options).await.expect("all nodes are up");
    increments(&shop.client, &keys).commit(&options).await.expect("all nodes are up");
    assert!(started_at.elapsed() < Duration::from_millis(200), "no intent had to be resolved");
    assert_eq!(values(&shop, &keys).await, ["2"]);
}

#[tokio::test(start_paused = true)]
async fn longest_keys_fit_and_an_operation_id_applies_them_once() {
    let shop = Shop::start(3, &["bank"]).await;
    let keys = Vec::from_iter((0..KEYS).map(|number| Bytes::from(format!("{number:01024}"))));
    let options = Options { operation: Some(7), ..in_bucket("bank") };
    for _ in 0..2 {
        increments(&shop.client, &keys).commit(&options).await.expect("all nodes are up");
    }
    increments(&shop.client, &keys[..30]).commit(&in_bucket("bank")).await.expect("likewise");
    assert_eq!(values(&shop, &keys[..30]).await, ["2"]);
    assert_eq!(values(&shop, &keys[30..]).await, ["1"]);
}

#[tokio::test(start_paused = true)]
async fn concurrent_transactions_on_the_same_keys_all_commit() {
    let shop = Shop::start(4, &["bank"]).await;
    let keys = keys(KEYS);
    let commit = async |number, keys: &[Bytes]| {
        let client = shop.connect(number).await;
        increments(&client, keys).commit(&in_bucket("bank")).await.expect("they take turns");
    };
    let reversed = Vec::from_iter(keys.iter().rev().cloned());
    tokio::join!(commit(2, &keys), commit(3, &reversed), commit(4, &keys));
    assert_eq!(values(&shop, &keys).await, ["3"]);
}

/// The client repeats the attempt on another node, which must find the same key lists.
#[tokio::test(start_paused = true)]
async fn crash_of_any_node_at_any_step_applies_all_keys_once_or_none() {
    for moment in 0..8 {
        let mut shop = Shop::start(3, &["bank"]).await;
        let (client, keys, options) = (shop.connect(2).await, keys(KEYS), in_bucket("bank"));
        for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)] {
            shop.cluster.network.set_delay(NodeId(from), NodeId(to), Duration::from_millis(2));
        }
        let crash = async {
            sleep(Duration::from_millis(10) * moment).await;
            shop.cluster.crash(NodeId(moment % 3 + 1));
        };
        let (outcome, ()) = tokio::join!(increments(&client, &keys).commit(&options), crash);
        let expected: &[&str] = match outcome.as_ref().map_err(RequestError::effect) {
            Ok(_) => &["1"],
            Err(WriteEffect::NotApplied) => &[""],
            Err(_) => &["", "1"],
        };
        let values = values(&shop, &keys).await;
        assert!(values.len() == 1 && expected.contains(&&*values[0]), "{moment}: {values:?}");
    }
}

/// Regression test: a listing showed the state from before a transaction while its keys had their
/// intents. The steps that would resolve them are lost, except on the anchor's proposer.
#[tokio::test(start_paused = true)]
async fn listing_shows_committed_creations_and_deletions_at_once() {
    let shop = Shop::start(4, &["bank"]).await;
    let (keys, options) = (keys(KEYS), in_bucket("bank"));
    let (old, new) = keys.split_at(KEYS / 3);
    increments(&shop.client, old).commit(&options).await.expect("all nodes are up");
    sleep(Duration::from_secs(1)).await;
    shop.drop_requests(is_finish);
    let replace = old.iter().fold(increments(&shop.client, new), |all, key| all.delete(key));
    replace.commit(&options).await.expect("all nodes are up");
    assert_eq!(listed(&shop).await, new.len());
    let page = shop.client.keys(&old[7], None, 10, &options).await.expect("all nodes are up");
    assert!(page.keys.is_empty(), "{:?} was deleted", page.keys);
}

#[tokio::test(start_paused = true)]
async fn large_transaction_is_refused_until_the_last_member_is_upgraded() {
    let shop = Shop::start(3, &["bank"]).await;
    let (keys, options) = (keys(101), Options { via: Some(NodeId(1)), ..in_bucket("bank") });
    let node = shop.cluster.node(NodeId(3)).clone();
    shop.cluster.network.plug(Arc::new(OlderNode(node.clone())));
    sleep(Duration::from_secs(10)).await;
    let error = increments(&shop.client, &keys).commit(&options).await.expect_err("n3 is older");
    let refusal = (error.code(), error.effect());
    assert_eq!(refusal, (Some(ErrorCode::UpgradeRequired), WriteEffect::NotApplied), "{error}");
    increments(&shop.client, &keys[1..]).commit(&options).await.expect("100 keys are allowed");
    shop.cluster.network.plug(node);
    sleep(Duration::from_secs(10)).await;
    increments(&shop.client, &keys).commit(&options).await.expect("all members are upgraded");
}

/// A node that reports the protocol version of Atoll 0.2.0.
struct OlderNode(Arc<Node>);

impl Handler for OlderNode {
    fn node(&self) -> NodeId {
        Handler::node(&*self.0)
    }

    fn cluster(&self) -> ClusterId {
        Handler::cluster(&*self.0)
    }

    fn epoch(&self) -> Epoch {
        Handler::epoch(&*self.0)
    }

    fn handle(
        self: Arc<Self>,
        caller: Caller,
        envelope: Envelope,
        request: Request,
    ) -> HandlerReply {
        let reply = self.0.clone().handle(caller, envelope, request);
        HandlerReply::Deferred(Box::pin(async move {
            let mut reply = reply.wait().await;
            if let Reply::Pong(pong) = &mut reply {
                pong.protocol = 6;
            }
            reply
        }))
    }
}
