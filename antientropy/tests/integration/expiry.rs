//! Tests of keys that expire as a whole, and of counters whose tombstones are collected.

use std::collections::BTreeMap;

use atoll_antientropy::{
    Actor, ChangeError, CrdtState, DotEvent, ExpiryRule, HybridTimestamp, Increment, Kind,
    Lifetime, Operation, RETRY_WINDOW_MS, ReadValue, WriteStamp,
};
use bytes::Bytes;
use proptest::{collection::vec, prelude::*};

/// A replica whose event counter is the time of the write.
#[derive(Clone)]
struct TimedReplica {
    node: u32,
    last_ms: u64,
    state: CrdtState,
}

impl TimedReplica {
    fn new(node: u32, kind: Kind) -> Self {
        TimedReplica { node, last_ms: 0, state: CrdtState::unknown(kind) }
    }

    fn stamp(&mut self, now_ms: u64) -> WriteStamp {
        let after = std::mem::replace(&mut self.last_ms, now_ms);
        let event = DotEvent { actor: Actor::new(self.node, 0), after, counter: now_ms };
        WriteStamp { event, at: HybridTimestamp::new(now_ms, 0), wall_ms: now_ms, operation: 0 }
    }

    fn write(&mut self, now_ms: u64, operation: &Operation, rule: ExpiryRule) -> CrdtState {
        let stamp = self.stamp(now_ms);
        let delta = self.state.change_with_expiry(operation, None, &stamp, rule).unwrap();
        self.state.join(delta.clone());
        delta
    }

    fn sweep(&mut self, now_ms: u64) {
        let event = self.stamp(now_ms).event;
        if let Some(removal) = self.state.expire(now_ms, &event) {
            self.state.join(removal);
        }
    }

    /// Returns the numbers of the visible writes as a bit mask.
    fn visible(&self, now_ms: u64) -> u64 {
        match self.state.read(now_ms) {
            ReadValue::Counter(sum) => sum as u64,
            ReadValue::Set(elements) => elements.iter().map(|element| 1 << element[0]).sum(),
            other => panic!("not a counter or set: {other:?}"),
        }
    }
}

/// Returns the write that sets bit `number` in [`TimedReplica::visible`].
fn numbered(kind: Kind, number: u8) -> Operation {
    match kind {
        Kind::Counter => Operation::Increment(Increment::Once(1 << number)),
        _ => Operation::Add(vec![Bytes::from(vec![number])]),
    }
}

fn until(end_ms: u64) -> ExpiryRule {
    ExpiryRule::Set(Some(end_ms))
}

fn total(sequence: u64, total: i64) -> Operation {
    Operation::Increment(Increment::Session { session: 7, sequence, total })
}

#[test]
fn write_after_expiry_revives_nothing_on_a_replica_that_missed_the_removal() {
    for kind in [Kind::Counter, Kind::Set] {
        let mut a = TimedReplica::new(1, kind);
        a.write(1, &numbered(kind, 0), until(10));
        let mut stale = a.clone();
        a.sweep(11);
        assert_eq!(a.state.lifetime(), Lifetime::Tombstone);
        a.write(12, &numbered(kind, 1), until(20));
        stale.state.join(a.write(13, &numbered(kind, 2), until(30)));
        assert_eq!(stale.visible(14) & 1, 0, "{kind}");
    }
}

#[test]
fn write_that_missed_an_extension_does_not_delete_the_key() {
    for kind in [Kind::Counter, Kind::Set] {
        let (mut a, mut b) = (TimedReplica::new(1, kind), TimedReplica::new(2, kind));
        b.state.join(a.write(1, &numbered(kind, 0), until(10)));
        let extension = b.write(5, &Operation::Touch, ExpiryRule::Set(None));
        a.write(6, &numbered(kind, 1), ExpiryRule::Keep);
        a.write(12, &numbered(kind, 2), until(20));
        assert_eq!(a.visible(12), 0b100);
        a.state.join(extension);
        assert_eq!(a.visible(13) & 0b101, 0b101, "{kind}");
    }
}

#[test]
fn default_ttl_never_overrides_a_change_that_it_has_missed() {
    for kind in [Kind::Counter, Kind::Set] {
        let (mut a, mut b) = (TimedReplica::new(1, kind), TimedReplica::new(2, kind));
        b.state.join(a.write(1, &numbered(kind, 0), ExpiryRule::Extend(10)));
        let forever = b.write(5, &Operation::Touch, ExpiryRule::Set(None));
        // Each write comes before the previous deadline, or after many that have passed.
        for now_ms in (6..20).chain((100..500).step_by(20)) {
            a.write(now_ms, &numbered(kind, 1), ExpiryRule::Extend(now_ms + 10));
        }
        a.state.join(forever);
        assert_eq!(a.visible(1000) % 2, 1, "{kind}");
    }
}

#[test]
fn fixed_window_counter_stays_small_with_and_without_the_sweep() {
    for is_swept in [true, false] {
        let mut a = TimedReplica::new(1, Kind::Counter);
        for start_ms in (10..2000).step_by(10) {
            for (count, now_ms) in [(1, start_ms), (2, start_ms + 4)] {
                a.write(now_ms, &numbered(Kind::Counter, 0), ExpiryRule::Initial(now_ms + 5));
                assert_eq!(a.visible(now_ms), count);
                assert_eq!(a.state.expires_ms(now_ms), Some(start_ms + 5));
            }
            if is_swept {
                a.sweep(start_ms + 6);
            } else if a.state.has_excess_expired_content(start_ms + 6) {
                let event = a.stamp(start_ms + 6).event;
                a.state.join(a.state.removal_of_expired(start_ms + 6, &event));
            }
            assert!(a.state.encode().len() < if is_swept { 100 } else { 800 }, "{start_ms}");
        }
    }
}

#[test]
fn expired_increments_of_a_session_do_not_count_when_retried_or_continued() {
    let mut a = TimedReplica::new(1, Kind::Counter);
    a.write(1, &total(1, 5), until(10));
    a.write(11, &total(1, 5), until(20));
    assert!(!a.state.has_value(11));
    let mut empty = TimedReplica::new(2, Kind::Counter);
    empty.state.join(a.write(12, &total(2, 7), until(20)));
    assert_eq!((a.visible(12), empty.visible(12)), (2, 2));
}

#[test]
fn deleted_session_is_retained_for_the_retry_window_and_cannot_be_resumed_afterwards() {
    let mut a = TimedReplica::new(1, Kind::Counter);
    a.write(1, &total(1, 5), ExpiryRule::Keep);
    a.write(2, &Operation::Clear, ExpiryRule::Keep);
    assert_eq!(a.state.lifetime(), Lifetime::Tombstone);
    assert_eq!(a.state.latest_stamp_ms(), Some(1 + RETRY_WINDOW_MS));
    let resumed = Operation::Increment(Increment::Resumed { session: 7, sequence: 2, total: 6 });
    let collected = CrdtState::unknown(Kind::Counter).change(&resumed, None, &a.stamp(3));
    assert_eq!(collected, Err(ChangeError::SessionEnded));
    a.write(4, &resumed, ExpiryRule::Keep);
    assert_eq!(a.visible(4), 1);
}

fn rule(choice: u8, end_ms: u64) -> ExpiryRule {
    match choice % 5 {
        0 => ExpiryRule::Keep,
        1 => ExpiryRule::Set(None),
        2 => until(end_ms),
        3 => ExpiryRule::Extend(end_ms),
        _ => ExpiryRule::Initial(end_ms),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, failure_persistence: None, ..Default::default() })]

    /// Coordinators that have all earlier writes behave like one key with one deadline.
    #[test]
    fn sequential_writes_match_a_single_deadline(
        is_counter: bool,
        steps in vec((0..3usize, any::<u8>(), 1..12u64, any::<bool>()), 1..40),
    ) {
        let kind = if is_counter { Kind::Counter } else { Kind::Set };
        let mut replicas = [0, 1, 2].map(|node| TimedReplica::new(node, kind));
        let (mut value, mut deadline) = (0, None);
        for (number, (at, choice, ttl, sweeps)) in (0..).zip(steps) {
            let now_ms = 2 * u64::from(number) + 2;
            if sweeps {
                replicas[at].sweep(now_ms - 1);
            }
            if deadline.is_some_and(|end_ms| end_ms <= now_ms) {
                (value, deadline) = (0, None);
            }
            let rule = rule(choice, now_ms + ttl);
            deadline = match rule {
                ExpiryRule::Keep => deadline,
                ExpiryRule::Set(end_ms) => end_ms.or(Some(u64::MAX)),
                ExpiryRule::Extend(end_ms) => deadline.max(Some(end_ms)),
                ExpiryRule::Initial(end_ms) => deadline.filter(|old| *old < u64::MAX).or(Some(end_ms)),
            };
            value |= 1 << number;
            let delta = replicas[at].write(now_ms, &numbered(kind, number), rule);
            for replica in &mut replicas {
                replica.state.join(delta.clone());
                prop_assert_eq!(replica.visible(now_ms), value);
                let expected = deadline.filter(|end_ms| *end_ms < u64::MAX);
                prop_assert_eq!(replica.state.expires_ms(now_ms), expected);
            }
        }
    }

    /// Replicas miss writes and removals. No write expires before the deadline with which it was
    /// acknowledged, and none outlives the last deadline.
    #[test]
    fn concurrent_writes_live_until_their_deadlines(
        is_counter: bool,
        steps in vec((0..3usize, 0..8u8, 1..12u64, 0..4u8), 1..30),
    ) {
        let kind = if is_counter { Kind::Counter } else { Kind::Set };
        let mut replicas = [0, 1, 2].map(|node| TimedReplica::new(node, kind));
        let (mut all, mut deadlines) = (TimedReplica::new(3, kind), BTreeMap::new());
        for (number, (at, receivers, ttl, choice)) in (0..).zip(steps) {
            let now_ms = 2 * u64::from(number) + 2;
            if choice == 0 {
                replicas[at].state.join(all.state.clone());
                replicas[at].sweep(now_ms - 1);
            }
            let rule = rule(3 + choice % 2, now_ms + ttl);
            let delta = replicas[at].write(now_ms, &numbered(kind, number), rule);
            deadlines.insert(number, replicas[at].state.expires_ms(now_ms).unwrap());
            for to in (0..3).filter(|to| receivers >> to & 1 == 1) {
                replicas[to].state.join(delta.clone());
            }
            all.state.join(replicas[at].state.clone());
            for (number, _) in deadlines.iter().filter(|(_, end_ms)| now_ms < **end_ms) {
                prop_assert_eq!(all.visible(now_ms) >> number & 1, 1, "write {}", number);
            }
        }
        let last_ms = *deadlines.values().max().unwrap();
        prop_assert!(replicas.iter().all(|replica| !replica.state.has_value(last_ms)));
    }
}

proptest! {
    /// Two coordinators restore the same state, as after a retry. The source has concurrent writes
    /// with different deadlines.
    #[test]
    fn reissued_state_reads_like_its_source_at_every_time(
        is_counter: bool,
        writes in vec((0..3usize, prop::option::of(1..60u64), any::<bool>()), 1..12),
    ) {
        let kind = if is_counter { Kind::Counter } else { Kind::Set };
        let mut replicas = [1, 2, 3].map(|node| TimedReplica::new(node, kind));
        let mut source = CrdtState::unknown(kind);
        for (number, (index, end_ms, has_synced)) in (0..).zip(writes) {
            if has_synced {
                replicas[index].state.join(source.clone());
            }
            let rule = end_ms.map_or(ExpiryRule::Keep, until);
            source.join(replicas[index].write(1 + u64::from(number), &numbered(kind, number), rule));
        }
        let (mut restored, last) = source.reissued(Actor::new(1, 0), 1);
        prop_assert_eq!(&CrdtState::decode(&restored.encode().into()).unwrap(), &restored);
        prop_assert!(restored.context().iter().all(|interval| interval.hi == last));
        for retries in 0..2 {
            for now_ms in 0..70 {
                prop_assert_eq!(restored.read(now_ms), source.read(now_ms), "{} retries", retries);
                prop_assert_eq!(restored.expires_ms(now_ms), source.expires_ms(now_ms));
            }
            restored.join(source.reissued(Actor::new(2, 0), 5).0);
        }
    }
}
