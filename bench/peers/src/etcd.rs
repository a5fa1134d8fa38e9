//! The etcd driver, which uses API version 3.
//!
//! A put is acknowledged when a majority of the members has fsynced it to its log. A linearizable
//! get requires the leader to confirm a majority. A serializable get is served from the local state
//! of the member that receives it.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use etcd_client::{Client, ConnectOptions, GetOptions, Txn, TxnOp};
use serde::Deserialize;

use crate::{PAGE_ROWS, PeerError, PeerStore, StoreGuarantee};

/// The settings of an etcd cluster.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EtcdStore {
    /// Host and port of the members to connect to.
    pub endpoints: Vec<String>,
    /// Whether gets are serializable instead of linearizable.
    #[serde(default)]
    pub serializable: bool,
}

pub(crate) struct Etcd {
    /// All workers share its connections, one per configured endpoint.
    client: Client,
    serializable: bool,
}

impl Etcd {
    pub async fn connect(settings: &EtcdStore, timeout: Duration) -> Result<Etcd, PeerError> {
        let options = ConnectOptions::new().with_connect_timeout(timeout);
        let client = Client::connect(&settings.endpoints, Some(options)).await?;
        Ok(Etcd { client, serializable: settings.serializable })
    }
}

#[async_trait(?Send)]
impl PeerStore for Etcd {
    async fn open_another(&self) -> Result<Box<dyn PeerStore>, PeerError> {
        Ok(Box::new(Etcd { client: self.client.clone(), serializable: self.serializable }))
    }

    async fn guarantee(&mut self) -> Result<StoreGuarantee, PeerError> {
        let version = self.client.status().await?.version().to_owned();
        let copies = u32::try_from(self.client.member_list().await?.members().len())?;
        let majority = copies / 2 + 1;
        Ok(StoreGuarantee {
            version,
            copies,
            acked_by: majority,
            fsynced_by: majority,
            read_from: if self.serializable { 1 } else { majority },
            note: (!self.serializable).then(|| "gets are linearizable".into()),
        })
    }

    async fn put(&mut self, key: &[u8], value: Bytes) -> Result<(), PeerError> {
        self.client.put(key, value, None).await?;
        Ok(())
    }

    async fn transact(&mut self, keys: &[Vec<u8>], value: Bytes) -> Result<(), PeerError> {
        let puts: Vec<_> = keys.iter().map(|key| TxnOp::put(&key[..], &value[..], None)).collect();
        self.client.txn(Txn::new().and_then(puts)).await?;
        Ok(())
    }

    async fn put_row(&mut self, key: &[u8], row: u8, value: Bytes) -> Result<(), PeerError> {
        self.client.put([key, &[b'/', row]].concat(), value, None).await?;
        Ok(())
    }

    async fn page(&mut self, key: &[u8], first: u8, count: u8) -> Result<usize, PeerError> {
        let mut options = GetOptions::new()
            .with_range([key, &[b'/', PAGE_ROWS]].concat())
            .with_limit(count.into());
        if self.serializable {
            options = options.with_serializable();
        }
        Ok(self.client.get([key, &[b'/', first]].concat(), Some(options)).await?.kvs().len())
    }

    async fn get(&mut self, key: &[u8]) -> Result<Option<usize>, PeerError> {
        let options = self.serializable.then(|| GetOptions::new().with_serializable());
        let found = self.client.get(key, options).await?;
        Ok(found.kvs().first().map(|found| found.value().len()))
    }
}
