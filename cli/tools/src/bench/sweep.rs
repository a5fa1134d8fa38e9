//! `atoll bench sweep`: which n, r and w to choose, measured.

use std::{path::PathBuf, str::FromStr, time::Duration};

use atoll_bench::{Distribution, Run, Sweep, SweepSkipped, Workload};
use atoll_client::QuorumRequest;
use clap::Args;

use super::{
    failed, interrupt, print,
    sheet::Sheet,
    units::{Sizes, count, sizes},
    words::distribution,
};
use crate::{
    exit::{Exit, Failed},
    output::Format,
};

/// What to sweep over.
#[derive(Debug, Args)]
pub struct SweepArgs {
    /// Owners taking part: 3, or 2,3, or 1..3 [default: all copies]
    #[arg(short, value_name = "N")]
    n: Option<Counts>,
    /// Answers a read needs [default: 1 to n]
    #[arg(short, value_name = "R")]
    r: Option<Counts>,
    /// Acknowledgements a write needs [default: 1 to n]
    #[arg(short, value_name = "W")]
    w: Option<Counts>,
    /// Only owners count, in all settings; without it fallbacks may stand in, and no setting is strict
    #[arg(long)]
    strict: bool,
    /// Operations per second to try: 1k,2k,4k [default: 25 % to 120 % of what a closed loop reaches]
    #[arg(long, value_name = "RATES", value_delimiter = ',', value_parser = count)]
    rates: Vec<u32>,
    /// How long to measure each rate
    #[arg(long = "for", value_name = "TIME", default_value = "3s", value_parser = humantime::parse_duration)]
    length: Duration,
    /// How many keys; 100k is understood
    #[arg(long, value_name = "K", default_value = "1000", value_parser = count)]
    keys: u32,
    /// Size of a value, such as 64KiB; or of the smallest and the largest: 100..4KiB [default: 1024]
    #[arg(long, value_name = "BYTES", value_parser = sizes)]
    value_bytes: Option<Sizes>,
    /// A workload of YCSB: a, b, c, d or f
    #[arg(long, value_name = "NAME")]
    workload: Option<Workload>,
    /// Share of reads, the rest are updates [default: 0.5]
    #[arg(long, value_name = "SHARE", conflicts_with = "workload")]
    read_ratio: Option<f64>,
    /// Which keys are wanted more often: uniform, zipf, scrambled, latest, hotspot or hotspot:80/20 [default: uniform]
    #[arg(long, value_name = "HOW", value_parser = distribution)]
    dist: Option<Distribution>,
    /// Draw it: one page with what each setting costs and gives
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

pub const HELP: &str = "\
Examples:
  atoll bench sweep                          all r and w of all copies
  atoll bench sweep --strict -r 1,2 -w 2..3  four of them, and only owners may answer
  atoll bench sweep --workload b --for 10s   for a load that reads
  atoll bench sweep --html sweep.html        as a page, too
  atoll bench sweep -o json > sweep.json     for programs, and for `atoll bench show`

Each setting gets the same work at rising rates. The figures of its row are those at the knee: the rate with the most
throughput per latency. A star stands before settings that no other one beats: none is as good in every respect and
better in one. Fresh are reads that show a write acknowledged before them; ~ means that there were too few reads to be sure.
Combinations that cannot be, such as r above n, are skipped and named.

Exit codes: 0 measured, 1 nothing could be measured, 2 refused, 4 cannot connect, 5 some settings failed, 130 interrupted
(after the last two, what was measured until then is printed).";

/// Whole numbers: `2`, `1,3` or `1..3`, which includes the 3.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Counts(Vec<u8>);

impl FromStr for Counts {
    type Err = String;

    fn from_str(text: &str) -> Result<Counts, String> {
        let number = |text: &str| text.parse::<u8>().map_err(|_| "such as 2, or 1,3, or 1..3");
        let mut all = Vec::new();
        for part in text.split(',') {
            match part.split_once("..") {
                Some((first, last)) => all.extend(number(first)?..=number(last)?),
                None => all.push(number(part)?),
            }
        }
        if all.is_empty() {
            Err("the first number is above the last".into())
        } else {
            Ok(Counts(all))
        }
    }
}

/// Measures all settings and prints them.
pub async fn sweep(args: SweepArgs, cluster: Option<&str>, format: Format) -> Result<(), Failed> {
    let html = args.html.clone();
    let sweep = args.sweep();
    let profile = crate::request::profile(cluster)?;
    let page = html.as_deref().map(Sheet::any_file).transpose()?;
    let say = |what| eprintln!("\x1b[2m{what}\x1b[0m");
    let report = atoll_bench::sweep(&sweep, &profile, interrupt(), say).await.map_err(failed)?;
    print::sweep::sweep(&report, format);
    if let Some(sheet) = page {
        sheet.write(&atoll_bench::sweep_page(&report))?;
    }
    let failed: Vec<_> = report.skipped.iter().filter(|it| it.failed).collect();
    match (report.interrupted, report.rows.is_empty(), failed.first()) {
        (true, _, _) => Err(Failed::silent(Exit::Interrupted)),
        (false, true, _) => Err(Failed::new(Exit::Other, "no setting could be measured")),
        (false, false, Some(SweepSkipped { n, r, w, why, .. })) => {
            let what =
                format!("{} settings failed, the first n={n} r={r} w={w}: {why}", failed.len());
            Err(Failed::new(Exit::Degraded, what).hint("atoll status"))
        }
        (false, false, None) => Ok(()),
    }
}

impl SweepArgs {
    fn sweep(self) -> Sweep {
        let mut work = Run {
            length: self.length,
            warmup: WARMUP,
            keys: self.keys,
            quorum: QuorumRequest {
                sloppy: self.strict.then_some(false),
                ..QuorumRequest::default()
            },
            ..Run::default()
        };
        if let Some(workload) = self.workload {
            workload.set(&mut work);
        }
        if let Some(Sizes { min, max }) = self.value_bytes {
            (work.value_bytes, work.value_bytes_max) = (min, max);
        }
        work.read_ratio = self.read_ratio.unwrap_or(work.read_ratio);
        work.distribution = self.dist.unwrap_or(work.distribution);
        let counts = |counts: Option<Counts>| counts.map_or_else(Vec::new, |Counts(all)| all);
        let (n, r, w) = (counts(self.n), counts(self.r), counts(self.w));
        let mut rates = self.rates;
        rates.sort_unstable();
        Sweep { work, n, r, w, rates }
    }
}

/// Connections are opened anew for each rate; the keys are warm from the one before.
const WARMUP: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_lists_or_ranges() {
        for (text, expected) in
            [("2", &[2][..]), ("1,3", &[1, 3]), ("1..3", &[1, 2, 3]), ("1,3..4", &[1, 3, 4])]
        {
            assert_eq!(text.parse(), Ok(Counts(expected.into())), "{text}");
        }
        for wrong in ["", "a", "1,", "1..", "3..1", "-1", "256"] {
            assert!(wrong.parse::<Counts>().is_err(), "{wrong}");
        }
    }
}
