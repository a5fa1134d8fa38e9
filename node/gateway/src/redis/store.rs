//! Runs commands against the cluster: reads the keys, runs the command in memory and writes its
//! edits.
//!
//! Reading is the same for all buckets and is implemented here. Writing is in [`merging`] and
//! [`strong`].

pub(crate) mod clock;
pub(crate) mod history;
mod layout;
mod merging;
pub(crate) mod strong;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicBool},
};

use atoll_client::{BucketId, Kind, Options, ReadReply, Ttl};
use bytes::Bytes;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::quota::connections::ConnectionHandle;
use crate::redis::{
    RedisGateway,
    budget::MemoryReservation,
    commands::CommandCall,
    error::{RedisError, RedisResult},
    keys::{KeySet, KeySlot},
    reply::RespReply,
};
pub(crate) use clock::now_ms;
use history::ConnectionHistory;

/// The maximum number of concurrent requests of one command.
const FAN_OUT_MAX: usize = 16;

/// The maximum number of pipelined reads that share one request outside a strong bucket.
const SHARED_READS_MAX: usize = 32;

/// A database, together with the options of the current command.
pub(crate) struct DatabaseHandle<'a> {
    pub(crate) gateway: &'a RedisGateway,
    /// The connection whose client is charged for loaded values.
    pub(crate) connection: &'a ConnectionHandle,
    pub(crate) bucket: BucketId,
    pub(crate) kind: Kind,
    /// The time to live of a value that is set without one.
    pub(crate) default_ttl: Ttl,
    pub(crate) options: Options,
    pub(crate) history: &'a Mutex<ConnectionHistory>,
    /// The command's sequence number within its connection.
    pub(crate) sequence: u64,
    /// Becomes true when the client has gone.
    pub(crate) is_abandoned: &'a Arc<AtomicBool>,
    /// The start of the command's time limit. If `None`, each read has a time limit of its own.
    pub(crate) started: Option<Instant>,
}

/// The keys of a command and the reads that loaded them.
pub(crate) struct LoadedKeys<'a> {
    pub(crate) keys: KeySet<'a>,
    reads: BTreeMap<Bytes, ReadReply>,
    _memory: MemoryReservation,
}

impl<'a> DatabaseHandle<'a> {
    /// Runs a data command.
    pub(crate) async fn run(&self, call: CommandCall) -> RedisResult<RespReply> {
        self.run_leading(&[Arc::new(call)]).await?.pop().expect("at least one command runs")
    }

    /// Runs the first of `calls`, which all name the same keys, and as many of the next ones as can
    /// share its requests. Returns their replies, or an error that concerns all of `calls`.
    pub(crate) async fn run_leading(
        &self,
        calls: &[Arc<CommandCall>],
    ) -> RedisResult<Vec<RedisResult<RespReply>>> {
        if self.kind == Kind::Strong {
            return self.run_leading_strong(calls).await;
        }
        if calls[0].writes() {
            return Ok(vec![Box::pin(self.merge(&calls[0])).await]);
        }
        let mut loaded = self.load(calls[0].keys().collect()).await?;
        let reads = calls.iter().take(SHARED_READS_MAX).take_while(|call| !call.writes());
        let mut replies = Vec::new();
        for call in &calls[..reads.count()] {
            replies.push(call.execute(&mut loaded.keys).await);
        }
        Ok(replies)
    }

    /// Reads the keys. In a strong bucket, this deletes the values that have expired.
    pub(crate) async fn load(&self, names: BTreeSet<&Bytes>) -> RedisResult<LoadedKeys<'a>> {
        clock::ensure_recent(&self.gateway.client).await;
        let now_ms = now_ms();
        let (mut slots, mut reads) = (BTreeMap::new(), BTreeMap::new());
        let (mut memory, mut bytes) = (MemoryReservation::new(self.connection), 0);
        for names in Vec::from_iter(names).chunks(FAN_OUT_MAX) {
            let replies = names.iter().map(|name| async move {
                if self.kind != Kind::Strong {
                    return self.read(name).await;
                }
                let read = self.read_unexpired(name, now_ms).await?;
                self.history.lock().record_read(self.sequence, &read.receipt);
                Ok(read)
            });
            let replies = try_join_all(replies).await?;
            for (&name, read) in names.iter().zip(replies) {
                let mut stored = KeySlot { entry: layout::entry_from_read(&read), edit: None };
                if let Some(entry) = stored.entry.as_mut().filter(|_| self.kind != Kind::Strong) {
                    // The coordinator's clock decides, because it also decides for the write.
                    entry.expires_ms = entry.expires_ms.map(|end| end.max(now_ms + 1));
                }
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

    /// Returns about `count` stored keys from `cursor` on, and the next cursor or 0 at the end.
    pub(crate) async fn list(&self, cursor: u64, count: usize) -> RedisResult<(Vec<Bytes>, u64)> {
        let client = &self.gateway.client;
        self.retrying(|options| async move { client.keys_from(cursor, count, &options).await })
            .await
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
