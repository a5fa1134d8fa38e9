//! Reads and changes the injected faults of a testnet.
//!
//! Each node has its own [`FaultList`]. The list of a running node is read and set over the
//! network, and a response confirms that it is active. If a node is stopped or paused or has an
//! expired certificate, the file in its data directory is edited instead and takes effect when the
//! node reads it. Any other unreachable node is an error.
//!
//! [`change`] is atomic on a best-effort basis: it reads and validates all lists before it writes
//! any, and rolls back if an update fails.
//!
//! A [`TestnetFault`] describes any fault, [`parse`] reads one, and [`links`] computes its link
//! rules.

use std::time::Duration;

use atoll_ring::NodeId;
use atoll_wire::{
    ErrorCode, FaultList, FaultListError, FaultsRequest, Reply, Request,
    faults::{ClockFault, DiskFault, FaultWindow},
};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::{
    certificates,
    files::{self, FileError},
    node::TestnetNode,
    pid_file::ProcessCondition,
    poll,
    probe::{NodeProbe, ProbeError},
    testnet::Testnet,
};

mod fault;
mod grammar;
pub mod links;

pub use fault::{Direction, FaultTiming, LinkEffect, TestnetFault, TestnetFaultEffect};
pub use grammar::{GRAMMAR, parse};
pub use links::{LinkPlanError, PartitionShape};

/// A disk or clock fault of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeFault {
    /// The disk reports this many free bytes.
    FreeSpace(u64),
    /// Each fsync is delayed by this many milliseconds.
    SlowDisk(u32),
    /// The wall clock is ahead by this many milliseconds, or behind if negative.
    Clock(i64),
}

impl NodeFault {
    /// Adds this fault to a node's fault list.
    pub fn add_to(self, list: &mut FaultList, when: Option<FaultWindow>) {
        match self {
            NodeFault::FreeSpace(bytes) => {
                (list.free_bytes, list.free_bytes_when) = (Some(bytes), when);
            }
            NodeFault::SlowDisk(slow_ms) => list.disk = Some(DiskFault { slow_ms, when }),
            NodeFault::Clock(ahead_ms) => list.clock = Some(ClockFault { ahead_ms, when }),
        }
    }

    /// Returns the disk and clock faults in a list, with their schedules.
    pub fn from_list(list: &FaultList) -> impl Iterator<Item = (NodeFault, Option<FaultWindow>)> {
        let free = list.free_bytes.map(|bytes| (NodeFault::FreeSpace(bytes), list.free_bytes_when));
        let disk = list.disk.as_ref().map(|disk| (NodeFault::SlowDisk(disk.slow_ms), disk.when));
        let clock = list.clock.as_ref().map(|clock| (NodeFault::Clock(clock.ahead_ms), clock.when));
        [free, disk, clock].into_iter().flatten()
    }

    /// Returns the fault's category and a description.
    #[must_use]
    pub fn describe(self) -> (&'static str, String) {
        match self {
            NodeFault::FreeSpace(bytes) => ("disk", format!("{bytes} bytes free")),
            NodeFault::SlowDisk(slow_ms) => ("disk", format!("slower by {slow_ms} ms")),
            NodeFault::Clock(ahead_ms) => ("clock", format!("ahead by {ahead_ms} ms")),
        }
    }
}

/// The fault list of one node, and how it was accessed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeFaultList {
    /// The node.
    pub node: NodeId,
    /// Its faults.
    pub list: FaultList,
    /// How the list was read or written.
    pub delivery: FaultDelivery,
}

/// The way in which a node's fault list was read or written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultDelivery {
    /// Over the network, so the list is active.
    Active,
    /// Through the file of a stopped node. Takes effect when the node starts.
    StoppedNodeFile,
    /// Through the file of a paused node. Takes effect when the node resumes.
    PausedNodeFile,
    /// Through the file of a running node whose certificate has expired. The node polls the file
    /// several times a second.
    ExpiredNodeFile,
}

/// An error from reading or changing faults.
#[derive(Debug, thiserror::Error)]
pub enum FaultError {
    /// Fault injection is disabled. Nothing was changed.
    #[error("cannot inject faults: {node} of testnet {testnet} was started without --allow-faults")]
    NotAllowed {
        /// The testnet.
        testnet: String,
        /// The first node that refused.
        node: NodeId,
    },
    /// The fault does not fit the testnet. Nothing was changed.
    #[error(transparent)]
    Plan(#[from] LinkPlanError),
    /// The resulting list of a node would be invalid. Nothing was changed.
    #[error("invalid fault list for {node}: {reason}")]
    List {
        /// The node.
        node: NodeId,
        /// The validation error.
        reason: FaultListError,
    },
    /// A node's fault file cannot be parsed. Nothing was changed.
    #[error("invalid fault file {}: {reason}", path.display())]
    Malformed {
        /// The file.
        path: std::path::PathBuf,
        /// The parse error.
        reason: FaultListError,
    },
    /// The faults of a running node cannot be read. Nothing was changed.
    #[error("cannot read the faults of running node {node}: {reason}; nothing was changed")]
    ReadFailed {
        /// The node.
        node: NodeId,
        /// The cause.
        reason: String,
    },
    /// Some nodes could not be updated. The others were rolled back where possible.
    #[error("{}", describe_update_failure(failed, not_rolled_back))]
    UpdateFailed {
        /// The nodes that could not be updated, with the causes.
        failed: Vec<(NodeId, String)>,
        /// The nodes whose rollback failed. They keep the new faults.
        not_rolled_back: Vec<NodeId>,
    },
    /// The probe cannot be opened.
    #[error(transparent)]
    Probe(#[from] ProbeError),
    /// A file operation failed.
    #[error(transparent)]
    File(#[from] FileError),
}

fn describe_update_failure(failed: &[(NodeId, String)], not_rolled_back: &[NodeId]) -> String {
    let reasons: Vec<String> = failed
        .iter()
        .map(|(node, reason)| format!("cannot update the faults of {node}: {reason}"))
        .collect();
    let others = match not_rolled_back {
        [] => "all other nodes were rolled back".to_owned(),
        not_rolled_back => {
            let names: Vec<String> = not_rolled_back.iter().map(NodeId::to_string).collect();
            format!("rollback failed on {}, where the new faults remain active", names.join(", "))
        }
    };
    format!("{}; {others}", reasons.join("; "))
}

/// Returns the fault lists of the nodes, in the same order.
///
/// # Errors
/// See [`FaultError`]. Fails if any list cannot be read.
pub async fn read(
    testnet: &Testnet,
    nodes: &[TestnetNode],
) -> Result<Vec<NodeFaultList>, FaultError> {
    let probe = NodeProbe::open(testnet)?;
    let results = join_all(nodes.iter().map(|node| read_one(testnet, node, &probe))).await;
    results.into_iter().collect()
}

/// Applies `edit` to the fault list of each node and returns the lists that changed. The testnet's
/// lock must be held.
///
/// # Errors
/// See [`FaultError`].
pub async fn change(
    testnet: &Testnet,
    nodes: &[TestnetNode],
    edit: impl Fn(NodeId, &mut FaultList),
) -> Result<Vec<NodeFaultList>, FaultError> {
    let before = read(testnet, nodes).await?;
    let mut after = Vec::new();
    for (node, before) in nodes.iter().zip(&before) {
        let mut list = before.list.clone();
        edit(node.id, &mut list);
        if list != before.list {
            list.check().map_err(|reason| FaultError::List { node: node.id, reason })?;
            after.push((node.clone(), list));
        }
    }
    let results = send_lists(testnet, after).await?;
    let failed: Vec<(NodeId, String)> = results
        .iter()
        .filter_map(|(node, outcome)| Some((node.id, outcome.as_ref().err()?.clone())))
        .collect();
    if failed.is_empty() {
        return Ok(results.into_iter().filter_map(|(_, outcome)| outcome.ok()).collect());
    }
    // A node that did not respond may still have applied the change, so roll it back too.
    let old = results.into_iter().map(|(node, _)| {
        let previous = before.iter().find(|entry| entry.node == node.id).expect("read before");
        (node, previous.list.clone())
    });
    let undone = send_lists(testnet, old.collect()).await?;
    let is_failed = |node: NodeId| failed.iter().any(|(other, _)| *other == node);
    let not_rolled_back = undone
        .iter()
        .filter(|(node, outcome)| outcome.is_err() && !is_failed(node.id))
        .map(|(node, _)| node.id)
        .collect();
    Err(FaultError::UpdateFailed { failed, not_rolled_back })
}

/// Like [`change`], but retries for up to `limit` while nodes are unreachable, e.g. because they
/// have just been started.
///
/// # Errors
/// See [`FaultError`].
pub async fn change_within(
    limit: Duration,
    testnet: &Testnet,
    nodes: &[TestnetNode],
    edit: impl Fn(NodeId, &mut FaultList),
) -> Result<Vec<NodeFaultList>, FaultError> {
    let started = Instant::now();
    loop {
        match change(testnet, nodes, &edit).await {
            Err(FaultError::ReadFailed { .. } | FaultError::UpdateFailed { .. })
                if started.elapsed() < limit =>
            {
                poll::pause().await;
            }
            outcome => return outcome,
        }
    }
}

type UpdateResults = Vec<(TestnetNode, Result<NodeFaultList, String>)>;

/// Sends each node its fault list, concurrently.
async fn send_lists(
    testnet: &Testnet,
    lists: Vec<(TestnetNode, FaultList)>,
) -> Result<UpdateResults, FaultError> {
    let probe = &NodeProbe::open(testnet)?;
    let results = lists.into_iter().map(|(node, list)| async move {
        let outcome = send_list(testnet, &node, list, probe).await;
        (node, outcome)
    });
    Ok(join_all(results).await)
}

async fn send_list(
    testnet: &Testnet,
    node: &TestnetNode,
    list: FaultList,
    probe: &NodeProbe,
) -> Result<NodeFaultList, String> {
    let delivery = delivery_for(testnet, node).map_err(|error| error.to_string())?;
    if delivery != FaultDelivery::Active {
        write_file(node, &list).map_err(|error| error.to_string())?;
        return Ok(NodeFaultList { node: node.id, list, delivery });
    }
    let list = Some(Box::new(list));
    match probe.request(node, Request::Faults(FaultsRequest { list }), REQUEST_TIMEOUT).await? {
        Reply::Faults(report) => Ok(NodeFaultList { node: node.id, list: report.list, delivery }),
        Reply::Failed(failure) => Err(failure.to_string()),
        _ => Err("unexpected response".into()),
    }
}

async fn read_one(
    testnet: &Testnet,
    node: &TestnetNode,
    probe: &NodeProbe,
) -> Result<NodeFaultList, FaultError> {
    let not_allowed =
        || FaultError::NotAllowed { testnet: testnet.name().to_owned(), node: node.id };
    let delivery = delivery_for(testnet, node)?;
    if delivery != FaultDelivery::Active {
        // The node would ignore the file.
        if !testnet.spec().allow_faults {
            return Err(not_allowed());
        }
        let list = read_file(node)?;
        return Ok(NodeFaultList { node: node.id, list, delivery });
    }
    let request = Request::Faults(FaultsRequest { list: None });
    let read_failed = |reason| FaultError::ReadFailed { node: node.id, reason };
    match probe.request(node, request, REQUEST_TIMEOUT).await.map_err(read_failed)? {
        Reply::Faults(report) => Ok(NodeFaultList { node: node.id, list: report.list, delivery }),
        Reply::Failed(failure) if failure.code == ErrorCode::FaultsNotAllowed => Err(not_allowed()),
        Reply::Failed(failure) => Err(read_failed(failure.to_string())),
        _ => Err(read_failed("unexpected response".into())),
    }
}

fn delivery_for(testnet: &Testnet, node: &TestnetNode) -> Result<FaultDelivery, FileError> {
    Ok(match node.condition()? {
        ProcessCondition::Running(_)
            if certificates::has_expired(testnet, node).unwrap_or(false) =>
        {
            FaultDelivery::ExpiredNodeFile
        }
        ProcessCondition::Running(_) => FaultDelivery::Active,
        ProcessCondition::Paused(_) => FaultDelivery::PausedNodeFile,
        ProcessCondition::Stopped | ProcessCondition::Dead => FaultDelivery::StoppedNodeFile,
    })
}

fn read_file(node: &TestnetNode) -> Result<FaultList, FaultError> {
    let path = node.fault_file();
    let text = files::read(&path)?.unwrap_or_default();
    FaultList::parse(&text).map_err(|reason| FaultError::Malformed { path, reason })
}

/// Writes the fault file, or removes it if the list is empty, as the node itself does.
fn write_file(node: &TestnetNode, list: &FaultList) -> Result<(), FileError> {
    let path = node.fault_file();
    if *list == FaultList::default() {
        return files::remove(&path);
    }
    files::write(&path, &list.to_toml(), files::PUBLIC)
}

/// Timeout of a fault request, for which the node writes a small file.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
