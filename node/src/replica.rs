//! The local replica: returns its state of a key and joins incoming states into it. On a fallback,
//! the local copy is a hint.
//!
//! Joins are commutative and idempotent, so the origin of a state does not matter. A corrupt record
//! is neither missing nor deleted. It is quarantined when first read, and the key becomes
//! unverified: incoming states are joined into a new record and acknowledged writes are stored, but
//! this node's responses for the key do not count until it has been compared with every other owner
//! ([`crate::repair::quarantine`]). A node whose disk is nearly full joins nothing new, but still
//! acknowledges states that it already has.
//!
//! Requests planned before the partition last changed are rejected ([`crate::replica::fence`]). So
//! are owner-only operations on other nodes: a node never creates a row in a partition that it does
//! not own.

pub(crate) mod batch;
pub(crate) mod buckets;
pub(crate) mod change_log;
pub(crate) mod fence;
pub(crate) mod freshness;
pub(crate) mod hints;
pub(crate) mod lifecycle;
pub(crate) mod lifetimes;
pub(crate) mod listing;
pub(crate) mod orphans;
pub(crate) mod permissions;
pub(crate) mod quarantine;
pub(crate) mod record_writes;
pub(crate) mod recovery;
pub(crate) mod recovery_status;
pub(crate) mod relay;
pub(crate) mod reservations;
pub(crate) mod route;
pub(crate) mod strong;
pub(crate) mod trees;
pub(crate) mod unverified;
pub(crate) mod watermarks;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use atoll_antientropy::{
    Actor, CausalPart, CrdtState, Digest, Dot, GcWatermark, Kind, WatermarkedState,
};
use atoll_paxos::Ballot;
use atoll_ring::{Epoch, NodeId, Partition, Token};
use atoll_transport::HandlerReply;
use atoll_wire::{
    AckLevel, BucketId, Envelope, ErrorCode, Failure, FetchReply, FetchRequest, RecoveryStatus,
    ReplicateReply, ReplicateRequest, Reply, Role, TraceEvent,
};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::{
    clock::Clock,
    cluster::Cluster,
    config::HintLimits,
    mutation::{self, Mutation},
    request::{RequestContext, failed, trace::Traces},
    storage::{
        Keyspace, StoreError,
        causal_cache::CausalSummary,
        commit::{CommitQueue, CommitTicket, DiskTimeout},
        disk_space::DiskSpace,
        record::{LocalNote, StoredRecord},
        rows,
        summary::RecordSummary,
    },
};

use buckets::BucketCatalog;
use hints::Hints;
use lifecycle::Lifecycle;
use orphans::OrphanedRows;
use quarantine::Quarantine;
use record_writes::{RecordWrites, record_writes, removal_writes};
use strong::{owner, steps::PaxosCounters, watches::Watches};
use trees::MerkleTrees;
use watermarks::{KeyWatermark, WatermarkStore};

/// The data that this node stores, and the indexes that must change together with it.
pub(crate) struct LocalReplica {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) disk: Arc<CommitQueue>,
    pub(crate) traces: Arc<Traces>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) buckets: Arc<BucketCatalog>,
    pub(crate) trees: MerkleTrees,
    pub(crate) lifetimes: lifetimes::LifetimeIndex,
    pub(crate) unverified: unverified::UnverifiedSet,
    pub(crate) quarantine: Quarantine,
    pub(crate) hints: Hints,
    pub(crate) watermarks: WatermarkStore,
    pub(crate) paxos: PaxosCounters,
    pub(crate) watches: Watches,
    pub(crate) changes: change_log::ChangeLog,
    pub(crate) freshness: freshness::Freshness,
    orphans: Mutex<OrphanedRows>,
    corrupt: AtomicU64,
    collected: AtomicU64,
}

impl LocalReplica {
    /// Loads the buckets, hints, GC watermarks and Merkle trees from disk.
    pub(crate) fn open(
        cluster: Arc<Cluster>,
        lifecycle: Arc<Lifecycle>,
        disk: Arc<CommitQueue>,
        traces: Arc<Traces>,
        hint_limits: HintLimits,
        recovery_delay: Duration,
    ) -> Result<Self, StoreError> {
        let (id, view, clock) = (cluster.id, cluster.view(), cluster.clock.clone());
        let buckets = Arc::new(BucketCatalog::open(disk.clone(), view.bucket_n())?);
        Ok(LocalReplica {
            trees: MerkleTrees::open(disk.clone(), buckets.clone(), &cluster.secret, &view, id)?,
            lifetimes: lifetimes::LifetimeIndex::new(view.partitions()),
            disk_space: Arc::new(DiskSpace::new(disk.clone())),
            unverified: unverified::UnverifiedSet::open(disk.clone(), clock.now(), recovery_delay)?,
            quarantine: Quarantine::open(disk.clone(), buckets.clone())?,
            hints: Hints::open(disk.clone(), hint_limits)?,
            watermarks: WatermarkStore::open(disk.clone(), &view, id)?,
            paxos: PaxosCounters::open(&disk)?,
            watches: Watches::default(),
            changes: change_log::ChangeLog::new(&cluster.secret),
            freshness: freshness::Freshness::default(),
            orphans: Mutex::default(),
            corrupt: AtomicU64::new(0),
            collected: AtomicU64::new(0),
            cluster,
            clock,
            disk,
            traces,
            lifecycle,
            buckets,
        })
    }

    /// Checks that storage is working and the disk has free space.
    ///
    /// # Errors
    /// Returns the rejection to send. Nothing was changed.
    pub(crate) fn check_writable(&self) -> Result<(), Failure> {
        self.disk
            .check_writable()
            .map_err(|error| Failure::refused(ErrorCode::Stopping, error.to_string()))?;
        self.disk_space.check()
    }

    /// Like `check_writable`, but lets a change that only removes data use the reserved space.
    /// Otherwise a full disk could never be emptied.
    ///
    /// # Errors
    /// See [`check_writable`](LocalReplica::check_writable).
    pub(crate) fn check_change_allowed(&self, only_removes: bool) -> Result<(), Failure> {
        match self.check_writable() {
            Err(failure) if failure.code == ErrorCode::ReadOnly && only_removes => {
                self.disk_space.record_removal();
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// Returns the kind of a bucket, or `None` if the bucket is unknown.
    pub(crate) fn kind_of(&self, bucket: BucketId) -> Option<Kind> {
        self.buckets.entry(bucket).map(|entry| entry.definition.kind)
    }

    /// Decodes a state sent by another node. Returns `None` if it is malformed or does not match
    /// the bucket's kind.
    pub(crate) fn decode_state(&self, bucket: BucketId, state: &Bytes) -> Option<CrdtState> {
        let decoded = CrdtState::decode(state).ok()?;
        (Some(decoded.kind()) == self.kind_of(bucket)).then_some(decoded)
    }

    /// Decodes an owner's response to a fetch. Returns `None` if its state is not valid for this
    /// bucket.
    pub(crate) fn decode_fetched(
        &self,
        bucket: BucketId,
        fetched: &FetchReply,
    ) -> Option<WatermarkedState> {
        let state = match fetched.exists {
            true => self.decode_state(bucket, &fetched.state)?,
            false => CrdtState::unknown(self.kind_of(bucket)?),
        };
        Some(WatermarkedState { state, watermark: fetched.watermark.clone() })
    }

    /// Returns true if this node knows the bucket and its view is recent enough for the request.
    pub(crate) fn can_serve_now(&self, envelope: &Envelope, owner: NodeId, key: &[u8]) -> bool {
        !self.buckets.is_unknown(envelope.bucket) && !self.is_behind(envelope, owner, key)
    }

    /// Returns true if the request was planned under a newer view that this node needs first. That
    /// is the case for strong keys, and when `owner` does not own the key in the local view. For
    /// other keys, an owner can serve reads and writes without the newest view.
    pub(crate) fn is_behind(&self, envelope: &Envelope, owner: NodeId, key: &[u8]) -> bool {
        let (view, bucket) = (self.cluster.view(), envelope.bucket);
        envelope.role == Role::Node && envelope.epoch > view.epoch() && {
            let partition = view.partition(Token::for_key(&bucket.0, key));
            strong::is_strong(self, bucket)
                || !fence::node_stores_bucket(self, owner, partition, bucket)
        }
    }

    pub(crate) fn orphans(&self) -> MutexGuard<'_, OrphanedRows> {
        self.orphans.lock()
    }

    pub(crate) fn count_corrupt(&self) {
        self.corrupt.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of corrupt records found since the start.
    pub(crate) fn corrupt_count(&self) -> u64 {
        self.corrupt.load(Ordering::Relaxed)
    }

    /// Returns a number that increases whenever corruption is found. If it is equal before and
    /// after a read without a lock, then nothing was quarantined in between.
    pub(crate) fn corruption_generation(&self) -> u64 {
        self.corrupt_count() + self.disk.guard().damage_count()
    }

    /// Records the removal of a tombstone or an obsolete record. Its space is reclaimed when enough
    /// has accumulated or the disk is full.
    pub(crate) fn count_collected(&self) {
        self.disk_space.record_removal();
        self.collected.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of tombstones and obsolete records removed since the start.
    pub(crate) fn collected_count(&self) -> u64 {
        self.collected.load(Ordering::Relaxed)
    }
}

/// The local copy of a key.
#[expect(
    clippy::large_enum_variant,
    reason = "short-lived value; boxing would add an allocation to every read"
)]
pub(crate) enum LocalCopy {
    /// The key has no record.
    Missing,
    /// A valid record, which may be a tombstone.
    Present(StoredRecord),
    /// A record exists but is corrupt.
    Corrupt,
}

/// Reads the local record of a key. A corrupt record is quarantined and from then on reads as
/// missing; [`Quarantine::covers`] reports that data may have been lost.
pub(crate) fn read(
    replica: &LocalReplica,
    row: &Bytes,
) -> Result<Option<StoredRecord>, StoreError> {
    let value = replica.disk.get(Keyspace::Data, row)?;
    let has_digest = value.is_none() && replica.trees.summary(row)?.is_some();
    if quarantine::verify(replica, row)? {
        return read(replica, row); // The record and its digest now agree.
    }
    match LocalCopy::decode(row, value.clone()) {
        LocalCopy::Missing if !has_digest => Ok(None),
        LocalCopy::Present(record) => Ok(Some(record)),
        // A digest without a record means that the record was lost, which also counts as
        // corruption.
        LocalCopy::Missing | LocalCopy::Corrupt => {
            quarantine_record(replica, row, value.unwrap_or_default())?;
            Ok(None)
        }
    }
}

/// Quarantines a corrupt record: keeps its bytes for inspection, marks the key as unverified and
/// removes it from the Merkle tree.
pub(crate) fn quarantine_record(
    replica: &LocalReplica,
    row: &Bytes,
    corrupt_bytes: Bytes,
) -> Result<(), StoreError> {
    let before = replica.trees.summary(row)?;
    replica.count_corrupt();
    tracing::warn!(row = %row.escape_ascii(), "corrupt record quarantined; refetching it from the other owners");
    replica.quarantine.add(row, corrupt_bytes, || {
        replica.watermarks.record_corruption();
        removal_writes(replica, row, before)
    })?;
    if strong::is_strong(replica, buckets::bucket_of_row(row)) {
        owner::reset_lost_promise(replica, row);
    }
    Ok(())
}

/// The local copy of a key before a change.
pub(crate) struct PriorCopy {
    pub(crate) note: Option<LocalNote>,
    /// The state. Payloads are omitted if the change replaces all of them.
    pub(crate) state: CrdtState,
    pub(crate) summary: RecordSummary,
    /// The encoded size of the state, including payloads.
    pub(crate) bytes: usize,
}

impl From<StoredRecord> for PriorCopy {
    fn from(record: StoredRecord) -> PriorCopy {
        let (summary, bytes) = (record.summary(), record.bytes.len());
        PriorCopy { note: record.note, state: record.state, summary, bytes }
    }
}

/// Returns the local copy before a change. Reads the record only if `from_causal_part` cannot build
/// a state from the cached causal part.
pub(crate) fn read_prior(
    replica: &LocalReplica,
    row: &Bytes,
    from_causal_part: impl FnOnce(CausalPart) -> Option<CrdtState>,
) -> Result<Option<PriorCopy>, StoreError> {
    if let Some(CausalSummary { note, part, summary, bytes }) = replica.disk.causal_summary(row)
        && let Some(state) = from_causal_part(part)
    {
        return Ok(Some(PriorCopy { note, state, summary, bytes }));
    }
    Ok(read(replica, row)?.map(PriorCopy::from))
}

/// Returns the local state of a key and its recovery status.
pub(crate) fn key_state(
    replica: &LocalReplica,
    row: &Bytes,
) -> Result<(KeyState, RecoveryStatus), StoreError> {
    let state = match read(replica, row)? {
        Some(record) => KeyState::State(record),
        None if replica.quarantine.covers(row) => KeyState::Corrupt,
        None if mutation::is_on(Mutation::TrustEmptyReplica) => {
            return Ok((KeyState::Nothing, RecoveryStatus::Verified));
        }
        None => KeyState::Nothing,
    };
    Ok((state, key_recovery_status(replica, row)))
}

/// Like `key_state`, but returns `Same` if the local state has the given digest.
fn key_state_if_different(
    replica: &LocalReplica,
    row: &Bytes,
    remote_digest: Digest,
) -> Result<(KeyState, RecoveryStatus), StoreError> {
    if replica.disk.digest(row) == Some(remote_digest) {
        return Ok((KeyState::Same, key_recovery_status(replica, row)));
    }
    let (state, recovery_status) = key_state(replica, row)?;
    let KeyState::State(record) = &state else { return Ok((state, recovery_status)) };
    let (summary, note) = (record.summary(), record.note.as_ref());
    let causal_summary = CausalSummary::new(note, &record.state, summary, record.bytes.len());
    // Later comparisons of this key can then skip the read.
    replica.disk.cache_causal_summary(row, causal_summary);
    Ok((if summary.digest == remote_digest { KeyState::Same } else { state }, recovery_status))
}

/// Returns the recovery status of a key, which shows whether this node may have lost some of its
/// data.
pub(crate) fn key_recovery_status(replica: &LocalReplica, row: &Bytes) -> RecoveryStatus {
    match () {
        () if replica.quarantine.covers(row) => RecoveryStatus::Corrupt,
        () if mutation::is_on(Mutation::VoteAfterDataLoss)
            && strong::is_strong(replica, buckets::bucket_of_row(row)) =>
        {
            RecoveryStatus::Verified
        }
        () if strong::is_barred_from_voting(replica, row) => RecoveryStatus::Recovering,
        () => match rows::partition_of_data(row) {
            Some(partition) => {
                recovery_status::for_bucket(replica, partition, buckets::bucket_of_row(row))
            }
            None => RecoveryStatus::Verified,
        },
    }
}

impl LocalCopy {
    /// Returns the record if it is present and intact.
    pub(crate) fn record(self) -> Option<StoredRecord> {
        match self {
            LocalCopy::Present(record) => Some(record),
            LocalCopy::Missing | LocalCopy::Corrupt => None,
        }
    }

    /// Decodes a stored row. Bytes that are not a valid state count as corrupt even if their
    /// checksum matches.
    pub(crate) fn decode(row: &[u8], value: Option<Bytes>) -> LocalCopy {
        match value.map(|value| StoredRecord::decode(row, &value)) {
            None => LocalCopy::Missing,
            Some(Ok(record)) => LocalCopy::Present(record),
            Some(Err(_)) => LocalCopy::Corrupt,
        }
    }
}

/// Returns the partition and the row key of a key.
pub(crate) fn row_of(cluster: &Cluster, bucket: BucketId, key: &[u8]) -> (Partition, Bytes) {
    let token = Token::for_key(&bucket.0, key);
    let partition = cluster.view().partition(token);
    (partition, rows::data(partition, bucket, key))
}

/// Handles a fetch request. A record that is not cached is loaded first.
pub(crate) fn handle_fetch(
    replica: &Arc<LocalReplica>,
    envelope: Envelope,
    request: FetchRequest,
    ctx: RequestContext,
) -> HandlerReply {
    let cold = match replica.disk.try_step(|| fetch(replica, &envelope, &request, ctx)) {
        Ok(reply) => return reply,
        Err(cold) => cold,
    };
    let replica = replica.clone();
    HandlerReply::Deferred(Box::pin(async move {
        let step = || fetch(&replica, &envelope, &request, ctx);
        match replica.disk.resume_step(cold, ctx.deadline, step).await {
            Ok(HandlerReply::Ready(reply)) => reply,
            Ok(HandlerReply::Deferred(reply)) => reply.await,
            Err(timeout) => failed(timeout.into()),
        }
    }))
}

/// Executes a fetch request in one step, which may be abandoned and repeated.
fn fetch(
    replica: &Arc<LocalReplica>,
    envelope: &Envelope,
    fetch: &FetchRequest,
    ctx: RequestContext,
) -> HandlerReply {
    if let Err(failure) = replica.buckets.active(envelope.bucket) {
        return HandlerReply::Ready(failed(failure));
    }
    let (partition, row) = row_of(&replica.cluster, envelope.bucket, &fetch.key);
    let planned = envelope.epoch;
    let refused = fence::check_remote_plan(&replica.cluster, partition, planned).and_then(|()| {
        match fetch.hints {
            true => Ok(()),
            false => fence::require_ownership(replica, partition, envelope.bucket),
        }
    });
    let refused = refused.and_then(|()| match strong::is_strong(replica, envelope.bucket) {
        true => fence::check_not_ahead(&replica.cluster, planned),
        false => Ok(()),
    });
    if let Err(failure) = refused {
        return HandlerReply::Ready(failed(failure));
    }
    let promised = fetch.ballot.map(|ballot| owner::promise(replica, &row, ballot));
    let outbid = match promised.transpose() {
        Ok(Some(Err(promised))) => Some(promised),
        // A request for a promise is always durable, so it waits for the disk below.
        Ok(Some(Ok(_)) | None) => None,
        Err(failure) => return HandlerReply::Ready(failed(failure)),
    };
    let local_state = match (fetch.hints, fetch.known_digest) {
        (true, _) => joined_hints(replica, envelope.bucket, &fetch.key)
            .map(|hints| (hints, RecoveryStatus::Verified)),
        (false, Some(digest)) => key_state_if_different(replica, &row, Digest(digest)),
        (false, None) => key_state(replica, &row),
    };
    if local_state.is_ok() {
        replica.traces.record(ctx, TraceEvent::LocalRead);
    }
    let build_reply = |exists, recovery_status, state: Bytes| {
        let length = u32::try_from(state.len()).unwrap_or(u32::MAX);
        let is_too_large = fetch.bytes_max > 0 && length > fetch.bytes_max;
        let (omitted_bytes, state) = if is_too_large { (length, Bytes::new()) } else { (0, state) };
        let watermark = if fetch.hints {
            GcWatermark::NONE
        } else {
            KeyWatermark::for_row(replica, &row).current
        };
        let (copied, fence) =
            (owner::holds_copy(replica, &row), replica.cluster.restart_fence.token());
        let (digest_matches, promised) = (false, outbid);
        FetchReply {
            exists,
            recovery_status,
            trace: None,
            omitted_bytes,
            digest_matches,
            promised,
            copied,
            fence,
            watermark,
            state,
        }
    };
    let reply = match local_state {
        Ok((KeyState::Nothing, recovery_status)) => {
            Reply::Fetched(build_reply(false, recovery_status, Bytes::new()))
        }
        Ok((KeyState::State(record), recovery_status)) => {
            Reply::Fetched(build_reply(true, recovery_status, record.bytes))
        }
        Ok((KeyState::Same, recovery_status)) => Reply::Fetched(FetchReply {
            digest_matches: true,
            ..build_reply(true, recovery_status, Bytes::new())
        }),
        Ok((KeyState::Corrupt, _)) => failed(corrupt(&replica.cluster)),
        Err(error) => failed(storage_failure(&error)),
    };
    if !fetch.durable {
        return HandlerReply::Ready(reply);
    }
    // The state that was read may still be in the commit queue.
    let synced = replica.disk.synced();
    let replica = replica.clone();
    HandlerReply::Deferred(Box::pin(async move {
        let outcome = synced.done().await.map_err(|error| storage_failure(&error));
        replica.traces.record(ctx, TraceEvent::Fsynced);
        match outcome
            .and_then(|()| check_still_valid(&replica.cluster, partition, planned, ctx.deadline))
        {
            Ok(()) => reply,
            Err(failure) => failed(failure),
        }
    }))
}

/// A replica's response for one key.
#[expect(clippy::large_enum_variant, reason = "short-lived value, like `LocalCopy`")]
pub(crate) enum KeyState {
    Nothing,
    State(StoredRecord),
    /// The state equals the one that the requester has.
    Same,
    /// The record was corrupt and has not been replaced, or the hint is corrupt.
    Corrupt,
}

/// Returns this node's state of a key as a fallback: the join of its hints for all owners.
pub(crate) fn joined_hints(
    replica: &LocalReplica,
    bucket: BucketId,
    key: &[u8],
) -> Result<KeyState, StoreError> {
    let (partition, row) = row_of(&replica.cluster, bucket, key);
    let view = replica.cluster.view();
    let mut joined: Option<CrdtState> = None;
    let owners = view.owners(partition);
    for owner in owners.of(replica.buckets.replication(bucket)).all() {
        match replica.hints.read(owner, &row)? {
            LocalCopy::Missing => {}
            LocalCopy::Present(StoredRecord { state: hint, .. }) => match &mut joined {
                Some(joined) => joined.join(hint),
                None => joined = Some(hint),
            },
            LocalCopy::Corrupt => return Ok(KeyState::Corrupt),
        }
    }
    Ok(match joined {
        Some(joined) if !joined.is_unknown() => {
            let bytes = joined.encode().into();
            KeyState::State(StoredRecord { note: None, state: joined, bytes })
        }
        Some(_) | None => KeyState::Nothing,
    })
}

/// Checks that a request is still valid after a wait, during which the deadline may have passed or
/// the ring may have changed.
fn check_still_valid(
    cluster: &Cluster,
    partition: Partition,
    planned: Epoch,
    deadline: Instant,
) -> Result<(), Failure> {
    if cluster.clock.now() > deadline {
        return Err(disk_timeout());
    }
    // Whatever was applied counts only for the plan under which it was requested.
    let unknown = |stale| Failure { effect: atoll_wire::WriteEffect::Unknown, ..stale };
    fence::check_remote_plan(cluster, partition, planned).map_err(unknown)
}

/// Handles a replicate request. Replies once the state has reached the requested durability.
pub(crate) async fn replicate(
    replica: &LocalReplica,
    envelope: &Envelope,
    replicate: &ReplicateRequest,
    ctx: RequestContext,
) -> Reply {
    let accept = || accept_write(replica, envelope, replicate, ctx);
    match replica
        .disk
        .run_step(ctx.deadline, accept)
        .await
        .unwrap_or_else(|timeout| Err(timeout.into()))
    {
        Ok((accepted, ticket)) => {
            let written = tokio::time::timeout_at(ctx.deadline, ticket.done()).await;
            accepted.into_reply(replica, written.ok())
        }
        Err(failure) => failed(failure),
    }
}

/// A state that was joined or stored as a hint and is queued for disk.
pub(crate) struct AcceptedWrite {
    partition: Partition,
    planned: Epoch,
    ack: AckLevel,
    ctx: RequestContext,
    /// For a strong key: the promised ballot, if it is higher than the incoming one.
    outbid: Option<Ballot>,
    /// For a strong key: whether this owner may vote, including the check of its view.
    may_vote: Option<bool>,
}

/// Applies a replicate request. The ticket completes when the state has the requested durability.
fn accept_write(
    replica: &LocalReplica,
    envelope: &Envelope,
    replicate: &ReplicateRequest,
    ctx: RequestContext,
) -> Result<(AcceptedWrite, CommitTicket), Failure> {
    if replica.disk.is_full() {
        return Err(overloaded());
    }
    let incoming = replica.decode_state(envelope.bucket, &replicate.state).ok_or_else(|| {
        let detail = "the replicated state is not valid for this bucket";
        Failure::refused(ErrorCode::Malformed, detail)
    })?;
    let (partition, row) = row_of(&replica.cluster, envelope.bucket, &replicate.key);
    let planned = envelope.epoch;
    fence::check_remote_plan(&replica.cluster, partition, planned)?;
    let is_strong = incoming.kind() == Kind::Strong;
    if is_strong {
        fence::check_not_ahead(&replica.cluster, planned)?;
    }
    if let Some((node, incarnation, counter)) = replicate.event {
        refuse_fenced(replica, &row, &Dot { actor: Actor::new(node, incarnation), counter })?;
    }
    let (mut outbid, mut may_vote) = (None, None);
    let ticket = match replicate.hint_for.map(NodeId) {
        Some(_) if is_strong => {
            let detail = "strong keys cannot be stored on a fallback";
            return Err(Failure::refused(ErrorCode::Malformed, detail));
        }
        None if is_strong => {
            let incoming =
                WatermarkedState { state: incoming, watermark: replicate.watermark.clone() };
            let outcome = owner::accept(replica, &row, incoming, replicate.ack)?;
            // Check only now, because reading the record may reveal corruption.
            may_vote = Some(owner::may_vote(replica, &row));
            match outcome {
                owner::AcceptOutcome::Accepted(ticket) => ticket,
                owner::AcceptOutcome::Outbid(promised) => {
                    outbid = Some(promised);
                    replica.disk.all_queued(replicate.ack) // The promise must survive a crash.
                }
            }
        }
        None => {
            let incoming =
                WatermarkedState { state: incoming, watermark: replicate.watermark.clone() };
            join(replica, &row, incoming, replicate.ack)?
        }
        Some(owner) => {
            fence::require_hint_target(replica, owner, partition, envelope.bucket, planned)?;
            fence::require_not_leaving(&replica.cluster)?;
            store_hint(replica, &row, &incoming, owner)?
        }
    };
    replica.traces.record(ctx, TraceEvent::Joined);
    Ok((AcceptedWrite { partition, planned, ack: replicate.ack, ctx, outbid, may_vote }, ticket))
}

/// Rejects a change that a garbage collection round has fenced. Otherwise this node would
/// acknowledge a value that the watermark makes obsolete.
fn refuse_fenced(replica: &LocalReplica, row: &Bytes, event: &Dot) -> Result<(), Failure> {
    if !watermarks::is_fenced(replica, row, event) {
        return Ok(());
    }
    match read(replica, row).map_err(|error| storage_failure(&error))? {
        Some(local) if local.state.context().contains(event) => Ok(()),
        Some(_) | None => {
            let detail = format!(
                "the change {event} arrived too late: a garbage collection round has already \
                 passed it"
            );
            Err(Failure::refused(ErrorCode::DeadlinePassed, detail))
        }
    }
}

impl AcceptedWrite {
    /// Builds the reply from the result of the disk write. `None` means that the deadline passed
    /// first.
    fn into_reply(self, replica: &LocalReplica, written: Option<Result<(), StoreError>>) -> Reply {
        let AcceptedWrite { partition, planned, ack, ctx, outbid, may_vote } = self;
        let outcome = match written {
            Some(Ok(())) => {
                replica.traces.record(ctx, ack_trace_event(ack));
                check_still_valid(&replica.cluster, partition, planned, ctx.deadline)
            }
            Some(Err(error)) => Err(storage_failure(&error)),
            None => Err(disk_timeout()),
        };
        match outcome {
            Ok(()) => {
                let durable = ack == AckLevel::Durable && outbid.is_none();
                let may_be_outdated = match may_vote {
                    Some(may_vote) if !replica.lifecycle.has_lost_data() => !may_vote,
                    _ => may_vote == Some(false) || replica.lifecycle.may_be_outdated(),
                };
                Reply::Replicated(ReplicateReply {
                    durable,
                    trace: None,
                    may_be_outdated,
                    promised: outbid,
                    fence: replica.cluster.restart_fence.token(),
                })
            }
            Err(failure) => failed(failure),
        }
    }
}

/// Returns the trace event for reaching an acknowledgement level.
pub(crate) fn ack_trace_event(ack: AckLevel) -> TraceEvent {
    match ack {
        AckLevel::Written => TraceEvent::Written,
        AckLevel::Durable => TraceEvent::Fsynced,
    }
}

/// Stores a state as a hint for an owner. The hint counts as an acknowledgement, so beyond the size
/// limit the write is rejected rather than dropped.
fn store_hint(
    replica: &LocalReplica,
    row: &Bytes,
    incoming: &CrdtState,
    owner: NodeId,
) -> Result<CommitTicket, Failure> {
    replica.buckets.active(buckets::bucket_of_row(row))?;
    // A hint needs disk space like any other write.
    replica.check_change_allowed(incoming.is_tombstone())?;
    let commit = replica.hints.merge(owner, row, incoming);
    commit
        .map_err(|error| storage_failure(&error))?
        .ok_or_else(|| hints_full(&replica.cluster, owner))
}

/// Joins a state into the local record on an owner. The ticket completes when the result, or an
/// existing record that already covers it, has the requested durability.
pub(crate) fn join(
    replica: &LocalReplica,
    row: &Bytes,
    incoming: WatermarkedState,
    ack: AckLevel,
) -> Result<CommitTicket, Failure> {
    join_with_watermark(replica, row, incoming, ack, KeyWatermark::for_row)
}

/// Joins the other owners' state into a quarantined record, ignoring the local GC watermark.
pub(crate) fn restore(
    replica: &LocalReplica,
    row: &Bytes,
    incoming: WatermarkedState,
) -> Result<CommitTicket, Failure> {
    join_with_watermark(replica, row, incoming, AckLevel::Durable, |_, _| KeyWatermark::default())
}

fn join_with_watermark(
    replica: &LocalReplica,
    row: &Bytes,
    incoming: WatermarkedState,
    ack: AckLevel,
    watermark_of: fn(&LocalReplica, &Bytes) -> KeyWatermark,
) -> Result<CommitTicket, Failure> {
    if incoming.state.kind() == Kind::Strong {
        return match owner::accept_under(replica, row, incoming, ack, watermark_of)? {
            owner::AcceptOutcome::Accepted(ticket) => Ok(ticket),
            owner::AcceptOutcome::Outbid(_) => Err(Failure::refused(
                ErrorCode::StaleView,
                "a higher ballot was already promised for this key",
            )),
        };
    }
    let partition = rows::partition_of_data(row).expect("a data row key contains its partition");
    let bucket = buckets::bucket_of_row(row);
    // A peer that has missed the drop must not bring the bucket's data back.
    replica.buckets.active(bucket)?;
    fence::require_ownership(replica, partition, bucket)?;
    let watermark = watermark_of(replica, row);
    if !watermark.is_irrelevant_to(&incoming) {
        let local = read(replica, row).map_err(|error| storage_failure(&error))?;
        return join_across_watermarks(
            replica,
            row,
            local,
            &watermark_of(replica, row),
            incoming,
            ack,
        );
    }
    let incoming = incoming.state;
    let (only_removes, delta) = (incoming.is_tombstone(), replica.changes.digest_of(&incoming));
    let local =
        read_prior(replica, row, |part| part.for_join(&incoming)).and_then(|local| match local {
            // The sender may delete its copy after this acknowledgement, so verify the record by
            // reading it.
            Some(local) if local.state.covers(&incoming) => {
                Ok(read(replica, row)?.map(PriorCopy::from))
            }
            local => Ok(local),
        });
    let (note, before, state) = match local.map_err(|error| storage_failure(&error))? {
        None if watermark.current.subsumes(&incoming) => return Ok(replica.disk.all_queued(ack)),
        None => (None, None, incoming),
        Some(PriorCopy { note, state: mut local, summary, .. }) => {
            if local.covers(&incoming) {
                change_log::note_covered(replica, row, delta);
                return Ok(replica.disk.all_queued(ack));
            }
            let newest =
                |state: &CrdtState| state.context().iter().map(|interval| interval.hi).max();
            match mutation::is_on(Mutation::NewerClockWins) {
                true if newest(&incoming) > newest(&local) => local = incoming,
                true => {}
                false => local.join(incoming),
            }
            (note, Some(summary), local)
        }
    };
    replica.check_change_allowed(only_removes)?;
    Ok(store(replica, row, note.as_ref(), before, &state, delta, ack))
}

/// Handles the rare join in which one side may have obsolete values. It may remove the record
/// entirely.
fn join_across_watermarks(
    replica: &LocalReplica,
    row: &Bytes,
    local: Option<StoredRecord>,
    watermark: &KeyWatermark,
    incoming: WatermarkedState,
    ack: AckLevel,
) -> Result<CommitTicket, Failure> {
    let (note, before, local) = match local {
        Some(record) => (record.note, Some(record.summary()), record.state),
        None => (None, None, CrdtState::unknown(incoming.state.kind())),
    };
    let joined = watermark.join(local.clone(), incoming)?.state;
    if watermark.current.subsumes(&joined) {
        remove(replica, row).map_err(|error| storage_failure(&error))?;
        if before.is_some() {
            replica.count_collected();
        }
    } else if joined != local {
        replica.check_change_allowed(joined.is_tombstone())?;
        return Ok(store(replica, row, note.as_ref(), before, &joined, None, ack));
    }
    Ok(replica.disk.all_queued(ack))
}

/// Deletes a record, if present, from disk and from its Merkle tree.
pub(crate) fn remove(replica: &LocalReplica, row: &Bytes) -> Result<(), StoreError> {
    let before = replica.trees.summary(row)?;
    drop(replica.disk.write(removal_writes(replica, row, before), AckLevel::Written));
    Ok(())
}

/// Queues a record and its digest, replacing the record summarized by `before`. The Merkle tree is
/// updated immediately, at the same time as reads start to see the record. See [`record_writes()`]
/// for `delta`.
pub(crate) fn store(
    replica: &LocalReplica,
    row: &Bytes,
    note: Option<&LocalNote>,
    before: Option<RecordSummary>,
    state: &CrdtState,
    delta: Option<Digest>,
    ack: AckLevel,
) -> CommitTicket {
    let RecordWrites { writes, summary, bytes } =
        record_writes(replica, row, note, before, state, delta);
    let ticket = replica.disk.write(writes, ack);
    replica.disk.cache_causal_summary(row, CausalSummary::new(note, state, summary, bytes));
    ticket
}

pub(crate) fn corrupt(cluster: &Cluster) -> Failure {
    Failure::refused(
        ErrorCode::Corrupt,
        format!(
            "the record of this key on {} is corrupt; the node is refetching it from the other \
             owners",
            cluster.id
        ),
    )
}

/// Returns the error for a node whose digests may not match its records.
pub(crate) fn verifying(cluster: &Cluster) -> Failure {
    let detail = format!("{} is verifying a corrupt key range; try again shortly", cluster.id);
    Failure { retry_after_ms: 1000, ..Failure::refused(ErrorCode::Corrupt, detail) }
}

pub(crate) fn overloaded() -> Failure {
    let detail = "the node's write queue is full; try again in a moment";
    Failure { retry_after_ms: 100, ..Failure::refused(ErrorCode::Overloaded, detail) }
}

pub(crate) fn hints_full(cluster: &Cluster, owner: NodeId) -> Failure {
    let detail = format!(
        "{} has reached its hint limit for {owner} and cannot store more until that node returns",
        cluster.id
    );
    Failure::refused(ErrorCode::HintsFull, detail)
}

pub(crate) fn storage_failure(error: &StoreError) -> Failure {
    Failure {
        effect: atoll_wire::WriteEffect::Unknown,
        ..Failure::refused(ErrorCode::Stopping, error.to_string())
    }
}

impl From<DiskTimeout> for Failure {
    fn from(_: DiskTimeout) -> Failure {
        let detail = "timed out reading the key from disk; nothing was changed";
        Failure::refused(ErrorCode::DeadlinePassed, detail)
    }
}

fn disk_timeout() -> Failure {
    Failure {
        effect: atoll_wire::WriteEffect::Unknown,
        ..Failure::refused(ErrorCode::DeadlinePassed, "timed out waiting for the disk")
    }
}
