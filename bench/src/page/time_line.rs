//! How the run went: throughput, failures, latency and staleness above each other on one axis of time, with what was done to
//! the cluster behind them.
//!
//! A long run has more seconds than a screen has room. Then neighbouring ones are added up (histograms, not percentiles), and
//! behind the line a band goes from the lowest to the highest single row: a second that was bad is never averaged away.

use super::{
    axis::{Axis, Scale},
    drawing::{Anchor, Drawing, Point},
    figure::{Figure, READS, Room, WRITES, rungs},
};
use crate::{
    Report, Span, Table,
    format::{grouped, grouped_rate, milliseconds, percent, time},
};

/// One of the panels.
struct Panel {
    title: &'static str,
    /// What is drawn in it, and as which class.
    lines: &'static [(&'static str, Value)],
    scale: Scale,
    label: fn(f64) -> String,
}

/// What a line shows of a span; `None` where there is nothing to show.
type Value = fn(&Span) -> Option<f64>;

const PANELS: [Panel; 4] = [
    Panel {
        title: "operations per second",
        lines: &[("all", |span| Some(span.ops_per_s()))],
        scale: Scale::Linear,
        label: thousands,
    },
    Panel {
        title: "p99 latency (log)",
        lines: &[
            ("reads", |span| span.reads.quantile_ms(0.99)),
            ("writes", |span| span.writes.quantile_ms(0.99)),
        ],
        scale: Scale::Log,
        label: |ms| time((ms * 1000.0).round() as u64),
    },
    Panel {
        title: "stale reads, %",
        lines: &[("stale", |span| span.stale_share().map(|share| share * 100.0))],
        scale: Scale::Linear,
        label: |percent| format!("{percent}"),
    },
    Panel {
        title: "failed, %",
        lines: &[("failed", |span| span.failed_share().map(|share| share * 100.0))],
        scale: Scale::Linear,
        label: |percent| format!("{percent}"),
    },
];

fn thousands(value: f64) -> String {
    if value >= 10_000.0 { format!("{}k", value / 1000.0) } else { grouped(value as u64) }
}

/// The figure; `None` if the report has no time line, or one of a single moment, or nothing but probes was sent.
pub fn figure(report: &Report) -> Option<Figure> {
    if report.time_line.len() < 2 {
        return None;
    }
    let step = report.spans_at_most(spans_max(Room::Wide))[0].seconds;
    let mut caption = match step {
        ..=1.0 => "Each point is a second.".to_owned(),
        step => format!(
            "Each point is {step} seconds, or more on a narrow screen; the band behind a line goes from the lowest to the highest single second."
        ),
    };
    let rows = report.spans(1);
    let flat: Vec<&str> = PANELS.iter().filter(|it| it.is_flat(&rows)).map(|it| it.title).collect();
    if flat.len() == PANELS.len() {
        return None; // only probes, and those have a figure of their own
    }
    if !flat.is_empty() {
        caption += &format!(" At 0 all the time, and not drawn: {}.", flat.join("; "));
    }
    for (letter, fault) in letters().zip(&report.faults) {
        caption += &format!(" {letter}: {fault}.");
    }
    Some(Figure {
        title: "How the run went".into(),
        caption,
        series: vec![READS, WRITES],
        drawings: [Room::Wide, Room::Narrow].map(|room| draw(report, room)),
        is_half: false,
        table: table(report),
    })
}

fn letters() -> impl Iterator<Item = char> {
    ('A'..='Z').cycle()
}

fn spans_max(room: Room) -> usize {
    if room == Room::Narrow { 100 } else { 300 }
}

fn table(report: &Report) -> Table {
    let p99 = |ms: Option<f64>| ms.map_or("-".to_owned(), milliseconds);
    let row = |span: &Span| {
        [
            format!("{} s", span.from_s),
            grouped_rate(span.ops_per_s()),
            p99(span.reads.quantile_ms(0.99)),
            p99(span.writes.quantile_ms(0.99)),
            span.stale_share().map_or("-".to_owned(), percent),
            grouped(span.failed()),
        ]
    };
    let spans = report.spans_at_most(60);
    Table::new(
        ["from", "ops/s", "reads p99 ms", "writes p99 ms", "stale %", "failed"],
        spans.iter().map(row).collect(),
    )
}

fn draw(report: &Report, room: Room) -> Drawing {
    let (width, each) = (room.width(), if room == Room::Narrow { 74.0 } else { 96.0 });
    let (left, right, gap, top) = (58.0, width - 14.0, 30.0, 30.0);
    let rows = report.spans(1);
    let panels: Vec<&Panel> = PANELS.iter().filter(|panel| !panel.is_flat(&rows)).collect();
    let bottom = top + (each + gap) * panels.len() as f64 - gap;
    let mut drawing = Drawing::new(width, bottom + 30.0);
    let x = Axis::new(Scale::Linear, (0.0, report.seconds.max(1.0)), (left, right));
    for (letter, fault) in letters().zip(&report.faults) {
        let (from, to) = (x.at(fault.from_s), x.at(fault.to_s.unwrap_or(report.seconds)));
        let size = ((to - from).max(2.0), bottom - top + 18.0);
        drawing.bar("fault", (from, top - 18.0), size, &fault.to_string());
        let middle = (f64::midpoint(from, to), top - 22.0);
        drawing.text("letter", middle, Anchor::Middle, &letter.to_string());
    }
    let spans = report.spans_at_most(spans_max(room));
    for (index, panel) in panels.into_iter().enumerate() {
        let above = top + (each + gap) * index as f64;
        panel.draw(&mut drawing, &x, (left, right), (above, above + each), (&spans, &rows));
    }
    for tick in x.ticks(room.labels()) {
        let label =
            if tick >= 600.0 { format!("{} min", tick / 60.0) } else { format!("{tick} s") };
        drawing.text("", (x.at(tick), bottom + 18.0), Anchor::Middle, &label);
    }
    drawing
}

impl Panel {
    /// Nothing of it ever happened.
    fn is_flat(&self, rows: &[Span]) -> bool {
        self.lines.iter().all(|(_, value)| rows.iter().filter_map(value).all(|it| it == 0.0))
    }

    fn draw(
        &self,
        drawing: &mut Drawing,
        x: &Axis,
        (left, right): (f64, f64),
        (top, bottom): (f64, f64),
        (spans, rows): (&[Span], &[Span]),
    ) {
        let values = || self.lines.iter().flat_map(|(_, value)| rows.iter().filter_map(*value));
        let highest = values().fold(0.0, f64::max);
        let range = match self.scale {
            Scale::Linear => (0.0, highest * 1.05),
            _ => {
                let lowest = values().fold(f64::MAX, f64::min).clamp(0.001, highest.max(0.001));
                (lowest / 1.2, highest.max(lowest) * 1.2)
            }
        };
        let y = Axis::new(self.scale, range, (bottom, top));
        rungs(drawing, &y, 3, (left, right), self.label);
        drawing.line("axis", (left, bottom), (right, bottom));
        drawing.text("title", (left, top - 6.0), Anchor::Start, self.title);
        let middle = |span: &Span| x.at(span.from_s + span.seconds / 2.0);
        for (class, value) in self.lines {
            let pieces = spans.chunk_by(|one, next| value(one).is_some() == value(next).is_some());
            for piece in pieces.filter(|piece| value(&piece[0]).is_some()) {
                let line: Vec<Point> = (piece.iter())
                    .filter_map(|span| Some((middle(span), y.at(value(span)?))))
                    .collect();
                if rows.len() > spans.len() {
                    let [highest, lowest] = band(piece, rows, *value).map(|edge| {
                        let edge = piece.iter().zip(edge);
                        edge.map(|(span, value)| (middle(span), y.at(value)))
                            .collect::<Vec<Point>>()
                    });
                    drawing.area(&format!("band {class}"), &highest, &lowest);
                }
                drawing.path(&format!("line {class}"), &line);
            }
        }
    }
}

/// The highest and the lowest value of the rows in each span.
fn band(spans: &[Span], rows: &[Span], value: Value) -> [Vec<f64>; 2] {
    let of = |span: &Span| {
        let within =
            |row: &&Span| row.from_s >= span.from_s && row.from_s < span.from_s + span.seconds;
        let values = rows.iter().filter(within).filter_map(value);
        values.fold((0.0, f64::MAX), |(high, low), it| (f64::max(high, it), f64::min(low, it)))
    };
    let (highest, lowest) = spans.iter().map(of).unzip();
    [highest, lowest]
}
