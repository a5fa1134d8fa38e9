//! Durable copies: what the disks of a cluster hold for certain, so that nothing is destroyed that nobody else has.
//!
//! The first promise speaks of writes that some disk which held them survived. So before a disk loses anything that it had
//! synced, this looks: all that all disks would hold after it, joined, must be what it was. Then every loss that a
//! judge finds is the node's fault and not the fault's, and no judge has to look away.
//!
//! Hints count: they are copies. So do floors, of the tombstones that they stand for. What lies in the page cache does not.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use atoll_antientropy::{Dot, Floor, Replica, State};
use atoll_node::storage::{Space, Store as _, memory::MemoryStore, rows};
use atoll_ring::{NodeId, Owners};
use atoll_wire::Shard;
use bytes::Bytes;

use crate::{
    cluster::{Cluster, Lies, read},
    kinds,
};

/// By data row: the join of all copies.
pub struct Whole(BTreeMap<Bytes, Replica>);

impl Whole {
    /// What all disks of a cluster hold, if these took the place of those it has.
    pub fn of(cluster: &Cluster, instead: &[(NodeId, MemoryStore)]) -> Whole {
        let mut whole = BTreeMap::new();
        let mut add = |row, copy| match whole.entry(row) {
            Entry::Vacant(vacant) => drop(vacant.insert(copy)),
            Entry::Occupied(mut known) => Replica::join(known.get_mut(), copy),
        };
        for node in cluster.nodes() {
            let replaced = instead.iter().find(|(at, _)| *at == node).map(|(_, store)| store);
            let store = replaced.unwrap_or(&cluster.machine(node).store);
            for row in rows_of(cluster, store) {
                record(cluster, store, &row).into_iter().for_each(|own| add(row.clone(), own));
            }
            for (row, value) in store.synced(Space::Hints) {
                if let (data_row, Lies::State(state)) = read(Space::Hints, &row, &value) {
                    add(data_row, state.into());
                }
            }
        }
        Whole(whole)
    }

    /// Whether nothing is missing here that is in the other.
    pub fn covers(&self, other: &Whole) -> bool {
        other.0.iter().all(|(row, copy)| self.0.get(row).is_some_and(|left| covers(left, copy)))
    }
}

/// The floor of a key on a disk, as far as it is synced.
pub fn floor(cluster: &Cluster, store: &MemoryStore, key: &str) -> Floor {
    let row = rows::floor(Shard { partition: cluster.partition(key), copies: cluster.copies(key) });
    let holds = kinds::kind_of(key).is_collected()
        && store.synced_row(Space::Quarantine, &cluster.row(key)).is_none();
    let sealed = store.synced_row(Space::Meta, &row).filter(|_| holds);
    sealed.and_then(|sealed| rows::read_floor(&row, &sealed)).map_or(Floor::NONE, |(_, own)| own)
}

/// The data rows of which a disk may know something.
fn rows_of(cluster: &Cluster, store: &MemoryStore) -> BTreeSet<Bytes> {
    let records = store.synced(Space::Data).into_iter().map(|(row, _)| row);
    records.chain(cluster.keys.iter().map(|key| cluster.row(key))).collect()
}

/// What a disk holds of a key as an owner; none if it is damaged, or knows nothing.
fn record(cluster: &Cluster, store: &MemoryStore, row: &Bytes) -> Option<Replica> {
    let key = cluster.name_of(row);
    let floor = floor(cluster, store, &key);
    match store.synced_row(Space::Data, row).map(|value| read(Space::Data, row, &value).1) {
        Some(Lies::State(state)) => Some(Replica { state, floor }),
        None if !floor.is_none() => {
            Some(Replica { state: State::unknown(kinds::kind_of(&key)), floor })
        }
        Some(Lies::Damaged) | None => None,
    }
}

/// Whether `other` has nothing to tell `own`.
fn covers(own: &Replica, other: &Replica) -> bool {
    own.floor.covers(&other.floor)
        && (own.state.covers(&other.state)
            || (!own.floor.is_none() && own.knows(other.state.context())))
}

/// Whether a fault may happen: the cluster as it would be, with these disks in the place of those it has, still holds
/// everything, and goes on holding it.
pub fn allows(cluster: &Cluster, instead: &[(NodeId, MemoryStore)]) -> bool {
    if cluster.corrupt_node().is_some() {
        return false; // the model of that disk still shows rows that are unreadable
    }
    let (before, after) = (Whole::of(cluster, &[]), Whole::of(cluster, instead));
    let is_same = |left: &Replica, all: &Replica| match all.floor.is_none() {
        true => left == all,
        false => covers(left, all) && covers(all, left),
    };
    before.0.iter().all(|(row, all)| after.0.get(row).is_some_and(|left| is_same(left, all)))
        && instead.iter().all(|(node, store)| is_kept_elsewhere(cluster, instead, *node, store))
}

/// Whether what a disk loses is where it stays. A hint for its node may just have been delivered, and a former owner may just
/// have heard that the node holds its rows: then that copy goes in the next moment, on the word of a disk that has lost it.
fn is_kept_elsewhere(
    cluster: &Cluster,
    instead: &[(NodeId, MemoryStore)],
    node: NodeId,
    would_be: &MemoryStore,
) -> bool {
    let head = cluster.head();
    let store_of = |at: NodeId| {
        let replaced = instead.iter().find(|(replaced, _)| *replaced == at);
        replaced.map_or(&*cluster.machine(at).store, |(_, store)| store)
    };
    let is_asleep =
        |at: NodeId| cluster.node(at).is_none() || instead.iter().any(|(off, _)| *off == at);
    let state_in = |store: &MemoryStore, space, row: &Bytes| {
        let value = store.synced_row(space, row)?;
        match read(space, row, &value) {
            (_, Lies::State(state)) => Some(Replica::from(state)),
            (_, Lies::Damaged) => None,
        }
    };
    let store = &cluster.machine(node).store;
    rows_of(cluster, store).iter().all(|row| {
        let Some(lost) = record(cluster, store, row) else { return true };
        let value = |store: &MemoryStore| store.synced_row(Space::Data, row);
        if value(would_be) == value(store) && record(cluster, would_be, row).as_ref() == Some(&lost)
        {
            return true;
        }
        let owners = rows::partition_of_data(row).map(|partition| head.owners(partition));
        let mut left = Replica::from(State::unknown(lost.state.kind()));
        for at in cluster.nodes() {
            let stays = |at: NodeId| is_asleep(at) || owners.is_some_and(|all| all.contains(at));
            let record = stays(at).then(|| record(cluster, store_of(at), row)).flatten();
            let targets = cluster.nodes().into_iter().filter(|to| *to != node || is_asleep(at));
            let hints = targets.map(|to| rows::hint(to, row));
            let hints = hints.filter_map(|hint| state_in(store_of(at), Space::Hints, &hint));
            record.into_iter().chain(hints).for_each(|state| left.join(state));
        }
        covers(&left, &lost)
    })
}

/// Whether the other owners hold everything that this one holds as an owner. One that is declared dead is not waited for,
/// so reads would miss until it is handed over what only a former owner still has; that w was too small for such a loss is
/// the writer's choice.
pub fn others_hold(cluster: &Cluster, node: NodeId) -> bool {
    let head = cluster.head();
    let store = &cluster.machine(node).store;
    rows_of(cluster, store).iter().all(|row| {
        let Some(own) = record(cluster, store, row) else { return true };
        let Some(partition) = rows::partition_of_data(row) else { return true };
        let owners = head.owners(partition).first(cluster.copies(&cluster.name_of(row)));
        let (Owners::One(owners) | Owners::Joint { old: owners, .. }) = owners;
        if !owners.contains(&node) {
            return true;
        }
        let mut others = Replica::from(State::unknown(own.state.kind()));
        for owner in owners.iter().filter(|owner| **owner != node && !cluster.is_gone(**owner)) {
            if let Some(theirs) = record(cluster, &cluster.machine(*owner).store, row) {
                others.join(theirs);
            }
        }
        covers(&others, &own)
    })
}

/// How safe an event is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Safety {
    /// No disk shows it.
    Gone,
    /// Some disk shows it, and a power loss may take it.
    Shown,
    /// Some disk has it synced, and so it will stay: see [`allows`].
    Synced,
}

/// How safe this event of a key is: what a write that waited for no fsync may rest on.
pub fn safety(cluster: &Cluster, key: &str, dot: &Dot) -> Safety {
    let row = cluster.row(key);
    // whoever a hint is for may be an owner no longer; it is a copy all the same
    let hints = cluster.nodes().into_iter().chain(cluster.members());
    let hints = hints.map(|target| (Space::Hints, rows::hint(target, &row)));
    let places: BTreeSet<(Space, Bytes)> = hints.chain([(Space::Data, row.clone())]).collect();
    let mut safety = Safety::Gone;
    for node in cluster.nodes() {
        let store = &cluster.machine(node).store;
        if floor(cluster, store, key).contains(dot) {
            return Safety::Synced;
        }
        for (space, row) in &places {
            let has = |value: Option<Bytes>| match value.map(|value| read(*space, row, &value)) {
                Some((_, Lies::State(state))) => state.context().contains(dot),
                Some((_, Lies::Damaged)) | None => false,
            };
            if has(store.synced_row(*space, row)) {
                return Safety::Synced;
            }
            if has(store.get(*space, row).expect("memory does not fail")) {
                safety = Safety::Shown;
            }
        }
    }
    safety
}

/// All rows of a store, synced or not.
pub fn all_rows(store: &MemoryStore, space: Space) -> Vec<(Bytes, Bytes)> {
    store.scan(space, &[], None, usize::MAX).expect("memory does not fail")
}
