//! Prints the result of a history check.

use std::path::Path;

use atoll_check::{CheckResult, ViolationContext};
use atoll_cli::terminal::output::{self, OutputFormat, object};
use serde::Serialize;

use crate::convergence::FinalState;

/// The result of checking a history.
pub struct CheckReport<'a> {
    /// The path of the history file.
    pub history: &'a Path,
    /// The final state, if this command collected it.
    pub final_state: Option<&'a FinalState>,
    /// The checker's result.
    pub verdict: &'a CheckResult,
    /// The operations around the first violation.
    pub window: Option<&'a ViolationContext>,
}

/// Returns the JSON form of the operations around a violation.
pub fn window_document(window: &ViolationContext) -> impl Serialize {
    object! { summary: &window.summary, operations: &window.lines }
}

impl CheckReport<'_> {
    /// Prints the report to stdout.
    pub fn print(&self, format: OutputFormat) {
        let CheckReport { history, final_state, verdict, window } = self;
        match format {
            OutputFormat::Json => output::json(&object! {
                schema: "atoll.verdict/v1",
                history,
                clean: verdict.is_clean(),
                // Time to converge; absent offline.
                ?settled_after_ms: final_state.map(|final_state| final_state.elapsed.as_millis() as u64),
                // The condition that was still pending at the timeout.
                ?not_settled: final_state.and_then(|final_state| final_state.pending_reason.as_deref()),
                ..verdict,
                violations_not_shown: verdict.omitted_violations(),
                ?window: window.map(window_document),
            }),
            OutputFormat::Plain => {
                for violation in &verdict.violations {
                    println!("{violation}");
                }
            }
            OutputFormat::Table => self.table(),
        }
    }

    /// Prints the human-readable report.
    pub fn table(&self) {
        let CheckReport { final_state, verdict, window, .. } = self;
        print_counts(verdict, *final_state);
        if verdict.is_clean() {
            row("verdict", "no violations".into());
            return;
        }
        let total: u64 = verdict.violation_counts.values().sum();
        row("verdict", format!("\x1b[1;31m{total} violations\x1b[0m"));
        print_violations(verdict);
        if let Some(window) = window {
            println!("\nfirst violation: {window}");
        }
    }
}

fn print_counts(verdict: &CheckResult, final_state: Option<&FinalState>) {
    let stats = &verdict.stats;
    let mut counts = format!(
        "{} operations on {} keys: {} writes acknowledged, {} reads answered",
        stats.operations, stats.keys, stats.acknowledged, stats.reads
    );
    for (count, label) in [
        (stats.not_applied, "not applied"),
        (stats.applied, "partially applied"),
        (stats.unknown, "unknown"),
        (stats.unanswered, "never answered"),
        (stats.exempt, "exempt"),
    ] {
        if count > 0 {
            counts += &format!(", {count} {label}");
        }
    }
    row("history", counts);
    if !verdict.faults.is_empty() {
        let faults = verdict.faults.iter().map(|(kind, count)| format!("{count} {kind}"));
        row("faults", output::list(faults));
    }
    row(
        "guaranteed",
        format!("{} reads were required to see an earlier write", stats.guaranteed_reads),
    );
    let compared = stats.records_compared;
    let end = match final_state {
        Some(FinalState { pending_reason: Some(reason), .. }) => format!("not converged: {reason}"),
        Some(final_state) => {
            let after = final_state.elapsed.as_secs_f64();
            format!("converged after {after:.1} s, {compared} records compared")
        }
        None if verdict.has_final_state => format!("{compared} records compared"),
        None => "no final state; lost writes and convergence were not checked".into(),
    };
    row("end", end);
}

fn print_violations(verdict: &CheckResult) {
    for (property, count) in &verdict.violation_counts {
        println!("\n{property}: violated {count} times");
        let matching =
            verdict.violations.iter().filter(|violation| violation.property == *property);
        for violation in matching.take(MAX_PRINTED_VIOLATIONS) {
            let text = violation.to_string();
            let text = text.strip_prefix(&format!("{property}: ")).unwrap_or(&text);
            println!("  {text}");
        }
        if *count > MAX_PRINTED_VIOLATIONS as u64 {
            println!(
                "  and {} more; -o json shows up to {}",
                count - MAX_PRINTED_VIOLATIONS as u64,
                CheckResult::MAX_VIOLATIONS
            );
        }
    }
}

/// Prints one name/value line of a report.
pub fn row(name: &str, text: String) {
    println!("{name:<11}{text}");
}

/// Maximum number of violations printed per property in table format.
const MAX_PRINTED_VIOLATIONS: usize = 10;
