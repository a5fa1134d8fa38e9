//! Applies replacement plans to real states, including plans that are interrupted and repeated.

use atoll_antientropy::{
    Actor, CausalContext, ClusterSecret, CrdtState, DotEvent, HybridTimestamp, WriteStamp,
};
use atoll_wire::limits::OPERATION_TAIL_BYTES_MAX;

use super::*;
use crate::export::{ExportLine, ExportParser};

fn entry(kind: Kind, value: &str) -> ExportEntry {
    let mut parser = ExportParser::default();
    let header = format!(r#"{{"schema":"atoll.export/v1","bucket":"b","kind":"{kind}"}}"#);
    parser.parse(header.as_bytes()).expect("valid header");
    match parser.parse(format!(r#"{{"key":"k","{kind}":{value}}}"#).as_bytes()) {
        Ok(Some(ExportLine::Entry(entry))) => entry,
        other => panic!("{value}: {other:?}"),
    }
}

/// The state of one key on one replica.
#[derive(Clone)]
struct KeyReplica {
    state: CrdtState,
    node: u32,
    counter: u64,
}

impl KeyReplica {
    fn new(kind: Kind) -> KeyReplica {
        KeyReplica { state: CrdtState::unknown(kind), node: 1, counter: 0 }
    }

    fn apply(&mut self, operation: &Operation, observed: Option<&CausalContext>, id: u128) {
        let encoded = Bytes::from(operation.encode());
        assert!(encoded.len() <= OPERATION_TAIL_BYTES_MAX && Operation::decode(&encoded).is_ok());
        self.counter += 1;
        let event = DotEvent::single(Actor::new(self.node, 0), self.counter);
        let stamp = WriteStamp { event, at: HybridTimestamp::default(), wall_ms: 0, operation: id };
        let delta = self.state.change(operation, observed, &stamp).expect("a valid operation");
        self.state.join(delta);
    }

    /// Replaces the value as a client does, but stops after `steps_max` writes. Returns the number
    /// of writes.
    fn replace(&mut self, target: &ExportEntry, steps_max: usize) -> usize {
        let mut written = 0;
        for _ in 0..2 {
            let observed = Some(self.state.context().clone()).filter(|known| !known.is_empty());
            let token = observed.as_ref().map(|observed| {
                ContextToken::seal(&ClusterSecret([0; 32]), &[0; 16], &[0; 16], b"k", observed)
            });
            let plan = ReplacementPlan::new(&self.state.read(0), None, token.as_ref(), target);
            let plan = plan.expect("a valid target");
            for (step, operation) in plan.steps.iter().enumerate().take(steps_max - written) {
                self.apply(operation, observed.as_ref(), content_id(step, &operation.encode()));
                written += 1;
            }
            if plan.is_complete {
                break;
            }
        }
        written
    }

    fn export(&self) -> Option<ExportEntry> {
        ExportEntry::from_state("k".into(), &self.state, 0)
    }
}

const VALUES: &[(Kind, &[&str])] = &[
    (
        Kind::Register,
        &[r#"[{"value":"a"}]"#, r#"[{"value":"a"},{"value":"a"},{"value":"b","expires_ms":9}]"#],
    ),
    (Kind::Lww, &[r#""a""#, r#""a","expires_ms":9"#, r#""b""#]),
    (Kind::Counter, &["5", "0", r#""9223372036854775807""#, r#""-9223372036854775808""#]),
    (Kind::Set, &[r#"["a","b"]"#, r#"["","b","c"]"#, r#"["b"]"#]),
    (Kind::Flag, &["true"]),
    (Kind::Max, &["-1", "7"]),
    (
        Kind::Map,
        &[
            r#"[{"key":"r","register":[{"value":"a"},{"value":"b"}]},{"key":"r","counter":3}]"#,
            r#"[{"key":"m","map":[{"key":"c","counter":0},{"key":"s","set":["a","b"]}]},
                {"key":"l","lww":"v","expires_ms":9},{"key":"r","counter":4}]"#,
            r#"[{"key":"r","register":[{"value":"a"},{"value":"c"}]}]"#,
            r#"[{"key":"m","map":[{"key":"f","flag":true},{"key":"s","set":["b","c"]}]}]"#,
        ],
    ),
];

/// Calls `check` with each value as the target, and a key that is new or has any of the values.
fn for_all_pairs(check: impl Fn(KeyReplica, &ExportEntry)) {
    for (kind, values) in VALUES {
        for target in values.iter().map(|value| entry(*kind, value)) {
            check(KeyReplica::new(*kind), &target);
            for before in *values {
                let mut replica = KeyReplica::new(*kind);
                replica.replace(&entry(*kind, before), usize::MAX);
                check(replica, &target);
            }
        }
    }
}

#[test]
fn interrupted_replacement_is_completed_by_repeating_it() {
    for_all_pairs(|replica, target| {
        for steps in 0..4 {
            let mut replica = replica.clone();
            replica.replace(target, steps);
            replica.replace(target, usize::MAX);
            assert_eq!(replica.export().as_ref(), Some(target));
            let is_zero = target.value == ExportValue::Counter(0);
            assert_eq!(replica.replace(target, usize::MAX), usize::from(is_zero), "{target:?}");
        }
    });
}

/// The first write reaches one replica and is not acknowledged. The second attempt uses another.
#[test]
fn write_that_the_next_attempt_does_not_see_counts_once() {
    for_all_pairs(|mut first, target| {
        let mut second = KeyReplica { node: 2, ..first.clone() };
        first.replace(target, 1);
        second.replace(target, usize::MAX);
        second.state.join(first.state);
        assert_eq!(second.export().as_ref(), Some(target));
    });
}

#[test]
fn deleted_key_is_restored_by_the_same_entry() {
    for_all_pairs(|mut replica, target| {
        replica.replace(target, usize::MAX);
        replica.apply(&Operation::Clear, None, 0);
        assert_eq!(replica.export(), None);
        replica.replace(target, usize::MAX);
        assert_eq!(replica.export().as_ref(), Some(target));
    });
}

#[test]
fn map_that_exceeds_one_operation_is_written_in_several() {
    let elements: Vec<String> = (0..1000).map(|index| format!(r#""{index}""#)).collect();
    let sets = (0..11).map(|name| format!(r#"{{"key":"{name}","set":[{}]}}"#, elements.join(",")));
    let large = (0..2).map(|name| format!(r#"{{"key":"{name}","lww":"{}"}}"#, "v".repeat(600_000)));
    let target =
        entry(Kind::Map, &format!("[{}]", sets.chain(large).collect::<Vec<_>>().join(",")));
    let mut replica = KeyReplica::new(Kind::Map);
    replica.replace(&target, usize::MAX);
    assert!(replica.export() == Some(target));
}
