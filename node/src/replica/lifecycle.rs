//! The node's incarnation, and what is known about data loss since it started.
//!
//! `membership/startup` decides these by asking the peers; this module holds the result.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
};

use atoll_antientropy::{Actor, Standing};
use atoll_ring::{NodeId, Partition};
use atoll_wire::Start;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use crate::{
    cluster::Cluster,
    config::UnverifiedStart,
    mutation::{self, Mutation},
    replica::{leases::Leases, recovery::Recovery},
    storage::{StoreError, Write, commit::Disk, meta, rows},
    threads::Scope,
};

/// What is known of a node's memory before it has asked anybody.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Past {
    /// It has never run: somebody says so. Believed unless a peer remembers otherwise.
    None,
    /// Nothing seems to be missing. Believed unless a peer knows of a later start.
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
    /// The last start that the data directory has seen.
    pub(crate) previous: Start,
    /// The stored voter number, if it is still valid.
    pub(crate) voter: Option<u64>,
    /// The peers named at the previous clean stop; see [`Recovery`].
    pub(crate) witnesses: Vec<NodeId>,
    /// All dot counters of this process lie above this.
    pub(crate) first_counter: u64,
    /// The directory was made from a backup, and this is its first start. What is missing somebody has accepted.
    pub(crate) is_restored: bool,
}

/// What a node needs to make events.
pub(crate) struct Life {
    pub(crate) actor: Actor,
    pub(crate) leases: Leases,
}

/// The identity under which this node creates events, and whether its data is complete.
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
    /// The number of this start.
    start_number: AtomicU64,
    pub(crate) recovery: Recovery,
    /// What it waits for until then.
    rising: Mutex<String>,
}

impl Lifecycle {
    /// Creates the state of a node that does not serve yet.
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        disk: Arc<Disk>,
        began: Began,
        past: Past,
        unverified_start: UnverifiedStart,
    ) -> Self {
        Lifecycle {
            start_number: AtomicU64::new(began.previous.number.saturating_add(1)),
            recovery: Recovery::new(cluster.clone(), unverified_start, began.witnesses.clone()),
            cluster,
            disk,
            began,
            past,
            life: RwLock::default(),
            renewals: AtomicU32::new(0),
            has_lost: AtomicBool::new(false),
            rising: Mutex::new("starts".into()),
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
        let leases = Leases::open(actor, self.began.first_counter, self.disk.clone())?;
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

    /// Returns the identity of this start.
    pub(crate) fn start(&self) -> Start {
        Start { number: self.start_number.load(Ordering::Relaxed), id: self.began.id }
    }

    /// Raises the number of this start above one that a peer knows from a lost history.
    pub(crate) fn number_start_above(&self, known: u64) {
        if self.start_number.fetch_max(known.saturating_add(1), Ordering::Relaxed) > known {
            return;
        }
        let numbers = [self.start().number, self.began.id, self.began.first_counter];
        self.disk.along(meta::write_numbers(Bytes::from_static(rows::START), &numbers));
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
            && (self.cluster.view_confirmation.is_forgetful()
                || !self.recovery.may_skip_unreachable())
            && !mutation::is_on(Mutation::TrustView)
    }
}
