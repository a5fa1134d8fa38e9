//! Listing keys: a page as one document, or all of them as a stream of lines.
//!
//! A stream that breaks off looks like one that has ended. So its last line says which it was: `{"done":true}`, or a problem.

use atoll_client::{KeysPage, RequestError};
use atoll_output::{
    compact,
    key::{list, listed},
    name::Name,
    object,
};
use atoll_wire::{Right, limits::LIST_KEYS_MAX};
use axum::{
    body::Body,
    http::header,
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::stream;
use tokio::time::{Duration, Instant};

use crate::http::{
    keys::document,
    problem::{Asked, Problem},
    request::Request,
};

/// Keys may lie far apart, and a page without any says only where to go on. So long it is looked for some.
const LOOK_LIMIT: Duration = Duration::from_secs(5);

const NDJSON: &str = "application/x-ndjson";

/// GET of a bucket's keys.
pub(crate) async fn keys(request: Request) -> Result<Response, Problem> {
    if request.accepts(NDJSON) {
        return Ok(stream_of(request));
    }
    let began = Instant::now();
    let (mut page, mut scanned) = (request.query.page.clone(), 0);
    loop {
        let found = next(&request, page.as_ref()).await;
        let found = found.map_err(|error| Problem::of(Asked::Read, &error))?;
        scanned += u64::from(found.scanned);
        if !found.keys.is_empty() || found.next.is_none() || began.elapsed() >= LOOK_LIMIT {
            let prefix = Name::from(&request.query.prefix);
            let bucket = &request.named.bucket;
            return Ok(document(&list(bucket, &prefix, &found.keys, scanned, &found)));
        }
        page = found.next;
    }
}

async fn next(request: &Request, page: Option<&Bytes>) -> Result<KeysPage, RequestError> {
    let limit = request.query.limit.unwrap_or(LIST_KEYS_MAX);
    request.door.client.keys(&request.query.prefix, page, limit, &request.query.options).await
}

/// What is still to be sent.
enum Left {
    From(Option<Bytes>),
    Nothing,
}

/// A page after the other, each when the one before was taken.
fn stream_of(request: Request) -> Response {
    let first = Left::From(request.query.page.clone());
    let lines = stream::unfold((request, first), |(request, left)| async move {
        let Left::From(page) = left else { return None };
        let (text, left) = match next(&request, page.as_ref()).await {
            _ if *request.door.closing.borrow() => {
                (Problem::busy("the door closes").document() + "\n", Left::Nothing)
            }
            _ if let Err(refusal) = request.check_right(Right::Read) => {
                (refusal.document() + "\n", Left::Nothing)
            }
            Err(error) => (Problem::of(Asked::Read, &error).document() + "\n", Left::Nothing),
            Ok(found) => {
                let keys = found.keys.iter().map(|key| compact(&listed(key)) + "\n");
                let keys: String = keys.collect();
                match found.next {
                    Some(next) => (keys, Left::From(Some(next))),
                    None => (keys + &compact(&object! { done: true }) + "\n", Left::Nothing),
                }
            }
        };
        Some((Ok::<_, std::convert::Infallible>(text), (request, left)))
    });
    ([(header::CONTENT_TYPE, NDJSON)], Body::from_stream(lines)).into_response()
}
