//! The measurement window, which determines the operations that are counted and the start of their
//! latency.

use std::{cell::Cell, time::Duration};

use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use crate::RunSettings;

/// The period in which an operation must start to be counted.
pub struct MeasurementWindow {
    pub(crate) begin: Instant,
    /// The end. It moves earlier on an interrupt or when the operation limit is reached.
    pub(crate) end: Cell<Instant>,
    /// The number of operations that may still be counted.
    remaining: Cell<u64>,
    /// Notified when the last counted operation has started.
    pub(crate) closed: Notify,
}

impl MeasurementWindow {
    /// Creates a window with the run's duration and operation limit.
    pub fn new(begin: Instant, run: &RunSettings) -> MeasurementWindow {
        let remaining = Cell::new(run.ops.unwrap_or(u64::MAX));
        MeasurementWindow {
            begin,
            end: Cell::new(begin + run.length),
            remaining,
            closed: Notify::new(),
        }
    }

    /// Runs one worker of a closed loop until the window closes.
    ///
    /// `operation` receives the result of [`MeasurementWindow::admit`] and may return a time to
    /// pause.
    pub async fn closed_loop(
        &self,
        mut operation: impl AsyncFnMut(Option<Duration>) -> Option<Duration>,
    ) {
        loop {
            let now = Instant::now();
            if now >= self.end.get() {
                return;
            }
            if let Some(pause) = operation(self.admit(now)).await {
                sleep(pause).await;
            }
        }
    }

    /// Registers an operation that starts at `moment`. If it is counted, returns its offset into
    /// the window. Reaching the operation limit closes the window.
    pub fn admit(&self, moment: Instant) -> Option<Duration> {
        if moment >= self.end.get() || self.remaining.get() == 0 {
            return None;
        }
        let after = moment.checked_duration_since(self.begin)?;
        self.remaining.set(self.remaining.get() - 1);
        if self.remaining.get() == 0 {
            self.end.set(moment + Duration::from_nanos(1));
            self.closed.notify_one();
        }
        Some(after)
    }
}

/// The time from which an operation's latency is measured.
#[derive(Clone, Copy)]
pub(crate) enum ScheduledStart {
    /// The operation is sent as soon as a worker is free, so its latency is its service time.
    Immediate,
    /// The operation was scheduled for this time.
    At(Instant),
}

impl ScheduledStart {
    /// Returns the latency of an operation that has just finished with the given service time.
    pub fn latency(self, elapsed: Duration) -> Duration {
        match self {
            ScheduledStart::Immediate => elapsed,
            ScheduledStart::At(intended) => intended.elapsed(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Operations outside the window are not counted.
    #[tokio::test(start_paused = true)]
    async fn window_closes_at_the_operation_limit() {
        let second = Duration::from_secs(1);
        let begin = Instant::now() + second;
        let run = RunSettings { ops: Some(2), length: second * 10, ..RunSettings::default() };
        let window = MeasurementWindow::new(begin, &run);
        assert_eq!(window.admit(begin - second / 2), None);
        assert_eq!(window.admit(begin + second), Some(second));
        assert_eq!(window.admit(begin + second * 2), Some(second * 2));
        window.closed.notified().await;
        assert!(window.end.get() < begin + second * 3);
        assert_eq!(window.admit(begin + second * 2), None, "the limit is two operations");
    }
}
