//! Reserves the directory of a testnet: inside the state directory, or at `--dir` with a symlink
//! from the state directory.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use atoll_cli::exit::{CliError, CliResult};
use atoll_transport::volume;

use crate::{
    files::{self, FileError},
    spec::{FILE, TestnetSpec},
    state_dir::{StateDir, StateDirError},
    testnet::canonical,
};

/// Creates the testnet's directory if necessary, links its name to it, and returns the canonical
/// path.
///
/// Claiming the same directory again succeeds; the testnet's lock serializes its use. A registered
/// directory that is missing is an error, because its disk may be unmounted. If it was moved,
/// `requested` gives the new location.
pub(crate) fn claim(
    state_dir: &StateDir,
    name: &str,
    requested: Option<&Path>,
) -> CliResult<PathBuf> {
    let entry = state_dir.entry(name)?;
    let was_moved = requested
        .is_some_and(|requested| requested.join(FILE).is_file() && !entry.join(FILE).is_file());
    if let Some(dir) = state_dir.missing(name)
        && !was_moved
    {
        return Err(StateDirError::Missing { name: name.to_owned(), dir }.into());
    }
    let Some(requested) = requested else {
        files::create_private_dir(&entry)?;
        return Ok(canonical(&entry)?);
    };
    if was_moved {
        check_name(requested, name)?;
    } else if requested.exists() && !entry.join(FILE).exists() && !is_vacant(requested)? {
        // The other files would be deleted with the testnet.
        return Err(CliError::refused(format!("--dir {} is not empty", requested.display()))
            .hint("choose a directory that is empty or does not exist"));
    }
    if !entry.join(FILE).exists() {
        // Clean up after a failed attempt. A directory that is not empty is kept.
        let _ = fs::remove_dir(&entry);
        if entry.is_symlink() {
            files::remove(&entry)?;
        }
    }
    if !entry.exists() {
        files::create_private_dir(requested)?;
        let target = canonical(requested)?;
        let parent = entry.parent().expect("an entry is inside the state directory");
        volume::create_dir(parent, volume::DEFAULT_MODE)
            .map_err(FileError::context("create the directory", parent))?;
        symlink(&target, &entry).map_err(FileError::context("link", &entry))?;
    }
    let actual = canonical(&entry)?;
    if fs::canonicalize(requested).is_ok_and(|requested| requested == actual) {
        return Ok(actual);
    }
    let requested = requested.display();
    let actual = actual.display();
    let message =
        format!("cannot use --dir {requested}: testnet {name} already exists in {actual}");
    Err(CliError::refused(message).hint("leave out --dir, or choose another --name"))
}

/// Fails if the directory belongs to another testnet.
fn check_name(dir: &Path, name: &str) -> CliResult {
    match TestnetSpec::load(dir)? {
        Some(spec) if spec.name != name => {
            let message = format!("--dir {} already contains testnet {}", dir.display(), spec.name);
            Err(CliError::refused(message).hint(format!("--name {}", spec.name)))
        }
        _ => Ok(()),
    }
}

/// Returns true if the directory is empty except for the lock file of a failed attempt.
fn is_vacant(dir: &Path) -> Result<bool, FileError> {
    let names = volume::entries(dir).map_err(FileError::context("read", dir))?;
    Ok(names.iter().all(|name| name == "lock"))
}

#[cfg(test)]
mod tests {
    use atoll_ring::ClusterId;

    use super::*;
    use crate::spec::SpecOverrides;

    #[test]
    fn claim_uses_state_dir_or_requested_dir_consistently() {
        let dir = tempfile::tempdir().unwrap();
        let path_for = |name: &str| dir.path().canonicalize().unwrap().join(name);
        let state_dir = StateDir::at(&path_for("state")).unwrap();
        assert_eq!(claim(&state_dir, "dev", None).unwrap(), path_for("state/testnets/dev"));
        assert_eq!(claim(&state_dir, "dev", None).unwrap(), path_for("state/testnets/dev"));

        let big = path_for("big");
        assert_eq!(claim(&state_dir, "big", Some(&big)).unwrap(), big);
        fs::write(big.join(FILE), "").unwrap();
        assert_eq!(claim(&state_dir, "big", None).unwrap(), big);
        assert_eq!(claim(&state_dir, "big", Some(&big)).unwrap(), big);
        let other = claim(&state_dir, "big", Some(&path_for("other")));
        assert!(other.unwrap_err().message.contains("testnet big already exists in"));
        let second = claim(&state_dir, "second", Some(&big));
        assert!(
            second.unwrap_err().message.starts_with("cannot parse"),
            "the directory contains a corrupt testnet"
        );
    }

    /// A testnet on an unmounted disk must not be recreated.
    #[test]
    fn missing_dir_is_rejected_and_moved_dir_is_relinked() {
        let dir = tempfile::tempdir().unwrap();
        let state_dir = StateDir::at(&dir.path().join("state")).unwrap();
        let (big, moved) = (dir.path().join("big"), dir.path().join("moved"));
        claim(&state_dir, "big", Some(&big)).unwrap();
        let overrides = SpecOverrides { name: Some("big".into()), ..SpecOverrides::default() };
        overrides.resolve(ClusterId([7; 16])).unwrap().0.save(&big).unwrap();
        fs::rename(&big, &moved).unwrap();
        for requested in [None, Some(big.as_path())] {
            let error = claim(&state_dir, "big", requested).unwrap_err();
            assert!(error.hint.is_some_and(|hint| hint.starts_with("mount its disk")));
        }
        let other = claim(&state_dir, "other", Some(&moved));
        assert!(other.unwrap_err().message.ends_with("already contains testnet big"));
        assert_eq!(claim(&state_dir, "big", Some(&moved)).unwrap(), canonical(&moved).unwrap());
        assert_eq!(state_dir.names().unwrap(), ["big"]);

        fs::remove_dir_all(&moved).unwrap();
        state_dir.forget("big").unwrap();
        assert!(claim(&state_dir, "big", None).unwrap().is_dir());
    }
}
