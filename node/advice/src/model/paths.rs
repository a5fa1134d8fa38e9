//! The latencies in each direction between the nodes, from the round trips that they have measured.
//!
//! A single clock can measure only round trips, so each is split into two directions. The replica's
//! processing time is subtracted first. For a write that is its commit time, which the replica
//! measures itself.
//!
//! ```text
//!   round trip seen by the coordinator   ├──out──┤├──────commit──────┤├──back──┤   D
//!   commit time seen by the replica               ├──────commit──────┤             C
//!   reads see a write when it arrives, before the commit:   W = out,  A = commit + back
//! ```
//!
//! D and C are sampled at the same quantile, so their difference is stable if only the disk varies.
//! The difference is split by [`OneWaySplitter`]. If one direction is always slower, W is off by
//! half the difference, but R travels in the same direction and only W - R matters. Where the disk
//! dominates, the difference is mostly noise, and the round trip of a read replaces it.

use std::{collections::BTreeMap, rc::Rc};

use atoll_ring::{DatacenterId, NodeId, View};
use rand::RngExt;

use super::one_way_latency::OneWaySplitter;
use crate::samples::{HopSamples, Hops};

/// The number of quantiles of a path.
const STEPS: usize = 256;

/// The round trips of one kind of request, by coordinator and replica. An unreachable replica has
/// no entry.
pub(super) type Paths = BTreeMap<(NodeId, NodeId), Rc<RoundTrips>>;

/// The round trips between two nodes. A uniform draw reproduces the measured distribution.
#[derive(Debug)]
pub(super) struct RoundTrips {
    /// [`STEPS`] pairs of network time and processing time, in ascending order of their sum.
    trips: Vec<[f64; 2]>,
    splitter: OneWaySplitter,
}

/// Returns the paths of writes and of reads between the nodes that are up. A node pair without
/// samples uses the combined samples of similar pairs. Returns `None` if there are none either.
pub(super) fn paths(view: &View, samples: &HopSamples) -> Option<[Paths; 2]> {
    let up = Vec::from_iter(view.member_ids().filter(|node| !samples.down.contains(node)));
    let [reads, writes] = [&samples.reads, &samples.writes].map(|it| Quantiles::new(view, it));
    let mut paths = [Paths::new(), Paths::new()];
    for pair in up.iter().flat_map(|source| up.iter().map(move |target| (*source, *target))) {
        let reading = reads.of(pair)?;
        let writing = writes.of(pair)?;
        let commits = writes.of((pair.1, pair.1))?;
        let is_local = pair.0 == pair.1;
        let is_disk_bound = commits[STEPS / 2] > 4.0 * reading[STEPS / 2];
        let write = |step: usize| {
            let travel = if is_disk_bound { reading[step] } else { writing[step] - commits[step] };
            let travel = if is_local { 0.0 } else { travel.clamp(0.0, writing[step]) };
            [travel, writing[step] - travel]
        };
        let read = |step: usize| [if is_local { 0.0 } else { reading[step] }, 0.0];
        let trips: [Vec<_>; 2] = [(0..STEPS).map(write).collect(), (0..STEPS).map(read).collect()];
        for (paths, trips) in paths.iter_mut().zip(trips) {
            if trips.as_flattened().iter().all(|time| time.is_finite()) {
                // Fitting is slow, and the pairs without samples have equal round trips.
                let equal = paths.values().find(|it| it.trips == trips).cloned();
                paths.insert(pair, equal.unwrap_or_else(|| Rc::new(RoundTrips::new(trips))));
            }
        }
    }
    Some(paths)
}

impl RoundTrips {
    fn new(trips: Vec<[f64; 2]>) -> RoundTrips {
        let mut travels: Vec<f64> = trips.iter().map(|[travel, _]| *travel).collect();
        travels.sort_unstable_by(f64::total_cmp);
        RoundTrips { splitter: OneWaySplitter::fit(&travels), trips }
    }

    /// Samples the time until the request arrives, and from then until the response arrives.
    pub fn draw(&self, rng: &mut impl RngExt) -> [f64; 2] {
        let [travel, commit] = self.trips[rng.random_range(0..STEPS)];
        let outbound = self.splitter.split(travel, rng);
        [outbound, travel - outbound + commit]
    }

    /// Returns the median round-trip time.
    pub fn median(&self) -> f64 {
        self.trips[STEPS / 2].iter().sum()
    }
}

/// [`STEPS`] quantiles of one kind of round trip for each node pair, and for each kind of link.
struct Quantiles<'a> {
    view: &'a View,
    pairs: Hops,
    links: BTreeMap<Link, Vec<f64>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Link {
    SameNode,
    /// Two datacenters in ascending order, which may be the same.
    Between(Option<DatacenterId>, Option<DatacenterId>),
}

impl<'a> Quantiles<'a> {
    fn new(view: &'a View, samples: &Hops) -> Self {
        let mut quantiles = Quantiles { view, pairs: samples.clone(), links: BTreeMap::new() };
        for (pair, times) in
            samples.iter().filter(|(_, times)| times.iter().all(|it| it.is_finite()))
        {
            quantiles.links.entry(quantiles.link(*pair)).or_default().extend(times);
        }
        for times in quantiles.pairs.values_mut().chain(quantiles.links.values_mut()) {
            times.sort_unstable_by(f64::total_cmp);
            *times =
                (0..STEPS).map(|step| times[(2 * step + 1) * times.len() / (2 * STEPS)]).collect();
        }
        quantiles
    }

    fn link(&self, (source, target): (NodeId, NodeId)) -> Link {
        let [one, other] = [source, target].map(|node| self.view.datacenter_of(node));
        if source == target {
            Link::SameNode
        } else {
            Link::Between(one.min(other), one.max(other))
        }
    }

    /// Returns the quantiles of a pair, or else those of its link, or else those of a link that
    /// likewise stays within a datacenter or leaves it.
    fn of(&self, pair: (NodeId, NodeId)) -> Option<&Vec<f64>> {
        let link = self.link(pair);
        let is_wan = |link: &Link| match link {
            Link::SameNode => None,
            Link::Between(one, other) => Some(one != other),
        };
        let alike = || Some(self.links.iter().find(|(it, _)| is_wan(it) == is_wan(&link))?.1);
        self.pairs.get(&pair).or_else(|| self.links.get(&link)).or_else(alike)
    }
}
