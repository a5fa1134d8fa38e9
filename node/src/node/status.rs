//! Collects the node's status report.

use atoll_metrics::process;
use atoll_transport::Handler as _;
use atoll_wire::NodeStatus;

use super::Node;

impl Node {
    pub(super) fn status(&self) -> NodeStatus {
        let tombstones = self.replica.trees.tombstones(None);
        let trust = self.replica.trust.report();
        let gc_status = self.collector.status();
        NodeStatus {
            node: self.cluster.id.0,
            incarnation: self.replica.lifecycle.incarnation(),
            epoch: self.epoch().0,
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_ms: u64::try_from((self.clock.now() - self.started).as_millis()).unwrap_or(0),
            wall_ms: self.cluster.time.local_ms(),
            clock_ahead_ms: self.cluster.time.ahead_ms(),
            clock_problem: self.cluster.time.skew_problem(),
            resident_bytes: process::resident_bytes().unwrap_or(0),
            cpu_micros: process::cpu_time().map_or(0, |time| time.as_micros() as u64),
            keys: self.replica.trees.all_keys(),
            disk_bytes: self.replica.disk.disk_bytes(),
            free_bytes: self.replica.disk_space.free_bytes(),
            read_only: self.replica.disk_space.read_only(),
            certificate_expires_ms: self.certificate.expires_ms(),
            certificate_problem: self.certificate.problem(),
            trust: self.certificate.trust(),
            durable_sequence: self.replica.disk.commit(),
            starting_reason: self.replica.lifecycle.startup_status(),
            recovery_reason: trust.reason,
            unverified_partitions: u32::try_from(trust.unverified_partitions).unwrap_or(u32::MAX),
            unverified_keys: trust.quarantined_keys as u64,
            quarantined_ranges: trust.quarantined_ranges as u64,
            is_draining: self.restart.is_announced(),
            tombstones: tombstones.to_collect + tombstones.permanent,
            scrubbed: self.repair.scrubbed.rows(),
            scrubs: self.repair.scrubbed.scrubs(),
            hints: self.replica.hints.total(),
            hint_bytes: self.replica.hints.bytes(),
            hints_refused: self.replica.hints.refused(),
            disk_reads: self.replica.disk.read_counts().pooled,
            blocking_reads: self.replica.disk.read_counts().blocking,
            corrupt_records: self.replica.corrupt_count(),
            repaired: self.coordinator.repair_count(),
            exchanged: self.repair.exchanged(),
            compared_ms_ago: self.repair.compared_ms_ago(),
            writes: self.request_stats.write_count(),
            reads: self.request_stats.read_count(),
            hedges: self.coordinator.hedge.sent(),
            write_times: self.request_stats.write_times(),
            read_times: self.request_stats.read_times(),
            unmet: self.request_stats.unmet(),
            reads_behind: self.request_stats.reads_behind(),
            peers: self.cluster.failure_detector.status(|peer| self.replica.hints.count(peer)),
            datacenters: self.cluster.datacenter_traffic(|target| self.replica.hints.count(target)),
            unconfirmed: self
                .replica
                .trust
                .unsynchronized_peers()
                .iter()
                .map(|peer| peer.0)
                .collect(),
            waits_for: trust.waits_for.iter().map(|peer| peer.0).collect(),
            collected: gc_status.collected,
            expired: gc_status.expired,
            gc_lag_ms: gc_status.lag_ms,
            gc_blocked_reason: gc_status.blocker,
            gc_blockers: gc_status.blockers,
        }
    }
}
