//! Reports the progress of a scenario: line by line as text, or as one JSON document at the end.

use std::{
    collections::BTreeMap,
    io::IsTerminal as _,
    time::{Duration, Instant},
};

use atoll_testnet::scenario::{
    CommandLine, Scenario, ScenarioLength, ScenarioOutcome, ScenarioStep, StepOutput, Variables,
};
use serde::Serialize;

use super::testbed::{ScenarioTestbed, TestbedRetention};
use crate::{output::OutputFormat, testnet::messages::ms};

/// Prints the steps of a scenario and records them in a report.
pub struct ScenarioReporter {
    format: OutputFormat,
    started: Instant,
    step_number: usize,
    document: ScenarioReport,
    width: usize,
}

/// The JSON report of a scenario run.
#[derive(Debug, Serialize)]
pub struct ScenarioReport {
    schema: &'static str,
    scenario: String,
    title: String,
    short: bool,
    testnet: String,
    /// `passed`, `failed`, `guarantee violated` or `interrupted`.
    outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    took_ms: u64,
    steps: Vec<StepReport>,
}

/// The report of one step.
#[derive(Debug, Default, Serialize)]
struct StepReport {
    #[serde(skip_serializing_if = "Option::is_none")]
    narration: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    command: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    load: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempts: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    exit: Option<i32>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    captured: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    claim: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    passed: Option<bool>,
    /// Present only if the step failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    output: Option<String>,
}

impl ScenarioReporter {
    /// Creates the reporter and prints the scenario's title and description.
    pub fn begin(
        scenario: &Scenario,
        length: ScenarioLength,
        format: OutputFormat,
    ) -> ScenarioReporter {
        let document = ScenarioReport {
            schema: "atoll.scenario/v1",
            scenario: scenario.name.clone(),
            title: scenario.title.clone(),
            short: length == ScenarioLength::Short,
            testnet: String::new(),
            outcome: ScenarioOutcome::Interrupted.as_str(),
            reason: None,
            took_ms: 0,
            steps: Vec::new(),
        };
        let reporter = ScenarioReporter {
            format,
            started: Instant::now(),
            step_number: 0,
            document,
            width: width(),
        };
        if reporter.is_table_format() {
            println!("\x1b[1m{}\x1b[0m: {}\n", scenario.name, scenario.title);
            reporter.paragraph("", &scenario.description);
        }
        reporter
    }

    /// Reports that the testnet is ready.
    pub fn testbed_ready(&mut self, testbed: &ScenarioTestbed) {
        self.document.testnet = testbed.name().to_owned();
        if !self.is_table_format() {
            return;
        }
        let (name, nodes) = (testbed.name(), testbed.nodes());
        let summary = match testbed.is_dedicated() {
            true => format!("{nodes} nodes, ready after {}", ms(self.started.elapsed())),
            false => format!("{nodes} nodes, already running"),
        };
        println!(
            "\n\x1b[2mtestnet {name}: {summary}; you can also run the following commands in \
             another terminal\x1b[0m"
        );
    }

    /// Starts a numbered step and prints its narration.
    pub fn narrate(&mut self, text: &str) {
        self.step_number += 1;
        self.document
            .steps
            .push(StepReport { narration: Some(text.trim().to_owned()), ..StepReport::default() });
        if self.is_table_format() {
            println!();
            self.paragraph(&format!("\x1b[1m{:<2}\x1b[0m ", self.step_number), text);
        }
    }

    /// Reports a command that is about to run, in the background if `load` is given.
    pub fn command(&mut self, arguments: &[String], load: Option<&str>) {
        let command_line = CommandLine::to_shell(arguments);
        let after = load.map(|name| format!(" &   \x1b[2m# background load: {name}\x1b[0m"));
        self.line(&format!("\x1b[1;36m$\x1b[0m {command_line}{}", after.unwrap_or_default()));
        let load = load.map(str::to_owned);
        self.update_step(|step_report| StepReport {
            command: Some(command_line),
            load,
            ..step_report
        });
    }

    /// Reports that the scenario is stopping or awaiting a background load.
    pub fn load_ending(&mut self, name: &str, interrupted: bool) {
        let action = if interrupted { "sending Ctrl-C to" } else { "waiting for" };
        self.line(&format!("\x1b[2m{action} {name}\x1b[0m"));
        self.update_step(|step_report| StepReport { load: Some(name.to_owned()), ..step_report });
    }

    /// Reports how many attempts a command took to succeed or time out.
    pub fn repeated(&mut self, attempts: u32, elapsed: Duration) {
        if attempts > 1 {
            self.line(&format!("\x1b[2m{attempts} attempts in {}\x1b[0m", ms(elapsed)));
        }
        self.update_last_step(|step_report| step_report.attempts = Some(attempts));
    }

    /// Prints a command's output: all lines, or those that contain one of the strings in `show`.
    pub fn output(&mut self, command_output: &StepOutput, show: Option<&[String]>) {
        self.update_last_step(|step_report| step_report.exit = command_output.code);
        if !self.is_table_format() {
            return;
        }
        let is_visible = |line: &&str| match show {
            None => !line.trim().is_empty(),
            Some(patterns) => patterns.iter().any(|pattern| line.contains(pattern.as_str())),
        };
        let stdout = command_output.stdout.lines().filter(is_visible).map(|line| (line, false));
        let stderr = command_output.stderr.lines().filter(is_visible).map(|line| (line, true));
        let lines: Vec<(&str, bool)> = stdout.chain(stderr).collect();
        for (line, is_stderr) in lines.iter().take(LINES_MAX) {
            let line = line.trim_end();
            match is_stderr {
                true => println!("{INDENT}  \x1b[2m{line}\x1b[0m"),
                false => println!("{INDENT}  {line}"),
            }
        }
        if let Some(more) = lines.len().checked_sub(LINES_MAX).filter(|more| *more > 0) {
            println!("{INDENT}  \x1b[2m… and {more} more lines\x1b[0m");
        }
    }

    /// Reports the variables captured from a command's output.
    pub fn captured(&mut self, captured: &[(&str, String)]) {
        if captured.is_empty() {
            return;
        }
        let entries = captured.iter().map(|(name, value)| format!("{name} \x1b[1m{value}\x1b[0m"));
        self.line(&format!("  {}", entries.collect::<Vec<_>>().join(", ")));
        self.update_last_step(|step_report| {
            step_report.captured =
                captured.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
        });
    }

    /// Reports that a step met its expectations.
    pub fn passed(&mut self, step: &ScenarioStep, values: &Variables) {
        let Some(claim) = substitute(step.claim.as_deref(), values) else { return };
        match self.format {
            OutputFormat::Table => self.paragraph(&format!("{INDENT}\x1b[1;32m✓\x1b[0m "), &claim),
            OutputFormat::Plain => println!("passed\t{claim}"),
            OutputFormat::Json => {}
        }
        self.update_last_step(|step_report| {
            (step_report.claim, step_report.passed) = (Some(claim), Some(true))
        });
    }

    /// Reports that a step did not meet its expectations.
    pub fn failed(
        &mut self,
        step: &ScenarioStep,
        reason: &str,
        command_output: &StepOutput,
        values: &Variables,
    ) {
        let claim = substitute(step.claim.as_deref(), values);
        let message = claim.clone().unwrap_or_else(|| format!("the step at {}", step.location));
        match self.format {
            OutputFormat::Table => {
                let text = format!("failed: {message}");
                self.paragraph(&format!("{INDENT}\x1b[1;31m✗\x1b[0m "), &text);
                self.paragraph(&format!("{INDENT}  "), reason);
            }
            OutputFormat::Plain => println!("failed\t{message}\t{reason}"),
            OutputFormat::Json => {}
        }
        self.update_last_step(|step_report| {
            (step_report.claim, step_report.passed) = (claim, Some(false));
            step_report.output =
                Some(format!("{}{}", command_output.stdout, command_output.stderr));
        });
    }

    /// Prints the step's note, which explains the output.
    pub fn note(&mut self, step: &ScenarioStep, values: &Variables) {
        if let Some(note) = substitute(step.note.as_deref(), values)
            && self.is_table_format()
        {
            self.paragraph(&format!("{INDENT}\x1b[33mnote:\x1b[0m "), &note);
        }
    }

    /// Prompts the user to press Enter.
    pub fn prompt_for_enter(&self) {
        if self.is_table_format() {
            println!("\n\x1b[2m   Press Enter to continue\x1b[0m");
        }
    }

    /// Returns true once the first narration has been printed.
    pub fn has_started(&self) -> bool {
        self.step_number > 0
    }

    /// Prints the outcome and the location of any retained files, and returns the report.
    pub fn end(
        mut self,
        outcome: &ScenarioOutcome,
        testbed: &ScenarioTestbed,
        retention: TestbedRetention,
    ) -> ScenarioReport {
        let (name, elapsed) = (&self.document.scenario, self.started.elapsed());
        let passed = self
            .document
            .steps
            .iter()
            .filter(|step_report| step_report.passed == Some(true))
            .count();
        match (self.format, outcome) {
            (OutputFormat::Table, ScenarioOutcome::Passed) => println!(
                "\n\x1b[1;32m{name} passed\x1b[0m: {passed} of {passed} checks, {:.1} s",
                elapsed.as_secs_f64()
            ),
            (OutputFormat::Table, ScenarioOutcome::Failed { step, guarantee_violated, .. }) => {
                let suffix = if *guarantee_violated { ": a guarantee was violated" } else { "" };
                println!("\n\x1b[1;31m{name} failed\x1b[0m{suffix} (step {step})");
            }
            (OutputFormat::Table, ScenarioOutcome::Interrupted) => {
                println!("\n\x1b[1m{name} was interrupted\x1b[0m; cleaning up");
            }
            (OutputFormat::Plain, outcome) => println!("outcome\t{}", outcome.as_str()),
            (OutputFormat::Json, _) => {}
        }
        if self.is_table_format() {
            match retention {
                TestbedRetention::Nothing => {}
                TestbedRetention::Files => {
                    println!("command output and files: {}", testbed.dir().display());
                    if testbed.is_dedicated() {
                        println!(
                            "the nodes are stopped; to read their logs: atoll testnet logs --name \
                             {0}\nto remove the testnet: atoll testnet down {0}",
                            testbed.name()
                        );
                    }
                }
                TestbedRetention::Everything if testbed.is_dedicated() => {
                    println!(
                        "the testnet is still running; to remove it: atoll testnet down {}",
                        testbed.name()
                    );
                }
                TestbedRetention::Everything => {}
            }
        }
        self.document.outcome = outcome.as_str();
        self.document.reason = match outcome {
            ScenarioOutcome::Failed { reason, .. } => Some(reason.clone()),
            ScenarioOutcome::Passed | ScenarioOutcome::Interrupted => None,
        };
        self.document.took_ms = elapsed.as_millis() as u64;
        self.document
    }

    fn is_table_format(&self) -> bool {
        self.format == OutputFormat::Table
    }

    /// Prints an indented line.
    fn line(&self, text: &str) {
        if self.is_table_format() {
            println!("{INDENT}{text}");
        }
    }

    /// Prints wrapped text with the prefix `mark` and a hanging indent.
    fn paragraph(&self, mark: &str, text: &str) {
        let prefix_width = anstream::adapter::strip_str(mark).to_string().chars().count();
        let indent = format!("\n{:prefix_width$}", "");
        println!("{mark}{}", wrap_text(text, self.width).join(&indent));
    }

    /// Records an action in the current step if that has only narration so far, otherwise in a new
    /// step.
    fn update_step(&mut self, change: impl FnOnce(StepReport) -> StepReport) {
        let has_only_narration =
            |step_report: &StepReport| step_report.command.is_none() && step_report.load.is_none();
        let step_report = match self.document.steps.last() {
            Some(last) if has_only_narration(last) => self.document.steps.pop().unwrap_or_default(),
            Some(_) | None => StepReport::default(),
        };
        self.document.steps.push(change(step_report));
    }

    fn update_last_step(&mut self, change: impl FnOnce(&mut StepReport)) {
        if let Some(step_report) = self.document.steps.last_mut() {
            change(step_report);
        }
    }
}

fn substitute(text: Option<&str>, values: &Variables) -> Option<String> {
    text.map(|text| values.substitute(text).unwrap_or_else(|_| text.to_owned()))
}

/// Wraps text at `width` characters and preserves paragraph breaks.
pub fn wrap_text(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for paragraph in text.trim().split("\n\n") {
        if !lines.is_empty() {
            lines.push(String::new());
        }
        let mut line = String::new();
        for token in paragraph.split_whitespace() {
            if !line.is_empty() && line.chars().count() + 1 + token.chars().count() > width {
                lines.push(std::mem::take(&mut line));
            }
            if !line.is_empty() {
                line.push(' ');
            }
            line.push_str(token);
        }
        lines.push(line);
    }
    lines
}

/// Returns the wrap width: [`WIDTH`], or `$COLUMNS` on a narrower terminal.
fn width() -> usize {
    let columns = std::env::var("COLUMNS").ok().and_then(|columns| columns.parse().ok());
    match columns {
        Some(columns) if std::io::stdout().is_terminal() => WIDTH.min(columns).max(40),
        Some(_) | None => WIDTH,
    }
}

const WIDTH: usize = 92;

/// Aligns text with the narration that follows a step number.
const INDENT: &str = "   ";

/// Maximum number of output lines printed per command.
const LINES_MAX: usize = 40;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_wrapped_and_paragraphs_are_preserved() {
        let text = "one two\nthree  four\n\nfive sixsixsixsix";
        assert_eq!(wrap_text(text, 9), ["one two", "three", "four", "", "five", "sixsixsixsix"]);
        assert_eq!(wrap_text("", 9), [""]);
    }
}
