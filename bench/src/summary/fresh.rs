//! The freshness of a run: the points of its chart, and the same as a table.

use itertools::Itertools;

use super::SummaryTable;
use crate::{
    BenchReport, FreshAfter, ProbeDelayStats,
    format::{grouped, time, whole_percent},
};

/// The number of reads of the workload that a delay needs in order to be shown.
const READS_MIN: u64 = 30;

/// The number of characters of a bar for 100 %.
const BAR_WIDTH: usize = 20;

/// Returns P(fresh | time since the acknowledgement), from the probes or else from the reads of the
/// workload, and the predicted fraction for each point if there is a prediction.
pub(crate) fn points(report: &BenchReport) -> (Vec<ProbeDelayStats>, Vec<f64>) {
    let Some(probes) = &report.probes else {
        let mut points = FreshAfter::points(&report.staleness.by_time_since_ack);
        points.retain(|point| point.reads >= READS_MIN);
        return (points, Vec::new());
    };
    let points = probes.after.iter().copied().filter(|point| point.reads > 0).collect_vec();
    let predictions = report.prediction.iter().flat_map(|prediction| &prediction.after);
    let predicted = predictions
        .filter(|it| points.iter().any(|point| point.t_us == it.t_us))
        .map(|it| it.fresh)
        .collect();
    (points, predicted)
}

/// Returns the points as a table, or `None` if no read was stale. One row combines all delays after
/// the last stale read.
pub(super) fn table(report: &BenchReport) -> Option<SummaryTable> {
    let (points, predicted) = points(report);
    let (listed, later) = points.split_at(points.iter().rposition(|it| it.fresh < it.reads)? + 1);
    let row = |index: usize, delay: String, point: &ProbeDelayStats| {
        let share = point.share().unwrap_or_default();
        let interval = point.confidence_interval;
        let filled = ((share * BAR_WIDTH as f64) as usize).min(BAR_WIDTH);
        [
            delay,
            "█".repeat(filled) + &"░".repeat(BAR_WIDTH - filled),
            whole_percent(share),
            format!("{} to {}", whole_percent(interval.low), whole_percent(interval.high)),
            grouped(point.reads),
            predicted.get(index).map_or_default(|share| format!("{:.0} %", share * 100.0)),
        ]
    };
    let numbered = listed.iter().enumerate();
    let mut rows = numbered.map(|(index, it)| row(index, time(it.t_us), it)).collect_vec();
    if let Some(first) = later.first() {
        let reads = later.iter().map(|point| point.reads).sum();
        let all = ProbeDelayStats::new(first.t_us, first.sent_us, reads, reads);
        rows.push(row(listed.len(), format!("{} or more", time(first.t_us)), &all));
    }
    let source = if report.probes.is_some() { "probes" } else { "reads" };
    let headings = ["time since the write", "", "fresh", "95 % interval", source, "predicted"];
    SummaryTable::new(headings, rows)
}
