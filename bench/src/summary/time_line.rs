//! Draws the timeline of a run as sparklines.

use crate::{
    BenchReport, FaultBand, TimelineSpan,
    format::{grouped_rate, milliseconds, percent, sparkline},
};

/// The sparkline width, which fits any terminal together with a label and a number.
const COLUMNS: usize = 60;

/// Returns sparklines of throughput, latency, stale reads and failures, each scaled from zero to
/// its maximum, with the injected faults below. Returns nothing for a very short run.
pub fn time_line(report: &BenchReport) -> Vec<String> {
    let spans = report.spans_at_most(COLUMNS);
    if spans.len() < 2 {
        return Vec::new();
    }
    let line =
        |name: &str, value: fn(&TimelineSpan) -> Option<f64>, format_value: fn(f64) -> String| {
            let values: Vec<Option<f64>> = spans.iter().map(value).collect();
            let highest = values.iter().flatten().copied().fold(0.0, f64::max);
            let blocks = sparkline(&values);
            (highest > 0.0).then(|| format!("{name:<15}{blocks}  up to {}", format_value(highest)))
        };
    let lines = [
        line("ops/s", |span| Some(span.ops_per_s()), grouped_rate),
        line("reads p99 ms", |span| span.reads.quantile_ms(0.99), milliseconds),
        line("writes p99 ms", |span| span.writes.quantile_ms(0.99), milliseconds),
        line("stale %", TimelineSpan::stale_share, percent),
        line("failed %", TimelineSpan::failed_share, percent),
    ];
    let mut text: Vec<String> = lines.into_iter().flatten().collect();
    text.extend(report.faults.iter().map(|fault| band(fault, &spans)));
    let (width, end) = (spans.len(), format!("{:.0} s", report.seconds));
    text.push(format!("{:<15}0 s{end:>rest$}", "", rest = width.saturating_sub(3)));
    text
}

/// Marks the spans during which a fault was active.
fn band(fault: &FaultBand, spans: &[TimelineSpan]) -> String {
    let touched = |span: &TimelineSpan| {
        let ends = fault.to_s.is_none_or(|to_s| span.from_s < to_s);
        ends && span.from_s + span.seconds > fault.from_s
    };
    let marks: String = spans.iter().map(|span| if touched(span) { '=' } else { ' ' }).collect();
    format!("{:<15}{marks}  {}", "", fault.description)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Includes a fault shorter than a span and one that was never healed.
    #[test]
    fn fault_band_marks_every_span_it_overlaps() {
        let span = |from_s| TimelineSpan { from_s, seconds: 2.0, ..TimelineSpan::default() };
        let spans = [0.0, 2.0, 4.0, 6.0].map(span);
        let check = |from_s, to_s, expected: &str| {
            let description = "pause n1".to_owned();
            let text = band(&FaultBand { from_s, to_s, description, agreement: None }, &spans);
            assert_eq!(&text[15..], format!("{expected}  pause n1"));
        };
        check(2.0, Some(4.0), " =  ");
        check(2.5, Some(2.6), " =  ");
        check(1.9, Some(4.1), "=== ");
        check(5.0, None, "  ==");
    }
}
