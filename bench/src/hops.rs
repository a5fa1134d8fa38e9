//! Collects inter-node latency histograms from the nodes, and measures the client's round trips to
//! them.
//!
//! A node keeps about a thousand samples of each kind. A busy node replaces them within a fraction
//! of a second, so the histograms are polled repeatedly and summed. An idle node may still have
//! samples from an hour ago, so the previous report is subtracted.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use atoll_client::{Client, HopLatencyReport, NodeHopLatencies, NodeId, SparseHistogram, View};
use atoll_ring::Datacenter;
use tokio::{
    sync::oneshot,
    task::JoinSet,
    time::{Instant, sleep_until},
};

use crate::{MeasuredLatencies, ModelAckLevel, ModelPlacement, ModelReader, NothingMeasured};

/// The hop latencies collected from the nodes so far.
#[derive(Clone, Debug, Default)]
pub struct HopSamples {
    /// Histograms by reporting node and peer: fetch, written and durable.
    reported: BTreeMap<(NodeId, u32), [HopHistogram; 3]>,
    client_ms: Vec<f64>,
    /// The datacenter that coordinates the client's requests, if it is not the client's own.
    coordinators: Option<Datacenter>,
}

/// The latency of one type of request from one node to another.
#[derive(Clone, Debug, Default)]
struct HopHistogram {
    /// The node's latest report.
    last: SparseHistogram,
    /// The samples added since collection started.
    new: SparseHistogram,
    /// The number of polls that found the node's counts halved.
    decays: u32,
}

impl HopHistogram {
    /// Adds a report. A node halves its counts when they reach a limit. Until then, the difference
    /// between two reports is exact. Afterward, old and new samples are indistinguishable until the
    /// old ones have decayed a few polls later.
    fn add(&mut self, reported: SparseHistogram) {
        let since = reported.since(&self.last);
        let has_decayed = self.last.total() > 0 && since.total() == reported.total();
        self.decays += u32::from(has_decayed);
        if !has_decayed || self.decays > DECAYS_UNTIL_FRESH {
            self.new = self.new.merged(&since);
        }
        self.last = reported;
    }
}

/// The number of decays after which old samples are negligible.
const DECAYS_UNTIL_FRESH: u32 = 3;

/// The timeout for a node's report.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Requests to each node per poll. Each also yields one sample of the client's round trip.
const REQUESTS_PER_POLL: usize = 5;

/// The number of polls during a run, evenly spaced and excluding its start and end.
const POLLS_PER_RUN: u32 = 8;

impl HopSamples {
    /// Polls the nodes during a run that starts at `begin` and lasts `length`. The sender of
    /// `finished` is dropped when the run ends.
    pub(crate) async fn collect_during(
        client: Arc<Client>,
        begin: Instant,
        length: Duration,
        mut finished: oneshot::Receiver<()>,
    ) -> HopSamples {
        let mut samples = HopSamples::default();
        samples.poll(&client).await;
        samples.reset();
        for poll_index in 1..=POLLS_PER_RUN {
            tokio::select! { biased;
                _ = &mut finished => break,
                () = sleep_until(begin + length * poll_index / (POLLS_PER_RUN + 1)) => {}
            }
            samples.poll(&client).await;
        }
        samples.poll(&client).await;
        samples
    }

    /// Discards the samples collected so far.
    fn reset(&mut self) {
        for hop in self.reported.values_mut().flatten() {
            *hop = HopHistogram { last: std::mem::take(&mut hop.last), ..HopHistogram::default() };
        }
    }

    /// Creates an empty collection for a client whose requests cross the WAN to `datacenter`.
    #[must_use]
    pub fn coordinated_in(datacenter: Datacenter) -> HopSamples {
        HopSamples { coordinators: Some(datacenter), ..HopSamples::default() }
    }

    /// Polls every member once, skipping those that do not respond.
    pub async fn poll(&mut self, client: &Arc<Client>) {
        let mut requests = JoinSet::new();
        let view = client.view();
        for node in view.members().iter().map(|member| member.id) {
            let client = client.clone();
            requests.spawn(async move {
                let (mut report, mut times) = (None, Vec::new());
                for _ in 0..REQUESTS_PER_POLL {
                    let sent_at = Instant::now();
                    let Ok(reported) = client.hop_latencies(node, REQUEST_TIMEOUT).await else {
                        break;
                    };
                    times.push(sent_at.elapsed().as_secs_f64() * 1e3);
                    report = Some(reported);
                }
                (node, report, times)
            });
        }
        let coordinators = self.coordinators.unwrap_or_else(|| client.datacenter());
        for (node, report, times) in requests.join_all().await {
            if view.member(node).is_some_and(|member| member.datacenter == coordinators) {
                self.client_ms.extend(times);
            }
            for hops in report.into_iter().flat_map(|report| report.nodes) {
                let histograms = self.reported.entry((node, hops.node)).or_default();
                let reported = [hops.fetch, hops.written, hops.durable];
                histograms.iter_mut().zip(reported).for_each(|(hop, reported)| hop.add(reported));
            }
        }
    }

    /// Returns the number of nodes that have reported.
    #[must_use]
    pub fn nodes(&self) -> usize {
        self.reported.keys().map(|(reporter, _)| *reporter).collect::<BTreeSet<_>>().len()
    }

    /// Builds the latency model of a bucket in this cluster.
    ///
    /// # Errors
    /// Returns [`NothingMeasured`] if there are no samples. Put some load on the cluster first.
    pub fn latency_model(
        &self,
        view: &View,
        placement: ModelPlacement,
        ack_level: ModelAckLevel,
        reader: ModelReader,
    ) -> Result<MeasuredLatencies, NothingMeasured> {
        let build_model = |select: fn(&HopHistogram) -> &SparseHistogram| {
            MeasuredLatencies::new(
                view,
                placement,
                &self.reports(select),
                self.client_ms.clone(),
                ack_level,
                reader,
            )
        };
        // If there were no recent writes, fall back to the older samples.
        build_model(|hop| &hop.new).or_else(|_| build_model(|hop| &hop.last))
    }

    fn reports(
        &self,
        select: fn(&HopHistogram) -> &SparseHistogram,
    ) -> BTreeMap<NodeId, HopLatencyReport> {
        let mut reports: BTreeMap<NodeId, HopLatencyReport> = BTreeMap::new();
        for ((reporter, node), hops) in &self.reported {
            let [fetch, written, durable] = hops.each_ref().map(|hop| select(hop).clone());
            let hops = NodeHopLatencies { node: *node, fetch, written, durable };
            reports.entry(*reporter).or_default().nodes.push(hops);
        }
        reports
    }
}

#[cfg(test)]
mod tests {
    use atoll_wire::histogram::{HISTOGRAM_BUCKETS, bucket};

    use super::*;

    /// A histogram like a node's, which halves its counts at 1024 samples.
    struct DecayingCounts([u64; HISTOGRAM_BUCKETS]);

    impl DecayingCounts {
        fn add(&mut self, ms: u64, requests: usize) -> SparseHistogram {
            for _ in 0..requests {
                self.0[bucket(Duration::from_millis(ms))] += 1;
                if self.0.iter().sum::<u64>() >= 1024 {
                    self.0.iter_mut().for_each(|count| *count /= 2);
                }
            }
            SparseHistogram::from_counts(self.0)
        }
    }

    /// A fast hop becomes slow when collection starts. At a low request rate exactly the new
    /// samples are counted, and at a high rate almost no old ones. At most half of the polls are
    /// discarded.
    #[test]
    fn samples_from_before_the_collection_are_excluded() {
        for (per_poll, old_max) in [(10, 0.0), (100, 0.0), (1000, 0.02), (30_000, 0.0)] {
            let (mut node, mut hop) =
                (DecayingCounts([0; HISTOGRAM_BUCKETS]), HopHistogram::default());
            hop.add(node.add(1, 1000));
            hop = HopHistogram { last: hop.last, ..HopHistogram::default() };
            (0..8).for_each(|_| hop.add(node.add(50, per_poll)));
            let is_old = |(_, to, _): &(Duration, Duration, u64)| *to < Duration::from_millis(10);
            let old: u64 = hop.new.buckets().filter(is_old).map(|(.., count)| count).sum();
            let share = old as f64 / hop.new.total() as f64;
            assert!(share <= old_max, "{share} with {per_poll} requests per poll");
            let has_enough = hop.new.total() >= 4 * per_poll.min(500) as u64;
            assert!(has_enough, "{} with {per_poll} requests per poll", hop.new.total());
        }
    }
}
