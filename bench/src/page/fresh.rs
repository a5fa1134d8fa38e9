//! The main chart: the probability that a read is fresh, by the time since the write was
//! acknowledged.
//!
//! Time is logarithmic, because replicas catch up within milliseconds or, in a network partition,
//! within minutes. Probability uses a scale of nines, which cannot show 100 %. No run can establish
//! 100 % either: if none of n reads was stale, the true value may still be 1 - 3/n (the rule of
//! three). The chart draws that ceiling. Markers on it are hollow, because the true value may be
//! higher.

use super::{
    axis::{Axis, AxisScale},
    drawing::{MarkerShape, SvgDrawing, SvgPoint, TextAnchor},
    figure::{ChartLayout, PageFigure, Series, axis_break, horizontal_grid, vertical_grid},
};
use crate::{
    BenchReport, FreshAfter, ProbeDelayStats,
    format::{fresh_percent, grouped, percent, time},
};

const PROBED: Series = Series { class: "probed", name: "probes", shape: MarkerShape::Circle };
const LOAD_READS: Series =
    Series { class: "workload", name: "workload reads", shape: MarkerShape::Square };
const PREDICTED: Series =
    Series { class: "predicted", name: "predicted", shape: MarkerShape::Diamond };

/// The minimum number of workload reads for a delay to be plotted.
const READS_MIN: u64 = 30;

/// Returns the chart, or `None` if no read was checked.
pub fn figure(report: &BenchReport) -> Option<PageFigure> {
    let probed: Vec<ProbeDelayStats> = report
        .probes
        .iter()
        .flat_map(|probes| &probes.after)
        .copied()
        .filter(|point| point.reads > 0)
        .collect();
    let mut load_reads = FreshAfter::points(&report.staleness.by_time_since_ack);
    load_reads.retain(|point| point.reads >= READS_MIN);
    let predicted: Vec<(f64, f64)> = (report.prediction.iter().flat_map(|point| &point.after))
        .map(|point| (point.t_us as f64, point.fresh))
        .collect();
    if probed.is_empty() && load_reads.is_empty() {
        return None;
    }
    let chart = FreshnessChart { probed: &probed, load_reads: &load_reads, predicted: &predicted };
    let series =
        [(PROBED, probed.len()), (LOAD_READS, load_reads.len()), (PREDICTED, predicted.len())];
    Some(PageFigure {
        title: "Probability of a fresh read, by time since the write was acknowledged",
        caption: caption(report),
        series: series.into_iter().filter(|(_, points)| *points > 0).map(|(it, _)| it).collect(),
        drawings: [ChartLayout::Wide, ChartLayout::Narrow].map(|layout| chart.draw(layout)),
    })
}

fn caption(report: &BenchReport) -> String {
    let mut text =
        "Bars are 95 % confidence intervals. A hollow marker had no stale read and is drawn at 1 - \
         3/n, the highest value that n reads can establish."
            .to_owned();
    if let Some(prediction) = &report.prediction {
        text += &format!(" Latencies used for the prediction: {}", prediction.source);
        match prediction.rms_error_points {
            Some(error) => text += &format!("; RMS error {error:.2} percentage points."),
            None => text += ".",
        }
    }
    text
}

/// Returns the position on the time axis: the actual delay, or 0 if the scheduled delay was 0.
fn sent_us(probed: &ProbeDelayStats) -> f64 {
    if probed.t_us == 0 { 0.0 } else { probed.sent_us as f64 }
}

/// Returns the position on the probability axis, capped at the ceiling.
fn plotted_share(probed: &ProbeDelayStats) -> f64 {
    probed.share().unwrap_or(0.0).min(probed.ceiling())
}

/// Returns true if no read was stale. Two such points are not connected by a line.
fn is_all_fresh(probed: &ProbeDelayStats) -> bool {
    probed.fresh == probed.reads
}

fn tip(probed: &ProbeDelayStats) -> String {
    let ProbeDelayStats { reads, fresh, .. } = *probed;
    let (t, share) = (time(sent_us(probed) as u64), fresh_percent(reads, fresh));
    format!("{t} after the ack: {share} % of {} reads fresh", grouped(reads))
}

struct FreshnessChart<'a> {
    probed: &'a [ProbeDelayStats],
    load_reads: &'a [ProbeDelayStats],
    predicted: &'a [(f64, f64)],
}

/// The plot area and axes of a [`FreshnessChart`]. A logarithmic axis has no 0, so 0 has a separate
/// position at the left.
struct PlotArea {
    left: f64,
    right: f64,
    top: f64,
    bottom: f64,
    x: Axis,
    y: Axis,
}

impl PlotArea {
    fn point(&self, t_us: f64, share: f64) -> SvgPoint {
        (if t_us > 0.0 { self.x.at(t_us) } else { self.left }, self.y.at(share))
    }
}

impl FreshnessChart<'_> {
    fn draw(&self, layout: ChartLayout) -> SvgDrawing {
        let height = if layout == ChartLayout::Narrow { 300.0 } else { 430.0 };
        let mut drawing = SvgDrawing::new(layout.width(), height);
        let area = self.plot_area(layout, height);
        self.axes(&mut drawing, &area, layout);
        self.ceiling(&mut drawing, &area);
        // End the line where it leaves the plot, instead of flattening it along the top.
        let inside = self.predicted.iter().take_while(|point| area.y.at(point.1) > area.top);
        let expected: Vec<SvgPoint> =
            inside.map(|(t_us, fresh)| area.point(*t_us, *fresh)).collect();
        drawing.path("line predicted", &expected);
        for ((t_us, fresh), at) in self.predicted.iter().zip(&expected) {
            let tip =
                format!("{} after the ack: {} % predicted", time(*t_us as u64), percent(*fresh));
            drawing.mark("mark predicted", PREDICTED.shape, *at, &tip);
        }
        for (series, samples) in [(LOAD_READS, self.load_reads), (PROBED, self.probed)] {
            let class = series.class;
            let at = |point: &ProbeDelayStats| area.point(sent_us(point), plotted_share(point));
            for pair in samples.windows(2).filter(|pair| !pair.iter().all(is_all_fresh)) {
                drawing.line(&format!("line {class}"), at(&pair[0]), at(&pair[1]));
            }
            for probed in samples {
                let ((x, y), low) = (at(probed), area.y.at(probed.confidence_interval.low));
                let (hollow, high) = match is_all_fresh(probed) {
                    true => (" hollow", y),
                    false => ("", area.y.at(probed.confidence_interval.high)),
                };
                drawing.line(&format!("interval {class}"), (x, low), (x, high));
                drawing.mark(&format!("mark {class}{hollow}"), series.shape, (x, y), &tip(probed));
            }
        }
        drawing
    }

    fn plot_area(&self, layout: ChartLayout, height: f64) -> PlotArea {
        let (left, right, top, bottom) = (58.0, layout.width() - 14.0, 14.0, height - 44.0);
        let all = || self.probed.iter().chain(self.load_reads);
        let times = || all().map(sent_us).chain(self.predicted.iter().map(|point| point.0));
        let positive = || times().filter(|t_us| *t_us > 0.0);
        let (first, last) = (positive().fold(1e9, f64::min), positive().fold(1.0, f64::max));
        let has_zero = times().any(|t_us| t_us == 0.0);
        let x_from = left + if has_zero { 46.0 } else { 0.0 };
        let x = Axis::new(AxisScale::Log, (first.min(last / 10.0), last), (x_from, right - 8.0));
        let best = all().map(ProbeDelayStats::ceiling).fold(0.9, f64::max);
        let lowest = all().map(|samples| samples.confidence_interval.low).fold(1.0, f64::min);
        // The axis runs from a whole number of nines to slightly above the ceiling.
        let from = if lowest < 0.9 { 0.0 } else { 1.0 - 10f64.powf((1.0 - lowest).log10().ceil()) };
        let y = Axis::new(AxisScale::Nines, (from, 1.0 - (1.0 - best) * 0.6), (bottom, top));
        PlotArea { left: left + if has_zero { 12.0 } else { 0.0 }, right, top, bottom, x, y }
    }

    fn axes(&self, drawing: &mut SvgDrawing, area: &PlotArea, layout: ChartLayout) {
        let (left, bottom) = (58.0, area.bottom);
        horizontal_grid(drawing, &area.y, 6, (left, area.right), |share| {
            format!("{} %", (share * 1e8).round() / 1e6)
        });
        let title = "time from acknowledgment to read";
        let height = (area.top, bottom);
        vertical_grid(drawing, (&area.x, title), layout, (left, area.right), height, |t_us| {
            time(t_us as u64)
        });
        if area.left > left {
            drawing.text("", (area.left, bottom + 18.0), TextAnchor::Middle, "0");
            axis_break(drawing, (area.left + 20.0, bottom));
        }
        if area.y.is_cut() {
            axis_break(drawing, (left, bottom - 10.0));
        }
    }

    /// Shades the region that the sample size cannot establish.
    fn ceiling(&self, drawing: &mut SvgDrawing, area: &PlotArea) {
        let reads = |samples: &[ProbeDelayStats]| samples.iter().map(|point| point.reads).max();
        let samples =
            if reads(self.load_reads) > reads(self.probed) { self.load_reads } else { self.probed };
        let edge: Vec<SvgPoint> =
            samples.iter().map(|samples| area.point(sent_us(samples), samples.ceiling())).collect();
        let top: Vec<SvgPoint> = edge.iter().map(|(x, _)| (*x, area.top)).collect();
        drawing.area("unknown", &edge, &top);
        drawing.path("ceiling", &edge);
        // Label the region at the left, where the curve is low.
        if let Some((x, _)) = edge.first().filter(|_| area.right > ChartLayout::Narrow.width()) {
            let at = (x + 8.0, area.top + 14.0);
            drawing.text("note", at, TextAnchor::Start, "too few reads to measure above this line");
        }
    }
}
