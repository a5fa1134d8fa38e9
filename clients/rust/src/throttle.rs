//! Client-side load shedding.
//!
//! An overloaded node refuses the excess ([`ErrorCode::Overloaded`](atoll_wire::ErrorCode)).
//! Refusing is cheap but not free: a node that receives ten times its capacity would spend its time
//! on refusals, while the other requests grow old in its socket. After a refusal, a client
//! therefore limits its requests in flight to that node, and fails the others without sending them.
//! Each refusal lowers the limit by one, and [`ACCEPTED_PER_REFUSED`] other replies raise it by
//! one.

use std::{collections::BTreeMap, time::Duration};

use atoll_ring::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The ratio of accepted to refused requests at which a limit is stable.
const ACCEPTED_PER_REFUSED: f64 = 16.0;

/// The lowest limit.
const REQUESTS_MIN: f64 = 8.0;

/// The number of requests in flight from which a timeout counts as a refusal. The refusals of such
/// a backlog arrive too late to be seen.
const BACKLOG_MIN: u32 = 512;

/// The time after the last refusal at which a limit ends.
const LIMIT_TIME: Duration = Duration::from_secs(2);

/// The limits of the nodes that have refused requests.
#[derive(Default)]
pub(crate) struct Throttle(Mutex<BTreeMap<NodeId, Limit>>);

struct Limit {
    requests: f64,
    until: Instant,
}

impl Throttle {
    /// Returns true if a request may be sent to a node, given the number in flight to it.
    pub(crate) fn may_send(&self, node: NodeId, in_flight: impl FnOnce() -> u32) -> bool {
        let mut limits = self.0.lock();
        limits.retain(|_, limit| Instant::now() < limit.until);
        limits.get(&node).is_none_or(|limit| f64::from(in_flight()) < limit.requests)
    }

    /// Records that a node has refused a request as overloaded while `in_flight` remain.
    pub(crate) fn record_refusal(&self, node: NodeId, in_flight: u32) {
        let mut limits = self.0.lock();
        let lowered = limits.get(&node).map_or(f64::MAX, |limit| limit.requests - 1.0);
        let requests = lowered.min(in_flight.into()).max(REQUESTS_MIN);
        limits.insert(node, Limit { requests, until: Instant::now() + LIMIT_TIME });
    }

    /// Records that a request has had no reply. A node that is merely slow is not throttled.
    pub(crate) fn record_timeout(&self, node: NodeId, in_flight: u32) {
        if in_flight >= BACKLOG_MIN {
            self.record_refusal(node, in_flight);
        }
    }

    /// Records any other reply.
    pub(crate) fn record_acceptance(&self, node: NodeId) {
        if let Some(limit) = self.0.lock().get_mut(&node) {
            limit.requests += 1.0 / ACCEPTED_PER_REFUSED;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    fn limit(throttle: &Throttle, node: NodeId) -> Option<u32> {
        (0..10_000).find(|in_flight| !throttle.may_send(node, || *in_flight))
    }

    #[tokio::test(start_paused = true)]
    async fn refusals_limit_one_node_until_they_have_ceased() {
        let throttle = Throttle::default();
        assert_eq!(limit(&throttle, NODE), None);
        throttle.record_refusal(NODE, 100);
        throttle.record_refusal(NODE, 100);
        assert_eq!((limit(&throttle, NODE), limit(&throttle, NodeId(2))), (Some(99), None));
        (0..160).for_each(|_| throttle.record_acceptance(NODE));
        assert_eq!(limit(&throttle, NODE), Some(109));
        throttle.record_refusal(NODE, 0);
        assert_eq!(limit(&throttle, NODE), Some(8));
        tokio::time::advance(LIMIT_TIME).await;
        throttle.record_timeout(NODE, 100);
        assert_eq!(limit(&throttle, NODE), None);
        throttle.record_timeout(NODE, 2000);
        assert_eq!(limit(&throttle, NODE), Some(2000));
    }
}
