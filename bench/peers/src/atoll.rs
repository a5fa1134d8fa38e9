//! Atoll itself, by its own client.
//!
//! A put replaces what its worker put before, as an application's would; a key of which the worker knows nothing is read
//! first. That happens before the first turn, when all keys are written, and after a put whose end is unknown. In a strong bucket
//! there is one value, and a put replaces it whatever it is.

use std::{collections::HashMap, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use atoll_client::{Client, ContextToken, Level, Options, Profile, QuorumRequest};
use bytes::Bytes;
use serde::Deserialize;

use crate::{Peer, PeerError, Promise, config::level};

/// The settings of an Atoll cluster. Levels that are not set have the bucket's default.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AtollStore {
    /// The path of the client profile.
    pub profile: Option<PathBuf>,
    bucket: Option<String>,
    #[serde(default, deserialize_with = "level")]
    r: Option<Level>,
    #[serde(default, deserialize_with = "level")]
    w: Option<Level>,
    #[serde(default, deserialize_with = "level")]
    dw: Option<Level>,
    #[serde(default)]
    strict: bool,
}

pub(crate) struct Atoll {
    /// All workers share its connections.
    client: Arc<Client>,
    options: Options,
    is_strong: bool,
    /// What this worker's last puts stand for.
    seen: HashMap<Box<[u8]>, ContextToken>,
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
        let is_strong = client.is_strong(&options).await?;
        Ok(Atoll { client, options, is_strong, seen: HashMap::new() })
    }
}

#[async_trait(?Send)]
impl Peer for Atoll {
    async fn another(&self) -> Result<Box<dyn Peer>, PeerError> {
        let (client, options) = (self.client.clone(), self.options.clone());
        Ok(Box::new(Atoll { client, options, is_strong: self.is_strong, seen: HashMap::new() }))
    }

    /// The receipts of a get and a put say what the nodes made of the settings, the bucket's own among them.
    async fn promise(&mut self) -> Result<Promise, PeerError> {
        let read = self.client.get(PROBE, &self.options).await?;
        let seen = read.context.as_ref().filter(|_| !self.is_strong);
        let put = self.client.put(PROBE, Bytes::new(), seen, &self.options).await?;
        let first = self.client.view().members()[0].id;
        let timeout = self.options.timeout.expect("set when connecting");
        let status = self.client.status(first, timeout).await?;
        Ok(Promise {
            version: status.version,
            copies: put.receipt.n.into(),
            acked_by: put.receipt.needed.into(),
            fsynced_by: put.receipt.durable_needed.into(),
            read_from: read.receipt.needed.into(),
            beside: None,
        })
    }

    async fn put(&mut self, key: &[u8], value: Bytes) -> Result<(), PeerError> {
        let context = match self.seen.remove(key) {
            _ if self.is_strong => None,
            Some(context) => Some(context),
            None => self.client.get(key, &self.options).await?.context,
        };
        let stored = self.client.put(key, value, context.as_ref(), &self.options).await?;
        if !self.is_strong {
            self.seen.insert(key.into(), stored.context);
        }
        Ok(())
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

/// Written to hear what a put stands for.
const PROBE: &[u8] = b"bench:promise";
