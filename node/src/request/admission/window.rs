//! The window: the cost that each tenant may have in progress on one request thread.
//!
//! If a node starts more work than it can handle, all of it waits for the thread, and the node
//! serves only requests that their clients have abandoned. Overload is not inferred from latency: a
//! slow disk, an unresponsive peer or a long link would look the same, and a smaller window helps
//! with none of them. It is inferred from whether the thread **becomes idle**. An idle thread has
//! drained all its queues; one that is never idle has a growing queue. CoDel applies the same test
//! to routers (Nichols and Jacobson, "Controlling queue delay", 2012).
//!
//! A single tenant gets as much as the overloaded thread completes in [`SAMPLE_INTERVAL`]. Several
//! tenants wait behind each other's windows at every step, so their window is halved for as long as
//! the thread or the disk is nearly saturated, and grows slowly otherwise.

use std::time::Duration;

use atoll_transport::{
    memory_limit::{self, MemoryShare},
    threads::request_thread_count,
};
use tokio::time::Instant;

use super::Work;
use crate::request::cost::UNIT_BYTES;

/// The interval at which the window is adjusted. It is a tenth of the usual timeout, so started
/// requests finish in time. A shorter one would mistake bursts for overload.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The time without idling from which a thread is overloaded. One that shares its core, e.g. with a
/// compaction, may be busy for a sample and then catch up.
const BUSY_MAX: Duration = Duration::from_millis(200);

/// The time after an overload during which a single busy sample restarts it, because refused
/// clients retry. The window then returns to its largest size.
const RECOVERY_TIME: Duration = Duration::from_secs(2);

/// The share of the time from which a thread counts as never idle. Polling for I/O takes the rest.
const BUSY_SHARE: f64 = 0.95;

/// The share of the time, and the bytes waiting for the disk, from which tenants delay each other.
const CONTENDED_SHARE: f64 = 0.8;
const CONTENDED_DISK_BYTES: u64 = 2 << 20;

/// The smallest window. It covers a few dozen synchronous callers, and lets them share batches.
pub const WINDOW_MIN: usize = 32;

/// The share of a request's time in which an overloaded thread must be able to work off its queue.
const QUEUED_SHARE: f64 = 0.1;

/// The window while the process is close to its memory limit.
const WINDOW_WITHOUT_MEMORY: usize = 4;

/// The copies of a request's bytes that a coordinator holds.
const COPIES: usize = 4;

/// The state of a node that the window depends on.
pub(super) struct LoadSample {
    /// The total time for which the thread has worked.
    pub(super) busy_time: Duration,
    /// The bytes that wait for the disk.
    pub(super) disk_bytes: u64,
    /// The number of tenants that have used the node recently; at least 1.
    pub(super) tenants: usize,
}

/// The window of one thread, and the measurements from which it follows.
pub(super) struct Window {
    size: usize,
    /// The size at which the windows of all tenants and threads fit in memory.
    size_max: usize,
    /// The cost that was completed since the last sample.
    pub(super) completed: usize,
    /// The recent peak of that cost per [`SAMPLE_INTERVAL`]. An interval in which other processes
    /// had the core understates the capacity.
    peak_throughput: usize,
    pub(super) sampled_at: Instant,
    busy_time: Duration,
    /// The time since which the thread has not been idle; `None` if it was idle in the last sample.
    busy_since: Option<Instant>,
    /// The end of the recovery from the last overload, if it has not passed.
    recovering_until: Option<Instant>,
}

impl Window {
    pub(super) fn new(now: Instant, busy_time: Duration) -> Window {
        Window {
            size: usize::MAX,
            size_max: size_max(1),
            completed: 0,
            peak_throughput: 0,
            sampled_at: now,
            busy_time,
            busy_since: None,
            recovering_until: None,
        }
    }

    /// Returns the window of a tenant with this weight.
    pub(super) fn size(&self, weight: usize) -> usize {
        match memory_limit::is_exhausted() {
            true => WINDOW_WITHOUT_MEMORY,
            false => self.size.saturating_mul(weight).min(self.size_max),
        }
    }

    /// Returns true if a request may wait behind this many others. A thread that is never idle
    /// refuses the excess at once, so that its clients slow down before their requests grow old.
    pub(super) fn may_queue(&self, waiting: usize, work: Work) -> bool {
        let samples = QUEUED_SHARE * work.time_left.div_duration_f64(SAMPLE_INTERVAL);
        let cost_max = (samples * self.peak_throughput as f64) as usize;
        self.keeps_up() || waiting < WINDOW_MIN.max(cost_max / work.cost)
    }

    /// Returns true if the thread was idle in the last sample.
    pub(super) fn keeps_up(&self) -> bool {
        self.busy_since.is_none()
    }

    /// Returns true if the last sample is too old to describe the thread.
    pub(super) fn is_outdated(&self, now: Instant) -> bool {
        now > self.sampled_at + RECOVERY_TIME
    }

    /// Adjusts the window to the load since the last sample.
    pub(super) fn adjust(&mut self, now: Instant, load: LoadSample) {
        let time = now - self.sampled_at;
        let busy_share = load.busy_time.saturating_sub(self.busy_time).div_duration_f64(time);
        self.busy_since =
            self.busy_since.or(Some(self.sampled_at)).filter(|_| busy_share > BUSY_SHARE);
        let throughput = self.completed as f64 * SAMPLE_INTERVAL.div_duration_f64(time);
        self.peak_throughput = (self.peak_throughput * 7 / 8).max(throughput as usize);
        self.size_max = size_max(load.tenants);
        if self.recovering_until.take_if(|until| now >= *until).is_some() {
            tracing::info!("no longer overloaded: client requests start at once");
        }

        let is_recovering = self.recovering_until.is_some();
        let is_overloaded =
            self.busy_since.is_some_and(|since| is_recovering || now - since >= BUSY_MAX);
        let is_contended = load.tenants > 1
            && (busy_share > CONTENDED_SHARE || load.disk_bytes > CONTENDED_DISK_BYTES);
        if is_overloaded || is_contended {
            let size = self.peak_throughput;
            let size = if is_contended { size.min(self.size) / 2 } else { size };
            self.size = size.max(WINDOW_MIN);
            if self.recovering_until.replace(now + RECOVERY_TIME).is_none() {
                tracing::warn!(window = self.size, "overloaded: client requests wait to start");
            }
        } else if is_recovering {
            self.size = self.size.saturating_add(self.size / 4);
        } else {
            self.size = usize::MAX;
        }
        (self.completed, self.sampled_at, self.busy_time) = (0, now, load.busy_time);
    }
}

/// Returns the largest window for this number of tenants.
fn size_max(tenants: usize) -> usize {
    let units = MemoryShare::CLIENT_WORK.bytes() / (UNIT_BYTES * COPIES);
    (units / (tenants * request_thread_count().max(1))).max(WINDOW_MIN)
}
