//! `atoll range`: reads or counts the rows of one key of a sorted bucket.

use atoll_client::{Range, RangeContent, RangePage, ReadRepairMode, RowValue};
use atoll_output::{
    key::{page_text, parse_page},
    rows,
};
use atoll_wire::limits::ROWS_MAX;
use bytes::Bytes;
use clap::Args;

use crate::{
    CliResult, Context, Report,
    data::{get::repair_mode_parser, session_client::SessionClient, transfer::TransferProgress},
    name::ByteName,
    request::{RequestFlags, StalenessFlags},
    terminal::{
        output::{self, OutputFormat},
        reading, receipt, stdio,
    },
};

/// The arguments of `atoll range`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll range room:7 --bucket chat --reverse --limit 20       the last 20 rows
  atoll range room:7 --bucket chat --prefix 2026-12 --all     all rows of December
  atoll range room:7 --bucket chat --from 2026-01 --to 2026-04 --count
  atoll range game:1 --bucket scores --by-value --reverse --limit 10

Sort keys compare as bytes, so pad numbers with zeros. A page can be shorter than --limit. The range
has ended only if no next page is reported: on stderr, or as `next` in JSON. Several pages are not a
snapshot. With --all, JSON output has one line per page.")]
pub struct RangeArgs {
    /// Key whose rows are read
    key: ByteName,
    #[command(flatten)]
    bounds: BoundFlags,
    #[command(flatten)]
    paging: PageFlags,
    /// Read all pages
    #[arg(long)]
    all: bool,
    /// Print only the sort keys
    #[arg(long, conflicts_with = "count")]
    keys_only: bool,
    /// Apply the bounds and the order to the indexed value instead of the sort key
    #[arg(long)]
    by_value: bool,
    /// Read all rows at one instant; the bucket must be strong and the range must fit in one page
    #[arg(long)]
    snapshot: bool,
    /// Read repair mode [default: the bucket's mode, or async]
    #[arg(long, value_name = "MODE", value_parser = repair_mode_parser(), hide_short_help = true)]
    repair: Option<ReadRepairMode>,
    #[command(flatten)]
    staleness: StalenessFlags,
    #[command(flatten)]
    request_flags: RequestFlags,
}

/// The options that select a range of rows.
#[derive(Args)]
pub struct BoundFlags {
    /// Lower bound of the range, inclusive [default: no bound]
    #[arg(long, allow_negative_numbers = true)]
    from: Option<ByteName>,
    /// Upper bound of the range, exclusive [default: no bound]
    #[arg(long, allow_negative_numbers = true)]
    to: Option<ByteName>,
    /// Select the range with this prefix, instead of giving bounds
    #[arg(long, allow_negative_numbers = true)]
    prefix: Option<ByteName>,
}

/// The options that decide how a range is read.
#[derive(Args)]
pub struct PageFlags {
    /// Read in descending order; the bounds keep their meaning
    #[arg(long)]
    reverse: bool,
    /// Maximum size of a page, from 1 to 1000 [default: 100, or 1000 if all pages are read]
    #[arg(long, value_name = "COUNT")]
    pub limit: Option<usize>,
    /// Page token printed by the previous page of the same range
    #[arg(long, value_name = "TOKEN", value_parser = parse_page, allow_hyphen_values = true)]
    page: Option<Bytes>,
    /// Print only the size of the range, which takes a scan of it
    #[arg(long, conflicts_with = "limit")]
    pub count: bool,
}

impl BoundFlags {
    /// Returns true if any of the options was given.
    pub fn is_present(&self) -> bool {
        self.from.is_some() || self.to.is_some() || self.prefix.is_some()
    }

    /// Returns `from`, `to` and `prefix`.
    pub fn arguments(&self) -> [Option<Bytes>; 3] {
        [&self.from, &self.to, &self.prefix].map(|name| name.as_ref().map(ByteName::bytes))
    }

    /// Returns the selected range.
    pub fn range(&self) -> CliResult<Range> {
        let [from, to, prefix] = self.arguments();
        Ok(Range::from_arguments(from, to, prefix)?)
    }
}

/// Runs the command.
pub async fn run(args: RangeArgs, cx: &Context) -> CliResult<Report> {
    let mut range = args.bounds.range()?;
    if args.keys_only {
        range = range.content(RangeContent::SortKeys);
    }
    if args.by_value {
        range = range.by_value();
    }
    if args.snapshot {
        range = range.snapshot();
    }
    let mut session = SessionClient::connect(&args.request_flags, cx).await?;
    session.options.repair = args.repair;
    args.staleness.apply(&mut session.options);
    session.conclude(Ok(read(&session, &args.key, range, &args.paging, args.all).await?.0))
}

/// Counts the rows, or prints all pages or the first one that has rows. Returns the rest of the
/// result and the number of rows.
pub async fn read(
    session: &SessionClient,
    key: &ByteName,
    range: Range,
    paging: &PageFlags,
    all: bool,
) -> CliResult<(Report, u64)> {
    let format = session.output.format;
    let limit = paging.limit.unwrap_or(if all { ROWS_MAX } else { Range::DEFAULT_LIMIT });
    let mut range = range.limit(limit).page(paging.page.clone());
    if paging.reverse {
        range = range.reverse();
    }
    if paging.count {
        let count = count(session, key, range.content(RangeContent::Count)).await?;
        let document = rows::counted(key, count, None, session.was_downgraded());
        return Ok((Report::new(&document, count, count), count));
    }
    let kind = atoll_client::public_kind(&session.bucket().await?);
    let mut total = 0;
    let mut resume_hint = None;
    loop {
        let mut page =
            session.range(key, &range).await.map_err(|error| error.hint_if(resume_hint))?;
        page.receipt.downgraded |= !all && session.was_downgraded(); // an earlier, empty page
        let is_last = page.next.is_none() || (!all && !page.rows.is_empty());
        match format {
            OutputFormat::Json if all => output::json_line(&rows::page(key, kind, &page, false)),
            OutputFormat::Json if is_last => output::json(&rows::page(key, kind, &page, false)),
            _ => print_rows(&page, total == 0, format),
        }
        total += page.count;
        let next = page.next.as_ref().map(page_text);
        if is_last || !stdio::is_open().await {
            let next = next.filter(|_| !all && format != OutputFormat::Json);
            let report = Report::default()
                .notes(receipt::notes_for_page(&page.receipt, &session.output))
                .notes(next.map(|next| output::dim(format!("next page: --page {next}"))));
            return Ok((report, total));
        }
        resume_hint = next.map(|next| format!("resume with --page {next}"));
        range = range.page(page.next);
    }
}

async fn count(session: &SessionClient, key: &ByteName, mut range: Range) -> CliResult<u64> {
    let mut total = 0;
    let mut progress = TransferProgress::for_rows("counted");
    loop {
        let page = session.range(key, &range).await?;
        total += page.count;
        if page.next.is_none() {
            progress.finish();
            return Ok(total);
        }
        progress.update(total, None);
        range = range.page(page.next);
    }
}

/// Prints the rows of a page. Only the first page of a table has headings.
fn print_rows(page: &RangePage, is_first: bool, format: OutputFormat) {
    let sort_key = |row: &RowValue| ByteName::from(&row.sort_key).to_string();
    if page.rows.iter().all(|row| row.value.is_none()) {
        return print!("{}", reading::terminated(page.rows.iter().map(sort_key)));
    }
    let value = |row: &RowValue| row.value.as_ref().map_or_default(reading::single_line);
    let rows: Vec<_> = page.rows.iter().map(|row| vec![sort_key(row), value(row)]).collect();
    output::more_rows(format, &["SORT", "VALUE"], &rows, is_first);
}
