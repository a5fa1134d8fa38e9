//! Which r and w to choose: the cheapest that meets all wishes, found by trying every one.
//!
//! There are n² of them, nine as a rule, and a try costs milliseconds; so nothing is guessed (the advice of the model's
//! authors: "Using probabilistically bounded staleness", SIGMOD 2013).
//!
//! **Cheap** is what costs the nodes little work: a write goes to all owners whatever w is, a read asks r of them. So fewer r is
//! cheaper, and of equal r fewer w, which costs nothing but waiting.

use rand::Rng;

use super::{Asks, Setting, World, expect, usual_patience};

/// What is asked of a setting.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Wishes {
    /// This share of reads shows a write, 0 to 1, ...
    pub fresh: f64,
    /// ... if they are sent so long after its acknowledgement.
    pub within_ms: f64,
    /// 99 % of reads take no longer.
    pub read_p99_ms: f64,
    /// 99 % of writes take no longer.
    pub write_p99_ms: f64,
    /// Whichever so many nodes fail: keys can be read and written, and no acknowledged write is lost.
    pub survive: u8,
}

/// One of the wishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish {
    /// [`Wishes::fresh`] within [`Wishes::within_ms`].
    Fresh,
    /// [`Wishes::read_p99_ms`].
    ReadP99,
    /// [`Wishes::write_p99_ms`].
    WriteP99,
    /// [`Wishes::survive`].
    Survive,
}

/// A setting, and what it would do.
#[derive(Clone, Debug, PartialEq)]
pub struct Candidate {
    /// Answers that a read waits for.
    pub r: u8,
    /// Acknowledgements that a write waits for.
    pub w: u8,
    /// The share of fresh reads after [`Wishes::within_ms`].
    pub fresh: f64,
    /// After how many milliseconds the wished share is fresh.
    pub fresh_after_ms: f64,
    /// Of reads, in milliseconds.
    pub read_p99_ms: f64,
    /// Of writes, in milliseconds.
    pub write_p99_ms: f64,
    /// Nodes that may fail, whichever they are.
    pub may_fail: u8,
    /// The wishes that it does not meet.
    pub unmet: Vec<Wish>,
}

/// Trials for each setting: of 99.9 % fresh reads the stale ones are known to a seventh, give or take.
const TRIALS: u64 = 200_000;

/// Every setting that is possible, the cheapest first. `may_fail` says how many nodes may fail with r and w, or `None` if there is no
/// such setting.
pub fn candidates(
    world: &impl World,
    wishes: &Wishes,
    may_fail: impl Fn(u8, u8) -> Option<u8>,
    dice: &mut impl Rng,
) -> Vec<Candidate> {
    let n = u8::try_from(world.replicas()).expect("at most sixteen");
    let asks = Asks::Hedged(usual_patience(world, dice));
    let all = (1..=n).flat_map(|r| (1..=n).map(move |w| (r, w)));
    let possible: Vec<(Setting, u8)> =
        all.filter_map(|(r, w)| Some((Setting { r, w, asks }, may_fail(r, w)?))).collect();
    let settings: Vec<Setting> = possible.iter().map(|(setting, _)| *setting).collect();
    let expected = expect(world, &settings, TRIALS, dice);
    let candidate = |((setting, may_fail), expected): (&(Setting, u8), &super::Expected)| {
        let mut candidate = Candidate {
            r: setting.r,
            w: setting.w,
            fresh: expected.fresh.share_up_to(wishes.within_ms),
            fresh_after_ms: expected.fresh.quantile(wishes.fresh),
            read_p99_ms: expected.read.quantile(0.99),
            write_p99_ms: expected.write.quantile(0.99),
            may_fail: *may_fail,
            unmet: Vec::new(),
        };
        candidate.unmet = wishes.unmet_by(&candidate);
        candidate
    };
    possible.iter().zip(&expected).map(candidate).collect()
}

impl Wishes {
    fn unmet_by(&self, candidate: &Candidate) -> Vec<Wish> {
        let met = [
            (Wish::Fresh, candidate.fresh >= self.fresh),
            (Wish::ReadP99, candidate.read_p99_ms <= self.read_p99_ms),
            (Wish::WriteP99, candidate.write_p99_ms <= self.write_p99_ms),
            (Wish::Survive, candidate.may_fail >= self.survive),
        ];
        met.into_iter().filter(|(_, met)| !met).map(|(wish, _)| wish).collect()
    }
}

/// What one could do without: for each wish that alone stands in the way of some setting, the setting for which it would have to
/// give way least.
pub fn loosened(candidates: &[Candidate]) -> Vec<(Wish, &Candidate)> {
    let gives_way = |wish: Wish| {
        let alone = candidates.iter().filter(move |candidate| candidate.unmet == [wish]);
        let least = alone.min_by(|one, other| {
            let by = |candidate: &Candidate| match wish {
                Wish::Fresh => candidate.fresh_after_ms,
                Wish::ReadP99 => candidate.read_p99_ms,
                Wish::WriteP99 => candidate.write_p99_ms,
                Wish::Survive => -f64::from(candidate.may_fail),
            };
            by(one).total_cmp(&by(other))
        });
        least.map(|candidate| (wish, candidate))
    };
    let wishes = [Wish::Fresh, Wish::ReadP99, Wish::WriteP99, Wish::Survive];
    wishes.into_iter().filter_map(gives_way).collect()
}
