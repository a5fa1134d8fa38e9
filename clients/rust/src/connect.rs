//! From a profile to a client: the first seed that answers gives the view, then all members are connected.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use atoll_ring::{Epoch, NodeId, Update, View};
use atoll_transport::{DialError, Expect, Identity, Link, Peers, Quic, tls::IDLE_LIMIT};
use atoll_wire::{
    BucketId, BucketsQuery, Envelope, Lane, Reply, Request, Role, ViewQuery, bucket::Registry,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::{task::JoinSet, time::Instant};

use crate::{
    ConnectError, Obstacle, Profile, buckets::Buckets, in_flight::InFlight, retries::Retries,
    seeds::Seeds, strong::step_of, throttle::Throttle,
};

/// A connection to a cluster. Cheap to share behind an `Arc`; all methods take `&self`.
pub struct Client {
    quic: Quic,
    pub(crate) peers: Arc<Peers>,
    view: RwLock<Arc<View>>,
    seeds: Seeds,
    /// The node for which this client speaks, if its certificate is a node's.
    pub(crate) speaks_for: Option<NodeId>,
    /// Nodes that let us wait in vain or do not serve, and until when they are asked last.
    suspects: Mutex<BTreeMap<NodeId, Instant>>,
    pub(crate) in_flight: InFlight,
    pub(crate) retries: Retries,
    pub(crate) throttle: Throttle,
    pub(crate) buckets: Buckets,
    /// How far strong keys are, of all that answers about them have said.
    heard: Mutex<Bytes>,
}

impl Client {
    /// How far strong keys are, as far as we have heard.
    pub(crate) fn heard(&self) -> Bytes {
        self.heard.lock().clone()
    }

    /// An answer about a strong key has come.
    pub(crate) fn hear(&self, how_far: &Bytes) {
        let mut heard = self.heard.lock();
        if step_of(how_far) > step_of(&heard) {
            heard.clone_from(how_far);
        }
    }

    /// Connects to whichever seed answers first and learns the cluster from it.
    ///
    /// # Errors
    /// See [`ConnectError`]. Seeds are dialled one soon after the other, so a cluster that is down is reported a little after
    /// [`atoll_transport::tls::DIAL_LIMIT`]. A node that answers and is busy is waited for, for `CROWD_PATIENCE`.
    pub async fn connect(profile: &Profile) -> Result<Self, ConnectError> {
        Self::connect_boxed(profile, None).await
    }

    /// The same with the certificate of a node. So a host that shall become a node speaks with the cluster before its node
    /// runs: it may register, join and ask how the others are, and reads and writes nothing.
    ///
    /// # Errors
    /// As [`Client::connect`].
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
        speaks_for: Option<NodeId>,
    ) -> Result<Self, ConnectError> {
        let identity = Identity::load(&profile.ca, &profile.certificate, &profile.key)?;
        let target = *profile.seeds.first().ok_or(ConnectError::NoSeeds)?;
        let quic = Quic::for_dialling(target, &identity)?;
        let mut dials = JoinSet::new();
        // one that is up answers before the next is asked, which spares the nodes most handshakes of short-lived programs
        let first = rand::random_range(0..profile.seeds.len());
        for (turn, seed) in
            (0..).zip(profile.seeds.iter().cycle().skip(first)).take(profile.seeds.len())
        {
            let learned = learn(quic.clone(), profile.clone(), *seed, speaks_for);
            dials.spawn(async move {
                tokio::time::sleep(SEED_PAUSE * turn).await;
                learned.await
            });
        }
        let (mut tried, mut obstacle) = (Vec::new(), Obstacle::Silence);
        while let Some(dial) = dials.join_next().await {
            match dial.expect("dials do not panic") {
                (_, Ok((view, registry))) => {
                    let buckets = Buckets::of(registry);
                    let peers = Peers::new(quic.clone(), role_for(speaks_for), speaks_for);
                    peers.obey(buckets.access());
                    let view = RwLock::new(Arc::new(view));
                    let client = Client {
                        quic,
                        peers,
                        view,
                        seeds: Seeds::of(profile),
                        speaks_for,
                        suspects: Mutex::default(),
                        in_flight: InFlight::default(),
                        retries: Retries::default(),
                        throttle: Throttle::default(),
                        buckets,
                        heard: Mutex::default(),
                    };
                    client.follow(&client.view());
                    client.seeds.follow(client.view()).await;
                    return Ok(client);
                }
                (seed, Err((found, reason))) => {
                    tried.push((seed.to_string(), reason));
                    obstacle = obstacle.max(found);
                }
            }
        }
        tried.sort();
        Err(ConnectError::Unreachable { tried, obstacle })
    }

    /// The view this client works with.
    pub fn view(&self) -> Arc<View> {
        self.view.read().clone()
    }

    /// Says goodbye to all nodes.
    pub async fn close(&self) {
        self.peers.close();
        self.quic.close(GOODBYE).await;
    }

    /// A node did not answer in time, or says that it does not serve now. A process that was killed does not say goodbye, so its connection looks alive for
    /// [`atoll_transport::tls::IDLE_LIMIT`]; so long the others are asked first.
    pub(crate) fn suspect(&self, node: NodeId) {
        let until = Instant::now() + IDLE_LIMIT;
        self.suspects.lock().insert(node, until);
    }

    /// Whether a node let us wait in vain lately, or does not serve.
    pub(crate) fn is_suspect(&self, node: NodeId) -> bool {
        let suspects = self.suspects.lock();
        suspects.get(&node).is_some_and(|until| *until > Instant::now())
    }

    /// Somebody is ahead of us: take his view.
    pub(crate) async fn catch_up(&self, link: &Link, epoch: Epoch) {
        if epoch <= self.view().epoch() {
            return;
        }
        if let Ok(view) = fetch_view(link, role_for(self.speaks_for)).await {
            let view = Arc::new(view);
            if self.take_over(view.clone()) {
                self.seeds.follow(view).await;
            }
        }
    }

    /// Works with a view from now on, if it is newer.
    fn take_over(&self, view: Arc<View>) -> bool {
        let mut held = self.view.write();
        let is_newer = view.epoch() > held.epoch();
        if is_newer {
            *held = view;
            self.follow(&held);
        }
        is_newer
    }

    fn follow(&self, view: &View) {
        let members: Vec<(NodeId, SocketAddr)> =
            view.members().iter().map(|member| (member.id, member.address)).collect();
        self.peers.set(&members);
    }
}

/// How long a seed may take to answer before the next is dialled, too.
const SEED_PAUSE: Duration = Duration::from_millis(50);

/// Enough for the goodbye to leave; nobody has to confirm it.
const GOODBYE: Duration = Duration::from_millis(5);

/// How long a node may take to send its view. Who does not answer this, too, must not hold up who asked for more.
const VIEW_LIMIT_MS: u32 = 2000;

/// How long a node is waited for that answers and has too much to do: many programs may begin at the same moment.
pub const CROWD_PATIENCE: Duration = Duration::from_secs(20);

/// Learns the cluster from a seed, in as many attempts as it takes while somebody is there.
async fn learn(
    quic: Quic,
    profile: Profile,
    seed: SocketAddr,
    speaks_for: Option<NodeId>,
) -> (SocketAddr, Result<(View, Registry), (Obstacle, String)>) {
    let until = Instant::now() + CROWD_PATIENCE;
    loop {
        let learned = learn_once(&quic, &profile, seed, speaks_for).await;
        if !matches!(learned, Err((Obstacle::Crowd, _))) || Instant::now() >= until {
            return (seed, learned);
        }
        // not all at the same moment again
        tokio::time::sleep(Duration::from_millis(rand::random_range(50..500))).await;
    }
}

async fn learn_once(
    quic: &Quic,
    profile: &Profile,
    seed: SocketAddr,
    speaks_for: Option<NodeId>,
) -> Result<(View, Registry), (Obstacle, String)> {
    let link = quic
        .dial(seed, Expect::AnyNode, role_for(speaks_for), speaks_for)
        .await
        .map_err(|error| (obstacle(&error), error.to_string()))?;
    if link.cluster() != profile.cluster {
        let what = format!("is of cluster {}, not {}", link.cluster(), profile.cluster);
        return Err((Obstacle::Refusal, what));
    }
    let view = fetch_view(&link, role_for(speaks_for)).await?;
    // a node that cannot tell them now is asked again when a name leads nowhere
    let registry = fetch_buckets(&link, role_for(speaks_for), view.bucket_n()).await;
    let registry = registry.unwrap_or_else(|| Registry::new(view.bucket_n()));
    Ok((view, registry))
}

/// What a failed dial says about the way.
fn obstacle(error: &DialError) -> Obstacle {
    match error {
        DialError::Silence => Obstacle::Silence,
        DialError::Busy => Obstacle::Crowd,
        DialError::Version => Obstacle::Version,
        DialError::Clock => Obstacle::Clock,
        DialError::Revoked => Obstacle::Revocation,
        DialError::Address(_) | DialError::Handshake(_) | DialError::Refused(_) => {
            Obstacle::Refusal
        }
    }
}

/// In which role requests are sent that a client may send too.
fn role_for(speaks_for: Option<NodeId>) -> Role {
    if speaks_for.is_some() { Role::Node } else { Role::Client }
}

/// An envelope of somebody who knows nothing of the cluster yet.
fn first_envelope(role: Role) -> Envelope {
    Envelope {
        epoch: Epoch(0),
        left_ms: VIEW_LIMIT_MS,
        operation: 0,
        bucket: BucketId([0; 16]),
        trace: false,
        role,
    }
}

async fn fetch_buckets(link: &Link, role: Role, replicas: u8) -> Option<Registry> {
    let request = Request::Buckets(BucketsQuery { have: 0 });
    let envelope = first_envelope(role);
    let call = link.call(Lane::Control, &envelope, &request);
    let limit = Duration::from_millis(u64::from(VIEW_LIMIT_MS));
    match tokio::time::timeout(limit, call).await {
        Ok(Ok((_, Reply::Buckets(known)))) => Registry::decode(&known.registry, replicas).ok(),
        Ok(Ok(_) | Err(_)) | Err(_) => None,
    }
}

pub(crate) async fn fetch_view(link: &Link, role: Role) -> Result<View, (Obstacle, String)> {
    let envelope = first_envelope(role);
    let request = Request::View(ViewQuery { have: 0 });
    let call = link.call(Lane::Control, &envelope, &request);
    let limit = Duration::from_millis(u64::from(VIEW_LIMIT_MS));
    let refusal = |reason: String| Err((Obstacle::Refusal, reason));
    match tokio::time::timeout(limit, call).await {
        Ok(Ok((_, Reply::View(reply)))) => match postcard::from_bytes(&reply.view) {
            Ok(Update::View(view)) => Ok(*view),
            Ok(Update::Entries(_)) => refusal("sent entries to somebody who has no view".into()),
            Err(error) => refusal(format!("sent no view: {error}")),
        },
        Ok(Ok((_, Reply::Failed(failure)))) => refusal(failure.to_string()),
        Ok(Ok(_)) => refusal("sent no view".into()),
        Ok(Err(error)) => refusal(error.to_string()),
        Err(_) => Err((Obstacle::Crowd, format!("sent no view within {VIEW_LIMIT_MS} ms"))),
    }
}
