//! The chart of a sweep: one row for each setting, with its latencies and its freshness.

use atoll_output::chart::{
    axis::{Axis, AxisScale},
    drawing::{SvgDrawing, TextAnchor},
    figure::{ChartLayout, PageFigure, READS, WRITES, vertical_grid},
};

use crate::{
    Assessment, SweepReport,
    format::{approximate_ms, time, whole_percent},
};

/// Returns the chart of the compared settings, or `None` if there are none.
pub fn figure(report: &SweepReport) -> Option<PageFigure> {
    let rows = report.compared();
    let advice = report.advice.as_ref()?;
    (!rows.is_empty()).then(|| PageFigure {
        title: "Latency and freshness of each setting",
        caption:
            "A marker is the median, and its line ends at the 99th percentile. The percentage \
                  is that of the reads that were fresh immediately after a write."
                .into(),
        series: vec![READS, WRITES],
        drawings: [ChartLayout::Wide, ChartLayout::Narrow]
            .map(|layout| draw(&rows, advice.best.as_ref(), layout)),
    })
}

fn draw(rows: &[Assessment], best: Option<&Assessment>, layout: ChartLayout) -> SvgDrawing {
    // On a narrow screen, the labels are above the lines instead of beside them.
    let width = layout.width();
    let is_wide = layout == ChartLayout::Wide;
    let (left, right, step) =
        if is_wide { (340.0, width - 110.0, 34.0) } else { (14.0, width - 14.0, 52.0) };
    let bottom = step * rows.len() as f64;
    let mut drawing = SvgDrawing::new(width, bottom + 44.0);
    let all = || rows.iter().flat_map(|row| [row.behavior.read, row.behavior.write]).flatten();
    let fastest = all().map(|times| times.p50_ms).fold(1e6, f64::min).max(0.01);
    let slowest = all().map(|times| times.p99_ms).fold(fastest, f64::max);
    let x = Axis::new(AxisScale::Log, (fastest / 1.3, slowest * 1.3), (left, right));
    let label = |ms: f64| time((ms * 1000.0).round() as u64);
    vertical_grid(&mut drawing, (&x, "latency"), layout, (left, right), (0.0, bottom), label);
    for (index, row) in rows.iter().enumerate() {
        let top = step * index as f64;
        let is_best = best.is_some_and(|it| it.setting == row.setting);
        let class = if is_best { "best" } else { "title" };
        let baseline = top + if is_wide { 21.0 } else { 15.0 };
        let mut name = row.setting.to_string();
        if is_best {
            drawing.bar("chosen", (0.0, top), (width, step), "recommended");
            name += if is_wide { " (recommended)" } else { "" };
        }
        drawing.text(class, (4.0, baseline), TextAnchor::Start, &name);
        let fresh =
            row.behavior.fresh_immediately.map_or_default(|share| whole_percent(share) + " fresh");
        drawing.text(class, (width - 4.0, baseline), TextAnchor::End, &fresh);
        for (series, times, y) in
            [(READS, row.behavior.read, 23.0), (WRITES, row.behavior.write, 11.0)]
        {
            let Some(times) = times else { continue };
            let y = top + step - y;
            let median = (x.at(times.p50_ms), y);
            let tail = (x.at(times.p99_ms), y);
            let [p50, p99] = [times.p50_ms, times.p99_ms].map(approximate_ms);
            let tip = format!("{}: p50 {p50} ms, p99 {p99} ms", series.name);
            drawing.line(&format!("line {}", series.class), median, tail);
            drawing.mark(&format!("mark {}", series.class), series.shape, median, &tip);
        }
    }
    drawing
}
