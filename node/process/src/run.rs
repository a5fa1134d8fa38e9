//! Runs a node as a process, from loading its configuration to shutdown.
//!
//! The startup order matters:
//! 1. Settings, secrets and certificates are checked before anything is modified.
//! 2. The data directory is locked and its ownership verified before the engine opens it. A dry run
//!    of that opening finds a data loss that would prevent the start.
//! 3. The node looks for another process with its ID and binds its sockets before anything is
//!    written, so a copy of a running node exits without changes.
//! 4. Any data loss is recorded in the store before the directory is marked as intact.
//! 5. Peers can reach the node before it announces its start, and clients are served afterwards.

use std::{
    io,
    num::NonZeroUsize,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use atoll_node::{
    DiskHistory,
    audit::AuditLog,
    clock::{Clock, SystemClock},
    membership::{MembershipLog as _, raft::RaftLog},
    node::{LocalNode, Node, NodeMonitor, NodeParts},
    storage::{
        Keyspace, Store, StoreError,
        commit::CommitQueue,
        directory::{DataDirectory, DirectoryError},
        engine::EngineStore,
        meta, rows,
        volatile_mark::VolatileMark,
    },
    testing::{
        faults::{ActiveFaults, FaultInjectors, WanDelays},
        faulty_store::{FaultyStore, StoreFaults},
    },
    threads::{self, Scope},
};
use atoll_ring::{Epoch, NodeId, View};
use atoll_transport::{Handler as _, Identity, LinkFaults, Peers, Renewal, removal_record, volume};
use atoll_wire::Role;
use futures_util::{FutureExt as _, future::LocalBoxFuture};

use crate::{
    config::{ConfigError, NodeConfig, THREADS_MAX},
    listen::{self, BindError},
};

mod addresses;
pub(crate) mod bootstrap;
mod dry_run;
pub mod founding;
mod history_file;
mod memory;
pub(crate) mod recovery;

/// The reason that a node failed to start or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum NodeRunError {
    /// The settings, secrets or certificates are invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The async runtime cannot be created.
    #[error("cannot start the node's threads: {0}")]
    Threads(io::Error),
    /// A listen address cannot be bound, even after retrying.
    #[error(transparent)]
    Listen(#[from] BindError),
    /// Another process runs under this node's ID.
    #[error("{0}")]
    Duplicate(String),
    /// The data directory is a copy and the address is in use, probably by the original node.
    #[error(
        "{copy} is a copy of {original}, and {address} is already in use, probably by {node} \
         itself. Only one of the two may run. To use the copy, permanently stop the node in \
         {original}; the copy then starts a new incarnation. An additional node needs its own ID, \
         certificate and empty directory"
    )]
    Copied {
        /// The node that the directory belongs to.
        node: NodeId,
        /// The copy.
        copy: PathBuf,
        /// The original directory.
        original: PathBuf,
        /// The address.
        address: std::net::SocketAddr,
    },
    /// The fault injection file is invalid.
    #[error(
        "{path} is not a valid fault file: {reason}; correct it, remove it, or start without \
         --allow-faults"
    )]
    Faults {
        /// The file.
        path: PathBuf,
        /// The problem and its location in the file.
        reason: String,
    },
    /// Storage failed. No further writes are acknowledged.
    #[error(
        "{0}. No further writes were acknowledged, and the other nodes are unaffected. Check the \
         disk, its free space and the system log, then restart the node"
    )]
    Storage(#[from] StoreError),
    /// The storage engine cannot open its files.
    #[error(
        "the storage engine cannot open {store}: {source}. Check the owner and the permissions of \
         its files and the free space, and put back any missing files. If files are damaged or \
         lost and the cluster has no other node, restore a backup. If it has others, move {store} \
         elsewhere and restart the node; it then starts a new incarnation and fetches its data \
         from the other owners"
    )]
    Engine {
        /// The engine's directory.
        store: PathBuf,
        /// The underlying error.
        source: StoreError,
    },
    /// The node was removed from the ring.
    #[error(
        "{node} was removed from the ring in epoch {epoch} and cannot rejoin under this ID. Its \
         data is on the other nodes. To reuse this host, start it as a new node with an \
         empty directory and --join. If it has its own certificate, it also needs a new one: \
         `atoll cluster credentials DIR --add HOST:PORT`"
    )]
    Removed {
        /// The node.
        node: NodeId,
        /// The epoch of the removal.
        epoch: Epoch,
    },
    /// An older cluster with the same credentials has returned. The caller must start the node
    /// again, which then rejoins that cluster or fails with [`NodeRunError::Conflict`].
    #[error("an older cluster with the same credentials has returned; restart the node")]
    Superseded,
    /// The node holds data of a superseded cluster.
    #[error(transparent)]
    Conflict(#[from] bootstrap::ClusterConflict),
    /// Data is lost and there is no other node to recover it from.
    #[error("{0}")]
    Isolated(String),
}

/// Runs a node until `stop` resolves or its storage fails. It reports to `monitor`.
///
/// With `faults`, faults can be injected through that handle, through the file at
/// [`DataDirectory::faults`], and by operators. An injected storage fault stops the node in the
/// same way as a real disk failure.
///
/// This function blocks and creates its own runtime, so it must not be called from inside one.
///
/// # Errors
/// See [`NodeRunError`].
pub fn run(
    config: NodeConfig,
    first_start: bool,
    faults: Option<Arc<StoreFaults>>,
    monitor: Arc<NodeMonitor>,
    stop: LocalBoxFuture<'static, ()>,
) -> Result<(), NodeRunError> {
    let cores = std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN);
    let threads =
        config.threads.unwrap_or(cores.min(NonZeroUsize::new(THREADS_MAX).expect("not 0")));
    memory::limit(config.memory_limit).map_err(NodeRunError::Threads)?;
    let memory_limit_mib = atoll_transport::memory_limit::get().map(|bytes| bytes >> 20);
    tracing::info!(threads, cores, memory_limit_mib, "node process started");
    atoll_node::storage::directory::raise_open_file_limit();
    let has_gateway = config.server.http.is_some() || config.server.redis.is_some();
    let mut outcome = Ok(());
    let serving = async { outcome = serve(config, first_start, faults, monitor, stop).await };
    threads::block_on(threads, has_gateway, serving.boxed_local())
        .map_err(NodeRunError::Threads)?;
    outcome
}

async fn serve(
    mut config: NodeConfig,
    first_start: bool,
    faults: Option<Arc<StoreFaults>>,
    monitor: Arc<NodeMonitor>,
    mut stop: LocalBoxFuture<'static, ()>,
) -> Result<(), NodeRunError> {
    let secret = config.read_secret()?;
    let report_waiting = |reason: &str| monitor.set_starting(reason);
    let start = tokio::select! { biased;
        start = bootstrap::resolve(&config, &secret, first_start, &report_waiting) => start?,
        () = &mut stop => return Ok(()),
    };
    config.node = start.node;
    let identity = bootstrap::load_identity(&config, config.node)?;
    if let Some(view) = start.view.as_ref().filter(|_| !DataDirectory::is_in_use(&config.data)) {
        let source = config.view.as_ref().unwrap_or(&config.data);
        check_view(view, &config, source, &identity, None).await?;
    }

    monitor.set_starting("opening the data directory and replaying the write-ahead log");
    let directory =
        DataDirectory::open_to_serve(&config.data, start.cluster, config.node, start.is_first)?;
    let directory = Arc::new(directory);
    dry_run::check_recoverable(&directory, start.view.as_ref())?;
    let engine = EngineStore::open_for(config.node, &directory.store())
        .map_err(|source| NodeRunError::Engine { store: directory.store(), source })?;
    let injectors = faults.map(|store| FaultInjectors {
        store,
        links: Arc::new(LinkFaults::new(config.node)),
        wan: config.simulated_wan.clone().map(|file| WanDelays { file, node: config.node }),
        clock: Arc::default(),
    });
    let (store, clock): (Arc<dyn Store>, Arc<dyn Clock>) = match &injectors {
        None => (Arc::new(engine), Arc::new(SystemClock)),
        Some(injectors) => {
            let store = FaultyStore::new(Arc::new(engine), injectors.store.clone());
            (Arc::new(store), injectors.clock.clone())
        }
    };
    let active_faults = injectors
        .clone()
        .map(|injectors| load_fault_file(directory.faults(), injectors))
        .transpose()?;
    let abandon_store = |error| storage_failed(store.clone(), error);
    let (mut disk, writer) =
        CommitQueue::on_thread(store.clone(), Some(directory.mark()?)).map_err(abandon_store)?;
    disk.directory = Some(directory.clone());
    let view = match stored_view(disk.guard())? {
        Some(view) => {
            check_removed(&view, config.node)?;
            // A newer view from the peers is adopted later, in order.
            check_view(&view, &config, &config.data, &identity, directory.copied_from()).await?;
            view
        }
        None => start.view.ok_or_else(|| NodeRunError::Engine {
            store: directory.store(),
            source: StoreError("the store contains no view".into()),
        })?,
    };

    monitor.set_starting("binding the listen addresses");
    let binding = async {
        let links = injectors.as_ref().map(|injectors| injectors.links.clone());
        let quic = listen::bind(&config, &identity, links)
            .await
            .map_err(|error| cannot_listen(&config, &directory, error))?;
        Ok::<_, NodeRunError>((quic, listen::advertised(&config, Some(&view)).await))
    };
    let (quic, advertised) = tokio::select! { biased;
        bound = binding => bound?,
        () = &mut stop => return Ok(()),
    };
    quic.expect_cluster(view.cluster());
    let is_copy = directory.copied_from().is_some();
    let unverified_start =
        addresses::unverified_start(&view, &config, &advertised, &disk, is_copy)?;
    let peers = Peers::new(quic.clone(), Role::Node, Some(config.node));
    addresses::advertise(&quic, &peers, advertised.clone());
    let members: Vec<_> =
        view.members().iter().map(|member| (member.id, member.address.clone())).collect();
    peers.set(&members);
    let disk = Arc::new(disk);
    let renewal = Renewal::new(quic.clone(), &identity, Some(config.node));
    let log = Arc::new(RaftLog::default());
    match VolatileMark::open(view.cluster(), config.node, &config.data) {
        Ok(mark) => disk.keep_volatile_mark(mark),
        Err(error) => tracing::warn!(
            %error,
            "cannot keep the volatile mark in $RUNTIME_DIRECTORY or /dev/shm; after a crash, this \
             node will count in strict quorums only when the other owners are reachable"
        ),
    }
    monitor.set_starting("loading the indexes");
    let node = Node::start(NodeParts {
        id: config.node,
        view: Arc::new(view),
        secret,
        transport: peers.clone(),
        log: log.clone(),
        disk: disk.clone(),
        clock,
        disk_history: match directory.lost() {
            Some(reason) => DiskHistory::Lost(reason),
            None if directory.is_new() => DiskHistory::None,
            None => DiskHistory::Intact,
        },
        start_id: rand::random(),
        hint_limits: config.hint_limits,
        scrub_period: config.scrub_period,
        staleness_samples: config.staleness_samples,
        recovery_delay: config.timers.recovery_delay,
        unverified_start,
        gc_period: Some(config.timers.gc_period),
        clock_bound: config.clock_bound,
        certificate: renewal.state(),
    })
    .await
    .map_err(abandon_store)?;
    start.grants.apply(&node).await.map_err(abandon_store)?;
    directory.commit_identity()?;
    bootstrap::record_founding(&config, start.cluster);
    node.set_slow_threshold(config.slow_request_threshold);
    node.attach_monitor(monitor.clone());
    apply_and_follow(&node, &config).await.map_err(abandon_store)?;
    peers.enforce_revocations(node.access());
    let _history = history_file::HistoryFile::open(&node, directory.history());
    match AuditLog::open(directory.audit(), config.node) {
        Ok(log) => node.set_audit_log(log),
        Err(error) => tracing::warn!(%error, "cannot open the audit log; continuing without it"),
    }
    if let Some(injectors) = injectors {
        node.set_fault_hooks(injectors.store);
    }
    let fault_file_task = active_faults.map(|active_faults| {
        node.allow_faults(active_faults.clone());
        tokio::spawn(Scope::Background.wrap(async move { active_faults.poll_file().await }))
    });
    let serving = tokio::spawn({
        let quic = quic.clone();
        let node = node.clone();
        async move { quic.serve(node).await }
    });
    let renewing = tokio::spawn({
        let peers = peers.clone();
        renewal.run_with(move || peers.replace_links())
    });
    let maintenance = addresses::maintain(node.clone(), quic.clone(), config.clone(), advertised);
    let addressing = tokio::spawn(Scope::Background.wrap(maintenance));
    let mut bootstrapping = tokio::task::JoinSet::new();
    if config.view.is_none() {
        let task = bootstrap::member::run(node.clone(), quic.clone(), config.clone());
        bootstrapping.spawn(Scope::Background.wrap(task));
    }
    let mut superseded = None;
    let startup = async {
        if let Err(error) = node.start_serving().await {
            return error;
        }
        // The main future locks the node whenever it is polled, so poll in another task.
        let synchronizing = node.clone();
        let synchronized = async move { synchronizing.synchronized().await };
        let _ = tokio::spawn(Scope::Background.wrap(synchronized)).await;
        tracing::info!(node = %config.node, address = %config.listen[0], "ready");
        monitor.set_ready(LocalNode::new(&node, &quic, &config.listen));
        std::future::pending().await
    };

    let mut startup_error = None;
    let failure = tokio::select! { biased;
        error = disk.failed() => Some(error),
        () = stop => None,
        Some(Ok(reason)) = bootstrapping.join_next() => {
            superseded = Some(reason);
            None
        }
        error = startup => {
            startup_error = Some(error.0);
            None
        }
    };
    addressing.abort();
    bootstrapping.abort_all();
    tracing::info!("stopping");
    if failure.is_some() {
        tokio::time::sleep(FAILURE_DRAIN_TIME).await;
    } else if startup_error.is_none() {
        node.drain_requests(config.server.drain_timeout).await;
    }
    node.prepare_stop().await;
    // Close the log first, while peers are still reachable. A timeout loses nothing.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, log.close()).await;
    quic.close(CLOSE_TIMEOUT).await;
    peers.close();
    serving.abort();
    renewing.abort();
    let stopped = node.stop().await;
    disk.close();
    if let Some(task) = fault_file_task {
        task.abort();
    }
    if let Err(removed) = check_removed(&node.view(), config.node) {
        std::mem::forget(store); // The disk was abandoned, as after an error.
        return Err(removed);
    }
    if let Some(error) = failure.or(stopped.err()) {
        return Err(storage_failed(store, error));
    }
    tokio::task::spawn_blocking(move || writer.join()).await.ok();
    superseded.or(startup_error.map(NodeRunError::Isolated)).map_or(Ok(()), Err)
}

/// Returns the error for a failed bind. For a copied directory, it names the probable user of the
/// address.
fn cannot_listen(config: &NodeConfig, directory: &DataDirectory, error: BindError) -> NodeRunError {
    match directory.copied_from() {
        Some(original) if error.source.kind() == io::ErrorKind::AddrInUse => NodeRunError::Copied {
            node: config.node,
            copy: config.data.clone(),
            original: original.into(),
            address: error.address,
        },
        _ => error.into(),
    }
}

/// Time for which a node keeps responding after its storage has failed, so that pending and new
/// requests get an error instead of a broken connection. The replies are ready immediately, so this
/// only covers their transit: slightly more than a trip around the world.
const FAILURE_DRAIN_TIME: Duration = Duration::from_millis(250);

/// Loads the fault injection file.
fn load_fault_file(
    path: PathBuf,
    injectors: FaultInjectors,
) -> Result<Arc<ActiveFaults>, NodeRunError> {
    tracing::warn!(file = %path.display(), "fault injection is enabled");
    ActiveFaults::open(path.clone(), Arc::new(SystemClock), injectors)
        .map_err(|reason| NodeRunError::Faults { path, reason })
}

/// Leaks a failed store and returns the error. After a failure, dropping the engine may wait
/// forever for its threads, and the process is exiting anyway.
fn storage_failed(store: Arc<dyn Store>, error: StoreError) -> NodeRunError {
    std::mem::forget(store);
    error.into()
}

/// Time that a stopping node waits for its peers to be notified.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

fn stored_view(store: &dyn Store) -> Result<Option<View>, StoreError> {
    let Some(sealed) = store.read(Keyspace::Meta, rows::VIEW)? else { return Ok(None) };
    meta::open_value(rows::VIEW, &sealed).map(Some)
}

fn check_removed(view: &View, node: NodeId) -> Result<(), NodeRunError> {
    match view.removal_epoch(node) {
        Some(epoch) => Err(NodeRunError::Removed { node, epoch }),
        None => Ok(()),
    }
}

/// Checks that this node is a member, and that no other process runs under its ID. `original` is
/// the directory from which the data directory was copied, if it is a copy.
async fn check_view(
    view: &View,
    config: &NodeConfig,
    path: &Path,
    identity: &Identity,
    original: Option<&Path>,
) -> Result<(), NodeRunError> {
    let Some(member) = view.member(config.node) else {
        let reason = format!("the view has no member {}", config.node);
        return Err(ConfigError::View { path: path.into(), reason }.into());
    };
    let node = member.id;
    let actual = member.datacenter;
    if let Some(setting) = config.bootstrap.datacenter.filter(|setting| *setting != actual) {
        let reason = format!(
            "the setting `datacenter` (or ATOLL_DATACENTER) is {setting}, but {node} belongs to \
             {actual}. A node's datacenter never changes: correct the setting, or remove the node \
             (`atoll cluster leave {node}`) and let the host join as a new one"
        );
        return Err(ConfigError::Setting(reason).into());
    }
    addresses::refuse_duplicate(view, member, config, identity, original).await
}

// The node's [removal record](atoll_transport::removal_record), stored next to its private key.
//
// It preserves revocations when the data directory is rolled back and no peer can report them. If
// the key's directory is read-only, the node runs without a record.

/// Applies the record to a node that is not serving yet, and spawns the task that updates it.
async fn apply_and_follow(node: &Node, config: &NodeConfig) -> Result<(), StoreError> {
    let dir = volume::parent_dir(&config.key);
    let path = removal_record::path(dir, node.view().cluster());
    match removal_record::load(&path) {
        Ok(Some(recorded)) => node.apply_removals(&recorded).await?,
        Ok(None) => {}
        Err(error) => {
            tracing::warn!(%error, "cannot read the removal record; using only the revocations in the store")
        }
    }
    let mut changes = node.access();
    tokio::spawn(async move {
        loop {
            let path = path.clone();
            let access = changes.borrow_and_update().clone();
            let update = move || removal_record::update(&path, &access);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(update).await {
                tracing::warn!(%error, "cannot update the removal record; revocations are stored \
                                        only in the data directory");
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    });
    Ok(())
}
