//! The history checker: collects events and then runs all checks.

use std::io::BufRead;

use crate::{
    checks,
    file::{self, HistoryLineError},
    history::HistoryEvent,
    history_index::{HistoryIndex, InvalidHistory},
    verdict::CheckResult,
};

/// Checks a history for violations of Atoll's guarantees.
///
/// It keeps the entire history in memory: about 200 bytes per operation and 20 per returned value.
#[derive(Default)]
pub struct Checker {
    history: HistoryIndex,
}

impl Checker {
    /// Creates a checker for the general guarantees, plus the session guarantees for clients that
    /// use a session.
    pub fn new() -> Self {
        Checker::default()
    }

    /// Records the next event. An error indicates a bug in the *recorder*, and makes further
    /// checking meaningless.
    pub fn observe(&mut self, event: &HistoryEvent) -> Result<(), InvalidHistory> {
        self.history.observe(event)
    }

    /// Records all events of a file. Stops at the first invalid line and reports its number.
    pub fn observe_file(&mut self, lines: impl BufRead) -> Result<(), HistoryLineError> {
        for event in file::read_with_line_numbers(lines) {
            let (line, event) = event?;
            self.observe(&event).map_err(|reason| HistoryLineError::Invalid { line, reason })?;
        }
        Ok(())
    }

    /// Returns the register keys, in order of first appearance.
    pub fn keys(&self) -> &[String] {
        &self.history.keys
    }

    /// Returns the keys of other CRDT kinds, prefixed with their buckets and sorted.
    pub fn crdt_keys(&self) -> impl Iterator<Item = &str> {
        self.history.kinds.keys().into_iter()
    }

    /// Returns true once the `converged` event has been recorded. Only the final state may follow
    /// it.
    pub fn has_final_state(&self) -> bool {
        self.history.has_final_state()
    }

    /// Runs all checks on the events so far. More events may be recorded afterwards; each call
    /// starts from scratch.
    pub fn verdict(&self) -> CheckResult {
        let history = &self.history;
        let mut findings = CheckResult {
            has_final_state: history.has_final_state(),
            stats: history.stats(),
            faults: history.faults.clone(),
            ..CheckResult::default()
        };
        checks::run_all(history, &mut findings);
        findings
    }
}
