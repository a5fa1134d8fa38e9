//! Strong keys are linearizable through any node and under any failure.

use std::{collections::BTreeSet, time::Duration};

use atoll_antientropy::{Increment, Kind, Operation, ReadValue};
use atoll_node::storage::Keyspace;
use atoll_paxos::{Ballot, ChangeCondition};
use atoll_ring::{MembershipCommand, NodeId, QuorumRequest};
use atoll_wire::{
    BucketId, Channel, Envelope, ErrorCode, Failure, FetchRequest, GetRequest, Guarantee,
    ReadRepairMode, RepairRun, Reply, Request, Role, StrongWrite, WriteEffect, WriteRequest,
    WriteResponse,
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::{
    bucket::TestBucket,
    cluster::{DEFAULT, TestCluster},
    rebalance::RebalanceFixture,
};

const KEY: &str = "seat";
pub(crate) const N: [NodeId; 4] = [NodeId(1), NodeId(2), NodeId(3), NodeId(4)];

pub(crate) struct StrongBucket(pub(crate) TestBucket);

/// A change and its condition.
#[derive(Clone)]
pub(crate) struct StrongChange {
    operation: Operation,
    condition: ChangeCondition,
    ttl_ms: Option<u64>,
    /// For a retry: the operation ID and the client's original context.
    retry_of: Option<(u128, Bytes)>,
}

pub(crate) fn put(value: &str) -> StrongChange {
    let value = Bytes::copy_from_slice(value.as_bytes());
    unconditional(Operation::Put { value, expires_ms: None })
}

pub(crate) fn add(number: i64) -> StrongChange {
    unconditional(Operation::Increment(Increment::Once(number)))
}

pub(crate) fn unconditional(operation: Operation) -> StrongChange {
    StrongChange { operation, condition: ChangeCondition::None, ttl_ms: None, retry_of: None }
}

impl StrongChange {
    pub(crate) fn only_if(self, condition: ChangeCondition) -> StrongChange {
        StrongChange { condition, ..self }
    }

    pub(crate) fn ttl_ms(self, ttl_ms: u64) -> StrongChange {
        StrongChange { ttl_ms: Some(ttl_ms), ..self }
    }
}

impl StrongBucket {
    pub(crate) async fn create(cluster: &TestCluster) -> StrongBucket {
        StrongBucket(TestBucket::create(cluster, Kind::Strong).await)
    }

    pub(crate) async fn change(
        &self,
        via: NodeId,
        key: &str,
        change_request: StrongChange,
    ) -> Result<WriteResponse, Failure> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let (operation_id, context, is_retry) = match change_request.retry_of {
            Some((operation_id, context)) => (operation_id, context, true),
            None => (self.0.client().next_operation(), Bytes::new(), false),
        };
        let quorum = QuorumRequest::default();
        let write = WriteRequest {
            condition: change_request.condition,
            ttl_ms: change_request.ttl_ms,
            context,
            is_retry,
            ..WriteRequest::new(key, quorum, &change_request.operation)
        };
        match self.0.client().call_as(operation_id, via, Request::Write(write), 2000).await? {
            Reply::Written(stored) => Ok(stored),
            other => panic!("unexpected reply to a write: {other:?}"),
        }
    }

    /// Applies a change and returns its revision, and the sum if it was an increment.
    pub(crate) async fn apply(
        &self,
        via: NodeId,
        key: &str,
        change_request: StrongChange,
    ) -> (u64, Option<i64>) {
        let stored = self.change(via, key, change_request).await.expect("a majority is up");
        let consensus = stored.receipt.consensus.expect("the receipt has a consensus result");
        (consensus.revision, consensus.sum)
    }

    pub(crate) async fn get(
        &self,
        via: NodeId,
        key: &str,
    ) -> Result<(u64, Option<String>), Failure> {
        self.get_within(via, key, 2000).await
    }

    async fn get_within(
        &self,
        via: NodeId,
        key: &str,
        timeout_ms: u32,
    ) -> Result<(u64, Option<String>), Failure> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let quorum = QuorumRequest::default();
        let get = GetRequest {
            key,
            session: None,
            quorum,
            repair: ReadRepairMode::Async,
            newer_than: None,
            max_staleness_ms: None,
            downgrade_after_ms: None,
        };
        match self.0.client().call(via, Request::Get(get), timeout_ms).await? {
            Reply::Found(found) => {
                assert_eq!(found.receipt.guarantee(), Guarantee::Linearizable);
                let read_value = ReadValue::decode(&found.reading).expect("a valid read value");
                let ReadValue::Strong { revision, value, .. } = read_value else {
                    panic!("{read_value:?}")
                };
                let text = |value: Bytes| String::from_utf8(value.to_vec()).expect("text");
                Ok((revision, value.map(text)))
            }
            other => panic!("unexpected reply to a get: {other:?}"),
        }
    }

    /// Waits for a revision after `after_revision`. Returns the new revision, the previous one and
    /// the value.
    pub(crate) async fn wait_for_newer(
        &self,
        via: NodeId,
        key: &str,
        after_revision: u64,
    ) -> Result<(u64, u64, Option<String>), ErrorCode> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let (quorum, repair) = (QuorumRequest::default(), ReadRepairMode::Async);
        let get = GetRequest {
            key,
            session: None,
            quorum,
            repair,
            newer_than: Some(after_revision),
            max_staleness_ms: None,
            downgrade_after_ms: None,
        };
        let found = match self.0.client().call(via, Request::Get(get), 20_000).await {
            Ok(Reply::Found(found)) => found,
            Ok(other) => panic!("unexpected reply to a get: {other:?}"),
            Err(failure) => return Err(failure.code),
        };
        let before = found
            .receipt
            .consensus
            .expect("a strong key")
            .previous_revision
            .expect("the previous revision is set");
        match ReadValue::decode(&found.reading).expect("a valid read value") {
            ReadValue::Strong { revision, value, .. } => {
                let text = |value: Bytes| String::from_utf8(value.to_vec()).expect("text");
                Ok((revision, before, value.map(text)))
            }
            other => panic!("a strong key was read as {other:?}"),
        }
    }

    pub(crate) async fn assert_value(&self, via: NodeId, key: &str, value: &str) {
        let (_, actual) = self.get(via, key).await.expect("a majority is up");
        assert_eq!(actual.as_deref(), Some(value), "{key} via {via}");
    }
}

/// Each change builds on the previous one.
#[tokio::test(start_paused = true)]
async fn every_node_sees_the_latest_value() {
    let cluster = TestCluster::start(4).await;
    let bucket = StrongBucket::create(&cluster).await;
    assert_eq!(bucket.get(N[0], KEY).await.expect("all are up"), (0, None));
    let mut last = 0;
    for index in 0..12 {
        let value = format!("v{index}");
        let (revision, _) = bucket.apply(N[index % 4], KEY, put(&value)).await;
        assert!(revision > last, "revisions increase");
        last = revision;
        for via in N {
            assert_eq!(
                bucket.get(via, KEY).await.expect("the owners are up"),
                (revision, Some(value.clone()))
            );
        }
    }
    let stored = bucket.change(N[0], KEY, put("again")).await.expect("the owners are up");
    let consensus = stored.receipt.consensus.expect("the receipt has a consensus result");
    assert_eq!(
        (consensus.previous_revision, consensus.round_trips),
        (Some(last), 1),
        "the proposer is unchanged"
    );
    let deleted = bucket.apply(N[1], KEY, unconditional(Operation::Clear)).await;
    assert_eq!(bucket.get(N[2], KEY).await.expect("the owners are up"), (deleted.0, None));
}

/// A write is applied only if its condition is met.
#[tokio::test(start_paused = true)]
async fn unmet_condition_changes_nothing_and_returns_the_revision() {
    let cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    let (first, _) = bucket.apply(N[0], KEY, put("ann").only_if(ChangeCondition::Absent)).await;
    let refused = |change_request: StrongChange| async {
        let failure = bucket.change(N[1], KEY, change_request).await.expect_err("it is taken");
        assert_eq!(
            (failure.code, failure.effect),
            (ErrorCode::ConditionNotMet, WriteEffect::NotApplied)
        );
        failure
            .receipt
            .and_then(|receipt| receipt.consensus)
            .expect("the receipt has a consensus result")
            .revision
    };
    assert_eq!(refused(put("ben").only_if(ChangeCondition::Absent)).await, first);
    assert_eq!(refused(put("ben").only_if(ChangeCondition::Revision(first + 1))).await, first);
    assert_eq!(refused(put("ben").only_if(ChangeCondition::value(b"carl"))).await, first);
    let (second, _) =
        bucket.apply(N[2], KEY, put("ben").only_if(ChangeCondition::value(b"ann"))).await;
    let (third, _) =
        bucket.apply(N[2], KEY, put("carl").only_if(ChangeCondition::Revision(second))).await;
    assert_eq!(
        bucket.get(N[0], KEY).await.expect("the owners are up"),
        (third, Some("carl".into()))
    );
}

/// Concurrent increments through all nodes return each number exactly once, and a retry counts
/// once.
#[tokio::test(start_paused = true)]
async fn concurrent_increments_return_distinct_consecutive_numbers() {
    let cluster = TestCluster::start(4).await;
    let bucket = StrongBucket::create(&cluster).await;
    let counting = (0..100).map(|index| bucket.apply(N[index % 4], "next", add(1)));
    let numbers: BTreeSet<i64> =
        join_all(counting).await.into_iter().filter_map(|(_, sum)| sum).collect();
    assert_eq!(numbers, (1..=100).collect());

    let first = bucket.change(N[0], "next", add(1)).await.expect("the owners are up");
    let operation_id = bucket.0.client().next_operation();
    let retry = StrongChange { retry_of: Some((operation_id, first.context)), ..add(10) };
    for via in [N[0], N[3], N[1], N[2]] {
        assert_eq!(bucket.apply(via, "next", retry.clone()).await.1, Some(111));
    }
    bucket.assert_value(N[1], "next", "111").await;
    let other = StrongChange { retry_of: retry.retry_of.clone(), ..add(9) };
    let failure =
        bucket.change(N[2], "next", other).await.expect_err("the operation ID is already used");
    assert_eq!(failure.code, ErrorCode::OperationIdReused, "{failure}");
    let apples = bucket.apply(N[0], "text", put("apples")).await;
    let failure = bucket.change(N[1], "text", add(1)).await.expect_err("no number");
    assert_eq!(failure.code, ErrorCode::NotANumber);
    assert_eq!(bucket.get(N[1], "text").await.expect("the owners are up").0, apples.0);
}

/// With one of three owners down, requests succeed. With two down they have no effect, and the
/// error names the missing owners.
#[tokio::test(start_paused = true)]
async fn strong_key_needs_a_majority_of_its_owners() {
    let mut cluster = TestCluster::start(4).await;
    let bucket = StrongBucket::create(&cluster).await;
    let owners = bucket.0.owners(KEY);
    let other = *N.iter().find(|node| !owners.contains(node)).expect("one node is not an owner");
    bucket.apply(other, KEY, put("ann")).await;
    cluster.crash(owners[0]);
    cluster.settle().await;
    bucket.apply(other, KEY, put("ben")).await;
    bucket.assert_value(owners[2], KEY, "ben").await;
    cluster.crash(owners[1]);
    cluster.settle().await;
    for via in [other, owners[2]] {
        let failure = bucket.change(via, KEY, put("carl")).await.expect_err("no majority");
        assert_eq!(
            (failure.code, failure.effect),
            (ErrorCode::WriteQuorumNotMet, WriteEffect::NotApplied),
            "{failure}"
        );
        assert!(failure.detail.contains(&format!("{}: down", owners[1])), "{failure}");
        let failure = bucket.get(via, KEY).await.expect_err("no majority");
        assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet, "{failure}");
    }
    cluster.boot_all(&owners[..2]).await;
    cluster.settle().await;
    bucket.assert_value(other, KEY, "ben").await;
    let (revision, _) = bucket.apply(other, KEY, put("carl")).await;
    assert_eq!(bucket.get(owners[0], KEY).await.expect("the owners are up").0, revision);
}

#[tokio::test(start_paused = true)]
async fn acknowledged_strong_write_survives_a_power_loss_of_all_nodes() {
    let mut cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    for round in 0..5 {
        let value = format!("v{round}");
        let (revision, _) = bucket.apply(N[round % 3], KEY, put(&value)).await;
        cluster.crash_all(&N[..3]);
        cluster.boot_all(&N[..3]).await;
        cluster.settle().await;
        assert_eq!(
            bucket.get(N[0], KEY).await.expect("the owners are up"),
            (revision, Some(value))
        );
    }
}

/// No reads or writes are needed.
#[tokio::test(start_paused = true)]
async fn an_owner_that_was_away_is_repaired() {
    let mut cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    cluster.enable_anti_entropy();
    bucket.apply(N[0], KEY, put("ann")).await;
    cluster.crash(N[2]);
    cluster.settle().await;
    bucket.apply(N[0], KEY, put("ben")).await;
    cluster.boot(N[2]).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    let states = N[..3].iter().map(|node| bucket.0.state(&cluster, *node, KEY));
    let states: Vec<_> = states.collect();
    assert!(states[0].is_some() && states.iter().all(|state| *state == states[0]), "{states:?}");
}

/// An owner that has lost data does not vote.
#[tokio::test(start_paused = true)]
async fn wiped_owner_cannot_vote_until_it_has_synchronized() {
    let mut cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    cluster.enable_anti_entropy();
    bucket.apply(N[0], KEY, put("ann")).await;
    cluster.wipe(N[2]);
    cluster.boot(N[2]).await;
    cluster.settle().await;
    cluster.crash(N[1]);
    cluster.settle().await;
    let failure = bucket.change(N[0], KEY, put("ben")).await.expect_err("one vote of three");
    assert_eq!(failure.code, ErrorCode::WriteQuorumNotMet, "{failure}");
    assert!(failure.detail.contains("n3: unverified"), "{failure}");
    cluster.boot(N[1]).await;
    tokio::time::sleep(Duration::from_secs(120)).await;
    cluster.crash(N[1]);
    cluster.settle().await;
    bucket.apply(N[0], KEY, put("ben")).await;
    bucket.assert_value(N[2], KEY, "ben").await;
}

/// A majority that has lost data decides nothing.
///
/// Two wiped owners cannot confirm each other, so no node reports an older value as the latest
/// until an operator accepts the loss.
#[tokio::test(start_paused = true)]
async fn two_wiped_owners_block_the_key_until_the_loss_is_accepted() {
    let mut cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    cluster.enable_anti_entropy();
    bucket.apply(N[0], KEY, put("ann")).await;
    cluster.crash(N[0]);
    cluster.settle().await;
    let (revision, _) = bucket.apply(N[1], KEY, put("ben")).await;
    cluster.wipe(N[1]);
    cluster.wipe(N[2]);
    cluster.boot_all(&N[..3]).await;
    tokio::time::sleep(Duration::from_secs(300)).await;
    for via in &N[..3] {
        let failure = bucket.get(*via, KEY).await.expect_err("the latest write is lost");
        assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet, "{failure}");
    }
    let accept = Request::RepairRun(RepairRun { partition: None, accept_loss: true });
    cluster.client().call(N[1], accept, 1000).await.expect("the node is up");
    tokio::time::sleep(Duration::from_secs(120)).await;
    bucket.assert_value(N[2], KEY, "ann").await;
    let (next, _) = bucket.apply(N[0], KEY, put("carl")).await;
    assert!(next > revision, "revisions are never reused");
}

/// A watcher is notified promptly through any node, even one that missed the change. Revisions
/// increase, and each reply includes the previous one.
#[tokio::test(start_paused = true)]
async fn watch_delivers_the_latest_value_through_any_node() {
    let cluster = TestCluster::start(4).await;
    let bucket = StrongBucket::create(&cluster).await;
    let (first, _) = bucket.apply(N[0], KEY, put("ann")).await;
    let results = join_all(N.iter().map(|via| bucket.wait_for_newer(*via, KEY, 0))).await;
    assert!(
        results.iter().all(|result| *result == Ok((first, 0, Some("ann".into())))),
        "{results:?}"
    );

    let started_at = tokio::time::Instant::now();
    let watching = join_all(N.iter().map(|via| bucket.wait_for_newer(*via, KEY, first)));
    let change = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        bucket.apply(N[1], KEY, put("ben")).await.0
    };
    let (results, second) = tokio::join!(watching, change);
    assert!(
        results.iter().all(|result| *result == Ok((second, first, Some("ben".into())))),
        "{results:?}"
    );
    assert!(
        started_at.elapsed() < Duration::from_secs(5),
        "the watch must not wait for the periodic poll"
    );

    // A node that misses the change finds it by polling.
    let isolated = bucket.0.owners(KEY)[2];
    cluster.isolate(isolated);
    cluster.settle().await;
    let first_owner = bucket.0.owners(KEY)[0];
    let (third, _) = bucket.apply(first_owner, KEY, put("carl")).await;
    bucket.wait_for_newer(isolated, KEY, second).await.expect_err("an isolated node cannot read");
    cluster.rejoin(isolated);
    cluster.settle().await;
    assert_eq!(
        bucket.wait_for_newer(isolated, KEY, second).await,
        Ok((third, second, Some("carl".into())))
    );

    let unchanged = bucket
        .wait_for_newer(N[0], KEY, third)
        .await
        .expect("the watch times out and returns the current state");
    assert_eq!(unchanged.0, third);
    let registers = TestBucket::create(&cluster, Kind::Register).await;
    let refused = StrongBucket(registers)
        .wait_for_newer(N[0], KEY, 0)
        .await
        .expect_err("the bucket is not strong");
    assert_eq!(refused, ErrorCode::WrongKind);
}

/// The key stays available while the record is repaired, after which its owner can vote again.
#[tokio::test(start_paused = true)]
async fn corrupt_record_costs_only_one_vote() {
    let mut cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    cluster.enable_anti_entropy();
    bucket.apply(N[0], KEY, put("ann")).await;
    assert!(cluster.store(N[0]).damage(Keyspace::Data, &bucket.0.row(KEY)));
    for via in &N[..3] {
        bucket.assert_value(*via, KEY, "ann").await;
    }
    bucket.apply(N[0], KEY, put("ben")).await;
    tokio::time::sleep(Duration::from_secs(120)).await;
    bucket.assert_value(N[0], KEY, "ben").await;
    let states = N[..3].iter().map(|node| bucket.0.state(&cluster, *node, KEY));
    let states: Vec<_> = states.collect();
    assert!(states.iter().all(|state| *state == states[1]), "{states:?}");
    assert!(cluster.store(N[1]).damage(Keyspace::Data, &bucket.0.row(KEY)));
    bucket.assert_value(N[1], KEY, "ben").await;
    tokio::time::sleep(Duration::from_secs(120)).await;
    cluster.crash(N[2]);
    cluster.settle().await;
    bucket.apply(N[0], KEY, put("carl")).await;
    bucket.assert_value(N[1], KEY, "carl").await;
}

/// Newly discovered corruption does not count as a vote.
///
/// Of the two live owners, one has missed the latest change and the other has an undetected corrupt
/// record. An owner that detects the corruption while handling a read, a prepare or an accept must
/// not vote in that request.
#[tokio::test(start_paused = true)]
async fn owner_that_detects_corruption_during_a_request_does_not_vote() {
    let actions = [true, false]
        .into_iter()
        .flat_map(|has_older_value| (0..4).map(move |action| (has_older_value, action)));
    for (has_older_value, action) in actions {
        let mut cluster = TestCluster::start(3).await;
        let bucket = StrongBucket::create(&cluster).await;
        if has_older_value {
            bucket.apply(N[1], KEY, put("ann")).await;
        }
        cluster.isolate(N[1]);
        cluster.settle().await;
        bucket.apply(N[2], KEY, put("ben")).await;
        assert!(cluster.store(N[0]).damage(Keyspace::Data, &bucket.0.row(KEY)));
        cluster.crash(N[2]);
        cluster.rejoin(N[1]);
        cluster.settle().await;
        let result = match action {
            0 => bucket.get(N[0], KEY).await.map(drop),
            1 => bucket.get(N[1], KEY).await.map(drop),
            2 => bucket.change(N[0], KEY, put("carl")).await.map(drop),
            _ => bucket.change(N[1], KEY, put("carl")).await.map(drop),
        };
        result.expect_err("the only intact copy of the latest write is on a down owner");
        cluster.boot(N[2]).await;
        cluster.settle().await;
        bucket.assert_value(N[1], KEY, "ben").await;
    }
}

/// The partition epoch changes during a move. A joining owner restarts its copy and ends up with
/// every key. It compares trees, so the rows that it drops must be removed from them too.
#[tokio::test(start_paused = true)]
async fn joining_owner_restarts_its_copy_in_a_new_partition_epoch() {
    let mut ring = RebalanceFixture::start().await;
    let bucket = StrongBucket::create(&ring.cluster).await;
    let partition = ring.partition.0.to_be_bytes();
    let keys = (0..).map(|number| format!("s{number}"));
    let keys: Vec<String> =
        keys.filter(|key| bucket.0.row(key).starts_with(&partition)).take(80).collect();
    for key in &keys {
        bucket.apply(ring.nodes[0], key, put("ann")).await;
    }
    ring.plan_move(&[3, 4, 2]).await;
    ring.begin().await;
    ring.wait_until_done(3).await;
    ring.wait_until_done(4).await;
    ring.change(MembershipCommand::Incarnation { node: ring.nodes[2], incarnation: 1 }).await;
    ring.wait_until_done(3).await;
    ring.wait_until_done(4).await;
    ring.finish().await;
    for key in &keys {
        bucket.assert_value(ring.nodes[3], key, "ann").await;
    }
}

/// Quorum options are rejected.
///
/// Quorum settings have no meaning for strong keys.
#[tokio::test(start_paused = true)]
async fn quorum_settings_and_set_operations_are_rejected() {
    let cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    let put = Operation::Put { value: Bytes::from_static(b"v"), expires_ms: None };
    let failure = bucket.0.change(N[0], "k", &put, &Default::default(), &DEFAULT).await;
    assert_eq!(failure.expect_err("sloppy is set").code, ErrorCode::BadQuorum);
    let add = Operation::Add(vec![Bytes::from_static(b"e")]);
    let failure = bucket.change(N[0], "k", unconditional(add)).await;
    assert_eq!(failure.expect_err("no set").code, ErrorCode::WrongKind);
}

/// Strong keys work without a Raft majority. A wiped owner needs a new voter ID only for Raft. It
/// rejects the ballots from before its recovery, so the last read needs a new round.
#[tokio::test(start_paused = true)]
async fn wiped_owner_votes_again_while_the_ring_is_frozen() {
    let mut cluster = TestCluster::start(3).await;
    cluster.enable_anti_entropy();
    let bucket = StrongBucket::create(&cluster).await;
    cluster.log.set_majority(false);
    bucket.apply(N[0], KEY, put("ann")).await;
    cluster.wipe(N[2]);
    cluster.boot(N[2]).await;
    tokio::time::sleep(Duration::from_secs(120)).await;
    bucket.assert_value(N[2], KEY, "ann").await;
    cluster.isolate(N[1]);
    bucket.assert_value(N[0], KEY, "ann").await;
}

/// Times the requests of `Client::lock` and `Lock::release` on slow links. The proposer's first
/// change of the key also needs a prepare phase.
#[tokio::test(start_paused = true)]
async fn a_free_lock_takes_two_round_trips_and_its_release_one() {
    const ROUND_TRIP: Duration = Duration::from_millis(100);
    let cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    let owners = bucket.0.owners("lock");
    for from in &owners {
        owners.iter().for_each(|to| cluster.network.set_delay(*from, *to, ROUND_TRIP / 2));
    }
    let trips = |since: Instant| since.elapsed().as_millis() / ROUND_TRIP.as_millis();
    let lock_and_release = async |via| {
        let started_at = Instant::now();
        let (free, _) = bucket.get(via, "lock").await.expect("the owners are up");
        let (locked, _) =
            bucket.apply(via, "lock", put("ann").only_if(ChangeCondition::Revision(free))).await;
        let (to_lock, started_at) = (trips(started_at), Instant::now());
        bucket
            .apply(
                via,
                "lock",
                unconditional(Operation::Clear).only_if(ChangeCondition::Revision(locked)),
            )
            .await;
        (to_lock, trips(started_at))
    };
    assert_eq!(lock_and_release(owners[0]).await, (3, 1), "the first use");
    assert_eq!(lock_and_release(owners[0]).await, (2, 1));
    assert_eq!(lock_and_release(owners[1]).await, (3, 2), "forwarded to the proposer");
}

/// A key holds only a promise while it is being inserted. A GC round for it would raise the promise
/// of the other keys in its partition.
#[tokio::test(start_paused = true)]
async fn inserts_do_not_force_a_prepare_on_other_keys() {
    let mut cluster = TestCluster::start(3).await;
    cluster.gc_period = Some(atoll_node::GC_PERIOD);
    cluster.crash_all(&N[..3]);
    for node in &N[..3] {
        cluster.boot_slow(*node, Duration::from_millis(50)).await;
    }
    cluster.settle().await;
    let bucket = StrongBucket::create(&cluster).await;
    let keys = |batch: u32| (0..32).map(move |index| format!("{batch}-{index}"));
    for batch in 0..40 {
        join_all(keys(batch).map(async |key| bucket.apply(N[0], &key, put("new")).await)).await;
    }
    tokio::time::sleep(atoll_node::GC_PERIOD * 4).await;
    for key in keys(0) {
        let stored = bucket.change(N[0], &key, put("again")).await.expect("the owners are up");
        assert_eq!(stored.receipt.consensus.expect("a strong key").round_trips, 1, "{key}");
    }
}

/// A new client's first write to a frequently changed key is rejected, and the client repeats it
/// with the key's revision. It may do so only if the rejection reports that nothing was applied.
#[tokio::test(start_paused = true)]
async fn rejected_write_is_reported_as_not_applied_if_its_round_is_repeated() {
    let mut cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    let [proposer, slow, restarted] = bucket.0.owners(KEY)[..] else {
        panic!("a key has three owners")
    };
    for number in 0..70 {
        bucket.apply(proposer, KEY, put(&number.to_string())).await;
    }
    cluster.crash_all(&[proposer, slow]);
    cluster.boot(proposer).await;
    cluster.boot_slow(slow, Duration::from_millis(300)).await;
    cluster.settle().await;
    let stale_write = async || {
        let failure = bucket.change(proposer, KEY, put("new")).await.expect_err("it is too old");
        let consensus = failure.receipt.and_then(|receipt| receipt.consensus);
        assert!(consensus.expect("a majority answered").round_trips > 1);
        (failure.code, failure.effect)
    };
    let rejected = (ErrorCode::OutcomeForgotten, WriteEffect::NotApplied);
    assert_eq!(stale_write().await, rejected, "a prepare and an accept");

    // The start of an owner makes the proposer repeat the accept that waits for the slow disk.
    cluster.crash(restarted);
    let (outcome, ()) = tokio::join!(stale_write(), async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        cluster.boot(restarted).await;
    });
    assert_eq!(outcome, rejected, "repeated accepts");
}

/// Simulates a proposer that stops responding after its prepare has reached one owner.
async fn freeze_during_prepare(
    cluster: &TestCluster,
    bucket: &StrongBucket,
    proposer: NodeId,
    owner: NodeId,
) {
    let view = cluster.node(owner).view();
    let partition_epoch = view.last_changed(view.partition(bucket.0.id.token(KEY.as_bytes())));
    let prepare = Request::Fetch(FetchRequest {
        key: KEY.into(),
        durable: true,
        hints: false,
        bytes_max: 0,
        known_digest: None,
        ballot: Some(Ballot { partition_epoch, round: 100, node: proposer, start: 1 }),
    });
    let envelope = Envelope {
        epoch: view.epoch(),
        remaining_ms: 1000,
        operation: 1,
        bucket: bucket.0.id,
        trace: false,
        role: Role::Node,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    };
    let call = cluster.network.port(proposer).call(owner, Channel::Request, envelope, prepare);
    assert!(matches!(call.await, Ok((_, Reply::Fetched(fetched))) if fetched.promised.is_none()));
    cluster.network.pause(proposer);
}

/// One owner rejects the ballot and the other is silent, so the vote has no result. After a restart
/// the rejected request is a prepare, and otherwise an accept.
#[tokio::test(start_paused = true)]
async fn preempted_write_does_not_wait_for_a_silent_owner() {
    for restarts in [false, true] {
        let mut cluster = TestCluster::start(3).await;
        let bucket = StrongBucket::create(&cluster).await;
        let [first, second, third] = bucket.0.owners(KEY)[..] else { panic!("N is 3") };
        bucket.apply(first, KEY, put("ann")).await;
        if restarts {
            cluster.crash(first);
            cluster.boot(first).await;
        }
        cluster.settle().await;
        freeze_during_prepare(&cluster, &bucket, third, second).await;
        let change = Request::Write(WriteRequest::new(
            KEY.into(),
            QuorumRequest::default(),
            &put("ben").operation,
        ));
        let reply = bucket.0.client().call(first, change, 500).await;
        assert!(matches!(reply, Ok(Reply::Written(_))), "restarts: {restarts}, {reply:?}");
    }
}

/// A rejected ballot and a silent owner do not block a read.
///
/// The second owner missed the last write and rejects its write-back, and the third is silent.
#[tokio::test(start_paused = true)]
async fn preempted_read_does_not_wait_for_a_silent_owner() {
    let mut failures = Vec::new();
    for (index, via) in (1..3).flat_map(|index| N.map(|via| (index, via))) {
        let cluster = TestCluster::start(4).await;
        let bucket = StrongBucket::create(&cluster).await;
        let owners = bucket.0.owners(KEY);
        let (first, behind, silent) = (owners[0], owners[index], owners[3 - index]);
        if via == silent {
            continue;
        }
        bucket.apply(first, KEY, put("ann")).await;
        cluster.settle().await;
        cluster.network.cut(first, behind);
        bucket.apply(first, KEY, put("ben")).await;
        cluster.network.heal(first, behind);
        freeze_during_prepare(&cluster, &bucket, silent, behind).await;
        let read = bucket.get_within(via, KEY, 1000).await.map(|(_, value)| value);
        if read.as_ref().ok() != Some(&Some("ben".into())) {
            failures.push((owners, silent, via, read.map_err(|failure| failure.code)));
        }
    }
    assert_eq!(failures, []);
}

/// Regression test: these requests were refused as `wrong kind`.
#[tokio::test(start_paused = true)]
async fn fenced_write_and_watch_report_an_unknown_bucket() {
    let cluster = TestCluster::start(3).await;
    let write = WriteRequest::put(KEY.into(), QuorumRequest::default(), "v".into());
    let fenced = StrongWrite { token: 1, ..write.into() };
    let watch = GetRequest { key: KEY.into(), newer_than: Some(0), ..GetRequest::default() };
    for request in [Request::StrongWrite(fenced), Request::Get(watch)] {
        let reply = cluster.client_of(BucketId([9; 16])).call(N[0], request.clone(), 5000).await;
        assert_eq!(reply.expect_err("it does not exist").code, ErrorCode::UnknownBucket);
        let reply = cluster.client().call(N[0], request, 5000).await;
        assert_eq!(reply.expect_err("it is not strong").code, ErrorCode::WrongKind);
    }
}
