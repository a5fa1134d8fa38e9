//! Records the node's recent statistics and events for the web console.
//!
//! A node reads only its own state, so recording causes no network traffic. Gateways fetch the
//! history while a console is open. `series` stores it, and `events` detects the changes.

mod events;
mod series;

use std::{sync::Arc, time::Duration};

use atoll_transport::Caller;
use atoll_wire::history::{
    HISTORY_STEPS_MS, HistoryEventKind, HistoryQuery, HistoryReport, HistorySample,
};
use bytes::Bytes;

use self::events::Observation;
pub(super) use self::series::History;
use super::Node;
use crate::{catalog::permissions, storage::meta, threads::Scope};

/// The interval between two checks for events.
const TICK_MS: u64 = 1000;

impl Node {
    /// Starts recording statistics and events until the node stops. `saved` is an earlier result of
    /// [`Node::save_history`]. It is ignored if it is corrupt or belongs to another node.
    pub fn record_history(self: &Arc<Self>, saved: Option<Bytes>) {
        let saved = saved
            .and_then(|sealed| meta::open(&self.history_label(), &sealed).ok())
            .and_then(|bytes| postcard::from_bytes::<History>(&bytes).ok());
        let (kind, detail) = match &saved {
            None => (HistoryEventKind::Started, ""),
            Some(history) if history.ends_with_stop() => (HistoryEventKind::Restarted, ""),
            Some(_) => (HistoryEventKind::Restarted, "after an unclean stop"),
        };
        let mut history = saved.unwrap_or_default();
        history.measure(self.cluster.time.local_ms(), self.totals());
        *self.history.lock() = history;
        self.record_own_event(kind, detail);
        self.tasks.spawn_in(Scope::Shared, record_loop(self.clone()));
    }

    /// Returns the history with a checksum. If `is_stopping`, it first records the stop.
    pub fn save_history(&self, is_stopping: bool) -> Bytes {
        if is_stopping {
            self.measure(self.cluster.time.local_ms());
            self.record_own_event(HistoryEventKind::Stopped, "");
        }
        let bytes = atoll_wire::to_postcard(&*self.history.lock());
        meta::write(self.history_label(), &bytes).value.unwrap_or_default()
    }

    /// Records an event that concerns this node.
    pub(super) fn record_own_event(&self, kind: HistoryEventKind, detail: &str) {
        self.history.lock().add_event(
            self.cluster.time.local_ms(),
            kind,
            self.cluster.id.0,
            detail,
        );
    }

    /// Returns the history, without the events of buckets on which the caller has no right.
    pub(super) fn history_report(&self, caller: &Caller, query: &HistoryQuery) -> HistoryReport {
        let is_visible = permissions::visible_names(&self.permissions, caller);
        let mut report = self.history.lock().report(query, self.cluster.time.local_ms());
        report.events.retain(|event| {
            !matches!(event.kind, HistoryEventKind::BucketCreated | HistoryEventKind::BucketDropped)
                || is_visible(&event.detail)
        });
        report
    }

    /// Returns the text that the checksum of a saved history also covers.
    fn history_label(&self) -> Bytes {
        format!("history of {} in {}", self.cluster.id, self.view().cluster()).into()
    }

    fn measure(&self, now_ms: u64) {
        let totals = self.totals();
        self.history.lock().measure(now_ms, totals);
    }

    /// Returns the counters since the start of the process, and the current gauges.
    fn totals(&self) -> HistorySample {
        HistorySample {
            hints: self.replica.hints.total(),
            disk_bytes: self.replica.disk.disk_bytes(),
            ..self.request_stats.totals()
        }
    }
}

/// Wakes at every full second of the wall clock, so that the samples of all nodes line up.
async fn record_loop(node: Arc<Node>) {
    let step = HISTORY_STEPS_MS[0];
    let mut interval = node.cluster.time.local_ms() / step;
    let mut observed = None;
    loop {
        let pause = TICK_MS - node.cluster.time.local_ms() % TICK_MS;
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let now_ms = node.cluster.time.local_ms();
        if now_ms / step != interval {
            node.measure(now_ms);
            interval = now_ms / step;
        }
        // A starting node catches up with old changes, which are not events.
        if node.replica.lifecycle.actor().is_some() {
            let (next, changes) = Observation::take(&node, observed.take());
            observed = Some(next);
            let mut history = node.history.lock();
            for (kind, subject, detail) in changes {
                history.add_event(now_ms, kind, subject, &detail);
            }
        }
    }
}
