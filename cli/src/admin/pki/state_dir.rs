//! The state directory, which holds the local testnets, and the resolution of a name to a cluster
//! profile.
//!
//! ```text
//! $ATOLL_HOME            default $XDG_STATE_HOME/atoll, else ~/.local/state/atoll
//! ├── current            name of the testnet started last; `ATOLL_TESTNET` takes precedence
//! ├── lock               held while a command registers a testnet
//! └── testnets
//!     ├── dev            a directory with all files of that testnet
//!     └── big ─▶ /data   created with --dir: a symlink to its directory
//! ```

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use atoll_transport::volume;

use crate::admin::pki::files::{self, FileError};

/// The directory that lists all testnets of this user.
#[derive(Clone, Debug)]
pub struct StateDir {
    dir: PathBuf,
    /// The testnet selected by `ATOLL_TESTNET`.
    selected: Option<String>,
}

/// The reason why a testnet or profile cannot be resolved.
#[derive(Debug, thiserror::Error)]
pub enum StateDirError {
    /// Neither `ATOLL_HOME` nor `HOME` is set.
    #[error(
        "cannot determine the state directory for testnets: neither ATOLL_HOME nor HOME is set; \
         run: export ATOLL_HOME=DIR"
    )]
    NotConfigured,
    /// No testnet exists.
    #[error("no testnet exists; start one: atoll testnet up")]
    NoTestnets,
    /// Several testnets exist, and the most recently started one was removed.
    #[error("the most recently started testnet was removed; specify one of: {}", names.join(", "))]
    NoCurrent {
        /// The remaining testnets.
        names: Vec<String>,
    },
    /// No testnet has this name.
    #[error("there is no testnet named {name}; existing testnets: {}", names.join(", "))]
    Unknown {
        /// The requested name.
        name: String,
        /// The existing testnets.
        names: Vec<String>,
    },
    /// The testnet's directory is outside the state directory and is missing.
    #[error("the directory of testnet {name}, {}, is missing or empty", dir.display())]
    Missing {
        /// The testnet's name.
        name: String,
        /// The expected directory.
        dir: PathBuf,
    },
    /// The testnet has just been removed.
    #[error("the testnet {name} was removed")]
    Removed {
        /// The testnet's name.
        name: String,
    },
    /// The name is invalid.
    #[error(
        "invalid testnet name {name:?}: use up to {NAME_BYTES_MAX} letters, digits, `-` and `_`, \
         starting with a letter or digit"
    )]
    BadName {
        /// The given name.
        name: String,
    },
    /// The profile does not exist.
    #[error("the cluster profile {} does not exist; specify a testnet or an existing file", path.display())]
    NoFile {
        /// The file.
        path: PathBuf,
    },
    /// The directory cannot be read or written.
    #[error(transparent)]
    File(#[from] FileError),
}

/// Returns the path of a cluster profile: that of the named testnet, the given file, or by default
/// that of the current testnet.
///
/// An argument that contains `/` or ends in `.toml` is treated as a file.
///
/// # Errors
/// See [`StateDirError`].
pub fn resolve(cluster: Option<&str>) -> Result<PathBuf, StateDirError> {
    match cluster.and_then(as_file) {
        Some(file) => existing(file),
        None => StateDir::find()?.resolve(cluster),
    }
}

impl StateDir {
    /// Locates the state directory from the environment.
    ///
    /// # Errors
    /// [`StateDirError::NotConfigured`].
    pub fn find() -> Result<StateDir, StateDirError> {
        let env_path =
            |name: &str| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let dir = env_path("ATOLL_HOME")
            .or_else(|| env_path("XDG_STATE_HOME").map(|state| state.join("atoll")))
            .or_else(|| env_path("HOME").map(|user_dir| user_dir.join(".local/state/atoll")))
            .ok_or(StateDirError::NotConfigured)?;
        let selected = env::var("ATOLL_TESTNET").ok().filter(|name| !name.is_empty());
        Ok(StateDir { selected, ..StateDir::at(&dir)? })
    }

    /// Uses the given state directory, which need not exist yet.
    ///
    /// # Errors
    /// [`StateDirError::File`] if the path is relative and the working directory no longer exists.
    pub fn at(dir: &Path) -> Result<StateDir, StateDirError> {
        // Node processes are identified by the absolute path of their configuration.
        let dir = std::path::absolute(dir).map_err(FileError::context("find", dir))?;
        Ok(StateDir { dir, selected: None })
    }

    /// Returns the path, which need not exist yet.
    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// Like the free function [`resolve`], but in this state directory.
    ///
    /// # Errors
    /// See [`StateDirError`].
    pub fn resolve(&self, cluster: Option<&str>) -> Result<PathBuf, StateDirError> {
        if let Some(file) = cluster.and_then(as_file) {
            return existing(file);
        }
        match (self.pick(cluster), cluster) {
            (Ok(name), _) => Ok(self.entry(&name)?.join(PROFILE)),
            // A file in the working directory may have any name.
            (Err(_), Some(text)) if Path::new(text).is_file() => Ok(text.into()),
            (Err(error), _) => Err(error),
        }
    }

    /// Returns the testnet selected by `ATOLL_TESTNET`, which need not exist.
    pub fn selected(&self) -> Option<&str> {
        self.selected.as_deref()
    }

    /// Selects a testnet. In order of precedence: `name`, `ATOLL_TESTNET`, the most recently
    /// started one, or the only one.
    ///
    /// # Errors
    /// See [`StateDirError`].
    pub fn pick(&self, name: Option<&str>) -> Result<String, StateDirError> {
        let names = self.names()?;
        let exists = |name: &String| names.contains(name);
        let named = name.or(self.selected()).map(str::to_owned);
        if let Some(name) = named.clone().or(self.current()?)
            && let Some(dir) = self.missing(&name)
        {
            return Err(StateDirError::Missing { name, dir });
        }
        match named {
            Some(name) if exists(&name) => Ok(name),
            Some(name) if !names.is_empty() => Err(StateDirError::Unknown { name, names }),
            Some(_) => Err(StateDirError::NoTestnets),
            None => match (self.current()?.filter(exists), names.as_slice()) {
                (Some(name), _) => Ok(name),
                (None, []) => Err(StateDirError::NoTestnets),
                (None, [only]) => Ok(only.clone()),
                (None, _) => Err(StateDirError::NoCurrent { names }),
            },
        }
    }

    /// Returns the names of all testnets, sorted.
    ///
    /// # Errors
    /// [`StateDirError::File`].
    pub fn names(&self) -> Result<Vec<String>, StateDirError> {
        let mut names = self.entries()?;
        names.retain(|name| self.testnets().join(name).join(SPEC_FILE).is_file());
        Ok(names)
    }

    /// Returns the name and expected path of each testnet whose directory is missing.
    ///
    /// # Errors
    /// [`StateDirError::File`].
    pub fn all_missing(&self) -> Result<Vec<(String, PathBuf)>, StateDirError> {
        let names = self.entries()?.into_iter();
        Ok(names.filter_map(|name| self.missing(&name).map(|dir| (name, dir))).collect())
    }

    /// Returns the expected directory of a testnet if it is missing, for example because its disk
    /// is not mounted or it was moved manually.
    #[must_use]
    pub fn missing(&self, name: &str) -> Option<PathBuf> {
        let entry = self.entry(name).ok()?;
        let dir = fs::read_link(&entry).ok()?;
        // A failed start leaves only its lock file.
        let exists = [SPEC_FILE, LOCK].iter().any(|file| entry.join(file).exists());
        (!exists).then_some(dir)
    }

    /// Unregisters a [missing](StateDir::missing) testnet by removing its symlink.
    ///
    /// # Errors
    /// [`StateDirError::File`].
    pub fn forget(&self, name: &str) -> Result<(), StateDirError> {
        Ok(files::remove(&self.entry(name)?)?)
    }

    fn testnets(&self) -> PathBuf {
        self.dir.join("testnets")
    }

    fn entries(&self) -> Result<Vec<String>, StateDirError> {
        let dir = self.testnets();
        let entries = volume::entries(&dir).map_err(FileError::context("read", &dir))?;
        let mut names = Vec::from_iter(entries.into_iter().flat_map(|name| name.into_string()));
        names.sort();
        Ok(names)
    }

    /// Returns the path of a testnet's directory or symlink, which need not exist.
    ///
    /// # Errors
    /// [`StateDirError::BadName`].
    pub fn entry(&self, name: &str) -> Result<PathBuf, StateDirError> {
        check_name(name)?;
        Ok(self.testnets().join(name))
    }

    /// Returns the name of the most recently started testnet, which may have been removed.
    ///
    /// # Errors
    /// [`StateDirError::File`].
    pub fn current(&self) -> Result<Option<String>, StateDirError> {
        Ok(files::read(&self.dir.join("current"))?.map(|text| text.trim().to_owned()))
    }

    /// Makes this testnet the default.
    ///
    /// # Errors
    /// [`StateDirError::File`].
    pub fn set_current(&self, name: &str) -> Result<(), StateDirError> {
        Ok(files::write(&self.dir.join("current"), &format!("{name}\n"), files::PUBLIC)?)
    }
}

/// The name of the profile in a testnet's directory.
pub const PROFILE: &str = "profile.toml";

/// The file that describes a testnet. A directory that contains it is a testnet.
pub const SPEC_FILE: &str = "testnet.toml";

/// The lock file that serializes commands that start or stop the nodes of a testnet.
pub const LOCK: &str = "lock";

/// The file in a testnet's directory that contains the URL of its HTTP gateway.
pub const GATEWAY_URL_FILE: &str = "http/url";

const NAME_BYTES_MAX: usize = 64;

fn check_name(name: &str) -> Result<(), StateDirError> {
    let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        && name.len() <= NAME_BYTES_MAX;
    is_valid.ok_or_else(|| StateDirError::BadName { name: name.to_owned() })
}

fn as_file(text: &str) -> Option<&Path> {
    (text.contains('/') || text.ends_with(".toml")).then(|| Path::new(text))
}

fn existing(file: &Path) -> Result<PathBuf, StateDirError> {
    let path = file.to_owned();
    if path.is_file() { Ok(path) } else { Err(StateDirError::NoFile { path }) }
}
