//! The latencies that the model's paper used.
//!
//! Bailis and others, VLDB 2012, table 3. LinkedIn's are from machines with solid
//! state and with spinning disks, Yammer's from Riak; the last set is invented: one replica in each of three places.

use std::fmt;

use rand::Rng;

use super::{Drawn, Legs, World};

/// One of the published sets of latencies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Set {
    /// LinkedIn, solid state disks.
    LnkdSsd,
    /// LinkedIn, spinning disks: writes are slow, all else is as with solid state.
    LnkdDisk,
    /// Yammer.
    Ymmr,
    /// As [`Set::LnkdDisk`], each replica in a place of its own, 75 ms from the others.
    Wan,
}

/// Pareto's law for most, an exponential tail for the rest.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Mixture {
    /// The share that follows Pareto's law.
    pub pareto: f64,
    /// The least time of those, in milliseconds.
    pub least_ms: f64,
    /// Their exponent.
    pub alpha: f64,
    /// The others' rate, per millisecond.
    pub rate: f64,
}

const SSD: Mixture = Mixture { pareto: 0.9122, least_ms: 0.235, alpha: 10.0, rate: 1.66 };
const DISK: Mixture = Mixture { pareto: 0.38, least_ms: 1.05, alpha: 1.51, rate: 0.183 };
const YMMR_WRITE: Mixture = Mixture { pareto: 0.939, least_ms: 3.0, alpha: 3.35, rate: 0.0028 };
const YMMR: Mixture = Mixture { pareto: 0.982, least_ms: 1.5, alpha: 3.8, rate: 0.0217 };

/// One way between two places of [`Set::Wan`].
const WAN_MS: f64 = 75.0;

impl Mixture {
    /// One time in milliseconds. A single draw serves both: given which side of `pareto` it fell on, it is even there.
    fn draw(&self, dice: &mut impl Rng) -> f64 {
        let even = 1.0 - dice.random::<f64>(); // above 0, up to 1
        if even <= self.pareto {
            self.least_ms * (even / self.pareto).powf(-1.0 / self.alpha)
        } else {
            -((even - self.pareto) / (1.0 - self.pareto)).ln() / self.rate
        }
    }
}

impl Set {
    /// All of them.
    pub const ALL: [Set; 4] = [Set::LnkdSsd, Set::LnkdDisk, Set::Ymmr, Set::Wan];

    /// Of W, and of A, R and S, which are alike.
    pub fn mixtures(self) -> [Mixture; 2] {
        match self {
            Set::LnkdSsd => [SSD, SSD],
            Set::LnkdDisk | Set::Wan => [DISK, SSD],
            Set::Ymmr => [YMMR_WRITE, YMMR],
        }
    }

    /// What a leg between two places takes on top.
    pub fn apart_ms(self) -> f64 {
        match self {
            Set::LnkdSsd | Set::LnkdDisk | Set::Ymmr => 0.0,
            Set::Wan => WAN_MS,
        }
    }

    /// The word for settings.
    pub fn word(self) -> &'static str {
        match self {
            Set::LnkdSsd => "lnkd-ssd",
            Set::LnkdDisk => "lnkd-disk",
            Set::Ymmr => "ymmr",
            Set::Wan => "wan",
        }
    }
}

impl fmt::Display for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

/// A world of one of the sets.
#[derive(Clone, Copy, Debug)]
pub struct Published {
    /// Which one.
    pub set: Set,
    /// Replicas of a key.
    pub n: u8,
}

impl World for Published {
    fn replicas(&self) -> usize {
        self.n.into()
    }

    /// In [`Set::Wan`] writer and reader are each in the place of one replica, drawn anew; the read asks the one beside it first.
    fn draw(&self, dice: &mut impl Rng, drawn: &mut Drawn) {
        let legs = &mut drawn.legs[..usize::from(self.n)];
        let [write, other] = self.set.mixtures();
        for replica in legs.iter_mut() {
            *replica = Legs {
                write: write.draw(dice),
                ack: other.draw(dice),
                read: other.draw(dice),
                answer: other.draw(dice),
            };
        }
        let apart = self.set.apart_ms();
        if apart > 0.0 {
            let [writer, reader] = [(); 2].map(|()| dice.random_range(0..legs.len()));
            for (place, replica) in legs.iter_mut().enumerate() {
                let (to_writer, to_reader) =
                    (f64::from(place != writer) * apart, f64::from(place != reader) * apart);
                replica.write += to_writer;
                replica.ack += to_writer;
                replica.read += to_reader;
                replica.answer += to_reader;
            }
            legs.swap(0, reader);
        }
    }
}
