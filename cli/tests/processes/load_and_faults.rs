//! Tests of `atoll bench run --fault`, which injects faults during a load.

use serde_json::Value;

use crate::{links::list_faults, testnet::ProcessTestnet};

/// The report lists a temporary partition and a permanent kill with their times. Afterwards all
/// nodes run, and only the preexisting fault remains.
#[test]
#[ignore = "slow"]
fn bench_reports_its_faults_and_reverts_them() {
    let testnet = ProcessTestnet::up_with_faults(3, 31_400);
    testnet.ok(&["testnet", "fault", "add", "slow", "n1", "n2", "3ms"]);
    let before = list_faults(&testnet);
    let (report, duration_s) = [1, 4, 16]
        .into_iter()
        .find_map(|duration_s| Some((partition_then_kill(&testnet, duration_s)?, duration_s)))
        .expect("keys are written during the partition and checked after it");
    let [partition, kill] = &report["faults"].as_array().expect("a list")[..] else {
        panic!("{}", report["faults"])
    };
    assert_eq!(partition["description"], "partition n1 n2,n3");
    let seconds = |value: &Value| value.as_f64().expect("a number");
    assert!(seconds(&partition["from_s"]) >= 0.5);
    assert!(seconds(&partition["to_s"]) >= 0.5 + f64::from(duration_s));
    assert_eq!((&kill["description"], &kill["to_s"]), (&"kill n3".into(), &Value::Null));
    let keys_checked =
        partition["agreement"]["keys_checked"].as_u64().expect("the partition was over");
    assert!(keys_checked > 0 && kill["agreement"].is_null());
    testnet.until_healthy();
    assert_eq!(list_faults(&testnet), before);

    let load = ["bench", "run", "--for", "6s", "--warmup", "100ms", "--keys", "100"];
    for (fault, fragment) in [
        ("at 6s kill n1", "the run ends after 6s"),
        ("at 1s partition n1 for 6s", "the run ends after 6s"),
        ("at 1s kill n9", "no node n9"),
        ("at 1s isolate n9", "no node n9"),
        ("at 1s explode n1", "explode"),
        ("at 1s up", "unknown fault \"up\""),
        ("kill n1", "at 20s partition"),
    ] {
        let output = testnet.run(&[&load[..], &["--fault", fault]].concat());
        assert_eq!(output.code, 2, "{fault}: {output:?}");
        assert!(output.stderr.contains(fragment), "{fault}: {}", output.stderr);
    }
}

/// Returns the report of a run with a partition of this length, or `None` if the machine was too
/// slow.
///
/// Faults follow the wall clock. If the nodes or their disks stall for the whole partition, no
/// write is acknowledged during it and the report correctly has no `agreement`. A stall at the end
/// omits the kill.
fn partition_then_kill(testnet: &ProcessTestnet, duration_s: u32) -> Option<Value> {
    testnet.until_healthy(); // an earlier attempt has restarted n3
    let length = format!("{}s", 4 * duration_s);
    let partition = format!("at 500ms partition n1 n2,n3 for {duration_s}s");
    let kill = format!("at {}s kill n3", 3 * duration_s);
    let load =
        ["bench", "run", "--for", &length, "--warmup", "100ms", "--keys", "100", "-o", "json"];
    let output = testnet.run(&[&load[..], &["--fault", &partition, "--fault", &kill]].concat());
    if output.code == 5 && output.stderr.contains("succeeded in the last") {
        return None;
    }
    assert_eq!(output.code, 0, "{output:?}");
    let report: Value = serde_json::from_str(&output.stdout).expect("a document");
    assert_eq!(report["ended_early"], Value::Null);
    let faults = &report["faults"];
    (faults[0]["agreement"].is_object() && faults[1].is_object()).then_some(report)
}

/// Process faults such as pausing need no cooperation from the node.
#[test]
fn link_faults_require_allow_faults_but_process_faults_do_not() {
    let testnet = ProcessTestnet::up(3, 31_500);
    let load = ["bench", "run", "--for", "1s", "--warmup", "100ms", "--keys", "100", "--fault"];
    let refused = testnet.run(&[&load[..], &["at 0s isolate n1"]].concat());
    assert_eq!(refused.code, 2, "{refused:?}");
    assert!(refused.stderr.contains("--allow-faults"), "{}", refused.stderr);
    testnet.ok(&[&load[..], &["at 100ms pause n1 for 200ms"]].concat());
    testnet.until_healthy();
}

/// Regression test: after `eval "$(atoll testnet env)"`, the profile path was treated as a testnet
/// name and every fault was rejected.
#[test]
fn testnet_is_found_by_its_profile_path() {
    let testnet = ProcessTestnet::up(1, 31_480);
    let mut load = testnet.command(&["bench", "run", "--fault", "at 1s kill n9"]);
    let output = load.env("ATOLL_CLUSTER", testnet.dir().join("profile.toml")).output();
    let stderr = String::from_utf8(output.expect("the command runs").stderr).expect("text");
    assert!(stderr.contains("no node n9"), "{stderr}");
}

/// Regression test: such a run exited with 0, so scripts treated its results as valid.
#[test]
#[ignore = "slow"]
fn bench_exits_5_if_requests_fail_until_the_end() {
    let testnet = ProcessTestnet::up(3, 21_220);
    let load =
        ["bench", "run", "--for", "5s", "--warmup", "100ms", "--keys", "100", "--rate", "100"];
    let all = testnet.run(&[&load[..], &["--fault", "at 1s kill all"]].concat());
    assert_eq!(all.code, 5, "{all:?}");
    assert!(all.stderr.contains("no operation succeeded in the last"), "{all:?}");

    testnet.until_healthy();

    // the remaining owner serves reads, but no write can get two acknowledgements
    let strict = ["-r", "1", "-w", "2", "--strict", "--fault", "at 1s kill n1,n2"];
    let writes = testnet.run(&[&load[..], &strict].concat());
    assert_eq!(writes.code, 5, "{writes:?}");
    assert!(writes.stderr.contains("no write succeeded in the last"), "{writes:?}");
}
