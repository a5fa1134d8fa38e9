//! Checks that strong keys are linearizable, with three independent checks.
//!
//! - [`revisions`] checks that the revisions in the responses form one order that is consistent
//!   with real time.
//! - [`values`] ignores revisions and searches for a linearization that explains all results (Wing
//!   and Gong, *Testing and verifying concurrent objects*, 1993; with the memoization of Lowe,
//!   *Testing for linearizability*, 2017).
//! - [`order`] checks that the operations and transactions on all keys have one common order.

mod order;
mod revisions;
mod values;

use crate::{history_index::HistoryIndex, verdict::CheckResult};

pub(crate) fn check(history: &HistoryIndex, findings: &mut CheckResult) {
    for (key, entries) in &history.strong.keys {
        revisions::check(key, entries, findings);
        values::check(key, entries, findings);
    }
    order::check(&history.strong.keys, findings);
}
