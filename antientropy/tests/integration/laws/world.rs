//! A small step-by-step model of the replicas of one key. Its events cover only valid intervals,
//! like those of a real coordinator.

use atoll_antientropy::{
    Actor, CausalContext, CausalPart, CrdtState, DotEvent, ExpiryRule, FieldChange,
    HybridTimestamp, Increment, Kind, MapField, Operation, WriteStamp,
};
use bytes::Bytes;

#[derive(Clone, Debug)]
pub enum LawStep {
    /// A client writes through replica `at`, with the context of replica `context_from` or without
    /// one. If `extends` is true, the event covers the interval since the actor's last event.
    Change { at: usize, context_from: Option<usize>, extends: bool, operation: Operation },
    /// `to` joins the full state of `from`.
    Repair { from: usize, to: usize },
    /// `to` joins an earlier delta.
    Deliver { delta: usize, to: usize },
    /// Sets the rule for the deadlines of the following changes, relative to their time.
    UseRule(ExpiryRule),
    /// A replica loses its record but not its counters.
    LoseRecord { at: usize },
}

#[derive(Clone)]
pub struct LawModel {
    pub records: Vec<CrdtState>,
    pub deltas: Vec<CrdtState>,
    /// The last counter that each replica issued for this key. `issued` covers all keys.
    last: Vec<u64>,
    issued: Vec<u64>,
    clock: u64,
    rule: ExpiryRule,
}

impl LawModel {
    pub fn new(kind: Kind, replicas: usize) -> LawModel {
        LawModel {
            records: vec![CrdtState::unknown(kind); replicas],
            deltas: Vec::new(),
            last: vec![0; replicas],
            issued: vec![0; replicas],
            clock: 1,
            rule: ExpiryRule::Keep,
        }
    }

    /// Applies a step and returns the new states.
    pub fn apply(&mut self, step: &LawStep) -> Vec<CrdtState> {
        match *step {
            LawStep::Change { at, context_from, extends, ref operation } => {
                self.clock += 1;
                self.issued[at] += 1 + self.clock % 3; // other keys take counters too
                let mut event = DotEvent::single(Actor::new(at as u32, 0), self.issued[at]);
                if extends {
                    event.after = self.last[at];
                }
                let context_from =
                    context_from.map(|context_from| self.records[context_from].context().clone());
                let stamp = WriteStamp {
                    event,
                    // pairs of writes share a timestamp
                    at: HybridTimestamp::new(self.clock / 2, 0),
                    wall_ms: self.clock,
                    operation: 0,
                };
                check_part_changes(&self.records[at], operation, context_from.as_ref(), &stamp);
                let rule = match self.rule {
                    ExpiryRule::Keep => ExpiryRule::Keep,
                    ExpiryRule::Set(ttl) => ExpiryRule::Set(ttl.map(|ttl| self.clock + ttl)),
                    ExpiryRule::Extend(ttl) => ExpiryRule::Extend(self.clock + ttl),
                    ExpiryRule::Initial(ttl) => ExpiryRule::Initial(self.clock + ttl),
                };
                let record = &self.records[at];
                let delta = match record.expire(self.clock, &event).filter(|_| !extends) {
                    Some(removal) => Ok(removal),
                    None => {
                        record.change_with_expiry(operation, context_from.as_ref(), &stamp, rule)
                    }
                };
                match delta {
                    Ok(delta) => {
                        self.last[at] = self.issued[at];
                        self.records[at].join(delta.clone());
                        assert!(self.records[at].covers(&delta));
                        self.deltas.push(delta.clone());
                        vec![delta, self.records[at].clone()]
                    }
                    Err(error) => panic!("{operation:?} is valid: {error}"),
                }
            }
            LawStep::Repair { from, to } => {
                let state = self.records[from].clone();
                self.records[to].join(state);
                vec![self.records[to].clone()]
            }
            LawStep::Deliver { delta, to } if !self.deltas.is_empty() => {
                let delta = self.deltas[delta % self.deltas.len()].clone();
                self.records[to].join(delta);
                vec![self.records[to].clone()]
            }
            LawStep::Deliver { .. } => Vec::new(),
            LawStep::UseRule(rule) => {
                self.rule = rule;
                Vec::new()
            }
            LawStep::LoseRecord { at } => {
                self.records[at] = CrdtState::unknown(self.records[at].kind());
                Vec::new()
            }
        }
    }

    pub fn states(&self) -> impl Iterator<Item = &CrdtState> {
        self.records.iter().chain(&self.deltas)
    }
}

pub fn joined(a: &CrdtState, b: &CrdtState) -> CrdtState {
    let mut both = a.clone();
    both.join(b.clone());
    both
}

/// Checks all laws that apply to two states of one history.
pub fn check_pair(a: &CrdtState, b: &CrdtState) {
    let ab = joined(a, b);
    let ba = joined(b, a);
    assert_eq!(ab, ba, "commutative: {a:?} {b:?}");
    assert_eq!(ab.encode(), ba.encode(), "canonical: {a:?} {b:?}");
    assert_eq!(joined(&ab, b), ab, "idempotent: {a:?} {b:?}");
    assert!(ab.covers(a) && ab.covers(b), "monotone: {a:?} {b:?}");
    assert!(ab.context().covers(a.context()), "the context is monotone");
    assert_eq!(a.covers(b), ab == *a, "covers is join-changes-nothing: {a:?} {b:?}");
    assert_eq!(b.covers(a), ab == *b, "covers is join-changes-nothing: {b:?} {a:?}");
    assert_eq!(a == b, a.encode() == b.encode(), "canonical: {a:?} {b:?}");
    assert_eq!(a == b, a.digest() == b.digest(), "digests distinguish states: {a:?} {b:?}");
    if let Some(part) = a.causal_part().and_then(|part| part.for_join(b)) {
        assert_eq!(part.covers(b), a.covers(b), "the causal part covers the same: {a:?} {b:?}");
        assert!(part.covers(b) || joined(&part, b) == ab, "the causal part suffices: {a:?} {b:?}");
    }
    for state in [a, &ab] {
        assert_eq!(&CrdtState::decode(&state.encode().into()).unwrap(), state);
        assert_eq!(state.digest_with(&state.encode()), state.digest(), "one digest: {state:?}");
        assert!(joined(&CrdtState::unknown(state.kind()), state) == *state);
        assert!(!state.is_unknown() || *state == CrdtState::unknown(state.kind()));
    }
}

/// Checks that a usable causal part yields the same delta and result as the full state.
fn check_part_changes(
    full: &CrdtState,
    operation: &Operation,
    observed: Option<&CausalContext>,
    stamp: &WriteStamp,
) {
    let Some(part) = full.causal_part() else { return };
    let mut encoded = Vec::new();
    part.encode_into(&mut encoded);
    assert_eq!(CausalPart::decode(&encoded).as_ref(), Ok(&part));
    let Some(mut partial) = part.for_change(operation, observed, stamp.operation) else { return };
    let (change, expected) =
        (partial.change(operation, observed, stamp), full.change(operation, observed, stamp));
    assert_eq!(change, expected, "{full:?} {operation:?}");
    if let Ok(delta) = change {
        partial.join(delta.clone());
        assert_eq!(partial, joined(full, &delta), "{full:?} {operation:?}");
    }
}

pub fn check_associative(a: &CrdtState, b: &CrdtState, c: &CrdtState) {
    assert_eq!(
        joined(&joined(a, b), c),
        joined(a, &joined(b, c)),
        "associative: {a:?} {b:?} {c:?}"
    );
}

fn field(name: &'static str, kind: Kind) -> MapField {
    MapField { name: Bytes::from_static(name.as_bytes()), kind }
}

fn put(value: &'static str) -> Operation {
    Operation::Put { value: Bytes::from_static(value.as_bytes()), expires_ms: None }
}

/// Returns sample operations for a kind. Those for maps change several fields and nested maps.
pub fn operations(kind: Kind) -> Vec<Operation> {
    let elements = |names: &[&'static str]| {
        names.iter().map(|name| Bytes::from_static(name.as_bytes())).collect::<Vec<_>>()
    };
    let session =
        |sequence, total| Operation::Increment(Increment::Session { session: 7, sequence, total });
    match kind {
        Kind::Register => vec![put("tea"), Operation::Clear],
        Kind::Lww => vec![put("tea"), Operation::Clear],
        Kind::Counter => vec![
            Operation::Increment(Increment::Once(5)),
            Operation::Clear,
            session(1, 10),
            session(2, -3),
        ],
        Kind::Set => vec![
            Operation::Add(elements(&["tea", "milk"])),
            Operation::Remove(elements(&["tea"])),
            Operation::Add(elements(&["tea"])),
            Operation::Clear,
        ],
        Kind::Flag => vec![Operation::Enable, Operation::Disable],
        Kind::Strong => panic!("strong keys change only through consensus"),
        Kind::Max => vec![Operation::Raise(3), Operation::Raise(-3), Operation::Clear],
        Kind::Map => {
            let change =
                |name, kind, operation| (field(name, kind), FieldChange::Change(operation));
            let remove = |name, kind| (field(name, kind), FieldChange::Remove);
            let once = Operation::Increment(Increment::Once(5));
            let all = vec![
                change("f", Kind::Set, Operation::Add(elements(&["tea", "milk"]))),
                change("f", Kind::Register, put("Ann")),
                change("f", Kind::Counter, once.clone()),
                change(
                    "deep",
                    Kind::Map,
                    Operation::Update(vec![
                        change("f", Kind::Flag, Operation::Enable),
                        change("g", Kind::Lww, put("old")),
                    ]),
                ),
            ];
            vec![
                Operation::Update(all),
                Operation::Update(vec![
                    change("f", Kind::Set, Operation::Remove(elements(&["tea"]))),
                    remove("f", Kind::Register),
                ]),
                Operation::Update(vec![
                    remove("f", Kind::Counter),
                    change("f", Kind::Register, put("Bob")),
                    change(
                        "deep",
                        Kind::Map,
                        Operation::Update(vec![
                            remove("f", Kind::Flag),
                            change("h", Kind::Counter, once),
                        ]),
                    ),
                ]),
                Operation::Update(vec![remove("deep", Kind::Map)]),
                Operation::Clear,
            ]
        }
    }
}
