//! Cleanup: a former owner hands over what it still holds of partitions that it owns no longer, and deletes it. So does
//! an owner that has moved back among the owners of a partition with the rows of buckets that only those before it keep.
//!
//! Key by key, and never on trust: a row goes when an owner has said that it holds the same on stable storage, or has
//! acknowledged, fsynced, what was sent to it; and only if the row is still what was asked about, and still not ours. Leases stay for ever: a counter is never given twice, whoever owns the partition.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_ring::{Epoch, NodeId, Partition};
use atoll_wire::{Ack, Covered, Lane, Replicate, Reply, Request};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};

use crate::{
    cluster::Cluster,
    mutation::{self, Mutation},
    rebalance::Rebalance,
    replica::{LocalReplica, Own, buckets::of_row, fence, strong::is_strong},
    storage::{Space, StoreError, Write, rows, summary::Summary},
    testing::faulty_store::Step,
};

/// Rows asked about at once, and the most bytes of their names.
const PAGE: usize = 1024;
const PAGE_BYTES: usize = 256 << 10;

/// Rows sent at the same time that the owner does not hold.
const SENT_AT_ONCE: usize = 4;

/// How long an owner may take.
const CALL_LIMIT: Duration = Duration::from_secs(8);

/// How long to wait when no owner took everything.
const PAUSE: Duration = Duration::from_millis(500);

/// How often to look at every partition again, whatever is believed of it.
const SURVEY_EVERY: Duration = Duration::from_secs(600);

/// Partitions looked at in one go.
const LOOK: usize = 64;

/// Partitions of which this node holds nothing, with the epoch in which each last changed.
type Clean = BTreeMap<Partition, Epoch>;

/// Hands over whatever there is, as the views come. For ever.
pub(crate) async fn watch(rebalance: Arc<Rebalance>) {
    let mut clean = Clean::new();
    loop {
        let changed = rebalance.cluster.catch_up.changed.notified();
        tokio::pin!(changed);
        changed.as_mut().enable(); // before looking, or a change in between would be missed
        let pause = match hand_over_all(&rebalance, &mut clean).await {
            Ok(true) => SURVEY_EVERY,
            Ok(false) => PAUSE,
            Err(_) => return, // the storage has failed, the node stops
        };
        tokio::select! { biased;
            () = changed => {}
            () = tokio::time::sleep(pause) => if pause == SURVEY_EVERY { clean.clear() },
        }
    }
}

/// Goes once through all partitions in which there may be rows that this node does not keep. Whether nothing is left.
async fn hand_over_all(rebalance: &Rebalance, clean: &mut Clean) -> Result<bool, StoreError> {
    survey(&rebalance.replica, clean).await?;
    let strays: Vec<Partition> = rebalance.replica.strays().counts.keys().copied().collect();
    let mut complete = true;
    for partition in strays {
        let changed = rebalance.cluster.view().last_changed(partition);
        if hand_over(rebalance, partition).await? {
            rebalance.replica.strays().counts.remove(&partition);
            clean.insert(partition, changed);
        } else {
            complete = false;
        }
    }
    Ok(complete)
}

/// Counts the rows that are not ours.
async fn survey(replica: &LocalReplica, clean: &mut Clean) -> Result<(), StoreError> {
    let view = replica.cluster.view();
    for (number, partition) in view.partitions().all().enumerate() {
        if number % LOOK == LOOK - 1 {
            tokio::task::yield_now().await;
        }
        if !may_have_strays(replica, partition) {
            clean.remove(&partition);
            replica.strays().counts.remove(&partition);
            continue;
        }
        let changed = view.last_changed(partition);
        if clean.get(&partition) == Some(&changed) {
            continue;
        }
        match count(replica, partition).await? {
            0 => {
                clean.insert(partition, changed);
                replica.strays().counts.remove(&partition);
            }
            strays => {
                clean.remove(&partition);
                replica.strays().counts.insert(partition, strays);
            }
        }
    }
    replica.strays().surveyed = Some(view.epoch());
    Ok(())
}

/// Whether a partition may hold rows that are not ours: if we do not own it, or stand too far back for some bucket.
fn may_have_strays(replica: &LocalReplica, partition: Partition) -> bool {
    match replica.cluster.view().owners(partition).from_n(replica.cluster.id) {
        None => true,
        Some(from) => replica.buckets.any_with_copies(1..from),
    }
}

/// Whether a row is not ours to keep. What is left of a dropped bucket is nobody's, and goes by itself.
fn is_stray(replica: &LocalReplica, partition: Partition, row: &Bytes) -> bool {
    let bucket = of_row(row);
    !replica.buckets.is_dropped(bucket) && !fence::keeps(replica, partition, bucket)
}

/// Rows of a partition that are not ours, by what is said of them, and such keys in doubt.
async fn count(replica: &LocalReplica, partition: Partition) -> Result<u64, StoreError> {
    let doubted = replica.quarantine.keys_of(partition, &Bytes::new(), usize::MAX);
    let mut count = doubted.iter().filter(|row| is_stray(replica, partition, row)).count() as u64;
    let mut after = Bytes::new();
    loop {
        let page = names(replica, partition, &after)?;
        let Some((last, _)) = page.last() else { return Ok(count) };
        after = last.clone();
        count += page.iter().filter(|(row, _)| is_stray(replica, partition, row)).count() as u64;
        tokio::task::yield_now().await;
    }
}

/// The next rows of a partition, and the digests of what lies in them.
fn names(
    replica: &LocalReplica,
    partition: Partition,
    after: &Bytes,
) -> Result<Vec<(Bytes, [u8; 16])>, StoreError> {
    let after = (!after.is_empty()).then_some(&after[..]);
    let prefix = partition.0.to_be_bytes();
    let page = replica.disk.scan_queued(Space::Digests, &prefix, after, PAGE)?;
    let mut bytes = 0;
    let fits = |(row, _): &(Bytes, Bytes)| {
        bytes += row.len();
        bytes <= PAGE_BYTES
    };
    let digest = |(row, said): (Bytes, Bytes)| (row, Summary::read(&said).digest.0);
    Ok(page.into_iter().take_while(fits).map(digest).collect())
}

/// Hands over one partition. Whether nothing is left of it here, or it has become ours.
async fn hand_over(rebalance: &Rebalance, partition: Partition) -> Result<bool, StoreError> {
    if !may_have_strays(&rebalance.replica, partition) {
        return Ok(true);
    }
    forget_doubt(&rebalance.replica, partition).await?;
    let mut complete = true;
    let mut after = Bytes::new();
    loop {
        rebalance.hold(partition, Step::Clean).await;
        if !may_have_strays(&rebalance.replica, partition) {
            return Ok(true);
        }
        let began = rebalance.clock.now();
        let page = names(&rebalance.replica, partition, &after)?;
        let Some((last, _)) = page.last() else { break };
        after = last.clone();
        let mut by_copies: BTreeMap<u8, Vec<(Bytes, [u8; 16])>> = BTreeMap::new();
        for (row, digest) in page {
            if is_stray(&rebalance.replica, partition, &row) {
                if is_strong(&rebalance.replica, of_row(&row)) {
                    forget(&rebalance.replica, partition, &row, &digest)?; // who took our place has it
                    continue;
                }
                let copies = rebalance.replica.buckets.copies(of_row(&row));
                by_copies.entry(copies).or_default().push((row, digest));
            }
        }
        for (copies, page) in by_copies {
            complete &= hand_over_page(rebalance, partition, copies, page).await?;
        }
        super::rest(rebalance, rebalance.clock.now() - began).await;
    }
    rebalance.replica.disk.settled().done().await?;
    Ok(complete)
}

/// Keys of which a former owner is in doubt are the owners' business.
async fn forget_doubt(replica: &LocalReplica, partition: Partition) -> Result<(), StoreError> {
    if replica.quarantine.keys_of(partition, &Bytes::new(), 1).is_empty() {
        return Ok(());
    }
    for (row, damage) in replica.quarantine.keys() {
        if rows::partition_of_data(&row) == Some(partition) && is_stray(replica, partition, &row) {
            replica.quarantine.release(&row, damage).await?;
        }
    }
    Ok(())
}

/// Hands over some rows, of buckets with so many copies. Whether an owner has them all.
async fn hand_over_page(
    rebalance: &Rebalance,
    partition: Partition,
    copies: u8,
    page: Vec<(Bytes, [u8; 16])>,
) -> Result<bool, StoreError> {
    if mutation::is_on(Mutation::DeleteEarly) {
        for (row, digest) in &page {
            forget(&rebalance.replica, partition, row, digest)?;
        }
        return Ok(true);
    }
    let Some(owner) = whom(rebalance, partition, copies) else { return Ok(false) };
    let rows = page.iter().map(|(row, digest)| (&row[..], *digest));
    let asked = Request::Covered(Covered::of(partition.0, rows));
    let envelope = rebalance.cluster.envelope(rebalance.clock.now() + CALL_LIMIT, 0);
    let Some(Reply::Covering(held)) = ask(&rebalance.cluster, owner, envelope, asked).await else {
        return Ok(false);
    };
    if held.which.len() != page.len() {
        return Ok(false);
    }
    let mut missing = Vec::new();
    for ((row, digest), held) in page.into_iter().zip(held.which) {
        match held {
            1 => forget(&rebalance.replica, partition, &row, &digest)?,
            _ => missing.push((row, digest)),
        }
    }
    let sent: Vec<Result<bool, StoreError>> = stream::iter(missing)
        .map(|(row, digest)| send(rebalance, partition, owner, row, digest))
        .buffered(SENT_AT_ONCE)
        .collect()
        .await;
    sent.into_iter().try_fold(true, |all, one| Ok(all & one?))
}

/// Sends a row that the owner does not hold like this, and forgets it when the owner has it fsynced. Whether it has.
async fn send(
    rebalance: &Rebalance,
    partition: Partition,
    owner: NodeId,
    row: Bytes,
    digest: [u8; 16],
) -> Result<bool, StoreError> {
    let Some(record) = Own::of(&row, rebalance.replica.disk.get(Space::Data, &row)?).record()
    else {
        forget(&rebalance.replica, partition, &row, &digest)?; // nothing in it can be brought to anybody
        return Ok(true);
    };
    let Some((bucket, key)) = rows::bucket_and_key(&row) else { return Ok(false) };
    let replicate = Replicate::durably(key, record.bytes);
    let deadline = rebalance.clock.now() + CALL_LIMIT;
    let envelope = rebalance.cluster.envelope_for(deadline, 0, bucket);
    let answer = ask(&rebalance.cluster, owner, envelope, Request::Replicate(replicate)).await;
    let is_kept = matches!(answer, Some(Reply::Replicated(done)) if done.durable);
    // an acknowledgement of somebody who is no owner by now is worth nothing
    if is_kept && fence::keeps_as(&rebalance.replica, owner, partition, bucket) {
        forget(&rebalance.replica, partition, &row, &digest)?;
        return Ok(true);
    }
    Ok(false)
}

/// Forgets a row that is with an owner, if it is still what was handed over, and not ours to keep.
fn forget(
    replica: &LocalReplica,
    partition: Partition,
    row: &Bytes,
    digest: &[u8; 16],
) -> Result<(), StoreError> {
    let said = replica.trees.summary(row)?;
    if !is_stray(replica, partition, row) || said.is_none_or(|said| said.digest.0 != *digest) {
        return Ok(()); // whatever it is by now goes its own way
    }
    let gone = |space| Write { space, row: row.clone(), value: None };
    let writes = vec![gone(Space::Data), gone(Space::Digests)];
    drop(replica.disk.write(writes, Ack::Written));
    if let Some(strays) = replica.strays().counts.get_mut(&partition) {
        *strays = strays.saturating_sub(1).max(1); // 0 when all has been gone through
    }
    Ok(())
}

/// The owner that is asked: who took our seat if that is known, else the next best.
fn whom(rebalance: &Rebalance, partition: Partition, copies: u8) -> Option<NodeId> {
    let view = rebalance.cluster.view();
    let successor = rebalance.state.lock().successors.get(&partition).copied();
    let owners = view.owners(partition).first(copies).all();
    let mut up: Vec<NodeId> = owners
        .into_iter()
        .filter(|owner| !rebalance.cluster.failure_detector.is_down(*owner))
        .collect();
    up.sort_by_key(|owner| {
        (Some(*owner) != successor, rebalance.cluster.failure_detector.rank(*owner))
    });
    up.first().copied()
}

async fn ask(
    cluster: &Cluster,
    owner: NodeId,
    envelope: atoll_wire::Envelope,
    request: Request,
) -> Option<Reply> {
    let call = cluster.transport.call(owner, Lane::Bulk, envelope, request);
    let result = tokio::time::timeout(CALL_LIMIT, call).await.ok()?;
    cluster.failure_detector.learn(owner, &result);
    let (epoch, reply) = result.ok()?;
    cluster.heard_epoch(owner, epoch);
    if let Reply::Failed(failure) = &reply {
        tracing::debug!(%owner, %failure, "a row could not be handed over");
    }
    Some(reply)
}
