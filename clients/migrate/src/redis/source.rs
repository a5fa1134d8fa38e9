//! Connects to the server that is copied, and finds out what it has and supports.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::BoxFuture;
use redis::{
    AsyncConnectionConfig, InfoDict, IntoConnectionInfo as _, RedisResult, Value,
    aio::MultiplexedConnection as Connection, cmd, from_redis_value_ref,
};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The difference up to which two clocks count as equal.
const CLOCK_SKEW_MS_MAX: u64 = 1000;

/// One database of a server, or all shards of a cluster.
pub struct Source {
    pub(super) shards: Vec<Connection>,
    /// The URL without the credentials.
    pub name: String,
    /// The IDs of the server processes. A cursor is valid only as long as they are the same.
    pub run_ids: Vec<String>,
    /// The number of keys.
    pub keys: u64,
    /// The other databases that have keys, such as `db1`.
    pub other_databases: BTreeSet<String>,
    /// True if the server reports absolute expiry times, and its clock agrees with the cluster's.
    pub(super) has_exact_times: bool,
    /// True if any field of a hash has its own expiry time.
    pub(super) has_expiring_fields: bool,
}

/// Returns true if an argument names a server instead of a file.
pub fn is_url(argument: &str) -> bool {
    let scheme = argument.split_once("://").map(|(scheme, _)| scheme);
    matches!(scheme, Some("redis" | "rediss" | "valkey" | "valkeys"))
}

impl Source {
    /// Connects to a server and, if it belongs to a cluster, to all primaries. `password` applies
    /// unless the URL has one, and `now_ms` returns the time of the target.
    ///
    /// # Errors
    /// The cause, without the credentials.
    pub fn connect<'a>(
        url: &'a str,
        password: Option<&'a str>,
        now_ms: &'a (dyn Fn() -> u64 + Sync),
    ) -> BoxFuture<'a, Result<Source, String>> {
        Box::pin(async move {
            let mut url = redis::parse_redis_url(url).ok_or(
                "the URL is invalid; write redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE]",
            )?;
            let host = url.host_str().unwrap_or_default();
            let port = url.port().unwrap_or(6379);
            let database =
                Some(url.path().trim_matches('/')).filter(|it| !it.is_empty()).unwrap_or("0");
            let name = format!("{}://{host}:{port}/{database}", url.scheme());
            let failed = |error| format!("cannot read {name}: {error}");
            let mut first = open(url.as_str(), password).await.map_err(failed)?;
            let mut source = Source {
                shards: Vec::new(),
                name: name.clone(),
                run_ids: Vec::new(),
                keys: 0,
                other_databases: BTreeSet::new(),
                has_exact_times: true,
                has_expiring_fields: false,
            };
            let database = format!("db{database}");
            let primaries = primaries(&mut first).await.map_err(failed)?;
            if primaries.is_empty() {
                source.add(first, &database, now_ms).await.map_err(failed)?;
            }
            for (host, port) in primaries {
                // A node that does not know its own address reports none.
                let host = if host.contains(':') { format!("[{host}]") } else { host };
                let _ = (
                    host.is_empty() || url.set_host(Some(&host)).is_ok(),
                    url.set_port(Some(port)),
                );
                let shard = open(url.as_str(), password).await.map_err(failed)?;
                source.add(shard, &database, now_ms).await.map_err(failed)?;
            }
            Ok(source)
        })
    }

    async fn add(
        &mut self,
        mut shard: Connection,
        database: &str,
        now_ms: &(dyn Fn() -> u64 + Sync),
    ) -> RedisResult<()> {
        self.keys += cmd("DBSIZE").query_async::<u64>(&mut shard).await?;
        let info = info(&mut shard).await?;
        self.run_ids.extend(info.get("run_id"));
        for name in info
            .keys()
            .filter(|it| it.strip_prefix("db").is_some_and(|it| it.parse::<u32>().is_ok()))
        {
            let counts: String = info.get(name).unwrap_or_default();
            let mut counts = counts.split(',').filter_map(|pair| pair.split_once('='));
            if name == database {
                self.has_expiring_fields |= counts.any(|(name, count)| {
                    ["subexpiry", "keys_with_volatile_items"].contains(&name) && count != "0"
                });
            } else {
                self.other_databases.insert(name.clone());
            }
        }
        let time = cmd("TIME").query_async::<(u64, u64)>(&mut shard).await;
        let is_in_step = time.is_ok_and(|(seconds, micros)| {
            (seconds * 1000 + micros / 1000).abs_diff(now_ms()) <= CLOCK_SKEW_MS_MAX
        });
        let probe = cmd("PEXPIRETIME").arg("").query_async::<i64>(&mut shard).await;
        self.has_exact_times &=
            is_in_step && (probe.is_ok() || probe.is_err_and(|it| it.code() == Some("MOVED")));
        self.shards.push(shard);
        Ok(())
    }
}

async fn open(url: &str, password: Option<&str>) -> RedisResult<Connection> {
    let mut info = url.into_connection_info()?;
    if let Some(password) = password.filter(|_| info.redis_settings().password().is_none()) {
        let login = info.redis_settings().clone().set_password(password);
        info = info.set_redis_settings(login);
    }
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(TIMEOUT))
        .set_response_timeout(Some(TIMEOUT));
    redis::Client::open(info)?.get_multiplexed_async_connection_with_config(&config).await
}

/// Returns the fields of `INFO`, or none if the user may only read keys.
async fn info(server: &mut Connection) -> RedisResult<InfoDict> {
    match cmd("INFO").query_async(server).await {
        Err(error) if error.code().is_some() => Ok(InfoDict::new("")),
        result => result,
    }
}

/// Returns the addresses of the primaries of a cluster, or none for a single server.
async fn primaries(server: &mut Connection) -> RedisResult<BTreeSet<(String, u16)>> {
    let ranges: Vec<Vec<Value>> = match cmd("CLUSTER").arg("SLOTS").query_async(server).await {
        Err(error) if error.code().is_some() => {
            let is_cluster = info(server).await?.get("cluster_enabled") == Some(1);
            return if is_cluster { Err(error) } else { Ok(BTreeSet::new()) };
        }
        ranges => ranges?,
    };
    let address = |range: &Vec<Value>| match range.get(2)?.as_sequence()? {
        [host, port, ..] => {
            Some((from_redis_value_ref(host).unwrap_or_default(), from_redis_value_ref(port).ok()?))
        }
        _ => None,
    };
    Ok(ranges.iter().filter_map(address).collect())
}
