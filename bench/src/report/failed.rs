//! Which part of a run has failed as a whole: its figures are no measurement, and whoever started it has to be told.
//!
//! Single failures are part of every load and stand in the report. This is about a cluster that has died, and about reads or
//! writes that cannot be served at all; and about whatever makes the figures worth less than they look.

use super::{
    Operations, Report,
    time_line::{Moment, Second},
};
use crate::{format::grouped, load::stall_detector::TOLD_AFTER};

/// Reads or writes of a second.
type Of = fn(&Second) -> &Moment;

impl Report {
    /// What must be known before the figures are believed, one sentence each.
    pub fn warnings(&self) -> Vec<String> {
        let ended = self.ended_early.as_ref();
        let ended = ended.map(|why| format!("ended early, after {:.1} s: {why}", self.seconds));
        let silent = self.silent_since_s.map(|since| {
            format!("from {since:.1} s on nothing succeeded any more: all rates are averages with that silence")
        });
        let plan = self.schedule.iter().flat_map(|schedule| schedule.judgements.clone());
        let slow = [("reads", &self.reads), ("writes", &self.writes)];
        let slow = slow.into_iter().filter(|(_, it)| it.beyond_scale > 0).map(|(what, it)| {
            format!(
                "{} {what} took longer than two minutes, and the latencies show them as two minutes",
                grouped(it.beyond_scale)
            )
        });
        let untold = self.nodes.silent.iter().map(|(node, why)| {
            format!("{node} did not tell what it used and is in no figure of the nodes: {why}")
        });
        let generator = self.load_generator.judgement.clone();
        let first = ended.into_iter().chain(silent).chain(plan).chain(slow);
        first.chain(untold).chain(generator).collect()
    }

    /// The part that failed, in words; `None` if there is none. What is said first is the worst.
    pub fn failed_part(&self) -> Option<String> {
        if let Some(since) = self.silent_since_s {
            return Some(in_the_last("nothing", self.seconds - since, self.seconds));
        }
        let kinds: [(&str, &Operations, Of); 2] = [
            ("no read", &self.reads, |second| &second.reads),
            ("no write", &self.writes, |second| &second.writes),
        ];
        let of_kind = |(what, operations, of): (&str, &Operations, Of)| {
            if operations.count == 0 && operations.failed > 0 {
                return Some(format!("{what} succeeded, of {}", operations.failed));
            }
            let silence = silence(&self.time_line, of);
            (silence >= TOLD_AFTER.as_secs_f64()).then(|| in_the_last(what, silence, self.seconds))
        };
        let of_aftermath = || {
            let found = self.aftermath.filter(|found| found.settled_s.is_none())?;
            let (lost, back, unread) = (found.lost, found.came_back, found.unread);
            Some(format!(
                "after the load {lost} acknowledged writes were on no owner, {back} that were replaced came back, and {unread} keys \
                 could not be read"
            ))
        };
        kinds.into_iter().find_map(of_kind).or_else(of_aftermath)
    }
}

fn in_the_last(what: &str, silence: f64, seconds: f64) -> String {
    format!("{what} succeeded in the last {silence:.1} of {seconds:.1} s")
}

/// How many seconds at the end had failures and no success.
fn silence(seconds: &[Second], of: Of) -> f64 {
    let silent = seconds.iter().rev().take_while(|second| of(second).latencies_us.total() == 0);
    let (mut lasts, mut failed) = (0.0, 0);
    for second in silent {
        lasts += second.lasts_s;
        failed += of(second).failed;
    }
    if failed > 0 { lasts } else { 0.0 }
}
