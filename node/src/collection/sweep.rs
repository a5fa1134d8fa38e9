//! The sweep: an owner goes through a partition, deletes expired values and removes the tombstones that its floor covers.
//!
//! It reads the rows of digests, and records only where these say that there is something to do. The trees know which partitions
//! have tombstones and when their next value expires, so a node without either reads nothing. There is no index within a partition:
//! with deletes all over ten million keys, one pass takes eight minutes ([`REST_PER_ROW`]).

use std::{sync::Arc, time::Duration};

use atoll_antientropy::{Floor, Lifetime};
use atoll_ring::Partition;
use atoll_wire::{CollectStep, Shard, ShardFloors};
use bytes::Bytes;
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};

use super::{Collection, NoAnswer, ask, step};
use crate::{
    cluster::Cluster,
    coordinate::write,
    mutation::{self, Mutation},
    replica::{
        self, LocalReplica,
        floors::{KeyFloor, owns, shard_of, shards_of},
    },
    storage::{Space, StoreError, rows, summary::Summary},
};

/// So often in a period a node looks for partitions to sweep.
const PASSES_PER_PERIOD: u32 = 4;

/// Rows looked at in one go. Nobody else runs meanwhile.
const PAGE: usize = 128;

/// The rest for each row with nothing to do: 20,000 a second. Rows that are removed cost no rest, so the sweep keeps up with any
/// rate of deletes.
const REST_PER_ROW: Duration = Duration::from_micros(50);

/// Shorter rests are added up.
const REST_MIN: Duration = Duration::from_millis(10);

/// Expired values that are deleted together. They share messages and fsyncs.
const EXPIRED_AT_ONCE: usize = 128;

/// An owner leaves an expired value for so long to each owner before it that is up. One that is read-only may not hold the value at all.
const EXPIRY_PATIENCE_MS: u64 = 60_000;

/// Sweeps the partitions in which there is something to do. For ever.
pub(crate) async fn watch(collection: Arc<Collection>, period: Duration) {
    let mut sweep = Sweep {
        collection: &collection,
        rest: Duration::ZERO,
        expired: Vec::new(),
        all_expire: false,
    };
    let mut reclaimed_at = 0;
    loop {
        tokio::time::sleep(period / PASSES_PER_PERIOD).await;
        if sweep.pass().await.is_err() {
            return; // the storage has failed, the node stops
        }
        // The engine gives space back as it writes, and perhaps nobody writes any more. Asking for it rewrites the names of all
        // keys, so it waits until a fifth of them has gone.
        let collected = collection.replica.collected_count();
        let is_worth_it = collected - reclaimed_at > collection.replica.trees.all_keys() / 4;
        if is_worth_it && !collection.activity.is_busy(collection.clock.now()) {
            collection.replica.disk.reclaim();
            reclaimed_at = collected;
        }
    }
}

struct Sweep<'a> {
    collection: &'a Arc<Collection>,
    /// The rest that is owed.
    rest: Duration,
    /// Rows with an expired value that this node is to delete, and when that expired.
    expired: Vec<(Bytes, u64)>,
    /// Every member has been seen to run a version that deletes expired values.
    all_expire: bool,
}

impl Sweep<'_> {
    async fn pass(&mut self) -> Result<(), StoreError> {
        let collection = self.collection;
        let mut may_expire = None;
        for partition in collection.cluster.view().partitions().all() {
            let collects = has_tombstones_to_look_at(collection, partition);
            let next_expiry = collection.replica.trees.next_expiry_ms(partition);
            let is_due = next_expiry < u64::MAX
                && Some(next_expiry) <= due_ms(&collection.cluster, partition);
            if is_due && may_expire.is_none() {
                may_expire = Some(!self.hears_older_version().await);
            }
            let expires = is_due && may_expire == Some(true);
            if collects || expires {
                self.partition(partition, collects, expires).await?;
            }
        }
        self.delete_expired().await;
        Ok(())
    }

    async fn partition(
        &mut self,
        partition: Partition,
        collects: bool,
        expires: bool,
    ) -> Result<(), StoreError> {
        let (collection, prefix) = (self.collection, partition.0.to_be_bytes());
        let (mut wanted, mut after) = (ShardFloors::new(), None::<Bytes>);
        collection.replica.trees.forget_expiries(partition);
        loop {
            let page = collection.replica.disk.scan_queued(
                Space::Digests,
                &prefix,
                after.as_deref(),
                PAGE,
            )?;
            after = page.get(PAGE - 1).map(|(row, _)| row.clone());
            let (past_ms, due_ms) =
                (past_ms(&collection.cluster), due_ms(&collection.cluster, partition));
            for (row, said) in page {
                match Summary::read(&said).lifetime {
                    Lifetime::Tombstone if collects => {
                        if !collect(&collection.replica, &row, past_ms, &mut wanted)? {
                            self.rest += REST_PER_ROW;
                        }
                    }
                    Lifetime::Expires(end) if expires && Some(end) <= due_ms => {
                        self.expired.push((row, end));
                    }
                    Lifetime::Expires(end) => {
                        collection.replica.trees.note_expiry(&row, end);
                        self.rest += REST_PER_ROW;
                    }
                    Lifetime::Alive | Lifetime::Tombstone | Lifetime::PermanentTombstone => {
                        self.rest += REST_PER_ROW;
                    }
                }
            }
            if self.expired.len() >= EXPIRED_AT_ONCE {
                self.delete_expired().await;
            }
            self.rest().await;
            if after.is_none() {
                break;
            }
        }
        let (now, mut state) = (collection.clock.now(), collection.state.lock());
        for (shard, floor) in wanted {
            state.wanted.entry(shard).or_insert((Floor::NONE, now)).0.join(&floor);
        }
        Ok(())
    }

    /// Whether a member that is up runs a version without expiry. It would keep an expired `lww` value against its delete, and the
    /// two would be repaired without end.
    async fn hears_older_version(&mut self) -> bool {
        if self.all_expire {
            return false;
        }
        let (collection, others) = (self.collection, self.collection.cluster.others());
        let question = step(CollectStep::Floors, 0, (0, 0), &ShardFloors::new());
        let up = others.iter().filter(|other| collection.cluster.failure_detector.is_up(**other));
        let asked: Vec<_> = up.map(|other| ask(collection, *other, question.clone())).collect();
        let answers = join_all(asked).await;
        self.all_expire = answers.iter().flatten().count() == others.len();
        answers.iter().any(|answer| matches!(answer, Err(NoAnswer::OlderVersion(_))))
    }

    /// Deletes the expired values that were found. Those for which that fails are found again.
    async fn delete_expired(&mut self) {
        let collection = self.collection;
        let delete = async |(row, end): (Bytes, u64)| {
            let Some((bucket, key)) = rows::bucket_and_key(&row) else { return };
            if mutation::is_on(Mutation::ExpireAlone) {
                return drop(replica::remove(&collection.replica, &row));
            }
            match write::expire(&collection.coordinator, bucket, key).await {
                true => collection.state.lock().expired += 1,
                false => collection.replica.trees.note_expiry(&row, end),
            }
        };
        let mut deletes = FuturesUnordered::new();
        for expired in self.expired.drain(..) {
            deletes.push(delete(expired));
        }
        self.wait_for(async { while deletes.next().await.is_some() {} }).await;
    }

    async fn rest(&mut self) {
        match self.rest >= REST_MIN || self.collection.replica.disk.is_full() {
            true => tokio::time::sleep(std::mem::take(&mut self.rest).max(REST_MIN)).await,
            false => self.wait_for(tokio::task::yield_now()).await,
        }
    }

    /// Waiting counts as rest. A busy node would else sweep slowest when it has most to remove.
    async fn wait_for(&mut self, others: impl Future<Output = ()>) {
        let began = self.collection.clock.now();
        others.await;
        self.rest = self.rest.saturating_sub(self.collection.clock.now() - began);
    }
}

/// Removes a tombstone if the floor covers it. Otherwise notes the floor that would. False if it can do neither.
fn collect(
    replica: &LocalReplica,
    row: &Bytes,
    past_ms: Option<u64>,
    wanted: &mut ShardFloors,
) -> Result<bool, StoreError> {
    let shard = shard_of(replica, row)
        .filter(|shard| owns(&replica.cluster.view(), replica.cluster.id, *shard));
    let Some(shard) = shard else { return Ok(false) }; // it is handed over
    let record = replica::read(replica, row)?.filter(|own| own.state.latest_stamp_ms() <= past_ms);
    let Some(needed) = record.and_then(|own| own.state.floor_to_collect()) else {
        return Ok(false);
    };
    let floor = KeyFloor::of(replica, row).held;
    let too_early = mutation::is_on(Mutation::GracePeriod)
        || (mutation::is_on(Mutation::CollectPartlyCovered)
            && needed.context().without(floor.context()) != *needed.context());
    if floor.covers(&needed) || too_early {
        replica::remove(replica, row)?;
        replica.count_collected();
    } else {
        wanted.entry(shard).or_default().join(&needed);
    }
    Ok(true)
}

/// Whether a partition has tombstones that do not wait for a round. While rounds are held up, they are not read again and again.
fn has_tombstones_to_look_at(collection: &Collection, partition: Partition) -> bool {
    let shards = collection.replica.trees.with_tombstones_to_collect(partition);
    let mut state = collection.state.lock();
    let range = shards_of(partition, partition);
    let is_over = |(shard, (floor, _)): &(&Shard, &(Floor, _))| {
        shards == 0
            || !owns(&collection.cluster.view(), collection.cluster.id, **shard)
            || collection.replica.floors.of(**shard).covers(floor)
    };
    let over: Vec<Shard> =
        state.wanted.range(range.clone()).filter(is_over).map(|it| *it.0).collect();
    over.iter().for_each(|shard| drop(state.wanted.remove(shard)));
    let is_raised = state.raised.remove(&partition);
    shards > 0 && (is_raised || state.wanted.range(range).count() < shards)
}

/// A time that is past on the clocks of most members.
fn past_ms(cluster: &Cluster) -> Option<u64> {
    cluster.hybrid_clock.past_for_most_ms(&*cluster.clock, cluster.others().len())
}

/// This node deletes those values of a partition that expired by this time. Two owners that delete the same value do no harm.
fn due_ms(cluster: &Cluster, partition: Partition) -> Option<u64> {
    let owners = cluster.view().owners(partition).all();
    let before = &owners[..owners.iter().position(|owner| *owner == cluster.id)?];
    let up = before.iter().filter(|owner| !cluster.failure_detector.is_down(**owner)).count();
    past_ms(cluster)?.checked_sub(up as u64 * EXPIRY_PATIENCE_MS)
}
