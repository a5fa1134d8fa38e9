//! Tests of `atoll debug residuals`, which verifies that a key has been erased.

use crate::testnet::{ProcessTestnet, until};

#[test]
fn deleted_key_has_no_residuals_after_garbage_collection() {
    let testnet = ProcessTestnet::up_with_short_timers(3, 22_400);
    let residuals = || testnet.run(&["debug", "residuals", "ann"]);
    testnet.ok(&["put", "ann", "x", "-w", "3"]);
    let present = residuals();
    assert_eq!((present.code, present.stdout.matches("value").count()), (8, 3), "{present:?}");

    testnet.ok(&["testnet", "stop", "n3"]);
    testnet.ok(&["del", "ann"]);
    let waiting = residuals();
    assert!(waiting.code == 5 && waiting.stdout.contains("n3 did not respond"), "{waiting:?}");
    let details = testnet.ok(&["bucket", "list", "default"]);
    assert!(
        details.contains("2 tombstones and 0 expired values await garbage collection on 2 nodes"),
        "{details}"
    );

    testnet.ok(&["testnet", "start", "n3"]);
    until("no node holds the key", || residuals().code == 0);
}
