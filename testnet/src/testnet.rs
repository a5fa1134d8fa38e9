//! A testnet: a directory that holds all files of a local cluster.
//!
//! ```text
//! dev/
//! ├── testnet.toml                        the creation settings
//! ├── grown.toml                          nodes added and removed since
//! ├── wan.toml                            with datacenters: see `wan`
//! ├── view.json, cluster.secret           written once
//! ├── ca.pem, ca.key, user.pem, user.key  the CA, and the user's certificate (reissued by `up`)
//! ├── profile.toml                        the client profile
//! ├── stale-replica                       with faults: directs clients to a stale replica
//! ├── lock                                held while a command starts or stops nodes
//! ├── http/                               see `gateway`
//! └── n1/ n2/ …                           see `node`
//! ```

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use atoll_cli::{
    exit::{CliError, CliResult},
    request::connect_as,
};
use atoll_client::{Client, Profile, STALE_REPLICA_FILE};
use atoll_ring::NodeId;
use atoll_transport::issued::REGISTER;
use itertools::Itertools;

use crate::{
    failed,
    files::{self, FileError},
    membership::MembershipChanges,
    node::TestnetNode,
    poll,
    spec::TestnetSpec,
    state_dir::{LOCK, PROFILE, StateDir, StateDirError},
};

/// An existing testnet.
#[derive(Clone, Debug)]
pub struct Testnet {
    dir: PathBuf,
    /// The saved settings.
    pub spec: TestnetSpec,
    /// The nodes added and removed since creation.
    pub(crate) changes: MembershipChanges,
}

impl Testnet {
    /// Opens the named testnet, or the most recently started one.
    pub fn open(state_dir: &StateDir, name: Option<&str>) -> CliResult<Testnet> {
        let name = state_dir.pick(name)?;
        let dir = canonical(&state_dir.entry(&name)?)?;
        let spec = TestnetSpec::load(&dir)?.ok_or(StateDirError::NoTestnets)?;
        Ok(Testnet { changes: MembershipChanges::load(&dir)?, dir, spec })
    }

    /// Creates a testnet without membership changes.
    pub(crate) fn new(dir: PathBuf, spec: TestnetSpec) -> Testnet {
        Testnet { dir, spec, changes: MembershipChanges::default() }
    }

    /// Reloads the membership changes, which another command may have updated.
    pub(crate) fn reload(&mut self) -> CliResult {
        self.changes = MembershipChanges::load(&self.dir)?;
        Ok(())
    }

    /// Changes the recorded membership and saves it.
    pub(crate) fn update_membership(
        &mut self,
        update: impl FnOnce(&mut MembershipChanges),
    ) -> CliResult {
        update(&mut self.changes);
        Ok(self.changes.save(&self.dir)?)
    }

    /// Records a removed node.
    pub(crate) fn record_removed(&mut self, node: NodeId) -> CliResult {
        self.update_membership(|changes| changes.gone.extend([node]))
    }

    /// Returns the name.
    pub fn name(&self) -> &str {
        &self.spec.name
    }

    /// Returns the canonical path of the directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the client profile.
    pub fn profile(&self) -> PathBuf {
        self.dir.join(PROFILE)
    }

    /// Connects a client with the testnet's profile.
    pub(crate) async fn connect(&self) -> CliResult<Client> {
        connect_as(&Profile::load(&self.profile()).map_err(CliError::refused)?).await
    }

    /// Returns the current nodes.
    pub fn nodes(&self) -> Vec<TestnetNode> {
        let mut nodes = self.all_nodes();
        nodes.retain(|node| !self.changes.gone.contains(&node.id));
        nodes
    }

    /// Returns the current and the removed nodes.
    pub fn all_nodes(&self) -> Vec<TestnetNode> {
        let members = self.changes.all_members(&self.spec).into_iter();
        members.map(|member| TestnetNode::new(&self.dir, member)).collect()
    }

    /// Returns true if any node is running or paused.
    ///
    /// # Errors
    /// A pid file cannot be read.
    pub fn is_running(&self) -> Result<bool, FileError> {
        for node in self.nodes() {
            if node.has_process()? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns one of the current nodes.
    pub(crate) fn node(&self, id: NodeId) -> CliResult<TestnetNode> {
        let all = self.nodes();
        all.iter().find(|node| node.id == id).cloned().ok_or_else(|| {
            let name = self.name();
            let nodes = names(&all);
            CliError::refused(format!("testnet {name} has no node {id}: it has {nodes}"))
        })
    }

    /// Returns true unless the testnet has been removed.
    pub fn exists(&self) -> bool {
        self.dir.join(crate::spec::FILE).is_file()
    }

    /// Acquires the lock for starting and stopping nodes. Fails if another command holds it for
    /// longer than `limit`.
    pub async fn lock(&self, limit: Duration) -> CliResult<TestnetLock> {
        TestnetLock::acquire(&self.dir, limit).await
    }

    /// Deletes the testnet and all its data. Its nodes must be stopped.
    pub(crate) fn remove(&self, state_dir: &StateDir, _lock: TestnetLock) -> CliResult {
        let entry = state_dir.entry(self.name())?;
        for node in self.all_nodes() {
            files::remove(node.dir())?;
        }
        for file in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            if RECORD_PREFIXES
                .iter()
                .any(|prefix| file.file_name().to_string_lossy().starts_with(prefix))
            {
                files::remove(&file.path())?;
            }
        }
        // The spec marks the testnet as existing, so it is deleted last.
        for file in FILES {
            files::remove(&self.dir.join(file))?;
        }
        let is_linked = entry.is_symlink();
        files::remove(&entry)?;
        if is_linked {
            // Keep unrelated files in a directory that the user chose.
            let _ = fs::remove_dir(&self.dir);
        }
        Ok(())
    }
}

/// Prefixes of the files that `cluster revoke`, `ungrant` and `restore` leave in the directory.
const RECORD_PREFIXES: [&str; 2] = ["removed-access-", "min-revision-"];

/// The other files of a testnet, apart from the node directories.
const FILES: [&str; 14] = [
    crate::gateway::DIR,
    PROFILE,
    STALE_REPLICA_FILE,
    "ca.key",
    "user.key",
    "user.pem",
    "ca.pem",
    "cluster.secret",
    REGISTER,
    "view.json",
    crate::wan::FILE,
    LOCK,
    crate::membership::FILE,
    crate::spec::FILE,
];

/// The lock for starting and stopping nodes. Released on drop or when the process exits.
#[derive(Debug)]
pub struct TestnetLock {
    file: File,
}

/// Unlocks explicitly. Closing the file is not enough during a concurrent spawn, because the child
/// shares the file descriptor and its lock until it calls `exec`.
impl Drop for TestnetLock {
    fn drop(&mut self) {
        let _ = self.file.unlock(); // on failure, closing the last descriptor releases it
    }
}

impl TestnetLock {
    pub(crate) async fn acquire(dir: &Path, limit: Duration) -> CliResult<TestnetLock> {
        let attempt = || TestnetLock::try_acquire(dir).transpose();
        poll::until(limit, attempt).await.unwrap_or_else(|| Err(TestnetLock::busy_error(dir)))
    }

    /// Returns `None` if another command holds the lock.
    pub(crate) fn try_acquire(dir: &Path) -> CliResult<Option<TestnetLock>> {
        let path = dir.join(LOCK);
        Ok(TestnetLock::attempt(&path).map_err(FileError::context("lock", &path))?)
    }

    /// Returns the error for a lock that another command holds.
    pub(crate) fn busy_error(dir: &Path) -> CliError {
        let dir = dir.display();
        failed(format!("another command is starting or stopping nodes of this testnet ({dir})"))
            .hint("retry when the other command has finished")
    }

    fn attempt(path: &Path) -> io::Result<Option<TestnetLock>> {
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(fs::TryLockError::WouldBlock) => return Ok(None),
            Err(fs::TryLockError::Error(error)) => return Err(error),
        }
        // The previous holder may have removed the testnet, including this file.
        let locked_metadata = file.metadata()?;
        let is_same_file = fs::metadata(path).is_ok_and(|current| {
            (current.dev(), current.ino()) == (locked_metadata.dev(), locked_metadata.ino())
        });
        Ok(is_same_file.then_some(TestnetLock { file }))
    }
}

/// Formats the nodes as `n1 to n5`, or as a list if there are gaps.
fn names(nodes: &[TestnetNode]) -> String {
    let is_consecutive = nodes.iter().zip(1..).all(|(node, number)| node.id.0 == number);
    match nodes.last() {
        Some(last) if is_consecutive => format!("n1 to {}", last.id),
        _ => nodes.iter().map(|node| node.id).join(", "),
    }
}

pub(crate) fn canonical(dir: &Path) -> Result<PathBuf, FileError> {
    fs::canonicalize(dir).map_err(FileError::context("find", dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lock_is_exclusive_and_released_on_drop() {
        let dir = tempfile::tempdir().unwrap();
        let first = TestnetLock::acquire(dir.path(), Duration::ZERO).await.unwrap();
        let second = TestnetLock::acquire(dir.path(), Duration::ZERO).await;
        assert!(second.unwrap_err().message.starts_with("another command"));
        // Simulate a forked child that has not called `exec` yet.
        let _lock = first.file.try_clone().unwrap();
        drop(first);
        TestnetLock::acquire(dir.path(), Duration::ZERO).await.unwrap();
    }
}
