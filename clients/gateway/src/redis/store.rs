//! Runs commands against the cluster: reads the keys, runs the command in memory and writes its
//! edits.
//!
//! Whole values are read here and written in [`merging`] and [`strong`]. The collections of a `map`
//! database are in [`rows`].

pub(crate) mod history;
mod layout;
mod merging;
pub(crate) mod rows;
pub(crate) mod strong;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use atoll_client::{BucketId, KeysPage, Kind, Options, ReadReply, ReadValue, Ttl, row_key};
use bytes::Bytes;
use futures_util::future::try_join_all;
use history::ConnectionHistory;
use parking_lot::Mutex;
use rows::{LoadBudget, StoredRows};
use strong::queue::JobKind;
use tokio::time::Instant;

use super::clock::now_ms;
use crate::{
    quota::connections::ConnectionHandle,
    redis::{
        RedisGateway,
        budget::MemoryReservation,
        commands::CommandCall,
        error::{CommandResult, RedisError, RedisResult},
        keys::{KeySet, KeySlot},
        selection::Selection,
    },
};

/// The maximum number of concurrent requests of one command.
const FAN_OUT_MAX: usize = 16;

/// The same limit for the reads of a strong database, whose commands can have thousands of keys.
const STRONG_FAN_OUT_MAX: usize = 64;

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
    /// The time for which a strong database repeats a request after transient failures.
    pub(crate) retry_time: Duration,
}

/// The keys of a command and the reads that loaded them.
pub(crate) struct LoadedKeys<'a> {
    pub(crate) keys: KeySet<'a>,
    /// The whole values or, in a database of rows, the heads if no elements were selected. Outside
    /// a strong bucket, they are kept only for a write.
    reads: BTreeMap<Bytes, ReadReply>,
    rows: BTreeMap<Bytes, StoredRows>,
    _memory: LoadBudget,
}

impl<'a> DatabaseHandle<'a> {
    /// Runs a data command.
    pub(crate) async fn run(&self, call: CommandCall) -> CommandResult {
        self.run_leading(&[Arc::new(call)]).await?.pop().expect("at least one command runs")
    }

    /// Runs the first of `calls`, which all name the same keys, and as many of the next ones as can
    /// share its requests. Returns their replies, or an error that concerns all of `calls`.
    pub(crate) async fn run_leading(
        &self,
        calls: &[Arc<CommandCall>],
    ) -> RedisResult<Vec<CommandResult>> {
        if self.kind == Kind::Strong {
            return Box::pin(self.run_pipelined(calls, JobKind::SameKeys)).await;
        }
        if calls[0].writes() {
            return Ok(vec![Box::pin(self.merge(&calls[0])).await]);
        }
        let selection = calls[0].selection();
        let mut loaded = self.load_selection(calls[0].keys().collect(), &selection, false).await?;
        let mut replies = vec![calls[0].execute(&mut loaded.keys).await];
        for call in calls.iter().take(SHARED_READS_MAX).skip(1) {
            if call.writes() || (self.has_rows() && call.selection() != selection) {
                break;
            }
            replies.push(call.execute(&mut loaded.keys).await);
        }
        Ok(replies)
    }

    /// Returns true if the database stores the elements of collections as rows.
    pub(crate) fn has_rows(&self) -> bool {
        self.bucket.is_sorted()
    }

    /// Reads the type, expiry and revision of the keys, but not necessarily their contents. In a
    /// strong bucket, this deletes the values that have expired.
    pub(crate) async fn load(&self, names: BTreeSet<&Bytes>) -> RedisResult<LoadedKeys<'a>> {
        self.load_selection(names, &Selection::NoElements, false).await
    }

    async fn load_selection(
        &self,
        names: BTreeSet<&Bytes>,
        selection: &Selection,
        is_for_write: bool,
    ) -> RedisResult<LoadedKeys<'a>> {
        self.gateway.time_reports.ensure_recent(&self.gateway.client).await;
        let now_ms = now_ms(&self.gateway.client);
        let mut slots = BTreeMap::new();
        let mut reads = BTreeMap::new();
        let mut rows = BTreeMap::new();
        let budget = Mutex::new(LoadBudget::new(MemoryReservation::new(self.connection)));
        let fan_out = if self.kind == Kind::Strong { STRONG_FAN_OUT_MAX } else { FAN_OUT_MAX };
        for names in Vec::from_iter(names).chunks(fan_out) {
            let mut loads = names
                .iter()
                .map(|name| self.load_key(name, selection, is_for_write, now_ms, &budget));
            let loaded = match names.len() {
                1 => vec![loads.next().expect("one key").await?],
                _ => try_join_all(loads).await?,
            };
            for (&name, (mut slot, read, stored)) in names.iter().zip(loaded) {
                if let Some(entry) = slot.entry.as_mut().filter(|_| self.kind != Kind::Strong) {
                    // The coordinator's clock decides, because it also decides for the write.
                    entry.expires_ms = entry.expires_ms.map(|end| end.max(now_ms + 1));
                }
                let slot = KeySlot { selected: slot.selected, ..KeySlot::new(slot.entry, now_ms) };
                slots.insert(name.clone(), slot);
                let read = read.filter(|_| is_for_write || self.kind == Kind::Strong);
                reads.extend(read.map(|read| (name.clone(), read)));
                rows.extend(stored.filter(|_| is_for_write).map(|stored| (name.clone(), stored)));
            }
        }
        let non_strong_gateway = (self.kind != Kind::Strong).then_some(self.gateway);
        let keys = KeySet { slots, now_ms, non_strong_gateway };
        Ok(LoadedKeys { keys, reads, rows, _memory: budget.into_inner() })
    }

    async fn load_key(
        &self,
        key: &Bytes,
        selection: &Selection,
        is_for_write: bool,
        now_ms: i64,
        budget: &Mutex<LoadBudget>,
    ) -> RedisResult<(KeySlot, Option<ReadReply>, Option<StoredRows>)> {
        let read = if self.kind == Kind::Strong {
            let mut read = Box::pin(self.read_unexpired(key, now_ms)).await?;
            if *selection == Selection::NoElements
                && let ReadValue::Strong { value: Some(value), .. } = &mut read.value
            {
                *value = strong::without_contents(value);
            }
            self.history.lock().record_read(self.sequence, &read.receipt);
            Some(read)
        } else if !self.has_rows() || *selection == Selection::NoElements {
            // Unlike a range read, a get supports sessions, fallbacks and staleness bounds.
            Some(self.read(key).await?)
        } else {
            None
        };
        let entry = read.as_ref().and_then(layout::entry_from_read);
        let slot = KeySlot { entry, ..KeySlot::default() };
        budget.lock().charge(slot.bytes() + size_of::<(KeySlot, ReadReply)>(), 0)?;
        if !self.has_rows() || slot.exists() {
            return Ok((slot, read, self.has_rows().then(StoredRows::of_string)));
        }
        let (mut slot, stored) =
            Box::pin(self.rows(key).load(selection, is_for_write, budget)).await?;
        if read.is_some() && slot.string().is_ok() {
            slot.entry = None; // Only the get is certain to reflect this connection's last delete.
        }
        Ok((slot, read, Some(stored)))
    }

    /// Returns up to `count` stored keys from a page token on.
    pub(crate) async fn list_page(
        &self,
        page: Option<&Bytes>,
        count: usize,
    ) -> RedisResult<KeysPage> {
        let client = &self.gateway.client;
        self.retrying(|options| async move { client.keys(b"", page, count, &options).await }).await
    }

    /// Returns about `count` stored keys from `cursor` on, and the next cursor or 0 at the end.
    pub(crate) async fn list(&self, cursor: u64, count: usize) -> RedisResult<(Vec<Bytes>, u64)> {
        let client = &self.gateway.client;
        self.retrying(|options| async move { client.keys_from(cursor, count, &options).await })
            .await
    }

    /// Returns the record that holds the key's whole value or its head.
    fn record_key(&self, key: &Bytes) -> Bytes {
        if self.has_rows() { row_key::encode(key, rows::format::HEAD) } else { key.clone() }
    }

    async fn read(&self, key: &Bytes) -> RedisResult<ReadReply> {
        let last_write = self.history.lock().last_write(self.bucket, key);
        let key = &self.record_key(key);
        let read = match last_write {
            Some(last_write) => {
                // A connection always reads its own writes.
                let options = Options { downgrade_after: None, ..self.options.clone() };
                Box::pin(self.gateway.client.read_in_session(key, &last_write.context, &options))
                    .await
            }
            None => self.gateway.client.read(key, &self.options).await,
        };
        let read = read.map_err(RedisError::from_read)?;
        self.history.lock().record_read(self.sequence, &read.receipt);
        Ok(read)
    }
}
