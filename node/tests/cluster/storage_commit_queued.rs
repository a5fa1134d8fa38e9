//! Tests of `node/src/storage/commit.rs`.

use std::{sync::Arc, time::Duration};

use atoll_node::storage::{
    Keyspace, RowScan, RowWrite, ScanDirection, commit::CommitQueue, engine::EngineStore,
    memory::MemoryStore,
};
use atoll_wire::{AckLevel, range::Interval};
use bytes::Bytes;

/// A paginated scan returns each row once with its latest value, whether it is applied, queued or
/// queued for deletion.
#[tokio::test(start_paused = true)]
async fn scan_merges_queued_writes_with_applied_ones() {
    let store = Arc::new(MemoryStore::new());
    let (disk, _writer) =
        CommitQueue::on_task(store, Duration::from_millis(2), None).expect("the store opens");
    let write = |name: u8, value: Option<u8>| RowWrite {
        space: Keyspace::Data,
        row: vec![1, name].into(),
        value: value.map(|value| vec![value].into()),
    };
    let applied = (0..40).step_by(2).map(|name| write(name, Some(1))).collect();
    disk.write(applied, AckLevel::Durable).done().await.expect("the in-memory store does not fail");
    let later = (0..40).map(|name| match name % 5 {
        0 | 1 => write(name, None),
        2 => write(name, Some(2)),
        _ => write(name + 100, Some(3)),
    });
    drop(disk.write(later.collect(), AckLevel::Durable));
    let mut expected: Vec<(u8, u8)> = Vec::new();
    for name in 0..140u8 {
        match (name, name % 5) {
            (0..40, 2) => expected.push((name, 2)),
            (0..40, 3 | 4) if name % 2 == 0 => expected.push((name, 1)),
            (100.., 3 | 4) => expected.push((name, 3)),
            _ => {}
        }
    }
    for limit in [1, 2, 3, 7, 100] {
        let (mut scanned, mut after) = (Vec::new(), None::<Bytes>);
        loop {
            let page = disk.scan_queued(Keyspace::Data, &[1], after.as_deref(), limit);
            let page = page.expect("the in-memory store does not fail");
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            assert!(page.len() <= limit);
            scanned.extend(page.iter().map(|(row, value)| (row[1], value[0])));
        }
        assert_eq!(scanned, expected, "limit {limit}");
    }
}

#[tokio::test(start_paused = true)]
async fn pages_include_queued_writes_in_both_directions() {
    let write = |key: u8, value: Option<u8>| RowWrite {
        space: Keyspace::Data,
        row: Bytes::from(vec![1, key]),
        value: value.map(|value| Bytes::from(vec![value])),
    };
    for direction in [ScanDirection::Forward, ScanDirection::Reverse] {
        let store = Arc::new(MemoryStore::new());
        let (disk, _writer) =
            CommitQueue::on_task(store, Duration::from_secs(3600), None).expect("new");
        let applied = (0..10).map(|key| write(2 * key, Some(0))).collect();
        disk.write(applied, AckLevel::Written).done().await.expect("memory");
        // The writer is busy with its sync, so these stay in the queue.
        let queued = vec![write(2, None), write(4, Some(1)), write(5, Some(1)), write(30, Some(1))];
        drop(disk.write(queued, AckLevel::Written));
        let mut scan =
            RowScan { rows_max: 3, direction, ..RowScan::new(Keyspace::Data, &[1], None) };
        let mut found = Vec::new();
        loop {
            let page = disk.read_page(scan.clone()).await.expect("memory");
            found.extend(page.rows.iter().map(|(row, value)| (row[1], value[0])));
            scan.after = page.next;
            if scan.after.is_none() {
                break;
            }
        }
        let mut expected = vec![(0, 0), (4, 1), (5, 1)];
        expected.extend((3..10).map(|key| (2 * key, 0)).chain([(30, 1)]));
        if direction == ScanDirection::Reverse {
            expected.reverse();
        }
        assert_eq!(found, expected);
    }
}

/// Group 3 consists of deleted rows, and those in group 4 exceed what one seek may examine.
#[tokio::test(start_paused = true)]
async fn skip_scan_finds_each_prefix_among_deleted_and_queued_rows() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = Arc::new(EngineStore::open(directory.path()).expect("the store opens"));
    let (disk, _writer) =
        CommitQueue::on_task(store, Duration::from_secs(3600), None).expect("new");
    let rows = |group: u8, count: u8, exists: bool| {
        (0..count).map(move |key| RowWrite {
            space: Keyspace::Hints,
            row: vec![1, group, key].into(),
            value: exists.then(|| Bytes::from_static(b"v")),
        })
    };
    let stored = [0, 1, 3, 4, 255].into_iter().flat_map(|group| rows(group, 20, true));
    disk.write(stored.collect(), AckLevel::Written).done().await.expect("written");
    let deleted = rows(3, 20, false).chain(rows(4, 19, false));
    disk.write(deleted.collect(), AckLevel::Written).done().await.expect("written");
    drop(disk.write(rows(2, 1, true).collect(), AckLevel::Written)); // waits for the previous sync
    let part = Interval { from: vec![1, 1].into(), to: Some(vec![1, 4].into()) };
    for (within, expected) in [(Interval::default(), vec![0, 1, 2, 4, 255]), (part, vec![1, 2])] {
        let scan = RowScan { within, examined_max: 4, ..RowScan::new(Keyspace::Hints, &[1], None) };
        let found = disk.skip_scan(scan, 2).await.expect("the store is intact");
        let mut groups: Vec<u8> = found.iter().map(|row| row[1]).collect();
        groups.sort_unstable();
        assert_eq!(groups, expected);
    }
}
