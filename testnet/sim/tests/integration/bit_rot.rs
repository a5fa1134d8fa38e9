//! The bit rot scenario passes, and detects an engine that hides damage.

use atoll_node::mutation::Mutation;
use atoll_sim::bit_rot::{self, FLIPS_PER_SEED};

#[test]
fn single_bit_errors_in_every_file_type_lose_no_key() {
    let report = bit_rot::run(1, FLIPS_PER_SEED, None);
    assert_eq!(report.violations, [""; 0]);
    let file_types: Vec<&str> = report.files.keys().map(String::as_str).collect();
    assert_eq!(file_types, ["index", "keys", "log", "manifest", "manifest-copy", "table"]);
    assert!(report.files["log"].records_repaired > 0, "{report}");
}

#[test]
fn engine_that_hides_damage_is_detected() {
    for mutation in [Mutation::StopReplayAtDamage, Mutation::HideDamagedBlock] {
        // About two in five seeds reach the replay bug. Which ones depends on the stored bytes.
        let mut reports = (1..=32).map(|seed| bit_rot::run(seed, FLIPS_PER_SEED, Some(mutation)));
        assert!(reports.any(|report| !report.violations.is_empty()), "{mutation:?}");
    }
}
