//! `atoll status`: the state of each node, the membership, the voters and the data movement.

use std::{sync::Arc, time::Duration};

use atoll_output::{
    ring::left_over,
    status::{Asked, ClusterStatus},
};
use atoll_ring::{Member, MemberState};

use crate::{
    ending::Ending,
    exit::{Exit, Failed, Result},
    output::{self, Format, cells},
    request::{connect_as, profile},
};

const TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the command. Exits 5 if a node is unhealthy or the ring is frozen.
pub async fn run(cluster: Option<&str>, format: Format) -> Result<()> {
    let profile = profile(cluster)?;
    let client = Arc::new(connect_as(&profile).await?);
    let mut status = ClusterStatus::ask(&client, TIMEOUT).await;
    // The node that the client connected to may not have the latest view.
    let epochs = status.nodes.iter().filter_map(|node| Some(node.status.as_ref()?.epoch));
    if epochs.max() > Some(status.view.epoch().0) {
        client.refresh(TIMEOUT).await;
        status = ClusterStatus::ask(&client, TIMEOUT).await;
    }
    client.close().await;
    let warning = Ending::of_profile(&profile)
        .filter(Ending::is_near)
        .map(|ending| ending.for_caller(&profile));
    let headings = [
        "NODE", "STATE", "ADDRESS", "ZONE", "WEIGHT", "SHARE", "VOTE", "EPOCH", "KEYS", "DISK",
        "HINTS", "CORRUPT", "RSS", "UPTIME", "REMARK",
    ];
    let rows = status.nodes.iter().map(|node| row(&status, node));
    let document = status.document(warning.as_deref());
    output::table(format, &document, &headings, rows, &summary(&status));
    if format != Format::Json {
        let frozen = status.frozen.as_ref().map(|why| format!("{why}; reads and writes go on"));
        frozen.iter().chain(&warning).for_each(output::warn);
    }
    match status.is_healthy() && status.frozen.is_none() {
        true => Ok(()),
        false => Err(Failed::silent(Exit::Degraded)),
    }
}

fn row(cluster: &ClusterStatus, node: &Asked) -> Vec<String> {
    let Member { id, address, zone, weight, state, .. } = &node.member;
    let shown_state = match state {
        MemberState::Active => node.state().to_owned(),
        other => format!("{}, {other}", node.state()),
    };
    let vote = match cluster.view.voters().contains(id) {
        _ if cluster.leader == Some(*id) => "leader",
        true => "voter",
        false => "-",
    };
    let share = format!("{:.1} %", node.ownership.share * 100.0);
    let mut row = cells![id, shown_state, address, zone, weight, share, vote];
    let mut remarks: Vec<String> = node.reason.iter().cloned().chain(node.warnings()).collect();
    match &node.status {
        Some(status) => row.extend(cells![
            status.epoch,
            status.keys,
            mebibytes(status.disk_bytes),
            status.hints,
            status.corrupt_records,
            mebibytes(status.resident_bytes),
            humantime::format_duration(Duration::from_secs(status.uptime_ms / 1000)),
        ]),
        None => row.extend(std::iter::repeat_n("-".to_owned(), 7)),
    }
    let (coming, going) = (node.ownership.partitions_coming, node.ownership.partitions_going);
    if coming + going > 0 {
        remarks.push(format!("partitions: {coming} incoming, {going} outgoing"));
    } else if *state == MemberState::Joining {
        remarks.push(format!("registered: atoll cluster join {id}"));
    }
    row.push(remarks.join("; "));
    row
}

/// Formats the lines below the table.
fn summary(status: &ClusterStatus) -> String {
    let view = &status.view;
    let mut lines = vec![format!(
        "\ncluster {}, epoch {}: {} partitions with {} replicas each",
        view.cluster(),
        view.epoch(),
        view.partitions().count(),
        view.replicas()
    )];
    if let Some(reachable) = status.voters_reachable {
        let leader = status.leader.map_or("no leader".into(), |node| format!("leader {node}"));
        lines.push(format!("{leader}, {reachable} of {} voters reachable", view.voters().len()));
    }
    let (moving, waiting) = (status.moves.moving.len(), status.moves.waiting.len());
    if moving + waiting > 0 {
        lines.push(format!("{moving} partitions moving, {waiting} waiting: atoll ring moves"));
    }
    lines.extend(status.voters_wait.as_ref().map(|why| format!("voter change pending: {why}")));
    let invited = status.invited();
    if !invited.is_empty() {
        lines.push(format!("invited, not registered: {}", invited.join(", ")));
    }
    lines.extend(left_over(view));
    lines.join("\n")
}

fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}
