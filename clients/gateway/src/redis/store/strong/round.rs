//! One attempt to run the jobs of a queue: obtains the keys, runs the commands in memory, and
//! commits the new values on the condition that every key is still at the same revision.
//!
//! The read is skipped if the commands overwrite the keys without looking at them, or if the
//! previous round left the value of the only key. The commit then verifies that assumption.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use atoll_client::{ChangeCondition, ErrorCode, Operation, Options, RequestError, Ttl};
use bytes::Bytes;
use tokio::time::Instant;

use super::{
    KeyVersions, encode,
    queue::{JobKind, JobReplies, QueuedJob},
};
use crate::redis::{
    arguments::keyword,
    budget::RESERVATION_BYTES_MAX,
    commands::CommandCall,
    error::{ErrorKind, RedisError, RedisResult},
    keys::{KeySet, KeySlot, RedisEntry},
    reply::RespReply,
    scripting,
    selection::Selection,
    store::{DatabaseHandle, now_ms},
};

/// A round takes no further commands after it has produced this many bytes of replies or has run
/// commands for this long.
const REPLY_BYTES_MAX: usize = 1 << 20;
const RUN_TIME_MAX: Duration = Duration::from_millis(50);

/// The time for which a round runs commands before it lets other tasks run.
const TIME_SLICE: Duration = Duration::from_millis(1);

const TOO_SLOW: RedisError = ErrorKind::Unsupported
    .constant("the transaction exceeded the time limit of a command; nothing was changed");

/// The maximum number of elements in the keys of a round. Commands such as COPY multiply elements
/// after the loaded ones have been charged to the memory budget.
const ROUND_ELEMENTS_MAX: usize = RESERVATION_BYTES_MAX / (2 * size_of::<Bytes>());

/// The commands that need neither the string nor the elements of a key.
const METADATA_COMMANDS: [&str; 7] = ["DEL", "UNLINK", "EXISTS", "TOUCH", "TYPE", "TTL", "PTTL"];

/// The maximum size of a value that is kept for the next round, outside the memory budget.
const KNOWN_BYTES_MAX: usize = 64 << 10;

pub(super) struct Round<'a> {
    pub(super) store: DatabaseHandle<'a>,
    pub(super) keys: &'a [Bytes],
    pub(super) jobs: &'a VecDeque<QueuedJob>,
    /// If false, the round runs only the first command or transaction.
    pub(super) is_combining: bool,
    /// If true, the keys are locked while they are read, because they have kept changing.
    pub(super) locks_keys: bool,
}

/// The state of a key after a round has written it.
pub(super) struct KnownValue {
    revision: u64,
    entry: Option<RedisEntry>,
}

pub(super) struct CommittedRound {
    /// The replies of the first jobs. The other jobs have not run.
    pub(super) replies: Vec<JobReplies>,
    pub(super) has_written: bool,
    pub(super) known: Option<KnownValue>,
}

pub(super) enum RoundFailure {
    /// A key is no longer at the revision that was read or assumed.
    Conflict { was_assumed: bool },
    /// The commands change nothing, and a key has changed while the keys were being read.
    TornRead,
    /// The client of a job went away before the commit.
    Abandoned,
    /// The error concerns this many of the first jobs.
    Error { error: RedisError, jobs: usize },
}

type KeyChanges = BTreeMap<Bytes, Operation>;

impl Round<'_> {
    pub(super) async fn run(
        self,
        known: Option<KnownValue>,
    ) -> Result<CommittedRound, RoundFailure> {
        self.store.gateway.time_reports.ensure_recent(&self.store.gateway.client).await;
        if self.jobs[0].calls.first().is_some_and(|call| overwrites(call)) {
            let mut keys = self.key_set(None);
            if let Some(replies) = self.execute(&mut keys, None).await? {
                let changes = changes(&keys, |_| true);
                return self.commit(keys, changes, &KeyVersions::new(), replies, false).await;
            }
        }
        if let Some(KnownValue { revision, entry }) = known {
            let was_stored = entry.is_some();
            let mut keys = self.key_set(entry);
            // an expired value must be deleted before a command may see the key as missing
            if keys.at(&self.keys[0]).exists() == was_stored {
                let versions = [(self.keys[0].clone(), revision)].into();
                let replies = self.execute(&mut keys, Some(&versions)).await?;
                let changes = changes(&keys, |_| was_stored);
                if let Some(replies) = replies.filter(|_| !changes.is_empty()) {
                    return self.commit(keys, changes, &versions, replies, true).await;
                }
            }
        }
        let mut calls = self.jobs.iter().flat_map(|queued| &queued.calls);
        let selection = if calls.all(|call| METADATA_COMMANDS.contains(&call.command.name)) {
            Selection::NoElements
        } else {
            Selection::All(&[])
        };
        let load = async || {
            let names = self.keys.iter().collect();
            self.store
                .load_selection(names, &selection, false)
                .await
                .map_err(|error| RoundFailure::Error { error, jobs: 1 })
        };
        let locked =
            if self.locks_keys { Box::pin(self.store.load_locked(self.keys)).await } else { None };
        let is_snapshot = locked.is_some() || self.keys.len() <= 1;
        let started = Instant::now();
        let mut loaded = match locked {
            Some(loaded) => loaded,
            None => load().await?,
        };
        let versions = loaded.versions();
        let replies = self.execute(&mut loaded.keys, Some(&versions)).await?;
        let changes = changes(&loaded.keys, |key| !loaded.reads[key].value.is_absent());
        // Two identical reads prove a consistent snapshot at any instant between them. The first
        // may be that of an earlier round.
        if changes.is_empty()
            && !is_snapshot
            && self.store.gateway.queues.revisions.record(self.store.bucket, &versions)
                >= Some(started)
            && load().await?.versions() != versions
        {
            return Err(RoundFailure::TornRead);
        }
        let replies = replies.expect("all keys were read");
        self.commit(loaded.keys, changes, &versions, replies, false).await
    }

    /// Returns the keys without reading them. The first one has the given entry.
    fn key_set(&self, mut entry: Option<RedisEntry>) -> KeySet<'static> {
        let now_ms = now_ms(&self.store.gateway.client);
        let slot = |key: &Bytes| (key.clone(), KeySlot::new(entry.take(), now_ms));
        KeySet { slots: self.keys.iter().map(slot).collect(), now_ms, non_strong_gateway: None }
    }

    /// Runs as many jobs as fit in the round. Without `versions` the stored values are unknown, and
    /// the result is `None` if a command depends on one.
    async fn execute(
        &self,
        keys: &mut KeySet<'_>,
        versions: Option<&KeyVersions>,
    ) -> Result<Option<Vec<JobReplies>>, RoundFailure> {
        let mut all_replies = Vec::new();
        let mut bytes = 0;
        let started = Instant::now();
        let mut resumed = started;
        let mut elements = keys.slots.values().map(KeySlot::element_count).sum::<usize>();
        let is_full = |bytes| {
            !self.is_combining || bytes > REPLY_BYTES_MAX || started.elapsed() > RUN_TIME_MAX
        };
        for job in self.jobs {
            if !all_replies.is_empty() && is_full(bytes) {
                break;
            }
            if !job.watched.is_empty() {
                let Some(versions) = versions else { return Ok(None) };
                let has_changed = |(key, revision): (&Bytes, &u64)| {
                    versions[key] != *revision || keys.at(key).edit.is_some()
                };
                if job.watched.iter().any(has_changed) {
                    all_replies.push(None);
                    continue;
                }
            }
            let is_atomic = job.kind == JobKind::Transaction;
            let mut replies = Vec::new();
            for call in &job.calls {
                if !is_atomic && !replies.is_empty() && is_full(bytes) {
                    break;
                }
                let is_unknown = |key: &Bytes| keys.at(key).edit.is_none();
                if versions.is_none() && !overwrites(call) && call.keys().any(is_unknown) {
                    return Ok(None);
                }
                elements -= written_elements(call, keys);
                let reply = call.execute(keys).await;
                elements += written_elements(call, keys);
                if is_atomic && reply == Err(scripting::BUSY) {
                    // the transaction must not commit without this script
                    return Err(RoundFailure::Error { error: scripting::BUSY, jobs: 1 });
                }
                bytes += reply.as_ref().map_or(0, RespReply::bytes);
                if bytes > RESERVATION_BYTES_MAX / 2
                    || (call.writes() && elements > ROUND_ELEMENTS_MAX)
                {
                    // fail before the commit, and leave capacity for other replies
                    return Err(RoundFailure::Error { error: RedisError::too_large(), jobs: 1 });
                }
                replies.push(reply);
                if resumed.elapsed() > TIME_SLICE {
                    tokio::task::yield_now().await; // to the other connections
                    resumed = Instant::now();
                    if replies.len() < job.calls.len() && started.elapsed() > self.store.timeout() {
                        return Err(RoundFailure::Error { error: TOO_SLOW, jobs: 1 });
                    }
                }
            }
            all_replies.push(Some(replies));
        }
        Ok(Some(all_replies))
    }

    /// Stores the changes if the keys in `versions` are still at those revisions.
    async fn commit(
        &self,
        mut keys: KeySet<'_>,
        changes: KeyChanges,
        versions: &KeyVersions,
        replies: Vec<JobReplies>,
        was_assumed: bool,
    ) -> Result<CommittedRound, RoundFailure> {
        let Some((first, operation)) = changes.first_key_value() else {
            return Ok(CommittedRound { replies, has_written: false, known: None });
        };
        if self.jobs.iter().take(replies.len()).any(QueuedJob::is_abandoned) {
            return Err(RoundFailure::Abandoned);
        }
        let failure = |error| RoundFailure::Error { error, jobs: replies.len() };
        self.check_collection_sizes(&keys, &changes).await.map_err(failure)?;
        let DatabaseHandle { gateway, history, .. } = self.store;
        let unchanged = |key: &Bytes| {
            versions.get(key).map_or(ChangeCondition::None, |at| ChangeCondition::Revision(*at))
        };
        let options = Options {
            timeout: Some(self.store.time_left()),
            ttl: Ttl::Forever,
            ..self.store.options.clone()
        };
        let outcome = if self.keys.len() == 1 {
            let options = Options { only_if: unchanged(first), ..options };
            gateway.client.change(first, operation, None, &options).await.map(|written| {
                history.lock().record_write(0, &written.receipt);
                let slot = keys.at_mut(first);
                let consensus =
                    written.receipt.consensus.filter(|_| slot.bytes() <= KNOWN_BYTES_MAX)?;
                Some(KnownValue { revision: consensus.revision, entry: slot.entry.take() })
            })
        } else {
            self.commit_transaction(&changes, unchanged, &options).await.map(|()| None)
        };
        match outcome {
            Ok(known) => Ok(CommittedRound { replies, has_written: true, known }),
            Err(error) if error.code() == Some(ErrorCode::ConditionNotMet) => {
                Err(RoundFailure::Conflict { was_assumed })
            }
            Err(error) => Err(failure(RedisError::from_write(error))),
        }
    }

    /// Fails if a changed collection exceeds the bucket's limit on the size of a value.
    async fn check_collection_sizes(&self, keys: &KeySet<'_>, changes: &KeyChanges) -> RedisResult {
        for (key, change) in changes {
            let Operation::Put { value, .. } = change else { continue };
            if keys.at(key).element_count() == 0 {
                continue;
            }
            let name = self.store.options.bucket.as_deref().unwrap_or_default();
            let bytes_max = self
                .store
                .gateway
                .client
                .bucket_named(name)
                .await
                .map_err(RedisError::from_read)?
                .1
                .properties
                .value_bytes_max();
            if value.len() > bytes_max {
                return Err(RedisError::unsupported(format_args!(
                    "the collection would have {} bytes, but a key of this database can hold at \
                     most {bytes_max}; nothing was changed. Remove elements, or divide them among \
                     several keys",
                    value.len()
                )));
            }
        }
        Ok(())
    }

    async fn commit_transaction(
        &self,
        changes: &KeyChanges,
        unchanged: impl Fn(&Bytes) -> ChangeCondition,
        options: &Options,
    ) -> Result<(), RequestError> {
        let client = &self.store.gateway.client;
        let (_, definition) =
            client.bucket_named(options.bucket.as_deref().unwrap_or_default()).await?;
        let mut transaction = client.transaction();
        for key in self.keys {
            transaction = match changes.get(key) {
                Some(operation) => transaction.change(key, operation).only_if(unchanged(key)),
                None => transaction.check(key, unchanged(key)),
            };
        }
        transaction.commit(options).await?;
        let n = client.view().replication(definition.on_ring()).narrower().n;
        self.store.history.lock().record_copies(usize::from(n) / 2 + 1);
        Ok(())
    }
}

/// Returns the number of elements in the keys that a command may change.
fn written_elements(call: &CommandCall, keys: &KeySet<'_>) -> usize {
    if !call.writes() {
        return 0;
    }
    BTreeSet::from_iter(call.keys()).into_iter().map(|key| keys.at(key).element_count()).sum()
}

/// Returns the operation for each edited key. `is_stored` tells whether a key may have a value.
fn changes(keys: &KeySet<'_>, is_stored: impl Fn(&Bytes) -> bool) -> KeyChanges {
    let edited = keys.slots.iter().filter(|(_, slot)| slot.edit.is_some());
    let changes = edited.filter_map(|(key, slot)| match &slot.entry {
        Some(entry) => {
            let expires_ms = entry.expires_ms.map(i64::unsigned_abs);
            Some((key.clone(), Operation::Put { value: encode(&entry.value), expires_ms }))
        }
        None => is_stored(key).then(|| (key.clone(), Operation::Clear)),
    });
    changes.collect()
}

/// Returns true if neither the effect nor the reply of a command depends on the stored values.
fn overwrites(call: &CommandCall) -> bool {
    match (call.command.name, call.arguments()) {
        ("SETEX" | "PSETEX" | "MSET", _) | ("SET", [_, _]) => true,
        ("SET", [_, _, unit, _]) => matches!(keyword(unit).as_str(), "EX" | "PX" | "EXAT" | "PXAT"),
        _ => false,
    }
}
