//! Tests of `node/pki/src/home.rs`.

use std::fs;

use atoll_pki::home::{Home, HomeError, SPEC_FILE};

fn home_with(names: &[&str]) -> (tempfile::TempDir, Home) {
    let folder = tempfile::tempdir().unwrap();
    let home = Home::at(folder.path()).unwrap();
    for name in names {
        let entry = home.entry(name).unwrap();
        fs::create_dir_all(&entry).unwrap();
        fs::write(entry.join(SPEC_FILE), "").unwrap();
    }
    (folder, home)
}

/// Without a name it is the testnet started last, then the only one; and each way to have none says what to do.
#[test]
fn the_testnet_started_last_is_meant() {
    let (_folder, home) = home_with(&[]);
    let error = home.resolve(None).unwrap_err().to_string();
    assert_eq!(error, "no testnet is known; start one: atoll testnet up");

    let (folder, home) = home_with(&["dev"]);
    let dev = folder.path().join("testnets/dev/profile.toml");
    assert_eq!(home.resolve(None).unwrap(), dev);

    let (folder, home) = home_with(&["dev", "two"]);
    assert!(matches!(home.resolve(None), Err(HomeError::NoneCurrent { .. })));
    home.set_current("two").unwrap();
    let two = folder.path().join("testnets/two/profile.toml");
    assert_eq!(home.resolve(None).unwrap(), two);
    home.set_current("removed").unwrap();
    assert!(matches!(home.resolve(None), Err(HomeError::NoneCurrent { .. })));
}

/// Who leaves gives the place back, and not if it has another by now.
#[test]
fn the_place_of_the_last_one_is_given_back() {
    let (_folder, home) = home_with(&["dev", "two", "guest"]);
    for (current, before, after) in [
        ("guest", Some("dev"), Some("dev")),
        ("guest", None, None),
        ("two", Some("dev"), Some("two")),
        ("two", None, Some("two")),
    ] {
        home.set_current(current).unwrap();
        home.give_back_current("guest", before).unwrap();
        assert_eq!(home.current().unwrap().as_deref(), after);
    }
}

/// A testnet on a disk that is not mounted is missed by name, and nobody else takes its place.
#[test]
fn a_testnet_whose_disk_is_not_mounted() {
    let (folder, home) = home_with(&["other"]);
    let disk = folder.path().join("disk");
    fs::create_dir_all(&disk).unwrap();
    fs::write(disk.join(SPEC_FILE), "").unwrap();
    std::os::unix::fs::symlink(&disk, home.entry("dev").unwrap()).unwrap();
    home.set_current("dev").unwrap();
    assert_eq!(home.pick(None).unwrap(), "dev");
    fs::rename(&disk, folder.path().join("unmounted")).unwrap();
    for mount_point in [false, true] {
        if mount_point {
            fs::create_dir(&disk).unwrap();
        }
        for name in [None, Some("dev")] {
            assert!(matches!(home.pick(name), Err(HomeError::Missing { .. })), "{name:?}");
        }
        assert_eq!(home.all_missing().unwrap(), [("dev".to_owned(), disk.clone())]);
    }
    home.forget("dev").unwrap();
    assert_eq!(home.pick(None).unwrap(), "other");
}

/// A name is looked up, a path is taken as it is, and a wrong one says what there is.
#[test]
fn names_and_files() {
    let (folder, home) = home_with(&["dev"]);
    let dev = folder.path().join("testnets/dev/profile.toml");
    assert_eq!(home.resolve(Some("dev")).unwrap(), dev);
    let error = home.resolve(Some("prod")).unwrap_err().to_string();
    assert_eq!(error, "no testnet is called prod; known are: dev");
    let file = folder.path().join("elsewhere.toml");
    assert!(matches!(home.resolve(file.to_str()), Err(HomeError::NoFile { .. })));
    fs::write(&file, "").unwrap();
    assert_eq!(home.resolve(file.to_str()).unwrap(), file);
}

/// A name is a folder's name, never a path and never a file of ours.
#[test]
fn bad_names() {
    let (_folder, home) = home_with(&[]);
    for name in ["", ".", "..", "a/b", "-x", "dev.toml", "ä", &"x".repeat(65)] {
        assert!(home.entry(name).is_err(), "{name:?}");
    }
    assert!(home.entry("Dev-2_x").is_ok());
}
