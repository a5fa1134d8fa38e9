//! Finds the knee of a throughput-latency curve, as defined in [`sweep`](crate::sweep()). Performs
//! no I/O.

use super::table::SweepStep;

/// Returns the index of the step with the highest throughput per latency, or `None` if there are no
/// steps.
pub(crate) fn find(steps: &[SweepStep]) -> Option<usize> {
    (0..steps.len()).max_by(|one, other| power(&steps[*one]).total_cmp(&power(&steps[*other])))
}

/// Returns true if the last two steps were both worse than an earlier one. A single bad step may be
/// noise.
pub(crate) fn is_passed(steps: &[SweepStep]) -> bool {
    find(steps).is_some_and(|knee| knee + 2 < steps.len())
}

fn power(step: &SweepStep) -> f64 {
    if step.mean_ms > 0.0 { step.ops_per_s / step.mean_ms } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Steps of (operations per second, mean latency in ms).
    fn check(steps: &[(f64, f64)], knee: Option<usize>, passed: bool) {
        let step = |(ops_per_s, mean_ms): &(f64, f64)| SweepStep {
            rate: 0,
            ops_per_s: *ops_per_s,
            mean_ms: *mean_ms,
            read_p99_ms: None,
            write_p99_ms: None,
            on_time: true,
        };
        let all: Vec<SweepStep> = steps.iter().map(step).collect();
        assert_eq!((find(&all), is_passed(&all)), (knee, passed), "{steps:?}");
    }

    #[test]
    fn knee_is_the_last_step_before_queueing() {
        check(&[], None, false);
        check(&[(100.0, 1.0)], Some(0), false);
        check(&[(100.0, 1.0), (200.0, 1.1), (400.0, 1.3)], Some(2), false);
        check(&[(100.0, 1.0), (200.0, 1.1), (400.0, 1.3), (600.0, 9.0)], Some(2), false);
        let queue = [(100.0, 1.0), (200.0, 1.1), (400.0, 1.3), (600.0, 9.0), (610.0, 200.0)];
        check(&queue, Some(2), true);
    }

    /// A single-server queue has a mean latency of 1 / (capacity - rate). Kleinrock showed that its
    /// knee is at half of the capacity.
    #[test]
    fn one_server_has_its_knee_at_half_of_its_capacity() {
        let steps: Vec<(f64, f64)> = (1..10)
            .map(|tenth| (f64::from(tenth) * 100.0, 1000.0 / (1000.0 - f64::from(tenth) * 100.0)))
            .collect();
        check(&steps, Some(4), true);
    }
}
