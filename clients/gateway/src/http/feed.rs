//! The change feed of a bucket, as one page or as server-sent events.
//!
//! Each event is one page, and its ID is the page's cursor. A client that reconnects with
//! `Last-Event-ID` therefore resumes after the last page that it has received completely.

use std::time::Duration;

use atoll_client::Filter;
use atoll_output::{compact, feed, key::page_text};
use atoll_wire::Right;
use bytes::Bytes;

use crate::http::{
    events::{LAST_EVENT_ID, problem_event, stream_events},
    guard::header_text,
    keys::document,
    problem::{HttpProblem, HttpResult},
    request::GatewayRequest,
    response::{EVENT_STREAM, PartSender},
};

/// The query parameters that only the change feed has.
#[derive(Clone, Debug, Default)]
pub(crate) struct FeedQuery {
    pub(crate) cursor: Option<Bytes>,
    pub(crate) key: Option<Bytes>,
    pub(crate) part: Option<(u16, u16)>,
    pub(crate) from_now: bool,
}

/// Handles the GET request for a page or an event stream.
pub(crate) async fn changes(request: GatewayRequest) -> HttpResult {
    let query = &request.query;
    let client = &request.gateway.client;
    let mut filter = query.feed.key.as_ref().map_or_else(Filter::all, Filter::key);
    filter = filter.prefix(&query.prefix).skip_existing(query.feed.from_now).wait(query.wait);
    if let Some((number, count)) = query.feed.part {
        filter = filter.part(number, count);
    }
    if let Some(limit) = query.limit {
        filter = filter.limit(limit);
    }
    let resumed = feed::parse_cursor(header_text(&request.headers, &LAST_EVENT_ID)?.unwrap_or(""))
        .map_err(|reason| HttpProblem::bad_request(format!("`Last-Event-ID`: {reason}")))?;
    let mut cursor = resumed.or_else(|| query.feed.cursor.clone());

    if !request.accepts(EVENT_STREAM) {
        let permit = (!query.wait.is_zero()).then(|| request.usage.begin_stream()).transpose()?;
        let page = tokio::select! { biased;
            page = client.changes(&filter, cursor.as_ref(), &query.options) => page,
            () = request.gateway.closed(), if permit.is_some() => {
                return Err(HttpProblem::busy("the gateway is shutting down"));
            }
        };
        return Ok(document(&feed::page(&page.map_err(HttpProblem::from_read)?)));
    }
    // A browser reconnects unless the status is an error, so only a permanent problem gets one.
    let probe = filter.clone().limit(1).wait(Duration::ZERO);
    match client
        .changes(&probe, cursor.as_ref(), &query.options)
        .await
        .map_err(HttpProblem::from_read)
    {
        // With `from-now`, the stream includes every write that begins after its headers.
        Ok(page) if page.changes.is_empty() => cursor = Some(page.cursor),
        Err(problem) if !problem.is_temporary() => return Err(problem),
        Ok(_) | Err(_) => {}
    }
    stream_events(request, |request, sender| send_pages(request, filter, cursor, sender))
}

/// Sends pages until the client disconnects, the gateway shuts down, the token becomes invalid or a
/// permanent error occurs.
async fn send_pages(
    request: GatewayRequest,
    filter: Filter,
    cursor: Option<Bytes>,
    sender: PartSender,
) {
    let mut follower = request.gateway.client.follow(&filter, cursor, &request.query.options);

    loop {
        let page = tokio::select! { biased;
            () = request.gateway.closed() => return,
            page = follower.next() => page,
        };
        if request.check_right(Right::Read).is_err() {
            return;
        }
        let (event, is_last) = match page.map_err(HttpProblem::from_read) {
            Ok(page) => {
                let id = page_text(&page.cursor);
                let data = compact(&feed::page(&page));
                (format!("id: {id}\ndata: {data}\n\n"), false)
            }
            Err(problem) => (problem_event(&problem), !problem.is_temporary()),
        };
        sender.send(event).await;
        if is_last {
            return;
        }
    }
}
