//! An authorized request: its target, options and body.

use std::{sync::Arc, time::Duration};

use crate::{
    quota::{BYTES_PER_REQUEST, ClientAccount, Pool, Reservation},
    tokens::TokenGrant,
};
use atoll_client::{
    BucketId, ContextToken, Kind, NodeId, Options, RequestError, Row, bucket::Definition,
};
use atoll_output::{
    name::{ByteName, RowName},
    options::parse_context,
};
use atoll_wire::{Right, limits::VALUE_BYTES_MAX};
use axum::{
    body::Body,
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header},
};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::http::{
    gateway::HttpGateway,
    guard::header_text,
    path::PathTarget,
    problem::{HttpProblem, HttpResult, RequestKind},
    query::Query,
    resources::{BodyKind, RequiredAccess},
    response::too_many_unread,
};

/// The timeout for receiving a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// The memory of one element of a parsed JSON list, which may take only three bytes in the body.
const JSON_ELEMENT_BYTES: usize = 32;

/// The size and time limits for draining the body of a rejected request.
const DRAIN_BYTES_MAX: usize = 16 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum size of a JSON operation: the largest operation, in base64.
const OPERATION_BYTES_MAX: usize = 2 << 20;

/// The maximum size of a JSON transaction or batch: 4 MiB of values, in base64.
const TRANSACTION_BYTES_MAX: usize = 6 << 20;

pub(crate) const CONTEXT: HeaderName = HeaderName::from_static("atoll-context");
pub(crate) const SESSION: HeaderName = HeaderName::from_static("atoll-session");
pub(crate) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

pub(crate) const REPRESENTATION: &str = "return=representation";

/// An authorized and parsed HTTP request.
#[derive(Clone)]
pub(crate) struct GatewayRequest {
    pub(crate) gateway: Arc<HttpGateway>,
    pub(crate) target: PathTarget,
    /// The definition of the bucket in the path.
    pub(crate) bucket: Option<Definition>,
    pub(crate) query: Query,
    pub(crate) headers: HeaderMap,
    /// The caller's grant, or `None` for public resources.
    pub(crate) grant: Option<Arc<TokenGrant>>,
    pub(crate) body: RequestBody,
    pub(crate) usage: RequestUsage,
    /// True for a [call](super::calls) in a batch.
    pub(crate) is_call: bool,
}

/// The account that pays for a request, and the slot that the request holds while its handler runs.
#[derive(Clone)]
pub(crate) struct RequestUsage {
    pub(crate) account: ClientAccount,
    slot: Arc<Mutex<Option<Reservation>>>,
}

impl RequestUsage {
    pub(crate) fn new(account: ClientAccount) -> Self {
        RequestUsage { account, slot: Arc::default() }
    }

    /// Waits until the client may send another request to the cluster, and holds that slot.
    pub(crate) async fn take_slot(&self, body_bytes: usize) {
        let slot = self.account.acquire(Pool::Requests, 1 + body_bytes / BYTES_PER_REQUEST).await;
        *self.slot.lock() = Some(slot);
    }

    /// Releases the slot. A request must not hold it while it waits for its client.
    pub(crate) fn release_slot(&self) {
        self.slot.lock().take();
    }

    /// Reserves memory for a response, if the client's share allows it.
    pub(crate) fn reserve_response(&self, bytes: usize) -> HttpResult<Reservation> {
        self.account.reserve(Pool::ResponseBytes, bytes).map_err(|_| too_many_unread())
    }

    /// Exchanges the slot for the permit that an event stream or a long poll must hold.
    pub(crate) fn begin_stream(&self) -> HttpResult<Reservation> {
        self.release_slot();
        self.account
            .reserve(Pool::Streams, 1)
            .map_err(|_| HttpProblem::busy("too many open event streams and waiting requests"))
    }
}

/// A request body and its share of the memory budget. Empty if the resource takes no body.
#[derive(Clone, Default)]
pub(crate) struct RequestBody {
    pub(crate) bytes: Bytes,
    _memory: Option<Arc<Reservation>>,
}

/// The `Atoll-Context` header of a write.
pub(crate) enum ContextHeader {
    /// The header is missing.
    Absent,
    /// The header is `none`: the write supersedes no version.
    None,
    /// The header contains a causal context.
    Token(ContextToken),
}

impl GatewayRequest {
    /// Returns the bucket definition. Panics if the resource has no bucket in its path.
    pub(crate) fn bucket(&self) -> &Definition {
        self.bucket
            .as_ref()
            .expect("the gateway resolves the bucket in the path before it calls the handler")
    }

    pub(crate) fn is_strong(&self) -> bool {
        self.bucket().kind == Kind::Strong
    }

    /// Builds the request for one key of this batch. It has no slot yet, and accepts JSON.
    pub(crate) fn for_key(&self, key: Bytes, query: Query) -> GatewayRequest {
        let json = (header::ACCEPT, HeaderValue::from_static("application/json"));
        let mut request = GatewayRequest {
            query,
            headers: HeaderMap::from_iter([json]),
            body: RequestBody::default(),
            usage: RequestUsage::new(self.usage.account.clone()),
            ..self.clone()
        };
        request.target.key = key;
        request
    }

    /// Returns true if the request has failed under an outdated definition of its bucket. It then
    /// has the current one, and must be handled again.
    pub(crate) async fn follow_revision(&mut self, problem: Option<&HttpProblem>) -> bool {
        let used =
            self.bucket.as_ref().filter(|_| problem.is_some_and(HttpProblem::depends_on_bucket));
        let Some(used) = used else { return false };
        let revised = Box::pin(self.gateway.client.revised_bucket(&self.target.bucket, used)).await;
        let Some(revised) = revised else { return false };
        self.bucket = Some(revised);
        true
    }

    /// Parses the body as JSON. If it is invalid, the problem has the document's `name` and an
    /// `example`.
    pub(crate) fn json<T: DeserializeOwned>(&self, name: &str, example: &str) -> HttpResult<T> {
        serde_json::from_slice(&self.body.bytes).map_err(|error| {
            HttpProblem::bad_request(format!("invalid {name}; expected {example}: {error}"))
        })
    }

    /// Whether the request's token allowed reading `bucket` when the request began.
    pub(crate) fn may_read(&self, bucket: &str) -> bool {
        self.grant.as_ref().is_some_and(|grant| grant.allows(Right::Read, bucket))
    }

    /// Resolves the name of the bucket again.
    pub(crate) async fn current_bucket(&self) -> Result<(BucketId, Definition), RequestError> {
        self.gateway.client.bucket_named(&self.target.bucket).await
    }

    /// Checks that the request's token currently has `right` on the bucket.
    pub(crate) fn check_right(&self, right: Right) -> HttpResult<()> {
        self.check_access(RequiredAccess::Right(right), &self.target.bucket)
    }

    /// Checks that the bucket is strong. `detail` is the explanation if it is not.
    pub(crate) fn require_strong(&self, detail: &str) -> HttpResult<()> {
        self.is_strong().ok_or_else(|| HttpProblem::unsupported("wrong kind", detail))
    }

    /// Returns the `node` parameter, which must name a cluster member.
    pub(crate) fn node(&self) -> HttpResult<Option<NodeId>> {
        let node = self.query.node;
        match node.filter(|node| self.gateway.client.view().member(*node).is_none()) {
            None => Ok(node),
            Some(unknown) => {
                let detail = format!("{unknown} is not a cluster member; see /v1/ring");
                Err(HttpProblem::new(StatusCode::NOT_FOUND, "no such node", detail))
            }
        }
    }

    /// Returns the key in the form used in documents.
    pub(crate) fn key(&self) -> ByteName {
        ByteName::from(&self.target.key)
    }

    /// Returns the key and the sort key in the form used in documents.
    pub(crate) fn name(&self) -> RowName {
        RowName::new(&self.target.key, self.query.sort.as_ref())
    }

    /// Returns the record that the request names.
    pub(crate) fn row(&self) -> Row {
        self.name().row()
    }

    /// Checks that a row has a sort key exactly if the bucket requires one.
    pub(crate) async fn check_row(&self, row: &Row, kind: RequestKind) -> HttpResult<()> {
        self.gateway
            .client
            .check_row(row, &self.query.options)
            .await
            .map_err(|error| HttpProblem::from_error(kind, &error))
    }

    /// Returns the request options, with the operation ID from `Idempotency-Key`.
    pub(crate) fn options(&self) -> HttpResult<Options> {
        let operation = header_text(&self.headers, &IDEMPOTENCY_KEY)?
            .map(super::idempotency::operation_id)
            .transpose()?;
        Ok(Options { operation, ..self.query.options.clone() })
    }

    /// Returns the session token, which lists the writes that the response must reflect.
    pub(crate) fn session(&self) -> HttpResult<Option<ContextToken>> {
        match header_text(&self.headers, &SESSION)? {
            None => Ok(None),
            Some(_) if self.query.sort.is_none() && atoll_client::is_set_bucket(self.bucket()) => {
                Err(HttpProblem::bad_request(
                    "`Atoll-Session` applies to one element of a set; name it in `sort`",
                ))
            }
            Some("new") => Ok(Some(ContextToken::from(Bytes::new()))),
            Some(token) => parse_context(token).map(Some).map_err(|reason| {
                HttpProblem::bad_request(format!(
                    "`Atoll-Session` must be `new` or the value from the last response for this \
                     key: {reason}"
                ))
            }),
        }
    }

    /// Parses the `Atoll-Context` header.
    pub(crate) fn context(&self) -> HttpResult<ContextHeader> {
        match header_text(&self.headers, &CONTEXT)? {
            None => Ok(ContextHeader::Absent),
            Some("none") => Ok(ContextHeader::None),
            Some(token) => parse_context(token).map(ContextHeader::Token).map_err(|reason| {
                HttpProblem::bad_request(format!(
                    "`Atoll-Context` must be `none` or the value from a response for this key: \
                     {reason}"
                ))
            }),
        }
    }

    /// Returns true if a write should return the resulting value. Other preferences are ignored
    /// (RFC 7240, section 2).
    pub(crate) fn prefers_representation(&self) -> bool {
        let all = self.headers.get_all("prefer").iter().filter_map(|value| value.to_str().ok());
        let mut preferences = all.flat_map(|all| all.split([',', ';']));
        preferences.any(|preference| {
            preference.replace([' ', '"'], "").eq_ignore_ascii_case(REPRESENTATION)
        })
    }

    /// Returns true if the `Accept` header explicitly lists the media type.
    pub(crate) fn accepts(&self, kind: &str) -> bool {
        let all = self.headers.get_all(header::ACCEPT);
        let ranges =
            all.iter().filter_map(|value| value.to_str().ok()).flat_map(|all| all.split(','));
        ranges.map(|range| range.split(';').map(str::trim)).any(|mut parts| {
            let is_match = parts.next().is_some_and(|range| range.eq_ignore_ascii_case(kind));
            is_match && !parts.any(|part| matches!(part, "q=0" | "q=0.0" | "q=0.00" | "q=0.000"))
        })
    }
}

/// Discards the rest of a body, up to a size and time limit. A client that is still sending when
/// the connection closes would not receive the error response.
pub(crate) async fn drain(body: &mut Body) {
    let mut rest = Limited::new(body, DRAIN_BYTES_MAX);
    let drained = async { while let Some(Ok(_)) = rest.frame().await {} };
    let _ = timeout(DRAIN_TIMEOUT, drained).await;
}

/// Reads a request body, subject to its size limit, the timeout and the client's share of memory.
pub(crate) async fn read_body(
    account: &ClientAccount,
    kind: BodyKind,
    headers: &HeaderMap,
    body: &mut Body,
) -> HttpResult<RequestBody> {
    let bytes_max = match kind {
        BodyKind::Value => VALUE_BYTES_MAX,
        BodyKind::Operation | BodyKind::Bucket => OPERATION_BYTES_MAX,
        BodyKind::Transaction | BodyKind::Snapshot | BodyKind::Many | BodyKind::Rows => {
            TRANSACTION_BYTES_MAX
        }
    };
    if headers.contains_key(header::CONTENT_RANGE) {
        return Err(HttpProblem::bad_request(
            "partial writes are not supported; remove the Content-Range header",
        ));
    }
    let encoding = header_text(headers, &header::CONTENT_ENCODING)?;
    let framing = header_text(headers, &header::TRANSFER_ENCODING)?;
    if encoding.is_some_and(|encoding| !encoding.eq_ignore_ascii_case("identity"))
        || framing.is_some_and(|framing| !framing.eq_ignore_ascii_case("chunked"))
    {
        let detail =
            "compressed bodies are not supported; values are stored and returned exactly as sent";
        return Err(HttpProblem::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "unsupported encoding",
            detail,
        ));
    }
    let too_large = || {
        let detail = format!("the request body exceeds the limit of {bytes_max} bytes");
        HttpProblem::new(StatusCode::PAYLOAD_TOO_LARGE, "value too large", detail)
    };
    let announced =
        header_text(headers, &header::CONTENT_LENGTH)?.and_then(|text| text.parse::<usize>().ok());
    if announced.is_some_and(|bytes| bytes > bytes_max) {
        return Err(too_large());
    }
    let no_room = |_| HttpProblem::busy("too many bytes of request bodies are in progress");
    let mut memory = account.empty(Pool::RequestBytes);
    let collect = async {
        // copy the frames, because even a tiny one keeps a whole read buffer allocated
        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame =
                frame.map_err(|_| HttpProblem::bad_request("the request body is incomplete"))?;
            let Some(data) = frame.data_ref() else { continue };
            let length = bytes.len() + data.len();
            if length > bytes_max {
                return Err(too_large());
            }
            if length > bytes.capacity() {
                let capacity = (2 * bytes.len()).min(announced.unwrap_or(bytes_max)).max(length);
                memory.resize(capacity).map_err(no_room)?;
                bytes.reserve_exact(capacity - bytes.len());
            }
            bytes.extend_from_slice(data);
        }
        Ok(bytes)
    };
    match timeout(BODY_TIMEOUT, collect).await {
        Ok(Ok(bytes)) => {
            if kind != BodyKind::Value {
                // the parsed document is held as well
                let elements = bytes.iter().filter(|byte| **byte == b',').count();
                let parsed = bytes.len() + JSON_ELEMENT_BYTES * elements.min(bytes.len() / 3);
                memory.resize(bytes.capacity() + parsed).map_err(no_room)?;
            }
            Ok(RequestBody { bytes: bytes.into(), _memory: Some(Arc::new(memory)) })
        }
        Ok(Err(problem)) => {
            drop(memory);
            drain(body).await; // the client is sending, even if it waited for `100 Continue`
            Err(problem)
        }
        Err(_) => {
            let seconds = BODY_TIMEOUT.as_secs();
            let detail = format!(
                "the request body was not received within {seconds} s; nothing was applied"
            );
            Err(HttpProblem::new(StatusCode::REQUEST_TIMEOUT, "request timeout", detail))
        }
    }
}
