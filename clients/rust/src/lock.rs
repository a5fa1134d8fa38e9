//! Locks: a strong key whose value says who holds it, and for how long without a word of life.
//!
//! **No clock of a node decides anything.** Whoever wants a lock that is held watches it. If it stays as it is for its time to live, counted by the
//! watcher from when it first saw it so, the watcher takes it, on condition of the revision that it saw: of several one succeeds.
//!
//! So a holder that was paused may believe too long that it still holds the lock. What protects is the **token**, made of the revision at which the lock was taken
//! and its [`LockNumber`]. It rises with each holder. Whatever is done under the lock names it, and whoever has seen a greater one refuses.
//! (Lamport's tickets; Kleppmann, "How to do distributed locking", 2016, calls it fencing.)

use std::time::Duration;

use atoll_antientropy::Operation;
use atoll_paxos::LockNumber;
use atoll_wire::bucket::DEFAULT_BUCKET;
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{Client, Condition, Effect, ErrorCode, Options, ReadReply, Reading, RequestError};

/// The pause after an attempt that came to nothing because the owners could not agree.
const PAUSE: Duration = Duration::from_millis(100);

/// Who holds a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// What it calls itself.
    pub name: String,
    /// Its fencing token: greater than that of any holder before.
    pub token: u64,
    /// It holds the lock for as long after its last word of life.
    pub ttl: Duration,
    /// Drawn at random for each time that a lock is taken.
    id: u64,
}

/// A lock that is held. It is renewed by its holder, and given back by [`Lock::release`]; dropped without that it runs out.
pub struct Lock<'a> {
    client: &'a Client,
    key: Bytes,
    options: Options,
    number: LockNumber,
    holder: Holder,
    revision: u64,
    /// When the last word of life was sent that is known to have been heard.
    confirmed: Instant,
    /// When the first one after it was sent of which that is not known.
    unconfirmed: Option<Instant>,
}

/// The lock as somebody else has it.
struct Seen {
    revision: u64,
    holder: Holder,
    /// When it is free, if it stays as it is.
    runs_out: Instant,
    /// Whether its holder has given a word of life since we came.
    lives: bool,
}

/// Why there is no lock.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Somebody else has it.
    #[error("the lock is held by {}, with token {}", .0.name, .0.token)]
    Held(Holder),
    /// The key has a value that no lock has.
    #[error("the key holds something else than a lock, at revision {revision}")]
    NoLock {
        /// What is there.
        revision: u64,
    },
    /// The owners of the key cannot be asked.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl Client {
    /// Takes a lock: a key of a strong bucket. While somebody else holds it, waits until `deadline`, and in any case until it is clear whether the
    /// holder lives: it gives a word of life within its time to live, or the lock is free.
    ///
    /// ```no_run
    /// # async fn example(client: atoll_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// use atoll_client::Options;
    /// use tokio::time::Instant;
    ///
    /// let options = Options { bucket: Some("locks".into()), ..Options::default() };
    /// let soon = Instant::now() + Duration::from_secs(60);
    /// let lock = client.lock(b"nightly", "host 7", Duration::from_secs(15), soon, &options).await?;
    /// println!("work with token {}, and renew it every 5 s", lock.token());
    /// lock.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`LockError`]. What cannot be known, because an answer was lost, is asked until it is.
    pub async fn lock(
        &self,
        key: &[u8],
        name: &str,
        ttl: Duration,
        deadline: Instant,
        options: &Options,
    ) -> Result<Lock<'_>, LockError> {
        let mut watch = self.watch(key, None, options);
        let mut lock = Lock {
            client: self,
            key: Bytes::copy_from_slice(key),
            options: options.clone(),
            number: number(key, options),
            holder: Holder { name: name.to_owned(), token: 0, ttl, id: rand::random() },
            revision: 0,
            confirmed: Instant::now(),
            unconfirmed: None,
        };
        let mut seen: Option<Seen> = None;
        loop {
            let state = match &seen {
                None => Some(watch.next().await),
                Some(Seen { runs_out, lives, .. }) => {
                    let until = if *lives { deadline.min(*runs_out) } else { *runs_out };
                    timeout_at(until, watch.next()).await.ok()
                }
            };
            let is_late = Instant::now() >= deadline;
            let free = match (state, seen.take()) {
                (Some(Ok(found)), before) => match Holder::of(&found, lock.number)? {
                    (revision, None) => revision,
                    // the answer to our own attempt was lost
                    (revision, Some(holder)) if holder.id == lock.holder.id => {
                        lock.heard_at(revision);
                        return lock.taken();
                    }
                    (_, Some(holder)) if before.is_some() && is_late => {
                        return Err(LockError::Held(holder));
                    }
                    (revision, Some(holder)) => {
                        let runs_out = Instant::now() + holder.ttl;
                        seen = Some(Seen { revision, holder, runs_out, lives: before.is_some() });
                        continue;
                    }
                },
                (Some(Err(error)), _) if is_late || is_final(&error) => {
                    return Err(lock.given_up(error).await);
                }
                (Some(Err(_)), before) => {
                    seen = before;
                    continue; // the watch goes on
                }
                (None, Some(before)) if Instant::now() >= before.runs_out => before.revision,
                (None, Some(Seen { holder, .. })) => return Err(LockError::Held(holder)),
                (None, None) => continue,
            };
            match lock.put(free).await {
                Ok(true) => return lock.taken(),
                Ok(false) => {} // somebody was faster
                Err(error) if is_late || is_final(&error) => {
                    return Err(lock.given_up(error).await);
                }
                Err(_) => sleep(PAUSE).await,
            }
            watch = self.watch(key, None, options);
        }
    }

    /// Takes a lock away from its holder, whoever that is, and gives it; nobody, if the lock is free.
    ///
    /// # Errors
    /// See [`LockError`]; held, if somebody else has taken it meanwhile.
    pub async fn break_lock(
        &self,
        key: &[u8],
        options: &Options,
    ) -> Result<Option<Holder>, LockError> {
        let mut meant = None;
        loop {
            let (revision, holder) =
                Holder::of(&self.read(key, options).await?, number(key, options))?;
            let Some(holder) = holder else { return Ok(None) };
            if *meant.get_or_insert(holder.id) != holder.id {
                return Err(LockError::Held(holder));
            }
            match self.clear(key, revision, options).await {
                Ok(()) => return Ok(Some(holder)),
                Err(error) if is_other_revision(&error) => {} // it was renewed
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn clear(
        &self,
        key: &[u8],
        revision: u64,
        options: &Options,
    ) -> Result<(), RequestError> {
        let options = Options { only_if: Condition::Revision(revision), ..options.clone() };
        self.change(key, &Operation::Clear, None, &options).await.map(drop)
    }

    /// Who holds a lock; nobody, if it is free.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn lock_holder(
        &self,
        key: &[u8],
        options: &Options,
    ) -> Result<Option<Holder>, LockError> {
        Ok(Holder::of(&self.read(key, options).await?, number(key, options))?.1)
    }
}

impl Lock<'_> {
    /// What goes with everything that is done under the lock.
    pub fn token(&self) -> u64 {
        self.holder.token
    }

    /// Until when nobody else takes the lock, by our own clock.
    pub fn holds_until(&self) -> Instant {
        self.confirmed + self.holder.ttl
    }

    /// Gives a word of life. `false`: somebody else has taken the lock.
    ///
    /// # Errors
    /// It is not known whether it was heard; it can be repeated.
    pub async fn renew(&mut self) -> Result<bool, RequestError> {
        self.put(self.revision).await
    }

    /// Gives the lock back. `false`: somebody else had taken it.
    ///
    /// # Errors
    /// It may still be held, and runs out then.
    pub async fn release(mut self) -> Result<bool, RequestError> {
        loop {
            match self.client.clear(&self.key, self.revision, &self.options).await {
                Ok(()) => return Ok(true),
                Err(error) if is_other_revision(&error) => {}
                Err(error) => return Err(error),
            }
            // a word of life that nobody waited for may have been heard
            match Holder::of(&self.client.read(&self.key, &self.options).await?, self.number) {
                Ok((revision, Some(holder)))
                    if holder.id == self.holder.id && revision != self.revision =>
                {
                    self.revision = revision;
                }
                Ok(_) | Err(_) => return Ok(false),
            }
        }
    }

    /// Writes our name in place of a revision. Whether the lock is ours then.
    async fn put(&mut self, revision: u64) -> Result<bool, RequestError> {
        let sent = Instant::now();
        self.unconfirmed.get_or_insert(sent);
        let value = self.holder.encode();
        let put = self.client.compare_and_set(&self.key, revision, value, &self.options).await;
        let error = match put {
            Ok(stored) => {
                self.revision = stored.receipt.agreed.map_or(0, |agreed| agreed.revision);
                (self.confirmed, self.unconfirmed) = (sent, None);
                return Ok(true);
            }
            Err(error) => error,
        };
        if error.effect() == Effect::NotApplied && !is_other_revision(&error) {
            return Err(error);
        }
        // the answer that it was done may have been lost, now or earlier: the key says whose name is there, and since when
        let found = self.client.read(&self.key, &self.options).await?;
        match Holder::of(&found, self.number) {
            Ok((now, Some(holder))) if holder.id == self.holder.id => {
                if now == revision {
                    return Err(error); // nothing was heard
                }
                self.heard_at(now);
                Ok(true)
            }
            Ok(_) | Err(_) => Ok(false),
        }
    }

    /// Our name is there under another revision: one of those that we know nothing of was heard, the first of them if we are unlucky.
    fn heard_at(&mut self, revision: u64) {
        self.revision = revision;
        self.confirmed = self.unconfirmed.take().unwrap_or(self.confirmed);
    }

    /// The lock is ours from now on.
    fn taken(mut self) -> Result<Self, LockError> {
        let Some(token) = self.number.token(self.revision) else {
            let why = "the revision of the lock is too large for a 64-bit fencing token";
            return Err(RequestError::Limit(why.into()).into());
        };
        self.holder.token = token;
        Ok(self)
    }

    /// Leaves nothing behind, if anything was tried.
    async fn given_up(self, error: RequestError) -> LockError {
        if self.unconfirmed.is_some() {
            drop(self.release().await);
        }
        error.into()
    }
}

impl Holder {
    /// As the value of the key: `lock TOKEN TTL_MS ID NAME`. The first value has no token yet: it follows from the value's revision.
    fn encode(&self) -> String {
        format!("lock {} {} {:016x} {}", self.token, self.ttl.as_millis(), self.id, self.name)
    }

    /// What a read says of a lock: its revision, and who holds it.
    fn of(found: &ReadReply, number: LockNumber) -> Result<(u64, Option<Holder>), LockError> {
        let Reading::Strong { revision, value } = &found.reading else {
            return Err(LockError::NoLock { revision: 0 });
        };
        let revision = *revision;
        let Some(value) = value else { return Ok((revision, None)) };
        let holder = std::str::from_utf8(value)
            .ok()
            .and_then(|text| Holder::decode(text, number.token(revision)?));
        match holder {
            Some(holder) => Ok((revision, Some(holder))),
            None => Err(LockError::NoLock { revision }),
        }
    }

    fn decode(text: &str, first_token: u64) -> Option<Holder> {
        let mut words = text.strip_prefix("lock ")?.splitn(4, ' ');
        let token = words.next()?.parse().ok()?;
        let ttl = Duration::from_millis(words.next()?.parse().ok()?);
        let id = u64::from_str_radix(words.next()?, 16).ok()?;
        let token = if token == 0 { first_token } else { token };
        Some(Holder { name: words.next()?.to_owned(), token, ttl, id })
    }
}

/// The number of a lock, whether its bucket is given as `name` or as `name@id`.
fn number(key: &[u8], options: &Options) -> LockNumber {
    let bucket = options.bucket.as_deref().unwrap_or(DEFAULT_BUCKET);
    LockNumber::of(bucket.split_once('@').map_or(bucket, |(name, _)| name), key)
}

fn is_other_revision(error: &RequestError) -> bool {
    error.revision().is_some()
}

/// Whether asking again would be of no use.
fn is_final(error: &RequestError) -> bool {
    match error {
        RequestError::Bucket(_) | RequestError::Limit(_) | RequestError::Quorum(_) => true,
        _ if error.is_access_denied() => true,
        RequestError::Failed(failure) => matches!(
            failure.code,
            ErrorCode::WrongKind | ErrorCode::KeyLength | ErrorCode::BucketDropped
        ),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A holder comes back as it was written, whatever it calls itself; its first value has the token of its own revision.
    #[test]
    fn a_holder_comes_back() {
        let ttl = Duration::from_secs(15);
        let holder = Holder { name: "ann at host 7".into(), token: 0, ttl, id: 0xab };
        let first = Holder::decode(&holder.encode(), 12).unwrap();
        assert_eq!(first, Holder { token: 12, ..holder });
        assert_eq!(Holder::decode(&first.encode(), 17), Some(first));
        assert_eq!(Holder::decode("12 15000", 17), None);
    }
}
