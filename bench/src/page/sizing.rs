//! The chart of the `large-data` workload: memory, disk, start-up time and latency by key count.

use super::{
    axis::{Axis, AxisScale},
    drawing::{MarkerShape, SvgDrawing, TextAnchor},
    figure::{ChartLayout, horizontal_grid, vertical_grid},
};
use crate::large_data::{DataSet, LargeDataReport, ScaleCheckpoint};

/// The style of a stand-alone file, for viewers that lack the CSS features of the HTML page.
const STYLE: &str = "\
text { fill: #5b6875; font: 12px system-ui, sans-serif; } text.title { fill: #16202a; }
text.heading { fill: #16202a; font-size: 14px; font-weight: 600; } .paper { fill: #fff; }
.grid { stroke: #d9dfe5; } .axis { stroke: #5b6875; } .second.line { stroke-dasharray: 5 4; }
.small { stroke: #1d5fd1; fill: #1d5fd1; } .json { stroke: #b8500a; fill: #b8500a; }
.line { fill: none; stroke-width: 2; } .second.mark { fill: #fff; stroke-width: 1.5; }";

const PANEL_WIDTH: f64 = 508.0;
const PANEL_HEIGHT: f64 = 300.0;
const LEGEND_HEIGHT: f64 = 32.0;

type Measure = fn(&ScaleCheckpoint) -> f64;

/// The title of each panel, and the measures of its solid and its dashed line.
const PANELS: [(&str, [Measure; 2]); 4] = [
    (
        "Memory in MB: after a start (solid), peak of the load (dashed)",
        [|at| at.start_rss_bytes as f64 / 1e6, |at| at.load_peak_rss_bytes as f64 / 1e6],
    ),
    (
        "Disk in GB: data directory (solid), keys and values (dashed)",
        [|at| at.disk_bytes as f64 / 1e9, |at| at.logical_bytes as f64 / 1e9],
    ),
    (
        "Start after kill -9 in seconds: elapsed (solid), CPU time (dashed)",
        [|at| at.start_s, |at| at.start_cpu_s],
    ),
    (
        "Uncached get in ms: median (solid), 99th percentile (dashed)",
        [|at| at.cold_gets.p50_ms, |at| at.cold_gets.p99_ms],
    ),
];

/// Renders the checkpoints as a stand-alone SVG file with four panels.
pub fn sizing_chart(report: &LargeDataReport) -> String {
    let size = (2.0 * PANEL_WIDTH, LEGEND_HEIGHT + 2.0 * PANEL_HEIGHT);
    let mut drawing = SvgDrawing::new(size.0, size.1);
    drawing.bar("paper", (0.0, 0.0), size, "");
    for (index, results) in report.data_sets.iter().enumerate() {
        let (x, name) = (58.0 + 180.0 * index as f64, results.name.name());
        drawing.line(&format!("line {name}"), (x, 16.0), (x + 30.0, 16.0));
        drawing.mark(&format!("mark {name}"), shape(results.name), (x + 15.0, 16.0), "");
        drawing.text("title", (x + 38.0, 20.0), TextAnchor::Start, results.name.title());
    }
    for (index, (title, measures)) in PANELS.iter().enumerate() {
        let (column, row) = ((index % 2) as f64, (index / 2) as f64);
        let corner = (column * PANEL_WIDTH, LEGEND_HEIGHT + row * PANEL_HEIGHT);
        draw_panel(&mut drawing, report, corner, title, measures);
    }
    drawing.svg_file(STYLE, "Memory, disk, start-up time and latency by the number of keys")
}

fn draw_panel(
    drawing: &mut SvgDrawing,
    report: &LargeDataReport,
    corner: (f64, f64),
    title: &str,
    measures: &[Measure; 2],
) {
    let (left, right) = (corner.0 + 58.0, corner.0 + PANEL_WIDTH - 20.0);
    let (top, bottom) = (corner.1 + 34.0, corner.1 + PANEL_HEIGHT - 48.0);
    let all = || report.data_sets.iter().flat_map(|results| &results.checkpoints);
    let keys = || all().map(|at| at.keys as f64);
    let (fewest, most) = (keys().reduce(f64::min), keys().reduce(f64::max));
    let key_range = (fewest.unwrap_or(1.0) / 1.3, most.unwrap_or(1.0) * 1.3);
    let highest = all().flat_map(|at| measures.map(|measure| measure(at))).fold(1e-6, f64::max);
    let x = Axis::new(AxisScale::Log, key_range, (left, right));
    let y = Axis::new(AxisScale::Linear, (0.0, highest * 1.08), (bottom, top));
    drawing.text("heading", (left, corner.1 + 20.0), TextAnchor::Start, title);
    horizontal_grid(drawing, &y, 6, (left, right), rounded);
    let x_title = (&x, "keys on the node (log)");
    vertical_grid(drawing, x_title, ChartLayout::Wide, (left, right), (top, bottom), key_count);
    for results in &report.data_sets {
        for (measure, style) in measures.iter().zip(["first", "second"]) {
            let class = format!("{} {style}", results.name.name());
            let position = |at: &ScaleCheckpoint| (x.at(at.keys as f64), y.at(measure(at)));
            let points: Vec<_> = results.checkpoints.iter().map(position).collect();
            drawing.path(&format!("line {class}"), &points);
            for (at, point) in results.checkpoints.iter().zip(points) {
                let tip = format!("{} keys: {:.2}", key_count(at.keys as f64), measure(at));
                drawing.mark(&format!("mark {class}"), shape(results.name), point, &tip);
            }
        }
    }
}

fn shape(data_set: DataSet) -> MarkerShape {
    match data_set {
        DataSet::Small => MarkerShape::Circle,
        DataSet::Json => MarkerShape::Square,
    }
}

/// Formats a tick without the errors of floating-point multiplication.
fn rounded(value: f64) -> String {
    ((value * 1e6).round() / 1e6).to_string()
}

fn key_count(keys: f64) -> String {
    match keys.round() {
        keys if keys >= 1e6 => rounded(keys / 1e6) + "M",
        keys if keys >= 1e3 => rounded(keys / 1e3) + "k",
        keys => rounded(keys),
    }
}
