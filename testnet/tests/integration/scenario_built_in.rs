//! Tests the built-in scenarios.

use atoll_testnet::scenario::{BUILT_IN, Scenario, ScenarioLength, TOUR, built_in};

/// Each has a description and at least two claims in both versions, and the tour lists only
/// existing scenarios.
#[test]
fn built_in_scenarios_are_valid_in_both_versions() {
    for (name, file) in BUILT_IN {
        let scenario =
            Scenario::parse(name, file).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert!(!scenario.description.is_empty(), "{name}");
        for length in [ScenarioLength::Long, ScenarioLength::Short] {
            let claims = scenario.steps(length).filter(|step| step.claim.is_some()).count();
            assert!(claims >= 2, "{name} has only {claims} claims");
        }
    }
    assert!(TOUR.iter().all(|name| built_in(name).is_some()));
}
