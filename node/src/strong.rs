//! Strong keys: one value, on which a majority of the owners agrees before anybody is told.
//!
//! What decides is pure and lies in [`atoll_paxos`]; read its first page before this. Here it gets disks, messages and time. Most of that
//! is there already: a record is a [state](atoll_antientropy::State) like all others, of which the newer one stands, so that it is copied, compared
//! and backed up like them. To `accept` is to take in a state, and to `prepare` is to fetch one and to be promised something.
//!
//! ```text
//!   write.rs   a change goes to the key's home, wherever it came in
//!   home.rs    the home: what came meanwhile goes into one round, and the round to a majority
//!   read.rs    a read: a majority has the same, or is brought to it first
//!   transact.rs  several keys as one; what to do about a key that a transaction holds
//! ```
//!
//! The acceptor is in [`crate::replica::strong`].
//!
//! The four promises of whoever drives [`atoll_paxos`] are kept in these places: an owner answers after the commit (`Replicate` and `Fetch`
//! ask for that); a node draws 64 bits at each start, which are in its ballots; the home looks at its own promise and makes the next record
//! without an await in between ([`home`]); and *not applied* is said only as long as nothing was sent ([`mod@write`]).
//!
//! **Who may speak.** An owner that has lost its memory may have promised something, or have been in a majority. It gets a new number in the ring before it
//! votes again ([`crate::membership::identity`]), and so its partitions a new *era*: nobody goes on under a ballot from before. And
//! it has to have heard what the others have ([`crate::replica::doubt`]).

use std::sync::Arc;

use atoll_paxos::Majority;
use atoll_ring::{NodeId, Owners, QuorumRequest};
use atoll_wire::{ErrorCode, Failure, Outcome, ReplicaReport};
use tokio::time::Instant;

use crate::{
    clock::Clock,
    cluster::Cluster,
    mutation::{self, Mutation},
    replica::{LocalReplica, place::Place},
    request::{hedge::Hedge, micros, stats::RequestStats, trace::Traces},
    tasks::Tasks,
};

pub(crate) mod home;
pub(crate) mod homes;
pub(crate) mod read;
pub(crate) mod transact;
pub(crate) mod watch;
pub(crate) mod write;

/// The coordinator of requests for strong keys: the Paxos proposer and its handles.
pub(crate) struct Strong {
    cluster: Arc<Cluster>,
    replica: Arc<LocalReplica>,
    clock: Arc<dyn Clock>,
    tasks: Arc<Tasks>,
    traces: Arc<Traces>,
    request_stats: Arc<RequestStats>,
    hedge: Arc<Hedge>,
    homes: homes::Homes,
}

impl Strong {
    pub(crate) fn new(
        replica: Arc<LocalReplica>,
        traces: Arc<Traces>,
        request_stats: Arc<RequestStats>,
        hedge: Arc<Hedge>,
    ) -> Self {
        let cluster = replica.cluster.clone();
        let (clock, tasks) = (cluster.clock.clone(), cluster.tasks.clone());
        let homes = homes::Homes::default();
        Strong { cluster, replica, clock, tasks, traces, request_stats, hedge, homes }
    }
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
