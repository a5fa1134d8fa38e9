//! The order and the errors of pipelined commands in the default database.

use std::{sync::Barrier, thread};

use super::{RedisGatewayProcess, RedisTestClient};
use crate::testnet::{ProcessTestnet, until};

/// Sends the commands as one pipeline and returns their replies.
fn run(client: &mut RedisTestClient, lines: &[String]) -> Vec<String> {
    client.send(lines.iter().map(String::as_str));
    lines.iter().map(|_| client.reply()).collect()
}

/// Regression test: commands on different keys ran concurrently, so that each client could read
/// before the other had written. The longer pipelines are combined into transactions.
#[test]
fn one_of_two_clients_that_write_and_then_read_sees_the_other() {
    let testnet = ProcessTestnet::up_with_faults(3, 19_740);
    let gateways = [(); 2].map(|()| RedisGatewayProcess::open(&testnet, &[]));
    testnet.ok(&["testnet", "fault", "add", "slow", "10ms+-8ms"]);
    let barrier = Barrier::new(2);
    let misses = |side: usize| {
        let mut client = gateways[side].client();
        let turn = |turn: usize| {
            let mut lines =
                vec![format!("SET {side}:{turn} 1"), format!("GET {}:{turn}", 1 - side)];
            lines.extend((0..turn % 2 * 3).map(|key| format!("SET {side}:{turn}:{key} 1")));
            barrier.wait();
            run(&mut client, &lines)[1] != "1"
        };
        Vec::from_iter((0..20).map(turn))
    };
    let [first, second] = thread::scope(|scope| {
        let misses = &misses;
        [0, 1].map(|side| scope.spawn(move || misses(side))).map(|it| it.join().expect("replies"))
    });
    assert!(!first.iter().zip(&second).any(|(a, b)| *a && *b), "{first:?}, {second:?}");
}

/// A writer increments the keys in ascending order, and a reader reads them in descending order.
#[test]
fn pipelined_reads_never_see_a_later_write_without_the_earlier_ones() {
    let testnet = ProcessTestnet::shared(3);
    let gateways = [(); 2].map(|()| RedisGatewayProcess::open(testnet, &[]));
    let writes = Vec::from_iter((0..80).map(|key| format!("INCR ordered{key}")));
    let reads = Vec::from_iter((0..80).rev().map(|key| format!("GET ordered{key}")));
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut client = gateways[0].client();
            for sum in 1..=8 {
                assert_eq!(run(&mut client, &writes), vec![format!(":{sum}"); writes.len()]);
            }
        });
        let mut client = gateways[1].client();
        while !writer.is_finished() {
            let number = |reply: &String| if reply == "$-1" { Ok(0) } else { reply.parse::<u8>() };
            let replies = run(&mut client, &reads);
            let sums: Result<Vec<_>, _> = replies.iter().map(number).collect();
            assert!(sums.is_ok_and(|sums| sums.is_sorted()), "{replies:?}");
        }
    });
}

/// Regression test: go-redis repeated a whole pipeline after `TRYAGAIN` for its first command.
#[test]
fn unavailable_key_fails_only_its_commands_with_a_code_that_no_client_retries() {
    let testnet = ProcessTestnet::up(5, 19_760);
    let gateway = RedisGatewayProcess::open(&testnet, &[]);
    let mut client = gateway.client();
    testnet.ok(&["testnet", "kill", "n4"]);
    testnet.ok(&["testnet", "kill", "n5"]);
    let (mut down, mut healthy) = (Vec::new(), Vec::new());
    let mut keys = 0..;
    until("both kinds of keys are found", || {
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
    let gateway = RedisGatewayProcess::open(ProcessTestnet::shared(1), &[]);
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
