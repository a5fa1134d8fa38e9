//! A cluster and its gateways on virtual time, behind a blocking interface.

use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::Duration,
};

use atoll_client::{
    Client, Kind, NodeId, Options, TransportSettings,
    bucket::{BucketSpec, Layout, Properties},
};
use atoll_gateway::{
    http::{self, HttpGateway},
    redis::{self, RedisGateway},
    tokens::{self, TokenStore},
};
use atoll_node_tests::cluster::{ClusterSpec, TestCluster};
use atoll_transport::rng::SeededRng;
use atoll_wire::{BucketPattern, Right, TokenSpec, bucket::PropertyUpdate};
use tokio::runtime::{Builder, Runtime};

use crate::{Endpoint, HttpTestClient, RedisEndpoint};

/// The time at the start, in 2030. Redis commands name absolute times, which must be less than 100
/// years away.
const START_MS: u64 = 1_900_000_000_000;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The number of times that [`VirtualCluster::until`] tests its condition.
const POLLS_MAX: u32 = 3000;

/// A cluster with the default settings of a testnet, in which no time passes between two calls.
///
/// To run requests concurrently, send them on several connections before reading any reply.
pub struct VirtualCluster {
    nodes: RefCell<TestCluster>,
    operator: Client,
    /// The last number that was given to a client or a token.
    last_number: Cell<u32>,
    runtime: Arc<Runtime>,
}

impl VirtualCluster {
    /// Starts the nodes, with up to three replicas.
    pub fn start(nodes: u8) -> VirtualCluster {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = Arc::new(runtime.expect("a runtime"));
        let spec = ClusterSpec {
            partitions: if nodes > 3 { 16 } else { 4 },
            gc_period: Some(atoll_node::GC_PERIOD),
            wall_ms: START_MS,
            ..ClusterSpec::new(nodes.into(), nodes.min(3))
        };
        let mut nodes = runtime.block_on(TestCluster::start_as(spec));
        nodes.enable_anti_entropy();
        let operator = runtime.block_on(connect(&nodes, 0));
        VirtualCluster { nodes: RefCell::new(nodes), operator, last_number: Cell::new(0), runtime }
    }

    /// Starts an HTTP gateway, and returns a client that may read and write all buckets.
    pub fn http(&self) -> HttpTestClient {
        let token = self.create_token(token_spec(&self.token_name(), Right::Write, "*"));
        let client = self.new_client();
        let _context = self.runtime.enter();
        let gateway = HttpGateway::new(client.clone(), TokenStore::start(client), Vec::new(), None);
        let serve = Arc::new(move |socket| http::serve_socket(gateway.clone(), socket));
        HttpTestClient {
            endpoint: Endpoint::Virtual { runtime: self.runtime.clone(), serve },
            token,
        }
    }

    /// Starts a Redis gateway for buckets of these kinds, which are named after them, or for the
    /// default database if there are none.
    pub fn redis(&self, kinds: &[&str]) -> RedisEndpoint {
        for name in kinds {
            match *name {
                "redis" | "redis-large" => {} // The gateway creates these.
                "map" => self.create(map_database(name)),
                kind => self.create_bucket(name, kind),
            }
        }
        self.serve_redis(if kinds.is_empty() { &["redis"] } else { kinds })
    }

    /// Starts a Redis gateway for existing buckets.
    pub fn serve_redis(&self, databases: &[&str]) -> RedisEndpoint {
        let spec = token_spec(&self.token_name(), Right::Manage, "*");
        let token = self.create_token(TokenSpec { options: "timeout 30s".into(), ..spec });
        let client = self.new_client();
        let databases = databases.iter().map(|name| (*name).to_owned()).collect();
        let gateway = self.runtime.block_on(async {
            RedisGateway::new(client.clone(), TokenStore::start(client), databases).await
        });
        let gateway = gateway.expect("the buckets can be databases");
        self.runtime.spawn(gateway.clone().maintain());
        let serve = Arc::new(move |socket| redis::serve_socket(gateway.clone(), socket));
        RedisEndpoint {
            endpoint: Endpoint::Virtual { runtime: self.runtime.clone(), serve },
            token,
        }
    }

    /// Runs requests with the Rust client of an operator.
    pub fn with_client<T>(&self, work: impl AsyncFnOnce(&Client) -> T) -> T {
        self.runtime.block_on(work(&self.operator))
    }

    /// Gives access to the nodes, for example to stop them or to cut their links.
    pub fn with_nodes<T>(&self, work: impl AsyncFnOnce(&mut TestCluster) -> T) -> T {
        self.runtime.block_on(work(&mut self.nodes.borrow_mut()))
    }

    /// Creates a bucket of a kind such as `strong`, with the default properties.
    pub fn create_bucket(&self, name: &str, kind: &str) {
        self.create(bucket_spec(name, kind.parse().expect("a kind")));
    }

    pub fn create(&self, spec: BucketSpec) {
        self.with_client(async |client| client.create_bucket(spec, &Options::default()).await)
            .expect("the bucket is created");
    }

    pub fn alter_bucket(&self, name: &str, update: PropertyUpdate) {
        self.with_client(async |client| {
            let (bucket, _) = client.bucket_named(name).await?;
            client.alter_bucket(bucket, update, &Options::default()).await
        })
        .expect("the bucket is altered");
    }

    pub fn set_default_ttl(&self, name: &str, ttl: Duration) {
        let ttl_ms = Some(ttl.as_millis().try_into().expect("a valid TTL"));
        let set = Properties { ttl_ms, ..Properties::default() };
        self.alter_bucket(name, PropertyUpdate { set, ..PropertyUpdate::default() });
    }

    pub fn drop_bucket(&self, name: &str) {
        self.with_client(async |client| {
            let (bucket, _) = client.bucket_named(name).await?;
            client.drop_bucket(bucket, &Options::default()).await
        })
        .expect("the bucket is dropped");
    }

    /// Returns a new token with a right on all buckets.
    pub fn token(&self, name: &str, allow: Right) -> String {
        self.create_token(token_spec(name, allow, "*"))
    }

    pub fn create_token(&self, spec: TokenSpec) -> String {
        self.with_client(async |client| tokens::create(client, spec).await).expect("a token").0
    }

    pub fn revoke_token(&self, name: &str) {
        let revoked = self.with_client(async |client| tokens::revoke(client, name).await);
        revoked.expect("the nodes are up").expect("the token exists");
    }

    /// Lets virtual time pass.
    pub fn sleep(&self, duration: Duration) {
        self.runtime.block_on(async { tokio::time::sleep(duration).await });
    }

    /// Lets virtual time pass until `condition` is true. Panics after five minutes of it.
    #[track_caller]
    pub fn until(&self, description: &str, mut condition: impl FnMut() -> bool) {
        for _ in 0..POLLS_MAX {
            if condition() {
                return;
            }
            self.sleep(POLL_INTERVAL);
        }
        panic!("timed out waiting until {description}");
    }

    /// Runs `work` while the clock follows real time. A Lua script needs this, because virtual time
    /// does not wait for its thread.
    pub fn in_real_time(&self, work: impl FnOnce()) {
        self.runtime.block_on(async { tokio::time::resume() });
        work();
        self.runtime.block_on(async { tokio::time::pause() });
    }

    fn next_number(&self) -> u32 {
        self.last_number.update(|number| number + 1);
        self.last_number.get()
    }

    fn token_name(&self) -> String {
        format!("gateway-{}", self.next_number())
    }

    fn new_client(&self) -> Arc<Client> {
        Arc::new(self.with_nodes(async |nodes| connect(nodes, self.next_number()).await))
    }
}

/// Connects a Rust client through n1. Each client of a cluster needs its own number.
pub async fn connect(cluster: &TestCluster, number: u32) -> Client {
    #[allow(clippy::disallowed_methods, reason = "the clocks of this test are correct")]
    let wall_ms = atoll_node::Clock::wall_ms(cluster.clock(NodeId(1)));
    let rng = SeededRng::from_seed(number.into());
    let settings = TransportSettings { seed: NodeId(1), remote_failover: true, wall_ms, rng };
    let port = cluster.network.port(NodeId(2000 + number));
    Client::connect_over(port, settings).await.expect("n1 is up")
}

/// Returns the definition of a bucket with the default layout and properties.
pub fn bucket_spec(name: &str, kind: Kind) -> BucketSpec {
    BucketSpec {
        name: name.into(),
        kind,
        n: None,
        datacenters: Vec::new(),
        layout: Layout::default(),
        properties: Properties::default(),
    }
}

/// Returns the definition of a Redis database that stores the elements of collections as rows.
pub fn map_database(name: &str) -> BucketSpec {
    let layout = Layout { index: Some("z".into()), ..Layout::sorted() };
    BucketSpec { layout, ..bucket_spec(name, Kind::Map) }
}

/// Returns the definition of a token. `buckets` is a comma-separated list of patterns.
pub fn token_spec(name: &str, allow: Right, buckets: &str) -> TokenSpec {
    let pattern = |text: &str| text.parse::<BucketPattern>().expect("a pattern");
    TokenSpec {
        name: name.into(),
        allow,
        buckets: buckets.split(',').map(pattern).collect(),
        until_ms: None,
        options: String::new(),
        is_link: false,
    }
}
