//! The door: what all connections share.

use std::{
    sync::{Arc, atomic::AtomicUsize},
    time::Instant,
};

use atoll_client::{
    Client, Kind, Options, RequestError,
    bucket::{Creation, Properties, Unresolved},
};
use atoll_transport::Https;
use futures_util::future::BoxFuture;
use tokio::{net::TcpListener, sync::watch};

use crate::{
    listener::accept,
    redis::{budget::Budget, connection, error::Error, store::strong::Latches},
    tokens::Tokens,
};

/// The bucket that is database 0 unless the operator names others. It is created if it is missing.
pub const DEFAULT_DATABASE: &str = "redis";

/// Everything that connections share.
pub struct Door {
    pub(crate) client: Arc<Client>,
    pub(crate) tokens: Tokens,
    /// The names of buckets, by the index that SELECT takes.
    pub(crate) databases: Vec<String>,
    /// The first database that was strong at the start. Refusals point to it.
    first_strong: Option<usize>,
    pub(crate) budget: Budget,
    pub(crate) latches: Latches,
    pub(crate) started: Instant,
    pub(crate) connections_total: AtomicUsize,
    pub(crate) commands_total: AtomicUsize,
    /// True when the door closes. Each connection holds one receiver.
    pub(crate) closing: watch::Sender<bool>,
}

impl Door {
    /// A door to these buckets, of which there is at least one, for whoever has one of these tokens.
    ///
    /// # Errors
    /// A bucket does not exist, or holds values that Redis has no type for.
    pub async fn new(
        client: Arc<Client>,
        tokens: Tokens,
        databases: Vec<String>,
    ) -> Result<Arc<Door>, RequestError> {
        assert!(!databases.is_empty(), "a connection begins in database 0");
        let mut kinds = Vec::new();
        for name in &databases {
            kinds.push(open_database(&client, name).await?);
        }
        Ok(Arc::new(Door {
            client,
            tokens,
            databases,
            first_strong: kinds.iter().position(|kind| *kind == Kind::Strong),
            budget: Budget::default(),
            latches: Latches::new(),
            started: Instant::now(),
            connections_total: AtomicUsize::new(0),
            commands_total: AtomicUsize::new(0),
            closing: watch::Sender::new(false),
        }))
    }

    /// The refusal of a command that only a strong bucket can keep the promise of.
    pub(crate) fn needs_order(&self, what: &str) -> Error {
        let way_out = match self.first_strong {
            Some(index) => format!("SELECT {index}, the strong bucket `{}`", self.databases[index]),
            None => "add a strong bucket (`atoll bucket create NAME --kind strong`) to --databases"
                .into(),
        };
        Error::refused(format_args!("{what} needs one order of all writes: {way_out}"))
    }
}

/// Answers commands until `stop`. Commands that have begun by then are answered.
///
/// The futures are boxed so that the gateway is compiled in this crate, which is optimized, and not
/// in the caller's.
pub fn serve(
    door: Arc<Door>,
    listener: TcpListener,
    tls: Option<Https>,
    stop: BoxFuture<'_, ()>,
) -> BoxFuture<'_, ()> {
    let shared = door.clone();
    let serve = move |socket| async move {
        let _ = connection::serve(&shared, socket).await; // a broken socket concerns only its client
    };
    let full = b"-ERR max number of clients reached\r\n";
    Box::pin(async move { accept(listener, tls, full, &door.closing, stop, serve).await })
}

async fn open_database(client: &Client, name: &str) -> Result<Kind, RequestError> {
    match client.bucket_named(name).await.map(|(_, definition)| definition.kind) {
        Ok(kind @ (Kind::Flag | Kind::Max)) => Err(RequestError::Limit(format!(
            "Redis has no type for the kind `{kind}`; leave the bucket `{name}` out of --databases"
        ))),
        Err(RequestError::Bucket(Unresolved::Unknown { .. })) if name == DEFAULT_DATABASE => {
            let (name, properties) = (name.to_owned(), Properties::default());
            let creation = Creation { name, kind: Kind::Map, n: None, properties };
            client.create_bucket(creation, &Options::default()).await.map(|_| Kind::Map)
        }
        other => other,
    }
}
