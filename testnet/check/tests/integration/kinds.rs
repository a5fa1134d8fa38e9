//! Tests the check of each CRDT kind on a minimal valid history and on variants with one anomaly.

use atoll_check::{
    CheckResult, FailureEffect, HistoryDot, HistoryEvent, Op, Property,
    history::kinds::{
        ContextRanges, CrdtAction, CrdtReplicaState, CrdtReply, CrdtRequest, CrdtResponse,
        CrdtUpdate, CrdtValue,
    },
};

use crate::{builder::QUORUM, verdict, violated};

/// Builds a history of the key `k`.
#[derive(Default)]
struct CrdtHistoryBuilder {
    events: Vec<HistoryEvent>,
    last: Op,
    final_state: Vec<HistoryEvent>,
}

fn dot(counter: u64) -> HistoryDot {
    (1, 1, counter)
}

/// Returns a context with these dots of node 1.
fn context_of(counters: &[u64]) -> ContextRanges {
    counters.iter().map(|counter| (1, 1, counter - 1, *counter)).collect()
}

fn strings(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn add(names: &[&str]) -> CrdtAction {
    CrdtAction::Add(strings(names))
}

fn remove(names: &[&str]) -> CrdtAction {
    CrdtAction::Remove(strings(names))
}

fn elements(names: &[&str]) -> CrdtValue {
    CrdtValue::Elements(strings(names))
}

fn count(sequence: u64, total: i64) -> CrdtAction {
    CrdtAction::Count { by: 7, sequence, total }
}

impl CrdtHistoryBuilder {
    fn request(
        &mut self,
        session: u32,
        updates: Vec<CrdtUpdate>,
        context: Option<ContextRanges>,
    ) -> Op {
        self.last += 1;
        let (op, at_us) = (self.last, self.events.len() as u64);
        let (key, levels) = ("k".to_owned(), QUORUM);
        self.events.push(HistoryEvent::CrdtBegin(CrdtRequest {
            op,
            at_us,
            session,
            key,
            updates,
            context,
            levels,
        }));
        op
    }

    fn respond(&mut self, op: Op, reply: CrdtReply) {
        let at_us = self.events.len() as u64;
        self.events.push(HistoryEvent::CrdtEnd(CrdtResponse { op, at_us, reply }));
    }

    fn at(path: &str, action: CrdtAction) -> Vec<CrdtUpdate> {
        vec![CrdtUpdate { path: path.to_owned(), action }]
    }

    /// Records an acknowledged update with dot `counter` of node 1.
    fn change(&mut self, action: CrdtAction, context: Option<ContextRanges>, counter: u64) -> Op {
        self.change_at("", 1, action, context, counter)
    }

    fn change_at(
        &mut self,
        path: &str,
        session: u32,
        action: CrdtAction,
        context: Option<ContextRanges>,
        counter: u64,
    ) -> Op {
        let op = self.request(session, Self::at(path, action), context);
        self.respond(op, CrdtReply::Stored { dot: dot(counter) });
        op
    }

    /// Records a failed update.
    fn failed_change(
        &mut self,
        action: CrdtAction,
        context: Option<ContextRanges>,
        effect: FailureEffect,
    ) -> Op {
        let op = self.request(1, Self::at("", action), context);
        self.respond(op, CrdtReply::Failed { effect, code: "quorum lost".into() });
        op
    }

    fn read(&mut self, session: u32, value: Option<CrdtValue>, counters: &[u64]) -> Op {
        let op = self.request(session, Vec::new(), None);
        let value = value.into_iter().map(|value| (String::new(), value)).collect();
        self.respond(op, CrdtReply::Found { fields: value, context: context_of(counters) });
        op
    }

    /// Records the final state of an owner.
    fn add_replica(&mut self, node: u32, path: &str, value: Option<CrdtValue>, counters: &[u64]) {
        let value: Vec<_> = value.into_iter().map(|value| (path.to_owned(), value)).collect();
        let (key, context) = ("k".to_owned(), context_of(counters));
        let replica = CrdtReplicaState {
            node,
            key,
            owner: true,
            readable: true,
            digest: 1,
            fields: value,
            context,
        };
        self.final_state.push(HistoryEvent::CrdtReplica(replica));
    }

    fn verdict(&self) -> CheckResult {
        let converged = HistoryEvent::Converged { at_us: self.events.len() as u64 };
        let mut events = vec![HistoryEvent::Format(7), HistoryEvent::InSession { session: 9 }];
        events.extend(self.events.iter().cloned());
        events.push(converged);
        events.extend(self.final_state.iter().cloned());
        verdict(&events)
    }
}

/// Builds a history, adds the same final state for three owners and returns the violated
/// properties.
fn violations(
    build: impl FnOnce(&mut CrdtHistoryBuilder),
    final_value: Option<CrdtValue>,
    counters: &[u64],
) -> Vec<Property> {
    violations_at("", build, final_value, counters)
}

fn violations_at(
    path: &str,
    build: impl FnOnce(&mut CrdtHistoryBuilder),
    final_value: Option<CrdtValue>,
    counters: &[u64],
) -> Vec<Property> {
    let mut builder = CrdtHistoryBuilder::default();
    build(&mut builder);
    (1..=3).for_each(|node| builder.add_replica(node, path, final_value.clone(), counters));
    violated(&builder.verdict())
}

#[test]
fn counter_must_include_each_increment_exactly_once() {
    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.change(count(1, 5), None, 1);
        builder.change(CrdtAction::Once(2), None, 2);
        builder.failed_change(count(2, 8), None, FailureEffect::Unknown);
        builder.failed_change(CrdtAction::Once(10), None, FailureEffect::Unknown);
        builder.failed_change(CrdtAction::Once(100), None, FailureEffect::NotApplied);
    };
    // Increments with an unknown outcome may or may not be included.
    for value in [7, 10, 17, 20] {
        assert_eq!(violations(build, Some(CrdtValue::Number(value)), &[1, 2]), []);
    }
    for wrong in [6, 0, 21, 107] {
        let broken = violations(build, Some(CrdtValue::Number(wrong)), &[1, 2]);
        assert_eq!(broken, [Property::CountedOnce], "{wrong}");
    }
    // The session's next increment makes the unknown one certain.
    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.failed_change(count(1, 5), None, FailureEffect::Unknown);
        builder.change(count(2, 6), None, 2);
        builder.change(count(2, 6), None, 3); // retried on another node
    };
    assert_eq!(violations(build, Some(CrdtValue::Number(6)), &[2, 3]), []);
    for wrong in [1, 7, 12] {
        assert_eq!(
            violations(build, Some(CrdtValue::Number(wrong)), &[2, 3]),
            [Property::CountedOnce]
        );
    }
}

/// One session is restored from a file and continues from there. Another is copied and used by two
/// clients. All increments are acknowledged, and the counter reflects the highest sequence numbers.
#[test]
fn rolled_back_or_duplicated_counter_session_is_a_violation() {
    let rolled_back = |builder: &mut CrdtHistoryBuilder| {
        builder.change(count(1, 1), None, 1);
        builder.change(count(2, 2), None, 2);
        builder.change(count(3, 3), None, 3);
        builder.change(count(2, 2), None, 4);
    };
    let twice = |builder: &mut CrdtHistoryBuilder| {
        builder.change_at("", 1, count(3, 3), None, 1);
        builder.change_at("", 2, count(3, 3), None, 2);
    };
    assert_eq!(
        violations(rolled_back, Some(CrdtValue::Number(3)), &[1, 2, 3, 4]),
        [Property::CountedOnce]
    );
    assert_eq!(violations(twice, Some(CrdtValue::Number(3)), &[1, 2]), [Property::CountedOnce]);
}

#[test]
fn counter_reset_removes_observed_increments() {
    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.change(count(1, 5), None, 1);
        builder.change(CrdtAction::Clear, Some(context_of(&[1])), 2);
        builder.change(count(2, 7), None, 3);
    };
    assert_eq!(violations(build, Some(CrdtValue::Number(2)), &[1, 2, 3]), []);
    for wrong in [7, 3] {
        assert_eq!(
            violations(build, Some(CrdtValue::Number(wrong)), &[1, 2, 3]),
            [Property::CountedOnce]
        );
    }
}

#[test]
fn counter_reads_are_checked_against_bounds() {
    let check = |session: u32, first: i64, second: i64, expected: &[Property]| {
        let build = |builder: &mut CrdtHistoryBuilder| {
            builder.change(count(1, 5), None, 1);
            builder.read(session, Some(CrdtValue::Number(first)), &[1]);
            builder.read(session, Some(CrdtValue::Number(second)), &[1]);
        };
        assert_eq!(
            violations(build, Some(CrdtValue::Number(5)), &[1]),
            expected,
            "{first}, {second}"
        );
    };
    check(9, 5, 5, &[]);
    check(1, 5, 0, &[]); // guaranteed only for sessions
    check(9, 5, 0, &[Property::MonotonicReads]);
    check(1, 6, 5, &[Property::CountedOnce]);
}

#[test]
fn additions_win_over_removals_that_have_not_seen_them() {
    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.change(add(&["x", "y"]), None, 1);
        builder.change(add(&["x"]), None, 2);
        builder.change(remove(&["x", "y"]), Some(context_of(&[1])), 3);
    };
    // The removal did not observe the second addition, which may have superseded the first.
    assert_eq!(violations(build, Some(elements(&["x"])), &[1, 2, 3]), []);
    assert_eq!(violations(build, Some(elements(&[])), &[1, 2, 3]), [Property::NoLostWrites]);
    let resurrected = violations(build, Some(elements(&["x", "y"])), &[1, 2, 3]);
    assert_eq!(resurrected, [Property::NoResurrection]);
    let missing_dot = violations(build, Some(elements(&["x"])), &[1, 2]);
    assert_eq!(missing_dot, [Property::DotsRetained]);
}

/// A removal without a context reads first. It removes additions acknowledged before it started,
/// but not those started after it ended. Concurrent additions may or may not be removed.
#[test]
fn removal_without_context_may_remove_concurrent_additions() {
    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.change(add(&["old"]), None, 1);
        let concurrent = builder.request(2, CrdtHistoryBuilder::at("", add(&["beside"])), None);
        builder.change(remove(&["old", "beside", "new"]), None, 2);
        builder.respond(concurrent, CrdtReply::Stored { dot: dot(3) });
        builder.change(add(&["new"]), None, 4);
    };
    for end in [&["beside", "new"][..], &["new"]] {
        assert_eq!(violations(build, Some(elements(end)), &[1, 2, 3, 4]), []);
    }
    let lost = violations(build, Some(elements(&["beside"])), &[1, 2, 3, 4]);
    assert_eq!(lost, [Property::NoLostWrites]);
    let resurrected = violations(build, Some(elements(&["new", "old"])), &[1, 2, 3, 4]);
    assert_eq!(resurrected, [Property::NoResurrection]);
}

#[test]
fn elements_never_added_or_not_applied_are_violations() {
    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.change(add(&["x"]), None, 1);
        builder.failed_change(add(&["never"]), None, FailureEffect::NotApplied);
        builder.read(1, Some(elements(&["ghost", "x"])), &[1]);
    };
    assert_eq!(violations(build, Some(elements(&["x"])), &[1]), [Property::NoPhantom]);
    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.change(add(&["x"]), None, 1);
        builder.failed_change(add(&["never"]), None, FailureEffect::NotApplied);
    };
    let never = violations(build, Some(elements(&["never", "x"])), &[1]);
    assert_eq!(never, [Property::ErrorsAccurate]);
}

#[test]
fn flag_is_checked_like_a_one_element_set() {
    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.change(CrdtAction::Enable, None, 1);
        builder.change(CrdtAction::Disable, Some(context_of(&[1])), 2);
    };
    assert_eq!(violations(build, Some(CrdtValue::IsOn(false)), &[1, 2]), []);
    assert_eq!(violations(build, Some(CrdtValue::IsOn(true)), &[1, 2]), [Property::NoResurrection]);
    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.change(CrdtAction::Enable, None, 1);
        builder.change(CrdtAction::Disable, Some(context_of(&[])), 2);
    };
    assert_eq!(violations(build, Some(CrdtValue::IsOn(true)), &[1, 2]), []);
    assert_eq!(violations(build, Some(CrdtValue::IsOn(false)), &[1, 2]), [Property::NoLostWrites]);
}

#[test]
fn maximum_must_be_written_and_cover_acknowledged_values() {
    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.change(CrdtAction::Raise(5), None, 1);
        builder.failed_change(CrdtAction::Raise(8), None, FailureEffect::Unknown);
        builder.change(CrdtAction::Raise(-2), None, 2);
    };
    for value in [5, 8] {
        assert_eq!(violations(build, Some(CrdtValue::Greatest(value)), &[1, 2]), []);
    }
    assert_eq!(violations(build, Some(CrdtValue::Greatest(-2)), &[1, 2]), [Property::NoLostWrites]);
    assert_eq!(violations(build, None, &[1, 2]), [Property::NoLostWrites]);
    assert_eq!(violations(build, Some(CrdtValue::Greatest(6)), &[1, 2]), [Property::NoPhantom]);
    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.change_at("", 9, CrdtAction::Raise(5), None, 1);
        builder.read(9, Some(CrdtValue::Greatest(5)), &[1]);
        builder.change_at("", 1, CrdtAction::Raise(3), None, 2);
        builder.read(9, Some(CrdtValue::Greatest(3)), &[1, 2]);
    };
    assert_eq!(
        violations(build, Some(CrdtValue::Greatest(5)), &[1, 2]),
        [Property::MonotonicReads]
    );
}

#[test]
fn lww_value_must_be_written_and_not_superseded() {
    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.change(CrdtAction::PutLww, None, 1);
        builder.change(CrdtAction::PutLww, None, 2); // concurrent with the first
        builder.change(CrdtAction::PutLww, Some(context_of(&[1])), 3);
        builder.failed_change(CrdtAction::PutLww, None, FailureEffect::NotApplied);
    };
    for value in [2, 3] {
        assert_eq!(violations(build, Some(CrdtValue::Latest(value)), &[1, 2, 3]), []);
    }
    let check = |value, property| assert_eq!(violations(build, value, &[1, 2, 3]), [property]);
    check(Some(CrdtValue::Latest(1)), Property::NoResurrection);
    check(Some(CrdtValue::Latest(4)), Property::ErrorsAccurate);
    check(Some(CrdtValue::Latest(77)), Property::NoPhantom);
    check(None, Property::NoLostWrites);
}

/// Clearing a map also clears each field in it.
#[test]
fn map_fields_are_checked_by_their_kinds() {
    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.change_at("in/tags", 1, add(&["x"]), None, 1);
        builder.change_at("in/tags", 1, add(&["y"]), None, 2);
        builder.change_at("in", 1, CrdtAction::Clear, Some(context_of(&[1])), 3);
    };
    let end = |names: &[&str]| violations_at("in/tags", build, Some(elements(names)), &[1, 2, 3]);
    assert_eq!(end(&["y"]), []);
    assert_eq!(end(&["x", "y"]), [Property::NoResurrection]);
    assert_eq!(violations_at("in/tags", build, None, &[1, 2, 3]), [Property::NoLostWrites]);

    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.change_at("name", 1, CrdtAction::Put, Some(context_of(&[])), 1);
        builder.change_at("name", 1, CrdtAction::Put, Some(context_of(&[])), 2);
        builder.change_at("name", 1, CrdtAction::Put, Some(context_of(&[1])), 3);
    };
    let end = |values: &[Op]| {
        violations_at("name", build, Some(CrdtValue::Values(values.into())), &[1, 2, 3])
    };
    assert_eq!(end(&[2, 3]), []);
    assert_eq!(end(&[3]), [Property::NoLostWrites]);
    assert_eq!(end(&[1, 2, 3]), [Property::NoResurrection]);
    assert_eq!(end(&[2, 3, 8]), [Property::NoPhantom]);
}

/// These guarantees apply only to clients that use a session.
#[test]
fn session_reads_must_cover_earlier_reads_and_own_updates() {
    let check = |session: u32, counters: [&[u64]; 2], expected: &[Property]| {
        let build = |builder: &mut CrdtHistoryBuilder| {
            builder.change_at("", 1, add(&["x"]), None, 1);
            builder.read(session, Some(elements(&["x"])), counters[0]);
            builder.change_at("", session, add(&["y"]), None, 2);
            builder.read(session, Some(elements(&["x", "y"])), counters[1]);
        };
        assert_eq!(violations(build, Some(elements(&["x", "y"])), &[1, 2]), expected);
    };
    check(9, [&[1], &[1, 2]], &[]);
    check(1, [&[1], &[]], &[]);
    check(9, [&[1], &[2]], &[Property::MonotonicReads]);
    check(9, [&[1], &[1]], &[Property::ReadYourWrites]);
    let build = |builder: &mut CrdtHistoryBuilder| {
        builder.change_at("", 9, add(&["x"]), None, 1);
        builder.read(9, Some(elements(&[])), &[1]);
    };
    assert_eq!(violations(build, Some(elements(&["x"])), &[1]), [Property::ReadYourWrites]);
}

#[test]
fn diverged_crdt_replicas_violate_convergence() {
    let mut builder = CrdtHistoryBuilder::default();
    builder.change(add(&["x"]), None, 1);
    builder.add_replica(1, "", Some(elements(&["x"])), &[1]);
    builder.add_replica(2, "", Some(elements(&["x"])), &[1]);
    assert_eq!(violated(&builder.verdict()), []);
    let Some(HistoryEvent::CrdtReplica(replica)) = builder.final_state.pop() else {
        panic!("a replica state was just added")
    };
    let corruptions: [fn(&mut CrdtReplicaState); 4] = [
        |replica| replica.context.clear(),
        |replica| replica.digest = 2,
        |replica| replica.owner = false,
        |replica| replica.readable = false,
    ];
    for corrupt in corruptions {
        let mut corrupted = replica.clone();
        corrupt(&mut corrupted);
        builder.final_state.push(HistoryEvent::CrdtReplica(corrupted));
        assert_eq!(violated(&builder.verdict()), [Property::Convergence]);
        builder.final_state.pop();
    }
}

/// The format line is optional.
#[test]
fn other_history_formats_are_rejected() {
    let mut checker = atoll_check::Checker::new();
    checker.observe(&HistoryEvent::Format(7)).expect("the current format");
    for format in [1, 2, 3, 4, 5, 6, 8] {
        assert!(checker.observe(&HistoryEvent::Format(format)).is_err(), "format {format}");
    }
    let line = r#"{"begin":{"op":1,"at_us":0,"session":1,"key":"a","operation":"put","levels":{"n":3,"need":2,"owners":2,"durable":2}}}"#;
    checker.observe_file(line.as_bytes()).expect("a valid event");
}

#[test]
fn crdt_checks_take_linear_time() {
    let steps = |rounds: u64| {
        let mut builder = CrdtHistoryBuilder::default();
        for round in 0..rounds {
            let (first, name) = (3 * round + 1, format!("{}", round / 4));
            builder.change(add(&[&name]), None, first);
            builder.change(remove(&[&name]), Some(context_of(&[first])), first + 1);
            builder.change(add(&[&name]), None, first + 2);
            builder.read(9, Some(elements(&[&name])), &[first + 2]);
        }
        let verdict = builder.verdict();
        assert!(verdict.stats.steps > rounds && !violated(&verdict).contains(&Property::NoPhantom));
        verdict.stats.steps
    };
    let (once, twice) = (steps(400), steps(800));
    assert!(twice < once * 5 / 2, "{once} and {twice}");
}
