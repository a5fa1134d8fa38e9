//! How the data of a dropped bucket goes: row by row, in the background, here and not on anybody's word.
//!
//! From the moment in which a drop is known nothing of the bucket is taken any more, from clients or from nodes that have
//! not heard yet, so one pass over everything that is said of records finds all there is. A crash begins it anew.

use std::{sync::Arc, time::Duration};

use atoll_wire::BucketId;
use bytes::Bytes;

use super::{State, of_row};
use crate::{
    replica::{self, LocalReplica},
    request::activity::Activity,
    storage::{Space, StoreError, rows},
};

/// Rows looked at in one go.
const PAGE: usize = 256;

/// How long to rest after each, while clients are served.
const REST: Duration = Duration::from_millis(20);

/// Removes whatever is left of dropped buckets, as drops become known. For ever.
pub(crate) async fn watch(replica: Arc<LocalReplica>, activity: Arc<Activity>) {
    loop {
        let dropped = replica.buckets.dropped.notified();
        tokio::pin!(dropped);
        dropped.as_mut().enable(); // before looking, or one in between would be missed
        let any = replica.buckets.read(|State { registry, .. }| {
            !registry.retired().is_empty() || registry.entries().any(|(_, entry)| entry.dropped)
        });
        if any && purge(&replica, &activity).await.is_err() {
            return; // the storage has failed, the node stops
        }
        dropped.await;
    }
}

async fn purge(replica: &LocalReplica, activity: &Activity) -> Result<(), StoreError> {
    let mut gone = 0u64;
    let mut after: Option<Bytes> = None;
    loop {
        let page = replica.disk.scan_queued(Space::Digests, b"", after.as_deref(), PAGE)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(last.clone());
        for (row, _) in page {
            if is_of_dropped(replica, of_row(&row)) {
                replica::remove(replica, &row)?;
                gone += 1;
            }
        }
        rest(replica, activity).await;
    }
    for (row, damage) in replica.quarantine.keys() {
        if is_of_dropped(replica, of_row(&row)) {
            replica.quarantine.release(&row, damage).await?;
        }
    }
    let mut after: Option<Bytes> = None;
    loop {
        let page = replica.disk.scan(Space::Hints, b"", after.as_deref(), PAGE)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(last.clone());
        for (row, value) in page {
            if is_of_dropped(replica, of_row(&rows::data_of_hint(&row))) {
                replica.hints.forget(&row, &value)?;
                gone += 1;
            }
        }
        rest(replica, activity).await;
    }
    replica.disk.settled().done().await?;
    replica.disk_space.removed();
    if gone > 0 {
        replica.disk.reclaim(); // else the space comes back with the next writes, and perhaps there are none
    }
    tracing::info!(rows = gone, "what was left of dropped buckets is gone");
    Ok(())
}

fn is_of_dropped(replica: &LocalReplica, bucket: BucketId) -> bool {
    replica.buckets.is_dropped(bucket)
}

async fn rest(replica: &LocalReplica, activity: &Activity) {
    if activity.is_busy(replica.clock.now()) || replica.disk.is_full() {
        tokio::time::sleep(REST).await;
    }
    tokio::task::yield_now().await;
}
