//! `atoll log`: entries in one order for everybody.

use std::io::Read as _;

use atoll_client::{Client, Entry, Log, Options, RequestError};
use atoll_output::reading::in_json;
use atoll_wire::limits::VALUE_BYTES_MAX;
use clap::{Args, Subcommand};

use crate::{
    exit::{Failed, Result},
    output::{self, Format, object},
    reading,
    receipt::{self, Asked},
    request::connect,
    stdio,
};

/// What can be done with a log.
///
/// All who read a log see the same entries under the same numbers. A reader goes on after the last number that it has seen; numbers rise,
/// and some may be left out.
#[derive(Subcommand)]
#[command(after_help = "\
Examples:
  atoll log append orders 'two apples' --bucket logs
  atoll log read orders --bucket logs --after 12 --count 100
  atoll log follow orders --bucket logs --after 12 -o plain |
      while IFS=$(printf '\\t') read -r number order; do ./ship \"$order\" && echo $number > seen; done
  atoll log trim orders 1000 --bucket logs             deletes all before entry 1000")]
pub enum LogCommand {
    /// Append an entry; prints its number
    Append {
        #[command(flatten)]
        which: Which,
        /// The entry, or - to read it from the standard input
        value: String,
    },
    /// The entries that are there
    Read {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        from: From,
    },
    /// The entries that are there, and all that follow
    Follow {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        from: From,
    },
    /// Delete the entries before a number
    Trim {
        #[command(flatten)]
        which: Which,
        /// The first entry that stays
        before: u64,
    },
}

/// Which log.
#[derive(Args)]
pub struct Which {
    /// Its name
    name: String,

    /// The bucket, a strong one
    #[arg(long, value_name = "NAME")]
    bucket: String,
}

/// From where on.
#[derive(Args)]
pub struct From {
    /// The last entry that was seen. Exits 15 if the log has no such entry, and 16 if later entries
    /// were trimmed [default: start at the oldest entry]
    #[arg(long, value_name = "NUMBER")]
    after: Option<u64>,

    /// End after so many entries
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

/// Runs the command.
pub async fn run(command: LogCommand, cluster: Option<&str>, format: Format) -> Result<()> {
    let client = connect(cluster).await?;
    let (LogCommand::Append { which, .. }
    | LogCommand::Read { which, .. }
    | LogCommand::Follow { which, .. }
    | LogCommand::Trim { which, .. }) = &command;
    let log = open(&client, which).await?;
    let done = match &command {
        LogCommand::Append { value, .. } => append(&log, value, format).await,
        LogCommand::Read { from, .. } => read(&log, from, format).await,
        LogCommand::Follow { from, .. } => follow(&log, from, format).await,
        LogCommand::Trim { before, .. } => {
            log.trim(*before).await.map_err(|error| receipt::failure(Asked::Agree, &error))
        }
    };
    client.close().await;
    done
}

async fn open<'a>(client: &'a Client, which: &Which) -> Result<Log<'a>> {
    let options = Options { bucket: Some(which.bucket.clone()), ..Options::default() };
    match client.is_strong(&options).await.map_err(unread)? {
        true => Ok(client.log(&which.name, &options)),
        false => {
            Err(Failed::refused("a log needs a strong bucket: elsewhere there is no one order")
                .hint("atoll bucket create NAME --kind strong"))
        }
    }
}

async fn append(log: &Log<'_>, value: &str, format: Format) -> Result<()> {
    let mut bytes = Vec::new();
    match value {
        "-" => {
            let most = VALUE_BYTES_MAX as u64 + 1; // one more, to be refused with its reason
            let read = std::io::stdin().take(most).read_to_end(&mut bytes);
            read.map_err(|error| Failed::refused(format!("standard input: {error}")))?;
        }
        value => bytes.extend_from_slice(value.as_bytes()),
    }
    let appended = log.append(bytes).await;
    let number = appended.map_err(|error| receipt::failure(Asked::Agree, &error))?;
    let document = object! { schema: "atoll.log-append/v1", number };
    output::answer(format, &document, number, format!("appended as entry {number}"));
    stdio::answered(format!("appended as entry {number}"))
}

async fn read(log: &Log<'_>, from: &From, format: Format) -> Result<()> {
    let mut after = position(log, from.after).await.map_err(unread)?;
    let mut left = from.count.unwrap_or(u64::MAX);
    let last = log.read(after, 0).await.map_err(unread)?.last;
    while left > 0 && after < last && stdio::is_open() {
        let page = log.read(after, at_once(left)).await.map_err(unread)?;
        if page.entries.is_empty() && page.after < last {
            log.settle(&page).await.map_err(unread)?; // a writer has got a number, and may never come back
        }
        page.entries.iter().for_each(|entry| show(entry, format));
        (after, left) = (page.after, left - page.entries.len() as u64);
    }
    Ok(())
}

async fn follow(log: &Log<'_>, from: &From, format: Format) -> Result<()> {
    let (mut after, mut left) = (from.after, from.count.unwrap_or(u64::MAX));
    let mut is_live = true;
    while left > 0 && stdio::is_open() {
        let page = tokio::select! { biased;
            page = async { log.wait(position(log, after).await?, at_once(left)).await } => page,
            () = stdio::closed() => break,
        };
        match page {
            Ok(page) => {
                if !std::mem::replace(&mut is_live, true) {
                    output::warn("the log is followed again");
                }
                page.entries.iter().for_each(|entry| show(entry, format));
                (after, left) = (Some(page.after), left - page.entries.len() as u64);
            }
            Err(error) => {
                let is_denied = error.is_access_denied();
                let failed = unread(error);
                if failed.exit.is_permanent() || is_denied {
                    return Err(failed);
                }
                if std::mem::replace(&mut is_live, false) {
                    let what = &failed.what;
                    output::warn(format_args!("the log is not followed at the moment: {what}"));
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
    Ok(())
}

/// Returns the given position, or else the one before the oldest entry.
async fn position(log: &Log<'_>, after: Option<u64>) -> Result<u64, RequestError> {
    match after {
        Some(after) => Ok(after),
        None => log.start().await,
    }
}

/// Entries read at once.
fn at_once(left: u64) -> usize {
    usize::try_from(left.min(100)).expect("a page is small")
}

fn show(entry: &Entry, format: Format) {
    let Entry { number, value } = entry;
    let line = reading::line_of(value);
    match format {
        Format::Json => {
            let value = in_json(value);
            output::json_line(&object! { schema: "atoll.log-entry/v1", number, ..value });
        }
        Format::Plain => println!("{number}\t{line}"),
        Format::Table => println!("{number}  {}", reading::shown(value).trim_end_matches('\n')),
    }
}

fn unread(error: RequestError) -> Failed {
    receipt::failure(Asked::ReadAgreed, &error)
}

/// The pause after an error, which may last.
const PAUSE: std::time::Duration = std::time::Duration::from_secs(1);
