//! The local part of a node: what it holds and knows, without a way to the other nodes.
//!
//! A **key's turn** (read the own record, join, take a dot, queue the write) and everything else that decides by what is here
//! takes a [`Local`]: it cannot send, and waits for no other node. A [`Node`](super::Node) is a `Local` and
//! what connects it.

use std::sync::{
    Arc, Mutex, OnceLock, RwLock,
    atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
};

use atoll_antientropy::{Actor, Kind, Replica, Secret, Standing, State};
use atoll_ring::{NodeId, Partition, Partitions, Token, View};
use atoll_transport::Caller;
use atoll_wire::{BucketId, Envelope, ErrorCode, Failure, Fetched, Role, limits::TIMEOUT_MS_MAX};
use bytes::Bytes;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use super::{MENDS_MAX, Parts, Past};
use crate::{
    audit::AuditLog,
    clock::Clock,
    collection::{Collection, floors::Floors},
    coordinate::{
        fair_share::FairShares, get::LargeReads, hedge::Hedge, load_shedding::LoadShedder,
        peer_latency::PeerLatencies, request_stats::RequestStats, session_quota::SessionQuotas,
        trace::Traces,
    },
    membership::{
        authorization::Stranded, failure_detector::FailureDetector, identity,
        peer_commits::PeerCommits, permissions::Permissions, startup,
        view_confirmation::ViewConfirmation,
    },
    rebalance::Rebalance,
    repair::{Repair, doubt::Doubt, scrub::Scrubbed, trees::TreeName},
    replica::{
        buckets::Buckets,
        hints::Hints,
        hybrid_clock::HybridClock,
        leases::{Leases, first_counter},
    },
    storage::{StoreError, Write, commit::Disk, disk_space::DiskSpace},
    strong::{homes::Homes, steps::Steps, watch::Watches},
    testing::{
        faults::StandingFaults,
        faulty_store::Faults,
        mutation::{self, Mutation},
    },
    threads::Scope,
};

/// What a node holds and knows.
pub struct Local {
    pub(super) id: NodeId,
    /// Its incarnation when it started, and what was known then.
    pub(super) began: startup::Began,
    pub(super) past: Past,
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
    pub(super) view: RwLock<Arc<View>>,
    /// The same in all views.
    partitions: Partitions,
    pub(super) view_confirmation: ViewConfirmation,
    stranded: Stranded,
    permissions: Permissions,
    /// Only in a process of its own.
    audit: OnceLock<AuditLog>,
    secret: Secret,
    pub(super) disk: Arc<Disk>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) hybrid_clock: HybridClock,
    pub(super) peer_commits: PeerCommits,
    pub(super) buckets: Arc<Buckets>,
    pub(super) disk_space: DiskSpace,
    pub(super) doubt: Doubt,
    pub(super) hints: Hints,
    floors: Floors,
    collection: Collection,
    pub(super) scrubbed: Scrubbed,
    pub(super) failure_detector: FailureDetector,
    pub(super) repair: Repair,
    pub(super) hedge: Hedge,
    pub(super) peer_latencies: PeerLatencies,
    pub(super) request_stats: RequestStats,
    pub(super) load_shedder: LoadShedder,
    fair_shares: Arc<FairShares>,
    session_quotas: SessionQuotas,
    homes: Homes,
    watches: Watches,
    steps: Steps,
    traces: Traces,
    rebalance: Rebalance,
    mends: Arc<Semaphore>,
    large_reads: LargeReads,
    /// Only if it may be broken on purpose.
    standing_faults: OnceLock<Arc<StandingFaults>>,
    pub(super) counts: Counts,
}

/// What a node needs to make events.
pub(crate) struct Life {
    pub(crate) actor: Actor,
    pub(crate) leases: Leases,
}

#[derive(Default)]
pub(super) struct Counts {
    pub(super) writes: AtomicU64,
    pub(super) reads: AtomicU64,
    pub(super) repaired: AtomicU64,
    pub(super) corrupt: AtomicU64,
}

impl Local {
    /// Opens what lies on the disk, and counts this start as unclean until the node is stopped in order.
    pub(super) async fn open(parts: &Parts) -> Result<Local, StoreError> {
        let Parts { id, view, disk, clock, start_id, .. } = parts;
        let past = match (&parts.past, disk.lost()) {
            (Past::Lost(why), _) => Past::Lost(why.clone()),
            (Past::None | Past::Whole, Some(why)) => Past::Lost(why.into()),
            (past @ (Past::None | Past::Whole), None) => past.clone(),
        };
        let (began, past) = startup::begin(disk, view, *start_id, past).await?;
        let buckets = Arc::new(Buckets::open(disk.clone(), view.bucket_n())?);
        let repair =
            Repair::open(disk.clone(), buckets.clone(), &parts.secret, view, *id, clock.now())?;
        let members = view.members().iter().map(|member| member.id);
        Ok(Local {
            id: *id,
            began,
            past,
            life: RwLock::default(),
            renewals: AtomicU32::new(0),
            has_lost: AtomicBool::new(false),
            is_proven: AtomicBool::new(false),
            rising: Mutex::new("starts".into()),
            vote: AtomicU64::new(identity::kept(disk)?.map_or(0, |number| number + 1)),
            peer_commits: PeerCommits::open(*id, view, disk.clone())?,
            failure_detector: FailureDetector::of(members.filter(|other| other != id)),
            view: RwLock::new(view.clone()),
            partitions: view.partitions(),
            view_confirmation: ViewConfirmation::open(disk)?,
            stranded: Stranded::default(),
            permissions: Permissions::default(),
            audit: OnceLock::new(),
            secret: parts.secret.clone(),
            buckets,
            disk_space: DiskSpace::of(disk.clone()),
            doubt: Doubt::open(disk.clone(), clock.now())?,
            hints: Hints::open(disk.clone(), parts.hint_limits)?,
            floors: Floors::open(disk.clone(), view, *id)?,
            collection: Collection::new(parts.collection_period),
            scrubbed: Scrubbed::default(),
            repair,
            hedge: Hedge::default(),
            peer_latencies: PeerLatencies::default(),
            request_stats: RequestStats::default(),
            load_shedder: LoadShedder::new(&**clock),
            fair_shares: Arc::default(),
            session_quotas: SessionQuotas::default(),
            homes: Homes::default(),
            watches: Watches::default(),
            steps: Steps::open(disk)?,
            traces: Traces::default(),
            rebalance: Rebalance::default(),
            mends: Arc::new(Semaphore::new(MENDS_MAX)),
            large_reads: LargeReads::default(),
            standing_faults: OnceLock::new(),
            disk: disk.clone(),
            clock: clock.clone(),
            hybrid_clock: HybridClock::new(parts.clock_bound),
            counts: Counts::default(),
        })
    }

    /// Which member this is.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The present view.
    pub fn view(&self) -> Arc<View> {
        self.view.read().expect("no panic holds it").clone()
    }

    /// The scope in which a key is worked on.
    pub(crate) fn scope_of(&self, bucket: BucketId, key: &[u8]) -> Scope {
        Scope::Partition(self.partitions.of(Token::of(&bucket.0, key)))
    }

    /// The store.
    pub fn disk(&self) -> &Arc<Disk> {
        &self.disk
    }

    pub(crate) fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// Every other member.
    pub(crate) fn others(&self) -> Vec<NodeId> {
        let members = self.view().members().to_vec();
        members.into_iter().map(|member| member.id).filter(|other| *other != self.id).collect()
    }

    /// Under which name it makes events; none before it may.
    pub(crate) fn actor(&self) -> Option<Actor> {
        self.life.read().expect("no panic holds it").as_ref().map(|life| life.actor)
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
        let first = first_counter(self.clock.wall_ms(), self.began.id);
        let leases = Leases::open(actor, first, self.disk.clone())?;
        *self.life.write().expect("no panic holds it") = Some(Arc::new(Life { actor, leases }));
        Ok(())
    }

    /// What it makes events with. It may be another one after an await.
    pub(crate) fn life(&self) -> Arc<Life> {
        let life = self.life.read().expect("no panic holds it");
        life.clone().expect("nothing is asked of a node that does not serve")
    }

    /// What it may claim of a partition's keys. Its role there changes at most when the partition does; that an epoch
    /// stands for the number of changes only means that some notes are not trusted that could be.
    pub(crate) fn standing(&self, partition: Partition) -> Standing {
        let role_changes = match mutation::is_on(Mutation::TrustOtherRole) {
            true => 0,
            false => self.view().last_changed(partition).0,
        };
        let unclean_starts = self.began.unclean_starts;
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

    /// Whether every other member has said what it remembers of this node, so that no more can turn out to be missing.
    pub fn was_told_by_all(&self) -> bool {
        self.peer_commits.unasked().is_empty()
    }

    /// It has found out that something is missing. What to write into the commit that says so.
    pub(crate) fn note_loss(&self) -> Option<Write> {
        self.has_lost.store(true, Ordering::Relaxed);
        self.view_confirmation.forget()
    }

    /// Whether it has, since it started.
    pub(crate) fn has_lost(&self) -> bool {
        self.has_lost.load(Ordering::Relaxed)
    }

    /// Whether it knew that something is missing before it asked anybody.
    pub(crate) fn knew_of_loss(&self) -> bool {
        matches!(self.past, Past::Lost(_))
    }

    /// What it knew of itself when it started.
    pub(crate) fn began(&self) -> &startup::Began {
        &self.began
    }

    /// Which process this is.
    pub(crate) fn start_id(&self) -> u64 {
        self.began.id
    }

    /// Says what it waits for before it serves.
    pub(crate) fn note_rising(&self, what: &str) {
        let mut rising = self.rising.lock().expect("no panic holds it");
        if *rising != what {
            tracing::info!(what, "starting");
            what.clone_into(&mut rising);
        }
    }

    /// What it waits for before it serves; empty = it serves.
    pub(super) fn rising(&self) -> String {
        match self.actor() {
            Some(_) => String::new(),
            None => self.rising.lock().expect("no panic holds it").clone(),
        }
    }

    pub(crate) fn secret(&self) -> &Secret {
        &self.secret
    }

    pub(crate) fn hybrid_clock(&self) -> &HybridClock {
        &self.hybrid_clock
    }

    pub(crate) fn peer_commits(&self) -> &PeerCommits {
        &self.peer_commits
    }

    pub(crate) fn buckets(&self) -> &Buckets {
        &self.buckets
    }

    pub(crate) fn doubt(&self) -> &Doubt {
        &self.doubt
    }

    pub(crate) fn hints(&self) -> &Hints {
        &self.hints
    }

    pub(crate) fn floors(&self) -> &Floors {
        &self.floors
    }

    pub(crate) fn collection(&self) -> &Collection {
        &self.collection
    }

    pub(crate) fn scrubbed(&self) -> &Scrubbed {
        &self.scrubbed
    }

    pub(crate) fn stranded(&self) -> &Stranded {
        &self.stranded
    }

    pub(crate) fn permissions(&self) -> &Permissions {
        &self.permissions
    }

    /// Notes what operators do, and who is refused, from now on.
    pub fn audit_in(&self, log: AuditLog) {
        let _ = self.audit.set(log);
    }

    pub(crate) fn audit(&self) -> Option<&AuditLog> {
        self.audit.get()
    }

    /// Somebody may not do something.
    pub(crate) fn note_refused(&self, caller: &Caller, what: &str, refusal: &Failure) {
        if let Some(log) = self.audit() {
            log.refused(&caller.holder, caller.address, what, &refusal.detail);
        }
    }

    pub(crate) fn failure_detector(&self) -> &FailureDetector {
        &self.failure_detector
    }

    pub(crate) fn hedge(&self) -> &Hedge {
        &self.hedge
    }

    pub(crate) fn peer_latencies(&self) -> &PeerLatencies {
        &self.peer_latencies
    }

    pub(crate) fn request_stats(&self) -> &RequestStats {
        &self.request_stats
    }

    pub(crate) fn traces(&self) -> &Traces {
        &self.traces
    }

    pub(crate) fn load_shedder(&self) -> &LoadShedder {
        &self.load_shedder
    }

    pub(crate) fn repair(&self) -> &Repair {
        &self.repair
    }

    /// The root of the tree of a partition's buckets with so many copies; none if this node does not keep it. For tests: it
    /// must be what the digests on the disk say.
    pub fn root(&self, partition: Partition, n: u8) -> Option<u64> {
        self.repair.trees.root(TreeName { partition, n })
    }

    pub(crate) fn disk_space(&self) -> &DiskSpace {
        &self.disk_space
    }

    pub(crate) fn rebalance(&self) -> &Rebalance {
        &self.rebalance
    }

    /// What it was told to bear; none if it may not be broken.
    pub(crate) fn standing_faults(&self) -> Option<&Arc<StandingFaults>> {
        self.standing_faults.get()
    }

    /// A place among the read repairs under way, if there is one left.
    pub(crate) fn room_to_mend(&self) -> Option<OwnedSemaphorePermit> {
        self.mends.clone().try_acquire_owned().ok()
    }

    pub(crate) fn fair_shares(&self) -> &Arc<FairShares> {
        &self.fair_shares
    }

    pub(crate) fn session_quotas(&self) -> &SessionQuotas {
        &self.session_quotas
    }

    pub(crate) fn homes(&self) -> &Homes {
        &self.homes
    }

    pub(crate) fn watches(&self) -> &Watches {
        &self.watches
    }

    pub(crate) fn steps(&self) -> &Steps {
        &self.steps
    }

    /// Votes under this number from now on, or not at all.
    pub(crate) fn vote_as(&self, number: Option<u64>) {
        self.vote.store(number.map_or(0, |number| number + 1), Ordering::Relaxed);
    }

    /// Whether it votes under this number.
    pub(crate) fn votes_as(&self, number: u32) -> bool {
        self.vote.load(Ordering::Relaxed) == u64::from(number) + 1
    }

    pub(crate) fn large_reads(&self) -> &LargeReads {
        &self.large_reads
    }

    /// It may be broken on purpose, by whoever may command that. For the node's life.
    pub fn allow_faults(&self, standing: Arc<StandingFaults>) {
        let _ = self.standing_faults.set(standing);
    }

    /// Waits at some steps of moves when it is commanded to.
    pub fn obey(&self, faults: Arc<Faults>) {
        self.rebalance.obey(faults);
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
    /// As [`takes_writes`](Local::takes_writes).
    pub(crate) fn takes_change(&self, only_removes: bool) -> Result<(), Failure> {
        match self.takes_writes() {
            Err(failure) if failure.code == ErrorCode::ReadOnly && only_removes => {
                self.disk_space.removed();
                Ok(())
            }
            outcome => outcome,
        }
    }

    pub(crate) fn count_write(&self) {
        self.counts.writes.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_read(&self) {
        self.counts.reads.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_repair(&self) {
        self.counts.repaired.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_corrupt(&self) {
        self.counts.corrupt.fetch_add(1, Ordering::Relaxed);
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

    /// The envelope of a message of ours about the default bucket.
    pub(crate) fn envelope(&self, deadline: Instant, operation: u128) -> Envelope {
        let bucket = BucketId::default_bucket(self.view().bucket_n());
        self.envelope_for(deadline, operation, bucket)
    }

    /// The envelope of a message of ours, with the time that is left now.
    pub(crate) fn envelope_for(
        &self,
        deadline: Instant,
        operation: u128,
        bucket: BucketId,
    ) -> Envelope {
        let left = deadline.saturating_duration_since(self.clock.now());
        Envelope {
            epoch: self.view().epoch(),
            left_ms: u32::try_from(left.as_millis()).unwrap_or(TIMEOUT_MS_MAX),
            operation,
            bucket,
            trace: false,
            role: Role::Node,
        }
    }

    /// Whether its view is older than one that it once spoke of, for all that it knows: then it may take itself for the owner of
    /// what has moved away.
    pub(crate) fn may_be_outdated(&self) -> bool {
        !self.view_confirmation.is_confirmed()
            && (self.view_confirmation.is_forgetful() || !self.is_proven())
            && !mutation::is_on(Mutation::TrustView)
    }

    /// Looks whether the view is known to be new enough by now.
    pub(crate) fn confirm_view(&self) {
        if let Some(write) = self.view_confirmation.confirm(self.id, &self.view()) {
            self.disk.along(write);
        }
    }
}
