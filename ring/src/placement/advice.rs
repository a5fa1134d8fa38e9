//! Recommended partition counts, and warnings about placements that cannot match the weights.
//!
//! A warning states the numbers and the remedy. It does not make the placement invalid.

use serde::{Deserialize, Serialize};

use super::{PlacementProblem, ZoneLimits, quota};
use crate::{Datacenter, NodeId, Partitions};

impl Partitions {
    /// Returns the recommended partition count for a cluster of up to `nodes_max` nodes: the
    /// smallest count that gives every node 64 partition replicas, and at least the default.
    ///
    /// Returns `None` if even the maximum of 65,536 is too small. With three replicas, this is the
    /// case above 3072 nodes.
    ///
    /// This is Dynamo's third strategy (DeCandia et al., "Dynamo: Amazon's Highly Available
    /// Key-value Store", 2007, section 6.2): equal-sized partitions that far outnumber the nodes.
    /// The value 64 is Atoll's choice. Nodes differ by at most one partition replica, which is 1.6%
    /// of 64, and a joining node streams many small pieces from many peers. More partitions barely
    /// improve the balance, and each one costs a Merkle tree per owner and `4 · replicas + 8` bytes
    /// in the view.
    ///
    /// ```
    /// use atoll_ring::Partitions;
    /// assert_eq!(Partitions::recommended(48, 3), Some(Partitions::DEFAULT));
    /// assert_eq!(Partitions::recommended(100, 3), Some(Partitions::new(4096)?));
    /// assert_eq!(Partitions::recommended(1000, 3), Some(Partitions::new(32_768)?));
    /// assert_eq!(Partitions::recommended(4000, 3), None);
    /// # Ok::<(), atoll_ring::PartitionsError>(())
    /// ```
    #[must_use]
    pub fn recommended(nodes_max: u32, replicas: u8) -> Option<Partitions> {
        let choices = (Partitions::DEFAULT.count().ilog2()..=u16::BITS).map(|bits| 1 << bits);
        choices
            .map(|count| Partitions::new(count).expect("a power of two up to 65,536"))
            .find(|partitions| partitions.nodes_max(replicas) >= nodes_max)
    }

    /// Returns the largest node count that still has 64 partition replicas per node.
    ///
    /// ```
    /// use atoll_ring::Partitions;
    /// assert_eq!(Partitions::DEFAULT.nodes_max(3), 48);
    /// ```
    #[must_use]
    pub fn nodes_max(self, replicas: u8) -> u32 {
        self.count() * u32::from(replicas) / PER_NODE_MIN
    }
}

/// A warning about a valid but suboptimal placement.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum PlacementWarning {
    /// Spreading a partition's owners over zones gives one node noticeably more than its share,
    /// as with five nodes in three zones.
    #[error(
        "zone {zone:?} is small: {node} holds {replicas} partition replicas, {}% above its share \
         of {fair}, because the owners of a partition are spread over zones; add nodes to zone \
         {zone:?} to balance the load",
        (replicas - fair) * 100 / fair
    )]
    ZonesForceImbalance {
        /// The node with the highest load relative to its share.
        node: NodeId,
        /// The zone of that node.
        zone: String,
        /// The number of partition replicas that it holds.
        replicas: u32,
        /// The number that it would hold without zone constraints. At least 1.
        fair: u32,
    },
    /// There are fewer zones than replicas, so a zone failure can affect several owners of a
    /// partition. Not reported for a single zone, which means that zones are not in use.
    #[error(
        "{zones} zones for {replicas} replicas: some zones hold {together} of the {replicas} \
         owners of a partition, which can fail together; add nodes in {} more zones",
        u32::from(*replicas) - zones
    )]
    FewZones {
        /// The number of zones.
        zones: u32,
        /// The number of owners per partition.
        replicas: u8,
        /// The maximum number of owners of one partition in one zone.
        together: u32,
    },
    /// A weight exceeds the total weight divided by the replica count, so the node would need more
    /// than one replica of every partition.
    #[error(
        "weight {weight} of {node} corresponds to {fair} partition replicas, but a node can hold \
         each of the {partitions} partitions only once, so other nodes hold the rest; its maximum \
         effective weight is {weight_max}"
    )]
    WeightOutOfReach {
        /// The node.
        node: NodeId,
        /// The configured weight.
        weight: u32,
        /// The highest weight that can be satisfied if the other weights stay the same.
        weight_max: u64,
        /// The number of partition replicas that the weight corresponds to.
        fair: u32,
        /// The number of partitions, which is also the number of replicas that the node holds.
        partitions: u32,
    },
    /// There are so few partition replicas per node that one more or less noticeably changes a
    /// node's load.
    #[error(
        "{partitions} partitions with {replicas} replicas give {per_node} partition replicas to \
         each of {nodes} nodes, fewer than the recommended {PER_NODE_MIN}, so the load is uneven; \
         {}",
        more_partitions(Partitions::recommended(*nodes, *replicas), *nodes)
    )]
    FewPartitions {
        /// The average number of partition replicas per node, rounded down.
        per_node: u32,
        /// The number of partitions.
        partitions: u32,
        /// The number of owners per partition.
        replicas: u8,
        /// The number of nodes.
        nodes: u32,
    },
    /// A warning about the placement within one of several datacenters.
    #[error("datacenter {datacenter}: {warning}")]
    InDatacenter {
        /// The datacenter.
        datacenter: Datacenter,
        /// The warning.
        warning: Box<PlacementWarning>,
    },
    /// One of several datacenters has a majority of the Raft voters.
    #[error(
        "datacenter {datacenter} has {voters} of the {total} Raft voters: while it is unreachable, \
         the other datacenters serve requests but cannot change the membership; a node in a further \
         datacenter, which needs no replicas, avoids this"
    )]
    VoterMajority {
        /// The datacenter.
        datacenter: Datacenter,
        /// The number of voters in it.
        voters: usize,
        /// The number of all voters.
        total: usize,
    },
}

fn more_partitions(recommended: Option<Partitions>, nodes: u32) -> String {
    let count = match recommended {
        Some(partitions) => format!("{nodes} nodes need {} partitions", partitions.count()),
        None => format!("{nodes} nodes need more partitions than the maximum"),
    };
    format!("{count}, and the partition count is fixed when a cluster is created")
}

impl PlacementProblem {
    /// Returns the warnings for a placement with these quotas.
    pub(super) fn warnings(&self, quotas: &[usize]) -> Vec<PlacementWarning> {
        let mut warnings = Vec::from_iter(self.imbalance(quotas));
        warnings.extend(self.few_zones());
        warnings.extend(self.nodes().filter_map(|node| self.unattainable_weight(node)));
        warnings.extend(self.few_partitions());
        warnings
    }

    /// Reports the node that zone constraints overload most, if the excess is significant.
    fn imbalance(&self, quotas: &[usize]) -> Option<PlacementWarning> {
        let one_zone = ZoneLimits::new(&vec![""; self.members.len()], self.replicas);
        let fair = quota::quotas(self, &one_zone, vec![0; self.members.len()]);
        // Rounding alone can make equal shares differ by one.
        let excess = |node: usize| quotas[node].saturating_sub(fair[node] + 1) as u64;
        let fullest = self.nodes().max_by(|&a, &b| {
            (excess(a) * self.weight(b)).cmp(&(excess(b) * self.weight(a))).then(b.cmp(&a))
        })?;
        let noticeable = fair[fullest] as u64 * IMBALANCE_PERCENT / 100;
        (excess(fullest) > noticeable).then(|| PlacementWarning::ZonesForceImbalance {
            node: self.members[fullest].id,
            zone: self.members[fullest].zone.clone(),
            replicas: quotas[fullest] as u32,
            fair: fair[fullest].max(1) as u32,
        })
    }

    fn few_zones(&self) -> Option<PlacementWarning> {
        let zones = self.zone_limits.zone_count();
        let together = (0..zones).map(|zone| self.zone_limits.max_owners(zone)).max().unwrap_or(0);
        (1 < zones && zones < self.replicas).then_some(PlacementWarning::FewZones {
            zones: zones as u32,
            replicas: self.replicas as u8,
            together: together as u32,
        })
    }

    fn unattainable_weight(&self, node: usize) -> Option<PlacementWarning> {
        let total = self.partition_replicas() as u64;
        let fair = total * self.weight(node) / self.total_weight;
        let others = self.total_weight - self.weight(node);
        (fair > self.partition_count() as u64).then(|| PlacementWarning::WeightOutOfReach {
            node: self.members[node].id,
            weight: self.members[node].weight,
            // With one replica every weight is attainable, so the divisor is not zero.
            weight_max: others / (self.replicas as u64 - 1),
            fair: u32::try_from(fair).expect("at most 65,536 partitions of 16 replicas"),
            partitions: self.partitions.count(),
        })
    }

    fn few_partitions(&self) -> Option<PlacementWarning> {
        let nodes = self.members.len() as u32;
        let per_node = self.partition_replicas() as u32 / nodes;
        (per_node < PER_NODE_MIN).then(|| PlacementWarning::FewPartitions {
            per_node,
            partitions: self.partitions.count(),
            replicas: self.replicas as u8,
            nodes,
        })
    }

    fn partition_replicas(&self) -> usize {
        self.partition_count() * self.replicas
    }
}

/// The number of partition replicas per node below which a warning is issued. One replica is then
/// over 1.5 % of a node's load, and size differences between partitions no longer average out.
const PER_NODE_MIN: u32 = 64;

/// The zone-induced excess over a node's share, in percent, above which a warning is issued. A
/// smaller excess is unavoidable: with 100 nodes in three zones, a node in a zone of 33 holds 1 %
/// more.
const IMBALANCE_PERCENT: u64 = 2;
