//! A latency model built from the inter-node latencies that a running cluster has measured.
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

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use atoll_client::{NodeId, View};
use atoll_ring::{DatacenterId, OwnerList, Quorum, Replication};
use rand::{RngExt, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};

use super::{
    ClauseSetting, LatencyModel, ModelPrediction, ModelTrial, ReadStrategy, WarsLatencies,
    default_hedge_delay, one_way_latency::OneWaySplitter, predict,
};
use crate::ReadCoordinator;

/// The latencies in milliseconds that the nodes and the clients have measured.
#[derive(Clone, Debug, Default)]
pub(crate) struct HopSamples {
    /// The round trips of reads, by coordinator and replica. They are infinite if it is down.
    pub reads: BTreeMap<(NodeId, NodeId), Vec<f64>>,
    /// The same for writes, until the acknowledgement that the quorum waits for.
    pub writes: BTreeMap<(NodeId, NodeId), Vec<f64>>,
    /// The round trips from the writing and from the reading client, by node.
    pub clients: [BTreeMap<NodeId, Vec<f64>>; 2],
    /// The members that did not report, or that reach no other member.
    pub down: BTreeSet<NodeId>,
    /// The number of samples behind the latest reports.
    pub count: u64,
    /// The age of the oldest of them in milliseconds.
    pub age_ms: u32,
}

/// The measured latencies, with the cluster's replica placement.
#[derive(Clone, Debug)]
pub(crate) struct MeasuredLatencies {
    partitions: Vec<ModelPartition>,
    /// The owners of the first partition. All others have the same number in each datacenter.
    layout: OwnerList,
    /// The paths of writes and of reads, by coordinator and replica. There are none to or from a
    /// node that is down.
    paths: [BTreeMap<(NodeId, NodeId), RoundTrips>; 2],
    clients: [BTreeMap<NodeId, Vec<f64>>; 2],
}

#[derive(Clone, Debug)]
struct ModelPartition {
    owners: OwnerList,
    /// The nodes that the writing and the reading client choose from. Neither list is empty.
    coordinators: [Vec<NodeId>; 2],
    /// The node that substitutes for an owner that is down.
    fallback: Option<NodeId>,
}

/// The owners of a bucket, and the datacenters in which requests are coordinated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ModelPlacement {
    /// The owners that take part.
    pub replication: Replication,
    /// The writer's datacenter. `None`, or one without owners, means any.
    pub writer: Option<DatacenterId>,
    /// The reader's datacenter, likewise.
    pub reader: Option<DatacenterId>,
    /// The choice of coordinator for reads.
    pub read_coordinator: ReadCoordinator,
}

/// The round trips between two nodes. A uniform draw reproduces the measured distribution.
#[derive(Clone, Debug)]
struct RoundTrips {
    /// [`STEPS`] pairs of network time and processing time, in ascending order of their sum.
    trips: Vec<[f64; 2]>,
    splitter: OneWaySplitter,
}

/// The number of simulated pairs of a write and a read. In 19 of 20 cases, the resulting error of a
/// fraction is below half a percentage point.
pub(crate) const TRIALS: u64 = 50_000;

/// The number of quantiles of a path.
const STEPS: usize = 256;

/// A client prefers no node to another whose round trip is at most twice as long, plus this.
const NEAR_MS: f64 = 2.0;

impl MeasuredLatencies {
    /// Builds the model of a bucket. A node pair without samples uses the combined samples of all
    /// pairs between the same datacenters. Returns `None` if there are none either, or if no owner
    /// is up.
    pub fn new(view: &View, placement: ModelPlacement, samples: &HopSamples) -> Option<Self> {
        let members = view.members().iter().map(|member| member.id);
        let up: Vec<NodeId> = members.filter(|node| !samples.down.contains(node)).collect();
        let current_owners = |partition| {
            let owners = view.owners(partition).of(placement.replication);
            owners.lists().next().copied().expect("a partition has owners")
        };
        let lists: Vec<OwnerList> = view.partitions().all().map(current_owners).collect();
        let shape = |list: &OwnerList| list.entries().map(|(_, id)| id).collect::<Vec<_>>();
        let describe = |owners: &OwnerList| {
            let live: Vec<NodeId> = up.iter().copied().filter(|it| owners.contains(it)).collect();
            let readers =
                if placement.read_coordinator == ReadCoordinator::Any { &up } else { &live };
            let near =
                |nodes, datacenter, client| near(view, nodes, datacenter, &samples.clients[client]);
            let coordinators =
                [near(&live, placement.writer, 0)?, near(readers, placement.reader, 1)?];
            let vacancy = owners.entries().find(|(owner, _)| !live.contains(owner)).map(|it| it.1);
            let mut others = up.iter().copied().filter(|node| !owners.contains(node));
            let fallback =
                others.find(|node| vacancy.is_some() && view.datacenter_of(*node) == vacancy);
            Some(ModelPartition { owners: *owners, coordinators, fallback })
        };
        let alike = lists.iter().filter(|list| shape(list) == shape(&lists[0]));
        let partitions: Vec<ModelPartition> = alike.filter_map(describe).collect();
        let [reads, writes] = [&samples.reads, &samples.writes].map(|it| Quantiles::new(view, it));
        let mut paths = [BTreeMap::new(), BTreeMap::new()];
        for pair in up.iter().flat_map(|source| up.iter().map(move |target| (*source, *target))) {
            let (reading, writing) = (reads.of(pair)?, writes.of(pair)?);
            let commits = writes.of((pair.1, pair.1))?;
            let is_local = pair.0 == pair.1;
            let is_disk_bound = commits[STEPS / 2] > 4.0 * reading[STEPS / 2];
            let write = |step: usize| {
                let travel =
                    if is_disk_bound { reading[step] } else { writing[step] - commits[step] };
                let travel = if is_local { 0.0 } else { travel.clamp(0.0, writing[step]) };
                [travel, writing[step] - travel]
            };
            let read = |step: usize| [if is_local { 0.0 } else { reading[step] }, 0.0];
            let trips: [Vec<_>; 2] =
                [(0..STEPS).map(write).collect(), (0..STEPS).map(read).collect()];
            for (paths, trips) in paths.iter_mut().zip(trips) {
                if trips.as_flattened().iter().all(|time| time.is_finite()) {
                    paths.insert(pair, RoundTrips::new(trips));
                }
            }
        }
        let (layout, clients) = (lists[0], samples.clients.clone());
        (!partitions.is_empty()).then_some(MeasuredLatencies { partitions, layout, paths, clients })
    }

    /// Simulates [`TRIALS`] requests for each read quorum, write quorum and staleness bound.
    pub fn predict(&self, settings: &[(Quorum, Quorum, Option<Duration>)]) -> Vec<ModelPrediction> {
        let mut rng = SmallRng::seed_from_u64(1);
        let strategy = ReadStrategy::Hedged(default_hedge_delay(self, &mut rng));
        let expand = |(read, write, bound): &(_, _, Option<Duration>)| {
            let bound_ms = bound.map(|bound| bound.as_secs_f64() * 1e3);
            ClauseSetting::new(self, read, write, bound_ms, strategy)
        };
        predict(self, &settings.iter().map(expand).collect::<Vec<_>>(), TRIALS, &mut rng)
    }
}

/// Returns the nodes that a client in `datacenter` chooses from, or `None` if there are none.
fn near(
    view: &View,
    nodes: &[NodeId],
    datacenter: Option<DatacenterId>,
    round_trips: &BTreeMap<NodeId, Vec<f64>>,
) -> Option<Vec<NodeId>> {
    let is_local = |node: &NodeId| view.datacenter_of(*node) == datacenter;
    let has_local = nodes.iter().any(is_local);
    let mut nodes: Vec<NodeId> =
        nodes.iter().copied().filter(|it| !has_local || is_local(it)).collect();
    let distance = |node: &NodeId| {
        round_trips.get(node).into_iter().flatten().copied().fold(f64::INFINITY, f64::min)
    };
    let nearest = nodes.iter().map(distance).reduce(f64::min)?;
    nodes.retain(|node| distance(node) <= 2.0 * nearest + NEAR_MS);
    Some(nodes)
}

impl RoundTrips {
    fn new(trips: Vec<[f64; 2]>) -> RoundTrips {
        let mut travels: Vec<f64> = trips.iter().map(|[travel, _]| *travel).collect();
        travels.sort_unstable_by(f64::total_cmp);
        RoundTrips { splitter: OneWaySplitter::fit(&travels), trips }
    }

    /// Samples the time until the request arrives, and from then until the response arrives.
    fn draw(&self, rng: &mut impl RngExt) -> [f64; 2] {
        let [travel, commit] = self.trips[rng.random_range(0..STEPS)];
        let outbound = self.splitter.split(travel, rng);
        [outbound, travel - outbound + commit]
    }

    /// Returns the median round-trip time.
    fn median(&self) -> f64 {
        self.trips[STEPS / 2].iter().sum()
    }
}

impl LatencyModel for MeasuredLatencies {
    fn replicas(&self) -> usize {
        self.layout.len()
    }

    fn owners(&self) -> OwnerList {
        self.layout
    }

    /// Picks a partition and the coordinators of the write and of the read. The read uses its local
    /// replica first, then the nearest ones.
    fn draw(&self, rng: &mut impl RngExt, trial: &mut ModelTrial) {
        let partition = self.partitions.choose(rng).expect("there are partitions");
        let [writer, reader] =
            partition.coordinators.each_ref().map(|it| *it.choose(rng).expect("it is not empty"));
        let [writes, reads] = &self.paths;
        let mut order: Vec<_> = partition.owners.entries().collect();
        let distance =
            |owner| reads.get(&(reader, owner)).map_or(f64::INFINITY, RoundTrips::median);
        order.sort_by(|(one, _), (other, _)| distance(*one).total_cmp(&distance(*other)));
        let mut draw =
            |path: Option<&RoundTrips>| path.map_or([f64::INFINITY; 2], |it| it.draw(rng));
        for (index, (owner, datacenter)) in order.into_iter().enumerate() {
            let [write, ack] = draw(writes.get(&(writer, owner)));
            let [read, response] = draw(reads.get(&(reader, owner)));
            trial.hops[index] = WarsLatencies { write, ack, read, response };
            trial.datacenters[index] = datacenter;
        }
        trial.fallback_ms =
            partition.fallback.map(|it| draw(writes.get(&(writer, it))).iter().sum());
        trial.client_ms = [(0, writer), (1, reader)].map(|(client, node)| {
            self.clients[client]
                .get(&node)
                .and_then(|times| times.choose(rng))
                .copied()
                .unwrap_or(0.0)
        });
    }
}

/// [`STEPS`] quantiles of one kind of round trip for each node pair, and for each kind of link.
struct Quantiles<'a> {
    view: &'a View,
    pairs: BTreeMap<(NodeId, NodeId), Vec<f64>>,
    links: BTreeMap<Link, Vec<f64>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Link {
    SameNode,
    /// Two datacenters in ascending order, which may be the same.
    Between(Option<DatacenterId>, Option<DatacenterId>),
}

impl<'a> Quantiles<'a> {
    fn new(view: &'a View, samples: &BTreeMap<(NodeId, NodeId), Vec<f64>>) -> Self {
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

    fn of(&self, pair: (NodeId, NodeId)) -> Option<&Vec<f64>> {
        self.pairs.get(&pair).or_else(|| self.links.get(&self.link(pair)))
    }
}

#[cfg(test)]
mod tests {
    use atoll_ring::{ConsistencyLevel, QuorumRequest};

    use super::*;
    use crate::load::fixtures;

    fn placement(n: u8) -> ModelPlacement {
        let (replication, read_coordinator) = (Replication::everywhere(n), ReadCoordinator::Owners);
        ModelPlacement { replication, writer: None, reader: None, read_coordinator }
    }

    /// A commit takes 1 ms, a remote write 41 ms and a remote read 20 ms. So a write arrives after
    /// 20 ms and a read after 10 ms.
    fn samples(nodes: u32) -> HopSamples {
        let mut samples = HopSamples::default();
        for pair in
            (1..=nodes).flat_map(|from| (1..=nodes).map(move |to| (NodeId(from), NodeId(to))))
        {
            let [read, write] = if pair.0 == pair.1 { [0.0, 1.0] } else { [20.0, 41.0] };
            samples.reads.insert(pair, vec![read]);
            samples.writes.insert(pair, vec![write]);
        }
        samples
    }

    fn prediction(
        nodes: usize,
        samples: &HopSamples,
        read_coordinator: ReadCoordinator,
        (r, w, sloppy): (u8, u8, bool),
    ) -> ModelPrediction {
        let placement = ModelPlacement { read_coordinator, ..placement(3) };
        let model =
            MeasuredLatencies::new(&fixtures::view(&vec!["dc1"; nodes]), placement, samples);
        let model = model.expect("samples exist");
        let [r, w] = [r, w].map(|acks| Some(ConsistencyLevel::Count(acks)));
        let request = QuorumRequest { r, w, sloppy: Some(sloppy), ..Default::default() };
        let quorum = Quorum::new(&request, 3).unwrap();
        let setting = ClauseSetting::new(&model, &quorum, &quorum, None, ReadStrategy::Fewest);
        predict(&model, &[setting], 20_000, &mut SmallRng::seed_from_u64(1)).remove(0)
    }

    /// Checks P(fresh | 0), P(fresh | 18 ms) and the median read and write latencies.
    #[test]
    fn freshness_and_latency_depend_on_the_coordinator() {
        let check = |nodes, reader, r, w, [immediate, later]: [f64; 2], [read, write]: [f64; 2]| {
            let prediction = prediction(nodes, &samples(nodes as u32), reader, (r, w, true));
            let is_close = |actual: f64, exact: f64| (actual - exact).abs() < 0.015;
            let shares = [prediction.fresh.share_up_to(0.0), prediction.fresh.share_up_to(18.0)];
            assert!(
                is_close(shares[0], immediate) && is_close(shares[1], later),
                "{nodes} {r} {w} {shares:?}"
            );
            let near = |actual: f64, exact: f64| (actual - exact).abs() <= exact * 0.01;
            let medians = [prediction.read.quantile(0.5), prediction.write.quantile(0.5)];
            assert!(near(medians[0], read) && near(medians[1], write), "{r} {w} {medians:?}");
        };
        // Of three owners, the writer has the value immediately. The others read their local
        // replicas, which receive it 20 ms after the write starts.
        check(3, ReadCoordinator::Owners, 1, 1, [1.0 / 3.0; 2], [0.0, 1.0]);
        // A remote read arrives 10 ms later, so it can start earlier and still be fresh.
        check(3, ReadCoordinator::Owners, 2, 1, [2.0 / 3.0, 1.0], [20.0, 1.0]);
        // With w = 2 the commit follows a full round trip, when all replicas have the write.
        check(3, ReadCoordinator::Owners, 1, 2, [1.0, 1.0], [0.0, 41.0]);
        // Two of five nodes are not owners and must read remotely, which takes 10 ms more.
        check(5, ReadCoordinator::Any, 1, 1, [1.0 / 3.0, 0.6], [0.0, 1.0]);
    }

    #[test]
    fn node_that_is_down_neither_coordinates_nor_responds_but_has_a_fallback() {
        let with_n3_down = |nodes: usize, setting| {
            let samples = HopSamples { down: [NodeId(3)].into(), ..samples(nodes as u32) };
            prediction(nodes, &samples, ReadCoordinator::Owners, setting)
        };
        let immediate = with_n3_down(3, (1, 1, true)).fresh.share_up_to(0.0);
        assert!((immediate - 0.5).abs() < 0.015, "{immediate}");
        assert_eq!(with_n3_down(3, (2, 2, false)).failed, 0);
        assert_eq!(with_n3_down(3, (3, 1, true)).failed, 20_000);
        assert_eq!(with_n3_down(3, (1, 3, true)).failed, 20_000, "there is no fallback");
        assert_eq!(with_n3_down(5, (1, 3, true)).failed, 0);
        assert!(with_n3_down(5, (1, 3, false)).failed > 10_000);
    }

    /// A replica shows a write before it has synced it, so a slow disk delays no read.
    #[test]
    fn slow_disk_does_not_make_a_replica_stale() {
        let mut samples = samples(3);
        for (&(from, to), times) in &mut samples.writes {
            samples.reads.insert((from, to), vec![0.2]);
            *times = match (from == to, to == NodeId(3)) {
                (true, true) => vec![200.0, 300.0],
                (false, true) => vec![240.0, 380.0],
                (is_local, false) => vec![if is_local { 1.0 } else { 1.2 }],
            };
        }
        let prediction = prediction(3, &samples, ReadCoordinator::Owners, (1, 1, true));
        assert_eq!(prediction.fresh.share_up_to(0.0), 1.0);
    }

    /// The writer is in eu and the reader in us. Only n1 and n4 have samples.
    #[test]
    fn levels_and_bounds_cross_the_wan_only_when_they_must() {
        use ConsistencyLevel::{EachQuorum, LocalQuorum, Quorum as Majority};
        let view = fixtures::view(&["eu", "eu", "eu", "us", "us", "us"]);
        let mut samples = HopSamples::default();
        for (from, to) in [1, 4].into_iter().flat_map(|from| (1..=6).map(move |to| (from, to))) {
            let trip = if (from <= 3) == (to <= 3) { f64::from(from != to) } else { 60.0 };
            samples.reads.insert((NodeId(from), NodeId(to)), vec![trip]);
            samples.writes.insert((NodeId(from), NodeId(to)), vec![trip + 1.0]);
        }
        let [writer, reader] = ["eu", "us"].map(|name| view.datacenter_id(name.parse().unwrap()));
        let placement = ModelPlacement { writer, reader, ..placement(3) };
        let model = MeasuredLatencies::new(&view, placement, &samples).expect("samples exist");
        // Returns whether reads are fresh at once, whether they are local, and whether writes are.
        let outcome = |r, w, bound_ms| {
            let quorum = |name: &str| {
                let (r, w, datacenter) = (Some(r), Some(w), name.parse().ok());
                let request = QuorumRequest { r, w, datacenter, ..QuorumRequest::default() };
                Quorum::resolve(&request, &view, placement.replication).unwrap()
            };
            let (read, write, strategy) = (quorum("us"), quorum("eu"), ReadStrategy::Fewest);
            let setting = ClauseSetting::new(&model, &read, &write, bound_ms, strategy);
            let it = &predict(&model, &[setting], 500, &mut SmallRng::seed_from_u64(1))[0];
            [it.fresh.share_up_to(0.0), it.read.share_up_to(9.0), it.write.share_up_to(9.0)]
        };
        assert_eq!(outcome(LocalQuorum, LocalQuorum, None), [0.0, 1.0, 1.0]);
        assert_eq!(outcome(EachQuorum, LocalQuorum, None), [1.0, 0.0, 1.0]);
        assert_eq!(outcome(LocalQuorum, EachQuorum, None), [1.0, 1.0, 0.0]);
        assert_eq!(outcome(Majority, Majority, None), [1.0, 0.0, 0.0]);
        assert_eq!(outcome(EachQuorum, LocalQuorum, Some(200.0)), [0.0, 1.0, 1.0]);
        assert_eq!(outcome(EachQuorum, LocalQuorum, Some(40.0)), [1.0, 0.0, 1.0]);
    }

    #[test]
    fn pair_without_samples_uses_those_of_the_others_and_no_samples_give_no_model() {
        let model =
            |samples| MeasuredLatencies::new(&fixtures::view(&["dc1"; 3]), placement(3), samples);
        let (none, mut partial) = (HopSamples::default(), samples(3));
        assert!(model(&none).is_none());
        partial.writes.retain(|(from, _), _| *from != NodeId(2));
        let [writes, _] = model(&partial).expect("two nodes reported").paths;
        assert_eq!(writes[&(NodeId(2), NodeId(1))].trips[STEPS / 2], [40.0, 1.0]);
    }
}
