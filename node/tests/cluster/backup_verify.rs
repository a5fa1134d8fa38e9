//! Offline verification detects every kind of backup corruption and identifies the file.

use std::{collections::BTreeMap, fs, path::Path};

use atoll_node::{
    backup::{
        coverage::BackupCoverage,
        file::{BackupFileHeader, BackupFileReader, BackupFileWriter},
        set::{BackupSet, BackupSetWriter},
        verify::{FileSelection, verify},
    },
    storage::{Keyspace, rows},
};
use atoll_paxos::ChangeCondition;
use atoll_ring::NodeId;
use atoll_wire::{BackupPage, BackupRow};

use crate::{
    backup_cut::{back_up, test_metadata},
    cluster::{TestCluster, blind, w},
    strong::{N, StrongBucket},
    transactions::{by, part},
};

/// Returns the problems of a backup, one per line.
fn problems(dir: &Path) -> String {
    match BackupSet::open(dir) {
        Ok(set) => {
            let problems = verify(&set, FileSelection::All, |_, _| ()).problems;
            problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
        }
        Err(error) => error.to_string(),
    }
}

/// Returns all rows in the file of a node.
fn read_rows(dir: &Path, node: NodeId) -> Vec<BackupRow> {
    let mut file = BackupFileReader::open(&dir.join(format!("{node}.rows"))).unwrap();
    std::iter::from_fn(|| file.next_rows().unwrap()).flatten().collect()
}

/// Writes a backup with valid file checksums from arbitrary rows, and returns its problems.
fn problems_with_rows(
    cluster: &TestCluster,
    nodes: &[NodeId],
    rows: impl Fn(NodeId) -> Vec<BackupRow>,
) -> String {
    let dir = tempfile::tempdir().unwrap();
    let set = BackupSetWriter::create(dir.path(), 1).unwrap();
    let write = |node: &NodeId| {
        let header = BackupFileHeader { cluster: cluster.view.cluster(), node: *node, backup: 1 };
        let mut writer = BackupFileWriter::create(&set.file(*node), header).unwrap();
        writer.add(&BackupPage::default().with_rows(&rows(*node))).unwrap();
        (*node, writer.finish().unwrap())
    };
    let written: BTreeMap<_, _> = nodes.iter().map(write).collect();
    set.finish(&written, &BackupCoverage::default(), test_metadata()).unwrap();
    problems(dir.path())
}

#[tokio::test(start_paused = true)]
async fn damaged_missing_or_foreign_file_is_named() {
    let cluster = TestCluster::start(3).await;
    cluster.put(N[0], "k", "v", &blind(), &w(3)).await.unwrap();
    let (backup, other) =
        (back_up(&cluster, &[]).await.unwrap(), back_up(&cluster, &[]).await.unwrap());
    let dir = backup.path();
    let assert_named = |name: &str, case: &str| {
        let report = problems(dir);
        assert!(report.contains(name), "{name}, {case}: {report:?}");
    };
    for (name, stride) in [("backup.toml", 1), ("view.json", 13), ("n2.rows", 7)] {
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
        fs::copy(dir.join("n1.rows"), &path).unwrap();
        assert_named(name, "swapped");
        // Both backups have the same view.
        if name != "view.json" {
            fs::copy(other.path().join(name), &path).unwrap();
            assert_named(name, "from another backup");
        }
        fs::remove_file(&path).unwrap();
        assert_named(name, "missing");
        fs::write(&path, intact).unwrap();
        assert_eq!(problems(dir), "");
    }
    fs::copy(other.path().join("n1.rows"), dir.join("n4.rows")).unwrap();
    assert_named("n4.rows", "not listed");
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
    let earlier = back_up(&cluster, &[]).await.unwrap();
    bank.transact(N[0], &transfer).await.unwrap();
    let later = back_up(&cluster, &[]).await.unwrap();
    let intact = |node| read_rows(later.path(), node);
    assert_eq!(problems_with_rows(&cluster, &N[..3], intact), "");

    let is_ben = |row: &BackupRow| row.key.ends_with(b"ben");
    let report = problems_with_rows(&cluster, &N[..3], |node| {
        let stale = read_rows(earlier.path(), node).into_iter().filter(is_ben);
        intact(node).into_iter().filter(|row| !is_ben(row)).chain(stale).collect()
    });
    assert!(report.contains("is partial") && report.contains("key `ben` is older"), "{report}");

    let report = problems_with_rows(&cluster, &N[..1], intact);
    assert!(report.contains("64 partitions of strong buckets"), "{report}");

    let report = problems_with_rows(&cluster, &N[..3], |node| {
        let mut rows = intact(node);
        rows.retain(|row| node != N[1] || row.key != rows::VIEW);
        rows
    });
    assert!(report.contains("n2.rows belongs to another cut"), "{report}");

    let report = problems_with_rows(&cluster, &N[..3], |node| {
        let mut rows = intact(node);
        let record = rows.iter_mut().find(|row| row.keyspace == Keyspace::Data as u8).unwrap();
        record.value.truncate(record.value.len() - usize::from(node == N[2]));
        rows
    });
    assert!(report.contains("n3.rows contains an invalid row"), "{report}");
}
