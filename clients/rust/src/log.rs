//! Totally ordered, append-only logs with resumable readers.
//!
//! A log is built from strong keys. Allocated offsets and written entries are never rolled back, so
//! all readers see the same entries at the same offsets.
//!
//! ```text
//!   NAME/last     the last offset that was allocated
//!   NAME/first    the offset before which entries were trimmed
//!   NAME/gaps     ranges of offsets that were skipped, one `FROM TO` per line
//!   NAME/12       an entry; deleted if it was trimmed or its writer never wrote it
//! ```
//!
//! An offset is never used for two entries. After an event that may have lost entries, the
//! cluster's minimum revision ([`MinRevision`]) is above all offsets issued so far. The next append
//! finds `NAME/last` below that minimum, moves it above, and records the gap. A reader whose
//! position is inside a gap has seen entries that are lost, and gets [`ErrorCode::PositionLost`].

use std::{fmt::Display, ops::RangeInclusive, time::Duration};

use atoll_antientropy::{Increment, Operation};
use bytes::Bytes;
use tokio::time::timeout;

use self::layout::{Gap, Layout};
use crate::{
    ChangeCondition, Client, ErrorCode, Options, ReadReply, ReadValue, RequestError,
    bucket::MinRevision, strong::step_of,
};

mod layout;

/// The time that readers wait for entries whose offsets were allocated. After that they skip the
/// entries, and the writers allocate new offsets.
const MISSING_ENTRY_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of entries that are read or deleted in one batch.
const BATCH_SIZE: u64 = 100;

/// A handle to a log; see [`Client::log`].
pub struct Log<'a> {
    client: &'a Client,
    name: String,
    options: Options,
}

/// An entry of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's offset. Offsets start at 1 and increase, but may have gaps.
    pub number: u64,
    /// The appended value.
    pub value: Bytes,
}

/// A batch of consecutive log entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogPage {
    /// The entries, in offset order.
    pub entries: Vec<LogEntry>,
    /// The position from which to continue reading. Every entry up to this offset was returned or
    /// permanently skipped.
    pub after: u64,
    /// The last allocated offset. If it exceeds `after`, more entries exist or are about to be
    /// written.
    pub last: u64,
}

impl Client {
    /// Returns a handle to a log in a strong bucket. The first append creates the log.
    ///
    /// ```no_run
    /// # async fn example(client: atoll_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use atoll_client::Options;
    ///
    /// let options = Options { bucket: Some("logs".into()), ..Options::default() };
    /// let log = client.log("orders", &options);
    /// log.append("two apples").await?;
    /// let mut position = log.start().await?; // each reader tracks its own position
    /// loop {
    ///     let page = log.wait(position, 100).await?;
    ///     page.entries.iter().for_each(|entry| println!("{}: {:?}", entry.number, entry.value));
    ///     position = page.after;
    /// }
    /// # }
    /// ```
    pub fn log(&self, name: &str, options: &Options) -> Log<'_> {
        Log { client: self, name: name.to_owned(), options: options.clone() }
    }
}

impl Log<'_> {
    /// Appends an entry and returns its offset.
    ///
    /// # Errors
    /// See [`RequestError`]. If the error's effect is unknown, the entry may have been appended or
    /// may still appear.
    pub async fn append(&self, value: impl Into<Bytes>) -> Result<u64, RequestError> {
        let value = value.into();
        loop {
            let next = Operation::Increment(Increment::Once(1));
            let options = self.only_if(ChangeCondition::AtLeastMinRevision);
            let allocated = match self.client.change(&self.key("last"), &next, None, &options).await
            {
                Err(error) if error.revision().is_some() => {
                    self.skip_to_min_revision().await?;
                    continue;
                }
                allocated => allocated?,
            };
            let sum = allocated.receipt.consensus.and_then(|consensus| consensus.sum);
            let offset =
                sum.and_then(|sum| u64::try_from(sum).ok()).ok_or_else(invalid_log_error)?;
            let options = self.only_if(ChangeCondition::UnusedSince(offset));
            match self.client.put(&self.key(offset), value.clone(), None, &options).await {
                Ok(_) => return Ok(offset),
                // The minimum revision was raised after the offset was allocated.
                Err(error) if error.revision() == Some(0) => self.seal_offset(offset).await?,
                // This writer was so slow that readers have skipped the offset.
                Err(error) if error.revision().is_some() => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Moves `NAME/last` above the minimum revision and records the gap, unless another writer
    /// does.
    async fn skip_to_min_revision(&self) -> Result<(), RequestError> {
        // The rejected increment took a step above the minimum revision, and this read reports that
        // step.
        let last = self.client.read(&self.key("last"), &self.options).await?;
        let step = last.context.as_ref().and_then(|context| step_of(context.as_bytes()));
        let (last_revision, last) = parse_number(&last)?;
        let (layout, [_, gaps_revision]) = self.layout_with(last).await?;
        // Writers that were rejected at the same time must not each add a gap.
        let check =
            self.client.transaction().check(&self.key("last"), ChangeCondition::AtLeastMinRevision);
        match check.commit(&self.options).await {
            Err(error) if error.code() == Some(ErrorCode::ConditionNotMet) => {}
            done => return done.map(drop),
        }
        // If `NAME/last` has lost changes, entries beyond it may have survived.
        let mut from = layout.last;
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
            .put(&self.key("last"), to.to_string())
            .only_if(ChangeCondition::Revision(last_revision))
            .put(&self.key("gaps"), Gap::encode(&gaps))
            .only_if(ChangeCondition::Revision(gaps_revision));
        match jump.commit(&self.options).await {
            Err(error) if error.code() == Some(ErrorCode::ConditionNotMet) => Ok(()),
            Err(error) => Err(error),
            // Wake the readers that are watching the next entry, which will now never be written.
            Ok(_) if from < to => self.seal_offset(from + 1).await,
            Ok(_) => Ok(()),
        }
    }

    /// Returns the position before the oldest entry that was not trimmed.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn start(&self) -> Result<u64, RequestError> {
        Ok(self.layout().await?.0.trimmed)
    }

    /// Returns the position from which a reader can resume after its position `after` was rejected:
    /// it gets all retained entries that it has not seen. Returns `after` if that is valid.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn resume_point(&self, after: u64) -> Result<u64, RequestError> {
        Ok(self.layout().await?.0.nearest(after))
    }

    /// Returns up to `max` entries that follow the offset `after`, in order.
    ///
    /// # Errors
    /// See [`RequestError`]. Returns [`ErrorCode::PositionTrimmed`] if entries after `after` were
    /// trimmed, and [`ErrorCode::PositionLost`] if `after` is not an offset of this log. Retrying
    /// does not help in either case; see [`Log::resume_point`].
    pub async fn read(&self, after: u64, max: usize) -> Result<LogPage, RequestError> {
        let (layout, _) = self.layout().await?;
        layout.check(&self.name, after)?;
        let mut page =
            LogPage { entries: Vec::new(), after: layout.skip_gaps(after), last: layout.last };
        let mut has_skipped = false;
        'read: while page.after < page.last && page.entries.len() < max {
            for (offset, entry) in self.entries(layout.next(page.after, BATCH_SIZE)).await? {
                match entry {
                    (0, _) => break 'read, // The offset is allocated, but not written yet.
                    (_, Some(_)) if page.entries.len() == max => break 'read,
                    (_, Some(value)) => page.entries.push(LogEntry { number: offset, value }),
                    (_, None) => has_skipped = true,
                }
                page.after = layout.skip_gaps(offset);
            }
        }
        // A deleted entry may be the work of a trim that began after the layout was read.
        if has_skipped {
            self.layout().await?.0.check(&self.name, after)?;
        }
        Ok(page)
    }

    /// Like [`Log::read`], but waits until at least one entry is available. If several writers have
    /// allocated offsets and stalled, they share a single timeout.
    ///
    /// # Errors
    /// See [`RequestError`]. It is safe to retry.
    pub async fn wait(&self, after: u64, max: usize) -> Result<LogPage, RequestError> {
        let mut from = after;
        loop {
            let page = self.read(from, max).await?;
            if !page.entries.is_empty() {
                return Ok(page);
            }
            from = page.after;
            self.wait_or_skip(&page).await?;
        }
    }

    /// Waits for the entry that follows `page`. If it does not appear in time, permanently skips
    /// all missing entries up to the last allocated offset.
    ///
    /// # Errors
    /// See [`RequestError`]. It is safe to retry.
    pub async fn wait_or_skip(&self, page: &LogPage) -> Result<(), RequestError> {
        let next = self.key(page.after.saturating_add(1));
        let mut watch = self.client.watch(&next, Some(0), &self.options);
        let arrival = async { while watch.next().await.is_err() {} };
        if timeout(MISSING_ENTRY_TIMEOUT, arrival).await.is_ok() {
            return Ok(());
        }
        let mut after = page.after;
        if after >= page.last {
            return Ok(());
        }
        let (layout, _) = self.layout().await?;
        layout.check(&self.name, after)?;
        let last = page.last.min(layout.last);
        while layout.skip_gaps(after) < last {
            let offsets = layout.next(after, BATCH_SIZE);
            let end = last.min(*offsets.end());
            let mut missing = self.entries(*offsets.start()..=end).await?;
            missing.retain(|(_, (revision, _))| *revision == 0);
            // `NAME/gaps` has lost the record of a gap, which is too wide to close entry by entry.
            if missing.len() as u64 == BATCH_SIZE && last - end > MinRevision::GAP / 2 {
                let detail = format!(
                    "cannot read the log `{}` after offset {after}: the record of which offset \
                     follows it was lost. Resume after offset {last}",
                    self.name
                );
                return Err(RequestError::refused(ErrorCode::PositionLost, detail));
            }
            for (offset, _) in missing {
                self.seal_offset(offset).await?;
            }
            after = end;
        }
        Ok(())
    }

    /// Deletes all entries before the offset `before`.
    ///
    /// # Errors
    /// See [`RequestError`]. It is safe to retry.
    pub async fn trim(&self, before: u64) -> Result<(), RequestError> {
        // `NAME/first` moves before a batch is deleted, so that no reader mistakes a trimmed entry
        // for an unused offset. An interrupted trim may therefore have left its last batch behind.
        let (layout, _) = self.layout().await?;
        self.delete(layout.trimmed.saturating_sub(BATCH_SIZE) + 1..=layout.trimmed).await?;
        let end = before.saturating_sub(1).min(layout.last);
        loop {
            let (layout, [first_revision, _]) = self.layout().await?;
            let offsets = layout.next(layout.trimmed, BATCH_SIZE);
            let offsets = *offsets.start()..=end.min(*offsets.end());
            if offsets.is_empty() {
                return Ok(());
            }
            let (key, first) = (self.key("first"), (offsets.end() + 1).to_string());
            match self.client.compare_and_set(&key, first_revision, first, &self.options).await {
                Ok(_) => self.delete(offsets).await?,
                Err(error) if error.revision().is_some() => {} // A concurrent trim.
                Err(error) => return Err(error),
            }
        }
    }

    /// Deletes the entries in a range that are not deleted yet.
    async fn delete(&self, offsets: RangeInclusive<u64>) -> Result<(), RequestError> {
        let mut entries = self.entries(offsets).await?;
        entries.retain(|(_, (revision, value))| *revision == 0 || value.is_some());
        let deletes = entries.into_iter().map(|(offset, _)| async move {
            self.client.delete(&self.key(offset), None, &self.options).await
        });
        futures_util::future::try_join_all(deletes).await.map(drop)
    }

    /// Reads the entries in a range, each with its offset.
    async fn entries(
        &self,
        offsets: RangeInclusive<u64>,
    ) -> Result<Vec<(u64, RevisionedValue)>, RequestError> {
        let keys: Vec<Bytes> = offsets.clone().map(|offset| self.key(offset)).collect();
        let found = self.client.read_many(&keys, &self.options).await;
        offsets.zip(found).map(|(offset, found)| Ok((offset, revisioned_value(&found?)?))).collect()
    }

    /// Reads the layout. Also returns the revisions of `NAME/first` and `NAME/gaps`.
    async fn layout(&self) -> Result<(Layout, [u64; 2]), RequestError> {
        // `NAME/last` is read first, so that the result includes all gaps below it.
        let (_, last) = parse_number(&self.client.read(&self.key("last"), &self.options).await?)?;
        self.layout_with(last).await
    }

    async fn layout_with(&self, last: u64) -> Result<(Layout, [u64; 2]), RequestError> {
        let keys = [self.key("first"), self.key("gaps")];
        let found = self.client.read_many(&keys, &self.options).await;
        let found = found.into_iter().collect::<Result<Vec<_>, _>>()?;
        let ((first_revision, first), (gaps_revision, gaps)) =
            (parse_number(&found[0])?, revisioned_value(&found[1])?);
        let gaps = Gap::decode(&gaps.unwrap_or_default()).ok_or_else(invalid_log_error)?;
        Ok((Layout::new(first, last, gaps), [first_revision, gaps_revision]))
    }

    /// Prevents an offset from being written. An entry that was already written is unaffected.
    async fn seal_offset(&self, offset: u64) -> Result<(), RequestError> {
        let options = self.only_if(ChangeCondition::Revision(0));
        match self.client.delete(&self.key(offset), None, &options).await {
            Err(error) if error.revision().is_none() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn only_if(&self, only_if: ChangeCondition) -> Options {
        Options { only_if, ..self.options.clone() }
    }

    fn key(&self, suffix: impl Display) -> Bytes {
        format!("{}/{suffix}", self.name).into()
    }
}

/// The revision and the value of a strong key.
type RevisionedValue = (u64, Option<Bytes>);

/// Returns the revision of a strong key and its value as a number; no value is 0.
fn parse_number(reply: &ReadReply) -> Result<(u64, u64), RequestError> {
    let (revision, value) = revisioned_value(reply)?;
    let Some(value) = value else { return Ok((revision, 0)) };
    let number = std::str::from_utf8(&value).ok().and_then(|text| text.parse::<i64>().ok());
    Ok((revision, number.and_then(|number| number.try_into().ok()).ok_or_else(invalid_log_error)?))
}

fn revisioned_value(reply: &ReadReply) -> Result<RevisionedValue, RequestError> {
    match &reply.value {
        ReadValue::Strong { revision, value } => Ok((*revision, value.clone())),
        other => Err(RequestError::OtherKind(other.kind())),
    }
}

fn invalid_log_error() -> RequestError {
    RequestError::Limit(
        "NAME/last, NAME/first or NAME/gaps holds a value that the log did not write".into(),
    )
}
