//! The latency distributions used in the model's paper.
//!
//! They are from Bailis et al., VLDB 2012, table 3. LinkedIn's were measured on machines with SSDs
//! and with spinning disks, and Yammer's on Riak. The last set is synthetic, with one replica in
//! each of three data centers.

use std::fmt;

use atoll_advice::{LatencyModel, ModelTrial, WarsLatencies};
use rand::RngExt;

/// One of the published sets of latencies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LatencySet {
    /// LinkedIn, solid state disks.
    LnkdSsd,
    /// LinkedIn, spinning disks: writes are slow, all else is as with solid state.
    LnkdDisk,
    /// Yammer.
    Ymmr,
    /// Like [`LatencySet::LnkdDisk`], with each replica in its own data center, 75 ms from the
    /// others.
    Wan,
}

/// A mixture of a Pareto distribution and an exponential tail.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Mixture {
    /// The weight of the Pareto component.
    pub pareto: f64,
    /// The minimum of the Pareto component, in milliseconds.
    pub least_ms: f64,
    /// The shape parameter of the Pareto component.
    pub alpha: f64,
    /// The rate of the exponential component, per millisecond.
    pub rate: f64,
}

const SSD: Mixture = Mixture { pareto: 0.9122, least_ms: 0.235, alpha: 10.0, rate: 1.66 };
const DISK: Mixture = Mixture { pareto: 0.38, least_ms: 1.05, alpha: 1.51, rate: 0.183 };
const YMMR_WRITE: Mixture = Mixture { pareto: 0.939, least_ms: 3.0, alpha: 3.35, rate: 0.0028 };
const YMMR: Mixture = Mixture { pareto: 0.982, least_ms: 1.5, alpha: 3.8, rate: 0.0217 };

/// The one-way latency between two data centers in [`LatencySet::Wan`].
const WAN_MS: f64 = 75.0;

impl Mixture {
    /// Samples a latency in milliseconds. One random number suffices, because it is still uniform
    /// on either side of `pareto`.
    fn draw(&self, rng: &mut impl RngExt) -> f64 {
        let uniform = 1.0 - rng.random::<f64>(); // above 0, up to 1
        if uniform <= self.pareto {
            self.least_ms * (uniform / self.pareto).powf(-1.0 / self.alpha)
        } else {
            -((uniform - self.pareto) / (1.0 - self.pareto)).ln() / self.rate
        }
    }
}

impl LatencySet {
    /// All published sets.
    pub const ALL: [LatencySet; 4] =
        [LatencySet::LnkdSsd, LatencySet::LnkdDisk, LatencySet::Ymmr, LatencySet::Wan];

    /// Returns the distribution of W, and the one shared by A, R and S.
    pub fn mixtures(self) -> [Mixture; 2] {
        match self {
            LatencySet::LnkdSsd => [SSD, SSD],
            LatencySet::LnkdDisk | LatencySet::Wan => [DISK, SSD],
            LatencySet::Ymmr => [YMMR_WRITE, YMMR],
        }
    }

    /// Returns the additional latency of a message between two data centers.
    pub fn inter_dc_ms(self) -> f64 {
        match self {
            LatencySet::LnkdSsd | LatencySet::LnkdDisk | LatencySet::Ymmr => 0.0,
            LatencySet::Wan => WAN_MS,
        }
    }

    /// Returns the name in the golden file.
    pub fn as_str(self) -> &'static str {
        match self {
            LatencySet::LnkdSsd => "lnkd-ssd",
            LatencySet::LnkdDisk => "lnkd-disk",
            LatencySet::Ymmr => "ymmr",
            LatencySet::Wan => "wan",
        }
    }
}

impl fmt::Display for LatencySet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A latency model based on a published set.
#[derive(Clone, Copy, Debug)]
pub struct PublishedLatencies {
    /// The set.
    pub set: LatencySet,
    /// Replicas of a key.
    pub n: u8,
}

impl LatencyModel for PublishedLatencies {
    fn owners(&self) -> atoll_ring::OwnerList {
        crate::model::local_owners(self.n.into())
    }

    /// In [`LatencySet::Wan`], the writer and the reader are each located with a random replica.
    /// The read queries its local replica first.
    fn draw(&self, rng: &mut impl RngExt, trial: &mut ModelTrial) {
        let hops = &mut trial.hops[..usize::from(self.n)];
        let [write, other] = self.set.mixtures();
        for replica in hops.iter_mut() {
            *replica = WarsLatencies {
                write: write.draw(rng),
                ack: other.draw(rng),
                read: other.draw(rng),
                response: other.draw(rng),
            };
        }
        let wan_ms = self.set.inter_dc_ms();
        if wan_ms > 0.0 {
            let [writer, reader] = [(); 2].map(|()| rng.random_range(0..hops.len()));
            for (site, replica) in hops.iter_mut().enumerate() {
                let (to_writer, to_reader) =
                    (f64::from(site != writer) * wan_ms, f64::from(site != reader) * wan_ms);
                replica.write += to_writer;
                replica.ack += to_writer;
                replica.read += to_reader;
                replica.response += to_reader;
            }
            hops.swap(0, reader);
        }
    }
}
