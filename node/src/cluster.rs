//! This node's knowledge of the cluster, and its connection to the other members.
//!
//! [`Cluster`] holds the current view, the state of each peer and the transport. It stores no user
//! data and does not change the view: `membership` decides on changes, and `node/views` installs
//! them.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use atoll_antientropy::ClusterSecret;
use atoll_ring::{Epoch, NodeId, Partitions, View};
use atoll_transport::Transport;
use atoll_wire::{BucketId, Request, messages::MessageScope};
use parking_lot::RwLock;

use crate::{
    clock::Clock,
    storage::{StoreError, commit::CommitQueue},
    tasks::Tasks,
    threads::{PerThread, Scope},
};

pub(crate) mod access_barrier;
pub(crate) mod authorization;
pub(crate) mod batch;
pub(crate) mod call;
pub(crate) mod catch_up;
pub(crate) mod distance;
pub(crate) mod failure_detector;
pub(crate) mod isolation;
pub(crate) mod probe_schedule;
pub(crate) mod restart_fence;
pub(crate) mod starts;
pub(crate) mod time;

use access_barrier::AccessBarrier;
use authorization::IsolationTracker;
use batch::OpenBatches;
use catch_up::CatchUp;
use distance::DatacenterLinks;
use failure_detector::FailureDetector;
use isolation::IsolationMonitor;
use probe_schedule::ProbeSchedule;
use restart_fence::RestartFence;
use starts::PeerStarts;
use time::ClusterTime;

/// A callback that receives the epoch of each message from a peer.
type EpochObserver = Box<dyn Fn(&Cluster, NodeId, Epoch) + Send + Sync>;

/// The cluster as seen from this node.
pub(crate) struct Cluster {
    /// This node's ID.
    pub(crate) id: NodeId,
    pub(crate) secret: ClusterSecret,
    pub(crate) clock: Arc<dyn Clock>,
    /// Used only by [`call`].
    transport: Arc<dyn Transport>,
    pub(crate) access_barrier: AccessBarrier,
    pub(crate) tasks: Arc<Tasks>,
    disk: Arc<CommitQueue>,
    /// Each thread has its own copy, because a request takes many references to it.
    view: PerThread<RwLock<Arc<View>>>,
    /// The same in all views.
    partitions: Partitions,
    epoch_observer: OnceLock<EpochObserver>,
    pub(crate) catch_up: CatchUp,
    pub(crate) failure_detector: FailureDetector,
    pub(crate) probe_schedule: ProbeSchedule,
    pub(crate) starts: PeerStarts,
    pub(crate) restart_fence: RestartFence,
    pub(crate) time: ClusterTime,
    isolated: IsolationTracker,
    isolation_monitor: IsolationMonitor,
    open_batches: OpenBatches,
    datacenter_links: DatacenterLinks,
}

fn copy_for(thread: usize, view: &Arc<View>) -> Arc<View> {
    if thread == 0 { view.clone() } else { Arc::new(View::clone(view)) }
}

impl Cluster {
    /// Loads the stored state of the peers.
    #[expect(clippy::too_many_arguments, reason = "each argument is a separate dependency")]
    pub(crate) fn open(
        id: NodeId,
        start_id: u64,
        view: Arc<View>,
        secret: ClusterSecret,
        transport: Arc<dyn Transport>,
        disk: Arc<CommitQueue>,
        clock: Arc<dyn Clock>,
        clock_bound: Duration,
        tasks: Arc<Tasks>,
    ) -> Result<Self, StoreError> {
        let members = view.member_ids();
        Ok(Cluster {
            id,
            secret,
            probe_schedule: ProbeSchedule::new(clock.now()),
            time: ClusterTime::new(clock.clone(), clock_bound, view.members().len() - 1),
            clock,
            access_barrier: AccessBarrier::new(transport.clone(), view.bucket_n()),
            transport,
            tasks,
            partitions: view.partitions(),
            starts: PeerStarts::open(disk.clone())?,
            restart_fence: RestartFence::new(start_id),
            epoch_observer: OnceLock::new(),
            catch_up: CatchUp::default(),
            failure_detector: FailureDetector::new(members.filter(|other| *other != id)),
            isolated: IsolationTracker::default(),
            isolation_monitor: IsolationMonitor::default(),
            open_batches: OpenBatches::default(),
            datacenter_links: DatacenterLinks::default(),
            disk,
            view: PerThread::new(|thread| RwLock::new(copy_for(thread, &view))),
        })
    }

    /// Returns the current view.
    pub(crate) fn view(&self) -> Arc<View> {
        self.view.local().read().clone()
    }

    /// Reads the current view without taking a reference to it.
    pub(crate) fn with_view<T>(&self, read: impl FnOnce(&View) -> T) -> T {
        read(&self.view.local().read())
    }

    /// Installs a view and returns the previous one. The caller must update all subsystems in the
    /// same step.
    pub(crate) fn replace_view(&self, next: Arc<View>) -> Arc<View> {
        let previous = self.view();
        // All copies change at once, also for a reader outside the scopes.
        let mut views: Vec<_> = self.view.iter().map(RwLock::write).collect();
        for (thread, view) in views.iter_mut().enumerate() {
            **view = copy_for(thread, &next);
        }
        previous
    }

    /// Returns the IDs of all other members.
    pub(crate) fn others(&self) -> Vec<NodeId> {
        let view = self.view();
        view.member_ids().filter(|other| *other != self.id).collect()
    }

    /// Returns true if the node pings its peers according to [`probe_schedule`].
    pub(crate) fn is_large(&self) -> bool {
        probe_schedule::is_large(&self.view.local().read())
    }

    /// Returns the number of other members that have acknowledged this node's start, and the total
    /// number of other members. Members that were declared dead are excluded.
    pub(crate) fn start_acknowledgements(&self) -> (usize, usize) {
        let view = self.view();
        let others = view.living_members().filter(|member| member.id != self.id);
        let acknowledged =
            others.clone().filter(|member| self.starts.is_acknowledged_by(member.id));
        (acknowledged.count(), others.count())
    }

    /// Returns true if this node and those that have acknowledged its start are a majority.
    pub(crate) fn is_start_known_to_majority(&self) -> bool {
        let (acknowledged, others) = self.start_acknowledgements();
        2 * (acknowledged + 1) > others + 1
    }

    /// Registers the function that confirms the view from the epochs of the peers.
    pub(crate) fn observe_epochs(&self, observer: EpochObserver) {
        assert!(self.epoch_observer.set(observer).is_ok(), "a cluster has one epoch observer");
    }

    /// Handles the epoch in a message from a peer.
    pub(crate) fn on_peer_epoch(&self, peer: NodeId, epoch: Epoch) {
        if let Some(observer) = self.epoch_observer.get() {
            observer(self, peer, epoch);
        }
        if epoch > self.with_view(View::epoch) && authorization::is_trusted_view_source(self, peer)
        {
            self.catch_up.on_newer_epoch(peer, epoch);
        }
    }

    /// Returns the scope in which a key is processed.
    pub(crate) fn scope_of(&self, bucket: BucketId, key: &[u8]) -> Scope {
        Scope::Partition(self.partitions.for_token(bucket.token(key)))
    }

    /// Returns the scope that a request's handler must hold.
    pub(crate) fn scope_of_request(&self, bucket: BucketId, request: &Request) -> Scope {
        match request.scope() {
            MessageScope::Key(key) => self.scope_of(bucket, key),
            MessageScope::Shared => Scope::Shared,
            MessageScope::Background => Scope::Background,
        }
    }
}

#[cfg(test)]
impl Cluster {
    /// Creates the state of a node that is alone on its network, for unit tests.
    pub(crate) fn unconnected(id: NodeId, view: View, disk: Arc<CommitQueue>) -> Arc<Cluster> {
        let cluster = Cluster::open(
            id,
            1,
            Arc::new(view),
            ClusterSecret([3; 32]),
            atoll_transport::memory::Network::new().port(id),
            disk,
            Arc::new(crate::SimulatedClock::starting_at(0)),
            Duration::from_secs(1),
            Arc::default(),
        );
        Arc::new(cluster.expect("the store is intact"))
    }
}
