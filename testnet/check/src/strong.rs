//! Indexes the operations on strong keys.

use std::collections::BTreeMap;

use crate::{
    history::{
        FailureEffect, Op,
        strong::{
            StrongCompletion, StrongInvocation, StrongOperation,
            StrongResult::{self, Done, Failed, Found, Met, NoResponse, NotMet, Outdated},
        },
    },
    history_index::{EventTime, InvalidHistory, NEVER},
    verdict::CheckStats,
};

/// One operation on a strong key.
pub(crate) struct StrongEntry {
    pub op: Op,
    /// The first operation of its transaction, or its own ID.
    pub group: Op,
    pub operation: StrongOperation,
    pub token: Option<u64>,
    pub started: EventTime,
    /// [`NEVER`] if no response was recorded.
    pub ended: EventTime,
    pub reply: StrongResult,
}

impl StrongEntry {
    /// Returns true if the outcome is unknown, so the operation has taken or may still take effect.
    pub fn is_outcome_unknown(&self) -> bool {
        match &self.reply {
            Failed { effect, .. } => *effect != FailureEffect::NotApplied,
            NoResponse => true,
            Done { .. } | Met { .. } | NotMet { .. } | Outdated | Found { .. } => false,
        }
    }
}

/// The operations on each strong key, in start order.
#[derive(Default)]
pub(crate) struct StrongIndex {
    pub keys: BTreeMap<String, Vec<StrongEntry>>,
    positions: BTreeMap<Op, (String, usize)>,
    now: EventTime,
}

impl StrongIndex {
    pub fn record_invocation(
        &mut self,
        invocation: &StrongInvocation,
    ) -> Result<(), InvalidHistory> {
        if let Some((last, _)) =
            self.positions.last_key_value().filter(|(last, _)| **last >= invocation.op)
        {
            return Err(InvalidHistory::NotIncreasing { op: invocation.op, last: *last });
        }
        let entries = self.keys.entry(invocation.key.clone()).or_default();
        self.positions.insert(invocation.op, (invocation.key.clone(), entries.len()));
        self.now += 1;
        let StrongInvocation { op, operation, transaction, token, .. } = *invocation;
        entries.push(StrongEntry {
            op,
            group: transaction.unwrap_or(op),
            operation,
            token,
            started: self.now,
            ended: NEVER,
            reply: NoResponse,
        });
        Ok(())
    }

    pub fn record_completion(
        &mut self,
        completion: &StrongCompletion,
    ) -> Result<(), InvalidHistory> {
        let (key, index) =
            self.positions.get(&completion.op).ok_or(InvalidHistory::NotStarted(completion.op))?;
        let entry =
            &mut self.keys.get_mut(key).expect("the key was recorded with the invocation")[*index];
        if entry.ended != NEVER {
            return Err(InvalidHistory::DuplicateResponse(completion.op));
        }
        let is_read = entry.operation == StrongOperation::Get;
        let is_matching = match completion.reply {
            Found { .. } => is_read,
            Failed { .. } | NoResponse => true,
            _ => !is_read,
        };
        if !is_matching {
            return Err(InvalidHistory::MismatchedResponse(completion.op));
        }
        self.now += 1;
        entry.ended = self.now;
        entry.reply = completion.reply.clone();
        Ok(())
    }

    pub fn count(&self, stats: &mut CheckStats) {
        stats.keys += self.keys.len() as u64;
        for entry in self.keys.values().flatten() {
            stats.operations += 1;
            *match entry.operation {
                StrongOperation::Get | StrongOperation::Check(_) => &mut stats.gets,
                StrongOperation::Put(_) | StrongOperation::Delete(_) | StrongOperation::Add(_) => {
                    &mut stats.changes
                }
            } += 1;
            *match &entry.reply {
                Done { .. } | Met { .. } | NotMet { .. } | Outdated => &mut stats.acknowledged,
                Found { .. } => &mut stats.reads,
                Failed { effect: FailureEffect::NotApplied, .. } => &mut stats.not_applied,
                Failed { .. } => &mut stats.unknown,
                NoResponse => &mut stats.unanswered,
            } += 1;
        }
    }
}
