//! The states that one write replicates: that of a single record, or one for each row of a
//! [batch](atoll_wire::row_batch). An owner or a fallback stores all of them in one commit.

use atoll_antientropy::{CrdtState, GcWatermark, WatermarkedState};
use atoll_ring::NodeId;
use atoll_transport::memory_limit;
use atoll_wire::{
    AckLevel, BucketId, Failure, ReplicateRequest,
    limits::SORT_KEY_BYTES_MAX,
    row_batch::{self, BatchRow},
    row_key,
};
use bytes::Bytes;
use smallvec::SmallVec;

use super::{LocalReplica, join};
use crate::{
    catalog::placement::row_of,
    storage::{Keyspace, StoreError, commit::CommitTicket, rows},
};

/// The states of one write, each with its data row key.
#[derive(Clone)]
pub(crate) struct Deltas {
    pub(crate) rows: SmallVec<(Bytes, CrdtState), 1>,
    /// The sender's watermark, if the state is a replica's full state.
    pub(crate) watermark: GcWatermark,
    pub(crate) is_batch: bool,
    /// The encoding of a single state, if it is already known.
    pub(crate) encoded: Option<Bytes>,
}

/// Returns true if a full disk accepts this state of a row: a tombstone or a trim point.
pub(super) fn is_removal(row: &[u8], state: &CrdtState) -> bool {
    state.is_tombstone() || row_key::is_trim_point(row)
}

/// Returns true if a request with this key carries a batch.
pub(crate) fn is_batch(bucket: BucketId, key: &[u8]) -> bool {
    bucket.is_sorted() && row_key::is_batch(key)
}

impl Deltas {
    pub(crate) fn single(
        row: Bytes,
        WatermarkedState { state, watermark }: WatermarkedState,
    ) -> Self {
        Deltas { rows: SmallVec::from([(row, state)]), watermark, is_batch: false, encoded: None }
    }

    /// Decodes the states of a request whose key has the data row key `row`. Returns `None` if one
    /// is not valid for the bucket.
    pub(crate) fn decode(
        replica: &LocalReplica,
        bucket: BucketId,
        row: &Bytes,
        request: &ReplicateRequest,
    ) -> Option<Self> {
        let (watermark, is_batch) = (request.watermark.clone(), is_batch(bucket, &request.key));
        let rows = if is_batch {
            let decode = |(row, state)| Some((row, replica.buckets.decode_state(bucket, &state)?));
            batch_rows(bucket, row, request)?.into_iter().map(decode).collect::<Option<_>>()?
        } else {
            SmallVec::from([(row.clone(), replica.buckets.decode_state(bucket, &request.state)?)])
        };
        Some(Deltas { rows, watermark, is_batch, encoded: None })
    }

    /// Encodes the states as the tail of a [`ReplicateRequest`].
    pub(crate) fn encode(&self) -> Bytes {
        if !self.is_batch {
            return self.encoded.clone().unwrap_or_else(|| self.rows[0].1.encode().into());
        }
        let encode = |(row, state): &(Bytes, CrdtState)| {
            let name = rows::bucket_and_key(row).and_then(|(_, key)| row_key::decode(&key));
            let (_, sort_key) = name.expect("a batch consists of rows");
            BatchRow { sort_key, context: Bytes::new(), change: state.encode().into() }
        };
        row_batch::encode(&self.rows.iter().map(encode).collect::<Vec<_>>())
    }

    /// Returns true if the write adds no data, so that a nearly full disk accepts it.
    pub(crate) fn only_removes(&self) -> bool {
        self.rows.iter().all(|(row, state)| is_removal(row, state))
    }

    pub(crate) fn row_keys(&self) -> Vec<Bytes> {
        self.rows.iter().map(|(row, _)| row.clone()).collect()
    }

    /// Joins the states into this owner's records.
    pub(crate) fn join(
        mut self,
        replica: &LocalReplica,
        ack: AckLevel,
    ) -> Result<CommitTicket, Failure> {
        let join_row = |(row, state): (Bytes, CrdtState), watermark| {
            join(replica, &row, WatermarkedState { state, watermark }, ack)
        };
        if !self.is_batch {
            return join_row(self.rows.remove(0), self.watermark);
        }
        replica.disk_space.check_change_allowed(self.only_removes())?;
        replica.disk.in_one_commit(|| {
            for row in self.rows {
                drop(join_row(row, self.watermark.clone())?);
            }
            Ok(replica.disk.all_queued(ack))
        })
    }

    /// Joins the states into the hints for an owner. Returns `None` if there is no room for all.
    pub(crate) fn hint(
        &self,
        replica: &LocalReplica,
        owner: NodeId,
    ) -> Result<Option<CommitTicket>, StoreError> {
        if let [(row, state)] = &self.rows[..] {
            return replica.hints.merge(owner, row, state);
        }
        replica.disk.in_one_commit(|| {
            for (row, state) in &self.rows {
                if replica.hints.merge(owner, row, state)?.is_none() {
                    return Ok(None);
                }
            }
            Ok(Some(replica.disk.synced()))
        })
    }

    /// Like [`Deltas::hint`], but first loads the existing hints. Stores nothing unless
    /// `is_allowed` returns true in the same step.
    pub(crate) async fn load_and_hint(
        &self,
        replica: &LocalReplica,
        owner: NodeId,
        row: &Bytes,
        is_allowed: impl Fn() -> bool,
    ) -> Result<Option<CommitTicket>, StoreError> {
        if self.is_batch {
            load_copies(replica, self.row_keys(), Some(owner)).await;
        }
        let store = || if is_allowed() { self.hint(replica, owner) } else { Ok(None) };
        replica.disk.in_partition(row, store).await
    }
}

/// Returns the data row keys and the encoded states in a batch.
fn batch_rows(
    bucket: BucketId,
    row: &[u8],
    request: &ReplicateRequest,
) -> Option<Vec<(Bytes, Bytes)>> {
    let first = row_key::with_sort_key(&request.key, b"");
    let prefix = rows::data(rows::partition_of_data(row)?, bucket, &first);
    let resolve = |BatchRow { sort_key, change, .. }| {
        let row = [&prefix[..], &sort_key].concat().into();
        (sort_key.len() <= SORT_KEY_BYTES_MAX).then_some((row, change))
    };
    row_batch::decode(&request.state)?.into_iter().map(resolve).collect()
}

/// Loads the records of a batch, or its hints for an owner. A step cannot be repeated once it has
/// changed the first row, so it would block on each later row that is not cached.
pub(crate) async fn load_copies(
    replica: &LocalReplica,
    data_rows: Vec<Bytes>,
    hint_for: Option<NodeId>,
) {
    replica.disk.prefetch_uncached(rows_to_load(data_rows, hint_for)).await;
}

/// Returns true if a request can be applied in one repeatable step. That is so unless it is a batch
/// that must wait for [`load_copies`] or for memory.
pub(super) fn is_ready(
    replica: &LocalReplica,
    bucket: BucketId,
    request: &ReplicateRequest,
) -> bool {
    if !is_batch(bucket, &request.key) {
        return true;
    }
    let later_rows = data_rows(replica, bucket, request).skip(1).collect();
    let needed = rows_to_load(later_rows, request.hint_for.map(NodeId));
    !memory_limit::is_exhausted()
        && needed.iter().all(|(space, row)| replica.disk.is_cached(*space, row))
}

/// Returns the data row keys of a batch; none if it is malformed.
pub(super) fn data_rows(
    replica: &LocalReplica,
    bucket: BucketId,
    request: &ReplicateRequest,
) -> impl Iterator<Item = Bytes> {
    let (_, row) = row_of(&replica.cluster, bucket, &request.key);
    batch_rows(bucket, &row, request).into_iter().flatten().map(|(row, _)| row)
}

fn rows_to_load(data_rows: Vec<Bytes>, hint_for: Option<NodeId>) -> Vec<(Keyspace, Bytes)> {
    let mut needed = Vec::with_capacity(2 * data_rows.len());
    for row in data_rows {
        match hint_for {
            Some(owner) => needed.push((Keyspace::Hints, rows::hint(owner, &row))),
            None => needed.extend([(Keyspace::Digests, rows::digest(&row)), (Keyspace::Data, row)]),
        }
    }
    needed
}
