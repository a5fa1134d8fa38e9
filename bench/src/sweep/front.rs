//! Computes the Pareto front of a sweep. Performs no I/O.
//!
//! A row is *dominated* if another is at least as good on every metric and better on at least one.
//! Rows on the front represent different trade-offs. The metrics are throughput at the knee, read
//! and write p99, immediate freshness, the guaranteed staleness, and the node failures tolerated
//! for reads, for writes and without data loss.
//!
//! Measurements are noisy, so rates and latencies within [`NOISE`] of each other count as equal, as
//! do fractions with overlapping confidence intervals. Otherwise noise would put almost every
//! setting on the front.

use super::table::SweepRow;

/// Marks the rows that no other row dominates.
pub(crate) fn mark(rows: &mut [SweepRow]) {
    let on_front: Vec<bool> =
        rows.iter().map(|row| !rows.iter().any(|other| dominates(other, row))).collect();
    for (row, on_front) in rows.iter_mut().zip(on_front) {
        row.on_front = on_front;
    }
}

/// Returns true if `first` is at least as good as `second` on every metric and better on at least
/// one.
fn dominates(first: &SweepRow, second: &SweepRow) -> bool {
    let compared = compare(first, second);
    compared.iter().all(|it| *it != MetricOrder::Worse) && compared.contains(&MetricOrder::Better)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MetricOrder {
    Better,
    Equal,
    Worse,
}

fn compare(first: &SweepRow, second: &SweepRow) -> [MetricOrder; 8] {
    let (left, right) = (&first.may_fail, &second.may_fail);
    [
        compare_higher(first.knee.ops_per_s, second.knee.ops_per_s),
        compare_lower(first.knee.read_p99_ms, second.knee.read_p99_ms),
        compare_lower(first.knee.write_p99_ms, second.knee.write_p99_ms),
        compare_freshness(first, second),
        compare_count(second.guaranteed_ms(), first.guaranteed_ms()),
        compare_count(left.read, right.read),
        compare_count(left.write, right.write),
        compare_count(left.without_loss, right.without_loss),
    ]
}

fn compare_higher(first: f64, second: f64) -> MetricOrder {
    match (first > second * (1.0 + NOISE), second > first * (1.0 + NOISE)) {
        (true, _) => MetricOrder::Better,
        (_, true) => MetricOrder::Worse,
        (false, false) => MetricOrder::Equal,
    }
}

/// Compares latencies. They count as equal if one was not measured.
fn compare_lower(first: Option<f64>, second: Option<f64>) -> MetricOrder {
    first.zip(second).map_or(MetricOrder::Equal, |(first, second)| compare_higher(second, first))
}

/// Compares freshness. A strict setting is always fresh, regardless of the probe results.
fn compare_freshness(first: &SweepRow, second: &SweepRow) -> MetricOrder {
    let strict = |row: &SweepRow| row.consistency == "strict";
    match (strict(first), strict(second), first.fresh_at_0.zip(second.fresh_at_0)) {
        (true, false, _) => MetricOrder::Better,
        (false, true, _) => MetricOrder::Worse,
        (false, false, Some((first, second)))
            if first.confidence_interval.low > second.confidence_interval.high =>
        {
            MetricOrder::Better
        }
        (false, false, Some((first, second)))
            if first.confidence_interval.high < second.confidence_interval.low =>
        {
            MetricOrder::Worse
        }
        _ => MetricOrder::Equal,
    }
}

fn compare_count<T: Ord>(first: T, second: T) -> MetricOrder {
    match first.cmp(&second) {
        std::cmp::Ordering::Greater => MetricOrder::Better,
        std::cmp::Ordering::Equal => MetricOrder::Equal,
        std::cmp::Ordering::Less => MetricOrder::Worse,
    }
}

/// The relative difference below which two speeds are equal: about the run-to-run variation on an
/// idle machine.
pub(crate) const NOISE: f64 = 0.1;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MayFail, ProbeDelayStats, SweepStep};

    fn row(r: u8, w: u8, ops_per_s: f64, p99_ms: [f64; 2], fresh_of_100: u64) -> SweepRow {
        let [read, write] = p99_ms;
        let knee = SweepStep {
            rate: 0,
            ops_per_s,
            mean_ms: 1.0,
            read_p99_ms: Some(read),
            write_p99_ms: Some(write),
            on_time: true,
        };
        SweepRow {
            n: 3,
            r,
            w,
            levels: None,
            staleness: None,
            consistency: if r + w > 3 { "strict" } else { "eventual" }.into(),
            knee,
            knee_passed: true,
            fresh_at_0: Some(ProbeDelayStats::new(0, 0, 100, fresh_of_100)),
            fresh_99_9: None,
            may_fail: MayFail { read: Some(3 - r), write: Some(3 - w), without_loss: w - 1 },
            on_front: false,
            steps: vec![knee],
            overload: Vec::new(),
        }
    }

    fn front(mut rows: Vec<SweepRow>) -> Vec<(u8, u8)> {
        mark(&mut rows);
        rows.iter().filter(|row| row.on_front).map(|row| (row.r, row.w)).collect()
    }

    /// Nine settings for three replicas, slower with larger quorums. Quorums larger than strictness
    /// requires gain nothing. All other settings are on the front, even with equal r + w.
    #[test]
    fn quorums_larger_than_needed_for_strictness_are_dominated() {
        let all = (1..=3).flat_map(|r| (1..=3).map(move |w| (r, w)));
        let rows = all.map(|(r, w)| {
            let (read, write) = (f64::from(r), f64::from(w) * 3.0);
            let fresh = [50, 75, 100, 100, 100][usize::from(r + w - 2)];
            row(r, w, 10_000.0 / (read + write), [read, write], fresh)
        });
        assert_eq!(front(rows.collect()), [(1, 1), (1, 2), (1, 3), (2, 1), (2, 2), (3, 1)]);
    }

    /// A row that is clearly slower, and no better otherwise, is dominated.
    #[test]
    fn differences_within_noise_do_not_dominate() {
        let fast = || row(1, 1, 1000.0, [1.0, 1.0], 60);
        assert_eq!(front(vec![fast(), row(1, 1, 950.0, [1.05, 1.05], 55)]).len(), 2);
        assert_eq!(front(vec![fast(), row(1, 1, 800.0, [1.0, 1.0], 60)]).len(), 1);
        assert_eq!(front(vec![fast(), row(1, 1, 1000.0, [1.0, 1.0], 20)]).len(), 1);
        assert_eq!(front(vec![fast(), row(1, 1, 800.0, [1.0, 1.0], 95)]).len(), 2);
        assert_eq!(front(vec![]), []);
    }
}
