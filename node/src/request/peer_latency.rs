//! Replica latencies as measured by this node when it coordinates, per node and hop.
//!
//! ```text
//!   coordinator        replica
//!        ├── fetch ──────▶│   until the response arrives                Hop::Fetch     R + S
//!        ├── change ─────▶│   until acknowledged as visible to reads    Hop::Written   W + A
//!        ├── change ─────▶│   until acknowledged as fsynced             Hop::Durable   W + A
//! ```
//!
//! The letters are those of the WARS model (Bailis et al., "Probabilistically bounded staleness",
//! 2012, section 4.1). They come in pairs because one clock can measure only round trips. The local
//! node has hops too: its `Written` and `Durable` are local commits, which wait for the disk but
//! not the network.
//!
//! Measurement is always on. A sample costs a lookup and an addition, and each node takes 650
//! bytes. Only responses are counted, so an unresponsive node keeps its last values;
//! [`crate::cluster::failure_detector`] tracks liveness.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use atoll_ring::NodeId;
use atoll_wire::{
    AckLevel, HOP_REPORT_NODES_MAX, HopLatencyReport, LatencySummary, NodeHopLatencies,
    SparseHistogram,
    histogram::{HISTOGRAM_BUCKETS, bucket, upper_bound},
};
use parking_lot::{Mutex, MutexGuard};

use crate::threads::PerThread;

/// Number of samples at which all counts are halved.
const SAMPLES_MAX: u16 = 1024;

/// The number of samples that a thread collects before it locks the histograms.
const BUFFERED_MAX: usize = 64;

/// A round trip to one replica within a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hop {
    /// A read of the replica's state.
    Fetch,
    /// A write, acknowledged once it is visible to reads.
    Written,
    /// A write, acknowledged once it is fsynced.
    Durable,
}

impl From<AckLevel> for Hop {
    fn from(ack: AckLevel) -> Hop {
        match ack {
            AckLevel::Written => Hop::Written,
            AckLevel::Durable => Hop::Durable,
        }
    }
}

/// The latency histograms of all replicas.
#[derive(Default)]
pub(crate) struct PeerLatencies {
    nodes: Mutex<HistogramsByNode>,
    /// Locked before `nodes`.
    buffers: PerThread<Mutex<SampleBuffer>>,
}

type HistogramsByNode = BTreeMap<NodeId, [DecayingHistogram; 3]>;

/// The samples of one thread that are not in the histograms yet.
#[derive(Default)]
struct SampleBuffer {
    samples: Vec<(NodeId, Hop, Duration)>,
    /// The results of [`PeerLatencies::p95`] since the last flush.
    p95s: BTreeMap<(NodeId, Hop), Duration>,
}

impl PeerLatencies {
    /// Records a replica's response time.
    pub(crate) fn add(&self, node: NodeId, hop: Hop, latency: Duration) {
        let mut buffer = self.buffers.local().lock();
        buffer.samples.push((node, hop, latency));
        if buffer.samples.len() >= BUFFERED_MAX {
            self.flush(&mut buffer);
        }
    }

    fn flush(&self, buffer: &mut SampleBuffer) {
        buffer.p95s.clear();
        let mut nodes = self.nodes.lock();
        for (node, hop, latency) in buffer.samples.drain(..) {
            nodes.entry(node).or_default()[hop as usize].add(latency);
        }
    }

    /// Returns the histograms with the samples of all threads.
    fn flushed(&self) -> MutexGuard<'_, HistogramsByNode> {
        self.buffers.iter().for_each(|buffer| self.flush(&mut buffer.lock()));
        self.nodes.lock()
    }

    /// Returns a replica's p50 and p99 for a hop, or `None` if there are no samples.
    pub(crate) fn get(&self, node: NodeId, hop: Hop) -> Option<LatencySummary> {
        let nodes = self.flushed();
        let histogram = &nodes.get(&node)?[hop as usize];
        let micros = |time: Duration| u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        Some(LatencySummary {
            p50_micros: micros(histogram.tail_quantile(2)?),
            p99_micros: micros(histogram.tail_quantile(100)?),
            samples: u32::from(histogram.total()),
        })
    }

    /// Returns a replica's p95 for a hop, or `None` if there are too few samples for hedging. It
    /// may omit the samples that are still buffered.
    pub(crate) fn p95(&self, node: NodeId, hop: Hop) -> Option<Duration> {
        let mut buffer = self.buffers.local().lock();
        if let Some(p95) = buffer.p95s.get(&(node, hop)) {
            return Some(*p95);
        }
        let nodes = self.nodes.lock();
        let histogram = &nodes.get(&node)?[hop as usize];
        let p95 = histogram.tail_quantile(20);
        let p95 = p95.filter(|_| histogram.total() >= super::hedge::SAMPLES_MIN)?;
        buffer.p95s.insert((node, hop), p95);
        Some(p95)
    }

    /// Returns the full histograms. In a large cluster, includes only the nodes with the most
    /// samples.
    pub(crate) fn report(&self) -> HopLatencyReport {
        let nodes = self.flushed();
        let mut busiest: Vec<_> = nodes.iter().collect();
        busiest.sort_by_key(|(_, hops)| Reverse(hops.iter().map(|hop| hop.total()).max()));
        busiest.truncate(HOP_REPORT_NODES_MAX);
        let node_report = |(node, hops): (&NodeId, &[DecayingHistogram; 3])| {
            let [fetch, written, durable] = hops.each_ref().map(DecayingHistogram::times);
            NodeHopLatencies { node: node.0, fetch, written, durable }
        };
        HopLatencyReport { nodes: busiest.into_iter().map(node_report).collect() }
    }

    /// Drops the histograms of nodes that are no longer members.
    pub(crate) fn follow(&self, is_member: impl Fn(NodeId) -> bool) {
        self.flushed().retain(|node, _| is_member(*node));
    }
}

/// A histogram of recent latencies, with the buckets of [`atoll_wire::histogram`]. All counts are
/// halved whenever the total reaches [`SAMPLES_MAX`].
pub(crate) struct DecayingHistogram {
    /// The sample count per bucket; see [`atoll_wire::histogram`].
    counts: [u16; HISTOGRAM_BUCKETS],
    total: u16,
}

impl Default for DecayingHistogram {
    fn default() -> Self {
        DecayingHistogram { counts: [0; HISTOGRAM_BUCKETS], total: 0 }
    }
}

impl DecayingHistogram {
    pub(crate) fn add(&mut self, time: Duration) {
        self.counts[bucket(time)] += 1;
        self.total += 1;
        if self.total >= SAMPLES_MAX {
            self.counts.iter_mut().for_each(|count| *count /= 2);
            self.total = self.counts.iter().sum();
        }
    }

    /// Returns the number of samples after decay.
    pub(crate) fn total(&self) -> u16 {
        self.total
    }

    fn times(&self) -> SparseHistogram {
        SparseHistogram::from_counts(self.counts.map(u64::from))
    }

    /// Returns the latency exceeded by at most one in `one_in` samples (100 gives p99),
    /// overestimated by at most 25 %.
    pub(crate) fn tail_quantile(&self, one_in: u16) -> Option<Duration> {
        let may_exceed = self.total / one_in;
        let mut slower = 0;
        for index in (0..HISTOGRAM_BUCKETS).rev() {
            slower += self.counts[index];
            if slower > may_exceed {
                return Some(upper_bound(index));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_at_most_a_quarter_above_the_exact_value() {
        for scale in [3, 40, 1_000, 70_000] {
            let mut times: Vec<u64> = (0..500).map(|i| scale + i * i % 997 * scale / 100).collect();
            let mut histogram = DecayingHistogram::default();
            times.iter().for_each(|time| histogram.add(Duration::from_micros(*time)));
            times.sort_unstable();
            for one_in in [2, 20, 100] {
                let exact = times[500 - 500 / usize::from(one_in) - 1];
                let exact = Duration::from_micros(exact);
                let estimate = histogram.tail_quantile(one_in).expect("500 samples");
                assert!(
                    exact <= estimate && estimate <= exact * 5 / 4,
                    "{exact:?} {estimate:?} {one_in}"
                );
            }
        }
    }

    #[test]
    fn cached_p95_follows_new_samples() {
        let (measured, node) = (PeerLatencies::default(), NodeId(1));
        for latency in [1, 50].map(Duration::from_millis) {
            (0..BUFFERED_MAX).for_each(|_| measured.add(node, Hop::Fetch, latency));
            let p95 = measured.p95(node, Hop::Fetch).expect("there are enough samples");
            assert!((latency..=latency * 5 / 4).contains(&p95), "{p95:?} after {latency:?}");
        }
    }

    /// Also checks that unmeasured hops report nothing and that old samples decay.
    #[test]
    fn latencies_are_tracked_separately_per_node_and_hop() {
        let measured = PeerLatencies::default();
        let (ms, near, far) = (Duration::from_millis, NodeId(1), NodeId(2));
        assert_eq!(measured.get(near, Hop::Fetch), None);
        for _ in 0..10 {
            measured.add(near, Hop::Fetch, ms(1));
            measured.add(far, Hop::Durable, ms(50));
        }
        let close = |summary: Option<LatencySummary>, expected: Duration| {
            let p50 = Duration::from_micros(summary.expect("measured").p50_micros.into());
            expected <= p50 && p50 <= expected * 5 / 4
        };
        assert!(close(measured.get(near, Hop::Fetch), ms(1)));
        assert!(close(measured.get(far, Hop::Durable), ms(50)));
        assert_eq!(measured.get(far, Hop::Fetch), None);
        assert_eq!(measured.get(far, Hop::Durable).map(|summary| summary.samples), Some(10));
        let report = measured.report().nodes;
        let totals = |hops: &NodeHopLatencies| {
            (hops.node, hops.fetch.total(), hops.written.total(), hops.durable.total())
        };
        let totals: Vec<_> = report.iter().map(totals).collect();
        assert_eq!(totals, [(near.0, 10, 0, 0), (far.0, 0, 0, 10)]);
        for _ in 0..20 * SAMPLES_MAX {
            measured.add(near, Hop::Fetch, ms(9));
        }
        assert!(close(measured.get(near, Hop::Fetch), ms(9)));
        measured.follow(|node| node == far);
        assert_eq!(measured.get(near, Hop::Fetch), None);
    }
}
