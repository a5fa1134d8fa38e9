//! Temporarily isolates a node or a datacenter to demonstrate the effect on reads and writes. This
//! requires nodes started with `--allow-faults` and an operator certificate. The requests that
//! control the faults still reach every node; see [`Client::faults`].

use std::{collections::BTreeMap, time::Duration};

use atoll_client::{Client, NodeId, View};
use atoll_wire::{
    FaultsReport,
    faults::{FaultWindow, LinkFault},
};
use futures_util::future::{join_all, try_join_all};
use itertools::Itertools;
use serde::Serialize;

use crate::http::problem::{HttpProblem, HttpResult};

/// Long enough to try a write and a read and to study the result. The fault then expires.
const ISOLATION_DURATION: Duration = Duration::from_secs(30);

/// The timeout of a request to a node.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout of each request of a change. It is generous, because a timeout leaves the change
/// applied on only some nodes.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The name of the console's rules in a node's fault list. The console removes no other rule.
const FAULT_NAME: &str = "console";

/// The nodes and datacenters that are isolated.
#[derive(Default, Serialize)]
pub(crate) struct Isolation {
    /// The remaining seconds of each, or `None` if the fault does not end. The map is absent if
    /// fault injection is disabled or not permitted for the gateway.
    cut: Option<BTreeMap<String, Option<f64>>>,
    /// Those that the console has isolated, and can therefore reconnect.
    cut_by_console: Vec<String>,
}

/// Returns the name and the nodes of each node and, if there are several, of each datacenter.
fn groups(view: &View) -> BTreeMap<String, Vec<NodeId>> {
    let mut groups = BTreeMap::<String, Vec<NodeId>>::new();
    for member in view.members() {
        groups.entry(member.datacenter.to_string()).or_default().push(member.id);
    }
    if groups.len() < 2 {
        groups.clear();
    }
    groups.extend(view.members().iter().map(|member| (member.id.to_string(), vec![member.id])));
    groups
}

/// Returns the isolated nodes and datacenters.
pub(crate) async fn isolated(client: &Client) -> Isolation {
    let members: Vec<NodeId> = client.view().member_ids().collect();
    let reports =
        join_all(members.iter().map(|node| client.faults(*node, None, NODE_TIMEOUT))).await;
    let reports: BTreeMap<NodeId, FaultsReport> = members
        .iter()
        .zip(reports)
        .filter_map(|(node, reports)| Some((*node, reports.ok()?)))
        .collect();
    if reports.is_empty() {
        return Isolation::default();
    }
    let isolated_by = |is_selected: fn(&LinkFault) -> bool| {
        let remaining = |(name, inside): (String, Vec<NodeId>)| {
            let outside = || members.iter().filter(|node| !inside.contains(node));
            let reports = inside.iter().filter_map(|node| reports.get(node));
            let links = reports.flat_map(|report| {
                outside().map(move |peer| remaining_ms(report, *peer, is_selected))
            });
            // A link that is not cut yields `None`, which is the minimum.
            let ms = links.min()??;
            Some((name, (ms != u64::MAX).then(|| Duration::from_millis(ms).as_secs_f64())))
        };
        groups(&client.view()).into_iter().filter_map(remaining).collect::<BTreeMap<_, _>>()
    };
    Isolation {
        cut: Some(isolated_by(|_| true)),
        cut_by_console: isolated_by(|rule| rule.name == FAULT_NAME).into_keys().collect(),
    }
}

/// Returns the time for which the selected rules cut a node's link to `peer`, which is `u64::MAX`
/// if they do not end. Returns `None` if the link is not cut.
fn remaining_ms(
    report: &FaultsReport,
    peer: NodeId,
    is_selected: fn(&LinkFault) -> bool,
) -> Option<u64> {
    let now_ms = report.wall_ms;
    let cuts = report.list.links.iter().filter(|it| it.cut && it.peer == peer && is_selected(it));
    let active = cuts.filter(|rule| rule.when.is_none_or(|when| when.is_active_at(now_ms)));
    let ends = active.map(|rule| rule.when?.next_change_after(now_ms));
    ends.map(|end_ms| end_ms.map_or(u64::MAX, |end_ms| end_ms - now_ms)).max()
}

/// Ends the console's earlier isolation, and isolates the node or datacenter `name` if given.
pub(crate) async fn set_isolated(client: &Client, name: Option<&str>) -> HttpResult<()> {
    let view = client.view();
    let members: Vec<NodeId> = view.member_ids().collect();
    let groups = groups(&view);
    let inside = match name {
        None => &[][..],
        Some(name) => groups.get(name).ok_or_else(|| {
            let choices = groups.keys().map(String::as_str).join(", ");
            HttpProblem::bad_request(format!("cannot isolate `{name}`; expected one of {choices}"))
        })?,
    };
    let update_node = async |node: NodeId| {
        let report = client.faults(node, None, CHANGE_TIMEOUT).await?;
        let mut list = report.list;
        let now_ms = report.wall_ms;
        list.links.retain(|rule| rule.name != FAULT_NAME);
        let is_cut = |other: &NodeId| inside.contains(other) != inside.contains(&node);
        let until_ms = now_ms + ISOLATION_DURATION.as_millis() as u64;
        let when = Some(FaultWindow { from_ms: now_ms, until_ms: Some(until_ms), every_ms: None });
        list.links.extend(members.iter().filter(|other| is_cut(other)).map(|other| LinkFault {
            cut: true,
            when,
            ..LinkFault::new(*other, FAULT_NAME)
        }));
        client.faults(node, Some(list), CHANGE_TIMEOUT).await
    };
    try_join_all(members.iter().map(|node| update_node(*node)))
        .await
        .map(drop)
        .map_err(HttpProblem::from_read)
}
