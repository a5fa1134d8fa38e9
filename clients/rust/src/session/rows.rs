//! Range reads in a session.

use std::collections::BTreeMap;

use atoll_antientropy::{Kind, ReadValue};
use atoll_wire::{
    ErrorCode, PageToken,
    limits::ROWS_MAX,
    range::{RangeContent, RangeRequest, page_boundary},
    row_key,
};
use bytes::Bytes;

use crate::{Options, Range, RangePage, ReadReply, RequestError, RowValue, Session};

impl Session<'_> {
    /// Reads one page of rows, as [`Client::range`](crate::Client::range) does, and then gets each
    /// row in the page's interval that this session has written or read individually. The page
    /// therefore reflects the session's writes at any R and W.
    ///
    /// The other rows are not added to the session, so a later read may show an older state of
    /// them. To replace one, pass its context to [`Session::change`].
    ///
    /// # Errors
    /// See [`Session::read`]. A read by value fails with `bad range`.
    pub async fn range(
        &mut self,
        key: impl AsRef<[u8]>,
        range: &Range,
        options: &Options,
    ) -> Result<RangePage, RequestError> {
        let (client, key) = (self.client, key.as_ref());
        let bucket = client.bucket(options).await?;
        if !self.tracks_contexts || bucket.definition().kind == Kind::Strong {
            return client.range(key, range, options).await;
        }
        if range.by_value {
            let detail = "a session cannot read by value; read without it, at a strict quorum";
            return Err(RequestError::refused(ErrorCode::BadRange, detail.to_owned()));
        }
        let is_count = range.content == RangeContent::Count;
        let range = &match is_count {
            true => range.clone().content(RangeContent::SortKeys).limit(ROWS_MAX),
            false => range.clone(),
        };
        let mut page = client.range(key, range, options).await?;
        let mut covered = range.intervals.before(page.next.as_ref().map(page_boundary).as_ref());
        if let Some(token) = range.page.as_ref().filter(|token| !token.is_empty()) {
            covered = covered.after(&page_boundary(token));
        }

        let prefix = row_key::encode(key, b"");
        let mut candidates: BTreeMap<Bytes, Option<RowValue>> = self
            .state
            .contexts
            .range((bucket.id.0, prefix.clone())..(bucket.id.0, row_key::batch_of(&prefix)))
            .map(|((_, record_key), _)| (record_key.slice(prefix.len()..), None))
            .filter(|(sort_key, _)| covered.contains(sort_key))
            .collect();
        candidates.extend(page.rows.drain(..).map(|row| (row.sort_key.clone(), Some(row))));
        let pop = if covered.reverse { BTreeMap::pop_last } else { BTreeMap::pop_first };
        while page.rows.len() < range.limit
            && let Some((sort_key, mut row)) = pop(&mut candidates)
        {
            let record_key = row_key::encode(key, &sort_key);
            if self.state.contexts.contains_key(&(bucket.id.0, record_key.clone())) {
                let read = self.read_record(&record_key, options).await?;
                row = into_row(sort_key, read, row.is_some(), range.content);
            }
            page.rows.extend(row);
        }
        // The session's rows have displaced others, which move to the next page.
        if let Some(last) = page.rows.last().filter(|_| !candidates.is_empty()) {
            let intervals = range.intervals.encode();
            let request = RangeRequest { key: prefix, intervals, ..RangeRequest::default() };
            let scope = PageToken::scope(client.view().cluster(), bucket.id);
            page.next = Some(request.page_token(scope, &covered.boundary_after(&last.sort_key)));
        }
        page.count = page.rows.len() as u64;
        if is_count {
            page.rows.clear();
        }
        Ok(page)
    }
}

/// Converts the result of a get into a row of a page. Returns `None` if the page omits the row.
fn into_row(
    sort_key: Bytes,
    read: ReadReply,
    is_in_page: bool,
    content: RangeContent,
) -> Option<RowValue> {
    let ReadReply { value, context, expires_ms, .. } = read;
    let is_shown = match value {
        _ if content == RangeContent::ValuesAndTombstones => context.is_some(),
        ReadValue::Flag(is_on) => is_on,
        // A get does not distinguish a deleted counter from one whose sum is 0.
        ReadValue::Counter(0) => is_in_page,
        _ => !value.is_absent(),
    };
    is_shown.then(|| match content {
        RangeContent::SortKeys => {
            RowValue { sort_key, value: None, context: None, expires_ms: None }
        }
        _ => RowValue { sort_key, value: Some(value), context, expires_ms },
    })
}
