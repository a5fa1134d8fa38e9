//! `atoll tx`: several strong keys changed as one.

use std::path::PathBuf;

use atoll_client::{Agreement, Options, Transaction};
use atoll_output::{choices::parse_token, key};
use clap::{Args as ClapArgs, Parser, Subcommand};

use crate::{
    exit::{Failed, Result},
    name::Name,
    only_if::OnlyIf,
    output::{self, Format, cells},
    reading,
    receipt::{self, Asked},
    request::connect,
    stdio,
};

/// Change several keys of a strong bucket: all, or none.
///
/// Each line says what becomes of one key, in the words of a shell. If a condition is not met nothing is changed, and the error says which.
/// Whoever reads meanwhile sees all changes or none.
#[derive(ClapArgs)]
#[command(after_help = "\
Lines:
  put KEY VALUE     store a value; base64:aGk= is hi
  del KEY           delete it
  incr KEY [BY]     add to a number, or take away: incr ann -30
  check KEY         change nothing; for the sake of its condition
Each may have one of --if-revision REVISION, --if-absent, --if-value VALUE, --if-at-least NUMBER. Lines that begin with # say nothing.

Examples:
  atoll tx --bucket accounts -e 'incr ann -30 --if-at-least 30' -e 'incr ben 30'
  atoll tx transfer.txt --bucket accounts
  atoll tx - --bucket seats <<END
  put 12A ann --if-absent
  put 12B ben --if-absent
  check sale-closed --if-absent
  END

Give a transaction a key of its own, and it may be repeated when its outcome is unknown: -e 'put done/4711 yes --if-absent' is refused
if it was made before.

Exit codes: 0 all is changed; 8 a condition was not met, and nothing is.")]
pub struct Args {
    /// The lines: a file, or - for the standard input
    #[arg(required_unless_present = "line", conflicts_with = "line", value_name = "FILE|-")]
    file: Option<PathBuf>,

    /// A line; may be given several times
    #[arg(short = 'e', long, allow_hyphen_values = true)]
    line: Vec<String>,

    /// The bucket, a strong one
    #[arg(long, value_name = "NAME")]
    bucket: String,

    /// The token of the lock under which this is done: a key that has seen a greater one refuses it
    #[arg(long, value_name = "TOKEN", value_parser = parse_token)]
    token: Option<u64>,

    /// For all of it
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = humantime::parse_duration)]
    timeout: std::time::Duration,
}

/// A line, as clap reads it.
#[derive(Parser)]
#[command(no_binary_name = true, disable_help_flag = true, disable_help_subcommand = true)]
struct Line {
    #[command(subcommand)]
    change: Change,
}

#[derive(Subcommand)]
enum Change {
    Put {
        key: Name,
        #[arg(allow_negative_numbers = true)]
        value: String,
        #[command(flatten)]
        only_if: OnlyIf,
    },
    Del {
        key: Name,
        #[command(flatten)]
        only_if: OnlyIf,
    },
    Incr {
        key: Name,
        #[arg(default_value_t = 1, allow_negative_numbers = true)]
        by: i64,
        #[command(flatten)]
        only_if: OnlyIf,
    },
    Check {
        key: Name,
        #[command(flatten)]
        only_if: OnlyIf,
    },
}

/// Runs the command.
pub async fn run(args: Args, cluster: Option<&str>, format: Format) -> Result<()> {
    let text = match &args.file {
        None => args.line.join("\n"),
        Some(file) if file.as_os_str() == "-" => std::io::read_to_string(std::io::stdin())
            .map_err(|error| Failed::refused(format!("standard input: {error}")))?,
        Some(file) => std::fs::read_to_string(file)
            .map_err(|error| Failed::refused(format!("{}: {error}", file.display())))?,
    };
    let changes = changes(&text)?;
    let client = connect(cluster).await?;
    let options = Options {
        bucket: Some(args.bucket),
        token: args.token.unwrap_or(0),
        timeout: Some(args.timeout),
        ..Options::default()
    };
    let transaction = changes.iter().try_fold(client.transaction(), add)?;
    let committed = transaction.commit(&options).await;
    client.close().await;
    let agreed = committed.map_err(|error| receipt::failure(Asked::Transact, &error))?;
    show(&changes, &agreed, format)
}

/// What the lines say.
fn changes(text: &str) -> Result<Vec<Change>> {
    let lines = text.lines().zip(1..).filter(|(line, _)| {
        let line = line.trim();
        !line.is_empty() && !line.starts_with('#')
    });
    let read = |(line, number): (&str, usize)| {
        let refused = |why: &str| Failed::unchanged(format!("line {number}, `{line}`: {why}"));
        let words = shell_words::split(line).map_err(|_| refused("a quotation mark has no end"))?;
        Line::try_parse_from(words).map(|line| line.change).map_err(|error| {
            let said = error.render().to_string();
            let why = said.lines().take_while(|line| !line.is_empty()).map(str::trim);
            let why: Vec<&str> = why.collect();
            refused(why.join(" ").trim_start_matches("error: "))
                .hint("put KEY VALUE, del KEY, incr KEY BY, check KEY; atoll tx --help")
        })
    };
    let changes: Vec<Change> = lines.map(read).collect::<Result<_>>()?;
    match changes.is_empty() {
        true => Err(Failed::refused("there is no line that changes anything")),
        false => Ok(changes),
    }
}

fn add<'a>(transaction: Transaction<'a>, change: &Change) -> Result<Transaction<'a>> {
    Ok(match change {
        Change::Put { key, value, only_if } => {
            let value = reading::value_of(value.as_bytes()).map_err(|error| {
                let what = format!("the value of `{key}` begins with base64: and is none: {error}");
                Failed::unchanged(what)
            })?;
            transaction.put(key.as_bytes(), value).only_if(only_if.condition())
        }
        Change::Del { key, only_if } => {
            transaction.delete(key.as_bytes()).only_if(only_if.condition())
        }
        Change::Incr { key, by, only_if } => {
            transaction.add(key.as_bytes(), *by).only_if(only_if.condition())
        }
        Change::Check { key, only_if } => transaction.check(key.as_bytes(), only_if.condition()),
    })
}

fn show(changes: &[Change], agreed: &[Option<Agreement>], format: Format) -> Result<()> {
    let keys = || changes.iter().map(Change::key).zip(agreed);
    let document = key::transacted(keys());
    let rows = keys().map(|(key, agreed)| {
        let text = |number: Option<String>| number.unwrap_or_default();
        let revision = text(agreed.map(|agreed| agreed.revision.to_string()));
        let sum = text(agreed.and_then(|agreed| agreed.sum).map(|sum| sum.to_string()));
        cells![key, revision, sum]
    });
    output::table(format, &document, &["KEY", "REVISION", "SUM"], rows, "");
    stdio::answered("all changed")
}

impl Change {
    fn key(&self) -> &Name {
        match self {
            Change::Put { key, .. }
            | Change::Del { key, .. }
            | Change::Incr { key, .. }
            | Change::Check { key, .. } => key,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lines are read as a shell reads them, and the error names the one that cannot be.
    #[test]
    fn lines_are_words() {
        let read = changes("# a transfer\n\nput note 'two words' --if-absent\nincr ann -30\n");
        let read = read.expect("they are good");
        assert!(matches!(&read[0], Change::Put { value, .. } if value == "two words"));
        assert!(matches!(&read[1], Change::Incr { by: -30, .. }));
        for bad in ["put a", "drop a", "put a 'b", "incr a b", "del a --if-absent --if-revision 3"]
        {
            let failed = changes(&format!("check a\n{bad}")).err().expect(bad);
            assert!(failed.what.contains("line 2"), "{bad}: {failed:?}");
        }
        assert!(changes("# nothing\n").is_err());
    }
}
