//! Tests the checks for datacenter levels and for reads with a staleness bound.

use atoll_check::{HistoryEvent, Levels, NamedQuorum, Property};

use crate::{
    builder::{HistoryBuilder, QUORUM, dot},
    verdict, violated,
};

fn named(quorum: NamedQuorum) -> Levels {
    Levels { n: 6, named: Some(quorum), ..QUORUM }
}

/// Returns all sets of owners, as bit masks, that satisfy a level. Owners 0 to 2 are in
/// datacenter 0, and owners 3 to 5 in datacenter 1.
fn owner_sets(quorum: NamedQuorum) -> impl Iterator<Item = u32> {
    let count_in = |set: u32, datacenter: u8| (set >> (3 * datacenter) & 0b111).count_ones();
    (0..64u32).filter(move |set| match quorum {
        NamedQuorum::None => true,
        NamedQuorum::One => *set != 0,
        NamedQuorum::LocalQuorum(datacenter) => count_in(*set, datacenter) >= 2,
        NamedQuorum::Quorum => set.count_ones() >= 4,
        NamedQuorum::EachQuorum => count_in(*set, 0) >= 2 && count_in(*set, 1) >= 2,
        NamedQuorum::All => *set == 63,
    })
}

#[test]
fn missed_write_is_reported_exactly_if_the_levels_always_share_an_owner() {
    use NamedQuorum::{All, EachQuorum, LocalQuorum, One, Quorum};
    let levels = [NamedQuorum::None, One, LocalQuorum(0), LocalQuorum(1), Quorum, EachQuorum, All];
    for (write, read) in levels.into_iter().flat_map(|write| levels.map(|read| (write, read))) {
        let mut history = HistoryBuilder::default();
        history.set_levels(named(write)).put(1, None, 1);
        history.set_levels(named(read)).get(2, &[]);
        let overlaps = owner_sets(write).all(|wrote| owner_sets(read).all(|set| set & wrote != 0));
        let expected = Vec::from_iter(overlaps.then_some(Property::ReadsSeeWrites));
        assert_eq!(violated(&verdict(&history.events)), expected, "{write:?}, {read:?}");
    }
}

/// Moves the last read of the history to a later time, and appends the age in its receipt.
fn finish(mut history: HistoryBuilder, at_ms: u64, age_ms: u64) -> Vec<Property> {
    for event in history.events.iter_mut().rev().take(2) {
        if let HistoryEvent::Begin { at_us, .. } | HistoryEvent::End { at_us, .. } = event {
            *at_us = at_ms * 1000;
        }
    }
    history.events.push(HistoryEvent::ProvenAge { op: history.last, age_us: age_ms * 1000 });
    violated(&verdict(&history.events))
}

const BOUNDED: Levels = Levels { max_staleness_ms: Some(200), ..QUORUM };

#[test]
fn bounded_read_may_miss_only_writes_younger_than_its_proven_age() {
    let read_nothing = |at_ms, age_ms| {
        let mut history = HistoryBuilder::default();
        history.put(1, None, 1);
        history.set_levels(BOUNDED).get(2, &[]);
        finish(history, at_ms, age_ms)
    };
    assert_eq!(read_nothing(199, 200), []);
    assert_eq!(read_nothing(201, 200), [Property::BoundedStaleness], "older than the bound");
    assert_eq!(read_nothing(100, 50), [Property::BoundedStaleness], "older than the receipt");
    assert_eq!(read_nothing(100, 201), [Property::BoundedStaleness], "receipt above the bound");
}

#[test]
fn bounded_read_may_return_a_deleted_value_only_within_its_bound() {
    let read_deleted = |at_ms| {
        let mut history = HistoryBuilder::default();
        let put = history.put(1, None, 1);
        history.delete(1, Some(put), 2);
        history.set_levels(BOUNDED).get(2, &[(put, dot(1))]);
        finish(history, at_ms, 200)
    };
    assert_eq!(read_deleted(199), []);
    assert_eq!(read_deleted(201), [Property::BoundedStaleness]);
}
