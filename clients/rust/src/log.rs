//! Totally ordered, append-only logs with resumable readers.
//!
//! A log is one key of a sorted strong bucket. Writers decide every offset (`log/append.rs`) before
//! the *high watermark* passes it, and readers stop at that watermark, as in Kafka. All readers
//! therefore see the same entries at the same offsets, and they never write or wait for a writer.
//!
//! ```text
//!   00…012           an entry, under its offset in 20 digits; deleted if trimmed or never written
//!   atoll/log/end    the last offset that was allocated
//!   atoll/log/first  the offset before which entries were trimmed
//!   atoll/log/gaps   ranges of offsets that were skipped, one `FROM TO` per line
//!   atoll/log/high   the high watermark, negated
//!   atoll/log/op-ID  the offset that the append with this operation ID has written
//! ```
//!
//! An offset is never used for two entries. After an event that may have lost entries, the
//! cluster's minimum revision ([`MinRevision`]) is above all offsets issued so far. The next append
//! finds `end` below that minimum, moves it above, and records the gap. A reader whose
//! position is inside a gap has seen entries that are lost, and gets [`ErrorCode::PositionLost`].

use std::{collections::BTreeMap, fmt, ops::RangeInclusive};

use atoll_wire::{limits::ROWS_MAX, row_key::LOG_TRIM_POINT};
use bytes::Bytes;

pub(crate) use self::append::AppendGroups;
use self::layout::{Gap, Layout};
use crate::{
    Client, ErrorCode, Options, Range, RangeContent, ReadReply, ReadValue, RequestError, Row,
    RowValue, Ttl, bucket::MinRevision,
};

mod append;
mod layout;

/// The number of entries that are checked or deleted in one batch.
const BATCH_SIZE: u64 = 100;

// The sort keys of the control rows. Their prefix is reserved, so that they do not collide with an
// application's rows. The row `END` also identifies its key as a log.
const END: &str = "atoll/log/end";
const FIRST: &str = LOG_TRIM_POINT;
const GAPS: &str = "atoll/log/gaps";
const HIGH: &str = "atoll/log/high";
const OPERATION_PREFIX: &str = "atoll/log/op-";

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
    /// Returns a handle to a log in a sorted strong bucket. The first append creates the log.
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

    /// Refuses a range delete if the key of a sorted strong bucket holds a log. Readers would take
    /// the deleted entries for unused offsets, and writers would allocate offsets again.
    pub(crate) async fn check_not_a_log(
        &self,
        key: &[u8],
        options: &Options,
    ) -> Result<(), RequestError> {
        if revisioned_value(&self.read(Row::new(key, END), options).await?)?.1.is_none() {
            return Ok(());
        }
        let detail = format!(
            "cannot delete a range of `{}`: it is a log (it has the row `{END}`), whose readers \
             would miss entries; remove them with `atoll log trim`",
            String::from_utf8_lossy(key)
        );
        Err(RequestError::refused(ErrorCode::WrongKind, detail))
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
    /// after 1,000 rows or 1 MiB. It is empty only at the end of the log, or if `max` is 0.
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
        let mut has_skipped = false;
        'read: while page.after < page.last && page.entries.len() < max {
            let (end, limit) = (layout.segment_end(page.after), max - page.entries.len());
            let (entries, is_complete) = self.first_entries(page.after + 1..=end, limit).await?;
            let entries = entries.into_iter().map(|entry| (entry.number, Some(entry)));
            for (offset, entry) in entries.chain(is_complete.then_some((end + 1, None))) {
                // Only the minimum revision skips so many offsets.
                if offset - page.after > MinRevision::GAP / 2 {
                    if !page.entries.is_empty() {
                        break 'read;
                    }
                    let detail = format!(
                        "cannot read the log `{}` after offset {after}: the record of which offset \
                         follows it was lost. Resume after offset {}",
                        self.name,
                        offset - 1
                    );
                    return Err(RequestError::refused(ErrorCode::PositionLost, detail));
                }
                has_skipped |= offset > page.after + 1;
                page.after = offset.min(end);
                page.entries.extend(entry);
            }
            page.after = layout.skip_gaps(page.after);
            if !is_complete {
                break;
            }
        }
        // A deleted entry may be the work of a trim that began after the layout was read.
        if has_skipped {
            self.layout().await?.0.check(&self.name, after)?;
        }
        Ok(page)
    }

    /// Returns the first page of entries at these offsets that is not empty, and true if no other
    /// entry follows it.
    async fn first_entries(
        &self,
        offsets: RangeInclusive<u64>,
        limit: usize,
    ) -> Result<(Vec<LogEntry>, bool), RequestError> {
        let range = Range::between(sort_key(*offsets.start()), sort_key(offsets.end() + 1));
        let mut range = range.limit(limit.min(ROWS_MAX));
        loop {
            let page = self.client.range(&self.name, &range, &self.options).await?;
            if page.rows.is_empty() && page.next.is_some() {
                range = range.page(page.next);
                continue;
            }
            let entries = page.rows.iter().map(|row| {
                parse_entry(row).ok_or_else(|| self.invalid_row(row.sort_key.escape_ascii()))
            });
            return Ok((entries.collect::<Result<_, _>>()?, page.next.is_none()));
        }
    }

    /// Like [`Log::read`], but waits until at least one entry is available. This is cancel safe.
    ///
    /// # Errors
    /// See [`Log::read`]. It is safe to retry.
    pub async fn wait(&self, mut after: u64, max: usize) -> Result<LogPage, RequestError> {
        let high = self.client.record_key(self.key(HIGH), &self.options).await?;
        let mut watermarks = self.client.watch(&high, None, &self.options);
        loop {
            let high = match watermarks.next().await {
                // The watermark was rolled back. The next one shows whether `after` is still valid.
                Err(error) if error.code() == Some(ErrorCode::PositionLost) => continue,
                reply => self.parse_number(HIGH, &reply?)?.1,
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

    /// Deletes all entries before the offset `before`, and returns their number. Concurrent trims
    /// may count an entry twice.
    ///
    /// # Errors
    /// See [`RequestError`]. It is safe to retry. Fails with [`ErrorCode::BadOperation`] and
    /// deletes nothing if `before` is more than one beyond the last offset.
    pub async fn trim(&self, before: u64) -> Result<u64, RequestError> {
        let (layout, _) = self.layout().await?;
        let end = before.saturating_sub(1);
        if end > layout.last {
            let cause = match layout.last {
                0 => "it has no entries. Check the name".into(),
                last => format!("it ends at offset {last}. Use {} to delete all entries", last + 1),
            };
            let detail =
                format!("cannot trim the log `{}` before offset {before}: {cause}", self.name);
            return Err(RequestError::refused(ErrorCode::BadOperation, detail));
        }
        // `first` moves before a batch is deleted, so that no reader mistakes a trimmed entry
        // for an unused offset. An interrupted trim may therefore have left its last batch behind.
        let last_batch = layout.trimmed.saturating_sub(BATCH_SIZE) + 1..=layout.trimmed;
        let mut deleted = self.delete(last_batch).await?;
        let mut has_moved = false;
        loop {
            match self.trim_batch(end, &mut has_moved).await {
                Ok(Some(count)) => deleted += count,
                Ok(None) => return Ok(deleted),
                Err(error) if has_moved => {
                    return Err(error.after_partial_write("the log was partly trimmed"));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Trims the next batch of offsets up to `end`, and returns the number of deleted entries, or
    /// `None` if no offset remains. Sets `has_moved` once the trim point has moved.
    async fn trim_batch(
        &self,
        end: u64,
        has_moved: &mut bool,
    ) -> Result<Option<u64>, RequestError> {
        let (layout, [first_revision, _]) = self.layout().await?;
        let offsets = layout.next(layout.trimmed, BATCH_SIZE);
        let offsets = *offsets.start()..=end.min(*offsets.end());
        if offsets.is_empty() {
            return Ok(None);
        }
        let (key, first) = (self.key(FIRST), (offsets.end() + 1).to_string());
        match self.client.compare_and_set(&key, first_revision, first, &self.options).await {
            Ok(_) => *has_moved = true,
            Err(error) if error.revision().is_some() => return Ok(Some(0)), // A concurrent trim.
            Err(error) => return Err(error),
        }
        self.delete(offsets).await.map(Some)
    }

    /// Deletes the offsets in a range that are not deleted yet. Returns how many held an entry.
    async fn delete(&self, offsets: RangeInclusive<u64>) -> Result<u64, RequestError> {
        let mut entries = self.entries(offsets).await?;
        let count = entries.iter().filter(|(_, (_, value))| value.is_some()).count() as u64;
        entries.retain(|(_, (revision, value))| *revision == 0 || value.is_some());
        let deletes = entries.into_iter().map(|(offset, _)| async move {
            self.client.delete(self.key(&sort_key(offset)), None, &self.options).await
        });
        futures_util::future::try_join_all(deletes).await.map(|_| count)
    }

    /// Reads the entries at the given offsets, each with its offset.
    async fn entries(
        &self,
        offsets: impl IntoIterator<Item = u64>,
    ) -> Result<Vec<(u64, RevisionedValue)>, RequestError> {
        let offsets = Vec::from_iter(offsets);
        let range = Range::rows(offsets.iter().copied().map(sort_key));
        let mut range =
            (!offsets.is_empty()).then_some(range.content(RangeContent::ValuesAndTombstones));
        let mut found = BTreeMap::new();
        while let Some(current) = range {
            let page = self.client.range(&self.name, &current, &self.options).await?;
            for row in page.rows {
                if let Some(ReadValue::Strong { revision, value, .. }) = row.value {
                    found.insert(row.sort_key, (revision, value));
                }
            }
            range = page.next.map(|next| current.page(Some(next)));
        }
        let entry =
            |offset| (offset, found.remove(sort_key(offset).as_bytes()).unwrap_or_default());
        Ok(offsets.into_iter().map(entry).collect())
    }

    async fn high_watermark(&self) -> Result<u64, RequestError> {
        Ok(self.parse_number(HIGH, &self.client.read(self.key(HIGH), &self.options).await?)?.1)
    }

    /// Reads the layout up to the high watermark. Also returns the revisions of `first` and
    /// `gaps`.
    async fn layout(&self) -> Result<(Layout, [u64; 2]), RequestError> {
        // The watermark is read first, so that the result includes all gaps below it.
        self.layout_with(self.high_watermark().await?).await
    }

    async fn layout_with(&self, last: u64) -> Result<(Layout, [u64; 2]), RequestError> {
        let keys = [FIRST, GAPS].map(|name| self.key(name).into());
        let found = self.client.read_many(&keys, &self.options).await;
        let found = found.into_iter().collect::<Result<Vec<_>, _>>()?;
        let ((first_revision, first), (gaps_revision, gaps)) =
            (self.parse_number(FIRST, &found[0])?, revisioned_value(&found[1])?);
        let gaps = Gap::decode(&gaps.unwrap_or_default()).ok_or_else(|| self.invalid_row(GAPS))?;
        Ok((Layout::new(first, last, gaps), [first_revision, gaps_revision]))
    }

    fn key(&self, sort_key: &str) -> Row {
        Row::new(&self.name, sort_key)
    }

    /// Returns the revision of a control row and the offset that it holds, or 0 if it has no value.
    fn parse_number(&self, row: &str, reply: &ReadReply) -> Result<(u64, u64), RequestError> {
        let (revision, value) = revisioned_value(reply)?;
        let Some(value) = value else { return Ok((revision, 0)) };
        let sign = if row == HIGH { -1 } else { 1 };
        let number = std::str::from_utf8(&value).ok().and_then(|text| text.parse::<i64>().ok());
        let offset = number.and_then(|number| number.checked_mul(sign)?.try_into().ok());
        Ok((revision, offset.ok_or_else(|| self.invalid_row(row))?))
    }

    fn invalid_row(&self, sort_key: impl fmt::Display) -> RequestError {
        let detail = format!(
            "cannot use the log `{}`: its row `{sort_key}` was written by something other than the \
             log. Inspect the key with `atoll range`, and restore or delete that row",
            self.name
        );
        RequestError::refused(ErrorCode::WrongKind, detail)
    }
}

/// Returns the entry in a row, or `None` if the sort key is not an offset.
fn parse_entry(row: &RowValue) -> Option<LogEntry> {
    let number = std::str::from_utf8(&row.sort_key).ok()?.parse().ok()?;
    let value = row.bytes().filter(|_| row.sort_key == sort_key(number))?.clone();
    Some(LogEntry { number, value })
}

/// Returns the sort key of an entry. All of them precede the log's other rows.
fn sort_key(offset: u64) -> String {
    format!("{offset:020}")
}

/// The revision and the value of a strong key.
type RevisionedValue = (u64, Option<Bytes>);

fn revisioned_value(reply: &ReadReply) -> Result<RevisionedValue, RequestError> {
    match &reply.value {
        ReadValue::Strong { revision, value, .. } => Ok((*revision, value.clone())),
        other => Err(RequestError::OtherKind(other.kind())),
    }
}
