//! Every interface reports a read that `downgrade-after` has downgraded.

use serde_json::Value;

use crate::{
    gateways::RedisGatewayProcess, gateways::http_client, rows::CommandBucket,
    testnet::ProcessTestnet,
};

/// Every interface reports a downgrade.
///
/// A read from all replicas is downgraded only once one of them is down. The time is so long that
/// it never passes.
#[test]
fn command_line_http_and_redis_report_a_downgrade() {
    let testnet = ProcessTestnet::up(3, 16_300);
    let redis = RedisGatewayProcess::open(&testnet, &["register"]);
    let keys = CommandBucket::create(&testnet, "register", "register");
    let rows = CommandBucket::create(&testnet, "rows", "register --sorted");
    let (http, mut redis) = (http_client(&testnet), redis.client());
    for (bucket, put) in [(&keys, "put k v"), (&rows, "put k v --sort 1")] {
        assert_eq!(bucket.run(&format!("{put} -w all --timeout 30s")).code, 0);
    }

    let mut check = |is_downgraded: bool| {
        for (bucket, read) in [(&keys, "get k"), (&keys, "mget k"), (&rows, "range k")] {
            let read = format!("{read} -r all --downgrade-after 20s --timeout 30s -o json");
            let output = bucket.run(&read);
            assert_eq!(output.code, if is_downgraded { 18 } else { 0 }, "{output:?}");
            let first = serde_json::Deserializer::from_str(&output.stdout).into_iter().next();
            let document: Value = first.expect("a document").expect("JSON");
            assert!(document.to_string().contains(r#""v""#), "{output:?}");
        }
        for path in ["register/keys/k", "rows/rows/k"] {
            let path = format!("/v1/buckets/{path}?r=all&downgrade-after=20s&timeout=30s");
            assert_eq!(http.guarantee(&path) == "downgraded", is_downgraded, "{path}");
        }
        redis.check(&[("ATOLL.WITH r all downgrade-after 20s GET k", "v")]);
        let receipt = redis.command("ATOLL.RECEIPT");
        assert_eq!(receipt.contains(r#""guarantee":"downgraded""#), is_downgraded, "{receipt}");
    };
    check(false);
    testnet.ok(&["testnet", "stop", "n3"]);
    check(true);
}
