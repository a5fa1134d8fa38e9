//! The log storage for openraft. Votes and entries are on stable storage before they are
//! acknowledged, and are read from memory.

use std::{fmt::Debug, io, ops::RangeBounds, sync::Arc};

use openraft::{
    LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
    type_config::alias::{EntryOf, LogIdOf, VoteOf},
};
use parking_lot::Mutex;

use crate::{
    Group, Host, RaftMember,
    encoding::{Entry, LogId, Vote},
    rows::{Log, LogPosition, PURGED, RowChange, VOTE},
};

/// A handle to the vote and the entries of a voter.
#[derive(Clone)]
pub(crate) struct LogStore {
    host: Arc<dyn Host>,
    log: Arc<Mutex<Log>>,
}

impl LogStore {
    pub(crate) fn new(host: Arc<dyn Host>, log: Log) -> LogStore {
        LogStore { host, log: Arc::new(Mutex::new(log)) }
    }

    pub(crate) fn position(&self) -> LogPosition {
        self.log.lock().position()
    }

    /// Adopts the highest vote of the other voters if it is above the stored one. A former leader
    /// must be elected again, because its log may have lost entries that it had sent.
    pub(crate) async fn rejoin(&self, me: RaftMember, highest: Vote) -> io::Result<()> {
        let stored = self.position().vote.map(|vote| vote.leader);
        let leader = stored.map_or(highest.leader, |stored| stored.max(highest.leader));
        if Some(leader) == stored && leader.member != me {
            return Ok(());
        }
        self.store_vote(Vote { leader, is_committed: false }).await
    }

    async fn store_vote(&self, vote: Vote) -> io::Result<()> {
        self.host.write(vec![RowChange::put(VOTE, &vote)]).await?;
        self.log.lock().vote = Some(vote);
        Ok(())
    }
}

impl RaftLogReader<Group> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Group>>> {
        // `BTreeMap::range` panics if the end precedes the start, which openraft requests after the
        // log was replaced.
        let log = self.log.lock();
        let in_range = log.entries.values().filter(|entry| range.contains(&entry.id.index));
        Ok(in_range.map(|entry| entry.clone().into()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Group>>> {
        Ok(self.position().vote.map(Vote::into))
    }
}

impl RaftLogStorage<Group> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<Group>> {
        let log = self.log.lock();
        Ok(LogState {
            last_purged_log_id: log.purged.map(LogId::into),
            last_log_id: log.position().last_log_id.map(LogId::into),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Group>) -> io::Result<()> {
        self.store_vote(Vote::from(*vote)).await
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Group>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Group>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut changes = Vec::new();
        for entry in entries.into_iter().map(Entry::from) {
            changes.push(RowChange::put_entry(&entry));
            self.log.lock().entries.insert(entry.id.index, entry);
        }
        self.host.write(changes).await?;
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Group>>) -> io::Result<()> {
        let first_deleted = last.map_or(0, |last| last.index + 1);
        let deleted = self.log.lock().entries.split_off(&first_deleted);
        self.host.write(deleted.into_keys().map(RowChange::delete_entry).collect()).await
    }

    async fn purge(&mut self, last: LogIdOf<Group>) -> io::Result<()> {
        let last = LogId::from(last);
        let mut changes = vec![RowChange::put(PURGED, &last)];
        {
            let mut log = self.log.lock();
            log.purged = Some(last);
            let deleted = log.entries.extract_if(..=last.index, |_, _| true);
            changes.extend(deleted.map(|(index, _)| RowChange::delete_entry(index)));
        }
        self.host.write(changes).await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use atoll_ring::{MembershipEntry, NodeId, View};
    use bytes::Bytes;
    use openraft::{
        StorageError,
        testing::log::{StoreBuilder, Suite},
    };

    use super::*;
    use crate::{
        BoxFuture, CallError,
        state_machine::{AppliedState, ViewStateMachine},
    };

    /// A host without a disk or peers. The suite never restarts a store.
    struct InMemory;

    impl Host for InMemory {
        fn write(&self, _: Vec<RowChange>) -> BoxFuture<io::Result<()>> {
            Box::pin(async { Ok(()) })
        }

        fn adopt(
            &self,
            _: View,
            _: Vec<MembershipEntry>,
            rows: Vec<RowChange>,
        ) -> BoxFuture<io::Result<()>> {
            self.write(rows)
        }

        fn call(&self, to: NodeId, _: Bytes, _: Duration) -> BoxFuture<Result<Bytes, CallError>> {
            Box::pin(async move { Err(CallError::Unreachable(format!("there is no {to}"))) })
        }

        fn members_support_transfers(&self) -> bool {
            true
        }
    }

    impl StoreBuilder<Group, LogStore, ViewStateMachine> for InMemory {
        async fn build(&self) -> Result<((), LogStore, ViewStateMachine), StorageError<Group>> {
            let log = LogStore::new(Arc::new(InMemory), Log::default());
            Ok(((), log, ViewStateMachine::new(Arc::new(InMemory), AppliedState::default())))
        }
    }

    #[tokio::test]
    async fn storage_passes_the_openraft_test_suite() {
        Suite::test_all(InMemory).await.expect("the storage suite passes");
    }
}
