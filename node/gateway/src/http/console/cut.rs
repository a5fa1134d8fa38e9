//! A node is cut off from the others for a while, so that somebody can see what becomes of reads and writes. Only nodes that were started with
//! `--allow-faults` take that, and only from an operator; clients reach every node as before.

use std::{collections::BTreeMap, time::Duration};

use atoll_client::{Client, NodeId};
use atoll_wire::{
    FaultsReport,
    faults::{LinkFault, When},
};
use futures_util::future::{join_all, try_join_all};

use crate::http::problem::{Asked, Problem};

/// Long enough to write, to read, and to read why. Nodes heal by themselves.
const LASTS: Duration = Duration::from_secs(30);

/// How long a node may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);

/// What cuts are called in a node's list of faults, so that `atoll testnet fault ls` and `heal` know them.
const NAME: &str = "partition";

/// Who is cut off from all others, and for how many seconds more. `None`: no node may be broken on purpose, or not by us.
pub(crate) async fn now(client: &Client) -> Option<BTreeMap<String, f64>> {
    let members: Vec<NodeId> = client.view().members().iter().map(|member| member.id).collect();
    let ask = |node: &NodeId| client.faults(*node, None, ANSWER_LIMIT);
    let told = join_all(members.iter().map(ask)).await;
    let told: Vec<(NodeId, FaultsReport)> =
        members.iter().zip(told).filter_map(|(node, told)| Some((*node, told.ok()?))).collect();
    let left = |(node, report): &(NodeId, FaultsReport)| {
        let cuts = report.list.links.iter().filter(|rule| rule.cut);
        let until = cuts.filter_map(|rule| match rule.when {
            Some(when) => when.until_ms.filter(|_| when.is_at(report.wall_ms)),
            None => Some(u64::MAX),
        });
        let until: Vec<u64> = until.collect();
        let is_alone = until.len() + 1 >= members.len();
        let ms = until.into_iter().min()?.saturating_sub(report.wall_ms);
        is_alone.then(|| (node.to_string(), Duration::from_millis(ms).as_secs_f64()))
    };
    (!told.is_empty()).then(|| told.iter().filter_map(left).collect())
}

/// Cuts a node off from all others. Whoever was cut off before is so no more.
pub(crate) async fn change(client: &Client, cut: Option<NodeId>) -> Result<(), Problem> {
    let members: Vec<NodeId> = client.view().members().iter().map(|member| member.id).collect();
    let change = async |node: NodeId| {
        let report = client.faults(node, None, ANSWER_LIMIT).await?;
        let (mut list, now_ms) = (report.list, report.wall_ms);
        list.links.retain(|rule| rule.name != NAME);
        let is_cut =
            |other: &NodeId| *other != node && cut.is_some_and(|cut| cut == node || cut == *other);
        let until_ms = now_ms + LASTS.as_millis() as u64;
        let when = Some(When { from_ms: now_ms, until_ms: Some(until_ms), every_ms: None });
        list.links.extend(members.iter().filter(|other| is_cut(other)).map(|other| LinkFault {
            cut: true,
            when,
            ..LinkFault::to(*other, NAME)
        }));
        client.faults(node, Some(list), ANSWER_LIMIT).await
    };
    let changed = try_join_all(members.iter().map(|node| change(*node))).await;
    changed.map(drop).map_err(|error| Problem::of(Asked::Read, &error))
}
