//! Which settings nothing is better than: the Pareto front. Pure.
//!
//! A row is *beaten* by another one that is as good in every respect and better in at least one. What is on the front is not
//! better than the rest of the front, it is better for somebody. Respects are throughput at the knee, p99 of reads and of writes,
//! fresh reads at once, and nodes that may fail for reads, for writes and without loss.
//!
//! Measurements repeat themselves only roughly. So speeds within [`NOISE`] of each other count as equal, and so do shares whose
//! intervals overlap; else chance alone would put nearly every setting on the front.

use super::table::SweepRow;

/// Marks the rows that are beaten by no other.
pub(crate) fn mark(rows: &mut [SweepRow]) {
    let on_front: Vec<bool> =
        rows.iter().map(|row| !rows.iter().any(|other| beats(other, row))).collect();
    for (row, on_front) in rows.iter_mut().zip(on_front) {
        row.on_front = on_front;
    }
}

/// Whether one is as good in every respect and better in at least one.
fn beats(one: &SweepRow, other: &SweepRow) -> bool {
    let compared = compare(one, other);
    compared.iter().all(|it| *it != Compared::Worse) && compared.contains(&Compared::Better)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Compared {
    Better,
    AsGood,
    Worse,
}

fn compare(one: &SweepRow, other: &SweepRow) -> [Compared; 7] {
    let (mine, theirs) = (&one.may_fail, &other.may_fail);
    [
        more(one.knee.ops_per_s, other.knee.ops_per_s),
        less(one.knee.read_p99_ms, other.knee.read_p99_ms),
        less(one.knee.write_p99_ms, other.knee.write_p99_ms),
        fresher(one, other),
        count(mine.read, theirs.read),
        count(mine.write, theirs.write),
        count(mine.without_loss, theirs.without_loss),
    ]
}

fn more(one: f64, other: f64) -> Compared {
    match (one > other * (1.0 + NOISE), other > one * (1.0 + NOISE)) {
        (true, _) => Compared::Better,
        (_, true) => Compared::Worse,
        (false, false) => Compared::AsGood,
    }
}

/// Of latencies. What was not measured, because nobody read or nobody wrote, is no respect.
fn less(one: Option<f64>, other: Option<f64>) -> Compared {
    one.zip(other).map_or(Compared::AsGood, |(one, other)| more(other, one))
}

/// A strict setting is fresh by arithmetic, whatever the probes had time to show.
fn fresher(one: &SweepRow, other: &SweepRow) -> Compared {
    let strict = |row: &SweepRow| row.consistency == "strict";
    match (strict(one), strict(other), one.fresh_at_0.zip(other.fresh_at_0)) {
        (true, false, _) => Compared::Better,
        (false, true, _) => Compared::Worse,
        (false, false, Some((one, other))) if one.likely.low > other.likely.high => {
            Compared::Better
        }
        (false, false, Some((one, other))) if one.likely.high < other.likely.low => Compared::Worse,
        _ => Compared::AsGood,
    }
}

fn count<T: Ord>(one: T, other: T) -> Compared {
    match one.cmp(&other) {
        std::cmp::Ordering::Greater => Compared::Better,
        std::cmp::Ordering::Equal => Compared::AsGood,
        std::cmp::Ordering::Less => Compared::Worse,
    }
}

/// Speeds that differ by less are the same speed: about what two runs of the same setting differ by on a quiet machine.
pub(crate) const NOISE: f64 = 0.1;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MayFail, Probed, SweepStep};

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
            consistency: if r + w > 3 { "strict" } else { "eventual" }.into(),
            knee,
            knee_passed: true,
            fresh_at_0: Some(Probed::new(0, 0, 100, fresh_of_100)),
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

    /// Nine settings of three copies, slower the more answers they wait for. To wait for more than strictness needs buys
    /// nothing, so those settings are beaten; all others are better for somebody, also where r + w is the same.
    #[test]
    fn waiting_for_more_than_is_needed_is_beaten() {
        let all = (1..=3).flat_map(|r| (1..=3).map(move |w| (r, w)));
        let rows = all.map(|(r, w)| {
            let (read, write) = (f64::from(r), f64::from(w) * 3.0);
            let fresh = [50, 75, 100, 100, 100][usize::from(r + w - 2)];
            row(r, w, 10_000.0 / (read + write), [read, write], fresh)
        });
        assert_eq!(front(rows.collect()), [(1, 1), (1, 2), (1, 3), (2, 1), (2, 2), (3, 1)]);
    }

    /// What differs by no more than chance is as good: neither beats the other. Clearly slower and no better otherwise is
    /// beaten.
    #[test]
    fn chance_beats_nobody() {
        let fast = || row(1, 1, 1000.0, [1.0, 1.0], 60);
        assert_eq!(front(vec![fast(), row(1, 1, 950.0, [1.05, 1.05], 55)]).len(), 2);
        assert_eq!(front(vec![fast(), row(1, 1, 800.0, [1.0, 1.0], 60)]).len(), 1);
        assert_eq!(front(vec![fast(), row(1, 1, 1000.0, [1.0, 1.0], 20)]).len(), 1);
        assert_eq!(front(vec![fast(), row(1, 1, 800.0, [1.0, 1.0], 95)]).len(), 2);
        assert_eq!(front(vec![]), []);
    }
}
