//! Tests of the Redis gateway. `testnet/system` compares its commands with a real Redis.

mod pipelines;
mod rows;
mod strong;

use std::{collections::BTreeSet, time::Duration};

use atoll_client::{NodeId, Options, Range, RowValue};
use atoll_client_tests::{
    RedisEndpoint, RedisTestClient, VirtualCluster, map_database, repeat, token_spec,
};
use atoll_wire::{
    Right, TokenSpec,
    bucket::{BucketProperty, PropertyUpdate},
};

#[test]
fn tokens_authenticate_limit_permissions_and_can_be_revoked() {
    let cluster = VirtualCluster::start(1);
    let reader = cluster.create_token(token_spec("reader", Right::Read, "redis"));
    let writer = cluster.token("writer", Right::Write);
    let gateway = cluster.redis(&["redis", "lww"]);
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
    cluster.revoke_token("writer");
    assert!(client.reply().starts_with("-NOAUTH"), "an idle connection is told why it ends");
    assert!(client.is_closed(), "the connection is closed");
}

/// Values written through the Redis gateway are also visible to other clients.
#[test]
fn each_database_supports_the_commands_of_its_bucket_kind() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.redis(&["map", "strong", "counter", "lww", "register"]);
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
    for bucket in ["strong", "lww", "register"] {
        assert_eq!(stored_value(&cluster, bucket, "k"), Some(b"7".into()), "{bucket}");
    }
    assert_eq!(cluster.http().get("/v1/buckets/counter/keys/k").json()["value"], 7);
}

#[test]
fn strong_database_ignores_an_inherited_staleness_bound_and_rejects_an_explicit_one() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.redis(&["strong"]);
    let options = "timeout 30s r local-one max-staleness 1s".into();
    let token =
        cluster.create_token(TokenSpec { options, ..token_spec("bounded", Right::Manage, "*") });
    let auth = format!("AUTH {token}");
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
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.redis(&["lww"]);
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
        cluster.drop_bucket("lww");
        match kind {
            "map" => cluster.create(map_database("lww")),
            _ => cluster.create_bucket("lww", kind),
        }
        match commands[0].0.starts_with("EVAL") {
            true => cluster.in_real_time(|| client.check(commands)),
            false => client.check(commands),
        }
    }
}

/// Regression test: the gateway chose the database at startup.
#[test]
fn error_recommends_the_database_that_is_strong_now() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.redis(&["lww", "strong", "register"]);
    let mut client = gateway.client();
    let advice = |text| format!("-ERR ATOLL SETNX requires a strong bucket: {text}…");
    client.check(&[("SETNX k v", &advice("SELECT 1"))]);
    cluster.drop_bucket("strong");
    client.check(&[("SETNX k v", &advice("add a strong bucket"))]);
    cluster.drop_bucket("register");
    cluster.create_bucket("register", "strong");
    client.check(&[("SETNX k v", &advice("SELECT 2"))]);
}

/// Regression test: the gateway applied a removed TTL until it had polled the definitions.
#[test]
fn first_write_after_an_alteration_has_the_new_default_ttl() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.redis(&["map"]);
    let mut client = gateway.client();
    for key in ["a", "b", "c"] {
        cluster.set_default_ttl("map", Duration::from_hours(1));
        client.check(&[("SET k v", "+OK"), ("TTL k", ":3…")]);
        let unset = vec![BucketProperty::Ttl];
        cluster.alter_bucket("map", PropertyUpdate { unset, ..PropertyUpdate::default() });
        client.check(&[(&format!("SET {key} v"), "+OK"), (&format!("TTL {key}"), ":-1")]);
    }
}

/// Another connection may read stale data. Errors indicate whether a write may have been applied.
#[test]
fn connection_reads_its_own_writes() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.redis(&["map"]);
    let mut client = gateway.client();
    client.check(&[("ATOLL.WITH w all SET k old", "+OK"), ("WAIT 2 0", ":2")]);
    cluster.with_nodes(async |nodes| nodes.isolate(NodeId(3)));
    client.check(&[("ATOLL.USE via n1 strict", "+OK"), ("SET k new", "+OK"), ("WAIT 2 0", ":1")]);
    assert!(client.command("ATOLL.RECEIPT").contains(r#""coordinator":"n1""#));
    client.check(&[("ATOLL.WITH via n3 r 1 timeout 200ms GET k", "-TRYAGAIN…")]);
    gateway.client().check(&[("ATOLL.WITH via n3 r 1 GET k", "old")]);
    let failed = client.command("ATOLL.WITH w all timeout 500ms INCR n");
    assert!(failed.starts_with("-UNCERTAIN") || client.command("EXISTS n") == ":0", "{failed}");
    client.check(&[("SADD s a", ":1")]);
    cluster.with_nodes(async |nodes| nodes.crash(NodeId(1)));
    client.check(&[("ATOLL.WITH via n3 r 1 timeout 200ms SCARD s", "-TRYAGAIN…")]);
}

/// Clients of two gateways transfer units between two strong keys. No partial transfer is visible,
/// and none is lost.
#[test]
fn transactions_are_atomic_across_gateways() {
    let cluster = VirtualCluster::start(3);
    let gateways = [cluster.redis(&["map", "strong"]), cluster.redis(&["map", "strong"])];
    let mut clients = Vec::from_iter(gateways.iter().chain(&gateways).map(RedisEndpoint::client));
    clients.iter_mut().for_each(|client| client.check(&[("SELECT 1", "+OK")]));
    let transfer = Vec::from(["MULTI", "INCR a", "DECR b", "EXEC", "MGET a b"].map(String::from));
    for _ in 0..20 {
        for replies in run_concurrently(&mut clients, &vec![transfer.clone(); 4]) {
            assert!(replies[3].starts_with("*2 "), "{replies:?}");
            let (a, b) = replies[4][3..].split_once(" -").expect(&replies[4]);
            assert_eq!(a, b);
        }
    }
    let [mut ann, mut ben] = gateways.each_ref().map(RedisEndpoint::client);
    ann.check(&[("SELECT 1", "+OK"), ("WATCH a", "+OK"), ("GET a", "80")]);
    ben.check(&[("SELECT 1", "+OK"), ("SET a 80", "+OK")]);
    ann.check(&[("MULTI", "+OK"), ("DEL b", "+QUEUED"), ("EXEC", "*-1"), ("GET b", "-80")]);
}

/// An increment may skip its read, but must not modify a value that another client has written
/// since.
#[test]
fn blind_increment_does_not_modify_other_values() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.redis(&["map"]);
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
    cluster.until("the key has expired", || ben.command("EXISTS s") == ":0");
    ann.check(&[("KEYS s", "*0"), ("INCR s", ":1"), ("TTL s", ":-1")]);
}

/// Each page is requested on a new connection, as a connection pool might do.
#[test]
fn scan_returns_every_key_once_across_connections() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.redis(&[]);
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
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.redis(&["map", "strong"]);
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
    assert!(client.is_closed(), "the connection ends");
    gateway.client().check(&[("STRLEN k", ":1048576")]);
}

/// Regression test: all buffered commands ran before any reply was sent, so a short pipeline of
/// large GETs closed its connection.
#[test]
fn replies_of_a_pipeline_may_exceed_the_budget() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.redis(&[]);
    let large = "v".repeat(256 << 10);
    let mut client = gateway.client();
    client.check(&[(&format!("SET large {large}"), "+OK")]);
    client.send(["GET large"; 300]);
    client.stream().close_output();
    assert!((0..300).all(|_| client.reply() == large));
}

/// Returns true if nothing remains of a large collection but a trim point that the nodes expire.
fn is_purged(cluster: &VirtualCluster, bucket: &str, key: &str) -> bool {
    let rows = stored_rows(cluster, bucket, key);
    matches!(&rows[..], [row] if row.sort_key == "atoll/generation" && row.expires_ms.is_some())
}

fn stored_rows(cluster: &VirtualCluster, bucket: &str, key: &str) -> Vec<RowValue> {
    let options = Options { bucket: Some(bucket.into()), ..Options::default() };
    cluster.with_client(async |client| {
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

/// Sends each client its pipeline, and only then returns the replies of each.
fn run_concurrently(
    clients: &mut [RedisTestClient],
    pipelines: &[Vec<String>],
) -> Vec<Vec<String>> {
    for (client, lines) in clients.iter_mut().zip(pipelines) {
        client.send(lines.iter().map(String::as_str));
    }
    let replies = |(client, lines): (&mut RedisTestClient, &Vec<String>)| {
        lines.iter().map(|_| client.reply()).collect()
    };
    clients.iter_mut().zip(pipelines).map(replies).collect()
}

/// Returns the keys of a bucket that have a value, also those that Redis clients do not see.
fn stored_keys(cluster: &VirtualCluster, bucket: &str) -> Vec<String> {
    let page = cluster.http().get(&format!("/v1/buckets/{bucket}/keys")).assert_status(200).json();
    assert!(page["next"].is_null(), "{page}");
    let name = |key: &serde_json::Value| key["name"].as_str().expect("a name").to_owned();
    page["keys"].as_array().expect("a list").iter().map(name).collect()
}

/// Returns the value of a key through HTTP, if it has one.
fn stored_value(cluster: &VirtualCluster, bucket: &str, key: &str) -> Option<Vec<u8>> {
    let response = cluster.http().get(&format!("/v1/buckets/{bucket}/keys/{key}"));
    (response.status != 404).then(|| response.assert_status(200).body)
}
