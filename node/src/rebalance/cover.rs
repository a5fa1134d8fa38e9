//! The owner's part of a cleanup: which rows of a former owner are held here as they are there.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use atoll_ring::Partition;
use atoll_transport::{Answer, Caller};
use atoll_wire::{BucketId, Covered, Covering, ErrorCode, Failure, Reply};
use bytes::Bytes;

use crate::{
    rebalance::Rebalance,
    replica::{self, buckets::of_row, fence},
    request::failed,
    storage::{StoreError, rows},
};

/// Bytes of records that are read in one go.
const SLICE_BYTES: usize = 256 << 10;

/// Answers a former owner that asks which of its rows are held here. The records themselves are read, because after the
/// answer one copy less exists; and the answer leaves after the commit that holds them.
pub(crate) fn covers(rebalance: &Arc<Rebalance>, caller: Caller, asked: &Covered) -> Answer {
    if caller.node.is_none() {
        let detail = "only a node hands over, and it says who it is";
        return Answer::Now(failed(Failure::refused(ErrorCode::NotPermitted, detail)));
    }
    let partition = Partition(asked.partition);
    let Some(rows) =
        asked.read().filter(|_| rebalance.cluster.view().partitions().contains(partition))
    else {
        let detail = "there is no such partition, or these are no rows";
        return Answer::Now(failed(Failure::refused(ErrorCode::Malformed, detail)));
    };
    let rebalance = rebalance.clone();
    Answer::Later(Box::pin(async move {
        let (which, buckets) = match compare(&rebalance, partition, rows).await {
            Ok(which) => which,
            Err(error) => return failed(replica::stopping(&error)),
        };
        if let Err(error) = rebalance.replica.disk.settled().done().await {
            return failed(replica::stopping(&error));
        }
        // last: nothing that is said is older than this look
        if let Some(bucket) =
            buckets.iter().find(|bucket| !fence::keeps(&rebalance.replica, partition, **bucket))
        {
            let detail = format!(
                "{} keeps nothing of bucket {bucket} in partition {partition}",
                rebalance.cluster.id
            );
            return failed(Failure::refused(ErrorCode::StaleView, detail));
        }
        Reply::Covering(Covering { which: which.into() })
    }))
}

/// 1 for each row that is the same here, and the buckets of those.
async fn compare(
    rebalance: &Rebalance,
    partition: Partition,
    rows: Vec<(Bytes, [u8; 16])>,
) -> Result<(Vec<u8>, BTreeSet<BucketId>), StoreError> {
    let mut which = Vec::with_capacity(rows.len());
    let mut buckets = BTreeSet::new();
    let (mut bytes, mut began) = (0, rebalance.clock.now());
    for (row, digest) in rows {
        let bucket = of_row(&row);
        let is_ours = rows::partition_of_data(&row) == Some(partition)
            && fence::keeps(&rebalance.replica, partition, bucket);
        let own = match is_ours {
            true => replica::read(&rebalance.replica, &row)?,
            false => None,
        };
        let said = rebalance.replica.trees.summary(&row)?;
        let is_held = own.is_some() && said.is_some_and(|said| said.digest.0 == digest);
        which.push(u8::from(is_held));
        if is_held {
            buckets.insert(bucket);
        }
        bytes += row.len() + own.map_or(0, |own| own.bytes.len());
        if bytes >= SLICE_BYTES {
            let worked: Duration = rebalance.clock.now() - began;
            super::rest(rebalance, worked).await;
            (bytes, began) = (0, rebalance.clock.now());
        }
    }
    Ok((which, buckets))
}
