//! Imports CSV, JSON and the export of DynamoDB.

use std::path::Path;

use atoll_client::{ReadRepairMode, Ttl, bucket::Definition};
use atoll_migrate::{
    files::{Dialect, Encoding, Escapes, FieldType, Mapping, Record, RecordReader, Syntax},
    time::{self, FixedOffset},
};
use clap::{Args, ValueEnum};
use tokio::sync::mpsc;

use super::{
    ImportArgs,
    entries::{FileImport, InputEntry, InputFiles, InputPosition},
    tally::Tally,
};
use crate::{
    CliError, CliResult, Context, Report,
    data::{
        pipeline::PipelineItem,
        transfer::{extension, parse_delimiter},
    },
};

/// The size of the records that are passed to the pipeline at once.
const CHUNK_BYTES: usize = 64 << 10;

/// The options that describe records.
#[derive(Args, Debug, Default, PartialEq)]
#[command(next_help_heading = "Options for records")]
pub struct RecordFlags {
    /// Fields that form the key, separated by commas. In JSON, a.b is the field b of the object a
    #[arg(long, value_name = "FIELDS", value_delimiter = ',')]
    key: Vec<String>,
    /// Fields that form the sort key in a sorted bucket
    #[arg(long, value_name = "FIELDS", value_delimiter = ',', requires = "key")]
    sort: Vec<String>,
    /// Field that is the value [default: the whole record]
    #[arg(long, value_name = "FIELD", requires = "key")]
    value: Option<String>,
    /// Field with the expiry time, in ISO 8601 or as Unix seconds or milliseconds [default: the
    /// bucket's TTL]
    #[arg(long, value_name = "FIELD", requires = "key")]
    expires: Option<String>,
    /// Convert fields to number, boolean, json, time, text, padded (a whole number that sorts as
    /// text), or to bytes from base64 or hex
    #[arg(long = "type", value_name = "FIELD=TYPE", value_delimiter = ',', value_parser = parse_type)]
    types: Vec<(String, FieldType)>,
    /// Format of the files [default: by the first name]
    #[arg(long)]
    format: Option<Format>,
    /// Text between the fields of a key or a sort key [default: :]
    #[arg(long, value_name = "TEXT", hide_short_help = true, allow_hyphen_values = true)]
    separator: Option<String>,
    /// Character between the cells of a table, or `tab` [default: that of the format]
    #[arg(long, value_name = "CHARACTER", value_parser = parse_delimiter, hide_short_help = true)]
    delimiter: Option<u8>,
    /// Names of the columns of a table without a header
    #[arg(long, value_name = "NAMES", value_delimiter = ',', hide_short_help = true)]
    columns: Vec<String>,
    /// Read the quotes in a table as ordinary characters
    #[arg(long, hide_short_help = true)]
    no_quotes: bool,
    /// Encoding of files without a byte order mark, such as windows-1252 [default: UTF-8]
    #[arg(long, value_name = "NAME", value_parser = parse_encoding, hide_short_help = true)]
    encoding: Option<&'static Encoding>,
    /// UTC or an offset such as +01:00, for times that have none
    #[arg(long, value_name = "ZONE", value_parser = time::parse_zone, hide_short_help = true)]
    #[arg(allow_hyphen_values = true)]
    time_zone: Option<FixedOffset>,
    /// Let a record replace an earlier one with the same key, instead of rejecting it
    #[arg(long, hide_short_help = true)]
    last_wins: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Format {
    /// A table with commas
    Csv,
    /// A table with tabs
    Tsv,
    /// JSON Lines or a JSON array
    #[value(alias = "jsonl")]
    Json,
    /// The JSON of DynamoDB's export to S3
    Dynamodb,
    /// The CSV of Cassandra's `cqlsh COPY`
    Cqlsh,
}

fn parse_type(text: &str) -> Result<(String, FieldType), String> {
    let (name, kind) = text.rsplit_once('=').ok_or("expected FIELD=TYPE, as in age=number")?;
    let kind = match kind {
        "text" | "string" => FieldType::Text,
        "number" => FieldType::Number,
        "boolean" => FieldType::Boolean,
        "json" => FieldType::Json,
        "time" => FieldType::Time,
        "padded" => FieldType::Padded,
        "base64" => FieldType::Base64,
        "hex" => FieldType::Hex,
        _ => {
            return Err(
                "the types are number, boolean, json, time, text, padded, base64 and hex".into()
            );
        }
    };
    Ok((name.into(), kind))
}

fn parse_encoding(label: &str) -> Result<&'static Encoding, &'static str> {
    let encoding = Encoding::for_label_no_replacement(label.as_bytes());
    encoding.ok_or("expected a name such as windows-1252, shift_jis or utf-16le")
}

impl RecordFlags {
    pub fn is_given(&self) -> bool {
        *self != RecordFlags::default()
    }

    /// Returns true if a file is to be read as records and not as an export.
    pub fn applies_to(&self, path: &Path) -> bool {
        self.is_given() || matches!(extension(path).as_str(), "csv" | "tsv")
    }

    fn syntax(&self, path: &Path) -> CliResult<Syntax> {
        let format = match (self.format, extension(path).as_str()) {
            (Some(format), _) => format,
            (_, "tsv" | "tab") => Format::Tsv,
            (_, "json" | "jsonl" | "ndjson") => Format::Json,
            (_, name) if name == "csv" || self.delimiter.is_some() => Format::Csv,
            _ => {
                return Err(CliError::unchanged(format!(
                    "the format of {} is unknown",
                    path.display()
                ))
                .hint("pass --format csv, tsv, json, dynamodb or cqlsh"));
            }
        };
        let escapes = match format {
            Format::Json | Format::Dynamodb if self.key.is_empty() => return Err(needs_key()),
            Format::Json => return Ok(Syntax::Json),
            Format::Dynamodb => return Ok(Syntax::Dynamodb),
            _ if self.key.is_empty() => Escapes::Atoll,
            Format::Cqlsh => Escapes::Cqlsh,
            _ if self.no_quotes => Escapes::None,
            _ => Escapes::Quotes,
        };
        let delimiter = self.delimiter.unwrap_or(if format == Format::Tsv { b'\t' } else { b',' });
        Ok(Syntax::Table(Dialect { delimiter, escapes, columns: self.columns.clone() }))
    }

    /// Without `--key`, returns the mapping of a table that `atoll export` has written.
    fn mapping(&self, bucket: &Definition) -> Mapping {
        let mut mapping = Mapping {
            key: self.key.clone(),
            sort: self.sort.clone(),
            separator: self.separator.clone().unwrap_or(":".into()),
            value: self.value.clone(),
            expires: self.expires.clone(),
            types: self.types.clone(),
            zone: self.time_zone,
            encoding: self.encoding,
        };
        if self.key.is_empty() {
            let has_sort_keys = bucket.layout.sorted && !atoll_client::is_set_bucket(bucket);
            mapping.key = vec!["key".into()];
            mapping.sort = Vec::from_iter(has_sort_keys.then(|| "sort".into()));
            mapping.value = Some("value".into());
            mapping.expires = Some("expires".into());
        }
        mapping
    }
}

fn needs_key() -> CliError {
    CliError::unchanged("the field of the key is unknown").hint("name it with --key")
}

pub async fn run(args: &ImportArgs, cx: &Context) -> CliResult<Report> {
    let flags = &args.records;
    let files = InputFiles::new(&args.sources)?;
    let syntax = flags.syntax(&files.paths[0])?;
    let bucket = args.bucket.as_deref().ok_or_else(|| {
        CliError::unchanged("records do not name a bucket")
            .hint("pass --bucket, and --key for the field of the key")
    })?;
    let client = args.flags.connect(cx).await?;
    // An unchanged key counts as imported, so the read must make its value durable.
    let bulk =
        args.flags.open(client, bucket, ReadRepairMode::Blocking, Ttl::BucketDefault).await?;
    let definition = bulk.bucket().1;
    let reader =
        RecordReader::new(syntax, flags.mapping(definition), definition.clone(), flags.last_wins);
    let reader = reader.map_err(CliError::unchanged)?;
    let source = format!("{:?} {flags:?}", files.paths);
    let tally = Tally::start(args, &source, &files.paths[0], &bulk, cx)?;
    let (sender, input) = mpsc::channel(2);
    let mut job = ReadJob {
        reader,
        files: files.clone(),
        encoding: flags.encoding,
        has_key: !flags.key.is_empty(),
        start: tally.start,
        chunk: Vec::new(),
        sender,
    };
    std::thread::spawn(move || {
        let result = job.read_all();
        if job.flush()
            && let Err(error) = result
        {
            let _ = job.sender.blocking_send(Err(error)); // the import may have stopped
        }
    });
    Ok(FileImport { bulk, files, tally, stops_at_reject: false }.run(input).await)
}

/// The thread that reads the files.
struct ReadJob {
    reader: RecordReader,
    files: InputFiles,
    encoding: Option<&'static Encoding>,
    has_key: bool,
    start: InputPosition,
    chunk: Vec<PipelineItem<InputEntry>>,
    sender: mpsc::Sender<CliResult<Vec<PipelineItem<InputEntry>>>>,
}

impl ReadJob {
    fn read_all(&mut self) -> CliResult {
        let mut position = InputPosition::default();
        let mut chunk_bytes = 0;
        for (file, path) in self.files.paths.clone().iter().enumerate() {
            let failed =
                |error| CliError::refused(format!("cannot read {}: {error}", path.display()));
            let opened = self.reader.open(self.files.open(path, self.encoding)?).map_err(failed);
            let hint =
                "name the column of the key with --key; only a table of `atoll export` needs none";
            opened.map_err(|error| error.hint_if((!self.has_key).then_some(hint)))?;
            while let Some(Record { line, text, entries }) =
                self.reader.next_record().map_err(failed)?
            {
                if !position.advance(file, line, &text, &self.start)? {
                    continue;
                }
                let mut all = match entries {
                    Ok(entries) => Vec::from_iter(entries.into_iter().map(Ok)),
                    Err(reason) => vec![Err(reason)],
                }
                .into_iter();
                while let Some(wanted) = all.next() {
                    let ends_record = all.len() == 0;
                    let text = text.clone();
                    self.chunk.push(InputEntry { wanted, position, ends_record, text }.into_item());
                }
                chunk_bytes += text.len() + size_of::<InputEntry>();
                if chunk_bytes >= CHUNK_BYTES {
                    chunk_bytes = 0;
                    if !self.flush() {
                        return Ok(());
                    }
                }
            }
        }
        position.check_reached(&self.start)?;
        match self.reader.absent_field() {
            Some(name) => Err(CliError::refused(format!("no record has the field `{name}`"))),
            None => Ok(()),
        }
    }

    /// Delivers the entries. Returns false if the import has stopped.
    fn flush(&mut self) -> bool {
        self.sender.blocking_send(Ok(std::mem::take(&mut self.chunk))).is_ok()
    }
}
