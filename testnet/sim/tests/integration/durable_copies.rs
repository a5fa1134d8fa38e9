//! Tests of `testnet/sim/src/durable_copies.rs`.

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent};
use atoll_node::{
    HintLimits,
    storage::{Keyspace, RowWrite, Store as _, memory::MemoryStore, record::StoredRecord, rows},
};
use atoll_ring::NodeId;
use atoll_sim::{
    cluster::SimCluster,
    durable_copies::{DurableState, has_only_copy_unsynced, is_fault_safe},
};
use atoll_transport::rng::SeededRng;
use bytes::Bytes;

/// The only disk with a write, even as a hint, must not be wiped, but either of two may be. A
/// superseded write need not be retained.
#[test]
fn wiping_the_last_copy_of_a_write_is_not_allowed() {
    let cluster = SimCluster::new(3, HintLimits::default(), &mut SeededRng::from_seed(1));
    let row = cluster.row("a");
    let actor = Actor { node: 1, incarnation: 0 };
    let first = CrdtState::put(&CausalContext::new(), DotEvent::single(actor, 1), "1".into());
    let second = CrdtState::put(first.context(), DotEvent::single(actor, 2), "2".into());
    let store_state = |node: u32, space: Keyspace, row: &Bytes, state: &CrdtState| {
        let value = StoredRecord::encode(row, None, &state.encode());
        let write = RowWrite { space, row: row.clone(), value: Some(value) };
        let store = &cluster.machine(NodeId(node)).store;
        store.apply(&[write]).and_then(|()| store.sync()).expect("in-memory store cannot fail");
    };
    let may_be_wiped = |node| is_fault_safe(&cluster, &[(NodeId(node), MemoryStore::new())]);
    assert!(may_be_wiped(1));
    store_state(1, Keyspace::Data, &row, &first);
    assert!(!may_be_wiped(1) && may_be_wiped(2));
    store_state(2, Keyspace::Hints, &rows::hint(NodeId(3), &row), &first);
    assert!(may_be_wiped(1) && may_be_wiped(2));
    assert!(!is_fault_safe(
        &cluster,
        &[(NodeId(1), MemoryStore::new()), (NodeId(2), MemoryStore::new())]
    ));
    store_state(3, Keyspace::Data, &row, &second);
    assert!(may_be_wiped(1) && may_be_wiped(2) && !may_be_wiped(3));
}

/// Regression test: a hint moved from one disk to another between their two copies.
#[test]
fn hint_delivered_between_two_disk_copies_is_in_neither() {
    let cluster = SimCluster::new(3, HintLimits::default(), &mut SeededRng::from_seed(1));
    let row = cluster.row("a");
    let state = CrdtState::put(
        &CausalContext::new(),
        DotEvent::single(Actor { node: 1, incarnation: 0 }, 1),
        "1".into(),
    );
    let (hint, owner) = (rows::hint(NodeId(3), &row), NodeId(3));
    let write = |node: NodeId, space: Keyspace, row: &Bytes, state: Option<&CrdtState>| {
        let store = &cluster.machine(node).store;
        let value = state.map(|state| StoredRecord::encode(row, None, &state.encode()));
        let write = RowWrite { space, row: row.clone(), value };
        store.apply(&[write]).and_then(|()| store.sync()).expect("in-memory store cannot fail");
    };
    let copy = |node| (node, cluster.machine(node).store.copy());
    write(NodeId(1), Keyspace::Hints, &hint, Some(&state));
    let durable_state = DurableState::from_cluster(&cluster, &[]);
    let before = [copy(owner), copy(NodeId(1))];
    write(owner, Keyspace::Data, &row, Some(&state));
    write(NodeId(1), Keyspace::Hints, &hint, None);
    assert!(DurableState::from_cluster(&cluster, &before).covers(&durable_state));
    let [early, _] = before;
    assert!(
        !DurableState::from_cluster(&cluster, &[early, copy(NodeId(1))]).covers(&durable_state)
    );
}

/// Regression test: a record was corrupted while the only copy of a write waited for its sync.
#[test]
fn write_that_awaits_its_first_sync_must_not_be_corrupted() {
    let cluster = SimCluster::new(3, HintLimits::default(), &mut SeededRng::from_seed(1));
    let row = cluster.row("a");
    let event = DotEvent::single(Actor { node: 1, incarnation: 0 }, 1);
    let state = CrdtState::put(&CausalContext::new(), event, "1".into());
    let value = Some(StoredRecord::encode(&row, None, &state.encode()));
    let write = [RowWrite { space: Keyspace::Data, row: row.clone(), value }];
    let [first, second] = [1, 2].map(|node| &cluster.machine(NodeId(node)).store);
    let is_only_copy = || has_only_copy_unsynced(&cluster, NodeId(1), &row);
    assert!(!is_only_copy());

    first.apply(&write).and_then(|()| second.apply(&write)).expect("in-memory store cannot fail");
    assert!(is_only_copy());
    second.sync().expect("in-memory store cannot fail");
    assert!(!is_only_copy());
}
