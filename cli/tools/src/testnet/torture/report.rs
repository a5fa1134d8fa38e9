//! What came of a torture, as a table and as a document.

use std::collections::BTreeMap;

use atoll_check::{Promise, Verdict, Window};
use atoll_client::NodeId;
use atoll_testnet::Settled;
use serde::Serialize;

use super::{Ground, Ran};
use crate::{
    exit::Exit,
    output::{self, Format, object},
    testnet::judge::verdict::{Judged, row, window_document},
};

/// Everything there is to say.
pub struct Report<'a> {
    pub ground: &'a Ground,
    pub ran: &'a Ran,
    pub settled: &'a Settled,
    pub verdict: &'a Verdict,
    pub window: Option<&'a Window>,
    /// Who has lost something without a reason.
    pub unfounded: &'a [NodeId],
}

impl Report<'_> {
    /// How the program ends; nothing: well.
    pub fn exit(&self) -> Option<Exit> {
        if !self.verdict.is_clean() {
            Some(Exit::Violated)
        } else if !self.ran.ended.is_empty() || !self.unfounded.is_empty() {
            Some(Exit::Other)
        } else {
            None
        }
    }

    /// On stdout.
    pub fn print(&self, format: Format) {
        match format {
            Format::Json => output::json(&self.document()),
            Format::Plain => {
                for violation in &self.verdict.violations {
                    println!("{violation}");
                }
            }
            Format::Table => self.table(),
        }
    }

    fn document(&self) -> impl Serialize {
        let Report { ground, ran, settled, verdict, window, unfounded } = self;
        let ended = ran.ended.iter().map(|ended| {
            object! {
                node: ended.node.to_string(),
                last_lines: &ended.last_lines,
            }
        });
        let faults = ran.faults.iter().map(|(kind, count)| (kind.word(), *count));
        object! {
            schema: "atoll.torture/v1",
            seed: ground.seed,
            clean: self.exit().is_none(),
            interrupted: ran.interrupted,
            length_ms: u64::try_from(ran.length.as_millis()).unwrap_or(u64::MAX),
            testnet: ground.testnet.name(),
            history: &ground.history,
            faults: faults.collect::<BTreeMap<_, _>>(),
            // acknowledged writes that are gone
            lost: self.lost(),
            // reads of registers that showed all that had been acknowledged, and those that did not
            fresh: ran.load.fresh,
            stale: ran.load.stale,
            // failed operations, by the error's word
            errors: &ran.load.errors,
            ended_by_themselves: ended.collect::<Vec<_>>(),
            unfounded_losses: unfounded.iter().map(NodeId::to_string).collect::<Vec<_>>(),
            settled_after_ms: u64::try_from(settled.after.as_millis()).unwrap_or(u64::MAX),
            ?not_settled: settled.not_yet.as_deref(),
            verdict,
            ?window: window.map(window_document),
        }
    }

    fn table(&self) {
        let Report { ground, ran, settled, verdict, window, unfounded } = self;
        println!();
        row("seed", format!("{}, for {:.1} s", ground.seed, ran.length.as_secs_f64()));
        let errors = ran.load.errors.iter().map(|(word, count)| format!("{count} {word}"));
        row("errors", or_none(errors));
        let (fresh, stale) = (ran.load.fresh, ran.load.stale);
        row("staleness", format!("{stale} of {} reads of registers were stale", fresh + stale));
        row("lost", self.lost().to_string());
        for ended in &ran.ended {
            row(
                "ended",
                format!("\x1b[1;31m{} ended by itself\x1b[0m; its last words:", ended.node),
            );
            ended.last_lines.iter().for_each(|line| println!("  | {line}"));
        }
        for node in *unfounded {
            let what = "says that it has lost data though nobody took its disk";
            row("forgot", format!("\x1b[1;31m{node} {what}\x1b[0m"));
        }
        let (history, settled) = (&ground.history, Some(*settled));
        Judged { history, settled, verdict, window: *window }.table();
        println!("\nthe history is in {}", history.display());
        if self.exit().is_some() {
            println!("the seed was {}", ground.seed);
        }
    }

    fn lost(&self) -> u64 {
        self.verdict.broken.get(&Promise::NothingLost).copied().unwrap_or(0)
    }
}

fn or_none(parts: impl Iterator<Item = String>) -> String {
    let parts: Vec<String> = parts.collect();
    if parts.is_empty() { "none".into() } else { parts.join(", ") }
}
