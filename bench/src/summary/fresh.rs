//! What the probes found: how likely a read shows a write, by the time since its acknowledgement. And whether all is there in
//! the end.

use super::{Block, Table};
use crate::{
    Aftermath, Predicted, Prediction, Probed, Probes, Report,
    format::{fresh_percent, grouped, time},
};

/// Returns the result of the probes, with a table up to the last stale one, and the prediction.
pub fn blocks(report: &Report) -> Vec<Block> {
    let expected = report.prediction.as_ref();
    let mut blocks = Vec::new();
    if let Some(found) = &report.probes {
        let headings = ["read after the ack", "reads", "fresh %", "surely within %", "expected %"];
        let columns = if expected.is_some() { 5 } else { 4 };
        let table = Table {
            headings: headings.into_iter().take(columns).map(str::to_owned).collect(),
            rows: rows(&found.after, expected.map_or(&[], |expected| &expected.after)),
        };
        blocks.extend([Block::Text(verdict(found)), Block::Table(table)]);
    }
    blocks.extend(expected.map(prediction).map(Block::Text));
    blocks
}

/// What the model expected, and how far off it was if somebody has looked: one line.
fn prediction(expected: &Prediction) -> String {
    let Prediction { source, read_p99_ms, write_p99_ms, after, rms_error_points } = expected;
    let latencies = format!("p99 of reads {read_p99_ms:.1} ms, of writes {write_p99_ms:.1} ms");
    let of_fresh = match (rms_error_points, after.first()) {
        (Some(points), _) => {
            format!("its shares of fresh reads are off by {points:.1} points (RMS)")
        }
        (None, None) => return format!("expected ({source}): {latencies}"),
        (None, Some(at_once)) => {
            let most = after.iter().find(|it| it.fresh >= 0.999);
            let from =
                most.map_or(String::new(), |it| format!(", 99.9 % from {} on", time(it.t_us)));
            format!("{:.2} % of reads fresh at once{from}; --probe looks", at_once.fresh * 100.0)
        }
    };
    format!("expected ({source}): {latencies}; {of_fresh}")
}

/// Whether anything was lost.
pub fn aftermath(found: &Aftermath) -> String {
    let Aftermath { keys, lost, came_back, unread, settled_s } = *found;
    if let Some(settled_s) = settled_s {
        return format!(
            "aftermath: all owners of {} keys together know every acknowledged write, and none that was replaced came back \
             ({settled_s:.1} s after the load)",
            grouped(keys)
        );
    }
    format!(
        "the cluster did not become quiet after the load: of {} keys, {} acknowledged writes are on no owner, {} that were \
         replaced are shown again, {} keys could not be read from all owners",
        grouped(keys),
        grouped(lost),
        grouped(came_back),
        grouped(unread),
    )
}

fn verdict(found: &Probes) -> String {
    let stale: u64 = found.after.iter().map(|probed| probed.reads - probed.fresh).sum();
    let mut said = match (found.writes, stale) {
        (0, _) => "probes: none came back".to_owned(),
        (writes, 0) => {
            return format!(
                "probes: all {} reads showed the write before them, however soon they came: over {:.2} % are fresh, at \
                 95 % confidence{}",
                grouped(writes),
                Probed::new(0, 0, writes, writes).ceiling() * 100.0,
                unanswered(found),
            );
        }
        (writes, stale) => format!(
            "probes: {} of {} reads missed the write before them",
            grouped(stale),
            grouped(writes)
        ),
    };
    match found.fresh_from(0.999) {
        Some(from) if from.certain => {
            said += &format!("; 99.9 % are fresh from {} on", time(from.t_us));
        }
        Some(from) => {
            said += &format!(
                "; 99.9 % were fresh from {} on, of only {}",
                time(from.t_us),
                grouped(from.reads),
            );
        }
        None if found.writes > 0 => said += "; 99.9 % were fresh at none of these times",
        None => {}
    }
    said + &unanswered(found)
}

fn unanswered(found: &Probes) -> String {
    let said = [(found.failed, "failed"), (found.skipped, "skipped")]
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, what)| format!("; {} {what}", grouped(count)));
    said.collect()
}

/// One row per time up to the last stale read, and one for all that came later.
fn rows(after: &[Probed], expected: &[Predicted]) -> Vec<Vec<String>> {
    let seen: Vec<&Probed> = after.iter().filter(|probed| probed.reads > 0).collect();
    let Some(last_stale) = seen.iter().rposition(|probed| probed.fresh < probed.reads) else {
        return Vec::new();
    };
    let (shown, later) = seen.split_at(last_stale + 1);
    let row = |name: String, probed: &Probed| {
        let likely = probed.likely;
        let mut row = vec![
            name,
            grouped(probed.reads),
            fresh_percent(probed.reads, probed.fresh),
            format!("{:.1} to {:.1}", likely.low * 100.0, likely.high * 100.0),
        ];
        let expected = expected.iter().find(|expected| expected.t_us == probed.t_us);
        row.extend(expected.map(|expected| format!("{:.1}", expected.fresh * 100.0)));
        row
    };
    let mut rows: Vec<Vec<String>> =
        shown.iter().map(|probed| row(time(probed.t_us), probed)).collect();
    if let Some(first) = later.first() {
        let reads = later.iter().map(|probed| probed.reads).sum();
        let all = Probed::new(first.t_us, first.sent_us, reads, reads);
        rows.push(row(format!("{} and more", time(first.t_us)), &all));
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(probes: &[(u64, u64, u64)]) -> Probes {
        let after = probes.iter().map(|(t, reads, fresh)| Probed::new(*t, *t, *reads, *fresh));
        let writes = probes.iter().map(|(_, reads, _)| reads).sum();
        Probes { writes, after: after.collect(), ..Probes::default() }
    }

    /// What was expected, alone and beside what was found.
    #[test]
    fn an_expectation_is_one_line() {
        let at = |t_us, fresh| Predicted { t_us, fresh };
        let mut expected = Prediction {
            source: "measured by 3 nodes".into(),
            read_p99_ms: 1.25,
            write_p99_ms: 7.0,
            after: vec![at(0, 0.9), at(1000, 0.99), at(2000, 0.9995)],
            rms_error_points: None,
        };
        assert_eq!(
            prediction(&expected),
            "expected (measured by 3 nodes): p99 of reads 1.2 ms, of writes 7.0 ms; 90.00 % of reads fresh at once, \
             99.9 % from 2.0 ms on; --probe looks"
        );
        expected.rms_error_points = Some(0.72);
        assert!(prediction(&expected).ends_with("are off by 0.7 points (RMS)"));
    }

    /// What is said of probes (t in µs, reads, fresh), and how many rows follow.
    #[test]
    fn the_verdict_claims_what_was_seen() {
        let check = |probes: &[(u64, u64, u64)], said: &str, table: usize| {
            let found = found(probes);
            assert_eq!(verdict(&found), said);
            assert_eq!(rows(&found.after, &[]).len(), table, "{said}");
        };
        check(&[], "probes: none came back", 0);
        check(
            &[(0, 100, 100), (1000, 200, 200)],
            "probes: all 300 reads showed the write before them, however soon they came: over 99.00 % are fresh, at 95 % \
             confidence",
            0,
        );
        check(
            &[(0, 100, 60), (1000, 2000, 2000), (5000, 2000, 2000)],
            "probes: 40 of 4,100 reads missed the write before them; 99.9 % are fresh from 1.0 ms on",
            2,
        );
        check(
            &[(0, 100, 60), (1000, 100, 100)],
            "probes: 40 of 200 reads missed the write before them; 99.9 % were fresh from 1.0 ms on, of only 100",
            2,
        );
        check(
            &[(0, 100, 60), (1000, 100, 90)],
            "probes: 50 of 200 reads missed the write before them; 99.9 % were fresh at none of these times",
            2,
        );
    }
}
