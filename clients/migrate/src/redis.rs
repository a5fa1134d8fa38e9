//! Makes a Redis database of Atoll equal to that of a running Redis or Valkey server.
//!
//! The copy scans the source and compares each key with the target, and then scans the target for
//! keys that the source lacks. It speaks the Redis protocol to both sides, so the gateway alone
//! decides how a value is stored. Every step can be repeated.

mod key;
mod source;

use std::{sync::Arc, time::Duration};

use atoll_client::{Client, bucket::Definition};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use key::KeyCopy;
use redis::{
    AsyncConnectionConfig, RedisConnectionInfo, RedisError, RedisResult,
    aio::MultiplexedConnection as Connection, cmd,
};
use serde::{Deserialize, Serialize};
pub use source::{Source, is_url};
use tokio::{io::DuplexStream, time::sleep};

use crate::Outcome;

/// The number of keys or elements that one step of a scan asks for.
const SCAN_COUNT: usize = 1000;

/// The number of keys that are compared at a time. Each holds at most a few mebibytes.
const KEYS_IN_FLIGHT: usize = 128;

/// The number of attempts at a key while it changes its type or the cluster is unavailable, and the
/// delay before the second one, which then doubles.
const ATTEMPTS_MAX: u32 = 7;
const FIRST_DELAY: Duration = Duration::from_millis(100);

/// A copy or a comparison.
pub struct RedisCopy {
    /// The server that is read.
    pub source: Source,
    /// The database of Atoll.
    pub target: Target,
    /// If false, the differences are only reported.
    pub writes: bool,
    /// If true, the keys that the source lacks are differences.
    pub finds_extra_keys: bool,
}

/// A Redis database of Atoll.
pub struct Target {
    connections: Vec<Connection>,
    client: Arc<Client>,
    bucket: Definition,
}

/// The point up to which a copy is complete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanPosition {
    /// The number of the shard that is being scanned. The target follows the last one.
    pub server: usize,
    /// The cursor of that scan.
    pub cursor: u64,
}

/// The result of one step.
pub struct Page {
    /// The keys, each with its state before the step.
    pub keys: Vec<(Vec<u8>, Outcome)>,
    /// The position of the next step, or `None` at the end.
    pub next: Option<ScanPosition>,
}

impl Target {
    /// Logs in to a gateway that serves this bucket as its database 0.
    ///
    /// # Errors
    /// The gateway refuses the token.
    pub fn connect(
        sockets: Vec<DuplexStream>,
        token: String,
        client: Arc<Client>,
        bucket: Definition,
    ) -> BoxFuture<'static, Result<Target, String>> {
        Box::pin(async move {
            let login = RedisConnectionInfo::default().set_password(token);
            let mut connections = Vec::new();
            for socket in sockets {
                // The gateway applies its own timeouts.
                let config = AsyncConnectionConfig::new().set_response_timeout(None);
                let (connection, driver) = Connection::new_with_config(&login, socket, config)
                    .await
                    .map_err(|error| error.to_string())?;
                tokio::spawn(driver);
                connections.push(connection);
            }
            Ok(Target { connections, client, bucket })
        })
    }

    /// Returns true if the database has no key.
    ///
    /// # Errors
    /// It cannot be scanned.
    pub fn is_empty(&self) -> BoxFuture<'_, Result<bool, String>> {
        Box::pin(async move {
            let mut cursor = 0;
            loop {
                let (next, keys) = retry(|| scan(self.connections[0].clone(), cursor))
                    .await
                    .map_err(|error| format!("cannot scan the bucket: {error}"))?;
                if next == 0 || !keys.is_empty() {
                    return Ok(keys.is_empty());
                }
                cursor = next;
            }
        })
    }
}

impl RedisCopy {
    /// Processes the keys of one step of a scan.
    ///
    /// # Errors
    /// A server has failed, so that any of these keys may still differ.
    pub fn step(&self, position: ScanPosition) -> BoxFuture<'_, Result<Page, String>> {
        Box::pin(async move {
            let shard = self.source.shards.get(position.server);
            let scanned = shard.unwrap_or(&self.target.connections[0]);
            let (cursor, mut keys) = retry(|| scan(scanned.clone(), position.cursor))
                .await
                .map_err(|error| format!("SCAN failed: {error}"))?;
            keys.sort_unstable();
            keys.dedup();
            let targets = self.target.connections.iter().cycle();
            let steps = keys
                .into_iter()
                .zip(targets)
                .map(|(key, target)| self.process(shard, target, key).boxed());
            let outcomes = stream::iter(Vec::from_iter(steps)).buffer_unordered(KEYS_IN_FLIGHT);
            let keys = outcomes.try_collect::<Vec<_>>().await?.into_iter().flatten().collect();
            let servers = self.source.shards.len() + usize::from(self.finds_extra_keys);
            let next = ScanPosition { server: position.server + usize::from(cursor == 0), cursor };
            Ok(Page { keys, next: (next.server < servers).then_some(next) })
        })
    }

    /// Compares a key of a shard, or else one of the target.
    async fn process(
        &self,
        shard: Option<&Connection>,
        target: &Connection,
        key: Vec<u8>,
    ) -> Result<Option<(Vec<u8>, Outcome)>, String> {
        let attempt = || async {
            match shard {
                Some(source) => KeyCopy::new(self, source, target, &key).run().await.map(Some),
                None => self.remove_if_extra(target.clone(), &key).await,
            }
        };
        match retry(attempt).await {
            Ok(outcome) => Ok(outcome.map(|outcome| (key, outcome))),
            Err(error) => Err(format!("cannot copy `{}`: {error}", key.escape_ascii())),
        }
    }

    async fn remove_if_extra(
        &self,
        mut target: Connection,
        key: &[u8],
    ) -> RedisResult<Option<Outcome>> {
        for shard in &self.source.shards {
            match cmd("EXISTS").arg(key).query_async(&mut shard.clone()).await {
                Ok(true) => return Ok(None),
                Err(error) if error.code() != Some("MOVED") => return Err(error),
                Ok(false) | Err(_) => {}
            }
        }
        // The key may have expired on both sides since the scan.
        let command = if self.writes { "DEL" } else { "EXISTS" };
        let existed: bool = cmd(command).arg(key).query_async(&mut target).await?;
        Ok(existed.then_some(Outcome::Extra))
    }
}

async fn scan(mut server: Connection, cursor: u64) -> RedisResult<(u64, Vec<Vec<u8>>)> {
    cmd("SCAN").arg(cursor).arg("COUNT").arg(SCAN_COUNT).query_async(&mut server).await
}

async fn retry<T, F: Future<Output = RedisResult<T>>>(attempt: impl Fn() -> F) -> RedisResult<T> {
    let is_transient = |error: &RedisError| {
        let codes = ["WRONGTYPE", "TRYAGAIN", "UNAVAILABLE", "UNCERTAIN", "OOM", "LOADING", "BUSY"];
        error.code().is_some_and(|code| codes.contains(&code))
    };
    for number in 0..ATTEMPTS_MAX - 1 {
        match attempt().await {
            Err(error) if is_transient(&error) => sleep(FIRST_DELAY * (1 << number)).await,
            result => return result,
        }
    }
    attempt().await
}
