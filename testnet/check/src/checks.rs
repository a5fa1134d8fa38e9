//! One module per property. Each check reads the history index independently and records its
//! violations.

mod convergence;
mod dots;
mod errors;
mod events;
mod kinds;
mod lost;
mod phantom;
mod reads;
mod receipts;
mod resurrection;
mod sessions;
mod strong;

use crate::{history_index::HistoryIndex, verdict::CheckResult};

/// Runs every check that applies to the history.
pub(crate) fn run_all(history: &HistoryIndex, findings: &mut CheckResult) {
    phantom::check(history, findings);
    errors::check(history, findings);
    dots::check(history, findings);
    receipts::check(history, findings);
    reads::check(history, findings);
    resurrection::check_siblings(history, findings);
    if history.has_final_state() {
        lost::check(history, findings);
        events::check(history, findings);
        resurrection::check(history, findings);
        convergence::check(history, findings);
    }
    kinds::check(history, findings);
    strong::check(history, findings);
    if !history.in_session.is_empty() {
        sessions::check(history, findings);
    }
}
