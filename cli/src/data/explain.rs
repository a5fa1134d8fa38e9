//! `atoll explain`: shows how a request for a key would be routed and what it would guarantee.
//!
//! One node answers from its view, failure detector and latency measurements, and probes the
//! replicas if it has too few recent ones. The command also works while owners are down.

use std::{collections::BTreeSet, time::Duration};

use atoll_client::{
    ExplainReply, Explanation, LatencySamples, NodeId, Options, ReplicaHealth, ReplicaInfo,
};
use atoll_output::{
    conditions::Forecast,
    explain::{apply_strong_quorum, document, ms, read_only_nodes, role, state, summary_lines},
    format::approximate_ms,
};
use atoll_ring::Quorum;
use clap::Args;

use crate::{
    CliError, CliResult, Context, Report, cells,
    name::RowName,
    request::QuorumFlags,
    terminal::{
        output::{self, OutputFormat},
        reading::terminated,
    },
};

/// Show the replicas, quorum and fault tolerance for a key.
///
/// Shows the key's partition, its owners and fallbacks with their state, the consistency that the
/// quorum options provide, the number of node failures tolerated, and the expected read and write
/// latency. With several datacenters, also shows the WAN traffic and the effect of losing each
/// datacenter. A table predicts the latency, freshness and availability with a node slow, down,
/// just returned or isolated, and with the WAN cut. The key is neither read nor written.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll explain cart:7
  atoll explain cart:7 -r 1 -w all        evaluate other quorum options
  atoll explain cart:7 --strict --via n3  use the view and measurements of n3
  atoll explain cart:7 -w each-quorum     wait for a majority in every datacenter
  atoll explain cart:7 --max-staleness 200ms

Latencies are those at the responding node, without the way from the client. They come from its
requests of the last five seconds. If it had too few, it probes the replicas for one second first.
FETCH is the round trip of a replica read. FSYNC is the time from sending a write to its durable
acknowledgement; for the responding node it is the local commit time.")]
pub struct ExplainArgs {
    #[command(flatten)]
    key: RowName,

    #[command(flatten)]
    quorum: QuorumFlags,

    /// Evaluate reads with this staleness bound, e.g. 200ms
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    max_staleness: Option<Duration>,

    /// Bucket name
    #[arg(long, value_name = "NAME", default_value = "default")]
    bucket: String,

    /// Node to query, e.g. n3 [default: an owner of the key]
    #[arg(long, value_name = "NODE")]
    via: Option<NodeId>,

    /// Request timeout
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = humantime::parse_duration, hide_short_help = true)]
    timeout: Duration,
}

/// Runs the command.
pub async fn run(args: ExplainArgs, cx: &Context) -> CliResult<Report> {
    let quorum = args.quorum.request();
    Quorum::check(&quorum).map_err(CliError::refused)?;
    let ExplainArgs { bucket, timeout, via, max_staleness, .. } = args;
    let mut options = Options {
        quorum,
        timeout: Some(timeout),
        via,
        max_staleness,
        ..Options::in_bucket(&bucket)
    };
    let client = cx.connect_in(quorum.datacenter, None).await?;
    let is_strong = client.is_strong(&options).await?;
    if is_strong {
        apply_strong_quorum(&mut options).map_err(CliError::refused)?;
    }
    let (id, definition) = client.bucket_named(&bucket).await?;
    let row = args.key.row_for_placement(id.is_sorted());
    client.check_row(&row, &options).await?;
    let explanation = client.explain_measured(&row, &options).await?;
    let read_only = read_only_nodes(&client, &explanation.details).await;
    let node = NodeId(explanation.details.node);
    let round_trip = explanation.latency.as_secs_f64();
    let took = format!("the round trip to {node} adds {} ms", approximate_ms(round_trip * 1000.0));
    let took = (cx.format == OutputFormat::Table).then(|| output::dim(took));
    let forecast = Forecast::new(&client, definition, &explanation.details, Default::default());
    let forecast = forecast.await.ok();
    Ok(report(&args.key, &explanation, &read_only, is_strong, forecast.as_ref()).notes(took))
}

fn report(
    key: &RowName,
    explanation: &Explanation,
    read_only: &BTreeSet<u32>,
    is_strong: bool,
    forecast: Option<&Forecast>,
) -> Report {
    let details = &explanation.details;
    let row = |replica: &ReplicaInfo| {
        let state = match &replica.health {
            ReplicaHealth::Down(reason) => format!("down: {reason}"),
            _ => state(replica, read_only).to_owned(),
        };
        let ping = match replica.round_trip_micros {
            0 => "-".to_owned(),
            micros => format!("{:.1} ms", ms(micros)),
        };
        let mut cells = cells![
            NodeId(replica.node),
            replica.zone,
            role(details, replica.node),
            ping,
            format_median(&replica.fetch),
            format_median(&replica.durable),
            state,
        ];
        if let Some(datacenter) = details.datacenters.of(replica.node) {
            cells.insert(1, datacenter.name.to_string());
        }
        cells
    };
    let mut headings = vec!["NODE", "ZONE", "ROLE", "PING", "FETCH p50", "FSYNC p50", "STATE"];
    if !details.datacenters.is_empty() {
        headings.insert(1, "DATACENTER");
    }
    let lines = summary_lines(details, read_only, is_strong);
    let plain = terminated(lines.iter().map(|[label, text]| format!("{label}\t{text}")));
    let mut summary = terminated(lines.iter().map(|[label, text]| format!("{label:<15} {text}")));
    if let Some(table) = forecast.and_then(|it| it.conditions_table.as_ref()) {
        let headings = Vec::from_iter(table.headings.iter().map(String::as_str));
        summary +=
            "\nPredicted for all keys of the bucket, with readers and writers in one datacenter:\n";
        summary += &output::render(OutputFormat::Table, &headings, &table.rows);
    }
    let ExplainReply { partition, token, .. } = details;
    let epoch = explanation.epoch;
    let preface = format!(
        "`{key}` is in partition {partition} (token {token:016x}) at epoch {epoch}, according to {}",
        NodeId(details.node)
    );
    let document = document(key, explanation, read_only, is_strong, forecast);
    let report = Report::verbatim(&document, plain, format!("\n{summary}"));
    report.preface(preface).rows(&headings, details.replicas.iter().map(row))
}

fn format_median(samples: &LatencySamples) -> String {
    samples.quantile(0.5).map_or("-".into(), |micros| format!("{} ms", approximate_ms(ms(micros))))
}
