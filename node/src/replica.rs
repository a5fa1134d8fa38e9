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
pub(crate) mod fence;
pub(crate) mod hints;
pub(crate) mod hybrid_clock;
pub(crate) mod leases;

use std::sync::Arc;

use atoll_antientropy::{Actor, CausalPart, Digest, Dot, Floor, Kind, Replica, State};
use atoll_paxos::Ballot;
use atoll_ring::{Epoch, NodeId, Partition, Token};
use atoll_transport::Answer;
use atoll_wire::{
    Ack, BucketId, Deed, Doubt, Envelope, ErrorCode, Failure, Fetch, Fetched, Replicate,
    Replicated, Reply,
};
use bytes::Bytes;
use tokio::time::Instant;

use crate::{
    collection::floors::{self, KeyFloor},
    membership::startup,
    node::{Due, Local, Node, failed},
    storage::{
        Space, StoreError, Write,
        causal_cache::Outline,
        commit::Ticket,
        record::{Note, Record, Sealed},
        rows,
        summary::Summary,
    },
    strong::{self, Kept, owner},
    testing::mutation::{self, Mutation},
};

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
/// been more is said by [`crate::repair::doubt::Doubt::covers`].
pub(crate) fn read(node: &Local, row: &Bytes) -> Result<Option<Record>, StoreError> {
    let value = node.disk().get(Space::Data, row)?;
    match Own::of(row, value.clone()) {
        Own::Missing if node.disk().get(Space::Digests, row)?.is_none() => Ok(None),
        Own::Known(record) => Ok(Some(record)),
        // a record of which something is said and that is not there was lost, and that is damage too
        Own::Missing | Own::Corrupt => {
            set_aside(node, row, value.unwrap_or_default())?;
            Ok(None)
        }
    }
}

/// A record is damaged: it is kept for whoever wants to look at it, its key is in doubt, and the tree forgets it.
pub(crate) fn set_aside(node: &Local, row: &Bytes, damaged: Bytes) -> Result<(), StoreError> {
    node.count_corrupt();
    let view = node.view();
    let owners = match rows::partition_of_data(row) {
        Some(partition) => view.living(view.owners(partition)),
        None => Vec::new(),
    };
    let others = owners.into_iter().filter(|owner| *owner != node.id()).collect();
    tracing::warn!(row = %row.escape_ascii(), "a record is damaged; it is set aside and fetched anew");
    let before = node.repair().trees.summary(row)?;
    node.repair().trees.update(row, before, None);
    node.doubt().quarantine(row, damaged, others, node.clock().now(), |is_tracked| {
        node.floors().note_damage(rows::partition_of_data(row).filter(|_| !is_tracked));
    });
    if strong::is_strong(node, buckets::of_row(row)) {
        owner::forget_promise(node, row);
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
    node: &Local,
    row: &Bytes,
    enough: impl FnOnce(CausalPart) -> Option<State>,
) -> Result<Option<Before>, StoreError> {
    if let Some(Outline { note, part, summary, bytes }) = node.disk().outline(row)
        && let Some(state) = enough(part)
    {
        return Ok(Some(Before { note, state, summary, bytes }));
    }
    Ok(read(node, row)?.map(Before::from))
}

/// What this node can say of a key to this peer, or to a client.
pub(crate) fn known(
    node: &Local,
    row: &Bytes,
    peer: Option<NodeId>,
) -> Result<(Known, Doubt), StoreError> {
    let known = match read(node, row)? {
        Some(record) => Known::State(record),
        None if node.doubt().covers_key(row) => Known::Corrupt,
        None if mutation::is_on(Mutation::EmptyIsTruth) => return Ok((Known::Nothing, Doubt::No)),
        None => Known::Nothing,
    };
    Ok((known, doubt(node, row, peer)))
}

/// What this node can say to a peer that holds a state with this digest.
fn compared(
    node: &Local,
    row: &Bytes,
    peer: Option<NodeId>,
    theirs: Digest,
) -> Result<(Known, Doubt), StoreError> {
    if node.disk().digest(row) == Some(theirs) {
        return Ok((Known::Same, doubt(node, row, peer)));
    }
    let (known, doubt) = known(node, row, peer)?;
    let Known::State(record) = &known else { return Ok((known, doubt)) };
    let (summary, note) = (record.summary(), record.note.as_ref());
    let outline = Outline::of(note, &record.state, summary, record.bytes.len());
    node.disk().keep_outline(row, outline); // whoever compares this key again need not read it
    Ok((if summary.digest == theirs { Known::Same } else { known }, doubt))
}

/// Whether this node may once have known more of a key.
pub(crate) fn doubt(node: &Local, row: &Bytes, peer: Option<NodeId>) -> Doubt {
    match () {
        () if node.doubt().covers_key(row) => Doubt::Damaged,
        () if mutation::is_on(Mutation::VoteAsBefore)
            && strong::is_strong(node, buckets::of_row(row)) =>
        {
            Doubt::No
        }
        () if node.doubt().covers(row) => Doubt::Forgetful,
        () if strong::has_no_word(node, row) => Doubt::Forgetful,
        () if startup::must_hear(node, peer) => Doubt::Unheard,
        () => Doubt::No,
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
pub(crate) fn row_of(node: &Local, bucket: BucketId, key: &[u8]) -> (Partition, Bytes) {
    let token = Token::of(&bucket.0, key);
    let partition = node.view().partition(token);
    (partition, rows::data(partition, token, bucket, key))
}

/// Answers a fetch.
pub(crate) fn fetch(
    node: &Arc<Node>,
    peer: Option<NodeId>,
    envelope: &Envelope,
    fetch: &Fetch,
    due: Due,
) -> Answer {
    if let Err(failure) = node.buckets().living(envelope.bucket) {
        return Answer::Now(failed(failure));
    }
    let (partition, row) = row_of(node, envelope.bucket, &fetch.key);
    let planned = envelope.epoch;
    let refused = fence::of_others(node, partition, planned).and_then(|()| match fetch.hints {
        true => Ok(()),
        false => fence::owners_only(node, partition, envelope.bucket),
    });
    let refused = refused.and_then(|()| match strong::is_strong(node, envelope.bucket) {
        true => fence::not_ahead(node, planned),
        false => Ok(()),
    });
    if let Err(failure) = refused {
        return Answer::Now(failed(failure));
    }
    let promised = fetch.ballot.map(|ballot| owner::promise(node, &row, ballot));
    let outbid = match promised.transpose() {
        Ok(Some(Err(promised))) => Some(promised),
        Ok(Some(Ok(_)) | None) => None, // whoever asks for a promise waits for the disk
        Err(failure) => return Answer::Now(failed(failure)),
    };
    let known = match (fetch.hints, fetch.held) {
        (true, _) => hints_of(node, envelope.bucket, &fetch.key).map(|known| (known, Doubt::No)),
        (false, Some(held)) => compared(node, &row, peer, Digest(held)),
        (false, None) => known(node, &row, peer),
    };
    node.note(due, Deed::OwnCopyRead);
    let found = |known, doubt, state: Bytes| {
        let length = u32::try_from(state.len()).unwrap_or(u32::MAX);
        let is_longer = fetch.bytes_max > 0 && length > fetch.bytes_max;
        let (longer, state) = if is_longer { (length, Bytes::new()) } else { (0, state) };
        let floor = if fetch.hints { Floor::NONE } else { KeyFloor::of(node, &row).held };
        Fetched { known, doubt, trace: None, longer, same: false, promised: outbid, floor, state }
    };
    let reply = match known {
        Ok((Known::Nothing, doubt)) => Reply::Fetched(found(false, doubt, Bytes::new())),
        Ok((Known::State(record), doubt)) => Reply::Fetched(found(true, doubt, record.bytes)),
        Ok((Known::Same, doubt)) => {
            Reply::Fetched(Fetched { same: true, ..found(true, doubt, Bytes::new()) })
        }
        Ok((Known::Corrupt, _)) => failed(corrupt(node)),
        Err(error) => failed(stopping(&error)),
    };
    if !fetch.durable {
        return Answer::Now(reply);
    }
    let settled = node.disk().settled(); // what was read may lie in the queue only
    let node = node.clone();
    Answer::Later(Box::pin(async move {
        let outcome = settled.done().await.map_err(|error| stopping(&error));
        node.note(due, Deed::Fsynced);
        match outcome.and_then(|()| still_asked(&node, partition, planned, due.deadline)) {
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
pub(crate) fn hints_of(node: &Local, bucket: BucketId, key: &[u8]) -> Result<Known, StoreError> {
    let (partition, row) = row_of(node, bucket, key);
    let view = node.view();
    let mut joined: Option<State> = None;
    let owners = view.owners(partition);
    for owner in owners.first(node.buckets().copies(bucket)).all() {
        match node.hints().read(owner, &row)? {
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
    node: &Local,
    partition: Partition,
    planned: Epoch,
    deadline: Instant,
) -> Result<(), Failure> {
    if node.clock().now() > deadline {
        return Err(late());
    }
    // no matter what was done: it counts only in the plan that it was asked in
    let unknown = |stale| Failure { effect: atoll_wire::Effect::Unknown, ..stale };
    fence::of_others(node, partition, planned).map_err(unknown)
}

/// Answers a replicate, when the state is as safe as was asked.
pub(crate) async fn replicate(
    node: Arc<Node>,
    envelope: Envelope,
    replicate: Replicate,
    due: Due,
) -> Reply {
    match take_in(&node, &envelope, &replicate, due) {
        Ok((taken, ticket)) => {
            let written = tokio::time::timeout_at(due.deadline, ticket.done()).await;
            taken.confirmed(&node, written.ok())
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
    /// Whether this owner's word counts.
    counts: bool,
}

/// Takes in what a replicate brings. The ticket is good when it is as safe as was asked.
fn take_in(
    node: &Local,
    envelope: &Envelope,
    replicate: &Replicate,
    due: Due,
) -> Result<(TakenIn, Ticket), Failure> {
    if node.disk().is_full() {
        return Err(overloaded());
    }
    let incoming = node.decoded(envelope.bucket, &replicate.state).ok_or_else(|| {
        let detail = "these bytes are no state of a key of this bucket";
        Failure::refused(ErrorCode::Malformed, detail)
    })?;
    let (partition, row) = row_of(node, envelope.bucket, &replicate.key);
    let planned = envelope.epoch;
    fence::of_others(node, partition, planned)?;
    let is_strong = incoming.kind() == Kind::Strong;
    if is_strong {
        fence::not_ahead(node, planned)?;
    }
    if let Some((by, incarnation, counter)) = replicate.event {
        refuse_fenced(node, &row, &Dot { actor: Actor::new(by, incarnation), counter })?;
    }
    let (mut outbid, mut counts) = (None, true);
    let ticket = match replicate.hint_for.map(NodeId) {
        Some(_) if is_strong => {
            let detail = "nobody stands in for the owner of a strong key";
            return Err(Failure::refused(ErrorCode::Malformed, detail));
        }
        None if is_strong => {
            let taken = owner::accept(node, &row, Kept(incoming), replicate.ack)?;
            counts = owner::may_vote(node, &row, None); // only now has its record been looked at
            match taken {
                owner::Taken::In(ticket) => ticket,
                owner::Taken::Outbid(promised) => {
                    outbid = Some(promised);
                    node.disk().all_queued(replicate.ack) // no crash may take back what was promised
                }
            }
        }
        None => {
            let incoming = Replica { state: incoming, floor: replicate.floor.clone() };
            join(node, &row, incoming, replicate.ack)?
        }
        Some(owner) => {
            fence::owned_by(node, owner, partition, envelope.bucket, planned)?;
            fence::stays(node)?;
            stand_in(node, &row, &incoming, owner)?
        }
    };
    node.note(due, Deed::Joined);
    Ok((TakenIn { partition, planned, ack: replicate.ack, due, outbid, counts }, ticket))
}

/// Refuses a change that a round of tombstone collection has passed over. An acknowledgement would be for a value that the floor
/// makes obsolete.
fn refuse_fenced(node: &Local, row: &Bytes, event: &Dot) -> Result<(), Failure> {
    if !floors::is_fenced(node, row, event) {
        return Ok(());
    }
    match read(node, row).map_err(|error| stopping(&error))? {
        Some(own) if own.state.context().contains(event) => Ok(()),
        Some(_) | None => {
            let detail = format!("the change {event} has arrived after a round of collection");
            Err(Failure::refused(ErrorCode::DeadlinePassed, detail))
        }
    }
}

impl TakenIn {
    /// The answer when the disk has it, or has failed; with none time was over before.
    fn confirmed(self, node: &Local, written: Option<Result<(), StoreError>>) -> Reply {
        let TakenIn { partition, planned, ack, due, outbid, counts } = self;
        let outcome = match written {
            Some(Ok(())) => {
                node.note(due, reached(ack));
                still_asked(node, partition, planned, due.deadline)
            }
            Some(Err(error)) => Err(stopping(&error)),
            None => Err(late()),
        };
        match outcome {
            Ok(()) => {
                let durable = ack == Ack::Durable && outbid.is_none();
                let may_be_outdated = !counts || node.may_be_outdated();
                Reply::Replicated(Replicated {
                    durable,
                    trace: None,
                    may_be_outdated,
                    promised: outbid,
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
fn stand_in(node: &Local, row: &Bytes, incoming: &State, owner: NodeId) -> Result<Ticket, Failure> {
    node.buckets().living(buckets::of_row(row))?;
    node.takes_change(incoming.is_tombstone())?; // a hint takes room like any write
    let kept = node.hints().keep(owner, row, incoming);
    kept.map_err(|error| stopping(&error))?.ok_or_else(|| hints_full(node, owner))
}

/// Joins a state into the own copy, on a node that owns the partition. The ticket is good when the result, or the equal copy
/// that was there, is as safe as asked.
pub(crate) fn join(
    node: &Local,
    row: &Bytes,
    incoming: Replica,
    ack: Ack,
) -> Result<Ticket, Failure> {
    join_under(node, row, incoming, ack, KeyFloor::of)
}

/// The same for a damaged record, with what its other owners hold. No floor of ours stands against that.
pub(crate) fn restore(node: &Local, row: &Bytes, incoming: Replica) -> Result<Ticket, Failure> {
    join_under(node, row, incoming, Ack::Durable, |_, _| KeyFloor::default())
}

fn join_under(
    node: &Local,
    row: &Bytes,
    incoming: Replica,
    ack: Ack,
    floor_of: fn(&Local, &Bytes) -> KeyFloor,
) -> Result<Ticket, Failure> {
    if incoming.state.kind() == Kind::Strong {
        return match owner::accept(node, row, Kept(incoming.state), ack)? {
            owner::Taken::In(ticket) => Ok(ticket),
            owner::Taken::Outbid(_) => {
                Err(Failure::refused(ErrorCode::StaleView, "more was promised"))
            }
        };
    }
    let partition = rows::partition_of_data(row).expect("whoever names a row names its partition");
    let bucket = buckets::of_row(row);
    node.buckets().living(bucket)?; // what was dropped is never brought back by who has not heard
    fence::owners_only(node, partition, bucket)?;
    let floor = floor_of(node, row);
    if !floor.is_irrelevant_to(&incoming) {
        let own = read(node, row).map_err(|error| stopping(&error))?;
        return join_across_floors(node, row, own, &floor_of(node, row), incoming, ack);
    }
    let incoming = incoming.state;
    let only_removes = incoming.is_tombstone();
    let own = before(node, row, |part| part.for_join(&incoming)).and_then(|own| match own {
        // whoever hears that it is here may drop its copy: so the record has to be read
        Some(own) if own.state.covers(&incoming) => Ok(read(node, row)?.map(Before::from)),
        own => Ok(own),
    });
    let (note, before, state) = match own.map_err(|error| stopping(&error))? {
        None if floor.held.stands_for(&incoming) => return Ok(node.disk().all_queued(ack)),
        None => (None, None, incoming),
        Some(Before { note, state: mut own, summary, .. }) => {
            if own.covers(&incoming) {
                return Ok(node.disk().all_queued(ack));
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
    node.takes_change(only_removes)?;
    Ok(store(node, row, note.as_ref(), before, &state, ack))
}

/// The rare join in which one side may hold obsolete values. It may leave nothing of the record.
fn join_across_floors(
    node: &Local,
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
        remove(node, row).map_err(|error| stopping(&error))?;
        if before.is_some() {
            node.collection().count_collected(node);
        }
    } else if joined != own {
        node.takes_change(joined.is_tombstone())?;
        return Ok(store(node, row, note.as_ref(), before, &joined, ack));
    }
    Ok(node.disk().all_queued(ack))
}

/// Takes a record from the disk and out of its tree, if there is one.
pub(crate) fn remove(node: &Local, row: &Bytes) -> Result<(), StoreError> {
    let before = node.repair().trees.summary(row)?;
    node.repair().trees.update(row, before, None);
    let gone = |space| Write { space, row: row.clone(), value: None };
    drop(node.disk().write(vec![gone(Space::Data), gone(Space::Digests)], Ack::Written));
    Ok(())
}

/// Queues a record in place of one of which this was said, and what is said of the new one; the tree hears it now, when
/// reads see it.
pub(crate) fn store(
    node: &Local,
    row: &Bytes,
    note: Option<&Note>,
    before: Option<Summary>,
    state: &State,
    ack: Ack,
) -> Ticket {
    let Sealed { value, summary: after, bytes } = Record::of(row, note, state);
    let record = Write { space: Space::Data, row: row.clone(), value: Some(value) };
    node.repair().trees.update(row, before, Some(after));
    let ticket = node.disk().write(vec![record, after.write(row)], ack);
    node.disk().keep_outline(row, Outline::of(note, state, after, bytes));
    ticket
}

pub(crate) fn corrupt(node: &Local) -> Failure {
    Failure::refused(
        ErrorCode::Corrupt,
        format!(
            "{}'s record of this key is damaged; it fetches the key from its other owners",
            node.id()
        ),
    )
}

pub(crate) fn overloaded() -> Failure {
    let detail = "the node's write queue is full; try again in a moment";
    Failure { retry_after_ms: 100, ..Failure::refused(ErrorCode::Overloaded, detail) }
}

pub(crate) fn hints_full(node: &Local, owner: NodeId) -> Failure {
    let detail = format!("{} may keep no more hints for {owner} until it is back", node.id());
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
