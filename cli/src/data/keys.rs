//! `atoll keys`: lists the keys of a bucket, page by page.

use atoll_client::KeysPage;
use atoll_output::{
    key,
    key::{page_text, parse_page},
};
use atoll_wire::bucket::DEFAULT_BUCKET;
use bytes::Bytes;
use clap::Args;
use indicatif::ProgressBar;

use crate::{
    CliError, CliResult, Context, Report,
    name::ByteName,
    request::RequestFlags,
    terminal::{
        failure::read_error,
        output::{self, OutputFormat},
        stdio,
    },
};

/// List the keys of a bucket.
///
/// Keys are not ordered, so this scans all partitions, even with --prefix. Each page scans at most
/// about 20,000 rows and may contain few keys. The listing is not a snapshot: keys written during
/// the scan may be missing.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll keys                                    first page of the bucket `default`
  atoll keys --prefix cart: --all               all pages
  atoll keys --bucket tags --page TOKEN         continue after a previous page
  atoll keys --all -o plain | wc -l
  atoll keys --prefix tmp: --all | while read -r key; do atoll del \"$key\"; done
  atoll keys --prefix tmp: --all -0 | xargs -0 -n 1 atoll del --

Always use -0 with xargs, which otherwise splits keys at spaces and quotes.
Keys that contain control characters or would be ambiguous are escaped, e.g. %%tmp%0Aa: after the
%% prefix, %XX is the byte XX. Every command accepts keys in this form.")]
pub struct KeysArgs {
    /// List only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: ByteName,

    /// Page token printed by the previous page
    #[arg(long, value_name = "TOKEN", value_parser = parse_page)]
    page: Option<Bytes>,

    /// Maximum number of keys per page, from 1 to 1000
    #[arg(long, value_name = "KEYS", default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,

    /// List all pages
    #[arg(long)]
    all: bool,

    /// Terminate keys with NUL instead of a newline, and escape only keys that start with %% or
    /// contain NUL
    #[arg(short = '0', long)]
    null: bool,

    #[command(flatten)]
    request_flags: RequestFlags,
}

/// Runs the command.
pub async fn run(args: KeysArgs, cx: &Context) -> CliResult<Report> {
    let options = args.request_flags.options()?;
    args.request_flags.reject_session()?;
    if args.null && cx.format == OutputFormat::Json {
        return Err(CliError::refused("--null cannot be used with JSON output"));
    }
    let client = cx.connect_in(options.quorum.datacenter, options.timeout).await?;
    let template = "{bar:30} {pos} of {len} partitions  {eta} left";
    let progress = if args.all { output::progress_bar(template) } else { ProgressBar::hidden() };
    let mut earlier = None;
    let mut has_keys = false;
    let mut page = args.page;
    let listed = loop {
        let prefix = args.prefix.as_bytes();
        let listed = client.keys(prefix, page.as_ref(), args.limit.into(), &options).await;
        let mut listed = listed.map_err(|error| {
            progress.finish_and_clear();
            let resume = page.as_ref().filter(|_| args.all).map(page_text);
            read_error(error).hint_if(resume.map(|page| format!("resume with --page {page}")))
        })?;
        output::show_progress(&progress, listed.partitions_done.into(), listed.partitions.into());
        has_keys |= !listed.keys.is_empty();
        if cx.format != OutputFormat::Json {
            let keys = std::mem::take(&mut listed.keys);
            progress.suspend(|| {
                keys.iter().map(ByteName::from).for_each(|key| match args.null {
                    // raw bytes are unsafe on a terminal
                    true if !stdio::is_terminal() => {
                        stdio::raw(&[&key.for_nul_separated_list()[..], b"\0"].concat());
                    }
                    true => stdio::raw(format!("{key}\0").as_bytes()),
                    false => println!("{key}"),
                });
            });
        }
        let listed = listed.appended_to(earlier);
        page = listed.next.clone();
        // skip empty pages, so that a single page always shows some keys
        if (has_keys && !args.all) || page.is_none() || !stdio::is_open().await {
            break listed;
        }
        earlier = Some(listed);
    };
    progress.finish_and_clear();
    if cx.format == OutputFormat::Json {
        let bucket = options.bucket.as_deref().unwrap_or(DEFAULT_BUCKET);
        return Ok(Report::new(&key::list(bucket, &args.prefix, &listed), "", ""));
    }
    let KeysPage { partitions_done, partitions, scanned, .. } = listed;
    let scan = format!("{partitions_done} of {partitions} partitions, {scanned} rows scanned");
    let next = listed.next.iter().map(|next| format!("next page: --page {}", page_text(next)));
    Ok(Report::default().notes([scan].into_iter().chain(next).map(output::dim)))
}
