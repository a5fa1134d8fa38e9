//! Load shedding and admission control: limits the number of client requests that a node runs
//! concurrently.
//!
//! If a node starts more requests than it can handle, all of them wait for a thread past their
//! deadline, and the node works only on requests that clients have abandoned. An overloaded node
//! therefore admits no more than it completes in about 100 ms and rejects the rest immediately
//! (`overloaded`, not applied, retryable). Admitted requests then wait about that long at each busy
//! node, regardless of the offered load.
//!
//! Overload is not inferred from request latency: a slow disk, an unresponsive peer or a
//! long-distance link would look the same, and rejecting requests helps with none of them. It is
//! inferred from whether the thread **becomes idle**. An idle thread has drained all its queues;
//! one that is never idle has a growing queue. CoDel applies the same test to routers: was the
//! queue empty at any time in the last 100 ms? (Nichols and Jacobson, "Controlling queue delay",
//! 2012.) A thread that shares its core, e.g. while the engine writes SSTables, may be busy for a
//! few hundred milliseconds and then catch up, so only a longer busy period counts. Each request
//! thread has its own queue, and therefore its own limit.
//!
//! Only client requests are rejected. Requests from other nodes belong to requests that were
//! already admitted.

use std::{sync::Arc, time::Duration};

use atoll_transport::memory_limit;
use atoll_wire::{ErrorCode, Failure};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::fair_share::UserPermit;
use crate::{clock::Clock, threads::PerThread};

/// Interval at which a node checks whether it keeps up. An overloaded node admits as much work as
/// it completes in this time.
///
/// 100 ms is a tenth of the usual request timeout, so admitted requests finish in time even if one
/// owner is slower. A shorter interval would mistake bursts for overload.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Time without idling after which requests are rejected.
///
/// Measured with three nodes on two cores at half of their maximum load, on a slow disk: with 100
/// ms, 1.2 % of requests were rejected needlessly; with 500 ms, the extra load from a move built up
/// so far that up to a quarter failed.
const BUSY_MAX: Duration = Duration::from_millis(200);

/// Time after shedding during which a single busy sample restarts it. Rejected clients retry, and
/// at four times its capacity a node admits enough work within [`BUSY_MAX`] to keep it busy for
/// most of a second.
const RECENT_OVERLOAD_WINDOW: Duration = Duration::from_secs(2);

/// A thread that was idle for less than 1/N of the time counts as never idle, because polling for
/// I/O also takes a little time.
const IDLE_FRACTION_DIVISOR: u32 = 20;

/// Number of concurrent requests that a node always admits. It covers a few dozen synchronous
/// callers, which slow down on their own and need no rejection.
pub const IN_FLIGHT_LIMIT_MIN: usize = 32;

/// Number of concurrent requests per thread while the process is close to its memory limit.
const IN_FLIGHT_WITHOUT_MEMORY: usize = 4;

/// A limit above this value is removed entirely.
const IN_FLIGHT_LIMIT_MAX: usize = 4096;

/// Tracks the in-flight client requests and their limit.
pub(crate) struct LoadShedder(PerThread<Arc<Mutex<ShedderState>>>);

#[repr(align(128))]
struct ShedderState {
    in_flight: usize,
    /// Maximum number of in-flight requests; `usize::MAX` while the node keeps up.
    limit: usize,
    /// Requests completed since the last sample.
    completed: usize,
    /// The recent peak of completions per 100 ms. It decays over time.
    peak_throughput: usize,
    sampled_at: Instant,
    /// The time since which the thread has not been idle; `None` if it was idle in the last sample.
    busy_since: Option<Instant>,
    /// The time until which a single busy sample starts shedding.
    recently_overloaded_until: Instant,
    /// The thread's total busy time at the last sample.
    busy_time: Duration,
}

/// The permit of an admitted request. Dropping it completes the request.
pub(crate) struct AdmissionPermit {
    state: Arc<Mutex<ShedderState>>,
    /// `None` for a forwarded request, which was already queued on the forwarding node.
    _share: Option<UserPermit>,
}

impl LoadShedder {
    pub(crate) fn new(clock: &dyn Clock) -> Self {
        let sampled_at = clock.now();
        LoadShedder(PerThread::new(|thread| {
            Arc::new(Mutex::new(ShedderState {
                in_flight: 0,
                limit: usize::MAX,
                completed: 0,
                sampled_at,
                busy_since: None,
                peak_throughput: 0,
                recently_overloaded_until: sampled_at,
                busy_time: if thread == 0 { clock.busy_time() } else { Duration::ZERO },
            }))
        }))
    }

    /// Returns true if the calling thread was idle recently.
    pub(crate) fn keeps_up(&self) -> bool {
        self.0.local().lock().busy_since.is_none()
    }

    /// Returns true unless a thread that still receives requests has not been idle recently.
    pub(crate) fn all_keep_up(&self, now: Instant) -> bool {
        self.0.iter().map(|state| state.lock()).all(|state| {
            state.busy_since.is_none() || now > state.sampled_at + RECENT_OVERLOAD_WINDOW
        })
    }

    /// Admits or rejects a client request that has passed fair queueing. `waiting_reads` requests
    /// wait for the disk; they need no thread and do not count against the limit.
    pub(crate) fn admit(
        &self,
        share: Option<UserPermit>,
        waiting_reads: usize,
        clock: &dyn Clock,
    ) -> Result<AdmissionPermit, Failure> {
        let now = clock.now();
        let mut state = self.0.local().lock();
        if now >= state.sampled_at + SAMPLE_INTERVAL {
            state.sample(now, clock.busy_time());
        }
        if state.in_flight.saturating_sub(waiting_reads) >= state.limit {
            return Err(overloaded("the node is overloaded; try again in a moment"));
        }
        if state.in_flight >= IN_FLIGHT_WITHOUT_MEMORY && memory_limit::is_exhausted() {
            return Err(overloaded("the node is close to its memory limit; try again in a moment"));
        }
        state.in_flight += 1;
        drop(state);
        Ok(AdmissionPermit { state: self.0.local().clone(), _share: share })
    }
}

impl ShedderState {
    /// Checks whether the thread was idle since the last sample, and updates the limit.
    fn sample(&mut self, now: Instant, busy_time: Duration) {
        let time = now - self.sampled_at;
        let idle = time.saturating_sub(busy_time.saturating_sub(self.busy_time));
        let was_limited = self.limit < usize::MAX;
        self.busy_since = match idle * IDLE_FRACTION_DIVISOR >= time {
            true => None,
            false => self.busy_since.or(Some(self.sampled_at)),
        };
        let was_recently_overloaded = now < self.recently_overloaded_until;
        let is_busy = |since| was_limited || was_recently_overloaded || now - since >= BUSY_MAX;
        let completed = self.completed as u128 * SAMPLE_INTERVAL.as_nanos() / time.as_nanos();
        // Use the peak: an interval in which other processes had the core understates the node's
        // capacity.
        self.peak_throughput = usize::try_from(completed)
            .unwrap_or(usize::MAX)
            .max(self.peak_throughput - self.peak_throughput / 8);
        self.limit = if !self.busy_since.is_some_and(is_busy) {
            // Raise the limit gradually, because rejected clients all retry at once.
            if self.limit < IN_FLIGHT_LIMIT_MAX { self.limit + self.limit / 4 } else { usize::MAX }
        } else {
            self.peak_throughput.max(IN_FLIGHT_LIMIT_MIN)
        };
        match (was_limited, self.limit < usize::MAX) {
            (false, true) => {
                tracing::warn!(limit = self.limit, "overloaded: shedding client requests")
            }
            (true, false) => tracing::info!("no longer overloaded: stopped shedding requests"),
            (true, true) | (false, false) => {}
        }
        if self.limit < usize::MAX {
            self.recently_overloaded_until = now + RECENT_OVERLOAD_WINDOW;
        }
        (self.completed, self.sampled_at, self.busy_time) = (0, now, busy_time);
    }
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.in_flight -= 1;
        state.completed += 1;
    }
}

/// Returns the overload error. It must be cheap to build, as there may be many.
fn overloaded(detail: &str) -> Failure {
    let retry_after_ms = SAMPLE_INTERVAL.as_millis() as u32;
    Failure { retry_after_ms, ..Failure::refused(ErrorCode::Overloaded, detail) }
}
