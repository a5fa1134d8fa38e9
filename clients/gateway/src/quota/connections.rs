//! The connection limit, and the choice of the connection to close when it is reached.
//!
//! A new connection is never refused: its client is still unknown, and behind a proxy or on
//! loopback all clients have the same address. Another connection is closed instead:
//!
//! 1. The longest-idle connection of the address with the most unauthenticated connections, if
//!    unauthenticated connections exceed an eighth of the limit or it has had [`LOGIN_GRACE`] to
//!    authenticate. Without this condition, newcomers would evict each other.
//! 2. Otherwise the longest-idle connection of the token with the most connections, or the one with
//!    its oldest request if none is idle.
//!
//! Below the limit no connection is closed, so all clients of a restarted gateway can return at
//! once.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::Instant,
};

use super::{ClientAccount, ClientId, Quotas};
use crate::embedded;

/// The maximum number of connections. It bounds the memory of their fixed buffers.
const CONNECTIONS_MAX: u64 = 8192;

/// The file descriptors that are kept for the cluster, the listeners and reloading files.
const RESERVED_DESCRIPTORS: u64 = 64;

/// The time after which an unauthenticated connection is closed before any authenticated one.
const LOGIN_GRACE: Duration = Duration::from_secs(2);

/// Raises the soft limit on open files as far as possible and returns the connection limit.
pub(super) fn limit_of_process() -> usize {
    // A node that ran out of descriptors could not write its files.
    let reserved = if embedded::is_embedded() { CONNECTIONS_MAX } else { RESERVED_DESCRIPTORS };
    let wanted = CONNECTIONS_MAX + reserved;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current.is_some_and(|current| current < wanted) {
        let current = Some(maximum.map_or(wanted, |maximum| maximum.min(wanted)));
        let _ = setrlimit(Resource::Nofile, Rlimit { current, maximum }); // read back below
    }
    let files = getrlimit(Resource::Nofile).current.map_or(wanted, |files| files.min(wanted));
    let limit = (files - reserved.min(files / 2)).max(1);
    if limit < CONNECTIONS_MAX {
        tracing::warn!(
            "the limit of {files} open files allows only {limit} connections; raise it to {wanted}"
        );
    }
    limit as usize
}

/// All open connections of the process.
pub(crate) struct ConnectionTable {
    pub(crate) limit: usize,
    descriptors: Arc<Semaphore>,
    index: Mutex<ConnectionIndex>,
}

#[derive(Default)]
struct ConnectionIndex {
    next_id: u64,
    entries: HashMap<u64, ConnectionEntry>,
    /// The connections of each client, in the order in which they are evicted.
    by_client: BTreeMap<ClientId, BTreeSet<EvictionRank>>,
    /// The number of connections whose client is an address.
    unauthenticated: usize,
    evictions: u64,
}

/// Whether a connection is busy, the time since when it has been busy or idle, and its ID.
type EvictionRank = (bool, Instant, u64);

struct ConnectionEntry {
    client: ClientId,
    /// The number of requests in progress.
    requests: usize,
    since: Instant,
    /// Dropped to evict the connection.
    _alive: oneshot::Sender<()>,
}

/// A connection's place in the table, which is released on drop. It must outlive the socket.
pub(crate) struct ConnectionSlot {
    handle: ConnectionHandle,
    evicted: oneshot::Receiver<()>,
    _descriptor: OwnedSemaphorePermit,
}

/// The interface through which a protocol reports the client and the activity of a connection.
#[derive(Clone)]
pub(crate) struct ConnectionHandle(Arc<ConnectionIdentity>);

struct ConnectionIdentity {
    quotas: Arc<Quotas>,
    id: u64,
    address: IpAddr,
    client: Mutex<ClientId>,
}

/// Marks a connection as busy until it is dropped.
pub(crate) struct BusyGuard(ConnectionHandle);

impl Quotas {
    /// Registers a connection that shares its quotas with no other.
    pub(crate) async fn admit_alone() -> ConnectionSlot {
        Quotas::new(1).admit([127, 0, 0, 1].into()).await
    }

    /// Registers a new connection. At the limit, it evicts another and waits until that has closed.
    pub(crate) async fn admit(self: &Arc<Self>, address: IpAddr) -> ConnectionSlot {
        let table = &self.connections;
        let descriptor = match table.descriptors.clone().try_acquire_owned() {
            Ok(descriptor) => descriptor,
            Err(_) => {
                table.index.lock().evict(table.limit);
                table.descriptors.clone().acquire_owned().await.expect("it is never closed")
            }
        };
        let client = ClientId::from_address(address);
        let (alive, evicted) = oneshot::channel();
        let mut index = table.index.lock();
        index.next_id += 1;
        let id = index.next_id;
        let since = Instant::now();
        index.insert(
            id,
            ConnectionEntry { client: client.clone(), requests: 0, since, _alive: alive },
        );
        let identity =
            ConnectionIdentity { quotas: self.clone(), id, address, client: Mutex::new(client) };
        let handle = ConnectionHandle(Arc::new(identity));
        ConnectionSlot { handle, evicted, _descriptor: descriptor }
    }
}

impl ConnectionTable {
    pub(super) fn new(limit: usize) -> Self {
        let descriptors = Arc::new(Semaphore::new(limit));
        ConnectionTable { limit, descriptors, index: Mutex::default() }
    }

    /// Returns the number of open connections and the number of evictions.
    pub(crate) fn statistics(&self) -> (usize, u64) {
        let index = self.index.lock();
        (index.entries.len(), index.evictions)
    }
}

impl ConnectionIndex {
    fn insert(&mut self, id: u64, entry: ConnectionEntry) {
        self.unauthenticated += usize::from(matches!(entry.client, ClientId::Address(_)));
        let ranks = self.by_client.entry(entry.client.clone()).or_default();
        ranks.insert((entry.requests > 0, entry.since, id));
        self.entries.insert(id, entry);
    }

    fn remove(&mut self, id: u64) -> Option<ConnectionEntry> {
        let entry = self.entries.remove(&id)?;
        self.unauthenticated -= usize::from(matches!(entry.client, ClientId::Address(_)));
        let ranks = self.by_client.get_mut(&entry.client)?;
        ranks.remove(&(entry.requests > 0, entry.since, id));
        if ranks.is_empty() {
            self.by_client.remove(&entry.client);
        }
        Some(entry)
    }

    fn evict(&mut self, limit: usize) {
        let candidate = |is_token: bool| {
            let clients = self
                .by_client
                .iter()
                .filter(|(client, _)| matches!(client, ClientId::Token(_)) == is_token);
            let firsts = clients
                .filter_map(|(_, ranks)| Some((std::cmp::Reverse(ranks.len()), *ranks.first()?)));
            firsts.min().map(|(_, rank)| rank)
        };
        let is_flooded = self.unauthenticated > limit / 8;
        let victim = match candidate(false) {
            Some(rank @ (_, since, _)) if is_flooded || since.elapsed() >= LOGIN_GRACE => {
                Some(rank)
            }
            newcomer => candidate(true).or(newcomer),
        };
        if let Some((_, _, id)) = victim {
            self.remove(id);
            self.evictions += 1;
        }
    }
}

impl ConnectionSlot {
    pub(crate) fn handle(&self) -> ConnectionHandle {
        self.handle.clone()
    }

    /// Completes when the connection must close to make room for another.
    pub(crate) async fn evicted(&mut self) {
        let _ = (&mut self.evicted).await;
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.handle.quotas().connections.index.lock().remove(self.handle.0.id);
    }
}

impl ConnectionHandle {
    pub(crate) fn quotas(&self) -> &Arc<Quotas> {
        &self.0.quotas
    }

    /// Attributes the connection to the token with this name, or to its address if there is none.
    pub(crate) fn identify(&self, token: Option<&str>) {
        let mut client = self.0.client.lock();
        *client = match (&*client, token) {
            (ClientId::Address(_), None) => return,
            (ClientId::Token(current), Some(name)) if **current == *name => return,
            (_, Some(name)) => ClientId::Token(name.into()),
            (_, None) => ClientId::from_address(self.0.address),
        };
        self.update(|entry| entry.client = client.clone());
    }

    /// Returns the account of the connection's current client.
    pub(crate) fn account(&self) -> ClientAccount {
        ClientAccount { quotas: self.0.quotas.clone(), client: self.0.client.lock().clone() }
    }

    /// Marks the connection as busy with a request. Idle connections are evicted first.
    pub(crate) fn busy(&self) -> BusyGuard {
        self.update(|entry| entry.requests += 1);
        BusyGuard(self.clone())
    }

    fn update(&self, change: impl FnOnce(&mut ConnectionEntry)) {
        let mut index = self.0.quotas.connections.index.lock();
        // an evicted connection has no entry
        if let Some(mut entry) = index.remove(self.0.id) {
            change(&mut entry);
            entry.since = Instant::now();
            index.insert(self.0.id, entry);
        }
    }
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.update(|entry| entry.requests -= 1);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    /// Opens a connection from 10.0.0.`host`. Returns the position of the one that it evicted.
    async fn open(
        quotas: &Arc<Quotas>,
        slots: &mut Vec<ConnectionSlot>,
        host: u8,
        token: Option<&str>,
    ) -> Option<usize> {
        tokio::time::advance(Duration::from_millis(1)).await;
        let mut admitted = Box::pin(quotas.admit([10, 0, 0, host].into()));
        let (slot, victim) = match (&mut admitted).now_or_never() {
            Some(slot) => (slot, None),
            None => {
                let victim =
                    slots.iter_mut().position(|slot| slot.evicted().now_or_never().is_some());
                slots.remove(victim.expect("a connection was evicted"));
                (admitted.await, victim)
            }
        };
        slot.handle.identify(token);
        slots.push(slot);
        victim
    }

    #[tokio::test(start_paused = true)]
    async fn flood_evicts_only_its_own_oldest_connections() {
        let (quotas, slots) = (Quotas::new(16), &mut Vec::new());
        open(&quotas, slots, 1, Some("shop")).await;
        open(&quotas, slots, 2, None).await;
        for count in 0..100 {
            assert_eq!(open(&quotas, slots, 1, None).await, (count >= 14).then_some(2));
        }
        assert_eq!(quotas.connections.statistics(), (16, 86));
        slots.clear();
        assert!(quotas.connections.index.lock().by_client.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn storm_below_the_limit_evicts_no_connection() {
        let (quotas, slots) = (Quotas::new(8192), &mut Vec::new());
        for _ in 0..8000 {
            open(&quotas, slots, 1, None).await;
        }
        assert_eq!(quotas.connections.statistics(), (8000, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn newcomers_evict_the_heaviest_token_idle_connections_first() {
        let (quotas, slots) = (Quotas::new(16), &mut Vec::new());
        open(&quotas, slots, 1, Some("light")).await;
        for _ in 0..15 {
            open(&quotas, slots, 1, Some("heavy")).await;
        }
        let _busy: Vec<_> = slots[1..15].iter().map(|slot| slot.handle.busy()).collect();
        assert_eq!(open(&quotas, slots, 1, None).await, Some(15), "the idle connection");
        assert_eq!(open(&quotas, slots, 1, None).await, Some(1), "not the other newcomer");
        tokio::time::advance(LOGIN_GRACE).await;
        assert_eq!(open(&quotas, slots, 1, None).await, Some(14), "it has not authenticated");
    }
}
