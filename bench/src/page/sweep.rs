//! The chart of a sweep: read latency against freshness for each setting.

use super::{
    axis::{Axis, AxisScale},
    drawing::{MarkerShape, SvgDrawing, TextAnchor},
    figure::{ChartLayout, PageFigure, Series, horizontal_grid, vertical_grid},
};
use crate::{
    ProbeDelayStats, SummaryTable, SweepReport, SweepRow,
    format::{fresh_percent, grouped, milliseconds, percent, time},
};

const FRONT: Series =
    Series { class: "front", name: "Pareto-optimal", shape: MarkerShape::Diamond };
const OTHER: Series = Series { class: "other", name: "dominated", shape: MarkerShape::Circle };

/// Returns the chart, or `None` if no setting has both a read latency and probe results.
pub fn figure(report: &SweepReport) -> Option<PageFigure> {
    let points: Vec<(&SweepRow, f64, &ProbeDelayStats)> = (report.rows.iter())
        .filter_map(|row| Some((row, row.knee.read_p99_ms?, row.fresh_at_0.as_ref()?)))
        .filter(|(_, ms, probed)| *ms > 0.0 && probed.reads > 0)
        .collect();
    // Settings with named levels are compared by their staleness instead.
    if points.is_empty() || report.rows.iter().any(|row| row.levels.is_some()) {
        return None;
    }
    let row = |(row, ms, probed): &(&SweepRow, f64, &ProbeDelayStats)| {
        let interval = format!(
            "{} to {}",
            percent(probed.confidence_interval.low),
            percent(probed.confidence_interval.high)
        );
        let fresh = fresh_percent(probed.reads, probed.fresh);
        [row.name(), milliseconds(*ms), grouped(probed.reads), fresh, interval]
    };
    Some(PageFigure {
        title: "Read latency against the probability of an immediately fresh read".into(),
        caption:
            "Up and to the left is better. Reads were sent as soon as the write was acknowledged. \
             A hollow marker had no stale read and is drawn at 1 - 3/n, the highest value that n \
             reads can establish. Pareto optimality also considers write latency, throughput and \
             fault tolerance, so an optimal setting may look dominated in this chart."
                .into(),
        series: vec![FRONT, OTHER],
        drawings: [ChartLayout::Wide, ChartLayout::Narrow].map(|layout| draw(&points, layout)),
        is_half: false,
        table: SummaryTable::new(
            ["", "reads p99 ms", "immediate reads", "fresh %", "95 % interval"],
            points.iter().map(row).collect(),
        ),
    })
}

fn draw(points: &[(&SweepRow, f64, &ProbeDelayStats)], layout: ChartLayout) -> SvgDrawing {
    let (width, height) =
        (layout.width(), if layout == ChartLayout::Narrow { 300.0 } else { 400.0 });
    let (left, right, top, bottom) = (58.0, width - 14.0, 14.0, height - 44.0);
    let mut drawing = SvgDrawing::new(width, height);
    let plotted_share =
        |probed: &ProbeDelayStats| probed.share().unwrap_or(0.0).min(probed.ceiling());
    let all = || points.iter().map(|(_, ms, _)| *ms);
    let (fastest, slowest) = (all().fold(f64::MAX, f64::min), all().fold(0.0, f64::max));
    // Leave space for the labels on the right.
    let x = Axis::new(AxisScale::Log, (fastest / 1.3, slowest * 1.8), (left, right));
    let best = points.iter().map(|(.., probed)| probed.ceiling()).fold(0.9, f64::max);
    let y = Axis::new(AxisScale::Nines, (0.0, 1.0 - (1.0 - best) * 0.5), (bottom, top));
    horizontal_grid(&mut drawing, &y, 6, (left, right), |share| {
        format!("{} %", (share * 1e8).round() / 1e6)
    });
    let title = "read p99 latency (log)";
    vertical_grid(&mut drawing, (&x, title), layout, (left, right), (top, bottom), |ms| {
        time((ms * 1000.0).round() as u64)
    });
    let position_of = |(_, ms, probed): &(&SweepRow, f64, &ProbeDelayStats)| {
        (x.at(*ms), y.at(plotted_share(probed)))
    };
    let marks: Vec<(f64, f64)> = points.iter().map(position_of).collect();
    let n_differs = points.iter().any(|(row, ..)| row.n != points[0].0.n);
    let name_width = if n_differs { 78.0 } else { 50.0 };
    let mut names: Vec<(f64, f64)> = Vec::new();
    for (point, at) in points.iter().zip(&marks) {
        let (row, ms, probed) = point;
        let series = if row.on_front { FRONT } else { OTHER };
        let hollow = if probed.fresh == probed.reads { " hollow" } else { "" };
        let (class, at) = (series.class, *at);
        let fresh = fresh_percent(probed.reads, probed.fresh);
        let tip =
            format!("{}: p99 {} ms, {fresh} % immediately fresh", row.name(), milliseconds(*ms));
        drawing.mark(&format!("mark {class}{hollow}"), series.shape, at, &tip);
        // Move the label down until it overlaps no other label or marker.
        let mut label_at = (at.0 + 9.0, at.1 + 4.0);
        let is_taken = |label_at: (f64, f64)| {
            let by_name = |other: &(f64, f64)| {
                (label_at.0 - other.0).abs() < name_width && (label_at.1 - other.1).abs() < 13.0
            };
            let by_mark = |mark: &(f64, f64)| {
                (-6.0..name_width + 6.0).contains(&(mark.0 - label_at.0))
                    && (mark.1 + 4.0 - label_at.1).abs() < 10.0
            };
            names.iter().any(by_name) || marks.iter().any(by_mark)
        };
        while is_taken(label_at) && label_at.1 < bottom - 14.0 {
            label_at.1 += 13.0;
        }
        names.push(label_at);
        let short = if n_differs { row.name() } else { format!("r={} w={}", row.r, row.w) };
        drawing.text(&format!("name {class}"), label_at, TextAnchor::Start, &short);
    }
    drawing
}
