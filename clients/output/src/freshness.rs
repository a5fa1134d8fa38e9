//! P(fresh | t): the fraction of reads that return a write, by the time since its acknowledgement.
//!
//! This is the t-visibility of Bailis et al., "Probabilistically bounded staleness for practical
//! partial quorums", VLDB 2012. The benchmark and the web console present it with this module.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::{
    chart::{
        axis::{Axis, AxisScale},
        drawing::{MarkerShape, SvgDrawing, SvgPoint, TextAnchor},
        figure::{ChartLayout, PageFigure, Series, axis_break, horizontal_grid, vertical_grid},
    },
    format::{grouped, time, whole_percent},
};

/// The default delays from the acknowledgement of a write to its probe, in microseconds.
pub const DELAYS_US: [u64; 12] =
    [0, 300, 1000, 2000, 5000, 10_000, 20_000, 40_000, 70_000, 150_000, 400_000, 1_000_000];

/// The results of the probes with one delay.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProbeDelayStats {
    /// The scheduled delay from the acknowledgment to the read, in microseconds.
    pub t_us: u64,
    /// The median actual delay, which is used for comparison with the model. It is never below the
    /// scheduled delay, and higher if the load generator was busy.
    pub sent_us: u64,
    /// Reads that succeeded and could be checked.
    pub reads: u64,
    /// Checked reads that returned the write.
    pub fresh: u64,
    /// The 95 % confidence interval of the fraction of fresh reads.
    pub confidence_interval: ConfidenceInterval,
}

/// A confidence interval for a fraction from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct ConfidenceInterval {
    /// The lower bound.
    pub low: f64,
    /// The upper bound.
    pub high: f64,
}

impl ProbeDelayStats {
    /// Creates the results for reads scheduled at `t_us` and sent at `sent_us`.
    #[must_use]
    pub fn new(t_us: u64, sent_us: u64, reads: u64, fresh: u64) -> ProbeDelayStats {
        ProbeDelayStats {
            t_us,
            sent_us,
            reads,
            fresh,
            confidence_interval: ConfidenceInterval::wilson(fresh, reads),
        }
    }

    /// Returns the fraction of fresh reads, or `None` if there were no reads.
    #[must_use]
    pub fn share(&self) -> Option<f64> {
        (self.reads > 0).then(|| self.fresh as f64 / self.reads as f64)
    }
}

impl ConfidenceInterval {
    /// Returns the 95 % Wilson score interval for `hits` out of `trials`. (E. B. Wilson, Probable
    /// Inference, the Law of Succession, and Statistical Inference, JASA 22, 1927.) Unlike the
    /// normal approximation, it stays between 0 and 1 and is meaningful near 0 % and 100 %, where
    /// freshness usually is.
    #[must_use]
    pub fn wilson(hits: u64, trials: u64) -> ConfidenceInterval {
        if trials == 0 {
            return ConfidenceInterval { low: 0.0, high: 1.0 };
        }
        let n = trials as f64;
        let p = hits as f64 / trials as f64;
        let z2 = Z95 * Z95;
        let middle = p + z2 / (2.0 * n);
        let half = Z95 * (p * (1.0 - p) / n + z2 / (4.0 * n * n)).sqrt();
        let scale = 1.0 + z2 / n;
        let rounded = |share: f64| (share * 1e6).round() / 1e6;
        ConfidenceInterval {
            low: if hits == 0 { 0.0 } else { rounded((middle - half) / scale) },
            high: if hits == trials { 1.0 } else { rounded((middle + half) / scale) },
        }
    }
}

/// The z-score for a two-sided 95 % confidence interval.
const Z95: f64 = 1.959_964;

/// Summarizes points that have reads, in ascending order of their delays, in one sentence.
pub fn headline(points: &[ProbeDelayStats]) -> String {
    let when = |point: &ProbeDelayStats| match point.t_us {
        0 => "immediately".to_owned(),
        micros => format!("after {}", time(micros)),
    };
    let share = |point: &ProbeDelayStats| whole_percent(point.share().unwrap_or_default());
    let last_stale = points.iter().rposition(|point| point.fresh < point.reads);
    let (early, late) = points.split_at(last_stale.map_or(0, |index| index + 1));
    let reads = grouped(late.iter().map(|point| point.reads).sum());
    match (early, late) {
        ([], []) => "No read could be checked".into(),
        ([], _) => format!("All {reads} reads were fresh"),
        ([only], []) => format!("{} of reads were fresh {}", share(only), when(only)),
        ([first, .., last], []) => {
            format!(
                "{} of reads were fresh {}, and {} {}",
                share(first),
                when(first),
                share(last),
                when(last)
            )
        }
        ([first, ..], [next, ..]) => {
            format!(
                "{} of reads were fresh {}, and 100 % {} or more",
                share(first),
                when(first),
                when(next)
            )
        }
    }
}

const MEASURED: Series =
    Series { class: "probed", name: Cow::Borrowed("measured"), shape: MarkerShape::Circle };
const PREDICTED: Series =
    Series { class: "predicted", name: Cow::Borrowed("predicted"), shape: MarkerShape::Diamond };

/// Returns the chart of points that have reads, in ascending order of their delays, or `None` if
/// there are none. `predicted` has the predicted fraction for each point, or is empty.
pub fn figure(points: &[ProbeDelayStats], predicted: &[f64]) -> Option<PageFigure> {
    figure_of(&[(MEASURED, points.into())], predicted)
}

/// Like [`figure`], for several series. `predicted` applies to the first.
pub fn figure_of(
    curves: &[(Series, Vec<ProbeDelayStats>)],
    predicted: &[f64],
) -> Option<PageFigure> {
    let reads: u64 = curves.iter().flat_map(|(_, points)| points).map(|point| point.reads).sum();
    let series = curves.iter().map(|(series, _)| series.clone());
    (reads > 0).then(|| PageFigure {
        title: "Fresh reads by the time since the write was acknowledged",
        caption: format!(
            "A read is fresh if it returns the write. The band is the 95 % confidence interval of \
             {} reads.",
            grouped(reads)
        ),
        series: series.chain((!predicted.is_empty()).then_some(PREDICTED)).collect(),
        drawings: [ChartLayout::Wide, ChartLayout::Narrow].map(|it| draw(curves, predicted, it)),
    })
}

/// Time is logarithmic, because replicas catch up within milliseconds or, in a network partition,
/// within minutes. Such an axis has no 0, which therefore has a separate position at the left.
fn draw(
    curves: &[(Series, Vec<ProbeDelayStats>)],
    predicted: &[f64],
    layout: ChartLayout,
) -> SvgDrawing {
    let height = if layout == ChartLayout::Narrow { 280.0 } else { 360.0 };
    let left = 58.0;
    let right = layout.width() - 14.0;
    let top = 14.0;
    let bottom = height - 44.0;
    let mut drawing = SvgDrawing::new(layout.width(), height);
    let points = || curves.iter().flat_map(|(_, points)| points);
    let delays = || points().filter(|point| point.t_us > 0).map(|point| point.t_us as f64);
    let first = delays().fold(1e9, f64::min);
    let last = delays().fold(1e3, f64::max);
    let x = Axis::new(AxisScale::Log, (first.min(last / 10.0), last), (left + 64.0, right - 8.0));
    let y = Axis::new(AxisScale::Linear, (0.0, 1.0), (bottom, top));
    horizontal_grid(&mut drawing, &y, 5, (left, right), whole_percent);
    let title = "time from the acknowledgement to the read";
    let label = |micros: f64| time(micros.round() as u64);
    vertical_grid(&mut drawing, (&x, title), layout, (left, right), (top, bottom), label);
    drawing.text("", (left + 12.0, bottom + 18.0), TextAnchor::Middle, "0");
    axis_break(&mut drawing, (left + 34.0, bottom));

    let at = |point: &ProbeDelayStats, share: f64| -> SvgPoint {
        (if point.t_us == 0 { left + 12.0 } else { x.at(point.t_us as f64) }, y.at(share))
    };
    let expected = points().zip(predicted).map(|(point, share)| at(point, *share));
    drawing.path("line predicted", &Vec::from_iter(expected));
    for (Series { class, shape, .. }, points) in curves {
        let line = |share: fn(&ProbeDelayStats) -> f64| -> Vec<SvgPoint> {
            points.iter().map(|point| at(point, share(point))).collect()
        };
        let [high, low] =
            [line(|it| it.confidence_interval.high), line(|it| it.confidence_interval.low)];
        drawing.area(&format!("band {class}"), &high, &low);
        let measured = line(|point| point.share().unwrap_or_default());
        drawing.path(&format!("line {class}"), &measured);
        for (point, position) in points.iter().zip(measured) {
            let fresh = grouped(point.fresh);
            let reads = grouped(point.reads);
            let delay = time(point.t_us);
            let tip = format!("after {delay}: {fresh} of {reads} reads were fresh");
            drawing.mark(&format!("mark {class}"), *shape, position, &tip);
        }
    }
    drawing
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each point is (delay in microseconds, reads, fresh reads).
    fn points(counts: &[(u64, u64, u64)]) -> Vec<ProbeDelayStats> {
        counts.iter().map(|&(t, reads, fresh)| ProbeDelayStats::new(t, t, reads, fresh)).collect()
    }

    #[test]
    fn headline_claims_only_what_was_measured() {
        let check = |counts: &[_], expected: &str| assert_eq!(headline(&points(counts)), expected);
        check(&[], "No read could be checked");
        check(&[(0, 1000, 1000), (1000, 200, 200)], "All 1,200 reads were fresh");
        check(&[(0, 100, 36)], "36 % of reads were fresh immediately");
        check(
            &[(0, 100, 36), (5000, 100, 100), (20_000, 100, 99), (50_000, 80, 80), (90_000, 9, 9)],
            "36 % of reads were fresh immediately, and 100 % after 50 ms or more",
        );
        check(
            &[(200, 100, 36), (1_000_000, 10_000, 9999)],
            "36 % of reads were fresh after 200 µs, and 99.9 % after 1 s",
        );
    }

    /// Regression test: a point without stale reads was drawn at 1 - 3/n, so that freshness seemed
    /// to fall where there were fewer reads.
    #[test]
    fn fresh_reads_are_drawn_at_the_top_whatever_their_number() {
        let counts = [(0, 80, 40), (1000, 6, 6), (10_000, 8000, 8000), (1_000_000, 80, 80)];
        let svg = draw(&[(MEASURED, points(&counts))], &[], ChartLayout::Wide).svg("", "");
        let heights = svg.split("cy=\"").skip(1).map(|rest| rest.split('"').next().unwrap());
        assert_eq!(heights.collect::<Vec<_>>(), ["165", "14", "14", "14"]);
    }
}
