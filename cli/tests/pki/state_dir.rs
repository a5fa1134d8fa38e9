//! Tests of `cli/src/admin/pki/state_dir.rs`.

use std::fs;

use atoll_cli::admin::pki::state_dir::{SPEC_FILE, StateDir, StateDirError};

fn state_dir_with(names: &[&str]) -> (tempfile::TempDir, StateDir) {
    let dir = tempfile::tempdir().unwrap();
    let state_dir = StateDir::at(dir.path()).unwrap();
    for name in names {
        let entry = state_dir.entry(name).unwrap();
        fs::create_dir_all(&entry).unwrap();
        fs::write(entry.join(SPEC_FILE), "").unwrap();
    }
    (dir, state_dir)
}

/// The default is the most recently started testnet, or else the only one. The errors suggest a
/// next step.
#[test]
fn default_is_most_recently_started_testnet() {
    let (_dir, state_dir) = state_dir_with(&[]);
    let error = state_dir.resolve(None).unwrap_err().to_string();
    assert_eq!(error, "no testnet exists; start one: atoll testnet up");

    let (dir, state_dir) = state_dir_with(&["dev"]);
    let dev = dir.path().join("testnets/dev/profile.toml");
    assert_eq!(state_dir.resolve(None).unwrap(), dev);

    let (dir, state_dir) = state_dir_with(&["dev", "two"]);
    assert!(matches!(state_dir.resolve(None), Err(StateDirError::NoCurrent { .. })));
    state_dir.set_current("two").unwrap();
    let two = dir.path().join("testnets/two/profile.toml");
    assert_eq!(state_dir.resolve(None).unwrap(), two);
    state_dir.set_current("removed").unwrap();
    assert!(matches!(state_dir.resolve(None), Err(StateDirError::NoCurrent { .. })));
}

/// No other testnet is selected in its place.
#[test]
fn testnet_on_unmounted_disk_is_reported_as_missing() {
    let (dir, state_dir) = state_dir_with(&["other"]);
    let disk = dir.path().join("disk");
    fs::create_dir_all(&disk).unwrap();
    fs::write(disk.join(SPEC_FILE), "").unwrap();
    std::os::unix::fs::symlink(&disk, state_dir.entry("dev").unwrap()).unwrap();
    state_dir.set_current("dev").unwrap();
    assert_eq!(state_dir.pick(None).unwrap(), "dev");
    fs::rename(&disk, dir.path().join("unmounted")).unwrap();
    for mount_point in [false, true] {
        if mount_point {
            fs::create_dir(&disk).unwrap();
        }
        for name in [None, Some("dev")] {
            assert!(matches!(state_dir.pick(name), Err(StateDirError::Missing { .. })), "{name:?}");
        }
        assert_eq!(state_dir.all_missing().unwrap(), [("dev".to_owned(), disk.clone())]);
    }
    state_dir.forget("dev").unwrap();
    assert_eq!(state_dir.pick(None).unwrap(), "other");
}

/// An unknown name produces an error that lists the existing testnets.
#[test]
fn resolve_accepts_testnet_names_and_paths() {
    let (dir, state_dir) = state_dir_with(&["dev"]);
    let dev = dir.path().join("testnets/dev/profile.toml");
    assert_eq!(state_dir.resolve(Some("dev")).unwrap(), dev);
    let error = state_dir.resolve(Some("prod")).unwrap_err().to_string();
    assert_eq!(error, "there is no testnet named prod; existing testnets: dev");
    let file = dir.path().join("elsewhere.toml");
    assert!(matches!(state_dir.resolve(file.to_str()), Err(StateDirError::NoFile { .. })));
    fs::write(&file, "").unwrap();
    assert_eq!(state_dir.resolve(file.to_str()).unwrap(), file);
}

/// A name must be a plain directory name that cannot be mistaken for a path or a profile.
#[test]
fn invalid_testnet_names_are_rejected() {
    let (_dir, state_dir) = state_dir_with(&[]);
    for name in ["", ".", "..", "a/b", "-x", "dev.toml", "ä", &"x".repeat(65)] {
        assert!(state_dir.entry(name).is_err(), "{name:?}");
    }
    assert!(state_dir.entry("Dev-2_x").is_ok());
}
