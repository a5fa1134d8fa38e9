//! Redis, and what speaks as it does, by RESP.
//!
//! Each worker has a connection of its own: `WAIT` holds up whatever comes after it on the same one. `SET` and `WAIT` travel
//! together, so a put is one round trip.
//!
//! A `SET` is answered after the fsync if the primary runs with `appendfsync always`. `WAIT n` counts replicas that have
//! *received* the write; when they fsync it is their own affair. `WAITAOF 1 n` counts those that have fsynced it.

use std::time::Duration;

use ::redis::{
    AsyncConnectionConfig, Client, Pipeline, Value, aio::MultiplexedConnection, cmd, pipe,
};
use async_trait::async_trait;
use bytes::Bytes;
use serde::Deserialize;

use crate::{Peer, PeerError, Promise};

/// The settings of a Redis primary.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RedisStore {
    /// Host and port of the primary.
    pub address: String,
    /// The number of replicas that must receive a put.
    pub wait: Option<u32>,
    /// The number of replicas that must fsync a put. Requires Redis 7.2.
    pub waitaof: Option<u32>,
}

/// The replicas that a put waits for: `WAIT n` or `WAITAOF 1 n`.
#[derive(Clone, Copy)]
enum Wait {
    Received(u32),
    Fsynced(u32),
}

pub(crate) struct Redis {
    client: Client,
    connection: MultiplexedConnection,
    wait: Wait,
    timeout: Duration,
}

impl Redis {
    pub async fn connect(settings: &RedisStore, timeout: Duration) -> Result<Redis, PeerError> {
        let client = Client::open(format!("redis://{}", settings.address))?;
        let received = Wait::Received(settings.wait.unwrap_or(0));
        Redis::open(client, settings.waitaof.map_or(received, Wait::Fsynced), timeout).await
    }

    async fn open(client: Client, wait: Wait, timeout: Duration) -> Result<Redis, PeerError> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(timeout))
            .set_response_timeout(None); // the workers have their own
        let connection = client.get_multiplexed_async_connection_with_config(&config).await?;
        Ok(Redis { client, connection, wait, timeout })
    }

    /// A section of what the server tells of itself, in lines of `name:value`.
    async fn section(&mut self, name: &str) -> Result<String, PeerError> {
        Ok(cmd("INFO").arg(name).query_async(&mut self.connection).await?)
    }

    /// What stands behind `name` in a section.
    async fn info(&mut self, section: &str, name: &str) -> Result<String, PeerError> {
        let text = self.section(section).await?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let absent = || PeerError(format!("INFO {section} does not tell {name}"));
        Ok(value.ok_or_else(absent)?.trim().to_owned())
    }

    /// Whether a write is fsynced, and when: `always`, `everysec`, `no`.
    async fn fsync(&mut self) -> Result<String, PeerError> {
        if self.info("persistence", "aof_enabled").await? == "0" {
            return Ok("no".into());
        }
        let asked = cmd("CONFIG").arg("GET").arg("appendfsync").to_owned();
        let (_, value): (String, String) = asked.query_async(&mut self.connection).await?;
        Ok(value)
    }

    async fn knows(&mut self, command: &str) -> Result<bool, PeerError> {
        let asked = cmd("COMMAND").arg("INFO").arg(command).to_owned();
        let told: Vec<Value> = asked.query_async(&mut self.connection).await?;
        Ok(told.iter().any(|it| *it != Value::Nil))
    }

    /// The command that a put ends with, and how many replicas must be in its answer.
    fn and_wait(&self, put: &mut Pipeline) {
        let ms = self.timeout.as_millis() as u64;
        match self.wait {
            Wait::Received(0) => {}
            Wait::Received(replicas) => {
                put.cmd("WAIT").arg(replicas).arg(ms);
            }
            Wait::Fsynced(replicas) => {
                put.cmd("WAITAOF").arg(1).arg(replicas).arg(ms);
            }
        }
    }
}

#[async_trait(?Send)]
impl Peer for Redis {
    async fn another(&self) -> Result<Box<dyn Peer>, PeerError> {
        Ok(Box::new(Redis::open(self.client.clone(), self.wait, self.timeout).await?))
    }

    async fn promise(&mut self) -> Result<Promise, PeerError> {
        let version = self.info("server", "redis_version").await?;
        if self.info("replication", "role").await? != "master" {
            return Err(PeerError("it is a replica and takes no writes; name its primary".into()));
        }
        // one that still copies everything is connected and acknowledges nothing
        let replication = self.section("replication").await?;
        let online = |line: &&str| line.starts_with("slave") && line.contains("state=online");
        let replicas = u32::try_from(replication.lines().filter(online).count())?;
        let (Wait::Received(waits_for) | Wait::Fsynced(waits_for)) = self.wait;
        if waits_for > replicas {
            return Err(PeerError(format!(
                "puts shall wait for {waits_for} replicas and {replicas} follow"
            )));
        }
        let fsync = self.fsync().await?;
        let (fsynced_by, beside) = match (self.wait, fsync.as_str()) {
            (Wait::Fsynced(_), _) if !self.knows("WAITAOF").await? => {
                return Err(PeerError(format!(
                    "version {version} has no WAITAOF; `wait` in place of `waitaof` counts replicas that have received a put"
                )));
            }
            (Wait::Fsynced(replicas), _) => (1 + replicas, None),
            (Wait::Received(0), "always") if replicas == 0 => (1, None),
            (Wait::Received(_), "always") => (1, Some("replicas fsync on their own".into())),
            (Wait::Received(_), "everysec") => (0, Some("fsynced every second".into())),
            (Wait::Received(_), _) => (0, Some("never fsynced".into())),
        };
        let (copies, acked_by) = (1 + replicas, 1 + waits_for);
        Ok(Promise { version, copies, acked_by, fsynced_by, read_from: 1, beside })
    }

    async fn put(&mut self, key: &[u8], value: Bytes) -> Result<(), PeerError> {
        let mut put = pipe();
        put.cmd("SET").arg(key).arg(&value[..]).ignore();
        self.and_wait(&mut put);
        let (heard, needed) = match self.wait {
            Wait::Received(0) => return Ok(put.exec_async(&mut self.connection).await?),
            Wait::Received(needed) => {
                let (received,): (u32,) = put.query_async(&mut self.connection).await?;
                (received, needed)
            }
            Wait::Fsynced(needed) => {
                let ((_, fsynced),): ((u32, u32),) = put.query_async(&mut self.connection).await?;
                (fsynced, needed)
            }
        };
        if heard < needed {
            return Err(PeerError(format!("acknowledged by {heard} of {needed} replicas")));
        }
        Ok(())
    }

    async fn get(&mut self, key: &[u8]) -> Result<Option<usize>, PeerError> {
        let found: Option<Vec<u8>> = cmd("GET").arg(key).query_async(&mut self.connection).await?;
        Ok(found.map(|value| value.len()))
    }
}
