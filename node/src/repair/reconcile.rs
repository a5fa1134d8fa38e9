//! Repairs the keys that an exchange found to differ, by giving both sides the join of their
//! states.
//!
//! A join removes only what is known to be deleted, so it is harmless to repair the wrong key, to
//! repair a key twice, or to repair it during a write.

use std::{collections::BTreeMap, time::Duration};

use atoll_antientropy::{CrdtState, GcWatermark, Kind, WatermarkedState};
use atoll_paxos::Ballot;
use atoll_ring::Partition;
use atoll_wire::{
    AckLevel, BucketId, ErrorCode, FetchRequest, ReplicateRequest, Reply, Request,
    limits::VALUE_BYTES_MAX,
};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};

use super::exchange::{ExchangeError, MerkleExchange, TreeDiff};
use crate::{
    replica::{
        self, record_writes::index_writes, strong::owner, trees::TreeName, watermarks::KeyWatermark,
    },
    storage::{rows, summary::RecordSummary},
    strong::proposer,
    threads::Scope,
};

/// Maximum number of keys in flight. The value lets them share fsyncs on both sides with little
/// effect on clients.
const IN_FLIGHT_MAX: usize = 16;

/// Maximum bytes in flight, estimated from the sizes of the previous keys.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;

/// Delay while the local commit queue is full.
const DISK_PAUSE: Duration = Duration::from_millis(100);

/// The outcome of repairing one key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyRepairOutcome {
    /// Both sides are already equal; the difference was an in-flight write.
    WasInFlight,
    /// Both sides have the joined state.
    Repaired,
    /// This node has the peer's state, but the peer did not accept the joined state.
    RepairedLocally,
    /// A record is corrupt or the disk is full. The next exchange finds the key again.
    Deferred,
}

/// The result of joining the peer's state of a key into the local copy.
enum LocalJoin {
    /// The peer needs nothing.
    Finished(KeyRepairOutcome),
    /// The local replica did not accept the state.
    Refused,
    /// The peer lacks part of this joined state.
    PeerLacks(Box<WatermarkedState>),
}

impl MerkleExchange<'_> {
    /// Repairs all differing keys. Returns the trees that are fully repaired with this peer and on
    /// local stable storage.
    pub(super) async fn repair_all(
        &mut self,
        diffs: BTreeMap<TreeName, TreeDiff>,
    ) -> Result<Vec<TreeName>, ExchangeError> {
        for (TreeName { partition, .. }, diff) in &diffs {
            let backlog = u32::try_from(diff.rows.len()).unwrap_or(u32::MAX);
            self.repair.update_stats(*partition, |stats| {
                stats.backlog = stats.backlog.saturating_add(backlog)
            });
        }
        let all = diffs.keys().copied().collect::<Vec<_>>();
        let result = self.repair_each(diffs).await;
        for tree in all {
            // The next exchange finds any remaining keys.
            self.repair.update_stats(tree.partition, |stats| stats.backlog = 0);
        }
        result
    }

    async fn repair_each(
        &mut self,
        diffs: BTreeMap<TreeName, TreeDiff>,
    ) -> Result<Vec<TreeName>, ExchangeError> {
        let mut incomplete = std::collections::BTreeSet::new();
        let mut rows = Vec::new();
        let trees: Vec<TreeName> = diffs.keys().copied().collect();
        for (tree, diff) in diffs {
            if !diff.complete {
                incomplete.insert(tree);
            }
            rows.extend(diff.rows.into_iter().map(|row| (tree, row)));
        }
        let mut largest = VALUE_BYTES_MAX; // Assume the worst case until sizes are known.
        let mut rest = &rows[..];
        while !rest.is_empty() {
            let concurrency = (IN_FLIGHT_BYTES_MAX / largest.max(1)).clamp(1, IN_FLIGHT_MAX);
            let (chunk, later) = rest.split_at(rest.len().min(concurrency * 4));
            rest = later;
            while self.repair.replica.disk.is_full() {
                tokio::time::sleep(DISK_PAUSE).await;
            }
            let outcomes = stream::iter(chunk.to_vec())
                .map(|(tree, row)| self.repair_key(tree.partition, row))
                .buffered(concurrency)
                .collect::<Vec<_>>()
                .await;
            largest /= 2;
            for ((tree, _), outcome) in chunk.iter().zip(outcomes) {
                let (outcome, bytes) = outcome?;
                largest = largest.max(bytes);
                let repaired = matches!(
                    outcome,
                    KeyRepairOutcome::Repaired | KeyRepairOutcome::RepairedLocally
                );
                self.repair.update_stats(tree.partition, |stats| {
                    stats.backlog = stats.backlog.saturating_sub(1);
                    stats.keys_repaired += u64::from(repaired);
                    stats.bytes += bytes as u64;
                });
                match outcome {
                    KeyRepairOutcome::WasInFlight | KeyRepairOutcome::Repaired => {}
                    // Recovery and watermarks depend only on local data, whether or not the peer
                    // accepted the result.
                    KeyRepairOutcome::RepairedLocally
                        if self.for_gc
                            || self.unverified.contains(&tree.partition)
                            || self.recovering.contains(&tree.partition) => {}
                    KeyRepairOutcome::RepairedLocally | KeyRepairOutcome::Deferred => {
                        incomplete.insert(*tree);
                    }
                }
            }
            self.throttle().await;
        }
        let synced = self.repair.replica.disk.synced().done().await;
        synced.map_err(|error| ExchangeError(error.to_string()))?;
        Ok(trees.into_iter().filter(|tree| !incomplete.contains(tree)).collect())
    }

    /// Repairs one key: joins the peer's state into the local copy and sends the result back if the
    /// peer lacks part of it. Also returns the number of state bytes transferred.
    async fn repair_key(
        &self,
        partition: Partition,
        row: Bytes,
    ) -> Result<(KeyRepairOutcome, usize), ExchangeError> {
        let (bucket, key) = rows::bucket_and_key(&row).expect("an exchange finds only data rows");
        let Some(kind) = self.repair.replica.kind_of(bucket) else {
            return Ok((KeyRepairOutcome::Deferred, 0));
        };
        let fetch = FetchRequest {
            key: key.clone(),
            durable: true,
            hints: false,
            bytes_max: 0,
            known_digest: None,
            ballot: None,
        };
        let (remote, fetched) = match self.call_for_bucket(bucket, Request::Fetch(fetch)).await? {
            Reply::Fetched(fetched) => match self.repair.replica.decode_fetched(bucket, &fetched) {
                Some(remote) => (remote, fetched.state.len()),
                None => return Err(ExchangeError("the peer sent an invalid state".into())),
            },
            Reply::Failed(failure) if failure.code == ErrorCode::Corrupt => {
                return Ok((self.handle_corrupt_remote(partition, &row), 0));
            }
            Reply::Failed(_) => return Ok((KeyRepairOutcome::Deferred, 0)),
            _ => return Err(ExchangeError("unexpected reply to a fetch".into())),
        };
        let join = || self.join_locally(partition, &row, kind, &remote);
        let joined = match self.repair.replica.disk.in_partition(&row, join).await? {
            LocalJoin::Finished(outcome) => return Ok((outcome, fetched)),
            LocalJoin::Refused => {
                self.finish_paxos_round(kind, bucket, &key, Ballot::NONE);
                return Ok((KeyRepairOutcome::Deferred, fetched));
            }
            LocalJoin::PeerLacks(joined) => *joined,
        };
        let state = Bytes::from(joined.state.encode());
        let bytes = fetched + state.len();
        let replicate = ReplicateRequest {
            watermark: joined.watermark,
            ..ReplicateRequest::durable(key.clone(), state)
        };
        match self.call_for_bucket(bucket, Request::Replicate(replicate)).await? {
            Reply::Replicated(ack) if ack.durable => Ok((KeyRepairOutcome::Repaired, bytes)),
            Reply::Replicated(ack) => {
                if let Some(promised) = ack.promised {
                    self.finish_paxos_round(kind, bucket, &key, promised);
                }
                Ok((KeyRepairOutcome::RepairedLocally, bytes))
            }
            _ => Ok((KeyRepairOutcome::RepairedLocally, bytes)),
        }
    }

    /// Joins the peer's state into the local copy, in one step of the key's partition.
    fn join_locally(
        &self,
        partition: Partition,
        row: &Bytes,
        kind: Kind,
        remote: &WatermarkedState,
    ) -> Result<LocalJoin, ExchangeError> {
        let replica = &self.repair.replica;
        let local = self.local_state(row, kind)?;
        if local == remote.state {
            self.check_summary(row, &local)?;
            return Ok(LocalJoin::Finished(KeyRepairOutcome::WasInFlight));
        }
        let watermark = KeyWatermark::for_row(replica, row).current;
        let mut joined = WatermarkedState { state: local.clone(), watermark: watermark.clone() };
        joined.join(remote.clone());
        // An owner that has already collected a tombstone is not missing it.
        let lacks = |state: &CrdtState, watermark: &GcWatermark| {
            *state != joined.state && !(state.is_unknown() && watermark.subsumes(&joined.state))
        };
        let (local_is_stale, remote_is_stale) =
            (lacks(&local, &watermark), lacks(&remote.state, &remote.watermark));
        let ignores_promises = self.for_gc || self.recovering.contains(&partition);
        let store = || match kind == Kind::Strong && ignores_promises {
            true => owner::recover(replica, row, remote.clone()),
            false => replica::join(replica, row, remote.clone(), AckLevel::Durable).map(drop),
        };
        if local_is_stale && store().is_err() {
            return Ok(LocalJoin::Refused);
        }
        Ok(match (remote_is_stale, local_is_stale) {
            (true, _) => LocalJoin::PeerLacks(Box::new(joined)),
            (false, true) => LocalJoin::Finished(KeyRepairOutcome::Repaired),
            (false, false) => LocalJoin::Finished(KeyRepairOutcome::WasInFlight),
        })
    }

    /// Has the proposer finish the Paxos round of a strong key on which one side has promised a
    /// ballot above the record's.
    fn finish_paxos_round(&self, kind: Kind, bucket: BucketId, key: &Bytes, promised: Ballot) {
        if kind == Kind::Strong {
            proposer::complete_unfinished_round(&self.repair.strong, bucket, key.clone(), promised);
        }
    }

    /// Reads the local state. A corrupt record is quarantined and treated as missing.
    fn local_state(&self, row: &Bytes, kind: Kind) -> Result<CrdtState, ExchangeError> {
        let local = replica::read(&self.repair.replica, row)
            .map_err(|error| ExchangeError(error.to_string()))?;
        Ok(local.map_or_else(|| CrdtState::unknown(kind), |record| record.state))
    }

    /// Handles a key whose record is corrupt on the peer. Normally the peer repairs it and a later
    /// exchange finds it again. If the local partition is unverified, the key is quarantined so
    /// that it stays unverified after the partition is verified: the corrupt record may have held
    /// what this node lost.
    fn handle_corrupt_remote(&self, partition: Partition, row: &Bytes) -> KeyRepairOutcome {
        if !self.unverified.contains(&partition) {
            // After a plain restart, a rollback here would be a second fault for this key.
            let is_recovering = self.recovering.contains(&partition);
            return if is_recovering {
                KeyRepairOutcome::WasInFlight
            } else {
                KeyRepairOutcome::Deferred
            };
        }
        match Scope::Partition(partition).run(|| self.repair.replica.quarantine.try_add(row)) {
            true => KeyRepairOutcome::WasInFlight, // Synced together with the other repairs.
            false => KeyRepairOutcome::Deferred,
        }
    }

    /// Checks the stored digest of a key that was reported as differing although the states are
    /// equal, and rewrites it if it is wrong. Digest rows have no checksum of their own.
    fn check_summary(&self, row: &Bytes, local: &CrdtState) -> Result<(), ExchangeError> {
        let trees = &self.repair.replica.trees;
        let stored_summary =
            trees.summary(row).map_err(|error| ExchangeError(error.to_string()))?;
        let correct_summary = (!local.is_unknown()).then(|| RecordSummary::from_state(local));
        if stored_summary != correct_summary
            && let Some(correct_summary) = correct_summary
        {
            tracing::warn!("the stored digest of a record was wrong; rewriting it");
            // The tree may hold either the old or the new digest.
            rows::partition_of_data(row).inspect(|partition| trees.discard(*partition));
            let replica = &self.repair.replica;
            let writes = index_writes(replica, row, stored_summary, Some(correct_summary));
            drop(replica.disk.write(writes, AckLevel::Durable));
        }
        Ok(())
    }
}
