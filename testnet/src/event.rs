//! Progress events of testnet operations.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use atoll_ring::{NodeId, PlacementWarning};

/// A progress event for the caller to display.
#[derive(Clone, Debug)]
pub enum TestnetEvent {
    /// Another command is starting or stopping the testnet, and this command waits for it.
    WaitingForLock,
    /// Nodes have exceeded the startup timeout, but are still loading their data.
    StillStarting,
    /// The placement planner has a warning about the requested settings.
    Warning(PlacementWarning),
    /// All nodes of an existing testnet are running, but the test put and get failed.
    SmokeCheckFailed {
        /// The error.
        reason: String,
    },
    /// The directory and ports of a new testnet were allocated.
    Created {
        /// The directory.
        dir: PathBuf,
        /// The port of `n1`.
        first_port: u16,
        /// The number of nodes.
        nodes: u32,
    },
    /// Another process took a port between the check and the node's start. The next block is tried.
    PortTaken {
        /// The port.
        port: u16,
    },
    /// A new node was registered in the ring.
    Registered {
        /// The node.
        node: NodeId,
        /// Its listen address.
        address: SocketAddr,
        /// Its zone.
        zone: String,
    },
    /// A node is ready.
    Ready {
        /// The node.
        node: NodeId,
        /// The time since its process started, or `None` if it was already running.
        after: Option<Duration>,
    },
    /// A paused node was resumed.
    Resumed {
        /// The node.
        node: NodeId,
    },
    /// A node was not paused.
    NotPaused {
        /// The node.
        node: NodeId,
    },
    /// A node was paused.
    Paused {
        /// The node.
        node: NodeId,
    },
    /// A node exited after SIGTERM.
    Stopped {
        /// The node.
        node: NodeId,
        /// The time since the signal.
        after: Duration,
    },
    /// A node did not exit in time and was killed.
    KilledAfterStop {
        /// The node.
        node: NodeId,
        /// The time waited.
        after: Duration,
    },
    /// A node was killed on request.
    Killed {
        /// The node.
        node: NodeId,
    },
    /// The data of a node was deleted on request.
    Wiped {
        /// The node.
        node: NodeId,
    },
    /// The certificate of a node was expired on request.
    CertificateExpired {
        /// The node.
        node: NodeId,
    },
    /// The certificate of a node is valid again.
    CertificateRenewed {
        /// The node.
        node: NodeId,
    },
    /// A node was removed from the ring and is no longer started.
    LeftRing {
        /// The node.
        node: NodeId,
        /// The directory in which its files are kept.
        dir: PathBuf,
    },
    /// There was nothing to stop, kill, pause or resume.
    NotRunning {
        /// The node.
        node: NodeId,
    },
    /// The testnet was removed with its data.
    Removed {
        /// Its former directory.
        dir: PathBuf,
    },
}

/// A callback that receives progress events.
pub type EventSink<'a> = &'a mut (dyn FnMut(TestnetEvent) + Send);
