//! Renders the ring: the owners of each partition and how many of them are reachable.
//!
//! The rim shows partition health. Inside it is one band per replica, with the first owner
//! outermost. There are far more partitions than pixels, so a pixel shows the owners of one
//! partition in its arc and the worst health of all of them. A single degraded partition is
//! therefore always visible.

use std::f64::consts::TAU;

use atoll_client::NodeId;
use atoll_ring::PartitionOwners;
use atoll_testnet::TestnetSnapshot;

/// The health of a partition, by the number of reachable owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PartitionHealth {
    /// All owners are reachable.
    Full,
    /// A majority is reachable, so strict majority quorums still succeed.
    Partial,
    /// At most half are reachable, so only sloppy quorums succeed.
    Minority,
    /// No owner is reachable, so the data cannot be read.
    Lost,
}

impl PartitionHealth {
    /// All states, from best to worst.
    pub const ALL: [PartitionHealth; 4] = [
        PartitionHealth::Full,
        PartitionHealth::Partial,
        PartitionHealth::Minority,
        PartitionHealth::Lost,
    ];

    /// Returns the display label.
    pub fn as_str(self) -> &'static str {
        match self {
            PartitionHealth::Full => "full",
            PartitionHealth::Partial => "partial",
            PartitionHealth::Minority => "no majority",
            PartitionHealth::Lost => "lost",
        }
    }

    fn from_reachable(reachable_count: usize, owners: usize) -> PartitionHealth {
        match reachable_count {
            0 => PartitionHealth::Lost,
            reachable_count if reachable_count == owners => PartitionHealth::Full,
            reachable_count if reachable_count * 2 > owners => PartitionHealth::Partial,
            _ => PartitionHealth::Minority,
        }
    }
}

/// An owner of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SliceOwner {
    pub node: NodeId,
    pub reachable: bool,
}

/// A partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionSlice {
    /// The owners, in preference order.
    pub owners: Vec<SliceOwner>,
    pub health: PartitionHealth,
}

/// All partitions, in their order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingDiagram {
    pub slices: Vec<PartitionSlice>,
    pub copies: u8,
}

/// The content of one pixel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pixel {
    Health(PartitionHealth),
    Owner(SliceOwner),
}

impl RingDiagram {
    /// Builds the diagram. Returns `None` if no node has reported a view yet.
    pub fn from_snapshot(snapshot: &TestnetSnapshot) -> Option<RingDiagram> {
        let view = snapshot.view.as_ref()?;
        let reachable: Vec<NodeId> = snapshot
            .reports
            .iter()
            .map(|report| report.node.id)
            .filter(|node| snapshot.is_reachable(*node))
            .collect();
        let slice = |owners: PartitionOwners| {
            let (PartitionOwners::One(owners) | PartitionOwners::Joint { old: owners, .. }) =
                owners;
            let owner =
                |node: &NodeId| SliceOwner { node: *node, reachable: reachable.contains(node) };
            let owners: Vec<SliceOwner> = owners.iter().map(owner).collect();
            let reachable_count = owners.iter().filter(|owner| owner.reachable).count();
            PartitionSlice {
                health: PartitionHealth::from_reachable(reachable_count, owners.len()),
                owners,
            }
        };
        let slices = view.partitions().all().map(|partition| slice(view.owners(partition)));
        Some(RingDiagram { slices: slices.collect(), copies: view.replicas() })
    }

    /// Returns the number of partitions with the given health.
    pub fn count(&self, health: PartitionHealth) -> usize {
        self.slices.iter().filter(|slice| slice.health == health).count()
    }

    /// Returns the pixel centered at (`x`, `y`). Coordinates range from -1 to 1, and pixels are
    /// `size` wide. Partitions run clockwise from the top.
    pub fn pixel(&self, x: f64, y: f64, size: f64) -> Option<Pixel> {
        let radius = x.hypot(y);
        if !(HOLE_RADIUS..=1.0).contains(&radius) || self.slices.is_empty() {
            return None;
        }
        let angle = x.atan2(-y).rem_euclid(TAU) / TAU;
        let rim = RIM_THICKNESS.max(size);
        if radius > 1.0 - rim {
            let half = size / radius / TAU / 2.0;
            return Some(Pixel::Health(self.worst(angle - half, angle + half)));
        }
        let depth = (1.0 - rim - radius) / (1.0 - rim - HOLE_RADIUS);
        let slice = &self.slices[self.index(angle)];
        let copy = (depth * slice.owners.len() as f64) as usize;
        slice.owners.get(copy.min(slice.owners.len().checked_sub(1)?)).copied().map(Pixel::Owner)
    }

    /// Returns the worst health in an arc.
    fn worst(&self, from: f64, to: f64) -> PartitionHealth {
        let count = self.slices.len();
        let first = self.index(from.rem_euclid(1.0));
        // both ends may overlap a partition
        let arc_len = (((to - from) * count as f64).ceil() as usize + 1).min(count);
        let arc = (0..arc_len).map(|step| self.slices[(first + step) % count].health);
        arc.max().expect("an arc has a partition")
    }

    fn index(&self, angle: f64) -> usize {
        ((angle * self.slices.len() as f64) as usize).min(self.slices.len() - 1)
    }
}

/// The radius of the center hole, which holds a label, as a fraction of the ring's radius.
const HOLE_RADIUS: f64 = 0.42;

/// The thickness of the health rim, as a fraction of the radius. At least one pixel is drawn.
const RIM_THICKNESS: f64 = 0.1;

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a ring with three owners per partition, in which the given nodes are unreachable.
    fn ring(partitions: u32, unreachable: &[u32]) -> RingDiagram {
        let slice = |partition: u32| {
            let owner = |copy: u32| {
                let node = (partition + copy) % 5 + 1;
                SliceOwner { node: NodeId(node), reachable: !unreachable.contains(&node) }
            };
            let owners: Vec<SliceOwner> = (0..3).map(owner).collect();
            let reachable_count = owners.iter().filter(|owner| owner.reachable).count();
            PartitionSlice { health: PartitionHealth::from_reachable(reachable_count, 3), owners }
        };
        RingDiagram { slices: (0..partitions).map(slice).collect(), copies: 3 }
    }

    #[test]
    fn health_depends_on_number_of_reachable_owners() {
        use PartitionHealth::{Full, Lost, Minority, Partial};
        for (owners, expected) in [
            (1, vec![Lost, Full]),
            (2, vec![Lost, Minority, Full]),
            (3, vec![Lost, Minority, Partial, Full]),
            (4, vec![Lost, Minority, Minority, Partial, Full]),
        ] {
            let actual: Vec<PartitionHealth> = (0..=owners)
                .map(|reachable_count| PartitionHealth::from_reachable(reachable_count, owners))
                .collect();
            assert_eq!(actual, expected, "of {owners}");
        }
    }

    /// Also checks that the owners are drawn from the outside in.
    #[test]
    fn partitions_go_clockwise_from_the_top() {
        let ring = ring(8, &[]);
        for (x, y, partition) in
            [(0.01, -1.0, 0), (1.0, 0.01, 2), (-0.01, 1.0, 4), (-0.01, -1.0, 7)]
        {
            let pixel_at = |radius: f64| ring.pixel(x * radius, y * radius, 0.01);
            assert_eq!(pixel_at(0.99), Some(Pixel::Health(PartitionHealth::Full)));
            let owners = &ring.slices[partition].owners;
            for (radius, copy) in [(0.85, 0), (0.66, 1), (0.47, 2)] {
                assert_eq!(
                    pixel_at(radius),
                    Some(Pixel::Owner(owners[copy])),
                    "{partition} {radius}"
                );
            }
        }
        assert_eq!(ring.pixel(0.0, 0.2, 0.01), None, "a hole");
        assert_eq!(ring.pixel(0.9, 0.9, 0.01), None, "a corner");
    }

    #[test]
    fn single_lost_partition_is_always_visible() {
        for lost in [0, 1, 500, 1023] {
            let mut ring = ring(1024, &[]);
            ring.slices[lost].health = PartitionHealth::Lost;
            let size = 2.0 / 22.0;
            let pixels = (0..22 * 22).map(|index| {
                let middle = |number: u32| (f64::from(number) + 0.5) * size - 1.0;
                ring.pixel(middle(index % 22), middle(index / 22), size)
            });
            let lost_pixels =
                pixels.filter(|pixel| *pixel == Some(Pixel::Health(PartitionHealth::Lost))).count();
            assert!((1..=6).contains(&lost_pixels), "partition {lost}: {lost_pixels} pixels");
            assert_eq!(ring.count(PartitionHealth::Lost), 1);
        }
    }

    #[test]
    fn rings_with_zero_or_one_partition_do_not_panic() {
        let one = ring(1, &[1]);
        assert_eq!(one.pixel(0.0, -0.99, 0.5), Some(Pixel::Health(PartitionHealth::Partial)));
        let none = RingDiagram { slices: Vec::new(), copies: 3 };
        assert_eq!(none.pixel(0.0, -0.99, 0.5), None);
    }
}
