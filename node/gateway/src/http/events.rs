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

use std::{convert::Infallible, time::Duration};

use atoll_client::{Kind, ReadReply, RequestError};
use atoll_output::{compact, key::watch_event};
use atoll_wire::{Right, limits::KEY_BYTES_MAX};
use axum::{
    body::Body,
    http::{HeaderName, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use futures_util::stream;
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc},
    time::{Instant, interval_at},
};

use crate::http::{
    guard::header_text,
    problem::{HttpProblem, RequestKind},
    request::GatewayRequest,
};

/// The interval of keep-alive comments. They stop proxies from closing idle connections and detect
/// disconnected clients.
const HEARTBEAT: Duration = Duration::from_secs(15);

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Handles a GET request for the event stream of a key.
pub(crate) async fn watch(request: GatewayRequest) -> Result<Response, HttpProblem> {
    if request.bucket().kind != Kind::Strong {
        let detail =
            "watch requires a strong bucket, because other buckets do not order their writes";
        return Err(HttpProblem::new(StatusCode::CONFLICT, "wrong kind", detail));
    }
    if !(1..=KEY_BYTES_MAX).contains(&request.target.key.len()) {
        return Err(HttpProblem::bad_request(format!(
            "the key must be 1 to {KEY_BYTES_MAX} bytes long"
        )));
    }
    let last = header_text(&request.headers, &LAST_EVENT_ID)?.map(str::parse).transpose();
    let last =
        last.map_err(|_| HttpProblem::bad_request("`Last-Event-ID` must be a revision number"))?;
    let since = last.or(request.query.since);
    let permit = request.gateway.streams.clone().try_acquire_owned();
    let permit = permit.map_err(|_| HttpProblem::busy("too many open event streams"))?;
    // buffer one event; a slow client then skips to the latest revision
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(follow(request, since, sender, permit));
    let events = stream::unfold(receiver, |mut receiver: mpsc::Receiver<String>| async move {
        let event = receiver.recv().await?;
        Some((Ok::<_, Infallible>(event), receiver))
    });
    let kind = [(header::CONTENT_TYPE, "text/event-stream")];
    Ok((kind, Body::from_stream(events)).into_response())
}

/// Sends updates until the client disconnects, the gateway shuts down or the token becomes invalid.
async fn follow(
    request: GatewayRequest,
    since: Option<u64>,
    sender: mpsc::Sender<String>,
    _permit: OwnedSemaphorePermit,
) {
    let (gateway, mut closing) = (&request.gateway, request.gateway.closing.subscribe());
    let mut watch = gateway.client.watch(&request.target.key, since, &request.query.options);
    let mut heartbeat = interval_at(Instant::now() + HEARTBEAT, HEARTBEAT);
    let mut event = "retry: 1000\n\n".to_owned();
    loop {
        if sender.send(event).await.is_err() {
            return;
        }
        event = tokio::select! { biased;
            () = sender.closed() => return,
            _ = closing.wait_for(|is_closing| *is_closing) => return,
            _ = heartbeat.tick() => ":\n\n".to_owned(),
            // cancel-safe: a heartbeat does not lose an update
            found = watch.next() => format_event(&request, found),
        };
        if request.check_right(Right::Read).is_err() {
            return;
        }
    }
}

fn format_event(request: &GatewayRequest, found: Result<ReadReply, RequestError>) -> String {
    match found {
        Ok(found) => {
            let revision =
                found.receipt.consensus.as_ref().map_or(0, |consensus| consensus.revision);
            format!("id: {revision}\ndata: {}\n\n", compact(&watch_event(&request.key(), &found)))
        }
        Err(error) => {
            format!(
                "event: problem\ndata: {}\n\n",
                HttpProblem::from_error(RequestKind::Read, &error).document()
            )
        }
    }
}
