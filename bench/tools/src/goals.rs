//! The goals that `atoll tune` and `atoll bench sweep` share.

use std::time::Duration;

use atoll_advice::{Goals, Loss};
use clap::Args;

/// The requirements on the recommended setting.
#[derive(Clone, Copy, Default, PartialEq, Args)]
#[command(next_help_heading = "Goals")]
pub struct GoalArgs {
    /// Percentage of reads that must return a write when sent --within after it; 100% requires a
    /// guarantee [default: 99%]
    #[arg(long, value_name = "PERCENT", value_parser = parse_percentage)]
    fresh: Option<f64>,
    /// Time after a write's acknowledgement at which --fresh must be met [default: 10ms]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    within: Option<Duration>,
    /// Maximum p99 read latency [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    read_p99: Option<Duration>,
    /// Maximum p99 write latency [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    write_p99: Option<Duration>,
    /// Number of nodes, or "datacenter", that may be down while reads, writes and removals succeed
    /// [default: 1]
    #[arg(long, value_name = "NODES", value_parser = parse_loss)]
    survive: Option<Loss>,
    /// Number of nodes, or "datacenter", whose loss an acknowledged write must survive; "none" also
    /// gives up the sync to disk (dw=0) [default: the number of --survive, or 1]
    #[arg(long, value_name = "NODES", value_parser = parse_durability)]
    durability: Option<Durability>,
}

/// The loss that a write must survive, and whether it must be synced.
#[derive(Clone, Copy, PartialEq)]
struct Durability(Loss, bool);

impl GoalArgs {
    /// Returns the goals with their defaults filled in.
    pub fn goals(self) -> Goals {
        let ms = |time: Duration| time.as_micros() as f64 / 1e3;
        let default = Goals::default();
        let survive = self.survive.unwrap_or(default.survive);
        let implied = if survive == Loss::Datacenter { Loss::Nodes(1) } else { survive };
        Goals {
            fresh: self.fresh.unwrap_or(default.fresh),
            within_ms: self.within.map_or(default.within_ms, ms),
            read_p99_ms: self.read_p99.map(ms),
            write_p99_ms: self.write_p99.map(ms),
            survive,
            durability: self.durability.map_or(implied, |Durability(loss, _)| loss),
            fsync: self.durability.map(|Durability(_, fsync)| fsync),
            ..default
        }
    }
}

/// Parses a percentage, `99.9%` or `99.9`, into a fraction.
fn parse_percentage(text: &str) -> Result<f64, &'static str> {
    match text.strip_suffix('%').unwrap_or(text).trim().parse::<f64>() {
        Ok(..=1.0) if !text.ends_with('%') => {
            Err("expected a percentage, not a fraction, e.g. 99%")
        }
        Ok(percent) if percent > 0.0 && percent <= 100.0 => Ok((percent * 1e7).round() / 1e9),
        _ => Err("expected a percentage above 0 and up to 100, e.g. 99.9%"),
    }
}

fn parse_loss(text: &str) -> Result<Loss, &'static str> {
    match text {
        "datacenter" => Ok(Loss::Datacenter),
        _ => {
            text.parse().map(Loss::Nodes).map_err(|_| "expected a number of nodes or `datacenter`")
        }
    }
}

fn parse_durability(text: &str) -> Result<Durability, &'static str> {
    match (text, parse_loss(text)) {
        ("none", _) => Ok(Durability(Loss::Nodes(0), false)),
        (_, Ok(loss)) => Ok(Durability(loss, true)),
        (_, Err(_)) => Err("expected a number of nodes, `datacenter` or `none`"),
    }
}
