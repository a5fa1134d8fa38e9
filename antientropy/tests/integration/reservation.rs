//! Tests of `antientropy/src/reservation.rs`.

use atoll_antientropy::CounterReservation;

/// Across a crash, no counter is issued twice or before its reservation is durable.
#[test]
fn counters_are_never_issued_twice() {
    let mut reservation = CounterReservation::resume(0);
    assert_eq!(
        (reservation.take(), reservation.remaining(), reservation.next_end(3)),
        (None, 0, 3)
    );
    reservation.extend_to(3);
    assert_eq!(
        [reservation.take(), reservation.take(), reservation.take(), reservation.take()],
        [Some(1), Some(2), Some(3), None]
    );
    reservation.extend_to(reservation.next_end(3));
    assert_eq!((reservation.take(), reservation.remaining()), (Some(4), 2));

    let mut after_crash = CounterReservation::resume(6);
    assert_eq!(after_crash.take(), None);
    after_crash.extend_to(after_crash.next_end(1));
    assert_eq!((after_crash.take(), after_crash.take()), (Some(7), None));
}

/// Extending early keeps the rest of the current block.
#[test]
fn extending_early_wastes_nothing() {
    let mut reservation = CounterReservation::resume(10);
    reservation.extend_to(12);
    reservation.take();
    reservation.extend_to(reservation.next_end(2));
    assert_eq!(reservation.remaining(), 3);
    assert_eq!(reservation.take(), Some(12));
}

#[test]
fn exhausted_counter_space_does_not_wrap() {
    let mut reservation = CounterReservation::resume(u64::MAX - 1);
    reservation.extend_to(reservation.next_end(64));
    assert_eq!(
        (reservation.take(), reservation.take(), reservation.next_end(64)),
        (Some(u64::MAX), None, u64::MAX)
    );
}

#[test]
#[should_panic(expected = "must not decrease")]
fn decreasing_the_reservation_end_panics() {
    CounterReservation::resume(5).extend_to(4);
}
