//! Incremental and resumed backups of a node that runs on the storage engine.

use std::{
    cell::Cell, fs, future::pending, num::NonZeroU64, os::unix::fs::MetadataExt as _, path::Path,
    sync::Arc, time::Duration,
};

use atoll_engine::{Corruption, EngineSettings, MemoryFs};
use atoll_node::{
    HintLimits,
    storage::{Keyspace, RowWrite, Store, engine::EngineStore, scan_rows},
};
use atoll_node_backup::{
    cut::BackupError,
    set::{BackupSet, BackupSetError, ManifestNode},
    writer::BackupSetWriter,
};
use atoll_ring::NodeId;
use atoll_wire::{BackupStep, ErrorCode, Failure};
use bytes::Bytes;
use tempfile::TempDir;
use tokio::time::{Instant, timeout};

use crate::{
    backup_cut::{TestBackupOptions, back_up_into, restore_node, verify_all},
    cluster::TestCluster,
};

const NODE: NodeId = NodeId(1);
const KEYS: u32 = 2000;

/// A cluster of one node whose engine has many small files.
struct EngineFixture {
    cluster: TestCluster,
    fs: MemoryFs,
    store: Arc<EngineStore>,
    backups: TempDir,
}

impl EngineFixture {
    /// Starts the node, and stores all keys with values that are filled with `fill`.
    async fn start(fill: u8) -> EngineFixture {
        let mut cluster = TestCluster::start_with_replicas(1, 1, HintLimits::default()).await;
        let settings = EngineSettings {
            memtable_bytes: 24 << 10,
            segment_bytes: 128 << 10,
            has_threads: false,
            ..EngineSettings::default()
        };
        let fs = MemoryFs::default();
        let store = Arc::new(EngineStore::open_in(Arc::new(fs.clone()), settings).unwrap());
        cluster.stop(NODE).await;
        cluster.crash(NODE);
        store.apply(&cluster.backup(NODE)).unwrap();
        cluster.other_stores.insert(NODE, store.clone());
        cluster.boot(NODE).await;
        let fixture = EngineFixture { cluster, fs, store, backups: tempfile::tempdir().unwrap() };
        fixture.write(1, fill);
        fixture
    }

    /// Overwrites every `step`th key and runs all maintenance. The rows belong to no bucket.
    fn write(&self, step: usize, fill: u8) {
        let write = |key: u32| RowWrite {
            space: Keyspace::Data,
            row: [&[0; 18][..], &key.to_be_bytes()].concat().into(),
            value: Some(vec![fill; 500].into()),
        };
        let writes: Vec<RowWrite> = (0..KEYS).step_by(step).map(write).collect();
        writes.chunks(50).for_each(|batch| self.store.apply(batch).unwrap());
        while self.store.maintain().unwrap() {}
    }

    fn dir(&self, name: &str) -> std::path::PathBuf {
        self.backups.path().join(name)
    }

    async fn back_up_with(
        &self,
        name: &str,
        previous: Option<&Path>,
        before: impl AsyncFn(NodeId, BackupStep),
    ) -> Result<ManifestNode, BackupError<Failure>> {
        let options = TestBackupOptions { previous, ..TestBackupOptions::default() };
        Ok(back_up_into(&self.cluster, &self.dir(name), options, before).await?.nodes.remove(0))
    }

    async fn back_up(&self, name: &str, previous: Option<&Path>) -> ManifestNode {
        self.back_up_with(name, previous, async |_, _| ()).await.unwrap()
    }

    /// Asserts that a backup passes verification and that a restore yields these rows. Stops the
    /// node, whose scrub would remove the rows while the restore lets virtual time pass.
    async fn assert_restores(&self, name: &str, expected: &[(Bytes, Bytes)]) {
        self.cluster.node(NODE).halt();
        let set = BackupSet::open(&self.dir(name)).unwrap();
        let problems = verify_all(&set).problems;
        assert!(problems.is_empty(), "{problems:?}");
        let restored = restore_node(&set, NODE).await.into_iter();
        let restored = restored.filter(|write| write.space == Keyspace::Data);
        assert!(restored.map(|write| (write.row, write.value.unwrap())).eq(expected.to_vec()));
    }

    fn rows(&self) -> Vec<(Bytes, Bytes)> {
        scan_rows(&*self.store, Keyspace::Data, b"", None, usize::MAX).unwrap()
    }

    /// Returns the paths of the pieces of WAL segments in a backup, in order.
    fn segments(&self, name: &str) -> Vec<std::path::PathBuf> {
        let set = BackupSet::open(&self.dir(name)).unwrap();
        let files = set.files(NODE).unwrap().into_iter();
        let pieces = files.filter(|file| file.name.starts_with("log-")).flat_map(|f| f.pieces);
        pieces.map(|piece| set.node_dir(NODE).join(piece.to_string())).collect()
    }
}

/// An incremental backup is complete by itself, and inherits no corruption.
#[tokio::test(start_paused = true)]
async fn small_change_copies_few_bytes_and_each_backup_restores_by_itself() {
    let fixture = EngineFixture::start(1).await;
    let (full, before) = (fixture.back_up("monday", None).await, fixture.rows());
    assert!(full.bytes > 500 * u64::from(KEYS) && full.reused_bytes == 0, "{full:?}");
    fixture.write(100, 2);
    let read = fixture.fs.bytes_read();
    let next = fixture.back_up("tuesday", Some(&fixture.dir("monday"))).await;
    assert!(next.bytes - next.reused_bytes < next.bytes / 10, "{next:?}");
    assert!(fixture.fs.bytes_read() - read < next.bytes / 2, "the node remembers checksums");
    assert_eq!(fs::metadata(&fixture.segments("tuesday")[0]).unwrap().nlink(), 2);

    fixture.assert_restores("monday", &before).await;
    fs::remove_dir_all(fixture.dir("monday")).unwrap();
    fixture.assert_restores("tuesday", &fixture.rows()).await;
}

/// An incremental backup is complete by itself, and inherits no corruption.
#[tokio::test(start_paused = true)]
async fn corrupt_or_missing_piece_of_the_previous_backup_is_copied_again() {
    let fixture = EngineFixture::start(1).await;
    fixture.back_up("monday", None).await;
    let pieces = fixture.segments("monday");
    let mut bytes = fs::read(&pieces[0]).unwrap();
    bytes[9000] ^= 1;
    fs::write(&pieces[0], &bytes).unwrap();
    fs::write(&pieces[1], b"truncated").unwrap();
    fs::remove_file(&pieces[2]).unwrap();
    let next = fixture.back_up("tuesday", Some(&fixture.dir("monday"))).await;
    assert!(next.reused_bytes > next.bytes / 2, "{next:?}");
    fixture.assert_restores("tuesday", &fixture.rows()).await;
    assert!(fs::read(&pieces[0]).unwrap() == bytes, "the previous backup is not modified");
}

/// Both stores have the same salt, file names and file lengths, as after a rollback.
#[tokio::test(start_paused = true)]
async fn file_with_the_same_name_and_other_contents_is_not_reused() {
    let (old, new) = (EngineFixture::start(1).await, EngineFixture::start(2).await);
    old.back_up("monday", None).await;
    new.back_up("tuesday", Some(&old.dir("monday"))).await;
    new.assert_restores("tuesday", &new.rows()).await;
}

#[tokio::test(start_paused = true)]
async fn files_are_retained_while_the_engine_replaces_all_of_them() {
    let fixture = EngineFixture::start(1).await;
    let before = fixture.rows();
    let overwrite = async |_, step| {
        if step == BackupStep::List {
            fixture.write(1, 2);
            fixture.store.reclaim();
            fixture.write(1, 3);
        }
    };
    fixture.back_up_with("monday", None, overwrite).await.unwrap();
    fixture.assert_restores("monday", &before).await;
}

#[tokio::test(start_paused = true)]
async fn interrupted_backup_is_incomplete_until_it_is_resumed() {
    let fixture = EngineFixture::start(1).await;
    let (reads, dir) = (Cell::new(0), fixture.dir("monday"));
    let hang = async |_, step| {
        reads.set(reads.get() + u32::from(matches!(step, BackupStep::Read(_))));
        if reads.get() > 9 {
            let second = BackupSetWriter::create(&dir, 1, None);
            assert!(matches!(second, Err(BackupSetError::InUse { .. })));
            pending::<()>().await;
        }
    };
    timeout(Duration::from_secs(3), fixture.back_up_with("monday", None, hang)).await.unwrap_err();
    assert!(matches!(BackupSet::open(&dir), Err(BackupSetError::Incomplete { .. })));

    fixture.write(100, 2);
    let obsolete = dir.join(format!("n1/table-9.0.1.{:032x}", 7));
    fs::write(&obsolete, b"x").unwrap();
    let resumed = fixture.back_up("monday", None).await;
    assert!(resumed.reused_bytes > 0 && !obsolete.exists(), "{resumed:?}");
    fixture.assert_restores("monday", &fixture.rows()).await;
    let again = BackupSetWriter::create(&dir, 1, None);
    assert!(matches!(again, Err(BackupSetError::NotEmpty { .. })));
}

/// An earlier backup has made the node remember the checksums of the intact files.
#[tokio::test(start_paused = true)]
async fn corrupt_file_on_the_node_fails_the_backup_until_it_is_replaced() {
    for prefix in ["log-", "table-"] {
        let fixture = EngineFixture::start(1).await;
        fixture.back_up("monday", None).await;
        let files = fixture.fs.files(prefix).into_iter();
        let (name, bytes) = files.max_by_key(|(_, bytes)| bytes.len()).unwrap();
        fixture.fs.corrupt(&name, &Corruption::Garbage(bytes.len() / 2..bytes.len() / 2 + 600));
        let error = fixture.back_up_with("tuesday", None, async |_, _| ()).await.unwrap_err();
        assert!(
            matches!(&error, BackupError::Node(_, cause)
                if cause.code == ErrorCode::Corrupt && cause.detail.contains(&name)),
            "{error:?}"
        );
        for attempt in 1.. {
            fixture.cluster.settle().await;
            while fixture.store.maintain().unwrap() {}
            match fixture.back_up_with("tuesday", None, async |_, _| ()).await {
                Ok(_) => break,
                Err(error) => assert!(attempt < 4, "{name}: {error:?}"),
            }
        }
        fixture.assert_restores("tuesday", &fixture.rows()).await;
    }
}

/// The transfer takes longer than a node keeps an idle snapshot.
#[tokio::test(start_paused = true)]
async fn transfer_does_not_exceed_the_rate() {
    const RATE: u64 = 30_000;
    let (fixture, started) = (EngineFixture::start(1).await, Instant::now());
    let options = TestBackupOptions { rate: NonZeroU64::new(RATE), ..TestBackupOptions::default() };
    let backup = back_up_into(&fixture.cluster, fixture.backups.path(), options, async |_, _| ());
    let seconds = backup.await.unwrap().nodes[0].bytes / RATE;
    assert!((seconds * 8 / 10..=seconds + 1).contains(&started.elapsed().as_secs()), "{seconds}");
}
