//! Tests the linearizability checks: histories of a single copy pass with any timing, and altered
//! results are detected.

use atoll_check::{
    FailureEffect, HistoryEvent, Op, Property,
    history::strong::{
        StrongCompletion, StrongInvocation, StrongOperation, StrongPrecondition, StrongResult,
    },
};

use crate::{model::SplitMix64, verdict, violated};

const KEY: &str = "strong/a";

/// A single-copy store that applies each operation between its request and its response.
struct SingleCopyStore {
    rng: SplitMix64,
    events: Vec<HistoryEvent>,
    at_us: u64,
    value: Option<i64>,
    revision: u64,
    step: u64,
    /// Operations in progress, each with its result once it has been applied.
    in_progress: Vec<(Op, StrongOperation, Option<StrongResult>)>,
    /// Operations that timed out but may still be applied.
    timed_out: Vec<(Op, StrongOperation)>,
    is_counter: bool,
}

fn history(seed: u64) -> Vec<HistoryEvent> {
    let mut store = SingleCopyStore {
        rng: SplitMix64(seed),
        events: Vec::new(),
        at_us: 0,
        value: None,
        revision: 0,
        step: 0,
        in_progress: Vec::new(),
        timed_out: Vec::new(),
        is_counter: seed.is_multiple_of(3),
    };
    let mut last = 0;
    for _ in 0..200 {
        store.at_us += 1;
        let in_progress = store.in_progress.len() as u64;
        if store.rng.below(20) == 0
            && let Some((op, operation)) = store.timed_out.pop()
        {
            store.in_progress.push((op, operation, None));
            store.apply(store.in_progress.len() - 1);
            store.in_progress.pop();
        }
        match store.rng.below(3) {
            0 if in_progress < 6 => {
                last += 1;
                store.invoke(last);
            }
            1 if in_progress > 0 => {
                let index = store.rng.below(in_progress) as usize;
                store.apply(index);
            }
            _ if in_progress > 0 => {
                let index = store.rng.below(in_progress) as usize;
                store.respond(index);
            }
            _ => {}
        }
    }
    store.events
}

impl SingleCopyStore {
    fn invoke(&mut self, op: Op) {
        let guess = i64::try_from(self.rng.below(op + 1)).expect("small");
        let only_if = match self.rng.below(6) {
            0 => StrongPrecondition::Absent,
            1 => StrongPrecondition::Revision(self.revision),
            2 => StrongPrecondition::Value(guess),
            _ => StrongPrecondition::Always,
        };
        let operation = match self.rng.below(7) {
            0..=2 => StrongOperation::Get,
            _ if self.is_counter => StrongOperation::Add(1 + guess % 3),
            3 => StrongOperation::Delete(only_if),
            _ => StrongOperation::Put(only_if),
        };
        let (at_us, session) = (self.at_us, 1);
        self.events.push(HistoryEvent::StrongBegin(StrongInvocation {
            op,
            at_us,
            session,
            key: KEY.into(),
            operation,
            transaction: None,
            token: None,
        }));
        self.in_progress.push((op, operation, None));
    }

    fn apply(&mut self, index: usize) {
        let (op, operation, None) = self.in_progress[index].clone() else { return };
        self.step += 1 + self.rng.below(3);
        let (before, revision) = (self.revision, self.step);
        let is_met = |only_if: StrongPrecondition| match only_if {
            StrongPrecondition::Always => true,
            StrongPrecondition::Revision(wanted) => wanted == before,
            StrongPrecondition::Absent => self.value.is_none(),
            StrongPrecondition::Value(wanted) => self.value == Some(wanted),
        };
        let (value, sum) = match operation {
            StrongOperation::Check(_) => unreachable!("only transactions check"),
            StrongOperation::Get => {
                let found = StrongResult::Found { revision: before, value: self.value };
                self.in_progress[index].2 = Some(found);
                return;
            }
            StrongOperation::Put(only_if) | StrongOperation::Delete(only_if)
                if !is_met(only_if) =>
            {
                self.in_progress[index].2 = Some(StrongResult::NotMet { revision: before });
                return;
            }
            StrongOperation::Put(_) => (i64::try_from(op).ok(), None),
            StrongOperation::Delete(_) => (None, None),
            StrongOperation::Add(by) => {
                let sum = Some(self.value.unwrap_or(0) + by);
                (sum, sum)
            }
        };
        (self.value, self.revision) = (value, revision);
        self.in_progress[index].2 = Some(StrongResult::Done { revision, before, sum });
    }

    /// Ends an operation with its result or with an unknown outcome.
    fn respond(&mut self, index: usize) {
        let (op, operation, outcome) = self.in_progress.swap_remove(index);
        let reply = match (outcome, self.rng.below(10)) {
            (None, 0..=4) => StrongResult::Failed {
                effect: FailureEffect::NotApplied,
                code: "no majority".into(),
            },
            (None, _) => {
                self.timed_out.push((op, operation));
                StrongResult::NoResponse
            }
            (Some(_), 0) => {
                StrongResult::Failed { effect: FailureEffect::Unknown, code: "late".into() }
            }
            (Some(outcome), _) => outcome,
        };
        self.events.push(HistoryEvent::StrongEnd(StrongCompletion {
            op,
            at_us: self.at_us,
            reply,
        }));
    }
}

/// The linearizability checkers detect violations.
#[test]
fn single_copy_histories_are_linearizable() {
    for seed in 0..500 {
        let verdict = verdict(&history(seed));
        assert!(verdict.is_clean(), "seed {seed}: {}", verdict.violations[0]);
    }
}

/// The linearizability checkers detect violations.
#[test]
fn most_altered_results_are_detected() {
    let (mut tried, mut missed) = (0, 0);
    for seed in 0..50 {
        let events = history(seed);
        // After a delete, revision 0 is a valid result, because the key may have been collected.
        let is_delete = |op: Op| {
            events.iter().any(|event| {
                matches!(event, HistoryEvent::StrongBegin(begin)
                    if begin.op == op && matches!(begin.operation, StrongOperation::Delete(_)))
            })
        };
        let was_deleted_at = |deleted: u64| {
            events.iter().any(|event| {
                matches!(event, HistoryEvent::StrongEnd(StrongCompletion {
                    op, reply: StrongResult::Done { revision, .. }, ..
                }) if *revision == deleted && is_delete(*op))
            })
        };
        // A delete without a response may take effect at any later time.
        let has_response = |op: Op| {
            events.iter().any(|event| {
                matches!(event, HistoryEvent::StrongEnd(end)
                    if end.op == op && end.reply != StrongResult::NoResponse)
            })
        };
        let first_unknown_delete = events.iter().position(|event| {
            matches!(event, HistoryEvent::StrongBegin(begin)
                if is_delete(begin.op) && !has_response(begin.op))
        });
        for index in 0..events.len() {
            let may_be_collected = |before| {
                was_deleted_at(before) || first_unknown_delete.is_some_and(|at| at < index)
            };
            let HistoryEvent::StrongEnd(StrongCompletion { op, at_us, reply }) = &events[index]
            else {
                continue;
            };
            let reply = match reply.clone() {
                StrongResult::Found { revision, value: Some(value) } => {
                    StrongResult::Found { revision, value: Some(value + 1) }
                }
                StrongResult::Found { revision, value: None } if revision > 0 => {
                    StrongResult::Found { revision, value: Some(1_000_000) }
                }
                StrongResult::Done { revision, before, sum: Some(sum) } => {
                    StrongResult::Done { revision, before, sum: Some(sum + 1) }
                }
                StrongResult::Done { revision, before, sum: None }
                    if before > 0 && !may_be_collected(before) =>
                {
                    StrongResult::Done { revision, before: 0, sum: None }
                }
                _ => continue,
            };
            let mut events = events.clone();
            events[index] =
                HistoryEvent::StrongEnd(StrongCompletion { op: *op, at_us: *at_us, reply });
            tried += 1;
            missed += u32::from(verdict(&events).is_clean());
        }
    }
    // A revision whose write had no response can explain some altered results.
    assert!(tried > 800 && missed * 8 < tried, "{missed} of {tried}");
}

fn violations_of(lines: &[(Op, StrongOperation, u64, u64, StrongResult)]) -> Vec<Property> {
    let mut events: Vec<(u64, HistoryEvent)> = Vec::new();
    for (op, operation, from, to, result) in lines.iter().cloned() {
        let key = KEY.into();
        events.push((
            from,
            HistoryEvent::StrongBegin(StrongInvocation {
                op,
                at_us: from,
                session: 1,
                key,
                operation,
                transaction: None,
                token: None,
            }),
        ));
        events
            .push((to, HistoryEvent::StrongEnd(StrongCompletion { op, at_us: to, reply: result })));
    }
    events.sort_by_key(|(at, _)| *at);
    violated(&verdict(&events.into_iter().map(|(_, event)| event).collect::<Vec<_>>()))
}

/// The linearizability checkers detect violations.
#[test]
fn common_linearizability_bugs_are_detected() {
    let done = |revision, before| StrongResult::Done { revision, before, sum: None };
    let found = |revision, value| StrongResult::Found { revision, value };
    let (put, get, absent) = (
        StrongOperation::Put(StrongPrecondition::Always),
        StrongOperation::Get,
        StrongOperation::Put(StrongPrecondition::Absent),
    );
    let no_violations: [Property; 0] = [];
    assert_eq!(
        violations_of(&[(1, put, 1, 3, done(1, 0)), (2, get, 2, 4, found(0, None))]),
        no_violations
    );
    let broken = [Property::Linearizable];
    let stale = [(1, put, 1, 2, done(1, 0)), (2, get, 3, 4, found(0, None))];
    assert_eq!(violations_of(&stale), broken);
    let both = [(1, absent, 1, 4, done(1, 0)), (2, absent, 2, 3, done(2, 1))];
    assert_eq!(violations_of(&both), broken);
    let backwards = [
        (1, put, 1, 9, done(1, 0)),
        (2, get, 2, 3, found(1, Some(1))),
        (3, get, 4, 5, found(0, None)),
    ];
    assert_eq!(violations_of(&backwards), broken);
    let not_applied =
        StrongResult::Failed { effect: FailureEffect::NotApplied, code: "no majority".into() };
    assert_eq!(
        violations_of(&[(1, put, 1, 2, not_applied), (2, get, 3, 4, found(1, Some(1)))]),
        broken
    );
}

/// An old token remains valid until a write with a higher token succeeds.
#[test]
fn fencing_token_violations_are_detected() {
    let violations_with_tokens = |lines: &[(u64, u64, StrongResult)]| {
        let mut events = Vec::new();
        for ((token, from, reply), op) in lines.iter().cloned().zip(1..) {
            let (key, operation, token) =
                (KEY.into(), StrongOperation::Put(StrongPrecondition::Always), Some(token));
            let invocation = StrongInvocation {
                op,
                at_us: from,
                session: 1,
                key,
                operation,
                transaction: None,
                token,
            };
            events.push((from, HistoryEvent::StrongBegin(invocation)));
            events.push((
                from + 5,
                HistoryEvent::StrongEnd(StrongCompletion { op, at_us: from + 5, reply }),
            ));
        }
        events.sort_by_key(|(at, _)| *at);
        violated(&verdict(&events.into_iter().map(|(_, event)| event).collect::<Vec<_>>()))
    };
    let done = |revision, before| StrongResult::Done { revision, before, sum: None };
    assert_eq!(
        violations_with_tokens(&[(3, 0, done(5, 0)), (3, 10, done(6, 5)), (7, 20, done(9, 6))]),
        []
    );
    assert_eq!(violations_with_tokens(&[(7, 0, done(5, 0)), (3, 10, StrongResult::Outdated)]), []);
    // A write with a higher token had already succeeded.
    assert_eq!(
        violations_with_tokens(&[(7, 0, done(5, 0)), (3, 10, done(6, 5))]),
        [Property::Linearizable]
    );
    // No higher token had been used when these were rejected.
    assert_eq!(
        violations_with_tokens(&[(3, 0, done(5, 0)), (3, 10, StrongResult::Outdated)]),
        [Property::Linearizable]
    );
    assert_eq!(
        violations_with_tokens(&[(3, 0, StrongResult::Outdated), (7, 10, done(6, 0))]),
        [Property::Linearizable]
    );
}
