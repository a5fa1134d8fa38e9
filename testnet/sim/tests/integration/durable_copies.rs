//! Tests of `testnet/sim/src/durable_copies.rs`.

use atoll_antientropy::{Actor, Context, Event, State};
use atoll_node::{
    HintLimits,
    storage::{Space, Store as _, Write, memory::MemoryStore, record::Record, rows},
};
use atoll_ring::NodeId;
use atoll_sim::{
    cluster::Cluster,
    durable_copies::{Whole, allows},
};
use atoll_transport::rng::SeededRng;
use bytes::Bytes;

/// The last disk that holds an event may not lose it, be it a hint; one of two may. An event that another one has
/// replaced need not be kept beside it.
#[test]
fn the_last_holder_is_spared() {
    let cluster = Cluster::new(3, HintLimits::default(), &mut SeededRng::of_seed(1));
    let row = cluster.row("a");
    let actor = Actor { node: 1, incarnation: 0 };
    let first = State::put(&Context::new(), Event::alone(actor, 1), "1".into());
    let second = State::put(first.context(), Event::alone(actor, 2), "2".into());
    let keep = |node: u32, space: Space, row: &Bytes, state: &State| {
        let value = Record::encode(row, None, &state.encode());
        let write = Write { space, row: row.clone(), value: Some(value) };
        let store = &cluster.machine(NodeId(node)).store;
        store.apply(&[write]).and_then(|()| store.sync()).expect("memory");
    };
    let may_be_wiped = |node| allows(&cluster, &[(NodeId(node), MemoryStore::new())]);
    assert!(may_be_wiped(1));
    keep(1, Space::Data, &row, &first);
    assert!(!may_be_wiped(1) && may_be_wiped(2));
    keep(2, Space::Hints, &rows::hint(NodeId(3), &row), &first);
    assert!(may_be_wiped(1) && may_be_wiped(2));
    assert!(!allows(&cluster, &[(NodeId(1), MemoryStore::new()), (NodeId(2), MemoryStore::new())]));
    keep(3, Space::Data, &row, &second);
    assert!(may_be_wiped(1) && may_be_wiped(2) && !may_be_wiped(3));
}

/// Seed 20500: disks were copied one after the other, and between two copies a hint went from one to the other.
#[test]
fn a_hint_handed_over_between_two_copies_is_in_neither() {
    let cluster = Cluster::new(3, HintLimits::default(), &mut SeededRng::of_seed(1));
    let row = cluster.row("a");
    let state =
        State::put(&Context::new(), Event::alone(Actor { node: 1, incarnation: 0 }, 1), "1".into());
    let (hint, owner) = (rows::hint(NodeId(3), &row), NodeId(3));
    let write = |node: NodeId, space: Space, row: &Bytes, state: Option<&State>| {
        let store = &cluster.machine(node).store;
        let value = state.map(|state| Record::encode(row, None, &state.encode()));
        let write = Write { space, row: row.clone(), value };
        store.apply(&[write]).and_then(|()| store.sync()).expect("memory");
    };
    let copy = |node| (node, cluster.machine(node).store.copy());
    write(NodeId(1), Space::Hints, &hint, Some(&state));
    let held = Whole::of(&cluster, &[]);
    let before = [copy(owner), copy(NodeId(1))];
    write(owner, Space::Data, &row, Some(&state));
    write(NodeId(1), Space::Hints, &hint, None);
    assert!(Whole::of(&cluster, &before).covers(&held));
    let [early, _] = before;
    assert!(!Whole::of(&cluster, &[early, copy(NodeId(1))]).covers(&held));
}
