//! Where testnets live on this machine, and how a name becomes the profile of a cluster.
//!
//! ```text
//! $ATOLL_HOME            default $XDG_STATE_HOME/atoll, else ~/.local/state/atoll
//! ├── current            name of the testnet started last; `ATOLL_TESTNET` speaks louder
//! └── testnets
//!     ├── dev            a folder with everything of that testnet
//!     └── big ─▶ /data   made with --dir: a link to where it lives
//! ```

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

use crate::files::{self, FileError};

/// The folder that knows all testnets of this user.
#[derive(Clone, Debug)]
pub struct Home {
    folder: PathBuf,
    /// The testnet that is meant where none is named.
    meant: Option<String>,
}

/// Why a name leads nowhere. Each text ends with the mend.
#[derive(Debug, thiserror::Error)]
pub enum HomeError {
    /// Neither `ATOLL_HOME` nor `HOME` is set.
    #[error(
        "no home for testnets: neither ATOLL_HOME nor HOME is set; set one: export ATOLL_HOME=DIR"
    )]
    Nowhere,
    /// Nothing was ever started here, or all of it was removed.
    #[error("no testnet is known; start one: atoll testnet up")]
    NoneKnown,
    /// Several are known, and the one started last was removed.
    #[error("the testnet started last is gone; name one of: {}", names.join(", "))]
    NoneCurrent {
        /// Those that are left.
        names: Vec<String>,
    },
    /// No testnet of that name.
    #[error("no testnet is called {name}; {}", known(names))]
    Unknown {
        /// What was asked for.
        name: String,
        /// Those there are.
        names: Vec<String>,
    },
    /// Its folder lies outside of the home, and is not there.
    #[error("testnet {name} lives in {}, and that is not there, or empty", folder.display())]
    Missing {
        /// Its name.
        name: String,
        /// Where it should be.
        folder: PathBuf,
    },
    /// There was one until now.
    #[error("the testnet {name} was removed")]
    Removed {
        /// Its name.
        name: String,
    },
    /// A name that cannot be one.
    #[error(
        "{name:?} is no name for a testnet: use up to {NAME_BYTES_MAX} letters, digits, `-` and `_`, \
         beginning with a letter or digit"
    )]
    BadName {
        /// What was given.
        name: String,
    },
    /// The profile is not there.
    #[error("there is no cluster profile {}; name a testnet or an existing file", path.display())]
    NoFile {
        /// The file.
        path: PathBuf,
    },
    /// The folder cannot be read or written.
    #[error(transparent)]
    File(#[from] FileError),
}

/// The profile of a cluster: of the testnet with that name, the file itself, or the testnet started last.
///
/// What contains `/` or ends in `.toml` is a file.
///
/// # Errors
/// See [`HomeError`].
pub fn resolve(cluster: Option<&str>) -> Result<PathBuf, HomeError> {
    match cluster.and_then(as_file) {
        Some(file) => existing(file),
        None => Home::find()?.resolve(cluster),
    }
}

impl Home {
    /// The home that the environment names.
    ///
    /// # Errors
    /// [`HomeError::Nowhere`].
    pub fn find() -> Result<Home, HomeError> {
        let set =
            |name: &str| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let folder = set("ATOLL_HOME")
            .or_else(|| set("XDG_STATE_HOME").map(|state| state.join("atoll")))
            .or_else(|| set("HOME").map(|home| home.join(".local/state/atoll")))
            .ok_or(HomeError::Nowhere)?;
        let meant = env::var("ATOLL_TESTNET").ok().filter(|name| !name.is_empty());
        Ok(Home { meant, ..Home::at(&folder)? })
    }

    /// A home in this folder, which need not exist yet.
    ///
    /// # Errors
    /// [`HomeError::File`] if the current folder is gone and the path is relative to it.
    pub fn at(folder: &Path) -> Result<Home, HomeError> {
        // nodes are recognised by the absolute path of their configuration
        let folder = std::path::absolute(folder).map_err(FileError::of("find", folder))?;
        Ok(Home { folder, meant: None })
    }

    /// Where it is. It need not exist yet.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// As the free function [`resolve`], in this home.
    ///
    /// # Errors
    /// See [`HomeError`].
    pub fn resolve(&self, cluster: Option<&str>) -> Result<PathBuf, HomeError> {
        match cluster {
            None => Ok(self.entry(&self.pick(None)?)?.join(PROFILE)),
            Some(text) => match as_file(text) {
                Some(file) => existing(file),
                None => match self.pick(Some(text)) {
                    Ok(name) => Ok(self.entry(&name)?.join(PROFILE)),
                    // a file in the current folder may have any name
                    Err(_) if Path::new(text).is_file() => Ok(PathBuf::from(text)),
                    Err(error) => Err(error),
                },
            },
        }
    }

    /// The testnet that `ATOLL_TESTNET` names for whoever names none; it need not exist.
    pub fn meant(&self) -> Option<&str> {
        self.meant.as_deref()
    }

    /// The testnet that is meant: the one named, else that of `ATOLL_TESTNET`, else the one started last, else the only one.
    ///
    /// # Errors
    /// See [`HomeError`].
    pub fn pick(&self, name: Option<&str>) -> Result<String, HomeError> {
        let names = self.names()?;
        let known = |name: &String| names.contains(name);
        let named = name.or(self.meant()).map(str::to_owned);
        if let Some(name) = named.clone().or(self.current()?)
            && let Some(folder) = self.missing(&name)
        {
            return Err(HomeError::Missing { name, folder });
        }
        match named {
            Some(name) if known(&name) => Ok(name),
            Some(name) if !names.is_empty() => Err(HomeError::Unknown { name, names }),
            Some(_) => Err(HomeError::NoneKnown),
            None => match (self.current()?.filter(known), names.as_slice()) {
                (Some(name), _) => Ok(name),
                (None, []) => Err(HomeError::NoneKnown),
                (None, [only]) => Ok(only.clone()),
                (None, _) => Err(HomeError::NoneCurrent { names }),
            },
        }
    }

    /// All testnets, by name.
    ///
    /// # Errors
    /// [`HomeError::File`].
    pub fn names(&self) -> Result<Vec<String>, HomeError> {
        let mut names = self.entries()?;
        names.retain(|name| self.testnets().join(name).join(SPEC_FILE).is_file());
        Ok(names)
    }

    /// The testnets whose folders are not there, and where they should be.
    ///
    /// # Errors
    /// [`HomeError::File`].
    pub fn all_missing(&self) -> Result<Vec<(String, PathBuf)>, HomeError> {
        let names = self.entries()?.into_iter();
        Ok(names.filter_map(|name| self.missing(&name).map(|folder| (name, folder))).collect())
    }

    /// Where a testnet should be that is not there: its disk is not mounted, or the folder was moved or removed by hand.
    #[must_use]
    pub fn missing(&self, name: &str) -> Option<PathBuf> {
        let entry = self.entry(name).ok()?;
        let folder = fs::read_link(&entry).ok()?;
        // an attempt that came to nothing leaves its lock there
        let is_there = [SPEC_FILE, LOCK].iter().any(|file| entry.join(file).exists());
        (!is_there).then_some(folder)
    }

    /// Forgets a testnet that is [missing](Home::missing). Nothing is removed but the link.
    ///
    /// # Errors
    /// [`HomeError::File`].
    pub fn forget(&self, name: &str) -> Result<(), HomeError> {
        Ok(files::remove(&self.entry(name)?)?)
    }

    fn testnets(&self) -> PathBuf {
        self.folder.join("testnets")
    }

    fn entries(&self) -> Result<Vec<String>, HomeError> {
        let folder = self.testnets();
        let entries = match fs::read_dir(&folder) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(FileError::of("read", &folder)(error).into()),
        };
        let mut names = Vec::new();
        for entry in entries {
            names.extend(entry.map_err(FileError::of("read", &folder))?.file_name().into_string());
        }
        names.sort();
        Ok(names)
    }

    /// The place of a testnet among all: its folder, or the link to it. It need not exist.
    ///
    /// # Errors
    /// [`HomeError::BadName`].
    pub fn entry(&self, name: &str) -> Result<PathBuf, HomeError> {
        check_name(name)?;
        Ok(self.testnets().join(name))
    }

    /// The name of the testnet started last; it may be gone.
    ///
    /// # Errors
    /// [`HomeError::File`].
    pub fn current(&self) -> Result<Option<String>, HomeError> {
        Ok(files::read(&self.folder.join("current"))?.map(|text| text.trim().to_owned()))
    }

    /// Gives the place of the testnet started last back to the one that had it before a testnet which is leaving, unless another
    /// one was started meanwhile.
    ///
    /// # Errors
    /// [`HomeError::File`].
    pub fn give_back_current(&self, leaving: &str, before: Option<&str>) -> Result<(), HomeError> {
        match (self.current()?, before) {
            (Some(current), Some(before)) if current == leaving => self.set_current(before),
            (Some(current), None) if current == leaving => {
                Ok(files::remove(&self.folder.join("current"))?)
            }
            (Some(_) | None, _) => Ok(()),
        }
    }

    /// From now on a testnet that is not named is this one.
    ///
    /// # Errors
    /// [`HomeError::File`].
    pub fn set_current(&self, name: &str) -> Result<(), HomeError> {
        Ok(files::write(&self.folder.join("current"), &format!("{name}\n"), files::PUBLIC)?)
    }
}

/// The profile within a testnet's folder.
pub const PROFILE: &str = "profile.toml";

/// The file that describes a testnet. A directory that contains it is a testnet.
pub const SPEC_FILE: &str = "testnet.toml";

/// The lock file that serializes commands that start or stop the nodes of a testnet.
pub const LOCK: &str = "lock";

/// The file in a testnet's directory that contains the URL of its HTTP gateway.
pub const GATEWAY_URL_FILE: &str = "http/url";

const NAME_BYTES_MAX: usize = 64;

fn check_name(name: &str) -> Result<(), HomeError> {
    let mut bytes = name.bytes();
    let begins = bytes.next().is_some_and(|byte| byte.is_ascii_alphanumeric());
    let rest = bytes.all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if begins && rest && name.len() <= NAME_BYTES_MAX {
        Ok(())
    } else {
        Err(HomeError::BadName { name: name.to_owned() })
    }
}

fn as_file(text: &str) -> Option<&Path> {
    (text.contains('/') || text.ends_with(".toml")).then(|| Path::new(text))
}

fn existing(file: &Path) -> Result<PathBuf, HomeError> {
    if file.is_file() {
        Ok(file.to_owned())
    } else {
        Err(HomeError::NoFile { path: file.to_owned() })
    }
}

fn known(names: &[String]) -> String {
    format!("known are: {}", names.join(", "))
}
