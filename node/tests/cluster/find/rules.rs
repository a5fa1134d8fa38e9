//! The rules by which a query misses no acknowledged write and shows no outdated row.
//!
//! The simulator's integration tests rerun these tests, each with a deliberate bug. They require
//! that the assertion with the matching message fails.

use std::time::Duration;

use atoll_antientropy::Kind;
use atoll_node::{
    storage::{Keyspace, Store as _},
    testing::faulty_store::MoveStep,
};
use atoll_paxos::TransactionPhase;
use atoll_ring::{MembershipCommand, NodeId, RebalancePlan, TopologyChange};
use atoll_wire::{
    BucketChange, ErrorCode, KeyAddress, RegistryChange, Request,
    bucket::{BuildState, PropertyUpdate},
    find::FindRequest,
};
use bytes::Bytes;
use tokio::time::sleep;

use super::fixture::{Fixture, INDEX, N1, N2, N3, RANKS, query, ranking, start};
use crate::{
    bucket::{put, update},
    cluster::r,
    feed::consumer::GC_TIME,
};

/// A query shows no row that has stopped matching.
#[tokio::test(start_paused = true)]
pub async fn stale_owner_does_not_bring_back_a_row_that_has_stopped_matching() {
    let test = ranking().await;
    let writes = async {
        test.put("ann", "4").await;
        test.delete("bob").await;
    };
    test.without(N3, writes).await;
    assert_eq!(test.find_all(N3, 1).await.unwrap(), RANKS, "n3 has missed the writes");
    let below_four = FindRequest { to: Some("4".into()), ..query(r(3).quorum()) };
    assert_eq!(test.find(N3, below_four).await.unwrap(), "cy=3", "outdated row");
    assert_eq!(test.find_all(N3, 3).await.unwrap(), "cy=3 ann=4", "misplaced row");
}

/// A query finds every acknowledged write.
///
/// The entries are so long that a reply ends after about 500. That of n3 begins beyond the end of
/// the others.
#[tokio::test(start_paused = true)]
pub async fn reply_that_ends_early_hides_no_row() {
    let test = start(3, 3, Kind::Lww).await;
    test.add_index("").await;
    let keys = Vec::from_iter((0..1200).map(|number| format!("{number:01000}")));
    let put_all = async |keys: &[String]| {
        for key in keys {
            test.put(key, &"v".repeat(1024)).await;
        }
    };
    test.without(N3, put_all(&keys[..600])).await;
    put_all(&keys[600..]).await;
    let request = FindRequest { limit: 1000, keys_only: true, ..query(r(3).quorum()) };
    let found = test.find(N3, request).await.unwrap();
    assert!(found == keys.join(" "), "missed row: {} were found", found.split(' ').count());
}

/// A query finds every acknowledged write.
///
/// Each partition of n3 moves to the node that does not own it yet, so n1 and n4 are among the old
/// or the new owners of every partition. Only n2 and n3 have the row.
#[tokio::test(start_paused = true)]
pub async fn moving_partition_needs_a_quorum_of_its_old_owners() {
    let (mut test, n4) = (start(4, 3, Kind::Lww).await, NodeId(4));
    test.add_index("").await;
    let mut keys = (0..).map(|number| format!("k{number}"));
    let key = keys.find(|key| !test.owners(key).contains(&N1)).expect("the keys are endless");
    test.without(n4, test.put(&key, "v")).await;
    for node in test.cluster.up() {
        test.cluster.faults(node).hold([MoveStep::Copy]);
    }
    let plan = RebalancePlan::new(&test.cluster.view, &TopologyChange::Leave { node: N3 }).unwrap();
    test.change_ring(plan.command()).await;
    test.change_ring(MembershipCommand::Begin { partitions: plan.order.clone() }).await;
    let entries = |node| test.cluster.store(node).rows(Keyspace::SecondaryIndex);
    assert_eq!([N1, N2, N3, n4].map(entries), [0, 1, 1, 0]);
    for slow in [N2, N3] {
        test.cluster.network.set_delay(slow, N1, Duration::from_millis(50));
    }
    assert_eq!(test.find_all(N1, 2).await.unwrap(), format!("{key}=v"), "missed row");
}

/// A query finds every acknowledged write.
///
/// The commit does not name `b`, which therefore keeps its intent as if its notification were late.
#[tokio::test(start_paused = true)]
pub async fn value_in_an_intent_is_found_once_its_transaction_has_committed() {
    let test = start(3, 3, Kind::Strong).await;
    test.add_index("").await;
    test.put("b", "old").await;
    let operation = test.client().next_operation();
    let anchor = KeyAddress { bucket: test.bucket, key: "a".into() }.encode();
    test.transaction_step(operation, "b", TransactionPhase::Prepare { anchor }).await;
    test.transaction_step(operation, "a", TransactionPhase::Commit { others: Vec::new() }).await;
    let all = FindRequest { index: INDEX.into(), limit: 100, ..FindRequest::default() };
    let new = FindRequest { equal: vec!["v".into()], ..all.clone() };
    assert_eq!(test.find(N1, new).await.unwrap(), "a=v b=v", "missed row");
    assert_eq!(test.find(N1, all).await.unwrap(), "a=v b=v");
}

/// A query finds every acknowledged write.
///
/// Each write is acknowledged, but n2 and n3 have one each. An index of both fields would list
/// neither owner's record under the values of their join.
#[tokio::test(start_paused = true)]
pub async fn map_is_found_although_no_responding_owner_has_all_its_fields() {
    let mut test = start(3, 3, Kind::Map).await;
    test.add_index("city").await;
    let set = |field, value| update(&[(field, Kind::Lww, put(value))]);
    test.write("ann", &set("city", "Bern"), None).await;
    test.write("ann", &set("age", "30"), None).await;
    test.without(N2, test.write("ann", &set("city", "Oslo"), None)).await;
    test.without(N3, test.write("ann", &set("age", "40"), None)).await;
    let in_oslo = FindRequest { equal: vec!["Oslo".into()], ..query(r(2).quorum()) };
    let with_n1 = FindRequest { quorum: r(3).quorum(), ..in_oslo.clone() };
    assert_eq!(test.find(N2, with_n1).await.unwrap(), "ann", "n1 has both writes");
    test.cluster.crash(N1);
    assert_eq!(test.find(N2, in_oslo).await.unwrap(), "ann", "missed row");
}

/// An incomplete index never counts.
#[tokio::test(start_paused = true)]
pub async fn member_whose_full_disk_pauses_the_build_does_not_count() {
    let test = start(3, 3, Kind::Lww).await;
    test.put_ranks().await;
    test.fill_disks(&[N2, N3]).await;
    test.alter_index(INDEX, Some("")).await.unwrap();
    test.cluster.settle().await;
    assert_eq!(test.find_all(N2, 1).await.unwrap(), RANKS, "missed row");
    assert_eq!(test.find_all(N2, 2).await, Err(ErrorCode::IndexBuilding));
    assert_eq!(test.builds(N2).await[0].state, BuildState::DiskFull);
    assert_eq!(test.rows(Keyspace::SecondaryIndex), 3);
    test.fill_disks(&[]).await;
    test.finish_builds().await;
    assert_eq!(test.find_all(N2, 3).await.unwrap(), RANKS);
}

/// An incomplete index never counts.
#[tokio::test(start_paused = true)]
pub async fn index_that_is_dropped_and_added_is_built_again() {
    let test = ranking().await;
    test.alter_index(INDEX, None).await.unwrap();
    assert_eq!(test.find_all(N1, 2).await, Err(ErrorCode::UnknownIndex));
    test.put("ann", "4").await;
    test.put("dee", "0").await;
    test.add_index("").await;
    assert_eq!(test.find_all(N1, 3).await.unwrap(), "dee=0 bob=2 cy=3 ann=4", "missed row");
    assert_eq!(test.rows(Keyspace::SecondaryIndex), 3 * 4);
}

/// Corruption hides no row.
///
/// The record is corrupt before the build, so n2 cannot index it, and n3 has missed its write.
#[tokio::test(start_paused = true)]
pub async fn owner_of_a_quarantined_record_does_not_count() {
    let mut test = start(3, 3, Kind::Lww).await;
    test.without(N3, test.put("ann", "1")).await;
    test.fill_disks(&[N2]).await;
    test.alter_index(INDEX, Some("")).await.unwrap();
    test.cluster.crash(N1);
    assert!(test.cluster.store(N2).damage(Keyspace::Data, &test.row("ann")));
    test.fill_disks(&[]).await;
    test.finish_builds().await;
    assert_eq!(test.cluster.status(N2).await.unverified_keys, 1);
    assert_eq!(test.find_all(N3, 2).await, Err(ErrorCode::ReadQuorumNotMet), "missed row");
    test.cluster.boot(N1).await;
    test.cluster.settle().await;
    test.finish_builds().await;
    assert_eq!(test.find_all(N3, 2).await.unwrap(), "ann=1");
}

/// Corruption hides no row.
#[tokio::test(start_paused = true)]
pub async fn member_with_a_corrupt_index_does_not_count_until_it_has_built_it_again() {
    let mut test = Fixture::start().await;
    test.add_index("").await;
    test.put_ranks().await;
    test.fill_disks(&[N2]).await;
    test.cluster.store(N2).lose_rows(Keyspace::SecondaryIndex, b"", None, None);
    assert_eq!(test.find_all(N2, 1).await.unwrap(), RANKS, "this scan finds the corruption");
    let assert_not_counted = async |test: &Fixture| {
        assert_eq!(test.find_all(N2, 1).await.unwrap(), RANKS, "missed row");
        assert_eq!(test.find_all(N2, 3).await, Err(ErrorCode::IndexBuilding));
    };
    assert_not_counted(&test).await;
    test.cluster.crash(N2);
    test.cluster.boot(N2).await;
    assert_not_counted(&test).await;
    sleep(GC_TIME).await;
    assert_eq!(test.builds(N2).await[0].state, BuildState::DiskFull);
    assert_not_counted(&test).await;
    test.fill_disks(&[]).await;
    test.finish_builds().await;
    assert_eq!(test.find_all(N2, 3).await.unwrap(), RANKS);
    assert_eq!(test.cluster.store(N2).rows(Keyspace::SecondaryIndex), 3);
}

#[tokio::test(start_paused = true)]
async fn field_of_a_nested_map_is_indexed() {
    let test = start(3, 3, Kind::Map).await;
    test.add_index("address/place/city").await;
    let in_address =
        |kind, value| update(&[("address", Kind::Map, update(&[("place", kind, value)]))]);
    let city = update(&[("city", Kind::Lww, put("Oslo"))]);
    test.write("ann", &in_address(Kind::Map, city), None).await;
    test.write("bob", &in_address(Kind::Lww, put(r#"{"city": "Bern"}"#)), None).await;
    test.write("cy", &in_address(Kind::Lww, put("Kiel")), None).await;
    assert_eq!(test.find_all(N1, 2).await.unwrap(), "bob ann");
}

#[tokio::test(start_paused = true)]
async fn concurrent_alterations_through_different_nodes_all_take_effect() {
    let test = start(3, 3, Kind::Lww).await;
    test.put_ranks().await;
    let add = async |node: NodeId| {
        let indexes = [(node.to_string(), Some(String::new()))].into();
        let update = PropertyUpdate { indexes, ..PropertyUpdate::default() };
        let change = RegistryChange::Alter(test.bucket, update);
        let change = BucketChange { change, requested_ms: 0, registry: Bytes::new() };
        test.client().call(node, Request::BucketChange(change), 5000).await.unwrap();
    };
    tokio::join!(add(N1), add(N2), add(N3));
    test.finish_builds().await;
    for node in [N1, N2, N3] {
        let request = FindRequest { index: node.to_string(), ..query(r(2).quorum()) };
        assert_eq!(test.find(N1, request).await.as_deref(), Ok(RANKS), "the index of {node}");
    }
}
