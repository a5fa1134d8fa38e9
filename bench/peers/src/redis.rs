//! The RESP driver for Redis and compatible servers.
//!
//! Each worker has its own connection, because `WAIT` blocks later commands on the same connection.
//! `SET` and `WAIT` are pipelined, so a put takes one round trip.
//!
//! The primary replies to `SET` after an fsync if it runs with `appendfsync always`. `WAIT n`
//! counts replicas that have *received* the write, whether or not they have fsynced it.
//! `WAITAOF 1 n` counts replicas that have fsynced it.

use std::time::Duration;

use ::redis::{
    AsyncConnectionConfig, Client, Pipeline, Value, aio::MultiplexedConnection, cmd, pipe,
};
use async_trait::async_trait;
use bytes::Bytes;
use serde::Deserialize;

use crate::{PeerError, PeerStore, StoreGuarantee};

/// The settings of a Redis primary.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RedisPeerSettings {
    /// Host and port of the primary.
    pub address: String,
    /// The number of replicas that must receive a put.
    pub wait: Option<u32>,
    /// The number of replicas that must fsync a put. Requires Redis 7.2.
    pub waitaof: Option<u32>,
}

/// The replicas that a put waits for: `WAIT n` or `WAITAOF 1 n`.
#[derive(Clone, Copy)]
enum ReplicaWait {
    Received(u32),
    Fsynced(u32),
}

pub(crate) struct Redis {
    client: Client,
    connection: MultiplexedConnection,
    wait: ReplicaWait,
    timeout: Duration,
}

impl Redis {
    pub async fn connect(
        settings: &RedisPeerSettings,
        timeout: Duration,
    ) -> Result<Redis, PeerError> {
        let client = Client::open(format!("redis://{}", settings.address))?;
        let received = ReplicaWait::Received(settings.wait.unwrap_or(0));
        Redis::open(client, settings.waitaof.map_or(received, ReplicaWait::Fsynced), timeout).await
    }

    async fn open(
        client: Client,
        wait: ReplicaWait,
        timeout: Duration,
    ) -> Result<Redis, PeerError> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(timeout))
            .set_response_timeout(None); // the workers apply their own timeout
        let connection = client.get_multiplexed_async_connection_with_config(&config).await?;
        Ok(Redis { client, connection, wait, timeout })
    }

    /// Returns a section of `INFO`, as lines of `name:value`.
    async fn section(&mut self, name: &str) -> Result<String, PeerError> {
        Ok(cmd("INFO").arg(name).query_async(&mut self.connection).await?)
    }

    /// Returns the value of one field of `INFO`.
    async fn info(&mut self, section: &str, name: &str) -> Result<String, PeerError> {
        let text = self.section(section).await?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let absent = || PeerError(format!("INFO {section} has no field {name}"));
        Ok(value.ok_or_else(absent)?.trim().to_owned())
    }

    /// Returns the fsync policy: `always`, `everysec` or `no`.
    async fn fsync(&mut self) -> Result<String, PeerError> {
        if self.info("persistence", "aof_enabled").await? == "0" {
            return Ok("no".into());
        }
        let query = cmd("CONFIG").arg("GET").arg("appendfsync").to_owned();
        let (_, value): (String, String) = query.query_async(&mut self.connection).await?;
        Ok(value)
    }

    async fn supports(&mut self, command: &str) -> Result<bool, PeerError> {
        let query = cmd("COMMAND").arg("INFO").arg(command).to_owned();
        let entries: Vec<Value> = query.query_async(&mut self.connection).await?;
        Ok(entries.iter().any(|it| *it != Value::Nil))
    }

    /// Appends `WAIT` or `WAITAOF` to a put, if one is configured.
    fn append_wait(&self, put: &mut Pipeline) {
        let ms = self.timeout.as_millis() as u64;
        match self.wait {
            ReplicaWait::Received(0) => {}
            ReplicaWait::Received(replicas) => {
                put.cmd("WAIT").arg(replicas).arg(ms);
            }
            ReplicaWait::Fsynced(replicas) => {
                put.cmd("WAITAOF").arg(1).arg(replicas).arg(ms);
            }
        }
    }
}

#[async_trait(?Send)]
impl PeerStore for Redis {
    async fn open_another(&self) -> Result<Box<dyn PeerStore>, PeerError> {
        Ok(Box::new(Redis::open(self.client.clone(), self.wait, self.timeout).await?))
    }

    async fn guarantee(&mut self) -> Result<StoreGuarantee, PeerError> {
        let version = self.info("server", "redis_version").await?;
        if self.info("replication", "role").await? != "master" {
            return Err(PeerError(
                "the server is a read-only replica; set `address` to its primary".into(),
            ));
        }
        // A replica in its initial sync is connected but acknowledges nothing.
        let replication = self.section("replication").await?;
        let online = |line: &&str| line.starts_with("slave") && line.contains("state=online");
        let replicas = u32::try_from(replication.lines().filter(online).count())?;
        let (ReplicaWait::Received(waits_for) | ReplicaWait::Fsynced(waits_for)) = self.wait;
        if waits_for > replicas {
            return Err(PeerError(format!(
                "puts are configured to wait for {waits_for} replicas, but only {replicas} are \
                 online"
            )));
        }
        let fsync = self.fsync().await?;
        let (fsynced_by, note) = match (self.wait, fsync.as_str()) {
            (ReplicaWait::Fsynced(_), _) if !self.supports("WAITAOF").await? => {
                return Err(PeerError(format!(
                    "Redis {version} does not support WAITAOF; use `wait` instead of `waitaof` to \
                     count replicas that have received a put"
                )));
            }
            (ReplicaWait::Fsynced(replicas), _) => (1 + replicas, None),
            (ReplicaWait::Received(0), "always") if replicas == 0 => (1, None),
            (ReplicaWait::Received(_), "always") => {
                (1, Some("replicas fsync asynchronously".into()))
            }
            (ReplicaWait::Received(_), "everysec") => (0, Some("fsynced every second".into())),
            (ReplicaWait::Received(_), _) => (0, Some("never fsynced".into())),
        };
        let (copies, acked_by) = (1 + replicas, 1 + waits_for);
        Ok(StoreGuarantee { version, copies, acked_by, fsynced_by, read_from: 1, note })
    }

    async fn put(&mut self, key: &[u8], value: Bytes) -> Result<(), PeerError> {
        let mut put = pipe();
        put.cmd("SET").arg(key).arg(&value[..]).ignore();
        self.append_wait(&mut put);
        let (acknowledged, needed) = match self.wait {
            ReplicaWait::Received(0) => return Ok(put.exec_async(&mut self.connection).await?),
            ReplicaWait::Received(needed) => {
                let (received,): (u32,) = put.query_async(&mut self.connection).await?;
                (received, needed)
            }
            ReplicaWait::Fsynced(needed) => {
                let ((_, fsynced),): ((u32, u32),) = put.query_async(&mut self.connection).await?;
                (fsynced, needed)
            }
        };
        if acknowledged < needed {
            return Err(PeerError(format!("acknowledged by {acknowledged} of {needed} replicas")));
        }
        Ok(())
    }

    async fn get(&mut self, key: &[u8]) -> Result<Option<usize>, PeerError> {
        let found: Option<Vec<u8>> = cmd("GET").arg(key).query_async(&mut self.connection).await?;
        Ok(found.map(|value| value.len()))
    }
}
