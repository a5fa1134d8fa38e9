//! A backup of an entire cluster is a consistent cut, and a restore recreates that state.

use std::{cell::Cell, fs, num::NonZeroU64, path::Path, sync::Arc, time::Duration};

use atoll_antientropy::Kind;
use atoll_node::{
    membership::seeded::SeededLog,
    storage::{Keyspace, RowWrite, engine::EngineStore, meta, rows, scan_rows},
};
use atoll_node_backup::{
    cut::{BackupError, BackupTransport, ConsistentCut, notify_all},
    restore::{RestorePlan, RestoreScope},
    set::{BackupManifest, BackupSet},
    verify::{FileSelection, RecordSelection, VerifyReport, verify},
    writer::{BackupMetadata, BackupSetWriter},
};
use atoll_node_process::NodeConfig;
use atoll_paxos::ChangeCondition;
use atoll_ring::{Epoch, MembershipCommand, MembershipEntry, NodeId, View};
use atoll_wire::{
    BackupPage, BackupRequest, BackupStep, BucketChange, ErrorCode, Failure, RegistryChange,
    RepairRun, Reply, Request, bucket::BucketSpec,
};
use bytes::Bytes;
use futures_util::future::join_all;
use tempfile::TempDir;
use tokio::time::sleep;

use crate::{
    cluster::{TestCluster, blind, r, values, w},
    damaged_ranges::lose_keys,
    strong::{N, StrongBucket, put},
    transactions::{by, part},
};

/// A backup client that awaits `before` ahead of each request.
struct TestBackupClient<'a, F> {
    cluster: &'a TestCluster,
    before: F,
}

impl<F: AsyncFn(NodeId, BackupStep)> BackupTransport for TestBackupClient<'_, F> {
    type Error = Failure;

    fn view(&self) -> Arc<View> {
        let views = self.cluster.up().into_iter().map(|node| self.cluster.node(node).view());
        views.max_by_key(|view| view.epoch()).expect("a node is up")
    }

    async fn call(
        &self,
        node: NodeId,
        request: BackupRequest,
        limit: Duration,
    ) -> Result<BackupPage, Failure> {
        (self.before)(node, request.step).await;
        let limit_ms = u32::try_from(limit.as_millis()).expect("seconds");
        let client = self.cluster.client().tolerating_timeouts();
        match client.call(node, Request::Backup(request), limit_ms).await? {
            Reply::BackedUp(page) => Ok(page),
            other => panic!("unexpected reply to a backup: {other:?}"),
        }
    }
}

pub(crate) fn test_metadata() -> BackupMetadata {
    BackupMetadata { testnet: None, taken: ("now".into(), 1) }
}

pub(crate) fn verify_all(set: &BackupSet) -> VerifyReport {
    verify(set, FileSelection::All, RecordSelection::All, |_, _| ())
}

/// The options of a backup.
#[derive(Clone, Copy, Default)]
pub(crate) struct TestBackupOptions<'a> {
    pub(crate) without: &'a [NodeId],
    pub(crate) previous: Option<&'a Path>,
    pub(crate) rate: Option<NonZeroU64>,
}

pub(crate) async fn back_up_into(
    cluster: &TestCluster,
    dir: &Path,
    TestBackupOptions { without, previous, rate }: TestBackupOptions<'_>,
    before: impl AsyncFn(NodeId, BackupStep),
) -> Result<BackupManifest, BackupError<Failure>> {
    let nodes = TestBackupClient { cluster, before };
    let set =
        BackupSetWriter::create(dir, cluster.client().next_operation(), previous.map(Into::into));
    let set = set.map_err(BackupError::Set)?;
    if let Some(interrupted) = set.interrupted {
        notify_all(&nodes, interrupted, atoll_wire::BackupStep::Cancel).await;
    }
    let max_pause = Duration::from_millis(500);
    let mut cut = ConsistentCut::take(&nodes, set.backup, without, max_pause).await?;
    let snapshots = cut.copy(&nodes, &set, rate, |_, _| ()).await?;
    set.finish(&cut.view, &snapshots, &cut.coverage, test_metadata()).map_err(BackupError::Set)
}

pub(crate) async fn back_up_with(
    cluster: &TestCluster,
    without: &[NodeId],
    before: impl AsyncFn(NodeId, BackupStep),
) -> Result<TempDir, BackupError<Failure>> {
    let dir = tempfile::tempdir().unwrap();
    let options = TestBackupOptions { without, ..TestBackupOptions::default() };
    back_up_into(cluster, dir.path(), options, before).await.map(|_| dir)
}

pub(crate) async fn back_up(
    cluster: &TestCluster,
    without: &[NodeId],
) -> Result<TempDir, BackupError<Failure>> {
    back_up_with(cluster, without, async |_, _| ()).await
}

/// Restores a node into a real data directory, and returns all rows of its store.
pub(crate) async fn restore_node(set: &BackupSet, node: NodeId) -> Vec<RowWrite> {
    let dir = tempfile::tempdir().unwrap();
    let (path, view) = (dir.path().join("node.toml"), set.dir().path.join("view.json"));
    let settings = format!(
        "format = 1\nnode = '{node}'\nlisten = '127.0.0.1:1'\ndata = 'data'\nview = {view:?}\n\
         secret = 'unused'\nca = 'unused'\ncertificate = 'unused'\nkey = 'unused'\n"
    );
    fs::write(&path, settings).unwrap();
    let config = NodeConfig::load(&path).unwrap();
    RestorePlan::new(set, &config, RestoreScope::Cluster).unwrap().run(|_| ()).await.unwrap();
    let store = EngineStore::open(&config.data.join("store")).unwrap();
    let writes = |space| {
        let rows = scan_rows(&store, space, b"", None, usize::MAX).unwrap().into_iter();
        rows.map(move |(row, value)| RowWrite { space, row, value: Some(value) })
    };
    Keyspace::ALL.into_iter().flat_map(writes).collect()
}

/// Verifies a backup and replaces all disks with it. Nodes that are not in it start empty.
pub(crate) async fn restore(cluster: &mut TestCluster, backup: &Path) {
    let set = BackupSet::open(backup).unwrap();
    let problems = verify_all(&set).problems;
    assert!(problems.is_empty(), "{problems:?}");
    let all: Vec<NodeId> = set.view().members().iter().map(|member| member.id).collect();
    all.iter().for_each(|node| cluster.wipe(*node));
    for node in set.nodes() {
        let writes = restore_node(&set, node).await;
        cluster.restore(node, &writes);
        let stored = cluster.store(node).get(Keyspace::Meta, rows::VIEW).unwrap().unwrap();
        cluster.view =
            postcard::from_bytes::<View>(&meta::open(rows::VIEW, &stored).unwrap()).unwrap().into();
    }
    cluster.log = SeededLog::new(View::clone(&cluster.view), 1);
    cluster.boot_all(&all).await;
}

/// Accepts the loss of everything after the backup, and waits until strong keys are served.
pub(crate) async fn recover(cluster: &mut TestCluster) {
    cluster.enable_anti_entropy();
    cluster.settle().await;
    accept_loss(cluster).await;
    sleep(Duration::from_secs(120)).await;
}

async fn accept_loss(cluster: &TestCluster) {
    for node in cluster.up() {
        let accept = Request::RepairRun(RepairRun { partition: None, accept_loss: true });
        cluster.client().call(node, accept, 5000).await.expect("the node is up");
    }
}

/// Writes after the snapshot are not restored, and neither is the state of the incarnation.
#[tokio::test(start_paused = true)]
async fn restored_store_has_the_records_of_the_snapshot_but_not_its_incarnation() {
    let mut cluster = TestCluster::start(3).await;
    cluster.put(N[0], "k", "v", &blind(), &w(3)).await.unwrap();
    let original = cluster.backup(N[0]);
    let write_later = async |node, step| {
        if node == N[0] && step == BackupStep::List {
            cluster.put(N[0], "k", "later", &blind(), &w(3)).await.unwrap();
        }
    };
    let backup = back_up_with(&cluster, &[], write_later).await.unwrap();
    cluster.crash_all(&N[..3]);
    let restored = restore_node(&BackupSet::open(backup.path()).unwrap(), N[0]).await;

    let rows_in = |writes: &[RowWrite], space| -> Vec<_> {
        let writes = writes.iter().filter(|write| write.space == space);
        writes.map(|write| (write.row.clone(), write.value.clone())).collect()
    };
    for space in [Keyspace::Data, Keyspace::Digests] {
        assert_eq!(rows_in(&restored, space), rows_in(&original, space));
    }
    let has = |writes: &[RowWrite], prefix| writes.iter().any(|at| at.row.starts_with(prefix));
    for prefix in [rows::RESERVATION, rows::START] {
        assert!(has(&original, prefix) && !has(&restored, prefix), "{}", prefix.escape_ascii());
    }
    assert!(has(&restored, rows::LOST) && has(&restored, rows::VIEW));
}

/// A backup is a consistent snapshot.
///
/// Each worker moves one unit along a chain of its own accounts, while one disk is slow and the
/// backup client reaches the nodes at different times.
#[tokio::test(start_paused = true)]
async fn transfers_during_a_backup_add_up_after_the_restore() {
    const WORKERS: usize = 12;
    let mut cluster = TestCluster::start(5).await;
    cluster.crash(NodeId(5));
    cluster.boot_slow(NodeId(5), Duration::from_millis(200)).await;
    cluster.settle().await;
    let bank = StrongBucket::create(&cluster).await;
    let account = |worker: usize, index: usize| format!("account/{worker}/{}", index % 3);
    let (acknowledged, is_finished) = (vec![Cell::new(0); WORKERS], Cell::new(false));
    let work = async |worker: usize| {
        while !is_finished.get() {
            let count = acknowledged[worker].get();
            let transfer = [
                part(&account(worker, count), ChangeCondition::None, by(-1)),
                part(&account(worker, count + 1), ChangeCondition::None, by(1)),
                part(&format!("count/{worker}"), ChangeCondition::None, by(1)),
            ];
            bank.transact(N[worker % 4], &transfer).await.expect("no transfer fails");
            acknowledged[worker].set(count + 1);
        }
    };
    let backing_up = async {
        sleep(Duration::from_millis(300)).await;
        let before: Vec<usize> = acknowledged.iter().map(Cell::get).collect();
        let stagger = async |node: NodeId, _| sleep(Duration::from_millis(20) * node.0).await;
        let backup = back_up_with(&cluster, &[], stagger).await.unwrap();
        is_finished.set(true);
        (before, backup)
    };
    let ((before, backup), _) = tokio::join!(backing_up, join_all((0..WORKERS).map(work)));
    assert!(before.iter().sum::<usize>() > 0);
    let read_offline = crate::backup_bucket::strong_numbers(backup.path(), bank.0.id);

    restore(&mut cluster, backup.path()).await;
    recover(&mut cluster).await;
    for (worker, before) in before.into_iter().enumerate() {
        let count = bank.number(N[0], &format!("count/{worker}")).await as usize;
        let offline = |key: &str| read_offline.get(key.as_bytes()).copied().unwrap_or(0);
        assert_eq!(offline(&format!("count/{worker}")), count as i64);
        assert!(count >= before, "worker {worker}: {count} of {before} acknowledged transfers");
        let mut expected = [-1, 0, 0];
        expected[count % 3] += 1;
        for (index, expected) in expected.into_iter().enumerate() {
            let account = account(worker, index);
            assert_eq!(bank.number(N[index], &account).await, expected, "{account} after {count}");
            assert_eq!(offline(&account), expected, "{account} in the bucket of the backup");
        }
    }
}

/// The newest record is on n1 and n3, and n3 is left out. After the restore, n2 and the empty n3
/// form a majority that has never seen it.
#[tokio::test(start_paused = true)]
async fn majority_without_the_newest_copy_does_not_serve_an_older_one() {
    let mut cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    bucket.apply(N[0], "key", put("old")).await;
    cluster.isolate(N[1]);
    sleep(Duration::from_secs(10)).await;
    bucket.apply(N[0], "key", put("new")).await;
    let backup = back_up(&cluster, &[N[2]]).await.unwrap();

    cluster.heal();
    restore(&mut cluster, backup.path()).await;
    cluster.isolate(N[0]);
    recover(&mut cluster).await;
    bucket.get(N[1], "key").await.expect_err("only n1 has the newest record");
    cluster.heal();
    recover(&mut cluster).await;
    bucket.assert_value(N[1], "key", "new").await;
}

/// A backup is a consistent snapshot.
#[tokio::test(start_paused = true)]
async fn backup_is_refused_if_too_few_owners_are_included() {
    let mut cluster = TestCluster::start(3).await;
    let uncovered =
        async |cluster: &TestCluster, without: &[NodeId]| match back_up(cluster, without).await {
            Err(BackupError::Uncovered(uncovered)) => uncovered.to_string(),
            other => panic!("without {without:?}: {other:?}"),
        };
    back_up(&cluster, &N[1..3]).await.expect("one replica is enough without strong buckets");
    uncovered(&cluster, &N[..3]).await;

    StrongBucket::create(&cluster).await;
    let error = uncovered(&cluster, &N[1..3]).await;
    assert!(error.contains("strong buckets with n=3") && error.contains("n2, n3"), "{error}");

    cluster.wipe(N[1]);
    cluster.boot(N[1]).await;
    back_up(&cluster, &[]).await.expect("n1 and n3 have everything");
    let error = uncovered(&cluster, &[N[2]]).await;
    assert!(error.ends_with("not included: n3; recovering or corrupt: n2"), "{error}");

    let (name, properties) = ("single".into(), Default::default());
    let change = RegistryChange::Create(BucketSpec {
        name,
        kind: Kind::Register,
        n: Some(1),
        datacenters: Vec::new(),
        layout: Default::default(),
        properties,
    });
    let create = BucketChange { change, requested_ms: 0, registry: Bytes::new() };
    cluster.client().call(N[0], Request::BucketChange(create), 1000).await.unwrap();
    let error = uncovered(&cluster, &[N[1]]).await;
    assert!(error.contains("buckets with n=1"), "{error}");
}

/// One datacenter has a replica of every key, but only half of the owners of a strong key.
#[tokio::test(start_paused = true)]
async fn backup_needs_a_strong_majority_across_datacenters_and_restores_their_layout() {
    let mut cluster =
        TestCluster::start_datacenters("eu=3,us=3", "3", Duration::from_millis(20)).await;
    let (eu, us) = (cluster.nodes_in("eu"), cluster.nodes_in("us"));
    cluster.put(eu[0], "k", "v", &blind(), &w(6)).await.expect("all owners are up");
    back_up(&cluster, &us).await.expect("eu has every key");

    let bucket = StrongBucket::create(&cluster).await;
    bucket.apply(us[0], "key", put("before")).await;
    let refused = back_up(&cluster, &[us.as_slice(), &eu[..1]].concat()).await;
    assert!(matches!(&refused, Err(BackupError::Uncovered(gap)) if gap.is_strong), "{refused:?}");
    back_up(&cluster, &us).await.expect("every majority has an owner in eu");

    let backup = back_up(&cluster, &[]).await.expect("all nodes are up");
    bucket.apply(eu[0], "key", put("after")).await;
    restore(&mut cluster, backup.path()).await;
    recover(&mut cluster).await;
    assert_eq!((&cluster.nodes_in("eu"), &cluster.nodes_in("us")), (&eu, &us));
    for via in [eu[0], us[0]] {
        assert_eq!(values(&cluster.get(via, "k", &r(6)).await.expect("all are up")), ["v"]);
        bucket.assert_value(via, "key", "before").await;
    }
}

/// A backup is a consistent snapshot.
///
/// One node always receives `Pause` after the others have resumed and applied further commits.
#[tokio::test(start_paused = true)]
async fn backup_fails_if_the_pauses_never_overlap() {
    let cluster = TestCluster::start(3).await;
    let late = async |node, step| {
        if node == N[2] && matches!(step, BackupStep::Pause { .. }) {
            cluster.put(N[0], "k", "v", &blind(), &w(3)).await.expect("the pause expires");
        }
    };
    let error = back_up_with(&cluster, &[], late).await.unwrap_err();
    assert!(
        matches!(&error, BackupError::NotPaused(_, cause) if cause.code == ErrorCode::DeadlinePassed),
        "{error:?}"
    );
    back_up(&cluster, &[]).await.expect("the failed backup was cancelled");
}

#[tokio::test(start_paused = true)]
async fn ring_change_during_the_cut_causes_a_retry_with_the_new_view() {
    let cluster = TestCluster::start(3).await;
    let epoch = Epoch(cluster.view.epoch().0 + 1);
    let entry = MembershipEntry {
        epoch,
        at_ms: 0,
        command: MembershipCommand::Voters { voters: vec![N[0]] },
    };
    let change = async |node, step| {
        if node == N[2] && matches!(step, BackupStep::Pause { attempt: 1, .. }) {
            let next = cluster.view.apply(&entry).unwrap();
            cluster.node(node).adopt(next, &[], Vec::new()).await.unwrap();
        }
    };
    let backup = back_up_with(&cluster, &[], change).await.unwrap();
    let set = BackupSet::open(backup.path()).unwrap();
    assert_eq!(set.view().epoch(), epoch);
    assert!(verify_all(&set).problems.is_empty());
}

/// The corruption is first detected by the verification.
#[tokio::test(start_paused = true)]
async fn damaged_record_is_restored_as_damaged_and_never_as_absent() {
    let mut cluster = TestCluster::start(3).await;
    for (key, damaged) in [("repairable", &N[..1]), ("lost", &N[..3])] {
        cluster.put(N[0], key, "v", &blind(), &w(3)).await.unwrap();
        for node in damaged {
            assert!(cluster.store(*node).damage(Keyspace::Data, &cluster.row(key)));
        }
    }
    let backup = back_up(&cluster, &[]).await.unwrap();
    let set = BackupSet::open(backup.path()).unwrap();
    assert_eq!(verify_all(&set).damaged_rows, 4);

    restore(&mut cluster, backup.path()).await;
    cluster.enable_anti_entropy();
    sleep(Duration::from_secs(120)).await;
    assert_eq!(values(&cluster.get(N[0], "repairable", &r(3)).await.unwrap()), ["v"]);
    cluster.get(N[0], "lost", &r(1)).await.expect_err("all copies are damaged");
}

/// The range covers one key in the middle of a partition.
#[tokio::test(start_paused = true)]
async fn owner_with_a_damaged_range_does_not_count_towards_coverage() {
    let cluster = TestCluster::start(3).await;
    StrongBucket::create(&cluster).await.apply(N[0], "key", put("v")).await;
    cluster.settle().await;
    let (row, _) = cluster.store(N[1]).synced(Keyspace::Data).remove(0);
    cluster.isolate(N[1]);
    lose_keys(cluster.store(N[1]), &row, Some(&row), None);
    cluster.settle().await;

    let error = back_up(&cluster, &[N[2]]).await.unwrap_err();
    assert!(
        matches!(&error, BackupError::Uncovered(coverage) if coverage.incomplete == [N[1]].into()),
        "{error:?}"
    );
    let backup = back_up(&cluster, &[]).await.expect("n1 and n3 have the key");
    let report = verify_all(&BackupSet::open(backup.path()).unwrap());
    assert!(report.problems.is_empty() && report.damaged_rows > 0, "{report:?}");
}
