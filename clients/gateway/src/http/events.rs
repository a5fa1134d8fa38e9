//! Watches a strong key using server-sent events (HTML standard, section 9.2).
//!
//! ```text
//!   retry: 1000
//!
//!   id: 7
//!   data: {"schema":"atoll.watch/v1","key":"colour","text":"blue",…}
//!
//!   event: problem                  temporary failure; the stream resumes
//!   data: {"title":"read quorum not met",…}
//! ```
//!
//! The event ID is the revision. A browser that reconnects sends it in `Last-Event-ID` and misses
//! only the values that were overwritten in between. If that revision is no longer in the key's
//! history, the stream carries a problem with the title `position lost` and then the current state.

use atoll_client::{ReadReply, RequestError};
use atoll_output::{compact, key::watch_event, object, receipt};
use atoll_wire::{Right, limits::KEY_BYTES_MAX};
use axum::{
    http::{HeaderMap, HeaderName, header},
    response::{IntoResponse, Response},
};
use tokio::time::{Instant, interval_at};

use crate::http::{
    guard::header_text,
    problem::{HttpProblem, HttpResult, RequestKind},
    request::GatewayRequest,
    response::{EVENT_STREAM, HEARTBEAT, PartSender, generate, typed_response},
};

/// The first event of a stream, which makes a browser reconnect after one second.
const RECONNECT_DELAY_EVENT: &str = "retry: 1000\n\n";

pub(crate) const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Handles a GET request for the event stream of a key.
pub(crate) async fn watch(request: GatewayRequest) -> HttpResult {
    request.require_strong(
        "watch requires a strong bucket, because other buckets do not order their writes",
    )?;
    if !(1..=KEY_BYTES_MAX).contains(&request.target.key.len()) {
        return Err(HttpProblem::bad_request(format!(
            "the key must be 1 to {KEY_BYTES_MAX} bytes long"
        )));
    }
    request.check_row(&request.row(), RequestKind::Read).await?;
    if request.query.sort.is_some() {
        atoll_wire::row_key::check(&request.row(), request.bucket())
            .map_err(|failure| HttpProblem::from_read(failure.into()))?;
    }
    let since = last_event_id(&request)?.or(request.query.since);
    stream_events(request, move |request, sender| follow(request, since, sender))
}

/// Responds with the events that `produce` sends, after the one that sets the reconnection delay.
///
/// # Errors
/// The client has too many open streams.
pub(crate) fn stream_events<Producer: Future<Output = ()> + Send + 'static>(
    request: GatewayRequest,
    produce: impl FnOnce(GatewayRequest, PartSender) -> Producer + Send + 'static,
) -> HttpResult {
    let permit = request.usage.begin_stream()?;
    Ok(event_stream(generate(|sender| async move {
        sender.send(RECONNECT_DELAY_EVENT).await;
        produce(request, sender).await;
        drop(permit);
    })))
}

/// Sends updates until the client disconnects, the gateway shuts down or the token becomes invalid.
async fn follow(request: GatewayRequest, since: Option<u64>, sender: PartSender) {
    let gateway = &request.gateway;
    let mut watch = gateway.client.watch(&request.row(), since, &request.query.options);
    let mut heartbeat = interval_at(Instant::now() + HEARTBEAT, HEARTBEAT);
    loop {
        let event = tokio::select! { biased;
            () = gateway.closed() => return,
            _ = heartbeat.tick() => ":\n\n".to_owned(),
            // cancel-safe: a heartbeat does not lose an update
            found = watch.next() => format_event(&request, found),
        };
        if request.check_right(Right::Read).is_err() {
            return;
        }
        sender.send(event).await; // a slow client skips to the latest revision
    }
}

fn format_event(request: &GatewayRequest, found: Result<ReadReply, RequestError>) -> String {
    match found {
        Ok(found) => {
            let revision = found.receipt.revision();
            let name = request.name();
            let event = watch_event(&name, &found);
            let data = compact(&object! { ..event, receipt: receipt::for_read(&found.receipt) });
            format!("id: {revision}\ndata: {data}\n\n")
        }
        Err(error) => problem_event(&HttpProblem::from_read(error)),
    }
}

/// Formats an event that reports an error. It has no ID, so the client keeps its position.
pub(crate) fn problem_event(problem: &HttpProblem) -> String {
    format!("event: problem\ndata: {}\n\n", problem.document())
}

/// Returns a response whose body consists of server-sent events.
pub(crate) fn event_stream(events: impl IntoResponse) -> Response {
    typed_response(EVENT_STREAM, events)
}

/// Returns true if the `Accept` header asks for server-sent events.
pub(crate) fn accepts_events(headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT).and_then(|types| types.to_str().ok());
    accepted.is_some_and(|types| types.contains(EVENT_STREAM))
}

/// Reports a temporary problem as an event, because a browser does not reconnect after an error
/// status.
pub(crate) fn problem_stream(problem: &HttpProblem) -> Response {
    event_stream(format!("{RECONNECT_DELAY_EVENT}{}", problem_event(problem)))
}

/// Returns the position at which a client resumes a stream.
pub(crate) fn last_event_id(request: &GatewayRequest) -> HttpResult<Option<u64>> {
    let id = header_text(&request.headers, &LAST_EVENT_ID)?
        .filter(|id| !id.is_empty())
        .map(str::parse)
        .transpose();
    id.map_err(|_| HttpProblem::bad_request("`Last-Event-ID` must be the `id` of an earlier event"))
}
