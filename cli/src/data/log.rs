//! `atoll log`: totally ordered logs.

use atoll_client::{Log, LogEntry};
use atoll_output::{log, options::parse_operation, text};
use clap::{Args, Subcommand};

use crate::{
    CliError, CliResult, Context, Report,
    request::read_value,
    terminal::{
        failure::{check_retry, strong_read_error},
        output::{self, OutputFormat},
        receipt::{self, RequestClass},
        stdio,
    },
};

/// Append to and read totally ordered logs.
///
/// All readers see the same entries with the same numbers. Entry numbers increase but may have
/// gaps. A reader resumes after the last number that it has processed.
#[derive(Subcommand)]
#[command(after_help = "\
Examples:
  atoll log append orders 'two apples' --bucket logs
  atoll log read orders --bucket logs --after 12 --count 100
  atoll log follow orders --bucket logs --after 12 -o plain |
      while IFS=$(printf '\\t') read -r number order; do ./ship \"$order\" && echo $number > seen; done
  atoll log trim orders 1000 --bucket logs             delete all entries before entry 1000")]
pub enum LogCommand {
    /// Append an entry and print its number
    Append {
        #[command(flatten)]
        selector: LogSelector,
        /// Entry to append, or - to read it from stdin
        value: String,
        /// Operation ID for idempotent retries, up to 32 hex digits. Attempts with the same ID
        /// append one entry
        #[arg(long, value_name = "HEX", value_parser = parse_operation)]
        operation: Option<u128>,
    },
    /// Print the existing entries
    Read(LogRange),
    /// Print the existing entries and wait for new ones
    Follow(LogRange),
    /// Delete the entries before an entry number
    Trim {
        #[command(flatten)]
        selector: LogSelector,
        /// Number of the first entry to keep; one more than the last entry deletes all entries
        before: u64,
    },
}

/// The arguments that identify a log.
#[derive(Args)]
pub struct LogSelector {
    /// Log name
    name: String,

    /// Sorted strong bucket that stores the log
    #[arg(long, value_name = "NAME")]
    bucket: String,
}

/// The log and the range of its entries to read.
#[derive(Args)]
pub struct LogRange {
    #[command(flatten)]
    selector: LogSelector,
    /// Start after this entry. Exits with 15 if the log has no such entry, and with 16 if later
    /// entries were trimmed [default: start at the oldest entry]
    #[arg(long, value_name = "NUMBER")]
    after: Option<u64>,

    /// Stop after N entries
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

/// Runs the command.
pub async fn run(command: LogCommand, cx: &Context) -> CliResult<Report> {
    let (LogCommand::Append { selector, .. }
    | LogCommand::Read(LogRange { selector, .. })
    | LogCommand::Follow(LogRange { selector, .. })
    | LogCommand::Trim { selector, .. }) = &command;
    let refusal = CliError::refused("logs require a sorted strong bucket")
        .hint("atoll bucket create NAME --kind strong --sorted");
    let (client, options) = cx.connect_strong(&selector.bucket, refusal).await?;
    let log = client.log(&selector.name, &options);
    match &command {
        LogCommand::Append { value, operation, .. } => append(&log, value, *operation).await,
        LogCommand::Read(range) => read(&log, range, cx.format).await,
        LogCommand::Follow(range) => follow(&log, range, cx.format).await,
        LogCommand::Trim { before, .. } => trim(&log, *before).await,
    }
}

async fn append(log: &Log<'_>, value: &str, operation: Option<u128>) -> CliResult<Report> {
    let bytes = read_value(value)?;
    let appended = match operation {
        Some(operation_id) => log.append_once(bytes, operation_id).await,
        None => log.append(bytes).await,
    };
    let number = appended.map_err(|error| receipt::failure(RequestClass::StrongWrite, &error))?;
    let change = format!("appended as entry {number}");
    Ok(Report::new(&log::appended(number), number, &change).changed(change))
}

async fn trim(log: &Log<'_>, before: u64) -> CliResult<Report> {
    let deleted = log.trim(before).await;
    let deleted = deleted.map_err(|error| receipt::failure(RequestClass::StrongWrite, &error))?;
    let change = format!("deleted {deleted} {}", if deleted == 1 { "entry" } else { "entries" });
    Ok(Report::written(&log::trimmed(before, deleted), deleted, change))
}

async fn read(log: &Log<'_>, range: &LogRange, format: OutputFormat) -> CliResult<Report> {
    let mut after = log.position(range.after).await.map_err(strong_read_error)?;
    let mut remaining = range.count.unwrap_or(u64::MAX);
    let last = log.read(after, 0).await.map_err(strong_read_error)?.last;
    while remaining > 0 && after < last && stdio::is_open().await {
        let page = log.read(after, page_size(remaining)).await.map_err(strong_read_error)?;
        page.entries.iter().for_each(|entry| show(entry, format));
        after = page.after;
        remaining -= page.entries.len() as u64;
    }
    Ok(Report::default())
}

async fn follow(log: &Log<'_>, range: &LogRange, format: OutputFormat) -> CliResult<Report> {
    let mut after = range.after;
    let mut remaining = range.count.unwrap_or(u64::MAX);
    let mut is_following = true;
    while remaining > 0 && stdio::is_open().await {
        let wait = async { log.wait(log.position(after).await?, page_size(remaining)).await };
        let page = tokio::select! { biased;
            page = wait => page,
            () = stdio::closed() => break,
        };
        match page {
            Ok(page) => {
                if !std::mem::replace(&mut is_following, true) {
                    output::warn("resumed following the log");
                }
                page.entries.iter().for_each(|entry| show(entry, format));
                after = Some(page.after);
                remaining -= page.entries.len() as u64;
            }
            Err(error) => {
                let failed = receipt::failure(RequestClass::StrongRead, &error);
                let was_following = std::mem::replace(&mut is_following, false);
                let warning = was_following.then_some("cannot follow the log, retrying");
                check_retry(&error, failed, warning)?;
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
    Ok(Report::default())
}

/// Returns the number of entries to read in one request.
fn page_size(remaining: u64) -> usize {
    remaining.min(100) as usize
}

fn show(entry: &LogEntry, format: OutputFormat) {
    let LogEntry { number, value } = entry;
    let line = text::encode_line(value);
    match format {
        OutputFormat::Json => output::json_line(&log::entry(entry)),
        OutputFormat::Plain => println!("{number}\t{line}"),
        OutputFormat::Table => {
            println!("{number}  {}", text::display_value(value).trim_end_matches('\n'))
        }
    }
}

/// The delay before retrying after an error.
const RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(1);
