//! The shared state of the Redis gateway.

use std::{
    sync::{Arc, Weak, atomic::AtomicUsize},
    time::Instant,
};

use atoll_client::{
    Client, Kind, Options, RequestError,
    bucket::{BucketSpec, Definition, Layout, Properties, ResolveBucketError},
};
use atoll_ring::{Quorum, QuorumError, RingBucket};
use atoll_transport::Https;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{net::TcpListener, sync::watch, task::JoinSet, time::sleep};

use crate::{
    listener::{CLOSE_GRACE, Socket, accept},
    quota::Quotas,
    redis::{
        clock::TimeReports,
        connection,
        error::RedisError,
        scripting::ScriptEngine,
        store::{
            rows::{format::INDEX, sweep},
            strong::queue::StrongQueues,
        },
    },
    tokens::TokenStore,
};

/// The default bucket for database 0. It is created as a strong bucket if it does not exist.
pub const DEFAULT_DATABASE: &str = "redis";

/// The bucket that is created as a `map` database, whose collections have no size limit, if it is
/// named as a database and does not exist.
const LARGE_DATABASE: &str = "redis-large";

/// The Redis gateway: the state shared by all connections.
pub struct RedisGateway {
    this: Weak<RedisGateway>,
    pub(crate) client: Arc<Client>,
    pub(crate) tokens: TokenStore,
    /// The bucket names, indexed by database number.
    pub(crate) databases: Vec<String>,
    /// The first database that is known to be strong. Error messages suggest it.
    first_strong: Mutex<Option<usize>>,
    /// The bucket of each database at startup.
    buckets: Vec<RingBucket>,
    pub(crate) queues: StrongQueues,
    pub(crate) purges: sweep::PurgeQueue,
    pub(crate) scripts: ScriptEngine,
    pub(crate) time_reports: TimeReports,
    pub(crate) started: Instant,
    pub(crate) connections_total: AtomicUsize,
    pub(crate) commands_total: AtomicUsize,
    /// Set to true at shutdown, when no further commands are to be read. Each connection holds one
    /// receiver.
    pub(crate) closing: watch::Sender<bool>,
}

impl RedisGateway {
    /// Creates a gateway that serves the buckets in `databases`, which must not be empty, to
    /// holders of `tokens`.
    ///
    /// # Errors
    /// Fails if a bucket does not exist or has a kind or layout without a Redis equivalent.
    pub async fn new(
        client: Arc<Client>,
        tokens: TokenStore,
        databases: Vec<String>,
    ) -> Result<Arc<RedisGateway>, RequestError> {
        assert!(!databases.is_empty(), "at least one database is required");
        let mut buckets = Vec::new();
        for name in &databases {
            open_database(&client, name).await?;
            buckets.push(client.bucket_named(name).await?.1.on_ring());
        }
        let gateway = Arc::new_cyclic(|this| RedisGateway {
            this: this.clone(),
            client,
            tokens,
            databases,
            first_strong: Mutex::default(),
            buckets,
            queues: StrongQueues::default(),
            purges: sweep::PurgeQueue::default(),
            scripts: ScriptEngine::default(),
            time_reports: TimeReports::default(),
            started: Instant::now(),
            connections_total: AtomicUsize::new(0),
            commands_total: AtomicUsize::new(0),
            closing: watch::Sender::new(false),
        });
        gateway.update_first_strong().await;
        Ok(gateway)
    }

    /// Creates a gateway for this process alone, with the bucket of `options` as its database.
    /// Returns it with its only token, whose connections use the levels and the timeout of
    /// `options`.
    ///
    /// # Errors
    /// As for [`RedisGateway::new`].
    pub async fn private(
        client: Arc<Client>,
        options: &Options,
    ) -> Result<(Arc<RedisGateway>, String), RequestError> {
        let quorum = options.quorum;
        let mut defaults = String::new();
        let levels = [
            ("r", quorum.r),
            ("w", quorum.w),
            ("pr", quorum.pr),
            ("pw", quorum.pw),
            ("dw", quorum.dw),
        ];
        defaults.extend(
            levels.iter().filter_map(|(name, level)| Some(format!("{name} {} ", (*level)?))),
        );
        defaults.extend(quorum.n.map(|n| format!("n {n} ")));
        defaults.extend(options.timeout.map(|it| format!("timeout {}ms ", it.as_millis())));
        defaults.extend(quorum.sloppy.map(|is_sloppy| if is_sloppy { "sloppy" } else { "strict" }));
        let (tokens, token) = TokenStore::private(client.clone(), defaults);
        let databases = vec![options.bucket.clone().unwrap_or(DEFAULT_DATABASE.into())];
        Ok((RedisGateway::new(client, tokens, databases).await?, token))
    }

    /// Returns a reference for a task that serves several connections.
    pub(crate) fn shared(&self) -> Arc<RedisGateway> {
        self.this.upgrade().expect("the gateway exists only in an Arc")
    }

    /// Deletes expired collections. Never returns. [`serve`] runs this itself.
    pub fn maintain(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move { sweep::run(&self.client, &self.databases).await })
    }

    /// Succeeds if at least one database allows the quorum in `options`. Otherwise returns the
    /// reason why the database with the most replicas does not.
    pub(crate) fn check_quorum(&self, options: &Options) -> Result<(), QuorumError> {
        let request = self.client.quorum_request(options);
        let view = self.client.view();
        let results = self.buckets.iter().map(|bucket| {
            let replication = view.replication(*bucket).to;
            (Quorum::resolve(&request, &view, replication), view.replica_count(replication))
        });
        let best = results.max_by_key(|(quorum, replicas)| (quorum.is_ok(), *replicas));
        best.map_or(Ok(()), |(quorum, _)| quorum.map(drop))
    }

    /// Determines the database that errors suggest from the client's current definitions. Returns
    /// true if it has changed.
    pub(crate) async fn update_first_strong(&self) -> bool {
        let mut first_strong = None;
        for (index, name) in self.databases.iter().enumerate() {
            if self.client.bucket_named(name).await.is_ok_and(|(_, it)| it.kind == Kind::Strong) {
                first_strong = Some(index);
                break;
            }
        }
        std::mem::replace(&mut *self.first_strong.lock(), first_strong) != first_strong
    }

    /// Returns the error for a command that requires a strong bucket.
    pub(crate) fn strong_required_error(&self, command: &str) -> RedisError {
        let remedy = match *self.first_strong.lock() {
            Some(index) => {
                format!("SELECT {index} to use the strong bucket `{}`", self.databases[index])
            }
            None => "add a strong bucket (`atoll bucket create NAME --kind strong`) to --databases"
                .into(),
        };
        RedisError::strong_required(format_args!(
            "{command} requires a strong bucket: {remedy}, where a key can hold up to 1 MiB"
        ))
    }
}

/// Serves commands until `stop` completes. It then stops accepting connections, stops reading
/// commands a second later, and answers all that it has read. Dropping the future closes the
/// remaining connections.
///
/// The futures are boxed so that the gateway is compiled in this crate, which is optimized, and not
/// in the caller's.
pub fn serve(
    gateway: Arc<RedisGateway>,
    listener: TcpListener,
    tls: Option<Https>,
    stop: BoxFuture<'_, ()>,
) -> BoxFuture<'_, ()> {
    let shared = gateway.clone();
    let serve = move |socket, handle| async move {
        // a broken socket concerns only its client
        let _ = connection::serve(&shared, socket, handle).await;
    };
    Box::pin(async move {
        let mut maintenance = JoinSet::new(); // aborted on drop
        maintenance.spawn(gateway.clone().maintain());
        let (port_closed, mut is_port_closed) = watch::channel(false);
        maintenance.spawn(async move {
            let _ = is_port_closed.changed().await;
            sleep(CLOSE_GRACE).await;
            gateway.closing.send_replace(true);
        });
        accept(listener, tls, &port_closed, stop, serve).await;
    })
}

/// Serves one connection that was not accepted by a listener, e.g. an in-memory one. It has quotas
/// of its own.
pub fn serve_socket(gateway: Arc<RedisGateway>, socket: Box<dyn Socket>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let slot = Quotas::admit_alone().await;
        let _ = connection::serve(&gateway, socket, slot.handle()).await;
    })
}

/// Checks that a bucket can be a database. The error describes the problem and its remedy.
pub(crate) fn check_database(bucket: &Definition) -> Result<(), String> {
    let Definition { name, kind, layout, .. } = bucket;
    match kind {
        Kind::Map if layout.index.as_deref() == Some(INDEX) => Ok(()),
        Kind::Map => Err(format!(
            "bucket `{name}` has the options `--kind map{layout}`, but a Redis database needs \
             `--kind map --sorted --index {INDEX}`; create such a bucket, or name \
             `{LARGE_DATABASE}` in --databases or `redis_databases` to have one created"
        )),
        _ if layout.sorted || matches!(kind, Kind::Flag | Kind::Max) => Err(format!(
            "bucket kind `{kind}{layout}` has no Redis equivalent; remove bucket `{name}` from \
             --databases or `redis_databases`"
        )),
        _ => Ok(()),
    }
}

/// Checks that a bucket can be a database, after creating it if it is one of the default ones.
///
/// # Errors
/// As for [`RedisGateway::new`].
pub async fn open_database(client: &Client, name: &str) -> Result<(), RequestError> {
    let definition = match client.bucket_named(name).await {
        Err(RequestError::Bucket(ResolveBucketError::Unknown { .. }))
            if [DEFAULT_DATABASE, LARGE_DATABASE].contains(&name) =>
        {
            return create_database(client, name).await;
        }
        other => other?.1,
    };
    check_database(&definition).map_err(RequestError::Limit)?;
    let kind = definition.kind;
    if name == DEFAULT_DATABASE && kind != Kind::Strong {
        tracing::warn!(
            "bucket `{name}` has the kind `{kind}`, not `strong`: scripts, MULTI and SET NX are \
             rejected, and libraries that fall back to GET and SET can lose updates; name a strong \
             bucket in --databases"
        );
    }
    Ok(())
}

async fn create_database(client: &Client, name: &str) -> Result<(), RequestError> {
    let (kind, layout) = match name {
        LARGE_DATABASE => (Kind::Map, Layout { index: Some(INDEX.into()), ..Layout::sorted() }),
        _ => (Kind::Strong, Layout::default()),
    };
    let name = name.to_owned();
    let properties = Properties::default();
    let creation = BucketSpec { name, kind, n: None, datacenters: Vec::new(), layout, properties };
    client.create_bucket(creation, &Options::default()).await.map(drop)
}
