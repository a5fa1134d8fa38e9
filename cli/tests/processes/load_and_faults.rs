//! `atoll bench run --fault`: a load, and what is done to the testnet meanwhile.

use serde_json::Value;

use crate::{links::listed, testnet::Testnet};

/// A partition that ends and a node that stays dead: the report has both with their times. Afterwards everybody runs, and only what
/// was broken before is broken.
#[test]
fn a_load_meets_faults_and_leaves_none() {
    let testnet = Testnet::up_with_faults(3, 31_400);
    testnet.ok(&["testnet", "fault", "add", "slow", "n1", "n2", "3ms"]);
    let before = listed(&testnet);
    let (report, lasts_s) = [1, 4, 16]
        .into_iter()
        .find_map(|lasts_s| Some((partition_then_kill(&testnet, lasts_s)?, lasts_s)))
        .expect("keys are written in a partition, and looked at after it");
    let [partition, kill] = &report["faults"].as_array().expect("a list")[..] else {
        panic!("{}", report["faults"])
    };
    assert_eq!(partition["what"], "partition n1 n2,n3");
    let seconds = |value: &Value| value.as_f64().expect("a number");
    assert!(seconds(&partition["from_s"]) >= 0.5);
    assert!(seconds(&partition["to_s"]) >= 0.5 + f64::from(lasts_s));
    assert_eq!((&kill["what"], &kill["to_s"]), (&"kill n3".into(), &Value::Null));
    let looked = partition["agreement"]["looked"].as_u64().expect("the partition was over");
    assert!(looked > 0 && kill["agreement"].is_null());
    testnet.until_healthy();
    assert_eq!(listed(&testnet), before);

    let load = ["bench", "run", "--for", "6s", "--warmup", "100ms", "--keys", "100"];
    for (fault, words) in [
        ("at 6s kill n1", "the run is over after 6s"),
        ("at 1s partition n1 for 6s", "the run is over after 6s"),
        ("at 1s kill n9", "no node n9"),
        ("at 1s isolate n9", "no node n9"),
        ("at 1s explode n1", "explode"),
        ("at 1s up", "unknown fault \"up\""),
        ("kill n1", "at 20s partition"),
    ] {
        let ran = testnet.run(&[&load[..], &["--fault", fault]].concat());
        assert_eq!(ran.code, 2, "{fault}: {ran:?}");
        assert!(ran.stderr.contains(words), "{fault}: {}", ran.stderr);
    }
}

/// The report of a run with a partition of this length; none if the machine was too slow for it.
///
/// Faults follow the wall clock. If the nodes or their disk stall for as long as the partition lasts, no write is acknowledged in it, and the report
/// rightly has no agreement. A stall at the end leaves out the kill.
fn partition_then_kill(testnet: &Testnet, lasts_s: u32) -> Option<Value> {
    testnet.until_healthy(); // an earlier attempt has restarted n3
    let length = format!("{}s", 4 * lasts_s);
    let partition = format!("at 500ms partition n1 n2,n3 for {lasts_s}s");
    let kill = format!("at {}s kill n3", 3 * lasts_s);
    let load =
        ["bench", "run", "--for", &length, "--warmup", "100ms", "--keys", "100", "-o", "json"];
    let ran = testnet.run(&[&load[..], &["--fault", &partition, "--fault", &kill]].concat());
    if ran.code == 5 && ran.stderr.contains("succeeded in the last") {
        return None;
    }
    assert_eq!(ran.code, 0, "{ran:?}");
    let report: Value = serde_json::from_str(&ran.stdout).expect("a document");
    assert_eq!(report["ended_early"], Value::Null);
    let faults = &report["faults"];
    (faults[0]["agreement"].is_object() && faults[1].is_object()).then_some(report)
}

/// Nodes that do not let themselves be broken are not, but whoever can kill a process needs nobody's leave.
#[test]
fn some_faults_must_be_allowed() {
    let testnet = Testnet::up(3, 31_500);
    let load = ["bench", "run", "--for", "1s", "--warmup", "100ms", "--keys", "100", "--fault"];
    let refused = testnet.run(&[&load[..], &["at 0s isolate n1"]].concat());
    assert_eq!(refused.code, 2, "{refused:?}");
    assert!(refused.stderr.contains("--allow-faults"), "{}", refused.stderr);
    testnet.ok(&[&load[..], &["at 100ms pause n1 for 200ms"]].concat());
    testnet.until_healthy();
}

/// After `eval "$(atoll testnet env)"` every fault was refused: the path of the profile was taken for the name of a testnet.
#[test]
fn a_testnet_is_found_by_its_profile() {
    let testnet = Testnet::up(1, 31_480);
    let mut load = testnet.command(&["bench", "run", "--fault", "at 1s kill n9"]);
    let ran = load.env("ATOLL_CLUSTER", testnet.folder().join("profile.toml")).output();
    let said = String::from_utf8(ran.expect("it runs").stderr).expect("text");
    assert!(said.contains("no node n9"), "{said}");
}

/// The load goes on in vain: that once ended with 0, and a script took the figures for a measurement.
#[test]
fn a_load_that_fails_to_its_end_is_no_success() {
    let testnet = Testnet::up(3, 21_220);
    let load =
        ["bench", "run", "--for", "5s", "--warmup", "100ms", "--keys", "100", "--rate", "100"];
    let all = testnet.run(&[&load[..], &["--fault", "at 1s kill all"]].concat());
    assert_eq!(all.code, 5, "{all:?}");
    assert!(all.stderr.contains("nothing succeeded in the last"), "{all:?}");

    testnet.until_healthy();

    // one owner is left: it answers reads, and no write can have its two acknowledgements
    let strict = ["-r", "1", "-w", "2", "--strict", "--fault", "at 1s kill n1,n2"];
    let writes = testnet.run(&[&load[..], &strict].concat());
    assert_eq!(writes.code, 5, "{writes:?}");
    assert!(writes.stderr.contains("no write succeeded in the last"), "{writes:?}");
}
