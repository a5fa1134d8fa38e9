//! A node as a process: from its settings to its last words.
//!
//! The order matters. Settings, secrets and certificates are checked before anything is touched; the data directory is
//! locked and known to be ours before the engine opens it; the socket is bound before anything is written, so that a copy of
//! a running node ends without a trace; what was lost is in the store before the directory counts as whole; peers can reach
//! the node before it rises, and clients are served when it has.

use std::{
    io,
    net::SocketAddr,
    num::NonZeroUsize,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use atoll_ring::{Epoch, NodeId, View};
use atoll_transport::{
    Handler as _, Identity, LinkFaults, Peers, Quic, Renewal,
    small_file::{self, VIEW_BYTES_MAX},
};
use atoll_wire::Role;
use futures_util::{FutureExt as _, future::LocalBoxFuture};

use crate::{
    audit::AuditLog,
    clock::{Clock, SystemClock},
    config::{ConfigError, NodeConfig},
    membership::{
        MembershipLog as _,
        raft::RaftLog,
        readdress::{self, Asked},
    },
    node::{Node, Parts},
    replica::lifecycle::Past,
    storage::{
        Space, Store, StoreError,
        commit::Disk,
        directory::{Directory, DirectoryError},
        engine::EngineStore,
        meta, rows,
    },
    testing::{
        faults::{Seams, StandingFaults},
        faulty_store::{Faults, FaultyStore},
    },
    threads::{self, Scope},
};

pub(crate) mod recovery;
mod removals;

/// Why a node did not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Settings, secrets or certificates.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The system gives no runtime.
    #[error("cannot start the node's threads: {0}")]
    Threads(io::Error),
    /// The address cannot be listened on.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address.
        address: std::net::SocketAddr,
        /// Why.
        source: io::Error,
    },
    /// The directory is a copy, and the address is taken: the original runs.
    #[error(
        "{copy} is a copy of {original}, and something listens on {address} already: {node} itself, if it still runs there. One \
         of the two may run, never both. To go on with the copy, stop the node in {original} for good; it then takes a new \
         incarnation. A further node needs a number, a certificate and an empty directory of its own"
    )]
    Copied {
        /// Whose directory it is.
        node: NodeId,
        /// The copy.
        copy: PathBuf,
        /// Where it comes from.
        original: PathBuf,
        /// The address.
        address: std::net::SocketAddr,
    },
    /// The file that says what shall go wrong.
    #[error(
        "{path} is no list of faults: {reason}; correct it, remove it, or start without --allow-faults"
    )]
    Faults {
        /// The file.
        path: PathBuf,
        /// What, and where in the file.
        reason: String,
    },
    /// The storage failed. Nothing is acknowledged any more.
    #[error(
        "{0}. Nothing more was acknowledged, and the other nodes carry on. Find the cause (the disk, its space, the \
         system's log), then start the node again"
    )]
    Storage(#[from] StoreError),
    /// The engine does not open what it finds.
    #[error(
        "the storage engine does not open {store}: {source}. Move {store} away, to somewhere it can be looked into, and start \
         the node again: it then comes back as a new incarnation and gets its data from the other owners"
    )]
    Engine {
        /// The engine's directory.
        store: PathBuf,
        /// Why.
        source: StoreError,
    },
    /// The ring has let this node go.
    #[error(
        "{node} was removed from the ring in epoch {epoch} and can never come back under this id. The others have what it \
         owned. To use this host again, join as a new node, with an empty directory: atoll cluster token, then atoll cluster \
         join"
    )]
    Removed {
        /// The node.
        node: NodeId,
        /// Since when it is gone.
        epoch: Epoch,
    },
    /// Something is lost, and no other node can say what.
    #[error("{0}")]
    Alone(String),
}

/// Runs a node until `stop` resolves or its storage fails. `ready` is called when it accepts requests.
///
/// With `faults` it may be broken on purpose, by whoever holds them, by the file that [`Directory::faults`] names, and by
/// operators. It then stops with the same error, after the same steps, as if its disk had failed.
///
/// It blocks, and has a runtime of its own: it must not be called inside one.
///
/// # Errors
/// See [`RunError`].
pub fn run(
    config: NodeConfig,
    first_start: bool,
    faults: Option<Arc<Faults>>,
    ready: fn(NodeId, SocketAddr),
    stop: LocalBoxFuture<'static, ()>,
) -> Result<(), RunError> {
    let cores = std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN);
    let threads = config.threads.unwrap_or(cores);
    tracing::info!(threads, cores, "begins");
    let life = serve(config, first_start, faults, ready, stop).boxed_local();
    threads::block_on(threads, life).map_err(RunError::Threads)?
}

async fn serve(
    config: NodeConfig,
    first_start: bool,
    faults: Option<Arc<Faults>>,
    ready: fn(NodeId, SocketAddr),
    stop: LocalBoxFuture<'static, ()>,
) -> Result<(), RunError> {
    allow_many_files();
    let secret = config.read_secret()?;
    let identity = Identity::load(&config.ca, &config.certificate, &config.key)
        .map_err(ConfigError::Identity)?;
    if !identity.names(config.node) {
        let path = config.certificate.clone();
        return Err(ConfigError::OtherNode { path, node: config.node }.into());
    }
    let first_view = read_view(&config.view)?;
    let first_view = match Directory::is_in_use(&config.data) {
        true => first_view, // read again for its cluster alone
        false => check_view(first_view, &config, &config.view, &identity).await?.1,
    };

    let directory =
        Directory::open_to_serve(&config.data, first_view.cluster(), config.node, first_start)?;
    let engine = EngineStore::open_for(config.node, &directory.store())
        .map_err(|source| RunError::Engine { store: directory.store(), source })?;
    let seams = faults.map(|store| Seams {
        store,
        links: Arc::new(LinkFaults::new(config.node)),
        clock: Arc::default(),
    });
    let (store, clock): (Arc<dyn Store>, Arc<dyn Clock>) = match &seams {
        None => (Arc::new(engine), Arc::new(SystemClock)),
        Some(seams) => {
            let store = FaultyStore::new(Arc::new(engine), seams.store.clone());
            (Arc::new(store), seams.clock.clone())
        }
    };
    let standing = seams.clone().map(|seams| obey_file(directory.faults(), seams)).transpose()?;
    let (disk, writer) = Disk::on_thread(store.clone(), Some(directory.mark()?))
        .map_err(|error| storage_failed(store.clone(), error))?;
    let view = match stored_view(disk.guard())? {
        Some(view) => {
            check_removed(&view, config.node)?;
            // one that others have is taken over later, step by step
            check_view(view, &config, &config.data, &identity).await?.0
        }
        None => first_view,
    };

    let bound = match &seams {
        None => Quic::bind(config.listen, &identity),
        Some(seams) => Quic::bind_with_faults(config.listen, &identity, seams.links.clone()),
    };
    let quic = bound.map_err(|source| cannot_listen(&config, &directory, source))?;
    let peers = Peers::new(quic.clone(), Role::Node, Some(config.node));
    let members: Vec<_> = view.members().iter().map(|member| (member.id, member.address)).collect();
    peers.set(&members);
    let disk = Arc::new(disk);
    let renewal = Renewal::new(quic.clone(), &identity, config.node);
    let log = Arc::new(RaftLog::new(disk.clone()));
    let node = Node::start(Parts {
        id: config.node,
        view: Arc::new(view),
        secret,
        transport: peers.clone(),
        log: log.clone(),
        disk: disk.clone(),
        clock,
        past: match directory.lost() {
            Some(why) => Past::Lost(why),
            None if directory.is_new() => Past::None,
            None => Past::Whole,
        },
        start_id: rand::random(),
        hint_limits: config.hint_limits,
        scrub_period: config.scrub_period,
        recovery_delay: config.timers.recovery_delay,
        unverified_start: config.unverified_start,
        collection_period: Some(config.timers.collection_period),
        clock_bound: config.clock_bound,
        certificate: renewal.state(),
    })
    .await
    .map_err(|error| storage_failed(store.clone(), error))?;
    directory.settle()?;
    let applied = removals::apply_and_follow(&node, &config).await;
    applied.map_err(|error| storage_failed(store.clone(), error))?;
    peers.obey(node.access());
    match AuditLog::open(directory.audit(), config.node) {
        Ok(log) => node.audit_in(log),
        Err(error) => tracing::warn!(%error, "no audit log is kept"),
    }
    if let Some(seams) = seams {
        node.obey(seams.store);
    }
    let following = standing.map(|standing| {
        node.allow_faults(standing.clone());
        tokio::spawn(Scope::Node.around(async move { standing.follow().await }))
    });
    let serving = tokio::spawn({
        let (quic, node) = (quic.clone(), node.clone());
        async move { quic.serve(node).await }
    });
    let renewing = tokio::spawn(renewal.run());
    let rising = async {
        if let Err(error) = node.rise().await {
            return error;
        }
        Scope::Node.around(node.synchronized()).await;
        ready(config.node, config.listen);
        std::future::pending().await
    };

    let mut alone = None;
    let failure = tokio::select! { biased;
        error = disk.failed() => Some(error),
        () = stop => None,
        error = rising => {
            alone = Some(error.0);
            None
        }
    };
    tracing::info!("stopping");
    if failure.is_some() {
        tokio::time::sleep(LAST_ANSWERS).await;
    }
    Scope::Node.around(node.prepare_stop()).await;
    // first, while there is a way to the others; nothing is lost if it is cut short
    let _ = tokio::time::timeout(GOODBYE, log.close()).await;
    quic.close(GOODBYE).await;
    peers.close();
    serving.abort();
    renewing.abort();
    let settled = node.stop().await;
    disk.close();
    if let Some(following) = following {
        following.abort();
    }
    if let Err(removed) = check_removed(&node.view(), config.node) {
        std::mem::forget(store); // the disk was given up, as after an error
        return Err(removed);
    }
    if let Some(error) = failure.or(settled.err()) {
        return Err(storage_failed(store, error));
    }
    tokio::task::spawn_blocking(move || writer.join()).await.ok();
    alone.map_or(Ok(()), |why| Err(RunError::Alone(why)))
}

/// Why the address is not to be had. A copied directory is the one case in which we know who has it.
fn cannot_listen(config: &NodeConfig, directory: &Directory, source: io::Error) -> RunError {
    let address = config.listen;
    match directory.copied_from() {
        Some(original) if source.kind() == io::ErrorKind::AddrInUse => RunError::Copied {
            node: config.node,
            copy: config.data.clone(),
            original: original.into(),
            address,
        },
        _ => RunError::Listen { address, source },
    }
}

/// Takes as many open files as the system allows: the storage engine has one for every 64 MiB, and many systems begin with 1024.
fn allow_many_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }); // else as before
}

/// How long a node whose storage has failed still answers. Whoever waits for its disk hears that it stops, and what is
/// asked now is refused, instead of a connection that breaks: answers are ready at once, so this is the time that they
/// need for their way. A little more than once around the earth.
const LAST_ANSWERS: Duration = Duration::from_millis(250);

/// Obeys the file of faults from now on.
fn obey_file(path: PathBuf, seams: Seams) -> Result<Arc<StandingFaults>, RunError> {
    tracing::warn!(file = %path.display(), "may be broken on purpose");
    StandingFaults::open(path.clone(), Arc::new(SystemClock), seams)
        .map_err(|reason| RunError::Faults { path, reason })
}

/// The end of a store that failed. After an error the engine may wait for ever for its own threads when it is dropped; the
/// process ends anyway.
fn storage_failed(store: Arc<dyn Store>, error: StoreError) -> RunError {
    std::mem::forget(store);
    error.into()
}

/// How long a stopping node waits for its peers to hear that it goes.
const GOODBYE: Duration = Duration::from_millis(500);

fn read_view(path: &Path) -> Result<View, ConfigError> {
    let text = small_file::read_text(path, VIEW_BYTES_MAX)
        .map_err(|source| ConfigError::Read { path: path.into(), source })?;
    serde_json::from_str(&text).map_err(|error| ConfigError::View {
        path: path.into(),
        reason: small_file::in_short(error),
    })
}

pub(crate) fn stored_view(store: &dyn Store) -> Result<Option<View>, StoreError> {
    let Some(sealed) = store.get(Space::Meta, rows::VIEW)? else { return Ok(None) };
    let bytes = meta::open(rows::VIEW, &sealed)?;
    postcard::from_bytes(&bytes)
        .map(Some)
        .map_err(|error| StoreError(format!("the stored view is damaged: {error}")))
}

fn check_removed(view: &View, node: NodeId) -> Result<(), RunError> {
    match view.removed_since(node) {
        Some(epoch) => Err(RunError::Removed { node, epoch }),
        None => Ok(()),
    }
}

/// Whether this node stands in the view, at its address. Gives that view, and the one in which it does: others may have
/// a newer one.
async fn check_view(
    view: View,
    config: &NodeConfig,
    path: &Path,
    identity: &Identity,
) -> Result<(View, View), ConfigError> {
    let wrong = |reason: String| ConfigError::View { path: path.into(), reason };
    let (node, listen) = (config.node, config.listen);
    let member =
        view.member(node).ok_or_else(|| wrong(format!("the view has no member {node}")))?;
    let old = member.address;
    if old == listen {
        return Ok((view.clone(), view));
    }
    let mut rest = String::new();
    match readdress::ask(&view, config, identity).await {
        Asked::Moved(newer) => return Ok((view, *newer)),
        Asked::Alone => {
            if let Some(moved) = moved_by_hand(&view, config)? {
                tracing::warn!(%old, %listen, "goes on at another address: too few others are there to be told");
                return Ok((moved.clone(), moved));
            }
            rest = format!(
                ". If all nodes were moved at once, write the new addresses into {} of each",
                config.view.display()
            );
        }
        Asked::NotTold => {}
    }
    Err(wrong(format!(
        "the view has {node} at {old}, and the configuration listens on {listen}. The others look for it at the first address: \
         correct `listen`, or, if the node was moved, tell the others: atoll cluster alter {node} --address {listen}. If this is a copy \
         of a node that runs there: a node has one directory and one address; a further one needs a number, a certificate and an \
         empty directory of its own{rest}"
    )))
}

/// The view with the addresses that somebody has written into the view file, if they say that this node is where it listens. Who is
/// alone need not write anything.
fn moved_by_hand(view: &View, config: &NodeConfig) -> Result<Option<View>, ConfigError> {
    let (node, listen) = (config.node, config.listen);
    if view.members().len() == 1 {
        return Ok(Some(view.at(|_| Some(listen))));
    }
    let written = read_view(&config.view)?;
    let moved = view.at(|id| written.member(id).map(|member| member.address));
    Ok(Some(moved)
        .filter(|moved| moved.member(node).is_some_and(|member| member.address == listen)))
}
