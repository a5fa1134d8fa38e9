//! `atoll debug remains`: whoever must erase a key can see that it is gone.

use crate::testnet::{Testnet, until};

#[test]
fn a_deleted_key_is_seen_to_go() {
    let testnet = Testnet::up_with_short_timers(3, 22_400);
    let remains = || testnet.run(&["debug", "remains", "ann"]);
    testnet.ok(&["put", "ann", "x", "-w", "3"]);
    let held = remains();
    assert_eq!((held.code, held.stdout.matches("value").count()), (8, 3), "{held:?}");

    testnet.ok(&["testnet", "stop", "n3"]);
    testnet.ok(&["del", "ann"]);
    let waiting = remains();
    assert!(waiting.code == 5 && waiting.stdout.contains("n3 did not answer"), "{waiting:?}");
    let shown = testnet.ok(&["bucket", "list", "default"]);
    assert!(shown.contains("2 tombstones and 0 expired values wait on 2 nodes"), "{shown}");

    testnet.ok(&["testnet", "start", "n3"]);
    until("no node holds the key", || remains().code == 0);
}
