//! Tests the output and exit code of `testnet status`.

use std::{io::Read as _, process::Stdio};

use crate::testnet::ProcessTestnet;

/// Dead and paused nodes get the right labels and exit code, and are not reported as cut links.
#[test]
fn status_shows_the_state_of_each_node() {
    let testnet = ProcessTestnet::up(3, 13_100);
    let cells = |text: &str| -> Vec<Vec<String>> {
        text.lines().map(|line| line.split('\t').map(str::to_owned).collect()).collect()
    };
    // the put of `testnet up` leaves a hint if an owner is slow
    let converged = testnet.until_output(&["testnet", "status", "-o", "plain"], |output| {
        output.code == 0 && cells(&output.stdout).iter().all(|row| row[6] == "0")
    });
    let all = cells(&converged.stdout);
    for (number, row) in (1..).zip(&all) {
        let [node, state, address, zone, ring, _, hints, _, net, epoch, ..] = row.as_slice() else {
            panic!("{row:?}");
        };
        let expected =
            [&format!("n{number}"), "● up", &format!("127.0.0.1:{}", 13_100 + number - 1), "z1"];
        assert_eq!([node, state, address, zone], expected);
        assert_eq!([ring, hints, epoch], ["33.3 %", "0", "1"], "three nodes own equal shares");
        assert!(!net.contains("cut"), "{net}"); // a busy machine may show slow links
    }

    testnet.ok(&["testnet", "kill", "n2"]);
    testnet.ok(&["testnet", "pause", "n3"]);
    let output = testnet.run(&["testnet", "status", "-o", "plain"]);
    assert_eq!(output.code, 5, "{output:?}");
    let rows = cells(&output.stdout);
    let states: Vec<&str> = rows.iter().map(|row| row[1].as_str()).collect();
    assert_eq!(states, ["● up", "✗ dead", "‖ paused"]);
    assert!(
        !rows[0][8].contains("cut"),
        "dead and paused nodes must not be reported as cut off: {}",
        rows[0][8]
    );

    let output = testnet.run(&["testnet", "status", "-o", "json"]);
    assert_eq!(output.code, 5);
    for expected_text in [
        "\"schema\": \"atoll.testnet-status/v1\"",
        "\"healthy\": false",
        "\"pid\": ",
        "\"ring_share\": 0.33",
    ] {
        assert!(output.stdout.contains(expected_text), "no {expected_text} in {}", output.stdout);
    }
}

/// Without a terminal, prints successive tables without control characters until the pipe is
/// closed.
#[test]
fn status_watch_prints_tables_until_pipe_is_closed() {
    let testnet = ProcessTestnet::up(1, 13_200);
    let mut watching = testnet
        .command(&["testnet", "status", "--watch"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("the program runs");
    let mut stdout = watching.stdout.take().expect("piped");
    let (mut printed, mut bytes) = (String::new(), [0; 4096]);
    while printed.matches("NODE").count() < 2 {
        let count = stdout.read(&mut bytes).expect("readable");
        assert!(count > 0, "the command exited early: {printed}");
        printed.push_str(&String::from_utf8_lossy(&bytes[..count]));
    }
    assert!(!printed.contains('\x1b'), "{printed:?}");
    assert!(printed.contains("\n\nNODE"), "{printed:?}");
    drop(stdout);
    assert!(watching.wait().expect("the child process can be awaited").success());
}

#[test]
fn status_shows_an_isolated_node_until_it_is_healed() {
    let testnet = ProcessTestnet::up_with_faults(3, 13_500);
    testnet.ok(&["testnet", "fault", "add", "isolate", "n2"]);
    testnet.until_output(&["testnet", "status", "-o", "plain"], |output| {
        let expected = ["cut from n2", "cut from all", "cut from n2"];
        let matching = output.stdout.lines().zip(expected).filter(|(row, net)| row.contains(net));
        output.code == 5 && matching.count() == 3
    });
    testnet.ok(&["testnet", "heal"]);
    testnet.until_healthy();
}
