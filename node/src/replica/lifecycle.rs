//! The node's incarnation, and what is known about data loss since it started.
//!
//! `membership/startup` decides these by asking the peers; this module holds the result.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
};

use atoll_antientropy::{Actor, Standing};
use atoll_ring::{NodeId, Partition};
use atoll_wire::Commit;
use parking_lot::{Mutex, RwLock};

use crate::{
    cluster::Cluster,
    mutation::{self, Mutation},
    replica::leases::{Leases, first_counter},
    storage::{StoreError, Write, commit::Disk},
    threads::Scope,
};

/// What is known of a node's memory before it has asked anybody.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Past {
    /// It has never run: somebody says so. Believed unless a peer remembers otherwise.
    None,
    /// Nothing seems to be missing. Believed unless a peer remembers more.
    Whole,
    /// Something is missing, and what.
    Lost(String),
}

/// What a node knew of itself when it started.
pub(crate) struct Began {
    pub(crate) incarnation: u32,
    pub(crate) unclean_starts: u64,
    /// Drawn for this start.
    pub(crate) id: u64,
    /// The first commit of this start. No other start makes the same one, not even from a copy of the same directory.
    pub(crate) commit: Commit,
    /// The directory was made from a backup, and this is its first start. What is missing somebody has accepted.
    pub(crate) is_restored: bool,
}

/// What a node needs to make events.
pub(crate) struct Life {
    pub(crate) actor: Actor,
    pub(crate) leases: Leases,
}

/// The identity under which this node creates events and votes, and whether its data is complete.
pub(crate) struct Lifecycle {
    cluster: Arc<Cluster>,
    disk: Arc<Disk>,
    /// Its incarnation when it started, and what was known then.
    pub(crate) began: Began,
    pub(crate) past: Past,
    /// As whom it serves; nothing before it may.
    life: RwLock<Option<Arc<Life>>>,
    /// How many incarnations it has taken since it started.
    renewals: AtomicU32,
    /// It knows that it has lost something, and doubts what it holds.
    has_lost: AtomicBool,
    /// Enough others have said what they remember of it.
    is_proven: AtomicBool,
    /// What it waits for until then.
    rising: Mutex<String>,
    /// One above the number under which it votes; 0 = it has none.
    vote: AtomicU64,
}

impl Lifecycle {
    /// Creates the state of a node that does not serve yet. `vote` is its stored voter number.
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        disk: Arc<Disk>,
        began: Began,
        past: Past,
        vote: Option<u64>,
    ) -> Self {
        Lifecycle {
            cluster,
            disk,
            began,
            past,
            life: RwLock::default(),
            renewals: AtomicU32::new(0),
            has_lost: AtomicBool::new(false),
            is_proven: AtomicBool::new(false),
            rising: Mutex::new("starts".into()),
            vote: AtomicU64::new(vote.map_or(0, |number| number + 1)),
        }
    }

    /// Under which name it makes events; none before it may.
    pub(crate) fn actor(&self) -> Option<Actor> {
        self.life.read().as_ref().map(|life| life.actor)
    }

    /// Its present incarnation: before it serves, that of its last start.
    pub(crate) fn incarnation(&self) -> u32 {
        self.actor().map_or(self.began.incarnation, |actor| actor.incarnation)
    }

    /// An incarnation that this node never had.
    pub(crate) fn next_incarnation(&self) -> u32 {
        let renewals = self.renewals.fetch_add(1, Ordering::Relaxed);
        let drawn = match renewals {
            0 => self.began.id,
            _ => {
                let more =
                    [self.began.id.to_be_bytes(), u64::from(renewals).to_be_bytes()].concat();
                let hash = blake3::hash(&more);
                u64::from_be_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
            }
        };
        let drawn = u32::try_from(drawn >> 32).expect("the upper half");
        if drawn == 0 || drawn == self.incarnation() { drawn + 1 } else { drawn }
    }

    /// Makes events under this name from now on.
    pub(crate) fn go_on_as(&self, actor: Actor) -> Result<(), StoreError> {
        Scope::Node.assert_held();
        let first = first_counter(self.cluster.clock.wall_ms(), self.began.id);
        let leases = Leases::open(actor, first, self.disk.clone())?;
        *self.life.write() = Some(Arc::new(Life { actor, leases }));
        Ok(())
    }

    /// What it makes events with. It may be another one after an await.
    pub(crate) fn life(&self) -> Arc<Life> {
        let life = self.life.read();
        life.clone().expect("nothing is asked of a node that does not serve")
    }

    /// What it may claim of a partition's keys. Its role there changes at most when the partition does; that an epoch
    /// stands for the number of changes only means that some notes are not trusted that could be.
    pub(crate) fn standing(&self, partition: Partition) -> Standing {
        let role_changes = match mutation::is_on(Mutation::TrustOtherRole) {
            true => 0,
            false => self.cluster.view().last_changed(partition).0,
        };
        // Damage can bring back an older note, just as a crash can.
        let unclean_starts = self.began.unclean_starts + self.disk.guard().damage_count();
        Standing { actor: self.life().actor, unclean_starts, role_changes }
    }

    /// Whether what it remembers of others cannot come from an older copy of its directory.
    pub(crate) fn is_whole(&self) -> bool {
        self.actor().is_some() && self.is_proven() && !self.has_lost()
    }

    /// Enough others have said that they remember no more of it than it has.
    pub(crate) fn note_proof(&self) {
        self.is_proven.store(true, Ordering::Relaxed);
    }

    /// Whether they have, since it started.
    pub(crate) fn is_proven(&self) -> bool {
        self.is_proven.load(Ordering::Relaxed)
    }

    /// It has found out that something is missing. What to write into the commit that says so.
    pub(crate) fn note_loss(&self) -> Option<Write> {
        self.has_lost.store(true, Ordering::Relaxed);
        self.cluster.view_confirmation.forget()
    }

    /// Whether it has, since it started.
    pub(crate) fn has_lost(&self) -> bool {
        self.has_lost.load(Ordering::Relaxed)
    }

    /// Whether it knew that something is missing before it asked anybody.
    pub(crate) fn knew_of_loss(&self) -> bool {
        matches!(self.past, Past::Lost(_))
    }

    /// Which process this is.
    pub(crate) fn start_id(&self) -> u64 {
        self.began.id
    }

    /// Says what it waits for before it serves.
    pub(crate) fn note_rising(&self, what: &str) {
        let mut rising = self.rising.lock();
        if *rising != what {
            tracing::info!(what, "starting");
            what.clone_into(&mut rising);
        }
    }

    /// What it waits for before it serves; empty = it serves.
    pub(crate) fn rising(&self) -> String {
        match self.actor() {
            Some(_) => String::new(),
            None => self.rising.lock().clone(),
        }
    }

    /// Whether its view is older than one that it once spoke of, for all that it knows: then it may take itself for the owner of
    /// what has moved away.
    pub(crate) fn may_be_outdated(&self) -> bool {
        !self.cluster.view_confirmation.is_confirmed()
            && (self.cluster.view_confirmation.is_forgetful() || !self.is_proven())
            && !mutation::is_on(Mutation::TrustView)
    }

    /// Whether somebody may know that this node has lost something, and has not been asked yet: too many others, the peer that wants an
    /// answer, or for the node's own reads anybody who is there.
    pub(crate) fn must_hear(&self, peer: Option<NodeId>) -> bool {
        !self.is_proven()
            || match peer {
                Some(peer) => self.cluster.peer_commits.must_ask(peer),
                None => self
                    .cluster
                    .peer_commits
                    .unasked()
                    .into_iter()
                    .any(|other| self.cluster.failure_detector.is_up(other)),
            }
    }

    /// Votes under this number from now on, or not at all.
    pub(crate) fn vote_as(&self, number: Option<u64>) {
        self.vote.store(number.map_or(0, |number| number + 1), Ordering::Relaxed);
    }

    /// Whether it votes under this number.
    pub(crate) fn votes_as(&self, number: u32) -> bool {
        self.vote.load(Ordering::Relaxed) == u64::from(number) + 1
    }

    /// Whether the node has a number, and the ring knows it under that.
    pub(crate) fn has_vote(&self) -> bool {
        let view = self.cluster.view();
        view.member(self.cluster.id).is_some_and(|member| self.votes_as(member.incarnation))
    }
}
