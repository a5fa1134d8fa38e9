//! Range reads and counts.

use atoll_antientropy::{ContextToken, Kind, ReadValue};
use atoll_wire::{
    ErrorCode, Receipt, Reply, Request,
    bucket::Definition,
    limits::ROWS_MAX,
    range::{RangeContent, RangeRequest, RangeRow},
    row_key,
};
use bytes::Bytes;

use crate::{Client, Options, Range, RequestError, request::invalid_reply};

/// One page of a range read.
#[derive(Clone, Debug)]
pub struct RangePage {
    /// The rows, in the order of the range. Empty for a count.
    pub rows: Vec<RowValue>,
    /// The number of rows in this page, also if they were only counted.
    pub count: u64,
    /// The token of the next page, for [`Range::page`]. Only `None` marks the end of the range: a
    /// page can be short or empty, because its size and duration are bounded.
    pub next: Option<Bytes>,
    /// The number of rows that the coordinator examined, including tombstones.
    pub scanned: u64,
    /// The owners that responded.
    pub receipt: Receipt,
}

/// A row of a [`RangePage`].
#[derive(Clone, Debug)]
pub struct RowValue {
    /// The sort key.
    pub sort_key: Bytes,
    /// The value, or `None` if only sort keys were requested.
    pub value: Option<ReadValue>,
    /// The row's causal context, as a read of the row returns it.
    pub context: Option<ContextToken>,
    /// See [`ReadReply::expires_ms`](crate::ReadReply::expires_ms).
    pub expires_ms: Option<u64>,
}

impl RowValue {
    /// Returns the bytes of an `lww` or strong row, or the first sibling of a register.
    pub fn bytes(&self) -> Option<&Bytes> {
        match self.value.as_ref()? {
            ReadValue::Register(siblings) => siblings.first().map(|sibling| &sibling.value),
            ReadValue::Lww(latest) => latest.as_ref().map(|latest| &latest.value),
            ReadValue::Strong { value, .. } => value.as_ref(),
            _ => None,
        }
    }

    fn decode(RangeRow { sort_key, context, expires_ms, reading }: RangeRow) -> Option<RowValue> {
        let value = (!reading.is_empty()).then(|| ReadValue::decode(&reading)).transpose().ok()?;
        let context = (!context.is_empty()).then(|| ContextToken::from(context));
        Some(RowValue { sort_key, value, context, expires_ms })
    }
}

impl Client {
    /// Reads one page of the rows of a key in a sorted bucket.
    ///
    /// For each sort key that it covers, the page shows what a get from `r` owners could have
    /// returned meanwhile. It is not a snapshot. The bound in [`Options::max_staleness`] applies
    /// to each page.
    ///
    /// # Errors
    /// See [`RequestError`]: `wrong kind` if the bucket is not sorted or lacks the index,
    /// `bad range`, and `bad page` for the token of another read.
    pub async fn range(
        &self,
        key: impl AsRef<[u8]>,
        range: &Range,
        options: &Options,
    ) -> Result<RangePage, RequestError> {
        self.read_page(row_key::encode(key.as_ref(), b""), range, options).await
    }

    async fn read_page(
        &self,
        key: Bytes,
        range: &Range,
        options: &Options,
    ) -> Result<RangePage, RequestError> {
        let bucket = self.sorted_bucket(options).await?;
        range.intervals.check()?;
        if !(1..=ROWS_MAX).contains(&range.limit) {
            let detail = format!("invalid limit {}: must be 1 to {ROWS_MAX} rows", range.limit);
            return Err(RequestError::refused(ErrorCode::BadRange, detail));
        }
        let request = |bucket: &Definition| {
            Request::Range(RangeRequest {
                key: key.clone(),
                page: range.page.clone().unwrap_or_default(),
                limit: u16::try_from(range.limit).expect("the limit was checked"),
                content: range.content,
                by_value: range.by_value,
                snapshot: range.snapshot,
                quorum: self.quorum_request(options),
                repair: options.repair(&bucket.properties),
                max_staleness_ms: options.max_staleness_ms(),
                intervals: range.intervals.encode(),
            })
        };
        let (node, reply) = self.send_for_key(&key, 0, request, options).await?;
        let Reply::Range(page) = reply else {
            return Err(invalid_reply(node, "expected a page of rows"));
        };
        let rows: Vec<RowValue> = RangeRow::decode_all(&page.rows)
            .and_then(|rows| rows.into_iter().map(RowValue::decode).collect())
            .ok_or_else(|| invalid_reply(node, "malformed page of rows"))?;
        if bucket.definition().kind == Kind::Strong
            && let Some(context) = rows.last().and_then(|row| row.context.as_ref())
        {
            self.observe_strong_context(context.as_bytes());
        }
        let next = (!page.next.is_empty()).then_some(page.next);
        Ok(RangePage {
            rows,
            count: page.count,
            next,
            scanned: page.scanned,
            receipt: page.receipt,
        })
    }

    /// Counts the rows of a range by scanning all its pages. The timeout applies to each page.
    ///
    /// # Errors
    /// See [`Client::range`].
    pub async fn count(
        &self,
        key: impl AsRef<[u8]>,
        range: &Range,
        options: &Options,
    ) -> Result<u64, RequestError> {
        let (mut range, mut total) = (range.clone().content(RangeContent::Count), 0);
        let key = row_key::encode(key.as_ref(), b"");
        loop {
            let page = self.read_page(key.clone(), &range, options).await?;
            total += page.count;
            if page.next.is_none() {
                return Ok(total);
            }
            range.page = page.next;
        }
    }
}
