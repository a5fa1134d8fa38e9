//! The stories that come with the program.

/// Each by its name, in the order in which a newcomer may like to hear them.
pub const SHIPPED: [(&str, &str); 15] = [
    ("stale-read", include_str!("../../stories/stale-read.toml")),
    ("sloppy-quorum", include_str!("../../stories/sloppy-quorum.toml")),
    ("shopping-cart", include_str!("../../stories/shopping-cart.toml")),
    ("two-bank-clerks", include_str!("../../stories/two-bank-clerks.toml")),
    ("transfer-money", include_str!("../../stories/transfer-money.toml")),
    ("paused-lock-holder", include_str!("../../stories/paused-lock-holder.toml")),
    ("configuration", include_str!("../../stories/configuration.toml")),
    ("kill-all", include_str!("../../stories/kill-all.toml")),
    ("rolling-restart", include_str!("../../stories/rolling-restart.toml")),
    ("split-and-heal", include_str!("../../stories/split-and-heal.toml")),
    ("redis-counters", include_str!("../../stories/redis-counters.toml")),
    ("lose-a-zone", include_str!("../../stories/lose-a-zone.toml")),
    ("wiped-node", include_str!("../../stories/wiped-node.toml")),
    ("clock-jump", include_str!("../../stories/clock-jump.toml")),
    ("grow-under-load", include_str!("../../stories/grow-under-load.toml")),
];

/// Those that `testnet tour` tells.
pub const TOUR: [&str; 4] = ["stale-read", "sloppy-quorum", "shopping-cart", "kill-all"];

/// The file of a story that comes with the program.
#[must_use]
pub fn shipped(name: &str) -> Option<&'static str> {
    SHIPPED.iter().find(|(shipped, _)| *shipped == name).map(|(_, file)| *file)
}
