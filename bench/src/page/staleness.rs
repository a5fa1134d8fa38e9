//! The charts of latency against measured staleness: one point for each setting of a sweep, or for
//! each pair of datacenters in a run.

use super::{
    axis::{Axis, AxisScale},
    drawing::{MarkerShape, SvgDrawing, SvgPoint, TextAnchor},
    figure::{ChartLayout, PageFigure, Series, horizontal_grid, vertical_grid},
};
use crate::{
    BenchReport, Latency, SummaryTable, SweepReport, SweepRow,
    format::{milliseconds, percent, time},
};

const STRICT: Series = Series { class: "strict", name: "never stale", shape: MarkerShape::Square };
const BOUNDED: Series =
    Series { class: "bounded", name: "with a staleness bound", shape: MarkerShape::Diamond };
const EVENTUAL: Series =
    Series { class: "eventual", name: "no guarantee", shape: MarkerShape::Circle };

/// The approximate width of a character and the height of a line, in pixels.
const CHARACTER_WIDTH: f64 = 6.4;
const LINE_HEIGHT: f64 = 14.0;

struct StalenessPoint {
    name: String,
    series: Series,
    /// The age of the oldest missed write.
    staleness_ms: f64,
    stale_share: f64,
    p50_ms: f64,
    p99_ms: f64,
}

/// Returns the charts for reads and for writes. Each is `None` if no setting has the data.
pub fn sweep_figures(report: &SweepReport) -> [Option<PageFigure>; 2] {
    ["Read", "Write"].map(|operation| {
        let point = |row: &SweepRow| {
            let measured = row.staleness?;
            let (p50_ms, p99_ms) = match operation {
                "Read" => measured.read_p50_ms.zip(row.knee.read_p99_ms)?,
                _ => measured.write_p50_ms.zip(row.knee.write_p99_ms)?,
            };
            let series = [STRICT, BOUNDED].into_iter().find(|it| it.class == row.consistency);
            Some(StalenessPoint {
                name: row.name(),
                series: series.unwrap_or(EVENTUAL),
                staleness_ms: measured.max_ms,
                stale_share: measured.stale as f64 / measured.checked.max(1) as f64,
                p50_ms,
                p99_ms,
            })
        };
        figure(operation, &report.rows.iter().filter_map(point).collect::<Vec<_>>())
    })
}

/// Returns the chart of a run, or `None` if it has neither several datacenters nor a bound.
pub fn run_figure(report: &BenchReport) -> Option<PageFigure> {
    let series = if report.bounded.is_some() { BOUNDED } else { EVENTUAL };
    let point = |name, stale_share, age: Option<Latency>, latency: Option<Latency>| {
        let (staleness_ms, latency) = (age.map_or(0.0, |age| age.max), latency?);
        let (p50_ms, p99_ms) = (latency.p50, latency.p99);
        Some(StalenessPoint { name, series, staleness_ms, stale_share, p50_ms, p99_ms })
    };
    let points: Vec<StalenessPoint> = match (&report.datacenters, report.bounded) {
        (Some(results), _) => (results.pairs.iter())
            .filter_map(|pair| {
                let name = format!("written in {}, read in {}", pair.from, pair.read_from);
                point(name, pair.stale_share, pair.out_of_date_ms, pair.latency_ms)
            })
            .collect(),
        (None, bounded) => {
            let (name, staleness) =
                (format!("max-staleness={}ms", bounded?.bound_ms), &report.staleness);
            vec![point(name, staleness.share?, staleness.out_of_date_ms, report.reads.latency_ms)?]
        }
    };
    figure("Read", &points)
}

fn figure(operation: &str, points: &[StalenessPoint]) -> Option<PageFigure> {
    let row = |(number, point): (usize, &StalenessPoint)| {
        [
            format!("{number}: {}", point.name),
            milliseconds(point.p50_ms),
            milliseconds(point.p99_ms),
            milliseconds(point.staleness_ms),
            percent(point.stale_share),
        ]
    };
    let is_used = |series: &Series| points.iter().any(|point| point.series.class == series.class);
    (!points.is_empty()).then(|| PageFigure {
        title: format!("{operation} latency against measured staleness"),
        caption:
            "Down and to the left is better. A marker is the p99 latency, and its line ends at \
                  the median. Staleness is the longest time for which a read missed an \
                  acknowledged write. Without a guarantee, it has no limit during a fault. On a \
                  narrow screen, the numbers refer to the data below."
                .into(),
        series: [STRICT, BOUNDED, EVENTUAL].into_iter().filter(is_used).collect(),
        drawings: [ChartLayout::Wide, ChartLayout::Narrow].map(|layout| draw(points, layout)),
        is_half: false,
        table: SummaryTable::new(
            ["", "p50 ms", "p99 ms", "stale by: max ms", "stale %"],
            (1..).zip(points).map(row).collect(),
        ),
    })
}

fn draw(points: &[StalenessPoint], layout: ChartLayout) -> SvgDrawing {
    let is_narrow = layout == ChartLayout::Narrow;
    let (width, height) = (layout.width(), if is_narrow { 300.0 } else { 400.0 });
    let (left, right, top, bottom) = (58.0, width - 14.0, 14.0, height - 44.0);
    let mut drawing = SvgDrawing::new(width, height);
    let stalest = points.iter().map(|point| point.staleness_ms).fold(1.0, f64::max);
    let fastest = points.iter().map(|point| point.p50_ms).fold(f64::MAX, f64::min).max(0.001);
    let slowest = points.iter().map(|point| point.p99_ms).fold(fastest, f64::max);
    // Leave space for the labels on the right, and keep the markers at 0 off the axis.
    let x = Axis::new(AxisScale::Linear, (0.0, stalest * 1.4), (left + 12.0, right));
    let y = Axis::new(AxisScale::Log, (fastest / 1.5, slowest * 1.5), (bottom, top));
    let label = |ms: f64| time((ms * 1000.0).round() as u64);
    horizontal_grid(&mut drawing, &y, 8, (left, right), label);
    let title = "maximum measured staleness";
    vertical_grid(&mut drawing, (&x, title), layout, (left, right), (top, bottom), label);
    let position = |point: &StalenessPoint| (x.at(point.staleness_ms), y.at(point.p99_ms));
    // The left end, baseline and width of each marker and of each label so far.
    let mut taken: Vec<(SvgPoint, f64)> =
        points.iter().map(position).map(|(x, y)| ((x - 5.0, y + 4.0), 10.0)).collect();
    for (number, point) in (1..).zip(points) {
        let (at, class) = (position(point), point.series.class);
        drawing.line(&format!("interval {class}"), at, (at.0, y.at(point.p50_ms)));
        let tip = format!(
            "{}: p50 {} ms, p99 {} ms, stale by up to {} ms",
            point.name,
            milliseconds(point.p50_ms),
            milliseconds(point.p99_ms),
            milliseconds(point.staleness_ms)
        );
        drawing.mark(&format!("mark {class}"), point.series.shape, at, &tip);
        let text = if is_narrow { format!("{number}") } else { point.name.clone() };
        let length = text.len() as f64 * CHARACTER_WIDTH;
        let is_free = |(x, y): &SvgPoint| {
            let collides = |((other_x, other_y), other_length): &(SvgPoint, f64)| {
                (y - other_y).abs() < LINE_HEIGHT - 1.0
                    && *x < other_x + other_length
                    && *other_x < x + length
            };
            (top..bottom).contains(y) && !taken.iter().any(collides)
        };
        // Try the marker's own line first, then alternately the lines below and above it.
        let offsets = (0..24).flat_map(|lines| [lines, -lines]).map(f64::from);
        let mut places = offsets.map(|lines| (at.0 + 14.0, at.1 + 4.0 + lines * LINE_HEIGHT));
        let place = places.find(is_free).unwrap_or((at.0 + 14.0, at.1 + 4.0));
        taken.push((place, length));
        drawing.line(&format!("leader {class}"), at, (place.0 - 2.0, place.1 - 4.0));
        drawing.text(&format!("name {class}"), place, TextAnchor::Start, &text);
    }
    drawing
}
