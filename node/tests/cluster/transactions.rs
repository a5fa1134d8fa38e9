//! Transactions over strong keys under node failures, and writes with fencing tokens.

use std::time::Duration;

use atoll_antientropy::{Increment, Lifetime, Operation};
use atoll_paxos::{ChangeCondition, LockNumber, RegisterRecord, Stamp};
use atoll_ring::NodeId;
use atoll_wire::{
    ConsensusResult, ErrorCode, Failure, Reply, Request, StrongWrite, TransactRequest,
    TransactionPart, WriteEffect, WriteRequest, WriteResponse,
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::{
    cluster::TestCluster,
    strong::{N, StrongBucket, put, unconditional},
};

pub(crate) fn part(
    key: &str,
    condition: ChangeCondition,
    operation: Option<Operation>,
) -> TransactionPart {
    let operation = operation.map_or_else(Bytes::new, |operation| operation.encode().into());
    TransactionPart {
        key: Bytes::copy_from_slice(key.as_bytes()),
        condition,
        bucket: None,
        token: 0,
        ttl_ms: None,
        operation,
    }
}

pub(crate) fn text(value: &str) -> Option<Operation> {
    Some(Operation::Put { value: Bytes::copy_from_slice(value.as_bytes()), expires_ms: None })
}

pub(crate) fn by(number: i64) -> Option<Operation> {
    Some(Operation::Increment(Increment::Once(number)))
}

impl StrongBucket {
    /// Runs a transaction with a current context.
    pub(crate) async fn transact(
        &self,
        via: NodeId,
        parts: &[TransactionPart],
    ) -> Result<Vec<ConsensusResult>, Failure> {
        let context = self.change(via, "heard", put("")).await.expect("a majority is up").context;
        let operation_id = self.0.client().next_operation();
        self.transact_as(operation_id, context, via, parts).await
    }

    pub(crate) async fn transact_as(
        &self,
        operation_id: u128,
        context: Bytes,
        via: NodeId,
        parts: &[TransactionPart],
    ) -> Result<Vec<ConsensusResult>, Failure> {
        let request = Request::Transact(TransactRequest::new(context, false, parts));
        let Reply::Many(replies) =
            self.0.client().call_as(operation_id, via, request, 20_000).await?
        else {
            panic!("unexpected reply to a transaction")
        };
        let consensus_result = |reply| match reply {
            Reply::Written(stored) => {
                *stored.receipt.consensus.expect("the receipt has a consensus result")
            }
            other => panic!("unexpected reply to a change: {other:?}"),
        };
        Ok(replies.decode_replies().expect("answers").into_iter().map(consensus_result).collect())
    }

    /// Writes a value with a fencing token.
    async fn put_with_token(
        &self,
        via: NodeId,
        key: &str,
        value: &str,
        token: u64,
    ) -> Result<WriteResponse, Failure> {
        let TransactionPart { key, operation, .. } = part(key, ChangeCondition::None, text(value));
        let write =
            WriteRequest { operation, ..WriteRequest::put(key, Default::default(), Bytes::new()) };
        let write = StrongWrite { token, ..write.into() };
        match self.0.client().call(via, Request::StrongWrite(write), 2000).await? {
            Reply::Written(stored) => Ok(stored),
            other => panic!("unexpected reply to a write: {other:?}"),
        }
    }

    pub(crate) async fn number(&self, via: NodeId, key: &str) -> i64 {
        let (_, value) = self.get(via, key).await.expect("a majority is up");
        value.map_or(0, |value| value.parse().expect("a number"))
    }
}

/// A majority of the six owners includes both datacenters.
#[tokio::test(start_paused = true)]
async fn transactions_from_two_datacenters_are_atomic_and_visible_in_both() {
    let cluster = TestCluster::start_datacenters("eu=3,us=3", "3", Duration::from_millis(60)).await;
    let bucket = StrongBucket::create(&cluster).await;
    let (eu, us) = (cluster.nodes_in("eu"), cluster.nodes_in("us"));
    bucket.apply(eu[0], "ann", put("100")).await;
    let transfer = |balance: &str| {
        [
            part("ann", ChangeCondition::value(balance.as_bytes()), by(-30)),
            part("ben", ChangeCondition::None, by(30)),
        ]
    };
    bucket.transact(us[0], &transfer("100")).await.expect("the condition is met");
    let failure = bucket.transact(eu[1], &transfer("100")).await.expect_err("ann has 70");
    assert_eq!(failure.effect, WriteEffect::NotApplied, "{failure}");
    bucket.transact(eu[1], &transfer("70")).await.expect("the condition is met");
    for via in [eu[2], us[2]] {
        assert_eq!((bucket.number(via, "ann").await, bucket.number(via, "ben").await), (40, 60));
    }
}

/// Transactions are atomic.
///
/// The new values are immediately visible through every node, and a retry returns the same result.
#[tokio::test(start_paused = true)]
async fn all_keys_change_or_none() {
    let cluster = TestCluster::start(4).await;
    let bucket = StrongBucket::create(&cluster).await;
    bucket.apply(N[0], "ann", put("100")).await;
    let transfer = [
        part("ann", ChangeCondition::value(b"100"), by(-30)),
        part("ben", ChangeCondition::Absent, by(30)),
        part("open", ChangeCondition::Absent, None),
    ];
    let operation_id = bucket.0.client().next_operation();
    let first = bucket
        .transact_as(operation_id, Bytes::new(), N[1], &transfer)
        .await
        .expect("all conditions are met");
    let sums: Vec<Option<i64>> = first.iter().map(|consensus| consensus.sum).collect();
    assert_eq!(sums, [Some(70), Some(30), None]);
    for via in N {
        bucket.assert_value(via, "ann", "70").await;
        let (revision, value) = bucket.get(via, "ben").await.expect("a majority is up");
        assert_eq!((revision, value.as_deref()), (first[1].revision, Some("30")));
        assert_eq!(bucket.get(via, "open").await.expect("the owners are up").1, None);
    }
    let again =
        bucket.transact_as(operation_id, Bytes::new(), N[3], &transfer).await.expect("it was done");
    let revisions = |all: &[ConsensusResult]| {
        all.iter().map(|consensus| consensus.revision).collect::<Vec<_>>()
    };
    assert_eq!(revisions(&again)[..2], revisions(&first)[..2]);
    bucket.assert_value(N[2], "ben", "30").await;

    let failure = bucket.transact(N[2], &transfer).await.expect_err("the balance has changed");
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::ConditionNotMet, WriteEffect::NotApplied)
    );
    assert_eq!(failure.entry, Some(1), "the keys are locked before the anchor is checked");
    bucket.apply(N[0], "open", put("no")).await;
    let closed =
        [part("ann", ChangeCondition::None, by(-1)), part("open", ChangeCondition::Absent, None)];
    bucket.transact(N[0], &closed).await.expect_err("it is closed");
    bucket.assert_value(N[3], "ann", "70").await;
}

#[tokio::test(start_paused = true)]
async fn invalid_transaction_is_rejected_without_effect() {
    let cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    let refusal = async |parts: &[TransactionPart]| {
        let failure = bucket.transact(N[0], parts).await.expect_err("the transaction is invalid");
        assert_eq!(failure.effect, WriteEffect::NotApplied);
        failure.code
    };
    let increment = |key: &str| part(key, ChangeCondition::None, by(1));
    assert_eq!(refusal(&[]).await, ErrorCode::BadOperation);
    assert_eq!(
        refusal(&[increment("a"), increment("b"), increment("a")]).await,
        ErrorCode::BadOperation
    );
    assert_eq!(refusal(&[increment("a"), increment("")]).await, ErrorCode::KeyLength);
    assert_eq!(
        refusal(&[increment("a"), part("b", ChangeCondition::None, Some(Operation::Enable))]).await,
        ErrorCode::WrongKind
    );
    assert_eq!(bucket.get(N[0], "a").await.expect("the owners are up").0, 0);
}

/// A failed coordinator blocks no key.
///
/// The coordinator crashes at various points. Later writers make progress, and all readers and
/// writers see either all changes or none.
#[tokio::test(start_paused = true)]
async fn crashed_coordinator_does_not_block_the_keys() {
    let mut cluster = TestCluster::start(4).await;
    let bucket = StrongBucket::create(&cluster).await;
    let mut outcome_counts = [0, 0];
    for moment in 0..24 {
        let (ann, ben) = (format!("ann{moment}"), format!("ben{moment}"));
        let owners = [bucket.0.owners(&ann), bucket.0.owners(&ben)].concat();
        let via = N[moment % 4];
        let transfer =
            [part(&ann, ChangeCondition::None, by(-5)), part(&ben, ChangeCondition::None, by(5))];
        let operation_id = bucket.0.client().next_operation();
        let request = bucket.transact_as(operation_id, Bytes::new(), via, &transfer);
        let result =
            tokio::time::timeout(Duration::from_micros(moment as u64 * 300), request).await;
        cluster.crash(via);
        cluster.settle().await;
        let next = *N.iter().find(|node| **node != via).expect("three are left");
        let balances = (bucket.number(next, &ann).await, bucket.number(next, &ben).await);
        assert!([(0, 0), (-5, 5)].contains(&balances), "{moment}: {balances:?}, owners {owners:?}");
        if let Ok(Ok(_)) = result {
            assert_eq!(balances, (-5, 5), "{moment}: it was acknowledged");
        }
        outcome_counts[usize::from(balances.0 != 0)] += 1;
        let (_, sum) = bucket.apply(next, &ben, crate::strong::add(1)).await;
        assert_eq!(sum, Some(balances.1 + 1));
        cluster.boot(via).await;
        cluster.settle().await;
        assert_eq!(bucket.number(via, &ann).await, balances.0);
    }
    assert!(
        outcome_counts[0] > 2 && outcome_counts[1] > 2,
        "both outcomes occurred: {outcome_counts:?}"
    );
}

/// Runs a transaction that applies an operation to `anchor` and writes another key, and waits until
/// that key has finished it.
async fn commit_at_anchor(bucket: &StrongBucket, operation: Option<Operation>) {
    let parts = [
        part("anchor", ChangeCondition::None, operation),
        part("other", ChangeCondition::None, text("value")),
    ];
    bucket.transact(N[0], &parts).await.expect("all nodes are up");
    sleep(Duration::from_secs(3)).await;
}

/// Returns the number of commit records in the key `anchor`.
fn commit_records(cluster: &TestCluster, bucket: &StrongBucket) -> usize {
    let state = bucket.0.state(cluster, N[0], "anchor").expect("every node owns the key");
    let history = &state.paxos_record().expect("the key is strong").operations;
    let record = RegisterRecord::from_parts(Stamp::default(), 0, None, history);
    record.expect("the history is valid").committed().len()
}

#[tokio::test(start_paused = true)]
async fn anchor_with_a_value_needs_one_cleanup_round_for_several_transactions() {
    let cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    for _ in 0..2 {
        for _ in 0..3 {
            commit_at_anchor(&bucket, text("value")).await;
            assert_eq!(commit_records(&cluster, &bucket), 1, "it replaced the previous record");
        }
        sleep(Duration::from_secs(30)).await;
        assert_eq!(commit_records(&cluster, &bucket), 0);
    }
    commit_at_anchor(&bucket, text("value")).await;
    commit_at_anchor(&bucket, Some(Operation::Clear)).await;
    assert_eq!(commit_records(&cluster, &bucket), 0, "a tombstone is cleaned up promptly");
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_the_cleanup_of_a_delete_but_not_for_a_deferred_one() {
    for (operation, remaining) in [(Some(Operation::Clear), 0), (text("value"), 1)] {
        let cluster = TestCluster::start(3).await;
        let bucket = StrongBucket::create(&cluster).await;
        let proposer = bucket.0.owners("anchor")[0];
        for peer in N[..3].iter().filter(|node| **node != proposer) {
            cluster.network.set_delay(proposer, *peer, Duration::from_millis(50));
        }
        let parts = [
            part("anchor", ChangeCondition::None, operation),
            part("other", ChangeCondition::None, text("value")),
        ];
        bucket.transact(proposer, &parts).await.expect("all nodes are up");
        assert!(cluster.node(proposer).drain_requests(Duration::from_secs(20)).await);
        cluster.stop(proposer).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(commit_records(&cluster, &bucket), remaining);
    }
}

/// A commit record would keep the tombstone forever.
#[tokio::test(start_paused = true)]
async fn anchor_that_is_deleted_after_a_restart_becomes_collectable() {
    let mut cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    commit_at_anchor(&bucket, text("value")).await;
    cluster.crash_all(&N[..3]);
    cluster.boot_all(&N[..3]).await;
    cluster.settle().await;
    assert_eq!(commit_records(&cluster, &bucket), 1);
    bucket.apply(N[0], "anchor", unconditional(Operation::Clear)).await;
    sleep(Duration::from_secs(3)).await;
    let lifetime = bucket.0.state(&cluster, N[0], "anchor").map(|state| state.lifetime());
    assert!(matches!(lifetime, None | Some(Lifetime::Tombstone)), "{lifetime:?}");
}

/// The nodes crash at many moments of the transaction, and no client uses its keys again.
#[tokio::test(start_paused = true)]
async fn scrub_makes_the_keys_of_an_interrupted_delete_collectable() {
    let mut cluster = TestCluster::start(3).await;
    cluster.scrub_period = Duration::from_secs(60);
    let bucket = StrongBucket::create(&cluster).await;
    let mut keys = Vec::new();
    for moment in 0..30 {
        let names = [format!("ann{moment}"), format!("ben{moment}")];
        let parts =
            names.each_ref().map(|key| part(key, ChangeCondition::None, Some(Operation::Clear)));
        let operation_id = bucket.0.client().next_operation();
        let request = bucket.transact_as(operation_id, Bytes::new(), N[0], &parts);
        let crash_at = Instant::now() + Duration::from_millis(moment);
        drop(timeout_at(crash_at, request).await);
        sleep_until(crash_at).await;
        cluster.crash_all(&N[..3]);
        cluster.boot_all(&N[..3]).await;
        cluster.settle().await;
        keys.extend(names);
    }
    let pinned = |prefix: &str| {
        let keys = keys.iter().filter(|key| key.starts_with(prefix));
        let states = keys.filter_map(|key| bucket.0.state(&cluster, N[0], key));
        states.filter(|state| state.lifetime() == Lifetime::PermanentTombstone).count()
    };
    assert!(pinned("ann") > 0 && pinned("ben") > 0, "commit records and intents remain");
    sleep(Duration::from_secs(180)).await;
    assert_eq!(pinned(""), 0);
}

/// Conflicting transactions make progress.
///
/// Conflicting transfers in both directions between a few accounts all complete, and the total is
/// preserved.
#[tokio::test(start_paused = true)]
async fn conflicting_transfers_complete_and_preserve_the_total() {
    let cluster = TestCluster::start(4).await;
    let bucket = StrongBucket::create(&cluster).await;
    let transfer = async |index: usize| {
        let (from, to) = (index % 4, (index + 1 + index / 4 % 3) % 4);
        let parts = [
            part(&format!("account{from}"), ChangeCondition::None, by(-1)),
            part(&format!("account{to}"), ChangeCondition::None, by(1)),
        ];
        let mut pause = 5 + index as u64;
        loop {
            match bucket.transact(N[index % 4], &parts).await {
                Ok(_) => return,
                Err(failure) => {
                    assert_eq!(failure.code, ErrorCode::TransactionAborted, "{failure}")
                }
            }
            tokio::time::sleep(Duration::from_millis(pause)).await;
            pause *= 2;
        }
    };
    join_all((0..100).map(transfer)).await;
    let mut sum = 0;
    for (account, via) in N.into_iter().enumerate() {
        sum += bucket.number(via, &format!("account{account}")).await;
    }
    assert_eq!(sum, 0);
    // Run more transactions at one anchor than it can remember.
    for index in 0..150 {
        transfer(index * 4).await;
    }
}

/// Transactions that lock overlapping sets of keys in order only wait for each other, and do not
/// starve plain writes.
#[tokio::test(start_paused = true)]
async fn transactions_in_key_order_are_never_aborted() {
    let cluster = TestCluster::start(4).await;
    let bucket = StrongBucket::create(&cluster).await;
    let sets: [&[&str]; 5] =
        [&["a", "b"], &["b", "c"], &["a", "c", "b"], &["a", "b", "c", "d"], &["b", "d", "c"]];
    let transact = async |index: usize| {
        let keys = sets[index % sets.len()];
        let parts: Vec<_> =
            keys.iter().map(|key| part(key, ChangeCondition::None, by(1))).collect();
        let request = TransactRequest::new(Bytes::new(), false, &parts);
        let request = Request::Transact(TransactRequest { in_order: true, ..request });
        let via = bucket.0.owners(keys[0])[0];
        bucket.0.client().call(via, request, 20_000).await.expect("it only has to wait");
    };
    let write = async |index: usize| bucket.apply(N[index % 4], "c", crate::strong::add(1)).await;
    tokio::join!(join_all((0..200).map(transact)), join_all((0..20).map(write)));
    for (key, expected) in [("a", 120), ("b", 200), ("c", 180), ("d", 80)] {
        assert_eq!(bucket.number(N[0], key).await, expected, "{key}");
    }
}

/// Regression test: the retry gave up waiting for a contended key, then learned from the anchor
/// that the transaction had committed, and reported the commit without that key's result.
#[tokio::test(start_paused = true)]
async fn retry_of_committed_transaction_returns_all_results_under_contention() {
    let cluster = TestCluster::start(4).await;
    let bucket = StrongBucket::create(&cluster).await;
    let increments = |keys: [&str; 3]| keys.map(|key| part(key, ChangeCondition::None, by(1)));
    let operation_id = bucket.0.client().next_operation();
    let commit = async || {
        let parts = increments(["a", "c", "d"]);
        let results = bucket.transact_as(operation_id, Bytes::new(), N[0], &parts).await;
        results.expect("all nodes are up").iter().map(|result| result.sum).collect::<Vec<_>>()
    };
    assert_eq!(commit().await, [Some(1); 3]);

    for (from, to) in N.into_iter().flat_map(|from| N.map(|to| (from, to))) {
        cluster.network.set_delay(from, to, Duration::from_millis(5));
    }
    let contend = async |_| {
        let request = TransactRequest::new(Bytes::new(), false, &increments(["b", "c", "d"]));
        let request = Request::Transact(TransactRequest { in_order: true, ..request });
        bucket.0.client().call(N[0], request, 20_000).await.expect("it only has to wait");
    };
    let retry = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        commit().await
    };
    let (_, sums) = tokio::join!(join_all((0..8).map(contend)), retry);
    assert_eq!(sums, [Some(1); 3]);
    assert_eq!(bucket.number(N[0], "c").await, 9);
}

/// The key remembers the highest token even after a delete.
#[tokio::test(start_paused = true)]
async fn older_fencing_token_is_rejected() {
    let cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    bucket.put_with_token(N[0], "page", "by the first", 7).await.expect("the key has no token yet");
    bucket.put_with_token(N[1], "page", "by the second", 9).await.expect("it is later");
    let failure =
        bucket.put_with_token(N[2], "page", "late", 7).await.expect_err("the lock was lost");
    assert_eq!((failure.code, failure.effect), (ErrorCode::TokenTooOld, WriteEffect::NotApplied));
    assert!(failure.detail.contains('9'), "{failure}");
    bucket.assert_value(N[0], "page", "by the second").await;
    bucket.apply(N[0], "page", crate::strong::unconditional(Operation::Clear)).await;
    bucket.put_with_token(N[1], "page", "late", 8).await.expect_err("a deleted key remembers it");
    let late = TransactionPart { token: 8, ..part("page", ChangeCondition::None, text("late")) };
    let failure = bucket.transact(N[1], &[late, part("other", ChangeCondition::None, by(1))]).await;
    assert_eq!(
        failure.expect_err("the token also applies to transactions").code,
        ErrorCode::TokenTooOld
    );
    assert_eq!(bucket.number(N[2], "other").await, 0);
}

/// The token may be smaller or greater, in a single write or at either position of a transaction.
/// It is not recorded, so the holder of the key's own lock is unaffected.
#[tokio::test(start_paused = true)]
async fn a_token_of_another_lock_is_refused() {
    let cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    let token =
        |lock: &[u8], revision| LockNumber::for_key("locks", lock).token(revision).expect("small");
    let own = token(b"nightly", 20);
    bucket.put_with_token(N[0], "page", "plain", 7).await.expect("the key has no token yet");
    bucket.put_with_token(N[0], "page", "own", own).await.expect("a plain number names no lock");
    for token in [token(b"weekly", 10), token(b"weekly", 30)] {
        let page =
            TransactionPart { token, ..part("page", ChangeCondition::None, text("foreign")) };
        let other = part("other", ChangeCondition::None, by(1));
        for answer in [
            bucket.put_with_token(N[1], "page", "foreign", token).await.map(drop),
            bucket.transact(N[1], &[page.clone(), other.clone()]).await.map(drop),
            bucket.transact(N[1], &[other, page]).await.map(drop),
        ] {
            let failure = answer.expect_err("the key has a lock");
            assert_eq!(
                (failure.code, failure.effect),
                (ErrorCode::TokenTooOld, WriteEffect::NotApplied)
            );
            assert!(failure.detail.contains("belongs to a different lock"), "{failure}");
        }
        bucket.assert_value(N[2], "page", "own").await;
        bucket
            .put_with_token(N[2], "page", "own", own)
            .await
            .expect("its token is still the greatest");
    }
}

/// Regression test: the failure of the anchor was reported as a conflict with another request.
#[tokio::test(start_paused = true)]
async fn anchor_without_a_majority_is_reported_as_unavailable() {
    let mut cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    cluster.crash(N[1]);
    cluster.crash(N[2]);
    sleep(Duration::from_secs(10)).await;
    let expected = bucket.change(N[0], "ann", put("1")).await.expect_err("one owner is up").code;
    let (id, parts) =
        (bucket.0.client().next_operation(), [part("ann", ChangeCondition::None, by(1))]);
    let failure = bucket.transact_as(id, Bytes::new(), N[0], &parts).await.unwrap_err();
    let reported = (failure.code, failure.effect, failure.entry);
    assert_eq!(reported, (expected, WriteEffect::NotApplied, Some(0)), "{failure}");
}

/// Regression test: the transaction left intents that only the unavailable anchor could resolve.
#[tokio::test(start_paused = true)]
async fn transaction_whose_anchor_is_unavailable_leaves_its_other_keys_available() {
    let mut cluster = TestCluster::start(5).await;
    let bucket = StrongBucket::create(&cluster).await;
    let failed = bucket.0.owners("anchor")[1..].to_vec();
    let via = bucket.0.owners("anchor")[0];
    let has_majority = |key: &String| !failed.iter().all(|it| bucket.0.owners(key).contains(it));
    let other = (0..).map(|number| format!("k{number}")).find(has_majority).expect("some key");
    cluster.crash_all(&failed);
    sleep(Duration::from_secs(10)).await;
    let parts =
        [part("anchor", ChangeCondition::None, by(1)), part(&other, ChangeCondition::None, by(1))];
    let id = bucket.0.client().next_operation();
    let failure = bucket.transact_as(id, Bytes::new(), via, &parts).await.unwrap_err();
    assert_eq!(failure.effect, WriteEffect::NotApplied, "{failure}");
    assert_eq!(bucket.number(via, &other).await, 0);
}
