//! How the nodes are, each asked itself: `atoll.status/v1`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_client::{Client, NodeId, NodeStatus, View};
use atoll_ring::{Member, Owners};
use atoll_wire::Times;
use futures_util::future::join_all;
use serde::Serialize;

use crate::{ending::Ending, moves::Moves, object, ring, unless_empty};

/// All members of a cluster, as they are at one moment.
pub struct ClusterStatus {
    /// The view in which they are members.
    pub view: Arc<View>,
    /// What came of asking each.
    pub nodes: Vec<Asked>,
    /// Why the ring cannot be changed now; none if it can, or if only an operator may know.
    pub frozen: Option<String>,
    /// What moves from owner to owner.
    pub moves: Moves,
    /// The Raft leader, if one is known. Only operators receive this and the following fields.
    pub leader: Option<NodeId>,
    /// The highest number of voters that any node can reach.
    pub voters_reachable: Option<u8>,
    /// The reason why a pending change of the voters cannot be made.
    pub voters_wait: Option<String>,
}

/// The part of the ring that a member owns, and how a pending change alters it.
#[derive(Clone, Copy, Default, Serialize)]
pub struct Ownership {
    /// The number of partitions that it owns now.
    pub partitions: u32,
    /// Its fraction of all replicas, from 0 to 1.
    pub share: f64,
    /// The number of partitions that it will receive.
    pub partitions_coming: u32,
    /// The number of partitions that it will hand off.
    pub partitions_going: u32,
}

/// A member, and what came of asking it.
pub struct Asked {
    /// The member.
    pub member: Member,
    /// Its part of the ring.
    pub ownership: Ownership,
    /// What is not as it should be.
    pub reason: Option<String>,
    /// `None`: it is silent.
    pub status: Option<NodeStatus>,
}

impl ClusterStatus {
    /// Asks all members at once, each for so long.
    pub async fn ask(client: &Arc<Client>, timeout: Duration) -> ClusterStatus {
        let view = client.view();
        let owned = ownership(&view);
        let ask = async |member: &Member| {
            let (reason, status) = match client.status(member.id, timeout).await {
                Ok(status) => (remark(&status), Some(status)),
                Err(error) => (Some(error.to_string()), None),
            };
            let ownership = owned.get(&member.id).copied().unwrap_or_default();
            Asked { member: member.clone(), ownership, reason, status }
        };
        let nodes = join_all(view.members().iter().map(ask)).await;
        let reports = client.moves(timeout).await.into_iter();
        let reports = reports.filter_map(|(node, report)| Some((node, report.ok()?))).collect();
        let moves = Moves::of(&view, &reports);
        let frozen = moves.frozen.as_ref().map(|why| ring::in_words(&view, why));
        // A node that cannot change the ring may remember a former leader.
        let mut current = reports.values().filter(|report| report.frozen.is_empty());
        let leader = current.find_map(|report| report.leader).map(NodeId);
        let voters_reachable = reports.values().map(|report| report.voters_reachable).max();
        let mut waits = reports.values().map(|report| &report.voters_wait);
        let voters_wait = waits.find(|why| !why.is_empty()).cloned();
        ClusterStatus { view, nodes, frozen, moves, leader, voters_reachable, voters_wait }
    }

    /// Whether each node answers, serves, hears the others and doubts nothing.
    pub fn is_healthy(&self) -> bool {
        self.nodes.iter().all(|node| node.reason.is_none())
    }

    /// Returns the nodes that were invited and have not registered yet.
    pub fn invited(&self) -> Vec<String> {
        self.view.invitations().iter().map(|open| open.node.to_string()).collect()
    }

    /// The document, with what its reader should know of himself.
    pub fn document(&self, warning: Option<&str>) -> impl Serialize {
        object! {
            schema: "atoll.status/v1",
            cluster: self.view.cluster().to_string(),
            epoch: self.view.epoch().0,
            healthy: self.is_healthy(),
            partitions: self.view.partitions().count(),
            replicas: self.view.replicas(),
            ?leader: self.leader.map(|node| node.to_string()),
            voters: self.view.voters().iter().map(NodeId::to_string).collect::<Vec<_>>(),
            ?voters_reachable: self.voters_reachable,
            ?voters_wait: self.voters_wait.as_ref(),
            moving: self.moves.moving.len(),
            waiting: self.moves.waiting.len(),
            // partitions that a cancelled change has left with the wrong owners
            left_over: self.view.left_over(),
            invited: self.invited(),
            removed: self.view.removed().len(),
            nodes: self.nodes.iter().map(Asked::document).collect::<Vec<_>>(),
            // why the ring cannot be changed now; absent if it can, or if only an operator may know
            ?frozen: self.frozen.as_ref(),
            ?warning: warning,
        }
    }
}

impl Asked {
    /// In a word.
    pub fn state(&self) -> &'static str {
        if self.status.is_some() { "up" } else { "silent" }
    }

    /// What a node that answers will run into if nobody acts.
    pub fn warnings(&self) -> Vec<String> {
        let Some(status) = &self.status else { return Vec::new() };
        let mut warnings = Vec::new();
        if let Some(ending) = Ending::of_node(status.certificate_expires_ms)
            && ending.is_near()
        {
            let node = NodeId(status.node);
            warnings.push(format!("certificate {ending}: atoll cluster renew DIR {node}"));
        }
        if !status.certificate_problem.is_empty() {
            warnings.push(format!("certificate not renewed: {}", status.certificate_problem));
        }
        warnings.extend(collection_waits(status));
        warnings
    }

    fn document(&self) -> impl Serialize {
        let warnings = self.warnings();
        object! {
            node: self.member.id.to_string(),
            address: self.member.address.to_string(),
            zone: &self.member.zone,
            state: self.state(),
            membership: self.member.state.to_string(),
            weight: self.member.weight,
            incarnation: self.member.incarnation,
            ownership: self.ownership,
            ?reason: self.reason.as_ref(),
            ?warnings: (!warnings.is_empty()).then_some(warnings),
            ?status: self.status.as_ref().map(status_document),
        }
    }
}

/// Computes the ownership of each node that owns partitions or is about to.
fn ownership(view: &View) -> BTreeMap<NodeId, Ownership> {
    let mut nodes: BTreeMap<NodeId, Ownership> = BTreeMap::new();
    for partition in view.partitions().all() {
        let (Owners::One(current) | Owners::Joint { old: current, .. }) = view.owners(partition);
        let target = view.wanted().get(&partition).map_or(view.settled(partition), Vec::as_slice);
        for owner in current {
            let node = nodes.entry(*owner).or_default();
            node.partitions += 1;
            node.partitions_going += u32::from(!target.contains(owner));
        }
        for owner in target.iter().filter(|node| !current.contains(node)) {
            nodes.entry(*owner).or_default().partitions_coming += 1;
        }
    }
    let total: u32 = nodes.values().map(|node| node.partitions).sum();
    for node in nodes.values_mut() {
        node.share = f64::from(node.partitions) / f64::from(total);
    }
    nodes
}

/// What is not as it should be with a node that answers.
fn remark(status: &NodeStatus) -> Option<String> {
    let mut remarks = Vec::new();
    if !status.rising.is_empty() {
        remarks.push(format!("starting: {}", status.rising));
    }
    let names = |nodes| node_names(nodes).unwrap_or_default().join(", ");
    if status.rising.is_empty() && !status.unheard.is_empty() {
        remarks.push(format!("recovering: synchronizes with {}", names(&status.unheard)));
    }
    if !status.waits_for.is_empty() {
        let missing = names(&status.waits_for);
        remarks.push(format!(
            "recovering: waits for {missing} before it counts in strong and strict requests (start \
             {missing}, or run `atoll repair run --accept-loss` and, if the loss is permanent, \
             `atoll cluster leave --dead`)"
        ));
    }
    if status.partitions_in_doubt > 0 {
        let (partitions, why) = (status.partitions_in_doubt, &status.doubt);
        remarks.push(format!("in doubt: {partitions} partitions to be compared, because {why}"));
    }
    if status.keys_in_doubt > 0 {
        let keys = status.keys_in_doubt;
        remarks.push(format!("in doubt: {keys} keys whose records were damaged"));
    }
    if status.quarantined_ranges > 0 {
        let ranges = status.quarantined_ranges;
        remarks.push(format!("{ranges} damaged key ranges are quarantined"));
    }
    if !status.read_only.is_empty() {
        remarks.push(format!("read-only: {}", status.read_only));
    }
    if !status.clock_problem.is_empty() {
        remarks.push(format!("takes no writes that go by time: {}", status.clock_problem));
    }
    let missed: Vec<String> = status
        .peers
        .iter()
        .filter(|peer| !peer.up)
        .map(|peer| NodeId(peer.node).to_string())
        .collect();
    if !missed.is_empty() {
        remarks.push(format!("does not hear {}", missed.join(", ")));
    }
    (!remarks.is_empty()).then(|| remarks.join("; "))
}

/// Since when, and for what, the tombstones of a node wait; none if they are collected as usual.
pub fn collection_waits(status: &NodeStatus) -> Option<String> {
    let why = unless_empty(&status.collection_obstacle)?;
    let lag = humantime::format_duration(Duration::from_secs(status.collection_lag_ms / 1000));
    Some(format!("tombstones have not been collected for {lag}: {why}"))
}

fn node_names(nodes: &[u32]) -> Option<Vec<String>> {
    (!nodes.is_empty()).then(|| nodes.iter().map(|node| NodeId(*node).to_string()).collect())
}

fn status_document(status: &NodeStatus) -> impl Serialize {
    object! {
        version: &status.version,
        incarnation: status.incarnation,
        epoch: status.epoch,
        uptime_ms: status.uptime_ms,
        wall_ms: status.wall_ms,
        resident_bytes: status.resident_bytes,
        cpu_micros: status.cpu_micros,
        keys: status.keys,
        disk_bytes: status.disk_bytes,
        free_bytes: status.free_bytes,
        ?read_only: unless_empty(&status.read_only),
        // by how much its wall clock is ahead of the middle of all
        clock_ahead_ms: status.clock_ahead_ms,
        // why it takes no writes that go by time
        ?clock_problem: unless_empty(&status.clock_problem),
        certificate_expires_ms: status.certificate_expires_ms,
        ?certificate_expires: Ending::of_node(status.certificate_expires_ms).map(|it| it.date()),
        ?certificate_problem: unless_empty(&status.certificate_problem),
        durable_sequence: status.durable_sequence,
        // what it waits for before it serves anybody
        ?rising: unless_empty(&status.rising),
        // reachable nodes with which it has not synchronized since its start
        ?synchronizes_with: node_names(&status.unheard),
        // unreachable nodes without which it does not count in strong and strict requests
        ?waits_for: node_names(&status.waits_for),
        // why it doubts what it holds
        ?doubt: unless_empty(&status.doubt),
        partitions_in_doubt: status.partitions_in_doubt,
        keys_in_doubt: status.keys_in_doubt,
        quarantined_ranges: status.quarantined_ranges,
        hints: status.hints,
        hint_bytes: status.hint_bytes,
        hints_refused: status.hints_refused,
        corrupt_records: status.corrupt_records,
        repaired: status.repaired,
        // keys mended by comparing with other owners
        exchanged: status.exchanged,
        // since every partition was known to be equal with all its owners; absent = some were not since the start
        ?compared_ms_ago: Some(status.compared_ms_ago).filter(|ms| *ms != u64::MAX),
        tombstones: status.tombstones,
        // tombstones removed, and expired values deleted, since the start
        collected: status.collected,
        expired: status.expired,
        // how long its oldest tombstones have waited, and for what
        collection_lag_ms: status.collection_lag_ms,
        ?collection_obstacle: unless_empty(&status.collection_obstacle),
        writes: status.writes,
        reads: status.reads,
        hedges: status.hedges,
        // how long the requests took that it coordinated; absent = there were none
        ?write_ms: quantiles(&status.write_times),
        ?read_ms: quantiles(&status.read_times),
        // requests that too few owners answered, or not in time
        unmet: status.unmet,
        // reads in which an owner answered with less than was found
        reads_behind: status.reads_behind,
        peers: status.peers.iter().map(|peer| object! {
            node: NodeId(peer.node).to_string(),
            up: peer.up,
            round_trip_ms: f64::from(peer.round_trip_micros) / 1000.0,
            hints: peer.hints,
            ?reason: unless_empty(&peer.reason),
        }).collect::<Vec<_>>(),
    }
}

/// Of all requests since the start, a quarter too long at most.
fn quantiles(times: &Times) -> Option<impl Serialize + use<>> {
    let ms = |so_many| Some(times.all_but_one_in(so_many)?.as_secs_f64() * 1000.0);
    Some(object! { p50: ms(2)?, p99: ms(100)? })
}
