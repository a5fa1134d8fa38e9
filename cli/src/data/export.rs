//! `atoll export`: lists a bucket, reads its keys in batches and writes them as JSON Lines.
//!
//! A checkpoint line follows the keys of each page of the listing. The output itself therefore
//! records how far an export has come, and `--resume` truncates it to its last checkpoint.

use std::{
    fs::{File, OpenOptions},
    io,
    io::{Seek as _, SeekFrom},
    os::fd::AsFd as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use atoll_client::{
    BulkClient, ReadRepairMode, Ttl,
    export::{ExportEntry, ExportHeader, ExportLine, ExportParser},
};
use atoll_migrate::plain::{PlainFormat, PlainWriter};
use atoll_output::key::{page_text, parse_page};
use atoll_transport::volume;
use atoll_wire::bucket::Layout;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use itertools::Itertools;
use tokio::sync::mpsc;

use crate::{
    CliError, CliResult, Context, Report,
    data::{
        pipeline::{LineReader, Pipeline, PipelineInput, PipelineItem, unblocked},
        transfer::{LINE_BYTES_MAX, TransferFlags, TransferProgress, extension, parse_delimiter},
    },
    name::RowName,
    object,
    terminal::{
        failure::read_error,
        output::{self, OutputFormat},
        stdio,
    },
};

/// Write all keys of a bucket as JSON Lines or CSV.
///
/// The export keeps siblings and expiry times, and works for buckets of any kind and size. It is
/// not a snapshot: each key has the value that it had when it was read. Reads are strict and need
/// at least a majority in each datacenter unless -r or --sloppy is given. A key that cannot be read
/// stops the export.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll export carts.jsonl --bucket carts
  atoll export carts.jsonl --bucket carts --resume     continue after a failure or a kill
  atoll export --bucket carts | gzip > carts.jsonl.gz
  atoll export --bucket carts | atoll import --bucket copies
  atoll export people.csv --bucket people --fields name,city     a table for a spreadsheet
  atoll export --bucket people --format jsonl | jq .value.name

If the export goes to stdout, the summary goes to stderr.")]
pub struct ExportArgs {
    /// File to create, or - for stdout
    #[arg(default_value = "-")]
    file: PathBuf,

    /// Bucket name, or NAME@ID if several buckets have that name
    #[arg(long, value_name = "NAME", default_value = "default")]
    bucket: String,

    /// Continue the export in FILE from its last checkpoint, or start it if FILE does not exist
    #[arg(long)]
    resume: bool,

    /// Export only the keys after this checkpoint of an interrupted export
    #[arg(long, value_name = "CHECKPOINT", value_parser = parse_page, conflicts_with = "resume")]
    #[arg(allow_hyphen_values = true)]
    after: Option<Bytes>,

    /// Format of the output [default: csv or tsv for a file with that extension, otherwise atoll]
    #[arg(long)]
    format: Option<Format>,

    /// Fields of JSON values that become the columns of a table, separated by commas
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    fields: Vec<String>,

    /// Character between the cells of a table, or `tab` [default: that of the format]
    #[arg(long, value_name = "CHARACTER", value_parser = parse_delimiter, hide_short_help = true)]
    delimiter: Option<u8>,

    /// Write a table for programs, without a byte order mark and without the apostrophes that keep
    /// a spreadsheet from running or converting text
    #[arg(long, hide_short_help = true)]
    verbatim: bool,

    #[command(flatten)]
    flags: TransferFlags,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    /// Everything that `atoll import` needs, with checkpoints
    Atoll,
    /// One plain JSON object for each value
    #[value(alias = "json")]
    Jsonl,
    /// A table with commas
    Csv,
    /// A table with tabs
    Tsv,
}

impl ExportArgs {
    /// Returns the format, or `None` for Atoll's own.
    fn plain_format(&self) -> CliResult<Option<PlainFormat>> {
        let delimiter = match (self.format, extension(&self.file).as_str()) {
            (Some(Format::Csv), _) | (None, "csv") => b',',
            (Some(Format::Tsv), _) | (None, "tsv") => b'\t',
            _ if self.verbatim || self.delimiter.is_some() || !self.fields.is_empty() => {
                let message = "--fields, --delimiter and --verbatim apply only to a table";
                return Err(CliError::refused(message).hint("add --format csv"));
            }
            (Some(Format::Jsonl), _) => return Ok(Some(PlainFormat::JsonLines)),
            _ => return Ok(None),
        };
        let delimiter = self.delimiter.unwrap_or(delimiter);
        let fields = self.fields.clone();
        Ok(Some(PlainFormat::Table { delimiter, fields, is_verbatim: self.verbatim }))
    }
}

/// The part of an export that has been written.
#[derive(Default)]
struct ExportPosition {
    keys: u64,
    bytes: u64,
    /// The page at which the listing continues, or `None` at its beginning.
    page: Option<Bytes>,
    is_complete: bool,
}

enum ListedItem {
    Key(Bytes),
    /// The end of a page, with the next page and the share of the partitions that are listed.
    PageEnd(Bytes, f64),
}

/// The lines for one batch of keys, up to the first key that could not be read.
#[derive(Default)]
struct EncodedBatch {
    lines: Vec<u8>,
    keys: u64,
    /// The number of listed keys that were deleted or had expired when they were read.
    vanished: u64,
    page_end: Option<(Bytes, f64)>,
    error: Option<CliError>,
}

/// The destination of an export.
struct ExportOutput {
    file: Arc<File>,
    /// `None` for stdout.
    path: Option<PathBuf>,
    /// `None` for Atoll's own format.
    plain: Option<Arc<PlainWriter>>,
}

/// Runs the command.
pub async fn run(args: ExportArgs, cx: &Context) -> CliResult<Report> {
    let format = args.plain_format()?;
    let path = Some(args.file).filter(|path| path.as_os_str() != "-");
    if args.resume && (path.is_none() || format.is_some()) {
        return Err(CliError::refused("--resume needs a file in the format `atoll`")
            .hint("otherwise pass the last checkpoint of the interrupted export to --after"));
    }
    let client = args.flags.connect(cx).await?;
    let bulk = args.flags.open(client, &args.bucket, ReadRepairMode::Async, Ttl::Forever).await?;
    let (id, definition) = bulk.bucket();
    let Layout { sorted, index, indexes, feed } = definition.layout.clone();
    let header = ExportHeader {
        bucket: definition.name.to_string(),
        bucket_id: id.to_string(),
        kind: definition.kind,
        sorted,
        index,
        indexes,
        feed,
        datacenters: output::strings(definition.pin(&bulk.client().view()).names()),
        taken_ms: bulk.client().time().now_ms(),
    };
    let bucket = header.bucket.clone();
    let kind = atoll_client::public_kind(definition);
    let (output, mut position) = {
        let header = header.clone();
        let plain = format.map(|format| Arc::new(PlainWriter::new(format, definition)));
        unblocked(move || ExportOutput::open(path, plain, args.resume, &header)).await?
    };
    position.page = position.page.or(args.after);
    let resumed_keys = position.keys;
    let mut progress = TransferProgress::start("exported");
    let exported = if position.is_complete {
        Ok(0)
    } else {
        export(&bulk, header, &output, &mut position, &mut progress).await
    };
    let seconds = progress.finish();
    let vanished = exported.map_err(|error| incomplete(error, &output, &position))?;
    let ExportPosition { keys, bytes, .. } = position;
    let document = object! {
        schema: "atoll.export-summary/v1",
        bucket: &bucket, kind, keys, bytes, resumed_keys, vanished, seconds,
    };
    let summary = format!("exported {keys} keys of `{bucket}` ({bytes} bytes)");
    match (&output.path, cx.format) {
        (Some(_), _) => return Ok(Report::new(&document, keys, summary)),
        (None, OutputFormat::Json) => eprint!("{}", output::json_text(&document)),
        (None, _) => eprintln!("{summary}"),
    }
    Ok(Report::default())
}

/// Writes everything after `position`, and advances it. Returns the number of vanished keys.
async fn export(
    bulk: &Arc<BulkClient>,
    header: ExportHeader,
    output: &ExportOutput,
    position: &mut ExportPosition,
    progress: &mut TransferProgress,
) -> CliResult<u64> {
    if let Some(plain) = &output.plain {
        position.bytes += output.write(plain.header()).await?;
    } else if position.bytes == 0 {
        position.bytes += output.write_line(ExportLine::Header(header)).await?;
    }
    let resumed_keys = position.keys;
    let mut vanished = 0;
    let mut share = None;
    let input = list_keys(bulk.clone(), position.page.clone());
    let plain = output.plain.clone();
    let read = move |bulk, items| read_batch(bulk, items, plain.clone());
    let mut pipeline = Pipeline::new(bulk, input, read);
    while let Some(batch) = pipeline.next().await {
        position.bytes += output.write(batch.lines).await?;
        position.keys += batch.keys;
        vanished += batch.vanished;
        if let Some((page, listed)) = batch.page_end {
            position.page = Some(page);
            share = Some(listed);
        }
        batch.error.map_or(Ok(()), Err)?;
        progress.update(position.keys - resumed_keys, share);
    }
    pipeline.finish()?;
    if output.plain.is_none() {
        position.bytes += output.write_line(ExportLine::End { keys: Some(position.keys) }).await?;
    }
    output.sync()?;
    Ok(vanished)
}

/// Lists the keys from `page` on, one page ahead of the reads.
fn list_keys(bulk: Arc<BulkClient>, mut page: Option<Bytes>) -> PipelineInput<ListedItem> {
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        loop {
            let listed = bulk.keys(page.take().as_ref()).await.map_err(read_error).map(|listed| {
                page = listed.next;
                let share = f64::from(listed.partitions_done) / f64::from(listed.partitions);
                let end = page.clone().map(|page| ListedItem::PageEnd(page, share));
                let items = listed.keys.into_iter().map(ListedItem::Key).chain(end);
                items.map(|data| PipelineItem { exclusive_key: None, bytes: 0, data }).collect()
            });
            if sender.send(listed).await.is_err() || page.is_none() {
                return;
            }
        }
    });
    receiver
}

async fn read_batch(
    bulk: Arc<BulkClient>,
    items: Vec<ListedItem>,
    plain: Option<Arc<PlainWriter>>,
) -> EncodedBatch {
    let keys = items.iter().filter_map(|item| match item {
        ListedItem::Key(key) => Some(key.clone()),
        ListedItem::PageEnd(..) => None,
    });
    let mut reads = bulk.read(&keys.collect_vec()).await.into_iter();
    let mut batch = EncodedBatch::default();
    let is_sorted = bulk.bucket().0.is_sorted();
    for item in items {
        let key = match item {
            ListedItem::Key(key) => key,
            ListedItem::PageEnd(page, share) => {
                if plain.is_none() {
                    ExportLine::Checkpoint(page_text(&page)).encode(&mut batch.lines);
                }
                batch.page_end = Some((page, share));
                continue;
            }
        };
        let read = match reads.next().expect("one outcome per key") {
            Ok(read) => read,
            Err(error) => {
                let failed = read_error(error);
                let key = RowName::from_record_key(&key, is_sorted);
                let message = format!("cannot read `{key}`: {}", failed.message);
                batch.error = Some(CliError { message, ..failed });
                break;
            }
        };
        let Some(entry) = ExportEntry::from_read(key, &read.value, read.expires_ms) else {
            batch.vanished += 1;
            continue;
        };
        match &plain {
            Some(plain) => plain.entry(&entry, &mut batch.lines),
            None => entry_line(entry, is_sorted).encode(&mut batch.lines),
        }
        batch.keys += 1;
    }
    batch
}

/// Returns the line for an entry whose key is a record key.
fn entry_line(entry: ExportEntry, is_sorted: bool) -> ExportLine {
    let RowName { key, sort } = RowName::from_record_key(&entry.key, is_sorted);
    match sort {
        Some(sort) => ExportLine::Row(ExportEntry { key: key.bytes(), ..entry }, sort.bytes()),
        None => ExportLine::Entry(entry),
    }
}

/// Adds to an error how far the export came and how to continue it.
fn incomplete(error: CliError, output: &ExportOutput, position: &ExportPosition) -> CliError {
    let next_step = match (output.path.as_ref().filter(|_| output.plain.is_none()), &position.page)
    {
        (Some(_), _) => "to continue, repeat the command with --resume".to_owned(),
        (None, Some(page)) => format!("to export the rest, pass --after {}", page_text(page)),
        (None, None) => "then remove any partial file and repeat the command".to_owned(),
    };
    let hint = error.hint.iter().chain([&next_step]).join("\n  ");
    error.and(format!("the export is incomplete after {} keys", position.keys)).hint(hint)
}

impl ExportOutput {
    /// Opens the destination, and returns the position from which the export continues.
    fn open(
        path: Option<PathBuf>,
        plain: Option<Arc<PlainWriter>>,
        resumes: bool,
        header: &ExportHeader,
    ) -> CliResult<(ExportOutput, ExportPosition)> {
        let Some(path) = path else {
            let stdout = io::stdout().as_fd().try_clone_to_owned();
            let stdout =
                stdout.map_err(|error| CliError::refused(format!("no stdout: {error}")))?;
            let output = ExportOutput { file: Arc::new(stdout.into()), path: None, plain };
            return Ok((output, ExportPosition::default()));
        };
        let name = path.display();
        let failed = |error: io::Error| CliError::refused(format!("cannot open {name}: {error}"));
        let mut options = OpenOptions::new();
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, crate::admin::pki::files::SECRET);
        let mut file =
            options.read(resumes).write(true).create(true).open(&path).map_err(failed)?;
        let metadata = file.metadata().map_err(failed)?;
        if metadata.is_file() && matches!(file.try_lock(), Err(std::fs::TryLockError::WouldBlock)) {
            return Err(CliError::refused(format!("another export is writing {name}")));
        }
        let mut position = ExportPosition::default();
        if metadata.len() > 0 {
            if !resumes {
                return Err(CliError::refused(format!("{name} already exists"))
                    .hint("remove it, or pass --resume to continue an interrupted export"));
            }
            position = last_checkpoint(file.try_clone().map_err(failed)?, &path, header)?;
            file.set_len(position.bytes).map_err(failed)?;
            file.seek(SeekFrom::End(0)).map_err(failed)?;
        }
        Ok((ExportOutput { file: Arc::new(file), path: Some(path), plain }, position))
    }

    async fn write_line(&self, line: ExportLine) -> CliResult<u64> {
        let mut bytes = Vec::new();
        line.encode(&mut bytes);
        self.write(bytes).await
    }

    /// Writes the bytes and returns their number.
    async fn write(&self, bytes: Vec<u8>) -> CliResult<u64> {
        let file = self.file.clone();
        let length = bytes.len() as u64;
        let written = unblocked(move || stdio::write_to(file.as_fd(), &mut &bytes[..], None)).await;
        written.map(|()| length).map_err(|error| self.write_error(&error))
    }

    /// Makes a regular file and its directory entry durable.
    fn sync(&self) -> CliResult {
        let sync = || {
            if !self.file.metadata()?.is_file() {
                return Ok(());
            }
            self.file.sync_all()?;
            let directory = self.path.as_deref().map(volume::parent_dir);
            directory.map_or(Ok(()), volume::sync_dir)
        };
        sync().map_err(|error| self.write_error(&error))
    }

    fn write_error(&self, error: &io::Error) -> CliError {
        let name = self.path.as_deref().unwrap_or(Path::new("stdout")).display();
        let hint = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                "free some space on the destination's file system"
            }
            _ => "check the destination",
        };
        CliError::other(format!("cannot write to {name}: {error}")).hint(hint)
    }
}

/// Returns the position after the last checkpoint that only valid lines precede. Every line is
/// parsed, because a power failure can leave gaps in a file that was not synced.
fn last_checkpoint(file: File, path: &Path, expected: &ExportHeader) -> CliResult<ExportPosition> {
    let mut lines = LineReader::new(file, LINE_BYTES_MAX);
    let mut parser = ExportParser::default();
    let mut position = ExportPosition::default();
    let mut progress = TransferProgress::start("checked");
    let refuse = |cause: String| {
        CliError::unchanged(format!("cannot resume the export in {}: {cause}", path.display()))
    };
    while !position.is_complete && lines.advance()? {
        let parsed = parser.parse(lines.line()).ok().filter(|_| lines.is_terminated());
        match parsed {
            Some(Some(ExportLine::Header(header))) if header.bucket_id != expected.bucket_id => {
                let ExportHeader { bucket, bucket_id, .. } = header;
                return Err(refuse(format!("it is an export of the bucket {bucket}@{bucket_id}")));
            }
            Some(Some(ExportLine::Header(_))) => {}
            Some(Some(ExportLine::Checkpoint(token))) => {
                position.page = Some(parse_page(&token).map_err(refuse)?);
                progress.update(parser.entries(), None);
            }
            Some(Some(ExportLine::End { .. })) => position.is_complete = true,
            Some(Some(ExportLine::Entry(_) | ExportLine::Row(..)) | None) => continue,
            None if position.bytes > 0 || is_start_of_header(&lines) => break,
            None => return Err(refuse("it does not begin with the header of an export".into())),
        }
        position.keys = parser.entries();
        position.bytes = lines.bytes_read();
    }
    progress.finish();
    if position.is_complete && lines.advance()? {
        return Err(refuse(format!("line {} follows the end of the export", lines.number())));
    }
    Ok(position)
}

/// Returns true if the current line is a header that was written only in part.
fn is_start_of_header(lines: &LineReader) -> bool {
    let start = br#"{"schema":"atoll.export/"#;
    !lines.is_terminated() && lines.line().iter().zip(start).all(|(actual, byte)| actual == byte)
}
