//! The hybrid logical clock that timestamps `lww` values, and the clock skew check.
//!
//! A timestamp consists of wall time and a counter (Kulkarni et al., "Logical physical clocks",
//! 2014, section 3). It never decreases on a node, even if the wall clock jumps, and `antientropy`
//! advances it past the timestamp of the value that it replaces. It is used only to order
//! concurrent writes in `lww` buckets.
//!
//! A node whose clock is far ahead would win every conflict. Each node therefore compares its wall
//! clock with those of its peers, received in pongs, and with its own monotonic clock. If it
//! differs from the median of all clocks, including its own, by more than a bound, the node rejects
//! `lww` writes and reports this in its status. With two nodes, neither can be identified as wrong,
//! so both continue.

use std::{collections::BTreeMap, time::Duration};

use atoll_antientropy::HybridTimestamp;
use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, Failure};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::clock::Clock;

/// The hybrid clock of a node.
pub(crate) struct HybridClock {
    bound: Duration,
    state: Mutex<HybridClockState>,
}

#[derive(Default)]
struct HybridClockState {
    /// The last timestamp issued.
    last: HybridTimestamp,
    /// The latest offset of the local wall clock from each peer's, and when it was measured.
    samples: BTreeMap<NodeId, ClockSample>,
}

#[derive(Clone, Copy)]
struct ClockSample {
    ahead_ms: i64,
    at: Instant,
    wall_ms: u64,
}

impl HybridClock {
    pub(crate) fn new(bound: Duration) -> Self {
        HybridClock { bound, state: Mutex::default() }
    }

    /// Returns a timestamp greater than all earlier ones from this node.
    pub(crate) fn stamp(&self, wall_ms: u64) -> HybridTimestamp {
        let mut state = self.state.lock();
        state.last = HybridTimestamp::next_after(state.last, wall_ms);
        state.last
    }

    /// Records a peer's wall clock reading, taken at an unknown time during the last round trip.
    /// The round trip may be asymmetric, for example if the request waited for a broken link, so
    /// the smallest offset consistent with the reading is assumed.
    pub(crate) fn record_sample(
        &self,
        peer: NodeId,
        peer_wall_ms: u64,
        round_trip: Duration,
        clock: &dyn Clock,
    ) {
        let (at, wall_ms) = (clock.now(), clock.wall_ms());
        let max_offset = difference(wall_ms, peer_wall_ms);
        let min_offset =
            max_offset.saturating_sub(i64::try_from(round_trip.as_millis()).unwrap_or(i64::MAX));
        let ahead_ms = 0.clamp(min_offset, max_offset);
        let mut state = self.state.lock();
        state.samples.insert(peer, ClockSample { ahead_ms, at, wall_ms });
    }

    /// Discards the samples of nodes that are no longer peers.
    pub(crate) fn set_peers(&self, others: &[NodeId]) {
        let mut state = self.state.lock();
        state.samples.retain(|peer, _| others.contains(peer));
    }

    /// Returns the offset of the local wall clock from the median of all clocks, including its own,
    /// in milliseconds. A local jump since the last sample is detected immediately against the
    /// monotonic clock.
    pub(crate) fn ahead_ms(&self, clock: &dyn Clock) -> i64 {
        let ahead = self.ahead_of_each_ms(clock);
        let middle = ahead.len() / 2;
        match ahead.len() % 2 {
            1 => ahead[middle],
            // Of the two middle values, take the one closer to zero.
            _ => std::cmp::min_by_key(ahead[middle - 1], ahead[middle], |ms| ms.unsigned_abs()),
        }
    }

    /// Returns a time that is at least twice the skew bound in the past on a majority of the
    /// members' clocks. `others` is the number of other members. Returns `None` if there are too
    /// few samples. One wrong clock, even the local one, cannot move the result into the future.
    pub(crate) fn majority_past_ms(&self, clock: &dyn Clock, others: usize) -> Option<u64> {
        let ahead = *self.ahead_of_each_ms(clock).get(others.div_ceil(2))?;
        let margin = u64::try_from(2 * self.bound.as_millis()).ok()?;
        clock.wall_ms().checked_add_signed(ahead.checked_neg()?)?.checked_sub(margin)
    }

    /// Returns a time that a majority of the members' clocks has not passed, or `None` if there are
    /// too few samples. One wrong clock cannot move the result into the past.
    pub(crate) fn majority_future_ms(&self, clock: &dyn Clock, others: usize) -> Option<u64> {
        let ahead = self.ahead_of_each_ms(clock).into_iter().nth_back(others.div_ceil(2))?;
        clock.wall_ms().checked_add_signed(ahead.checked_neg()?)
    }

    /// Returns the offsets of the local wall clock from each sampled clock and from itself, in
    /// ascending order.
    fn ahead_of_each_ms(&self, clock: &dyn Clock) -> Vec<i64> {
        let (now, wall_ms) = (clock.now(), clock.wall_ms());
        let state = self.state.lock();
        let mut ahead = vec![0];
        for sample in state.samples.values() {
            let elapsed = now.saturating_duration_since(sample.at).as_millis();
            let elapsed = i64::try_from(elapsed).unwrap_or(i64::MAX);
            let jumped = difference(wall_ms, sample.wall_ms).saturating_sub(elapsed);
            ahead.push(sample.ahead_ms.saturating_add(jumped));
        }
        ahead.sort_unstable();
        ahead
    }

    /// Returns the reason why this node must not issue timestamps; empty if it may.
    pub(crate) fn skew_problem(&self, clock: &dyn Clock) -> String {
        let ahead = self.ahead_ms(clock);
        if u128::from(ahead.unsigned_abs()) <= self.bound.as_millis() {
            return String::new();
        }
        let direction = if ahead > 0 { "ahead of" } else { "behind" };
        format!(
            "its clock is {} ms {direction} the other nodes' clocks, and the limit is {} ms \
             (clock_bound_ms)",
            ahead.unsigned_abs(),
            self.bound.as_millis()
        )
    }

    /// Checks that this node may timestamp a value.
    pub(crate) fn check(&self, me: NodeId, clock: &dyn Clock) -> Result<(), Failure> {
        let skew_problem = self.skew_problem(clock);
        if skew_problem.is_empty() {
            return Ok(());
        }
        let detail = format!(
            "{me} rejects timestamp-based writes: {skew_problem}; correct its clock or use another \
             node"
        );
        Err(Failure::refused(ErrorCode::ClockSkew, detail))
    }
}

fn difference(a: u64, b: u64) -> i64 {
    i64::try_from(i128::from(a) - i128::from(b)).unwrap_or(if a > b { i64::MAX } else { i64::MIN })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::SimulatedClock;

    const BOUND: Duration = Duration::from_millis(500);

    /// One skewed clock does not make the other nodes reject writes. With two nodes, neither does.
    #[tokio::test(start_paused = true)]
    async fn skew_is_measured_against_median_clock() {
        let check = |peer_offsets_ms: &[i64], expect_rejection: bool| {
            let clock = SimulatedClock::starting_at(1_000_000);
            let hybrid = HybridClock::new(BOUND);
            for (index, ms) in peer_offsets_ms.iter().enumerate() {
                let peer_wall_ms = 1_000_000_u64.saturating_add_signed(*ms);
                hybrid.record_sample(
                    NodeId(index as u32 + 2),
                    peer_wall_ms,
                    Duration::ZERO,
                    &clock,
                );
            }
            let refused = hybrid.check(NodeId(1), &clock).is_err();
            assert_eq!(refused, expect_rejection, "{peer_offsets_ms:?}");
        };
        check(&[], false);
        check(&[3_600_000], false); // With two nodes, the wrong clock cannot be identified.
        check(&[3_600_000, 3_600_001], true);
        check(&[3_600_000, 1], false);
        check(&[-501, -700], true);
        check(&[-500, -700], false); // At the bound.
        check(&[600, 600, 0, 0], false);
        check(&[600, 600, 600, 0], true);
    }

    /// Regression test: after a link was healed, a ping had waited for over a second, and nodes
    /// with identical clocks rejected writes because of an apparent skew of half that time. A skew
    /// larger than the round trip is still detected.
    #[tokio::test(start_paused = true)]
    async fn slow_ping_is_not_mistaken_for_clock_skew() {
        let clock = SimulatedClock::starting_at(1_000_000);
        let hybrid = HybridClock::new(BOUND);
        for (peer_wall_ms, expect_rejection) in
            [(1_000_000, false), (998_800, false), (998_200, true), (1_000_600, true)]
        {
            for peer in [2, 3] {
                hybrid.record_sample(
                    NodeId(peer),
                    peer_wall_ms,
                    Duration::from_millis(1200),
                    &clock,
                );
            }
            assert_eq!(
                hybrid.check(NodeId(1), &clock).is_err(),
                expect_rejection,
                "{peer_wall_ms}"
            );
        }
    }

    /// No new sample is needed to detect the jump or its correction.
    #[tokio::test(start_paused = true)]
    async fn local_clock_jump_is_detected_immediately() {
        let clock = SimulatedClock::starting_at(1_000_000);
        let hybrid = HybridClock::new(BOUND);
        for peer in [2, 3] {
            hybrid.record_sample(NodeId(peer), 1_000_000, Duration::ZERO, &clock);
        }
        assert!(hybrid.check(NodeId(1), &clock).is_ok());
        clock.jump(3_600_000);
        let failure = hybrid.check(NodeId(1), &clock).expect_err("an hour ahead");
        assert_eq!(failure.code, ErrorCode::ClockSkew);
        assert!(failure.detail.contains("3600000 ms ahead"), "{}", failure.detail);
        clock.jump(-3_600_000);
        assert!(hybrid.check(NodeId(1), &clock).is_ok());
    }

    #[test]
    fn timestamps_increase_despite_clock_jumps() {
        let hybrid = HybridClock::new(BOUND);
        let stamps = [1000, 1000, 999, 5, 1001, 1001].map(|wall_ms| hybrid.stamp(wall_ms));
        assert!(stamps.windows(2).all(|pair| pair[0] < pair[1]), "{stamps:?}");
        assert_eq!(stamps[0].ms(), 1000);
        assert_eq!(stamps[4].ms(), 1001);
    }
}
