//! Computes request rates from the nodes' counters in successive snapshots.
//!
//! Each node reports counters since its start, together with its uptime, so rates are based on the
//! node's own clock. After a restart, counting begins at zero.

use std::{collections::VecDeque, time::Duration};

use atoll_client::{NodeId, NodeStatus};
use atoll_testnet::TestnetSnapshot;
use atoll_wire::SparseHistogram;

/// Request rates of one node or of all nodes over the last two seconds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RequestRates {
    pub writes: OperationRate,
    pub reads: OperationRate,
    /// Requests per second that missed their quorum or timed out.
    pub unmet: f64,
    /// Gets per second in which a replica returned stale data.
    pub stale_reads: f64,
}

/// The rate and latencies of one kind of request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OperationRate {
    /// Completed requests per second.
    pub rate: f64,
    /// The latency histogram.
    pub times: SparseHistogram,
}

impl RequestRates {
    /// Computes a node's rates between two statuses. Returns `None` if no time has passed.
    fn between(before: &NodeStatus, after: &NodeStatus) -> Option<RequestRates> {
        let zeroed = NodeStatus::default();
        let restarted = after.uptime_ms < before.uptime_ms;
        let before = if restarted { &zeroed } else { before };
        let seconds = Duration::from_millis(after.uptime_ms - before.uptime_ms).as_secs_f64();
        if seconds == 0.0 {
            return None;
        }
        let rate = |count: fn(&NodeStatus) -> u64| {
            per_second(count(after).saturating_sub(count(before)), seconds)
        };
        let operation_rate = |times: fn(&NodeStatus) -> &SparseHistogram| {
            let times = times(after).since(times(before));
            OperationRate { rate: per_second(times.total(), seconds), times }
        };
        Some(RequestRates {
            writes: operation_rate(|status| &status.write_times),
            reads: operation_rate(|status| &status.read_times),
            unmet: rate(|status| status.unmet),
            stale_reads: rate(|status| status.reads_behind),
        })
    }

    /// Returns the sum of both rates.
    fn combined(&self, other: &RequestRates) -> RequestRates {
        let sum = |left: &OperationRate, right: &OperationRate| OperationRate {
            rate: left.rate + right.rate,
            times: left.times.merged(&right.times),
        };
        RequestRates {
            writes: sum(&self.writes, &other.writes),
            reads: sum(&self.reads, &other.reads),
            unmet: self.unmet + other.unmet,
            stale_reads: self.stale_reads + other.stale_reads,
        }
    }

    /// Returns the total requests per second.
    pub fn rate(&self) -> f64 {
        self.writes.rate + self.reads.rate
    }

    /// Returns the p99 latency of all requests.
    pub fn p99(&self) -> Option<Duration> {
        self.writes.times.merged(&self.reads.times).tail_quantile(100)
    }

    /// Returns the fraction of gets that found a stale replica, or `None` if there were no gets.
    pub fn stale_read_share(&self) -> Option<f64> {
        (self.reads.rate > 0.0).then(|| (self.stale_reads / self.reads.rate).min(1.0))
    }
}

#[expect(clippy::cast_precision_loss, reason = "a rate is shown with four digits")]
fn per_second(count: u64, seconds: f64) -> f64 {
    count as f64 / seconds
}

/// The snapshots of the last two seconds and the total rates of the last two minutes, oldest first.
#[derive(Default)]
pub struct SnapshotHistory {
    snapshots: VecDeque<TestnetSnapshot>,
    totals: VecDeque<RequestRates>,
}

impl SnapshotHistory {
    /// Records a snapshot.
    pub fn add(&mut self, snapshot: TestnetSnapshot) {
        self.snapshots.push_back(snapshot);
        if self.snapshots.len() > WINDOW + 1 {
            self.snapshots.pop_front();
        }
        let total = self.total();
        self.totals.push_back(RequestRates {
            writes: OperationRate { times: SparseHistogram::default(), ..total.writes },
            reads: OperationRate { times: SparseHistogram::default(), ..total.reads },
            ..total
        });
        if self.totals.len() > TOTALS_MAX {
            self.totals.pop_front();
        }
    }

    /// Returns the latest snapshot, if any.
    pub fn latest(&self) -> Option<&TestnetSnapshot> {
        self.snapshots.back()
    }

    /// Returns a node's recent rates, or `None` if it did not respond or was sampled only once.
    pub fn rates(&self, node: NodeId) -> Option<RequestRates> {
        fn status_of(snapshot: &TestnetSnapshot, node: NodeId) -> Option<&NodeStatus> {
            snapshot.report(node)?.status.as_ref()
        }
        let after = status_of(self.latest()?, node)?;
        let before = self.snapshots.iter().find_map(|snapshot| status_of(snapshot, node))?;
        RequestRates::between(before, after)
    }

    /// Returns the recent rates summed over all nodes.
    pub fn total(&self) -> RequestRates {
        let nodes = self.latest().map_or(&[][..], |snapshot| &snapshot.reports);
        let node_rates = nodes.iter().filter_map(|report| self.rates(report.node.id));
        node_rates.fold(RequestRates::default(), |total, rates| total.combined(&rates))
    }

    /// Returns the time series of one cluster-wide value, oldest first.
    pub fn series(&self, select: fn(&RequestRates) -> f64) -> Vec<f64> {
        self.totals.iter().map(select).collect()
    }
}

/// The number of snapshot intervals that a rate spans: two seconds, enough to show a light load.
const WINDOW: usize = 4;

/// Maximum length of a time series: two minutes, which is wider than a terminal.
const TOTALS_MAX: usize = 240;

#[cfg(test)]
mod tests {
    use std::array;

    use atoll_wire::histogram::{HISTOGRAM_BUCKETS, bucket};

    use super::*;

    fn times(count: u64, millis: u64) -> SparseHistogram {
        let bucket_index = bucket(Duration::from_millis(millis));
        SparseHistogram::from_counts(array::from_fn::<u64, HISTOGRAM_BUCKETS, _>(|index| {
            if index == bucket_index { count } else { 0 }
        }))
    }

    fn status(uptime_ms: u64, reads: u64, stale_reads: u64) -> NodeStatus {
        NodeStatus {
            uptime_ms,
            read_times: times(reads, 3),
            write_times: times(reads / 10, 20),
            unmet: reads / 100,
            reads_behind: stale_reads,
            ..NodeStatus::default()
        }
    }

    /// The p99 covers only the requests between the two snapshots.
    #[test]
    fn rates_are_computed_from_counter_and_uptime_deltas() {
        let rates = RequestRates::between(&status(1000, 500, 7), &status(3000, 2500, 107)).unwrap();
        assert_eq!((rates.reads.rate, rates.writes.rate), (1000.0, 100.0));
        assert_eq!((rates.unmet, rates.stale_reads), (10.0, 50.0));
        assert_eq!(rates.stale_read_share(), Some(0.05));
        assert_eq!(rates.rate(), 1100.0);
        let p99 = rates.p99().unwrap();
        assert!(p99 >= Duration::from_millis(20) && p99 <= Duration::from_millis(25), "{p99:?}");
        assert_eq!(RequestRates::between(&status(1000, 5, 0), &status(1000, 5, 0)), None);
        assert_eq!(RequestRates::default().stale_read_share(), None);
    }

    #[test]
    fn restarted_node_is_counted_from_zero() {
        let rates = RequestRates::between(&status(60_000, 5000, 9), &status(500, 100, 1)).unwrap();
        assert_eq!((rates.reads.rate, rates.stale_reads), (200.0, 2.0));
    }

    #[test]
    fn rates_and_histograms_of_nodes_are_summed() {
        let one = RequestRates::between(&status(0, 0, 0), &status(1000, 100, 0)).unwrap();
        let two = one.combined(&one);
        assert_eq!((two.reads.rate, two.reads.times.total()), (200.0, 200));
        assert_eq!(one.combined(&RequestRates::default()), one);
    }
}
