//! Appending to a log: allocating an offset, writing the entry and publishing it.
//!
//! An append returns only after the high watermark has reached its offset. The watermark passes an
//! offset only when that offset is *decided*: it holds an entry, or it was *sealed* by a delete
//! that makes a late write fail. A slow writer therefore either fills its offset before the
//! watermark passes it, or finds it sealed and allocates another one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use atoll_antientropy::{Increment, Operation};
use bytes::Bytes;
use futures_util::future::{try_join, try_join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{
    BATCH_SIZE, END, GAPS, HIGH, Log, OPERATION_PREFIX,
    layout::{Gap, Layout},
    revisioned_value, sort_key,
};
use crate::{
    ChangeCondition, ErrorCode, Options, RequestError, Ttl, request::check_limits, strong::step_of,
};

/// The time that a writer waits for the entries before its own. It then seals their offsets.
const MISSING_ENTRY_TIMEOUT: Duration = Duration::from_secs(1);

/// The initial and maximum delay before missing entries are read again.
const INITIAL_POLL_DELAY: Duration = Duration::from_millis(1);
const MAX_POLL_DELAY: Duration = Duration::from_millis(50);

/// The maximum number of offsets that one append allocates.
const OFFSETS_MAX: usize = 8;

/// The maximum number of attempts to publish an entry that was written.
const PUBLISH_ATTEMPTS: usize = 3;

/// The time for which an append's operation ID is remembered.
const OPERATION_TTL: Ttl = Ttl::For(Duration::from_secs(24 * 60 * 60));

/// The bucket and the name of a log.
type LogName = (Option<String>, String);

/// The logs to which a client is appending.
#[derive(Default)]
pub(crate) struct AppendGroups(Mutex<BTreeMap<LogName, Weak<AppendGroup>>>);

/// The concurrent appends of one client to one log. One of them publishes for all (group commit).
#[derive(Default)]
struct AppendGroup {
    /// The unpublished offsets that these appends have written, which need not be read.
    written: Mutex<BTreeSet<u64>>,
    /// The highest offset known to be published. The append that publishes holds the lock.
    published: tokio::sync::Mutex<u64>,
}

impl AppendGroups {
    fn join(&self, log: &Log<'_>) -> Arc<AppendGroup> {
        let (mut groups, name) = (self.0.lock(), (log.options.bucket.clone(), log.name.clone()));
        groups.get(&name).and_then(Weak::upgrade).unwrap_or_else(|| {
            groups.retain(|_, group| group.strong_count() > 0);
            let group = Arc::default();
            groups.insert(name, Arc::downgrade(&group));
            group
        })
    }
}

impl Log<'_> {
    /// Appends an entry and returns its offset. Every later read includes the entry. If another
    /// writer has crashed in the middle of an append, this takes one second longer than usual.
    ///
    /// # Errors
    /// See [`RequestError`]. If the error's effect is unknown, the entry may have been appended or
    /// may appear with the next append.
    pub async fn append(&self, value: impl Into<Bytes>) -> Result<u64, RequestError> {
        self.append_as(value.into(), None).await
    }

    /// Like [`Log::append`], but all calls with the same operation ID append one entry and return
    /// the same offset. The ID occupies one small key, which expires after 24 hours.
    ///
    /// # Errors
    /// See [`RequestError`]. It is safe to retry. Fails with [`ErrorCode::OperationIdReused`] if
    /// the ID was used for a different value.
    pub async fn append_once(
        &self,
        value: impl Into<Bytes>,
        operation_id: u128,
    ) -> Result<u64, RequestError> {
        self.append_as(value.into(), Some(operation_id)).await
    }

    async fn append_as(&self, value: Bytes, id: Option<u128>) -> Result<u64, RequestError> {
        // An entry that exceeds a limit must not consume an offset.
        let bucket = self.client.bucket(&self.options).await?;
        self.client.resolve_quorum(&self.options, bucket.definition()).await?;
        check_limits(&self.key(&sort_key(u64::MAX)), value.len(), bucket.definition())?;
        let group = self.client.append_groups.join(self);
        let offset = self.write_entry(&value, id).await?;
        group.written.lock().insert(offset);
        let mut attempts = 1;
        // Failures here occur after the entry was written.
        while let Err(error) = self.publish(&group, offset).await {
            if attempts == PUBLISH_ATTEMPTS {
                let progress =
                    format!("the entry was written at offset {offset} and may appear later");
                return Err(error.after_partial_write(&progress));
            }
            attempts += 1;
        }
        Ok(offset)
    }

    /// Writes the entry at a new offset, unless the operation has already written it.
    async fn write_entry(&self, value: &Bytes, id: Option<u128>) -> Result<u64, RequestError> {
        // The record of an operation is `OFFSET DIGEST`.
        let operation = id.map(|id| {
            (
                self.key(&format!("{OPERATION_PREFIX}{id:032x}")),
                blake3::hash(value).to_hex()[..16].to_owned(),
            )
        });
        for _ in 0..OFFSETS_MAX {
            if let Some((key, digest)) = &operation
                && let Some(offset) = self.recorded_offset(key, digest).await?
            {
                return Ok(offset);
            }
            let Some((offset, allocated)) = self.allocate().await? else { continue };
            let (key, unused) =
                (self.key(&sort_key(offset)), ChangeCondition::UnusedSince { offset, allocated });
            let written = match &operation {
                None => self
                    .client
                    .put(&key, value.clone(), None, &self.only_if(unused))
                    .await
                    .map(drop),
                Some((record, digest)) => {
                    let entry = self.client.transaction().put(&key, value.clone()).only_if(unused);
                    let both = entry.put(record, format!("{offset} {digest}")).ttl(OPERATION_TTL);
                    both.only_if(ChangeCondition::Absent).commit(&self.options).await.map(drop)
                }
            };
            let Err(error) = written else { return Ok(offset) };
            // Spare the next writer the wait. If this fails, that writer seals the offset.
            let _ = self.seal(offset).await;
            // A condition fails if the offset was sealed, if the minimum revision has passed it, if
            // a seal may have been collected, or if a concurrent attempt has recorded the
            // operation.
            if error.code() != Some(ErrorCode::ConditionNotMet) {
                return Err(error);
            }
        }
        let detail = format!(
            "cannot append to the log `{}`: other writers skipped {OFFSETS_MAX} offsets because \
             the entry was not written within {} s. Retry when the cluster is less busy",
            self.name,
            MISSING_ENTRY_TIMEOUT.as_secs()
        );
        Err(RequestError::refused(ErrorCode::DeadlinePassed, detail))
    }

    /// Returns the offset at which an operation has written its entry, if it has.
    async fn recorded_offset(&self, key: &[u8], digest: &str) -> Result<Option<u64>, RequestError> {
        let (_, record) = revisioned_value(&self.client.read(key, &self.options).await?)?;
        let Some(record) = record else { return Ok(None) };
        let fields = std::str::from_utf8(&record).ok().and_then(|text| text.split_once(' '));
        let invalid = || self.invalid_row(format_args!("{OPERATION_PREFIX}ID"));
        let (offset, recorded_digest) = fields.ok_or_else(invalid)?;
        if recorded_digest != digest {
            let detail = format!(
                "cannot append to the log `{}`: the operation ID was used for a different value at \
                 offset {offset}. Use a new ID for each entry",
                self.name
            );
            return Err(RequestError::refused(ErrorCode::OperationIdReused, detail));
        }
        offset.parse().map(Some).map_err(|_| invalid())
    }

    /// Allocates an offset and returns it with the revision of the allocation. Returns `None` if
    /// the offsets had to pass the minimum revision first.
    async fn allocate(&self) -> Result<Option<(u64, u64)>, RequestError> {
        let next = Operation::Increment(Increment::Once(1));
        let options = self.only_if(ChangeCondition::AtLeastMinRevision);
        match self.client.change(self.key(END), &next, None, &options).await {
            Err(error) if error.revision().is_some() => {
                self.skip_to_min_revision().await.map(|()| None)
            }
            allocated => {
                let consensus =
                    allocated?.receipt.consensus.ok_or_else(|| self.invalid_row(END))?;
                let offset = consensus.sum.and_then(|sum| u64::try_from(sum).ok());
                Ok(Some((offset.ok_or_else(|| self.invalid_row(END))?, consensus.revision)))
            }
        }
    }

    /// Raises the high watermark to at least `offset`, after all offsets before it are decided.
    async fn publish(&self, group: &AppendGroup, offset: u64) -> Result<(), RequestError> {
        // All offsets before this one are allocated by now, so they share one timeout.
        let deadline = Instant::now() + MISSING_ENTRY_TIMEOUT;
        let mut published = group.published.lock().await;
        if *published >= offset {
            return Ok(());
        }
        let (high, (layout, _)) = try_join(self.high_watermark(), self.layout_with(offset)).await?;
        let mut decided = high.max(layout.trimmed);
        if decided < offset {
            self.decide(group, &layout, decided, deadline).await?;
            decided = offset;
            while group.written.lock().contains(&(decided + 1)) {
                decided += 1;
            }
            self.raise_high_watermark(decided).await?;
        }
        *published = decided;
        group.written.lock().retain(|written| *written > decided);
        Ok(())
    }

    /// Decides the offsets from `after + 1` to `layout.last`. Offsets that are still empty at the
    /// deadline are sealed.
    async fn decide(
        &self,
        group: &AppendGroup,
        layout: &Layout,
        mut after: u64,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        while layout.skip_gaps(after) < layout.last {
            let offsets = layout.next(after, BATCH_SIZE);
            after = *offsets.end();
            let (mut missing, mut delay) = (Vec::from_iter(offsets), INITIAL_POLL_DELAY);
            loop {
                missing.retain(|offset| !group.written.lock().contains(offset));
                let entries = self.entries(missing).await?.into_iter();
                missing = entries.filter_map(|(at, entry)| (entry.0 == 0).then_some(at)).collect();
                if missing.is_empty() || Instant::now() >= deadline {
                    break;
                }
                sleep(delay).await;
                delay = MAX_POLL_DELAY.min(delay * 2);
            }
            if layout.is_unrecorded_gap(after, missing.len() as u64) {
                after = layout.segment_end(after) - BATCH_SIZE;
                continue;
            }
            try_join_all(missing.into_iter().map(|offset| self.seal(offset))).await?;
        }
        Ok(())
    }

    /// Sets the high watermark unless it is higher. The key stores it negated, so that the
    /// condition "at least" makes this one atomic step, which concurrent writers never repeat.
    async fn raise_high_watermark(&self, offset: u64) -> Result<(), RequestError> {
        let negated = -i64::try_from(offset).map_err(|_| self.invalid_row(END))?;
        let options = self.only_if(ChangeCondition::AtLeast(negated));
        match self.client.put(self.key(HIGH), negated.to_string(), None, &options).await {
            Err(error) if error.revision().is_none() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Prevents an offset from being written. An entry that was already written is unaffected.
    async fn seal(&self, offset: u64) -> Result<(), RequestError> {
        let options = self.only_if(ChangeCondition::Revision(0));
        match self.client.delete(self.key(&sort_key(offset)), None, &options).await {
            Err(error) if error.revision().is_none() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Moves the row `END` above the minimum revision and records the gap, unless another writer
    /// does.
    async fn skip_to_min_revision(&self) -> Result<(), RequestError> {
        // The rejected increment took a step above the minimum revision, and this read reports that
        // step.
        let last = self.client.read(self.key(END), &self.options).await?;
        let step = last.context.as_ref().and_then(|context| step_of(context.as_bytes()));
        let (last_revision, last) = self.parse_number(END, &last)?;
        let high = self.high_watermark().await?;
        let (layout, [_, gaps_revision]) = self.layout_with(last.max(high)).await?;
        // Writers that were rejected at the same time must not each add a gap.
        let check =
            self.client.transaction().check(&self.key(END), ChangeCondition::AtLeastMinRevision);
        match check.commit(&self.options).await {
            Err(error) if error.code() == Some(ErrorCode::ConditionNotMet) => {}
            done => return done.map(drop),
        }
        // If the row `END` has lost changes, gaps and entries beyond it may have survived.
        let mut from = layout.last.max(layout.gaps.last().map_or(0, |gap| gap.to));
        while let Some((offset, _)) = self
            .entries(from + 1..=from + BATCH_SIZE)
            .await?
            .into_iter()
            .rfind(|(_, (_, value))| value.is_some())
        {
            from = offset;
        }
        let to = from.max(step.unwrap_or(0));
        let mut gaps = layout.gaps;
        gaps.retain(|gap| gap.to > layout.trimmed);
        gaps.push(Gap { from, to });
        let jump = self
            .client
            .transaction()
            .put(&self.key(END), to.to_string())
            .only_if(ChangeCondition::Revision(last_revision))
            .put(&self.key(GAPS), Gap::encode(&gaps))
            .only_if(ChangeCondition::Revision(gaps_revision));
        match jump.commit(&self.options).await {
            Err(error) if error.code() != Some(ErrorCode::ConditionNotMet) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn only_if(&self, only_if: ChangeCondition) -> Options {
        Options { only_if, ..self.options.clone() }
    }
}
