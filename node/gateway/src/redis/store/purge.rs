//! Deletion of expired keys, in the background for strong buckets and by ATOLL.PURGE. In `map` and
//! strong buckets the gateway implements expiry, so the nodes do not delete them.
//!
//! A strong key is deleted by compare-and-set. In a map, the removal of an lww gets a new timestamp
//! and would win against a write that its coordinator has not received. The purge therefore reads
//! all owners first and sends the removal to the first owner, like every write to an expired key. A
//! write that could not reach that owner can still be lost, which is why the gateway never purges a
//! map automatically.

use std::{sync::Arc, time::Duration};

use atoll_client::{
    ChangeCondition, ConsistencyLevel, ErrorCode, Kind, Operation, Options, QuorumRequest,
    ReadReply, ReadValue, RequestError,
};
use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::{DatabaseHandle, FAN_OUT_MAX, clock, layout, now_ms};
use crate::quota::connections::ConnectionHandle;
use crate::redis::{
    RedisGateway,
    error::{RedisError, RedisResult},
};

/// The number of keys that the background scan lists at a time.
const PAGE_KEYS: usize = 128;

/// The delay of the background scan per key with a live value, per expired key and per listed page.
const LIVE_KEY_DELAY: Duration = Duration::from_millis(5);
const EXPIRED_KEY_DELAY: Duration = Duration::from_millis(1);
const PAGE_DELAY: Duration = Duration::from_millis(50);

/// The rate at which the background scan reads values, in bytes per second.
const SCAN_BYTES_PER_SECOND: f64 = (2 << 20) as f64;

/// The delay before each pass over a database, and after a failure.
const PASS_DELAY: Duration = Duration::from_secs(10);

/// The result of purging some keys.
#[derive(Default)]
pub(crate) struct PurgeCounts {
    pub(crate) deleted: usize,
    /// The size of the strong values that were read.
    bytes: usize,
}

/// Scans a database repeatedly and deletes its expired keys if it is strong. Never returns.
pub(crate) async fn purge_continuously(gateway: &RedisGateway, name: &str) {
    // a random start, so that gateways and restarts cover different keys
    let mut cursor = rand::random_range(0..1 << 52);
    let mut delay = PASS_DELAY;
    loop {
        sleep(delay).await;
        delay = match purge_page(gateway, name, cursor).await {
            Ok(next) => {
                cursor = next;
                if next == 0 { PASS_DELAY } else { PAGE_DELAY }
            }
            Err(error) => {
                tracing::debug!(bucket = name, error = %error.0, "cannot list keys to purge");
                PASS_DELAY
            }
        };
    }
}

/// Purges one page of keys at a bounded rate and returns the next cursor.
async fn purge_page(gateway: &RedisGateway, name: &str, cursor: u64) -> RedisResult<u64> {
    let client = &gateway.client;
    let (bucket, definition) = client.bucket_named(name).await.map_err(RedisError::from_read)?;
    if definition.kind != Kind::Strong {
        return Ok(0);
    }
    let store = DatabaseHandle {
        gateway,
        connection: &ConnectionHandle::internal(),
        bucket,
        kind: Kind::Strong,
        options: Options { bucket: Some(name.to_owned()), ..Options::default() },
        history: &Default::default(),
        sequence: 0,
        is_abandoned: &Arc::default(),
        started: None,
    };
    let (keys, next) = store.list(cursor, PAGE_KEYS).await?;
    for keys in keys.chunks(FAN_OUT_MAX) {
        clock::ensure_recent(client).await;
        // a key that cannot be read must not stop the scan; the next pass tries it again
        let PurgeCounts { deleted, bytes } = store.purge(keys, now_ms()).await.unwrap_or_default();
        let delay =
            LIVE_KEY_DELAY * (keys.len() - deleted) as u32 + EXPIRED_KEY_DELAY * deleted as u32;
        sleep(delay.max(Duration::from_secs_f64(bytes as f64 / SCAN_BYTES_PER_SECOND))).await;
    }
    Ok(next)
}

impl DatabaseHandle<'_> {
    /// Deletes those of `keys` that had expired by `cutoff_ms`.
    pub(crate) async fn purge(&self, keys: &[Bytes], cutoff_ms: i64) -> RedisResult<PurgeCounts> {
        let quorum = match self.kind {
            Kind::Strong => QuorumRequest::default(),
            Kind::Map => QuorumRequest {
                r: Some(ConsistencyLevel::All),
                sloppy: Some(false),
                ..QuorumRequest::default()
            },
            _ => return Ok(PurgeCounts::default()),
        };
        let store = DatabaseHandle {
            options: Options { quorum, via: None, ..self.options.clone() },
            ..*self
        };
        let store = &store;
        let purge_key = |key| async move {
            let read = store.read(key).await?;
            let is_deleted = layout::has_expired(&read, cutoff_ms)
                && store.delete_if_unchanged(key, &read).await?;
            let bytes = match read.value {
                ReadValue::Strong { value: Some(value), .. } => value.len(),
                _ => 0,
            };
            RedisResult::Ok((usize::from(is_deleted), bytes))
        };
        let outcomes = try_join_all(keys.iter().map(purge_key)).await?;
        Ok(PurgeCounts {
            deleted: outcomes.iter().map(|(deleted, _)| deleted).sum(),
            bytes: outcomes.iter().map(|(_, bytes)| bytes).sum(),
        })
    }

    async fn delete_if_unchanged(&self, key: &Bytes, read: &ReadReply) -> RedisResult<bool> {
        let mut options = self.options.clone();
        let (operation, context) = if let ReadValue::Strong { revision, .. } = read.value {
            options.only_if = ChangeCondition::Revision(revision);
            (Operation::Clear, None)
        } else {
            let Some(removal) = layout::purge(&read.value) else { return Ok(false) };
            options.returning = true; // routes the write to the first owner
            (removal, read.context.as_ref())
        };
        match self.gateway.client.change(key, &operation, context, &options).await {
            Ok(_) => Ok(true),
            Err(RequestError::Failed(failure)) if failure.code == ErrorCode::ConditionNotMet => {
                Ok(false)
            }
            Err(error) => Err(RedisError::from_write(error)),
        }
    }
}
