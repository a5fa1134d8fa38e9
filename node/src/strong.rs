//! Strong keys: one value, on which a majority of the owners agrees before anybody is told.
//!
//! What decides is pure and lies in [`atoll_paxos`]; read its first page before this. Here it gets disks, messages and time. Most of that
//! is there already: a record is a [state](State) like all others, of which the newer one stands, so that it is copied, compared
//! and backed up like them. To `accept` is to take in a state, and to `prepare` is to fetch one and to be promised something.
//!
//! ```text
//!   write.rs   a change goes to the key's home, wherever it came in
//!   home.rs    the home: what came meanwhile goes into one round, and the round to a majority
//!   read.rs    a read: a majority has the same, or is brought to it first
//!   owner.rs   an owner: what it accepts, promises and says
//!   moves.rs   while the partition moves: who copies from whom
//!   transact.rs  several keys as one; what to do about a key that a transaction holds
//!   steps.rs   how far keys have come, as far as this node has heard
//! ```
//!
//! The four promises of whoever drives [`atoll_paxos`] are kept in these places: an owner answers after the commit (`Replicate` and `Fetch`
//! ask for that); a node draws 64 bits at each start, which are in its ballots; the home looks at its own promise and makes the next record
//! without an await in between ([`home`]); and *not applied* is said only as long as nothing was sent ([`mod@write`]).
//!
//! **Who may speak.** An owner that has lost its memory may have promised something, or have been in a majority. It gets a new number in the ring before it
//! votes again ([`crate::membership::identity`]), and so its partitions a new *era*: nobody goes on under a ballot from before. And
//! it has to have heard what the others have ([`crate::repair::doubt`]).

use atoll_antientropy::{Agreed, Kind, State};
use atoll_paxos::{Glance, Majority, Record, Stamp, Stamped};
use atoll_ring::{NodeId, Owners, Partition, QuorumRequest};
use atoll_wire::{BucketId, ErrorCode, Failure, Outcome, ReplicaReport};
use bytes::Bytes;
use tokio::time::Instant;

use crate::{
    coordinate::{Place, micros},
    membership::identity,
    node::Local,
    replica::buckets::of_row,
    storage::rows,
    testing::mutation::{self, Mutation},
};

pub(crate) mod home;
pub(crate) mod homes;
pub(crate) mod moves;
pub(crate) mod owner;
pub(crate) mod read;
pub(crate) mod steps;
pub(crate) mod transact;
pub(crate) mod watch;
pub(crate) mod write;

/// A record as owners keep it and pass it on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Kept(pub(crate) State);

impl Stamped for Kept {
    fn stamp(&self) -> Stamp {
        self.0.agreed().map_or_else(Stamp::default, |agreed| Stamp::from_bytes(&agreed.stamp))
    }
}

impl Kept {
    /// What an owner has that has accepted nothing.
    pub(crate) fn nothing() -> Kept {
        Kept::of(&Record::default())
    }

    fn of(record: &Record) -> Kept {
        Kept(State::of_agreed(Agreed {
            stamp: record.stamp.to_bytes(),
            revision: record.revision,
            value: record.value.clone(),
            operations: record.operations().into(),
        }))
    }

    /// With all that it remembers.
    fn record(&self) -> Result<Record, Failure> {
        let Some(Agreed { stamp, revision, value, operations }) = self.0.agreed() else {
            return Ok(Record::default());
        };
        let stamp = Stamp::from_bytes(stamp);
        Record::of_parts(stamp, *revision, value.clone(), operations).ok_or_else(|| {
            Failure::refused(
                ErrorCode::Internal,
                "what an owner remembers of the key makes no sense",
            )
        })
    }

    fn revision(&self) -> u64 {
        self.0.agreed().map_or(0, |agreed| agreed.revision)
    }

    /// What else a reader has to know.
    fn glance(&self) -> Glance {
        self.0.agreed().map_or_else(Glance::default, |agreed| Record::glance(&agreed.operations))
    }
}

/// Whether a bucket's keys are strong.
pub(crate) fn is_strong(node: &Local, bucket: BucketId) -> bool {
    node.buckets().any_strong() && node.kind_of(bucket) == Some(Kind::Strong)
}

/// Whether this is the row of a strong key of which the node's word does not count: it has lost its memory, and no new number since, or has
/// heard too few others.
pub(crate) fn has_no_word(node: &Local, row: &Bytes) -> bool {
    if !is_strong(node, of_row(row)) {
        return false;
    }
    let Some(partition) = rows::partition_of_data(row) else { return true };
    let copies = node.buckets().copies(of_row(row));
    !identity::has_vote(node)
        || !node.doubt().has_heard_enough(
            node.id(),
            partition,
            node.view().owners(partition).first(copies),
        )
}

/// The partitions of which this node has forgotten what was agreed on about strong keys, and has heard too few others since. It confirms nothing of
/// them: two that have forgotten the same would take each other for a witness.
pub(crate) fn forgotten(node: &Local) -> impl Iterator<Item = Partition> {
    let (unheard, view, me) = (node.doubt().unheard(), node.view(), node.id());
    let copies = if unheard.is_empty() { Vec::new() } else { moves::copies(node) };
    unheard.into_iter().filter(move |partition| {
        copies.iter().any(|n| {
            let owners = view.owners(*partition).first(*n);
            owners.contains(me) && !node.doubt().has_heard_enough(me, *partition, owners)
        })
    })
}

/// The votes that a change needs.
fn majority(owners: Owners<'_>) -> Majority {
    match mutation::is_on(Mutation::OneMajority) {
        true => Majority::among(Owners::One(&owners.all())),
        false => Majority::among(owners),
    }
}

/// Refuses levels: there is nothing to choose.
fn check_levels(asked: &QuorumRequest) -> Result<(), Failure> {
    if *asked == QuorumRequest::default() {
        return Ok(());
    }
    let detail = "the bucket is strong: a majority of the owners agrees on each change and each read sees it, so n, r, w, pr, pw, dw, \
                  --sloppy and --strict have no meaning; leave them out";
    Err(Failure::refused(ErrorCode::BadQuorum, detail))
}

/// What each owner did, for the receipt.
struct Reports {
    began: Instant,
    lines: Vec<ReplicaReport>,
}

impl Reports {
    fn of(place: &Place, began: Instant) -> Self {
        let line = |owner: NodeId| ReplicaReport {
            node: owner.0,
            stands_in_for: None,
            outcome: Outcome::NotAsked,
            micros: 0,
        };
        let owners = place.owners(place.bucket_n()).all();
        Reports { began, lines: owners.into_iter().map(line).collect() }
    }

    fn note(&mut self, node: NodeId, outcome: Outcome, now: Instant) {
        if let Some(line) = self.lines.iter_mut().find(|line| line.node == node.0) {
            (line.outcome, line.micros) = (outcome, micros(self.began, now));
        }
    }

    /// Who did something else than wanted, for the words of an error.
    fn missing(&self) -> String {
        let is_good = |line: &&ReplicaReport| {
            !matches!(line.outcome, Outcome::Durable | Outcome::Current | Outcome::NotAsked)
        };
        let named = self.lines.iter().filter(is_good);
        let named: Vec<String> =
            named.map(|line| format!("{}: {}", NodeId(line.node), line.outcome.word())).collect();
        named.join(", ")
    }
}
