//! Multi-key transactions: two-phase commit with the decision stored at the first key, the anchor.
//!
//! ```text
//!   coordinator            anchor (first key)             other keys
//!     │  prepare ────────────────────────────────────────▶│ check the condition, write an intent
//!     │  commit ───────────▶│ check the condition, apply the change: committed
//!     ▼  reply              │ all new values are now visible to reads
//!                           │  finish ───────────────────▶│ apply the intent
//!                           │ drop the commit record
//! ```
//!
//! **A failed coordinator does not block other requests.** A request that finds an intent queries
//! the anchor, and cancels the transaction there if it is undecided. The cancellation is recorded
//! even if the anchor has never seen the transaction, because the coordinator may only be slow.
//! (Gray, *Notes on data base operating systems*, 1978. A decision record that any node may write
//! comes from Percolator: Peng and Dabek, 2010.)
//!
//! The anchor never holds an intent, so transactions that share only their anchor do not wait
//! for each other.
//!
//! Every step is idempotent and late steps have no effect, because each key records its ended
//! transactions and the highest step of those it has evicted.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    ChangeOutcome, ChangeRequest, ProposalError, RegisterRecord, TransactionPhase,
    record::WrittenValue,
};

/// The maximum number of committed but unfinished transactions per anchor. At the limit, the anchor
/// rejects further commits.
pub(crate) const COMMITTED_MAX: usize = 64;

/// The transaction state of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Transactions {
    pub(crate) intent: Option<Intent>,
    /// Transactions committed at this anchor that other keys may not have finished.
    committed: Vec<CommittedTransaction>,
    /// Ended transactions, oldest first.
    ended: VecDeque<EndedTransaction>,
    /// The highest step of a transaction evicted from `ended`.
    pub(crate) max_evicted_step: u64,
}

/// A pending change that is applied if its transaction commits. It blocks other changes of the key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// The transaction ID.
    pub id: u128,
    /// See [`ChangeRequest::since`].
    pub since: u64,
    /// The key at which the transaction is decided.
    pub anchor: Bytes,
    /// The new value, or `None` if it is unchanged.
    value: Option<WrittenValue>,
    outcome: ChangeOutcome,
}

impl Intent {
    /// Returns the value that the key has if the transaction commits, unless the transaction
    /// deletes the key or leaves it unchanged.
    #[must_use]
    pub fn new_value(&self) -> Option<&Bytes> {
        self.value.as_ref()?.0.as_ref()
    }
}

/// A transaction that was committed at this key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedTransaction {
    /// The transaction ID.
    pub id: u128,
    /// The other keys of the transaction.
    pub others: Vec<Bytes>,
    outcome: ChangeOutcome,
}

impl CommittedTransaction {
    /// Returns the revision of the anchor after the transaction. The other keys finish the
    /// transaction at a later step than this.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.outcome.revision()
    }
}

/// A transaction that has ended at this key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedTransaction {
    pub(crate) id: u128,
    pub(crate) step: u64,
    /// The outcome at this key. `None` or an outcome that is not [done](ChangeOutcome::is_done)
    /// means cancelled.
    pub(crate) outcome: Option<ChangeOutcome>,
}

/// The proposer's cached information about a transaction that is not in the record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CachedTransaction {
    /// See [`EndedTransaction::outcome`]. `None` if the transaction is not known to have ended.
    pub(crate) ended: Option<Option<ChangeOutcome>>,
    /// True if it may have ended so long ago that it was evicted.
    pub(crate) is_late: bool,
}

/// The status of a transaction according to its anchor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionStatus {
    /// All its changes are in effect.
    Committed,
    /// It is cancelled or still undecided.
    NotCommitted,
    /// It has not reached the anchor yet, or its decision has been evicted.
    Unknown,
}

impl Transactions {
    /// Returns the outcome of a decided transaction at this key. `Some(None)` means cancelled.
    fn outcome(&self, id: u128) -> Option<Option<ChangeOutcome>> {
        let committed = self.committed.iter().find(|committed| committed.id == id);
        let ended = || self.ended.iter().find(|ended| ended.id == id).map(|ended| ended.outcome);
        committed.map(|committed| Some(committed.outcome)).or_else(ended)
    }

    fn end(&mut self, id: u128, step: u64, outcome: Option<ChangeOutcome>) {
        debug_assert!(self.outcome(id).is_none(), "a transaction ends once on each key");
        self.ended.push_back(EndedTransaction { id, step, outcome });
    }

    /// Evicts and returns the oldest ended transaction if there are more than `limit`.
    pub(crate) fn evict_oldest(&mut self, limit: usize) -> Option<EndedTransaction> {
        if self.ended.len() <= limit {
            return None;
        }
        let oldest = self.ended.pop_front()?;
        debug_assert!(
            oldest.step >= self.max_evicted_step,
            "transactions end in the order of their steps"
        );
        self.max_evicted_step = oldest.step;
        Some(oldest)
    }
}

impl RegisterRecord {
    /// Returns the pending intent on this key.
    #[must_use]
    pub fn intent(&self) -> Option<&Intent> {
        self.transactions.intent.as_ref()
    }

    /// Returns the status of a transaction anchored at this key, given its
    /// [`ChangeRequest::since`].
    #[must_use]
    pub fn transaction_status(&self, id: u128, since: u64) -> TransactionStatus {
        match self.transactions.outcome(id) {
            Some(Some(outcome)) if outcome.is_done() => TransactionStatus::Committed,
            Some(_) => TransactionStatus::NotCommitted,
            // It would have ended after every evicted step, so it would still be recorded.
            None if since >= self.transactions.max_evicted_step => TransactionStatus::NotCommitted,
            None => TransactionStatus::Unknown,
        }
    }

    /// Returns the record as it will be if the pending intent commits.
    #[must_use]
    pub fn with_intent_applied(mut self) -> RegisterRecord {
        if let Some(intent) = self.transactions.intent.take() {
            self.apply_intent(intent);
        }
        self
    }

    /// Returns true if this successor of `old` adds no data. An intent that keeps, shortens or
    /// deletes the value does not count as data, because it is a step of a removal.
    #[must_use]
    pub fn adds_no_data(&self, old: RegisterRecord) -> bool {
        let shrinks = |new: &Option<Bytes>, old: &Option<Bytes>| {
            new.is_none() || new.as_ref().map(Bytes::len) < old.as_ref().map(Bytes::len)
        };
        if let Some(intent) = self.intent() {
            return intent.value.as_ref().is_none_or(|(new, _)| shrinks(new, &self.value))
                || old.intent() == Some(intent);
        }
        shrinks(&self.value, &old.value)
            || self.revision == old.revision
            || self.revision == old.with_intent_applied().revision
    }

    /// Returns the record as it will be when all its transactions have ended, so that it no longer
    /// depends on other keys. `commit` is the outcome of its intent, if it has one.
    #[must_use]
    pub fn settled(mut self, commit: bool) -> RegisterRecord {
        if let Some(intent) = self.transactions.intent.take() {
            self.finish(intent, commit, 0);
        }
        let committed: Vec<u128> = self.committed().iter().map(|committed| committed.id).collect();
        self.end_finished(&committed, 0);
        self
    }

    /// Returns the transactions committed here that may still have intents on other keys.
    #[must_use]
    pub fn committed(&self) -> &[CommittedTransaction] {
        &self.transactions.committed
    }

    /// Returns true if this record is too old to contain its part of a transaction that the anchor
    /// has committed: it has no intent, has not finished it, and cannot have evicted it.
    #[must_use]
    pub fn lacks(&self, committed: &CommittedTransaction) -> bool {
        self.intent().is_none_or(|intent| intent.id != committed.id)
            && !matches!(self.transactions.outcome(committed.id), Some(Some(_)))
            && self.transactions.max_evicted_step <= committed.revision()
    }

    /// Returns true if this anchor has committed the transaction and has recorded that all other
    /// keys have finished it.
    #[must_use]
    pub fn has_completed(&self, id: u128) -> bool {
        let is_done =
            |ended: &EndedTransaction| ended.outcome.is_some_and(|outcome| outcome.is_done());
        self.transactions.ended.iter().any(|ended| ended.id == id && is_done(ended))
    }

    /// Marks as ended the committed transactions that all their keys have finished.
    pub(crate) fn end_finished(&mut self, finished: &[u128], max_step: u64) {
        let is_finished = |committed: &mut CommittedTransaction| finished.contains(&committed.id);
        let completed: Vec<CommittedTransaction> =
            self.transactions.committed.extract_if(.., is_finished).collect();
        for CommittedTransaction { id, outcome, .. } in completed {
            let step = self.take_step(max_step);
            self.transactions.end(id, step, Some(outcome));
        }
    }

    /// Applies one step of a transaction.
    pub(crate) fn apply_transaction_step(
        &mut self,
        request: &ChangeRequest,
        cached: CachedTransaction,
        max_step: u64,
    ) -> Result<ChangeOutcome, ProposalError> {
        let ChangeRequest { id, since, phase, .. } = request;
        let (id, max_step) = (*id, max_step.max(*since));
        let ended = self.transactions.outcome(id).or(cached.ended);
        let intent = self.transactions.intent.take_if(|intent| intent.id == id);
        match (phase, intent) {
            (TransactionPhase::Prepare { .. }, Some(intent)) => {
                let outcome = intent.outcome;
                self.transactions.intent = Some(intent);
                Ok(outcome)
            }
            (TransactionPhase::Prepare { .. } | TransactionPhase::Commit { .. }, _)
                if let Some(outcome) = ended =>
            {
                outcome.ok_or(ProposalError::Cancelled)
            }
            (TransactionPhase::Cancel, _) if let Some(outcome) = ended => {
                outcome.filter(ChangeOutcome::is_done).ok_or(ProposalError::Cancelled)
            }
            (
                TransactionPhase::Prepare { .. }
                | TransactionPhase::Commit { .. }
                | TransactionPhase::Cancel,
                _,
            ) if cached.is_late => Err(ProposalError::OutcomeEvicted),
            (TransactionPhase::Prepare { anchor }, None) => {
                self.write_intent(request, anchor, max_step)
            }
            (TransactionPhase::Commit { others }, _) => self.commit(request, others, max_step),
            // Record the cancellation even for an unknown transaction, so that a late commit fails.
            (TransactionPhase::Cancel, _) => {
                let step = self.take_step(max_step);
                self.transactions.end(id, step, None);
                Err(ProposalError::Cancelled)
            }
            (TransactionPhase::Finish { commit }, Some(intent)) => {
                self.finish(intent, *commit, max_step);
                Ok(ChangeOutcome::Unchanged { revision: self.revision })
            }
            // Record the cancellation, because the prepare may still arrive.
            (TransactionPhase::Finish { commit: false }, None)
                if ended.is_none() && !cached.is_late =>
            {
                let step = self.take_step(max_step);
                self.transactions.end(id, step, None);
                Ok(ChangeOutcome::Unchanged { revision: self.revision })
            }
            (TransactionPhase::Finish { .. } | TransactionPhase::Standalone, _) => {
                Ok(ChangeOutcome::Unchanged { revision: self.revision })
            }
        }
    }

    fn write_intent(
        &mut self,
        request: &ChangeRequest,
        anchor: &Bytes,
        max_step: u64,
    ) -> Result<ChangeOutcome, ProposalError> {
        let ChangeRequest { id, since, .. } = *request;
        if let Some(other) = self.intent() {
            return Err(ProposalError::BlockedByIntent(other.id));
        }
        let (outcome, value) = self.evaluate(request, self.next_step(max_step));
        if !outcome.is_done() {
            self.observe_token(request.token, max_step);
        } else {
            debug_assert!(
                self.transactions.outcome(id).is_none(),
                "an ended transaction gets no intent"
            );
            self.take_step(max_step);
            self.raise_token(request.token);
            let anchor = anchor.clone();
            self.transactions.intent = Some(Intent { id, since, anchor, value, outcome });
        }
        Ok(outcome)
    }

    /// Applies the anchor's change. A failed condition is also recorded, so that a late duplicate
    /// cannot succeed.
    fn commit(
        &mut self,
        request: &ChangeRequest,
        others: &[Bytes],
        max_step: u64,
    ) -> Result<ChangeOutcome, ProposalError> {
        if let Some(other) = self.intent() {
            return Err(ProposalError::BlockedByIntent(other.id));
        }
        if !others.is_empty() && self.transactions.committed.len() >= COMMITTED_MAX {
            return Err(ProposalError::TooManyUnfinished);
        }
        let (outcome, value) = self.evaluate(request, self.next_step(max_step));
        let (id, step) = (request.id, self.take_step(max_step));
        self.raise_token(request.token);
        self.apply_value(value, outcome);
        if outcome.is_done() && !others.is_empty() {
            let others = others.to_vec();
            self.transactions.committed.push(CommittedTransaction { id, others, outcome });
            assert!(
                self.transactions.committed.len() <= COMMITTED_MAX,
                "the commit records of a key are limited"
            );
        } else {
            self.transactions.end(id, step, Some(outcome));
        }
        Ok(outcome)
    }

    /// Applies or discards an intent, and records that its transaction has ended.
    fn finish(&mut self, intent: Intent, commit: bool, max_step: u64) {
        let (id, outcome, step) = (intent.id, intent.outcome, self.take_step(max_step));
        if commit {
            self.apply_intent(intent);
        }
        self.transactions.end(id, step, commit.then_some(outcome));
    }

    fn apply_intent(&mut self, intent: Intent) {
        self.apply_value(intent.value, intent.outcome);
    }
}
