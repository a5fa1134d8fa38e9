//! The chart of a sweep: read latency against freshness for each setting.

use super::{
    axis::{Axis, AxisScale},
    drawing::{MarkerShape, SvgDrawing, SvgPoint, TextAnchor},
    figure::{ChartLayout, PageFigure, Series, horizontal_grid, vertical_grid},
};
use crate::{
    ProbeDelayStats, SweepReport, SweepRow,
    format::{fresh_percent, milliseconds, time},
};

const FRONT: Series =
    Series { class: "front", name: "Pareto-optimal", shape: MarkerShape::Diamond };
const OTHER: Series = Series { class: "other", name: "dominated", shape: MarkerShape::Circle };

/// The approximate width of a character and the height of a line, in pixels.
const CHARACTER_WIDTH: f64 = 7.8;
const LINE_HEIGHT: f64 = 14.0;

/// A setting, its p99 read latency in milliseconds, and its probes without a delay.
type SettingPoint<'a> = (&'a SweepRow, f64, ProbeDelayStats);

/// Returns the chart, or `None` if no setting has both a read latency and probe results.
pub fn figure(report: &SweepReport) -> Option<PageFigure> {
    let points: Vec<SettingPoint> = (report.rows.iter())
        .filter_map(|row| Some((row, row.knee.read_p99_ms?, row.fresh_at_0?)))
        .filter(|(_, ms, probed)| *ms > 0.0 && probed.reads > 0)
        .collect();
    (!points.is_empty()).then(|| PageFigure {
        title: "Read latency against the probability of an immediately fresh read",
        caption:
            "Up and to the left is better. Reads were sent as soon as the write was acknowledged. \
             A hollow marker had no stale read and is drawn at 1 - 3/n, the highest value that n \
             reads can establish. Pareto optimality also considers write latency, throughput and \
             fault tolerance, so an optimal setting may look dominated in this chart."
                .into(),
        series: vec![FRONT, OTHER],
        drawings: [ChartLayout::Wide, ChartLayout::Narrow].map(|layout| draw(&points, layout)),
    })
}

fn draw(points: &[SettingPoint], layout: ChartLayout) -> SvgDrawing {
    let (width, height) = (layout.width(), 400.0);
    let (left, right, top, bottom) = (58.0, width - 14.0, 14.0, height - 44.0);
    let mut drawing = SvgDrawing::new(width, height);
    let all = || points.iter().map(|(_, ms, _)| *ms);
    let (fastest, slowest) = (all().fold(f64::MAX, f64::min), all().fold(0.0, f64::max));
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
    let position = |(_, ms, probed): &SettingPoint| {
        (x.at(*ms), y.at(probed.share().unwrap_or(0.0).min(probed.ceiling())))
    };
    // The left end, baseline and width of each marker and of each label so far.
    let mut taken: Vec<(SvgPoint, f64)> =
        points.iter().map(position).map(|(x, y)| ((x - 5.0, y + 4.0), 10.0)).collect();
    for point @ (row, ms, probed) in points {
        let (at, name) = (position(point), row.name());
        let Series { class, shape, .. } = if row.on_front { FRONT } else { OTHER };
        let length = name.len() as f64 * CHARACTER_WIDTH;
        let is_free = |(x, y): &SvgPoint| {
            let collides = |((other_x, other_y), other_length): &(SvgPoint, f64)| {
                (y - other_y).abs() < LINE_HEIGHT - 1.0
                    && *x < other_x + other_length
                    && *other_x < x + length
            };
            (top..bottom).contains(y) && !taken.iter().any(collides)
        };
        // Try the marker's own line first, then alternately the lines below and above it.
        let start = (at.0 + 12.0).min(width - length);
        let offsets = (0..24).flat_map(|lines| [lines, -lines]).map(f64::from);
        let mut places = offsets.map(|lines| (start, at.1 + 4.0 + lines * LINE_HEIGHT));
        let place = places.find(is_free).unwrap_or((start, at.1 + 4.0));
        taken.push((place, length));
        drawing.line(&format!("leader {class}"), at, (at.0.max(place.0 - 2.0), place.1 - 4.0));
        drawing.text(&format!("name {class}"), place, TextAnchor::Start, &name);
        let hollow = if probed.fresh == probed.reads { " hollow" } else { "" };
        let fresh = fresh_percent(probed.reads, probed.fresh);
        let tip = format!("{name}: p99 {} ms, {fresh} % immediately fresh", milliseconds(*ms));
        drawing.mark(&format!("mark {class}{hollow}"), shape, at, &tip);
    }
    drawing
}
