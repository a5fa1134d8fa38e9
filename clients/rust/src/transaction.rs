//! Atomic transactions and snapshot reads over several keys of a strong bucket.

use atoll_antientropy::{Increment, Kind, Operation};
use atoll_wire::{ConsensusResult, Reply, TransactionPart, limits::TRANSACTION_KEYS_MAX};
use bytes::Bytes;

use crate::{
    ChangeCondition, Client, Options, ReadReply, RequestError, Ttl, attempt::ChangeTarget,
};

/// The maximum number of times a snapshot read is retried because a key changed.
const MAX_SNAPSHOT_RETRIES: usize = 5;

/// A set of changes that are applied atomically; see [`Client::transaction`].
pub struct Transaction<'a> {
    client: &'a Client,
    parts: Vec<TransactionPart>,
    /// The TTL of each part.
    ttls: Vec<Ttl>,
}

impl Client {
    /// Starts a transaction on keys of one strong bucket. All its changes are applied, or none if a
    /// condition is not met. Readers also see either all changes or none.
    ///
    /// ```no_run
    /// # async fn example(client: atoll_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use atoll_client::{ChangeCondition, Options};
    ///
    /// let options = Options { bucket: Some("accounts".into()), ..Options::default() };
    /// let transfer = client
    ///     .transaction()
    ///     .check(b"closed", ChangeCondition::Absent)
    ///     .add(b"ann", -30)
    ///     .only_if(ChangeCondition::value(b"100"))
    ///     .add(b"ben", 30);
    /// transfer.commit(&options).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn transaction(&self) -> Transaction<'_> {
        Transaction { client: self, parts: Vec::new(), ttls: Vec::new() }
    }

    /// Reads a consistent snapshot of several keys in a strong bucket.
    ///
    /// The keys are read twice, and the result is returned if no revision changed in between.
    /// Otherwise the read is retried up to five times.
    ///
    /// # Errors
    /// See [`RequestError`]. Returns [`RequestError::SnapshotConflict`] if a key changed during
    /// every attempt.
    pub async fn snapshot(
        &self,
        keys: &[Bytes],
        options: &Options,
    ) -> Result<Vec<ReadReply>, RequestError> {
        if !self.is_strong(options).await? {
            return Err(RequestError::Limit(SNAPSHOTS_NEED_STRONG_BUCKET.into()));
        }
        let read = async || -> Result<Vec<ReadReply>, RequestError> {
            self.read_many(keys, options).await.into_iter().collect()
        };
        // A key that was written and collected in between has revision 0 again, but a higher
        // ballot.
        let revision = |read: &ReadReply| {
            let ConsensusResult { revision, ballot, .. } = *read.receipt.consensus.as_deref()?;
            Some((revision, (revision == 0).then_some(ballot)))
        };
        let mut before = read().await?;
        for _ in 0..=MAX_SNAPSHOT_RETRIES {
            let current = read().await?;
            if before.iter().map(revision).eq(current.iter().map(revision)) {
                return Ok(current);
            }
            before = current;
        }
        Err(RequestError::SnapshotConflict)
    }
}

impl Transaction<'_> {
    /// Applies an operation to a key.
    #[must_use]
    pub fn change(mut self, key: &[u8], operation: &Operation) -> Self {
        self.push(key, operation.encode().into());
        self
    }

    /// Stores a value.
    #[must_use]
    pub fn put(self, key: &[u8], value: impl Into<Bytes>) -> Self {
        self.change(key, &Operation::Put { value: value.into(), expires_ms: None })
    }

    /// Deletes a value.
    #[must_use]
    pub fn delete(self, key: &[u8]) -> Self {
        self.change(key, &Operation::Clear)
    }

    /// Increments the integer stored in a key.
    #[must_use]
    pub fn add(self, key: &[u8], by: i64) -> Self {
        self.change(key, &Operation::Increment(Increment::Once(by)))
    }

    /// Adds a condition on a key without changing the key.
    #[must_use]
    pub fn check(mut self, key: &[u8], condition: ChangeCondition) -> Self {
        self.push(key, Bytes::new());
        self.only_if(condition)
    }

    /// Sets a condition on the most recently added key.
    #[must_use]
    pub fn only_if(mut self, condition: ChangeCondition) -> Self {
        if let Some(last) = self.parts.last_mut() {
            last.condition = condition;
        }
        self
    }

    /// Sets the time to live of the most recently added key. Default: [`Options::ttl`]. An
    /// increment does not support [`Ttl::Until`].
    #[must_use]
    pub fn ttl(mut self, ttl: Ttl) -> Self {
        if let Some(last) = self.ttls.last_mut() {
            *last = ttl;
        }
        self
    }

    fn push(&mut self, key: &[u8], operation: Bytes) {
        let key = Bytes::copy_from_slice(key);
        self.parts.push(TransactionPart {
            key,
            condition: ChangeCondition::None,
            token: 0,
            ttl_ms: None,
            operation,
        });
        self.ttls.push(Ttl::BucketDefault);
    }

    /// Commits the transaction and returns the result for each key, in order. A result is `None` if
    /// an earlier attempt changed the key and the details are no longer available.
    ///
    /// The order of the keys does not affect performance. A transaction that conflicts with another
    /// is restarted. If a reply is lost, the client retries until the outcome is known. With
    /// [`Options::operation`], the caller may also retry.
    ///
    /// # Errors
    /// See [`RequestError`]. If the error's effect is [`NotApplied`](crate::WriteEffect), no key
    /// was changed. Otherwise either all keys were changed or none.
    pub async fn commit(
        mut self,
        options: &Options,
    ) -> Result<Vec<Option<ConsensusResult>>, RequestError> {
        let client = self.client;
        for (part, ttl) in self.parts.iter_mut().zip(self.ttls) {
            let ttl = if ttl == Ttl::BucketDefault { options.ttl } else { ttl };
            (part.token, part.ttl_ms) = (options.token, ttl.to_wire());
            if let Ttl::Until(end_ms) = ttl {
                part.operation = with_expiry(&part.operation, end_ms)?;
            }
        }
        let bucket = client.bucket(options).await?;
        if bucket.definition().kind != Kind::Strong {
            return Err(RequestError::Limit(TRANSACTIONS_NEED_STRONG_BUCKET.into()));
        }
        if self.parts.is_empty() {
            return Err(RequestError::Limit("a transaction must contain at least one key".into()));
        }
        if self.parts.len() > TRANSACTION_KEYS_MAX {
            let keys = self.parts.len();
            let reason = format!(
                "the transaction has {keys} keys, but at most {TRANSACTION_KEYS_MAX} are allowed"
            );
            return Err(RequestError::Limit(reason));
        }
        // A retry with an operation ID may list the same entries in another order.
        let mut parts: Vec<_> = self.parts.into_iter().enumerate().collect();
        if options.operation.is_some() {
            parts.sort_by(|(_, left), (_, right)| left.key.cmp(&right.key));
        }
        let (positions, parts): (Vec<_>, Vec<_>) = parts.into_iter().unzip();
        let replies = client.change_strong(ChangeTarget::Transaction(&parts), options).await;
        let replies = replies.map_err(|error| match bucket.id.is_sorted() {
            true => name_rows(error, &parts),
            false => error,
        })?;
        let mut replies: Vec<_> = positions.into_iter().zip(replies).collect();
        replies.sort_by_key(|(position, _)| *position);
        let result = |(_, reply)| match reply {
            Reply::Written(stored) => stored.receipt.consensus.map(|consensus| *consensus),
            _ => None,
        };
        Ok(replies.into_iter().map(result).collect())
    }
}

/// Replaces the record keys that a node quotes in an error by their keys and sort keys.
fn name_rows(mut error: RequestError, parts: &[TransactionPart]) -> RequestError {
    let RequestError::Failed(failure) = &mut error else { return error };
    for part in parts {
        let Some((key, sort_key)) = atoll_wire::row_key::decode(&part.key) else { continue };
        let quoted = format!("key `{}`", String::from_utf8_lossy(&part.key));
        let [key, sort_key] = [&key[..], &sort_key].map(String::from_utf8_lossy);
        failure.detail = failure.detail.replace(&quoted, &format!("row `{key}[{sort_key}]`"));
    }
    error
}

/// Adds an expiry time to an encoded put that has none.
fn with_expiry(operation: &Bytes, end_ms: u64) -> Result<Bytes, RequestError> {
    match Operation::decode(operation) {
        Ok(Operation::Put { value, expires_ms: None }) => {
            Ok(Operation::Put { value, expires_ms: Some(end_ms) }.encode().into())
        }
        Ok(Operation::Increment(_)) => Err(RequestError::Limit(
            "an increment in a transaction needs a duration as its TTL, not a time".into(),
        )),
        _ => Ok(operation.clone()),
    }
}

const TRANSACTIONS_NEED_STRONG_BUCKET: &str = "transactions require a strong bucket (`atoll bucket create NAME \
                              --kind strong`); in other buckets each key is written independently";

const SNAPSHOTS_NEED_STRONG_BUCKET: &str = "snapshots require a strong bucket (`atoll bucket create NAME --kind \
                           strong`); in other buckets the owners may hold different values at the \
                           same time";
