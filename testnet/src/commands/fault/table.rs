//! Formats injected faults as tables and JSON.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use atoll_cli::{
    Report,
    terminal::output::{self, OutputFormat, object},
};
use atoll_client::NodeId;
use atoll_wire::faults::{FaultWindow, LinkFault};
use itertools::Itertools;
use serde::Serialize;

use crate::{
    Testnet, TestnetNode,
    faults::{
        FaultDelivery, NodeFault, NodeFaultList,
        links::{LinkPlan, has_expired},
    },
};

/// One fault of one node.
#[derive(Default, Serialize)]
struct FaultRow {
    from: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<String>,
    fault: String,
    details: String,
    /// `now`, `later` (scheduled for a future interval), or, for a node that is not running, when
    /// the fault will take effect.
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    since_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    until_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    every_ms: Option<u64>,
}

/// Returns the result of `atoll testnet fault ls`.
pub fn ls(
    testnet: &Testnet,
    node_faults: &[NodeFaultList],
    expired: &[TestnetNode],
    now_ms: u64,
    format: OutputFormat,
) -> Report {
    let mut faults = Vec::from_iter(node_faults.iter().flat_map(|entry| fault_rows(entry, now_ms)));
    faults.extend(expired.iter().map(|node| FaultRow {
        from: node.id.to_string(),
        fault: "certificate".to_owned(),
        details: "expired".to_owned(),
        state: "now",
        ..FaultRow::default()
    }));
    if format == OutputFormat::Table && faults.is_empty() {
        eprintln!("no active faults");
    }
    let document =
        object! { schema: "atoll.testnet-faults/v1", name: testnet.name(), faults: &faults };
    let headings = ["FROM", "TO", "FAULT", "DETAILS", "STATE", "SINCE", "UNTIL"];
    let rows = faults.iter().map(|line| row(line, now_ms));
    Report::table(&document, &headings, rows, "").without_empty_table()
}

/// Returns the row for an expired certificate, which affects all peers until it is renewed.
/// Returns one sentence for each kind of fault in the lists, with the nodes that have it.
pub fn describe_faults(lists: &[NodeFaultList]) -> Vec<String> {
    let mut nodes = BTreeMap::<String, BTreeSet<String>>::new();
    for row in lists.iter().flat_map(|list| fault_rows(list, super::now_ms())) {
        let place = row.from + &row.to.map_or_default(|to| format!(" to {to}"));
        nodes.entry(format!("{} ({})", row.fault, row.details)).or_default().insert(place);
    }
    let describe =
        |(fault, nodes)| format!("the testnet had the fault {fault} on {}", output::list(nodes));
    nodes.into_iter().map(describe).collect()
}

/// Returns a row for each fault of a node that has not ended.
fn fault_rows(node_faults: &NodeFaultList, now_ms: u64) -> Vec<FaultRow> {
    let NodeFaultList { node, list, delivery } = node_faults;
    let line = |to: Option<NodeId>,
                fault: &str,
                details: String,
                fault_window: Option<FaultWindow>| FaultRow {
        from: node.to_string(),
        to: to.map(|to| to.to_string()),
        fault: fault.to_owned(),
        details,
        state: match delivery {
            FaultDelivery::StoppedNodeFile | FaultDelivery::PausedNodeFile => {
                takes_effect(*delivery).0
            }
            // A node with an expired certificate polls its fault file, so the fault is active.
            _ if fault_window.is_none_or(|fault_window| fault_window.is_active_at(now_ms)) => "now",
            _ => "later",
        },
        since_ms: fault_window.map(|fault_window| fault_window.from_ms),
        until_ms: fault_window.and_then(|fault_window| fault_window.until_ms),
        every_ms: fault_window.and_then(|when| when.every_ms),
    };
    let mut rules = list.links.iter().filter(|rule| !has_expired(rule, now_ms)).collect_vec();
    rules.sort_by_key(|rule| rule.peer);
    let links = rules.into_iter().map(|rule| {
        let name = if rule.name.is_empty() { "manual" } else { &rule.name };
        line(Some(rule.peer), name, describe_link(rule), rule.when)
    });
    let mut all = links.collect_vec();
    all.extend(NodeFault::from_list(list).map(|(fault, when)| {
        let (label, details) = fault.describe();
        line(None, label, details, when)
    }));
    if !list.hold.is_empty() {
        let steps = list.hold.iter().map(|step| format!("{step:?}").to_lowercase()).join(", ");
        all.push(line(None, "hold", steps, None));
    }
    all
}

/// Describes a link fault, e.g. `40 ms ± 10 ms, loss 5 %`.
fn describe_link(rule: &LinkFault) -> String {
    let delay = rule.delay_ms.map(|delay| match rule.jitter_ms {
        Some(jitter) => format!("{delay} ms ± {jitter} ms"),
        None => format!("{delay} ms"),
    });
    let all = [
        rule.cut.then(|| "cut".to_owned()),
        delay,
        rule.drop.map(|probability| format!("loss {probability}")),
        rule.duplicate.map(|probability| format!("duplication {probability}")),
        rule.reorder.map(|probability| format!("reordering {probability}")),
        rule.bandwidth_bits.map(|bits| format!("{} kbit/s", bits / 1000)),
    ];
    all.into_iter().flatten().join(", ")
}

fn row(line: &FaultRow, now_ms: u64) -> Vec<String> {
    let until = match (line.until_ms, line.every_ms) {
        (None, _) => "healed".to_owned(),
        (Some(until), None) => {
            let remaining = format_duration(until.saturating_sub(now_ms));
            format!("{} (in {remaining})", output::timestamp(until))
        }
        (Some(_), Some(every)) => format!("repeats every {}", format_duration(every)),
    };
    output::cells![
        line.from,
        line.to.as_deref().unwrap_or("-"),
        line.fault,
        line.details,
        line.state,
        line.since_ms.map_or("-".into(), output::timestamp),
        until
    ]
}

fn format_duration(ms: u64) -> String {
    humantime::format_duration(Duration::from_millis(ms)).to_string()
}

/// Returns the JSON form of a fault that was injected or healed.
fn change_document(
    testnet: &str,
    fault: &str,
    links: &[(NodeId, &LinkFault)],
    fault_window: Option<FaultWindow>,
    updated: &[NodeFaultList],
    next: &str,
) -> impl Serialize {
    let links = links.iter().map(|(from, rule)| {
        object! { from: from.to_string(), to: rule.peer.to_string(), details: describe_link(rule) }
    });
    let nodes = updated.iter().map(|entry| {
        object! { node: entry.node.to_string(), takes_effect: takes_effect(entry.delivery).0 }
    });
    object! {
        schema: "atoll.testnet-fault/v1",
        name: testnet,
        fault,
        links: links.collect_vec(),
        ?until_ms: fault_window.and_then(|when| when.until_ms),
        ?every_ms: fault_window.and_then(|when| when.every_ms),
        nodes: nodes.collect_vec(),
        next,
    }
}

/// Returns the result for a fault that was just injected: either link rules (`plan`) or a node
/// fault.
pub fn injected(
    testnet: &Testnet,
    fault: &str,
    plan: Option<&LinkPlan>,
    fault_window: Option<FaultWindow>,
    updated: &[NodeFaultList],
) -> Report {
    let rules = plan.into_iter().flat_map(|plan| &plan.rules);
    let links =
        rules.flat_map(|(from, rules)| rules.iter().map(|rule| (*from, rule))).collect_vec();
    let heal = if plan.is_some() { "heal" } else { "heal --all" };
    let next = format!("atoll testnet {heal} --name {}", testnet.name());
    let document = change_document(testnet.name(), fault, &links, fault_window, updated, &next);
    let count = plan.map_or_default(|_| format!(": {} links", links.len()));
    Report::default()
        .with_document(&document)
        .remarks([format!("  {fault}{count}{}", describe_schedule(fault_window))])
        .remarks(describe_nodes(updated, "active on"))
        .remarks([format!("next: atoll testnet fault ls; {next}")])
}

fn describe_schedule(fault_window: Option<FaultWindow>) -> String {
    let Some(FaultWindow { from_ms, until_ms: Some(until), every_ms }) = fault_window else {
        return String::new();
    };
    let duration = format_duration(until - from_ms);
    match every_ms {
        None => format!(", for {duration}"),
        Some(every) => format!(", for {duration} every {}", format_duration(every)),
    }
}

/// Returns the result of `testnet heal`.
pub fn healed(testnet: &Testnet, updated: &[NodeFaultList], all: bool) -> Report {
    let (fault, unchanged) = if all {
        ("heal --all", "no link, disk or clock fault was active")
    } else {
        (
            "heal",
            "no link fault was active; use `heal --all` for disk, clock and certificate faults",
        )
    };
    let document =
        change_document(testnet.name(), fault, &[], None, updated, "atoll testnet fault ls");
    Report::default()
        .with_document(&document)
        .remarks(updated.is_empty().then(|| format!("  {unchanged}")))
        .remarks(describe_nodes(updated, "faults removed on"))
}

/// Returns when a change takes effect on a node: the JSON value, and the text printed after the
/// node names.
fn takes_effect(delivery: FaultDelivery) -> (&'static str, &'static str) {
    match delivery {
        FaultDelivery::Active => ("now", ""),
        FaultDelivery::ExpiredNodeFile => {
            ("within a second", " within a second (certificate expired)")
        }
        FaultDelivery::StoppedNodeFile => ("when started", " when started (not running)"),
        FaultDelivery::PausedNodeFile => ("when resumed", " when resumed (paused)"),
    }
}

/// Lists the nodes, grouped by when the change takes effect. `action` describes the change.
fn describe_nodes(updated: &[NodeFaultList], action: &str) -> Vec<String> {
    let deliveries: BTreeSet<FaultDelivery> = updated.iter().map(|entry| entry.delivery).collect();
    let line = |delivery| {
        let nodes =
            updated.iter().filter(|entry| entry.delivery == delivery).map(|entry| entry.node);
        format!("  {action} {}{}", output::list(nodes), takes_effect(delivery).1)
    };
    deliveries.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use atoll_wire::FaultList;

    use super::*;

    #[test]
    fn json_output_format_is_stable() {
        let when = Some(FaultWindow { from_ms: 5, until_ms: Some(9), every_ms: None });
        let mut list = FaultList::default();
        list.links.push(LinkFault { cut: true, when, ..LinkFault::new(NodeId(2), "partition") });
        NodeFault::SlowDisk(20).add_to(&mut list, None);
        let node_faults = NodeFaultList { node: NodeId(1), list, delivery: FaultDelivery::Active };
        let listed = [
            r#"{"from":"n1","to":"n2","fault":"partition","details":"cut","state":"now","since_ms":5,"until_ms":9}"#,
            r#"{"from":"n1","fault":"disk","details":"slower by 20 ms","state":"now"}"#,
        ];
        let lines = fault_rows(&node_faults, 7);
        let lines: Vec<_> = lines.iter().map(|line| serde_json::to_string(line).unwrap()).collect();
        assert_eq!(lines, listed);
        let (links, updated) = ([(NodeId(1), &node_faults.list.links[0])], [node_faults.clone()]);
        let changed = change_document("dev", "isolate", &links, when, &updated, "heal");
        assert_eq!(
            serde_json::to_string(&changed).unwrap(),
            r#"{"schema":"atoll.testnet-fault/v1","name":"dev","fault":"isolate","links":[{"from":"n1","to":"n2","details":"cut"}],"until_ms":9,"nodes":[{"node":"n1","takes_effect":"now"}],"next":"heal"}"#
        );
    }
}
