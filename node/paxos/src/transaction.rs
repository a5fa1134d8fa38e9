//! Several keys changed as one: two-phase commit, whose outcome lies with the first of the keys.
//!
//! ```text
//!   coordinator            first key: the anchor         the others
//!     │  place ──────────────────────────────────────────▶│ an intent     its condition is met, and nobody else changes the key
//!     │  commit ───────────▶│ its condition is met: changed, and committed.
//!     ▼  answered           │ From here on all new values count, wherever they are read
//!                           │  finish ────────────────────▶│ the new value takes its place
//!                           │ forgotten: nobody will ask any more
//! ```
//!
//! **A dead coordinator blocks nobody.** Whoever meets an intent asks the anchor what became of it, and if nothing did, decides there that nothing will.
//! That leaves a mark, also where nothing was ever heard of it: the coordinator may only be slow.
//! (Gray, *Notes on data base operating systems*, 1978; the outcome as a record that all may decide is Percolator's: Peng, Dabek, 2010.)
//!
//! The anchor itself is never held. So the key that most transactions want to change is best named first.
//!
//! Each step counts once however often it comes, and one that comes too late does nothing: what has ended is remembered, and the age of what was forgotten.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Outcome, Phase, Record, Request, Unanswerable};

/// Transactions decided at a key of which other keys may not know yet. An anchor with so many takes no more until somebody has told them.
pub(crate) const COMMITTED_MAX: usize = 64;

/// What a key keeps of transactions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Transactions {
    pub(crate) intent: Option<Intent>,
    /// Those that were committed here, of which others may not know yet.
    committed: Vec<Committed>,
    /// Those that are over, oldest first.
    ended: VecDeque<Ended>,
    /// The greatest step at which one ended that is no longer among them.
    pub(crate) forgotten: u64,
}

/// What a transaction will make of a key, if it is committed. Until that is known nobody else changes the key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// Which transaction.
    pub id: u128,
    /// As [`Request::since`].
    pub since: u64,
    /// The key at which it is decided.
    pub anchor: Bytes,
    /// What becomes of the value; none: it stays.
    value: Option<Option<Bytes>>,
    outcome: Outcome,
}

/// A transaction that was committed at this key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// Which.
    pub id: u128,
    /// Its other keys.
    pub others: Vec<Bytes>,
    outcome: Outcome,
}

impl Committed {
    /// Returns the revision of the anchor after the transaction. The other keys finish the
    /// transaction at a later step than this.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.outcome.revision()
    }
}

/// A transaction that is over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ended {
    pub(crate) id: u128,
    pub(crate) step: u64,
    /// What came of it here; none: it was cancelled, and so it was if that is nothing [done](Outcome::is_done).
    pub(crate) outcome: Option<Outcome>,
}

/// What the home of a key knows of a transaction beside the key's record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Known {
    /// As [`Ended::outcome`], if it has ended.
    pub(crate) ended: Option<Option<Outcome>>,
    /// It may have ended so long ago that nobody remembers.
    pub(crate) is_late: bool,
}

/// How a transaction stands, as its anchor tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// All its changes count.
    Committed,
    /// None of them does, or not yet.
    NotCommitted,
    /// It has not come here yet, or was decided so long ago that it is forgotten.
    Unknown,
}

impl Transactions {
    /// What came here of a transaction that is decided; none inside: it was cancelled.
    fn outcome(&self, id: u128) -> Option<Option<Outcome>> {
        let committed = self.committed.iter().find(|committed| committed.id == id);
        let ended = || self.ended.iter().find(|ended| ended.id == id).map(|ended| ended.outcome);
        committed.map(|committed| Some(committed.outcome)).or_else(ended)
    }

    fn end(&mut self, id: u128, step: u64, outcome: Option<Outcome>) {
        self.ended.push_back(Ended { id, step, outcome });
    }

    /// Forgets the oldest one that has ended if there are more than this, and gives it.
    pub(crate) fn forget(&mut self, remembered_max: usize) -> Option<Ended> {
        if self.ended.len() <= remembered_max {
            return None;
        }
        let oldest = self.ended.pop_front()?;
        self.forgotten = oldest.step;
        Some(oldest)
    }
}

impl Record {
    /// What a transaction will make of this key, if it is committed.
    #[must_use]
    pub fn intent(&self) -> Option<&Intent> {
        self.transactions.intent.as_ref()
    }

    /// How a transaction stands that is decided at this key, given the [`Request::since`] of its steps.
    #[must_use]
    pub fn standing(&self, id: u128, since: u64) -> Standing {
        match self.transactions.outcome(id) {
            Some(Some(outcome)) if outcome.is_done() => Standing::Committed,
            Some(_) => Standing::NotCommitted,
            // it would have ended at a later step than any that is forgotten
            None if since >= self.transactions.forgotten => Standing::NotCommitted,
            None => Standing::Unknown,
        }
    }

    /// What is there if the transaction that holds the key is committed.
    #[must_use]
    pub fn as_intended(mut self) -> Record {
        if let Some(intent) = self.transactions.intent.take() {
            self.fulfil(intent);
        }
        self
    }

    /// Transactions that were committed here, and may hold other keys still.
    #[must_use]
    pub fn committed(&self) -> &[Committed] {
        &self.transactions.committed
    }

    /// Returns true if this record is too old to contain its part of a transaction that the anchor
    /// has committed: it has no intent, has not finished it, and cannot have forgotten it.
    #[must_use]
    pub fn lacks(&self, committed: &Committed) -> bool {
        self.intent().is_none_or(|intent| intent.id != committed.id)
            && !matches!(self.transactions.outcome(committed.id), Some(Some(_)))
            && self.transactions.forgotten <= committed.revision()
    }

    /// Returns true if this anchor has committed the transaction and has recorded that all other
    /// keys have finished it.
    #[must_use]
    pub fn has_completed(&self, id: u128) -> bool {
        let is_done = |ended: &Ended| ended.outcome.is_some_and(|outcome| outcome.is_done());
        self.transactions.ended.iter().any(|ended| ended.id == id && is_done(ended))
    }

    /// All keys of these transactions know what became of them.
    pub(crate) fn forget_committed(&mut self, finished: &[u128], heard: u64) {
        let is_finished = |committed: &mut Committed| finished.contains(&committed.id);
        let gone: Vec<Committed> =
            self.transactions.committed.extract_if(.., is_finished).collect();
        for Committed { id, outcome, .. } in gone {
            let step = self.take_step(heard);
            self.transactions.end(id, step, Some(outcome));
        }
    }

    /// Does a step of a transaction.
    pub(crate) fn take_part(
        &mut self,
        request: &Request,
        known: Known,
        heard: u64,
    ) -> Result<Outcome, Unanswerable> {
        let Request { id, since, phase, .. } = request;
        let (id, heard) = (*id, heard.max(*since));
        let ended = self.transactions.outcome(id).or(known.ended);
        let intent = self.transactions.intent.take_if(|intent| intent.id == id);
        match (phase, intent) {
            (Phase::Place { .. }, Some(intent)) => {
                let outcome = intent.outcome;
                self.transactions.intent = Some(intent);
                Ok(outcome)
            }
            (Phase::Place { .. } | Phase::Commit { .. }, _) if let Some(outcome) = ended => {
                outcome.ok_or(Unanswerable::Cancelled)
            }
            (Phase::Cancel, _) if let Some(outcome) = ended => {
                outcome.filter(Outcome::is_done).ok_or(Unanswerable::Cancelled)
            }
            (Phase::Place { .. } | Phase::Commit { .. } | Phase::Cancel, _) if known.is_late => {
                Err(Unanswerable::Forgotten)
            }
            (Phase::Place { anchor }, None) => self.place(request, anchor, heard),
            (Phase::Commit { others }, _) => self.commit(request, others, heard),
            // also where it never was: a late `commit` finds that it is over
            (Phase::Cancel, _) => {
                let step = self.take_step(heard);
                self.transactions.end(id, step, None);
                Err(Unanswerable::Cancelled)
            }
            (Phase::Finish { commit }, Some(intent)) => {
                let (outcome, step) = (intent.outcome, self.take_step(heard));
                if *commit {
                    self.fulfil(intent);
                }
                self.transactions.end(id, step, commit.then_some(outcome));
                Ok(Outcome::Kept { revision: self.revision })
            }
            // its `place` may still come
            (Phase::Finish { commit: false }, None) if ended.is_none() && !known.is_late => {
                let step = self.take_step(heard);
                self.transactions.end(id, step, None);
                Ok(Outcome::Kept { revision: self.revision })
            }
            (Phase::Finish { .. } | Phase::Alone, _) => {
                Ok(Outcome::Kept { revision: self.revision })
            }
        }
    }

    fn place(
        &mut self,
        request: &Request,
        anchor: &Bytes,
        heard: u64,
    ) -> Result<Outcome, Unanswerable> {
        let Request { id, since, .. } = *request;
        if let Some(other) = self.intent() {
            return Err(Unanswerable::Held(other.id));
        }
        let (outcome, value) = self.judge(request, self.next_step(heard));
        if !outcome.is_done() {
            self.see_token(request.token, heard);
        } else {
            self.take_step(heard);
            self.keep_token(request.token);
            let anchor = anchor.clone();
            self.transactions.intent = Some(Intent { id, since, anchor, value, outcome });
        }
        Ok(outcome)
    }

    /// Changes the anchor. What comes of it is remembered in any case: if its condition is not met now, it must not be for a late copy of the request.
    fn commit(
        &mut self,
        request: &Request,
        others: &[Bytes],
        heard: u64,
    ) -> Result<Outcome, Unanswerable> {
        if let Some(other) = self.intent() {
            return Err(Unanswerable::Held(other.id));
        }
        if !others.is_empty() && self.transactions.committed.len() >= COMMITTED_MAX {
            return Err(Unanswerable::Crowded);
        }
        let (outcome, value) = self.judge(request, self.next_step(heard));
        let (id, step) = (request.id, self.take_step(heard));
        self.keep_token(request.token);
        self.change(value, outcome);
        if outcome.is_done() && !others.is_empty() {
            let others = others.to_vec();
            self.transactions.committed.push(Committed { id, others, outcome });
        } else {
            self.transactions.end(id, step, Some(outcome));
        }
        Ok(outcome)
    }

    fn fulfil(&mut self, intent: Intent) {
        self.change(intent.value, intent.outcome);
    }
}
