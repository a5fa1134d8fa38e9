//! A gateway that starts before its cluster, and whose files change while it runs.

use std::{fs, os::unix::fs::symlink, path::PathBuf, process::Child};

use super::*;

/// A gateway that is killed if the test fails.
struct GatewayProcess {
    child: Child,
    log: PathBuf,
}

impl GatewayProcess {
    fn start(testnet: &ProcessTestnet, name: &str, arguments: &[&str]) -> GatewayProcess {
        let log = testnet.dir().join(name);
        let file = fs::File::create(&log).expect("writable");
        let mut command = testnet.command(&[&["serve"], arguments].concat());
        command.stdout(file.try_clone().expect("a file")).stderr(file);
        GatewayProcess { child: command.spawn().expect("the program runs"), log }
    }

    fn count_in_log(&self, text: &str) -> usize {
        fs::read_to_string(&self.log).expect("text").matches(text).count()
    }

    fn until_logged(&self, text: &str) {
        until(&format!("the gateway logs `{text}`"), || self.count_in_log(text) > 0);
    }

    fn signal(&self, name: &str) {
        let sent = Command::new("kill").args([name, &self.child.id().to_string()]).status();
        assert!(sent.expect("kill runs").success());
    }
}

impl Drop for GatewayProcess {
    #[expect(clippy::disallowed_macros, reason = "the test harness captures the output")]
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
        if std::thread::panicking() {
            eprint!("{}", fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

/// Returns a function that sends a command on one connection and returns the first line of its
/// reply, or `None` if the connection was closed.
fn redis(address: &str) -> impl FnMut(&str) -> Option<String> + use<> {
    let mut socket = TcpStream::connect(address).expect("the gateway listens");
    let mut lines = BufReader::new(socket.try_clone().expect("a socket")).lines();
    move |command| {
        socket.write_all(format!("{command}\r\n").as_bytes()).ok()?;
        lines.next()?.ok()
    }
}

#[test]
fn gateway_waits_for_its_cluster_and_reloads_its_files() {
    let (http, resp, other) = ("127.0.0.1:25340", "127.0.0.1:25341", "127.0.0.1:25342");
    let testnet = ProcessTestnet::up_with_partitions(1, 25_320, 8);
    let path = |name: &str| testnet.dir().join(name).to_str().expect("UTF-8").to_owned();
    for out in ["old", "new"] {
        testnet.ok(&["cluster", "client-cert", &path(""), "--name", out, "--out", &path(out)]);
        testnet.ok(&["cluster", "grant", out, "write", "*"]);
    }
    symlink("old", path("current")).expect("writable");
    let profile = path("current/profile.toml");
    let token = testnet.ok(&["serve", "token", "create", "app"]);
    let client =
        HttpTestClient { endpoint: Endpoint::Tcp(http.into()), token: token.trim().into() };
    testnet.ok(&["testnet", "down"]);

    let mut stopped = GatewayProcess::start(&testnet, "stopped.log", &["--http", other]);
    let listen = ["--http", http, "--redis", resp, "--databases", "late"];
    let arguments = [&listen[..], &["--cluster", &profile]].concat();
    let gateway = GatewayProcess::start(&testnet, "gateway.log", &arguments);
    until("they listen", || [other, resp].iter().all(|at| TcpStream::connect(at).is_ok()));
    client.get("/livez").assert_status(200);
    client.get("/readyz").assert_problem(503, "not ready");
    let rejected = client.put(&format!("{KEYS}a"), b"b").assert_problem(503, "not ready");
    assert_eq!(rejected.header("retry-after"), "1");
    let events = [("Accept", "text/event-stream")];
    let stream = client.request("GET", "/v1/buckets/late/watch/a", &events, b"");
    assert!(stream.assert_status(200).body.starts_with(b"retry: 1000\n\nevent: problem\n"));
    stopped.signal("-TERM");
    assert!(stopped.child.wait().expect("a child").success());
    gateway.signal("-HUP");

    testnet.ok(&["testnet", "up"]);
    let can_write = || client.put(&format!("{KEYS}a"), b"b").status == 200;
    until("HTTP is served", can_write);
    gateway.until_logged("`late`");
    let mut early = redis(resp);
    assert!(early("PING").expect("a reply").starts_with("-LOADING"));
    testnet.create_bucket("late", "strong");
    gateway.until_logged("serving");
    until("the unauthenticated connection is closed", || early("PING").is_none());
    let mut connection = redis(resp);
    assert_eq!(connection(&format!("AUTH {}", client.token)).as_deref(), Some("+OK"));

    // The certificate arrives before its key, and then Kubernetes swaps the directory.
    fs::copy(path("new/user.pem"), path("old/user.pem")).expect("writable");
    gateway.until_logged("is not the key of");
    symlink("new", path("next")).expect("writable");
    fs::rename(path("next"), path("current")).expect("the same directory");
    gateway.until_logged("certificate renewed");
    testnet.ok(&["cluster", "revoke", "old"]);
    until("the gateway uses the new certificate", can_write);
}

#[test]
fn only_trusted_gateways_are_listed_for_discovery() {
    let testnet = ProcessTestnet::up_with_partitions(1, 20_700, 8);
    let path = |name: &str| testnet.dir().join(name).to_str().expect("UTF-8").to_owned();
    testnet.ok(&["cluster", "client-cert", &path(""), "--name", "app", "--out", &path("app")]);
    let own = http_client(&testnet);
    let listed = || {
        let list = own.get("/v1/gateways").assert_status(200).json();
        let gateways = list["gateways"].as_array().expect("a list").iter();
        gateways.map(|it| it["url"].as_str().expect("a URL").to_owned()).collect::<Vec<_>>()
    };
    let (first, second) = (format!("http://{}", own.endpoint.address()), "https://a.example/atoll");
    let profile = path("app/profile.toml");
    let arguments = ["--http", "127.0.0.1:0", "--advertise", second, "--cluster", &profile];
    let gateway = GatewayProcess::start(&testnet, "app.log", &arguments);
    gateway.until_logged("clients cannot discover this gateway");
    until("the testnet's gateway is listed", || listed().contains(&first));
    assert_eq!(listed(), [first.as_str()]);
    testnet.ok(&["cluster", "grant", "app", "manage", "*"]);
    until("both are listed", || listed() == [first.as_str(), second]);
    assert_eq!(testnet.run(&["serve", "--advertise", "a.example:7480"]).code, 2);
}

#[test]
fn private_testnet_ends_with_its_input_and_leaves_nothing() {
    let mut command =
        ProcessTestnet::shared(1).command(&["testnet", "up", "--private", "-o", "json"]);
    command.args(["--base-port", "12001"]); // A random port could be that of another test.
    let mut up = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it runs");
    let mut line = String::new();
    BufReader::new(up.stdout.take().expect("piped")).read_line(&mut line).expect("a line");
    let started: Value = serde_json::from_str(&line).expect("JSON");
    let field = |name: &str| started[name].as_str().expect("text").to_owned();
    let address = field("http").replace("http://", "");
    let client = HttpTestClient { endpoint: Endpoint::Tcp(address.clone()), token: field("token") };
    client.put("/v1/buckets/new", br#"{"kind": "lww"}"#).assert_status(201);
    drop(up.stdin.take());
    assert!(up.wait().expect("a child").success());
    assert!(TcpStream::connect(address).is_err() && !PathBuf::from(field("state_dir")).exists());
}
