//! Tracks acknowledged writes and checks reads against them. Performs no I/O.
//!
//! A read is **stale** if its context does not cover a write that was acknowledged before the read
//! started:
//!
//! ```text
//!   ack of a write   -> ack(key, dot, context, now)    must be visible from now on
//!   before a read    -> snapshot(key, &mut snapshot)   excludes later acks
//!   read's response  -> snapshot.check(context)        fresh, or k writes behind
//! ```
//!
//! The verdict does not depend on clocks; acknowledgment times are stored only to report ages. A
//! write counts as acknowledged when the writer receives the response, shortly after the cluster
//! sends it. A read that starts in between is not checked against that write, so the check errs in
//! the cluster's favor by microseconds.
//!
//! **Memory.** For each key, this stores the *current* dots, which no later acknowledged write has
//! superseded (one dot, or the siblings), and the last few *replaced* dots. In a correct store, a
//! read that covers a current dot also covers everything that it replaced, so dropping old dots
//! cannot make a stale read look fresh. A stale read may, however, have missed more writes than are
//! counted.

use std::{collections::VecDeque, time::Duration};

use atoll_antientropy::{CausalContext, Dot};

use crate::staleness::missed::Miss;

/// The acknowledged writes of all keys.
pub struct AckHistory {
    keys: Vec<KeyAcks>,
    overflowed: u64,
}

/// The acknowledged writes of one key, oldest first.
#[derive(Clone, Default)]
struct KeyAcks {
    /// Writes that no later acknowledged write has superseded.
    current: smallvec::SmallVec<AckedWrite, 1>,
    /// Writes that a later acknowledged write has superseded.
    replaced: VecDeque<AckedWrite>,
}

/// One acknowledged write.
#[derive(Clone)]
struct AckedWrite {
    dot: Dot,
    /// The time at which the acknowledgment was received.
    at: Duration,
    origin: WriteOrigin,
}

/// The site that sent a write, and the kind of nodes that acknowledged it.
#[derive(Clone, Copy, Default)]
pub(crate) struct WriteOrigin {
    /// The index of the site.
    pub site: u8,
    /// True if no fallback took part. A staleness bound covers no other write.
    pub by_owners: bool,
}

impl AckHistory {
    /// Creates an empty history for `keys` keys.
    pub fn new(keys: u32) -> AckHistory {
        AckHistory { keys: vec![KeyAcks::default(); keys as usize], overflowed: 0 }
    }

    /// Grows the history to at least `keys` keys. With more keys, fewer writes are tracked per key.
    pub fn grow(&mut self, keys: u32) {
        self.keys.resize_with(self.keys.len().max(keys as usize), KeyAcks::default);
    }

    /// Records an acknowledged write. `context` is the returned context, which covers the write and
    /// everything it supersedes. `now` is a monotonic time with the same origin in all calls.
    pub(crate) fn ack_from(
        &mut self,
        origin: WriteOrigin,
        key: u32,
        dot: Dot,
        context: &CausalContext,
        now: Duration,
    ) {
        let window = self.window();
        let KeyAcks { current, replaced } = &mut self.keys[key as usize];
        replaced.extend(current.iter().filter(|older| context.contains(&older.dot)).cloned());
        current.retain(|older| !context.contains(&older.dot));
        current.push(AckedWrite { dot, at: now, origin });
        if current.len() > SIBLINGS_MAX {
            replaced.push_back(current.remove(0));
            self.overflowed += 1;
        }
        replaced.drain(..replaced.len().saturating_sub(window));
    }

    /// Overwrites `snapshot` with the writes that a read starting now must cover, reusing its
    /// buffer.
    pub fn snapshot(&self, key: u32, snapshot: &mut AckSnapshot) {
        let KeyAcks { current, replaced } = &self.keys[key as usize];
        snapshot.acked.clear();
        snapshot.acked.extend(replaced.iter().chain(current).cloned());
    }

    /// Returns the number of replaced writes tracked per key.
    pub fn window(&self) -> usize {
        (DOTS_MAX / self.keys.len().max(1)).clamp(WINDOW_MIN, WINDOW_MAX)
    }

    /// Returns the number of times that a key exceeded 64 current dots, so that one may have been
    /// dropped. While this is 0, the verdicts are exact.
    pub fn overflowed(&self) -> u64 {
        self.overflowed
    }
}

/// The tracked acknowledged writes of one key at the start of a read.
#[derive(Default)]
pub struct AckSnapshot {
    acked: Vec<AckedWrite>,
}

/// The result of checking a read for staleness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadVerdict {
    /// The key had no acknowledged write.
    Unwritten,
    /// The read covers every acknowledged write.
    Fresh,
    /// The read misses at least this many acknowledged writes.
    Stale(u32),
}

impl AckSnapshot {
    /// Returns the time from the latest acknowledgment to `now`, if there was one.
    pub fn since_newest_ack(&self, now: Duration) -> Option<Duration> {
        let newest = self.acked.iter().map(|ack| ack.at).max();
        newest.map(|newest| now.saturating_sub(newest))
    }

    /// Returns the site of the latest acknowledged write, if there was one.
    pub(crate) fn newest_site(&self) -> Option<usize> {
        self.acked.iter().max_by_key(|ack| ack.at).map(|ack| ack.origin.site.into())
    }

    /// Returns the age of the oldest write that a read sent at `now` missed, or zero if it missed
    /// none. Considers only writes that owners acknowledged and that came from a site for which
    /// `is_covered` is true. Returns `None` if there is no such write.
    pub(crate) fn oldest_missed(
        &self,
        context: &CausalContext,
        now: Duration,
        is_covered: impl Fn(usize) -> bool,
    ) -> Option<Duration> {
        let applies =
            |ack: &&AckedWrite| ack.origin.by_owners && is_covered(ack.origin.site.into());
        let age = |ack: &AckedWrite| {
            if context.contains(&ack.dot) { Duration::ZERO } else { now.saturating_sub(ack.at) }
        };
        self.acked.iter().filter(applies).map(age).max()
    }

    /// Returns the writes that a read sent at `now` missed.
    pub(crate) fn missed(&self, context: &CausalContext, now: Duration) -> Vec<Miss> {
        let missed = self.acked.iter().filter(|ack| !context.contains(&ack.dot));
        missed
            .map(|ack| Miss { dot: ack.dot.clone(), since_ack: now.saturating_sub(ack.at) })
            .collect()
    }

    /// Checks the context that a read returned. Pass an empty context for a key that was not found.
    pub fn check(&self, context: &CausalContext) -> ReadVerdict {
        let missed = self.acked.iter().filter(|ack| !context.contains(&ack.dot)).count();
        match (self.acked.len(), missed) {
            (0, _) => ReadVerdict::Unwritten,
            (_, 0) => ReadVerdict::Fresh,
            (_, missed) => ReadVerdict::Stale(u32::try_from(missed).expect("windows are small")),
        }
    }
}

/// The maximum number of replaced writes tracked per key, which limits the measurable lag.
const WINDOW_MAX: usize = 64;

/// The minimum number of replaced writes tracked per key.
const WINDOW_MIN: usize = 4;

/// The total budget of replaced writes (128 MiB), exceeded only to give each key [`WINDOW_MIN`].
const DOTS_MAX: usize = 4 << 20;

/// The maximum number of current dots per key. More concurrent writes than this mean that writers
/// are not reading first.
const SIBLINGS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use atoll_antientropy::{Actor, DotEvent};
    use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

    use super::*;

    impl AckHistory {
        /// Records an acknowledgement with the default origin.
        fn ack(&mut self, key: u32, dot: Dot, context: &CausalContext, now: Duration) {
            self.ack_from(WriteOrigin::default(), key, dot, context, now);
        }
    }

    /// Runs a script for one key and compares the verdict of each read:
    ///
    /// ```text
    ///   put a1 over -       a write with dot a1 is acknowledged, superseding nothing
    ///   begin / end a1      a read takes its snapshot / returns the context a1
    ///   read a1             both at once
    /// ```
    fn check(script: &str, expected: &[ReadVerdict]) {
        let (mut history, mut snapshot) = (AckHistory::new(1), AckSnapshot::default());
        let mut verdicts = Vec::new();
        for line in script.split(';').map(str::trim) {
            let tokens: Vec<&str> = line.split(' ').collect();
            match tokens[..] {
                ["put", new, "over", ref observed @ ..] => {
                    let mut context = context(observed);
                    context.add(&event(new));
                    history.ack(0, event(new).dot(), &context, Duration::ZERO);
                }
                ["begin"] => history.snapshot(0, &mut snapshot),
                ["end", ref observed @ ..] => verdicts.push(snapshot.check(&context(observed))),
                ["read", ref observed @ ..] => {
                    history.snapshot(0, &mut snapshot);
                    verdicts.push(snapshot.check(&context(observed)));
                }
                _ => panic!("no such step: {line}"),
            }
        }
        assert_eq!(verdicts, expected, "{script}");
    }

    fn event(name: &str) -> DotEvent {
        let node = u32::from(name.as_bytes()[0] - b'a' + 1);
        DotEvent::single(Actor::new(node, 0), name[1..].parse().expect("a number"))
    }

    fn context(names: &[&str]) -> CausalContext {
        let mut context = CausalContext::new();
        names.iter().filter(|name| **name != "-").for_each(|name| context.add(&event(name)));
        context
    }

    use ReadVerdict::{Fresh, Stale, Unwritten};

    #[test]
    fn a_key_without_acks_cannot_be_stale() {
        check("read -; read a1", &[Unwritten, Unwritten]);
    }

    /// The context may cover more than the write, and the write's value may have been replaced.
    #[test]
    fn read_that_covers_the_write_is_fresh() {
        check("put a1 over -; read a1; read a1 b7 c2", &[Fresh, Fresh]);
    }

    #[test]
    fn read_that_misses_an_acknowledged_write_is_stale() {
        check("put a1 over -; read -; read b1", &[Stale(1), Stale(1)]);
    }

    /// With one writer and three versions, each missed version counts.
    #[test]
    fn versions_behind_are_counted() {
        check(
            "put a1 over -; put b1 over a1; put a2 over a1 b1; read a1 b1 a2; read a1 b1; read a1; \
             read -",
            &[Fresh, Stale(1), Stale(2), Stale(3)],
        );
    }

    /// A read may miss a write that is acknowledged while it is in flight, but not an older one.
    #[test]
    fn only_acks_before_the_read_starts_are_required() {
        check("put a1 over -; begin; put a2 over a1; end a1; read a1", &[Fresh, Stale(1)]);
        check("put a1 over -; begin; put a2 over a1; end a2", &[Stale(1)]);
        check("begin; put a1 over -; end -", &[Unwritten]);
    }

    #[test]
    fn read_must_cover_all_siblings() {
        check(
            "put a1 over -; put b1 over -; read a1 b1; read a1; read b1; put c1 over a1 b1; read \
             a1 b1 c1; read a1 b1",
            &[Fresh, Stale(1), Stale(1), Fresh, Stale(1)],
        );
    }

    /// A write with an unknown outcome may or may not be visible, and the writer's next put becomes
    /// its sibling.
    #[test]
    fn write_with_unknown_outcome_is_not_required() {
        check("put a1 over -; read a1; read a1 a2; put a3 over a1; read a1 a3", &[Fresh; 3]);
    }

    #[test]
    fn read_age_is_measured_from_the_latest_earlier_ack() {
        let ms = Duration::from_millis;
        let (mut history, mut snapshot) = (AckHistory::new(2), AckSnapshot::default());
        history.snapshot(0, &mut snapshot);
        assert_eq!(snapshot.since_newest_ack(ms(5)), None);
        history.ack(0, event("a1").dot(), &context(&["a1"]), ms(10));
        history.ack(0, event("b1").dot(), &context(&["b1"]), ms(30)); // concurrent with the first
        history.ack(1, event("a2").dot(), &context(&["a2"]), ms(40)); // of another key
        history.snapshot(0, &mut snapshot);
        history.ack(0, event("a3").dot(), &context(&["a3"]), ms(50)); // too late to count
        assert_eq!(snapshot.since_newest_ack(ms(45)), Some(ms(15)));
    }

    #[test]
    fn oldest_missed_write_excludes_fallbacks_and_uncovered_sites() {
        let ms = Duration::from_millis;
        let (mut history, mut snapshot) = (AckHistory::new(1), AckSnapshot::default());
        for (name, site, by_owners, at) in
            [("a1", 0, false, 10), ("b1", 1, true, 20), ("c1", 0, true, 30), ("d1", 0, true, 40)]
        {
            let origin = WriteOrigin { site, by_owners };
            history.ack_from(origin, 0, event(name).dot(), &context(&[name]), ms(at));
        }
        history.snapshot(0, &mut snapshot);
        let oldest = |read: &[&str], covered: &[usize]| {
            snapshot.oldest_missed(&context(read), ms(100), |site| covered.contains(&site))
        };
        assert_eq!(oldest(&[], &[0, 1]), Some(ms(80)));
        assert_eq!(oldest(&[], &[0]), Some(ms(70)));
        assert_eq!(oldest(&["c1", "d1"], &[0]), Some(Duration::ZERO));
        assert_eq!(oldest(&[], &[]), None);
    }

    /// Older versions than the window are no longer counted, but the read stays stale.
    #[test]
    fn the_window_bounds_the_count_and_not_the_verdict() {
        let (mut history, mut snapshot) = (AckHistory::new(1), AckSnapshot::default());
        let mut context = CausalContext::new();
        for counter in 1..=1000 {
            let event = DotEvent::single(Actor::new(1, 0), counter);
            context.add(&event);
            history.ack(0, event.dot(), &context, Duration::ZERO);
        }
        history.snapshot(0, &mut snapshot);
        assert_eq!(snapshot.check(&context), Fresh);
        assert_eq!(snapshot.check(&CausalContext::new()), Stale(WINDOW_MAX as u32 + 1));
        assert_eq!(history.overflowed(), 0);
    }

    /// An unreplaced sibling is tracked beyond the window, so a read that misses only that sibling
    /// is stale.
    #[test]
    fn an_old_sibling_is_not_forgotten() {
        let (mut history, mut snapshot) = (AckHistory::new(1), AckSnapshot::default());
        history.ack(0, event("b1").dot(), &context(&["b1"]), Duration::ZERO);
        let mut context = CausalContext::new();
        for counter in 1..=1000 {
            let event = DotEvent::single(Actor::new(1, 0), counter);
            context.add(&event);
            history.ack(0, event.dot(), &context, Duration::ZERO);
        }
        history.snapshot(0, &mut snapshot);
        assert_eq!(snapshot.check(&context), Stale(1));
        context.add(&event("b1"));
        assert_eq!(snapshot.check(&context), Fresh);
    }

    /// Blind writes accumulate current dots. Each one beyond the limit is counted as an overflow.
    #[test]
    fn too_many_siblings_are_counted() {
        let mut history = AckHistory::new(1);
        for counter in 1..=200 {
            let event = DotEvent::single(Actor::new(1, 0), counter);
            history.ack(0, event.dot(), &event.context(), Duration::ZERO);
        }
        assert_eq!(history.overflowed(), 200 - SIBLINGS_MAX as u64);
        let mut snapshot = AckSnapshot::default();
        history.snapshot(0, &mut snapshot);
        assert_eq!(snapshot.acked.len(), SIBLINGS_MAX + WINDOW_MAX);
    }

    #[test]
    fn window_shrinks_with_the_key_count_to_bound_memory() {
        for (keys, window) in [(1, 64), (65_536, 64), (100_000, 41), (10_000_000, 4)] {
            assert_eq!(AckHistory::new(keys).window(), window, "{keys} keys");
            let mut grown = AckHistory::new(1);
            grown.grow(keys);
            assert_eq!(grown.window(), window, "grown to {keys} keys");
        }
    }

    /// In random histories of a correct store, a read that covers all acknowledged writes is fresh.
    /// Removing one write from its context must make it stale by exactly one.
    #[test]
    fn removing_one_write_from_a_context_is_detected() {
        let mut rng = SmallRng::seed_from_u64(11);
        let mut tampered = 0;
        for _ in 0..500 {
            let (mut history, mut snapshot) = (AckHistory::new(1), AckSnapshot::default());
            let mut store: Vec<DotEvent> = Vec::new();
            for counter in 1..=40 {
                // The writer has seen a random prefix of the history, which creates siblings.
                let mut observed = context_of(&store[..rng.random_range(0..=store.len())]);
                let event = DotEvent::single(Actor::new(rng.random_range(1..=3), 0), counter);
                observed.add(&event);
                store.push(event);
                history.ack(0, event.dot(), &observed, Duration::ZERO);
                history.snapshot(0, &mut snapshot);
                assert_eq!(snapshot.check(&context_of(&store)), Fresh);

                let mut forged = store.clone();
                forged.remove(rng.random_range(0..store.len()));
                assert_eq!(snapshot.check(&context_of(&forged)), Stale(1));
                tampered += 1;
            }
        }
        assert_eq!(tampered, 20_000);
    }

    /// Compares long histories with lagging readers against an unbounded reference. The verdicts
    /// agree, and the count never exceeds the true one.
    #[test]
    fn bounded_history_agrees_with_an_unbounded_reference() {
        let mut rng = SmallRng::seed_from_u64(5);
        let mut stale = 0;
        for _ in 0..20 {
            let (mut history, mut snapshot) = (AckHistory::new(1), AckSnapshot::default());
            let mut acked: Vec<DotEvent> = Vec::new();
            // the store's context after each ack
            let mut before: Vec<CausalContext> = vec![CausalContext::new()];
            for counter in 1..=400 {
                // Readers and writers see the store as it was a little while ago.
                let lag = rng.random_range(0..10).min(before.len() - 1);
                let mut observed = before[before.len() - 1 - lag].clone();
                history.snapshot(0, &mut snapshot);
                let missed = acked.iter().filter(|event| !observed.contains(&event.dot())).count();
                match snapshot.check(&observed) {
                    Unwritten => assert!(acked.is_empty()),
                    Fresh => assert_eq!(missed, 0),
                    Stale(behind) => {
                        assert!((1..=missed).contains(&(behind as usize)));
                        stale += 1;
                    }
                }
                let event = DotEvent::single(Actor::new(rng.random_range(1..=3), 0), counter);
                let mut known = before[before.len() - 1].clone();
                known.add(&event);
                before.push(known);
                observed.add(&event);
                acked.push(event);
                history.ack(0, event.dot(), &observed, Duration::ZERO);
            }
            assert_eq!(history.overflowed(), 0);
        }
        assert!(stale > 1000, "too few stale reads for a meaningful test: {stale}");
    }

    fn context_of(events: &[DotEvent]) -> CausalContext {
        let mut context = CausalContext::new();
        events.iter().for_each(|event| context.add(event));
        context
    }
}
