//! Commands on CRDT buckets: reads the keys, runs the command and sends each edit as a CRDT
//! operation.
//!
//! The read determines the key's type, and its context limits a removal to the observed
//! writes. Sums and counts in the reply come from the value that the write returns, so they include
//! concurrent changes by other clients.

use std::time::{Duration, Instant};

use atoll_client::{
    ContextToken, ErrorCode, Operation, Options, ReadReply, RequestError, Ttl, UpdatedValue,
    WriteEffect,
};
use atoll_wire::limits::OPERATION_TAIL_BYTES_MAX;
use bytes::Bytes;
use futures_util::future::join_all;

use super::{DatabaseHandle, FAN_OUT_MAX, history::LastWrite, layout};
use crate::redis::{
    arguments::integer,
    commands::CommandCall,
    error::{RedisError, RedisResult},
    keys::{CollectionType, KeyEdit, KeySlot},
    reply::RespReply,
};

/// The time for which a connection assumes that a key is still a number.
const BLIND_WRITE_WINDOW: Duration = Duration::from_millis(100);

/// The write of one key.
struct KeyWrite<'a> {
    key: &'a Bytes,
    edit: &'a KeyEdit,
    operation: Operation,
    /// The context of the read, if the key was ever written.
    context: Option<&'a ContextToken>,
    ttl: Ttl,
    /// Requests the value after the write, which also makes the first owner the coordinator.
    returning: bool,
}

impl DatabaseHandle<'_> {
    pub(super) async fn merge(&self, call: &CommandCall) -> RedisResult<RespReply> {
        if let Some((key, by)) = call.increment()
            && let Some(sum) = Box::pin(self.increment_blindly(key, by)).await?
        {
            return Ok(RespReply::Integer(sum));
        }
        let mut loaded = self.load(call.keys().collect()).await?;
        let existed: Vec<bool> = loaded.keys.slots.values().map(KeySlot::exists).collect();
        let reply = call.execute(&mut loaded.keys).await?;
        let mut writes = Vec::new();
        for ((key, slot), existed) in loaded.keys.slots.iter().zip(existed.iter().copied()) {
            writes.extend(KeyWrite::plan(
                key,
                slot,
                existed,
                &loaded.reads[key],
                self.default_ttl,
            )?);
        }
        let [write] = &writes[..] else { return self.write_all(&writes).await.map(|()| reply) };
        let written = Box::pin(self.write(write)).await;
        if written.as_ref().is_err_and(is_too_many_elements)
            && let Some(operation) =
                layout::overflow(write.edit, &loaded.reads[write.key].value, !existed[0])
        {
            return self.write_all(&[KeyWrite { operation, ..*write }]).await.map(|()| reply);
        }
        let after = written.map_err(RedisError::from_write)?;
        if let (RespReply::Integer(_), KeyEdit::Expire(end), Some(after)) =
            (&reply, write.edit, &after)
            && loaded.reads[write.key]
                .expires_ms
                .is_some_and(|old| end.is_none_or(|new| old < new.unsigned_abs()))
            && after.value.is_absent()
        {
            return Ok(RespReply::Integer(0)); // the key expired before the extension arrived
        }
        Ok(match (reply, after.and_then(|after| write.integer_reply(&after))) {
            (RespReply::Integer(_), Some(outcome)) => RespReply::Integer(outcome),
            (reply, _) => reply,
        })
    }

    /// Increments without a read if this connection has recently seen a plain number in the key.
    /// Returns `None` if nothing was counted and the caller must read first.
    ///
    /// If another client has changed the type since, the increment is hidden
    /// (see [`layout`]) and is removed together with the field that hides it.
    async fn increment_blindly(&self, key: &Bytes, by: i64) -> RedisResult<Option<i64>> {
        let written = self.history.lock().last_write(self.bucket, key);
        let Some(LastWrite { context, blind_until: Some(until) }) = written else {
            return Ok(None);
        };
        if until <= Instant::now() || i32::try_from(by).is_err() {
            return Ok(None); // a large increment must be checked for overflow before it is applied
        }
        let (edit, context, ttl) = (&KeyEdit::Increment(by), Some(&context), Ttl::default());
        let write = |by| KeyWrite {
            key,
            edit,
            operation: layout::blind_increment(self.kind, by),
            context,
            ttl,
            returning: true,
        };
        let after = self.write(&write(by)).await.map_err(RedisError::from_write)?;
        let read_value = match after {
            Some(after) => after.value,
            // The coordinator did not return the value.
            None => self.read(key).await.map_err(|error| RedisError::uncertain(error.0))?.value,
        };
        let slot = KeySlot::new(layout::entry_from_value(&read_value, None), super::now_ms());
        let Ok(Some(Ok(sum))) = slot.string().map(|string| string.map(|sum| integer::<i128>(sum)))
        else {
            return Ok(None);
        };
        if let Ok(sum) = sum.try_into() {
            return Ok(Some(sum));
        }
        self.write(&write(-by)).await.map_err(RedisError::uncertain)?;
        Err(RedisError::OVERFLOW)
    }

    /// Writes the keys independently. After a failure, no further writes are started.
    async fn write_all(&self, writes: &[KeyWrite<'_>]) -> RedisResult<()> {
        let mut nothing_applied = true;
        for writes in writes.chunks(FAN_OUT_MAX) {
            let outcomes = join_all(writes.iter().map(|write| self.write(write))).await;
            let is_not_applied = |error: &RequestError| error.effect() == WriteEffect::NotApplied;
            nothing_applied &=
                outcomes.iter().all(|outcome| outcome.as_ref().is_err_and(is_not_applied));
            if let Some(error) = outcomes.into_iter().find_map(|outcome| outcome.err()) {
                return Err(if nothing_applied {
                    RedisError::from_write(error)
                } else {
                    RedisError::uncertain(error)
                });
            }
        }
        Ok(())
    }

    async fn write(
        &self,
        write: &KeyWrite<'_>,
    ) -> std::result::Result<Option<UpdatedValue>, RequestError> {
        let KeyWrite { key, ref operation, context, ttl, returning, .. } = *write;
        let options = Options { returning, ttl, ..self.options.clone() };
        let started = Instant::now();
        let session = context.cloned().unwrap_or_else(|| Bytes::new().into());
        let written = self
            .gateway
            .client
            .change_in_session(key, operation, context, &session, &options)
            .await?;

        let is_plain = |after: &UpdatedValue| layout::is_plain_number(&after.value);
        let blind_until =
            written.after.as_ref().is_some_and(is_plain).then(|| started + BLIND_WRITE_WINDOW);
        let mut history = self.history.lock();
        history.set_last_write(
            self.bucket,
            key,
            LastWrite { context: written.session_context().clone(), blind_until },
        );
        history.record_write(self.sequence, &written.receipt);
        Ok(written.after)
    }
}

impl<'a> KeyWrite<'a> {
    /// Plans the write for a key. Returns `None` if there is nothing to write.
    fn plan(
        key: &'a Bytes,
        slot: &'a KeySlot,
        existed: bool,
        read: &'a ReadReply,
        default_ttl: Ttl,
    ) -> RedisResult<Option<Self>> {
        let Some(edit) = &slot.edit else { return Ok(None) };
        let context = read.context.as_ref();
        if matches!(edit, KeyEdit::Delete) && (context.is_none() || read.value.is_absent()) {
            return Ok(None);
        }
        let ttl = layout::ttl(edit, read.value.kind(), default_ttl);
        let operation = layout::operation(edit, &read.value, !existed || !slot.exists())?;
        if matches!(edit, KeyEdit::Insert(..) | KeyEdit::Remove(..))
            && operation.encode().len() > OPERATION_TAIL_BYTES_MAX
        {
            return Err(RedisError::unsupported(
                "a command can write at most 1 MiB to a key: split it into several commands",
            ));
        }
        // A new expiry applies to the writes that its coordinator has, so it goes to the first
        // owner like increments and insertions.
        let returning = !matches!(edit, KeyEdit::Set(..) | KeyEdit::Delete);
        Ok(Some(KeyWrite { key, edit, operation, context, ttl, returning }))
    }

    /// Returns the sum or count for the reply, as computed by the coordinator.
    fn integer_reply(&self, after: &UpdatedValue) -> Option<i64> {
        match (self.edit, &self.operation) {
            (KeyEdit::Increment(_), _) => number(&slot_after(after)),
            (KeyEdit::IncrementField(name, _), _) => {
                integer(slot_after(after).elements(CollectionType::Hash).ok()?.get(name)?).ok()
            }
            // the coordinator's counts would include the other fields
            (_, Operation::Update(fields)) if fields.len() > 1 => None,
            (KeyEdit::Insert(..), _) => Some(after.added.into()),
            (KeyEdit::Remove(..), _) => Some(after.removed.into()),
            (KeyEdit::Set(..) | KeyEdit::Delete | KeyEdit::Expire(_), _) => None,
        }
    }
}

fn is_too_many_elements(error: &RequestError) -> bool {
    matches!(error, RequestError::Failed(failure) if failure.code == ErrorCode::TooManyElements)
        && error.effect() == WriteEffect::NotApplied
}

fn slot_after(after: &UpdatedValue) -> KeySlot {
    KeySlot { entry: layout::entry_from_value(&after.value, None), edit: None }
}

fn number(slot: &KeySlot) -> Option<i64> {
    integer(slot.string().ok()??).ok()
}
