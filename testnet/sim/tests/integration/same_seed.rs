//! Tests that a seed determines the entire run, even across processes.

use std::process::Command;

use atoll_sim::{
    faults::SimFaultKind,
    many::{for_each_seed, seeds_from_commit},
    profile::SimProfile,
    run::{SimSettings, run},
    stats::SimStats,
};

fn settings() -> SimSettings {
    SimSettings {
        profile: SimProfile::Basic,
        kinds: SimFaultKind::all().to_vec(),
        all_kinds: true,
        mutation: None,
    }
}

/// Runs a seed in a child process and returns the hash of its trace.
fn trace_hash_from_subprocess(seed: u64, profile: &str, faults: &str) -> String {
    let file = std::env::temp_dir().join(format!("atoll-sim-{}-{seed}.trace", std::process::id()));
    let run = Command::new(env!("CARGO_BIN_EXE_atoll-sim"))
        .args(["--seeds", &seed.to_string(), "--profile", profile, "--faults", faults, "--trace"])
        .arg(&file)
        .output()
        .expect("the program");
    assert!(run.status.success(), "seed {seed}: {}", String::from_utf8_lossy(&run.stdout));
    let trace = std::fs::read_to_string(&file).expect("a trace");
    std::fs::remove_file(&file).expect("remove the trace");
    std::fs::remove_file(file.with_extension("history")).expect("remove the history");
    trace.lines().last().expect("the last line is the hash").to_owned()
}

/// Two processes differ in memory addresses, hash map seeds and clocks. The trace, which counts
/// every message, must still be identical.
#[test]
#[ignore = "slow"]
fn same_seed_gives_the_same_trace_in_two_processes() {
    for (seed, profile, faults) in [
        (2, "basic", "all"),
        (5, "basic", "all"),
        (9, "basic", "all"),
        (2, "basic", "ring"),
        (5, "basic", "ring"),
        (8, "feed", "loss,majorities"),
    ] {
        let hash = || trace_hash_from_subprocess(seed, profile, faults);
        assert_eq!(hash(), hash(), "seed {seed}, {faults}");
    }
}

/// Ten runs pass and have real coverage: most fault kinds occur, fallbacks store and coordinate
/// writes, reads with overlapping quorums are checked, and the recipes of the client run.
#[test]
fn ten_seeds_pass_and_cover_most_faults() {
    let seeds: Vec<u64> = (2..=11).collect(); // 11 is the first with operation IDs for strong keys
    let mut all = SimStats::default();
    let run_seed = |seed| run(seed, &settings());
    for_each_seed(&seeds, 2, run_seed, |result| {
        assert!(result.violations.is_empty(), "seed {}: {:?}", result.seed, result.violations);
        all.add(&result.stats);
        false
    });
    assert!(all.events["register writes acknowledged"] > 100 * all.seeds, "{all}");
    assert!(all.events["register writes that used a fallback"] > 10 * all.seeds, "{all}");
    for event in [
        "register writes that a fallback coordinated",
        "locks acquired",
        "log appends",
        "records that a query had to show",
        "strong changes repeated with their operation ID",
        "transactions",
        "watch updates",
    ] {
        assert!(all.events.contains_key(event), "no {event}: {all}");
    }
    assert!(all.quorum_overlap_reads > 20 * all.seeds, "{all}");
    assert!(2 * all.faults.len() > SimFaultKind::all().len(), "{all}");
}

/// Partitions move and machines are added and removed while clients are served.
#[test]
#[ignore = "slow"]
fn topology_changes_cause_no_violations() {
    let settings = SimSettings { kinds: vec![SimFaultKind::Ring], ..settings() };
    let mut all = SimStats::default();
    let run_seed = |seed| run(seed, &settings);
    for_each_seed(&Vec::from_iter(1..=10), 2, run_seed, |result| {
        assert!(result.violations.is_empty(), "seed {}: {:?}", result.seed, result.violations);
        all.add(&result.stats);
        false
    });
    assert!(all.ring_changes > 10 * all.seeds && all.moved > 100 * all.seeds, "{all}");
    assert!(all.quorum_overlap_reads > 100 * all.seeds, "{all}");
}

#[test]
fn only_the_allowed_faults_are_injected() {
    let settings =
        SimSettings { kinds: vec![SimFaultKind::Crash, SimFaultKind::Pause], ..settings() };
    let run_seed = |seed| run(seed, &settings);
    for_each_seed(&[1, 2, 3], 2, run_seed, |result| {
        let injected: Vec<SimFaultKind> = result.stats.faults.keys().copied().collect();
        assert!(injected.iter().all(|kind| settings.kinds.contains(kind)), "{injected:?}");
        assert!(!injected.is_empty());
        false
    });
}

#[test]
fn seeds_are_deterministic_per_commit_and_differ_between_commits() {
    assert_eq!(seeds_from_commit("a", 3), seeds_from_commit("a", 5)[..3]);
    assert_ne!(seeds_from_commit("a", 1), seeds_from_commit("b", 1));
}
