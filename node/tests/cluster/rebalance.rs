//! Partition moves: the joining owner copies the data and the leaving owner removes it, with
//! crashes and cancellations in between.
//!
//! There is no membership log leader. The tests start and finish moves themselves.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent};
use atoll_node::{
    StoreFaults,
    storage::{Keyspace, RowWrite, Store as _, record::StoredRecord, summary::RecordSummary},
    testing::faulty_store::MoveStep,
};
use atoll_ring::{
    Epoch, MembershipCommand, MembershipEntry, NodeId, Partition, PartitionOwners, RebalancePlan,
    TopologyChange,
};
use atoll_wire::{
    BucketId, Channel, CopyRequest, Envelope, ErrorCode, MoveReport, MovesQuery, MovesReport,
    Reply, Request, Role,
};
use bytes::Bytes;

use crate::{
    cluster::{DEFAULT, RequestOptions, TestCluster, blind, r, values, w},
    exchange::assert_trees,
};

/// A key, and the number of keys written to its partition.
const KEY: &str = "k";
const KEYS: usize = 120;

/// The value size that makes a partition span several pages.
const LARGE: usize = 50_000;

/// Slightly more than the maximum rows in one leaf of a tree, which bounds the number of equal rows
/// that may be resent.
const LEAF_ROWS: u64 = 40;

/// Five nodes, three of which own the partition of [`KEY`], with helpers for changing the ring.
pub struct RebalanceFixture {
    pub cluster: TestCluster,
    keys: Vec<String>,
    pub partition: Partition,
    /// The initial owners, followed by the other two nodes.
    pub nodes: Vec<NodeId>,
}

impl RebalanceFixture {
    /// Starts a cluster and writes some keys to the partition.
    pub async fn start() -> RebalanceFixture {
        RebalanceFixture::start_with("v").await
    }

    async fn start_with(value: &str) -> RebalanceFixture {
        let cluster = TestCluster::start(5).await;
        let keys = cluster.keys_in_same_partition(KEY, KEYS);
        let partition = Partition(u16::from_be_bytes([cluster.row(KEY)[0], cluster.row(KEY)[1]]));
        let mut nodes = cluster.owners(KEY);
        nodes.extend((1..=5).map(NodeId).filter(|node| !cluster.owners(KEY).contains(node)));
        for key in &keys {
            cluster.put(nodes[0], key, value, &blind(), &w(3)).await.expect("all are up");
        }
        RebalanceFixture { cluster, keys, partition, nodes }
    }

    /// Installs the next view on one node and lets it propagate to the others.
    pub async fn change(&mut self, command: MembershipCommand) {
        let via = *self.cluster.up().first().expect("a node is running");
        self.change_at(via, command).await;
        self.cluster.settle().await;
    }

    async fn change_at(&mut self, via: NodeId, command: MembershipCommand) {
        let view = &self.cluster.view;
        let entry = MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: 0, command };
        let next = view.apply(&entry).expect("the ring change is valid");
        self.cluster.view = Arc::new(next.clone());
        self.cluster
            .node(via)
            .adopt(next, &[], Vec::new())
            .await
            .expect("the in-memory store does not fail");
    }

    /// Plans a move of the partition to the nodes at these positions in `nodes`.
    pub async fn plan_move(&mut self, target: &[usize]) {
        self.plan_move_with(TopologyChange::Rebalance, target).await;
    }

    async fn plan_move_with(&mut self, topology_change: TopologyChange, target: &[usize]) {
        let target = target.iter().map(|position| self.nodes[*position]).collect();
        // A dead node must give up all its partitions.
        let mut moves = match topology_change {
            TopologyChange::RemoveDead { .. } => {
                RebalancePlan::new(&self.cluster.view, &topology_change)
                    .expect("the ring change is valid")
                    .moves
            }
            _ => BTreeMap::new(),
        };
        moves.insert(self.partition, target);
        self.change(MembershipCommand::Change {
            base: self.cluster.view.epoch(),
            change: topology_change,
            moves,
        })
        .await;
    }

    pub async fn begin(&mut self) {
        self.change(MembershipCommand::Begin { partitions: vec![self.partition] }).await;
    }

    pub async fn finish(&mut self) {
        let session = self.cluster.view.last_changed(self.partition);
        self.change(MembershipCommand::Finish { partitions: vec![(self.partition, session)] })
            .await;
    }

    /// Pauses the node at this position at exactly these steps.
    pub fn hold(&self, position: usize, steps: &[MoveStep]) {
        self.cluster.faults(self.nodes[position]).hold(steps.iter().copied());
    }

    /// Starts a node that pauses at these steps.
    async fn boot_paused(&mut self, position: usize, steps: &[MoveStep]) {
        let faults = StoreFaults::new();
        faults.hold(steps.iter().copied());
        self.cluster
            .boot_with(self.nodes[position], faults)
            .await
            .expect("the in-memory store does not fail");
        self.cluster.settle().await;
    }

    async fn report(&self, position: usize) -> MovesReport {
        let request = Request::Moves(MovesQuery {});
        match self.cluster.client().call(self.nodes[position], request, 1000).await {
            Ok(Reply::Moves(report)) => report,
            other => panic!("unexpected reply to a query for moves: {other:?}"),
        }
    }

    /// Returns a node's report on the partition's move.
    async fn move_report(&self, position: usize) -> Option<MoveReport> {
        let moves = self.report(position).await.decode_moves().expect("a report");
        moves.into_iter().find(|report| report.partition == self.partition.0)
    }

    async fn is_done(&self, position: usize) -> bool {
        let session = self.cluster.view.last_changed(self.partition).0;
        self.move_report(position)
            .await
            .is_some_and(|report| report.done && report.is_joining && report.session == session)
    }

    /// Waits until a node has copied everything.
    pub async fn wait_until_done(&self, position: usize) -> MoveReport {
        for _ in 0..200 {
            if self.is_done(position).await {
                return self.move_report(position).await.expect("the node is part of the move");
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("not copied: {:?}", self.move_report(position).await);
    }

    /// Waits until a node has copied about `keys` keys, then pauses it.
    async fn wait_until_copied(&self, position: usize, keys: u64) {
        while self.move_report(position).await.is_none_or(|report| report.keys.0 < keys) {
            self.send_client_reads().await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        self.hold(position, &[MoveStep::Page]);
    }

    /// Sends a client request to the source and the target, which throttles the copy.
    async fn send_client_reads(&self) {
        for position in [0, 3] {
            self.cluster.get(self.nodes[position], KEY, &r(1)).await.expect("the owners are up");
        }
    }

    /// Requests a page from the node at position `from` on behalf of the node at position `by`.
    async fn page(&self, from: usize, by: usize, session: u64) -> Result<usize, ErrorCode> {
        let envelope = Envelope {
            epoch: Epoch(1),
            remaining_ms: 1000,
            operation: 0,
            bucket: BucketId::default_bucket(3),
            trace: false,
            role: Role::Node,
            may_release: false,
            traceparent: None,
            definition: None,
            sent_ms: 0,
            api_token: None,
        };
        let (partition, after) = (self.partition.0, Bytes::new());
        let (rows, bytes_max) = (atoll_wire::CopyRows::AllRecords, CopyRequest::PAGE_BYTES_MAX);
        let request = Request::Copy(CopyRequest { partition, session, rows, bytes_max, after });
        let port = self.cluster.network.port(self.nodes[by]);
        match port
            .call(self.nodes[from], Channel::Bulk, envelope, request)
            .await
            .expect("the node is up")
            .1
        {
            Reply::Copied(page) => Ok(page.decode_rows().expect("a page").len()),
            Reply::Failed(failure) => Err(failure.code),
            other => panic!("unexpected reply to a copy: {other:?}"),
        }
    }

    /// Counts the partition's rows on a node's disk, including corrupt ones.
    fn rows(&self, position: usize) -> usize {
        let prefix = self.partition.0.to_be_bytes();
        let store = self.cluster.store(self.nodes[position]);
        let rows = |space| {
            store
                .scan(space, &prefix, None, usize::MAX)
                .expect("the in-memory store does not fail")
                .len()
        };
        rows(Keyspace::Data).max(rows(Keyspace::Digests)).max(rows(Keyspace::Quarantine))
    }

    /// Asserts that exactly the owners store the data, and that the Merkle trees match the rows.
    async fn assert_converged(&self) {
        tokio::time::sleep(Duration::from_secs(5)).await;
        let owners = self.cluster.view.owners(self.partition);
        assert!(matches!(owners, PartitionOwners::One(_)));
        for position in 0..5 {
            let expected = if owners.contains(self.nodes[position]) { self.keys.len() } else { 0 };
            assert_eq!(self.rows(position), expected, "rows at position {position}");
            assert_eq!(
                self.report(position).await.orphans,
                0,
                "orphaned rows at position {position}"
            );
        }
        for key in &self.keys {
            let states: Vec<_> =
                owners.all().into_iter().map(|owner| self.cluster.state(owner, key)).collect();
            assert!(states[0].is_some() && states.iter().all(|state| *state == states[0]), "{key}");
        }
        assert_trees(&self.cluster);
    }

    /// Writes a state directly to the disk of a stopped node.
    fn write_to_disk(&self, position: usize, key: &str, state: &CrdtState) {
        let row = self.cluster.row(key);
        let value = Some(StoredRecord::encode(&row, None, &state.encode()));
        let summary = RecordSummary::from_state(state).write(&row);
        let store = self.cluster.store(self.nodes[position]);
        let writes = [RowWrite { space: Keyspace::Data, row, value }, summary];
        self.cluster.delete_trees(self.nodes[position]);
        store
            .apply(&writes)
            .and_then(|()| store.sync())
            .expect("the in-memory store does not fail");
    }
}

/// Returns a state that no other node has.
fn unique_state(counter: u64) -> CrdtState {
    let event = DotEvent::single(Actor::new(77, 0), counter);
    CrdtState::put(&CausalContext::new(), event, Bytes::from_static(b"alone"))
}

/// Writes before, during and after the move all arrive, and the former owner retains nothing.
#[tokio::test(start_paused = true)]
async fn a_partition_moves_while_clients_write() {
    let mut ring = RebalanceFixture::start().await;
    ring.plan_move(&[3, 1, 2]).await;
    ring.hold(3, &[MoveStep::Page]);
    ring.begin().await;
    assert!(!ring.is_done(3).await);
    for key in ring.keys.clone().iter().step_by(3) {
        ring.cluster
            .put(ring.nodes[1], key, "during", &blind(), &DEFAULT)
            .await
            .expect("the owners are up");
    }
    ring.hold(3, &[]);
    let copied = ring.wait_until_done(3).await;
    assert_eq!((copied.keys, copied.waits_for), ((KEYS as u64, KEYS as u64), None));
    let source = ring.move_report(0).await.expect("the node is part of the move");
    assert!(!source.is_joining && !source.done && source.keys.0 == KEYS as u64, "{source:?}");
    ring.finish().await;
    for key in ring.keys.clone().iter().step_by(4) {
        ring.cluster
            .put(ring.nodes[2], key, "after", &blind(), &w(3))
            .await
            .expect("the owners are up");
    }
    for (number, key) in ring.keys.iter().enumerate() {
        let found = ring.cluster.get(ring.nodes[3], key, &r(3)).await.expect("the owners are up");
        let siblings = 1 + usize::from(number % 3 == 0) + usize::from(number % 4 == 0);
        assert_eq!(values(&found).len(), siblings, "{key}");
    }
    ring.cluster.enable_anti_entropy();
    ring.assert_converged().await;
}

#[tokio::test(start_paused = true)]
async fn owners_that_swap_positions_copy_from_each_other() {
    let mut ring = RebalanceFixture::start().await;
    ring.cluster.crash(ring.nodes[0]);
    ring.write_to_disk(0, KEY, &unique_state(1));
    ring.cluster.boot(ring.nodes[0]).await;
    ring.plan_move(&[1, 0, 2]).await;
    ring.begin().await;
    ring.wait_until_done(0).await;
    let copied = ring.wait_until_done(1).await;
    assert!((1..LEAF_ROWS).contains(&copied.keys.0), "only where they differ: {copied:?}");
    assert_eq!(ring.cluster.state(ring.nodes[1], KEY), ring.cluster.state(ring.nodes[0], KEY));
    ring.finish().await;
    assert!(!ring.is_done(0).await, "the move has finished");
}

/// Pages are small only while clients are being served, and status queries do not count as client
/// load.
#[tokio::test(start_paused = true)]
async fn status_queries_do_not_throttle_a_move() {
    let mut ring = RebalanceFixture::start_with(&"x".repeat(LARGE)).await;
    ring.plan_move(&[3, 1, 2]).await;
    ring.hold(3, &[MoveStep::Copy]);
    ring.begin().await;
    // Wait until the initial puts no longer count as load.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let session = ring.cluster.view.last_changed(ring.partition).0;
    ring.report(0).await;
    let rows = ring.page(0, 3, session).await.expect("a page");
    assert_eq!(rows, (1 << 20) / LARGE);
    ring.send_client_reads().await;
    assert_eq!(ring.page(0, 3, session).await, Ok((256 << 10) / LARGE));
}

/// The target crashes in the middle of the copy. After its restart it requests only the missing
/// rows.
#[tokio::test(start_paused = true)]
async fn a_bootstrap_resumes_after_a_crash() {
    let mut ring = RebalanceFixture::start_with(&"x".repeat(LARGE)).await;
    ring.cluster.network.set_delay(ring.nodes[0], ring.nodes[3], Duration::from_millis(20));
    ring.plan_move(&[3, 1, 2]).await;
    ring.send_client_reads().await;
    ring.change_at(ring.nodes[3], MembershipCommand::Begin { partitions: vec![ring.partition] })
        .await;
    ring.wait_until_copied(3, KEYS as u64 / 3).await;
    ring.cluster.settle().await;
    ring.cluster.crash(ring.nodes[3]);
    let copied_rows = ring.rows(3);
    assert!(copied_rows > 0 && copied_rows < KEYS, "{copied_rows} of {KEYS}: not in the middle");
    ring.cluster.boot(ring.nodes[3]).await;
    let copied = ring.wait_until_done(3).await;
    let missing = (KEYS - copied_rows) as u64;
    assert!(
        (missing..=missing + LEAF_ROWS).contains(&copied.keys.0),
        "{copied_rows} there, {copied:?}"
    );
    ring.finish().await;
    ring.assert_converged().await;
}

/// Moves survive crashes at every step.
///
/// The move still completes, and rows that were already fsynced are not sent again.
#[tokio::test(start_paused = true)]
async fn a_bootstrapping_node_may_crash_at_every_step() {
    for step in [MoveStep::Copy, MoveStep::Page, MoveStep::Done] {
        let mut ring = RebalanceFixture::start().await;
        ring.plan_move(&[3, 1, 2]).await;
        ring.hold(3, &[step]);
        ring.begin().await;
        assert!(!ring.is_done(3).await, "paused at {step:?}");
        ring.cluster.crash(ring.nodes[3]);
        assert_eq!(ring.rows(3), if step == MoveStep::Done { KEYS } else { 0 }, "{step:?}");
        ring.boot_paused(3, &[step]).await;
        assert!(!ring.is_done(3).await, "paused at {step:?} again");
        ring.hold(3, &[]);
        let sent = if step == MoveStep::Done { 0 } else { KEYS as u64 };
        assert_eq!(ring.wait_until_done(3).await.keys.0, sent, "{step:?}");
        ring.cluster.crash(ring.nodes[3]);
        assert_eq!(ring.rows(3), KEYS, "done, and so fsynced");
        ring.cluster.boot(ring.nodes[3]).await;
        ring.wait_until_done(3).await;
        ring.finish().await;
        ring.assert_converged().await;
    }
}

/// The node has synchronized before it reports its copy, so another owner may fail at any time.
#[tokio::test(start_paused = true)]
async fn node_that_restarted_during_a_move_counts_as_soon_as_the_move_ends() {
    let mut ring = RebalanceFixture::start().await;
    ring.cluster.enable_anti_entropy();
    ring.plan_move(&[3, 1, 2]).await;
    ring.begin().await;
    ring.cluster.crash(ring.nodes[3]);
    ring.boot_paused(3, &[]).await;
    ring.wait_until_done(3).await;
    ring.cluster.isolate(ring.nodes[1]);
    let partitions = vec![(ring.partition, ring.cluster.view.last_changed(ring.partition))];
    ring.change_at(ring.nodes[3], MembershipCommand::Finish { partitions }).await;
    let options = RequestOptions { pr: Some(2), timeout_ms: 200, ..r(2) };
    let found = ring.cluster.get(ring.nodes[3], &ring.keys[0], &options).await;
    assert_eq!(values(&found.expect("two owners count")), ["v"]);
}

/// The source of the copy also lacks the write, so only the other old owners can return it.
#[tokio::test(start_paused = true)]
async fn node_that_was_rolled_back_during_a_move_recovers_from_all_old_owners() {
    let mut ring = RebalanceFixture::start().await;
    let [source, owner, _, target, _] = ring.nodes[..] else { panic!("there are five nodes") };
    let key = ring.cluster.keys_in_same_partition(KEY, KEYS + 1).pop().expect("a new key");
    ring.plan_move(&[3, 1, 2]).await;
    ring.begin().await;
    ring.wait_until_done(3).await;
    let backups = [source, target].map(|node| (node, ring.cluster.backup(node)));
    ring.cluster.put(owner, &key, "new", &blind(), &w(3)).await.expect("all are up");
    for (node, backup) in backups {
        ring.cluster.crash(node);
        ring.cluster.restore(node, &backup);
    }
    ring.cluster.boot(source).await;
    ring.boot_paused(3, &[MoveStep::Copy]).await;
    assert_eq!([source, target].map(|node| ring.cluster.on_disk(node, &key)), [None, None]);
    ring.hold(3, &[]);
    ring.wait_until_done(3).await;
    assert_eq!(ring.cluster.state(target, &key), ring.cluster.state(owner, &key));
}

/// Moves survive crashes at every step.
///
/// The target reports that it is waiting for the source, and resumes when the source returns.
#[tokio::test(start_paused = true)]
async fn a_streaming_source_may_crash() {
    let mut ring = RebalanceFixture::start_with(&"x".repeat(LARGE)).await;
    ring.cluster.network.set_delay(ring.nodes[0], ring.nodes[3], Duration::from_millis(20));
    ring.plan_move(&[3, 1, 2]).await;
    ring.send_client_reads().await;
    ring.change_at(ring.nodes[3], MembershipCommand::Begin { partitions: vec![ring.partition] })
        .await;
    ring.wait_until_copied(3, KEYS as u64 / 3).await;
    ring.cluster.crash(ring.nodes[0]);
    ring.hold(3, &[]);
    tokio::time::sleep(Duration::from_secs(20)).await;
    let waiting = ring.move_report(3).await.expect("the node is part of the move");
    assert_eq!((waiting.done, waiting.waits_for), (false, Some(ring.nodes[0].0)));
    ring.cluster.boot(ring.nodes[0]).await;
    assert_eq!(ring.wait_until_done(3).await.keys.0, KEYS as u64, "nothing is sent twice");
    ring.finish().await;
    ring.assert_converged().await;
}

/// The cleanup resumes after its restart.
#[tokio::test(start_paused = true)]
async fn a_former_owner_may_crash_during_cleanup() {
    let mut ring = RebalanceFixture::start().await;
    ring.plan_move(&[3, 1, 2]).await;
    ring.begin().await;
    ring.wait_until_done(3).await;
    ring.hold(0, &[MoveStep::Clean]);
    ring.finish().await;
    assert_eq!(
        (ring.rows(0), ring.report(0).await.orphans),
        (KEYS, KEYS as u64),
        "the cleanup is paused"
    );
    ring.cluster.crash(ring.nodes[0]);
    ring.cluster.boot(ring.nodes[0]).await;
    ring.assert_converged().await;
}

/// A cancelled move leaves nothing on the target, and a copy from a cancelled session does not
/// count. Rows that are still on the target when the move restarts are not sent again.
#[tokio::test(start_paused = true)]
async fn cancelled_move_can_be_restarted_and_reuses_copied_rows() {
    let mut ring = RebalanceFixture::start().await;
    ring.hold(3, &[MoveStep::Clean]);
    ring.plan_move(&[3, 1, 2]).await;
    ring.begin().await;
    ring.wait_until_done(3).await;
    ring.change(MembershipCommand::Cancel).await;
    assert_eq!((ring.rows(3), ring.report(3).await.orphans), (KEYS, KEYS as u64));
    ring.hold(3, &[MoveStep::Clean, MoveStep::Copy]);
    ring.plan_move(&[3, 1, 2]).await;
    ring.begin().await;
    assert!(!ring.is_done(3).await, "that copy was made in another session");
    ring.hold(3, &[MoveStep::Clean]);
    assert_eq!(ring.wait_until_done(3).await.keys.0, 0, "all of it was there");
    ring.change(MembershipCommand::Cancel).await;
    ring.hold(3, &[]);
    ring.assert_converged().await;
}

/// Each of the remaining old owners has data that no other has.
#[tokio::test(start_paused = true)]
async fn replacement_of_a_dead_owner_copies_from_all_other_owners() {
    let mut ring = RebalanceFixture::start().await;
    for (position, counter) in [(1, 1), (2, 2)] {
        ring.cluster.crash(ring.nodes[position]);
        ring.write_to_disk(position, KEY, &unique_state(counter));
        ring.cluster.boot(ring.nodes[position]).await;
    }
    ring.cluster.crash(ring.nodes[0]);
    ring.cluster.settle().await;
    let dead = ring.nodes[0];
    ring.plan_move_with(TopologyChange::RemoveDead { node: dead }, &[3, 1, 2]).await;
    ring.cluster.crash(ring.nodes[2]);
    ring.begin().await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    let waiting = ring.move_report(3).await.expect("the node is part of the move");
    assert_eq!((waiting.done, waiting.waits_for), (false, Some(ring.nodes[2].0)), "it needs both");
    ring.cluster.boot(ring.nodes[2]).await;
    ring.wait_until_done(3).await;
    let copied = ring.cluster.state(ring.nodes[3], KEY).expect("copied");
    for position in [1, 2] {
        let state = ring.cluster.state(ring.nodes[position], KEY).expect("written to its disk");
        assert!(copied.covers(&state), "the copy includes the state of {}", ring.nodes[position]);
    }
}

#[tokio::test(start_paused = true)]
async fn move_stops_waiting_for_a_source_that_is_declared_dead() {
    let mut ring = RebalanceFixture::start().await;
    ring.hold(3, &[MoveStep::Page]);
    ring.plan_move(&[3, 1, 2]).await;
    ring.begin().await;
    ring.cluster.crash(ring.nodes[0]);
    ring.hold(3, &[]);
    ring.cluster.settle().await;
    assert_eq!(
        ring.move_report(3).await.expect("the node is part of the move").waits_for,
        Some(ring.nodes[0].0)
    );
    let topology_change = TopologyChange::RemoveDead { node: ring.nodes[0] };
    let RebalancePlan { moves, .. } =
        RebalancePlan::new(&ring.cluster.view, &topology_change).expect("the ring change is valid");
    let base = ring.cluster.view.epoch();
    ring.change(MembershipCommand::Change { base, change: topology_change, moves }).await;
    let copied = ring.wait_until_done(3).await;
    assert_eq!((copied.keys.0, copied.waits_for), (KEYS as u64, None), "one is enough");
}

#[tokio::test(start_paused = true)]
async fn move_waits_until_a_corrupt_source_record_is_repaired() {
    for noticed in [false, true] {
        let mut ring = RebalanceFixture::start().await;
        assert!(ring.cluster.store(ring.nodes[0]).damage(Keyspace::Data, &ring.cluster.row(KEY)));
        if noticed {
            let _ = ring.cluster.get(ring.nodes[0], KEY, &r(1)).await;
        }
        for position in [1, 2] {
            ring.cluster.network.cut(ring.nodes[0], ring.nodes[position]);
        }
        ring.plan_move(&[3, 1, 2]).await;
        ring.change_at(
            ring.nodes[3],
            MembershipCommand::Begin { partitions: vec![ring.partition] },
        )
        .await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        let waiting = ring.move_report(3).await.expect("the node is part of the move");
        assert_eq!((waiting.done, waiting.waits_for), (false, Some(ring.nodes[0].0)), "{noticed}");
        ring.cluster.heal();
        tokio::time::sleep(Duration::from_secs(150)).await;
        ring.wait_until_done(3).await;
        let states: Vec<_> =
            [0, 1, 3].map(|position| ring.cluster.state(ring.nodes[position], KEY)).to_vec();
        assert!(states[0].is_some() && states.iter().all(|state| *state == states[0]));
    }
}

/// A source serves only a move that is in its own view, and only to the node that takes over its
/// replica slot.
#[tokio::test(start_paused = true)]
async fn source_serves_only_the_current_move_and_its_successor() {
    let mut ring = RebalanceFixture::start().await;
    ring.hold(3, &[MoveStep::Copy]);
    ring.plan_move(&[3, 1, 2]).await;
    let next = ring.cluster.view.epoch().0 + 1;
    assert_eq!(ring.page(0, 3, next).await, Err(ErrorCode::StaleView), "not yet");
    ring.begin().await;
    assert_eq!(ring.page(0, 3, next).await, Ok(KEYS));
    assert_eq!(ring.page(0, 3, next - 1).await, Err(ErrorCode::StaleView));
    assert_eq!(ring.page(0, 3, next + 1).await, Err(ErrorCode::StaleView));
    assert_eq!(ring.page(0, 4, next).await, Err(ErrorCode::Malformed), "it is not joining");
    assert_eq!(
        ring.page(1, 3, next).await,
        Err(ErrorCode::Malformed),
        "it takes over a different slot"
    );
    ring.change(MembershipCommand::Cancel).await;
    assert_eq!(ring.page(0, 3, next).await, Err(ErrorCode::StaleView), "the move was cancelled");
}

#[tokio::test(start_paused = true)]
async fn page_that_arrives_after_a_cancelled_move_is_discarded() {
    let mut ring = RebalanceFixture::start().await;
    ring.hold(3, &[MoveStep::Clean]);
    ring.plan_move(&[3, 1, 2]).await;
    ring.cluster.network.set_delay(ring.nodes[0], ring.nodes[3], Duration::from_millis(400));
    ring.change_at(ring.nodes[3], MembershipCommand::Begin { partitions: vec![ring.partition] })
        .await;
    tokio::time::sleep(Duration::from_millis(1000)).await; // Pages are in flight.
    assert_eq!(ring.rows(3), 0);
    ring.change_at(ring.nodes[3], MembershipCommand::Cancel).await;
    ring.cluster.settle().await;
    assert_eq!(ring.rows(3), 0);
    ring.hold(3, &[]);
    ring.assert_converged().await;
}

/// Moves survive crashes at every step.
///
/// Data that only a former owner has is fsynced on an owner before it is deleted.
#[tokio::test(start_paused = true)]
async fn orphaned_row_is_sent_to_an_owner_before_it_is_deleted() {
    let mut ring = RebalanceFixture::start().await;
    ring.cluster.crash(ring.nodes[3]);
    ring.write_to_disk(3, KEY, &unique_state(1));
    for position in 0..3 {
        ring.cluster.isolate(ring.nodes[position]);
    }
    ring.cluster.boot(ring.nodes[3]).await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!((ring.rows(3), ring.report(3).await.orphans), (1, 1), "no owner has it");
    ring.cluster.heal();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!((ring.rows(3), ring.report(3).await.orphans), (0, 0));
    let owners: Vec<NodeId> = ring.nodes[..3].to_vec();
    ring.cluster.crash_all(&owners);
    let has_state = |position: &usize| {
        let state = ring.cluster.state(ring.nodes[*position], KEY).expect("written before");
        state.covers(&unique_state(1))
    };
    assert!((0..3).any(|position| has_state(&position)), "fsynced at an owner");
}

/// While the cleanup waits for an owner's reply, the row changes or the node becomes an owner
/// again. In both cases the row is retained.
#[tokio::test(start_paused = true)]
async fn cleanup_keeps_a_row_that_changed_or_is_owned_again() {
    for is_owned_again in [false, true] {
        let mut ring = RebalanceFixture::start().await;
        ring.cluster.crash(ring.nodes[3]);
        let same = ring.cluster.state(ring.nodes[0], KEY).expect("written");
        ring.write_to_disk(3, KEY, &same);
        for position in 0..3 {
            ring.cluster.network.set_delay(
                ring.nodes[position],
                ring.nodes[3],
                Duration::from_secs(1),
            );
        }
        ring.cluster.boot(ring.nodes[3]).await;
        ring.hold(3, &[MoveStep::Copy]);
        tokio::time::sleep(Duration::from_millis(500)).await; // The reply is in flight.
        if is_owned_again {
            ring.change_at(ring.nodes[3], takeover_command(&ring, 3)).await;
            let begin = MembershipCommand::Begin { partitions: vec![ring.partition] };
            ring.change_at(ring.nodes[3], begin).await;
        } else {
            let row = ring.cluster.row(KEY);
            let value = Some(StoredRecord::encode(&row, None, &unique_state(1).encode()));
            let summary = RecordSummary::from_state(&unique_state(1)).write(&row);
            let writes = vec![RowWrite { space: Keyspace::Data, row, value }, summary];
            let node = ring.cluster.node(ring.nodes[3]);
            drop(node.disk().write(writes, atoll_wire::AckLevel::Durable));
            ring.hold(3, &[MoveStep::Copy, MoveStep::Clean]);
        }
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert_eq!(ring.rows(3), 1, "owned again: {is_owned_again}");
    }
}

/// Returns the change by which a node takes over the first owner's replica slot.
fn takeover_command(ring: &RebalanceFixture, position: usize) -> MembershipCommand {
    let target = vec![ring.nodes[position], ring.nodes[1], ring.nodes[2]];
    let moves = BTreeMap::from([(ring.partition, target)]);
    MembershipCommand::Change {
        base: ring.cluster.view.epoch(),
        change: TopologyChange::Rebalance,
        moves,
    }
}

/// The target has a slow disk.
#[tokio::test(start_paused = true)]
async fn target_reports_done_only_after_the_last_row_is_fsynced() {
    let mut ring = RebalanceFixture::start().await;
    ring.cluster.crash(ring.nodes[3]);
    ring.cluster.boot_slow(ring.nodes[3], Duration::from_millis(1500)).await;
    ring.cluster.settle().await;
    ring.plan_move(&[3, 1, 2]).await;
    ring.begin().await;
    ring.wait_until_done(3).await;
    ring.cluster.crash(ring.nodes[3]);
    assert_eq!(ring.rows(3), KEYS);
}

/// A record that is corrupt on the source and missing on the target is in neither tree.
#[tokio::test(start_paused = true)]
async fn move_waits_for_a_corrupt_record_that_is_in_neither_tree() {
    let mut ring = RebalanceFixture::start().await;
    ring.hold(3, &[MoveStep::Clean]);
    ring.plan_move(&[3, 1, 2]).await;
    ring.begin().await;
    ring.wait_until_done(3).await;
    ring.change(MembershipCommand::Cancel).await;
    ring.cluster.crash(ring.nodes[3]);
    let row = ring.cluster.row(KEY);
    let removal = |space| RowWrite { space, row: row.clone(), value: None };
    let store = ring.cluster.store(ring.nodes[3]);
    store
        .apply(&[
            removal(Keyspace::Data),
            RowWrite { row: atoll_node::storage::rows::digest(&row), ..removal(Keyspace::Digests) },
        ])
        .and_then(|()| store.sync())
        .expect("the in-memory store does not fail");
    ring.cluster.delete_trees(ring.nodes[3]);
    ring.boot_paused(3, &[MoveStep::Clean]).await;
    assert!(ring.cluster.store(ring.nodes[0]).damage(Keyspace::Data, &row));
    for position in [1, 2] {
        ring.cluster.network.cut(ring.nodes[0], ring.nodes[position]); // Prevent its repair.
    }
    let _ = ring.cluster.get(ring.nodes[0], KEY, &r(1)).await;
    ring.plan_move(&[3, 1, 2]).await;
    ring.change_at(ring.nodes[3], MembershipCommand::Begin { partitions: vec![ring.partition] })
        .await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    let waiting = ring.move_report(3).await.expect("the node is part of the move");
    assert_eq!((waiting.done, waiting.waits_for), (false, Some(ring.nodes[0].0)));
    ring.cluster.heal();
    tokio::time::sleep(Duration::from_secs(150)).await;
    ring.wait_until_done(3).await;
    assert!(ring.cluster.state(ring.nodes[3], KEY).is_some(), "copied after it was repaired");
}

/// The record is not in the stream of records, and only its digest shows that it existed.
#[tokio::test(start_paused = true)]
async fn move_waits_until_a_lost_source_record_is_repaired() {
    let mut ring = RebalanceFixture::start().await;
    let removal = RowWrite { space: Keyspace::Data, row: ring.cluster.row(KEY), value: None };
    ring.cluster.store(ring.nodes[0]).apply(&[removal]).expect("the in-memory store does not fail");
    for position in [1, 2] {
        ring.cluster.network.cut(ring.nodes[0], ring.nodes[position]); // Prevent its repair.
    }
    ring.plan_move(&[3, 1, 2]).await;
    ring.change_at(ring.nodes[3], MembershipCommand::Begin { partitions: vec![ring.partition] })
        .await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    let waiting = ring.move_report(3).await.expect("the node is part of the move");
    assert_eq!((waiting.done, waiting.waits_for), (false, Some(ring.nodes[0].0)));
    ring.cluster.heal();
    tokio::time::sleep(Duration::from_secs(150)).await;
    ring.wait_until_done(3).await;
    assert!(ring.cluster.state(ring.nodes[3], KEY).is_some(), "copied after it was repaired");
}
