//! The binary body of `many`, in which the libraries send the calls that are ready together.
//!
//! A *call* is a request for one key, with its own parameters and headers. The calls of a batch run
//! concurrently, and each *outcome* is sent as soon as it is known, so a slow key delays no other.
//! `docs/develop/http.md` specifies the format:
//!
//! ```text
//!   call      u32 length of each of these:         head, body
//!   outcome   u32 index, u32 length of each of:    headers, document, values
//! ```

use std::{convert::Infallible, pin::pin};

use atoll_client::{Attempt, ContextToken, ReadReply, ReadValue, Receipt};
use atoll_output::{
    compact, object,
    options::{context_text, parse_context},
    reading::format_timestamp,
    receipt,
};
use axum::{
    Extension,
    body::Body,
    http::{HeaderName, Method},
    response::{IntoResponse as _, Response},
};
use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::{
    FutureExt as _, StreamExt as _,
    stream::{self, FuturesUnordered},
};
use itertools::Itertools;
use tokio::{sync::mpsc, time::Instant};

use crate::{
    http::{
        gateway::run,
        keys::{WARNING, header_value},
        many::{KEYS_MAX, body_of},
        prepare::PREPARED,
        problem::{HttpProblem, HttpResult},
        request::{GatewayRequest, IDEMPOTENCY_KEY, SESSION},
        resources::Endpoint,
        response::{AlreadyCharged, attach, too_many_unread, typed_response},
        serve::HEAD_BYTES_MAX,
    },
    metrics::GATEWAY_METRICS,
    quota::{FREE_BYTES, Pool},
};

/// The media type of the request and of the response.
pub(crate) const CALLS: &str = "application/vnd.atoll.calls";

/// The response header of a strong bucket, with a context for later attempts.
const STRONG_CONTEXT: HeaderName = HeaderName::from_static("atoll-strong-context");

struct Call {
    head: Bytes,
    body: Bytes,
}

/// Handles a batch of calls. If its fields are malformed, none of them runs.
pub(crate) async fn handle(batch: GatewayRequest) -> HttpResult {
    let mut rest = batch.body.bytes.clone();
    let mut calls = Vec::new();
    while calls.is_empty() || !rest.is_empty() {
        if calls.len() == KEYS_MAX {
            let detail = format!("a batch must have at most {KEYS_MAX} calls");
            return Err(HttpProblem::bad_request(detail));
        }
        calls.push(Call::take(&mut rest).ok_or_else(|| {
            HttpProblem::bad_request("the batch is empty or ends within a call; check the lengths")
        })?);
    }
    batch.usage.release_slot(); // each call takes its own
    // The task keeps running while the client is slow to read.
    let (sender, mut parts) = mpsc::unbounded_channel();
    tokio::spawn(run_all(batch.clone(), calls, sender));
    let first = parts.recv().await.expect("every call has an outcome");
    let body = if parts.is_closed() && parts.is_empty() {
        Body::from(first)
    } else {
        let later = stream::poll_fn(move |context| parts.poll_recv(context));
        Body::from_stream(stream::iter([first]).chain(later).map(Ok::<_, Infallible>))
    };
    let context = ContextToken::from(batch.gateway.client.strong_context());
    let context = (batch.is_strong() && !context.as_bytes().is_empty())
        .then(|| [(STRONG_CONTEXT, header_value(&context_text(&context)))]);
    Ok(typed_response(CALLS, (context, Extension(AlreadyCharged), body)))
}

/// Runs the calls until the client disconnects, and sends the outcomes that are ready together as
/// one part of the response.
async fn run_all(batch: GatewayRequest, calls: Vec<Call>, parts: mpsc::UnboundedSender<Bytes>) {
    let account = &batch.usage.account;
    let started = Instant::now();
    let running: FuturesUnordered<_> = (0..)
        .zip(&calls)
        .map(|(index, call)| call.run(&batch).map(move |it| (index, it.into_response())))
        .collect();
    let mut ready = pin!(running.ready_chunks(KEYS_MAX).take_until(parts.closed()));
    let mut encoder = OutcomeEncoder::default();
    let mut surcharge = 0;
    while let Some(outcomes) = ready.next().await {
        let mut memory = account.empty(Pool::ResponseBytes);
        for (index, outcome) in outcomes {
            let method = calls[index as usize].method();
            GATEWAY_METRICS.record_request(&method, outcome.status(), started.elapsed());
            let start = encoder.part.len();
            encoder.push(index, outcome).await;
            account.record_response(encoder.part.len() - start);
            if memory.resize(encoder.part.len() + surcharge).is_err() && method.is_safe() {
                encoder.part.truncate(start);
                encoder.receipts.pop_if(|(first, _)| *first == index);
                encoder.push(index, too_many_unread().into_response()).await;
            }
        }
        surcharge = FREE_BYTES; // they are free only once per connection
        let _ = parts.send(attach(std::mem::take(&mut encoder.part).into(), memory));
    }
}

impl Call {
    fn take(rest: &mut Bytes) -> Option<Call> {
        let (head, body) = (rest.try_get_u32().ok()? as usize, rest.try_get_u32().ok()? as usize);
        (body <= rest.len().checked_sub(head)?)
            .then(|| Call { head: rest.split_to(head), body: rest.split_to(body) })
    }

    fn method(&self) -> Method {
        let name = self.head.split(|byte| *byte == b' ').next().unwrap_or_default();
        Method::from_bytes(name).unwrap_or(Method::POST)
    }

    async fn run(&self, batch: &GatewayRequest) -> HttpResult {
        let invalid =
            |part: &str| HttpProblem::bad_request(format!("invalid head of a call: {part:.100}"));
        let head = str::from_utf8(&self.head).ok().filter(|it| it.len() <= HEAD_BYTES_MAX);
        let mut lines =
            head.ok_or_else(|| invalid("it must be text of at most 32 KiB, with the key"))?.lines();
        let (target, query) = lines.next().and_then(|it| it.split_once('?')).unwrap_or_default();
        let endpoint = match target {
            "GET keys/" => Endpoint::Read,
            "PUT keys/" => Endpoint::Put,
            "POST keys/" => Endpoint::Change,
            "DELETE keys/" => Endpoint::Delete,
            "POST prepare/" => Endpoint::Prepare,
            _ => return Err(invalid("it must begin like `PUT keys/?key64=YQ`")),
        };
        let resource = endpoint.resource();
        let mut query = batch.query.clone().with(query, &resource.parameters())?;
        let mut request = batch.for_key(query.key.take().unwrap_or_default(), query);
        request.body.bytes = self.body.clone();
        request.is_call = true;
        for line in lines {
            let (name, value) = line.split_once(": ").unwrap_or_default();
            let name = HeaderName::try_from(name).map_err(|_| invalid(line))?;
            if name == "atoll-attempt" || name == "atoll-retry" {
                let context = parse_context(value).map_err(|_| invalid(line))?;
                let is_retry = name == "atoll-retry";
                request.query.options.attempt = Some(Attempt { context, is_retry });
            } else {
                request.headers.append(name, value.parse().map_err(|_| invalid(line))?);
            }
        }
        if request.query.options.attempt.is_some() && !request.headers.contains_key(IDEMPOTENCY_KEY)
        {
            return Err(invalid("an attempt needs an Idempotency-Key"));
        }
        request.usage.take_slot(self.body.len()).await;
        run(resource, &mut request).await
    }
}

/// Encodes the outcomes of one response.
#[derive(Default)]
struct OutcomeEncoder {
    /// The outcomes that have not been sent.
    part: Vec<u8>,
    /// The receipts that were encoded in full, without their times, and the calls that had them.
    receipts: Vec<(u32, Receipt)>,
}

impl OutcomeEncoder {
    async fn push(&mut self, index: u32, mut outcome: Response) {
        let headers = [SESSION, WARNING, PREPARED].into_iter().filter_map(|name| {
            Some(format!("{name}: {}\n", outcome.headers().get(&name)?.to_str().ok()?))
        });
        let headers = String::from_iter(headers);
        let (document, values) = match outcome.extensions_mut().remove::<ReadReply>() {
            Some(read) => self.encode_read(index, read),
            None => (body_of(outcome).await, Vec::new()),
        };
        self.part.put_u32(index);
        for length in [headers.len(), document.len(), values.iter().map(Bytes::len).sum()] {
            self.part.put_u32(length as u32);
        }
        for piece in [headers.into(), document].iter().chain(&values) {
            self.part.put_slice(piece);
        }
    }

    /// Returns the document of a read without its values, and those values.
    fn encode_read(&mut self, index: u32, read: ReadReply) -> (Bytes, Vec<Bytes>) {
        let kind = read.value.kind().as_str();
        let revision = match read.value {
            ReadValue::Strong { revision, .. } => Some(revision),
            _ => None,
        };
        let read = read.into_values().expect("only values of bytes are left to this encoder");
        let values = read.values.iter().map(|value| {
            object! { length: value.bytes.len(), ?expires: value.expires_ms.map(format_timestamp) }
        });
        let receipt = self.abridge(index, &read.receipt);
        let document = compact(&object! {
            kind,
            values: values.collect_vec(),
            ?revision: revision,
            context: read.context.as_ref().filter(|_| revision.is_none()).map(context_text),
            ..receipt,
        });
        (document.into(), read.values.into_iter().map(|value| value.bytes).collect())
    }

    /// Returns the receipt of a read, or else its times and an earlier call whose receipt is equal
    /// apart from those.
    fn abridge(&mut self, index: u32, full: &Receipt) -> impl serde::Serialize + use<> {
        let mut untimed = full.clone();
        let times = untimed.replicas.iter_mut().map(|it| std::mem::take(&mut it.micros));
        let micros = times.collect_vec();
        let like = self.receipts.iter().find(|(_, it)| *it == untimed).map(|(first, _)| *first);
        // Each strong key has its own revision.
        if like.is_none() && full.consensus.is_none() {
            self.receipts.push((index, untimed));
        }
        object! {
            ?receipt: like.is_none().then(|| receipt::for_read(full)),
            ?receipt_like: like,
            ?micros: like.map(|_| micros),
        }
    }
}
