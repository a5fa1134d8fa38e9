//! One node of a testnet: its directory and its process.
//!
//! ```text
//! n1/
//! ├── node.toml, node.pem, node.key   written at each `up`
//! ├── data/                           the node's data
//! ├── executables                     see `executables`
//! ├── log                             its log, appended
//! ├── pid                             while it runs, and after it was killed
//! └── was-ready                       created when first ready; missing data then means loss
//! ```

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use atoll_ring::{Datacenter, Member, NodeId};
use atoll_transport::volume;

use crate::{
    files::{self, FileError},
    pid_file::{PidFile, ProcessCondition},
};

/// One node of a testnet.
#[derive(Clone, Debug)]
pub struct TestnetNode {
    /// The node ID.
    pub id: NodeId,
    /// Its listen address.
    pub address: SocketAddr,
    /// Its datacenter.
    pub datacenter: Datacenter,
    /// Its zone.
    pub zone: String,
    dir: PathBuf,
}

impl TestnetNode {
    /// Returns the node for `member` in the given testnet directory. Its files need not exist.
    ///
    /// # Panics
    /// The address of the member is a name.
    pub fn new(testnet: &Path, member: Member) -> TestnetNode {
        let dir = testnet.join(member.id.to_string());
        let address = member.address.socket_addr().expect("testnets use loopback addresses");
        TestnetNode {
            id: member.id,
            address,
            datacenter: member.datacenter,
            zone: member.zone,
            dir,
        }
    }

    /// Returns the node's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the log file.
    pub fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Returns the data directory.
    pub fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Returns the path of the configuration, which also identifies the process by its command
    /// line.
    pub fn config(&self) -> PathBuf {
        self.dir.join("node.toml")
    }

    /// Returns the condition of the node's process.
    ///
    /// # Errors
    /// The pid file cannot be read.
    pub fn condition(&self) -> Result<ProcessCondition, FileError> {
        self.process().condition()
    }

    /// Returns true if the node's process is running or paused.
    ///
    /// # Errors
    /// The pid file cannot be read.
    pub fn has_process(&self) -> Result<bool, FileError> {
        self.process().exists()
    }

    /// Returns true if the node has a process that is not paused.
    pub fn is_running(&self) -> Result<bool, FileError> {
        Ok(matches!(self.condition()?, ProcessCondition::Running(_)))
    }

    /// Returns the node's PID file.
    pub(crate) fn process(&self) -> PidFile {
        PidFile::new(self.id, &self.dir, self.config())
    }

    /// Returns true if the node has never been ready, so an empty data directory is expected.
    /// Afterwards an empty directory means data loss, and the node must start a new incarnation.
    pub(crate) fn is_first_start(&self) -> bool {
        // On error, assume it is not the first start: an extra incarnation is harmless.
        !fs::exists(self.was_ready_path()).unwrap_or(true)
    }

    /// Records that the node has been ready, so its data must exist from now on.
    pub(crate) fn mark_was_ready(&self) -> Result<(), FileError> {
        if self.is_first_start() {
            files::write(&self.was_ready_path(), "", files::PUBLIC)?;
        }
        Ok(())
    }

    /// Deletes the data of a node that was never used. An interrupted first start can leave a
    /// partial store.
    pub(crate) fn reset_data(&self) -> Result<(), FileError> {
        files::remove(&self.data())?;
        files::remove(&self.was_ready_path())
    }

    /// Returns the path of the node's fault file.
    pub(crate) fn fault_file(&self) -> PathBuf {
        self.data().join("faults.toml")
    }

    /// Deletes the node's data, as if its disk had been replaced. Keeps its credentials and fault
    /// file.
    pub(crate) fn wipe(&self) -> Result<(), FileError> {
        let data = self.data();
        for name in volume::entries(&data).map_err(FileError::context("read", &data))? {
            let path = data.join(name);
            if path != self.fault_file() {
                files::remove(&path)?;
            }
        }
        Ok(())
    }

    fn was_ready_path(&self) -> PathBuf {
        self.dir.join("was-ready")
    }
}
