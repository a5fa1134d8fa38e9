//! Totally ordered, append-only logs with resumable readers.
//!
//! A log is built from strong keys. Writers decide every offset (`log/append.rs`) before the *high
//! watermark* passes it, and readers stop at that watermark, as in Kafka. All readers therefore see
//! the same entries at the same offsets, and they never write or wait for a writer.
//!
//! ```text
//!   NAME/last     the last offset that was allocated
//!   NAME/high     the high watermark, negated
//!   NAME/first    the offset before which entries were trimmed
//!   NAME/gaps     ranges of offsets that were skipped, one `FROM TO` per line
//!   NAME/12       an entry; deleted if it was trimmed or its writer never wrote it
//!   NAME/op-ID    the offset that the append with this operation ID has written
//! ```
//!
//! An offset is never used for two entries. After an event that may have lost entries, the
//! cluster's minimum revision ([`MinRevision`]) is above all offsets issued so far. The next append
//! finds `NAME/last` below that minimum, moves it above, and records the gap. A reader whose
//! position is inside a gap has seen entries that are lost, and gets [`ErrorCode::PositionLost`].

use std::{fmt::Display, ops::RangeInclusive};

use bytes::Bytes;

pub(crate) use self::append::AppendGroups;
use self::layout::{Gap, Layout};
use crate::{Client, ErrorCode, Options, ReadReply, ReadValue, RequestError, Ttl};

mod append;
mod layout;

/// The number of entries that are checked or deleted in one batch.
const BATCH_SIZE: u64 = 100;

/// The total size of the values after which a page ends.
const PAGE_BYTES: usize = 1 << 20;

/// The minimum and maximum number of entries that a reader requests at once. It requests the
/// minimum until it has seen small entries, which bounds its memory.
const READ_BATCH_SIZES: (usize, usize) = (4, 32);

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
    /// The high watermark: the last offset that can be read. If it exceeds `after`, the log
    /// continues after this page.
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
        // An append makes several writes, which cannot share an operation ID or a condition. The
        // keys of a log do not expire, whatever the bucket's TTL; entries are removed by trimming.
        let (only_if, ttl) = (Default::default(), Ttl::Forever);
        let options = Options { operation: None, only_if, ttl, ..options.clone() };
        Log { client: self, name: name.to_owned(), options }
    }
}

impl Log<'_> {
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

    /// Returns up to `max` entries that follow the offset `after`, in order. A page also ends
    /// after about 1 MiB. It is empty only at the end of the log, or if `max` is 0.
    ///
    /// # Errors
    /// See [`RequestError`]. Returns [`ErrorCode::PositionTrimmed`] if entries after `after` were
    /// trimmed, and [`ErrorCode::PositionLost`] if `after` is not an offset of this log. Retrying
    /// does not help in either case; see [`Log::resume_point`].
    pub async fn read(&self, after: u64, max: usize) -> Result<LogPage, RequestError> {
        let (layout, _) = self.layout().await?;
        self.read_page(&layout, after, max).await
    }

    async fn read_page(
        &self,
        layout: &Layout,
        after: u64,
        max: usize,
    ) -> Result<LogPage, RequestError> {
        layout.check(&self.name, after)?;
        let mut page =
            LogPage { entries: Vec::new(), after: layout.skip_gaps(after), last: layout.last };
        let (mut bytes, mut has_skipped, mut never_written) = (0, false, 0);
        let (min_batch, max_batch) = READ_BATCH_SIZES;
        let mut batch = min_batch;
        'read: while page.after < page.last && page.entries.len() < max && bytes < PAGE_BYTES {
            let mut largest = 1;
            for (offset, entry) in self.entries(layout.next(page.after, batch as u64)).await? {
                // Below the watermark, an offset has no revision only if it was lost or collected.
                never_written = if entry.0 == 0 { never_written + 1 } else { 0 };
                match entry.1 {
                    Some(_) if page.entries.len() == max || bytes >= PAGE_BYTES => break 'read,
                    Some(value) => {
                        (bytes, largest) = (bytes + value.len(), largest.max(value.len()));
                        page.entries.push(LogEntry { number: offset, value });
                    }
                    None => has_skipped = true,
                }
                page.after = layout.skip_gaps(offset);
            }
            batch = (PAGE_BYTES / largest).clamp(min_batch, max_batch);
            if layout.is_unrecorded_gap(page.after, never_written) {
                if !page.entries.is_empty() {
                    break;
                }
                let detail = format!(
                    "cannot read the log `{}` after offset {after}: the record of which offset \
                     follows it was lost. Resume after offset {}",
                    self.name,
                    layout.segment_end(page.after)
                );
                return Err(RequestError::refused(ErrorCode::PositionLost, detail));
            }
        }
        // A deleted entry may be the work of a trim that began after the layout was read.
        if has_skipped {
            self.layout().await?.0.check(&self.name, after)?;
        }
        Ok(page)
    }

    /// Like [`Log::read`], but waits until at least one entry is available. This is cancel safe.
    ///
    /// # Errors
    /// See [`Log::read`]. It is safe to retry.
    pub async fn wait(&self, mut after: u64, max: usize) -> Result<LogPage, RequestError> {
        let mut watermarks = self.client.watch(&self.key("high"), None, &self.options);
        loop {
            let high = match watermarks.next().await {
                // The watermark was rolled back. The next one shows whether `after` is still valid.
                Err(error) if error.code() == Some(ErrorCode::PositionLost) => continue,
                reply => parse_number(&reply?, -1)?.1,
            };
            // A watch may lag behind a watermark that this reader has seen.
            let layout = match high < after {
                true => self.layout().await?.0,
                false => self.layout_with(high).await?.0,
            };
            let page = self.read_page(&layout, after, max.max(1)).await?;
            if !page.entries.is_empty() {
                return Ok(page);
            }
            after = page.after;
        }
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

    /// Reads the entries at the given offsets, each with its offset.
    async fn entries(
        &self,
        offsets: impl IntoIterator<Item = u64>,
    ) -> Result<Vec<(u64, RevisionedValue)>, RequestError> {
        let offsets = Vec::from_iter(offsets);
        let keys: Vec<Bytes> = offsets.iter().map(|offset| self.key(offset)).collect();
        let found = offsets.into_iter().zip(self.client.read_many(&keys, &self.options).await);
        found.map(|(offset, found)| Ok((offset, revisioned_value(&found?)?))).collect()
    }

    async fn high_watermark(&self) -> Result<u64, RequestError> {
        Ok(parse_number(&self.client.read(&self.key("high"), &self.options).await?, -1)?.1)
    }

    /// Reads the layout up to the high watermark. Also returns the revisions of `NAME/first` and
    /// `NAME/gaps`.
    async fn layout(&self) -> Result<(Layout, [u64; 2]), RequestError> {
        // The watermark is read first, so that the result includes all gaps below it.
        self.layout_with(self.high_watermark().await?).await
    }

    async fn layout_with(&self, last: u64) -> Result<(Layout, [u64; 2]), RequestError> {
        let keys = [self.key("first"), self.key("gaps")];
        let found = self.client.read_many(&keys, &self.options).await;
        let found = found.into_iter().collect::<Result<Vec<_>, _>>()?;
        let ((first_revision, first), (gaps_revision, gaps)) =
            (parse_number(&found[0], 1)?, revisioned_value(&found[1])?);
        let gaps = Gap::decode(&gaps.unwrap_or_default()).ok_or_else(invalid_log_error)?;
        Ok((Layout::new(first, last, gaps), [first_revision, gaps_revision]))
    }

    fn key(&self, suffix: impl Display) -> Bytes {
        format!("{}/{suffix}", self.name).into()
    }
}

/// The revision and the value of a strong key.
type RevisionedValue = (u64, Option<Bytes>);

/// Returns the revision of a strong key and its value times `sign`; no value is 0.
fn parse_number(reply: &ReadReply, sign: i64) -> Result<(u64, u64), RequestError> {
    let (revision, value) = revisioned_value(reply)?;
    let Some(value) = value else { return Ok((revision, 0)) };
    let number = std::str::from_utf8(&value).ok().and_then(|text| text.parse::<i64>().ok());
    Ok((
        revision,
        number
            .and_then(|number| number.checked_mul(sign)?.try_into().ok())
            .ok_or_else(invalid_log_error)?,
    ))
}

fn revisioned_value(reply: &ReadReply) -> Result<RevisionedValue, RequestError> {
    match &reply.value {
        ReadValue::Strong { revision, value, .. } => Ok((*revision, value.clone())),
        other => Err(RequestError::OtherKind(other.kind())),
    }
}

fn invalid_log_error() -> RequestError {
    RequestError::Limit(
        "a key of the log, such as NAME/last, holds a value that the log did not write".into(),
    )
}
