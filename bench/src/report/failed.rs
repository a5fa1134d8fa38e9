//! Detects runs whose results are invalid or need a warning.
//!
//! Individual failures are normal and appear in the report. This module detects a cluster that
//! stopped responding, reads or writes that failed entirely, and conditions that make the results
//! misleading.

use super::{
    BenchReport, Operations,
    time_line::{IntervalOperations, TimelineRow},
};
use crate::{format::grouped, load::stall_detector::REPORT_AFTER};

/// Selects the reads or the writes of a timeline row.
type SelectOperations = fn(&TimelineRow) -> &IntervalOperations;

impl BenchReport {
    /// Returns warnings that affect how the results should be interpreted.
    pub fn warnings(&self) -> Vec<String> {
        let ended = self.ended_early.as_ref();
        let ended =
            ended.map(|reason| format!("ended early, after {:.1} s: {reason}", self.seconds));
        let stall = self.stalled_since_s.map(|since| {
            format!(
                "no operation succeeded after {since:.1} s; all rates are averaged over the entire \
                 run, including the stall"
            )
        });
        let schedule_warnings = self.schedule.iter().flat_map(|schedule| schedule.warnings.clone());
        let slow = [("reads", &self.reads), ("writes", &self.writes)];
        let slow = slow.into_iter().filter(|(_, operations)| operations.beyond_scale > 0).map(
            |(label, operations)| {
                format!(
                    "{} {label} took longer than two minutes and are recorded as two minutes",
                    grouped(operations.beyond_scale)
                )
            },
        );
        let unreported = self.nodes.unreachable.iter().map(|(node, reason)| {
            format!(
                "{node} did not report its resource usage and is excluded from the node \
                 statistics: {reason}"
            )
        });
        let generator = self.load_generator.warning.clone();
        let first = ended.into_iter().chain(stall).chain(schedule_warnings).chain(slow);
        first.chain(unreported).chain(generator).collect()
    }

    /// Describes the most severe complete failure in the run, if there was one.
    pub fn failed_part(&self) -> Option<String> {
        if let Some(violation) = self.bounded.and_then(|bounded| bounded.violation()) {
            return Some(violation);
        }
        if let Some(since) = self.stalled_since_s {
            return Some(stall_message("no operation", self.seconds - since, self.seconds));
        }
        let kinds: [(&str, &Operations, SelectOperations); 2] = [
            ("no read", &self.reads, |row| &row.reads),
            ("no write", &self.writes, |row| &row.writes),
        ];
        let check_kind = |(label, operations, select): (&str, &Operations, SelectOperations)| {
            if operations.count == 0 && operations.failed > 0 {
                return Some(format!("{label} succeeded in {} attempts", operations.failed));
            }
            let stall_s = trailing_stall_s(&self.time_line, select);
            (stall_s >= REPORT_AFTER.as_secs_f64())
                .then(|| stall_message(label, stall_s, self.seconds))
        };
        kinds.into_iter().find_map(check_kind)
    }
}

fn stall_message(label: &str, stall_s: f64, seconds: f64) -> String {
    format!("{label} succeeded in the last {stall_s:.1} of {seconds:.1} s")
}

/// Returns the duration of the final period with failures and no successes, in seconds.
fn trailing_stall_s(rows: &[TimelineRow], select: SelectOperations) -> f64 {
    let without_success = rows.iter().rev().take_while(|row| select(row).latencies_us.total() == 0);
    let (mut duration, mut failed) = (0.0, 0);
    for row in without_success {
        duration += row.duration_s;
        failed += select(row).failed;
    }
    if failed > 0 { duration } else { 0.0 }
}
