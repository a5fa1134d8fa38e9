//! Tests of `node/src/clock.rs`.

use atoll_node::{Clock, SkewedClock, SystemClock};

#[test]
fn skewed_clock_is_offset_by_the_configured_amount() {
    let clock = SkewedClock::default();
    for ahead_ms in [3_600_000, -3_600_000, 0] {
        clock.set_ahead(ahead_ms);
        let before = SystemClock.wall_ms();
        let skewed_ms = clock.wall_ms();
        let after = SystemClock.wall_ms();
        let expected =
            before.saturating_add_signed(ahead_ms)..=after.saturating_add_signed(ahead_ms);
        assert!(expected.contains(&skewed_ms), "{skewed_ms} is not in {expected:?}");
    }
    clock.set_ahead(i64::MIN);
    assert_eq!(clock.wall_ms(), 0);
}
