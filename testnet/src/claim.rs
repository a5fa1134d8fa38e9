//! Reserves the directory of a testnet: inside the state directory, or at `--dir` with a symlink
//! from the state directory.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use atoll_transport::volume;

use crate::{
    files::{self, FileError},
    spec::{FILE, SpecError, TestnetSpec},
    state_dir::{StateDir, StateDirError},
    testnet::canonical,
};

/// An error from reserving the directory of a testnet.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    /// The name is invalid or its directory is missing.
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    /// A file system operation failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// The testnet already exists in another directory.
    #[error("cannot use --dir {}: testnet {name} already exists in {}", requested.display(), actual.display())]
    DirMismatch {
        /// The testnet.
        name: String,
        /// The requested directory.
        requested: PathBuf,
        /// The testnet's actual directory.
        actual: PathBuf,
    },
    /// The directory belongs to another testnet.
    #[error("--dir {} already contains testnet {name}", dir.display())]
    OtherTestnet {
        /// The directory.
        dir: PathBuf,
        /// The testnet.
        name: String,
    },
    /// The settings in the directory cannot be used.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// The directory contains other files, which would be deleted with the testnet.
    #[error("--dir {} is not empty", dir.display())]
    NotEmpty {
        /// The directory.
        dir: PathBuf,
    },
}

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
) -> Result<PathBuf, ClaimError> {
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
        return Err(ClaimError::NotEmpty { dir: requested.to_owned() });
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
        fs::create_dir_all(parent).map_err(FileError::context("create the directory", parent))?;
        symlink(&target, &entry).map_err(FileError::context("link", &entry))?;
    }
    let actual = canonical(&entry)?;
    if fs::canonicalize(requested).is_ok_and(|requested| requested == actual) {
        Ok(actual)
    } else {
        Err(ClaimError::DirMismatch {
            name: name.to_owned(),
            requested: requested.to_owned(),
            actual,
        })
    }
}

/// Fails if the directory belongs to another testnet.
fn check_name(dir: &Path, name: &str) -> Result<(), ClaimError> {
    match TestnetSpec::load(dir)? {
        Some(spec) if spec.name != name => {
            Err(ClaimError::OtherTestnet { dir: dir.to_owned(), name: spec.name })
        }
        Some(_) | None => Ok(()),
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
        assert!(matches!(other, Err(ClaimError::DirMismatch { .. })));
        let second = claim(&state_dir, "second", Some(&big));
        assert!(
            matches!(second, Err(ClaimError::Spec(_))),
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
            assert!(
                matches!(error, ClaimError::StateDir(StateDirError::Missing { .. })),
                "{error}"
            );
        }
        let other = claim(&state_dir, "other", Some(&moved));
        assert!(matches!(other, Err(ClaimError::OtherTestnet { .. })));
        assert_eq!(claim(&state_dir, "big", Some(&moved)).unwrap(), canonical(&moved).unwrap());
        assert_eq!(state_dir.names().unwrap(), ["big"]);

        fs::remove_dir_all(&moved).unwrap();
        state_dir.forget("big").unwrap();
        assert!(claim(&state_dir, "big", None).unwrap().is_dir());
    }
}
