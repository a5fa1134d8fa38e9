//! Tests of `antientropy/src/hybrid_clock.rs`.

use atoll_antientropy::Hybrid;

#[test]
fn the_next_moment_is_now_and_later() {
    let check = |seen: Hybrid, now_ms: u64, expected: Hybrid| {
        assert_eq!(seen.next_after(now_ms), expected);
    };
    check(Hybrid::of(5, 9), 7, Hybrid::of(7, 0));
    check(Hybrid::of(5, 9), 5, Hybrid::of(5, 10));
    check(Hybrid::of(5, 9), 3, Hybrid::of(5, 10)); // our clock is behind what we have seen
    check(Hybrid::of(5, u16::MAX), 5, Hybrid::of(6, 0));
    check(Hybrid(u64::MAX), 5, Hybrid(u64::MAX));
    assert_eq!((Hybrid::of(5, 9).ms(), Hybrid::of(5, 9).logical()), (5, 9));
    assert_eq!(Hybrid::of(u64::MAX, 0).ms(), (1 << 48) - 1);
}
