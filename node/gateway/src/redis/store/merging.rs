//! Commands on buckets whose values merge: read the keys, run the command, send each edit as a CRDT operation.
//!
//! The read tells the key's type and whether it has expired, and its context limits a removal to what was seen. Sums and counts
//! in the reply come from the reading that the write returns, so they include what other clients did in between.

use std::time::{Duration, Instant};

use atoll_client::{
    After, ContextToken, Effect, ErrorCode, Kind, Operation, Options, ReadReply, RequestError, Ttl,
};
use atoll_wire::limits::OPERATION_TAIL_BYTES_MAX;
use bytes::Bytes;
use futures_util::future::join_all;

use super::{FAN_OUT_MAX, Store, history::Written, layout};
use crate::redis::{
    arguments::integer,
    commands::Call,
    error::{Error, Result},
    keys::{Collection, Edit, Slot},
    reply::Reply,
};

/// For how long a connection trusts that a key is still a number without an expiry. Short, because an increment that
/// lands in an expired generation goes with it: that takes a key that is given an expiry and reaches it within this time.
const BLIND_FOR: Duration = Duration::from_millis(100);

/// The write of one key.
struct Write<'a> {
    key: &'a Bytes,
    edit: &'a Edit,
    operation: Operation,
    /// What was read of the key, if it was ever written.
    seen: Option<&'a ContextToken>,
    ttl: Ttl,
    /// Asks for the reading after it, which also makes the first owner its coordinator.
    returning: bool,
}

impl Store<'_> {
    pub(super) async fn merge(&self, call: &Call) -> Result<Reply> {
        if let Some((key, by)) = call.increment()
            && let Some(sum) = Box::pin(self.increment_blindly(key, by)).await?
        {
            return Ok(Reply::Integer(sum));
        }
        let mut loaded = self.load(call.keys().collect()).await?;
        let existed: Vec<bool> = loaded.keys.slots.values().map(Slot::exists).collect();
        let reply = call.run(&mut loaded.keys)?;
        let mut writes = Vec::new();
        for ((key, slot), existed) in loaded.keys.slots.iter().zip(existed.iter().copied()) {
            writes.extend(Write::plan(key, slot, existed, &loaded.reads[key], loaded.keys.now_ms)?);
        }
        let [write] = &writes[..] else { return self.write_all(&writes).await.map(|()| reply) };
        let written = Box::pin(self.write(write)).await;
        if written.as_ref().is_err_and(is_full)
            && let Some(operation) =
                layout::overflow(write.edit, &loaded.reads[write.key].reading, !existed[0])
        {
            return self.write_all(&[Write { operation, ..*write }]).await.map(|()| reply);
        }
        let after = written.map_err(Error::of_write)?;
        Ok(match (reply, after.and_then(|after| write.outcome(&after))) {
            (Reply::Integer(_), Some(outcome)) => Reply::Integer(outcome),
            (reply, _) => reply,
        })
    }

    /// Increments in one request if this connection has just seen a plain number there. None: nothing was counted, read first.
    ///
    /// If somebody has changed the type or the key has expired since, the increment is hidden ([`layout`]) and goes with what hides it.
    async fn increment_blindly(&self, key: &Bytes, by: i64) -> Result<Option<i64>> {
        let written = self.history.lock().written(self.bucket, key);
        let Some(Written { seen, blind_until: Some(until) }) = written else { return Ok(None) };
        if until <= Instant::now() || i32::try_from(by).is_err() {
            return Ok(None); // a large step is checked for overflow before it is made
        }
        let (edit, seen, ttl) = (&Edit::Increment(by), Some(&seen), Ttl::default());
        let write = |by| Write {
            key,
            edit,
            operation: layout::blind_increment(self.kind, by),
            seen,
            ttl,
            returning: true,
        };
        let after = self.write(&write(by)).await.map_err(Error::of_write)?;
        let reading = match after {
            Some(after) => after.reading,
            // The coordinator did not return the value.
            None => self.read(key).await.map_err(|error| Error::uncertain(error.0))?.reading,
        };
        let slot = Slot::new(layout::entry_of(&reading), super::now_ms());
        let Ok(Some(Ok(sum))) = slot.string().map(|string| string.map(|sum| integer::<i128>(sum)))
        else {
            return Ok(None);
        };
        if let Ok(sum) = sum.try_into() {
            return Ok(Some(sum));
        }
        self.write(&write(-by)).await.map_err(Error::uncertain)?;
        Err(Error::OVERFLOW)
    }

    /// Each key succeeds or fails by itself. After a failure no further writes are begun.
    async fn write_all(&self, writes: &[Write<'_>]) -> Result<()> {
        let mut is_untouched = true;
        for writes in writes.chunks(FAN_OUT_MAX) {
            let outcomes = join_all(writes.iter().map(|write| self.write(write))).await;
            let is_refused = |error: &RequestError| error.effect() == Effect::NotApplied;
            is_untouched &= outcomes.iter().all(|outcome| outcome.as_ref().is_err_and(is_refused));
            if let Some(error) = outcomes.into_iter().find_map(|outcome| outcome.err()) {
                return Err(if is_untouched {
                    Error::of_write(error)
                } else {
                    Error::uncertain(error)
                });
            }
        }
        Ok(())
    }

    async fn write(&self, write: &Write<'_>) -> std::result::Result<Option<After>, RequestError> {
        let Write { key, ref operation, seen, ttl, returning, .. } = *write;
        let options = Options { returning, ttl, ..self.options.clone() };
        let began = Instant::now();
        let session = seen.cloned().unwrap_or_else(|| Bytes::new().into());
        let written =
            self.door.client.change_having_seen(key, operation, seen, &session, &options).await?;

        let is_plain = |after: &After| layout::is_plain_number(&after.reading);
        let blind_until = written.after.as_ref().is_some_and(is_plain).then(|| began + BLIND_FOR);
        let mut history = self.history.lock();
        history.remember(self.bucket, key, Written { seen: written.seen().clone(), blind_until });
        history.note_write(self.sequence, &written.receipt);
        Ok(written.after)
    }
}

impl<'a> Write<'a> {
    /// None if there is nothing to write.
    fn plan(
        key: &'a Bytes,
        slot: &'a Slot,
        existed: bool,
        read: &'a ReadReply,
        now_ms: i64,
    ) -> Result<Option<Self>> {
        let Some(edit) = &slot.edit else { return Ok(None) };
        let seen = read.context.as_ref();
        let ttl = match edit {
            Edit::Delete if seen.is_none() || read.reading.is_nothing() => return Ok(None),
            Edit::Set(_, Some(end)) if read.reading.kind() != Kind::Map => {
                Ttl::For(Duration::from_millis(end.abs_diff(now_ms)))
            }
            _ => Ttl::AsTheBucketSays,
        };
        let operation = layout::operation(edit, &read.reading, !existed || !slot.exists())?;
        if matches!(edit, Edit::Insert(..) | Edit::Remove(..))
            && operation.encode().len() > OPERATION_TAIL_BYTES_MAX
        {
            return Err(Error::refused("a command writes at most 1 MiB to a key: split it up"));
        }
        // a write to an expired key must meet a purge of it at one coordinator
        let has_expired = !existed && !read.reading.is_nothing();
        let returning =
            has_expired || !matches!(edit, Edit::Set(..) | Edit::Delete | Edit::Expire(_));
        Ok(Some(Write { key, edit, operation, seen, ttl, returning }))
    }

    /// The sum or count that the command answers with, as the coordinator saw it.
    fn outcome(&self, after: &After) -> Option<i64> {
        match (self.edit, &self.operation) {
            (Edit::Increment(_), _) => number(&slot_after(after)),
            (Edit::IncrementField(name, _), _) => {
                integer(slot_after(after).elements(Collection::Hash).ok()?.get(name)?).ok()
            }
            // the coordinator's counts would include the other fields
            (_, Operation::Update(fields)) if fields.len() > 1 => None,
            (Edit::Insert(..), _) => Some(after.added.into()),
            (Edit::Remove(..), _) => Some(after.removed.into()),
            (Edit::Set(..) | Edit::Delete | Edit::Expire(_), _) => None,
        }
    }
}

fn is_full(error: &RequestError) -> bool {
    matches!(error, RequestError::Failed(failure) if failure.code == ErrorCode::TooManyElements)
        && error.effect() == Effect::NotApplied
}

fn slot_after(after: &After) -> Slot {
    Slot { entry: layout::entry_of(&after.reading), edit: None }
}

fn number(slot: &Slot) -> Option<i64> {
    integer(slot.string().ok()??).ok()
}
