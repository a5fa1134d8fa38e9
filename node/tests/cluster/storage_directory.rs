//! Tests of `node/src/storage/directory.rs`.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use atoll_node::storage::directory::{Directory, DirectoryError};
use atoll_ring::{ClusterId, NodeId};

fn open(path: &Path, node: u32, first: bool) -> Result<Directory, DirectoryError> {
    let directory = Directory::open(path, ClusterId([1; 16]), NodeId(node), first)?;
    directory.settle()?;
    Ok(directory)
}

/// Values and the store's journal are nobody else's business. A directory that somebody has made beforehand keeps what its
/// group may do.
#[test]
fn other_users_cannot_look_into_a_data_directory() {
    let temporary = tempfile::tempdir().expect("a directory");
    let mode_of = |path: &Path| {
        drop(open(path, 1, true).expect("empty"));
        fs::metadata(path).expect("it is there").permissions().mode() & 0o777
    };
    assert_eq!(mode_of(&temporary.path().join("new/data")), 0o700);
    let made = temporary.path().join("made");
    fs::create_dir(&made).expect("ours");
    fs::set_permissions(&made, Permissions::from_mode(0o755)).expect("ours");
    assert_eq!(mode_of(&made), 0o750);
}

/// Whatever was cut short before it was settled can be repeated, with the word that the directory is new or without.
#[test]
fn a_start_that_was_cut_short_can_be_repeated() {
    for first in [true, false] {
        let temporary = tempfile::tempdir().expect("a directory");
        let path = temporary.path();
        let cluster = ClusterId([1; 16]);
        let cut_short = Directory::open(path, cluster, NodeId(1), first).expect("empty");
        fs::create_dir(cut_short.store()).expect("ours");
        fs::write(cut_short.store().join("half"), "made").expect("ours");
        fs::write(path.join("identity.new"), "for").expect("ours");
        cut_short.mark().expect("ours").set(5);
        drop(cut_short);
        let again = open(path, 1, first).expect("again");
        assert_eq!(again.is_new(), first);
        assert_eq!(again.lost().is_some(), !first);
        assert!(!again.store().exists());
        assert_eq!(again.mark().expect("ours").read(), 0);
        fs::create_dir(again.store()).expect("ours");
        fs::write(again.store().join("whole"), "store").expect("ours");
        drop(again);
        assert_eq!(open(path, 1, false).expect("settled").lost(), None);
    }
}

/// A restore of a whole cluster that was interrupted left nodes that started empty, and a cluster that had never heard of its
/// keys. Now they do not start before it has ended.
#[test]
fn no_node_starts_in_the_middle_of_a_restore() {
    let temporary = tempfile::tempdir().expect("a directory");
    let path = temporary.path().join("data");
    let cluster = ClusterId([1; 16]);
    let serve = || Directory::open_to_serve(&path, cluster, NodeId(1), false);
    Directory::expect_data(&path).expect("writable");
    for _ in 0..2 {
        assert!(matches!(serve(), Err(DirectoryError::HalfRestored { .. })));
    }
    open(&path, 1, true).expect("the restore is repeated, and ends");
    serve().expect("it may start");
}

/// A node that was started while its restore ended looked first, waited for the lock, and set aside what had come meanwhile.
#[test]
fn whoever_waits_for_a_directory_finds_what_was_written_meanwhile() {
    let temporary = tempfile::tempdir().expect("a directory");
    let path = temporary.path();
    let restore = Directory::open(path, ClusterId([1; 16]), NodeId(1), true).expect("empty");
    let node = std::thread::scope(|threads| {
        let node = threads.spawn(|| open(path, 1, false));
        fs::create_dir(restore.store()).expect("ours");
        fs::write(restore.store().join("rows"), "restored").expect("ours");
        restore.settle().expect("writable");
        drop(restore);
        node.join().expect("it does not panic")
    });
    assert_eq!(node.expect("free again").lost(), None);
    assert!(path.join("store/rows").exists());
}

/// An empty directory is new only if somebody says so; otherwise what was in it is lost. That can be said once.
#[test]
fn an_empty_directory_is_new_or_lost() {
    let temporary = tempfile::tempdir().expect("a directory");
    let path = temporary.path().join("data");
    let directory = Directory::open(&path, ClusterId([1; 16]), NodeId(1), false).expect("empty");
    assert!(directory.lost().is_some_and(|lost| lost.contains("is empty")));
    drop(directory);
    let directory = open(&path, 1, true).expect("first");
    assert!(directory.is_new() && directory.lost().is_none());
    drop(directory);
    let directory = open(&path, 1, true).expect("a first start that was repeated");
    assert!(!directory.is_new());
    assert!(directory.lost().is_some_and(|lost| lost.contains("no data")));
}

/// A store without an identity was somebody's: it is set aside, as often as that happens, and never removed.
#[test]
fn a_store_without_an_identity_is_set_aside() {
    let temporary = tempfile::tempdir().expect("a directory");
    let path = temporary.path();
    for number in 1..=3 {
        drop(open(path, 1, true).expect("ours"));
        fs::create_dir_all(path.join("store")).expect("ours");
        fs::write(path.join("store/full"), number.to_string()).expect("ours");
        fs::remove_file(path.join("identity")).expect("there");
        drop(open(path, 1, false).expect("lost"));
        let aside = path.join(format!("store.aside-{number}/full"));
        assert_eq!(fs::read_to_string(aside).expect("set aside"), number.to_string());
    }
}

/// A copy knows where it comes from until it is settled at its new place. Nothing is missing from it, as far as one sees
/// from here.
#[test]
fn a_copy_knows_that_it_is_one() {
    let temporary = tempfile::tempdir().expect("a directory");
    let (original, copy) = (temporary.path().join("original"), temporary.path().join("copy"));
    drop(open(&original, 1, true).expect("first"));
    for folder in [&original, &copy] {
        fs::create_dir_all(folder.join("store")).expect("ours");
        fs::write(folder.join("store/full"), "data").expect("ours");
    }
    fs::copy(original.join("identity"), copy.join("identity")).expect("ours");
    let opened = Directory::open(&copy, ClusterId([1; 16]), NodeId(1), false).expect("a copy");
    assert_eq!(opened.lost(), None);
    assert!(opened.copied_from().is_some_and(|from| from.ends_with("original")));
    drop(opened);
    assert!(open(&copy, 1, false).expect("still a copy").copied_from().is_some());
    assert!(open(&copy, 1, false).expect("settled").copied_from().is_none());
    assert!(open(&original, 1, false).expect("untouched").copied_from().is_none());
}

#[test]
fn flipped_bit_in_an_identity_file_is_repaired_from_the_other_copy() {
    let temporary = tempfile::tempdir().expect("a directory");
    let path = temporary.path();
    drop(open(path, 1, true).expect("first"));
    fs::create_dir(path.join("store")).expect("ours");
    fs::write(path.join("store/full"), "data").expect("ours");
    let good = fs::read(path.join("identity")).expect("there");
    for at in 0..good.len() {
        let file = path.join(if at % 5 == 0 { "identity.copy" } else { "identity" });
        let mut flipped = good.clone();
        flipped[at] ^= 1 << (at % 8);
        fs::write(&file, flipped).expect("ours");
        let directory = open(path, 1, false).expect("one copy is intact");
        assert_eq!((directory.lost(), directory.copied_from()), (None, None), "byte {at}");
        assert_eq!(fs::read(&file).expect("there"), good, "byte {at}");
    }
}

#[test]
fn two_processes_cannot_share_a_directory() {
    let temporary = tempfile::tempdir().expect("a directory");
    let held = open(temporary.path(), 1, true).expect("first");
    assert!(matches!(open(temporary.path(), 1, false), Err(DirectoryError::InUse { .. })));
    drop(held);
    open(temporary.path(), 1, false).expect("free again");
}

#[test]
fn another_format_node_or_content_is_refused() {
    let temporary = tempfile::tempdir().expect("a directory");
    let path = temporary.path();
    drop(open(path, 1, true).expect("first"));
    assert!(matches!(open(path, 2, false), Err(DirectoryError::OtherNode { .. })));
    let text = fs::read_to_string(path.join("identity")).expect("there");
    fs::remove_file(path.join("identity.copy")).expect("there");
    fs::write(path.join("identity"), text.replace("format = 6", "format = 7")).expect("write");
    let Err(error) = open(path, 1, false) else { panic!("format 7 was accepted") };
    assert!(error.to_string().contains("data format 7"), "{error}");

    let foreign = tempfile::tempdir().expect("a directory");
    fs::write(foreign.path().join("thesis.txt"), "mine").expect("write");
    assert!(matches!(open(foreign.path(), 1, true), Err(DirectoryError::Foreign { .. })));
    assert!(matches!(open(foreign.path(), 1, false), Err(DirectoryError::Foreign { .. })));
}
