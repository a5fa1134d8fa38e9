//! The result of the check for lost writes after a run.

use serde::{Deserialize, Serialize};

/// The result of looking up acknowledged writes on all owners after the load has ended. `lost` and
/// `resurrected` must be 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DurabilityCheckResult {
    /// The number of keys checked, a sample of those that the run wrote.
    pub keys: u64,
    /// Acknowledged writes that no owner has.
    pub lost: u64,
    /// Values that were returned although a later acknowledged write had replaced them.
    pub resurrected: u64,
    /// Keys that could not be read from all owners.
    pub unread: u64,
    /// The time until every key was correct. `None` if that did not happen; the other fields give
    /// the reason.
    pub settled_s: Option<f64>,
}
