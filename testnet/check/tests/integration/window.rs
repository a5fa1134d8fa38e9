//! Tests the output of the operations around a violation.

use atoll_check::{
    HistoryEvent, RegisterOperation, RegisterReply, ViolationContext,
    history::kinds::{
        CrdtAction, CrdtReplicaState, CrdtReply, CrdtRequest, CrdtResponse, CrdtUpdate, CrdtValue,
    },
};

use crate::{
    builder::{HistoryBuilder, QUORUM, dot},
    verdict,
};

fn window(events: &[HistoryEvent]) -> ViolationContext {
    let verdict = verdict(events);
    ViolationContext::around(verdict.first().expect("there is a violation"), events.iter().cloned())
}

/// One of fifty writes is lost. It is marked and shown with its neighbors, and the rest are
/// counted. Other keys are omitted, faults are included and the final state comes last.
#[test]
fn lost_write_is_shown_with_neighbors_faults_and_final_state() {
    let mut history = HistoryBuilder::default();
    let mut lost = 0;
    for counter in 1..=50 {
        let put = history.put(1, None, counter);
        if counter == 30 {
            lost = put;
            let (kind, description) = (Some("kill".into()), "kill n2 for 3.0 s".into());
            history.events.push(HistoryEvent::Fault { at_us: 7_000_000, kind, description });
        }
    }
    let values: Vec<_> = (1..=50).filter(|op| *op != lost).map(|op| (op, dot(op))).collect();
    history.converge_on(&values, 50);
    let mut other = HistoryBuilder { last: 1000, ..HistoryBuilder::default() };
    other.put(9, None, 1000);
    let mut events = history.events.clone();
    for mut event in other.events {
        if let HistoryEvent::Begin { key, .. } = &mut event {
            *key = "another".into();
        }
        let converged_at =
            events.iter().position(|event| matches!(event, HistoryEvent::Converged { .. }));
        events.insert(converged_at.expect("the history has a final state"), event);
    }

    let ViolationContext { summary, lines } = window(&events);
    assert!(
        summary.starts_with("key a: no acknowledged write is lost: no replica has"),
        "{summary}"
    );
    let marked: Vec<&String> = lines.iter().filter(|line| line.starts_with('>')).collect();
    assert_eq!(marked.len(), 1, "{lines:#?}");
    assert!(marked[0].contains("put 30 without context, n=3 w=2 pw=2 dw=2:"), "{}", marked[0]);
    assert!(marked[0].contains("stored as n1:1:30, after"), "{}", marked[0]);
    let at = |expected: &str| {
        let position = lines.iter().position(|line| line.contains(expected));
        position.unwrap_or_else(|| panic!("no {expected} in {lines:#?}"))
    };
    let order = ["... 23 more", "put 24 ", "put 30 ", "fault: kill n2", "put 36 ", "... 14 more"];
    assert!(order.map(at).is_sorted(), "{lines:#?}");
    assert_eq!(at("final state: n1 holds 1 (n1:1:1)"), lines.len() - 3);
    assert!(!lines.iter().any(|line| line.contains("1001")), "{lines:#?}");
}

#[test]
fn register_requests_and_responses_are_formatted() {
    let mut history = HistoryBuilder::default();
    let put = history.put(1, None, 1);
    history.get(2, &[(put, dot(1))]);
    let silent = history.begin(3, RegisterOperation::Put, Some(put));
    history.end(silent, RegisterReply::NoResponse);
    history.begin(4, RegisterOperation::Get, None);
    history.get(5, &[(77, dot(9))]); // never written
    let lines = window(&history.events).lines;
    for (line, expected) in lines.iter().zip([
        ["session 1   put 1 without context", "stored as n1:1:1"],
        ["session 2   get 2, n=3 r=2 pr=2:", "found 1 (n1:1:1)"],
        ["session 3   put 3 with context of 1", "no response"],
        ["session 4   get 4,", "never answered"],
        ["session 5   get 5,", "found 77 (n1:1:9)"],
    ]) {
        assert!(
            expected.iter().all(|expected| line.contains(expected)),
            "{expected:?} in {lines:#?}"
        );
    }
}

/// A violation in a map field is matched to its key.
#[test]
fn crdt_updates_and_final_states_are_formatted() {
    let key = "torture-map/m";
    let action = CrdtAction::Add(vec!["x".into(), "y".into()]);
    let updates = vec![CrdtUpdate { path: "tags".into(), action }];
    let (session, at_us, levels) = (1, 1_000_000, QUORUM);
    let request =
        CrdtRequest { op: 1, at_us, session, key: key.into(), updates, context: None, levels };
    let stored = CrdtReply::Stored { dot: dot(1) };
    let replica = |node| {
        let (owner, readable, digest) = (true, true, 1);
        let fields = vec![("tags".into(), CrdtValue::Elements(vec!["x".into()]))];
        let context = vec![(1, 1, 0, 1)];
        HistoryEvent::CrdtReplica(CrdtReplicaState {
            node,
            key: key.into(),
            owner,
            readable,
            digest,
            fields,
            context,
        })
    };
    let events = [
        HistoryEvent::Format(7),
        HistoryEvent::CrdtBegin(request),
        HistoryEvent::CrdtEnd(CrdtResponse { op: 1, at_us: 1_004_200, reply: stored }),
        HistoryEvent::Converged { at_us: 2_000_000 },
        replica(1),
        replica(2),
    ];
    let ViolationContext { summary, lines } = window(&events);
    assert!(
        summary.starts_with("key torture-map/m at tags: no acknowledged write is lost"),
        "{summary}"
    );
    assert_eq!(
        lines,
        [
            ">    1.000000 s  session 1   change 1: tags add x y, n=3 w=2 pw=2 dw=2:  stored as \
             n1:1:1, after 4.2 ms",
            "    final state: n1 holds tags {x}, context n1:1:1-1",
            "    final state: n2 holds tags {x}, context n1:1:1-1",
        ]
    );
}

/// Fault events cause no violations, and healing is not counted.
#[test]
fn injected_faults_are_counted_by_kind() {
    let mut history = HistoryBuilder::default();
    let fault = |kind: Option<&str>| {
        let kind = kind.map(str::to_owned);
        HistoryEvent::Fault { at_us: 1, kind, description: "n2".into() }
    };
    history.events.extend([Some("kill"), None, Some("kill"), Some("wipe")].map(fault));
    let verdict = verdict(&history.events);
    assert!(verdict.is_clean());
    let counts: Vec<_> = verdict.faults.into_iter().collect();
    assert_eq!(counts, [("kill".to_owned(), 2), ("wipe".to_owned(), 1)]);
}
