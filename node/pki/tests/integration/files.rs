//! Tests of `node/pki/src/files.rs`.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

use atoll_pki::files::{SECRET, folder_of, make_folder, read, remove, write};

/// A secret is never readable by others, also if a crash left a wide file in the way; writing again replaces.
#[test]
fn a_secret_is_for_its_owner_only() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("secret");
    fs::write(folder.path().join("secret.new"), "left over").unwrap();
    for text in ["first", "second"] {
        write(&path, text, SECRET).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(read(&path).unwrap().as_deref(), Some(text));
    }
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
}

/// A bare name, as people type it, lies in the current folder.
#[test]
fn a_bare_name_lies_here() {
    assert_eq!(folder_of(Path::new("n4.join")), Path::new("."));
    assert_eq!(folder_of(Path::new("x/n4.join")), Path::new("x"));
}

/// Removing what is not there is done already; a link is removed, and not what it points to.
#[test]
fn removing() {
    let folder = tempfile::tempdir().unwrap();
    let (target, link) = (folder.path().join("target"), folder.path().join("link"));
    make_folder(&target.join("deep")).unwrap();
    std::os::unix::fs::symlink(&target, &link).unwrap();
    remove(&link).unwrap();
    assert!(target.join("deep").is_dir());
    remove(&target).unwrap();
    remove(&target).unwrap();
    assert!(!target.exists());
}
