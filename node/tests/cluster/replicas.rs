//! Buckets whose N exceeds the number of owners. The replica count is lowered below their N and
//! raised again, with changes of zones, weights and members in between.
//!
//! A log leader starts and finishes the moves, as in a real cluster. Anti-entropy is paused, so a
//! node can get a key only from a client or from a move.

use std::time::Duration;

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent};
use atoll_node::{
    storage::{Keyspace, RowWrite, Store as _, record::StoredRecord, rows, summary::RecordSummary},
    testing::faulty_store::MoveStep,
};
use atoll_ring::{MembershipCommand, NodeId, RebalancePlan, Token, TopologyChange};
use atoll_wire::{
    BucketChange, BucketId, RegistryChange, Reply, Request,
    bucket::{BucketSpec, Kind, Properties},
};
use bytes::Bytes;

use crate::cluster::{TestCluster, blind, r, values, w};

const LEADER: NodeId = NodeId(1);

/// The number of keys in each bucket.
const KEYS: usize = 12;

/// Six nodes with five owners per partition, and buckets with N = 2, 3 and 5. All owners have all
/// keys.
struct ReplicaCountFixture {
    cluster: TestCluster,
    /// The N and ID of each bucket.
    buckets: Vec<(u8, BucketId)>,
}

impl ReplicaCountFixture {
    async fn start() -> ReplicaCountFixture {
        let cluster = TestCluster::start(6).await;
        cluster.log.set_leader(Some(LEADER));
        let mut ring = ReplicaCountFixture { cluster, buckets: Vec::new() };
        ring.apply_change(TopologyChange::Replicas { replicas: 5.into() }).await;
        let (two, three, five) = (
            ring.create_bucket("two", 2).await,
            ring.cluster.bucket(),
            ring.create_bucket("five", 5).await,
        );
        ring.buckets = vec![(2, two), (3, three), (5, five)];
        for (n, bucket) in &ring.buckets {
            let client = ring.cluster.client_of(*bucket);
            for key in keys() {
                client.put(LEADER, &key, "v", &blind(), &w(*n)).await.expect("all are up");
            }
        }
        ring
    }

    async fn create_bucket(&self, name: &str, n: u8) -> BucketId {
        let properties = Properties::default();
        let creation = BucketSpec {
            name: name.into(),
            kind: Kind::Register,
            n: Some(n),
            datacenters: Vec::new(),
            layout: Default::default(),
            properties,
        };
        let change = BucketChange {
            change: RegistryChange::Create(creation),
            requested_ms: 0,
            registry: Bytes::new(),
        };
        match self.cluster.client().call(LEADER, Request::BucketChange(change), 1000).await {
            Ok(Reply::BucketChanged(created)) => created.bucket,
            other => panic!("cannot create a bucket: {other:?}"),
        }
    }

    /// Replans a change until the log accepts it, because the leader makes changes of its own.
    async fn propose_change(&self, topology_change: TopologyChange) {
        for _ in 0..20 {
            let plan = RebalancePlan::new(&self.cluster.log.head(), &topology_change)
                .expect("the ring change is valid");
            if self.cluster.log.handle_for(LEADER).propose(plan.command()).await.is_ok() {
                return;
            }
        }
        panic!("{topology_change:?} was never accepted");
    }

    /// Waits until all moves have finished, asserting throughout that every key is readable with
    /// r=1.
    async fn wait_for_moves(&mut self) {
        for _ in 0..600 {
            self.assert_readable().await;
            let head = self.cluster.log.shared_head();
            if head.moves().is_empty() && head.scheduled_moves().is_empty() {
                self.cluster.view = head;
                self.cluster.settle().await;
                self.assert_readable().await;
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("the moves never finished");
    }

    async fn apply_change(&mut self, topology_change: TopologyChange) {
        self.propose_change(topology_change).await;
        self.wait_for_moves().await;
    }

    /// Asserts that every key is readable with r=1, since all owners have acknowledged it. Leaving
    /// nodes are skipped because they may be gone.
    async fn assert_readable(&self) {
        let head = self.cluster.log.shared_head();
        let stays = |node: &NodeId| head.eligible().any(|member| member.id == *node);
        let coordinators: Vec<NodeId> = self.cluster.up().into_iter().filter(stays).collect();
        for (n, bucket) in &self.buckets {
            let client = self.cluster.client_of(*bucket);
            for key in keys() {
                for &via in &coordinators {
                    let found = client.get(via, &key, &r(1)).await.expect("an owner is up");
                    assert_eq!(values(&found), ["v"], "{key} of N={n} through {via}");
                }
            }
        }
    }
}

fn keys() -> Vec<String> {
    (0..KEYS).map(|number| format!("k{number}")).collect()
}

/// Reads stay correct when the replica count is lowered and raised.
///
/// Regression test: when the replica count went from five to three and back, the two added owners
/// counted immediately without copying, because their replica slots had no previous holder. A read
/// with r=1 missed a write acknowledged with w=5. A new slot now copies from all owners of the
/// partition before it counts.
#[tokio::test(start_paused = true)]
async fn added_owners_copy_their_data_before_they_count() {
    let mut ring = ReplicaCountFixture::start().await;
    for replicas in [3, 5, 4, 3, 4, 5] {
        ring.apply_change(TopologyChange::Replicas { replicas: replicas.into() }).await;
    }
}

/// Reads stay correct when the replica count is lowered and raised.
///
/// Interleaves other changes, each of which reorders the owners.
#[tokio::test(start_paused = true)]
async fn an_owner_that_enters_a_quorum_has_copied_first() {
    let mut ring = ReplicaCountFixture::start().await;
    let zone = |node, zone: &str| TopologyChange::Rezone { node: NodeId(node), zone: zone.into() };
    for topology_change in [
        zone(2, "z2"),
        TopologyChange::Replicas { replicas: 3.into() },
        zone(3, "z3"),
        TopologyChange::Reweight { node: NodeId(4), weight: 3 },
        TopologyChange::Replicas { replicas: 4.into() },
        TopologyChange::Reweight { node: NodeId(4), weight: 1 },
        zone(2, "z1"),
        TopologyChange::Leave { node: NodeId(5) },
        TopologyChange::Replicas { replicas: 5.into() },
    ] {
        ring.apply_change(topology_change).await;
    }
}

/// An increase is cancelled when only some owners have copied. It is then requested again, and a
/// node dies during it.
#[tokio::test(start_paused = true)]
async fn replica_increase_survives_a_cancel_and_a_dead_owner() {
    let mut ring = ReplicaCountFixture::start().await;
    ring.apply_change(TopologyChange::Replicas { replicas: 3.into() }).await;
    let slow = NodeId(3);
    ring.cluster.faults(slow).hold([MoveStep::Copy]);
    ring.propose_change(TopologyChange::Replicas { replicas: 5.into() }).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(!ring.cluster.log.head().moves().is_empty(), "some wait for {slow}");
    ring.assert_readable().await;
    while ring.cluster.log.handle_for(LEADER).propose(MembershipCommand::Cancel).await.is_err() {}
    ring.wait_for_moves().await;
    assert!(ring.cluster.view.misplaced_count() > 0, "some have five owners, some have three");

    ring.propose_change(TopologyChange::Rebalance).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let dead = NodeId(6);
    ring.cluster.crash(dead);
    ring.cluster.faults(slow).hold([]);
    ring.cluster.settle().await;
    ring.apply_change(TopologyChange::RemoveDead { node: dead }).await;
    assert_eq!(ring.cluster.view.misplaced_count(), 0);
}

/// A write with w=1 may be stored only on the last owner. Its replica slot is removed and added
/// again before the former owner's cleanup runs. A read with r=5 must still find the write.
#[tokio::test(start_paused = true)]
async fn write_only_on_the_last_owner_survives_a_replica_decrease() {
    let mut ring = ReplicaCountFixture::start().await;
    let (_, bucket) = ring.buckets[2];
    let token = Token::for_key(&bucket.0, b"alone");
    let partition = ring.cluster.view.partition(token);
    let row = rows::data(partition, bucket, b"alone");
    let event = DotEvent::single(Actor::new(77, 0), 1);
    let state = CrdtState::put(&CausalContext::new(), event, Bytes::from_static(b"v"));
    let last = ring.cluster.view.owners(partition).all()[4];
    ring.cluster.crash(last);
    let value = Some(StoredRecord::encode(&row, None, &state.encode()));
    let summary = RecordSummary::from_state(&state).write(&row);
    let writes = [RowWrite { space: Keyspace::Data, row: row.clone(), value }, summary];
    ring.cluster.delete_trees(last);
    let store = ring.cluster.store(last);
    store.apply(&writes).and_then(|()| store.sync()).expect("the in-memory store does not fail");
    ring.cluster.boot(last).await;
    ring.cluster.log.set_leader(Some(LEADER));
    ring.cluster.settle().await;

    ring.cluster.up().iter().for_each(|node| ring.cluster.faults(*node).hold([MoveStep::Clean]));
    ring.apply_change(TopologyChange::Replicas { replicas: 3.into() }).await;
    let owners = ring.cluster.view.owners(partition).all();
    let has_row = |node: &NodeId| {
        ring.cluster.store(*node).get(Keyspace::Data, &row).is_ok_and(|row| row.is_some())
    };
    assert!(!owners.contains(&last) && owners.iter().any(has_row), "{owners:?}");
    ring.apply_change(TopologyChange::Replicas { replicas: 5.into() }).await;
    let client = ring.cluster.client_of(bucket);
    let found = client.get(LEADER, "alone", &r(5)).await.expect("all are up");
    assert_eq!(values(&found), ["v"]);
}
