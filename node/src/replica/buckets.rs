//! The buckets that this node knows, and who may use them.
//!
//! What may be said of buckets, and what comes of two nodes saying different things, is pure and lies in
//! [`atoll_wire::bucket`]. Here the registry is kept, one row per definition, and every part of the node asks it: how many
//! owners hold a row ([`Buckets::copies`]), and whether a bucket may be written to ([`Buckets::living`]).
//!
//! A definition is kept before its first row: both go through the same queue, so no crash leaves a row of a bucket that
//! nobody knows. Who may change what is in [`answer`], how others hear of it in [`gossip`], and how the data of a dropped
//! bucket goes in [`purge`].
//!
//! ```text
//!   meta   bucket/<id>    the entry, postcard
//!          retired/<id>   the N of a dropped bucket that has no entry any more
//!          access         grants and revocations, postcard
//!          revision-floor the lower bound for new revisions, and the high-water mark
//! ```

use std::{
    collections::BTreeSet,
    convert::Infallible,
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use atoll_antientropy::Kind;
use atoll_ring::NodeId;
use atoll_wire::{
    Access, Ack, BucketId, ErrorCode, Failure,
    bucket::{Entry, Registry, RevisionFloor},
};
use bytes::Bytes;
use parking_lot::RwLock;
use tokio::sync::{Notify, watch};

use crate::{
    cluster::access_barrier::AccessBarrier,
    mutation::{self, Mutation},
    storage::{
        Space, StoreError, Write,
        commit::{Disk, Ticket},
        meta, rows,
    },
    threads::Scope,
};

pub(crate) mod answer;
pub(crate) mod gossip;
pub(crate) mod purge;

/// What a node knows of buckets.
pub(crate) struct Buckets {
    disk: Arc<Disk>,
    state: RwLock<State>,
    /// Who may use them, as the registry has it.
    access: watch::Sender<Arc<Access>>,
    /// Receives each change of `access`.
    barrier: OnceLock<AccessBarrier>,
    /// True from a start after data loss until a peer has sent its grants and revocations.
    is_access_stale: AtomicBool,
    /// Whether any are strong: most nodes need not look further.
    any_strong: AtomicBool,
    /// The registry's revision floor, which every change of a strong key reads.
    revision_floor: AtomicU64,
    /// Something was dropped.
    dropped: Notify,
    gossip: gossip::Gossip,
}

struct State {
    registry: Registry,
    digest: u64,
    /// Each N that some bucket has, or had.
    copies: BTreeSet<u8>,
    /// The revision floor as last queued for the disk.
    stored_floor: RevisionFloor,
}

/// Reads the stored revision floor.
pub(crate) fn stored_revision_floor(disk: &Disk) -> Result<RevisionFloor, StoreError> {
    let Some(value) = disk.get(Space::Meta, &Bytes::from_static(rows::REVISION_FLOOR))? else {
        return Ok(RevisionFloor::default());
    };
    RevisionFloor::decode(&meta::open(rows::REVISION_FLOOR, &value)?)
        .ok_or_else(|| StoreError("the stored revision floor is malformed".into()))
}

fn all_copies(registry: &Registry) -> BTreeSet<u8> {
    let of_entries = registry.entries().map(|(_, entry)| entry.definition.n);
    of_entries.chain(registry.retired().values().copied()).collect()
}

/// Whether there is a bucket of strong keys.
fn has_strong(registry: &Registry) -> bool {
    registry.entries().any(|(_, entry)| entry.definition.kind == Kind::Strong)
}

impl Buckets {
    /// What was known when the node stopped, in a cluster that was created with so many replicas.
    pub(crate) fn open(disk: Arc<Disk>, replicas: u8) -> Result<Self, StoreError> {
        let mut registry = Registry::new(replicas);
        for (row, value) in disk.scan(Space::Meta, rows::BUCKET, None, usize::MAX)? {
            let value = meta::open(&row, &value)?;
            let entry = Entry::decode(&value)
                .map_err(|error| StoreError(format!("a kept bucket cannot be read: {error}")))?;
            registry.restore(entry).map_err(|error| StoreError(error.to_string()))?;
        }
        for (row, value) in disk.scan(Space::Meta, rows::RETIRED, None, usize::MAX)? {
            if let (Some(id), [n]) = (row.last_chunk(), &meta::open(&row, &value)?[..]) {
                registry.retire(BucketId(*id), *n);
            }
        }
        if let Some(value) = disk.get(Space::Meta, &Bytes::from_static(rows::ACCESS))? {
            let value = meta::open(rows::ACCESS, &value)?;
            let access = Access::decode(&value)
                .map_err(|error| StoreError(format!("the kept grants cannot be read: {error}")))?;
            registry.set_access(access);
        }
        let stored_floor = stored_revision_floor(&disk)?;
        registry.raise_revision_floor(stored_floor);
        let revision_floor = AtomicU64::new(stored_floor.floor);
        let digest = registry.digest();
        let (dropped, gossip) = (Notify::new(), gossip::Gossip::default());
        let (access, _) = watch::channel(registry.access().clone());
        let any_strong = AtomicBool::new(has_strong(&registry));
        let state =
            RwLock::new(State { copies: all_copies(&registry), registry, digest, stored_floor });
        let (barrier, is_access_stale) = (OnceLock::new(), AtomicBool::new(false));
        Ok(Buckets {
            disk,
            state,
            access,
            barrier,
            is_access_stale,
            any_strong,
            revision_floor,
            dropped,
            gossip,
        })
    }

    /// Keeps `barrier` informed of the access state from now on.
    pub(crate) fn attach(&self, barrier: AccessBarrier) {
        self.barrier.get_or_init(|| barrier).require(&self.access.borrow());
    }

    /// Records that removals of access may have been lost, until a peer has been heard.
    pub(crate) fn distrust_access(&self) {
        self.is_access_stale.store(!mutation::is_on(Mutation::TrustLostAccess), Ordering::Relaxed);
    }

    /// Returns true if the node has lost data and has not heard a peer's access state since.
    pub(crate) fn is_access_stale(&self) -> bool {
        self.is_access_stale.load(Ordering::Relaxed)
    }

    /// Records that a peer has the same registry as this node.
    fn note_in_sync(&self, peer: NodeId) {
        self.is_access_stale.store(false, Ordering::Relaxed);
        if let Some(barrier) = self.barrier.get() {
            barrier.confirm(peer);
        }
    }

    /// Who may use the buckets, as it changes.
    pub(crate) fn access(&self) -> &watch::Sender<Arc<Access>> {
        &self.access
    }

    /// What is known of a bucket.
    pub(crate) fn known(&self, bucket: BucketId) -> Option<Arc<Entry>> {
        self.read(|state| state.registry.entry(bucket).cloned())
    }

    /// Whether nothing is known of a bucket, not even that it was dropped.
    pub(crate) fn is_unheard_of(&self, bucket: BucketId) -> bool {
        self.copies(bucket) == 0
    }

    /// The bucket, if it can be read and written.
    ///
    /// # Errors
    /// It was dropped, or never heard of here.
    pub(crate) fn living(&self, bucket: BucketId) -> Result<Arc<Entry>, Failure> {
        match self.known(bucket) {
            Some(entry) if entry.dropped => {
                let detail = format!("the bucket `{}` was dropped", entry.definition.name);
                Err(Failure::refused(ErrorCode::BucketDropped, detail))
            }
            Some(entry) => Ok(entry),
            None if self.is_dropped(bucket) => {
                let detail = format!("the bucket {bucket} was dropped");
                Err(Failure::refused(ErrorCode::BucketDropped, detail))
            }
            None => {
                let detail = format!(
                    "no node within reach knows a bucket {bucket}; see `atoll bucket list`"
                );
                Err(Failure::refused(ErrorCode::UnknownBucket, detail))
            }
        }
    }

    /// How many owners of a partition hold a bucket's keys, the first ones; 0 = it is unheard of. A dropped one keeps its
    /// number: what is left of it must be found.
    pub(crate) fn copies(&self, bucket: BucketId) -> u8 {
        self.read(|state| match state.registry.entry(bucket) {
            Some(entry) => entry.definition.n,
            None => state.registry.retired().get(&bucket).copied().unwrap_or(0),
        })
    }

    /// Whether there is a bucket with so many copies, dropped ones included.
    pub(crate) fn any_with_copies(&self, copies: Range<u8>) -> bool {
        self.read(|state| state.copies.iter().any(|n| copies.contains(n)))
    }

    /// Whether a bucket was dropped.
    pub(crate) fn is_dropped(&self, bucket: BucketId) -> bool {
        self.read(|state| match state.registry.entry(bucket) {
            Some(entry) => entry.dropped,
            None => state.registry.retired().contains_key(&bucket),
        })
    }

    /// Whether there is a bucket of strong keys, dropped ones included.
    pub(crate) fn any_strong(&self) -> bool {
        self.any_strong.load(Ordering::Relaxed)
    }

    /// Returns the number that every new revision must exceed.
    pub(crate) fn revision_floor(&self) -> u64 {
        self.revision_floor.load(Ordering::Relaxed)
    }

    /// Raises the revision floor to the value that `change` returns, if any. Writes that are queued
    /// later become durable no earlier than the new floor.
    pub(crate) fn change_revision_floor(
        &self,
        change: impl FnOnce(RevisionFloor) -> Option<RevisionFloor>,
    ) {
        let mut state = self.state.write();
        if let Some(floor) = change(state.registry.revision_floor()) {
            state.registry.raise_revision_floor(floor);
            drop(self.keep(&mut state, &[]));
        }
    }

    /// In one number what is known.
    pub(crate) fn digest(&self) -> u64 {
        self.read(|state| state.digest)
    }

    /// All that is known.
    pub(crate) fn registry(&self) -> Registry {
        self.read(|state| state.registry.clone())
    }

    /// Takes over what another node knows. The ticket is good when it is on stable storage here.
    pub(crate) fn join(&self, other: &Registry) -> Ticket {
        let mut state = self.state.write();
        let changed = state.registry.join(other);
        let kept = self.keep(&mut state, &changed);
        self.is_access_stale.store(false, Ordering::Relaxed);
        kept
    }

    /// Joins an access state into this node's. The ticket completes when the result is durable.
    pub(crate) fn join_access(&self, other: &Access) -> Ticket {
        let Ok((_, kept)) = self.change_access(|access| {
            access.join(other);
            Ok::<_, Infallible>(true)
        });
        kept
    }

    /// Changes who may do what. The ticket is good when that is on stable storage.
    fn change_access<E>(
        &self,
        make: impl FnOnce(&mut Access) -> Result<bool, E>,
    ) -> Result<(bool, Ticket), E> {
        let mut state = self.state.write();
        let mut access = Access::clone(state.registry.access());
        let changed = make(&mut access)?;
        if changed {
            state.registry.set_access(access);
        }
        Ok((changed, self.keep(&mut state, &[])))
    }

    /// Retires the dropped buckets if there is no room for a new one.
    fn make_room(&self) {
        let mut state = self.state.write();
        let retired = state.registry.make_room();
        if !retired.is_empty() {
            drop(self.keep(&mut state, &retired));
        }
    }

    /// Makes a change, which gives what has changed. The ticket is good when that is on stable storage.
    fn change<T, E>(
        &self,
        make: impl FnOnce(&mut Registry) -> Result<(T, Option<BucketId>), E>,
    ) -> Result<(T, Ticket), E> {
        let mut state = self.state.write();
        let (made, changed) = make(&mut state.registry)?;
        Ok((made, self.keep(&mut state, changed.as_slice())))
    }

    /// Keeps what has changed. Whatever is queued after this is on stable storage no earlier.
    fn keep(&self, state: &mut State, changed: &[BucketId]) -> Ticket {
        Scope::Node.assert_held();
        let access = state.registry.access().clone();
        let is_other = |known: &mut Arc<Access>| {
            let is_other = !Arc::ptr_eq(known, &access) && *known != access;
            *known = access.clone();
            is_other
        };
        let access_changed = self.access.send_if_modified(is_other);
        let floor = state.registry.revision_floor();
        let floor_changed = std::mem::replace(&mut state.stored_floor, floor) != floor;
        if changed.is_empty() && !access_changed && !floor_changed {
            return self.disk.settled();
        }
        let mut writes = Vec::with_capacity(changed.len() + 1);
        if access_changed {
            self.barrier.get().inspect(|barrier| barrier.require(&access));
            writes.push(meta::write(Bytes::from_static(rows::ACCESS), &access.encode()));
        }
        if floor_changed {
            tracing::info!(floor.floor, floor.high_water, "revision floor");
            writes.push(meta::write(Bytes::from_static(rows::REVISION_FLOOR), &floor.encode()));
            self.revision_floor.store(floor.floor, Ordering::Relaxed);
        }
        for id in changed {
            let Some(entry) = state.registry.entry(*id) else {
                writes.push(Write { space: Space::Meta, row: rows::bucket(*id), value: None });
                writes.push(meta::write(rows::retired(*id), &[state.registry.retired()[id]]));
                self.dropped.notify_waiters();
                continue;
            };
            tracing::info!(bucket = %id, name = %entry.definition.name, dropped = entry.dropped, "bucket");
            writes.push(meta::write(rows::bucket(*id), &entry.encode()));
            if entry.dropped {
                self.dropped.notify_waiters();
            }
        }
        state.digest = state.registry.digest();
        state.copies = all_copies(&state.registry);
        self.any_strong.store(has_strong(&state.registry), Ordering::Relaxed);
        self.disk.write(writes, Ack::Durable)
    }

    fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.state.read())
    }
}

/// The bucket of a data row; zeros, which is no bucket's id, if the row names none.
pub(crate) fn of_row(row: &Bytes) -> BucketId {
    rows::bucket_and_key(row).map_or(BucketId([0; 16]), |(bucket, _)| bucket)
}
