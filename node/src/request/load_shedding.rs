//! Load shedding and admission control: how many requests of clients a node takes on at a time.
//!
//! If clients ask for more than a node can do and it begins all of that, everything waits for a thread
//! longer than its time allows, and the node is busy with what nobody waits for any more. So a node that cannot keep up takes
//! on no more than it finishes in a good tenth of a second, and refuses the rest at once: `overloaded`, not applied, try again.
//! Whoever is let in then waits about so long at each busy node on the way, however many ask.
//!
//! Whether a node keeps up is not judged by how long requests take: a slow disk, a silent peer or the way around the earth
//! would look the same, and none of them gets better by refusing. It is judged by whether the thread **comes to rest**. A
//! thread that rests has emptied every queue before it; one that never does has a queue that only grows. (CoDel asks the
//! same of a router: was the queue empty at any moment of the last tenth of a second? Nichols and Jacobson, "Controlling
//! queue delay", 2012.) A thread that merely has to share its core, because the engine writes its tables, may not rest for some
//! tenths of a second either, and catches up by itself; so only a longer time without any rest counts. Several threads take work from
//! each other, and are judged by their average. (Where the one task that reads the socket is the limit, the others rest and nothing is
//! refused: QUIC holds the senders back.)
//!
//! Only clients' requests are refused. What other nodes ask for belongs to requests that somebody has taken on already.

use std::{sync::Arc, time::Duration};

use atoll_wire::{ErrorCode, Failure};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::fair_share::Share;
use crate::clock::Clock;

/// How often a node looks whether it keeps up, and for how much work it takes on when it does not.
///
/// 100 ms: a tenth of a request's usual time, so what is taken on is answered in time, with room for a slower node among the
/// owners. Less would take a burst for an overload.
const LOOK: Duration = Duration::from_millis(100);

/// So long a thread must not have rested before anybody is refused.
///
/// Measured with three nodes on two cores at half of their maximum, on a slow disk: after 100 ms already, 1.2 % were refused in vain;
/// after 500 ms, what a move added had piled up so high that up to a quarter failed.
const BUSY_MAX: Duration = Duration::from_millis(200);

/// For so long after refusing, the first busy look is enough to refuse again: those who were refused try again, and what a
/// node at four times its maximum takes on within [`BUSY_MAX`] keeps it busy for most of a second.
const WARY: Duration = Duration::from_secs(2);

/// A thread that has rested for less than this part of the time has not: asking the system for what has arrived takes a
/// moment, too.
const REST_SHARE_MIN: u32 = 20;

/// Requests that a node takes on however busy it is. As many as a few dozen callers that wait for their answers have under
/// way: those slow down by themselves and need no refusal.
pub const IN_WORK_ALWAYS: usize = 32;

/// A bound above this is none any more.
const IN_WORK_BOUND_MAX: usize = 4096;

/// What is taken on, and how much may be.
pub(crate) struct LoadShedder(Mutex<State>);

struct State {
    in_work: usize,
    /// Most that may be in work; without a bound while the node keeps up.
    most: usize,
    /// Since the last look.
    ended: usize,
    /// How many have ended in the best tenth of a second lately. Older ones count for less.
    pace: usize,
    looked: Instant,
    /// Since when the thread has not rested; none: it did, until the last look.
    busy_since: Option<Instant>,
    /// Until when the first busy look is enough.
    wary_until: Instant,
    /// How long the thread had worked by then, all in all.
    worked: Duration,
}

/// A request that was taken on. Dropping it ends it.
pub(crate) struct Taken {
    by: Arc<LoadShedder>,
    /// None for what another node has handed over: the user waited there.
    _share: Option<Share>,
}

impl LoadShedder {
    pub(crate) fn new(clock: &dyn Clock) -> Self {
        let (looked, worked) = (clock.now(), clock.worked());
        LoadShedder(Mutex::new(State {
            in_work: 0,
            most: usize::MAX,
            ended: 0,
            looked,
            busy_since: None,
            pace: 0,
            wary_until: looked,
            worked,
        }))
    }

    /// Whether the thread came to rest lately.
    pub(crate) fn keeps_up(&self) -> bool {
        self.0.lock().busy_since.is_none()
    }

    /// Takes a client's request on, whose turn it is, or refuses it.
    pub(crate) fn take_on(
        self: &Arc<Self>,
        share: Option<Share>,
        clock: &dyn Clock,
    ) -> Result<Taken, Failure> {
        let now = clock.now();
        let mut state = self.0.lock();
        if now >= state.looked + LOOK {
            state.look(now, clock.worked());
        }
        if state.in_work >= state.most {
            return Err(overloaded());
        }
        state.in_work += 1;
        drop(state);
        Ok(Taken { by: self.clone(), _share: share })
    }
}

impl State {
    /// Looks whether the thread has rested since the last time.
    fn look(&mut self, now: Instant, worked: Duration) {
        let time = now - self.looked;
        let rested = time.saturating_sub(worked.saturating_sub(self.worked));
        let was_bound = self.most < usize::MAX;
        self.busy_since = match rested * REST_SHARE_MIN >= time {
            true => None,
            false => self.busy_since.or(Some(self.looked)),
        };
        let is_wary = now < self.wary_until;
        let is_busy = |since| was_bound || is_wary || now - since >= BUSY_MAX;
        let ended = self.ended as u128 * LOOK.as_nanos() / time.as_nanos();
        // a tenth of a second in which others had the core says nothing of what the node can do
        self.pace = usize::try_from(ended).unwrap_or(usize::MAX).max(self.pace - self.pace / 8);
        self.most = if !self.busy_since.is_some_and(is_busy) {
            // step by step: those who were refused come back all at once
            if self.most < IN_WORK_BOUND_MAX { self.most + self.most / 4 } else { usize::MAX }
        } else {
            self.pace.max(IN_WORK_ALWAYS)
        };
        match (was_bound, self.most < usize::MAX) {
            (false, true) => tracing::warn!(
                at_a_time = self.most,
                "asked for more than can be done: refusing some"
            ),
            (true, false) => tracing::info!("keeps up again: refusing nothing"),
            (true, true) | (false, false) => {}
        }
        if self.most < usize::MAX {
            self.wary_until = now + WARY;
        }
        (self.ended, self.looked, self.worked) = (0, now, worked);
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        let mut state = self.by.0.lock();
        state.in_work -= 1;
        state.ended += 1;
    }
}

/// Cheap, because there may be many.
fn overloaded() -> Failure {
    let detail = "the node is asked for more than it can do; try again in a moment";
    let retry_after_ms = LOOK.as_millis() as u32;
    Failure { retry_after_ms, ..Failure::refused(ErrorCode::Overloaded, detail) }
}
