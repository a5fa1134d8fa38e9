//! One node: its parts, its beginning and its end.
//!
//! A [`Node`] is a [`Local`], which is all that it holds and knows, and what connects it. `node/requests` says which part a request
//! goes to, `node/status` what the node says of itself. Whoever builds one brings the parts that touch the world ([`Parts`]):
//! transport, disk, clock. The same node runs over QUIC with a thread for its disk, and in one thread over a network in memory.

use std::{
    collections::BTreeMap,
    ops::Deref,
    sync::{Arc, Mutex},
    time::Duration,
};

use atoll_antientropy::{Actor, Secret};
use atoll_ring::{NodeId, View};
use atoll_transport::{CertificateState, Transport};
use atoll_wire::Ack;
use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::{
    sync::{Semaphore, oneshot},
    task::AbortHandle,
    time::Instant,
};

use crate::{
    backup::Backups,
    clock::Clock,
    collection,
    coordinate::batch::Batches,
    membership::{
        MembershipLog,
        catch_up::{self, CatchUp},
        failure_detector, identity, startup,
    },
    rebalance::{self, rebalancer},
    repair::{self, quarantine, scrub},
    replica::{
        buckets,
        hints::{self, HintLimits},
    },
    storage::{StoreError, commit::Disk, disk_space, meta, rows},
    threads::Scope,
};

mod local;
mod requests;
mod status;
mod views;

pub use local::Local;
pub(crate) use requests::{Due, failed};

/// Read repairs under way at the same time. Each holds the key's state until the slowest owner has answered. Past that a
/// read answers as usual and repairs nothing; the next one may.
pub const MENDS_MAX: usize = 256;

/// What a node is made of.
pub struct Parts {
    /// Which member it is.
    pub id: NodeId,
    /// The view it starts with.
    pub view: Arc<View>,
    /// The cluster's secret.
    pub secret: Secret,
    /// Its way to the others.
    pub transport: Arc<dyn Transport>,
    /// The log of membership changes.
    pub log: Arc<dyn MembershipLog>,
    /// Its store and writer.
    pub disk: Arc<Disk>,
    /// What time it is.
    pub clock: Arc<dyn Clock>,
    /// What is known of its memory.
    pub past: Past,
    /// 64 random bits, drawn for this start. Incarnations and first counters are made of them, so no two starts may have the
    /// same.
    pub start_id: u64,
    /// How much it keeps for others.
    pub hint_limits: HintLimits,
    /// How long it takes to read everything once in the background.
    pub scrub_period: Duration,
    /// The pause between two rounds of tombstone collection. None, on all nodes of a cluster, keeps tombstones and expired values:
    /// for tests that look at them.
    pub collection_period: Option<Duration>,
    /// How far its wall clock may be from the others'.
    pub clock_bound: Duration,
    /// What is known of its own certificate; shown in its status.
    pub certificate: Arc<CertificateState>,
}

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

/// A node at work: what it holds and knows, and what connects it.
pub struct Node {
    local: Local,
    /// One view is adopted after the other.
    adopting: Semaphore,
    catch_up: CatchUp,
    log: Arc<dyn MembershipLog>,
    transport: Arc<dyn Transport>,
    certificate: Arc<CertificateState>,
    backups: Backups,
    batches: Batches,
    started: Instant,
    tasks: Mutex<Tasks>,
}

/// Whoever has a node has its local part, and can hand on that alone.
impl Deref for Node {
    type Target = Local;

    fn deref(&self) -> &Local {
        &self.local
    }
}

/// What the node has started in the background. Ended with the node.
#[derive(Default)]
struct Tasks {
    next: u64,
    running: BTreeMap<u64, AbortHandle>,
    stopped: bool,
}

impl Node {
    /// Starts a node: counts this start as unclean until it is stopped in order, and begins to watch its peers. It serves
    /// nobody before [`Node::rise`]. If it is known to have lost something, its store remembers that from here on.
    ///
    /// # Errors
    /// The storage failed.
    ///
    /// # Panics
    /// If the view does not know the node.
    pub async fn start(parts: Parts) -> Result<Arc<Node>, StoreError> {
        assert!(parts.view.member(parts.id).is_some(), "whoever builds a node has looked it up");
        let local = Local::open(&parts).await?;
        let Parts { transport, log, clock, certificate, scrub_period, .. } = parts;
        let node = Arc::new(Node {
            local,
            adopting: Semaphore::new(1),
            catch_up: CatchUp::default(),
            log: log.clone(),
            transport,
            certificate,
            backups: Backups::default(),
            batches: Batches::default(),
            started: clock.now(),
            tasks: Mutex::default(),
        });
        log.attach(&node);
        node.spawn(catch_up::follow(node.clone()));
        node.spawn(disk_space::watch(node.clone()));
        node.spawn(scrub::watch(node.clone(), scrub_period));
        for other in node.others() {
            node.spawn(failure_detector::watch(node.clone(), other));
        }
        Ok(node)
    }

    /// Finds out whether it may go on under its incarnation, and begins to serve. Whoever starts a node lets its peers reach
    /// it first.
    ///
    /// # Errors
    /// The storage failed, the data of a cluster's only node are gone, or another process serves under its name.
    pub async fn rise(self: &Arc<Self>) -> Result<(), StoreError> {
        let (risen, outcome) = oneshot::channel();
        let (node, past) = (self.clone(), self.past.clone());
        // a task of the node's: whoever ends the node ends this, wherever it waits
        self.spawn(async move {
            let _ = risen.send(startup::rise(&node, past).await);
        });
        outcome.await.unwrap_or_else(|_| Err(StoreError("the node is stopping".into())))
    }

    /// Begins to serve, under this name.
    pub(crate) fn serve_as(self: &Arc<Self>, actor: Actor) -> Result<(), StoreError> {
        assert!(self.actor().is_none(), "a node rises once");
        self.go_on_as(actor)?;
        self.confirm_view(); // there may be nobody to hear
        for other in self.others() {
            self.care_for(other);
        }
        for gone in self.hints.targets().into_iter().filter(|to| self.view().member(*to).is_none())
        {
            self.spawn_in(Scope::Shared, hints::deliver(self.clone(), gone));
        }
        self.spawn(rebalancer::watch(self.clone()));
        self.spawn(identity::watch(self.clone()));
        self.spawn(repair::trees::grow(self.clone()));
        self.spawn(quarantine::watch(self.clone()));
        self.spawn(rebalance::copy::watch(self.clone()));
        self.spawn(rebalance::clean::watch(self.clone()));
        self.spawn(buckets::purge::watch(self.clone()));
        if let Some(period) = self.collection().period {
            self.spawn(collection::sweep::watch(self.clone(), period));
            self.spawn(collection::round::lead(self.clone(), period));
        }
        Ok(())
    }

    /// Begins to bring a member what it misses. Ends by itself when it is a member no longer.
    fn care_for(self: &Arc<Self>, other: NodeId) {
        self.spawn_in(Scope::Shared, hints::deliver(self.clone(), other));
        self.spawn(repair::exchange::compare_with(self.clone(), other));
    }

    /// Stops in order: ends what runs in the background, notes that nothing is missing, and makes no event after that.
    ///
    /// # Errors
    /// The storage failed; then the next start counts as unclean.
    pub async fn stop(&self) -> Result<(), StoreError> {
        self.halt();
        let write = meta::write(Bytes::from_static(rows::CLEAN), b"1");
        let settled = self.disk.write(vec![write], Ack::Durable);
        self.disk.close(); // before the await: an event made after the note would not be covered by it
        settled.done().await
    }

    /// Ends what runs in the background, and no more: what a crash does.
    pub fn halt(&self) {
        let mut tasks = self.tasks.lock().expect("no panic holds it");
        tasks.stopped = true;
        for task in std::mem::take(&mut tasks.running).into_values() {
            task.abort();
        }
        self.batches.end();
    }

    pub(crate) fn log(&self) -> &Arc<dyn MembershipLog> {
        &self.log
    }

    pub(crate) fn transport(&self) -> &Arc<dyn Transport> {
        &self.transport
    }

    pub(crate) fn batches(&self) -> &Batches {
        &self.batches
    }

    pub(crate) fn backups(&self) -> &Backups {
        &self.backups
    }

    /// Begins no comparisons with other owners until told otherwise. For tests that look at hints or reads alone.
    pub fn hold_exchange(&self, held: bool) {
        self.repair.hold(held);
    }

    /// Runs something in the background, until it ends or the node does. Each of its steps has the whole node to itself.
    pub(crate) fn spawn(self: &Arc<Self>, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_in(Scope::Node, work);
    }

    /// The same for work that needs less, and may run beside other work.
    pub(crate) fn spawn_in(
        self: &Arc<Self>,
        scope: Scope,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let mut tasks = self.tasks.lock().expect("no panic holds it");
        if tasks.stopped {
            return;
        }
        let number = tasks.next;
        tasks.next += 1;
        let node = Arc::downgrade(self);
        let task = tokio::spawn(scope.around(work).map(move |()| {
            if let Some(node) = node.upgrade() {
                node.tasks.lock().expect("no panic holds it").running.remove(&number);
            }
        }));
        tasks.running.insert(number, task.abort_handle());
    }
}
