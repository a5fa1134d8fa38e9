//! `atoll bench run --workload large-data`: loads one node of a private testnet, and measures it at
//! checkpoints of the load. The results are saved after every measurement.

mod node;
mod operations;

use std::{
    cell::Cell,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use atoll_bench::{
    format::grouped,
    generator::cpu_time,
    large_data::{
        DataSet, DataSetResults, DataSetValues, LargeDataReport, ReadPattern, ScaleCheckpoint,
        WriteTotals, sizing_chart,
    },
    parse::{bytes, count},
};
use atoll_cli::interrupt::Interrupt;
use atoll_transport::volume;
use clap::Args;

use crate::{
    exit::{CliError, CliResult, Exit},
    output::{self, OutputFormat},
};
use node::MeasuredNode;

const DEFAULT_LOAD_TIME: Duration = Duration::from_secs(90);

/// The free disk space at which a load ends.
const FREE_BYTES_MIN: u64 = 1 << 30;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The number of random keys, and of the latest keys, that are read back after a kill.
const VERIFIED_RANDOM_KEYS: u32 = 10_000;
const VERIFIED_LATEST_KEYS: u32 = 2000;

/// The number of gets whose latency is measured at each checkpoint.
const COLD_GETS: usize = 1000;

/// The options of the `large-data` workload.
#[derive(Debug, Args)]
#[command(next_help_heading = "The large-data workload")]
pub struct LargeDataArgs {
    /// New or empty directory, not on a tmpfs, for the node's data, results.json and sizing.svg
    #[arg(long, value_name = "DIR", required_if_eq("workload", "large-data"))]
    #[arg(conflicts_with_all = [
        "ops", "warmup", "concurrency", "rate", "bucket", "keys", "value_bytes", "dist", "timeout",
        "seed", "connections", "accounts_per_transfer", "QuorumFlags", "no_preload", "preload",
        "shared_keys", "through", "faults", "history", "verify", "ProbeArgs", "save", "html",
    ])]
    pub dir: Option<PathBuf>,
    /// Number of keys with 100-byte values; 0 skips this data set
    #[arg(long, value_name = "K", requires = "dir", value_parser = count, default_value = "2M")]
    small_keys: u32,
    /// Number of keys with JSON values of 1 to 4 KiB; 0 skips this data set
    #[arg(long, value_name = "K", requires = "dir", value_parser = count, default_value = "300k")]
    json_keys: u32,
    /// Key counts at which the node is killed and measured, besides the end of the load
    #[arg(long, value_name = "K,…", requires = "dir", value_parser = count, value_delimiter = ',')]
    #[arg(default_value = "1M,2M,5M,10M,20M,50M,100M")]
    checkpoints: Vec<u32>,
    /// Key count at which listing, expiry, cold reads and backup are measured, besides the end
    #[arg(long, value_name = "K", requires = "dir", value_parser = count, default_value = "20M")]
    details_at: u32,
    /// Page cache of the node during cold reads, which need a writable memory cgroup
    #[arg(long, value_name = "BYTES", requires = "dir", value_parser = bytes)]
    #[arg(default_value = "64MiB")]
    page_cache: usize,
    /// Lowest UDP port to use [default: that of `testnet up`]
    #[arg(long, value_name = "PORT", requires = "dir")]
    base_port: Option<u16>,
    /// Keep the stopped testnets, for use with ATOLL_HOME=DIR/home
    #[arg(long, requires = "dir")]
    keep_data: bool,
}

/// The settings and the results so far.
struct LargeDataRun {
    args: LargeDataArgs,
    dir: PathBuf,
    load_time: Duration,
    report: LargeDataReport,
    /// The first further measurement that failed. The load continues after it.
    first_failure: Option<CliError>,
}

/// Runs the workload. `load_time` limits the load of each data set.
pub async fn run(
    args: LargeDataArgs,
    load_time: Option<Duration>,
    format: OutputFormat,
) -> CliResult<()> {
    let dir = args.dir.clone().expect("the workload requires --dir");
    if args.small_keys == 0 && args.json_keys == 0 {
        return Err(CliError::refused("--small-keys and --json-keys cannot both be 0"));
    }
    if !Path::new("/proc/self/io").exists() {
        return Err(CliError::refused("the large-data workload needs Linux with /proc/PID/io"));
    }
    fs::create_dir_all(&dir).map_err(file_error("create", &dir))?;
    if !volume::entries(&dir).map_err(file_error("read", &dir))?.is_empty() {
        return Err(CliError::refused(format!("{} is not empty", dir.display()))
            .hint("name a new directory; the results of an earlier run are never overwritten"));
    }
    let data_sets = [(DataSet::Small, args.small_keys), (DataSet::Json, args.json_keys)];
    let mut run = LargeDataRun {
        args,
        dir: fs::canonicalize(&dir).map_err(file_error("open", &dir))?,
        load_time: load_time.unwrap_or(DEFAULT_LOAD_TIME),
        report: LargeDataReport::default(),
        first_failure: None,
    };
    let mut interrupt = Interrupt::install()?;
    let mut outcome = Ok(());
    for (data_set, keys) in data_sets.into_iter().filter(|(_, keys)| *keys > 0) {
        let values = Arc::new(DataSetValues::generate(data_set, keys));
        let mut node = MeasuredNode::create(&run.dir, data_set, run.args.base_port, values).await?;
        outcome = tokio::select! { biased;
            () = interrupt.next() => Err(CliError::new(Exit::Interrupted, "interrupted")),
            outcome = run.measure(&mut node, keys) => outcome,
        };
        // After an error, the node's log and data are evidence.
        let has_failed = outcome.as_ref().is_err_and(|error| error.exit != Exit::Interrupted);
        let keeps_data = run.args.keep_data || has_failed || run.first_failure.is_some();
        outcome = outcome.and(node.shut_down(keeps_data).await);
        if outcome.is_err() {
            break;
        }
    }
    let outcome = outcome.and(run.first_failure.take().map_or(Ok(()), Err));
    run.report.complete = outcome.is_ok();
    let saved = run.save();
    run.print(format);
    outcome.and(saved)
}

impl LargeDataRun {
    /// Loads one data set, from checkpoint to checkpoint.
    async fn measure(&mut self, node: &mut MeasuredNode, keys: u32) -> CliResult<()> {
        let (name, empty_rss_bytes) = (node.data_set, node.usage()?.rss_bytes);
        self.report.data_sets.push(DataSetResults { name, empty_rss_bytes, checkpoints: vec![] });
        let mut targets = [&self.args.checkpoints[..], &[self.args.details_at, keys]].concat();
        targets.retain(|target| (1..=keys).contains(target));
        targets.sort_unstable();
        targets.dedup();
        let (mut loaded, mut time_left) = (WriteTotals::default(), self.load_time);
        for target in targets {
            let mut checkpoint = load(node, &mut loaded, target, &mut time_left).await?;
            let count = u32::try_from(loaded.keys).expect("at most `keys`");
            restart(node, count, &mut checkpoint).await?;
            for (row, text) in checkpoint.text_rows(empty_rss_bytes) {
                eprintln!("{}: {row}: {text}", name.name());
            }
            self.checkpoints().push(checkpoint);
            self.save()?;
            let is_last = count == keys || count < target || time_left.is_zero();
            if is_last || count == self.args.details_at {
                self.measure_operations(node, count, is_last).await?;
            }
            if is_last {
                break;
            }
        }
        Ok(())
    }

    fn checkpoints(&mut self) -> &mut Vec<ScaleCheckpoint> {
        &mut self.report.data_sets.last_mut().expect("a data set is in progress").checkpoints
    }

    /// Writes the report and the chart, each atomically.
    fn save(&self) -> CliResult<()> {
        let files = [
            ("results.json", output::json_text(&self.report)),
            ("sizing.svg", sizing_chart(&self.report)),
        ];
        for (name, text) in files {
            let (path, temporary) = (self.dir.join(name), self.dir.join(format!("{name}.new")));
            let written = fs::write(&temporary, text).and_then(|()| fs::rename(&temporary, &path));
            written.map_err(file_error("write", &path))?;
        }
        Ok(())
    }

    fn print(&self, format: OutputFormat) {
        if format == OutputFormat::Json {
            return output::json(&self.report);
        }
        for table in [self.report.growth_table(), self.report.detail_table()] {
            let headings: Vec<&str> = table.headings.iter().map(String::as_str).collect();
            output::rows(format, &headings, &table.rows);
            println!();
        }
        eprintln!("results.json and sizing.svg are in {}", self.dir.display());
    }
}

/// Loads keys until the node has `target`, the time is up or the disk is almost full.
async fn load(
    node: &MeasuredNode,
    loaded: &mut WriteTotals,
    target: u32,
    time_left: &mut Duration,
) -> CliResult<ScaleCheckpoint> {
    let (before, client_before, first) = (node.usage()?, cpu_time(), loaded.keys);
    let started_at = Instant::now();
    let limit = LoadLimit::new(node, "loaded", first, target.into(), *time_left);
    let index_of = |offset| (first + offset) as u32;
    let written =
        node.client.write(u64::from(target) - first, index_of, false, |keys| limit.proceeds(keys));
    let written = written.await.map_err(failed)?;
    let elapsed = started_at.elapsed();
    let client_cpu = cpu_time().zip(client_before).map_or(Duration::ZERO, |(now, then)| now - then);
    *time_left = time_left.saturating_sub(elapsed);
    *loaded = WriteTotals { keys: first + written.keys, bytes: loaded.bytes + written.bytes };
    node.settle().await?;
    let (after, files, puts) = (node.usage()?, node.files(), written.keys as f64);
    let spent = after.since(&before);
    Ok(ScaleCheckpoint {
        keys: loaded.keys,
        logical_bytes: loaded.bytes,
        puts_per_s: puts / elapsed.as_secs_f64(),
        cpu_us_per_put: spent.cpu_s * 1e6 / puts,
        client_cpu_us_per_put: client_cpu.as_secs_f64() * 1e6 / puts,
        written_per_logical_byte: spent.written_bytes as f64 / written.bytes as f64,
        reads_per_new_key: spent.read_calls as f64 / puts,
        disk_bytes: files.iter().map(|(_, bytes)| bytes).sum(),
        largest_file_bytes: files.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0),
        load_peak_rss_bytes: after.peak_rss_bytes,
        ..ScaleCheckpoint::default()
    })
}

/// Kills and starts the node, and checks that it still has its `keys` keys.
async fn restart(
    node: &mut MeasuredNode,
    keys: u32,
    checkpoint: &mut ScaleCheckpoint,
) -> CliResult<()> {
    checkpoint.start_s = node.restart().await?.as_secs_f64();
    let usage = node.usage()?;
    checkpoint.start_cpu_s = usage.cpu_s;
    checkpoint.start_read_bytes = usage.read_bytes;
    checkpoint.start_rss_bytes = usage.rss_bytes;
    checkpoint.open_files = node.open_files()?;
    node.evict_page_cache();
    let gets = ReadPattern::Gets { keys, concurrency: 1 };
    let cold_gets = node.client.read(gets, |count| count < COLD_GETS).await;
    let random = (0..VERIFIED_RANDOM_KEYS.min(keys)).map(|_| rand::random_range(0..keys));
    let mut sample: Vec<u32> =
        random.chain(keys.saturating_sub(VERIFIED_LATEST_KEYS)..keys).collect();
    sample.sort_unstable();
    sample.dedup();
    let wrong = node.client.find_wrong_values(&sample).await.map_err(failed)?;
    if let Some(first) = wrong.first() {
        let message = format!(
            "after the kill, {} of {} sampled keys are missing or have a wrong value, e.g. {first}",
            wrong.len(),
            sample.len()
        );
        return Err(CliError::new(Exit::Violated, message));
    }
    (checkpoint.cold_gets, checkpoint.verified_keys) = (cold_gets.map_err(failed)?, sample.len());
    Ok(())
}

/// Decides when a load ends, and prints its progress.
struct LoadLimit<'a> {
    node: &'a MeasuredNode,
    verb: &'static str,
    first: u64,
    target: u64,
    time: Duration,
    started_at: Instant,
    /// The time and key count of the last progress line.
    reported: Cell<(Instant, u64)>,
    is_disk_full: Cell<bool>,
}

impl<'a> LoadLimit<'a> {
    fn new(
        node: &'a MeasuredNode,
        verb: &'static str,
        first: u64,
        target: u64,
        time: Duration,
    ) -> Self {
        let started_at = Instant::now();
        let (reported, is_disk_full) = (Cell::new((started_at, 0)), Cell::new(false));
        LoadLimit { node, verb, first, target, time, started_at, reported, is_disk_full }
    }

    /// Returns true if the load continues after this many keys. It never ends before its first key.
    fn proceeds(&self, keys: u64) -> bool {
        let (reported_at, reported_keys) = self.reported.get();
        if reported_at.elapsed() >= PROGRESS_INTERVAL {
            self.reported.set((Instant::now(), keys));
            let rate = (keys - reported_keys) as f64 / reported_at.elapsed().as_secs_f64();
            let (done, target) = (grouped(self.first + keys), grouped(self.target));
            let name = self.node.data_set.name();
            eprintln!("{name}: {} {done} of {target} keys, {rate:.0} per second", self.verb);
            if self.node.free_bytes() < FREE_BYTES_MIN && !self.is_disk_full.replace(true) {
                output::warn("less than 1 GiB of disk space is left; the load ends here");
            }
        }
        keys == 0 || (self.started_at.elapsed() < self.time && !self.is_disk_full.get())
    }
}

fn failed(message: impl ToString) -> CliError {
    CliError::new(Exit::Other, message.to_string())
}

fn file_error(operation: &str, path: &Path) -> impl FnOnce(std::io::Error) -> CliError {
    let action = format!("cannot {operation} {}", path.display());
    move |error| failed(format!("{action}: {error}"))
}
