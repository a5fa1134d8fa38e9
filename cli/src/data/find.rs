//! `atoll find`: queries a secondary index.

use atoll_client::{ErrorCode, FindPage, IndexQuery, Range, ReadRepairMode};
use atoll_output::{
    buckets::LeftOutDocument,
    key::{page_text, parse_page},
    rows,
};
use atoll_wire::limits::ROWS_MAX;
use bytes::Bytes;
use clap::Args;

use crate::{
    CliResult, Context, Report,
    data::{get::repair_mode_parser, range::BoundFlags, session_client::SessionClient},
    name::{ByteName, RowName},
    request::RequestFlags,
    terminal::{
        failure::failure,
        output::{self, OutputFormat},
        reading, receipt, stdio,
    },
};

/// The arguments of `atoll find`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll bucket alter orders --add-index recent=/status,/created --add-index total=/total:number
  atoll find recent --bucket orders --eq open --reverse --limit 50     the newest open orders
  atoll find recent --bucket orders --eq open --prefix 2026-12 --all   those of December
  atoll find total --bucket orders --from 100 --to 500 -r all

Each --eq fixes the next part of the index, and the range or prefix applies to the part after them.
Rows are ordered by the indexed value, and then by key. A query visits every node, and each
partition must meet the level. It has ended only if no next page is reported: on stderr, or as
`next` in JSON. Several pages are not a snapshot. With --all, JSON output has one line per page.")]
pub struct FindArgs {
    /// Name of the secondary index
    index: String,
    /// Exact value of the next part of the index; may be repeated
    #[arg(long = "eq", value_name = "VALUE", allow_negative_numbers = true)]
    equal: Vec<ByteName>,
    #[command(flatten)]
    bounds: BoundFlags,
    /// Read in descending order; the bounds keep their meaning
    #[arg(long)]
    reverse: bool,
    /// Maximum size of a page, from 1 to 1000 [default: 100, or 1000 if all pages are read]
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
    /// Page token printed by the previous page of the same query
    #[arg(long, value_name = "TOKEN", value_parser = parse_page, allow_hyphen_values = true)]
    page: Option<Bytes>,
    /// Read all pages
    #[arg(long)]
    all: bool,
    /// Print only the keys and sort keys
    #[arg(long)]
    keys_only: bool,
    /// Read repair mode [default: the bucket's mode, or async]
    #[arg(long, value_name = "MODE", value_parser = repair_mode_parser(), hide_short_help = true)]
    repair: Option<ReadRepairMode>,
    #[command(flatten)]
    request_flags: RequestFlags,
}

/// Prints all pages, or the first one that has rows.
pub async fn run(args: FindArgs, cx: &Context) -> CliResult<Report> {
    args.request_flags.reject_session()?;
    let mut session = SessionClient::connect(&args.request_flags, cx).await?;
    session.options.repair = args.repair;
    let all = args.all;
    let format = cx.format;
    let mut query = IndexQuery::new(&args.index)
        .with_arguments(args.equal.iter().map(ByteName::bytes).collect(), args.bounds.arguments())
        .reverse(args.reverse)
        .keys_only(args.keys_only)
        .limit(args.limit.unwrap_or(if all { ROWS_MAX } else { Range::DEFAULT_LIMIT }))
        .page(args.page);
    let class = session.read_class().await;
    let mut is_first = true;
    let mut resume_hint = None;
    loop {
        let find = async || session.client.find(&query, &session.options).await;
        let page =
            session.retry_while_overloaded(find).await.map_err(|error| match error.code() {
                Some(ErrorCode::BadRange) => failure(class, &error).hint("see `atoll find --help`"),
                _ => failure(class, &error).hint_if(resume_hint),
            })?;
        let is_last = page.next.is_none() || (!all && !page.rows.is_empty());
        match format {
            OutputFormat::Json if all => output::json_line(&rows::found(&args.index, &page, false)),
            OutputFormat::Json if is_last => output::json(&rows::found(&args.index, &page, false)),
            _ if page.rows.is_empty() => {}
            _ => print_rows(&page, args.keys_only, std::mem::take(&mut is_first), format),
        }
        let next = page.next.as_ref().map(page_text);
        if is_last || !stdio::is_open().await {
            let next = next.filter(|_| !all && format != OutputFormat::Json);
            let is_empty = is_first && format == OutputFormat::Table;
            let left_out = LeftOutDocument::new(page.left_out).filter(|_| is_first);
            return Ok(Report::default()
                .notes(is_empty.then(|| output::dim("no rows match")))
                .remarks(left_out.map(|counts| format!("index {}: {counts}", args.index)))
                .notes(receipt::notes_for_query(&page.receipt, &session.output))
                .notes(next.map(|next| output::dim(format!("next page: --page {next}")))));
        }
        resume_hint = next.map(|next| format!("resume with --page {next}"));
        query = query.page(page.next);
    }
}

/// Prints the rows of a page. Only the first page of a table has headings.
fn print_rows(page: &FindPage, keys_only: bool, is_first: bool, format: OutputFormat) {
    let columns = [Some("KEY"), page.is_sorted.then_some("SORT"), (!keys_only).then_some("VALUE")];
    let rows = page.rows.iter().map(|found| {
        let name = RowName::new(&found.key, page.is_sorted.then_some(&found.row.sort_key));
        name.columns(found.row.value.as_ref().map(reading::single_line))
    });
    let format = if keys_only { OutputFormat::Plain } else { format };
    output::more_rows(
        format,
        &Vec::from_iter(columns.into_iter().flatten()),
        &Vec::from_iter(rows),
        is_first,
    );
}
