//! The parts of a report that describe datacenters and staleness bounds.

use std::time::Duration;

use atoll_client::NodeStatus;
use atoll_ring::Datacenter;
use serde::{Deserialize, Serialize};

use super::{Latency, mean, nodes::StatusSamples, rounded_share};
use crate::load::site_stats::{BoundedStats, PairStats, SiteStats};

/// The results of a run in a cluster with several datacenters. The counts cover successful gets and
/// puts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DatacenterResults {
    /// The number of reads.
    pub reads: u64,
    /// Reads that were coordinated in the client's datacenter.
    pub local_reads: u64,
    /// `local_reads / reads`, or `None` without reads.
    pub local_read_share: Option<f64>,
    /// The number of writes.
    pub writes: u64,
    /// Writes that were coordinated in the client's datacenter.
    pub local_writes: u64,
    /// `local_writes / writes`, or `None` without writes.
    pub local_write_share: Option<f64>,
    /// The checked reads, by the datacenters of the key's latest write and of the read.
    pub pairs: Vec<DatacenterPair>,
    /// The traffic between the datacenters.
    pub wan: WanTraffic,
}

/// The reads in one datacenter of keys that were last written from one datacenter.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DatacenterPair {
    /// The writer's datacenter.
    pub from: Datacenter,
    /// The reader's datacenter.
    pub read_from: Datacenter,
    /// The number of checked reads.
    pub reads: u64,
    /// Reads that missed an acknowledged write.
    pub stale: u64,
    /// `stale / reads`.
    pub stale_share: f64,
    /// The time from the acknowledgment of the oldest missed write to the sending of a stale read.
    /// `None` if no read was stale.
    pub out_of_date_ms: Option<Latency>,
    /// The latency of the reads.
    pub latency_ms: Option<Latency>,
}

/// The traffic that nodes sent to other datacenters during the measurement, for all clients and
/// including repair and heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WanTraffic {
    /// The number of nodes that reported their counters before and after. The rest is their sum.
    pub nodes: usize,
    /// UDP payload in bytes.
    pub bytes: u64,
    /// Copies of values.
    pub copies: u64,
    /// `bytes` per write that those nodes coordinated, or `None` without writes.
    pub bytes_per_write: Option<f64>,
    /// `copies` per write that those nodes coordinated, or `None` without writes.
    pub copies_per_write: Option<f64>,
}

/// The results of reads with a staleness bound.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct BoundedReads {
    /// The bound.
    pub bound_ms: f64,
    /// The number of successful reads.
    pub reads: u64,
    /// Reads that one replica served without asking another.
    pub from_one_replica: u64,
    /// `from_one_replica / reads`, or `None` without reads.
    pub one_replica_share: Option<f64>,
    /// The ages that the receipts stated.
    pub proven_age_ms: Option<Latency>,
    /// Reads of keys with a write that the bound covers: owners acknowledged it, at a level that
    /// overlaps the read's.
    pub checked: u64,
    /// Checked reads that missed a write acknowledged longer ago than the bound, by the load
    /// generator's clock. Must be 0.
    pub too_stale: u64,
    /// Checked reads that missed a write acknowledged longer ago than their receipt stated. Must be
    /// 0.
    pub older_than_proven: u64,
}

impl DatacenterResults {
    pub(crate) fn new(
        stats: &SiteStats,
        sites: &[Datacenter],
        [before, after]: &[StatusSamples; 2],
    ) -> DatacenterResults {
        let pair = |(&(from, read_from), stats): (&(usize, usize), &PairStats)| {
            let reads = stats.latency.len();
            let stale = stats.out_of_date.len();
            DatacenterPair {
                from: sites[from],
                read_from: sites[read_from],
                reads,
                stale,
                stale_share: rounded_share(stale, reads).unwrap_or(0.0),
                out_of_date_ms: Latency::from_histogram(&stats.out_of_date),
                latency_ms: Latency::from_histogram(&stats.latency),
            }
        };
        let &SiteStats { reads, local_reads, writes, local_writes, .. } = stats;
        DatacenterResults {
            reads,
            local_reads,
            local_read_share: rounded_share(local_reads, reads),
            writes,
            local_writes,
            local_write_share: rounded_share(local_writes, writes),
            pairs: stats.pairs.iter().map(pair).collect(),
            wan: WanTraffic::between(before, after),
        }
    }
}

impl WanTraffic {
    fn between(before: &StatusSamples, after: &StatusSamples) -> WanTraffic {
        let mut traffic = WanTraffic::default();
        let mut writes = 0;
        for (node, first) in before {
            let (Ok((_, first)), Some(Ok((_, last)))) = (first, after.get(node)) else { continue };
            if last.uptime_ms >= first.uptime_ms {
                let delta =
                    |count: fn(&NodeStatus) -> u64| count(last).saturating_sub(count(first));
                traffic.nodes += 1;
                traffic.bytes +=
                    delta(|it| it.datacenters.iter().map(|link| link.bytes_sent).sum());
                traffic.copies +=
                    delta(|it| it.datacenters.iter().map(|link| link.copies_sent).sum());
                writes += delta(|it| it.writes);
            }
        }
        traffic.bytes_per_write = mean(traffic.bytes, writes);
        traffic.copies_per_write = mean(traffic.copies, writes);
        traffic
    }
}

impl BoundedReads {
    pub(crate) fn new(bound: Duration, stats: &BoundedStats) -> BoundedReads {
        let BoundedStats { reads, from_one_replica, checked, too_stale, older_than_proven, .. } =
            *stats;
        BoundedReads {
            bound_ms: bound.as_millis() as f64,
            reads,
            from_one_replica,
            one_replica_share: rounded_share(from_one_replica, reads),
            proven_age_ms: Latency::from_histogram(&stats.proven_age),
            checked,
            too_stale,
            older_than_proven,
        }
    }

    /// Describes the reads that broke the bound or their receipt, if there were any.
    pub fn violation(&self) -> Option<String> {
        let BoundedReads { bound_ms, checked, too_stale, older_than_proven, .. } = self;
        (too_stale + older_than_proven > 0).then(|| {
            format!(
                "{too_stale} of {checked} reads were staler than their bound of {bound_ms} ms, and \
                 {older_than_proven} were staler than their receipt stated"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use atoll_client::NodeId;
    use atoll_wire::DatacenterTraffic;
    use tokio::time::Instant;

    use super::*;

    /// n2 has restarted and n3 is cut off, so only n1 counts.
    #[test]
    fn wan_traffic_covers_the_nodes_that_reported_twice() {
        let sample = |uptime_ms, writes, bytes_sent, copies_sent| {
            let link = DatacenterTraffic {
                datacenter: Datacenter::default(),
                bytes_sent,
                bytes_received: 0,
                copies_sent,
                hints: 0,
                lag_ms: 0,
            };
            let datacenters = vec![link, link];
            Ok((
                Instant::now(),
                NodeStatus { uptime_ms, writes, datacenters, ..Default::default() },
            ))
        };
        let samples = |all: [_; 3]| (1..).map(NodeId).zip(all).collect::<StatusSamples>();
        let before = samples([sample(5, 10, 100, 10), sample(5, 0, 0, 0), sample(5, 0, 0, 0)]);
        let after = samples([sample(9, 20, 600, 21), sample(2, 7, 7, 7), Err("cut".into())]);
        let expected = WanTraffic {
            nodes: 1,
            bytes: 1000,
            copies: 22,
            bytes_per_write: Some(100.0),
            copies_per_write: Some(2.2),
        };
        assert_eq!(WanTraffic::between(&before, &after), expected);
    }
}
