//! The task that maintains the link to one peer.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, Weak, atomic::AtomicBool},
    time::{Duration, SystemTime},
};

use atoll_ring::NodeId;
use tokio::sync::watch;

use super::{LinkDown, PeerControl, Peers, REPLACE_BEFORE_EXPIRY};
use crate::{DialError, ExpectedPeer, Link, rng::SeededRng};

/// The reason reported for a peer with a revoked certificate.
const REVOKED: &str = "its certificate was revoked";

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The time, in addition to eight round trips, after which a dial to replace a stalled link starts
/// again. An older dial would retransmit too rarely to notice the end of a cut.
const STALLED_DIAL_TIMEOUT: Duration = Duration::from_millis(500);

/// The interval at which a client of a large cluster closes the links that it has not used since
/// the previous check.
const UNUSED_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Maintains the link to a peer whenever it is needed, until the task is aborted or `Peers` is
/// dropped.
pub(super) async fn run(peers: Weak<Peers>, node: NodeId, control: Arc<PeerControl>) {
    let is_client = peers.upgrade().is_some_and(|peers| !peers.quic.listens());
    loop {
        control.needed.notified().await;
        let unused = async {
            while peers.upgrade().is_some_and(|peers| !peers.release_if_unused(node, &control)) {
                tokio::time::sleep(UNUSED_CHECK_INTERVAL).await;
            }
        };
        tokio::select! { biased;
            () = maintain_link(&peers, node, &control) => return,
            () = unused, if is_client => {}
        }
    }
}

/// Dials and redials a peer. Returns when `Peers` is dropped.
async fn maintain_link(peers: &Weak<Peers>, node: NodeId, control: &Arc<PeerControl>) {
    let mut rng = SeededRng::from_seed(RandomState::new().hash_one(node.0));
    let mut jittered = |pause: Duration| pause.mul_f64(rng.between(50, 100) as f64 / 100.0);
    let (mut backoff, mut has_failed, mut is_presumed_up) = (BACKOFF_MIN, false, true);
    let dial = || dial_peer(peers, node, control, true);
    loop {
        let Some(mut outdated) = peers.upgrade().map(|peers| peers.outdated.subscribe()) else {
            return;
        };
        let reason = match dial_with_redial(peers, node, control, is_presumed_up).await {
            // The peer is busy with many handshakes. Retry without failing callers that wait for
            // the first link.
            Err(DialError::Busy) if !has_failed => {
                tokio::time::sleep(jittered(backoff)).await;
                backoff = (backoff * 2).min(BACKOFF_MAX);
                continue;
            }
            Ok(link) => {
                backoff = BACKOFF_MIN;
                let mut link = Arc::new(link);
                tracing::debug!(%node, address = %link.address(), "connected");
                loop {
                    let Some(strong) = peers.upgrade() else { return };
                    let access = strong.access.get().cloned();
                    if access.as_ref().is_some_and(|access| link.is_revoked(&access.borrow())) {
                        link.close();
                        break REVOKED.to_owned();
                    }
                    strong.publish(node, control, Ok(link.clone()));
                    // Elsewhere, one busy node would attract too many handshakes.
                    let replaces_stalled = strong.quic.listens() && !strong.is_large();
                    drop(strong);
                    tokio::select! { biased;
                        close_reason = link.closed() => break close_reason.to_string(),
                        // The next iteration reports the revocation.
                        () = link.revoked(access) => {}
                        replacement = dial_replacement(&link, &dial) => link = replacement,
                        renewed = dial_when_outdated(&mut outdated, &dial) => link = renewed,
                        fresh = dial_when_stalled(&link, &dial), if replaces_stalled => link = fresh,
                    }
                }
            }
            Err(error) => error.to_string(),
        };
        tracing::debug!(%node, address = %control.address(), %reason, "not connected");
        let Some(strong) = peers.upgrade() else { return };
        strong.publish(node, control, Err(LinkDown::Failed(reason)));
        drop(strong);
        has_failed = true;
        // Always wait the minimum backoff, because a peer that rejects this node may keep
        // triggering redials.
        tokio::time::sleep(BACKOFF_MIN).await;
        is_presumed_up = tokio::select! { biased;
            () = control.dial_now.notified() => true,
            () = tokio::time::sleep(jittered(backoff - BACKOFF_MIN)) => false,
        };
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Dials a peer once, within the limits on concurrent dials.
async fn dial_peer(
    peers: &Weak<Peers>,
    node: NodeId,
    control: &PeerControl,
    is_presumed_up: bool,
) -> Result<Link, DialError> {
    // A strong reference must not be held during the dial. Dropping `Peers` aborts this task.
    let Some(strong) = peers.upgrade() else { return std::future::pending().await };
    let (is_large, limits, role, me) =
        (strong.is_large(), strong.limits.clone(), strong.role, strong.me);
    let has_responded = Arc::new(AtomicBool::new(false));
    let quic = match is_large {
        true => strong.quic.reporting_to(has_responded.clone()),
        false => strong.quic.clone(),
    };
    let quic = quic.with_quiet_links(is_large && strong.quic.listens());
    drop(strong);
    let dial = Box::pin(quic.dial(control.address(), ExpectedPeer::Node(node), role, me));
    let link = match is_presumed_up {
        _ if !is_large => dial.await,
        true => limits.handshake(dial, &has_responded).await,
        false => limits.retry(dial, &has_responded).await,
    }?;
    let Some(peers) = peers.upgrade() else { return Ok(link) };
    let members = peers.slots.lock().len();
    Ok(link.with_pool(quic, role, me, peers.access.clone(), members))
}

/// Dials, and starts a second dial in parallel if the peer becomes active meanwhile. An unanswered
/// dial retransmits at growing intervals and might take another second to connect.
async fn dial_with_redial(
    peers: &Weak<Peers>,
    node: NodeId,
    control: &PeerControl,
    is_presumed_up: bool,
) -> Result<Link, DialError> {
    let first = dial_peer(peers, node, control, is_presumed_up);
    tokio::pin!(first);
    // When the nodes of a large cluster start together, all are active while their dials are slow.
    let may_redial = !is_presumed_up || peers.upgrade().is_some_and(|peers| !peers.is_large());
    tokio::select! { biased;
        result = &mut first => return result,
        () = control.dial_now.notified(), if may_redial => {}
    }
    tokio::select! { biased;
        Ok(link) = &mut first => Ok(link),
        result = dial_peer(peers, node, control, true) => result,
    }
}

/// Waits until a link is about to expire, then dials until it gets one that expires later.
async fn dial_replacement<D: Future<Output = Result<Link, DialError>>>(
    link: &Link,
    dial: impl Fn() -> D,
) -> Arc<Link> {
    loop {
        // Limit each sleep, because the clock may be adjusted or the machine suspended.
        let remaining = link.expires().duration_since(SystemTime::now()).unwrap_or_default();
        if remaining > REPLACE_BEFORE_EXPIRY {
            tokio::time::sleep((remaining - REPLACE_BEFORE_EXPIRY).min(REPLACE_BEFORE_EXPIRY / 2))
                .await;
            continue;
        }
        if let Ok(replacement) = dial().await
            && replacement.expires() > link.expires()
        {
            return Arc::new(replacement);
        }
        // Neither side has been renewed yet. Retry at shorter intervals as the expiry approaches.
        tokio::time::sleep((remaining / 2).max(BACKOFF_MAX)).await;
    }
}

/// Waits until a link stalls, then dials until it succeeds or the link has resumed without it.
///
/// A connection that has survived a cut stays slow for several seconds: its probe timeout has
/// grown exponentially (RFC 9002, section 6.2.1), its congestion window has collapsed, and the late
/// acknowledgements inflate its round-trip time. A new connection has none of these problems.
async fn dial_when_stalled<D: Future<Output = Result<Link, DialError>>>(
    link: &Link,
    dial: impl Fn() -> D,
) -> Arc<Link> {
    loop {
        link.stalled().await;
        let (received, mut has_resumed) = (link.datagrams_received(), false);
        let limit = STALLED_DIAL_TIMEOUT + 8 * link.round_trip_time();
        while !has_resumed {
            has_resumed = link.datagrams_received() != received;
            if let Ok(Ok(replacement)) = tokio::time::timeout(limit, dial()).await {
                link.mark_replaced();
                return Arc::new(replacement);
            }
            tokio::time::sleep(BACKOFF_MIN).await;
        }
    }
}

/// Waits for [`Peers::replace_links`], then dials until it succeeds.
async fn dial_when_outdated<D: Future<Output = Result<Link, DialError>>>(
    outdated: &mut watch::Receiver<()>,
    dial: impl Fn() -> D,
) -> Arc<Link> {
    if outdated.changed().await.is_err() {
        return std::future::pending().await;
    }
    loop {
        match dial().await {
            Ok(link) => return Arc::new(link),
            Err(_) => tokio::time::sleep(BACKOFF_MAX).await,
        }
    }
}
