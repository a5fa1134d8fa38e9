//! Tests of the default database: concurrent commands, large transactions and expiry.
//! `testnet/system/test_redis_faults.py` tests it with failing nodes and skewed clocks.

use std::time::Duration;

use atoll_client_tests::{RedisEndpoint, VirtualCluster, repeat};
use atoll_wire::Right;

use super::{run_concurrently, stored_value};
use crate::count_reads;

#[test]
fn combined_increments_of_two_gateways_return_distinct_sums() {
    let cluster = VirtualCluster::start(3);
    let gateways = [(); 2].map(|()| cluster.redis(&[]));
    let mut clients = Vec::from_iter(gateways.iter().cycle().take(8).map(RedisEndpoint::client));
    let mut sums = Vec::new();
    for _ in 0..10 {
        for replies in run_concurrently(&mut clients, &vec![vec!["INCR hot".into(); 10]; 8]) {
            let own =
                Vec::from_iter(replies.iter().map(|it| it[1..].parse::<usize>().expect("a sum")));
            assert!(own.is_sorted());
            sums.extend(own);
        }
    }
    sums.sort_unstable();
    assert!(sums.into_iter().eq(1..=800));
}

/// Regression test: more than 100 keys, more than 1,000 commands and SELECT were rejected.
#[test]
fn transactions_accept_many_keys_many_commands_and_connection_commands() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.redis(&["redis", "strong"]);
    let mut client = gateway.client();
    let each = |text: &str| -> String {
        (0..150).map(|number| text.replace('#', &number.to_string())).collect()
    };
    let keys = each(" many#");
    client.check(&[
        (&format!("MSET{} odd", each(" many# #")), "-ERR wrong number of arguments…"),
        (&format!("MSET{}", repeat(" many# #", 0..10_001)), "-ERR ATOLL at most 10000 keys…"),
        (&format!("MSET{}", each(&format!(" many# {}", "v".repeat(30_000)))), "-ERR ATOLL the tr…"),
        (&format!("EXISTS{keys}"), ":0"),
        (&format!("MSETNX{}", each(" many# old")), ":1"),
        (&format!("WATCH{keys}"), "+OK"),
        ("MULTI", "+OK"),
        (&format!("MSET{}", each(" many# #")), "+QUEUED"),
        ("EXPIRE many7 9999", "+QUEUED"),
        (&format!("MGET none{keys}"), "+QUEUED"),
        ("EXEC", &format!("*3 +OK :1 *151 $-1{}", each(" #"))),
        (&format!("DEL many0{keys}"), ":150"),
        ("MULTI", "+OK"),
    ]);
    client.check(&[("INCR long", "+QUEUED"); 2000]);
    assert!(client.command("EXEC").ends_with(":1999 :2000"));
    client.check(&[
        ("MULTI", "+OK"),
        ("SELECT 1", "+QUEUED"),
        ("INCR long", "+QUEUED"),
        ("UNWATCH", "+QUEUED"),
        ("CLIENT SETNAME ann", "+QUEUED"),
        ("EXEC", "*4 +OK :1 +OK +OK"),
        ("CLIENT GETNAME", "ann"),
        ("MULTI", "+OK"),
        ("INCR long", "+QUEUED"),
        ("SELECT 0", "+QUEUED"),
        ("INCR long", "-ERR ATOLL a transaction can use only one database…"),
        ("EXEC", "-EXECABORT…"),
        ("GET long", "1"),
        (&format!("SADD wide{keys}"), ":150"),
        (&format!("SINTER{}", " wide".repeat(2000)), "-ERR ATOLL one command can read at most…"),
    ]);
}

/// Redis commands are atomic, and pipelines take effect in order.
///
/// Regression test: commands with more than 100 keys were divided, so concurrent ones left a
/// mixture of their values, and a reader saw one even without that.
#[test]
fn commands_on_many_keys_are_atomic_across_gateways() {
    let cluster = VirtualCluster::start(3);
    let gateways = [(); 3].map(|()| cluster.redis(&[]));
    let keys = repeat(" k#", 0..150);
    let [first, second, mut reader] = gateways.each_ref().map(RedisEndpoint::client);
    let mut writers = [("a", first), ("b", second)];
    for turn in 0..5 {
        for (value, writer) in &mut writers {
            let set = format!("MSET{}", repeat(&format!(" k# {value}{turn}"), 0..150));
            writer.send([if turn < 4 { &set } else { "FLUSHDB" }]);
        }
        for _ in 0..4 {
            cluster.sleep(Duration::from_millis(2));
            let reply = reader.command(&format!("MGET{keys}"));
            let values = Vec::from_iter(reply.split(' ').skip(1));
            assert!(values.len() == 150 && values.iter().all(|it| *it == values[0]), "{reply}");
        }
        writers.iter_mut().for_each(|(_, writer)| assert_eq!(writer.reply(), "+OK"));
    }
    reader.check(&[(&format!("EXISTS{keys}"), ":0")]);
}

#[test]
fn snapshot_needs_a_second_pass_only_if_it_finds_a_new_revision() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.redis(&[]);
    let mut client = gateway.client();
    client.check(&[("MSET a 1 b 2 c 3", "+OK")]);
    let mut reads_for = |commands: &[(&str, &str)]| {
        cluster.sleep(Duration::from_millis(1)); // a revision must be known before the read
        count_reads(&cluster, || client.check(commands))
    };
    assert_eq!(reads_for(&[("EXISTS a b c", ":3")]), 6);
    assert_eq!(reads_for(&[("EXISTS a b c", ":3")]), 3);
    assert_eq!(reads_for(&[("SET b 4", "+OK"), ("EXISTS a b c", ":3")]), 6);
}

/// Regression test: a collection was limited to 1,000 elements. Together, the copies exceed the
/// memory of one command if their elements are decoded.
#[test]
#[ignore = "slow"]
fn collection_is_limited_only_by_its_bytes() {
    let cluster = VirtualCluster::start(1);
    cluster.create_bucket("boards", "strong");
    let gateway = cluster.serve_redis(&["boards"]);
    let mut client = gateway.client();
    client.check(&[
        (&format!("ZADD board{}", repeat(" # player#", 1..30_001)), ":30000"),
        ("ZINCRBY board 0.5 newcomer", "0.5"),
        ("ZPOPMIN board", "*2 newcomer 0.5"),
        ("ZREVRANK board player29999", ":1"),
    ]);
    let refusal = client.command(&format!("ZADD board{}", repeat(" # rival-player#", 0..30_000)));
    assert!(refusal.contains("at most 1048576") && !refusal.contains("redis-large"), "{refusal}");
    client.check(&[("ZCARD board", ":30000")]);
    for numbers in [0..50_000, 50_000..100_000] {
        client.check(&[(&format!("SADD 0{}", repeat(" #", numbers)), ":50000")]);
    }
    for copy in 1..11 {
        client.check(&[(&format!("COPY 0 {copy}"), ":1")]);
    }
    client.check(&[("DBSIZE", ":12"), ("TYPE 7", "+set"), ("FLUSHDB", "+OK"), ("DBSIZE", ":0")]);
}

/// Regression test: an expired value stayed in the bucket, where a gateway with a slower clock or a
/// delayed PERSIST could revive it.
#[test]
fn expired_value_is_deleted_before_a_reader_sees_it_missing() {
    let cluster = VirtualCluster::start(1);
    let reader = cluster.token("expiry-reader", Right::Read);
    let gateway = cluster.redis(&["strong"]);
    let (mut writer, mut client) = (gateway.client(), gateway.unauthenticated_client());
    client.check(&[(&format!("AUTH {reader}"), "+OK")]);
    for (read, missing) in
        [("TTL brief", ":-2"), ("MGET brief x", "*2 $-1 $-1"), ("KEYS brief", "*0")]
    {
        writer.check(&[("SET brief v PX 1", "+OK")]);
        cluster.until("the key has expired", || client.command(read) == missing);
        assert_eq!(stored_value(&cluster, "strong", "brief"), None, "{read}");
    }
}

/// django-redis repeats a failed script as GET and SET after any valid error reply.
#[test]
fn rejected_script_is_an_invalid_reply_only_for_redis_py() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.redis(&["map"]);
    let mut client = gateway.client();
    client.check(&[("CLIENT SETINFO LIB-NAME redis-py", "+OK")]);
    client.check(&[("EVAL return 0", "?ERR ATOLL EVAL…"), ("SETNX k v", "-ERR ATOLL SETNX…")]);
    gateway.client().check(&[("EVAL return 0", "-ERR ATOLL EVAL…")]);
}
