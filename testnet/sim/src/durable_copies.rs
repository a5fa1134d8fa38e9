//! Tracks the durable copies in a cluster, so that no fault destroys the last copy of a write.
//!
//! Durability is guaranteed only if at least one disk holding the write survives. Before a fault
//! destroys synced data, this module checks that the join of all disks would be unchanged. Any loss
//! that a checker finds is therefore a bug in the node, and checkers need no exemptions.
//!
//! Hints count as copies, and GC watermarks count as copies of the tombstones they cover. Data in
//! the page cache does not count.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use atoll_antientropy::{CrdtState, Dot, GcWatermark, WatermarkedState};
use atoll_node::storage::{Keyspace, Store as _, memory::MemoryStore, rows};
use atoll_ring::{NodeId, PartitionOwners, View};
use atoll_wire::Shard;
use bytes::Bytes;

use crate::cluster::{SimCluster, decode_state, read_row, stored_view};

/// The join of all durable copies, by data row.
pub struct DurableState(BTreeMap<Bytes, WatermarkedState>);

impl DurableState {
    /// Joins the contents of all disks, using `replacements` instead of the disks of those nodes.
    pub fn from_cluster(
        cluster: &SimCluster,
        replacements: &[(NodeId, MemoryStore)],
    ) -> DurableState {
        let mut joined = BTreeMap::new();
        let mut add = |row, copy| match joined.entry(row) {
            Entry::Vacant(vacant) => drop(vacant.insert(copy)),
            Entry::Occupied(occupied) => WatermarkedState::join(occupied.into_mut(), copy),
        };
        for node in cluster.nodes() {
            let store = store_after(cluster, replacements, node);
            for row in candidate_rows(cluster, store) {
                if let Some(own) = synced_replica(cluster, store, &row) {
                    add(row, own);
                }
            }
            for (row, value) in store.synced(Keyspace::Hints) {
                if let Some(state) = decode_state(&row, &value) {
                    add(rows::data_of_hint(&row), state.into());
                }
            }
        }
        DurableState(joined)
    }

    /// Returns the join of the copies of a key.
    pub fn of_key(&self, cluster: &SimCluster, key: &str) -> WatermarkedState {
        let unknown = || CrdtState::unknown(cluster.definition(key).kind).into();
        self.0.get(&cluster.row(key)).cloned().unwrap_or_else(unknown)
    }

    /// Returns true if this state contains everything in `other`.
    pub fn covers(&self, other: &DurableState) -> bool {
        other
            .0
            .iter()
            .all(|(row, copy)| self.0.get(row).is_some_and(|remaining| covers(remaining, copy)))
    }
}

/// Returns the synced GC watermark that applies to a key on a disk.
pub fn synced_watermark(cluster: &SimCluster, store: &MemoryStore, key: &str) -> GcWatermark {
    let applies = store.synced_row(Keyspace::Quarantine, &cluster.row(key)).is_none();
    let read = |shard| {
        let row = rows::watermark(shard);
        let sealed = store.synced_row(Keyspace::Meta, &row).filter(|_| applies);
        sealed.and_then(|sealed| rows::read_watermark(&row, &sealed)).map(|(_, own)| own)
    };
    let head = cluster.head();
    let bucket = cluster.on_ring(key);
    let shard = |view: &View| {
        Shard::new(view, cluster.partition(key), bucket, cluster.definition(key).kind)
    };
    let own = shard(&head);
    // A disk that has missed the bucket's first alteration still uses the previous shard.
    let is_outdated = || stored_view(store).is_none_or(|view| shard(&view) != own);
    let shared =
        || (own.altered.is_some() && is_outdated()).then(|| read(Shard { altered: None, ..own }));
    read(own).or_else(|| shared()?).unwrap_or_default()
}

/// Returns the data rows for which a disk may have a record or a GC watermark.
fn candidate_rows(cluster: &SimCluster, store: &MemoryStore) -> BTreeSet<Bytes> {
    let records = store.synced(Keyspace::Data).into_iter().map(|(row, _)| row);
    records.chain(cluster.keys.iter().map(|key| cluster.row(key))).collect()
}

/// Returns a disk's synced replica of a key, or `None` if it is corrupt or absent.
fn synced_replica(
    cluster: &SimCluster,
    store: &MemoryStore,
    row: &Bytes,
) -> Option<WatermarkedState> {
    let key = cluster.key_name(row);
    let watermark = synced_watermark(cluster, store, &key);
    let state = match store.synced_row(Keyspace::Data, row) {
        Some(value) => decode_state(row, &value)?,
        None if watermark.is_none() => return None,
        None => CrdtState::unknown(cluster.definition(&key).kind),
    };
    Some(WatermarkedState { state, watermark })
}

/// Returns true if a node's synced replica of a key contains everything in `state`.
pub fn stores(cluster: &SimCluster, node: NodeId, key: &str, state: &WatermarkedState) -> bool {
    let unknown = || CrdtState::unknown(state.state.kind()).into();
    let own = || synced_replica(cluster, cluster.store(node), &cluster.row(key));
    !cluster.is_removed(node) && covers(&own().unwrap_or_else(unknown), state)
}

/// Returns true if `own` contains everything in `other`.
fn covers(own: &WatermarkedState, other: &WatermarkedState) -> bool {
    let is_collected = match other.state.paxos_record() {
        Some(record) => {
            own.state.paxos_record().is_none_or(|own| own.position().round == 0)
                && own.watermark.covers_ballot(record.position())
        }
        None => !own.watermark.is_none() && own.covers_events(other.state.context()),
    };
    own.watermark.covers(&other.watermark) && (own.state.covers(&other.state) || is_collected)
}

/// Returns true if a fault that leaves the disks as in `replacements` loses no data, either
/// immediately or through a handoff in progress.
pub fn is_fault_safe(cluster: &SimCluster, replacements: &[(NodeId, MemoryStore)]) -> bool {
    if cluster.corrupt_node().is_some() {
        return false; // the model of that disk still shows rows that are unreadable
    }
    let before = DurableState::from_cluster(cluster, &[]);
    let after = DurableState::from_cluster(cluster, replacements);
    let is_same = |remaining: &WatermarkedState, all: &WatermarkedState| {
        if all.watermark.is_none() {
            remaining == all
        } else {
            covers(remaining, all) && covers(all, remaining)
        }
    };
    before
        .0
        .iter()
        .all(|(row, all)| after.0.get(row).is_some_and(|remaining| is_same(remaining, all)))
        && replacements
            .iter()
            .all(|(node, store)| is_retained_elsewhere(cluster, replacements, *node, store))
}

/// Returns true if the next sync of a node's disk creates the first durable copy of a write to a
/// data row. The node then reports that write as synced, so corrupting the row destroys a write
/// that must survive.
pub fn has_only_copy_unsynced(cluster: &SimCluster, node: NodeId, row: &Bytes) -> bool {
    let after_sync = cluster.store(node).clone_state();
    after_sync.sync().expect("in-memory store cannot fail");
    let durable = DurableState::from_cluster(cluster, &[]).of_key(cluster, &cluster.key_name(row));
    synced_replica(cluster, &after_sync, row).is_some_and(|state| !covers(&durable, &state))
}

/// Returns true if everything a disk loses has a copy that will be retained. A hint for the node
/// may just have been delivered, or the node may just have acknowledged a former owner's rows. Such
/// a copy is about to be deleted, so it does not count.
fn is_retained_elsewhere(
    cluster: &SimCluster,
    replacements: &[(NodeId, MemoryStore)],
    node: NodeId,
    after_fault: &MemoryStore,
) -> bool {
    let head = cluster.head();
    let store_for = |holder| store_after(cluster, replacements, holder);
    let is_offline = |holder: NodeId| {
        cluster.node(holder).is_none() || replacements.iter().any(|(offline, _)| *offline == holder)
    };
    let store = cluster.store(node);
    candidate_rows(cluster, store).iter().all(|row| {
        let Some(lost) = synced_replica(cluster, store, row) else { return true };
        let value = |store: &MemoryStore| store.synced_row(Keyspace::Data, row);
        if value(after_fault) == value(store)
            && synced_replica(cluster, after_fault, row).as_ref() == Some(&lost)
        {
            return true;
        }
        let bucket = head.class_of(cluster.on_ring_of_row(row));
        let owners = rows::partition_of_data(row).map(|partition| match bucket.id {
            Some(_) => head.bucket_owners(partition, bucket),
            None => head.owners(partition),
        });
        let mut remaining = WatermarkedState::from(CrdtState::unknown(lost.state.kind()));
        for holder in cluster.nodes() {
            let is_retained = is_offline(holder) || owners.is_some_and(|all| all.contains(holder));
            let record =
                is_retained.then(|| synced_replica(cluster, store_for(holder), row)).flatten();
            let targets =
                cluster.nodes().into_iter().filter(|to| *to != node || is_offline(holder));
            let hints = targets.map(|to| rows::hint(to, row));
            let hints = hints.filter_map(|hint| {
                let value = store_for(holder).synced_row(Keyspace::Hints, &hint)?;
                decode_state(&hint, &value).map(WatermarkedState::from)
            });
            record.into_iter().chain(hints).for_each(|state| remaining.join(state));
        }
        covers(&remaining, &lost)
    })
}

/// Returns true if the other owners have everything that this node stores as an owner. The cluster
/// does not wait for a node declared dead, so reads would miss data held only by a former owner
/// until it is handed off. That follows from the client's choice of W and is not a bug.
pub fn other_owners_cover(cluster: &SimCluster, node: NodeId) -> bool {
    let head = cluster.head();
    let store = cluster.store(node);
    candidate_rows(cluster, store).iter().all(|row| {
        let Some(own) = synced_replica(cluster, store, row) else { return true };
        let Some(partition) = rows::partition_of_data(row) else { return true };
        let owners = head.bucket_owners(partition, cluster.on_ring_of_row(row));
        let (PartitionOwners::One(owners) | PartitionOwners::Joint { old: owners, .. }) = owners;
        if !owners.contains(&node) {
            return true;
        }
        let mut others = WatermarkedState::from(CrdtState::unknown(own.state.kind()));
        for owner in owners.iter().filter(|owner| **owner != node && !cluster.is_removed(**owner)) {
            if let Some(other_copy) = synced_replica(cluster, cluster.store(*owner), row) {
                others.join(other_copy);
            }
        }
        covers(&others, &own)
    })
}

/// The durability of a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WriteDurability {
    /// The write is on no disk.
    Lost,
    /// The write is on a disk but not synced, so a power failure may lose it.
    Unsynced,
    /// The write is synced on a disk and will not be lost; see [`is_fault_safe`].
    Synced,
}

/// Returns the durability of a write. Used for writes acknowledged without an fsync.
pub fn write_durability(cluster: &SimCluster, key: &str, dot: &Dot) -> WriteDurability {
    let row = cluster.row(key);
    // A hint counts as a copy even if its target is no longer an owner.
    let hints = cluster
        .nodes()
        .into_iter()
        .chain(cluster.members())
        .map(|target| (Keyspace::Hints, rows::hint(target, &row)));
    let locations = BTreeSet::from_iter(hints.chain([(Keyspace::Data, row.clone())]));
    let mut durability = WriteDurability::Lost;
    for node in cluster.nodes() {
        let store = cluster.store(node);
        if synced_watermark(cluster, store, key).contains(dot) {
            return WriteDurability::Synced;
        }
        for (space, row) in &locations {
            let contains_dot = |value: Option<Bytes>| {
                let state = value.and_then(|value| decode_state(row, &value));
                state.is_some_and(|state| state.context().contains(dot))
            };
            if contains_dot(store.synced_row(*space, row)) {
                return WriteDurability::Synced;
            }
            if contains_dot(read_row(store, *space, row)) {
                durability = WriteDurability::Unsynced;
            }
        }
    }
    durability
}

/// Returns all rows of a store, synced or not.
pub fn all_rows(store: &MemoryStore, space: Keyspace) -> Vec<(Bytes, Bytes)> {
    store.scan(space, &[], None, usize::MAX).expect("in-memory store cannot fail")
}

/// Returns the replacement of a node's store if there is one, and otherwise the store itself.
fn store_after<'a>(
    cluster: &'a SimCluster,
    replacements: &'a [(NodeId, MemoryStore)],
    node: NodeId,
) -> &'a MemoryStore {
    let replaced = replacements.iter().find(|(holder, _)| *holder == node);
    replaced.map_or(cluster.store(node), |(_, store)| store)
}
