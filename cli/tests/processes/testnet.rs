//! A testnet of a test's own, spoken to by the program and by the client library.

use std::{
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::OnceLock,
    time::{Duration, Instant},
};

use atoll_client::{Client, Profile};

/// For requests whose timeout is not the subject. The default of 1 s is less than a busy disk may stall.
pub const TIMEOUT: &str = "10s";

/// The environment of nodes with short timers. Such nodes must allow faults.
pub const SHORT_TIMERS: [(&str, &str); 2] =
    [("ATOLL_RECOVERY_DELAY", TIMEOUT), ("ATOLL_GC_PERIOD", "500ms")];

/// Longer than anything takes on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

const POLL_EVERY: Duration = Duration::from_millis(50);

pub struct Testnet {
    home: tempfile::TempDir,
    environment: Vec<(String, String)>,
}

/// What a command printed and how it ended.
#[derive(Debug)]
pub struct Ran {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Testnet {
    /// Starts so many nodes. `base_port` differs from test to test, so that they do not race for ports. It is below 32768:
    /// from there on Linux hands out ports to clients, also that of a node that is down for a moment.
    pub fn up(nodes: u32, base_port: u16) -> Testnet {
        Testnet::up_with(nodes, base_port, &[])
    }

    /// Returns the testnet with one node or with three that tests share.
    ///
    /// Its users run concurrently. They must not stop nodes, inject faults or change the ring, and
    /// must write only keys and tokens that no other test uses.
    pub fn shared(nodes: u32) -> &'static Testnet {
        static ONE: OnceLock<(Testnet, Child)> = OnceLock::new();
        static THREE: OnceLock<(Testnet, Child)> = OnceLock::new();
        let (shared, base_port) = match nodes {
            1 => (&ONE, 17_040),
            3 => (&THREE, 17_000),
            _ => panic!("no shared testnet has {nodes} nodes"),
        };
        let (testnet, _) = shared.get_or_init(|| {
            let testnet = Testnet::up(nodes, base_port);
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
            .env("ATOLL_HOME", self.home.path())
            .process_group(0) // survives Ctrl-C
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("sh starts")
    }

    /// Starts nodes that allow faults, recover from data loss after [`TIMEOUT`] instead of a minute,
    /// and collect tombstones every half second. No request may have a longer timeout.
    pub fn up_with_short_timers(nodes: u32, base_port: u16) -> Testnet {
        Testnet::make(nodes, base_port, 1024, &SHORT_TIMERS, &["--allow-faults"])
    }

    /// Starts nodes whose processes have these variables set.
    pub fn up_with(nodes: u32, base_port: u16, environment: &[(&str, &str)]) -> Testnet {
        Testnet::make(nodes, base_port, 1024, environment, &[])
    }

    /// Starts nodes that may be broken on purpose.
    pub fn up_with_faults(nodes: u32, base_port: u16) -> Testnet {
        Testnet::make(nodes, base_port, 1024, &[], &["--allow-faults"])
    }

    /// Starts nodes of a ring in few parts, which changes sooner.
    pub fn up_with_partitions(nodes: u32, base_port: u16, partitions: u32) -> Testnet {
        Testnet::make(nodes, base_port, partitions, &[], &[])
    }

    fn make(
        nodes: u32,
        base_port: u16,
        partitions: u32,
        environment: &[(&str, &str)],
        options: &[&str],
    ) -> Testnet {
        let own = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        let testnet = Testnet {
            home: tempfile::tempdir().expect("a directory"),
            environment: environment.iter().map(own).collect(),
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

    /// `atoll` with these arguments, not yet run.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_atoll"));
        command
            .args(arguments)
            .env("ATOLL_HOME", self.home.path())
            .env("ATOLL_THREADS", "2") // as on a host of its own; tests on virtual time have one
            .env_remove("ATOLL_CLUSTER")
            .env_remove("ATOLL_TESTNET")
            .env_remove("ATOLL_HTTP")
            .envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Runs `atoll` with these arguments.
    pub fn run(&self, arguments: &[&str]) -> Ran {
        let Output { status, stdout, stderr } =
            self.command(arguments).output().expect("the program runs");
        Ran {
            code: status.code().expect("not killed"),
            stdout: String::from_utf8_lossy(&stdout).into_owned(),
            stderr: String::from_utf8_lossy(&stderr).into_owned(),
        }
    }

    /// Runs `atoll`, which must end well, and gives what it printed.
    pub fn ok(&self, arguments: &[&str]) -> String {
        let ran = self.run(arguments);
        assert_eq!(ran.code, 0, "atoll {}: {ran:?}", arguments.join(" "));
        ran.stdout
    }

    /// Repeats a command until it ends well, and gives what it printed then.
    pub fn until_ok(&self, arguments: &[&str]) -> String {
        self.until_ran(arguments, |ran| ran.code == 0).stdout
    }

    /// Repeats a command until its outcome is right. If it never is, the last one is shown.
    pub fn until_ran(&self, arguments: &[&str], is_right: impl Fn(&Ran) -> bool) -> Ran {
        let began = Instant::now();
        loop {
            let ran = self.run(arguments);
            if is_right(&ran) {
                return ran;
            }
            assert!(began.elapsed() < PATIENCE, "atoll {}: still {ran:?}", arguments.join(" "));
            std::thread::sleep(POLL_EVERY);
        }
    }

    /// Waits until all nodes serve and hear each other. A start waits only a few seconds for the latter.
    pub fn until_healthy(&self) {
        self.until_ok(&["testnet", "status"]);
    }

    /// Creates a bucket whose requests have [`TIMEOUT`], as those of the default bucket do.
    pub fn create_bucket(&self, name: &str, kind: &str) {
        self.ok(&["bucket", "create", name, "--kind", kind, "--timeout", TIMEOUT]);
    }

    pub fn folder(&self) -> PathBuf {
        self.home.path().join("testnets/dev")
    }

    pub fn node_config(&self, node: u32) -> PathBuf {
        self.folder().join(format!("n{node}/node.toml"))
    }

    pub fn log(&self, node: u32) -> String {
        std::fs::read_to_string(self.folder().join(format!("n{node}/log"))).unwrap_or_default()
    }

    pub async fn client(&self) -> Client {
        let profile = Profile::load(&self.folder().join("profile.toml")).expect("a profile");
        Client::connect(&profile).await.expect("a node answers")
    }
}

impl Drop for Testnet {
    fn drop(&mut self) {
        let _ = self.run(&["testnet", "down"]);
    }
}

/// Waits until something is so. It gives up after longer than anything takes on a busy machine.
pub fn until(what: &str, mut so: impl FnMut() -> bool) {
    let began = Instant::now();
    while !so() {
        assert!(began.elapsed() < PATIENCE, "never happened: {what}");
        std::thread::sleep(POLL_EVERY);
    }
}

/// Puts other text in place of some in a file.
pub fn edit(path: &Path, from: &str, to: &str) {
    let text = std::fs::read_to_string(path).expect("a text file");
    assert!(text.contains(from), "{} has no {from}", path.display());
    std::fs::write(path, text.replace(from, to)).expect("writable");
}
