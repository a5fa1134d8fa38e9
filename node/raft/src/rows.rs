//! The rows that hold a voter's vote, its log entries and the resulting view.
//!
//! ```text
//!   raft/id            u64       the node and voter ID that own these rows
//!   raft/vote          postcard  the vote
//!   raft/log/<index>   postcard  one entry; the index is big-endian so that rows sort
//!   raft/purged        postcard  the last entry removed by compaction
//!   raft/applied       postcard  the last applied entry, the voters and the view
//! ```
//!
//! The rows belong to one voter ID. A node that lost data has a new ID and deletes the old rows,
//! since they may be missing a vote or an acknowledged entry.

use std::{collections::BTreeMap, sync::Arc};

use atoll_ring::View;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    RaftMember,
    encoding::{AppliedConfiguration, Configuration, Entry, Leader, LogId, Vote},
    state_machine::AppliedState,
};

/// The prefix of all rows of a voter.
pub const ROW_PREFIX: &[u8] = b"raft/";

const ID: &[u8] = b"raft/id";
pub(crate) const VOTE: &[u8] = b"raft/vote";
const LOG: &[u8] = b"raft/log/";
pub(crate) const PURGED: &[u8] = b"raft/purged";
pub(crate) const APPLIED: &[u8] = b"raft/applied";

/// The decoded rows of a voter.
#[derive(Default)]
pub struct StoredLog {
    /// The keys of the rows.
    rows: Vec<Bytes>,
    pub(crate) owner: Option<RaftMember>,
    pub(crate) log: Log,
    pub(crate) applied: AppliedState,
}

/// A voter's vote and entries. Compaction keeps them few enough to be held in memory.
#[derive(Default)]
pub(crate) struct Log {
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<LogId>,
    pub(crate) entries: BTreeMap<u64, Entry>,
}

/// The vote of a voter and the end of its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    /// The vote.
    pub vote: Option<Vote>,
    /// The last entry.
    pub last_log_id: Option<LogId>,
}

/// A write or deletion of one row.
#[derive(Debug)]
pub struct RowChange {
    /// The key of the row.
    pub row: Bytes,
    /// The new value, or `None` to delete the row.
    pub value: Option<Vec<u8>>,
}

/// A row that cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("cannot decode the metadata row {}: it is malformed", .0.escape_ascii())]
pub struct MalformedRow(Bytes);

impl StoredLog {
    /// Decodes the keys and values of all rows that start with [`ROW_PREFIX`].
    ///
    /// # Errors
    /// A value does not have the type of its row.
    pub fn decode(rows: Vec<(Bytes, Bytes)>) -> Result<StoredLog, MalformedRow> {
        let mut stored = StoredLog::default();
        for (row, value) in rows {
            stored.add_row(&row, &value).ok_or_else(|| MalformedRow(row.clone()))?;
            stored.rows.push(row);
        }
        Ok(stored)
    }

    fn add_row(&mut self, row: &[u8], value: &[u8]) -> Option<()> {
        match row {
            ID => self.owner = Some(RaftMember(u64::from_be_bytes(*value.as_array()?))),
            VOTE => self.log.vote = Some(postcard::from_bytes(value).ok()?),
            PURGED => self.log.purged = Some(postcard::from_bytes(value).ok()?),
            APPLIED => self.applied = postcard::from_bytes(value).ok()?,
            _ => {
                let entry: Entry = postcard::from_bytes(value).ok()?;
                self.log.entries.insert(entry.id.index, entry);
            }
        }
        Some(())
    }

    /// Returns the position of a member, which is empty if the rows belong to another one.
    pub fn position(&self, member: RaftMember) -> LogPosition {
        if self.owner == Some(member) { self.log.position() } else { LogPosition::default() }
    }

    /// Returns the changes that restart the log from `view`, with `member` as its only voter. The
    /// new log has a higher term than any in the rows, and starts after their last index.
    pub fn restart_with_single_voter(&self, member: RaftMember, view: &View) -> Vec<RowChange> {
        let ids: Vec<LogId> = self
            .log
            .entries
            .values()
            .map(|entry| entry.id)
            .chain(self.log.purged)
            .chain(self.applied.last)
            .collect();
        let leaders = ids.iter().map(|id| id.leader).chain(self.log.vote.map(|vote| vote.leader));
        let term = leaders.map(|leader| leader.term).max().unwrap_or(0) + 1;
        let index = ids.iter().map(|id| id.index).max().unwrap_or(0) + 1;

        let leader = Leader { term, member };
        let last = LogId { leader, index };
        let configuration =
            Configuration { voters: vec![[member.0].into()], members: [member.0].into() };
        let applied = AppliedState {
            last: Some(last),
            voters: AppliedConfiguration { entry: Some(last), configuration },
            view: Some(Arc::new(view.clone())),
        };
        let mut changes = self.clear_for(member);
        changes.push(RowChange::put(VOTE, &Vote { leader, is_committed: false }));
        changes.push(RowChange::put(PURGED, &last));
        changes.push(RowChange::put(APPLIED, &applied));
        changes
    }

    /// Returns the changes that replace the rows with an empty log of `member`.
    pub(crate) fn clear_for(&self, member: RaftMember) -> Vec<RowChange> {
        let deletions = self.rows.iter().map(|row| RowChange { row: row.clone(), value: None });
        let id = member.0.to_be_bytes().to_vec();
        deletions.chain([RowChange { row: Bytes::from_static(ID), value: Some(id) }]).collect()
    }
}

impl Log {
    pub(crate) fn position(&self) -> LogPosition {
        let last_entry = self.entries.last_key_value().map(|(_, entry)| entry.id);
        LogPosition { vote: self.vote, last_log_id: last_entry.or(self.purged) }
    }
}

impl RowChange {
    pub(crate) fn put(row: &[u8], value: &impl Serialize) -> RowChange {
        let value = postcard::to_vec(value).expect("serializing to memory cannot fail");
        RowChange { row: Bytes::copy_from_slice(row), value: Some(value) }
    }

    pub(crate) fn put_entry(entry: &Entry) -> RowChange {
        RowChange::put(&entry_row(entry.id.index), entry)
    }

    pub(crate) fn delete_entry(index: u64) -> RowChange {
        RowChange { row: entry_row(index), value: None }
    }
}

fn entry_row(index: u64) -> Bytes {
    [LOG, &index.to_be_bytes()].concat().into()
}
