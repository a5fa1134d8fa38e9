//! `atoll bench model`: predicts staleness and latency from message delay distributions.

use std::sync::Arc;

use atoll_bench::{
    HopSamples, LatencyModel, LatencySet, ModelAckLevel, ModelPlacement, ModelPrediction,
    ModelReader, NothingMeasured, PublishedLatencies, QuorumSetting, ReadStrategy,
    default_hedge_delay, parse::count, predict,
};
use atoll_ring::{DatacenterSet, Replication};
use clap::{Args, ValueEnum};
use rand::{SeedableRng as _, rngs::SmallRng};
use serde::Serialize;

use crate::{
    exit::{CliError, Exit},
    output::{self, OutputFormat},
    request::connect,
};

/// Arguments of `bench model`.
#[derive(Debug, Args)]
pub struct ModelArgs {
    /// Use a published set of latency distributions
    #[arg(long, value_enum, required_unless_present = "live")]
    set: Option<LatencySetArg>,
    /// Use the inter-node latencies that the running cluster has measured recently
    #[arg(long, conflicts_with = "set")]
    live: bool,
    /// Replication factor [default: 3; with --live, the cluster's]
    #[arg(short, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=16))]
    n: Option<u8>,
    /// Read quorum [default: one row for each value from 1 to N]
    #[arg(short, value_name = "R")]
    r: Option<u8>,
    /// Write quorum [default: one row for each value from 1 to N]
    #[arg(short, value_name = "W")]
    w: Option<u8>,
    /// Replicas that a read contacts [default: all, as in the paper; hedged with --live]
    #[arg(long, value_enum)]
    fanout: Option<ReadFanoutArg>,
    /// Number of simulated write/read pairs, e.g. 10M
    #[arg(long, value_name = "N", default_value = "1M", value_parser = count)]
    trials: u32,
    /// Random seed; the same seed gives the same samples
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
}

/// The published latency sets.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum LatencySetArg {
    /// LinkedIn, solid state disks
    LnkdSsd,
    /// LinkedIn, spinning disks
    LnkdDisk,
    /// Yammer
    Ymmr,
    /// Each replica in its own data center, 75 ms from the others
    Wan,
}

/// The replicas that a read contacts.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum ReadFanoutArg {
    /// All replicas; the first R responses are used
    All,
    /// The R nearest replicas
    Fewest,
    /// The R nearest, plus one more after the p95 response time (Atoll's behavior)
    Hedged,
}

pub const HELP: &str = "\
Examples:
  atoll bench model --set lnkd-disk                  all R and W for three replicas
  atoll bench model --set lnkd-disk -r 1 -w 1        one setting, with its freshness curve
  atoll bench model --set wan -n 5 --fanout hedged   reads contact only the replicas they need
  atoll bench model --live                           use the running cluster's latencies

The model is WARS (Bailis et al., \"Probabilistically bounded staleness\", VLDB 2012). `fresh at
t=0` is the percentage of reads that return a write when sent immediately after its acknowledgement.
`99 % after` and `99.9 % after` are the delays after which that percentage of reads is fresh. The
model ignores repair and failures.

--live uses the latencies that the nodes measure continuously, so it needs recent traffic. The
paper's search for the delay stopped at the first sample that met the target, so its results are
5 to 13 % lower than the exact values.";

/// The prediction for one quorum setting. Times are in milliseconds.
#[derive(Debug, Serialize)]
struct ModelRow {
    r: u8,
    w: u8,
    read_p50_ms: f64,
    read_p99_ms: f64,
    read_p99_9_ms: f64,
    write_p50_ms: f64,
    write_p99_ms: f64,
    write_p99_9_ms: f64,
    /// The fraction of reads that are fresh at t = 0.
    fresh_at_once: f64,
    fresh_99_after_ms: f64,
    fresh_99_9_after_ms: f64,
    /// P(fresh | t), as pairs of milliseconds and probability.
    curve: Vec<(f64, f64)>,
}

#[derive(Serialize)]
struct ModelReport<'a> {
    schema: &'static str,
    source: &'a str,
    n: u8,
    trials: u32,
    seed: u64,
    rows: &'a [ModelRow],
}

const SCHEMA: &str = "atoll.model/v1";

/// Runs the simulation and prints the results.
pub async fn model(
    args: &ModelArgs,
    cluster: Option<&str>,
    format: OutputFormat,
) -> Result<(), CliError> {
    if args.trials == 0 {
        return Err(CliError::new(Exit::Refused, "--trials must be above 0"));
    }
    if args.live {
        return live(args, cluster, format).await;
    }
    let set = LatencySet::from(args.set.expect("required unless --live is given"));
    let n = args.n.unwrap_or(3);
    let settings = args.settings(n)?;
    let rows = args.simulate(&PublishedLatencies { set, n }, settings, ReadFanoutArg::All);
    print(args, set.as_str(), n, &rows, format);
    Ok(())
}

/// Runs the model on latencies reported by the running cluster.
async fn live(
    args: &ModelArgs,
    cluster: Option<&str>,
    format: OutputFormat,
) -> Result<(), CliError> {
    let client = Arc::new(connect(cluster).await?);
    let mut measurements = HopSamples::default();
    measurements.poll(&client).await;
    let view = client.view();
    // The counts refer to the owners in one datacenter, the client's if it has any.
    let serving = view.serving_datacenters();
    let local = view.datacenter_id(client.datacenter()).filter(|id| serving.contains(*id));
    let datacenters = local.or(serving.iter().next()).map_or(serving, DatacenterSet::only);
    client.close().await;
    let copies = view.replica_count(Replication { n: view.bucket_n(), datacenters });
    let n = args.n.unwrap_or(copies);
    let replication = Replication { n, datacenters };
    let placement = ModelPlacement { replication, ..ModelPlacement::everywhere(n) };
    if n > copies {
        let message = format!("n={n} exceeds the cluster's replication factor of {copies}");
        return Err(CliError::new(Exit::Refused, message));
    }
    let settings = args.settings(n)?;
    let latencies = measurements
        .latency_model(&view, placement, ModelAckLevel::Durable, ModelReader::Owner)
        .map_err(no_measurements_error)?;
    let rows = args.simulate(&latencies, settings, ReadFanoutArg::Hedged);
    print(args, &format!("measured by {} nodes", measurements.nodes()), n, &rows, format);
    Ok(())
}

/// Returns the error for a cluster that has no latency measurements yet.
pub fn no_measurements_error(error: NothingMeasured) -> CliError {
    CliError::new(Exit::Other, error.to_string())
        .hint("generate some load, e.g. with `atoll bench run --for 5s`, then retry")
}

impl ModelArgs {
    /// Returns the requested (r, w) pairs. An unspecified value ranges from 1 to `n`.
    fn settings(&self, n: u8) -> Result<Vec<(u8, u8)>, CliError> {
        let range = |value: Option<u8>, name: &str| match value {
            None => Ok(1..=n),
            Some(value) if (1..=n).contains(&value) => Ok(value..=value),
            Some(value) => {
                let message = format!("{name}={value}: must be from 1 to n={n}");
                Err(CliError::new(Exit::Refused, message))
            }
        };
        let (r, w) = (range(self.r, "r")?, range(self.w, "w")?);
        Ok(r.flat_map(|r| w.clone().map(move |w| (r, w))).collect())
    }

    fn simulate(
        &self,
        latencies: &impl LatencyModel,
        settings: Vec<(u8, u8)>,
        default_fanout: ReadFanoutArg,
    ) -> Vec<ModelRow> {
        let mut rng = SmallRng::seed_from_u64(self.seed);
        let fanout = match self.fanout.unwrap_or(default_fanout) {
            ReadFanoutArg::All => ReadStrategy::All,
            ReadFanoutArg::Fewest => ReadStrategy::Fewest,
            ReadFanoutArg::Hedged => ReadStrategy::Hedged(default_hedge_delay(latencies, &mut rng)),
        };
        let settings: Vec<QuorumSetting> =
            settings.into_iter().map(|(r, w)| QuorumSetting { r, w, strategy: fanout }).collect();
        let predictions = predict(latencies, &settings, self.trials.into(), &mut rng);
        let row = |(setting, prediction)| ModelRow::new(setting, prediction);
        settings.iter().zip(&predictions).map(row).collect()
    }
}

impl ModelRow {
    fn new(setting: &QuorumSetting, prediction: &ModelPrediction) -> ModelRow {
        let ModelPrediction { fresh, read, write, .. } = prediction;
        ModelRow {
            r: setting.r,
            w: setting.w,
            read_p50_ms: read.quantile(0.5),
            read_p99_ms: read.quantile(0.99),
            read_p99_9_ms: read.quantile(0.999),
            write_p50_ms: write.quantile(0.5),
            write_p99_ms: write.quantile(0.99),
            write_p99_9_ms: write.quantile(0.999),
            fresh_at_once: fresh.share_up_to(0.0),
            fresh_99_after_ms: fresh.quantile(0.99),
            fresh_99_9_after_ms: fresh.quantile(0.999),
            curve: curve(prediction),
        }
    }
}

/// Returns P(fresh | t) at 0 and at 1, 2 and 5 times each power of ten, until it reaches 99.99 %.
fn curve(prediction: &ModelPrediction) -> Vec<(f64, f64)> {
    let decades = (-2..8).map(|exponent| 10f64.powi(exponent));
    let grid = decades.flat_map(|decade| [1.0, 2.0, 5.0].map(|step| step * decade));
    let mut curve = Vec::new();
    for t in [0.0].into_iter().chain(grid) {
        let share = prediction.fresh.share_up_to(t);
        curve.push((t, share));
        if share >= 0.9999 {
            break;
        }
    }
    curve
}

fn print(args: &ModelArgs, source: &str, n: u8, rows: &[ModelRow], format: OutputFormat) {
    if format == OutputFormat::Json {
        let &ModelArgs { trials, seed, .. } = args;
        return output::json(&ModelReport { schema: SCHEMA, source, n, trials, seed, rows });
    }
    if format == OutputFormat::Table {
        println!("\x1b[1m{source}\x1b[0m   n={n}   {} trials\n", args.trials);
    }
    let headings = [
        "r",
        "w",
        "read p50 ms",
        "p99",
        "p99.9",
        "write p50 ms",
        "p99",
        "p99.9",
        "fresh at t=0 %",
        "99 % after ms",
        "99.9 % after ms",
    ];
    let cells = |row: &ModelRow| {
        let times = [row.read_p50_ms, row.read_p99_ms, row.read_p99_9_ms];
        let writes = [row.write_p50_ms, row.write_p99_ms, row.write_p99_9_ms];
        let mut cells = vec![row.r.to_string(), row.w.to_string()];
        cells.extend(times.into_iter().chain(writes).map(ms));
        cells.push(percent(row.fresh_at_once));
        cells.extend([row.fresh_99_after_ms, row.fresh_99_9_after_ms].map(ms));
        cells
    };
    output::rows(format, &headings, &rows.iter().map(cells).collect::<Vec<_>>());
    if let ([only], OutputFormat::Table) = (rows, format) {
        let points = only.curve.iter().map(|(t, share)| vec![ms(*t), percent(*share)]);
        println!();
        output::rows(format, &["ms after ack", "fresh %"], &points.collect::<Vec<_>>());
    }
}

impl From<LatencySetArg> for LatencySet {
    fn from(name: LatencySetArg) -> LatencySet {
        match name {
            LatencySetArg::LnkdSsd => LatencySet::LnkdSsd,
            LatencySetArg::LnkdDisk => LatencySet::LnkdDisk,
            LatencySetArg::Ymmr => LatencySet::Ymmr,
            LatencySetArg::Wan => LatencySet::Wan,
        }
    }
}

/// Formats milliseconds with three significant digits, the precision of the model.
pub fn ms(time: f64) -> String {
    match time {
        0.0 => "0".into(),
        time if time < 10.0 => format!("{time:.2}"),
        time if time < 100.0 => format!("{time:.1}"),
        time => format!("{time:.0}"),
    }
}

pub fn percent(share: f64) -> String {
    format!("{:.2}", share * 100.0)
}
