//! Collects the per-second timeline during a run.
//!
//! An operation belongs to the second in which it started (in an open loop: was scheduled), however
//! long it takes. A stall therefore appears where it began.
//!
//! **Memory.** A row holds two histograms with two significant digits, about 10 KiB in total. When
//! more than [`ROWS_MAX`] rows are needed, adjacent rows are merged and the step doubles. Ten
//! minutes have one row per second and an hour has one per eight seconds, so memory always stays
//! below 10 MiB.

use std::time::Duration;

use atoll_wire::micros_u64;
use hdrhistogram::Histogram;

use crate::{
    IntervalOperations, Latencies, ReadVerdict, TimelineRow, load::measure::LATENCY_MICROS_MAX,
};

/// The timeline rows since the start of the measurement.
pub(crate) struct TimelineRecorder {
    rows: Vec<StepCounts>,
    /// The duration of each row in seconds.
    step_s: u32,
}

/// The operations that started within one step.
#[derive(Default)]
pub(crate) struct StepCounts {
    pub reads: StepOperations,
    pub writes: StepOperations,
    /// Arrivals that were not sent.
    pub skipped: u64,
    checked: u64,
    stale: u64,
}

/// Reads or writes of one step.
pub(crate) struct StepOperations {
    latency: Histogram<u32>,
    failed: u64,
}

impl Default for TimelineRecorder {
    fn default() -> Self {
        TimelineRecorder { rows: Vec::new(), step_s: 1 }
    }
}

impl TimelineRecorder {
    /// Returns the row for an operation that started at the given offset into the measurement.
    pub fn at(&mut self, started_at: Duration) -> &mut StepCounts {
        while self.index(started_at) >= ROWS_MAX {
            self.halve();
        }
        let index = self.index(started_at);
        if index >= self.rows.len() {
            // some steps may have had no operations
            self.rows.resize_with(index + 1, StepCounts::default);
        }
        &mut self.rows[index]
    }

    fn index(&self, started_at: Duration) -> usize {
        started_at.as_secs() as usize / self.step_s as usize
    }

    fn halve(&mut self) {
        let mut rows = std::mem::take(&mut self.rows).into_iter();
        while let Some(mut row) = rows.next() {
            if let Some(next) = rows.next() {
                row.add(&next);
            }
            self.rows.push(row);
        }
        self.step_s *= 2;
    }

    /// Returns the rows for a measurement of the given duration, including empty ones.
    pub fn into_rows(mut self, measured: Duration) -> Vec<TimelineRow> {
        if let Some(last) = measured.checked_sub(Duration::from_nanos(1)) {
            self.at(last);
        }
        let step_s = self.step_s;
        let second = |(index, row): (u32, StepCounts)| {
            let at_s = index * step_s;
            let remaining = measured.saturating_sub(Duration::from_secs(at_s.into()));
            TimelineRow {
                at_s,
                duration_s: remaining.as_secs_f64().min(step_s.into()),
                reads: row.reads.to_report(),
                writes: row.writes.to_report(),
                checked: row.checked,
                stale: row.stale,
                skipped: row.skipped,
            }
        };
        (0..).zip(self.rows).map(second).collect()
    }
}

impl StepCounts {
    /// Records the staleness verdict of a read, if it could be checked.
    pub fn record_verdict(&mut self, verdict: Option<ReadVerdict>) {
        self.checked += u64::from(verdict.is_some_and(|it| it != ReadVerdict::Unwritten));
        self.stale += u64::from(matches!(verdict, Some(ReadVerdict::Stale(_))));
    }

    fn add(&mut self, other: &StepCounts) {
        self.reads.add(&other.reads);
        self.writes.add(&other.writes);
        self.skipped += other.skipped;
        self.checked += other.checked;
        self.stale += other.stale;
    }
}

impl Default for StepOperations {
    fn default() -> Self {
        StepOperations { latency: Histogram::new(DIGITS).expect("a constant"), failed: 0 }
    }
}

impl StepOperations {
    pub fn succeeded(&mut self, latency: Duration) {
        self.latency
            .record(micros_u64(latency).min(LATENCY_MICROS_MAX))
            .expect("the histogram resizes automatically");
    }

    pub fn failed(&mut self) {
        self.failed += 1;
    }

    fn add(&mut self, other: &StepOperations) {
        self.latency.add(&other.latency).expect("the histogram resizes automatically");
        self.failed += other.failed;
    }

    fn to_report(&self) -> IntervalOperations {
        IntervalOperations {
            failed: self.failed,
            latencies_us: Latencies::from_histogram(&self.latency),
        }
    }
}

/// The maximum number of rows: ten minutes at one per second, which is wider than any screen.
const ROWS_MAX: usize = 600;

/// The significant digits of a latency, for a precision of 1 %.
const DIGITS: u8 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns a timeline with two operations per second.
    fn line(seconds: u32) -> TimelineRecorder {
        let mut line = TimelineRecorder::default();
        for half in 0..2 * seconds {
            line.at(500 * half * MS).reads.succeeded(half * MS);
        }
        line
    }

    /// The last row is shortened to the end of the run, and idle seconds have empty rows.
    #[test]
    fn each_second_has_a_row() {
        let mut line = line(2);
        line.at(500 * MS).writes.failed();
        line.at(1999 * MS).skipped += 1;
        let rows = line.into_rows(3250 * MS);
        let summary = |row: &TimelineRow| {
            (
                row.at_s,
                row.duration_s,
                row.reads.latencies_us.total(),
                row.writes.failed,
                row.skipped,
            )
        };
        let summary: Vec<_> = rows.iter().map(summary).collect();
        let expected =
            [(0, 1.0, 2, 1, 0), (1, 1.0, 2, 0, 1), (2, 1.0, 0, 0, 0), (3, 0.25, 0, 0, 0)];
        assert_eq!(summary, expected);
        assert_eq!(TimelineRecorder::default().into_rows(Duration::ZERO), []);
    }

    #[test]
    fn row_counts_checked_and_stale_reads() {
        let mut line = TimelineRecorder::default();
        let verdicts =
            [ReadVerdict::Unwritten, ReadVerdict::Fresh, ReadVerdict::Stale(3), ReadVerdict::Fresh];
        for verdict in verdicts {
            line.at(MS).record_verdict(Some(verdict));
        }
        line.at(MS).record_verdict(None);
        let rows = line.into_rows(MS);
        assert_eq!((rows[0].checked, rows[0].stale), (3, 1));
    }

    #[test]
    fn long_run_merges_rows_without_losing_operations() {
        for (seconds, step_s) in [(600, 1), (601, 2), (1200, 2), (3600, 8), (20_000, 64)] {
            let rows = line(seconds).into_rows(seconds * 1000 * MS);
            assert!(rows.len() <= ROWS_MAX, "{} rows for {seconds} s", rows.len());
            assert_eq!(rows[1].at_s, step_s);
            assert_eq!(rows.iter().map(|row| row.duration_s).sum::<f64>(), f64::from(seconds));
            let mut total = StepOperations::default();
            (0..2 * seconds).for_each(|half| total.succeeded(half * MS));
            let sum = rows
                .iter()
                .fold(Latencies::default(), |sum, row| sum.merged(&row.reads.latencies_us));
            assert_eq!(sum, total.to_report().latencies_us);
        }
    }
}
