//! `atoll keys`: which keys of a bucket have a value, a page at a time.

use atoll_output::key::{self, page_text, parse_page};
use atoll_wire::bucket::DEFAULT_BUCKET;
use bytes::Bytes;
use clap::Args as ClapArgs;
use indicatif::{ProgressBar, ProgressStyle};

use crate::{
    exit::{Failed, Result},
    name::Name,
    output::{self, Format},
    receipt::{self, Asked},
    request::{Choices, connect},
    stdio,
};

/// List the keys of a bucket that have a value.
///
/// A full scan: keys have no order in a ring, so all partitions are gone through, whatever the prefix is. A page costs at most
/// some 20,000 rows and may hold few keys. It is no snapshot: what is written behind the page is missing.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll keys                                    the first page of the bucket `default`
  atoll keys --prefix cart: --all               all of them, page after page
  atoll keys --bucket tags --page TOKEN         goes on where a page ended
  atoll keys --all -o plain | wc -l
  atoll keys --prefix tmp: --all | while read -r key; do atoll del \"$key\"; done
  atoll keys --prefix tmp: --all -0 | xargs -0 -n 1 atoll del --

Without -0 xargs takes a key with a space or a quote for other keys: use -0.
A key that does not fit into a line, or that would be taken for something else, is printed as %%tmp%0Aa:
behind %% each %XX is the byte XX. Every command takes a key in this form, too.")]
pub struct Args {
    /// Only keys that begin so
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: Name,

    /// Where to go on: the token that the page before ended with
    #[arg(long, value_name = "TOKEN", value_parser = parse_page)]
    page: Option<Bytes>,

    /// Most keys in a page, 1 to 1000
    #[arg(long, value_name = "KEYS", default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,

    /// Go on to the end
    #[arg(long)]
    all: bool,

    /// End each key with NUL instead of a line end, and print its bytes as they are; only those that begin with %% or hold NUL
    /// are escaped
    #[arg(short = '0', long)]
    null: bool,

    #[command(flatten)]
    choices: Choices,
}

/// Runs the command.
pub async fn run(args: Args, cluster: Option<&str>, format: Format) -> Result<()> {
    let options = args.choices.options()?;
    args.choices.without_session()?;
    if args.null && format == Format::Json {
        return Err(Failed::refused("--null ends keys in a list, and JSON has none"));
    }
    let client = connect(cluster).await?;
    let progress = if args.all { progress() } else { ProgressBar::hidden() };
    let (mut keys, mut found, mut scanned, mut page) = (Vec::new(), false, 0, args.page);
    let listed = loop {
        let prefix = args.prefix.as_bytes();
        let listed = client.keys(prefix, page.as_ref(), args.limit.into(), &options).await;
        let listed = match listed {
            Ok(listed) => listed,
            Err(error) => {
                progress.finish_and_clear();
                client.close().await;
                let failed = receipt::failure(Asked::Read, &error);
                return Err(match page.filter(|_| args.all) {
                    Some(page) => failed.hint(format!("go on with --page {}", page_text(&page))),
                    None => failed,
                });
            }
        };
        progress.set_length(listed.partitions.into());
        progress.set_position(listed.partitions_done.into());
        scanned += u64::from(listed.scanned);
        match format {
            Format::Json => keys.extend_from_slice(&listed.keys),
            Format::Table | Format::Plain => progress.suspend(|| {
                listed.keys.iter().map(Name::from).for_each(|key| match args.null {
                    // a terminal would obey some bytes
                    true if !stdio::is_terminal() => {
                        stdio::raw(&[&key.before_nul()[..], b"\0"].concat());
                    }
                    true => stdio::raw(format!("{key}\0").as_bytes()),
                    false => println!("{key}"),
                });
            }),
        }
        page = listed.next.clone();
        found |= !listed.keys.is_empty();
        // a page may be empty, and who asks for one wants to see keys
        if (found && !args.all) || page.is_none() || !stdio::is_open() {
            break listed;
        }
    };
    progress.finish_and_clear();
    client.close().await;
    let next = listed.next.as_ref().map(page_text);
    if format == Format::Json {
        let bucket = options.bucket.as_deref().unwrap_or(DEFAULT_BUCKET);
        output::json(&key::list(bucket, &args.prefix, &keys, scanned, &listed));
    } else {
        let (done, all) = (listed.partitions_done, listed.partitions);
        eprintln!("\x1b[2m{done} of {all} partitions, {scanned} rows looked at\x1b[0m");
        if let Some(next) = next {
            eprintln!("\x1b[2mmore: --page {next}\x1b[0m");
        }
    }
    Ok(())
}

fn progress() -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:30} {pos} of {len} partitions  {eta} left");
    ProgressBar::new(1).with_style(style.expect("a good template"))
}
