//! Many keys in one request, each with an outcome of its own. It is a batch and no transaction.
//!
//! ```text
//!   {"change": [{"key": "a", "put": "x", "context": "…"}, {"key": "b", "delete": true}], "get": ["a", "c"]}
//!
//!   {"schema": "atoll.many/v1", "changed": [{…}, {…}], "found": [{…}, {…}]}
//! ```
//!
//! Each outcome is the document or the problem that a request for this key alone would get. All changes have ended before the answer begins. Reads
//! follow as fast as the caller takes them, so that the door never holds all values at once.

use std::{collections::BTreeSet, sync::Arc};

use atoll_client::Operation;
use atoll_output::name::Name;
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
    operation::{self, Text},
    path::Named,
    problem::Problem,
    request::{Brought, CONTEXT, IDEMPOTENCY_KEY, Request, SESSION},
};

/// Reads and changes together.
pub(crate) const KEYS_MAX: usize = 256;

/// Under way at the same time. Changes share fsyncs and have small answers; each read may hold megabytes.
const CHANGES_AT_ONCE: usize = 32;
const READS_AT_ONCE: usize = 8;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Many {
    change: Vec<Change>,
    get: Vec<Text>,
}

#[derive(Deserialize)]
#[serde(try_from = "Map<String, Value>")]
struct Change {
    key: Bytes,
    context: Option<HeaderValue>,
    operation: Operation,
}

/// POST of a batch.
pub(crate) async fn answer(request: Request) -> Result<Response, Problem> {
    let Many { change, get } = Many::of(&request).map_err(Problem::bad_request)?;
    if !change.is_empty() {
        request.check_right(Right::Write)?;
    }
    let request = Arc::new(request);
    let changes = stream::iter(change).map(|change| change.make(request.clone()));
    let changed: Vec<Response> = changes.buffered(CHANGES_AT_ONCE).collect().await;
    let reads = stream::iter(get).map(move |Text(key)| {
        let one = about(&request, key);
        async move {
            let found = keys::read(&one).await;
            one.check_right(Right::Read).and(found).into_response()
        }
    });
    let text = |text: &'static str| stream::iter([Body::from(text)]);
    let parts = text(r#"{"schema":"atoll.many/v1","changed":["#)
        .chain(with_commas(stream::iter(changed)))
        .chain(text(r#"],"found":["#))
        .chain(with_commas(reads.buffered(READS_AT_ONCE)))
        .chain(text("]}\n"));
    let body = Body::from_stream(parts.flat_map(Body::into_data_stream));
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

impl Many {
    fn of(request: &Request) -> Result<Many, String> {
        // whoever sends one of these relies on it
        let of_one_key = [
            CONTEXT,
            SESSION,
            IDEMPOTENCY_KEY,
            header::IF_MATCH,
            header::IF_NONE_MATCH,
            header::IF_UNMODIFIED_SINCE,
        ];
        if let Some(name) = of_one_key.iter().find(|name| request.headers.contains_key(*name)) {
            return Err(format!("`{name}` is for a request about one key"));
        }
        let many: Many = serde_json::from_slice(&request.body.bytes).map_err(|error| {
            format!(
                r#"a batch is {{"change": [{{"key": "a", "put": "b"}}], "get": ["c"]}}: {error}"#
            )
        })?;
        let count = many.change.len() + many.get.len();
        if !(1..=KEYS_MAX).contains(&count) {
            return Err(format!("a batch has 1 to {KEYS_MAX} keys, this one {count}"));
        }
        let mut keys = BTreeSet::new();
        match many.change.iter().find(|change| !keys.insert(change.key.clone())) {
            Some(twice) => Err(format!(
                "`{}` is changed twice, and changes have no order",
                Name::from(&twice.key)
            )),
            None => Ok(many),
        }
    }
}

impl Change {
    async fn make(self, request: Arc<Request>) -> Response {
        if let Err(refusal) = request.check_right(Right::Write) {
            return refusal.into_response();
        }
        let mut one = about(&request, self.key);
        one.headers.extend(self.context.map(|context| (CONTEXT, context)));
        let outcome = match self.operation {
            Operation::Put { value, .. } => {
                one.body.bytes = value;
                keys::put(&one).await
            }
            Operation::Clear => keys::delete(&one).await,
            other => keys::write_seen(&one, "atoll.change/v1", &other).await,
        };
        outcome.into_response()
    }
}

impl TryFrom<Map<String, Value>> for Change {
    type Error = String;

    fn try_from(mut fields: Map<String, Value>) -> Result<Change, String> {
        let key = fields.remove("key").ok_or("each change has a `key`")?;
        let Text(key) = serde_json::from_value(key).map_err(|why| format!("`key`: {why}"))?;
        let context = fields.remove("context").map(|context| {
            context
                .as_str()
                .and_then(|text| text.parse().ok())
                .ok_or("`context` is that of an answer")
        });
        let operation = match fields.get("delete") {
            Some(Value::Bool(true)) if fields.len() == 1 => Operation::Clear,
            _ => operation::of_object(fields, 0)?,
        };
        Ok(Change { key, context: context.transpose()?, operation })
    }
}

/// A request about one key, with the bucket and the choices of the batch.
fn about(request: &Request, key: Bytes) -> Request {
    let json = (header::ACCEPT, HeaderValue::from_static("application/json"));
    Request {
        door: request.door.clone(),
        named: Named { bucket: request.named.bucket.clone(), key },
        bucket: request.bucket.clone(),
        query: request.query.clone(),
        headers: HeaderMap::from_iter([json]),
        grant: request.grant.clone(),
        body: Brought::default(),
    }
}

fn with_commas(outcomes: impl Stream<Item = Response>) -> impl Stream<Item = Body> {
    outcomes.flat_map(|outcome| stream::iter([Body::from(","), outcome.into_body()])).skip(1)
}
