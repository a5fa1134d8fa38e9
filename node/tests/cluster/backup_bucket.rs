//! One bucket is read from a backup by merging the stores of all nodes.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use atoll_node::{
    GC_PERIOD,
    storage::{Keyspace, RowWrite, Store as _, rows},
};
use atoll_node_backup::{
    bucket::{BackupBucket, BackupBucketError, BackupEntry},
    set::BackupSet,
};
use atoll_wire::{BackupStep, BucketId};
use bytes::Bytes;

use crate::{
    alter,
    backup_cut::{back_up, back_up_with, recover, restore},
    cluster::{TestCluster, blind, sloppy_w, texts, w},
    damaged_ranges::lose_keys,
    strong::{N, StrongBucket, put},
};

fn entries(dir: &Path, name: &str) -> Result<Vec<BackupEntry>, BackupBucketError> {
    let (set, mut entries) = (BackupSet::open(dir).unwrap(), Vec::new());
    let bucket = BackupBucket::open(&set, name)?;
    for partition in set.view().partitions().all() {
        bucket.read_partition(partition, |entry| {
            entries.push(entry);
            Ok::<(), BackupBucketError>(())
        })?;
    }
    Ok(entries)
}

/// Returns the sorted keys of the default bucket that have values or are corrupt.
fn describe(dir: &Path) -> Vec<String> {
    let describe = |entry| match entry {
        BackupEntry::Key(key, state) => {
            let values = texts(&state).join("+");
            (!values.is_empty()).then(|| format!("{}={values}", key.escape_ascii()))
        }
        BackupEntry::CorruptKey(key) => Some(format!("{} is corrupt", key.escape_ascii())),
        BackupEntry::CorruptPartition(_) => Some("partition is corrupt".into()),
    };
    let entries = entries(dir, "default").unwrap().into_iter();
    let mut lines: Vec<String> = entries.filter_map(describe).collect();
    lines.sort();
    lines
}

/// Returns the keys of the strong bucket whose values are numbers.
pub(crate) fn strong_numbers(dir: &Path, bucket: BucketId) -> BTreeMap<Bytes, i64> {
    let number = |entry| {
        let BackupEntry::Key(key, state) = entry else { panic!("{entry:?}") };
        Some((key, str::from_utf8(state.paxos_record()?.value.as_ref()?).ok()?.parse().ok()?))
    };
    entries(dir, &format!("of strong@{bucket}")).unwrap().into_iter().filter_map(number).collect()
}

#[tokio::test(start_paused = true)]
async fn siblings_on_different_replicas_and_hints_are_merged() {
    let cluster = TestCluster::start(4).await;
    StrongBucket::create(&cluster).await.apply(N[0], "other bucket", put("1")).await;
    let (owners, fallback) = (cluster.owners("k"), cluster.fallbacks("k")[0]);
    let old = cluster.put(owners[0], "k", "old", &blind(), &w(3)).await.unwrap();
    cluster.isolate(owners[0]);
    cluster.isolate(fallback);
    cluster.settle().await;
    for (node, value) in [(owners[0], "a"), (owners[1], "b"), (fallback, "c")] {
        cluster.put(node, "k", value, &old.context, &sloppy_w(1)).await.unwrap();
    }
    assert!(cluster.state(fallback, "k").is_none(), "c is only in a hint");
    let backup = back_up(&cluster, &[]).await.unwrap();
    assert_eq!(describe(backup.path()), ["k=a+b+c"]);

    let error = entries(backup.path(), "missing").unwrap_err();
    assert!(matches!(&error, BackupBucketError::NotFound { buckets, .. } if buckets.len() == 2));
    owners
        .iter()
        .for_each(|node| fs::remove_dir_all(backup.path().join(node.to_string())).unwrap());
    assert!(matches!(entries(backup.path(), "default"), Err(BackupBucketError::Uncovered(_))));
}

#[tokio::test(start_paused = true)]
async fn stale_replica_does_not_bring_back_a_collected_key() {
    let mut cluster = TestCluster::start(3).await;
    cluster.gc_period = Some(GC_PERIOD);
    cluster.crash_all(&N[..3]);
    cluster.boot_all(&N[..3]).await;
    cluster.settle().await;
    cluster.put(N[0], "kept", "v", &blind(), &w(3)).await.unwrap();
    let stored = cluster.put(N[0], "deleted", "v", &blind(), &w(3)).await.unwrap();
    let mut stale = cluster.backup(N[0]);
    cluster.delete(N[0], "deleted", &stored.context, &w(3)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(N[..3].iter().all(|node| cluster.state(*node, "deleted").is_none()));

    // At the instant of the backup, n1 has its old records and no watermark.
    stale.retain(|write| write.space == Keyspace::Data);
    let watermarks = cluster.backup(N[0]).into_iter();
    let watermarks = watermarks.filter(|at| at.row.starts_with(rows::WATERMARK));
    stale.extend(watermarks.map(|at| RowWrite { value: None, ..at }));
    let roll_back = async |node, step| {
        if node == N[0] && matches!(step, BackupStep::Pause { .. }) {
            cluster.store(N[0]).apply(&stale).unwrap();
        }
    };
    let backup = back_up_with(&cluster, &[], roll_back).await.unwrap();
    assert_eq!(describe(backup.path()), ["kept=v"]);
    for node in ["n2", "n3"] {
        fs::remove_dir_all(backup.path().join(node)).unwrap();
    }
    assert_eq!(describe(backup.path()), ["deleted=v", "kept=v"], "n1 has the value");
}

#[tokio::test(start_paused = true)]
async fn key_that_is_corrupt_on_all_replicas_is_reported() {
    let cluster = TestCluster::start(3).await;
    for (key, damaged) in [("repairable", &N[..2]), ("lost", &N[..3]), ("range", &N[..0])] {
        cluster.put(N[0], key, "v", &blind(), &w(3)).await.unwrap();
        for node in damaged {
            assert!(cluster.store(*node).damage(Keyspace::Data, &cluster.row(key)));
        }
    }
    let backup = back_up(&cluster, &[]).await.unwrap();
    assert_eq!(describe(backup.path()), ["lost is corrupt", "range=v", "repairable=v"]);

    let row = cluster.row("range");
    N[..3].iter().for_each(|node| lose_keys(cluster.store(*node), &row, Some(&row), None));
    cluster.settle().await;
    let backup = back_up(&cluster, &[]).await.unwrap();
    assert!(describe(backup.path()).contains(&"partition is corrupt".into()));
}

/// At the instant of the backup, some partitions have one owner of the bucket and others three.
#[tokio::test(start_paused = true)]
async fn backup_during_an_alteration_restores_the_bucket_and_the_alteration() {
    let mut cluster = alter::start(3, 1, 3).await;
    let (keys, change) = (alter::fill(&cluster).await, alter::set_n(&cluster, &[], 3));
    alter::run_partly(&mut cluster, change).await;
    let backup = back_up(&cluster, &[]).await.unwrap();
    let mut expected: Vec<String> = keys.iter().map(|key| format!("{key}={key}")).collect();
    expected.sort();
    assert_eq!(describe(backup.path()), expected);
    assert!(back_up(&cluster, &[N[2]]).await.is_err(), "n3 has the only copy of some keys");

    restore(&mut cluster, backup.path()).await;
    cluster.log.set_leader(Some(N[0]));
    recover(&mut cluster).await;
    cluster.wait_for_moves().await;
    assert_eq!(cluster.view.alteration_progress(), None);
    alter::assert_copies(&cluster, &keys, 3).await;
}
