//! The order and the errors of pipelined commands in the default database.

use std::time::Duration;

use atoll_client::NodeId;
use atoll_client_tests::{RedisEndpoint, VirtualCluster};

use super::run_concurrently;
use crate::count_reads;

/// Regression test: commands on different keys ran concurrently, so that each client could read
/// before the other had written. The longer pipelines are combined into transactions.
#[test]
fn one_of_two_clients_that_write_and_then_read_sees_the_other() {
    let cluster = VirtualCluster::start(3);
    let gateways = [(); 2].map(|()| cluster.redis(&[]));
    cluster.with_nodes(async |nodes| {
        for (from, to, ms) in [(1, 2, 2), (2, 1, 18), (1, 3, 14), (3, 1, 5), (2, 3, 9), (3, 2, 11)]
        {
            nodes.network.set_delay(NodeId(from), NodeId(to), Duration::from_millis(ms));
        }
    });
    let mut clients = gateways.each_ref().map(RedisEndpoint::client);
    for round in 0..20 {
        let pipelines = [0, 1].map(|side| {
            let mut lines =
                vec![format!("SET {side}:{round} 1"), format!("GET {}:{round}", 1 - side)];
            lines.extend((0..round % 2 * 3).map(|key| format!("SET {side}:{round}:{key} 1")));
            lines
        });
        let replies = run_concurrently(&mut clients, &pipelines);
        assert!(replies.iter().any(|replies| replies[1] == "1"), "round {round}: {replies:?}");
    }
}

/// A writer increments the keys in ascending order, and a reader reads them in descending order.
#[test]
fn pipelined_reads_never_see_a_later_write_without_the_earlier_ones() {
    let cluster = VirtualCluster::start(3);
    let gateways = [(); 2].map(|()| cluster.redis(&[]));
    let writes = Vec::from_iter((0..80).map(|key| format!("INCR ordered{key}")));
    let reads = Vec::from_iter((0..80).rev().map(|key| format!("GET ordered{key}")));
    let [mut writer, mut reader] = gateways.each_ref().map(RedisEndpoint::client);
    for sum in 1..=8 {
        writer.send(writes.iter().map(String::as_str));
        for _ in 0..3 {
            cluster.sleep(Duration::from_millis(sum));
            reader.send(reads.iter().map(String::as_str));
            let replies = Vec::from_iter(reads.iter().map(|_| reader.reply()));
            let number = |reply: &String| if reply == "$-1" { Ok(0) } else { reply.parse::<u8>() };
            let sums: Result<Vec<_>, _> = replies.iter().map(number).collect();
            assert!(sums.is_ok_and(|sums| sums.is_sorted()), "{replies:?}");
        }
        assert!(writes.iter().all(|_| writer.reply() == format!(":{sum}")));
    }
}

/// Regression test: they ran one at a time.
#[test]
fn reads_that_share_a_key_run_concurrently() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.redis(&[]);
    let mut clients = Vec::from_iter((0..40).map(|_| gateway.client()));
    clients.iter_mut().for_each(|client| client.check(&[("GET shared", "$-1")]));
    let delay = Duration::from_millis(20);
    cluster.with_nodes(async |nodes| {
        for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)] {
            nodes.network.set_delay(NodeId(from), NodeId(to), delay);
        }
    });
    let reads_before_any_reply = count_reads(&cluster, || {
        for (number, client) in clients.iter_mut().enumerate() {
            client.send([format!("EXISTS shared own{number}").as_str()]);
        }
        cluster.sleep(delay);
    });
    assert_eq!(reads_before_any_reply, 2 * 40);
    clients.iter_mut().for_each(|client| assert_eq!(client.reply(), ":0"));
}

/// Regression test: go-redis repeated a whole pipeline after `TRYAGAIN` for its first command.
#[test]
fn unavailable_key_fails_only_its_commands_with_a_code_that_no_client_retries() {
    let cluster = VirtualCluster::start(5);
    let gateway = cluster.redis(&[]);
    let mut client = gateway.client();
    cluster.with_nodes(async |nodes| nodes.crash_all(&[NodeId(4), NodeId(5)]));
    let (mut down, mut healthy) = (Vec::new(), Vec::new());
    let mut keys = 0..;
    cluster.until("both kinds of keys are found", || {
        // The anchor of a transaction is its smallest key, so the unavailable ones come first.
        let prefix = if down.is_empty() { "a" } else { "b" };
        let key = format!("{prefix}{}", keys.next().expect("the range is unbounded"));
        let reply = client.command(&format!("ATOLL.WITH timeout 2s GET {key}"));
        if reply.starts_with("-TRYAGAIN read quorum not met") {
            down.push(key);
        } else if reply == "$-1" && !down.is_empty() {
            healthy.push(key);
        }
        healthy.len() == 2
    });
    let (down, first, second) = (&down[0], &healthy[0], &healthy[1]);
    client.check(&[("ATOLL.USE timeout 4s", "+OK")]);
    client.check(&[
        (&format!("SET {down} 1"), "-UNAVAILABLE…"),
        (&format!("SET {first} 1"), "+OK"),
        (&format!("SET {second} 1"), "+OK"),
        (&format!("GET {down}"), "-UNAVAILABLE…"),
        (&format!("INCR {first}"), ":2"),
        (&format!("GET {down}"), "-TRYAGAIN…"),
    ]);
}

/// Regression test: the gateway closed the connection, after which clients repeat the pipeline.
#[test]
fn command_or_reply_above_a_limit_fails_without_affecting_its_pipeline() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.redis(&[]);
    let large = "v".repeat(1 << 20);
    gateway.client().check(&[
        ("INCR limited", ":1"),
        (&format!("SET limited v{large}"), "-ERR ATOLL an argument may have at most…"),
        (&format!("DEL{}", " limited".repeat(70_000)), "-ERR ATOLL a command may have at most…"),
        ("INCR limited", ":2"),
        ("SET limited-a 1", "+OK"),
        (&format!("HSET limited-b field {large}"), "-ERR ATOLL the collection would have…"),
        ("SADD limited-a member", "-WRONGTYPE…"),
        ("INCR limited", ":3"),
        ("MULTI", "+OK"),
        ("INCR limited", "+QUEUED"),
        (&format!("SET limited v{large}"), "-ERR ATOLL an argument may have at most…"),
        ("EXEC", "-EXECABORT…"),
        ("MGET limited limited-a", "*2 3 1"),
    ]);
}
