//! Tests of the default database: pipelines, large transactions and expiry.
//! `testnet/system/test_redis_faults.py` tests it with failing nodes and skewed clocks.

use std::{net::Shutdown, thread};

use super::{RedisGatewayProcess, repeat, token};
use crate::testnet::{ProcessTestnet, until};

/// Regression test: no reply was sent until all commands of a read from the socket had run.
#[test]
fn replies_precede_a_blocked_command_and_a_closed_connection_stops_its_pipeline() {
    let testnet = ProcessTestnet::up_with_faults(3, 19_640);
    let gateway = RedisGatewayProcess::open(&testnet, &[]);
    let (mut ann, mut ben) = (gateway.client(), gateway.client());
    ann.check(&[("SET n 0", "+OK")]);
    testnet.ok(&["testnet", "fault", "add", "isolate", "n3"]);
    ann.send(["ATOLL.WITH via n1 GET n", "PING", "ATOLL.WITH via n3 INCR n"]);
    ann.send(["ATOLL.WITH via n1 INCR n"; 1000]);
    assert_eq!([ann.reply(), ann.reply()], ["0", "+PONG"]);
    // an unread reply makes the kernel reset the connection, as after a client's timeout
    ben.send(["PING", "ATOLL.WITH via n3 INCR gone"]);
    ben.send(["INCR gone"; 200]);
    ben.0.get_ref().peek(&mut [0]).expect("a reply");
    drop(ben);
    testnet.ok(&["testnet", "heal"]);
    ann.0.get_ref().shutdown(Shutdown::Write).expect("a socket");
    assert!((1..=1001).all(|sum| ann.reply() == format!(":{sum}")));
    gateway.client().check(&[("EXISTS gone", ":0")]);
}

#[test]
fn combined_increments_of_two_gateways_return_distinct_sums() {
    let testnet = ProcessTestnet::shared(3);
    let gateways = [(); 2].map(|()| RedisGatewayProcess::open(testnet, &[]));
    let count = |gateway: &RedisGatewayProcess| {
        let mut client = gateway.client();
        let mut sums: Vec<usize> = Vec::new();
        for _ in 0..10 {
            client.send(["INCR hot"; 10]);
            sums.extend((0..10).map(|_| client.reply()[1..].parse::<usize>().expect("a sum")));
        }
        assert!(sums.is_sorted());
        sums
    };
    let mut sums: Vec<usize> = thread::scope(|scope| {
        let clients = gateways.iter().cycle().take(8).map(|gateway| scope.spawn(|| count(gateway)));
        Vec::from_iter(clients).into_iter().flat_map(|sums| sums.join().expect("sums")).collect()
    });
    sums.sort_unstable();
    assert!(sums.into_iter().eq(1..=800));
}

/// Regression test: more than 100 keys, more than 1,000 commands and SELECT were rejected.
#[test]
fn transactions_accept_many_keys_many_commands_and_connection_commands() {
    let testnet = ProcessTestnet::shared(1);
    let gateway = RedisGatewayProcess::open(testnet, &["redis", "strong"]);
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

/// Regression test: commands with more than 100 keys were divided, so concurrent ones left a
/// mixture of their values, and a reader saw one even without that.
#[test]
fn commands_on_many_keys_are_atomic_across_gateways() {
    let testnet = ProcessTestnet::up(3, 19_790);
    let gateways = [(); 3].map(|()| RedisGatewayProcess::open(&testnet, &[]));
    let keys = repeat(" k#", 0..150);
    thread::scope(|scope| {
        let write = |gateway: &RedisGatewayProcess, value: &str| {
            let mut client = gateway.client();
            for turn in 0..4 {
                let pairs = repeat(&format!(" k# {value}{turn}"), 0..150);
                client.check(&[(&format!("MSET{pairs}"), "+OK")]);
            }
            client.check(&[("FLUSHDB", "+OK")]);
        };
        let [first, second, third] = &gateways;
        let writers =
            [scope.spawn(move || write(first, "a")), scope.spawn(move || write(second, "b"))];
        let mut client = third.client();
        while !writers.iter().all(|writer| writer.is_finished()) {
            let reply = client.command(&format!("MGET{keys}"));
            let values = Vec::from_iter(reply.split(' ').skip(1));
            assert!(values.len() == 150 && values.iter().all(|it| *it == values[0]), "{reply}");
        }
    });
    gateways[2].client().check(&[(&format!("EXISTS{keys}"), ":0")]);
}

/// Regression test: a collection was limited to 1,000 elements. Together, the copies exceed the
/// memory of one command if their elements are decoded.
#[test]
#[ignore = "slow"]
fn collection_is_limited_only_by_its_bytes() {
    let testnet = ProcessTestnet::shared(1);
    testnet.create_bucket("boards", "strong");
    let gateway = RedisGatewayProcess::serve(testnet, "boards");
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
    let testnet = ProcessTestnet::shared(1);
    let reader = token(testnet, &["expiry-reader", "--allow", "read"]);
    let gateway = RedisGatewayProcess::open(testnet, &["strong"]);
    let (mut writer, mut client) = (gateway.client(), gateway.unauthenticated_client());
    client.check(&[(&format!("AUTH {reader}"), "+OK")]);
    for (read, missing) in
        [("TTL brief", ":-2"), ("MGET brief x", "*2 $-1 $-1"), ("KEYS brief", "*0")]
    {
        writer.check(&[("SET brief v PX 1", "+OK")]);
        until("the key has expired", || client.command(read) == missing);
        assert_ne!(testnet.run(&["get", "brief", "--bucket", "strong"]).code, 0, "{read}");
    }
}

/// django-redis repeats a failed script as GET and SET after any valid error reply.
#[test]
fn rejected_script_is_an_invalid_reply_only_for_redis_py() {
    let gateway = RedisGatewayProcess::open(ProcessTestnet::shared(1), &["map"]);
    let mut client = gateway.client();
    client.check(&[("CLIENT SETINFO LIB-NAME redis-py", "+OK")]);
    client.check(&[("EVAL return 0", "?ERR ATOLL EVAL…"), ("SETNX k v", "-ERR ATOLL SETNX…")]);
    gateway.client().check(&[("EVAL return 0", "-ERR ATOLL EVAL…")]);
}
