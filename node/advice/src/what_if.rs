//! Derives the observation of an assumed cluster from that of a real one.
//!
//! The assumed cluster has no failures, and its nodes are as fast as the real ones. A round-trip
//! time replaces the shortest round trip of a hop, so the hop keeps its variation and its commit.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use atoll_ring::{Datacenter, Member, MemberState, NodeId, Partitions, Replicas, View};
use atoll_wire::bucket::{Definition, PinnedDatacenters};

use crate::{AdviceError, HopSamples, Observation};

/// The maximum number of nodes in an assumed layout.
const NODES_MAX: usize = 48;

/// The number of partitions of an assumed cluster.
const PARTITIONS: u32 = 256;

/// The differences between an assumed cluster and the real one.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WhatIf {
    /// The number of replicas in each datacenter. Without a layout, missing nodes are added.
    pub n: Option<u8>,
    /// The round-trip time between the datacenters, or between the nodes if there is only one.
    pub rtt: Option<Duration>,
    /// The number of nodes in each datacenter.
    pub datacenters: Option<Replicas>,
}

/// Formats the differences as options of `atoll tune`, each preceded by a space.
impl fmt::Display for WhatIf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.n.iter().try_for_each(|n| write!(f, " -n {n}"))?;
        self.rtt.iter().try_for_each(|rtt| write!(f, " --rtt {rtt:?}"))?;
        self.datacenters.iter().try_for_each(|layout| write!(f, " --datacenters {layout}"))
    }
}

impl WhatIf {
    /// Returns the observation of the assumed cluster, or `real` if nothing differs.
    ///
    /// # Errors
    /// The assumed cluster is impossible, or its WAN has no known round-trip time.
    pub fn apply(&self, real: Observation) -> Result<Observation, AdviceError> {
        if *self == WhatIf::default() {
            return Ok(real);
        }
        let refuse = |reason: &str| Err(AdviceError::WhatIf(reason.into()));
        let replication = real.bucket.replication(&real.view);
        let stores = |it: &&Member| {
            real.view.datacenter_of(it.id).is_some_and(|id| replication.datacenters.contains(id))
                && it.state == MemberState::Active
        };
        let mut members = Vec::from_iter(real.view.members().iter().filter(stores).cloned());
        let mut present = BTreeMap::<Datacenter, u8>::new();
        for member in &members {
            let count = present.entry(member.datacenter).or_default();
            *count = count.saturating_add(1);
        }
        let layout: BTreeMap<Datacenter, u8> = match &self.datacenters {
            Some(layout) => layout.0.clone(),
            None => present
                .iter()
                .map(|(name, count)| (*name, self.n.unwrap_or(1).max(*count)))
                .collect(),
        };
        let largest = layout.values().copied().max().unwrap_or(0);
        let n = self.n.unwrap_or(replication.n.min(largest));
        if n == 0 || n > largest || layout.values().any(|count| *count == 0) {
            return refuse("every datacenter needs a node, and one of them needs N nodes");
        }
        let mut samples = real.samples.healed();
        let mut rtt_ms = self.rtt.map(milliseconds);
        if layout != present {
            let names = layout.iter().flat_map(|(name, count)| (0..*count).map(|_| *name));
            if names.clone().count() > NODES_MAX {
                return refuse(&format!("an assumed layout can have at most {NODES_MAX} nodes"));
            }
            let template = &real.view.members()[0];
            let member = |(id, datacenter)| Member {
                id: NodeId(id),
                datacenter,
                weight: 1,
                state: MemberState::Active,
                ..template.clone()
            };
            members = (1..).zip(names).map(member).collect();
            if layout.len() > 1 && rtt_ms.is_none() {
                let distant = samples.reads.iter().filter(|(pair, _)| is_wan(&real.view, **pair));
                rtt_ms = distant.map(|(_, times)| shortest(times)).reduce(f64::min);
                if rtt_ms.is_none() {
                    return refuse("the round-trip time between the datacenters is needed too");
                }
            }
            samples = pooled(&samples, &real, &members);
        }
        let replicas = layout.iter().map(|(name, count)| (*name, n.min(*count))).collect();
        let partitions = Partitions::new(PARTITIONS).expect("a power of two");
        let (view, _) =
            View::create_with(real.view.cluster(), partitions, &Replicas(replicas), members)
                .map_err(|error| AdviceError::WhatIf(error.to_string()))?;
        if let Some(rtt_ms) = rtt_ms {
            set_round_trip(&mut samples, &view, rtt_ms);
        }
        let first = view.members()[0].datacenter;
        let [writer, reader] = [real.writer, real.reader]
            .map(|name| if layout.contains_key(&name) { name } else { first });
        let bucket =
            Definition { initial_n: n, initial_pin: PinnedDatacenters::default(), ..real.bucket };
        Ok(Observation { view: Arc::new(view), bucket, writer, reader, samples })
    }
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn shortest(times: &[f64]) -> f64 {
    times.iter().copied().fold(f64::INFINITY, f64::min)
}

fn is_wan(view: &View, (from, to): (NodeId, NodeId)) -> bool {
    view.datacenter_of(from) != view.datacenter_of(to)
}

/// Gives each hop between these members the samples of all real hops within a datacenter, and each
/// client the round trips to the real nodes in the writers' datacenter.
fn pooled(samples: &HopSamples, real: &Observation, members: &[Member]) -> HopSamples {
    let ids = || members.iter().map(|member| member.id);
    let [reads, writes] = [&samples.reads, &samples.writes].map(|hops| {
        let mut local = Vec::new();
        let mut remote = Vec::new();
        for ((from, to), times) in hops.iter().filter(|(pair, _)| !is_wan(&real.view, **pair)) {
            if from == to { local.extend(times) } else { remote.extend(times) }
        }
        let times = |from, to| if from == to || remote.is_empty() { &local } else { &remote };
        let pairs = ids().flat_map(|from| ids().map(move |to| (from, to)));
        let hops = pairs.map(|(from, to)| ((from, to), times(from, to).clone()));
        hops.filter(|(_, times): &(_, Vec<f64>)| !times.is_empty()).collect()
    });
    let is_near = |node| real.view.member(node).is_some_and(|it| it.datacenter == real.writer);
    let near = samples.clients[0].iter().filter(|(node, _)| is_near(**node));
    let round_trips = Vec::from_iter(near.flat_map(|(_, times)| times).copied());
    let client = BTreeMap::from_iter(ids().map(|node| (node, round_trips.clone())));
    HopSamples { reads, writes, clients: [client.clone(), client], ..samples.clone() }
}

/// Changes the round trips between the datacenters, or between the nodes if there is only one.
fn set_round_trip(samples: &mut HopSamples, view: &View, rtt_ms: f64) {
    for (&pair, reads) in &mut samples.reads {
        if is_wan(view, pair) || (pair.0 != pair.1 && !view.has_several_datacenters()) {
            let present_ms = shortest(reads);
            for time in reads.iter_mut().chain(samples.writes.get_mut(&pair).into_iter().flatten())
            {
                *time = (*time - present_ms).max(0.0) + rtt_ms;
            }
        }
    }
}
