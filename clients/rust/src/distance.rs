//! Estimates the network distance to each node, and selects the nearest ones.
//!
//! QUIC's smoothed round-trip time includes queueing, so on a busy cluster it differs between nodes
//! that are equally near. Its minimum is immune to load, but does not follow a path that becomes
//! slower. A [`Distance`] therefore has both, and a node is *near* if it passes two filters:
//!
//! 1. Its lowest smoothed time of the last seconds is at most twice the best plus [`QUEUEING_MAX`].
//! 2. Its propagation delay is at most twice the best of the remaining nodes plus [`SAME_SITE`].
//!
//! A node that is not near receives no requests, so the client probes it to keep the estimate
//! current.

use std::{collections::BTreeMap, time::Duration};

use atoll_ring::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Round-trip times below this are not distinguished.
pub(crate) const SAME_SITE: Duration = Duration::from_millis(2);

/// The difference between smoothed round-trip times that is attributed to load.
const QUEUEING_MAX: Duration = Duration::from_millis(10);

/// A path has changed if its smoothed round-trip time stays this far above its minimum.
const PATH_CHANGE_MIN: Duration = Duration::from_millis(40);

/// The smoothed time is the minimum of the current window and the previous one.
const WINDOW: Duration = Duration::from_secs(2);

/// The minimum time between two samples of a link, each of which locks its connection.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// The round-trip times to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Distance {
    /// The round-trip time without queueing.
    pub(crate) propagation: Duration,
    /// The smoothed round-trip time.
    pub(crate) smoothed: Duration,
}

/// The limits within which a node is as near as the nearest of a set.
#[derive(Clone, Copy)]
pub(crate) struct NearRange(Distance);

impl NearRange {
    /// Returns the range around the nearest of `distances`.
    pub(crate) fn around(distances: impl Iterator<Item = Distance> + Clone) -> NearRange {
        let best = distances.clone().map(|distance| distance.smoothed).min();
        let smoothed = 2 * best.unwrap_or_default() + QUEUEING_MAX;
        let remaining = distances.filter(|distance| distance.smoothed <= smoothed);
        let best = remaining.map(|distance| distance.propagation).min();
        NearRange(Distance { propagation: 2 * best.unwrap_or_default() + SAME_SITE, smoothed })
    }

    pub(crate) fn contains(self, distance: Distance) -> bool {
        distance.smoothed <= self.0.smoothed && distance.propagation <= self.0.propagation
    }
}

/// The distance estimates of the nodes that requests have considered.
#[derive(Default)]
pub(crate) struct Distances(Mutex<BTreeMap<NodeId, Estimate>>);

struct Estimate {
    link_minimum: Duration,
    /// The lowest smoothed time in the current window and in the previous one.
    lowest: [Duration; 2],
    window_start: Instant,
    sampled_at: Instant,
    /// True if a request has considered the node since [`Distances::take_distant`] last ran.
    is_wanted: bool,
}

impl Estimate {
    fn new(sample: Distance, now: Instant) -> Estimate {
        let (link_minimum, lowest) = (sample.propagation, [sample.smoothed; 2]);
        Estimate { link_minimum, lowest, window_start: now, sampled_at: now, is_wanted: false }
    }

    fn add(&mut self, sample: Distance, now: Instant) {
        let age = now - self.window_start;
        if age >= WINDOW {
            let previous = if age < 2 * WINDOW { self.lowest[0] } else { sample.smoothed };
            (self.lowest, self.window_start) = ([sample.smoothed, previous], now);
        }
        self.lowest[0] = self.lowest[0].min(sample.smoothed);
        (self.link_minimum, self.sampled_at) = (sample.propagation, now);
    }

    fn distance(&self) -> Distance {
        let smoothed = self.lowest[0].min(self.lowest[1]);
        let has_changed = smoothed > self.link_minimum + PATH_CHANGE_MIN;
        Distance { propagation: if has_changed { smoothed } else { self.link_minimum }, smoothed }
    }
}

impl Distances {
    /// Returns the distance to a node, or `None` if it has never been connected. `sample` returns
    /// the current values of the link, and is called at most once per [`SAMPLE_INTERVAL`].
    pub(crate) fn get(
        &self,
        node: NodeId,
        now: Instant,
        sample: impl FnOnce() -> Option<Distance>,
    ) -> Option<Distance> {
        let mut estimates = self.0.lock();
        let is_current = |estimate: &Estimate| now - estimate.sampled_at < SAMPLE_INTERVAL;
        if !estimates.get(&node).is_some_and(is_current)
            && let Some(sample) = sample()
        {
            estimates.entry(node).or_insert_with(|| Estimate::new(sample, now)).add(sample, now);
        }
        let estimate = estimates.get_mut(&node)?;
        estimate.is_wanted = true;
        Some(estimate.distance())
    }

    /// Returns the nodes that requests have considered since the last call and that are not near.
    pub(crate) fn take_distant(&self) -> Vec<NodeId> {
        let mut wanted = Vec::new();
        for (node, estimate) in &mut *self.0.lock() {
            if std::mem::take(&mut estimate.is_wanted) {
                wanted.push((*node, estimate.distance()));
            }
        }
        let near = NearRange::around(wanted.iter().map(|(_, distance)| *distance));
        wanted.retain(|(_, distance)| !near.contains(*distance));
        wanted.into_iter().map(|(node, _)| node).collect()
    }

    /// Removes the estimates of former members.
    pub(crate) fn retain(&self, is_member: impl Fn(&NodeId) -> bool) {
        self.0.lock().retain(|node, _| is_member(node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples the nodes 1, 2, ... for `seconds` and returns the distant ones. Each link has a
    /// minimum and a smoothed time in microseconds.
    async fn distant_after(distances: &Distances, seconds: u64, links: &[(u64, u64)]) -> Vec<u32> {
        for _ in 0..=10 * seconds {
            tokio::time::advance(Duration::from_millis(100)).await;
            for (node, (minimum, smoothed)) in (1..).zip(links) {
                let [propagation, smoothed] = [*minimum, *smoothed].map(Duration::from_micros);
                distances
                    .get(NodeId(node), Instant::now(), || Some(Distance { propagation, smoothed }));
            }
        }
        distances.take_distant().iter().map(|node| node.0).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn load_does_not_make_a_node_distant_or_a_distant_node_near() {
        let distances = Distances::default();
        let uneven = [(100, 200), (150, 9_000), (900, 4_000), (60_000, 60_000)];
        assert_eq!(distant_after(&distances, 10, &uneven).await, [4]);
        let spike = [(100, 200), (150, 300_000), (900, 4_000), (60_000, 60_000)];
        assert_eq!(distant_after(&distances, 1, &spike).await, [4]);
        let saturated = [(100, 35_000), (150, 20_000), (900, 38_000), (60_000, 60_000)];
        assert_eq!(distant_after(&distances, 10, &saturated).await, [4]);
    }

    #[tokio::test(start_paused = true)]
    async fn changed_round_trip_times_are_learned() {
        let distances = Distances::default();
        assert_eq!(distant_after(&distances, 5, &[(100, 200), (60_000, 60_000)]).await, [2]);
        assert!(distant_after(&distances, 5, &[(100, 60_000), (60_000, 60_000)]).await.is_empty());
        assert_eq!(distant_after(&distances, 5, &[(100, 60_000), (100, 200)]).await, [1]);
        assert_eq!(distant_after(&distances, 5, &[(100, 15_000), (100, 200)]).await, [1]);
        assert!(distant_after(&distances, 0, &[(100, 300), (100, 200)]).await.is_empty());
    }
}
