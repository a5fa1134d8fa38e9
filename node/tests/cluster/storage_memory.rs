//! Tests of `node/src/storage/memory.rs`.

use atoll_node::storage::{Keyspace, RowWrite, Store, memory::MemoryStore};
use bytes::Bytes;

/// A crash preserves all synced data and a prefix of the later batches. Batches are atomic, and
/// none survives without the earlier ones.
#[test]
fn crash_keeps_a_prefix_of_complete_batches() {
    let row = |name: &'static str| RowWrite {
        space: Keyspace::Data,
        row: Bytes::from_static(name.as_bytes()),
        value: Some(Bytes::from_static(b"v")),
    };
    let batches = [[row("b1"), row("b2")], [row("c1"), row("c2")], [row("d1"), row("d2")]];
    for keep in 0..=batches.len() {
        let store = MemoryStore::new();
        store.apply(&[row("a")]).expect("the in-memory store does not fail");
        store.sync().expect("the in-memory store does not fail");
        for batch in &batches {
            store.apply(batch).expect("the in-memory store does not fail");
        }
        store.crash(keep);
        let holds = |name: &str| {
            store
                .get(Keyspace::Data, name.as_bytes())
                .expect("the in-memory store does not fail")
                .is_some()
        };
        assert!(holds("a"), "synced, keep={keep}");
        for (index, batch) in batches.iter().enumerate() {
            for write in batch {
                let name = std::str::from_utf8(&write.row).expect("text");
                assert_eq!(holds(name), index < keep, "{name}, keep={keep}");
            }
        }
    }
}

/// Entire batches are reverted even if they were synced, and rows return to their previous values.
#[test]
fn lost_tail_reverts_the_newest_batches() {
    let write = |row: &'static str, value: Option<&'static str>| RowWrite {
        space: Keyspace::Data,
        row: Bytes::from_static(row.as_bytes()),
        value: value.map(|value| Bytes::from_static(value.as_bytes())),
    };
    let batches = [
        vec![write("a", Some("1")), write("b", Some("1"))],
        vec![write("a", Some("2")), write("a", Some("3"))],
        vec![write("b", None), write("c", Some("1"))],
    ];
    let synced_rows = |store: &MemoryStore| -> Vec<String> {
        let rows = store.synced(Keyspace::Data);
        let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).expect("text");
        rows.into_iter().map(|(row, value)| text(row) + &text(value)).collect()
    };
    for lost in 0..=4 {
        let store = MemoryStore::new();
        for batch in &batches {
            store
                .apply(batch)
                .and_then(|()| store.sync())
                .expect("the in-memory store does not fail");
        }
        store.apply(&[write("d", Some("1"))]).expect("the in-memory store does not fail");
        let copy = store.copy();
        assert_eq!(store.lose_tail(lost), lost.min(3));
        let left: &[&str] = match lost {
            0 => &["a3", "c1"],
            1 => &["a3", "b1"],
            2 => &["a1", "b1"],
            _ => &[],
        };
        assert_eq!(synced_rows(&store), left, "{lost} lost");
        assert_eq!(store.unsynced(), 0);
        store.restore(&copy);
        assert_eq!(synced_rows(&store), ["a3", "c1"], "restored");
        store.wipe();
        assert!(synced_rows(&store).is_empty());
    }
}
