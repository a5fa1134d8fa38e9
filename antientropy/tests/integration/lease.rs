//! Tests of `antientropy/src/lease.rs`.

use atoll_antientropy::Lease;

/// Two blocks, a crash in the second, a third block: no counter comes twice, and none before
/// its end was durable.
#[test]
fn counters_are_given_once() {
    let mut lease = Lease::resume(0);
    assert_eq!((lease.take(), lease.remaining(), lease.next_end(3)), (None, 0, 3));
    lease.extend_to(3);
    assert_eq!(
        [lease.take(), lease.take(), lease.take(), lease.take()],
        [Some(1), Some(2), Some(3), None]
    );
    lease.extend_to(lease.next_end(3));
    assert_eq!((lease.take(), lease.remaining()), (Some(4), 2));

    let mut after_crash = Lease::resume(6);
    assert_eq!(after_crash.take(), None);
    after_crash.extend_to(after_crash.next_end(1));
    assert_eq!((after_crash.take(), after_crash.take()), (Some(7), None));
}

/// Extending early keeps what is left of the block.
#[test]
fn extending_early_wastes_nothing() {
    let mut lease = Lease::resume(10);
    lease.extend_to(12);
    lease.take();
    lease.extend_to(lease.next_end(2));
    assert_eq!(lease.remaining(), 3);
    assert_eq!(lease.take(), Some(12));
}

/// At the end of all numbers nothing is given rather than something twice.
#[test]
fn the_last_number_is_the_last() {
    let mut lease = Lease::resume(u64::MAX - 1);
    lease.extend_to(lease.next_end(64));
    assert_eq!((lease.take(), lease.take(), lease.next_end(64)), (Some(u64::MAX), None, u64::MAX));
}

#[test]
#[should_panic(expected = "never goes back")]
fn an_end_never_goes_back() {
    Lease::resume(5).extend_to(4);
}
