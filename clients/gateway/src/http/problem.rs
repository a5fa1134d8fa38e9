//! Error responses: problem details (RFC 9457) and the HTTP status of each error.
//!
//! ```text
//!   {"type": "urn:atoll:write-quorum-not-met", "title": "write quorum not met", "status": 503,
//!    "detail": "…", "transient": true, "code": 100, "effect": "applied", "applied_on": 1}
//! ```
//!
//! `effect` reports whether a failed write was applied. Proxies and libraries automatically retry a
//! 503 with `Retry-After`, so that header is set only if nothing was applied.

use atoll_client::{ErrorCode, Receipt, RequestError, WriteEffect};
use atoll_output::{compact, object, receipt};
use axum::{
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use serde_json::{Map, Value};

/// The media type of problem details.
pub(crate) const PROBLEM_JSON: &str = "application/problem+json";

/// The status and title of each error that the gateway generates. Cluster errors use the cluster's
/// error codes.
pub const GATEWAY_PROBLEMS: &[(u16, &str)] = &[
    (400, "bad request"),
    (400, "limit exceeded"),
    (400, "no such node"),
    (401, "no token"),
    (401, "unknown token"),
    (403, "foreign host"),
    (403, "foreign origin"),
    (403, "not permitted"),
    (404, "no value"),
    (404, "no such node"),
    (404, "no such resource"),
    (405, "no such method"),
    (408, "request timeout"),
    (409, "lock held"),
    (409, "lock lost"),
    (409, "no compare-and-set"),
    (409, "not a lock"),
    (409, "session full"),
    (409, "snapshot conflict"),
    (409, "wrong kind"),
    (409, "wrong value kind"),
    (412, "condition not met"),
    (413, "value too large"),
    (415, "unsupported encoding"),
    (429, "throttled"),
    (500, "gateway error"),
    (502, "connection lost"),
    (502, "invalid reply"),
    (503, "busy"),
    (503, "not ready"),
    (503, "nothing measured"),
    (503, "node unreachable"),
    (503, "unreachable"),
    (504, "timed out"),
];

/// The result of a handler, or of a step that can end the request with a problem.
pub(crate) type HttpResult<T = Response> = Result<T, HttpProblem>;

/// An error response.
#[derive(Debug, Default)]
pub(crate) struct HttpProblem {
    status: StatusCode,
    /// A short summary, identical for all errors of this type.
    title: &'static str,
    /// A human-readable description of this error and its remedy.
    detail: String,
    /// The cluster's error code.
    code: Option<u16>,
    /// The effect of a failed write. `None` for reads.
    effect: Option<WriteEffect>,
    receipt: Option<Box<Receipt>>,
    /// True if the bucket's kind or layout does not support the request.
    is_unsupported: bool,
    /// True if the same request may succeed without any change by the client.
    is_transient: bool,
    /// Further members that only some types of problem have.
    extensions: Box<Map<String, Value>>,
    headers: HeaderMap,
}

/// The kind of the request that failed, which determines its possible effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Read,
    /// A step that precedes a write. If it fails, nothing was written.
    BeforeWrite,
    Write,
}

impl HttpProblem {
    /// Creates an error that the gateway detected without contacting the cluster.
    pub(crate) fn new(status: StatusCode, title: &'static str, detail: impl Into<String>) -> Self {
        debug_assert!(
            GATEWAY_PROBLEMS.contains(&(status.as_u16(), title)),
            "{title} is missing from GATEWAY_PROBLEMS"
        );
        HttpProblem {
            status,
            title,
            detail: detail.into(),
            is_transient: is_transient(status),
            ..HttpProblem::default()
        }
    }

    /// Creates a 409 response for a request that the bucket's kind or layout does not support.
    pub(crate) fn unsupported(title: &'static str, detail: impl Into<String>) -> Self {
        HttpProblem {
            is_unsupported: true,
            ..HttpProblem::new(StatusCode::CONFLICT, title, detail)
        }
    }

    /// Creates a 400 response for an invalid request.
    pub(crate) fn bad_request(detail: impl Into<String>) -> Self {
        HttpProblem::new(StatusCode::BAD_REQUEST, "bad request", detail)
    }

    /// Creates a 503 response for a request that was rejected because the gateway is overloaded.
    pub(crate) fn busy(detail: &str) -> Self {
        HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, "busy", detail).retry_after(1)
    }

    /// Creates the 503 response of a gateway that has not connected to its cluster yet.
    pub(crate) fn waiting_for_cluster(is_read: bool) -> Self {
        let detail = "the gateway is waiting for the cluster; its log names the cause";
        let problem = HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, "not ready", detail);
        HttpProblem { effect: (!is_read).then_some(WriteEffect::NotApplied), ..problem }
            .retry_after(1)
    }

    /// Creates the 503 response of a gateway that cannot tell whether a token is valid.
    pub(crate) fn tokens_unavailable(is_read: bool) -> Self {
        let detail = "the gateway cannot check the token, because the cluster is unreachable or \
                      awaits confirmation after a restore";
        HttpProblem { detail: detail.into(), ..HttpProblem::waiting_for_cluster(is_read) }
    }

    /// Returns true if the same request may succeed later without any action by the client.
    pub(crate) fn is_temporary(&self) -> bool {
        self.status.is_server_error() || self.status == StatusCode::TOO_MANY_REQUESTS
    }

    /// Returns true if the request had no effect, and another definition might admit it.
    pub(crate) fn depends_on_bucket(&self) -> bool {
        (self.is_unsupported
            || matches!(
                self.status,
                StatusCode::BAD_REQUEST | StatusCode::GONE | StatusCode::PAYLOAD_TOO_LARGE
            ))
            && self.effect.is_none_or(|effect| effect == WriteEffect::NotApplied)
    }

    /// Converts the error of a read.
    pub(crate) fn from_read(error: RequestError) -> Self {
        Self::from_error(RequestKind::Read, &error)
    }

    /// Converts the error of a write.
    pub(crate) fn from_write(error: RequestError) -> Self {
        Self::from_error(RequestKind::Write, &error)
    }

    /// Describes the failure of a step that precedes a write, which was therefore not applied.
    pub(crate) fn before_write(error: RequestError) -> Self {
        Self::from_error(RequestKind::BeforeWrite, &error)
    }

    /// Converts an error from the cluster or from the connection to it.
    pub(crate) fn from_error(request_kind: RequestKind, error: &RequestError) -> Self {
        let effect = match request_kind {
            RequestKind::Write => error.effect(),
            _ => WriteEffect::NotApplied,
        };
        let failure = error.failure();
        let code = match error {
            RequestError::Quorum(error) if error.is_about_datacenter() => {
                Some(ErrorCode::BadDatacenter)
            }
            RequestError::Quorum(_) => Some(ErrorCode::BadQuorum),
            RequestError::Bucket(_) => Some(ErrorCode::UnknownBucket),
            _ => error.code(),
        };
        let status = status(error);
        let problem = HttpProblem {
            status,
            title: error.label(),
            detail: failure.map_or_else(|| error.to_string(), |failure| failure.detail.clone()),
            code: code.map(ErrorCode::number),
            effect: (request_kind != RequestKind::Read).then_some(effect),
            receipt: failure.and_then(|failure| failure.receipt.clone()),
            is_unsupported: code == Some(ErrorCode::WrongKind)
                || matches!(error, RequestError::OtherKind(_)),
            is_transient: match error {
                RequestError::Failed(failure) => failure.code.is_transient(),
                RequestError::SnapshotConflict => true,
                _ => is_transient(status),
            },
            ..HttpProblem::default()
        };
        let problem = problem.with_field("revision", error.revision());
        let is_retryable =
            matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS);
        if !is_retryable || effect != WriteEffect::NotApplied {
            return problem;
        }
        let ms = failure.map_or(0, |failure| failure.retry_after_ms);
        let wait_ms = (code == Some(ErrorCode::RateLimited)).then_some(u64::from(ms));
        problem.with_field("retry_after_ms", wait_ms).retry_after(ms.div_ceil(1000).max(1))
    }

    /// Returns the HTTP status code.
    #[cfg(test)]
    pub(crate) fn status(&self) -> u16 {
        self.status.as_u16()
    }

    /// Marks the write's effect as unknown: it may have been applied.
    pub(crate) fn with_unknown_effect(self) -> Self {
        HttpProblem { effect: Some(WriteEffect::Unknown), ..self }
    }

    /// Adds a member to the document, unless `value` is `None`.
    pub(crate) fn with_field(mut self, name: &str, value: Option<impl Into<Value>>) -> Self {
        self.extensions.extend(value.map(|value| (name.to_owned(), value.into())));
        self
    }

    /// Adds a header.
    pub(crate) fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.insert(name, value);
        self
    }

    fn retry_after(self, seconds: u32) -> Self {
        self.with_header(header::RETRY_AFTER, seconds.into())
    }

    /// Serializes the problem as single-line JSON.
    pub(crate) fn document(&self) -> String {
        let (effect, applied_on) = match self.effect {
            Some(WriteEffect::Applied(owners)) => (Some("applied".to_owned()), Some(owners)),
            effect => (effect.map(|effect| effect.to_string()), None),
        };
        let extensions = &self.extensions;
        compact(&object! {
            r#type: format!("urn:atoll:{}", self.title.replace(' ', "-")),
            title: self.title,
            status: self.status.as_u16(),
            detail: &self.detail,
            transient: self.is_transient,
            ?code: self.code,
            ?effect: effect,
            ?applied_on: applied_on,
            ..extensions,
            ?receipt: self.receipt.as_deref().map(receipt::for_write),
        })
    }
}

impl IntoResponse for HttpProblem {
    fn into_response(self) -> Response {
        let kind = [(header::CONTENT_TYPE, PROBLEM_JSON)];
        (self.status, kind, self.headers.clone(), self.document()).into_response()
    }
}

/// Returns true if a problem without an error code is transient.
fn is_transient(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 502..=504)
}

/// Maps an error to a status: 4xx if the client must act, 5xx if the cluster must.
fn status(error: &RequestError) -> StatusCode {
    match error {
        RequestError::Quorum(_) | RequestError::Limit(_) | RequestError::NoSuchNode { .. } => {
            StatusCode::BAD_REQUEST
        }
        RequestError::Bucket(_) => StatusCode::NOT_FOUND,
        RequestError::OtherKind(_) | RequestError::Session(_) | RequestError::SnapshotConflict => {
            StatusCode::CONFLICT
        }
        RequestError::Throttled => StatusCode::TOO_MANY_REQUESTS,
        RequestError::Unreachable { .. } => StatusCode::SERVICE_UNAVAILABLE,
        RequestError::TimedOut { .. } => StatusCode::GATEWAY_TIMEOUT,
        RequestError::Lost { .. } | RequestError::InvalidReply { .. } => StatusCode::BAD_GATEWAY,
        RequestError::Failed(failure) => {
            StatusCode::from_u16(failure.code.http_status()).expect("the table has valid statuses")
        }
    }
}

#[cfg(test)]
mod tests {
    use atoll_wire::Failure;

    use super::*;

    fn failed(request_kind: RequestKind, code: ErrorCode, effect: WriteEffect) -> HttpProblem {
        let failure = Failure { effect, retry_after_ms: 1200, ..Failure::refused(code, "why") };
        HttpProblem::from_error(request_kind, &RequestError::Failed(Box::new(failure)))
    }

    #[test]
    fn unknown_datacenter_has_its_documented_code_if_the_client_detects_it() {
        let (name, choices) = ("mars".parse().expect("a name"), "eu, us".to_owned());
        let error = atoll_ring::QuorumError::UnknownDatacenter { name, choices };
        let problem = HttpProblem::from_error(RequestKind::Read, &error.into());
        assert_eq!((problem.title, problem.code), ("bad datacenter", Some(42)));
    }

    /// Proxies automatically retry a 503 with `Retry-After`, so an increment that one owner has
    /// applied would be counted twice.
    #[test]
    fn retry_after_is_set_only_if_nothing_was_applied() {
        for code in ErrorCode::ALL {
            for effect in [WriteEffect::NotApplied, WriteEffect::Applied(1), WriteEffect::Unknown] {
                let problem = failed(RequestKind::Write, *code, effect);
                let has_retry_after = problem.headers.contains_key(header::RETRY_AFTER);
                let expected = matches!(problem.status.as_u16(), 429 | 503)
                    && effect == WriteEffect::NotApplied;
                assert_eq!(has_retry_after, expected, "{code:?}, {effect}");
            }
        }
        let refused = failed(RequestKind::Write, ErrorCode::Overloaded, WriteEffect::NotApplied);
        assert_eq!(refused.headers[header::RETRY_AFTER], "2", "1200 ms, rounded up");
        let timed_out = RequestError::TimedOut { node: "n1".into(), ms: 1000 };
        assert!(HttpProblem::from_error(RequestKind::Write, &timed_out).headers.is_empty());
    }

    #[test]
    fn document_reports_the_error_code_and_effect() {
        let problem =
            failed(RequestKind::Write, ErrorCode::WriteQuorumNotMet, WriteEffect::Applied(2));
        let expected = r#"{"type":"urn:atoll:write-quorum-not-met","title":"write quorum not met","status":503,"detail":"why","transient":true,"code":100,"effect":"applied","applied_on":2}"#;
        assert_eq!(problem.document(), expected);
        let problem =
            failed(RequestKind::Read, ErrorCode::ReadQuorumNotMet, WriteEffect::NotApplied);
        assert!(!problem.document().contains("effect"), "a read has no effect");
    }
}
