//! A significance test for the difference between the means of two time series.

/// The number of batches into which a run is split.
pub const BATCHES: usize = 10;

/// The minimum number of batches for a significance test.
pub const BATCHES_MIN: usize = 5;

/// A sample mean, its variance and its degrees of freedom.
#[derive(Clone, Copy, Debug)]
struct Mean {
    value: f64,
    variance: f64,
    degrees_of_freedom: f64,
}

/// Returns the two-sided p-value for the difference between the means of two series of batches,
/// each in chronological order. Returns `None` if there are too few batches.
pub fn p_value(before: &[f64], after: &[f64]) -> Option<f64> {
    if before.len().min(after.len()) < BATCHES_MIN {
        return None;
    }
    let (before, after) = (Mean::from_batches(before), Mean::from_batches(after));
    let (variance, difference) = (before.variance + after.variance, after.value - before.value);
    if difference == 0.0 {
        return Some(1.0);
    }
    if variance == 0.0 {
        return Some(0.0);
    }
    let t = difference / variance.sqrt();
    // Use the smaller degrees of freedom, as Ibragimov and Müller advise. Welch's formula is too
    // optimistic when the variance is estimated from few batches.
    Some(two_sided(t, before.degrees_of_freedom.min(after.degrees_of_freedom)))
}

impl Mean {
    fn from_batches(batches: &[f64]) -> Mean {
        let count = batches.len() as f64;
        let value = batches.iter().sum::<f64>() / count;
        let square = |batch: &f64| (batch - value).powi(2);
        let squares: f64 = batches.iter().map(square).sum();
        let neighbours = batches.windows(2).map(|pair| (pair[0] - value) * (pair[1] - value));
        // Adding 1/count corrects the bias from using the sample mean.
        let correlation = match squares > 0.0 {
            true => (neighbours.sum::<f64>() / squares + 1.0 / count).clamp(0.0, 0.9),
            false => 0.0,
        };
        let inflation = (1.0 + correlation) / (1.0 - correlation);
        Mean {
            value,
            variance: squares / (count - 1.0) / count * inflation,
            degrees_of_freedom: count - 1.0,
        }
    }
}

/// Applies Holm's correction: multiplies the smallest p-value by the number of tests, the next by
/// one less, and so on, keeping them monotonic. (S. Holm, A Simple Sequentially Rejective Multiple
/// Test Procedure, Scand. J. Statist. 6, 1979.)
pub fn holm(p_values: &mut [&mut f64]) {
    p_values.sort_by(|left, right| left.total_cmp(right));
    let (count, mut last) = (p_values.len(), 0.0);
    for (index, p) in p_values.iter_mut().enumerate() {
        last = f64::max(last, (**p * (count - index) as f64).min(1.0));
        **p = last;
    }
}

/// Returns the two-sided tail probability of Student's t-distribution. Integrates the density from
/// 0 to |t| with Simpson's rule over the angle atan(t/√ν), where the density is the smooth function
/// cos^(ν-1).
fn two_sided(t: f64, degrees_of_freedom: f64) -> f64 {
    let area = |to: f64| {
        const STEPS: i32 = 400;
        let step = to / f64::from(STEPS);
        let at =
            |index: i32| (f64::from(index) * step).cos().max(0.0).powf(degrees_of_freedom - 1.0);
        let inner =
            (1..STEPS).map(|index| at(index) * if index % 2 == 1 { 4.0 } else { 2.0 }).sum::<f64>();
        (at(0) + inner + at(STEPS)) * step / 3.0
    };
    let angle = (t.abs() / degrees_of_freedom.sqrt()).atan();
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
    fn p_values_match_the_t_distribution_table() {
        for (t, degrees_of_freedom, p) in [
            (2.262, 9.0, 0.05),
            (3.250, 9.0, 0.01),
            (2.776, 4.0, 0.05),
            (1.960, 1e4, 0.05),
            (0.0, 5.0, 1.0),
        ] {
            assert!(
                (two_sided(t, degrees_of_freedom) - p).abs() < 2e-4,
                "{t} {degrees_of_freedom}"
            );
            assert_eq!(two_sided(t, degrees_of_freedom), two_sided(-t, degrees_of_freedom));
        }
    }

    #[test]
    fn holm_correction_scales_p_values() {
        let mut p = [0.01, 0.04, 0.03, 0.9];
        holm(&mut p.iter_mut().collect::<Vec<_>>());
        let near = |(one, other): (&f64, &f64)| (one - other).abs() < 1e-12;
        assert!(p.iter().zip(&[0.04, 0.09, 0.09, 0.9]).all(near), "{p:?}");
    }

    /// Returns the batch means of 60 seconds of an AR(1) process with the given autocorrelation.
    fn simulated_minute(rng: &mut SmallRng, correlation: f64, mean: f64) -> Vec<f64> {
        let mut state = normal(rng);
        let mut second = || {
            state = correlation * state + (1.0 - correlation * correlation).sqrt() * normal(rng);
            state + mean
        };
        let seconds: Vec<f64> = (0..60).map(|_| second()).collect();
        seconds
            .chunks(60 / BATCHES)
            .map(|batch| batch.iter().sum::<f64>() / batch.len() as f64)
            .collect()
    }

    /// Returns the fraction of 2000 simulated pairs of runs that differ at the 5 % level.
    fn rejection_rate(correlation: f64, difference: f64) -> f64 {
        let mut rng = SmallRng::seed_from_u64(7);
        let differ = |_: &u32| {
            let [before, after] =
                [0.0, difference].map(|mean| simulated_minute(&mut rng, correlation, mean));
            p_value(&before, &after).unwrap() < 0.05
        };
        (0..2000).filter(differ).count() as f64 / 2000.0
    }

    /// The false positive rate is at most 5 %, or slightly more with strong autocorrelation. A
    /// t-test on single seconds has a rate of one in three at a correlation of 0.8. (Three standard
    /// errors are 1.5 percentage points.)
    #[test]
    fn autocorrelated_noise_is_rarely_significant() {
        for (correlation, max_rate) in [(0.0, 0.065), (0.3, 0.065), (0.5, 0.065), (0.8, 0.085)] {
            let false_positives = rejection_rate(correlation, 0.0);
            assert!(false_positives < max_rate, "correlation {correlation}: {false_positives}");
        }
    }

    /// A shift of one standard deviation is almost always detected; autocorrelated noise needs a
    /// larger one.
    #[test]
    fn shifted_mean_is_detected() {
        for (correlation, difference, min_rate) in
            [(0.0, 1.0, 0.95), (0.5, 1.5, 0.9), (0.8, 3.0, 0.9)]
        {
            let rate = rejection_rate(correlation, difference);
            assert!(rate > min_rate, "correlation {correlation}, shift {difference}: {rate}");
        }
    }
}
