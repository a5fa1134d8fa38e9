//! Combines the samples of nodes into the points of a chart.

use atoll_wire::{
    SparseHistogram,
    history::{HISTORY_STEPS_MS, HistorySample},
};
use serde::Serialize;

use super::NodeHistory;

/// The time that nodes have to record a sample. A newer one is not shown, because the sum over the
/// cluster would lack some nodes.
const SETTLE_MS: u64 = 500;

/// The consecutive intervals that a chart shows.
pub(super) struct Window {
    resolution: usize,
    pub(super) start_ms: u64,
    pub(super) step_ms: u64,
    count: u64,
}

/// The activity in one interval. Rates are per second and latencies in milliseconds.
#[derive(Debug, Default, PartialEq, Serialize)]
pub(super) struct Point {
    /// The number of nodes that have a sample.
    pub(super) nodes: usize,
    pub(super) reads: f64,
    pub(super) writes: f64,
    pub(super) errors: f64,
    /// p50 and p99, or null if no request succeeded.
    pub(super) read_ms: Option<[f64; 2]>,
    pub(super) write_ms: Option<[f64; 2]>,
    pub(super) hints: u64,
    pub(super) disk_bytes: u64,
}

impl Window {
    pub(super) fn new(resolution: usize, range_ms: u64, now_ms: u64) -> Window {
        let step_ms = HISTORY_STEPS_MS[resolution];
        let last = now_ms.saturating_sub(HISTORY_STEPS_MS[0] + SETTLE_MS) / step_ms;
        let count = range_ms / step_ms;
        Window { resolution, start_ms: (last + 1).saturating_sub(count) * step_ms, step_ms, count }
    }

    /// Returns one point per interval, or `None` where no node has a sample. A node paired with
    /// `true` still has its data while it is down, so its last hints and disk space are counted.
    pub(super) fn chart(&self, nodes: &[(&NodeHistory, bool)]) -> Vec<Option<Point>> {
        (0..self.count)
            .map(|index| self.point(nodes, self.start_ms + index * self.step_ms))
            .collect()
    }

    fn point(&self, nodes: &[(&NodeHistory, bool)], start_ms: u64) -> Option<Point> {
        let mut point = Point::default();
        let mut sum = HistorySample::default();
        for (node, keeps_data) in nodes {
            let latest = node.series[self.resolution].range(..=start_ms).next_back();
            let Some((_, sample)) = latest else { continue };
            let is_current = sample.start_ms == start_ms;
            if is_current || *keeps_data {
                point.hints = point.hints.saturating_add(sample.hints);
                point.disk_bytes = point.disk_bytes.saturating_add(sample.disk_bytes);
            }
            if is_current {
                point.nodes += 1;
                sum.length_ms = sum.length_ms.max(sample.length_ms);
                sum.reads = sum.reads.saturating_add(sample.reads);
                sum.writes = sum.writes.saturating_add(sample.writes);
                sum.errors = sum.errors.saturating_add(sample.errors);
                // Percentiles cannot be averaged, so they are taken from the merged histograms.
                sum.read_times = sum.read_times.merged(&sample.read_times);
                sum.write_times = sum.write_times.merged(&sample.write_times);
            }
        }
        let rate = |count: u64| (count as f64 * 1e6 / sum.length_ms.max(1) as f64).round() / 1e3;
        (point.nodes > 0).then(|| Point {
            reads: rate(sum.reads),
            writes: rate(sum.writes),
            errors: rate(sum.errors),
            read_ms: percentiles(&sum.read_times),
            write_ms: percentiles(&sum.write_times),
            ..point
        })
    }
}

fn percentiles(times: &SparseHistogram) -> Option<[f64; 2]> {
    let ms = |one_in| Some(times.tail_quantile(one_in)?.as_micros() as f64 / 1e3);
    Some([ms(2)?, ms(100)?])
}
