//! Several keys of a strong bucket changed as one; and several read as they were at one moment.

use std::time::Duration;

use atoll_antientropy::{Increment, Kind, Operation};
use atoll_wire::{
    Agreement, Effect, ErrorCode, Part, Reply, Request, Transact,
    limits::{TRANSACTION_KEYS_MAX, TRANSACTION_TAIL_BYTES_MAX},
};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::{
    Client, Condition, ContextToken, Options, ReadReply, RequestError,
    request::nonsense,
    send::only_there,
    strong::{is, step_of, unsure},
};

/// The pause before a transaction is begun again, at most, the first time.
const PAUSE: Duration = Duration::from_millis(10);

/// How often a transaction is begun again that a node could not make.
const REFUSALS_MAX: u32 = 2;

/// How often a snapshot is read again because something has changed meanwhile.
const SNAPSHOTS_MAX: usize = 5;

/// Changes of keys that are made all or none; see [`Client::transaction`].
pub struct Transaction<'a> {
    client: &'a Client,
    parts: Vec<Part>,
    /// The newest context that was given to [`Transaction::having_read`].
    read: Bytes,
}

impl Client {
    /// Changes several keys of one strong bucket: all, or none if a condition is not met. Whoever reads sees all changes or none, too.
    ///
    /// ```no_run
    /// # async fn example(client: atoll_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use atoll_client::{Condition, Options};
    ///
    /// let options = Options { bucket: Some("accounts".into()), ..Options::default() };
    /// let transfer = client
    ///     .transaction()
    ///     .check(b"closed", Condition::Absent)
    ///     .add(b"ann", -30)
    ///     .only_if(Condition::value(b"100"))
    ///     .add(b"ben", 30);
    /// transfer.commit(&options).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn transaction(&self) -> Transaction<'_> {
        Transaction { client: self, parts: Vec::new(), read: Bytes::new() }
    }

    /// Reads several keys of a strong bucket as they were at one moment.
    ///
    /// They are read twice, and are what they were in between if nothing has changed. If something has they are read again, five times at most.
    ///
    /// # Errors
    /// See [`RequestError`]; [`RequestError::Unsteady`] if something has changed each time.
    pub async fn snapshot(
        &self,
        keys: &[Bytes],
        options: &Options,
    ) -> Result<Vec<ReadReply>, RequestError> {
        if !self.is_strong(options).await? {
            return Err(RequestError::Limit(NO_SNAPSHOT.into()));
        }
        let read = async || -> Result<Vec<ReadReply>, RequestError> {
            self.read_many(keys, options).await.into_iter().collect()
        };
        let revision =
            |read: &ReadReply| read.receipt.agreed.as_ref().map(|agreed| agreed.revision);
        let mut before = read().await?;
        for _ in 0..=SNAPSHOTS_MAX {
            let now = read().await?;
            if before.iter().map(revision).eq(now.iter().map(revision)) {
                return Ok(now);
            }
            before = now;
        }
        Err(RequestError::Unsteady)
    }
}

impl Transaction<'_> {
    /// Does what an operation says to a key.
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

    /// Adds to a number.
    #[must_use]
    pub fn add(self, key: &[u8], by: i64) -> Self {
        self.change(key, &Operation::Increment(Increment::Once(by)))
    }

    /// This must be so of a key, which is not changed.
    #[must_use]
    pub fn check(mut self, key: &[u8], condition: Condition) -> Self {
        self.push(key, Bytes::new());
        self.only_if(condition)
    }

    /// This must be so of the key that was named last.
    #[must_use]
    pub fn only_if(mut self, condition: Condition) -> Self {
        if let Some(last) = self.parts.last_mut() {
            last.condition = condition;
        }
        self
    }

    /// The context of a read of one of its keys, for a transaction with a number of its own ([`Options::operation`]).
    ///
    /// A key remembers only its latest changes. The context tells it that the transaction is younger than those it has forgotten. So read each
    /// key before the first attempt, and give the same contexts to every repetition: with newer ones it may be made twice.
    #[must_use]
    pub fn having_read(mut self, context: &ContextToken) -> Self {
        if step_of(context.as_bytes()) > step_of(&self.read) {
            self.read = context.as_bytes().clone();
        }
        self
    }

    fn push(&mut self, key: &[u8], operation: Bytes) {
        let key = Bytes::copy_from_slice(key);
        self.parts.push(Part { key, condition: Condition::None, token: 0, operation });
    }

    /// Makes the changes. Gives what became of each key, in their order; none: an earlier attempt has changed it, and the key has forgotten how.
    ///
    /// A transaction that another one stands in the way of is begun again, and one whose answer was lost is asked for until it is known what came of it.
    ///
    /// # Errors
    /// See [`RequestError`]. If its effect is [`Effect::NotApplied`] no key was changed; otherwise all were, or none.
    pub async fn commit(
        mut self,
        options: &Options,
    ) -> Result<Vec<Option<Agreement>>, RequestError> {
        let client = self.client;
        self.parts.iter_mut().for_each(|part| part.token = options.token);
        let bucket = client.bucket(options).await?;
        if bucket.definition().kind != Kind::Strong {
            return Err(RequestError::Limit(NO_TRANSACTION.into()));
        }
        let Some(anchor) = self.parts.first().map(|part| part.key.clone()) else {
            return Err(RequestError::Limit("a transaction names a key at least".into()));
        };
        if self.parts.len() > TRANSACTION_KEYS_MAX {
            let keys = self.parts.len();
            let why =
                format!("a transaction has at most {TRANSACTION_KEYS_MAX} keys, this one {keys}");
            return Err(RequestError::Limit(why));
        }
        let timeout = options.timeout_ms(&bucket.definition().properties);
        let deadline = Instant::now() + Duration::from_millis(timeout.into());
        // who brings a number may have sent it before: what we have heard since says nothing of that
        let own_number = options.operation;
        let heard = if own_number.is_some() { self.read.clone() } else { client.heard() };
        let mut number = own_number.unwrap_or_else(rand::random);
        let mut asked = Transact::of(heard, own_number.is_some(), &self.parts);
        if asked.parts.len() > TRANSACTION_TAIL_BYTES_MAX {
            let why =
                format!("a transaction has at most 4 MiB, this one {} bytes", asked.parts.len());
            return Err(RequestError::Limit(why));
        }
        let keys: Vec<Bytes> = self.parts.iter().map(|part| part.key.clone()).collect();
        let mut refusals = 0;
        let mut pause = PAUSE;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let options = Options {
                operation: Some(number),
                timeout: Some(left.max(Duration::from_millis(1))),
                ..options.clone()
            };
            let request = |_: &_| Request::Transact(asked.clone());
            let error = match client.ask(&anchor, 0, request, &options).await {
                Ok((node, Reply::Many(replies))) => {
                    let replies = replies.read().filter(|all| all.len() == self.parts.len());
                    let replies = replies.ok_or_else(|| nonsense(node, "not an answer per key"))?;
                    return Ok(replies.into_iter().map(|reply| self.agreed(reply)).collect());
                }
                Ok((node, _)) => return Err(nonsense(node, "no transaction")),
                Err(error) => error,
            };
            let is_over = Instant::now() + pause >= deadline;
            let is_refused_there = is_refused_there(&error);
            refusals += u32::from(is_refused_there);
            let is_undone = match asked.tried {
                false => is_refused_there && refusals <= REFUSALS_MAX,
                true => false, // of what was asked before only its anchor can say so
            };
            match error.effect() {
                Effect::NotApplied
                    if (is_undone || is(&error, ErrorCode::TransactionAborted))
                        && own_number.is_none()
                        && !is_over =>
                {
                    // another one, which knows what has happened since
                    client.read_many(&keys, &options).await;
                    number = rand::random();
                    asked = Transact { context: client.heard(), tried: false, ..asked };
                }
                Effect::NotApplied if asked.tried && is_refused_there && !is_over => {}
                Effect::NotApplied if asked.tried => return Err(unsure(error)),
                Effect::NotApplied => return Err(error),
                Effect::Applied(_) | Effect::Unknown if is_over => return Err(error),
                Effect::Applied(_) | Effect::Unknown => asked.tried = true,
            }
            sleep(pause.mul_f64(rand::random())).await; // those that met shall not come back together
            pause *= 2;
        }
    }

    fn agreed(&self, reply: Reply) -> Option<Agreement> {
        let Reply::Written(stored) = reply else { return None };
        self.client.hear(&stored.context);
        stored.receipt.agreed.map(|agreed| *agreed)
    }
}

/// Whether another node may do better.
fn is_refused_there(error: &RequestError) -> bool {
    matches!(error, RequestError::Failed(failure) if only_there(failure.code))
}

const NO_TRANSACTION: &str = "a transaction needs a strong bucket (`atoll bucket create NAME --kind strong`): elsewhere each key is changed by \
                              itself";

const NO_SNAPSHOT: &str = "a snapshot needs a strong bucket (`atoll bucket create NAME --kind strong`): elsewhere owners may have different values \
                           at one moment";
