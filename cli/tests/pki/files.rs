//! Tests of `cli/src/admin/pki/files.rs`.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

use atoll_cli::admin::pki::files::{SECRET, create_private_dir, parent_dir, read, remove, write};

/// This holds even if the file existed with wider permissions.
#[test]
fn secret_is_readable_only_by_its_owner() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("secret");
    fs::write(dir.path().join("secret"), "public").unwrap();
    for text in ["first", "second"] {
        write(&path, text, SECRET).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(read(&path).unwrap().as_deref(), Some(text));
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn concurrent_writes_of_one_path_all_succeed() {
    let dir = tempfile::tempdir().unwrap();
    let path = &dir.path().join("current");
    std::thread::scope(|scope| {
        for text in ["a", "bb", "ccc", "dddd"] {
            scope.spawn(move || {
                for _ in 0..25 {
                    write(path, text, SECRET).unwrap();
                    assert_ne!(read(path).unwrap().unwrap(), "", "a partial file is visible");
                }
            });
        }
    });
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn parent_of_bare_file_name_is_current_directory() {
    assert_eq!(parent_dir(Path::new("n4.join")), Path::new("."));
    assert_eq!(parent_dir(Path::new("x/n4.join")), Path::new("x"));
}

#[test]
fn remove_is_idempotent_and_does_not_follow_symlinks() {
    let dir = tempfile::tempdir().unwrap();
    let (target, link) = (dir.path().join("target"), dir.path().join("link"));
    create_private_dir(&target.join("deep")).unwrap();
    std::os::unix::fs::symlink(&target, &link).unwrap();
    remove(&link).unwrap();
    assert!(target.join("deep").is_dir());
    remove(&target).unwrap();
    remove(&target).unwrap();
    assert!(!target.exists());
}
