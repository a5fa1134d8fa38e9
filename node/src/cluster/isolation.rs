//! Releases requests while clients reach this node but its peers do not.
//!
//! A client notices a node that has crashed, but an isolated node still answers its probes, and the
//! failure detector needs longer than a request's timeout. While requests are waiting, the node
//! therefore probes a few peers. If none responds, it fails those requests with
//! [`ErrorCode::Isolated`], and their clients complete them on another node.
//!
//! Only a request whose sender [allows it](atoll_wire::Envelope::may_release) is released, so a
//! wrong verdict costs a retry. The caller sees the release only if that retry fails too, as it
//! can in a cluster that is so overloaded that it answers no probe in time.

use std::{future::pending, pin::Pin, sync::Arc, time::Duration};

use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, Failure, ViewQuery, WriteEffect};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::{
    Cluster,
    call::{Policy, has_replied},
};
use crate::{
    mutation::{self, Mutation},
    request::RequestContext,
};

/// The time for which a request waits before it causes a check, and the minimum pause between two
/// checks.
const CHECK_AFTER: Duration = Duration::from_millis(50);

/// The additional pause between checks while only long requests, such as watches, are waiting.
const RECHECK_AFTER: Duration = Duration::from_millis(250);

/// The time, in addition to two round trips, within which a peer must answer a probe. A release
/// thus leaves three quarters of the default timeout to the next coordinator.
const PROBE_TIMEOUT: Duration = Duration::from_millis(150);

/// The number of peers that one check probes, so that its cost does not grow with the cluster.
const PROBED_PEERS: usize = 3;

/// Connects the waiting requests to the task that checks for isolation.
#[derive(Default)]
pub(super) struct IsolationMonitor {
    check_requested: Notify,
    /// Signals each check that no peer has answered. Every waiting request holds a reference. A
    /// watch channel would wake the requests in random order, making simulated runs irreproducible.
    isolated: Arc<Notify>,
}

impl Cluster {
    /// Awaits `work`, or abandons it and fails with `effect` if this node is found to be isolated.
    /// The caller pins `work`, which would otherwise be stored twice.
    pub(crate) async fn unless_isolated<T>(
        &self,
        ctx: RequestContext,
        effect: WriteEffect,
        work: Pin<&mut impl Future<Output = Result<T, Failure>>>,
    ) -> Result<T, Failure> {
        tokio::select! { biased;
            outcome = work => outcome,
            failure = self.until_isolated(ctx.may_release) => Err(Failure { effect, ..failure }),
        }
    }

    /// Like [`Cluster::unless_isolated`], for work that changes nothing.
    pub(crate) fn read_unless_isolated<T>(
        &self,
        ctx: RequestContext,
        read: Pin<&mut impl Future<Output = Result<T, Failure>>>,
    ) -> impl Future<Output = Result<T, Failure>> {
        self.unless_isolated(ctx, WriteEffect::NotApplied, read)
    }

    /// Waits until this node is found to be isolated, and returns the failure that releases a
    /// request. Never returns unless `may_release` is true.
    pub(crate) async fn until_isolated(&self, may_release: bool) -> Failure {
        if !may_release || mutation::is_on(Mutation::HoldWhileIsolated) {
            return pending().await;
        }
        sleep(CHECK_AFTER).await;
        let isolated = self.isolation_monitor.isolated.clone();
        let verdict = isolated.notified();
        self.isolation_monitor.check_requested.notify_one();
        verdict.await;
        self.isolation_failure()
    }

    /// Returns the failure that releases a request if the links to all peers have broken. A request
    /// then fails at once, before a check could release it.
    pub(crate) fn check_links(&self, may_release: bool) -> Option<Failure> {
        let peers = self.others();
        let is_down = |peer: &NodeId| self.failure_detector.is_down(*peer);
        let is_isolated = !peers.is_empty() && peers.iter().all(is_down);
        (may_release && is_isolated).then(|| self.isolation_failure())
    }

    /// Checks for isolation before a request that would succeed on this node alone, and fails if
    /// the request is to be released.
    pub(crate) async fn check_peers(self: &Arc<Self>, may_release: bool) -> Result<(), Failure> {
        if may_release && self.is_isolated().await { Err(self.isolation_failure()) } else { Ok(()) }
    }

    /// Returns the failure that releases a request.
    pub(crate) fn isolation_failure(&self) -> Failure {
        let detail = format!("no other node responds to {}; use another node", self.id);
        Failure::refused(ErrorCode::Isolated, detail)
    }

    /// Checks for isolation whenever requests are waiting. Never returns.
    pub(crate) async fn monitor_isolation(self: Arc<Self>) {
        let IsolationMonitor { check_requested, isolated } = &self.isolation_monitor;
        loop {
            match Arc::strong_count(isolated) {
                1 => check_requested.notified().await,
                _ => drop(timeout(RECHECK_AFTER, check_requested.notified()).await),
            }
            if self.is_isolated().await {
                isolated.notify_waiters();
            }
            sleep(CHECK_AFTER).await;
        }
    }

    /// Returns true if this node has peers and the most promising of them do not respond.
    async fn is_isolated(self: &Arc<Self>) -> bool {
        let (detector, mut peers) = (&self.failure_detector, self.others());
        peers.sort_by_key(|peer| detector.rank(*peer));
        peers.truncate(PROBED_PEERS);
        let probe = |peer: NodeId| {
            // The transport's estimate is the first to rise when a link becomes slow.
            let round_trip = self.link_round_trip(peer).max(detector.round_trip(peer));
            self.responds_within(peer, PROBE_TIMEOUT + 2 * round_trip)
        };
        let mut probes: FuturesUnordered<_> = peers.iter().copied().map(probe).collect();
        while let Some(has_responded) = probes.next().await {
            if has_responded {
                return false;
            }
        }
        // The next check probes other peers, in case only these have failed.
        peers.iter().for_each(|peer| detector.mark_unresponsive(*peer));
        !peers.is_empty()
    }

    /// Returns true if a node responds to a control request within the given time.
    pub(crate) async fn responds_within(self: &Arc<Self>, node: NodeId, within: Duration) -> bool {
        let probe = ViewQuery { known_epoch: self.view().epoch().0 };
        has_replied(&self.call(node, probe, Policy::PROBE.within(within)).await)
    }
}
