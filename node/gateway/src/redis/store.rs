//! Between keys in memory and the cluster: a command's keys are read, the command runs, and its edits are written.
//!
//! Reading is the same for all buckets, and is here. Writing is in [`merging`] and in [`strong`].

pub(crate) mod history;
mod layout;
mod merging;
mod purge;
pub(crate) mod strong;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{SystemTime, UNIX_EPOCH},
};

use atoll_client::{BucketId, Kind, Options, ReadReply};
use bytes::Bytes;
use futures_util::future::try_join_all;
use parking_lot::Mutex;

use crate::redis::{
    Door,
    budget::Reservation,
    commands::Call,
    error::{Error, Result},
    keys::{Keys, Slot},
    reply::Reply,
};
use history::History;

/// Most requests that one command has in flight.
const FAN_OUT_MAX: usize = 16;

/// A database, as one command sees it.
pub(crate) struct Store<'a> {
    pub(crate) door: &'a Door,
    pub(crate) bucket: BucketId,
    pub(crate) kind: Kind,
    pub(crate) options: Options,
    pub(crate) history: &'a Mutex<History>,
    /// The command's number in its connection.
    pub(crate) sequence: u64,
}

/// Keys as they were read.
pub(crate) struct Loaded<'a> {
    pub(crate) keys: Keys<'a>,
    reads: BTreeMap<Bytes, ReadReply>,
    _memory: Reservation<'a>,
}

impl<'a> Store<'a> {
    /// Runs a command on data.
    pub(crate) async fn run(&self, call: &Call) -> Result<Reply> {
        if self.kind != Kind::Strong {
            return self.merge(call).await;
        }
        let replies = Box::pin(self.transact(std::slice::from_ref(call), &BTreeMap::new())).await?;
        replies.and_then(|mut replies| replies.pop()).expect("nothing is watched")
    }

    pub(crate) async fn load(&self, names: BTreeSet<&Bytes>) -> Result<Loaded<'a>> {
        let now_ms = now_ms();
        let (mut slots, mut reads) = (BTreeMap::new(), BTreeMap::new());
        let (mut memory, mut bytes) = (self.door.budget.reserve(), 0);
        for names in Vec::from_iter(names).chunks(FAN_OUT_MAX) {
            let found = try_join_all(names.iter().map(|name| self.read(name))).await?;
            for (&name, read) in names.iter().zip(found) {
                // an expired value takes memory too
                let stored = Slot { entry: layout::entry(&read), edit: None };
                bytes += stored.bytes() + size_of::<(Slot, ReadReply)>();
                slots.insert(name.clone(), Slot::new(stored.entry, now_ms));
                reads.insert(name.clone(), read);
            }
            memory.resize(bytes)?;
        }
        let unordered = (self.kind != Kind::Strong).then_some(self.door);
        Ok(Loaded { keys: Keys { slots, now_ms, unordered }, reads, _memory: memory })
    }

    async fn read(&self, key: &Bytes) -> Result<ReadReply> {
        let written = self.history.lock().written(self.bucket, key);
        let read = match written {
            Some(written) => {
                self.door.client.read_having_seen(key, &written.seen, &self.options).await
            }
            None => self.door.client.read(key, &self.options).await,
        };
        let read = read.map_err(Error::of_read)?;
        self.history.lock().note_read(self.sequence, &read.receipt);
        Ok(read)
    }
}

/// The door's wall clock, in milliseconds since 1970.
pub(crate) fn now_ms() -> i64 {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_1970.as_millis()).unwrap_or(i64::MAX)
}
