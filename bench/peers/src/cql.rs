//! The CQL driver for Cassandra and Scylla. It has been run only against Cassandra.
//!
//! A put is acknowledged by the number of replicas that its consistency level requires. The server
//! setting `commitlog_sync` determines whether they have fsynced it: `batch` and `group` fsync
//! before the acknowledgment, and `periodic` (the default) within seconds.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use atoll_client::ConsistencyLevel;
use bytes::Bytes;
use scylla::{
    client::{session::Session, session_builder::SessionBuilder},
    statement::{Consistency, prepared::PreparedStatement},
};
use serde::Deserialize;

use crate::{PeerError, PeerStore, StoreGuarantee, config::level};

/// The settings of a Cassandra or Scylla cluster. Both levels default to quorum.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CqlStore {
    nodes: Vec<String>,
    copies: Option<u8>,
    #[serde(default, deserialize_with = "level")]
    r: Option<ConsistencyLevel>,
    #[serde(default, deserialize_with = "level")]
    w: Option<ConsistencyLevel>,
}

const COPIES_DEFAULT: u8 = 3;

#[derive(Clone)]
pub(crate) struct Cql {
    /// All workers share its connections.
    session: Arc<Session>,
    put: PreparedStatement,
    get: PreparedStatement,
    put_row: PreparedStatement,
    page: PreparedStatement,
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
        // Use one keyspace per replication factor, so that an old one with another factor is never
        // reused.
        let keyspace = format!("atoll_bench_{copies}");
        let create = format!(
            "CREATE KEYSPACE IF NOT EXISTS {keyspace} WITH replication = {{'class': \
             'NetworkTopologyStrategy', 'replication_factor': {copies}}}"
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
        let table = format!("{keyspace}.pages");
        let create = format!(
            "CREATE TABLE IF NOT EXISTS {table} (k blob, s int, v blob, PRIMARY KEY (k, s))"
        );
        session.query_unpaged(create, ()).await?;
        let mut put_row =
            session.prepare(format!("INSERT INTO {table} (k, s, v) VALUES (?, ?, ?)")).await?;
        let mut page = session
            .prepare(format!("SELECT s, v FROM {table} WHERE k = ? AND s >= ? LIMIT ?"))
            .await?;
        put_row.set_consistency(consistency(settings.w)?);
        page.set_consistency(consistency(settings.r)?);
        Ok(Cql { session: Arc::new(session), put, get, put_row, page, settings: settings.clone() })
    }

    /// Returns the single text value of a query, or `None` if there is none or the table does not
    /// exist.
    async fn query_text(&self, statement: &str) -> Option<String> {
        let found =
            self.session.query_unpaged(statement, ()).await.ok()?.into_rows_result().ok()?;
        found.maybe_first_row::<(String,)>().ok()?.map(|(text,)| text)
    }
}

#[async_trait(?Send)]
impl PeerStore for Cql {
    async fn open_another(&self) -> Result<Box<dyn PeerStore>, PeerError> {
        Ok(Box::new(self.clone()))
    }

    async fn guarantee(&mut self) -> Result<StoreGuarantee, PeerError> {
        let version = self.query_text("SELECT release_version FROM system.local").await;
        let cassandra_query =
            "SELECT value FROM system_views.settings WHERE name = 'commitlog_sync'";
        let scylla_query = "SELECT value FROM system.config WHERE name = 'commitlog_sync'";
        let sync = match self.query_text(cassandra_query).await {
            Some(sync) => Some(sync),
            None => self.query_text(scylla_query).await,
        };
        let total = self.settings.copies.unwrap_or(COPIES_DEFAULT);
        let acked_by = copies(self.settings.w, total);
        let (fsynced_by, note) = match sync.as_deref().map(|sync| sync.trim_matches('"')) {
            Some("batch" | "group") => (acked_by, None),
            Some(sync) => (0, Some(format!("commitlog_sync is {sync}"))),
            None => (
                0,
                Some("commitlog_sync is not readable; assuming that puts are not fsynced".into()),
            ),
        };
        Ok(StoreGuarantee {
            version: version.unwrap_or_else(|| "unknown".into()),
            copies: total.into(),
            acked_by,
            fsynced_by,
            read_from: copies(self.settings.r, total),
            note,
        })
    }

    async fn put(&mut self, key: &[u8], value: Bytes) -> Result<(), PeerError> {
        self.session.execute_unpaged(&self.put, (key, &value[..])).await?;
        Ok(())
    }

    async fn put_row(&mut self, key: &[u8], row: u8, value: Bytes) -> Result<(), PeerError> {
        self.session.execute_unpaged(&self.put_row, (key, i32::from(row), &value[..])).await?;
        Ok(())
    }

    async fn page(&mut self, key: &[u8], first: u8, count: u8) -> Result<usize, PeerError> {
        let values = (key, i32::from(first), i32::from(count));
        Ok(self.session.execute_unpaged(&self.page, values).await?.into_rows_result()?.rows_num())
    }

    async fn get(&mut self, key: &[u8]) -> Result<Option<usize>, PeerError> {
        let found = self.session.execute_unpaged(&self.get, (key,)).await?.into_rows_result()?;
        let value = found.maybe_first_row::<(&[u8],)>()?;
        Ok(value.map(|(value,)| value.len()))
    }
}

fn consistency(level: Option<ConsistencyLevel>) -> Result<Consistency, PeerError> {
    match level.unwrap_or(ConsistencyLevel::Quorum) {
        ConsistencyLevel::Count(1) => Ok(Consistency::One),
        ConsistencyLevel::Count(2) => Ok(Consistency::Two),
        ConsistencyLevel::Count(3) => Ok(Consistency::Three),
        ConsistencyLevel::Quorum => Ok(Consistency::Quorum),
        ConsistencyLevel::All => Ok(Consistency::All),
        other => Err(PeerError(format!(
            "invalid CQL consistency level {other}; expected 1, 2, 3, quorum or all"
        ))),
    }
}

/// Returns the number of replicas that a consistency level requires.
fn copies(level: Option<ConsistencyLevel>, total: u8) -> u32 {
    let total = u32::from(total);
    match level.unwrap_or(ConsistencyLevel::Quorum) {
        ConsistencyLevel::Count(count) => count.into(),
        ConsistencyLevel::All => total,
        _ => total / 2 + 1, // `consistency` accepts no other level than quorum.
    }
}
