//! Runs commands against the cluster: reads the keys, runs the command in memory and writes its
//! edits.
//!
//! Reading is the same for all buckets and is implemented here. Writing is in [`merging`] and
//! [`strong`].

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

use crate::quota::connections::ConnectionHandle;
use crate::redis::{
    RedisGateway,
    budget::MemoryReservation,
    commands::CommandCall,
    error::{RedisError, RedisResult},
    keys::{KeySet, KeySlot},
    reply::RespReply,
};
use history::ConnectionHistory;

/// The maximum number of concurrent requests of one command.
const FAN_OUT_MAX: usize = 16;

/// A database, together with the options of the current command.
pub(crate) struct DatabaseHandle<'a> {
    pub(crate) gateway: &'a RedisGateway,
    /// The connection whose client is charged for loaded values.
    pub(crate) connection: &'a ConnectionHandle,
    pub(crate) bucket: BucketId,
    pub(crate) kind: Kind,
    pub(crate) options: Options,
    pub(crate) history: &'a Mutex<ConnectionHistory>,
    /// The command's sequence number within its connection.
    pub(crate) sequence: u64,
}

/// The keys of a command and the reads that loaded them.
pub(crate) struct LoadedKeys<'a> {
    pub(crate) keys: KeySet<'a>,
    reads: BTreeMap<Bytes, ReadReply>,
    _memory: MemoryReservation,
}

impl<'a> DatabaseHandle<'a> {
    /// Runs a data command.
    pub(crate) async fn run(&self, call: &CommandCall) -> RedisResult<RespReply> {
        if self.kind != Kind::Strong {
            return self.merge(call).await;
        }
        let replies = Box::pin(self.transact(std::slice::from_ref(call), &BTreeMap::new())).await?;
        replies.and_then(|mut replies| replies.pop()).expect("nothing is watched")
    }

    pub(crate) async fn load(&self, names: BTreeSet<&Bytes>) -> RedisResult<LoadedKeys<'a>> {
        let now_ms = now_ms();
        let (mut slots, mut reads) = (BTreeMap::new(), BTreeMap::new());
        let (mut memory, mut bytes) = (MemoryReservation::new(self.connection), 0);
        for names in Vec::from_iter(names).chunks(FAN_OUT_MAX) {
            let replies = try_join_all(names.iter().map(|name| self.read(name))).await?;
            for (&name, read) in names.iter().zip(replies) {
                // an expired value takes memory too
                let stored = KeySlot { entry: layout::entry_from_read(&read), edit: None };
                bytes += stored.bytes() + size_of::<(KeySlot, ReadReply)>();
                slots.insert(name.clone(), KeySlot::new(stored.entry, now_ms));
                reads.insert(name.clone(), read);
            }
            memory.resize(bytes)?;
        }
        let non_strong_gateway = (self.kind != Kind::Strong).then_some(self.gateway);
        Ok(LoadedKeys {
            keys: KeySet { slots, now_ms, non_strong_gateway },
            reads,
            _memory: memory,
        })
    }

    async fn read(&self, key: &Bytes) -> RedisResult<ReadReply> {
        let last_write = self.history.lock().last_write(self.bucket, key);
        let read = match last_write {
            Some(last_write) => {
                self.gateway.client.read_in_session(key, &last_write.context, &self.options).await
            }
            None => self.gateway.client.read(key, &self.options).await,
        };
        let read = read.map_err(RedisError::from_read)?;
        self.history.lock().record_read(self.sequence, &read.receipt);
        Ok(read)
    }
}

/// Returns the gateway's clock as a Unix timestamp in milliseconds.
pub(crate) fn now_ms() -> i64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX)
}
