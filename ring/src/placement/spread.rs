//! Limits on the number of owners of one partition per zone.
//!
//! Owners are spread as evenly as the zone sizes allow. With at least as many zones as replicas,
//! each zone holds at most one owner. With fewer zones, the limits are found by water-filling:
//! zones smaller than `level` use all their nodes, and the others hold `level` or `level - 1`
//! owners.
//!
//! ```text
//!   replicas 3, zones of 4 and 3 nodes: level 2     1 or 2 owners in each
//!   replicas 3, zones of 4 and 1 node:  level 2     2 owners and 1
//!   replicas 3, zones of 2, 2 and 1:    level 1     1 owner in each
//! ```
//!
//! Each zone therefore has a minimum and a maximum that differ by at most one. The owners that
//! remain after all minimums are met are called `optional`.

/// The minimum and maximum number of owners of one partition in each zone.
pub(super) struct ZoneLimits {
    /// The zone of each node.
    zone_of: Vec<usize>,
    /// The nodes of each zone.
    nodes: Vec<Vec<usize>>,
    /// The minimum number of owners per zone.
    min_owners: Vec<usize>,
    /// The maximum number of owners per zone.
    max_owners: Vec<usize>,
    /// The number of owners of a partition beyond the sum of the minimums.
    optional: usize,
}

impl ZoneLimits {
    /// Computes the limits from the zone name of each node. Requires at least `replicas` nodes.
    pub fn new(zone_names: &[&str], replicas: usize) -> ZoneLimits {
        let mut names = zone_names.to_vec();
        names.sort_unstable();
        names.dedup();
        let zone_of: Vec<usize> =
            zone_names.iter().map(|name| names.partition_point(|other| other < name)).collect();
        let mut nodes = vec![Vec::new(); names.len()];
        for (node, zone) in zone_of.iter().enumerate() {
            nodes[*zone].push(node);
        }
        let below = |level: usize| nodes.iter().map(move |nodes| nodes.len().min(level));
        let level = (1..=replicas)
            .find(|level| below(*level).sum::<usize>() >= replicas)
            .expect("at least as many nodes as replicas");
        let min_owners: Vec<usize> = below(level - 1).collect();
        let optional = replicas - min_owners.iter().sum::<usize>();
        let max_owners = below(level).collect();
        ZoneLimits { zone_of, nodes, min_owners, max_owners, optional }
    }

    /// Returns the number of zones.
    pub fn zone_count(&self) -> usize {
        self.min_owners.len()
    }

    /// Returns the zone of a node.
    pub fn zone(&self, node: usize) -> usize {
        self.zone_of[node]
    }

    /// Returns the nodes of a zone.
    pub fn nodes(&self, zone: usize) -> &[usize] {
        &self.nodes[zone]
    }

    /// Returns the minimum number of owners of a partition in this zone.
    pub fn min_owners(&self, zone: usize) -> usize {
        self.min_owners[zone]
    }

    /// Returns the maximum number of owners of a partition in this zone.
    pub fn max_owners(&self, zone: usize) -> usize {
        self.max_owners[zone]
    }

    /// Returns a predicate that is true for each zone from which these owners may gain one more,
    /// while leaving enough slots for the zones that are still below their minimum.
    pub fn capacity_check(
        &self,
        owners: impl Iterator<Item = usize> + Clone,
    ) -> impl Fn(usize) -> bool {
        move |zone| {
            let count = self.count(owners.clone(), zone);
            let optional_left = || self.optional_used(owners.clone()) < self.optional;
            count < self.min_owners[zone] || (count < self.max_owners[zone] && optional_left())
        }
    }

    /// Returns a predicate that is true for each zone that contains too many of these owners.
    pub fn crowded(&self, owners: impl Iterator<Item = usize> + Clone) -> impl Fn(usize) -> bool {
        let optional_overused = self.optional_used(owners.clone()) > self.optional;
        move |zone| {
            let count = self.count(owners.clone(), zone);
            count > self.max_owners[zone] || (count > self.min_owners[zone] && optional_overused)
        }
    }

    fn count(&self, owners: impl Iterator<Item = usize>, zone: usize) -> usize {
        owners.filter(|owner| self.zone_of[*owner] == zone).count()
    }

    /// Counts the owners beyond their zone's minimum. There are few owners, so pairwise comparison
    /// is cheaper than a table of zones.
    fn optional_used(&self, owners: impl Iterator<Item = usize> + Clone) -> usize {
        if self.min_owners.iter().all(|least| *least == 0) {
            return owners.count(); // the common case: at least as many zones as replicas
        }
        let beyond = |(index, owner): &(usize, usize)| {
            let zone = self.zone_of[*owner];
            self.count(owners.clone().take(*index), zone) >= self.min_owners[zone]
        };
        owners.clone().enumerate().filter(beyond).count()
    }
}
