//! Amnesia: what this replica may have forgotten, and until when its answers do not count.
//!
//! A node that has lost memory (an empty or restored directory, a journal without its tail) still holds states, and they
//! are still true; but that it holds nothing of a write says nothing any more. So its answers are joined and do not count,
//! partition by partition, until it has been **compared with every other owner**, in doubt or not. A damaged record puts
//! one key in doubt in the same way. Doubt is durable, and it ends no earlier than the commit that holds what the
//! comparison brought. A delta does not end it: it brings one write and not those that were lost.
//!
//! ```text
//!   meta        doubt/why                 text, for people
//!   meta        doubt/<partition>         the owners still to be compared with, 4 bytes each
//!   meta        unheard/<partition>       owners that have not said for sure what they have of strong keys
//!   quarantine  <data row>                the damaged record as it was found; while it is here the key is in doubt
//! ```
//!
//! How the doubt of a key ends is told in `repair/quarantine`.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use atoll_paxos::Recovery;
use atoll_ring::{MemberState, NodeId, Owners, Partition, View};
use atoll_wire::Ack;
use bytes::{BufMut as _, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::{
    mutation::{self, Mutation},
    storage::{Space, StoreError, Write, commit::Disk, meta, rows},
};

/// Keys in doubt by themselves, at most: their names are in memory. Past that a damaged record puts its whole partition in
/// doubt. A disk that damages so many has more to tell us than their names.
pub const QUARANTINE_MAX: usize = 65_536;

/// Rows read at once when a node starts. Few, because each may hold as many bytes as a key may have.
const PAGE: usize = 64;

/// What a node may have forgotten.
pub(crate) struct Doubt {
    disk: Arc<Disk>,
    state: Mutex<State>,
    keys_max: usize,
    /// A comparison that starts sooner than this after a loss does not end the recovery.
    pub(crate) recovery_delay: Duration,
    /// A key is newly in doubt.
    pub(crate) added: Notify,
}

#[derive(Default)]
struct State {
    why: String,
    /// Per partition in doubt the owners still to be compared with.
    partitions: BTreeMap<Partition, BTreeSet<NodeId>>,
    /// Per partition the owners of which this node does not know yet what they have of strong keys. Answers of those in doubt do not count
    /// here, so this may last longer.
    unheard: BTreeMap<Partition, BTreeSet<NodeId>>,
    /// Comparisons whose end is queued for the disk.
    ending: BTreeSet<(Partition, NodeId)>,
    /// When partitions were last put in doubt, or the node started with some that were.
    since: Option<Instant>,
    /// When the owners of a partition in doubt last changed.
    owners_since: BTreeMap<Partition, Instant>,
    /// Rows of keys in doubt, and which damage it was: a later one is not ended by a comparison that began before it.
    keys: BTreeMap<Bytes, u64>,
    damages: u64,
    /// Partitions of which somebody has decided that what is left of keys in doubt is all there is.
    accepted: BTreeSet<Partition>,
}

impl Doubt {
    /// What was in doubt when the node stopped still is.
    pub(crate) fn open(
        disk: Arc<Disk>,
        now: Instant,
        recovery_delay: Duration,
    ) -> Result<Self, StoreError> {
        let mut state = State { since: Some(now), ..State::default() };
        for (row, value) in disk.scan(Space::Meta, rows::DOUBT, None, usize::MAX)? {
            let value = meta::open(&row, &value)?;
            match rows::partition_of_doubt(&row) {
                Some(partition) => {
                    state.partitions.insert(partition, ids_in(&value));
                }
                None => state.why = String::from_utf8_lossy(&value).into_owned(),
            }
        }
        for (row, value) in disk.scan(Space::Meta, rows::UNHEARD, None, usize::MAX)? {
            if let Some(partition) = rows::partition_of_unheard(&row) {
                state.unheard.insert(partition, ids_in(&meta::open(&row, &value)?));
            }
        }
        let mut after: Option<Bytes> = None;
        loop {
            let page = disk.scan(Space::Quarantine, b"", after.as_deref(), PAGE)?;
            state.keys.extend(page.iter().map(|(row, _)| (row.clone(), 0)));
            match page.last() {
                Some((last, _)) => after = Some(last.clone()),
                None => break,
            }
        }
        let (state, added) = (Mutex::new(state), Notify::new());
        Ok(Doubt { disk, state, keys_max: QUARANTINE_MAX, recovery_delay, added })
    }

    /// Whether a record of this key was damaged and the key was not compared since. The row is a data row.
    pub(crate) fn covers_key(&self, row: &Bytes) -> bool {
        self.state.lock().keys.contains_key(row)
    }

    /// Whether this key could be put in doubt by itself.
    fn has_room_for(&self, row: &Bytes) -> bool {
        let state = self.state.lock();
        state.keys.len() < self.keys_max || state.keys.contains_key(row)
    }

    /// How many keys are in doubt by themselves.
    pub(crate) fn key_count(&self) -> usize {
        self.state.lock().keys.len()
    }

    /// Whether what this node says of a key may be less than it once knew. The row is a data row.
    pub(crate) fn covers(&self, row: &Bytes) -> bool {
        let state = self.state.lock();
        let in_partition = rows::partition_of_data(row)
            .is_some_and(|partition| state.partitions.contains_key(&partition));
        in_partition || state.keys.contains_key(row)
    }

    /// Whether a partition as a whole is in doubt.
    pub(crate) fn covers_partition(&self, partition: Partition) -> bool {
        self.state.lock().partitions.contains_key(&partition)
    }

    /// Whether any partition is: such a node confirms no equality.
    pub(crate) fn covers_any_partition(&self) -> bool {
        !self.state.lock().partitions.is_empty()
    }

    /// The partitions that must still be compared with this owner.
    pub(crate) fn to_compare_with(&self, owner: NodeId) -> BTreeSet<Partition> {
        let state = self.state.lock();
        let partitions = state.partitions.iter().filter(|(_, owners)| owners.contains(&owner));
        partitions.map(|(partition, _)| *partition).collect()
    }

    /// How many partitions are in doubt, those included of whose strong keys alone that is so, if there are any.
    pub(crate) fn partition_count(&self, any_strong: bool) -> usize {
        let state = self.state.lock();
        let of_strong = state.unheard.keys().filter(|one| !state.partitions.contains_key(one));
        state.partitions.len() + if any_strong { of_strong.count() } else { 0 }
    }

    /// Whether a partition is in doubt, be it only its strong keys.
    pub(crate) fn covers_any_of(&self, partition: Partition, any_strong: bool) -> bool {
        let state = self.state.lock();
        state.partitions.contains_key(&partition)
            || (any_strong && state.unheard.contains_key(&partition))
    }

    /// The rows of the keys in doubt, and which damage put them there.
    pub(crate) fn keys(&self) -> Vec<(Bytes, u64)> {
        self.state.lock().keys.iter().map(|(row, damage)| (row.clone(), *damage)).collect()
    }

    /// The first rows of a partition's keys in doubt, in order, after this one.
    pub(crate) fn keys_of(&self, partition: Partition, after: &Bytes, limit: usize) -> Vec<Bytes> {
        let prefix = partition.0.to_be_bytes();
        let from = match after.starts_with(&prefix) {
            true => Bound::Excluded(after.clone()),
            false => Bound::Included(Bytes::copy_from_slice(&prefix)),
        };
        let state = self.state.lock();
        let rows = state.keys.range((from, Bound::Unbounded)).map(|(row, _)| row);
        rows.take_while(|row| row.starts_with(&prefix)).take(limit).cloned().collect()
    }

    /// Why, for people; empty if nothing is.
    pub(crate) fn why(&self) -> String {
        let state = self.state.lock();
        if state.partitions.is_empty() { String::new() } else { state.why.clone() }
    }

    /// Puts these partitions in doubt, each until it was compared with these owners. The writes belong into the commit
    /// before which nothing is answered. A partition without other owners cannot be compared and is not doubted.
    pub(crate) fn begin(
        &self,
        why: &str,
        partitions: impl IntoIterator<Item = (Partition, BTreeSet<NodeId>)>,
        now: Instant,
    ) -> Vec<Write> {
        let mut state = self.state.lock();
        state.since = Some(now);
        why.clone_into(&mut state.why);
        let mut writes = vec![meta::write(Bytes::from_static(rows::DOUBT_WHY), why.as_bytes())];
        for (partition, owners) in partitions {
            if !owners.is_empty() {
                writes.push(write_of(partition, &owners));
                writes.push(ids_of(rows::unheard(partition), &owners));
                state.ending.retain(|(ending, _)| *ending != partition);
                state.unheard.insert(partition, owners.clone());
                state.partitions.insert(partition, owners);
            }
        }
        writes
    }

    /// Partitions have other owners from now on. Doubt about what this node owns no longer is over. An owner that is gone
    /// cannot be compared with: those who took its place have all it held, and are compared with (again, if that has been
    /// done: they may not have had it all by then). The dead are left out, unless nobody would be left. The writes belong
    /// into the commit of the view.
    pub(crate) fn follow(
        &self,
        before: &View,
        next: &View,
        me: NodeId,
        now: Instant,
    ) -> Vec<Write> {
        let mut state = self.state.lock();
        let mut writes = state.follow_unheard(before, next, me);
        for partition in state.partitions.keys().copied().collect::<Vec<_>>() {
            let owners_then = before.owners(partition).all();
            let owners_now = next.owners(partition).all();
            if !owners_now.contains(&me) {
                state.partitions.remove(&partition);
                writes.push(write_of(partition, &BTreeSet::new()));
                continue;
            }
            let alive = |owner: &NodeId| {
                let state = next.member(*owner).map(|member| member.state);
                *owner != me && state.is_some_and(|state| state != MemberState::Dead)
            };
            let left = state.partitions[&partition].clone();
            let mut then = left.clone();
            then.retain(|owner| owners_now.contains(owner) && alive(owner));
            let came = |owner: &&NodeId| !owners_then.contains(owner);
            then.extend(owners_now.iter().filter(came).filter(|owner| alive(owner)));
            if left.iter().any(|owner| !owners_now.contains(owner)) {
                let took_over = match before.owners(partition) {
                    Owners::Joint { old, new } => {
                        new.iter().copied().filter(|owner| !old.contains(owner)).collect()
                    }
                    Owners::One(_) => Vec::new(),
                };
                let still = |owner: &NodeId| owners_now.contains(owner) && alive(owner);
                then.extend(took_over.into_iter().filter(still));
            }
            if then.is_empty() {
                then.extend(owners_now.iter().copied().filter(alive));
            }
            if then != left {
                state.ending.retain(|(ending, _)| *ending != partition);
                state.owners_since.insert(partition, now);
                writes.push(write_of(partition, &then));
                match then.is_empty() {
                    true => drop(state.partitions.remove(&partition)), // there is nobody to ask
                    false => drop(state.partitions.insert(partition, then)),
                }
            }
        }
        writes
    }

    /// The partitions of which this node has not heard from all owners since it lost its memory.
    pub(crate) fn unheard(&self) -> Vec<Partition> {
        self.state.lock().unheard.keys().copied().collect()
    }

    /// Whether this node has heard from so many of these owners since it lost its memory that it knows what they have agreed on.
    pub(crate) fn has_heard_enough(
        &self,
        me: NodeId,
        partition: Partition,
        owners: Owners<'_>,
    ) -> bool {
        let state = self.state.lock();
        let Some(unheard) = state.unheard.get(&partition) else { return true };
        let mut recovery = Recovery::of(me, owners);
        let heard = owners.all().into_iter().filter(|owner| !unheard.contains(owner));
        if mutation::is_on(Mutation::VoteAfterOne) {
            return heard.into_iter().any(|owner| owner != me);
        }
        heard.for_each(|owner| recovery.copied(owner));
        recovery.is_over()
    }

    /// Of these partitions this node holds all that another owner has, which is in no doubt.
    pub(crate) fn heard(&self, partitions: impl IntoIterator<Item = Partition>, from: NodeId) {
        let mut state = self.state.lock();
        if state.unheard.is_empty() {
            return;
        }
        for partition in partitions {
            let Some(left) = state.unheard.get_mut(&partition) else { continue };
            if !left.remove(&from) {
                continue;
            }
            self.disk.along(ids_of(rows::unheard(partition), left)); // until then the next start asks once more
            if left.is_empty() {
                state.unheard.remove(&partition);
            }
        }
    }

    /// A partition was compared with an owner, and all that was found there is queued here. Doubt goes back by this owner
    /// when that is on stable storage; not at all if the comparison began too early ([`Self::recovery_delay`]).
    ///
    /// # Errors
    /// The storage failed.
    pub(crate) async fn compared(
        &self,
        partition: Partition,
        with: NodeId,
        began: Instant,
    ) -> Result<(), StoreError> {
        let too_early = |state: &State| {
            let changed = state.owners_since.get(&partition);
            state.since.is_some_and(|since| began < since + self.recovery_delay)
                || changed.is_some_and(|changed| began < *changed)
        };
        let ticket = {
            let mut state = self.state.lock();
            if too_early(&state) {
                return Ok(());
            }
            let Some(mut left) = state.partitions.get(&partition).cloned() else { return Ok(()) };
            state.ending.insert((partition, with));
            // two comparisons may end at the same time, and the later row must say both
            left.retain(|owner| !state.ending.contains(&(partition, *owner)));
            self.disk.write(vec![write_of(partition, &left)], Ack::Durable)
        };
        ticket.done().await?;
        let mut state = self.state.lock();
        if too_early(&state) {
            return Ok(()); // it is in doubt anew
        }
        state.ending.remove(&(partition, with));
        if let Some(owners) = state.partitions.get_mut(&partition) {
            owners.remove(&with);
            if owners.is_empty() {
                state.partitions.remove(&partition);
            }
        }
        Ok(())
    }

    /// Sets a damaged record aside. From now on the key is in doubt, and its record may be begun anew by any state. When
    /// too many keys are, its partition is, until it was compared with these owners. Whatever is queued after this is on
    /// stable storage no earlier than this is.
    ///
    /// `before` is told whether there is room for the key itself, before anything is written.
    pub(crate) fn quarantine(
        &self,
        row: &Bytes,
        damaged: Bytes,
        owners: BTreeSet<NodeId>,
        now: Instant,
        before: impl FnOnce(bool),
    ) {
        let gone = |space| Write { space, row: row.clone(), value: None };
        let mut writes = vec![gone(Space::Data), gone(Space::Digests)];
        let full = !self.has_room_for(row); // asked once: another partition may take the last place
        before(!full);
        match rows::partition_of_data(row) {
            Some(partition) if full && !owners.is_empty() => {
                writes.extend(self.begin("many records are damaged", [(partition, owners)], now));
            }
            Some(_) | None => {
                let mut state = self.state.lock();
                state.damages += 1;
                let damage = state.damages;
                state.keys.insert(row.clone(), damage);
                let (space, row) = (Space::Quarantine, row.clone());
                writes.push(Write { space, row, value: Some(damaged) });
            }
        }
        drop(self.disk.write(writes, Ack::Written));
        self.added.notify_waiters();
    }

    /// Puts a key in doubt whose record here is whole: another owner's is damaged, and what that one knew nobody can say
    /// yet. False if there is no room for more of them.
    pub(crate) fn doubt_key(&self, row: &Bytes) -> bool {
        {
            let mut state = self.state.lock();
            if state.keys.contains_key(row) {
                return true;
            }
            if state.keys.len() >= self.keys_max {
                return false;
            }
            state.damages += 1;
            let damage = state.damages;
            state.keys.insert(row.clone(), damage);
        }
        let doubt = Write { space: Space::Quarantine, row: row.clone(), value: Some(Bytes::new()) };
        drop(self.disk.write(vec![doubt], Ack::Written));
        self.added.notify_waiters();
        true
    }

    /// Somebody has decided that what is left of this partition's keys in doubt is all there is. Holds for the keys that are
    /// in doubt now, until the node ends.
    pub(crate) fn accept(&self, partition: Partition) {
        if self.state.lock().unheard.remove(&partition).is_some() {
            self.disk.along(ids_of(rows::unheard(partition), &BTreeSet::new()));
        }
        if self.has_keys_of(partition) {
            self.state.lock().accepted.insert(partition);
            self.added.notify_waiters();
        }
    }

    fn has_keys_of(&self, partition: Partition) -> bool {
        !self.keys_of(partition, &Bytes::new(), 1).is_empty()
    }

    /// Whether somebody has decided so about a key.
    pub(crate) fn is_accepted(&self, row: &Bytes) -> bool {
        let partition = rows::partition_of_data(row);
        partition.is_some_and(|partition| self.state.lock().accepted.contains(&partition))
    }

    /// A key was compared with every other owner, and the result is queued here. Its doubt ends when that is on stable
    /// storage, unless its record was damaged again since the comparison began.
    ///
    /// # Errors
    /// The storage failed.
    pub(crate) async fn key_compared(&self, row: &Bytes, damage: u64) -> Result<(), StoreError> {
        if self.state.lock().keys.get(row) != Some(&damage) {
            return Ok(());
        }
        let gone = Write { space: Space::Quarantine, row: row.clone(), value: None };
        self.disk.write(vec![gone], Ack::Durable).done().await?;
        let mut state = self.state.lock();
        if state.keys.get(row) == Some(&damage) {
            state.keys.remove(row);
        }
        drop(state);
        if let Some(partition) = rows::partition_of_data(row)
            && !self.has_keys_of(partition)
        {
            self.state.lock().accepted.remove(&partition);
        }
        Ok(())
    }
}

impl State {
    /// Who owns a partition no longer has nothing more to say of it: those are heard instead who took its place, and have all it held. The dead
    /// say nothing.
    fn follow_unheard(&mut self, before: &View, next: &View, me: NodeId) -> Vec<Write> {
        let mut writes = Vec::new();
        self.unheard.retain(|partition, unheard| {
            let now = next.living(next.owners(*partition));
            let mut left = unheard.clone();
            left.retain(|owner| now.contains(owner));
            if left.len() < unheard.len()
                && let Owners::Joint { old, new } = before.owners(*partition)
            {
                let took_over = new.iter().copied().filter(|owner| !old.contains(owner));
                left.extend(took_over.filter(|owner| *owner != me && now.contains(owner)));
            }
            if !next.owners(*partition).contains(me) {
                left.clear();
            }
            if left != *unheard {
                writes.push(ids_of(rows::unheard(*partition), &left));
                *unheard = left;
            }
            !unheard.is_empty()
        });
        writes
    }
}

fn write_of(partition: Partition, left: &BTreeSet<NodeId>) -> Write {
    ids_of(rows::doubt(partition), left)
}

fn ids_in(value: &Bytes) -> BTreeSet<NodeId> {
    let ids = value.chunks_exact(4);
    ids.map(|id| NodeId(u32::from_be_bytes(id.try_into().expect("four bytes")))).collect()
}

/// A row with these nodes; none, if there are none.
fn ids_of(row: Bytes, left: &BTreeSet<NodeId>) -> Write {
    if left.is_empty() {
        return Write { space: Space::Meta, row, value: None };
    }
    let mut ids = BytesMut::with_capacity(4 * left.len());
    left.iter().for_each(|owner| ids.put_u32(owner.0));
    meta::write(row, &ids)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use atoll_ring::Token;
    use atoll_wire::BucketId;

    use super::*;
    use crate::config::RECOVERY_DELAY;
    use crate::storage::{Store as _, memory::MemoryStore};

    fn row(number: u8) -> Bytes {
        rows::data(Partition(u16::from(number % 2)), Token(0), BucketId([0; 16]), &[number])
    }

    fn damaged() -> Bytes {
        Bytes::from_static(b"damaged bytes")
    }

    /// The keys in doubt are bounded. Past that the whole partition is in doubt, the damaged bytes are kept elsewhere, and
    /// all of it outlives the process. Where nobody else has a copy, the key is doubted beyond the bound.
    #[tokio::test(start_paused = true)]
    async fn many_damaged_records_put_their_partition_in_doubt() {
        let store = Arc::new(MemoryStore::new());
        let (disk, _writer) =
            Disk::on_task(store.clone(), Duration::from_millis(2), None).expect("new");
        let disk = Arc::new(disk);
        let mut doubt = Doubt::open(disk.clone(), Instant::now(), RECOVERY_DELAY).expect("memory");
        doubt.keys_max = 2;
        let others = BTreeSet::from([NodeId(2), NodeId(3)]);
        for number in [0, 2, 4] {
            doubt.quarantine(&row(number), damaged(), others.clone(), Instant::now(), drop);
        }
        doubt.quarantine(&row(1), damaged(), BTreeSet::new(), Instant::now(), drop);
        disk.settled().done().await.expect("memory");
        for doubt in [doubt, Doubt::open(disk, Instant::now(), RECOVERY_DELAY).expect("memory")] {
            assert_eq!(doubt.key_count(), 3);
            assert!(doubt.covers_key(&row(0)) && !doubt.covers_key(&row(4)));
            assert!(doubt.covers(&row(4)) && doubt.covers_partition(Partition(0)));
            assert!(doubt.covers(&row(1)) && !doubt.covers_partition(Partition(1)));
            assert!(
                others.iter().all(|owner| doubt.to_compare_with(*owner).contains(&Partition(0)))
            );
        }
        assert_eq!(store.get(Space::Quarantine, &row(4)).expect("memory"), None);
    }

    /// A comparison ends the doubt of the damage it knew of, and not that of a later one.
    #[tokio::test(start_paused = true)]
    async fn a_comparison_ends_the_doubt_it_began_with() {
        let store = Arc::new(MemoryStore::new());
        let (disk, _writer) = Disk::on_task(store, Duration::from_millis(2), None).expect("new");
        let doubt = Doubt::open(Arc::new(disk), Instant::now(), RECOVERY_DELAY).expect("memory");
        doubt.quarantine(&row(0), damaged(), BTreeSet::new(), Instant::now(), drop);
        let (_, first) = doubt.keys()[0].clone();
        doubt.quarantine(&row(0), damaged(), BTreeSet::new(), Instant::now(), drop);
        doubt.key_compared(&row(0), first).await.expect("memory");
        assert!(doubt.covers_key(&row(0)), "damaged again before");

        let (_, second) = doubt.keys()[0].clone();
        let (key, again) = (row(0), async {
            doubt.quarantine(&row(0), damaged(), BTreeSet::new(), Instant::now(), drop)
        });
        let (ended, ()) = tokio::join!(doubt.key_compared(&key, second), again);
        ended.expect("memory");
        assert!(doubt.covers_key(&row(0)), "damaged again meanwhile");

        let (_, third) = doubt.keys()[0].clone();
        doubt.key_compared(&row(0), third).await.expect("memory");
        assert!(!doubt.covers_key(&row(0)));
    }
}
