//! The charts and events of the Cluster page.
//!
//! Each node records its own history (see [`atoll_wire::history`]). The gateway fetches the new
//! part only when a console asks for it, so it sends nothing while no console is open. It keeps
//! what it has fetched, which lets the console show the past of a node that has failed since.

mod charts;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use atoll_client::{Client, NodeId};
use atoll_output::object;
use atoll_wire::history::{
    HISTORY_EVENTS_MAX, HISTORY_SAMPLES, HISTORY_STEPS_MS, HistoryEvent, HistoryEventKind as Kind,
    HistoryQuery, HistoryReport, HistorySample,
};
use futures_util::future::join_all;
use itertools::Itertools;
use parking_lot::Mutex;
use serde::Serialize;

use self::charts::Window;
use crate::http::problem::HttpProblem;

/// The timeout of a request to a node.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// The time for which fetched samples are reused, regardless of the number of viewers.
const CACHE_TTL: Duration = Duration::from_secs(2);

/// The number of replies that hold the largest possible series.
const PAGES_MAX: usize = 40;

/// The history of all nodes, as far as it has been fetched.
#[derive(Default)]
pub(crate) struct HistoryCache {
    /// Lets concurrent viewers share one fetch.
    fetching: tokio::sync::Mutex<()>,
    state: Mutex<ClusterHistory>,
}

#[derive(Default)]
struct ClusterHistory {
    nodes: BTreeMap<NodeId, NodeHistory>,
    fetched_at: [Option<Instant>; HISTORY_STEPS_MS.len()],
    /// The median of the nodes' clocks at the last fetch, in milliseconds since 1970.
    now_ms: u64,
}

#[derive(Default)]
struct NodeHistory {
    /// The samples at each resolution, by their start.
    series: [BTreeMap<u64, HistorySample>; HISTORY_STEPS_MS.len()],
    /// The events, in the order in which the node recorded them.
    events: Vec<HistoryEvent>,
}

impl HistoryCache {
    /// Returns the charts of the last `seconds` for the cluster and, if `by_node`, for each node,
    /// and the recent events. Events of buckets that fail `may_read` are omitted.
    pub(crate) async fn document(
        &self,
        client: &Client,
        seconds: u64,
        by_node: bool,
        may_read: impl Fn(&str) -> bool,
    ) -> Result<impl Serialize, HttpProblem> {
        let range_ms = seconds.saturating_mul(1000);
        let resolution = HISTORY_STEPS_MS
            .iter()
            .position(|step| (*step..=step * HISTORY_SAMPLES).contains(&range_ms))
            .ok_or_else(|| HttpProblem::bad_request("the range must be 5 to 86400 seconds"))?;
        let members: Vec<NodeId> = client.view().member_ids().collect();
        self.refresh(client, &members, resolution).await;
        let state = self.state.lock();
        let window = Window::new(resolution, range_ms, state.now_ms);
        let node_chart = |(id, node)| (NodeId::to_string(id), window.chart(&[(node, false)]));
        let all = state.nodes.iter().map(|(id, it)| (it, members.contains(id))).collect_vec();
        Ok(object! {
            now_ms: state.now_ms,
            start_ms: window.start_ms,
            step_ms: window.step_ms,
            members: members.iter().map(NodeId::to_string).collect_vec(),
            cluster: window.chart(&all),
            ?nodes: by_node.then(|| state.nodes.iter().map(node_chart).collect::<BTreeMap<_, _>>()),
            events: merge(&state.nodes, may_read),
        })
    }

    async fn refresh(&self, client: &Client, members: &[NodeId], resolution: usize) {
        let _turn = self.fetching.lock().await;
        if self.state.lock().fetched_at[resolution].is_some_and(|at| at.elapsed() < CACHE_TTL) {
            return;
        }
        let mut clocks: Vec<u64> =
            join_all(members.iter().map(|id| self.fetch(client, *id, resolution)))
                .await
                .into_iter()
                .flatten()
                .collect();
        clocks.sort_unstable();
        let mut state = self.state.lock();
        state.now_ms =
            clocks.get(clocks.len() / 2).copied().unwrap_or_else(|| client.time().now_ms());
        state.fetched_at[resolution] = Some(Instant::now());
        state.forget_former_members(members);
    }

    /// Fetches what is new on one node. Returns the node's time, or `None` if it did not respond.
    async fn fetch(&self, client: &Client, id: NodeId, resolution: usize) -> Option<u64> {
        let mut query = self.state.lock().nodes.entry(id).or_default().next_query(resolution);
        for _ in 0..PAGES_MAX {
            let report = client.node_history(id, query.clone(), NODE_TIMEOUT).await.ok()?;
            let next = report.samples.last().filter(|_| report.has_more).map(|it| it.start_ms);
            let wall_ms = report.wall_ms;
            self.state.lock().nodes.entry(id).or_default().merge(resolution, report);
            let Some(last_ms) = next else { return Some(wall_ms) };
            query.samples_from_ms = last_ms.saturating_add(1);
            query.events_from_ms = u64::MAX;
        }
        None
    }
}

impl ClusterHistory {
    /// Removes the nodes that have left and have no sample within the longest range.
    fn forget_former_members(&mut self, members: &[NodeId]) {
        let oldest_ms = self.now_ms.saturating_sub(HISTORY_STEPS_MS[2] * HISTORY_SAMPLES);
        self.nodes.retain(|id, node| {
            let mut latest = node.series.iter().filter_map(BTreeMap::last_key_value);
            members.contains(id) || latest.any(|(start_ms, _)| *start_ms >= oldest_ms)
        });
    }
}

impl NodeHistory {
    /// Returns a query that starts at the last known sample, which may have grown since.
    fn next_query(&self, resolution: usize) -> HistoryQuery {
        HistoryQuery {
            resolution: resolution as u8,
            samples_from_ms: self.series[resolution].last_key_value().map_or(0, |(at, _)| *at),
            events_from_ms: self.events.last().map_or(0, |event| event.at_ms),
        }
    }

    fn merge(&mut self, resolution: usize, mut report: HistoryReport) {
        let series = &mut self.series[resolution];
        let now_ms = report.wall_ms;
        series.extend(report.samples.into_iter().map(|sample| (sample.start_ms, sample)));
        // Entries are in the future if the node's clock was set back, and would hide newer ones.
        series.retain(|start_ms, _| *start_ms <= now_ms);
        self.events.retain(|event| event.at_ms <= now_ms);
        while series.len() as u64 > HISTORY_SAMPLES {
            series.pop_first();
        }
        // The report repeats the events from the time of the last known one. They replace the known
        // ones, because equal events at one time are not duplicates.
        report.events.retain(|event| event.at_ms <= now_ms);
        if let Some(from_ms) = report.events.iter().map(|event| event.at_ms).min() {
            self.events.retain(|event| event.at_ms < from_ms);
        }
        self.events.append(&mut report.events);
        self.events.drain(..self.events.len().saturating_sub(HISTORY_EVENTS_MAX));
    }
}

// Merges the events of all nodes, most of which every node has observed, into one list.

/// The number of events that the console receives.
const EVENTS_MAX: usize = 200;

/// The time within which the nodes normally notice the same change. A node that notices a failure
/// later gets its own event, because it may have seen another failure.
const DETECTION_MS: u64 = 3000;

/// A change, at the time of its first observation.
#[derive(Debug, Serialize)]
struct ClusterEvent {
    at_ms: u64,
    kind: Kind,
    node: Option<String>,
    detail: String,
    observers: Vec<String>,
}

/// Returns the newest events first. Events of buckets that fail `may_read` are omitted.
fn merge(
    nodes: &BTreeMap<NodeId, NodeHistory>,
    may_read: impl Fn(&str) -> bool,
) -> Vec<ClusterEvent> {
    let mut observations: Vec<(&HistoryEvent, NodeId)> =
        nodes.iter().flat_map(|(id, node)| node.events.iter().map(|event| (event, *id))).collect();
    observations.retain(|(event, _)| {
        !matches!(event.kind, Kind::BucketCreated | Kind::BucketDropped) || may_read(&event.detail)
    });
    observations.sort_by_key(|(event, _)| event.at_ms);
    let mut merged = Vec::<ClusterEvent>::new();
    // For each change, the indexes of the events to which further observations may belong.
    let mut open = BTreeMap::<(Kind, u32, &str), Vec<usize>>::new();
    for (HistoryEvent { at_ms, kind, node, detail }, observer) in observations {
        // An observation never belongs to an event that has been reversed since.
        match kind {
            Kind::Down => drop(open.remove(&(Kind::Up, *node, detail))),
            Kind::Up => drop(open.remove(&(Kind::Down, *node, detail))),
            Kind::LeaderChanged => open.retain(|other, _| other.0 != *kind || other.1 == *node),
            _ => {}
        }
        let observer = observer.to_string();
        let candidates = open.entry((*kind, *node, detail)).or_default();
        // A node that was down learns of other changes when it returns, however late that is.
        let may_be_late = !matches!(kind, Kind::Down | Kind::Up | Kind::Draining);
        let same = candidates.iter().find(|index| {
            let event = &merged[**index];
            let is_recent = at_ms - event.at_ms <= DETECTION_MS;
            let is_latest = candidates.last() == Some(index);
            !event.observers.contains(&observer) && (is_recent || may_be_late && is_latest)
        });
        if let Some(index) = same {
            merged[*index].observers.push(observer);
            continue;
        }
        candidates.push(merged.len());
        merged.push(ClusterEvent {
            at_ms: *at_ms,
            kind: *kind,
            node: (*node != 0).then(|| NodeId(*node).to_string()),
            detail: detail.clone(),
            observers: vec![observer],
        });
    }
    merged.into_iter().rev().take(EVENTS_MAX).collect()
}
