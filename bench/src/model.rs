//! How fresh reads will be, from how long messages take: the WARS model.
//!
//! P. Bailis and others, "Probabilistically bounded staleness for practical partial quorums", VLDB 2012, section 4.1. A
//! write travels to every replica; a read asks some of them, and shows the write if one of those that answered in time had
//! it already:
//!
//! ```text
//!   writer ──W──▶ replica ──A──▶ acknowledged by w: commit        a read sent t after the commit is fresh if of its
//!   reader ──R──▶ replica ──S──▶ answered by r                    r responders one has  W ≤ commit + t + R
//! ```
//!
//! The paper sweeps over t and counts. That is not needed: turned around, the condition says from which t on this one
//! trial is fresh, `need = min over the responders of (W - R) - commit`. Each trial then gives one number, P(fresh | t) is the
//! share of needs up to t, and the time to so many nines is a quantile of them. One pass, exact, no steps.
//!
//! The model knows of one write and one read, of no repair and of no failure. So it is careful where repair helps and wrong while
//! nodes are down.
//!
//! Pure: legs come from a [`World`], chance from the caller.

pub(crate) mod advice;
pub(crate) mod curve;
pub(crate) mod live;
mod one_way_latency;
pub(crate) mod published;

use atoll_ring::REPLICAS_MAX;
use rand::Rng;

use self::curve::Curve;

/// Where the legs of a trial come from.
pub trait World {
    /// How many replicas a key has, at most [`REPLICAS_MAX`].
    fn replicas(&self) -> usize;

    /// Draws one write and one read.
    fn draw(&self, dice: &mut impl Rng, drawn: &mut Drawn);
}

/// The legs of one write and of one read after it.
#[derive(Clone, Debug, Default)]
pub struct Drawn {
    /// One per replica, in the order in which the read asks them. Those beyond the world's number are not looked at.
    pub legs: [Legs; REPLICAS_MAX as usize],
    /// Between a coordinator and its client and back; part of both latencies, and it passes between the commit and the
    /// read too.
    pub client_ms: f64,
}

/// One replica's share in a trial, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Legs {
    /// W: until reads there would show the write.
    pub write: f64,
    /// A: from then until the coordinator has the acknowledgement.
    pub ack: f64,
    /// R: until the read looks.
    pub read: f64,
    /// S: from then until the coordinator has the answer.
    pub answer: f64,
}

/// What is asked of the replicas.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Setting {
    /// Answers that a read waits for.
    pub r: u8,
    /// Acknowledgements that a write waits for.
    pub w: u8,
    /// How many a read asks.
    pub asks: Asks,
}

/// How many replicas a read asks for its r answers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Asks {
    /// All, and the first r answers count: as in the paper.
    All,
    /// The r nearest.
    Fewest,
    /// The r nearest, and one more if they have not all answered after so many milliseconds: as Atoll does.
    Hedged(f64),
}

/// What is to be expected of a setting.
#[derive(Clone, Debug, Default)]
pub struct Expected {
    /// From which time after the acknowledgement on a read is fresh: [`Curve::share_up_to`] is P(fresh | t), its quantiles are
    /// t-visibility.
    pub fresh: Curve,
    /// How long reads take.
    pub read: Curve,
    /// How long writes take.
    pub write: Curve,
}

/// Tries each setting so many times. All settings meet the same luck, so differences between them are their own.
///
/// # Panics
/// If a setting waits for more replicas than there are, or for none: [`atoll_ring::Quorum`] excludes both.
pub fn expect(
    world: &impl World,
    settings: &[Setting],
    trials: u64,
    dice: &mut impl Rng,
) -> Vec<Expected> {
    let replicas = world.replicas();
    for Setting { r, w, asks: _ } in settings {
        let possible = 1..=replicas;
        assert!(possible.contains(&usize::from(*r)) && possible.contains(&usize::from(*w)));
    }
    let mut expected = vec![Expected::default(); settings.len()];
    let mut drawn = Drawn::default();
    for _ in 0..trials {
        world.draw(dice, &mut drawn);
        let legs = &drawn.legs[..replicas];
        for (setting, expected) in settings.iter().zip(&mut expected) {
            let commit = committed(legs, setting.w);
            let (answered, had_it) = answered(legs, setting.r, setting.asks);
            expected.fresh.add(had_it - commit - drawn.client_ms);
            expected.read.add(answered + drawn.client_ms);
            expected.write.add(commit + drawn.client_ms);
        }
    }
    expected
}

/// How long a read waits before it asks one replica more: what 19 of 20 answers do not exceed. Own copies are no answers.
pub fn usual_patience(world: &impl World, dice: &mut impl Rng) -> f64 {
    let (mut answers, mut drawn) = (Curve::default(), Drawn::default());
    for _ in 0..20_000 {
        world.draw(dice, &mut drawn);
        let times = drawn.legs[..world.replicas()].iter().map(|leg| leg.read + leg.answer);
        times.filter(|time| *time > 0.0).for_each(|time| answers.add(time));
    }
    answers.quantile(0.95)
}

/// When w replicas have acknowledged.
fn committed(legs: &[Legs], w: u8) -> f64 {
    let mut acks = [(0.0, 0.0); REPLICAS_MAX as usize];
    for (ack, leg) in acks.iter_mut().zip(legs) {
        ack.0 = leg.write + leg.ack;
    }
    first(&mut acks[..legs.len()], w).0
}

/// How long a read takes, and how long after the write's beginning it must begin at least so that one of its responders has
/// the write when it looks.
fn answered(legs: &[Legs], r: u8, asks: Asks) -> (f64, f64) {
    let mut answers = [(0.0, 0.0); REPLICAS_MAX as usize];
    let mut asked = match asks {
        Asks::All => legs.len(),
        Asks::Fewest | Asks::Hedged(_) => usize::from(r),
    };
    for (answer, leg) in answers.iter_mut().zip(&legs[..asked]) {
        *answer = (leg.read + leg.answer, leg.write - leg.read);
    }
    if let (Asks::Hedged(patience), Some(leg)) = (asks, legs.get(asked))
        && answers[..asked].iter().any(|(after, _)| *after > patience)
    {
        answers[asked] = (patience + leg.read + leg.answer, leg.write - leg.read - patience);
        asked += 1;
    }
    first(&mut answers[..asked], r)
}

/// Of pairs of a time and something else: the time of the `needed`-th, and the least of the other among those up to it.
fn first(pairs: &mut [(f64, f64)], needed: u8) -> (f64, f64) {
    let mut least = f64::INFINITY;
    let mut time = 0.0;
    for place in 0..usize::from(needed) {
        for other in place + 1..pairs.len() {
            if pairs[other].0 < pairs[place].0 {
                pairs.swap(place, other);
            }
        }
        time = pairs[place].0;
        least = least.min(pairs[place].1);
    }
    (time, least)
}
