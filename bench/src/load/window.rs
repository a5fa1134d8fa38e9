//! Which operations count, and from when their latency does.

use std::{cell::Cell, time::Duration};

use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use crate::Run;

/// Between which moments an operation must begin to be counted.
pub struct Window {
    pub(crate) begin: Instant,
    /// It moves when the user interrupts, and when there were enough operations.
    pub(crate) end: Cell<Instant>,
    /// How many more are wanted.
    left: Cell<u64>,
    /// Told when the last one has begun.
    pub(crate) closed: Notify,
}

impl Window {
    /// As long and for as many operations as the run wants.
    pub fn new(begin: Instant, run: &Run) -> Window {
        let left = Cell::new(run.ops.unwrap_or(u64::MAX));
        Window { begin, end: Cell::new(begin + run.length), left, closed: Notify::new() }
    }

    /// Runs one worker of a closed loop until the window closes.
    ///
    /// `operation` receives the result of [`Window::counts`] and may return a time to pause.
    pub async fn closed_loop(
        &self,
        mut operation: impl AsyncFnMut(Option<Duration>) -> Option<Duration>,
    ) {
        loop {
            let now = Instant::now();
            if now >= self.end.get() {
                return;
            }
            if let Some(pause) = operation(self.counts(now)).await {
                sleep(pause).await;
            }
        }
    }

    /// An operation begins at this moment. If it is counted: how long that is after the beginning. The last one that is wanted
    /// closes the window.
    pub fn counts(&self, moment: Instant) -> Option<Duration> {
        if moment >= self.end.get() || self.left.get() == 0 {
            return None;
        }
        let after = moment.checked_duration_since(self.begin)?;
        self.left.set(self.left.get() - 1);
        if self.left.get() == 0 {
            self.end.set(moment + Duration::from_nanos(1));
            self.closed.notify_one();
        }
        Some(after)
    }
}

/// When an operation should have been sent.
#[derive(Clone, Copy)]
pub(crate) enum Due {
    /// Whenever a worker was free. So its latency is how long it took.
    Whenever,
    /// At that moment. Its latency counts from there.
    At(Instant),
}

impl Due {
    /// How long its user has waited for an operation that took so long and has just ended.
    pub fn latency(self, took: Duration) -> Duration {
        match self {
            Due::Whenever => took,
            Due::At(intended) => intended.elapsed(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What began too early or too late does not count. The last operation that is wanted closes the window, and whoever waits
    /// for that is told.
    #[tokio::test(start_paused = true)]
    async fn the_last_one_closes_the_window() {
        let second = Duration::from_secs(1);
        let begin = Instant::now() + second;
        let run = Run { ops: Some(2), length: second * 10, ..Run::default() };
        let window = Window::new(begin, &run);
        assert_eq!(window.counts(begin - second / 2), None);
        assert_eq!(window.counts(begin + second), Some(second));
        assert_eq!(window.counts(begin + second * 2), Some(second * 2));
        window.closed.notified().await;
        assert!(window.end.get() < begin + second * 3);
        assert_eq!(window.counts(begin + second * 2), None, "two were wanted");
    }
}
