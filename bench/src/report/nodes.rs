//! The resource usage of the nodes, computed from their counters before and after the measurement.
//!
//! Each node's status is requested at the start and at the end of the measurement, while the load
//! is running. A busy or paused node responds late, so its CPU time is divided by the time between
//! its two responses, and then by the operation rate.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use atoll_client::{NodeId, NodeStatus};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::round;

/// The resource usage and activity of the nodes during the measurement.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodesUsage {
    /// CPU time of all nodes in [`each`](NodesUsage::each) per successful operation, in
    /// microseconds. It includes the cost of failed operations and context reads. `None` if no
    /// operation succeeded or no node reported it.
    pub cpu_us_per_op: Option<f64>,
    /// The nodes that reported their counters both times.
    pub each: Vec<NodeUse>,
    /// The remaining nodes, each with the reason. Their usage is not included.
    pub unreachable: BTreeMap<String, String>,
}

/// The resource usage and activity of one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeUse {
    /// Its name.
    pub node: String,
    /// Its CPU time for one successful operation of the whole cluster, in microseconds.
    pub cpu_us_per_op: Option<f64>,
    /// The mean number of cores in use, if the system reports it.
    pub cpu_cores: Option<f64>,
    /// Reads it coordinated, all clients together.
    pub reads: u64,
    /// Puts and deletes it coordinated, all clients together.
    pub writes: u64,
    /// Hedged requests: extra requests sent because an owner was slow.
    pub hedges: u64,
    /// Keys fixed by read repair.
    pub repaired: u64,
    /// The change in the number of stored hints. Negative if hints were delivered.
    pub hints: i64,
    /// Hints rejected because of a limit.
    pub hints_refused: u64,
    /// The larger of its resident memory before and after the run. Not saved with the report.
    #[serde(skip)]
    pub resident_bytes: u64,
}

/// The status sample of each node.
pub(crate) type StatusSamples = BTreeMap<NodeId, StatusSample>;

/// A node's status and its arrival time, or an error message.
pub(crate) type StatusSample = Result<(Instant, NodeStatus), String>;

/// Longer than an injected pause, so that a paused node still reports its usage.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Describes the nodes that others considered down when a run began or ended.
pub(crate) fn conditions(samples: &[StatusSamples; 2]) -> Vec<String> {
    let mut observers = BTreeMap::<u32, BTreeSet<String>>::new();
    for (node, sample) in samples.iter().flatten() {
        for peer in sample.iter().flat_map(|(_, status)| &status.peers).filter(|peer| !peer.up) {
            observers.entry(peer.node).or_default().insert(node.to_string());
        }
    }
    let describe = |(node, observers)| {
        format!(
            "{} was down or cut off from {}",
            NodeId(node),
            Vec::from_iter(observers).join(", ")
        )
    };
    observers.into_iter().map(describe).collect()
}

impl NodesUsage {
    /// Computes the usage between two sets of samples, given the rate of successful operations.
    pub(crate) fn between(
        before: &StatusSamples,
        after: &StatusSamples,
        ops_per_s: f64,
    ) -> NodesUsage {
        let mut each = Vec::new();
        let mut unreachable = BTreeMap::new();
        for (node, start_sample) in before {
            let end_sample = after.get(node).expect("the same nodes are sampled twice");
            let usage = match (start_sample, end_sample) {
                (Ok(start_sample), Ok(end_sample)) => {
                    NodeUse::between(*node, start_sample, end_sample, ops_per_s)
                }
                (Err(reason), _) | (_, Err(reason)) => Err(reason.clone()),
            };
            match usage {
                Ok(usage) => each.push(usage),
                Err(reason) => drop(unreachable.insert(node.to_string(), reason)),
            }
        }
        let reported = each.iter().filter_map(|usage| usage.cpu_us_per_op);
        let cpu_us_per_op = reported.reduce(|sum, next| sum + next).map(|sum| round(sum, 1));
        NodesUsage { cpu_us_per_op, each, unreachable }
    }
}

impl NodeUse {
    fn between(
        node: NodeId,
        (started_at, before): &(Instant, NodeStatus),
        (ended_at, after): &(Instant, NodeStatus),
        ops_per_s: f64,
    ) -> Result<NodeUse, String> {
        if after.uptime_ms < before.uptime_ms {
            return Err("restarted during the run, which reset its counters".into());
        }
        let seconds = ended_at.duration_since(*started_at).as_secs_f64();
        let cpu = after.cpu_micros.saturating_sub(before.cpu_micros) as f64;
        let cpu_per_s = (after.cpu_micros > 0 && seconds > 0.0).then(|| cpu / seconds);
        let delta = |count: fn(&NodeStatus) -> u64| count(after).saturating_sub(count(before));
        Ok(NodeUse {
            node: node.to_string(),
            cpu_us_per_op: cpu_per_s
                .filter(|_| ops_per_s > 0.0)
                .map(|micros| round(micros / ops_per_s, 1)),
            cpu_cores: cpu_per_s.map(|micros| round(micros / 1e6, 2)),
            reads: delta(|status| status.reads),
            writes: delta(|status| status.writes),
            hedges: delta(|status| status.hedges),
            repaired: delta(|status| status.repaired),
            hints: after.hints.cast_signed() - before.hints.cast_signed(),
            hints_refused: delta(|status| status.hints_refused),
            resident_bytes: before.resident_bytes.max(after.resident_bytes),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status_samples<const N: usize>(samples: [(u32, StatusSample); N]) -> StatusSamples {
        samples.into_iter().map(|(node, sample)| (NodeId(node), sample)).collect()
    }

    fn status(uptime_ms: u64, cpu_micros: u64, hedges: u64, hints: u64) -> NodeStatus {
        NodeStatus { uptime_ms, cpu_micros, hedges, hints, ..NodeStatus::default() }
    }

    /// At 1000 operations per second, one node uses 0.1 s in 10 s. The other uses 0.36 s and
    /// responds two seconds late, which must not affect its rate.
    #[test]
    fn cpu_rate_uses_the_time_between_responses() {
        let zero = Instant::now();
        let at = |seconds| zero + Duration::from_secs(seconds);
        let before = status_samples([
            (1, Ok((at(0), status(1000, 500_000, 7, 5)))),
            (2, Ok((at(0), status(1000, 0, 0, 0)))),
        ]);
        let after = status_samples([
            (1, Ok((at(10), status(11_000, 600_000, 10, 2)))),
            (2, Ok((at(12), status(13_000, 360_000, 0, 40)))),
        ]);
        let usage = NodesUsage::between(&before, &after, 1000.0);
        assert_eq!(usage.cpu_us_per_op, Some(40.0));
        assert_eq!(usage.each[0].cpu_us_per_op, Some(10.0));
        assert_eq!(usage.each[0].cpu_cores, Some(0.01));
        assert_eq!(usage.each[1].cpu_us_per_op, Some(30.0));
        assert_eq!((usage.each[0].hedges, usage.each[0].hints), (3, -3));
        assert_eq!((usage.each[1].hedges, usage.each[1].hints), (0, 40));
        assert!(usage.unreachable.is_empty());
    }

    #[test]
    fn unreachable_or_restarted_node_is_excluded_with_a_reason() {
        let zero = Instant::now();
        let at = |seconds| zero + Duration::from_secs(seconds);
        let before = status_samples([
            (1, Ok((at(0), status(1000, 500_000, 0, 0)))),
            (2, Err("no answer".into())),
            (3, Ok((at(0), status(1000, 500_000, 0, 0)))),
            (4, Ok((at(0), status(9000, 500_000, 0, 0)))),
        ]);
        let after = status_samples([
            (1, Ok((at(10), status(11_000, 600_000, 0, 0)))),
            (2, Ok((at(10), status(11_000, 600_000, 0, 0)))),
            (3, Err("gone".into())),
            (4, Ok((at(10), status(2000, 100_000, 0, 0)))),
        ]);
        let usage = NodesUsage::between(&before, &after, 1000.0);
        assert_eq!(usage.cpu_us_per_op, Some(10.0));
        let unreachable: Vec<(&str, &str)> = usage
            .unreachable
            .iter()
            .map(|(node, reason)| (node.as_str(), reason.as_str()))
            .collect();
        assert_eq!(unreachable[..2], [("n2", "no answer"), ("n3", "gone")]);
        assert!(unreachable[2].0 == "n4" && unreachable[2].1.starts_with("restarted"));
    }

    #[test]
    fn cpu_per_operation_is_none_without_operations_or_cpu_time() {
        let zero = Instant::now();
        let at = |seconds| zero + Duration::from_secs(seconds);
        let before = status_samples([(1, Ok((at(0), status(0, 500, 0, 0))))]);
        let after = status_samples([(1, Ok((at(1), status(1000, 1500, 0, 0))))]);
        assert_eq!(NodesUsage::between(&before, &after, 0.0).cpu_us_per_op, None);
        let before = status_samples([(1, Ok((at(0), status(0, 0, 0, 0))))]);
        let after = status_samples([(1, Ok((at(1), status(1000, 0, 3, 0))))]);
        let usage = NodesUsage::between(&before, &after, 10.0);
        assert_eq!((usage.cpu_us_per_op, usage.each[0].cpu_cores), (None, None));
        assert_eq!(usage.each[0].hedges, 3);
    }
}
