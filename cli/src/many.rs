//! `atoll mget` and `atoll mput`: several keys at once, sent grouped by owner. Each key has an outcome of its own.

use std::{collections::HashSet, ffi::OsString, io::BufRead as _};

use atoll_client::{KeyChange, Operation, ReadReply, Receipt, RequestError, WriteReply};
use atoll_output::{choices::context_text, reading::document as found};
use bytes::Bytes;
use clap::Args as ClapArgs;
use serde::Serialize;

use crate::{
    exit::{Exit, Failed, Result},
    name::Name,
    output::{self, Format, cells, object},
    reading,
    receipt::{self, Asked, Telling},
    request::{Choices, connect},
    stdio,
};

/// Read several keys at once.
///
/// Nothing ties them together: without --snapshot they are not read at one moment. Exits 0 if each could be read, whether it has a value or not.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll mget cart:7 cart:8 cart:9
  atoll mget - < keys.txt                     one key a line
  atoll mget cart:7 cart:8 -o json
  atoll mget ann ben --bucket accounts --snapshot      as they were at one moment
  atoll mget - -o plain < keys.txt | atoll mput - --bucket copies

With -o plain each line is a key, a tab and a value, as `mput -` takes it: a value that does not fit into a line, or
begins with `base64:`, is `base64:` and its bytes. Siblings have a line each, and a key without a value has none.")]
pub struct MgetArgs {
    /// The keys; - reads them from the standard input, one a line
    #[arg(required = true)]
    keys: Vec<Name>,

    /// Read them as they were at one moment; of strong buckets
    #[arg(long)]
    snapshot: bool,

    #[command(flatten)]
    choices: Choices,
}

/// Store several values at once.
///
/// Reads the keys first and replaces exactly what it saw, with --blind nothing. Nothing ties them together: some may be stored
/// and others not; each says what became of it. A key that stands twice is refused, and nothing is stored.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll mput cart:7=apples cart:8=pears
  atoll mput - < pairs.tsv                    a key, a tab and a value a line; base64:aGk= is hi
  atoll mput a=1 b=2 --blind
  atoll mput '%%a%3Db=1'                      the key a=b: behind %% each %XX is the byte XX")]
pub struct MputArgs {
    /// KEY=VALUE; - reads lines of key, tab and value from the standard input
    #[arg(required = true, value_name = "KEY=VALUE")]
    pairs: Vec<OsString>,

    /// Replace nothing: do not read first, make siblings
    #[arg(long)]
    blind: bool,

    #[command(flatten)]
    choices: Choices,
}

/// Runs `atoll mget`.
pub async fn mget(args: MgetArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let options = args.choices.options()?;
    args.choices.without_session()?;
    let keys = keys(args.keys)?;
    if keys.is_empty() {
        return Ok(()); // a listing of nothing, for example
    }
    let client = connect(cluster).await?;
    let names: Vec<Bytes> = keys.iter().map(Name::bytes).collect();
    let outcomes = match args.snapshot {
        false => client.read_many(&names, &options).await,
        true => {
            let snapshot = client.snapshot(&names, &options).await;
            let snapshot = snapshot.map_err(|error| receipt::failure(Asked::ReadAgreed, &error))?;
            snapshot.into_iter().map(Ok).collect()
        }
    };
    let telling = args.choices.telling(format, &client);
    client.close().await;
    let keyed = || keys.iter().zip(&outcomes);
    let documents = keyed().map(|(key, outcome)| read_document(key, outcome));
    let document = object! { schema: "atoll.mget/v1", keys: documents.collect::<Vec<_>>() };
    let rows = keyed().flat_map(|(key, outcome)| read_rows(key, outcome, format));
    output::table(format, &document, &["KEY", "VALUE"], rows, "");
    let is_missing = |outcome: &Result<ReadReply, _>| {
        outcome.as_ref().is_ok_and(|read| read.reading.is_nothing())
    };
    let missing = outcomes.iter().filter(|outcome| is_missing(outcome)).count();
    if missing > 0 && format == Format::Plain {
        eprintln!("\x1b[2m{missing} of {} keys have no value\x1b[0m", keys.len());
    }
    let receipts = outcomes.iter().map(|outcome| outcome.as_ref().ok().map(|read| &read.receipt));
    tell(Asked::Read, keys.iter().zip(receipts), &telling);
    worst(Asked::Read, outcomes.iter().map(|outcome| outcome.as_ref().err()))
}

/// Runs `atoll mput`.
pub async fn mput(args: MputArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let options = args.choices.options()?;
    args.choices.without_session()?;
    let pairs = pairs(args.pairs)?;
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
                    let failed = receipt::failure(Asked::Read, &error);
                    let what =
                        format!("nothing was stored: the read before failed: {}", failed.what);
                    let may_be_blind = failed.exit != Exit::Refused;
                    let failed = Failed { what, ..failed };
                    return Err(match may_be_blind {
                        true => failed.hint("--blind stores without reading"),
                        false => failed,
                    });
                }
            }
        }
    }
    contexts.resize(names.len(), None);
    let change = |((key, (_, value)), context): ((&Bytes, &(Name, Bytes)), _)| KeyChange {
        key: key.clone(),
        operation: Operation::Put { value: value.clone(), expires_ms: None },
        context,
    };
    let changes: Vec<KeyChange> = names.iter().zip(&pairs).zip(contexts).map(change).collect();
    let outcomes = client.change_many(&changes, &options).await;
    let telling = args.choices.telling(format, &client);
    client.close().await;
    let keyed = || pairs.iter().map(|(key, _)| key).zip(&outcomes);
    let documents = keyed().map(|(key, outcome)| write_document(key, outcome));
    let document = object! { schema: "atoll.mput/v1", keys: documents.collect::<Vec<_>>() };
    let rows = keyed().map(|(key, outcome)| write_row(key, outcome));
    output::table(format, &document, &["KEY", "STORED AS"], rows, "");
    let receipts = outcomes.iter().map(|outcome| outcome.as_ref().ok().map(|done| &done.receipt));
    tell(Asked::Write, pairs.iter().map(|(key, _)| key).zip(receipts), &telling);
    worst(Asked::Write, outcomes.iter().map(|outcome| outcome.as_ref().err()))?;
    stdio::answered("all stored")
}

/// The receipt of each key, if more is to be said of it than whether it worked.
fn tell<'a>(
    asked: Asked,
    receipts: impl Iterator<Item = (&'a Name, Option<&'a Receipt>)>,
    telling: &Telling,
) {
    for (key, receipt) in receipts {
        let Some(receipt) = receipt else { continue };
        if telling.format != Format::Json && (telling.verbose || receipt.trace.is_some()) {
            eprintln!("\x1b[2m{key}:\x1b[0m");
            receipt::print(asked, receipt, telling);
        }
    }
}

fn read_document(key: &Name, outcome: &Result<ReadReply, RequestError>) -> impl Serialize {
    let read = outcome.as_ref().ok();
    let found = read.map(|read| found(&read.reading)).unwrap_or_default();
    object! {
        key,
        ..found,
        ?context: read.and_then(|read| read.context.as_ref()).map(context_text),
        ?receipt: read.map(|read| receipt::of_read(&read.receipt)),
        ?error: outcome.as_ref().err().map(ToString::to_string),
    }
}

fn write_document(key: &Name, outcome: &Result<WriteReply, RequestError>) -> impl Serialize {
    let written = outcome.as_ref().ok();
    object! {
        key,
        ?dot: written
            .filter(|written| written.receipt.agreed.is_none())
            .map(|written| written.dot.to_string()),
        ?context: written.map(|written| context_text(&written.context)),
        ?receipt: written.map(|written| receipt::of_write(&written.receipt)),
        ?error: outcome.as_ref().err().map(ToString::to_string),
    }
}

/// The lines of a key: one for people; for programs one for each value, and none for an error, which they could take for one.
fn read_rows(
    key: &Name,
    outcome: &Result<ReadReply, RequestError>,
    format: Format,
) -> Vec<Vec<String>> {
    let values = match outcome {
        Ok(read) if format == Format::Plain => reading::values_in_lines(&read.reading),
        Ok(read) if read.reading.is_nothing() => vec!["(no value)".into()],
        Ok(read) => vec![reading::in_a_line(&read.reading)],
        Err(error) => {
            let said = format!("error: {error}");
            if format == Format::Plain {
                eprintln!("{key}: {said}");
                return Vec::new();
            }
            vec![said]
        }
    };
    values.into_iter().map(|value| cells![key, value]).collect()
}

fn write_row(key: &Name, outcome: &Result<WriteReply, RequestError>) -> Vec<String> {
    let stored = match outcome {
        Ok(written) => match &written.receipt.agreed {
            Some(agreed) => format!("revision {}", agreed.revision),
            None => written.dot.to_string(),
        },
        Err(error) => format!("error: {error} ({})", error.effect()),
    };
    cells![key, stored]
}

/// Ends with the number of the first failure; all of them have been printed.
fn worst<'a>(asked: Asked, errors: impl Iterator<Item = Option<&'a RequestError>>) -> Result<()> {
    let errors: Vec<Option<&RequestError>> = errors.collect();
    let failed: Vec<&RequestError> = errors.iter().copied().flatten().collect();
    let Some(first) = failed.first() else { return Ok(()) };
    let exit = receipt::failure(asked, first).exit;
    let what = format!("{} of {} keys failed; each says why", failed.len(), errors.len());
    Err(Failed::new(exit, what).hint("repeat the command with those"))
}

/// The keys of the command line, or one from each line of the standard input.
fn keys(keys: Vec<Name>) -> Result<Vec<Name>> {
    match keys.as_slice() {
        [one] if one.as_bytes() == b"-" => lines()?.iter().map(|line| name(line)).collect(),
        _ => Ok(keys),
    }
}

fn name(typed: &[u8]) -> Result<Name> {
    Name::parse(typed).map_err(Failed::refused)
}

/// The lines of the standard input, whatever bytes are in them.
fn lines() -> Result<Vec<Vec<u8>>> {
    let lines = std::io::stdin().lock().split(b'\n').take(KEYS_MAX + 1);
    let mut lines: Vec<Vec<u8>> = lines
        .collect::<Result<_, _>>()
        .map_err(|error| Failed::refused(format!("standard input: {error}")))?;
    for line in &mut lines {
        line.pop_if(|last| *last == b'\r');
    }
    match lines.len() > KEYS_MAX {
        true => Err(Failed::refused(format!("at most {KEYS_MAX} keys at once"))),
        false => Ok(lines),
    }
}

/// Keys with their values, from the command line or the standard input. No key stands twice: both values would be sent at the
/// same time, and neither would take the other's place.
fn pairs(words: Vec<OsString>) -> Result<Vec<(Name, Bytes)>> {
    let are_lines = matches!(words.as_slice(), [one] if one == "-");
    let (lines, separator, between) = match are_lines {
        true => (lines()?, b'\t', "a tab"),
        false => (words.into_iter().map(OsString::into_encoded_bytes).collect(), b'=', "="),
    };
    let (mut pairs, mut seen) = (Vec::with_capacity(lines.len()), HashSet::new());
    for line in lines {
        let Some(at) = line.iter().position(|byte| *byte == separator) else {
            let line = String::from_utf8_lossy(&line);
            let what = format!("`{line}` is no key and value with {between} between them");
            return Err(Failed::refused(what));
        };
        let key = name(&line[..at])?;
        if !seen.insert(key.clone()) {
            let what =
                format!("`{key}` stands twice, and a key gets one value; nothing was stored");
            return Err(Failed::refused(what));
        }
        let value = match are_lines {
            true => reading::value_of(&line[at + 1..]).map_err(|error| {
                let what = format!("the value of `{key}` begins with base64: and is none: {error}");
                Failed::refused(what + "; nothing was stored")
            })?,
            false => line[at + 1..].to_vec(),
        };
        pairs.push((key, value.into()));
    }
    Ok(pairs)
}

/// Keys in one command: all are in memory until it ends.
const KEYS_MAX: usize = 100_000;

#[cfg(test)]
mod tests {
    use super::*;

    fn read(words: &[&str]) -> Result<Vec<(Name, Bytes)>> {
        pairs(words.iter().map(OsString::from).collect())
    }

    /// Two values for one key would be siblings that nobody wanted, whichever way the key is typed.
    #[test]
    fn a_key_stands_once() {
        assert_eq!(read(&["a=1", "b=1", "A=1"]).map(|pairs| pairs.len()).ok(), Some(3));
        for twice in [["a=1", "a=2"], ["a=1", "a=1"], ["a=1", "%%%61=2"]] {
            let failed = read(&twice).expect_err("twice");
            assert_eq!(failed.exit, Exit::Refused);
            assert!(failed.what.contains("`a` stands twice"), "{failed:?}");
        }
    }

    /// The first = ends the key; one that belongs to the key is escaped.
    #[test]
    fn a_pair_is_a_key_and_a_value() {
        let check = |word: &str, key: &[u8], value: &'static str| {
            let pairs = read(&[word]).expect(word);
            assert_eq!((pairs[0].0.as_bytes(), &pairs[0].1), (key, &Bytes::from(value)), "{word}");
        };
        check("a=b=c", b"a", "b=c");
        check("%%a%3Db=c", b"a=b", "c");
        check("%%tmp%0Aa=%%0A", b"tmp\na", "%%0A");
        assert!(read(&["a"]).expect_err("no value").what.contains("= between them"));
    }
}
