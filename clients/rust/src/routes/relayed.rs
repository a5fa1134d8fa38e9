//! Links to nodes that the client cannot dial, relayed by a node that it can
//! ([`atoll_transport::relay`]). They are opened for requests that name their node, such as status
//! queries, ring changes and backups.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_ring::NodeId;
use atoll_transport::{CallError, DialError, Link, Relay, drain::DRAINING, tls::DIAL_TIMEOUT};
use tokio::{
    sync::OnceCell,
    task::JoinSet,
    time::{Instant, timeout, timeout_at},
};

use super::Routes;
use crate::network::NodeLink;

/// For this long after a direct link was used or a relayed dial failed, a disconnected node is
/// assumed to be down, and requests do not wait for a relayed link to it.
const ASSUME_DOWN_FOR: Duration = Duration::from_secs(30);

/// A relay, which the first dial opens.
type SharedRelay = (Arc<Link>, Arc<OnceCell<Arc<Relay>>>);

/// The relayed links of a client.
#[derive(Default)]
pub(super) struct RelayedLinks {
    /// The relay for new dials, and the link that carries it.
    relay: Option<SharedRelay>,
    nodes: BTreeMap<NodeId, RelayedNode>,
    dials: JoinSet<()>,
}

#[derive(Default)]
struct RelayedNode {
    link: Option<Arc<Link>>,
    is_dialing: bool,
    /// The time and the reason of the last dial, if it failed.
    failure: Option<(Instant, DialError)>,
}

impl RelayedNode {
    fn recent_failure(&self) -> Option<&DialError> {
        let (at, error) = self.failure.as_ref()?;
        (at.elapsed() < ASSUME_DOWN_FOR).then_some(error)
    }
}

impl RelayedLinks {
    /// Drops the links that `keep` rejects, and the relay once it is unused.
    pub(super) fn retain(&mut self, keep: impl Fn(NodeId, &Link) -> bool) {
        self.nodes.retain(|id, node| {
            node.link.take_if(|link| !keep(*id, link));
            node.link.is_some() || node.is_dialing || node.recent_failure().is_some()
        });
        if self.nodes.values().all(|node| node.link.is_none() && !node.is_dialing) {
            self.relay = None;
        }
        while self.dials.try_join_next().is_some() {}
    }

    /// Closes all links. Returns true if there were any.
    pub(super) fn close(&mut self) -> bool {
        let links = std::mem::take(self).nodes.into_values().filter_map(|node| node.link);
        links.map(|link| link.close()).count() > 0
    }
}

impl Routes {
    /// Like [`Routes::link`], but also returns a relayed link.
    pub(crate) fn any_link(&self, node: NodeId) -> Result<NodeLink, CallError> {
        self.link(node).or_else(|direct_error| {
            let state = self.state.lock();
            let Some(relayed) = state.relayed.nodes.get(&node) else { return Err(direct_error) };
            match (&relayed.link, relayed.recent_failure()) {
                (Some(link), _) if self.is_usable(link) => Ok(NodeLink::Quic(link.clone())),
                (_, Some(DialError::Draining)) => Err(CallError::Down(DRAINING.into())),
                _ => Err(direct_error),
            }
        })
    }

    /// Waits until [`Routes::any_link`] succeeds or is unlikely to. The caller must apply its own
    /// timeout.
    pub(crate) async fn reach(self: &Arc<Self>, node: NodeId) {
        let is_connected = || self.any_link(node).is_ok();
        if is_connected() {
            return;
        }
        let last_direct = self.state.lock().last_direct.get(&node).copied();
        if last_direct.is_some_and(|at| at.elapsed() < ASSUME_DOWN_FOR) && !self.uses_virtual_seed()
        {
            self.network.first_up(&[node]).await;
            return;
        }
        let _ = timeout_at(self.head_start_end(&[node]), self.network.first_up(&[node])).await;
        if is_connected() || self.link(node).err() == Some(CallError::Down(DRAINING.into())) {
            return;
        }
        let direct = async {
            if self.network.first_up(&[node]).await.is_empty() {
                std::future::pending().await
            }
        };
        let relayed = async {
            if self.connected().is_empty() {
                let members = self.state.lock().members.clone();
                self.first_up(&members).await;
            }
            if !is_connected() && self.start_relayed_dial(node) {
                self.wait_for_relayed_dial(node).await;
            }
        };
        tokio::select! { biased;
            () = direct => {}
            () = relayed => {}
        }
        let is_draining = self.any_link(node).err() == Some(CallError::Down(DRAINING.into()));
        if !is_connected() && !is_draining {
            self.network.first_up(&[node]).await;
        }
    }

    /// Starts a relayed dial unless one is in progress. Returns true if it is likely to succeed.
    fn start_relayed_dial(self: &Arc<Self>, node: NodeId) -> bool {
        let connected = self.connected();
        let carrier = connected.first().and_then(|carrier| self.link(*carrier).ok());
        let (Some(NodeLink::Quic(carrier)), Some(dialer)) = (carrier, self.network.dialer()) else {
            return false;
        };
        let current = self.state.lock().relayed.relay.clone();
        let relay = current
            .filter(|(current, _)| current.is_open() && !self.is_suspect(current.node()))
            .filter(|(current, _)| connected.contains(&current.node()))
            .unwrap_or_else(|| (carrier, Arc::default()));
        let relayed = &mut self.state.lock().relayed;
        let entry = relayed.nodes.entry(node).or_default();
        // A draining node refuses at once, and may have restarted since.
        let is_likely =
            entry.recent_failure().is_none_or(|error| !matches!(error, DialError::NoResponse));
        if std::mem::replace(&mut entry.is_dialing, true) {
            return is_likely;
        }
        entry.failure.take_if(|_| is_likely);
        relayed.relay = Some(relay.clone());
        let (routes, dialer) = (Arc::downgrade(self), dialer.clone());
        relayed.dials.spawn(async move {
            let (carrier, relay) = relay;
            let open = relay.get_or_try_init(|| Relay::open(&dialer.quic, carrier));
            let result = match timeout(DIAL_TIMEOUT, open).await {
                Ok(Ok(relay)) => relay.dial(node, dialer.role(), dialer.node_identity).await,
                Ok(Err(error)) => Err(DialError::Address(error.to_string())),
                Err(_) => Err(DialError::Busy),
            };
            let Some(routes) = routes.upgrade() else { return };
            let entry = match result {
                Ok(link) => RelayedNode { link: Some(Arc::new(link)), ..RelayedNode::default() },
                Err(error) => {
                    RelayedNode { failure: Some((Instant::now(), error)), ..RelayedNode::default() }
                }
            };
            routes.state.lock().relayed.nodes.insert(node, entry);
            routes.changed.notify_waiters();
        });
        is_likely
    }

    /// Waits for the end of a relayed dial, and repeats it if the relaying node has stopped.
    async fn wait_for_relayed_dial(self: &Arc<Self>, node: NodeId) {
        let mut may_repeat = true;
        loop {
            let changed = self.changed.notified();
            let (is_dialing, has_lost_relay) = match self.state.lock().relayed.nodes.get(&node) {
                Some(entry) => {
                    (entry.is_dialing, matches!(entry.failure, Some((_, DialError::Address(_)))))
                }
                None => (false, false),
            };
            if is_dialing && self.link(node).is_err() {
                changed.await;
            } else if !(has_lost_relay
                && std::mem::take(&mut may_repeat)
                && self.start_relayed_dial(node))
            {
                return;
            }
        }
    }
}
