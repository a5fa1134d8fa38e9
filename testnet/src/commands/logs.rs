//! `atoll testnet logs`: prints node logs.
//!
//! Existing lines of several nodes are always sorted by time. `--merged` keeps that order while
//! following, and prints the time first.

use std::time::Duration;

use atoll_cli::{
    Report,
    exit::CliResult,
    terminal::{
        output::{self, OutputFormat, object, unless_empty},
        stdio,
    },
};
use clap::Args;

use super::{TestnetNameArg, selection};
use crate::{
    Selectors, StateDir,
    logs::{LogLine, LogMerger, LogReader, REORDER_DELAY},
};

/// Arguments of `testnet logs`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll testnet logs n2 --lines 50
  atoll testnet logs -f --merged             follow all logs in timestamp order
  atoll testnet logs minority -o json        one JSON object per line

With -f and --merged, lines are delayed by 300 ms so that they can be sorted across nodes.")]
pub struct LogsArgs {
    /// Nodes: n3 or 3, all, minority, majority, a datacenter, zone:ZONE, owners-of:KEY [default:
    /// all]
    #[arg(value_name = "NODE")]
    nodes: Vec<Selectors>,

    /// Follow the logs until Ctrl-C
    #[arg(short, long)]
    follow: bool,

    /// Merge the logs in strict timestamp order and print the time first
    #[arg(long)]
    merged: bool,

    /// Print only the last N lines [default: all lines; 20 with -f]
    #[arg(long, value_name = "N")]
    lines: Option<usize>,

    #[command(flatten)]
    testnet: TestnetNameArg,
}

/// Runs the command.
pub async fn run(state_dir: &StateDir, args: LogsArgs, format: OutputFormat) -> CliResult<Report> {
    let testnet = args.testnet.open(state_dir)?;
    let selectors = Selectors::union(args.nodes);
    let nodes = selection::choose_groups(&testnet, vec![selectors], None, None).await?.concat();
    let has_several_nodes = nodes.len() > 1;
    let mut logs = LogReader::new(&nodes);
    let mut lines = logs.read()?;
    let max_lines = args.lines.unwrap_or(if args.follow { 20 } else { usize::MAX });
    lines.drain(..lines.len().saturating_sub(max_lines));
    let print = |line: &LogLine| match format {
        OutputFormat::Json => output::json_line(&object! {
            schema: "atoll.testnet-log/v1",
            node: line.node.to_string(),
            // Inherited from the previous line if this line has none; otherwise absent.
            ?time: unless_empty(&line.time),
            text: line.message(),
        }),
        _ if args.merged => {
            println!("{:<15} {:<3} | {}", time_of_day(&line.time), line.node, line.message());
        }
        _ if has_several_nodes => {
            println!("{:<3} | {}", line.node, line.text);
        }
        _ => println!("{}", line.text),
    };
    lines.iter().for_each(print);
    let mut merger = LogMerger::new(logs, if args.merged { REORDER_DELAY } else { Duration::ZERO });
    while args.follow && stdio::is_open().await {
        merger.next().await?.iter().for_each(print);
    }
    Ok(Report::default())
}

/// Extracts `02:01:00.123456` from `2026-11-21T02:01:00.123456Z`.
fn time_of_day(time: &str) -> &str {
    time.split_once('T').map_or(time, |(_, time)| time.trim_end_matches('Z'))
}
