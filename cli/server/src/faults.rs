//! Command-line options for fault injection. `atoll node run` applies them, and
//! `atoll testnet start`, `restart` and `add` pass them on.

use std::{num::NonZeroU64, sync::Arc};

use atoll_node::{StoreFaults, testing::faulty_store::StoreOperation};
use clap::Args;

/// An option that injects a fault was given without `--allow-faults`.
#[derive(Debug, thiserror::Error)]
#[error("{option} injects a fault, and fault injection is disabled; add --allow-faults")]
pub struct FaultsNotAllowed {
    option: &'static str,
}

/// Fault injection options.
#[derive(Args, Debug)]
#[command(next_help_heading = "Faults")]
pub struct FaultArgs {
    /// Enable fault injection, through the options below and through DATA/faults.toml while the
    /// node runs
    #[arg(long)]
    allow_faults: bool,

    /// Fail the N-th storage write since startup, and all later ones
    ///
    /// A commit is one write followed by one fsync, however many requests it contains. The first
    /// commit is part of startup.
    #[arg(long, value_name = "N")]
    fail_write: Option<NonZeroU64>,

    /// Fail the N-th storage fsync since startup, and all later ones
    #[arg(long, value_name = "N")]
    fail_sync: Option<NonZeroU64>,
}

impl FaultArgs {
    /// Returns the faults to inject, or `None` if fault injection is disabled.
    ///
    /// # Errors
    /// A fault was requested without `--allow-faults`.
    pub fn faults(&self) -> Result<Option<Arc<StoreFaults>>, FaultsNotAllowed> {
        let requested = self.requested_failures();
        if !self.allow_faults {
            return match requested.first() {
                None => Ok(None),
                Some(&(option, ..)) => Err(FaultsNotAllowed { option }),
            };
        }
        let faults = StoreFaults::new();
        for (_, operation, number) in requested {
            faults.fail(operation, number);
        }
        Ok(Some(faults))
    }

    /// Returns these options as arguments for starting a node.
    pub fn to_arguments(&self) -> Vec<String> {
        let mut arguments = Vec::from_iter(self.allow_faults.then(|| "--allow-faults".into()));
        for (option, _, number) in self.requested_failures() {
            arguments.extend([option.into(), number.to_string()]);
        }
        arguments
    }

    fn requested_failures(&self) -> Vec<(&'static str, StoreOperation, NonZeroU64)> {
        let write = self.fail_write.map(|number| ("--fail-write", StoreOperation::Write, number));
        let sync = self.fail_sync.map(|number| ("--fail-sync", StoreOperation::Sync, number));
        write.into_iter().chain(sync).collect()
    }
}
