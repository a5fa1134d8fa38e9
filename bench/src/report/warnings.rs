//! Detects runs whose results are invalid or need a warning.
//!
//! Individual failures are normal and appear in the report. This module detects a cluster that
//! stopped responding, reads or writes that failed entirely, and conditions that make the results
//! misleading.

use crate::{
    BenchReport, IntervalOperations, Operations, TimelineRow,
    format::{grouped, percent},
    load::{stall_detector::REPORT_AFTER, versions::STAMP_BYTES},
    report::NamedOperations,
};

/// Selects the reads or the writes of a timeline row.
type SelectOperations = fn(&TimelineRow) -> &IntervalOperations;

impl BenchReport {
    /// Returns warnings that affect how the results should be interpreted.
    pub fn warnings(&self) -> Vec<String> {
        let seconds = self.seconds;
        let mut warnings = self.conditions.clone();
        if self.interrupted {
            let planned = self.configuration.length_s;
            warnings.push(format!("interrupted after {seconds:.0} of {planned:.0} s"));
        }
        if let Some(reason) = &self.ended_early {
            warnings.push(format!("ended early, after {seconds:.1} s: {reason}"));
        }
        if let Some(since) = self.stalled_since_s {
            warnings.push(format!(
                "no operation succeeded after {since:.1} s; all rates are averaged over the entire \
                 run, including the stall"
            ));
        }
        if let Some(share) = self.failed_share().filter(|share| *share > 0.0) {
            warnings.push(format!(
                "{} operations failed ({} %) and are excluded from the latencies",
                grouped(self.failed()),
                percent(share)
            ));
        }
        let first_error = self.reads.first_error.as_ref().or(self.writes.first_error.as_ref());
        warnings.extend(first_error.map(|error| format!("the first failure: {error}")));
        warnings.extend(self.schedule.iter().flat_map(|schedule| schedule.warnings.clone()));
        warnings.extend(self.load_generator.warning.clone());
        warnings.extend(self.bounded.and_then(|bounded| bounded.violation()));
        warnings.extend(self.nodes.unreachable.iter().map(|(node, reason)| {
            format!(
                "{node} did not report its resource usage and is excluded from the node \
                 statistics: {reason}"
            )
        }));
        let staleness = &self.staleness;
        let probes = self.probes.as_ref();
        let counts = [
            (
                self.reads.beyond_scale + self.writes.beyond_scale,
                "operations took longer than two minutes and are recorded as two minutes",
            ),
            (staleness.unchecked, "reads could not be checked for staleness"),
            (probes.map_or(0, |probes| probes.failed), "probes failed"),
            (probes.map_or(0, |probes| probes.skipped), "probes were skipped"),
        ];
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        warnings.extend(counts.map(|(count, text)| format!("{} {text}", grouped(count))));
        let conditions = [
            (probes.is_some_and(|probes| probes.writes == 0), "no probe completed"),
            (
                staleness.unwritten > 0 && staleness.checked == 0 && self.operations.is_empty(),
                "staleness was not measured: no read was of a key that this run had written",
            ),
            (
                self.server.is_some() && self.configuration.value_bytes < STAMP_BYTES,
                "only values of at least 16 bytes can show staleness on this target",
            ),
            (
                !staleness.exact,
                "there may be more stale reads, because too many writes were concurrent to track",
            ),
            (
                staleness.behind_at_least,
                "stale reads may have missed more writes than are tracked per key",
            ),
            (
                self.bounded.is_some_and(|bounded| bounded.checked == 0),
                "the staleness bound was not checked: it covers none of the writes of this run",
            ),
        ];
        let applying = conditions.into_iter().filter(|(applies, _)| *applies);
        warnings.extend(applying.map(|(_, text)| text.to_owned()));
        warnings
    }

    /// Returns the number of failed reads and writes.
    pub(crate) fn failed(&self) -> u64 {
        self.reads.failed + self.writes.failed
    }

    /// Returns the number of successful reads and writes.
    pub fn succeeded(&self) -> u64 {
        self.reads.count + self.writes.count
    }

    /// Returns the share of the operations that failed, or `None` if there were none.
    pub(crate) fn failed_share(&self) -> Option<f64> {
        super::share(self.failed(), self.failed() + self.succeeded())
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
            let stall_s = trailing_stall_s(&self.time_line, select);
            let is_stalled = stall_s >= REPORT_AFTER.as_secs_f64().min(self.seconds / 4.0);
            (operations.total_failure(label))
                .or((is_stalled && stall_s > 0.0)
                    .then(|| stall_message(label, stall_s, self.seconds)))
        };
        let check_named =
            |it: &NamedOperations| it.results.total_failure(&format!("no `{}`", it.name));
        kinds.into_iter().find_map(check_kind).or(self.operations.iter().find_map(check_named))
    }
}

impl Operations {
    fn total_failure(&self, label: &str) -> Option<String> {
        (self.count == 0 && self.failed > 0)
            .then(|| format!("{label} succeeded in {} attempts", self.failed))
    }
}

fn stall_message(label: &str, stall_s: f64, seconds: f64) -> String {
    format!("{label} succeeded in the last {stall_s:.1} of {seconds:.1} s")
}

/// Returns the duration of the final period with failures and no successes, in seconds.
fn trailing_stall_s(rows: &[TimelineRow], select: SelectOperations) -> f64 {
    let without_success = rows.iter().rev().take_while(|row| select(row).latencies_us.total() == 0);
    let mut duration = 0.0;
    let mut failed = 0;
    for row in without_success {
        duration += row.duration_s;
        failed += select(row).failed;
    }
    if failed > 0 { duration } else { 0.0 }
}
