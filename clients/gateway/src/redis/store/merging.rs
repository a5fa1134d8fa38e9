//! Commands on CRDT buckets: reads the keys, runs the command and sends each edit as a CRDT
//! operation.
//!
//! The read determines the key's type, and its context limits a removal to the observed
//! writes. Sums and counts in the reply come from the value that the write returns, so they include
//! concurrent changes by other clients.

use std::time::{Duration, Instant};

use atoll_client::{
    ContextToken, Operation, Options, ReadReply, ReadValue, RequestError, Ttl, UpdatedValue,
};
use atoll_wire::limits::VALUE_BYTES_MAX;
use bytes::Bytes;
use futures_util::future::join_all;
use itertools::Itertools;

use super::{
    DatabaseHandle, FAN_OUT_MAX, LoadedKeys,
    history::LastWrite,
    layout,
    rows::{RowsOutcome, format},
};
use crate::redis::{
    arguments::integer,
    commands::CommandCall,
    error::{CommandResult, RedisError, RedisResult},
    keys::KeyEdit,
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
    pub(super) async fn merge(&self, call: &CommandCall) -> CommandResult {
        if let Some((key, by)) = call.increment()
            && let Some(sum) = Box::pin(self.increment_blindly(key, by)).await?
        {
            return Ok(RespReply::Integer(sum));
        }
        let mut loaded =
            self.load_selection(call.keys().collect(), &call.selection(), true).await?;
        let reply = call.execute(&mut loaded.keys).await;
        if reply.as_ref().is_err_and(RedisError::is_strong_required) {
            Box::pin(self.check_fits_strong_database(call, &loaded)).await?;
        }
        Ok(match (reply?, self.write_edits(&loaded).await?) {
            (RespReply::Integer(_), Some(number)) => RespReply::Integer(number),
            (reply, _) => reply,
        })
    }

    /// Fails if a strong database, which the command needs, could not hold one of its keys.
    async fn check_fits_strong_database(
        &self,
        call: &CommandCall,
        loaded: &LoadedKeys<'_>,
    ) -> RedisResult {
        for key in loaded.rows.keys() {
            if self.rows(key).has_more_bytes_than(VALUE_BYTES_MAX).await? {
                return Err(RedisError::unsupported(format_args!(
                    "no database supports this form of {} on a collection of more than 1 MiB: \
                     divide the collection among several keys, or use unconditional writes",
                    call.command.name
                )));
            }
        }
        Ok(())
    }

    /// Writes the keys independently. After a failure, no further writes are started. Returns the
    /// coordinator's sum or count, which only commands with one key have.
    async fn write_edits(&self, loaded: &LoadedKeys<'_>) -> RedisResult<Option<i64>> {
        let edits = loaded
            .keys
            .slots
            .iter()
            .filter_map(|(key, slot)| Some((key, slot.edit.as_ref()?)))
            .collect_vec();
        let mut number = None;
        let mut nothing_applied = true;
        for edits in edits.chunks(FAN_OUT_MAX) {
            let writes =
                edits.iter().map(|(key, edit)| self.write_edit(key, edit, loaded)).collect_vec();
            let outcomes = join_all(writes).await;
            let is_not_applied = |error: &RedisError| !error.is_uncertain();
            nothing_applied &=
                outcomes.iter().all(|outcome| outcome.as_ref().is_err_and(is_not_applied));
            for outcome in outcomes {
                number = if nothing_applied {
                    outcome
                } else {
                    outcome.map_err(RedisError::after_write)
                }?;
            }
        }
        Ok(number)
    }

    async fn write_edit(
        &self,
        key: &Bytes,
        edit: &KeyEdit,
        loaded: &LoadedKeys<'_>,
    ) -> RedisResult<Option<i64>> {
        let mut has_written = false;
        if let Some(stored) = loaded.rows.get(key) {
            if stored.needs_purge(edit) {
                self.purge_later(key);
            }
            match Box::pin(self.rows(key).apply(edit, stored)).await? {
                RowsOutcome::Done(number) => return Ok(number),
                RowsOutcome::EditString { has_deleted } => has_written = has_deleted,
            }
        }
        let read = &loaded.reads[key];
        if matches!(edit, KeyEdit::Delete) && layout::entry_from_read(read).is_none() {
            return Ok(None);
        }
        let write = KeyWrite {
            key,
            edit,
            operation: layout::operation(edit, &read.value)?,
            context: read.context.as_ref(),
            ttl: layout::ttl(edit, read.value.kind(), self.default_ttl),
            // The reply to a change of the expiry depends on whether the key still had a value.
            returning: !matches!(edit, KeyEdit::Set(..) | KeyEdit::Delete),
        };
        match self.write(&write).await {
            Ok(after) => Ok(after.and_then(|after| write.integer_reply(read, &after))),
            Err(error) if has_written => Err(RedisError::uncertain(error)),
            Err(error) => Err(RedisError::from_write(error)),
        }
    }

    /// Increments without a read if this connection has recently seen a plain number in the key.
    /// Returns `None` if nothing was counted and the caller must read first.
    ///
    /// If another client has stored a text since, that hides the increment (see [`layout`]). If it
    /// has created a collection, the increment is removed again.
    async fn increment_blindly(&self, key: &Bytes, by: i64) -> RedisResult<Option<i64>> {
        let written = self.history.lock().last_write(self.bucket, key);
        let Some(LastWrite { context, blind_until: Some(until), .. }) = written else {
            return Ok(None);
        };
        if until <= Instant::now() || i32::try_from(by).is_err() {
            return Ok(None); // a large increment must be checked for overflow before it is applied
        }
        let edit = &KeyEdit::Increment(by);
        let write = |by| KeyWrite {
            key,
            edit,
            operation: layout::blind_increment(self.kind, by),
            context: Some(&context),
            ttl: Ttl::default(),
            returning: true,
        };
        let after = self.write(&write(by)).await.map_err(RedisError::from_write)?;
        let read_value = match after {
            Some(after) => after.value,
            // The coordinator did not return the value.
            None => self.read(key).await.map_err(RedisError::uncertain)?.value,
        };
        if self.hides_collection(key, &read_value, by).await.map_err(RedisError::after_write)? {
            let removal = KeyWrite { operation: layout::remove_counter(), ..write(by) };
            return self.write(&removal).await.map(|_| None).map_err(RedisError::uncertain);
        }
        let Some(sum) = layout::number_in::<i128>(&read_value) else { return Ok(None) };
        if let Ok(sum) = sum.try_into() {
            return Ok(Some(sum));
        }
        self.write(&write(-by)).await.map_err(RedisError::uncertain)?;
        Err(RedisError::OVERFLOW)
    }

    /// Returns true if a blind increment has created a counter in the head of a collection.
    async fn hides_collection(&self, key: &Bytes, head: &ReadValue, by: i64) -> RedisResult<bool> {
        let is_new = layout::string_in_map(head).is_some_and(|sum| integer(&sum) == Ok(by));
        Ok(is_new
            && (format::deadline(head).is_some() || self.rows(key).has_more_bytes_than(0).await?))
    }

    async fn write(&self, write: &KeyWrite<'_>) -> Result<Option<UpdatedValue>, RequestError> {
        let KeyWrite { key, ref operation, context, ttl, returning, .. } = *write;
        let options = Options { returning, ttl, ..self.options.clone() };
        let started = Instant::now();
        let session = context.cloned().unwrap_or_else(|| Bytes::new().into());
        // Without a context, the coordinator applies a new expiry to all that a strict read finds.
        let context = context.filter(|_| !matches!(write.edit, KeyEdit::Expire(_)));
        let written = self
            .gateway
            .client
            .change_in_session(&self.record_key(key), operation, context, &session, &options)
            .await?;

        let blind_until = written
            .after
            .as_ref()
            .is_some_and(|after| layout::is_plain_number(&after.value))
            .then(|| started + BLIND_WRITE_WINDOW);
        let mut history = self.history.lock();
        history.set_last_write(
            self.bucket,
            key,
            LastWrite::new(written.session_context().clone(), blind_until, &written.receipt),
        );
        history.record_write(self.sequence, &written.receipt);
        Ok(written.after)
    }
}

impl KeyWrite<'_> {
    /// Returns the sum or count for the reply, as computed by the coordinator.
    fn integer_reply(&self, before: &ReadReply, after: &UpdatedValue) -> Option<i64> {
        match self.edit {
            KeyEdit::Increment(_) => layout::number_in(&after.value),
            KeyEdit::Expire(end) => {
                // The key may have expired before an extension arrived.
                let old = before.expires_ms?;
                let extends = end.is_none_or(|new| old < new.unsigned_abs());
                (extends && after.value.is_absent()).then_some(0)
            }
            _ => None,
        }
    }
}
