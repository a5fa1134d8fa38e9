//! Prints the results of a torture run as text or JSON.

use std::collections::BTreeMap;

use atoll_check::Property;
use atoll_cli::{
    exit::Exit,
    terminal::output::{self, OutputFormat, object},
};
use atoll_client::NodeId;
use atoll_wire::millis_u64;
use atoll_workload::TortureReport;
use itertools::Itertools;
use serde::Serialize;

use super::{TortureEnvironment, TortureRun};
use crate::{
    commands::check::verdict::{CheckReport, row, window_document},
    convergence::FinalState,
};

/// The complete results of a torture run.
pub struct TortureSummary<'a> {
    pub environment: &'a TortureEnvironment,
    pub run_result: &'a TortureRun,
    pub final_state: &'a FinalState,
    pub check: CheckReport<'a>,
    /// Nodes that reported data loss although no fault deleted data.
    pub unexpected_losses: &'a [NodeId],
}

impl TortureSummary<'_> {
    /// Returns the failure exit code, or `None` on success.
    pub fn exit(&self) -> Option<Exit> {
        if !self.check.verdict.is_clean() || !self.run_result.load.violations.is_empty() {
            Some(Exit::Violated)
        } else if !self.run_result.unexpected_exits.is_empty() || !self.unexpected_losses.is_empty()
        {
            Some(Exit::Other)
        } else {
            None
        }
    }

    /// Prints the report to stdout.
    pub fn print(&self, format: OutputFormat) {
        match format {
            OutputFormat::Json => output::json(&self.document()),
            OutputFormat::Plain => {
                self.check.print(format);
                self.run_result.load.violations.iter().for_each(|it| println!("{it}"));
            }
            OutputFormat::Table => self.table(),
        }
    }

    fn document(&self) -> impl Serialize {
        let TortureSummary { environment, run_result, final_state, check, unexpected_losses } =
            self;
        let exits = run_result.unexpected_exits.iter().map(|exits| {
            object! {
                node: exits.node.to_string(),
                last_lines: &exits.last_lines,
            }
        });
        let faults = run_result.faults.iter().map(|(kind, count)| (kind.as_str(), *count));
        object! {
            schema: "atoll.torture/v1",
            seed: environment.seed,
            clean: self.exit().is_none(),
            interrupted: run_result.interrupted,
            length_ms: millis_u64(run_result.length),
            testnet: environment.testnet.name(),
            history: &environment.history,
            faults: faults.collect::<BTreeMap<_, _>>(),
            // Acknowledged writes that were lost.
            lost: self.lost(),
            // Register reads that did and did not reflect all acknowledged writes.
            fresh: run_result.load.fresh,
            stale: run_result.load.stale,
            locks_acquired: run_result.load.locks,
            log_appends: run_result.load.appends,
            // Failed operations by error code.
            errors: &run_result.load.errors,
            // Violations of locks, logs and operation IDs, which the verdict does not cover.
            client_violations: &run_result.load.violations,
            unexpected_exits: exits.collect_vec(),
            unexpected_losses: output::strings(*unexpected_losses),
            settled_after_ms: millis_u64(final_state.elapsed),
            ?not_settled: final_state.pending_reason.as_deref(),
            verdict: check.verdict,
            ?window: check.window.map(window_document),
        }
    }

    fn table(&self) {
        let TortureSummary { environment, run_result, unexpected_losses, .. } = self;
        let TortureReport { fresh, stale, locks, appends, errors, violations } = &run_result.load;
        println!();
        row("seed", format!("{}, for {:.1} s", environment.seed, run_result.length.as_secs_f64()));
        let errors = output::list(errors.iter().map(|(label, count)| format!("{count} {label}")));
        row("errors", if errors.is_empty() { "none".into() } else { errors });
        row("staleness", format!("{stale} of {} reads of registers were stale", fresh + stale));
        row("lock, log", format!("{locks} acquisitions and {appends} appends"));
        row("lost", self.lost().to_string());
        for violation in violations {
            row("violation", format!("\x1b[1;31m{violation}\x1b[0m"));
        }
        for exit in &run_result.unexpected_exits {
            row(
                "crashed",
                format!("\x1b[1;31m{} exited unexpectedly\x1b[0m; its last log lines:", exit.node),
            );
            exit.last_lines.iter().for_each(|line| println!("  | {line}"));
        }
        for node in *unexpected_losses {
            let message = "reported data loss although its disk was not wiped";
            row("data loss", format!("\x1b[1;31m{node} {message}\x1b[0m"));
        }
        self.check.table();
        println!("\nthe history is in {}", environment.history.display());
        if self.exit().is_some() {
            println!("the seed was {}", environment.seed);
        }
    }

    fn lost(&self) -> u64 {
        self.check.verdict.violation_counts.get(&Property::NoLostWrites).copied().unwrap_or(0)
    }
}
