//! The built-in scenarios.

/// The names and files of the built-in scenarios, in the suggested order for new users.
pub const BUILT_IN: [(&str, &str); 16] = [
    ("stale-read", include_str!("../../scenarios/stale-read.toml")),
    ("sloppy-quorum", include_str!("../../scenarios/sloppy-quorum.toml")),
    ("shopping-cart", include_str!("../../scenarios/shopping-cart.toml")),
    ("two-bank-clerks", include_str!("../../scenarios/two-bank-clerks.toml")),
    ("transfer-money", include_str!("../../scenarios/transfer-money.toml")),
    ("paused-lock-holder", include_str!("../../scenarios/paused-lock-holder.toml")),
    ("configuration", include_str!("../../scenarios/configuration.toml")),
    ("kill-all", include_str!("../../scenarios/kill-all.toml")),
    ("rolling-restart", include_str!("../../scenarios/rolling-restart.toml")),
    ("split-and-heal", include_str!("../../scenarios/split-and-heal.toml")),
    ("redis-counters", include_str!("../../scenarios/redis-counters.toml")),
    ("lose-a-zone", include_str!("../../scenarios/lose-a-zone.toml")),
    ("cut-the-wan", include_str!("../../scenarios/cut-the-wan.toml")),
    ("wiped-node", include_str!("../../scenarios/wiped-node.toml")),
    ("clock-jump", include_str!("../../scenarios/clock-jump.toml")),
    ("grow-under-load", include_str!("../../scenarios/grow-under-load.toml")),
];

/// The scenarios that `testnet scenario --tour` runs.
pub const TOUR: [&str; 4] = ["stale-read", "sloppy-quorum", "shopping-cart", "kill-all"];

/// Returns the file of a built-in scenario.
#[must_use]
pub fn built_in(name: &str) -> Option<&'static str> {
    BUILT_IN.iter().find(|(candidate, _)| *candidate == name).map(|(_, file)| *file)
}
