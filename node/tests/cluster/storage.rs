//! Tests of `node/src/storage.rs`.

use atoll_node::storage::{
    Keyspace, RowWrite, Store,
    checkpoint::{CheckpointFile, ReadOnlyFile, open_read_only},
    engine::EngineStore,
    memory::MemoryStore,
    scan_rows,
};
use bytes::Bytes;

fn write(row: &'static str, value: Option<&'static str>) -> RowWrite {
    let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
    RowWrite { space: Keyspace::Data, row: bytes(row), value: value.map(bytes) }
}

fn rows(store: &dyn Store, prefix: &str, after: Option<&str>, limit: usize) -> Vec<String> {
    let after = after.map(str::as_bytes);
    let rows = scan_rows(store, Keyspace::Data, prefix.as_bytes(), after, limit)
        .expect("the store operation succeeds");
    let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).expect("text");
    rows.into_iter().map(|(row, value)| text(row) + "=" + &text(value)).collect()
}

/// Writes batches that exercise what the commit queue relies on in each store: the last write to a
/// row in a batch wins, scans return rows in order and by page, and keyspaces are separate.
fn fill(store: &dyn Store) {
    let first = [write("a", Some("1")), write("b", Some("1")), write("b/1", Some("2"))];
    store.apply(&first).expect("the store operation succeeds");
    let again = [
        write("a", Some("2")),
        write("a", Some("3")),
        write("b", None),
        write("b", Some("4")),
        write("c", Some("5")),
        write("c", None),
        RowWrite { space: Keyspace::Hints, ..write("d", Some("elsewhere")) },
    ];
    store.apply(&again).expect("the store operation succeeds");
    store.sync().expect("the store operation succeeds");
}

/// Checks that a checkpoint is unaffected by later writes and deletes.
fn check_snapshot(store: &dyn Store) {
    let rows =
        |store: &dyn Store| scan_rows(store, Keyspace::Data, b"", None, 9).expect("readable");
    let (checkpoint, before) = (store.checkpoint().expect("the store is intact"), rows(store));
    assert_eq!(before.len(), 3);
    let writes = [write("a", Some("changed")), write("b", None), write("z", Some("new"))];
    store.apply(&writes).expect("the store operation succeeds");
    store.sync().expect("the store operation succeeds");
    let copy = |source: CheckpointFile| {
        let mut bytes = vec![0; source.bytes as usize];
        source.file.read_at(&mut bytes, 0).expect("readable");
        let read_at = Box::new(move |buffer: &mut [u8], at: u64| {
            buffer.copy_from_slice(&bytes[at as usize..][..buffer.len()]);
            Ok(())
        });
        (source.name, ReadOnlyFile { bytes: source.bytes, read_at })
    };
    assert_eq!(rows(&open_read_only(checkpoint.into_iter().map(copy)).expect("opens")), before);
    assert_ne!(rows(store), before);
}

/// Backups identify keyspaces by these numbers.
#[test]
fn keyspace_numbers_are_stable() {
    let names = Keyspace::ALL.map(|space| (space as u8, format!("{space:?}")));
    let expected = [
        "Data",
        "Hints",
        "Meta",
        "Digests",
        "Quarantine",
        "Mirror",
        "Lifetimes",
        "Trees",
        "ValueIndex",
        "Feed",
        "SecondaryIndex",
    ];
    assert!(names.into_iter().eq((0..).zip(expected.map(String::from))));
}

fn check(store: &dyn Store) {
    assert_eq!(rows(store, "", None, 9), ["a=3", "b=4", "b/1=2"]);
    assert_eq!(rows(store, "b", None, 9), ["b=4", "b/1=2"]);
    assert_eq!(rows(store, "b", Some("b"), 9), ["b/1=2"]);
    assert_eq!(rows(store, "", None, 2), ["a=3", "b=4"]);
    assert_eq!(
        store.read(Keyspace::Data, b"a").expect("the store operation succeeds").as_deref(),
        Some(&b"3"[..])
    );
    assert_eq!(store.read(Keyspace::Data, b"c").expect("the store operation succeeds"), None);
    assert_eq!(store.read(Keyspace::Data, b"d").expect("the store operation succeeds"), None);
}

#[test]
fn memory_and_engine_stores_behave_identically() {
    let memory = MemoryStore::new();
    fill(&memory);
    check(&memory);
    memory.crash(0);
    check(&memory);
    check_snapshot(&memory);

    let temporary = tempfile::tempdir().expect("a directory");
    let disk = EngineStore::open(temporary.path()).expect("the store opens");
    fill(&disk);
    check(&disk);
    drop(disk);
    let reopened = EngineStore::open(temporary.path()).expect("the store reopens");
    check(&reopened);
    check_snapshot(&reopened);
}

/// The free space is positive and at most the total.
#[test]
fn engine_store_reports_its_free_space() {
    let temporary = tempfile::tempdir().expect("a directory");
    let disk = EngineStore::open(temporary.path()).expect("the store opens");
    let space = disk.capacity().expect("the OS reports the free space");
    assert!(space.free_bytes > 0 && space.free_bytes <= space.total_bytes, "{space:?}");
}
