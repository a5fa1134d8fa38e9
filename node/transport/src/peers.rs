//! Persistent connections to the nodes of a cluster, used by both nodes and clients.
//!
//! One task per node dials, publishes the link, waits for it to close, and redials with exponential
//! backoff. A call uses the current link or fails immediately with the reason. Callers wait for a
//! dial only through [`Peers::first_up`].
//!
//! A link closes when one of its certificates expires. During the last [`REPLACE_BEFORE_EXPIRY`],
//! the task dials a second link, which replaces the first if it expires later because either side
//! was renewed. [`Peers::replace_links`] replaces all links at once. The old link closes after its
//! pending requests complete.
//!
//! A link to a peer with a revoked certificate is closed and stays down until the peer presents a
//! valid one ([`Peers::enforce_revocations`]).

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, OnceLock, Weak},
    time::{Duration, SystemTime},
};

use atoll_ring::{Address, Epoch, NodeId};
use atoll_wire::{AccessControl, Channel, Envelope, Reply, Request, Role};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    task::JoinHandle,
};

use crate::{BoxFuture, CallError, DialError, ExpectedPeer, Link, Quic, Transport};

/// The links to all other members.
pub struct Peers {
    quic: Quic,
    role: Role,
    me: Option<NodeId>,
    slots: Mutex<BTreeMap<NodeId, PeerSlot>>,
    changed: Notify,
    /// Signals that the existing links must be replaced.
    outdated: watch::Sender<()>,
    /// The source of revocations. Set only on nodes.
    access: OnceLock<watch::Receiver<Arc<AccessControl>>>,
    weak_self: Weak<Peers>,
}

struct PeerSlot {
    address: Address,
    /// True if the peer is not in the member list; see [`Transport::add_provisional_peer`].
    is_provisional: bool,
    link: Result<Arc<Link>, LinkDown>,
    /// Interrupts the backoff before the next dial.
    dial_now: Arc<Notify>,
    task: JoinHandle<()>,
}

/// The reason why there is no link.
#[derive(Clone)]
enum LinkDown {
    /// The first dial is in progress.
    Connecting,
    /// The last dial failed or the last link closed for this reason.
    Failed(String),
}

impl LinkDown {
    fn reason(self) -> String {
        match self {
            LinkDown::Connecting => NOT_CONNECTED_YET.into(),
            LinkDown::Failed(reason) => reason,
        }
    }
}

/// The reason reported for a peer whose first dial is still in progress.
pub const NOT_CONNECTED_YET: &str = "not connected yet";

/// The reason reported for a peer with a revoked certificate.
const REVOKED: &str = "its certificate was revoked";

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Maximum number of connections to nodes outside the local view. One is enough to fetch a newer
/// view.
const PROVISIONAL_PEERS_MAX: usize = 4;

/// The period before a link's expiry during which it may be replaced.
pub const REPLACE_BEFORE_EXPIRY: Duration = Duration::from_secs(60);

impl Peers {
    /// Creates an empty set of peers; see [`Peers::set`].
    pub fn new(quic: Quic, role: Role, me: Option<NodeId>) -> Arc<Self> {
        let slots = Mutex::new(BTreeMap::new());
        Arc::new_cyclic(|weak_self| Peers {
            quic,
            role,
            me,
            slots,
            changed: Notify::new(),
            outdated: watch::Sender::new(()),
            access: OnceLock::new(),
            weak_self: weak_self.clone(),
        })
    }

    /// Closes and refuses links to peers with revoked certificates. Existing links are first
    /// checked when they reconnect.
    pub fn enforce_revocations(&self, access: watch::Receiver<Arc<AccessControl>>) {
        let _ = self.access.set(access);
    }

    /// Replaces every link without interrupting its requests. After [`Quic::renew`], no link then
    /// depends on the previous certificate, which can be revoked.
    pub fn replace_links(&self) {
        self.outdated.send_replace(());
    }

    /// Maintains connections to exactly these peers.
    pub fn set(self: &Arc<Self>, peers: &[(NodeId, Address)]) {
        self.quic.set_members(peers);
        let mut slots = self.slots.lock();
        slots.retain(|node, slot| {
            let keep = peers.contains(&(*node, slot.address.clone()));
            if !keep {
                slot.task.abort();
            }
            slot.is_provisional = false;
            keep
        });
        self.changed.notify_waiters(); // A caller may be waiting for a node that was removed.
        for (node, address) in peers.iter().cloned().filter(|(node, _)| Some(*node) != self.me) {
            slots.entry(node).or_insert_with(|| self.slot(node, address, false));
        }
    }

    fn slot(self: &Arc<Self>, node: NodeId, address: Address, is_provisional: bool) -> PeerSlot {
        let dial_now = Arc::new(Notify::new());
        let task = maintain_link(Arc::downgrade(self), node, address.clone(), dial_now.clone());
        let link = Err(LinkDown::Connecting);
        PeerSlot { address, is_provisional, link, dial_now, task: tokio::spawn(task) }
    }

    /// Closes all connections.
    pub fn close(&self) {
        for (_, slot) in std::mem::take(&mut *self.slots.lock()) {
            slot.task.abort();
            if let Ok(link) = slot.link {
                link.close(); // Callers may still hold references to it.
            }
        }
        self.changed.notify_waiters();
    }

    /// Returns the link to a node.
    ///
    /// # Errors
    /// [`CallError::Down`] with the reason if there is none.
    pub fn link(&self, node: NodeId) -> Result<Arc<Link>, CallError> {
        match self.slots.lock().get(&node) {
            Some(slot) => slot.link.clone().map_err(|e| CallError::Down(e.reason())),
            None => Err(CallError::Down("not a member".into())),
        }
    }

    /// Returns the connected nodes among `nodes`, in the same order.
    pub fn up(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let slots = self.slots.lock();
        let is_up = |node: &&NodeId| slots.get(node).is_some_and(|slot| slot.link.is_ok());
        nodes.iter().filter(is_up).copied().collect()
    }

    /// Waits until one of `nodes` is connected and returns the connected ones. Returns an empty
    /// list once each has failed at least once. The caller must apply its own timeout: a first dial
    /// ends within [`crate::tls::DIAL_TIMEOUT`], but is retried while the node is busy.
    pub async fn first_up(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable(); // Register before checking, so that no change is missed.
            let up = self.up(nodes);
            if !up.is_empty() || !self.any_connecting(nodes) {
                return up;
            }
            changed.await;
        }
    }

    fn any_connecting(&self, nodes: &[NodeId]) -> bool {
        let slots = self.slots.lock();
        nodes.iter().any(|node| {
            matches!(slots.get(node), Some(PeerSlot { link: Err(LinkDown::Connecting), .. }))
        })
    }

    /// Stores a node's link state and wakes the waiters. An aborted task may still get here on
    /// another thread, so `dial_now` identifies whether the slot belongs to the caller.
    fn publish(&self, node: NodeId, dial_now: &Arc<Notify>, link: Result<Arc<Link>, LinkDown>) {
        if let Some(slot) = self.slots.lock().get_mut(&node)
            && Arc::ptr_eq(&slot.dial_now, dial_now)
        {
            slot.link = link;
        }
        self.changed.notify_waiters();
    }
}

impl Drop for Peers {
    /// Closes the links, which the connection tasks would otherwise keep open.
    fn drop(&mut self) {
        self.close();
    }
}

impl Transport for Peers {
    fn call(
        &self,
        to: NodeId,
        channel: Channel,
        envelope: Envelope,
        request: Request,
    ) -> BoxFuture<Result<(Epoch, Reply), CallError>> {
        let link = self.link(to);
        Box::pin(async move { link?.call(channel, &envelope, &request).await })
    }

    fn on_peer_activity(&self, node: NodeId) {
        if let Some(slot) = self.slots.lock().get(&node)
            && slot.link.is_err()
        {
            slot.dial_now.notify_one();
        }
    }

    fn add_provisional_peer(&self, node: NodeId, address: SocketAddr) {
        let Some(peers) = self.weak_self.upgrade() else { return };
        let mut slots = self.slots.lock();
        let provisional = slots.values().filter(|slot| slot.is_provisional).count();
        if provisional < PROVISIONAL_PEERS_MAX && Some(node) != self.me {
            slots.entry(node).or_insert_with(|| peers.slot(node, address.into(), true));
        }
    }

    fn set_members(&self, members: &[(NodeId, Address)]) {
        if let Some(peers) = self.weak_self.upgrade() {
            peers.set(members);
        }
    }
}

/// Maintains the link to a peer until the task is aborted or `Peers` is dropped.
async fn maintain_link(peers: Weak<Peers>, node: NodeId, address: Address, dial_now: Arc<Notify>) {
    let (mut backoff, mut has_failed) = (BACKOFF_MIN, false);
    loop {
        let Some(strong) = peers.upgrade() else { return };
        let (quic, role, me) = (strong.quic.clone(), strong.role, strong.me);
        let mut outdated = strong.outdated.subscribe();
        drop(strong);
        let dial = || quic.dial(&address, ExpectedPeer::Node(node), role, me);
        let reason = match dial_with_redial(dial, &dial_now).await {
            // The peer is busy with many handshakes. Retry without failing callers that wait for
            // the first link.
            Err(DialError::Busy) if !has_failed => {
                tokio::time::sleep(backoff).await;
                backoff = (backoff * 2).min(BACKOFF_MAX);
                continue;
            }
            Ok(link) => {
                backoff = BACKOFF_MIN;
                let mut link = Arc::new(link);
                tracing::debug!(%node, %address, "connected");
                loop {
                    let Some(strong) = peers.upgrade() else { return };
                    let access = strong.access.get().cloned();
                    if access.as_ref().is_some_and(|access| link.is_revoked(&access.borrow())) {
                        link.close();
                        break REVOKED.to_owned();
                    }
                    strong.publish(node, &dial_now, Ok(link.clone()));
                    drop(strong);
                    tokio::select! { biased;
                        close_reason = link.closed() => break close_reason.to_string(),
                        // The next iteration reports the revocation.
                        () = wait_for_revocation(&link, access) => {}
                        replacement = dial_replacement(&link, &dial) => link = replacement,
                        renewed = dial_when_outdated(&mut outdated, &dial) => link = renewed,
                    }
                }
            }
            Err(error) => error.to_string(),
        };
        tracing::debug!(%node, %address, %reason, "not connected");
        let Some(strong) = peers.upgrade() else { return };
        strong.publish(node, &dial_now, Err(LinkDown::Failed(reason)));
        drop(strong);
        has_failed = true;
        // Always wait the minimum backoff, because a peer that rejects this node may keep
        // triggering redials.
        tokio::time::sleep(BACKOFF_MIN).await;
        tokio::select! { biased;
            () = dial_now.notified() => {}
            () = tokio::time::sleep(backoff - BACKOFF_MIN) => {}
        }
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Waits until the peer's certificate is revoked.
async fn wait_for_revocation(link: &Link, access: Option<watch::Receiver<Arc<AccessControl>>>) {
    let is_revoked = |access: &Arc<AccessControl>| link.is_revoked(access);
    let was_revoked = match access {
        Some(mut access) => access.wait_for(is_revoked).await.is_ok(),
        None => false,
    };
    if !was_revoked {
        std::future::pending().await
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

/// Dials, and starts a second dial in parallel if the peer becomes active meanwhile. An unanswered
/// dial retransmits at growing intervals and might take another second to connect.
async fn dial_with_redial<D: Future<Output = Result<Link, DialError>>>(
    dial: impl Fn() -> D,
    dial_now: &Notify,
) -> Result<Link, DialError> {
    let first = dial();
    tokio::pin!(first);
    tokio::select! { biased;
        result = &mut first => return result,
        () = dial_now.notified() => {}
    }
    tokio::select! { biased;
        Ok(link) = &mut first => Ok(link),
        result = dial() => result,
    }
}
