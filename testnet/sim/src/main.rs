//! `atoll-sim`: runs seeds, reports violations and prints the commands to reproduce them.
//!
//! This is a development tool and is not installed. The simulation is in the library; this file
//! handles arguments and output.

use std::{
    fs, io,
    io::{IsTerminal as _, Write as _},
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use atoll_node::mutation::Mutation;
use atoll_sim::{
    bit_rot,
    faults::SimFaultKind,
    many::{for_each_seed, seeds_from_commit},
    mutations::{self, CAUGHT},
    profile::SimProfile,
    run::{SimResult, SimSettings},
    stats::SimStats,
};
use clap::{Parser, ValueEnum};
use itertools::Itertools;

/// The allocator that the server uses. A run spends much of its time allocating memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Run deterministic cluster simulations with faults generated from a seed
///
/// Each cluster runs in one thread on virtual time. Clients write, read and delete while machines,
/// disks, links and clocks fail. Then all faults are healed and the replicas must converge.
/// Checkers verify the history of all requests and responses. Exits with 0 only if no guarantee was
/// violated.
#[derive(Clone, Parser)]
#[command(name = "atoll-sim", version, max_term_width = 100)]
#[command(after_help = "\
Examples:
  atoll-sim                               run the 100 fixed seeds
  atoll-sim --seeds 1..500                run seeds 1 to 500, inclusive
  atoll-sim --seeds 1..50 --faults crash,pause,loss
  atoll-sim --from-commit $(git rev-parse HEAD) --count 100
  atoll-sim --seeds 17 --trace 17.trace   write the trace of one run
  atoll-sim --mutations                   check that injected bugs are detected
  atoll-sim --mutations skip-fsync        search for a seed that detects one of them
  atoll-sim --profile feed                consumers of change feeds
  atoll-sim --profile datacenters         several datacenters, cuts between them, their levels
  atoll-sim --profile staleness           about 3,500 reads with a staleness bound per seed
  atoll-sim --scenario bit-rot            10,000 single-bit errors in storage files

Exit codes: 0 no violations, 1 a guarantee was violated, 2 invalid arguments.")]
struct SimArgs {
    /// Seeds to run: a single seed or an inclusive range FROM..TO [default: 1..100]
    #[arg(long, value_name = "SEEDS", value_parser = parse_seeds, conflicts_with = "from_commit")]
    seeds: Option<SeedList>,

    /// Derive the seeds from this text, e.g. a commit ID
    #[arg(long, value_name = "TEXT")]
    from_commit: Option<String>,

    /// Number of seeds to derive
    #[arg(long, value_name = "N", default_value_t = 100, requires = "from_commit")]
    count: u64,

    /// Comma-separated faults to allow, or `none` [default: all]
    #[arg(long, value_name = "LIST", value_parser = parse_faults)]
    faults: Option<FaultSelection>,

    /// Topology and levels of the main scenario
    #[arg(long, value_enum, default_value_t, conflicts_with_all = ["scenario", "mutations"])]
    profile: SimProfile,

    /// Use only registers, without session guarantees
    #[arg(long)]
    registers_only: bool,

    /// Number of concurrent runs [default: one per core]
    #[arg(long, value_name = "N")]
    jobs: Option<usize>,

    /// Write the trace to this file (single seed only). Traces of failed runs are always written
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,

    /// Search for a seed that detects each of these mutations (injected bugs) [default: all]
    #[arg(long, value_name = "NAME,...", num_args = 0..=1, value_delimiter = ',')]
    #[arg(value_parser = mutations::parse_name)]
    #[arg(conflicts_with_all = ["seeds", "from_commit", "faults", "mutation", "scenario"])]
    mutations: Option<Vec<Mutation>>,

    /// Enable this mutation (injected bug)
    #[arg(long, value_name = "NAME", value_parser = mutations::parse_name)]
    mutation: Option<Mutation>,

    /// Run only this scenario
    #[arg(long, value_enum, conflicts_with = "faults")]
    scenario: Option<ScenarioArg>,

    /// Stop at the first violation
    #[arg(long)]
    fail_fast: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum ScenarioArg {
    /// 100 single-bit errors per seed in the storage files of a three-node cluster
    BitRot,
}

/// The value of `--seeds`. Through an alias, clap takes a list for a single value.
type SeedList = Vec<u64>;

/// The value of `--faults`. `none` gives an empty list.
type FaultSelection = Vec<SimFaultKind>;

fn parse_seeds(text: &str) -> Result<SeedList, String> {
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text:?}: {error}"));
    let (from, to) = text.split_once("..").unwrap_or((text, text));
    let from = number(from)?;
    let to = number(to)?;
    if from > to {
        return Err(format!("invalid seed range: {from} is greater than {to}"));
    }
    Ok((from..=to).collect())
}

fn parse_faults(text: &str) -> Result<FaultSelection, String> {
    match text {
        "none" => Ok(Vec::new()),
        "all" => Ok(SimFaultKind::all().to_vec()),
        list => list.split(',').map(str::parse).collect(),
    }
}

fn main() -> ExitCode {
    if run(SimArgs::parse()) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs what the arguments select. Returns true if all of it passed.
fn run(cli: SimArgs) -> bool {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = cli.jobs.unwrap_or(cores);
    if let Some(selected) = &cli.mutations {
        return run_mutation_tests(
            if selected.is_empty() { Mutation::ALL } else { selected },
            jobs,
        );
    }
    let settings = SimSettings {
        profile: cli.profile,
        kinds: cli.faults.clone().unwrap_or(SimFaultKind::all().to_vec()),
        all_kinds: !cli.registers_only,
        mutation: cli.mutation,
    };
    let seeds = match (&cli.seeds, &cli.from_commit) {
        (Some(seeds), _) => seeds.clone(),
        (None, Some(text)) => seeds_from_commit(text, cli.count),
        (None, None) => mutations::SEEDS.collect(),
    };
    if let Some(ScenarioArg::BitRot) = cli.scenario {
        return run_bit_rot(&seeds, jobs, &cli);
    }
    install_panic_hook(cli.clone());
    run_seeds(&seeds, &settings, jobs, &cli)
}

fn run_bit_rot(seeds: &[u64], jobs: usize, cli: &SimArgs) -> bool {
    let mut total = bit_rot::BitRotReport::default();
    let mut progress = SeedProgress::new(seeds.len());
    let run = |seed| bit_rot::run(seed, bit_rot::FLIPS_PER_SEED, cli.mutation);
    for_each_seed(seeds, jobs, run, |report| {
        report.violations.iter().for_each(|violation| println!("{CAUGHT}{violation}"));
        total.add(report);
        progress.advance(total.violations.len());
        cli.fail_fast && !total.violations.is_empty()
    });
    progress.end();
    let flips: u64 = total.files.values().map(|counts| counts.flips).sum();
    println!("{total}  {flips} bits flipped, {} violations", total.violations.len());
    total.violations.is_empty()
}

impl SimArgs {
    /// Returns the command that reproduces the run of one seed.
    fn replay_command(&self, seed: u64) -> String {
        let mut command = format!("atoll-sim --seeds {seed}");
        if self.profile != SimProfile::Basic {
            command += &format!(" --profile {}", self.profile);
        }
        if let Some(kinds) = &self.faults {
            let list = if kinds.is_empty() { "none".to_owned() } else { kinds.iter().join(",") };
            command += &format!(" --faults {list}");
        }
        if let Some(mutation) = self.mutation {
            command += &format!(" --mutation {}", mutations::name(mutation));
        }
        if self.registers_only {
            command += " --registers-only";
        }
        command + &format!(" --trace {seed}.trace")
    }
}

fn run_seeds(seeds: &[u64], settings: &SimSettings, jobs: usize, cli: &SimArgs) -> bool {
    let started_at = Instant::now();
    let mut total = SimStats::default();
    let mut failed = Vec::new();
    let mut progress = SeedProgress::new(seeds.len());
    let run = |seed| atoll_sim::run::run(seed, settings);
    for_each_seed(seeds, jobs, run, |result| {
        total.add(&result.stats);
        progress.advance(failed.len());
        if let (Some(file), 1) = (&cli.trace, seeds.len()) {
            write_trace(file, &result);
            println!("trace {} written to {}", &result.record.hash[..16], file.display());
        }
        let has_failed = !result.violations.is_empty();
        if has_failed {
            failed.push(result.seed);
            print_failure(&result, cli);
        }
        has_failed && cli.fail_fast
    });
    progress.end();
    let elapsed = started_at.elapsed().as_secs_f64().max(0.001);
    print!("{total}");
    println!(
        "  {} seeds in {elapsed:.1} s: {:.0} seeds per minute, {:.0} messages per second on {jobs} \
         threads",
        total.seeds,
        total.seeds as f64 / elapsed * 60.0,
        total.messages as f64 / elapsed
    );
    match failed.len() {
        0 => println!("  no violations"),
        count => println!("  FAILED in {count} of {} seeds: {failed:?}", total.seeds),
    }
    failed.is_empty()
}

fn print_failure(result: &SimResult, cli: &SimArgs) {
    let seed = result.seed;
    println!("{CAUGHT}seed {seed}: {}", result.violations[0]);
    for violation in result.violations.iter().skip(1).take(4) {
        println!("  {violation}");
    }
    if result.violations.len() > 5 {
        println!("  and {} more", result.violations.len() - 5);
    }
    println!("  replay: {}", cli.replay_command(seed));
    if cli.mutation.is_none() {
        let dir = std::env::temp_dir().join("atoll-sim");
        let file = dir.join(format!("{seed}.trace"));
        let _ = fs::create_dir_all(&dir);
        write_trace(&file, result);
        println!("  trace:  {}", file.display());
    }
}

/// Writes the human-readable trace and, next to it, the history in the `atoll-check` format.
fn write_trace(file: &Path, result: &SimResult) {
    let write = || -> io::Result<()> {
        let mut trace = io::BufWriter::new(fs::File::create(file)?);
        for line in &result.record.lines {
            writeln!(trace, "{line}")?;
        }
        for violation in &result.violations {
            writeln!(trace, "VIOLATION {violation}")?;
        }
        writeln!(trace, "hash {}", result.record.hash)?;
        trace.flush()?;
        let mut history = io::BufWriter::new(fs::File::create(file.with_extension("history"))?);
        for event in &result.record.events {
            atoll_check::write_event(&mut history, event)?;
        }
        history.flush()
    };
    if let Err(error) = write() {
        eprintln!("cannot write trace {}: {error}", file.display());
    }
}

/// Reports the seed on a panic, which terminates the process in a release build.
fn install_panic_hook(cli: SimArgs) {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        previous_hook(panic);
        if let Some(seed) = atoll_sim::run::current_seed() {
            let reason = panic.to_string().replace('\n', " ");
            println!("{CAUGHT}seed {seed}: a node panicked: {reason}");
            println!("  replay: {}", cli.replay_command(seed));
            let _ = io::stdout().flush();
            std::process::exit(1);
        }
    }));
}

fn run_mutation_tests(selected: &[Mutation], jobs: usize) -> bool {
    let mut missed = Vec::new();
    let (scripted, seeded): (Vec<_>, Vec<_>) =
        selected.iter().copied().partition(|mutation| mutations::is_scripted(*mutation));
    println!("skipping {} mutations that are covered by `cargo test`", scripted.len());
    for &mutation in &seeded {
        let started_at = Instant::now();
        let name = mutations::name(mutation);
        let result = mutations::search(mutation, jobs);
        let elapsed = started_at.elapsed().as_secs_f64();
        match &result {
            Ok(Some(detector)) => println!("{name:<22} caught in {elapsed:5.1} s by {detector}"),
            Ok(None) => println!("{name:<22} NOT CAUGHT"),
            Err(error) => println!("{name:<22} NOT CAUGHT: {error}"),
        }
        let _ = io::stdout().flush();
        if !matches!(result, Ok(Some(_))) {
            missed.push(name);
        }
    }
    match missed.as_slice() {
        [] => println!("all {} mutations were caught", seeded.len()),
        names => println!("not caught: {}", names.join(", ")),
    }
    missed.is_empty()
}

/// A progress line on the terminal.
struct SeedProgress {
    total: usize,
    done: usize,
    started_at: Instant,
    last_printed: Instant,
    is_terminal: bool,
}

impl SeedProgress {
    fn new(total: usize) -> Self {
        let now = Instant::now();
        SeedProgress {
            total,
            done: 0,
            started_at: now,
            last_printed: now,
            is_terminal: io::stderr().is_terminal(),
        }
    }

    fn advance(&mut self, failed: usize) {
        self.done += 1;
        let interval = Duration::from_millis(if self.is_terminal { 200 } else { 20_000 });
        if self.last_printed.elapsed() < interval {
            return;
        }
        self.last_printed = Instant::now();
        let done = self.done;
        let total = self.total;
        let seconds = self.started_at.elapsed().as_secs();
        let line = format!("{done} of {total} seeds in {seconds} s, {failed} failed");
        if self.is_terminal {
            eprint!("\r{line}  ");
        } else {
            eprintln!("{line}");
        }
    }

    fn end(&self) {
        if self.is_terminal {
            eprint!("\r{:60}\r", "");
        }
    }
}
