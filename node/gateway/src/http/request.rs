//! A request that was let in: what it names, what it chooses, what it brings.

use std::{sync::Arc, time::Duration};

use crate::tokens::Grant;
use atoll_client::{ContextToken, NodeId, Options, bucket::Definition};
use atoll_output::{
    choices::{parse_context, parse_operation},
    name::Name,
};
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
    door::Door,
    guard::{self, text},
    path::Named,
    problem::Problem,
    query::Query,
    resources::{self, Needs},
};

/// How long a body may take to arrive.
const BODY_LIMIT: Duration = Duration::from_secs(30);

/// Most bytes of all bodies together, from their arrival to the answer.
pub(crate) const BODIES_BYTES_MAX: usize = 64 << 20;

/// How much of a refused body is read, and for how long.
const DRAIN_BYTES_MAX: usize = 16 << 20;
const DRAIN_LIMIT: Duration = Duration::from_secs(2);

/// Most bytes of an operation in JSON: one of the largest size, in base64.
const OPERATION_BYTES_MAX: usize = 2 << 20;

/// Most bytes of a transaction or a batch in JSON: 4 MiB of values, in base64.
const TRANSACTION_BYTES_MAX: usize = 6 << 20;

pub(crate) const CONTEXT: HeaderName = HeaderName::from_static("atoll-context");
pub(crate) const SESSION: HeaderName = HeaderName::from_static("atoll-session");
pub(crate) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

pub(crate) const REPRESENTATION: &str = "return=representation";

/// A request.
pub(crate) struct Request {
    pub(crate) door: Arc<Door>,
    pub(crate) named: Named,
    /// The bucket that it names.
    pub(crate) bucket: Option<Definition>,
    pub(crate) query: Query,
    pub(crate) headers: HeaderMap,
    /// Who asks; none if that does not matter.
    pub(crate) grant: Option<Arc<Grant>>,
    pub(crate) body: Brought,
}

/// What a request has brought, and its part of the room for all of them. Nothing if the resource takes nothing.
#[derive(Default)]
pub(crate) struct Brought {
    pub(crate) bytes: Bytes,
    _room: Option<OwnedSemaphorePermit>,
}

/// What the writer says he has seen.
pub(crate) enum Said {
    /// He says nothing.
    Nothing,
    /// He wants to replace nothing.
    None,
    /// This.
    Context(ContextToken),
}

impl Request {
    /// What its bucket is. Only for resources in one.
    pub(crate) fn bucket(&self) -> &Definition {
        self.bucket.as_ref().expect("the path names a bucket, and the door has found it")
    }

    /// Whether its token allows this with its bucket, now.
    pub(crate) fn check_right(&self, right: Right) -> Result<(), Problem> {
        let (tokens, grant) = (&self.door.tokens, self.grant.as_deref());
        guard::check_again(tokens, grant, Needs::Right(right), &self.named.bucket)
    }

    /// The node that is asked about, which must be a member.
    pub(crate) fn node(&self) -> Result<Option<NodeId>, Problem> {
        let node = self.query.node;
        match node.filter(|node| self.door.client.view().member(*node).is_none()) {
            None => Ok(node),
            Some(stranger) => {
                let detail = format!("{stranger} is no member; /v1/ring lists them");
                Err(Problem::new(StatusCode::NOT_FOUND, "no such node", detail))
            }
        }
    }

    /// The key, as documents have it.
    pub(crate) fn key(&self) -> Name {
        Name::from(&self.named.key)
    }

    /// What was chosen, with the number of the operation.
    pub(crate) fn options(&self) -> Result<Options, Problem> {
        let said = text(&self.headers, &IDEMPOTENCY_KEY)?;
        let number = said.map(|said| said.trim_matches('"').replace('-', ""));
        let number = number.map(|digits| parse_operation(&digits)).transpose();
        let operation = number.map_err(|why| {
            Problem::bad_request(format!("`Idempotency-Key` is a UUID, or {why}"))
        })?;
        Ok(Options { operation, ..self.query.options.clone() })
    }

    /// What the answer must know, if the request is in a session.
    pub(crate) fn session(&self) -> Result<Option<ContextToken>, Problem> {
        match text(&self.headers, &SESSION)? {
            None => Ok(None),
            Some("new") => Ok(Some(ContextToken::from(Bytes::new()))),
            Some(token) => match parse_context(token) {
                Ok(seen) => Ok(Some(seen)),
                Err(why) => {
                    let detail = format!(
                        "`Atoll-Session` is `new`, or what the last answer about this key had there: {why}"
                    );
                    Err(Problem::bad_request(detail))
                }
            },
        }
    }

    /// What the writer has seen.
    pub(crate) fn context(&self) -> Result<Said, Problem> {
        match text(&self.headers, &CONTEXT)? {
            None => Ok(Said::Nothing),
            Some("none") => Ok(Said::None),
            Some(token) => parse_context(token).map(Said::Context).map_err(|why| {
                let detail = format!(
                    "`Atoll-Context` is `none`, or what an answer about this key had there: {why}"
                );
                Problem::bad_request(detail)
            }),
        }
    }

    /// Whether the answer shall be a document, whatever the value is.
    pub(crate) fn wants_json(&self) -> bool {
        self.accepts("application/json")
    }

    /// Whether a change shall answer with the value after it. Other preferences are ignored (RFC 7240, section 2).
    pub(crate) fn prefers_representation(&self) -> bool {
        let all = self.headers.get_all("prefer").iter().filter_map(|value| value.to_str().ok());
        let mut preferences = all.flat_map(|all| all.split([',', ';']));
        preferences.any(|one| one.replace([' ', '"'], "").eq_ignore_ascii_case(REPRESENTATION))
    }

    /// Whether a media type is named among those that are wanted.
    pub(crate) fn accepts(&self, kind: &str) -> bool {
        let all = self.headers.get_all(header::ACCEPT);
        let ranges =
            all.iter().filter_map(|value| value.to_str().ok()).flat_map(|all| all.split(','));
        ranges.map(|range| range.split(';').map(str::trim)).any(|mut parts| {
            let is_named = parts.next().is_some_and(|range| range.eq_ignore_ascii_case(kind));
            is_named && !parts.any(|part| matches!(part, "q=0" | "q=0.0" | "q=0.00" | "q=0.000"))
        })
    }
}

/// Reads on and forgets it, for a while. Who still sends when the connection ends never hears why it did.
pub(crate) async fn drain(body: &mut Body) {
    let mut rest = Limited::new(body, DRAIN_BYTES_MAX);
    let drained = async { while let Some(Ok(_)) = rest.frame().await {} };
    let _ = timeout(DRAIN_LIMIT, drained).await;
}

/// Reads what a request brings: never more than it may, nor for longer, nor while too much is read for others.
pub(crate) async fn read_body(
    room: &Arc<Semaphore>,
    kind: resources::Body,
    headers: &HeaderMap,
    body: &mut Body,
) -> Result<Brought, Problem> {
    let bytes_max = match kind {
        resources::Body::Value => VALUE_BYTES_MAX,
        resources::Body::Operation => OPERATION_BYTES_MAX,
        resources::Body::Transaction | resources::Body::Many => TRANSACTION_BYTES_MAX,
    };
    if headers.contains_key(header::CONTENT_RANGE) {
        return Err(Problem::bad_request("a value is stored whole: send it without Content-Range"));
    }
    let encoding = text(headers, &header::CONTENT_ENCODING)?;
    if encoding.is_some_and(|encoding| !encoding.eq_ignore_ascii_case("identity")) {
        let detail = "bytes are stored as they come, and given back without a Content-Encoding: send them without one";
        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "encoded", detail));
    }
    let too_large = || {
        let detail = format!("at most {bytes_max} bytes are taken");
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "value too large", detail)
    };
    let announced =
        text(headers, &header::CONTENT_LENGTH)?.and_then(|text| text.parse::<usize>().ok());
    if announced.is_some_and(|bytes| bytes > bytes_max) {
        return Err(too_large());
    }
    let expected = u32::try_from(announced.unwrap_or(bytes_max)).expect("a few megabytes");
    let room = room.clone().try_acquire_many_owned(expected);
    let room = room.map_err(|_| Problem::busy("too many bytes are on their way to this door"))?;
    match timeout(BODY_LIMIT, Limited::new(&mut *body, bytes_max).collect()).await {
        Ok(Ok(body)) => Ok(Brought { bytes: body.to_bytes(), _room: Some(room) }),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            drain(body).await;
            Err(too_large())
        }
        Ok(Err(_)) => Err(Problem::bad_request("the body ended before its end")),
        Err(_) => {
            let seconds = BODY_LIMIT.as_secs();
            let detail = format!("the body was not there after {seconds} s; nothing was done");
            Err(Problem::new(StatusCode::REQUEST_TIMEOUT, "too slow", detail))
        }
    }
}
