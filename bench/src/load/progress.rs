//! The progress line, shown only on a terminal.

use std::time::Duration;

use atoll_wire::millis_u64;
use indicatif::{ProgressBar, ProgressStyle};

use crate::{
    RunSettings,
    load::{measure::LoadStats, stall_detector::Outcomes},
};

/// The progress line of the measurement.
pub(crate) struct LoadProgress {
    bar: ProgressBar,
    /// The number of successful operations at the last redraw, and its time.
    done: u64,
    at: Duration,
    /// The target rate of an open loop.
    rate: Option<u32>,
    /// True if the run is limited by operation count instead of time.
    counts_ops: bool,
}

/// The interval between redraws.
pub(crate) const REDRAW: Duration = Duration::from_millis(250);

/// Creates the progress line of the preload.
pub(crate) fn preload_bar(keys: u32) -> ProgressBar {
    new_bar(keys.into(), "preloading keys {bar:30} {human_pos}/{human_len} ({eta})")
}

/// Creates a line that is drawn on stderr if that is a terminal, and is cleared when it is dropped.
fn new_bar(length: u64, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("constant template");
    ProgressBar::new(length).with_style(style)
}

impl LoadProgress {
    /// Creates the line, which shows that the warm-up is running.
    pub fn new(run: &RunSettings, is_visible: bool) -> LoadProgress {
        let length = run.ops.unwrap_or(millis_u64(run.length));
        let bar =
            if is_visible { new_bar(length, "{bar:20} {msg}") } else { ProgressBar::hidden() };
        bar.set_message("warming up");
        let rate = run.pace.open().map(|open| open.rate);
        LoadProgress { bar, done: 0, at: Duration::ZERO, rate, counts_ops: run.ops.is_some() }
    }

    /// Redraws the line with the throughput since the last call.
    pub fn show(&mut self, at: Duration, stats: &LoadStats) {
        if self.bar.is_hidden() {
            return;
        }
        let Outcomes { successes, failures } = Outcomes::from_stats(stats, None);
        let seconds = at.saturating_sub(self.at).as_secs_f64().max(0.001);
        let p99 = |latency: &hdrhistogram::Histogram<u64>| {
            latency.value_at_quantile(0.99) as f64 / 1000.0 // since the start
        };
        self.bar.set_position(if self.counts_ops { successes } else { millis_u64(at) });
        let rate = (successes - self.done) as f64 / seconds;
        let mut message = format!("{:.1} s · {rate:.0}", at.as_secs_f64());
        if let Some(target) = self.rate {
            message += &format!(" of {target}");
        }
        message += &format!(
            "/s · p99 reads {:.1} writes {:.1} ms · stale {} · errors {failures}",
            p99(&stats.reads.latency),
            p99(&stats.writes.latency),
            stats.stale(),
        );
        if stats.skipped > 0 {
            message += &format!(" · skipped {}", stats.skipped);
        }
        self.bar.set_message(message);
        self.at = at;
        self.done = successes;
    }
}
