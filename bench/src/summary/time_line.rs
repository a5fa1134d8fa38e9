//! How the run went, in a few lines of blocks: enough to see that something happened, and when.

use crate::{
    FaultBand, Report, Span,
    format::{grouped_rate, milliseconds, percent, sparkline},
};

/// As wide as a terminal surely is, with a name before it and a number behind.
const COLUMNS: usize = 60;

/// Throughput, latency, stale reads and failures, each from zero to its highest, and what was done to the cluster below them.
/// Nothing for a run of a moment.
pub fn time_line(report: &Report) -> Vec<String> {
    let spans = report.spans_at_most(COLUMNS);
    if spans.len() < 2 {
        return Vec::new();
    }
    let line = |name: &str, value: fn(&Span) -> Option<f64>, shown: fn(f64) -> String| {
        let values: Vec<Option<f64>> = spans.iter().map(value).collect();
        let highest = values.iter().flatten().copied().fold(0.0, f64::max);
        let blocks = sparkline(&values);
        (highest > 0.0).then(|| format!("{name:<15}{blocks}  up to {}", shown(highest)))
    };
    let lines = [
        line("ops/s", |span| Some(span.ops_per_s()), grouped_rate),
        line("reads p99 ms", |span| span.reads.quantile_ms(0.99), milliseconds),
        line("writes p99 ms", |span| span.writes.quantile_ms(0.99), milliseconds),
        line("stale %", Span::stale_share, percent),
        line("failed %", Span::failed_share, percent),
    ];
    let mut said: Vec<String> = lines.into_iter().flatten().collect();
    said.extend(report.faults.iter().map(|fault| band(fault, &spans)));
    let (width, end) = (spans.len(), format!("{:.0} s", report.seconds));
    said.push(format!("{:<15}0 s{end:>rest$}", "", rest = width.saturating_sub(3)));
    said
}

/// A fault under the spans that it touched.
fn band(fault: &FaultBand, spans: &[Span]) -> String {
    let touched = |span: &Span| {
        let ends = fault.to_s.is_none_or(|to_s| span.from_s < to_s);
        ends && span.from_s + span.seconds > fault.from_s
    };
    let marks: String = spans.iter().map(|span| if touched(span) { '=' } else { ' ' }).collect();
    format!("{:<15}{marks}  {}", "", fault.what)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A band lies under whatever it touched, also if it was shorter than a span or never taken back.
    #[test]
    fn a_fault_stands_under_its_time() {
        let span = |from_s| Span { from_s, seconds: 2.0, ..Span::default() };
        let spans = [0.0, 2.0, 4.0, 6.0].map(span);
        let check = |from_s, to_s, expected: &str| {
            let what = "pause n1".to_owned();
            let said = band(&FaultBand { from_s, to_s, what, agreement: None }, &spans);
            assert_eq!(&said[15..], format!("{expected}  pause n1"));
        };
        check(2.0, Some(4.0), " =  ");
        check(2.5, Some(2.6), " =  ");
        check(1.9, Some(4.1), "=== ");
        check(5.0, None, "  ==");
    }
}
