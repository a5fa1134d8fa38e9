//! Removals through the gateway and the command line while the disks of all nodes are full.

use super::{RedisGatewayProcess, is_purged, repeat};
use crate::testnet::{ProcessTestnet, until};

/// Full disks accept every removal and keep a part of their reserve.
#[test]
#[ignore = "slow"]
fn full_disks_accept_every_removal_and_no_new_data() {
    let testnet = ProcessTestnet::up_with_faults(3, 19_720);
    let atoll = |line: &str| testnet.run(&Vec::from_iter(line.split('|')));
    let ok = |line: &str| testnet.ok(&Vec::from_iter(line.split('|')));
    let gateway = RedisGatewayProcess::open(&testnet, &["redis", "redis-large", "counter", "lww"]);
    let mut client = gateway.client();
    for database in ["SELECT 0", "SELECT 1"] {
        client.check(&[
            (database, "+OK"),
            ("MSET a 1 b 2 c 3 d 4 e 5 f 6", "+OK"),
            ("SADD s a b c d e", ":5"),
            ("HSET h a 1 b 2 c 3", ":3"),
            ("HINCRBY h n 1", ":1"),
            ("ZADD z 1 a 2 b 3 c 4 d 5 e", ":5"),
            ("EXPIRE z 9999", ":1"),
            (&format!("SADD large{}", repeat(" #", 0..1100)), ":1100"),
        ]);
    }
    client.check(&[("SELECT 2", "+OK"), ("INCR a", ":1"), ("SELECT 3", "+OK"), ("SET a 1", "+OK")]);
    ok("bucket|create|journal|--kind|strong|--sorted");
    ok("tx|--bucket|journal|-e|put r 1 --sort a|-e|put r 2 --sort b|-e|put r 3 --sort c");
    ok("tx|--bucket|journal|-e|put r 4 --sort d|-e|put r 5 --sort e");
    for _ in 0..3 {
        ok("log|append|events|entry|--bucket|journal");
    }
    ok("testnet|fault|add|disk-full|all");
    // A refused probe can remain on one node and appear later, so its database is never counted.
    client.check(&[("SELECT 2", "+OK")]);
    for node in ["n1", "n2", "n3"] {
        let probe = format!("ATOLL.WITH via {node} INCR probe");
        until("the nodes are read-only", || client.command(&probe).contains("read-only"));
    }

    ok("log|trim|events|3|--bucket|journal");
    ok("del|r|--sort|a|--bucket|journal|--operation|1");
    ok("tx|--bucket|journal|--operation|2|-e|del r --sort b --if-value 2|-e|del r --sort c");
    ok("del|r|--all|--bucket|journal");
    assert_eq!(ok("range|r|--count|--bucket|journal|-o|plain").trim(), "0");
    for line in [
        "log|append|events|entry|--bucket|journal",
        "put|r|1|--sort|a|--bucket|journal|--operation|3",
        "tx|--bucket|journal|-e|del r --sort a|-e|put r 1 --sort b",
    ] {
        let refused = atoll(line);
        assert!(refused.code != 0 && refused.stderr.contains("free space"), "{line}: {refused:?}");
    }

    let refused = "-UNAVAILABLE read-only…";
    for database in ["SELECT 0", "SELECT 1"] {
        client.check(&[
            (database, "+OK"),
            ("SADD s long-member", refused),
            ("SREM s a", ":1"),
            ("SET new 1", refused),
            ("DEL a b", ":2"),
            ("EXPIRE c -1", ":1"),
            ("HDEL h a n", ":2"),
            ("ZREM z a", ":1"),
            ("ZREMRANGEBYSCORE z 2 3", ":2"),
            ("SREM large 7", ":1"),
            ("UNLINK large", ":1"),
        ]);
    }
    assert!(is_purged(&testnet, "redis-large", "large"));
    client.check(&[("SELECT 0", "+OK"), ("GETDEL d", "4"), ("ZPOPMIN z", "*2 d 4")]);
    client.check(&[
        ("SPOP s 2", "*2 …"),
        ("MULTI", "+OK"),
        ("DEL e", "+QUEUED"),
        ("HDEL h b", "+QUEUED"),
        ("SCARD s", "+QUEUED"),
        ("EXEC", "*3 :1 :1 :2"),
        ("EVAL return(redis.call('del',KEYS[1],KEYS[2])) 2 f h", ":2"),
    ]);
    for database in ["SELECT 0", "SELECT 1", "SELECT 3"] {
        client.check(&[(database, "+OK"), ("FLUSHDB", "+OK"), ("DBSIZE", ":0")]);
    }
    client.check(&[("SELECT 2", "+OK"), ("FLUSHDB", "+OK"), ("GET a", "0")]);
}

/// Regression test: a transaction returned to the node that had refused it, and other writes used
/// up the client's retry budget.
#[test]
fn one_full_disk_fails_no_write() {
    let testnet = ProcessTestnet::up_with_faults(3, 31_850);
    let gateway = RedisGatewayProcess::open(&testnet, &[]);
    let mut client = gateway.client();
    testnet.ok(&["testnet", "fault", "add", "disk-full", "n2"]);
    until("n2 is read-only", || testnet.run(&["status"]).stdout.contains("free space"));
    for number in 0..100 {
        client.check(&[(&format!("MSET a{number} 1 b{number} 2"), "+OK")]);
    }
}
