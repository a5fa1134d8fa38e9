//! Starts a local testnet for a test, and accesses it through the CLI and the client library.

use std::{
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::OnceLock,
    time::{Duration, Instant},
};

use atoll_client::{Client, Profile};

/// Request timeout for tests that do not test timeouts. A busy disk can stall for longer than the
/// default of 1 s.
pub const TIMEOUT: &str = "10s";

/// The environment of nodes with short timers. Such nodes must allow faults.
pub const SHORT_TIMERS: [(&str, &str); 2] =
    [("ATOLL_RECOVERY_DELAY", TIMEOUT), ("ATOLL_GC_PERIOD", "500ms")];

/// Upper limit for all waits, generous enough for a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct ProcessTestnet {
    state_dir: tempfile::TempDir,
    environment: Vec<(String, String)>,
}

/// The exit code and output of a command.
#[derive(Debug)]
pub struct CommandOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl ProcessTestnet {
    /// Starts a testnet with `nodes` nodes. Each test uses its own `base_port` to avoid port
    /// conflicts. It must be below 32768, where Linux's ephemeral range starts: a client could
    /// otherwise be assigned the port of a node that is briefly down.
    pub fn up(nodes: u32, base_port: u16) -> ProcessTestnet {
        ProcessTestnet::up_with(nodes, base_port, &[])
    }

    /// Returns the shared testnet with one or three nodes.
    ///
    /// The tests that share it run concurrently. They must not stop nodes, inject faults or change
    /// the ring, and must write only keys and tokens that no other test uses.
    pub fn shared(nodes: u32) -> &'static ProcessTestnet {
        static ONE: OnceLock<(ProcessTestnet, Child)> = OnceLock::new();
        static THREE: OnceLock<(ProcessTestnet, Child)> = OnceLock::new();
        let (shared, base_port) = match nodes {
            1 => (&ONE, 17_040),
            3 => (&THREE, 17_000),
            _ => panic!("no shared testnet has {nodes} nodes"),
        };
        let (testnet, _) = shared.get_or_init(|| {
            let testnet = ProcessTestnet::up(nodes, base_port);
            let cleanup = testnet.remove_at_exit();
            (testnet, cleanup)
        });
        testnet
    }

    /// Starts a process that removes the testnet when its standard input is closed, which happens
    /// when the test process exits. A static value is never dropped, so `Drop` cannot do this.
    fn remove_at_exit(&self) -> Child {
        let script = r#"read -r _; "$0" testnet down dev; rm -rf "$ATOLL_HOME""#;
        Command::new("sh")
            .args(["-c", script, env!("CARGO_BIN_EXE_atoll")])
            .env("ATOLL_HOME", self.state_dir.path())
            .process_group(0) // survives Ctrl-C
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("sh starts")
    }

    /// Starts nodes that allow faults, recover from data loss after [`TIMEOUT`] instead of a
    /// minute, and collect tombstones every half second. No request may have a longer timeout.
    pub fn up_with_short_timers(nodes: u32, base_port: u16) -> ProcessTestnet {
        ProcessTestnet::start(nodes, base_port, 1024, &SHORT_TIMERS, &["--allow-faults"])
    }

    /// Starts nodes that keep their tombstones.
    pub fn up_without_collection(nodes: u32, base_port: u16) -> ProcessTestnet {
        ProcessTestnet::start(
            nodes,
            base_port,
            16,
            &[("ATOLL_GC_PERIOD", "1h")],
            &["--allow-faults"],
        )
    }

    /// Starts nodes with the given environment variables.
    pub fn up_with(nodes: u32, base_port: u16, environment: &[(&str, &str)]) -> ProcessTestnet {
        ProcessTestnet::start(nodes, base_port, 1024, environment, &[])
    }

    /// Starts nodes that allow fault injection.
    pub fn up_with_faults(nodes: u32, base_port: u16) -> ProcessTestnet {
        ProcessTestnet::start(nodes, base_port, 1024, &[], &["--allow-faults"])
    }

    /// Starts nodes with the given partition count. Fewer partitions make ring changes faster.
    pub fn up_with_partitions(nodes: u32, base_port: u16, partitions: u32) -> ProcessTestnet {
        ProcessTestnet::start(nodes, base_port, partitions, &[], &[])
    }

    /// Starts a testnet with a simulated WAN, such as `eu=2,us=1` with `60ms`.
    pub fn up_with_datacenters(datacenters: &str, rtt: &str, base_port: u16) -> ProcessTestnet {
        let state_dir = tempfile::tempdir().expect("a directory");
        let testnet = ProcessTestnet { state_dir, environment: Default::default() };
        let wan = ["--datacenters", datacenters, "--rtt", rtt];
        let ring = ["--base-port", &base_port.to_string(), "--partitions", "16"];
        testnet.ok(&[&["testnet", "up"][..], &wan, &ring].concat());
        testnet.until_healthy();
        testnet.until_ok(&["bucket", "alter", "default", "--timeout", TIMEOUT]);
        testnet
    }

    fn start(
        nodes: u32,
        base_port: u16,
        partitions: u32,
        environment: &[(&str, &str)],
        options: &[&str],
    ) -> ProcessTestnet {
        let to_owned_pair =
            |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        let testnet = ProcessTestnet {
            state_dir: tempfile::tempdir().expect("a directory"),
            environment: environment.iter().map(to_owned_pair).collect(),
        };
        let (nodes, replicas) = (nodes.to_string(), nodes.min(3).to_string());
        let (base_port, partitions) = (base_port.to_string(), partitions.to_string());
        let up = [
            "testnet",
            "up",
            "--nodes",
            &nodes,
            "--replicas",
            &replicas,
            "--base-port",
            &base_port,
            "--partitions",
            &partitions,
        ];
        testnet.ok(&[&up[..], options].concat());
        testnet.until_healthy();
        testnet.until_ok(&["bucket", "alter", "default", "--timeout", TIMEOUT]);
        testnet
    }

    /// Builds an `atoll` command with the given arguments.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_atoll"));
        command
            .args(arguments)
            .env("ATOLL_HOME", self.state_dir.path())
            // multi-threaded as in production; virtual-time tests use one thread
            .env("ATOLL_THREADS", "2")
            .env_remove("ATOLL_CLUSTER")
            .env_remove("ATOLL_TESTNET")
            .env_remove("ATOLL_HTTP")
            .envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Runs `atoll` with these arguments.
    pub fn run(&self, arguments: &[&str]) -> CommandOutput {
        let Output { status, stdout, stderr } =
            self.command(arguments).output().expect("the program runs");
        CommandOutput {
            code: status.code().expect("not killed"),
            stdout: String::from_utf8_lossy(&stdout).into_owned(),
            stderr: String::from_utf8_lossy(&stderr).into_owned(),
        }
    }

    /// Runs `atoll`, asserts that it succeeds and returns its standard output.
    pub fn ok(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert_eq!(output.code, 0, "atoll {}: {output:?}", arguments.join(" "));
        output.stdout
    }

    /// Retries a command until it succeeds and returns its standard output.
    pub fn until_ok(&self, arguments: &[&str]) -> String {
        self.until_output(arguments, |output| output.code == 0).stdout
    }

    /// Retries a command until `is_expected` accepts its output. Panics with the last output on
    /// timeout.
    pub fn until_output(
        &self,
        arguments: &[&str],
        is_expected: impl Fn(&CommandOutput) -> bool,
    ) -> CommandOutput {
        let started = Instant::now();
        loop {
            let output = self.run(arguments);
            if is_expected(&output) {
                return output;
            }
            assert!(
                started.elapsed() < WAIT_TIMEOUT,
                "atoll {}: still {output:?}",
                arguments.join(" ")
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until all nodes are ready and connected. Startup waits only a few seconds for
    /// connections.
    pub fn until_healthy(&self) {
        self.until_ok(&["testnet", "status"]);
    }

    /// Creates a bucket whose requests have [`TIMEOUT`], as those of the default bucket do.
    pub fn create_bucket(&self, name: &str, kind: &str) {
        self.ok(&["bucket", "create", name, "--kind", kind, "--timeout", TIMEOUT]);
    }

    pub fn dir(&self) -> PathBuf {
        self.state_dir.path().join("testnets/dev")
    }

    pub fn node_config(&self, node: u32) -> PathBuf {
        self.dir().join(format!("n{node}/node.toml"))
    }

    pub fn log(&self, node: u32) -> String {
        std::fs::read_to_string(self.dir().join(format!("n{node}/log"))).unwrap_or_default()
    }

    pub async fn client(&self) -> Client {
        let profile = Profile::load(&self.dir().join("profile.toml")).expect("a profile");
        Client::connect(&profile).await.expect("a node answers")
    }
}

impl Drop for ProcessTestnet {
    fn drop(&mut self) {
        let _ = self.run(&["testnet", "down"]);
    }
}

/// Polls until `condition` is true. Panics after [`WAIT_TIMEOUT`].
pub fn until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < WAIT_TIMEOUT, "timed out waiting until {description}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Replaces `from` with `to` in a file.
pub fn edit(path: &Path, from: &str, to: &str) {
    let text = std::fs::read_to_string(path).expect("a text file");
    assert!(text.contains(from), "{} has no {from}", path.display());
    std::fs::write(path, text.replace(from, to)).expect("writable");
}
