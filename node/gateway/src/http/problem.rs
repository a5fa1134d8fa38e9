//! What went wrong, as HTTP says it: problem details (RFC 9457), and a status for each error.
//!
//! ```text
//!   {"type": "urn:atoll:write-quorum-not-met", "title": "write quorum not met", "status": 503, "code": 100,
//!    "detail": "…", "effect": "applied on 1", "applied_on": 1, "receipt": {…}}
//! ```
//!
//! `effect` says what a change has left behind. Proxies and libraries repeat a 503 with `Retry-After` by themselves, so that header is there
//! only if nothing was applied.

use atoll_client::{Effect, ErrorCode, Receipt, RequestError};
use atoll_output::{compact, object, receipt};
use axum::{
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};

/// The media type of problem details.
pub(crate) const PROBLEM_JSON: &str = "application/problem+json";

/// The door's own errors, by status and title. Those of the cluster have its codes.
pub(crate) const OWN: &[(u16, &str)] = &[
    (400, "bad request"),
    (401, "no token"),
    (401, "unknown token"),
    (403, "foreign host"),
    (403, "foreign origin"),
    (403, "not permitted"),
    (404, "no value"),
    (404, "no such node"),
    (404, "no such resource"),
    (405, "no such method"),
    (408, "too slow"),
    (409, "no compare-and-set"),
    (409, "wrong kind"),
    (412, "condition not met"),
    (413, "value too large"),
    (415, "encoded"),
    (503, "busy"),
    (503, "not ready"),
    (503, "nothing measured"),
    (503, "silent"),
];

/// An answer that is an error.
#[derive(Debug)]
pub(crate) struct Problem {
    status: StatusCode,
    /// In a few words, the same for all errors of this kind.
    title: &'static str,
    /// This one, for people: what happened and what to do.
    detail: String,
    /// The cluster's number for it.
    code: Option<u16>,
    /// What a change has left behind; a request that only reads has no effect.
    effect: Option<Effect>,
    receipt: Option<Box<Receipt>>,
    headers: HeaderMap,
}

/// What was asked for: what a failure may have left behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Asked {
    Read,
    /// Something that comes before a change: if it fails, nothing was changed.
    BeforeWrite,
    Write,
}

impl Problem {
    /// An error of the request itself: nothing was sent to the cluster.
    pub(crate) fn new(status: StatusCode, title: &'static str, detail: impl Into<String>) -> Self {
        debug_assert!(OWN.contains(&(status.as_u16(), title)), "{title} is not in the list");
        let detail = detail.into();
        let (code, effect, receipt) = (None, None, None);
        Problem { status, title, detail, code, effect, receipt, headers: HeaderMap::new() }
    }

    /// The request says something that makes no sense.
    pub(crate) fn bad_request(detail: impl Into<String>) -> Self {
        Problem::new(StatusCode::BAD_REQUEST, "bad request", detail)
    }

    /// There is too much to do here; nothing was done.
    pub(crate) fn busy(detail: &str) -> Self {
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, "busy", detail).retry_after(1)
    }

    /// What the cluster, or the way to it, has said.
    pub(crate) fn of(asked: Asked, error: &RequestError) -> Self {
        let effect = match asked {
            Asked::Read | Asked::BeforeWrite => Effect::NotApplied,
            Asked::Write => error.effect(),
        };
        let failure = match error {
            RequestError::Failed(failure) => Some(&**failure),
            _ => None,
        };
        let status = status(error);
        let problem = Problem {
            status,
            title: error.word(),
            detail: failure.map_or_else(|| error.to_string(), |failure| failure.detail.clone()),
            code: failure.map(|failure| failure.code.number()),
            effect: (asked != Asked::Read).then_some(effect),
            receipt: failure.and_then(|failure| failure.receipt.clone()),
            headers: HeaderMap::new(),
        };
        let may_repeat =
            matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS);
        if !may_repeat || effect != Effect::NotApplied {
            return problem;
        }
        let ms = failure.map_or(0, |failure| failure.retry_after_ms);
        problem.retry_after(ms.div_ceil(1000).max(1))
    }

    /// Its number.
    #[cfg(test)]
    pub(crate) fn status(&self) -> u16 {
        self.status.as_u16()
    }

    /// States that the change may have been applied.
    pub(crate) fn uncertain(self) -> Self {
        Problem { effect: Some(Effect::Unknown), ..self }
    }

    /// Adds a header.
    pub(crate) fn with(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.insert(name, value);
        self
    }

    fn retry_after(self, seconds: u32) -> Self {
        self.with(header::RETRY_AFTER, seconds.into())
    }

    /// The document, on one line.
    pub(crate) fn document(&self) -> String {
        let applied_on = match self.effect {
            Some(Effect::Applied(owners)) => Some(owners),
            _ => None,
        };
        compact(&object! {
            r#type: format!("urn:atoll:{}", self.title.replace(' ', "-")),
            title: self.title,
            status: self.status.as_u16(),
            detail: &self.detail,
            ?code: self.code,
            ?effect: self.effect.map(|effect| effect.to_string()),
            ?applied_on: applied_on,
            ?receipt: self.receipt.as_deref().map(receipt::of_write),
        })
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let kind = [(header::CONTENT_TYPE, PROBLEM_JSON)];
        (self.status, kind, self.headers.clone(), self.document()).into_response()
    }
}

/// Whose turn it is: 4xx the caller's, 5xx the cluster's.
fn status(error: &RequestError) -> StatusCode {
    match error {
        RequestError::Quorum(_) | RequestError::Limit(_) | RequestError::NoSuchNode { .. } => {
            StatusCode::BAD_REQUEST
        }
        RequestError::Bucket(_) => StatusCode::NOT_FOUND,
        RequestError::OtherKind(_) | RequestError::Session(_) | RequestError::Unsteady => {
            StatusCode::CONFLICT
        }
        RequestError::HeldBack => StatusCode::TOO_MANY_REQUESTS,
        RequestError::Unreachable { .. } => StatusCode::SERVICE_UNAVAILABLE,
        RequestError::TimedOut { .. } => StatusCode::GATEWAY_TIMEOUT,
        RequestError::Lost { .. } | RequestError::Nonsense { .. } => StatusCode::BAD_GATEWAY,
        RequestError::Failed(failure) => status_of_code(failure.code),
    }
}

pub(crate) fn status_of_code(code: ErrorCode) -> StatusCode {
    use ErrorCode as E;
    match code {
        E::BadQuorum
        | E::KeyLength
        | E::ContextMalformed
        | E::ContextOtherKey
        | E::ContextOtherCluster
        | E::ContextNeeded
        | E::BadOperation
        | E::BadPage
        | E::BadBucket => StatusCode::BAD_REQUEST,
        E::NotPermitted | E::FaultsNotAllowed => StatusCode::FORBIDDEN,
        E::UnknownBucket | E::NothingThere => StatusCode::NOT_FOUND,
        E::BucketDropped | E::PositionLost | E::PositionTrimmed => StatusCode::GONE,
        E::ValueTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        E::ConditionNotMet => StatusCode::PRECONDITION_FAILED,
        E::TooManySiblings
        | E::WrongKind
        | E::TooManyElements
        | E::TooManySessions
        | E::CounterOverflow
        | E::KeepsItsValue
        | E::BucketExists
        | E::TooManyBuckets
        | E::TokenTooOld
        | E::TransactionAborted
        | E::OutcomeForgotten
        | E::NotANumber => StatusCode::CONFLICT,
        E::WriteQuorumNotMet
        | E::ReadQuorumNotMet
        | E::NoOwnerReachable
        | E::Overloaded
        | E::StaleView
        | E::HintsFull
        | E::Rising
        | E::RingFrozen
        | E::SessionNotSatisfied
        | E::Corrupt
        | E::ReadOnly
        | E::Stopping
        | E::ClockOff => StatusCode::SERVICE_UNAVAILABLE,
        E::DeadlinePassed => StatusCode::GATEWAY_TIMEOUT,
        // nothing that this door asks for, or our own mistake
        E::Malformed
        | E::OtherCluster
        | E::RingRejected
        | E::Removed
        | E::BadFaults
        | E::BadGrant
        | E::Internal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use atoll_wire::Failure;

    use super::*;

    fn failed(asked: Asked, code: ErrorCode, effect: Effect) -> Problem {
        let failure = Failure { effect, retry_after_ms: 1200, ..Failure::refused(code, "why") };
        Problem::of(asked, &RequestError::Failed(Box::new(failure)))
    }

    /// A proxy repeats a 503 with `Retry-After` unasked: an increment that was applied on one owner would count twice.
    #[test]
    fn a_repetition_is_invited_only_if_nothing_was_applied() {
        for code in ErrorCode::ALL {
            for effect in [Effect::NotApplied, Effect::Applied(1), Effect::Unknown] {
                let problem = failed(Asked::Write, *code, effect);
                let is_invited = problem.headers.contains_key(header::RETRY_AFTER);
                let expected = problem.status == 503 && effect == Effect::NotApplied;
                assert_eq!(is_invited, expected, "{code:?}, {effect}");
            }
        }
        let refused = failed(Asked::Write, ErrorCode::Overloaded, Effect::NotApplied);
        assert_eq!(refused.headers[header::RETRY_AFTER], "2", "1200 ms, rounded up");
        let silent = RequestError::TimedOut { node: "n1".into(), ms: 1000 };
        assert!(Problem::of(Asked::Write, &silent).headers.is_empty());
    }

    /// The table of errors in the documentation has the status of each.
    #[test]
    fn each_error_is_documented_with_its_status() {
        let table = include_str!("../../../../docs/design.md");
        for code in ErrorCode::ALL {
            let (begin, status) = (format!("| {} | ", code.number()), status_of_code(*code));
            let end = format!(" | {} |", status.as_u16());
            let is_there = table.lines().any(|row| row.starts_with(&begin) && row.ends_with(&end));
            assert!(is_there, "no row of {code:?} with {status}");
        }
    }

    /// What a program reads: the number, and on how many owners the change is.
    #[test]
    fn the_document_says_what_is_left_behind() {
        let problem = failed(Asked::Write, ErrorCode::WriteQuorumNotMet, Effect::Applied(2));
        let expected = r#"{"type":"urn:atoll:write-quorum-not-met","title":"write quorum not met","status":503,"detail":"why","code":100,"effect":"applied on 2","applied_on":2}"#;
        assert_eq!(problem.document(), expected);
        let problem = failed(Asked::Read, ErrorCode::ReadQuorumNotMet, Effect::NotApplied);
        assert!(!problem.document().contains("effect"), "a read leaves nothing behind");
    }
}
