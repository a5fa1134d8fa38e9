//! The floors of this node, and which states they keep out of its records.
//!
//! A floor is a claim about the records beside it: they reflect every event under it. So it goes through the same queue to the disk,
//! after the records that make it true and before any removal that relies on it. A crash, a lost tail or a backup then has both as
//! of one moment. The claim does not hold for a key whose record was damaged, nor for a shard that this node has given away.
//!
//! ```text
//!   meta   floor/<partition><N>   the floor, as `Floor::encode` writes it
//! ```

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc};

use atoll_antientropy::{Dot, Floor, Replica, State};
use atoll_ring::{NodeId, Partition, View};
use atoll_wire::{Ack, ErrorCode, Failure, Shard, ShardFloors};
use bytes::Bytes;
use parking_lot::Mutex;

use super::LocalReplica;
use crate::{
    mutation::{self, Mutation},
    replica::buckets::of_row,
    storage::{Space, StoreError, Write, commit::Disk, meta, rows},
};

/// The floors of a node.
pub(crate) struct Floors {
    disk: Arc<Disk>,
    tables: Mutex<Tables>,
}

#[derive(Default)]
struct Tables {
    held: ShardFloors,
    /// Floors that rounds have proposed since the start. No message outlives a process, so they are not stored.
    fences: ShardFloors,
    /// The floors of other owners that this node is catching up with, by the number of the attempt.
    awaited: BTreeMap<u64, ShardFloors>,
    attempts: u64,
    /// Damaged records found since the start.
    damages: u64,
}

/// What the floors mean for one key.
#[derive(Default)]
pub(crate) struct KeyFloor {
    /// The floor that holds for it.
    pub(crate) held: Floor,
    /// The floor that is about to: another owner's, or our own while the record is being repaired.
    awaited: Floor,
}

impl KeyFloor {
    /// Of the key in this row. Ask after the record was read: reading may find it damaged.
    pub(crate) fn of(replica: &LocalReplica, row: &Bytes) -> KeyFloor {
        let tables = replica.floors.tables.lock();
        if tables.held.is_empty() && tables.awaited.is_empty() {
            return KeyFloor::default();
        }
        let Some(shard) = shard_of(replica, row) else { return KeyFloor::default() };
        let mut floor = KeyFloor::default();
        if let Some(held) = tables.held.get(&shard) {
            match replica.quarantine.covers(row) && !mutation::is_on(Mutation::DamagedIsCollected) {
                true => floor.awaited = held.clone(),
                false => floor.held = held.clone(),
            }
        }
        for awaited in tables.awaited.values().filter_map(|floors| floors.get(&shard)) {
            floor.awaited.join(awaited);
        }
        floor
    }

    /// Whether floors make no difference to a join with `incoming`, whatever the record holds. So it is for every new change.
    pub(crate) fn is_irrelevant_to(&self, incoming: &Replica) -> bool {
        let nothing = State::unknown(incoming.state.kind());
        self.held.covers(&incoming.floor)
            && !incoming.holds_obsolete(&nothing, &self.held)
            && !incoming.holds_obsolete(&nothing, &self.awaited)
            && !mutation::is_on(Mutation::FloorAgainstOwners)
    }

    /// Joins what another node has into our own state of the key.
    ///
    /// # Errors
    /// It brings a value under an awaited floor. Whether that is obsolete is not known here yet, so the sender keeps it.
    pub(crate) fn join(&self, own: State, mut incoming: Replica) -> Result<Replica, Failure> {
        if incoming.holds_obsolete(&own, &self.awaited) {
            let detail =
                "this owner is catching up, and cannot tell yet whether the value was deleted";
            let failure = Failure::refused(ErrorCode::StaleView, detail);
            return Err(Failure { retry_after_ms: 100, ..failure });
        }
        if mutation::is_on(Mutation::FloorForAbsentOnly) && !own.is_unknown() {
            incoming.floor.join(&self.held);
        }
        if mutation::is_on(Mutation::FloorAgainstOwners) {
            incoming.floor = Floor::default();
        }
        let mut own = Replica { state: own, floor: self.held.clone() };
        own.join(incoming);
        Ok(own)
    }
}

/// Whether a change with this event comes too late: a round has fenced it, and may have found it on no disk.
pub(crate) fn is_fenced(replica: &LocalReplica, row: &Bytes, event: &Dot) -> bool {
    let tables = replica.floors.tables.lock();
    let both = [&tables.fences, &tables.held];
    both.iter().any(|floors| !floors.is_empty())
        && shard_of(replica, row).is_some_and(|shard| {
            both.iter().filter_map(|floors| floors.get(&shard)).any(|floor| floor.contains(event))
        })
}

/// The shard of a row; none if tombstones of its bucket are not collected.
pub(crate) fn shard_of(replica: &LocalReplica, row: &Bytes) -> Option<Shard> {
    let bucket = replica.buckets.known(of_row(row))?;
    let shard = Shard { partition: rows::partition_of_data(row)?, copies: bucket.definition.n };
    bucket.definition.kind.is_collected().then_some(shard)
}

impl Floors {
    /// The floors on the disk. A damaged one is as good as none: the next round brings it back.
    pub(crate) fn open(disk: Arc<Disk>, view: &View, me: NodeId) -> Result<Self, StoreError> {
        let mut tables = Tables::default();
        for (row, value) in disk.scan(Space::Meta, rows::FLOOR, None, usize::MAX)? {
            match rows::read_floor(&row, &value) {
                Some((shard, floor)) => drop(tables.held.insert(shard, floor)),
                None => tracing::warn!(row = %row.escape_ascii(), "a floor is damaged"),
            }
        }
        let floors = Floors { disk, tables: Mutex::new(tables) };
        floors.follow(view, me);
        Ok(floors)
    }

    /// Drops the floors of shards that this node owns no longer, before any of their rows is handed over.
    pub(crate) fn follow(&self, view: &View, me: NodeId) {
        if !mutation::is_on(Mutation::KeepFloor) {
            self.drop_where(|shard| !owns(view, me, shard));
        }
    }

    /// Notes that a record was damaged, which ends this node's part in a collection round.
    pub(crate) fn note_damage(&self) {
        self.tables.lock().damages += 1;
    }

    /// As [`atoll_wire::Collected::continuity`].
    pub(crate) fn continuity(&self, replica: &LocalReplica) -> u64 {
        let life =
            replica.lifecycle.start_id() ^ (u64::from(replica.lifecycle.incarnation()) << 16);
        let damages = self.tables.lock().damages;
        life.wrapping_add(damages + self.disk.guard().damage_count())
    }

    /// The floors of these partitions.
    pub(crate) fn between(&self, first: Partition, last: Partition) -> ShardFloors {
        let tables = self.tables.lock();
        let held = tables.held.range(shards_of(first, last));
        held.map(|(shard, floor)| (*shard, floor.clone())).collect()
    }

    pub(crate) fn of(&self, shard: Shard) -> Floor {
        self.tables.lock().held.get(&shard).cloned().unwrap_or_default()
    }

    pub(crate) fn raise(&self, floors: ShardFloors) {
        let mut tables = self.tables.lock();
        let raise = |(shard, floor)| {
            let held = tables.held.entry(shard).or_default();
            held.join(&floor);
            meta::write(rows::floor(shard), &held.encode())
        };
        let writes = floors.into_iter().map(raise).collect();
        if !mutation::is_on(Mutation::ForgetFloor) {
            self.write(writes);
        }
    }

    /// Refuses changes under these floors from now on.
    pub(crate) fn fence(&self, floors: &ShardFloors) {
        let mut tables = self.tables.lock();
        for (shard, floor) in floors {
            tables.fences.entry(*shard).or_default().join(floor);
        }
    }

    /// Until the guard is dropped, unknown values under these floors are taken only from replicas that have the floor.
    pub(crate) fn await_floors(&self, floors: ShardFloors) -> Awaited<'_> {
        let mut tables = self.tables.lock();
        tables.attempts += 1;
        let attempt = tables.attempts;
        tables.awaited.insert(attempt, floors);
        Awaited { floors: self, attempt }
    }

    pub(crate) fn drop_where(&self, is_void: impl Fn(Shard) -> bool) {
        let mut writes = Vec::new();
        self.tables.lock().held.retain(|shard, _| {
            if is_void(*shard) {
                writes.push(Write { space: Space::Meta, row: rows::floor(*shard), value: None });
            }
            !is_void(*shard)
        });
        self.write(writes);
    }

    fn write(&self, writes: Vec<Write>) {
        if !writes.is_empty() {
            drop(self.disk.write(writes, Ack::Durable));
        }
    }
}

/// See [`Floors::await_floors`].
pub(crate) struct Awaited<'a> {
    floors: &'a Floors,
    attempt: u64,
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.floors.tables.lock().awaited.remove(&self.attempt);
    }
}

/// Whether a node is one of the owners of a shard.
pub(crate) fn owns(view: &View, node: NodeId, shard: Shard) -> bool {
    view.owners(shard.partition).first(shard.copies).contains(node)
}

/// All shards of these partitions, for a range of a map.
pub(crate) fn shards_of(first: Partition, last: Partition) -> RangeInclusive<Shard> {
    Shard { partition: first, copies: 0 }..=Shard { partition: last, copies: u8::MAX }
}
