//! `atoll mget` and `atoll mput`: any number of keys, streamed in batches.
//! Each key has its own outcome.

mod lines;
mod report;

use std::{collections::HashSet, ffi::OsString, io, sync::Arc};

use atoll_client::{
    BulkClient, ErrorCode, ExportEntry, ExportValue, Failure, KeyChange, Kind, Operation, Options,
    ReadReply, RequestError, WriteReply, is_set_bucket, public_kind,
};
use atoll_migrate::files;
use atoll_output::{key::read_outcome_json, options::context_text};
use bytes::Bytes;
use clap::Args;
use lines::InputPair;
use report::KeyReport;

use crate::{
    CliError, CliResult, Context, Report,
    data::pipeline::{LineReader, Pipeline, PipelineInput, PipelineItem, input_from},
    name::{ByteName, RowName},
    object,
    request::{RequestFlags, StalenessFlags},
    terminal::{
        failure::strong_read_error,
        output::OutputFormat,
        reading,
        receipt::{self, RequestClass},
        stdio,
    },
};

/// The maximum length of a line of input, far above that of the largest value in base64.
const LINE_BYTES_MAX: usize = 16 << 20;

/// The maximum number of keys in a snapshot, all of which are held in memory.
const SNAPSHOT_KEYS_MAX: usize = 100_000;

/// Read several keys.
///
/// The keys are read independently unless --snapshot is given, and printed in the order of the
/// input, which may have any length. Reads wait while the nodes are overloaded. Exits with 0 if
/// every read succeeds, even if some keys have no value.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll mget cart:7 cart:8 cart:9
  atoll mget - < keys.txt                              one key per line
  atoll mget cart:7 cart:8 -o json
  atoll mget ann ben --bucket accounts --snapshot      read a consistent snapshot

With -o plain, each line is KEY<TAB>VALUE, the input format of `mput -`. A value that expires is
followed by <TAB>expires=TIME. A value that is binary, contains control characters or starts with
`base64:` is printed as `base64:` followed by its encoding. Each sibling has its own line, and keys
without a value are omitted. To copy a bucket, use `atoll export` and `atoll import`.
In a sorted bucket, each line is KEY<TAB>SORT<TAB>VALUE.")]
pub struct MgetArgs {
    /// Keys to read, or - to read one key per line from stdin
    #[arg(required = true)]
    keys: Vec<ByteName>,
    /// Sort key of the row to read under each key, in a sorted bucket. Without it, each line of
    /// stdin is KEY, a tab and SORT
    #[arg(long, allow_negative_numbers = true)]
    sort: Option<ByteName>,

    /// Read a consistent snapshot of all keys (strong buckets only)
    #[arg(long, conflicts_with_all = ["max_staleness", "downgrade_after"])]
    snapshot: bool,

    #[command(flatten)]
    staleness: StalenessFlags,

    #[command(flatten)]
    request_flags: RequestFlags,
}

/// Write several keys.
///
/// Each key is read first and the observed versions are replaced, unless --blind is given. The
/// writes are not atomic: some may succeed while others fail, and the outcome is reported per key.
/// Writes wait while the nodes are overloaded.
///
/// Stdin may have any length. The lines of a repeated key are written in order. At a malformed
/// line, the command stops after writing the lines before it. If an argument is malformed or
/// repeats a key, nothing is written.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll mput cart:7=apples cart:8=pears
  atoll mput - < pairs.tsv                    KEY<TAB>VALUE per line; base64:aGk= decodes to hi
  atoll mput a=1 b=2 --blind
  atoll mput '%%a%3Db=1'                      the key a=b (after %%, %XX is the byte XX)
  atoll mput visits=5 --bucket counters       set a counter or a maximum
  atoll mput tags=new,sale --bucket sets      replace the elements of a set

In a sorted bucket, each line is KEY<TAB>SORT<TAB>VALUE.
A line may end with an expiry time: <TAB>expires=2030-01-01T00:00:00Z
For CSV, and for tables with a header, use `atoll import`.")]
pub struct MputArgs {
    /// Pairs to write, or - to read lines of KEY, a tab and VALUE from stdin
    #[arg(required = true, value_name = "KEY=VALUE")]
    pairs: Vec<OsString>,
    /// Sort key of the row to write under each key in the arguments, in a sorted bucket
    #[arg(long, allow_negative_numbers = true)]
    sort: Option<ByteName>,

    /// Write without reading first; existing values become siblings
    #[arg(long)]
    blind: bool,

    #[command(flatten)]
    request_flags: RequestFlags,
}

type ReadOutcome = Result<ReadReply, RequestError>;

/// The reply to a key's last write, or `None` if the key already had the value.
type WriteOutcome = Result<Option<WriteReply>, RequestError>;

/// Runs `atoll mget`.
pub async fn mget(args: MgetArgs, cx: &Context) -> CliResult<Report> {
    let mut options = args.request_flags.options()?;
    args.staleness.apply(&mut options);
    args.request_flags.reject_session()?;
    let bulk = open_bucket(&options, cx).await?;
    if options.max_staleness.is_some() && bulk.bucket().1.kind == Kind::Strong {
        let message = "--max-staleness cannot be used with a strong bucket, whose reads are always \
                       linearizable";
        let hint = "omit it, or use a bucket of kind register, lww, counter, set, flag, max or map";
        return Err(CliError::refused(message).hint(hint));
    }
    bulk.client().quorum(&options).await?;
    let from_stdin = matches!(args.keys.as_slice(), [only] if only.as_bytes() == b"-");
    let has_sort_keys = has_sort_keys(&bulk, args.sort.as_ref(), from_stdin, &options).await?;
    let has_sort_column = has_sort_keys && args.sort.is_none();
    let name = move |key| RowName { key, sort: args.sort.clone() };
    let item = |name: RowName| {
        let data = Bytes::from(name.row());
        PipelineItem { exclusive_key: None, bytes: data.len(), data }
    };
    let input = match from_stdin {
        true if has_sort_column => stdin_input(move |line| lines::parse_row_name(line).map(item)),
        true => stdin_input(move |line| lines::parse_key(line).map(&name).map(item)),
        false => input_from(args.keys.into_iter().map(name).map(item).collect()),
    };
    let output_options = args.request_flags.output_options(cx, bulk.client());
    let mut report = KeyReport::new(output_options, RequestClass::Read, "atoll.mget/v1", "VALUE");
    let mut missing = 0;
    let mut add = |report: &mut KeyReport, (keys, outcomes): (Vec<Bytes>, Vec<ReadOutcome>)| {
        for (key, outcome) in keys.iter().zip(&outcomes) {
            missing += u64::from(outcome.as_ref().is_ok_and(|read| read.value.is_absent()));
            report_read(report, &RowName::from_record_key(key, has_sort_keys), outcome, cx.format);
        }
    };
    let ended = if args.snapshot {
        read_snapshot(&bulk, input, &options).await.map(|snapshot| add(&mut report, snapshot))
    } else {
        let mut pipeline = Pipeline::new(&bulk, input, move |bulk, keys| async move {
            let outcomes = if is_set_bucket(bulk.bucket().1) && !has_sort_keys {
                bulk.read_sets(&keys).await
            } else {
                bulk.read(&keys).await
            };
            (keys, outcomes)
        });
        while let Some(batch) = pipeline.next().await {
            add(&mut report, batch);
            report.flush();
            if report.has_given_up || !stdio::is_open().await {
                pipeline.stop();
            }
        }
        pipeline.finish()
    };
    let reported = report.finish();
    if missing > 0 && cx.format == OutputFormat::Plain {
        eprintln!("\x1b[2m{missing} of {} keys have no value\x1b[0m", report.keys);
    }
    ended.and(reported).map(|()| Report::default())
}

async fn read_snapshot(
    bulk: &BulkClient,
    mut input: PipelineInput<Bytes>,
    options: &Options,
) -> CliResult<(Vec<Bytes>, Vec<ReadOutcome>)> {
    let mut keys = Vec::new();
    while let Some(chunk) = input.recv().await {
        keys.extend(chunk?.into_iter().map(|item| item.data));
        if keys.len() > SNAPSHOT_KEYS_MAX {
            let message = format!("too many keys for a snapshot; the limit is {SNAPSHOT_KEYS_MAX}");
            return Err(CliError::refused(message));
        }
    }
    if keys.is_empty() {
        return Ok((keys, Vec::new())); // e.g. the input is an empty key listing
    }
    let snapshot = bulk.client().snapshot(&keys, options).await.map_err(strong_read_error)?;
    Ok((keys, snapshot.into_iter().map(Ok).collect()))
}

/// Runs `atoll mput`.
pub async fn mput(args: MputArgs, cx: &Context) -> CliResult<Report> {
    let options = args.request_flags.options()?;
    args.request_flags.reject_session()?;
    let from_stdin = matches!(args.pairs.as_slice(), [only] if only == "-");
    if from_stdin && args.sort.is_some() {
        return Err(CliError::unchanged("--sort cannot be used with lines from stdin")
            .hint("write each line as KEY<TAB>SORT<TAB>VALUE"));
    }
    let mut pairs = if from_stdin { Vec::new() } else { parse_arguments(args.pairs)? };
    pairs.iter_mut().for_each(|pair| pair.key.sort.clone_from(&args.sort));
    let bulk = open_bucket(&options, cx).await?;
    let has_sort_keys = has_sort_keys(&bulk, args.sort.as_ref(), from_stdin, &options).await?;
    let definition = bulk.bucket().1;
    let is_blind = args.blind;
    let kind = if has_sort_keys { definition.kind } else { public_kind(definition) };
    check_kind(kind, is_blind)?;
    let item = move |pair: InputPair| {
        let exclusive_key = Some(pair.key.row().into());
        let bytes = pair.value.len();
        pair.into_entry(kind).map(|data| PipelineItem { exclusive_key, bytes, data })
    };
    let input = if from_stdin {
        stdin_input(move |line| InputPair::from_line(line, kind, has_sort_keys).and_then(item))
    } else {
        let items = pairs.into_iter().map(item).collect::<Result<_, _>>();
        input_from(items.map_err(CliError::unchanged)?)
    };
    let output_options = args.request_flags.output_options(cx, bulk.client());
    let mut report = KeyReport::new(output_options, RequestClass::Write, "atoll.mput/v1", "RESULT");
    let mut pipeline = Pipeline::new(&bulk, input, move |bulk, entries| async move {
        let outcomes = match kind {
            Kind::Register | Kind::Lww | Kind::Strong => put(&bulk, &entries, is_blind).await,
            Kind::Set if is_set_bucket(bulk.bucket().1) => bulk.replace_sets(&entries).await,
            _ => bulk.replace(&entries).await,
        };
        (entries, outcomes)
    });
    while let Some((entries, outcomes)) = pipeline.next().await {
        for (entry, outcome) in entries.iter().zip(&outcomes) {
            let name = RowName::from_record_key(&entry.key, has_sort_keys);
            report_write(&mut report, &name, outcome, cx.format);
        }
        report.flush();
        if report.has_given_up {
            pipeline.stop();
        }
    }
    let ended = pipeline.finish();
    let reported = report.finish();
    ended.map_err(|error| match report.keys {
        0 => CliError { message: error.message + "; nothing was written", ..error },
        lines => {
            let written = lines - report.failed;
            let progress = format!("{written} of the {lines} lines before it were written");
            CliError::other(error.message).and(format!("{progress}, and no later line"))
        }
    })?;
    reported?;
    Ok(Report::default().changed("all keys were written"))
}

async fn open_bucket(options: &Options, cx: &Context) -> CliResult<Arc<BulkClient>> {
    let client = cx.connect_in(options.quorum.datacenter, options.timeout).await?;
    Ok(Arc::new(BulkClient::new(client, options.clone()).await?))
}

/// Checks `--sort` against the bucket, and returns true if the input names rows.
async fn has_sort_keys(
    bulk: &BulkClient,
    sort: Option<&ByteName>,
    from_stdin: bool,
    options: &Options,
) -> CliResult<bool> {
    if from_stdin && bulk.bucket().0.is_sorted() && !is_set_bucket(bulk.bucket().1) {
        return Ok(true);
    }
    let name = RowName { key: ByteName::from(&Bytes::new()), sort: sort.cloned() };
    bulk.client().check_row(&name.row(), options).await?;
    Ok(sort.is_some())
}

/// Returns an input with one item for each line of stdin that is not blank.
fn stdin_input<T: Send + 'static>(
    parse: impl Fn(&[u8]) -> Result<PipelineItem<T>, String> + Send + 'static,
) -> PipelineInput<T> {
    let lines = LineReader::new(files::decode(Box::new(io::stdin()), None), LINE_BYTES_MAX);
    lines.into_input(move |lines, _| {
        let line = lines::check_line(lines.line()).map_err(|cause| lines.error(cause))?;
        line.map(|line| parse(line).map_err(|cause| lines.error(cause))).transpose()
    })
}

fn check_kind(kind: Kind, is_blind: bool) -> CliResult {
    match kind {
        Kind::Flag | Kind::Map => {
            Err(CliError::unchanged(format!("mput cannot write values of kind `{kind}`"))
                .hint(format!("use `atoll {kind}` or `atoll import`")))
        }
        Kind::Counter | Kind::Set | Kind::Max if is_blind => {
            Err(CliError::unchanged(format!("a {kind} must be read in order to be replaced"))
                .hint("omit --blind"))
        }
        _ => Ok(()),
    }
}

/// Writes plain values. A key whose preceding read fails is not written.
async fn put(bulk: &BulkClient, entries: &[ExportEntry], is_blind: bool) -> Vec<WriteOutcome> {
    let contexts: Vec<_> = if is_blind {
        entries.iter().map(|_| Ok(None)).collect()
    } else {
        let keys: Vec<Bytes> = entries.iter().map(|entry| entry.key.clone()).collect();
        let reads = bulk.read(&keys).await.into_iter();
        reads.map(|read| read.map(|read| read.context).map_err(unwritten)).collect()
    };
    let changes = entries.iter().zip(&contexts).filter_map(|(entry, context)| {
        let (value, expires_ms) = match &entry.value {
            ExportValue::Register(siblings) => (&siblings[0].value, siblings[0].expires_ms),
            ExportValue::Lww(value) | ExportValue::Strong(value) => (value, entry.expires_ms),
            _ => unreachable!("other kinds are replaced"),
        };
        let operation = Operation::Put { value: value.clone(), expires_ms };
        Some(KeyChange { key: entry.key.clone(), operation, context: context.clone().ok()? })
    });
    let mut written = bulk.change(changes.collect()).await.into_iter();
    let mut next_outcome = || written.next().expect("one outcome per change").map(Some);
    contexts.into_iter().map(|context| context.and_then(|_| next_outcome())).collect()
}

/// Converts the failure of the read before a write into that of the write, which was not sent.
fn unwritten(error: RequestError) -> RequestError {
    let code = match &error {
        RequestError::Failed(failure) => failure.code,
        RequestError::TimedOut { .. } => ErrorCode::DeadlinePassed,
        RequestError::Lost { .. } | RequestError::InvalidReply { .. } => {
            ErrorCode::NoOwnerReachable
        }
        _ => return error,
    };
    let detail = format!("the preceding read failed, which --blind skips: {error}");
    RequestError::Failed(Box::new(Failure::refused(code, detail)))
}

/// Reports one read. A table has one row per key. Plain output has one row per value and none for
/// an error, which a script could mistake for a value.
fn report_read(report: &mut KeyReport, key: &RowName, outcome: &ReadOutcome, format: OutputFormat) {
    let document = || read_outcome_json(key, outcome);
    let rows = || match outcome {
        Ok(read) if format == OutputFormat::Plain => lines::format(key, read),
        Ok(read) if read.value.is_absent() => vec![key.columns(["(no value)".into()])],
        Ok(read) => vec![key.columns([reading::single_line(&read.value)])],
        Err(error) if format == OutputFormat::Plain => {
            eprintln!("{key}: error: {error}");
            Vec::new()
        }
        Err(error) => vec![key.columns([format!("error: {error}")])],
    };
    report.add(key, outcome.as_ref().map(|read| Some(&read.receipt)), document, rows);
}

fn report_write(
    report: &mut KeyReport,
    key: &RowName,
    outcome: &WriteOutcome,
    format: OutputFormat,
) {
    let written = outcome.as_ref().ok().and_then(Option::as_ref);
    let document = || {
        atoll_output::pretty(&object! {
            ..key,
            ?dot: written
                .filter(|written| written.receipt.consensus.is_none())
                .map(|written| written.dot.to_string()),
            ?context: written
                .map(|written| context_text(&written.context))
                .filter(|context| !context.is_empty()),
            ?receipt: written.map(|written| receipt::for_write(&written.receipt)),
            ?error: outcome.as_ref().err().map(ToString::to_string),
        })
    };
    let result = || match outcome {
        Ok(Some(written)) => match &written.receipt.consensus {
            Some(consensus) => format!("revision {}", consensus.revision),
            None if format == OutputFormat::Table => "OK".into(),
            None => written.dot.to_string(),
        },
        Ok(None) => "unchanged".into(),
        Err(error) => format!("error: {error} ({})", error.effect()),
    };
    let receipt = outcome.as_ref().map(|_| written.map(|written| &written.receipt));
    report.add(key, receipt, document, || vec![key.columns([result()])]);
}

/// Parses the pairs on the command line, where a repeated key is a mistake.
fn parse_arguments(arguments: Vec<OsString>) -> CliResult<Vec<InputPair>> {
    let mut seen = HashSet::new();
    let parse = |argument: OsString| {
        let pair = InputPair::from_argument(argument.as_encoded_bytes())?;
        if seen.insert(pair.key.clone()) {
            Ok(pair)
        } else {
            Err(format!("duplicate key `{}`; nothing was written", pair.key))
        }
    };
    arguments.into_iter().map(parse).collect::<Result<_, String>>().map_err(CliError::refused)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Exit;

    #[test]
    fn duplicate_argument_is_rejected_in_plain_or_escaped_form() {
        let parse = |args: &[&str]| parse_arguments(args.iter().map(OsString::from).collect());
        assert_eq!(parse(&["a=1", "b=1", "A=1"]).map(|pairs| pairs.len()).ok(), Some(3));
        for duplicates in [["a=1", "a=2"], ["a=1", "a=1"], ["a=1", "%%%61=2"]] {
            let failed = parse(&duplicates).expect_err("twice");
            assert_eq!(failed.exit, Exit::Refused);
            assert!(failed.message.contains("duplicate key `a`"), "{failed:?}");
        }
    }
}
