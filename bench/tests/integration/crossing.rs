//! How the model's paper looked for t-visibility, and why its figures are lower than ours.
//!
//! Its program went up in steps of t, made 50,000 trials at each, and stopped at the first step at which 99.9 % of them were
//! fresh. It had a chance to stop at every step on the way, and near the true value a lucky step comes early: what it
//! printed is too low by 5 to 13 %. To compare with the printed table, one must make the same mistake.

use atoll_bench::{Curve, Set};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};

/// Trials at each step.
const TRIALS: f64 = 50_000.0;

/// Most of them that may be stale, at 99.9 %.
const STALE_MAX: u32 = 50;

/// The step at which that search ends in half of all cases, in milliseconds.
///
/// Nothing is drawn: how many of a step's trials are stale follows Poisson's law with the mean that the curve gives.
pub fn first_crossing(fresh: &Curve, step_ms: f64) -> f64 {
    let mut still_searching = 1.0;
    let steps = (0u32..).map(|step| f64::from(step) * step_ms);
    let all_are_fresh = fresh.quantile(1.0);
    for t in steps.take_while(|t| *t < all_are_fresh) {
        still_searching *= 1.0 - up_to(STALE_MAX, TRIALS * (1.0 - fresh.share_up_to(t)));
        if still_searching <= 0.5 {
            return t;
        }
    }
    all_are_fresh
}

/// How likely Poisson's law gives at most so many.
fn up_to(most: u32, mean: f64) -> f64 {
    let mut term = (-mean).exp(); // 0 for a mean beyond 745, and then so is the answer
    let mut sum = term;
    for count in 1..=most {
        term *= mean / f64::from(count);
        sum += term;
    }
    sum.min(1.0)
}

/// The steps in which the paper looked for t-visibility, in milliseconds.
pub fn step_ms(set: Set) -> f64 {
    match set {
        Set::LnkdSsd => 0.01,
        Set::LnkdDisk | Set::Wan => 0.1,
        Set::Ymmr => 1.0,
    }
}

/// Against the search itself, drawn 21 times: its median lies within a step or two of the reckoned one, and both below the
/// true quantile.
#[test]
fn as_the_search_itself_finds_it() {
    let mut curve = Curve::default();
    let rate = 0.1; // stale at t with e^(-t/10)
    for place in 0..1_000_000 {
        curve.add(-((f64::from(place) + 0.5) / 1e6).ln() / rate);
    }
    let mut dice = SmallRng::seed_from_u64(1);
    let mut found: Vec<f64> = (0..21)
        .map(|_| {
            let steps = (124..).map(|step| f64::from(step) * 0.5); // at 62 ms 99.8 % are fresh: no luck is that good
            let mut search = steps.skip_while(|t| {
                let stale = (-t * rate).exp();
                (0..50_000).filter(|_| dice.random::<f64>() < stale).count() > 50
            });
            search.next().expect("without end")
        })
        .collect();
    found.sort_unstable_by(f64::total_cmp);
    let reckoned = first_crossing(&curve, 0.5);
    assert!((reckoned - found[10]).abs() <= 1.0, "{reckoned} {found:?}");
    assert!(reckoned < curve.quantile(0.999), "{reckoned}");
}
