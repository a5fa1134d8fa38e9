//! Chart axes: the position of a value, and the ticks.

/// The mapping of values to positions on an axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AxisScale {
    /// Equal differences are equally long.
    Linear,
    /// Equal ratios are equally long.
    Log,
}

/// A range of values mapped to a range of pixels.
#[derive(Clone, Copy, Debug)]
pub struct Axis {
    scale: AxisScale,
    /// The transformed values at `pixels.0` and `pixels.1`.
    scaled: (f64, f64),
    pixels: (f64, f64),
}

impl AxisScale {
    fn transform(self, value: f64) -> f64 {
        match self {
            AxisScale::Linear => value,
            AxisScale::Log => value.max(f64::MIN_POSITIVE).log10(),
        }
    }
}

impl Axis {
    /// Maps the ascending range `values` to `pixels`, which may be in either order.
    pub fn new(scale: AxisScale, values: (f64, f64), pixels: (f64, f64)) -> Axis {
        let scaled = (scale.transform(values.0), scale.transform(values.1));
        assert!(scaled.0 < scaled.1, "axis range must be ascending: {values:?}");
        Axis { scale, scaled, pixels }
    }

    /// Returns the position of a value, clamped to the axis.
    pub fn at(&self, value: f64) -> f64 {
        let (from, to) = self.scaled;
        let part = ((self.scale.transform(value) - from) / (to - from)).clamp(0.0, 1.0);
        self.pixels.0 + part * (self.pixels.1 - self.pixels.0)
    }

    /// Returns about `max_ticks` or fewer round values on the axis.
    pub fn ticks(&self, max_ticks: usize) -> Vec<f64> {
        let (from, to) = self.scaled;
        let tick_budget = max_ticks.max(2) as f64;
        match self.scale {
            AxisScale::Linear => {
                let rough = (to - from) / tick_budget;
                let unit = 10f64.powf(rough.log10().floor());
                let step = [1.0, 2.0, 5.0, 10.0].map(|digit| digit * unit);
                let step = step.into_iter().find(|step| *step >= rough * 0.999).unwrap_or(rough);
                let numbers =
                    (from / step - 1e-9).ceil() as i64..=(to / step + 1e-9).floor() as i64;
                numbers.map(|number| number as f64 * step).collect()
            }
            AxisScale::Log => {
                let every = ((to - from) / tick_budget).ceil().max(1.0) as i32;
                let all = |digits: &'static [f64]| -> Vec<f64> {
                    let decades = from.floor() as i32..=to.ceil() as i32;
                    let decades = decades.filter(|decade| decade % every == 0);
                    let values = decades
                        .flat_map(|decade| digits.iter().map(move |d| d * 10f64.powi(decade)));
                    values.filter(|value| self.contains(*value)).collect()
                };
                let finer: [&[f64]; 2] = [&[1.0, 2.0, 5.0], &[1.0, 3.0]];
                let fits = |ticks: &Vec<f64>| ticks.len() <= max_ticks + 1;
                finer.into_iter().map(all).find(fits).unwrap_or_else(|| all(&[1.0]))
            }
        }
    }

    fn contains(&self, value: f64) -> bool {
        let (from, to) = self.scaled;
        (from - 1e-9..=to + 1e-9).contains(&self.scale.transform(value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_map_to_pixels_on_each_scale() {
        let check = |scale, values, at: &[(f64, f64)]| {
            let axis = Axis::new(scale, values, (100.0, 0.0));
            for (value, expected) in at {
                assert!((axis.at(*value) - expected).abs() < 1e-6, "{scale:?} {value}");
            }
        };
        check(AxisScale::Linear, (0.0, 50.0), &[(0.0, 100.0), (10.0, 80.0), (70.0, 0.0)]);
        check(AxisScale::Log, (1.0, 100.0), &[(0.0, 100.0), (10.0, 50.0), (100.0, 0.0)]);
    }

    #[test]
    fn ticks_are_round() {
        let check = |scale, values, max_ticks, expected: &[f64]| {
            let ticks = Axis::new(scale, values, (0.0, 1.0)).ticks(max_ticks);
            let equal = |(tick, expected): (&f64, &f64)| (tick - expected).abs() < 1e-9;
            assert!(
                ticks.len() == expected.len() && ticks.iter().zip(expected).all(equal),
                "{scale:?} {values:?}: {ticks:?}"
            );
        };
        check(AxisScale::Linear, (0.0, 20_300.0), 4, &[0.0, 10_000.0, 20_000.0]);
        check(AxisScale::Linear, (0.0, 60.0), 6, &[0.0, 10.0, 20.0, 30.0, 40.0, 50.0, 60.0]);
        check(AxisScale::Linear, (0.97, 1.0), 3, &[0.97, 0.98, 0.99, 1.0]);
        check(AxisScale::Log, (0.3, 40.0), 10, &[0.5, 1.0, 2.0, 5.0, 10.0, 20.0]);
        check(AxisScale::Log, (1.0, 1e6), 7, &[1.0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6]);
    }
}
