//! `atoll testnet fault`: links between nodes are broken on purpose, listed, and healed.
//!
//! This file is what can be typed; [`wanted`] is what is done, [`words`] reads delays, chances and rates, [`table`] prints. What a wish
//! means for each node, and how nodes are told, is `atoll_testnet::faults`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_client::NodeId;
use atoll_testnet::{
    Home, Testnet, certificates,
    faults::{self, Standing},
};
use atoll_wire::{FaultList, faults::When};
use clap::{Args, Subcommand, ValueEnum};

use super::{Named, lock};
use crate::{
    exit::{Exit, Failed},
    output::Format,
};

mod nodes;
mod table;
mod wanted;
mod words;

pub use wanted::Wanted;
use words::{Bits, Group, Odds, Span};

/// Break links between nodes, disks, clocks and certificates, on purpose
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  atoll testnet up --allow-faults                    only such a testnet can be broken
  atoll testnet fault partition n1,n2 n3,n4,n5       two sides that do not hear each other
  atoll testnet fault isolate n1 --oneway out        n1 hears everybody and nobody hears n1
  atoll testnet fault minority --for 30s             heals by itself
  atoll testnet fault slow n1 n2 40ms±10ms           +- is as good as ±; one node: all its links
  atoll testnet fault flaky 5% --for 5s --every 20s  five bad seconds, each twenty
  atoll testnet fault disk slow n2 200ms             each fsync; or: disk full n2
  atoll testnet fault clock n1 +1h                   or -5m
  atoll testnet fault certs expire n1                and no new connection is accepted
  atoll testnet fault ls
  atoll testnet heal                                 links; heal --all: disks, clocks and certificates too

Only what nodes send to nodes is touched; clients reach every node as before. Each node keeps its faults and their
times by itself, over restarts too. A later cut replaces all earlier ones, a later slow, flaky and so on the one
of the same links; different faults of a link add up.")]
pub enum FaultCommand {
    /// Groups of nodes that do not hear each other; nodes that are not named are one group more
    Partition {
        /// Nodes of one side, such as n1,n2 or zone:z1 or minority
        #[arg(value_name = "NODES", required = true)]
        groups: Vec<Group>,
        #[command(flatten)]
        how: How,
    },
    /// A node that nobody hears and that hears nobody
    Isolate {
        /// The node
        node: NodeId,
        /// Only what is sent to it is lost (in), or only what it sends (out)
        #[arg(long, value_name = "WAY")]
        oneway: Option<OneWay>,
        #[command(flatten)]
        how: How,
    },
    /// Each node hears a majority, and no two hear the same; four nodes or more
    Ring(How),
    /// The first half of the nodes and the rest
    Half(How),
    /// Two halves, and one node between that hears both
    Bridge(How),
    /// Fewer than a third of the nodes, and at least one, are cut off
    Minority(How),
    /// What nodes send to each other arrives later
    Slow {
        /// One node (all its links) or two (the link between them), then the delay each way: n1 n2 40ms±10ms
        #[arg(value_name = "[NODE [NODE]] DELAY", required = true, num_args = 1..=3)]
        words: Vec<String>,
        #[command(flatten)]
        how: How,
    },
    /// Datagrams are lost, arrive twice, and are overtaken, each with this chance
    Flaky(Chancy),
    /// Datagrams are lost with this chance
    Drop(Chancy),
    /// Datagrams arrive twice with this chance
    Duplicate(Chancy),
    /// Datagrams are overtaken by those behind them with this chance
    Reorder(Chancy),
    /// So many bits pass each second, each way; what waits too long for its turn is lost
    Rate {
        /// Such as 1mbit, 200kbit
        #[arg(value_name = "RATE")]
        rate: Bits,
        /// One node: all its links; two: the link between them [default: all links]
        #[arg(value_name = "NODE", num_args = 0..=2)]
        between: Vec<NodeId>,
        #[command(flatten)]
        how: How,
    },
    /// The latencies of three regions: zones if there are three, else nodes in turn; all nodes must be ready
    Wan3(How),
    /// A disk is full or slow
    #[command(subcommand)]
    Disk(nodes::DiskCommand),
    /// The wall clock of a node is off
    Clock(nodes::ClockArgs),
    /// Certificates expire, and are renewed
    #[command(subcommand)]
    Certs(nodes::CertsCommand),
    /// What is broken on purpose
    Ls(Named),
    /// Take the faults of all links away
    Heal(HealArgs),
}

/// A chance and where it applies.
#[derive(Args, Debug)]
pub struct Chancy {
    /// Such as 5% or 0.05
    #[arg(value_name = "CHANCE")]
    chance: Odds,
    /// One node: all its links; two: the link between them [default: all links]
    #[arg(value_name = "NODE", num_args = 0..=2)]
    between: Vec<NodeId>,
    #[command(flatten)]
    how: How,
}

/// For how long, and which testnet.
#[derive(Args, Debug)]
pub struct How {
    /// Heal by itself after so long
    #[arg(long = "for", value_name = "TIME")]
    lasts: Option<Span>,
    /// Begin anew each time so much has passed
    #[arg(long, value_name = "TIME", requires = "lasts")]
    every: Option<Span>,
    /// Where chance comes from; ring, half, bridge and minority draw who stands where
    #[arg(long, value_name = "SEED")]
    seed: Option<u32>,
    #[command(flatten)]
    testnet: Named,
}

/// What to take away.
#[derive(Args, Debug)]
pub struct HealArgs {
    /// Everything that is broken on purpose: disks, clocks and certificates too
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    testnet: Named,
}

/// One direction.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum OneWay {
    /// What is sent to the node is lost.
    In,
    /// What the node sends is lost.
    Out,
}

/// Runs the command.
pub async fn run(home: &Home, command: FaultCommand, format: Format) -> Result<(), Failed> {
    match command {
        FaultCommand::Certs(command) => nodes::certs(home, command, format).await,
        FaultCommand::Ls(named) => ls(&named.open(home)?, format).await,
        FaultCommand::Heal(args) => heal(home, &args, format).await,
        command => Wanted::find(home, command).await?.carry_out(Some(format)).await,
    }
}

/// Takes the faults of links away, or all.
pub async fn heal(home: &Home, args: &HealArgs, format: Format) -> Result<(), Failed> {
    let testnet = args.testnet.open(home)?;
    let _lock = lock(&testnet).await?;
    let healed = match args.all {
        true => heal_all(&testnet).await?,
        false => {
            let links = |_, list: &mut FaultList| list.links.clear();
            faults::change(&testnet, &testnet.nodes(), links).await?
        }
    };
    table::healed(&testnet, &healed, args.all, format);
    Ok(())
}

/// Takes away all that is broken on purpose. The testnet's lock must be held.
pub async fn heal_all(testnet: &Testnet) -> Result<Vec<Standing>, Failed> {
    nodes::renew_expired(testnet).await?;
    let all = |_, list: &mut FaultList| *list = FaultList::default();
    Ok(faults::change(testnet, &testnet.nodes(), all).await?)
}

async fn ls(testnet: &Testnet, format: Format) -> Result<(), Failed> {
    let nodes = testnet.nodes();
    let standing = faults::read(testnet, &nodes).await?;
    table::ls(testnet, &standing, &certificates::expired(testnet)?, now_ms(), format);
    Ok(())
}

/// The latencies of a wide network make the start of a cluster slow, so they come after it.
async fn all_ready(testnet: &Testnet) -> Result<(), Failed> {
    let reports = atoll_testnet::status(testnet).await?;
    match reports.iter().find(|report| report.state != atoll_testnet::State::Ready) {
        None => Ok(()),
        Some(report) => {
            let what = format!("{} is {}", report.node.id, report.state.word());
            let hint = "atoll testnet up, then again: latencies come after all nodes are ready";
            Err(Failed::new(Exit::Refused, what).hint(hint))
        }
    }
}

impl How {
    /// The times of the fault, from now.
    fn when(&self, now_ms: u64) -> Result<Option<When>, Failed> {
        let Some(lasts) = self.lasts else { return Ok(None) };
        if let Some(every) = self.every.filter(|every| every.0 <= lasts.0) {
            let what = format!(
                "it would begin anew each {} and last {}",
                humantime::format_duration(every.0),
                humantime::format_duration(lasts.0)
            );
            return Err(
                Failed::new(Exit::Refused, what).hint("a longer --every, or a shorter --for")
            );
        }
        Ok(Some(When {
            from_ms: now_ms,
            until_ms: Some(now_ms + ms(lasts.0)),
            every_ms: self.every.map(|every| ms(every.0)),
        }))
    }
}

fn ms(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

fn now_ms() -> u64 {
    ms(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}
