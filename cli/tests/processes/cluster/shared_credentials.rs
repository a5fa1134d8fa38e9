//! Tests of a host that founds its cluster with the credentials from `atoll cluster init --join`.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
};

use super::*;

impl Site {
    /// Creates the directory of a cluster with one host, which gets a copy of the credentials.
    fn init_shared(&self, cluster: &str) {
        let (dir, address) = (self.path_text(cluster), self.address());
        self.ok(&["cluster", "init", &dir, "--join", &address, "--partitions=8"]);
        self.copy_credentials(cluster);
    }

    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.ports[0])
    }

    /// Replaces the host's credentials with those in a cluster directory.
    fn copy_credentials(&self, cluster: &str) {
        drop(fs::remove_dir_all(self.path("host")));
        fs::create_dir(self.path("host")).expect("writable");
        for file in fs::read_dir(self.path(cluster).join("node")).expect("readable").flatten() {
            fs::copy(file.path(), self.path("host").join(file.file_name())).expect("writable");
        }
    }

    fn boot(&self, options: &[&str]) -> HostProcess {
        let (data, address) = (self.path_text("data"), self.address());
        let settings = ["--data", &data, "--listen", &address, "--bootstrap-expect=1"];
        self.run_node_with("host", &[&settings, options].concat())
    }

    fn boot_until_ready(&self, options: &[&str]) -> HostProcess {
        let host = self.boot(options);
        until("the node is ready", || self.fetch("/readyz", "").ends_with("\nok\n"));
        host
    }

    #[track_caller]
    fn assert_boot_fails(&self, code: i32, reason: &str) {
        let mut host = self.boot(&[]);
        until("the node exits", || host.process.try_wait().expect("a child").is_some());
        let log = fs::read_to_string(&host.log).expect("readable");
        assert_eq!(host.process.wait().expect("a child").code(), Some(code), "{log}");
        assert!(log.contains(reason), "{log}");
    }

    /// Runs a command, whose words are separated by spaces, as a user of `prod`.
    fn run_as(&self, user: &str, command: &str) -> CommandOutput {
        let profile = self.profile("prod", user);
        self.run(&Vec::from_iter(command.split(' ').chain(["--cluster", &profile])))
    }

    #[track_caller]
    fn ok_as(&self, user: &str, command: &str) -> String {
        let output = self.run_as(user, command);
        assert_eq!(output.code, 0, "{command}: {output:?}");
        output.stdout
    }

    /// Returns a response of the monitoring port, or an empty string.
    fn fetch(&self, path: &str, token: &str) -> String {
        let Ok(mut socket) = TcpStream::connect(self.address()) else { return String::new() };
        let header = if token.is_empty() { "X" } else { "Authorization" };
        let request = format!("GET {path} HTTP/1.0\r\n{header}: Bearer {token}\r\n\r\n");
        let mut response = String::new();
        drop(socket.write_all(request.as_bytes()).and(socket.read_to_string(&mut response)));
        response
    }
}

/// A new cluster is closed, and hides the names of buckets.
#[test]
fn user_without_a_grant_sees_neither_data_nor_bucket_names() {
    let site = Site::new(27_700, 1);
    site.init_shared("prod");
    let _host = site.boot_until_ready(&[]);
    site.ok_as("operator", &format!("cluster client-cert {} --name ann", site.path_text("prod")));
    for bucket in ["salaries", "menu"] {
        site.ok_as("operator", &format!("bucket create {bucket} --kind lww --timeout {TIMEOUT}"));
        site.ok_as("client", &format!("put k v --bucket {bucket} --timeout {TIMEOUT}"));
    }
    site.ok_as("operator", "cluster grant ann read menu");
    site.ok_as("ann", "get k --bucket menu");
    for command in ["get k --bucket salaries", "put k v --bucket menu", "put k v"] {
        let refused = site.run_as("ann", command);
        assert!(refused.code == 1 && refused.stderr.contains("ann may not"), "{refused:?}");
    }

    let labels = |token: &str| {
        let metrics = site.fetch("/metrics", token.trim());
        assert!(metrics.contains("\natoll_ring_members 1"), "{metrics}");
        ["salaries", "menu"].map(|bucket| metrics.contains(bucket))
    };
    assert_eq!(labels(""), [false, false]);
    assert_eq!(labels("unknown"), [false, false]);
    assert_eq!(labels(&site.ok_as("ann", "serve token create of-ann")), [false, true]);
    let limited = site.ok_as("operator", "serve token create payroll --buckets salaries");
    assert_eq!(labels(&limited), [true, false]);
    site.ok_as("operator", "serve token revoke payroll");
    assert_eq!(labels(&limited), [false, false]);

    let warning = "atoll cluster ungrant @everybody write '*'";
    assert!(!site.ok_as("operator", "status").contains(warning));
    site.ok_as("operator", "cluster grant @everybody write *");
    assert!(site.ok_as("operator", "status").contains(warning));
}

#[test]
fn credentials_found_a_second_cluster_only_on_request_and_clients_refuse_it() {
    let site = Site::new(27_800, 1);
    site.init_shared("prod");
    drop(site.boot_until_ready(&[]));
    let (data, unmounted) = (site.path("data"), site.path("unmounted"));

    // The host has recorded the cluster.
    fs::rename(&data, &unmounted).expect("writable");
    site.assert_boot_fails(2, "founded shows that its credentials already have one");

    // The first client records it in the cluster directory.
    fs::remove_dir_all(&data).expect("writable");
    fs::rename(&unmounted, &data).expect("writable");
    let host = site.boot_until_ready(&[]);
    site.ok_as("client", &format!("put k v --timeout {TIMEOUT}"));
    drop(host);
    fs::remove_dir_all(&data).expect("writable");
    site.copy_credentials("prod");
    site.assert_boot_fails(2, "--first-start");

    let _host = site.boot_until_ready(&["--first-start"]);
    let refused = site.run_as("client", "get k");
    assert!(refused.code == 4 && refused.stderr.contains("belongs to cluster"), "{refused:?}");
}

#[test]
fn single_node_reports_other_credentials_and_a_missing_store() {
    let site = Site::new(27_900, 1);
    site.init_shared("prod");
    drop(site.boot_until_ready(&[]));
    site.init_shared("other");
    site.assert_boot_fails(2, "is the secret of another cluster");

    site.copy_credentials("prod");
    fs::rename(site.path("data/store"), site.path("store")).expect("writable");
    site.assert_boot_fails(10, "has no data in `store`");
    fs::rename(site.path("store"), site.path("data/store")).expect("writable");
    site.boot_until_ready(&[]);
}

#[test]
fn restore_without_the_last_data_serves_only_the_operator_that_it_names() {
    let site = Site::new(27_600, 1);
    site.init_shared("prod");
    let host = site.boot_until_ready(&[]);
    let (prod, backup) = (site.path_text("prod"), site.path_text("backup"));
    site.ok_as("operator", &format!("cluster client-cert {prod} --name bob --role operator"));
    site.ok_as("operator", &format!("cluster backup {backup}"));
    drop(host);
    fs::remove_dir_all(site.path("data")).expect("writable");

    let config = site.path_text("host/node.toml");
    let restore = |user: &str, options: &[&str]| {
        let arguments = ["cluster", "restore", &backup, "--config", &config, "--whole-cluster"];
        let mut command = site.command(&[&arguments, options].concat());
        command.env("ATOLL_DATA", site.path("data")).env("ATOLL_LISTEN", site.address());
        command.env("ATOLL_CLUSTER", site.profile("prod", user));
        command.output().expect("the program runs").status.code()
    };
    let certificate = |user: &str| format!("--operator={prod}/users/{user}/user.pem");
    assert_eq!(restore("nobody", &[]), Some(2));
    assert_eq!(restore("operator", &[&certificate("client")]), Some(2));
    assert!(!site.path("data").exists());
    assert_eq!(restore("client", &[&certificate("bob")]), Some(0));
    assert_eq!(restore("operator", &["--set-aside"]), Some(0));

    let _host = site.boot_until_ready(&[]);
    for command in ["bucket list", "cluster grants --confirm"] {
        let refused = site.run_as("bob", command);
        assert!(refused.code != 0 && refused.stderr.contains("suspended"), "{refused:?}");
    }
    site.ok_as("operator", "cluster grants --confirm");
    site.ok_as("bob", "bucket list");
}
