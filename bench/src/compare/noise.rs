//! Confidence intervals for the difference between two runs. Performs no I/O.
//!
//! A comparison has up to ten metrics, so each interval has a level of 99.5 %, and all of them
//! together one of at least 95 %.

/// The two-sided 99.5 % quantiles of Student's t distribution, for 1 to 10 degrees of freedom.
const T_QUANTILES: [f64; 10] = [127.3, 14.09, 7.45, 5.6, 4.77, 4.32, 4.03, 3.83, 3.69, 3.58];

/// The same quantile of the normal distribution.
const NORMAL_QUANTILE: f64 = 2.81;

/// The mean and the standard deviation of at least two observations.
#[derive(Clone, Copy)]
pub(crate) struct Spread {
    pub mean: f64,
    deviation: f64,
    count: usize,
}

impl Spread {
    pub fn new(observations: impl Iterator<Item = f64>) -> Option<Spread> {
        let all = Vec::from_iter(observations);
        let count = all.len();
        let mean = all.iter().sum::<f64>() / count as f64;
        let squares: f64 = all.iter().map(|it| (it - mean).powi(2)).sum();
        (count > 1).then(|| Spread {
            mean,
            deviation: (squares / (count - 1) as f64).sqrt(),
            count,
        })
    }

    /// Returns half the width of the interval for the mean of independent rounds.
    pub fn margin(self) -> f64 {
        let freedom = self.count - 1;
        let approximate = NORMAL_QUANTILE + 7.7 / freedom as f64; // at most 2 % too high
        let quantile = T_QUANTILES.get(freedom - 1).copied().unwrap_or(approximate);
        quantile * self.deviation / (self.count as f64).sqrt()
    }

    /// Returns half the width of the interval for the difference of two separate runs. The seconds
    /// of a run share its conditions, so a run is taken to be as uncertain as one of them.
    pub fn margin_beside(self, other: Spread) -> f64 {
        NORMAL_QUANTILE * self.deviation.hypot(other.deviation)
    }
}
