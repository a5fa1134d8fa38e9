//! The HTTP gateway of a testnet.

use std::{net::TcpStream, os::unix::fs::PermissionsExt as _, process::Command};

use atoll_client_tests::KEYS;

use crate::{gateways::http_client, testnet::ProcessTestnet};

/// The commands in the banner work, and the curl file is private. Each testnet has its own
/// gateway, which stops with it. A gateway whose port is taken does not prevent the nodes from
/// starting.
#[test]
fn testnet_runs_its_own_http_gateway() {
    let testnet = ProcessTestnet::up(1, 17_200);
    testnet.ok(&["put", "a", "apples"]);
    let env = testnet.ok(&["testnet", "env"]);
    let script = format!("{env}\ncurl -sK \"$ATOLL_CURL\" $ATOLL_HTTP{KEYS}a");
    let curl = Command::new("sh").args(["-c", &script]).output().expect("a shell");
    assert_eq!(String::from_utf8_lossy(&curl.stdout), "apples", "{curl:?}");
    let file = testnet.dir().join("http/curl");
    let mode = std::fs::metadata(file).expect("the file exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let other = ProcessTestnet::up(1, 17_200);
    let (first_gateway, second_gateway) = (http_client(&testnet), http_client(&other));
    assert_ne!(first_gateway.endpoint.address(), second_gateway.endpoint.address());
    second_gateway.get(&format!("{KEYS}a")).assert_problem(404, "no value");
    other.ok(&["testnet", "down"]);
    assert!(
        TcpStream::connect(second_gateway.endpoint.address()).is_err(),
        "the gateway must stop with its testnet"
    );
    first_gateway.get(&format!("{KEYS}a")).assert_status(200);

    let taken =
        std::net::TcpListener::bind(second_gateway.endpoint.address()).expect("the port is free");
    let up = other.run(&["testnet", "up"]);
    assert!(up.code == 0 && up.stderr.contains("is in use by another program"), "{up:?}");
    drop(taken);
    other.ok(&["testnet", "up"]);
    second_gateway.get(&format!("{KEYS}a")).assert_problem(404, "no value");
}
