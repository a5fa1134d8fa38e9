//! Checks against an oracle that acknowledged writes are never lost and deleted values never
//! return.
//!
//! `history` generates random histories of one key: writes with fresh, old and empty contexts;
//! late, duplicated, reordered and lost messages; crashes that lose unsynced data; lost records;
//! wiped disks; and role changes. For every state and client context, the oracle (`truth`) tracks
//! the set of writes that it really contains and derives the values that must be live. The two are
//! compared after every step.
//!
//! All kinds are covered. The oracle models a key as a list of positions that hold values, presence
//! or a count.
//!
//! The same histories also run against other causality schemes (`schemes`): `crdts::MVReg`, a plain
//! version vector, and Atoll's scheme with one rule disabled. Each must fail, which shows that the
//! histories are demanding enough and that every rule is needed. To see the results, run `cargo
//! test -p atoll-antientropy oracle:: -- --nocapture`.

mod history;
mod kinds;
mod schemes;
mod truth;

use atoll_antientropy::Kind;

use history::{HistoryResult, run};
use kinds::KindScheme;
use schemes::{CausalityRule, CausalityScheme, ExactScheme, MultiValue, PlainVector};

/// The default number of histories per scheme. `ATOLL_HISTORIES` overrides it.
const HISTORIES: u64 = 20_000;

/// The number of histories in which a scheme failed, by first symptom.
#[derive(Debug, Default)]
struct FailureCounts {
    /// A live value was missing, or a counter was issued twice.
    lost: u64,
    /// A replaced value was live.
    resurrected: u64,
    /// The values were correct, but a context did not match the writes that the state contained.
    misclaimed: u64,
    /// The seed of the first failing history.
    first_seed: Option<u64>,
}

fn failure_counts<S: CausalityScheme>(scheme: &S, name: &str) -> FailureCounts {
    let mut counts = FailureCounts::default();
    let histories = from_environment("ATOLL_HISTORIES").unwrap_or(HISTORIES);
    for seed in 0..histories {
        let result = run(scheme, seed);
        match result {
            HistoryResult::Passed => {}
            HistoryResult::Lost => counts.lost += 1,
            HistoryResult::Resurrected => counts.resurrected += 1,
            HistoryResult::Misclaimed => counts.misclaimed += 1,
        }
        counts.first_seed = counts.first_seed.or((result != HistoryResult::Passed).then_some(seed));
    }
    println!("{name:<58} of {histories} histories: {counts:?}");
    counts
}

/// No value is lost or resurrected, and every context is exact.
#[test]
fn exact_contexts_lose_nothing() {
    assert_eq!(
        failure_counts(&ExactScheme::with_all_rules(), "Atoll's exact contexts").first_seed,
        None
    );
}

/// Runs one history, to debug a failing seed: `ATOLL_SEED=7`.
#[test]
fn single_history_passes() {
    let seed = from_environment("ATOLL_SEED").unwrap_or(0);
    assert_eq!(run(&ExactScheme::with_all_rules(), seed), HistoryResult::Passed);
}

fn from_environment(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect("a number"))
}

#[test]
fn registers_lose_nothing() {
    assert_eq!(failure_counts_for_kind(Kind::Register).first_seed, None);
}

/// No acknowledged addition is lost, and no removed element returns.
#[test]
fn sets_lose_nothing() {
    assert_eq!(failure_counts_for_kind(Kind::Set).first_seed, None);
}

#[test]
fn flags_lose_nothing() {
    assert_eq!(failure_counts_for_kind(Kind::Flag).first_seed, None);
}

/// Covers increments with and without sessions, and resets.
#[test]
fn counters_lose_nothing_and_count_nothing_twice() {
    assert_eq!(failure_counts_for_kind(Kind::Counter).first_seed, None);
}

/// Covers fields of several kinds in nested maps, changed and removed together.
#[test]
fn maps_lose_nothing() {
    assert_eq!(failure_counts_for_kind(Kind::Map).first_seed, None);
}

/// The rules that protect contexts also protect counter chains. Without the role rule, these short
/// histories rarely miscount, but the context is already wrong.
#[test]
fn counters_need_the_same_rules() {
    for (rule, name) in [
        (CausalityRule::NoteNotRecord, "counters, extending from what the record contains"),
        (CausalityRule::UncleanStarts, "counters, trusting notes from before an unclean start"),
        (CausalityRule::RoleChanges, "counters, trusting notes from another role"),
        (
            CausalityRule::ReservationFirst,
            "counters, dots issued before their reservation is synced",
        ),
    ] {
        let result = failure_counts(&KindScheme::without(Kind::Counter, rule), name);
        let miscounted = result.lost + result.resurrected;
        assert!(miscounted > 0 || rule == CausalityRule::RoleChanges, "{name}");
        assert!(miscounted + result.misclaimed > 0, "{name}");
    }
}

/// Runs one history of any kind: `ATOLL_SEED=7 ATOLL_KIND=set`.
#[test]
fn single_history_of_a_kind_passes() {
    let seed = from_environment("ATOLL_SEED").unwrap_or(0);
    let kind = std::env::var("ATOLL_KIND").map_or(Kind::Set, |name| name.parse().expect("a kind"));
    assert_eq!(run(&KindScheme::with_all_rules(kind), seed), HistoryResult::Passed);
}

fn failure_counts_for_kind(kind: Kind) -> FailureCounts {
    failure_counts(&KindScheme::with_all_rules(kind), kind.as_str())
}

/// `crdts::MVReg` tags each value with a full version vector, so the second of two concurrent
/// writes through one server appears to overwrite the first.
#[test]
fn mvreg_loses_writes() {
    assert!(
        failure_counts(&MultiValue, "crdts::MVReg, clock = client's clock + server's counter").lost
            > 0
    );
}

/// A dotted version vector set is correct only if no node loses data.
#[test]
fn a_plain_version_vector_loses_writes() {
    assert!(failure_counts(&PlainVector, "plain version vector (DVVSet)").lost > 0);
}

/// The record may have lost a local event that other replicas still hold.
#[test]
fn extending_from_the_record_loses_writes() {
    assert!(
        failure_counts_without(
            CausalityRule::NoteNotRecord,
            "extending from what the record contains"
        )
        .lost
            > 0
    );
}

/// A crash rolls back the note, but not the events that other replicas have received.
#[test]
fn trusting_notes_from_before_a_crash_loses_writes() {
    assert!(
        failure_counts_without(
            CausalityRule::UncleanStarts,
            "trusting notes from before an unclean start"
        )
        .lost
            > 0
    );
}

/// In another role, the node issued events that this note does not reflect.
#[test]
fn trusting_notes_from_another_role_loses_writes() {
    assert!(
        failure_counts_without(CausalityRule::RoleChanges, "trusting notes from another role").lost
            > 0
    );
}

/// If a put returns the context of the whole record, the client's next write removes values that it
/// never saw.
#[test]
fn replies_that_cover_the_record_lose_writes() {
    assert!(
        failure_counts_without(
            CausalityRule::ReplyCoversOwn,
            "replies to puts that cover the whole record"
        )
        .lost
            > 0
    );
}

/// An unsynced reservation issues counters twice after a crash.
#[test]
fn unsynced_counter_reservations_lose_writes() {
    assert!(
        failure_counts_without(
            CausalityRule::ReservationFirst,
            "counters issued before their reservation is synced"
        )
        .lost
            > 0
    );
}

/// If a tombstone is dropped while a message is in flight, the deleted value returns.
#[test]
fn dropping_tombstones_resurrects_values() {
    assert!(
        failure_counts_without(CausalityRule::TombstonesStay, "dropping tombstones").resurrected
            > 0
    );
}

/// A delete without its own event loses no value, but a session cannot check whether it was
/// applied.
#[test]
fn deletes_without_an_event_make_contexts_inexact() {
    assert!(
        failure_counts_without(CausalityRule::DeletesAreEvents, "deletes without events")
            .misclaimed
            > 0
    );
}

fn failure_counts_without(rule: CausalityRule, name: &str) -> FailureCounts {
    failure_counts(&ExactScheme::without(rule), name)
}
