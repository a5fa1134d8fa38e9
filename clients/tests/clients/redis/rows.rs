//! Tests of `map` databases, which store the elements of collections as rows.

use std::{collections::BTreeSet, time::Duration};

use atoll_client::NodeId;
use atoll_client_tests::{RedisTestClient, VirtualCluster, map_database, repeat};
use atoll_node::UnverifiedStart;
use atoll_wire::bucket::PropertyUpdate;
use rand::{SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};

use super::{is_purged, run_concurrently, stored_keys, stored_rows};

/// A strong database loads whole values, so a difference reveals a wrong selection of rows.
#[test]
#[ignore = "slow"]
fn commands_on_rows_agree_with_commands_on_whole_values() {
    let templates = "SADD s m m,SREM s m m,SCARD s,SISMEMBER s m,SMISMEMBER s m m,SMEMBERS s,\
        SSCAN s 0,SUNION s s,SINTER s s,SDIFF s s,SINTERCARD 2 s s,HSET h m i m i,HMSET h m i,\
        HINCRBY h m i,HDEL h m m,HGET h m,HMGET h m m,HGETALL h,HKEYS h,HVALS h,HLEN h,HEXISTS h m,\
        HSTRLEN h m,HSCAN h 0,ZADD z i m i m i m,ZADD z 1 a 1 b 1 c 1 d,ZADD z i m i m,ZREM z m,\
        ZCARD z,ZSCORE z m,ZMSCORE z m m,ZRANK z m,ZREVRANK z m WITHSCORE,ZCOUNT z f f,\
        ZLEXCOUNT z l l,ZRANGE z i i,ZREVRANGE z i i,ZRANGEBYSCORE z f f LIMIT i i,\
        ZREVRANGEBYSCORE z f f,ZRANGEBYLEX z l l,ZREVRANGEBYLEX z l l LIMIT i i,ZSCAN z 0,\
        ZREMRANGEBYRANK z i i,ZREMRANGEBYSCORE z f f,ZREMRANGEBYLEX z l l,ZUNION 2 z s,\
        ZINTER 2 z s,ZDIFF 2 z s,ZINTERCARD 2 z s,SET {any} i,INCR {any},GET k,DEL k {any},TYPE k,\
        EXPIREAT k 4000000000,EXPIRETIME k,PERSIST k";
    let templates: Vec<&str> = templates.split(',').collect();
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.redis(&["map", "strong"]);
    let (mut rows, mut whole) = (gateway.client(), gateway.client());
    whole.check(&[("SELECT 1", "+OK")]);
    let rng = &mut SmallRng::seed_from_u64(1);
    for _ in 0..1500 {
        let words = templates.choose(rng).expect("a template").split(' ').map(|word| {
            let choices: &[&str] = match word {
                "s" => &["{set}", "{set}", "{any}"],
                "h" => &["{hash}", "{hash}", "{any}"],
                "z" => &["{zset}", "{zset}", "{zset}", "{any}"],
                "k" => &["{set}", "{hash}", "{zset}", "{any}"],
                "m" => &["a", "b", "c", "d"],
                "i" => &["0", "1", "2", "9", "-1", "-2", "-9"],
                "f" => &["-inf", "inf", "1", "(1", "(-2", "2"],
                "l" => &["-", "+", "[b", "(b", "(a", "[d"],
                _ => return word,
            };
            *choices.choose(rng).expect("a choice")
        });
        let line = words.collect::<Vec<_>>().join(" ");
        assert_eq!(rows.command(&line), whole.command(&line), "{line}");
    }
}

#[test]
fn collection_of_several_pages_is_read_in_parts_and_listed_once() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.redis(&["redis-large"]);
    let mut client = gateway.client();
    client.check(&[
        (&format!("ZADD z{}", repeat(" # m#", 0..2100)), ":2100"),
        ("ZCARD z", ":2100"),
        ("ZRANGE z 999 1000", "*2 m999 m1000"),
        ("ZRANGE z 2097 -2", "*2 m2097 m2098"),
        ("ZREVRANGEBYSCORE z (2000 0 LIMIT 1001 1", "*1 m998"),
        ("ZRANK z m2050", ":2050"),
        ("ZRANDMEMBER z 2099", "*2099 …"),
        ("SADD z a", "-WRONGTYPE…"),
        (&format!("ZADD z 1 {}", "n".repeat(1001)), "-ERR ATOLL a member or field name exceeds…"),
        (&format!("ZSCORE z {}", "n".repeat(2000)), "$-1"),
        ("RANDOMKEY", "z"),
        (&format!("MSET{}", repeat(" k# v", 0..80)), "+OK"),
        ("DBSIZE", ":81"),
        ("KEYS z*", "*1 z"),
    ]);
    for (command, expected) in [("ZSCAN z # COUNT 300", 2 * 2100), ("SCAN #", 81)] {
        let found = scan(&mut client, command, "0");
        assert_eq!((found.len(), BTreeSet::from_iter(&found).len()), (expected, expected));
    }
    // A cursor within a partition continues row by row, as in a partition with many keys.
    assert_eq!(BTreeSet::from_iter(scan(&mut client, "SCAN #", "1")).len(), 81);
    client.check(&[("ZREMRANGEBYRANK z 0 -1051", ":1050"), ("ZRANGE z 0 0", "*1 m1050")]);
    client.check(&[("FLUSHDB", "+OK"), ("RANDOMKEY", "$-1")]);
    assert_eq!(stored_keys(&cluster, "redis-large"), ["z"]);
    assert!(is_purged(&cluster, "redis-large", "z"));
}

#[test]
fn concurrent_writers_of_an_expired_large_set_keep_only_their_own_members() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.redis(&["map"]);
    let mut client = gateway.client();
    client.check(&[(&format!("SADD purged{}", repeat(" old#", 0..1100)), ":1100")]);
    client.check(&[("PEXPIRE purged 1", ":1")]);
    cluster.until("the set has expired", || client.command("SISMEMBER purged old7") == ":0");
    let additions = ["a", "b", "old7"].map(|member| vec![format!("SADD purged {member}")]);
    let mut writers = [(); 3].map(|()| gateway.client());
    assert_eq!(run_concurrently(&mut writers, &additions), [[":1"]; 3]);
    client.check(&[("SMEMBERS purged", "*3 a b old7"), ("TTL purged", ":-1")]);
}

/// Regression test: the first write deleted all expired elements. Here it cannot, because a purge
/// needs two owners and only one is running.
#[test]
#[ignore = "slow"]
fn write_after_a_large_collection_expired_leaves_its_elements_to_a_purge() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.redis(&["map"]);
    let mut client = gateway.client();
    // The key, its type, the first write and its reply, and a read and its reply.
    let cases = [
        ("a", "SADD", "SADD a m7", ":1", "SMEMBERS a", "*1 m7"),
        ("b", "ZADD", "ZADD b 5 m7", ":1", "ZRANGE b 0 -1 WITHSCORES", "*2 m7 5"),
        ("c", "HSET", "HINCRBY c 7 2", ":2", "HGETALL c", "*2 7 2"),
        ("d", "SADD", "HSET d f v", ":1", "HLEN d", ":1"),
        ("e", "HSET", "INCR e", ":1", "GET e", "1"),
        ("f", "SADD", "DEL f", ":0", "EXISTS f", ":0"),
    ];
    client.check(&[("ATOLL.USE w all timeout 30s", "+OK")]);
    for (key, command, ..) in cases {
        let elements = repeat(if command == "SADD" { " m#" } else { " # m#" }, 0..1000);
        client.check(&[(&format!("{command} {key}{elements}"), ":1000")]);
        client.check(&[(&format!("PEXPIRE {key} 1"), ":1")]);
    }
    cluster.until("the keys have expired", || client.command("DBSIZE") == ":0");
    cluster.with_nodes(async |nodes| nodes.crash_all(&[NodeId(2), NodeId(3)]));
    client.check(&[("ATOLL.USE via n1 r 1 w 1 timeout 30s", "+OK")]);
    for (_, _, write, written, read, expected) in cases {
        client.check(&[(write, written), (read, expected)]);
    }
    cluster.with_nodes(async |nodes| {
        nodes.boot_all(&[NodeId(2), NodeId(3)]).await;
        nodes.settle().await;
    });
    let _sweeper = cluster.serve_redis(&["map"]);
    for (key, _, _, _, read, expected) in cases {
        cluster
            .until("the old elements are deleted", || stored_rows(&cluster, "map", key).len() <= 2);
        client.check(&[(read, expected)]);
    }
    client.check(&[("DEL a b c d e", ":5"), ("DBSIZE", ":0"), ("DEL a", ":0")]);
    cluster.until("the repeated DEL has started a purge", || is_purged(&cluster, "map", "a"));
}

/// No sweep runs during the test, so the writes must start the purges.
#[test]
fn key_can_hold_one_large_collection_after_another() {
    let cluster = VirtualCluster::start(1);
    cluster.create(map_database("reused"));
    let gateway = cluster.serve_redis(&["reused"]);
    let mut client = gateway.client();
    for (round, ending) in ["PEXPIRE k 1", "DEL k", "PEXPIRE k 1"].into_iter().enumerate() {
        let members = repeat(&format!(" # {round}-#"), 0..1000);
        client.check(&[
            (&format!("ZADD k{members}"), ":1000"),
            ("TTL k", ":-1"),
            ("EXPIRE k 9999", ":1"),
            ("PERSIST k", ":1"),
            ("ZCARD k", ":1000"),
            ("ZRANGE k 0 1", &format!("*2 {round}-0 {round}-1")),
            (ending, ":1"),
        ]);
        cluster.until("the key has ended", || client.command("EXISTS k") == ":0");
    }
    client.check(&[("SET k text EX 9999", "+OK"), ("DEL k", ":1"), ("ZCARD k", ":0")]);
    cluster.until("the elements are deleted", || is_purged(&cluster, "reused", "k"));
}

/// The nodes expire the rows of such a set. The next collection must not be stored among their
/// tombstones, and the copy of the deadline that ensures this must follow PERSIST.
#[test]
fn deadline_of_a_set_that_grows_large_is_copied_to_its_trim_point() {
    let cluster = VirtualCluster::start(1);
    cluster.create(map_database("grown"));
    let gateway = cluster.serve_redis(&["grown"]);
    let mut client = gateway.client();
    for key in ["kept", "ended"] {
        let members = format!("SADD {key}{}", repeat(" #", 0..1000));
        client.check(&[(&format!("SADD {key} a"), ":1"), (&format!("EXPIRE {key} 9999"), ":1")]);
        client.check(&[(&members, ":1000"), (&format!("TTL {key}"), ":9…")]);
    }
    client.check(&[("PERSIST kept", ":1"), ("TTL kept", ":-1"), ("SCARD kept", ":1001")]);
    assert!(stored_rows(&cluster, "grown", "kept").iter().all(|row| row.sort_key[0] == b'e'));
    let rows = stored_rows(&cluster, "grown", "ended");
    assert!(rows.iter().any(|row| row.sort_key == "atoll/generation"));
}

#[test]
fn strong_database_is_recommended_only_for_a_collection_that_fits_in_it() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.redis(&["map", "strong"]);
    let half = "v".repeat(1 << 19);
    gateway.client().check(&[
        (&format!("HSET wide a {half}"), ":1"),
        ("HSETNX wide c v", "-ERR ATOLL HSETNX requires a strong bucket: SELECT 1…"),
        (&format!("HSET wide b {half}"), ":1"),
        ("HSETNX wide c v", "-ERR ATOLL no database supports this form of HSETNX on a…"),
    ]);
}

#[test]
fn grown_set_loses_the_expiry_of_its_rows_and_is_swept_after_its_deadline() {
    let cluster = VirtualCluster::start(1);
    cluster.create(map_database("swept"));
    let gateway = cluster.serve_redis(&["swept"]);
    let mut client = gateway.client();
    let expiry_times = || -> BTreeSet<_> {
        stored_rows(&cluster, "swept", "s").iter().map(|row| row.expires_ms).collect()
    };
    client.check(&[("SADD s a", ":1"), ("PEXPIREAT s 4000000000000", ":1")]);
    client.check(&[(&format!("SADD s{}", repeat(" #", 0..1010)), ":1010")]);
    let mut lasting = stored_rows(&cluster, "swept", "s");
    lasting.retain(|row| row.expires_ms != Some(4_000_000_000_000));
    assert_eq!(Vec::from_iter(lasting.iter().map(|row| &row.sort_key)), ["atoll/generation"]);
    client.check(&[("EXPIREAT s 4100000000", ":1"), ("EXPIRETIME s", ":4100000000")]);
    assert_eq!(expiry_times(), [None].into());
    client.check(&[("PEXPIRE s 1", ":1")]);
    cluster.until("the set has expired", || client.command("DBSIZE") == ":0");
    let _sweeper = cluster.serve_redis(&["swept"]);
    cluster.until("the rows are deleted", || is_purged(&cluster, "swept", "s"));
    client.check(&[("SADD s 7", ":1"), ("SMEMBERS s", "*1 7")]);
    assert_eq!(expiry_times(), [None].into(), "the trim point must outlive the new element");
}

#[test]
fn ttl_of_the_bucket_applies_to_a_whole_collection() {
    let cluster = VirtualCluster::start(1);
    cluster.create(map_database("idle-hashes"));
    cluster.set_default_ttl("idle-hashes", Duration::from_secs(9999));
    let gateway = cluster.serve_redis(&["idle-hashes"]);
    let mut client = gateway.client();
    client.check(&[("HSET h a 1", ":1"), ("TTL h", ":9…"), ("EXPIRE h 500", ":1")]);
    client.check(&[("HINCRBY h b 1", ":1"), ("TTL h", ":9…")]);
    let expiry_times = || -> Vec<_> {
        stored_rows(&cluster, "idle-hashes", "h").iter().map(|row| row.expires_ms).collect()
    };
    assert_eq!(expiry_times(), [client.command("PEXPIRETIME h")[1..].parse().ok(); 3]);
    client.check(&[("PERSIST h", ":1"), ("HSET h c 1", ":1"), ("TTL h", ":-1")]);
    assert_eq!(expiry_times(), [None; 3]);
}

#[test]
fn writes_on_both_sides_of_a_partition_merge_and_are_visible_to_their_connection() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.redis(&["map"]);
    let (mut ann, mut ben) = (gateway.client(), gateway.client());
    ann.check(&[("ATOLL.USE w all", "+OK"), ("SADD s a b", ":2"), ("HSET h n 10 f 1", ":2")]);
    // If n2 also acknowledged a write, the read via n3 would need two owners.
    cluster.with_nodes(async |nodes| [1, 2].map(|node| nodes.isolate(NodeId(node))));
    ann.check(&[
        ("ATOLL.USE via n1 r 1 w 1", "+OK"),
        ("SADD s a c", ":1"),
        ("HINCRBY h n 1", ":11"),
        ("HSET h g 2", ":1"),
        ("SET text v", "+OK"),
        ("ZADD mixed 1 z", ":1"),
        ("ATOLL.WITH via n3 SCARD s", ":3"),
    ]);
    ben.check(&[
        ("ATOLL.USE via n3 r 1 w 1", "+OK"),
        ("SCARD s", ":2"),
        ("DEL s", ":1"),
        ("HINCRBY h n 2", ":12"),
        ("HDEL h f", ":1"),
        ("SADD text a", ":1"),
        ("SADD mixed a", ":1"),
    ]);
    cluster.with_nodes(async |nodes| nodes.heal());
    ann.check(&[("ATOLL.USE via n1 r all w all", "+OK")]);
    cluster.until("all owners answer", || ann.command("EXISTS s") == ":1");
    ann.check(&[
        ("SMEMBERS s", "*2 a c"),
        ("HGETALL h", "*4 g 2 n 13"),
        ("SCARD text", "-WRONGTYPE…"),
        ("SISMEMBER mixed z", ":0"),
        ("ZSCORE mixed z", "-WRONGTYPE…"),
        ("DEL text mixed", ":2"),
        ("EXISTS text mixed", ":0"),
    ]);
}

/// Returns the items of all pages. `#` in the command stands for the cursor.
fn scan(client: &mut RedisTestClient, command: &str, start: &str) -> Vec<String> {
    let (mut cursor, mut items) = (start.to_owned(), Vec::new());
    loop {
        let page = client.command(&command.replace('#', &cursor));
        let parts: Vec<String> = page.split(' ').map(str::to_owned).collect();
        assert_eq!(parts[0], "*2", "{page}");
        items.extend_from_slice(&parts[3..]);
        cursor.clone_from(&parts[1]);
        if cursor == "0" {
            return items;
        }
    }
}

/// The gateway learns of an alteration only when it next refreshes its buckets.
#[test]
fn sorted_set_does_not_read_as_empty_when_the_index_is_replaced() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.redis(&["redis-large"]);
    let mut client = gateway.client();
    client.check(&[("ZADD z 1 a 2 b", ":2"), ("ZRANGEBYSCORE z 0 9", "*2 a b")]);
    let index = Some("other".into());
    cluster.alter_bucket("redis-large", PropertyUpdate { index, ..PropertyUpdate::default() });
    cluster.until("the index is built", || {
        cluster
            .with_client(async |client| client.index_builds(Duration::from_secs(1)).await)
            .is_empty()
    });
    for command in ["ZRANGEBYSCORE z 0 9", "ZRANGE z 0 0", "ZRANK z b", "ZCOUNT z 0 9"] {
        let reply = client.command(command);
        assert!(reply.contains("--index z"), "{command}: {reply}");
    }
}

/// After the power failure, neither of the two nodes that return counts as an owner.
#[test]
fn only_changes_of_an_expiry_need_owners_that_count() {
    let cluster = VirtualCluster::start(3);
    cluster.create(map_database("plain"));
    cluster.create(map_database("idle"));
    cluster.set_default_ttl("idle", Duration::from_hours(1));
    let gateway = cluster.serve_redis(&["plain", "idle"]);
    let mut client = gateway.client();
    let large = format!("SADD large{}", repeat(" #", 0..1100));
    for select in ["SELECT 0", "SELECT 1"] {
        client.check(&[(select, "+OK"), ("SET s v EX 999", "+OK"), ("HSET h a 1", ":1")]);
        client.check(&[("EXPIRE h 999", ":1"), (large.as_str(), ":1100")]);
    }
    cluster.with_nodes(async |nodes| {
        nodes.lose_power(&nodes.up());
        nodes.unverified_start = UnverifiedStart::Wait;
        nodes.boot_all(&[NodeId(1), NodeId(2)]).await;
    });
    // The first gateway may not have noticed yet that its connection to n3 is broken.
    let gateway = cluster.serve_redis(&["plain", "idle"]);
    let mut client = gateway.client();
    cluster.until("both nodes serve", || client.command("HLEN h") == ":1");
    for select in ["SELECT 0", "SELECT 1"] {
        client.check(&[(select, "+OK")]);
        for change in ["EXPIRE s 5", "PERSIST h", "EXPIRE large 5"] {
            let reply = client.command(change);
            assert!(reply.contains("quorum not met") && !reply.contains("UNCERTAIN"), "{reply}");
        }
        client.check(&[
            ("SET s w", "+OK"),
            ("SET s w EX 99", "+OK"),
            ("DEL s", ":1"),
            ("HINCRBY h a 1", ":2"),
            ("HSET h b 1", ":1"),
            ("HDEL h a", ":1"),
            ("SADD large new", ":1"),
            ("DEL large", ":1"),
            ("SADD large again", ":1"),
            ("SCARD large", ":1"),
        ]);
    }
}
