//! Per-client accounting of the resources that the gateways of a process share.
//!
//! A client is a token or, before authentication, a source address. Clients are charged for what
//! they use, not for what they announce. A client may hold at most four times as much of a [`Pool`]
//! as is still free: 80 % if it is alone, 44 % each if two clients compete. Part of every pool
//! therefore remains for the next client. This is the dynamic threshold scheme of Choudhury and
//! Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches" (1998).
//!
//! Connections are not refused but evicted; see [`connections`].

pub(crate) mod connections;
pub(crate) mod window;

use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, Ipv6Addr},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use atoll_transport::memory_limit::MemoryShare;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use connections::ConnectionTable;

/// The largest ratio of a client's holdings to the free part of a pool.
const SHARE_FACTOR: usize = 4;

/// The part of each memory reservation that is not charged, so that small requests still succeed
/// when large ones have exhausted the client's share. The connection limit bounds the sum.
pub(crate) const FREE_BYTES: usize = 32 << 10;

/// The size of a body that counts as one more request, and the greatest weight of a request.
/// A client with large values would otherwise overload the nodes within its share.
pub(crate) const BYTES_PER_REQUEST: usize = 32 << 10;
const REQUEST_WEIGHT_MAX: usize = 32;

/// The response size assumed for a new client, which therefore starts with about 25 requests.
const INITIAL_RESPONSE_BYTES: usize = 512 << 10;

/// A resource that clients share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "snake_case")]
pub(crate) enum Pool {
    /// Bytes of HTTP request bodies that have arrived and are still needed.
    RequestBytes,
    /// Bytes of HTTP responses that have not been written to the socket.
    ResponseBytes,
    /// Bytes of Redis buffers, queued commands and loaded values.
    RedisBytes,
    /// Event streams and long polls. Each holds a request open at a node, which handles 1,024
    /// concurrent requests per connection.
    Streams,
    /// HTTP requests and Redis commands that are being executed by the cluster, weighted by the
    /// number of their keys, their size, or the size of their client's recent responses.
    Requests,
}

impl Pool {
    pub(crate) const ALL: [Pool; 5] =
        [Pool::RequestBytes, Pool::ResponseBytes, Pool::RedisBytes, Pool::Streams, Pool::Requests];

    pub(crate) fn capacity(self) -> usize {
        match self {
            Pool::RequestBytes => MemoryShare::HTTP_REQUESTS.bytes(),
            Pool::ResponseBytes => MemoryShare::HTTP_RESPONSES.bytes(),
            Pool::RedisBytes => MemoryShare::REDIS_BUFFERS.bytes(),
            Pool::Streams => 1000,
            // A request may bring a response of a megabyte, for which there is no memory yet.
            Pool::Requests => (MemoryShare::HTTP_RESPONSES.bytes() >> 17).min(512),
        }
    }

    /// Returns the charge for using `amount`. It is capped, so that the largest possible key can be
    /// read if little else is in use.
    fn charge(self, amount: usize) -> usize {
        match self {
            Pool::Streams => amount,
            Pool::Requests => amount.min(REQUEST_WEIGHT_MAX),
            _ => amount.saturating_sub(FREE_BYTES).min(self.capacity() / 4 * 3),
        }
    }
}

/// The identity to which usage is charged.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ClientId {
    /// An IPv4 address or an IPv6 /64 network.
    Address(IpAddr),
    /// The name of a token.
    Token(Arc<str>),
}

impl ClientId {
    fn from_address(address: IpAddr) -> ClientId {
        ClientId::Address(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            v4 => v4,
        })
    }
}

/// The resources of a gateway process and their use by each client.
pub(crate) struct Quotas {
    pools: [Mutex<PoolUsage>; Pool::ALL.len()],
    pub(crate) connections: ConnectionTable,
    /// The number of panics that ended a connection or interrupted a background task.
    pub(crate) panics: AtomicU64,
}

#[derive(Default)]
struct PoolUsage {
    used: usize,
    /// The clients that hold a part of the pool.
    held: BTreeMap<ClientId, usize>,
    /// The clients that are waiting, each with its requests in order of arrival.
    waiting: BTreeMap<ClientId, VecDeque<QuotaWaiter>>,
    refusals: u64,
    /// The most that one client may hold, if the [`window`] limits that.
    window: Option<usize>,
    /// True if several clients have held parts at once since the window was last adjusted.
    was_shared: bool,
    /// The moving average of each token's response sizes. Only [`Pool::Requests`] uses it.
    response_bytes: BTreeMap<ClientId, usize>,
}

struct QuotaWaiter {
    charge: usize,
    sender: oneshot::Sender<Reservation>,
}

/// One client's access to the [`Quotas`].
#[derive(Clone)]
pub(crate) struct ClientAccount {
    quotas: Arc<Quotas>,
    client: ClientId,
}

/// A part of a pool, which is released on drop.
pub(crate) struct Reservation {
    account: ClientAccount,
    pool: Pool,
    charge: usize,
}

/// The client's share of a pool is exhausted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ShareExhausted;

impl Quotas {
    pub(crate) fn new(connections_max: usize) -> Arc<Quotas> {
        Arc::new(Quotas {
            pools: Default::default(),
            connections: ConnectionTable::new(connections_max),
            panics: AtomicU64::new(0),
        })
    }

    /// Returns the quotas of this process. Its gateways share them, because they share its file
    /// descriptors, memory and connections to the cluster.
    pub(crate) fn of_process() -> &'static Arc<Quotas> {
        static QUOTAS: LazyLock<Arc<Quotas>> = LazyLock::new(|| {
            let by_memory = MemoryShare::GATEWAY_CONNECTIONS.bytes() / FREE_BYTES;
            Quotas::new(connections::limit_of_process().min(by_memory))
        });
        &QUOTAS
    }

    /// Returns the amount of a pool that is in use, and the number of refused reservations.
    pub(crate) fn statistics(&self, pool: Pool) -> (usize, u64) {
        let usage = self.pools[pool as usize].lock();
        (usage.used, usage.refusals)
    }

    /// Logs and counts a panic that was caught. The panic hook has already printed its location.
    pub(crate) fn record_panic(&self, during: &str) {
        self.panics.fetch_add(1, Relaxed);
        tracing::error!(
            "internal error in {during}; the gateway continues; please report this bug"
        );
    }
}

impl PoolUsage {
    fn held_by(&self, client: &ClientId) -> usize {
        self.held.get(client).copied().unwrap_or(0)
    }

    fn response_bytes(&self, client: &ClientId) -> usize {
        self.response_bytes.get(client).copied().unwrap_or(INITIAL_RESPONSE_BYTES)
    }

    /// Raises the charge of a request to the current weight of the client's requests.
    fn weighted(&self, pool: Pool, client: &ClientId, charge: usize) -> usize {
        match pool {
            Pool::Requests => charge.max(1 + self.response_bytes(client) / BYTES_PER_REQUEST),
            _ => charge,
        }
    }

    fn has_room(&self, pool: Pool, client: &ClientId, more: usize) -> bool {
        let Some(free) = pool.capacity().checked_sub(self.used + more) else { return false };
        self.held_by(client) + more <= self.window.unwrap_or(usize::MAX).min(SHARE_FACTOR * free)
    }

    /// Replaces a charge of `old` with one of `new`.
    fn replace(&mut self, client: &ClientId, old: usize, new: usize) {
        self.used = self.used - old + new;
        match self.held_by(client) - old + new {
            0 => self.held.remove(client),
            held => self.held.insert(client.clone(), held),
        };
        self.was_shared |= self.held.len() > 1;
    }

    /// Charges and returns the first waiter of the lightest client that has room for it.
    fn admit_waiter(&mut self, pool: Pool) -> Option<(ClientId, usize, QuotaWaiter)> {
        self.waiting.retain(|_, queue| {
            while queue.front().is_some_and(|waiter| waiter.sender.is_closed()) {
                queue.pop_front();
            }
            !queue.is_empty()
        });
        let ready = self.waiting.iter().filter(|(client, queue)| {
            self.has_room(pool, client, self.weighted(pool, client, queue[0].charge))
        });
        let client = ready.min_by_key(|(client, _)| self.held_by(client))?.0.clone();
        let waiter = self.waiting.get_mut(&client)?.pop_front()?;
        let charge = self.weighted(pool, &client, waiter.charge);
        self.replace(&client, 0, charge);
        Some((client, charge, waiter))
    }
}

impl ClientAccount {
    /// Returns an empty reservation, which can be resized.
    pub(crate) fn empty(&self, pool: Pool) -> Reservation {
        Reservation { account: self.clone(), pool, charge: 0 }
    }

    /// Reserves `amount` if the client's share allows it.
    pub(crate) fn reserve(&self, pool: Pool, amount: usize) -> Result<Reservation, ShareExhausted> {
        let mut reservation = self.empty(pool);
        reservation.resize(amount).map(|()| reservation)
    }

    /// Reserves `amount` even beyond the client's share, for memory that cannot be given up.
    pub(crate) fn overdraw(&self, pool: Pool, amount: usize) -> Reservation {
        let charge = pool.charge(amount);
        self.usage(pool).lock().replace(&self.client, 0, charge);
        Reservation { account: self.clone(), pool, charge }
    }

    /// Waits until the client's share allows `amount`, and reserves it. A client's requests are
    /// served in order of arrival. Cancel-safe.
    pub(crate) async fn acquire(&self, pool: Pool, amount: usize) -> Reservation {
        let requested = pool.charge(amount);
        let receiver = {
            let mut usage = self.usage(pool).lock();
            let charge = usage.weighted(pool, &self.client, requested);
            let queue = usage.waiting.get(&self.client);
            let is_first =
                queue.is_none_or(|queue| queue.iter().all(|waiter| waiter.sender.is_closed()));
            if is_first && usage.has_room(pool, &self.client, charge) {
                usage.replace(&self.client, 0, charge);
                return Reservation { account: self.clone(), pool, charge };
            }
            let (sender, receiver) = oneshot::channel();
            let queue = usage.waiting.entry(self.client.clone()).or_default();
            queue.push_back(QuotaWaiter { charge: requested, sender });
            receiver
        };
        receiver.await.expect("a waiter is dropped only after its receiver")
    }

    /// Waits until the client may have one more request in the cluster. Cancel-safe.
    pub(crate) async fn acquire_request(&self) -> Reservation {
        self.acquire(Pool::Requests, 1).await
    }

    /// Records the size of a response, which determines the weight of the client's next requests.
    pub(crate) fn record_response(&self, bytes: usize) {
        if matches!(self.client, ClientId::Token(_)) {
            let mut usage = self.usage(Pool::Requests).lock();
            let bytes = bytes.min((REQUEST_WEIGHT_MAX - 1) * BYTES_PER_REQUEST);
            let average = (3 * usage.response_bytes(&self.client) + bytes) / 4;
            usage.response_bytes.insert(self.client.clone(), average);
        }
    }

    fn usage(&self, pool: Pool) -> &Mutex<PoolUsage> {
        &self.quotas.pools[pool as usize]
    }
}

impl Reservation {
    /// Sets the reserved amount. Shrinking never fails, and a failure changes nothing.
    pub(crate) fn resize(&mut self, amount: usize) -> Result<(), ShareExhausted> {
        let Reservation { ref account, pool, charge: old } = *self;
        let new = pool.charge(amount);
        if old == new {
            return Ok(());
        }
        let mut usage = account.usage(pool).lock();
        if new > old && !usage.has_room(pool, &account.client, new - old) {
            usage.refusals += 1;
            return Err(ShareExhausted);
        }
        usage.replace(&account.client, old, new);
        self.charge = new;
        let admitted: Vec<_> = std::iter::from_fn(|| usage.admit_waiter(pool)).collect();
        // unlock first: a reservation whose waiter has just gone is released by the failed send
        drop(usage);
        for (client, charge, QuotaWaiter { sender, .. }) in admitted {
            let account = ClientAccount { quotas: account.quotas.clone(), client };
            let _ = sender.send(Reservation { account, pool, charge });
        }
        Ok(())
    }

    /// Returns true if the reservation is charged to `account`.
    pub(crate) fn belongs_to(&self, account: &ClientAccount) -> bool {
        self.account.client == account.client
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let _ = self.resize(0); // shrinking never fails
    }
}

#[cfg(test)]
impl Quotas {
    pub(crate) fn account(self: &Arc<Self>, token: &str) -> ClientAccount {
        ClientAccount { quotas: self.clone(), client: ClientId::Token(token.into()) }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn exhaust(account: &ClientAccount, pool: Pool, amount: usize) -> Vec<Reservation> {
        std::iter::from_fn(|| account.reserve(pool, amount).ok()).collect()
    }

    #[test]
    fn one_client_gets_most_of_a_pool_and_leaves_room_for_the_next() {
        let quotas = Quotas::new(1);
        let held =
            ["a", "b", "c", "d"].map(|name| exhaust(&quotas.account(name), Pool::Streams, 1));
        assert_eq!(held.each_ref().map(Vec::len), [800, 160, 32, 6]);
        drop(held);
        assert_eq!(quotas.statistics(Pool::Streams), (0, 4));
        assert!(quotas.pools[Pool::Streams as usize].lock().held.is_empty());
    }

    #[test]
    fn small_and_single_oversized_reservations_succeed() {
        let account = Quotas::new(1).account("a");
        let held = exhaust(&account, Pool::ResponseBytes, usize::MAX);
        assert_eq!(held.len(), 1);
        let _rest = exhaust(&account, Pool::ResponseBytes, 1 << 20);
        let mut small = account.reserve(Pool::ResponseBytes, FREE_BYTES).expect("not charged");
        assert_eq!(small.resize(2 << 20), Err(ShareExhausted));
    }

    #[test]
    fn waiters_are_served_in_order_and_do_not_delay_other_clients() {
        let quotas = Quotas::new(1);
        let (heavy, light) = (quotas.account("heavy"), quotas.account("light"));
        let mut held = exhaust(&heavy, Pool::Streams, 1);
        let [mut cancelled, mut first, mut second] =
            [(); 3].map(|()| Box::pin(heavy.acquire(Pool::Streams, 1)));
        for waiter in [&mut cancelled, &mut first, &mut second] {
            assert!(waiter.now_or_never().is_none());
        }
        assert!(light.acquire(Pool::Streams, 1).now_or_never().is_some());
        drop(cancelled);
        held.pop();
        assert!((&mut second).now_or_never().is_none());
        assert!(first.now_or_never().is_some());
        drop((second, held)); // `second` was admitted but never polled again
        assert_eq!(quotas.statistics(Pool::Streams).0, 0);
    }

    #[test]
    fn client_with_large_responses_has_fewer_requests_in_the_cluster() {
        let account = Quotas::new(1).account("a");
        let concurrency_after = |bytes| {
            (0..50).for_each(|_| account.record_response(bytes));
            Vec::from_iter(std::iter::from_fn(|| account.acquire_request().now_or_never())).len()
        };
        assert_eq!([100, 1 << 20, 100].map(concurrency_after), [409, 13, 409]);
    }

    #[test]
    fn addresses_of_one_ipv6_network_are_one_client() {
        let client = |text: &str| ClientId::from_address(text.parse().expect("an address"));
        assert_eq!(client("2001:db8::1"), client("2001:db8::2:3"));
        assert_ne!(client("2001:db8::1"), client("2001:db8:0:1::1"));
        assert_ne!(client("::ffff:10.0.0.1"), client("::ffff:10.0.0.2"));
    }
}
