//! Batch requests. Each key has its own outcome; a batch is not a transaction. The body is either
//! [binary](super::calls) or JSON:
//!
//! ```text
//!   {"change": [{"key": "a", "put": "x", "context": "…"}, {"key": "b", "delete": true}],
//!    "get": ["a", "c"]}
//!
//!   {"schema": "atoll.many/v1", "changed": [{…}, {…}], "found": [{…}, {…}]}
//! ```
//!
//! Each outcome is the document or problem that a single-key request would return. All writes
//! complete before the response starts. Reads proceed as fast as the client consumes them and as
//! its share of memory allows, so the gateway never holds all values in memory.

use std::time::Duration;

use atoll_client::{Operation, export::JsonBytes};
use atoll_output::name::{ByteName, RowName};
use atoll_wire::Right;
use axum::{
    Extension,
    body::to_bytes,
    http::{HeaderMap, header},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::{StreamExt as _, future::BoxFuture, stream};
use itertools::Itertools;
use serde::Deserialize;
use serde_json::{Map, Value};
use tokio::time::timeout;

use crate::http::{
    calls,
    gateway::run,
    guard::reject_headers,
    keys, operation,
    problem::{HttpProblem, HttpResult},
    query::Query,
    request::{CONTEXT, GatewayRequest, IDEMPOTENCY_KEY, SESSION},
    resources::Endpoint,
    response::{AlreadyCharged, PartSender, attach, generate, too_many_unread, typed_response},
};
use crate::quota::Pool;

/// The maximum number of reads and writes in a batch.
pub(crate) const KEYS_MAX: usize = 256;

/// Concurrency limits. Writes share fsyncs and have small responses, whereas each read may hold
/// megabytes.
const WRITE_CONCURRENCY: usize = 32;
const READ_CONCURRENCY: usize = 8;

/// The concurrency of reads after a group of small outcomes, which saves round trips to distant
/// owners. The client's share of requests still applies.
const SMALL_READ_CONCURRENCY: usize = 64;
const SMALL_OUTCOME_BYTES: usize = 16 << 10;

/// The estimated size of the outcome of a write, which is reserved before anything is written.
const WRITE_OUTCOME_BYTES: usize = 1 << 10;

/// The time for which a read waits for memory before its outcome becomes a problem.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct BatchRequest {
    change: Vec<BatchWrite>,
    get: Vec<BatchRead>,
}

#[derive(Deserialize)]
#[serde(untagged, deny_unknown_fields, expecting = "expected a key, or `key` and `sort`")]
enum BatchRead {
    Key(JsonBytes),
    Row { key: JsonBytes, sort: JsonBytes },
}

#[derive(Deserialize)]
#[serde(try_from = "Map<String, Value>")]
struct BatchWrite {
    key: RowName,
    /// The headers of the equivalent single-key request.
    headers: HeaderMap,
    operation: Operation,
}

/// Handles the POST request of a batch. The box ends the recursion through [`calls`].
pub(crate) fn handle(request: GatewayRequest) -> BoxFuture<'static, HttpResult> {
    Box::pin(async move {
        // the client relies on these headers, so they must not be ignored
        let single_key_headers = [CONTEXT, SESSION, IDEMPOTENCY_KEY];
        reject_headers(&request.headers, &single_key_headers, "cannot be used in a batch request")?;
        match request.headers.get(header::CONTENT_TYPE).map(|it| it.as_bytes()) {
            Some(kind) if kind.to_ascii_lowercase().starts_with(calls::CALLS.as_bytes()) => {
                calls::handle(request).await
            }
            _ => handle_json(request).await,
        }
    })
}

async fn handle_json(request: GatewayRequest) -> HttpResult {
    let BatchRequest { change, get } = BatchRequest::parse(&request)?;
    if !change.is_empty() {
        request.check_right(Right::Write)?;
    }
    request.usage.release_slot(); // each key takes its own
    let estimate = request.usage.reserve_response(change.len() * WRITE_OUTCOME_BYTES)?;
    let changes = stream::iter(change).map(|change| change.apply(&request));
    let changed: Vec<Bytes> = changes.buffered(WRITE_CONCURRENCY).then(body_of).collect().await;
    let changed = changed.join(&b',');
    let start =
        [br#"{"schema":"atoll.many/v1","changed":["#, &changed[..], br#"],"found":["#].concat();
    let memory = request.usage.account.overdraw(Pool::ResponseBytes, start.len());
    let start = attach(start.into(), memory);
    drop(estimate);
    let body = generate(|sender| async move {
        sender.send(start).await;
        let name = |read| match read {
            BatchRead::Key(key) => RowName::new(&key.0, None),
            BatchRead::Row { key, sort } => RowName::new(&key.0, Some(&sort.0)),
        };
        send_reads(&request, &get.into_iter().map(name).collect_vec(), &sender).await;
        sender.send("]}\n").await;
    });
    Ok(typed_response("application/json", (Extension(AlreadyCharged), body)))
}

/// Sends the outcomes of reading `keys`, separated by commas. Every value is charged as soon as it
/// arrives, and no read is in progress while the client is being waited for.
async fn send_reads(request: &GatewayRequest, keys: &[RowName], sender: &PartSender) {
    let mut sent = 0;
    let mut concurrency = READ_CONCURRENCY;
    while sent < keys.len() {
        let reads = keys[sent..].iter().take(concurrency).map(|key| async move {
            let outcome = read(request, key).await;
            match request.usage.reserve_response(outcome.len()) {
                Ok(memory) => Ok(attach(outcome, memory)),
                Err(_) => Err(outcome.len()),
            }
        });
        let outcomes = futures_util::future::join_all(reads).await;
        let are_small = outcomes
            .iter()
            .all(|outcome| outcome.as_ref().is_ok_and(|it| it.len() <= SMALL_OUTCOME_BYTES));
        concurrency = if are_small { SMALL_READ_CONCURRENCY } else { READ_CONCURRENCY };
        let missing = outcomes[0].as_ref().err().copied();
        // outcomes after one that did not fit are dropped and read again
        let mut outcomes = outcomes.into_iter().map_while(Result::ok).collect_vec();
        if let Some(bytes) = missing {
            outcomes.push(read_when_room(request, &keys[sent], bytes).await);
        }
        for outcome in outcomes {
            if sent > 0 {
                sender.send(",").await;
            }
            sender.send(outcome).await;
            sent += 1;
        }
    }
}

/// Waits until the client's share has room for an outcome of `bytes`, then reads the key.
async fn read_when_room(request: &GatewayRequest, key: &RowName, bytes: usize) -> Bytes {
    // the receipt makes the size vary slightly
    let room = request.usage.account.acquire(Pool::ResponseBytes, bytes + WRITE_OUTCOME_BYTES);
    if let Ok(mut memory) = timeout(MEMORY_TIMEOUT, room).await {
        let outcome = read(request, key).await;
        if memory.resize(outcome.len()).is_ok() {
            return attach(outcome, memory);
        }
    }
    too_many_unread().document().into()
}

async fn read(request: &GatewayRequest, key: &RowName) -> Bytes {
    let mut key_request = single_key_request(request, key.clone());
    key_request.usage.take_slot(0).await;
    let found = run(Endpoint::Read.resource(), &mut key_request).await;
    let is_found = found.is_ok();
    let outcome = body_of(found.into_response()).await;
    if is_found {
        request.usage.account.record_response(outcome.len());
    }
    outcome
}

pub(crate) async fn body_of(outcome: Response) -> Bytes {
    to_bytes(outcome.into_body(), usize::MAX).await.expect("the body is in memory")
}

impl BatchRequest {
    fn parse(request: &GatewayRequest) -> HttpResult<BatchRequest> {
        let example = r#"{"change": [{"key": "a", "put": "b"}], "get": ["c"]}"#;
        let many: BatchRequest = request.json("batch", example)?;
        let count = many.change.len() + many.get.len();
        if !(1..=KEYS_MAX).contains(&count) {
            return Err(HttpProblem::bad_request(format!(
                "a batch must have 1 to {KEYS_MAX} keys, but this one has {count}"
            )));
        }
        if let Some(key) = many.change.iter().map(|change| &change.key).duplicates().next() {
            return Err(HttpProblem::bad_request(format!(
                "key `{key}` is changed twice, but the changes in a batch are unordered"
            )));
        }
        Ok(many)
    }
}

impl BatchWrite {
    async fn apply(self, request: &GatewayRequest) -> Response {
        let _slot = request.usage.account.acquire_request().await;
        if let Err(denied) = request.check_right(Right::Write) {
            return denied.into_response();
        }
        let mut key_request = single_key_request(request, self.key);
        key_request.headers.extend(self.headers);
        let outcome = loop {
            let outcome = match &self.operation {
                Operation::Put { value, .. } => {
                    key_request.body.bytes = value.clone();
                    keys::put(&key_request).await
                }
                Operation::Clear => keys::delete(&key_request).await,
                other => keys::write(&key_request, "atoll.change/v1", other).await,
            };
            if !key_request.follow_revision(outcome.as_ref().err()).await {
                break outcome;
            }
        };
        request.usage.account.record_response(WRITE_OUTCOME_BYTES);
        outcome.into_response()
    }
}

impl TryFrom<Map<String, Value>> for BatchWrite {
    type Error = String;

    fn try_from(mut fields: Map<String, Value>) -> Result<BatchWrite, String> {
        let key =
            operation::take_bytes(&mut fields, "key")?.ok_or("each change requires a `key`")?;
        let key = RowName::new(&key, operation::take_bytes(&mut fields, "sort")?.as_ref());
        let mut headers = HeaderMap::new();
        for (field, header) in [("context", CONTEXT), ("idempotency-key", IDEMPOTENCY_KEY)] {
            let Some(value) = fields.remove(field) else { continue };
            let value = value.as_str().and_then(|text| text.parse().ok());
            headers.insert(header, value.ok_or(format!("`{field}` must be printable ASCII text"))?);
        }
        Ok(BatchWrite { key, headers, operation: operation::from_change(fields)? })
    }
}

/// Builds a single-key request with the bucket and options of the batch.
fn single_key_request(request: &GatewayRequest, key: RowName) -> GatewayRequest {
    let query = Query { sort: key.sort.as_ref().map(ByteName::bytes), ..request.query.clone() };
    request.for_key(key.key.bytes(), query)
}
