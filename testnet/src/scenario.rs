//! Scenarios: sequences of commands, background loads and faults with expected results.
//!
//! A scenario is a TOML file; `testnet/scenarios/sloppy-quorum.toml` is a good example. Each step
//! is an ordinary command line with expectations for its output and exit code. A step with `within`
//! is retried until its expectations hold, so scenarios need no fixed sleeps.
//!
//! This module performs no I/O. [`Scenario::parse`] reports errors with their line and column,
//! [`Variables`] substitutes captured values, [`StepExpectation`] checks a command's output and
//! [`ScenarioOutcome`] is the result. The runner is in `cli/tools/src/testnet/scenario`.

use std::{fmt, time::Duration};

use serde::Deserialize;

mod built_in;
mod expect;
mod line;
mod parse;
mod path;
mod values;

pub use built_in::{BUILT_IN, TOUR, built_in};
pub use expect::{JsonCheck, StepExpectation, StepOutput};
pub use line::{CommandArgument, CommandLine};
pub use path::JsonPath;
pub use values::Variables;

/// A parsed and validated scenario.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// The name: the stem of its file name.
    pub name: String,
    /// A one-line summary.
    pub title: String,
    /// An introduction that is printed before the first step.
    pub description: String,
    /// The testnet that it needs.
    pub requirements: ScenarioRequirements,
    /// The predefined variables, with their values for the long and the short version.
    values: Vec<(String, [String; 2])>,
    steps: Vec<ScenarioStep>,
}

/// The testnet that a scenario needs: the `[testnet]` table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ScenarioRequirements {
    /// The number of nodes. It is derived from `datacenters` if that is set.
    pub nodes: u32,
    /// The datacenters and their sizes.
    pub datacenters: Option<crate::DatacenterSizes>,
    /// The round-trip times between the datacenters.
    pub rtt: Option<crate::RoundTripTimes>,
    /// The number of zones.
    pub zones: u32,
    /// The replication factor.
    pub replicas: u8,
    /// The number of partitions. Fewer partitions make rebalancing and repair faster.
    pub partitions: u32,
    /// Whether its nodes must be started with `--allow-faults`.
    pub faults: bool,
    /// Whether the scenario makes lasting changes other than data, and so cannot use an existing
    /// testnet.
    pub dedicated: bool,
}

impl Default for ScenarioRequirements {
    fn default() -> Self {
        ScenarioRequirements {
            nodes: 5,
            datacenters: None,
            rtt: None,
            zones: 1,
            replicas: 3,
            partitions: 256,
            faults: false,
            dedicated: false,
        }
    }
}

/// One step of a scenario: narration, an action, or both.
#[derive(Clone, Debug)]
pub struct ScenarioStep {
    /// The start of the step in the file.
    pub location: SourceLocation,
    /// Text that is printed before the action.
    pub narration: Option<String>,
    /// The action.
    pub action: Option<StepAction>,
    /// Prints only output lines that contain one of these strings. `None` prints all lines.
    pub show: Option<Vec<String>>,
    /// The expected result.
    pub expect: StepExpectation,
    /// A sentence that states what the step demonstrates if it passes.
    pub claim: Option<String>,
    /// The time for which the command is retried until it meets the expectations.
    pub within: Option<Duration>,
    /// Variables to capture from the command's JSON output.
    pub capture: Vec<(String, JsonPath)>,
    /// Text that is printed after the output to explain it.
    pub note: Option<String>,
    only: Option<ScenarioLength>,
}

/// The action of a step.
#[derive(Clone, Debug)]
pub enum StepAction {
    /// Runs a command to completion.
    Run(CommandLine),
    /// Starts a named background command.
    Load {
        /// Its name.
        name: String,
        /// The command.
        line: CommandLine,
    },
    /// Sends SIGINT to a background command and waits for it to exit.
    End(String),
    /// Waits for a background command to exit.
    Await(String),
}

/// The version of a scenario to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ScenarioLength {
    /// The complete scenario.
    Long,
    /// The shortened version for automated tests.
    Short,
}

/// A position in a file. Lines and columns start at 1, and columns count characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceLocation {
    /// The line.
    pub line: usize,
    /// The column.
    pub column: usize,
}

/// An error in a scenario file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{location}: {message}")]
pub struct ScenarioError {
    /// The position of the error.
    pub location: SourceLocation,
    /// The problem and the expected form.
    pub message: String,
}

/// The result of running a scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScenarioOutcome {
    /// All steps passed.
    Passed,
    /// A step did not meet its expectations.
    Failed {
        /// The number of the step, from 1.
        step: usize,
        /// The actual and the expected result.
        reason: String,
        /// Whether the command reported a violated consistency guarantee.
        guarantee_violated: bool,
    },
    /// The user pressed Ctrl-C.
    Interrupted,
}

impl Scenario {
    /// Returns the predefined variables.
    #[must_use]
    pub fn values(&self, length: ScenarioLength) -> Variables {
        let mut values = Variables::default();
        for (name, each) in &self.values {
            values.set(name, each[length as usize].clone());
        }
        values
    }

    /// Returns the steps of the given version, in order.
    pub fn steps(&self, length: ScenarioLength) -> impl Iterator<Item = &ScenarioStep> {
        self.steps.iter().filter(move |step| step.only.is_none_or(|only| only == length))
    }

    /// Returns all command lines, in file order.
    pub fn lines(&self) -> impl Iterator<Item = &CommandLine> {
        self.steps.iter().filter_map(|step| match &step.action {
            Some(StepAction::Run(line) | StepAction::Load { line, .. }) => Some(line),
            Some(StepAction::End(_) | StepAction::Await(_)) | None => None,
        })
    }
}

impl ScenarioOutcome {
    /// The exit code of `testnet check` and other commands when a guarantee was violated.
    pub const VIOLATION_EXIT_CODE: i32 = 11;

    /// Returns the outcome for a failed step.
    #[must_use]
    pub fn failed(step: usize, output: &StepOutput, reason: String) -> ScenarioOutcome {
        ScenarioOutcome::Failed {
            step,
            reason,
            guarantee_violated: output.code == Some(Self::VIOLATION_EXIT_CODE),
        }
    }

    /// Returns the label for machine-readable output.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            ScenarioOutcome::Passed => "passed",
            ScenarioOutcome::Failed { guarantee_violated: false, .. } => "failed",
            ScenarioOutcome::Failed { guarantee_violated: true, .. } => "guarantee violated",
            ScenarioOutcome::Interrupted => "interrupted",
        }
    }
}

impl SourceLocation {
    /// Returns the location of a byte offset in `text`.
    #[must_use]
    pub fn from_offset(text: &str, byte: usize) -> SourceLocation {
        let before = text.get(..byte).unwrap_or(text);
        let begin = before.rfind('\n').map_or(0, |end| end + 1);
        SourceLocation {
            line: before.matches('\n').count() + 1,
            column: before[begin..].chars().count() + 1,
        }
    }
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}, column {}", self.line, self.column)
    }
}
