//! The Prometheus metrics of a node. They are computed from local state alone, so a scrape sends no
//! message and succeeds while all other nodes are down.

use std::{
    fmt::Display,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use atoll_metrics::{Metric, MetricDescription, Samples, counter, gauge, histogram, seconds};
use atoll_ring::{DatacenterSet, NodeId, Replication, View};
use atoll_transport::memory_limit;
use atoll_wire::{
    BucketId, DatacenterTraffic, NodeStatus,
    activity::{ResourceCounts, TenantUsage},
    bucket::{IndexFormat, LeftOut, MissedGoals, Omission, Registry},
    traffic::TrafficCounts,
};
use itertools::Itertools;

use super::Node;
use crate::{
    config::BucketSeries,
    coordinate::traffic::BucketTraffic,
    membership::LogStatus,
    request::bucket_activity::BucketTotals,
    storage::{EngineStats, Store as _},
};

/// The state from which one scrape is computed.
struct NodeSnapshot {
    node: Arc<Node>,
    view: Arc<View>,
    registry: Registry,
    status: NodeStatus,
    raft: LogStatus,
    engine: EngineStats,
    resources: ResourceCounts,
    /// The totals of the requests, by the value of the label `bucket`.
    buckets: Vec<(String, Arc<BucketTotals>)>,
    series: BucketSeries,
}

/// Adds one sample for each other datacenter.
fn per_datacenter<T: Display>(
    source: &NodeSnapshot,
    out: &mut Samples,
    value: impl Fn(&DatacenterTraffic) -> T,
) {
    for other in &source.status.datacenters {
        out.add(&[("datacenter", other.datacenter.as_str())], value(other));
    }
}

/// Adds a sample with the label `peer`.
fn add_peer(out: &mut Samples, peer: u32, value: impl Display) {
    out.add(&[("peer", &NodeId(peer).to_string())], value);
}

const METRICS: &[Metric<NodeSnapshot>] = &[
    gauge(
        "atoll_node_info",
        "Always 1. The labels `node`, `zone` and `cluster` identify the node.",
        |NodeSnapshot { node, view, .. }, out| {
            let zone = view.member(node.id()).map_or("", |member| &member.zone);
            let node = node.id().to_string();
            let cluster = view.cluster().to_string();
            out.add(&[("node", &node), ("zone", zone), ("cluster", &cluster)], 1);
        },
    ),
    counter(
        "atoll_requests_total",
        "Requests received from clients, by `op` (read, write, strong_write, transaction, list, \
         range, batch, watch, find) and `outcome` (ok, conflict, invalid, denied, overloaded, \
         redirected, unavailable, error).",
        |source, out| source.node.request_outcomes.export_counts(out),
    ),
    histogram(
        "atoll_request_duration_seconds",
        "Time from the arrival of a client's request to its reply, by `op`, for all outcomes.",
        |source, out| source.node.request_outcomes.export_latencies(out),
    ),
    counter(
        "atoll_bucket_requests_total",
        "Permitted requests from clients, by `bucket`. The first 100 buckets in use have their own \
         series, and the others share the label `*`.",
        |source, out| source.export_buckets(out, |totals| totals.requests.load(Relaxed)),
    ),
    counter(
        "atoll_bucket_errors_total",
        "Those requests to a `bucket` whose outcome was overloaded, unavailable or error.",
        |source, out| source.export_buckets(out, |totals| totals.errors.load(Relaxed)),
    ),
    histogram(
        "atoll_bucket_request_duration_seconds",
        "Duration of the requests to a `bucket`, except those that wait for a change.",
        |source, out| {
            for (name, totals) in &source.buckets {
                out.histogram(&[("bucket", name)], &totals.latencies);
            }
        },
    ),
    counter(
        "atoll_tenant_requests_total",
        "Requests of each `tenant`, which is a user or `token:NAME`.",
        |source, out| source.export_tenants(out, |usage| usage.requests),
    ),
    counter(
        "atoll_tenant_cost_total",
        "Cost of the completed requests of a `tenant`, in the units of its rate limit.",
        |source, out| source.export_tenants(out, |usage| usage.cost),
    ),
    counter(
        "atoll_tenant_refused_total",
        "Requests of a `tenant` that exceeded its rate limit or waited too long to start.",
        |source, out| source.export_tenants(out, |usage| usage.refused),
    ),
    gauge(
        "atoll_bucket_goals_missed",
        "1 while a `bucket` misses `goals`. `remedy` has the options that would meet them, if any.",
        |source, out| {
            for MissedGoals { bucket, goals, remedy } in &source.status.missed_goals {
                let Some(name) = source.shown_name(*bucket) else { continue };
                let goals = goals.iter().join(", ");
                let remedy = remedy.as_deref().unwrap_or("");
                out.add(&[("bucket", name), ("goals", &goals), ("remedy", remedy)], 1);
            }
        },
    ),
    gauge(
        "atoll_index_left_out_records",
        "Records on this node that a secondary `index` of a `bucket` has left out, by `reason` \
         (not_json, too_many_values, wrong_type, missing).",
        NodeSnapshot::export_left_out,
    ),
    counter(
        "atoll_slow_requests_total",
        "Requests that reached the threshold of the slow-request log, whether logged or not.",
        |source, out| out.set(source.node.slow_log.slow_count.load(Relaxed)),
    ),
    counter(
        "atoll_write_stalls_total",
        "Commits that the storage engine delayed because flushes, compaction or garbage collection \
         were behind.",
        |source, out| out.set(source.engine.stalls),
    ),
    counter("atoll_write_stall_seconds_total", "Total time of those delays.", |source, out| {
        out.set(source.engine.stalled.as_secs_f64());
    }),
    gauge(
        "atoll_compaction_backlog_bytes",
        "Size of the SSTables that are due for compaction.",
        |source, out| out.set(source.engine.compaction_backlog_bytes),
    ),
    gauge(
        "atoll_tables_per_lookup",
        "The most SSTables that a read may have to check. Writes are delayed above 15.",
        |source, out| out.set(source.engine.tables_per_lookup),
    ),
    gauge(
        "atoll_garbage_bytes",
        "Overwritten and deleted data whose disk space has not been reclaimed yet.",
        |source, out| out.set(source.engine.garbage_bytes),
    ),
    gauge(
        "atoll_table_index_bytes",
        "Size of the Bloom filters and block indexes of all tables.",
        |source, out| out.set(source.engine.index_bytes),
    ),
    gauge(
        "atoll_table_index_cached_bytes",
        "The part of the Bloom filters and block indexes that is in memory.",
        |source, out| out.set(source.engine.cached_index_bytes),
    ),
    gauge(
        "atoll_memory_limit_bytes",
        "The memory limit of the process, if it has one.",
        |_, out| {
            memory_limit::get().into_iter().for_each(|bytes| out.set(bytes));
        },
    ),
    gauge(
        "atoll_memory_exhausted",
        "Whether the node admits fewer requests because it is close to its memory limit.",
        |_, out| out.flag(memory_limit::is_exhausted()),
    ),
    histogram(
        "atoll_fsync_duration_seconds",
        "Duration of the fsync of a commit.",
        |source, out| {
            out.histogram(&[], source.node.disk().sync_times());
        },
    ),
    counter(
        "atoll_reads_behind_total",
        "Reads in which an owner returned stale data.",
        |source, out| out.set(source.status.reads_behind),
    ),
    counter(
        "atoll_sampled_reads_total",
        "Completed reads of a `bucket` that were compared with all replicas.",
        |source, out| source.export_sampled(out, |counts| counts.sampled),
    ),
    counter(
        "atoll_sampled_stale_reads_total",
        "Sampled reads of a `bucket` that missed a write acknowledged before they began.",
        |source, out| source.export_sampled(out, |counts| counts.stale),
    ),
    counter(
        "atoll_sampled_incomplete_reads_total",
        "Sampled reads of a `bucket` that an unreachable replica could not check at once.",
        |source, out| source.export_sampled(out, |counts| counts.incomplete),
    ),
    histogram(
        "atoll_sampled_staleness_seconds",
        "Time from the acknowledgement of the oldest missed write to the start of a sampled stale \
         read, by `bucket`.",
        |source, out| {
            source.for_each_sampled(|name, bucket| {
                out.histogram(&[("bucket", name)], &bucket.stale_by)
            });
        },
    ),
    counter(
        "atoll_estimated_reads_total",
        "Reads of a `bucket` that the sampled reads stand for.",
        |source, out| source.export_sampled(out, |counts| counts.estimated_reads),
    ),
    counter(
        "atoll_estimated_stale_reads_total",
        "Reads of a `bucket` that the sampled stale reads stand for. Divide its rate by that of \
         atoll_estimated_reads_total for the fraction of stale reads.",
        |source, out| source.export_sampled(out, |counts| counts.estimated_stale),
    ),
    counter(
        "atoll_bounded_reads_total",
        "Reads with a staleness bound, by `outcome` (one_replica, several_replicas, failed).",
        |source, out| {
            let counters = &source.node.replica.freshness.counters;
            out.add(&[("outcome", "one_replica")], counters.reads_from_one_replica.load(Relaxed));
            out.add(&[("outcome", "several_replicas")], counters.reads_from_several.load(Relaxed));
            out.add(&[("outcome", "failed")], counters.reads_failed.load(Relaxed));
        },
    ),
    counter(
        "atoll_staleness_operations_total",
        "Work done to prove freshness for reads with a staleness bound, by `kind`: poll (of a \
         peer's changes), fetch (of a missing change) or comparison (after a gap in the changes).",
        |source, out| {
            let counters = &source.node.replica.freshness.counters;
            out.add(&[("kind", "poll")], counters.polls.load(Relaxed));
            out.add(&[("kind", "fetch")], counters.fetches.load(Relaxed));
            out.add(&[("kind", "comparison")], counters.comparisons.load(Relaxed));
        },
    ),
    counter(
        "atoll_hedges_total",
        "Hedged (speculative) requests sent because an owner was slow.",
        |source, out| out.set(source.status.hedges),
    ),
    counter(
        "atoll_repaired_keys_total",
        "Keys repaired, `by` read (read repair) or comparison (anti-entropy).",
        |source, out| {
            out.add(&[("by", "read")], source.status.repaired);
            out.add(&[("by", "comparison")], source.status.exchanged);
        },
    ),
    gauge(
        "atoll_compared_age_seconds",
        "Time since every partition was last in sync with all other owners; absent if that has \
         not happened yet.",
        |source, out| {
            if source.status.compared_ms_ago != u64::MAX {
                out.set(seconds(source.status.compared_ms_ago));
            }
        },
    ),
    gauge(
        "atoll_record_cache_bytes",
        "Size of the cached records, with their digests and replies.",
        |source, out| {
            out.set(source.node.disk().cache_bytes());
        },
    ),
    gauge(
        "atoll_inbound_connections",
        "Open QUIC connections from clients and other nodes, including pooled connections.",
        |source, out| out.set(source.node.restart.connections.connection_count()),
    ),
    gauge("atoll_peers", "Other members, by `state` (up, down).", |source, out| {
        let up = source.status.peers.iter().filter(|peer| peer.up).count();
        out.add(&[("state", "up")], up);
        out.add(&[("state", "down")], source.status.peers.len() - up);
    }),
    gauge("atoll_peer_up", "Whether the node considers the `peer` up.", |source, out| {
        for peer in &source.status.peers {
            add_peer(out, peer.node, u8::from(peer.up));
        }
    }),
    gauge(
        "atoll_peer_round_trip_seconds",
        "Smoothed round-trip time to the `peer`, if it has been measured.",
        |source, out| {
            for peer in source.status.peers.iter().filter(|peer| peer.round_trip_micros > 0) {
                let seconds = f64::from(peer.round_trip_micros) / 1e6;
                add_peer(out, peer.node, seconds);
            }
        },
    ),
    counter("atoll_peer_packets_sent_total", "Packets sent to the `peer`.", |source, out| {
        for (peer, sent, _) in &source.resources.packets {
            add_peer(out, *peer, sent);
        }
    }),
    counter(
        "atoll_peer_packets_lost_total",
        "Packets to the `peer` that were lost.",
        |source, out| {
            for (peer, _, lost) in &source.resources.packets {
                add_peer(out, *peer, lost);
            }
        },
    ),
    gauge("atoll_hints", "Hints stored for the `peer`.", |source, out| {
        for peer in &source.status.peers {
            add_peer(out, peer.node, peer.hints);
        }
    }),
    gauge("atoll_hint_bytes", "Total size of stored hints.", |source, out| {
        out.set(source.status.hint_bytes);
    }),
    counter(
        "atoll_hints_refused_total",
        "Hints rejected because a limit was reached.",
        |source, out| out.set(source.status.hints_refused),
    ),
    counter(
        "atoll_datacenter_sent_bytes_total",
        "Bytes sent to the nodes of another `datacenter`.",
        |source, out| per_datacenter(source, out, |other| other.bytes_sent),
    ),
    counter(
        "atoll_datacenter_received_bytes_total",
        "Bytes received from the nodes of another `datacenter`.",
        |source, out| per_datacenter(source, out, |other| other.bytes_received),
    ),
    counter(
        "atoll_datacenter_copies_sent_total",
        "Values sent to another `datacenter` by writes, read repair and hinted handoff.",
        |source, out| per_datacenter(source, out, |other| other.copies_sent),
    ),
    gauge(
        "atoll_datacenter_hints",
        "Hints stored for another `datacenter` or one of its nodes.",
        |source, out| per_datacenter(source, out, |other| other.hints),
    ),
    gauge(
        "atoll_datacenter_replication_lag_seconds",
        "Time since hints for another `datacenter` began to accumulate or, without such hints, the \
         time that it took to acknowledge the latest write.",
        |source, out| per_datacenter(source, out, |other| seconds(other.lag_ms)),
    ),
    gauge(
        "atoll_keys",
        "Estimated number of keys on the node, including tombstones.",
        |source, out| out.set(source.status.keys),
    ),
    gauge("atoll_tombstones", "Tombstones stored on the node.", |source, out| {
        out.set(source.status.tombstones);
    }),
    counter(
        "atoll_tombstones_collected_total",
        "Tombstones removed by garbage collection.",
        |source, out| out.set(source.status.collected),
    ),
    counter("atoll_expired_values_total", "Values removed after their TTL.", |source, out| {
        out.set(source.status.expired);
    }),
    gauge(
        "atoll_gc_lag_seconds",
        "Age of the oldest tombstones awaiting garbage collection.",
        |source, out| out.set(seconds(source.status.gc_lag_ms)),
    ),
    gauge("atoll_disk_bytes", "Disk space used by the node.", |source, out| {
        out.set(source.status.disk_bytes);
    }),
    gauge("atoll_disk_free_bytes", "Free space on the node's disk.", |source, out| {
        out.set(source.status.free_bytes);
    }),
    gauge(
        "atoll_last_backup_timestamp_seconds",
        "Time at which the last backup of the cluster was completed, as a Unix timestamp; 0 if the \
         node knows of none.",
        |source, out| out.set(source.node.backups.completed_ms() / 1000),
    ),
    counter(
        "atoll_disk_reads_total",
        "Rows that were not cached and were read from disk.",
        |source, out| out.set(source.status.disk_reads),
    ),
    counter(
        "atoll_blocking_reads_total",
        "Disk reads that blocked a thread that serves requests.",
        |source, out| out.set(source.status.blocking_reads),
    ),
    counter("atoll_corrupt_records_total", "Corrupt records detected.", |source, out| {
        out.set(source.status.corrupt_records);
    }),
    counter("atoll_scrubs_total", "Completed scans for corruption.", |source, out| {
        out.set(source.status.scrubs);
    }),
    gauge(
        "atoll_unverified_partitions",
        "Partitions for which the node does not count toward quorums until they are repaired.",
        |source, out| out.set(source.status.unverified_partitions),
    ),
    gauge(
        "atoll_unverified_keys",
        "Keys for which the node does not count toward quorums because their records were corrupt.",
        |source, out| out.set(source.status.unverified_keys),
    ),
    gauge(
        "atoll_quarantined_ranges",
        "Key ranges quarantined on the node because of data corruption.",
        |source, out| out.set(source.status.quarantined_ranges),
    ),
    gauge("atoll_serving", "Whether the node has started to serve requests.", |source, out| {
        out.flag(source.status.starting_reason.is_empty());
    }),
    gauge("atoll_writable", "Whether the node accepts writes.", |source, out| {
        out.flag(source.status.read_only.is_empty());
    }),
    gauge("atoll_recovering", "Whether the node is recovering from data loss.", |source, out| {
        out.flag(!source.status.recovery_reason.is_empty());
    }),
    gauge(
        "atoll_unsynchronized_peers",
        "Reachable peers with which the node has not synchronized since its start.",
        |source, out| out.set(source.status.unconfirmed.len()),
    ),
    gauge("atoll_ring_epoch", "The epoch of the node's view of the ring.", |source, out| {
        out.set(source.status.epoch);
    }),
    gauge("atoll_ring_members", "Members in the node's view, including itself.", |source, out| {
        out.set(source.view.members().len());
    }),
    gauge("atoll_moves", "Partitions being moved in the cluster.", |source, out| {
        out.set(source.view.moves().len());
    }),
    gauge("atoll_raft_has_leader", "Whether the node knows a Raft leader.", |source, out| {
        out.flag(source.raft.leader.is_some());
    }),
    gauge(
        "atoll_raft_is_leader",
        "Whether the node is the Raft leader and a majority has recently confirmed it.",
        |source, out| out.flag(source.raft.is_leader),
    ),
    gauge(
        "atoll_partitions_without_majority",
        "Partitions for which the node considers no majority of the default bucket's replicas up.",
        |source, out| out.set(source.partitions_without_majority(DatacenterSet::ALL)),
    ),
    gauge(
        "atoll_partitions_without_local_majority",
        "The same among the replicas in the node's own `datacenter`; 0 unless several datacenters \
         have replicas and local levels are available in this one.",
        |source, out| {
            let view = &source.view;
            let id = view.datacenter_of(source.node.id());
            let name = id.and_then(|id| view.datacenter_name(id)).unwrap_or_default();
            let local = id
                .filter(|id| view.serving_datacenters().contains(*id))
                .filter(|_| view.has_several_datacenters())
                .map(DatacenterSet::only);
            let count = local.map_or(0, |local| source.partitions_without_majority(local));
            out.add(&[("datacenter", name.as_str())], count);
        },
    ),
    gauge(
        "atoll_clock_offset_seconds",
        "Offset of the node's clock from the cluster median; positive means ahead.",
        |source, out| {
            let ahead = seconds(source.status.clock_ahead_ms.unsigned_abs());
            out.set(if source.status.clock_ahead_ms < 0 { -ahead } else { ahead });
        },
    ),
    gauge(
        "atoll_certificate_expiry_timestamp_seconds",
        "Expiry as a Unix timestamp, by `certificate`: node (the earliest in the node's chain, \
         including a node issuer) or ca.",
        |NodeSnapshot { node, .. }, out| {
            out.add(&[("certificate", "node")], node.certificate.expires_ms() / 1000);
            out.add(&[("certificate", "ca")], node.certificate.ca_expires_ms() / 1000);
        },
    ),
];

impl NodeSnapshot {
    /// Returns the name of a bucket if it may have series. A bucket that only `name@id` selects
    /// would duplicate those of another.
    fn shown_name(&self, id: BucketId) -> Option<&str> {
        let name = self.registry.entry(id)?.name();
        let is_selected = self.registry.resolve(name).is_ok_and(|(selected, _)| selected == id);
        (is_selected && self.node.shows(self.series, name)).then_some(name)
    }

    /// Visits the buckets of which a read was sampled, with their names.
    fn for_each_sampled(&self, mut visit: impl FnMut(&str, &BucketTraffic)) {
        self.node.coordinator.traffic.for_each(|id, bucket| {
            if let Some(name) = self.shown_name(id).filter(|_| bucket.total.sampled > 0) {
                visit(name, bucket);
            }
        });
    }

    fn export_left_out(&self, out: &mut Samples) {
        let left_out = &self.node.replica.indexes.left_out;
        for (id, entry) in self.registry.entries() {
            for index in entry.definition.layout.secondary_indexes() {
                let Some((counts, bucket)) =
                    left_out.get((id, index.kind(IndexFormat::Exact))).zip(self.shown_name(id))
                else {
                    continue;
                };
                let total = counts.into_values().fold(LeftOut::default(), LeftOut::plus);
                for reason in Omission::ALL {
                    let labels =
                        [("bucket", bucket), ("index", index.name), ("reason", reason.as_str())];
                    out.add(&labels, total[reason]);
                }
            }
        }
    }

    fn export_buckets(&self, out: &mut Samples, select: fn(&BucketTotals) -> u64) {
        self.buckets.iter().for_each(|(name, totals)| out.add(&[("bucket", name)], select(totals)));
    }

    /// Exports nothing to a scrape that is confined to some buckets.
    fn export_tenants(&self, out: &mut Samples, select: fn(TenantUsage) -> u64) {
        let mut buckets = self.registry.user_entries().filter(|(_, entry)| !entry.dropped);
        if buckets.all(|(_, entry)| self.node.shows(self.series, entry.name())) {
            for (tenant, usage) in self.node.admission.usage() {
                out.add(&[("tenant", &tenant.to_string())], select(usage));
            }
        }
    }

    fn export_sampled(&self, out: &mut Samples, select: fn(&TrafficCounts) -> u64) {
        self.for_each_sampled(|name, bucket| out.add(&[("bucket", name)], select(&bucket.total)));
    }

    fn partitions_without_majority(&self, datacenters: DatacenterSet) -> usize {
        let up = self.status.peers.iter().filter(|peer| peer.up).map(|peer| NodeId(peer.node));
        let is_serving = self.status.starting_reason.is_empty();
        let up: Vec<NodeId> = up.chain(is_serving.then(|| self.node.id())).collect();
        let lacks_majority = |owners: &[NodeId]| {
            owners.iter().filter(|owner| up.contains(owner)).count() <= owners.len() / 2
        };
        let partitions = self.view.partitions().all();
        let bucket = self.view.default_bucket();
        let stored = self.view.replication(bucket);
        if stored.narrower().datacenters.intersection(datacenters).is_empty() {
            return 0;
        }
        let owners = partitions.map(|partition| self.view.bucket_owners(partition, bucket));
        let replication = Replication { n: stored.wider().n, datacenters };
        owners.filter(|owners| owners.of(replication).lists().any(|it| lacks_majority(it))).count()
    }
}

/// Returns the descriptions of a node's metrics.
pub fn metric_descriptions() -> Vec<MetricDescription> {
    atoll_metrics::describe(METRICS)
}

impl Node {
    /// Returns the metrics in the Prometheus text format.
    pub(super) fn metrics(self: &Arc<Self>, series: BucketSeries) -> String {
        let view = self.view();
        let status = self.status();
        let raft = self.membership.log.status();
        let engine = self.disk().guard().engine_stats();
        let resources = self.resource_counts();
        let registry = self.replica.buckets.registry();
        let exists = |bucket| registry.entry(bucket).is_some_and(|entry| !entry.dropped);
        let label = |bucket: Option<BucketId>| match bucket
            .zip(bucket.and_then(|id| registry.entry(id)))
        {
            None => "*".to_owned(),
            Some((id, entry)) => match entry.name() {
                name if registry.resolve(name).is_ok_and(|(named, _)| named == id) => name.into(),
                name => format!("{name}@{id}"),
            },
        };
        let buckets = self
            .bucket_activity
            .labeled_totals(exists)
            .into_iter()
            .map(|(bucket, totals)| (label(bucket), totals));
        let buckets = buckets.filter(|(label, _)| self.shows(series, label)).collect();
        let node = self.clone();
        let snapshot =
            NodeSnapshot { node, view, registry, status, raft, engine, resources, buckets, series };
        atoll_metrics::render(METRICS, &snapshot)
    }

    /// Returns true if a scrape includes the series with this value of the label `bucket`.
    fn shows(&self, series: BucketSeries, label: &str) -> bool {
        match series {
            BucketSeries::None => false,
            BucketSeries::ReadableBy(token) => {
                let name = label.split_once('@').map_or(label, |(name, _)| name);
                let now_ms = self.cluster.time.estimate_ms();
                !self.replica.buckets.is_access_stale()
                    && self.replica.buckets.access().borrow().may_token_read(&token, name, now_ms)
            }
            BucketSeries::All => true,
        }
    }
}
