//! The HTTP door of a testnet: `atoll serve`, beside the nodes.
//!
//! ```text
//! http-tokens.toml    who is let in
//! http/
//! ├── curl            a token for whoever has the testnet, as `curl -K` reads it
//! ├── log             what the door says, appended
//! ├── pid             while it runs
//! └── url             the gateway's address, for `atoll console`
//! ```
//!
//! Its TCP port has the number of n1's UDP port. That number is the testnet's own for good, so the URL never changes. The door opens with `up`
//! and closes with `down`. Nodes do without it: if it cannot open, they serve all the same.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    process::ExitStatus,
    time::Duration,
};

use atoll_gateway::tokens::{self, TokenFile, TokensError};
use atoll_wire::{BucketPattern, Right};
use tokio::{net::TcpStream, process::Command};

use crate::{
    files::{self, FileError},
    home::GATEWAY_URL_FILE,
    pid_file::PidFile,
    poll, ports,
    start::{self, Launcher},
    testnet::{OpenError, Testnet},
};

/// The HTTP door of a testnet.
#[derive(Clone, Debug)]
pub struct Door {
    address: SocketAddr,
    folder: PathBuf,
    tokens: TokenFile,
    /// Of the cluster; also the mark of the process.
    profile: PathBuf,
}

/// Why a door did not open. The nodes serve without it.
#[derive(Debug, thiserror::Error)]
pub enum DoorError {
    /// Somebody else listens there.
    #[error(
        "TCP port {port} is taken by another program; end that one, then the same again: ss -tlnp 'sport = :{port}'"
    )]
    PortTaken {
        /// Where.
        port: u16,
    },
    /// Its process ended.
    #[error("it ended with {status}: {}", last_lines.join("; "))]
    Exited {
        /// How.
        status: ExitStatus,
        /// What it said last.
        last_lines: Vec<String>,
    },
    /// It runs and does not listen.
    #[error("it did not listen within {} s", READY_LIMIT.as_secs())]
    Silent,
    /// Its token cannot be made.
    #[error(transparent)]
    Tokens(#[from] TokensError),
    /// Somebody else starts or stops the testnet.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A file, or the process.
    #[error(transparent)]
    File(#[from] FileError),
}

impl Door {
    /// That of a testnet, open or not.
    #[must_use]
    pub fn of(testnet: &Testnet) -> Door {
        let profile = testnet.profile();
        Door {
            address: (Ipv4Addr::LOCALHOST, testnet.spec().first_port).into(),
            folder: testnet.folder().join(FOLDER),
            tokens: TokenFile::at(profile.with_file_name(tokens::FILE)),
            profile,
        }
    }

    /// Where it is asked.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The file for `curl -K` that has a token in it.
    #[must_use]
    pub fn curl(&self) -> PathBuf {
        self.folder.join("curl")
    }

    /// Opens it if it is not open, and waits until it listens. `anew`: the nodes were started with new certificates, and a door that
    /// is open knows the old ones only.
    ///
    /// # Errors
    /// See [`DoorError`].
    pub async fn open(
        &self,
        testnet: &Testnet,
        launcher: &Launcher,
        anew: bool,
    ) -> Result<(), DoorError> {
        let _lock = testnet.lock(launcher.lock_limit()).await?;
        if anew {
            self.close(launcher.stop_limit).await?;
        }
        // somebody may have taken the testnet down before we held the lock
        if self.process().exists()? || !testnet.runs()? {
            return Ok(());
        }
        let port = self.address.port();
        if !ports::is_free_for_tcp(port) {
            return Err(DoorError::PortTaken { port });
        }
        files::make_folder(&self.folder)?;
        files::write(&testnet.folder().join(GATEWAY_URL_FILE), &self.url(), files::PUBLIC)?;
        self.let_in_whoever_has_the_testnet()?;
        let mut command = Command::new(&launcher.program);
        command.arg("--cluster").arg(&self.profile);
        command.args(["serve", "--http", &self.address.to_string()]).current_dir(&self.folder);
        let log = self.folder.join("log");
        let (child, log_from) = start::outliving(command, &log)?;
        let mut child = child.map_err(FileError::of("start", &launcher.program))?;
        self.process().note(&child)?;
        let listens = async {
            while TcpStream::connect(self.address).await.is_err() {
                poll::pause().await;
            }
        };
        tokio::select! { biased;
            status = child.wait() => {
                self.process().forget()?;
                let status = status.map_err(FileError::of("wait for", &launcher.program))?;
                Err(DoorError::Exited { status, last_lines: start::last_lines(&log, log_from) })
            }
            () = listens => Ok(()),
            () = tokio::time::sleep(READY_LIMIT) => Err(DoorError::Silent),
        }
    }

    /// Closes it; requests under way are answered.
    pub(crate) async fn close(&self, limit: Duration) -> Result<(), FileError> {
        self.process().end(limit).await.map(|_| ())
    }

    /// Makes a token for all buckets and writes it down for curl, unless there is one that is good.
    fn let_in_whoever_has_the_testnet(&self) -> Result<(), DoorError> {
        let is_known = self.tokens.load()?.iter().any(|grant| grant.name == TOKEN);
        if is_known && self.curl().exists() {
            return Ok(());
        }
        if is_known {
            self.tokens.revoke(TOKEN)?;
        }
        let token =
            self.tokens.create(TOKEN, Right::Write, vec![BucketPattern::all()], None, "")?;
        let line = format!("header = \"Authorization: Bearer {token}\"\n");
        Ok(files::write(&self.curl(), &line, files::SECRET)?)
    }

    fn process(&self) -> PidFile {
        PidFile::new(self.folder.join("pid"), self.profile.clone())
    }
}

/// Its folder in that of the testnet.
pub(crate) const FOLDER: &str = "http";

/// The name of its token.
const TOKEN: &str = "testnet";

/// It listens before it has found a node.
const READY_LIMIT: Duration = Duration::from_secs(10);
