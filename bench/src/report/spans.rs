//! Downsamples the timeline by merging adjacent rows.
//!
//! Histograms are merged instead of percentiles, so the p99 of a minute is the p99 of all its
//! operations. A chart uses up to 300 spans.

use super::{
    BenchReport,
    time_line::{IntervalOperations, TimelineRow},
};

/// A range of adjacent timeline rows.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TimelineSpan {
    /// The start, in seconds of measured time.
    pub from_s: f64,
    /// The duration. The last span of a run may be shorter.
    pub seconds: f64,
    /// The reads that started in the span.
    pub reads: IntervalOperations,
    /// The writes that started in the span.
    pub writes: IntervalOperations,
    /// Reads that could be checked for staleness.
    pub checked: u64,
    /// Checked reads that were stale.
    pub stale: u64,
}

impl BenchReport {
    /// Returns the timeline in spans of `rows` rows each.
    pub fn spans(&self, rows: usize) -> Vec<TimelineSpan> {
        let spans = self.time_line.chunks(rows).map(TimelineSpan::from_rows);
        spans.filter(|span| span.seconds > 0.0).collect() // a row at the very end has no duration
    }

    /// Returns the timeline in at most `spans_max` spans.
    pub fn spans_at_most(&self, spans_max: usize) -> Vec<TimelineSpan> {
        self.spans(self.time_line.len().div_ceil(spans_max).max(1))
    }
}

impl TimelineSpan {
    fn from_rows(rows: &[TimelineRow]) -> TimelineSpan {
        let mut span = TimelineSpan { from_s: rows[0].at_s.into(), ..TimelineSpan::default() };
        for row in rows {
            span.seconds += row.duration_s;
            span.reads.add(&row.reads);
            span.writes.add(&row.writes);
            span.checked += row.checked;
            span.stale += row.stale;
        }
        span
    }

    /// Returns the successful operations per second.
    pub fn ops_per_s(&self) -> f64 {
        (self.reads.latencies_us.total() + self.writes.latencies_us.total()) as f64 / self.seconds
    }

    /// Returns the number of failed operations.
    pub fn failed(&self) -> u64 {
        self.reads.failed + self.writes.failed
    }

    /// Returns the fraction of operations that failed, or `None` if there were no operations.
    pub fn failed_share(&self) -> Option<f64> {
        let succeeded = self.reads.latencies_us.total() + self.writes.latencies_us.total();
        share(self.failed(), succeeded + self.failed())
    }

    /// Returns the fraction of checked reads that were stale, or `None` if none were checked.
    pub fn stale_share(&self) -> Option<f64> {
        share(self.stale, self.checked)
    }
}

fn share(part: u64, total: u64) -> Option<f64> {
    (total > 0).then(|| part as f64 / total as f64)
}

impl IntervalOperations {
    fn add(&mut self, other: &IntervalOperations) {
        self.failed += other.failed;
        self.latencies_us = match self.latencies_us.total() {
            0 => other.latencies_us.clone(),
            _ => self.latencies_us.merged(&other.latencies_us),
        };
    }

    /// Returns the latency at a quantile in milliseconds, or `None` if no operation succeeded.
    pub fn quantile_ms(&self, share: f64) -> Option<f64> {
        self.latencies_us.quantile(share).map(|micros| micros as f64 / 1000.0)
    }
}
