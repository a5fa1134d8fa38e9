//! The tests of the Redis gateway that need its process or its socket. The others are in
//! `clients/tests`.

mod full_disk;

use atoll_client::{Client, NodeId, Options, Range, Row, RowValue};
use atoll_client_tests::{TestStream, repeat};

use crate::{
    gateways::{RedisGatewayProcess, token},
    testnet::{ProcessTestnet, until},
};

#[test]
fn exposed_address_and_misspelt_option_are_refused() {
    let testnet = ProcessTestnet::shared(1);
    let exposed = testnet.run(&["serve", "--redis", "192.0.2.1:6379"]);
    assert!(exposed.code == 2 && exposed.stderr.contains("without TLS"), "{exposed:?}");
    let misspelt = testnet.run(&["serve", "token", "create", "a", "--use", "stric"]);
    assert!(misspelt.code == 2 && misspelt.stderr.contains("unknown option"), "{misspelt:?}");
}

#[test]
fn map_bucket_without_the_index_is_rejected() {
    let testnet = ProcessTestnet::shared(1);
    testnet.create_bucket("unsorted-map", "map");
    token(testnet, &["unsorted-map"]);
    let output = testnet.run(&["serve", "--redis", "127.0.0.1:0", "--databases", "unsorted-map"]);
    assert!(output.code != 0 && output.stderr.contains("--sorted --index z"), "{output:?}");
}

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
    let TestStream::Tcp(socket) = ben.stream() else { unreachable!("the gateway is a process") };
    socket.peek(&mut [0]).expect("a reply");
    drop(ben);
    testnet.ok(&["testnet", "heal"]);
    ann.stream().close_output();
    assert!((1..=1001).all(|sum| ann.reply() == format!(":{sum}")));
    gateway.client().check(&[("EXISTS gone", ":0")]);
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
