//! `atoll testnet scenario --tour`: runs four introductory scenarios in sequence.

use atoll_testnet::{
    StateDir,
    scenario::{ScenarioOutcome, TOUR},
};
use serde::Serialize;

use super::{
    PlaybackOptions, exit_result, find,
    reporter::{ScenarioReport, wrap_text},
    run_scenario,
};
use crate::{
    exit::CliError,
    output::{self, OutputFormat},
};

#[derive(Serialize)]
struct TourReport {
    schema: &'static str,
    outcome: &'static str,
    scenarios: Vec<ScenarioReport>,
}

/// Runs the tour.
pub(super) async fn run(
    state_dir: &StateDir,
    options: PlaybackOptions,
    format: OutputFormat,
) -> Result<(), CliError> {
    options.check()?;
    if format == OutputFormat::Table {
        for line in wrap_text(WELCOME, 92) {
            println!("{line}");
        }
    }
    let mut scenarios = Vec::new();
    let mut last = ScenarioOutcome::Passed;
    for (index, name) in TOUR.iter().enumerate() {
        if format == OutputFormat::Table {
            println!("\n\x1b[1m{} of {}\x1b[0m  ", index + 1, TOUR.len());
        }
        let scenario = find(name)?;
        let (outcome, document) =
            run_scenario(state_dir, &scenario, options, None, false, format).await?;
        scenarios.push(document);
        last = outcome;
        if last != ScenarioOutcome::Passed {
            break;
        }
    }
    match format {
        OutputFormat::Json => {
            output::json(&TourReport {
                schema: "atoll.tour/v1",
                outcome: last.as_str(),
                scenarios,
            });
        }
        OutputFormat::Table if last == ScenarioOutcome::Passed => println!("\n{NEXT_STEPS}"),
        OutputFormat::Table | OutputFormat::Plain => {}
    }
    exit_result(&last)
}

const WELCOME: &str = "Welcome to Atoll. Each key is stored on three nodes, its owners, and each \
                       request specifies how many of them must respond. This tour demonstrates the \
                       trade-offs by injecting faults into real nodes on this machine. Every line \
                       that begins with $ is a command that you can run yourself. Ctrl-C stops the \
                       tour and cleans up.";

const NEXT_STEPS: &str = "\
The tour is complete. Next steps:
  atoll testnet scenario       more scenarios: partitions, zone outages, wiped disks, clock jumps
  atoll testnet up             start your own testnet
  atoll explain cart -r 1      show how a request would be routed and what it guarantees";
