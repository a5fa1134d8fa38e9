//! What can be asked, and what comes back.
//!
//! What can be refused without the cluster is refused here. The rest is sent ([`crate::send`]), and its answer taken apart.

use std::time::Duration;

use atoll_antientropy::{Actor, ContextToken, Dot, Kind, Operation, Reading, Sibling};
use atoll_ring::{Epoch, NodeId, Quorum};
use atoll_wire::{
    DotParts, Effect, ErrorCode, Explain, Explained, Failure, Found, Get, LegsQuery, LegsReport,
    NodeStatus, Receipt, Repair, Reply, Request, Returned, StatusQuery, Stored, Write,
    bucket::Definition, limits::KEY_BYTES_MAX,
};
use bytes::Bytes;

use atoll_paxos::Condition;

use crate::{
    Client, Options, RequestError, retries, send::Answered, session::counting::numbered,
    strong::NO_TOKENS,
};

/// What a read found.
#[derive(Clone, Debug)]
pub struct ReadReply {
    /// What there is. Nothing and no context: never written, or collected; nothing and a context: deleted or expired lately.
    pub reading: Reading,
    /// What this reply stands for; hand it back with a change to say what was seen.
    pub context: Option<ContextToken>,
    /// Who answered.
    pub receipt: Receipt,
}

impl WriteReply {
    /// All that a session has seen of the key by now: what its next request about the key must come after.
    pub fn seen(&self) -> &ContextToken {
        self.session.as_ref().unwrap_or(&self.context)
    }
}

impl ReadReply {
    /// The same for values that are plain bytes.
    ///
    /// # Errors
    /// [`RequestError::OtherKind`] for others.
    pub fn into_values(self) -> Result<GetReply, RequestError> {
        let siblings = match self.reading {
            Reading::Register(siblings) => siblings,
            Reading::Lww(value) => value.into_iter().collect(),
            Reading::Strong { revision, value } => {
                let node = self.receipt.coordinator;
                let dot = Dot { actor: Actor::new(node, 0), counter: revision };
                let sibling = |value| Sibling { dot, written_ms: 0, expires_ms: None, value };
                value.map(sibling).into_iter().collect()
            }
            other => return Err(RequestError::OtherKind(other.kind())),
        };
        let values = siblings.into_iter().map(|sibling| Value {
            dot: sibling.dot,
            written_ms: sibling.written_ms,
            expires_ms: sibling.expires_ms,
            bytes: sibling.value,
        });
        let (context, receipt) = (self.context, self.receipt);
        Ok(GetReply { values: values.collect(), context, receipt })
    }
}

/// What a read found under a key whose values are plain bytes. No values and no context: never written, or collected. No values but a
/// context: deleted, or expired.
#[derive(Clone, Debug)]
pub struct GetReply {
    /// The siblings, in the order of their dots. More than one means that they were written concurrently.
    pub values: Vec<Value>,
    /// What this reply stands for; hand it back with a put or delete to replace what was seen.
    pub context: Option<ContextToken>,
    /// Who answered.
    pub receipt: Receipt,
}

/// One sibling.
#[derive(Clone, Debug)]
pub struct Value {
    /// The write that made it.
    pub dot: Dot,
    /// When its coordinator wrote it, in milliseconds since 1970 by that node's clock.
    pub written_ms: u64,
    /// From when on it is not shown any more; none = always shown.
    pub expires_ms: Option<u64>,
    /// The bytes.
    pub bytes: Bytes,
}

/// What a write has done.
#[derive(Clone, Debug)]
pub struct WriteReply {
    /// The request's context and the write's own event, and never more: a sibling that was not seen stays unseen.
    pub context: ContextToken,
    /// All that the session has seen of the key by now, if it is in one.
    pub(crate) session: Option<ContextToken>,
    /// The write's own event.
    pub dot: Dot,
    /// Who acknowledged.
    pub receipt: Receipt,
    /// What [`Options::returning`] asked for. None for strong keys and for many keys at once.
    pub after: Option<After>,
}

/// The coordinator's copy of a key right after a change. It is no quorum read, and [`WriteReply::context`] does not cover it.
#[derive(Clone, Debug)]
pub struct After {
    /// What there is.
    pub reading: Reading,
    /// Elements that the change added, as [`Reading::elements_not_in`] counts them.
    pub added: u32,
    /// Elements that it removed.
    pub removed: u32,
}

/// What would happen to a request.
#[derive(Clone, Debug)]
pub struct Explanation {
    /// Epoch of the view that it follows from.
    pub epoch: Epoch,
    /// What the node that answered knows; what follows is worked out by its methods.
    pub known: Explained,
    /// From the question to the answer, as measured here; the connection was there before.
    pub took: Duration,
}

impl Client {
    /// Reads what there is under a key, of whatever kind it is.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn read(&self, key: &[u8], options: &Options) -> Result<ReadReply, RequestError> {
        self.read_after(key, None, options).await
    }

    /// Reads all current values of a key whose values are plain bytes: of a `register`, and of an `lww`, which has one.
    ///
    /// # Errors
    /// See [`RequestError`]; a bucket of another kind is read with [`Client::read`].
    pub async fn get(&self, key: &[u8], options: &Options) -> Result<GetReply, RequestError> {
        self.read(key, options).await?.into_values()
    }

    /// Stores a value in place of everything that `context` covers. Without a context it becomes a sibling of whatever
    /// is there.
    ///
    /// # Errors
    /// See [`RequestError`]; [`RequestError::effect`] says what a failed write has left behind.
    pub async fn put(
        &self,
        key: &[u8],
        value: impl Into<Bytes>,
        context: Option<&ContextToken>,
        options: &Options,
    ) -> Result<WriteReply, RequestError> {
        let put = Operation::Put { value: value.into(), expires_ms: None };
        self.change(key, &put, context, options).await
    }

    /// Deletes everything that `context` covers, and nothing else. Without a context the coordinator first reads so many
    /// owners that every write acknowledged at the same `w` is seen, strictly, and what it found goes.
    ///
    /// # Errors
    /// See [`RequestError`]; [`RequestError::effect`] says what a failed delete has left behind.
    pub async fn delete(
        &self,
        key: &[u8],
        context: Option<&ContextToken>,
        options: &Options,
    ) -> Result<WriteReply, RequestError> {
        self.change(key, &Operation::Clear, context, options).await
    }

    /// Does what an operation says, on `w` of the key's owners. The context is what the caller has seen; without one, an
    /// operation that takes something away is preceded by a strict read.
    ///
    /// # Errors
    /// See [`RequestError`]; [`RequestError::effect`] says what a failed change has left behind. What may be repeated at any time
    /// (an increment with a number, a maximum) is asked once more, of another node, if it ends unsure.
    pub async fn change(
        &self,
        key: &[u8],
        operation: &Operation,
        context: Option<&ContextToken>,
        options: &Options,
    ) -> Result<WriteReply, RequestError> {
        self.change_after(key, operation, context, None, options).await
    }

    /// A read whose answer knows all of this, if it is in a session.
    pub(crate) async fn read_after(
        &self,
        key: &[u8],
        session: Option<Bytes>,
        options: &Options,
    ) -> Result<ReadReply, RequestError> {
        let get = Get {
            key: Bytes::copy_from_slice(key),
            session,
            quorum: options.quorum,
            repair: Repair::default(),
            newer_than: None,
        };
        self.read_as(get, options).await
    }

    /// A read of a strong key that waits until there is something newer than this revision, or time is nearly over.
    pub(crate) async fn read_newer(
        &self,
        key: &Bytes,
        newer_than: Option<u64>,
        options: &Options,
    ) -> Result<ReadReply, RequestError> {
        let (quorum, repair) = (options.quorum, Repair::default());
        let get = Get { key: key.clone(), session: None, quorum, repair, newer_than };
        self.read_as(get, options).await
    }

    async fn read_as(&self, get: Get, options: &Options) -> Result<ReadReply, RequestError> {
        let key = get.key.clone();
        let get = |bucket: &Definition| {
            let repair = options.repair(&bucket.properties);
            Request::Get(Get { repair, ..get.clone() })
        };
        let (node, reply) = self.ask(&key, 0, get, options).await?;
        let Reply::Found(found) = reply else { return Err(nonsense(node, "no read")) };
        self.found(node, found)
    }

    /// What was read, for whoever asked. Of strong keys the client keeps how far they have come: what it wants next happens after that.
    pub(crate) fn found(&self, node: NodeId, found: Found) -> Result<ReadReply, RequestError> {
        if found.receipt.agreed.is_some() {
            self.hear(&found.context);
        }
        let reading = Reading::decode(&found.reading);
        Ok(ReadReply {
            reading: reading.map_err(|error| nonsense(node, &format!("no reading: {error}")))?,
            context: (!found.context.is_empty()).then(|| ContextToken::from(found.context)),
            receipt: found.receipt,
        })
    }

    /// A change that comes after all of this, if it is in a session.
    pub(crate) async fn change_after(
        &self,
        key: &[u8],
        operation: &Operation,
        context: Option<&ContextToken>,
        session: Option<Bytes>,
        options: &Options,
    ) -> Result<WriteReply, RequestError> {
        let value_bytes = match operation {
            Operation::Put { value, .. } => value.len(),
            _ => 0,
        };
        let is_strong = self.bucket(options).await?.definition().kind == Kind::Strong;
        let with_number = options.operation.filter(|_| !is_strong);
        let with_number = with_number.map(|number| numbered(operation, number));
        let operation = with_number.as_ref().unwrap_or(operation);
        let key = Bytes::copy_from_slice(key);
        let write = Write {
            condition: options.only_if,
            returning: options.returning && !is_strong,
            context: token_bytes(context),
            session,
            ttl_ms: options.ttl_ms(),
            ..Write::new(key.clone(), options.quorum, operation)
        };
        if is_strong {
            return Box::pin(self.agree(&key, value_bytes, write, options)).await;
        }
        if options.only_if != Condition::None {
            return Err(RequestError::Limit(NO_CONDITIONS.into()));
        }
        if options.token != 0 {
            return Err(RequestError::Limit(NO_TOKENS.into()));
        }
        // all attempts are one operation
        let operation_id = options.operation.unwrap_or_else(rand::random);
        let options = &Options { operation: Some(operation_id), ..options.clone() };
        let request = |_: &Definition| Request::Write(write.clone());
        let mut answer = self.ask(&key, value_bytes, request, options).await;
        let unsure = |error: &RequestError| error.effect() != Effect::NotApplied;
        if operation.repeats_safely() && answer.as_ref().is_err_and(unsure) {
            let again = self.ask(&key, value_bytes, request, options).await; // whoever was silent is asked last
            answer = retries::of_both(answer, again);
        }
        match answer? {
            (_, Reply::Written(stored)) => Ok(written(stored)),
            (node, _) => Err(nonsense(node, "no write")),
        }
    }

    /// What would happen to a read or a write of this key with these options: who owns it and how they are, what the settings
    /// stand for, how many nodes may fail, how long it should take. Nothing is sent to the data.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn explain(
        &self,
        key: &[u8],
        options: &Options,
    ) -> Result<Explanation, RequestError> {
        let bucket = self.bucket(options).await?;
        self.check(key, 0, options, bucket.definition())?;
        let key = Bytes::copy_from_slice(key);
        let explain = Request::Explain(Explain { key: key.clone(), quorum: options.quorum });
        let answered = self.send_and_see(&bucket, &key, &explain, options).await?;
        let Answered { node, epoch, reply, took } = answered;
        match reply {
            Reply::Explained(known) => Ok(Explanation { epoch, known: *known, took }),
            _ => Err(nonsense(node, "no explanation")),
        }
    }

    /// Asks a node how it is.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn status(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<NodeStatus, RequestError> {
        let options = Options { timeout: Some(timeout), via: Some(node), ..Options::default() };
        match self.send(&Bytes::new(), &Request::Status(StatusQuery {}), &options).await? {
            (_, Reply::Status(status)) => Ok(*status),
            (node, _) => Err(nonsense(node, "no status")),
        }
    }

    /// How long other nodes took to answer one lately, by the legs of a request. Any client may ask.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn legs_of(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<LegsReport, RequestError> {
        let options = Options { timeout: Some(timeout), via: Some(node), ..Options::default() };
        match self.send(&Bytes::new(), &Request::Legs(LegsQuery {}), &options).await? {
            (_, Reply::Legs(report)) => Ok(report),
            (node, _) => Err(nonsense(node, "no legs")),
        }
    }

    /// What can be refused without asking the cluster.
    pub(crate) fn check(
        &self,
        key: &[u8],
        value_bytes: usize,
        options: &Options,
        bucket: &Definition,
    ) -> Result<(), RequestError> {
        let Definition { name, n, properties, .. } = bucket;
        Quorum::new(&properties.fill(&options.quorum, *n), *n)?;
        if key.is_empty() {
            return Err(RequestError::Limit("the key is empty".into()));
        }
        if key.len() > KEY_BYTES_MAX {
            return Err(RequestError::Limit(format!(
                "the key has {} bytes; at most {KEY_BYTES_MAX} are allowed",
                key.len()
            )));
        }
        let bytes_max = properties.value_bytes_max();
        if value_bytes > bytes_max {
            return Err(RequestError::Limit(format!(
                "the value has {value_bytes} bytes; at most {bytes_max} are allowed in the bucket `{name}`"
            )));
        }
        Ok(())
    }

    /// Asks about a key in the bucket of these options. If the bucket was dropped since we heard of it, or whoever is asked
    /// knows none, the name is looked up anew, and if it leads to another bucket that one is asked about.
    pub(crate) async fn ask(
        &self,
        key: &Bytes,
        value_bytes: usize,
        request: impl Fn(&Definition) -> Request,
        options: &Options,
    ) -> Result<(NodeId, Reply), RequestError> {
        let mut bucket = self.bucket(options).await?;
        loop {
            self.check(key, value_bytes, options, bucket.definition())?;
            let request = request(bucket.definition());
            let refused = match self.send_about(&bucket, key, &request, options).await {
                Err(RequestError::Failed(failure)) if is_of_bucket(&failure) => failure,
                outcome => return outcome,
            };
            let anew = self.bucket_anew(options).await?;
            if anew.id == bucket.id {
                return Err(RequestError::Failed(refused));
            }
            bucket = anew;
        }
    }
}

const NO_CONDITIONS: &str = "a condition needs a strong bucket (`atoll bucket create NAME --kind strong`): elsewhere two owners may each find it met, \
                             and both writes stay";

/// Whether a request was refused because of its bucket, and has done nothing.
fn is_of_bucket(failure: &Failure) -> bool {
    let of_bucket = matches!(failure.code, ErrorCode::UnknownBucket | ErrorCode::BucketDropped);
    of_bucket && failure.effect == Effect::NotApplied
}

pub(crate) fn token_bytes(context: Option<&ContextToken>) -> Bytes {
    context.map_or_else(Bytes::new, |token| Bytes::copy_from_slice(token.as_bytes()))
}

pub(crate) fn written(stored: Stored) -> WriteReply {
    let Returned { added, removed, reading } = stored.returned;
    WriteReply {
        context: ContextToken::from(stored.context),
        session: (!stored.session.is_empty()).then(|| ContextToken::from(stored.session)),
        dot: dot(stored.dot),
        receipt: stored.receipt,
        after: Reading::decode(&reading).ok().map(|reading| After { reading, added, removed }),
    }
}

fn dot((node, incarnation, counter): DotParts) -> Dot {
    Dot { actor: Actor { node, incarnation }, counter }
}

pub(crate) fn nonsense(node: NodeId, reason: &str) -> RequestError {
    RequestError::Nonsense { node: node.to_string(), reason: reason.into() }
}
