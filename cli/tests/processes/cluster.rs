//! Tests of a multi-host cluster, simulated on one machine: each node runs from a copy of the
//! directory that was generated for it.

mod shared_credentials;

use std::{
    fs::{self, File},
    net::UdpSocket,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use serde_json::Value;

use crate::testnet::{CommandOutput, TIMEOUT, edit, until};

#[test]
fn cluster_is_initialized_and_certificates_are_renewed_without_restart() {
    let site = Site::new(26_000, 3);
    let created = site.init("prod");
    for fragment in ["scp -rp", "--first-start", "users/operator/profile.toml", "ca.key"] {
        assert!(created.contains(fragment), "{created}");
    }
    let hosts: Vec<HostProcess> = (1..=3).map(|node| site.start("prod", node)).collect();
    let (operator, client) = (site.profile("prod", "operator"), site.profile("prod", "client"));
    until("all nodes are up", || site.run(&["status", "--cluster", &operator]).code == 0);

    site.ok(&["put", "greeting", "hello", "-w", "all", "--timeout", TIMEOUT, "--cluster", &client]);
    let read = site.ok(&["get", "greeting", "-r", "all", "--cluster", &client]);
    assert!(read.contains("hello"), "{read}");

    // new certificates produce no expiry warning
    let status = site.run(&["status", "--cluster", &client]);
    assert!(!status.stdout.contains("expires") && status.stderr.is_empty(), "{status:?}");

    // a renewed certificate is reloaded without a restart
    let before = site.node_status(&client, 2)["certificate_expires_ms"].as_u64().expect("a number");
    let renewed = site.ok(&["cluster", "renew", &site.path_text("prod"), "n2", "--days", "500"]);
    assert!(renewed.contains("n2") && !renewed.contains("n1"), "{renewed}");
    site.copy_certificate("prod", 2);
    until("n2 shows its new certificate", || {
        site.node_status(&client, 2)["certificate_expires_ms"].as_u64() > Some(before)
    });
    // with a new key, the key is copied before the certificate
    site.ok(&["cluster", "renew", &site.path_text("prod"), "n2", "--new-keys", "--days", "20"]);
    fs::copy(site.path("prod/n2/node.key"), site.path("host2/node.key"))
        .expect("the file is accessible");
    site.copy_certificate("prod", 2);
    until("status warns about a certificate that expires soon", || {
        let status = site.run(&["status", "--cluster", &client]);
        status.code == 0
            && status
                .stdout
                .contains("certificate expires in 19 days; run `atoll cluster renew DIR n2`")
    });
    let status = site.node_status(&client, 2);
    assert!(status["certificate_expires"].as_str().expect("a date").ends_with('Z'), "{status}");

    // an invalid certificate is reported, and the node keeps the old one
    fs::write(site.path("host1/node.pem"), "garbage").expect("the file is accessible");
    until("n1 reports the invalid certificate", || {
        let status = site.run(&["status", "--cluster", &client]);
        status.code == 0 && status.stdout.contains("certificate not renewed")
    });
    site.ok(&["put", "greeting", "again", "-w", "all", "--timeout", TIMEOUT, "--cluster", &client]);

    for mut host in hosts {
        let exit_status = host.process.try_wait().expect("the child process is valid");
        assert!(
            exit_status.is_none(),
            "{}: {exit_status:?}",
            fs::read_to_string(&host.log).unwrap_or_default()
        );
    }
}

/// A user of another cluster is rejected even if that user trusts this cluster's CA. A certificate
/// that expires soon produces a warning.
#[test]
fn only_certificates_of_this_cluster_are_accepted() {
    let site = Site::new(26_100, 1);
    site.init("prod");
    site.init("other"); // at the same addresses
    let _host = site.start("prod", 1);
    let client = site.profile("prod", "client");
    until("the node is up", || site.run(&["status", "--cluster", &client]).code == 0);

    let created = site.ok(&["cluster", "client-cert", &site.path_text("prod"), "--name", "alice"]);
    assert!(created.contains("users/alice/profile.toml"), "{created}");
    let refused = site.run(&["get", "k", "--cluster", &site.profile("prod", "alice")]);
    assert!(refused.code == 1 && refused.stderr.contains("grant alice read"), "{refused:?}");
    let operator = site.profile("prod", "operator");
    site.ok(&["cluster", "grant", "alice", "write", "default", "--cluster", &operator]);
    let bob = site.path_text("elsewhere/bob");
    let prod = site.path_text("prod");
    let days = ["--role", "operator", "--days", "9"];
    let arguments = ["cluster", "client-cert", &prod, "--name", "bob", "--out", &bob];
    site.ok(&[&arguments[..], &days].concat());
    site.ok(&[
        "put",
        "k",
        "of alice",
        "--timeout",
        TIMEOUT,
        "--cluster",
        &site.profile("prod", "alice"),
    ]);
    let bob = format!("{bob}/profile.toml");
    assert!(site.ok(&["get", "k", "--cluster", &bob]).contains("of alice"));
    let status = site.run(&["status", "--cluster", &bob]);
    assert_eq!(status.code, 0, "{status:?}");
    assert!(status.stderr.contains("client certificate") && status.stderr.contains("8 days"));
    let document: Value =
        serde_json::from_str(&site.ok(&["status", "--cluster", &bob, "-o", "json"])).expect("JSON");
    assert!(document["warning"].as_str().is_some_and(|text| text.contains("8 days")), "{document}");

    let foreign_profile = site.profile("other", "client");
    let output = site.run(&["get", "k", "--cluster", &foreign_profile]);
    assert_eq!(output.code, 4, "{output:?}");
    fs::copy(site.path("prod/ca.pem"), site.path("other/users/client/ca.pem"))
        .expect("the file is accessible");
    let output = site.run(&["get", "k", "--cluster", &foreign_profile]);
    assert_eq!(output.code, 4, "{output:?}");
}

/// Regression test: after all initial nodes had been replaced, no profile could reach the cluster.
/// Profiles are now updated on each use, new ones list the current nodes, and an outdated one
/// reports the addresses tried and accepts `ATOLL_SEEDS`.
#[test]
#[ignore = "slow"]
fn profiles_keep_working_after_all_initial_nodes_are_replaced() {
    let site = Site::new(26_350, 1);
    let [second, late] =
        [0, 1].map(|index| format!("127.0.0.1:{}", Site::new(26_450, 2).ports[index]));
    site.init("prod");
    let mut host = site.start("prod", 1);
    let (operator, client) = (site.profile("prod", "operator"), site.profile("prod", "client"));
    until("n1 is up", || site.run(&["status", "--cluster", &operator]).code == 0);
    site.ok(&["put", "k", "kept", "--timeout", TIMEOUT, "--cluster", &operator]);

    let prod = site.path_text("prod");
    for (node, address, joins) in [("n2", &late, "false"), ("n3", &second, "true")] {
        let add = ["cluster", "credentials", &prod, "--add", address, "--join-ring", joins];
        let added = site.ok(&[&add[..], &["-o", "plain"]].concat());
        assert!(added.starts_with(&format!("{node}\t{address}\t")), "{added}");
    }
    // n2 registers and stops; n3 takes its share by itself
    let late_host = site.run_node_again("prod/n2");
    until("n2 is ready", || {
        fs::read_to_string(&late_host.log).is_ok_and(|log| log.contains(" ready"))
    });
    drop(late_host);
    let _second = site.run_node_again("prod/n3");
    until("n3 joins", || {
        let status = site.run(&["status", "--cluster", &operator, "-o", "json"]).stdout;
        let status: Value = serde_json::from_str(&status).expect("JSON");
        let moves = site.run(&["ring", "moves", "--cluster", &operator, "-o", "plain"]);
        status["nodes"][2]["membership"] == "active" && moves.code == 0 && moves.stdout.is_empty()
    });
    site.ok(&["cluster", "leave", "n1", "--yes", "--wait", "--cluster", &operator]);
    until("n1 ends", || host.process.try_wait().expect("the child process is valid").is_some());

    assert_eq!(site.ok(&["get", "k", "--raw", "--cluster", &operator]), "kept");
    site.ok(&["cluster", "client-cert", &prod, "--name", "ann"]);
    site.ok(&["cluster", "grant", "ann", "write", "default", "--cluster", &operator]);
    let ann = site.profile("prod", "ann");
    let text = fs::read_to_string(&ann).expect("the file exists");
    let first = format!("127.0.0.1:{}", site.ports[0]);
    assert!(text.contains(&second) && !text.contains(&first), "{text}");
    assert_eq!(site.ok(&["get", "k", "--raw", "--cluster", &ann]), "kept");

    // this profile has not been used since the membership changed
    let get_args = ["get", "k", "--raw", "--cluster", &client];
    let unreachable = site.run(&get_args);
    assert_eq!(unreachable.code, 4, "{unreachable:?}");
    for fragment in [&*first, "ATOLL_SEEDS=HOST:PORT"] {
        assert!(unreachable.stderr.contains(fragment), "{unreachable:?}");
    }
    let with_seed =
        site.command(&get_args).env("ATOLL_SEEDS", &second).output().expect("the command runs");
    assert_eq!(with_seed.stdout, b"kept");
    assert_eq!(site.ok(&get_args), "kept");

    // n2 registered before n3 and knows only n1, so n3 must contact it first
    let _late = site.run_node_with("prod/n2", &["--join-ring", "false"]);
    until("n2 joins", || {
        site.run(&["cluster", "join", "n2", "--yes", "--wait", "--cluster", &operator]).code == 0
    });
    assert_eq!(site.ok(&["get", "k", "--raw", "--via", "n2", "--cluster", &operator]), "kept");
}

/// An operator can record the address of a stopped node, and a node announces its own.
#[test]
fn node_starts_at_a_new_address_with_or_without_an_operator() {
    let site = Site::new(26_750, 3);
    let new_address = format!("127.0.0.1:{}", Site::new(26_850, 1).ports[0]);
    site.init("prod");
    let mut hosts: Vec<HostProcess> = (1..=3).map(|node| site.start("prod", node)).collect();
    let operator = site.profile("prod", "operator");
    until("all nodes are up", || site.run(&["status", "--cluster", &operator]).code == 0);
    site.ok(&["put", "k", "kept", "-w", "all", "--timeout", TIMEOUT, "--cluster", &operator]);
    let readdress =
        ["cluster", "alter", "n2", "--address", &new_address, "--yes", "--cluster", &operator];
    let refused = site.run(&readdress);
    assert!(refused.code == 2 && refused.stderr.contains("stop n2"), "{refused:?}");

    drop(hosts.remove(1)); // killed
    let settings = site.path("host2/node.toml");
    edit(&settings, &format!("127.0.0.1:{}", site.ports[1]), &new_address);
    until("n2 is detected as down", || site.run(&readdress).code == 0);
    let again = site.run_node_again("host2");
    until("n2 is up again", || site.run(&["status", "--cluster", &operator]).code == 0);
    let via_n2 = ["get", "k", "--raw", "-r", "all", "--via", "n2", "--cluster", &operator];
    assert_eq!(site.ok(&via_n2), "kept");
    drop(again);
    let name = format!("localhost:{}", site.ports[1]);
    let moved = format!("127.0.0.1:{}\"\nadvertise = \"{name}", site.ports[1]);
    edit(&settings, &new_address, &moved);
    let _again = site.run_node_again("host2");
    until("n2 is announced", || {
        site.run(&["status", "--cluster", &operator]).stdout.contains(&name)
    });
    until("n2 is up again", || site.run(&["status", "--cluster", &operator]).code == 0);
}

#[test]
fn invalid_cluster_commands_exit_2_without_changes() {
    let site = Site::new(26_200, 0);
    let (prod, missing_dir) = (site.path_text("prod"), site.path_text("nothing"));
    let (n1, n2) = ("127.0.0.1:26201", "127.0.0.1:26202");
    let init = ["cluster", "init", &prod, "--node", n1, "--replicas", "1"];
    site.ok(&init);
    let key = fs::read(site.path("prod/ca.key")).expect("the file exists");

    let cases: &[(&[&str], &str)] = &[
        (&init, "not empty"),
        (&["cluster", "init", &missing_dir, "--node", n1, "--join", n1], "--join"),
        (&["cluster", "init", &missing_dir, "--join", "0.0.0.0:7400"], "0.0.0.0:7400"),
        (&["cluster", "init", &missing_dir, "--node", n1], "3 replicas"),
        (&["cluster", "init", &missing_dir, "--node", "127.0.0.1"], "HOST:PORT"),
        (&["cluster", "init", &missing_dir, "--node", n1, "--node", n1, "--replicas", "2"], n1),
        (
            &["cluster", "init", &missing_dir, "--node", n1, "--node", &format!("n1={n2}")],
            "n1 is listed twice",
        ),
        (
            &["cluster", "init", &missing_dir, "--node", n1, "--replicas", "1", "--days", "0"],
            "0 days",
        ),
        (&["cluster", "init", &missing_dir, "--node", n1, "--partitions", "7"], "7"),
        (&["cluster", "renew", &missing_dir, "--all"], "not a cluster directory"),
        (&["cluster", "renew", &prod], "--all"),
        (
            &["cluster", "renew", &prod, "n9"],
            "has no node or user named n9; it has n1, client, operator",
        ),
        (&["cluster", "renew", &prod, "n1", "--days", "99999"], "1 to 1825"),
        (&["cluster", "client-cert", &prod, "--name", "client"], "already exists"),
        (&["cluster", "client-cert", &prod, "--name", "n4"], "n4"),
        (&["cluster", "client-cert", &prod, "--name", "a/b"], "a/b"),
        (&["cluster", "renew", &prod, "--all", "--cluster", "x"], "does not connect"),
    ];
    for (arguments, fragment) in cases {
        let output = site.run(arguments);
        assert_eq!(output.code, 2, "atoll {}: {output:?}", arguments.join(" "));
        assert!(
            output.stderr.contains(fragment),
            "{:?} does not mention {fragment}",
            output.stderr
        );
        assert!(output.stdout.is_empty(), "an error belongs on stderr: {output:?}");
    }
    assert!(!Path::new(&missing_dir).exists());
    assert_eq!(fs::read(site.path("prod/ca.key")).expect("the file still exists"), key);

    fs::remove_file(site.path("prod/ca.key")).expect("the file is accessible");
    let output = site.run(&["cluster", "renew", &prod, "--all"]);
    assert!(output.code == 2 && output.stderr.contains("copy the key back"), "{output:?}");
}

#[test]
fn completions_and_man_pages_cover_all_commands() {
    let site = Site::new(26_300, 0);
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = site.ok(&["completions", shell]);
        for fragment in ["client-cert", "testnet", "lookup", "completions", "first-start"] {
            assert!(script.contains(fragment), "{shell} completions lack {fragment}");
        }
    }
    assert_eq!(site.run(&["completions", "tcsh"]).code, 2);
    let bash = Command::new("bash").arg("-n").stdin(Stdio::piped()).spawn();
    if let Ok(mut bash) = bash {
        let script = site.ok(&["completions", "bash"]);
        let mut stdin = bash.stdin.take().expect("piped");
        std::io::Write::write_all(&mut stdin, script.as_bytes()).expect("bash reads");
        drop(stdin);
        assert!(bash.wait().expect("the child process is valid").success(), "bash cannot read it");
    }

    let top_page = site.ok(&["man"]);
    assert!(top_page.contains(".TH atoll 1") && top_page.contains("testnet"), "{top_page}");
    site.ok(&["man", &site.path_text("man")]);
    for page in [
        "atoll",
        "atolld-run",
        "atoll-put",
        "atoll-cluster-renew",
        "atoll-testnet-up",
        "atoll-bench-run",
    ] {
        let text = fs::read_to_string(site.path(&format!("man/{page}.1"))).expect(page);
        assert!(text.contains(".TH"), "{page}");
    }
    let renew =
        fs::read_to_string(site.path("man/atoll-cluster-renew.1")).expect("the file exists");
    assert!(renew.contains("new\\-keys"), "{renew}");
}

/// A directory that simulates the operator's machine and the hosts.
struct Site {
    dir: tempfile::TempDir,
    ports: Vec<u16>,
}

struct HostProcess {
    process: Child,
    log: PathBuf,
}

impl Drop for HostProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Site {
    /// Creates a site with free ports for `nodes` nodes, searching from `base_port`, which must
    /// differ between tests.
    fn new(base_port: u16, nodes: usize) -> Site {
        let free = |port: &u16| UdpSocket::bind(("127.0.0.1", *port)).is_ok();
        let ports = (base_port..base_port + 100).filter(free).take(nodes).collect();
        Site { dir: tempfile::tempdir().expect("a directory"), ports }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn path_text(&self, name: &str) -> String {
        self.path(name).to_str().expect("the path is UTF-8").to_owned()
    }

    fn profile(&self, cluster: &str, user: &str) -> String {
        self.path_text(&format!("{cluster}/users/{user}/profile.toml"))
    }

    fn init(&self, cluster: &str) -> String {
        let nodes = self.ports.iter().map(|port| format!("--node=127.0.0.1:{port}"));
        let replicas = format!("--replicas={}", self.ports.len());
        let dir = self.path_text(cluster);
        let arguments = ["cluster".to_owned(), "init".to_owned(), dir, replicas];
        let arguments: Vec<String> = arguments.into_iter().chain(nodes).collect();
        self.ok(&arguments.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Copies a node's directory to its host and starts the node for the first time.
    fn start(&self, cluster: &str, node: usize) -> HostProcess {
        let (from, to) = (format!("{cluster}/n{node}"), format!("host{node}"));
        let copied = Command::new("cp")
            .args(["-rp", &self.path_text(&from), &self.path_text(&to)])
            .status()
            .expect("cp");
        assert!(copied.success());
        self.run_node(&to)
    }

    /// Starts the node of a host for the first time.
    fn run_node(&self, host: &str) -> HostProcess {
        self.run_node_with(host, &["--first-start"])
    }

    fn run_node_again(&self, host: &str) -> HostProcess {
        self.run_node_with(host, &[])
    }

    fn run_node_with(&self, host: &str, options: &[&str]) -> HostProcess {
        let log = self.path(&format!("{host}.log"));
        let process = Command::new(env!("CARGO_BIN_EXE_atoll"))
            .args(["node", "run", "--config", &self.path_text(&format!("{host}/node.toml"))])
            .args(options)
            .stdin(Stdio::null())
            .stderr(File::create(&log).expect("writable"))
            .spawn()
            .expect("the program runs");
        HostProcess { process, log }
    }

    /// Copies a certificate to its host and renames it into place atomically.
    fn copy_certificate(&self, cluster: &str, node: usize) {
        let from = self.path(&format!("{cluster}/n{node}/node.pem"));
        let (new, to) = (format!("host{node}/node.pem.new"), format!("host{node}/node.pem"));
        fs::copy(from, self.path(&new)).expect("the file is accessible");
        fs::rename(self.path(&new), self.path(&to)).expect("the file is accessible");
    }

    /// Returns the `status` object of a node.
    fn node_status(&self, profile: &str, node: usize) -> Value {
        let text = self.run(&["status", "--cluster", profile, "-o", "json"]).stdout;
        let document: Value = serde_json::from_str(&text).expect("JSON");
        document["nodes"][node - 1]["status"].clone()
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_atoll"));
        command.args(arguments).env("ATOLL_HOME", self.path("state"));
        command.env_remove("ATOLL_CLUSTER").env_remove("ATOLL_SEEDS");
        command
    }

    fn run(&self, arguments: &[&str]) -> CommandOutput {
        let output = self.command(arguments).output().expect("the program runs");
        CommandOutput {
            code: output.status.code().expect("not killed"),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    fn ok(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert_eq!(output.code, 0, "atoll {}: {output:?}", arguments.join(" "));
        output.stdout
    }
}
