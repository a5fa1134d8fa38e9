//! Indexes the events of a history and derives the outcome of each operation.
//!
//! The index checks no consistency property. It only rejects malformed histories: IDs that do not
//! increase, responses without a request, or a context taken from a response that had none. These
//! are recorder bugs, which would otherwise be reported as false violations.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    history::{
        FORMAT, FailureEffect, HistoryDot, HistoryEvent, Levels, Op, RegisterOperation,
        RegisterReplica,
        RegisterReply::{self, Failed, Found, NoResponse, Stored},
        ValueId,
    },
    kinds::CrdtIndex,
    strong::StrongIndex,
    verdict::CheckStats,
};

/// The position of an operation in [`HistoryIndex::entries`].
pub(crate) type EntryIndex = usize;

/// A logical time: the number of preceding events, or [`NEVER`].
pub(crate) type EventTime = u64;

/// The time of an event that did not occur.
pub(crate) const NEVER: EventTime = EventTime::MAX;

/// An event that is inconsistent with the preceding ones, which indicates a bug in the recorder.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidHistory {
    /// Operation IDs must increase in start order.
    #[error("operation {op} starts after operation {last}, but IDs must increase")]
    NotIncreasing {
        /// The operation that starts.
        op: Op,
        /// The previous operation.
        last: Op,
    },
    /// No operation with this ID has started.
    #[error("operation {0} is referenced before it starts")]
    NotStarted(Op),
    /// An operation has two responses.
    #[error("operation {0} has more than one response")]
    DuplicateResponse(Op),
    /// A write has a read result, or a read has a write result.
    #[error("the response to operation {0} does not match its request")]
    MismatchedResponse(Op),
    /// A context must come from a response for the same key that included one.
    #[error(
        "operation {op} takes its context from operation {context_from}, whose response {reason}"
    )]
    NoContext {
        /// The operation that uses the context.
        op: Op,
        /// The stated source of the context.
        context_from: Op,
        /// The problem with that source.
        reason: &'static str,
    },
    /// Only writes and blocking reads can be exempt.
    #[error("operation {0} is exempt but is not a write or a blocking read")]
    ExemptRead(Op),
    /// Written by another version.
    #[error("history format {0} is not supported; this version reads only format {FORMAT}")]
    UnknownFormat(u32),
    /// An event follows the `converged` marker but must precede it.
    #[error("{0} appears after the `converged` event")]
    TooLate(&'static str),
    /// A final-state event precedes the `converged` marker.
    #[error("{0} appears before the `converged` event")]
    TooEarly(&'static str),
}

/// One register operation.
pub(crate) struct RegisterEntry {
    pub op: Op,
    pub key: usize,
    pub session: u32,
    pub operation: RegisterOperation,
    /// The operation whose response supplied its context.
    pub context_from: Option<EntryIndex>,
    pub levels: Levels,
    pub started: EventTime,
    /// The start in microseconds, on the recorder's clock.
    pub started_us: u64,
    /// The age that the receipt of a bounded read states, in microseconds.
    pub proven_age_us: Option<u64>,
    /// [`NEVER`] if no response was recorded.
    pub ended: EventTime,
    pub reply: RegisterReply,
    pub is_exempt: bool,
}

impl RegisterEntry {
    pub fn is_write(&self) -> bool {
        self.operation != RegisterOperation::Get
    }

    /// Returns true if the response states that the operation had no effect.
    pub fn is_not_applied(&self) -> bool {
        matches!(self.reply, Failed { effect: FailureEffect::NotApplied, .. })
    }

    /// Returns true for a write that certainly took effect.
    pub fn is_certain(&self) -> bool {
        self.is_write()
            && !self.is_exempt
            && matches!(
                self.reply,
                Stored { .. } | Failed { effect: FailureEffect::Applied(1..), .. }
            )
    }

    /// Returns the dot of an acknowledged write.
    pub fn dot(&self) -> Option<HistoryDot> {
        match self.reply {
            Stored { dot, .. } => Some(dot),
            _ => None,
        }
    }

    /// Returns the values of a successful read. Empty for all other operations.
    pub fn read_values(&self) -> &[(ValueId, HistoryDot)] {
        match &self.reply {
            Found { values, .. } => values,
            _ => &[],
        }
    }

    pub fn is_successful_read(&self) -> bool {
        matches!(self.reply, Found { .. })
    }
}

/// All events of a history, indexed for the checks.
#[derive(Default)]
pub(crate) struct HistoryIndex {
    pub entries: Vec<RegisterEntry>,
    pub keys: Vec<String>,
    key_numbers: BTreeMap<String, usize>,
    /// The starts and ends of register operations in order: the entry, and whether it is the end.
    pub timeline: Vec<(EntryIndex, bool)>,
    converged: bool,
    /// The final replica states, by key.
    pub replicas: BTreeMap<usize, Vec<RegisterReplica>>,
    /// The final hint counts, by node. The last event for a node wins.
    pub hints: BTreeMap<u32, u64>,
    /// Operations on CRDT values other than registers.
    pub kinds: CrdtIndex,
    /// Strong keys.
    pub strong: StrongIndex,
    /// The clients that use session guarantees.
    pub in_session: BTreeSet<u32>,
    /// For each event of the timeline, the latest timestamp so far, in microseconds.
    times_us: Vec<u64>,
    /// The number of injected faults, by kind.
    pub faults: BTreeMap<String, u64>,
}

impl HistoryIndex {
    pub fn observe(&mut self, event: &HistoryEvent) -> Result<(), InvalidHistory> {
        match event {
            HistoryEvent::Begin { op, at_us, session, key, operation, context_from, levels } => {
                self.require_not_converged("the beginning of an operation")?;
                if let Some(last) = self.entries.last().filter(|last| last.op >= *op) {
                    return Err(InvalidHistory::NotIncreasing { op: *op, last: last.op });
                }
                let key = self.intern_key(key);
                let context_from = context_from
                    .map(|context_from| self.context_source(*op, key, context_from))
                    .transpose()?;
                self.entries.push(RegisterEntry {
                    op: *op,
                    key,
                    session: *session,
                    operation: *operation,
                    context_from,
                    levels: *levels,
                    started: self.now(),
                    started_us: *at_us,
                    proven_age_us: None,
                    ended: NEVER,
                    reply: NoResponse,
                    is_exempt: false,
                });
                self.push_event(self.entries.len() - 1, false, *at_us);
            }
            HistoryEvent::End { op, at_us, reply } => {
                self.require_not_converged("the end of an operation")?;
                let index = self.index_of(*op)?;
                let now = self.now();
                let entry = &mut self.entries[index];
                if entry.ended != NEVER {
                    return Err(InvalidHistory::DuplicateResponse(*op));
                }
                if let (Stored { .. }, false) | (Found { .. }, true) = (reply, entry.is_write()) {
                    return Err(InvalidHistory::MismatchedResponse(*op));
                }
                entry.ended = now;
                entry.reply = reply.clone();
                self.push_event(index, true, *at_us);
            }
            HistoryEvent::ProvenAge { op, age_us } => {
                let index = self.index_of(*op)?;
                let entry = &mut self.entries[index];
                if entry.levels.max_staleness_ms.is_none() || !entry.is_successful_read() {
                    return Err(InvalidHistory::MismatchedResponse(*op));
                }
                entry.proven_age_us = Some(*age_us);
            }
            HistoryEvent::Exempt { op, .. } => {
                let index = self.index_of(*op)?;
                let entry = &mut self.entries[index];
                if !entry.is_write() && !entry.levels.blocking {
                    return Err(InvalidHistory::ExemptRead(*op));
                }
                entry.is_exempt = true;
            }
            HistoryEvent::Converged { .. } => {
                self.require_not_converged("a second `converged` event")?;
                self.converged = true;
            }
            HistoryEvent::Replica(replica) => {
                self.require_converged("a replica state")?;
                let key = self.intern_key(&replica.key);
                self.replicas.entry(key).or_default().push(replica.clone());
            }
            HistoryEvent::Hints { node, count } => {
                self.require_converged("a hint count")?;
                self.hints.insert(*node, *count);
            }
            HistoryEvent::Format(FORMAT) => {}
            HistoryEvent::Format(format) => return Err(InvalidHistory::UnknownFormat(*format)),
            HistoryEvent::InSession { session } => {
                self.in_session.insert(*session);
            }
            HistoryEvent::CrdtBegin(request) => {
                self.require_not_converged("the beginning of an operation")?;
                self.kinds.record_request(request)?;
            }
            HistoryEvent::CrdtEnd(response) => {
                self.require_not_converged("the end of an operation")?;
                self.kinds.record_response(response)?;
            }
            HistoryEvent::CrdtReplica(replica) => {
                self.require_converged("a replica state")?;
                self.kinds.replicas.entry(replica.key.clone()).or_default().push(replica.clone());
            }
            HistoryEvent::StrongBegin(invocation) => {
                self.require_not_converged("the beginning of an operation")?;
                self.strong.record_invocation(invocation)?;
            }
            HistoryEvent::StrongEnd(completion) => {
                self.require_not_converged("the end of an operation")?;
                self.strong.record_completion(completion)?;
            }
            HistoryEvent::Fault { kind, .. } => {
                if let Some(kind) = kind {
                    *self.faults.entry(kind.clone()).or_default() += 1;
                }
            }
        }
        Ok(())
    }

    fn push_event(&mut self, index: EntryIndex, is_end: bool, at_us: u64) {
        self.timeline.push((index, is_end));
        self.times_us.push(self.times_us.last().map_or(at_us, |last| at_us.max(*last)));
    }

    /// Returns the time before which a write must have been acknowledged for this read to be
    /// required to observe it: its start, less its staleness bound or the smaller proven age.
    pub fn visibility_horizon(&self, read: &RegisterEntry) -> EventTime {
        let Some(bound_ms) = read.levels.max_staleness_ms else { return read.started };
        let age_us = (u64::from(bound_ms) * 1000).min(read.proven_age_us.unwrap_or(u64::MAX));
        let horizon_us = read.started_us.saturating_sub(age_us);
        read.started.min(self.times_us.partition_point(|at_us| *at_us < horizon_us) as EventTime)
    }

    pub fn has_final_state(&self) -> bool {
        self.converged
    }

    /// Returns the timeline: the time of each event, the index and the entry of its operation, and
    /// whether it is the end.
    pub fn events(&self) -> impl Iterator<Item = (EventTime, EntryIndex, &RegisterEntry, bool)> {
        (0..)
            .zip(&self.timeline)
            .map(|(now, &(index, is_end))| (now, index, &self.entries[index], is_end))
    }

    /// Returns the index of an operation.
    fn find(&self, op: Op) -> Option<EntryIndex> {
        self.entries.binary_search_by_key(&op, |entry| entry.op).ok()
    }

    /// Returns the put that wrote this value of this key, if there is one.
    pub fn writer(&self, key: usize, value: ValueId) -> Option<EntryIndex> {
        self.find(value).filter(|index| {
            let entry = &self.entries[*index];
            entry.key == key && entry.operation == RegisterOperation::Put
        })
    }

    pub fn key_of(&self, entry: &RegisterEntry) -> &str {
        &self.keys[entry.key]
    }

    /// Counts the operations. Statistics that the checks compute are left at zero.
    pub fn stats(&self) -> CheckStats {
        let mut stats = CheckStats {
            operations: self.entries.len() as u64,
            keys: self.keys.len() as u64,
            records_compared: self.replicas.values().map(|records| records.len() as u64).sum(),
            ..CheckStats::default()
        };
        for entry in &self.entries {
            *match entry.operation {
                RegisterOperation::Put => &mut stats.puts,
                RegisterOperation::Delete => &mut stats.deletes,
                RegisterOperation::Get => &mut stats.gets,
            } += 1;
            *match &entry.reply {
                Stored { .. } => &mut stats.acknowledged,
                Found { .. } => &mut stats.reads,
                Failed { effect, .. } => stats.failures_mut(*effect),
                NoResponse => &mut stats.unanswered,
            } += 1;
            stats.exempt += u64::from(entry.is_exempt);
        }
        self.kinds.count(&mut stats);
        self.strong.count(&mut stats);
        stats
    }

    fn now(&self) -> EventTime {
        self.timeline.len() as EventTime
    }

    fn index_of(&self, op: Op) -> Result<EntryIndex, InvalidHistory> {
        self.find(op).ok_or(InvalidHistory::NotStarted(op))
    }

    fn intern_key(&mut self, key: &str) -> usize {
        if let Some(number) = self.key_numbers.get(key) {
            return *number;
        }
        self.keys.push(key.to_owned());
        self.key_numbers.insert(key.to_owned(), self.keys.len() - 1);
        self.keys.len() - 1
    }

    /// Returns the entry whose response supplied a context, after validating it.
    fn context_source(
        &self,
        op: Op,
        key: usize,
        context_from: Op,
    ) -> Result<EntryIndex, InvalidHistory> {
        let index = self.index_of(context_from)?;
        let source = &self.entries[index];
        let reason = match &source.reply {
            _ if source.key != key => "is for another key",
            Stored { context: true, .. } | Found { context: true, .. } => {
                return Ok(index);
            }
            Stored { .. } | Found { .. } => "had no context",
            Failed { .. } => "was a failure",
            NoResponse => "has not been received yet",
        };
        Err(InvalidHistory::NoContext { op, context_from, reason })
    }

    fn require_converged(&self, event_name: &'static str) -> Result<(), InvalidHistory> {
        self.converged.ok_or(InvalidHistory::TooEarly(event_name))
    }

    fn require_not_converged(&self, event_name: &'static str) -> Result<(), InvalidHistory> {
        (!self.converged).ok_or(InvalidHistory::TooLate(event_name))
    }
}
