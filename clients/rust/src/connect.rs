//! Connection setup: fetches the view from the first seed that responds, then connects to all
//! members.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_ring::{Address, Epoch, Member, NodeId, View, ViewUpdate};
use atoll_transport::{
    DialError, ExpectedPeer, Identity, Link, Peers, Quic, Renewal, tls::IDLE_TIMEOUT,
};
use atoll_wire::{
    BucketId, BucketsQuery, Channel, Envelope, Reply, Request, Role, ViewQuery, bucket::Registry,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::{task::JoinSet, time::Instant};

use crate::{
    ConnectCause, ConnectError, Profile, buckets::BucketCache, in_flight::InFlight,
    log::AppendGroups, retries::RetryBudget, seeds::SeedUpdater, strong::step_of,
    throttle::Throttle,
};

/// A connection to a cluster. Cheap to share behind an `Arc`; all methods take `&self`.
///
/// The client rereads the certificate, key and authority of its profile every two seconds, and
/// moves its connections to a renewed certificate without interrupting requests.
pub struct Client {
    quic: Quic,
    pub(crate) peers: Arc<Peers>,
    view: RwLock<Arc<View>>,
    seeds: SeedUpdater,
    /// The node on whose behalf this client acts, if it uses a node certificate.
    pub(crate) node_identity: Option<NodeId>,
    /// Nodes that timed out or are not serving, and the time until which they are tried last.
    suspects: Mutex<BTreeMap<NodeId, Instant>>,
    pub(crate) in_flight: InFlight,
    pub(crate) retries: RetryBudget,
    pub(crate) throttle: Throttle,
    pub(crate) contention: crate::contention::ContentionTracker,
    pub(crate) buckets: BucketCache,
    pub(crate) append_groups: AppendGroups,
    /// The causal context with the highest Paxos step among all replies about strong keys.
    strong_context: Mutex<Bytes>,
    /// The task that reloads the certificate. Dropping the set ends it.
    renewal: Mutex<JoinSet<()>>,
}

impl Client {
    /// Returns the newest strong context that this client has received.
    pub(crate) fn strong_context(&self) -> Bytes {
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
            Some(node) => Identity::load_for_node(ca, certificate, key, node)?,
            None => Identity::load(ca, certificate, key)?,
        };
        if profile.seeds.is_empty() {
            return Err(ConnectError::NoSeeds);
        }
        let quic = Quic::bind_outbound(&identity)?;
        let mut dials = JoinSet::new();
        // Stagger the dials. A healthy seed responds before the next one is dialed, which saves the
        // nodes most handshakes from short-lived programs.
        let first = rand::random_range(0..profile.seeds.len());
        for (position, seed) in
            (0..).zip(profile.seeds.iter().cycle().skip(first)).take(profile.seeds.len())
        {
            let discovery = discover(quic.clone(), profile.clone(), seed.clone(), node_identity);
            dials.spawn(async move {
                tokio::time::sleep(SEED_DIAL_INTERVAL * position).await;
                discovery.await
            });
        }
        let (mut tried, mut cause) = (Vec::new(), ConnectCause::NoResponse);
        while let Some(dial) = dials.join_next().await {
            match dial.expect("dials do not panic") {
                (_, Ok((view, registry))) => {
                    let buckets = BucketCache::new(registry);
                    let peers = Peers::new(quic.clone(), role_for(node_identity), node_identity);
                    peers.enforce_revocations(buckets.access());
                    let view = RwLock::new(Arc::new(view));
                    let mut renewal = JoinSet::new();
                    renewal.spawn(renew_certificate(quic.clone(), identity, peers.clone()));
                    let client = Client {
                        quic,
                        peers,
                        view,
                        seeds: SeedUpdater::for_profile(profile),
                        node_identity,
                        suspects: Mutex::default(),
                        in_flight: InFlight::default(),
                        retries: RetryBudget::default(),
                        throttle: Throttle::default(),
                        contention: Default::default(),
                        buckets,
                        append_groups: AppendGroups::default(),
                        strong_context: Mutex::default(),
                        renewal: Mutex::new(renewal),
                    };
                    client.update_peers(&client.view());
                    client.seeds.update(client.view()).await;
                    return Ok(client);
                }
                (seed, Err((seed_cause, reason))) => {
                    tried.push((seed.to_string(), reason));
                    cause = cause.max(seed_cause);
                }
            }
        }
        tried.sort();
        Err(ConnectError::Unreachable { tried, cause })
    }

    /// Returns the client's current view of the cluster.
    pub fn view(&self) -> Arc<View> {
        self.view.read().clone()
    }

    /// Closes the connections to all nodes.
    pub async fn close(&self) {
        self.renewal.lock().abort_all();
        self.peers.close();
        self.quic.close(CLOSE_GRACE).await;
    }

    /// Marks a node as suspect because it timed out or reported that it is not serving. A killed
    /// process does not close its connections, so they appear alive for
    /// [`atoll_transport::tls::IDLE_TIMEOUT`]. Other nodes are tried first during that time.
    pub(crate) fn suspect(&self, node: NodeId) {
        let until = Instant::now() + IDLE_TIMEOUT;
        self.suspects.lock().insert(node, until);
    }

    /// Ends the suspicion of a node that has served a request.
    pub(crate) fn clear_suspicion(&self, node: NodeId) {
        self.suspects.lock().remove(&node);
    }

    /// Returns true if a node recently timed out or is not serving.
    pub(crate) fn is_suspect(&self, node: NodeId) -> bool {
        let suspects = self.suspects.lock();
        suspects.get(&node).is_some_and(|until| *until > Instant::now())
    }

    /// Fetches the view over `link` if that node reported a newer epoch.
    pub(crate) async fn catch_up(&self, link: &Link, epoch: Epoch) {
        if epoch <= self.view().epoch() {
            return;
        }
        if let Ok(view) = fetch_view(link, role_for(self.node_identity)).await {
            let view = Arc::new(view);
            if self.install_view(view.clone()) {
                self.seeds.update(view).await;
            }
        }
    }

    /// Installs a view if it is newer than the current one. Returns true if it was installed.
    fn install_view(&self, view: Arc<View>) -> bool {
        let mut current = self.view.write();
        let is_newer = view.epoch() > current.epoch();
        if is_newer {
            *current = view;
            self.update_peers(&current);
        }
        is_newer
    }

    fn update_peers(&self, view: &View) {
        let address = |member: &Member| match self.node_identity {
            Some(_) => (member.id, member.address.clone()),
            None => (member.id, member.address_for_clients().clone()),
        };
        self.peers.set(&view.members().iter().map(address).collect::<Vec<_>>());
    }
}

/// The delay between dialing one seed and the next.
const SEED_DIAL_INTERVAL: Duration = Duration::from_millis(50);

/// Enough time to send the close frames. The client does not wait for acknowledgements.
const CLOSE_GRACE: Duration = Duration::from_millis(5);

/// The timeout for fetching a view, so that an unresponsive node cannot stall the request that
/// triggered the fetch.
const VIEW_TIMEOUT_MS: u32 = 2000;

/// The time for which a busy seed is retried. Many programs may start at the same moment.
pub const BUSY_SEED_TIMEOUT: Duration = Duration::from_secs(20);

/// Reloads the client's certificate, and replaces the links after each renewal.
async fn renew_certificate(quic: Quic, identity: Identity, peers: Arc<Peers>) {
    Renewal::for_client(quic, &identity).run_with(|| peers.replace_links()).await;
}

/// Fetches the view and the bucket definitions from a seed, retrying while the seed is busy.
async fn discover(
    quic: Quic,
    profile: Profile,
    seed: Address,
    node_identity: Option<NodeId>,
) -> (Address, Result<(View, Registry), (ConnectCause, String)>) {
    let until = Instant::now() + BUSY_SEED_TIMEOUT;
    loop {
        let result = try_discover(&quic, &profile, &seed, node_identity).await;
        if !matches!(result, Err((ConnectCause::Busy, _))) || Instant::now() >= until {
            return (seed, result);
        }
        // Add jitter so that clients do not all retry at once.
        tokio::time::sleep(Duration::from_millis(rand::random_range(50..500))).await;
    }
}

async fn try_discover(
    quic: &Quic,
    profile: &Profile,
    seed: &Address,
    node_identity: Option<NodeId>,
) -> Result<(View, Registry), (ConnectCause, String)> {
    let link = quic
        .dial(seed, ExpectedPeer::AnyNode, role_for(node_identity), node_identity)
        .await
        .map_err(|error| (connect_cause(&error), error.to_string()))?;
    if link.cluster() != profile.cluster {
        let reason = format!("belongs to cluster {}, not {}", link.cluster(), profile.cluster);
        return Err((ConnectCause::Refused, reason));
    }
    let view = fetch_view(&link, role_for(node_identity)).await?;
    // If the node cannot provide the definitions now, they are fetched when a name fails to
    // resolve.
    let registry = fetch_buckets(&link, role_for(node_identity), view.bucket_n()).await;
    let registry = registry.unwrap_or_else(|| Registry::new(view.bucket_n()));
    Ok((view, registry))
}

/// Classifies a failed dial.
fn connect_cause(error: &DialError) -> ConnectCause {
    match error {
        DialError::NoResponse | DialError::Unresolved(_) => ConnectCause::NoResponse,
        DialError::Busy => ConnectCause::Busy,
        DialError::Version => ConnectCause::Version,
        DialError::Clock => ConnectCause::Clock,
        DialError::Revoked => ConnectCause::Revoked,
        DialError::Address(_) | DialError::Handshake(_) | DialError::Refused(_) => {
            ConnectCause::Refused
        }
    }
}

/// Returns the role to use for requests that both clients and nodes may send.
fn role_for(node_identity: Option<NodeId>) -> Role {
    if node_identity.is_some() { Role::Node } else { Role::Client }
}

/// Returns an envelope for requests that are sent before the client has a view.
fn bootstrap_envelope(role: Role) -> Envelope {
    Envelope {
        epoch: Epoch(0),
        remaining_ms: VIEW_TIMEOUT_MS,
        operation: 0,
        bucket: BucketId([0; 16]),
        trace: false,
        role,
    }
}

async fn fetch_buckets(link: &Link, role: Role, replicas: u8) -> Option<Registry> {
    let request = Request::Buckets(BucketsQuery { known_digest: 0, tokens: None });
    let envelope = bootstrap_envelope(role);
    let call = link.call(Channel::Control, &envelope, &request);
    let limit = Duration::from_millis(u64::from(VIEW_TIMEOUT_MS));
    match tokio::time::timeout(limit, call).await {
        Ok(Ok((_, Reply::Buckets(reply)))) => Registry::decode(&reply.registry, replicas).ok(),
        Ok(Ok(_) | Err(_)) | Err(_) => None,
    }
}

pub(crate) async fn fetch_view(link: &Link, role: Role) -> Result<View, (ConnectCause, String)> {
    let envelope = bootstrap_envelope(role);
    let request = Request::View(ViewQuery { known_epoch: 0 });
    let call = link.call(Channel::Control, &envelope, &request);
    let limit = Duration::from_millis(u64::from(VIEW_TIMEOUT_MS));
    let refusal = |reason: String| Err((ConnectCause::Refused, reason));
    match tokio::time::timeout(limit, call).await {
        Ok(Ok((_, Reply::View(reply)))) => match postcard::from_bytes(&reply.view) {
            Ok(ViewUpdate::View(view)) => Ok(*view),
            Ok(ViewUpdate::Entries(_)) => {
                refusal("sent view changes instead of a full view".into())
            }
            Err(error) => refusal(format!("sent an invalid view: {error}")),
        },
        Ok(Ok((_, Reply::Failed(failure)))) => refusal(failure.to_string()),
        Ok(Ok(_)) => refusal("replied with something other than a view".into()),
        Ok(Err(error)) => refusal(error.to_string()),
        Err(_) => {
            Err((ConnectCause::Busy, format!("did not send a view within {VIEW_TIMEOUT_MS} ms")))
        }
    }
}
