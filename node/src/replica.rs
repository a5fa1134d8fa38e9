//! The replica: gives its state of a key, and joins a state into its own. A fallback's copy is its hints.
//!
//! A join is harmless in any order and any number of times, so nothing here asks where a state comes from. A damaged
//! record is neither missing nor deleted. Whoever meets one sets it aside, and from then on the key is in doubt: states
//! are joined into a fresh record, what is acknowledged is kept, and no answer counts until the key was compared with
//! every other owner ([`crate::repair::quarantine`]). A node whose disk is nearly full joins nothing; it still confirms
//! what it has.
//!
//! What was planned before the partition last changed is refused ([`crate::replica::fence`]), and so is what only an owner may do: a
//! node never begins a row of a partition that is not its own.

pub(crate) mod batch;
pub(crate) mod buckets;
pub(crate) mod doubt;
pub(crate) mod fence;
pub(crate) mod floors;
pub(crate) mod hints;
pub(crate) mod leases;
pub(crate) mod lifecycle;
pub(crate) mod permissions;
pub(crate) mod place;
pub(crate) mod quarantine;
pub(crate) mod recovery;
pub(crate) mod strays;
pub(crate) mod strong;
pub(crate) mod trees;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use atoll_antientropy::{Actor, CausalPart, Digest, Dot, Floor, Kind, Replica, State};
use atoll_paxos::Ballot;
use atoll_ring::{Epoch, NodeId, Partition, Token};
use atoll_transport::Answer;
use atoll_wire::{
    Ack, BucketId, Deed, Doubt, Envelope, ErrorCode, Failure, Fetch, Fetched, Replicate,
    Replicated, Reply, Role,
};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::{
    clock::Clock,
    cluster::Cluster,
    config::HintLimits,
    mutation::{self, Mutation},
    request::{Due, failed, trace::Traces},
    storage::{
        Space, StoreError, Write,
        causal_cache::Outline,
        commit::{Disk, Ticket},
        disk_space::DiskSpace,
        record::{Note, Record, Sealed},
        rows,
        summary::Summary,
    },
};

use buckets::Buckets;
use floors::{Floors, KeyFloor};
use hints::Hints;
use lifecycle::Lifecycle;
use quarantine::Quarantine;
use strays::Strays;
use strong::{Kept, owner, steps::Steps, watches::Watches};
use trees::Trees;

/// The data that this node stores, and the indexes that must change together with it.
pub(crate) struct LocalReplica {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) disk: Arc<Disk>,
    pub(crate) traces: Arc<Traces>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) buckets: Arc<Buckets>,
    pub(crate) trees: Trees,
    pub(crate) doubt: doubt::Doubt,
    pub(crate) quarantine: Quarantine,
    pub(crate) hints: Hints,
    pub(crate) floors: Floors,
    pub(crate) steps: Steps,
    pub(crate) watches: Watches,
    strays: Mutex<Strays>,
    corrupt: AtomicU64,
    collected: AtomicU64,
}

impl LocalReplica {
    /// Loads the buckets, hints and floors from the disk, and builds the Merkle trees.
    pub(crate) fn open(
        cluster: Arc<Cluster>,
        lifecycle: Arc<Lifecycle>,
        disk: Arc<Disk>,
        traces: Arc<Traces>,
        hint_limits: HintLimits,
        recovery_delay: Duration,
    ) -> Result<Self, StoreError> {
        let (id, view, clock) = (cluster.id, cluster.view(), cluster.clock.clone());
        let buckets = Arc::new(Buckets::open(disk.clone(), view.bucket_n())?);
        Ok(LocalReplica {
            trees: Trees::open(disk.clone(), buckets.clone(), &cluster.secret, &view, id)?,
            disk_space: Arc::new(DiskSpace::of(disk.clone())),
            doubt: doubt::Doubt::open(disk.clone(), clock.now(), recovery_delay)?,
            quarantine: Quarantine::open(disk.clone(), buckets.clone())?,
            hints: Hints::open(disk.clone(), hint_limits)?,
            floors: Floors::open(disk.clone(), &view, id)?,
            steps: Steps::open(&disk)?,
            watches: Watches::default(),
            strays: Mutex::default(),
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

    /// Whether a change may be made here: the storage works, and there is room.
    ///
    /// # Errors
    /// The refusal; nothing was done.
    pub(crate) fn takes_writes(&self) -> Result<(), Failure> {
        self.disk
            .takes_writes()
            .map_err(|error| Failure::refused(ErrorCode::Stopping, error.to_string()))?;
        self.disk_space.check()
    }

    /// The same for a change, or a state, of which is known whether it only takes something away. That goes on from the reserve:
    /// else a full disk could never be emptied.
    ///
    /// # Errors
    /// As [`takes_writes`](LocalReplica::takes_writes).
    pub(crate) fn takes_change(&self, only_removes: bool) -> Result<(), Failure> {
        match self.takes_writes() {
            Err(failure) if failure.code == ErrorCode::ReadOnly && only_removes => {
                self.disk_space.removed();
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// What the values of a bucket are; none for a bucket that this node has not heard of.
    pub(crate) fn kind_of(&self, bucket: BucketId) -> Option<Kind> {
        self.buckets.known(bucket).map(|entry| entry.definition.kind)
    }

    /// A state of a key of this bucket, as another node has sent it; none if the bytes are anything else.
    pub(crate) fn decoded(&self, bucket: BucketId, state: &Bytes) -> Option<State> {
        let decoded = State::decode(state).ok()?;
        (Some(decoded.kind()) == self.kind_of(bucket)).then_some(decoded)
    }

    /// What an owner holds by its answer to a fetch; none if that is no state of a key of this bucket.
    pub(crate) fn fetched(&self, bucket: BucketId, fetched: &Fetched) -> Option<Replica> {
        let state = match fetched.known {
            true => self.decoded(bucket, &fetched.state)?,
            false => State::unknown(self.kind_of(bucket)?),
        };
        Some(Replica { state, floor: fetched.floor.clone() })
    }

    /// Whether this node knows the bucket, and as much of the ring as whoever has planned a request about a key.
    pub(crate) fn knows_enough(&self, envelope: &Envelope, owner: NodeId, key: &[u8]) -> bool {
        !self.buckets.is_unheard_of(envelope.bucket) && !self.is_behind(envelope, owner, key)
    }

    /// Whether another node has planned with a view that may know more of this key: one that is newer than ours, when as far
    /// as we know we do not own the key, or whoever we shall stand in for does not. An owner need not know the newest view to
    /// give or take a state, but for one of a strong key.
    pub(crate) fn is_behind(&self, envelope: &Envelope, owner: NodeId, key: &[u8]) -> bool {
        let (view, bucket) = (self.cluster.view(), envelope.bucket);
        envelope.role == Role::Node && envelope.epoch > view.epoch() && {
            let partition = view.partition(Token::of(&bucket.0, key));
            strong::is_strong(self, bucket) || !fence::keeps_as(self, owner, partition, bucket)
        }
    }

    pub(crate) fn strays(&self) -> MutexGuard<'_, Strays> {
        self.strays.lock()
    }

    pub(crate) fn count_corrupt(&self) {
        self.corrupt.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of corrupt records found since the start.
    pub(crate) fn corrupt_count(&self) -> u64 {
        self.corrupt.load(Ordering::Relaxed)
    }

    /// A tombstone or an obsolete record was removed. Its space is asked back when that is worth it, or the disk is full.
    pub(crate) fn count_collected(&self) {
        self.disk_space.removed();
        self.collected.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of tombstones and obsolete records removed since the start.
    pub(crate) fn collected_count(&self) -> u64 {
        self.collected.load(Ordering::Relaxed)
    }
}

/// What a node's own copy of a key is.
#[expect(
    clippy::large_enum_variant,
    reason = "it lives for a few lines, and a box would be an allocation for every read"
)]
pub(crate) enum Own {
    /// Never heard of it.
    Missing,
    /// A state, perhaps a tombstone.
    Known(Record),
    /// There is something, but not what was written.
    Corrupt,
}

/// The own copy, if there is one. A damaged record is set aside, and is a missing one from then on; that it may once have
/// been more is said by [`Quarantine::covers`].
pub(crate) fn read(replica: &LocalReplica, row: &Bytes) -> Result<Option<Record>, StoreError> {
    let value = replica.disk.get(Space::Data, row)?;
    let has_digest = value.is_none() && replica.disk.get(Space::Digests, row)?.is_some();
    if quarantine::verify(replica, row)? {
        return read(replica, row); // the record and its digest agree now
    }
    match Own::of(row, value.clone()) {
        Own::Missing if !has_digest => Ok(None),
        Own::Known(record) => Ok(Some(record)),
        // a record of which something is said and that is not there was lost, and that is damage too
        Own::Missing | Own::Corrupt => {
            set_aside(replica, row, value.unwrap_or_default())?;
            Ok(None)
        }
    }
}

/// A record is damaged: it is kept for whoever wants to look at it, its key is in doubt, and the tree forgets it.
pub(crate) fn set_aside(
    replica: &LocalReplica,
    row: &Bytes,
    damaged: Bytes,
) -> Result<(), StoreError> {
    replica.count_corrupt();
    tracing::warn!(row = %row.escape_ascii(), "a record is damaged; it is set aside and fetched anew");
    let before = replica.trees.summary(row)?;
    replica.trees.update(row, before, None);
    replica.floors.note_damage();
    let gone = |space| Write { space, row: row.clone(), value: None };
    replica.quarantine.add(row, damaged, vec![gone(Space::Data), gone(Space::Digests)])?;
    if strong::is_strong(replica, buckets::of_row(row)) {
        owner::forget_promise(replica, row);
    }
    Ok(())
}

/// The own copy as a change needs it.
pub(crate) struct Before {
    pub(crate) note: Option<Note>,
    /// Without payloads, where none of them outlives the change.
    pub(crate) state: State,
    pub(crate) summary: Summary,
    /// How many the state has, payloads included.
    pub(crate) bytes: usize,
}

impl From<Record> for Before {
    fn from(record: Record) -> Before {
        let (summary, bytes) = (record.summary(), record.bytes.len());
        Before { note: record.note, state: record.state, summary, bytes }
    }
}

/// The own copy before a change. It is read only if its causal part, as far as that is in memory, is not enough.
pub(crate) fn before(
    replica: &LocalReplica,
    row: &Bytes,
    enough: impl FnOnce(CausalPart) -> Option<State>,
) -> Result<Option<Before>, StoreError> {
    if let Some(Outline { note, part, summary, bytes }) = replica.disk.outline(row)
        && let Some(state) = enough(part)
    {
        return Ok(Some(Before { note, state, summary, bytes }));
    }
    Ok(read(replica, row)?.map(Before::from))
}

/// What this node can say of a key.
pub(crate) fn known(replica: &LocalReplica, row: &Bytes) -> Result<(Known, Doubt), StoreError> {
    let known = match read(replica, row)? {
        Some(record) => Known::State(record),
        None if replica.quarantine.covers(row) => Known::Corrupt,
        None if mutation::is_on(Mutation::EmptyIsTruth) => return Ok((Known::Nothing, Doubt::No)),
        None => Known::Nothing,
    };
    Ok((known, doubt(replica, row)))
}

/// What this node can say to a peer that holds a state with this digest.
fn compared(
    replica: &LocalReplica,
    row: &Bytes,
    theirs: Digest,
) -> Result<(Known, Doubt), StoreError> {
    if replica.disk.digest(row) == Some(theirs) {
        return Ok((Known::Same, doubt(replica, row)));
    }
    let (known, doubt) = known(replica, row)?;
    let Known::State(record) = &known else { return Ok((known, doubt)) };
    let (summary, note) = (record.summary(), record.note.as_ref());
    let outline = Outline::of(note, &record.state, summary, record.bytes.len());
    replica.disk.keep_outline(row, outline); // whoever compares this key again need not read it
    Ok((if summary.digest == theirs { Known::Same } else { known }, doubt))
}

/// Whether this node may once have known more of a key.
pub(crate) fn doubt(replica: &LocalReplica, row: &Bytes) -> Doubt {
    match () {
        () if replica.quarantine.covers(row) => Doubt::Damaged,
        () if mutation::is_on(Mutation::VoteAsBefore)
            && strong::is_strong(replica, buckets::of_row(row)) =>
        {
            Doubt::No
        }
        () if replica.doubt.covers(row) => Doubt::Forgetful,
        () if strong::has_no_word(replica, row) => Doubt::Forgetful,
        () => match rows::partition_of_data(row) {
            Some(partition) => doubt_since_start(replica, partition, buckets::of_row(row)),
            None => Doubt::No,
        },
    }
}

/// Returns how far the keys of a bucket in this partition have been verified since the start.
pub(crate) fn doubt_since_start(
    replica: &LocalReplica,
    partition: Partition,
    bucket: BucketId,
) -> Doubt {
    let recovery = &replica.lifecycle.recovery;
    let is_outdated =
        replica.lifecycle.may_be_outdated() && !mutation::is_on(Mutation::SkipRecovery);
    if recovery.is_complete() && !is_outdated {
        return Doubt::No;
    }
    let (view, is_strong) = (replica.cluster.view(), strong::is_strong(replica, bucket));
    let owners = view.owners(partition).first(replica.buckets.copies(bucket));
    match recovery.doubt(partition, owners) {
        _ if is_strong && !replica.lifecycle.has_lost() && recovery.is_witnessed(owners) => {
            Doubt::No
        }
        _ if is_outdated => Doubt::Unheard,
        Doubt::Partial if is_strong => Doubt::No,
        doubt => doubt,
    }
}

impl Own {
    /// What is known. Nothing in a damaged hint can be brought to anybody.
    pub(crate) fn record(self) -> Option<Record> {
        match self {
            Own::Known(record) => Some(record),
            Own::Missing | Own::Corrupt => None,
        }
    }

    /// What lies in a row. Bytes that are no state are damaged too, whatever their checksum says.
    pub(crate) fn of(row: &[u8], value: Option<Bytes>) -> Own {
        match value.map(|value| Record::decode(row, &value)) {
            None => Own::Missing,
            Some(Ok(record)) => Own::Known(record),
            Some(Err(_)) => Own::Corrupt,
        }
    }
}

/// The row of a key on this node, and the partition that it lies in.
pub(crate) fn row_of(cluster: &Cluster, bucket: BucketId, key: &[u8]) -> (Partition, Bytes) {
    let token = Token::of(&bucket.0, key);
    let partition = cluster.view().partition(token);
    (partition, rows::data(partition, token, bucket, key))
}

/// Answers a fetch.
pub(crate) fn fetch(
    replica: &Arc<LocalReplica>,
    envelope: &Envelope,
    fetch: &Fetch,
    due: Due,
) -> Answer {
    if let Err(failure) = replica.buckets.living(envelope.bucket) {
        return Answer::Now(failed(failure));
    }
    let (partition, row) = row_of(&replica.cluster, envelope.bucket, &fetch.key);
    let planned = envelope.epoch;
    let refused =
        fence::of_others(&replica.cluster, partition, planned).and_then(|()| match fetch.hints {
            true => Ok(()),
            false => fence::owners_only(replica, partition, envelope.bucket),
        });
    let refused = refused.and_then(|()| match strong::is_strong(replica, envelope.bucket) {
        true => fence::not_ahead(&replica.cluster, planned),
        false => Ok(()),
    });
    if let Err(failure) = refused {
        return Answer::Now(failed(failure));
    }
    let promised = fetch.ballot.map(|ballot| owner::promise(replica, &row, ballot));
    let outbid = match promised.transpose() {
        Ok(Some(Err(promised))) => Some(promised),
        Ok(Some(Ok(_)) | None) => None, // whoever asks for a promise waits for the disk
        Err(failure) => return Answer::Now(failed(failure)),
    };
    let known = match (fetch.hints, fetch.held) {
        (true, _) => hints_of(replica, envelope.bucket, &fetch.key).map(|known| (known, Doubt::No)),
        (false, Some(held)) => compared(replica, &row, Digest(held)),
        (false, None) => known(replica, &row),
    };
    replica.traces.note(due, Deed::OwnCopyRead);
    let found = |known, doubt, state: Bytes| {
        let length = u32::try_from(state.len()).unwrap_or(u32::MAX);
        let is_longer = fetch.bytes_max > 0 && length > fetch.bytes_max;
        let (longer, state) = if is_longer { (length, Bytes::new()) } else { (0, state) };
        let floor = if fetch.hints { Floor::NONE } else { KeyFloor::of(replica, &row).held };
        let (copied, fence) =
            (owner::holds_copy(replica, &row), replica.cluster.restart_fence.token());
        let (same, promised) = (false, outbid);
        Fetched { known, doubt, trace: None, longer, same, promised, copied, fence, floor, state }
    };
    let reply = match known {
        Ok((Known::Nothing, doubt)) => Reply::Fetched(found(false, doubt, Bytes::new())),
        Ok((Known::State(record), doubt)) => Reply::Fetched(found(true, doubt, record.bytes)),
        Ok((Known::Same, doubt)) => {
            Reply::Fetched(Fetched { same: true, ..found(true, doubt, Bytes::new()) })
        }
        Ok((Known::Corrupt, _)) => failed(corrupt(&replica.cluster)),
        Err(error) => failed(stopping(&error)),
    };
    if !fetch.durable {
        return Answer::Now(reply);
    }
    let settled = replica.disk.settled(); // what was read may lie in the queue only
    let replica = replica.clone();
    Answer::Later(Box::pin(async move {
        let outcome = settled.done().await.map_err(|error| stopping(&error));
        replica.traces.note(due, Deed::Fsynced);
        match outcome.and_then(|()| still_asked(&replica.cluster, partition, planned, due.deadline))
        {
            Ok(()) => reply,
            Err(failure) => failed(failure),
        }
    }))
}

/// What a replica can say of a key.
#[expect(clippy::large_enum_variant, reason = "as of `Own`")]
pub(crate) enum Known {
    Nothing,
    State(Record),
    /// What the asker holds.
    Same,
    /// The record was damaged and nothing has come since, or the hint is.
    Corrupt,
}

/// What this node knows of a key as a fallback: its hints for all owners, joined.
pub(crate) fn hints_of(
    replica: &LocalReplica,
    bucket: BucketId,
    key: &[u8],
) -> Result<Known, StoreError> {
    let (partition, row) = row_of(&replica.cluster, bucket, key);
    let view = replica.cluster.view();
    let mut joined: Option<State> = None;
    let owners = view.owners(partition);
    for owner in owners.first(replica.buckets.copies(bucket)).all() {
        match replica.hints.read(owner, &row)? {
            Own::Missing => {}
            Own::Known(Record { state: hint, .. }) => match &mut joined {
                Some(joined) => joined.join(hint),
                None => joined = Some(hint),
            },
            Own::Corrupt => return Ok(Known::Corrupt),
        }
    }
    Ok(match joined {
        Some(joined) if !joined.is_unknown() => {
            let bytes = joined.encode().into();
            Known::State(Record { note: None, state: joined, bytes })
        }
        Some(_) | None => Known::Nothing,
    })
}

/// Whether an answer is of use still. The node may have slept, through the request's time or through a change of the ring.
fn still_asked(
    cluster: &Cluster,
    partition: Partition,
    planned: Epoch,
    deadline: Instant,
) -> Result<(), Failure> {
    if cluster.clock.now() > deadline {
        return Err(late());
    }
    // no matter what was done: it counts only in the plan that it was asked in
    let unknown = |stale| Failure { effect: atoll_wire::Effect::Unknown, ..stale };
    fence::of_others(cluster, partition, planned).map_err(unknown)
}

/// Answers a replicate, when the state is as safe as was asked.
pub(crate) async fn replicate(
    replica: &LocalReplica,
    envelope: &Envelope,
    replicate: &Replicate,
    due: Due,
) -> Reply {
    match take_in(replica, envelope, replicate, due) {
        Ok((taken, ticket)) => {
            let written = tokio::time::timeout_at(due.deadline, ticket.done()).await;
            taken.confirmed(replica, written.ok())
        }
        Err(failure) => failed(failure),
    }
}

/// A state that was joined or kept as a hint, and is on its way to the disk.
pub(crate) struct TakenIn {
    partition: Partition,
    planned: Epoch,
    ack: Ack,
    due: Due,
    /// Of a strong key: this was promised, and what came is older.
    outbid: Option<Ballot>,
    /// Of a strong key: whether this owner may vote, which includes the check of its view.
    counts: Option<bool>,
}

/// Takes in what a replicate brings. The ticket is good when it is as safe as was asked.
fn take_in(
    replica: &LocalReplica,
    envelope: &Envelope,
    replicate: &Replicate,
    due: Due,
) -> Result<(TakenIn, Ticket), Failure> {
    if replica.disk.is_full() {
        return Err(overloaded());
    }
    let incoming = replica.decoded(envelope.bucket, &replicate.state).ok_or_else(|| {
        let detail = "these bytes are no state of a key of this bucket";
        Failure::refused(ErrorCode::Malformed, detail)
    })?;
    let (partition, row) = row_of(&replica.cluster, envelope.bucket, &replicate.key);
    let planned = envelope.epoch;
    fence::of_others(&replica.cluster, partition, planned)?;
    let is_strong = incoming.kind() == Kind::Strong;
    if is_strong {
        fence::not_ahead(&replica.cluster, planned)?;
    }
    if let Some((by, incarnation, counter)) = replicate.event {
        refuse_fenced(replica, &row, &Dot { actor: Actor::new(by, incarnation), counter })?;
    }
    let (mut outbid, mut counts) = (None, None);
    let ticket = match replicate.hint_for.map(NodeId) {
        Some(_) if is_strong => {
            let detail = "nobody stands in for the owner of a strong key";
            return Err(Failure::refused(ErrorCode::Malformed, detail));
        }
        None if is_strong => {
            let taken = owner::accept(replica, &row, Kept(incoming), replicate.ack)?;
            counts = Some(owner::may_vote(replica, &row)); // only now has its record been looked at
            match taken {
                owner::Taken::In(ticket) => ticket,
                owner::Taken::Outbid(promised) => {
                    outbid = Some(promised);
                    replica.disk.all_queued(replicate.ack) // no crash may take back what was promised
                }
            }
        }
        None => {
            let incoming = Replica { state: incoming, floor: replicate.floor.clone() };
            join(replica, &row, incoming, replicate.ack)?
        }
        Some(owner) => {
            fence::owned_by(replica, owner, partition, envelope.bucket, planned)?;
            fence::stays(&replica.cluster)?;
            stand_in(replica, &row, &incoming, owner)?
        }
    };
    replica.traces.note(due, Deed::Joined);
    Ok((TakenIn { partition, planned, ack: replicate.ack, due, outbid, counts }, ticket))
}

/// Refuses a change that a round of tombstone collection has passed over. An acknowledgement would be for a value that the floor
/// makes obsolete.
fn refuse_fenced(replica: &LocalReplica, row: &Bytes, event: &Dot) -> Result<(), Failure> {
    if !floors::is_fenced(replica, row, event) {
        return Ok(());
    }
    match read(replica, row).map_err(|error| stopping(&error))? {
        Some(own) if own.state.context().contains(event) => Ok(()),
        Some(_) | None => {
            let detail = format!("the change {event} has arrived after a round of collection");
            Err(Failure::refused(ErrorCode::DeadlinePassed, detail))
        }
    }
}

impl TakenIn {
    /// The answer when the disk has it, or has failed; with none time was over before.
    fn confirmed(self, replica: &LocalReplica, written: Option<Result<(), StoreError>>) -> Reply {
        let TakenIn { partition, planned, ack, due, outbid, counts } = self;
        let outcome = match written {
            Some(Ok(())) => {
                replica.traces.note(due, reached(ack));
                still_asked(&replica.cluster, partition, planned, due.deadline)
            }
            Some(Err(error)) => Err(stopping(&error)),
            None => Err(late()),
        };
        match outcome {
            Ok(()) => {
                let durable = ack == Ack::Durable && outbid.is_none();
                let may_be_outdated = match counts {
                    Some(counts) if !replica.lifecycle.has_lost() => !counts,
                    _ => counts == Some(false) || replica.lifecycle.may_be_outdated(),
                };
                Reply::Replicated(Replicated {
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

/// What has happened when an acknowledgement was earned.
pub(crate) fn reached(asked: Ack) -> Deed {
    match asked {
        Ack::Written => Deed::Written,
        Ack::Durable => Deed::Fsynced,
    }
}

/// A fallback's part: keeps the state as a hint for an owner. It counts in an acknowledgement, so past the bound it is
/// refused rather than dropped.
fn stand_in(
    replica: &LocalReplica,
    row: &Bytes,
    incoming: &State,
    owner: NodeId,
) -> Result<Ticket, Failure> {
    replica.buckets.living(buckets::of_row(row))?;
    replica.takes_change(incoming.is_tombstone())?; // a hint takes room like any write
    let kept = replica.hints.keep(owner, row, incoming);
    kept.map_err(|error| stopping(&error))?.ok_or_else(|| hints_full(&replica.cluster, owner))
}

/// Joins a state into the own copy, on a node that owns the partition. The ticket is good when the result, or the equal copy
/// that was there, is as safe as asked.
pub(crate) fn join(
    replica: &LocalReplica,
    row: &Bytes,
    incoming: Replica,
    ack: Ack,
) -> Result<Ticket, Failure> {
    join_under(replica, row, incoming, ack, KeyFloor::of)
}

/// The same for a damaged record, with what its other owners hold. No floor of ours stands against that.
pub(crate) fn restore(
    replica: &LocalReplica,
    row: &Bytes,
    incoming: Replica,
) -> Result<Ticket, Failure> {
    join_under(replica, row, incoming, Ack::Durable, |_, _| KeyFloor::default())
}

fn join_under(
    replica: &LocalReplica,
    row: &Bytes,
    incoming: Replica,
    ack: Ack,
    floor_of: fn(&LocalReplica, &Bytes) -> KeyFloor,
) -> Result<Ticket, Failure> {
    if incoming.state.kind() == Kind::Strong {
        return match owner::accept(replica, row, Kept(incoming.state), ack)? {
            owner::Taken::In(ticket) => Ok(ticket),
            owner::Taken::Outbid(_) => {
                Err(Failure::refused(ErrorCode::StaleView, "more was promised"))
            }
        };
    }
    let partition = rows::partition_of_data(row).expect("whoever names a row names its partition");
    let bucket = buckets::of_row(row);
    replica.buckets.living(bucket)?; // what was dropped is never brought back by who has not heard
    fence::owners_only(replica, partition, bucket)?;
    let floor = floor_of(replica, row);
    if !floor.is_irrelevant_to(&incoming) {
        let own = read(replica, row).map_err(|error| stopping(&error))?;
        return join_across_floors(replica, row, own, &floor_of(replica, row), incoming, ack);
    }
    let incoming = incoming.state;
    let only_removes = incoming.is_tombstone();
    let own = before(replica, row, |part| part.for_join(&incoming)).and_then(|own| match own {
        // whoever hears that it is here may drop its copy: so the record has to be read
        Some(own) if own.state.covers(&incoming) => Ok(read(replica, row)?.map(Before::from)),
        own => Ok(own),
    });
    let (note, before, state) = match own.map_err(|error| stopping(&error))? {
        None if floor.held.stands_for(&incoming) => return Ok(replica.disk.all_queued(ack)),
        None => (None, None, incoming),
        Some(Before { note, state: mut own, summary, .. }) => {
            if own.covers(&incoming) {
                return Ok(replica.disk.all_queued(ack));
            }
            let newest = |state: &State| state.context().iter().map(|known| known.hi).max();
            match mutation::is_on(Mutation::NewerClockWins) {
                true if newest(&incoming) > newest(&own) => own = incoming,
                true => {}
                false => own.join(incoming),
            }
            (note, Some(summary), own)
        }
    };
    replica.takes_change(only_removes)?;
    Ok(store(replica, row, note.as_ref(), before, &state, ack))
}

/// The rare join in which one side may hold obsolete values. It may leave nothing of the record.
fn join_across_floors(
    replica: &LocalReplica,
    row: &Bytes,
    own: Option<Record>,
    floor: &KeyFloor,
    incoming: Replica,
    ack: Ack,
) -> Result<Ticket, Failure> {
    let (note, before, own) = match own {
        Some(record) => (record.note, Some(record.summary()), record.state),
        None => (None, None, State::unknown(incoming.state.kind())),
    };
    let joined = floor.join(own.clone(), incoming)?.state;
    if floor.held.stands_for(&joined) {
        remove(replica, row).map_err(|error| stopping(&error))?;
        if before.is_some() {
            replica.count_collected();
        }
    } else if joined != own {
        replica.takes_change(joined.is_tombstone())?;
        return Ok(store(replica, row, note.as_ref(), before, &joined, ack));
    }
    Ok(replica.disk.all_queued(ack))
}

/// Takes a record from the disk and out of its tree, if there is one.
pub(crate) fn remove(replica: &LocalReplica, row: &Bytes) -> Result<(), StoreError> {
    let before = replica.trees.summary(row)?;
    replica.trees.update(row, before, None);
    let gone = |space| Write { space, row: row.clone(), value: None };
    drop(replica.disk.write(vec![gone(Space::Data), gone(Space::Digests)], Ack::Written));
    Ok(())
}

/// Queues a record in place of one of which this was said, and what is said of the new one; the tree hears it now, when
/// reads see it.
pub(crate) fn store(
    replica: &LocalReplica,
    row: &Bytes,
    note: Option<&Note>,
    before: Option<Summary>,
    state: &State,
    ack: Ack,
) -> Ticket {
    let Sealed { value, summary: after, bytes } = Record::of(row, note, state);
    let record = Write { space: Space::Data, row: row.clone(), value: Some(value) };
    replica.trees.update(row, before, Some(after));
    let ticket = replica.disk.write(vec![record, after.write(row)], ack);
    replica.disk.keep_outline(row, Outline::of(note, state, after, bytes));
    ticket
}

pub(crate) fn corrupt(cluster: &Cluster) -> Failure {
    Failure::refused(
        ErrorCode::Corrupt,
        format!(
            "{}'s record of this key is damaged; it fetches the key from its other owners",
            cluster.id
        ),
    )
}

/// Returns the refusal of a node whose digests may not match its records.
pub(crate) fn verifying(cluster: &Cluster) -> Failure {
    let detail = format!("{} is verifying a damaged key range; try again shortly", cluster.id);
    Failure { retry_after_ms: 1000, ..Failure::refused(ErrorCode::Corrupt, detail) }
}

pub(crate) fn overloaded() -> Failure {
    let detail = "the node's write queue is full; try again in a moment";
    Failure { retry_after_ms: 100, ..Failure::refused(ErrorCode::Overloaded, detail) }
}

pub(crate) fn hints_full(cluster: &Cluster, owner: NodeId) -> Failure {
    let detail = format!("{} may keep no more hints for {owner} until it is back", cluster.id);
    Failure::refused(ErrorCode::HintsFull, detail)
}

pub(crate) fn stopping(error: &StoreError) -> Failure {
    Failure {
        effect: atoll_wire::Effect::Unknown,
        ..Failure::refused(ErrorCode::Stopping, error.to_string())
    }
}

fn late() -> Failure {
    Failure {
        effect: atoll_wire::Effect::Unknown,
        ..Failure::refused(ErrorCode::DeadlinePassed, "the disk was slower than the request's time")
    }
}
