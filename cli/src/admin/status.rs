//! `atoll status`: the state of each node, the membership, the voters and the data movement.

use std::time::Duration;

use atoll_output::{
    ring::{cancelled_change_warning, describe_replicas},
    status::{ClusterStatus, MemberReport},
};
use atoll_ring::{Member, MemberState};

use crate::{
    CliResult, Context, Exit, Report,
    admin::ring::with_datacenters,
    cells,
    expiry::CertificateExpiry,
    terminal::output::{self, OutputFormat},
};

const TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout with several datacenters, where connecting to a node takes several long round trips.
const WAN_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the command. Exits 5 if a node is unhealthy or the ring is frozen.
pub async fn run(cx: &Context) -> CliResult<Report> {
    let (profile, client) = cx.connect_with_profile().await?;
    let timeout = if client.view().member_datacenters().len() > 1 { WAN_TIMEOUT } else { TIMEOUT };
    let status = ClusterStatus::fetch_current(&client, timeout).await;
    let warning = CertificateExpiry::from_profile(&profile)
        .filter(CertificateExpiry::expires_soon)
        .map(|expiry| expiry.client_warning(&profile));
    let headings = [
        "NODE", "STATE", "ADDRESS", "ZONE", "WEIGHT", "SHARE", "RAFT", "EPOCH", "KEYS", "DISK",
        "HINTS", "CORRUPT", "RSS", "UPTIME", "VERSION", "NOTES",
    ];
    let rows = status.nodes.iter().map(|node| (&node.member, row(&status, node)));
    let (headings, rows) = with_datacenters(&status.view, &headings, rows);
    let document = status.document(warning.as_deref(), &|_| true);
    let warnings = status.frozen.iter().chain(&warning).filter(|_| cx.format != OutputFormat::Json);
    let report = Report::table(&document, &headings, rows, &summary(&status)).warnings(warnings);
    Ok(report.exit_unless(status.is_healthy() && status.frozen.is_none(), Exit::Degraded))
}

fn row(cluster: &ClusterStatus, node: &MemberReport) -> Vec<String> {
    let Member { id, address, zone, weight, state, .. } = &node.member;
    let liveness = match node.condition() {
        condition @ ("starting" | "draining") => condition,
        _ => node.state(),
    };
    let state_label = match state {
        MemberState::Active => liveness.to_owned(),
        other => format!("{liveness}, {other}"),
    };
    let raft_role = match cluster.view.voters().contains(id) {
        _ if cluster.leader == Some(*id) && cluster.leader_problem.is_none() => "leader",
        true => "voter",
        false => "-",
    };
    let share = format!("{:.1} %", node.ownership.share * 100.0);
    let mut row = cells![id, state_label, address, zone, weight, share, raft_role];
    let mut notes: Vec<String> = node.reason.iter().cloned().chain(node.warnings()).collect();
    if !node.cannot_reach.is_empty() {
        notes.push(format!("link down: cannot reach {}", output::list(&node.cannot_reach)));
    }
    match &node.status {
        Some(status) => row.extend(cells![
            status.epoch,
            status.keys,
            mebibytes(status.disk_bytes),
            status.hints,
            status.corrupt_records,
            mebibytes(status.resident_bytes),
            humantime::format_duration(Duration::from_secs(status.uptime_ms / 1000)),
            status.version,
        ]),
        None => row.extend(std::iter::repeat_n("-".to_owned(), 8)),
    }
    let incoming = node.ownership.partitions_incoming;
    let outgoing = node.ownership.partitions_outgoing;
    if incoming + outgoing > 0 {
        notes.push(format!("partitions: {incoming} incoming, {outgoing} outgoing"));
    } else if *state == MemberState::Joining {
        notes.push(format!("registered: atoll cluster join {id}"));
    }
    row.push(notes.join("; "));
    row
}

/// Formats the lines below the table.
fn summary(status: &ClusterStatus) -> String {
    let view = &status.view;
    let mut lines = vec![
        // With several datacenters, the summary has one sentence for each.
        format!("\n{}", status.availability.summary.replace(". ", "\n")),
        format!("cluster {}, epoch {}: {}", view.cluster(), view.epoch(), describe_replicas(view)),
    ];
    if let Some(reachable) = status.voters_reachable {
        let leader = match (status.leader, status.leader_problem) {
            (None, _) => "no Raft leader".to_owned(),
            (Some(node), None) => format!("Raft leader {node}"),
            (Some(node), Some(problem)) => format!("Raft leader {node} ({problem})"),
        };
        let voters = view.voters().len();
        lines.push(format!("{leader}, {reachable} of {voters} Raft voters reachable"));
    }
    let moving = status.moves.moving.len();
    let waiting = status.moves.waiting.len();
    if moving + waiting > 0 {
        lines.push(format!("{moving} partitions moving, {waiting} waiting: atoll ring moves"));
    }
    lines.extend(
        status.voters_wait.as_ref().map(|reason| format!("Raft voter change pending: {reason}")),
    );
    lines.extend(view.voter_warning().map(|warning| warning.to_string()));
    lines.extend(status.removal_wait.iter().map(|it| format!("{it}, or run `atoll ring cancel`")));
    lines.extend(status.trust_lines());
    lines.extend(cancelled_change_warning(view));
    lines.extend(status.bucket_warnings.iter().map(ToString::to_string));
    lines.extend(status.access_warning.clone());
    lines.join("\n")
}

fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}
