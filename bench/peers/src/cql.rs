//! Cassandra and Scylla, by CQL. Never run: neither is in the distribution that this was written on. It compiles.
//!
//! A put is acknowledged by as many copies as its consistency says. Whether they have it fsynced by then is a setting of the
//! nodes, `commitlog_sync`: with `batch` and `group` they have, with `periodic`, the default, within seconds.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use atoll_client::Level;
use bytes::Bytes;
use scylla::{
    client::{session::Session, session_builder::SessionBuilder},
    statement::{Consistency, prepared::PreparedStatement},
};
use serde::Deserialize;

use crate::{Peer, PeerError, Promise, config::level};

/// The settings of a Cassandra or Scylla cluster. Both levels default to quorum.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CqlStore {
    nodes: Vec<String>,
    copies: Option<u8>,
    #[serde(default, deserialize_with = "level")]
    r: Option<Level>,
    #[serde(default, deserialize_with = "level")]
    w: Option<Level>,
}

const COPIES_DEFAULT: u8 = 3;

#[derive(Clone)]
pub(crate) struct Cql {
    /// All workers share its connections.
    session: Arc<Session>,
    put: PreparedStatement,
    get: PreparedStatement,
    settings: CqlStore,
}

impl Cql {
    pub async fn connect(settings: &CqlStore, timeout: Duration) -> Result<Cql, PeerError> {
        let session = SessionBuilder::new()
            .known_nodes(&settings.nodes)
            .connection_timeout(timeout)
            .build()
            .await?;
        let copies = settings.copies.unwrap_or(COPIES_DEFAULT);
        // a keyspace per number of copies: an older one is never taken for what was asked
        let keyspace = format!("atoll_bench_{copies}");
        let create = format!(
            "CREATE KEYSPACE IF NOT EXISTS {keyspace} WITH replication = \
             {{'class': 'NetworkTopologyStrategy', 'replication_factor': {copies}}}"
        );
        session.query_unpaged(create, ()).await?;
        let create =
            format!("CREATE TABLE IF NOT EXISTS {keyspace}.kv (k blob PRIMARY KEY, v blob)");
        session.query_unpaged(create, ()).await?;
        let mut put =
            session.prepare(format!("INSERT INTO {keyspace}.kv (k, v) VALUES (?, ?)")).await?;
        let mut get = session.prepare(format!("SELECT v FROM {keyspace}.kv WHERE k = ?")).await?;
        put.set_consistency(consistency(settings.w)?);
        get.set_consistency(consistency(settings.r)?);
        Ok(Cql { session: Arc::new(session), put, get, settings: settings.clone() })
    }

    /// The one text that a statement finds; `None` also if the node does not know the table.
    async fn text(&self, statement: &str) -> Option<String> {
        let found =
            self.session.query_unpaged(statement, ()).await.ok()?.into_rows_result().ok()?;
        found.maybe_first_row::<(String,)>().ok()?.map(|(text,)| text)
    }
}

#[async_trait(?Send)]
impl Peer for Cql {
    async fn another(&self) -> Result<Box<dyn Peer>, PeerError> {
        Ok(Box::new(self.clone()))
    }

    async fn promise(&mut self) -> Result<Promise, PeerError> {
        let version = self.text("SELECT release_version FROM system.local").await;
        let of_cassandra = "SELECT value FROM system_views.settings WHERE name = 'commitlog_sync'";
        let of_scylla = "SELECT value FROM system.config WHERE name = 'commitlog_sync'";
        let sync = match self.text(of_cassandra).await {
            Some(sync) => Some(sync),
            None => self.text(of_scylla).await,
        };
        let total = self.settings.copies.unwrap_or(COPIES_DEFAULT);
        let acked_by = copies(self.settings.w, total);
        let (fsynced_by, beside) = match sync.as_deref().map(|sync| sync.trim_matches('"')) {
            Some("batch" | "group") => (acked_by, None),
            Some(sync) => (0, Some(format!("commitlog_sync is {sync}"))),
            None => (0, Some("does not tell commitlog_sync: taken for not fsynced".into())),
        };
        Ok(Promise {
            version: version.unwrap_or_else(|| "unknown".into()),
            copies: total.into(),
            acked_by,
            fsynced_by,
            read_from: copies(self.settings.r, total),
            beside,
        })
    }

    async fn put(&mut self, key: &[u8], value: Bytes) -> Result<(), PeerError> {
        self.session.execute_unpaged(&self.put, (key, &value[..])).await?;
        Ok(())
    }

    async fn get(&mut self, key: &[u8]) -> Result<Option<usize>, PeerError> {
        let found = self.session.execute_unpaged(&self.get, (key,)).await?.into_rows_result()?;
        let value = found.maybe_first_row::<(&[u8],)>()?;
        Ok(value.map(|(value,)| value.len()))
    }
}

fn consistency(level: Option<Level>) -> Result<Consistency, PeerError> {
    match level.unwrap_or(Level::Quorum) {
        Level::Count(1) => Ok(Consistency::One),
        Level::Count(2) => Ok(Consistency::Two),
        Level::Count(3) => Ok(Consistency::Three),
        Level::Quorum => Ok(Consistency::Quorum),
        Level::All => Ok(Consistency::All),
        Level::Count(other) => {
            Err(PeerError(format!("CQL has no consistency {other}: 1, 2, 3, quorum or all")))
        }
    }
}

/// How many copies a level means.
fn copies(level: Option<Level>, of: u8) -> u32 {
    let of = u32::from(of);
    match level.unwrap_or(Level::Quorum) {
        Level::Count(count) => count.into(),
        Level::Quorum => of / 2 + 1,
        Level::All => of,
    }
}
