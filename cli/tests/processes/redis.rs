//! Tests of the Redis gateway over a raw socket. `testnet/system/test_redis.py` compares its
//! commands with a real Redis.

mod full_disk;
mod pipelines;
mod rows;
mod scripts;
mod strong;

use std::{
    collections::BTreeSet,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{Shutdown, TcpStream},
    process::{Child, Stdio},
    thread,
    time::Duration,
};

use atoll_client::{
    Client, Kind, NodeId, Options, Range, Row, RowValue,
    bucket::{BucketSpec, Layout, Properties},
};

use crate::testnet::{ProcessTestnet, until};

#[test]
fn tokens_authenticate_limit_permissions_and_can_be_revoked() {
    let testnet = ProcessTestnet::up_with_partitions(1, 19_600, 16);
    let reader = token(&testnet, &["reader", "--allow", "read", "--buckets", "redis"]);
    let writer = token(&testnet, &["writer"]);
    let gateway = RedisGatewayProcess::open(&testnet, &["redis", "lww"]);
    let mut client = gateway.unauthenticated_client();
    client.check(&[
        ("GET k", "-NOAUTH…"),
        ("HELLO 3", "-NOAUTH…"),
        ("AUTH guess", "-WRONGPASS…"),
        (&format!("AUTH writer {reader}"), "-WRONGPASS…"),
        (&format!("AUTH reader {reader}"), "+OK"),
        ("GET k", "$-1"),
        ("ATOLL.WITH w 1 SET k v", "-NOPERM…"),
        ("FLUSHDB", "-NOPERM…"),
        ("SELECT 1", "+OK"),
        ("KEYS *", "-NOPERM…"),
        ("RESET", "+RESET"),
        ("GET k", "-NOAUTH…"),
        (&format!("HELLO 3 AUTH default {writer}"), "%7 server redis version 7.2.0 proto :3…"),
        ("GET k", "_"),
        ("FLUSHDB", "+OK"),
        ("ATOLL.USE r 9", "-ERR no database allows these options…"),
    ]);
    testnet.ok(&["serve", "token", "revoke", "writer"]);
    assert!(client.reply().starts_with("-NOAUTH"), "an idle connection is told why it ends");
    assert!((&mut client.0).lines().next().is_none(), "the connection is closed");

    let exposed = testnet.run(&["serve", "--redis", "192.0.2.1:6379"]);
    assert!(exposed.code == 2 && exposed.stderr.contains("without TLS"), "{exposed:?}");
    let misspelt = testnet.run(&["serve", "token", "create", "a", "--use", "stric"]);
    assert!(misspelt.code == 2 && misspelt.stderr.contains("unknown option"), "{misspelt:?}");
}

/// Values written through the Redis gateway are also visible to the CLI.
#[test]
fn each_database_supports_the_commands_of_its_bucket_kind() {
    let testnet = ProcessTestnet::shared(3);
    let gateway =
        RedisGatewayProcess::open(testnet, &["map", "strong", "counter", "lww", "register"]);
    gateway.client().check(&[
        ("SETNX k v", "-ERR ATOLL SETNX requires a strong bucket: SELECT 1 to use the strong…"),
        ("SET k v NX", "-ERR ATOLL SET NX requires a strong bucket…"),
        ("EVAL x 0", "-ERR ATOLL EVAL requires a strong bucket…"),
        ("MULTI", "-ERR ATOLL MULTI requires a strong bucket…"),
        ("SET k v", "-ERR ATOLL MULTI was rejected…"),
        ("EXEC", "-EXECABORT…"),
        ("EXISTS k", ":0"),
        ("SELECT 1", "+OK"),
        ("SET k ann NX EX 1000", "+OK"),
        ("SET k ben NX", "$-1"),
        ("DELIFEQ k ben", ":0"),
        ("SET k 7 IFEQ ann", "+OK"),
        ("SELECT 2", "+OK"),
        ("GET k", "$-1"),
        ("INCRBY k 8", ":8"),
        ("DECR k", ":7"),
        ("SET k 1", "-WRONGTYPE…"),
        ("SELECT 3", "+OK"),
        ("SET k 7", "+OK"),
        ("SELECT 4", "+OK"),
        ("SET k 6 EX 9999", "+OK"),
        ("TTL k", ":9…"),
        ("SET k 7", "+OK"),
        ("SELECT 5", "-ERR DB index is out of range…"),
    ]);
    for bucket in ["strong", "counter", "lww", "register"] {
        assert_eq!(testnet.ok(&["get", "k", "--bucket", bucket, "-o", "table"]), "7\n");
    }
}

#[test]
fn strong_database_ignores_an_inherited_staleness_bound_and_rejects_an_explicit_one() {
    let testnet = ProcessTestnet::shared(3);
    let gateway = RedisGatewayProcess::open(testnet, &["strong"]);
    let name = rand::random::<u64>().to_string();
    let defaults = "timeout 30s r local-one max-staleness 1s";
    let auth = format!("AUTH {}", token(testnet, &[&name, "--allow", "manage", "--use", defaults]));
    let rejected = "-ERR database 0 is strong, and its reads are never stale…";
    gateway.unauthenticated_client().check(&[
        (&auth, "+OK"),
        ("GET bounded", "$-1"),
        ("ATOLL.WITH max-staleness 1s GET bounded", rejected),
        ("ATOLL.WITH timeout 20s GET bounded", "$-1"),
        ("ATOLL.USE max-staleness 1s", "+OK"),
        ("GET bounded", rejected),
        ("ATOLL.WITH max-staleness none GET bounded", "$-1"),
        ("ATOLL.USE timeout 20s", "+OK"),
        ("GET bounded", "$-1"),
    ]);
}

/// Regression test: the first commands failed because of the cached definition, or because of the
/// context of the connection's last write.
#[test]
fn connection_follows_the_name_to_a_recreated_bucket() {
    let testnet = ProcessTestnet::up_with_partitions(1, 32_290, 16);
    let gateway = RedisGatewayProcess::open(&testnet, &["lww"]);
    let mut client = gateway.client();
    client.check(&[("SET k 1", "+OK")]);
    let multi = [("MULTI", "+OK"), ("SET k 5", "+QUEUED"), ("EXEC", "*1…")];
    for (kind, commands) in [
        ("lww", &[("GET k", "$-1"), ("SET k 2", "+OK")][..]),
        ("lww", &[("SET k 3", "+OK"), ("GET k", "3")]),
        ("lww", &[("SCAN 0", "*2…")]),
        ("counter", &[("INCRBY k 4", ":4"), ("GET k", "4")]),
        ("strong", &[("SET k 5", "+OK"), ("GET k", "5")]),
        ("map", &[("SADD k a", ":1"), ("SCARD k", ":1")]),
        ("strong", &multi),
        ("lww", &[("SET k 6", "+OK"), ("GET k", "6")]),
        ("strong", &[("EVAL return(7) 0", ":7")]),
        ("counter", &[("INCR k", ":1"), ("GET k", "1")]),
        ("strong", &[("SET k 8 NX", "+OK"), ("GET k", "8")]),
        ("set", &[("SET k 1", "-ERR ATOLL bucket kind…")]),
        ("register", &[("SET k 9", "+OK"), ("GET k", "9")]),
    ] {
        testnet.ok(&["bucket", "drop", "lww", "--yes"]);
        match kind {
            "map" => create_map_database(&testnet, "lww"),
            _ => testnet.create_bucket("lww", kind),
        }
        client.check(commands);
    }
}

/// Regression test: the gateway chose the database at startup.
#[test]
fn error_recommends_the_database_that_is_strong_now() {
    let testnet = ProcessTestnet::up_with_partitions(1, 19_780, 16);
    let gateway = RedisGatewayProcess::open(&testnet, &["lww", "strong", "register"]);
    let mut client = gateway.client();
    let advice = |text| format!("-ERR ATOLL SETNX requires a strong bucket: {text}…");
    client.check(&[("SETNX k v", &advice("SELECT 1"))]);
    testnet.ok(&["bucket", "drop", "strong", "--yes"]);
    client.check(&[("SETNX k v", &advice("add a strong bucket"))]);
    testnet.ok(&["bucket", "drop", "register", "--yes"]);
    testnet.create_bucket("register", "strong");
    client.check(&[("SETNX k v", &advice("SELECT 2"))]);
}

/// Regression test: the gateway applied a removed TTL until it had polled the definitions.
#[test]
fn first_write_after_an_alteration_has_the_new_default_ttl() {
    let testnet = ProcessTestnet::up_with_partitions(1, 29_180, 16);
    let gateway = RedisGatewayProcess::open(&testnet, &["map"]);
    let mut client = gateway.client();
    for key in ["a", "b", "c"] {
        testnet.ok(&["bucket", "alter", "map", "--ttl", "1h"]);
        client.check(&[("SET k v", "+OK"), ("TTL k", ":3…")]);
        testnet.ok(&["bucket", "alter", "map", "--unset", "ttl"]);
        client.check(&[(&format!("SET {key} v"), "+OK"), (&format!("TTL {key}"), ":-1")]);
    }
}

/// Another connection may read stale data. Errors indicate whether a write may have been applied.
#[test]
fn connection_reads_its_own_writes() {
    let testnet = ProcessTestnet::up_with_faults(3, 19_620);
    let gateway = RedisGatewayProcess::open(&testnet, &["map"]);
    let mut client = gateway.client();
    client.check(&[("ATOLL.WITH w all SET k old", "+OK"), ("WAIT 2 0", ":2")]);
    testnet.ok(&["testnet", "fault", "add", "isolate", "n3"]);
    client.check(&[("ATOLL.USE via n1 strict", "+OK"), ("SET k new", "+OK"), ("WAIT 2 0", ":1")]);
    assert!(client.command("ATOLL.RECEIPT").contains(r#""coordinator":"n1""#));
    client.check(&[("ATOLL.WITH via n3 r 1 timeout 200ms GET k", "-TRYAGAIN…")]);
    gateway.client().check(&[("ATOLL.WITH via n3 r 1 GET k", "old")]);
    let failed = client.command("ATOLL.WITH w all timeout 500ms INCR n");
    assert!(failed.starts_with("-UNCERTAIN") || client.command("EXISTS n") == ":0", "{failed}");
    client.check(&[("SADD s a", ":1")]);
    testnet.ok(&["testnet", "kill", "n1"]);
    client.check(&[("ATOLL.WITH via n3 r 1 timeout 200ms SCARD s", "-TRYAGAIN…")]);
}

/// Clients of two gateways transfer units between two strong keys. No partial transfer is visible,
/// and none is lost.
#[test]
fn transactions_are_atomic_across_gateways() {
    let testnet = ProcessTestnet::shared(3);
    let gateways = [
        RedisGatewayProcess::open(testnet, &["map", "strong"]),
        RedisGatewayProcess::open(testnet, &["map", "strong"]),
    ];
    let transfer = |gateway: &RedisGatewayProcess| {
        let mut client = gateway.client();
        client.command("SELECT 1");
        for _ in 0..20 {
            client.check(&[
                ("MULTI", "+OK"),
                ("INCR a", "+QUEUED"),
                ("DECR b", "+QUEUED"),
                ("EXEC", "*2 …"),
            ]);
            let both = client.command("MGET a b");
            let (a, b) = both[3..].split_once(" -").expect(&both);
            assert_eq!(a, b);
        }
    };
    thread::scope(|scope| {
        for gateway in gateways.iter().chain(&gateways) {
            scope.spawn(|| transfer(gateway));
        }
    });
    let [mut ann, mut ben] = gateways.each_ref().map(RedisGatewayProcess::client);
    ann.check(&[("SELECT 1", "+OK"), ("WATCH a", "+OK"), ("GET a", "80")]);
    ben.check(&[("SELECT 1", "+OK"), ("SET a 80", "+OK")]);
    ann.check(&[("MULTI", "+OK"), ("DEL b", "+QUEUED"), ("EXEC", "*-1"), ("GET b", "-80")]);
}

/// An increment may skip its read, but must not modify a value that another client has written
/// since.
#[test]
fn blind_increment_does_not_modify_other_values() {
    let testnet = ProcessTestnet::shared(1);
    let gateway = RedisGatewayProcess::open(testnet, &["map"]);
    let (mut ann, mut ben) = (gateway.client(), gateway.client());
    let greatest = i64::MAX.to_string();
    for value in ["text", &greatest] {
        ann.check(&[("DEL k", ":…"), ("INCR k", ":1")]);
        ben.command(&format!("SET k {value}"));
        ann.check(&[("INCR k", "-ERR …"), ("GET k", value)]);
    }
    ann.check(&[("INCR s", ":1")]);
    ben.check(&[("DEL s", ":1"), ("SADD s a", ":1")]);
    ann.check(&[("INCR s", "-WRONGTYPE…"), ("SREM s a", ":1"), ("INCR s", ":1")]);
    ben.check(&[("PEXPIRE s 1", ":1")]);
    until("the key has expired", || ben.command("EXISTS s") == ":0");
    ann.check(&[("KEYS s", "*0"), ("INCR s", ":1"), ("TTL s", ":-1")]);
}

/// Regression test: expired keys were hidden, and only FLUSHDB could free their space.
#[test]
fn nodes_delete_expired_keys_without_a_gateway() {
    let testnet = ProcessTestnet::up_with_partitions(1, 19_680, 16);
    let gateway = RedisGatewayProcess::open(&testnet, &["map", "strong"]);
    let mut client = gateway.client();
    client.check(&[("HINCRBY hash f 0", ":0")]);
    let field = Row::new("hash", &stored_rows(&testnet, "map", "hash")[0].sort_key);
    for select in ["SELECT 0", "SELECT 1"] {
        client.check(&[
            (select, "+OK"),
            ("SET kept v EX 9999", "+OK"),
            ("PEXPIREAT kept 4000000000001", ":1"),
            ("SET kept w KEEPTTL", "+OK"),
            ("PEXPIRETIME kept", ":4000000000001"),
            ("PERSIST kept", ":1"),
            ("TTL kept", ":-1"),
            ("SET string v PX 50", "+OK"),
            ("INCR count", ":1"),
            ("PEXPIRE count 50", ":1"),
            ("HINCRBY hash f 1", ":1"),
            ("PEXPIRE hash 50", ":1"),
        ]);
    }
    drop(gateway);
    let keys = ["string", "count", "hash"];
    for key in keys {
        testnet.until_ok(&["debug", "residuals", key, "--bucket", "strong"]);
    }
    let options = Options { bucket: Some("map".into()), ..Options::default() };
    for row in keys.map(|key| Row::new(key, "")).into_iter().chain([field]) {
        let is_gone = async |client: &Client| {
            let report = client.residual_records(NodeId(1), row.clone().into(), &options).await;
            report.expect("a report").rows.is_empty()
        };
        until("the row is collected", || with_client(&testnet, is_gone));
    }
    assert_eq!(["map", "strong"].map(|bucket| stored_keys(&testnet, bucket)), ["kept"; 2]);
}

/// Each page is requested on a new connection, as a connection pool might do.
#[test]
fn scan_returns_every_key_once_across_connections() {
    let testnet = ProcessTestnet::up_with_partitions(1, 19_650, 4);
    let gateway = RedisGatewayProcess::open(&testnet, &[]);
    let mut missing: BTreeSet<String> = (0..200).map(|number| format!("k{number}")).collect();
    gateway
        .client()
        .command(&missing.iter().fold("MSET".into(), |line: String, key| line + " " + key + " v"));
    let mut cursor = "0".to_owned();
    loop {
        let page = gateway.client().command(&format!("SCAN {cursor}"));
        let parts: Vec<&str> = page.split(' ').collect();
        assert!(parts[3..].iter().all(|key| missing.remove(*key)), "{page}");
        cursor = parts[1].to_owned();
        if cursor == "0" {
            break;
        }
    }
    assert!(missing.is_empty(), "{missing:?}");
    gateway.client().check(&[("DBSIZE", ":200"), ("FLUSHDB", "+OK"), ("RANDOMKEY", "$-1")]);
}

/// Also checks that a pipeline larger than the socket buffers completes.
#[test]
fn exceeding_a_limit_fails_only_that_command_or_connection() {
    let testnet = ProcessTestnet::up_with_partitions(1, 19_660, 16);
    let gateway = RedisGatewayProcess::open(&testnet, &["map", "strong"]);
    let large = "v".repeat(1 << 20);
    let mut client = gateway.client();
    client.check(&[(format!("ECHO {large}").as_str(), "vvv…"); 24]);
    let many: String = (0..1001).map(|number| format!(" {number}")).collect();
    client.check(&[
        (&format!("SET k {large}"), "+OK"),
        (&format!("HSET h a {large} b {large} c {large} d {large}"), ":4"),
        ("SADD s a", ":1"),
        ("SRANDMEMBER s -9999999999", "-ERR ATOLL at most…"),
        ("A\r\n+OK", "-ERR unknown command 'A  +OK'…"),
        ("SELECT 1", "+OK"),
        (&format!("SADD s{many}"), ":1001"),
        (&format!("WATCH{}", repeat(" #", 0..10_001)), "-ERR ATOLL at most 10000 keys can be…"),
        // the commands share a round, and only the one that is at fault fails
        ("SET k small", "+OK"),
        (&format!("HSET hash field {large}"), "-ERR ATOLL the collection would have 1048…"),
        ("GET k", "small"),
    ]);
    gateway.client().check(&[
        (&format!("MGET{}", " k".repeat(100)), "-ERR ATOLL the request needs more than 64 MiB…"),
        (&format!("SET k v{large}"), "-ERR ATOLL an argument may have at most…"),
        ("PING", "+PONG"),
    ]);
    let mut client = gateway.unauthenticated_client();
    assert!(client.command(&format!("AUTH {}", &large[..100_000])).contains("NOAUTH"));
    assert_eq!(client.0.read(&mut [0]).unwrap_or(0), 0, "the connection ends");
    gateway.client().check(&[("STRLEN k", ":1048576")]);
}

/// Regression test: all buffered commands ran before any reply was sent, so a short pipeline of
/// large GETs closed its connection.
#[test]
fn replies_of_a_pipeline_may_exceed_the_budget() {
    let testnet = ProcessTestnet::shared(1);
    let gateway = RedisGatewayProcess::open(testnet, &[]);
    let large = "v".repeat(256 << 10);
    let mut client = gateway.client();
    client.check(&[(&format!("SET large {large}"), "+OK")]);
    client.send(["GET large"; 300]);
    client.0.get_ref().shutdown(Shutdown::Write).expect("a socket");
    assert!((0..300).all(|_| client.reply() == large));
}

/// An `atoll serve --redis` process and a token with all permissions.
pub struct RedisGatewayProcess {
    process: Child,
    address: String,
    token: String,
}

pub struct RedisTestClient(BufReader<TcpStream>);

impl RedisGatewayProcess {
    /// Serves buckets of these kinds, named after them, or the default database if there are none.
    pub fn open(testnet: &ProcessTestnet, kinds: &[&str]) -> RedisGatewayProcess {
        for kind in kinds {
            match *kind {
                "redis" | "redis-large" => {} // The gateway creates these.
                "map" => create_map_database(testnet, kind),
                _ => testnet.create_bucket(kind, kind),
            }
        }
        let databases = if kinds.is_empty() { "redis".into() } else { kinds.join(",") };
        RedisGatewayProcess::serve(testnet, &databases)
    }

    fn serve(testnet: &ProcessTestnet, databases: &str) -> RedisGatewayProcess {
        let name = rand::random::<u64>().to_string();
        let token = token(testnet, &[&name, "--allow", "manage", "--use", "timeout 30s"]);
        let serve = ["serve", "--redis", "127.0.0.1:0", "--databases", databases, "-o", "plain"];
        let mut process =
            testnet.command(&serve).stdout(Stdio::piped()).spawn().expect("the command runs");
        let mut url = String::new();
        BufReader::new(process.stdout.as_mut().expect("piped"))
            .read_line(&mut url)
            .expect("a line");
        RedisGatewayProcess { process, address: url.trim().replace("redis://", ""), token }
    }

    fn unauthenticated_client(&self) -> RedisTestClient {
        let socket = TcpStream::connect(&self.address).expect("the gateway listens");
        socket.set_read_timeout(Some(Duration::from_secs(120))).expect("a socket");
        socket.set_write_timeout(Some(Duration::from_secs(120))).expect("a socket");
        RedisTestClient(BufReader::new(socket))
    }

    pub fn client(&self) -> RedisTestClient {
        let mut client = self.unauthenticated_client();
        client.check(&[(&format!("AUTH {}", self.token), "+OK")]);
        client
    }
}

impl Drop for RedisGatewayProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl RedisTestClient {
    /// Sends all commands as one pipeline, then compares the replies. A trailing `…` matches any
    /// suffix.
    #[track_caller]
    pub fn check(&mut self, script: &[(&str, &str)]) {
        self.send(script.iter().map(|(line, _)| *line));
        for (line, expected) in script {
            let reply = self.reply();
            let has_prefix =
                expected.strip_suffix('…').is_some_and(|start| reply.starts_with(start));
            assert!(has_prefix || reply == *expected, "{line:.60}: {reply:.300}, not {expected}");
        }
    }

    pub fn command(&mut self, line: &str) -> String {
        self.send([line]);
        self.reply()
    }

    fn send<'a>(&mut self, lines: impl IntoIterator<Item = &'a str>) {
        let mut bytes = String::new();
        for line in lines {
            bytes += &format!("*{}\r\n", line.split(' ').count());
            bytes.extend(
                line.split(' ').map(|argument| format!("${}\r\n{argument}\r\n", argument.len())),
            );
        }
        self.0.get_mut().write_all(bytes.as_bytes()).expect("the gateway reads");
    }

    /// Reads a reply and joins its lines with spaces, omitting the lengths of bulk strings.
    fn reply(&mut self) -> String {
        let head = self.line();
        let items = match (&head[..1], head[1..].parse::<usize>()) {
            ("$", Ok(_)) => return self.line(),
            ("*" | "~", Ok(items)) => items,
            ("%", Ok(pairs)) => 2 * pairs,
            _ => 0,
        };
        (0..items).fold(head, |all, _| all + " " + &self.reply())
    }

    fn line(&mut self) -> String {
        (&mut self.0).lines().next().expect("the connection is open").expect("a reply")
    }
}

fn token(testnet: &ProcessTestnet, arguments: &[&str]) -> String {
    testnet.ok(&[&["serve", "token", "create"], arguments].concat()).trim().to_owned()
}

fn create_map_database(testnet: &ProcessTestnet, name: &str) {
    let creation = BucketSpec {
        name: name.into(),
        kind: Kind::Map,
        n: None,
        datacenters: Vec::new(),
        layout: Layout { index: Some("z".into()), ..Layout::sorted() },
        properties: Properties { timeout_ms: Some(10_000), ..Properties::default() },
    };
    let options = Options { timeout: Some(Duration::from_secs(30)), ..Options::default() };
    with_client(testnet, async |client| {
        client.create_bucket(creation, &options).await.expect(name)
    });
}

/// Repeats the text with each of the numbers in place of `#`.
fn repeat(text: &str, numbers: std::ops::Range<u32>) -> String {
    numbers.map(|number| text.replace('#', &number.to_string())).collect()
}

/// Returns true if nothing remains of a large collection but a trim point that the nodes expire.
fn is_purged(testnet: &ProcessTestnet, bucket: &str, key: &str) -> bool {
    let rows = stored_rows(testnet, bucket, key);
    matches!(&rows[..], [row] if row.sort_key == "atoll/generation" && row.expires_ms.is_some())
}

fn stored_keys(testnet: &ProcessTestnet, bucket: &str) -> String {
    testnet.ok(&["keys", "--all", "--bucket", bucket, "-o", "plain"]).trim().to_owned()
}

fn stored_rows(testnet: &ProcessTestnet, bucket: &str, key: &str) -> Vec<RowValue> {
    let options = Options { bucket: Some(bucket.into()), ..Options::default() };
    with_client(testnet, async |client| {
        let (mut range, mut rows) = (Range::all(), Vec::new());
        loop {
            let page = client.range(key, &range, &options).await.expect("a page");
            rows.extend(page.rows);
            if page.next.is_none() {
                return rows;
            }
            range = range.page(page.next);
        }
    })
}

fn with_client<T>(testnet: &ProcessTestnet, work: impl AsyncFnOnce(&Client) -> T) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let client = testnet.client().await;
        let result = work(&client).await;
        client.close().await;
        result
    })
}
