//! Several strong keys changed as one, whoever dies in between; and changes that name the token of a lock.

use std::time::Duration;

use atoll_antientropy::{Increment, Operation};
use atoll_paxos::{Condition, LockNumber};
use atoll_ring::NodeId;
use atoll_wire::{
    Agreement, Effect, ErrorCode, Failure, Part, Reply, Request, Stored, StrongWrite, Transact,
    Write, limits::TRANSACTION_KEYS_MAX,
};
use bytes::Bytes;
use futures_util::future::join_all;

use crate::{
    cluster::Cluster,
    strong::{N, Strong, put},
};

pub(crate) fn part(key: &str, condition: Condition, operation: Option<Operation>) -> Part {
    let operation = operation.map_or_else(Bytes::new, |operation| operation.encode().into());
    Part { key: Bytes::copy_from_slice(key.as_bytes()), condition, token: 0, operation }
}

fn text(value: &str) -> Option<Operation> {
    Some(Operation::Put { value: Bytes::copy_from_slice(value.as_bytes()), expires_ms: None })
}

pub(crate) fn by(number: i64) -> Option<Operation> {
    Some(Operation::Increment(Increment::Once(number)))
}

impl Strong {
    /// As somebody who knows how far the keys are by now.
    pub(crate) async fn transact(
        &self,
        via: NodeId,
        parts: &[Part],
    ) -> Result<Vec<Agreement>, Failure> {
        let heard = self.change(via, "heard", put("")).await.expect("a majority is up").context;
        let number = self.0.client().next_operation();
        self.transact_as(number, heard, via, parts).await
    }

    async fn transact_as(
        &self,
        number: u128,
        heard: Bytes,
        via: NodeId,
        parts: &[Part],
    ) -> Result<Vec<Agreement>, Failure> {
        let request = Request::Transact(Transact::of(heard, false, parts));
        let Reply::Many(replies) = self.0.client().call_as(number, via, request, 20_000).await?
        else {
            panic!("a transaction was answered as none is")
        };
        let agreed = |reply| match reply {
            Reply::Written(stored) => *stored.receipt.agreed.expect("they are strong"),
            other => panic!("a change was answered with {other:?}"),
        };
        Ok(replies.read().expect("answers").into_iter().map(agreed).collect())
    }

    /// A change that names a token.
    async fn under(
        &self,
        via: NodeId,
        key: &str,
        value: &str,
        token: u64,
    ) -> Result<Stored, Failure> {
        let Part { key, operation, .. } = part(key, Condition::None, text(value));
        let write = Write { operation, ..Write::put(key, Default::default(), Bytes::new()) };
        let write = StrongWrite { token, ..write.into() };
        match self.0.client().call(via, Request::StrongWrite(write), 2000).await? {
            Reply::Written(stored) => Ok(stored),
            other => panic!("a write was answered with {other:?}"),
        }
    }

    pub(crate) async fn number(&self, via: NodeId, key: &str) -> i64 {
        let (_, value) = self.get(via, key).await.expect("a majority is up");
        value.map_or(0, |value| value.parse().expect("a number"))
    }
}

/// All keys change or none, and everybody sees the new values at once. Whoever repeats it is told the same.
#[tokio::test(start_paused = true)]
async fn all_keys_change_or_none() {
    let cluster = Cluster::start(4).await;
    let bucket = Strong::create(&cluster).await;
    bucket.done(N[0], "ann", put("100")).await;
    let transfer = [
        part("ann", Condition::value(b"100"), by(-30)),
        part("ben", Condition::Absent, by(30)),
        part("open", Condition::Absent, None),
    ];
    let number = bucket.0.client().next_operation();
    let first =
        bucket.transact_as(number, Bytes::new(), N[1], &transfer).await.expect("all is as wanted");
    let sums: Vec<Option<i64>> = first.iter().map(|agreed| agreed.sum).collect();
    assert_eq!(sums, [Some(70), Some(30), None]);
    for via in N {
        bucket.assert_is(via, "ann", "70").await;
        let (revision, value) = bucket.get(via, "ben").await.expect("a majority is up");
        assert_eq!((revision, value.as_deref()), (first[1].revision, Some("30")));
        assert_eq!(bucket.get(via, "open").await.expect("up").1, None);
    }
    let again =
        bucket.transact_as(number, Bytes::new(), N[3], &transfer).await.expect("it was done");
    let revisions =
        |all: &[Agreement]| all.iter().map(|agreed| agreed.revision).collect::<Vec<_>>();
    assert_eq!(revisions(&again)[..2], revisions(&first)[..2]);
    bucket.assert_is(N[2], "ben", "30").await;

    let failure = bucket.transact(N[2], &transfer).await.expect_err("ann has less by now");
    assert_eq!((failure.code, failure.effect), (ErrorCode::ConditionNotMet, Effect::NotApplied));
    assert!(failure.detail.contains("key `"), "{failure}");
    bucket.done(N[0], "open", put("no")).await;
    let closed = [part("ann", Condition::None, by(-1)), part("open", Condition::Absent, None)];
    bucket.transact(N[0], &closed).await.expect_err("it is closed");
    bucket.assert_is(N[3], "ann", "70").await;
}

/// What is no transaction is refused before anything is done.
#[tokio::test(start_paused = true)]
async fn what_is_no_transaction_is_refused() {
    let cluster = Cluster::start(3).await;
    let bucket = Strong::create(&cluster).await;
    let refusal = async |parts: &[Part]| {
        let failure = bucket.transact(N[0], parts).await.expect_err("it is none");
        assert_eq!(failure.effect, Effect::NotApplied);
        failure.code
    };
    let one = |key: &str| part(key, Condition::None, by(1));
    assert_eq!(refusal(&[]).await, ErrorCode::BadOperation);
    assert_eq!(refusal(&[one("a"), one("b"), one("a")]).await, ErrorCode::BadOperation);
    assert_eq!(refusal(&[one("a"), one("")]).await, ErrorCode::KeyLength);
    assert_eq!(
        refusal(&[one("a"), part("b", Condition::None, Some(Operation::Enable))]).await,
        ErrorCode::WrongKind
    );
    let long = |number: usize| one(&format!("{number:01000}"));
    let long: Vec<Part> = (0..TRANSACTION_KEYS_MAX).map(long).collect();
    assert_eq!(refusal(&long).await, ErrorCode::KeyLength);
    assert_eq!(bucket.get(N[0], "a").await.expect("up").0, 0);
}

/// A coordinator dies at any moment. Whoever comes next goes on, and finds all changes or none; and so does every reader.
#[tokio::test(start_paused = true)]
async fn a_dead_coordinator_blocks_nobody() {
    let mut cluster = Cluster::start(4).await;
    let bucket = Strong::create(&cluster).await;
    let mut seen = [0, 0];
    for moment in 0..24 {
        let (ann, ben) = (format!("ann{moment}"), format!("ben{moment}"));
        let owners = [bucket.0.owners(&ann), bucket.0.owners(&ben)].concat();
        let via = N[moment % 4];
        let transfer = [part(&ann, Condition::None, by(-5)), part(&ben, Condition::None, by(5))];
        let number = bucket.0.client().next_operation();
        let asked = bucket.transact_as(number, Bytes::new(), via, &transfer);
        let told = tokio::time::timeout(Duration::from_micros(moment as u64 * 300), asked).await;
        cluster.crash(via);
        cluster.settle().await;
        let next = *N.iter().find(|node| **node != via).expect("three are left");
        let found = (bucket.number(next, &ann).await, bucket.number(next, &ben).await);
        assert!([(0, 0), (-5, 5)].contains(&found), "{moment}: {found:?}, owners {owners:?}");
        if let Ok(Ok(_)) = told {
            assert_eq!(found, (-5, 5), "{moment}: it was acknowledged");
        }
        seen[usize::from(found.0 != 0)] += 1;
        let (_, sum) = bucket.done(next, &ben, crate::strong::add(1)).await;
        assert_eq!(sum, Some(found.1 + 1));
        cluster.boot(via).await;
        cluster.settle().await;
        assert_eq!(bucket.number(via, &ann).await, found.0);
    }
    assert!(seen[0] > 2 && seen[1] > 2, "both ends were met: {seen:?}");
}

/// Transfers in both directions between a few accounts get through, though each stands in the way of others; and nothing is lost or made.
#[tokio::test(start_paused = true)]
async fn transfers_that_meet_get_through() {
    let cluster = Cluster::start(4).await;
    let bucket = Strong::create(&cluster).await;
    let transfer = async |turn: usize| {
        let (from, to) = (turn % 4, (turn + 1 + turn / 4 % 3) % 4);
        let parts = [
            part(&format!("account{from}"), Condition::None, by(-1)),
            part(&format!("account{to}"), Condition::None, by(1)),
        ];
        let mut pause = 5 + turn as u64;
        loop {
            match bucket.transact(N[turn % 4], &parts).await {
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
    // so many at one anchor that it has to forget some, more than it remembers
    for turn in 0..150 {
        transfer(turn * 4).await;
    }
}

/// Whoever shows an older token than the key has seen is refused, also after a delete.
#[tokio::test(start_paused = true)]
async fn an_older_token_is_refused() {
    let cluster = Cluster::start(3).await;
    let bucket = Strong::create(&cluster).await;
    bucket.under(N[0], "page", "by the first", 7).await.expect("nobody came before");
    bucket.under(N[1], "page", "by the second", 9).await.expect("it is later");
    let failure = bucket.under(N[2], "page", "late", 7).await.expect_err("the lock was lost");
    assert_eq!((failure.code, failure.effect), (ErrorCode::TokenTooOld, Effect::NotApplied));
    assert!(failure.detail.contains('9'), "{failure}");
    bucket.assert_is(N[0], "page", "by the second").await;
    bucket.done(N[0], "page", crate::strong::wanted(Operation::Clear)).await;
    bucket.under(N[1], "page", "late", 8).await.expect_err("a deleted key remembers it");
    let late = Part { token: 8, ..part("page", Condition::None, text("late")) };
    let failure = bucket.transact(N[1], &[late, part("other", Condition::None, by(1))]).await;
    assert_eq!(failure.expect_err("so does a transaction").code, ErrorCode::TokenTooOld);
    assert_eq!(bucket.number(N[2], "other").await, 0);
}

/// Smaller or greater, alone or at either place in a transaction. It is not recorded, so the holder of the key's own lock goes on.
#[tokio::test(start_paused = true)]
async fn a_token_of_another_lock_is_refused() {
    let cluster = Cluster::start(3).await;
    let bucket = Strong::create(&cluster).await;
    let token =
        |lock: &[u8], revision| LockNumber::of("locks", lock).token(revision).expect("small");
    let own = token(b"nightly", 20);
    bucket.under(N[0], "page", "plain", 7).await.expect("nobody came before");
    bucket.under(N[0], "page", "own", own).await.expect("a plain number names no lock");
    for token in [token(b"weekly", 10), token(b"weekly", 30)] {
        let page = Part { token, ..part("page", Condition::None, text("foreign")) };
        let other = part("other", Condition::None, by(1));
        for answer in [
            bucket.under(N[1], "page", "foreign", token).await.map(drop),
            bucket.transact(N[1], &[page.clone(), other.clone()]).await.map(drop),
            bucket.transact(N[1], &[other, page]).await.map(drop),
        ] {
            let failure = answer.expect_err("the key has a lock");
            assert_eq!(
                (failure.code, failure.effect),
                (ErrorCode::TokenTooOld, Effect::NotApplied)
            );
            assert!(failure.detail.contains("from another lock"), "{failure}");
        }
        bucket.assert_is(N[2], "page", "own").await;
        bucket.under(N[2], "page", "own", own).await.expect("its token is still the greatest");
    }
}
