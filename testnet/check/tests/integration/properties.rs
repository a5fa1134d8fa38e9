//! Tests each property on a minimal valid history and on variants with one event changed.

use atoll_check::{
    Checker, FailureEffect, HistoryEvent, HistoryLineError, InvalidHistory, Levels, Property,
    RegisterOperation, RegisterReply,
};

use crate::{
    builder::{HistoryBuilder, ONE, QUORUM, SLOPPY, dot, replica},
    verdict, violated,
};

#[track_caller]
fn check(history: &HistoryBuilder, expected: &[Property]) {
    let verdict = verdict(&history.events);
    assert_eq!(violated(&verdict), expected, "{:#?}", verdict.violations);
}

/// A put must survive unless a write that observed it took effect. A superseding write that only
/// may have applied is not enough.
#[test]
fn acknowledged_put_must_survive_or_be_superseded() {
    let mut intact = HistoryBuilder::default();
    intact.put(1, None, 1);
    check(intact.converge_on(&[(1, dot(1))], 1), &[]);

    let mut lost = HistoryBuilder::default();
    lost.put(1, None, 1);
    check(lost.converge_on(&[], 1), &[Property::NoLostWrites]);

    let mut replaced = HistoryBuilder::default();
    replaced.put(1, None, 1);
    replaced.get(1, &[(1, dot(1))]);
    let second = replaced.put(1, Some(2), 2);
    replaced.put(1, Some(second), 3);
    check(replaced.converge_on(&[(4, dot(3))], 3), &[]);

    // In a lost chain only the last write is reported, because it superseded the others.
    let mut chain = HistoryBuilder::default();
    let first = chain.put(1, None, 1);
    chain.put(1, Some(first), 2);
    let verdict = verdict(&chain.converge_on(&[], 2).events);
    assert_eq!(verdict.violations.len(), 1);
    assert_eq!(verdict.violations[0].operations, [2]);

    for (is_present, expected) in [(true, &[][..]), (false, &[Property::NoLostWrites])] {
        let mut uncertain = HistoryBuilder::default();
        let first = uncertain.put(1, None, 1);
        uncertain.put_fails(1, Some(first), FailureEffect::Unknown);
        let values = if is_present { vec![(2, dot(2))] } else { vec![] };
        check(uncertain.converge_on(&values, 2), expected);
    }

    let mut superseded_by_delete = HistoryBuilder::default();
    let first = superseded_by_delete.put(1, None, 1);
    superseded_by_delete.begin(1, RegisterOperation::Delete, Some(first)); // never answered
    check(superseded_by_delete.converge_on(&[], 2), &[]);

    let mut not_superseded = HistoryBuilder::default();
    let first = not_superseded.put(1, None, 1);
    not_superseded.put_fails(1, Some(first), FailureEffect::NotApplied);
    check(not_superseded.converge_on(&[], 1), &[Property::NoLostWrites]);

    let mut fsynced_somewhere = HistoryBuilder::default();
    fsynced_somewhere.put_fails(1, None, FailureEffect::Applied(1));
    check(fsynced_somewhere.converge_on(&[], 0), &[Property::NoLostWrites]);
}

/// An exempt write also does not certainly supersede anything.
#[test]
fn exempt_write_may_be_lost() {
    let mut exempt = HistoryBuilder::default();
    exempt.put(1, None, 1);
    exempt.events.push(HistoryEvent::Exempt { op: 1, reason: "all three lost power".into() });
    check(exempt.converge_on(&[], 0), &[]);

    let mut on_one_disk = HistoryBuilder::default();
    on_one_disk.put_fails(1, None, FailureEffect::Applied(1));
    on_one_disk.events.push(HistoryEvent::Exempt { op: 1, reason: "that disk is gone".into() });
    check(on_one_disk.converge_on(&[], 0), &[]);

    let mut replaced = HistoryBuilder::default();
    let first = replaced.put(1, None, 1);
    replaced.put(1, Some(first), 2);
    replaced.events.push(HistoryEvent::Exempt { op: 2, reason: "all three lost power".into() });
    check(replaced.converge_on(&[(1, dot(1))], 1), &[]);
}

#[test]
fn dot_of_a_delete_must_be_retained() {
    let history = |up_to| {
        let mut history = HistoryBuilder::default();
        let read = history.get(1, &[]);
        history.delete(1, Some(read), 1);
        history.converge_on(&[], up_to);
        history
    };
    check(&history(1), &[]);
    check(&history(0), &[Property::DotsRetained]);
}

#[test]
fn unwritten_values_are_reported_as_phantoms() {
    let mut valid = HistoryBuilder::default();
    let put = valid.begin(1, RegisterOperation::Put, None);
    valid.get(2, &[(put, dot(1))]); // seen before it is acknowledged
    check(&valid, &[]);

    let mut unwritten = HistoryBuilder::default();
    unwritten.get(1, &[(7, dot(1))]);
    check(&unwritten, &[Property::NoPhantom]);

    let mut too_early = HistoryBuilder::default();
    too_early.get(1, &[(2, dot(1))]);
    too_early.put(1, None, 1);
    check(&too_early, &[Property::NoPhantom]);

    let mut on_disk = HistoryBuilder::default();
    check(on_disk.converge_on(&[(7, dot(1))], 1), &[Property::NoPhantom]);
}

/// Supersession is transitive.
#[test]
fn superseded_value_must_not_be_in_final_state() {
    let history = |alive: &[_]| {
        let mut history = HistoryBuilder::default();
        let first = history.put(1, None, 1);
        let second = history.put(1, Some(first), 2);
        history.get(2, &[(second, dot(2))]);
        let third = history.put_fails(2, Some(3), FailureEffect::Unknown);
        history.get(2, &[(third, dot(3))]);
        history.delete(3, Some(5), 4);
        history.converge_on(alive, 4);
        history
    };
    check(&history(&[]), &[]);
    check(&history(&[(1, dot(1))]), &[Property::NoResurrection]);
    check(&history(&[(4, dot(3))]), &[Property::NoResurrection]);
}

/// A superseded value must not be returned by an overlapping read, or as a sibling of its
/// successor.
#[test]
fn superseded_value_must_not_be_read() {
    let history = |levels: Levels, values: &[_]| {
        let mut history = HistoryBuilder::default();
        let first = history.put(1, None, 1);
        history.put(1, Some(first), 2);
        history.set_levels(levels).get(2, values);
        history
    };
    check(&history(QUORUM, &[(2, dot(2))]), &[]);
    check(&history(ONE, &[(1, dot(1))]), &[]); // a stale read is allowed at R=1
    let both = [Property::NoResurrection, Property::ReadsSeeWrites];
    check(&history(QUORUM, &[(1, dot(1))]), &both);
    check(&history(ONE, &[(1, dot(1)), (2, dot(2))]), &[Property::NoResurrection]);
}

/// Only a write with an unknown outcome may have been executed twice.
#[test]
fn dots_must_be_unique_per_write() {
    let mut valid = HistoryBuilder::default();
    valid.put(1, None, 1);
    valid.put_fails(1, None, FailureEffect::Unknown);
    valid.get(1, &[(1, dot(1)), (2, dot(2)), (2, dot(3))]);
    check(&valid, &[]);

    let mut twice = HistoryBuilder::default();
    twice.put(1, None, 1);
    twice.put(1, None, 1);
    check(&twice, &[Property::DotsUnique]);

    let mut two_events = HistoryBuilder::default();
    two_events.put(1, None, 1);
    two_events.get(1, &[(1, dot(2))]);
    check(&two_events, &[Property::DotsUnique]);

    let mut reused_delete_dot = HistoryBuilder::default();
    let read = reused_delete_dot.get(1, &[]);
    reused_delete_dot.delete(1, Some(read), 1);
    reused_delete_dot.put_fails(1, None, FailureEffect::Unknown);
    reused_delete_dot.get(1, &[(3, dot(1))]);
    check(&reused_delete_dot, &[Property::DotsUnique]);
}

/// It does not matter whether the value is read before or after the error.
#[test]
fn write_reported_as_not_applied_must_not_be_observed() {
    let history = |effect| {
        let mut history = HistoryBuilder::default();
        history.put_fails(1, None, effect);
        history.set_levels(ONE).get(1, &[(1, dot(1))]);
        history
    };
    check(&history(FailureEffect::Unknown), &[]);
    check(&history(FailureEffect::NotApplied), &[Property::ErrorsAccurate]);

    let mut before = HistoryBuilder::default();
    let put = before.begin(1, RegisterOperation::Put, None);
    before.set_levels(ONE).get(2, &[(put, dot(1))]);
    before.end(
        put,
        RegisterReply::Failed { effect: FailureEffect::NotApplied, code: "refused".into() },
    );
    check(&before, &[Property::ErrorsAccurate]);

    let mut on_disk = HistoryBuilder::default();
    on_disk.put_fails(1, None, FailureEffect::NotApplied);
    check(on_disk.converge_on(&[(1, dot(1))], 1), &[Property::ErrorsAccurate]);
}

/// This applies only if neither quorum counted fallbacks or unsynced replicas.
#[test]
fn quorum_read_must_see_earlier_quorum_write() {
    let history = |write: Levels, read: Levels| {
        let mut history = HistoryBuilder::default();
        history.set_levels(write).put(1, None, 1);
        history.set_levels(read).get(2, &[]);
        history
    };
    check(&history(QUORUM, QUORUM), &[Property::ReadsSeeWrites]);
    check(&history(ONE, QUORUM), &[]);
    check(&history(QUORUM, SLOPPY), &[]);
    check(&history(SLOPPY, QUORUM), &[]);
    check(&history(Levels { durable: 1, ..QUORUM }, QUORUM), &[]);
    let single_owner = Levels { n: 1, ..ONE };
    check(&history(single_owner, single_owner), &[Property::ReadsSeeWrites]);
    check(&history(single_owner, QUORUM), &[]); // the read's two owners may be others

    let mut read_started_first = HistoryBuilder::default();
    let read = read_started_first.begin(2, RegisterOperation::Get, None);
    read_started_first.put(1, None, 1);
    read_started_first.end(read, RegisterReply::Found { values: vec![], context: true });
    check(&read_started_first, &[]);
}

/// A concurrent write may have superseded the required value, unless it was not applied.
#[test]
fn reads_see_writes_unless_replaced() {
    for (effect, expected) in [
        (FailureEffect::Unknown, &[][..]),
        (FailureEffect::Applied(1), &[]),
        (FailureEffect::NotApplied, &[Property::ReadsSeeWrites]),
    ] {
        let mut history = HistoryBuilder::default();
        let first = history.put(1, None, 1);
        let read = history.begin(2, RegisterOperation::Get, None);
        let second = history.begin(1, RegisterOperation::Put, Some(first));
        history.end(read, RegisterReply::Found { values: vec![], context: true });
        history.end(second, RegisterReply::Failed { effect, code: "quorum lost".into() });
        check(&history, expected);
    }
}

#[test]
fn reads_see_what_blocking_reads_saw() {
    for (blocking, expected) in [(false, &[][..]), (true, &[Property::ReadsSeeWrites])] {
        let mut history = HistoryBuilder::default();
        history.put_fails(1, None, FailureEffect::Unknown);
        history.set_levels(Levels { blocking, ..QUORUM }).get(2, &[(1, dot(1))]);
        history.set_levels(QUORUM).get(3, &[]);
        check(&history, expected);
    }
}

#[test]
fn receipt_error_from_recorder_is_a_violation() {
    let history = |receipt_error: Option<&str>| {
        let mut history = HistoryBuilder::default();
        let put = history.begin(1, RegisterOperation::Put, None);
        let receipt_error = receipt_error.map(str::to_owned);
        history.end(
            put,
            RegisterReply::Stored {
                dot: dot(1),
                context: true,
                maybe_resent: false,
                receipt_error,
            },
        );
        history
    };
    check(&history(None), &[]);
    check(&history(Some("lists too few replicas")), &[Property::ReceiptsAccurate]);
}

#[test]
fn diverged_replicas_orphans_and_hints_violate_convergence() {
    let history = |change: &dyn Fn(&mut Vec<HistoryEvent>)| {
        let mut history = HistoryBuilder::default();
        let first = history.put(1, None, 1);
        history.put(1, Some(first), 2);
        history.put(1, None, 3);
        history.converge_on(&[(2, dot(2)), (3, dot(3))], 3);
        history.events.push(HistoryEvent::Hints { node: 1, count: 0 });
        change(&mut history.events);
        history
    };
    let only = [Property::Convergence];
    let both = [(2, dot(2)), (3, dot(3))];
    let replace_last =
        |events: &mut Vec<HistoryEvent>, replica| *events.iter_mut().nth_back(1).unwrap() = replica;
    check(&history(&|_| {}), &[]);
    check(&history(&|events| events.push(HistoryEvent::Hints { node: 2, count: 1 })), &only);
    // One owner lacks a write or has a different context.
    check(
        &history(&|events| replace_last(events, HistoryEvent::Replica(replica(3, &both[..1], 3)))),
        &only,
    );
    check(
        &history(&|events| replace_last(events, HistoryEvent::Replica(replica(3, &both, 4)))),
        &only,
    );
    // A record is unreadable, or a non-owner has a copy.
    let mut corrupt = replica(3, &[], 0);
    corrupt.readable = false;
    check(&history(&|events| replace_last(events, HistoryEvent::Replica(corrupt.clone()))), &only);
    let mut orphan = replica(4, &both, 3);
    orphan.owner = false;
    check(&history(&|events| events.push(HistoryEvent::Replica(orphan.clone()))), &only);
    // An owner has no record.
    check(
        &history(&|events| replace_last(events, HistoryEvent::Replica(replica(3, &[], 0)))),
        &only,
    );
    // All owners hold a value whose dot is not in their context.
    let unknown = |events: &mut Vec<HistoryEvent>| {
        for event in events.iter_mut() {
            if let HistoryEvent::Replica(replica) = event {
                replica.values.push((2, (9, 1, 1)));
            }
        }
    };
    assert!(violated(&verdict(&history(&unknown).events)).contains(&Property::Convergence));
}

#[test]
fn written_key_without_any_record_violates_convergence() {
    let mut history = HistoryBuilder::default();
    let first = history.put(1, None, 1);
    history.delete(1, Some(first), 2);
    history.converged();
    check(&history, &[Property::DotsRetained, Property::Convergence]);
}

#[test]
fn lost_writes_are_not_checked_without_final_state() {
    let mut history = HistoryBuilder::default();
    history.put(1, None, 1);
    let verdict = verdict(&history.events);
    assert!(verdict.is_clean() && !verdict.has_final_state);
    assert_eq!((verdict.stats.puts, verdict.stats.acknowledged), (1, 1));
}

#[test]
fn violations_beyond_the_limit_are_counted_but_not_stored() {
    let mut history = HistoryBuilder::default();
    for counter in 1..=250 {
        history.put(1, None, counter);
    }
    let verdict = verdict(&history.converge_on(&[], 250).events);
    assert_eq!((verdict.violations.len(), verdict.omitted_violations()), (100, 150));
}

#[test]
fn inconsistent_events_are_rejected_with_a_reason() {
    let refused = |write: &dyn Fn(&mut HistoryBuilder)| {
        let mut history = HistoryBuilder::default();
        history.put(1, None, 1);
        write(&mut history);
        let mut checker = Checker::new();
        history
            .events
            .iter()
            .find_map(|event| checker.observe(event).err())
            .expect("the history is invalid")
    };
    let stored = RegisterReply::Stored {
        dot: dot(1),
        context: true,
        maybe_resent: false,
        receipt_error: None,
    };
    assert_eq!(refused(&|h| h.end(1, stored.clone())), InvalidHistory::DuplicateResponse(1));
    assert_eq!(refused(&|h| h.end(2, stored.clone())), InvalidHistory::NotStarted(2));
    let read_is_stored = |history: &mut HistoryBuilder| {
        let read = history.begin(1, RegisterOperation::Get, None);
        history.end(read, stored.clone());
    };
    assert_eq!(refused(&read_is_stored), InvalidHistory::MismatchedResponse(2));
    let context_from_failure = |history: &mut HistoryBuilder| {
        let failed = history.put_fails(1, None, FailureEffect::Unknown);
        history.put(1, Some(failed), 2);
    };
    let reason = "was a failure";
    assert_eq!(
        refused(&context_from_failure),
        InvalidHistory::NoContext { op: 3, context_from: 2, reason }
    );
    assert_eq!(refused(&|h| h.add_replica(1, &[], 0)), InvalidHistory::TooEarly("a replica state"));
    let begin_after_converged = |history: &mut HistoryBuilder| {
        history.converged();
        history.begin(1, RegisterOperation::Get, None);
    };
    assert_eq!(
        refused(&begin_after_converged),
        InvalidHistory::TooLate("the beginning of an operation")
    );
}

#[test]
fn inconsistent_event_in_file_is_reported_with_its_line() {
    let mut file = Vec::new();
    let mut history = HistoryBuilder::default();
    history.put(1, None, 1);
    history.end(7, RegisterReply::NoResponse);
    for event in &history.events {
        atoll_check::write_event(&mut file, event).expect("writing to a Vec cannot fail");
    }
    let mut checker = Checker::new();
    let error = checker.observe_file(&file[..]).unwrap_err();
    assert_eq!(error.to_string(), "line 3: operation 7 is referenced before it starts");
    assert!(checker.keys() == ["a"] && !checker.has_final_state());
}

#[test]
fn history_file_round_trips_and_parse_error_has_its_line() {
    let mut history = HistoryBuilder::default();
    history.put(1, None, 1);
    history.converge_on(&[(1, dot(1))], 1);
    let mut file = Vec::new();
    for event in &history.events {
        atoll_check::write_event(&mut file, event).expect("writing to a Vec cannot fail");
    }
    let read: Result<Vec<HistoryEvent>, HistoryLineError> =
        atoll_check::read_history(&file[..]).collect();
    assert_eq!(read.expect("the written events can be parsed"), history.events);

    file.extend(b"\n{\"begin\":7}\n");
    let error = atoll_check::read_history(&file[..]).find_map(Result::err).expect("a bad line");
    assert!(error.to_string().starts_with("line 8 is not a valid history event"), "{error}");
}
