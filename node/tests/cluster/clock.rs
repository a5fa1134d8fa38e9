//! Tests of `node/src/clock.rs`.

use atoll_node::{Clock, SkewedClock, SystemClock};

/// A clock that was set wrong is off by so much, either way, and right again when it is set right.
#[test]
fn a_clock_that_was_set_wrong() {
    let clock = SkewedClock::default();
    for ahead_ms in [3_600_000, -3_600_000, 0] {
        clock.set_ahead(ahead_ms);
        let before = SystemClock.wall_ms();
        let shown = clock.wall_ms();
        let after = SystemClock.wall_ms();
        let right = before.saturating_add_signed(ahead_ms)..=after.saturating_add_signed(ahead_ms);
        assert!(right.contains(&shown), "{shown} is not in {right:?}");
    }
    clock.set_ahead(i64::MIN);
    assert_eq!(clock.wall_ms(), 0);
}
