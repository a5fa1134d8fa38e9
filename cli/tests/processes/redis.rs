//! The Redis door as a client meets it: bytes on a socket. `.ci/redis` compares its commands with those of a real Redis.

use std::{
    collections::BTreeSet,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{Shutdown, TcpStream},
    process::{Child, Stdio},
    thread,
    time::Duration,
};

use crate::testnet::{Testnet, until};

/// Nothing works without a token, a token does only what it may, and a revocation reaches an open connection.
#[test]
fn tokens_are_passwords() {
    let testnet = Testnet::up_with_partitions(1, 19_600, 16);
    let reader = token(&testnet, &["reader", "--may", "read", "--buckets", "redis"]);
    let writer = token(&testnet, &["writer"]);
    let door = Door::open(&testnet, &["set"]);
    let mut client = door.stranger();
    client.check(&[
        ("GET k", "-NOAUTH…"),
        ("HELLO 3", "-NOAUTH…"),
        ("AUTH guess", "-WRONGPASS…"),
        (&format!("AUTH writer {reader}"), "-WRONGPASS…"),
        (&format!("AUTH reader {reader}"), "+OK"),
        ("GET k", "$-1"),
        ("ATOLL.WITH w 1 SET k v", "-NOPERM…"),
        ("SELECT 1", "+OK"),
        ("KEYS *", "-NOPERM…"),
        ("RESET", "+RESET"),
        ("GET k", "-NOAUTH…"),
        (&format!("HELLO 3 AUTH default {writer}"), "%7 server redis version 7.2.0 proto :3…"),
        ("GET k", "_"),
        ("FLUSHDB", "-NOPERM…"),
        ("ATOLL.PURGE 0", "-NOPERM…"),
    ]);
    testnet.ok(&["serve", "token", "revoke", "writer"]);
    until("the token is refused", || client.ask("GET k").starts_with("-NOAUTH"));

    let exposed = testnet.run(&["serve", "--redis", "192.0.2.1:6379"]);
    assert!(exposed.code == 2 && exposed.stderr.contains("without TLS"), "{exposed:?}");
    let misspelt = testnet.run(&["serve", "token", "create", "a", "--use", "stric"]);
    assert!(misspelt.code == 2 && misspelt.stderr.contains("is no choice"), "{misspelt:?}");
}

/// Each database offers what its bucket can promise, and shares its values with the command line.
#[test]
fn databases_are_buckets() {
    let testnet = Testnet::shared(3);
    let door = Door::open(testnet, &["strong", "counter", "set", "register"]);
    door.client().check(&[
        ("SETNX k v", "-ERR ATOLL SETNX needs one order of all writes: SELECT 1, the strong…"),
        ("SET k v NX", "-ERR ATOLL SET NX needs one order…"),
        ("MULTI", "-ERR ATOLL MULTI needs one order…"),
        ("SET k v", "-ERR ATOLL MULTI was refused…"),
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
        ("SADD k 7 8", ":2"),
        ("SREM k 8 9", ":1"),
        ("SELECT 4", "+OK"),
        ("SET k 6 EX 9999", "+OK"),
        ("TTL k", ":9…"),
        ("SET k 7", "+OK"),
        ("SELECT 5", "-ERR DB index is out of range…"),
    ]);
    for bucket in ["strong", "counter", "set", "register"] {
        assert_eq!(testnet.ok(&["get", "k", "--bucket", bucket, "-o", "table"]), "7\n");
    }
}

/// A connection is never shown less than it wrote, where another one is. Failures say whether something was written.
#[test]
fn a_connection_reads_its_own_writes() {
    let testnet = Testnet::up_with_faults(3, 19_620);
    let door = Door::open(&testnet, &[]);
    let mut client = door.client();
    client.check(&[("ATOLL.WITH w all SET k old", "+OK"), ("WAIT 2 0", ":2")]);
    testnet.ok(&["testnet", "fault", "add", "isolate", "n3"]);
    client.check(&[("ATOLL.USE via n1 strict", "+OK"), ("SET k new", "+OK"), ("WAIT 2 0", ":1")]);
    assert!(client.ask("ATOLL.RECEIPT").contains(r#""coordinator":"n1""#));
    client.check(&[("ATOLL.WITH via n3 r 1 timeout 200ms GET k", "-TRYAGAIN…")]);
    door.client().check(&[("ATOLL.WITH via n3 r 1 GET k", "old")]);
    let failed = client.ask("ATOLL.WITH w all timeout 500ms INCR n");
    assert!(failed.starts_with("-UNCERTAIN") || client.ask("EXISTS n") == ":0", "{failed}");
}

/// Clients at two doors move units between two strong keys. Nobody sees half a transfer, and none is lost.
#[test]
fn transactions_are_atomic_across_doors() {
    let testnet = Testnet::shared(3);
    let doors = [Door::open(testnet, &["strong"]), Door::open(testnet, &["strong"])];
    let transfer = |door: &Door| {
        let mut client = door.client();
        client.ask("SELECT 1");
        for _ in 0..20 {
            client.check(&[
                ("MULTI", "+OK"),
                ("INCR a", "+QUEUED"),
                ("DECR b", "+QUEUED"),
                ("EXEC", "*2 …"),
            ]);
            let both = client.ask("MGET a b");
            let (a, b) = both[3..].split_once(" -").expect(&both);
            assert_eq!(a, b);
        }
    };
    thread::scope(|scope| {
        for door in doors.iter().chain(&doors) {
            scope.spawn(|| transfer(door));
        }
    });
    let [mut ann, mut ben] = doors.each_ref().map(Door::client);
    ann.check(&[("SELECT 1", "+OK"), ("WATCH a", "+OK"), ("GET a", "80")]);
    ben.check(&[("SELECT 1", "+OK"), ("SET a 80", "+OK")]);
    ann.check(&[("MULTI", "+OK"), ("DEL b", "+QUEUED"), ("EXEC", "*-1"), ("GET b", "-80")]);
}

/// An increment may skip its read. What another client has made of the key meanwhile stays as it is.
#[test]
fn an_increment_harms_no_other_value() {
    let testnet = Testnet::shared(1);
    let door = Door::open(testnet, &[]);
    let (mut ann, mut ben) = (door.client(), door.client());
    let greatest = i64::MAX.to_string();
    for value in ["text", &greatest] {
        ann.check(&[("DEL k", ":…"), ("INCR k", ":1")]);
        ben.ask(&format!("SET k {value}"));
        ann.check(&[("INCR k", "-ERR …"), ("GET k", value)]);
    }
    ann.check(&[("INCR s", ":1")]);
    ben.check(&[("DEL s", ":1"), ("SADD s a", ":1")]);
    ann.check(&[("INCR s", "-WRONGTYPE…"), ("SREM s a", ":1"), ("INCR s", ":1")]);
    ben.check(&[("PEXPIRE s 1", ":1")]);
    until("it has expired", || ben.ask("EXISTS s") == ":0");
    ann.check(&[("KEYS s", "*0"), ("INCR s", ":1"), ("TTL s", ":-1")]);
}

/// A hash that had once had a thousand names took no new one.
#[test]
fn removed_names_make_room() {
    let testnet = Testnet::shared(1);
    let door = Door::open(testnet, &[]);
    let pairs: String = (0..1000).map(|number| format!(" {number} v")).collect();
    door.client().check(&[
        (&format!("HSET h{pairs}"), ":1000"),
        ("HDEL h 0 1", ":2"),
        ("HSET h a w", ":1"),
        ("HSET h b w 2 w", ":1"),
        ("HMGET h 0 2 3 a b", "*5 $-1 w v w w"),
    ]);
}

/// Expired keys were hidden, and only FLUSHDB could find them to free their space.
#[test]
fn a_purge_deletes_expired_keys() {
    let testnet = Testnet::up_with_partitions(1, 19_680, 16);
    let door = Door::open(&testnet, &["strong"]);
    let mut client = door.client();
    for select in ["SELECT 0", "SELECT 1"] {
        client.check(&[(select, "+OK"), ("SET a v PX 1", "+OK"), ("SET b v EX 9999", "+OK")]);
        until("it has expired", || client.ask("EXISTS a") == ":0");
        client.check(&[
            ("ATOLL.PURGE 9999", ":0"),
            ("ATOLL.PURGE 0", ":1"),
            ("ATOLL.PURGE 0", ":0"),
            ("KEYS *", "*1 b"),
        ]);
    }
}

/// Each page is asked for on a new connection, as a pool may do it.
#[test]
fn a_scan_has_every_key_once() {
    let testnet = Testnet::up_with_partitions(1, 19_650, 4);
    let door = Door::open(&testnet, &[]);
    let mut missing: BTreeSet<String> = (0..200).map(|number| format!("k{number}")).collect();
    door.client()
        .ask(&missing.iter().fold("MSET".into(), |line: String, key| line + " " + key + " v"));
    let mut cursor = "0".to_owned();
    loop {
        let page = door.client().ask(&format!("SCAN {cursor}"));
        let words: Vec<&str> = page.split(' ').collect();
        assert!(words[3..].iter().all(|key| missing.remove(*key)), "{page}");
        cursor = words[1].to_owned();
        if cursor == "0" {
            break;
        }
    }
    assert!(missing.is_empty(), "{missing:?}");
    door.client().check(&[("DBSIZE", ":200"), ("FLUSHDB", "+OK"), ("RANDOMKEY", "$-1")]);
}

/// A pipeline longer than the sockets' buffers is answered. What is past a limit ends one command or one connection.
#[test]
fn limits_hold() {
    let testnet = Testnet::up_with_partitions(1, 19_660, 16);
    let door = Door::open(&testnet, &["strong"]);
    let large = "v".repeat(1 << 20);
    let mut client = door.client();
    client.check(&[(format!("ECHO {large}").as_str(), "vvv…"); 24]);
    let many: String = (0..1001).map(|number| format!(" {number}")).collect();
    client.check(&[
        (&format!("SET k {large}"), "+OK"),
        (&format!("HSET h a {large} b {large}"), "-ERR ATOLL…"),
        (&format!("SADD s{many}"), "-ERR ATOLL a key holds at most 1000…"),
        ("SRANDMEMBER s -9999999999", "-ERR ATOLL at most…"),
        ("A\r\n+OK", "-ERR unknown command 'A  +OK'…"),
        ("SELECT 1", "+OK"),
        (&format!("WATCH{many}"), "-ERR ATOLL in a strong bucket…"),
        ("MULTI", "+OK"),
    ]);
    client.check(&[("PING", "+QUEUED"); 1000]);
    client.check(&[("PING", "-ERR ATOLL a transaction has at most…"), ("EXEC", "-EXECABORT…")]);
    for (mut client, line, why) in [
        (door.client(), format!("MGET{}", " k".repeat(100)), "more than 64 MiB"),
        (door.client(), format!("SET k v{large}"), "invalid bulk length"),
        (door.stranger(), format!("AUTH {}", &large[..100_000]), "NOAUTH"),
    ] {
        assert!(client.ask(&line).contains(why), "{why}");
        assert_eq!(client.0.read(&mut [0]).unwrap_or(0), 0, "{why}: the connection ends");
    }
    door.client().check(&[("STRLEN k", ":1048576")]);
}

/// All commands of one read ran before any reply was sent, so a short pipeline of large GETs ended its connection.
#[test]
fn replies_of_a_pipeline_may_exceed_the_budget() {
    let testnet = Testnet::shared(1);
    let door = Door::open(testnet, &[]);
    let large = "v".repeat(256 << 10);
    let mut client = door.client();
    client.check(&[(&format!("SET large {large}"), "+OK")]);
    client.send(["GET large"; 300]);
    client.0.get_ref().shutdown(Shutdown::Write).expect("a socket");
    assert!((0..300).all(|_| client.reply() == large));
}

/// `atoll serve --redis`, and a token that may do everything.
struct Door {
    process: Child,
    address: String,
    token: String,
}

struct Client(BufReader<TcpStream>);

impl Door {
    /// Database 0 is the default. The others are buckets of these kinds, named after them.
    fn open(testnet: &Testnet, kinds: &[&str]) -> Door {
        for kind in kinds {
            testnet.create_bucket(kind, kind);
        }
        let name = rand::random::<u64>().to_string();
        let token = token(testnet, &[&name, "--may", "manage", "--use", "timeout 30s"]);
        let databases = [&["redis"], kinds].concat().join(",");
        let serve = ["serve", "--redis", "127.0.0.1:0", "--databases", &databases, "-o", "plain"];
        let mut process = testnet.command(&serve).stdout(Stdio::piped()).spawn().expect("it runs");
        let mut url = String::new();
        BufReader::new(process.stdout.as_mut().expect("piped"))
            .read_line(&mut url)
            .expect("a line");
        Door { process, address: url.trim().replace("redis://", ""), token }
    }

    fn stranger(&self) -> Client {
        let socket = TcpStream::connect(&self.address).expect("it listens");
        socket.set_read_timeout(Some(Duration::from_secs(120))).expect("a socket");
        socket.set_write_timeout(Some(Duration::from_secs(120))).expect("a socket");
        Client(BufReader::new(socket))
    }

    fn client(&self) -> Client {
        let mut client = self.stranger();
        client.check(&[(&format!("AUTH {}", self.token), "+OK")]);
        client
    }
}

impl Drop for Door {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Client {
    /// Sends all commands as one pipeline, then compares the replies. `…` stands for any ending.
    #[track_caller]
    fn check(&mut self, script: &[(&str, &str)]) {
        self.send(script.iter().map(|(line, _)| *line));
        for (line, expected) in script {
            let reply = self.reply();
            let begins = expected.strip_suffix('…').is_some_and(|start| reply.starts_with(start));
            assert!(begins || reply == *expected, "{line:.60}: {reply:.300}, not {expected}");
        }
    }

    fn ask(&mut self, line: &str) -> String {
        self.send([line]);
        self.reply()
    }

    fn send<'a>(&mut self, lines: impl IntoIterator<Item = &'a str>) {
        let mut bytes = String::new();
        for line in lines {
            bytes += &format!("*{}\r\n", line.split(' ').count());
            bytes.extend(line.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())));
        }
        self.0.get_mut().write_all(bytes.as_bytes()).expect("the door reads");
    }

    /// The lines of a reply with spaces between them, without the lengths of bulk strings.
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

fn token(testnet: &Testnet, arguments: &[&str]) -> String {
    testnet.ok(&[&["serve", "token", "create"], arguments].concat()).trim().to_owned()
}
