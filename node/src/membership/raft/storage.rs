//! A voter's persistent Raft state: its vote, its log entries and the resulting view.
//!
//! All of it is stored in the metadata keyspace of the node's store:
//!
//! ```text
//!   meta   raft/id            u64       the node and voter ID that own these rows
//!          raft/vote          postcard  the vote
//!          raft/log/<index>   postcard  one entry; the index is big-endian so that rows sort
//!          raft/purged        postcard  the last entry removed by compaction
//!          raft/applied       postcard  the last applied entry, the voters and the view
//! ```
//!
//! Votes and entries are on stable storage before they are acknowledged. The view that an entry
//! produces, the copy of the entry for `ring history`, and `raft/applied` are written in one
//! commit. `raft/applied` is therefore always a valid snapshot, and no separate snapshot is
//! written.
//!
//! The rows belong to one voter ID. A node that lost data has a new ID and deletes the old rows,
//! since they may be missing a vote or an acknowledged entry.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    ops::RangeBounds,
    sync::{Arc, OnceLock, Weak},
};

use atoll_ring::{Epoch, MembershipEntry as RingEntry, Rejected, View};
use atoll_wire::AckLevel;
use bytes::{BufMut as _, Bytes, BytesMut};
use openraft::{
    EmptyNode, EntryPayload, ErrorSubject, ErrorVerb, LogState, OptionalSend, RaftLogReader,
    RaftSnapshotBuilder, Snapshot, SnapshotMeta, StorageError, StorageIOError,
    storage::{LogFlushed, RaftLogStorage, RaftStateMachine},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{
    Group, LogId, LogPayload, RaftEntry, RaftMember, RaftVote, StoredMembership,
    rejoin::LogPosition,
};
use crate::{
    membership::Membership,
    storage::{Keyspace, RowWrite, StoreError, commit::CommitQueue, meta},
};

const RAFT: &[u8] = b"raft/";
const ID: &[u8] = b"raft/id";
const VOTE: &[u8] = b"raft/vote";
const LOG: &[u8] = b"raft/log/";
const PURGED: &[u8] = b"raft/purged";
const APPLIED: &[u8] = b"raft/applied";

/// The persistent log and vote, fully cached in memory. Compaction keeps the log short.
pub(super) struct DurableLog {
    disk: Arc<CommitQueue>,
    state: Mutex<CachedLog>,
}

#[derive(Default)]
struct CachedLog {
    vote: Option<RaftVote>,
    purged: Option<LogId>,
    entries: BTreeMap<u64, RaftEntry>,
}

/// The last applied entry and the resulting state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct AppliedState {
    pub(super) last: Option<LogId>,
    pub(super) voters: StoredMembership,
    /// `None` until the initial view has been applied.
    #[serde(with = "packed")]
    pub(super) view: Option<Arc<View>>,
}

/// Serializes an optional view in its compact encoding. Empty bytes represent `None`.
mod packed {
    use std::sync::Arc;

    use atoll_ring::View;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer, de::Error as _};

    pub(super) fn pack(view: Option<&Arc<View>>) -> Vec<u8> {
        view.map_or_else(Vec::new, |view| view.encode())
    }

    pub(super) fn unpack(bytes: &[u8]) -> Result<Option<Arc<View>>, String> {
        if bytes.is_empty() {
            return Ok(None);
        }
        View::decode(bytes).map(|view| Some(Arc::new(view))).map_err(|error| error.to_string())
    }

    pub(super) fn serialize<S: Serializer>(
        view: &Option<Arc<View>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        pack(view.as_ref()).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Arc<View>>, D::Error> {
        unpack(&Vec::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

impl DurableLog {
    /// Loads this member's state. Rows that belong to another voter ID are deleted.
    pub(super) async fn open(
        disk: Arc<CommitQueue>,
        me: RaftMember,
    ) -> Result<(Arc<Self>, AppliedState), StoreError> {
        disk.synced().done().await?; // A scan does not see queued writes.
        let rows = disk.scan(Keyspace::Meta, RAFT, None, usize::MAX)?;
        let id = Bytes::from_static(ID);
        let stored_member = match rows.iter().find(|(row, _)| row == ID) {
            Some((row, sealed)) => Some(meta::open_number(row, sealed)?),
            None => None,
        };
        let mut state = CachedLog::default();
        let mut applied = AppliedState::default();
        if stored_member == Some(me.0) {
            for (row, sealed) in rows {
                match &row[..] {
                    ID => {}
                    VOTE => state.vote = Some(meta::open_value(&row, &sealed)?),
                    PURGED => state.purged = Some(meta::open_value(&row, &sealed)?),
                    APPLIED => applied = meta::open_value(&row, &sealed)?,
                    _ => {
                        let entry: RaftEntry = meta::open_value(&row, &sealed)?;
                        state.entries.insert(entry.log_id.index, entry);
                    }
                }
            }
        } else {
            let deleted = rows.into_iter().map(|(row, _)| delete_row(row));
            let mut writes: Vec<RowWrite> = deleted.collect();
            writes.push(meta::write_number(id, me.0));
            disk.write(writes, AckLevel::Durable).done().await?;
        }
        Ok((Arc::new(DurableLog { disk, state: Mutex::new(state) }), applied))
    }

    /// Adopts the highest vote of the other voters if it is above the stored one. A former leader
    /// must be elected again, because its log may have lost entries that it had sent.
    pub(super) async fn rejoin(&self, me: RaftMember, highest: RaftVote) -> Result<(), StoreError> {
        let stored = self.state.lock().vote.unwrap_or_default();
        let leader = stored.leader_id.max(highest.leader_id);
        if leader == stored.leader_id && leader.node_id != me.0 {
            return Ok(());
        }
        let vote = RaftVote::new(leader.term, leader.node_id);
        self.write(vec![encode_row(VOTE, &vote)]).await?;
        self.state.lock().vote = Some(vote);
        Ok(())
    }

    /// Returns true if the log has no vote and no entries.
    pub(super) fn is_blank(&self) -> bool {
        let state = self.state.lock();
        state.vote.is_none() && state.purged.is_none() && state.entries.is_empty()
    }

    async fn write(&self, writes: Vec<RowWrite>) -> Result<(), StoreError> {
        self.disk.write(writes, AckLevel::Durable).done().await
    }
}

/// Returns the writes that restart the log from `applied` with this member as its only voter.
pub(super) fn single_voter_writes(
    disk: &CommitQueue,
    me: RaftMember,
    applied: &AppliedState,
) -> Result<Vec<RowWrite>, StoreError> {
    let old = disk.scan(Keyspace::Meta, RAFT, None, usize::MAX)?;
    let mut writes: Vec<RowWrite> = old.into_iter().map(|(row, _)| delete_row(row)).collect();
    writes.push(meta::write_number(Bytes::from_static(ID), me.0));
    let last = applied.last.expect("a recovered log has a last entry");
    writes.push(encode_row(VOTE, &RaftVote::new(last.leader_id.term, me.0)));
    writes.push(encode_row(PURGED, &last));
    writes.push(encode_row(APPLIED, applied));
    Ok(writes)
}

/// Reads the stored vote and last log ID; the default if the rows belong to another member.
pub(super) fn position(disk: &CommitQueue, me: RaftMember) -> Result<LogPosition, StoreError> {
    let mut position = LogPosition::default();
    for (row, sealed) in disk.scan(Keyspace::Meta, RAFT, None, usize::MAX)? {
        let mut last = None;
        match &row[..] {
            ID if meta::open_number(&row, &sealed)? != me.0 => return Ok(LogPosition::default()),
            ID | APPLIED => {}
            VOTE => position.vote = Some(meta::open_value(&row, &sealed)?),
            PURGED => last = Some(meta::open_value(&row, &sealed)?),
            _ => last = Some(meta::open_value::<RaftEntry>(&row, &sealed)?.log_id),
        }
        position.last_log_id = position.last_log_id.max(last);
    }
    Ok(position)
}

/// Returns the highest term and index in the stored rows, regardless of their voter ID.
pub(super) fn highest_term_and_index(disk: &CommitQueue) -> Result<(u64, u64), StoreError> {
    let (mut term, mut index) = (0, 0);
    for (row, sealed) in disk.scan(Keyspace::Meta, RAFT, None, usize::MAX)? {
        let log_id = match &row[..] {
            ID => None,
            VOTE => {
                term = term.max(meta::open_value::<RaftVote>(&row, &sealed)?.leader_id().term);
                None
            }
            PURGED => Some(meta::open_value::<LogId>(&row, &sealed)?),
            APPLIED => meta::open_value::<AppliedState>(&row, &sealed)?.last,
            _ => Some(meta::open_value::<RaftEntry>(&row, &sealed)?.log_id),
        };
        if let Some(log_id) = log_id {
            term = term.max(log_id.leader_id.term);
            index = index.max(log_id.index);
        }
    }
    Ok((term, index))
}

fn encode_row<T: Serialize>(row: &'static [u8], value: &T) -> RowWrite {
    meta::write_value(Bytes::from_static(row), value)
}

fn row_of(index: u64) -> Bytes {
    let mut row = BytesMut::from(LOG);
    row.put_u64(index);
    row.freeze()
}

fn delete_row(row: Bytes) -> RowWrite {
    RowWrite { space: Keyspace::Meta, row, value: None }
}

fn failed(subject: ErrorSubject<u64>, verb: ErrorVerb, error: &StoreError) -> StorageError<u64> {
    StorageIOError::new(subject, verb, openraft::AnyError::new(error)).into()
}

/// The openraft log storage.
#[derive(Clone)]
pub(super) struct LogStore(pub(super) Arc<DurableLog>);

impl RaftLogReader<Group> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<RaftEntry>, StorageError<u64>> {
        // `BTreeMap::range` panics if the end precedes the start, which openraft requests after the
        // log was replaced.
        let state = self.0.state.lock();
        let in_range = state.entries.iter().filter(|(index, _)| range.contains(*index));
        Ok(in_range.map(|(_, entry)| entry.clone()).collect())
    }
}

impl RaftLogStorage<Group> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<Group>, StorageError<u64>> {
        let state = self.0.state.lock();
        let last = state.entries.values().next_back().map(|entry| entry.log_id);
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: last.or(state.purged) })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> Result<(), StorageError<u64>> {
        let written = self.0.write(vec![encode_row(VOTE, vote)]).await;
        written.map_err(|error| failed(ErrorSubject::Vote, ErrorVerb::Write, &error))?;
        self.0.state.lock().vote = Some(*vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<RaftVote>, StorageError<u64>> {
        Ok(self.0.state.lock().vote)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        flushed: LogFlushed<Group>,
    ) -> Result<(), StorageError<u64>>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut writes = Vec::new();
        {
            let mut state = self.0.state.lock();
            for entry in entries {
                let index = entry.log_id.index;
                writes.push(meta::write_value(row_of(index), &entry));
                state.entries.insert(index, entry);
            }
        }
        match self.0.write(writes).await {
            Ok(()) => {
                flushed.log_io_completed(Ok(()));
                Ok(())
            }
            Err(error) => {
                flushed.log_io_completed(Err(std::io::Error::other(error.clone())));
                Err(failed(ErrorSubject::Logs, ErrorVerb::Write, &error))
            }
        }
    }

    async fn truncate(&mut self, from: LogId) -> Result<(), StorageError<u64>> {
        let deleted = self.0.state.lock().entries.split_off(&from.index);
        let writes = deleted.into_keys().map(|index| delete_row(row_of(index))).collect();
        let written = self.0.write(writes).await;
        written.map_err(|error| failed(ErrorSubject::Logs, ErrorVerb::Delete, &error))
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), StorageError<u64>> {
        let mut writes = vec![encode_row(PURGED, &upto)];
        {
            let mut state = self.0.state.lock();
            let rest = state.entries.split_off(&(upto.index + 1));
            let deleted = std::mem::replace(&mut state.entries, rest);
            state.purged = Some(upto);
            writes.extend(deleted.into_keys().map(|index| delete_row(row_of(index))));
        }
        let written = self.0.write(writes).await;
        written.map_err(|error| failed(ErrorSubject::Logs, ErrorVerb::Delete, &error))
    }
}

/// The Raft state machine, whose state is a view. The node's published view may be newer, because
/// views are also pulled from peers.
pub(super) struct ViewStateMachine {
    disk: Arc<CommitQueue>,
    /// Receives new views. Dangling in storage-only tests.
    membership: Weak<Membership>,
    applied: AppliedState,
    initialized: Arc<OnceLock<()>>,
}

impl ViewStateMachine {
    pub(super) fn new(
        disk: Arc<CommitQueue>,
        membership: Weak<Membership>,
        applied: AppliedState,
    ) -> Self {
        let machine = ViewStateMachine { disk, membership, applied, initialized: Arc::default() };
        machine.update_initialized();
        machine
    }

    /// Returns a flag that is set once the initial view has been applied.
    pub(super) fn initialized(&self) -> Arc<OnceLock<()>> {
        self.initialized.clone()
    }

    fn update_initialized(&self) {
        if self.applied.view.is_some() {
            self.initialized.get_or_init(|| ());
        }
    }

    /// Applies one entry. A rejected entry changes nothing and does not consume an epoch.
    fn apply_payload(
        &mut self,
        payload: LogPayload,
        history: &mut Vec<RingEntry>,
    ) -> Result<Epoch, Rejected> {
        let (at_ms, command) = match (payload, &self.applied.view) {
            (LogPayload::InitialView(bytes), None) => {
                self.applied.view = packed::unpack(&bytes).unwrap_or(None);
                return self.applied.view.as_ref().map(|view| view.epoch()).ok_or(NOT_INITIALIZED);
            }
            (LogPayload::InitialView(_), Some(view)) => return Ok(view.epoch()),
            (LogPayload::Change { at_ms, command }, _) => (at_ms, command),
        };
        // The leader always appends the initial view first.
        let view = self.applied.view.as_ref().ok_or(NOT_INITIALIZED)?;
        let entry = RingEntry { epoch: Epoch(view.epoch().0 + 1), at_ms, command };
        let next = view.apply(&entry)?;
        self.applied.view = Some(Arc::new(next));
        history.push(entry);
        Ok(self.applied.view.as_ref().map_or(Epoch(0), |view| view.epoch()))
    }

    /// Persists the applied state and installs the view on the node.
    async fn persist(&self, history: &[RingEntry]) -> Result<(), StorageError<u64>> {
        let writes = vec![encode_row(APPLIED, &self.applied)];
        let result = match (self.membership.upgrade(), &self.applied.view) {
            (Some(membership), Some(view)) => {
                membership.adopt(View::clone(view), history, writes).await
            }
            (None, _) | (_, None) => self.disk.write(writes, AckLevel::Durable).done().await,
        };
        self.update_initialized();
        result.map_err(|error| failed(ErrorSubject::StateMachine, ErrorVerb::Write, &error))
    }
}

/// The rejection for a change that precedes the initial view, which a correct leader never appends.
const NOT_INITIALIZED: Rejected = Rejected::OtherEpoch { planned_for: Epoch(0), current: Epoch(0) };

impl RaftStateMachine<Group> for ViewStateMachine {
    type SnapshotBuilder = AppliedState;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId>, StoredMembership), StorageError<u64>> {
        Ok((self.applied.last, self.applied.voters.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<super::ApplyResult>, StorageError<u64>>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (mut results, mut history) = (Vec::new(), Vec::new());
        for entry in entries {
            self.applied.last = Some(entry.log_id);
            let epoch = self.applied.view.as_ref().map_or(Epoch(0), |view| view.epoch());
            results.push(match entry.payload {
                EntryPayload::Blank => Ok(epoch),
                EntryPayload::Normal(payload) => self.apply_payload(payload, &mut history),
                EntryPayload::Membership(voters) => {
                    self.applied.voters = StoredMembership::new(Some(entry.log_id), voters);
                    Ok(epoch)
                }
            });
        }
        self.persist(&history).await?;
        Ok(results)
    }

    async fn get_snapshot_builder(&mut self) -> AppliedState {
        self.applied.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Vec<u8>>, StorageError<u64>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, EmptyNode>,
        snapshot: Box<Vec<u8>>,
    ) -> Result<(), StorageError<u64>> {
        let view = packed::unpack(&snapshot).map_err(|error| {
            let error = StoreError(error);
            StorageIOError::read_snapshot(Some(meta.signature()), &error)
        })?;
        self.applied =
            AppliedState { last: meta.last_log_id, voters: meta.last_membership.clone(), view };
        self.persist(&[]).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Group>>, StorageError<u64>> {
        Ok(self.applied.last.is_some().then(|| self.applied.snapshot()))
    }
}

impl AppliedState {
    fn snapshot(&self) -> Snapshot<Group> {
        let meta = SnapshotMeta {
            last_log_id: self.last,
            last_membership: self.voters.clone(),
            snapshot_id: self.last.map_or_else(|| "-".into(), |last| last.to_string()),
        };
        Snapshot { meta, snapshot: Box::new(packed::pack(self.view.as_ref())) }
    }
}

/// The applied state is its own snapshot and is already on disk.
impl RaftSnapshotBuilder<Group> for AppliedState {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Group>, StorageError<u64>> {
        Ok(self.snapshot())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use openraft::testing::{StoreBuilder, Suite};

    use super::*;
    use crate::storage::memory::MemoryStore;

    struct InMemory;

    type WriterHandle = tokio::task::JoinHandle<()>;

    impl StoreBuilder<Group, LogStore, ViewStateMachine, WriterHandle> for InMemory {
        async fn build(
            &self,
        ) -> Result<(WriterHandle, LogStore, ViewStateMachine), StorageError<u64>> {
            let store = Arc::new(MemoryStore::new());
            let (disk, writer) = CommitQueue::on_task(store, Duration::ZERO, None).expect("empty");
            let disk = Arc::new(disk);
            let (durable_log, applied) =
                DurableLog::open(disk.clone(), RaftMember(1)).await.expect("empty");
            Ok((writer, LogStore(durable_log), ViewStateMachine::new(disk, Weak::new(), applied)))
        }
    }

    #[test]
    fn storage_passes_the_openraft_test_suite() {
        Suite::test_all(InMemory).expect("the storage suite passes");
    }
}
