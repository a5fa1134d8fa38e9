//! Checks that all responses are consistent with one order of changes.
//!
//! Revisions determine the position of each response in that order, so no search is needed.

use std::collections::BTreeMap;

use atoll_paxos::ChangeCondition;

/// A response received by a client.
#[derive(Clone, Debug)]
pub struct ClientResponse {
    /// The time of the first attempt. `ended` is the time of the response.
    pub started: usize,
    pub ended: usize,
    /// The observed revision. `value` is `None` if the response did not include the value.
    pub revision: u64,
    pub value: Option<ObservedValue>,
    /// The revision that this request replaced, if it wrote the value.
    pub replaced: Option<u64>,
    pub condition: ChangeCondition,
}

/// An observed value. Each put writes a unique value, which identifies the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObservedValue {
    Absent,
    WrittenBy(usize),
}

/// Returns the first violation in the responses. `not_applied` lists the requests reported as not
/// applied.
pub fn check_history(responses: &[ClientResponse], not_applied: &[usize]) -> Result<(), String> {
    let mut values: BTreeMap<u64, ObservedValue> = BTreeMap::from([(0, ObservedValue::Absent)]);
    let mut revisions: BTreeMap<usize, u64> = BTreeMap::new();
    for response in responses {
        let Some(value) = response.value else { continue };
        if *values.entry(response.revision).or_insert(value) != value {
            return Err(format!("two values at revision {}", response.revision));
        }
        if let ObservedValue::WrittenBy(request) = value {
            if *revisions.entry(request).or_insert(response.revision) != response.revision {
                return Err(format!("request {request} was applied twice"));
            }
            if not_applied.contains(&request) {
                return Err(format!("request {request} was applied, but reported as not applied"));
            }
        }
    }
    for response in responses {
        if let Some(before) = response.replaced {
            let between = responses
                .iter()
                .find(|other| before < other.revision && other.revision < response.revision);
            if let Some(other) = between {
                return Err(format!(
                    "revision {} is lost between revisions {before} and {}",
                    other.revision, response.revision
                ));
            }
        }
        let at = response.replaced.unwrap_or(response.revision);
        let is_met = match (&response.condition, values.get(&at)) {
            (ChangeCondition::Revision(expected), _) => Some(*expected == at),
            (ChangeCondition::Absent, Some(value)) => Some(*value == ObservedValue::Absent),
            (
                ChangeCondition::Absent
                | ChangeCondition::None
                | ChangeCondition::Value(_)
                | ChangeCondition::AtLeast(_)
                | ChangeCondition::AtLeastMinRevision
                | ChangeCondition::UnusedSince { .. },
                _,
            ) => None,
        };
        if is_met.is_some_and(|is_met| is_met != response.replaced.is_some()) {
            return Err(format!("a condition was evaluated incorrectly: {response:?}"));
        }
        let is_stale = |later: &&ClientResponse| {
            let min_revision = response.revision + u64::from(later.replaced.is_some());
            response.ended < later.started && later.revision < min_revision
        };
        if let Some(later) = responses.iter().find(is_stale) {
            return Err(format!(
                "stale read: revision {} was returned after revision {}",
                later.revision, response.revision
            ));
        }
    }
    Ok(())
}
