//! The numbers behind the freshness chart.

use super::SummaryTable;
use crate::{
    BenchReport, FreshAfter, ProbeDelayStats, Probes,
    format::{fresh_percent, grouped, time},
};

/// Returns P(fresh | time since the ack), from the probes or else from the reads of the workload.
/// One row combines all times after the last stale read.
pub(super) fn table(report: &BenchReport) -> Option<SummaryTable> {
    let (heading, mut points) = match &report.probes {
        Some(probes) => ("probes after ack", probes.after.clone()),
        None => ("reads after ack", FreshAfter::points(&report.staleness.by_time_since_ack)),
    };
    points.retain(|point| point.reads > 0);
    let last_stale = points.iter().rposition(|point| point.fresh < point.reads);
    let (listed, later) = points.split_at(last_stale.map_or(0, |index| index + 1));
    let row = |name: String, point: &ProbeDelayStats| {
        let interval = point.confidence_interval;
        // Without probes, the prediction is for other times.
        let predictions = report.prediction.iter().filter(|_| report.probes.is_some());
        let predicted = predictions.flat_map(|it| &it.after).find(|it| it.t_us == point.t_us);
        [
            name,
            grouped(point.reads),
            fresh_percent(point.reads, point.fresh),
            format!("{:.1} to {:.1}", (interval.low * 1e3).floor() / 10.0, interval.high * 100.0),
            predicted.map(|it| format!("{:.1}", it.fresh * 100.0)).unwrap_or_default(),
        ]
    };
    let mut rows: Vec<_> = listed.iter().map(|point| row(time(point.t_us), point)).collect();
    if let Some(first) = later.first() {
        let reads = later.iter().map(|point| point.reads).sum();
        let all = ProbeDelayStats::new(first.t_us, first.sent_us, reads, reads);
        rows.push(row(format!("{} or more", time(first.t_us)), &all));
    }
    SummaryTable::new([heading, "reads", "fresh %", "95 % interval", "predicted %"], rows)
}

/// Describes the delay from which 99.9 % of the probes were fresh.
pub(super) fn three_nines(probes: &Probes) -> String {
    match probes.fresh_from(0.999) {
        Some(from) if from.certain => format!("after {}", time(from.t_us)),
        Some(from) => {
            format!("after {}, based on only {} reads", time(from.t_us), grouped(from.reads))
        }
        None => "at none of the delays".to_owned(),
    }
}
