//! `atoll bench model`: how fresh and how fast reads would be, reckoned from how long messages take.

use std::sync::Arc;

use atoll_bench::{
    Asks, Expected, Heard, NothingMeasured, Published, Reader, Safety, Set, Setting, World, expect,
    parse::count, usual_patience,
};
use clap::{Args, ValueEnum};
use rand::{SeedableRng as _, rngs::SmallRng};
use serde::Serialize;

use crate::{
    exit::{Exit, Failed},
    output::{self, Format},
    request::connect,
};

/// What to reckon.
#[derive(Debug, Args)]
pub struct ModelArgs {
    /// A published set of latencies
    #[arg(long, value_enum, required_unless_present = "live")]
    set: Option<SetName>,
    /// The running cluster: what its nodes have measured of each other lately
    #[arg(long, conflicts_with = "set")]
    live: bool,
    /// Replicas of a key [default: 3; with --live those of the cluster]
    #[arg(short, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=16))]
    n: Option<u8>,
    /// Answers that a read waits for [default: one row for each possibility]
    #[arg(short, value_name = "R")]
    r: Option<u8>,
    /// Acknowledgements that a write waits for [default: one row for each possibility]
    #[arg(short, value_name = "W")]
    w: Option<u8>,
    /// How many replicas a read asks [default: all, as in the paper; with --live hedged, as nodes do]
    #[arg(long, value_enum)]
    ask: Option<Whom>,
    /// How many writes and reads to try; 10M is understood
    #[arg(long, value_name = "N", default_value = "1M", value_parser = count)]
    trials: u32,
    /// Draw the same times as another run with this seed
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
}

/// The published sets.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum SetName {
    /// LinkedIn, solid state disks
    LnkdSsd,
    /// LinkedIn, spinning disks
    LnkdDisk,
    /// Yammer
    Ymmr,
    /// Each replica in a place of its own, 75 ms from the others
    Wan,
}

/// Whom a read asks.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Whom {
    /// Every replica, and the first answers count
    All,
    /// The r nearest
    Fewest,
    /// The r nearest, and one more if they are slower than 19 of 20 answers: as this store does
    Hedged,
}

pub const HELP: &str = "\
Examples:
  atoll bench model --set lnkd-disk                 every R and W for three replicas
  atoll bench model --set lnkd-disk -r 1 -w 1       one of them, with its curve
  atoll bench model --set wan -n 5 --ask hedged     if reads ask only whom they need
  atoll bench model --live                          the running cluster, as it is just now

The model is WARS (Bailis and others, \"Probabilistically bounded staleness\", VLDB 2012). `fresh at
once` is the share of reads that show a write although they are sent the moment it is acknowledged;
`99.9 % after` how long one has to wait for so many. It knows of no repair and no failure. --live
asks the nodes for the latencies that they measure all the time; they know only what there was
traffic for. The paper's search for that time stopped at the first lucky step, so its figures are
5 to 13 % lower than the exact ones.";

/// A setting and what to expect of it, in milliseconds.
#[derive(Debug, Serialize)]
struct Row {
    r: u8,
    w: u8,
    read_p50_ms: f64,
    read_p99_ms: f64,
    read_p99_9_ms: f64,
    write_p50_ms: f64,
    write_p99_ms: f64,
    write_p99_9_ms: f64,
    /// The share that is fresh at t = 0.
    fresh_at_once: f64,
    fresh_99_after_ms: f64,
    fresh_99_9_after_ms: f64,
    /// P(fresh | t): pairs of milliseconds and share.
    curve: Vec<(f64, f64)>,
}

#[derive(Serialize)]
struct Document<'a> {
    schema: &'static str,
    source: &'a str,
    n: u8,
    trials: u32,
    seed: u64,
    rows: &'a [Row],
}

const SCHEMA: &str = "atoll.model/v1";

/// Reckons it and prints what came of it.
pub async fn model(args: &ModelArgs, cluster: Option<&str>, format: Format) -> Result<(), Failed> {
    if args.trials == 0 {
        return Err(Failed::new(Exit::Refused, "--trials must be above 0"));
    }
    if args.live {
        return live(args, cluster, format).await;
    }
    let set = Set::from(args.set.expect("required unless --live is given"));
    let n = args.n.unwrap_or(3);
    let settings = args.settings(n)?;
    let rows = args.reckon(&Published { set, n }, settings, Whom::All);
    print(args, set.word(), n, &rows, format);
    Ok(())
}

/// The cluster that runs, by what its nodes tell.
async fn live(args: &ModelArgs, cluster: Option<&str>, format: Format) -> Result<(), Failed> {
    let client = Arc::new(connect(cluster).await?);
    let mut heard = Heard::default();
    heard.listen(&client).await;
    let view = client.view();
    client.close().await;
    let n = args.n.unwrap_or(view.bucket_n());
    if n > view.bucket_n() {
        let what = format!("n={n}: the cluster keeps {} copies of a key", view.bucket_n());
        return Err(Failed::new(Exit::Refused, what));
    }
    let settings = args.settings(n)?;
    let world = heard.world(&view, n, Safety::Durable, Reader::Owner).map_err(unmeasured)?;
    let rows = args.reckon(&world, settings, Whom::Hedged);
    print(args, &format!("measured by {} nodes", heard.nodes()), n, &rows, format);
    Ok(())
}

/// Why there is nothing to reckon with, and what to do.
pub fn unmeasured(nothing: NothingMeasured) -> Failed {
    Failed::new(Exit::Other, nothing.to_string())
        .hint("atoll bench run --for 5s, or whatever load you have; then ask again")
}

impl ModelArgs {
    /// Each r and w that was asked for, or all of them.
    fn settings(&self, n: u8) -> Result<Vec<(u8, u8)>, Failed> {
        let all = |chosen: Option<u8>, name: &str| match chosen {
            None => Ok(1..=n),
            Some(chosen) if (1..=n).contains(&chosen) => Ok(chosen..=chosen),
            Some(chosen) => {
                let what = format!("{name}={chosen}: must be from 1 to n={n}");
                Err(Failed::new(Exit::Refused, what))
            }
        };
        let (r, w) = (all(self.r, "r")?, all(self.w, "w")?);
        Ok(r.flat_map(|r| w.clone().map(move |w| (r, w))).collect())
    }

    fn reckon(&self, world: &impl World, settings: Vec<(u8, u8)>, usually: Whom) -> Vec<Row> {
        let mut dice = SmallRng::seed_from_u64(self.seed);
        let asks = match self.ask.unwrap_or(usually) {
            Whom::All => Asks::All,
            Whom::Fewest => Asks::Fewest,
            Whom::Hedged => Asks::Hedged(usual_patience(world, &mut dice)),
        };
        let settings: Vec<Setting> =
            settings.into_iter().map(|(r, w)| Setting { r, w, asks }).collect();
        let expected = expect(world, &settings, self.trials.into(), &mut dice);
        let row = |(setting, expected)| Row::of(setting, expected);
        settings.iter().zip(&expected).map(row).collect()
    }
}

impl Row {
    fn of(setting: &Setting, expected: &Expected) -> Row {
        let Expected { fresh, read, write } = expected;
        Row {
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
            curve: curve(expected),
        }
    }
}

/// P(fresh | t) at 0 and at 1, 2 and 5 times each power of ten, until all but one in 10,000 are fresh.
fn curve(expected: &Expected) -> Vec<(f64, f64)> {
    let decades = (-2..8).map(|exponent| 10f64.powi(exponent));
    let grid = decades.flat_map(|decade| [1.0, 2.0, 5.0].map(|step| step * decade));
    let mut curve = Vec::new();
    for t in [0.0].into_iter().chain(grid) {
        let share = expected.fresh.share_up_to(t);
        curve.push((t, share));
        if share >= 0.9999 {
            break;
        }
    }
    curve
}

fn print(args: &ModelArgs, source: &str, n: u8, rows: &[Row], format: Format) {
    if format == Format::Json {
        let &ModelArgs { trials, seed, .. } = args;
        return output::json(&Document { schema: SCHEMA, source, n, trials, seed, rows });
    }
    if format == Format::Table {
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
        "fresh at once %",
        "99 % after ms",
        "99.9 %",
    ];
    let cells = |row: &Row| {
        let times = [row.read_p50_ms, row.read_p99_ms, row.read_p99_9_ms];
        let writes = [row.write_p50_ms, row.write_p99_ms, row.write_p99_9_ms];
        let mut cells = vec![row.r.to_string(), row.w.to_string()];
        cells.extend(times.into_iter().chain(writes).map(ms));
        cells.push(percent(row.fresh_at_once));
        cells.extend([row.fresh_99_after_ms, row.fresh_99_9_after_ms].map(ms));
        cells
    };
    output::rows(format, &headings, &rows.iter().map(cells).collect::<Vec<_>>());
    if let ([only], Format::Table) = (rows, format) {
        let points = only.curve.iter().map(|(t, share)| vec![ms(*t), percent(*share)]);
        println!();
        output::rows(format, &["sent ms after the ack", "fresh %"], &points.collect::<Vec<_>>());
    }
}

impl From<SetName> for Set {
    fn from(name: SetName) -> Set {
        match name {
            SetName::LnkdSsd => Set::LnkdSsd,
            SetName::LnkdDisk => Set::LnkdDisk,
            SetName::Ymmr => Set::Ymmr,
            SetName::Wan => Set::Wan,
        }
    }
}

/// Three digits tell all that a model knows.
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
