//! Commands on strong buckets, using optimistic concurrency control.
//!
//! The keys are read, the commands run in memory, and the new values are committed on the condition
//! that every key is still at the revision that was read. On conflict the transaction is retried. A
//! single command is a transaction of one.
//!
//! A string without expiry is stored unchanged, so other clients of the bucket can share it. Any
//! other value is stored as [`MAGIC`] followed by the [`RedisEntry`] in postcard.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher as _, RandomState},
    time::Duration,
};

use atoll_client::{ChangeCondition, ErrorCode, Operation, Options, ReadReply, RequestError};
use atoll_wire::limits::TRANSACTION_KEYS_MAX;
use bytes::Bytes;
use tokio::{
    sync::{Mutex, MutexGuard},
    time::{Instant, sleep, timeout_at},
};

use super::{DatabaseHandle, LoadedKeys};
use crate::redis::{
    budget::RESERVATION_BYTES_MAX,
    commands::CommandCall,
    error::{RedisError, RedisResult},
    keys::{RedisEntry, RedisValue},
    reply::RespReply,
};

/// The prefix of encoded entries, which is not valid UTF-8. The last byte is the format version.
const MAGIC: &[u8] = b"\xffresp\x01";

/// The time limit for acquiring latches and retrying after conflicts.
const CONTENTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum backoff after a conflict.
const BACKOFF_MAX: Duration = Duration::from_millis(10);

/// The number of latches, large enough that unrelated keys rarely share one.
const LATCHES: usize = 4096;

const CONTENDED: RedisError =
    RedisError::new("TRYAGAIN too many concurrent writes to these keys; nothing was changed");

/// The revision and existence of each key. Expiry removes a key without creating a revision.
pub(crate) type KeyVersions = BTreeMap<Bytes, (u64, bool)>;

impl DatabaseHandle<'_> {
    /// Runs the commands atomically. Returns `None`, without any effect, if a watched key has
    /// changed.
    pub(crate) async fn transact(
        &self,
        calls: &[CommandCall],
        watched: &KeyVersions,
    ) -> RedisResult<Option<Vec<RedisResult<RespReply>>>> {
        let names: BTreeSet<&Bytes> =
            calls.iter().flat_map(CommandCall::keys).chain(watched.keys()).collect();
        check_key_count(names.len())?;
        let deadline = Instant::now() + CONTENTION_TIMEOUT;
        let _latches = if names.len() > 1 || calls.iter().any(CommandCall::writes) {
            timeout_at(deadline, self.gateway.latches.acquire(&names))
                .await
                .map_err(|_| CONTENDED)?
        } else {
            Vec::new()
        };
        while Instant::now() < deadline {
            let mut loaded = self.load(names.clone()).await?;
            let versions = loaded.versions();
            if watched.iter().any(|(key, version)| versions[key] != *version) {
                return Ok(None);
            }
            let (mut replies, mut bytes) = (Vec::new(), 0);
            for call in calls {
                let reply = call.run(&mut loaded.keys);
                bytes += reply.as_ref().map_or(0, RespReply::bytes);
                if bytes > RESERVATION_BYTES_MAX / 2 {
                    // fail before the commit, and leave capacity for other replies
                    return Err(RedisError::too_large());
                }
                replies.push(reply);
                // yield to other connections during a long transaction
                tokio::task::consume_budget().await;
            }
            if self.commit(&loaded, &versions).await? {
                return Ok(Some(replies));
            }
            sleep(BACKOFF_MAX.mul_f64(rand::random())).await;
        }
        Err(CONTENDED)
    }

    /// Commits the edits. Returns false if a key has changed since it was read.
    async fn commit(&self, loaded: &LoadedKeys<'_>, versions: &KeyVersions) -> RedisResult<bool> {
        let changes = loaded.changes();
        let unchanged = |key: &Bytes| ChangeCondition::Revision(versions[key].0);
        let outcome = match (changes.first_key_value(), versions.len()) {
            (None, 0 | 1) => return Ok(true),
            // two identical reads prove a consistent snapshot at some instant between them
            (None, _) => {
                return Ok(self.load(versions.keys().collect()).await?.versions() == *versions);
            }
            (Some((key, operation)), 1) => {
                let options = Options { only_if: unchanged(key), ..self.options.clone() };
                let written = self.gateway.client.change(key, operation, None, &options).await;
                written.map(|written| {
                    self.history.lock().record_write(self.sequence, &written.receipt)
                })
            }
            (Some((first, _)), _) => {
                let mut transaction = self.gateway.client.transaction();
                for key in versions.keys() {
                    transaction = match changes.get(key) {
                        Some(operation) => {
                            transaction.change(key, operation).only_if(unchanged(key))
                        }
                        None => transaction.check(key, unchanged(key)),
                    };
                }
                let majority = usize::from(loaded.reads[*first].receipt.n) / 2 + 1;
                transaction
                    .commit(&self.options)
                    .await
                    .map(|_| self.history.lock().record_copies(majority))
            }
        };
        match outcome {
            Ok(()) => Ok(true),
            Err(RequestError::Failed(failure)) if failure.code == ErrorCode::ConditionNotMet => {
                Ok(false)
            }
            Err(error) => Err(RedisError::from_write(error)),
        }
    }
}

impl LoadedKeys<'_> {
    pub(crate) fn versions(&self) -> KeyVersions {
        let version = |(key, read): (&Bytes, &ReadReply)| {
            let revision =
                read.receipt.consensus.as_ref().map_or(0, |consensus| consensus.revision);
            (key.clone(), (revision, self.keys.at(key).exists()))
        };
        self.reads.iter().map(version).collect()
    }

    fn changes(&self) -> BTreeMap<&Bytes, Operation> {
        let edited = self.keys.slots.iter().filter(|(_, slot)| slot.edit.is_some());
        let changes = edited.filter_map(|(key, slot)| match &slot.entry {
            Some(entry) => Some((key, Operation::Put { value: encode(entry), expires_ms: None })),
            None if self.reads[key].value.is_absent() => None,
            None => Some((key, Operation::Clear)),
        });
        changes.collect()
    }
}

pub(crate) fn check_key_count(keys: usize) -> RedisResult<()> {
    if keys <= TRANSACTION_KEYS_MAX {
        return Ok(());
    }
    Err(RedisError::unsupported(format!(
        "a command or transaction in a strong bucket can use at most {TRANSACTION_KEYS_MAX} keys"
    )))
}

/// Serializes this gateway's writers of each key. Correctness does not depend on it, but without it
/// all but one writer would fail in each round.
pub(crate) struct Latches {
    latches: Vec<Mutex<()>>,
    hasher: RandomState,
}

impl Latches {
    pub(crate) fn new() -> Self {
        Latches {
            latches: (0..LATCHES).map(|_| Mutex::new(())).collect(),
            hasher: RandomState::new(),
        }
    }

    /// Locks the latches of the keys in ascending order, which prevents deadlock.
    async fn acquire(&self, keys: &BTreeSet<&Bytes>) -> Vec<MutexGuard<'_, ()>> {
        let indices: BTreeSet<usize> =
            keys.iter().map(|key| self.hasher.hash_one(key) as usize % LATCHES).collect();
        let mut guards = Vec::new();
        for index in indices {
            guards.push(self.latches[index].lock().await);
        }
        guards
    }
}

fn encode(entry: &RedisEntry) -> Bytes {
    match (&entry.value, entry.expires_ms) {
        (RedisValue::String(string), None) if !string.starts_with(MAGIC) => string.clone(),
        _ => postcard::to_extend(entry, MAGIC.to_vec())
            .expect("entries are always serializable")
            .into(),
    }
}

pub(super) fn decode(stored: &Bytes) -> RedisEntry {
    let entry = stored.strip_prefix(MAGIC).and_then(|rest| postcard::from_bytes(rest).ok());
    entry.unwrap_or_else(|| RedisEntry {
        value: RedisValue::String(stored.clone()),
        expires_ms: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::keys::CollectionType::{Hash, Set, SortedSet};

    /// These bytes are stored on disk. Changing them requires a new format version.
    #[test]
    fn stored_encoding_is_stable() {
        let check = |value, expires_ms, bytes: &'static [u8]| {
            let entry = RedisEntry { value, expires_ms };
            assert_eq!(encode(&entry), bytes);
            assert_eq!(decode(&bytes.into()), entry);
        };
        let singleton = |collection_type, value: &'static str| {
            RedisValue::Collection(collection_type, [("k".into(), value.into())].into())
        };
        check(RedisValue::String("v".into()), None, b"v");
        check(RedisValue::String("v".into()), Some(3), b"\xffresp\x01\0\x01v\x01\x06");
        check(RedisValue::String(MAGIC.into()), None, b"\xffresp\x01\0\x06\xffresp\x01\0");
        check(singleton(Hash, "v"), None, b"\xffresp\x01\x01\0\x01\x01k\x01v\0");
        check(singleton(Set, ""), None, b"\xffresp\x01\x01\x01\x01\x01k\0\0");
        check(singleton(SortedSet, "7"), None, b"\xffresp\x01\x01\x02\x01\x01k\x017\0");
    }
}
