//! Commands on strong buckets, by optimistic concurrency control.
//!
//! The keys are read, the commands run in memory, and the new values are committed on the condition that every key is still at
//! the revision that was read. Otherwise it all begins again. A single command is a transaction of one.
//!
//! A string without an expiry is stored as it is, so other clients of the bucket share it. Everything else is [`MAGIC`] and the
//! [`Entry`] in postcard.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher as _, RandomState},
    time::Duration,
};

use atoll_client::{Condition, ErrorCode, Operation, Options, ReadReply, RequestError};
use atoll_wire::limits::TRANSACTION_KEYS_MAX;
use bytes::Bytes;
use tokio::{
    sync::{Mutex, MutexGuard},
    time::{Instant, sleep, timeout_at},
};

use super::{Loaded, Store};
use crate::redis::{
    budget::HOLDER_BYTES_MAX,
    commands::Call,
    error::{Error, Result},
    keys::{Entry, Value},
    reply::Reply,
};

/// No UTF-8 text begins so. The last byte is the number of the format.
const MAGIC: &[u8] = b"\xffresp\x01";

/// How long a transaction waits for latches and retries after conflicts.
const CONTENTION_LIMIT: Duration = Duration::from_secs(10);

/// The longest pause after a conflict.
const BACKOFF_MAX: Duration = Duration::from_millis(10);

/// Enough that unrelated keys seldom share one.
const LATCHES: usize = 4096;

const CONTENDED: Error =
    Error::new("TRYAGAIN others keep changing these keys; nothing was changed");

/// Per key its revision, and whether it exists: expiry ends a key without a new revision.
pub(crate) type Versions = BTreeMap<Bytes, (u64, bool)>;

impl Store<'_> {
    /// Runs the commands as one. None if a watched key has changed; then nothing was done.
    pub(crate) async fn transact(
        &self,
        calls: &[Call],
        watched: &Versions,
    ) -> Result<Option<Vec<Result<Reply>>>> {
        let names: BTreeSet<&Bytes> =
            calls.iter().flat_map(Call::keys).chain(watched.keys()).collect();
        check_key_count(names.len())?;
        let deadline = Instant::now() + CONTENTION_LIMIT;
        let _latches = if names.len() > 1 || calls.iter().any(Call::writes) {
            timeout_at(deadline, self.door.latches.take(&names)).await.map_err(|_| CONTENDED)?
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
                bytes += reply.as_ref().map_or(0, Reply::bytes);
                if bytes > HOLDER_BYTES_MAX / 2 {
                    return Err(Error::too_much()); // before the commit, and with room for other replies
                }
                replies.push(reply);
                tokio::task::consume_budget().await; // a long transaction lets other connections run
            }
            if self.commit(&loaded, &versions).await? {
                return Ok(Some(replies));
            }
            sleep(BACKOFF_MAX.mul_f64(rand::random())).await;
        }
        Err(CONTENDED)
    }

    /// False if a key has changed since it was read.
    async fn commit(&self, loaded: &Loaded<'_>, versions: &Versions) -> Result<bool> {
        let changes = loaded.changes();
        let unchanged = |key: &Bytes| Condition::Revision(versions[key].0);
        let outcome = match (changes.first_key_value(), versions.len()) {
            (None, 0 | 1) => return Ok(true),
            // two equal reads show what all keys held at one moment between them
            (None, _) => {
                return Ok(self.load(versions.keys().collect()).await?.versions() == *versions);
            }
            (Some((key, operation)), 1) => {
                let options = Options { only_if: unchanged(key), ..self.options.clone() };
                let written = self.door.client.change(key, operation, None, &options).await;
                written
                    .map(|written| self.history.lock().note_write(self.sequence, &written.receipt))
            }
            (Some((first, _)), _) => {
                let mut transaction = self.door.client.transaction();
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
                    .map(|_| self.history.lock().note_copies(majority))
            }
        };
        match outcome {
            Ok(()) => Ok(true),
            Err(RequestError::Failed(failure)) if failure.code == ErrorCode::ConditionNotMet => {
                Ok(false)
            }
            Err(error) => Err(Error::of_write(error)),
        }
    }
}

impl Loaded<'_> {
    pub(crate) fn versions(&self) -> Versions {
        let version = |(key, read): (&Bytes, &ReadReply)| {
            let revision = read.receipt.agreed.as_ref().map_or(0, |agreed| agreed.revision);
            (key.clone(), (revision, self.keys.at(key).exists()))
        };
        self.reads.iter().map(version).collect()
    }

    fn changes(&self) -> BTreeMap<&Bytes, Operation> {
        let edited = self.keys.slots.iter().filter(|(_, slot)| slot.edit.is_some());
        let changes = edited.filter_map(|(key, slot)| match &slot.entry {
            Some(entry) => Some((key, Operation::Put { value: encode(entry), expires_ms: None })),
            None if self.reads[key].reading.is_nothing() => None,
            None => Some((key, Operation::Clear)),
        });
        changes.collect()
    }
}

pub(crate) fn check_key_count(keys: usize) -> Result<()> {
    if keys <= TRANSACTION_KEYS_MAX {
        return Ok(());
    }
    Err(Error::refused(format!(
        "in a strong bucket a command or transaction has at most {TRANSACTION_KEYS_MAX} keys"
    )))
}

/// Lets the writers of one key in this door take turns. Correctness does not need it; without it all but one of them would
/// fail each round.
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

    /// In ascending order, which rules out deadlock.
    async fn take(&self, keys: &BTreeSet<&Bytes>) -> Vec<MutexGuard<'_, ()>> {
        let indices: BTreeSet<usize> =
            keys.iter().map(|key| self.hasher.hash_one(key) as usize % LATCHES).collect();
        let mut held = Vec::new();
        for index in indices {
            held.push(self.latches[index].lock().await);
        }
        held
    }
}

fn encode(entry: &Entry) -> Bytes {
    match (&entry.value, entry.expires_ms) {
        (Value::String(string), None) if !string.starts_with(MAGIC) => string.clone(),
        _ => postcard::to_extend(entry, MAGIC.to_vec()).expect("plain data").into(),
    }
}

pub(super) fn decode(stored: &Bytes) -> Entry {
    let entry = stored.strip_prefix(MAGIC).and_then(|rest| postcard::from_bytes(rest).ok());
    entry.unwrap_or_else(|| Entry { value: Value::String(stored.clone()), expires_ms: None })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::keys::Collection::{Hash, Set, SortedSet};

    /// These bytes lie on disks. If they change, the format needs a new number.
    #[test]
    fn stored_bytes_stay_as_they_are() {
        let check = |value, expires_ms, bytes: &'static [u8]| {
            let entry = Entry { value, expires_ms };
            assert_eq!(encode(&entry), bytes);
            assert_eq!(decode(&bytes.into()), entry);
        };
        let one =
            |of, value: &'static str| Value::Collection(of, [("k".into(), value.into())].into());
        check(Value::String("v".into()), None, b"v");
        check(Value::String("v".into()), Some(3), b"\xffresp\x01\0\x01v\x01\x06");
        check(Value::String(MAGIC.into()), None, b"\xffresp\x01\0\x06\xffresp\x01\0");
        check(one(Hash, "v"), None, b"\xffresp\x01\x01\0\x01\x01k\x01v\0");
        check(one(Set, ""), None, b"\xffresp\x01\x01\x01\x01\x01k\0\0");
        check(one(SortedSet, "7"), None, b"\xffresp\x01\x01\x02\x01\x01k\x017\0");
    }
}
