//! Tests of `node/src/storage.rs`.

use atoll_node::storage::{
    Snapshot, Space, Store, Write, engine::EngineStore, memory::MemoryStore,
};
use bytes::Bytes;

fn write(row: &'static str, value: Option<&'static str>) -> Write {
    let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
    Write { space: Space::Data, row: bytes(row), value: value.map(bytes) }
}

fn rows(store: &dyn Store, prefix: &str, after: Option<&str>, limit: usize) -> Vec<String> {
    let after = after.map(str::as_bytes);
    let rows = store.scan(Space::Data, prefix.as_bytes(), after, limit).expect("it works");
    let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).expect("text");
    rows.into_iter().map(|(row, value)| text(row) + "=" + &text(value)).collect()
}

/// What the writer relies on, for each store: a batch may name a row several times and the last word counts, because
/// a group of writes becomes one batch; rows come in order, page by page, and spaces do not run into each other.
fn fill(store: &dyn Store) {
    let first = [write("a", Some("1")), write("b", Some("1")), write("b/1", Some("2"))];
    store.apply(&first).expect("it works");
    let again = [
        write("a", Some("2")),
        write("a", Some("3")),
        write("b", None),
        write("b", Some("4")),
        write("c", Some("5")),
        write("c", None),
        Write { space: Space::Hints, ..write("d", Some("elsewhere")) },
    ];
    store.apply(&again).expect("it works");
    store.sync().expect("it works");
}

/// A snapshot shows neither what was written after it nor that something was removed.
fn check_snapshot(store: &dyn Store) {
    let seen = |snapshot: &dyn Snapshot, after: Option<&str>| -> Vec<String> {
        let rows = snapshot.rows_after(Space::Data, after.map(str::as_bytes));
        rows.map(|row| format!("{:?}", row.expect("it works"))).collect()
    };
    let snapshot = store.snapshot();
    let before = seen(&*snapshot, None);
    assert_eq!(before.len(), 3);
    let writes = [write("a", Some("changed")), write("b", None), write("z", Some("new"))];
    store.apply(&writes).expect("it works");
    store.sync().expect("it works");
    assert_eq!(seen(&*snapshot, None), before);
    assert_eq!(seen(&*snapshot, Some("a")), before[1..]);
    assert_ne!(seen(&*store.snapshot(), None), before);
}

/// The numbers under which spaces stand in a backup.
#[test]
fn spaces_keep_their_numbers() {
    let names = Space::ALL.map(|space| (space as u8, format!("{space:?}")));
    let expected = ["Data", "Hints", "Meta", "Digests", "Quarantine", "Mirror"];
    assert_eq!(names, [0, 1, 2, 3, 4, 5].map(|number| (number, expected[number as usize].into())));
}

fn check(store: &dyn Store) {
    assert_eq!(rows(store, "", None, 9), ["a=3", "b=4", "b/1=2"]);
    assert_eq!(rows(store, "b", None, 9), ["b=4", "b/1=2"]);
    assert_eq!(rows(store, "b", Some("b"), 9), ["b/1=2"]);
    assert_eq!(rows(store, "", None, 2), ["a=3", "b=4"]);
    assert_eq!(store.get(Space::Data, b"a").expect("it works").as_deref(), Some(&b"3"[..]));
    assert_eq!(store.get(Space::Data, b"c").expect("it works"), None);
    assert_eq!(store.get(Space::Data, b"d").expect("it works"), None);
}

#[test]
fn both_stores_behave_alike() {
    let memory = MemoryStore::new();
    fill(&memory);
    check(&memory);
    memory.crash(0);
    check(&memory);
    check_snapshot(&memory);

    let temporary = tempfile::tempdir().expect("a directory");
    let disk = EngineStore::open(temporary.path()).expect("new");
    fill(&disk);
    check(&disk);
    drop(disk);
    let again = EngineStore::open(temporary.path()).expect("again");
    check(&again);
    check_snapshot(&again);
}

/// A real disk tells how much is free, as `df` would: not more than there is, and not nothing.
#[test]
fn a_real_disk_tells_its_room() {
    let temporary = tempfile::tempdir().expect("a directory");
    let disk = EngineStore::open(temporary.path()).expect("new");
    let room = disk.room().expect("the system tells");
    assert!(room.free_bytes > 0 && room.free_bytes <= room.total_bytes, "{room:?}");
}
