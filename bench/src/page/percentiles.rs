//! The chart of latency by percentile, in the style of Gil Tene's HdrHistogram plots. The distance
//! from 99 % to 99.9 % equals that from 90 % to 99 %, so the tail takes up half of the chart.

use super::{
    axis::{Axis, AxisScale},
    drawing::{MarkerShape, SvgDrawing, SvgPoint},
    figure::{ChartLayout, PageFigure, READS, Series, WRITES, horizontal_grid, vertical_grid},
};
use crate::{
    BenchReport, Latencies, SummaryTable,
    format::{milliseconds, time},
};

const PREDICTED: Series =
    Series { class: "predicted", name: "predicted p99", shape: MarkerShape::Diamond };

/// Returns the chart at half or full width, or `None` if no operation succeeded.
pub fn figure(report: &BenchReport, is_half: bool) -> Option<PageFigure> {
    let all = [(READS, &report.reads.latencies_us), (WRITES, &report.writes.latencies_us)];
    let curves: Vec<(Series, &Latencies)> =
        all.into_iter().filter(|(_, latencies)| latencies.total() > 0).collect();
    if curves.is_empty() {
        return None;
    }
    let predicted: Vec<(&str, f64)> = (report.prediction.iter())
        .flat_map(|prediction| {
            [("reads", prediction.read_p99_ms), ("writes", prediction.write_p99_ms)]
        })
        .filter(|(_, ms)| *ms > 0.0)
        .collect();
    let mut series: Vec<Series> = curves.iter().map(|(series, _)| *series).collect();
    series.extend((!predicted.is_empty()).then_some(PREDICTED));
    let origin = match report.schedule {
        Some(_) => "from each operation's scheduled send time",
        None => {
            "from each operation's send time; a closed loop sends less while the cluster is slow"
        }
    };
    Some(PageFigure {
        title: "Latency by percentile".into(),
        caption: format!("Measured {origin}. Both axes are logarithmic."),
        series,
        drawings: [
            if is_half { ChartLayout::Half } else { ChartLayout::Wide },
            ChartLayout::Narrow,
        ]
        .map(|layout| draw(&curves, &predicted, layout)),
        is_half,
        table: table(&curves),
    })
}

const PERCENTILES: [f64; 11] = [0.0, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 0.999, 0.9999, 0.99999, 1.0];

/// Returns true if there are enough operations for a percentile to differ from the maximum.
fn has_enough_samples(share: f64, total: u64) -> bool {
    share == 1.0 || (1.0 - share) * total as f64 >= 1.0
}

fn table(curves: &[(Series, &Latencies)]) -> SummaryTable {
    let max_count = curves.iter().map(|(_, latencies)| latencies.total()).max().unwrap_or(0);
    let cell = |latencies: &Latencies, share: f64| match latencies.quantile(share) {
        Some(micros) if has_enough_samples(share, latencies.total()) => {
            milliseconds(micros as f64 / 1000.0)
        }
        _ => "-".to_owned(),
    };
    let row = |share: &f64| {
        let name = match *share {
            0.0 => "min".to_owned(),
            1.0 => "max".to_owned(),
            share => format!("p{}", (share * 1e7).round() / 1e5),
        };
        let cells = curves.iter().map(|(_, latencies)| cell(latencies, *share));
        std::iter::once(name).chain(cells).collect()
    };
    let headings = curves.iter().map(|(series, _)| format!("{}, ms", series.name));
    SummaryTable {
        headings: std::iter::once("percentile".to_owned()).chain(headings).collect(),
        rows: PERCENTILES
            .iter()
            .filter(|share| has_enough_samples(**share, max_count))
            .map(row)
            .collect(),
    }
}

fn draw(
    curves: &[(Series, &Latencies)],
    predicted: &[(&str, f64)],
    layout: ChartLayout,
) -> SvgDrawing {
    let (width, height) = (layout.width(), 300.0);
    let (left, right, top, bottom) = (58.0, width - 14.0, 14.0, height - 44.0);
    let mut drawing = SvgDrawing::new(width, height);
    let totals = curves.iter().map(|(_, latencies)| latencies.total());
    let rarest = 1.0 - 1.0 / (totals.max().unwrap_or(0) as f64).max(10.0);
    let x = Axis::new(AxisScale::Nines, (0.0, rarest), (left, right));
    let at = |share: f64| curves.iter().filter_map(move |(_, latencies)| latencies.quantile(share));
    let (fastest, slowest) = (at(0.0).min().unwrap_or(1), at(1.0).max().unwrap_or(1));
    let times =
        (fastest.max(1) as f64 * 0.9, (slowest.max(1) as f64 * 1.1).max(fastest as f64 * 2.0));
    let y = Axis::new(AxisScale::Log, times, (bottom, top));
    horizontal_grid(&mut drawing, &y, 8, (left, right), |micros| time(micros as u64));
    let title = "percentile";
    vertical_grid(&mut drawing, (&x, title), layout, (left, right), (top, bottom), |share| {
        format!("{}", (share * 1e8).round() / 1e6)
    });
    for (series, latencies) in curves {
        let class = series.class;
        let point = |share: f64| {
            let micros = latencies.quantile(share).unwrap_or(0) as f64;
            (x.at(share), y.at(micros))
        };
        let end = 1.0 - 1.0 / latencies.total() as f64;
        let steps =
            (0..=STEPS).map(|step| 1.0 - (1.0 - end).powf(f64::from(step) / f64::from(STEPS)));
        drawing.path(&format!("line {class}"), &steps.map(point).collect::<Vec<SvgPoint>>());
        for share in [0.5, 0.9, 0.99, 0.999, 0.9999] {
            if has_enough_samples(share, latencies.total()) {
                let ms = milliseconds(latencies.quantile(share).unwrap_or(0) as f64 / 1000.0);
                let tip = format!("p{} of {}: {ms} ms", share * 100.0, series.name);
                drawing.mark(&format!("mark {class}"), series.shape, point(share), &tip);
            }
        }
    }
    for (label, ms) in predicted {
        let tip = format!("p99 of {label}: {} ms predicted", milliseconds(*ms));
        let at = (x.at(0.99), y.at(ms * 1000.0));
        drawing.mark("mark predicted", PREDICTED.shape, at, &tip);
    }
    drawing
}

/// The number of points per curve, enough for a smooth line.
const STEPS: u32 = 150;
