//! Scripted scenarios for rules of strong keys that few seeds exercise.
//!
//! A scenario returns true if its clients received correct results. It must return true for the
//! unmodified node and false with the mutation that violates the rule. A scenario whose setup fails
//! panics, so that it cannot count as detecting the mutation.

use std::time::Duration;

use atoll_node::mutation::Mutation;
use atoll_node_tests::mutations::check;
use atoll_paxos::{ChangeCondition, DedupLimits, TransactionPhase};
use atoll_ring::MembershipCommand;
use atoll_wire::{ErrorCode, Request, TransactRequest, TransactionPart, WriteEffect, WriteRequest};
use bytes::Bytes;
use tokio::time::sleep;

use crate::{
    bucket::{once, put},
    mutations::strong::fixture::{KEY, StrongFixture, write},
};

mod collection;
pub mod fixture;
mod forced_rounds;
mod loss;
mod positions;
mod proofs;
mod rollback;

/// Long enough for an owner that lost its disk to synchronize with the others.
const RECOVERY_TIME: Duration = Duration::from_secs(150);

/// More operations than the deduplication history of a record holds.
pub const OVER_DEDUP_LIMIT: usize = DedupLimits::IN_RECORD + 5;

fn is_accept(request: &Request) -> bool {
    matches!(request, Request::Replicate(_) | Request::Batch(_))
}

/// The client retries on another owner with the time that the proposer has left it.
#[test]
fn isolated_proposer_releases_a_write_in_time_for_another_owner() {
    check(Mutation::HoldWhileIsolated, async || {
        let (fixture, [a, b, _]) = StrongFixture::start().await;
        let client = fixture.bucket.client().allowing_release();
        let (operation, started) = (client.next_operation(), tokio::time::Instant::now());
        fixture.cluster.isolate(a);
        let first = client.call_as(operation, a, Request::Write(write(&once(1))), 2000).await;
        first.expect_err("it has no majority");
        let remaining_ms = 2000_u32.saturating_sub(started.elapsed().as_millis() as u32);
        let retry = Request::Write(WriteRequest { is_retry: true, ..write(&once(1)) });
        client.call_as(operation, b, retry, remaining_ms).await.is_ok()
            && fixture.get(b, KEY).await.expect("up") == "1"
    });
}

/// Only the proposer has accepted a write. A later read completes it.
#[test]
fn write_without_a_majority_reports_an_unknown_outcome() {
    check(Mutation::RefusedIsNotApplied, async || {
        let (mut fixture, [a, b, c]) = StrongFixture::start().await;
        fixture.put(a, "ann", ChangeCondition::None).await.expect("up");
        fixture.cluster.crash_all(&[b, c]);
        let failure = fixture.put(a, "ben", ChangeCondition::None).await.expect_err("no majority");
        fixture.cluster.boot_all(&[b, c]).await;
        fixture.cluster.settle().await;
        assert_eq!(fixture.get(a, KEY).await.expect("up"), "ben");
        failure.effect == WriteEffect::Unknown
    });
}

/// The first attempt arrives after its retry has been applied and evicted from the record's
/// history.
#[test]
fn delayed_first_attempt_is_not_applied_twice() {
    check(Mutation::RaiseSince, async || {
        let (mut fixture, [a, b, _]) = StrongFixture::start().await;
        let client = fixture.bucket.client().clone();
        let operation_id = client.next_operation();
        let add = |is_retry| Request::Write(WriteRequest { is_retry, ..write(&once(1)) });
        client.call_as(operation_id, a, add(true), 2000).await.expect("up");
        for _ in 0..OVER_DEDUP_LIMIT {
            fixture.call(a, add(false)).await.expect("up");
        }
        fixture.cluster.crash(a);
        fixture.cluster.settle().await;
        let sum = fixture.get(b, KEY).await.expect("two are up");
        drop(client.call_as(operation_id, b, add(false), 2000).await);
        fixture.get(b, KEY).await.expect("two are up") == sum
    });
}

/// Two old owners have not learned of a move and continue. The other three nodes are a majority of
/// all five.
#[test]
fn write_during_a_move_needs_a_majority_of_the_old_owners() {
    check(Mutation::OneMajority, async || {
        let (mut fixture, [a, b, c, d, e]) = StrongFixture::start().await;
        fixture.cluster.split(&[a, b]);
        fixture.begin_move([d, e, c]).await;
        fixture.put(a, "ann", ChangeCondition::Absent).await.expect("two of three");
        fixture.put(c, "ben", ChangeCondition::Absent).await.is_err()
    });
}

/// A condition fails against a value that only the proposer has, and then the proposer crashes.
#[test]
fn failed_condition_is_reported_only_after_a_majority_accepts() {
    check(Mutation::EarlyNotMet, async || {
        let (mut fixture, [a, b, c]) = StrongFixture::start().await;
        fixture.drop_requests(&[b, c], is_accept);
        fixture.put(a, "ann", ChangeCondition::None).await.expect_err("no peer accepts");
        let failure =
            fixture.put(a, "ben", ChangeCondition::Absent).await.expect_err("no peer accepts");
        fixture.cluster.crash(a);
        fixture.drop_requests(&[b, c], |_| false);
        fixture.cluster.settle().await;
        assert_eq!(fixture.get(b, KEY).await.expect("two are up"), "");
        failure.code != ErrorCode::ConditionNotMet
    });
}

/// The joiner promises a ballot before it copies. After the move it forms a majority with the owner
/// that missed the value.
#[test]
fn joining_owner_copies_records_despite_a_higher_promise() {
    check(Mutation::CopyObeysPromise, async || {
        let (mut fixture, [a, b, c, d]) = StrongFixture::start().await;
        fixture.drop_requests(&[c], is_accept);
        fixture.put(a, "ann", ChangeCondition::None).await.expect("two of three");
        fixture.drop_requests(&[a], |request| matches!(request, Request::Copy(_)));
        fixture.begin_move([d, b, c]).await;
        fixture.prepare(b, &[d]).await;
        fixture.drop_requests(&[a, c], |_| false);
        sleep(Duration::from_secs(60)).await;
        let partitions = vec![(fixture.partition, fixture.cluster.view.epoch())];
        fixture.change_ring(d, MembershipCommand::Finish { partitions }).await;
        fixture.cluster.crash(b);
        fixture.cluster.settle().await;
        fixture.get(c, KEY).await.expect("two are up") == "ann"
    });
}

/// Both owners that had the latest value lose their disks. Each can synchronize only with the owner
/// that missed it.
#[test]
fn one_intact_peer_is_not_enough_to_vote_after_disk_loss() {
    check(Mutation::VoteAfterOne, async || {
        let (mut fixture, [a, b, c]) = StrongFixture::start().await;
        fixture.cluster.enable_anti_entropy();
        fixture.put(a, "ann", ChangeCondition::None).await.expect("up");
        fixture.cluster.crash(a);
        fixture.cluster.settle().await;
        fixture.put(b, "ben", ChangeCondition::None).await.expect("two of three");
        fixture.cluster.wipe(b);
        fixture.cluster.wipe(c);
        fixture.cluster.boot_all(&[a, b, c]).await;
        sleep(RECOVERY_TIME).await;
        fixture.get(a, KEY).await.is_err()
    });
}

/// One key misses the commit of its transaction while many other transactions finish at the anchor.
#[test]
fn anchor_retains_a_commit_until_all_keys_have_applied_it() {
    check(Mutation::ForgetOutcomeEarly, async || {
        let (fixture, [a, b, c, d]) = StrongFixture::start().await;
        let mut keys = (0..).map(|number| format!("other{number}"));
        let other =
            keys.find(|key| !fixture.bucket.owners(key).contains(&a)).expect("such a key exists");
        let parts = [KEY, &other].map(|key| TransactionPart {
            key: Bytes::copy_from_slice(key.as_bytes()),
            condition: ChangeCondition::None,
            bucket: None,
            token: 0,
            ttl_ms: None,
            operation: put("ann").encode().into(),
        });
        let transact = |parts: &[TransactionPart]| {
            Request::Transact(TransactRequest::new(Bytes::new(), false, parts))
        };
        fixture.drop_requests(&[b, c, d], |request| {
            matches!(request, Request::StrongWrite(it) if it.phase == TransactionPhase::Finish { commit: true })
        });
        fixture.call(a, transact(&parts)).await.expect("up");
        for _ in 0..OVER_DEDUP_LIMIT {
            fixture.call(a, transact(&parts[..1])).await.expect("up");
        }
        fixture.get(b, &other).await.expect("up") == "ann"
    });
}

#[test]
fn transaction_with_a_damaged_first_key_does_not_block_its_other_keys() {
    check(Mutation::AnchorAtDamagedKey, async || {
        let (fixture, nodes @ [a, _, _]) = StrongFixture::start().await;
        fixture.put(a, "ann", ChangeCondition::None).await.expect("up");
        fixture.cluster.settle().await;
        for node in nodes {
            let store = fixture.cluster.store(node);
            assert!(store.damage(atoll_node::storage::Keyspace::Data, &fixture.bucket.row(KEY)));
        }
        let parts = [KEY, "intact"].map(|key| TransactionPart {
            key: Bytes::copy_from_slice(key.as_bytes()),
            condition: ChangeCondition::None,
            bucket: None,
            token: 0,
            ttl_ms: None,
            operation: put("ben").encode().into(),
        });
        let transact = Request::Transact(TransactRequest::new(Bytes::new(), false, &parts));
        fixture.call(a, transact).await.expect_err("the first key is lost");
        fixture.cluster.settle().await;
        let failure =
            fixture.put(a, "ben", ChangeCondition::None).await.expect_err("the key is lost");
        assert_eq!(failure.code, ErrorCode::Corrupt, "{failure}");
        fixture.get(a, "intact").await.is_ok()
    });
}
