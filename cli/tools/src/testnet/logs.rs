//! `atoll testnet logs`: what the nodes have said.
//!
//! Several nodes are always shown in the order of time. With `--merged` that is kept while following, too, and the time stands
//! first, so that the eye can go down it.

use atoll_testnet::{
    Home, Selectors,
    logs::{Line, Logs, TimeLine},
};
use clap::Args;

use super::{Named, which};
use crate::{
    exit::Result,
    output::{self, Format, object, unless_empty},
    stdio,
};

/// Whose log.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  atoll testnet logs n2 --lines 50
  atoll testnet logs -f --merged             all nodes on one time line, as it goes on
  atoll testnet logs minority -o json        a document for each line

While following with --merged a line is held back for 300 ms, so that an earlier one of another node comes before it.")]
pub struct LogsArgs {
    /// Nodes: n3 or 3, all, minority, majority, zone:ZONE, owners-of:KEY [default: all]
    #[arg(value_name = "NODE")]
    nodes: Vec<Selectors>,

    /// Go on until Ctrl-C
    #[arg(short, long)]
    follow: bool,

    /// One time line over all of them: strictly in order, the time first
    #[arg(long)]
    merged: bool,

    /// Only so many of the last lines [default: all; with -f 20]
    #[arg(long, value_name = "N")]
    lines: Option<usize>,

    #[command(flatten)]
    testnet: Named,
}

/// Runs the command.
pub async fn run(home: &Home, args: LogsArgs, format: Format) -> Result<()> {
    let testnet = args.testnet.open(home)?;
    let selectors = Selectors(args.nodes.into_iter().flat_map(|Selectors(all)| all).collect());
    let nodes = which::choose_groups(&testnet, vec![selectors], None, None).await?.concat();
    let several = nodes.len() > 1;
    let mut logs = Logs::of(&nodes);
    let mut lines = logs.read()?;
    let wanted = args.lines.unwrap_or(if args.follow { 20 } else { usize::MAX });
    lines.drain(..lines.len().saturating_sub(wanted));
    let print = |line: &Line| match format {
        Format::Json => output::json_line(&object! {
            schema: "atoll.testnet-log/v1",
            node: line.node.to_string(),
            // its own, or that of the line before it; absent if there is none
            ?time: unless_empty(&line.time),
            text: line.words(),
        }),
        Format::Table | Format::Plain if args.merged => {
            println!("{:<15} {:<3} | {}", of_day(&line.time), line.node, line.words());
        }
        Format::Table | Format::Plain if several => {
            println!("{:<3} | {}", line.node, line.text);
        }
        Format::Table | Format::Plain => println!("{}", line.text),
    };
    lines.iter().for_each(print);
    if !args.follow {
        return Ok(());
    }
    if args.merged {
        let mut time_line = TimeLine::of(logs);
        while stdio::is_open() {
            time_line.next().await?.iter().for_each(print);
        }
        return Ok(());
    }
    while stdio::is_open() {
        logs.next().await?.iter().for_each(print);
    }
    Ok(())
}

/// `02:01:00.123456` of `2026-11-21T02:01:00.123456Z`.
fn of_day(time: &str) -> &str {
    time.split_once('T').map_or(time, |(_, time)| time.trim_end_matches('Z'))
}
