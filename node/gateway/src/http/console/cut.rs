//! Temporarily isolates a node from its peers to demonstrate the effect on reads and writes. This
//! requires nodes started with `--allow-faults` and an operator certificate. Clients can still
//! reach every node.

use std::{collections::BTreeMap, time::Duration};

use atoll_client::{Client, NodeId};
use atoll_wire::{
    FaultsReport,
    faults::{FaultWindow, LinkFault},
};
use futures_util::future::{join_all, try_join_all};

use crate::http::problem::{HttpProblem, RequestKind};

/// Long enough to try a write and a read and to study the result. The fault then expires.
const ISOLATION_DURATION: Duration = Duration::from_secs(30);

/// The timeout of a request to a node.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// The name of the fault in a node's fault list, which `atoll testnet fault ls` and `heal`
/// recognize.
const FAULT_NAME: &str = "partition";

/// Returns the isolated nodes and the remaining seconds for each. Returns `None` if fault injection
/// is disabled or not permitted for this client.
pub(crate) async fn isolated_nodes(client: &Client) -> Option<BTreeMap<String, f64>> {
    let members: Vec<NodeId> = client.view().members().iter().map(|member| member.id).collect();
    let fetch_faults = |node: &NodeId| client.faults(*node, None, NODE_TIMEOUT);
    let reports = join_all(members.iter().map(fetch_faults)).await;
    let reports: Vec<(NodeId, FaultsReport)> = members
        .iter()
        .zip(reports)
        .filter_map(|(node, reports)| Some((*node, reports.ok()?)))
        .collect();
    let remaining = |(node, report): &(NodeId, FaultsReport)| {
        let cuts = report.list.links.iter().filter(|rule| rule.cut);
        let until = cuts.filter_map(|rule| match rule.when {
            Some(when) => when.until_ms.filter(|_| when.is_active_at(report.wall_ms)),
            None => Some(u64::MAX),
        });
        let until: Vec<u64> = until.collect();
        let is_isolated = until.len() + 1 >= members.len();
        let ms = until.into_iter().min()?.saturating_sub(report.wall_ms);
        is_isolated.then(|| (node.to_string(), Duration::from_millis(ms).as_secs_f64()))
    };
    (!reports.is_empty()).then(|| reports.iter().filter_map(remaining).collect())
}

/// Isolates the node `cut`, if given, and reconnects any previously isolated node.
pub(crate) async fn set_isolated(client: &Client, cut: Option<NodeId>) -> Result<(), HttpProblem> {
    let members: Vec<NodeId> = client.view().members().iter().map(|member| member.id).collect();
    let update_node = async |node: NodeId| {
        let report = client.faults(node, None, NODE_TIMEOUT).await?;
        let (mut list, now_ms) = (report.list, report.wall_ms);
        list.links.retain(|rule| rule.name != FAULT_NAME);
        let is_cut =
            |other: &NodeId| *other != node && cut.is_some_and(|cut| cut == node || cut == *other);
        let until_ms = now_ms + ISOLATION_DURATION.as_millis() as u64;
        let when = Some(FaultWindow { from_ms: now_ms, until_ms: Some(until_ms), every_ms: None });
        list.links.extend(members.iter().filter(|other| is_cut(other)).map(|other| LinkFault {
            cut: true,
            when,
            ..LinkFault::new(*other, FAULT_NAME)
        }));
        client.faults(node, Some(list), NODE_TIMEOUT).await
    };
    let changed = try_join_all(members.iter().map(|node| update_node(*node))).await;
    changed.map(drop).map_err(|error| HttpProblem::from_error(RequestKind::Read, &error))
}
