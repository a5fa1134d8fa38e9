//! `atoll changes`: prints the change feed of a bucket.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use atoll_client::{ChangesPage, Client, ErrorCode, Filter, Options};
use atoll_output::{
    feed,
    feed::{parse_cursor, parse_part},
    key::page_text,
};
use bytes::Bytes;
use clap::Args;
use indicatif::ProgressBar;
use rustix::fs::Access;

use crate::{
    CliError, CliResult, Context, Report,
    admin::pki::files,
    data::pipeline::unblocked,
    name::{ByteName, RowName},
    terminal::{
        failure::check_retry,
        output::{self, OutputFormat},
        reading,
        receipt::{self, RequestClass},
        stdio,
    },
};

/// Print the rows of a bucket that have changed.
///
/// Prints the current state or the deletion of each row that has changed since the cursor, at least
/// once, and exits when it has caught up. Without a cursor, it begins with all rows. Intermediate
/// states may be left out. The bucket must have been created with --feed.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll changes --bucket chat --cursor chat.cursor          the changes since the last run
  atoll changes --bucket chat --follow -o json              one JSON line per page, until Ctrl-C
  atoll changes --bucket chat --key room:7 --prefix 2026    some rows of one key
  atoll changes --bucket settings --prefix app/ --from-now --follow
  atoll changes --bucket chat --part 2/8 --cursor part2     one of eight consumers

A line has the fields `put` or `del`, the key, the sort key in a sorted bucket, and the value.

The cursor file is replaced after each page has been printed. A reader of the output that can crash
should store the `cursor` of each JSON page itself, after it has applied the page.

Exits with 15 if the cursor may have missed a delete, because it is further behind than the
bucket's --feed-retention or the cluster has lost data. Discard your copy and the cursor file.")]
pub struct ChangesArgs {
    /// Bucket with a change feed
    #[arg(long, value_name = "NAME")]
    bucket: String,

    /// File that holds the position between runs; created if it does not exist
    #[arg(long, value_name = "FILE")]
    cursor: Option<PathBuf>,

    /// Wait for further changes, and retry after temporary errors
    #[arg(short, long)]
    follow: bool,

    /// Print only this key, with all its rows in a sorted bucket
    #[arg(long)]
    key: Option<ByteName>,

    /// Print only the keys with this prefix or, with --key, the sort keys with it
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: ByteName,

    /// Print only one of N disjoint parts of the keys, from 1/N to N/N
    #[arg(long, value_name = "NUMBER/N", value_parser = parse_part, conflicts_with = "key")]
    part: Option<(u16, u16)>,

    /// Skip the existing rows if there is no cursor yet
    #[arg(long)]
    from_now: bool,

    /// Maximum number of changes per page, from 1 to 1000
    #[arg(long, value_name = "CHANGES", default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
}

/// Runs the command.
pub async fn run(mut args: ChangesArgs, cx: &Context) -> CliResult<Report> {
    args.cursor = args.cursor.as_deref().map(resolve_cursor_file).transpose()?;
    let cursor = args.cursor.as_deref().map(load_cursor).transpose()?.flatten();
    let client = cx.connect().await?;
    // On a terminal, the changes themselves show the progress.
    let is_hidden = args.follow || stdio::is_terminal();
    let progress = if is_hidden { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
    let result = print_pages(&client, &args, cursor, cx.format, &progress).await;
    progress.finish_and_clear();
    result.map(|()| Report::default())
}

async fn print_pages(
    client: &Client,
    args: &ChangesArgs,
    cursor: Option<Bytes>,
    format: OutputFormat,
    progress: &ProgressBar,
) -> CliResult {
    let mut filter = args.key.as_ref().map_or_else(Filter::all, |key| Filter::key(key.as_bytes()));
    filter = filter.prefix(args.prefix.as_bytes()).skip_existing(args.from_now);
    if let Some((number, count)) = args.part {
        filter = filter.part(number, count);
    }
    let options = Options::in_bucket(&args.bucket);
    let mut follower = client.follow(&filter.limit(args.limit.into()), cursor, &options);
    let mut is_live = true;
    let mut count = 0;
    loop {
        let page = tokio::select! { biased;
            page = follower.next() => page,
            () = stdio::closed() => return Ok(()),
        };
        let was_live = std::mem::replace(&mut is_live, page.is_ok());
        let page = match page {
            Ok(page) => page,
            Err(error) => {
                let mut failed = receipt::failure(RequestClass::StrongRead, &error);
                if let Some(ErrorCode::WrongKind | ErrorCode::BadPage | ErrorCode::BadRange) =
                    error.code()
                {
                    failed = failed.hint("see `atoll changes --help`");
                }
                if !args.follow {
                    return Err(failed);
                }
                check_retry(&error, failed, was_live.then_some("retrying"))?;
                continue;
            }
        };
        if !was_live {
            output::warn("resumed reading the feed");
        }
        progress.suspend(|| show(&page, format));
        if !stdio::is_open().await {
            return Ok(()); // The cursor must not pass a page that was not written.
        }
        if let Some(path) = args.cursor.clone() {
            let text = page_text(&page.cursor) + "\n";
            unblocked(move || files::write(&path, &text, files::SECRET)).await?;
        }
        if page.caught_up && !args.follow {
            return Ok(());
        }
        count += page.changes.len();
        progress.set_message(format!("{count} changes"));
    }
}

/// Returns the file that `path` names after following symbolic links, even if it does not exist
/// yet. Fails if the file could not be replaced, so that no page is printed without a saved cursor.
fn resolve_cursor_file(path: &Path) -> CliResult<PathBuf> {
    const LINKS_MAX: usize = 40; // A cycle is reported when the file is read.
    let follow = |link: &PathBuf| Some(files::parent_dir(link).join(fs::read_link(link).ok()?));
    let chain = std::iter::successors(Some(path.to_owned()), follow).take(LINKS_MAX);
    let file = chain.last().unwrap_or_else(|| path.to_owned());
    let dir = files::parent_dir(&file);
    rustix::fs::access(dir, Access::WRITE_OK).map_err(|error| {
        let path = path.display();
        let dir = dir.display();
        CliError::refused(format!("cannot write the cursor file {path} in {dir}: {error}"))
            .hint("name a file in a writable directory")
    })?;
    Ok(file)
}

fn load_cursor(path: &Path) -> CliResult<Option<Bytes>> {
    let cursor = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => Err(error.to_string()),
        Ok(text) if text.trim().is_empty() => {
            let file = path.display();
            output::warn(format!("{file} is empty, so the feed restarts; discard any old copy"));
            Ok(None)
        }
        Ok(text) => parse_cursor(text.trim()),
    };
    cursor.map_err(|reason| {
        CliError::refused(format!("cannot read the cursor file {}: {reason}", path.display()))
            .hint("name another file to read the feed from the start")
    })
}

fn show(page: &ChangesPage, format: OutputFormat) {
    let separator = match format {
        OutputFormat::Json => return output::json_line(&feed::page(page)),
        OutputFormat::Plain => "\t",
        OutputFormat::Table => "  ",
    };
    for change in &page.changes {
        let action = if change.deleted { "del" } else { "put" };
        let value = (!change.deleted).then(|| reading::single_line(&change.value));
        let fields = RowName::new(&change.key, change.sort_key.as_ref()).columns(value);
        println!("{action}{separator}{}", fields.join(separator));
    }
}
