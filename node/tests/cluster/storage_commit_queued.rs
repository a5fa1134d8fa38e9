//! Tests of `node/src/storage/commit/queued.rs`.

use std::{sync::Arc, time::Duration};

use atoll_node::storage::{Space, Write, commit::Disk, memory::MemoryStore};
use atoll_wire::Ack;
use bytes::Bytes;

/// Page by page a scan sees each row once and as it will be, whatever is applied, queued or queued to go.
#[tokio::test(start_paused = true)]
async fn a_scan_of_what_is_queued_misses_nothing() {
    let store = Arc::new(MemoryStore::new());
    let (disk, _writer) = Disk::on_task(store, Duration::from_millis(2), None).expect("new");
    let write = |name: u8, value: Option<u8>| Write {
        space: Space::Data,
        row: vec![1, name].into(),
        value: value.map(|value| vec![value].into()),
    };
    let applied = (0..40).step_by(2).map(|name| write(name, Some(1))).collect();
    disk.write(applied, Ack::Durable).done().await.expect("memory");
    let later = (0..40).map(|name| match name % 5 {
        0 | 1 => write(name, None),
        2 => write(name, Some(2)),
        _ => write(name + 100, Some(3)),
    });
    drop(disk.write(later.collect(), Ack::Durable));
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
        let (mut seen, mut after) = (Vec::new(), None::<Bytes>);
        loop {
            let page = disk.scan_queued(Space::Data, &[1], after.as_deref(), limit);
            let page = page.expect("memory");
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            assert!(page.len() <= limit);
            seen.extend(page.iter().map(|(row, value)| (row[1], value[0])));
        }
        assert_eq!(seen, expected, "limit {limit}");
    }
}
