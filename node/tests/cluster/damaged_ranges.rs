//! Corruption that the store reports as key ranges. Affected keys never read as absent, and are
//! repaired from other replicas.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation, ReadValue};
use atoll_node::{
    HintLimits,
    storage::{Keyspace, RowWrite, Store, memory::MemoryStore, rows},
};
use atoll_ring::{NodeId, QuorumRequest};
use atoll_wire::{
    ErrorCode, Failure, ListRequest, RepairRun, Reply, Request, WriteRequest,
    bucket::{Layout, Properties},
    row_batch::{self, BatchRow},
    row_key,
};
use bytes::Bytes;
use tokio::time::sleep;

use crate::{
    bucket::{TestBucket, WriteParams, once},
    cluster::{DEFAULT, RequestOptions, TestClient, TestCluster, blind, r, values, w},
};

pub const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Long enough for the recovery delay of a range and then of its keys.
pub const REPAIR_TIME: Duration = Duration::from_secs(200);

/// Drops the records and digests in a range, so that the node cannot determine which keys it
/// stored.
pub fn lose_keys(
    store: &MemoryStore,
    first: &[u8],
    last: Option<&[u8]>,
    older: Option<&MemoryStore>,
) {
    store.lose_rows(Keyspace::Data, first, last, older);
    for (row, _) in store.synced(Keyspace::Digests) {
        let data_row = rows::data_of_digest(&row);
        if *first <= *data_row && last.is_none_or(|last| *data_row <= *last) {
            store.lose_rows(Keyspace::Digests, &row, Some(&row), older);
        }
    }
    if last.is_none() {
        store.lose_rows(Keyspace::Digests, first, None, older);
    }
}

/// Writes keys of one partition to all replicas, and returns them in the order of their rows.
async fn fill(cluster: &TestCluster, count: usize, options: &RequestOptions) -> Vec<String> {
    let mut keys = cluster.keys_in_same_partition("k", count);
    keys.sort_by_key(|key| cluster.row(key));
    for key in &keys {
        cluster.put(NODES[0], key, key, &blind(), options).await.expect("the owners are up");
    }
    cluster.settle().await;
    keys
}

async fn count_keys(
    client: &TestClient,
    via: NodeId,
    options: &RequestOptions,
) -> Result<usize, Failure> {
    let (mut page, mut count) = (Bytes::new(), 0);
    loop {
        let list = ListRequest {
            prefix: Bytes::new(),
            page,
            limit: 1000,
            quorum: options.quorum(),
            rows: false,
            max_staleness_ms: None,
        };
        let reply = client.call(via, Request::List(list), 2000).await?;
        let Reply::Listed(listed) = reply else {
            panic!("unexpected reply to a listing: {reply:?}")
        };
        count += listed.decode_keys().expect("keys").len();
        page = listed.page;
        if page.is_empty() {
            return Ok(count);
        }
    }
}

async fn accept_loss(cluster: &TestCluster) {
    for node in cluster.up() {
        let run = Request::RepairRun(RepairRun { partition: None, accept_loss: true });
        cluster.client().call(node, run, 1000).await.expect("the owners are up");
    }
    sleep(REPAIR_TIME).await;
}

async fn assert_nothing_quarantined(cluster: &TestCluster) {
    for node in cluster.up() {
        let status = cluster.status(node).await;
        assert_eq!((status.quarantined_ranges, status.unverified_keys), (0, 0), "{node}");
    }
}

async fn assert_readable(cluster: &TestCluster, keys: &[String], options: &RequestOptions) {
    for node in cluster.up() {
        for key in keys {
            let found = cluster.get(node, key, options).await.expect("an intact replica exists");
            assert_eq!(values(&found), std::slice::from_ref(key), "through {node}");
        }
        assert_eq!(count_keys(&cluster.client(), node, options).await, Ok(keys.len()), "{node}");
    }
}

/// A corrupt range is repaired and never reads as absent.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn damage_to_any_space_is_repaired_whether_found_running_or_at_startup() {
    let spaces = Keyspace::ALL.map(|space| vec![space]);
    for lost in spaces.into_iter().chain([vec![Keyspace::Data, Keyspace::Digests]]) {
        for restarts in [false, true] {
            let mut cluster = TestCluster::start(3).await;
            let keys = fill(&cluster, 20, &w(3)).await;
            let partition = rows::partition_of_data(&cluster.row(&keys[0])).expect("a data row");
            lost.iter()
                .for_each(|space| cluster.store(NODES[1]).lose_rows(*space, b"", None, None));
            if restarts {
                cluster.crash(NODES[1]);
                cluster.boot(NODES[1]).await;
            }
            assert_readable(&cluster, &keys, &r(1)).await;
            sleep(REPAIR_TIME).await;
            assert_nothing_quarantined(&cluster).await;
            assert_readable(&cluster, &keys, &r(3)).await;
            let [first, second, _] = NODES.map(|node| cluster.node(node).root(partition, 3));
            assert_eq!(first, second, "the trees after damage to {lost:?}");
        }
    }
}

/// Cleanup finds rows by their digests, so a lost digest hides a row until it has been recomputed.
#[tokio::test(start_paused = true)]
async fn rows_of_a_former_owner_are_cleaned_up_after_their_digests_were_lost() {
    let mut left_behind = Vec::new();
    for is_corrupt in [false, true] {
        let cluster = TestCluster::start(4).await;
        cluster.put(NODES[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
        cluster.settle().await;
        let (row, node) = (cluster.row("k"), cluster.non_owner("k"));
        let read = |node| cluster.store(node).get(Keyspace::Data, &row).expect("it is readable");
        let value = if is_corrupt { Some("corrupt".into()) } else { read(cluster.owners("k")[0]) };
        let write = RowWrite { space: Keyspace::Data, row: row.clone(), value };
        cluster.store(node).apply(&[write]).expect("the in-memory store does not fail");
        cluster.store(node).lose_rows(Keyspace::Digests, b"", None, None);
        sleep(REPAIR_TIME).await;
        left_behind.push((read(node).is_some(), cluster.status(node).await.unverified_keys));
    }
    assert_eq!(left_behind, [(false, 0); 2]);
}

/// A corrupt range is repaired and never reads as absent.
///
/// Each range overlaps one on each other replica, and no key is lost everywhere.
#[tokio::test(start_paused = true)]
async fn different_ranges_on_all_replicas_are_repaired() {
    let mut cluster = TestCluster::start(3).await;
    let keys = fill(&cluster, 30, &w(3)).await;
    let row = |index: usize| cluster.row(&keys[index]);
    for (node, first, last) in [(0, 0, 14), (1, 10, 24), (2, 20, 29), (2, 0, 4)] {
        lose_keys(cluster.store(NODES[node]), &row(first), Some(&row(last)), None);
    }
    sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.status(NODES[2]).await.quarantined_ranges, 2);
    cluster.crash_all(&NODES);
    cluster.boot_all(&NODES).await;
    assert_eq!(cluster.status(NODES[2]).await.quarantined_ranges, 2, "after a restart");
    cluster.enable_anti_entropy();
    sleep(REPAIR_TIME).await;
    assert_nothing_quarantined(&cluster).await;
    assert_readable(&cluster, &keys, &r(3)).await;
}

#[tokio::test(start_paused = true)]
pub async fn range_lost_on_every_replica_is_corrupt_until_the_loss_is_accepted() {
    for (copies, knows_keys) in [(1, false), (1, true), (3, false), (3, true)] {
        let mut cluster = TestCluster::start_with_replicas(3, copies, HintLimits::default()).await;
        let keys = fill(&cluster, 9, &w(copies)).await;
        let (first, last) = (cluster.row(&keys[3]), cluster.row(&keys[5]));
        for owner in cluster.owners(&keys[0]) {
            match knows_keys {
                true => cluster.store(owner).lose_rows(Keyspace::Data, &first, Some(&last), None),
                false => lose_keys(cluster.store(owner), &first, Some(&last), None),
            }
        }
        for _ in 0..2 {
            for via in NODES {
                let read = cluster.get(via, &keys[4], &r(1)).await;
                assert_eq!(read.expect_err("it is lost").code, ErrorCode::Corrupt);
                let listing = count_keys(&cluster.client(), via, &r(1)).await;
                assert_eq!(listing.expect_err("it is incomplete").code, ErrorCode::Corrupt);
                let delete = cluster.delete(via, &keys[4], &blind(), &w(1)).await;
                assert_eq!(delete.expect_err("it cannot be read").code, ErrorCode::Corrupt);
                cluster.get(via, &keys[6], &r(1)).await.expect("it is outside the range");
            }
            cluster.crash_all(&NODES);
            cluster.boot_all(&NODES).await;
            cluster.enable_anti_entropy();
            sleep(REPAIR_TIME).await;
        }
        let partition = rows::partition_of_data(&first).expect("a data row");
        let (dumped, _) = cluster.dump(cluster.owners(&keys[0])[0], partition.0, false).await;
        assert!(dumped.iter().any(|row| row.state.is_none()), "the dump shows the damage");
        accept_loss(&cluster).await;
        assert_nothing_quarantined(&cluster).await;
        assert_readable(&cluster, &[&keys[..3], &keys[6..]].concat(), &r(copies)).await;
    }
}

#[tokio::test(start_paused = true)]
pub async fn listing_includes_keys_whose_records_are_damaged_on_different_replicas() {
    let cluster = TestCluster::start(3).await;
    let keys = fill(&cluster, 3, &w(3)).await;
    for (node, key) in NODES.into_iter().zip(&keys) {
        assert!(cluster.store(node).damage(Keyspace::Data, &cluster.row(key)));
    }
    // The first listing encounters the corrupt record, and the second one the quarantined key.
    for node in [NODES, NODES].concat() {
        assert_eq!(count_keys(&cluster.client(), node, &r(1)).await, Ok(3), "{node}");
    }
}

/// The write happens before the repair, and must not make the stale record look current.
#[tokio::test(start_paused = true)]
async fn stale_record_that_reappears_does_not_count_or_erase_a_write() {
    for loses_digests in [false, true] {
        let cluster = TestCluster::start(3).await;
        cluster.put(NODES[0], "k", "a", &blind(), &w(3)).await.expect("the owners are up");
        let older = cluster.store(NODES[0]).copy();
        cluster.put(NODES[0], "k", "b", &blind(), &w(3)).await.expect("the owners are up");
        cluster.store(NODES[0]).lose_rows(Keyspace::Data, b"", None, Some(&older));
        if loses_digests {
            cluster.store(NODES[0]).lose_rows(Keyspace::Digests, b"", None, Some(&older));
        }
        cluster.put(NODES[0], "k", "c", &blind(), &w(3)).await.expect("the owners are up");
        let found = cluster.get(NODES[0], "k", &r(1)).await.expect("two are intact");
        assert_eq!(values(&found), ["a", "b", "c"]);
        sleep(REPAIR_TIME).await;
        cluster.assert_converged("k", &["a", "b", "c"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn increment_on_a_corrupt_replica_returns_the_full_count() {
    let cluster = TestCluster::start(3).await;
    let counters = TestBucket::create(&cluster, Kind::Counter).await;
    let owners = counters.owners("k");
    counters
        .change(owners[1], "k", &once(41), &WriteParams::none(), &w(3))
        .await
        .expect("the owners are up");
    assert!(cluster.store(owners[0]).damage(Keyspace::Data, &counters.row("k")));
    let params = WriteParams { returning: true, ..WriteParams::none() };
    let stored = counters
        .change(owners[0], "k", &once(1), &params, &DEFAULT)
        .await
        .expect("the owners are up");
    let returned = ReadValue::decode(&stored.returned.reading).expect("a valid read value");
    assert_eq!(returned, ReadValue::Counter(42));
}

/// The elements of a set are added in such batches.
#[tokio::test(start_paused = true)]
async fn batch_does_not_count_a_row_as_new_that_its_coordinator_has_lost() {
    let mut cluster = TestCluster::start(3).await;
    let layout = Layout { sorted: true, ..Layout::default() };
    let flags =
        TestBucket::create_with_layout(&cluster, Kind::Flag, layout, Properties::default()).await;
    let change = Operation::Enable.encode().into();
    let row = BatchRow { sort_key: "ann".into(), context: Bytes::new(), change };
    let key = row_key::batch_of(&row_key::encode(b"k", b""));
    let batch = WriteRequest {
        returning: true,
        operation: row_batch::encode(&[row]),
        ..WriteRequest::new(key, QuorumRequest::default(), &Operation::Touch)
    };
    let added =
        async || match flags.client().call(NODES[0], Request::Write(batch.clone()), 1000).await {
            Ok(Reply::Written(stored)) => stored.returned.added,
            other => panic!("{other:?}"),
        };
    assert_eq!(added().await, 1);
    cluster.settle().await;
    cluster.crash(NODES[0]);
    cluster.wipe(NODES[0]);
    cluster.boot(NODES[0]).await;
    cluster.settle().await;
    assert_eq!(added().await, 0);
}

#[tokio::test(start_paused = true)]
async fn wiped_replica_is_not_treated_as_an_intact_copy_of_a_lost_range() {
    let mut cluster = TestCluster::start_with_replicas(2, 2, HintLimits::default()).await;
    cluster.put(NODES[0], "k", "v", &blind(), &w(2)).await.expect("the owners are up");
    let row = cluster.row("k");
    lose_keys(cluster.store(NODES[0]), &row, Some(&row), None);
    cluster.crash(NODES[1]);
    cluster.wipe(NODES[1]);
    cluster.boot(NODES[1]).await;
    cluster.enable_anti_entropy();
    sleep(2 * REPAIR_TIME).await;
    for via in cluster.up() {
        let read = cluster.get(via, "k", &r(1)).await;
        assert_eq!(read.expect_err("both copies are gone").code, ErrorCode::Corrupt);
    }
}

#[tokio::test(start_paused = true)]
async fn only_copy_on_a_wiped_node_is_corrupt_until_the_loss_is_accepted() {
    let mut cluster = TestCluster::start_with_replicas(3, 1, HintLimits::default()).await;
    let owner = cluster.owners("k")[0];
    cluster.put(owner, "k", "v", &blind(), &w(1)).await.expect("the owners are up");
    cluster.wipe(owner);
    cluster.boot(owner).await;
    cluster.enable_anti_entropy();
    sleep(REPAIR_TIME).await;
    for via in NODES {
        let read = cluster.get(via, "k", &r(1)).await;
        assert_eq!(read.expect_err("it is lost").code, ErrorCode::Corrupt);
    }
    accept_loss(&cluster).await;
    assert_nothing_quarantined(&cluster).await;
    cluster.get(owner, "k", &r(1)).await.expect("the loss is accepted");
}

#[tokio::test(start_paused = true)]
pub async fn key_stays_quarantined_if_its_quarantine_row_is_lost() {
    let mut cluster = TestCluster::start_with_replicas(1, 1, HintLimits::default()).await;
    cluster.put(NODES[0], "k", "v", &blind(), &w(1)).await.expect("the owners are up");
    assert!(cluster.store(NODES[0]).damage(Keyspace::Data, &cluster.row("k")));
    for space in [Keyspace::Quarantine, Keyspace::Meta, Keyspace::Mirror, Keyspace::Quarantine] {
        let read = cluster.get(NODES[0], "k", &r(1)).await;
        assert_eq!(read.expect_err("the only copy is damaged").code, ErrorCode::Corrupt);
        cluster.settle().await;
        cluster.crash(NODES[0]);
        cluster.store(NODES[0]).lose_rows(space, b"", None, None);
        cluster.boot(NODES[0]).await;
    }
}

/// Corrupt metadata is restored from its mirror.
#[tokio::test(start_paused = true)]
pub async fn loss_of_both_metadata_copies_is_treated_as_data_loss() {
    for is_running in [false, true] {
        let mut cluster = TestCluster::start(3).await;
        let keys = fill(&cluster, 5, &w(3)).await;
        let incarnation = cluster.status(NODES[0]).await.incarnation;
        for space in [Keyspace::Meta, Keyspace::Mirror] {
            cluster.store(NODES[0]).lose_rows(
                space,
                rows::RESERVATION,
                Some(b"reservation0"),
                None,
            );
        }
        if is_running {
            sleep(Duration::from_secs(5)).await;
            assert_eq!(Store::damage(cluster.store(NODES[0])), []);
        }
        cluster.crash(NODES[0]);
        cluster.boot(NODES[0]).await;
        let renewed = cluster.status(NODES[0]).await.incarnation;
        assert_ne!(renewed, incarnation);
        cluster.enable_anti_entropy();
        sleep(REPAIR_TIME).await;
        assert_readable(&cluster, &keys, &r(3)).await;
        cluster.crash(NODES[0]);
        cluster.boot(NODES[0]).await;
        assert_eq!(cluster.node(NODES[0]).disk().lost(), None, "the loss is reported once");
    }
}

#[tokio::test(start_paused = true)]
async fn lost_hints_are_no_longer_counted() {
    let mut cluster = TestCluster::start(3).await;
    cluster.crash(NODES[2]);
    cluster.put(NODES[0], "k", "v", &blind(), &w(2)).await.expect("two are up");
    cluster.settle().await;
    assert_eq!(cluster.status(NODES[0]).await.hints, 1);
    cluster.store(NODES[0]).lose_rows(Keyspace::Hints, b"", None, None);
    cluster.boot(NODES[2]).await;
    cluster.enable_anti_entropy();
    sleep(REPAIR_TIME).await;
    assert_eq!(cluster.status(NODES[0]).await.hints, 0);
    cluster.assert_converged("k", &["v"]).await;
}
