//! `atoll mget` and `atoll mput`: batch requests, grouped by owner. Each key has its own outcome.

use std::{collections::HashSet, ffi::OsString, io::BufRead as _};

use atoll_client::{KeyChange, Operation, ReadReply, Receipt, RequestError, WriteReply};
use atoll_output::{options::context_text, reading::document as value_fields};
use bytes::Bytes;
use clap::Args as ClapArgs;
use serde::Serialize;

use crate::{
    exit::{CliError, CliResult, Exit},
    name::ByteName,
    output::{self, OutputFormat, cells, object},
    reading,
    receipt::{self, OutputOptions, RequestClass},
    request::{RequestFlags, connect},
    stdio,
};

/// Read several keys.
///
/// The keys are read independently unless --snapshot is given. Exits with 0 if every read succeeds,
/// even if some keys have no value.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll mget cart:7 cart:8 cart:9
  atoll mget - < keys.txt                              one key per line
  atoll mget cart:7 cart:8 -o json
  atoll mget ann ben --bucket accounts --snapshot      read a consistent snapshot
  atoll mget - -o plain < keys.txt | atoll mput - --bucket copies

With -o plain, each line is KEY<TAB>VALUE, the input format of `mput -`. A value that is binary,
contains control characters or starts with `base64:` is printed as `base64:` followed by its
encoding. Each sibling has its own line, and keys without a value are omitted.")]
pub struct MgetArgs {
    /// Keys to read, or - to read one key per line from stdin
    #[arg(required = true)]
    keys: Vec<ByteName>,

    /// Read a consistent snapshot of all keys (strong buckets only)
    #[arg(long)]
    snapshot: bool,

    #[command(flatten)]
    request_flags: RequestFlags,
}

/// Write several keys.
///
/// Each key is read first and the observed versions are replaced, unless --blind is given. The
/// writes are not atomic: some may succeed while others fail, and the outcome is reported per key.
/// If a key appears twice, nothing is written.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll mput cart:7=apples cart:8=pears
  atoll mput - < pairs.tsv                    KEY<TAB>VALUE per line; base64:aGk= decodes to hi
  atoll mput a=1 b=2 --blind
  atoll mput '%%a%3Db=1'                      the key a=b (after %%, %XX is the byte XX)")]
pub struct MputArgs {
    /// Pairs to write, or - to read lines of KEY, a tab and VALUE from stdin
    #[arg(required = true, value_name = "KEY=VALUE")]
    pairs: Vec<OsString>,

    /// Write without reading first; existing values become siblings
    #[arg(long)]
    blind: bool,

    #[command(flatten)]
    request_flags: RequestFlags,
}

/// Runs `atoll mget`.
pub async fn mget(args: MgetArgs, cluster: Option<&str>, format: OutputFormat) -> CliResult<()> {
    let options = args.request_flags.options()?;
    args.request_flags.reject_session()?;
    let keys = resolve_keys(args.keys)?;
    if keys.is_empty() {
        return Ok(()); // e.g. the input is an empty key listing
    }
    let client = connect(cluster).await?;
    let names: Vec<Bytes> = keys.iter().map(ByteName::bytes).collect();
    let outcomes = match args.snapshot {
        false => client.read_many(&names, &options).await,
        true => {
            let snapshot = client.snapshot(&names, &options).await;
            let snapshot =
                snapshot.map_err(|error| receipt::failure(RequestClass::StrongRead, &error))?;
            snapshot.into_iter().map(Ok).collect()
        }
    };
    let output_options = args.request_flags.output_options(format, &client);
    client.close().await;
    let keyed = || keys.iter().zip(&outcomes);
    let documents = keyed().map(|(key, outcome)| read_document(key, outcome));
    let document = object! { schema: "atoll.mget/v1", keys: documents.collect::<Vec<_>>() };
    let rows = keyed().flat_map(|(key, outcome)| read_rows(key, outcome, format));
    output::table(format, &document, &["KEY", "VALUE"], rows, "");
    let is_missing =
        |outcome: &Result<ReadReply, _>| outcome.as_ref().is_ok_and(|read| read.value.is_absent());
    let missing = outcomes.iter().filter(|outcome| is_missing(outcome)).count();
    if missing > 0 && format == OutputFormat::Plain {
        eprintln!("\x1b[2m{missing} of {} keys have no value\x1b[0m", keys.len());
    }
    let receipts = outcomes.iter().map(|outcome| outcome.as_ref().ok().map(|read| &read.receipt));
    print_receipts(RequestClass::Read, keys.iter().zip(receipts), &output_options);
    first_failure(RequestClass::Read, outcomes.iter().map(|outcome| outcome.as_ref().err()))
}

/// Runs `atoll mput`.
pub async fn mput(args: MputArgs, cluster: Option<&str>, format: OutputFormat) -> CliResult<()> {
    let options = args.request_flags.options()?;
    args.request_flags.reject_session()?;
    let pairs = parse_pairs(args.pairs)?;
    if pairs.is_empty() {
        return Ok(());
    }
    let client = connect(cluster).await?;
    let names: Vec<Bytes> = pairs.iter().map(|(key, _)| key.bytes()).collect();
    let mut contexts = Vec::new();
    if !args.blind {
        for read in client.read_many(&names, &options).await {
            match read {
                Ok(read) => contexts.push(read.context),
                Err(error) => {
                    client.close().await;
                    let failed = receipt::failure(RequestClass::Read, &error);
                    let message = format!(
                        "nothing was written because the preceding read failed: {}",
                        failed.message
                    );
                    let suggest_blind = failed.exit != Exit::Refused;
                    let failed = CliError { message, ..failed };
                    return Err(match suggest_blind {
                        true => failed.hint("use --blind to write without reading"),
                        false => failed,
                    });
                }
            }
        }
    }
    contexts.resize(names.len(), None);
    let change = |((key, (_, value)), context): ((&Bytes, &(ByteName, Bytes)), _)| KeyChange {
        key: key.clone(),
        operation: Operation::Put { value: value.clone(), expires_ms: None },
        context,
    };
    let changes: Vec<KeyChange> = names.iter().zip(&pairs).zip(contexts).map(change).collect();
    let outcomes = client.change_many(&changes, &options).await;
    let output_options = args.request_flags.output_options(format, &client);
    client.close().await;
    let keyed = || pairs.iter().map(|(key, _)| key).zip(&outcomes);
    let documents = keyed().map(|(key, outcome)| write_document(key, outcome));
    let document = object! { schema: "atoll.mput/v1", keys: documents.collect::<Vec<_>>() };
    let rows = keyed().map(|(key, outcome)| write_row(key, outcome, format));
    output::table(format, &document, &["KEY", "RESULT"], rows, "");
    let receipts =
        outcomes.iter().map(|outcome| outcome.as_ref().ok().map(|written| &written.receipt));
    print_receipts(
        RequestClass::Write,
        pairs.iter().map(|(key, _)| key).zip(receipts),
        &output_options,
    );
    first_failure(RequestClass::Write, outcomes.iter().map(|outcome| outcome.as_ref().err()))?;
    stdio::check_output("all keys were written")
}

/// Prints the receipt of each key if verbose output or a trace was requested.
fn print_receipts<'a>(
    request_class: RequestClass,
    receipts: impl Iterator<Item = (&'a ByteName, Option<&'a Receipt>)>,
    output_options: &OutputOptions,
) {
    for (key, receipt) in receipts {
        let Some(receipt) = receipt else { continue };
        if output_options.format != OutputFormat::Json
            && (output_options.verbose || receipt.trace.is_some())
        {
            eprintln!("\x1b[2m{key}:\x1b[0m");
            receipt::print(request_class, receipt, output_options);
        }
    }
}

fn read_document(key: &ByteName, outcome: &Result<ReadReply, RequestError>) -> impl Serialize {
    let read = outcome.as_ref().ok();
    let fields = read.map(|read| value_fields(&read.value)).unwrap_or_default();
    object! {
        key,
        ..fields,
        ?context: read.and_then(|read| read.context.as_ref()).map(context_text),
        ?receipt: read.map(|read| receipt::for_read(&read.receipt)),
        ?error: outcome.as_ref().err().map(ToString::to_string),
    }
}

fn write_document(key: &ByteName, outcome: &Result<WriteReply, RequestError>) -> impl Serialize {
    let written = outcome.as_ref().ok();
    object! {
        key,
        ?dot: written
            .filter(|written| written.receipt.consensus.is_none())
            .map(|written| written.dot.to_string()),
        ?context: written.map(|written| context_text(&written.context)),
        ?receipt: written.map(|written| receipt::for_write(&written.receipt)),
        ?error: outcome.as_ref().err().map(ToString::to_string),
    }
}

/// Returns the rows for a key. A table has one row per key. Plain output has one row per value and
/// none for an error, which a script could mistake for a value.
fn read_rows(
    key: &ByteName,
    outcome: &Result<ReadReply, RequestError>,
    format: OutputFormat,
) -> Vec<Vec<String>> {
    let values = match outcome {
        Ok(read) if format == OutputFormat::Plain => reading::value_lines(&read.value),
        Ok(read) if read.value.is_absent() => vec!["(no value)".into()],
        Ok(read) => vec![reading::single_line(&read.value)],
        Err(error) => {
            let summary = format!("error: {error}");
            if format == OutputFormat::Plain {
                eprintln!("{key}: {summary}");
                return Vec::new();
            }
            vec![summary]
        }
    };
    values.into_iter().map(|value| cells![key, value]).collect()
}

fn write_row(
    key: &ByteName,
    outcome: &Result<WriteReply, RequestError>,
    format: OutputFormat,
) -> Vec<String> {
    let result_text = match outcome {
        Ok(written) => match &written.receipt.consensus {
            Some(consensus) => format!("revision {}", consensus.revision),
            None if format == OutputFormat::Table => "OK".into(),
            None => written.dot.to_string(),
        },
        Err(error) => format!("error: {error} ({})", error.effect()),
    };
    cells![key, result_text]
}

/// Returns an error with the exit code of the first failure. The individual errors have already
/// been printed.
fn first_failure<'a>(
    request_class: RequestClass,
    errors: impl Iterator<Item = Option<&'a RequestError>>,
) -> CliResult<()> {
    let errors: Vec<Option<&RequestError>> = errors.collect();
    let failed: Vec<&RequestError> = errors.iter().copied().flatten().collect();
    let Some(first) = failed.first() else { return Ok(()) };
    let exit = receipt::failure(request_class, first).exit;
    let message = format!("{} of {} keys failed; see the errors above", failed.len(), errors.len());
    Err(CliError::new(exit, message).hint("retry the failed keys"))
}

/// Returns the keys from the command line, or one per line from stdin.
fn resolve_keys(keys: Vec<ByteName>) -> CliResult<Vec<ByteName>> {
    match keys.as_slice() {
        [only] if only.as_bytes() == b"-" => {
            read_stdin_lines()?.iter().map(|line| parse_key(line)).collect()
        }
        _ => Ok(keys),
    }
}

fn parse_key(input: &[u8]) -> CliResult<ByteName> {
    ByteName::parse(input).map_err(CliError::refused)
}

/// Reads the lines of stdin as raw bytes.
fn read_stdin_lines() -> CliResult<Vec<Vec<u8>>> {
    let lines = std::io::stdin().lock().split(b'\n').take(KEYS_MAX + 1);
    let mut lines: Vec<Vec<u8>> = lines
        .collect::<Result<_, _>>()
        .map_err(|error| CliError::refused(format!("cannot read stdin: {error}")))?;
    for line in &mut lines {
        line.pop_if(|last| *last == b'\r');
    }
    match lines.len() > KEYS_MAX {
        true => Err(CliError::refused(format!("too many keys; the limit is {KEYS_MAX}"))),
        false => Ok(lines),
    }
}

/// Parses the key-value pairs from the command line or stdin. Rejects duplicate keys, whose values
/// would be written concurrently and become siblings.
fn parse_pairs(args: Vec<OsString>) -> CliResult<Vec<(ByteName, Bytes)>> {
    let from_stdin = matches!(args.as_slice(), [only] if only == "-");
    let (lines, separator, separator_name) = match from_stdin {
        true => (read_stdin_lines()?, b'\t', "a tab"),
        false => (args.into_iter().map(OsString::into_encoded_bytes).collect(), b'=', "="),
    };
    let (mut pairs, mut seen) = (Vec::with_capacity(lines.len()), HashSet::new());
    for line in lines {
        let Some(separator_index) = line.iter().position(|byte| *byte == separator) else {
            let line = String::from_utf8_lossy(&line);
            let message = format!(
                "invalid pair `{line}`: expected a key and a value separated by {separator_name}"
            );
            return Err(CliError::refused(message));
        };
        let key = parse_key(&line[..separator_index])?;
        if !seen.insert(key.clone()) {
            let message = format!("duplicate key `{key}`; nothing was written");
            return Err(CliError::refused(message));
        }
        let value = match from_stdin {
            true => reading::decode_line(&line[separator_index + 1..]).map_err(|error| {
                let message = format!(
                    "the value of `{key}` starts with base64: but is not valid base64: {error}"
                );
                CliError::refused(message + "; nothing was written")
            })?,
            false => line[separator_index + 1..].to_vec(),
        };
        pairs.push((key, value.into()));
    }
    Ok(pairs)
}

/// The maximum number of keys in one command, all of which are held in memory.
const KEYS_MAX: usize = 100_000;

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> CliResult<Vec<(ByteName, Bytes)>> {
        parse_pairs(args.iter().map(OsString::from).collect())
    }

    #[test]
    fn duplicate_key_is_rejected_in_plain_or_escaped_form() {
        assert_eq!(parse(&["a=1", "b=1", "A=1"]).map(|pairs| pairs.len()).ok(), Some(3));
        for duplicates in [["a=1", "a=2"], ["a=1", "a=1"], ["a=1", "%%%61=2"]] {
            let failed = parse(&duplicates).expect_err("twice");
            assert_eq!(failed.exit, Exit::Refused);
            assert!(failed.message.contains("duplicate key `a`"), "{failed:?}");
        }
    }

    #[test]
    fn pair_is_split_at_the_first_unescaped_equals_sign() {
        let check = |arg: &str, key: &[u8], value: &'static str| {
            let pairs = parse(&[arg]).expect(arg);
            assert_eq!((pairs[0].0.as_bytes(), &pairs[0].1), (key, &Bytes::from(value)), "{arg}");
        };
        check("a=b=c", b"a", "b=c");
        check("%%a%3Db=c", b"a=b", "c");
        check("%%tmp%0Aa=%%0A", b"tmp\na", "%%0A");
        assert!(parse(&["a"]).expect_err("no value").message.contains("separated by ="));
    }
}
