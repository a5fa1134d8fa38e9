//! `atoll tune`: which r and w meet your wishes, by what the nodes measure just now.
//!
//! The search is `atoll-bench`'s; here wishes are read, the bucket is found, and the advice is said: what to choose, what to
//! expect of it, why nothing cheaper will do, and what could give way if nothing does.

use std::{sync::Arc, time::Duration};

use atoll_bench::{Candidate, Heard, Reader, Safety, Wish, Wishes, candidates, loosened};
use atoll_client::{
    Client, Level, Options, QuorumRequest, Tolerance, View,
    bucket::{Alteration, Definition, Properties},
};
use atoll_ring::Quorum;
use clap::Args as ClapArgs;
use rand::{SeedableRng as _, rngs::SmallRng};
use serde::Serialize;
use tokio::task::spawn_blocking;

use crate::{
    bench::model::{ms, percent, unmeasured},
    exit::{Exit, Failed, Result},
    failure::unanswered,
    output::{self, Format},
    request::connect,
    stdio,
};

/// Which r and w meet your wishes, by what the nodes measure just now.
///
/// Tries every r and w of the bucket and recommends the one that costs the nodes least: a read asks r owners, a write goes to
/// all of them whatever w is.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll tune                                        99.9 % fresh within 10 ms, one node may fail
  atoll tune --fresh 99% --within 0ms --read-p99 2ms
  atoll tune --fresh 100% --within 0ms              what it costs never to be stale
  atoll tune --apply carts                          make it what requests find in this bucket
  atoll tune --watch                                again every 10 s

The nodes know what there was traffic for, and what the last thousand requests or so were like:
ask while the load is on that you have in mind. The model behind it knows of no failures; check
it with `atoll bench run -r R -w W --probe`.
Exits 1 if nothing meets all wishes.")]
pub struct Args {
    /// Share of reads that shall show a write ...
    #[arg(long, value_name = "PERCENT", default_value = "99.9%", value_parser = share)]
    fresh: f64,

    /// ... if they are sent so long after its acknowledgement
    #[arg(long, value_name = "TIME", default_value = "10ms", value_parser = humantime::parse_duration)]
    within: Duration,

    /// 99 % of reads shall take no longer [default: any time]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    read_p99: Option<Duration>,

    /// 99 % of writes shall take no longer [default: any time]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    write_p99: Option<Duration>,

    /// Whichever so many nodes fail: every key can be read and written, and no acknowledged write is lost
    #[arg(long, value_name = "NODES", default_value_t = 1)]
    survive: u8,

    /// The bucket that it is for: its copies and its other choices stay as they are
    #[arg(long, value_name = "NAME", default_value = "default")]
    bucket: String,

    /// Make it what requests find in this bucket, as `atoll bucket alter` does
    #[arg(long, value_name = "BUCKET", conflicts_with = "bucket")]
    apply: Option<String>,

    /// Go on, and look again every so often: a line each time. It changes nothing
    #[arg(long, value_name = "EVERY", num_args = 0..=1, default_missing_value = "10s", conflicts_with = "apply",
          value_parser = humantime::parse_duration)]
    watch: Option<Duration>,
}

/// What one look has found.
#[derive(Serialize)]
struct Advice {
    schema: &'static str,
    bucket: String,
    n: u8,
    /// Nodes that told their latencies.
    told_by: usize,
    /// `None` if nothing meets all wishes.
    best: Option<Row>,
    /// All there are, the cheapest first.
    settings: Vec<Row>,
    /// If nothing does: what would have to give way, alone, and for which setting.
    instead: Vec<Instead>,
    /// Whether it is now what requests find in the bucket.
    applied: bool,
}

#[derive(Clone, Serialize)]
struct Row {
    r: u8,
    w: u8,
    /// Share of reads, 0 to 1, that show a write after the wished time.
    fresh: f64,
    /// After how long the wished share is fresh.
    fresh_after_ms: f64,
    read_p99_ms: f64,
    write_p99_ms: f64,
    may_fail: u8,
    /// Why it will not do; empty if it does.
    fails: Vec<String>,
}

#[derive(Serialize)]
struct Instead {
    /// The option as it would have to be.
    loosen: String,
    r: u8,
    w: u8,
}

/// Runs the command.
pub async fn run(args: Args, cluster: Option<&str>, format: Format) -> Result<()> {
    let client = Arc::new(connect(cluster).await?);
    let done = match args.watch {
        None => once(&args, &client, format).await,
        Some(every) => watch(&args, &client, every, format).await,
    };
    client.close().await;
    done
}

async fn once(args: &Args, client: &Arc<Client>, format: Format) -> Result<()> {
    let mut advice = advise(args, client).await?;
    if let (Some(name), Some(best)) = (&args.apply, &advice.best) {
        apply(client, name, best).await?;
        advice.applied = true;
    }
    match format {
        Format::Json => output::json(&advice),
        Format::Plain => println_rows(&advice, format),
        Format::Table => tell(args, &advice),
    }
    match advice.best {
        Some(_) => Ok(()),
        None => Err(Failed::silent(Exit::Other)),
    }
}

/// A line whenever it has looked; until somebody ends it.
async fn watch(args: &Args, client: &Arc<Client>, every: Duration, format: Format) -> Result<()> {
    let mut before = None;
    loop {
        let advice = advise(args, client).await?;
        let now = advice.best.as_ref().map(|best| (best.r, best.w));
        if !stdio::is_open() {
            return Ok(());
        }
        let news = if before.is_some_and(|before| before != now) { "   changed" } else { "" };
        before = Some(now);
        match (format, &advice.best) {
            (Format::Json, _) => output::json_line(&advice),
            (Format::Table | Format::Plain, Some(best)) => {
                println!("r={} w={}   {}{news}", best.r, best.w, best.expectation(args));
            }
            (Format::Table | Format::Plain, None) => {
                println!("nothing meets all wishes{news}");
            }
        }
        tokio::select! { biased;
            _ = tokio::signal::ctrl_c() => return Err(Failed::silent(Exit::Interrupted)),
            () = tokio::time::sleep(every) => {}
        }
    }
}

async fn advise(args: &Args, client: &Arc<Client>) -> Result<Advice> {
    let bucket = args.apply.as_ref().unwrap_or(&args.bucket);
    let (_, definition) = client.bucket_named(bucket).await.map_err(unanswered)?;
    let mut heard = Heard::default();
    heard.listen(client).await;
    let view = client.view();
    let Definition { n, properties, .. } = definition;
    let safety = match properties.dw {
        Some(Level::Count(0)) => Safety::Written,
        Some(_) | None => Safety::Durable,
    };
    let world = heard.world(&view, n, safety, Reader::Owner).map_err(unmeasured)?;
    let wishes = args.wishes();
    // elsewhere, so that the connections stay alive however long it takes: the advice may have to be written down
    let reckoned = spawn_blocking(move || {
        let may_fail = |r, w| may_fail(&view, &properties, n, r, w);
        candidates(&world, &wishes, may_fail, &mut SmallRng::seed_from_u64(1))
    });
    let all = reckoned.await.expect("reckoning does not panic");
    let settings: Vec<Row> = all.iter().map(|candidate| Row::of(candidate, args)).collect();
    let best = settings.iter().find(|row| row.fails.is_empty()).cloned();
    let instead = match best {
        Some(_) => Vec::new(),
        None => loosened(&all).into_iter().map(|(wish, it)| Instead::of(wish, it)).collect(),
    };
    Ok(Advice {
        schema: "atoll.tune/v1",
        bucket: bucket.clone(),
        n,
        told_by: heard.nodes(),
        best,
        settings,
        instead,
        applied: false,
    })
}

/// How many nodes may fail with the bucket's other choices, whichever they are; `None` if these do not go together.
fn may_fail(view: &View, properties: &Properties, n: u8, r: u8, w: u8) -> Option<u8> {
    let asked = QuorumRequest {
        r: Some(Level::Count(r)),
        w: Some(Level::Count(w)),
        ..QuorumRequest::default()
    };
    let quorum = Quorum::new(&properties.fill(&asked, n), n).ok()?;
    let of_partition = |partition| {
        let owners = view.owners(partition);
        let fallbacks = view.members().len().saturating_sub(owners.first(n).all().len());
        let Tolerance { read, write, loss } = Tolerance::of(owners, &quorum, fallbacks, |_| false);
        Some(read?.min(write?).min(loss.running))
    };
    view.partitions().all().map(of_partition).min().flatten()
}

async fn apply(client: &Client, name: &str, best: &Row) -> Result<()> {
    let (id, _) = client.bucket_named(name).await.map_err(unanswered)?;
    let set = Properties {
        r: Some(Level::Count(best.r)),
        w: Some(Level::Count(best.w)),
        ..Properties::default()
    };
    let options = Options { timeout: Some(Duration::from_secs(5)), ..Options::default() };
    let alteration = Alteration { set, unset: Vec::new() };
    client.alter_bucket(id, alteration, &options).await.map_err(unanswered)?;
    Ok(())
}

fn tell(args: &Args, advice: &Advice) {
    let Advice { bucket, n, told_by, best, settings, instead, applied, .. } = advice;
    match best {
        Some(best) => {
            println!("\x1b[1mr={} w={}\x1b[0m   for `{bucket}`, n={n}", best.r, best.w);
            println!("expected: {}", best.expectation(args));
            let cheaper = settings.iter().take_while(|row| !row.fails.is_empty()).last();
            println!(
                "{}",
                match cheaper {
                    None => "no other setting costs the nodes less".to_owned(),
                    Some(row) => format!(
                        "the next cheaper, r={} w={}, will not do: {}",
                        row.r,
                        row.w,
                        row.fails.join("; ")
                    ),
                }
            );
        }
        None => {
            println!("\x1b[1mnothing meets all wishes\x1b[0m   for `{bucket}`, n={n}");
            for Instead { loosen, r, w } in instead {
                println!("with {loosen} it could be r={r} w={w}");
            }
            if instead.is_empty() {
                println!("more than one of them would have to give way");
            }
        }
    }
    println!("by what {told_by} nodes have measured lately\n");
    println_rows(advice, Format::Table);
    if let Some(best) = best {
        let Row { r, w, .. } = best;
        match applied {
            true => println!("\nrequests to `{bucket}` now find r={r} w={w}"),
            false => println!(
                "\nmake it the default: atoll bucket alter {bucket} -r {r} -w {w}; check it: atoll bench run -r {r} -w {w} --probe"
            ),
        }
    }
}

fn println_rows(advice: &Advice, format: Format) {
    let headings = [
        "r",
        "w",
        "fresh in time %",
        "wished share after ms",
        "read p99",
        "write p99",
        "may fail",
        "",
    ];
    let cells = |row: &Row| {
        vec![
            row.r.to_string(),
            row.w.to_string(),
            percent(row.fresh),
            ms(row.fresh_after_ms),
            ms(row.read_p99_ms),
            ms(row.write_p99_ms),
            row.may_fail.to_string(),
            if row.fails.is_empty() { "meets all".into() } else { row.fails.join("; ") },
        ]
    };
    output::rows(format, &headings, &advice.settings.iter().map(cells).collect::<Vec<_>>());
}

impl Args {
    fn wishes(&self) -> Wishes {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        Wishes {
            fresh: self.fresh,
            within_ms: ms(self.within),
            read_p99_ms: self.read_p99.map_or(f64::INFINITY, ms),
            write_p99_ms: self.write_p99.map_or(f64::INFINITY, ms),
            survive: self.survive,
        }
    }
}

impl Row {
    fn of(candidate: &Candidate, args: &Args) -> Row {
        let &Candidate { r, w, fresh, fresh_after_ms, read_p99_ms, write_p99_ms, may_fail, .. } =
            candidate;
        let why = |wish: &Wish| match wish {
            Wish::Fresh => {
                format!("{} % are fresh only after {} ms", percent(args.fresh), ms(fresh_after_ms))
            }
            Wish::ReadP99 => format!("reads take {} ms", ms(read_p99_ms)),
            Wish::WriteP99 => format!("writes take {} ms", ms(write_p99_ms)),
            Wish::Survive => match may_fail {
                0 => "no node may fail".into(),
                may_fail => format!("only {may_fail} may fail"),
            },
        };
        let fails = candidate.unmet.iter().map(why).collect();
        Row { r, w, fresh, fresh_after_ms, read_p99_ms, write_p99_ms, may_fail, fails }
    }

    fn expectation(&self, args: &Args) -> String {
        format!(
            "{} % fresh within {}, reads {} ms and writes {} ms at p99, {} may fail",
            percent(self.fresh),
            humantime::format_duration(args.within),
            ms(self.read_p99_ms),
            ms(self.write_p99_ms),
            match self.may_fail {
                1 => "1 node".to_owned(),
                nodes => format!("{nodes} nodes"),
            },
        )
    }
}

impl Instead {
    fn of(wish: Wish, candidate: &Candidate) -> Instead {
        // a little more than was expected, so that the same search finds it
        let above = |time: f64| format!("{}ms", (time * 1.05).ceil());
        let loosen = match wish {
            Wish::Fresh => format!("--within {}", above(candidate.fresh_after_ms)),
            Wish::ReadP99 => format!("--read-p99 {}", above(candidate.read_p99_ms)),
            Wish::WriteP99 => format!("--write-p99 {}", above(candidate.write_p99_ms)),
            Wish::Survive => format!("--survive {}", candidate.may_fail),
        };
        Instead { loosen, r: candidate.r, w: candidate.w }
    }
}

/// A share as people say it: 99.9%, or 99.9.
fn share(text: &str) -> Result<f64, String> {
    let number = text.strip_suffix('%').unwrap_or(text).trim().parse::<f64>();
    match number {
        Ok(percent) if percent > 0.0 && percent <= 100.0 => Ok(percent / 100.0),
        Ok(_) | Err(_) => Err("a share above 0 and up to 100 %, such as 99.9%".into()),
    }
}
