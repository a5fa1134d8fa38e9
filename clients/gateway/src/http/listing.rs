//! Key listing, either one page as a JSON document or all keys as an NDJSON stream.
//!
//! A client cannot distinguish a truncated stream from a complete one, so the last line is always
//! `{"done":true}` or a problem document.

use atoll_client::KeysPage;
use atoll_output::{
    compact,
    key::{list, list_entry},
    name::ByteName,
    object,
};
use atoll_wire::{Right, limits::LIST_KEYS_MAX};
use bytes::Bytes;
use tokio::time::{Duration, Instant};

use crate::http::{
    keys::document,
    problem::{HttpProblem, HttpResult},
    request::GatewayRequest,
    response::{NDJSON, PartSender, generate, typed_response},
};

/// The time limit for scanning until a page contains a key. Matching keys can be sparse, and an
/// empty page carries only the next page token.
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// Handles a GET request for the keys of a bucket.
pub(crate) async fn keys(request: GatewayRequest) -> HttpResult {
    if request.accepts(NDJSON) {
        return Ok(typed_response(NDJSON, generate(|sender| send_keys(request, sender))));
    }
    let started = Instant::now();
    let mut page = request.query.page.clone();
    let mut earlier = None;
    loop {
        let keys_page = next_page(&request, page.as_ref()).await?.appended_to(earlier);
        if !keys_page.keys.is_empty()
            || keys_page.next.is_none()
            || started.elapsed() >= SCAN_TIMEOUT
        {
            let prefix = ByteName::from(&request.query.prefix);
            let bucket = &request.target.bucket;
            return Ok(document(&list(bucket, &prefix, &keys_page)));
        }
        page = keys_page.next.clone();
        earlier = Some(keys_page);
    }
}

async fn next_page(request: &GatewayRequest, page: Option<&Bytes>) -> HttpResult<KeysPage> {
    let limit = request.query.limit.unwrap_or(LIST_KEYS_MAX);
    request
        .gateway
        .client
        .keys(&request.query.prefix, page, limit, &request.query.options)
        .await
        .map_err(HttpProblem::from_read)
}

/// Sends all keys, fetching each page after the client has consumed the previous one.
async fn send_keys(request: GatewayRequest, sender: PartSender) {
    let mut page = request.query.page.clone();
    let last_lines = loop {
        let slot = request.usage.account.acquire_request().await;
        let listed = next_page(&request, page.as_ref()).await;
        drop(slot);
        let listed = if *request.gateway.closing.borrow() {
            Err(HttpProblem::busy("the gateway is shutting down"))
        } else {
            request.check_right(Right::Read).and(listed)
        };
        let KeysPage { keys, next, .. } = match listed {
            Ok(keys_page) => keys_page,
            Err(problem) => break problem.document(),
        };
        let lines: String = keys.into_iter().map(|key| compact(&list_entry(&key)) + "\n").collect();
        if next.is_none() {
            break lines + &compact(&object! { done: true });
        }
        sender.send(lines).await;
        page = next;
    };
    sender.send(last_lines + "\n").await;
}
