//! Checks the session guarantees of a single client. Performs no I/O.
//!
//! A **session** is one client, whichever nodes serve its requests. Four guarantees are checked per
//! key (D. Terry et al., Session Guarantees for Weakly Consistent Replicated Data, PDIS 1994,
//! section 3):
//!
//! ```text
//!                      covers the session's last          covers every value that an earlier read
//!                      acknowledged write of the key      of the key has returned to the session
//!   a read             read your writes                   monotonic reads
//!   a write            monotonic writes                   writes follow reads
//! ```
//!
//! A write supersedes what its context covers. Anything else remains as a sibling, and another
//! client may then see the later write without the earlier one. This never happens to a writer that
//! passes the context of its last put. A writer that reads first, as with shared keys, is affected
//! whenever that read is stale.
//!
//! The checks use causality: a context either covers a dot or does not. The cluster provides none
//! of these guarantees by default, so the results show what an application that relied on them
//! would observe.
//!
//! An operation is checked only against operations that *finished* before it started. Overlapping
//! operations of one session, which occur in an open loop, are not compared. A missed value remains
//! required until a read covers it, so every lagging read counts as a violation, not only the
//! first.
//!
//! **Memory.** A session tracks a limited number of written keys and of read keys, and evicts the
//! oldest first. The limit is in the report. An evicted key is not checked, so eviction never
//! causes a false violation.

use std::collections::VecDeque;

use atoll_antientropy::{CausalContext, Dot};
use foldhash::HashMap;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// The tracked history of one session.
#[derive(Debug)]
pub(crate) struct SessionHistory {
    /// The last acknowledged own write, by key.
    written: FifoMap<Dot>,
    /// The values that later operations must cover, by key: the siblings of the last read, and any
    /// that it missed.
    returned: FifoMap<SmallVec<[Dot; 1]>>,
}

/// The dots that an operation must cover to satisfy the session guarantees.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequiredDots {
    written: Option<Dot>,
    returned: Vec<Dot>,
}

/// The results of the two guarantees that apply to an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionCheck {
    /// Whether it covers the session's last write: read your writes, or monotonic writes.
    pub own_write: GuaranteeOutcome,
    /// Whether it covers the session's earlier reads: monotonic reads, or writes follow reads.
    pub earlier_reads: GuaranteeOutcome,
}

/// The result of checking one guarantee for one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GuaranteeOutcome {
    /// The session has no tracked history for this key.
    NotApplicable,
    Satisfied,
    Violated,
}

/// The number of checks and violations of a guarantee.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violations {
    /// Operations that could have violated it.
    pub checked: u64,
    /// Operations that violated it.
    pub violated: u64,
}

impl SessionHistory {
    /// Creates a session that tracks up to `keys_max` written keys and as many read keys.
    pub fn new(keys_max: usize) -> SessionHistory {
        SessionHistory { written: FifoMap::new(keys_max), returned: FifoMap::new(keys_max) }
    }

    /// Records an acknowledged write of the session.
    pub fn acked(&mut self, key: u32, dot: Dot) {
        *self.written.entry(key) = Some(dot);
    }

    /// Overwrites `expected` with the dots that an operation starting now must cover, reusing its
    /// buffer.
    pub fn snapshot(&self, key: u32, expected: &mut RequiredDots) {
        expected.written = self.written.get(key).cloned();
        expected.returned.clear();
        expected.returned.extend(self.returned.get(key).into_iter().flatten().cloned());
    }

    /// Records a completed read with its context and the dots of its values.
    pub fn read(&mut self, key: u32, context: &CausalContext, values: impl Iterator<Item = Dot>) {
        let returned = self.returned.entry(key).get_or_insert_default();
        returned.retain(|dot| !context.contains(dot));
        returned.extend(values);
        returned.drain(..returned.len().saturating_sub(VALUES_PER_KEY_MAX));
    }
}

impl RequiredDots {
    /// Checks the context that an operation returned. Pass an empty context for a key that was not
    /// found.
    pub fn check(&self, context: &CausalContext) -> SessionCheck {
        let guarantee = |dots: &[Dot]| match dots {
            [] => GuaranteeOutcome::NotApplicable,
            dots if dots.iter().all(|dot| context.contains(dot)) => GuaranteeOutcome::Satisfied,
            _ => GuaranteeOutcome::Violated,
        };
        SessionCheck {
            own_write: guarantee(self.written.as_slice()),
            earlier_reads: guarantee(&self.returned),
        }
    }
}

impl Violations {
    /// Counts the result of one check.
    pub(crate) fn add(&mut self, guarantee: GuaranteeOutcome) {
        self.checked += u64::from(guarantee != GuaranteeOutcome::NotApplicable);
        self.violated += u64::from(guarantee == GuaranteeOutcome::Violated);
    }
}

/// Returns the number of keys that each session tracks, separately for writes and reads.
pub(crate) fn keys_max(sessions: u32) -> usize {
    (KEYS_MAX / sessions.max(1) as usize).clamp(KEYS_PER_SESSION_MIN, KEYS_PER_SESSION_MAX)
}

/// The total budget of tracked keys (about 20 MiB), exceeded only to give each session
/// [`KEYS_PER_SESSION_MIN`].
const KEYS_MAX: usize = 64 << 10;
/// Further keys would rarely be accessed again.
const KEYS_PER_SESSION_MAX: usize = 1024;
const KEYS_PER_SESSION_MIN: usize = 16;

/// The maximum number of values tracked per key. The oldest are evicted.
const VALUES_PER_KEY_MAX: usize = 8;

/// A map with a limited number of keys and FIFO eviction.
#[derive(Debug)]
struct FifoMap<T> {
    by_key: HashMap<u32, Option<T>>,
    arrival: VecDeque<u32>,
    keys_max: usize,
}

impl<T> FifoMap<T> {
    fn new(keys_max: usize) -> FifoMap<T> {
        FifoMap { by_key: HashMap::default(), arrival: VecDeque::new(), keys_max }
    }

    fn get(&self, key: u32) -> Option<&T> {
        self.by_key.get(&key).and_then(Option::as_ref)
    }

    /// Returns the entry of a key, creating it if needed.
    fn entry(&mut self, key: u32) -> &mut Option<T> {
        if !self.by_key.contains_key(&key) {
            if self.arrival.len() == self.keys_max
                && let Some(oldest) = self.arrival.pop_front()
            {
                self.by_key.remove(&oldest);
            }
            self.arrival.push_back(key);
        }
        self.by_key.entry(key).or_default()
    }
}

#[cfg(test)]
mod tests {
    use atoll_antientropy::{Actor, DotEvent};

    use super::*;
    use GuaranteeOutcome::{NotApplicable, Satisfied as Upheld, Violated};

    /// Runs a script for one session and one key. A read returns the values in its first argument
    /// (joined by `+`), and its context covers all its arguments:
    ///
    /// ```text
    ///   acked a1           an own write is acknowledged
    ///   read a1 b1         a read returns a1, and its context covers a1 and b1; `-` is none
    ///   begin / end a1     the same in two steps
    /// ```
    ///
    /// Expected: (read your writes, monotonic reads) of each read.
    fn check(script: &str, expected: &[(GuaranteeOutcome, GuaranteeOutcome)]) {
        let (mut session, mut required) = (SessionHistory::new(4), RequiredDots::default());
        let mut actual = Vec::new();
        for line in script.split(';').map(str::trim) {
            let tokens: Vec<&str> = line.split(' ').collect();
            if matches!(tokens[0], "read" | "begin") {
                session.snapshot(0, &mut required);
            }
            match tokens[..] {
                ["acked", own] => session.acked(0, event(own).dot()),
                ["begin"] => {}
                ["read" | "end", values, ref more @ ..] => {
                    let values: Vec<DotEvent> =
                        values.split('+').filter(|name| *name != "-").map(event).collect();
                    let mut context = CausalContext::new();
                    values.iter().for_each(|event| context.add(event));
                    more.iter().for_each(|name| context.add(&event(name)));
                    let result = required.check(&context);
                    actual.push((result.own_write, result.earlier_reads));
                    session.read(0, &context, values.iter().map(DotEvent::dot));
                }
                _ => panic!("no such step: {line}"),
            }
        }
        assert_eq!(actual, expected, "{script}");
    }

    fn event(name: &str) -> DotEvent {
        let node = u32::from(name.as_bytes()[0] - b'a' + 1);
        DotEvent::single(Actor::new(node, 0), name[1..].parse().expect("a number"))
    }

    #[test]
    fn session_without_history_has_nothing_to_check() {
        check("read -", &[(NotApplicable, NotApplicable)]);
        check("read a1", &[(NotApplicable, NotApplicable)]);
        check("read -; read a1", &[(NotApplicable, NotApplicable); 2]);
    }

    /// The session's write may be returned or superseded, but must not be missing.
    #[test]
    fn own_writes_must_be_covered() {
        check("acked a1; read a1", &[(Upheld, NotApplicable)]);
        check("acked a1; read b1 a1", &[(Upheld, NotApplicable)]);
        check("acked a1; read -", &[(Violated, NotApplicable)]);
        check("acked a1; read b1", &[(Violated, NotApplicable)]);
        check("acked a1; acked a2; read a1", &[(Violated, NotApplicable)]);
    }

    /// A read must cover everything that the previous read returned, including siblings.
    #[test]
    fn read_must_cover_earlier_reads() {
        check("read a1; read a1", &[(NotApplicable, NotApplicable), (NotApplicable, Upheld)]);
        check("read a1; read b1 a1", &[(NotApplicable, NotApplicable), (NotApplicable, Upheld)]);
        check("read a2 a1; read a1", &[(NotApplicable, NotApplicable), (NotApplicable, Violated)]);
        check("read a1+b1; read a1", &[(NotApplicable, NotApplicable), (NotApplicable, Violated)]);
        check("read a1; read -", &[(NotApplicable, NotApplicable), (NotApplicable, Violated)]);
    }

    /// A value that was missed stays expected until it is covered.
    #[test]
    fn repeated_regression_counts_as_a_violation_each_time() {
        check(
            "read a2 a1; read a1; read a1; read a2 a1; read a2 a1",
            &[
                (NotApplicable, NotApplicable),
                (NotApplicable, Violated),
                (NotApplicable, Violated),
                (NotApplicable, Upheld),
                (NotApplicable, Upheld),
            ],
        );
    }

    /// A write that finishes during a read is required only of the next read.
    #[test]
    fn overlapping_operations_are_not_compared() {
        check(
            "begin; acked a1; end -; read -",
            &[(NotApplicable, NotApplicable), (Violated, NotApplicable)],
        );
    }

    /// Two concurrent reads finish with the newer value first. Neither is checked against the
    /// other, and the next read must cover both.
    #[test]
    fn overlapping_reads_may_end_in_any_order() {
        let mut session = SessionHistory::new(4);
        let (mut first, mut second) = (RequiredDots::default(), RequiredDots::default());
        session.snapshot(0, &mut first);
        session.snapshot(0, &mut second);
        let (mut old, mut new) = (CausalContext::new(), CausalContext::new());
        old.add(&event("a1"));
        new.add(&event("a1"));
        new.add(&event("a2"));
        for (expected, context, value) in [(second, &new, "a2"), (first, &old, "a1")] {
            assert_eq!(expected.check(context).earlier_reads, NotApplicable);
            session.read(0, context, [event(value).dot()].into_iter());
        }
        let mut third = RequiredDots::default();
        session.snapshot(0, &mut third);
        assert_eq!(third.check(&old).earlier_reads, Violated);
        assert_eq!(third.check(&new).earlier_reads, Upheld);
    }

    /// Beyond the limit the oldest key is evicted and no longer checked.
    #[test]
    fn memory_is_bounded() {
        let mut session = SessionHistory::new(4);
        for key in 0..1000 {
            session.acked(key, event("a1").dot());
            session.read(
                key,
                &CausalContext::new(),
                (1..100).map(|n| event(&format!("b{n}")).dot()),
            );
        }
        assert_eq!((session.written.by_key.len(), session.returned.by_key.len()), (4, 4));
        let mut expected = RequiredDots::default();
        for (key, guarantee) in [(0, NotApplicable), (995, NotApplicable), (996, Violated)] {
            session.snapshot(key, &mut expected);
            let result = expected.check(&CausalContext::new());
            assert_eq!((result.own_write, result.earlier_reads), (guarantee, guarantee));
        }
        assert_eq!(expected.returned.len(), VALUES_PER_KEY_MAX);
        for (sessions, keys) in [(1, 1024), (64, 1024), (1000, 65), (10_000, 16)] {
            assert_eq!(keys_max(sessions), keys, "{sessions} sessions");
        }
    }
}
