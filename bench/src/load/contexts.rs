//! Tracks the causal context that a writer passes with its next put of each key.
//!
//! A put normally passes the context of the writer's previous put of that key. The writer reads
//! first if it has no context, if the previous put had an unknown outcome, or if two puts
//! overlapped (as they can in an open loop). Such puts may be stored, and only a read yields a
//! context that covers them; otherwise the next put would become their sibling. If the read is
//! stale and does not cover the writer's last acknowledged put, the old context is passed instead.
//! That may create siblings, but loses no acknowledged write.
//!
//! A strong key has no contexts. Its revisions are totally ordered, so they are modeled as the dots
//! of a single actor, where each revision covers all earlier ones. That is sufficient for the
//! staleness checks, and applies to the [versions](super::versions) in values too.

use atoll_check::Op;
use atoll_client::{
    Actor, CausalContext, ContextToken, Dot, GetReply, Receipt, WriteEffect, WriteReply,
};

/// A context token and the operation that returned it (0 if no history is recorded).
#[derive(Clone)]
pub(crate) struct SourcedContext {
    pub token: ContextToken,
    pub from: Op,
    /// For a strong key, the revision that was read. The following write is conditional on it.
    pub revision: Option<u64>,
}

/// A writer's context for one key.
#[derive(Clone, Default)]
pub(crate) struct WriterContext {
    /// A context that covers the last acknowledged put.
    pub token: Option<SourcedContext>,
    /// True if that put was also the latest one and did not overlap another.
    pub is_current: bool,
    /// The number of puts started.
    started: u32,
    /// The number of puts in flight.
    in_flight: u32,
    /// The number of the latest put that began while no other was in flight.
    version: u32,
}

/// Returns the context of a read, or `None` if it was omitted because of a size limit.
pub(crate) fn reply_context(reply: &GetReply) -> Option<CausalContext> {
    if let Some(revision) = revision(&reply.receipt) {
        return Some(context_up_to(revision));
    }
    match &reply.context {
        Some(token) => token.peek().ok(),
        None => reply.values.is_empty().then(CausalContext::new), // the key was never written
    }
}

/// Returns the dot and the context of an acknowledged write. The context is empty if it cannot be
/// decoded.
pub(crate) fn write_dot_and_context(reply: &WriteReply) -> (Dot, CausalContext) {
    match revision(&reply.receipt) {
        Some(revision) => (revision_dot(revision), context_up_to(revision)),
        None => (reply.dot.clone(), reply.context.peek().unwrap_or_default()),
    }
}

/// Returns the revision in a receipt for a strong key.
pub(crate) fn revision(receipt: &Receipt) -> Option<u64> {
    receipt.consensus.as_ref().map(|commit| commit.revision)
}

pub(crate) fn revision_dot(revision: u64) -> Dot {
    Dot { actor: Actor::new(0, 0), counter: revision }
}

pub(crate) fn context_up_to(revision: u64) -> CausalContext {
    let mut context = CausalContext::new();
    if revision > 0 {
        context.add_interval(Actor::new(0, 0), 0, revision);
    }
    context
}

/// Identifies a put in flight, to determine at its end whether it overlapped another.
#[derive(Clone, Copy)]
pub(crate) struct PutTicket {
    number: u32,
    /// The [version](super::versions) of its value.
    pub version: u32,
    started_alone: bool,
    /// Whether its context covers our last acknowledged put.
    replaces_own: bool,
}

impl PutTicket {
    /// Marks a put whose context does not cover the last acknowledged put. The two become siblings,
    /// and only a read yields a context that covers both.
    pub fn as_sibling(self) -> PutTicket {
        PutTicket { replaces_own: false, ..self }
    }
}

impl WriterContext {
    /// Records the start of a put.
    pub fn begin(&mut self) -> PutTicket {
        self.started = self.started.wrapping_add(1);
        self.in_flight += 1;
        let started_alone = self.in_flight == 1;
        if started_alone {
            self.version = self.started;
        }
        PutTicket { number: self.started, version: self.version, started_alone, replaces_own: true }
    }

    /// Records that a put was acknowledged.
    pub fn acknowledged(&mut self, ticket: PutTicket, token: Option<SourcedContext>) {
        self.in_flight -= 1;
        self.token = token;
        self.is_current =
            ticket.started_alone && ticket.replaces_own && ticket.number == self.started;
    }

    /// Records that a put failed.
    pub fn failed(&mut self, effect: &WriteEffect) {
        self.in_flight -= 1;
        self.is_current &= *effect == WriteEffect::NotApplied;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// In the scripts, `b` starts a put, and `a`, `n` and `u` end the oldest one as acknowledged,
    /// not applied or unknown.
    #[test]
    fn writer_reads_first_after_overlapping_or_unknown_puts() {
        let token =
            SourcedContext { token: ContextToken::from(Bytes::new()), from: 0, revision: None };
        let check = |script: &str, is_current: bool| {
            let (mut context, mut in_flight) = (WriterContext::default(), Vec::new());
            for step in script.chars() {
                if step == 'b' {
                    in_flight.push(context.begin());
                    continue;
                }
                let ticket = in_flight.remove(0);
                match step {
                    'a' => context.acknowledged(ticket, Some(token.clone())),
                    'n' => context.failed(&WriteEffect::NotApplied),
                    _ => context.failed(&WriteEffect::Unknown),
                }
            }
            assert_eq!(context.is_current, is_current, "{script}");
        };
        check("", false);
        check("ba", true);
        check("baba", true);
        check("babn", true);
        check("babu", false);
        check("babuba", true);
        check("bbaa", false);
        check("bbaaba", true);
        check("babban", false);
        check("bbna", false);
        check("bababba", false);

        let mut context = WriterContext::default();
        let ticket = context.begin().as_sibling();
        context.acknowledged(ticket, Some(token.clone()));
        assert!(!context.is_current, "the context does not cover the sibling");
    }
}
