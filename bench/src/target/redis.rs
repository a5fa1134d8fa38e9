//! The driver for servers that speak the Redis protocol.
//!
//! All sessions share one connection for reads and one for writes, as they do with Atoll's own
//! client. `WAIT` and `WAITAOF` block the commands after them, so with either, each session writes
//! on its own connection. The wait is sent together with the write. In Atoll's gateway, a command
//! can delay the later ones of its connection too, so there each session has its own two.

use std::{cell::RefCell, env, num::NonZeroU32, rc::Rc};

use async_trait::async_trait;
use atoll_client::{Kind, Options, RequestError, Ttl};
use bytes::Bytes;
use futures_util::future::join_all;
use redis::{
    AsyncConnectionConfig, Client, Cmd, InfoDict, IntoConnectionInfo as _, RedisResult,
    aio::MultiplexedConnection as Connection, cmd, pipe,
};
use url::Url;

use super::{
    Call, Command, Connecting, Driver, KeyRemoval, StoreDescription, Target, TargetError,
    store_error,
};
use crate::{BenchError, Requests, RunSettings, SettingsError};

struct Server {
    label: String,
    url: Url,
    readers: Vec<Connection>,
    writers: Vec<Connection>,
    /// The connection that deletes the keys. It is replaced if it fails.
    cleaner: RefCell<Connection>,
    wait: Option<ReplicaWait>,
    description: StoreDescription,
}

/// The replicas that must have a write.
#[derive(Clone, Copy)]
enum ReplicaWait {
    Received(u8),
    Fsynced(u8),
}

pub(super) fn connect<'a>(target: &'a mut Target, run: &'a RunSettings) -> Connecting<'a> {
    Box::pin(async move {
        let wait = match target.take("waitaof")? {
            Some(replicas) => Some(ReplicaWait::Fsynced(replicas)),
            None => target.take("wait")?.map(ReplicaWait::Received),
        };
        let mut reads = target.url.clone();
        if let Some(address) = target.take::<String>("reads")? {
            let replica = Url::parse(&format!("redis://{address}"))?;
            reads.set_host(replica.host_str())?;
            reads.set_port(replica.port()).map_err(|()| "the URL has no host")?;
        }
        let url = target.url.clone();
        let mut primary = open(&url).await?;
        let mut reader =
            open(&reads).await.map_err(|error| format!("the server for reads: {error}"))?;
        let description = describe(&mut primary, wait).await?;
        let ids = [&mut primary, &mut reader]
            .map(async |it| info(it).await.get::<String>("master_replid"));
        if let [Some(own), Some(other)] = &join_all(ids).await[..]
            && own != other
        {
            return Err("the server for reads is not its replica".into());
        }
        let asked = target.take("connections")?.map(NonZeroU32::get);
        let shared = asked.or(description.is_gateway.then(|| run.sessions()));
        let mut readers = vec![reader];
        for _ in 1..shared.unwrap_or(1) {
            readers.push(open(&reads).await?);
        }
        let mut writers = vec![primary.clone()];
        for _ in 1..shared.or(wait.map(|_| run.sessions())).unwrap_or(1) {
            writers.push(open(&url).await?);
        }
        let label = target.label.clone();
        let cleaner = primary.into();
        Ok(Rc::new(Server { label, url, readers, writers, cleaner, wait, description }) as _)
    })
}

/// Returns the fields of `INFO`, or none if the server refuses it, as a managed service may.
async fn info(server: &mut Connection) -> InfoDict {
    cmd("INFO").query_async(server).await.unwrap_or(InfoDict::new(""))
}

async fn open(url: &Url) -> RedisResult<Connection> {
    let mut info = url.as_str().into_connection_info()?;
    if let (None, Ok(password)) = (url.password(), env::var("REDISCLI_AUTH")) {
        let login = info.redis_settings().clone().set_password(password);
        info = info.set_redis_settings(login);
    }
    // The load generator applies its own timeout.
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let client = Client::open(info)?;
    let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;
    cmd("PING").exec_async(&mut connection).await.map(|()| connection)
}

async fn describe(
    primary: &mut Connection,
    wait: Option<ReplicaWait>,
) -> Result<StoreDescription, TargetError> {
    let info = info(primary).await;
    let setting = cmd("CONFIG").arg(&["GET", "appendfsync"]).query_async(primary).await;
    let [_, fsync] = setting.unwrap_or(["", "unknown"].map(String::from));
    let field = |name| info.get::<String>(name).unwrap_or_default();
    if field("role") == "slave" {
        return Err("it is a replica; name the primary, and the replica in ?reads=HOST:PORT".into());
    }
    if info.contains_key(&"atoll_version") {
        return Ok(StoreDescription {
            server: "Atoll's Redis gateway".into(),
            is_gateway: true,
            ..Default::default()
        });
    }
    let fsync = if field("aof_enabled") == "0" { "no" } else { &fsync };
    let (awaited, fsynced_by) = match wait.unwrap_or(ReplicaWait::Received(0)) {
        ReplicaWait::Received(replicas) => (replicas, u8::from(fsync == "always")),
        ReplicaWait::Fsynced(replicas) => (replicas, replicas.saturating_add(1)),
    };
    let server = match info.get::<String>("valkey_version") {
        Some(version) => format!("Valkey {version}"),
        None => format!("Redis {}", field("redis_version")),
    };
    Ok(StoreDescription {
        server: format!("{}, appendfsync {fsync}", server.trim_end()),
        is_gateway: false,
        copies: info.get::<u8>("connected_slaves").map_or(0, |replicas| replicas.saturating_add(1)),
        read_from: 1,
        acked_by: awaited.saturating_add(1),
        fsynced_by,
    })
}

impl Server {
    async fn execute(
        &self,
        call: Call<'_>,
        command: Command,
    ) -> Result<Option<Bytes>, TargetError> {
        let Call { session, key, kind, options, .. } = call;
        let mut reader = self.readers[session as usize % self.readers.len()].clone();
        let mut write = pipe();
        let set = |key: &str, value: &[u8]| match options.ttl {
            Ttl::For(ttl) => Cmd::pset_ex(key, value, ttl.as_millis() as u64),
            _ => Cmd::set(key, value),
        };
        match command {
            Command::Get if kind != Kind::Set => {
                let value: Option<Vec<u8>> = Cmd::get(key).query_async(&mut reader).await?;
                return Ok(value.map(Bytes::from));
            }
            Command::Get => {
                return Ok(Cmd::smembers(key).exec_async(&mut reader).await.and(Ok(None))?);
            }
            Command::GetMany(keys) => {
                return Ok(Cmd::mget(keys).exec_async(&mut reader).await.and(Ok(None))?);
            }
            Command::Range(_) | Command::Find { .. } => unreachable!("`open` refuses them"),
            Command::Put(value) => write.add_command(set(key, &value)).ignore(),
            Command::Increment => write.cmd("INCR").arg(key).ignore(),
            Command::Add(elements) => write.sadd(key, elements).ignore(),
            Command::Delete => {
                let mut cleaner = self.cleaner.borrow().clone();
                let deleted = Cmd::del(key).exec_async(&mut cleaner).await;
                if deleted.is_err() {
                    self.cleaner.replace(open(&self.url).await?);
                }
                return Ok(deleted.and(Ok(None))?);
            }
            Command::Transact(keys, value) => {
                write.cmd("MULTI").ignore();
                for key in &keys {
                    write.add_command(set(key, &value)).ignore();
                }
                write.cmd("EXEC").ignore()
            }
        };
        self.commit(write, session, options).await.and(Ok(None))
    }

    /// Sends the commands of a write, and waits for the replicas.
    async fn commit(
        &self,
        mut write: redis::Pipeline,
        session: u32,
        options: &Options,
    ) -> Result<(), TargetError> {
        let mut writer = self.writers[session as usize % self.writers.len()].clone();
        // The server gives up first, so that the error can count the replicas.
        let ms = (options.timeout.unwrap_or_default().as_millis() as u64 * 9).div_ceil(10);
        let (reached, needed) = match self.wait {
            None => return Ok(write.exec_async(&mut writer).await?),
            Some(ReplicaWait::Received(needed)) => {
                let (received,) =
                    write.cmd("WAIT").arg((needed, ms)).query_async(&mut writer).await?;
                (received, needed)
            }
            Some(ReplicaWait::Fsynced(needed)) => {
                let ((_, fsynced),): ((u8, u8),) =
                    write.cmd("WAITAOF").arg((1, needed, ms)).query_async(&mut writer).await?;
                (fsynced, needed)
            }
        };
        (reached >= needed)
            .ok_or_else(|| format!("{reached} of {needed} replicas acknowledged a write").into())
    }
}

#[async_trait(?Send)]
impl Driver for Server {
    async fn send(&self, call: Call<'_>, command: Command) -> Result<Option<Bytes>, RequestError> {
        self.execute(call, command).await.map_err(|error| store_error(&self.label, &*error))
    }

    fn describe(&self) -> StoreDescription {
        self.description.clone()
    }

    async fn open(&self, run: &mut RunSettings) -> Result<KeyRemoval, BenchError> {
        run.bucket = None;
        if run.has_sort_keys() || matches!(run.requests, Requests::Scans | Requests::Find) {
            Err(SettingsError::Workload("has rows or indexes, which Redis lacks").into())
        } else {
            Ok(KeyRemoval::OneByOne)
        }
    }
}
