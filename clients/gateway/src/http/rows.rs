//! Handlers for several rows: range reads, counts, range deletes, batches and queries of indexes.
//!
//! ```text
//!   GET    …/rows/room:7?prefix=2026&reverse&limit=20
//!   GET    …/indexes/recent?eq=open&from=2026-12
//!   DELETE …/rows/room:7?to=2026
//!   POST   …/rows/room:7    {"change": [{"sort": "a", "put": "x"}, {"sort": "b", "delete": true}]}
//! ```
//!
//! The work of each request is bounded. A read, a count and a delete are all complete only if the
//! `next` of their response is null.

use atoll_client::{
    ContextToken, ErrorCode, Failure, IndexQuery, Range, RangeContent, RequestError, RowChange,
    public_kind,
};
use atoll_output::{options::parse_context, receipt, rows};
use atoll_wire::{Right, limits::ROWS_MAX};
use axum::http::header;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Map, Value};
use tokio::time::{Duration, Instant};

use super::query::QueryError;
use crate::http::{
    guard::reject_headers,
    idempotency::run_to_completion,
    keys::{WARNING, add_receipt_headers, document, header_value, with_receipt},
    operation,
    problem::{HttpProblem, HttpResult},
    request::{CONTEXT, GatewayRequest, SESSION},
};

/// The time after which a request starts no further page.
const SCAN_TIME: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RowBatch {
    change: Vec<JsonRowChange>,
}

#[derive(Deserialize)]
#[serde(try_from = "Map<String, Value>")]
struct JsonRowChange(RowChange);

/// Handles GET: returns the first page that has rows, or a count.
pub(crate) async fn read(request: &GatewayRequest) -> HttpResult {
    check_headers(request)?;
    let problem = HttpProblem::from_read;
    let client = &request.gateway.client;
    let query = &request.query;
    let key = request.key();
    let mut range = selected_range(request).map_err(problem)?;
    let started = Instant::now();
    let mut count = 0;
    let mut downgraded = None;
    let page = loop {
        let mut page = client.range(key.bytes(), &range, &query.options).await.map_err(problem)?;
        page.receipt = downgraded.take().unwrap_or(page.receipt);
        count += page.count;
        if !page.rows.is_empty() || page.next.is_none() || started.elapsed() >= SCAN_TIME {
            break page;
        }
        range = range.page(page.next);
        downgraded = Some(page.receipt).filter(|it| it.downgraded);
    };
    let mut response = if query.range.count {
        with_receipt(
            &rows::counted(&key, count, page.next.as_ref(), page.receipt.downgraded),
            receipt::for_read(&page.receipt),
        )
    } else {
        document(&rows::page(&key, public_kind(request.bucket()), &page, query.range.compact))
    };
    add_receipt_headers(response.headers_mut(), &page.receipt);
    Ok(response)
}

/// Handles GET of a secondary index: returns the first page that has rows.
pub(crate) async fn find(request: &GatewayRequest) -> HttpResult {
    check_headers(request)?;
    let query = &request.query;
    let flags = &request.query.range;
    let index = String::from_utf8_lossy(&request.target.key);
    let bounds = [flags.from.clone(), flags.to.clone(), Some(query.prefix.clone())];
    let mut find = IndexQuery::new(&*index)
        .with_arguments(flags.equal.clone(), bounds)
        .reverse(flags.reverse)
        .keys_only(flags.keys_only)
        .limit(query.limit.unwrap_or(Range::DEFAULT_LIMIT))
        .page(query.page.clone());
    let started = Instant::now();
    loop {
        let page = request
            .gateway
            .client
            .find(&find, &query.options)
            .await
            .map_err(HttpProblem::from_read)?;
        if !page.rows.is_empty() || page.next.is_none() || started.elapsed() >= SCAN_TIME {
            let mut response = document(&rows::found(&index, &page, flags.compact));
            add_receipt_headers(response.headers_mut(), &page.receipt);
            return Ok(response);
        }
        find = find.page(page.next);
    }
}

/// Handles DELETE: deletes the pages of a range until it ends or the time is over.
pub(crate) async fn delete(request: &GatewayRequest) -> HttpResult {
    check_headers(request)?;
    let problem = HttpProblem::from_write;
    let client = &request.gateway.client;
    let query = &request.query;
    let key = request.key();
    let mut range = selected_range(request).map_err(problem)?.limit(ROWS_MAX);
    range.check_for_delete(query.range.all).map_err(problem)?;
    let started = Instant::now();
    let mut deleted = 0;
    loop {
        let page = client
            .delete_page(key.as_bytes(), &range, &query.options)
            .await
            .map_err(|error| problem(error.after_deleting(deleted)))?;
        deleted += page.deleted;
        if page.next.is_none() || started.elapsed() >= SCAN_TIME {
            let fields = rows::deleted(&key, deleted, page.next.as_ref());
            return Ok(with_receipt(&fields, receipt::for_write(&page.receipt)));
        }
        request.check_right(Right::Write)?;
        range = range.page(page.next);
    }
}

/// Handles POST: applies a batch. A put without a context replaces the row's current values.
pub(crate) async fn batch(request: &GatewayRequest) -> HttpResult {
    check_headers(request)?;
    let RowBatch { change } =
        request.json("batch", r#"{"change": [{"sort": "a", "put": "b"}]}"#)?;
    let mut changes: Vec<RowChange> = change.into_iter().map(|change| change.0).collect();
    let client = request.gateway.client.clone();
    let key = request.target.key.clone();
    let options = request.options()?;
    let count = changes.len();
    let missed = client
        .read_batch_contexts(&key, &mut changes, &options)
        .await
        .map_err(HttpProblem::before_write)?;

    let write = async move { client.batch(key, &changes, &options).await };
    let reply = run_to_completion(request, write).await.map_err(HttpProblem::from_write)?;
    let mut response = document(&rows::batch(&request.key(), count, &reply));
    let headers = response.headers_mut();
    add_receipt_headers(headers, &reply.receipt);
    headers.extend(missed.map(|missed| (WARNING, header_value(&missed.to_string()))));
    Ok(response)
}

/// Converts an error in the query string, which starts with the name of the invalid parameter.
/// An invalid limit, page or cursor gets the code with which a node would refuse it.
pub(crate) fn query_problem(error: QueryError) -> HttpProblem {
    let QueryError::Value { parameter, .. } = &error else { return error.into() };
    let code = match parameter.as_str() {
        "limit" => ErrorCode::BadRange,
        "page" | "cursor" => ErrorCode::BadPage,
        _ => return error.into(),
    };
    HttpProblem::from_read(Failure::refused(code, error.to_string()).into())
}

fn selected_range(request: &GatewayRequest) -> Result<Range, RequestError> {
    let query = &request.query;
    let flags = &request.query.range;
    let prefix = Some(query.prefix.clone()).filter(|prefix| !prefix.is_empty());
    let content = match (flags.count, flags.keys_only) {
        (true, _) => RangeContent::Count,
        (false, true) => RangeContent::SortKeys,
        (false, false) if flags.compact => RangeContent::ValuesWithoutContexts,
        (false, false) => RangeContent::Values,
    };
    let mut range = Range::from_arguments(flags.from.clone(), flags.to.clone(), prefix)?
        .content(content)
        .limit(query.limit.unwrap_or(Range::DEFAULT_LIMIT))
        .page(query.page.clone());
    if flags.reverse {
        range = range.reverse();
    }
    if flags.by_value {
        range = range.by_value();
    }
    Ok(if flags.snapshot { range.snapshot() } else { range })
}

/// Rejects the headers that apply to one row. The client relies on them, so they cannot be ignored.
fn check_headers(request: &GatewayRequest) -> HttpResult<()> {
    let names =
        [CONTEXT, SESSION, header::IF_MATCH, header::IF_NONE_MATCH, header::IF_UNMODIFIED_SINCE];
    let reason = "applies to a single row; omit it, or use `keys/KEY?sort=`";
    reject_headers(&request.headers, &names, reason)
}

impl TryFrom<Map<String, Value>> for JsonRowChange {
    type Error = String;

    fn try_from(mut fields: Map<String, Value>) -> Result<JsonRowChange, String> {
        let sort_key =
            operation::take_bytes(&mut fields, "sort")?.ok_or("each change requires a `sort`")?;
        let context = match fields.remove("context").as_ref().map(Value::as_str) {
            None => None,
            Some(Some("none")) => Some(ContextToken::from(Bytes::new())),
            Some(Some(text)) => Some(parse_context(text)?),
            Some(None) => return Err("`context` must be `none` or the context of the row".into()),
        };
        Ok(JsonRowChange(RowChange {
            sort_key,
            context,
            operation: operation::from_change(fields)?,
        }))
    }
}
