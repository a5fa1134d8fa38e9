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

use atoll_cli::{
    exit::{CliError, CliResult, Exit},
    terminal::output,
};
use atoll_ring::NodeId;
use atoll_wire::{
    ErrorCode, FaultList, FaultsRequest, Reply, Request,
    faults::{ClockFault, DiskFault, FaultWindow},
};
use futures_util::future::join_all;
use itertools::izip;
use tokio::time::Instant;

use crate::{
    certificates, failed,
    files::{self, FileError},
    node::TestnetNode,
    pid_file::ProcessCondition,
    poll,
    probe::{NodeProbe, describe_unexpected},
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
                list.free_bytes = Some(bytes);
                list.free_bytes_when = when;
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
    pub fn describe(self) -> (&'static str, String) {
        match self {
            NodeFault::FreeSpace(bytes) => ("disk", format!("{bytes} bytes free")),
            NodeFault::SlowDisk(slow_ms) => ("disk", format!("slower by {slow_ms} ms")),
            NodeFault::Clock(ahead_ms) => ("clock", format!("ahead by {ahead_ms} ms")),
        }
    }
}

/// The fault list of one node, and how it was accessed.
#[derive(Clone, Debug)]
pub struct NodeFaultList {
    /// The node.
    pub node: NodeId,
    /// Its faults.
    pub list: FaultList,
    /// How the list was read or written.
    pub delivery: FaultDelivery,
}

/// The way in which a node's fault list was read or written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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

/// Returns the error for a node that runs, or would start, without `--allow-faults`.
pub(crate) fn not_allowed(testnet: &Testnet, node: NodeId) -> CliError {
    let name = testnet.name();
    let message = format!(
        "cannot inject faults: {node} of testnet {name} was started without --allow-faults"
    );
    CliError::refused(message).hint(format!(
        "atoll testnet down {name}, then atoll testnet up --name {name} --allow-faults: its data \
         is kept"
    ))
}

/// Returns the fault lists of the nodes, in the same order. Fails if any list cannot be read.
pub async fn read(testnet: &Testnet, nodes: &[TestnetNode]) -> CliResult<Vec<NodeFaultList>> {
    let probe = NodeProbe::open(testnet)?;
    join_all(nodes.iter().map(|node| read_one(testnet, node, &probe))).await.into_iter().collect()
}

/// Applies `edit` to the fault list of each node and returns the lists that changed. The testnet's
/// lock must be held.
pub async fn change(
    testnet: &Testnet,
    nodes: &[TestnetNode],
    edit: impl Fn(NodeId, &mut FaultList),
) -> CliResult<Vec<NodeFaultList>> {
    let mut updates = Vec::new();
    for (node, NodeFaultList { list: old, .. }) in nodes.iter().zip(read(testnet, nodes).await?) {
        let mut new = old.clone();
        edit(node.id, &mut new);
        if new != old {
            new.check().map_err(|reason| {
                CliError::refused(format!("invalid fault list for {}: {reason}", node.id))
            })?;
            updates.push((node, old, new));
        }
    }
    let probe = NodeProbe::open(testnet)?;
    let send = |node, list: &FaultList| send_list(testnet, node, list.clone(), &probe);
    let sent = join_all(updates.iter().map(|(node, _, new)| send(node, new))).await;
    if sent.iter().all(Result::is_ok) {
        return Ok(sent.into_iter().flatten().collect());
    }
    // A node that did not respond may still have applied the change, so roll it back too.
    let undone = join_all(updates.iter().map(|(node, old, _)| send(node, old))).await;
    let mut message = String::new();
    let mut not_rolled_back = Vec::new();
    for ((node, ..), sent, undone) in izip!(updates, sent, undone) {
        if let Err(reason) = sent {
            message += &format!("cannot update the faults of {}: {reason}; ", node.id);
        } else if undone.is_err() {
            not_rolled_back.push(node.id);
        }
    }
    message += &match output::list(not_rolled_back).as_str() {
        "" => "all other nodes were rolled back".to_owned(),
        names => format!("rollback failed on {names}, where the new faults remain active"),
    };
    Err(failed(message).hint("check the active faults with `atoll testnet fault ls`, then retry"))
}

/// Like [`change`], but retries for up to `limit` while nodes are unreachable, e.g. because they
/// have just been started.
pub async fn change_within(
    limit: Duration,
    testnet: &Testnet,
    nodes: &[TestnetNode],
    edit: impl Fn(NodeId, &mut FaultList),
) -> CliResult {
    let started = Instant::now();
    loop {
        match change(testnet, nodes, &edit).await {
            Err(error) if error.exit != Exit::Refused && started.elapsed() < limit => {
                poll::pause().await;
            }
            outcome => return outcome.map(drop),
        }
    }
}

async fn send_list(
    testnet: &Testnet,
    node: &TestnetNode,
    list: FaultList,
    probe: &NodeProbe,
) -> Result<NodeFaultList, String> {
    let delivery = delivery_for(testnet, node).map_err(|error| error.to_string())?;
    let list = if delivery == FaultDelivery::Active {
        let request = Request::Faults(FaultsRequest { list: Some(Box::new(list)) });
        match probe.request(node, request, REQUEST_TIMEOUT).await? {
            Reply::Faults(report) => report.list,
            other => return Err(describe_unexpected(other)),
        }
    } else {
        write_file(node, &list).map_err(|error| error.to_string())?;
        list
    };
    Ok(NodeFaultList { node: node.id, list, delivery })
}

async fn read_one(
    testnet: &Testnet,
    node: &TestnetNode,
    probe: &NodeProbe,
) -> CliResult<NodeFaultList> {
    let delivery = delivery_for(testnet, node)?;
    if delivery != FaultDelivery::Active {
        // The node would ignore the file.
        if !testnet.spec.allow_faults {
            return Err(not_allowed(testnet, node.id));
        }
        let list = read_file(node)?;
        return Ok(NodeFaultList { node: node.id, list, delivery });
    }
    let request = Request::Faults(FaultsRequest { list: None });
    let read_failed = |reason: String| {
        let id = node.id;
        failed(format!(
            "cannot read the faults of running node {id}: {reason}; nothing was changed"
        ))
        .hint(format!(
            "atoll testnet logs {id} --name {0}; atoll testnet kill {id} --name {0} if it hangs",
            testnet.name()
        ))
    };
    match probe.request(node, request, REQUEST_TIMEOUT).await.map_err(read_failed)? {
        Reply::Faults(report) => Ok(NodeFaultList { node: node.id, list: report.list, delivery }),
        Reply::Failed(failure) if failure.code == ErrorCode::FaultsNotAllowed => {
            Err(not_allowed(testnet, node.id))
        }
        other => Err(read_failed(describe_unexpected(other))),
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

fn read_file(node: &TestnetNode) -> CliResult<FaultList> {
    let path = node.fault_file();
    let text = files::read(&path)?.unwrap_or_default();
    FaultList::parse(&text).map_err(|reason| {
        CliError::refused(format!("invalid fault file {}: {reason}", path.display()))
            .hint("correct or remove the file")
    })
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
