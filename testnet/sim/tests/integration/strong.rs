//! Rules of strong keys that few seeds meet, each as a scripted story.
//!
//! A story returns whether its clients were told the truth. That must hold for the node as it is, and fail with the deliberate bug
//! against the rule. A story that goes wrong on its way panics, and so catches nothing.

use std::time::Duration;

use atoll_node::mutation::{self, Mutation};
use atoll_paxos::{Condition, Memory, Phase};
use atoll_ring::Command;
use atoll_wire::{Effect, ErrorCode, Part, Request, Transact, Write};
use bytes::Bytes;
use tokio::time::sleep;

use crate::{
    bucket::{once, put},
    strong::stage::{KEY, Stage, write},
};

mod positions;
mod rollback;
mod stage;

/// Enough for an owner that has lost its disk to be compared with the others.
const DOUBT: Duration = Duration::from_secs(150);

/// More operations than a record remembers.
const MANY: usize = Memory::WITH_RECORD + 5;

fn check(bug: Mutation, story: impl AsyncFn() -> bool) {
    for bug in [None, Some(bug)] {
        mutation::set(bug);
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().expect("a runtime");
        assert_eq!(runtime.block_on(story()), bug.is_none(), "with {bug:?}");
    }
}

fn is_accept(request: &Request) -> bool {
    matches!(request, Request::Replicate(_) | Request::Batch(_))
}

/// Only the home has accepted a change. A later read completes it.
#[test]
fn a_change_without_a_majority_may_still_count() {
    check(Mutation::RefusedIsNotApplied, async || {
        let (mut stage, [a, b, c]) = Stage::start().await;
        stage.put(a, "ann", Condition::None).await.expect("up");
        stage.cluster.crash_all(&[b, c]);
        let failure = stage.put(a, "ben", Condition::None).await.expect_err("no majority");
        stage.cluster.boot_all(&[b, c]).await;
        stage.cluster.settle().await;
        assert_eq!(stage.get(a, KEY).await.expect("up"), "ben");
        failure.effect == Effect::Unknown
    });
}

/// The first attempt arrives when its repetition is done and forgotten.
#[test]
fn a_late_first_attempt_does_not_count_again() {
    check(Mutation::RaiseSince, async || {
        let (mut stage, [a, b, _]) = Stage::start().await;
        let client = stage.bucket.client().clone();
        let number = client.next_operation();
        let add = |tried| Request::Write(Write { tried, ..write(&once(1)) });
        client.call_as(number, a, add(true), 2000).await.expect("up");
        for _ in 0..MANY {
            stage.ask(a, add(false)).await.expect("up");
        }
        stage.cluster.crash(a);
        stage.cluster.settle().await;
        let sum = stage.get(b, KEY).await.expect("two are up");
        drop(client.call_as(number, b, add(false), 2000).await);
        stage.get(b, KEY).await.expect("two are up") == sum
    });
}

/// Two old owners have not heard of a move, and go on. The other three nodes are a majority of all five.
#[test]
fn a_move_needs_a_majority_of_the_old_owners() {
    check(Mutation::OneMajority, async || {
        let (mut stage, [a, b, c, d, e]) = Stage::start().await;
        stage.cluster.split(&[a, b]);
        stage.begin_move([d, e, c]).await;
        stage.put(a, "ann", Condition::Absent).await.expect("two of three");
        stage.put(c, "ben", Condition::Absent).await.is_err()
    });
}

/// A condition fails on a value that only the home has, and the home dies.
#[test]
fn a_failed_condition_waits_for_a_majority() {
    check(Mutation::EarlyNotMet, async || {
        let (mut stage, [a, b, c]) = Stage::start().await;
        stage.lose(&[b, c], is_accept);
        stage.put(a, "ann", Condition::None).await.expect_err("nobody accepts");
        let failure = stage.put(a, "ben", Condition::Absent).await.expect_err("nobody accepts");
        stage.cluster.crash(a);
        stage.lose(&[b, c], |_| false);
        stage.cluster.settle().await;
        assert_eq!(stage.get(b, KEY).await.expect("two are up"), "");
        failure.code != ErrorCode::ConditionNotMet
    });
}

/// The joiner promises a ballot before it copies. After the move it forms a majority with the owner that missed the value.
#[test]
fn a_joiner_copies_whatever_it_has_promised() {
    check(Mutation::CopyObeysPromise, async || {
        let (mut stage, [a, b, c, d]) = Stage::start().await;
        stage.lose(&[c], is_accept);
        stage.put(a, "ann", Condition::None).await.expect("two of three");
        stage.lose(&[a], |request| matches!(request, Request::Copy(_)));
        stage.begin_move([d, b, c]).await;
        stage.prepare(b, &[d]).await;
        stage.lose(&[a, c], |_| false);
        sleep(Duration::from_secs(60)).await;
        let partitions = vec![(stage.partition, stage.cluster.view.epoch())];
        stage.change_ring(d, Command::Finish { partitions }).await;
        stage.cluster.crash(b);
        stage.cluster.settle().await;
        stage.get(c, KEY).await.expect("two are up") == "ann"
    });
}

/// Both owners that had the latest value lose their disks. Each can hear only the one that missed it.
#[test]
fn one_witness_is_too_few_after_a_lost_disk() {
    check(Mutation::VoteAfterOne, async || {
        let (mut stage, [a, b, c]) = Stage::start().await;
        stage.cluster.release_exchange();
        stage.put(a, "ann", Condition::None).await.expect("up");
        stage.cluster.crash(a);
        stage.cluster.settle().await;
        stage.put(b, "ben", Condition::None).await.expect("two of three");
        stage.cluster.wipe(b);
        stage.cluster.wipe(c);
        stage.cluster.boot_all(&[a, b, c]).await;
        sleep(DOUBT).await;
        stage.get(a, KEY).await.is_err()
    });
}

/// A key does not hear that its transaction is committed, while many others end at the anchor.
#[test]
fn an_anchor_keeps_a_commit_until_all_keys_know() {
    check(Mutation::ForgetOutcomeEarly, async || {
        let (stage, [a, b, c, d]) = Stage::start().await;
        let mut keys = (0..).map(|number| format!("other{number}"));
        let other = keys.find(|key| !stage.bucket.owners(key).contains(&a)).expect("there is one");
        let parts = [KEY, &other].map(|key| Part {
            key: Bytes::copy_from_slice(key.as_bytes()),
            condition: Condition::None,
            token: 0,
            operation: put("ann").encode().into(),
        });
        let transact = |parts: &[Part]| Request::Transact(Transact::of(Bytes::new(), false, parts));
        stage.lose(&[b, c, d], |request| {
            matches!(request, Request::StrongWrite(it) if it.phase == Phase::Finish { commit: true })
        });
        stage.ask(a, transact(&parts)).await.expect("up");
        for _ in 0..MANY {
            stage.ask(a, transact(&parts[..1])).await.expect("up");
        }
        stage.get(b, &other).await.expect("up") == "ann"
    });
}

#[test]
fn transaction_with_a_damaged_first_key_does_not_block_its_other_keys() {
    check(Mutation::AnchorAtDamagedKey, async || {
        let (stage, nodes @ [a, _, _]) = Stage::start().await;
        stage.put(a, "ann", Condition::None).await.expect("up");
        stage.cluster.settle().await;
        for node in nodes {
            let store = stage.cluster.store(node);
            assert!(store.damage(atoll_node::storage::Space::Data, &stage.bucket.row(KEY)));
        }
        let parts = [KEY, "intact"].map(|key| Part {
            key: Bytes::copy_from_slice(key.as_bytes()),
            condition: Condition::None,
            token: 0,
            operation: put("ben").encode().into(),
        });
        let transact = Request::Transact(Transact::of(Bytes::new(), false, &parts));
        stage.ask(a, transact).await.expect_err("the first key is lost");
        stage.cluster.settle().await;
        let failure = stage.put(a, "ben", Condition::None).await.expect_err("the key is lost");
        assert_eq!(failure.code, ErrorCode::Corrupt, "{failure}");
        stage.get(a, "intact").await.is_ok()
    });
}
