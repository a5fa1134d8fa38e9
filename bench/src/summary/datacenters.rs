//! The summary of the results by datacenter, and of reads with a staleness bound.

use atoll_ring::Datacenter;

use super::{SummaryBlock, SummaryTable};
use crate::{
    BenchReport, BoundedReads, DatacenterPair, Latency,
    format::{fresh_percent, grouped, milliseconds, percent},
};

/// Describes where the sessions write and read. Returns `None` with one datacenter.
pub(super) fn locations(from: &[Datacenter], read_from: &[Datacenter]) -> Option<String> {
    let list =
        |names: &[Datacenter]| names.iter().map(Datacenter::as_str).collect::<Vec<_>>().join(", ");
    (!from.is_empty()).then(|| match read_from {
        [] => format!("clients in {}", list(from)),
        readers => format!("writes from {}, reads from {}", list(from), list(readers)),
    })
}

pub(super) fn blocks(report: &BenchReport) -> Vec<SummaryBlock> {
    let Some(results) = &report.datacenters else { return Vec::new() };
    let local = [
        ("reads", results.reads, results.local_reads),
        ("writes", results.writes, results.local_writes),
    ];
    let local: Vec<String> = (local.into_iter().filter(|(_, all, _)| *all > 0))
        .map(|(label, all, local)| format!("{} % of the {label}", fresh_percent(all, local)))
        .collect();
    let mut lines = Vec::new();
    if !local.is_empty() {
        lines.push(format!("coordinated in the client's datacenter: {}", local.join(", ")));
    }
    let wan = results.wan;
    let per_write = wan.copies_per_write.zip(wan.bytes_per_write).map(|(copies, bytes)| {
        format!("; per write: {copies:.2} copies, {} bytes", grouped(bytes as u64))
    });
    lines.push(format!(
        "WAN: {} nodes sent {} bytes{}",
        wan.nodes,
        grouped(wan.bytes),
        per_write.unwrap_or_default()
    ));
    let row = |pair: &DatacenterPair| {
        let cell = |times: Option<Latency>, select: fn(Latency) -> f64| {
            times.map_or("-".to_owned(), |times| milliseconds(select(times)))
        };
        [
            pair.from.to_string(),
            pair.read_from.to_string(),
            grouped(pair.reads),
            cell(pair.latency_ms, |times| times.p99),
            percent(pair.stale_share),
            cell(pair.out_of_date_ms, |times| times.p50),
            cell(pair.out_of_date_ms, |times| times.max),
        ]
    };
    let headings =
        ["written in", "read in", "reads", "p99 ms", "stale %", "stale by: p50 ms", "max ms"];
    let table = SummaryTable::new(headings, results.pairs.iter().map(row).collect());
    lines.into_iter().map(SummaryBlock::Text).chain([SummaryBlock::Table(table)]).collect()
}

pub(super) fn bounded(reads: &BoundedReads) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(age) = reads.proven_age_ms {
        lines.push(format!(
            "bounded reads: {} % served by one replica; proven age: p50 {} ms, p99 {} ms, \
             max {} ms",
            fresh_percent(reads.reads, reads.from_one_replica),
            milliseconds(age.p50),
            milliseconds(age.p99),
            milliseconds(age.max),
        ));
    }
    lines.push(match (reads.violation(), reads.checked) {
        (Some(violation), _) => format!("VIOLATION: {violation}"),
        (None, 0) => "the bound was not checked: it covers none of the writes of this run".into(),
        (None, checked) => {
            format!("0 of {} reads were staler than {} ms", grouped(checked), reads.bound_ms)
        }
    });
    lines
}
