//! Batch requests. Each key has its own outcome; a batch is not a transaction.
//!
//! ```text
//!   {"change": [{"key": "a", "put": "x", "context": "…"}, {"key": "b", "delete": true}],
//!    "get": ["a", "c"]}
//!
//!   {"schema": "atoll.many/v1", "changed": [{…}, {…}], "found": [{…}, {…}]}
//! ```
//!
//! Each outcome is the document or problem that a single-key request would return. All writes
//! complete before the response starts. Reads proceed as fast as the client consumes them, so the
//! gateway never holds all values in memory.

use std::{collections::BTreeSet, sync::Arc};

use atoll_client::Operation;
use atoll_output::name::ByteName;
use atoll_wire::Right;
use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, header},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::http::{
    keys,
    operation::{self, JsonBytes},
    path::PathTarget,
    problem::HttpProblem,
    request::{CONTEXT, GatewayRequest, IDEMPOTENCY_KEY, RequestBody, SESSION},
};

/// The maximum number of reads and writes in a batch.
pub(crate) const KEYS_MAX: usize = 256;

/// Concurrency limits. Writes share fsyncs and have small responses, whereas each read may hold
/// megabytes.
const WRITE_CONCURRENCY: usize = 32;
const READ_CONCURRENCY: usize = 8;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct BatchRequest {
    change: Vec<BatchWrite>,
    get: Vec<JsonBytes>,
}

#[derive(Deserialize)]
#[serde(try_from = "Map<String, Value>")]
struct BatchWrite {
    key: Bytes,
    context: Option<HeaderValue>,
    operation: Operation,
}

/// Handles the POST request of a batch.
pub(crate) async fn handle(request: GatewayRequest) -> Result<Response, HttpProblem> {
    let BatchRequest { change, get } =
        BatchRequest::parse(&request).map_err(HttpProblem::bad_request)?;
    if !change.is_empty() {
        request.check_right(Right::Write)?;
    }
    let request = Arc::new(request);
    let changes = stream::iter(change).map(|change| change.apply(request.clone()));
    let changed: Vec<Response> = changes.buffered(WRITE_CONCURRENCY).collect().await;
    let reads = stream::iter(get).map(move |JsonBytes(key)| {
        let key_request = single_key_request(&request, key);
        async move {
            let found = keys::read(&key_request).await;
            key_request.check_right(Right::Read).and(found).into_response()
        }
    });
    let text = |text: &'static str| stream::iter([Body::from(text)]);
    let parts = text(r#"{"schema":"atoll.many/v1","changed":["#)
        .chain(with_commas(stream::iter(changed)))
        .chain(text(r#"],"found":["#))
        .chain(with_commas(reads.buffered(READ_CONCURRENCY)))
        .chain(text("]}\n"));
    let body = Body::from_stream(parts.flat_map(Body::into_data_stream));
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

impl BatchRequest {
    fn parse(request: &GatewayRequest) -> Result<BatchRequest, String> {
        // the client relies on these headers, so they must not be ignored
        let single_key_headers = [
            CONTEXT,
            SESSION,
            IDEMPOTENCY_KEY,
            header::IF_MATCH,
            header::IF_NONE_MATCH,
            header::IF_UNMODIFIED_SINCE,
        ];
        if let Some(name) =
            single_key_headers.iter().find(|name| request.headers.contains_key(*name))
        {
            return Err(format!("header `{name}` cannot be used in a batch request"));
        }
        let many: BatchRequest = serde_json::from_slice(&request.body.bytes).map_err(|error| {
            format!(
                r#"invalid batch; expected {{"change": [{{"key": "a", "put": "b"}}], "get": ["c"]}}: {error}"#
            )
        })?;
        let count = many.change.len() + many.get.len();
        if !(1..=KEYS_MAX).contains(&count) {
            return Err(format!(
                "a batch must have 1 to {KEYS_MAX} keys, but this one has {count}"
            ));
        }
        let mut keys = BTreeSet::new();
        match many.change.iter().find(|change| !keys.insert(change.key.clone())) {
            Some(duplicate) => Err(format!(
                "key `{}` is changed twice, but the changes in a batch are unordered",
                ByteName::from(&duplicate.key)
            )),
            None => Ok(many),
        }
    }
}

impl BatchWrite {
    async fn apply(self, request: Arc<GatewayRequest>) -> Response {
        if let Err(denied) = request.check_right(Right::Write) {
            return denied.into_response();
        }
        let mut key_request = single_key_request(&request, self.key);
        key_request.headers.extend(self.context.map(|context| (CONTEXT, context)));
        let outcome = match self.operation {
            Operation::Put { value, .. } => {
                key_request.body.bytes = value;
                keys::put(&key_request).await
            }
            Operation::Clear => keys::delete(&key_request).await,
            other => keys::write_with_context(&key_request, "atoll.change/v1", &other).await,
        };
        outcome.into_response()
    }
}

impl TryFrom<Map<String, Value>> for BatchWrite {
    type Error = String;

    fn try_from(mut fields: Map<String, Value>) -> Result<BatchWrite, String> {
        let key = fields.remove("key").ok_or("each change requires a `key`")?;
        let JsonBytes(key) =
            serde_json::from_value(key).map_err(|reason| format!("`key`: {reason}"))?;
        let context = fields.remove("context").map(|context| {
            context
                .as_str()
                .and_then(|text| text.parse().ok())
                .ok_or("`context` must be a context returned by an earlier response")
        });
        let operation = match fields.get("delete") {
            Some(Value::Bool(true)) if fields.len() == 1 => Operation::Clear,
            _ => operation::from_object(fields, 0)?,
        };
        Ok(BatchWrite { key, context: context.transpose()?, operation })
    }
}

/// Builds a single-key request with the bucket and options of the batch.
fn single_key_request(request: &GatewayRequest, key: Bytes) -> GatewayRequest {
    let json = (header::ACCEPT, HeaderValue::from_static("application/json"));
    GatewayRequest {
        gateway: request.gateway.clone(),
        target: PathTarget { bucket: request.target.bucket.clone(), key },
        bucket: request.bucket.clone(),
        query: request.query.clone(),
        headers: HeaderMap::from_iter([json]),
        grant: request.grant.clone(),
        body: RequestBody::default(),
    }
}

fn with_commas(outcomes: impl Stream<Item = Response>) -> impl Stream<Item = Body> {
    outcomes.flat_map(|outcome| stream::iter([Body::from(","), outcome.into_body()])).skip(1)
}
