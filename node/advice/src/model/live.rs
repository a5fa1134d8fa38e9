//! A latency model of a bucket in a running cluster, with or without a simulated fault.

use std::collections::BTreeMap;

use atoll_ring::{DatacenterId, NodeId, OwnerList, Quorum, Replication, View};
use rand::{RngExt, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};
use serde::{Deserialize, Serialize};

use super::{
    ClauseSetting, LatencyModel, ModelPrediction, ModelTrial, ReadStrategy, WarsLatencies,
    default_hedge_delay,
    fault::Fault,
    paths::{Paths, paths},
    predict,
};
use crate::HopSamples;

/// The number of simulated pairs of a write and a read. In 19 of 20 cases, the resulting error of a
/// fraction is below half a percentage point.
const TRIALS: u64 = 50_000;

/// A client prefers no node to another whose round trip is at most twice as long, plus this.
const NEAR_MS: f64 = 2.0;

/// The choice of coordinator for a read. It is always random, so that reads do not favor the
/// write's coordinator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReadCoordinator {
    /// A connected owner of the key, chosen by the client as for any normal request.
    #[default]
    Owners,
    /// Any member. A non-owner queries the owners, which adds a hop. If the chosen node is down,
    /// the operation is sent to an owner.
    Any,
}

/// The owners of a bucket, and the datacenters in which requests are coordinated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModelPlacement {
    /// The owners that take part.
    pub replication: Replication,
    /// The writer's datacenter. `None`, or one without owners, means any.
    pub writer: Option<DatacenterId>,
    /// The reader's datacenter, likewise.
    pub reader: Option<DatacenterId>,
    /// The choice of coordinator for reads.
    pub read_coordinator: ReadCoordinator,
}

/// The quorums of a write and of the read that follows it.
#[derive(Clone, Copy, Debug)]
pub struct ModelSetting {
    /// The quorum of the read.
    pub read: Quorum,
    /// The quorum of the write.
    pub write: Quorum,
    /// The staleness bound of the read in milliseconds.
    pub bound_ms: Option<u32>,
}

/// The measured latencies, with the cluster's replica placement.
pub struct MeasuredLatencies<'a> {
    view: &'a View,
    placement: ModelPlacement,
    samples: &'a HopSamples,
    /// The paths of writes and of reads.
    paths: [Paths; 2],
    strategy: ReadStrategy,
}

/// The model during one fault.
struct Simulation<'a> {
    measured: &'a MeasuredLatencies<'a>,
    /// The fault during the write and during the read.
    phases: [Fault<'a>; 2],
    /// Not empty. All have the same number of owners in each datacenter.
    partitions: Vec<ModelPartition>,
}

struct ModelPartition {
    owners: OwnerList,
    /// The nodes that the writing and the reading client choose from. Neither list is empty.
    coordinators: [Vec<NodeId>; 2],
    /// The node that substitutes for an owner that is down or isolated.
    fallback: Option<NodeId>,
}

impl<'a> MeasuredLatencies<'a> {
    /// Builds the model of a bucket. Returns `None` if there are too few samples, or if no node is
    /// up.
    pub fn new(view: &'a View, placement: ModelPlacement, samples: &'a HopSamples) -> Option<Self> {
        let paths = paths(view, samples)?;
        let strategy = ReadStrategy::Fewest;
        let model = MeasuredLatencies { view, placement, samples, paths, strategy };
        let mut rng = SmallRng::seed_from_u64(1);
        let delay = default_hedge_delay(&model.simulation(Fault::None)?, &mut rng);
        Some(MeasuredLatencies { strategy: ReadStrategy::Hedged(delay), ..model })
    }

    /// Simulates 50,000 requests with each setting.
    pub fn predict(&self, settings: &[ModelSetting]) -> Vec<ModelPrediction> {
        self.predict_during(Fault::None, settings, TRIALS)
    }

    /// Simulates each setting during a fault. If no node is up, the predictions are empty.
    pub(crate) fn predict_during(
        &self,
        fault: Fault<'_>,
        settings: &[ModelSetting],
        trials: u64,
    ) -> Vec<ModelPrediction> {
        let Some(model) = self.simulation(fault) else {
            return vec![ModelPrediction::default(); settings.len()];
        };
        let expand = |it: &ModelSetting| {
            let bound_ms = it.bound_ms.map(f64::from);
            ClauseSetting::new(&model, &it.read, &it.write, bound_ms, self.strategy)
        };
        let settings = Vec::from_iter(settings.iter().map(expand));
        predict(&model, &settings, trials, &mut SmallRng::seed_from_u64(1))
    }

    fn simulation<'b>(&'b self, fault: Fault<'b>) -> Option<Simulation<'b>> {
        let MeasuredLatencies { view, placement, samples, .. } = *self;
        let phases = fault.phases();
        let [writers, readers] = phases.map(|phase| {
            Vec::from_iter(
                view.member_ids()
                    .filter(|node| !samples.down.contains(node) && !phase.is_down(*node)),
            )
        });
        let takes_writes = |node: &NodeId| {
            writers.contains(node) && !samples.isolated.contains(node) && !fault.is_isolated(*node)
        };
        let current_owners = |partition| {
            view.owners(partition)
                .of(placement.replication)
                .lists()
                .next()
                .copied()
                .expect("a partition has owners")
        };
        let lists: Vec<OwnerList> = view.partitions().all().map(current_owners).collect();
        let shape = |list: &OwnerList| list.entries().map(|(_, id)| id).collect::<Vec<_>>();
        let describe = |owners: &OwnerList| {
            let may_read = |node: &&NodeId| {
                placement.read_coordinator == ReadCoordinator::Any || owners.contains(node)
            };
            let writing = writers.iter().filter(|node| owners.contains(node)).copied().collect();
            let reading = readers.iter().filter(may_read).copied().collect();
            // Any node coordinates a request for a key that has no owner up.
            let choose = |preferred, up: &Vec<NodeId>, datacenter, client: usize| {
                let near = |nodes| near(view, nodes, datacenter, &samples.clients[client]);
                near(preferred).or_else(|| near(up.clone()))
            };
            let coordinators = [
                choose(writing, &writers, placement.writer, 0)?,
                choose(reading, &readers, placement.reader, 1)?,
            ];
            let vacancy = owners.entries().find(|(owner, _)| !takes_writes(owner)).map(|it| it.1);
            let fallback = vacancy.and_then(|datacenter| {
                let mut others = view.member_ids().filter(|node| !owners.contains(node));
                others.find(|it| takes_writes(it) && view.datacenter_of(*it) == Some(datacenter))
            });
            Some(ModelPartition { owners: *owners, coordinators, fallback })
        };
        let alike = lists.iter().filter(|list| shape(list) == shape(&lists[0]));
        let partitions: Vec<ModelPartition> = alike.filter_map(describe).collect();
        (!partitions.is_empty()).then_some(Simulation { measured: self, phases, partitions })
    }
}

/// Returns the nodes that a client in `datacenter` chooses from, or `None` if there are none.
fn near(
    view: &View,
    mut nodes: Vec<NodeId>,
    datacenter: Option<DatacenterId>,
    round_trips: &BTreeMap<NodeId, Vec<f64>>,
) -> Option<Vec<NodeId>> {
    let is_local = |node: &NodeId| view.datacenter_of(*node) == datacenter;
    if nodes.iter().any(is_local) {
        nodes.retain(is_local);
    }
    let distance = |node: &NodeId| {
        round_trips.get(node).into_iter().flatten().copied().fold(f64::INFINITY, f64::min)
    };
    let nearest = nodes.iter().map(distance).reduce(f64::min)?;
    // A node that is down now has no round trips, but would be as near as the others.
    nodes.retain(|node| distance(node).is_infinite() || distance(node) <= 2.0 * nearest + NEAR_MS);
    Some(nodes)
}

impl LatencyModel for Simulation<'_> {
    fn owners(&self) -> OwnerList {
        self.partitions[0].owners
    }

    /// Picks a partition and the coordinators of the write and of the read. The read uses its local
    /// replica first, then the nearest ones.
    fn draw(&self, rng: &mut impl RngExt, trial: &mut ModelTrial) {
        const WRITE: usize = 0;
        const READ: usize = 1;
        let MeasuredLatencies { view, samples, paths, .. } = self.measured;
        let partition = self.partitions.choose(rng).expect("there are partitions");
        let coordinators =
            partition.coordinators.each_ref().map(|it| *it.choose(rng).expect("it is not empty"));
        let path = |phase: usize, replica| {
            let delay_ms = self.phases[phase].delay_ms(view, coordinators[phase], replica);
            Some((paths[phase].get(&(coordinators[phase], replica))?, delay_ms))
        };
        let distance = |owner| {
            path(READ, owner).map_or(f64::INFINITY, |(it, delay_ms)| it.median() + 2.0 * delay_ms)
        };
        let mut order: Vec<_> = partition.owners.entries().collect();
        order.sort_by(|(one, _), (other, _)| distance(*one).total_cmp(&distance(*other)));
        let mut draw = |phase, replica| match path(phase, replica) {
            Some((round_trips, delay_ms)) => round_trips.draw(rng).map(|ms| ms + delay_ms),
            None => [f64::INFINITY; 2],
        };
        for (index, (owner, datacenter)) in order.into_iter().enumerate() {
            let [write, ack] = draw(WRITE, owner);
            let [read, response] = draw(READ, owner);
            trial.hops[index] = WarsLatencies { write, ack, read, response };
            trial.datacenters[index] = datacenter;
        }
        trial.fallback_ms = partition.fallback.map(|it| draw(WRITE, it).iter().sum());
        for (phase, node) in coordinators.iter().enumerate() {
            let round_trip = samples.clients[phase].get(node).and_then(|times| times.choose(rng));
            trial.client_ms[phase] = round_trip.copied().unwrap_or(0.0);
            trial.is_isolated[phase] =
                samples.isolated.contains(node) || self.phases[phase].is_isolated(*node);
        }
    }
}

#[cfg(test)]
mod tests {
    use atoll_ring::{ConsistencyLevel, QuorumRequest};

    use super::*;
    use crate::fixtures;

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
        let view = fixtures::view(&vec!["dc1"; nodes]);
        let measured = MeasuredLatencies::new(&view, placement, samples).expect("samples exist");
        let model = measured.simulation(Fault::None).expect("owners are up");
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
        assert_eq!(with_n3_down(3, (2, 2, false)).failed_writes, 0);
        assert_eq!(with_n3_down(3, (3, 1, true)).failed_reads, 20_000);
        assert_eq!(with_n3_down(3, (1, 3, true)).failed_writes, 20_000, "there is no fallback");
        assert_eq!(with_n3_down(5, (1, 3, true)).failed_writes, 0);
        assert!(with_n3_down(5, (1, 3, false)).failed_writes > 10_000);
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
        let measured = MeasuredLatencies::new(&view, placement, &samples).expect("samples exist");
        let model = measured.simulation(Fault::None).expect("owners are up");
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
        let view = fixtures::view(&["dc1"; 3]);
        let model = |samples| MeasuredLatencies::new(&view, placement(3), samples);
        let (none, mut partial) = (HopSamples::default(), samples(3));
        assert!(model(&none).is_none());
        partial.writes.retain(|(from, _), _| *from != NodeId(2));
        let [writes, _] = model(&partial).expect("two nodes reported").paths;
        let drawn = writes[&(NodeId(2), NodeId(1))].draw(&mut SmallRng::seed_from_u64(1));
        assert_eq!(drawn, [20.0, 21.0]);
    }
}
