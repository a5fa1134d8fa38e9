//! The timeline chart: throughput, latency, staleness and failures on a shared time axis, with
//! injected faults in the background.
//!
//! In a long run, adjacent rows are merged (as histograms, not percentiles). A band behind each
//! line then spans the lowest to the highest individual row, so that a bad second stays visible.

use atoll_output::chart::{
    axis::{Axis, AxisScale},
    drawing::{SvgDrawing, TextAnchor},
    figure::{ChartLayout, PageFigure, READS, WRITES, horizontal_grid},
};
use itertools::Itertools;

use crate::{
    BenchReport, TimelineRow,
    format::{grouped, time},
};

/// One panel of the chart.
struct Panel {
    title: &'static str,
    /// The CSS class and the metric of each line.
    lines: &'static [(&'static str, SpanMetric)],
    scale: AxisScale,
    label: fn(f64) -> String,
}

/// Computes the value of a line for a span, if it has one.
type SpanMetric = fn(&TimelineRow) -> Option<f64>;

const PANELS: [Panel; 4] = [
    Panel {
        title: "reads and writes per second",
        lines: &[("all", |span| Some(span.ops_per_s()))],
        scale: AxisScale::Linear,
        label: thousands,
    },
    Panel {
        title: "p99 latency (log)",
        lines: &[
            ("reads", |span| span.reads.quantile_ms(0.99)),
            ("writes", |span| span.writes.quantile_ms(0.99)),
        ],
        scale: AxisScale::Log,
        label: |ms| time((ms * 1000.0).round() as u64),
    },
    Panel {
        title: "stale reads, %",
        lines: &[("stale", |span| span.stale_share().map(|share| share * 100.0))],
        scale: AxisScale::Linear,
        label: |percent| format!("{percent}"),
    },
    Panel {
        title: "failed, %",
        lines: &[("failed", |span| span.failed_share().map(|share| share * 100.0))],
        scale: AxisScale::Linear,
        label: |percent| format!("{percent}"),
    },
];

fn thousands(value: f64) -> String {
    if value >= 10_000.0 { format!("{}k", value / 1000.0) } else { grouped(value as u64) }
}

/// Returns the chart, or `None` if the timeline has fewer than two rows or only probes were sent.
pub fn figure(report: &BenchReport) -> Option<PageFigure> {
    if report.time_line.len() < 2 {
        return None;
    }
    let step = report.spans_at_most(spans_max(ChartLayout::Wide))[0].duration_s;
    let mut caption = match step {
        ..=1.0 => "Each point is one second.".to_owned(),
        step => format!(
            "Each point is {step} seconds, or more on a narrow screen. The band behind a line \
             spans the lowest to the highest single second."
        ),
    };
    let rows = report.spans(1);
    let (flat, panels): (Vec<_>, Vec<_>) = PANELS.iter().partition(|it| it.is_flat(&rows));
    if panels.is_empty() {
        return None; // probes have their own chart
    }
    if !flat.is_empty() {
        caption += &format!(
            " Not shown because always zero: {}.",
            flat.iter().map(|it| it.title).join("; ")
        );
    }
    for (letter, fault) in ('A'..='Z').cycle().zip(&report.faults) {
        caption += &format!(" {letter}: {fault}.");
    }
    Some(PageFigure {
        title: "Results over time",
        caption,
        series: vec![READS, WRITES],
        drawings: [ChartLayout::Wide, ChartLayout::Narrow]
            .map(|layout| draw(report, &panels, &rows, layout)),
    })
}

fn spans_max(layout: ChartLayout) -> usize {
    if layout == ChartLayout::Narrow { 100 } else { 300 }
}

fn draw(
    report: &BenchReport,
    panels: &[&Panel],
    rows: &[TimelineRow],
    layout: ChartLayout,
) -> SvgDrawing {
    let width = layout.width();
    let panel_height = if layout == ChartLayout::Narrow { 74.0 } else { 96.0 };
    let left = 58.0;
    let right = width - 14.0;
    let gap = 30.0;
    let top = 30.0;
    let bottom = top + (panel_height + gap) * panels.len() as f64 - gap;
    let mut drawing = SvgDrawing::new(width, bottom + 30.0);
    let x = Axis::new(AxisScale::Linear, (0.0, report.seconds.max(1.0)), (left, right));
    for (letter, fault) in ('A'..='Z').cycle().zip(&report.faults) {
        let from = x.at(fault.from_s);
        let to = x.at(fault.to_s.unwrap_or(report.seconds));
        let size = ((to - from).max(2.0), bottom - top + 18.0);
        drawing.bar("fault", (from, top - 18.0), size, &fault.to_string());
        let middle = (f64::midpoint(from, to), top - 22.0);
        drawing.text("letter", middle, TextAnchor::Middle, &letter.to_string());
    }
    let spans = report.spans_at_most(spans_max(layout));
    for (index, panel) in panels.iter().enumerate() {
        let above = top + (panel_height + gap) * index as f64;
        panel.draw(&mut drawing, &x, (left, right), (above, above + panel_height), (&spans, rows));
    }
    for tick in x.ticks(layout.labels()) {
        let label =
            if tick >= 600.0 { format!("{} min", tick / 60.0) } else { format!("{tick} s") };
        drawing.text("", (x.at(tick), bottom + 18.0), TextAnchor::Middle, &label);
    }
    drawing
}

impl Panel {
    /// Returns true if all values are zero.
    fn is_flat(&self, rows: &[TimelineRow]) -> bool {
        self.lines.iter().all(|(_, value)| rows.iter().filter_map(value).all(|point| point == 0.0))
    }

    fn draw(
        &self,
        drawing: &mut SvgDrawing,
        x: &Axis,
        (left, right): (f64, f64),
        (top, bottom): (f64, f64),
        (spans, rows): (&[TimelineRow], &[TimelineRow]),
    ) {
        let values = || self.lines.iter().flat_map(|(_, value)| rows.iter().filter_map(*value));
        let highest = values().fold(0.0, f64::max);
        let range = match self.scale {
            AxisScale::Linear => (0.0, highest * 1.05),
            _ => {
                let lowest = values().fold(f64::MAX, f64::min).clamp(0.001, highest.max(0.001));
                (lowest / 1.2, highest.max(lowest) * 1.2)
            }
        };
        let y = Axis::new(self.scale, range, (bottom, top));
        horizontal_grid(drawing, &y, 3, (left, right), self.label);
        drawing.line("axis", (left, bottom), (right, bottom));
        drawing.text("title", (left, top - 6.0), TextAnchor::Start, self.title);
        let middle = |span: &TimelineRow| x.at(f64::from(span.at_s) + span.duration_s / 2.0);
        for (class, value) in self.lines {
            let pieces =
                spans.chunk_by(|span, next| value(span).is_some() == value(next).is_some());
            for piece in pieces.filter(|piece| value(&piece[0]).is_some()) {
                let line = (piece.iter())
                    .filter_map(|span| Some((middle(span), y.at(value(span)?))))
                    .collect_vec();
                if rows.len() > spans.len() {
                    let edge = |start: f64, extreme: fn(f64, f64) -> f64| {
                        Vec::from_iter(piece.iter().map(|span| {
                            let from_s = f64::from(span.at_s);
                            let period = from_s..from_s + span.duration_s;
                            let inside =
                                rows.iter().filter(|row| period.contains(&row.at_s.into()));
                            let values = inside.filter_map(value);
                            (middle(span), y.at(values.fold(start, extreme)))
                        }))
                    };
                    let highest = edge(0.0, f64::max);
                    let lowest = edge(f64::MAX, f64::min);
                    drawing.area(&format!("band {class}"), &highest, &lowest);
                }
                drawing.path(&format!("line {class}"), &line);
            }
        }
    }
}
