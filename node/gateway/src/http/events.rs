//! Following a strong key: server-sent events (HTML standard, section 9.2).
//!
//! ```text
//!   retry: 1000
//!
//!   id: 7
//!   data: {"schema":"atoll.watch/v1","key":"colour","text":"blue",…}
//!
//!   event: problem                  not live at the moment; it goes on by itself
//!   data: {"title":"read quorum not met",…}
//! ```
//!
//! The id is the revision. A browser that has lost the connection comes back with it in `Last-Event-ID`, and misses nothing but what was
//! replaced meanwhile. If that revision is no longer in the key's history, the stream carries a
//! problem with the title `position lost` and then the current state.

use std::{convert::Infallible, time::Duration};

use atoll_client::{Kind, ReadReply, RequestError};
use atoll_output::{compact, key::watched};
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
    guard::text,
    problem::{Asked, Problem},
    request::Request,
};

/// A line that says nothing, so often: proxies end connections on which nothing comes, and a reader that is gone is noticed by it.
const HEARTBEAT: Duration = Duration::from_secs(15);

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// GET of the events of a key.
pub(crate) async fn watch(request: Request) -> Result<Response, Problem> {
    if request.bucket().kind != Kind::Strong {
        let detail = "only keys of strong buckets can be followed: elsewhere there is no order in which values come";
        return Err(Problem::new(StatusCode::CONFLICT, "wrong kind", detail));
    }
    if !(1..=KEY_BYTES_MAX).contains(&request.named.key.len()) {
        return Err(Problem::bad_request(format!("a key has 1 to {KEY_BYTES_MAX} bytes")));
    }
    let last = text(&request.headers, &LAST_EVENT_ID)?.map(str::parse).transpose();
    let last = last.map_err(|_| Problem::bad_request("`Last-Event-ID` is a revision"))?;
    let since = last.or(request.query.since);
    let room = request.door.streams.clone().try_acquire_owned();
    let room = room.map_err(|_| Problem::busy("as many streams of events are open as may be"))?;
    // one event waits for its reader, and the next is whatever is newest then
    let (send, receive) = mpsc::channel(1);
    tokio::spawn(follow(request, since, send, room));
    let events = stream::unfold(receive, |mut receive: mpsc::Receiver<String>| async move {
        let event = receive.recv().await?;
        Some((Ok::<_, Infallible>(event), receive))
    });
    let kind = [(header::CONTENT_TYPE, "text/event-stream")];
    Ok((kind, Body::from_stream(events)).into_response())
}

/// Sends what is new until the reader goes, the door closes, or the token is good for nothing any more.
async fn follow(
    request: Request,
    since: Option<u64>,
    send: mpsc::Sender<String>,
    _room: OwnedSemaphorePermit,
) {
    let (door, mut closing) = (&request.door, request.door.closing.subscribe());
    let mut watch = door.client.watch(&request.named.key, since, &request.query.options);
    let mut heartbeat = interval_at(Instant::now() + HEARTBEAT, HEARTBEAT);
    let mut event = "retry: 1000\n\n".to_owned();
    loop {
        if send.send(event).await.is_err() {
            return;
        }
        event = tokio::select! { biased;
            () = send.closed() => return,
            _ = closing.wait_for(|closes| *closes) => return,
            _ = heartbeat.tick() => ":\n\n".to_owned(),
            // given up for a heartbeat it loses nothing
            found = watch.next() => event_of(&request, found),
        };
        if request.check_right(Right::Read).is_err() {
            return;
        }
    }
}

fn event_of(request: &Request, found: Result<ReadReply, RequestError>) -> String {
    match found {
        Ok(found) => {
            let revision = found.receipt.agreed.as_ref().map_or(0, |agreed| agreed.revision);
            format!("id: {revision}\ndata: {}\n\n", compact(&watched(&request.key(), &found)))
        }
        Err(error) => {
            format!("event: problem\ndata: {}\n\n", Problem::of(Asked::Read, &error).document())
        }
    }
}
