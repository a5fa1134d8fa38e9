//! Reading and changing a key.
//!
//! | state | GET answers |
//! |---|---|
//! | one value | 200 and its bytes |
//! | siblings | 300 and all of them, each with a URL of its own |
//! | a value that merges | 200 and a document |
//! | nothing | 404; after a delete with its context |
//!
//! With `Accept: application/json` it is always 200 and `atoll.get/v1`. Every answer brings the context that the next change hands back.

use atoll_client::{
    Condition, ContextToken, Kind, Operation, Options, Outcome, ReadReply, Reading, Receipt,
    RequestError, Seen, Sibling, WriteReply,
};
use atoll_output::{choices::context_text, compact, key, reading};
use atoll_wire::Right;
use axum::{
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use serde::Serialize;
use serde_json::{Value, json};

use crate::http::{
    conditions::{self, Tag},
    operation,
    problem::{Asked, Problem},
    request::{CONTEXT, REPRESENTATION, Request, SESSION, Said},
};

const PROMISE: HeaderName = HeaderName::from_static("atoll-promise");
const WARNING: HeaderName = HeaderName::from_static("atoll-warning");
const SERVER_TIMING: HeaderName = HeaderName::from_static("server-timing");

/// A document as an answer.
pub(crate) fn document(document: &impl Serialize) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], compact(document) + "\n").into_response()
}

/// GET: what there is.
pub(crate) async fn read(request: &Request) -> Result<Response, Problem> {
    let session = request.session()?;
    let options = request.options()?;
    let read = match options.token {
        0 => read_key(request, session.as_ref(), &options).await,
        _ => {
            request.check_right(Right::Write)?; // the key keeps the token, and refuses older writers
            request.door.client.read_under_lock(&request.named.key, &options).await
        }
    };
    let read = read.map_err(|error| Problem::of(Asked::Read, &error))?;
    let mut response = shown(request, &read)?;
    if response.status().is_success()
        && conditions::is_known(&request.headers, response.headers().get(header::ETAG))
    {
        let tag = response.headers_mut().remove(header::ETAG);
        response = StatusCode::NOT_MODIFIED.into_response();
        response.headers_mut().extend(tag.map(|tag| (header::ETAG, tag)));
    }
    let headers = response.headers_mut();
    headers.insert(header::VARY, HeaderValue::from_static("accept"));
    about(headers, &read.receipt);
    if let Some(context) = &read.context {
        headers.insert(CONTEXT, header_of(&context_text(context)));
        if session.is_some() {
            headers.insert(SESSION, header_of(&context_text(context)));
        }
    }
    Ok(response)
}

async fn read_key(
    request: &Request,
    session: Option<&ContextToken>,
    options: &Options,
) -> Result<ReadReply, RequestError> {
    let (client, key) = (&request.door.client, &request.named.key);
    match session {
        None => client.read(key, options).await,
        Some(seen) => client.read_having_seen(key, seen, options).await,
    }
}

/// In the form that the caller wants, or that fits what was found.
fn shown(request: &Request, read: &ReadReply) -> Result<Response, Problem> {
    let siblings = match &read.reading {
        Reading::Register(siblings) => siblings.as_slice(),
        Reading::Lww(latest) => latest.as_slice(),
        Reading::Strong { .. }
        | Reading::Counter(_)
        | Reading::Set(_)
        | Reading::Flag(_)
        | Reading::Max(_)
        | Reading::Map(_) => &[],
    };
    if let Some(dot) = &request.query.dot {
        let one = siblings.iter().find(|sibling| sibling.dot.to_string() == *dot);
        let gone = || nothing(format!("there is no value `{dot}` any more; read the key again"));
        return Ok(one.map_or_else(gone, |one| raw(&one.value, &Tag::of_dots([one]))));
    }
    let is_bytes = matches!(read.reading.kind(), Kind::Register | Kind::Lww | Kind::Strong);
    if request.wants_json() || (!is_bytes && !read.reading.is_nothing()) {
        let tag = match &read.reading {
            Reading::Register(_) | Reading::Lww(_) => Tag::of_dots(siblings),
            Reading::Strong { revision, .. } => Tag::of_revision(*revision),
            other => Tag::of_text(&Value::Object(reading::document(other)).to_string()),
        };
        let mut response = document(&key::read("atoll.get/v1", &request.key(), read));
        // its receipt differs each time, so the tag stands for what is in it and not for its bytes
        response.headers_mut().insert(header::ETAG, tag.weak());
        return Ok(response);
    }
    Ok(match (&read.reading, siblings) {
        (Reading::Strong { revision, value: Some(value) }, _) => {
            raw(value, &Tag::of_revision(*revision))
        }
        (_, [one]) => raw(&one.value, &Tag::of_dots([one])),
        (_, []) => {
            let was_there = match read.reading {
                Reading::Strong { revision, .. } => revision > 0,
                _ => read.context.is_some(),
            };
            let why = if was_there { "was deleted, or has expired" } else { "has no value" };
            nothing(format!("`{}` {why}", request.key()))
        }
        (_, several) => choices(request, read, several),
    })
}

fn raw(value: &Bytes, tag: &Tag) -> Response {
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream")),
        (header::ETAG, tag.strong()),
    ];
    (headers, value.clone()).into_response()
}

fn nothing(detail: String) -> Response {
    Problem::new(StatusCode::NOT_FOUND, "no value", detail).into_response()
}

/// Siblings, each with the URL that gives its bytes.
fn choices(request: &Request, read: &ReadReply, siblings: &[Sibling]) -> Response {
    let (path, query) = request.named.url();
    let query = query.map_or(String::new(), |query| query + "&");
    let mut found = reading::document(&read.reading);
    let values = found.get_mut("values").and_then(Value::as_array_mut).into_iter().flatten();
    for (value, sibling) in values.zip(siblings) {
        value["url"] = json!(format!("{path}?{query}dot={}", sibling.dot));
    }
    let name = request.key();
    let several = key::read_with("atoll.get/v1", &name, read, found);
    (StatusCode::MULTIPLE_CHOICES, document(&several)).into_response()
}

/// PUT: a value in place of what was seen.
pub(crate) async fn put(request: &Request) -> Result<Response, Problem> {
    let value = request.body.bytes.clone();
    let definition = request.bucket();
    let bytes_max = definition.properties.value_bytes_max();
    if value.len() > bytes_max {
        let detail = format!(
            "the value has {} bytes; at most {bytes_max} are allowed in the bucket `{}`",
            value.len(),
            definition.name
        );
        return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "value too large", detail));
    }
    let options = changing(request)?;
    let session = request.session()?;
    let (mut context, mut missed) = (None, None);
    match request.context()? {
        Said::Context(said) => context = Some(said),
        Said::None => {}
        Said::Nothing if definition.kind == Kind::Strong => {}
        // two plain puts one after the other shall not make siblings
        Said::Nothing => {
            let session = session.as_ref();
            let read = |options: Options| async move { read_key(request, session, &options).await };
            let seen = Seen::before_a_put(&options, read).await;
            let seen = seen.map_err(|error| Problem::of(Asked::BeforeWrite, &error))?;
            (context, missed) = (seen.context, seen.missed);
        }
    }
    let put = Operation::Put { value, expires_ms: None };
    let mut response =
        write(request, "atoll.put/v1", &put, context, session.as_ref(), &options).await?;
    if let Some(missed) = missed {
        response.headers_mut().insert(WARNING, header_of(&missed.to_string()));
    }
    Ok(response)
}

/// POST: one operation.
pub(crate) async fn change(request: &Request) -> Result<Response, Problem> {
    let operation = operation::parse(&request.body.bytes).map_err(Problem::bad_request)?;
    write_seen(request, "atoll.change/v1", &operation).await
}

/// DELETE: what was seen goes.
pub(crate) async fn delete(request: &Request) -> Result<Response, Problem> {
    write_seen(request, "atoll.del/v1", &Operation::Clear).await
}

/// Who says no context leaves it to the coordinator to see what is there.
pub(crate) async fn write_seen(
    request: &Request,
    schema: &'static str,
    operation: &Operation,
) -> Result<Response, Problem> {
    let options = changing(request)?;
    let context = match request.context()? {
        Said::Context(context) => Some(context),
        Said::None | Said::Nothing => None,
    };
    let session = request.session()?;
    write(request, schema, operation, context, session.as_ref(), &options).await
}

async fn write(
    request: &Request,
    schema: &'static str,
    operation: &Operation,
    context: Option<ContextToken>,
    session: Option<&ContextToken>,
    options: &Options,
) -> Result<Response, Problem> {
    let (client, key, context) = (&request.door.client, &request.named.key, context.as_ref());
    let written = match session {
        None => client.change(key, operation, context, options).await,
        Some(seen) => client.change_having_seen(key, operation, context, seen, options).await,
    };
    let written: WriteReply = written.map_err(|error| {
        let problem = Problem::of(Asked::Write, &error);
        match error.revision() {
            Some(revision) => problem.with(header::ETAG, Tag::of_revision(revision).strong()),
            None => problem,
        }
    })?;
    let mut response = document(&key::written(schema, &request.key(), &written));
    let headers = response.headers_mut();
    about(headers, &written.receipt);
    if written.after.is_some() {
        headers.insert("preference-applied", HeaderValue::from_static(REPRESENTATION));
    }
    match &written.receipt.agreed {
        Some(agreed) => {
            headers.insert(header::ETAG, Tag::of_revision(agreed.revision).strong());
        }
        None => {
            headers.insert(CONTEXT, header_of(&context_text(&written.context)));
        }
    }
    if session.is_some() {
        headers.insert(SESSION, header_of(&context_text(written.seen())));
    }
    Ok(response)
}

/// The choices for a change, with what must be so for it.
fn changing(request: &Request) -> Result<Options, Problem> {
    let mut options = request.options()?;
    options.returning = request.prefers_representation();
    let only_if = conditions::of_a_change(&request.headers, request.bucket().kind, &options)?;
    if only_if != Condition::None {
        options.only_if = only_if;
    }
    Ok(options)
}

/// What an answer stands for, and who has given it: browsers show the times among those of the network.
fn about(headers: &mut HeaderMap, receipt: &Receipt) {
    headers.insert(PROMISE, HeaderValue::from_static(receipt.promise().word()));
    let answered = receipt.replicas.iter().filter(|replica| {
        !matches!(
            replica.outcome,
            Outcome::NotAsked | Outcome::Pending | Outcome::Down | Outcome::Silent
        )
    });
    let times: Vec<String> = answered
        .map(|replica| {
            let (node, outcome) = (replica.node, replica.outcome.word());
            format!("n{node};desc=\"{outcome}\";dur={}", f64::from(replica.micros) / 1000.0)
        })
        .collect();
    if !times.is_empty() {
        headers.insert(SERVER_TIMING, header_of(&times.join(", ")));
    }
}

/// A header of what we have written ourselves.
fn header_of(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).expect("letters, digits and signs")
}
