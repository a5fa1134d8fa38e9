//! `atoll testnet fault` and `atoll testnet heal`: injects, lists and removes faults.
//!
//! The grammar is defined in `faults`. [`injection`] applies a fault to a testnet,
//! [`keys`] has the faults of one key, and [`table`] formats the results.

use std::time::SystemTime;

use atoll_cli::{
    Report,
    exit::{CliError, CliResult},
    terminal::output::OutputFormat,
};
use atoll_wire::{FaultList, unix_ms};
use clap::{Args, Subcommand};

use super::{TestnetNameArg, lock};
use crate::{
    Launcher, StateDir, certificates,
    faults::{self, GRAMMAR},
};

mod injection;
mod keys;
mod table;

pub use table::describe_faults;

pub use injection::{FaultSpec, Injection};

/// Inject and list faults of the network, disks, clocks, processes and certificates
#[derive(Subcommand)]
pub enum FaultCommand {
    /// Inject a fault
    #[command(after_help = format!("{GRAMMAR}\n\n{}\n\n{ADD_HELP}", keys::HELP))]
    Add {
        #[command(flatten)]
        fault: FaultSpec,
        #[command(flatten)]
        testnet: TestnetNameArg,
    },
    /// List the active network, disk, clock and certificate faults
    Ls(TestnetNameArg),
}

const ADD_HELP: &str = "\
Examples:
  atoll testnet fault add partition n1,n2 n3,n4,n5     two sides that cannot reach each other
  atoll testnet fault add isolate n1 out               n1 receives, but what it sends is lost
  atoll testnet fault add minority for 30s             ends after 30 seconds
  atoll testnet fault add slow n1 n2 40ms±10ms
  atoll testnet fault add flaky 5% for 5s every 20s
  atoll testnet fault add disk-slow n2 200ms
  atoll testnet fault add clock-ahead n1 1h
  atoll testnet fault add corrupt n2 3 && atoll testnet start n2
  atoll testnet fault add stale-read ann --bucket carts
  atoll testnet fault add siblings color red blue

Network, disk, clock and certificate faults need `atoll testnet up --allow-faults`. They survive
restarts of a node; `atoll testnet heal` removes the network faults, and with --all the others. A
new cut replaces all earlier cuts. Any other network fault replaces the fault of the same kind on
the same links, and different kinds add up.

Process, data and certificate faults accept `for TIME` only in `atoll bench run --fault`. A node
that has lost data is repaired by the other replicas once it is started; `atoll status` shows the
progress.";

/// The arguments of `testnet heal`.
#[derive(Args)]
pub struct HealArgs {
    /// Also remove disk and clock faults, and renew expired certificates
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    testnet: TestnetNameArg,
}

/// Runs the command.
pub async fn run(
    state_dir: &StateDir,
    command: FaultCommand,
    format: OutputFormat,
) -> CliResult<Report> {
    match command {
        FaultCommand::Add { fault, testnet } => {
            let testnet = testnet.open(state_dir)?;
            if let [name, arguments @ ..] = &fault.arguments[..]
                && ["stale-read", "siblings"].contains(&name.as_str())
            {
                if fault.random.is_some() || fault.seed.is_some() {
                    return Err(CliError::refused(format!("`{name}` has no --random or --seed")));
                }
                let bucket = fault.bucket.as_deref().unwrap_or("default");
                return keys::run(testnet, name, arguments, bucket).await;
            }
            let injection = fault.resolve(testnet).await?;
            let effect = injection.fault.effect;
            if injection.schedule.is_some() && !effect.uses_fault_list() {
                let message = format!("`{}` cannot end automatically", effect.name());
                return Err(CliError::refused(message)
                    .hint("omit `for`; then atoll testnet start, resume, or heal --all"));
            }
            injection.apply(Launcher::current()?, true).await
        }
        FaultCommand::Ls(testnet) => {
            let testnet = testnet.open(state_dir)?;
            let lists = faults::read(&testnet, &testnet.nodes()).await?;
            Ok(table::ls(&testnet, &lists, &certificates::expired(&testnet)?, now_ms(), format))
        }
    }
}

/// Removes the network faults, or all faults.
pub async fn heal(state_dir: &StateDir, args: HealArgs) -> CliResult<Report> {
    let testnet = args.testnet.open(state_dir)?;
    let _lock = lock(&testnet).await?;
    let expired = if args.all { certificates::expired(&testnet)? } else { Vec::new() };
    if !expired.is_empty() {
        certificates::renew(&testnet, &Launcher::current()?, &expired).await?;
    }
    let clear = |_, list: &mut FaultList| {
        if args.all { *list = FaultList::default() } else { list.links.clear() }
    };
    let healed = faults::change(&testnet, &testnet.nodes(), clear).await?;
    keys::name_stale_replica(&testnet, &[])?;
    Ok(table::healed(&testnet, &healed, args.all))
}

fn now_ms() -> u64 {
    unix_ms(SystemTime::now())
}
