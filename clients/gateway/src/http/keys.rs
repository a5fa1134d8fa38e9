//! Handlers that read and write a single key.
//!
//! | state | GET response |
//! |---|---|
//! | one value | 200 and its bytes |
//! | siblings | 300 and all siblings, each with its own URL |
//! | a CRDT value | 200 and a JSON document |
//! | no value | 404, with the context if the key was deleted |
//!
//! With `Accept: application/json` the response is always 200 and `atoll.get/v1`. Every response
//! carries the causal context to send with the next write.

use atoll_client::{
    BucketId, ContextToken, ErrorCode, Failure, FieldChange, Guarantee, Kind, Operation, Options,
    PrewriteRead, ReadReply, ReadValue, Receipt, ReplicaOutcome, RequestError, Sibling, WriteReply,
};
use atoll_output::{compact, key, object, options::context_text, reading};
use atoll_wire::Right;
use axum::{
    Extension,
    body::HttpBody as _,
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use itertools::Itertools;
use serde::Serialize;
use serde_json::{Value, json};

use crate::http::{
    conditions::{self, EntityTag},
    idempotency::run_to_completion,
    operation, prepare,
    problem::{HttpProblem, HttpResult, RequestKind},
    request::{CONTEXT, ContextHeader, GatewayRequest, REPRESENTATION, SESSION},
    response::typed_response,
};

const GUARANTEE: HeaderName = HeaderName::from_static("atoll-guarantee");
const STALENESS: HeaderName = HeaderName::from_static("atoll-staleness");
pub(crate) const WARNING: HeaderName = HeaderName::from_static("atoll-warning");
const SERVER_TIMING: HeaderName = HeaderName::from_static("server-timing");

/// Returns a JSON document as the response.
pub(crate) fn document(document: &impl Serialize) -> Response {
    typed_response("application/json", compact(document) + "\n")
}

/// Returns a JSON document with a receipt added to it.
pub(crate) fn with_receipt(fields: &impl Serialize, receipt: impl Serialize) -> Response {
    document(&object! { ..fields, receipt })
}

/// Returns the result of several consensus rounds.
pub(crate) fn linearizable(fields: &impl Serialize) -> Response {
    with_receipt(fields, linearizable_receipt())
}

/// Returns the receipt of several consensus rounds, which has only their guarantee.
pub(crate) fn linearizable_receipt() -> impl Serialize {
    object! { guarantee: Guarantee::Linearizable.as_str() }
}

/// Handles GET: reads the key.
pub(crate) async fn read(request: &GatewayRequest) -> HttpResult {
    request.check_row(&request.row(), RequestKind::Read).await?;
    let session = request.session()?;
    let options = request.options()?;
    let read = match options.token {
        0 => read_key(request, session.as_ref(), &options).await,
        _ => {
            // the key records the fencing token and rejects older writers
            request.check_right(Right::Write)?;
            request.gateway.client.read_under_lock(&request.row(), &options).await
        }
    };
    let read = read.map_err(HttpProblem::from_read)?;
    let session = session.and(read.context.as_ref());
    let session = session.map(|context| [(SESSION, header_value(&context_text(context)))]);
    if request.is_call && holds_bytes(&read) {
        return Ok((session, Extension(read)).into_response()); // see `OutcomeEncoder`
    }
    // The read may have followed the name to a new bucket.
    let bucket =
        request.current_bucket().await.map_or_else(|_| request.bucket().id(), |(id, _)| id);
    let mut response = read_response(request, bucket, &read)?;
    if response.status().is_success()
        && conditions::matches_if_none_match(&request.headers, response.headers().get(header::ETAG))
    {
        let tag = response.headers_mut().remove(header::ETAG);
        response = StatusCode::NOT_MODIFIED.into_response();
        response.headers_mut().extend(tag.map(|tag| (header::ETAG, tag)));
    }
    let headers = response.headers_mut();
    headers.insert(header::VARY, HeaderValue::from_static("accept"));
    add_receipt_headers(headers, &read.receipt);
    if let Some(context) = &read.context {
        headers.insert(CONTEXT, header_value(&context_text(context)));
    }
    Ok((session, response).into_response())
}

fn holds_bytes(read: &ReadReply) -> bool {
    matches!(read.value.kind(), Kind::Register | Kind::Lww | Kind::Strong)
}

async fn read_key(
    request: &GatewayRequest,
    session: Option<&ContextToken>,
    options: &Options,
) -> Result<ReadReply, RequestError> {
    let client = &request.gateway.client;
    let key = &request.row();
    match session {
        None => client.read(key, options).await,
        Some(session_token) => client.read_in_session(key, session_token, options).await,
    }
}

/// Formats the result of a read according to the `Accept` header and the kind of value.
fn read_response(request: &GatewayRequest, bucket: BucketId, read: &ReadReply) -> HttpResult {
    let siblings = match &read.value {
        ReadValue::Register(siblings) => siblings.as_slice(),
        ReadValue::Lww(latest) => latest.as_slice(),
        _ => &[],
    };
    if let Some(dot) = &request.query.dot {
        let single = siblings.iter().find(|sibling| sibling.dot.to_string() == *dot);
        let sibling_not_found =
            || not_found(format!("sibling `{dot}` no longer exists; read the key again"));
        return Ok(single.map_or_else(sibling_not_found, |single| {
            raw_response(&single.value, &EntityTag::from_siblings(bucket, [single]))
        }));
    }
    if request.accepts("application/json") || (!holds_bytes(read) && !read.value.is_absent()) {
        let tag = match &read.value {
            ReadValue::Register(_) | ReadValue::Lww(_) => {
                EntityTag::from_siblings(bucket, siblings)
            }
            ReadValue::Strong { revision, .. } => EntityTag::from_revision(*revision),
            _ => EntityTag::from_merged_value(bucket, read),
        };
        let mut response = document(&key::read("atoll.get/v1", &request.name(), read));
        // the receipt differs between responses, so the ETag is weak
        response.headers_mut().insert(header::ETAG, tag.weak());
        return Ok(response);
    }
    Ok(match (&read.value, siblings) {
        (ReadValue::Strong { revision, value: Some(value), .. }, _) => {
            raw_response(value, &EntityTag::from_revision(*revision))
        }
        (_, [single]) => raw_response(&single.value, &EntityTag::from_siblings(bucket, [single])),
        (_, []) => {
            let existed = match read.value {
                ReadValue::Strong { revision, .. } => revision > 0,
                _ => read.context.is_some(),
            };
            let reason = if existed { "was deleted or has expired" } else { "has no value" };
            not_found(format!("`{}` {reason}", request.name()))
        }
        (_, several) => siblings_response(request, read, several),
    })
}

fn raw_response(value: &Bytes, tag: &EntityTag) -> Response {
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream")),
        (header::ETAG, tag.strong()),
    ];
    (headers, value.clone()).into_response()
}

fn not_found(detail: String) -> Response {
    HttpProblem::new(StatusCode::NOT_FOUND, "no value", detail).into_response()
}

/// Builds the 300 response that lists the siblings, each with the URL of its value.
fn siblings_response(request: &GatewayRequest, read: &ReadReply, siblings: &[Sibling]) -> Response {
    let (path, query) = request.target.url();
    let sort = request.query.sort.as_ref();
    let sort = sort.map(|sort| format!("sort64={}", data_encoding::BASE64URL_NOPAD.encode(sort)));
    let query: String = query.into_iter().chain(sort).map(|parameter| parameter + "&").collect();
    let mut fields = reading::document(&read.value);
    let values = fields.get_mut("values").and_then(Value::as_array_mut).into_iter().flatten();
    for (value, sibling) in values.zip(siblings) {
        value["url"] = json!(format!("{path}?{query}dot={}", sibling.dot));
    }
    let name = request.name();
    let several = key::read_with("atoll.get/v1", &name, read, fields);
    (StatusCode::MULTIPLE_CHOICES, document(&several)).into_response()
}

/// Handles PUT: stores a value that supersedes the versions in the context.
pub(crate) async fn put(request: &GatewayRequest) -> HttpResult {
    let value = request.body.bytes.clone();
    let definition = request.bucket();
    let bytes_max = definition.properties.value_bytes_max();
    if value.len() > bytes_max {
        let detail = format!(
            "the value is {} bytes, but the limit is {bytes_max} in bucket `{}`",
            value.len(),
            definition.name
        );
        return Err(HttpProblem::new(StatusCode::PAYLOAD_TOO_LARGE, "value too large", detail));
    }
    write(request, "atoll.put/v1", &Operation::put(value)).await
}

/// Handles POST: applies one operation.
pub(crate) async fn change(request: &GatewayRequest) -> HttpResult {
    let operation = operation::parse(&request.body.bytes).map_err(HttpProblem::bad_request)?;
    let mut response = write(request, "atoll.change/v1", &operation).await?;
    prepare::release(request, &operation, &mut response).await;
    Ok(response)
}

/// Handles DELETE: deletes the versions in the context.
pub(crate) async fn delete(request: &GatewayRequest) -> HttpResult {
    write(request, "atoll.del/v1", &Operation::Clear).await
}

/// Applies an operation with the request's context. If there is none, the coordinator reads the
/// current one, so that two sequential puts do not create siblings.
pub(crate) async fn write(
    request: &GatewayRequest,
    schema: &'static str,
    operation: &Operation,
) -> HttpResult {
    let mut write = KeyWrite::new(request, schema, operation).await?;
    let context = match request.context()? {
        ContextHeader::Token(context) => Some(context),
        _ if request.is_strong() => None,
        ContextHeader::Absent if matches!(operation, Operation::Put { .. }) => {
            return write.replace().await;
        }
        ContextHeader::Absent => None,
        // A client that has observed nothing removes nothing.
        ContextHeader::None => {
            write.operation = without_removals(operation).ok_or_else(|| {
                let detail = "the context `none` is empty";
                HttpProblem::from_write(Failure::refused(ErrorCode::NothingToDelete, detail).into())
            })?;
            None
        }
    };
    write.respond(write.send(context).await)
}

/// Returns the part of an operation that removes nothing, or `None` if there is no such part.
fn without_removals(operation: &Operation) -> Option<Operation> {
    match operation {
        Operation::Update(fields) if !fields.is_empty() => {
            let kept = fields.iter().filter_map(|(field, change)| {
                let FieldChange::Change(operation) = change else { return None };
                Some((field.clone(), FieldChange::Change(without_removals(operation)?)))
            });
            (!operation.only_removes()).then(|| Operation::Update(kept.collect()))
        }
        Operation::Remove(_) | Operation::Disable | Operation::Clear => None,
        other => Some(other.clone()),
    }
}

/// A checked write of one key, apart from its context.
struct KeyWrite<'a> {
    request: &'a GatewayRequest,
    schema: &'static str,
    operation: Operation,
    session: Option<ContextToken>,
    options: Options,
}

impl<'a> KeyWrite<'a> {
    async fn new(
        request: &'a GatewayRequest,
        schema: &'static str,
        operation: &Operation,
    ) -> HttpResult<Self> {
        request.check_row(&request.row(), RequestKind::BeforeWrite).await?;
        let mut options = request.options()?;
        options.returning = request.prefers_representation();
        options.only_if =
            conditions::write_condition(&request.headers, request.bucket().kind, &options)?;
        let (operation, session) = (operation.clone(), request.session()?);
        Ok(KeyWrite { request, schema, operation, session, options })
    }

    /// Applies a put that replaces the current values.
    async fn replace(&self) -> HttpResult {
        let written = self.send(Some(ContextToken::CURRENT)).await;
        if !written.as_ref().is_err_and(PrewriteRead::may_help) {
            return self.respond(written);
        }
        let session = self.session.as_ref();
        let read =
            |options: Options| async move { read_key(self.request, session, &options).await };
        let prewrite = Box::pin(PrewriteRead::perform(&self.options, read));
        let PrewriteRead { context, missed } = prewrite.await.map_err(HttpProblem::before_write)?;
        let warning = missed.map(|missed| [(WARNING, header_value(&missed.to_string()))]);
        Ok((warning, self.respond(self.send(context).await)?).into_response())
    }

    async fn send(&self, context: Option<ContextToken>) -> Result<WriteReply, RequestError> {
        let (key, client) = (self.request.row(), self.request.gateway.client.clone());
        let (operation, session) = (self.operation.clone(), self.session.clone());
        let options = self.options.clone();
        let change = async move {
            let context = context.as_ref();
            match &session {
                None => client.change(key, &operation, context, &options).await,
                Some(session) => {
                    client.change_in_session(&key, &operation, context, session, &options).await
                }
            }
        };
        let written = run_to_completion(self.request, change).await;
        if written.as_ref().is_err_and(|it| it.code() == Some(ErrorCode::CounterSessionEnded)) {
            prepare::forget(self.request, &self.operation).await;
        }
        written
    }

    fn respond(&self, written: Result<WriteReply, RequestError>) -> HttpResult {
        let KeyWrite { request, schema, .. } = *self;
        let mut written = written.map_err(|error| {
            let problem = HttpProblem::from_error(RequestKind::Write, &error);
            match error.revision() {
                Some(revision) => {
                    problem.with_header(header::ETAG, EntityTag::from_revision(revision).strong())
                }
                None => problem,
            }
        })?;
        let mut response = document(&key::written(schema, &request.name(), &written));
        let bytes = response.body().size_hint().lower() as usize;
        if request.usage.reserve_response(bytes).is_err() {
            // the write has been applied, but a preference may be ignored (RFC 7240, section 2)
            written.after = None;
            response = document(&key::written(schema, &request.name(), &written));
        }
        let headers = response.headers_mut();
        add_receipt_headers(headers, &written.receipt);
        if written.after.is_some() {
            headers.insert("preference-applied", HeaderValue::from_static(REPRESENTATION));
        }
        match &written.receipt.consensus {
            Some(consensus) => {
                headers.insert(header::ETAG, EntityTag::from_revision(consensus.revision).strong());
            }
            None if written.context.as_bytes().is_empty() => {} // a set
            None => {
                headers.insert(CONTEXT, header_value(&context_text(&written.context)));
            }
        }
        if self.session.is_some() {
            headers.insert(SESSION, header_value(&context_text(written.session_context())));
        }
        Ok(response)
    }
}

/// Adds the guarantee, the proven age and the replica response times, which browsers show in their
/// network panel.
pub(crate) fn add_receipt_headers(headers: &mut HeaderMap, receipt: &Receipt) {
    headers.insert(GUARANTEE, HeaderValue::from_static(receipt.guarantee().as_str()));
    if let Some(staleness) = receipt.staleness {
        headers.insert(STALENESS, HeaderValue::from(staleness.age_micros.div_ceil(1000)));
    }
    let responded = receipt.replicas.iter().filter(|replica| {
        !matches!(
            replica.outcome,
            ReplicaOutcome::NotContacted
                | ReplicaOutcome::Pending
                | ReplicaOutcome::Down
                | ReplicaOutcome::Silent
        )
    });
    let times = responded
        .map(|replica| {
            let node = replica.node;
            let outcome = replica.outcome.as_str();
            format!("n{node};desc=\"{outcome}\";dur={}", f64::from(replica.micros) / 1000.0)
        })
        .join(", ");
    if !times.is_empty() {
        headers.insert(SERVER_TIMING, header_value(&times));
    }
}

/// Converts text into a header value. Control characters, e.g. in a node's message, become spaces.
pub(crate) fn header_value(text: &str) -> HeaderValue {
    HeaderValue::from_str(&text.replace(char::is_control, " ")).expect("no control characters")
}
