//! Distributed locks. A lock is a strong key whose value contains the holder and the lease duration
//! (TTL).
//!
//! **Locks do not depend on any node's clock.** A client that wants a held lock watches it. If the
//! key does not change for one TTL, measured by that client from when it first saw this revision,
//! the client takes the lock with a write that is conditional on the revision. Only one of several
//! contenders succeeds.
//!
//! A paused holder may therefore wrongly assume that it still holds the lock. Safety comes from the
//! **fencing token**, which is derived from the revision at which the lock was acquired and its
//! [`LockNumber`], and increases with each holder. Every operation under the lock carries the
//! token, and a resource that has seen a higher token rejects the operation. (See Lamport's
//! tickets, and Kleppmann, "How to do distributed locking", 2016.)

use std::time::Duration;

use atoll_antientropy::Operation;
use atoll_paxos::LockNumber;
use atoll_wire::bucket::DEFAULT_BUCKET;
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    ChangeCondition, Client, ErrorCode, Options, ReadReply, ReadValue, RequestError, WriteEffect,
};

/// The delay after an attempt that failed because the owners could not reach consensus.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The holder of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockHolder {
    /// The name that the holder chose.
    pub name: String,
    /// The holder's fencing token, which is greater than that of every previous holder.
    pub token: u64,
    /// The lease duration, counted from the last renewal.
    pub ttl: Duration,
    /// A random ID for this acquisition of the lock.
    id: u64,
}

/// A held lock. The holder must call [`Lock::renew`] periodically and [`Lock::release`] when done.
/// If it is dropped without being released, the lock expires after its TTL.
pub struct Lock<'a> {
    client: &'a Client,
    key: Bytes,
    options: Options,
    number: LockNumber,
    holder: LockHolder,
    revision: u64,
    /// The time at which the last acknowledged renewal was sent.
    confirmed_at: Instant,
    /// The time at which the first later, unacknowledged renewal was sent.
    first_unconfirmed_at: Option<Instant>,
}

/// A lock that another client holds, as last observed.
struct ObservedLock {
    revision: u64,
    holder: LockHolder,
    /// The time at which the lock expires unless it is renewed.
    expires_at: Instant,
    /// True if the lock has changed since this client started waiting, which shows that its holder
    /// is alive.
    was_renewed: bool,
}

/// An error from a lock operation.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another client holds the lock.
    #[error("the lock is held by {}, with fencing token {}", .0.name, .0.token)]
    Held(LockHolder),
    /// The key's value is not a lock.
    #[error("the key's value at revision {revision} is not a lock")]
    NotALock {
        /// The revision of the value.
        revision: u64,
    },
    /// A request to the key's owners failed.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl Client {
    /// Acquires a lock, which is a key in a strong bucket. If another client holds it, waits until
    /// `deadline`, but at least until the holder either renews the lock or lets its TTL expire.
    ///
    /// ```no_run
    /// # async fn example(client: atoll_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// use atoll_client::Options;
    /// use tokio::time::Instant;
    ///
    /// let options = Options { bucket: Some("locks".into()), ..Options::default() };
    /// let deadline = Instant::now() + Duration::from_secs(60);
    /// let ttl = Duration::from_secs(15);
    /// let lock = client.lock(b"nightly", "host 7", ttl, deadline, &options).await?;
    /// println!("work with token {}, and renew it every 5 s", lock.token());
    /// lock.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`LockError`]. If a reply is lost, the client retries until it knows the outcome.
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
            number: lock_number(key, options),
            holder: LockHolder { name: name.to_owned(), token: 0, ttl, id: rand::random() },
            revision: 0,
            confirmed_at: Instant::now(),
            first_unconfirmed_at: None,
        };
        let mut observed: Option<ObservedLock> = None;
        loop {
            let state = match &observed {
                None => Some(watch.next().await),
                Some(ObservedLock { expires_at, was_renewed, .. }) => {
                    let until = if *was_renewed { deadline.min(*expires_at) } else { *expires_at };
                    timeout_at(until, watch.next()).await.ok()
                }
            };
            let is_late = Instant::now() >= deadline;
            let free_revision = match (state, observed.take()) {
                (Some(Ok(reply)), previous) => match LockHolder::from_reply(&reply, lock.number)? {
                    (revision, None) => revision,
                    // Our own attempt succeeded, but its reply was lost.
                    (revision, Some(holder)) if holder.id == lock.holder.id => {
                        lock.confirm_at(revision);
                        return lock.into_acquired();
                    }
                    (_, Some(holder)) if previous.is_some() && is_late => {
                        return Err(LockError::Held(holder));
                    }
                    (revision, Some(holder)) => {
                        let expires_at = Instant::now() + holder.ttl;
                        observed = Some(ObservedLock {
                            revision,
                            holder,
                            expires_at,
                            was_renewed: previous.is_some(),
                        });
                        continue;
                    }
                },
                (Some(Err(error)), _) if is_late || is_permanent(&error) => {
                    return Err(lock.abandon(error).await);
                }
                (Some(Err(_)), previous) => {
                    observed = previous;
                    continue; // Keep watching.
                }
                (None, Some(previous)) if Instant::now() >= previous.expires_at => {
                    previous.revision
                }
                (None, Some(ObservedLock { holder, .. })) => return Err(LockError::Held(holder)),
                (None, None) => continue,
            };
            match lock.put(free_revision).await {
                Ok(true) => return lock.into_acquired(),
                Ok(false) => {} // Another client acquired it first.
                Err(error) if is_late || is_permanent(&error) => {
                    return Err(lock.abandon(error).await);
                }
                Err(_) => sleep(RETRY_DELAY).await,
            }
            watch = self.watch(key, None, options);
        }
    }

    /// Forcibly releases a lock and returns its holder, or `None` if the lock was free.
    ///
    /// # Errors
    /// See [`LockError`]. Returns [`LockError::Held`] if another client acquired the lock in the
    /// meantime.
    pub async fn break_lock(
        &self,
        key: &[u8],
        options: &Options,
    ) -> Result<Option<LockHolder>, LockError> {
        let mut target_id = None;
        loop {
            let (revision, holder) =
                LockHolder::from_reply(&self.read(key, options).await?, lock_number(key, options))?;
            let Some(holder) = holder else { return Ok(None) };
            if *target_id.get_or_insert(holder.id) != holder.id {
                return Err(LockError::Held(holder));
            }
            match self.clear(key, revision, options).await {
                Ok(()) => return Ok(Some(holder)),
                Err(error) if is_revision_mismatch(&error) => {} // The lock was renewed.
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
        let options = Options { only_if: ChangeCondition::Revision(revision), ..options.clone() };
        self.change(key, &Operation::Clear, None, &options).await.map(drop)
    }

    /// Returns the holder of a lock, or `None` if the lock is free.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn lock_holder(
        &self,
        key: &[u8],
        options: &Options,
    ) -> Result<Option<LockHolder>, LockError> {
        Ok(LockHolder::from_reply(&self.read(key, options).await?, lock_number(key, options))?.1)
    }
}

impl Lock<'_> {
    /// Returns the fencing token, which must accompany every operation performed under the lock.
    pub fn token(&self) -> u64 {
        self.holder.token
    }

    /// Returns the time, on the local clock, before which no other client will take over the lock.
    pub fn holds_until(&self) -> Instant {
        self.confirmed_at + self.holder.ttl
    }

    /// Renews the lease. Returns false if another client has taken the lock.
    ///
    /// # Errors
    /// The renewal may or may not have been applied. It is safe to retry.
    pub async fn renew(&mut self) -> Result<bool, RequestError> {
        self.put(self.revision).await
    }

    /// Releases the lock. Returns false if another client had already taken it.
    ///
    /// # Errors
    /// The lock may still be held, in which case it expires after its TTL.
    pub async fn release(mut self) -> Result<bool, RequestError> {
        loop {
            match self.client.clear(&self.key, self.revision, &self.options).await {
                Ok(()) => return Ok(true),
                Err(error) if is_revision_mismatch(&error) => {}
                Err(error) => return Err(error),
            }
            // An abandoned renewal may have been applied.
            match LockHolder::from_reply(
                &self.client.read(&self.key, &self.options).await?,
                self.number,
            ) {
                Ok((revision, Some(holder)))
                    if holder.id == self.holder.id && revision != self.revision =>
                {
                    self.revision = revision;
                }
                Ok(_) | Err(_) => return Ok(false),
            }
        }
    }

    /// Writes this holder if the key is at `revision`. Returns true if this client holds the lock
    /// afterwards.
    async fn put(&mut self, revision: u64) -> Result<bool, RequestError> {
        let sent = Instant::now();
        self.first_unconfirmed_at.get_or_insert(sent);
        let value = self.holder.encode();
        let put = self.client.compare_and_set(&self.key, revision, value, &self.options).await;
        let error = match put {
            Ok(stored) => {
                self.revision = stored.receipt.consensus.map_or(0, |consensus| consensus.revision);
                (self.confirmed_at, self.first_unconfirmed_at) = (sent, None);
                return Ok(true);
            }
            Err(error) => error,
        };
        if error.effect() == WriteEffect::NotApplied && !is_revision_mismatch(&error) {
            return Err(error);
        }
        // The reply to this or an earlier write may have been lost. Read the key to find the
        // current holder and revision.
        let reply = self.client.read(&self.key, &self.options).await?;
        match LockHolder::from_reply(&reply, self.number) {
            Ok((current_revision, Some(holder))) if holder.id == self.holder.id => {
                if current_revision == revision {
                    return Err(error); // No write was applied.
                }
                self.confirm_at(current_revision);
                Ok(true)
            }
            Ok(_) | Err(_) => Ok(false),
        }
    }

    /// Records that an unacknowledged write was applied at `revision`. Conservatively assumes that
    /// it was the earliest one.
    fn confirm_at(&mut self, revision: u64) {
        self.revision = revision;
        self.confirmed_at = self.first_unconfirmed_at.take().unwrap_or(self.confirmed_at);
    }

    /// Completes the acquisition by computing the fencing token.
    fn into_acquired(mut self) -> Result<Self, LockError> {
        let Some(token) = self.number.token(self.revision) else {
            let reason = "the revision of the lock is too large for a 64-bit fencing token";
            return Err(RequestError::Limit(reason.into()).into());
        };
        self.holder.token = token;
        Ok(self)
    }

    /// Gives up the acquisition, releasing the lock if an unacknowledged write may have acquired
    /// it.
    async fn abandon(self, error: RequestError) -> LockError {
        if self.first_unconfirmed_at.is_some() {
            drop(self.release().await);
        }
        error.into()
    }
}

impl LockHolder {
    /// Encodes the holder as the key's value: `lock TOKEN TTL_MS ID NAME`. The first value has
    /// token 0, because the token is derived from that value's revision.
    fn encode(&self) -> String {
        format!("lock {} {} {:016x} {}", self.token, self.ttl.as_millis(), self.id, self.name)
    }

    /// Returns the revision of a lock and its holder.
    fn from_reply(
        reply: &ReadReply,
        number: LockNumber,
    ) -> Result<(u64, Option<LockHolder>), LockError> {
        let ReadValue::Strong { revision, value } = &reply.value else {
            return Err(LockError::NotALock { revision: 0 });
        };
        let revision = *revision;
        let Some(value) = value else { return Ok((revision, None)) };
        let holder = std::str::from_utf8(value)
            .ok()
            .and_then(|text| LockHolder::decode(text, number.token(revision)?));
        match holder {
            Some(holder) => Ok((revision, Some(holder))),
            None => Err(LockError::NotALock { revision }),
        }
    }

    fn decode(text: &str, first_token: u64) -> Option<LockHolder> {
        let mut fields = text.strip_prefix("lock ")?.splitn(4, ' ');
        let token = fields.next()?.parse().ok()?;
        let ttl = Duration::from_millis(fields.next()?.parse().ok()?);
        let id = u64::from_str_radix(fields.next()?, 16).ok()?;
        let token = if token == 0 { first_token } else { token };
        Some(LockHolder { name: fields.next()?.to_owned(), token, ttl, id })
    }
}

/// Returns the number of a lock, which is the same whether its bucket is given as `name` or as
/// `name@id`.
fn lock_number(key: &[u8], options: &Options) -> LockNumber {
    let bucket = options.bucket.as_deref().unwrap_or(DEFAULT_BUCKET);
    LockNumber::for_key(bucket.split_once('@').map_or(bucket, |(name, _)| name), key)
}

fn is_revision_mismatch(error: &RequestError) -> bool {
    error.revision().is_some()
}

/// Returns true if a retry cannot succeed.
fn is_permanent(error: &RequestError) -> bool {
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

    /// The name may contain spaces. The first value gets the token derived from its own revision.
    #[test]
    fn holder_round_trips_through_encoding() {
        let ttl = Duration::from_secs(15);
        let holder = LockHolder { name: "ann at host 7".into(), token: 0, ttl, id: 0xab };
        let first = LockHolder::decode(&holder.encode(), 12).unwrap();
        assert_eq!(first, LockHolder { token: 12, ..holder });
        assert_eq!(LockHolder::decode(&first.encode(), 17), Some(first));
        assert_eq!(LockHolder::decode("12 15000", 17), None);
    }
}
