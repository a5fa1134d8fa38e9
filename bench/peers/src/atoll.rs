//! The Atoll driver, which uses the Rust client.
//!
//! Like an application, a worker passes the context of its previous put so that the new value
//! replaces the old one. If it has no context for a key, it reads the key first. That happens
//! during the preload and after a put with an unknown outcome. A strong bucket has a single value
//! per key and needs no context.

use std::{collections::HashMap, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use atoll_client::{
    Client, ConsistencyLevel, ContextToken, Kind, Options, Profile, QuorumRequest, Range,
    RangeContent, Row,
};
use bytes::Bytes;
use serde::Deserialize;

use crate::{PeerError, PeerStore, StoreGuarantee, config::level};

/// The settings of an Atoll cluster. Levels that are not set have the bucket's default.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AtollStore {
    /// The path of the client profile.
    pub profile: Option<PathBuf>,
    bucket: Option<String>,
    #[serde(default, deserialize_with = "level")]
    r: Option<ConsistencyLevel>,
    #[serde(default, deserialize_with = "level")]
    w: Option<ConsistencyLevel>,
    #[serde(default, deserialize_with = "level")]
    dw: Option<ConsistencyLevel>,
    #[serde(default)]
    strict: bool,
}

pub(crate) struct Atoll {
    /// All workers share its connections.
    client: Arc<Client>,
    options: Options,
    needs_contexts: bool,
    /// The context returned by this worker's last put of each key.
    contexts: HashMap<Box<[u8]>, ContextToken>,
}

impl Atoll {
    pub async fn connect(settings: &AtollStore, timeout: Duration) -> Result<Atoll, PeerError> {
        let missing = || PeerError("no client profile; set `profile` or use --profile".into());
        let profile = Profile::load(settings.profile.as_ref().ok_or_else(missing)?)?;
        let client = Arc::new(Client::connect(&profile).await?);
        let options = Options {
            bucket: settings.bucket.clone(),
            quorum: QuorumRequest {
                r: settings.r,
                w: settings.w,
                dw: settings.dw,
                sloppy: settings.strict.then_some(false),
                ..QuorumRequest::default()
            },
            timeout: Some(timeout),
            ..Options::default()
        };
        let (_, bucket) =
            client.bucket_named(options.bucket.as_deref().unwrap_or("default")).await?;
        let needs_contexts = bucket.kind == Kind::Register;
        Ok(Atoll { client, options, needs_contexts, contexts: HashMap::new() })
    }
}

#[async_trait(?Send)]
impl PeerStore for Atoll {
    async fn open_another(&self) -> Result<Box<dyn PeerStore>, PeerError> {
        let (client, options) = (self.client.clone(), self.options.clone());
        Ok(Box::new(Atoll {
            client,
            options,
            needs_contexts: self.needs_contexts,
            contexts: HashMap::new(),
        }))
    }

    /// Reads the effective quorums, including the bucket's defaults, from the receipts of a get and
    /// a put.
    async fn guarantee(&mut self) -> Result<StoreGuarantee, PeerError> {
        let bucket =
            self.client.bucket_named(self.options.bucket.as_deref().unwrap_or("default")).await?.0;
        let probe = if bucket.is_sorted() { Row::new(PROBE, "") } else { Row::from(PROBE) };
        let read = self.client.get(&probe, &self.options).await?;
        let context = read.context.as_ref().filter(|_| self.needs_contexts);
        let put = self.client.put(probe, Bytes::new(), context, &self.options).await?;
        let first = self.client.view().members()[0].id;
        let timeout = self.options.timeout.expect("set when connecting");
        let status = self.client.status(first, timeout).await?;
        Ok(StoreGuarantee {
            version: status.version,
            copies: put.receipt.n.into(),
            acked_by: put.receipt.needed.into(),
            fsynced_by: put.receipt.durable_needed.into(),
            read_from: read.receipt.needed.into(),
            note: None,
        })
    }

    async fn put(&mut self, key: &[u8], value: Bytes) -> Result<(), PeerError> {
        let context = match self.contexts.remove(key) {
            _ if !self.needs_contexts => None,
            Some(context) => Some(context),
            None => self.client.get(key, &self.options).await?.context,
        };
        let stored = self.client.put(key, value, context.as_ref(), &self.options).await?;
        if self.needs_contexts {
            self.contexts.insert(key.into(), stored.context);
        }
        Ok(())
    }

    async fn transact(&mut self, keys: &[Vec<u8>], value: Bytes) -> Result<(), PeerError> {
        let all =
            keys.iter().fold(self.client.transaction(), |all, key| all.put(key, value.clone()));
        all.commit(&self.options).await?;
        Ok(())
    }

    async fn put_row(&mut self, key: &[u8], row: u8, value: Bytes) -> Result<(), PeerError> {
        self.client.put(Row::new(key, [row]), value, None, &self.options).await?;
        Ok(())
    }

    async fn page(&mut self, key: &[u8], first: u8, count: u8) -> Result<usize, PeerError> {
        let range = Range::starting_at([first])
            .limit(count.into())
            .content(RangeContent::ValuesWithoutContexts);
        Ok(self.client.range(key, &range, &self.options).await?.rows.len())
    }

    async fn get(&mut self, key: &[u8]) -> Result<Option<usize>, PeerError> {
        let found = self.client.get(key, &self.options).await?;
        Ok(found.values.first().map(|value| value.bytes.len()))
    }

    async fn close(self: Box<Self>) {
        if let Some(client) = Arc::into_inner(self.client) {
            client.close().await;
        }
    }
}

/// The key that is written to obtain a receipt.
const PROBE: &[u8] = b"bench:promise";
