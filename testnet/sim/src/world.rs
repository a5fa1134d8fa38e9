//! State shared by the clients and the nemesis. It is borrowed briefly and never across an await.

use std::{
    cell::{Ref, RefCell},
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Deref,
    time::Duration,
};

use atoll_antientropy::{Actor, CrdtState, Dot, Kind};
use atoll_check::{HistoryEvent, Op, convert};
use atoll_node::storage::{Keyspace, memory::MemoryStore, rows};
use atoll_ring::{NodeId, Partition};
use atoll_wire::DotParts;
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::{
    buckets,
    cluster::{SimCluster, decode_state, read_row},
    durable_copies::{self, WriteDurability},
    recorder::Recorder,
    stats::SimStats,
};

/// The handle through which the tasks of a run share its state. As the
/// [environment](atoll_workload::Environment) of the workload, it also offers the common queries
/// and reports, each with a borrow of its own.
pub struct SharedWorld(pub RefCell<SimWorld>);

impl SharedWorld {
    /// Sleeps for `duration_ms` or until the workload ends, which it checks after each `step`.
    pub async fn sleep_while_running(&self, duration_ms: u64, step: Duration) {
        let until = Instant::now() + Duration::from_millis(duration_ms);
        while Instant::now() < until && !self.borrow().is_finished {
            sleep((until - Instant::now()).min(step)).await;
        }
    }

    /// Appends a line to the trace.
    pub fn log(&self, message: impl fmt::Display) {
        self.borrow_mut().recorder.log(message);
    }

    /// Borrows the cluster. The borrow must end before the next await point.
    pub fn cluster(&self) -> Ref<'_, SimCluster> {
        Ref::map(self.borrow(), |world| &world.cluster)
    }
}

impl Deref for SharedWorld {
    type Target = RefCell<SimWorld>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

/// The complete state of a run.
pub struct SimWorld {
    /// The nodes.
    pub cluster: SimCluster,
    /// The history and the trace.
    pub recorder: Recorder,
    /// The statistics.
    pub stats: SimStats,
    /// Violations that the simulator detects directly, without the checkers.
    pub violations: Vec<String>,
    /// The keys that the history contains, of all kinds.
    pub keys: Vec<String>,
    /// The strong keys among them.
    pub strong_keys: Vec<String>,
    /// Strong keys that are not [recorded](buckets::is_recorded), at least one per partition.
    pub unrecorded_keys: Vec<String>,
    /// A node that serves again after data loss. Clients prefer it for reads.
    pub restarted_node: Option<NodeId>,
    /// A faulty node that is involved in a move. Clients prefer it for writes.
    pub disrupted_node: Option<NodeId>,
    /// Nodes recovering from data loss, and whether each is already serving.
    pub recovering: BTreeMap<NodeId, bool>,
    /// Corrupt records that are not yet repaired.
    pub damaged: BTreeSet<(NodeId, Bytes)>,
    /// True if the operator alters buckets.
    pub has_alterations: bool,
    /// True when the clients must stop.
    pub is_finished: bool,
    last_op: Op,
    /// Writes acknowledged without an fsync, which a power failure may still lose.
    unsynced: Vec<(Op, String, Dot)>,
}

impl SimWorld {
    /// Creates the initial state of a run.
    pub fn new(cluster: SimCluster) -> Self {
        SimWorld {
            recorder: Recorder::new(cluster.network.clone()),
            cluster,
            stats: SimStats::default(),
            violations: Vec::new(),
            keys: Vec::new(),
            strong_keys: Vec::new(),
            unrecorded_keys: Vec::new(),
            restarted_node: None,
            disrupted_node: None,
            recovering: BTreeMap::new(),
            damaged: BTreeSet::new(),
            has_alterations: false,
            is_finished: false,
            last_op: 0,
            unsynced: Vec::new(),
        }
    }

    /// Registers the keys that the clients use.
    pub fn use_keys(&mut self, keys: &[String]) {
        (self.keys, self.unrecorded_keys) =
            keys.iter().cloned().partition(|key| buckets::is_recorded(key));
        self.strong_keys = self.keys.iter().filter(|key| self.is_strong(key)).cloned().collect();
        if self.cluster.gc_period.is_some() {
            self.cluster.keys = keys.to_vec();
        }
    }

    /// Returns the keys that the clients use, recorded or not.
    pub fn all_keys(&self) -> impl Iterator<Item = &String> {
        self.keys.iter().chain(&self.unrecorded_keys)
    }

    fn is_strong(&self, key: &str) -> bool {
        self.cluster.definition(key).kind == Kind::Strong
    }

    /// Returns a new operation ID.
    pub fn next_op(&mut self) -> Op {
        self.last_op += 1;
        self.last_op
    }

    /// Records a violated guarantee.
    pub fn report_violation(&mut self, message: String) {
        self.recorder.log(format_args!("VIOLATION: {message}"));
        self.violations.push(message);
    }

    /// Tracks a write acknowledged without an fsync. A power failure may lose it or may have lost
    /// it already.
    pub fn track_unsynced_write(&mut self, op: Op, key: &str, dot: DotParts) {
        let dot = Dot { actor: Actor { node: dot.0, incarnation: dot.1 }, counter: dot.2 };
        self.unsynced.push((op, key.to_owned(), dot));
        self.exempt_lost_writes();
    }

    /// Exempts from checking the writes that were acknowledged without an fsync and are no longer
    /// on any disk. Called after a power failure or the corruption of unsynced data.
    pub fn exempt_lost_writes(&mut self) {
        let cluster = &self.cluster;
        let mut lost = Vec::new();
        self.unsynced.retain(|(op, key, dot)| {
            let durability = durable_copies::write_durability(cluster, key, dot);
            if durability == WriteDurability::Lost {
                lost.push(*op);
            }
            durability == WriteDurability::Unsynced
        });
        for op in lost {
            self.stats.exempt += 1;
            self.recorder.event(HistoryEvent::Exempt {
                op,
                reason: "every unsynced copy was lost to a power failure or corruption".into(),
            });
        }
    }

    /// Returns whether no acknowledged write is lost if the disk of `node` becomes `after_fault`.
    /// Otherwise, counts the fault as skipped.
    pub fn permits_fault(&mut self, node: NodeId, after_fault: MemoryStore) -> bool {
        let is_safe = durable_copies::is_fault_safe(&self.cluster, &[(node, after_fault)]);
        self.stats.skipped_faults += u64::from(!is_safe);
        is_safe
    }

    /// Returns true if the cluster can tolerate data loss on this node: enough other nodes remember
    /// its incarnations, and each key has another owner with verified data. If a key is unverified
    /// on all its owners, it correctly stays so until an operator intervenes; see `quarantine` in
    /// the node.
    pub fn may_lose_data(&self, node: NodeId) -> bool {
        let members = self.cluster.members();
        let has_lost_data = |member: &&NodeId| {
            self.recovering.contains_key(member) || self.cluster.is_removed(**member)
        };
        let minority = (members.len() - 1) / 2;
        let affected = members.iter().filter(has_lost_data).count();
        // If two of three owners lose data, the committed values are unknown and an operator must
        // decide. A joining node stops recovering before it has confirmed its partitions.
        let others_are_intact = self.recovering.keys().all(|other| *other == node)
            && self.unconfirmed().iter().all(|(other, _)| *other == node);
        (self.strong_keys.is_empty() || others_are_intact)
            && (affected < minority || self.recovering.contains_key(&node))
            && self.has_other_verified_owner(node)
            && !self.cluster.is_only_owner_of_partition(node)
    }

    /// Describes the partitions whose strong keys a node has not yet synchronized with all other
    /// owners.
    pub fn describe_unconfirmed(&self) -> String {
        let unconfirmed = self.unconfirmed().into_iter();
        unconfirmed
            .map(|(node, partition)| {
                format!("{node} has not synchronized {partition} with all owners; ")
            })
            .collect()
    }

    /// Returns the partitions that each node's disk lists as not yet synchronized with all owners.
    fn unconfirmed(&self) -> Vec<(NodeId, Partition)> {
        let listed_on = |node| {
            let rows = self
                .cluster
                .store(node)
                .scan(Keyspace::Meta, rows::UNCONFIRMED, None, usize::MAX)
                .expect("in-memory store cannot fail")
                .into_iter();
            rows.filter_map(move |(row, _)| Some((node, rows::partition_of_unconfirmed(&row)?)))
        };
        self.cluster.nodes().into_iter().flat_map(listed_on).collect()
    }

    /// Accepts data loss, as an operator would, for partitions that contain no strong keys but
    /// where too many owners have lost data to prove that.
    pub fn accept_losses(&self) {
        let cluster = &self.cluster;
        if self.is_finished {
            self.accept_losses_without_an_intact_owner();
        }
        let unconfirmed = BTreeSet::from_iter(
            self.unconfirmed().into_iter().map(|(node, partition)| (partition, node)),
        );
        let in_use: BTreeSet<_> = self
            .strong_keys
            .iter()
            .chain(&self.unrecorded_keys)
            .map(|key| cluster.partition(key))
            .collect();
        let head = cluster.head();
        for (partition, node) in &unconfirmed {
            let is_lost = |set: &[NodeId]| {
                let is_confirmed = |owner: &&NodeId| {
                    !cluster.is_removed(**owner) && !unconfirmed.contains(&(*partition, **owner))
                };
                set.iter().filter(is_confirmed).count() <= set.len() / 2
            };
            // The registers of the bucket names are strong keys on all owners.
            let strong = self
                .strong_keys
                .first()
                .map(|key| cluster.on_ring(key))
                .map(|bucket| head.bucket_owners(*partition, bucket));
            let mut groups = strong.into_iter().chain([head.owners(*partition)]);
            let is_lost = groups.any(|owners| owners.lists().any(|set| is_lost(set)));
            if is_lost && !in_use.contains(partition) {
                cluster.accept_loss(*node, *partition);
            }
        }
    }

    /// Accepts the loss of the partitions in which all owners of a bucket have lost their data or
    /// are dead. The faults spare the keys that exist, unless all disks are rolled back, but the
    /// nodes cannot know that.
    fn accept_losses_without_an_intact_owner(&self) {
        let cluster = &self.cluster;
        let head = self.cluster.head();
        let mut waiting = cluster.nodes();
        waiting.retain(|node| {
            cluster.status(*node).is_some_and(|status| {
                status.quarantined_ranges > 0
                    && status.recovery_reason.is_empty()
                    && status.unverified_keys == 0
            })
        });
        if waiting.is_empty() {
            return;
        }
        let buckets: BTreeSet<_> = self.all_keys().map(|key| cluster.on_ring(key)).collect();
        let is_lost = |owner: &NodeId| waiting.contains(owner) || cluster.is_removed(*owner);
        for partition in head.partitions().all() {
            for owners in buckets.iter().map(|bucket| head.bucket_owners(partition, *bucket)) {
                if owners.lists().any(|list| list.iter().all(is_lost)) {
                    let nodes = waiting.iter().filter(|node| owners.contains(**node));
                    nodes.for_each(|node| cluster.accept_loss(*node, partition));
                }
            }
        }
    }

    /// Returns true if each key that this node owns has another owner with verified data.
    pub fn has_other_verified_owner(&self, node: NodeId) -> bool {
        let cluster = &self.cluster;
        if cluster.corrupt_node().is_some() {
            return false;
        }
        let has_verified_owner = |key: &str, set: &[NodeId]| {
            let others = set.len() - 1;
            // A key stays unverified on a node that lost data while another owner's record was
            // corrupt.
            let is_verified = |other: &NodeId| {
                *other != node
                    && !cluster.is_removed(*other)
                    && !self.recovering.contains_key(other)
                    && !self.damaged.contains(&(*other, cluster.row(key)))
                    && read_row(cluster.store(*other), Keyspace::Quarantine, &cluster.row(key))
                        .is_none()
            };
            let verified = set.iter().filter(|other| is_verified(other)).count();
            // A committed strong value is stored on a majority, so only one of three owners may
            // lose it.
            if self.is_strong(key) { verified == others } else { verified > 0 }
        };
        // A joining owner has no verified data yet, so the old owners must suffice.
        self.all_keys().all(|key| {
            let owners = cluster.owner_sets(key);
            owners.lists().filter(|set| set.contains(&node)).all(|set| has_verified_owner(key, set))
        })
    }

    /// Appends the contents of all disks to the history.
    pub fn dump(&mut self) {
        let cluster = &self.cluster;
        self.recorder.log(format_args!("the ring is at epoch {}", cluster.head().epoch()));
        for node in cluster.nodes() {
            let store = cluster.store(node);
            let rows = durable_copies::all_rows(store, Keyspace::Data);
            let records =
                rows.iter().map(|(row, value)| (cluster.key_name(row), decode_state(row, value)));
            let records = Vec::from_iter(records.filter(|(key, _)| buckets::is_recorded(key)));
            // An owner without a record has only its GC watermark.
            let missing = self.keys.iter().filter(|key| {
                cluster.owners(key).contains(&node) && !records.iter().any(|(name, _)| name == *key)
            });
            let empty = |key: &String| Some(CrdtState::unknown(cluster.definition(key).kind));
            let missing: Vec<_> = missing.map(|key| (key.clone(), empty(key))).collect();
            for (key, state) in records.into_iter().chain(missing) {
                let owner = cluster.owners(&key).contains(&node);
                let watermark = durable_copies::synced_watermark(cluster, store, &key);
                let digest =
                    key.contains('/').then(|| state.as_ref().map_or(0, |it| digest(&it.encode())));
                let event =
                    convert::to_replica_event(node, key, owner, state.as_ref(), &watermark, digest);
                self.recorder.event(event);
            }
            if let Some(status) = cluster.status(node) {
                self.stats.collected += status.collected;
                self.recorder.event(HistoryEvent::Hints { node: node.0, count: status.hints });
            }
        }
    }
}

/// Returns the first 64 bits of the BLAKE3 hash.
pub(crate) fn digest(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*blake3::hash(bytes).as_bytes().first_chunk().expect("32 bytes"))
}

/// Starts a node from the contents of its disk. It stays down if its stored view shows that it was
/// removed.
pub async fn boot(world: &SharedWorld, node: NodeId) {
    let start = {
        let world = &mut world.borrow_mut();
        if world.cluster.is_removed(node)
            || world.cluster.is_up(node)
            || world.cluster.is_starting(node)
        {
            return;
        }
        let start = world.cluster.start(node);
        let event = if start.is_some() { "starts" } else { "was removed and stays down" };
        world.recorder.log(format_args!("{node} {event}"));
        start
    };
    let Some(start) = start else { return };
    match async { start?.launch().await }.await {
        Ok(started) => world.borrow_mut().cluster.register_started(started),
        Err(error) => {
            let world = &mut world.borrow_mut();
            world.cluster.machine_mut(node).is_starting = false;
            world.report_violation(format!("{node} cannot start: {error}"));
        }
    }
}
