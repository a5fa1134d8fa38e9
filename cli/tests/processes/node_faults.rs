//! Disk, clock and certificate faults injected into real nodes from the command line.

use serde_json::Value;

use crate::testnet::{ProcessTestnet, until};

#[test]
fn disk_and_clock_faults_are_listed_take_effect_and_heal() {
    let testnet = ProcessTestnet::up_with_faults(3, 32_300);
    let put_all = |bucket: &str| {
        let put = ["put", "k", "v", "--blind", "--bucket", bucket, "-w", "all", "--strict"];
        testnet.run(&[&put[..], &["--timeout", "2s", "--via", "n1"]].concat()).code
    };
    let inject = |arguments: &[&str], listed: &str| {
        testnet.ok(&[&["testnet", "fault", "add"], arguments].concat());
        let list = testnet.ok(&["testnet", "fault", "ls", "-o", "plain"]);
        assert!(list.contains(listed) && list.lines().count() == 1, "{arguments:?}: {list}");
    };
    let heal = || testnet.ok(&["testnet", "heal", "--all"]);
    let put_to_all = ["put", "k", "v", "--blind", "-w", "all", "--strict", "--via", "n1"];
    testnet.ok(&put_to_all);

    inject(&["disk-full", "n2"], "n2\t-\tdisk\t0 bytes free\tnow");
    until("n2 is read-only", || testnet.run(&["status"]).stdout.contains("read-only"));
    assert_ne!(put_all("default"), 0);
    heal();
    until("n2 accepts writes again", || put_all("default") == 0);

    inject(&["disk-slow", "minority", "10s"], "n3\t-\tdisk\tslower by 10000 ms\tnow");
    assert!([6, 7].contains(&put_all("default")), "the write must wait for the slow disk of n3");
    // too little time to wait for the disk of n3
    let put_to_two = ["put", "k", "v", "--blind", "-w", "2", "--via", "n1", "--timeout", "5s"];
    testnet.ok(&put_to_two);
    assert!(
        testnet.ok(&["get", "k", "-r", "1", "--via", "n3", "--timeout", "2s"]).contains('v'),
        "reads are not affected"
    );
    heal();
    until("n3 is fast again", || put_all("default") == 0);

    let is_clock_skewed = || {
        let output = testnet.run(&["status"]).stdout;
        let offset_ms = output
            .split_once("using the time of the other nodes: its clock is ")
            .and_then(|(_, rest)| rest.split_once(" ms behind")?.0.parse::<u64>().ok());
        // A node subtracts the delay of the reply, which the ping timeout of 2 s bounds.
        offset_ms.is_some_and(|offset_ms| offset_ms.abs_diff(3_600_000) <= 2000)
    };
    assert!(!is_clock_skewed());
    inject(&["clock-behind", "n1", "1h"], "n1\t-\tclock\tahead by -3600000 ms\tnow");
    until("n1 reports its clock", is_clock_skewed);
    testnet.ok(&["put", "session", "new", "--ttl", "30m", "--via", "n1", "-w", "all", "--strict"]);
    testnet.ok(&["get", "session", "--via", "n2"]);
    testnet.ok(&["testnet", "restart", "n1"]);
    until("the clock fault survives a restart", is_clock_skewed);
    heal();
    until("the clock of n1 is correct again", || !is_clock_skewed());

    for (arguments, fragment) in [
        (&["disk-slow", "n1", "1h"][..], "1 to 10000"),
        (&["disk-full", "n9"], "it has n1 to n3"),
        (&["clock-ahead", "n1", "1"], "invalid time"),
        (&["clock-ahead", "n1", "1h", "--seed", "7"], "leave it out"),
    ] {
        let refused = testnet.run(&[&["testnet", "fault", "add"], arguments].concat());
        assert_eq!(refused.code, 2, "{arguments:?}: {refused:?}");
        assert!(refused.stderr.contains(fragment), "{arguments:?}: {refused:?}");
    }
    assert_eq!(testnet.ok(&["testnet", "fault", "ls", "-o", "plain"]), "");
}

/// New connections to the node are rejected, including from a restarted peer, while existing ones
/// continue. After healing, the node accepts connections without a restart.
#[test]
#[ignore = "slow"]
fn expired_certificate_blocks_new_connections_until_renewed() {
    let testnet = ProcessTestnet::up_with_faults(3, 32_400);
    testnet.ok(&["put", "k", "v", "-w", "all"]);
    let paused = testnet.run(&["testnet", "pause", "n2"]);
    assert_eq!(paused.code, 0, "{paused:?}");
    let refused = testnet.run(&["testnet", "fault", "add", "expire-cert", "n2"]);
    assert_eq!(refused.code, 2, "{refused:?}");
    assert!(refused.stderr.contains("atoll testnet resume n2"), "{refused:?}");
    testnet.ok(&["testnet", "resume", "n2"]);

    testnet.ok(&["testnet", "fault", "add", "expire-cert", "n2"]);
    let list = testnet.ok(&["testnet", "fault", "ls", "-o", "plain"]);
    assert!(list.contains("n2\t-\tcertificate\texpired\tnow"), "{list}");
    assert_ne!(testnet.run(&["get", "k", "--via", "n2", "--timeout", "2s"]).code, 0);
    testnet.ok(&["put", "k", "w", "-w", "all", "--via", "n1"]);
    testnet.ok(&["testnet", "restart", "n3"]);
    let can_reach_n2 = || {
        let status = testnet.run(&["status", "-o", "json"]);
        let document: Value = serde_json::from_str(&status.stdout).expect("JSON");
        let peers = document["nodes"][2]["status"]["peers"].as_array().cloned().unwrap_or_default();
        peers.iter().any(|peer| peer["node"] == "n2" && peer["up"] == true)
    };
    assert!(!can_reach_n2(), "the restarted n3 accepted an expired certificate");
    testnet.ok(&["put", "k", "x", "-w", "2", "--via", "n3"]);

    testnet.ok(&["testnet", "heal", "--all"]);
    assert_eq!(testnet.ok(&["testnet", "fault", "ls", "-o", "plain"]), "");
    until("n3 reaches n2 again", can_reach_n2);
    let log = testnet.log(2);
    assert_eq!(
        log.matches("certificate renewed").count(),
        2,
        "n2 must reload both certificates without a restart: {log}"
    );
}

/// Process faults use the same grammar and node selection as all other faults.
#[test]
fn process_faults_apply_to_the_selected_nodes() {
    let testnet = ProcessTestnet::up(3, 31_750);
    let add = |fault: &str| {
        let fault: Vec<&str> = fault.split(' ').collect();
        testnet.ok(&[&["testnet", "fault", "add", "-o", "plain"], &fault[..]].concat())
    };
    let killed = add("kill all --random 1 --seed 7");
    assert_eq!(killed.lines().count(), 1, "{killed}");
    assert_eq!(add("restart all --random 1 --seed 7"), killed);
    testnet.until_healthy();

    assert_eq!(add("fail-sync n2 30"), "n2\n");
    until("the storage of n2 fails", || {
        testnet.run(&["put", "k", "v", "-w", "all"]);
        testnet.run(&["testnet", "status"]).stdout.contains("dead")
    });
}
