//! `atoll testnet scenario`: runs failure scenarios on real nodes.
//!
//! `atoll_testnet::scenario` defines the file format. Here, [`testbed`] provides the testnet,
//! [`processes`] runs the commands, [`runner`] executes the steps, [`reporter`] prints them and
//! [`command_line`] validates the commands.

use std::{
    io::IsTerminal as _,
    path::{Path, PathBuf},
};

use atoll_testnet::{
    StateDir,
    scenario::{BUILT_IN, Scenario, ScenarioError, ScenarioLength, ScenarioOutcome, built_in},
};
use atoll_transport::small_file;
use clap::Args;

use super::up::Interrupt;
use crate::{
    exit::{CliError, Exit},
    output::{self, OutputFormat, cells, object},
};

mod command_line;
mod processes;
mod reporter;
mod runner;
mod testbed;
mod tour;

use reporter::{ScenarioReport, ScenarioReporter};
use runner::ScenarioRunner;
use testbed::{ScenarioTestbed, TestbedRetention};

/// Arguments of `testnet scenario`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  atoll testnet scenario                        list the built-in scenarios
  atoll testnet scenario --tour                 run four introductory scenarios
  atoll testnet scenario sloppy-quorum          run one on a temporary testnet
  atoll testnet scenario sloppy-quorum --step   wait for Enter before each step
  atoll testnet scenario sloppy-quorum --keep   leave the testnet running for inspection
  atoll testnet scenario sloppy-quorum --print  print its file, e.g. as a template
  atoll testnet scenario mine.toml --on dev     run a file on an existing testnet

A scenario is a list of ordinary commands and their expected results. On completion or Ctrl-C, its
processes are stopped and its faults are undone.

Exit codes: 0 passed, 1 failed, 2 invalid arguments or scenario file, 11 a consistency guarantee was
violated, 130 interrupted.")]
pub struct ScenarioArgs {
    /// A built-in scenario or a file [default: list the built-in scenarios]
    #[arg(value_name = "NAME|FILE.toml")]
    name: Option<String>,

    /// Run four introductory scenarios, which take under three minutes
    #[arg(long, conflicts_with_all = ["name", "on", "keep"])]
    tour: bool,

    /// Print the file of a built-in scenario instead of running it
    #[arg(long, requires = "name", conflicts_with_all = ["on", "keep", "short", "step", "base_port"])]
    print: bool,

    #[command(flatten)]
    options: PlaybackOptions,

    /// Run on this existing testnet instead of a temporary one; written data is not removed
    #[arg(long, value_name = "NAME", conflicts_with = "base_port")]
    on: Option<String>,

    /// Leave the scenario's testnet running
    #[arg(long, conflicts_with = "on")]
    keep: bool,
}

/// Options shared by single scenarios and the tour.
#[derive(Args, Clone, Copy, Debug)]
struct PlaybackOptions {
    /// Run a shortened version, for automated tests
    #[arg(long)]
    short: bool,

    /// Wait for Enter before each step
    #[arg(long)]
    step: bool,

    /// Lowest UDP port; the first free block at or above it is used [default: 7401]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    base_port: Option<u16>,
}

/// Runs the command.
pub async fn run(
    state_dir: &StateDir,
    args: ScenarioArgs,
    format: OutputFormat,
) -> Result<(), CliError> {
    let ScenarioArgs { name, tour, print, options, on, keep } = args;
    if tour {
        return tour::run(state_dir, options, format).await;
    }
    let Some(name) = name else {
        ls(format);
        return Ok(());
    };
    if print {
        return show(&name, format);
    }
    let scenario = find(&name)?;
    options.check()?;
    let (outcome, document) =
        run_scenario(state_dir, &scenario, options, on.as_deref(), keep, format).await?;
    if format == OutputFormat::Json {
        output::json(&document);
    }
    exit_result(&outcome)
}

/// Runs a scenario, including testnet setup and cleanup.
async fn run_scenario(
    state_dir: &StateDir,
    scenario: &Scenario,
    options: PlaybackOptions,
    on: Option<&str>,
    keep: bool,
    format: OutputFormat,
) -> Result<(ScenarioOutcome, ScenarioReport), CliError> {
    // Register both handlers up front so that no Ctrl-C is missed between the phases.
    let (during_start, during_run) = (Interrupt::install()?, Interrupt::install()?);
    let length = if options.short { ScenarioLength::Short } else { ScenarioLength::Long };
    let mut reporter = ScenarioReporter::begin(scenario, length, format);
    let testbed =
        ScenarioTestbed::prepare(state_dir, scenario, on, options.base_port, during_start).await?;
    reporter.testbed_ready(&testbed);
    let mut runner = ScenarioRunner::new(scenario, length, &testbed, options.step, &mut reporter);
    let outcome = tokio::select! { biased;
        () = during_run.wait() => Ok(ScenarioOutcome::Interrupted),
        outcome = runner.run_steps() => outcome,
    };
    runner.processes.end_all().await;
    let retention = match &outcome {
        Ok(ScenarioOutcome::Interrupted) => TestbedRetention::Nothing,
        _ if keep => TestbedRetention::Everything,
        Ok(ScenarioOutcome::Passed) => TestbedRetention::Nothing,
        Ok(ScenarioOutcome::Failed { .. }) | Err(_) => TestbedRetention::Files,
    };
    match outcome {
        Ok(outcome) => {
            let document = reporter.end(&outcome, &testbed, retention);
            testbed.tear_down(retention).await?;
            Ok((outcome, document))
        }
        Err(failed) => {
            testbed.tear_down(retention).await?;
            Err(failed)
        }
    }
}

/// Maps the outcome of a scenario to the command's exit status.
fn exit_result(outcome: &ScenarioOutcome) -> Result<(), CliError> {
    match outcome {
        ScenarioOutcome::Passed => Ok(()),
        ScenarioOutcome::Failed { guarantee_violated: true, .. } => {
            Err(CliError::silent(Exit::Violated))
        }
        ScenarioOutcome::Failed { guarantee_violated: false, .. } => {
            Err(CliError::silent(Exit::Other))
        }
        ScenarioOutcome::Interrupted => Err(CliError::silent(Exit::Interrupted)),
    }
}

fn find(name: &str) -> Result<Scenario, CliError> {
    let path = Path::new(name);
    let (name, location, file) = if name.contains('/') || name.ends_with(".toml") {
        let read = small_file::read_text(path, small_file::SETTINGS_BYTES_MAX);
        let file = read.map_err(|error| {
            CliError::new(Exit::Refused, format!("cannot read {name}: {error}"))
        })?;
        let stem = path.file_stem().map(|stem| stem.to_string_lossy().into_owned());
        (sanitize_name(&stem.unwrap_or_default()), path.to_owned(), file)
    } else {
        let file = built_in(name).ok_or_else(|| unknown_scenario_error(name))?;
        (name.to_owned(), PathBuf::from(format!("{name}.toml")), file.to_owned())
    };
    let refused = |parse_error: ScenarioError| {
        CliError::new(Exit::Refused, format!("{}, {parse_error}", location.display()))
            .hint("for a valid example, run `atoll testnet scenario sloppy-quorum --print`")
    };
    let scenario = Scenario::parse(&name, &file).map_err(refused)?;
    command_line::check(&scenario).map_err(refused)?;
    Ok(scenario)
}

/// Converts a file stem into a string that is valid in a testnet name.
fn sanitize_name(stem: &str) -> String {
    let is_allowed = |ch: char| ch.is_ascii_alphanumeric() || ch == '-' || ch == '_';
    stem.chars().take(40).map(|ch| if is_allowed(ch) { ch } else { '-' }).collect()
}

fn unknown_scenario_error(name: &str) -> CliError {
    let names: Vec<&str> = BUILT_IN.iter().map(|(name, _)| *name).collect();
    let message = format!("unknown scenario {name:?}; available: {}", names.join(", "));
    CliError::new(Exit::Refused, message)
        .hint("list them with `atoll testnet scenario`, or pass a FILE.toml")
}

fn ls(format: OutputFormat) {
    let parse =
        |(name, file): &(&str, &str)| Scenario::parse(name, file).expect("checked by a test");
    let scenarios: Vec<Scenario> = BUILT_IN.iter().map(parse).collect();
    let entries = scenarios.iter().map(|scenario| {
        object! {
            name: &scenario.name,
            title: &scenario.title,
            nodes: scenario.requirements.nodes,
            zones: scenario.requirements.zones,
            ?datacenters: scenario.requirements.datacenters.clone(),
            allows_faults: scenario.requirements.faults
                || scenario.requirements.datacenters.is_some(),
        }
    });
    let document =
        object! { schema: "atoll.scenario-list/v1", scenarios: entries.collect::<Vec<_>>() };
    let rows = scenarios
        .iter()
        .map(|scenario| cells![scenario.name, scenario.requirements.nodes, scenario.title]);
    output::table(format, &document, &["SCENARIO", "NODES", "DESCRIPTION"], rows, "");
}

fn show(name: &str, format: OutputFormat) -> Result<(), CliError> {
    let file = built_in(name).ok_or_else(|| unknown_scenario_error(name))?;
    match format {
        OutputFormat::Json => {
            output::json(&object! { schema: "atoll.scenario-file/v1", name, file })
        }
        OutputFormat::Table | OutputFormat::Plain => print!("{file}"),
    }
    Ok(())
}

impl PlaybackOptions {
    fn check(self) -> Result<(), CliError> {
        if self.step && !std::io::stdin().is_terminal() {
            let message = "--step requires standard input to be a terminal";
            return Err(CliError::new(Exit::Refused, message).hint("leave out --step"));
        }
        Ok(())
    }
}
