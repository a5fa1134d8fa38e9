//! Distributed locks. A lock is a strong key whose value is the lease of its holder.
//!
//! A lease expires if it is not renewed for its TTL, as measured by the monotonic clock of a node
//! (`lease.rs`). The next client then takes the lock with a write that is conditional on the key's
//! revision, so only one of several contenders succeeds. Waiting clients take turns (`acquire.rs`)
//! in the order of a queue that is stored in a second key (`queue.rs`).
//!
//! A paused holder may wrongly assume that it still holds the lock. Safety comes from the
//! **fencing token**, which is derived from the revision at which the lock was acquired and its
//! [`LockNumber`], and increases with each holder. Every operation under the lock carries the
//! token, and a resource that has seen a higher token rejects the operation. (See Lamport's
//! tickets, and Kleppmann, "How to do distributed locking", 2016.)

mod acquire;
mod lease;
mod queue;

use std::{future::pending, ops::RangeInclusive, time::Duration};

use atoll_antientropy::Operation;
use atoll_paxos::LockNumber;
use atoll_wire::bucket::DEFAULT_BUCKET;
use bytes::Bytes;
use futures_util::future::try_join;
use lease::{LockLease, Uptimes};
pub use queue::lock_queue_key;
use tokio::time::Instant;

use crate::{ChangeCondition, Client, NodeId, Options, ReadValue, RequestError, Row, Ttl};

/// The holder of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockHolder {
    /// The name that the holder chose.
    pub name: String,
    /// The holder's fencing token, which is greater than that of every previous holder.
    pub token: u64,
    /// The lease duration, counted from the last renewal.
    pub ttl: Duration,
}

/// The state of a lock; see [`Client::lock_status`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockStatus {
    /// The holder, or `None` if the lock is free or its lease has expired.
    pub holder: Option<LockHolder>,
    /// The time until the lease expires unless it is renewed; zero if there is no holder.
    pub remaining: Duration,
    /// The names of the waiting clients, in the order in which they will be served.
    pub waiters: Vec<String>,
}

/// The parameters of [`Client::acquire_lock`].
#[derive(Clone, Debug)]
pub struct LockRequest {
    /// The name shown to other clients: at most 128 bytes, without control characters.
    pub name: String,
    /// The lease duration.
    pub ttl: Duration,
    /// The time at which to stop waiting. If it has passed, the client makes one attempt.
    pub deadline: Instant,
    /// An ID that is unique to this acquisition. A request that repeats it takes over the lock or
    /// the place in the queue of the earlier request. Default: a random ID.
    pub id: Option<u128>,
    /// If true, the place in the queue is kept for at least five seconds after the deadline, for
    /// another request with the same `id`.
    pub keep_place: bool,
}

impl LockRequest {
    /// The TTLs that the command line and the gateway accept. With a shorter one, a slow disk could
    /// cause locks to be lost.
    pub const TTL_RANGE: RangeInclusive<Duration> =
        Duration::from_secs(1)..=Duration::from_secs(24 * 60 * 60);

    /// Creates a request with a random ID that leaves the queue at `deadline`.
    pub fn new(name: impl Into<String>, ttl: Duration, deadline: Instant) -> LockRequest {
        LockRequest { name: name.into(), ttl, deadline, id: None, keep_place: false }
    }
}

/// A held lock. The holder must call [`Lock::renew`] periodically and [`Lock::release`] when done.
/// If it is dropped without being released, the lock expires after its TTL.
pub struct Lock<'a> {
    key: LockKey<'a>,
    holder: LockHolder,
    /// A time no later than the start of the current lease.
    renewed_at: Instant,
}

/// An error from a lock operation.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another client holds the lock.
    #[error("the lock is held by {}, with fencing token {}", .0.name, .0.token)]
    Held(LockHolder),
    /// The lock is free, but it is the turn of the waiting client with this name.
    #[error("the lock is reserved for {0}, which started waiting earlier")]
    Reserved(String),
    /// The caller cancelled the acquisition.
    #[error("the wait for the lock was cancelled")]
    Cancelled,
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
    /// Acquires a lock, which is a key in a strong bucket. If another client holds it or is waiting
    /// for it, waits in a first-in, first-out queue until `deadline`.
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
    /// See [`LockError`]. Temporary failures are retried until the deadline.
    pub async fn lock(
        &self,
        key: &[u8],
        name: &str,
        ttl: Duration,
        deadline: Instant,
        options: &Options,
    ) -> Result<Lock<'_>, LockError> {
        self.acquire_lock(key, &LockRequest::new(name, ttl, deadline), options, pending()).await
    }

    /// Like [`Client::lock`], but leaves the queue and fails with [`LockError::Cancelled`] when
    /// `cancel` completes. If the future is dropped instead, its place expires within seconds.
    ///
    /// # Errors
    /// See [`LockError`]. After a failure, a request with an explicit ID may hold the lock until
    /// its TTL has passed; repeat the request to find out.
    pub async fn acquire_lock(
        &self,
        key: &[u8],
        request: &LockRequest,
        options: &Options,
        cancel: impl Future<Output = ()>,
    ) -> Result<Lock<'_>, LockError> {
        acquire::acquire(LockKey::new(self, key, options), request, cancel).await
    }

    /// Renews the lease of the holder with this fencing token, for its TTL from the start of the
    /// call. Returns `None` if the lock was released or another client has taken it.
    ///
    /// # Errors
    /// The renewal may or may not have been applied. It is safe to retry, even concurrently.
    pub async fn renew_lock(
        &self,
        key: &[u8],
        token: u64,
        options: &Options,
    ) -> Result<Option<LockHolder>, RequestError> {
        LockKey::new(self, key, options).renew(token).await
    }

    /// Releases a lock if its holder has this fencing token, and returns false otherwise.
    ///
    /// # Errors
    /// The lock may still be held, in which case it expires after its TTL. It is safe to retry.
    pub async fn release_lock(
        &self,
        key: &[u8],
        token: u64,
        options: &Options,
    ) -> Result<bool, RequestError> {
        LockKey::new(self, key, options).release_if(|lease| lease.number == token).await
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
        let key = LockKey::new(self, key, options);
        let Some(target) = key.read().await?.lease else { return Ok(None) };
        if key.release_if(|lease| lease.number == target.number).await? {
            return Ok(Some(target.holder()));
        }
        key.read().await?.lease.map_or(Ok(None), |next| Err(LockError::Held(next.holder())))
    }

    /// Returns the holder and the waiters of a lock. This needs only read permission.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn lock_status(
        &self,
        key: &[u8],
        options: &Options,
    ) -> Result<LockStatus, LockError> {
        let key = LockKey::new(self, key, options);
        let (record, mut queue) = key.read_with_queue().await?;
        let now = Uptimes::read(self, &record.owners).await;
        queue.remove_expired(&now);
        let lease = record.lease.filter(|lease| !lease.remaining(&now).is_zero());
        if let Some(lease) = &lease {
            queue.remove(lease.id);
        }
        Ok(LockStatus {
            remaining: lease.as_ref().map_or(Duration::ZERO, |lease| lease.remaining(&now)),
            holder: lease.as_ref().map(LockLease::holder),
            waiters: queue.waiters.into_iter().map(|waiter| waiter.name).collect(),
        })
    }
}

impl Lock<'_> {
    /// Returns the fencing token, which must accompany every operation performed under the lock.
    pub fn token(&self) -> u64 {
        self.holder.token
    }

    /// Returns the holder as other clients see it.
    pub fn holder(&self) -> &LockHolder {
        &self.holder
    }

    /// Returns the time, on the local clock, before which no other client will take over the lock.
    pub fn holds_until(&self) -> Instant {
        self.renewed_at + self.holder.ttl
    }

    /// Renews the lease. Returns false if another client has taken the lock. This is cancel safe.
    ///
    /// # Errors
    /// The renewal may or may not have been applied. It is safe to retry.
    pub async fn renew(&mut self) -> Result<bool, RequestError> {
        let started_at = Instant::now();
        let is_held = self.key.renew(self.holder.token).await?.is_some();
        if is_held {
            self.renewed_at = started_at;
        }
        Ok(is_held)
    }

    /// Releases the lock. Returns false if another client had already taken it.
    ///
    /// # Errors
    /// The lock may still be held, in which case it expires after its TTL.
    pub async fn release(self) -> Result<bool, RequestError> {
        self.key.release_if(|lease| lease.number == self.holder.token).await
    }
}

/// The location of a lock and its queue.
#[derive(Clone)]
struct LockKey<'a> {
    client: &'a Client,
    key: Bytes,
    options: Options,
    number: LockNumber,
}

/// The state of a lock's key.
struct LockRecord {
    revision: u64,
    /// The last holder's lease, which may have expired. Its number is the fencing token.
    lease: Option<LockLease>,
    /// The owners of the key, whose clocks measure the leases.
    owners: Vec<NodeId>,
}

/// The prefix of a lock's value, which is followed by the lease.
const PREFIX: &str = "lock ";

impl<'a> LockKey<'a> {
    fn new(client: &'a Client, key: &[u8], options: &Options) -> LockKey<'a> {
        // The number is the same whether the bucket is given as `name` or as `name@id`.
        let bucket = options.bucket.as_deref().unwrap_or(DEFAULT_BUCKET);
        let bucket = bucket.split_once('@').map_or(bucket, |(name, _)| name);
        LockKey {
            client,
            key: Bytes::copy_from_slice(key),
            // These options describe a single write, but a lock makes many. Its lease replaces the
            // bucket's TTL.
            options: Options { operation: None, token: 0, ttl: Ttl::Forever, ..options.clone() },
            number: LockNumber::for_key(bucket, key),
        }
    }

    /// Returns the record of the lock or its queue. In a sorted bucket, it has the empty sort key.
    async fn row(&self, key: &[u8]) -> Result<Row, RequestError> {
        let is_sorted = self.client.bucket(&self.options).await?.id.is_sorted();
        Ok(if is_sorted { Row::new(key, b"") } else { key.into() })
    }

    async fn read(&self) -> Result<LockRecord, LockError> {
        let reply = self.client.read(self.row(&self.key).await?, &self.options).await?;
        let ReadValue::Strong { revision, value, .. } = reply.value else {
            return Err(LockError::NotALock { revision: 0 });
        };
        let decode = |value: Bytes| {
            let lease = LockLease::decode(str::from_utf8(&value).ok()?.strip_prefix(PREFIX)?)?;
            // The first value has token 0, because the token is derived from its revision.
            let number =
                if lease.number == 0 { self.number.token(revision)? } else { lease.number };
            Some(LockLease { number, ..lease })
        };
        let lease = value.map(|value| decode(value).ok_or(LockError::NotALock { revision }));
        let owners = reply.receipt.replicas.iter().map(|report| NodeId(report.node)).collect();
        Ok(LockRecord { revision, lease: lease.transpose()?, owners })
    }

    async fn read_with_queue(&self) -> Result<(LockRecord, queue::LockQueue), LockError> {
        try_join(self.read(), async { Ok(self.read_queue().await?) }).await
    }

    /// Reads the key, and returns its state if its lease satisfies `is_own`.
    async fn read_if(
        &self,
        is_own: impl Fn(&LockLease) -> bool,
    ) -> Result<Option<LockRecord>, RequestError> {
        match self.read().await {
            Ok(record) => Ok(record.lease.as_ref().is_some_and(is_own).then_some(record)),
            Err(LockError::Request(error)) => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// Stores a lease if the key is at `revision`, and returns the new revision.
    async fn write(&self, revision: u64, lease: &LockLease) -> Result<Option<u64>, RequestError> {
        self.replace(&self.key, revision, Some(format!("{PREFIX}{lease}"))).await
    }

    /// Writes or deletes a key. Returns its new revision, or `None` if it was not at `revision`.
    async fn replace(
        &self,
        key: &[u8],
        revision: u64,
        value: Option<String>,
    ) -> Result<Option<u64>, RequestError> {
        let operation = match value {
            Some(value) => Operation::Put { value: value.into(), expires_ms: None },
            None => Operation::Clear,
        };
        let only_if = ChangeCondition::Revision(revision);
        let options = Options { only_if, ..self.options.clone() };
        match self.client.change(self.row(key).await?, &operation, None, &options).await {
            Ok(reply) => Ok(Some(reply.receipt.consensus.map_or(0, |result| result.revision))),
            Err(error) if error.revision().is_some() => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn renew(&self, token: u64) -> Result<Option<LockHolder>, RequestError> {
        loop {
            let record = self.read_if(|lease| lease.number == token).await?;
            let Some(LockRecord { revision, lease: Some(lease), owners }) = record else {
                return Ok(None);
            };
            let lease = LockLease { start: Uptimes::read(self.client, &owners).await, ..lease };
            if self.write(revision, &lease).await?.is_some() {
                return Ok(Some(lease.holder()));
            }
        }
    }

    async fn release_if(&self, is_own: impl Fn(&LockLease) -> bool) -> Result<bool, RequestError> {
        while let Some(record) = self.read_if(&is_own).await? {
            if self.replace(&self.key, record.revision, None).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
