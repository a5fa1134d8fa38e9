//! The model against its paper, and against a second program that does the same the long way.
//!
//! `golden/wars.tsv` holds the reference: 50 million trials of each published set, reckoned twice. Once as
//! [`atoll_bench::expect`] does it, and once by [`sweep`] below, which shares nothing with it but the parameters: another
//! generator, two draws for a time, sorted lists, and the definition of a fresh read applied at many times t. Made by
//!
//! ```text
//! ATOLL_BLESS=1 cargo test -p atoll-bench --test integration --config 'profile.dev.package.atoll-bench.opt-level=3' -- \
//!     --ignored --nocapture the_reference
//! ```

use std::{fmt::Write as _, thread};

use atoll_bench::{Asks, Expected, Mixture, Published, Set, Setting, expect};
use rand::{
    Rng as _, SeedableRng as _,
    rngs::{SmallRng, StdRng},
};

use crate::crossing::{first_crossing, step_ms};

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/wars.tsv");
const REFERENCE_TRIALS: u64 = 50_000_000;

/// What is compared of a setting: reads and writes at 99.9 %, the share that is fresh at once, and when 99.9 % are.
type Figures = [f64; 4];

/// Few trials, judged by what so few can tell: of the times that the reference says 99.9 % do not exceed, the share that
/// exceeds them is one in a thousand, give or take five standard errors; so is what is fresh at once.
#[test]
fn a_small_run_agrees_with_the_reference() {
    const TRIALS: u64 = 60_000;
    let reference = reference();
    for set in Set::ALL {
        for (row, expected) in rows(set).zip(one_pass(set, TRIALS, 7)) {
            let (_, [figures, _]) = reference.iter().find(|(it, _)| *it == row).expect("a row");
            let [read, write, at_once, fresh] = *figures;
            let check = |what: &str, found: f64, exact: f64| {
                let error = (exact * (1.0 - exact) / TRIALS as f64).sqrt();
                assert!((found - exact).abs() <= 5.0 * error, "{row:?} {what}: {found} {exact}");
            };
            check("reads", expected.read.share_up_to(read), 0.999);
            check("writes", expected.write.share_up_to(write), 0.999);
            check("fresh at once", expected.fresh.share_up_to(0.0), at_once);
            if fresh > 0.0 {
                check("fresh", expected.fresh.share_up_to(fresh), 0.999);
            }
        }
    }
}

/// Ten million trials come within 3 % of the reference, and within 5 % of what the
/// paper printed, if we look for t-visibility as it did. Its 202 ms for Yammer at R=2, W=1 is found by neither method.
#[test]
#[ignore = "a minute, if optimised: see the head of this file"]
fn ten_million_trials_give_the_published_table() {
    let reference = reference();
    for set in Set::ALL {
        for (row, expected) in rows(set).zip(one_pass(set, 10_000_000, 1)) {
            let near = |what: &str, found: f64, exact: f64, percent: f64| {
                println!("{set} r={} w={} {what}: {found:.3} for {exact:.3}", row.r, row.w);
                let off = (found - exact).abs() / exact.max(1e-9) * 100.0;
                assert!(found == exact || off <= percent, "{row:?} {what}: {found} {exact}");
            };
            let found = figures(&expected);
            let (_, both) = reference.iter().find(|(it, _)| *it == row).expect("a row");
            for exact in both {
                near("reads", found[0], exact[0], 3.0);
                near("writes", found[1], exact[1], 3.0);
                near("fresh", found[3], exact[3], 3.0);
            }
            near("reads as printed", found[0], row.read_ms, 5.0);
            near("writes as printed", found[1], row.write_ms, 5.0);
            if (set, row.r, row.w) != (Set::Ymmr, 2, 1) {
                let crossing = first_crossing(&expected.fresh, step_ms(set));
                near("fresh as printed", crossing, row.fresh_ms, 5.0);
            }
        }
    }
}

/// Makes the reference anew and compares its two halves; with `ATOLL_BLESS=1` it becomes the one in the repository.
#[test]
#[ignore = "ten minutes, if optimised: see the head of this file"]
fn the_reference_is_the_same_in_two_ways() {
    let in_both_ways = |set| {
        let once: Vec<Figures> =
            one_pass(set, REFERENCE_TRIALS, 0xa7011).iter().map(figures).collect();
        let again = sweep(set, REFERENCE_TRIALS, &once);
        (set, once, again)
    };
    let all = thread::scope(|scope| {
        let sets = Set::ALL.map(|set| scope.spawn(move || in_both_ways(set)));
        sets.map(|set| set.join().expect("nothing to panic about"))
    });
    let mut text = String::new();
    for (set, once, again) in all {
        for ((row, one), another) in rows(set).zip(&once).zip(&again) {
            write!(text, "{set}\t{}\t{}", row.r, row.w).expect("a string grows");
            for figure in one.iter().chain(another) {
                write!(text, "\t{figure:.4}").expect("a string grows");
            }
            text.push('\n');
            println!("{}", text.lines().last().expect("just written"));
            for (one, another) in one.iter().zip(another) {
                assert!((one - another).abs() <= one * 0.015, "{row:?}: {one} {another}");
            }
        }
    }
    if std::env::var_os("ATOLL_BLESS").is_some_and(|bless| bless == "1") {
        std::fs::write(GOLDEN, text).expect("the repository can be written");
    }
}

fn reference() -> Vec<(Printed, [Figures; 2])> {
    let text = std::fs::read_to_string(GOLDEN).expect("a golden table");
    let rows: Vec<_> = (text.lines())
        .map(|line| {
            let mut words = line.split('\t');
            let (set, r, w) = (words.next(), words.next(), words.next());
            let is = |row: &&Printed| {
                (Some(row.set.word()), Some(row.r.to_string()), Some(row.w.to_string()))
                    == (set, r.map(str::to_owned), w.map(str::to_owned))
            };
            let figures: Vec<f64> = words.map(|word| word.parse().expect("a number")).collect();
            let half = |from: usize| figures[from..from + 4].try_into().expect("eight figures");
            (*PRINTED.iter().find(is).expect("a row of the paper"), [half(0), half(4)])
        })
        .collect();
    assert_eq!(rows.len(), PRINTED.len());
    rows
}

fn rows(set: Set) -> impl Iterator<Item = Printed> {
    PRINTED.into_iter().filter(move |row| row.set == set)
}

fn one_pass(set: Set, trials: u64, seed: u64) -> Vec<Expected> {
    let settings: Vec<Setting> =
        rows(set).map(|row| Setting { r: row.r, w: row.w, asks: Asks::All }).collect();
    expect(&Published { set, n: 3 }, &settings, trials, &mut SmallRng::seed_from_u64(seed))
}

fn figures(expected: &Expected) -> Figures {
    [
        expected.read.quantile(0.999),
        expected.write.quantile(0.999),
        expected.fresh.share_up_to(0.0),
        expected.fresh.quantile(0.999),
    ]
}

/// The model as its paper tells it: for each of some times t, count the trials in which a read sent t after the commit is fresh.
/// The times lie around where the first way found 99.9 %; between two of them the share is taken as a straight line.
fn sweep(set: Set, trials: u64, around: &[Figures]) -> Vec<Figures> {
    const PLACES: [f64; 9] = [0.94, 0.955, 0.97, 0.985, 1.0, 1.015, 1.03, 1.045, 1.06];
    let mut dice = StdRng::seed_from_u64(4711);
    let [write, other] = set.mixtures();
    let mut counts = vec![[[0u64; 9]; 3]; around.len()];
    let mut at_once = vec![0u64; around.len()];
    for _ in 0..trials {
        let (writer, reader) = (dice.random_range(0..3), dice.random_range(0..3));
        let mut time = |law: &Mixture, apart: bool| {
            let even: f64 = 1.0 - dice.random::<f64>();
            let own = match dice.random::<f64>() < law.pareto {
                true => law.least_ms / even.powf(1.0 / law.alpha),
                false => -even.ln() / law.rate,
            };
            if apart { own + set.apart_ms() } else { own }
        };
        let legs: [[f64; 4]; 3] = std::array::from_fn(|place| {
            let (w, r) = (place != writer, place != reader);
            [time(&write, w), time(&other, w), time(&other, r), time(&other, r)]
        });
        let mut acks = legs.map(|[w, a, _, _]| w + a);
        acks.sort_unstable_by(f64::total_cmp);
        let mut readers = legs;
        readers.sort_unstable_by(|one, two| (one[2] + one[3]).total_cmp(&(two[2] + two[3])));
        for (((row, around), counts), at_once) in
            rows(set).zip(around).zip(&mut counts).zip(&mut at_once)
        {
            let commit = acks[usize::from(row.w) - 1];
            let responders = &readers[..usize::from(row.r)];
            let [_, _, r, s] = responders[responders.len() - 1];
            let is_fresh = |t: f64| responders.iter().any(|[w, _, r, _]| commit + r + t >= *w);
            *at_once += u64::from(is_fresh(0.0));
            // what is so at one place is so at all later ones: the first is counted
            let mut count = |which: usize, is_so: &dyn Fn(f64) -> bool| {
                if let Some(first) = PLACES.iter().position(|place| is_so(*place)) {
                    counts[which][first] += 1;
                }
            };
            count(0, &|place| r + s <= around[0] * place);
            count(1, &|place| commit <= around[1] * place);
            count(2, &|place| is_fresh(around[3] * place));
        }
    }
    let crossing = |counts: &[u64; 9], around: f64| {
        if around == 0.0 {
            return 0.0;
        }
        let share = |index: usize| counts[..=index].iter().sum::<u64>() as f64 / trials as f64;
        let after = (1..9).find(|index| share(*index) >= 0.999).expect("within 6 %");
        assert!(share(after - 1) < 0.999, "within 6 %");
        let part = (0.999 - share(after - 1)) / (share(after) - share(after - 1));
        around * (PLACES[after - 1] + part * (PLACES[after] - PLACES[after - 1]))
    };
    (around.iter().zip(&counts).zip(at_once))
        .map(|((around, counts), at_once)| {
            [
                crossing(&counts[0], around[0]),
                crossing(&counts[1], around[1]),
                at_once as f64 / trials as f64,
                crossing(&counts[2], around[3]),
            ]
        })
        .collect()
}

/// A row of the paper's table 4: three replicas, milliseconds at 99.9 %.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Printed {
    /// The latencies.
    set: Set,
    /// Answers that a read waited for.
    r: u8,
    /// Acknowledgements that a write waited for.
    w: u8,
    /// Latency of reads.
    read_ms: f64,
    /// Latency of writes.
    write_ms: f64,
    /// After which 99.9 % of reads are fresh, as its method found it, see [`first_crossing`].
    fresh_ms: f64,
}

const fn row(set: Set, r: u8, w: u8, [read_ms, write_ms, fresh_ms]: [f64; 3]) -> Printed {
    Printed { set, r, w, read_ms, write_ms, fresh_ms }
}

/// The paper's table 4.
const PRINTED: [Printed; 24] = [
    row(Set::LnkdSsd, 1, 1, [0.66, 0.66, 1.85]),
    row(Set::LnkdSsd, 1, 2, [0.66, 1.63, 1.79]),
    row(Set::LnkdSsd, 2, 1, [1.63, 0.65, 0.0]),
    row(Set::LnkdSsd, 2, 2, [1.62, 1.64, 0.0]),
    row(Set::LnkdSsd, 3, 1, [4.14, 0.65, 0.0]),
    row(Set::LnkdSsd, 1, 3, [0.65, 4.09, 0.0]),
    row(Set::LnkdDisk, 1, 1, [0.66, 10.99, 45.5]),
    row(Set::LnkdDisk, 1, 2, [0.65, 20.97, 43.3]),
    row(Set::LnkdDisk, 2, 1, [1.63, 10.9, 13.6]),
    row(Set::LnkdDisk, 2, 2, [1.64, 20.96, 0.0]),
    row(Set::LnkdDisk, 3, 1, [4.12, 10.89, 0.0]),
    row(Set::LnkdDisk, 1, 3, [0.65, 112.65, 0.0]),
    row(Set::Ymmr, 1, 1, [5.58, 10.83, 1364.0]),
    row(Set::Ymmr, 1, 2, [5.61, 427.12, 1352.0]),
    row(Set::Ymmr, 2, 1, [32.6, 10.73, 202.0]),
    row(Set::Ymmr, 2, 2, [33.18, 428.11, 0.0]),
    row(Set::Ymmr, 3, 1, [219.27, 10.79, 0.0]),
    row(Set::Ymmr, 1, 3, [5.63, 1870.86, 0.0]),
    row(Set::Wan, 1, 1, [3.4, 55.12, 113.0]),
    row(Set::Wan, 1, 2, [3.4, 167.64, 0.0]),
    row(Set::Wan, 2, 1, [151.3, 56.36, 30.2]),
    row(Set::Wan, 2, 2, [151.31, 167.72, 0.0]),
    row(Set::Wan, 3, 1, [153.86, 55.19, 0.0]),
    row(Set::Wan, 1, 3, [3.44, 241.55, 0.0]),
];
