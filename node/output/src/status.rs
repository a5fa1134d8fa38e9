//! How the nodes are, each asked itself: `atoll.status/v1`.

use std::{sync::Arc, time::Duration};

use atoll_client::{Client, NodeId, NodeStatus, View};
use atoll_ring::Member;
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
}

/// A member, and what came of asking it.
pub struct Asked {
    /// The member.
    pub member: Member,
    /// What is not as it should be.
    pub reason: Option<String>,
    /// `None`: it is silent.
    pub status: Option<NodeStatus>,
}

impl ClusterStatus {
    /// Asks all members at once, each for so long.
    pub async fn ask(client: &Arc<Client>, timeout: Duration) -> ClusterStatus {
        let view = client.view();
        let ask = async |member: &Member| match client.status(member.id, timeout).await {
            Ok(status) => {
                Asked { member: member.clone(), reason: remark(&status), status: Some(status) }
            }
            Err(error) => {
                Asked { member: member.clone(), reason: Some(error.to_string()), status: None }
            }
        };
        let nodes = join_all(view.members().iter().map(ask)).await;
        let reports = client.moves(timeout).await;
        let reports = reports.into_iter().filter_map(|(node, report)| Some((node, report.ok()?)));
        let moves = Moves::of(&view, &reports.collect());
        let frozen = moves.frozen.as_ref().map(|why| ring::in_words(&view, why));
        ClusterStatus { view, nodes, frozen, moves }
    }

    /// Whether each node answers, serves, hears the others and doubts nothing.
    pub fn is_healthy(&self) -> bool {
        self.nodes.iter().all(|node| node.reason.is_none())
    }

    /// The document, with what its reader should know of himself.
    pub fn document(&self, warning: Option<&str>) -> impl Serialize {
        object! {
            schema: "atoll.status/v1",
            cluster: self.view.cluster().to_string(),
            epoch: self.view.epoch().0,
            healthy: self.is_healthy(),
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
            ?reason: self.reason.as_ref(),
            ?warnings: (!warnings.is_empty()).then_some(warnings),
            ?status: self.status.as_ref().map(status_document),
        }
    }
}

/// What is not as it should be with a node that answers.
fn remark(status: &NodeStatus) -> Option<String> {
    let mut remarks = Vec::new();
    if !status.rising.is_empty() {
        remarks.push(format!("starting: {}", status.rising));
    }
    if status.partitions_in_doubt > 0 {
        let (partitions, why) = (status.partitions_in_doubt, &status.doubt);
        remarks.push(format!("in doubt: {partitions} partitions to be compared, because {why}"));
    }
    if status.keys_in_doubt > 0 {
        let keys = status.keys_in_doubt;
        remarks.push(format!("in doubt: {keys} keys whose records were damaged"));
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
        // why it doubts what it holds
        ?doubt: unless_empty(&status.doubt),
        partitions_in_doubt: status.partitions_in_doubt,
        keys_in_doubt: status.keys_in_doubt,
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
