//! The time line in fewer pieces: neighbouring seconds are added up.
//!
//! Histograms are added and not percentiles, so the p99 of a minute is the p99 of all its operations. The terminal has room for
//! some sixty pieces, a figure for some three hundred, and a comparison wants about ten (see [`compare`](crate::compare)).

use super::{
    Report,
    time_line::{Moment, Second},
};

/// Neighbouring seconds of a run.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Span {
    /// When it began, in seconds of the measured time.
    pub from_s: f64,
    /// How long it was. The last one of a run may be shorter.
    pub seconds: f64,
    /// The reads that began in it.
    pub reads: Moment,
    /// The writes.
    pub writes: Moment,
    /// Reads that could be judged.
    pub judged: u64,
    /// Of those, the stale ones.
    pub stale: u64,
}

impl Report {
    /// The time line in spans of so many rows. Empty if the report has none.
    pub fn spans(&self, rows: usize) -> Vec<Span> {
        let spans = self.time_line.chunks(rows).map(Span::of);
        spans.filter(|span| span.seconds > 0.0).collect() // what begins with the last moment is over with it
    }

    /// The time line in at most so many spans.
    pub fn spans_at_most(&self, spans_max: usize) -> Vec<Span> {
        self.spans(self.time_line.len().div_ceil(spans_max).max(1))
    }
}

impl Span {
    fn of(rows: &[Second]) -> Span {
        let mut span = Span { from_s: rows[0].at_s.into(), ..Span::default() };
        for row in rows {
            span.seconds += row.lasts_s;
            span.reads.add(&row.reads);
            span.writes.add(&row.writes);
            span.judged += row.judged;
            span.stale += row.stale;
        }
        span
    }

    /// Successful operations per second.
    pub fn ops_per_s(&self) -> f64 {
        (self.reads.latencies_us.total() + self.writes.latencies_us.total()) as f64 / self.seconds
    }

    /// Failed operations.
    pub fn failed(&self) -> u64 {
        self.reads.failed + self.writes.failed
    }

    /// Failed operations among all; `None` if there were none at all.
    pub fn failed_share(&self) -> Option<f64> {
        let succeeded = self.reads.latencies_us.total() + self.writes.latencies_us.total();
        share(self.failed(), succeeded + self.failed())
    }

    /// Stale reads among those that could be judged; `None` if none could.
    pub fn stale_share(&self) -> Option<f64> {
        share(self.stale, self.judged)
    }
}

fn share(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| part as f64 / whole as f64)
}

impl Moment {
    fn add(&mut self, other: &Moment) {
        self.failed += other.failed;
        self.latencies_us = match self.latencies_us.total() {
            0 => other.latencies_us.clone(),
            _ => self.latencies_us.and(&other.latencies_us),
        };
    }

    /// The latency in milliseconds that this share did not exceed; `None` if nothing succeeded.
    pub fn quantile_ms(&self, share: f64) -> Option<f64> {
        self.latencies_us.quantile(share).map(|micros| micros as f64 / 1000.0)
    }
}
