//! This node's knowledge of the cluster, and its connection to the other members.
//!
//! [`Cluster`] holds the current view, the state of each peer and the transport. It stores no user
//! data and does not change the view: `membership` decides on changes, and `node/views` installs
//! them.

use std::{sync::Arc, time::Duration};

use atoll_antientropy::Secret;
use atoll_ring::{Epoch, MemberState, NodeId, Partitions, Token, View};
use atoll_transport::Transport;
use atoll_wire::{BucketId, Envelope, Request, Role, limits::TIMEOUT_MS_MAX};
use parking_lot::RwLock;
use tokio::time::Instant;

use crate::{
    clock::Clock,
    storage::{StoreError, commit::Disk},
    tasks::Tasks,
    threads::Scope,
};

pub(crate) mod access_barrier;
pub(crate) mod authorization;
pub(crate) mod batch;
pub(crate) mod catch_up;
pub(crate) mod failure_detector;
pub(crate) mod hybrid_clock;
pub(crate) mod restart_fence;
pub(crate) mod starts;
pub(crate) mod view_confirmation;

use authorization::Stranded;
use batch::Batches;
use catch_up::CatchUp;
use failure_detector::FailureDetector;
use hybrid_clock::HybridClock;
use restart_fence::RestartFence;
use starts::Starts;
use view_confirmation::ViewConfirmation;

/// The cluster as seen from this node.
pub(crate) struct Cluster {
    /// This node's ID.
    pub(crate) id: NodeId,
    pub(crate) secret: Secret,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) tasks: Arc<Tasks>,
    disk: Arc<Disk>,
    view: RwLock<Arc<View>>,
    /// The same in all views.
    partitions: Partitions,
    pub(crate) view_confirmation: ViewConfirmation,
    pub(crate) catch_up: CatchUp,
    pub(crate) failure_detector: FailureDetector,
    pub(crate) starts: Starts,
    pub(crate) restart_fence: RestartFence,
    pub(crate) hybrid_clock: HybridClock,
    stranded: Stranded,
    batches: Batches,
}

impl Cluster {
    /// Loads the stored state of the peers.
    #[expect(clippy::too_many_arguments, reason = "each argument is a separate dependency")]
    pub(crate) fn open(
        id: NodeId,
        start_id: u64,
        view: Arc<View>,
        secret: Secret,
        transport: Arc<dyn Transport>,
        disk: Arc<Disk>,
        clock: Arc<dyn Clock>,
        clock_bound: Duration,
        tasks: Arc<Tasks>,
    ) -> Result<Self, StoreError> {
        let members = view.members().iter().map(|member| member.id);
        Ok(Cluster {
            id,
            secret,
            clock,
            transport,
            tasks,
            partitions: view.partitions(),
            starts: Starts::open(disk.clone())?,
            restart_fence: RestartFence::new(start_id),
            view_confirmation: ViewConfirmation::open(&disk)?,
            catch_up: CatchUp::default(),
            failure_detector: FailureDetector::of(members.filter(|other| *other != id)),
            hybrid_clock: HybridClock::new(clock_bound),
            stranded: Stranded::default(),
            batches: Batches::default(),
            disk,
            view: RwLock::new(view),
        })
    }

    /// The present view.
    pub(crate) fn view(&self) -> Arc<View> {
        self.view.read().clone()
    }

    /// Installs a view and returns the previous one. The caller must update all subsystems in the
    /// same step.
    pub(crate) fn replace_view(&self, next: Arc<View>) -> Arc<View> {
        std::mem::replace(&mut *self.view.write(), next)
    }

    /// Every other member.
    pub(crate) fn others(&self) -> Vec<NodeId> {
        let members = self.view().members().to_vec();
        members.into_iter().map(|member| member.id).filter(|other| *other != self.id).collect()
    }

    /// Returns how many of the other members have acknowledged this node's start, and how many
    /// there are. Members that were declared dead are left out.
    pub(crate) fn start_acknowledgements(&self) -> (usize, usize) {
        let view = self.view();
        let members = view.members().iter();
        let others = members.filter(|it| it.id != self.id && it.state != MemberState::Dead);
        let acknowledged = others.clone().filter(|it| self.starts.is_acknowledged_by(it.id));
        (acknowledged.count(), others.count())
    }

    /// Returns true if this node and those that have acknowledged its start are a majority.
    pub(crate) fn is_start_known_to_majority(&self) -> bool {
        let (acknowledged, others) = self.start_acknowledgements();
        2 * (acknowledged + 1) > others + 1
    }

    /// Looks whether the view is known to be new enough by now.
    pub(crate) fn confirm_view(&self) {
        if let Some(write) = self.view_confirmation.confirm(self.id, &self.view()) {
            self.disk.along(write);
        }
    }

    /// A peer has spoken, and said which view it has.
    pub(crate) fn heard_epoch(&self, peer: NodeId, epoch: Epoch) {
        if !self.view_confirmation.is_confirmed() {
            self.view_confirmation.heard(peer, epoch);
            self.confirm_view();
        }
        if epoch > self.view().epoch() && authorization::is_believed(self, peer) {
            self.catch_up.behind(peer, epoch);
        }
    }

    /// The scope in which a key is worked on.
    pub(crate) fn scope_of(&self, bucket: BucketId, key: &[u8]) -> Scope {
        Scope::Partition(self.partitions.of(Token::of(&bucket.0, key)))
    }

    /// What the steps of a request need to themselves.
    pub(crate) fn scope_of_request(&self, bucket: BucketId, request: &Request) -> Scope {
        match request {
            Request::Get(asked) => self.scope_of(bucket, &asked.key),
            Request::Write(asked) => self.scope_of(bucket, &asked.key),
            Request::StrongWrite(asked) => self.scope_of(bucket, &asked.write.key),
            Request::Fetch(asked) => self.scope_of(bucket, &asked.key),
            Request::Replicate(asked) => self.scope_of(bucket, &asked.key),
            // each of their keys enters its own
            Request::Batch(_) | Request::Many(_) | Request::Transact(_) => Scope::Shared,
            // they change nothing, and anybody may ask at any rate
            Request::View(_) | Request::Status(_) | Request::Legs(_) => Scope::Shared,
            _ => Scope::Node,
        }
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

    /// Fails the requests that wait to be sent in a batch.
    pub(crate) fn halt(&self) {
        self.batches.end();
    }
}
