//! The profiles of the main scenario, and the topologies of their clusters.

use std::{fmt, time::Duration};

use atoll_ring::{Datacenter, Replicas};
use clap::ValueEnum;

use crate::{cluster::REPLICATION_FACTOR, run::stream};

/// The variant of the main scenario that a run uses. All variants inject the same faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum SimProfile {
    /// One datacenter.
    #[default]
    Basic,
    /// One datacenter, a change feed on every bucket, and consumers that pause and resume. Every
    /// third seed also uses rows.
    Feed,
    /// Two or three datacenters, with the levels for them, a pinned bucket, faults of whole
    /// datacenters, and datacenters that are added and removed.
    Datacenters,
    /// One or several datacenters, drifting monotonic clocks, and additional clients that send
    /// reads with a staleness bound at a high rate.
    Staleness,
    /// One or several datacenters, with sorted buckets, range reads and batches.
    Rows,
    /// One datacenter, a TTL on every bucket, and one wall clock that is wrong by more than the TTL
    /// in either direction. A third of the seeds each use rows and change feeds.
    Expiry,
    /// Like `Feed`, always with rows, and with a client that adds, removes and redefines the feeds
    /// and value indexes. Every seed has queries of secondary indexes.
    Indexes,
    /// One or several datacenters, and an operator who also changes the N and the datacenters of
    /// buckets, and cancels, resumes and reverses such changes. Every third seed uses rows.
    Alterations,
    /// One or several datacenters, with transactions across unsorted, sorted and pinned strong
    /// buckets, and a further bucket that is dropped while transactions use it. Every third seed
    /// also alters buckets.
    Transactions,
}

impl fmt::Display for SimProfile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().expect("no profile is hidden").get_name())
    }
}

/// The name, the number of nodes and the replica count of each datacenter.
type DatacenterSizes = &'static [(&'static str, u32, u8)];

const DATACENTER_LAYOUTS: [DatacenterSizes; 8] = [
    &[("eu", 3, 3), ("us", 3, 3)],
    &[("eu", 3, 3), ("us", 3, 3)],
    &[("eu", 4, 3), ("us", 4, 3)],
    &[("eu", 4, 3), ("us", 2, 2)],
    &[("eu", 3, 3), ("us", 2, 1)],
    &[("eu", 3, 3), ("us", 3, 0)],
    &[("eu", 3, 2), ("us", 3, 3)],
    &[("eu", 3, 3), ("us", 2, 2), ("ap", 2, 1)],
];

/// The initial members of a cluster and the distance between its datacenters.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The datacenter of each node, starting at n1.
    pub nodes: Vec<Datacenter>,
    /// The initial replica counts.
    pub replicas: Replicas,
    /// The one-way delay between datacenters.
    pub wan_delay: Duration,
    /// True if the narrow bucket is pinned to the first datacenter.
    pub pins_narrow_bucket: bool,
}

impl Layout {
    /// Returns the layout of `nodes` nodes in one datacenter.
    pub fn single(nodes: u32) -> Layout {
        Layout::new(&[("dc1", nodes, REPLICATION_FACTOR)])
    }

    /// Selects the layout of a run. `nodes` is its size if it has one datacenter.
    pub fn draw(profile: SimProfile, seed: u64, nodes: u32) -> Layout {
        let mut rng = stream(seed, 0xdc46);
        match profile {
            SimProfile::Basic | SimProfile::Feed | SimProfile::Expiry | SimProfile::Indexes => {
                Layout::single(nodes)
            }
            SimProfile::Staleness if rng.happens(600) => Layout::single(nodes),
            SimProfile::Rows if rng.happens(800) => Layout::single(nodes),
            SimProfile::Transactions | SimProfile::Alterations if rng.happens(400) => {
                Layout::single(nodes)
            }
            // The pinned strong buckets need three replicas in the first datacenter.
            SimProfile::Transactions => Layout {
                wan_delay: Duration::from_millis(rng.choose(&[2, 2, 30])),
                pins_narrow_bucket: true,
                ..Layout::new(rng.choose(&DATACENTER_LAYOUTS[..6]))
            },

            SimProfile::Alterations
            | SimProfile::Rows
            | SimProfile::Staleness
            | SimProfile::Datacenters => Layout {
                wan_delay: Duration::from_millis(rng.choose(&[2, 30, 30, 75])),
                pins_narrow_bucket: rng.happens(500),
                ..Layout::new(rng.choose(&DATACENTER_LAYOUTS))
            },
        }
    }

    fn new(sizes: &[(&str, u32, u8)]) -> Layout {
        let mut nodes = Vec::new();
        let mut replicas = Replicas::default();
        for (name, node_count, replica_count) in sizes {
            let name: Datacenter = name.parse().expect("a valid name");
            nodes.extend((0..*node_count).map(|_| name));
            replicas.0.insert(name, *replica_count);
        }
        Layout { nodes, replicas, wan_delay: Duration::ZERO, pins_narrow_bucket: false }
    }

    /// Returns true if the cluster has more than one datacenter.
    pub fn has_datacenters(&self) -> bool {
        self.replicas.0.len() > 1
    }
}
