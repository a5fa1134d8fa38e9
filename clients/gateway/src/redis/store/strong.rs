//! Commands on strong buckets, using optimistic concurrency control.
//!
//! Commands wait in the [`queue`] of their keys and run in a [`round`], which is repeated after a
//! conflict or a failure that changed nothing. A round is atomic, so a command or transaction that
//! exceeds the limits of the cluster's transactions is rejected.
//!
//! A read that finds an expired value deletes it by compare-and-set before any command sees the key
//! as missing. Expiry is thus a write like any other, and clocks decide only when it happens.
//!
//! The expiry is that of the strong key, so the nodes also delete keys that no client reads. A
//! string is stored unchanged, so other clients of the bucket can share it. Any other value is
//! stored as [`MAGIC`] followed by the [`RedisValue`] in postcard.

mod latches;
pub(crate) mod queue;
mod revisions;
mod round;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_client::{
    ChangeCondition, ErrorCode, Kind, Operation, Options, ReadReply, ReadValue, RequestError,
    Transaction,
};
use atoll_wire::limits::{TIMEOUT_MS_MAX, TRANSACTION_KEYS_MAX};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::{DatabaseHandle, LoadedKeys, layout, now_ms, rows::LoadBudget};
use crate::redis::{
    budget::MemoryReservation,
    commands::CommandCall,
    error::{CommandResult, RedisError, RedisResult},
    keys::{KeySet, KeySlot, RedisValue},
};
use queue::JobKind;

/// The prefix of encoded entries, which is not valid UTF-8. The last byte is the format version.
const MAGIC: &[u8] = b"\xffresp\x01";

/// The default time limit of a command. Several client libraries send a command again after five
/// seconds without a reply, which would apply it twice.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_millis(4500);

/// The timeout of the first attempt at a read. It doubles with each attempt.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The writes that store or remove given data, so that applying them twice has the same result.
const IDEMPOTENT_WRITES: [&str; 17] = [
    "SET",
    "SETEX",
    "PSETEX",
    "MSET",
    "DEL",
    "UNLINK",
    "EXPIRE",
    "PEXPIRE",
    "EXPIREAT",
    "PEXPIREAT",
    "PERSIST",
    "HSET",
    "HMSET",
    "HDEL",
    "SADD",
    "SREM",
    "ZREM",
];

/// The revision of each key.
pub(crate) type KeyVersions = BTreeMap<Bytes, u64>;

impl DatabaseHandle<'_> {
    /// Runs the commands atomically. Returns `None`, without any effect, if a watched key has
    /// changed.
    pub(crate) async fn transact(
        &self,
        calls: &[Arc<CommandCall>],
        watched: KeyVersions,
    ) -> RedisResult<Option<Vec<CommandResult>>> {
        self.submit(calls, JobKind::Transaction, watched).await
    }

    /// Runs the first of some pipelined commands, and returns their replies.
    pub(super) async fn run_pipelined(
        &self,
        calls: &[Arc<CommandCall>],
        kind: JobKind,
    ) -> RedisResult<Vec<CommandResult>> {
        Ok(self.submit(calls, kind, KeyVersions::new()).await?.expect("nothing is watched"))
    }

    /// Makes one attempt to run the first commands of a [combined step](crate::redis::pipeline).
    /// After an error that is not uncertain, none of them has had an effect.
    pub(crate) async fn run_combined(
        mut self,
        calls: &[Arc<CommandCall>],
    ) -> RedisResult<Vec<CommandResult>> {
        if self.kind != Kind::Strong {
            return Err(self.gateway.strong_required_error("an ordered pipeline"));
        }
        self.retry_time = Duration::ZERO;
        self.run_pipelined(calls, JobKind::Combined).await
    }

    /// Deletes keys in one transaction, whatever their values are. Returns false, without any
    /// effect, if the cluster does not support a transaction of that size.
    pub(crate) async fn delete_atomically(&self, keys: &[Bytes]) -> RedisResult<bool> {
        let client = &self.gateway.client;
        let timeout = Some(self.timeout() + Transaction::extra_time(keys.len()));
        let options = Options { timeout, ..self.options.clone() };
        let transaction = keys.iter().fold(client.transaction(), |all, key| all.delete(key));
        match transaction.commit(&options).await {
            Ok(_) => Ok(true),
            Err(RequestError::Limit(_)) => Ok(false),
            Err(error) if error.code() == Some(ErrorCode::UpgradeRequired) => Ok(false),
            Err(error) => Err(RedisError::from_write(error)),
        }
    }

    /// Reads keys at one instant by locking them briefly. Returns `None` if that fails, or if a
    /// value has expired and must be deleted first.
    async fn load_locked(&self, names: &[Bytes]) -> Option<LoadedKeys<'_>> {
        let bucket = self.options.bucket.as_deref()?;
        let addresses = Vec::from_iter(names.iter().map(|name| (bucket, name.clone())));
        let options = Options { timeout: Some(self.time_left() / 2), ..self.options.clone() };
        let reads = self.gateway.client.read_locked(&addresses, &options).await.ok()?;
        let now_ms = now_ms(&self.gateway.client);
        let mut memory = LoadBudget::new(MemoryReservation::new(self.connection));
        let mut slots = BTreeMap::new();
        for (name, read) in names.iter().zip(&reads) {
            if layout::has_expired(read, now_ms) {
                return None;
            }
            let slot = KeySlot::new(layout::entry_from_read(read), now_ms);
            memory.charge(slot.bytes() + size_of::<(KeySlot, ReadReply)>(), 0).ok()?;
            slots.insert(name.clone(), slot);
        }
        Some(LoadedKeys {
            keys: KeySet { slots, now_ms, non_strong_gateway: None },
            reads: names.iter().cloned().zip(reads).collect(),
            rows: BTreeMap::new(),
            _memory: memory,
        })
    }

    /// Reads a key and deletes its value if that has expired by `now_ms`.
    pub(super) async fn read_unexpired(&self, key: &Bytes, now_ms: i64) -> RedisResult<ReadReply> {
        let client = &self.gateway.client;
        let attempt = |options: Options| async move {
            loop {
                let mut read = client.read(key, &options).await?;
                if !layout::has_expired(&read, now_ms) {
                    return Ok(read);
                }
                let only_if = ChangeCondition::Revision(revision(&read));
                let options = Options { only_if, ..options.clone() };
                match client.change(key, &Operation::Clear, None, &options).await {
                    Ok(written) => {
                        let revision = written.receipt.revision();
                        read.value = ReadValue::Strong { revision, value: None, expires_ms: None };
                        return Ok(read);
                    }
                    Err(error) if error.code() == Some(ErrorCode::ConditionNotMet) => {}
                    Err(error) => return Err(error),
                }
            }
        };
        self.retrying(attempt).await
    }

    /// Sends a request that may be repeated. In a strong bucket, it is repeated after transient
    /// failures, with short timeouts so that a silent node does not use up the command's time.
    pub(super) async fn retrying<T, Attempt: Future<Output = Result<T, RequestError>>>(
        &self,
        attempt: impl Fn(Options) -> Attempt,
    ) -> RedisResult<T> {
        if self.kind != Kind::Strong {
            return attempt(self.options.clone()).await.map_err(RedisError::from_read);
        }
        let deadline = self.started.unwrap_or_else(Instant::now) + start_timeout(self.timeout());
        let retry_until = deadline.min(Instant::now() + self.retry_time);
        let mut timeout = FIRST_READ_TIMEOUT;
        let mut failures = 0;
        loop {
            let sent = Instant::now();
            let limit = timeout.min(deadline.saturating_duration_since(sent));
            let error =
                match attempt(Options { timeout: Some(limit), ..self.options.clone() }).await {
                    Ok(reply) => return Ok(reply),
                    Err(error) => RedisError::from_read(error),
                };
            failures += 1;
            if !error.is_transient() || Instant::now() + backoff(failures) >= retry_until {
                return Err(error);
            }
            timeout = timeout.max(2 * sent.elapsed());
            sleep(backoff(failures)).await;
        }
    }

    /// Returns the time limit of a command.
    fn timeout(&self) -> Duration {
        self.options.timeout.unwrap_or(COMMAND_TIMEOUT)
    }

    /// Returns the time limit of commands on this many keys. The default grows with a large number,
    /// unless a client that times out and sends the commands again would change their result.
    fn timeout_for(&self, calls: &[Arc<CommandCall>], keys: usize) -> Duration {
        let may_take_longer =
            |call: &Arc<CommandCall>| call.options.timeout.is_none() && is_idempotent(call);
        if !calls.iter().all(may_take_longer) {
            return self.timeout();
        }
        self.timeout() + Transaction::extra_time(keys)
    }

    /// Returns the timeout for a write, which is long enough to learn its outcome.
    fn time_left(&self) -> Duration {
        let elapsed = self.started.map_or_default(|started| started.elapsed());
        self.timeout() - elapsed.min(start_timeout(self.timeout()))
    }
}

impl LoadedKeys<'_> {
    pub(crate) fn versions(&self) -> KeyVersions {
        self.reads.iter().map(|(key, read)| (key.clone(), revision(read))).collect()
    }
}

/// Returns the part of a command's time limit in which it may start a round. The rest is reserved
/// for learning the outcome of the write.
pub(crate) fn start_timeout(timeout: Duration) -> Duration {
    timeout.min(Duration::from_millis(TIMEOUT_MS_MAX.into())) * 2 / 3
}

fn is_idempotent(call: &CommandCall) -> bool {
    match call.command.name {
        "ZADD" => !call.arguments().iter().any(|argument| argument.eq_ignore_ascii_case(b"INCR")),
        name => !call.writes() || IDEMPOTENT_WRITES.contains(&name),
    }
}

/// Returns the delay after a number of consecutive failures.
fn backoff(failures: u32) -> Duration {
    Duration::from_millis(5 << failures.min(5))
}

fn revision(read: &ReadReply) -> u64 {
    if let ReadValue::Strong { revision, .. } = read.value { revision } else { 0 }
}

pub(crate) fn check_key_count(keys: usize) -> RedisResult {
    if keys <= TRANSACTION_KEYS_MAX {
        return Ok(());
    }
    Err(RedisError::unsupported(format!(
        "at most {TRANSACTION_KEYS_MAX} keys can be watched or used in one atomic write; nothing \
         was changed. Use several smaller commands, or a pipeline without MULTI"
    )))
}

fn encode(value: &RedisValue) -> Bytes {
    match value {
        RedisValue::String(string) if !string.starts_with(MAGIC) => string.clone(),
        _ => postcard::serialize_with_flavor(value, MAGIC.to_vec())
            .expect("values are always serializable")
            .into(),
    }
}

/// Returns an empty value of the type of a stored value, without decoding the elements.
pub(super) fn without_contents(stored: &[u8]) -> Bytes {
    match stored.strip_prefix(MAGIC) {
        Some([1, collection_type, ..]) => [MAGIC, &[1, *collection_type, 0]].concat().into(),
        _ => Bytes::new(),
    }
}

pub(super) fn decode(stored: &Bytes) -> RedisValue {
    let value = stored.strip_prefix(MAGIC).and_then(|rest| postcard::from_bytes(rest).ok());
    value.unwrap_or_else(|| RedisValue::String(stored.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::keys::CollectionType::{Hash, Set, SortedSet};

    /// These bytes are stored on disk. Changing them requires a new format version.
    #[test]
    fn stored_encoding_is_stable() {
        let check = |value, bytes: &'static [u8]| {
            assert_eq!(encode(&value), bytes);
            assert_eq!(decode(&bytes.into()), value);
        };
        let singleton = |collection_type, value: &'static str| {
            RedisValue::Collection(collection_type, [("k".into(), value.into())].into())
        };
        check(RedisValue::String("v".into()), b"v");
        check(RedisValue::String(MAGIC.into()), b"\xffresp\x01\0\x06\xffresp\x01");
        check(singleton(Hash, "v"), b"\xffresp\x01\x01\0\x01\x01k\x01v");
        check(singleton(Set, ""), b"\xffresp\x01\x01\x01\x01\x01k\0");
        check(singleton(SortedSet, "7"), b"\xffresp\x01\x01\x02\x01\x01k\x017");
        let emptied = decode(&without_contents(&encode(&singleton(Set, ""))));
        assert_eq!(emptied, RedisValue::Collection(Set, [].into()));
    }
}
