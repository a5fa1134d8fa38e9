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
//! half the difference, but R travels in the same direction and only W - R matters.

use std::collections::BTreeMap;

use atoll_client::{HopLatencyReport, NodeId, SparseHistogram, View};
use atoll_ring::{DatacenterId, Member, OwnerList, Replication};
use rand::Rng;

use super::{LatencyModel, ModelTrial, WarsLatencies, one_way_latency::OneWaySplitter};

/// The latencies measured by the nodes and the client, with the cluster's replica placement.
#[derive(Clone, Debug)]
pub struct MeasuredLatencies {
    /// The owners of each partition, as node indexes.
    owners: Vec<Vec<usize>>,
    /// The owners of the first partition. All others have the same number in each datacenter.
    layout: OwnerList,
    /// The datacenter of each node.
    datacenters: Vec<DatacenterId>,
    placement: ModelPlacement,
    /// Indexes into `paths`, by source and target node.
    writes: Vec<usize>,
    reads: Vec<usize>,
    paths: Vec<RoundTrips>,
    client_ms: Vec<f64>,
    reader: ModelReader,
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
}

impl ModelPlacement {
    /// Returns the placement of `n` replicas per datacenter, with coordinators anywhere.
    pub fn everywhere(n: u8) -> ModelPlacement {
        ModelPlacement { replication: Replication::everywhere(n), writer: None, reader: None }
    }
}

/// The choice of coordinator for reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ModelReader {
    /// An owner of the key, as for every ordinary request.
    #[default]
    Owner,
    /// Any node.
    AnyNode,
}

/// The point at which a replica acknowledges a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelAckLevel {
    /// When the write is visible to reads (dw = 0).
    Written,
    /// When the write is fsynced.
    Durable,
}

/// The round trips between two nodes. A uniform draw reproduces the measured distribution.
#[derive(Clone, Debug)]
struct RoundTrips {
    /// [`STEPS`] pairs of network time and processing time, in ascending order of their sum.
    trips: Vec<[f64; 2]>,
    splitter: OneWaySplitter,
}

/// The number of samples that a node retains.
const STEPS: usize = 1024;

/// The error when the nodes have no latency samples.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no latency samples are available because no node has replicated a write recently")]
pub struct NothingMeasured;

impl MeasuredLatencies {
    /// Builds the model of a bucket. A node pair without samples uses the combined samples of all
    /// pairs between the same datacenters.
    ///
    /// # Errors
    /// Returns [`NothingMeasured`] if two owners are in datacenters between which, or within
    /// which, no node has reported a write.
    pub fn new(
        view: &View,
        placement: ModelPlacement,
        reports: &BTreeMap<NodeId, HopLatencyReport>,
        client_ms: Vec<f64>,
        ack_level: ModelAckLevel,
        reader: ModelReader,
    ) -> Result<MeasuredLatencies, NothingMeasured> {
        let members: Vec<NodeId> = view.members().iter().map(|member| member.id).collect();
        let index_of = |node| members.iter().position(|member| *member == node);
        let current_owners = |partition| {
            let owners = view.owners(partition).of(placement.replication);
            owners.lists().next().copied().expect("a partition has owners")
        };
        let lists: Vec<OwnerList> = view.partitions().all().map(current_owners).collect();
        let layout = lists[0];
        let shape = |list: &OwnerList| list.entries().map(|(_, id)| id).collect::<Vec<_>>();
        let owners = lists.iter().filter(|list| shape(list) == shape(&layout));
        let owners =
            owners.map(|list| list.iter().copied().filter_map(index_of).collect::<Vec<_>>());
        let datacenter_of = |node: &NodeId| view.datacenter_of(*node).unwrap_or_default();
        let histograms = PairHistograms::from_reports(view, reports, ack_level);
        let is_measured = |source: &NodeId, target: &NodeId| {
            source == target
                || histograms.any_write.contains_key(&histograms.link(*source, *target))
        };
        if !layout.iter().all(|source| layout.iter().all(|target| is_measured(source, target))) {
            return Err(NothingMeasured);
        }
        let mut model = MeasuredLatencies {
            owners: owners.collect(),
            layout,
            datacenters: members.iter().map(datacenter_of).collect(),
            placement,
            writes: Vec::new(),
            reads: Vec::new(),
            paths: Vec::new(),
            client_ms: if client_ms.is_empty() { vec![0.0] } else { client_ms },
            reader,
        };
        for source in &members {
            for target in &members {
                let (write, read) = histograms.paths(*source, *target);
                model.writes.push(model.paths.len());
                model.reads.push(model.paths.len() + 1);
                model.paths.extend([write, read]);
            }
        }
        Ok(model)
    }

    fn path(&self, table: &[usize], source: usize, target: usize) -> &RoundTrips {
        &self.paths[table[source * self.datacenters.len() + target]]
    }

    /// Picks one of the nodes at random, from those in `datacenter` if there are any.
    fn pick(
        &self,
        nodes: impl Iterator<Item = usize> + Clone,
        datacenter: Option<DatacenterId>,
        rng: &mut impl Rng,
    ) -> usize {
        let is_near = |node: &usize| Some(self.datacenters[*node]) == datacenter;
        let has_near = nodes.clone().any(|node| is_near(&node));
        let mut candidates = nodes.filter(|node| !has_near || is_near(node));
        let index = rng.random_range(0..candidates.clone().count());
        candidates.nth(index).expect("the index is below the count")
    }
}

impl RoundTrips {
    fn new(trips: Vec<[f64; 2]>) -> RoundTrips {
        let mut travels: Vec<f64> = trips.iter().map(|[travel, _]| *travel).collect();
        travels.sort_unstable_by(f64::total_cmp);
        RoundTrips { splitter: OneWaySplitter::fit(&travels), trips }
    }

    /// Returns the path to the coordinator's own replica, which has no network time.
    fn local(commits: Vec<f64>) -> RoundTrips {
        RoundTrips::new(commits.into_iter().map(|commit| [0.0, commit]).collect())
    }

    /// Samples the time until the request arrives, and from then until the response arrives.
    fn draw(&self, rng: &mut impl Rng) -> [f64; 2] {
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
        self.owners[0].len()
    }

    fn owners(&self) -> OwnerList {
        self.layout
    }

    /// Picks a partition, an owner to coordinate the write, and a coordinator for the read. The
    /// read uses its local replica first, then the nearest ones.
    fn draw(&self, rng: &mut impl Rng, trial: &mut ModelTrial) {
        let owners = &self.owners[rng.random_range(0..self.owners.len())];
        let writer = self.pick(owners.iter().copied(), self.placement.writer, rng);
        let reader = match self.reader {
            ModelReader::Owner => self.pick(owners.iter().copied(), self.placement.reader, rng),
            ModelReader::AnyNode => {
                self.pick(0..self.datacenters.len(), self.placement.reader, rng)
            }
        };
        let mut order = [(0.0, 0); atoll_ring::REPLICAS_MAX as usize];
        for (slot, owner) in order.iter_mut().zip(owners) {
            let distance = self.path(&self.reads, reader, *owner).median();
            *slot = (if *owner == reader { -1.0 } else { distance }, *owner);
        }
        let order = &mut order[..owners.len()];
        order.sort_unstable_by(|one, two| one.0.total_cmp(&two.0));
        for (index, (_, owner)) in order.iter().enumerate() {
            let [write, ack] = self.path(&self.writes, writer, *owner).draw(rng);
            let [read, response] = self.path(&self.reads, reader, *owner).draw(rng);
            trial.hops[index] = WarsLatencies { write, ack, read, response };
            trial.datacenters[index] = self.datacenters[*owner];
        }
        trial.client_ms = self.client_ms[rng.random_range(0..self.client_ms.len())];
    }
}

/// The reported round trips per node pair, and their totals for pairs without samples.
struct PairHistograms {
    writes: BTreeMap<(NodeId, NodeId), SparseHistogram>,
    reads: BTreeMap<(NodeId, NodeId), SparseHistogram>,
    /// The totals by link. A link without samples has no entry.
    any_write: BTreeMap<DatacenterLink, SparseHistogram>,
    any_read: BTreeMap<DatacenterLink, SparseHistogram>,
    any_commit: SparseHistogram,
    datacenters: BTreeMap<NodeId, DatacenterId>,
}

/// Two datacenters in ascending order, or `None` for the networks within the datacenters.
type DatacenterLink = Option<(DatacenterId, DatacenterId)>;

impl PairHistograms {
    fn from_reports(
        view: &View,
        reports: &BTreeMap<NodeId, HopLatencyReport>,
        ack_level: ModelAckLevel,
    ) -> PairHistograms {
        let (mut writes, mut reads) = (BTreeMap::new(), BTreeMap::new());
        for (source, report) in reports {
            for hops in &report.nodes {
                let pair = (*source, NodeId(hops.node));
                let written = match ack_level {
                    ModelAckLevel::Written => &hops.written,
                    ModelAckLevel::Durable => &hops.durable,
                };
                writes.insert(pair, written.clone());
                reads.insert(pair, hops.fetch.clone());
            }
        }
        let located =
            |member: &Member| (member.id, view.datacenter_of(member.id).unwrap_or_default());
        let mut histograms = PairHistograms {
            writes,
            reads,
            any_write: BTreeMap::new(),
            any_read: BTreeMap::new(),
            any_commit: SparseHistogram::default(),
            datacenters: view.members().iter().map(located).collect(),
        };
        histograms.any_write = histograms.totals(&histograms.writes);
        histograms.any_read = histograms.totals(&histograms.reads);
        let commits = histograms.writes.iter().filter(|((source, target), _)| source == target);
        histograms.any_commit =
            commits.fold(SparseHistogram::default(), |sum, (_, times)| sum.merged(times));
        histograms
    }

    fn link(&self, source: NodeId, target: NodeId) -> DatacenterLink {
        let (first, second) = (*self.datacenters.get(&source)?, *self.datacenters.get(&target)?);
        (first != second).then_some((first.min(second), first.max(second)))
    }

    /// Sums the samples between distinct nodes by link.
    fn totals(
        &self,
        table: &BTreeMap<(NodeId, NodeId), SparseHistogram>,
    ) -> BTreeMap<DatacenterLink, SparseHistogram> {
        let mut totals: BTreeMap<DatacenterLink, SparseHistogram> = BTreeMap::new();
        for (&(source, target), times) in table {
            if source != target && times.total() > 0 {
                let total = totals.entry(self.link(source, target)).or_default();
                *total = total.merged(times);
            }
        }
        totals
    }

    /// Returns the write and read round trips between two nodes. A local replica has no network
    /// time.
    fn paths(&self, source: NodeId, target: NodeId) -> (RoundTrips, RoundTrips) {
        let lookup = |lookup: &BTreeMap<_, SparseHistogram>, pair, any: &SparseHistogram| {
            quantiles(lookup.get(&pair).filter(|times| times.total() > 0).unwrap_or(any))
        };
        let commits = lookup(&self.writes, (target, target), &self.any_commit);
        if source == target {
            return (RoundTrips::local(commits), RoundTrips::local(vec![0.0; STEPS]));
        }
        let (link, empty) = (self.link(source, target), SparseHistogram::default());
        let any_write = self.any_write.get(&link).unwrap_or(&empty);
        let writes = lookup(&self.writes, (source, target), any_write);
        let trips = writes.into_iter().zip(commits);
        let write = RoundTrips::new(trips.map(|(all, commit)| split(all, commit)).collect());
        let read = match self.any_read.get(&link) {
            // No read has used this link, so use the network time of writes.
            None => RoundTrips::new(write.trips.iter().map(|[travel, _]| [*travel, 0.0]).collect()),
            Some(any_read) => {
                let reads = lookup(&self.reads, (source, target), any_read);
                RoundTrips::new(reads.into_iter().map(|travel| [travel, 0.0]).collect())
            }
        };
        (write, read)
    }
}

/// Splits a round trip into network time and commit time.
fn split(all: f64, commit: f64) -> [f64; 2] {
    let travel = (all - commit).max(0.0);
    [travel, all - travel]
}

/// Returns [`STEPS`] evenly spaced quantiles in milliseconds, or zeros if the histogram is empty.
fn quantiles(times: &SparseHistogram) -> Vec<f64> {
    let total = times.total() as f64;
    if total == 0.0 {
        return vec![0.0; STEPS];
    }
    let mut steps = Vec::with_capacity(STEPS);
    let mut below = 0.0;
    for (from, to, count) in times.buckets() {
        let (from, to, count) = (from.as_secs_f64() * 1e3, to.as_secs_f64() * 1e3, count as f64);
        while steps.len() < STEPS {
            let rank = (steps.len() as f64 + 0.5) / STEPS as f64 * total;
            if rank > below + count {
                break;
            }
            steps.push(from + (to - from) * (rank - below) / count);
        }
        below += count;
    }
    steps.resize(STEPS, steps.last().copied().unwrap_or_default());
    steps
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use atoll_client::NodeHopLatencies;
    use atoll_ring::{ConsistencyLevel, Quorum, QuorumRequest};
    use atoll_wire::histogram::{HISTOGRAM_BUCKETS, bucket};
    use rand::{SeedableRng as _, rngs::SmallRng};

    use super::*;
    use crate::{ClauseSetting, ReadStrategy, load::fixtures, predict};

    fn view(nodes: u32) -> View {
        fixtures::view(&vec!["dc1"; nodes as usize])
    }

    fn times(ms: u64) -> SparseHistogram {
        let mut counts = [0; HISTOGRAM_BUCKETS];
        counts[bucket(Duration::from_millis(ms))] = 100;
        SparseHistogram::from_counts(counts)
    }

    /// A commit takes 1 ms, a remote write 41 ms and a remote read 20 ms. So a write arrives after
    /// 20 ms and a read after 10 ms.
    fn reports(nodes: u32) -> BTreeMap<NodeId, HopLatencyReport> {
        let report_for = |source: u32| {
            let hops = (1..=nodes).map(|node| match node == source {
                true => NodeHopLatencies { node, durable: times(1), ..NodeHopLatencies::default() },
                false => NodeHopLatencies {
                    node,
                    fetch: times(20),
                    durable: times(41),
                    ..NodeHopLatencies::default()
                },
            });
            (NodeId(source), HopLatencyReport { nodes: hops.collect() })
        };
        (1..=nodes).map(report_for).collect()
    }

    /// Checks P(fresh | 0), P(fresh | 18 ms) and the median read and write latencies. Latencies are
    /// accurate to 25 %.
    #[test]
    fn freshness_and_latency_depend_on_the_coordinator() {
        let check = |nodes, reader, r, w, [immediate, later]: [f64; 2], [read, write]: [f64; 2]| {
            let (view, reports) = (view(nodes), reports(nodes));
            let measured = MeasuredLatencies::new(
                &view,
                ModelPlacement::everywhere(3),
                &reports,
                vec![],
                ModelAckLevel::Durable,
                reader,
            )
            .expect("samples exist");
            let [read_level, write_level] = [r, w].map(|acks| Some(ConsistencyLevel::Count(acks)));
            let request = QuorumRequest { r: read_level, w: write_level, ..Default::default() };
            let quorum = Quorum::new(&request, 3).unwrap();
            let setting =
                ClauseSetting::new(&measured, &quorum, &quorum, None, ReadStrategy::Fewest);
            let mut rng = SmallRng::seed_from_u64(1);
            let prediction = &predict(&measured, &[setting], 20_000, &mut rng)[0];
            let is_close = |actual: f64, exact: f64| (actual - exact).abs() < 0.015;
            let shares = [prediction.fresh.share_up_to(0.0), prediction.fresh.share_up_to(18.0)];
            assert!(
                is_close(shares[0], immediate) && is_close(shares[1], later),
                "{nodes} {r} {w} {shares:?}"
            );
            let near = |actual: f64, exact: f64| (actual - exact).abs() <= exact * 0.25;
            let medians = [prediction.read.quantile(0.5), prediction.write.quantile(0.5)];
            assert!(near(medians[0], read) && near(medians[1], write), "{r} {w} {medians:?}");
        };
        // Of three owners, the writer has the value immediately. The others read their local
        // replicas, which receive it 20 ms after the write starts.
        check(3, ModelReader::Owner, 1, 1, [1.0 / 3.0; 2], [0.0, 1.0]);
        // A remote read arrives 10 ms later, so it can start earlier and still be fresh.
        check(3, ModelReader::Owner, 2, 1, [2.0 / 3.0, 1.0], [20.0, 1.0]);
        // With w = 2 the commit follows a full round trip, when all replicas have the write.
        check(3, ModelReader::Owner, 1, 2, [1.0, 1.0], [0.0, 41.0]);
        // Two of five nodes are not owners and must read remotely, which takes 10 ms more.
        check(5, ModelReader::AnyNode, 1, 1, [1.0 / 3.0, 0.6], [0.0, 1.0]);
    }

    /// The writer is in eu and the reader in us. Only n1 has samples, but none of remote reads.
    #[test]
    fn levels_and_bounds_cross_the_wan_only_when_they_must() {
        use ConsistencyLevel::{EachQuorum, LocalQuorum, Quorum as Majority};
        let view = fixtures::view(&["eu", "eu", "eu", "us", "us", "us"]);
        let hops = |node| {
            let fetch = if (2..=3).contains(&node) { times(1) } else { SparseHistogram::default() };
            let durable = times([1, 2, 2, 61, 61, 61][node as usize - 1]);
            NodeHopLatencies { node, fetch, durable, ..NodeHopLatencies::default() }
        };
        let report = HopLatencyReport { nodes: (1..=6).map(hops).collect() };
        let [writer, reader] = ["eu", "us"].map(|name| view.datacenter_id(name.parse().unwrap()));
        let placement = ModelPlacement { writer, reader, ..ModelPlacement::everywhere(3) };
        let reports = BTreeMap::from([(NodeId(1), report)]);
        let (acks, through) = (ModelAckLevel::Durable, ModelReader::Owner);
        let model = MeasuredLatencies::new(&view, placement, &reports, vec![], acks, through);
        let model = model.expect("samples exist");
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

    /// Without samples there is no model, unless there is only one replica.
    #[test]
    fn node_without_samples_uses_those_of_the_others() {
        let model = |reports: &BTreeMap<NodeId, HopLatencyReport>, n| {
            MeasuredLatencies::new(
                &view(3),
                ModelPlacement::everywhere(n),
                reports,
                vec![],
                ModelAckLevel::Durable,
                ModelReader::Owner,
            )
        };
        assert_eq!(model(&BTreeMap::new(), 3).err(), Some(NothingMeasured));
        assert!(model(&BTreeMap::new(), 1).is_ok());
        let mut one_is_silent = reports(3);
        one_is_silent.remove(&NodeId(2));
        let measured = model(&one_is_silent, 3).expect("two nodes reported");
        let [travel, commit] = measured.path(&measured.writes, 1, 0).trips[STEPS / 2];
        assert!((travel - 40.0).abs() < 10.0 && (commit - 1.0).abs() < 0.25, "{travel} {commit}");
    }
}
