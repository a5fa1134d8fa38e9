//! `atoll bench overload`: asks a cluster for more than it can do, and judges how it bears it.

use std::time::Duration;

use atoll_bench::{
    Criterion, Latency, OverloadReport, OverloadRun, Pace, Run, Step,
    format::{grouped, grouped_rate},
    overload,
};
use clap::Args;
use comfy_table::Color;

use super::{
    failed, interrupt,
    units::{bytes, count},
};
use crate::{
    exit::{Exit, Failed},
    output::{self, Format, Shown},
    request::QuorumFlags,
};

/// What to ask for too much of.
#[derive(Debug, Args)]
pub struct OverloadArgs {
    /// How long each step is measured
    #[arg(long = "for", value_name = "TIME", default_value = "5s", value_parser = humantime::parse_duration)]
    length: Duration,
    /// Operations per second that count as the knee [default: what a closed loop reaches]
    #[arg(long, value_name = "N", value_parser = count)]
    knee: Option<u32>,
    /// Operations in flight in the closed loop that finds the knee
    #[arg(long, short = 'c', value_name = "N", conflicts_with = "knee")]
    concurrency: Option<u32>,
    /// How many keys; 100k and 1M are understood
    #[arg(long, value_name = "K", default_value = "10k", value_parser = count)]
    keys: u32,
    /// Size of a value; 64KiB is understood
    #[arg(long, value_name = "BYTES", default_value = "1024", value_parser = bytes)]
    value_bytes: usize,
    /// Share of reads: 0 only writes, 1 only reads
    #[arg(long, value_name = "SHARE", default_value_t = 0.5)]
    read_ratio: f64,
    #[command(flatten)]
    quorum: QuorumFlags,
    /// For one request
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = humantime::parse_duration)]
    timeout: Duration,
    /// QUIC connections to each node
    #[arg(long, value_name = "C", default_value_t = 1)]
    connections: u32,
    /// Keys to read back from all their owners at the end
    #[arg(long, value_name = "K", default_value = "1000", value_parser = count)]
    read_back: u32,
    /// Draw the same keys and operations as another run with this seed
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
}

pub const HELP: &str = "\
Examples:
  atoll bench overload                        half reads, half writes; about a minute
  atoll bench overload --read-ratio 0 -w 3    writes that all owners must acknowledge
  atoll bench overload --knee 5k --for 20s    multiples of a rate that you know
  atoll bench overload -o json

A closed loop finds the knee. Then operations arrive at half of it, at the knee, at twice and four times
the knee, whatever has become of the earlier ones, and at half of it again. A good store goes on at its
best and refuses the rest at once. Goodput is what was answered in time. A client that hears mostly
refusals holds back a part of what it is asked for; at four times the knee this one sends everything.

Do not run it where others work. The load generator needs processor time, too: where `sent/s` stays
behind `arriving/s` it did not get enough, and the cluster was asked for less than the step says.

Exit codes: 0 all criteria met, 9 one was missed, 2 refused, 4 cannot connect, 130 interrupted.";

/// Overloads the cluster and prints what came of it.
pub async fn run(args: OverloadArgs, cluster: Option<&str>, format: Format) -> Result<(), Failed> {
    let asked = OverloadRun {
        knee: args.knee,
        read_back: args.read_back as usize,
        run: Run {
            length: args.length,
            pace: Pace::Closed(args.concurrency),
            keys: args.keys,
            value_bytes: args.value_bytes,
            read_ratio: args.read_ratio,
            quorum: args.quorum.request(),
            timeout: args.timeout,
            seed: args.seed,
            connections: args.connections,
            ..Run::default()
        },
    };
    if args.knee == Some(0) {
        return Err(Failed::new(Exit::Refused, "--knee must be above 0"));
    }
    let profile = crate::request::profile(cluster)?;
    let say = |what| eprintln!("\x1b[2m{what}\x1b[0m");
    let report = tokio::select! { biased;
        () = interrupt() => return Err(Failed::silent(Exit::Interrupted)),
        report = overload(&asked, &profile, say) => report.map_err(failed)?,
    };
    match format {
        Format::Json => output::json(&report),
        Format::Table | Format::Plain => print(&report, format),
    }
    if report.is_met() { Ok(()) } else { Err(Failed::silent(Exit::Regression)) }
}

fn print(report: &OverloadReport, format: Format) {
    let headings = [
        "load",
        "arriving/s",
        "sent/s",
        "goodput/s",
        "refused/s",
        "held back/s",
        "failed/s",
        "reads p50 ms",
        "p99",
        "writes p50 ms",
        "p99",
        "node cores",
        "memory",
    ];
    let steps: Vec<Vec<String>> = report.steps.iter().map(step).collect();
    if format == Format::Table {
        println!(
            "\x1b[1m{} nodes\x1b[0m   knee {} operations per second, peak {}\n",
            report.cluster.nodes,
            grouped_rate(report.knee_per_s),
            grouped_rate(report.peak_per_s),
        );
    }
    output::rows(format, &headings, &steps);
    if format == Format::Table {
        println!();
    }
    let criteria = report.criteria.iter().map(criterion).collect();
    print!("{}", output::coloured(format, &["", "must be", "is", ""], criteria));
}

fn step(step: &Step) -> Vec<String> {
    let at = |latency: Option<Latency>, of: fn(&Latency) -> f64| {
        latency.map_or_else(|| "-".into(), |latency| format!("{:.1}", of(&latency)))
    };
    let failed: f64 = step.failed_per_s.values().sum();
    let failures: Vec<&str> = step.failed_per_s.keys().map(String::as_str).collect();
    vec![
        format!("{} x knee", step.times_knee),
        grouped(step.arriving_per_s.into()),
        grouped_rate(step.sent_per_s),
        grouped_rate(step.goodput_per_s),
        grouped_rate(step.refused_per_s),
        grouped_rate(step.held_back_per_s),
        match failures[..] {
            [] => "0".into(),
            _ => format!("{} ({})", grouped_rate(failed), failures.join(", ")),
        },
        at(step.reads_ms, |latency| latency.p50),
        at(step.reads_ms, |latency| latency.p99),
        at(step.writes_ms, |latency| latency.p50),
        at(step.writes_ms, |latency| latency.p99),
        step.node_cores.map_or_else(|| "n/a".into(), |cores| format!("{cores:.2}")),
        step.resident_bytes.map_or_else(|| "n/a".into(), |bytes| format!("{} MiB", bytes >> 20)),
    ]
}

fn criterion(criterion: &Criterion) -> Vec<Shown> {
    let Criterion { name, figure, bound, at_least, unit, met } = criterion;
    let with_unit = |number: f64| format!("{number} {unit}").trim_end().to_owned();
    let (verdict, colour) = match met {
        true => ("met", Color::Green),
        false => ("missed", Color::Red),
    };
    let side = if *at_least { "at least" } else { "at most" };
    vec![
        name.as_str().into(),
        format!("{side} {}", with_unit(*bound)).into(),
        figure.map_or_else(|| "not seen".into(), with_unit).into(),
        Shown::of(verdict.into(), Some(colour)),
    ]
}
