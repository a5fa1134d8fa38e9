//! The client's connections, and the choice among them.
//!
//! There are three ways to a node, in order of preference:
//!
//! 1. A *direct link* to the node's advertised address.
//! 2. A *seed link*, which leads to whichever node answered at a seed. A seed that is not the
//!    address of exactly one member is *virtual*: a load balancer, a mapped port or an alias. While
//!    fewer than two nodes are usable, the client redials the virtual seeds, so that it has a spare
//!    link when a node stops.
//! 3. A *relayed link* through another node, only for a request that must go to one
//!    particular node.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use atoll_ring::{Address, NodeId};
use atoll_transport::{
    CallError, DialError, DownReason, Link, Relay,
    peers::REPLACE_BEFORE_EXPIRY,
    tls::{DIAL_TIMEOUT, IDLE_TIMEOUT},
};
use atoll_wire::{AccessControl, ErrorCode};
use futures_util::{FutureExt as _, future::join_all};
use parking_lot::Mutex;
use rand::seq::IndexedRandom as _;
use tokio::{
    sync::{Notify, OnceCell, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::{
    discovery::probe,
    distance::{Distance, Distances, SAME_SITE},
    network::{Network, NodeLink},
    random::Random,
};

/// The number of usable nodes below which the virtual seeds are redialed.
const USABLE_NODES_MIN: usize = 2;

/// The interval at which unneeded links are closed and missing ones are dialed.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(500);

/// The bounds of the pause between redials of the seeds. It grows only while some node is
/// connected, because a seed may always lead to the same node.
const REDIAL_PAUSE_MIN: Duration = Duration::from_millis(50);
const REDIAL_PAUSE_MAX: Duration = Duration::from_secs(30);

/// The pause after no seed could be used.
const REDIAL_PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(500);

/// The minimum time for which the first direct dial to a node is awaited if there is another way.
const HEAD_START_MIN: Duration = Duration::from_millis(200);

/// The interval at which a request that waits for a seed link also checks the direct links.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// All connections of a client.
pub(crate) struct Routes {
    pub(crate) network: Network,
    seeds: Vec<Address>,
    access: watch::Receiver<Arc<AccessControl>>,
    /// The time for which the first direct dial to a node is awaited if there is another way. Zero
    /// if the client has connected through a virtual seed.
    head_start: Duration,
    state: Mutex<RouteState>,
    distances: Distances,
    /// Notified when a dial of a seed link or a relayed link ends.
    changed: Notify,
    /// Wakes [`Routes::maintain`].
    wake: Notify,
}

#[derive(Default)]
struct RouteState {
    members: Vec<NodeId>,
    virtual_seeds: Vec<Address>,
    seed_links: BTreeMap<NodeId, SeedLink>,
    /// Each virtual seed and the reason why its last redial failed; empty after a success.
    seed_failures: Vec<(String, DownReason)>,
    /// The time at which a request first waited for each node.
    first_needed: BTreeMap<NodeId, Instant>,
    /// The time at which each node's direct link was last used.
    last_direct: BTreeMap<NodeId, Instant>,
    /// Nodes that timed out or are not serving, and the time until which they are tried last.
    suspects: BTreeMap<NodeId, (Suspicion, Instant)>,
    relayed: RelayedLinks,
}

struct SeedLink {
    link: Arc<Link>,
    /// True if it depends on a certificate that the client has since renewed.
    is_outdated: bool,
}

/// The reason for which a node is tried late, from the best reason to the worst. An isolated node
/// may be the only one that is still running, and then serves requests that need no other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Suspicion {
    /// It rejects requests at once.
    Failing,
    /// It has released a request.
    Isolated,
    /// It does not respond.
    Silent,
}

impl Routes {
    /// Creates the routes of a client that has reached one of `members` over `link`.
    pub(crate) fn new(
        network: Network,
        seeds: Vec<Address>,
        access: watch::Receiver<Arc<AccessControl>>,
        members: &[(NodeId, Address)],
        (link, dial_time): (NodeLink, Duration),
    ) -> Arc<Routes> {
        if let Network::Quic(_, peers) = &network {
            peers.enforce_revocations(access.clone());
        }
        let head_start = match link.as_quic().is_some_and(|it| is_virtual(it.address(), members)) {
            true => Duration::ZERO,
            false => HEAD_START_MIN.max(2 * dial_time),
        };
        let (state, distances, changed, wake) = Default::default();
        let routes = Routes { network, seeds, access, head_start, state, distances, changed, wake };
        routes.set_members(members);
        routes.add_seed_link(link);
        Arc::new(routes)
    }

    /// Sets the members and the addresses at which this client dials them.
    pub(crate) fn set_members(&self, members: &[(NodeId, Address)]) {
        self.network.transport().set_members(members);
        let is_member = |node: &NodeId| members.iter().any(|(member, _)| member == node);
        self.distances.retain(is_member);
        let mut state = self.state.lock();
        state.members = members.iter().map(|(node, _)| *node).collect();
        state.virtual_seeds =
            self.seeds.iter().filter(|seed| is_virtual(seed, members)).cloned().collect();
        state.first_needed.retain(|node, _| is_member(node));
        state.last_direct.retain(|node, _| is_member(node));
        state.suspects.retain(|node, _| is_member(node));
    }

    fn add_seed_link(&self, link: NodeLink) {
        let NodeLink::Quic(link) = link else { return };
        let mut state = self.state.lock();
        state.seed_failures.clear();
        state.seed_links.retain(|_, seed| !seed.is_outdated);
        state.seed_links.insert(link.node(), SeedLink { link, is_outdated: false });
    }

    /// Returns true if the client has connected through a virtual seed.
    pub(crate) fn uses_virtual_seed(&self) -> bool {
        self.head_start.is_zero()
    }

    /// Returns the time within which a reachable member normally accepts a connection.
    pub(crate) fn head_start(&self) -> Duration {
        self.head_start
    }

    fn is_usable(&self, link: &Link) -> bool {
        link.is_open() && !link.is_revoked(&self.access.borrow())
    }

    /// Returns the direct link or the seed link to a node, or the reason why it has no direct link.
    pub(crate) fn link(&self, node: NodeId) -> Result<NodeLink, CallError> {
        let direct = self.network.link(node);
        let mut state = self.state.lock();
        if direct.is_ok() {
            state.last_direct.insert(node, Instant::now());
            state.seed_links.remove(&node); // It closes after its pending requests.
            return direct;
        }
        let seed = state.seed_links.get(&node).filter(|seed| self.is_usable(&seed.link));
        seed.map_or(direct, |seed| Ok(NodeLink::Quic(seed.link.clone())))
    }

    /// Returns the nodes among `nodes` that have a direct link or a seed link, in the same order.
    pub(crate) fn up(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let direct = self.network.up(nodes);
        let state = self.state.lock();
        if state.seed_links.is_empty() {
            return direct;
        }
        let has_seed_link =
            |node| state.seed_links.get(node).is_some_and(|seed| self.is_usable(&seed.link));
        nodes.iter().filter(|node| direct.contains(node) || has_seed_link(*node)).copied().collect()
    }

    /// Returns the connected members, with the suspects last.
    fn connected(&self) -> Vec<NodeId> {
        let members = self.state.lock().members.clone();
        let mut connected = self.up(&members);
        self.move_suspects_last(&mut connected, 0, Instant::now());
        connected
    }

    /// Waits until one of `nodes` is connected and returns the connected ones. Returns an empty
    /// list once no dial in progress can change that. The caller must apply its own timeout.
    pub(crate) async fn first_up(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        loop {
            let changed = self.changed.notified();
            let up = self.up(nodes);
            if !up.is_empty() {
                return up;
            }
            let may_redial = {
                let state = self.state.lock();
                !state.virtual_seeds.is_empty() && state.seed_failures.is_empty()
            };
            let awaits_seed =
                may_redial && self.connected().iter().all(|node| self.is_suspect(*node));
            if awaits_seed {
                self.wake.notify_one();
            }
            tokio::select! { biased;
                up = self.network.first_up(nodes) => match up.is_empty() && awaits_seed {
                    true => sleep(POLL_INTERVAL).await,
                    false => return up,
                },
                () = changed => {}
            }
        }
    }

    /// Waits until one of the preferred `nodes` is connected, but not past `limit`. If another node
    /// can forward the request, waits only for the head start of their first dials.
    pub(crate) async fn prefer(&self, nodes: &[NodeId], limit: Instant) {
        let limit = match self.connected().is_empty() && !self.uses_virtual_seed() {
            true => limit,
            false => limit.min(self.head_start_end(nodes)),
        };
        let dialed = self.network.first_up(nodes);
        if limit > Instant::now() {
            let _ = timeout_at(limit, dialed).await;
        } else {
            let _ = dialed.now_or_never(); // Starts the dials.
        }
    }

    fn head_start_end(&self, nodes: &[NodeId]) -> Instant {
        self.first_needed(nodes) + self.head_start
    }

    /// Returns the latest time at which a request first waited for one of `nodes`.
    fn first_needed(&self, nodes: &[NodeId]) -> Instant {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let needed = nodes.iter().map(|node| *state.first_needed.entry(*node).or_insert(now));
        needed.max().unwrap_or(now)
    }

    /// Returns each virtual seed and the reason why it cannot be used.
    pub(crate) fn seed_failures(&self) -> Vec<(String, DownReason)> {
        self.state.lock().seed_failures.clone()
    }

    /// Redials the disconnected nodes among `nodes` and the seeds without the usual pause.
    pub(crate) fn redial(&self, nodes: impl Iterator<Item = NodeId>) {
        nodes.for_each(|node| self.network.transport().on_peer_activity(node));
        self.wake.notify_one();
    }

    /// Marks a node as suspect because a request has timed out. A killed process does not close its
    /// connections, so they appear alive for [`IDLE_TIMEOUT`]. Other nodes are tried first during
    /// that time, unless the node answers a probe because it was only waiting for a replica.
    pub(crate) fn suspect(self: &Arc<Self>, link: &NodeLink) {
        let node = link.node();
        let previous = self.suspicion(node);
        self.suspect_of(node, Suspicion::Silent);
        if previous != Some(Suspicion::Silent) {
            let (routes, link, role) = (Arc::downgrade(self), link.clone(), self.network.role());
            tokio::spawn(async move {
                if probe(&link, role).await
                    && let Some(routes) = routes.upgrade()
                    && routes.suspicion(node) == Some(Suspicion::Silent)
                {
                    routes.clear_suspicion(node);
                }
            });
        }
    }

    /// Marks a node as suspect because it has replied with this failure.
    pub(crate) fn suspect_after(&self, node: NodeId, code: ErrorCode) {
        let is_isolated = code == ErrorCode::Isolated;
        self.suspect_of(node, if is_isolated { Suspicion::Isolated } else { Suspicion::Failing });
    }

    fn suspect_of(&self, node: NodeId, suspicion: Suspicion) {
        self.state.lock().suspects.insert(node, (suspicion, Instant::now() + IDLE_TIMEOUT));
    }

    /// Returns true if a node is suspect because it has released a request.
    pub(crate) fn is_isolated(&self, node: NodeId) -> bool {
        self.suspicion(node) == Some(Suspicion::Isolated)
    }

    /// Ends the suspicion of a node that has served a request.
    pub(crate) fn clear_suspicion(&self, node: NodeId) {
        self.state.lock().suspects.remove(&node);
    }

    fn suspicion(&self, node: NodeId) -> Option<Suspicion> {
        let (suspicion, until) = *self.state.lock().suspects.get(&node)?;
        (until > Instant::now()).then_some(suspicion)
    }

    /// Moves the suspects to the end, ordered by their [`Suspicion`] and then with the latest one
    /// last. Keeps the order of the other nodes.
    ///
    /// The first `owners` nodes stay ahead of the rest unless they are silent. An owner that
    /// responds rejects or releases a write, but the outcome of a forwarded write can be unknown.
    pub(crate) fn move_suspects_last(&self, nodes: &mut [NodeId], owners: usize, now: Instant) {
        let suspects = &self.state.lock().suspects;
        let suspicion = |node: &NodeId| suspects.get(node).filter(|(_, until)| *until > now);
        nodes[..owners].sort_by_key(suspicion);
        nodes[owners..].sort_by_key(suspicion);
        nodes.sort_by_key(|node| suspicion(node).filter(|(kind, _)| *kind == Suspicion::Silent));
    }

    /// Returns true if a node recently timed out or is not serving.
    pub(crate) fn is_suspect(&self, node: NodeId) -> bool {
        self.suspicion(node).is_some()
    }

    /// Replaces every link without interrupting its requests, after a certificate renewal.
    pub(crate) fn replace_links(&self) {
        let Network::Quic(_, peers) = &self.network else { return };
        peers.replace_links();
        let mut state = self.state.lock();
        state.seed_links.values_mut().for_each(|seed| seed.is_outdated = true);
        state.relayed = RelayedLinks::default();
        self.wake.notify_one();
    }

    /// Closes all links. Returns true if some were not on the client's main socket.
    pub(crate) fn close(&self) -> bool {
        let Network::Quic(_, peers) = &self.network else { return false };
        peers.close();
        let mut state = self.state.lock();
        let had_links = state.relayed.close() | !state.seed_links.is_empty();
        std::mem::take(&mut state.seed_links).into_values().for_each(|seed| seed.link.close());
        state.virtual_seeds.clear();
        state.members.clear();
        had_links
    }

    /// Closes the links that are no longer needed and redials the virtual seeds.
    pub(crate) async fn maintain(self: Arc<Self>) {
        let Some(dialer) = self.network.dialer() else { return };
        let (mut pause, mut dial_at, mut usable_before) = (REDIAL_PAUSE_MIN, Instant::now(), 0);
        let mut wait = MAINTENANCE_INTERVAL;
        loop {
            let _ = timeout(wait, self.wake.notified()).await;
            wait = MAINTENANCE_INTERVAL;
            let (seeds, member_count) = self.close_unneeded_links();
            if seeds.is_empty() {
                continue;
            }
            let usable = self.usable_count();
            if usable < std::mem::replace(&mut usable_before, usable) {
                (pause, dial_at) = (REDIAL_PAUSE_MIN, Instant::now());
            }
            if usable >= USABLE_NODES_MIN.min(member_count) {
                continue;
            }
            if Instant::now() >= dial_at {
                let mut pause_min = REDIAL_PAUSE_MIN;
                match dialer.discover(&seeds, true).await {
                    Ok(discovered) => self.add_seed_link(discovered.link),
                    Err(failures) => {
                        let failures = failures.into_iter();
                        self.state.lock().seed_failures = failures
                            .map(|(seed, (_, reason))| (seed.to_string(), reason))
                            .collect();
                        pause_min = REDIAL_PAUSE_AFTER_FAILURE;
                    }
                }
                self.changed.notify_waiters();
                usable_before = self.usable_count();
                pause = match self.connected().is_empty() {
                    true => pause_min,
                    false => (pause * 2).clamp(pause_min, REDIAL_PAUSE_MAX),
                };
                dial_at = Instant::now() + pause;
            } else if self.connected().is_empty() {
                dial_at = dial_at.min(Instant::now() + REDIAL_PAUSE_MIN);
            }
            wait = wait.min(dial_at.saturating_duration_since(Instant::now()));
        }
    }

    /// Returns the virtual seeds and the number of members.
    fn close_unneeded_links(&self) -> (Vec<Address>, usize) {
        let has_direct_link = |node: NodeId| !self.network.up(&[node]).is_empty();
        let mut state = self.state.lock();
        let is_redialed = !state.virtual_seeds.is_empty();
        state.seed_links.retain(|node, seed| {
            self.is_usable(&seed.link)
                && !has_direct_link(*node)
                && (is_redialed || !seed.is_outdated)
        });
        state.relayed.retain(|node, link| self.is_usable(link) && !has_direct_link(node));
        (state.virtual_seeds.clone(), state.members.len())
    }

    /// Counts the connected nodes that are not suspect and whose link needs no replacement.
    fn usable_count(&self) -> usize {
        #[expect(clippy::disallowed_methods, reason = "certificates use the local clock")]
        let replace_before = SystemTime::now() + REPLACE_BEFORE_EXPIRY;
        let needs_replacement = |node: &NodeId| {
            let state = self.state.lock();
            let seed = state.seed_links.get(node);
            seed.is_some_and(|seed| seed.is_outdated || seed.link.expires() < replace_before)
        };
        let connected = self.connected().into_iter();
        connected.filter(|node| !self.is_suspect(*node) && !needs_replacement(node)).count()
    }
}

/// Returns true unless `seed` is the address of exactly one member.
fn is_virtual(seed: &Address, members: &[(NodeId, Address)]) -> bool {
    members.iter().filter(|(_, address)| address == seed).count() != 1
}

// Measures the links, and waits for a nearer node while the client is connecting.

/// The pause between two rounds of probes, and the maximum number of nodes in one.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const PROBED_NODES_MAX: usize = 8;

/// The time to wait for a nearer node, in round trips to the nearest connected one. A dial takes
/// four round trips, so this suffices for a node at half the distance.
const NEARER_DIAL_ROUND_TRIPS: u32 = 3;

impl Routes {
    /// Returns the direct link or the seed link to a node, without counting that as a use.
    fn peek(&self, node: NodeId) -> Option<NodeLink> {
        let seed_link =
            || Some(NodeLink::Quic(self.state.lock().seed_links.get(&node)?.link.clone()));
        self.network.peek(node).or_else(seed_link)
    }

    /// Returns the distance to a node, or `None` if it has never been connected.
    pub(crate) fn distance(&self, node: NodeId) -> Option<Distance> {
        self.distance_at(node, Instant::now())
    }

    /// Like [`Routes::distance`], for a caller that has read the clock.
    pub(crate) fn distance_at(&self, node: NodeId, now: Instant) -> Option<Distance> {
        self.distances.get(node, now, || self.peek(node)?.distance())
    }

    /// Returns the propagation delay to the nearest connected node among `nodes`.
    pub(crate) fn nearest(&self, nodes: &[NodeId]) -> Option<Duration> {
        let distances = self.up(nodes).into_iter().filter_map(|node| self.distance(node));
        distances.map(|distance| distance.propagation).min()
    }

    /// If the connected ones among `nodes` are distant, waits for the first dials to the others,
    /// but not past `limit`. A short-lived client would otherwise use whichever seed it reached.
    pub(crate) async fn wait_for_nearer(&self, nodes: &[NodeId], limit: Instant) {
        while let Some(nearest) = self.nearest(nodes).filter(|time| *time > SAME_SITE) {
            let up = self.up(nodes);
            let mut missing = nodes.to_vec();
            missing.retain(|node| !up.contains(node));
            let end = limit.min(self.first_needed(&missing) + NEARER_DIAL_ROUND_TRIPS * nearest);
            if end <= Instant::now() {
                return;
            }
            let dialed = timeout_at(end, self.network.first_up(&missing)).await;
            if !dialed.is_ok_and(|connected| !connected.is_empty()) {
                return;
            }
        }
    }

    /// Probes the nodes that requests avoid because of their distance. Keep-alives are too rare to
    /// correct an estimate, and their acknowledgements are delayed. Never returns.
    pub(crate) async fn probe_distant(self: Arc<Self>, random: Random) {
        loop {
            sleep(PROBE_INTERVAL).await;
            let distant = self.distances.take_distant();
            let links: Vec<NodeLink> = distant
                .sample(&mut &random, PROBED_NODES_MAX)
                .filter_map(|node| self.peek(*node))
                .collect();
            join_all(links.iter().map(|link| probe(link, self.network.role()))).await;
        }
    }
}

// Links to nodes that the client cannot dial, relayed by a node that it can
// ([`atoll_transport::relay`]). They are opened for requests that name their node, such as status
// queries, ring changes and backups.

/// For this long after a direct link was used or a relayed dial failed, a disconnected node is
/// assumed to be down, and requests do not wait for a relayed link to it.
const ASSUME_DOWN_FOR: Duration = Duration::from_secs(30);

/// A relay, which the first dial opens.
type SharedRelay = (Arc<Link>, Arc<OnceCell<Arc<Relay>>>);

/// The relayed links of a client.
#[derive(Default)]
struct RelayedLinks {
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
    fn retain(&mut self, keep: impl Fn(NodeId, &Link) -> bool) {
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
    fn close(&mut self) -> bool {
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
                (_, Some(DialError::Draining)) => Err(CallError::Down(DownReason::Draining)),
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
        if is_connected() || self.link(node).err() == Some(CallError::Down(DownReason::Draining)) {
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
        let is_draining = self.any_link(node).err() == Some(CallError::Down(DownReason::Draining));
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
