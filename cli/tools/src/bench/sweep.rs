//! `atoll bench sweep`: which n, r and w to choose, measured.

use std::{path::PathBuf, str::FromStr, time::Duration};

use atoll_bench::{Run, Sweep, SweepSkipped, parse::count};
use atoll_client::QuorumRequest;
use clap::Args;

use super::{failed, interrupt, print, sheet::Sheet, workload::WorkloadArgs};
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
    /// Continue past the knee and report goodput, rejections, CPU and memory for each rate
    #[arg(long)]
    overload: bool,
    #[command(flatten)]
    workload: WorkloadArgs,
    /// Draw it: one page with what each setting costs and gives
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

pub const HELP: &str = "\
Examples:
  atoll bench sweep                          all r and w of all copies
  atoll bench sweep --strict -r 1,2 -w 2..3  four of them, and only owners may answer
  atoll bench sweep --workload b --for 10s   for a load that reads
  atoll bench sweep --overload --for 10s     up to four times the load that the cluster can serve
  atoll bench sweep --html sweep.html        as a page, too
  atoll bench sweep -o json > sweep.json     for programs, and for `atoll bench show`

Each setting gets the same work at rising rates. The figures of its row are those at the knee: the rate with the most
throughput per latency. A star stands before settings that no other one beats: none is as good in every respect and
better in one. Fresh are reads that show a write acknowledged before them; ~ means that there were too few reads to be sure.
Combinations that cannot be, such as r above n, are skipped and named.

--overload runs 0.5, 1, 2, 4 and again 0.5 times the closed-loop throughput, or --rates in the given order; r and w
default to a majority. Client-side throttling is off at the highest rate. After each rate, up to 1000 keys are read back
from all owners, and a lost write fails the sweep. Do not use it on a cluster that serves other clients.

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
    let sweep = args.sweep()?;
    let profile = crate::request::profile(cluster)?;
    let page = html.as_deref().map(Sheet::any_file).transpose()?;
    let say = |what| eprintln!("\x1b[2m{what}\x1b[0m");
    let report = atoll_bench::sweep(&sweep, &profile, interrupt(), say).await.map_err(failed)?;
    print::sweep(&report, format);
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
    fn sweep(self) -> Result<Sweep, Failed> {
        let base = Run {
            length: self.length,
            warmup: WARMUP,
            keys: 1000,
            quorum: QuorumRequest {
                sloppy: self.strict.then_some(false),
                ..QuorumRequest::default()
            },
            ..Run::default()
        };
        let work = self.workload.apply(base)?;
        if matches!(work.requests, atoll_bench::Requests::Transfers { .. }) {
            let what = "cannot sweep transfers: they use a strong bucket, which has no R and W";
            return Err(Failed::refused(what).hint("atoll bench run --workload transfers --rate N"));
        }
        let counts = |counts: Option<Counts>| counts.map_or_else(Vec::new, |Counts(all)| all);
        let (n, r, w) = (counts(self.n), counts(self.r), counts(self.w));
        let mut rates = self.rates;
        if !self.overload {
            rates.sort_unstable();
        }
        Ok(Sweep { work, n, r, w, rates, overload: self.overload })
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
