//! The gateways of a testnet: `atoll serve` processes named g1, g2 and so on.
//!
//! ```text
//! http/
//! ├── curl            see `token`
//! ├── url             the address of g1, for `atoll console`
//! ├── log             the log of g1, appended
//! ├── pid             while g1 runs, and after it was killed
//! ├── executables     see `executables`
//! └── g2/ g3/ …       the last three files of each further gateway
//! ```
//!
//! The HTTP port of g1 precedes n1's port, and all other ports follow those of the initial nodes,
//! so the URLs never change. The gateways start with `up` and stop with `down`. The nodes keep
//! running if a gateway fails to start.

use std::{
    iter,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use atoll_cli::{exit::CliResult, terminal::output::object};
use atoll_ring::Datacenter;
use atoll_wire::Right;
use rustix::process::Signal;
use serde::Serialize;

use crate::{
    failed,
    files::{self, FileError},
    pid_file::PidFile,
    poll, ports,
    start::{self, Launcher},
    state_dir::GATEWAY_URL_FILE,
    testnet::Testnet,
};

mod token;

/// A gateway of a testnet, which need not be running.
#[derive(Clone)]
pub struct TestnetGateway {
    /// Its name, such as `g1`.
    pub name: String,
    /// Its HTTP address.
    pub http: SocketAddr,
    redis: Option<SocketAddr>,
    datacenter: Datacenter,
    dir: PathBuf,
    /// The cluster profile. Its path also identifies the process by its command line.
    profile: PathBuf,
}

impl Testnet {
    /// Returns the gateways, of which there is at least one. They are in each datacenter in turn.
    pub fn gateways(&self) -> Vec<TestnetGateway> {
        let spec = &self.spec;
        let after_nodes = (spec.first_port..=u16::MAX).skip(spec.nodes as usize);
        let mut ports = iter::once(ports::gateway_port(spec.first_port)).chain(after_nodes);
        let mut next_address = || (Ipv4Addr::LOCALHOST, ports.next().unwrap_or_default()).into();
        let mut datacenters = self.datacenters().into_iter().cycle();
        let first_dir = self.dir().join(DIR);
        let gateway = |number| {
            let name = format!("g{number}");
            TestnetGateway {
                http: next_address(),
                redis: spec.redis.then(&mut next_address),
                datacenter: datacenters.next().unwrap_or_default(),
                dir: if number == 1 { first_dir.clone() } else { first_dir.join(&name) },
                profile: self.profile(),
                name,
            }
        };
        (1..=spec.gateway_count()).map(gateway).collect()
    }

    /// Returns the base URL of the first gateway.
    pub fn url(&self) -> String {
        self.gateways()[0].url()
    }

    /// Returns the JSON form of the gateways.
    pub(crate) fn gateway_documents(&self) -> Vec<impl Serialize + use<>> {
        let document = |gateway: TestnetGateway| {
            object! {
                gateway: gateway.name.clone(),
                http: gateway.url(),
                ?redis: gateway.redis_url(),
                datacenter: gateway.datacenter,
                log: gateway.dir.join(LOG),
                ?pid: gateway.process().condition().ok().and_then(|condition| condition.pid()),
            }
        };
        self.gateways().into_iter().map(document).collect()
    }

    /// Starts all gateways. If the testnet has no valid token, creates one with this right on all
    /// buckets.
    pub(crate) async fn start_gateways(&self, launcher: &Launcher, right: Right) -> CliResult {
        let _lock = self.lock(launcher.lock_timeout()).await?;
        // The testnet may have been stopped before the lock was acquired.
        if !self.is_running()? {
            return Ok(());
        }
        let gateways = self.gateways();
        if !gateways[0].process().exists()? {
            files::create_private_dir(&gateways[0].dir)?;
            files::write(&self.dir().join(GATEWAY_URL_FILE), &self.url(), files::PUBLIC)?;
            token::ensure(self, right)
                .await
                .map_err(|error| failed(format!("cannot create an API token: {error}")))?;
        }
        for gateway in gateways {
            gateway.start(&launcher.silent()).await?;
        }
        Ok(())
    }
}

impl TestnetGateway {
    /// Returns the base URL for HTTP.
    pub fn url(&self) -> String {
        format!("http://{}", self.http)
    }

    /// Returns the URL for Redis clients, if the gateway serves them.
    pub fn redis_url(&self) -> Option<String> {
        self.redis.map(|address| format!("redis://{address}"))
    }

    /// Starts the gateway and waits until it serves requests, or resumes it if it has a process.
    /// The testnet's lock must be held.
    pub(crate) async fn start(&self, launcher: &Launcher) -> CliResult {
        let name = &self.name;
        if !self.process().signal(Signal::CONT)? {
            self.spawn(launcher)
                .await
                .map_err(|error| failed(format!("{name} did not start: {}", error.message)))?;
        }
        launcher.report_node(name, &format!("\x1b[32mready\x1b[0m at {}", self.url()));
        Ok(())
    }

    async fn spawn(&self, launcher: &Launcher) -> CliResult {
        let mut ports = iter::once(self.http).chain(self.redis).map(|address| address.port());
        if let Some(port) = ports.find(|port| !ports::is_free_for_tcp(*port)) {
            return Err(failed(format!(
                "TCP port {port} is in use by another program; stop it and retry. To find it: ss \
                 -tlnp 'sport = :{port}'"
            )));
        }
        files::create_private_dir(&self.dir)?;
        let mut command = launcher.command(&launcher.program, &self.dir)?;
        command.arg("--cluster").arg(&self.profile).args(["--output=plain", "serve"]);
        command
            .args([format!("--http={}", self.http), format!("--datacenter={}", self.datacenter)]);
        command.args(self.redis.map(|address| format!("--redis={address}")));
        let log = self.dir.join(LOG);
        let (mut child, log_from) = start::spawn_detached(command, &log)?;
        self.process().record_child(&child)?;
        // In plain format, it prints its URLs when it has connected to the cluster.
        let is_url = |line: &String| line.starts_with(&self.url());
        let serves = poll::until(READY_TIMEOUT, || {
            start::last_lines(&log, log_from).into_iter().find(is_url)
        });
        tokio::select! { biased;
            status = child.wait() => {
                self.process().forget()?;
                let status = status.map_err(FileError::context("wait for", &launcher.program))?;
                let last_lines = start::last_lines(&log, log_from).join("; ");
                Err(failed(format!("it exited with {status}: {last_lines}")))
            }
            url = serves => url.map(drop).ok_or_else(|| {
                failed(format!("it is still waiting for the cluster; see {}", log.display()))
            }),
        }
    }

    /// Returns the gateway's PID file.
    pub(crate) fn process(&self) -> PidFile {
        PidFile::new(&self.name, &self.dir, self.profile.clone())
    }
}

/// The gateways' subdirectory in the testnet's directory.
pub(crate) const DIR: &str = "http";

const LOG: &str = "log";

/// The time in which a gateway must connect to the cluster.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
