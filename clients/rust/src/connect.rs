//! Connection setup: fetches the view from the first seed that responds, then connects to
//! the members ([`crate::routes`]).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_ring::{Address, Epoch, Member, NodeId, View};
use atoll_transport::{
    CertificateState, Identity, Quic, Renewal, Transport, rng::SeededRng, tls::DIAL_TIMEOUT,
};
use atoll_wire::ErrorCode;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::{task::JoinSet, time::Instant};

use crate::{
    ClusterTime, ConnectCause, ConnectError, Profile,
    buckets::BucketCache,
    datacenter::Locality,
    discovery::{Dialer, Discovered, SeedFailure, fetch_view},
    embedded::HostNode,
    in_flight::InFlight,
    log::AppendGroups,
    network::{Network, NodeLink},
    random::Random,
    retries::RetryBudget,
    routes::Routes,
    seeds::SeedUpdater,
    stale_replica::StaleReplica,
    strong::step_of,
    throttle::Throttle,
    wan_bypass::WanBypass,
};

/// The minimum time for which a new client waits for other members if its first node is isolated.
/// It delays every command while they are all down.
const OTHER_MEMBERS_TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// A connection to a cluster. Cheap to share behind an `Arc`; all methods take `&self`.
///
/// The client rereads the certificate, key and authority of its profile every two seconds, and
/// moves its connections to a renewed certificate without interrupting requests.
pub struct Client {
    pub(crate) routes: Arc<Routes>,
    pub(crate) random: Random,
    view: RwLock<Arc<View>>,
    seeds: Arc<SeedUpdater>,
    /// The node on whose behalf this client acts, if it uses a node certificate.
    pub(crate) node_identity: Option<NodeId>,
    pub(crate) locality: Locality,
    pub(crate) in_flight: InFlight,
    pub(crate) retries: RetryBudget,
    pub(crate) throttle: Throttle,
    pub(crate) contention: crate::contention::ContentionTracker,
    pub(crate) buckets: BucketCache,
    time: Arc<ClusterTime>,
    pub(crate) append_groups: AppendGroups,
    /// The causal context with the highest Paxos step among all replies about strong keys.
    strong_context: Mutex<Bytes>,
    /// The tasks that reload the certificate and maintain the links. Dropping the set ends them.
    pub(crate) tasks: Mutex<JoinSet<()>>,
    certificate: Arc<CertificateState>,
    host: Option<HostNode>,
    pub(crate) wan_bypass: Option<WanBypass>,
    pub(crate) stale_replica: StaleReplica,
}

/// The inputs of [`Client::connect_over`], which otherwise come from the profile and the system.
#[derive(Clone, Debug)]
pub struct TransportSettings {
    /// The node from which the client fetches the view.
    pub seed: NodeId,
    /// See [`Profile::remote_failover`].
    pub remote_failover: bool,
    /// The local wall time in milliseconds since 1970, used until a node reports the cluster time.
    pub wall_ms: u64,
    /// The source of all randomness, including IDs. No two clients may have the same one.
    pub rng: SeededRng,
}

impl Client {
    /// Returns the node in whose process this client runs.
    pub fn host_node(&self) -> Option<NodeId> {
        self.host.as_ref().map(|host| host.id)
    }

    /// Returns the newest strong context that this client has received, which is empty before
    /// its first request for a strong key. See [`Attempt`](crate::Attempt).
    pub fn strong_context(&self) -> Bytes {
        self.strong_context.lock().clone()
    }

    /// Records the context of a reply about a strong key, if it is newer.
    pub(crate) fn observe_strong_context(&self, context: &Bytes) {
        let mut latest = self.strong_context.lock();
        if step_of(context) > step_of(&latest) {
            latest.clone_from(context);
        }
    }

    /// Connects to the first seed that responds and discovers the cluster from it.
    ///
    /// # Errors
    /// See [`ConnectError`]. Seeds are dialed in quick succession, so an unreachable cluster is
    /// reported shortly after [`atoll_transport::tls::DIAL_TIMEOUT`]. A seed that responds but is
    /// busy is retried for up to 20 seconds.
    pub async fn connect(profile: &Profile) -> Result<Self, ConnectError> {
        Self::connect_boxed(profile, None).await
    }

    /// Connects with a node certificate, so that a new host can contact the cluster before its node
    /// starts. Such a client may register, join and query status, but cannot read or write data.
    ///
    /// # Errors
    /// See [`Client::connect`].
    pub async fn connect_for_node(profile: &Profile, node: NodeId) -> Result<Self, ConnectError> {
        Self::connect_boxed(profile, Some(node)).await
    }

    /// Not `async`, so that the background tasks of the connections are compiled once, in this
    /// crate, instead of in every caller at the caller's optimization level.
    fn connect_boxed(
        profile: &Profile,
        node: Option<NodeId>,
    ) -> BoxFuture<'_, Result<Self, ConnectError>> {
        Box::pin(Self::connect_as(profile, node))
    }

    async fn connect_as(
        profile: &Profile,
        node_identity: Option<NodeId>,
    ) -> Result<Self, ConnectError> {
        let Profile { ca, certificate, key, .. } = profile;
        let identity = match node_identity {
            Some(_) => Identity::load_for_node(ca, certificate, key, node_identity)?,
            None => Identity::load(ca, certificate, key)?,
        };
        if profile.seeds.is_empty() {
            return Err(ConnectError::NoSeeds);
        }
        let quic = match &profile.simulated_wan {
            Some(file) => Quic::bind_in_simulated_wan(&identity, file, profile.datacenter)?,
            None => Quic::bind_outbound(&identity)?,
        };
        let dialer = Dialer { quic, cluster: profile.cluster, node_identity };
        let discovered = dialer.discover(&profile.seeds, false).await.map_err(unreachable)?;
        let mut seeds = SeedUpdater::for_profile(profile);
        seeds.pin(discovered.view.cluster()).await;
        let renewal = Renewal::new(dialer.quic.clone(), &identity, None);
        let network = Network::quic(dialer, discovered.view.cluster());
        let (addresses, isolated) = (profile.seeds.clone(), discovered.isolated);
        let mut client =
            Client::new(network, addresses, seeds, None, Random::default(), discovered);
        client.certificate = renewal.state();
        let routes = client.routes.clone();
        client.tasks.lock().spawn(renewal.run_with(move || routes.replace_links()));
        client.locality.remote_failover = profile.remote_failover;
        client.avoid_seed(isolated).await;
        if node_identity.is_none() {
            client.wan_bypass = WanBypass::for_profile(profile);
            client.stale_replica = StaleReplica::for_profile(profile);
            client.locate(profile.datacenter).await;
            // Another datacenter may be cut off, so its members are added in the background.
            let (view, limit) = (client.view(), client.routes.head_start());
            let awaited = Some(client.datacenter());
            client.seeds.follow(&client.routes, view.clone(), awaited, limit).await;
            if view.datacenters().len() > 1 {
                client.update_seeds(view);
            }
        }
        Ok(client)
    }

    /// Connects through a transport other than QUIC. Such a client measures time only with Tokio's
    /// clock, so on a paused clock and a deterministic transport its behavior is reproducible.
    ///
    /// # Errors
    /// [`ConnectError::Unreachable`] if the seed does not return its view.
    pub fn connect_over(
        transport: Arc<dyn Transport>,
        TransportSettings { seed, remote_failover, wall_ms, rng }: TransportSettings,
    ) -> BoxFuture<'static, Result<Self, ConnectError>> {
        Box::pin(async move {
            let link = NodeLink::Transport(transport.clone(), seed);
            let network = Network::Transport(transport);
            let discovered = Discovered::fetch(link, network.role(), Duration::ZERO).await;
            let discovered = discovered.map_err(|(cause, reason)| ConnectError::Unreachable {
                tried: vec![(seed.to_string(), reason)],
                cause,
            })?;
            if discovered.time.age().is_none() {
                discovered.time.record(Instant::now(), Some(wall_ms));
            }
            let seeds = SeedUpdater::without_file(discovered.view.cluster());
            let isolated = discovered.isolated;
            let mut client =
                Client::new(network, Vec::new(), seeds, None, Random::seeded(rng), discovered);
            client.locality.remote_failover = remote_failover;
            client.avoid_seed(isolated).await;
            client.locate(None).await;
            Ok(client)
        })
    }

    /// If the first node is isolated, connects to other members and fetches their definitions.
    /// Otherwise that node could acknowledge a write to a bucket that they have dropped.
    async fn avoid_seed(&self, isolated: Option<NodeId>) {
        let Some(node) = isolated else { return };
        self.routes.suspect_after(node, ErrorCode::Isolated);
        let timeout = OTHER_MEMBERS_TIMEOUT_MIN.max(2 * self.routes.head_start());
        drop(Box::pin(self.buckets(None, timeout)).await);
    }

    pub(crate) fn new(
        network: Network,
        seeds: Vec<Address>,
        seed_updater: SeedUpdater,
        host: Option<HostNode>,
        random: Random,
        Discovered { link, view, registry, time, dial_time, .. }: Discovered,
    ) -> Client {
        let buckets = BucketCache::new(registry, random.value());
        let node_identity = network.dialer().and_then(|dialer| dialer.node_identity);
        let members = member_addresses(&view, node_identity, host.as_ref());
        let locality = Locality::near(link.node(), &view);
        let routes = Routes::new(network, seeds, buckets.access(), &members, (link, dial_time));
        let mut tasks = JoinSet::new();
        tasks.spawn(routes.clone().maintain());
        tasks.spawn(routes.clone().probe_distant(random.clone()));
        Client {
            routes,
            random,
            view: RwLock::new(Arc::new(view)),
            seeds: Arc::new(seed_updater),
            node_identity,
            locality,
            in_flight: InFlight::default(),
            retries: RetryBudget::default(),
            throttle: Throttle::default(),
            contention: Default::default(),
            buckets,
            time,
            append_groups: AppendGroups::default(),
            strong_context: Mutex::default(),
            tasks: Mutex::new(tasks),
            certificate: Arc::default(),
            host,
            wan_bypass: None,
            stale_replica: StaleReplica::default(),
        }
    }

    /// Returns the client's current view of the cluster.
    pub fn view(&self) -> Arc<View> {
        self.view.read().clone()
    }

    /// Returns the cluster time, by which values expire. It is refreshed with the bucket
    /// definitions.
    pub fn time(&self) -> &Arc<ClusterTime> {
        &self.time
    }

    /// Returns the state of the certificate in the client's profile, which follows its renewals.
    pub fn certificate(&self) -> Arc<CertificateState> {
        self.certificate.clone()
    }

    /// Closes the connections to all nodes.
    pub async fn close(&self) {
        self.tasks.lock().abort_all();
        if let Some(client) = self.wan_bypass.as_ref().and_then(WanBypass::connected) {
            Box::pin(client.close()).await;
        }
        if self.routes.close() {
            tokio::time::sleep(CLOSE_GRACE).await;
        }
        if let Some(dialer) = self.routes.network.dialer() {
            dialer.quic.close(CLOSE_GRACE).await;
        }
    }

    /// Fetches the view over `link` if that node reported a newer epoch.
    pub(crate) async fn catch_up(&self, link: &NodeLink, epoch: Epoch) {
        if epoch <= self.view().epoch() {
            return;
        }
        if let Ok(view) = fetch_view(link, self.routes.network.role()).await {
            let view = Arc::new(view);
            if self.install_view(view.clone()) && self.node_identity.is_none() {
                self.leave_removed_datacenter(&view);
                self.update_seeds(view);
            }
        }
    }

    /// Adds the members of a view to the profile's seeds, in the background.
    fn update_seeds(&self, view: Arc<View>) {
        let (seeds, routes) = (self.seeds.clone(), self.routes.clone());
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move { seeds.follow(&routes, view, None, DIAL_TIMEOUT).await });
    }

    /// Installs a view if it is newer than the current one. Returns true if it was installed.
    fn install_view(&self, view: Arc<View>) -> bool {
        let mut current = self.view.write();
        let is_newer = view.epoch() > current.epoch();
        if is_newer {
            *current = view;
            self.routes.set_members(&member_addresses(
                &current,
                self.node_identity,
                self.host.as_ref(),
            ));
        }
        is_newer
    }
}

/// Returns the members and the addresses at which a client dials them.
fn member_addresses(
    view: &View,
    node_identity: Option<NodeId>,
    host: Option<&HostNode>,
) -> Vec<(NodeId, Address)> {
    let address = |member: &Member| match (host, node_identity) {
        (Some(host), _) => host.address_of(member),
        (None, Some(_)) => member.address.clone(),
        (None, None) => member.address_for_clients().clone(),
    };
    view.members().iter().map(|member| (member.id, address(member))).collect()
}

pub(crate) fn unreachable(failures: BTreeMap<Address, SeedFailure>) -> ConnectError {
    let cause = failures.values().map(|(cause, _)| *cause).max();
    let tried = failures.into_iter().map(|(seed, (_, reason))| (seed.to_string(), reason));
    let cause = cause.unwrap_or(ConnectCause::NoResponse);
    ConnectError::Unreachable { tried: tried.collect(), cause }
}

/// Enough time to send the close frames. The client does not wait for acknowledgements.
const CLOSE_GRACE: Duration = Duration::from_millis(5);
