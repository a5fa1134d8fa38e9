//! Tests of the join laws for every kind: the join is commutative, associative and idempotent,
//! equal states have equal bytes, and a state covers another exactly if joining it changes nothing.
//!
//! The laws are checked on reachable states: in *all* short histories of two replicas (see
//! `world`), and in random long histories of three.

mod world;

use atoll_antientropy::{
    Actor, CrdtState, DotEvent, ExpiryRule, HybridTimestamp, Kind, Operation, WriteStamp,
};
use proptest::prelude::*;

use world::{LawModel, LawStep, check_associative, check_pair, joined, operations};

// --- All short histories -------------------------------------------------------------------------

/// Explores all histories of `depth` more steps, and checks each new state against all others in
/// its history.
fn explore(model: &LawModel, steps: &[LawStep], depth: usize) -> u64 {
    if depth == 0 {
        // Without data loss, the join of all deltas equals the join of all replicas.
        let kind = model.records[0].kind();
        let all = |states: &[CrdtState]| {
            states.iter().fold(CrdtState::unknown(kind), |a, b| joined(&a, b))
        };
        assert_eq!(all(&model.deltas), all(&model.records), "{:?}", model.deltas);
        return 1;
    }
    let mut histories = 0;
    for step in steps {
        let mut next = model.clone();
        let new = next.apply(step);
        for a in &new {
            for b in next.states() {
                check_pair(a, b);
                for c in next.states() {
                    check_associative(a, b, c);
                }
            }
        }
        histories += explore(&next, steps, depth - 1);
    }
    histories
}

fn check_all_short_histories(kind: Kind, steps_left: usize) {
    let mut steps = vec![LawStep::Repair { from: 0, to: 1 }, LawStep::Deliver { delta: 0, to: 0 }];
    for operation in operations(kind) {
        for at in 0..2 {
            // Where contexts matter, write both with and without one.
            let context_from: &[Option<usize>] = match kind {
                Kind::Counter | Kind::Lww | Kind::Max => &[None],
                Kind::Register | Kind::Set | Kind::Flag | Kind::Map => &[None, Some(at)],
                Kind::Strong => panic!("strong keys change only through consensus"),
            };
            for &context_from in context_from {
                let operation = operation.clone();
                steps.push(LawStep::Change { at, context_from, extends: at == 0, operation });
            }
        }
    }
    let histories = explore(&LawModel::new(kind, 2), &steps, steps_left);
    assert_eq!(histories, (steps.len() as u64).pow(steps_left as u32));
}

#[test]
fn join_laws_hold_in_all_short_register_histories() {
    check_all_short_histories(Kind::Register, 4);
}

#[test]
fn join_laws_hold_in_all_short_lww_histories() {
    check_all_short_histories(Kind::Lww, 4);
}

#[test]
fn join_laws_hold_in_all_short_counter_histories() {
    check_all_short_histories(Kind::Counter, 4);
}

#[test]
fn join_laws_hold_in_all_short_set_histories() {
    check_all_short_histories(Kind::Set, 3);
}

#[test]
fn join_laws_hold_in_all_short_flag_histories() {
    check_all_short_histories(Kind::Flag, 4);
}

#[test]
fn join_laws_hold_in_all_short_max_histories() {
    check_all_short_histories(Kind::Max, 4);
}

#[test]
fn join_laws_hold_in_all_short_map_histories() {
    check_all_short_histories(Kind::Map, 3);
}

// --- Random long histories -----------------------------------------------------------------------

fn steps(kind: Kind) -> impl Strategy<Value = Vec<LawStep>> {
    let operation = prop::sample::select(operations(kind));
    let change = (0..3usize, prop::option::of(0..3usize), any::<bool>(), operation).prop_map(
        |(at, context_from, extends, operation)| LawStep::Change {
            at,
            context_from,
            extends,
            operation,
        },
    );
    let repair = (0..3usize, 0..3usize).prop_map(|(from, to)| LawStep::Repair { from, to });
    let deliver = (0..99usize, 0..3usize).prop_map(|(delta, to)| LawStep::Deliver { delta, to });
    let lose_record = (0..3usize).prop_map(|at| LawStep::LoseRecord { at });
    let rule = prop_oneof![
        Just(ExpiryRule::Keep),
        prop::option::of(1..5u64).prop_map(ExpiryRule::Set),
        (1..5u64).prop_map(ExpiryRule::Extend),
        (1..5u64).prop_map(ExpiryRule::Initial),
    ];
    let rule = rule.prop_map(LawStep::UseRule);
    prop::collection::vec(
        prop_oneof![5 => change, 1 => rule, 2 => repair, 4 => deliver, 1 => lose_record],
        1..30,
    )
}

fn any_kind() -> impl Strategy<Value = (Kind, Vec<LawStep>)> {
    prop::sample::select(Kind::MERGEABLE.to_vec())
        .prop_flat_map(|kind| steps(kind).prop_map(move |steps| (kind, steps)))
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 6000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn join_laws_hold_in_random_histories(
        (kind, steps) in any_kind(),
        three in prop::collection::vec(any::<[prop::sample::Index; 3]>(), 20),
    ) {
        let mut model = LawModel::new(kind, 3);
        let mut states: Vec<CrdtState> = steps.iter().flat_map(|step| model.apply(step)).collect();
        states.push(CrdtState::unknown(kind));
        for [a, b, c] in three {
            let [a, b, c] = [a, b, c].map(|index| index.get(&states));
            check_pair(a, b);
            check_associative(a, b, c);
        }
    }
}

// --- Individual cases ---

#[test]
fn cvrdt_merge_equals_join() {
    use crdts::CvRDT;
    for kind in Kind::MERGEABLE {
        let mut model = LawModel::new(kind, 2);
        for at in 0..2 {
            let operation = operations(kind).remove(0);
            model.apply(&LawStep::Change { at, context_from: None, extends: false, operation });
        }
        let [a, b] = &model.records[..] else { unreachable!() };
        assert!(a.validate_merge(b).is_ok());
        let mut merged = a.clone();
        merged.merge(b.clone());
        assert_eq!(merged, joined(a, b));
    }
}

#[test]
#[should_panic(expected = "a flag was joined into a set")]
fn joining_different_kinds_panics() {
    joined(&CrdtState::unknown(Kind::Set), &CrdtState::unknown(Kind::Flag));
}

/// A reused counter must not silently drop a value.
#[test]
#[should_panic(expected = "n1.0.3 was issued twice")]
fn reused_counter_panics() {
    let event = DotEvent::single(Actor::new(1, 0), 3);
    let stamp = WriteStamp { event, at: HybridTimestamp::new(1, 0), wall_ms: 1, operation: 0 };
    let put = Operation::Put { value: "tea".into(), expires_ms: None };
    let _ = CrdtState::unknown(Kind::Register).change(&put, Some(&event.context()), &stamp);
}
