//! Scenarios for the collection of strong keys' tombstones.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation, ReadValue};
use atoll_node::{
    GC_PERIOD,
    mutation::Mutation,
    storage::{Keyspace, rows},
};
use atoll_paxos::ChangeCondition;
use atoll_ring::{NodeId, QuorumRequest};
use atoll_wire::{
    ErrorCode, Failure, GcStep, GetRequest, ReadRepairMode, ReplicateRequest, Reply, Request,
    StrongWrite, WriteRequest,
};
use bytes::Bytes;
use tokio::time::{sleep, timeout};

use super::{
    RECOVERY_TIME, check,
    fixture::{KEY, StrongFixture, write},
};
use crate::{
    bucket::{TestBucket, put, user_rows},
    cluster::TestCluster,
};

const N: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Long enough for two GC rounds and their sweeps.
const GC_TIME: Duration = Duration::from_secs(30);

async fn start_with_gc() -> StrongFixture {
    let mut cluster = TestCluster::start(3).await;
    cluster.gc_period = Some(GC_PERIOD);
    restart_all(&mut cluster).await;
    let bucket = TestBucket::create(&cluster, Kind::Strong).await;
    let partition = rows::partition_of_data(&bucket.row(KEY)).expect("a row");
    StrongFixture { cluster, bucket, partition }
}

async fn restart_all(cluster: &mut TestCluster) {
    cluster.crash_all(&N);
    cluster.boot_all(&N).await;
    cluster.settle().await;
}

impl StrongFixture {
    fn row_counts(&self) -> [usize; 3] {
        N.map(|node| user_rows(&self.cluster, node, Keyspace::Data) as usize)
    }

    /// Reads a key, or watches it. Returns its revision and value, and the context.
    async fn read(
        &self,
        via: NodeId,
        key: &Bytes,
        newer_than: Option<u64>,
    ) -> Result<((u64, Option<Bytes>), Bytes), Failure> {
        let (quorum, repair) = (QuorumRequest::default(), ReadRepairMode::Async);
        let get = GetRequest {
            key: key.clone(),
            session: None,
            quorum,
            repair,
            newer_than,
            max_staleness_ms: None,
            downgrade_after_ms: None,
        };
        let reply = self.call(via, Request::Get(get)).await?;
        let Reply::Found(found) = reply else { panic!("{reply:?}") };
        match ReadValue::decode(&found.reading).expect("a valid read value") {
            ReadValue::Strong { revision, value, .. } => Ok(((revision, value), found.context)),
            other => panic!("{other:?}"),
        }
    }

    /// Writes with a current context, like the client library. Returns the new revision.
    async fn apply(&self, via: NodeId, write: impl Into<StrongWrite>) -> Result<u64, ErrorCode> {
        let mut request: StrongWrite = write.into();
        request.write.context = self.read(via, &request.write.key, None).await.expect("up").1;
        match self.call(via, request.into_request()).await.map_err(|failure| failure.code)? {
            Reply::Written(stored) => Ok(stored.receipt.consensus.expect("strong").revision),
            other => panic!("{other:?}"),
        }
    }

    /// Deletes [`KEY`] and waits until no row is left. Returns the revision of the delete.
    async fn delete_and_collect(&self) -> u64 {
        let deleted = self.apply(N[0], write(&Operation::Clear)).await.expect("up");
        sleep(GC_TIME).await;
        assert_eq!(self.row_counts(), [0; 3]);
        deleted
    }
}

#[test]
fn collected_key_continues_above_its_revisions_and_watchers_see_the_delete() {
    check(Mutation::IgnoreStrongHorizon, async || {
        let mut fixture = start_with_gc().await;
        let written = fixture.apply(N[0], write(&put("ann"))).await.expect("up");
        let deleted = fixture.delete_and_collect().await;
        assert_eq!(fixture.cluster.status(N[1]).await.collected, 1);
        restart_all(&mut fixture.cluster).await;
        let watched = fixture.read(N[1], &KEY.into(), Some(written)).await;
        let stale =
            WriteRequest { condition: ChangeCondition::Revision(written), ..write(&put("x")) };
        assert_eq!(fixture.apply(N[1], stale).await, Err(ErrorCode::ConditionNotMet));
        let create = WriteRequest { condition: ChangeCondition::Revision(0), ..write(&put("ben")) };
        fixture.apply(N[2], create).await.expect("up") > deleted
            && watched.is_ok_and(|(state, _)| state == (0, None))
    });
}

/// The third owner is down, so the restored one is part of every majority.
#[test]
fn restored_disk_does_not_bring_a_collected_value_back() {
    check(Mutation::IgnoreStrongHorizon, async || {
        let mut fixture = start_with_gc().await;
        fixture.apply(N[0], write(&put("ann"))).await.expect("up");
        fixture.cluster.settle().await;
        let copy = fixture.cluster.backup(N[2]);
        fixture.delete_and_collect().await;
        fixture.cluster.crash_all(&N[1..]);
        fixture.cluster.restore(N[2], &copy);
        fixture.cluster.unverified_start = atoll_node::UnverifiedStart::TrustDisk;
        fixture.cluster.boot(N[2]).await;
        fixture.cluster.settle().await;
        let early = fixture.get(N[2], KEY).await.unwrap_or_default();
        fixture.cluster.enable_anti_entropy();
        fixture.cluster.boot(N[1]).await;
        sleep(RECOVERY_TIME).await;
        early.is_empty() && fixture.row_counts() == [0; 3]
    });
}

#[test]
fn late_messages_have_no_effect_after_collection() {
    check(Mutation::IgnoreStrongHorizon, async || {
        let fixture = start_with_gc().await;
        let (client, request) = (fixture.bucket.client(), Request::Write(write(&put("ann"))));
        let id = client.next_operation();
        client.call_as(id, N[0], request.clone(), 2000).await.expect("up");
        fixture.cluster.settle().await;
        let state = fixture.bucket.state(&fixture.cluster, N[0], KEY).expect("it was written");
        let deleted = fixture.delete_and_collect().await;
        for to in &N[1..] {
            let accept = ReplicateRequest::durable(KEY.into(), state.encode().into());
            fixture.as_peer(N[0], *to, Request::Replicate(accept)).await;
        }
        assert_eq!(fixture.row_counts(), [0; 3]);
        // A slow writer of a log entry, whose offset was sealed by the delete.
        let condition = ChangeCondition::UnusedSince { offset: 1, allocated: deleted - 1 };
        fixture.apply(N[0], WriteRequest { condition, ..write(&put("entry")) }).await.is_err()
            && client.call_as(id, N[0], request, 2000).await.is_err()
            && fixture.get(N[1], KEY).await.expect("up").is_empty()
    });
}

/// Only the GC leader stores the horizon. The other two owners then write a new key without it.
#[test]
fn write_during_a_round_has_a_ballot_above_the_horizon() {
    check(Mutation::CollectWithoutPromise, async || {
        let fixture = start_with_gc().await;
        let is_raise =
            |request: &Request| matches!(request, Request::Collect(gc) if gc.step == GcStep::Raise);
        fixture.drop_requests(&N[1..], is_raise);
        fixture.apply(N[0], write(&Operation::Clear)).await.expect("up");
        let leader_has_collected = async {
            while fixture.row_counts() != [0, 1, 1] {
                sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(GC_TIME, leader_has_collected).await.expect("one round has passed");
        fixture.cluster.isolate(N[0]);
        fixture.cluster.settle().await;
        let key = fixture.bucket.keys_in_same_partition(&fixture.bucket.row(KEY), 2);
        let key = key.into_iter().find(|key| key != KEY).expect("another key");
        let create = WriteRequest { key: key.clone().into(), ..write(&put("ann")) };
        fixture.apply(N[1], create).await.expect("two of three");
        fixture.drop_requests(&N[1..], |request| matches!(request, Request::Collect(_)));
        fixture.cluster.rejoin(N[0]);
        fixture.cluster.settle().await;
        fixture.get(N[0], &key).await.expect("up") == "ann"
    });
}

#[tokio::test(start_paused = true)]
async fn expired_keys_and_promises_are_collected_but_a_fencing_token_stays() {
    let fixture = start_with_gc().await;
    let with_token = |token, operation: &Operation| {
        let write = WriteRequest { key: "fenced".into(), ..write(operation) };
        StrongWrite { token, ..write.into() }
    };
    fixture.apply(N[0], with_token(9, &Operation::Clear)).await.expect("up");
    let expiring = WriteRequest { key: "lease".into(), ttl_ms: Some(1000), ..write(&put("a")) };
    fixture.apply(N[0], expiring).await.expect("up");
    fixture.prepare(N[0], &N[1..]).await;
    sleep(3 * GC_TIME).await;
    assert_eq!(fixture.row_counts(), [1; 3]);
    assert_eq!(fixture.apply(N[1], with_token(8, &put("b"))).await, Err(ErrorCode::TokenTooOld));
}
