//! Cluster status, collected from each node directly: `atoll.status/v1`.

mod availability;
mod connectivity;
mod stopping;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use atoll_client::{Client, NodeId, NodeStatus, RequestError, View};
use atoll_ring::{DatacenterId, Member, PartitionOwners, Quorum, Replication};
use atoll_transport::DownReason;
use atoll_wire::{
    CaId, Grant, MovesReport, Serial, SparseHistogram, TrustStatus, bucket::Registry,
    feature::TOO_OLD,
};
use futures_util::future::{join, join_all};
use itertools::Itertools;
use serde::Serialize;

pub use self::{
    availability::{Availability, DatacenterAvailability, ReplicaAvailability},
    connectivity::Connectivity,
    stopping::StopCheck,
};
use crate::{
    buckets::{self, BucketWarning},
    expiry::CertificateExpiry,
    format::{node_names, non_empty, strings},
    moves::MovesDocument,
    object, ring, unless_empty,
};

/// A snapshot of the status of all cluster members.
pub struct ClusterStatus {
    /// The view that lists the members.
    pub view: Arc<View>,
    /// The result of the status request to each member.
    pub nodes: Vec<MemberReport>,
    /// Whether every partition has a quorum.
    pub availability: Availability,
    /// The reason why topology changes are blocked. `None` if they are not, or if the caller is not
    /// an operator.
    pub frozen: Option<String>,
    /// The partition moves in progress.
    pub moves: MovesDocument,
    /// The Raft leader, if one is known. Only operators receive this and the following fields.
    pub leader: Option<NodeId>,
    /// The reason why the leader cannot act, if it has failed and no successor is known yet.
    pub leader_problem: Option<&'static str>,
    /// The highest number of Raft voters that any node can reach, but no more than have responded.
    pub voters_reachable: Option<u8>,
    /// The reason why a pending change of the voters cannot be made.
    pub voters_wait: Option<String>,
    /// The reason why the removal of a datacenter cannot finish.
    pub removal_wait: Option<String>,
    /// The buckets whose durability or availability differs from what the ring suggests, or that
    /// miss their goals.
    pub bucket_warnings: Vec<BucketWarning>,
    /// A warning if every user may write every bucket.
    pub access_warning: Option<String>,
}

/// The part of the ring that a member owns, and how a pending change alters it.
#[derive(Clone, Copy, Default, Serialize)]
pub struct Ownership {
    /// The number of partitions that it owns now.
    pub partitions: u32,
    /// Its fraction of all replicas, from 0 to 1.
    pub share: f64,
    /// The number of partitions that it will receive.
    pub partitions_incoming: u32,
    /// The number of partitions that it will hand off.
    pub partitions_outgoing: u32,
}

/// A member and the result of its status request.
pub struct MemberReport {
    /// The member.
    pub member: Member,
    /// Its share of the ring.
    pub ownership: Ownership,
    /// The reason why the member is unhealthy, if it is. The failure of another node or of a link
    /// does not make a member unhealthy.
    pub reason: Option<String>,
    /// True if it has been told to stop.
    pub is_draining: bool,
    /// True if it serves clients but has no working link to another node.
    pub is_isolated: bool,
    /// The peers that it cannot reach although they are serving requests and are not isolated.
    pub cannot_reach: Vec<NodeId>,
    /// The member's status, or `None` if it did not respond.
    pub status: Option<NodeStatus>,
}

impl ClusterStatus {
    /// Queries all members concurrently, with `timeout` for each request.
    pub async fn fetch(client: &Arc<Client>, timeout: Duration) -> ClusterStatus {
        let view = client.view();
        let query_member =
            async |member: &Member| client.status(member.id, timeout).await.map_err(down_reason);
        let responses = join_all(view.members().iter().map(query_member)).await;
        let registry = fetch_registry(client, &responses, timeout);
        let (reports, registry) = join(client.moves(timeout), registry).await;
        let live = registry.iter().flat_map(|it| it.in_use(&view));
        // Each partition of a bucket that is being altered has one or both of its replications.
        let transitions = live.map(|(id, entry)| view.replication(id.on_ring(&entry.definition)));
        let replications = transitions.flat_map(|it| [it.from, it.to]).collect();
        let mut bucket_warnings = Vec::new();
        if let Some(registry) = &registry {
            bucket_warnings = buckets::warnings(&view, registry);
            let missed = responses.iter().flatten().flat_map(|status| &status.missed_goals);
            let missed = missed.unique_by(|report| report.bucket);
            bucket_warnings.extend(missed.filter_map(|it| buckets::goals_missed(registry, it)));
        }
        let open_grant = registry.as_ref().and_then(|it| it.access().open_grant());
        let access_warning = open_grant.map(describe_open_grant);
        let (nodes, availability) = diagnose(&view, responses, &replications);
        let remaining = view.target_datacenters();
        let removal_wait =
            registry.and_then(|it| it.check_datacenters_remain(&view, remaining).err());
        let reports = reports.into_iter().filter_map(|(node, it)| Some((node, it.ok()?))).collect();
        let moves = MovesDocument::from_reports(&view, &reports);
        let frozen = moves.frozen.as_deref().map(ring::frozen_message);
        let (leader, leader_problem) = raft_leader(&nodes, &reports).unzip();
        let voters_reachable = voters_reachable(&view, &nodes, &reports);
        let mut waits = reports.values().map(|report| &report.voters_wait);
        let voters_wait = waits.find(|reason| !reason.is_empty()).cloned();
        ClusterStatus {
            view,
            nodes,
            availability,
            frozen,
            moves,
            leader,
            leader_problem: leader_problem.flatten(),
            voters_reachable,
            voters_wait,
            removal_wait,
            bucket_warnings,
            access_warning,
        }
    }

    /// Queries only the status of the members in one datacenter, so that an unreachable datacenter
    /// causes no delay. The other members count as down, and nothing is known about Raft or moves.
    pub async fn fetch_datacenter(
        client: &Client,
        datacenter: DatacenterId,
        timeout: Duration,
    ) -> ClusterStatus {
        let view = client.view();
        let query_member = async |member: &Member| {
            if view.datacenter_id(member.datacenter) != Some(datacenter) {
                return Err("not queried".into());
            }
            client.status(member.id, timeout).await.map_err(down_reason)
        };
        let responses = join_all(view.members().iter().map(query_member)).await;
        let (nodes, availability) = diagnose(&view, responses, &BTreeSet::new());
        ClusterStatus {
            moves: MovesDocument::from_reports(&view, &BTreeMap::new()),
            view,
            nodes,
            availability,
            frozen: None,
            leader: None,
            leader_problem: None,
            voters_reachable: None,
            voters_wait: None,
            removal_wait: None,
            bucket_warnings: Vec::new(),
            access_warning: None,
        }
    }

    /// Like [`ClusterStatus::fetch`], but repeats the queries if a node has a newer view than the
    /// client.
    pub async fn fetch_current(client: &Arc<Client>, timeout: Duration) -> ClusterStatus {
        let status = ClusterStatus::fetch(client, timeout).await;
        let epochs = status.nodes.iter().filter_map(|node| Some(node.status.as_ref()?.epoch));
        if epochs.max() <= Some(status.view.epoch().0) {
            return status;
        }
        client.refresh(timeout).await;
        ClusterStatus::fetch(client, timeout).await
    }

    /// Returns true if every node responds, serves requests, reaches its peers and has no
    /// unverified data.
    pub fn is_healthy(&self) -> bool {
        self.nodes.iter().all(|node| node.reason.is_none() && node.cannot_reach.is_empty())
    }

    /// Counts the partitions of the default bucket in which too few owners for a read or a write
    /// are serving and connected to a coordinator, which is `via` or else any owner. Read-only and
    /// recovering owners count as serving.
    pub fn partitions_below_quorum(&self, quorum: &Quorum, via: Option<NodeId>) -> usize {
        let links = Connectivity::new(self.nodes.iter().filter_map(|node| node.status.as_ref()));
        availability::partitions_below_quorum(&self.view, &links, quorum, via)
    }

    /// Builds the `atoll.status/v1` document. `warning` concerns the caller's own certificate.
    /// Problems that name a bucket are included only if `may_read` accepts it.
    pub fn document(
        &self,
        warning: Option<&str>,
        may_read: &dyn Fn(&str) -> bool,
    ) -> impl Serialize + use<'_> {
        let is_visible = |it: &&BucketWarning| it.buckets.iter().all(|name| may_read(name));
        object! {
            schema: "atoll.status/v1",
            cluster: self.view.cluster(),
            epoch: self.view.epoch().0,
            healthy: self.is_healthy(),
            availability: &self.availability,
            partitions: self.view.partitions().count(),
            replicas: self.view.replicas(),
            datacenters: ring::datacenters(&self.view),
            ?removal_wait: self.removal_wait.as_ref().filter(|_| may_read("*")),
            bucket_warnings: self.bucket_warnings.iter().filter(is_visible).collect_vec(),
            ?access_warning: self.access_warning.as_ref(),
            ?leader: self.leader.map(|node| node.to_string()),
            // present if the leader has failed and no successor is known yet
            ?leader_problem: self.leader_problem,
            voters: strings(self.view.voters()),
            ?voters_reachable: self.voters_reachable,
            ?voters_wait: self.voters_wait.as_ref(),
            moving: self.moves.moving.len(),
            waiting: self.moves.waiting.len(),
            // partitions that a cancelled change has left with the wrong owners
            left_over: self.view.misplaced_count(),
            removed: self.view.removed().len(),
            nodes: self.nodes.iter().map(MemberReport::document).collect_vec(),
            // reason why topology changes are blocked; absent if they are not, or for non-operators
            ?frozen: self.frozen.as_ref(),
            ?warning: warning.map(str::to_owned),
        }
    }
}

impl MemberReport {
    /// Returns `up` or `unreachable`.
    pub fn state(&self) -> &'static str {
        if self.status.is_some() { "up" } else { "unreachable" }
    }

    /// Returns the first of these that applies: `draining`, `unreachable`, `starting`,
    /// `isolated`, `recovering`, `degraded` (read-only or clock skew) or `healthy`.
    pub fn condition(&self) -> &'static str {
        match &self.status {
            _ if self.is_draining => "draining",
            None => "unreachable",
            Some(status) if !status.starting_reason.is_empty() => "starting",
            Some(_) if self.is_isolated => "isolated",
            Some(status) if is_recovering(status) => "recovering",
            Some(_) if self.reason.is_some() => "degraded",
            Some(_) => "healthy",
        }
    }

    /// Returns the conditions that will become problems unless an operator acts.
    pub fn warnings(&self) -> Vec<String> {
        let Some(status) = &self.status else { return Vec::new() };
        let mut warnings = Vec::new();
        if let Some(expiry) = CertificateExpiry::from_node_status(status.certificate_expires_ms)
            && expiry.expires_soon()
        {
            let subject = match &status.trust {
                trust if trust.ca_expires_ms == status.certificate_expires_ms => {
                    "--rotate-ca add".into()
                }
                trust if !trust.issuers.is_empty() => "node".into(),
                _ => NodeId(status.node).to_string(),
            };
            warnings.push(format!("certificate {expiry}; run `atoll cluster renew DIR {subject}`"));
        }
        if !status.certificate_problem.is_empty() {
            warnings.push(format!("certificate not renewed: {}", status.certificate_problem));
        }
        warnings.extend(gc_warning(&[status]));
        warnings
    }

    fn document(&self) -> impl Serialize {
        let Member { id, address, datacenter, zone, state, weight, incarnation, .. } = &self.member;
        object! {
            node: id.to_string(),
            address: address.to_string(),
            datacenter,
            zone,
            state: self.state(),
            condition: self.condition(),
            membership: state.to_string(),
            weight,
            incarnation,
            ownership: self.ownership,
            ?reason: self.reason.as_ref(),
            // failed links; peers that are themselves down or isolated are not listed
            ?cannot_reach: non_empty(strings(&self.cannot_reach)),
            ?warnings: non_empty(self.warnings()),
            ?status: self.status.as_ref().map(status_document),
        }
    }
}

/// Describes a grant of all buckets to all users, and the command that removes it.
fn describe_open_grant(grant: &Grant) -> String {
    format!(
        "every user may write every bucket; grant the users their rights, then run: atoll cluster \
         ungrant {}",
        grant.to_string().replace('*', "'*'")
    )
}

/// Returns the reason why a member has not answered a status request.
fn down_reason(error: RequestError) -> DownReason {
    if error.is_draining() { DownReason::Draining } else { DownReason::Other(error.reason()) }
}

/// Fetches the bucket definitions from a serving node. If that fails, the availability covers only
/// the default bucket.
async fn fetch_registry(
    client: &Client,
    responses: &[Result<NodeStatus, DownReason>],
    timeout: Duration,
) -> Option<Arc<Registry>> {
    let serving = responses.iter().flatten().filter(|status| status.starting_reason.is_empty());
    // The best-connected node is the most likely to know about recently created buckets.
    let source = serving.max_by_key(|status| status.peers.iter().filter(|peer| peer.up).count());
    client.buckets(Some(NodeId(source?.node)), timeout).await.ok()
}

/// Derives the health of each member and the availability of the data from the status responses,
/// which are in the order of the view's members.
fn diagnose(
    view: &View,
    responses: Vec<Result<NodeStatus, DownReason>>,
    replications: &BTreeSet<Replication>,
) -> (Vec<MemberReport>, Availability) {
    let links = Connectivity::new(responses.iter().flatten());
    let statuses = responses.iter().flatten().map(|status| (NodeId(status.node), status));
    let availability = Availability::new(view, replications, &statuses.collect(), &links);
    let owned = ownership(view);
    let mut too_old = BTreeSet::<u32>::new();
    // A lookup can take longer than the status request, but the other nodes know its result.
    let mut unresolved = BTreeMap::new();
    for NodeStatus { peers, peer_diagnoses, .. } in responses.iter().flatten() {
        too_old.extend(&peer_diagnoses.too_old);
        for peer in peers.iter().filter(|peer| peer_diagnoses.unresolved.contains(&peer.node)) {
            unresolved.insert(NodeId(peer.node), peer.reason.clone());
        }
    }
    let reports = view.members().iter().zip(responses).map(|(member, response)| {
        let is_isolated = links.is_isolated(member.id);
        let is_draining = match &response {
            Ok(status) => status.is_draining,
            Err(reason) => *reason == DownReason::Draining,
        };
        let (reason, status) = match response {
            Ok(status) if too_old.contains(&status.node) => (Some(TOO_OLD.into()), Some(status)),
            Ok(status) => (health_problems(&status, is_isolated), Some(status)),
            Err(reason) => {
                (Some(unresolved.get(&member.id).cloned().unwrap_or(reason.to_string())), None)
            }
        };
        MemberReport {
            member: member.clone(),
            ownership: owned.get(&member.id).copied().unwrap_or_default(),
            reason,
            is_draining,
            is_isolated,
            cannot_reach: links.cannot_reach(member.id),
            status,
        }
    });
    (reports.collect(), availability)
}

/// Returns the Raft leader and, if it cannot act, the reason. Nodes keep naming a failed leader
/// until the next election, so a working leader takes precedence.
fn raft_leader(
    nodes: &[MemberReport],
    reports: &BTreeMap<NodeId, MovesReport>,
) -> Option<(NodeId, Option<&'static str>)> {
    let problem = |leader: NodeId| {
        let node = nodes.iter().find(|node| node.member.id == leader);
        match node.filter(|node| node.status.is_some()) {
            None => Some("unreachable"),
            Some(node) if node.is_isolated => Some("isolated"),
            Some(_) => reports
                .get(&leader)
                .is_some_and(|report| !report.frozen.is_empty())
                .then_some("without a majority"),
        }
    };
    // A node that cannot change the ring may remember a former leader.
    let current = reports.values().filter(|report| report.frozen.is_empty());
    let named = current.filter_map(|report| report.leader).map(NodeId);
    named.map(|leader| (leader, problem(leader))).min_by_key(|(_, problem)| problem.is_some())
}

/// Counts the reachable Raft voters. Failure detectors lag behind a crash, so the count is limited
/// to the voters that responded.
fn voters_reachable(
    view: &View,
    nodes: &[MemberReport],
    reports: &BTreeMap<NodeId, MovesReport>,
) -> Option<u8> {
    let reported = reports.values().map(|report| report.voters_reachable).max()?;
    let voters = nodes.iter().filter(|node| view.voters().contains(&node.member.id));
    let responding = voters.filter(|node| node.status.is_some()).count();
    Some(reported.min(u8::try_from(responding).unwrap_or(u8::MAX)))
}

/// Returns true if the node's responses do not count towards the quorum of some keys.
pub fn is_recovering(status: &NodeStatus) -> bool {
    !status.unconfirmed.is_empty()
        || !status.waits_for.is_empty()
        || status.unverified_partitions > 0
        || status.unverified_keys > 0
        || status.quarantined_ranges > 0
}

/// Computes the ownership of each node that owns partitions or is about to.
pub fn ownership(view: &View) -> BTreeMap<NodeId, Ownership> {
    let mut nodes: BTreeMap<NodeId, Ownership> = BTreeMap::new();
    for partition in view.partitions().all() {
        let (PartitionOwners::One(current) | PartitionOwners::Joint { old: current, .. }) =
            view.owners(partition);
        let target = view
            .scheduled_moves()
            .get(&partition)
            .map_or(view.target_owners(partition), Vec::as_slice);
        for owner in &current {
            let node = nodes.entry(*owner).or_default();
            node.partitions += 1;
            node.partitions_outgoing += u32::from(!target.contains(owner));
        }
        for owner in target.iter().filter(|node| !current.contains(node)) {
            nodes.entry(*owner).or_default().partitions_incoming += 1;
        }
    }
    let total: u32 = nodes.values().map(|node| node.partitions).sum();
    for node in nodes.values_mut() {
        node.share = f64::from(node.partitions) / f64::from(total);
    }
    nodes
}

/// Describes the health problems in a node's status, if there are any.
fn health_problems(status: &NodeStatus, is_isolated: bool) -> Option<String> {
    let mut problems = Vec::new();
    if status.is_draining {
        problems.push(DownReason::Draining.to_string());
    }
    if !status.starting_reason.is_empty() {
        problems.push(format!("starting: {}", status.starting_reason));
    }
    if is_isolated {
        problems.push("isolated: responds to clients but is not connected to any peer".into());
    }
    let names = |nodes| node_names(nodes).join(", ");
    if status.starting_reason.is_empty() && !status.unconfirmed.is_empty() {
        problems.push(format!("recovering: synchronizing with {}", names(&status.unconfirmed)));
    }
    if !status.waits_for.is_empty() {
        let missing = names(&status.waits_for);
        problems.push(format!(
            "recovering: waiting for {missing} before joining all strict quorums (bring \
             back {missing}, or, if no disk was restored from a snapshot, end the wait with \
             `atoll repair run --accept-loss`)"
        ));
    }
    if status.unverified_partitions > 0 {
        let partitions = status.unverified_partitions;
        let reason = match status.recovery_reason.as_str() {
            "" => {
                "too few owners have confirmed their strong keys (if most owners have lost their \
                 data or are dead, run `atoll repair run --accept-loss`)"
            }
            reason => reason,
        };
        problems.push(format!("unverified: {partitions} partitions need repair because {reason}"));
    }
    if status.unverified_keys > 0 {
        let keys = status.unverified_keys;
        problems.push(format!("unverified: {keys} keys had corrupt records"));
    }
    if status.quarantined_ranges > 0 {
        let ranges = status.quarantined_ranges;
        problems.push(format!(
            "{ranges} corrupt or lost key ranges are quarantined (if no owner has them, run `atoll \
             repair run --accept-loss`)"
        ));
    }
    if !status.read_only.is_empty() {
        problems.push(format!("read-only: {}", status.read_only));
    }
    if !status.clock_problem.is_empty() {
        problems.push(format!("using the time of the other nodes: {}", status.clock_problem));
    }
    (!problems.is_empty()).then(|| problems.join("; "))
}

/// Builds the `status` object of a node in `atoll.status/v1`.
pub fn status_document(status: &NodeStatus) -> impl Serialize {
    let expiry = CertificateExpiry::from_node_status(status.certificate_expires_ms);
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
        // offset of the node's clock from the cluster time
        clock_ahead_ms: status.clock_ahead_ms,
        // description of an offset beyond the clock bound
        ?clock_problem: unless_empty(&status.clock_problem),
        certificate_expires_ms: status.certificate_expires_ms,
        ?certificate_expires: expiry.map(|expiry| expiry.date()),
        ?certificate_problem: unless_empty(&status.certificate_problem),
        trust: document(&status.trust),
        durable_sequence: status.durable_sequence,
        // the condition that the node is waiting for before it serves requests
        ?starting: unless_empty(&status.starting_reason),
        // reachable nodes with which it has not synchronized since its start
        ?synchronizes_with: non_empty(node_names(&status.unconfirmed)),
        // unreachable nodes without which it does not count in strong and strict requests
        ?waits_for: non_empty(node_names(&status.waits_for)),
        // reason why the node's data is unverified
        ?unverified_reason: unless_empty(&status.recovery_reason),
        unverified_partitions: status.unverified_partitions,
        unverified_keys: status.unverified_keys,
        quarantined_ranges: status.quarantined_ranges,
        hints: status.hints,
        hint_bytes: status.hint_bytes,
        hints_refused: status.hints_refused, disk_reads: status.disk_reads, blocking_reads: status.blocking_reads,
        corrupt_records: status.corrupt_records,
        repaired: status.repaired,
        // keys repaired by anti-entropy
        exchanged: status.exchanged,
        // time since all partitions were last in sync with their other owners; absent if some have
        // not been since startup
        ?compared_ms_ago: Some(status.compared_ms_ago).filter(|ms| *ms != u64::MAX),
        tombstones: status.tombstones,
        // tombstones removed and expired values deleted since startup
        collected: status.collected,
        expired: status.expired,
        // age of the oldest uncollected tombstones, and the cause of the delay
        gc_lag_ms: status.gc_lag_ms,
        ?gc_blocked_by: unless_empty(&status.gc_blocked_reason),
        // the partitions of this node that are not collected, grouped by cause
        ?gc_blocked: non_empty(BlockedPartitions::merge([status])),
        writes: status.writes,
        reads: status.reads,
        hedges: status.hedges,
        // coordinator latency; absent if there were no requests
        ?write_ms: quantiles(&status.write_times),
        ?read_ms: quantiles(&status.read_times),
        // requests that missed their quorum or timed out
        unmet: status.unmet,
        // reads in which an owner returned stale data
        reads_behind: status.reads_behind,
        // traffic, pending hints and replication lag for each other datacenter
        ?datacenters: non_empty(status.datacenters.clone()),
        peers: status.peers.iter().map(|peer| object! {
            node: NodeId(peer.node).to_string(),
            up: peer.up,
            round_trip_ms: f64::from(peer.round_trip_micros) / 1000.0,
            hints: peer.hints,
            ?reason: unless_empty(&peer.reason),
        }).collect_vec(),
    }
}

/// Returns p50 and p99 of all requests since startup. The values overestimate by at most 25%.
fn quantiles(times: &SparseHistogram) -> Option<impl Serialize + use<>> {
    let ms = |one_in| Some(times.tail_quantile(one_in)?.as_secs_f64() * 1000.0);
    Some(object! { p50: ms(2)?, p99: ms(100)? })
}

// The CAs that the nodes and their connections use.

impl ClusterStatus {
    /// Describes the CAs of the nodes, with one line for all nodes that use the same ones, and one
    /// for each group of connections that differs from its node. Returns nothing if a single CA has
    /// signed all nodes directly.
    pub fn trust_lines(&self) -> Vec<String> {
        let mut nodes: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut connections = Vec::new();
        let mut is_simple = true;
        for report in &self.nodes {
            let Some(trust) = report.status.as_ref().map(|status| &status.trust) else { continue };
            let Some(signed_by) = trust.signed_by else { continue };
            let node = report.member.id;
            is_simple &= trust.trusted.len() == 1 && trust.issuers.is_empty();
            let description = describe(signed_by, trust.issuers.first(), &trust.trusted);
            nodes.entry(description).or_default().push(node.to_string());
            for group in &trust.connections {
                if (group.signed_by, &group.trusted) != (signed_by, &trust.trusted) {
                    let names =
                        unless_empty(&group.names).map_or_default(|names| format!(" ({names})"));
                    let count = group.count;
                    let description = describe(group.signed_by, None, &group.trusted);
                    connections.push(format!("{count} connected to {node}{names}: {description}"));
                }
            }
        }
        if is_simple && nodes.len() <= 1 && connections.is_empty() {
            return Vec::new();
        }
        let nodes = nodes.iter().map(|(text, nodes)| format!("{}: {text}", nodes.join(", ")));
        nodes.chain(connections).collect()
    }
}

fn describe(signed_by: CaId, issuer: Option<&Serial>, trusted: &[CaId]) -> String {
    let issuer = issuer.map_or_default(|serial| format!(" through issuer {serial}"));
    format!("signed by CA {signed_by}{issuer}, trusting {}", strings(trusted).join(" and "))
}

fn document(trust: &TrustStatus) -> impl Serialize {
    let connections = trust.connections.iter().map(|group| {
        object! {
            signed_by: group.signed_by.to_string(),
            trusted: strings(&group.trusted),
            count: group.count,
            ?names: unless_empty(&group.names),
        }
    });
    object! {
        trusted: strings(&trust.trusted),
        ?signed_by: trust.signed_by.map(|ca| ca.to_string()),
        ?ca_expires: CertificateExpiry::from_node_status(trust.ca_expires_ms).map(|at| at.date()),
        // serial numbers of the intermediate CAs, such as a node issuer
        issuers: strings(&trust.issuers),
        connections: connections.collect_vec(),
    }
}

// The partitions in which garbage collection is blocked, as text and as JSON.

/// The number of partitions that a line of text lists.
const LISTED_MAX: usize = 16;

/// The partitions in which one condition blocks garbage collection.
#[derive(Default, Serialize)]
pub struct BlockedPartitions {
    /// The condition, including the responsible member.
    pub reason: String,
    /// The number of partitions.
    pub count: usize,
    /// The partitions in ascending order. A node lists at most 1,024.
    pub partitions: Vec<u16>,
}

impl BlockedPartitions {
    /// Combines the reports of several nodes into one entry per condition.
    pub fn merge<'a>(statuses: impl IntoIterator<Item = &'a NodeStatus>) -> Vec<Self> {
        let mut by_reason: BTreeMap<&str, BlockedPartitions> = BTreeMap::new();
        for blocker in statuses.into_iter().flat_map(|status| &status.gc_blockers) {
            let merged = by_reason.entry(&blocker.reason).or_default();
            merged.reason.clone_from(&blocker.reason);
            merged.partitions.extend(blocker.partitions.iter().map(|partition| partition.0));
            merged.partitions.sort_unstable();
            merged.partitions.dedup();
            merged.count = merged.count.max(merged.partitions.len()).max(blocker.count as usize);
        }
        by_reason.into_values().collect()
    }
}

impl fmt::Display for BlockedPartitions {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BlockedPartitions { reason, count, partitions } = self;
        let mut listed = strings(partitions.iter().take(LISTED_MAX));
        listed.extend((*count > listed.len()).then(|| "...".into()));
        let noun = if *count == 1 { "partition" } else { "partitions" };
        write!(out, "{count} {noun} ({}): {reason}", listed.join(", "))
    }
}

/// Returns a warning with the duration, the partitions and the causes if garbage collection is
/// blocked on any of these nodes.
pub fn gc_warning(statuses: &[&NodeStatus]) -> Option<String> {
    let blocked = statuses.iter().filter(|status| !status.gc_blockers.is_empty());
    let lag_ms = blocked.map(|status| status.gc_lag_ms).max()?;
    let lag = humantime::format_duration(Duration::from_secs(lag_ms / 1000));
    let causes = BlockedPartitions::merge(statuses.iter().copied());
    let causes = causes.iter().join(". In ");
    Some(format!("tombstones have not been collected for {lag} in {causes}"))
}

#[cfg(test)]
mod gc_tests {
    use atoll_client::GcBlocker;
    use atoll_ring::Partition;

    use super::*;

    fn status(lag_ms: u64, reason: &str, partitions: impl Iterator<Item = u16>) -> NodeStatus {
        let blocked: BTreeMap<_, _> = partitions.map(|p| (Partition(p), reason.into())).collect();
        let gc_blockers = GcBlocker::group(&blocked);
        NodeStatus { gc_lag_ms: lag_ms, gc_blockers, ..NodeStatus::default() }
    }

    #[test]
    fn warning_lists_each_partition_once_under_its_cause() {
        let nodes = [status(30_000, "a", 1..3), status(61_000, "a", 2..4), status(0, "b", 9..10)];
        assert_eq!(
            gc_warning(&nodes.each_ref()).expect("collection is blocked"),
            "tombstones have not been collected for 1m 1s in 3 partitions (1, 2, 3): a. In 1 \
             partition (9): b"
        );
        assert_eq!(gc_warning(&[&status(9000, "", 0..0)]), None);
    }

    #[test]
    fn count_includes_the_partitions_that_are_not_listed() {
        let merged = BlockedPartitions::merge([&status(0, "a", 0..2000)]);
        assert_eq!((merged[0].count, merged[0].partitions.len()), (2000, 1024));
        assert!(merged[0].to_string().ends_with("14, 15, ...): a"));
    }
}
