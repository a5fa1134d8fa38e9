//! Adapts every kind of value to the oracle: the possible actions, their operations, and the value
//! at each position.

use atoll_antientropy::{
    CausalContext, CrdtState, Dot, FieldChange, HybridTimestamp, Increment, Kind, MapField,
    Operation, ReadValue, WriteStamp,
};
use bytes::Bytes;

use crate::oracle::schemes::{
    CausalityRule, CausalityScheme, CoordinatorInputs, DeltaCoverage, ExactScheme, SchemeWrite,
};
use crate::oracle::truth::{PositionAction, PositionType, WriteActions};

/// The scheme for states of one kind.
pub struct KindScheme {
    kind: Kind,
    rules: ExactScheme,
}

impl KindScheme {
    pub fn with_all_rules(kind: Kind) -> KindScheme {
        KindScheme { kind, rules: ExactScheme::with_all_rules() }
    }

    pub fn without(kind: Kind, rule: CausalityRule) -> KindScheme {
        KindScheme { kind, rules: ExactScheme::without(rule) }
    }

    fn state(&self, state: &Option<CrdtState>) -> CrdtState {
        state.clone().unwrap_or_else(|| CrdtState::unknown(self.kind))
    }
}

/// The positions of a map: fields, set elements, and fields of a nested map.
const NAME: usize = 0;
const TEA: usize = 1;
const MILK: usize = 2;
const HITS: usize = 3;
const VISITS: usize = 4;
const DEEP_ON: usize = 5;
const DEEP_HITS: usize = 6;

impl CausalityScheme for KindScheme {
    type State = Option<CrdtState>;
    type Context = CausalContext;
    const ACTION_COUNT: u64 = 24;

    /// Without a context, a put into a top-level register removes nothing. For other kinds, the
    /// coordinator supplies its own context.
    fn context_is_optional(&self) -> bool {
        self.kind != Kind::Register
    }

    fn positions(&self) -> Vec<PositionType> {
        use PositionType::{Count, Presence, Values};
        match self.kind {
            Kind::Register => vec![Values],
            Kind::Set => vec![Presence, Presence, Presence],
            Kind::Flag => vec![Presence],
            Kind::Counter => vec![Count],
            Kind::Map => vec![Values, Presence, Presence, Count, Count, Presence, Count],
            Kind::Lww | Kind::Max | Kind::Strong => {
                unreachable!("these kinds do not depend on contexts")
            }
        }
    }

    fn actions(&self, which: u64) -> WriteActions {
        use PositionAction::{Add, Once, Put, Remove, Session};
        let everywhere = |action: fn(PositionType) -> PositionAction| {
            self.positions().into_iter().map(action).enumerate().collect::<WriteActions>()
        };
        match (self.kind, which) {
            (Kind::Register, 0..18) => vec![(0, Put)],
            (Kind::Register, _) => vec![(0, Remove)],
            (Kind::Set, 0..4) => vec![(0, Add)],
            (Kind::Set, 4..8) => vec![(0, Add), (1, Add)],
            (Kind::Set, 8..11) => everywhere(|_| Add),
            (Kind::Set, 11..17) => vec![(0, Remove)],
            (Kind::Set, 17..20) => vec![(1, Remove)],
            (Kind::Set, 20..23) => vec![(1, Remove), (2, Remove)],
            (Kind::Flag, 0..13) => vec![(0, Add)],
            (Kind::Counter, 0..18) => vec![(0, Once)],
            (Kind::Counter, 18..23) => vec![(0, Session(0))],
            (Kind::Map, 0..2) => vec![(NAME, Put)],
            (Kind::Map, 2..4) => vec![(TEA, Add), (HITS, Once)],
            (Kind::Map, 4..6) => vec![(TEA, Add), (MILK, Add), (NAME, Put), (DEEP_ON, Add)],
            (Kind::Map, 6..8) => vec![(TEA, Remove), (DEEP_HITS, Once)],
            (Kind::Map, 8..10) => vec![(DEEP_ON, Add), (VISITS, Session(0)), (MILK, Add)],
            (Kind::Map, 10..12) => vec![(HITS, Once)],
            (Kind::Map, 12..14) => vec![(DEEP_HITS, Once), (NAME, Put)],
            (Kind::Map, 14..16) => vec![(HITS, Remove), (TEA, Remove)],
            (Kind::Map, 16..18) => vec![(NAME, Remove), (VISITS, Session(0))],
            (Kind::Map, 18..20) => vec![(TEA, Remove), (MILK, Remove)], // the whole field
            // the whole map inside
            (Kind::Map, 20..22) => vec![(DEEP_ON, Remove), (DEEP_HITS, Remove)],
            _ => everywhere(|_| Remove),
        }
    }

    fn write(
        &self,
        coordinator: CoordinatorInputs<Option<CrdtState>>,
        observed: Option<&CausalContext>,
        actions: &WriteActions,
        number: usize,
        client: usize,
    ) -> Option<SchemeWrite<Option<CrdtState>, CausalContext>> {
        let record = self.state(coordinator.record);
        let (event, note) = self.rules.event(&coordinator, record.context());
        if observed.is_some_and(|observed| observed.contains(&event.dot())) {
            return None; // a counter was detectably reused
        }
        let stamp = WriteStamp {
            event,
            at: HybridTimestamp::new(number as u64, 0),
            wall_ms: 1,
            operation: 0,
        };
        let delta =
            record.change(&self.operation(actions, number, client), observed, &stamp).ok()?;
        let mut reply = observed.cloned().unwrap_or_default();
        reply.add(&event);
        let delta_coverage = match self.kind {
            Kind::Register => DeltaCoverage::Observed,
            _ => DeltaCoverage::Event,
        };
        Some(SchemeWrite {
            delta: Some(delta),
            delta_coverage,
            note: Some(note),
            reply,
            reply_shows_record: false,
        })
    }

    fn join(&self, state: &mut Option<CrdtState>, other: Option<CrdtState>) {
        match (&mut *state, other) {
            (Some(state), Some(other)) => state.join(other),
            (None, other) => *state = other,
            (Some(_), None) => {}
        }
    }

    fn context(state: &Option<CrdtState>) -> CausalContext {
        state.as_ref().map_or_else(CausalContext::new, |state| state.context().clone())
    }

    fn join_context(context: &mut CausalContext, other: &CausalContext) {
        context.join(other);
    }

    fn visible(&self, state: &Option<CrdtState>) -> Vec<u64> {
        let value = self.state(state).read(0);
        let mut visible = vec![0; self.positions().len()];
        collect_visible(&value, "", &mut visible);
        visible
    }

    fn contains_dot(state: &Option<CrdtState>, dot: &Dot) -> bool {
        state.as_ref().is_some_and(|state| state.context().contains(dot))
    }

    fn reservation_after_crash(&self, end: u64, end_at_last_sync: u64) -> u64 {
        self.rules.reservation(end, end_at_last_sync)
    }
}

/// The set elements that represent positions.
const ELEMENTS: [&str; 3] = ["tea", "milk", "rice"];

fn collect_visible(value: &ReadValue, path: &str, visible: &mut [u64]) {
    let in_map = !path.is_empty();
    match value {
        ReadValue::Register(siblings) => {
            visible[NAME] = siblings.iter().fold(0, |all, sibling| all | 1 << sibling.value[0]);
        }
        ReadValue::Set(elements) => {
            for element in elements {
                let index = ELEMENTS.iter().position(|name| name.as_bytes() == element);
                let index = index.expect("a known element");
                visible[if in_map { TEA + index } else { index }] = 1;
            }
        }
        ReadValue::Flag(is_on) => visible[if in_map { DEEP_ON } else { 0 }] = (*is_on).into(),
        ReadValue::Counter(value) => {
            let position = match path {
                "" => 0,
                "hits" => HITS,
                "visits" => VISITS,
                "deep hits" => DEEP_HITS,
                other => panic!("unknown field {other}"),
            };
            // An out-of-range value matches no set of writes, so the comparison will fail.
            visible[position] = u64::try_from(*value).unwrap_or(u64::MAX);
        }
        ReadValue::Map(fields) => {
            for (field, value) in fields {
                let name = std::str::from_utf8(&field.name).expect("a known field");
                let path = if in_map { format!("{path} {name}") } else { name.to_owned() };
                collect_visible(value, &path, visible);
            }
        }
        ReadValue::Lww(_) | ReadValue::Max(_) | ReadValue::Strong { .. } => {
            unreachable!("not modeled by the oracle")
        }
    }
}

impl KindScheme {
    /// Returns the operation that performs these actions.
    fn operation(&self, actions: &WriteActions, number: usize, client: usize) -> Operation {
        let removes_all = actions.len() == self.positions().len()
            && actions.iter().all(|(_, action)| *action == PositionAction::Remove);
        match self.kind {
            _ if removes_all => Operation::Clear,
            Kind::Set => {
                elements(actions.iter().map(|(position, action)| (ELEMENTS[*position], *action)))
            }
            Kind::Map => Operation::Update(fields(actions, number, client)),
            _ => single(actions[0].1, number, client),
        }
    }
}

/// Returns an add or remove operation for these elements.
fn elements(all: impl Iterator<Item = (&'static str, PositionAction)>) -> Operation {
    let (names, actions): (Vec<Bytes>, Vec<PositionAction>) =
        all.map(|(name, action)| (Bytes::from_static(name.as_bytes()), action)).unzip();
    if actions[0] == PositionAction::Remove {
        Operation::Remove(names)
    } else {
        Operation::Add(names)
    }
}

fn single(action: PositionAction, number: usize, client: usize) -> Operation {
    match action {
        PositionAction::Put => {
            Operation::Put { value: vec![number as u8].into(), expires_ms: None }
        }
        PositionAction::Add => Operation::Enable,
        PositionAction::Remove => Operation::Clear,
        PositionAction::Once => Operation::Increment(Increment::Once(1 << number)),
        // The total grows with each change, so it can serve as the sequence number.
        PositionAction::Session(total) => Operation::Increment(Increment::Session {
            session: client as u128,
            sequence: total,
            total: total as i64,
        }),
    }
}

fn fields(actions: &WriteActions, number: usize, client: usize) -> Vec<(MapField, FieldChange)> {
    let field =
        |name: &'static str, kind| MapField { name: Bytes::from_static(name.as_bytes()), kind };
    let act_at =
        |position| actions.iter().find(|(at, _)| *at == position).map(|(_, action)| *action);
    let change = |position, field| {
        act_at(position).map(|action| match action {
            PositionAction::Remove => (field, FieldChange::Remove),
            action => (field, FieldChange::Change(single(action, number, client))),
        })
    };
    let mut all: Vec<_> = [
        change(NAME, field("name", Kind::Register)),
        change(HITS, field("hits", Kind::Counter)),
        change(VISITS, field("visits", Kind::Counter)),
    ]
    .into_iter()
    .flatten()
    .collect();
    let tags = [TEA, MILK]
        .into_iter()
        .filter_map(|position| Some((ELEMENTS[position - TEA], act_at(position)?)));
    match tags.clone().collect::<Vec<_>>()[..] {
        [] => {}
        [(_, PositionAction::Remove), (_, PositionAction::Remove)] => {
            all.push((field("tags", Kind::Set), FieldChange::Remove))
        }
        _ => all.push((field("tags", Kind::Set), FieldChange::Change(elements(tags)))),
    }
    let deep: Vec<_> =
        [change(DEEP_ON, field("on", Kind::Flag)), change(DEEP_HITS, field("hits", Kind::Counter))]
            .into_iter()
            .flatten()
            .collect();
    match deep[..] {
        [] => {}
        [(_, FieldChange::Remove), (_, FieldChange::Remove)] => {
            all.push((field("deep", Kind::Map), FieldChange::Remove));
        }
        _ => all.push((field("deep", Kind::Map), FieldChange::Change(Operation::Update(deep)))),
    }
    all
}
