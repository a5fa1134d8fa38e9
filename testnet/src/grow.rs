//! Adds nodes to and removes nodes from a running testnet.
//!
//! This module handles files, ports and processes; the cluster moves the data
//! ([`atoll_ring::RebalancePlan`]). [`add`] leaves a node registered and running but without
//! partitions. [`retire`] is called after the node has left the ring.
//!
//! The ring can also change through `atoll cluster leave`, which is unaware of testnets.
//! `sync_removed_nodes` detects such changes.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use atoll_cli::{
    admin::change::{StalePlanPolicy, commit_plan, watch},
    exit::{CliError, CliResult},
};
use atoll_client::{Client, View};
use atoll_ring::{Datacenter, Member, MemberState, NodeId, RebalancePlan, TopologyChange};
use itertools::Itertools;

use crate::{
    Outage, credentials,
    membership::AddedNode,
    node::TestnetNode,
    ports::{self, PortReservation},
    spec::NODES_MAX,
    start::{self, Launcher},
    state_dir::StateDir,
    status,
    testnet::Testnet,
};

/// The requested location of a new node. Each part defaults to the one with the fewest nodes.
pub struct NodeLocation {
    /// The datacenter, which may be new.
    pub datacenter: Option<Datacenter>,
    /// The zone within the datacenter.
    pub zone: Option<String>,
}

/// Writes the credentials of a new node, starts it and waits until it has registered and is ready.
/// The node owns no partitions yet. Resumes an earlier `add` that was interrupted.
pub async fn add(
    state_dir: &StateDir,
    testnet: &mut Testnet,
    launcher: &Launcher,
    client: &Arc<Client>,
    location: NodeLocation,
    interrupted: impl Future<Output = ()>,
) -> CliResult<TestnetNode> {
    let _lock = testnet.lock(launcher.lock_timeout()).await?;
    testnet.reload()?;
    let authority = credentials::open_authority(testnet)?;
    let view = client.refresh(REFRESH_TIMEOUT).await;
    let interrupted_add = testnet.changes.adding.clone();
    let resumed = interrupted_add.filter(|added| can_resume(&view, added, &location));
    let (added, _reservation) = match resumed {
        Some(added) => (added, None),
        None => {
            let (added, reservation) = allocate_node(state_dir, testnet, &view, location)?;
            testnet.update_membership(|changes| changes.adding = Some(added.clone()))?;
            (added, Some(reservation))
        }
    };
    let node = added.node;
    testnet.update_membership(|changes| {
        if !changes.was_added(node) {
            changes.added.push(added);
        }
    })?;
    let new = testnet.node(node)?;
    credentials::issue_node(testnet, &new, &authority)?;
    credentials::write_seeds(testnet)?;
    start::start(testnet, launcher, vec![new.clone()], interrupted).await.map_err(|error| {
        let message = format!("{node} owns no partitions and did not start: {}", error.message);
        CliError { message, ..error }.hint(format!(
            "repeat the command to continue; to remove the node: atoll testnet start {node} --name \
             {0} && atoll testnet decommission {node} --name {0}",
            testnet.name()
        ))
    })?;
    launcher.report_node(node, &format!("registered at {}, zone {}", new.address, new.zone));
    testnet.update_membership(|changes| changes.adding = None)?;
    Ok(new)
}

/// Commits a topology change without showing its plan, and waits until all partitions have moved.
pub async fn commit_silently(client: &Arc<Client>, change: &TopologyChange) -> CliResult {
    let plan = RebalancePlan::new(&client.view(), change)?;
    commit_plan(client, &plan, StalePlanPolicy::Replan, true).await?;
    watch::until_complete(client, change).await
}

/// Returns true if the node has not joined the ring, as after an interrupted `add`. The given parts
/// of `location` must match.
fn can_resume(view: &View, added: &AddedNode, location: &NodeLocation) -> bool {
    let is_joining = |member: &Member| member.state == MemberState::Joining;
    (!view.is_id_used(added.node) || view.member(added.node).is_some_and(is_joining))
        && location.datacenter.is_none_or(|datacenter| datacenter == added.datacenter)
        && location.zone.as_ref().is_none_or(|zone| *zone == added.zone)
}

/// Stops a node that has left the ring and removes it from the testnet. Keeps its directory.
/// Idempotent.
pub async fn retire(testnet: &mut Testnet, launcher: &Launcher, node: NodeId) -> CliResult {
    let _lock = testnet.lock(launcher.lock_timeout()).await?;
    testnet.reload()?;
    if testnet.changes.gone.contains(&node) {
        return Ok(());
    }
    let nodes = [testnet.node(node)?];
    stop_and_record_removal(testnet, launcher, &nodes).await
}

/// Removes from the testnet all nodes that have left the ring: those in `known_removed`, which
/// found out at startup, and those that the current view lists as removed. Returns all removed
/// nodes. The lock must be held.
pub(crate) async fn sync_removed_nodes(
    testnet: &Testnet,
    launcher: &Launcher,
    known_removed: &BTreeSet<NodeId>,
) -> CliResult<BTreeSet<NodeId>> {
    let view = status::query(testnet).await?.view;
    let mut testnet = testnet.clone();
    testnet.reload()?;
    let mut gone = testnet.nodes();
    gone.retain(|node| {
        let is_removed = |view: &View| view.removal_epoch(node.id).is_some();
        known_removed.contains(&node.id) || view.as_ref().is_some_and(is_removed)
    });
    if !gone.is_empty() {
        stop_and_record_removal(&mut testnet, launcher, &gone).await?;
    }
    for node in gone {
        let dir = node.dir().display();
        let text = format!("has left the ring and was not started; its files are kept in {dir}");
        launcher.report_node(node.id, &text);
    }
    Ok(testnet.changes.gone.clone())
}

/// Stops nodes that have left the ring, unless they exit on their own, and records their removal.
async fn stop_and_record_removal(
    testnet: &mut Testnet,
    launcher: &Launcher,
    nodes: &[TestnetNode],
) -> CliResult {
    // A node that is stopped before it learns of its removal would consider itself a member after a
    // restart.
    for node in nodes {
        node.process().wait_for_exit(SELF_EXIT_TIMEOUT).await?;
    }
    Outage::Stop.begin_on_running(nodes, launcher).await?;
    for node in nodes {
        testnet.record_removed(node.id)?;
    }
    Ok(credentials::write_seeds(testnet)?)
}

/// Chooses an unused ID, a free port and the missing parts of the location.
fn allocate_node(
    state_dir: &StateDir,
    testnet: &Testnet,
    view: &View,
    location: NodeLocation,
) -> CliResult<(AddedNode, PortReservation)> {
    let after_own = testnet.all_nodes().into_iter().map(|node| NodeId(node.id.0 + 1));
    let node = after_own.chain(view.next_id()).max().expect("a testnet has nodes");
    if node.0 > NODES_MAX {
        let message =
            format!("a testnet can have at most {NODES_MAX} nodes, including removed ones");
        return Err(CliError::refused(message));
    }
    let taken = ports::of_testnets(state_dir, None)?;
    let first = testnet.spec.first_port;
    let preferred_port = u32::from(first) + node.0 - 1;
    let is_available = |port: &u16| !taken.iter().any(|block| block.contains(&u32::from(*port)));
    let from = u16::try_from(preferred_port).unwrap_or(u16::MAX);
    let (port, reservation) = (from..=u16::MAX)
        .filter(is_available)
        .find_map(|port| Some((port, PortReservation::acquire(port)?)))
        .ok_or_else(|| ports::exhausted(from, 1))?;
    let datacenter = location.datacenter.unwrap_or_else(|| emptiest_datacenter(testnet));
    let zone = location.zone.unwrap_or_else(|| emptiest_zone(view, datacenter));
    Ok((AddedNode { node, port, datacenter, zone }, reservation))
}

fn emptiest_datacenter(testnet: &Testnet) -> Datacenter {
    let nodes = testnet.nodes();
    let size = |name: &Datacenter| nodes.iter().filter(|node| node.datacenter == *name).count();
    testnet.datacenters().into_iter().min_by_key(size).unwrap_or_default()
}

fn emptiest_zone(view: &View, datacenter: Datacenter) -> String {
    let sizes = view
        .members()
        .iter()
        .filter(|member| member.datacenter == datacenter)
        .counts_by(|member| &member.zone)
        .into_iter();
    sizes.min_by_key(|&(zone, nodes)| (nodes, zone)).map_or("z1", |(zone, _)| zone).to_owned()
}

/// Time allowed for a removed node to learn of its removal and exit.
const SELF_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
