//! `atoll explain`: what would happen to a request, and why.
//!
//! One node answers from what it knows: the view, who is there, what it has measured. Nothing is sent to the data, so this
//! works while owners are away, and says so.

use std::time::Duration;

use atoll_client::{Explanation, Health, Measured, NodeId, Options, Replica};
use atoll_output::explain::{document, for_a_strong_key, ms, role, sentences};
use atoll_ring::Quorum;
use clap::Args as ClapArgs;

use crate::{
    exit::{Failed, Result},
    failure::unanswered,
    name::Name,
    output::{self, Format, cells},
    request::{QuorumFlags, connect},
};

/// What would happen to a request about a key, and why.
///
/// Shows where the key lies, its owners and how they are, who would stand in for them, whether the settings are strict or
/// eventual and why, how many nodes may fail, and how long a read and a write should take. Nothing is sent to the data.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll explain cart:7
  atoll explain cart:7 -r 1 -w all        is that strict? what if a node fails?
  atoll explain cart:7 --strict --via n3  as n3 sees it

Times are upper edges (a quarter too long at most) of what the node that answers has seen lately, when it coordinated
itself: ask an owner that has had traffic. `fetch` is from the question for a copy to the answer, `fsync` from the sending
of a change to the acknowledgement that it is on stable storage; a node's own is its commit.")]
pub struct Args {
    /// The key; it need not exist
    key: Name,

    #[command(flatten)]
    quorum: QuorumFlags,

    /// The bucket
    #[arg(long, value_name = "NAME", default_value = "default")]
    bucket: String,

    /// The node that shall answer, such as n3 [default: an owner of the key]
    #[arg(long, value_name = "NODE")]
    via: Option<NodeId>,

    /// For the answer
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// Runs the command.
pub async fn run(args: Args, cluster: Option<&str>, format: Format) -> Result<()> {
    let quorum = args.quorum.request();
    Quorum::check(&quorum).map_err(Failed::refused)?;
    let (bucket, timeout, via) = (args.bucket, args.timeout, args.via);
    let mut options =
        Options { bucket: Some(bucket), quorum, timeout: Some(timeout), via, ..Options::default() };
    let client = connect(cluster).await?;
    let is_strong = client.is_strong(&options).await.map_err(unanswered)?;
    if is_strong {
        for_a_strong_key(&mut options).map_err(Failed::refused)?;
    }
    let explained = client.explain(args.key.as_bytes(), &options).await;
    client.close().await;
    let explained = explained.map_err(unanswered)?;
    match format {
        Format::Json => output::json(&document(&args.key, &explained, is_strong)),
        Format::Table | Format::Plain => show(&args.key, &explained, is_strong, format),
    }
    Ok(())
}

fn show(key: &Name, explanation: &Explanation, is_strong: bool, format: Format) {
    let known = &explanation.known;
    let row = |replica: &Replica| {
        let state = match &replica.health {
            Health::Down(why) => format!("down: {why}"),
            other => other.word().to_owned(),
        };
        let ping = match replica.round_trip_micros {
            0 => "-".to_owned(),
            micros => format!("{:.1} ms", ms(micros)),
        };
        cells![
            NodeId(replica.node),
            replica.zone,
            role(known, replica.node),
            ping,
            both(replica.fetch),
            both(replica.durable),
            state,
        ]
    };
    let rows: Vec<Vec<String>> = known.places.iter().map(row).collect();
    let headings = ["NODE", "ZONE", "ROLE", "PING", "FETCH p50 / p99", "FSYNC p50 / p99", "STATE"];
    if format == Format::Plain {
        output::rows(format, &headings, &rows);
        sentences(known, is_strong).iter().for_each(|[what, says]| println!("{what}\t{says}"));
        return;
    }
    println!(
        "`{key}` lies in partition {} (token {:016x}); epoch {}, as {} sees it\n",
        known.partition,
        known.token,
        explanation.epoch,
        NodeId(known.node)
    );
    output::rows(format, &headings, &rows);
    println!();
    for [what, says] in sentences(known, is_strong) {
        println!("{what:<15} {says}");
    }
    let took = explanation.took.as_secs_f64() * 1000.0;
    eprintln!("\x1b[2manswered in {took:.1} ms\x1b[0m");
}

fn both(measured: Option<Measured>) -> String {
    match measured {
        Some(it) => format!("{:.1} / {:.1} ms", ms(it.p50_micros), ms(it.p99_micros)),
        None => "-".into(),
    }
}
