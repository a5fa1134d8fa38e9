//! Options with which tests shorten the node's long delays and lengthen its round trips.

use std::{path::PathBuf, time::Duration};

use atoll_node_process::config::Timers;
use clap::Args;

/// Overrides of [`Timers`]. Testnets pass their environment on to the nodes, so tests set the
/// environment variables instead of the options.
#[derive(Args, Debug)]
#[command(next_help_heading = "Timers for tests (require --allow-faults)")]
pub struct TimerArgs {
    /// Minimum time that a node stays in recovery after data loss [default: 60s]
    ///
    /// Strict reads can miss acknowledged writes if any request has a longer timeout than this.
    #[arg(long, env = "ATOLL_RECOVERY_DELAY", value_name = "TIME", value_parser = parse_duration, requires = "allow_faults")]
    #[arg(hide_short_help = true)]
    recovery_delay: Option<Duration>,

    /// Interval between rounds of tombstone garbage collection [default: 8s]
    #[arg(long, env = "ATOLL_GC_PERIOD", value_name = "TIME", value_parser = parse_duration, requires = "allow_faults")]
    #[arg(hide_short_help = true)]
    gc_period: Option<Duration>,

    /// Delay the traffic to other datacenters as this file describes; set by `testnet up --rtt`
    #[arg(long, value_name = "FILE", requires = "allow_faults")]
    #[arg(hide_short_help = true)]
    pub(crate) simulated_wan: Option<PathBuf>,
}

impl TimerArgs {
    pub(crate) fn timers(&self) -> Timers {
        let default = Timers::default();
        Timers {
            recovery_delay: self.recovery_delay.unwrap_or(default.recovery_delay),
            gc_period: self.gc_period.unwrap_or(default.gc_period),
        }
    }
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if (Duration::from_millis(100)..=Duration::from_secs(3600)).contains(&time) {
        Ok(time)
    } else {
        Err("the time must be between 100ms and 1h".into())
    }
}
