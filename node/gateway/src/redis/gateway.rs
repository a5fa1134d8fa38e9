//! The shared state of the Redis gateway.

use std::{
    sync::{Arc, atomic::AtomicUsize},
    time::Instant,
};

use atoll_client::{
    Client, Kind, Options, RequestError,
    bucket::{BucketSpec, Properties, ResolveBucketError},
};
use atoll_transport::Https;
use futures_util::future::BoxFuture;
use tokio::{net::TcpListener, sync::watch};

use crate::{
    listener::accept,
    redis::{connection, error::RedisError, store::strong::Latches},
    tokens::TokenStore,
};

/// The default bucket for database 0. It is created if it does not exist.
pub const DEFAULT_DATABASE: &str = "redis";

/// The Redis gateway: the state shared by all connections.
pub struct RedisGateway {
    pub(crate) client: Arc<Client>,
    pub(crate) tokens: TokenStore,
    /// The bucket names, indexed by database number.
    pub(crate) databases: Vec<String>,
    /// The first database that was strong at startup. Error messages suggest it.
    first_strong: Option<usize>,
    pub(crate) latches: Latches,
    pub(crate) started: Instant,
    pub(crate) connections_total: AtomicUsize,
    pub(crate) commands_total: AtomicUsize,
    /// Set to true at shutdown. Each connection holds one receiver.
    pub(crate) closing: watch::Sender<bool>,
}

impl RedisGateway {
    /// Creates a gateway that serves the buckets in `databases`, which must not be empty, to
    /// holders of `tokens`.
    ///
    /// # Errors
    /// Fails if a bucket does not exist or has a kind without a Redis equivalent.
    pub async fn new(
        client: Arc<Client>,
        tokens: TokenStore,
        databases: Vec<String>,
    ) -> Result<Arc<RedisGateway>, RequestError> {
        assert!(!databases.is_empty(), "at least one database is required");
        let mut kinds = Vec::new();
        for name in &databases {
            kinds.push(open_database(&client, name).await?);
        }
        Ok(Arc::new(RedisGateway {
            client,
            tokens,
            databases,
            first_strong: kinds.iter().position(|kind| *kind == Kind::Strong),
            latches: Latches::new(),
            started: Instant::now(),
            connections_total: AtomicUsize::new(0),
            commands_total: AtomicUsize::new(0),
            closing: watch::Sender::new(false),
        }))
    }

    /// Returns the error for a command that requires a strong bucket.
    pub(crate) fn strong_required_error(&self, command: &str) -> RedisError {
        let remedy = match self.first_strong {
            Some(index) => {
                format!("SELECT {index} to use the strong bucket `{}`", self.databases[index])
            }
            None => "add a strong bucket (`atoll bucket create NAME --kind strong`) to --databases"
                .into(),
        };
        let limit = match command {
            "EVAL" | "EVALSHA" => " supports only the standard lock scripts, not Lua, and",
            _ => "",
        };
        RedisError::unsupported(format_args!("{command}{limit} requires a strong bucket: {remedy}"))
    }
}

/// Serves commands until `stop` completes. Commands in progress are allowed to finish.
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
    Box::pin(async move { accept(listener, tls, &gateway.closing, stop, serve).await })
}

async fn open_database(client: &Client, name: &str) -> Result<Kind, RequestError> {
    match client.bucket_named(name).await.map(|(_, definition)| definition.kind) {
        Ok(kind @ (Kind::Flag | Kind::Max)) => Err(RequestError::Limit(format!(
            "bucket kind `{kind}` has no Redis equivalent; remove bucket `{name}` from \
                 --databases"
        ))),
        Err(RequestError::Bucket(ResolveBucketError::Unknown { .. }))
            if name == DEFAULT_DATABASE =>
        {
            let (name, properties) = (name.to_owned(), Properties::default());
            let creation = BucketSpec { name, kind: Kind::Map, n: None, properties };
            client.create_bucket(creation, &Options::default()).await.map(|_| Kind::Map)
        }
        other => other,
    }
}
