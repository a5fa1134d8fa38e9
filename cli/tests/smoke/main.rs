//! A few short tests of real processes, which show that the executables start and work together.
//! All others are in the target `processes`.

mod command_count;
mod dump;
mod executables;
mod explain;
mod export;
mod http;
mod output;
mod scripts;
mod shell;
#[path = "../support/mod.rs"]
mod support;
mod tune;

use support::{gateways, testnet};
