//! The HTTP gateway of a testnet: an `atoll serve` process that runs next to the nodes.
//!
//! ```text
//! http/
//! ├── curl            a token for the testnet's user, in `curl -K` format
//! ├── log             the gateway's log, appended
//! ├── pid             while it runs
//! └── url             the gateway's address, for `atoll console`
//! ```
//!
//! The gateway listens on the port before n1's, so its URL never changes. The gateway starts
//! with `up` and stops with `down`. The nodes keep running if it fails to start.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use atoll_cli::exit::CliResult;
use atoll_client::{Client, Profile};
use atoll_gateway::tokens;
use atoll_wire::{BucketPattern, Right, TokenHash, TokenSpec};
use tokio::net::TcpStream;

use crate::{
    failed,
    files::{self, FileError},
    pid_file::PidFile,
    poll, ports,
    start::{self, Launcher},
    state_dir::GATEWAY_URL_FILE,
    testnet::Testnet,
};

/// The HTTP gateway of a testnet.
#[derive(Clone, Debug)]
pub struct TestnetGateway {
    address: SocketAddr,
    dir: PathBuf,
    /// The cluster profile. Its path also identifies the process by its command line.
    profile: PathBuf,
    /// The right of the token that [`TestnetGateway::start`] creates.
    right: Right,
}

impl TestnetGateway {
    /// Returns a handle to the testnet's gateway, which need not be running.
    #[must_use]
    pub fn for_testnet(testnet: &Testnet) -> TestnetGateway {
        let profile = testnet.profile();
        TestnetGateway {
            address: (Ipv4Addr::LOCALHOST, ports::gateway_port(testnet.spec().first_port)).into(),
            dir: testnet.dir().join(DIR),
            profile,
            right: Right::Write,
        }
    }

    /// Returns a handle that gives a new token this right on all buckets, instead of `write`.
    #[must_use]
    pub fn with_right(self, right: Right) -> TestnetGateway {
        TestnetGateway { right, ..self }
    }

    /// Returns the token in the curl file, if there is one.
    pub fn token(&self) -> Result<Option<String>, FileError> {
        let line = files::read(&self.curl_config())?.unwrap_or_default();
        Ok(line.split([' ', '"']).nth_back(1).map(str::to_owned))
    }

    /// Returns the base URL.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the path of the `curl -K` file that contains an access token.
    #[must_use]
    pub fn curl_config(&self) -> PathBuf {
        self.dir.join("curl")
    }

    /// Starts the gateway if it is not running, and waits until it listens. A failure does not
    /// affect the nodes.
    pub async fn start(&self, testnet: &Testnet, launcher: &Launcher) -> CliResult<()> {
        let _lock = testnet.lock(launcher.lock_timeout()).await?;
        // The testnet may have been stopped before the lock was acquired.
        if self.process().exists()? || !testnet.is_running()? {
            return Ok(());
        }
        let port = self.address.port();
        if !ports::is_free_for_tcp(port) {
            return Err(failed(format!(
                "TCP port {port} is in use by another program; stop it and retry. To find it: ss \
                 -tlnp 'sport = :{port}'"
            )));
        }
        files::create_private_dir(&self.dir)?;
        files::write(&testnet.dir().join(GATEWAY_URL_FILE), &self.url(), files::PUBLIC)?;
        self.ensure_curl_token()
            .await
            .map_err(|error| failed(format!("cannot create its API token: {error}")))?;
        let mut command = start::testnet_command(&launcher.program);
        command.arg("--cluster").arg(&self.profile);
        command.args(["serve", "--http", &self.address.to_string()]).current_dir(&self.dir);
        let log = self.dir.join("log");
        let (child, log_from) = start::spawn_detached(command, &log)?;
        let mut child = child.map_err(FileError::context("start", &launcher.program))?;
        self.process().record_child(&child)?;
        let listens = async {
            while TcpStream::connect(self.address).await.is_err() {
                poll::pause().await;
            }
        };
        tokio::select! { biased;
            status = child.wait() => {
                self.process().forget()?;
                let status = status.map_err(FileError::context("wait for", &launcher.program))?;
                let last_lines = start::last_lines(&log, log_from).join("; ");
                Err(failed(format!("it exited with {status}: {last_lines}")))
            }
            () = listens => Ok(()),
            () = tokio::time::sleep(READY_TIMEOUT) => {
                Err(failed(format!("it did not listen within {} s", READY_TIMEOUT.as_secs())))
            }
        }
    }

    /// Stops the gateway after it has completed the requests in flight.
    pub(crate) async fn stop(&self, limit: Duration) -> Result<(), FileError> {
        self.process().terminate(limit).await.map(|_| ())
    }

    /// Creates a token for all buckets and writes the curl file, unless both already exist.
    async fn ensure_curl_token(&self) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let client = Client::connect(&Profile::load(&self.profile)?).await?;
        let access = client.buckets(None, READY_TIMEOUT).await?.access().clone();
        let saved = self.token()?.and_then(|token| access.tokens().get(&TokenHash::of(&token)));
        if !saved.is_some_and(|token| access.is_token_valid(token, 0)) {
            if access.tokens().values().any(|token| token.spec.name == TOKEN) {
                tokens::revoke(&client, TOKEN).await?;
            }
            let spec = TokenSpec {
                name: TOKEN.into(),
                allow: self.right,
                buckets: vec![BucketPattern::all()],
                until_ms: None,
                options: String::new(),
                is_link: false,
            };
            let (token, _) = tokens::create(&client, spec).await?;
            let line = format!("header = \"Authorization: Bearer {token}\"\n");
            files::write(&self.curl_config(), &line, files::SECRET)?;
        }
        client.close().await;
        Ok(())
    }

    fn process(&self) -> PidFile {
        PidFile::new(self.dir.join("pid"), self.profile.clone())
    }
}

/// The gateway's subdirectory in the testnet's directory.
pub(crate) const DIR: &str = "http";

/// The name of the testnet's access token.
const TOKEN: &str = "testnet";

/// Startup timeout. The gateway listens before it connects to a node, so this can be short.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
