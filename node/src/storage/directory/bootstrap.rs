//! Operations on a data directory whose node and cluster are not known yet.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

use atoll_ring::{ClusterId, NodeId};

use super::{
    DataDirectory, DirectoryError, IDENTITY_FILES, IdentityFile, RESTORING_MARKER,
    UNINITIALIZED_MARKER, is_empty, read_identity, set_aside,
};

/// The file with the state of a host that is not a member yet.
pub(crate) const BOOTSTRAP_STATE: &str = "bootstrap";

/// The marker file of a node that has stopped in favor of an older cluster.
pub(crate) const SUPERSEDED_MARKER: &str = "superseded";

pub(super) const FILES: [&str; 3] = [BOOTSTRAP_STATE, "bootstrap.new", SUPERSEDED_MARKER];

impl DataDirectory {
    /// Creates and locks a directory. It fails wherever [`DataDirectory::open_to_serve`] would fail
    /// for every node, so that a host with an unusable directory never becomes a member.
    pub(crate) fn lock_for_bootstrap(path: &Path) -> Result<File, DirectoryError> {
        let lock = DataDirectory::check_and_lock(path)?;
        match path.join(RESTORING_MARKER).exists() {
            true => Err(DirectoryError::HalfRestored { path: path.into() }),
            false => Ok(lock),
        }
    }

    /// Returns the cluster and node that a directory belongs to, or `None` if it has no identity.
    ///
    /// # Errors
    /// The identity is unreadable.
    pub fn owner(path: &Path) -> Result<Option<(ClusterId, NodeId)>, DirectoryError> {
        let text = match read_identity(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|source| DirectoryError::Io { path: path.into(), source })?,
        };
        let unreadable =
            |_| DirectoryError::Format { path: path.into(), found: "unreadable".into() };
        let identity: IdentityFile = toml::from_str(&text).map_err(unreadable)?;
        Ok(Some((identity.cluster, identity.node)))
    }

    /// Returns true if a node has, or may have, served from this directory.
    pub fn has_served(path: &Path) -> bool {
        let has_store = !is_empty(&path.join("store"));
        path.join("identity").exists() || (has_store && !path.join(UNINITIALIZED_MARKER).exists())
    }

    /// Moves the store aside and deletes the identity. The caller must hold the lock.
    pub(crate) fn disown(path: &Path) -> Result<(), DirectoryError> {
        let disown = || {
            if path.join("store").exists() {
                set_aside(path, &path.join("store"))?;
            }
            let files = IDENTITY_FILES.iter().map(|name| path.join(name));
            files.filter(|file| file.exists()).try_for_each(fs::remove_file)?;
            File::open(path)?.sync_all()
        };
        disown().map_err(|source| DirectoryError::Io { path: path.into(), source })
    }
}
