//! Tests of `node/src/storage/directory.rs`.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use atoll_node::storage::directory::{DataDirectory, DirectoryError};
use atoll_ring::{ClusterId, NodeId};

fn open(path: &Path, node: u32, first: bool) -> Result<DataDirectory, DirectoryError> {
    let directory = DataDirectory::open(path, ClusterId([1; 16]), NodeId(node), first)?;
    directory.commit_identity()?;
    Ok(directory)
}

/// A directory that already exists keeps its group permissions.
#[test]
fn data_directory_is_inaccessible_to_other_users() {
    let temporary = tempfile::tempdir().expect("a directory");
    let mode_of = |path: &Path| {
        drop(open(path, 1, true).expect("empty"));
        fs::metadata(path).expect("it exists").permissions().mode() & 0o777
    };
    assert_eq!(mode_of(&temporary.path().join("new/data")), 0o700);
    let existing = temporary.path().join("made");
    fs::create_dir(&existing).expect("test file I/O succeeds");
    fs::set_permissions(&existing, Permissions::from_mode(0o755)).expect("test file I/O succeeds");
    assert_eq!(mode_of(&existing), 0o750);
}

/// This holds with and without `--first-start`.
#[test]
fn interrupted_start_can_be_repeated() {
    for first in [true, false] {
        let temporary = tempfile::tempdir().expect("a directory");
        let path = temporary.path();
        let cluster = ClusterId([1; 16]);
        let interrupted = DataDirectory::open(path, cluster, NodeId(1), first).expect("empty");
        fs::create_dir(interrupted.store()).expect("test file I/O succeeds");
        fs::write(interrupted.store().join("half"), "made").expect("test file I/O succeeds");
        fs::write(path.join("identity.new"), "for").expect("test file I/O succeeds");
        interrupted.mark().expect("test file I/O succeeds").set(5);
        drop(interrupted);
        let reopened = open(path, 1, first).expect("the directory reopens");
        assert_eq!(reopened.is_new(), first);
        assert_eq!(reopened.lost().is_some(), !first);
        assert!(!reopened.store().exists());
        assert_eq!(reopened.mark().expect("test file I/O succeeds").read(), 0);
        fs::create_dir(reopened.store()).expect("test file I/O succeeds");
        fs::write(reopened.store().join("whole"), "store").expect("test file I/O succeeds");
        drop(reopened);
        assert_eq!(open(path, 1, false).expect("the directory is initialized").lost(), None);
    }
}

/// Regression test: after an interrupted restore of an entire cluster, the nodes started empty and
/// the cluster had lost its keys.
#[test]
fn no_node_starts_in_the_middle_of_a_restore() {
    let temporary = tempfile::tempdir().expect("a directory");
    let path = temporary.path().join("data");
    let cluster = ClusterId([1; 16]);
    let serve = || DataDirectory::open_to_serve(&path, cluster, NodeId(1), false);
    DataDirectory::mark_restoring(&path).expect("writable");
    for _ in 0..2 {
        assert!(matches!(serve(), Err(DirectoryError::HalfRestored { .. })));
    }
    open(&path, 1, true).expect("the restore is repeated, and ends");
    serve().expect("it may start");
}

/// Regression test: a node that started as its restore finished inspected the directory, waited for
/// the lock, and then set aside the data restored in the meantime.
#[test]
fn directory_is_inspected_only_after_its_lock_is_acquired() {
    let temporary = tempfile::tempdir().expect("a directory");
    let path = temporary.path();
    let restore = DataDirectory::open(path, ClusterId([1; 16]), NodeId(1), true).expect("empty");
    let node = std::thread::scope(|threads| {
        let node = threads.spawn(|| open(path, 1, false));
        fs::create_dir(restore.store()).expect("test file I/O succeeds");
        fs::write(restore.store().join("rows"), "restored").expect("test file I/O succeeds");
        restore.commit_identity().expect("writable");
        drop(restore);
        node.join().expect("it does not panic")
    });
    assert_eq!(node.expect("free again").lost(), None);
    assert!(path.join("store/rows").exists());
}

/// An empty directory counts as new only on an explicit first start, which applies once. Otherwise
/// its data is considered lost.
#[test]
fn empty_directory_is_data_loss_except_on_a_first_start() {
    let temporary = tempfile::tempdir().expect("a directory");
    let path = temporary.path().join("data");
    let directory =
        DataDirectory::open(&path, ClusterId([1; 16]), NodeId(1), false).expect("empty");
    assert!(directory.lost().is_some_and(|lost| lost.contains("is empty")));
    drop(directory);
    let directory = open(&path, 1, true).expect("first");
    assert!(directory.is_new() && directory.lost().is_none());
    drop(directory);
    let directory = open(&path, 1, true).expect("a first start that was repeated");
    assert!(!directory.is_new());
    assert!(directory.lost().is_some_and(|lost| lost.contains("no data")));
}

/// Such a store may hold the only copy of its data, in any format.
#[test]
fn a_store_without_an_identity_is_refused() {
    let temporary = tempfile::tempdir().expect("a directory");
    let path = temporary.path();
    drop(open(path, 1, true).expect("test file I/O succeeds"));
    fs::create_dir_all(path.join("store")).expect("test file I/O succeeds");
    fs::write(path.join("store/full"), "data").expect("test file I/O succeeds");
    for name in ["identity", "identity.copy"] {
        fs::remove_file(path.join(name)).expect("the file exists");
        for first in [true, false] {
            assert!(matches!(open(path, 1, first), Err(DirectoryError::NoIdentity { .. })));
        }
    }
    assert!(path.join("store/full").exists());
}

/// A copied directory reports its origin until it has been opened and synced at its new location.
/// It is not reported as having lost data.
#[test]
fn copied_directory_reports_its_origin() {
    let temporary = tempfile::tempdir().expect("a directory");
    let (original, copy) = (temporary.path().join("original"), temporary.path().join("copy"));
    drop(open(&original, 1, true).expect("first"));
    for dir in [&original, &copy] {
        fs::create_dir_all(dir.join("store")).expect("test file I/O succeeds");
        fs::write(dir.join("store/full"), "data").expect("test file I/O succeeds");
    }
    fs::copy(original.join("identity"), copy.join("identity")).expect("test file I/O succeeds");
    let opened = DataDirectory::open(&copy, ClusterId([1; 16]), NodeId(1), false).expect("a copy");
    assert_eq!(opened.lost(), None);
    assert!(opened.copied_from().is_some_and(|from| from.ends_with("original")));
    drop(opened);
    assert!(open(&copy, 1, false).expect("still a copy").copied_from().is_some());
    assert!(open(&copy, 1, false).expect("the directory is initialized").copied_from().is_none());
    assert!(open(&original, 1, false).expect("untouched").copied_from().is_none());
}

#[test]
fn flipped_bit_in_an_identity_file_is_repaired_from_the_other_copy() {
    let temporary = tempfile::tempdir().expect("a directory");
    let path = temporary.path();
    drop(open(path, 1, true).expect("first"));
    fs::create_dir(path.join("store")).expect("test file I/O succeeds");
    fs::write(path.join("store/full"), "data").expect("test file I/O succeeds");
    let good = fs::read(path.join("identity")).expect("the file exists");
    for at in 0..good.len() {
        let file = path.join(if at % 5 == 0 { "identity.copy" } else { "identity" });
        let mut flipped = good.clone();
        flipped[at] ^= 1 << (at % 8);
        fs::write(&file, flipped).expect("test file I/O succeeds");
        let directory = open(path, 1, false).expect("one copy is intact");
        assert_eq!((directory.lost(), directory.copied_from()), (None, None), "byte {at}");
        assert_eq!(fs::read(&file).expect("the file exists"), good, "byte {at}");
    }
}

#[test]
fn two_processes_cannot_share_a_directory() {
    let temporary = tempfile::tempdir().expect("a directory");
    let locked = open(temporary.path(), 1, true).expect("first");
    assert!(matches!(open(temporary.path(), 1, false), Err(DirectoryError::InUse { .. })));
    drop(locked);
    open(temporary.path(), 1, false).expect("free again");
}

#[test]
fn directory_with_another_format_node_or_content_is_rejected() {
    let temporary = tempfile::tempdir().expect("a directory");
    let path = temporary.path();
    drop(open(path, 1, true).expect("first"));
    assert!(matches!(open(path, 2, false), Err(DirectoryError::OtherNode { .. })));
    let text = fs::read_to_string(path.join("identity")).expect("the file exists");
    fs::remove_file(path.join("identity.copy")).expect("the file exists");
    fs::write(path.join("identity"), text.replace("format = 15", "format = 99")).expect("write");
    let Err(error) = open(path, 1, false) else { panic!("format 99 was accepted") };
    assert!(error.to_string().contains("data format 99"), "{error}");

    let foreign = tempfile::tempdir().expect("a directory");
    fs::write(foreign.path().join("thesis.txt"), "mine").expect("write");
    assert!(matches!(open(foreign.path(), 1, true), Err(DirectoryError::Foreign { .. })));
    assert!(matches!(open(foreign.path(), 1, false), Err(DirectoryError::Foreign { .. })));
}
