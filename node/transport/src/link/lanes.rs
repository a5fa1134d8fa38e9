//! Lanes: additional connections of a link, which spread its requests over the threads of a node.
//!
//! Each request thread of a node uses its own lane to a peer. Any other caller uses one connection
//! until that is full, because requests that share packets cost less. Lanes carry only
//! [`Channel::Request`](atoll_wire::Channel::Request). They are dialed on demand, and no request
//! waits for a dial. They close when they are idle, and with their link.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use atoll_ring::NodeId;
use atoll_wire::Role;
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::sleep};

use super::Link;
use crate::{
    Quic, admission::CONNECTIONS_FOR_NODES, peers::RevocationSource, threads, tls::next_selector,
};

/// The number of pending requests at which a caller looks for a less loaded connection.
const FULL_REQUESTS: usize = 32;

/// The maximum number of connections from one client to one node.
const CLIENT_CONNECTIONS_MAX: usize = 8;

/// The number of requests that must have missed a lane before it is worth a handshake.
const MISSES_BEFORE_DIAL: usize = 32;

/// A lane closes after an interval of this length without a request.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The minimum time between the end of a lane, or a failed dial, and the next dial.
const REDIAL_PAUSE: Duration = Duration::from_secs(1);

/// The lanes of one link.
pub(super) struct Lanes {
    quic: Quic,
    role: Role,
    me: Option<NodeId>,
    access: RevocationSource,
    is_per_thread: bool,
    /// The first element stands for the link's own connection and is never dialed.
    all: Vec<Arc<Lane>>,
    /// The index of the connection that is being filled.
    current: AtomicUsize,
    tasks: Mutex<JoinSet<()>>,
}

#[derive(Default)]
#[repr(align(128))]
struct Lane {
    selector: u8,
    link: Mutex<Option<Arc<Link>>>,
    pending: AtomicUsize,
    misses: AtomicUsize,
    is_used: AtomicBool,
}

/// The connection that was selected for a request, which counts as pending until this is dropped.
pub(super) struct SelectedLane<'a> {
    lane: &'a Lane,
    /// `None` for the link's own connection.
    pub(super) link: Option<Arc<Link>>,
}

impl Drop for SelectedLane<'_> {
    fn drop(&mut self) {
        self.lane.pending.fetch_sub(1, Relaxed);
    }
}

impl Link {
    /// Allows a link that `quic` has dialed to open lanes. The lanes of all `members` together use
    /// at most half of the connections that a node reserves for its peers.
    pub(crate) fn with_lanes(
        mut self,
        quic: Quic,
        role: Role,
        me: Option<NodeId>,
        access: RevocationSource,
        members: usize,
    ) -> Self {
        let (is_per_thread, peer_threads) =
            (quic.selector == 0, usize::from(self.peer_threads.max(1)));
        let (wanted, first) = match is_per_thread {
            true => (threads::request_thread_count(), next_selector()),
            false => (peer_threads.min(CLIENT_CONNECTIONS_MAX) - 1, quic.selector),
        };
        let count = me.map_or(wanted, |_| wanted.min(CONNECTIONS_FOR_NODES / 2 / members.max(1)));
        if count > 0 {
            let lane = |index| {
                let selector = 1 + ((usize::from(first) - 1 + index) % peer_threads) as u8;
                Arc::new(Lane { selector, ..Lane::default() })
            };
            let (all, (current, tasks)) = ((0..=count).map(lane).collect(), Default::default());
            self.lanes = Some(Box::new(Lanes {
                quic,
                role,
                me,
                access,
                is_per_thread,
                all,
                current,
                tasks,
            }));
        }
        self
    }

    /// Returns the open lanes.
    pub(super) fn open_lanes(&self) -> impl Iterator<Item = Arc<Link>> {
        self.lanes.iter().flat_map(|lanes| &lanes.all).filter_map(|lane| lane.link.lock().clone())
    }
}

impl Lanes {
    /// Selects the connection for a request on `parent`.
    pub(super) fn select(&self, parent: &Link) -> SelectedLane<'_> {
        let index = match (self.is_per_thread, threads::index()) {
            (true, 0) => 0,
            (true, thread) => 1 + (thread - 1) % (self.all.len() - 1),
            (false, _) => self.select_by_load(parent),
        };
        let link = self.open_or_dial(index, parent);
        let lane = &self.all[if link.is_some() { index } else { 0 }];
        lane.pending.fetch_add(1, Relaxed);
        lane.is_used.store(true, Relaxed);
        SelectedLane { lane, link }
    }

    /// Keeps the current connection until it is full. Then takes the first that is not, or else the
    /// least loaded one.
    fn select_by_load(&self, parent: &Link) -> usize {
        let pending = |index: &usize| self.all[*index].pending.load(Relaxed);
        let mut best = self.current.load(Relaxed);
        if best > 0 && self.all[best].link.lock().is_none() {
            best = 0;
        }
        for index in 0..self.all.len() {
            if pending(&best) < FULL_REQUESTS
                || (index > 0 && self.open_or_dial(index, parent).is_none())
            {
                break;
            }
            best = std::cmp::min_by_key(best, index, pending);
        }
        self.current.store(best, Relaxed);
        best
    }

    /// Returns a lane if it is open. Otherwise counts a miss, which may start a dial on this
    /// thread.
    fn open_or_dial(&self, index: usize, parent: &Link) -> Option<Arc<Link>> {
        let lane = self.all.get(index).filter(|_| index > 0)?;
        let link = lane.link.lock().clone();
        if link.is_none() && lane.misses.fetch_add(1, Relaxed) == MISSES_BEFORE_DIAL {
            let mut tasks = self.tasks.lock();
            while tasks.try_join_next().is_some() {}
            tasks.spawn(self.run(lane.clone(), parent));
        }
        link
    }

    /// Returns the task that dials a lane and keeps it until it is idle or closed.
    fn run(&self, lane: Arc<Lane>, parent: &Link) -> impl Future<Output = ()> + use<> {
        let (quic, role, me) = (self.quic.for_lane(lane.selector), self.role, self.me);
        let (node, access, parent) =
            (parent.node, self.access.get().cloned(), parent.connection().clone());
        async move {
            // The peer may have renewed its certificate since the link was opened.
            if let Ok(link) = quic.dial_node_at(parent.remote_address(), node, role, me).await
                && access.as_ref().is_none_or(|access| !link.is_revoked(&access.borrow()))
                && parent.close_reason().is_none()
            {
                let link = Arc::new(link);
                *lane.link.lock() = Some(link.clone());
                let idle = async {
                    lane.is_used.store(true, Relaxed);
                    while lane.is_used.swap(false, Relaxed) {
                        sleep(IDLE_INTERVAL).await;
                    }
                };
                tokio::select! { biased;
                    _ = link.closed() => {}
                    () = link.revoked(access) => link.close(),
                    () = idle => {}
                }
                lane.link.lock().take(); // It closes after its pending requests.
            }
            sleep(REDIAL_PAUSE).await;
            lane.misses.store(0, Relaxed);
        }
    }
}
