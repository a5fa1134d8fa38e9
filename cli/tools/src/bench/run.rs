//! `atoll bench run`: one load, one report.

use std::{
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use atoll_bench::{
    Arrivals, OUTSTANDING_MAX_DEFAULT, OpenLoop, Pace, Probing, Run, Through, Transfers,
    parse::count, run_with_faults,
};
use clap::{Args, ValueEnum};

use super::{failed, interrupt, print, sheet::Sheet, workload::WorkloadArgs};
use crate::{
    exit::{Exit, Failed},
    output::Format,
    request::QuorumFlags,
    testnet::meanwhile::{Interrupt, RunFaults, TimedFault},
};

/// What to run.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// How long to measure [default: 10s, or until --ops are done]
    #[arg(long = "for", value_name = "TIME", value_parser = humantime::parse_duration)]
    length: Option<Duration>,
    /// End after so many operations; 5M is understood
    #[arg(long, value_name = "N", value_parser = count)]
    ops: Option<u32>,
    /// How long to run before anything counts
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = humantime::parse_duration)]
    warmup: Duration,
    /// Closed loop: operations in flight [default: 64, unless --rate is given]
    #[arg(long, short = 'c', value_name = "N")]
    concurrency: Option<u32>,
    /// Open loop: operations per second; 5k is understood
    #[arg(long, value_name = "N", value_parser = count)]
    rate: Option<u32>,
    /// How the operations of an open loop are spread over time
    #[arg(long, value_enum, requires = "rate", default_value_t)]
    arrivals: Spread,
    /// Open loop: most operations sent and not answered; beyond it arrivals are skipped and counted
    #[arg(long, value_name = "N", requires = "rate", value_parser = count, default_value_t = OUTSTANDING_MAX_DEFAULT)]
    outstanding_max: u32,
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    quorum: QuorumFlags,
    /// Do not write all keys before; reads may find nothing, and first puts read first
    #[arg(long)]
    no_preload: bool,
    /// Write all keys once before the load begins (this is the default)
    #[arg(long, conflicts_with = "no_preload")]
    preload: bool,
    /// Let every worker write every key, reading first; without it each key has one writer. In a strong bucket it is always so, and
    /// nothing is read first
    #[arg(long)]
    shared_keys: bool,
    /// Who coordinates the reads
    #[arg(long, value_enum, default_value_t)]
    through: ThroughWhom,
    /// Do something to the testnet meanwhile, such as: at 20s partition n1,n2 n3,n4,n5 for 10s; can be given several times
    #[arg(long = "fault", value_name = "WHEN WHAT")]
    faults: Vec<TimedFault>,
    /// Write down what was asked and heard, in a new file; `atoll testnet judge FILE` judges it
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// When the load is over, read a sample of the keys from all their owners: is anything lost?
    #[arg(long, conflicts_with = "probe_only")]
    aftermath: bool,
    #[command(flatten)]
    probes: ProbeArgs,
    /// Keep the report in a new file, as JSON; `atoll bench show` and `diff` read it
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Draw the report: one page with everything in it
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

/// Reads at chosen times after writes.
#[derive(Debug, Args)]
#[command(next_help_heading = "Probes: when can a write be seen?")]
pub struct ProbeArgs {
    /// Besides, write keys that nobody else writes, and read each at a chosen time after its acknowledgement
    #[arg(long)]
    probe: bool,
    /// At which times, in turn: 0,1ms,5ms [default: twelve times from 0 to 200 ms]
    #[arg(long, value_name = "TIMES", value_delimiter = ',', value_parser = humantime::parse_duration)]
    probe_at: Vec<Duration>,
    /// Probes per second [default: one for every 750 operations, or 200 without a load]
    #[arg(long, value_name = "N", value_parser = count)]
    probe_rate: Option<u32>,
    /// No load, only probes
    #[arg(long, conflicts_with_all = ["rate", "concurrency", "history", "ops"])]
    probe_only: bool,
}

const TEN_SECONDS: Duration = Duration::from_secs(10);
/// Operations that nobody answers would take for ever.
const A_DAY: Duration = Duration::from_secs(86_400);

/// How arrivals are spread.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
enum Spread {
    /// Independent of each other, as users are: some come close together
    #[default]
    Poisson,
    /// At equal distances
    Uniform,
}

/// Who coordinates the reads.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
enum ThroughWhom {
    /// One of the key's owners, at random
    #[default]
    Owners,
    /// Any node, at random; one that does not own the key costs a hop
    Any,
}

pub const HELP: &str = "\
Examples:
  atoll bench run                                        half reads, half writes, 10 s
  atoll bench run --read-ratio 0 -w 2 --keys 100k        durable puts
  atoll bench run --read-ratio 1 -r 2 --keys 100k        quorum reads
  atoll bench run -r 1 -w 1 --dist zipf --keys 1k        how stale is R=1, W=1?
  atoll bench run -r 1 -w 1 --strict --for 30s           and if only owners may answer?
  atoll bench run --workload b                           as YCSB's: 95 % reads, 5 % updates
  atoll bench run --workload counter                     counter increments
  atoll bench run --workload transfers --for 1m          transactions, with a check that no money is lost
  atoll bench run --mix read=70,update=20,rmw=10         a mix of one's own
  atoll bench run --dist hotspot:90/1                    90 % of the operations on 1 % of the keys
  atoll bench run --rate 5k                              open loop: what users would wait
  atoll bench run --rate 5k --arrivals uniform           the same at equal distances
  atoll bench run -r 1 -w 1 --probe                      when can a write be seen?
  atoll bench run -r 1 -w 1 --probe-only --probe-at 0,1ms,5ms --for 60s
  atoll bench run --for 60s --fault 'at 20s partition n1,n2 n3,n4,n5 for 10s' --fault 'at 40s kill n3 for 5s'
  atoll bench run --bucket seats --keys 1 --mix rmw=100  64 clients that want the same key of a strong bucket
  atoll bench run --for 60s -o json > run.json           for programs
  atoll bench run --for 60s --save a.json --html a.html  kept for a comparison, and drawn
  atoll bench run --for 60s --history run.jsonl          and was anything lost? atoll testnet judge

Without --rate the load is a closed loop: each of the --concurrency workers sends its next operation
when the last one is answered. If the cluster stalls, so does the load, and the latencies hide the
stall from all who would have come meanwhile. With --rate it is an open loop: operations are sent as
planned, whatever has become of the earlier ones, and latency counts from the planned moment.

Workloads: a 50 % reads, 50 % updates; b 95 % reads, 5 % updates; c only reads; d 95 % reads of what was
inserted last, 5 % inserts; f 50 % reads, 50 % read-modify-writes. YCSB's e scans ranges of keys, which
Atoll cannot. Keys: zipf wants the k-th most popular one in proportion to 1/k^0.99; scrambled is the same
as YCSB's program draws it, whose most popular key gets 3.8 %; latest wants the newest most.

Other workloads: counter increments counters, set adds to sets of 100 elements, and mget reads 100 keys
per request. transfers moves money between accounts (account/0000000 and so on, 100 each) in
transactions, and checks the total in snapshots and at the end. These do not measure staleness.

Reads go through a coordinator drawn at random. A read is stale if its context does not cover a write
that had been acknowledged before the read began. The keys are `bench:0000000000` and so on in the
default bucket or in that of --bucket; they stay there. With --history the keys are new ones
(`bench-3f9a01cc:0000000000`), because a history must begin where its keys begin.

In a strong bucket the owners agree on each change. There are no levels to choose. A read-modify-write
insists on the revision that it has read: if another client was faster it writes nothing, and counts as a
conflict and not as a failure.

--fault takes `at TIME` followed by any fault that is listed in
`atoll testnet fault add --help`. Times count from the beginning of the measured time. Afterwards everything is as
before, also if the run is interrupted.

Exit codes: 0 measured, 1 nothing succeeded, 2 refused, 4 cannot connect, 5 a part of it failed as a whole
(nothing, no read or no write succeeded at the end or ever; acknowledged writes were missing; a fault could not be
done), 11 money or a transfer was lost or duplicated, 130 interrupted. After the last three, what was measured until then is printed.";

/// Puts the load on the cluster and prints the report.
pub async fn run(args: RunArgs, cluster: Option<&str>, format: Format) -> Result<(), Failed> {
    let (said, save, html) = (args.faults.clone(), args.save.clone(), args.html.clone());
    let run = args.run()?;
    run.check().map_err(|error| Failed::new(Exit::Refused, error.to_string()))?;
    let profile = crate::request::profile(cluster)?;
    let saved = save.as_deref().map(Sheet::new_file).transpose()?;
    let page = html.as_deref().map(Sheet::any_file).transpose()?;
    let began = SystemTime::now().duration_since(UNIX_EPOCH).ok();
    let (ran, healed) = match said.is_empty() {
        true => (atoll_bench::run(&run, &profile, interrupt()).await, Ok(())),
        false => {
            let interrupt = Interrupt::expect()?; // whoever ends us otherwise would leave a broken testnet
            let deeds = RunFaults::prepare(cluster, &said).await?;
            let due = async |index, edge| deeds.due(index, edge).await;
            let ran = run_with_faults(&run, &profile, interrupt.comes(), deeds.plan(), due).await;
            (ran, deeds.undo().await)
        }
    };
    let mut report = match ran {
        Ok(report) => report,
        Err(error) => return healed.and(Err(failed(error))),
    };
    report.began_unix_s = began.map(|since| since.as_secs());
    report.command = Some(the_same_again(std::env::args().skip(1)));
    print::report(&report, format);
    if let Some(sheet) = saved {
        sheet.write(&serde_json::to_string(&report).expect("plain data"))?; // indented it is four times as long
    }
    if let Some(sheet) = page {
        sheet.write(&atoll_bench::page(&report))?;
    }
    if let Some(file) = &run.history {
        let file = file.display();
        eprintln!("history written to {file}; judge it: atoll testnet judge {file}");
    }
    healed?;
    if report.interrupted {
        return Err(Failed::silent(Exit::Interrupted));
    }
    if let Some(violation) = report.transfers.as_ref().and_then(Transfers::violation) {
        return Err(Failed::new(Exit::Violated, violation));
    }
    let probed = report.probes.as_ref().map_or(0, |probes| probes.writes);
    if report.reads.count + report.writes.count + probed == 0 {
        return Err(Failed::new(Exit::Other, "no operation succeeded"));
    }
    match report.failed_part() {
        Some(what) => Err(Failed::new(Exit::Degraded, what).hint("atoll status")),
        None if report.ended_early.is_some() => Err(Failed::silent(Exit::Degraded)), // it says why
        None => Ok(()),
    }
}

/// The command with these arguments, as one types it, without those that only say where its findings go.
fn the_same_again(mut arguments: impl Iterator<Item = String>) -> String {
    const FILES: [&str; 5] = ["--save", "--html", "--history", "--output", "-o"];
    let mut command = "atoll".to_owned();
    while let Some(argument) = arguments.next() {
        let name = argument.split('=').next().unwrap_or_default();
        if FILES.contains(&name) {
            if name == argument {
                arguments.next(); // its value
            }
            continue;
        }
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_=.,:/@%+".contains(c);
        match !argument.is_empty() && argument.chars().all(is_plain) {
            true => command += &format!(" {argument}"),
            false => command += &format!(" '{}'", argument.replace('\'', r"'\''")),
        }
    }
    command
}

impl RunArgs {
    fn run(self) -> Result<Run, Failed> {
        let run = Run {
            length: self.length.unwrap_or(if self.ops.is_some() { A_DAY } else { TEN_SECONDS }),
            ops: self.ops.map(u64::from),
            warmup: self.warmup,
            pace: self.pace()?,
            quorum: self.quorum.request(),
            preload: !self.no_preload,
            shared_keys: self.shared_keys,
            through: match self.through {
                ThroughWhom::Owners => Through::Owners,
                ThroughWhom::Any => Through::Any,
            },
            history: self.history,
            probing: self.probes.probing(),
            aftermath: self.aftermath,
            ..Run::default()
        };
        self.workload.apply(run)
    }

    fn pace(&self) -> Result<Pace, Failed> {
        match (self.rate, self.concurrency) {
            (None, concurrency) => Ok(Pace::Closed(concurrency)),
            (Some(rate), None) => Ok(Pace::Open(OpenLoop {
                rate,
                arrivals: match self.arrivals {
                    Spread::Poisson => Arrivals::Poisson,
                    Spread::Uniform => Arrivals::Uniform,
                },
                outstanding_max: self.outstanding_max,
            })),
            (Some(rate), Some(concurrency)) => Err(Failed::new(
                Exit::Refused,
                "--rate sends whatever is in flight, --concurrency only when something is answered: \
                 there is no load that does both",
            )
            .hint(format!(
                "--rate {rate} --outstanding-max {concurrency} skips what would be too many; or leave out one of the two"
            ))),
        }
    }
}

impl ProbeArgs {
    /// `None` if nothing was said of probes.
    pub fn probing(self) -> Option<Probing> {
        let ProbeArgs { probe, mut probe_at, probe_rate, probe_only } = self;
        probe_at.sort_unstable();
        probe_at.dedup();
        let wanted = probe || probe_only || probe_rate.is_some() || !probe_at.is_empty();
        let default = Probing::default();
        wanted.then_some(Probing {
            after: if probe_at.is_empty() { default.after } else { probe_at },
            rate: probe_rate,
            alone: probe_only,
        })
    }
}

#[cfg(test)]
mod tests {
    use atoll_bench::Distribution;
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        run: RunArgs,
    }

    /// Saying anything of probes asks for them; the rest is the default.
    #[test]
    fn probes_are_asked_for() {
        let probing = |line: &str| {
            let words = ["run"].into_iter().chain(line.split_whitespace());
            Line::try_parse_from(words).unwrap().run.probes.probing()
        };
        let default = Probing::default();
        assert_eq!(probing(""), None);
        assert_eq!(probing("--probe"), Some(default.clone()));
        let after = vec![Duration::ZERO, Duration::from_micros(500), Duration::from_millis(5)];
        assert_eq!(probing("--probe-at 0,500us,5ms"), Some(Probing { after, ..default.clone() }));
        assert_eq!(
            probing("--probe-rate 1k --probe-only"),
            Some(Probing { rate: Some(1000), alone: true, ..default })
        );
        assert!(Line::try_parse_from(["run", "--probe-only", "-c", "8"]).is_err());
    }

    /// Whoever reads a report can run it again, and it does not fail because its file is there already.
    #[test]
    fn a_command_is_repeated_without_its_files() {
        let check = |arguments: &[&str], expected: &str| {
            assert_eq!(the_same_again(arguments.iter().map(ToString::to_string)), expected);
        };
        check(&["bench", "run", "--rate", "5k"], "atoll bench run --rate 5k");
        check(&["bench", "run", "--save", "a b.json", "-r", "1"], "atoll bench run -r 1");
        check(&["-o", "json", "bench", "run", "--html=x", "-c8"], "atoll bench run -c8");
        check(&["bench", "--fault", "at 2s isn't"], r"atoll bench --fault 'at 2s isn'\''t'");
    }

    /// Which load a command line means: by default a closed loop that nobody chose; both kinds at once are refused with
    /// what to do instead.
    #[test]
    fn the_load_is_open_or_closed() {
        let pace = |line: &str| {
            let words = ["run"].into_iter().chain(line.split_whitespace());
            Line::try_parse_from(words).map(|line| line.run.pace())
        };
        let open = |rate, arrivals, outstanding_max| {
            Pace::Open(OpenLoop { rate, arrivals, outstanding_max })
        };
        for (line, expected) in [
            ("", Pace::Closed(None)),
            ("-c 8", Pace::Closed(Some(8))),
            ("--rate 5k", open(5000, Arrivals::Poisson, 10_000)),
            ("--rate 1 --arrivals uniform --outstanding-max 7", open(1, Arrivals::Uniform, 7)),
        ] {
            assert_eq!(pace(line).unwrap().unwrap(), expected, "{line}");
        }
        let both = pace("--rate 5k -c 8").unwrap().unwrap_err();
        assert!(both.exit == Exit::Refused && both.hint.is_some(), "{both:?}");
        for alone in ["--arrivals uniform", "--outstanding-max 7"] {
            assert!(pace(alone).unwrap_err().to_string().contains("--rate"), "{alone}");
        }
        let zero = Line::try_parse_from(["run", "--rate", "0"]).unwrap().run.run().unwrap();
        assert!(zero.check().unwrap_err().to_string().starts_with("rate=0: must be 1"));
    }

    #[test]
    fn unsupported_options_of_transfers_are_rejected() {
        for (options, expected) in [
            ("--keys 15", "a multiple of ten keys"),
            ("--accounts-per-transfer 11", "2 to 10 accounts"),
            ("--no-preload", "does not support --no-preload"),
            ("--probe", "does not support --history, --aftermath or probes"),
        ] {
            let words = ["run", "--workload", "transfers"].into_iter().chain(options.split(' '));
            let run = Line::try_parse_from(words).unwrap().run.run().unwrap();
            assert!(run.check().unwrap_err().to_string().contains(expected), "{options}");
        }
    }

    /// What is done to which keys: a workload, parts of which may be changed; or a mix.
    #[test]
    fn the_work_has_a_name_or_is_said() {
        let run = |line: &str| {
            let words = ["run"].into_iter().chain(line.split_whitespace());
            Line::try_parse_from(words).map(|line| line.run.run().unwrap())
        };
        let shares = |run: &Run| [run.read_ratio, run.insert_ratio, run.rmw_ratio];
        let usual = run("").unwrap();
        assert_eq!((shares(&usual), usual.value_bytes), ([0.5, 0.0, 0.0], 1024));
        let d = run("--workload d --value-bytes 100..4KiB").unwrap();
        assert_eq!((shares(&d), d.distribution), ([0.95, 0.05, 0.0], Distribution::Latest));
        assert_eq!((d.value_bytes, d.value_bytes_max), (100, Some(4096)));
        let own = run("--mix read=70,update=20,rmw=5,insert=5 --dist hotspot").unwrap();
        assert_eq!(shares(&own), [0.7, 0.05, 0.05]);
        for (refused, why) in [
            ("--workload e", "keys have no neighbours"),
            ("--workload g", "there are a, b, c, d and f"),
            ("--workload a --read-ratio 1", "cannot be used with"),
            ("--mix read=70", "100 %"),
        ] {
            let error = run(refused).unwrap_err().to_string();
            assert!(error.contains(why), "{refused}: {error}");
        }
    }
}
