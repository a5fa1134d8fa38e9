//! Completes a put or a delete in a register bucket on another node if its coordinator fails.
//!
//! The client probes the coordinator while it waits. If the connection breaks or a probe gets no
//! reply, it resends the write. A delete with a context can be applied any number of times. A put
//! is sent as [`Request::Resend`], whose coordinator completes or cancels the first attempt, and
//! refuses if it can do neither.
//!
//! From then on, the reply to the first attempt is used only if the second one was certainly not
//! applied. Its dot may otherwise be cancelled, and its context would not cover the stored value.

use std::{pin::pin, time::Duration};

use atoll_antientropy::{Kind, Operation};
use atoll_ring::Epoch;
use atoll_transport::{CallError, DownReason};
use atoll_wire::{Channel, Envelope, Reply, Request, WriteRequest, millis_u32, row_key};
use bytes::Bytes;
use tokio::time::Instant;

use crate::{
    Client, ContextToken, Options, ReadReply,
    buckets::ResolvedBucket,
    network::NodeLink,
    request::token_bytes,
    send::{ATTEMPT_TIME_MIN, NodeResponse},
};

/// The assumed difference between the copies of the cluster time on a client and on a node.
const CLOCK_MARGIN_MS: u64 = 100;

/// The outcome of sending a request to one coordinator.
pub(crate) enum CallOutcome {
    /// The reply of that coordinator, or the reason why there is none.
    Direct(Result<(Epoch, Reply), CallError>),
    /// Another coordinator has completed the write.
    Resent(NodeResponse),
}

/// A write to a register, with everything that is needed to send it again.
pub(crate) struct ResendableWrite<'a> {
    pub bucket: &'a ResolvedBucket,
    pub request: &'a Request,
    pub options: &'a Options,
    pub deadline: Instant,
}

/// Returns true if the request is a first attempt to write one record of a register bucket.
pub(crate) fn is_register_write(bucket: &ResolvedBucket, request: &Request) -> bool {
    let Request::Write(write) = request else { return false };
    let is_batch = bucket.id.is_sorted() && row_key::is_batch(&write.key);
    bucket.definition().kind == Kind::Register && !is_batch && !write.is_retry && !write.returning
}

/// Returns the request that repeats a write. A delete without a context is not repeated, because it
/// could remove a value that was written after its first attempt.
fn second_attempt(write: &WriteRequest) -> Option<Request> {
    match Operation::decode(&write.operation).ok()? {
        Operation::Put { .. } => Some(Request::Resend(write.clone())),
        Operation::Clear if !write.context.is_empty() => Some(Request::Write(write.clone())),
        _ => None,
    }
}

impl Client {
    /// Sends a write over `link`, and to another node if that one stops responding.
    pub(crate) async fn call_or_resend(
        &self,
        link: &NodeLink,
        envelope: &Envelope,
        probe_after: Duration,
        write: ResendableWrite<'_>,
    ) -> CallOutcome {
        let mut call = pin!(link.call(Channel::Request, envelope, write.request));
        let lost = tokio::select! {
            biased;
            answer = &mut call => match answer {
                Err(error @ CallError::Lost(_)) => Some(error),
                answer => return CallOutcome::Direct(answer),
            },
            () = self.until_silent(link, envelope, probe_after) => None,
        };
        self.routes.suspect(link);
        if let Some(outcome) = Box::pin(self.resend(write, envelope)).await {
            return outcome;
        }
        CallOutcome::Direct(match lost {
            Some(error) => Err(error),
            None => call.await,
        })
    }

    /// Makes the second attempt. Returns `None` if it was not made or certainly had no effect.
    async fn resend(&self, write: ResendableWrite<'_>, sent: &Envelope) -> Option<CallOutcome> {
        let Request::Write(mut first) = write.request.clone() else { return None };
        let time_left = || write.deadline.saturating_duration_since(Instant::now());
        let options = || Options {
            timeout: Some(time_left()),
            operation: Some(sent.operation),
            bypass_throttle: true,
            ..write.options.clone()
        };
        if first.context == ContextToken::CURRENT.as_bytes() {
            let elapsed_ms = sent.remaining_ms.saturating_sub(millis_u32(time_left()));
            let sent_ms = self.time().now_ms().saturating_sub(elapsed_ms.into());
            first.context = self.read_for_resend(&first, write.bucket, sent_ms, &options()).await?;
        }
        let (request, options) = (second_attempt(&first)?, options());
        if time_left() < ATTEMPT_TIME_MIN || !self.retries.try_withdraw() {
            return None;
        }
        match self.send_with_metadata(write.bucket, &first.key, &request, &options).await {
            Ok(response) => Some(CallOutcome::Resent(response)),
            Err(error) if error.is_unapplied() => None,
            Err(_) => Some(CallOutcome::Direct(Err(CallError::Lost(DownReason::NoResponse)))),
        }
    }

    /// Returns the context for the resend of a put whose first coordinator was to read one. It is
    /// the current context if a value from before `sent_ms` shows that the first attempt was not
    /// applied, and is otherwise empty.
    async fn read_for_resend(
        &self,
        first: &WriteRequest,
        bucket: &ResolvedBucket,
        sent_ms: u64,
        options: &Options,
    ) -> Option<Bytes> {
        let quorum = self.resolve_quorum(options, bucket).await.ok()?;
        if quorum.r() < quorum.read_before_removal(false).r() {
            return None; // A delayed first attempt could miss its cancellation.
        }
        let options = options.before_write();
        let read = self.read_after(&first.key, first.session.clone(), &options).await;
        let read = read.and_then(ReadReply::into_values).ok()?;
        let is_unchanged = read.values.iter().any(|it| it.written_ms + CLOCK_MARGIN_MS < sent_ms);
        Some(token_bytes(read.context.as_ref().filter(|_| is_unchanged)))
    }
}
