//! Summarizes the probe results, the prediction and the durability check.

use super::{SummaryBlock, SummaryTable};
use crate::{
    BenchReport, DurabilityCheckResult, PredictedFreshness, Prediction, ProbeDelayStats, Probes,
    format::{fresh_percent, grouped, time},
};

/// Returns the result of the probes, with a table up to the last stale one, and the prediction.
pub fn blocks(report: &BenchReport) -> Vec<SummaryBlock> {
    let expected = report.prediction.as_ref();
    let mut blocks = Vec::new();
    if let Some(probes) = &report.probes {
        let headings = ["delay after ack", "reads", "fresh %", "95 % interval", "predicted %"];
        let columns = if expected.is_some() { 5 } else { 4 };
        let table = SummaryTable {
            headings: headings.into_iter().take(columns).map(str::to_owned).collect(),
            rows: rows(&probes.after, expected.map_or(&[], |expected| &expected.after)),
        };
        blocks.extend([SummaryBlock::Text(describe_probes(probes)), SummaryBlock::Table(table)]);
    }
    blocks.extend(expected.map(prediction).map(SummaryBlock::Text));
    blocks
}

/// Describes the prediction in one line, with its error if there were probes.
fn prediction(expected: &Prediction) -> String {
    let Prediction { source, read_p99_ms, write_p99_ms, after, rms_error_points } = expected;
    let latencies = format!("read p99 {read_p99_ms:.1} ms, write p99 {write_p99_ms:.1} ms");
    let freshness = match (rms_error_points, after.first()) {
        (Some(points), _) => {
            format!("RMS error of predicted freshness {points:.1} percentage points")
        }
        (None, None) => return format!("predicted ({source}): {latencies}"),
        (None, Some(immediate)) => {
            let three_nines = after.iter().find(|it| it.fresh >= 0.999).filter(|it| it.t_us > 0);
            let from =
                three_nines.map_or(String::new(), |it| format!(", 99.9 % after {}", time(it.t_us)));
            format!(
                "{:.2} % of reads fresh immediately{from}; use --probe to measure",
                immediate.fresh * 100.0
            )
        }
    };
    format!("predicted ({source}): {latencies}; {freshness}")
}

/// Describes the result of the durability check.
pub fn durability_check(result: &DurabilityCheckResult) -> String {
    let DurabilityCheckResult { keys, lost, resurrected, unread, settled_s } = *result;
    if let Some(settled_s) = settled_s {
        return format!(
            "durability check: no lost or resurrected writes in {} keys (converged {settled_s:.1} \
             s after the load)",
            grouped(keys)
        );
    }
    format!(
        "durability check failed: in {} keys, {} acknowledged writes were lost, {} overwritten \
         values were resurrected, and {} keys could not be read from all owners",
        grouped(keys),
        grouped(lost),
        grouped(resurrected),
        grouped(unread),
    )
}

fn describe_probes(probes: &Probes) -> String {
    let stale: u64 = probes.after.iter().map(|probed| probed.reads - probed.fresh).sum();
    let mut text = match (probes.writes, stale) {
        (0, _) => "probes: none completed".to_owned(),
        (writes, 0) => {
            return format!(
                "probes: all {} reads returned the preceding write at every delay; over {:.2} % \
                 are fresh with 95 % confidence{}",
                grouped(writes),
                ProbeDelayStats::new(0, 0, writes, writes).ceiling() * 100.0,
                describe_incomplete(probes),
            );
        }
        (writes, stale) => format!(
            "probes: {} of {} reads missed the preceding write",
            grouped(stale),
            grouped(writes)
        ),
    };
    match probes.fresh_from(0.999) {
        Some(from) if from.certain => {
            text += &format!("; 99.9 % are fresh after {}", time(from.t_us));
        }
        Some(from) => {
            text += &format!(
                "; 99.9 % were fresh after {}, based on only {} reads",
                time(from.t_us),
                grouped(from.reads),
            );
        }
        None if probes.writes > 0 => text += "; 99.9 % freshness was not reached at any delay",
        None => {}
    }
    text + &describe_incomplete(probes)
}

fn describe_incomplete(probes: &Probes) -> String {
    let text = [(probes.failed, "failed"), (probes.skipped, "skipped")]
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, label)| format!("; {} {label}", grouped(count)));
    text.collect()
}

/// Returns one row per delay up to the last stale read, and one row for all longer delays.
fn rows(after: &[ProbeDelayStats], expected: &[PredictedFreshness]) -> Vec<Vec<String>> {
    let sampled: Vec<&ProbeDelayStats> = after.iter().filter(|probed| probed.reads > 0).collect();
    let Some(last_stale) = sampled.iter().rposition(|probed| probed.fresh < probed.reads) else {
        return Vec::new();
    };
    let (listed, later) = sampled.split_at(last_stale + 1);
    let row = |name: String, probed: &ProbeDelayStats| {
        let interval = probed.confidence_interval;
        let mut row = vec![
            name,
            grouped(probed.reads),
            fresh_percent(probed.reads, probed.fresh),
            format!("{:.1} to {:.1}", interval.low * 100.0, interval.high * 100.0),
        ];
        let expected = expected.iter().find(|expected| expected.t_us == probed.t_us);
        row.extend(expected.map(|expected| format!("{:.1}", expected.fresh * 100.0)));
        row
    };
    let mut rows: Vec<Vec<String>> =
        listed.iter().map(|probed| row(time(probed.t_us), probed)).collect();
    if let Some(first) = later.first() {
        let reads = later.iter().map(|probed| probed.reads).sum();
        let all = ProbeDelayStats::new(first.t_us, first.sent_us, reads, reads);
        rows.push(row(format!("{} or more", time(first.t_us)), &all));
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe_results(probes: &[(u64, u64, u64)]) -> Probes {
        let after =
            probes.iter().map(|(t, reads, fresh)| ProbeDelayStats::new(*t, *t, *reads, *fresh));
        let writes = probes.iter().map(|(_, reads, _)| reads).sum();
        Probes { writes, after: after.collect(), ..Probes::default() }
    }

    /// Checks the line with and without probe results.
    #[test]
    fn prediction_is_formatted_as_one_line() {
        let at = |t_us, fresh| PredictedFreshness { t_us, fresh };
        let mut expected = Prediction {
            source: "measured by 3 nodes".into(),
            read_p99_ms: 1.25,
            write_p99_ms: 7.0,
            after: vec![at(0, 0.9), at(1000, 0.99), at(2000, 0.9995)],
            rms_error_points: None,
        };
        assert_eq!(
            prediction(&expected),
            "predicted (measured by 3 nodes): read p99 1.2 ms, write p99 7.0 ms; 90.00 % of reads \
             fresh immediately, 99.9 % after 2.0 ms; use --probe to measure"
        );
        expected.after = vec![at(0, 1.0)];
        assert!(prediction(&expected).ends_with("fresh immediately; use --probe to measure"));
        expected.rms_error_points = Some(0.72);
        assert!(prediction(&expected).ends_with("freshness 0.7 percentage points"));
    }

    /// Each case gives the probes (t in µs, reads, fresh), the summary line and the number of table
    /// rows.
    #[test]
    fn probe_summary_claims_only_what_was_measured() {
        let check = |probes: &[(u64, u64, u64)], text: &str, table: usize| {
            let results = probe_results(probes);
            assert_eq!(describe_probes(&results), text);
            assert_eq!(rows(&results.after, &[]).len(), table, "{text}");
        };
        check(&[], "probes: none completed", 0);
        check(
            &[(0, 100, 100), (1000, 200, 200)],
            "probes: all 300 reads returned the preceding write at every delay; over 99.00 % are \
             fresh with 95 % confidence",
            0,
        );
        check(
            &[(0, 100, 60), (1000, 2000, 2000), (5000, 2000, 2000)],
            "probes: 40 of 4,100 reads missed the preceding write; 99.9 % are fresh after 1.0 ms",
            2,
        );
        check(
            &[(0, 100, 60), (1000, 100, 100)],
            "probes: 40 of 200 reads missed the preceding write; 99.9 % were fresh after 1.0 ms, \
             based on only 100 reads",
            2,
        );
        check(
            &[(0, 100, 60), (1000, 100, 90)],
            "probes: 50 of 200 reads missed the preceding write; 99.9 % freshness was not reached \
             at any delay",
            2,
        );
    }
}
