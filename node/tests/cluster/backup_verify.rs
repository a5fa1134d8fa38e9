//! Offline verification detects every kind of backup corruption and identifies the file.

use std::{collections::BTreeMap, fs, path::Path};

use atoll_node::storage::{
    Keyspace, RowWrite, Store as _, checkpoint::checksum, memory::MemoryStore, rows,
};
use atoll_node_backup::{
    coverage::BackupCoverage,
    file::{BackupFile, BackupPiece},
    set::BackupSet,
    transfer::{BackupSink as _, CopiedSnapshot},
    writer::BackupSetWriter,
};
use atoll_paxos::ChangeCondition;
use atoll_ring::NodeId;

use crate::{
    backup_cut::{back_up, test_metadata, verify_all},
    cluster::{TestCluster, blind, w},
    strong::{N, StrongBucket},
    transactions::{by, part},
};

/// Returns the problems of a backup, one per line.
fn problems(dir: &Path) -> String {
    match BackupSet::open(dir) {
        Ok(set) => {
            let problems = verify_all(&set).problems;
            problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
        }
        Err(error) => error.to_string(),
    }
}

/// Writes a backup with valid file checksums from arbitrary rows, and returns its problems.
async fn problems_with_rows(
    cluster: &TestCluster,
    nodes: &[NodeId],
    rows: impl Fn(NodeId) -> Vec<RowWrite>,
) -> String {
    let dir = tempfile::tempdir().unwrap();
    let set = BackupSetWriter::create(dir.path(), 1, None).unwrap();
    let mut snapshots: BTreeMap<NodeId, CopiedSnapshot> = BTreeMap::new();
    for node in nodes {
        let store = MemoryStore::new();
        store.apply(&rows(*node)).unwrap();
        for source in store.checkpoint().unwrap() {
            let mut bytes = vec![0; source.bytes as usize];
            source.file.read_at(&mut bytes, 0).unwrap();
            let (name, checksum) = (source.name, checksum(&bytes));
            let piece = BackupPiece {
                file: name.clone(),
                offset: 0,
                bytes: bytes.len() as u32,
                checksum,
                stored_in: None,
            };
            set.store(*node, &piece, bytes).await.unwrap();
            let file =
                BackupFile { name, bytes: source.bytes, is_replayed: true, pieces: vec![piece] };
            snapshots.entry(*node).or_default().files.push(file);
        }
    }
    set.finish(&cluster.view, &snapshots, &BackupCoverage::default(), test_metadata()).unwrap();
    problems(dir.path())
}

#[tokio::test(start_paused = true)]
async fn damaged_missing_or_foreign_file_is_named() {
    let cluster = TestCluster::start(3).await;
    cluster.put(N[0], "k", "v", &blind(), &w(3)).await.unwrap();
    let backup = back_up(&cluster, &[]).await.unwrap();
    cluster.put(N[0], "k", "later", &blind(), &w(3)).await.unwrap();
    let other = back_up(&cluster, &[]).await.unwrap();
    let dir = backup.path();
    let assert_named = |name: &str, case: &str| {
        let report = problems(dir);
        assert!(report.contains(name), "{name}, {case}: {report:?}");
    };
    let files = BackupSet::open(dir).unwrap().files(N[1]).unwrap();
    let piece = format!("n2/{}", files.last().unwrap().pieces[0]);
    let list = "n2/files.json";
    for (name, stride) in [("backup.toml", 1), ("view.json", 13), (list, 97), (&piece, 997)] {
        let path = dir.join(name);
        let intact = fs::read(&path).unwrap();
        for byte in (0..intact.len()).step_by(stride) {
            let mut damaged = intact.clone();
            damaged[byte] ^= 1 << (byte % 8);
            fs::write(&path, damaged).unwrap();
            assert_named(name, &format!("byte {byte}"));
        }
        fs::write(&path, &intact[..intact.len() - 1]).unwrap();
        assert_named(name, "truncated");
        fs::write(&path, [&intact[..], b"\n"].concat()).unwrap();
        assert_named(name, "extended");
        fs::copy(dir.join("n1/files.json"), &path).unwrap();
        assert_named(name, "swapped");
        if name == list {
            fs::copy(other.path().join(name), &path).unwrap();
            assert_named(name, "from another backup");
        }
        fs::remove_file(&path).unwrap();
        assert_named(name, "missing");
        fs::write(&path, intact).unwrap();
        assert_eq!(problems(dir), "");
    }
    fs::copy(other.path().join("backup.toml"), dir.join("backup.toml")).unwrap();
    assert_named(list, "the manifest is from another backup");
    fs::create_dir(dir.join("n4")).unwrap();
    assert_named("n4 is not listed", "not listed");
}

#[tokio::test(start_paused = true)]
async fn inconsistent_contents_are_found_despite_valid_file_checksums() {
    let cluster = TestCluster::start(3).await;
    let bank = StrongBucket::create(&cluster).await;
    let transfer =
        [part("ann", ChangeCondition::None, by(-1)), part("ben", ChangeCondition::None, by(1))];
    // After this many transactions, the records have begun to forget the oldest ones.
    for _ in 0..70 {
        bank.transact(N[0], &transfer).await.unwrap();
    }
    cluster.settle().await;
    let snapshot = || BTreeMap::from([N[0], N[1], N[2]].map(|node| (node, cluster.backup(node))));
    let earlier = snapshot();
    bank.transact(N[0], &transfer).await.unwrap();
    let later = snapshot();
    let intact = |node| later[&node].clone();
    assert_eq!(problems_with_rows(&cluster, &N[..3], intact).await, "");

    let is_ben = |write: &&RowWrite| write.row.ends_with(b"ben");
    let with_stale_key =
        |node| later[&node].iter().chain(earlier[&node].iter().filter(is_ben)).cloned().collect();
    let report = problems_with_rows(&cluster, &N[..3], with_stale_key).await;
    assert!(report.contains("is partial") && report.contains("key `ben` is older"), "{report}");

    let report = problems_with_rows(&cluster, &N[..1], intact).await;
    assert!(report.contains("64 partitions of strong buckets"), "{report}");

    for (value, expected) in
        [(None, "n2 belongs to another cut"), (Some("corrupt"), "n2: invalid metadata row view")]
    {
        let with_other_view = |node| {
            let view = RowWrite {
                space: Keyspace::Meta,
                row: rows::VIEW.into(),
                value: value.map(Into::into),
            };
            intact(node).into_iter().chain((node == N[1]).then_some(view)).collect()
        };
        let report = problems_with_rows(&cluster, &N[..3], with_other_view).await;
        assert!(report.contains(expected), "{report}");
    }
}
