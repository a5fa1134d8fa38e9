//! Whether all answers fit one order of changes.
//!
//! Revisions make that easy: they say where in the order an answer belongs. No search is needed, only that the order is one.

use std::collections::BTreeMap;

use atoll_paxos::Condition;

/// What a client was told.
#[derive(Clone, Debug)]
pub struct Told {
    /// When it first asked, and when it was told.
    pub began: usize,
    pub ended: usize,
    /// What it has learnt: there was this value, by its number, at this revision. Unknown if only the revision was said.
    pub revision: u64,
    pub value: Option<Seen>,
    /// It has made that value, in place of this revision.
    pub replaced: Option<u64>,
    pub condition: Condition,
}

/// Each put has a value of its own, so a value says whose it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Seen {
    Nothing,
    Of(usize),
}

/// What is wrong with these answers, if anything is; `undone`: requests of which it was said that nothing came of them.
pub fn judge(told: &[Told], undone: &[usize]) -> Result<(), String> {
    let mut values: BTreeMap<u64, Seen> = BTreeMap::from([(0, Seen::Nothing)]);
    let mut revisions: BTreeMap<usize, u64> = BTreeMap::new();
    for one in told {
        let Some(value) = one.value else { continue };
        if *values.entry(one.revision).or_insert(value) != value {
            return Err(format!("two values at revision {}", one.revision));
        }
        if let Seen::Of(request) = value {
            if *revisions.entry(request).or_insert(one.revision) != one.revision {
                return Err(format!("request {request} counts twice"));
            }
            if undone.contains(&request) {
                return Err(format!(
                    "request {request} was done, and somebody was told that it was not"
                ));
            }
        }
    }
    for one in told {
        if let Some(before) = one.replaced {
            let between =
                told.iter().find(|other| before < other.revision && other.revision < one.revision);
            if let Some(other) = between {
                return Err(format!(
                    "{} is lost between {before} and {}",
                    other.revision, one.revision
                ));
            }
        }
        let at = one.replaced.unwrap_or(one.revision);
        let is_met = match (&one.condition, values.get(&at)) {
            (Condition::Revision(wanted), _) => Some(*wanted == at),
            (Condition::Absent, Some(value)) => Some(*value == Seen::Nothing),
            (
                Condition::Absent
                | Condition::None
                | Condition::Value(_)
                | Condition::AtLeast(_)
                | Condition::AtLeastFloor
                | Condition::UnusedSince(_),
                _,
            ) => None,
        };
        if is_met.is_some_and(|is_met| is_met != one.replaced.is_some()) {
            return Err(format!("a condition was judged wrongly: {one:?}"));
        }
        let is_late = |later: &&Told| {
            let least = one.revision + u64::from(later.replaced.is_some());
            one.ended < later.began && later.revision < least
        };
        if let Some(later) = told.iter().find(is_late) {
            return Err(format!("{} was answered after {}", later.revision, one.revision));
        }
    }
    Ok(())
}
