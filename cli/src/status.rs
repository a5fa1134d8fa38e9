//! `atoll status`: how the nodes are, each asked itself.

use std::{sync::Arc, time::Duration};

use atoll_output::status::{Asked, ClusterStatus};
use atoll_ring::Member;

use crate::{
    ending::Ending,
    exit::{Exit, Failed, Result},
    output::{self, Format, cells},
    request::{connect_as, profile},
};

const TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the command. Exits 5 if a node does not answer or serve, does not see another, takes no writes, or is in doubt.
pub async fn run(cluster: Option<&str>, format: Format) -> Result<()> {
    let profile = profile(cluster)?;
    let client = Arc::new(connect_as(&profile).await?);
    let asked = ClusterStatus::ask(&client, TIMEOUT).await;
    client.close().await;
    let warning = Ending::of_profile(&profile)
        .filter(Ending::is_near)
        .map(|ending| ending.for_caller(&profile));
    let headings = [
        "NODE", "STATE", "ADDRESS", "ZONE", "KEYS", "DISK", "HINTS", "CORRUPT", "RSS", "UPTIME",
        "REMARK",
    ];
    let document = asked.document(warning.as_deref());
    output::table(format, &document, &headings, asked.nodes.iter().map(row), "");
    if format != Format::Json {
        let frozen = asked.frozen.as_ref();
        let frozen =
            frozen.map(|why| format!("{why}; reads and writes go on: atoll cluster status"));
        frozen.iter().chain(&warning).for_each(output::warn);
    }
    if asked.is_healthy() { Ok(()) } else { Err(Failed::silent(Exit::Degraded)) }
}

fn row(node: &Asked) -> Vec<String> {
    let Member { id, address, zone, .. } = &node.member;
    let mut row = cells![id, node.state(), address, zone];
    match &node.status {
        Some(status) => row.extend(cells![
            status.keys,
            mebibytes(status.disk_bytes),
            status.hints,
            status.corrupt_records,
            mebibytes(status.resident_bytes),
            humantime::format_duration(Duration::from_secs(status.uptime_ms / 1000)),
        ]),
        None => row.extend(std::iter::repeat_n("-".to_owned(), 6)),
    }
    let remarks: Vec<String> = node.reason.iter().cloned().chain(node.warnings()).collect();
    row.push(remarks.join("; "));
    row
}

fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}
