//! Answers `atoll top`, and logs why the node cannot serve all requests.

use itertools::Itertools;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use atoll_metrics::process;
use atoll_ring::NodeId;
use atoll_transport::{Caller, memory_limit};
use atoll_wire::{
    BucketId, Failure, Tenant,
    activity::{ActivityQuery, ActivityReply, ActivityReport, ResourceCounts, TenantUsage},
};
use tokio::time::Instant;

use super::Node;
use crate::{catalog::permissions, request::bucket_activity::WINDOW, storage::Store as _};

/// The interval at which the node checks what it is waiting for.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which it repeats an unchanged reason.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The readings of the node's counters at the start of the previous and the current window.
pub(super) type ResourceReadings = parking_lot::Mutex<[(Instant, Reading); 2]>;

/// The node's counters at one time.
#[derive(Clone, Default)]
pub(super) struct Reading {
    resources: ResourceCounts,
    tenants: BTreeMap<Tenant, TenantUsage>,
}

impl Node {
    /// Sets the duration from which a request is logged.
    pub fn set_slow_threshold(&self, threshold: Duration) {
        self.slow_log.threshold_ms.store(atoll_wire::millis_u32(threshold), Relaxed);
    }

    pub(super) fn report_activity(
        &self,
        caller: &Caller,
        query: &ActivityQuery,
    ) -> Result<ActivityReply, Failure> {
        if let Some(ms) = query.slow_threshold_ms {
            self.slow_log.threshold_ms.store(ms, Relaxed);
            tracing::info!(ms, "changed the threshold of the slow-request log");
        }
        let may_read = permissions::readable_buckets(&self.permissions, caller)?;
        let requested = query.buckets.as_chunks().0.iter().map(|id| BucketId(*id));
        let visible: BTreeSet<BucketId> = requested.filter(|bucket| may_read(*bucket)).collect();
        let now = self.clock.now();
        let is_visible = |bucket: &BucketId| visible.contains(bucket);
        let (since, earlier) = self.resource_readings.lock()[0].clone();
        let is_surveyed = !visible.is_empty() && self.replica.lifecycle.actor().is_some();
        let survey = is_surveyed.then(|| self.surveys.report(&self.replica, is_visible));
        let report = ActivityReport {
            slow_requests: self.slow_log.entries(now, is_visible),
            slow_threshold_ms: self.slow_log.threshold_ms.load(Relaxed),
            survey: survey.unwrap_or_default(),
            resources: self.resource_counts().since(&earlier.resources),
            resources_span_ms: (now - since).as_millis() as u64,
            resident_bytes: process::resident_bytes().unwrap_or(0),
            memory_limit_bytes: memory_limit::get().map(|bytes| bytes as u64),
            ..self.bucket_activity.report(now, is_visible)
        };
        // The names of the tenants are no business of a caller that is confined to some buckets.
        let registry = self.replica.buckets.registry();
        let mut live = registry.user_entries().filter(|(_, it)| !it.dropped && !it.is_staged);
        let sees_all = live.all(|(bucket, _)| is_visible(&bucket));
        let mut tenants = self.admission.usage();
        tenants.retain(|tenant, usage| {
            usage.combine(
                earlier.tenants.get(tenant).copied().unwrap_or_default(),
                u64::saturating_sub,
            );
            sees_all && usage.requests > 0
        });
        let report = atoll_wire::to_postcard(&(&report, &report.shapes, tenants));
        Ok(ActivityReply { report: report.into() })
    }

    pub(super) fn resource_counts(&self) -> ResourceCounts {
        let packets = |peer: NodeId| {
            let counts = self.cluster.bytes_exchanged(peer);
            (peer.0, counts.packets_sent, counts.packets_lost)
        };
        let syncs = self.disk().sync_times();
        ResourceCounts {
            syncs: syncs.count(),
            sync_micros: syncs.sum().as_micros() as u64,
            stall_micros: self.disk().guard().engine_stats().stalled.as_micros() as u64,
            packets: self.cluster.others().into_iter().map(packets).collect(),
        }
    }

    /// Reads the counters once per window, and logs what the node is waiting for.
    pub(super) async fn observe(self: Arc<Self>) {
        let mut logged = String::new();
        let mut logged_at = self.clock.now();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let now = self.clock.now();
            if now >= self.resource_readings.lock()[1].0 + WINDOW {
                let counts =
                    Reading { resources: self.resource_counts(), tenants: self.admission.usage() };
                let mut readings = self.resource_readings.lock();
                readings[0] = std::mem::replace(&mut readings[1], (now, counts));
            }
            let reasons = self.waiting_reasons().join("; ");
            if reasons.is_empty() && !logged.is_empty() {
                tracing::info!("no longer waiting: this node counts toward all quorums");
            } else if reasons != logged
                || (!reasons.is_empty() && now >= logged_at + REPEAT_INTERVAL)
            {
                tracing::info!("waiting for: {reasons}");
            } else {
                continue;
            }
            logged = reasons;
            logged_at = now;
        }
    }

    /// Describes each condition that keeps a serving node from some requests or quorums. The
    /// process logs what a node waits for before it serves.
    fn waiting_reasons(&self) -> Vec<String> {
        if self.replica.lifecycle.actor().is_none() {
            return Vec::new();
        }
        let names = |peers: Vec<NodeId>| (!peers.is_empty()).then(|| peers.iter().join(", "));
        let trust = self.replica.trust.report();
        let mut down = self.cluster.others();
        down.retain(|peer| !self.cluster.failure_detector.is_up(*peer));
        let reasons = [
            names(down).map(|peers| format!("a connection to {peers}")),
            names(self.replica.trust.unsynchronized_peers().into_iter().collect())
                .map(|peers| format!("the comparison of its data with {peers} after the start")),
            names(trust.waits_for.into_iter().collect())
                .map(|peers| format!("{peers}, without which it cannot verify its data")),
            (trust.unverified_partitions > 0)
                .then(|| format!("the repair of its partitions ({})", trust.reason)),
            self.cluster.time.now_ms().err().map(|_| "a node that confirms its clock".into()),
        ];
        reasons.into_iter().flatten().collect()
    }
}
