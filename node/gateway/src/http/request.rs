//! An authorized request: its target, options and body.

use std::{sync::Arc, time::Duration};

use crate::tokens::TokenGrant;
use atoll_client::{ContextToken, NodeId, Options, bucket::Definition};
use atoll_output::{name::ByteName, options::parse_context};
use atoll_wire::{Right, limits::VALUE_BYTES_MAX};
use axum::{
    body::Body,
    http::{HeaderMap, HeaderName, StatusCode, header},
};
use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use crate::http::{
    gateway::HttpGateway,
    guard::{self, header_text},
    path::PathTarget,
    problem::HttpProblem,
    query::Query,
    resources::{self, RequiredAccess},
};

/// The timeout for receiving a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum total size of the bodies of all requests in progress.
pub(crate) const BODIES_BYTES_MAX: usize = 64 << 20;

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
}

/// A request body and its share of the memory budget. Empty if the resource takes no body.
#[derive(Default)]
pub(crate) struct RequestBody {
    pub(crate) bytes: Bytes,
    _permit: Option<OwnedSemaphorePermit>,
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

    /// Checks that the request's token currently has `right` on the bucket.
    pub(crate) fn check_right(&self, right: Right) -> Result<(), HttpProblem> {
        let (tokens, grant) = (&self.gateway.tokens, self.grant.as_deref());
        guard::check_again(tokens, grant, RequiredAccess::Right(right), &self.target.bucket)
    }

    /// Returns the `node` parameter, which must name a cluster member.
    pub(crate) fn node(&self) -> Result<Option<NodeId>, HttpProblem> {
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

    /// Returns the request options, with the operation ID from `Idempotency-Key`.
    pub(crate) fn options(&self) -> Result<Options, HttpProblem> {
        let header_value = header_text(&self.headers, &IDEMPOTENCY_KEY)?;
        let operation = header_value.map(super::idempotency::operation_id).transpose()?;
        Ok(Options { operation, ..self.query.options.clone() })
    }

    /// Returns the session token, which lists the writes that the response must reflect.
    pub(crate) fn session(&self) -> Result<Option<ContextToken>, HttpProblem> {
        match header_text(&self.headers, &SESSION)? {
            None => Ok(None),
            Some("new") => Ok(Some(ContextToken::from(Bytes::new()))),
            Some(token) => match parse_context(token) {
                Ok(session_token) => Ok(Some(session_token)),
                Err(reason) => {
                    let detail = format!(
                        "`Atoll-Session` must be `new` or the value from the last response for \
                         this key: {reason}"
                    );
                    Err(HttpProblem::bad_request(detail))
                }
            },
        }
    }

    /// Parses the `Atoll-Context` header.
    pub(crate) fn context(&self) -> Result<ContextHeader, HttpProblem> {
        match header_text(&self.headers, &CONTEXT)? {
            None => Ok(ContextHeader::Absent),
            Some("none") => Ok(ContextHeader::None),
            Some(token) => parse_context(token).map(ContextHeader::Token).map_err(|reason| {
                let detail = format!(
                    "`Atoll-Context` must be `none` or the value from a response for this key: \
                     {reason}"
                );
                HttpProblem::bad_request(detail)
            }),
        }
    }

    /// Returns true if the client requested a JSON document regardless of the kind of value.
    pub(crate) fn accepts_json(&self) -> bool {
        self.accepts("application/json")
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

/// Reads a request body, subject to its size limit, the timeout and the shared memory budget.
pub(crate) async fn read_body(
    budget: &Arc<Semaphore>,
    kind: resources::BodyKind,
    headers: &HeaderMap,
    body: &mut Body,
) -> Result<RequestBody, HttpProblem> {
    let bytes_max = match kind {
        resources::BodyKind::Value => VALUE_BYTES_MAX,
        resources::BodyKind::Operation => OPERATION_BYTES_MAX,
        resources::BodyKind::Transaction | resources::BodyKind::Many => TRANSACTION_BYTES_MAX,
    };
    if headers.contains_key(header::CONTENT_RANGE) {
        return Err(HttpProblem::bad_request(
            "partial writes are not supported; remove the Content-Range header",
        ));
    }
    let encoding = header_text(headers, &header::CONTENT_ENCODING)?;
    if encoding.is_some_and(|encoding| !encoding.eq_ignore_ascii_case("identity")) {
        let detail =
            "Content-Encoding is not supported; values are stored and returned exactly as sent";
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
    let expected =
        u32::try_from(announced.unwrap_or(bytes_max)).expect("the body limit fits in u32");
    let permit = budget.clone().try_acquire_many_owned(expected);
    let permit =
        permit.map_err(|_| HttpProblem::busy("the gateway's buffer for request bodies is full"))?;
    match timeout(BODY_TIMEOUT, Limited::new(&mut *body, bytes_max).collect()).await {
        Ok(Ok(body)) => Ok(RequestBody { bytes: body.to_bytes(), _permit: Some(permit) }),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            drain(body).await;
            Err(too_large())
        }
        Ok(Err(_)) => Err(HttpProblem::bad_request("the request body is incomplete")),
        Err(_) => {
            let seconds = BODY_TIMEOUT.as_secs();
            let detail = format!(
                "the request body was not received within {seconds} s; nothing was applied"
            );
            Err(HttpProblem::new(StatusCode::REQUEST_TIMEOUT, "request timeout", detail))
        }
    }
}
