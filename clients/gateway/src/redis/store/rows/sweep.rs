//! Background [purges](super::purge) of large collections that have expired, which the nodes do not
//! delete. A write to such a key requests one, and a periodic sweep finds the other keys. Several
//! gateways may purge the same key at once.

use std::{collections::BTreeSet, time::Duration};

use atoll_client::{BucketId, Client, Options};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{
    KeyRows,
    format::{Generation, INDEX},
};
use crate::redis::{
    error::{RedisError, RedisResult},
    store::{DatabaseHandle, history::ConnectionHistory},
};

/// The pause between two passes over all databases.
const PASS_INTERVAL: Duration = Duration::from_secs(3600);

/// The ratio of the pause after a page of keys to the time that reading it took.
const PAUSE_FACTOR: u32 = 20;

const PAGE_KEYS: usize = 100;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of requested purges. Further keys are left to the next sweep.
const REQUESTED_PURGES_MAX: usize = 10_000;

/// The purges that commands have requested. They run one at a time.
#[derive(Default)]
pub(crate) struct PurgeQueue {
    keys: Mutex<BTreeSet<(BucketId, Bytes)>>,
    turn: tokio::sync::Mutex<()>,
}

impl DatabaseHandle<'_> {
    /// Purges a key in the background. If that fails, the next sweep tries again.
    pub(crate) fn purge_later(&self, key: &Bytes) {
        let gateway = self.gateway.shared();
        let name = self.options.bucket.clone();
        let bucket = self.bucket;
        let key = Bytes::copy_from_slice(key);
        let mut keys = self.gateway.purges.keys.lock();
        if keys.len() < REQUESTED_PURGES_MAX && keys.insert((bucket, key.clone())) {
            tokio::spawn(async move {
                let _turn = gateway.purges.turn.lock().await;
                let history = Mutex::default();
                drop(
                    background_rows(&gateway.client, (name, bucket), &key, &history).purge().await,
                );
                gateway.purges.keys.lock().remove(&(bucket, key));
            });
        }
    }
}

/// Returns the rows of a key in the bucket with this name and ID, for use outside a command.
fn background_rows<'a>(
    client: &'a Client,
    (name, bucket): (Option<String>, BucketId),
    key: &'a Bytes,
    history: &'a Mutex<ConnectionHistory>,
) -> KeyRows<'a> {
    let options = Options { bucket: name, timeout: Some(REQUEST_TIMEOUT), ..Options::default() };
    let generation = Generation::FIRST;
    KeyRows { client, bucket, bucket_ttl: None, key, options, generation, history, sequence: 0 }
}

/// Sweeps the databases now and at intervals. Never returns.
pub(crate) async fn run(client: &Client, databases: &[String]) {
    loop {
        for name in databases {
            if let Err(cause) = sweep(client, name).await {
                tracing::warn!(
                    "cannot delete all expired collections of bucket `{name}`: {cause}; the \
                     gateway tries again in an hour"
                );
            }
        }
        sleep(PASS_INTERVAL).await;
    }
}

/// Visits each key once. The failure of one key is reported after the others have been visited.
async fn sweep(client: &Client, name: &str) -> RedisResult {
    let (bucket, definition) = client.bucket_named(name).await.map_err(RedisError::from_read)?;
    if definition.layout.index.as_deref() != Some(INDEX) {
        return Ok(());
    }
    let options = Options { timeout: Some(REQUEST_TIMEOUT), ..Options::in_bucket(name) };
    let history = &Mutex::default();
    let mut next = None;
    let mut outcome = Ok(());
    loop {
        let started = Instant::now();
        let mut expired = Vec::new();
        let page = client
            .keys(b"", next.as_ref(), PAGE_KEYS, &options)
            .await
            .map_err(RedisError::from_read)?;
        for key in &page.keys {
            let rows = background_rows(client, (Some(name.into()), bucket), key, history);
            match rows.head().await {
                Ok(head) => expired.extend((head.generation > Generation::FIRST).then_some(rows)),
                Err(error) => outcome = Err(error),
            }
        }
        let pause = started.elapsed() * PAUSE_FACTOR;
        for rows in expired {
            outcome = rows.purge().await.and(outcome);
        }
        if page.next.is_none() {
            return outcome;
        }
        next = page.next;
        sleep(pause).await;
    }
}
