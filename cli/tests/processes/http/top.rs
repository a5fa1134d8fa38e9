//! The console's Top page, and the trace context of HTTP requests.

use super::{HttpTestClient, KEYS, http_client};
use crate::testnet::{ProcessTestnet, until};

#[test]
fn traceparent_is_logged_and_the_console_shows_only_readable_buckets() {
    let testnet = ProcessTestnet::up_with(1, 32_600, &[("ATOLL_SLOW_REQUEST_THRESHOLD", "0s")]);
    let gateway = http_client(&testnet);
    let context = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    for (key, header) in [("traced", context), ("untraced", "00-invalid")] {
        let headers = [("traceparent", header)];
        gateway.request("PUT", &format!("{KEYS}{key}"), &headers, b"value").assert_status(200);
    }
    let log = testnet.log(1);
    let entries = |key: &str| Vec::from_iter(log.lines().filter(|line| line.contains(key)));
    let (traced, untraced) = (entries("\"traced\""), entries("\"untraced\""));
    assert!(!traced.is_empty() && traced.iter().all(|line| line.contains(context)), "{log}");
    assert!(!untraced.is_empty() && !untraced.concat().contains("traceparent"), "{log}");

    let tables =
        |client: &HttpTestClient| client.get("/ui/top").assert_status(200).json().to_string();
    assert!(tables(&gateway).contains("untraced"));
    testnet.create_bucket("other", "register");
    let token = testnet.ok(&["serve", "token", "create", "narrow", "--buckets", "other"]);
    let narrow = gateway.with_token(&token);
    until("the gateway knows the new token", || narrow.get("/v1/ring").status == 200);
    let visible = tables(&narrow);
    assert!(!visible.contains("untraced") && !visible.contains("default"), "{visible}");
}
