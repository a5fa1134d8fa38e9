//! Strong keys: as if there were one copy, whoever is asked and whatever fails.

use std::{collections::BTreeSet, time::Duration};

use atoll_antientropy::{Increment, Kind, Operation, Reading};
use atoll_node::storage::Space;
use atoll_paxos::Condition;
use atoll_ring::{Command, NodeId, QuorumRequest};
use atoll_wire::{
    Effect, ErrorCode, Failure, Get, Promise, Repair, RepairRun, Reply, Request, Stored, Write,
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::{
    bucket::Bucket,
    cluster::{Cluster, DEFAULT},
    rebalance::Ring,
};

pub(crate) const N: [NodeId; 4] = [NodeId(1), NodeId(2), NodeId(3), NodeId(4)];

pub(crate) struct Strong(pub(crate) Bucket);

/// A change, and what must be so.
#[derive(Clone)]
pub(crate) struct Wanted {
    operation: Operation,
    condition: Condition,
    /// The number of an operation that is repeated, and what its client had heard.
    again: Option<(u128, Bytes)>,
}

pub(crate) fn put(value: &str) -> Wanted {
    let value = Bytes::copy_from_slice(value.as_bytes());
    wanted(Operation::Put { value, expires_ms: None })
}

pub(crate) fn add(number: i64) -> Wanted {
    wanted(Operation::Increment(Increment::Once(number)))
}

pub(crate) fn wanted(operation: Operation) -> Wanted {
    Wanted { operation, condition: Condition::None, again: None }
}

impl Wanted {
    pub(crate) fn only_if(self, condition: Condition) -> Wanted {
        Wanted { condition, ..self }
    }
}

impl Strong {
    pub(crate) async fn create(cluster: &Cluster) -> Strong {
        Strong(Bucket::create(cluster, Kind::Strong).await)
    }

    pub(crate) async fn change(
        &self,
        via: NodeId,
        key: &str,
        wanted: Wanted,
    ) -> Result<Stored, Failure> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let (number, context, tried) = match wanted.again {
            Some((number, context)) => (number, context, true),
            None => (self.0.client().next_operation(), Bytes::new(), false),
        };
        let quorum = QuorumRequest::default();
        let write = Write {
            condition: wanted.condition,
            context,
            tried,
            ..Write::new(key, quorum, &wanted.operation)
        };
        match self.0.client().call_as(number, via, Request::Write(write), 2000).await? {
            Reply::Written(stored) => Ok(stored),
            other => panic!("a write was answered with {other:?}"),
        }
    }

    /// The revision that a change has made, and the sum if it counted.
    pub(crate) async fn done(&self, via: NodeId, key: &str, wanted: Wanted) -> (u64, Option<i64>) {
        let stored = self.change(via, key, wanted).await.expect("a majority is up");
        let agreed = stored.receipt.agreed.expect("it is strong");
        (agreed.revision, agreed.sum)
    }

    pub(crate) async fn get(
        &self,
        via: NodeId,
        key: &str,
    ) -> Result<(u64, Option<String>), Failure> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let quorum = QuorumRequest::default();
        let get = Get { key, session: None, quorum, repair: Repair::Async, newer_than: None };
        match self.0.client().call(via, Request::Get(get), 2000).await? {
            Reply::Found(found) => {
                assert_eq!(found.receipt.promise(), Promise::Linearizable);
                let reading = Reading::decode(&found.reading).expect("a reading");
                let Reading::Strong { revision, value } = reading else { panic!("{reading:?}") };
                let text = |value: Bytes| String::from_utf8(value.to_vec()).expect("text");
                Ok((revision, value.map(text)))
            }
            other => panic!("a get was answered with {other:?}"),
        }
    }

    /// Waits for something newer than a revision: the new one, the one before it, and the value.
    async fn newer(
        &self,
        via: NodeId,
        key: &str,
        than: u64,
    ) -> Result<(u64, u64, Option<String>), ErrorCode> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let (quorum, repair) = (QuorumRequest::default(), Repair::Async);
        let get = Get { key, session: None, quorum, repair, newer_than: Some(than) };
        let found = match self.0.client().call(via, Request::Get(get), 20_000).await {
            Ok(Reply::Found(found)) => found,
            Ok(other) => panic!("a get was answered with {other:?}"),
            Err(failure) => return Err(failure.code),
        };
        let before = found.receipt.agreed.expect("a strong key").before.expect("it says so");
        match Reading::decode(&found.reading).expect("a reading") {
            Reading::Strong { revision, value } => {
                let text = |value: Bytes| String::from_utf8(value.to_vec()).expect("text");
                Ok((revision, before, value.map(text)))
            }
            other => panic!("a strong key was read as {other:?}"),
        }
    }

    pub(crate) async fn assert_is(&self, via: NodeId, key: &str, value: &str) {
        let (_, found) = self.get(via, key).await.expect("a majority is up");
        assert_eq!(found.as_deref(), Some(value), "{key} via {via}");
    }
}

/// Whoever is asked sees the latest value, and each change follows from the one before.
#[tokio::test(start_paused = true)]
async fn every_node_sees_the_latest_value() {
    let cluster = Cluster::start(4).await;
    let bucket = Strong::create(&cluster).await;
    assert_eq!(bucket.get(N[0], "seat").await.expect("all are up"), (0, None));
    let mut last = 0;
    for turn in 0..12 {
        let value = format!("v{turn}");
        let (revision, _) = bucket.done(N[turn % 4], "seat", put(&value)).await;
        assert!(revision > last, "revisions rise");
        last = revision;
        for via in N {
            assert_eq!(bucket.get(via, "seat").await.expect("up"), (revision, Some(value.clone())));
        }
    }
    let stored = bucket.change(N[0], "seat", put("again")).await.expect("up");
    let agreed = stored.receipt.agreed.expect("it is strong");
    assert_eq!((agreed.before, agreed.round_trips), (Some(last), 1), "the home has not changed");
    let deleted = bucket.done(N[1], "seat", wanted(Operation::Clear)).await;
    assert_eq!(bucket.get(N[2], "seat").await.expect("up"), (deleted.0, None));
}

/// A condition that is not met changes nothing, and says what is there.
#[tokio::test(start_paused = true)]
async fn a_condition_decides() {
    let cluster = Cluster::start(3).await;
    let bucket = Strong::create(&cluster).await;
    let (first, _) = bucket.done(N[0], "seat", put("ann").only_if(Condition::Absent)).await;
    let refused = |wanted: Wanted| async {
        let failure = bucket.change(N[1], "seat", wanted).await.expect_err("it is taken");
        assert_eq!(
            (failure.code, failure.effect),
            (ErrorCode::ConditionNotMet, Effect::NotApplied)
        );
        failure.receipt.and_then(|receipt| receipt.agreed).expect("it is strong").revision
    };
    assert_eq!(refused(put("ben").only_if(Condition::Absent)).await, first);
    assert_eq!(refused(put("ben").only_if(Condition::Revision(first + 1))).await, first);
    assert_eq!(refused(put("ben").only_if(Condition::value(b"carl"))).await, first);
    let (second, _) = bucket.done(N[2], "seat", put("ben").only_if(Condition::value(b"ann"))).await;
    let (third, _) =
        bucket.done(N[2], "seat", put("carl").only_if(Condition::Revision(second))).await;
    assert_eq!(bucket.get(N[0], "seat").await.expect("up"), (third, Some("carl".into())));
}

/// Many clients at all nodes count at the same time: each number comes once, and none is left out. What is repeated counts once.
#[tokio::test(start_paused = true)]
async fn numbers_come_once() {
    let cluster = Cluster::start(4).await;
    let bucket = Strong::create(&cluster).await;
    let counting = (0..100).map(|turn| bucket.done(N[turn % 4], "next", add(1)));
    let numbers: BTreeSet<i64> =
        join_all(counting).await.into_iter().filter_map(|(_, sum)| sum).collect();
    assert_eq!(numbers, (1..=100).collect());

    let first = bucket.change(N[0], "next", add(1)).await.expect("up");
    let number = bucket.0.client().next_operation();
    let again = Wanted { again: Some((number, first.context)), ..add(10) };
    for via in [N[0], N[3], N[1], N[2]] {
        assert_eq!(bucket.done(via, "next", again.clone()).await.1, Some(111));
    }
    bucket.assert_is(N[1], "next", "111").await;
    let other = Wanted { again: again.again.clone(), ..add(9) };
    let failure = bucket.change(N[2], "next", other).await.expect_err("the number is used");
    assert_eq!(failure.code, ErrorCode::BadOperation, "{failure}");
    let apples = bucket.done(N[0], "text", put("apples")).await;
    let failure = bucket.change(N[1], "text", add(1)).await.expect_err("no number");
    assert_eq!(failure.code, ErrorCode::NotANumber);
    assert_eq!(bucket.get(N[1], "text").await.expect("up").0, apples.0);
}

/// With one of three owners gone it goes on; with two gone nothing is done, and the error says who is missing.
#[tokio::test(start_paused = true)]
async fn more_than_half_of_the_owners_are_needed() {
    let mut cluster = Cluster::start(4).await;
    let bucket = Strong::create(&cluster).await;
    let owners = bucket.0.owners("seat");
    let other = *N.iter().find(|node| !owners.contains(node)).expect("one owns nothing of it");
    bucket.done(other, "seat", put("ann")).await;
    cluster.crash(owners[0]);
    cluster.settle().await;
    bucket.done(other, "seat", put("ben")).await;
    bucket.assert_is(owners[2], "seat", "ben").await;
    cluster.crash(owners[1]);
    cluster.settle().await;
    for via in [other, owners[2]] {
        let failure = bucket.change(via, "seat", put("carl")).await.expect_err("no majority");
        assert_eq!(
            (failure.code, failure.effect),
            (ErrorCode::WriteQuorumNotMet, Effect::NotApplied),
            "{failure}"
        );
        assert!(failure.detail.contains(&format!("{}: down", owners[1])), "{failure}");
        let failure = bucket.get(via, "seat").await.expect_err("no majority");
        assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet, "{failure}");
    }
    cluster.boot_all(&owners[..2]).await;
    cluster.settle().await;
    bucket.assert_is(other, "seat", "ben").await;
    let (revision, _) = bucket.done(other, "seat", put("carl")).await;
    assert_eq!(bucket.get(owners[0], "seat").await.expect("up").0, revision);
}

/// Whatever was acknowledged is there after all have lost power.
#[tokio::test(start_paused = true)]
async fn what_was_agreed_on_survives_a_power_loss() {
    let mut cluster = Cluster::start(3).await;
    let bucket = Strong::create(&cluster).await;
    for round in 0..5 {
        let value = format!("v{round}");
        let (revision, _) = bucket.done(N[round % 3], "seat", put(&value)).await;
        cluster.crash_all(&N[..3]);
        cluster.boot_all(&N[..3]).await;
        cluster.settle().await;
        assert_eq!(bucket.get(N[0], "seat").await.expect("up"), (revision, Some(value)));
    }
}

/// An owner that was away is brought what it has missed, without anybody reading or writing.
#[tokio::test(start_paused = true)]
async fn an_owner_that_was_away_is_repaired() {
    let mut cluster = Cluster::start(3).await;
    let bucket = Strong::create(&cluster).await;
    cluster.release_exchange();
    bucket.done(N[0], "seat", put("ann")).await;
    cluster.crash(N[2]);
    cluster.settle().await;
    bucket.done(N[0], "seat", put("ben")).await;
    cluster.boot(N[2]).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    let states = N[..3].iter().map(|node| bucket.0.state(&cluster, *node, "seat"));
    let states: Vec<_> = states.collect();
    assert!(states[0].is_some() && states.iter().all(|state| *state == states[0]), "{states:?}");
}

/// An owner that has lost its memory has no say until it has heard the others; then it has one again.
#[tokio::test(start_paused = true)]
async fn who_has_forgotten_has_no_vote() {
    let mut cluster = Cluster::start(3).await;
    let bucket = Strong::create(&cluster).await;
    cluster.release_exchange();
    bucket.done(N[0], "seat", put("ann")).await;
    cluster.wipe(N[2]);
    cluster.boot(N[2]).await;
    cluster.settle().await;
    cluster.crash(N[1]);
    cluster.settle().await;
    let failure = bucket.change(N[0], "seat", put("ben")).await.expect_err("one vote of three");
    assert_eq!(failure.code, ErrorCode::WriteQuorumNotMet, "{failure}");
    assert!(failure.detail.contains("n3: in doubt"), "{failure}");
    cluster.boot(N[1]).await;
    tokio::time::sleep(Duration::from_secs(120)).await;
    cluster.crash(N[1]);
    cluster.settle().await;
    bucket.done(N[0], "seat", put("ben")).await;
    bucket.assert_is(N[2], "seat", "ben").await;
}

/// Two of three have lost their disks: they are no witnesses for each other, and nobody says that an older value is the latest. Somebody has
/// to decide that it is.
#[tokio::test(start_paused = true)]
async fn two_that_have_forgotten_decide_nothing() {
    let mut cluster = Cluster::start(3).await;
    let bucket = Strong::create(&cluster).await;
    cluster.release_exchange();
    bucket.done(N[0], "seat", put("ann")).await;
    cluster.crash(N[0]);
    cluster.settle().await;
    let (revision, _) = bucket.done(N[1], "seat", put("ben")).await;
    cluster.wipe(N[1]);
    cluster.wipe(N[2]);
    cluster.boot_all(&N[..3]).await;
    tokio::time::sleep(Duration::from_secs(300)).await;
    for via in &N[..3] {
        let failure = bucket.get(*via, "seat").await.expect_err("what ben has done is nowhere");
        assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet, "{failure}");
    }
    let accept = Request::RepairRun(RepairRun { partition: None, accept_loss: true });
    cluster.client().call(N[1], accept, 1000).await.expect("it is up");
    tokio::time::sleep(Duration::from_secs(120)).await;
    bucket.assert_is(N[2], "seat", "ann").await;
    let (next, _) = bucket.done(N[0], "seat", put("carl")).await;
    assert!(next > revision, "a revision is given out once");
}

/// Whoever waits for something newer is told as soon as there is something, through whichever node it asks, and though a partition moves or the node
/// that it asked has missed the change. Revisions rise, and each names the one before.
#[tokio::test(start_paused = true)]
async fn who_watches_sees_the_last_value() {
    let cluster = Cluster::start(4).await;
    let bucket = Strong::create(&cluster).await;
    let (first, _) = bucket.done(N[0], "seat", put("ann")).await;
    let told = join_all(N.iter().map(|via| bucket.newer(*via, "seat", 0))).await;
    assert!(told.iter().all(|told| *told == Ok((first, 0, Some("ann".into())))), "{told:?}");

    let begun = tokio::time::Instant::now();
    let watching = join_all(N.iter().map(|via| bucket.newer(*via, "seat", first)));
    let change = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        bucket.done(N[1], "seat", put("ben")).await.0
    };
    let (told, second) = tokio::join!(watching, change);
    assert!(told.iter().all(|told| *told == Ok((second, first, Some("ben".into())))), "{told:?}");
    assert!(begun.elapsed() < Duration::from_secs(5), "not only when it looks again by itself");

    // one that hears of nothing looks now and then
    let away = bucket.0.owners("seat")[2];
    cluster.isolate(away);
    cluster.settle().await;
    let others = bucket.0.owners("seat")[0];
    let (third, _) = bucket.done(others, "seat", put("carl")).await;
    bucket.newer(away, "seat", second).await.expect_err("alone it knows nothing");
    cluster.rejoin(away);
    cluster.settle().await;
    assert_eq!(bucket.newer(away, "seat", second).await, Ok((third, second, Some("carl".into()))));

    let nothing =
        bucket.newer(N[0], "seat", third).await.expect("time is over, and it says what there is");
    assert_eq!(nothing.0, third);
    let registers = Bucket::create(&cluster, Kind::Register).await;
    let refused = Strong(registers).newer(N[0], "seat", 0).await.expect_err("it has no order");
    assert_eq!(refused, ErrorCode::WrongKind);
}

/// A damaged record is fetched anew, and the key is there all the while. Then its owner has a say again.
#[tokio::test(start_paused = true)]
async fn a_damaged_record_costs_one_vote() {
    let mut cluster = Cluster::start(3).await;
    let bucket = Strong::create(&cluster).await;
    cluster.release_exchange();
    bucket.done(N[0], "seat", put("ann")).await;
    assert!(cluster.store(N[0]).damage(Space::Data, &bucket.0.row("seat")));
    for via in &N[..3] {
        bucket.assert_is(*via, "seat", "ann").await;
    }
    bucket.done(N[0], "seat", put("ben")).await;
    tokio::time::sleep(Duration::from_secs(120)).await;
    bucket.assert_is(N[0], "seat", "ben").await;
    let states = N[..3].iter().map(|node| bucket.0.state(&cluster, *node, "seat"));
    let states: Vec<_> = states.collect();
    assert!(states.iter().all(|state| *state == states[1]), "{states:?}");
    assert!(cluster.store(N[1]).damage(Space::Data, &bucket.0.row("seat")));
    bucket.assert_is(N[1], "seat", "ben").await;
    tokio::time::sleep(Duration::from_secs(120)).await;
    cluster.crash(N[2]);
    cluster.settle().await;
    bucket.done(N[0], "seat", put("carl")).await;
    bucket.assert_is(N[1], "seat", "carl").await;
}

/// Of two owners that are up one has missed the latest change, and the record of the other one is damaged, which nobody has seen yet. Whoever
/// comes upon it while it answers has no say in that answer, be it a read, a promise or the acceptance of a change.
#[tokio::test(start_paused = true)]
async fn damage_that_nobody_has_seen_is_no_vote() {
    let acts =
        [true, false].into_iter().flat_map(|is_known| (0..4).map(move |act| (is_known, act)));
    for (is_known, act) in acts {
        let mut cluster = Cluster::start(3).await;
        let bucket = Strong::create(&cluster).await;
        if is_known {
            bucket.done(N[1], "seat", put("ann")).await;
        }
        cluster.isolate(N[1]);
        cluster.settle().await;
        bucket.done(N[2], "seat", put("ben")).await;
        assert!(cluster.store(N[0]).damage(Space::Data, &bucket.0.row("seat")));
        cluster.crash(N[2]);
        cluster.rejoin(N[1]);
        cluster.settle().await;
        let told = match act {
            0 => bucket.get(N[0], "seat").await.map(drop),
            1 => bucket.get(N[1], "seat").await.map(drop),
            2 => bucket.change(N[0], "seat", put("carl")).await.map(drop),
            _ => bucket.change(N[1], "seat", put("carl")).await.map(drop),
        };
        told.expect_err("what ben has done is with an owner that is down");
        cluster.boot(N[2]).await;
        cluster.settle().await;
        bucket.assert_is(N[1], "seat", "ben").await;
    }
}

/// An era begins in the middle of a move. Whoever enters begins anew, and has every key in the end: it compares trees, which have to forget what it
/// drops.
#[tokio::test(start_paused = true)]
async fn who_enters_copies_anew_when_an_era_begins() {
    let mut ring = Ring::start().await;
    let bucket = Strong::create(&ring.cluster).await;
    let partition = ring.partition.0.to_be_bytes();
    let keys = (0..).map(|number| format!("s{number}"));
    let keys: Vec<String> =
        keys.filter(|key| bucket.0.row(key).starts_with(&partition)).take(80).collect();
    for key in &keys {
        bucket.done(ring.at[0], key, put("ann")).await;
    }
    ring.want(&[3, 4, 2]).await;
    ring.begin().await;
    ring.until_done(3).await;
    ring.until_done(4).await;
    ring.change(Command::Incarnation { node: ring.at[2], incarnation: 1 }).await;
    ring.until_done(3).await;
    ring.until_done(4).await;
    ring.finish().await;
    for key in &keys {
        bucket.assert_is(ring.at[3], key, "ann").await;
    }
}

/// Levels have no meaning, and whoever gives some is told so.
#[tokio::test(start_paused = true)]
async fn levels_are_refused() {
    let cluster = Cluster::start(3).await;
    let bucket = Strong::create(&cluster).await;
    let put = Operation::Put { value: Bytes::from_static(b"v"), expires_ms: None };
    let failure = bucket.0.change(N[0], "k", &put, &Default::default(), &DEFAULT).await;
    assert_eq!(failure.expect_err("sloppy is given").code, ErrorCode::BadQuorum);
    let add = Operation::Add(vec![Bytes::from_static(b"e")]);
    let failure = bucket.change(N[0], "k", wanted(add)).await;
    assert_eq!(failure.expect_err("no set").code, ErrorCode::WrongKind);
}

/// Without a majority of the voters strong keys go on. Only an owner that has lost its memory waits: it needs a new number to vote.
#[tokio::test(start_paused = true)]
async fn a_frozen_ring_holds_up_only_an_owner_without_memory() {
    let mut cluster = Cluster::start(3).await;
    cluster.release_exchange();
    let bucket = Strong::create(&cluster).await;
    cluster.log.set_majority(false);
    bucket.done(N[0], "seat", put("ann")).await;
    cluster.wipe(N[2]);
    cluster.boot(N[2]).await;
    for is_frozen in [true, false] {
        cluster.log.set_majority(!is_frozen);
        tokio::time::sleep(Duration::from_secs(120)).await;
        bucket.assert_is(N[2], "seat", "ann").await;
        cluster.isolate(N[1]);
        assert_eq!(bucket.get(N[0], "seat").await.is_err(), is_frozen);
        cluster.rejoin(N[1]);
    }
}

/// The requests of `Client::lock` and `Lock::release`, timed on slow links. The home's first change of the key needs promises, too.
#[tokio::test(start_paused = true)]
async fn a_free_lock_takes_two_round_trips_and_its_release_one() {
    const ROUND_TRIP: Duration = Duration::from_millis(100);
    let cluster = Cluster::start(3).await;
    let bucket = Strong::create(&cluster).await;
    let owners = bucket.0.owners("lock");
    for from in &owners {
        owners.iter().for_each(|to| cluster.network.slow(*from, *to, ROUND_TRIP / 2));
    }
    let trips = |since: Instant| since.elapsed().as_millis() / ROUND_TRIP.as_millis();
    let lock_and_release = async |via| {
        let begun = Instant::now();
        let (free, _) = bucket.get(via, "lock").await.expect("up");
        let (held, _) =
            bucket.done(via, "lock", put("ann").only_if(Condition::Revision(free))).await;
        let (to_lock, begun) = (trips(begun), Instant::now());
        bucket.done(via, "lock", wanted(Operation::Clear).only_if(Condition::Revision(held))).await;
        (to_lock, trips(begun))
    };
    assert_eq!(lock_and_release(owners[0]).await, (3, 1), "the first use");
    assert_eq!(lock_and_release(owners[0]).await, (2, 1));
    assert_eq!(lock_and_release(owners[1]).await, (3, 2), "handed over to the home");
}
