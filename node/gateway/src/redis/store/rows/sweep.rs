//! The background search for large collections that have expired, which the nodes do not delete.
//! Several gateways may sweep the same bucket at once.

use std::time::Duration;

use atoll_client::{Client, Options};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::KeyRows;
use crate::redis::{
    error::{RedisError, RedisResult},
    store::now_ms,
};

/// The pause between two passes over all databases.
const PASS_INTERVAL: Duration = Duration::from_secs(3600);

/// The ratio of the pause after a page of keys to the time that reading it took.
const PAUSE_FACTOR: u32 = 20;

const PAGE_KEYS: usize = 100;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Sweeps the databases now and at intervals. Never returns.
pub(crate) async fn run(client: &Client, databases: &[String]) {
    loop {
        for name in databases {
            if let Err(RedisError(cause)) = sweep(client, name).await {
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
async fn sweep(client: &Client, name: &str) -> RedisResult<()> {
    let (bucket, _) = client.bucket_named(name).await.map_err(RedisError::from_read)?;
    if !bucket.is_indexed() {
        return Ok(());
    }
    let options =
        Options { bucket: Some(name.into()), timeout: Some(REQUEST_TIMEOUT), ..Options::default() };
    let (history, mut next, mut outcome) = (&Mutex::default(), None, Ok(()));
    loop {
        let (started, mut expired) = (Instant::now(), Vec::new());
        let page = client.keys(b"", next.as_ref(), PAGE_KEYS, &options).await;
        let page = page.map_err(RedisError::from_read)?;
        for key in &page.keys {
            let options = options.clone();
            let rows = KeyRows {
                client,
                bucket,
                bucket_ttl: None,
                key,
                options,
                reads_majority: false,
                history,
                sequence: 0,
            };
            match rows.head().await {
                Ok(head) => expired.extend(head.needs_purge(now_ms()).then_some(rows)),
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
