//! Two series in time, and how likely chance alone makes their means differ as much.

/// Into how many pieces a run is cut.
pub const PIECES: usize = 10;

/// With fewer one knows nothing.
pub const PIECES_MIN: usize = 5;

/// Mean, the variance of that mean, and how much one may trust it.
#[derive(Clone, Copy, Debug)]
struct Mean {
    value: f64,
    variance: f64,
    freedom: f64,
}

/// How likely the means of two series, each of a few pieces of a run in their order, differ at least as much if nothing has changed.
/// `None` if there are too few pieces.
pub fn p_value(before: &[f64], after: &[f64]) -> Option<f64> {
    if before.len().min(after.len()) < PIECES_MIN {
        return None;
    }
    let (before, after) = (Mean::of(before), Mean::of(after));
    let (variance, difference) = (before.variance + after.variance, after.value - before.value);
    if difference == 0.0 {
        return Some(1.0);
    }
    if variance == 0.0 {
        return Some(0.0);
    }
    let t = difference / variance.sqrt();
    // the smaller of both, as Ibragimov and Müller advise: Welch's formula trusts a variance that it has from few pieces
    Some(two_sided(t, before.freedom.min(after.freedom)))
}

impl Mean {
    fn of(pieces: &[f64]) -> Mean {
        let count = pieces.len() as f64;
        let value = pieces.iter().sum::<f64>() / count;
        let square = |it: &f64| (it - value).powi(2);
        let squares: f64 = pieces.iter().map(square).sum();
        let neighbours = pieces.windows(2).map(|pair| (pair[0] - value) * (pair[1] - value));
        // 1/count: so much too low is a correlation with the series' own mean
        let correlation = match squares > 0.0 {
            true => (neighbours.sum::<f64>() / squares + 1.0 / count).clamp(0.0, 0.9),
            false => 0.0,
        };
        let wider = (1.0 + correlation) / (1.0 - correlation);
        Mean { value, variance: squares / (count - 1.0) / count * wider, freedom: count - 1.0 }
    }
}

/// The smallest p-value is multiplied by their number, the next by one less, and so on; none becomes smaller than the one
/// before. (S. Holm, A Simple Sequentially Rejective Multiple Test Procedure, Scand. J. Statist. 6, 1979.)
pub fn holm(p_values: &mut [&mut f64]) {
    p_values.sort_by(|one, other| one.total_cmp(other));
    let (count, mut last) = (p_values.len(), 0.0);
    for (index, p) in p_values.iter_mut().enumerate() {
        last = f64::max(last, (**p * (count - index) as f64).min(1.0));
        **p = last;
    }
}

/// The probability that |t| is at least as large, in Student's distribution: the integral of its density from 0 to |t|, by
/// Simpson's rule over the angle atan(t/√ν), where the density is cos^(ν-1) and smooth.
fn two_sided(t: f64, freedom: f64) -> f64 {
    let area = |to: f64| {
        const STEPS: i32 = 400;
        let step = to / f64::from(STEPS);
        let at = |index: i32| (f64::from(index) * step).cos().max(0.0).powf(freedom - 1.0);
        let inner = (1..STEPS).map(|it| at(it) * if it % 2 == 1 { 4.0 } else { 2.0 }).sum::<f64>();
        (at(0) + inner + at(STEPS)) * step / 3.0
    };
    let angle = (t.abs() / freedom.sqrt()).atan();
    (1.0 - area(angle) / area(std::f64::consts::FRAC_PI_2)).clamp(0.0, 1.0)
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng, rngs::SmallRng};

    use super::*;

    /// Draws from the standard normal distribution (Box-Muller transform).
    fn normal(rng: &mut SmallRng) -> f64 {
        let (a, b): (f64, f64) = (1.0 - rng.random::<f64>(), rng.random());
        (-2.0 * a.ln()).sqrt() * (std::f64::consts::TAU * b).cos()
    }

    /// From the tables of Student's distribution.
    #[test]
    fn t_is_students() {
        for (t, freedom, p) in [
            (2.262, 9.0, 0.05),
            (3.250, 9.0, 0.01),
            (2.776, 4.0, 0.05),
            (1.960, 1e4, 0.05),
            (0.0, 5.0, 1.0),
        ] {
            assert!((two_sided(t, freedom) - p).abs() < 2e-4, "{t} {freedom}");
            assert_eq!(two_sided(t, freedom), two_sided(-t, freedom));
        }
    }

    #[test]
    fn many_questions_cost_certainty() {
        let mut p = [0.01, 0.04, 0.03, 0.9];
        holm(&mut p.iter_mut().collect::<Vec<_>>());
        let near = |(one, other): (&f64, &f64)| (one - other).abs() < 1e-12;
        assert!(p.iter().zip(&[0.04, 0.09, 0.09, 0.9]).all(near), "{p:?}");
    }

    /// A minute of an AR(1) process, in which a second remembers so much of the one before, in pieces.
    fn minute(chance: &mut SmallRng, memory: f64, mean: f64) -> Vec<f64> {
        let mut state = normal(chance);
        let mut second = || {
            state = memory * state + (1.0 - memory * memory).sqrt() * normal(chance);
            state + mean
        };
        let seconds: Vec<f64> = (0..60).map(|_| second()).collect();
        seconds.chunks(60 / PIECES).map(|it| it.iter().sum::<f64>() / it.len() as f64).collect()
    }

    /// How often 2000 pairs of minutes are called different at 5 %.
    fn called_different(memory: f64, difference: f64) -> f64 {
        let mut chance = SmallRng::seed_from_u64(7);
        let differ = |_: &u32| {
            let [before, after] = [0.0, difference].map(|mean| minute(&mut chance, memory, mean));
            p_value(&before, &after).unwrap() < 0.05
        };
        (0..2000).filter(differ).count() as f64 / 2000.0
    }

    /// Where nothing has changed, it is said to have in one of twenty cases or fewer; a little more often if seconds remember each
    /// other very well. A t-test of the single seconds errs in every third case at a memory of 0.8. (Three standard errors are 1.5 points.)
    #[test]
    fn noise_with_a_memory_is_no_difference() {
        for (memory, most) in [(0.0, 0.065), (0.3, 0.065), (0.5, 0.065), (0.8, 0.085)] {
            let wrong = called_different(memory, 0.0);
            assert!(wrong < most, "memory {memory}: {wrong}");
        }
    }

    /// And a real change is found: of one standard deviation of a second nearly always, of two also in a noise with a memory.
    #[test]
    fn a_shift_is_found() {
        for (memory, difference, least) in [(0.0, 1.0, 0.95), (0.5, 1.5, 0.9), (0.8, 3.0, 0.9)] {
            let found = called_different(memory, difference);
            assert!(found > least, "memory {memory}, shift {difference}: {found}");
        }
    }
}
